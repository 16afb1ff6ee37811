//! Graceful shutdown. Scope: part of [`Engine`].
//! Invariants: the last round is written once everything is settled, durable and in segments; it is flagged as clean,
//! so that the next start neither skips offsets nor mistakes damage for a torn tail.
//! Not here: what stops claims earlier (`shardcore`).

use super::commit::SlotSupply;
use super::io::Completion;
use super::logs::{Closing, LogEntry};
use super::{Engine, Event, LogId};
use crate::script::Handles;

impl Engine {
    /// Refuses further claims, writes all pending data and closes all files. `Closed` follows.
    pub fn close(&mut self) {
        if !self.logs.is_closing() {
            self.logs.closing = Closing::Settling;
            self.logs.mark_due_if(|_| true);
        }
    }

    pub(super) fn tend_closing(&mut self) {
        match self.logs.closing {
            Closing::No | Closing::Done => {}
            Closing::Settling => self.close_settling(),
            Closing::Spilling => {
                if self.commit.is_at_rest() && !self.pool.is_filling() {
                    self.logs.closing = Closing::LastRound;
                    self.commit.request_last_round();
                    let first = self.logs.keys().next().copied();
                    self.logs.mark_each_due(first);
                    if self.commit.ensure_open(&mut self.io) {
                        let at = self.commit.marks.last_settle();
                        self.router.submit(at, &mut self.commit, &mut self.logs, &mut self.io);
                    } else {
                        self.close_files();
                    }
                }
            }
            Closing::LastRound => {
                if self.commit.is_last_round_over() && self.jobs.are_done() {
                    self.close_files();
                }
            }
            Closing::Files => {}
        }
    }

    fn close_settling(&mut self) {
        let live = |entry: &&LogEntry| entry.log.stopped().is_none();
        let settled =
            self.logs.values().filter(live).all(|entry| entry.log.is_settled() && !entry.is_truncating);
        // Without a slot, queued notes can never be written. None of them was acknowledged, so do not wait.
        let noting = self.commit.marks.has_notes() && self.commit.slot_supply() != SlotSupply::Nowhere;
        if self.commit.is_writing() || !settled || noting || self.reads.in_flight() > 0 {
            return;
        }
        let behind: Vec<LogId> = self
            .logs
            .iter()
            .filter(|(_, entry)| {
                entry.log.stopped().is_none() && entry.log.durable_end() < entry.log.settled_end()
            })
            .map(|(log, _)| *log)
            .collect();
        if behind.iter().any(|log| self.logs.get(log).is_some_and(|entry| entry.flush.is_in_flight())) {
            return;
        }
        if !behind.is_empty() {
            self.commit.flush(behind, &mut self.logs, &mut self.io);
            return;
        }
        self.commit.switch_slot(&mut self.logs, &mut self.io);
        self.logs.closing = Closing::Spilling;
        self.commit.spill(!self.room_waits.is_empty(), &self.space, &mut self.logs, &mut self.io);
        self.tend_closing();
    }

    fn close_files(&mut self) {
        self.logs.closing = Closing::Files;
        let mut handles: Vec<Handles> = self.logs.values().flat_map(|entry| entry.log.handles()).collect();
        handles.extend(self.commit.take_files());
        let files = self.reads.take_all();
        self.io.start(async move |disk_queue| {
            for file in files {
                disk_queue.close(file).await;
            }
            for handles in handles {
                disk_queue.close_both(handles).await;
            }
            Completion::AllClosed
        });
    }

    pub(super) fn all_closed(&mut self) {
        self.logs.clear();
        self.pool.forget_logs();
        self.io.emit(Event::Closed);
    }
}
