//! The metrics of exported spans. Scope: per process.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use felix_datapath::spans::SpanCounts;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::ConstCounter;

use super::{family, single};

#[derive(Debug)]
pub(super) struct SpanCollector {
    pub counts: Arc<SpanCounts>,
}

impl Collector for SpanCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let SpanCounts { exported, over_limit, queue_full, export_failed } = &*self.counts;
        let help = "Spans of records that the trace collector has accepted.";
        single(&mut encoder, "trace_spans_exported", help, &ConstCounter::new(exported.load(Relaxed)))?;
        let reasons = [("limit", over_limit), ("queue_full", queue_full), ("export_failed", export_failed)];
        let series =
            reasons.into_iter().map(|(reason, count)| (reason, ConstCounter::new(count.load(Relaxed))));
        let help = "Spans of records that were dropped: `limit`, `queue_full` or `export_failed`.";
        family(&mut encoder, "trace_spans_dropped", help, "reason", series)
    }
}
