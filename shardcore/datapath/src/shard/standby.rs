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
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::control::Readiness;
use felix_wire::id::Offset;

use super::instance::Instance;
use super::keyed::{Part, Restored, Savable};
use super::log::Committed;
use super::mail::PageLoss;
use super::numbers::{decode_snapshot, encode_snapshot};
use super::snapshots::Backlog;
use crate::id::LogRole;
use crate::projection::cache::{CacheCore, Keeping};
use crate::projection::commit::StateCore;
use crate::projection::commit::spans::PlainSpans;
use crate::projection::counter::{self, CounterCore};
use crate::projection::dedup::IdWindow;
use crate::projection::group::{GroupSettings, GroupsCore};
use crate::projection::producer::{IdempotentBatch, ProducerCore};
use crate::projection::snapshot::Keyed;
use crate::store::{LogAt, PageFor, PageReader, Store};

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
        plain: PlainSpans,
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
            LogRole::Records => Projection::Producers {
                producers: Box::default(),
                ids: Box::new(IdWindow::starting_at(start)),
                records_end: start,
                plain: start.into(),
            },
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
            Projection::Producers { producers, ids, records_end, plain } => {
                ids.replay(batch);
                if batch.head().kind == BatchKind::Commit {
                    plain.appended(batch.head().base..batch.head().end());
                }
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
            Projection::State(_) | Projection::Cache(_) | Projection::Counters(_) => Some(Kind::State),
            Projection::Groups(_) => None,
        }
    }

    fn keyed(&mut self) -> Option<&mut dyn Keyed> {
        match self {
            Projection::State(state) => Some(&mut **state),
            Projection::Cache(cache) => Some(&mut **cache),
            Projection::Counters(counters) => Some(&mut **counters),
            Projection::Producers { .. } | Projection::Groups(_) => None,
        }
    }

    /// Drops what was restored from an unusable snapshot.
    fn reset(&mut self, start: Offset) {
        match self {
            Projection::State(_) => *self = Projection::state(start),
            Projection::Cache(cache) => cache.reset(start),
            Projection::Counters(counters) => counters.reset(start),
            Projection::Producers { .. } | Projection::Groups(_) => {}
        }
    }

    fn restore_producers(&mut self, snapshot: &Snapshot, start: Offset) -> Option<()> {
        let (mut ids, mut plain) = (Box::default(), PlainSpans::from(snapshot.end));
        let (producers, _) =
            decode_snapshot(snapshot, &mut ids).filter(|(_, damage_end)| *damage_end <= start)?;
        plain.restore(&snapshot.trailer);
        *self = Projection::Producers { producers, ids, records_end: snapshot.end, plain };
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
    /// Its snapshot may reflect records up to here. All ones while that is being read.
    reach: Offset,
    /// Offsets that it need not read.
    skipped: PlainSpans,
    /// Where the log ended when it was opened.
    found_end: Offset,
    /// The memory that its keys took when it went cold for lack of more.
    dropped_bytes: usize,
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
            store.load_snapshot(at, instance.page(PageReader::Standby(at), Offset(0)), kind);
        }
        Standby {
            instance,
            at,
            projection: Some(projection),
            start,
            applied: start,
            reach: if snapshot.is_some() { Offset(u64::MAX) } else { start },
            skipped: PlainSpans::default(),
            found_end: store.log(at).map_or(start, Log::claimed_end),
            dropped_bytes: 0,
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

    /// Whether it may reflect records from `end` on.
    pub fn depends_on(&self, end: Offset) -> bool {
        self.applied.max(self.reach) > end
    }

    /// Lets a standby of commit state skip the offsets in which the standby of the producers found no commit.
    pub fn skip_plain_spans(&mut self, of: &Standby) {
        if let Some(Projection::Producers { plain, .. }) = &of.projection {
            self.skipped.restore(&plain.encode(of.applied));
        }
    }

    /// Its log.
    pub fn at(&self) -> LogAt {
        self.at
    }

    /// Its projection, if that has keys of which a snapshot can be taken.
    pub fn savable(&mut self) -> Option<Savable<'_>> {
        let projection = self.projection.as_mut().filter(|_| self.applied >= self.reach)?;
        if let Projection::State(state) = projection {
            state.has_commits().then(|| state.reach(self.applied))?;
        }
        Some(Savable { projection: projection.keyed()?, committed_end: self.applied })
    }

    /// Whether it has applied everything below `end`, or never will.
    pub fn has_reached(&self, end: Offset) -> bool {
        self.projection.is_none() || self.applied >= end
    }

    /// Whether it is reading its log.
    pub fn is_reading(&self) -> bool {
        self.reading && self.projection.is_some()
    }

    /// Whether it has loaded what its log held at first. Reading recent batches back, as it does under heavy load, does
    /// not count as loading.
    pub fn readiness(&self) -> Readiness {
        match self.projection {
            None if self.dropped_bytes > 0 => Readiness::NoMemory,
            None => Readiness::Failed,
            Some(_) if self.applied < self.found_end => Readiness::Loading,
            Some(_) => Readiness::Loaded,
        }
    }

    /// Goes cold to free key memory.
    pub fn drop_keys(&mut self) {
        self.dropped_bytes = self.key_bytes();
        self.take();
    }

    /// What [`Standby::drop_keys`] has freed.
    pub fn dropped_bytes(&self) -> usize {
        self.dropped_bytes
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
            Projection::Groups(groups) => Some(&mut groups.saved_ids.ids),
            _ => None,
        }
    }

    /// Lets a standby of the producers drop the ids that the standby of the groups has too.
    pub fn forget_saved_ids(&mut self, of: &Standby) {
        if let (Some(Projection::Producers { ids, .. }), Some(Projection::Groups(groups))) =
            (&mut self.projection, &of.projection)
        {
            ids.forget_saved(groups.saved_ids.end);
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

    /// Forgets the batches that it has not applied, because the log was truncated at `end`.
    pub fn truncated(&mut self, end: Offset) {
        self.found_end = self.found_end.min(end);
        (self.tail, self.tail_bytes) = Default::default();
    }

    /// Applies what is committed, and reads what it does not have. Returns false if the log's start has overtaken it.
    #[must_use]
    pub fn advance(&mut self, committed: Committed, store: &mut Store) -> bool {
        if self.reading || self.projection.is_none() {
            return true;
        }
        let unknown = self.skipped.next_unknown(self.applied..committed.end);
        self.applied = unknown.start;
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
                if unknown.end > self.applied { unknown.end } else { committed.end },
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

    /// Takes the snapshot that `open` requested, or a part of it.
    pub fn snapshot_loaded(&mut self, page: PageFor, snapshot: Option<&Snapshot>, store: &mut Store) {
        (self.reading, self.reach) = (false, self.start);
        let Some(projection) = &mut self.projection else { return };
        if let Some(keyed) = projection.keyed() {
            match (Part { at: self.at, page, snapshot }).restore(keyed, self.start, store) {
                Restored::Partly => (self.reading, self.reach) = (true, Offset(u64::MAX)),
                Restored::Whole { from, reach } => (self.applied, self.reach) = (from, reach),
                Restored::Unusable => projection.reset(self.start),
            }
        } else if let Some(snapshot) = snapshot.filter(|snapshot| snapshot.end > self.start)
            && projection.restore_producers(snapshot, self.start).is_some()
        {
            (self.applied, self.backlog) = (snapshot.end, Backlog::after(Some(snapshot)));
        }
    }

    /// Saves a snapshot of the producers if one is due, and returns whether it did. `None` for `now` means at shutdown.
    pub fn save_snapshot(&mut self, now: Option<Tick>, store: &mut Store) -> bool {
        let Some(Projection::Producers { producers, ids, records_end, plain }) = &self.projection else {
            return false;
        };
        let Some(engine) = store.engine(self.at).filter(|_| self.backlog.is_due(now)) else { return false };
        if now.is_some() && engine.is_saving_snapshot(self.at.log, Kind::Producers) {
            return false;
        }
        let trailer = plain.encode(*records_end).into();
        let snapshot = Snapshot { trailer, ..encode_snapshot(producers, ids, Offset(0), *records_end) };
        self.backlog = Backlog::after(Some(&snapshot));
        engine.save_snapshot(self.at.log, Kind::Producers, snapshot);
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
