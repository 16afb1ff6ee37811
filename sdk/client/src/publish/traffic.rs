//! Decides whether a publisher's traffic to one broker core pays for a connection to that core.
//! Scope: per publisher and core, shared by its queues.
//!
//! A separate connection saves a hop inside the broker, but splits the client's packets. Only a rate that fills packets
//! anyway gains from it. Since a broker's total rate is bounded, so is the number of such connections.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Traffic becomes heavy if this much is sent within `HEAVY_WITHIN`, and light again if it takes `LIGHT_AFTER`.
const SAMPLE_BYTES: usize = 2 << 20;
const HEAVY_WITHIN: Duration = Duration::from_millis(500);
const LIGHT_AFTER: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub(crate) struct Traffic {
    sample_bytes: usize,
    sample: Mutex<Sample>,
    heavy: watch::Sender<bool>,
}

#[derive(Debug)]
struct Sample {
    since: Instant,
    bytes: usize,
}

impl Traffic {
    /// Measures traffic that is spread over `cores` cores.
    pub(crate) fn new(cores: usize, is_heavy: bool, now: Instant) -> Self {
        let sample = Mutex::new(Sample { since: now, bytes: 0 });
        Self { sample_bytes: SAMPLE_BYTES.saturating_mul(cores), sample, heavy: watch::Sender::new(is_heavy) }
    }

    pub(crate) fn add(&self, bytes: usize, now: Instant) {
        let mut sample = self.sample.lock().unwrap_or_else(PoisonError::into_inner);
        sample.bytes += bytes;
        let elapsed = now - sample.since;
        if sample.bytes < self.sample_bytes && elapsed < LIGHT_AFTER {
            return;
        }
        *sample = Sample { since: now, bytes: 0 };
        if elapsed <= HEAVY_WITHIN || elapsed >= LIGHT_AFTER {
            let is_heavy = elapsed <= HEAVY_WITHIN;
            self.heavy.send_if_modified(|heavy| std::mem::replace(heavy, is_heavy) != is_heavy);
        }
    }

    pub(crate) fn is_heavy(&self) -> bool {
        *self.heavy.borrow()
    }

    /// Completes once [`Traffic::is_heavy`] returns `wanted`.
    pub(crate) async fn until_heavy(&self, wanted: bool) {
        // The sender lives as long as `self`.
        drop(self.heavy.subscribe().wait_for(|heavy| *heavy == wanted).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_turns_heavy_at_megabytes_a_second_and_stays_so_until_it_has_fallen_well_below() {
        let mut now = Instant::now();
        let traffic = Traffic::new(1, false, now);
        let mut after_ten_seconds_at = |bytes_per_ms| {
            for _ in 0..10_000 {
                now += Duration::from_millis(1);
                traffic.add(bytes_per_ms, now);
            }
            traffic.is_heavy()
        };
        assert_eq!([3_000, 5_000, 1_000, 400].map(&mut after_ten_seconds_at), [false, true, true, false]);
    }
}
