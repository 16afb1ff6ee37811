//! Measures single publishes on an idle broker, and whether the machine was idle too. Scope: one per run.
//! Owns: the windows, the thread that notices when this process is descheduled.
//! Invariants: a window in which this process was delayed by other processes is discarded.
//! Not here: the verdict (`judge`).

use std::time::Duration;

use felix_sdk::Publisher;
use tokio::time::Instant;

use super::SoakError;
use super::judge::{QUIET_MAX_MS, Quiet};
use super::sample::Peak;
use super::site::{self, Site};
use super::steady::record;
use super::tally::Ledger;

const WINDOW: Duration = Duration::from_millis(500);
/// The interval between publishes.
const PACE: Duration = Duration::from_millis(5);
/// Latency has recovered if it is within this multiple of the baseline, or below `FLOOR_US`.
const TIMES: u64 = 3;
const FLOOR_US: u64 = 20_000;
/// The watchdog thread's interval, and how late it may wake.
const LOOK: Duration = Duration::from_millis(5);
const LATE_MAX_US: u64 = 15_000;
/// The limit on windows, including disturbed ones.
const WINDOWS_MAX: u64 = 60;

/// Measures the p99 latency of single publishes, discarding disturbed windows.
pub(crate) struct Probe {
    /// This process's scheduling delay.
    late_us: Peak,
    pub ledger: Ledger,
}

impl Probe {
    /// Starts watching for scheduling delays.
    #[must_use]
    pub(crate) fn start() -> Probe {
        Probe { late_us: Peak::start(LOOK, |late| late.as_micros() as u64), ledger: Ledger::default() }
    }

    /// The 99th percentile before the load, microseconds; `None` if several windows in a row were disturbed.
    ///
    /// # Errors
    /// A client could not be created.
    pub(crate) async fn before(&mut self, site: &Site) -> Result<Option<u64>, SoakError> {
        let client = site.client().await?;
        let publisher = client.publisher(site::PROBE).open().await?;
        let mut least = None;
        for _ in 0..2 {
            let seen = self.window(&publisher).await?;
            least = least.into_iter().chain(seen).min();
        }
        publisher.close().await?;
        client.close().await;
        Ok(least)
    }

    /// How long the percentile takes to return to its baseline. `None` if the machine was too noisy to measure that.
    ///
    /// # Errors
    /// A client could not be created.
    pub(crate) async fn after(&mut self, site: &Site, before_us: u64) -> Result<Option<Quiet>, SoakError> {
        let client = site.client().await?;
        let publisher = client.publisher(site::PROBE).open().await?;
        let bound_us = (TIMES * before_us).max(FLOOR_US);
        let mut waited_ms = 0;
        let mut recovery = None;
        for _ in 0..WINDOWS_MAX {
            let Some(seen) = self.window(&publisher).await? else { continue };
            let back_ms = (seen <= bound_us).then_some(waited_ms);
            waited_ms += WINDOW.as_millis() as u64;
            if back_ms.is_some() || waited_ms > QUIET_MAX_MS {
                recovery = Some(Quiet { before_us, bound_us, back_ms });
                break;
            }
        }
        publisher.close().await?;
        client.close().await;
        Ok(recovery)
    }

    /// The percentile of one window, microseconds; `None` when this process was delayed in it.
    async fn window(&mut self, publisher: &Publisher) -> Result<Option<u64>, SoakError> {
        let _ = self.late_us.take();
        let end = Instant::now() + WINDOW;
        let mut ticks = tokio::time::interval(PACE);
        let mut took = Vec::new();
        while Instant::now() < end {
            ticks.tick().await;
            let begun = Instant::now();
            publisher.send(record(0, 0, 0, 64), None).await?.await?;
            self.ledger.appended += 1;
            took.push(begun.elapsed().as_micros() as u64);
        }
        Ok(percentile(took).filter(|_| self.late_us.take() <= LATE_MAX_US))
    }
}

/// The 99th percentile.
fn percentile(mut took: Vec<u64>) -> Option<u64> {
    took.sort_unstable();
    let at = (took.len() * 99).div_ceil(100);
    took.get(at.checked_sub(1)?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentile_leaves_out_one_of_a_hundred() {
        assert_eq!(percentile((1..=100).collect()), Some(99));
        assert_eq!(percentile((1..=50).rev().collect()), Some(50));
        assert_eq!((percentile(vec![7]), percentile(Vec::new())), (Some(7), None));
    }
}
