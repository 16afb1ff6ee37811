//! The table of an engine's logs. Scope: one per engine.
//! Owns: the logs, the total of their memory, which of them need upkeep, and the stage of their shutdown.
//! Invariants: iteration is in the order of the ids, which are never reused; a lookup costs the same however many logs
//! there are, because each batch takes dozens of lookups.
//! Not here: disk operations and events.

use std::collections::{BTreeSet, HashMap};

use felix_wire::id::{Generation, Offset};
use foldhash::fast::FixedState;

use super::LogId;
use super::commit::LogFlush;
use super::log_space::LogSpace;
use super::room::RoomWanted;
use super::router::Routing;
use crate::id::ShardKey;
use crate::log::Log;

/// A log and the engine's state for it.
pub(super) struct LogEntry {
    pub log: Log,
    pub allocation: Allocation,
    /// A change that waits until the log has nothing in flight.
    pub change: Option<Change>,
    /// Set while a caller is waiting for `Event::Room`.
    pub room_wanted: Option<RoomWanted>,
    /// A sealed segment is being truncated.
    pub is_truncating: bool,
    pub space: LogSpace,
    pub flush: LogFlush,
    pub routing: Routing,
}

/// The progress of creating a log's next file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Allocation {
    /// The log gets no segment until its directory is durable.
    CreatingDirectory,
    Idle,
    CreatingSegment,
    /// No segment could be created, so claims fail with `NoSpace`. It is retried when there is space.
    WaitingForSpace,
}

impl LogEntry {
    /// Whether its directory is durable.
    pub(crate) fn is_created(&self) -> bool {
        self.allocation != Allocation::CreatingDirectory
    }

    pub(crate) fn is_creating(&self) -> bool {
        matches!(self.allocation, Allocation::CreatingDirectory | Allocation::CreatingSegment)
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.allocation == Allocation::WaitingForSpace
    }

    pub(crate) fn advance(&mut self, from: Allocation, to: Allocation) {
        assert_eq!(self.allocation, from, "a log creates its directory, and then one segment at a time");
        self.allocation = to;
    }

    /// Ends a wait for space. Returns true if there was one.
    pub(crate) fn retry_allocation(&mut self) -> bool {
        let was_starved = self.is_starved();
        if was_starved {
            self.allocation = Allocation::Idle;
        }
        was_starved
    }

    /// Whether the log is being deleted or released.
    pub(crate) fn is_leaving(&self) -> bool {
        matches!(self.change, Some(Change::Leaving | Change::Delete | Change::Release))
    }
}

/// A change in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// Waits until everything appended is settled. With a `start_term` it is a reset.
    Cut { at: Offset, start_term: Option<Generation> },
    /// The cut point is being located, or its mark is being written.
    Cutting,
    /// Waits until nothing is in flight.
    Delete,
    /// Waits until everything is in segments.
    Release,
    /// The mark is being written.
    Leaving,
}

/// The stage of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Closing {
    #[default]
    No,
    /// Waiting until everything is settled and durable.
    Settling,
    /// Waiting until everything is in segments.
    Spilling,
    /// Waiting until the last round is durable.
    LastRound,
    /// Waiting until the files are closed.
    Files,
    Done,
}

/// An ordered map from ids to logs.
#[derive(Default)]
pub(super) struct LogTable {
    pub closing: Closing,
    all: Vec<(LogId, Box<LogEntry>)>,
    /// The position of each log in `all`.
    positions: HashMap<LogId, usize, FixedState>,
    by_key: HashMap<ShardKey, LogId, FixedState>,
    last_id: u64,
    memory_bytes: usize,
    /// Logs to visit in the next turn.
    due: BTreeSet<LogId>,
    /// Replicated logs with claims since `pop_unshipped` last returned them.
    unshipped: BTreeSet<LogId>,
}

impl LogTable {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Bytes of all logs that are held in memory until they reach their segments.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing != Closing::No
    }

    pub(crate) fn find(&self, key: ShardKey) -> Option<LogId> {
        self.by_key.get(&key).copied()
    }

    pub(crate) fn get(&self, log: &LogId) -> Option<&LogEntry> {
        self.positions.get(log).map(|at| &*self.all[*at].1)
    }

    pub(crate) fn get_mut(&mut self, log: &LogId) -> Option<&mut LogEntry> {
        self.positions.get(log).map(|at| &mut *self.all[*at].1)
    }

    pub(crate) fn log(&self, log: LogId) -> Option<&Log> {
        self.get(&log).map(|entry| &entry.log)
    }

    /// For changes that leave the log's memory as it is. The others need [`LogTable::with`].
    pub(crate) fn log_mut(&mut self, log: LogId) -> Option<&mut Log> {
        self.get_mut(&log).map(|entry| &mut entry.log)
    }

    /// Runs `change` on a log and updates the memory accounting.
    pub(crate) fn with<T>(&mut self, log: LogId, change: impl FnOnce(&mut Log) -> T) -> Option<T> {
        let log = &mut self.all[*self.positions.get(&log)?].1.log;
        let before = log.memory_bytes();
        let out = change(log);
        log.check_invariants();
        self.memory_bytes = self.memory_bytes + log.memory_bytes() - before;
        Some(out)
    }

    pub(crate) fn insert(&mut self, log: Log, allocation: Allocation) -> LogId {
        self.last_id += 1;
        let id = LogId(self.last_id);
        assert!(self.by_key.insert(log.key(), id).is_none(), "a key names one log");
        self.memory_bytes += log.memory_bytes();
        let entry = LogEntry {
            log,
            allocation,
            change: None,
            room_wanted: None,
            is_truncating: false,
            space: LogSpace::default(),
            flush: LogFlush::default(),
            routing: Routing::default(),
        };
        self.positions.insert(id, self.all.len());
        self.all.push((id, Box::new(entry)));
        id
    }

    pub(crate) fn remove(&mut self, log: &LogId) -> Option<LogEntry> {
        let removed = self.positions.remove(log)?;
        self.positions.values_mut().for_each(|at| *at -= usize::from(*at > removed));
        let entry = *self.all.remove(removed).1;
        self.by_key.remove(&entry.log.key());
        self.memory_bytes -= entry.log.memory_bytes();
        self.due.remove(log);
        self.unshipped.remove(log);
        Some(entry)
    }

    /// Ends the shutdown. Failed logs may still have held data.
    pub(crate) fn clear(&mut self) {
        *self = LogTable { closing: Closing::Done, ..LogTable::default() };
    }

    /// Schedules the upkeep of a log.
    pub(crate) fn mark_due(&mut self, log: LogId) {
        self.due.insert(log);
    }

    pub(crate) fn mark_each_due(&mut self, logs: impl IntoIterator<Item = LogId>) {
        self.due.extend(logs);
    }

    /// Schedules the upkeep of every log that `is_due` accepts.
    pub(crate) fn mark_due_if(&mut self, mut is_due: impl FnMut(&mut LogEntry) -> bool) {
        self.due.extend(self.all.iter_mut().filter_map(|(log, entry)| is_due(entry).then_some(*log)));
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub(crate) fn pop_due(&mut self) -> Option<LogId> {
        self.due.pop_first()
    }

    pub(crate) fn mark_unshipped(&mut self, log: LogId) {
        self.unshipped.insert(log);
    }

    /// The next replicated log that has batches to ship.
    pub(crate) fn pop_unshipped(&mut self) -> Option<LogId> {
        loop {
            let log = self.unshipped.pop_first()?;
            if self.log(log).is_some_and(Log::has_unshipped) {
                return Some(log);
            }
        }
    }

    /// Panics if the keys or the total disagree with the logs. It visits every log.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.by_key.len(), self.all.len(), "each log has one key");
        for (id, entry) in self.iter() {
            assert_eq!(self.by_key.get(&entry.log.key()), Some(id), "a log is found by its key");
            entry.log.check_invariants();
            entry.log.check_layout();
        }
        let memory_bytes: usize = self.values().map(|entry| entry.log.memory_bytes()).sum();
        assert_eq!(self.memory_bytes, memory_bytes, "the memory budget counts every log once");
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&LogId, &LogEntry)> {
        self.all.iter().map(|(log, entry)| (log, &**entry))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &LogId> {
        self.iter().map(|(log, _)| log)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &LogEntry> {
        self.iter().map(|(_, entry)| entry)
    }
}
