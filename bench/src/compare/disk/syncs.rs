//! Counts a broker's syncs from its metrics. Scope: the loads of one arm.
//! Invariants: a broker that lacks these metrics gives no sync counts instead of zeros.

use std::fmt;

use serde::Serialize;

use crate::engine::{Error, Metrics, Rig, ratio};
use crate::scrape::{self, Page};
use crate::shape::Shape;
use crate::target::Ready;

const COUNTERS: [&str; 4] =
    ["log_rounds_total", "log_direct_writes_total", "log_round_bytes_total", "log_direct_bytes_total"];

/// Durable writes of one or several runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Syncs {
    /// Rounds of the commit file and direct writes to segments: each is one write with its sync.
    pub syncs: f64,
    /// The syncs that were direct writes to segments.
    pub direct: f64,
    pub bytes_per_sync: f64,
    /// Publishes per sync.
    pub batches_per_sync: f64,
}

impl fmt::Display for Syncs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.0} syncs ({:.0} direct), {:.1} KiB and {:.1} batches each",
            self.syncs,
            self.direct,
            self.bytes_per_sync / 1_024.0,
            self.batches_per_sync
        )
    }
}

/// Adds up the growth of `COUNTERS` over several loads.
#[derive(Debug, Default)]
pub struct SyncCounter {
    grown: [f64; 4],
    batches: u64,
    incomplete: bool,
}

impl SyncCounter {
    /// Runs a load and counts its syncs.
    pub fn publish(
        &mut self,
        rig: &Rig,
        ready: &Ready,
        stream: &str,
        shape: &Shape,
    ) -> Result<Metrics, Error> {
        let read = || scrape::address(ready).and_then(Page::read).unwrap_or_default();
        let (before, load) = (read(), rig.load(ready, stream, shape)?);
        self.add(&before, &read(), load.sent_batches);
        Ok(load.into())
    }

    fn add(&mut self, before: &Page, after: &Page, batches: u64) {
        self.batches += batches;
        for (grown, name) in self.grown.iter_mut().zip(COUNTERS) {
            self.incomplete |= !(before.totals.contains_key(name) && after.totals.contains_key(name));
            *grown += after.total(name) - before.total(name);
        }
    }

    pub fn syncs(&self) -> Option<Syncs> {
        let [rounds, direct, round_bytes, direct_bytes] = self.grown;
        let syncs = rounds + direct;
        let (bytes_per_sync, batches_per_sync) =
            (ratio(round_bytes + direct_bytes, syncs), ratio(self.batches as f64, syncs));
        (!self.incomplete).then_some(Syncs { syncs, direct, bytes_per_sync, batches_per_sync })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_are_added_up_and_a_missing_metric_gives_no_figures() {
        let page = |values: [f64; 4]| Page {
            totals: COUNTERS.map(str::to_owned).into_iter().zip(values).collect(),
            ..Page::default()
        };
        let mut counter = SyncCounter::default();
        assert_eq!(counter.syncs(), Some(Syncs::default()), "no division by zero");
        counter.add(&page([1.0; 4]), &page([11.0, 1.0, 1_001.0, 1.0]), 50);
        counter.add(&page([0.0; 4]), &page([5.0, 5.0, 0.0, 3_000.0]), 10);
        assert_eq!(
            counter.syncs(),
            Some(Syncs { syncs: 20.0, direct: 5.0, bytes_per_sync: 200.0, batches_per_sync: 3.0 })
        );
        counter.add(&page([0.0; 4]), &Page::default(), 1);
        assert_eq!(counter.syncs(), None);
    }
}
