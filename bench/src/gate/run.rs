//! The `gate` command: its flags, and which trial runs when. Scope: one run.
//! Invariants: only rows without a verdict get more rounds. No trial begins unless it is expected to end within the limit.
//! Not here: one trial (`trial`), judging (`verdict`).

use std::time::{Duration, Instant};

use serde_json::json;

use super::arm::Arm;
use super::report::{self, RowReport};
use super::rows::{CONFIDENCE, Row, table};
use super::servers::Servers;
use super::trial;
use super::verdict::{Judged, Round, is_unsettled, judge};
use crate::engine::{Error, Outcome, Output, Report, Rig, Rounds};
use crate::shape::Shape;
use crate::values::seconds;

const WHOLE: Lengths = Lengths {
    limit_s: 14 * 60,
    warmup_s: 0.2,
    duration_s: 0.5,
    kept_bytes: 512 << 20,
    confidence: CONFIDENCE,
};
/// This confidence needs five rounds instead of six, which is what a quick run has time for.
const QUICK: Lengths =
    Lengths { limit_s: 170, warmup_s: 0.1, duration_s: 0.25, kept_bytes: 128 << 20, confidence: 0.90 };
/// Long enough for many segments to be created, retired and reused in each trial.
const SUSTAINED: Lengths =
    Lengths { limit_s: 20 * 60, warmup_s: 0.5, duration_s: 15.0, kept_bytes: 1 << 30, confidence: 0.90 };
/// What a trial may take besides its windows, to start a server and to wait for batches in flight.
const TRIAL_SLACK: Duration = Duration::from_secs(2);
const DIR_HELP: &str =
    "Directory on the disk under test; a few GiB of temporary files are removed afterwards";

#[derive(Debug, Clone, Copy, serde::Serialize)]
pub(super) struct Lengths {
    limit_s: u64,
    warmup_s: f64,
    pub duration_s: f64,
    /// Retention of a stream with one shard.
    pub kept_bytes: u64,
    confidence: f64,
}

#[derive(Debug, Clone, clap::Args)]
#[command(mut_arg("dir", |dir| dir.help(DIR_HELP)))]
pub(crate) struct Gate {
    /// Finish within 3 minutes by using shorter windows and skipping the heaviest rows.
    #[arg(long)]
    quick: bool,
    /// Measure for 15 s in each trial, in up to 20 minutes. Without --row, runs only the main durable rows.
    #[arg(long, conflicts_with = "quick")]
    sustained: bool,
    /// Run only this row; may be repeated.
    #[arg(long = "row", value_name = "NAME")]
    rows: Vec<String>,
    /// Seconds to measure in each trial [default: 0.5, quick: 0.25, sustained: 15].
    #[arg(long, value_parser = seconds)]
    seconds: Option<f64>,
    /// Rounds after which a row without a verdict is inconclusive. A verdict takes at least 6, or 5 with --quick or --sustained.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(5..=1_000))]
    max_rounds: u32,
    #[command(flatten)]
    pub(super) rig: Rig,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

impl Gate {
    /// An arm that fails affects only its own rows.
    pub(crate) fn run(&self) -> Result<Report, Error> {
        if !self.quick && !self.sustained && self.max_rounds < 6 {
            return Err(Error::Usage("a verdict takes at least 6 rounds; raise --max-rounds or add --quick"));
        }
        let (rows, disk, lengths) = (self.selected()?, self.rig.disk()?, self.lengths());
        let (mut report, begun) = (Report::new("gate", self.rig.cpus, self.output), Instant::now());
        let measured: Vec<&Row> = rows.iter().filter(|row| self.includes(row)).collect();
        let mut arms = Rounds::new(measured.iter().flat_map(|row| row.arms()));
        eprintln!("gate: {} rows, {} arms, at most {} s", measured.len(), arms.0.len(), lengths.limit_s);
        let mut servers = Servers::new(self)?;
        self.measure(&measured, &mut arms, &mut servers, begun + Duration::from_secs(lengths.limit_s));
        let (memory, seconds) = (servers.finish(), begun.elapsed().as_secs_f64());
        report.line(format!(
            "gate{}: {} CPUs of {}, files on {} ({}), windows of {} s, {:.0} % intervals, parked unless a row says \
             otherwise, {}, {seconds:.0} s",
            if self.quick { ", quick" } else { "" },
            report.machine.cpus,
            report.machine.summary(),
            disk.kind,
            disk.source,
            lengths.duration_s,
            100.0 * lengths.confidence,
            report.load(),
        ));
        let reports: Vec<RowReport> = rows.iter().map(|row| self.row_report(row, &arms)).collect();
        report::write(&mut report, &reports, &memory);
        let settings = Settings {
            quick: self.quick,
            sustained: self.sustained,
            rounds_max: self.max_rounds,
            lengths,
            rig: &self.rig,
            mtu: Shape::canonical().mtu,
            peers: cfg!(feature = "peers"),
        };
        report.add(json!({ "file_system": disk, "settings": settings, "seconds": seconds }));
        Ok(report)
    }

    pub(super) fn lengths(&self) -> Lengths {
        let lengths = if self.quick {
            QUICK
        } else if self.sustained {
            SUSTAINED
        } else {
            WHOLE
        };
        Lengths { duration_s: self.seconds.unwrap_or(lengths.duration_s), ..lengths }
    }

    /// The shape with this run's windows.
    pub(super) fn timed(&self, shape: &Shape) -> Shape {
        let Lengths { warmup_s, duration_s, .. } = self.lengths();
        Shape { warmup_s, duration_s, ..shape.clone() }
    }

    fn selects(&self, name: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|selected| selected == name)
    }

    /// The rows of the report.
    fn selected(&self) -> Result<Vec<Row>, Error> {
        let mut table = table();
        let known: Vec<&str> = table.iter().map(|row| row.name).collect();
        if let Some(name) = self.rows.iter().find(|name| !known.contains(&name.as_str())) {
            return Err(Error::Unknown { what: "row", name: name.clone(), known: known.join(", ") });
        }
        table.retain(|row| {
            self.selects(row.name) && (row.sustained || !self.sustained || !self.rows.is_empty())
        });
        table.iter_mut().for_each(|row| row.criteria.confidence = self.lengths().confidence);
        Ok(table)
    }

    /// A quick run measures any row that is selected by name.
    fn includes(&self, row: &Row) -> bool {
        row.quick || !self.quick || !self.rows.is_empty()
    }

    fn measure(&self, rows: &[&Row], arms: &mut Rounds<&Arm>, servers: &mut Servers<'_>, deadline: Instant) {
        let Lengths { warmup_s, duration_s, .. } = self.lengths();
        let shortest = Duration::from_secs_f64(warmup_s + duration_s) + TRIAL_SLACK;
        for round in 1..=self.max_rounds {
            let open = rows.iter().filter(|row| needs_round(arms, row));
            let (wanted, mut late): (Vec<&Arm>, _) = (open.flat_map(|row| row.arms()).collect(), false);
            arms.run(round, |arm, trials| {
                late |= wanted.contains(arm) && Instant::now() + trials.took.max(shortest) > deadline;
                (wanted.contains(arm) && !late).then(|| trial::run(self, servers, arm))
            });
            if late {
                return eprintln!("gate: time limit reached in round {round}");
            }
        }
    }

    fn row_report(&self, row: &Row, arms: &Rounds<&Arm>) -> RowReport {
        let rounds = paired(arms, row);
        let judged = if self.includes(row) {
            judge(&row.criteria, &rounds, failure(arms, row))
        } else {
            Judged::without(Outcome::NotRun, "not part of a quick run".to_owned())
        };
        RowReport::new(row, &rounds, judged)
    }
}

#[derive(serde::Serialize)]
struct Settings<'g> {
    quick: bool,
    sustained: bool,
    rounds_max: u32,
    #[serde(flatten)]
    lengths: Lengths,
    #[serde(flatten)]
    rig: &'g Rig,
    mtu: u16,
    /// Whether the build has the feature `peers`.
    peers: bool,
}

/// The rounds in which every arm of the row has metrics.
fn paired<'r>(arms: &Rounds<&'r Arm>, row: &'r Row) -> Vec<Round> {
    let pair = |number: &u32| {
        let metrics = |arm: &'r Arm| arms.trials(&arm)?.rounds.get(number).copied();
        let optional = |arm: &'r Option<Arm>| arm.as_ref().map_or(Some(None), |arm| metrics(arm).map(Some));
        Some(Round {
            of: metrics(&row.of)?,
            against: optional(&row.against)?,
            in_memory: optional(&row.in_memory)?,
        })
    };
    arms.trials(&&row.of).into_iter().flat_map(|trials| trials.rounds.keys()).filter_map(pair).collect()
}

fn failure<'a>(arms: &'a Rounds<&'a Arm>, row: &'a Row) -> Option<(&'a Arm, &'a Error)> {
    row.arms().find_map(|arm| Some((arm, arms.trials(&arm)?.error.as_ref()?)))
}

fn needs_round(arms: &Rounds<&Arm>, row: &Row) -> bool {
    failure(arms, row).is_none() && is_unsettled(&row.criteria, &paired(arms, row))
}

#[cfg(test)]
mod exclusive {
    use super::*;
    use crate::engine::{Cpus, Metrics};

    fn plan(only: &[&str], quick: bool) -> Gate {
        let (rows, rig) = (
            only.iter().map(|name| (*name).to_owned()).collect(),
            Rig::temporary(Cpus { client: 1, server: 0 }),
        );
        Gate { quick, sustained: false, rows, seconds: None, max_rounds: 40, rig, output: Output::Text }
    }

    fn row(name: &str) -> Row {
        table().into_iter().find(|row| row.name == name).unwrap()
    }

    fn fill(arms: &mut Rounds<&Arm>, arm: &Arm, costs: &[f64]) {
        let (_, known) = arms.0.iter_mut().find(|(found, _)| *found == arm).unwrap();
        known.rounds = (1..)
            .zip(costs)
            .map(|(round, cost)| {
                (round, Metrics { s_per_gb: Some(*cost), clean: true, ..Metrics::default() })
            })
            .collect();
    }

    #[test]
    fn rows_are_chosen_by_name_and_unknown_ones_refused() {
        let names =
            |plan: &Gate| -> Vec<&str> { plan.selected().unwrap().iter().map(|row| row.name).collect() };
        assert_eq!(names(&plan(&["sink", "bulk"], false)), ["bulk", "sink"]);
        assert_eq!(names(&plan(&[], true)).len(), table().len(), "what is not run is still in the result");
        let error = plan(&["bulky"], false).selected().unwrap_err().to_string();
        assert!(error.contains("bulky") && error.contains("small-batched"), "{error}");
        assert!(!plan(&[], true).includes(&row("bulk-64")) && plan(&[], false).includes(&row("bulk-64")));
        assert!(plan(&["bulk-64"], true).includes(&row("bulk-64")), "it was asked for by name");
    }

    #[test]
    fn a_sustained_run_has_long_trials_of_the_durable_rows() {
        let gate = Gate { sustained: true, ..plan(&[], false) };
        let names: Vec<&str> = gate.selected().unwrap().iter().map(|row| row.name).collect();
        assert_eq!(names, ["commit-cost", "commit-cost-small", "commit-tail", "commit-bulk", "shards-small"]);
        assert!(gate.timed(&Shape::canonical()).duration_s >= 15.0);
    }

    #[test]
    fn rows_share_their_arms_and_are_paired_by_round() {
        let (bulk, unacked) = (row("bulk"), row("unacked"));
        let mut arms = Rounds::new(bulk.arms().chain(unacked.arms()));
        assert_eq!(arms.0.len(), 3, "the acked broker is measured once");
        fill(&mut arms, &bulk.of, &[0.30, 0.31, 0.32]);
        fill(&mut arms, bulk.against.as_ref().unwrap(), &[0.20, 0.21]);
        let rounds = paired(&arms, &bulk);
        let costs: Vec<_> =
            rounds.iter().map(|round| (round.of.s_per_gb, round.against.unwrap().s_per_gb)).collect();
        assert_eq!(costs, [(Some(0.30), Some(0.20)), (Some(0.31), Some(0.21))]);
        assert!(paired(&arms, &unacked).is_empty());
    }

    #[test]
    fn only_rows_without_a_verdict_get_more_rounds() {
        let bulk = row("bulk");
        let mut arms = Rounds::new(bulk.arms());
        assert!(needs_round(&arms, &bulk));
        fill(&mut arms, &bulk.of, &[0.30; 6]);
        fill(&mut arms, bulk.against.as_ref().unwrap(), &[0.30; 6]);
        assert!(!needs_round(&arms, &bulk));
        fill(&mut arms, &bulk.of, &[0.30, 0.40].repeat(3));
        assert!(needs_round(&arms, &bulk));
        arms.0[0].1.error = Some(Error::NoTls);
        assert!(!needs_round(&arms, &bulk));
    }

    #[test]
    fn a_row_that_is_not_part_of_a_quick_run_says_so() {
        let report = plan(&[], true).row_report(&row("keys"), &Rounds::new([]));
        assert_eq!(report.judged.outcome, Outcome::NotRun);
        assert_eq!(report.must, "1 +- 0.10");
    }
}
