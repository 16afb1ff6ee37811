//! The operations of replicated logs. Scope: part of [`Engine`].
//! Invariants: a state is durable before it is reported; only a cut or a reset blocks claims. The caller runs one save,
//! trim, cut or reset of a log at a time.
//! Not here: the order of these operations across the logs of a shard (`shardcore`).
//!
//! On a nearly full volume, records from the leader may use a quarter of the space that the broker keeps free, and three
//! quarters once the replica has waited for 3 s, so that an election can finish. Start records may use seven eighths. Beyond
//! that, the replica waits for space.

use std::num::NonZeroU32;

use felix_wire::id::{Generation, Offset};

use super::changes::{self, Change};
use super::slots::Contents;
use super::space::Reserve;
use super::stop::Closing;
use super::{Engine, Event, LogId, Note, NoteThen};
use crate::commit::{Mark, MarkKind, ReplicaState, VoterState};
use crate::log::{Claim, ClaimError, Log};
use crate::record::{BATCH_HEAD_BYTES, BATCH_VERSION_PACKED, Batch, BatchKind};

impl Engine {
    /// Makes a log replicated, permanently. Returns false if it is unknown, or has records and is not [`Log::is_at_rest`].
    pub fn replicate(&mut self, log: LogId) -> bool {
        let replicated = self.with(log, Log::replicate).unwrap_or(false);
        self.slots.contents.replicated |= replicated;
        replicated
    }

    /// The next replicated log that has batches for [`Engine::take_appended`].
    pub fn poll_appended(&mut self) -> Option<LogId> {
        loop {
            let log = self.unshipped.pop_first()?;
            if self.log(log).is_some_and(Log::has_unshipped) {
                return Some(log);
            }
        }
    }

    /// Closes and returns the batches appended to a replicated log since the last call, except copies.
    pub fn take_appended(&mut self, log: LogId) -> Vec<Batch> {
        self.with(log, Log::take_unshipped).unwrap_or_default()
    }

    /// Appends a batch with the offsets, term, times, producer and records of `batch`. It may use the disk reserve.
    ///
    /// # Errors
    /// As [`Engine::claim`], except that a full volume gives `NoRoom`, and `Event::Room` follows once there is space.
    ///
    /// # Panics
    /// Unless `batch` starts at the end of the log.
    pub fn append_copy(&mut self, log: LogId, batch: &Batch) -> Result<Batch, ClaimError> {
        self.claim_copy(log, batch).map(|claim| self.finish_copy(log, claim, batch.clone()))
    }

    /// The first half of [`Engine::append_copy`]. Call [`Engine::finish_copy`] next.
    ///
    /// # Errors
    /// As [`Engine::append_copy`].
    pub fn claim_copy(&mut self, log: LogId, batch: &Batch) -> Result<Claim, ClaimError> {
        let head = batch.head();
        let count = NonZeroU32::new(head.count).expect("no batch is empty");
        let is_packed = batch.version() == BATCH_VERSION_PACKED;
        // Like a skip, these have a size that does not follow from their number of offsets.
        let (kind, payload_bytes) = match is_packed || head.kept.is_some() {
            true => (BatchKind::Skip, batch.bytes().len() - BATCH_HEAD_BYTES),
            false => (head.kind, batch.record_refs().map(|record| record.payload.len()).sum()),
        };
        if is_packed {
            self.slots.contents = Contents::PACKED;
        }
        self.logs.get_mut(&log).ok_or(ClaimError::Unknown)?.copy_waits = Some(match head.kind {
            BatchKind::Data | BatchKind::Commit => Reserve::Copy,
            BatchKind::Skip | BatchKind::GenerationStart => Reserve::Term,
        });
        let claim = self.claim_if(true, log, kind, (count, payload_bytes));
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.copy_waits.take_if(|_| !matches!(claim, Err(ClaimError::NoRoom)));
            // The last attempt to create a segment may have had no access to the reserve.
            shard.starved &= shard.copy_waits.is_none();
        }
        claim
    }

    /// The second half. A large batch is written from its own memory, if that is aligned to a block and not shared.
    ///
    /// # Panics
    /// As [`Engine::append_copy`].
    pub fn finish_copy(&mut self, log: LogId, claim: Claim, batch: Batch) -> Batch {
        self.with(log, |log| log.append_copy(claim, batch))
            .expect("a log that granted a claim takes its append")
    }

    /// Makes a log durable up to `end`, which it has claimed, regardless of its policy. `Event::Synced` follows.
    pub fn sync(&mut self, log: LogId, end: Offset) {
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.sync_to = shard.sync_to.max(Some(end));
            self.due.insert(log);
        }
    }

    pub(super) fn tend_sync(&mut self, log: LogId) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        let Some(end) = shard.sync_to.filter(|_| shard.log.stopped().is_none()) else { return };
        if shard.log.durable_end() >= end {
            shard.sync_to = None;
            self.events.push_back(Event::Synced { log, end });
        } else if shard.log.settled_end() >= end && !shard.flushing {
            self.flushes.wanted.push(log);
        }
    }

    /// Stores the protocol's state with a replicated log. `Event::Saved` follows, unless the log or the engine is closing.
    pub fn save_voter(&mut self, log: LogId, voter: VoterState) {
        if let Some(state) = self.next_revision(log) {
            let damaged = state.damaged && !voter.intact;
            self.note_replica(log, ReplicaState { voter, damaged, ..state }, None);
        }
    }

    /// Moves the start of a replicated log to an offset that follows a record of `term`. `Event::StartMoved` and
    /// `Event::Saved` follow.
    ///
    /// # Panics
    /// Unless `start` lies between the start and the durable end.
    pub fn trim(&mut self, log: LogId, start: Offset, term: Generation) {
        assert!(self.log(log).is_none_or(|log| (log.start()..=log.durable_end()).contains(&start)));
        if let Some(state) = self.next_revision(log) {
            self.note_replica(log, ReplicaState { start_term: term, ..state }, Some(start));
        }
    }

    /// Atomically empties a replicated log and moves it forward to `start`, which follows a batch of `term`. It ends like
    /// [`Engine::cut`].
    pub fn reset(&mut self, log: LogId, start: Offset, term: Generation) {
        self.begin_change(log, Change::Cut { at: start, start_term: Some(term) });
    }

    /// Records that a replicated log has lost records.
    pub fn mark_damaged(&mut self, log: LogId) {
        self.demote(log, ReplicaState::with_damage);
    }

    /// Changes the state at once, and outranks a save that is in flight.
    pub(super) fn demote(&mut self, log: LogId, change: fn(ReplicaState) -> ReplicaState) {
        let Some(machine) = self.logs.get_mut(&log).map(|shard| &mut shard.log) else { return };
        let Some(state) = machine.replica() else { return };
        machine.update_replica(ReplicaState { revision: state.revision + 2, ..change(state) });
        // During a shutdown, the last round carries the state.
        if self.closing == Closing::No {
            self.notes.push_back(Note { mark: machine.mark(MarkKind::State), then: NoteThen::Nothing });
        }
    }

    fn next_revision(&self, log: LogId) -> Option<ReplicaState> {
        let shard = self.logs.get(&log)?;
        let open =
            self.closing == Closing::No && !changes::is_leaving(shard) && shard.log.stopped().is_none();
        shard
            .log
            .replica()
            .filter(|_| open)
            .map(|state| ReplicaState { revision: state.revision + 1, ..state })
    }

    pub(super) fn note_replica(&mut self, log: LogId, state: ReplicaState, start: Option<Offset>) {
        let Some(machine) = self.log(log) else { return };
        let mark = machine.mark(if start.is_some() { MarkKind::Start } else { MarkKind::State });
        let mark = Mark { replica: Some(state), start: start.unwrap_or(mark.start), ..mark };
        self.notes.push_back(Note { mark, then: NoteThen::Replica { log, state, start } });
    }

    pub(super) fn replica_saved(&mut self, log: LogId, state: ReplicaState, start: Option<Offset>) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        shard.log.update_replica(state);
        if let Some(start) = start {
            self.note_durable(NoteThen::Start { log, start });
        }
        // Recovery takes a damaged last round for a torn write, so an idle engine repeats the state in another round.
        self.unmarked.insert(log);
        self.last_settle = self.now;
        self.events.push_back(Event::Saved { log });
    }
}
