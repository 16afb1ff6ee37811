//! Writes rounds to the open slot. Scope: part of [`CommitFile`].
//! Invariants: one round is in flight; rounds have consecutive numbers, and each records the durable ends of the logs
//! in the previous round; a failed round settles nothing and stops exactly the logs that had data in it.
//! Not here: which logs go into a round (`router`), slots (`slots`).

use felix_runtime::clock::Tick;
use felix_runtime::file::{AlignedBuf, DiskError};
use felix_runtime::planted::{self, Defect};

use super::slots::{SlotState, Syncs};
use super::{CommitFile, is_on_commit, planted_result};
use crate::commit::mark::MARK_BYTES;
use crate::commit::replica_state::REPLICA_STATE_BYTES;
use crate::commit::round::{PIECE_HEAD_BYTES, PRIOR_BYTES, ROUND_HEAD_BYTES};
use crate::commit::{Mark, MarkKind, PieceHead, Prior, Round};
use crate::engine::LogId;
use crate::engine::io::{Completion, Io};
use crate::engine::logs::{Closing, LogTable};
use crate::engine::marks::NoteThen;
use crate::id::RoundNumber;
use crate::limits::{BLOCK, MARKS_SHARE, PIECE_BYTES_MAX};
use crate::log::{Log, Piece, PieceId, StopReason};

/// The size limit of a round, so that a round does not wait for an unusually large buffer.
const ROUND_BYTES_MAX: u64 = 4 << 20;

/// A round that fits the open slot.
struct PlannedRound {
    slot: usize,
    prior: Vec<Prior>,
    /// Each mark with its log, or with `None` for a tombstone.
    marks: Vec<(Option<LogId>, Mark)>,
    /// How many of the queued notes to include.
    notes: usize,
    /// The logs that have a piece in it.
    ids: Vec<LogId>,
    buffer: AlignedBuf,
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

impl CommitFile {
    /// Writes a round with pieces of `ids`, the queued notes and the marks that are due. Returns the logs that did not
    /// fit.
    pub(crate) fn write_round(
        &mut self,
        ids: Vec<LogId>,
        now: Tick,
        logs: &mut LogTable,
        io: &mut Io,
    ) -> Vec<LogId> {
        let idle = self
            .marks
            .idle_since()
            .is_some_and(|since| now.saturating_since(since) >= self.config.idle_after);
        let wanted = !ids.is_empty() || self.marks.has_notes() || idle || self.slots.owes_marks;
        if !wanted || !self.ensure_open(io) {
            return ids;
        }
        if let Some(syncs) = self.slot_end(&ids, logs) {
            self.close_slot(syncs, logs, io);
            if !self.open_standing(io) {
                return ids;
            }
        }
        let Some(index) = self.slots.open() else { return ids };
        self.limit_slot_memory(index, logs);
        let left = self.config.slot_bytes - self.slots.all[index].at;
        let marks = self.marks.due_marks(self.slots.owes_marks, idle, self.config.slot_bytes, logs);
        let note_bytes_max = (self.config.slot_bytes / MARKS_SHARE).min(ROUND_BYTES_MAX / 2) as usize;
        let notes = self.marks.notes().len().min(note_bytes_max / (MARK_BYTES + REPLICA_STATE_BYTES));
        let noted = self.marks.notes().iter().take(notes).map(|note| &note.mark);
        let mark_bytes: usize = marks.iter().map(|(_, mark)| mark).chain(noted).map(Mark::encoded_len).sum();
        let prior = self.marks.prior_list(logs);
        let fixed = ROUND_HEAD_BYTES + prior.len() * PRIOR_BYTES + mark_bytes;
        let room = (left.min(ROUND_BYTES_MAX.max(fixed as u64 + BLOCK)) as usize).saturating_sub(fixed);
        let (taken, rest) = self.choose(ids, room, logs);
        let bytes: usize = taken.iter().map(|(_, bytes)| bytes + PIECE_HEAD_BYTES).sum();
        let total = (fixed + bytes).next_multiple_of(BLOCK as usize);
        let Ok(buffer) = io.buffers().take(total) else {
            return taken.into_iter().map(|(log, _)| log).chain(rest).collect();
        };
        if total as u64 > left {
            // Only notes and marks can be that large; they wait for the next slot.
            self.close_slot(self.slots.all[index].syncs_when_full(), logs, io);
            self.open_standing(io);
            return taken.into_iter().map(|(log, _)| log).chain(rest).collect();
        }
        let ids = taken.into_iter().map(|(log, _)| log).collect();
        self.start_round(PlannedRound { slot: index, prior, marks, notes, ids, buffer }, now, logs, io);
        rest
    }

    /// If the open slot must be closed before the next round, when to sync its segments. It must be closed if it is
    /// unusable or full, or if the piece of the first log does not fit.
    fn slot_end(&self, ids: &[LogId], logs: &LogTable) -> Option<Syncs> {
        let slot = &self.slots.all[self.slots.open()?];
        if slot.failed {
            return Some(Syncs::Due);
        }
        let first = ids.first().and_then(|log| logs.log(*log)).map_or(0, |log| log.submittable() as u64);
        let need = first + (1 + ids.len().min(16) as u64) * BLOCK;
        let is_full = slot.at + need > self.config.slot_bytes || slot.at > slot.capacity(&self.config);
        is_full.then(|| slot.syncs_when_full())
    }

    /// Splits `ids` into those whose pieces fit in `room` bytes, with the piece sizes, and the rest.
    fn choose(&self, ids: Vec<LogId>, room: usize, logs: &LogTable) -> (Vec<(LogId, usize)>, Vec<LogId>) {
        let (mut taken, mut rest) = (Vec::new(), Vec::new());
        let mut used = 0;
        for log in ids {
            let bytes = logs.log(log).map_or(0, |log| log.next_piece_len(PIECE_BYTES_MAX));
            if bytes > 0 && used + bytes + PIECE_HEAD_BYTES <= room {
                used += bytes + PIECE_HEAD_BYTES;
                taken.push((log, bytes));
            } else if bytes > 0 {
                rest.push(log);
            }
        }
        (taken, rest)
    }

    fn start_round(&mut self, planned: PlannedRound, now: Tick, logs: &mut LogTable, io: &mut Io) {
        let PlannedRound { slot: index, prior, marks, notes, ids, mut buffer } = planned;
        self.check_round(index);
        let notes = self.marks.take_notes(notes);
        let number = self.slots.all[index].number;
        let dsync = !notes.is_empty() || !marks.is_empty() || ids.iter().any(|log| is_on_commit(*log, logs));
        let mut pieces: Vec<(LogId, Piece)> = Vec::with_capacity(ids.len());
        for log in ids {
            if let Some(piece) =
                logs.with(log, |log| log.take_piece(Some(number), PIECE_BYTES_MAX, now)).flatten()
            {
                pieces.push((log, piece));
            }
        }
        let mut round = Round {
            number: RoundNumber(self.next_round),
            live_from: self.live_from(),
            clean: is_last_round(logs),
            prior,
            marks: marks.iter().map(|(_, mark)| *mark).collect(),
            pieces: pieces.iter().map(|(log, piece)| piece_head(*log, piece, logs)).collect(),
        };
        round.marks.extend(notes.iter().map(|note| note.mark));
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
        let marked: Vec<LogId> = marks.iter().filter_map(|(log, _)| *log).collect();
        self.marks.round_started(pieces.iter().map(|(log, _)| *log).collect(), &marked);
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
        let file = if synced { files.dsync } else { files.plain };
        io.start(async move |disk_queue| {
            let result = disk_queue.write(file, at, buffer.freeze()).await;
            Completion::Round(result)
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
    }

    /// Settles the pieces of the round in flight. If it succeeded, the caller acts on the returned notes and then calls
    /// [`CommitFile::free_slots`].
    pub(crate) fn round_written(
        &mut self,
        result: Result<(), DiskError>,
        logs: &mut LogTable,
        io: &mut Io,
    ) -> Result<Vec<NoteThen>, DiskError> {
        let round = self.round.take().expect("one round is in flight");
        assert_eq!(self.slots.all[round.slot].state, SlotState::Open, "a slot is closed between rounds");
        let now = io.now;
        logs.mark_each_due(round.pieces.iter().map(|(log, _)| *log));
        let waiting = std::mem::take(&mut self.due_after_round);
        logs.mark_each_due(waiting);
        if let Err(error) = planted_result(result) {
            self.round_failed(round, error, logs, io);
            return Err(error);
        }
        io.counts.round(round.bytes, round.pieces.len(), round.started, now);
        io.latencies.written(round.batches, round.bytes);
        if round.dsync {
            io.latencies.synced(now.saturating_since(round.started));
        }
        self.slots.all[round.slot].dirty |= !round.dsync;
        self.slots.all[round.slot].marked = true;
        for (log, piece) in round.pieces {
            self.settle(log, piece, logs, io);
        }
        Ok(round.notes)
    }

    /// Abandons the slot permanently and stops the logs that had data in the round. Other logs continue in the next
    /// slot.
    fn round_failed(&mut self, round: RoundInFlight, error: DiskError, logs: &mut LogTable, io: &mut Io) {
        io.trouble("a commit round", error);
        for (log, piece) in round.pieces {
            logs.with(log, |log| log.piece_failed(piece, StopReason::RoundFailed));
            self.stop_log(log, StopReason::RoundFailed, logs, io);
        }
        round.marked.into_iter().for_each(|log| self.marks.changed(log));
        for note in round.notes {
            self.marks.note_failed(note, error, logs, io);
        }
        self.slots.all[round.slot].failed = true;
        self.switch_slot(logs, io);
    }
}

fn piece_head(log: LogId, piece: &Piece, logs: &LogTable) -> PieceHead {
    PieceHead {
        key: logs.log(log).expect("a piece has a log").key(),
        lineage: piece.lineage,
        place: piece.place,
        epoch: piece.epoch,
        base: piece.base,
        end: piece.end,
        len: piece.len as u32,
    }
}

/// Whether the next round ends a clean shutdown.
fn is_last_round(logs: &LogTable) -> bool {
    let all = || logs.values().map(|entry| &entry.log);
    let is_last = logs.closing == Closing::LastRound && all().all(|log| log.stopped().is_none());
    // A log may still be writing its skip, which its mark covers.
    let is_stored = |log: &Log| {
        (log.durable_end() == log.claimed_end() && !log.has_runs())
            || log.claimed_end() <= log.mark(MarkKind::State).next
    };
    debug_assert!(!is_last || all().all(is_stored), "every record is in its segment before the last round");
    is_last
}
