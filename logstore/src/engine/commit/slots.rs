//! The lifecycle of commit file slots: creating, opening, closing, freeing, setting aside. Scope: part of [`CommitFile`].
//! Invariants: a slot is reused only when every piece in it is durable in its segment, by a sync that no failure of
//! that segment preceded, and a later slot has a durable round, which repeats the mark of every log; a failed slot is
//! never written again; slots are reused in order unless a file stalls, because recovery takes a gap in the rounds for
//! damage; claims are refused while no slot can take rounds.
//! Not here: rounds (`rounds`), moving pieces to segments (`spill`).

use std::collections::{BTreeSet, VecDeque};

use felix_runtime::file::{DiskError, FileId};

use super::{CommitCompletion, CommitFile};
use crate::checksum::Epoch;
use crate::commit::SlotHead;
use crate::commit::slot::{ROUNDS_AT, SLOT_VERSION};
use crate::engine::io::Io;
use crate::engine::logs::LogTable;
use crate::engine::space::Space;
use crate::engine::{EngineConfig, Gauges, LogId, disk_tasks};
use crate::id::{RoundNumber, SegmentSeq};
use crate::limits::{SLOT_PIECES_MAX, SYNC_BYTES_PER_LOG};
use crate::names;
use crate::script::Handles;

/// Failed slots are replaced until an engine has this many files, so that a failing disk is not filled with them.
const SLOT_FILES_MAX: usize = 32;

/// The stage of a slot in its lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotState {
    /// Its file is being created.
    Creating,
    /// Nothing in it is needed.
    Free,
    /// Its header is being written.
    Opening,
    /// Its header is durable, and it takes over when the open slot is full.
    Standing,
    /// It takes rounds.
    Open,
    /// Full; its pieces are being copied to segments, or those segments are not synced yet.
    Closed,
    /// All pieces are durable in segments; it waits for a durable round in a later slot.
    Spilled,
    /// Never to be used again.
    Aside,
}

/// When the segments of a closed slot are synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syncs {
    /// Together with those of a later slot, so that one sync of a segment covers both.
    Postponed,
    /// As soon as its runs are written.
    Due,
    /// The syncs are queued, or in flight.
    Queued,
}

#[derive(Debug)]
pub(super) struct Slot {
    pub index: u32,
    pub state: SlotState,
    pub files: Option<Handles>,
    pub epoch: Epoch,
    /// The use number, which rises each time any slot is prepared for rounds.
    pub number: u64,
    /// Where the next round goes.
    pub at: u64,
    pub first_round: u64,
    /// Logs with bytes in it.
    pub logs: BTreeSet<LogId>,
    /// Rounds were written without a sync.
    pub dirty: bool,
    /// The number of pieces in its rounds.
    pub pieces: usize,
    /// The runs of the rounds before this byte are written, or queued to be.
    pub spilled_to: u64,
    /// Runs that are queued or being written.
    pub runs_left: usize,
    /// Segments that have not been synced since the write of one of its runs began.
    pub unsynced: BTreeSet<(LogId, SegmentSeq)>,
    pub syncs: Syncs,
    /// One of its pieces could not be copied to its segment, or that segment failed before the copy was known to be
    /// durable.
    pub pinned: bool,
    /// A write to it failed.
    pub failed: bool,
    /// A round of this use is durable; the first repeats the mark of every log.
    pub marked: bool,
    /// Why the last attempt to create its file failed.
    pub create_error: Option<DiskError>,
}

/// Whether a slot is available for rounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::engine) enum SlotSupply {
    /// A slot is available now, or will be once its pieces are in segments.
    Ready,
    /// None is available yet, but a slot file is being created.
    Coming,
    /// None is available, and none could be created.
    Nowhere,
}

impl Slot {
    /// Whether its rounds are still needed.
    fn is_needed(&self) -> bool {
        !matches!(
            self.state,
            SlotState::Creating | SlotState::Free | SlotState::Opening | SlotState::Standing
        )
    }

    /// Whether it may have data of `log` that is not durable in its segment.
    pub(crate) fn holds(&self, log: LogId) -> bool {
        matches!(self.state, SlotState::Open | SlotState::Closed) && self.logs.contains(&log)
    }

    pub(crate) fn is_postponed(&self) -> bool {
        self.state == SlotState::Closed && self.syncs == Syncs::Postponed
    }

    /// The bytes of rounds that are worth a sync of each of its logs.
    pub(crate) fn sync_bytes(&self) -> u64 {
        self.logs.len() as u64 * SYNC_BYTES_PER_LOG
    }

    pub(crate) fn syncs_when_full(&self) -> Syncs {
        if self.at < self.sync_bytes() { Syncs::Postponed } else { Syncs::Due }
    }

    /// The position beyond which it takes no more rounds.
    pub(crate) fn capacity(&self, config: &EngineConfig) -> u64 {
        let wanted = if self.pieces < SLOT_PIECES_MAX { self.sync_bytes() } else { 0 };
        wanted.max(config.slot_memory_bytes()).min(config.slot_bytes)
    }
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    pub all: Vec<Slot>,
    pub next_index: u32,
    pub next_number: u64,
    /// The first round of the open slot is due even without pieces.
    pub owes_marks: bool,
    /// Closed slots, oldest first.
    pub closed: VecDeque<usize>,
    /// Slots that could not be created. They are retried when there is space.
    pub missing: Vec<usize>,
}

impl Slots {
    pub(crate) fn open(&self) -> Option<usize> {
        self.all.iter().position(|slot| slot.state == SlotState::Open)
    }

    pub(crate) fn find(&self, state: SlotState) -> Option<usize> {
        self.all.iter().position(|slot| slot.state == state)
    }

    /// Whether a slot is open, or can be opened at once.
    pub(crate) fn has_usable(&self) -> bool {
        self.open().is_some() || self.find(SlotState::Standing).is_some()
    }

    /// Whether a slot is available for the next rounds.
    pub(crate) fn supply(&self) -> SlotSupply {
        let ready = |slot: &Slot| match slot.state {
            SlotState::Free | SlotState::Opening | SlotState::Standing | SlotState::Open => true,
            SlotState::Closed | SlotState::Spilled => {
                !slot.pinned && !slot.failed && self.is_followed(slot.number)
            }
            SlotState::Creating | SlotState::Aside => false,
        };
        let coming = |slot: &Slot| slot.state == SlotState::Creating && slot.create_error.is_none();
        match () {
            () if self.all.iter().any(ready) => SlotSupply::Ready,
            () if self.all.iter().any(coming) => SlotSupply::Coming,
            () => SlotSupply::Nowhere,
        }
    }

    /// Whether a later use has a durable round, which supersedes the marks of use `number`.
    fn is_followed(&self, number: u64) -> bool {
        self.all.iter().any(|slot| slot.marked && slot.number > number)
    }

    /// Whether the open slot has a durable round.
    pub(crate) fn is_open_marked(&self) -> bool {
        self.open().is_some_and(|open| self.all[open].marked)
    }

    /// Whether no slot is ready, or being prepared, to follow the open slot.
    pub(crate) fn is_short(&self) -> bool {
        let ready = |slot: &Slot| {
            matches!(
                slot.state,
                SlotState::Creating | SlotState::Free | SlotState::Opening | SlotState::Standing
            )
        };
        !self.all.iter().any(ready)
    }

    /// Pins every slot with data of `log` that is not known to be durable in its segment. Called when a segment fails:
    /// its unsynced writes may be lost, and a later successful sync would not reveal that.
    pub(crate) fn pin(&mut self, log: LogId) {
        for slot in self.all.iter_mut().filter(|slot| slot.holds(log)) {
            slot.pinned = true;
        }
    }

    /// Makes the postponed syncs due.
    pub(crate) fn hurry(&mut self) {
        for slot in self.all.iter_mut().filter(|slot| slot.is_postponed()) {
            slot.syncs = Syncs::Due;
        }
    }

    /// Whether more slots are being freed than are ready for use.
    pub(crate) fn behind(&self) -> bool {
        let waiting = |slot: &&Slot| {
            matches!(slot.state, SlotState::Closed | SlotState::Spilled) && !slot.is_postponed()
        };
        let ready =
            |slot: &&Slot| matches!(slot.state, SlotState::Free | SlotState::Standing | SlotState::Opening);
        self.all.iter().filter(waiting).count() > self.all.iter().filter(ready).count()
    }

    pub(crate) fn gauges(&self) -> Gauges {
        let count =
            |wanted: &[SlotState]| self.all.iter().filter(|slot| wanted.contains(&slot.state)).count();
        Gauges {
            slots: self.all.len(),
            slots_ready: count(&[SlotState::Free, SlotState::Opening, SlotState::Standing]),
            slots_aside: count(&[SlotState::Aside]),
            commit_used_bytes: self.all.iter().filter(|slot| slot.is_needed()).map(|slot| slot.at).sum(),
            slot_used_bytes: self.open().map_or(0, |open| self.all[open].at),
            ..Gauges::default()
        }
    }

    /// Returns the slots that have unsynced rounds, and marks them clean.
    pub(crate) fn take_dirty(&mut self) -> Vec<(usize, FileId)> {
        let dirty = self.all.iter_mut().enumerate().filter(|(_, slot)| slot.dirty);
        let files = dirty.filter_map(|(index, slot)| {
            slot.dirty = false;
            Some((index, slot.files?.plain))
        });
        files.collect()
    }

    pub(crate) fn check_invariants(&self) {
        let count =
            |states: &[SlotState]| self.all.iter().filter(|slot| states.contains(&slot.state)).count();
        assert!(count(&[SlotState::Open]) <= 1, "one slot is open");
        assert!(count(&[SlotState::Opening, SlotState::Standing]) <= 1, "one slot follows the open slot");
        assert_eq!(
            count(&[SlotState::Closed, SlotState::Spilled]),
            self.closed.len(),
            "closed slots are queued"
        );
    }
}

impl CommitFile {
    /// Starts creating another slot. The caller has reserved its space.
    pub(super) fn make_slot(&mut self, io: &mut Io) {
        let index = self.slots.next_index;
        self.slots.next_index += 1;
        let at = self.slots.all.len();
        self.slots.all.push(Slot {
            index,
            state: SlotState::Creating,
            files: None,
            epoch: Epoch(0),
            number: 0,
            at: 0,
            first_round: 0,
            logs: BTreeSet::new(),
            dirty: false,
            pieces: 0,
            spilled_to: 0,
            runs_left: 0,
            unsynced: BTreeSet::new(),
            syncs: Syncs::Due,
            pinned: false,
            failed: false,
            marked: false,
            create_error: None,
        });
        self.start_slot(at, io);
    }

    fn start_slot(&mut self, at: usize, io: &mut Io) {
        let name = self.slots.all[at].index;
        let path = names::slot(io.volume, self.config.run, self.config.core, name);
        let (bytes, buffered) = (self.config.slot_bytes, self.config.buffered);
        self.slots.all[at].state = SlotState::Creating;
        // A failed attempt may also have failed to remove its file. One that found the name taken created none.
        let may_remain = self.slots.all[at].create_error.is_some_and(|error| error != DiskError::Exists);
        io.start(async move |disk_queue| {
            if may_remain && let Err(error) = disk_queue.unlink(path.clone()).await {
                return CommitCompletion::SlotCreated { index: at, files: Err(error) };
            }
            let files = disk_tasks::make_slot(disk_queue, path, bytes, buffered).await;
            CommitCompletion::SlotCreated { index: at, files }
        });
    }

    pub(super) fn slot_created(&mut self, index: usize, files: Result<Handles, DiskError>, io: &mut Io) {
        self.config.reservations.settle(self.config.slot_bytes);
        let slot = &mut self.slots.all[index];
        match files {
            Ok(files) => {
                slot.files = Some(files);
                slot.state = SlotState::Free;
                slot.create_error = None;
            }
            Err(error) => {
                slot.state = SlotState::Aside;
                slot.create_error = Some(error);
                self.slots.missing.push(index);
                io.trouble("creating a commit slot", error);
            }
        }
        self.stand_slot(io);
    }

    /// Retries creating the missing slots.
    pub(crate) fn retry_slots(&mut self, space: &Space, io: &mut Io) {
        let bytes = self.config.slot_bytes;
        while let Some(index) = self.slots.missing.last().copied() {
            let exists =
                self.slots.supply() == SlotSupply::Ready || self.slots.find(SlotState::Creating).is_some();
            if !space.take_for_slot(bytes, !exists) {
                return;
            }
            self.slots.missing.pop();
            self.start_slot(index, io);
        }
    }

    /// Keeps one slot ready to follow the open slot.
    pub(super) fn stand_slot(&mut self, io: &mut Io) {
        let ahead = |slot: &Slot| matches!(slot.state, SlotState::Opening | SlotState::Standing);
        if self.slots.all.iter().any(ahead) {
            return;
        }
        let Some(index) = self.slots.find(SlotState::Free) else { return };
        let epoch = io.take_epoch();
        let (config, live_from) = (&self.config, self.live_from().0);
        let number = self.slots.next_number;
        self.slots.next_number += 1;
        let slot = &mut self.slots.all[index];
        let Some(files) = slot.files else { return };
        assert!(!slot.failed && !slot.pinned, "a failed or pinned slot is never reused");
        let live_from = if slot.epoch == Epoch(0) { 0 } else { live_from };
        slot.state = SlotState::Opening;
        slot.epoch = epoch;
        slot.number = number;
        slot.marked = false;
        let head = SlotHead {
            version: SLOT_VERSION,
            epoch,
            run: config.run,
            boot: config.boot,
            core: config.core,
            number,
            size_bytes: config.slot_bytes,
            first_round: 0,
            live_from,
        };
        io.start(async move |disk_queue| {
            let result = disk_queue.write_bytes(files.dsync, 0, &head.encode()).await;
            CommitCompletion::SlotOpened { index, result }
        });
    }

    pub(super) fn slot_opened(&mut self, index: usize, result: Result<(), DiskError>, io: &mut Io) {
        match result {
            Ok(()) if self.slots.all[index].failed => self.set_aside(index, io),
            Ok(()) => {
                self.slots.all[index].state = SlotState::Standing;
                if self.slots.open().is_none() {
                    self.open_standing(io);
                }
            }
            Err(error) => {
                io.trouble("a write of a slot header", error);
                self.set_aside(index, io);
            }
        }
    }

    /// Opens the standing slot for rounds. Returns false if no slot is standing.
    pub(super) fn open_standing(&mut self, io: &mut Io) -> bool {
        debug_assert!(self.slots.open().is_none(), "one slot is open");
        let Some(index) = self.slots.find(SlotState::Standing) else { return false };
        let slot = &mut self.slots.all[index];
        slot.state = SlotState::Open;
        slot.at = ROUNDS_AT;
        slot.first_round = self.next_round;
        slot.logs.clear();
        slot.pieces = 0;
        slot.spilled_to = ROUNDS_AT;
        slot.dirty = false;
        self.slots.owes_marks = true;
        self.marks.drop_tombstones();
        self.stand_slot(io);
        true
    }

    /// Whether a slot is open, or could be opened now.
    pub(crate) fn ensure_open(&mut self, io: &mut Io) -> bool {
        self.slots.open().is_some() || self.open_standing(io)
    }

    /// Closes the open slot, starts to make every closed slot reusable, and opens the next.
    pub(crate) fn switch_slot(&mut self, logs: &mut LogTable, io: &mut Io) {
        self.close_slot(Syncs::Due, logs, io);
        self.open_standing(io);
    }

    /// Closes the open slot and queues its pieces for copying to segments. Later pieces begin on new blocks.
    pub(super) fn close_slot(&mut self, syncs: Syncs, logs: &mut LogTable, io: &mut Io) {
        if syncs == Syncs::Due {
            self.slots.hurry();
        }
        let Some(index) = self.slots.open() else { return };
        self.queue_runs(index, logs);
        let slot = &mut self.slots.all[index];
        (slot.state, slot.syncs) = (SlotState::Closed, syncs);
        self.slots.closed.push_back(index);
        self.advance_closed(logs, io);
    }

    /// Sets aside a slot that failed or holds data that cannot be spilled. Its file is kept under another name, and a
    /// new slot replaces it.
    pub(super) fn set_aside(&mut self, index: usize, io: &mut Io) {
        let slot = &mut self.slots.all[index];
        if slot.state == SlotState::Aside {
            return;
        }
        slot.state = SlotState::Aside;
        let (volume, run, core, name) = (io.volume, self.config.run, self.config.core, slot.index);
        let (from, to) = (names::slot(volume, run, core, name), names::slot_aside(volume, run, core, name));
        io.start(async move |disk_queue| {
            // The name is only for operators: recovery reads every slot regardless of its name.
            let _ = disk_queue.rename(from.clone(), to).await;
            let _ = disk_queue.sync_dir(from.parent()).await;
        });
        self.slots.closed.retain(|closed| *closed != index);
        if self.slots.all.len() < SLOT_FILES_MAX.max(2 * self.config.slots) {
            self.config.reservations.take(self.config.slot_bytes);
            self.make_slot(io);
        } else {
            self.stand_slot(io);
        }
    }

    /// Frees slots whose data is all durable in segments, once a later slot has marked every log.
    pub(crate) fn free_slots(&mut self, logs: &LogTable, io: &mut Io) {
        for index in 0..self.slots.all.len() {
            let slot = &self.slots.all[index];
            let is_earlier = |other: &Slot| other.state == SlotState::Closed && other.number < slot.number;
            if slot.state == SlotState::Spilled
                && self.slots.is_followed(slot.number)
                && (!self.slots.all.iter().any(is_earlier) || self.is_held_up(io.now))
            {
                assert_eq!(
                    slot.runs_left + slot.unsynced.len(),
                    0,
                    "a slot is freed once its segments are synced"
                );
                debug_assert!(
                    slot.logs
                        .iter()
                        .filter_map(|log| logs.log(*log))
                        .all(|log| log.runs_in(slot.number).next().is_none()),
                    "a slot is freed once its pieces are in their segments"
                );
                self.slots.all[index].state = SlotState::Free;
                self.slots.closed.retain(|closed| *closed != index);
            }
        }
        self.stand_slot(io);
    }

    /// The first round that is still needed.
    pub(super) fn live_from(&self) -> RoundNumber {
        let used =
            |slot: &&Slot| matches!(slot.state, SlotState::Open | SlotState::Closed | SlotState::Spilled);
        let first =
            self.slots.all.iter().filter(|slot| used(slot) || slot.pinned).map(|slot| slot.first_round).min();
        RoundNumber(first.unwrap_or(self.next_round))
    }
}
