//! Adds up the statistics of a core's log engines into its metrics.

use std::time::Duration;

use felix_logstore::engine::Latencies;

use super::Logs;
use crate::count::counters::{CoreCounters, Counter};

type Quantile = fn(&Latencies) -> u64;

/// Quantiles of the engines' measurements since they started.
const LOG_QUANTILES: [(Counter, Quantile); 7] = [
    (Counter::LogSettleP50, |l| l.settle_us.quantile(0.5)),
    (Counter::LogSettleP99, |l| l.settle_us.quantile(0.99)),
    (Counter::LogSyncP50, |l| l.sync_us.quantile(0.5)),
    (Counter::LogSyncP99, |l| l.sync_us.quantile(0.99)),
    (Counter::LogWriteBatchesP50, |l| l.write_batches.quantile(0.5)),
    (Counter::LogWriteBatchesP99, |l| l.write_batches.quantile(0.99)),
    (Counter::LogWriteBytesP50, |l| l.write_bytes.quantile(0.5)),
];

/// The engines' metrics, in the order in which they are summed.
const LOG_METRICS: [Counter; 25] = [
    Counter::LogRounds,
    Counter::LogRoundBytes,
    Counter::LogRoundPieces,
    Counter::LogRoundMicros,
    Counter::LogDirect,
    Counter::LogDirectBytes,
    Counter::LogDirectMicros,
    Counter::LogSpilledBytes,
    Counter::LogFlushes,
    Counter::LogRetired,
    Counter::LogRetiredBytes,
    Counter::LogReadBytes,
    Counter::LogTroubles,
    Counter::LogOverdueEver,
    Counter::LogOverdue,
    Counter::LogMemoryBytes,
    Counter::LogCommitBytes,
    Counter::LogCommitUsedBytes,
    Counter::LogSlotsReady,
    Counter::LogSlotsAside,
    Counter::LogPooled,
    Counter::LogPoolBytes,
    Counter::LogSegments,
    Counter::LogDiskBytes,
    Counter::LogsOpen,
];

impl Logs {
    /// Copies the engines' statistics into the core's metrics.
    pub(crate) fn set_metrics(&self, counters: &CoreCounters) {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        counters.set(Counter::PublishCopiedBytes, self.copied_bytes);
        counters.set(Counter::PublishHashedBytes, self.hashed_bytes);
        let (mut free, mut writable) = (u64::MAX, true);
        let mut sums = [0u64; LOG_METRICS.len()];
        let mut worst = [0u64; LOG_QUANTILES.len()];
        for engine in self.engines() {
            let (counts, gauges) = (engine.counts(), engine.gauges());
            let (segments, disk_bytes) = engine.disk_use();
            free = free.min(counts.free_bytes);
            writable &= engine.is_writable();
            let values = [
                counts.rounds,
                counts.round_bytes,
                counts.round_pieces,
                micros(counts.round_time),
                counts.direct,
                counts.direct_bytes,
                micros(counts.direct_time),
                counts.spilled_bytes,
                counts.flushes,
                counts.retired,
                counts.retired_bytes,
                counts.read_bytes,
                counts.troubles,
                counts.overdue,
                gauges.overdue as u64,
                gauges.memory_bytes as u64,
                gauges.commit_bytes,
                gauges.commit_used_bytes,
                gauges.slots_ready as u64,
                gauges.slots_aside as u64,
                gauges.pooled as u64,
                gauges.pool_bytes,
                segments,
                disk_bytes,
                gauges.logs as u64,
            ];
            for (worst, (_, quantile)) in worst.iter_mut().zip(LOG_QUANTILES) {
                *worst = (*worst).max(quantile(engine.latencies()));
            }
            for (sum, value) in sums.iter_mut().zip(values) {
                *sum += value;
            }
        }
        for (counter, sum) in LOG_METRICS.iter().zip(sums) {
            counters.set(*counter, sum);
        }
        for ((counter, _), worst) in LOG_QUANTILES.iter().zip(worst) {
            counters.set(*counter, worst);
        }
        counters.set(Counter::LogFreeBytes, free);
        counters.set(Counter::LogWritable, u64::from(writable));
    }
}
