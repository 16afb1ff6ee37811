//! Copies pieces from slots to their segments, and syncs those. Scope: part of [`CommitFile`].
//! Invariants: the oldest slot goes first; writes and syncs in flight are bounded, with one per log, so a slow file
//! takes only its own share, and a sync covers every earlier write to its segment; a run's memory is freed when its
//! write completes, and its slot when the segments are synced.
//! Not here: which slot is used next (`slots`).
//!
//! Freeing a slot takes a sync for each log in it, however little the log wrote. So a slot with many logs spills its runs
//! while it is still open and fills up, and its syncs wait until they can cover several slots.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_runtime::planted::{self, Defect};

use super::slots::{Slot, SlotState, Slots, Syncs};
use super::{CommitCompletion, CommitFile};
use crate::engine::io::Io;
use crate::engine::logs::LogTable;
use crate::engine::space::Space;
use crate::engine::{LogId, disk_tasks};
use crate::id::{Place, SegmentSeq};
use crate::log::{RunId, StopReason};

/// The limit on concurrent writes from slots to segments.
const WRITES_MAX: usize = 4;
/// The limit on concurrent syncs of segments.
const SYNCS_MAX: usize = 4;
/// A log whose spill has been in flight this long is stalled: it gets no claims and no place in a round until the
/// operation completes.
const STALL_AFTER: Duration = Duration::from_secs(1);
/// The stall threshold while no slot is ready to follow the open slot.
const STALL_AFTER_SHORT: Duration = Duration::from_millis(20);
/// How long one operation may hold up a slot before later slots are reused, or an extra slot is created.
const HELD_UP_AFTER: Duration = Duration::from_millis(100);

/// The writes and syncs that move data from slots to segments.
#[derive(Debug, Default)]
pub(super) struct Spills {
    /// Runs to write, each with its slot.
    runs: VecDeque<(LogId, (usize, RunId))>,
    syncs: VecDeque<(LogId, SegmentSeq)>,
    /// Segments that are in `syncs`, or are being synced.
    requested: BTreeSet<(LogId, SegmentSeq)>,
    writing: usize,
    syncing: usize,
    /// Logs with a write or sync in flight, and when it started.
    busy: BTreeMap<LogId, Tick>,
    /// A claim waits for memory that the open slot may hold.
    memory_wanted: bool,
}

/// A run, with the slot that holds it and the segment that it was written to.
pub(in crate::engine) struct SpilledRun {
    slot: usize,
    log: LogId,
    segment: SegmentSeq,
    run: RunId,
}

impl Spills {
    /// Records the start of a write or sync that is already counted.
    fn begin(&mut self, log: LogId, now: Tick) {
        self.busy.insert(log, now);
        assert_eq!(self.busy.len(), self.writing + self.syncing, "a log has one spill operation in flight");
    }

    /// Takes the first entry of `queue` whose log has nothing in flight.
    fn next<T>(busy: &BTreeMap<LogId, Tick>, queue: &mut VecDeque<(LogId, T)>) -> Option<(LogId, T)> {
        let at = queue.iter().position(|(log, _)| !busy.contains_key(log))?;
        queue.remove(at)
    }

    fn request_sync(&mut self, segment: (LogId, SegmentSeq)) {
        if self.requested.insert(segment) {
            self.syncs.push_back(segment);
        }
    }

    /// When the oldest operation in flight begins to hold up its slot.
    fn held_up_at(&self) -> Option<Tick> {
        self.busy.values().min().map(|since| *since + HELD_UP_AFTER)
    }

    pub(crate) fn check_invariants(&self, slots: &Slots) {
        let runs_left: usize = slots.all.iter().map(|slot| slot.runs_left).sum();
        assert_eq!(runs_left, self.runs.len() + self.writing, "a slot waits for each of its runs");
        assert_eq!(self.requested.len(), self.syncs.len() + self.syncing, "a segment has one sync at a time");
    }
}

impl CommitFile {
    /// Queues the runs that the open slot has gained since the last call.
    pub(super) fn queue_runs(&mut self, index: usize, logs: &mut LogTable) {
        assert!(self.round.is_none(), "runs are spilled between rounds");
        let slot = &mut self.slots.all[index];
        slot.spilled_to = slot.at;
        for log in &slot.logs {
            let Some(entry) = logs.get_mut(log) else { continue };
            for run in entry.log.take_runs(slot.number) {
                slot.runs_left += 1;
                self.spills.runs.push_back((*log, (index, run)));
            }
        }
    }

    /// Spills the open slot before its next round if it holds half of the memory, or a quarter while a claim waits.
    pub(super) fn limit_slot_memory(&mut self, index: usize, logs: &mut LogTable) {
        let slot = &self.slots.all[index];
        let shares = if self.spills.memory_wanted { 1 } else { 2 };
        if slot.at - slot.spilled_to > shares * self.config.slot_memory_bytes() {
            self.queue_runs(index, logs);
        }
    }

    /// Notes that a claim waits for memory. Without further writes, data in the open slot would stay in memory forever.
    pub(crate) fn want_memory(&mut self) {
        self.spills.memory_wanted = true;
    }

    /// Starts writes and syncs, up to the concurrency limits.
    pub(crate) fn spill(&mut self, claims_wait: bool, space: &Space, logs: &mut LogTable, io: &mut Io) {
        self.start_writes(logs, io);
        self.spills.memory_wanted &= claims_wait;
        // Queued writes go first: they free memory, and a sync before them would have to be repeated.
        if self.spills.writing < WRITES_MAX {
            if self.needs_postponed_syncs(space, logs.is_closing(), io.now) {
                self.slots.hurry();
            }
            // Without further rounds, the open slot would keep its memory forever.
            if self.round.is_none()
                && std::mem::take(&mut self.spills.memory_wanted)
                && let Some(open) = self.slots.open()
            {
                self.queue_runs(open, logs);
                self.start_writes(logs, io);
            }
        }
        self.advance_closed(logs, io);
        self.start_syncs(logs, io);
    }

    /// Whether the postponed syncs must start: they are worth it, their slots are needed, or the volume is in trouble.
    fn needs_postponed_syncs(&self, space: &Space, is_closing: bool, now: Tick) -> bool {
        let postponed = || self.slots.all.iter().filter(|slot| slot.is_postponed());
        let Some(sync_bytes) = postponed().map(Slot::sync_bytes).max() else { return false };
        let is_worthwhile = postponed().map(|slot| slot.at).sum::<u64>() >= sync_bytes;
        // Extra slots do not raise what recovery may have to replay.
        let is_at_limit = postponed().count() + 1 >= self.config.slots;
        let is_being_freed = |slot: &Slot| slot.state == SlotState::Closed && !slot.is_postponed();
        let is_needed =
            self.slots.is_short() && (!self.slots.all.iter().any(is_being_freed) || self.is_held_up(now));
        // A failed or stalled segment holds up every slot with its unsynced data, and replacing those takes space.
        let has_failed = |slot: &Slot| slot.failed || slot.pinned || slot.state == SlotState::Aside;
        let is_at_risk = self.slots.all.iter().any(has_failed) || !space.is_roomy();
        is_worthwhile || is_at_limit || is_needed || is_at_risk || is_closing
    }

    /// Syncs the sealed segments of a log that get no more writes, so that they can be closed, retired or replaced.
    pub(crate) fn sync_sealed(&mut self, log: LogId, logs: &LogTable) {
        let Some(entry) = logs.get(&log) else { return };
        for sealed in entry.log.sealed_with_files() {
            let is_final = sealed.end.offset <= entry.log.start() || !entry.log.has_runs_of(sealed.seq);
            if is_final && self.spill_uses(log, sealed.seq) {
                self.spills.request_sync((log, sealed.seq));
            }
        }
    }

    fn start_writes(&mut self, logs: &LogTable, io: &mut Io) {
        while self.spills.writing < WRITES_MAX {
            let Some((log, (slot, run))) = Spills::next(&self.spills.busy, &mut self.spills.runs) else {
                break;
            };
            let number = self.slots.all[slot].number;
            let found = logs.get(&log).and_then(|entry| {
                let bytes = entry.log.runs_in(number).find(|found| found.id == run)?;
                let file = entry.log.files_of(bytes.segment)?.plain;
                Some((file, Place { segment: bytes.segment, byte: bytes.byte }, bytes.bytes()))
            });
            let Some((file, Place { segment, byte }, bytes)) = found else {
                // The log was removed or cut, so the run is no longer needed.
                self.slots.all[slot].runs_left -= 1;
                continue;
            };
            if self.slots.all[slot].state != SlotState::Open || !planted::is(Defect::EarlySpillNotSynced) {
                self.slots.all[slot].unsynced.insert((log, segment));
            }
            self.spills.writing += 1;
            self.spills.begin(log, io.now);
            io.start(async move |disk_queue| {
                let result = disk_tasks::spill(disk_queue, file, byte, bytes).await;
                CommitCompletion::RunSpilled(SpilledRun { slot, log, segment, run }, result)
            });
        }
    }

    fn start_syncs(&mut self, logs: &mut LogTable, io: &mut Io) {
        while self.spills.syncing < SYNCS_MAX {
            let Some((log, segment)) = Spills::next(&self.spills.busy, &mut self.spills.syncs) else { break };
            let Some(file) = logs.get(&log).and_then(|entry| entry.log.files_of(segment)) else {
                self.sync_done(log, segment, logs, io);
                continue;
            };
            self.spills.syncing += 1;
            self.spills.begin(log, io.now);
            io.start(async move |disk_queue| {
                let result = match planted::is(Defect::SpillNotSynced) {
                    true => Ok(()),
                    false => disk_queue.sync(file.plain).await,
                };
                CommitCompletion::SegmentSynced { log, segment, result }
            });
        }
    }

    pub(super) fn run_spilled(
        &mut self,
        SpilledRun { slot, log, segment, run }: SpilledRun,
        result: Result<(), DiskError>,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        self.spills.writing -= 1;
        self.spills.busy.remove(&log);
        match result {
            Ok(()) => {
                let before = logs.memory_bytes();
                logs.with(log, |log| log.run_written(run));
                io.counts.spilled_bytes += (before - logs.memory_bytes()) as u64;
            }
            // Deleting or cutting a log closes its files even while writes are in flight.
            Err(_) if !logs.log(log).is_some_and(|log| log.has_segment(segment)) => {}
            Err(error) => self.spill_failed(log, error, logs, io),
        }
        logs.mark_due(log);
        self.slots.all[slot].runs_left -= 1;
        self.advance_closed(logs, io);
    }

    /// For each closed slot whose runs are written, queues the syncs that are due, or finishes the slot if none is left.
    pub(super) fn advance_closed(&mut self, logs: &mut LogTable, io: &mut Io) {
        let mut at = 0;
        while let Some(&index) = self.slots.closed.get(at) {
            at += 1;
            let slot = &mut self.slots.all[index];
            if slot.state != SlotState::Closed || slot.runs_left > 0 {
                continue;
            }
            if slot.is_postponed() && planted::is(Defect::PostponedSyncSkipped) {
                slot.unsynced.clear();
            }
            if slot.unsynced.is_empty() {
                self.slot_spilled(index, logs, io);
                // That may have removed slots from the list.
                at = 0;
            } else if slot.syncs == Syncs::Due {
                slot.syncs = Syncs::Queued;
                slot.unsynced.iter().for_each(|segment| self.spills.request_sync(*segment));
            }
        }
    }

    pub(super) fn segment_synced(
        &mut self,
        log: LogId,
        segment: SegmentSeq,
        result: Result<(), DiskError>,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        self.spills.syncing -= 1;
        if let Some(since) = self.spills.busy.remove(&log) {
            io.latencies.synced(io.now.saturating_since(since));
        }
        if let Err(error) = result
            && logs.log(log).is_some_and(|log| log.has_segment(segment))
        {
            self.spill_failed(log, error, logs, io);
        }
        logs.mark_due(log);
        self.sync_done(log, segment, logs, io);
    }

    /// A sync counts for every slot, because no run of the log was written while it was in flight.
    fn sync_done(&mut self, log: LogId, segment: SegmentSeq, logs: &mut LogTable, io: &mut Io) {
        self.spills.requested.remove(&(log, segment));
        for slot in &mut self.slots.all {
            slot.unsynced.remove(&(log, segment));
        }
        self.advance_closed(logs, io);
    }

    /// Poisons the segment and stops its log. That pins the slots whose data could not be copied to the segment, or was
    /// copied but not synced.
    fn spill_failed(&mut self, log: LogId, error: DiskError, logs: &mut LogTable, io: &mut Io) {
        io.trouble("copying from the commit file to a segment", error);
        self.stop_log(log, StopReason::SegmentFailed, logs, io);
    }

    fn slot_spilled(&mut self, index: usize, logs: &mut LogTable, io: &mut Io) {
        let slot = &mut self.slots.all[index];
        logs.mark_each_due(slot.logs.iter().copied());
        if slot.pinned || slot.failed {
            self.set_aside(index, io);
        } else {
            slot.state = SlotState::Spilled;
        }
        self.free_slots(logs, io);
    }

    /// Whether a segment has a write from a slot that is in flight or not synced, so that its handles are still needed.
    pub(crate) fn spill_uses(&self, log: LogId, segment: SegmentSeq) -> bool {
        self.slots.all.iter().any(|slot| slot.unsynced.contains(&(log, segment)))
    }

    /// Whether a log's spill has been in flight so long that further writes would only pile up.
    pub(crate) fn is_stalled(&self, log: LogId, now: Tick) -> bool {
        let Some(since) = self.spills.busy.get(&log) else { return false };
        let after = if self.slots.is_short() { STALL_AFTER_SHORT } else { STALL_AFTER };
        now.saturating_since(*since) >= after
    }

    /// Whether a slow write or sync is keeping a slot from being freed.
    pub(super) fn is_held_up(&self, now: Tick) -> bool {
        self.spills.held_up_at().is_some_and(|at| now >= at)
    }

    /// When to look for another slot, because none is ready and a stalled log is holding one up.
    pub(super) fn stall_due(&self) -> Option<Tick> {
        self.spills.held_up_at().filter(|_| self.slots.is_short())
    }

    /// Frees the slots after the one that is held up, or else creates an extra slot once the open slot is half full.
    pub(crate) fn tend_stalls(&mut self, space: &Space, logs: &LogTable, io: &mut Io) {
        if self.stall_due().is_none_or(|due| io.now < due) {
            return;
        }
        self.free_slots(logs, io);
        let live = self.slots.all.iter().filter(|slot| slot.state != SlotState::Aside).count();
        let open = self.slots.open().map(|open| &self.slots.all[open]);
        if self.slots.is_short()
            && live < 2 * self.config.slots
            && open.is_none_or(|slot| 2 * slot.at >= slot.capacity(&self.config))
            && space.take_above_low(self.config.slot_bytes)
        {
            self.make_slot(io);
        }
    }

    /// Starts to make the data of `log` durable in its segments. Closes the open slot early if it holds any.
    pub(crate) fn spill_log(&mut self, log: LogId, logs: &mut LogTable, io: &mut Io) {
        let in_open = self.slots.open().is_some_and(|open| self.slots.all[open].holds(log));
        if in_open && self.round.is_none() {
            self.switch_slot(logs, io);
        } else if in_open {
            self.due_after_round.insert(log);
        } else if self.holds(log) {
            self.slots.hurry();
        }
    }

    /// Whether a log has a write or sync in flight.
    pub(crate) fn is_spilling(&self, log: LogId) -> bool {
        self.spills.busy.contains_key(&log)
    }
}
