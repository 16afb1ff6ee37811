//! Measures how much of a CPU a thread gets, by spinning on the clock. Scope: one CPU at a time.
//! Invariants: the spin ends after its time, however little of the CPU it got.
//! Not here: the threshold (the parent).

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::machine::try_pin;

/// A longer gap between two clock readings means that the loop was interrupted.
const GAP: Duration = Duration::from_micros(10);

/// The interruptions that a spinning thread saw.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CpuNoise {
    pub cpu: usize,
    /// Whether the thread could be pinned.
    pub pinned: bool,
    pub seconds: f64,
    /// The share of the time lost to gaps, in percent.
    pub lost_percent: f64,
    pub worst_gap_us: f64,
}

/// Spins on `cpu` for `length`.
#[must_use]
pub(crate) fn spin(cpu: usize, length: Duration) -> CpuNoise {
    let thread = std::thread::spawn(move || {
        let pinned = try_pin(cpu);
        let begun = Instant::now();
        let (mut last, mut lost, mut worst) = (begun, Duration::ZERO, Duration::ZERO);
        while last.duration_since(begun) < length {
            let now = Instant::now();
            let gap = now.duration_since(last);
            if gap > GAP {
                lost += gap;
                worst = worst.max(gap);
            }
            last = now;
        }
        let seconds = last.duration_since(begun).as_secs_f64();
        CpuNoise {
            cpu,
            pinned,
            seconds,
            lost_percent: 100.0 * lost.as_secs_f64() / seconds.max(f64::MIN_POSITIVE),
            worst_gap_us: worst.as_secs_f64() * 1e6,
        }
    });
    let unknown = CpuNoise { cpu, pinned: false, seconds: 0.0, lost_percent: 100.0, worst_gap_us: 0.0 };
    thread.join().unwrap_or(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spin_ends_and_shares_are_shares() {
        let noise = spin(0, Duration::from_millis(20));
        assert!(noise.seconds >= 0.02 && (0.0..=100.0).contains(&noise.lost_percent), "{noise:?}");
    }

    #[test]
    fn a_missing_cpu_is_reported() {
        assert!(!spin(100_000, Duration::from_millis(1)).pinned);
    }
}
