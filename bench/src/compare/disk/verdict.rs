//! The pass criteria of `compare-disk`. Scope: plain values.
//! Not here: where the metrics come from.

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use serde::Serialize;

#[derive(Debug, Clone, Copy, Serialize, clap::Args)]
pub struct Bounds {
    /// It comes first, because parsing the other fields consumes the flags.
    #[command(flatten)]
    judges_history_rate: HistoryRatioGiven,
    /// Minimum ratio of durable to raw throughput; a core over 95% busy also passes.
    #[arg(long = "min-write-ratio", value_name = "RATIO", default_value = "0.85")]
    write_ratio_min: f64,
    #[arg(skip = 95.0)]
    core_busy_percent_min: f64,
    /// Minimum ratio of throughput on 48 shards to one shard.
    #[arg(long = "min-shards-ratio", value_name = "RATIO", default_value = "0.80")]
    shards_ratio_min: f64,
    /// Minimum ratio of replay to raw read throughput, judged only if given; 1000 MB/s also passes.
    #[arg(long = "min-history-ratio", value_name = "RATIO", default_value = "0.70")]
    history_ratio_min: f64,
    #[arg(skip = 1_000.0)]
    history_mb_per_s_min: f64,
    /// Minimum share of its rate that the publisher keeps during the replay.
    #[arg(long = "min-live-ratio", value_name = "RATIO", default_value = "0.90")]
    live_ratio_min: f64,
}

/// Whether `--min-history-ratio` was given. Its default is not judged, because encrypting a replay costs more than that allows.
#[derive(Debug, Clone, Copy, Serialize)]
struct HistoryRatioGiven(bool);

impl clap::FromArgMatches for HistoryRatioGiven {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.value_source("history_ratio_min") == Some(ValueSource::CommandLine)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| *self = given)
    }
}

impl clap::Args for HistoryRatioGiven {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// Whether a case met its bounds, and the metric that decided it.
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

    /// Passes if replay barely slows the live publisher, and is as fast as the user requires.
    #[must_use]
    pub fn of_history(&self, mb_per_s: f64, ratio: f64, live_ratio: f64) -> Verdict {
        let HistoryRatioGiven(is_judged) = self.judges_history_rate;
        let fast = !is_judged || ratio >= self.history_ratio_min || mb_per_s >= self.history_mb_per_s_min;
        let target = format!(
            " (target {:.0} %, or {:.0} MB/s)",
            100.0 * self.history_ratio_min,
            self.history_mb_per_s_min
        );
        let because = format!(
            "{:.0} % of raw reads at {mb_per_s:.0} MB/s{}, the live publisher kept {:.0} % of its rate (target {:.0})",
            100.0 * ratio,
            if is_judged { &target } else { "" },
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

    fn parse(arguments: &[&str]) -> Bounds {
        Bounds::from_arg_matches(&Bounds::augment_args(Command::new("")).get_matches_from(arguments)).unwrap()
    }

    fn defaults() -> Bounds {
        parse(&[""])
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
        assert!(
            defaults().of_history(100.0, 0.1, 0.9).passed && !defaults().of_history(100.0, 0.1, 0.89).passed
        );
        let bounds = parse(&["", "--min-history-ratio=0.7"]);
        assert!(bounds.of_history(100.0, 0.7, 0.9).passed);
        assert!(bounds.of_history(1_000.0, 0.1, 0.9).passed);
        assert!(!bounds.of_history(999.0, 0.69, 1.0).passed);
        assert!(!bounds.of_history(5_000.0, 1.0, 0.89).passed);
    }
}
