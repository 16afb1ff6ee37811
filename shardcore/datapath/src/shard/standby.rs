//! Keeps a follower's projections current, so that it can lead without replaying its logs. Sans-io.
//! Scope: one per projection of a replica that is not serving. Owns: the projection, and batches not yet applied to it.
//! Invariants: only committed batches are applied, so nothing is ever undone; after any failure it goes cold, and a new
//! leader loads that projection from the log as it would after a restart.
//!
//! A new leader reads cache values from the log on first use, and loads the state of atomic commits from a snapshot. When keys
//! exceed `key_memory_percent`, followers drop theirs first.

use std::collections::VecDeque;

use felix_logstore::engine::Snapshot;
use felix_logstore::log::Log;
use felix_logstore::record::{Batch, BatchKind};
use felix_logstore::sidecar::{Kind, SNAPSHOT_BYTES_MAX};
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::instance::Instance;
use super::log::Committed;
use super::mail::PageLoss;
use super::numbers::{decode_snapshot, encode_snapshot};
use super::snapshots::Backlog;
use crate::id::LogRole;
use crate::projection::cache::{CacheCore, Keeping};
use crate::projection::commit::StateCore;
use crate::projection::counter::{self, CounterCore};
use crate::projection::dedup::IdWindow;
use crate::projection::group::{GroupSettings, GroupsCore};
use crate::projection::producer::{IdempotentBatch, ProducerCore};
use crate::store::{LogAt, PageReader, Store};

/// Bytes read and applied in one step.
const PAGE_BYTES: usize = 512 << 10;
/// Bytes of recent batches that are kept until they can be applied. Older ones are read back from the log.
const TAIL_BYTES_MAX: usize = 16 << 20;

/// State derived from one log. Values stay in the log.
#[derive(Debug)]
pub enum Projection {
    Producers {
        producers: Box<ProducerCore>,
        ids: Box<IdWindow>,
        records_end: Offset,
    },
    /// Kept only for its snapshots, which a leader loads on demand.
    State(Box<StateCore>),
    Groups(Box<GroupsCore>),
    Cache(Box<CacheCore>),
    Counters(Box<CounterCore>),
}

impl Projection {
    /// The main projection of a log that begins at `start`.
    pub fn new(role: LogRole, start: Offset, groups: GroupSettings) -> Projection {
        match role {
            LogRole::Records => {
                Projection::Producers { producers: Box::default(), ids: Box::default(), records_end: start }
            }
            LogRole::Groups => Projection::Groups(Box::new(GroupsCore::new(groups, Offset(0), Offset(0)))),
            LogRole::Cache => {
                Projection::Cache(Box::new(CacheCore::new(Keeping::Logged { hot_bytes_max: 0 }, start)))
            }
            LogRole::Counters => {
                Projection::Counters(Box::new(CounterCore::new(counter::Keeping::Logged, start)))
            }
        }
    }

    /// The state of atomic commits in a log that begins at `start`.
    pub fn state(start: Offset) -> Projection {
        Projection::State(Box::new(StateCore::new(0, start)))
    }

    /// Returns false if the batch cannot be applied.
    fn apply(&mut self, batch: &Batch) -> bool {
        match self {
            Projection::Producers { producers, ids, records_end } => {
                ids.replay(batch);
                if matches!(batch.head().kind, BatchKind::Data | BatchKind::Commit) {
                    *records_end = batch.head().end();
                }
                if let Some((idempotent, base)) = IdempotentBatch::from_log(batch) {
                    producers.replay(&idempotent, base);
                }
                true
            }
            Projection::State(state) => state.has_room(batch.bytes().len()) && state.replay(batch).is_ok(),
            Projection::Groups(groups) => groups.replay(batch).is_ok(),
            Projection::Cache(cache) => cache.replay(batch).is_ok(),
            Projection::Counters(counters) => counters.replay(batch).is_ok(),
        }
    }

    fn log_starts(&mut self, start: Offset) {
        match self {
            Projection::Producers { producers, records_end, .. } => {
                producers.forget_below(start);
                *records_end = start.max(*records_end);
            }
            Projection::State(state) => state.log_starts(start),
            Projection::Cache(cache) => cache.log_starts(start),
            Projection::Groups(_) | Projection::Counters(_) => {}
        }
    }

    fn snapshot_kind(&self) -> Option<Kind> {
        match self {
            Projection::Producers { .. } => Some(Kind::Producers),
            Projection::State(_) => Some(Kind::State),
            _ => None,
        }
    }

    fn restore(&mut self, snapshot: &Snapshot, start: Offset) -> Option<()> {
        match self {
            Projection::State(state) => **state = StateCore::decode(&snapshot.body, 0, start..snapshot.end)?,
            _ => {
                let mut ids = Box::default();
                let (producers, _) =
                    decode_snapshot(snapshot, &mut ids).filter(|(_, damage_end)| *damage_end <= start)?;
                *self = Projection::Producers { producers, ids, records_end: snapshot.end };
            }
        }
        self.log_starts(start);
        Some(())
    }
}

/// A follower's copy of one projection, updated as batches commit.
#[derive(Debug)]
pub struct Standby {
    instance: Instance,
    at: LogAt,
    /// `None` when cold.
    projection: Option<Projection>,
    start: Offset,
    applied: Offset,
    reading: bool,
    tail: VecDeque<Batch>,
    tail_bytes: usize,
    backlog: Backlog,
}

impl Standby {
    /// Starts at the beginning of a log, or at its snapshot.
    pub fn open(
        instance: Instance,
        at: LogAt,
        projection: impl FnOnce(Offset) -> Projection,
        store: &mut Store,
    ) -> Standby {
        let start = store.log(at).map_or(Offset(0), Log::start);
        let projection = projection(start);
        let snapshot =
            projection.snapshot_kind().filter(|_| store.log(at).is_some_and(|log| log.claimed_end() > start));
        if let Some(kind) = snapshot {
            store.load_snapshot(at, instance.page(PageReader::Standby(at), start), kind);
        }
        Standby {
            instance,
            at,
            projection: Some(projection),
            start,
            applied: start,
            reading: snapshot.is_some(),
            tail: VecDeque::new(),
            tail_bytes: 0,
            backlog: Backlog::default(),
        }
    }

    /// Identifies its reads.
    pub fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Follows its log to another engine.
    pub fn relocate(&mut self, to: &impl Fn(LogAt) -> LogAt) {
        self.at = to(self.at);
    }

    /// One past the last offset that it has applied.
    pub fn applied(&self) -> Offset {
        self.applied
    }

    /// Whether it has applied everything below `end`, or never will.
    pub fn has_reached(&self, end: Offset) -> bool {
        self.projection.is_none() || self.applied >= end
    }

    /// Whether it is reading its log.
    pub fn is_reading(&self) -> bool {
        self.reading && self.projection.is_some()
    }

    /// Takes the projection, which leaves the standby cold.
    pub fn take(&mut self) -> Option<Projection> {
        (self.tail, self.tail_bytes) = Default::default();
        self.projection.take()
    }

    /// The deduplication ids, if its projection has any.
    pub fn ids(&mut self) -> Option<&mut IdWindow> {
        match self.projection.as_mut()? {
            Projection::Producers { ids, .. } => Some(ids),
            Projection::Counters(counters) => Some(&mut counters.ids),
            _ => None,
        }
    }

    /// Bytes of the keys that it holds.
    pub fn key_bytes(&self) -> usize {
        match &self.projection {
            Some(Projection::State(state)) => state.memory_bytes(),
            Some(Projection::Cache(cache)) => cache.keys_memory_bytes(),
            Some(Projection::Counters(counters)) => counters.memory_bytes(),
            _ => 0,
        }
    }

    /// Keeps a batch that was just appended.
    pub fn appended(&mut self, batch: &Batch) {
        if self.projection.is_some() {
            while self.tail_bytes > TAIL_BYTES_MAX && self.pop_tail(|_| true).is_some() {}
            self.tail_bytes += batch.bytes().len();
            self.tail.push_back(batch.clone());
        }
    }

    /// Forgets the batches that it has not applied, because some were truncated.
    pub fn truncated(&mut self) {
        (self.tail, self.tail_bytes) = Default::default();
    }

    /// Applies what is committed, and reads what it does not have. Returns false if the log's start has overtaken it.
    #[must_use]
    pub fn advance(&mut self, committed: Committed, store: &mut Store) -> bool {
        if self.reading || self.projection.is_none() {
            return true;
        }
        loop {
            let next = self.applied;
            let Some(batch) =
                self.pop_tail(|batch| batch.head().base <= next && batch.head().end() <= committed.end)
            else {
                break;
            };
            self.apply(&batch);
        }
        let start = store.log(self.at).map_or(self.start, Log::start);
        if start > self.applied {
            return false;
        }
        if std::mem::replace(&mut self.start, start) < start
            && let Some(projection) = &mut self.projection
        {
            projection.log_starts(start);
        }
        if !self.has_reached(committed.end) {
            self.reading = true;
            store.read(
                self.at,
                self.instance.page(PageReader::Standby(self.at), self.applied),
                committed.end,
                PAGE_BYTES,
            );
        }
        true
    }

    /// Takes the page that `advance` requested.
    pub fn page_read(&mut self, read: Result<&[Batch], &PageLoss>) {
        self.reading = false;
        match read {
            Ok(batches @ [_, ..]) => batches.iter().for_each(|batch| self.apply(batch)),
            Err(PageLoss::TooOld(_)) => {}
            _ => drop(self.take()),
        }
    }

    /// Takes the snapshot that `open` requested.
    pub fn snapshot_loaded(&mut self, snapshot: Option<&Snapshot>) {
        self.reading = false;
        if let Some((snapshot, projection)) = snapshot.zip(self.projection.as_mut())
            && snapshot.end > self.start
            && projection.restore(snapshot, self.start).is_some()
        {
            (self.applied, self.backlog) = (snapshot.end, Backlog::after(Some(snapshot)));
        }
    }

    /// Saves a snapshot if one is due, and returns whether it did. `None` for `now` means at shutdown.
    pub fn save_snapshot(&mut self, now: Option<Tick>, store: &mut Store) -> bool {
        let kind =
            self.projection.as_ref().and_then(Projection::snapshot_kind).filter(|_| self.backlog.is_due(now));
        let Some((kind, engine)) = kind.zip(store.engine(self.at)) else { return false };
        let snapshot = match &self.projection {
            _ if now.is_some() && engine.is_saving_snapshot(self.at.log, kind) => return false,
            Some(Projection::Producers { producers, ids, records_end }) => {
                encode_snapshot(producers, ids, Offset(0), *records_end)
            }
            Some(Projection::State(state)) if state.encoded_len() <= SNAPSHOT_BYTES_MAX => {
                Snapshot { end: self.applied, body: state.encode().into() }
            }
            _ => return false,
        };
        self.backlog = Backlog::after(Some(&snapshot));
        engine.save_snapshot(self.at.log, kind, snapshot);
        true
    }

    fn pop_tail(&mut self, wanted: impl FnOnce(&mut Batch) -> bool) -> Option<Batch> {
        self.tail.pop_front_if(wanted).inspect(|batch| self.tail_bytes -= batch.bytes().len())
    }

    fn apply(&mut self, batch: &Batch) {
        if batch.head().end() > self.applied {
            self.applied = batch.head().end();
            self.backlog.replayed(std::slice::from_ref(batch));
            if self.projection.as_mut().is_some_and(|projection| !projection.apply(batch)) {
                self.take();
            }
        }
    }
}
