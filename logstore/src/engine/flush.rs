//! Flushes records that settled without a sync: first the slots, then each log's segments. Scope: part of [`Engine`].
//! Owns: which logs are waiting for a sync of the slots, and which for a sync of their segments.
//! Invariants: a log is durable up to a point once every file that may hold earlier data was synced after that data was
//! written; a failed sync stops only the logs with data in that file; a segment that is slow to sync delays only its
//! own log.
//! Not here: when a log needs a flush (`tend`, `changes`, `stop`).

use std::collections::{BTreeSet, VecDeque};

use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskError, FileId};

use super::scripts::{self, Ended};
use super::slots::SlotState;
use super::{Engine, LogId};
use crate::id::Fsync;
use crate::log::{Point, StopReason};

/// The limit on logs whose segments are synced concurrently.
const LOGS_AT_ONCE: usize = 16;

/// Flushes in progress.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    /// The slots of a flush are being synced.
    slots: bool,
    /// Logs that must wait for that sync before they flush: a slot that is still being synced already looks clean.
    waits: BTreeSet<LogId>,
    /// Logs whose slots are synced, with the segment files that remain to be synced.
    queue: VecDeque<(LogId, Point, Vec<FileId>)>,
    syncing: usize,
    /// Logs that `Engine::sync` waits for. They are flushed together, to share one sync of the slots.
    pub wanted: Vec<LogId>,
}

impl Flushes {
    /// Whether a flush can start now.
    pub fn is_free(&self) -> bool {
        !self.slots
    }
}

impl Engine {
    pub(super) fn tend_flush_timer(&mut self, now: Tick) {
        if now < self.next_flush || !self.flushes.is_free() {
            return;
        }
        self.next_flush = now + self.config.flush_every;
        let logs: Vec<LogId> = std::mem::take(&mut self.behind).into_iter().collect();
        let live = |log: &LogId| self.log(*log).is_some_and(|log| log.stopped().is_none());
        let logs = logs.into_iter().filter(live).collect();
        self.flush(logs);
    }

    pub(super) fn flush_wanted(&mut self) {
        if !self.flushes.wanted.is_empty() {
            let logs = std::mem::take(&mut self.flushes.wanted);
            self.flush(logs);
        }
    }

    /// Makes the settled records of `logs` durable by syncing the slots and segments that have unsynced writes.
    pub(super) fn flush(&mut self, logs: Vec<LogId>) {
        if self.flushes.slots {
            self.flushes.waits.extend(logs);
            return;
        }
        let mut points: Vec<(LogId, Point)> = Vec::new();
        for log in logs {
            let Some(shard) = self.logs.get_mut(&log) else { continue };
            if shard.flushing {
                // The log may have settled more since its flush began. The next flush covers that.
                self.behind.insert(log);
                continue;
            }
            if shard.change.is_some() && shard.log.durable_end() == shard.log.settled_end() {
                // A cut may be in flight, and a flush that outlasted it would report the old end as durable.
                continue;
            }
            shard.flushing = true;
            points.push((log, shard.log.settled_point()));
        }
        if points.is_empty() {
            return;
        }
        self.counts.flushes += 1;
        let dirty = self.slots.take_dirty();
        if dirty.is_empty() {
            self.flush_segments(points);
            return;
        }
        self.flushes.slots = true;
        let (disk_queue, started) = (self.disk_queue.clone(), self.now);
        self.scripts.start(async move {
            let mut results = Vec::with_capacity(dirty.len());
            for (index, file) in dirty {
                results.push((index, disk_queue.sync(file).await));
            }
            Ended::SlotsSynced { logs: points, results, started }
        });
    }

    pub(super) fn slots_synced(
        &mut self,
        logs: Vec<(LogId, Point)>,
        results: Vec<(usize, Result<(), DiskError>)>,
    ) {
        self.flushes.slots = false;
        let waits = std::mem::take(&mut self.flushes.waits);
        self.due.extend(waits);
        for (index, result) in results {
            if let Err(error) = result {
                self.slot_sync_failed(index, error);
            }
        }
        self.flush_segments(logs);
    }

    /// A failed sync is never retried. Abandons the slot permanently, and stops the logs that relied on this sync for
    /// durability.
    fn slot_sync_failed(&mut self, index: usize, error: DiskError) {
        self.trouble("a flush of the commit file", error);
        let behind = |log: &LogId| {
            self.log(*log).is_some_and(|log| {
                log.config().policy != Fsync::OnCommit && log.durable_end() < log.settled_end()
            })
        };
        let lost: Vec<LogId> = self.slots.all[index].logs.iter().copied().filter(behind).collect();
        for log in lost {
            self.stop_log(log, StopReason::RoundFailed);
        }
        self.slots.all[index].failed = true;
        match self.slots.all[index].state {
            SlotState::Open if self.round.is_none() => {
                self.close_slot();
                self.open_standing();
            }
            SlotState::Spilled | SlotState::Free | SlotState::Standing => {
                self.set_aside(index);
                self.stand_slot();
            }
            // It is set aside when its header has been written, or its pieces spilled.
            _ => {}
        }
    }

    /// Syncs the segments of `logs`, once their data in slots is durable up to the given points.
    fn flush_segments(&mut self, logs: Vec<(LogId, Point)>) {
        for (log, point) in logs {
            let Some(shard) = self.logs.get_mut(&log) else { continue };
            if shard.log.stopped().is_some() {
                shard.flushing = false;
                self.due.insert(log);
                continue;
            }
            let files = shard.log.take_dirty();
            if files.is_empty() {
                self.flushed(log, point, Ok(()));
            } else {
                self.flushes.queue.push_back((log, point, files));
            }
        }
        self.start_flushes();
    }

    fn start_flushes(&mut self) {
        while self.flushes.syncing < LOGS_AT_ONCE {
            let Some((log, point, files)) = self.flushes.queue.pop_front() else { return };
            self.flushes.syncing += 1;
            let (disk_queue, started) = (self.disk_queue.clone(), self.now);
            self.scripts.start(async move {
                let result = scripts::sync_all(&disk_queue, files).await;
                Ended::Flushed { log, point, result, started }
            });
        }
    }

    pub(super) fn segments_flushed(&mut self, log: LogId, point: Point, result: Result<(), DiskError>) {
        self.flushes.syncing -= 1;
        self.flushed(log, point, result);
        self.start_flushes();
    }

    fn flushed(&mut self, log: LogId, point: Point, result: Result<(), DiskError>) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        assert!(shard.flushing, "a log has one flush in flight");
        shard.flushing = false;
        self.due.insert(log);
        match result {
            Ok(()) => {
                shard.log.flushed(point);
                self.unmarked.insert(log);
                self.last_settle = self.now;
            }
            Err(error) => {
                self.trouble("a flush of a segment", error);
                self.stop_log(log, StopReason::SegmentFailed);
            }
        }
    }
}
