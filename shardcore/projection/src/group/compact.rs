//! Group log compaction: appends a snapshot of every group, then removes the sealed segments. Sans-io.
//! Scope: one [`Compacting`] per group log. Invariants: no segment is removed until every group's snapshot is durable.
//! Not here: pacing (`maintenance::state_compaction`), removing segments (`shard`).

use felix_wire::id::Offset;

use super::{Draft, GroupsCore};
use crate::cache::compact::{LogShape, Threshold};
use crate::group::durable::Durable;
use crate::group::record::{CHANGE_BYTES, Change};

/// The approximate number of changes drafted in one step.
const STEP_CHANGES: usize = 16_384;

/// The next step of a group log's compaction.
#[derive(Debug, PartialEq, Eq)]
pub enum GroupStep {
    /// Nothing to do until the log grows.
    Idle,
    /// Wait until the log's durable end reaches this offset.
    WaitDurable(Offset),
    /// Claim these before any other write, call [`GroupsCore::claimed`], then request the next step. To postpone them,
    /// call [`GroupsCore::compaction_put_off`].
    Append(Vec<Draft>),
    /// Trim the log to this offset, then call [`GroupsCore::log_starts`].
    Trim { start: Offset },
}

#[derive(Debug)]
struct Run {
    end: Offset,
    /// The last group written; `written_before` is its value before the last step.
    written: Option<Box<str>>,
    written_before: Option<Box<str>>,
    /// The size of the last step's drafts.
    step_bytes: u64,
    /// The claimed end after the last group was written.
    durable: Option<Offset>,
}

impl Run {
    fn new(end: Offset) -> Run {
        Run { end, written: None, written_before: None, step_bytes: 0, durable: None }
    }
}

/// The compaction state of one group log.
#[derive(Debug, Default)]
pub(crate) struct Compacting {
    run: Option<Run>,
    threshold: Threshold,
    /// The size of the unexpired deduplication ids in the log.
    id_bytes: u64,
}

impl GroupsCore {
    /// Log bytes needed for one snapshot of every group.
    pub fn live_bytes(&self) -> u64 {
        self.groups.iter().map(|(_, (name, group))| bytes_of(&group.durable, name)).sum()
    }

    /// Takes the size of the deduplication ids that the log must keep.
    pub fn set_id_bytes(&mut self, bytes: u64) {
        self.compacting.id_bytes = bytes;
    }

    /// Log bytes that a compaction writes again.
    pub fn kept_bytes(&self) -> u64 {
        self.live_bytes() + self.compacting.id_bytes + self.saved_producers.record_bytes as u64
    }

    /// Returns the next compaction step. All drafts from [`Self::take_drafts`] must have been claimed. `shape` gives
    /// the end of the newest sealed segment, so each group is written once for all removed segments.
    pub fn compact(&mut self, shape: LogShape, log_bytes_min: u64) -> GroupStep {
        if self.compacting.run.is_none() {
            if shape.bytes <= log_bytes_min {
                return GroupStep::Idle;
            }
            let live_bytes = self.kept_bytes();
            match shape.sealed_end {
                Some(end) if self.compacting.threshold.exceeded(shape, live_bytes, log_bytes_min) => {
                    self.compacting.run = Some(Run::new(end));
                }
                _ => return GroupStep::Idle,
            }
        }
        let Some(run) = &mut self.compacting.run else { return GroupStep::Idle };
        // The last step's drafts were claimed; a postponed step has reset `step_bytes`.
        self.compacting.threshold.copied(std::mem::take(&mut run.step_bytes));
        if let Some(end) = run.durable {
            return if end > shape.durable_end {
                GroupStep::WaitDurable(end)
            } else {
                GroupStep::Trim { start: run.end }
            };
        }
        debug_assert!(self.changed.is_empty(), "no change is logged after a snapshot that includes it");
        let (mut drafts, mut changes) = (Vec::new(), 0);
        let behind = match &run.written {
            Some(name) => (std::ops::Bound::Excluded(name.clone()), std::ops::Bound::Unbounded),
            None => (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded),
        };
        run.written_before.clone_from(&run.written);
        for (name, at) in self.names.range::<Box<str>, _>(behind) {
            if changes >= STEP_CHANGES {
                break;
            }
            run.written = Some(name.clone());
            let Some((_, group)) =
                self.groups.get(*at).filter(|(_, group)| group.durable != Durable::default())
            else {
                continue;
            };
            let snapshot = group.durable.snapshot();
            debug_assert!(
                rebuild(&snapshot) == group.durable,
                "a snapshot holds all that the removed segments did"
            );
            changes += snapshot.len().max(group.durable.changes());
            run.step_bytes += bytes_of(&group.durable, name);
            drafts.push(Draft::new(name, snapshot));
        }
        if drafts.is_empty() {
            run.durable = Some(self.claimed_end);
            return GroupStep::WaitDurable(self.claimed_end);
        }
        GroupStep::Append(drafts)
    }

    /// Postpones the last step, because there was no room for its drafts.
    pub fn compaction_put_off(&mut self) {
        if let Some(run) = &mut self.compacting.run {
            run.written.clone_from(&run.written_before);
            run.step_bytes = 0;
        }
    }

    /// Records that the group log now starts at `start`.
    pub fn log_starts(&mut self, start: Offset) {
        if self.compacting.run.as_ref().is_some_and(|run| run.end <= start) {
            self.compacting.run = None;
        }
    }
}

fn rebuild(snapshot: &[Change]) -> Durable {
    let mut durable = Durable::default();
    snapshot.iter().for_each(|change| durable.apply(change.clone()));
    durable
}

fn bytes_of(durable: &Durable, name: &str) -> u64 {
    (durable.changes() * CHANGE_BYTES + name.len() + 15) as u64
}
