//! Steady time: milliseconds since 1970 that ignore steps of the wall clock and continue across restarts. Sans-io.
//!
//! Steady time is wall time plus a skew. The skew is zero until the wall clock steps relative to the kernel's boot clock,
//! and then changes to cancel the step. Each thread tracks its own copy; they agree because they share one anchor.

#[cfg(test)]
mod tests;

use crate::planted::{self, Defect};

/// Smaller differences between the two clocks are measurement noise.
const STEP_MIN_MS: u64 = 10;
/// How late a step may have been noticed.
const SLACK_MS: u64 = 1_000;
/// Past periods that are remembered.
const PERIODS_MAX: usize = 8;
const FORMAT: &str = "felix-clock-1";

/// Both system clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    /// Since 1970; may step.
    pub wall_ms: u64,
    /// Since boot, including suspension; never steps.
    pub uptime_ms: u64,
}

/// The time between two steps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Period {
    from_ms: u64,
    skew_ms: i64,
}

/// The mapping from wall time to steady time, now and in the past. The default maps every time to itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    /// Steady time minus uptime.
    anchor_ms: i64,
    /// When this process started.
    started_ms: Option<u64>,
    past: Vec<Period>,
    current: Period,
}

impl Timeline {
    /// A timeline that starts at the wall clock's time.
    pub fn new(now: Reading) -> Timeline {
        let anchor_ms = difference(now.wall_ms, now.uptime_ms);
        Timeline { anchor_ms, started_ms: Some(now.wall_ms), ..Timeline::default() }
    }

    /// Steady time minus wall time.
    pub fn skew_ms(&self) -> i64 {
        self.current.skew_ms
    }

    /// The steady time for a current wall-clock reading.
    pub fn steady_ms(&self, wall_ms: u64) -> u64 {
        wall_ms.saturating_add_signed(self.current.skew_ms)
    }

    /// Corrects a past wall-clock timestamp for the steps since then. `now_ms` is the steady time.
    pub fn without_steps(&self, stamp_ms: u64, now_ms: u64) -> u64 {
        self.last_write(stamp_ms, 0, now_ms)
            .map_or(stamp_ms, |at_ms| at_ms.saturating_sub_signed(self.skew_ms()))
    }

    /// The lowest wall-clock timestamp that a record from the last `age_ms` can have, whether this clock stamped it or one
    /// that never stepped. `now_ms` is the steady time.
    pub fn cutoff_ms(&self, age_ms: u64, now_ms: u64) -> u64 {
        let since_ms = now_ms.saturating_sub(age_ms);
        let mut cutoff_ms = since_ms;
        for period in self.past.iter().chain([&self.current]).rev() {
            cutoff_ms = cutoff_ms.min(period.from_ms.max(since_ms).saturating_sub_signed(period.skew_ms));
            if period.from_ms <= since_ms {
                break;
            }
        }
        cutoff_ms
    }

    pub(super) fn has_stepped(&self, now: Reading) -> bool {
        self.steady_ms(now.wall_ms).abs_diff(now.uptime_ms.saturating_add_signed(self.anchor_ms))
            > STEP_MIN_MS
    }

    /// Cancels any step since the last reading.
    pub fn observe(&mut self, now: Reading) {
        if !self.has_stepped(now) || planted::is(Defect::ClockStepTrusted) {
            return;
        }
        let from_ms = now.uptime_ms.saturating_add_signed(self.anchor_ms);
        self.past.push(self.current);
        self.current = Period { from_ms, skew_ms: difference(from_ms, now.wall_ms) };
        if self.past.len() > PERIODS_MAX {
            // Forget the smallest step. Keeping the larger skew errs towards younger records.
            let size = |at: &usize| self.past[*at].skew_ms.abs_diff(self.past[at - 1].skew_ms);
            let at = (1..self.past.len()).min_by_key(size).unwrap_or(1);
            let merged = self.past.remove(at);
            self.past[at - 1].skew_ms = self.past[at - 1].skew_ms.max(merged.skew_ms);
        }
    }

    /// Replaces the highest wall-clock timestamp of each segment of a log, newest segment first, with the latest steady
    /// time at which the segment can have been written. A segment takes writes for at most `span_ms`. Zero marks an
    /// empty segment and is left alone.
    pub fn date_segments<'a>(&self, stamps: impl Iterator<Item = &'a mut u64>, span_ms: u64, now_ms: u64) {
        let mut successor_ms = now_ms;
        for stamp in stamps.filter(|stamp| **stamp != 0) {
            *stamp = match self.last_write(*stamp, span_ms, successor_ms) {
                Some(at_ms) => at_ms,
                // A future timestamp that no known step explains predates this process or the last step.
                None if self.steady_ms(*stamp) > now_ms => {
                    successor_ms.min(self.started_ms.unwrap_or(now_ms).max(self.current.from_ms))
                }
                None => self.steady_ms(*stamp),
            };
            successor_ms = *stamp;
        }
    }

    /// None if the wall clock is not known to have shown `stamp_ms` by `limit_ms`.
    fn last_write(&self, stamp_ms: u64, span_ms: u64, limit_ms: u64) -> Option<u64> {
        let periods = || self.past.iter().chain([&self.current]);
        let ends = periods().skip(1).map(|next| next.from_ms).chain([u64::MAX]);
        let (mut sealed_by, mut latest) = (None, None);
        for (period, end_ms) in periods().zip(ends) {
            let at_ms = stamp_ms.saturating_add_signed(period.skew_ms);
            let (from_ms, end_ms) = (period.from_ms.saturating_sub(SLACK_MS), end_ms.min(limit_ms));
            if at_ms < from_ms {
                continue;
            }
            if at_ms <= end_ms.saturating_add(SLACK_MS) {
                sealed_by = sealed_by.max(Some(at_ms.saturating_add(span_ms)));
                latest = latest.max(Some(at_ms));
            } else if let Some(sealed_ms) = sealed_by.filter(|sealed_ms| *sealed_ms >= from_ms) {
                // After a step back, later writes hide behind the higher timestamp.
                latest = latest.max(Some(sealed_ms.min(end_ms)));
            }
        }
        latest
    }

    /// One line for [`Timeline::resume`]. After a reboot, steady time continues at `floor_ms` or later.
    pub fn checkpoint(&self, boot_id: u128, now: Reading, floor_ms: u64) -> String {
        let mut words =
            vec![format!("{FORMAT} {boot_id:032x} {} {} {floor_ms}", now.uptime_ms, self.anchor_ms)];
        let periods = self.past.iter().chain([&self.current]);
        words.extend(periods.map(|period| format!("{}:{}", period.from_ms, period.skew_ms)));
        words.join(" ")
    }

    /// Continues an earlier process's timeline; None if `checkpoint` is malformed. Within one boot the downtime is known
    /// exactly. Across a reboot only the wall clock can measure it.
    pub fn resume(checkpoint: &str, boot_id: u128, now: Reading) -> Option<Timeline> {
        let mut words = checkpoint.split_whitespace();
        words.next().filter(|format| *format == FORMAT)?;
        let saved_boot = u128::from_str_radix(words.next()?, 16).ok()?;
        let saved_uptime_ms: u64 = words.next()?.parse().ok()?;
        let anchor_ms = words.next()?.parse().ok()?;
        let floor_ms = words.next()?.parse().ok()?;
        let period = |word: &str| {
            let (from_ms, skew_ms) = word.split_once(':')?;
            Some(Period { from_ms: from_ms.parse().ok()?, skew_ms: skew_ms.parse().ok()? })
        };
        let mut past = words.take(PERIODS_MAX + 1).map(period).collect::<Option<Vec<_>>>()?;
        let current = past.pop()?;
        let mut timeline = Timeline { anchor_ms, started_ms: None, past, current };
        if saved_boot != boot_id || now.uptime_ms < saved_uptime_ms {
            timeline.anchor_ms = difference(timeline.steady_ms(now.wall_ms).max(floor_ms), now.uptime_ms);
        }
        timeline.observe(now);
        timeline.started_ms = Some(timeline.steady_ms(now.wall_ms));
        Some(timeline)
    }
}

fn difference(a: u64, b: u64) -> i64 {
    a.wrapping_sub(b).cast_signed()
}
