//! Changes to a log other than appends: moving the start, cutting, deleting and releasing.
//! Scope: part of [`Engine`].
//! Invariants: a change's mark is durable before the change is reported and before any file is removed; a segment is
//! retired only after all writes to it have completed; a segment with readers is unlinked, never reused.
//! Not here: which segments are too old (`retention`).

use felix_runtime::clock::Timeline;
use felix_runtime::file::{DiskError, DiskPath};
use felix_wire::id::{Generation, Offset};

use super::scripts::{self, Ended};
use super::stop::Closing;
use super::{Engine, Event, LogId, Note, NoteThen, Shard};
use crate::commit::{Mark, MarkKind};
use crate::id::ShardKey;
use crate::log::{CutError, CutPoint, ReadPlan, Sealed, StopReason};
use crate::names;
use crate::retention;
use crate::script::Handles;
use crate::segment::format::SegmentEnd;

/// A change in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// Waits until everything appended is settled. With a `start_term` it is a reset.
    Cut { at: Offset, start_term: Option<Generation> },
    /// The cut point is being located, or its mark is being written.
    Cutting,
    /// Waits until nothing is in flight.
    Delete,
    /// Waits until everything is in segments.
    Release,
    /// The mark is being written.
    Leaving,
}

/// Whether a log is being deleted or released.
pub(super) fn is_leaving(shard: &Shard) -> bool {
    matches!(shard.change, Some(Change::Leaving | Change::Delete | Change::Release))
}

/// A deleted or released log, whose last mark every new slot repeats.
#[derive(Debug)]
pub(super) struct Tombstone {
    pub mark: Mark,
    /// Slots of other cores or of recovery may name the log, so keep the tombstone until the process exits.
    keep: bool,
    /// Its files have been durably removed.
    removed: bool,
}

impl Tombstone {
    /// Whether it says that this log has gone elsewhere. A log that returns replaces such a tombstone.
    pub fn is_departure_of(&self, key: ShardKey) -> bool {
        self.mark.key == key && self.mark.kind != MarkKind::Deleted
    }
}

impl Engine {
    /// Whether a slot could mark this log too.
    pub(super) fn has_room_for(&self, key: ShardKey) -> bool {
        let others = self.tombstones.iter().filter(|tombstone| !tombstone.is_departure_of(key)).count();
        self.logs.len() + others < self.config.logs_max()
    }

    /// Repeats a mark in every slot, because no other engine may ever mark that log.
    pub(super) fn remember_departure(&mut self, mark: Mark) {
        self.tombstones.retain(|tombstone| !tombstone.is_departure_of(mark.key));
        self.tombstones.push(Tombstone { mark, keep: true, removed: false });
    }

    /// Makes `start` the first readable offset. `StartMoved` follows once that is durable, and segments entirely below
    /// it are retired. The start never moves back, and is clamped to the durable end. This does not move the start of a
    /// replicated log: see [`Engine::trim`].
    pub fn move_start(&mut self, log: LogId, start: Offset) {
        let Some(shard) = self.logs.get(&log) else { return };
        let start = start.min(shard.log.durable_end());
        if start <= shard.log.start() || shard.log.is_replicated() || shard.log.stopped().is_some() {
            let start = shard.log.start();
            self.events.push_back(Event::StartMoved { log, start });
            return;
        }
        let mark = Mark { start, ..shard.log.mark(MarkKind::Start) };
        self.notes.push_back(Note { mark, then: NoteThen::Start { log, start } });
    }

    /// Applies the retention policy of `log` at Unix time `now_ms`, removing nothing at or above `below`. Returns true
    /// if the start will move.
    pub fn retain(&mut self, log: LogId, now_ms: u64, below: Offset) -> bool {
        self.retain_on(&Timeline::default(), log, now_ms, below)
    }

    /// Like [`Self::retain`], but corrects timestamps for the clock steps in `timeline`. `now_ms` is steady time.
    pub fn retain_on(&mut self, timeline: &Timeline, log: LogId, now_ms: u64, below: Offset) -> bool {
        if self.log(log).is_some_and(crate::log::Log::is_replicated) {
            return false;
        }
        let Some(start) = self.retention_start(timeline, log, now_ms, below) else { return false };
        self.move_start(log, start);
        true
    }

    /// Where retention would move the start of a log, if anywhere. Timestamps are corrected for the clock steps in
    /// `timeline`, and `now_ms` is steady time.
    #[must_use]
    pub fn retention_start(
        &self,
        timeline: &Timeline,
        log: LogId,
        now_ms: u64,
        below: Offset,
    ) -> Option<Offset> {
        let shard = self.logs.get(&log)?;
        let mut ends: Vec<SegmentEnd> = shard.log.sealed().map(|sealed| sealed.end).collect();
        if let Some(age_ms) = shard.log.config().retention.age_ms {
            // Twice the longest that a segment stays open under an age limit.
            let span_ms = (age_ms / 2).max(2_000);
            timeline.date_segments(ends.iter_mut().rev().map(|end| &mut end.newest_ms), span_ms, now_ms);
        }
        let active = shard.log.open_bytes();
        let found = retention::new_start(&ends, active, shard.log.config().retention, now_ms, below);
        found.filter(|start| *start > shard.log.start())
    }

    /// Truncates `log` at `at`, which must be a batch boundary, discarding even settled records above it. Claims are
    /// refused until `Cut` or `CutFailed`.
    pub fn cut(&mut self, log: LogId, at: Offset) {
        self.begin_change(log, Change::Cut { at, start_term: None });
    }

    /// Deletes `log` and its files, dropping writes in flight. `Deleted` follows once the deletion is durable.
    pub fn delete(&mut self, log: LogId) {
        self.begin_change(log, Change::Delete);
    }

    /// Writes all data of `log` to its segments, then hands the log over in `Released` with a higher lineage. The
    /// caller should let reads in flight finish first.
    pub fn release(&mut self, log: LogId) {
        self.begin_change(log, Change::Release);
    }

    pub(super) fn begin_change(&mut self, log: LogId, change: Change) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        if !is_leaving(shard) {
            shard.change = Some(change);
        }
        self.jobs.cancel(log);
        if change == Change::Delete {
            self.with(log, |log| log.stop(StopReason::Closing));
        }
        self.due.insert(log);
    }

    pub(super) fn tend_change(&mut self, log: LogId) {
        if self.jobs.running.contains(&log) {
            return;
        }
        let Some(shard) = self.logs.get(&log) else { return };
        let Some(change) = shard.change else { return };
        let quiet =
            shard.log.in_flight() == (0, 0) && !shard.creating_segment && !shard.flushing && !shard.trimming;
        let stopped = shard.log.stopped().is_some();
        let settled = quiet && (shard.log.is_settled() || stopped);
        let durable = shard.log.durable_end() == shard.log.settled_end();
        match change {
            Change::Delete if quiet && !shard.log.is_heading() => self.leave(log, MarkKind::Deleted),
            Change::Cut { at, start_term }
                if settled && (stopped || (durable && !shard.log.is_heading())) =>
            {
                self.begin_cut(log, at, start_term)
            }
            // A stopped log stays in this engine until the process restarts.
            Change::Release if stopped => {
                if let Some(shard) = self.logs.get_mut(&log) {
                    shard.change = None;
                }
            }
            Change::Cut { .. } | Change::Release if settled && !durable => self.flush(vec![log]),
            Change::Release if settled && !shard.log.is_heading() => {
                if shard.log.has_runs() || self.slots.all.iter().any(|slot| slot.holds(log)) {
                    self.spill_log(log);
                } else {
                    self.leave(log, MarkKind::Released);
                }
            }
            _ => {}
        }
    }

    /// Starts to make the data of `log` durable in its segments. Closes the open slot early if it holds any.
    pub(super) fn spill_log(&mut self, log: LogId) {
        let in_open = self.slots.open().is_some_and(|open| self.slots.all[open].holds(log));
        if in_open && self.round.is_none() {
            self.close_slot();
            self.open_standing();
        } else if in_open {
            self.due_after_round.insert(log);
        } else if self.slots.all.iter().any(|slot| slot.holds(log)) {
            self.slots.hurry();
        }
    }

    fn leave(&mut self, log: LogId, kind: MarkKind) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        shard.change = Some(Change::Leaving);
        let mark = shard.log.mark(kind);
        let then = match kind {
            MarkKind::Deleted => NoteThen::Deleted { log },
            _ => NoteThen::Released { log },
        };
        self.notes.push_back(Note { mark, then });
    }

    fn begin_cut(&mut self, log: LogId, at: Offset, start_term: Option<Generation>) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        let (start, end) = (shard.log.start(), shard.log.settled_end());
        shard.change = Some(Change::Cutting);
        if at < start || (at > end && start_term.is_none()) || shard.log.stopped().is_some() {
            self.cut_found(log, Err(CutError::OutOfRange { start, end }));
            return;
        }
        let reset = start_term.map(|term| Ok(CutPoint::empty(at, term)));
        if let Some(found) = reset.or_else(|| shard.log.cut_point(at)) {
            self.cut_found(log, found);
            return;
        }
        let key = shard.log.key();
        // The batch that ends at the cut holds the offset before it.
        match shard.log.plan_read(Offset(at.0.saturating_sub(1)), end, usize::MAX) {
            ReadPlan::File(plan) => {
                let disk_queue = self.disk_queue.clone();
                let path = names::segment(self.config.volume, key, plan.segment);
                // Uses the newest time of the whole segment, which can only delay retention.
                let newest_ms = shard.log.newest_in(plan.segment);
                self.scripts.start(async move {
                    let point = super::page::find_cut(&disk_queue, plan, path, at, newest_ms).await;
                    Ended::CutFound { log, point }
                });
            }
            _ => self.cut_found(log, Err(CutError::Unreadable)),
        }
    }

    pub(super) fn cut_found(&mut self, log: LogId, point: Result<CutPoint, CutError>) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        match point {
            // No round may follow the last round of a shutdown.
            Ok(_) if !matches!(self.closing, Closing::No | Closing::Settling) => {}
            Ok(point) => {
                let mark = shard.log.mark_of_cut(&point);
                self.notes.push_back(Note { mark, then: NoteThen::Cut { log, point } });
            }
            Err(error) => {
                shard.change.take_if(|change| *change == Change::Cutting);
                self.due.insert(log);
                self.events.push_back(Event::CutFailed { log, error });
            }
        }
    }

    /// Completes a note whose round is durable.
    pub(super) fn note_durable(&mut self, note: NoteThen) {
        match note {
            NoteThen::Nothing => {}
            NoteThen::Ceiling { log, ceiling } => {
                if let Some(shard) = self.logs.get_mut(&log) {
                    shard.ceiling_requested = false;
                    shard.log.ceiling_raised(ceiling);
                    self.due.insert(log);
                }
            }
            NoteThen::Start { log, start } => {
                if let Some(shard) = self.logs.get_mut(&log) {
                    shard.log.start_moved(start);
                    self.due.insert(log);
                    self.events.push_back(Event::StartMoved { log, start });
                }
            }
            NoteThen::Cut { log, point } => self.cut_durable(log, &point),
            NoteThen::Replica { log, state, start } => self.replica_saved(log, state, start),
            NoteThen::Deleted { log } => self.deleted(log),
            NoteThen::Released { log } => self.released(log),
            NoteThen::Moving { key } => {
                self.events.push_back(Event::Transferred { key, result: Ok(bytes::Bytes::new()) })
            }
        }
    }

    /// Queues a note again after its round failed. The first copy may be on disk, but repeating it is harmless.
    pub(super) fn note_failed(&mut self, then: NoteThen, error: DiskError) {
        let log = match &then {
            NoteThen::Nothing => return,
            &NoteThen::Moving { key } => {
                return self.events.push_back(Event::Transferred { key, result: Err(error.into()) });
            }
            NoteThen::Ceiling { log, .. }
            | NoteThen::Start { log, .. }
            | NoteThen::Cut { log, .. }
            | NoteThen::Replica { log, .. }
            | NoteThen::Deleted { log }
            | NoteThen::Released { log } => *log,
        };
        let Some(shard) = self.logs.get(&log) else { return };
        let mark = match &then {
            NoteThen::Ceiling { ceiling, .. } => {
                Mark { ceiling: *ceiling, ..shard.log.mark(MarkKind::State) }
            }
            NoteThen::Start { start, .. } => Mark { start: *start, ..shard.log.mark(MarkKind::Start) },
            NoteThen::Cut { point, .. } => shard.log.mark_of_cut(point),
            NoteThen::Replica { state, start, .. } => return self.note_replica(log, *state, *start),
            NoteThen::Deleted { .. } => shard.log.mark(MarkKind::Deleted),
            NoteThen::Released { .. } | NoteThen::Moving { .. } | NoteThen::Nothing => {
                shard.log.mark(MarkKind::Released)
            }
        };
        self.notes.push_back(Note { mark, then });
    }

    fn cut_durable(&mut self, log: LogId, point: &CutPoint) {
        let Some(off) = self.with(log, |log| log.cut(point)) else { return };
        let mut files = Vec::new();
        let mut paths = Vec::new();
        if let Some(shard) = self.logs.get_mut(&log) {
            // A deletion may have been requested in the meantime.
            shard.change.take_if(|change| *change == Change::Cutting);
            let key = shard.log.key();
            for seq in off.sealed.iter().map(|sealed| sealed.seq).chain(off.open.iter().map(|open| open.seq))
            {
                paths.push(names::segment(self.config.volume, key, seq));
                self.reads.forget(log, seq, &mut files);
            }
        }
        let handles: Vec<Handles> = off
            .sealed
            .iter()
            .filter_map(|sealed| sealed.files)
            .chain(off.open.iter().map(|open| open.files))
            .collect();
        self.due.insert(log);
        self.unmarked.insert(log);
        self.indexes.retain(log, |_| false);
        self.jobs.due.insert(log);
        self.events.push_back(Event::Cut { log, end: point.at });
        let disk_queue = self.disk_queue.clone();
        self.scripts.start(async move {
            disk_queue.discard(files, handles, paths).await;
            Ended::Tidied
        });
    }

    fn deleted(&mut self, log: LogId) {
        let Some(shard) = self.logs.remove(&log) else { return };
        let key = shard.log.key();
        self.forget_log(log, key, &shard);
        let mark = shard.log.mark(MarkKind::Deleted);
        self.tombstones.push(Tombstone { mark, keep: shard.known_elsewhere, removed: false });
        self.events.push_back(Event::Deleted { log, key });
        let handles = shard.log.handles();
        let mut files = Vec::new();
        self.reads.forget_log(log, &mut files);
        let (disk_queue, dir) = (self.disk_queue.clone(), names::shard(self.config.volume, key));
        self.scripts.start(async move {
            for file in files {
                disk_queue.close(file).await;
            }
            let result = scripts::remove_log(&disk_queue, dir, handles).await;
            Ended::Removed { key, result }
        });
    }

    fn forget_log(&mut self, log: LogId, key: ShardKey, shard: &Shard) {
        assert_eq!(shard.change, Some(Change::Leaving), "a log leaves only after its last mark");
        assert!(
            !shard.trimming && !self.jobs.running.contains(&log),
            "a log does not leave during a truncation or a job"
        );
        self.by_key.remove(&key);
        self.indexes.retain(log, |_| false);
        self.memory_bytes -= shard.log.memory_bytes();
        self.unmarked.remove(&log);
        self.due.remove(&log);
        self.unshipped.remove(&log);
        self.ready.remove(log);
        self.room_waits.remove(log);
        self.prior.retain(|prior| *prior != log);
    }

    pub(super) fn log_removed(&mut self, key: ShardKey, result: Result<(), DiskError>) {
        if result.is_ok() {
            for tombstone in self.tombstones.iter_mut().filter(|tombstone| tombstone.mark.key == key) {
                tombstone.removed = true;
            }
        }
    }

    /// Drops the tombstones that recovery can no longer need. Called when a slot opens, before it marks every log.
    pub(super) fn drop_tombstones(&mut self) {
        self.tombstones.retain(|tombstone| tombstone.keep || !tombstone.removed);
    }

    fn released(&mut self, log: LogId) {
        let Some(mut shard) = self.logs.remove(&log) else { return };
        let key = shard.log.key();
        self.forget_log(log, key, &shard);
        self.remember_departure(shard.log.mark(MarkKind::Released));
        let handles = shard.log.handles();
        let bare = shard.log.seal_for_move();
        let bare = bare.iter().map(|open| names::segment(self.config.volume, key, open.seq));
        let mut paths: Vec<DiskPath> = bare.chain(shard.kept.take().map(|(_, path)| path)).collect();
        paths.extend(shard.is_rewriting.then(|| names::compacting(self.config.volume, key)));
        let mut files = Vec::new();
        self.reads.forget_log(log, &mut files);
        let disk_queue = self.disk_queue.clone();
        self.scripts.start(async move {
            disk_queue.discard(files, handles, paths).await;
            Ended::LogClosed { machine: Box::new(shard.log), log }
        });
    }

    /// Closes handles of sealed segments that hold all their bytes, and retires segments below the start.
    pub(super) fn close_idle_files(&mut self, log: LogId) {
        let Some(shard) = self.logs.get(&log) else { return };
        // A read in flight may be using the segment's write handle.
        let read = |sealed: &Sealed| sealed.files.is_some() && self.reads.is_read(log, sealed.seq);
        let idle = |sealed: &&Sealed| {
            !shard.log.has_runs_of(sealed.seq) && !self.spill_uses(log, sealed.seq) && !read(sealed)
        };
        // Close oldest first, so that the segments with handles are always the newest.
        let with_files: Vec<&Sealed> = shard.log.sealed_with_files().collect();
        let closable: Vec<_> =
            with_files.into_iter().rev().take_while(idle).map(|sealed| sealed.seq).collect();
        // A cut in progress may end in a segment that would be retired.
        let kept = shard.change.is_some() || shard.trimming || self.is_replacing(log);
        // A slot's data for a retired segment is no longer needed, so wait only for operations in flight.
        let free = |sealed: &&Sealed| !self.spill_uses(log, sealed.seq) && !read(sealed);
        let retired = if kept { 0 } else { shard.log.retired().take_while(free).count() };
        for seq in closable {
            let files = self.logs.get_mut(&log).and_then(|shard| shard.log.sealed_mut(seq)?.files.take());
            if let Some(files) = files {
                let disk_queue = self.disk_queue.clone();
                self.scripts.start(async move {
                    disk_queue.close_both(files).await;
                    Ended::Tidied
                });
            }
        }
        for _ in 0..retired {
            let Some(sealed) = self.with(log, crate::log::Log::take_retired).flatten() else {
                return;
            };
            self.retire(log, &sealed);
            self.jobs.due.insert(log);
        }
    }
}
