//! Sends each piece to its segment directly, or to a round of the commit file. Scope: one per engine.
//! Owns: the queues of logs that have batches to submit, and the direct writes in flight.
//! Invariants: a log never has pieces in a round and in direct writes at once, so they settle in order; a log is in each
//! queue at most once; a waiting log is looked at again only when it changes or its wait may be over, so a turn costs
//! the same however many logs wait.
//! Not here: writing rounds (`commit`).

use std::collections::VecDeque;

use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskError, SharedBuf};

use super::commit::{CommitFile, is_on_commit, planted_result};
use super::directs::Directs;
use super::io::{Completion, Io};
use super::logs::{LogEntry, LogTable};
use super::{EngineConfig, LogId};
use crate::id::Fsync;
use crate::limits::{BLOCK, DEEP_BYTES, DIRECT_BYTES, DIRECT_BYTES_BEHIND, PIECE_BYTES_MAX};
use crate::log::{PieceId, RunId, StopReason};

/// Small writes in flight per segment. Batches that arrive meanwhile are merged into larger writes.
const SMALL_DEPTH: usize = 2;

/// What a log with batches waits for.
#[derive(Debug, Clone, Copy)]
enum Wait {
    /// The next turn.
    Turn,
    /// The next round, which needs the end of the round in flight, and a slot.
    Round,
    /// A place among the direct writes in flight.
    Direct,
}

/// One value for each kind of [`Wait`].
#[derive(Debug, Default)]
struct ByWait<T>([T; 3]);

impl<T> ByWait<T> {
    fn of(&mut self, wait: Wait) -> &mut T {
        &mut self.0[wait as usize]
    }
}

/// The router's state for one log.
#[derive(Debug, Default)]
pub(super) struct Routing {
    /// Which queues it is in.
    queued: ByWait<bool>,
    /// Its last piece was a direct write of several batches, so the next piece gets time to gather batches too.
    gathers: bool,
}

/// A piece written straight to its segment.
pub(super) struct DirectWrite {
    log: LogId,
    piece: PieceId,
    run: RunId,
    bytes: usize,
    batches: usize,
    started: Tick,
}

/// What all logs have in common in one call of [`Router::submit`].
#[derive(Clone, Copy)]
struct Pass {
    now: Tick,
    /// Only one log has batches.
    alone: bool,
}

pub(super) struct Router {
    buffered: bool,
    direct_depth: usize,
    /// The waiting logs, in arrival order.
    queues: ByWait<VecDeque<LogId>>,
    directs: Directs,
}

impl Router {
    pub(crate) fn new(config: &EngineConfig) -> Router {
        Router {
            buffered: config.buffered,
            direct_depth: config.direct_depth,
            queues: ByWait::default(),
            directs: Directs::default(),
        }
    }

    /// The total length of the queues.
    pub(crate) fn waiting(&self) -> usize {
        self.queues.0.iter().map(VecDeque::len).sum()
    }

    /// Whether a direct write is in flight.
    pub(crate) fn is_writing(&self) -> bool {
        !self.directs.is_empty()
    }

    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        self.directs.next_timeout()
    }

    pub(crate) fn forget_log(&mut self, log: LogId) {
        self.queues.0.iter_mut().for_each(|queue| queue.retain(|queued| *queued != log));
    }

    /// Queues a log for this turn if it has batches, unless they are still small enough to keep waiting for a round.
    pub(crate) fn queue_changed(&mut self, log: LogId, logs: &mut LogTable) {
        let Some(entry) = logs.get_mut(&log) else { return };
        let least = if *entry.routing.queued.of(Wait::Round) { DIRECT_BYTES_BEHIND } else { 1 };
        if entry.log.submittable() >= least {
            self.queue(log, entry, Wait::Turn);
        }
    }

    /// Submits the batches of all ready logs.
    pub(crate) fn submit(&mut self, now: Tick, commit: &mut CommitFile, logs: &mut LogTable, io: &mut Io) {
        let able = self.take_ready(commit.can_start_round(), logs);
        self.directs.look_again();
        // A lone log skips the commit file, so its bytes are written once. The page cache acknowledges sooner, though.
        let alone = able.len() + self.waiting() == 1 && !self.buffered;
        let pass = Pass { now, alone };
        while !self.queues.of(Wait::Direct).is_empty()
            && !self.directs.are_enough(now)
            && let Some(log) = self.dequeue(Wait::Direct, logs)
        {
            if self.route(log, pass, commit, logs, io) {
                // It may also be among `able`, and a round takes a log once.
                logs.mark_due(log);
            }
        }
        let mut packed = able;
        packed.retain(|log| self.route(*log, pass, commit, logs, io));
        if !commit.is_writing() {
            packed = commit.write_round(packed, now, logs, io);
        }
        // Logs that did not fit in this round go first in the next.
        for log in packed {
            if let Some(entry) = logs.get_mut(&log) {
                self.queue(log, entry, Wait::Round);
            }
        }
    }

    /// Returns true if the next piece of a log belongs in a round. Otherwise writes it directly, or makes the log wait.
    fn route(
        &mut self,
        log: LogId,
        Pass { now, alone }: Pass,
        commit: &CommitFile,
        logs: &mut LogTable,
        io: &mut Io,
    ) -> bool {
        io.counts.routed += 1;
        let Some(entry) = logs.get_mut(&log).filter(|entry| entry.log.submittable() > 0) else {
            return false;
        };
        let bytes = entry.log.submittable();
        let (direct, in_round) = entry.log.in_flight();
        let threshold = if commit.is_behind() { DIRECT_BYTES_BEHIND } else { DIRECT_BYTES };
        // A direct write is padded to a block, which would undo much of a small batch's compression.
        let wastes_space =
            || bytes.next_multiple_of(BLOCK as usize) - bytes > bytes / 8 && entry.log.next_is_compressed();
        let goes_direct = bytes >= threshold || (alone && bytes as u64 >= BLOCK && !wastes_space());
        let depth = if bytes >= DEEP_BYTES { self.direct_depth } else { SMALL_DEPTH };
        let wait = if in_round > 0 {
            Wait::Round
        } else if !goes_direct {
            if direct == 0 && !commit.is_stalled(log, io.now) && !self.gathers(entry, now) {
                return true;
            }
            Wait::Turn
        } else if direct >= depth.min(self.direct_depth) {
            Wait::Turn
        } else if bytes < DEEP_BYTES && self.directs.are_enough(now) {
            Wait::Direct
        } else if self.write_direct(log, entry, now, io) {
            logs.mark_due(log);
            return false;
        } else {
            Wait::Turn
        };
        self.queue(log, entry, wait);
        false
    }

    /// Whether a log with few batches waits for more instead of going into a round.
    fn gathers(&mut self, entry: &mut LogEntry, now: Tick) -> bool {
        entry.routing.gathers = entry.routing.gathers
            && entry.log.oldest_at().is_some_and(|oldest| self.directs.gathers(oldest, now));
        entry.routing.gathers
    }

    /// Writes the next piece of a log directly to its segment. Returns false if no buffer is available.
    fn write_direct(&mut self, log: LogId, entry: &mut LogEntry, now: Tick, io: &mut Io) -> bool {
        // A large batch on its own needs no copy. Once more of them wait than may be in flight, larger writes matter more.
        let next = entry.log.next_batch_len();
        let keeps_up = entry.log.submittable() <= self.direct_depth * next;
        let max = if keeps_up && next >= DEEP_BYTES { DEEP_BYTES } else { PIECE_BYTES_MAX };
        let in_place = entry.log.next_piece_blocks(max).and_then(SharedBuf::from_blocks);
        let copied = if in_place.is_some() { 0 } else { entry.log.next_piece_len(max) };
        let Ok(mut buffer) = io.buffers().take(copied) else { return false };
        let dsync = entry.log.config().policy == Fsync::OnCommit;
        let Some(piece) = entry.log.take_piece(None, max, now) else { return false };
        let Some(files) = entry.log.files_of(piece.place.segment) else { return false };
        let data = in_place.unwrap_or_else(|| {
            piece.batches.iter().for_each(|batch| buffer.push(batch.bytes()));
            buffer.freeze()
        });
        entry.routing.gathers = piece.batches.len() > 1 && !self.buffered;
        let file = if dsync { files.dsync } else { files.plain };
        let at = piece.place.byte;
        self.directs.begin(now);
        let write = DirectWrite {
            log,
            piece: piece.id,
            run: piece.run,
            bytes: piece.len,
            batches: piece.batches.len(),
            started: now,
        };
        io.start(async move |disk_queue| {
            let result = disk_queue.write(file, at, data).await;
            Completion::Direct(write, result)
        });
        true
    }

    /// Settles a direct write, or stops its log. Returns the bytes that it synced.
    pub(crate) fn complete(
        &mut self,
        write: DirectWrite,
        result: Result<(), DiskError>,
        commit: &mut CommitFile,
        logs: &mut LogTable,
        io: &mut Io,
    ) -> usize {
        let DirectWrite { log, piece, run, bytes, batches, started } = write;
        let now = io.now;
        self.directs.end(started);
        logs.mark_due(log);
        logs.with(log, |log| log.run_written(run));
        match planted_result(result) {
            Ok(()) => {
                io.counts.direct(bytes, started, now);
                io.latencies.written(batches, bytes);
                let is_synced = is_on_commit(log, logs);
                if is_synced {
                    io.latencies.synced(now.saturating_since(started));
                }
                logs.with(log, |log| log.set_front_dirty());
                commit.settle(log, piece, logs, io);
                if is_synced { bytes } else { 0 }
            }
            Err(error) => {
                io.trouble("a write to a segment", error);
                logs.with(log, |log| log.piece_failed(piece, StopReason::SegmentFailed));
                commit.stop_log(log, StopReason::SegmentFailed, logs, io);
                0
            }
        }
    }

    /// Adds a log to the end of a queue, unless it is there already.
    fn queue(&mut self, log: LogId, entry: &mut LogEntry, wait: Wait) {
        if !std::mem::replace(entry.routing.queued.of(wait), true) {
            self.queues.of(wait).push_back(log);
        }
    }

    /// Removes the first log of a queue.
    fn dequeue(&mut self, wait: Wait, logs: &mut LogTable) -> Option<LogId> {
        let log = self.queues.of(wait).pop_front()?;
        if let Some(entry) = logs.get_mut(&log) {
            *entry.routing.queued.of(wait) = false;
        }
        Some(log)
    }

    /// Removes and returns, in order, the logs that have batches to submit and are worth a look in this turn.
    fn take_ready(&mut self, can_start_round: bool, logs: &mut LogTable) -> Vec<LogId> {
        let mut ready = Vec::new();
        // A lone log may not need a round.
        if can_start_round || self.queues.of(Wait::Round).len() == 1 {
            ready.extend(self.queues.of(Wait::Round).drain(..));
            for log in &ready {
                if let Some(LogEntry { routing, .. }) = logs.get_mut(log) {
                    (*routing.queued.of(Wait::Round), *routing.queued.of(Wait::Turn)) = (false, true);
                }
            }
        }
        ready.extend(self.queues.of(Wait::Turn).drain(..));
        ready.retain(|log| {
            // Clearing the flag drops the second entry of a log that was in both queues.
            logs.get_mut(log).is_some_and(|entry| {
                std::mem::take(entry.routing.queued.of(Wait::Turn)) && entry.log.submittable() > 0
            })
        });
        ready
    }
}
