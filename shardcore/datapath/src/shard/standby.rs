//! Keeps a follower's projections current, so that it can lead without replaying its logs. Sans-io.
//! Scope: one per projection of a replica that is not serving. Owns: the projection, and batches not yet applied to it.
//! Invariants: only committed batches are applied, so nothing is ever undone; after any failure it goes cold, and a new
//! leader loads that projection from the log as it would after a restart.
//! Not here: the position in the log and what a failed read means (`logs::loader`).
//!
//! A new leader reads cache values from the log on first use, and loads the state of atomic commits from a snapshot. When keys
//! exceed `key_memory_percent`, followers drop theirs first.

use std::collections::VecDeque;

use felix_control::Readiness;
use felix_logstore::engine::Snapshot;
use felix_logstore::log::Log;
use felix_logstore::record::{Batch, BatchKind};
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::instance::Instance;
use super::keyed::Savable;
use super::log::Committed;
use super::producers::{decode_snapshot, encode_snapshot, replay};
use super::snapshots::Backlog;
use crate::id::LogRole;
use crate::logs::cursor::{Page, PageLoss};
use crate::logs::loader::{Loader, OnDamage, Part, Restored};
use crate::logs::{LogAt, Logs, PageFor, PageReader};
use crate::projection::cache::{CacheCore, Keeping};
use crate::projection::commit::StateCore;
use crate::projection::commit::spans::PlainSpans;
use crate::projection::counter::{self, CounterCore};
use crate::projection::dedup::IdWindow;
use crate::projection::group::{GroupSettings, GroupsCore};
use crate::projection::producer::ProducerCore;
use crate::projection::snapshot::Keyed;

/// Bytes read and applied in one step.
const PAGE_BYTES: usize = 512 << 10;
/// Bytes of recent batches that are kept until they can be applied. Older ones are read back from the log.
const TAIL_BYTES_MAX: usize = 16 << 20;

/// State derived from one log. Values stay in the log.
#[derive(Debug)]
pub(crate) enum Projection {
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
    pub(crate) fn new(role: LogRole, start: Offset, groups: GroupSettings) -> Projection {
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
    pub(crate) fn state(start: Offset) -> Projection {
        Projection::State(Box::new(StateCore::new(0, start)))
    }

    /// Returns false if the batch cannot be applied.
    fn apply(&mut self, batch: &Batch) -> bool {
        match self {
            Projection::Producers { producers, ids, records_end, plain } => {
                replay(producers, ids, batch);
                if batch.head().kind.has_state() {
                    plain.appended(batch.head().base..batch.head().end());
                }
                if matches!(batch.head().kind, BatchKind::Data | BatchKind::Commit) {
                    *records_end = batch.head().end();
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

    /// The producers of a log that begins at `start`, unless their snapshot is invalid or the log has damage.
    fn from_producers_snapshot(snapshot: &Snapshot, start: Offset) -> Option<Projection> {
        let (mut ids, mut plain) = (Box::default(), PlainSpans::from(snapshot.end));
        let (producers, _) =
            decode_snapshot(snapshot, &mut ids).filter(|(_, damage_end)| *damage_end <= start)?;
        plain.restore(&snapshot.trailer);
        let mut projection = Projection::Producers { producers, ids, records_end: snapshot.end, plain };
        projection.log_starts(start);
        Some(projection)
    }
}

/// A follower's copy of one projection, updated as batches commit.
#[derive(Debug)]
pub(crate) struct Standby {
    instance: Instance,
    at: LogAt,
    /// It is loading exactly while a read is in flight, and unloaded when the standby is cold.
    loader: Loader<Projection>,
    start: Offset,
    /// Its snapshot may reflect records up to here.
    reach: Offset,
    /// Offsets that it need not read.
    skipped: PlainSpans,
    /// Where the log ended when it was opened.
    found_end: Offset,
    /// The memory that its keys took when it went cold for lack of more.
    dropped_bytes: usize,
    tail: VecDeque<Batch>,
    tail_bytes: usize,
    backlog: Backlog,
}

impl Standby {
    /// Starts at the beginning of a log, or at its snapshot.
    pub(crate) fn open(
        instance: Instance,
        at: LogAt,
        projection: impl FnOnce(Offset) -> Projection,
        logs: &mut Logs,
    ) -> Standby {
        let start = logs.log(at).map_or(Offset(0), Log::start);
        let found_end = logs.log(at).map_or(start, Log::claimed_end);
        let (projection, mut loader) = (projection(start), Loader::new(OnDamage::Unload));
        let kind = projection.snapshot_kind();
        // Without a snapshot, nothing is read until `advance` knows what is committed.
        if loader.begin(projection, start..kind.map_or(start, |_| found_end))
            && let Some(kind) = kind
        {
            logs.load_snapshot(at, instance.page(PageReader::Standby(at), Offset(0)), kind);
        }
        Standby {
            instance,
            at,
            loader,
            start,
            reach: start,
            skipped: PlainSpans::default(),
            found_end,
            dropped_bytes: 0,
            tail: VecDeque::new(),
            tail_bytes: 0,
            backlog: Backlog::default(),
        }
    }

    /// Identifies its reads.
    pub(crate) fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Follows its log to another engine.
    pub(crate) fn relocate(&mut self, to: &impl Fn(LogAt) -> LogAt) {
        self.at = to(self.at);
    }

    /// Whether it may reflect records from `end` on.
    pub(crate) fn depends_on(&self, end: Offset) -> bool {
        self.loader.is_restoring() || self.applied().max(self.reach) > end
    }

    /// Lets a standby of commit state skip the offsets in which the standby of the producers found no commit.
    pub(crate) fn skip_plain_spans(&mut self, of: &Standby) {
        if let Some(Projection::Producers { plain, .. }) = of.loader.projection() {
            self.skipped.restore(&plain.encode(of.applied()));
        }
    }

    /// Its log.
    pub(crate) fn at(&self) -> LogAt {
        self.at
    }

    /// Its projection, if that has keys of which a snapshot can be taken.
    pub(crate) fn savable(&mut self) -> Option<Savable<'_>> {
        let applied = self.applied();
        let is_consistent = !self.loader.is_restoring() && applied >= self.reach;
        let projection = self.loader.projection_mut().filter(|_| is_consistent)?;
        match projection {
            Projection::State(state) if !state.has_commits() => return None,
            Projection::State(state) => state.reach(applied),
            _ => {}
        }
        Some(Savable { projection: projection.keyed()?, committed_end: applied })
    }

    /// Whether it has applied everything below `end`, or never will.
    pub(crate) fn has_reached(&self, end: Offset) -> bool {
        self.loader.is_unloaded() || self.applied() >= end
    }

    /// Whether it is reading its log.
    pub(crate) fn is_reading(&self) -> bool {
        self.loader.is_loading()
    }

    /// Whether it has loaded what its log held at first. Reading recent batches back, as it does under heavy load, does
    /// not count as loading.
    pub(crate) fn readiness(&self) -> Readiness {
        match self.loader.projection() {
            None if self.dropped_bytes > 0 => Readiness::NoMemory,
            None => Readiness::Failed,
            Some(_) if self.applied() < self.found_end => Readiness::Loading,
            Some(_) => Readiness::Loaded,
        }
    }

    /// Goes cold to free key memory.
    pub(crate) fn drop_keys(&mut self) {
        self.dropped_bytes = self.key_bytes();
        self.take();
    }

    /// What [`Standby::drop_keys`] has freed.
    pub(crate) fn dropped_bytes(&self) -> usize {
        self.dropped_bytes
    }

    /// Takes the projection, which leaves the standby cold.
    pub(crate) fn take(&mut self) -> Option<Projection> {
        (self.tail, self.tail_bytes) = Default::default();
        self.loader.unload()
    }

    /// The deduplication ids, if its projection has any.
    pub(crate) fn ids(&mut self) -> Option<&mut IdWindow> {
        match self.loader.projection_mut()? {
            Projection::Producers { ids, .. } => Some(ids),
            Projection::Counters(counters) => Some(&mut counters.ids),
            Projection::Groups(groups) => Some(&mut groups.saved_ids.ids),
            _ => None,
        }
    }

    /// Lets a standby of the producers drop the ids that the standby of the groups has too.
    pub(crate) fn forget_saved_ids(&mut self, of: &Standby) {
        if let (Some(Projection::Producers { ids, .. }), Some(Projection::Groups(groups))) =
            (self.loader.projection_mut(), of.loader.projection())
        {
            ids.forget_saved(groups.saved_ids.end);
        }
    }

    /// Bytes of the keys that it holds.
    pub(crate) fn key_bytes(&self) -> usize {
        match self.loader.projection() {
            Some(Projection::State(state)) => state.memory_bytes(),
            Some(Projection::Cache(cache)) => cache.keys_memory_bytes(),
            Some(Projection::Counters(counters)) => counters.memory_bytes(),
            _ => 0,
        }
    }

    /// Keeps a batch that was just appended.
    pub(crate) fn appended(&mut self, batch: &Batch) {
        if !self.loader.is_unloaded() {
            while self.tail_bytes > TAIL_BYTES_MAX && self.pop_tail(|_| true).is_some() {}
            debug_assert!(
                self.tail.back().is_none_or(|last| last.head().end() <= batch.head().base),
                "a truncated batch never stays in the tail"
            );
            self.tail_bytes += batch.bytes().len();
            self.tail.push_back(batch.clone());
        }
    }

    /// Forgets the batches that it has not applied, because the log was truncated at `end`.
    pub(crate) fn truncated(&mut self, end: Offset) {
        self.found_end = self.found_end.min(end);
        (self.tail, self.tail_bytes) = Default::default();
    }

    /// Applies what is committed, and reads what it does not have. Returns false if the log's start has overtaken it.
    #[must_use]
    pub(crate) fn advance(&mut self, committed: Committed, logs: &mut Logs) -> bool {
        if !self.loader.is_ready() {
            return true;
        }
        let unknown = self.skipped.next_unknown(self.applied()..committed.end);
        self.wait_at(unknown.start);
        self.apply_tail(committed);
        let (start, applied) = (logs.log(self.at).map_or(self.start, Log::start), self.applied());
        if start > applied {
            return false;
        }
        if std::mem::replace(&mut self.start, start) < start
            && let Some(projection) = self.loader.projection_mut()
        {
            projection.log_starts(start);
        }
        if !self.has_reached(committed.end) {
            self.loader.follow(applied..if unknown.end > applied { unknown.end } else { committed.end });
        }
        if let Some(offsets) = self.loader.next_page() {
            let page = self.instance.page(PageReader::Standby(self.at), offsets.start);
            logs.read(self.at, page, offsets.end, PAGE_BYTES);
        }
        true
    }

    /// Takes the page that `advance` requested.
    pub(crate) fn page_read(&mut self, read: Result<&[Batch], &PageLoss>) {
        // A follower's loader schedules no retry, so it needs no time.
        if let Some(Page::Batches(batches)) = self.loader.take_page(read.map_err(|loss| *loss), Tick::ZERO) {
            batches.iter().for_each(|batch| self.apply(batch));
        }
        if self.loader.is_unloaded() {
            self.take();
        } else {
            self.wait_at(self.applied());
        }
    }

    /// Takes the snapshot that `open` requested, or a part of it.
    pub(crate) fn snapshot_loaded(&mut self, page: PageFor, snapshot: Option<&Snapshot>, logs: &mut Logs) {
        let Some(projection) = self.loader.projection_mut() else { return };
        let restored = if let Some(keyed) = projection.keyed() {
            Part { at: self.at, page, snapshot }.restore(keyed, self.start, logs)
        } else if let Some(snapshot) = snapshot.filter(|snapshot| snapshot.end > self.start)
            && let Some(producers) = Projection::from_producers_snapshot(snapshot, self.start)
        {
            (*projection, self.backlog) = (producers, Backlog::after(Some(snapshot)));
            Restored::Whole { from: snapshot.end, reach: snapshot.end }
        } else {
            Restored::Unusable
        };
        match restored {
            Restored::Partly => {}
            Restored::Whole { reach, .. } => self.reach = reach,
            Restored::Unusable => projection.reset(self.start),
        }
        self.loader.take_part(restored, self.start);
        if !self.loader.is_restoring() {
            self.wait_at(self.applied());
        }
    }

    /// Saves a snapshot of the producers if one is due, and returns whether it did. `None` for `now` means at shutdown.
    pub(crate) fn save_snapshot(&mut self, now: Option<Tick>, logs: &mut Logs) -> bool {
        let Some(Projection::Producers { producers, ids, records_end, plain }) = self.loader.projection()
        else {
            return false;
        };
        let Some(engine) = logs.engine(self.at).filter(|_| self.backlog.is_due(now)) else { return false };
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

    /// Everything below this offset is applied.
    fn applied(&self) -> Offset {
        self.loader.position()
    }

    /// Reads nothing from `offset` on until the next `advance`, which may find those batches in the tail.
    fn wait_at(&mut self, offset: Offset) {
        self.loader.follow(offset..offset);
    }

    /// Applies the committed batches of the tail, unless it lacks the next one.
    fn apply_tail(&mut self, committed: Committed) {
        loop {
            let next = self.applied();
            let is_due = |batch: &mut Batch| batch.head().base <= next && batch.head().end() <= committed.end;
            let Some(batch) = self.pop_tail(is_due) else { return };
            if batch.head().end() > next {
                self.wait_at(batch.head().end());
                self.apply(&batch);
            }
        }
    }

    fn apply(&mut self, batch: &Batch) {
        self.backlog.replayed(std::slice::from_ref(batch));
        if self.loader.projection_mut().is_some_and(|projection| !projection.apply(batch)) {
            self.take();
        }
    }
}
