//! Samples a server's metrics and resource use while a load runs, once a second. Scope: one trial; one thread that
//! mostly sleeps.
//! Owns: the thread, the samples, what is derived from those of the steady window.
//! Invariants: only whole intervals within the window count; a rate is the median of its intervals, so one stall or one
//! burst does not skew it; an interval's counters and CPU time come from the same two samples.
//! Not here: when the window is (`load`), reading one page (`scrape`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::measure::{CpuSample, CpuUse, median, unix_s};
use crate::proc;
use crate::scrape::Page;

/// Publishes appended: the counter that throughput is taken from.
pub const APPENDED: &str = "publish_written_total";
const DELIVERED: &str = "delivered_bytes_total";
/// The limit on samples, which covers hours at one per second.
const SAMPLES_MAX: usize = 100_000;

/// The servers' counters and resource use at one moment.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// By the monotonic clock of the servers' machine, so that delays on the way to the driver do not skew rates.
    at: Duration,
    unix_s: f64,
    pub page: Option<Page>,
    cpu: Option<CpuSample>,
    resident_bytes: Option<u64>,
}

/// What changed between two samples.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Interval {
    /// When it ended, seconds since 1970.
    pub ended_unix_s: f64,
    pub seconds: f64,
    /// The growth of each counter, and the final value of each gauge. Zeros are left out.
    pub counters: BTreeMap<String, f64>,
    /// Publishes appended by each core.
    pub appended_by_core: BTreeMap<u32, f64>,
    /// Bytes of events that each core sent.
    #[serde(default)]
    pub delivered_by_core: BTreeMap<u32, f64>,
    /// Memory of the process at the end.
    #[serde(default)]
    pub resident_bytes: Option<u64>,
    pub cpu: Option<CpuUse>,
}

/// A running sampler. It stops when dropped.
#[derive(Debug)]
pub(crate) struct Watch {
    stop: Sender<()>,
    thread: Option<JoinHandle<Vec<Sample>>>,
}

impl Watch {
    /// Calls `sample` now and after each `interval`.
    pub(crate) fn every(interval: Duration, sample: impl Fn() -> Option<Sample> + Send + 'static) -> Watch {
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let (mut due, mut samples) = (Instant::now(), Vec::from_iter(sample()));
            loop {
                // Catching up after a slow sample would add intervals that are too short to mean anything.
                due = (due + interval).max(Instant::now() + interval / 2);
                let wait = due.saturating_duration_since(Instant::now());
                let ended = !matches!(stopped.recv_timeout(wait), Err(RecvTimeoutError::Timeout));
                if samples.len() < SAMPLES_MAX {
                    samples.extend(sample());
                }
                if ended {
                    break;
                }
            }
            samples
        });
        Watch { stop, thread: Some(thread) }
    }

    /// Takes a final sample and stops.
    #[must_use]
    pub(crate) fn stop(mut self) -> Seen {
        // The thread may have ended by itself.
        let _ = self.stop.send(());
        let samples = self.thread.take().and_then(|thread| thread.join().ok()).unwrap_or_default();
        Seen { samples }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Sample {
    pub(crate) fn take(metrics: &[SocketAddr], pids: &[u32]) -> Sample {
        let page = Page::read_all(metrics);
        let pids = (!pids.is_empty()).then(|| pids.iter().copied());
        let cpu = pids.clone().and_then(|pids| pids.map(|pid| CpuSample::of(pid).ok()).sum());
        let at = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).try_into().unwrap_or_default();
        let resident_bytes = pids.and_then(|pids| pids.map(|pid| proc::resident_bytes(pid).ok()).sum());
        Sample { at, unix_s: unix_s(), page, cpu, resident_bytes }
    }

    /// Adds up the samples that have just arrived from one or more hosts.
    pub(crate) fn merge(mut parts: Vec<Sample>) -> Sample {
        Sample {
            at: parts.iter().map(|part| part.at).sum::<Duration>() / parts.len() as u32,
            unix_s: unix_s(),
            page: Page::sum(parts.iter_mut().map(|part| part.page.take())),
            cpu: Some(parts.iter_mut().map(|part| part.cpu.take().unwrap_or_default()).sum()),
            resident_bytes: parts.iter().map(|part| part.resident_bytes).sum(),
        }
    }
}

/// All samples of a watch.
#[derive(Debug, Clone, Default)]
pub(crate) struct Seen {
    samples: Vec<Sample>,
}

impl Seen {
    /// What changed from each sample to the next.
    #[must_use]
    pub(crate) fn intervals(&self) -> Vec<Interval> {
        self.samples.windows(2).map(|pair| between(&pair[0], &pair[1])).collect()
    }

    /// The part between the first and the last sample within `window` (seconds since 1970).
    #[must_use]
    pub(crate) fn within(&self, window: (f64, f64)) -> Steady {
        let inside: Vec<&Sample> = self
            .samples
            .iter()
            .filter(|sample| sample.unix_s >= window.0 && sample.unix_s <= window.1)
            .collect();
        let intervals: Vec<Interval> = inside.windows(2).map(|pair| between(pair[0], pair[1])).collect();
        let mut whole = match inside[..] {
            [first, .., last] => Some(between(first, last)),
            _ => None,
        };
        // A server that restarted in the window counts from zero again.
        if let Some(cpu) = whole.as_mut().and_then(|whole| whole.cpu.as_mut()) {
            cpu.seconds = intervals.iter().filter_map(|interval| Some(interval.cpu.as_ref()?.seconds)).sum();
        }
        Steady { intervals, whole }
    }
}

fn between(first: &Sample, last: &Sample) -> Interval {
    let length = last.at.saturating_sub(first.at);
    let mut counters = BTreeMap::new();
    let pages = first.page.as_ref().zip(last.page.as_ref());
    if let Some((before, after)) = pages {
        for (name, value) in &after.totals {
            let value = if name.ends_with("_total") { value - before.total(name) } else { *value };
            if value != 0.0 {
                counters.insert(name.clone(), value);
            }
        }
    }
    let by_core = |name: &str| -> Option<BTreeMap<u32, f64>> {
        let (before, after) = pages?;
        let earlier = |core: &u32| before.by_core.get(name)?.get(core).copied();
        let grown = |(core, value): (&u32, &f64)| (*core, value - earlier(core).unwrap_or(0.0));
        Some(after.by_core.get(name)?.iter().map(grown).collect())
    };
    let cpu = last.cpu.as_ref().zip(first.cpu.as_ref());
    Interval {
        ended_unix_s: last.unix_s,
        seconds: length.as_secs_f64(),
        counters,
        appended_by_core: by_core(APPENDED).unwrap_or_default(),
        delivered_by_core: by_core(DELIVERED).unwrap_or_default(),
        resident_bytes: last.resident_bytes,
        cpu: cpu.map(|(last, first)| last.since(first, length)),
    }
}

/// The steady window, as far as whole intervals cover it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Steady {
    pub intervals: Vec<Interval>,
    /// From the first sample within the window to the last.
    pub whole: Option<Interval>,
}

impl Steady {
    /// The median rate of a counter, per second; `None` when no interval has it.
    #[must_use]
    pub(crate) fn rate(&self, counter: &str) -> Option<f64> {
        let grown = |interval: &Interval| interval.counters.get(counter).copied();
        if !self.intervals.iter().any(|interval| grown(interval).is_some()) {
            return None;
        }
        // A counter that did not change is left out of its interval.
        let rate =
            |interval: &Interval| grown(interval).unwrap_or(0.0) / interval.seconds.max(f64::MIN_POSITIVE);
        Some(median(&self.intervals.iter().map(rate).collect::<Vec<_>>()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(second: u64, appended: f64) -> Sample {
        let page =
            format!("felix_publish_written_total{{core=\"0\"}} {appended}\nfelix_shards{{core=\"0\"}} 3\n");
        Sample {
            at: Duration::from_secs(second),
            unix_s: 1_000.0 + second as f64,
            page: Some(Page::parse(&page)),
            cpu: None,
            resident_bytes: Some(second),
        }
    }

    #[test]
    fn a_rate_is_the_median_of_the_whole_seconds_within_the_window() {
        let counts = [0.0, 1.0, 101.0, 201.0, 5_201.0, 5_311.0, 5_312.0];
        let samples = counts.into_iter().zip(0..).map(|(count, second)| sample(second, count)).collect();
        let seen = Seen { samples };
        assert_eq!(seen.intervals().len(), 6);
        // The first second and the last are outside; the burst of 5,000 is one of four.
        let steady = seen.within((1_000.5, 1_005.5));
        assert_eq!(steady.intervals.len(), 4);
        assert_eq!(steady.rate(APPENDED), Some(105.0));
        assert_eq!(steady.rate("absent_total"), None);
        let whole = steady.whole.unwrap();
        assert_eq!((whole.seconds, whole.counters[APPENDED]), (4.0, 5_310.0));
        assert_eq!(whole.resident_bytes, Some(5));
        assert_eq!((whole.counters["shards"], whole.appended_by_core[&0]), (3.0, 5_310.0));
    }

    #[test]
    fn seconds_in_which_nothing_moved_count_as_such() {
        let counts = [0.0, 100.0, 100.0, 100.0, 100.0];
        let samples = counts.into_iter().zip(0..).map(|(count, second)| sample(second, count)).collect();
        assert_eq!(Seen { samples }.within((0.0, 2_000.0)).rate(APPENDED), Some(0.0));
    }

    #[test]
    fn a_window_without_two_looks_has_no_rate() {
        let seen = Seen { samples: vec![sample(0, 1.0)] };
        assert_eq!(seen.within((0.0, 2_000.0)).rate(APPENDED), None);
        assert!(Seen::default().within((0.0, 2_000.0)).whole.is_none());
    }

    #[test]
    fn a_watch_of_nobody_ends_and_has_nothing() {
        let watch = Watch::every(Duration::from_secs(60), || Some(Sample::take(&[], &[std::process::id()])));
        let seen = watch.stop();
        let intervals = seen.intervals();
        assert_eq!(intervals.len(), 1, "the first look and the last");
        assert!(intervals[0].counters.is_empty() && intervals[0].cpu.is_some());
    }
}
