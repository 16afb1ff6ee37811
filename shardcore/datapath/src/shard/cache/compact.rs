//! Compacts the logs of a cache and its counters. Scope: part of [`CacheShard`].
//! Invariants: no claimed write has overwritten a value that is copied; a page whose copies find no room is read again.
//! Not here: choosing what to copy (`projection`), pacing (`maintenance::state_compaction`).

use felix_logstore::limits::BATCH_RECORDS_MAX;
use felix_logstore::record::Batch;
use felix_wire::id::Offset;

use super::CacheShard;
use crate::id::LogRole;
use crate::logs::{PageLoss, PageReader};
use crate::projection::cache::compact::{CompactStep, LogShape};
use crate::projection::counter::CounterStep;
use crate::shard::ShardCx;
use crate::shard::log::compact::{COPY_BATCH_BYTES, CompactionMetrics, CompactionProgress, LOG_BYTES_MIN};

/// Log bytes per record in addition to its payload.
const RECORD_OVERHEAD_BYTES: u64 = 12;

impl CacheShard {
    /// Returns the logs that may need compaction. Call it periodically.
    pub(crate) fn look_at_logs(&mut self, cx: &mut ShardCx<'_>) -> [Option<LogRole>; 2] {
        let (cache_bytes, counter_bytes) = (self.cache.live_bytes(), self.counters.live_bytes());
        let serves = self.broken().is_none() && !self.is_replaying();
        let Some([cache, counters]) = self.logs.as_mut().filter(|_| serves) else {
            return [None; 2];
        };
        let cache = cache.look(cache_bytes, cx).then_some(LogRole::Cache);
        [cache, counters.look(counter_bytes, cx).then_some(LogRole::Counters)]
    }

    /// Runs one compaction step.
    pub fn compact(&mut self, role: LogRole, cx: &mut ShardCx<'_>) -> CompactionProgress {
        if self.broken().is_some() {
            return CompactionProgress::Done;
        }
        if self.is_role_replaying(role) {
            return CompactionProgress::Waits;
        }
        let whole = role == LogRole::Counters;
        let Some(log) = self.log_mut(role) else { return CompactionProgress::Done };
        let Some(shape) = log.shape(whole, cx) else { return CompactionProgress::Waits };
        match role {
            LogRole::Counters => self.compact_counters(shape, cx),
            LogRole::Cache | LogRole::Records | LogRole::Groups => self.compact_cache(shape, cx),
        }
    }

    fn compact_cache(&mut self, shape: LogShape, cx: &mut ShardCx<'_>) -> CompactionProgress {
        let haste = shape.haste(self.cache.live_bytes(), LOG_BYTES_MIN);
        let step = self.cache.compact(shape, LOG_BYTES_MIN);
        let Some([log, _]) = &mut self.logs else { return CompactionProgress::Done };
        match step {
            CompactStep::Idle => CompactionProgress::Done,
            CompactStep::Reading => CompactionProgress::Waits,
            CompactStep::WaitDurable(_) => {
                log.hurry(haste, cx);
                CompactionProgress::Waits
            }
            CompactStep::Read { from, until, bytes_max } => {
                log.read(PageReader::Compact, from..until, bytes_max, cx);
                CompactionProgress::Moved { bytes: bytes_max as u64 / haste }
            }
            // A backup of a large cache might otherwise never finish.
            CompactStep::Trim { start } if haste == 1 && self.cache.is_watched_below(start, cx.unix_ms) => {
                CompactionProgress::Waits
            }
            CompactStep::Trim { start } => {
                log.trim(start, cx);
                CompactionProgress::Moved { bytes: 0 }
            }
        }
    }

    /// Takes the result of compaction's read at `from`, and appends the copies.
    pub(crate) fn compact_page(
        &mut self,
        from: Offset,
        read: Result<&[Batch], &PageLoss>,
        cx: &mut ShardCx<'_>,
    ) {
        let batches = match read {
            Ok(batches) => batches,
            Err(PageLoss::TooOld(start)) => return self.cache.copies_put_off(*start),
            Err(PageLoss::Repairing) => return self.cache.copies_put_off(from),
            Err(PageLoss::Damaged { .. } | PageLoss::Unreadable | PageLoss::Offline) => {
                tracing::error!(%from, "cannot read a cache log; its compaction has stopped");
                return self.cache.compaction_failed();
            }
        };
        if self.logs.as_ref().is_none_or(|[log, _]| log.is_backed_up()) {
            return self.cache.copies_put_off(from);
        }
        let end = batches.last().map_or(Offset(u64::MAX), |batch| batch.head().end());
        let copies = match self.cache.compact_page(batches, end, cx.unix_ms) {
            Ok(copies) => copies,
            Err(error) => {
                tracing::error!(%error, "compaction of a cache log has stopped");
                return;
            }
        };
        let (mut bytes, mut copies) = (0, copies.into_iter().peekable());
        while copies.peek().is_some() {
            let (mut batch, mut records, mut len) = (Vec::new(), Vec::new(), 0);
            while len < COPY_BATCH_BYTES
                && batch.len() < BATCH_RECORDS_MAX as usize
                && let Some(copy) =
                    copies.next_if(|copy| len == 0 || len + copy.encoded_len() <= COPY_BATCH_BYTES)
            {
                let mut record = Vec::with_capacity(copy.encoded_len());
                copy.encode(&mut record);
                len += record.len();
                bytes += record.len() as u64 + RECORD_OVERHEAD_BYTES;
                records.push(record);
                batch.push(copy);
            }
            let base = self.logs.as_mut().and_then(|[log, _]| log.append_copies(&records, cx));
            let Some(base) = base else { return self.cache.copies_put_off(from) };
            batch.into_iter().zip(base.0..).for_each(|(copy, at)| self.cache.claimed(copy, Offset(at)));
        }
        self.cache.copies_claimed(bytes);
    }

    fn compact_counters(&mut self, shape: LogShape, cx: &mut ShardCx<'_>) -> CompactionProgress {
        let haste = shape.haste(self.counters.live_bytes(), LOG_BYTES_MIN);
        let Some([_, log]) = &mut self.logs else { return CompactionProgress::Done };
        if log.is_backed_up() {
            return CompactionProgress::Waits;
        }
        match self.counters.checkpoint(shape, LOG_BYTES_MIN) {
            CounterStep::Idle => CompactionProgress::Done,
            CounterStep::Again => CompactionProgress::Moved { bytes: 0 },
            CounterStep::WaitDurable(_) => {
                log.hurry(haste, cx);
                CompactionProgress::Waits
            }
            CounterStep::Append(drafts) => {
                let mut bytes = 0;
                let encode = |draft: &crate::projection::counter::Draft| {
                    let mut record = Vec::new();
                    draft.encode(&mut record);
                    bytes += record.len() as u64;
                    record
                };
                let records: Vec<Vec<u8>> = drafts.iter().map(encode).collect();
                let Some(base) = log.append_copies(&records, cx) else {
                    self.counters.checkpoints_put_off();
                    return CompactionProgress::Waits;
                };
                drafts
                    .into_iter()
                    .zip(base.0..)
                    .for_each(|(draft, at)| self.counters.claimed(draft, Offset(at)));
                CompactionProgress::Moved { bytes: bytes / haste }
            }
            CounterStep::Trim { start } => {
                log.trim(start, cx);
                CompactionProgress::Moved { bytes: 0 }
            }
        }
    }

    /// Records that one of the logs now starts at `start`.
    pub(crate) fn log_starts(&mut self, role: LogRole, start: Offset) {
        match role {
            LogRole::Counters => self.counters.log_starts(start),
            LogRole::Cache | LogRole::Records | LogRole::Groups => self.cache.log_starts(start),
        }
        if let Some(log) = self.log_mut(role) {
            log.start_moved();
        }
    }

    /// A log's compaction totals since the last call.
    pub(crate) fn take_compaction_metrics(&mut self, role: LogRole) -> CompactionMetrics {
        self.log_mut(role).map_or_else(CompactionMetrics::default, |log| log.take_compaction_metrics())
    }
}
