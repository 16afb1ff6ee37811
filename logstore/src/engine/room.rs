//! The logs whose callers wait for `Event::Room`. Scope: one per engine.
//! Invariants: a log that waits for its own segment or memory is checked again only when it changes or the volume refuses
//! writes, so a turn costs the same however many such logs wait.
//! Not here: refusing claims (`Engine::claim`), freeing memory (`spill`).

use std::collections::BTreeSet;

use super::commit::{CommitFile, SlotSupply};
use super::io::Io;
use super::logs::LogTable;
use super::space::Space;
use super::{Event, LogId};

/// One log may use at most this fraction (1/n) of the memory, so that a stalled log leaves the rest to the others.
pub(super) const LOG_MEMORY_SHARE: usize = 2;

/// The sizes of the batches that a waiting caller could not claim.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RoomWanted {
    /// The batch that did not fit in a segment.
    pub segment_bytes: usize,
    /// The batch that did not fit in memory.
    pub memory_bytes: usize,
}

/// The waiting logs. Each is in one of the two sets.
#[derive(Debug, Default)]
pub(super) struct RoomWaits {
    /// To be checked at the end of the turn.
    due: BTreeSet<LogId>,
    /// Waiting for a change of the log itself.
    parked: BTreeSet<LogId>,
}

impl RoomWaits {
    /// Checks a waiting log at the end of the turn.
    pub(crate) fn check(&mut self, log: LogId) {
        self.parked.remove(&log);
        self.due.insert(log);
    }

    pub(crate) fn remove(&mut self, log: LogId) {
        self.parked.remove(&log);
        self.due.remove(&log);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.due.is_empty() && self.parked.is_empty()
    }

    /// Sends `Event::Room` for each waiting log whose claim would now either succeed or be refused for lack of space.
    /// `max` is the memory limit of all logs together.
    pub(crate) fn notify(
        &mut self,
        max: usize,
        commit: &CommitFile,
        space: &Space,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        if self.is_empty() {
            return;
        }
        let memory_bytes = logs.memory_bytes();
        let supply = commit.slot_supply();
        let refused = space.is_full() || supply == SlotSupply::Nowhere;
        if refused {
            self.due.append(&mut self.parked);
        } else if memory_bytes * 8 > max * 7 {
            return;
        }
        for log in std::mem::take(&mut self.due) {
            let stalled = supply == SlotSupply::Coming || commit.is_stalled(log, io.now);
            let Some(entry) = logs.get_mut(&log) else { continue };
            let wanted = entry.room_wanted.unwrap_or_default();
            let under =
                |held: usize, max: usize| held == 0 || held.saturating_add(wanted.memory_bytes) <= max;
            let in_log = under(entry.log.memory_bytes(), max / LOG_MEMORY_SHARE)
                && entry.log.has_room(wanted.segment_bytes);
            let in_engine = under(memory_bytes, max) && !stalled;
            if (in_log && in_engine) || ((refused || entry.is_starved()) && entry.space.copy_waits.is_none())
            {
                entry.room_wanted = None;
                io.emit(Event::Room { log });
            } else if in_log {
                self.due.insert(log);
            } else {
                self.parked.insert(log);
            }
        }
    }
}
