//! Paces the pages that a core sends to learners, and measures what they cost its clients. Sans-io. Scope: one per core.
//! Invariants: live writes are never charged, or a busy log could not be copied; a limit that an operator has set overrides
//! the window.
//! Not here: choosing the window (`load::copies` in the control plane), reading pages (`Replicas`).
//!
//! Without a limit, copies run at full speed in a window at the start of each cycle of the wall clock, and trickle
//! otherwise. Every core of every broker has the same window, so clients have the CPUs, drives and network to themselves
//! for the rest of the cycle.

use std::time::Duration;

use felix_control::{CopyOrders, CopySample};
use felix_runtime::clock::Tick;

use super::Replicas;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::logs::RebuildRate;

/// Not a whole second, so that clients that act once a second do not always meet the same part of it.
const CYCLE_MS: u64 = 1_024;
/// The rate outside the window, so that small copies need not wait for it.
const TRICKLE_BYTES_PER_SEC: u64 = 4 << 20;
/// What a record or request counts as in `ClientWork`.
const REQUEST_BYTES: u64 = 4_096;

/// When a core may read the next page for a learner.
#[derive(Default)]
pub(super) struct CopyPace {
    pub paused_until: Option<Tick>,
    orders: CopyOrders,
    sample: CopySample,
    /// The total that `count_work` was last given.
    work_bytes: u64,
}

impl CopyPace {
    /// Takes the control plane's orders. A pause that the old ones caused ends.
    pub(crate) fn order(&mut self, orders: CopyOrders) {
        (self.orders, self.paused_until) = (orders, None);
    }

    /// Delays the next page, after one that had `bytes` besides live writes.
    pub(crate) fn charge(&mut self, bytes: usize, setting: RebuildRate, now: Tick, unix_ms: u64) {
        self.sample.copied_bytes += bytes as u64;
        let after = |bytes_per_sec: u64| {
            self.paused_until.unwrap_or(now) + Duration::from_secs_f64(bytes as f64 / bytes_per_sec as f64)
        };
        self.paused_until = match self.limit(setting) {
            Some(0) => None,
            Some(bytes_per_sec) => Some(after(bytes_per_sec)),
            None if self.is_open(unix_ms) => None,
            None => {
                let opens_at = now + Duration::from_millis(CYCLE_MS - unix_ms % CYCLE_MS);
                Some(after(TRICKLE_BYTES_PER_SEC).min(opens_at))
            }
        };
    }

    /// The rate for copies within the broker, which have no window. 0 is unlimited.
    pub(crate) fn local_bytes_per_sec(&self, setting: RebuildRate) -> u64 {
        let is_idle = self.window_ms() == CYCLE_MS;
        self.limit(setting).unwrap_or(if is_idle { 0 } else { setting.bytes_per_sec })
    }

    /// Ends a measurement that has lasted for `elapsed`.
    fn take_sample(&mut self, elapsed: Duration, unix_ms: u64) -> CopySample {
        let (window_ms, since_ms) = (self.window_ms(), unix_ms.saturating_sub(elapsed.as_millis() as u64));
        let open_until = |at_ms: u64| at_ms / CYCLE_MS * window_ms + (at_ms % CYCLE_MS).min(window_ms);
        let mut sample = std::mem::take(&mut self.sample);
        // An idle core reports nothing.
        if sample != CopySample::default() {
            sample.inside.ms = open_until(unix_ms) - open_until(since_ms);
            sample.outside.ms = unix_ms - since_ms - sample.inside.ms;
        }
        sample
    }

    /// Takes the total that the core has served its clients so far.
    #[inline]
    fn count_work(&mut self, total_bytes: u64, unix_ms: u64) {
        let part = if self.is_open(unix_ms) { &mut self.sample.inside } else { &mut self.sample.outside };
        part.bytes += total_bytes.wrapping_sub(std::mem::replace(&mut self.work_bytes, total_bytes));
    }

    /// The fixed rate, if one applies. The setting's default does while the control plane gives no window.
    fn limit(&self, setting: RebuildRate) -> Option<u64> {
        let adapts = setting.adapts && self.orders.window_percent.is_some();
        self.orders.bytes_per_sec.or((!adapts).then_some(setting.bytes_per_sec))
    }

    fn window_ms(&self) -> u64 {
        CYCLE_MS * u64::from(self.orders.window_percent.unwrap_or(100).min(100)) / 100
    }

    fn is_open(&self, unix_ms: u64) -> bool {
        unix_ms % CYCLE_MS < self.window_ms()
    }
}

impl Replicas {
    /// Takes the control plane's orders about copies.
    pub(crate) fn order_copies(&mut self, orders: CopyOrders) {
        self.pace.order(orders);
    }

    /// The rate for moves between volumes and for repairs. 0 is unlimited.
    pub(crate) fn local_bytes_per_sec(&self, setting: RebuildRate) -> u64 {
        self.pace.local_bytes_per_sec(setting)
    }

    /// Ends a measurement of the copies that has lasted for `elapsed`.
    pub(crate) fn take_copy_sample(&mut self, elapsed: Duration, unix_ms: u64) -> CopySample {
        self.pace.take_sample(elapsed, unix_ms)
    }

    /// Counts what the core has served since the last turn.
    #[inline]
    pub(crate) fn count_client_work(&mut self, env: &Env) {
        let get = |counter| env.counters.get(counter);
        let requests = get(Counter::PublishRecords) + get(Counter::Requests);
        let bytes = get(Counter::PublishBytes) + get(Counter::EventBytes) + get(Counter::KafkaFetchBytes);
        self.pace.count_work(requests.wrapping_mul(REQUEST_BYTES).wrapping_add(bytes), env.unix_ms);
    }
}

#[cfg(test)]
mod tests {
    use felix_control::ClientWork;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn pace(bytes_per_sec: Option<u64>, window_percent: Option<u8>) -> CopyPace {
        CopyPace { orders: CopyOrders { bytes_per_sec, window_percent }, ..CopyPace::default() }
    }

    /// The MiB per second that are copied in 100 cycles, if the machine can copy 1,000.
    fn rate(mut pace: CopyPace, setting: Option<u64>) -> u64 {
        for ms in 0..100 * CYCLE_MS {
            let now = Tick::ZERO + Duration::from_millis(ms);
            pace.paused_until.take_if(|until| *until <= now);
            if pace.paused_until.is_none() {
                pace.charge(MIB as usize, RebuildRate::new(setting), now, ms);
            }
        }
        pace.sample.copied_bytes / MIB * 1_000 / (100 * CYCLE_MS)
    }

    #[test]
    fn copies_run_at_full_speed_in_the_window_unless_a_limit_is_set() {
        assert_eq!(rate(pace(None, Some(100)), None), 1_000);
        assert_eq!(rate(pace(None, Some(25)), None), 253, "a quarter of the time, and the trickle");
        assert_eq!(rate(pace(None, None), None), 62, "the control plane is down");
        assert_eq!(rate(pace(None, Some(100)), Some(10 * MIB)), 10);
        assert_eq!(rate(pace(None, Some(10)), Some(0)), 1_000);
        assert_eq!(rate(pace(Some(20 * MIB), Some(100)), Some(10 * MIB)), 20);
        assert_eq!(rate(pace(Some(0), Some(10)), None), 1_000);
    }

    #[test]
    fn a_new_limit_ends_the_pause_of_the_old_one() {
        let mut pace = pace(Some(MIB), None);
        pace.charge(8 << 20, RebuildRate::new(None), Tick::ZERO, 0);
        assert_eq!(pace.paused_until, Some(Tick::ZERO + Duration::from_secs(8)));
        pace.order(CopyOrders::default());
        assert_eq!(pace.paused_until, None);
    }

    #[test]
    fn the_work_of_clients_is_measured_inside_and_outside_the_window() {
        let (mut pace, mut total) = (pace(None, Some(25)), 0);
        for ms in 100..1_100 {
            total += if ms % CYCLE_MS < 256 { 1 } else { 3 };
            pace.count_work(total, ms);
        }
        let CopySample { inside, outside, .. } = pace.take_sample(Duration::from_secs(1), 1_100);
        assert_eq!(inside, ClientWork { bytes: 232, ms: 232 });
        assert_eq!(outside, ClientWork { bytes: 3 * 768, ms: 768 });
        assert_eq!(pace.take_sample(Duration::from_secs(1), 2_100), CopySample::default());
    }
}
