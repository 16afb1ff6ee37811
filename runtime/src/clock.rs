//! Time. Scope: one `Clock` per process, copied to every core.
//! Owns: the only reads of a clock in the data path. Every state machine gets a `Tick` as an argument.
//! Invariants: all copies of one `Clock` share one zero, so a `Tick` may travel between cores; `now` never steps back.
//! Not here: timers (each machine names its own next deadline).

mod timeline;

use std::fmt;
use std::ops::{Add, AddAssign};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub use timeline::{Reading, Timeline};

/// A moment, in nanoseconds since the process started (or since the simulation did).
///
/// 64 bits of nanoseconds are 584 years, so arithmetic saturates instead of failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Tick(pub u64);

impl Tick {
    /// The start of the process.
    pub const ZERO: Tick = Tick(0);
    /// Later than everything: "never" where an `Option` would be in the way.
    pub const MAX: Tick = Tick(u64::MAX);

    /// Nanoseconds since `ZERO`.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Whole microseconds since `ZERO`.
    pub const fn as_micros(self) -> u64 {
        self.0 / 1_000
    }

    /// How long after `earlier` this is; zero when it is not after it.
    pub const fn saturating_since(self, earlier: Tick) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Tick {
    type Output = Tick;

    /// Saturates at `Tick::MAX`.
    fn add(self, by: Duration) -> Tick {
        Tick(self.0.saturating_add(saturating_nanos(by)))
    }
}

impl AddAssign<Duration> for Tick {
    fn add_assign(&mut self, by: Duration) {
        *self = *self + by;
    }
}

impl fmt::Display for Tick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06} ms", self.0 / 1_000_000, self.0 % 1_000_000)
    }
}

fn saturating_nanos(by: Duration) -> u64 {
    u64::try_from(by.as_nanos()).unwrap_or(u64::MAX)
}

/// Reads the time since one fixed moment. It keeps running while the machine is suspended, so that leases expire.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    zero: Instant,
    zero_uptime: Duration,
}

impl Clock {
    /// A clock whose `Tick::ZERO` is now. Create one per process and copy it.
    pub fn start() -> Clock {
        Clock { zero: Instant::now(), zero_uptime: uptime() }
    }

    /// The current time. Never earlier than a previous reading, on any core.
    pub fn now(&self) -> Tick {
        Tick(saturating_nanos(uptime().saturating_sub(self.zero_uptime)))
    }

    /// The `Instant` that stands for `at`, for libraries that want one. After a suspend it lies in the future.
    pub fn instant(&self, at: Tick) -> Instant {
        self.zero + Duration::from_nanos(at.0)
    }

    /// The `Instant` that stands for `Tick::ZERO`.
    pub fn zero(&self) -> Instant {
        self.zero
    }

    /// Microseconds since 1970 by the wall clock. May step in both directions: for timestamps shown to people and for
    /// expiry times set by another process, never for deadlines.
    pub fn unix_micros(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let micros = u64::try_from(since.as_micros()).unwrap_or(u64::MAX);
        micros.saturating_add_signed(crate::failpoint::clock_offset_ms().saturating_mul(1_000))
    }

    /// Reads the wall clock and the boot clock together.
    pub fn reading(&self) -> Reading {
        loop {
            let reading = self.quick_reading();
            // Preemption between the two reads would look like a step.
            if uptime_ms() - reading.uptime_ms <= 2 {
                return reading;
            }
        }
    }

    /// Returns the wall time in milliseconds since 1970, and records any step in `timeline`.
    pub fn track(&self, timeline: &mut Timeline) -> u64 {
        let mut reading = self.quick_reading();
        if timeline.has_stepped(reading) {
            reading = self.reading();
            timeline.observe(reading);
        }
        reading.wall_ms
    }

    fn quick_reading(&self) -> Reading {
        Reading { uptime_ms: uptime_ms(), wall_ms: self.unix_micros() / 1_000 }
    }
}

fn uptime_ms() -> u64 {
    saturating_nanos(uptime()) / 1_000_000
}

fn uptime() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is to a timespec that outlives the call.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    Duration::from_secs(time.tv_sec.unsigned_abs()) + Duration::from_nanos(time.tv_nsec.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_to_a_tick_saturates() {
        assert_eq!(Tick(5) + Duration::from_nanos(7), Tick(12));
        assert_eq!(Tick::MAX + Duration::from_secs(1), Tick::MAX);
        assert_eq!(Tick(1) + Duration::MAX, Tick::MAX);
    }

    #[test]
    fn a_difference_is_never_negative() {
        assert_eq!(Tick(12).saturating_since(Tick(5)), Duration::from_nanos(7));
        assert_eq!(Tick(5).saturating_since(Tick(12)), Duration::ZERO);
    }

    #[test]
    fn copies_of_a_clock_share_their_zero() {
        let clock = Clock::start();
        let copy = clock;
        let first = clock.now();
        let second = copy.now();
        assert!(second >= first, "{second} is before {first}");
        assert_eq!(clock.instant(Tick(1_000)).duration_since(copy.zero()), Duration::from_micros(1));
    }

    #[test]
    fn the_wall_clock_counts_microseconds_since_1970() {
        let micros = Clock::start().unix_micros();
        assert!(micros > 1_700_000_000_000_000, "2023 or later, got {micros}");
    }
}
