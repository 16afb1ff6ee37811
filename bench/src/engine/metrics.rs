//! The metrics of one trial, and one metric over all rounds. Scope: plain values.

use std::fmt;

use serde::Serialize;

use super::Error;
use crate::load::HistoryReport;
use crate::measure::{GB, LoadReport, MB, median};
use crate::raw_disk::RawRate;

/// The metrics of one trial of an arm. Those that do not apply are 0 or absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct Metrics {
    pub records_per_s: f64,
    pub batches_per_s: f64,
    /// Payload in 10^6 bytes a second; for the raw disk, all bytes written.
    pub mb_per_s: f64,
    /// CPU seconds of the server for 10^9 bytes of payload, 10^6 records, 10^9 bytes delivered.
    pub s_per_gb: Option<f64>,
    pub s_per_million: Option<f64>,
    pub s_per_delivered_gb: Option<f64>,
    /// The server's busiest thread as a percentage of a CPU, and the share of time it waited for a CPU.
    pub core_busy_percent: f64,
    pub core_waited_percent: f64,
    /// All of the server's threads, percent of a CPU.
    pub server_busy_percent: f64,
    /// The load's CPU time, percent of a CPU.
    pub load_busy_percent: f64,
    /// CPU time stolen by the hypervisor during the trial, in percent.
    pub stolen_percent: f64,
    /// From writing a batch to its ack, in microseconds.
    pub p50_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    /// Resident memory of the server for an idle connection, bytes.
    pub idle_connection_bytes: Option<f64>,
    /// Nothing was refused, lost, repeated or left unanswered.
    pub clean: bool,
}

impl LoadReport {
    /// Rejects a load unless every batch was acknowledged.
    pub(crate) fn require_clean(self) -> Result<LoadReport, Error> {
        if self.is_clean() {
            return Ok(self);
        }
        Err(Error::Unclean(format!(
            "{} refused {} of {} batches and left {} unanswered",
            self.target, self.refused_batches, self.sent_batches, self.unanswered_batches
        )))
    }
}

impl From<LoadReport> for Metrics {
    fn from(report: LoadReport) -> Metrics {
        let shape = &report.shape;
        let records = report.batches as f64 * f64::from(shape.batch_records);
        let server = report.server.as_ref();
        let readers = f64::from(shape.subscribers) * f64::from(shape.subscriptions);
        let s_per_gb = report.server_s_per_gb().filter(|cost| *cost > 0.0);
        Metrics {
            records_per_s: records / report.seconds,
            batches_per_s: report.batches_per_s(),
            mb_per_s: report.mb_per_s(),
            s_per_gb,
            s_per_million: server
                .filter(|used| used.seconds > 0.0 && records > 0.0)
                .map(|used| used.seconds / (records / 1e6)),
            s_per_delivered_gb: s_per_gb.filter(|_| readers > 0.0).map(|cost| cost / readers),
            core_busy_percent: server.map_or(0.0, |used| used.core_busy_percent),
            core_waited_percent: server.map_or(0.0, |used| used.core_waited_percent),
            server_busy_percent: server.map_or(0.0, |used| 100.0 * used.seconds / report.seconds),
            load_busy_percent: 100.0 * report.client_seconds / report.seconds,
            stolen_percent: 0.0,
            p50_us: report.ack_latency.p50_us,
            p99_us: report.ack_latency.p99_us,
            p999_us: report.ack_latency.p999_us,
            idle_connection_bytes: report.idle_connection_bytes,
            clean: report.is_clean(),
        }
    }
}

impl Metrics {
    /// The metrics of replaying records of `record_bytes` each.
    #[must_use]
    pub(crate) fn of_replay(replay: &HistoryReport, record_bytes: u32) -> Metrics {
        let (server, bytes) = (replay.server.clone().unwrap_or_default(), replay.payload_bytes as f64);
        Metrics {
            records_per_s: bytes / f64::from(record_bytes.max(1)) / replay.seconds,
            mb_per_s: bytes / MB / replay.seconds,
            s_per_gb: Some(ratio(server.seconds, bytes / GB)),
            core_busy_percent: server.core_busy_percent,
            core_waited_percent: server.core_waited_percent,
            clean: replay.missing_records == 0,
            ..Metrics::default()
        }
    }
}

impl From<RawRate> for Metrics {
    fn from(rate: RawRate) -> Metrics {
        Metrics {
            mb_per_s: rate.mb_per_s(),
            p50_us: rate.latency.p50_us,
            p99_us: rate.latency.p99_us,
            core_busy_percent: rate.core_busy_percent,
            clean: rate.operations > 0,
            ..Metrics::default()
        }
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Metrics { mb_per_s, records_per_s, p50_us, p99_us, .. } = self;
        let (core, load, stolen) = (self.core_busy_percent, self.load_busy_percent, self.stolen_percent);
        let cost = self.s_per_gb.map_or(String::new(), |cost| format!(", {cost:.3} s/GB"));
        let clean = if self.clean { "" } else { ", NOT CLEAN" };
        write!(
            f,
            "{mb_per_s:.1} MB/s, {records_per_s:.0} records/s{cost}, core {core:.0} %, load {load:.0} %, \
             stolen {stolen:.0} %, p50 {p50_us:.0} us, p99 {p99_us:.0} us{clean}"
        )
    }
}

/// `part` divided by `whole`, or 0 if `whole` is 0.
#[must_use]
pub(crate) fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}

/// One metric over all rounds.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Series {
    pub rounds: Vec<f64>,
    pub median: f64,
}

impl Series {
    /// # Panics
    /// There are no rounds.
    #[must_use]
    pub(crate) fn of(rounds: impl IntoIterator<Item = f64>) -> Series {
        let rounds: Vec<f64> = rounds.into_iter().collect();
        Series { median: median(&rounds), rounds }
    }

    /// The ratio within each round. A baseline of 0 gives a huge ratio, which misses any upper bound.
    #[must_use]
    pub(crate) fn over(&self, baseline: &Series) -> Series {
        Series::of(self.rounds.iter().zip(&baseline.rounds).map(|(of, to)| of / to.max(f64::MIN_POSITIVE)))
    }
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = if self.median < 10.0 { 2 } else { 0 };
        let rounds: Vec<String> = self.rounds.iter().map(|round| format!("{round:.digits$}")).collect();
        write!(f, "{:.digits$} ({})", self.median, rounds.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_taken_within_each_round() {
        let ratios = Series::of([30.0, 48.0, 60.0]).over(&Series::of([20.0, 40.0, 30.0]));
        assert_eq!(ratios.to_string(), "1.50 (1.50, 1.20, 2.00)");
        assert_eq!((ratio(3.0, 4.0), ratio(1.0, 0.0)), (0.75, 0.0));
    }
}
