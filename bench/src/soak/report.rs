//! The result of a soak, as a table or as JSON. Scope: one run.
//! Not here: the rules (`judge`).

use std::process::ExitCode;

use super::SoakArgs;
use super::judge::{Cycle, OF_TIME, Outcome, Run, Verdict, judge, ledger, mib, passed, unless, verdict};
use crate::machine::{Machine, load_average};

/// Judges a run and prints the result. `end_status` is the broker's exit status, or `None` if it had to be killed.
pub(crate) fn print(plan: &SoakArgs, took_s: f64, run: &Run, end_status: Option<i32>) -> ExitCode {
    let mut verdicts = judge(run);
    verdicts.push(unless("healthy", &run.health_problems, "health passed".to_owned(), "within 60 s"));
    let ended = end_status.map_or("killed".to_owned(), |status| format!("status {status}"));
    verdicts.push(verdict("the end in order", ended, "status 0", end_status == Some(0)));
    for verdict in &mut verdicts {
        if plan.no_times && OF_TIME.contains(&&*verdict.rule) && verdict.outcome != Outcome::Kept {
            verdict.outcome = Outcome::Stated;
        }
    }
    let (passed, words) = (passed(&verdicts), ledger(run).words);
    if plan.json {
        let json = serde_json::json!({
            "kind": "soak",
            "cycles_asked": plan.cycles,
            "seconds": plan.seconds,
            "took_s": took_s,
            "machine": Machine::look(),
            "load_average": load_average(),
            "verdicts": verdicts,
            "end_status": end_status,
            "words": words,
            "cycles": run.cycles,
            "more": run.more,
            "appended_at_broker": run.appended_at_broker,
            "restarts": run.restarts,
            "passed": passed,
        });
        println!("{json}");
    } else {
        println!("soak: {} cycles of {:.0} s in {took_s:.0} s", run.cycles.len(), plan.seconds);
        let width = verdicts.iter().map(|verdict| verdict.rule.len()).max().unwrap_or(0);
        for Verdict { rule, measured, bound, outcome } in &verdicts {
            let word = match outcome {
                Outcome::Kept => "kept",
                Outcome::Broken => "BROKEN",
                Outcome::NotJudged => "NOT JUDGED",
                Outcome::Stated => "stated",
            };
            println!("{word:<10}  {rule:<width$}  {measured}  ({bound})");
        }
        words.iter().for_each(|words| println!("  {words}"));
    }
    if passed { ExitCode::SUCCESS } else { ExitCode::from(4) }
}

pub(crate) fn progress(number: u32, cycle: &Cycle) -> String {
    let rest = cycle.rest_ms.map_or("NOT AT REST".to_owned(), |ms| format!("at rest after {ms} ms"));
    let descriptors: u64 = cycle.after.open.by_kind.values().sum::<u64>() + cycle.after.open.data_files;
    format!(
        "cycle {number}: peak {:.1} MiB, {:.1} MiB {rest}, {descriptors} descriptors, {} threads",
        mib(cycle.peak_bytes),
        mib(cycle.after.resident_bytes),
        cycle.after.threads
    )
}
