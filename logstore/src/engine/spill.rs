//! Copies pieces from slots to their segments, and syncs those. Scope: part of [`Engine`].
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

use super::scripts::{self, Ended};
use super::slots::{Slot, SlotState, Syncs};
use super::stop::Closing;
use super::{Engine, LogId};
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

    /// Whether a log has a write or sync in flight.
    pub fn is_busy(&self, log: LogId) -> bool {
        self.busy.contains_key(&log)
    }

    /// When the oldest operation in flight begins to hold up its slot.
    fn held_up_at(&self) -> Option<Tick> {
        self.busy.values().min().map(|since| *since + HELD_UP_AFTER)
    }
}

impl Engine {
    /// Queues the runs that the open slot has gained since the last call.
    pub(super) fn queue_runs(&mut self, index: usize) {
        assert!(self.round.is_none(), "runs are spilled between rounds");
        let slot = &mut self.slots.all[index];
        slot.spilled_to = slot.at;
        for log in &slot.logs {
            let Some(shard) = self.logs.get_mut(log) else { continue };
            for run in shard.log.take_runs(slot.number) {
                slot.runs_left += 1;
                self.spills.runs.push_back((*log, (index, run)));
            }
        }
    }

    /// Spills the open slot before its next round if it holds half of the memory, or a quarter while a claim waits.
    pub(super) fn limit_slot_memory(&mut self, index: usize) {
        let slot = &self.slots.all[index];
        let shares = if self.memory_wanted { 1 } else { 2 };
        if slot.at - slot.spilled_to > shares * self.config.slot_memory_bytes() {
            self.queue_runs(index);
        }
    }

    /// Starts writes and syncs, up to the concurrency limits.
    pub(super) fn spill(&mut self) {
        self.start_writes();
        self.memory_wanted &= !self.room_waits.is_empty();
        // Queued writes go first: they free memory, and a sync before them would have to be repeated.
        if self.spills.writing < WRITES_MAX {
            if self.needs_postponed_syncs() {
                self.slots.hurry();
            }
            // Without further rounds, the open slot would keep its memory forever.
            if self.round.is_none()
                && std::mem::take(&mut self.memory_wanted)
                && let Some(open) = self.slots.open()
            {
                self.queue_runs(open);
                self.start_writes();
            }
        }
        self.advance_closed();
        self.start_syncs();
    }

    /// Whether the postponed syncs must start: they are worth it, their slots are needed, or the volume is in trouble.
    fn needs_postponed_syncs(&self) -> bool {
        let postponed = || self.slots.all.iter().filter(|slot| slot.is_postponed());
        let Some(sync_bytes) = postponed().map(Slot::sync_bytes).max() else { return false };
        let is_worthwhile = postponed().map(|slot| slot.at).sum::<u64>() >= sync_bytes;
        // Extra slots do not raise what recovery may have to replay.
        let is_at_limit = postponed().count() + 1 >= self.config.slots;
        let is_being_freed = |slot: &Slot| slot.state == SlotState::Closed && !slot.is_postponed();
        let is_needed =
            self.slots.is_short() && (!self.slots.all.iter().any(is_being_freed) || self.is_held_up());
        // A failed or stalled segment holds up every slot with its unsynced data, and replacing those takes space.
        let has_failed = |slot: &Slot| slot.failed || slot.pinned || slot.state == SlotState::Aside;
        let is_at_risk = self.slots.all.iter().any(has_failed) || !self.is_roomy();
        is_worthwhile || is_at_limit || is_needed || is_at_risk || self.closing != Closing::No
    }

    /// Syncs the sealed segments of a log that get no more writes, so that they can be closed, retired or replaced.
    pub(super) fn sync_sealed(&mut self, log: LogId) {
        let Some(shard) = self.logs.get(&log) else { return };
        for sealed in shard.log.sealed_with_files() {
            let is_final = sealed.end.offset <= shard.log.start() || !shard.log.has_runs_of(sealed.seq);
            if is_final && self.spill_uses(log, sealed.seq) {
                self.spills.request_sync((log, sealed.seq));
            }
        }
    }

    fn start_writes(&mut self) {
        while self.spills.writing < WRITES_MAX {
            let Some((log, (slot, run))) = Spills::next(&self.spills.busy, &mut self.spills.runs) else {
                break;
            };
            let number = self.slots.all[slot].number;
            let found = self.logs.get(&log).and_then(|shard| {
                let bytes = shard.log.runs_in(number).find(|found| found.id == run)?;
                let file = shard.log.files_of(bytes.segment)?.plain;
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
            self.spills.begin(log, self.now);
            let disk_queue = self.disk_queue.clone();
            self.scripts.start(async move {
                let result = scripts::spill(&disk_queue, file, byte, bytes).await;
                Ended::RunSpilled { slot, log, segment, run, result }
            });
        }
    }

    fn start_syncs(&mut self) {
        while self.spills.syncing < SYNCS_MAX {
            let Some((log, segment)) = Spills::next(&self.spills.busy, &mut self.spills.syncs) else { break };
            let Some(file) = self.logs.get(&log).and_then(|shard| shard.log.files_of(segment)) else {
                self.sync_done(log, segment);
                continue;
            };
            self.spills.syncing += 1;
            self.spills.begin(log, self.now);
            let disk_queue = self.disk_queue.clone();
            self.scripts.start(async move {
                let result = match planted::is(Defect::SpillNotSynced) {
                    true => Ok(()),
                    false => disk_queue.sync(file.plain).await,
                };
                Ended::SegmentSynced { log, segment, result }
            });
        }
    }

    pub(super) fn run_spilled(
        &mut self,
        slot: usize,
        log: LogId,
        segment: SegmentSeq,
        run: RunId,
        result: Result<(), DiskError>,
    ) {
        self.spills.writing -= 1;
        self.spills.busy.remove(&log);
        match result {
            Ok(()) => {
                let before = self.memory_bytes;
                self.with(log, |log| log.run_written(run));
                self.counts.spilled_bytes += (before - self.memory_bytes) as u64;
            }
            // Deleting or cutting a log closes its files even while writes are in flight.
            Err(_) if !self.log(log).is_some_and(|log| log.has_segment(segment)) => {}
            Err(error) => self.spill_failed(log, error),
        }
        self.due.insert(log);
        self.slots.all[slot].runs_left -= 1;
        self.advance_closed();
    }

    /// For each closed slot whose runs are written, queues the syncs that are due, or finishes the slot if none is left.
    pub(super) fn advance_closed(&mut self) {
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
                self.slot_spilled(index);
                // That may have removed slots from the list.
                at = 0;
            } else if slot.syncs == Syncs::Due {
                slot.syncs = Syncs::Queued;
                slot.unsynced.iter().for_each(|segment| self.spills.request_sync(*segment));
            }
        }
    }

    pub(super) fn segment_synced(&mut self, log: LogId, segment: SegmentSeq, result: Result<(), DiskError>) {
        self.spills.syncing -= 1;
        if let Some(since) = self.spills.busy.remove(&log) {
            self.latencies.synced(self.now.saturating_since(since));
        }
        if let Err(error) = result
            && self.log(log).is_some_and(|log| log.has_segment(segment))
        {
            self.spill_failed(log, error);
        }
        self.due.insert(log);
        self.sync_done(log, segment);
    }

    /// A sync counts for every slot, because no run of the log was written while it was in flight.
    fn sync_done(&mut self, log: LogId, segment: SegmentSeq) {
        self.spills.requested.remove(&(log, segment));
        for slot in &mut self.slots.all {
            slot.unsynced.remove(&(log, segment));
        }
        self.advance_closed();
    }

    /// Poisons the segment and stops its log. That pins the slots whose data could not be copied to the segment, or was
    /// copied but not synced.
    fn spill_failed(&mut self, log: LogId, error: DiskError) {
        self.trouble("copying from the commit file to a segment", error);
        self.stop_log(log, StopReason::SegmentFailed);
    }

    fn slot_spilled(&mut self, index: usize) {
        let slot = &mut self.slots.all[index];
        let logs: Vec<LogId> = slot.logs.iter().copied().collect();
        if slot.pinned || slot.failed {
            self.set_aside(index);
        } else {
            slot.state = SlotState::Spilled;
        }
        self.due.extend(logs);
        self.free_slots();
    }

    /// Whether a segment has a write from a slot that is in flight or not synced, so that its handles are still needed.
    pub(super) fn spill_uses(&self, log: LogId, segment: SegmentSeq) -> bool {
        self.slots.all.iter().any(|slot| slot.unsynced.contains(&(log, segment)))
    }

    /// Whether a log's spill has been in flight so long that further writes would only pile up.
    pub(super) fn is_stalled(&self, log: LogId) -> bool {
        let Some(since) = self.spills.busy.get(&log) else { return false };
        let after = if self.slots.is_short() { STALL_AFTER_SHORT } else { STALL_AFTER };
        self.now.saturating_since(*since) >= after
    }

    /// Whether a slow write or sync is keeping a slot from being freed.
    pub(super) fn is_held_up(&self) -> bool {
        self.spills.held_up_at().is_some_and(|at| self.now >= at)
    }

    /// When to look for another slot, because none is ready and a stalled log is holding one up.
    pub(super) fn stall_due(&self) -> Option<Tick> {
        self.spills.held_up_at().filter(|_| self.slots.is_short())
    }

    /// Frees the slots after the one that is held up, or else creates an extra slot once the open slot is half full.
    pub(super) fn tend_stalls(&mut self) {
        if self.stall_due().is_none_or(|due| self.now < due) {
            return;
        }
        self.free_slots();
        let live = self.slots.all.iter().filter(|slot| slot.state != SlotState::Aside).count();
        let open = self.slots.open().map(|open| &self.slots.all[open]);
        if self.slots.is_short()
            && live < 2 * self.config.slots
            && open.is_none_or(|slot| 2 * slot.at >= slot.capacity(&self.config))
            && self.space.try_take(self.config.slot_bytes, self.config.space_low_bytes)
        {
            self.make_slot();
        }
    }
}
