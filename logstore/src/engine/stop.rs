//! Graceful shutdown. Scope: part of [`Engine`].
//! Invariants: the last round is written once everything is settled, durable and in segments; it is flagged as clean,
//! so that the next start neither skips offsets nor mistakes damage for a torn tail.
//! Not here: what stops claims earlier (`shardcore`).

use super::logs::Logs;
use super::scripts::Ended;
use super::slots::{SlotState, Ways};
use super::{Engine, Event, LogId};
use crate::commit::MarkKind;
use crate::log::Log;
use crate::script::Handles;

/// The stage of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Closing {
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

impl Engine {
    /// Refuses further claims, writes all pending data and closes all files. `Closed` follows.
    pub fn close(&mut self) {
        if self.closing == Closing::No {
            self.closing = Closing::Settling;
            self.due.extend(self.logs.keys().copied());
        }
    }

    pub(super) fn is_last_round(&self) -> bool {
        let logs = || self.logs.values().map(|shard| &shard.log);
        let is_last = self.closing == Closing::LastRound && logs().all(|log| log.stopped().is_none());
        // A log may still be writing its skip, which its mark covers.
        let is_stored = |log: &Log| {
            (log.durable_end() == log.claimed_end() && !log.has_runs())
                || log.claimed_end() <= log.mark(MarkKind::State).next
        };
        debug_assert!(
            !is_last || logs().all(is_stored),
            "every record is in its segment before the last round"
        );
        is_last
    }

    pub(super) fn tend_closing(&mut self) {
        match self.closing {
            Closing::No | Closing::Done => {}
            Closing::Settling => self.close_settling(),
            Closing::Spilling => {
                let busy =
                    |state| matches!(state, SlotState::Closed | SlotState::Opening | SlotState::Creating);
                if !self.slots.all.iter().any(|slot| busy(slot.state)) && !self.is_filling() {
                    self.closing = Closing::LastRound;
                    self.slots.owes_marks = true;
                    if let Some(open) = self.slots.open() {
                        self.slots.all[open].marked = false;
                    }
                    self.due.extend(self.logs.keys().copied().take(1));
                    if self.slots.open().is_none() && !self.open_standing() {
                        self.close_files();
                    } else {
                        self.submit(self.last_settle);
                    }
                }
            }
            Closing::LastRound => {
                let lost = self.slots.open().is_none() && self.slots.find(SlotState::Standing).is_none();
                if self.round.is_none()
                    && self.jobs.running.is_empty()
                    && !self.jobs.parts.expected
                    && (self.slots.is_open_marked() || lost)
                {
                    self.close_files();
                }
            }
            Closing::Files => {}
        }
    }

    fn close_settling(&mut self) {
        let live = |shard: &&super::Shard| shard.log.stopped().is_none();
        let settled = self.logs.values().filter(live).all(|shard| shard.log.is_settled() && !shard.trimming);
        // Without a slot, queued notes can never be written. None of them was acknowledged, so do not wait.
        let noting = !self.notes.is_empty() && self.slots.ways() != Ways::Nowhere;
        if self.round.is_some() || !settled || noting || self.reads.under_way() > 0 {
            return;
        }
        let behind: Vec<LogId> = self
            .logs
            .iter()
            .filter(|(_, shard)| {
                shard.log.stopped().is_none() && shard.log.durable_end() < shard.log.settled_end()
            })
            .map(|(log, _)| *log)
            .collect();
        if behind.iter().any(|log| self.logs.get(log).is_some_and(|shard| shard.flushing)) {
            return;
        }
        if !behind.is_empty() {
            self.flush(behind);
            return;
        }
        self.close_slot();
        self.closing = Closing::Spilling;
        self.open_standing();
        self.spill();
        self.tend_closing();
    }

    fn close_files(&mut self) {
        self.closing = Closing::Files;
        let mut handles: Vec<Handles> = self.logs.values().flat_map(|shard| shard.log.handles()).collect();
        handles.extend(self.slots.all.iter_mut().filter_map(|slot| slot.files.take()));
        let files = self.reads.take_all();
        let disk_queue = self.disk_queue.clone();
        self.scripts.start(async move {
            for file in files {
                disk_queue.close(file).await;
            }
            for handles in handles {
                disk_queue.close_both(handles).await;
            }
            Ended::AllClosed
        });
    }

    pub(super) fn all_closed(&mut self) {
        self.closing = Closing::Done;
        self.logs = Logs::default();
        // Failed logs may still have held data.
        self.memory_bytes = 0;
        self.by_key.clear();
        self.due.clear();
        self.events.push_back(Event::Closed);
    }
}
