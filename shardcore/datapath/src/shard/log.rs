//! The one log client of streams, caches, counters and groups. Sans-io. Scope: one per machine and log.
//! Owns: the commit offset, replies that wait for it, requests that wait for room, and the loader of its machine.
//! Invariants: a reply leaves only after a [`Committed`] covers everything that it reports.
//! Not here: what counts as committed (`logs::commit`), what records mean (`projection`), the bytes (`felix_logstore`).

pub(crate) mod compact;
mod pending;
mod replay;

use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;

use felix_logstore::engine::Engine;
use felix_logstore::log::{AppendMeta, ClaimError, Log};
use felix_logstore::record::{Batch, BatchKind};
use felix_logstore::sidecar::Kind;
use felix_wire::client::Records;
use felix_wire::id::{Offset, ProducerId, Sequence};

use super::ShardCx;
use super::instance::Instance;
use crate::id::LogRole;
use crate::logs::loader::Loader;
use crate::logs::{LogAt, Logs, NotWritten, PageReader};
use crate::projection::producer::{Digest, IdempotentBatch};
use pending::Pending;

pub(crate) use crate::logs::commit::Committed;
pub(crate) use pending::Failure;
pub(crate) use pending::{Timeouts, Writer};

/// Why an append claimed no offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoClaim {
    /// There is no room for now; the log reports when there is.
    Full,
    /// The log has left this core.
    Gone,
    Refused(NotWritten),
}

/// Describes a batch to append.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchInfo {
    pub kind: BatchKind,
    pub count: usize,
    pub payload_bytes: usize,
    pub producer: Option<(ProducerId, Sequence)>,
    /// The records carry metadata.
    pub annotated: bool,
}

/// A state machine's handle to one log: appends to it, replays it, and holds replies until they are committed.
#[derive(Debug)]
pub struct ShardLog {
    shard: Instance,
    role: LogRole,
    at: LogAt,
    committed_end: Offset,
    pending: Pending,
    /// The machine holds the projection itself, so that requests reach it directly.
    loader: Loader<()>,
    /// Why the machine cannot be rebuilt from this log.
    broken: Option<Arc<str>>,
    full: bool,
    stopped: bool,
    /// Bytes appended since compaction or the snapshot schedule last collected them.
    appended_bytes: u64,
    compaction: compact::Compaction,
}

impl ShardLog {
    /// A client of `log`, which must have nothing in flight. All logs but a stream's records start by replaying.
    pub fn open(shard: Instance, role: LogRole, at: LogAt, log: &Log, committed: Committed) -> ShardLog {
        assert!(log.is_settled(), "a machine opens only over a log with nothing in flight");
        ShardLog {
            shard,
            role,
            at,
            committed_end: committed.end,
            pending: Pending::default(),
            loader: replay::begin(role, log, committed),
            broken: None,
            full: false,
            stopped: log.stopped().is_some(),
            appended_bytes: 0,
            compaction: compact::Compaction::default(),
        }
    }

    /// The machine that the log belongs to.
    pub(crate) fn instance(&self) -> Instance {
        self.shard
    }

    /// Where the log is open.
    pub fn at(&self) -> LogAt {
        self.at
    }

    /// Follows the log to another engine.
    pub fn relocate(&mut self, to: &impl Fn(LogAt) -> LogAt) {
        self.at = to(self.at);
    }

    /// The first offset that can be read.
    pub fn start(&self, logs: &Logs) -> Offset {
        logs.start(self.at)
    }

    /// The state of the log in its engine, unless it has left this core.
    pub(super) fn stored<'c>(&self, cx: &'c ShardCx<'_>) -> Option<&'c Log> {
        cx.logs().log(self.at)
    }

    /// One past the last committed offset.
    pub(crate) fn committed_end(&self) -> Offset {
        self.committed_end
    }

    /// The offset that the next record gets.
    pub fn next(&self, logs: &Logs) -> Offset {
        logs.log(self.at).map_or(Offset(0), |log| log.skips_to().unwrap_or(log.claimed_end()))
    }

    /// Whether the log is read-only until the next start.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Whether writes must wait.
    pub(crate) fn is_full(&self) -> bool {
        self.full
    }

    /// Holds writes back, or lets them continue.
    pub(crate) fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    /// Bytes appended since the last call.
    pub(crate) fn take_appended_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.appended_bytes)
    }

    /// Starts reading a page of `range`.
    pub fn read(&self, reader: PageReader, range: Range<Offset>, bytes_max: usize, cx: &mut ShardCx<'_>) {
        cx.logs_mut().read(self.at, self.shard.page(reader, range.start), range.end, bytes_max);
    }

    /// Starts reading a snapshot, or its first part.
    pub(crate) fn load_snapshot(&self, reader: PageReader, kind: Kind, cx: &mut ShardCx<'_>) {
        cx.logs_mut().load_snapshot(self.at, self.shard.page(reader, Offset(0)), kind);
    }

    /// Appends a record and returns its offset. Unless it names a producer, other records may share its batch.
    ///
    /// # Errors
    /// Nothing was appended.
    pub fn append(
        &mut self,
        producer: Option<(ProducerId, Sequence)>,
        record: &[u8],
        cx: &mut ShardCx<'_>,
    ) -> Result<Offset, NoClaim> {
        self.append_shared(self.meta(producer, cx), record, cx)
    }

    /// Like `append`, for the encoding of a record with metadata.
    ///
    /// # Errors
    /// Nothing was appended.
    pub(crate) fn append_annotated(
        &mut self,
        producer: Option<(ProducerId, Sequence)>,
        entry: &[u8],
        cx: &mut ShardCx<'_>,
    ) -> Result<Offset, NoClaim> {
        self.append_shared(AppendMeta { annotated: true, ..self.meta(producer, cx) }, entry, cx)
    }

    #[inline]
    fn append_shared(
        &mut self,
        meta: AppendMeta,
        record: &[u8],
        cx: &mut ShardCx<'_>,
    ) -> Result<Offset, NoClaim> {
        let log = self.at.log;
        let offset = self.engine(cx)?.write(log, meta, record).map_err(|why| self.no_claim(why, cx))?;
        self.count_appended(record.len(), cx);
        Ok(offset)
    }

    /// Appends one or more records as a batch of their own.
    ///
    /// # Errors
    /// Nothing was appended.
    pub(crate) fn append_batch<'r>(
        &mut self,
        batch: BatchInfo,
        records: impl Iterator<Item = &'r [u8]>,
        cx: &mut ShardCx<'_>,
    ) -> Result<Batch, NoClaim> {
        let count = u32::try_from(batch.count).ok().and_then(NonZeroU32::new);
        let count = count.ok_or(NoClaim::Refused(NotWritten::TooLarge))?;
        let (log, meta) =
            (self.at.log, AppendMeta { annotated: batch.annotated, ..self.meta(batch.producer, cx) });
        let engine = self.engine(cx)?;
        let claim = match engine.claim(log, batch.kind, count, batch.payload_bytes) {
            Ok(claim) => claim,
            Err(why) => return Err(self.no_claim(why, cx)),
        };
        let appended = engine.append(log, claim, meta, records.map(|record| (meta.timestamp_ms, record)));
        let batch = appended.expect("a log that granted a claim takes its append");
        self.count_appended(batch.bytes().len(), cx);
        Ok(batch)
    }

    /// Appends `records` as a packed batch. It may take over their buffer, which leaves them empty.
    ///
    /// # Errors
    /// Nothing was appended, and the records are unchanged.
    pub(crate) fn append_packed(
        &mut self,
        producer: Option<(ProducerId, Sequence)>,
        records: &mut Records,
        cx: &mut ShardCx<'_>,
    ) -> Result<Batch, NoClaim> {
        let (log, meta) = (self.at.log, self.meta(producer, cx));
        let digest = |records: &Records, checksum| {
            let digest = || Digest::of_run(records, checksum);
            producer.map_or(0, |producer| IdempotentBatch::new(producer, NonZeroU32::MIN, digest).digest.0)
        };
        let batch = self
            .engine(cx)?
            .write_packed(log, meta, records, digest)
            .map_err(|why| self.no_claim(why, cx))?;
        self.count_appended(batch.bytes().len(), cx);
        Ok(batch)
    }

    fn meta(&self, producer: Option<(ProducerId, Sequence)>, cx: &ShardCx<'_>) -> AppendMeta {
        AppendMeta { generation: self.shard.generation, timestamp_ms: cx.unix_ms, producer, annotated: false }
    }

    /// The engine to append to.
    fn engine<'c>(&self, cx: &'c mut ShardCx<'_>) -> Result<&'c mut Engine, NoClaim> {
        if self.stopped {
            return Err(NoClaim::Refused(NotWritten::Stopped { volume: self.at.volume }));
        }
        debug_assert!(!self.is_replaying(), "a machine appends only after it has replayed its log");
        cx.logs_mut().engine(self.at).ok_or(NoClaim::Gone)
    }

    fn count_appended(&mut self, bytes: usize, cx: &mut ShardCx<'_>) {
        self.appended_bytes += bytes as u64;
        cx.logs_mut().note_batch(bytes);
    }

    fn no_claim(&mut self, why: ClaimError, cx: &ShardCx<'_>) -> NoClaim {
        let (logs, volume) = (cx.logs(), self.at.volume);
        match why {
            ClaimError::Unknown => NoClaim::Gone,
            ClaimError::NoRoom => {
                self.full = true;
                NoClaim::Full
            }
            ClaimError::NoSpace if logs.is_held_back(self.at) => {
                NoClaim::Refused(NotWritten::HeldBack { volume })
            }
            ClaimError::NoSpace if logs.has_full_replicas(self.at) => {
                NoClaim::Refused(NotWritten::ReplicasFull)
            }
            ClaimError::NoSpace => NoClaim::Refused(logs.why_no_space(volume)),
            ClaimError::Stopped(_) => NoClaim::Refused(NotWritten::Stopped { volume }),
            ClaimError::TooLarge => NoClaim::Refused(NotWritten::TooLarge),
        }
    }
}
