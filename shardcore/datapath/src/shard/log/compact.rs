//! Log support for compaction: measuring the log, appending copies, trimming its start, and sizing segments to its live
//! data. Scope: part of [`ShardLog`].
//! Invariants: only whole segments are removed; requests that wait for room take priority over copies; one trim runs at
//! a time.
//! Not here: choosing what to copy (`projection`), pacing (`maintenance::state_compaction`).

use std::num::NonZeroU32;

use felix_logstore::id::Fsync;
use felix_logstore::log::AppendMeta;
use felix_logstore::record::BatchKind;
use felix_wire::id::Offset;

use super::ShardLog;
use crate::id::LogRole;
use crate::projection::cache::compact::{LogShape, may_have};
use crate::shard::ShardCx;

/// A log up to this many bytes is not compacted.
pub(crate) const LOG_BYTES_MIN: u64 = 1 << 20;
/// A segment is sized to one part in this many of the log's live bytes, so that each removal is small.
const SEGMENTS_PER_LIVE: u64 = 8;
/// The most bytes in a batch of copies, unless one copy is larger, so that copies fit small segments.
pub(crate) const COPY_BATCH_BYTES: usize = 64 << 10;

/// The result of a compaction step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactionProgress {
    /// Nothing to do until the log grows.
    Done,
    /// Waiting for a page, a sync or room.
    Waits,
    /// There is more to do. The next step is paced as if this one had moved `bytes`.
    Moved { bytes: u64 },
}

/// Compaction totals since they were last taken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CompactionMetrics {
    pub copied_bytes: u64,
    pub segments: u64,
}

/// A log's compaction state.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// A new start is being made durable.
    moves_start: bool,
    /// A decaying maximum of the bytes appended between two calls of `look`.
    lately_bytes: u64,
    totals: CompactionMetrics,
}

impl ShardLog {
    /// The log's shape, or `None` if it cannot be compacted now. With `whole`, all sealed segments are removed at once;
    /// otherwise only the oldest.
    pub(crate) fn shape(&self, whole: bool, cx: &ShardCx<'_>) -> Option<LogShape> {
        if self.stopped || self.compaction.moves_start || self.is_replaying() {
            return None;
        }
        let log = self.stored(cx)?;
        let start = log.start();
        let (mut bytes, mut sealed_end) = (log.open_bytes(), None);
        // A watch that has seen the last record of a segment resumes right after it, even if a hole follows.
        let end_of = |end| if self.role == LogRole::Cache { log.holes().records_end(end) } else { end };
        for sealed in log.sealed().filter(|sealed| end_of(sealed.end.offset) > start) {
            bytes += sealed.end.byte;
            if whole || sealed_end.is_none() {
                sealed_end = Some(end_of(sealed.end.offset));
            }
        }
        Some(LogShape { start, sealed_end, bytes, durable_end: log.durable_end() })
    }

    /// Sizes segments for a log with `live_bytes` in use, and returns whether it may need compaction. Call it
    /// periodically.
    pub fn look(&mut self, live_bytes: u64, cx: &mut ShardCx<'_>) -> bool {
        let appended = self.take_appended_bytes();
        self.compaction.lately_bytes = appended.max(self.compaction.lately_bytes / 2);
        let Some(shape) = self.shape(false, cx) else { return false };
        let fits = (live_bytes / SEGMENTS_PER_LIVE).max(self.compaction.lately_bytes);
        cx.logs_mut().fit_segments(self.at, fits);
        let too_long = shape.bytes > may_have(live_bytes, LOG_BYTES_MIN);
        if too_long && shape.sealed_end.is_none() {
            cx.logs_mut().roll_large(self.at);
        }
        too_long
    }

    /// Appends one or more copies as a single batch and returns its first offset. Returns `None` if there is no room or
    /// requests are waiting for room.
    pub(crate) fn append_copies(&mut self, records: &[Vec<u8>], cx: &mut ShardCx<'_>) -> Option<Offset> {
        if self.is_backed_up() {
            return None;
        }
        let meta = self.meta(None, cx);
        let engine = self.engine(cx).ok()?;
        let bytes = records.iter().map(Vec::len).sum();
        let count = u32::try_from(records.len()).ok().and_then(NonZeroU32::new)?;
        let claim = engine.claim_freeing(self.at.log, BatchKind::Data, count, bytes).ok()?;
        let base = claim.base();

        let records = records.iter().map(|record| (meta.timestamp_ms, &record[..]));
        let batch = engine.append(self.at.log, claim, meta, records);
        assert!(batch.is_some(), "a log that gave a claim is there for its append");
        self.compaction.totals.copied_bytes += bytes as u64;
        Some(base)
    }

    /// Appends a state batch, even if the disk is nearly full, and returns its offset. Without a time, it does not delay
    /// retention.
    pub(crate) fn append_state(&mut self, record: &[u8], cx: &mut ShardCx<'_>) -> Option<Offset> {
        let (log, meta) = (self.at.log, AppendMeta { timestamp_ms: 0, ..self.meta(None, cx) });
        let engine = self.engine(cx).ok()?;
        let claim = engine.claim_freeing(log, BatchKind::State, NonZeroU32::MIN, record.len()).ok()?;
        let batch = engine.append(log, claim, meta, std::iter::once((0, record)))?;
        self.count_appended(batch.bytes().len(), cx);
        Some(batch.head().base)
    }

    /// Requests that settled records become durable. A periodically synced log is synced early only if it is far too
    /// long.
    pub fn hurry(&self, haste: u64, cx: &mut ShardCx<'_>) {
        let Some(engine) = cx.logs_mut().engine(self.at) else { return };
        let policy = engine.log(self.at.log).map(|log| log.config().policy);
        if haste > 1 || policy != Some(Fsync::Periodic) {
            engine.make_durable(self.at.log);
        }
    }

    /// Starts trimming the log to `start`. [`Self::start_moved`] reports completion.
    pub fn trim(&mut self, start: Offset, cx: &mut ShardCx<'_>) {
        let Some(log) = self.stored(cx) else { return };
        assert!(!self.compaction.moves_start, "one trim runs at a time");
        debug_assert!(
            start <= log.durable_end(),
            "compaction removes only sealed segments, which are durable"
        );
        let goes = (log.start().0 + 1)..(start.0 + 1);
        let segments = log.sealed().filter(|sealed| goes.contains(&sealed.end.offset.0)).count();
        self.compaction.totals.segments += segments as u64;
        self.compaction.moves_start = true;
        cx.logs_mut().move_start(self.at, start);
    }

    /// Records that the trim has completed.
    pub(crate) fn start_moved(&mut self) {
        self.compaction.moves_start = false;
    }

    /// Compaction totals since the last call.
    pub(crate) fn take_compaction_metrics(&mut self) -> CompactionMetrics {
        std::mem::take(&mut self.compaction.totals)
    }
}
