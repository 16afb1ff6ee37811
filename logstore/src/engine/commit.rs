//! The commit file, and all else between a written piece and a durable segment. Scope: one per engine.
//! Owns: the slots, the round in flight, the spills to segments, the flushes, and the marks.
//! Invariants: a failed operation is never retried on the same file; it stops exactly the logs that had data there.
//! Not here: which pieces go through it (`router`).
//!
//! A small piece is written in a round (`rounds`) to the open slot (`slots`), and settles. It is later copied to its
//! segment (`spill`), which frees the slot. A log that settles without a sync becomes durable by a flush (`flush`).

mod flush;
mod rounds;
mod slots;
mod spill;

use std::collections::BTreeSet;

use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_runtime::planted::{self, Defect};

use super::io::{Io, earliest};
use super::logs::LogTable;
use super::marks::Marks;
use super::{EngineConfig, Event, Gauges, LogId};
use crate::commit::ReplicaState;
use crate::id::{Fsync, SegmentSeq, ShardKey};
use crate::log::{PieceId, Point, StopReason};
use crate::names;
use crate::script::Handles;
use flush::Flushes;
use rounds::RoundInFlight;
use slots::{SlotState, Slots};
use spill::{SpilledRun, Spills};

pub(super) use flush::LogFlush;
pub(super) use slots::SlotSupply;

/// The result of one of the commit file's disk tasks, other than a round.
pub(super) enum CommitCompletion {
    SlotCreated { index: usize, files: Result<Handles, DiskError> },
    SlotOpened { index: usize, result: Result<(), DiskError> },
    RunSpilled(SpilledRun, Result<(), DiskError>),
    SegmentSynced { log: LogId, segment: SegmentSeq, result: Result<(), DiskError> },
    SlotsSynced { points: Vec<(LogId, Point)>, results: Vec<(usize, Result<(), DiskError>)>, started: Tick },
    Flushed { log: LogId, point: Point, result: Result<(), DiskError>, started: Tick },
}

pub(super) struct CommitFile {
    pub marks: Marks,
    config: EngineConfig,
    slots: Slots,
    round: Option<RoundInFlight>,
    next_round: u64,
    /// Logs to visit when the round in flight completes.
    due_after_round: BTreeSet<LogId>,
    spills: Spills,
    flushes: Flushes,
    /// Logs that were stopped since [`CommitFile::poll_stopped`] last returned them.
    stopped: Vec<LogId>,
    stop_reported: BTreeSet<LogId>,
}

impl CommitFile {
    /// Starts creating the slots.
    pub(crate) fn new(config: &EngineConfig, io: &mut Io) -> CommitFile {
        let mut commit = CommitFile {
            marks: Marks::new(io.now),
            config: config.clone(),
            slots: Slots::default(),
            round: None,
            next_round: 1,
            due_after_round: BTreeSet::new(),
            spills: Spills::default(),
            flushes: Flushes::new(io.now + config.flush_every),
            stopped: Vec::new(),
            stop_reported: BTreeSet::new(),
        };
        for _ in 0..config.slots {
            config.reservations.take(config.slot_bytes);
            commit.make_slot(io);
        }
        commit
    }

    pub(crate) fn complete(&mut self, done: CommitCompletion, logs: &mut LogTable, io: &mut Io) {
        match done {
            CommitCompletion::SlotCreated { index, files } => self.slot_created(index, files, io),
            CommitCompletion::SlotOpened { index, result } => self.slot_opened(index, result, io),
            CommitCompletion::RunSpilled(run, result) => self.run_spilled(run, result, logs, io),
            CommitCompletion::SegmentSynced { log, segment, result } => {
                self.segment_synced(log, segment, result, logs, io)
            }
            CommitCompletion::SlotsSynced { points, results, started } => {
                io.latencies.synced(io.now.saturating_since(started));
                self.slots_synced(points, results, logs, io);
            }
            CommitCompletion::Flushed { log, point, result, started } => {
                io.latencies.synced(io.now.saturating_since(started));
                self.segments_flushed(log, point, result, logs, io);
            }
        }
    }

    pub(crate) fn next_timeout(&self, now: Tick) -> Option<Tick> {
        let can_write = self.round.is_none() && self.slots.open().is_some();
        let idle = self.marks.idle_since().filter(|_| can_write).map(|since| since + self.config.idle_after);
        let stall = self.stall_due().filter(|due| *due > now);
        earliest(earliest(idle, stall), self.flushes.next_timeout())
    }

    /// Takes a piece that was written, in a round or directly.
    pub(crate) fn settle(&mut self, log: LogId, piece: PieceId, logs: &mut LogTable, io: &mut Io) {
        let now = io.now;
        let settled = logs.with(log, |log| log.piece_written(piece)).flatten();
        if let Some(end) = settled {
            if let Some(machine) = logs.log_mut(log) {
                machine.take_settled(|at, batches| {
                    io.latencies.settled(now.saturating_since(at), u64::from(batches))
                });
                if machine.config().policy == Fsync::Periodic {
                    self.flushes.add_periodic(log);
                }
            }
            self.marks.settled(log, now);
            io.emit(Event::Settled { log, end });
        }
    }

    /// Stops a failed log. Its claims are refused, and the outcome of its writes in flight is unknown.
    pub(crate) fn stop_log(&mut self, log: LogId, reason: StopReason, logs: &mut LogTable, io: &mut Io) {
        if reason == StopReason::SegmentFailed {
            self.slots.pin(log);
        }
        logs.with(log, |log| log.stop(reason));
        self.stopped.push(log);
        if let Some(entry) = logs.get(&log)
            && self.stop_reported.insert(log)
        {
            let unknown_from = entry.log.settled_end();
            io.emit(Event::Stopped { log, reason, unknown_from });
            // A failed sync can lose settled writes, and the kernel does not report it to the next process.
            let has_unsynced = entry.log.durable_end() < unknown_from;
            let may_settle_more =
                entry.log.config().policy != Fsync::OnCommit && entry.log.in_flight() != (0, 0);
            if has_unsynced || may_settle_more {
                let path = names::sync_failed(io.volume, entry.log.key());
                io.start(async move |disk_queue| {
                    // A file system that has shut down refuses this, but recovery notices the remount.
                    let _ = disk_queue.touch(path).await;
                });
                self.marks.demote(log, ReplicaState::not_intact, logs);
            }
        }
    }

    /// The next log that was stopped, whose other work the caller cancels.
    pub(crate) fn poll_stopped(&mut self) -> Option<LogId> {
        self.stopped.pop()
    }

    pub(crate) fn forget_log(&mut self, log: LogId) {
        self.marks.forget_log(log);
        self.stop_reported.remove(&log);
    }

    /// Whether a slot could mark this log too.
    pub(crate) fn has_room_for(&self, key: ShardKey, logs: &LogTable) -> bool {
        logs.len() + self.marks.tombstones_besides(key) < self.config.logs_max()
    }

    /// Whether a slot is available for the next rounds.
    pub(crate) fn slot_supply(&self) -> SlotSupply {
        self.slots.supply()
    }

    /// Whether a round is in flight.
    pub(crate) fn is_writing(&self) -> bool {
        self.round.is_some()
    }

    pub(crate) fn can_start_round(&self) -> bool {
        self.round.is_none() && self.slots.has_usable()
    }

    /// Whether the open slot can be closed now without stalling every log.
    pub(crate) fn can_switch_slot(&self) -> bool {
        self.round.is_none() && self.slots.find(SlotState::Standing).is_some()
    }

    /// Whether more slots are being freed than are ready for use.
    pub(crate) fn is_behind(&self) -> bool {
        self.slots.behind()
    }

    /// Whether a slot may have data of `log` that is not durable in its segment.
    pub(crate) fn holds(&self, log: LogId) -> bool {
        self.slots.all.iter().any(|slot| slot.holds(log))
    }

    /// Whether no slot is being created, prepared or spilled.
    pub(crate) fn is_at_rest(&self) -> bool {
        let is_busy = |state| matches!(state, SlotState::Closed | SlotState::Opening | SlotState::Creating);
        !self.slots.all.iter().any(|slot| is_busy(slot.state))
    }

    /// Makes a round due that marks every log.
    pub(crate) fn request_last_round(&mut self) {
        self.slots.owes_marks = true;
        if let Some(open) = self.slots.open() {
            self.slots.all[open].marked = false;
        }
    }

    /// Whether that round is durable, or no slot is left for it.
    pub(crate) fn is_last_round_over(&self) -> bool {
        self.round.is_none() && (self.slots.is_open_marked() || !self.slots.has_usable())
    }

    /// Returns the handles of all slots, for the caller to close.
    pub(crate) fn take_files(&mut self) -> impl Iterator<Item = Handles> {
        self.slots.all.iter_mut().filter_map(|slot| slot.files.take())
    }

    pub(crate) fn gauges(&self) -> Gauges {
        let files = self.slots.all.len() - self.slots.missing.len();
        Gauges { commit_bytes: files as u64 * self.config.slot_bytes, ..self.slots.gauges() }
    }

    pub(crate) fn check_invariants(&self) {
        self.slots.check_invariants();
        self.spills.check_invariants(&self.slots);
    }
}

/// The result of a write, unless the planted defect that ignores failures is active.
pub(super) fn planted_result(result: Result<(), DiskError>) -> Result<(), DiskError> {
    if planted::is(Defect::FailedWriteIgnored) { Ok(()) } else { result }
}

pub(super) fn is_on_commit(log: LogId, logs: &LogTable) -> bool {
    logs.log(log).is_some_and(|log| log.config().policy == Fsync::OnCommit)
}
