//! Queues and starts the reads of a core's logs, and remembers whom each is for. Scope: part of [`Logs`].
//! Invariants: a volume has a bounded number of reads in flight. A read that is parked, to wait for another replica's copy
//! of a damaged range, holds no slot, so it delays neither other logs nor the pages that peers borrow.

use felix_logstore::engine::{NextPart, ReadId};
use felix_logstore::sidecar::Kind;
use felix_wire::id::{CoreId, Offset};

use super::history::Filter;
use super::{LogAt, Logs, READS_MAX};
use crate::id::{LogRole, ShardId, SubToken};
use crate::projection::cache::watch::WatchId;

/// Identifies the reader of a page.
#[derive(Clone, Copy, Debug)]
pub struct PageFor {
    pub shard: ShardId,
    pub reader: PageReader,
    pub from: Offset,
    /// The machine's instance number, so that it never takes a page that an earlier instance requested.
    pub instance: u64,
}

/// What a page is read for.
#[derive(Clone, Copy, Debug)]
pub enum PageReader {
    /// A subscription that lags its feed.
    Subscription { to: CoreId, token: SubToken },
    /// The shard, to load its producer state.
    Numbers,
    /// A machine that is being rebuilt from its log.
    Replay(LogRole),
    /// A request that needs the value of a cache key.
    Value { slot: usize },
    /// Compaction, which copies the page's live values to the end of the log.
    Compact,
    /// A consumer group's poll, or read-ahead if `slot` is `None`.
    Poll { slot: Option<usize> },
    /// A watch of a cache, up to `until`.
    Watch { watch: WatchId, until: Offset },
    /// A request about the records of a shard.
    Request { slot: usize },
    /// The commit state, which is being rebuilt from the log.
    State,
    /// The shard, for the values of commit state that it must keep.
    Values,
    /// A follower's projection of this log.
    Standby(LogAt),
    /// The search for damage.
    Scrub { volume: u16 },
    /// A member that cannot read these offsets from its own log.
    Loan { slot: usize },
    /// The copy that replaces a damaged segment of this log.
    Rewrite(LogAt),
    /// The pass over a compacted stream's log on this volume.
    Cleaner { volume: u16 },
    /// An upload or a backup.
    Tier { token: u64 },
}

#[derive(Clone, Copy)]
pub(super) struct PageWanted {
    pub at: LogAt,
    pub page: PageFor,
    pub what: Wanted,
}

#[derive(Clone, Copy)]
pub(super) enum Wanted {
    Batches { until: Offset, bytes_max: usize, filter: Filter },
    Snapshot(Kind),
    Part(NextPart),
}

/// A read of batches that has given up its slot.
#[derive(Clone, Copy)]
pub(crate) struct ParkedRead {
    pub page: PageFor,
    pub until: Offset,
    pub bytes_max: usize,
    filter: Filter,
}

impl Logs {
    /// Reads a page of the settled records below `until`. An event delivers the result.
    pub fn read(&mut self, at: LogAt, page: PageFor, until: Offset, bytes_max: usize) {
        let what = Wanted::Batches { until, bytes_max, filter: Filter::All };
        self.waiting.push_back(PageWanted { at, page, what });
        self.start_reads();
    }

    /// Like `read`, but ahead of the waiting reads, because its reader holds earlier pages until it is done.
    pub(crate) fn read_first(&mut self, at: LogAt, page: PageFor, until: Offset, bytes_max: usize) {
        let what = Wanted::Batches { until, bytes_max, filter: Filter::All };
        self.waiting.push_front(PageWanted { at, page, what });
        self.start_reads();
    }

    /// Finds the first matching batch below `until`, which must not exceed the local start. An empty page means none.
    pub fn search(&mut self, at: LogAt, page: PageFor, until: Offset, filter: Filter) {
        let what = Wanted::Batches { until, bytes_max: 1, filter };
        self.waiting.push_back(PageWanted { at, page, what });
        self.start_reads();
    }

    /// Loads a log's snapshot. It counts as a read, and an event delivers the result.
    pub(crate) fn load_snapshot(&mut self, at: LogAt, page: PageFor, kind: Kind) {
        if !self.load_remote_snapshot(at, page, kind) {
            self.load_local_snapshot(at, page, kind);
        }
    }

    /// Like `load_snapshot`, without trying an object store.
    pub(crate) fn load_local_snapshot(&mut self, at: LogAt, page: PageFor, kind: Kind) {
        self.waiting.push_back(PageWanted { at, page, what: Wanted::Snapshot(kind) });
        self.start_reads();
    }

    /// Loads a later part of a snapshot.
    pub(crate) fn load_part(&mut self, at: LogAt, page: PageFor, next: NextPart) {
        self.waiting.push_back(PageWanted { at, page, what: Wanted::Part(next) });
        self.start_reads();
    }

    pub(super) fn start_reads(&mut self) {
        while self.reads.len() < READS_MAX * self.engines.len().max(1)
            && let Some(next) = self.next_read()
            && let Some(wanted @ PageWanted { at, page, what }) = self.waiting.remove(next)
        {
            let read = ReadId(self.reads.insert(wanted) as u64);
            if let Some(engine) = self.engines.get_mut(usize::from(at.volume)) {
                match what {
                    Wanted::Batches { until, bytes_max, .. } => {
                        engine.read(read, at.log, page.from, until, bytes_max)
                    }
                    Wanted::Snapshot(kind) => engine.load_snapshot(read, at.log, kind),
                    Wanted::Part(next) => engine.load_part(read, at.log, next),
                }
                self.poll_due = true;
            }
        }
    }

    /// The first waiting read whose volume can take one more.
    fn next_read(&self) -> Option<usize> {
        if self.reads.len() < READS_MAX {
            return Some(0);
        }
        let mut running = vec![0; self.engines.len()];
        let volumes = self.reads.iter().map(|(_, wanted)| usize::from(wanted.at.volume));
        volumes.for_each(|volume| running.get_mut(volume).into_iter().for_each(|count| *count += 1));
        let has_room = |volume: u16| running.get(usize::from(volume)).is_none_or(|count| *count < READS_MAX);
        self.waiting.iter().position(|wanted| has_room(wanted.at.volume))
    }

    /// Whether a page is being read for the shard.
    pub fn is_reading(&self, shard: ShardId) -> bool {
        let local =
            self.reads.iter().map(|(_, wanted)| wanted).chain(&self.waiting).map(|wanted| &wanted.page);
        let remote = self.remote.reads.iter().map(|(_, page)| page);
        local
            .chain(remote)
            .chain(self.remote.waiting.iter().map(|(page, ..)| page))
            .any(|page| page.shard == shard)
    }

    /// Completes a read and returns its reader.
    pub(crate) fn take_read(&mut self, read: ReadId) -> Option<PageFor> {
        let page = self.reads.try_remove(usize::try_from(read.0).ok()?)?.page;
        self.start_reads();
        Some(page)
    }

    /// What a read in flight is for, unless replication started it.
    pub(crate) fn reader_of(&self, read: ReadId) -> Option<PageReader> {
        Some(self.reads.get(read.0 as usize)?.page.reader)
    }

    /// Frees the slot of a read that has failed. Returns `None` if replication started the read.
    pub(crate) fn park_read(&mut self, read: ReadId) -> Option<ParkedRead> {
        let Wanted::Batches { until, bytes_max, filter } = self.reads.get(read.0 as usize)?.what else {
            return None;
        };
        Some(ParkedRead { page: self.take_read(read)?, until, bytes_max, filter })
    }

    /// Gives a parked read a new id. The caller must complete it at once.
    pub(crate) fn resume_read(&mut self, at: LogAt, parked: ParkedRead) -> ReadId {
        let ParkedRead { page, until, bytes_max, filter } = parked;
        let what = Wanted::Batches { until, bytes_max, filter };
        ReadId(self.reads.insert(PageWanted { at, page, what }) as u64)
    }
}
