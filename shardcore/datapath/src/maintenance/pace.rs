//! The pacing, backoff and rotation that all jobs use. Scope: functions.

use std::ops::Bound;
use std::time::Duration;

/// The minimum cost of a step in bytes: scanning takes time even when nothing is copied.
const STEP_BYTES_MIN: u64 = 16 << 10;
/// How often a pause doubles.
const DOUBLINGS_MAX: u32 = 6;

/// The time allowed for moving `bytes`.
pub(super) fn time_for(bytes: u64, bytes_per_sec: u64) -> Duration {
    let nanos = u128::from(bytes.max(STEP_BYTES_MIN)) * 1_000_000_000 / u128::from(bytes_per_sec.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// The pause after a failure. It starts at `first`, and doubles with each earlier failure in a row.
pub(super) fn backoff(first: Duration, earlier_failures: u32) -> Duration {
    first * (1 << earlier_failures.min(DOUBLINGS_MAX))
}

/// The keys after the one that was served last. Serving those first, and then all from the start, passes none over.
pub(super) fn after<K>(last: Option<K>) -> (Bound<K>, Bound<K>) {
    (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_takes_its_time() {
        assert_eq!(time_for(1 << 20, 64 << 20), Duration::from_micros(15_625));
        assert!(time_for(0, 1 << 20) > Duration::from_millis(10), "no step is for nothing");
        assert!(time_for(1, 0) > Duration::ZERO);
    }

    #[test]
    fn a_pause_doubles_six_times() {
        let seconds = [0, 1, 6, u32::MAX].map(|failures| backoff(Duration::from_secs(1), failures).as_secs());
        assert_eq!(seconds, [1, 2, 64, 64]);
    }
}
