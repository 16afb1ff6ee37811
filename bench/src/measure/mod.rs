//! What is measured: CPU time of processes, latencies, and the result that is printed. Scope: plain values.
//! Not here: when a window begins and ends (`load`).

pub(crate) mod cpu;
pub(crate) mod latency;
mod outcome;
pub(crate) mod report;
pub(crate) mod spread;
pub(crate) mod stolen;

pub(crate) use cpu::{CpuSample, CpuUse};
pub(crate) use latency::{HistogramError, Latency, LatencySummary};
pub(crate) use outcome::{Load, Outcome, Pauses};
pub(crate) use report::{Histograms, LoadReport, ReadReport};
pub(crate) use spread::Spread;
pub(crate) use stolen::StolenSample;

/// The bytes in a GB and an MB, as results use them.
pub(crate) const GB: f64 = 1e9;
pub(crate) const MB: f64 = 1e6;

/// The median. For an even count, it lies between the two middle values.
///
/// # Panics
/// There are no values.
#[must_use]
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 { sorted[middle] } else { f64::midpoint(sorted[middle - 1], sorted[middle]) }
}

/// A confidence interval for the median that assumes nothing about the distribution: the narrowest pair of order
/// statistics that has at least `confidence`. `None` if even the whole range has less.
#[must_use]
pub(crate) fn median_interval(values: &[f64], confidence: f64) -> Option<(f64, f64)> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let count = sorted.len();
    // The number of values below the true median is binomial with p = 1/2.
    let (mut exactly, mut at_most) = (0.5_f64.powi(count as i32), 0.0);
    let mut interval = None;
    for dropped in 0..count / 2 {
        at_most += exactly;
        if 2.0 * at_most > 1.0 - confidence {
            break;
        }
        interval = Some((sorted[dropped], sorted[count - 1 - dropped]));
        exactly *= (count - dropped) as f64 / (dropped + 1) as f64;
    }
    interval
}

/// The order of `items` in round `number`, counted from 1. Every second round runs backwards, so that a drifting
/// machine favours no item.
pub(crate) fn round_order<T>(number: u32, items: impl DoubleEndedIterator<Item = T>) -> Vec<T> {
    if number.is_multiple_of(2) { items.rev().collect() } else { items.collect() }
}

/// Seconds since 1970 by this machine's clock.
#[must_use]
pub(crate) fn unix_s() -> f64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_interval_has_the_ranks_of_the_sign_test() {
        let ranks = |count: u32, confidence| {
            median_interval(&(1..=count).rev().map(f64::from).collect::<Vec<_>>(), confidence)
        };
        assert_eq!([ranks(0, 0.95), ranks(4, 0.90), ranks(5, 0.95)], [None; 3]);
        assert_eq!((ranks(5, 0.90), ranks(6, 0.95)), (Some((1.0, 5.0)), Some((1.0, 6.0))));
        assert_eq!((ranks(9, 0.95), ranks(20, 0.95)), (Some((2.0, 8.0)), Some((6.0, 15.0))));
        assert_eq!(ranks(100, 0.95), Some((40.0, 61.0)));
    }

    #[test]
    fn the_median_is_the_middle_whatever_the_order() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 3.0, 2.0]), 2.5);
        assert_eq!(median(&[7.0]), 7.0);
    }
}
