//! What a core knows of the history that its logs have in object stores, and its reads of that history. Scope: part of [`Store`].
//! Invariants: no local record is removed before the store's manifest lists it or has dropped it; a read below the local start
//! is never reported as too old on this core's own authority; remote reads use no local read slot.
//! Not here: talking to the tier thread (`host::tier`), the stores (`tier`).

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use felix_logstore::engine::ReadId;
use felix_logstore::holes::Holes;
use felix_logstore::limits::BLOCK;
use felix_logstore::log::Log;
use felix_logstore::sidecar::Kind;
use felix_wire::id::Offset;
use slab::Slab;

use super::{LogAt, PageFor, PageReader, PageWanted, Store, Wanted};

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
}

/// Which batches a remote read wants. All but `All` return at most one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    All,
    /// The first with a record appended at or after this time.
    AppendedSince(u64),
    /// The first with such an event time.
    EventSince(u64),
    /// The same, but it may skip records that are older than a later one.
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

#[derive(Default)]
pub(super) struct Remote {
    pub histories: BTreeMap<LogAt, History>,
    /// What the manifests list.
    holes: BTreeMap<LogAt, Holes>,
    sessions: u64,
    pub reads: Slab<PageFor>,
    pub waiting: VecDeque<(PageFor, u64, Query)>,
}

impl Store {
    /// The history of a tiered log.
    pub fn history(&self, at: LogAt) -> Option<&History> {
        self.remote.histories.get(&at)
    }

    /// Marks a log as tiered under a new session, keeping what `known` says.
    pub fn open_history(&mut self, at: LogAt, known: History) {
        self.remote.sessions += 1;
        self.remote.histories.insert(at, History { session: self.remote.sessions, ..known });
    }

    /// The log is not tiered here any more.
    pub fn close_history(&mut self, at: LogAt) -> Option<History> {
        self.remote.holes.remove(&at);
        self.remote.histories.remove(&at)
    }

    /// Follows a change of the stream's tier. A trim that was requested before it is withdrawn.
    pub fn reset_history(&mut self, at: LogAt, read_only: bool) {
        let reset = |history: &mut History| (history.read_only, history.trim_to) = (read_only, Offset(0));
        self.remote.histories.entry(at).and_modify(reset);
    }

    /// Takes a newer manifest.
    pub fn set_summary(&mut self, at: LogAt, summary: Summary, holes: Holes) {
        if let Some(history) = self.remote.histories.get_mut(&at) {
            history.summary = Some(summary);
            self.remote.holes.insert(at, holes);
        }
    }

    /// The offsets of a log and its history that are known to have no record.
    pub fn holes(&self, at: LogAt) -> Cow<'_, Holes> {
        let Some(log) = self.log(at) else { return Cow::default() };
        if self.history(at).is_none() {
            return Cow::Borrowed(log.holes());
        }
        // A restored log skips the offsets of its history, so its own holes count only from its start.
        let remote =
            self.remote.holes.get(&at).into_iter().flat_map(|holes| holes.within(Offset(0)..log.start()));
        Cow::Owned(remote.chain(log.holes().within(log.start()..log.claimed_end())).collect())
    }

    /// The first offset on this broker's disk.
    pub fn local_start(&self, at: LogAt) -> Offset {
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
    pub fn upload_lag_bytes(&self, at: LogAt) -> Option<u64> {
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
    pub fn divert(&mut self, read: ReadId) -> bool {
        let Some(&PageWanted { at, page, what: Wanted::Batches { until, bytes_max, filter } }) =
            self.reads.get(read.0 as usize)
        else {
            return false;
        };
        // Producers expire with the local log, so that publishing never depends on the store.
        let local = matches!(page.reader, PageReader::Numbers | PageReader::Standby(_) | PageReader::Scrub);
        let Some(&History { session, .. }) = self.history(at).filter(|_| !local) else { return false };
        let local_start = self.local_start(at);
        let query =
            Query::Batches { from: page.from, until: until.min(local_start), local_start, bytes_max, filter };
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
    pub fn poll_remote_read(&mut self) -> Option<RemoteRead> {
        let room = self.remote.reads.len() < REMOTE_READS_MAX;
        let (page, session, query) = self.remote.waiting.pop_front_if(|_| room)?;
        Some(RemoteRead { token: self.remote.reads.insert(page), session, query })
    }

    /// Who requested a remote read.
    pub fn take_remote_read(&mut self, token: usize) -> Option<PageFor> {
        self.remote.reads.try_remove(token)
    }
}
