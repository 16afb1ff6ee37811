//! Counts the records that an operator's order gives up, from what brokers last reported. Scope: one per shard.
//! Invariants: a measurement outlasts the broker and the disk that it describes, but not this process; a missing
//! measurement is reported as unknown, never as zero; no decision depends on a measurement.

use std::collections::BTreeMap;

use felix_control::storage::LogTail;
use felix_control::{RandomId, ReplicaStatus, ResourceKind, Salted};
use serde::{Deserialize, Serialize};

use super::{Shard, fault};

/// What a shard is known to have held.
#[derive(Debug, Default)]
pub(super) struct Contents {
    count: Option<Count>,
    extents: Vec<Extent>,
    /// The brokers that have reported a gap. An entry outlasts that broker's replica.
    pub gap_reporters: BTreeMap<String, Gap>,
    /// The oldest offset of the leader's first log.
    pub start: u64,
}

/// The records that one process has found damaged on every replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gap {
    pub process: RandomId,
    pub records: u64,
}

/// A leader's count of its records or keys.
#[derive(Clone, Copy, Debug)]
struct Count {
    items: u64,
    /// The end of the first log at that time, or 0 without replication.
    end: u64,
}

/// The furthest that a replica's logs have reached.
#[derive(Debug)]
struct Extent {
    replica: Salted,
    tails: [LogTail; 2],
}

impl Contents {
    fn tails(&self, replica: &Salted) -> Option<[LogTail; 2]> {
        self.extents.iter().find(|extent| extent.replica == *replica).map(|extent| extent.tails)
    }
}

impl Shard {
    /// Remembers how many records or keys the leader has.
    pub(super) fn note_items(&mut self, node_id: &str, items: u64) {
        if self.row.leader == node_id {
            let end = self.furthest_tails(node_id).map_or(0, |tails| tails[0].end);
            self.contents.count = Some(Count { items, end });
        }
    }

    /// Remembers where a member's logs end. A wiped or unopened replica says nothing about what it held.
    pub(super) fn note_tails(&mut self, node_id: &str, status: &ReplicaStatus) {
        let (Some(quorum), Some(tails)) = (&self.row.quorum, status.tails) else { return };
        if status.replica.is_none() || self.is_lost(node_id, status) {
            return;
        }
        let current = quorum.current(node_id);
        let tails = furthest(self.contents.tails(&current).into_iter().chain([tails]));
        self.contents.extents.retain(|Extent { replica, .. }| {
            let is_member =
                self.row.has_member(&replica.node_id) && replica.salt == quorum.salt_of(&replica.node_id);
            *replica != current && (is_member || quorum.conflicts.contains(replica))
        });
        self.contents.extents.push(Extent { replica: current, tails });
    }

    /// How much the shard holds, for an order that restarts it empty.
    pub(super) fn describe_contents(&self) -> String {
        let unit = if self.row.key.kind == ResourceKind::Cache {
            "key(s), not counting counters,"
        } else {
            "record(s)"
        };
        let written = self.row.members().filter_map(|member| self.furthest_tails(member));
        let written = written.filter_map(|tails| self.records_beyond(tails, furthest([]))).max();
        match (self.contents.count, written) {
            (Some(Count { items, .. }), _) => format!("{items} {unit} at its leader's last report"),
            (None, Some(records @ 1..)) => format!("up to {records} record(s) at the last report"),
            _ => "number unknown: no leader has reported it since felix-ctrl started".to_owned(),
        }
    }

    /// How much the shard loses if only the logs in `kept` survive. `lost` are the members that cannot vote.
    pub(super) fn describe_shortfall(&self, kept: &[&ReplicaStatus], lost: &[&str]) -> String {
        let kept = furthest(kept.iter().filter_map(|status| status.tails));
        let excess = |member: &str| self.records_beyond(self.furthest_tails(member)?, kept);
        let records = self.row.members().filter_map(|member| excess(member)).max().unwrap_or(0);
        let unknown: Vec<&str> = lost.iter().copied().filter(|member| excess(member).is_none()).collect();
        let unreported = format!("felix-ctrl has no comparable report from {}", unknown.join(" or "));
        let mut parts = vec![match (records, unknown.is_empty()) {
            (0, true) => "none at the last reports, but any written since".to_owned(),
            (_, true) => format!("up to {records} record(s) at the last reports, and any written since"),
            (0, false) => format!("number unknown: {unreported}"),
            (_, false) => format!("about {records} record(s), or more: {unreported}"),
        }];
        let halted = self.reports.iter().filter(|report| fault(&report.status).is_some());
        parts.extend(halted.filter_map(|report| {
            let records = excess(&report.node_id).filter(|records| *records > 0)?;
            Some(format!(
                "the halted replica on {} holds up to {records} of them, so try to recover it first with `felix-broker repair log`",
                report.node_id
            ))
        }));
        parts.join("; ")
    }

    /// How much these conflicting replicas hold.
    pub(super) fn describe_conflicts(&self, conflicts: &[Salted]) -> String {
        let length = |replica| {
            let tails = self.contents.tails(replica)?;
            Some(tails[..self.record_logs()].iter().map(|tail| tail.end).fold(0, u64::saturating_add))
        };
        match conflicts.iter().map(length).try_fold(0, |sum: u64, length| Some(sum.saturating_add(length?))) {
            Some(records) => format!(
                "up to {records} record(s), the length of those logs; brokers do not report where the conflict begins"
            ),
            None => "number unknown: they have not been reported since felix-ctrl started; \
                     `felix-broker inspect log` shows their offsets"
                .to_owned(),
        }
    }

    fn furthest_tails(&self, node_id: &str) -> Option<[LogTail; 2]> {
        self.contents.tails(&self.row.quorum.as_ref()?.current(node_id))
    }

    /// A cache's second log has its counters. A stream's has only the state of its groups.
    fn record_logs(&self) -> usize {
        if self.row.key.kind == ResourceKind::Cache { 2 } else { 1 }
    }

    /// The most records that follow `kept` in logs that end at `tails`. `None` if the logs have forked.
    fn records_beyond(&self, tails: [LogTail; 2], kept: [LogTail; 2]) -> Option<u64> {
        let mut ahead =
            tails.into_iter().zip(kept).take(self.record_logs()).filter(|(tail, kept)| tail > kept);
        let offsets = ahead.try_fold(0, |sum: u64, (tail, kept)| {
            Some(sum.saturating_add(tail.end.checked_sub(kept.end)?))
        })?;
        // Offsets may have been trimmed, or skipped by the billion.
        let count = self.contents.count.filter(|_| self.row.key.kind == ResourceKind::Stream);
        let held = count.map(|count| count.items.saturating_add(tails[0].end.saturating_sub(count.end)));
        Some(offsets.min(held.unwrap_or(u64::MAX)))
    }
}

/// The latest tail of each log.
fn furthest(replicas: impl IntoIterator<Item = [LogTail; 2]>) -> [LogTail; 2] {
    let empty = [LogTail { term: 0, end: 0 }; 2];
    replicas.into_iter().fold(empty, |best, tails| std::array::from_fn(|log| best[log].max(tails[log])))
}
