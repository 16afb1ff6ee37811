//! Routes pieces to direct writes or to rounds of the commit file, and writes both. Scope: part of [`Engine`].
//! Invariants: one round is in flight; rounds have consecutive numbers, and each records the durable ends of the logs
//! in the previous round; a failed write settles nothing and stops exactly the logs that had data in it.
//! Not here: slots (`slots`).

use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskError, SharedBuf};
use felix_runtime::planted::{self, Defect};

use super::ready::Wait;
use super::scripts::{Ended, Written};
use super::slots::{SlotState, Syncs};
use super::{Engine, Event, LogId, Note, NoteThen};
use crate::commit::mark::MARK_BYTES;
use crate::commit::replica_state::REPLICA_STATE_BYTES;
use crate::commit::round::{PIECE_HEAD_BYTES, PRIOR_BYTES, ROUND_HEAD_BYTES};
use crate::commit::{Mark, MarkKind, PieceHead, Prior, Round};
use crate::id::{Fsync, RoundNumber};
use crate::limits::{BLOCK, DEEP_BYTES, DIRECT_BYTES, DIRECT_BYTES_BEHIND, MARKS_SHARE, PIECE_BYTES_MAX};
use crate::log::{Piece, PieceId, StopReason};

/// The size limit of a round, so that a round does not wait for an unusually large buffer.
const ROUND_BYTES_MAX: u64 = 4 << 20;

/// Small writes in flight per segment. Batches that arrive meanwhile are merged into larger writes.
const SMALL_DEPTH: usize = 2;

/// The metadata of a round, apart from its pieces.
struct Lists {
    prior: Vec<Prior>,
    /// Each mark with its log, or with `None` for a tombstone.
    marks: Vec<(Option<LogId>, Mark)>,
    /// How many of the queued notes to include.
    notes: usize,
}

/// The round that is being written.
pub(super) struct RoundInFlight {
    slot: usize,
    bytes: usize,
    batches: usize,
    started: Tick,
    dsync: bool,
    pieces: Vec<(LogId, PieceId)>,
    notes: Vec<NoteThen>,
    marked: Vec<LogId>,
}

/// The result of a write, unless the planted defect that ignores failures is active.
fn planted_result(result: Result<(), DiskError>) -> Result<(), DiskError> {
    if planted::is(Defect::FailedWriteIgnored) { Ok(()) } else { result }
}

impl Engine {
    /// Submits the batches of all ready logs.
    pub(super) fn submit(&mut self, now: Tick) {
        let able = self.take_ready();
        self.directs.look_again();
        // A lone log skips the commit file, so its bytes are written once. The page cache acknowledges sooner, though.
        let alone = able.len() + self.ready.len() == 1 && !self.config.buffered;
        while !self.ready.of(Wait::Direct).is_empty()
            && !self.directs.are_enough(now)
            && let Some(log) = self.dequeue(Wait::Direct)
        {
            if self.route(log, alone, now) {
                // It may also be among `able`, and a round takes a log once.
                self.due.insert(log);
            }
        }
        let mut packed = able;
        packed.retain(|log| self.route(*log, alone, now));
        if self.round.is_none() {
            packed = self.write_round(packed, now);
        }
        // Logs that did not fit in this round go first in the next.
        for log in packed {
            self.queue(log, Wait::Round);
        }
    }

    /// Returns true if the next piece of a log belongs in a round. Otherwise writes it directly, or makes the log wait.
    fn route(&mut self, log: LogId, alone: bool, now: Tick) -> bool {
        self.counts.routed += 1;
        let Some(shard) = self.logs.get(&log).filter(|shard| shard.log.submittable() > 0) else {
            return false;
        };
        let bytes = shard.log.submittable();
        let (direct, in_round) = shard.log.in_flight();
        let threshold = if self.slots.behind() { DIRECT_BYTES_BEHIND } else { DIRECT_BYTES };
        // A direct write is padded to a block, which would undo much of a small batch's compression.
        let wastes_space =
            || bytes.next_multiple_of(BLOCK as usize) - bytes > bytes / 8 && shard.log.next_is_compressed();
        let goes_direct = bytes >= threshold || (alone && bytes as u64 >= BLOCK && !wastes_space());
        let depth = if bytes >= DEEP_BYTES { self.config.direct_depth } else { SMALL_DEPTH };
        let wait = if in_round > 0 {
            Wait::Round
        } else if !goes_direct {
            if direct == 0 && !self.is_stalled(log) && !self.gathers(log, now) {
                return true;
            }
            Wait::Turn
        } else if direct >= depth.min(self.config.direct_depth) {
            Wait::Turn
        } else if bytes < DEEP_BYTES && self.directs.are_enough(now) {
            Wait::Direct
        } else if self.write_direct(log, now) {
            self.due.insert(log);
            return false;
        } else {
            Wait::Turn
        };
        self.queue(log, wait);
        false
    }

    /// Whether a log with few batches waits for more instead of going into a round.
    fn gathers(&mut self, log: LogId, now: Tick) -> bool {
        let Some(shard) = self.logs.get_mut(&log).filter(|shard| shard.gathers) else { return false };
        let oldest = shard.log.oldest_at();
        shard.gathers = oldest.is_some_and(|oldest| self.directs.gathers(oldest, now));
        shard.gathers
    }

    /// Writes the next piece of a log directly to its segment. Returns false if no buffer is available.
    fn write_direct(&mut self, log: LogId, now: Tick) -> bool {
        let Some(shard) = self.logs.get_mut(&log) else { return false };
        // A large batch on its own needs no copy. Once more of them wait than may be in flight, larger writes matter more.
        let next = shard.log.next_batch_len();
        let keeps_up = shard.log.submittable() <= self.config.direct_depth * next;
        let max = if keeps_up && next >= DEEP_BYTES { DEEP_BYTES } else { PIECE_BYTES_MAX };
        let in_place = shard.log.next_piece_blocks(max).and_then(SharedBuf::from_blocks);
        let copied = if in_place.is_some() { 0 } else { shard.log.next_piece_len(max) };
        let Ok(mut buffer) = self.disk_queue.pool().take(copied) else { return false };
        let dsync = shard.log.config().policy == Fsync::OnCommit;
        let Some(piece) = shard.log.take_piece(None, max, now) else { return false };
        let Some(files) = shard.log.files_of(piece.place.segment) else { return false };
        let data = in_place.unwrap_or_else(|| {
            piece.batches.iter().for_each(|batch| buffer.push(batch.bytes()));
            buffer.freeze()
        });
        shard.gathers = piece.batches.len() > 1 && !self.config.buffered;
        let file = if dsync { files.dsync } else { files.plain };
        let (disk_queue, at) = (self.disk_queue.clone(), piece.place.byte);
        self.directs.begin(now);
        let written = Written {
            piece: piece.id,
            run: piece.run,
            bytes: piece.len,
            batches: piece.batches.len(),
            started: now,
        };
        self.scripts.start(async move {
            let result = disk_queue.write(file, at, data).await;
            Ended::PieceWritten { log, written, result }
        });
        true
    }

    pub(super) fn piece_written(
        &mut self,
        log: LogId,
        written: Written,
        result: Result<(), DiskError>,
        now: Tick,
    ) {
        let Written { piece, run, bytes, batches, started } = written;
        self.directs.end(started);
        self.due.insert(log);
        self.with(log, |log| log.run_written(run));
        match planted_result(result) {
            Ok(()) => {
                self.counts.direct(bytes, started, now);
                self.latencies.written(batches, bytes);
                if self.is_on_commit(log) {
                    self.pool.earn(bytes);
                    self.latencies.synced(now.saturating_since(started));
                }
                self.with(log, |log| log.set_front_dirty());
                self.settle(log, piece, now);
            }
            Err(error) => {
                self.trouble("a write to a segment", error);
                self.with(log, |log| log.piece_failed(piece, StopReason::SegmentFailed));
                self.stop_log(log, StopReason::SegmentFailed);
            }
        }
    }

    fn settle(&mut self, log: LogId, piece: PieceId, now: Tick) {
        let settled = self.with(log, |log| log.piece_written(piece)).flatten();
        if let Some(end) = settled {
            if let Some(shard) = self.logs.get_mut(&log) {
                let latencies = &mut self.latencies;
                shard.log.take_settled(|at, batches| {
                    latencies.settled(now.saturating_since(at), u64::from(batches));
                });
            }
            self.last_settle = now;
            self.unmarked.insert(log);
            if self.log(log).is_some_and(|log| log.config().policy == Fsync::Periodic) {
                self.behind.insert(log);
            }
            self.events.push_back(Event::Settled { log, end });
        }
    }

    /// Writes a round with pieces of `logs`, the queued notes and the marks that are due. Returns the logs that did not
    /// fit.
    fn write_round(&mut self, logs: Vec<LogId>, now: Tick) -> Vec<LogId> {
        let idle =
            !self.unmarked.is_empty() && now.saturating_since(self.last_settle) >= self.config.idle_after;
        let wanted = !logs.is_empty() || !self.notes.is_empty() || idle || self.slots.owes_marks;
        if !wanted || (self.slots.open().is_none() && !self.open_standing()) {
            return logs;
        }
        if let Some(syncs) = self.slot_end(&logs) {
            self.close_slot_with(syncs);
            if !self.open_standing() {
                return logs;
            }
        }
        let Some(index) = self.slots.open() else { return logs };
        self.limit_slot_memory(index);
        let left = self.config.slot_bytes - self.slots.all[index].at;
        let marks = self.due_marks(idle);
        let note_bytes_max = (self.config.slot_bytes / MARKS_SHARE).min(ROUND_BYTES_MAX / 2) as usize;
        let notes = self.notes.len().min(note_bytes_max / (MARK_BYTES + REPLICA_STATE_BYTES));
        let noted = self.notes.iter().take(notes).map(|note| &note.mark);
        let mark_bytes: usize = marks.iter().map(|(_, mark)| mark).chain(noted).map(Mark::encoded_len).sum();
        let prior = self.prior_list();
        let fixed = ROUND_HEAD_BYTES + prior.len() * PRIOR_BYTES + mark_bytes;
        let room = (left.min(ROUND_BYTES_MAX.max(fixed as u64 + BLOCK)) as usize).saturating_sub(fixed);
        let (taken, rest) = self.choose(logs, room);
        let bytes: usize = taken.iter().map(|(_, bytes)| bytes + PIECE_HEAD_BYTES).sum();
        let total = (fixed + bytes).next_multiple_of(BLOCK as usize);
        let Ok(buffer) = self.disk_queue.pool().take(total) else {
            return taken.into_iter().map(|(log, _)| log).chain(rest).collect();
        };
        if total as u64 > left {
            // Only notes and marks can be that large; they wait for the next slot.
            self.close_slot_with(self.slots.all[index].syncs_when_full());
            self.open_standing();
            return taken.into_iter().map(|(log, _)| log).chain(rest).collect();
        }
        let logs: Vec<LogId> = taken.into_iter().map(|(log, _)| log).collect();
        self.start_round(index, Lists { prior, marks, notes }, logs, buffer, now);
        rest
    }

    /// If the open slot must be closed before the next round, when to sync its segments. It must be closed if it is
    /// unusable or full, or if the piece of the first log does not fit.
    fn slot_end(&self, logs: &[LogId]) -> Option<Syncs> {
        let slot = &self.slots.all[self.slots.open()?];
        if slot.failed || slot.contents != self.slots.contents {
            return Some(Syncs::Due);
        }
        let first = logs.first().and_then(|log| self.log(*log)).map_or(0, |log| log.submittable() as u64);
        let need = first + (1 + logs.len().min(16) as u64) * BLOCK;
        let is_full = slot.at + need > self.config.slot_bytes || slot.at > slot.capacity(&self.config);
        is_full.then(|| slot.syncs_when_full())
    }

    /// Splits `logs` into those whose pieces fit in `room` bytes, with the piece sizes, and the rest.
    fn choose(&self, logs: Vec<LogId>, room: usize) -> (Vec<(LogId, usize)>, Vec<LogId>) {
        let (mut taken, mut rest) = (Vec::new(), Vec::new());
        let mut used = 0;
        for log in logs {
            let bytes = self.log(log).map_or(0, |log| log.next_piece_len(PIECE_BYTES_MAX));
            if bytes > 0 && used + bytes + PIECE_HEAD_BYTES <= room {
                used += bytes + PIECE_HEAD_BYTES;
                taken.push((log, bytes));
            } else if bytes > 0 {
                rest.push(log);
            }
        }
        (taken, rest)
    }

    /// The marks for the next round: of every log in a slot's first round, or of the logs that advanced when idle.
    fn due_marks(&self, idle: bool) -> Vec<(Option<LogId>, Mark)> {
        if self.slots.owes_marks {
            let created = self.logs.iter().filter(|(_, shard)| shard.created);
            let states = created.map(|(id, shard)| (Some(*id), shard.log.mark(MarkKind::State)));
            let gone = self.tombstones.iter().map(|tombstone| (None, tombstone.mark));
            return states.chain(gone).collect();
        }
        if !idle {
            return Vec::new();
        }
        let most = (self.config.slot_bytes / MARKS_SHARE) as usize / MARK_BYTES;
        let moved =
            self.unmarked.iter().filter_map(|id| Some((Some(*id), self.log(*id)?.mark(MarkKind::State))));
        moved.take(most).collect()
    }

    fn prior_list(&self) -> Vec<Prior> {
        let logs = self.prior.iter().filter_map(|log| self.log(*log));
        logs.map(|log| Prior { key: log.key(), lineage: log.lineage(), end: log.durable_end() }).collect()
    }

    fn start_round(
        &mut self,
        index: usize,
        Lists { prior, marks, notes }: Lists,
        logs: Vec<LogId>,
        mut buffer: felix_runtime::file::AlignedBuf,
        now: Tick,
    ) {
        self.check_round(index);
        let notes: Vec<Note> = self.notes.drain(..notes).collect();
        let number = self.slots.all[index].number;
        let dsync = !notes.is_empty() || !marks.is_empty() || logs.iter().any(|log| self.is_on_commit(*log));
        let mut pieces: Vec<(LogId, Piece)> = Vec::with_capacity(logs.len());
        for log in logs {
            if let Some(piece) =
                self.with(log, |log| log.take_piece(Some(number), PIECE_BYTES_MAX, now)).flatten()
            {
                pieces.push((log, piece));
            }
        }
        let mut round = Round {
            number: RoundNumber(self.next_round),
            live_from: self.live_from(),
            clean: false,
            prior,
            marks: marks.iter().map(|(_, mark)| *mark).collect(),
            pieces: pieces.iter().map(|(log, piece)| self.piece_head(*log, piece)).collect(),
        };
        round.marks.extend(notes.iter().map(|note| note.mark));
        round.clean = self.is_last_round();
        let slot = &mut self.slots.all[index];
        buffer.push(&round.encode_meta(slot.epoch));
        for batch in pieces.iter().flat_map(|(_, piece)| &piece.batches) {
            buffer.push(batch.bytes());
        }
        let at = slot.at;
        slot.at += round.total_len() as u64;
        assert!(slot.at <= self.config.slot_bytes, "a round fits its slot");
        slot.pieces += pieces.len();
        slot.logs.extend(pieces.iter().map(|(log, _)| *log));
        let Some(files) = slot.files else { return };
        self.next_round += 1;
        self.slots.owes_marks = false;
        self.prior = pieces.iter().map(|(log, _)| *log).collect();
        let marked: Vec<LogId> = marks.iter().filter_map(|(log, _)| *log).collect();
        for log in &marked {
            self.unmarked.remove(log);
        }
        self.round = Some(RoundInFlight {
            slot: index,
            bytes: round.total_len(),
            batches: pieces.iter().map(|(_, piece)| piece.batches.len()).sum(),
            started: now,
            dsync,
            pieces: pieces.iter().map(|(log, piece)| (*log, piece.id)).collect(),
            notes: notes.into_iter().map(|note| note.then).collect(),
            marked,
        });
        let synced = dsync && !planted::is(Defect::AckBeforeSync);
        let (disk_queue, file) = (self.disk_queue.clone(), if synced { files.dsync } else { files.plain });
        self.scripts.start(async move {
            let result = disk_queue.write(file, at, buffer.freeze()).await;
            Ended::RoundWritten { result }
        });
    }

    /// Panics unless a round may start in this slot.
    fn check_round(&self, index: usize) {
        let slot = &self.slots.all[index];
        assert!(self.round.is_none(), "one round is in flight");
        assert!(!slot.failed, "a failed slot is never written again");
        assert!(
            slot.first_round < self.next_round || self.slots.owes_marks,
            "a slot's first round marks every log"
        );
        assert_eq!(slot.contents, self.slots.contents, "the slot's version allows the round's contents");
    }

    fn is_on_commit(&self, log: LogId) -> bool {
        self.log(log).is_some_and(|log| log.config().policy == Fsync::OnCommit)
    }

    fn piece_head(&self, log: LogId, piece: &Piece) -> PieceHead {
        PieceHead {
            key: self.log(log).expect("a piece has a log").key(),
            lineage: piece.lineage,
            place: piece.place,
            epoch: piece.epoch,
            base: piece.base,
            end: piece.end,
            len: piece.len as u32,
        }
    }

    pub(super) fn round_written(&mut self, result: Result<(), DiskError>, now: Tick) {
        let Some(round) = self.round.take() else { return };
        self.due.extend(round.pieces.iter().map(|(log, _)| *log));
        let waiting = std::mem::take(&mut self.due_after_round);
        self.due.extend(waiting);
        if let Err(error) = planted_result(result) {
            self.round_failed(round, error);
            return;
        }
        self.counts.round(round.bytes, round.pieces.len(), round.started, now);
        self.latencies.written(round.batches, round.bytes);
        if round.dsync {
            self.latencies.synced(now.saturating_since(round.started));
        }
        self.slots.all[round.slot].dirty |= !round.dsync;
        self.slots.all[round.slot].marked = true;
        for (log, piece) in round.pieces {
            self.settle(log, piece, now);
        }
        for note in round.notes {
            self.note_durable(note);
        }
        self.free_slots();
    }

    /// Abandons the slot permanently and stops the logs that had data in the round. Other logs continue in the next
    /// slot.
    fn round_failed(&mut self, round: RoundInFlight, error: DiskError) {
        self.trouble("a commit round", error);
        for (log, piece) in round.pieces {
            self.with(log, |log| log.piece_failed(piece, StopReason::RoundFailed));
            self.stop_log(log, StopReason::RoundFailed);
        }
        self.unmarked.extend(round.marked);
        for note in round.notes {
            self.note_failed(note, error);
        }
        self.slots.all[round.slot].failed = true;
        if self.slots.all[round.slot].state == SlotState::Open {
            self.close_slot();
            self.open_standing();
        }
    }
}
