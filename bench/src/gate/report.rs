//! The result of a run of the table, and how it is shown. Scope: plain values.
//! Invariants: one line a row, every row of the run.
//! Not here: judging (`verdict`).

use std::fmt;

use serde::Serialize;

use super::arm::Arm;
use super::memory::PeakMemory;
use super::rows::Row;
use super::verdict::{Judged, Round};
use crate::engine::{Bound, Metrics, Outcome, Report};

/// An arm with its metrics, one for each round that counts.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Side {
    pub arm: String,
    pub trials: Vec<Metrics>,
}

/// One row.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct RowReport {
    pub name: &'static str,
    pub about: &'static str,
    pub figure: &'static str,
    pub must: String,
    pub aim: String,
    pub of: Option<Side>,
    pub against: Option<Side>,
    /// The reference for `cpu_ratio`.
    pub in_memory: Option<Side>,
    #[serde(flatten)]
    pub judged: Judged,
}

impl RowReport {
    pub(crate) fn new(row: &Row, rounds: &[Round], judged: Judged) -> RowReport {
        let bound = |bound: Option<Bound>| bound.map_or("-".to_owned(), |bound| bound.to_string());
        let side = |arm: Option<&Arm>, of: fn(&Round) -> Option<Metrics>| {
            arm.map(|arm| Side { arm: arm.to_string(), trials: rounds.iter().filter_map(of).collect() })
        };
        RowReport {
            name: row.name,
            about: row.about,
            figure: row.criteria.metric.name(),
            must: bound(row.criteria.must),
            aim: bound(row.criteria.aim),
            of: side(Some(&row.of), |round| Some(round.of)),
            against: side(row.against.as_ref(), |round| round.against),
            in_memory: side(row.in_memory.as_ref(), |round| round.in_memory),
            judged,
        }
    }
}

impl fmt::Display for RowReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let judged = &self.judged;
        let show =
            |value: f64| if value.abs() >= 1_000.0 { format!("{value:.0}") } else { format!("{value:.3}") };
        let median = judged.median.map_or("-".to_owned(), show);
        let interval =
            judged.interval.map_or("-".to_owned(), |(low, high)| format!("[{}, {}]", show(low), show(high)));
        write!(
            f,
            "{:<24} {median:>8} {interval:>16}  must {:<10} aim {:<9} {}",
            self.name,
            self.must,
            self.aim,
            judged.outcome.name()
        )?;
        if let Some(reached) = judged.aim_reached {
            f.write_str(if reached { ", aim reached" } else { ", aim not reached" })?;
        }
        if judged.median.is_some() {
            match judged.core_busy_percent {
                (of, Some(against)) => write!(f, "; cores {of:.0} %, {against:.0} % busy")?,
                (of, None) => write!(f, "; core {of:.0} % busy")?,
            }
        }
        if let Some(ratio) = judged.cpu_ratio {
            write!(f, "; {ratio:.2} times the in-memory CPU per byte")?;
        }
        if let Some(why) = &judged.why {
            write!(f, "; {why}")?;
        }
        Ok(())
    }
}

/// A run passes if no row missed its bound or failed, and every broker stayed within its memory budget. Inconclusive rows
/// do not count against it. Any other run exits with 1.
pub(crate) fn write(report: &mut Report, rows: &[RowReport], memory: &[PeakMemory]) {
    use Outcome::{Failed, FallsShort, Holds, NotJudged, NotRun, Stated};
    rows.iter().for_each(|row| report.line(row));
    memory.iter().for_each(|peak| report.line(peak));
    let [hold, short, failed, open, stated, skipped] = [Holds, FallsShort, Failed, NotJudged, Stated, NotRun]
        .map(|outcome| rows.iter().filter(|row| row.judged.outcome == outcome).count());
    report.line(format!(
        "{hold} hold, {short} fall short, {failed} failed, {open} not judged, \
         {stated} stated, {skipped} not run"
    ));
    report.add(serde_json::json!({ "rows": rows, "memory": memory }));
    (report.clean, report.missed_status) = (failed == 0, 1);
    report.passed = short + failed == 0 && memory.iter().all(PeakMemory::is_within_budget);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Cpus, Output};

    fn row(outcome: Outcome) -> RowReport {
        let judged = Judged {
            outcome,
            rounds: vec![1.1, 1.13, 1.2],
            median: Some(1.13),
            interval: Some((1.1, 1.2)),
            spread_percent: Some(4.4),
            aim_reached: Some(false),
            core_busy_percent: (98.0, Some(95.0)),
            cpu_ratio: Some(2.2),
            why: None,
        };
        RowReport::new(&crate::gate::rows::table()[0], &[], judged)
    }

    fn report(outcomes: &[Outcome], memory: &[PeakMemory]) -> Report {
        let mut report = Report::new("gate", Cpus { client: 1, server: 0 }, Output::Text);
        write(&mut report, &outcomes.iter().map(|outcome| row(*outcome)).collect::<Vec<_>>(), memory);
        report
    }

    #[test]
    fn a_row_is_one_line_with_its_bounds_and_its_outcome() {
        let line = row(Outcome::Holds).to_string();
        assert_eq!(line.lines().count(), 1);
        for part in [
            "bulk",
            "1.130",
            "[1.100, 1.200]",
            "must <= 1.20",
            "aim <= 1.08",
            "holds, aim not reached",
            "98 %, 95 %",
            "2.20 times the in-memory CPU",
        ] {
            assert!(line.contains(part), "{part} in {line}");
        }
        let without = Judged::without(Outcome::NotRun, "no sender".to_owned());
        let line = RowReport { judged: without, ..row(Outcome::Holds) }.to_string();
        assert!(line.contains("not run; no sender"), "{line}");
    }

    #[test]
    fn what_falls_short_or_failed_does_not_pass_and_what_was_not_judged_does() {
        let of = |outcomes: &[Outcome]| report(outcomes, &[]);
        assert!(of(&[Outcome::Holds, Outcome::NotJudged, Outcome::NotRun, Outcome::Stated]).passed);
        assert!(!of(&[Outcome::Holds, Outcome::FallsShort]).passed);
        assert!(!of(&[Outcome::Failed]).passed);
        let text = of(&[Outcome::Holds, Outcome::FallsShort, Outcome::NotJudged]).text;
        assert!(
            text.ends_with("1 hold, 1 fall short, 0 failed, 1 not judged, 0 stated, 0 not run\n"),
            "{text}"
        );
        let peak = PeakMemory { broker: "broker", peak_bytes: 3, budget_bytes: 2, log_buffer_bytes: 1 };
        let over = report(&[Outcome::Holds], &[peak]);
        assert!(!over.passed && over.text.contains("OVER BUDGET"));
        let line = of(&[Outcome::FallsShort]).json;
        assert_eq!(
            (&line["rows"][0]["outcome"], &line["rows"][0]["name"]),
            (&"falls_short".into(), &"bulk".into())
        );
    }
}
