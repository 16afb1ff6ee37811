//! Checks that a broker's throughput and memory stay stable over many minutes. Scope: one run against a dedicated
//! broker.
//! Owns: the windows, the judgement.
//! Invariants: one load runs through all windows, so nothing is warmed up again; rate and memory are read at the same
//! moments, at the broker; the first two windows fill the broker's retention, and the last is compared with the third.
//! Not here: the load (`load`), reading the broker (`watch`).

use std::time::Duration;

use serde::Serialize;
use serde_json::json;

use crate::engine::{Bound, Error, Output, Report, Rig, Settings, concurrently, ratio};
use crate::scrape;
use crate::shape::{Shape, ShapeArgs};
use crate::values::seconds;
use crate::watch::{APPENDED, Interval, Watch, Watched};

const STREAM: &str = "drift";
/// How far the last window may be from the third.
const WITHIN: f64 = 0.03;
/// The window, counted from 1, that the last window is compared with; and the fewest windows that include a later one.
const REFERENCE: usize = 3;
const WINDOWS_MIN: u32 = REFERENCE as u32 + 1;
/// How long the load runs before and after the windows.
const LEAD: Duration = Duration::from_millis(700);
/// The retention of a durable stream, small enough that its log reuses blocks within the first two windows.
const KEPT_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, clap::Args)]
pub struct Drift {
    #[command(flatten)]
    workload: ShapeArgs,
    /// Number of windows; the last is compared with the third.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(i64::from(WINDOWS_MIN)..=1_000))]
    windows: u32,
    /// Length of each window.
    #[arg(long, default_value_t = 60.0, value_parser = seconds)]
    seconds: f64,
    #[command(flatten)]
    rig: Rig,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// One window.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
struct Window {
    pub seconds: f64,
    /// Publishes that the broker appended.
    pub batches_per_s: f64,
    /// Resident memory of the broker at its end.
    pub resident_bytes: u64,
    pub core_busy_percent: f64,
}

impl Drift {
    /// A drift exits with 1.
    pub fn run(&self) -> Result<Report, Error> {
        let (rig, named, every) = (&self.rig, self.workload.shape()?, Duration::from_secs_f64(self.seconds));
        let shape = Shape {
            warmup_s: 0.0,
            duration_s: (every * self.windows + 2 * LEAD).as_secs_f64(),
            ..named.clone()
        };
        shape.check()?;
        let kept = shape.storage.is_durable().then(|| rig.disk().map(|_| KEPT_BYTES)).transpose()?;
        let mut report = Report::new("drift", rig.cpus, self.output);
        let broker =
            rig.broker_for(&Settings::new(shape.storage, shape.mtu).keeping(kept), STREAM, &shape)?;
        let ready = broker.ready();
        let watch = || {
            std::thread::sleep(LEAD);
            Watch::start(Watched {
                metrics: scrape::address(ready).into_iter().collect(),
                pids: vec![ready.pids.broker],
                every,
            })
        };
        let (load, watch) = concurrently(|| rig.load(ready, STREAM, &shape), watch);
        report.clean = load?.is_clean();
        let windows = windows(&watch.stop().intervals(), self.windows as usize)?;
        report.line(format!("drift: {}, {} windows", shape.name, windows.len()));
        for (number, Window { seconds, batches_per_s, resident_bytes, core_busy_percent }) in
            (1..).zip(&windows)
        {
            let mib = *resident_bytes as f64 / f64::from(1 << 20);
            report.line(format!(
                "{number:>4}  {batches_per_s:>10.0} batches/s  {mib:>8.1} MiB  core {core_busy_percent:.0} % busy, {seconds:.1} s"
            ));
        }
        let (rate, memory, holds) = judge(&windows);
        (report.passed, report.missed_status) = (holds, 1);
        report.line(format!(
            "{}: the last window has {rate:.3} times the rate of window {REFERENCE} and {memory:.3} times its memory \
             (tolerance {:.0} %){}",
            if holds { "holds" } else { "FALLS SHORT" },
            100.0 * WITHIN,
            if report.clean { "" } else { "; NOT CLEAN" }
        ));
        report.add(json!({ "shape": named, "windows": windows, "rate_ratio": rate, "memory_ratio": memory, "holds": holds }));
        Ok(report)
    }
}

/// The last window's rate and memory relative to the reference window's, and whether both are within the tolerance.
fn judge(windows: &[Window]) -> (f64, f64, bool) {
    let (reference, last) = (windows[REFERENCE - 1], windows[windows.len() - 1]);
    let rate = ratio(last.batches_per_s, reference.batches_per_s);
    let memory = ratio(last.resident_bytes as f64, reference.resident_bytes as f64);
    (rate, memory, Bound::Within(WITHIN).holds(rate) && Bound::Within(WITHIN).holds(memory))
}

/// The first `wanted` intervals. Later ones cover the end of the load.
fn windows(intervals: &[Interval], wanted: usize) -> Result<Vec<Window>, Error> {
    if intervals.len() < wanted {
        return Err(Error::Unclean(format!("only {} of {wanted} windows were measured", intervals.len())));
    }
    let window = |(number, interval): (usize, &Interval)| {
        let appended = interval.counters.get(APPENDED).copied();
        let (Some(appended), Some(resident_bytes)) = (appended, interval.resident_bytes) else {
            return Err(Error::Unclean(format!(
                "window {}: cannot read the broker's counters or memory",
                number + 1
            )));
        };
        Ok(Window {
            seconds: interval.seconds,
            batches_per_s: appended / interval.seconds.max(f64::MIN_POSITIVE),
            resident_bytes,
            core_busy_percent: interval.cpu.as_ref().map_or(0.0, |used| used.core_busy_percent),
        })
    };
    intervals[..wanted].iter().enumerate().map(window).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(batches_per_s: f64, resident_bytes: u64) -> Window {
        Window { seconds: 60.0, batches_per_s, resident_bytes, core_busy_percent: 99.0 }
    }

    fn of(third: (f64, u64), last: (f64, u64)) -> (f64, f64, bool) {
        let first = window(1.0, 1);
        judge(&[first, first, window(third.0, third.1), first, window(last.0, last.1)])
    }

    #[test]
    fn the_last_window_is_compared_with_the_third() {
        let (rate, memory, holds) = of((1_000.0, 10_000), (1_029.0, 9_710));
        assert!(holds && (rate - 1.029).abs() < 1e-9 && memory < 1.0);
        assert!(!of((1_000.0, 10_000), (969.0, 10_000)).2, "slower");
        assert!(!of((1_000.0, 10_000), (1_000.0, 10_310)).2, "it grows");
        assert!(!of((0.0, 0), (0.0, 0)).2, "nothing over nothing");
    }

    #[test]
    fn windows_are_the_first_intervals_and_each_must_be_whole() {
        let interval = |appended: f64, resident_bytes| Interval {
            seconds: 2.0,
            counters: [(APPENDED.to_owned(), appended)].into(),
            resident_bytes,
            ..Interval::default()
        };
        let whole = interval(100.0, Some(7));
        let found = windows(&[whole.clone(), whole.clone(), interval(3.0, None)], 2).unwrap();
        assert_eq!((found.len(), found[1].batches_per_s, found[1].resident_bytes), (2, 50.0, 7));
        assert!(
            windows(&[whole.clone(), interval(3.0, None)], 2)
                .unwrap_err()
                .to_string()
                .starts_with("window 2")
        );
        assert!(windows(&[whole], 2).unwrap_err().to_string().starts_with("only 1 of 2"));
    }
}
