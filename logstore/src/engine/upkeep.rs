//! The upkeep of each log's segments: in the turn after the log changed, and in a periodic sweep that returns unused space.
//! Scope: part of [`Engine`].
//! Invariants: a segment's header is written only once everything before it is durable, and the log waits for that
//! write. A segment is retired only after all writes to it have completed; a segment with readers is unlinked, never
//! reused. Only bytes past the durable end of a sealed segment are truncated, and meanwhile the log retires no segment
//! and does not leave the engine, so the file cannot be reused under it.
//! Not here: pieces (`router`), flushes (`commit`), how much space a log may use (`log::sizing`, `log_space`), the
//! pool's own rules (`pool`).

use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;

use super::disk_tasks::{self, NewSegment};
use super::io::{Completion, Io};
use super::log_space::{SegmentRequest, SegmentSpace};
use super::logs::{Allocation, Change};
use super::pool::{Demand, Retired};
use super::space::SpaceCheck;
use super::{Engine, Event, LogId};
use crate::id::{SegmentSeq, ShardKey};
use crate::log::{Log, OpenSegment, Sealed, StopReason};
use crate::names;
use crate::segment::format::SegmentHead;
use crate::segment::{size_class, trimmed_len};

/// Sealed segments of one log that may stay open while they wait for bytes in the open commit slot.
const SEALED_OPEN_MAX: usize = 32;
/// A sweep visits every log that was written recently, and about this many others in rotation.
const IDLE_LOGS_PER_SWEEP: usize = 256;
/// An idle log is visited at least once in this many sweeps.
const ROTATION_MAX: usize = 16;

impl Engine {
    pub(super) fn tend(&mut self, log: LogId, now: Tick) {
        let Some(entry) = self.logs.get_mut(&log).filter(|entry| entry.is_created()) else { return };
        if let Some(after) = entry.log.config().roll_after
            && entry.log.is_old(now, after)
        {
            entry.log.roll();
        }
        entry.log.stamp(now);
        if entry.room_wanted.is_some() {
            self.room_waits.check(log);
        }
        self.jobs.check_snapshots(log);
        let mut has_sealed = false;
        while entry.log.seal_front() {
            self.jobs.segments_changed(log);
            has_sealed = true;
        }
        let syncs = entry.flush.is_awaited();
        if entry.log.roll_needs_flush() && !entry.flush.is_in_flight() {
            self.commit.flush(vec![log], &mut self.logs, &mut self.io);
        }
        if syncs {
            self.commit.tend_sync(log, &mut self.logs, &mut self.io);
        }
        if has_sealed {
            // Large batches leave small segments half empty, and that space would keep the next ones from growing.
            self.trim_sealed(log);
        }
        self.write_head(log);
        self.make_segments(log);
        self.logs.with(log, |machine| {
            machine.append_skip();
            self.commit.marks.request_ceiling(log, machine);
        });
        self.tend_change(log);
        self.commit.sync_sealed(log, &self.logs);
        self.close_idle_files(log);
        self.router.queue_changed(log, &mut self.logs);
    }

    fn write_head(&mut self, log: LogId) {
        let Some(entry) = self.logs.get_mut(&log) else { return };
        if entry.change == Some(Change::Cutting) {
            return;
        }
        let Some((head, files)) = entry.log.take_head() else { return };
        self.io.start(async move |disk_queue| {
            let result = disk_queue.write_bytes(files.dsync, 0, &head.encode()).await;
            Completion::HeadWritten { log, head: Box::new(head), result }
        });
    }

    pub(super) fn head_written(&mut self, log: LogId, head: &SegmentHead, result: Result<(), DiskError>) {
        self.logs.mark_due(log);
        match result {
            Ok(()) => {
                if let Some(entry) = self.logs.get_mut(&log) {
                    entry.log.head_written(head);
                    self.commit.marks.changed(log);
                }
            }
            Err(error) => {
                self.io.trouble("a write of a segment header", error);
                self.commit.stop_log(log, StopReason::SegmentFailed, &mut self.logs, &mut self.io);
            }
        }
    }

    fn make_segments(&mut self, log: LogId) {
        let is_closing = self.logs.is_closing();
        let Some(entry) = self.logs.get_mut(&log) else { return };
        if entry.allocation != Allocation::Idle || entry.change.is_some() {
            return;
        }
        // An idle log needs no spare segment.
        let needed =
            entry.room_wanted.is_some() || entry.log.skips_to().is_some() || entry.log.wants_successor();
        let idle = entry.log.open().next().is_none() && !needed;
        // A replica in use does, or a failover would create a file for the start record of every shard.
        let standby = entry.log.is_replicated() && entry.log.claimed_end().0 > 0;
        if idle && !(standby && !is_closing && self.space.is_roomy()) {
            return;
        }
        let need = entry.room_wanted.map_or(0, |wanted| wanted.segment_bytes);
        let reserve = entry.space.take_reserve();
        let spare = entry.log.drop_spare(need);
        let wanted = entry.log.wants_segment(need);
        if let Some(spare) = spare {
            remove_spare(entry.log.key(), &spare, &mut self.io);
        }
        let Some(wanted_bytes) = wanted else { return };
        let least_bytes = size_class(0, need as u64, entry.log.config().segment_bytes_max);
        let request = SegmentRequest { wanted_bytes, least_bytes, reserve };
        let recycled = self.pool.take_recycled(log, &entry.log, wanted_bytes, need, &mut self.io);
        let (size_bytes, pooled) = match recycled {
            Some((size_bytes, path)) => (size_bytes, Some(path)),
            None => match entry.space.reserve_segment(request, &mut self.space, &mut self.pool, &mut self.io)
            {
                SegmentSpace::Taken(size_bytes) => (size_bytes, None),
                SegmentSpace::Wait => return,
                SegmentSpace::Nothing => return entry.advance(Allocation::Idle, Allocation::WaitingForSpace),
            },
        };
        entry.advance(Allocation::Idle, Allocation::CreatingSegment);
        let seq = entry.log.take_seq();
        let path = names::segment(self.io.volume, entry.log.key(), seq);
        let taken_bytes = if pooled.is_some() { 0 } else { size_bytes };
        self.io.start(async move |disk_queue| {
            let files = disk_tasks::make_segment(disk_queue, pooled, path, size_bytes).await;
            Completion::SegmentCreated { log, created: NewSegment { seq, size_bytes, taken_bytes, files } }
        });
    }

    pub(super) fn segment_created(&mut self, log: LogId, created: NewSegment) {
        let NewSegment { seq, size_bytes, taken_bytes, files } = created;
        self.space.settle(taken_bytes);
        self.logs.mark_due(log);
        let epoch = self.io.take_epoch();
        let Some(entry) = self.logs.get_mut(&log) else {
            if let Ok(files) = files {
                self.io.close(files);
            }
            return;
        };
        entry.advance(Allocation::CreatingSegment, Allocation::Idle);
        match files {
            Ok(files) => entry.log.add_segment(seq, epoch, size_bytes, files),
            Err(error) => {
                // Nothing relies on this file yet. The retry, after the next space check, uses a new number.
                entry.advance(Allocation::Idle, Allocation::WaitingForSpace);
                self.space.create_failed(self.io.now);
                self.io.trouble("creating a segment", error);
            }
        }
    }

    pub(super) fn log_created(&mut self, log: LogId, result: Result<(), DiskError>) {
        let Some(entry) = self.logs.get_mut(&log) else { return };
        match result {
            Ok(()) => {
                entry.advance(Allocation::CreatingDirectory, Allocation::Idle);
                // Recovery can notice a missing directory only once a mark names the log.
                self.commit.marks.note_state(&entry.log);
                self.logs.mark_due(log);
                self.commit.marks.changed(log);
                self.io.emit(Event::Created { log });
            }
            Err(error) => {
                self.logs.remove(&log);
                self.room_waits.remove(log);
                self.space.create_failed(self.io.now);
                self.io.emit(Event::CreateFailed { log, error });
            }
        }
    }

    pub(super) fn space_checked(&mut self, check: &SpaceCheck) {
        if check.without_pool {
            self.pool.finish_emptying();
        }
        if self.space.take_waiting() {
            self.logs.mark_due_if(|_| true);
        }
        if self.space.complete(check, &mut self.io).is_err() {
            return;
        }
        self.commit.retry_slots(&self.space, &mut self.io);
        let is_full = self.space.is_full();
        self.logs
            .mark_due_if(|entry| (!is_full || entry.space.copy_waits.is_some()) && entry.retry_allocation());
        // Below the high mark, keep no spare files: other cores may need the space to avoid refusing writes.
        if !self.space.is_roomy() {
            self.pool.empty(&mut self.io);
        }
    }

    /// Closes handles of sealed segments that hold all their bytes, and retires segments below the start.
    fn close_idle_files(&mut self, log: LogId) {
        let Some(entry) = self.logs.get(&log) else { return };
        // A read in flight may be using the segment's write handle.
        let read = |sealed: &Sealed| sealed.files.is_some() && self.reads.is_read(log, sealed.seq);
        let idle = |sealed: &&Sealed| {
            !entry.log.has_runs_of(sealed.seq) && !self.commit.spill_uses(log, sealed.seq) && !read(sealed)
        };
        // Close oldest first, so that the segments with handles are always the newest.
        let with_files: Vec<&Sealed> = entry.log.sealed_with_files().collect();
        let closable: Vec<_> =
            with_files.into_iter().rev().take_while(idle).map(|sealed| sealed.seq).collect();
        // A cut in progress may end in a segment that would be retired.
        let kept = entry.change.is_some() || entry.is_truncating || self.reads.is_replacing(log);
        // A slot's data for a retired segment is no longer needed, so wait only for operations in flight.
        let free = |sealed: &&Sealed| !self.commit.spill_uses(log, sealed.seq) && !read(sealed);
        let retired = if kept { 0 } else { entry.log.retired().take_while(free).count() };
        for seq in closable {
            let files = self.logs.get_mut(&log).and_then(|entry| entry.log.sealed_mut(seq)?.files.take());
            if let Some(files) = files {
                self.io.close(files);
            }
        }
        for _ in 0..retired {
            let Some(sealed) = self.logs.with(log, Log::take_retired).flatten() else {
                return;
            };
            self.retire(log, sealed);
            self.jobs.segments_changed(log);
        }
    }

    fn retire(&mut self, log: LogId, sealed: Sealed) {
        let is_truncating = self.logs.get(&log).is_some_and(|entry| entry.is_truncating);
        assert!(
            !is_truncating && !self.reads.is_replacing(log),
            "no segment is retired during a truncation or a replacement"
        );
        debug_assert!(!self.commit.spill_uses(log, sealed.seq), "a segment is retired after its last write");
        let is_read = self.reads.is_read(log, sealed.seq);
        let read_file = if is_read { None } else { self.reads.forget(log, sealed.seq) };
        self.pool.retire(Retired { log, sealed, is_read, read_file }, &self.logs, &self.space, &mut self.io);
    }

    pub(super) fn sweep(&mut self) {
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
        self.sweeps += 1;
        let rotation = (self.logs.len() / IDLE_LOGS_PER_SWEEP).clamp(1, ROTATION_MAX) as u64;
        let visited = self.logs.iter().filter(|(id, entry)| {
            id.0 % rotation == self.sweeps % rotation || entry.log.is_active() || entry.room_wanted.is_some()
        });
        let logs: Vec<LogId> = visited.map(|(id, _)| *id).collect();
        self.logs.mark_each_due(logs.iter().copied());
        if self.logs.is_closing() {
            return;
        }
        let mut demand = Demand::default();
        for log in logs {
            let Some(entry) = self.logs.get_mut(&log) else { continue };
            let active = entry.log.age_activity();
            if active {
                demand.add(&entry.log);
            }
            let too_many_open = entry.log.sealed_with_files().nth(SEALED_OPEN_MAX).is_some();
            self.pool.drop_kept_if(log, |bytes| !active || entry.log.is_over_budget(bytes), &mut self.io);
            if too_many_open {
                self.commit.spill_log(log, &mut self.logs, &mut self.io);
            }
            self.shrink_log(log);
        }
        self.pool.fit(demand, &mut self.io);
    }

    /// Starts truncating one sealed segment that has unused space. Returns false if no segment needs that, and true if
    /// a truncation is in flight or the log must not be changed now.
    fn trim_sealed(&mut self, log: LogId) -> bool {
        let Some(entry) = self.logs.get(&log) else { return true };
        let leaving = entry.change.is_some() || self.logs.is_closing();
        if entry.is_truncating || leaving || self.reads.is_replacing(log) || entry.log.stopped().is_some() {
            return true;
        }
        let oversized = entry.log.sealed().find_map(|sealed| {
            let len = trimmed_len(sealed.end.byte, sealed.size_bytes)?;
            // After a cut, a spill may still be writing past the new end.
            (!self.commit.is_spilling(log) || !self.commit.spill_uses(log, sealed.seq))
                .then_some((sealed.seq, len))
        });
        let Some(((seq, len), entry)) = oversized.zip(self.logs.get_mut(&log)) else { return false };
        entry.is_truncating = true;
        let path = names::segment(self.io.volume, entry.log.key(), seq);
        self.io.start(async move |disk_queue| Completion::Trimmed {
            log,
            seq,
            result: disk_queue.truncate(path, len).await.map(|()| len),
        });
        true
    }

    /// Truncates a sealed segment or, if none needs that, sheds preallocation.
    fn shrink_log(&mut self, log: LogId) {
        if !self.trim_sealed(log)
            && let Some(entry) = self.logs.get_mut(&log)
            && entry.room_wanted.is_none()
            && !entry.is_creating()
            && let Some(spare) = entry.log.shed_preallocation()
        {
            remove_spare(entry.log.key(), &spare, &mut self.io);
        }
    }

    /// A truncation finished with the new length of the file. After a failure the next sweep tries again.
    pub(super) fn trimmed(&mut self, log: LogId, seq: SegmentSeq, result: Result<u64, DiskError>) {
        let Some(entry) = self.logs.get_mut(&log) else { return };
        entry.is_truncating = false;
        match result {
            Ok(len) => {
                if let Some(sealed) = entry.log.sealed_mut(seq) {
                    assert!(len >= sealed.end.byte, "only bytes past a segment's end are truncated");
                    sealed.size_bytes = len;
                }
                self.close_idle_files(log);
                self.shrink_log(log);
            }
            Err(error) => self.io.trouble("truncating a sealed segment", error),
        }
        self.logs.mark_due(log);
    }

    /// Panics if the parts of the engine disagree with each other. It visits every log.
    fn check_invariants(&self) {
        self.logs.check_invariants();
        self.pool.check_invariants();
        self.reads.check_invariants();
        self.commit.check_invariants();
    }
}

/// Removes the file of a segment that was prepared and never written.
fn remove_spare(key: ShardKey, spare: &OpenSegment, io: &mut Io) {
    let (path, files) = (names::segment(io.volume, key, spare.seq), spare.files);
    io.start(async move |disk_queue| {
        disk_queue.close_both(files).await;
        let _ = disk_queue.unlink(path).await;
    });
}
