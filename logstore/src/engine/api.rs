//! The public methods of [`Engine`] that only consult its parts, or pass a request to one of them.
//! Not here: the logic of those parts; appends (`appends`); other changes to a log (`changes`).

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::commit::SlotSupply;
use super::logs::LogEntry;
use super::reads::ReadRequest;
use super::{
    Checkpoint, Counts, Engine, Gauges, Latencies, LogId, NextPart, ReadId, SaveProgress, ScrubMark,
    Snapshot, SpaceLimit, verify,
};
use crate::id::ShardKey;
use crate::log::{Log, LogConfig, StopReason};
use crate::record::Batch;
use crate::sidecar::Kind;

impl Engine {
    /// How long the oldest disk operation has been in flight at `now`.
    #[must_use]
    pub fn longest_wait(&self, now: Tick) -> Duration {
        self.io.waits().longest(now)
    }

    /// The number of operations that have been in flight for at least 5 s.
    #[must_use]
    pub fn overdue_ops(&self) -> usize {
        self.io.waits().count(self.io.now)
    }

    /// The number of operations that `poll_op` has returned and that have not completed.
    #[must_use]
    pub fn ops_in_flight(&self) -> usize {
        self.io.waits().in_flight()
    }

    /// The log with that key.
    #[must_use]
    pub fn find(&self, key: ShardKey) -> Option<LogId> {
        self.logs.find(key)
    }

    /// The current state of a log.
    #[must_use]
    pub fn log(&self, log: LogId) -> Option<&Log> {
        self.logs.log(log)
    }

    /// Whether a log is being released or deleted, so that `Released` or `Deleted` follows. Lookups still find the log
    /// until then, but no new work may rely on it. A stopped log is not released.
    #[must_use]
    pub fn is_leaving(&self, log: LogId) -> bool {
        self.logs.get(&log).is_some_and(LogEntry::is_leaving)
    }

    /// Bytes of all logs that are held in memory until they reach their segments.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.logs.memory_bytes()
    }

    /// The engine's counters.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.io.counts
    }

    /// Histograms of write latencies and write sizes.
    #[must_use]
    pub fn latencies(&self) -> &Latencies {
        &self.io.latencies
    }

    /// The engine's gauges.
    #[must_use]
    pub fn gauges(&self) -> Gauges {
        Gauges {
            logs: self.logs.len(),
            memory_bytes: self.logs.memory_bytes(),
            pooled: self.pool.spare_sizes().count(),
            pool_bytes: self.pool.spare_sizes().sum(),
            index_bytes: self.reads.indexes.bytes(),
            reads: self.reads.in_flight(),
            overdue: self.overdue_ops(),
            ..self.commit.gauges()
        }
    }

    /// Whether the volume had space for writes at the last check, and a slot exists or is being created for them.
    #[must_use]
    pub fn has_space(&self) -> bool {
        !self.space.is_full() && self.commit.slot_supply() != SlotSupply::Nowhere
    }

    /// The number of failed logs, which refuse writes until the process restarts. Scans every log.
    #[must_use]
    pub fn stopped_logs(&self) -> usize {
        self.logs
            .values()
            .filter(|entry| entry.log.stopped().is_some_and(|why| why != StopReason::Closing))
            .count()
    }

    /// The number of segments of all logs, and their total file size. Scans every log.
    #[must_use]
    pub fn disk_use(&self) -> (u64, u64) {
        let of_log = |entry: &LogEntry| {
            (entry.log.sealed().count() + entry.log.open().count(), entry.log.disk_bytes())
        };
        let logs = self.logs.values().map(of_log);
        logs.fold((0, 0), |(segments, bytes), (more, disk)| (segments + more as u64, bytes + disk))
    }

    /// Whether writes are refused because the volume is below its low-space mark.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.space.is_full()
    }

    /// Whether logs can grow: the volume has space, and creating a file has not failed in the last few seconds.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.has_space() && !self.space.has_failed_lately(self.io.now)
    }

    /// Applies from the log's next claim.
    pub fn set_limit(&mut self, log: LogId, limit: SpaceLimit) {
        if let Some(entry) = self.logs.get_mut(&log) {
            entry.space.limit = limit;
        }
    }

    /// Whether the log's limit refuses every claim.
    #[must_use]
    pub fn refuses(&self, log: LogId) -> bool {
        self.logs.get(&log).is_some_and(|entry| entry.space.limit.refuses)
    }

    /// Whether the log has reached its headroom.
    #[must_use]
    pub fn is_held_back(&self, log: LogId) -> bool {
        self.logs.get(&log).is_some_and(|entry| entry.space.is_held_back(&self.space))
    }

    /// Whether any log has reached its headroom. One scan is much cheaper than a lookup of each log.
    #[must_use]
    pub fn holds_back_any(&self) -> bool {
        self.logs.values().any(|entry| entry.space.is_held_back(&self.space))
    }

    /// Whether a copy is waiting for space.
    #[must_use]
    pub fn is_copy_blocked(&self, log: LogId) -> bool {
        self.logs.get(&log).is_some_and(|entry| entry.space.is_copy_blocked(&self.space))
    }

    /// The offsets that contain the first record appended at or after `at_ms`, within the segment that holds `offset`.
    /// Returns `None` unless that segment's index is in memory; a read from the middle of the segment loads it.
    #[must_use]
    pub fn locate_time(&self, log: LogId, offset: Offset, at_ms: u64) -> Option<Range<Offset>> {
        self.reads.indexes.locate_time(log, self.logs.log(log)?, offset, at_ms)
    }

    /// Where to continue a scan of `range` for the first event time at or after `at_ms`. With `newest`, the scan wants
    /// only the largest such time. If an index is not in memory, the next read of its segment loads it.
    pub fn skip_event_times(&mut self, log: LogId, range: Range<Offset>, at_ms: u64, newest: bool) -> Offset {
        let Some(machine) = self.logs.log(log) else { return range.start };
        self.reads.indexes.skip_event_times(log, machine, range, at_ms, newest)
    }

    /// Reads settled batches of `log` that begin below `until`, starting with the batch that holds `from`. Reads about
    /// `bytes_max`, and at least one batch. `Page` or `ReadFailed` follows, immediately for data in memory.
    pub fn read(&mut self, read: ReadId, log: LogId, from: Offset, until: Offset, bytes_max: usize) {
        self.reads.start(
            ReadRequest { read, log, from, until, bytes_max },
            &self.space,
            &mut self.logs,
            &mut self.io,
        );
    }

    /// Learns which offsets have no record, from batches that were read here or stand in for damaged ones.
    pub fn note_holes(&mut self, log: LogId, batches: &[Batch]) {
        if let Some(entry) = self.logs.get_mut(&log) {
            entry.log.note_holes(batches);
        }
    }

    /// Saves a snapshot, replacing the last of its kind. `snapshot.end` may include records that are still in flight.
    /// This is best effort: the snapshot is dropped if the volume is short of space or the log stops or leaves.
    pub fn save_snapshot(&mut self, log: LogId, kind: Kind, snapshot: Snapshot) {
        self.jobs.save_snapshot(log, kind, snapshot, &self.logs);
    }

    /// Whether an earlier snapshot still waits to be written.
    #[must_use]
    pub fn is_saving_snapshot(&self, log: LogId, kind: Kind) -> bool {
        self.jobs.is_saving_snapshot(log, kind)
    }

    /// Loads the newest snapshot of a kind, or its first part. [`Event::Snapshot`](super::Event::Snapshot) follows.
    pub fn load_snapshot(&mut self, read: ReadId, log: LogId, kind: Kind) {
        self.jobs.load_snapshot(read, log, kind, &self.logs, &mut self.io);
    }

    /// Begins a snapshot in parts, after which the log will be replayed from `from`. Call [`Engine::end_snapshot`] once
    /// it is saved, has failed, or is no longer wanted.
    pub fn begin_snapshot(&mut self, log: LogId, from: Offset) {
        self.jobs.begin_snapshot(log, from, &self.logs);
    }

    /// How far a log's snapshot has come.
    #[must_use]
    pub fn save_progress(&self, log: LogId) -> SaveProgress {
        self.jobs.save_progress(log, self.logs.closing)
    }

    /// Adds a part to a snapshot that is [`SaveProgress::Ready`].
    pub fn save_part(&mut self, log: LogId, part: Bytes) {
        self.jobs.save_part(log, part);
    }

    /// Completes a snapshot that is [`SaveProgress::Ready`]. Its parts reflect no record from `reach` on.
    pub fn finish_snapshot(&mut self, log: LogId, reach: Offset) {
        self.jobs.finish_snapshot(log, reach);
    }

    /// Forgets a snapshot, and removes its file unless it is complete.
    pub fn end_snapshot(&mut self, log: LogId) {
        self.jobs.end_snapshot(log);
    }

    /// Sets whether a shutdown keeps the files open for more snapshots. It records the ends of the logs regardless.
    pub fn expect_snapshots(&mut self, expected: bool) {
        self.jobs.expect_snapshots(expected);
    }

    /// Loads a later part of a snapshot. [`Event::Snapshot`](super::Event::Snapshot) follows.
    pub fn load_part(&mut self, read: ReadId, log: LogId, next: NextPart) {
        next.load(read, log, &self.logs, &mut self.io);
    }

    /// Changes rolling and retention of a log; its fsync policy stays.
    pub fn configure(&mut self, log: LogId, config: LogConfig) {
        if let Some(entry) = self.logs.get_mut(&log) {
            entry.log.set_config(config);
            self.logs.mark_due(log);
        }
    }

    /// Starts a new segment at the next claim of `log`, so that the active segment can eventually be retired.
    pub fn roll(&mut self, log: LogId) {
        self.logs.with(log, Log::roll);
        self.logs.mark_due(log);
    }

    /// The open logs.
    pub fn logs(&self) -> impl Iterator<Item = (LogId, &Log)> {
        self.logs.iter().map(|(id, entry)| (*id, &entry.log))
    }

    pub fn set_scrub_mark(&mut self, log: LogId, mark: ScrubMark) {
        if let Some(entry) = self.logs.get_mut(&log) {
            entry.log.scrub_mark = Some(mark);
        }
    }

    /// Checks about `bytes_max` of the batches between `from` and `until`, within one segment.
    pub fn verify(&mut self, log: LogId, from: Checkpoint, until: Offset, bytes_max: usize) {
        verify::start(log, self.logs.log(log), from, until, bytes_max, &mut self.io);
    }
}
