//! Tests the agent's machines against small models, and the whole agent against an in-process control plane.

mod carrier;
mod catalog;
mod feed;
mod keys;
mod replicas;
mod routes;

use std::time::Duration;

use felix_control::{
    Assignment, AssignmentChange, AssignmentKey, AssignmentOp, AssignmentState, Changes, Consistency,
    Delivery, ResourceKind, Retention, Snapshot, Stream, StreamKind, Tenant,
};
use felix_datapath::admin_messages::RecoveredVolume;
use felix_logstore::id::Run;
use felix_runtime::Tick;

fn at(ms: u64) -> Tick {
    Tick::ZERO + Duration::from_millis(ms)
}

fn tenant(id: &str) -> Tenant {
    Tenant { tenant_id: id.to_owned(), display_name: String::new() }
}

fn stream(name: &str, shards: u32, incarnation: u64) -> Stream {
    Stream {
        tenant_id: "t".to_owned(),
        namespace: "n".to_owned(),
        stream: name.to_owned(),
        kind: StreamKind::Stream,
        shards,
        replication_factor: 1,
        retention: Retention::default(),
        consistency: Consistency::Leader,
        delivery: Delivery::AtLeastOnce,
        durable: false,
        region: None,
        routing: None,
        tier: None,
        growth: Vec::new(),
        revision: Default::default(),
        incarnation,
        dedup_window_seconds: None,
        cleanup: Default::default(),
        kafka_configs: Default::default(),
        compression: None,
    }
}

fn assignment_key(stream: &str, shard: u32) -> AssignmentKey {
    AssignmentKey {
        tenant_id: "t".to_owned(),
        namespace: "n".to_owned(),
        kind: ResourceKind::Stream,
        stream: stream.to_owned(),
        shard,
    }
}

fn assignment(stream: &str, shard: u32, leader: &str, generation: u64, incarnation: u64) -> Assignment {
    Assignment {
        pinned_core: None,
        owned_since: None,
        placed_core: None,
        routed_shards: None,
        key: assignment_key(stream, shard),
        leader: leader.to_owned(),
        replicas: Vec::new(),
        generation,
        state: AssignmentState::Active,
        successor: None,
        joining: None,
        move_started_at_millis: None,
        move_reason: None,
        quorum: None,
        routing: None,
        incarnation,
    }
}

/// The entry of the feed that writes `assignment`.
fn written(seq: u64, op: AssignmentOp, assignment: Assignment) -> AssignmentChange {
    let (key, generation, incarnation) =
        (assignment.key.clone(), assignment.generation, assignment.incarnation);
    AssignmentChange { seq, op, key, generation, incarnation, assignment: Some(assignment) }
}

fn empty_volume() -> RecoveredVolume {
    RecoveredVolume {
        run: Run(1),
        boot: [0; 16],
        logs: Vec::new(),
        refused: Vec::new(),
        torn: 0,
        moving: Vec::new(),
        moved_away: Vec::new(),
    }
}

fn snapshot<T>(items: Vec<T>, next_seq: u64) -> Snapshot<T> {
    Snapshot { items, next_seq }
}

fn changes<T>(items: Vec<T>, next_seq: u64) -> Changes<T> {
    Changes { items, next_seq }
}

/// A small generator, so that a failing seed can be run again.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}
