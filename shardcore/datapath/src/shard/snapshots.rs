//! Loads a durable shard's producers, and decides when their snapshot is due. Sans-io. Scope: one per shard.
//! Owns: the snapshot's backlog, which is the bytes of the log that a restart would replay after it.
//! Invariants: loading starts with the snapshot and replays the rest; without a usable snapshot it replays the whole log.
//! Not here: the files (`felix_logstore::sidecar`), their contents (`producers`), pacing a core and the snapshots of keys
//! (`maintenance::snapshots`).
//!
//! A shard with at least 128 KiB of new records saves a snapshot after 2 seconds or 32 MiB, and at shutdown. Large snapshots
//! are saved less often, and a core saves at most 40 per second. No snapshot is kept that would exceed a third of its log.

use std::time::Duration;

use felix_logstore::engine::Snapshot;
use felix_logstore::record::{Batch, BatchKind};
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::producers::Decision;
use super::{Shard, ShardCx};
use crate::logs::loader::PAGE_BYTES;
use crate::logs::{Logs, PageFor, PageLoss, PageReader};

/// A smaller backlog is replayed about as fast as a snapshot is loaded.
pub(crate) const BACKLOG_BYTES_MIN: u64 = 128 << 10;
/// A backlog is saved when it reaches this size, or after [`BACKLOG_AGE_MAX`].
const BACKLOG_BYTES_MAX: u64 = 32 << 20;
const BACKLOG_AGE_MAX: Duration = Duration::from_secs(2);
/// While serving, the backlog must be this many times the size of the last snapshot, which bounds the extra writes.
const BACKLOG_PER_SNAPSHOT_BYTE: u64 = 32;

/// The snapshot schedule of one shard's producers.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    pub backlog: Backlog,
    /// A snapshot that waits for its commit, because a replica may have to truncate what it covers.
    uncommitted: Option<Snapshot>,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    bytes: u64,
    snapshot_bytes: u64,
    /// When it became large enough to save.
    since: Option<Tick>,
}

impl Backlog {
    pub(crate) fn after(snapshot: Option<&Snapshot>) -> Backlog {
        Backlog {
            snapshot_bytes: snapshot.map_or(0, |snapshot| snapshot.body.len() as u64),
            ..Backlog::default()
        }
    }

    pub(crate) fn replayed(&mut self, batches: &[Batch]) {
        self.bytes += batches.iter().map(|batch| batch.bytes().len() as u64).sum::<u64>();
    }

    pub(crate) fn is_due(&mut self, now: Option<Tick>) -> bool {
        let Some(now) = now else { return self.bytes >= BACKLOG_BYTES_MIN.max(self.snapshot_bytes) };
        self.bytes >= BACKLOG_BYTES_MIN.max(self.snapshot_bytes * BACKLOG_PER_SNAPSHOT_BYTE)
            && (self.bytes >= BACKLOG_BYTES_MAX || now >= *self.since.get_or_insert(now) + BACKLOG_AGE_MAX)
    }
}

impl Shard {
    /// Starts loading the producers of a shard that was just opened.
    pub fn load(&mut self, cx: &mut ShardCx<'_>) {
        self.producers.skip_to(self.locally_readable(cx).start);
        if let Some(Decision::Read) = self.producers.load(cx.now, self.locally_readable(cx)) {
            self.request_snapshot(Kind::Producers, cx);
        }
    }

    /// Whether idempotent publishes would have to wait.
    pub(crate) fn is_loading(&self) -> bool {
        self.producers.is_loading()
    }

    /// Holds back the sender of a write until the producers are loaded, and restarts a load that failed.
    pub(super) fn wait_for_producers(&mut self, decision: &Decision, cx: &mut ShardCx<'_>) {
        if let Some(log) = &mut self.log {
            log.set_full(true);
        }
        if matches!(decision, Decision::Read) {
            self.request_snapshot(Kind::Producers, cx);
        }
    }

    pub(super) fn request_snapshot(&self, kind: Kind, cx: &mut ShardCx<'_>) {
        let reader = if kind == Kind::State { PageReader::State } else { PageReader::Numbers };
        if let Some(log) = &self.log {
            log.load_snapshot(reader, kind, cx);
        }
    }

    /// Takes a requested snapshot, or `None` if there is no usable one. Afterwards `flush` must run.
    pub(crate) fn snapshot_loaded(
        &mut self,
        page: PageFor,
        snapshot: Option<&Snapshot>,
        cx: &mut ShardCx<'_>,
    ) {
        if matches!(page.reader, PageReader::State) {
            return self.restore_state(page, snapshot, cx);
        }
        snapshot.inspect(|snapshot| self.plain.restore(&snapshot.trailer));
        self.snapshots.backlog = Backlog::after(snapshot);
        self.producers.restore(snapshot, self.locally_readable(cx).start);
        self.replay_producers(cx);
    }

    /// Takes a page that was read to load the producers. Afterwards `flush` must run.
    pub(crate) fn producers_page(
        &mut self,
        from: Offset,
        read: Result<&[Batch], PageLoss>,
        cx: &mut ShardCx<'_>,
    ) {
        let batches = read.unwrap_or_default();
        self.snapshots.backlog.replayed(batches);
        self.plain.replayed(from, batches);
        self.has_commits |= batches.iter().any(|batch| batch.head().kind == BatchKind::Commit);
        self.producers.take_page(read, cx.now);
        self.replay_producers(cx);
    }

    /// Reads the next page or, if the load has ended, resumes the writes that waited.
    fn replay_producers(&mut self, cx: &mut ShardCx<'_>) {
        match self.producers.next_page() {
            Some(offsets) => self.read_page(PageReader::Numbers, offsets, PAGE_BYTES, cx),
            None => {
                self.tail_loaded(cx);
                self.log_has_room(cx);
            }
        }
    }

    /// The backlog in bytes, if a snapshot of the producers is due at `now`. `None` for `now` means at shutdown.
    pub(crate) fn snapshot_due(&mut self, now: Option<Tick>, logs: &mut Logs) -> Option<u64> {
        let log = self.log.as_mut().filter(|log| !log.is_stopped())?;
        let (at, backlog) = (log.at(), &mut self.snapshots.backlog);
        backlog.bytes += log.take_appended_bytes();
        // Replacing a snapshot that waits for a flush could postpone it forever.
        let due = self.producers.is_loaded()
            && backlog.is_due(now)
            && (now.is_none() || !logs.engine(at)?.is_saving_snapshot(at.log, Kind::Producers));
        due.then_some(backlog.bytes)
    }

    /// Hands a snapshot of the producers to the log, which writes it in the background.
    pub(crate) fn save_snapshot(&mut self, logs: &mut Logs) {
        let Some((at, log)) = self.log().and_then(|at| Some((at, logs.log(at)?))) else { return };
        let snapshot = if log.is_replicated() {
            // Ending at the last record tells a standby where the records end.
            let end = if self.claimed.is_empty() {
                self.records_end()
            } else {
                self.snapshot_end(log.claimed_end())
            };
            let snapshot = self.snapshots.uncommitted.take().or_else(|| self.producers.snapshot(end));
            self.snapshots.uncommitted = snapshot;
            self.snapshots.uncommitted.take_if(|snapshot| snapshot.end <= self.ring.end())
        } else {
            self.producers.snapshot(self.snapshot_end(log.claimed_end()))
        };
        if let Some((mut snapshot, engine)) = snapshot.zip(logs.engine(at)) {
            snapshot.trailer = self.plain.encode(snapshot.end).into();
            self.snapshots.backlog = Backlog::after(Some(&snapshot));
            engine.save_snapshot(at.log, Kind::Producers, snapshot);
        }
    }
}
