//! The background jobs of a core, and their scheduler. Sans-io. Scope: one [`Scheduler`] per core.
//! Invariants: a job knows neither its host nor another job. It sees logs through views, replaces or moves their files only
//! under a lease, and reaches everything else through an [`Output`].
//! Not here: carrying out the outputs (`host::jobs`), retention (`host::timers`).
//!
//! `docs/internals/architecture.md` in the repository describes how to add a job.

mod job;
mod leases;
mod pace;
mod scheduler;
mod scrub;
mod segment_repair;
mod snapshots;
mod state_compaction;
mod stream_compaction;
#[cfg(test)]
mod tests;
mod volume_move;

use std::ops::Range;

use felix_logstore::engine::{RewriteError, Verified};
use felix_logstore::id::{SegmentSeq, ShardKey};
use felix_logstore::record::Batch;
use felix_logstore::transfer::StepResult;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use crate::admin_messages::{FromCore, TransferOrder};
use crate::id::{LogRole, ShardId};
use crate::logs::{Grant, LogAt, LogView, Logs, PageLoss, PageReader};
use crate::shard::keyed::Savable;
use crate::shard::log::compact::{CompactionMetrics, CompactionProgress};
pub(crate) use scheduler::Scheduler;

/// The log of a cache, of its counters, or of a stream's groups.
pub(crate) type StateLog = (ShardId, LogRole);

/// The scheduler's input.
pub(crate) enum Event<'a> {
    /// [`Scheduler::is_due`] has returned true.
    Timeout,
    /// The core is doing its periodic work.
    Sweep,
    /// The core is about to measure its volumes.
    Measure,
    /// The result of a read for which [`Scheduler::is_reader`] holds.
    Page { reader: PageReader, read: Result<&'a [Batch], &'a PageLoss> },
    /// The result of `Logs::verify`.
    Verified { at: LogAt, verified: &'a Verified },
    /// The result of `Logs::rewrite`.
    Rewritten { at: LogAt, result: Result<(), RewriteError> },
    /// The result of `Logs::transfer`.
    Transferred { key: ShardKey, result: StepResult },
    /// A log has damage, and may have more.
    Suspect(LogAt),
    /// A log that has another copy is damaged here.
    Damaged(Damage),
    /// A reader has been given a skip in place of damaged offsets.
    GapServed(LogAt),
    /// The control plane waits for a replica's log to be verified.
    VerificationOrdered(LogAt),
    /// A member can be repaired from this shard's log only once that is compacted up to `end`.
    CompactionNeeded { shard: ShardId, end: Offset },
    /// The reply to [`Output::FindLongLogs`].
    LongLogs(Vec<StateLog>),
    /// The reply to [`Output::CompactState`].
    StateCompacted(CompactionProgress, CompactionMetrics),
    /// A cache has copied a page that an earlier step requested.
    StateCopied(CompactionMetrics),
    /// The admin thread's order about a log's move between volumes.
    Transfer(ShardKey, TransferOrder),
    /// A log has left the engines.
    Released(ShardKey, Grant),
}

/// Damaged offsets within one segment.
#[derive(Clone, Debug)]
pub(crate) struct Damage {
    pub at: LogAt,
    pub segment: SegmentSeq,
    pub offsets: Range<Offset>,
}

/// What the jobs need from the rest of the core.
pub(crate) enum Output {
    /// Send this to the admin thread.
    Admin(Box<FromCore>),
    /// A segment's header is damaged. Its batches are still readable, and a repair gives them a new header.
    HeaderDamaged(Damage),
    /// Whether a log has damaged segments that are not replaced yet, or is being searched for more.
    Repairing { at: LogAt, is_repairing: bool },
    /// Only a rebuild can repair this log.
    Unrepairable(LogAt),
    /// The repaired log has a gap that its shard may not have seen, so that must be loaded again.
    Reload(LogAt),
    /// A check has found the log sound, as the control plane's `order` required.
    Verified { at: LogAt, order: u64 },
    /// Let the other replicas know that the log is compacted up to `end`. None may drop tombstones beyond `limit`.
    Cleaned { at: LogAt, end: Offset, limit: Offset },
    /// Find the state logs that are too long.
    FindLongLogs,
    /// Take one step of compacting this log.
    CompactState(StateLog),
}

/// What the jobs may know about the shards and replicas of their core. Tests implement it without a core.
pub(crate) trait Shards {
    /// The view of a log, replicated or not.
    fn view(&self, at: LogAt, logs: &Logs) -> Option<LogView>;

    /// Whether the shard is moving between cores.
    fn is_moving(&self, shard: ShardId) -> bool;

    /// The rate for copies within the broker. 0 is unlimited.
    fn copy_bytes_per_sec(&self, logs: &Logs) -> u64;

    /// The keys that the leader or the standby of a log has loaded.
    fn savable(&mut self, at: LogAt, logs: &Logs) -> Option<Savable<'_>>;

    /// Visits all loaded keys.
    fn visit_savable(&mut self, visit: &mut dyn FnMut(LogAt, Savable<'_>));

    /// The served streams whose snapshot of producers is due, with their backlogs. `None` for `now` means at shutdown.
    fn due_producers(&mut self, now: Option<Tick>, logs: &mut Logs) -> Vec<(u64, ShardId)>;

    fn save_producers(&mut self, shard: ShardId, logs: &mut Logs);
}
