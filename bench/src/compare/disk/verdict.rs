//! The pass criteria of `compare-disk`. Scope: plain values.
//! Not here: where the figures come from.

use serde::Serialize;

#[derive(Debug, Clone, Copy, Serialize, clap::Args)]
pub struct Bounds {
    /// Minimum ratio of durable to raw throughput; a core over 95% busy also passes.
    #[arg(long = "min-write-ratio", value_name = "RATIO", default_value = "0.85")]
    write_ratio_min: f64,
    #[arg(skip = 95.0)]
    core_busy_percent_min: f64,
    /// Minimum ratio of throughput on 48 shards to one shard.
    #[arg(long = "min-shards-ratio", value_name = "RATIO", default_value = "0.80")]
    shards_ratio_min: f64,
    /// Minimum ratio of replay to raw read throughput; 1000 MB/s also passes.
    #[arg(long = "min-history-ratio", value_name = "RATIO", default_value = "0.70")]
    history_ratio_min: f64,
    #[arg(skip = 1_000.0)]
    history_mb_per_s_min: f64,
    /// Minimum share of its rate that the publisher keeps during the replay.
    #[arg(long = "min-live-ratio", value_name = "RATIO", default_value = "0.90")]
    live_ratio_min: f64,
}

/// Whether a case met its bounds, and the figure that decided it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    pub passed: bool,
    pub because: String,
}

impl Bounds {
    /// Passes if the disk or the core is saturated.
    #[must_use]
    pub fn of_write(&self, ratio: f64, core_busy_percent: f64) -> Verdict {
        let disk = ratio >= self.write_ratio_min;
        let core = core_busy_percent > self.core_busy_percent_min;
        let because = format!(
            "{:.0} % of the raw disk (target {:.0}), core {core_busy_percent:.0} % busy (or over {:.0})",
            100.0 * ratio,
            100.0 * self.write_ratio_min,
            self.core_busy_percent_min,
        );
        Verdict { passed: disk || core, because }
    }

    /// Passes if spreading over many shards costs little.
    #[must_use]
    pub fn of_shards(&self, ratio: f64) -> Verdict {
        let because = format!(
            "{:.0} % of the rate over one shard (target {:.0})",
            100.0 * ratio,
            100.0 * self.shards_ratio_min
        );
        Verdict { passed: ratio >= self.shards_ratio_min, because }
    }

    /// Passes if replay is fast and barely slows the live publisher.
    #[must_use]
    pub fn of_history(&self, mb_per_s: f64, ratio: f64, live_ratio: f64) -> Verdict {
        let fast = ratio >= self.history_ratio_min || mb_per_s >= self.history_mb_per_s_min;
        let because = format!(
            "{:.0} % of raw reads (target {:.0}) at {mb_per_s:.0} MB/s (or {:.0}), the live publisher kept \
             {:.0} % of its rate (target {:.0})",
            100.0 * ratio,
            100.0 * self.history_ratio_min,
            self.history_mb_per_s_min,
            100.0 * live_ratio,
            100.0 * self.live_ratio_min,
        );
        Verdict { passed: fast && live_ratio >= self.live_ratio_min, because }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    fn defaults() -> Bounds {
        Bounds::from_arg_matches(&Bounds::augment_args(clap::Command::new("")).get_matches_from([""]))
            .unwrap()
    }

    #[test]
    fn a_write_passes_by_the_disk_or_by_the_core_alone() {
        let bounds = defaults();
        assert!(bounds.of_write(0.85, 10.0).passed);
        assert!(bounds.of_write(0.2, 95.1).passed);
        assert!(!bounds.of_write(0.849, 95.0).passed);
    }

    #[test]
    fn many_shards_pass_at_four_fifths() {
        let bounds = defaults();
        assert!(bounds.of_shards(0.8).passed);
        assert!(!bounds.of_shards(0.799).passed && !bounds.of_shards(crate::engine::ratio(0.0, 0.0)).passed);
    }

    #[test]
    fn a_history_passes_by_either_rate_but_never_at_the_cost_of_the_live_publisher() {
        let bounds = defaults();
        assert!(bounds.of_history(100.0, 0.7, 0.9).passed);
        assert!(bounds.of_history(1_000.0, 0.1, 0.9).passed);
        assert!(!bounds.of_history(999.0, 0.69, 1.0).passed);
        assert!(!bounds.of_history(5_000.0, 1.0, 0.89).passed);
    }
}
