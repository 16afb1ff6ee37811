//! The queues of logs that have batches to submit. Scope: part of [`Engine`].
//! Invariants: a log is in each queue at most once; a waiting log is looked at again only when it changes or its wait may
//! be over, so a turn costs the same however many logs wait.
//! Not here: choosing how a log is written (`commit`).

use std::collections::VecDeque;

use super::slots::SlotState;
use super::{Engine, LogId};
use crate::limits::DIRECT_BYTES_BEHIND;

/// What a log with batches waits for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Wait {
    /// The next turn.
    Turn,
    /// The next round, which needs the end of the round in flight, and a slot.
    Round,
    /// A place among the direct writes in flight.
    Direct,
}

/// One value for each kind of [`Wait`].
#[derive(Debug, Default)]
pub(super) struct ByWait<T>([T; 3]);

impl<T> ByWait<T> {
    pub fn of(&mut self, wait: Wait) -> &mut T {
        &mut self.0[wait as usize]
    }
}

/// The waiting logs, in arrival order.
pub(super) type Ready = ByWait<VecDeque<LogId>>;

impl Ready {
    pub fn len(&self) -> usize {
        self.0.iter().map(VecDeque::len).sum()
    }

    pub fn remove(&mut self, log: LogId) {
        self.0.iter_mut().for_each(|queue| queue.retain(|queued| *queued != log));
    }
}

impl Engine {
    /// Adds a log to the end of a queue, unless it is there already.
    pub(super) fn queue(&mut self, log: LogId, wait: Wait) {
        if self.logs.get_mut(&log).is_some_and(|shard| !std::mem::replace(shard.queued.of(wait), true)) {
            self.ready.of(wait).push_back(log);
        }
    }

    /// Queues a log for this turn if it has batches, unless they are still small enough to keep waiting for a round.
    pub(super) fn queue_changed(&mut self, log: LogId) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        let least = if *shard.queued.of(Wait::Round) { DIRECT_BYTES_BEHIND } else { 1 };
        if shard.log.submittable() >= least {
            self.queue(log, Wait::Turn);
        }
    }

    /// Removes the first log of a queue.
    pub(super) fn dequeue(&mut self, wait: Wait) -> Option<LogId> {
        let log = self.ready.of(wait).pop_front()?;
        if let Some(shard) = self.logs.get_mut(&log) {
            *shard.queued.of(wait) = false;
        }
        Some(log)
    }

    /// Removes and returns, in order, the logs that have batches to submit and are worth a look in this turn.
    pub(super) fn take_ready(&mut self) -> Vec<LogId> {
        let mut logs = Vec::new();
        let has_slot = || self.slots.open().or_else(|| self.slots.find(SlotState::Standing)).is_some();
        let can_write = self.round.is_none() && has_slot();
        // A lone log may not need a round.
        if can_write || self.ready.of(Wait::Round).len() == 1 {
            logs.extend(self.ready.of(Wait::Round).drain(..));
            for log in &logs {
                if let Some(shard) = self.logs.get_mut(log) {
                    (*shard.queued.of(Wait::Round), *shard.queued.of(Wait::Turn)) = (false, true);
                }
            }
        }
        logs.extend(self.ready.of(Wait::Turn).drain(..));
        logs.retain(|log| {
            // Clearing the flag drops the second entry of a log that was in both queues.
            let shard = self.logs.get_mut(log);
            shard.is_some_and(|shard| {
                std::mem::take(shard.queued.of(Wait::Turn)) && shard.log.submittable() > 0
            })
        });
        logs
    }
}
