//! The metrics of tiered storage. They are at most a second old.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::sync::watch;

use super::{signed, single};
use crate::tier::Overview;

#[derive(Debug)]
pub(crate) struct TierCollector {
    pub overview: watch::Receiver<Overview>,
}

impl Collector for TierCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let overview = self.overview.borrow();
        let totals = overview.report.totals;
        for (name, help, value) in [
            (
                "tier_local_bytes",
                "Local size of the tiered shards that this broker leads.",
                totals.local_bytes,
            ),
            ("tier_remote_bytes", "Size of those shards in object stores.", totals.remote_bytes),
            ("tier_lag_bytes", "Local bytes of those shards that their stores lack.", totals.lag_bytes),
            ("tier_lag_seconds", "The longest that an upload has been due.", totals.lag_seconds),
            (
                "tier_problems",
                "Streams whose history cannot be written or read.",
                overview.report.problems.len() as u64,
            ),
            ("tier_upload_limit", "Uploads that the stores may have in flight.", overview.upload_limit),
            ("tier_cache_bytes", "Memory of the cache of remote objects.", overview.cache_bytes),
        ] {
            single(&mut encoder, name, help, &ConstGauge::new(signed(value)))?;
        }
        for (name, help, value) in [
            ("tier_written_bytes", "Bytes written to object stores.", overview.written_bytes),
            (
                "tier_read_bytes",
                "Bytes read from object stores, including the verification of uploads.",
                overview.read_bytes,
            ),
            ("tier_errors", "Failed operations on object stores.", overview.errors),
        ] {
            single(&mut encoder, name, help, &ConstCounter::new(value))?;
        }
        Ok(())
    }
}
