//! The logs whose callers wait for `Event::Room`. Scope: part of [`Engine`].
//! Invariants: a log that waits for its own segment or memory is checked again only when it changes or the volume refuses
//! writes, so a turn costs the same however many such logs wait.
//! Not here: refusing claims (`Engine::claim`), freeing memory (`spill`).

use std::collections::BTreeSet;

use super::slots::Ways;
use super::{Engine, Event, LOG_MEMORY_SHARE, LogId};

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
    pub fn check(&mut self, log: LogId) {
        self.parked.remove(&log);
        self.due.insert(log);
    }

    pub fn remove(&mut self, log: LogId) {
        self.parked.remove(&log);
        self.due.remove(&log);
    }

    pub fn is_empty(&self) -> bool {
        self.due.is_empty() && self.parked.is_empty()
    }
}

impl Engine {
    /// Sends `Event::Room` for each waiting log whose claim would now either succeed or be refused for lack of space.
    pub(super) fn notify_room(&mut self) {
        if self.room_waits.is_empty() {
            return;
        }
        let max = self.config.memory_bytes_max;
        let refused = !self.has_space();
        let coming = self.slots.ways() == Ways::Coming;
        if refused {
            self.room_waits.due.append(&mut self.room_waits.parked);
        } else if self.memory_bytes * 8 > max * 7 {
            return;
        }
        for log in std::mem::take(&mut self.room_waits.due) {
            let stalled = coming || self.is_stalled(log);
            let Some(shard) = self.logs.get_mut(&log) else { continue };
            let under = |held: usize, max: usize| held == 0 || held.saturating_add(shard.memory_need) <= max;
            let in_log = under(shard.log.memory_bytes(), max / LOG_MEMORY_SHARE)
                && shard.log.has_room(shard.need_bytes);
            let in_engine = under(self.memory_bytes, max) && !stalled;
            if (in_log && in_engine) || ((refused || shard.starved) && shard.copy_waits.is_none()) {
                shard.wants_room = false;
                shard.need_bytes = 0;
                shard.memory_need = 0;
                self.events.push_back(Event::Room { log });
            } else if in_log {
                self.room_waits.due.insert(log);
            } else {
                self.room_waits.parked.insert(log);
            }
        }
    }
}
