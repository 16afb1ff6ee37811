//! Joins the load reports with the assignments, for operators. Pure.
//! Invariants: a metric that depends on an unreachable broker is absent or marked, never zero.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::{
    Assignment, AssignmentKey, BrokerLoad, ClusterLoad, GroupLoad, GroupSample, Lifecycle, ShardLoad,
    ShardSample, StreamLoad,
};
use felix_wire::client::group::status::RecordCounts;

use super::{Loads, Measured, cost, rounded};
use crate::placement::supervisor::Supervisor;

/// What the caller wants, and may see.
pub(crate) struct Selection<'a> {
    pub brokers: bool,
    /// Called once for each stream or cache, with the key of any of its shards.
    pub streams: &'a dyn Fn(&AssignmentKey) -> bool,
    /// How many shards to list, and how many streams and groups.
    pub shards: usize,
    pub limit: usize,
}

/// A shard, and what its leader reports.
struct Led<'a> {
    row: &'a Assignment,
    measured: Option<&'a Measured>,
    replica_lag: Option<u64>,
}

impl Loads {
    /// The load of the cluster.
    pub(crate) fn view(
        &self,
        supervisor: &Supervisor,
        selection: &Selection<'_>,
        now: Duration,
    ) -> ClusterLoad {
        let mut lags = BTreeMap::<&str, u64>::new();
        let mut shards = Vec::new();
        for row in supervisor.rows() {
            let mut replica_lag = None;
            let condition = row.quorum.as_ref().and_then(|_| supervisor.condition(row.shard_ref(), now));
            for follower in condition.iter().flat_map(|condition| condition.replicas.iter().skip(1)) {
                let Some(lag) = follower.lag else { continue };
                lags.entry(follower.node_id).and_modify(|worst| *worst = lag.max(*worst)).or_insert(lag);
                replica_lag = replica_lag.max(Some(lag));
            }
            let measured =
                self.measured(&row.leader, row.shard_ref(), now).filter(|measured| measured.sample.leader);
            shards.push(Led { row, measured, replica_lag });
        }
        let (mut load, mut shown) = (ClusterLoad::default(), Vec::new());
        for stream in shards.chunk_by(|a, b| a.row.incarnation == b.row.incarnation) {
            if (selection.streams)(&stream[0].row.key) {
                load.streams.push(stream_load(stream));
                load.groups.extend(self.group_loads(stream));
                shown.extend(stream);
            }
        }
        let busy = |shard: &Led<'_>| shard.measured.map_or(-1.0, |measured| measured.busy_percent);
        shown.sort_by(|a, b| busy(b).total_cmp(&busy(a)));
        load.streams.sort_by_key(|stream| {
            Reverse((
                stream.unreachable_shards > 0,
                stream.per_second.map(|rate| cost(rate) as u64),
                stream.size_bytes,
            ))
        });
        load.groups.sort_by_key(|group| group.lag.map(Reverse));
        (load.shard_count, load.stream_count, load.group_count) =
            (shown.len(), load.streams.len(), load.groups.len());
        load.shards = shown.into_iter().take(selection.shards).map(shard_load).collect();
        load.streams.truncate(selection.limit);
        load.groups.truncate(selection.limit);
        load.brokers = selection.brokers.then(|| self.broker_loads(supervisor, &lags, now));
        load
    }

    fn broker_loads(
        &self,
        supervisor: &Supervisor,
        lags: &BTreeMap<&str, u64>,
        now: Duration,
    ) -> Vec<BrokerLoad> {
        let nodes = supervisor.nodes().filter(|node| node.status.lifecycle != Lifecycle::Left);
        let brokers = nodes.map(|node| {
            let cores = self.cores(&node.node_id, now);
            let last = self.brokers.get(&node.node_id).filter(|reported| !reported.cores.is_empty());
            BrokerLoad {
                node_id: node.node_id.clone(),
                reachable: cores.is_some(),
                age_ms: last.map(|reported| now.saturating_sub(reported.at).as_millis() as u64),
                shards_per_core: node.status.process.map_or(0, |process| process.shards_per_core),
                cores: cores.unwrap_or_default().to_vec(),
                replica_lag: cores.and(lags.get(node.node_id.as_str()).copied()),
                volumes: supervisor.volume_views(&node.node_id, now),
            }
        });
        brokers.collect()
    }

    /// A group that has no position on a shard lags by everything that the shard holds.
    fn group_loads(&self, stream: &[Led<'_>]) -> impl Iterator<Item = GroupLoad> {
        let key = &stream[0].row.key;
        let complete = stream.iter().all(|shard| shard.measured.is_some());
        // An old report still lists the groups.
        let last = |shard: &Led<'_>| {
            Some(&self.brokers.get(&shard.row.leader)?.shards.get(&shard.row.shard_ref())?.sample)
        };
        let samples: Vec<&ShardSample> = stream.iter().filter_map(last).collect();
        let held = sum(samples.iter().map(|sample| sample.items));
        let mut groups = BTreeMap::<&str, GroupTotals>::new();
        for (sample, group) in
            samples.iter().flat_map(|sample| sample.groups.iter().map(move |group| (sample, group)))
        {
            groups.entry(&group.group).or_insert_with(|| GroupTotals::new(held)).add(group, sample.items);
        }
        groups.into_iter().map(move |(group, totals)| {
            let counts = complete.then_some(totals.counts);
            GroupLoad {
                tenant_id: key.tenant_id.clone(),
                namespace: key.namespace.clone(),
                stream: key.stream.clone(),
                group: group.to_owned(),
                lag: complete.then_some(totals.lag),
                in_flight: complete.then_some(totals.in_flight),
                dead_letters: complete.then_some(totals.dead_letters),
                ready: counts.map(|counts| counts.ready),
                delayed: counts.map(|counts| counts.delayed),
                blocked: counts.map(|counts| counts.blocked),
                oldest_ready_age_ms: counts.map(|counts| counts.oldest_ready_age_ms.unwrap_or(0)),
            }
        })
    }
}

/// A group's metrics, summed over its shards.
struct GroupTotals {
    lag: u64,
    in_flight: u64,
    dead_letters: u64,
    counts: RecordCounts,
}

impl GroupTotals {
    /// The totals of a group that has not started on a stream with `held` records.
    fn new(held: u64) -> GroupTotals {
        let counts = RecordCounts { ready: held, ..RecordCounts::default() };
        GroupTotals { lag: held, in_flight: 0, dead_letters: 0, counts }
    }

    /// Takes the group's sample from a shard with `held` records.
    fn add(&mut self, sample: &GroupSample, held: u64) {
        self.lag = self.lag.saturating_sub(held).saturating_add(sample.lag);
        self.in_flight = self.in_flight.saturating_add(sample.in_flight);
        self.dead_letters = self.dead_letters.saturating_add(sample.dead_letters);
        let (total, more) = (self.counts, sample.counts.unwrap_or_default());
        self.counts = RecordCounts {
            ready: total.ready.saturating_sub(held).saturating_add(more.ready),
            delayed: total.delayed.saturating_add(more.delayed),
            blocked: total.blocked.saturating_add(more.blocked),
            oldest_ready_age_ms: total.oldest_ready_age_ms.max(more.oldest_ready_age_ms),
            ..total
        };
    }
}

fn shard_load(&Led { row, measured, replica_lag }: &Led<'_>) -> ShardLoad {
    ShardLoad {
        key: row.key.clone(),
        node_id: row.leader.clone(),
        core: measured.map(|measured| measured.sample.core),
        pinned_core: row.pinned_core,
        busy_percent: measured.map(|measured| rounded(measured.busy_percent)),
        per_second: measured.map(|measured| measured.sample.per_second),
        size_bytes: measured.map(|measured| measured.sample.size_bytes),
        replica_lag: measured.and(replica_lag),
    }
}

fn stream_load(stream: &[Led<'_>]) -> StreamLoad {
    let key = &stream[0].row.key;
    let samples = || stream.iter().filter_map(|shard| Some(&shard.measured?.sample));
    let reachable = samples().count();
    let complete_sum = |metric: fn(&ShardSample) -> Option<u64>| {
        samples().map(metric).reduce(|total, value| Some(total?.saturating_add(value?))).flatten()
    };
    StreamLoad {
        tenant_id: key.tenant_id.clone(),
        namespace: key.namespace.clone(),
        kind: key.kind,
        stream: key.stream.clone(),
        shards: stream.len() as u32,
        unreachable_shards: (stream.len() - reachable) as u32,
        per_second: samples().map(|sample| sample.per_second).reduce(|mut total, rate| {
            total += rate;
            total
        }),
        size_bytes: (reachable > 0).then(|| sum(samples().map(|sample| sample.size_bytes))),
        stored_bytes: complete_sum(|sample| sample.stored_bytes),
        uncompressed_bytes: complete_sum(|sample| sample.uncompressed_bytes),
        items: (reachable > 0).then(|| sum(samples().map(|sample| sample.items))),
    }
}

fn sum(values: impl Iterator<Item = u64>) -> u64 {
    values.fold(0, u64::saturating_add)
}
