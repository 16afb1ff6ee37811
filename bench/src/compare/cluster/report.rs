//! Collects the rounds of each row and judges them. Scope: values.
//! Invariants: a ratio is judged by its median and an absolute limit by its worst round.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

use super::Case;
use crate::engine::{Bound, Error, Outcome, Report};
use crate::machine::Machine;
use crate::measure::Spread;

/// A ratio is inconclusive if its rounds spread further than this and fall on both sides of the target.
const SPREAD_PERCENT_MAX: f64 = 10.0;

/// One round of one row.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Sample {
    #[serde(skip)]
    row: &'static str,
    #[serde(skip)]
    target: Option<Bound>,
    unit: &'static str,
    measured: f64,
    baseline: Option<f64>,
}

impl Sample {
    pub(crate) fn new(row: &'static str, unit: &'static str, measured: f64) -> Sample {
        Sample { row, target: None, unit, measured, baseline: None }
    }

    /// Turns the measurement into a ratio.
    pub(crate) fn over(self, baseline: f64) -> Sample {
        Sample { baseline: Some(baseline), ..self }
    }

    pub(crate) fn at_most(self, most: f64) -> Sample {
        Sample { target: Some(Bound::AtMost(most)), ..self }
    }

    pub(crate) fn at_least(self, least: f64) -> Sample {
        Sample { target: Some(Bound::AtLeast(least)), ..self }
    }

    fn value(&self) -> f64 {
        self.measured / self.baseline.unwrap_or(1.0)
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let baseline = self.baseline.map(|baseline| format!(" / {baseline:.2}")).unwrap_or_default();
        write!(f, "{} {:.2}{baseline} {}", self.row, self.measured, self.unit)
    }
}

#[derive(Debug, Serialize)]
struct Row {
    name: &'static str,
    target: Option<Bound>,
    /// The value that is compared with the target.
    result: Option<f64>,
    outcome: Outcome,
    rounds: Vec<Sample>,
}

impl Row {
    fn new(sample: Sample) -> Row {
        let (name, target) = (sample.row, sample.target);
        let mut row = Row { name, target, result: None, outcome: Outcome::NotJudged, rounds: Vec::new() };
        row.add(sample);
        row
    }

    fn spread(&self) -> Option<Spread> {
        Spread::of(self.rounds.iter().map(Sample::value))
    }

    fn add(&mut self, sample: Sample) {
        self.rounds.push(sample);
        let Some(spread) = self.spread() else { return };
        let is_ratio = sample.baseline.is_some();
        let result = if is_ratio { spread.median } else { spread.max };
        let noisy = is_ratio && spread.percent() > SPREAD_PERCENT_MAX;
        self.result = Some(result);
        self.outcome = match self.target {
            None => Outcome::Stated,
            Some(_) if spread.trials < self.rounds.len() => Outcome::NotJudged,
            Some(bound) if noisy && bound.holds(spread.min) != bound.holds(spread.max) => Outcome::NotJudged,
            Some(bound) if bound.holds(result) => Outcome::Holds,
            Some(_) => Outcome::FallsShort,
        };
    }
}

/// A case that did not finish its rounds.
#[derive(Debug, Serialize)]
struct Abandoned {
    case: Case,
    outcome: Outcome,
    reason: String,
}

/// The rows of a run.
#[derive(Debug, Default, Serialize)]
pub(super) struct Table {
    rows: Vec<Row>,
    abandoned: Vec<Abandoned>,
}

impl Table {
    pub(super) fn add(&mut self, sample: Sample) {
        match self.rows.iter_mut().find(|row| row.name == sample.row) {
            Some(row) => row.add(sample),
            None => self.rows.push(Row::new(sample)),
        }
    }

    pub(super) fn abandon(&mut self, case: Case, error: &Error) {
        let outcome = if error.is_missing() { Outcome::NotRun } else { Outcome::Failed };
        self.abandoned.push(Abandoned { case, outcome, reason: error.to_string() });
    }

    pub(super) fn write(&self, report: &mut Report) {
        report.clean = self.abandoned.iter().all(|case| case.outcome != Outcome::Failed);
        report.passed = report.clean && self.rows.iter().all(|row| row.outcome != Outcome::FallsShort);
        report.add(serde_json::json!(self));
        let Machine { cpu, commit, build, .. } = &report.machine;
        report.line(format!("{cpu}, commit {commit} ({build})"));
        report.line(format!("{:<26} {:>9} {:<9} {:<12} rounds", "row", "result", "target", "outcome"));
        for row in &self.rows {
            let result = row.result.map_or("-".to_owned(), |result| format!("{result:.2}"));
            let target = row.target.map(|bound| bound.to_string()).unwrap_or_default();
            let range = row.spread().zip(row.rounds.first()).map_or(String::new(), |(spread, first)| {
                let unit = if first.baseline.is_some() { "times" } else { first.unit };
                format!(" {:.2} to {:.2} {unit}", spread.min, spread.max)
            });
            report.line(format!(
                "{:<26} {result:>9} {target:<9} {:<12}{range}",
                row.name,
                row.outcome.name()
            ));
        }
        for Abandoned { case, outcome, reason } in &self.abandoned {
            let case = case.to_possible_value().unwrap_or_default();
            report.line(format!("{} {}: {reason}", case.get_name(), outcome.name()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_judged_by_their_median_and_limits_by_their_worst_round() {
        for (rounds, baseline, expected) in [
            ([1.9, 1.9, 2.1], Some(1.0), Outcome::Holds),
            ([1.9, 1.9, 2.1], None, Outcome::FallsShort),
            ([1.0, 1.9, 3.0], Some(1.0), Outcome::NotJudged),
            ([1.0, 1.9, 3.0], Some(2.0), Outcome::Holds),
            ([3.0, 5.0, 9.0], Some(1.0), Outcome::FallsShort),
            ([1.0, 1.0, 1.0], Some(0.0), Outcome::NotJudged),
        ] {
            let [first, rest @ ..] =
                rounds.map(|measured| Sample { baseline, ..Sample::new("row", "s", measured).at_most(2.0) });
            let mut row = Row::new(first);
            rest.into_iter().for_each(|sample| row.add(sample));
            assert_eq!(row.outcome, expected, "{rounds:?} over {baseline:?}");
        }
    }
}
