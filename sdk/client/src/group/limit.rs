//! Sizes a consumer's prefetch limit, without any I/O. Scope: per consumer.
//! Invariants: the limit exceeds its base only by what the consumer has lately taken within one horizon, so a slow
//! consumer keeps no more records from the others than the base allows.
//! Not here: sharing the limit between shards (`room`).

use std::time::Duration;

use tokio::time::Instant;

/// The limit grows only while that many records would take less memory than this.
const GROWN_BYTES_MAX: usize = 4 << 20;
const HORIZON_MIN: Duration = Duration::from_millis(50);
const HORIZON_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Limit {
    base: usize,
    max: usize,
    records: usize,
    /// A moving average over the polls that did not wait for records.
    round_trip: Duration,
    /// What has arrived since `counted_from`.
    arrived_records: usize,
    arrived_bytes: usize,
    may_grow: bool,
    counted_from: Instant,
}

impl Limit {
    pub fn new(base: usize, max: usize, now: Instant) -> Self {
        let round_trip = Duration::ZERO;
        Self {
            base,
            max,
            records: base,
            round_trip,
            arrived_records: 0,
            arrived_bytes: 0,
            may_grow: true,
            counted_from: now,
        }
    }

    pub fn base(&self) -> usize {
        self.base
    }

    pub fn can_grow(&self) -> bool {
        self.max > self.base
    }

    /// A time that a healthy poll stays well within.
    pub fn horizon(&self) -> Duration {
        (4 * self.round_trip).clamp(HORIZON_MIN, HORIZON_MAX)
    }

    pub fn timed(&mut self, round_trip: Duration) {
        self.round_trip = (3 * self.round_trip + round_trip.min(2 * self.horizon())) / 4;
    }

    pub fn arrived(&mut self, records: usize, bytes: usize) {
        self.arrived_records += records;
        self.arrived_bytes += bytes;
    }

    /// Like `arrived`, but the next adjustment does not raise the limit.
    pub fn hold(&mut self, records: usize, bytes: usize) {
        self.arrived(records, bytes);
        self.may_grow = false;
    }

    pub fn reset(&mut self, now: Instant) {
        *self = Self { round_trip: self.round_trip, ..Self::new(self.base, self.max, now) };
    }

    /// The limit for a consumer of `shards` shards, each of which needs room for a record.
    pub fn records(&mut self, shards: usize, now: Instant) -> usize {
        let (current, elapsed) = (self.records.max(shards), now - self.counted_from);
        // The first `current` records may only have filled the buffer.
        let taken = self.arrived_records.saturating_sub(current);
        if taken / 2 >= current || elapsed >= 4 * self.horizon() {
            let per_horizon = (taken as f64 * self.horizon().div_duration_f64(elapsed)) as usize;
            let fitting = GROWN_BYTES_MAX / (self.arrived_bytes / self.arrived_records.max(1)).max(1);
            let step = if self.may_grow { 2 * current } else { current };
            self.reset(now);
            self.records = per_horizon.min(step).min(fitting).min(self.max).max(self.base);
        }
        self.records.max(shards)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_consumer_within_its_bounds() {
        let mut now = Instant::now();
        let mut limit = Limit::new(32, 1_000, now);
        let mut after_a_second = |per_ms: usize, record_bytes: usize| {
            let step = |_, _| {
                now += Duration::from_millis(1);
                limit.arrived(per_ms, per_ms * record_bytes);
                limit.records(1, now)
            };
            (0..1_000).fold(0, step)
        };
        assert_eq!(after_a_second(100, 100), 1_000);
        assert_eq!(after_a_second(100, 64 << 10), 64);
        assert!((100..=250).contains(&after_a_second(5, 100)));
        assert_eq!(after_a_second(0, 0), 32);
    }

    #[test]
    fn filling_the_buffer_does_not_grow_it() {
        let now = Instant::now();
        let mut limit = Limit::new(32, 1_000, now);
        limit.arrived(96, 0);
        assert_eq!([0, 999].map(|ms| limit.records(48, now + Duration::from_millis(ms))), [48, 48]);
    }
}
