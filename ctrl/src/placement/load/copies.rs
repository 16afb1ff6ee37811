//! Chooses the share of the time in which copies between brokers run at full speed. Sans-io. Scope: part of [`Loads`].
//! Invariants: with busy clients, the window starts at its smallest, grows only while no broker's clients lose much by it,
//! and shrinks at once.
//! Not here: keeping to the window (`host::copies` in the broker), how many copies start (`supervisor::hosts`).
//!
//! Each broker reports how much it has served inside and outside the window. The difference is what copies cost its
//! clients, whether they compete for a CPU, a drive or the network.

use std::time::Duration;

use felix_control::{ClientWork, CopySample, CoreLoad};

use super::Loads;

/// The share of their rate that clients may lose, in percent.
const LOSS_PERCENT: f64 = 8.0;
/// The window while clients are busy. The rest of the cycle must be long enough to measure them.
const PERCENT_MIN: f64 = 10.0;
const PERCENT_MAX: f64 = 80.0;
/// The window while clients do too little to be measured, and that rate for a broker. It is 64 small records a second.
const QUIET_PERCENT: u8 = 90;
const QUIET_BYTES_PER_MS: f64 = 262.0;
/// Clients count as busy for this long after they were.
const BUSY_FOR: Duration = Duration::from_secs(3);
/// The window grows by this factor in each step.
const GROWTH: f64 = 1.5;
const STEP: Duration = Duration::from_secs(1);
/// The weight that earlier reports keep.
const DECAY: f64 = 0.7;

/// The window for busy clients.
#[derive(Debug, Default)]
pub(super) struct Window {
    percent: f64,
    grows_at: Duration,
}

/// What one broker has served lately.
#[derive(Debug, Default)]
pub(super) struct Served {
    inside: Rate,
    outside: Rate,
    /// In its last report.
    has_clients: bool,
    copies: bool,
    busy_until: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    bytes: f64,
    ms: f64,
}

impl Loads {
    /// Updates the window, and returns it in percent.
    pub(super) fn copy_window(&mut self, now: Duration) -> u8 {
        let all = Vec::from_iter(self.brokers.keys().filter_map(|id| Some(&self.fresh(id, now)?.served)));
        let loss =
            all.iter().filter(|served| now < served.busy_until).map(|served| served.loss()).reduce(f64::max);
        let has_clients = all.iter().any(|served| served.has_clients);
        let is_copying = all.iter().any(|served| served.copies);
        match loss {
            Some(loss) if is_copying => self.window.adjust(loss, now),
            _ => {
                // What was measured without a copy says nothing about the next one.
                self.window = Window { percent: PERCENT_MIN, grows_at: now + 2 * STEP };
                for Served { inside, outside, .. } in
                    self.brokers.values_mut().map(|broker| &mut broker.served)
                {
                    (*inside, *outside) = Default::default();
                }
            }
        }
        match loss {
            Some(_) => self.window.percent as u8,
            None if has_clients => QUIET_PERCENT,
            None => 100,
        }
    }
}

impl Window {
    fn adjust(&mut self, loss: f64, now: Duration) {
        if now >= self.grows_at {
            (self.percent, self.grows_at) = (self.percent * GROWTH, now + STEP);
        }
        self.percent = self.percent.min(LOSS_PERCENT / loss).clamp(PERCENT_MIN, PERCENT_MAX);
    }
}

impl Served {
    /// Takes a report.
    pub(crate) fn add(&mut self, cores: &[CoreLoad], now: Duration) {
        let samples = || cores.iter().map(|core| core.copies);
        let sum = |part: fn(CopySample) -> ClientWork| Rate {
            bytes: samples().map(|sample| part(sample).bytes as f64).sum(),
            ms: samples().map(|sample| part(sample).ms).max().unwrap_or(0) as f64,
        };
        let (inside, outside) = (sum(|sample| sample.inside), sum(|sample| sample.outside));
        let bytes = inside.bytes + outside.bytes;
        self.has_clients = bytes > 0.0;
        self.copies = samples().any(|sample| sample.copied_bytes > 0);
        // A copy may hold its clients below the threshold for most of the time.
        let is_busy = |rate: Rate| rate.bytes > QUIET_BYTES_PER_MS * rate.ms.max(100.0);
        if is_busy(outside) || is_busy(Rate { bytes, ms: inside.ms + outside.ms }) {
            self.busy_until = now + BUSY_FOR;
        }
        for (total, new) in [(&mut self.inside, inside), (&mut self.outside, outside)] {
            *total = Rate { bytes: total.bytes * DECAY + new.bytes, ms: total.ms * DECAY + new.ms };
        }
    }

    /// The share of their rate that clients lose inside the window, from 0 to 1. It is 1 until both rates are known.
    fn loss(&self) -> f64 {
        let Served { inside, outside, .. } = self;
        if inside.ms == 0.0 || outside.bytes == 0.0 {
            return 1.0;
        }
        (1.0 - inside.bytes / inside.ms * outside.ms / outside.bytes).max(0.0)
    }
}
