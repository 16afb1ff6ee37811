//! Carries out a replica's disk operations and reads on the log engines. Sans-io. Scope: one per replica.
//! Owns: the queue of operations, and the one sync, trim or cut in flight.
//! Invariants: operations start in order; a state is written only after both logs are durable; nothing is reported that the
//! replica does not know of yet, and nothing after a failure.
//! Not here: the protocol (`felix_replica`), files (`felix_logstore`).

mod batches;
mod pages;
mod state;
mod terms;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use felix_logstore::engine::{Event, ReadError, ReadId};
use felix_logstore::log::{ClaimError, CutError, Log, StopReason};
use felix_logstore::record::{self, BatchFault};
use felix_replica::{Batch, DiskOp, History, LOGS, Position, Read, State};
use felix_runtime::file::DiskError;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::{Generation, Offset};

use super::{LogAt, Logs};
pub(crate) use batches::{size, to_replica, to_stored};
pub(crate) use pages::PAGE_BYTES;
use pages::Pages;
pub(crate) use terms::TermSearch;

/// Entries that an empty queue keeps allocated.
const IDLE_CAPACITY: usize = 4;

/// What the disk reports to the replica's host.
#[derive(Debug)]
pub(crate) enum DiskEvent {
    /// The first event. The replica id is durable.
    Opened {
        state: State,
        histories: [History; LOGS],
    },
    /// A pushed batch has entered the log, and is not settled yet.
    Appended {
        log: usize,
        batch: record::Batch,
    },
    Settled {
        log: usize,
        end: Offset,
    },
    Synced,
    Page {
        read: Read,
        batches: Vec<Batch>,
    },
    /// The last event.
    Failed {
        why: Arc<str>,
        /// Its files are at fault rather than the drive, so new ones would work.
        damaged: bool,
    },
}

/// What a replica's files do not say about it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Identity {
    /// Its id, unless both logs have the same one.
    pub fresh: u64,
    /// Mixed into the stored id.
    pub id_mask: u64,
    /// Batches of lower generations count as term 0.
    pub first_term: Generation,
    /// The logs may be those of an unreplicated shard.
    pub converts: bool,
    /// It is the shard's only voter, so no other replica can replace a damaged log.
    pub alone: bool,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("a log of the replica is not open")]
    Missing,
    #[error("a log has records but no replica state; it is unreplicated, or its commit file was lost")]
    Unreplicated,
    #[error("a log was damaged or repaired, so this replica must be rebuilt")]
    Damaged,
    #[error("the terms in a log contradict each other or the stored ballot")]
    Terms,
    #[error("its files are older than tombstones that compaction has removed, so it may hold deleted keys")]
    Outdated,
    #[error("cannot create a log: {0}")]
    Create(DiskError),
    #[error("{0}; check the drive and restart the broker")]
    Stopped(StopReason),
    #[error("cannot append to a log: {0}")]
    Append(ClaimError),
    #[error("cannot truncate a log: {0}")]
    Cut(CutError),
    #[error("cannot read a log: {error}")]
    Read { at: LogAt, error: ReadError },
    #[error("the batch received for offset {base} is invalid: {fault}")]
    Batch { base: Offset, fault: BatchFault },
    #[error("a batch starts at offset {base}, but the log ends at {end}")]
    Gap { base: Offset, end: Offset },
}

enum Phase {
    Opening(Box<Opening>),
    Open,
    Failing(Failure),
    Ended,
}

struct Opening {
    state: State,
    searches: [TermSearch; LOGS],
}

/// The engine event that the operation in flight needs from one log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    Synced(Offset),
    Saved,
    Cut,
}

/// What the operation in flight does once it no longer waits for any log.
enum Step {
    Save(State),
    ReportSync,
    Trim { log: usize, start: Position },
}

/// Runs one replica's disk operations and reads. After any other call, call [`ReplicaDisk::poll`] until it returns
/// `None`.
pub(crate) struct ReplicaDisk {
    logs: [LogAt; LOGS],
    identity: Identity,
    phase: Phase,
    queue: VecDeque<DiskOp>,
    queued_bytes: usize,
    /// The first queued append waits for room in this log.
    blocked: Option<usize>,
    waits: [Option<Wait>; LOGS],
    step: Option<Step>,
    pages: [Pages; LOGS],
}

impl ReplicaDisk {
    /// Opens logs that the core has just taken over.
    pub(crate) fn open(places: [LogAt; LOGS], identity: Identity, logs: &mut Logs) -> ReplicaDisk {
        let mut disk = ReplicaDisk {
            logs: places,
            identity,
            phase: Phase::Open,
            queue: VecDeque::new(),
            queued_bytes: 0,
            blocked: None,
            waits: [None; LOGS],
            step: None,
            pages: places.map(|at| Pages::new(at, identity.first_term, logs)),
        };
        match state::load(places, identity, logs) {
            Ok(state) => {
                let searches = places.map(|at| TermSearch::new(at, identity, state.ballot.term, logs));
                disk.phase = Phase::Opening(Box::new(Opening { state, searches }));
                disk.push(DiskOp::Sync(state));
            }
            Err(failure) => disk.fail(failure),
        }
        disk
    }

    /// Queues an operation.
    pub(crate) fn push(&mut self, op: DiskOp) {
        match op {
            _ if self.has_ended() => return,
            DiskOp::Append { log, mut batch } => {
                while let Some(part) = batches::split_skip(&mut batch) {
                    self.push_append(log, part);
                }
                return self.push_append(log, batch);
            }
            DiskOp::Truncate { log, end } => self.pages[log].cut(end),
            DiskOp::Reset { log, start } => self.pages[log].reset(start.end),
            DiskOp::Trim { log, start } => self.pages[log].trim(start.end),
            DiskOp::Sync(_) => {}
        }
        self.queue.push_back(op);
    }

    fn push_append(&mut self, log: usize, batch: Batch) {
        self.queued_bytes += batches::size(&batch);
        self.pages[log].append(batch.clone());
        self.queue.push_back(DiskOp::Append { log, batch });
    }

    /// Requests a page. Exactly one [`DiskEvent::Page`] follows, unless the disk fails.
    pub(crate) fn read(&mut self, read: Read) {
        if !self.has_ended() {
            self.pages[read.log].request(read);
        }
    }

    /// Starts on the page that a peer will request next, or on none. The previous such page is dropped.
    pub(crate) fn read_ahead(&mut self, read: Option<Read>) {
        self.pages.iter_mut().for_each(Pages::forget_ahead);
        if let Some(read) = read.filter(|_| !self.has_ended()) {
            self.pages[read.log].read_ahead(read);
        }
    }

    /// The offset at which an engine read continues a page, if it still belongs to one.
    pub(crate) fn reads_from(&self, log: usize, read: ReadId) -> Option<Offset> {
        self.pages[log].reads_from(read)
    }

    /// The search for a log's terms, while the replica opens.
    pub(crate) fn term_search(&mut self, log: usize) -> Option<&mut TermSearch> {
        if let Phase::Opening(opening) = &mut self.phase { Some(&mut opening.searches[log]) } else { None }
    }

    /// Closes and returns the batches that the leader's machines have appended since the last call.
    pub(crate) fn take_appended(&mut self, log: usize, logs: &mut Logs) -> Vec<Batch> {
        let at = self.logs[log];
        let stored = logs.engine(at).map(|engine| engine.take_appended(at.log)).unwrap_or_default();
        let batches: Vec<Batch> =
            stored.iter().map(|batch| batches::to_replica(batch, self.identity.first_term)).collect();
        if !self.has_ended() {
            batches.iter().for_each(|batch| self.pages[log].append(batch.clone()));
        }
        batches
    }

    /// Takes an engine event about one of the logs.
    pub(crate) fn handle_event(&mut self, log: usize, event: &Event) {
        match *event {
            Event::Settled { end, .. } => self.pages[log].settled(end),
            Event::Room { .. } => _ = self.blocked.take_if(|blocked| *blocked == log),
            Event::Synced { end, .. } => self.end_wait(log, Wait::Synced(end)),
            Event::Saved { .. } => self.end_wait(log, Wait::Saved),
            Event::Cut { end, .. } => {
                self.pages[log].cut_done(end);
                self.end_wait(log, Wait::Cut);
            }
            Event::Page { read, ref batches, .. } => match &mut self.phase {
                Phase::Opening(opening) => opening.searches[log].page_read(read, batches),
                _ => self.pages[log].page_read(read, batches),
            },
            Event::ReadFailed { read, error, .. } => {
                let fatal = match &mut self.phase {
                    Phase::Opening(opening) => opening.searches[log].read_failed(read, error),
                    _ => self.pages[log].read_failed(read),
                };
                if fatal {
                    self.fail(Failure::Read { at: self.logs[log], error });
                }
            }
            Event::CreateFailed { error, .. } => self.fail(Failure::Create(error)),
            Event::CutFailed { error, .. } => self.fail(Failure::Cut(error)),
            Event::Stopped { reason, .. } => self.fail(Failure::Stopped(reason)),
            Event::Deleted { .. } | Event::Released { .. } => self.end(),
            _ => {}
        }
    }

    /// Continues the queued work, and returns the next event.
    pub(crate) fn poll(&mut self, logs: &mut Logs) -> Option<DiskEvent> {
        let result = match &self.phase {
            Phase::Opening(_) => self.poll_opening(logs),
            Phase::Open => self.poll_open(logs),
            Phase::Failing(failure) => {
                if let Failure::Read { at, error: ReadError::Damaged { .. } } = *failure {
                    logs.engine_for_work(at).mark_damaged(at.log);
                }
                let damaged = matches!(
                    failure,
                    Failure::Unreplicated
                        | Failure::Damaged
                        | Failure::Terms
                        | Failure::Outdated
                        | Failure::Read { .. }
                        | Failure::Cut(_)
                );
                let event = DiskEvent::Failed { why: failure.to_string().into(), damaged };
                self.end();
                return Some(event);
            }
            Phase::Ended => return None,
        };
        result.unwrap_or_else(|failure| {
            self.fail(failure);
            self.poll(logs)
        })
    }

    /// Bytes of the pushed batches that no log has taken yet.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Whether no operation is queued, and no sync, trim or cut is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.step.is_none() && !self.is_waiting()
    }

    /// Whether it waits for nothing from the engines of its logs.
    pub(crate) fn can_relocate(&self) -> bool {
        self.is_idle()
            && !self.pages.iter().any(Pages::is_reading)
            && match &self.phase {
                Phase::Open | Phase::Ended => true,
                Phase::Opening(opening) => !opening.searches.iter().any(TermSearch::is_reading),
                Phase::Failing(_) => false,
            }
    }

    /// Follows its logs to another engine.
    pub(crate) fn relocate(&mut self, logs: [LogAt; LOGS]) {
        debug_assert!(self.can_relocate(), "the old engine owes it no event");
        self.logs = logs;
        self.read_ahead(None);
        self.pages.iter_mut().zip(logs).for_each(|(pages, at)| pages.at = at);
        if let Phase::Opening(opening) = &mut self.phase {
            opening.searches.iter_mut().zip(logs).for_each(|(search, at)| search.at = at);
        }
    }

    fn poll_opening(&mut self, logs: &mut Logs) -> Result<Option<DiskEvent>, Failure> {
        // The only operation is the sync that `open` queued, which the replica does not expect to hear of.
        self.poll_ops(logs)?;
        let mut ready = self.is_idle();
        let Phase::Opening(opening) = &mut self.phase else { return Ok(None) };
        let state = opening.state;
        for search in &mut opening.searches {
            ready &= search.advance(logs)?;
        }
        if !ready {
            return Ok(None);
        }
        let histories = opening.searches.each_ref().map(|search| search.history.clone());
        self.phase = Phase::Open;
        Ok(Some(DiskEvent::Opened { state, histories }))
    }

    fn poll_open(&mut self, logs: &mut Logs) -> Result<Option<DiskEvent>, Failure> {
        for (log, pages) in self.pages.iter_mut().enumerate() {
            if let Some(end) = pages.poll_settled() {
                return Ok(Some(DiskEvent::Settled { log, end }));
            }
        }
        Ok(self.poll_ops(logs)?.or_else(|| self.pages.iter_mut().find_map(|pages| pages.poll_page(logs))))
    }

    fn poll_ops(&mut self, logs: &mut Logs) -> Result<Option<DiskEvent>, Failure> {
        loop {
            let waiting = self.is_waiting();
            match self.step.take_if(|_| !waiting) {
                Some(Step::Save(state)) => self.save(&state, logs),
                Some(Step::ReportSync) => return Ok(Some(DiskEvent::Synced)),
                Some(Step::Trim { log, start }) => {
                    logs.engine_for_work(self.logs[log]).trim(self.logs[log].log, start.end, start.term);
                    self.waits[log] = Some(Wait::Saved);
                }
                None => {
                    // Like a leader's own appends, a follower's need not wait for a sync or a trim to finish.
                    let Some(op) = self.queue.pop_front_if(|op| match op {
                        DiskOp::Append { .. } => {
                            self.blocked.is_none() && !self.waits.contains(&Some(Wait::Cut))
                        }
                        _ => !waiting,
                    }) else {
                        if self.queue.is_empty() {
                            assert_eq!(
                                self.queued_bytes, 0,
                                "a batch gives back its bytes when its log takes it"
                            );
                            self.queue.shrink_to(IDLE_CAPACITY);
                        }
                        return Ok(None);
                    };
                    if let Some(event) = self.start(op, logs)? {
                        return Ok(Some(event));
                    }
                }
            }
        }
    }

    fn start(&mut self, op: DiskOp, logs: &mut Logs) -> Result<Option<DiskEvent>, Failure> {
        assert!(
            matches!(op, DiskOp::Append { .. }) || self.step.is_none() && !self.is_waiting(),
            "one sync, trim or cut is in flight at a time"
        );
        match op {
            DiskOp::Append { log, batch } => return self.append(log, batch, logs),
            DiskOp::Truncate { log, end } => {
                logs.engine_for_work(self.logs[log]).cut(self.logs[log].log, end);
                self.waits[log] = Some(Wait::Cut);
            }
            DiskOp::Reset { log, start } => {
                logs.engine_for_work(self.logs[log]).reset(self.logs[log].log, start.end, start.term);
                self.waits[log] = Some(Wait::Cut);
            }
            DiskOp::Trim { log, start } => {
                self.sync(log, start.end, logs);
                self.step = Some(Step::Trim { log, start });
            }
            DiskOp::Sync(state) => {
                for log in 0..LOGS {
                    self.sync(log, logs.log(self.logs[log]).map_or(Offset(0), Log::claimed_end), logs);
                }
                self.step = Some(Step::Save(state));
            }
        }
        Ok(None)
    }

    fn append(&mut self, log: usize, batch: Batch, logs: &mut Logs) -> Result<Option<DiskEvent>, Failure> {
        let (at, base) = (self.logs[log], batch.offsets.start);
        if let Some(end) = logs.log(at).map(Log::claimed_end).filter(|end| *end != base) {
            return Err(Failure::Gap { base, end });
        }
        let checked = batches::to_stored(&batch, self.identity.first_term)
            .map_err(|fault| Failure::Batch { base, fault })?;
        // No member lacks a tombstone when it is purged, but a disk that was restored from a snapshot can.
        if checked.trace().is_some_and(|trace| trace.purged_end > base)
            && logs.log(at).is_some_and(|log| log.found_end() > log.start())
            && !planted::is(Defect::TombstonesPurgedAlone)
        {
            return Err(Failure::Outdated);
        }
        let engine = logs.engine_for_work(at);
        match engine.claim_copy(at.log, &checked) {
            Ok(claim) => {
                self.queued_bytes -= batches::size(&batch);
                let stored = self.pages[log].replace(batch, || engine.finish_copy(at.log, claim, checked));
                logs.note_batch(stored.bytes().len());
                Ok(Some(DiskEvent::Appended { log, batch: stored }))
            }
            // A shutdown or a deletion is not a disk failure.
            Err(ClaimError::NoRoom | ClaimError::Unknown | ClaimError::Stopped(StopReason::Closing)) => {
                self.blocked = Some(log);
                self.queue.push_front(DiskOp::Append { log, batch });
                Ok(None)
            }
            Err(error) => Err(Failure::Append(error)),
        }
    }

    fn sync(&mut self, log: usize, end: Offset, logs: &mut Logs) {
        logs.engine_for_work(self.logs[log]).sync(self.logs[log].log, end);
        self.waits[log] = Some(Wait::Synced(end));
    }

    fn save(&mut self, state: &State, logs: &mut Logs) {
        for (log, at) in self.logs.into_iter().enumerate() {
            // The state that recovery found may be ahead of a log that has lost its tail.
            debug_assert!(
                matches!(self.phase, Phase::Opening(_))
                    || logs.log(at).is_none_or(|stored| state.committed[log] <= stored.durable_end()),
                "a commit offset is stored only after its records are durable"
            );
            let voter = state::of_log(state, log, self.identity.id_mask);
            if logs.log(at).and_then(Log::replica).is_none_or(|stored| stored.voter != voter) {
                logs.engine_for_work(at).save_voter(at.log, voter);
                self.waits[log] = Some(Wait::Saved);
            }
        }
        self.step = Some(Step::ReportSync);
    }

    fn is_waiting(&self) -> bool {
        self.waits.iter().any(Option::is_some)
    }

    fn end_wait(&mut self, log: usize, ended: Wait) {
        self.waits[log].take_if(|wait| *wait == ended);
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Failing(_) | Phase::Ended)
    }

    fn fail(&mut self, failure: Failure) {
        if !self.has_ended() {
            self.phase = Phase::Failing(failure);
        }
    }

    fn end(&mut self) {
        self.phase = Phase::Ended;
        (self.queue, self.queued_bytes) = (VecDeque::new(), 0);
        (self.step, self.waits) = (None, [None; LOGS]);
        self.pages.iter_mut().for_each(Pages::clear);
    }
}
