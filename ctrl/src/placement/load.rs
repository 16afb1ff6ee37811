//! The latest load reports of the brokers. Sans-io. Scope: one per active instance; nothing is stored.
//! Invariants: a broker that stops reporting has no metrics, rather than old ones; memory is bounded by the
//! assignments.
//! Not here: what operators read (`view`), choosing moves (`balance`, `auto`), adding shards (`growth`), past
//! load (`history`), the pace of copies (`copies`).

pub(crate) mod auto;
pub(crate) mod balance;
mod copies;
pub(crate) mod growth;
pub(crate) mod history;
#[cfg(test)]
mod tests;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::storage::{MoveProgress, VolumeSample};
use felix_control::{
    Boundary, CopyOrders, CoreLoad, LoadAck, LoadReport, RandomId, ShardRef, ShardSample, Traffic,
};

use crate::placement::supervisor::{Logs, Storage, Supervisor};

/// Brokers report every second.
const REPORT_TTL: Duration = Duration::from_millis(3_500);
/// The weight of the latest second in an average.
const SMOOTHING: f64 = 0.3;

/// The latest load report of each broker.
#[derive(Debug, Default)]
pub struct Loads {
    brokers: BTreeMap<String, Reported>,
    history: history::History,
    window: copies::Window,
}

#[derive(Debug, Default)]
struct Reported {
    process: RandomId,
    seq: u64,
    at: Duration,
    cores: Vec<CoreLoad>,
    volumes: Vec<VolumeSample>,
    moves: Vec<MoveProgress>,
    shards: BTreeMap<ShardRef, Measured>,
    boundaries: BTreeMap<ShardRef, Boundary>,
    served: copies::Served,
}

#[derive(Debug)]
struct Measured {
    sample: ShardSample,
    /// Its share of its core's time in the last second, and on average.
    busy_percent: f64,
    average_percent: f64,
}

impl Loads {
    /// Takes a report. Returns `None` if it is not from the node's registered process.
    pub fn report(
        &mut self,
        supervisor: &Supervisor,
        node_id: &str,
        report: LoadReport,
        now: Duration,
    ) -> Option<LoadAck> {
        self.brokers.retain(|id, _| supervisor.node(id).is_some());
        supervisor.node(node_id)?.status.process.filter(|process| process.id == report.process)?;
        let copies =
            CopyOrders { bytes_per_sec: supervisor.policy.limits.bytes_per_sec, window_percent: None };
        let known = self.brokers.entry(node_id.to_owned()).or_default();
        if report.seq == 0 {
            *known = Reported { process: report.process, ..Reported::default() };
        } else if (known.process, known.seq) != (report.process, report.seq - 1) {
            return Some(LoadAck { restart: true, copies, ..LoadAck::default() });
        }
        (known.seq, known.at, known.cores, known.volumes) = (report.seq, now, report.cores, report.volumes);
        known.moves = report.moves;
        known.served.add(&known.cores, now);
        let boundaries =
            report.boundaries.into_iter().filter(|boundary| supervisor.row(boundary.shard).is_some());
        known.boundaries = boundaries.map(|boundary| (boundary.shard, boundary)).collect();
        report.removed.iter().for_each(|shard| _ = known.shards.remove(shard));
        for sample in report.shards.into_iter().filter(|sample| supervisor.row(sample.shard).is_some()) {
            let average_percent = known.shards.get(&sample.shard).map_or(0.0, |old| old.average_percent);
            known.shards.insert(sample.shard, Measured { sample, busy_percent: 0.0, average_percent });
        }
        known.attribute();
        self.history.add(node_id, known);
        self.sample(supervisor, now);
        let window_percent = Some(self.copy_window(now));
        Some(LoadAck { copies: CopyOrders { window_percent, ..copies }, ..LoadAck::default() })
    }

    /// What a broker has last reported about its volumes and logs.
    pub fn storage(&self, node_id: &str) -> Option<Storage> {
        let Reported { process, at, cores, volumes, shards, moves, .. } = self.brokers.get(node_id)?;
        let faults =
            shards.iter().filter_map(|(shard, measured)| Some((*shard, measured.sample.fault?))).collect();
        let logs = |sample: &ShardSample| {
            Some(Logs {
                volume: sample.volume?,
                size_bytes: sample.size_bytes,
                start: sample.start,
                blocked: sample.blocked,
                condition: sample.condition,
            })
        };
        let logs =
            shards.iter().filter_map(|(shard, measured)| Some((*shard, logs(&measured.sample)?))).collect();
        let moves = moves.iter().map(|progress| (progress.shard, progress.clone())).collect();
        // A leader that cannot open its log counts nothing.
        let counted = shards.values().map(|measured| &measured.sample).filter(|sample| {
            sample.leader && !sample.opening && (sample.items > 0 || sample.fault.is_none())
        });
        let items = counted.map(|sample| (sample.shard, sample.items)).collect();
        let key_bytes_max = cores.iter().map(|core| core.key_bytes_max).fold(0, u64::saturating_add);
        let volumes = volumes.clone();
        Some(Storage { process: *process, at: *at, volumes, faults, logs, moves, items, key_bytes_max })
    }

    /// The cores of a broker, unless it has stopped reporting.
    pub(crate) fn cores(&self, node_id: &str, now: Duration) -> Option<&[CoreLoad]> {
        self.fresh(node_id, now).map(|reported| &reported.cores[..])
    }

    fn fresh(&self, node_id: &str, now: Duration) -> Option<&Reported> {
        self.brokers
            .get(node_id)
            .filter(|reported| now < reported.at + REPORT_TTL && !reported.cores.is_empty())
    }

    fn measured(&self, node_id: &str, shard: ShardRef, now: Duration) -> Option<&Measured> {
        self.fresh(node_id, now)?.shards.get(&shard)
    }
}

impl Reported {
    /// Divides each core's busy time among its shards, in proportion to their cost.
    fn attribute(&mut self) {
        let mut totals = vec![0.0; self.cores.len()];
        self.shards.retain(|_, shard| usize::from(shard.sample.core) < totals.len());
        for Measured { sample, .. } in self.shards.values() {
            totals[usize::from(sample.core)] += cost(sample.per_second);
        }
        for shard in self.shards.values_mut() {
            let core = usize::from(shard.sample.core);
            // On a nearly idle core, most of the time goes to housekeeping rather than to the shards.
            let share = cost(shard.sample.per_second) / totals[core].max(1e6);
            shard.busy_percent = self.cores[core].busy_percent.clamp(0.0, 100.0) * share;
            shard.average_percent += (shard.busy_percent - shard.average_percent) * SMOOTHING;
        }
    }
}

/// Roughly the nanoseconds that this traffic takes. Only the ratios matter.
fn cost(traffic: Traffic) -> f64 {
    let Traffic { requests, records, bytes_in, bytes_out } = traffic;
    3_000.0 * requests as f64 + 50.0 * records as f64 + 0.5 * (bytes_in as f64 + bytes_out as f64)
}

fn rounded(percent: f64) -> f64 {
    (percent * 10.0).round() / 10.0
}
