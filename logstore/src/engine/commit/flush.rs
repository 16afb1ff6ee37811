//! Flushes records that settled without a sync: first the slots, then each log's segments. Scope: part of [`CommitFile`].
//! Owns: which logs are waiting for a sync of the slots, and which for a sync of their segments.
//! Invariants: a log is durable up to a point once every file that may hold earlier data was synced after that data was
//! written; a failed sync stops only the logs with data in that file; a segment that is slow to sync delays only its
//! own log.
//! Not here: when a log needs a flush (`upkeep`, `changes`, `stop`).

use std::collections::{BTreeSet, VecDeque};

use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskError, FileId};
use felix_wire::id::Offset;

use super::slots::SlotState;
use super::{CommitCompletion, CommitFile};
use crate::engine::io::Io;
use crate::engine::logs::LogTable;
use crate::engine::{Event, LogId, disk_tasks};
use crate::id::Fsync;
use crate::log::{Point, StopReason};

/// The limit on logs whose segments are synced concurrently.
const LOGS_AT_ONCE: usize = 16;

/// The flush state of one log.
#[derive(Debug, Default)]
pub(in crate::engine) struct LogFlush {
    in_flight: bool,
    /// `Event::Synced` is due when the log is durable up to here.
    sync_to: Option<Offset>,
}

impl LogFlush {
    pub(crate) fn is_in_flight(&self) -> bool {
        self.in_flight
    }

    pub(crate) fn await_sync(&mut self, end: Offset) {
        self.sync_to = self.sync_to.max(Some(end));
    }

    /// Whether a caller waits for `Event::Synced`.
    pub(crate) fn is_awaited(&self) -> bool {
        self.sync_to.is_some()
    }
}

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
    wanted: Vec<LogId>,
    /// Logs with `Fsync::Periodic` that may have settled records which are not yet durable.
    behind: BTreeSet<LogId>,
    next_periodic: Tick,
}

impl Flushes {
    pub(crate) fn new(first_periodic: Tick) -> Flushes {
        Flushes { next_periodic: first_periodic, ..Flushes::default() }
    }

    /// Includes a log in the next periodic flush.
    pub(crate) fn add_periodic(&mut self, log: LogId) {
        self.behind.insert(log);
    }

    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        (!self.slots && !self.behind.is_empty()).then_some(self.next_periodic)
    }
}

impl CommitFile {
    pub(crate) fn flush_periodic(&mut self, logs: &mut LogTable, io: &mut Io) {
        let now = io.now;
        if now < self.flushes.next_periodic || self.flushes.slots {
            return;
        }
        self.flushes.next_periodic = now + self.config.flush_every;
        let ids: Vec<LogId> = std::mem::take(&mut self.flushes.behind).into_iter().collect();
        let live = |log: &LogId| logs.log(*log).is_some_and(|log| log.stopped().is_none());
        let ids = ids.into_iter().filter(live).collect();
        self.flush(ids, logs, io);
    }

    pub(crate) fn flush_wanted(&mut self, logs: &mut LogTable, io: &mut Io) {
        if !self.flushes.wanted.is_empty() {
            let ids = std::mem::take(&mut self.flushes.wanted);
            self.flush(ids, logs, io);
        }
    }

    /// Makes the settled records of `ids` durable by syncing the slots and segments that have unsynced writes.
    pub(crate) fn flush(&mut self, ids: Vec<LogId>, logs: &mut LogTable, io: &mut Io) {
        if self.flushes.slots {
            self.flushes.waits.extend(ids);
            return;
        }
        let mut points: Vec<(LogId, Point)> = Vec::new();
        for log in ids {
            let Some(entry) = logs.get_mut(&log) else { continue };
            if entry.flush.in_flight {
                // The log may have settled more since its flush began. The next flush covers that.
                self.flushes.behind.insert(log);
                continue;
            }
            if entry.change.is_some() && entry.log.durable_end() == entry.log.settled_end() {
                // A cut may be in flight, and a flush that outlasted it would report the old end as durable.
                continue;
            }
            entry.flush.in_flight = true;
            points.push((log, entry.log.settled_point()));
        }
        if points.is_empty() {
            return;
        }
        io.counts.flushes += 1;
        let dirty = self.slots.take_dirty();
        if dirty.is_empty() {
            self.flush_segments(points, logs, io);
            return;
        }
        self.flushes.slots = true;
        let started = io.now;
        io.start(async move |disk_queue| {
            let mut results = Vec::with_capacity(dirty.len());
            for (index, file) in dirty {
                results.push((index, disk_queue.sync(file).await));
            }
            CommitCompletion::SlotsSynced { points, results, started }
        });
    }

    pub(super) fn slots_synced(
        &mut self,
        points: Vec<(LogId, Point)>,
        results: Vec<(usize, Result<(), DiskError>)>,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        self.flushes.slots = false;
        let waits = std::mem::take(&mut self.flushes.waits);
        logs.mark_each_due(waits);
        for (index, result) in results {
            if let Err(error) = result {
                self.slot_sync_failed(index, error, logs, io);
            }
        }
        self.flush_segments(points, logs, io);
    }

    /// A failed sync is never retried. Abandons the slot permanently, and stops the logs that relied on this sync for
    /// durability.
    fn slot_sync_failed(&mut self, index: usize, error: DiskError, logs: &mut LogTable, io: &mut Io) {
        io.trouble("a flush of the commit file", error);
        let behind = |log: &LogId| {
            logs.log(*log).is_some_and(|log| {
                log.config().policy != Fsync::OnCommit && log.durable_end() < log.settled_end()
            })
        };
        let lost: Vec<LogId> = self.slots.all[index].logs.iter().copied().filter(behind).collect();
        for log in lost {
            self.stop_log(log, StopReason::RoundFailed, logs, io);
        }
        self.slots.all[index].failed = true;
        match self.slots.all[index].state {
            SlotState::Open if self.round.is_none() => {
                self.switch_slot(logs, io);
            }
            SlotState::Spilled | SlotState::Free | SlotState::Standing => {
                self.set_aside(index, io);
                self.stand_slot(io);
            }
            // It is set aside when its header has been written, or its pieces spilled.
            _ => {}
        }
    }

    /// Syncs the segments of logs, once their data in slots is durable up to the given points.
    fn flush_segments(&mut self, points: Vec<(LogId, Point)>, logs: &mut LogTable, io: &mut Io) {
        for (log, point) in points {
            let Some(entry) = logs.get_mut(&log) else { continue };
            if entry.log.stopped().is_some() {
                entry.flush.in_flight = false;
                logs.mark_due(log);
                continue;
            }
            let files = entry.log.take_dirty();
            if files.is_empty() {
                self.flushed(log, point, Ok(()), logs, io);
            } else {
                self.flushes.queue.push_back((log, point, files));
            }
        }
        self.start_flushes(io);
    }

    fn start_flushes(&mut self, io: &mut Io) {
        while self.flushes.syncing < LOGS_AT_ONCE {
            let Some((log, point, files)) = self.flushes.queue.pop_front() else { return };
            self.flushes.syncing += 1;
            let started = io.now;
            io.start(async move |disk_queue| {
                let result = disk_tasks::sync_all(disk_queue, files).await;
                CommitCompletion::Flushed { log, point, result, started }
            });
        }
    }

    pub(super) fn segments_flushed(
        &mut self,
        log: LogId,
        point: Point,
        result: Result<(), DiskError>,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        self.flushes.syncing -= 1;
        self.flushed(log, point, result, logs, io);
        self.start_flushes(io);
    }

    fn flushed(
        &mut self,
        log: LogId,
        point: Point,
        result: Result<(), DiskError>,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        let Some(entry) = logs.get_mut(&log) else { return };
        assert!(entry.flush.in_flight, "a log has one flush in flight");
        entry.flush.in_flight = false;
        match result {
            Ok(()) => {
                entry.log.flushed(point);
                self.marks.settled(log, io.now);
            }
            Err(error) => {
                io.trouble("a flush of a segment", error);
                self.stop_log(log, StopReason::SegmentFailed, logs, io);
            }
        }
        logs.mark_due(log);
    }

    /// Reports the sync that a caller awaits, or requests the flush for it.
    pub(crate) fn tend_sync(&mut self, log: LogId, logs: &mut LogTable, io: &mut Io) {
        let Some(entry) = logs.get_mut(&log) else { return };
        let Some(end) = entry.flush.sync_to.filter(|_| entry.log.stopped().is_none()) else { return };
        if entry.log.durable_end() >= end {
            entry.flush.sync_to = None;
            io.emit(Event::Synced { log, end });
        } else if entry.log.settled_end() >= end && !entry.flush.in_flight {
            self.flushes.wanted.push(log);
        }
    }
}
