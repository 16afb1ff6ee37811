//! Estimates the bytes and the time that copies between brokers still need, from the replicas' sizes and offsets.
//! Invariants: a rate counts only what a copy gains on its leader, so a copy that cannot keep up has no time left.

use std::time::Duration;

use felix_control::{CopyEstimate, PlanItem, ReplicaStatus};

use super::planner::Step;
use super::{Reported, Shard, Supervisor};

/// A rate covers between one and two of these.
const SPAN: Duration = Duration::from_secs(10);
/// A shorter time gives no rate.
const SPAN_MIN: Duration = Duration::from_secs(1);

/// What a copy had left at two earlier times.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    older: Mark,
    newer: Mark,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    at: Duration,
    bytes_left: u64,
}

impl Supervisor {
    /// Describes a step of the plan for operators.
    pub(crate) fn plan_item(&self, step: &Step<'_>, now: Duration) -> PlanItem {
        let running = self.shards[&step.row.shard_ref()].copies(now);
        let copy = CopyEstimate::total(running.chain(self.planned_copies(step)));
        PlanItem { copy, ..PlanItem::from(step) }
    }

    /// All the copies that are running or waiting, if any is running.
    pub(crate) fn copies_left(&self, now: Duration) -> Option<CopyEstimate> {
        let running = CopyEstimate::total(self.shards.values().flat_map(|shard| shard.copies(now)))?;
        let steps = self.plan(None, now);
        CopyEstimate::total(steps.iter().flat_map(|step| self.planned_copies(step)).chain([running]))
    }

    fn planned_copies(
        &self,
        Step { row, change, .. }: &Step<'_>,
    ) -> impl Iterator<Item = CopyEstimate> + use<> {
        let unreplicated = || Some(self.storage(&row.leader)?.logs.get(&row.shard_ref())?.size_bytes);
        let bytes = self.shards[&row.shard_ref()]
            .leader_status()
            .map(|status| status.used_bytes)
            .or_else(unreplicated);
        let count = change.add.len() + usize::from(change.rebuild.is_some());
        std::iter::repeat_n(bytes, count).flatten().map(|bytes| CopyEstimate::new(bytes, 0))
    }
}

impl Shard {
    /// The copy to a member, if the member does not vote yet and the leader's size is known.
    pub(super) fn copy_to(&self, node_id: &str, now: Duration) -> Option<CopyEstimate> {
        let report = self.reports.iter().find(|report| report.node_id == node_id);
        let bytes_left = self.bytes_left(node_id, report.map(|report| &report.status))?;
        let rate = report.and_then(|report| report.progress).and_then(|Progress { older, .. }| {
            let elapsed = Some(now.saturating_sub(older.at)).filter(|elapsed| *elapsed >= SPAN_MIN)?;
            Some(older.bytes_left.saturating_sub(bytes_left) as f64 / elapsed.as_secs_f64())
        });
        Some(CopyEstimate::new(bytes_left, rate.unwrap_or(0.0) as u64))
    }

    /// The copies that are running.
    pub(super) fn copies(&self, now: Duration) -> impl Iterator<Item = CopyEstimate> {
        self.row.replicas.iter().filter_map(move |node_id| self.copy_to(node_id, now))
    }

    /// The progress to store with a report that has just arrived.
    pub(super) fn note_progress(&self, report: &Reported) -> Option<Progress> {
        let mark =
            Mark { at: report.since, bytes_left: self.bytes_left(&report.node_id, Some(&report.status))? };
        let is_same = |old: &&Reported| old.node_id == report.node_id && old.process == report.process;
        Some(match self.reports.iter().find(is_same).and_then(|old| old.progress) {
            Some(old) if mark.at < old.newer.at + SPAN => old,
            Some(old) => Progress { older: old.newer, newer: mark },
            None => Progress { older: mark, newer: mark },
        })
    }

    fn bytes_left(&self, node_id: &str, status: Option<&ReplicaStatus>) -> Option<u64> {
        let votes = self.may_vote(node_id) && !status.is_some_and(|status| self.is_lost(node_id, status));
        if votes || node_id == self.row.leader {
            return None;
        }
        let leader = self.leader_status()?;
        let by_size = leader.used_bytes.saturating_sub(status.map_or(0, |status| status.used_bytes));
        // A copy that still holds records that its leader has removed can be as large as the leader, yet far behind.
        let is_misleading = self.contents.start > 0 || by_size == 0;
        Some(
            status
                .filter(|_| is_misleading)
                .map_or(by_size, |status| by_size.max(self.bytes_behind(leader, status))),
        )
    }

    /// The leader's bytes after the end of a copy, if all its records were of one size.
    fn bytes_behind(&self, leader: &ReplicaStatus, copy: &ReplicaStatus) -> u64 {
        let held = leader.end.saturating_sub(self.contents.start).max(1);
        let behind = leader.end.saturating_sub(copy.end).min(held);
        (u128::from(leader.used_bytes) * u128::from(behind)).div_ceil(held.into()) as u64
    }

    fn leader_status(&self) -> Option<&ReplicaStatus> {
        self.reports.iter().find(|report| report.node_id == self.row.leader).map(|report| &report.status)
    }
}
