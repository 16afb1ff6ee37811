//! What a replica knows about its own files, in any role. Scope: one per replica.
//! Owns: the logs' histories and offsets, the stored state, and the one sync in flight.
//! Invariants: a batch counts as stored only when it is settled, its term is synced, and it is below a durable ceiling.

use felix_wire::id::{NodeId, Offset};

use crate::planted::Defect;
use crate::{Batch, Body, DiskOp, History, LOGS, LogAck, Message, Output, Position, Session, State, Vote};

/// How far a ceiling is raised past the end. The model's logs are short, and must reach their ceilings too.
const CEILING_STEP: u64 = if cfg!(test) { 32 } else { 1 << 20 };

/// The number of a sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

#[derive(Debug)]
pub(crate) struct Log {
    pub history: History,
    pub settled: Offset,
    pub synced: Offset,
    /// The end that the latest sync covers.
    syncing: Offset,
    /// The start as of the latest sync, and as of the latest completed sync.
    syncing_start: Position,
    durable_start: Position,
    /// The sync that makes the latest truncation durable. Until then, completions may refer to dropped batches.
    pub cut: Ticket,
}

#[derive(Debug)]
pub(crate) struct Storage {
    pub logs: [Log; LOGS],
    /// The state now, as of the latest sync, and as of the latest completed sync.
    pub state: State,
    syncing: State,
    pub durable: State,
    wanted: Ticket,
    started: Ticket,
    done: Ticket,
    /// The host has no room for batches from peers.
    pub full: bool,
    /// How far the first log is compacted here, and on every member.
    pub cleaned: Offset,
    pub cleaned_everywhere: Offset,
    /// A leader raises `cleaned_everywhere` no further.
    pub cleaned_max: Offset,
    /// The latest time of any leader.
    pub time_ms: u64,
    /// The latest confirmation round and session number. Both keep rising across terms.
    round: u64,
    pub sessions: u64,
    pub out: Vec<Output>,
}

impl Storage {
    pub(crate) fn new(mut state: State, histories: [History; LOGS]) -> Storage {
        for (committed, history) in state.committed.iter_mut().zip(&histories) {
            *committed = (*committed).clamp(history.first().end, history.last().end);
        }
        let none = Ticket::default();
        let logs = histories.map(|history| {
            let start = history.first().end;
            Log {
                settled: history.last().end,
                synced: start,
                syncing: start,
                syncing_start: history.first(),
                durable_start: history.first(),
                cut: none,
                history,
            }
        });
        Storage {
            logs,
            state,
            syncing: state,
            durable: state,
            wanted: none,
            started: none,
            done: none,
            full: false,
            cleaned: Offset(0),
            cleaned_everywhere: Offset(0),
            cleaned_max: Offset(u64::MAX),
            time_ms: 0,
            round: 0,
            sessions: 0,
            out: Vec::new(),
        }
    }

    pub(crate) fn next_round(&mut self) -> u64 {
        self.round += 1;
        self.round
    }

    pub(crate) fn send(&mut self, to: &NodeId, session: Session, body: Body) {
        self.out.push(Output::Send { to: to.clone(), message: Message { session, body } });
    }

    pub(crate) fn end(&self, log: usize) -> Offset {
        self.logs[log].history.last().end
    }

    pub(crate) fn ends(&self) -> [Offset; LOGS] {
        std::array::from_fn(|log| self.end(log))
    }

    pub(crate) fn vote(&self) -> Vote {
        let State { replica, intact, ceilings, .. } = self.durable;
        Vote {
            replica,
            intact,
            ceilings,
            time_ms: self.time_ms,
            starts: self.logs.each_ref().map(|log| log.durable_start),
            ends: self.logs.each_ref().map(|log| log.history.last()),
        }
    }

    /// How much of a log may count towards a commit.
    pub(crate) fn ack(&self, log: usize) -> LogAck {
        let Log { history, settled, synced, .. } = &self.logs[log];
        let settled = if Defect::AckBeforeSettled.planted() { self.end(log) } else { *settled };
        let stored =
            if history.at(*synced).term == history.at(settled).term || Defect::TermNotSynced.planted() {
                settled
            } else {
                *synced
            };
        // A synced batch is always below the ceiling, and this keeps the result on a batch boundary.
        LogAck {
            start: self.logs[log].durable_start.end,
            stored: if stored <= self.durable.ceilings[log] { stored } else { *synced },
            synced: *synced,
            ceiling: self.durable.ceilings[log],
        }
    }

    pub(crate) fn append(&mut self, log: usize, batch: Batch) {
        self.extend(log, batch.position());
        self.out.push(Output::Disk(DiskOp::Append { log, batch }));
    }

    /// Records an append.
    pub(crate) fn extend(&mut self, log: usize, next: Position) {
        // If a power loss could erase a term, a stale log could outrank this one's synced, committed records.
        let new_term = self.logs[log].history.last().term != next.term && !Defect::TermNotSynced.planted();
        self.logs[log].history.push(next);
        if new_term || next.end.0.saturating_add(CEILING_STEP / 2) > self.state.ceilings[log].0 {
            self.sync();
        }
    }

    pub(crate) fn truncate(&mut self, log: usize, end: Offset) {
        self.logs[log].history.truncate(end);
        self.cut(log, DiskOp::Truncate { log, end });
    }

    pub(crate) fn reset(&mut self, log: usize, start: Position) {
        self.logs[log].history = History::new(start);
        self.state.committed[log] = start.end;
        self.cut(log, DiskOp::Reset { log, start });
    }

    pub(crate) fn trim(&mut self, log: usize, start: Offset) {
        let history = &mut self.logs[log].history;
        if start > history.first().end {
            history.trim(start);
            self.out.push(Output::Disk(DiskOp::Trim { log, start: history.first() }));
            self.sync();
        }
    }

    pub(crate) fn commit(&mut self, log: usize, end: Offset) {
        if end > self.state.committed[log] {
            self.state.committed[log] = end;
            self.out.push(Output::Committed { log, end });
        }
    }

    /// Marks the replica intact once everything that it holds now is durable.
    pub(crate) fn restore_intact(&mut self) {
        if !std::mem::replace(&mut self.state.intact, true) {
            self.sync();
        }
    }

    /// Requests a sync of every change so far.
    pub(crate) fn sync(&mut self) -> Ticket {
        self.wanted = Ticket(self.started.0 + 1);
        self.wanted
    }

    /// Requests a sync if the log has reached `end` and no sync covers it.
    pub(crate) fn sync_to(&mut self, log: usize, end: Offset) {
        if self.logs[log].syncing < end && end <= self.end(log) {
            self.sync();
        }
    }

    pub(crate) fn is_done(&self, sync: Ticket) -> bool {
        sync <= self.done
    }

    /// Starts the requested sync, unless one is in flight.
    pub(crate) fn start_sync(&mut self) {
        if self.wanted == self.started || self.started > self.done {
            return;
        }
        for (log, ceiling) in self.logs.iter_mut().zip(&mut self.state.ceilings) {
            (log.syncing_start, log.syncing) = (log.history.first(), log.history.last().end);
            if log.syncing > Offset(0) {
                ceiling.0 = ceiling.0.max(log.syncing.0.saturating_add(CEILING_STEP));
            }
        }
        (self.started, self.syncing) = (self.wanted, self.state);
        self.out.push(Output::Disk(DiskOp::Sync(self.state)));
    }

    pub(crate) fn synced(&mut self) {
        (self.done, self.durable) = (self.started, self.syncing);
        for log in &mut self.logs {
            (log.durable_start, log.synced) = (log.syncing_start, log.syncing);
            log.settled = log.settled.max(log.synced);
        }
    }

    pub(crate) fn settled(&mut self, log: usize, end: Offset) {
        if self.is_done(self.logs[log].cut) {
            self.logs[log].settled = end;
        }
    }

    /// Panics if the syncs or the offsets are out of order. The replica calls it at the end of every turn.
    pub(crate) fn check_invariants(&self) {
        if Defect::any_planted() {
            return;
        }
        assert!(self.done <= self.started && self.started <= self.wanted, "syncs complete in order");
        assert!(self.started.0 <= self.done.0 + 1, "at most one sync is in flight");
        for (index, log) in self.logs.iter().enumerate() {
            let end = self.end(index);
            assert!(log.synced <= log.syncing && log.syncing <= end, "a sync covers only appended batches");
            // These depend on what the host and the peers report, so they must not stop a release build.
            debug_assert!(log.settled <= end, "only appended batches settle");
            debug_assert!(self.state.committed[index] <= end, "a committed batch is never truncated");
            debug_assert!(
                self.durable.ceilings[index] <= self.state.ceilings[index],
                "a ceiling never falls"
            );
        }
    }

    fn cut(&mut self, log: usize, op: DiskOp) {
        let (end, cut) = (self.end(log), self.sync());
        let log = &mut self.logs[log];
        for offset in [&mut log.settled, &mut log.synced, &mut log.syncing] {
            *offset = end.min(*offset);
        }
        log.cut = cut;
        self.out.push(Output::Disk(op));
    }
}
