//! Changes to a log other than appends: its start and replica state, cuts, deletion, release and transfer.
//! Scope: part of [`Engine`].
//! Invariants: a change's mark is durable before the change is reported and before any file is removed. Of the
//! operations of a replicated log, only a cut or a reset blocks claims; the caller runs one save, trim, cut or reset of a
//! log at a time.
//! Not here: which segments are too old (`retention`), the order of changes across the logs of a shard (`shardcore`).

use felix_runtime::clock::Timeline;
use felix_runtime::file::{DiskError, DiskPath};
use felix_wire::id::{Generation, Offset};

use super::io::Completion;
use super::logs::{Change, Closing, LogEntry};
use super::marks::NoteThen;
use super::transfer::run_step;
use super::{Engine, Event, LogId, disk_tasks};
use crate::commit::{Mark, MarkKind, ReplicaState, VoterState};
use crate::id::ShardKey;
use crate::log::{CutError, CutPoint, Log, ReadPlan, StopReason};
use crate::script::Handles;
use crate::segment::format::SegmentEnd;
use crate::transfer::{Step, TransferError};
use crate::{names, retention};

impl Engine {
    /// Makes `start` the first readable offset. `StartMoved` follows once that is durable, and segments entirely below
    /// it are retired. The start never moves back, and is clamped to the durable end. This does not move the start of a
    /// replicated log: see [`Engine::trim`].
    pub fn move_start(&mut self, log: LogId, start: Offset) {
        let Some(entry) = self.logs.get(&log) else { return };
        let start = start.min(entry.log.durable_end());
        if start <= entry.log.start() || entry.log.is_replicated() || entry.log.stopped().is_some() {
            let start = entry.log.start();
            self.io.emit(Event::StartMoved { log, start });
            return;
        }
        let mark = Mark { start, ..entry.log.mark(MarkKind::Start) };
        self.commit.marks.note(mark, NoteThen::Start { log, start });
    }

    /// Applies the retention policy of `log` at Unix time `now_ms`, removing nothing at or above `below`. Returns true
    /// if the start will move.
    pub fn retain(&mut self, log: LogId, now_ms: u64, below: Offset) -> bool {
        self.retain_on(&Timeline::default(), log, now_ms, below)
    }

    /// Like [`Self::retain`], but corrects timestamps for the clock steps in `timeline`. `now_ms` is steady time.
    fn retain_on(&mut self, timeline: &Timeline, log: LogId, now_ms: u64, below: Offset) -> bool {
        if self.logs.log(log).is_some_and(Log::is_replicated) {
            return false;
        }
        let Some(start) = self.retention_start(timeline, log, now_ms, below, 0) else { return false };
        self.move_start(log, start);
        true
    }

    /// Where retention would move the start of a log, if anywhere. Timestamps are corrected for the clock steps in
    /// `timeline`, and `now_ms` is steady time. `exempt_bytes` do not count toward the size limit.
    #[must_use]
    pub fn retention_start(
        &self,
        timeline: &Timeline,
        log: LogId,
        now_ms: u64,
        below: Offset,
        exempt_bytes: u64,
    ) -> Option<Offset> {
        let entry = self.logs.get(&log)?;
        let mut ends: Vec<SegmentEnd> = entry.log.sealed().map(|sealed| sealed.end).collect();
        if let Some(age_ms) = entry.log.config().retention.age_ms {
            // Twice the longest that a segment stays open under an age limit.
            let span_ms = (age_ms / 2).max(2_000);
            timeline.date_segments(ends.iter_mut().rev().map(|end| &mut end.newest_ms), span_ms, now_ms);
        }
        let active = entry.log.open_bytes();
        let mut limits = entry.log.config().retention;
        limits.bytes = limits.bytes.map(|bytes| bytes.saturating_add(exempt_bytes));
        let found = retention::new_start(&ends, active, limits, now_ms, below);
        found.filter(|start| *start > entry.log.start())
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

    /// Makes a log replicated, permanently. Returns false if it is unknown, or has records and is not [`Log::is_at_rest`].
    pub fn replicate(&mut self, log: LogId) -> bool {
        self.logs.with(log, Log::replicate).unwrap_or(false)
    }

    /// Stores the protocol's state with a replicated log. `Event::Saved` follows, unless the log or the engine is closing.
    pub fn save_voter(&mut self, log: LogId, voter: VoterState) {
        if let Some(state) = self.next_revision(log) {
            let damaged = state.damaged && !voter.intact;
            self.commit.marks.note_replica(log, ReplicaState { voter, damaged, ..state }, None, &self.logs);
        }
    }

    /// Moves the start of a replicated log to an offset that follows a record of `term`. `Event::StartMoved` and
    /// `Event::Saved` follow.
    ///
    /// # Panics
    /// Unless `start` lies between the start and the durable end.
    pub fn trim(&mut self, log: LogId, start: Offset, term: Generation) {
        assert!(self.logs.log(log).is_none_or(|log| (log.start()..=log.durable_end()).contains(&start)));
        if let Some(state) = self.next_revision(log) {
            self.commit.marks.note_replica(
                log,
                ReplicaState { start_term: term, ..state },
                Some(start),
                &self.logs,
            );
        }
    }

    /// Atomically empties a replicated log and moves it forward to `start`, which follows a batch of `term`. It ends like
    /// [`Engine::cut`].
    pub fn reset(&mut self, log: LogId, start: Offset, term: Generation) {
        self.begin_change(log, Change::Cut { at: start, start_term: Some(term) });
    }

    /// Records that a replicated log has lost records.
    pub fn mark_damaged(&mut self, log: LogId) {
        self.commit.marks.demote(log, ReplicaState::with_damage, &mut self.logs);
    }

    /// Starts a step of the transfer of `key`. Every step ends with one `Event::Transferred`.
    pub fn transfer(&mut self, key: ShardKey, step: Step) {
        let refusal = match &step {
            _ if self.logs.is_closing() => Some(TransferError::Closing),
            Step::Write { .. } if !self.has_space() => Some(TransferError::Disk(DiskError::NoSpace)),
            Step::Record(_) if !self.commit.has_room_for(key, &self.logs) => Some(TransferError::TooManyLogs),
            _ => None,
        };
        match (refusal, step) {
            (Some(error), _) => self.io.emit(Event::Transferred { key, result: Err(error) }),
            (None, Step::Record(mark)) => self.record_move(*mark),
            (None, step) => {
                let volume = self.io.volume;
                self.io.start(async move |disk_queue| {
                    let result = run_step(disk_queue, volume, key, step).await;
                    Completion::Event(Event::Transferred { key, result })
                });
            }
        }
    }

    fn begin_change(&mut self, log: LogId, change: Change) {
        let Some(entry) = self.logs.get_mut(&log) else { return };
        if !entry.is_leaving() {
            entry.change = Some(change);
        }
        self.jobs.cancel(log);
        if change == Change::Delete {
            self.logs.with(log, |log| log.stop(StopReason::Closing));
        }
        self.logs.mark_due(log);
    }

    pub(super) fn tend_change(&mut self, log: LogId) {
        if self.jobs.is_running(log) {
            return;
        }
        let Some(entry) = self.logs.get(&log) else { return };
        let Some(change) = entry.change else { return };
        let quiet = entry.log.in_flight() == (0, 0)
            && !entry.is_creating()
            && !entry.flush.is_in_flight()
            && !entry.is_truncating;
        let stopped = entry.log.stopped().is_some();
        let settled = quiet && (entry.log.is_settled() || stopped);
        let durable = entry.log.durable_end() == entry.log.settled_end();
        match change {
            Change::Delete if quiet && !entry.log.is_heading() => self.leave(log, MarkKind::Deleted),
            Change::Cut { at, start_term }
                if settled && (stopped || (durable && !entry.log.is_heading())) =>
            {
                self.begin_cut(log, at, start_term)
            }
            // A stopped log stays in this engine until the process restarts.
            Change::Release if stopped => {
                if let Some(entry) = self.logs.get_mut(&log) {
                    entry.change = None;
                }
            }
            Change::Cut { .. } | Change::Release if settled && !durable => {
                self.commit.flush(vec![log], &mut self.logs, &mut self.io)
            }
            Change::Release if settled && !entry.log.is_heading() => {
                if entry.log.has_runs() || self.commit.holds(log) {
                    self.commit.spill_log(log, &mut self.logs, &mut self.io);
                } else {
                    self.leave(log, MarkKind::Released);
                }
            }
            _ => {}
        }
    }

    fn leave(&mut self, log: LogId, kind: MarkKind) {
        let Some(entry) = self.logs.get_mut(&log) else { return };
        entry.change = Some(Change::Leaving);
        let mark = entry.log.mark(kind);
        let then = match kind {
            MarkKind::Deleted => NoteThen::Deleted { log },
            _ => NoteThen::Released { log },
        };
        self.commit.marks.note(mark, then);
    }

    fn begin_cut(&mut self, log: LogId, at: Offset, start_term: Option<Generation>) {
        let Some(entry) = self.logs.get_mut(&log) else { return };
        let (start, end) = (entry.log.start(), entry.log.settled_end());
        entry.change = Some(Change::Cutting);
        if at < start || (at > end && start_term.is_none()) || entry.log.stopped().is_some() {
            self.cut_found(log, Err(CutError::OutOfRange { start, end }));
            return;
        }
        let reset = start_term.map(|term| Ok(CutPoint::empty(at, term)));
        if let Some(found) = reset.or_else(|| entry.log.cut_point(at)) {
            self.cut_found(log, found);
            return;
        }
        let key = entry.log.key();
        // The batch that ends at the cut holds the offset before it.
        match entry.log.plan_read(Offset(at.0.saturating_sub(1)), end, usize::MAX) {
            ReadPlan::File(plan) => {
                let path = names::segment(self.io.volume, key, plan.segment);
                // Uses the newest time of the whole segment, which can only delay retention.
                let newest_ms = entry.log.newest_in(plan.segment);
                self.io.start(async move |disk_queue| {
                    let point = super::page::find_cut(disk_queue, plan, path, at, newest_ms).await;
                    Completion::CutFound { log, point }
                });
            }
            _ => self.cut_found(log, Err(CutError::Unreadable)),
        }
    }

    pub(super) fn cut_found(&mut self, log: LogId, point: Result<CutPoint, CutError>) {
        let takes_rounds = matches!(self.logs.closing, Closing::No | Closing::Settling);
        let Some(entry) = self.logs.get_mut(&log) else { return };
        match point {
            // No round may follow the last round of a shutdown.
            Ok(_) if !takes_rounds => {}
            Ok(point) => {
                let mark = entry.log.mark_of_cut(&point);
                self.commit.marks.note(mark, NoteThen::Cut { log, point });
            }
            Err(error) => {
                entry.change.take_if(|change| *change == Change::Cutting);
                self.logs.mark_due(log);
                self.io.emit(Event::CutFailed { log, error });
            }
        }
    }

    /// Completes a note whose round is durable.
    pub(super) fn note_durable(&mut self, note: NoteThen) {
        match note {
            NoteThen::Nothing => {}
            NoteThen::Ceiling { log, ceiling } => {
                if let Some(entry) = self.logs.get_mut(&log) {
                    self.commit.marks.ceiling_raised(log);
                    entry.log.ceiling_raised(ceiling);
                    self.logs.mark_due(log);
                }
            }
            NoteThen::Start { log, start } => {
                if let Some(entry) = self.logs.get_mut(&log) {
                    entry.log.start_moved(start);
                    self.logs.mark_due(log);
                    self.io.emit(Event::StartMoved { log, start });
                }
            }
            NoteThen::Cut { log, point } => self.cut_durable(log, &point),
            NoteThen::Replica { log, state, start } => self.replica_saved(log, state, start),
            NoteThen::Deleted { log } => self.deleted(log),
            NoteThen::Released { log } => self.released(log),
            NoteThen::Moving { key } => {
                self.io.emit(Event::Transferred { key, result: Ok(bytes::Bytes::new()) })
            }
        }
    }

    fn cut_durable(&mut self, log: LogId, point: &CutPoint) {
        let Some(off) = self.logs.with(log, |log| log.cut(point)) else { return };
        let mut files = Vec::new();
        let mut paths = Vec::new();
        if let Some(entry) = self.logs.get_mut(&log) {
            // A deletion may have been requested in the meantime.
            entry.change.take_if(|change| *change == Change::Cutting);
            let key = entry.log.key();
            for seq in off.sealed.iter().map(|sealed| sealed.seq).chain(off.open.iter().map(|open| open.seq))
            {
                paths.push(names::segment(self.io.volume, key, seq));
                files.extend(self.reads.forget(log, seq));
            }
        }
        let handles: Vec<Handles> = off
            .sealed
            .iter()
            .filter_map(|sealed| sealed.files)
            .chain(off.open.iter().map(|open| open.files))
            .collect();
        self.logs.mark_due(log);
        self.commit.marks.changed(log);
        self.reads.indexes.retain(log, |_| false);
        self.jobs.segments_changed(log);
        self.io.emit(Event::Cut { log, end: point.at });
        self.io.start(async move |disk_queue| {
            disk_queue.discard(files, handles, paths).await;
        });
    }

    fn deleted(&mut self, log: LogId) {
        let Some(entry) = self.logs.remove(&log) else { return };
        let key = entry.log.key();
        // These files are removed with the directory.
        self.pool.forget_log(log);
        self.rewrites.forget_log(log);
        self.commit.marks.remember_deletion(log, entry.log.mark(MarkKind::Deleted));
        self.forget_log(log, &entry);
        self.io.emit(Event::Deleted { log, key });
        let handles = entry.log.handles();
        let files = self.reads.forget_log(log);
        let dir = names::shard(self.io.volume, key);
        self.io.start(async move |disk_queue| {
            for file in files {
                disk_queue.close(file).await;
            }
            let result = disk_tasks::remove_log(disk_queue, dir, handles).await;
            Completion::Removed { key, result }
        });
    }

    fn forget_log(&mut self, log: LogId, entry: &LogEntry) {
        assert_eq!(entry.change, Some(Change::Leaving), "a log leaves only after its last mark");
        assert!(
            !entry.is_truncating && !self.jobs.is_running(log),
            "a log does not leave during a truncation or a job"
        );
        self.reads.indexes.retain(log, |_| false);
        self.commit.forget_log(log);
        self.router.forget_log(log);
        self.room_waits.remove(log);
    }

    fn released(&mut self, log: LogId) {
        let Some(mut entry) = self.logs.remove(&log) else { return };
        let key = entry.log.key();
        self.forget_log(log, &entry);
        self.commit.marks.remember_departure(entry.log.mark(MarkKind::Released));
        let handles = entry.log.handles();
        let bare = entry.log.seal_for_move();
        let bare = bare.iter().map(|open| names::segment(self.io.volume, key, open.seq));
        let mut paths: Vec<DiskPath> = bare.chain(self.pool.forget_log(log)).collect();
        paths.extend(self.rewrites.forget_log(log).then(|| names::compacting(self.io.volume, key)));
        let files = self.reads.forget_log(log);
        self.io.start(async move |disk_queue| {
            disk_queue.discard(files, handles, paths).await;
            Completion::Event(Event::Released { machine: Box::new(entry.log), log })
        });
    }

    fn next_revision(&self, log: LogId) -> Option<ReplicaState> {
        let entry = self.logs.get(&log)?;
        let open = !self.logs.is_closing() && !entry.is_leaving() && entry.log.stopped().is_none();
        entry
            .log
            .replica()
            .filter(|_| open)
            .map(|state| ReplicaState { revision: state.revision + 1, ..state })
    }

    fn replica_saved(&mut self, log: LogId, state: ReplicaState, start: Option<Offset>) {
        let Some(entry) = self.logs.get_mut(&log) else { return };
        entry.log.update_replica(state);
        if let Some(start) = start {
            self.note_durable(NoteThen::Start { log, start });
        }
        // Recovery takes a damaged last round for a torn write, so an idle engine repeats the state in another round.
        self.commit.marks.settled(log, self.io.now);
        self.io.emit(Event::Saved { log });
    }

    fn record_move(&mut self, mark: Mark) {
        self.commit.marks.remember_departure(mark);
        self.commit.marks.note(mark, NoteThen::Moving { key: mark.key });
    }
}
