//! The control plane's two clocks. No other file here reads a clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Time since boot, including suspension. Used to measure silence and leases.
pub fn since_boot() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
    Duration::new(seconds, nanos)
}

/// Time since the Unix epoch. Used for display and in tokens, never to measure silence.
pub fn wall() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Milliseconds of [`wall`], as the documents carry them.
pub(crate) fn wall_millis() -> u64 {
    u64::try_from(wall().as_millis()).unwrap_or(u64::MAX)
}

/// Microseconds of [`wall`], from which a store's counters start.
pub(crate) fn wall_micros() -> u64 {
    u64::try_from(wall().as_micros()).unwrap_or(0)
}
