//! Times placement of 100,000 replicated shards on 100 brokers: `cargo bench -p felix-ctrl`.

use std::time::{Duration, Instant};

use felix_control::{Assignment, BrokerReport, Node, ReplicaStatus};
use felix_ctrl::placement::supervisor::{Spec, Supervisor};
use felix_ctrl::placement::{self, NodeFacts, PlannedPlacement, ShardFacts, Standing};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const BROKERS: usize = 100;
const STREAMS: u64 = 1_000;
const SHARDS_PER_STREAM: u32 = 100;

fn main() {
    let nodes: Vec<NodeFacts> = (0..BROKERS).map(facts).collect();
    let shards: Vec<ShardFacts> = (0..STREAMS)
        .flat_map(|stream| (0..SHARDS_PER_STREAM).map(move |index| shard(stream, index)))
        .collect();
    let mut placements = Vec::new();
    time("first placement", || {
        placements = placement::plan(&nodes, &shards).placements;
        placements.len()
    });

    let (mut supervisor, mut now) = (Supervisor::default(), Duration::ZERO);
    let spec = Spec { replicas: 3, region: None, leased: false, durable: true, has_log: true };
    supervisor.specs = (0..STREAMS).map(|stream| (stream, spec.clone())).collect();
    let mut reports = vec![BrokerReport::default(); BROKERS + 1];
    for row in placements.iter().map(row) {
        row.members()
            .for_each(|id| reports[id.parse::<usize>().expect("a number")].replicas.push(status(&row, id)));
        supervisor.set_row(row, now);
    }
    for (what, brokers, draining) in
        [("no change", BROKERS, None), ("a drain", BROKERS, Some("0")), ("a join", BROKERS + 1, None)]
    {
        supervisor.set_nodes((0..brokers).map(node).collect(), now);
        // Balancing waits until a broker has reported for a while.
        for _ in 0..2 {
            now += Duration::from_secs(10);
            for (n, report) in reports.iter_mut().enumerate() {
                supervisor.report(&n.to_string(), std::mem::take(report), now);
            }
        }
        time(what, || supervisor.plan(draining, now).len());
    }
}

fn time(what: &str, plan: impl FnOnce() -> usize) {
    let started = Instant::now();
    let steps = plan();
    println!("{what}: {steps} steps in {} ms", started.elapsed().as_millis());
}

fn parse<T: DeserializeOwned>(document: Value) -> T {
    serde_json::from_value(document).expect("a valid document")
}

fn facts(n: usize) -> NodeFacts {
    NodeFacts {
        node_id: n.to_string(),
        region: String::new(),
        zone: Some((n % 4).to_string()),
        shards_max: None,
        shards_preferred: None,
        standing: Standing::Eligible,
        replicates: true,
        just_started: false,
        cores: 1,
        bridged_from: Vec::new(),
        full: false,
    }
}

fn node(n: usize) -> Node {
    let process = json!({"id": "0", "cores": 1, "peer_listener": true, "storage": true});
    let status = json!({"lifecycle": "live", "last_heartbeat_at_millis": 0, "registered_at_millis": 0,
        "incarnation": 1, "process": process});
    parse(
        json!({"node_id": n.to_string(), "spec": {"advertise_addr": "", "zone": facts(n).zone}, "status": status}),
    )
}

fn shard(stream: u64, index: u32) -> ShardFacts {
    ShardFacts {
        key: parse(json!({"tenant_id": "t", "namespace": "n", "stream": stream.to_string(), "shard": index})),
        incarnation: stream,
        replication_factor: 3,
        region: None,
        routing: None,
        has_log: true,
        wants_quorum: true,
        storeless: Vec::new(),
        placement: None,
    }
}

fn row(PlannedPlacement { key, incarnation, leader, replicas, .. }: &PlannedPlacement) -> Assignment {
    let voters: Vec<Value> =
        replicas.iter().chain([leader]).map(|id| json!({"node_id": id, "replica": "1"})).collect();
    parse(json!({"tenant_id": "t", "namespace": "n", "stream": key.stream, "shard": key.shard,
        "incarnation": incarnation, "leader": leader, "replicas": replicas, "generation": 1, "state": "active",
        "quorum": {"term": 1, "leader_process": "0", "voters": voters}}))
}

fn status(row: &Assignment, node_id: &str) -> ReplicaStatus {
    let follower = |id: &String| json!({"node_id": id, "replica": "1", "in_sync": true, "lag": 0});
    let followers: Vec<Value> = row.replicas.iter().filter(|_| row.leader == node_id).map(follower).collect();
    let phase = if row.leader == node_id { "serving" } else { "following" };
    parse(
        json!({"shard": row.shard_ref(), "replica": "1", "term": 1, "phase": phase, "intact": true, "end": 0,
        "followers": followers}),
    )
}
