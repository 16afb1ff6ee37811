//! What a core knows of the history that its logs have in object stores, and its reads of that history. Scope: part of [`Logs`].
//! Invariants: no local record is removed before the store's manifest lists it or has dropped it; a read below the local start
//! is never reported as too old on this core's own authority; no reader passes over records that the log has lost and the
//! store still has; remote reads use no local read slot.
//! Not here: talking to the tier thread (`host::tier`), the stores (`tier`).

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use felix_logstore::engine::ReadId;
use felix_logstore::holes::Holes;
use felix_logstore::limits::BLOCK;
use felix_logstore::log::Log;
use felix_logstore::record::{Batch, BatchKind};
use felix_logstore::sidecar::Kind;
use felix_wire::id::{Generation, Offset};
use slab::Slab;

use super::{LogAt, Logs, PageFor, PageReader, PageWanted, Wanted};
use crate::projection::compact::HistoryCleaned;

/// Remote reads of one core in flight.
const REMOTE_READS_MAX: usize = 32;

/// What a shard's manifest lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The start of the shard. `None` until offloading has begun; the local start applies then.
    pub start: Option<Offset>,
    pub end: Offset,
    /// One past the last record.
    pub records_end: Offset,
    pub bytes: u64,
    /// `u64::MAX` if it is unknown.
    pub records: u64,
    /// The store may lack what the manifest lists, so local retention must wait.
    pub doubted: bool,
    /// The newest append time of its records.
    pub newest_ms: u64,
    /// Compaction has removed records, so it has fewer than its holes suggest.
    pub is_sparse: bool,
    pub cleaned: HistoryCleaned,
    /// It has commits or state batches.
    pub has_state: bool,
    /// The start that retention wants, if that must wait for commit state to be kept.
    pub expired_end: Offset,
}

/// The remote part of one log, while its shard is served.
#[derive(Clone, Copy, Debug, Default)]
pub struct History {
    /// Names the tier thread's worker. Unique on this core.
    pub session: u64,
    /// `None` until the manifest has been read.
    pub summary: Option<Summary>,
    /// The start that an operator has requested.
    pub trim_to: Offset,
    /// The store's part cannot be trimmed.
    pub read_only: bool,
    /// The stream is compacted, so its new records are never uploaded.
    pub stays_local: bool,
    /// A forced promotion may have left gaps in the replicated log where the store has records.
    pub salvaged: bool,
}

/// Which batches a remote read wants. All but `All` return at most one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    All,
    /// The first with a record appended at or after this time.
    AppendedSince(u64),
    /// The first with such an event time.
    EventSince(u64),
    /// Like `EventSince`, but may skip records that are older than a later one.
    NewestEventSince(u64),
}

/// A read for the tier thread.
#[derive(Clone, Copy, Debug)]
pub struct RemoteRead {
    pub token: usize,
    pub session: u64,
    pub query: Query,
}

/// What a [`RemoteRead`] wants.
#[derive(Clone, Copy, Debug)]
pub enum Query {
    Batches {
        from: Offset,
        until: Offset,
        local_start: Offset,
        bytes_max: usize,
        filter: Filter,
    },
    /// A snapshot of the state of atomic commits.
    State,
}

/// The result of checking a page from the local log.
pub(crate) enum Checked<'a> {
    /// The reader gets these batches.
    Local(&'a [Batch]),
    /// The object store responds instead.
    Diverted,
    /// It begins with a gap, and the manifest has not been read.
    Unknown,
}

#[derive(Default)]
pub(super) struct Remote {
    pub histories: BTreeMap<LogAt, History>,
    /// What the manifests list.
    holes: BTreeMap<LogAt, Holes>,
    sessions: u64,
    pub reads: Slab<PageFor>,
    pub waiting: VecDeque<(PageFor, u64, Query)>,
}

impl Logs {
    /// The history of a tiered log.
    pub fn history(&self, at: LogAt) -> Option<&History> {
        self.remote.histories.get(&at)
    }

    /// Whether any log is tiered.
    pub(crate) fn has_histories(&self) -> bool {
        !self.remote.histories.is_empty()
    }

    /// Marks a log as tiered under a new session, keeping what `known` says.
    pub(crate) fn open_history(&mut self, at: LogAt, known: History) {
        self.remote.sessions += 1;
        self.remote.histories.insert(at, History { session: self.remote.sessions, ..known });
    }

    /// The log is not tiered here any more.
    pub(crate) fn close_history(&mut self, at: LogAt) -> Option<History> {
        self.remote.holes.remove(&at);
        self.remote.histories.remove(&at)
    }

    /// Follows a change of the stream's tier. A trim that was requested before it is withdrawn.
    pub(crate) fn reset_history(&mut self, at: LogAt, read_only: bool) {
        let reset = |history: &mut History| (history.read_only, history.trim_to) = (read_only, Offset(0));
        self.remote.histories.entry(at).and_modify(reset);
    }

    /// Takes what the stream's settings say about its history.
    pub(crate) fn describe_history(&mut self, at: LogAt, stays_local: bool, salvaged: bool) {
        let describe =
            |history: &mut History| (history.stays_local, history.salvaged) = (stays_local, salvaged);
        self.remote.histories.entry(at).and_modify(describe);
    }

    /// Takes a newer manifest.
    pub(crate) fn set_summary(&mut self, at: LogAt, summary: Summary, holes: Holes) {
        if let Some(history) = self.remote.histories.get_mut(&at) {
            history.summary = Some(summary);
            self.remote.holes.insert(at, holes);
        }
    }

    /// The offsets of a log and its history that are known to have no record.
    pub fn holes(&self, at: LogAt) -> Cow<'_, Holes> {
        let Some(log) = self.log(at) else { return Cow::default() };
        let Some(history) = self.history(at) else { return Cow::Borrowed(log.holes()) };
        // A restored log skips the offsets of its history, and a repaired one may skip uploaded records. An older
        // manifest lists no holes, so it is preferred only if its holes add up.
        let exact = history.summary.filter(|summary| {
            summary.is_sparse || self.count_offloaded(at, Offset(0)..summary.end) == summary.records
        });
        let split = exact.map_or(log.start(), |summary| summary.end.max(log.start()));
        let remote = self.remote.holes.get(&at).into_iter().flat_map(|holes| holes.within(Offset(0)..split));
        Cow::Owned(remote.chain(log.holes().within(split..log.claimed_end())).collect())
    }

    /// An upper bound on the records in `offsets` that the store has.
    fn count_offloaded(&self, at: LogAt, offsets: Range<Offset>) -> u64 {
        let summary = self.history(at).and_then(|history| history.summary).unwrap_or_default();
        let listed = offsets.start.max(summary.start.unwrap_or(summary.end))..offsets.end.min(summary.end);
        self.remote.holes.get(&at).map_or(0, |holes| holes.count_records(listed))
    }

    /// An offset from which the object store has no record that the local log lacks.
    pub(crate) fn complete_from(&self, at: LogAt) -> Offset {
        let Some((log, history)) = self.log(at).zip(self.history(at)) else { return Offset(0) };
        let is_filled =
            |hole: &Range<Offset>| history.summary.is_none() || self.count_offloaded(at, hole.clone()) > 0;
        let holes = log.holes().within(log.start()..log.claimed_end()).filter(is_filled);
        holes.map(|hole| hole.end).fold(log.start(), Offset::max)
    }

    /// The first offset on this broker's disk.
    pub(crate) fn local_start(&self, at: LogAt) -> Offset {
        self.log(at).map_or(Offset(0), Log::start)
    }

    /// The first offset that clients can read. While the manifest is unknown this is 0, so that nobody skips history.
    pub fn start(&self, at: LogAt) -> Offset {
        match self.history(at).map(|history| history.summary) {
            Some(None) => Offset(0),
            Some(Some(Summary { start: Some(start), .. })) => start,
            _ => self.local_start(at),
        }
    }

    /// The offset that local retention must not pass.
    pub(super) fn offloaded_end(&self, at: LogAt) -> Offset {
        let Some(history) = self.history(at) else { return Offset(u64::MAX) };
        history.summary.filter(|summary| !summary.doubted).unwrap_or_default().end
    }

    /// Roughly the local bytes of a tiered log that its store lacks.
    pub(crate) fn upload_lag_bytes(&self, at: LogAt) -> Option<u64> {
        let (log, end) = (self.log(at)?, self.history(at)?.summary.unwrap_or_default().end);
        let part = |base: Offset, last: Offset, bytes: u64| {
            let (left, all) = (last.0.saturating_sub(end.max(base).0), last.0.saturating_sub(base.0).max(1));
            (u128::from(bytes.saturating_sub(BLOCK)) * u128::from(left) / u128::from(all)) as u64
        };
        let sealed = log.sealed().rev().take_while(|sealed| sealed.end.offset > end);
        let open = log.open().next().map(|open| part(open.base, log.claimed_end(), log.open_bytes()));
        Some(sealed.map(|sealed| part(sealed.base, sealed.end.offset, sealed.end.byte)).chain(open).sum())
    }

    /// Passes a read that fell below the local start on to the object store. Returns false if the log has none.
    pub(crate) fn divert(&mut self, read: ReadId) -> bool {
        self.divertible(read).is_some_and(|wanted| self.divert_below(read, self.local_start(wanted.at)))
    }

    /// Passes on a read that cannot get the offsets below `end` from the log. Returns false if the store lacks them too.
    pub(crate) fn divert_lost(&mut self, read: ReadId, end: Offset) -> bool {
        let Some(PageWanted { at, page, .. }) = self.divertible(read) else { return false };
        let uploaded = self.history(at).and_then(|history| history.summary).unwrap_or_default().end;
        self.count_offloaded(at, page.from..end) > 0 && self.divert_below(read, end.min(uploaded))
    }

    /// Whether it is still unknown if the object store has what the log cannot give this read.
    pub(crate) fn awaits_manifest(&self, read: ReadId) -> bool {
        let Some(PageWanted { at, page, .. }) = self.divertible(read) else { return false };
        // The tier thread compares the log with a manifest before it announces that manifest.
        self.history(at).is_some_and(|history| history.summary.is_none())
            && !matches!(page.reader, PageReader::Tier { .. })
    }

    /// Ends a page before the first gap that the store can fill. A repair leaves such gaps, also at the end of the log.
    pub(crate) fn check_page<'a>(&mut self, read: ReadId, batches: &'a [Batch]) -> Checked<'a> {
        // The copy of a segment keeps its gaps, because the log remembers them as holes.
        let wanted =
            self.divertible(read).filter(|wanted| !matches!(wanted.page.reader, PageReader::Rewrite(_)));
        let Some(PageWanted { at, page, .. }) = wanted else { return Checked::Local(batches) };
        let unknown = self.awaits_manifest(read);
        let salvaged = self.history(at).is_some_and(|history| history.salvaged);
        let may_be_filled = |batch: &Batch| {
            let head = batch.head();
            head.kind == BatchKind::Skip
                && (unknown && (salvaged || head.generation == Generation(0))
                    || self.count_offloaded(at, head.base.max(page.from)..head.end()) > 0)
        };
        let past_end = self.log(at).is_some_and(|log| log.durable_end() <= page.from);
        match batches.iter().position(may_be_filled) {
            Some(0) if self.divert_lost(read, batches[0].head().end()) => Checked::Diverted,
            Some(0) => Checked::Unknown,
            None if batches.is_empty() && past_end && self.divert_lost(read, Offset(u64::MAX)) => {
                Checked::Diverted
            }
            gap => Checked::Local(&batches[..gap.unwrap_or(batches.len())]),
        }
    }

    /// A read in flight, if the object store may respond to it.
    fn divertible(&self, read: ReadId) -> Option<PageWanted> {
        let wanted = self.reads.get(read.0 as usize).filter(|wanted| self.history(wanted.at).is_some())?;
        // Producers expire with the local log, so that publishing never depends on the store.
        let local = matches!(
            wanted.page.reader,
            PageReader::Numbers | PageReader::Standby(_) | PageReader::Scrub { .. }
        );
        (!local).then_some(*wanted)
    }

    fn divert_below(&mut self, read: ReadId, end: Offset) -> bool {
        let Some(PageWanted { at, page, what: Wanted::Batches { until, bytes_max, filter } }) =
            self.divertible(read)
        else {
            return false;
        };
        let (session, local_start) = (self.remote.histories[&at].session, self.local_start(at));
        let query = Query::Batches { from: page.from, until: until.min(end), local_start, bytes_max, filter };
        self.remote.waiting.push_back((page, session, query));
        self.take_read(read);
        true
    }

    /// Requests a snapshot from the object store if the local one may lack keys: followers forget what leaves their disk.
    pub(super) fn load_remote_snapshot(&mut self, at: LogAt, page: PageFor, kind: Kind) -> bool {
        let remote = kind == Kind::State && self.start(at) < self.local_start(at);
        let Some(&History { session, .. }) = self.history(at).filter(|_| remote) else { return false };
        self.remote.waiting.push_back((page, session, Query::State));
        true
    }

    /// The next read to send to the tier thread, which responds to each exactly once.
    pub(crate) fn poll_remote_read(&mut self) -> Option<RemoteRead> {
        let room = self.remote.reads.len() < REMOTE_READS_MAX;
        let (page, session, query) = self.remote.waiting.pop_front_if(|_| room)?;
        Some(RemoteRead { token: self.remote.reads.insert(page), session, query })
    }

    /// Who requested a remote read.
    pub(crate) fn take_remote_read(&mut self, token: usize) -> Option<PageFor> {
        self.remote.reads.try_remove(token)
    }
}
