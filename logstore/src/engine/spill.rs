//! Copies pieces from closed slots to their segments. Scope: part of [`Engine`].
//! Invariants: the oldest slot goes first; writes and syncs in flight are bounded, with one per log, so a slow file
//! takes only its own share; a run's memory is freed when its write completes, and its slot when the segments are
//! synced.
//! Not here: which slot is used next (`slots`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_runtime::planted::{self, Defect};

use super::scripts::{self, Ended};
use super::slots::SlotState;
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
/// How long a stalled log may hold up a slot before an extra slot is created.
const EXTRA_SLOT_AFTER: Duration = Duration::from_millis(100);

/// The writes and syncs that move data from slots to segments.
#[derive(Debug, Default)]
pub(super) struct Spills {
    runs: VecDeque<(usize, LogId, RunId)>,
    syncs: VecDeque<(usize, LogId, SegmentSeq)>,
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
    fn next<T>(
        busy: &BTreeMap<LogId, Tick>,
        queue: &mut VecDeque<(usize, LogId, T)>,
    ) -> Option<(usize, LogId, T)> {
        let at = queue.iter().position(|(_, log, _)| !busy.contains_key(log))?;
        queue.remove(at)
    }
}

impl Engine {
    /// Queues the runs of a slot that was just closed.
    pub(super) fn queue_spills(&mut self, index: usize) {
        let slot = &mut self.slots.all[index];
        let mut runs = Vec::new();
        for log in &slot.logs {
            if let Some(shard) = self.logs.get(log) {
                for run in shard.log.runs_in(slot.number) {
                    assert!(!run.open, "a run is complete before it is spilled");
                    slot.syncs.insert((*log, run.segment));
                    runs.push((index, *log, run.id));
                }
            }
        }
        slot.runs_left = runs.len();
        self.spills.runs.extend(runs);
        self.maybe_sync(index);
    }

    /// Starts writes and syncs, up to the concurrency limits.
    pub(super) fn spill(&mut self) {
        while self.spills.writing < WRITES_MAX {
            let Some((slot, log, run)) = Spills::next(&self.spills.busy, &mut self.spills.runs) else {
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
                self.run_done(slot);
                continue;
            };
            self.spills.writing += 1;
            self.spills.begin(log, self.now);
            let disk_queue = self.disk_queue.clone();
            self.scripts.start(async move {
                let result = scripts::spill(&disk_queue, file, byte, bytes).await;
                Ended::RunSpilled { slot, log, segment, run, result }
            });
        }
        while self.spills.syncing < SYNCS_MAX {
            let Some((slot, log, segment)) = Spills::next(&self.spills.busy, &mut self.spills.syncs) else {
                break;
            };
            let Some(file) = self.logs.get(&log).and_then(|shard| shard.log.files_of(segment)) else {
                self.sync_done(slot);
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
                Ended::SegmentSynced { slot, log, segment, result }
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
            Err(error) => self.spill_failed(slot, log, error),
        }
        self.due.insert(log);
        self.run_done(slot);
    }

    fn run_done(&mut self, slot: usize) {
        self.slots.all[slot].runs_left -= 1;
        self.maybe_sync(slot);
    }

    fn maybe_sync(&mut self, index: usize) {
        let slot = &mut self.slots.all[index];
        if slot.runs_left > 0 || slot.state != SlotState::Closed {
            return;
        }
        let syncs: Vec<(LogId, SegmentSeq)> = slot.syncs.iter().copied().collect();
        slot.syncs_left = syncs.len();
        if syncs.is_empty() {
            self.slot_spilled(index);
        }
        self.spills.syncs.extend(syncs.into_iter().map(|(log, segment)| (index, log, segment)));
    }

    pub(super) fn segment_synced(
        &mut self,
        slot: usize,
        log: LogId,
        segment: SegmentSeq,
        result: Result<(), DiskError>,
    ) {
        self.spills.syncing -= 1;
        if let Some(since) = self.spills.busy.remove(&log) {
            self.latencies.synced(self.now.saturating_since(since));
        }
        if let Err(error) = result
            && self.log(log).is_some_and(|log| log.has_segment(segment))
        {
            self.spill_failed(slot, log, error);
        }
        self.due.insert(log);
        self.sync_done(slot);
    }

    fn sync_done(&mut self, slot: usize) {
        self.slots.all[slot].syncs_left -= 1;
        if self.slots.all[slot].syncs_left == 0 {
            self.slot_spilled(slot);
        }
    }

    /// Poisons the segment and stops its log. The slot is pinned, to keep the data that could not be copied. Stopping
    /// the log also pins other slots whose data was copied to the segment but not synced.
    fn spill_failed(&mut self, slot: usize, log: LogId, error: DiskError) {
        self.trouble("copying from the commit file to a segment", error);
        self.slots.all[slot].pinned = true;
        self.stop_log(log, StopReason::SegmentFailed);
    }

    fn slot_spilled(&mut self, index: usize) {
        let slot = &mut self.slots.all[index];
        slot.syncs.clear();
        let logs: Vec<LogId> = slot.logs.iter().copied().collect();
        if slot.pinned || slot.failed {
            self.set_aside(index);
        } else {
            slot.state = SlotState::Spilled;
        }
        self.due.extend(logs);
        self.free_slots();
    }

    /// Whether a slot still needs the handles of a segment.
    pub(super) fn spill_uses(&self, log: LogId, segment: SegmentSeq) -> bool {
        self.slots.all.iter().any(|slot| slot.syncs.contains(&(log, segment)))
    }

    /// Whether a log's spill has been in flight so long that further writes would only pile up.
    pub(super) fn is_stalled(&self, log: LogId) -> bool {
        let Some(since) = self.spills.busy.get(&log) else { return false };
        let after = if self.slots.is_short() { STALL_AFTER_SHORT } else { STALL_AFTER };
        self.now.saturating_since(*since) >= after
    }

    /// When to create an extra slot, to replace one that a stalled log is holding up.
    pub(super) fn extra_slot_due(&self) -> Option<Tick> {
        let most = 2 * self.config.slots;
        let live = self.slots.all.iter().filter(|slot| slot.state != SlotState::Aside).count();
        if live >= most || !self.slots.is_short() {
            return None;
        }
        self.spills.busy.values().min().map(|since| *since + EXTRA_SLOT_AFTER)
    }

    pub(super) fn tend_stalls(&mut self) {
        let due = self.extra_slot_due().is_some_and(|due| self.now >= due);
        if due && self.space.try_take(self.config.slot_bytes, self.config.space_low_bytes) {
            self.make_slot();
        }
    }
}
