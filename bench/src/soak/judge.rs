//! Checks a soak run against its rules. Scope: a pure function of the observations.
//! Owns: the rules with their bounds, and the table of verdicts.
//! Invariants: a rule that cannot be judged is reported and does not pass; only the observations decide.
//! Not here: collecting observations (`sample`, `tally`), what the load was (`steady`, `churn`, `slow`, `overload`).
//!
//! A run passes if:
//!
//! - every acknowledged record and change arrives once, in order and intact;
//! - memory late in the run is within 1% plus 8 MiB of the first three cycles, with two extra cycles to confirm any growth;
//! - descriptors, threads, gauges and locked memory (other than the indexes of existing segments) return to their earlier
//!   levels;
//! - `felix cluster health` passes after the cycles, and again after the restarts;
//! - overload keeps 80% of goodput, and refusals arrive within 100 ms of `publish_queue_wait_ms`;
//! - idle p99 latency returns to three times its baseline, or 20 ms, within 5 s.
//!
//! The last two rules use the best cycle, because other processes disturb timing. Then come 20 restarts and kills, which
//! must lose or dead-letter no record. Builds with `--profile ci` also step the broker's clock.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde::Serialize;

use super::sample::Held;
use super::tally::{Ledger, Part};

/// The number of initial cycles that later ones are compared with. They fill the broker's retention.
pub(crate) const REFERENCE: usize = 3;
/// The fewest cycles that leave two after the reference. A rule fails only if both of them break it.
pub(crate) const CYCLES_MIN: u32 = REFERENCE as u32 + 2;
/// How far a later cycle's memory may exceed the maximum of the reference cycles.
pub(crate) const GROWTH_MAX: f64 = 0.01;
/// Extra bytes that do not count as growth, because the allocator returns memory late and in pieces.
pub(crate) const SLACK_BYTES: u64 = 8 << 20;
/// The share of goodput that must remain under overload.
pub(crate) const GOODPUT_MIN: f64 = 0.8;
/// How late a refusal may be, in milliseconds beyond the broker's configured wait.
pub(crate) const REFUSAL_MAX_MS: u64 = 100;
/// How long latency may take to recover after overload, in milliseconds.
pub(crate) const QUIET_MAX_MS: u64 = 5_000;

/// Timing and rate rules, which other load on the machine can break.
pub(crate) const OF_TIME: [&str; 3] = ["goodput under overload", "refusals in time", "quiet p99 back"];

/// The observations of one cycle.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct Cycle {
    /// The broker's resources at rest, before and after the cycle.
    pub before: Held,
    pub after: Held,
    /// From the end of the last phase to rest, milliseconds; `None` when the broker did not come to rest in time.
    pub rest_ms: Option<u64>,
    /// Peak memory during the cycle, in bytes.
    pub peak_bytes: u64,
    pub ledger: Ledger,
    pub overload: Option<Overload>,
    pub quiet: Option<Quiet>,
}

/// The broker's behaviour under overload.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct Overload {
    /// Records accepted per second in a closed loop.
    pub capacity: f64,
    /// Each offered multiple of the capacity, with the records accepted per second.
    pub offered: Vec<(u32, f64)>,
    /// Refusals, and how late the slowest was, in milliseconds beyond the broker's configured wait.
    pub refusals: u64,
    pub latest_ms: u64,
}

impl Overload {
    /// The lowest goodput as a share of the capacity.
    #[must_use]
    pub(crate) fn goodput(&self) -> f64 {
        let least = self.offered.iter().map(|(_, taken)| *taken).fold(f64::INFINITY, f64::min);
        if self.capacity > 0.0 && least.is_finite() { least / self.capacity } else { 0.0 }
    }
}

/// How soon the latency of single requests recovered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(crate) struct Quiet {
    /// The 99th percentile before the cycle's load, and the threshold for recovery, in microseconds.
    pub before_us: u64,
    pub bound_us: u64,
    /// Milliseconds until it recovered; `None` if it did not in time.
    pub back_ms: Option<u64>,
}

/// The observations of a whole run.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Run {
    pub cycles: Vec<Cycle>,
    /// How many extra cycles were run at the end because memory appeared to grow.
    pub more: u32,
    /// Records that the broker counted as appended since the first cycle began.
    pub appended_at_broker: u64,
    /// The counts of the restart phase, which follows the cycles.
    pub restarts: Ledger,
    /// Why the health check failed after the cycles or after the restarts.
    pub health_problems: Vec<String>,
}

/// The outcome of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Kept,
    Broken,
    /// The rule lacks the observations it needs.
    NotJudged,
    /// The rule would fail, but is only reported because the machine is shared.
    Stated,
}

/// One line of the table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Verdict {
    pub rule: String,
    pub measured: String,
    pub bound: String,
    pub outcome: Outcome,
}

/// Metrics of one sample, by name.
type Named<T> = BTreeMap<String, T>;

/// Judges all rules, in the order of the table.
#[must_use]
pub(crate) fn judge(run: &Run) -> Vec<Verdict> {
    let locked = |held: &Held| {
        [("locked bytes".to_owned(), held.locked_bytes), ("pinned bytes".to_owned(), held.pinned_bytes)]
            .into()
    };
    let mut table = memory_rules(run).to_vec();
    table.extend([
        at_rest(run),
        no_more(run, "file descriptors", |held| held.open.by_kind.clone()),
        data_files(run),
        no_more(run, "threads", |held| [("threads".to_owned(), held.threads)].into()),
        same(run, "locked memory", locked, |last| last.values().sum::<u64>().to_string()),
        same(run, "gauges", |held| held.gauges.clone(), |last| format!("{} the same", last.len())),
    ]);
    let whole = ledger(run);
    table.extend(whole.parts.keys().map(|part| counted(*part, &whole)));
    table.push(appended(run, &whole));
    table.extend([goodput(run), refusals(run), quiet(run)]);
    table
}

/// Whether all rules pass.
#[must_use]
pub(crate) fn passed(table: &[Verdict]) -> bool {
    table.iter().all(|verdict| matches!(verdict.outcome, Outcome::Kept | Outcome::Stated))
}

/// The counts of all cycles together.
#[must_use]
pub(crate) fn ledger(run: &Run) -> Ledger {
    let mut whole: Ledger = run.cycles.iter().map(|cycle| cycle.ledger.clone()).collect();
    // The broker's count of appended records is read before the first restart.
    whole.add(Ledger { appended: 0, maybe_appended: 0, ..run.restarts.clone() });
    whole
}

pub(crate) fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

pub(crate) fn verdict(rule: &str, measured: String, bound: impl Into<String>, kept: bool) -> Verdict {
    let outcome = if kept { Outcome::Kept } else { Outcome::Broken };
    Verdict { rule: rule.to_owned(), measured, bound: bound.into(), outcome }
}

/// Passes, showing `measured`, if there are no `problems`.
pub(crate) fn unless(rule: &str, problems: &[String], measured: String, bound: &str) -> Verdict {
    let kept = problems.is_empty();
    verdict(rule, if kept { measured } else { problems.join("; ") }, bound, kept)
}

fn not_judged(rule: &str, why: &str) -> Verdict {
    let outcome = Outcome::NotJudged;
    Verdict { rule: rule.to_owned(), measured: why.to_owned(), bound: String::new(), outcome }
}

/// The reference cycles, and the last two cycles after them. One cycle's value can be an accident of timing (whatever
/// was parked when it was sampled), but a value that two cycles share is not.
fn early_and_late(cycles: &[Cycle]) -> Option<(&[Cycle], &[Cycle])> {
    let late = cycles.get(REFERENCE..).filter(|late| !late.is_empty())?;
    Some((&cycles[..REFERENCE], &late[late.len().saturating_sub(2)..]))
}

/// Whether memory appears to have grown, so that more cycles are needed to see if it continues.
#[must_use]
pub(crate) fn looks_grown(run: &Run) -> bool {
    memory_rules(run).iter().any(|verdict| verdict.outcome == Outcome::Broken)
}

fn memory_rules(run: &Run) -> [Verdict; 2] {
    [
        memory(run, "peak of memory", |cycle| cycle.peak_bytes),
        memory(run, "memory at rest", |cycle| cycle.after.resident_bytes),
    ]
}

/// Passes if late cycles use no more memory than early ones. It also passes if they use more because they did more
/// work, and the extra cycles show no further growth.
fn memory(run: &Run, rule: &str, of: impl Fn(&Cycle) -> u64) -> Verdict {
    let (planned, more) = run.cycles.split_at(run.cycles.len().saturating_sub(run.more as usize));
    let Some((early, late)) = early_and_late(planned) else { return not_judged(rule, "too few cycles") };
    let most_of = |cycles: &[Cycle]| cycles.iter().map(&of).max().unwrap_or(0);
    let least_of = |cycles: &[Cycle]| cycles.iter().map(&of).min().unwrap_or(0);
    let (before, after) = (most_of(early), least_of(late));
    if before == 0 || after == 0 {
        return not_judged(rule, "memory was not read");
    }
    let most = (before as f64 * (1.0 + GROWTH_MAX)) as u64 + SLACK_BYTES;
    let mut measured = format!("{:.1} MiB at the end, {:.1} MiB before", mib(after), mib(before));
    let mut kept = after <= most;
    if !kept && !more.is_empty() {
        // A leak grows by the same amount in each cycle, so at least half of that must recur.
        let each = (after - before) / (planned.len() - REFERENCE - 1).max(1) as u64;
        kept = least_of(more) < most_of(late) + each / 2;
        measured = format!("{measured}, {:.1} MiB in {} cycles more", mib(least_of(more)), more.len());
    }
    verdict(rule, measured, format!("{:.1} MiB", mib(most)), kept)
}

/// Passes if the resources at rest in late cycles do not exceed those of some early cycle. Equality is too strict,
/// because control-plane connections and disk threads come and go.
fn no_more(run: &Run, rule: &str, of: fn(&Held) -> Named<u64>) -> Verdict {
    let Some((early, late)) = early_and_late(&run.cycles) else { return not_judged(rule, "too few cycles") };
    let Some(last) = late.last().map(|cycle| of(&cycle.after)).filter(|last| !last.is_empty()) else {
        return not_judged(rule, "nothing was read");
    };
    let mut words = Vec::new();
    for name in last.keys() {
        let count = |cycle: &Cycle| of(&cycle.after).get(name).copied().unwrap_or(0);
        let before = early.iter().map(count).max().unwrap_or(0);
        let after = late.iter().map(count).min().unwrap_or(0);
        if after > before {
            words.push(format!("{name} {before} -> {after}"));
        }
    }
    unless(rule, &words, last.values().sum::<u64>().to_string(), "no more than after an early cycle")
}

/// Passes if the broker has no clients and no queued work within the time limit.
fn at_rest(run: &Run) -> Verdict {
    const RULE: &str = "rest after each cycle";
    let mut words = Vec::new();
    for (number, cycle) in (1..).zip(&run.cycles) {
        for (name, value) in cycle.after.busy() {
            words.push(format!("cycle {number}: {name} is {value}"));
        }
        if cycle.rest_ms.is_none() && cycle.after.busy().is_empty() {
            words.push(format!("cycle {number}: late"));
        }
    }
    let Some(slowest) = run.cycles.iter().map(|cycle| cycle.rest_ms.unwrap_or(0)).max() else {
        return not_judged(RULE, "no cycle");
    };
    unless(RULE, &words, format!("after {slowest} ms at most"), "all gauges at 0")
}

/// Passes if the values at rest are the same after each cycle as before it. The first cycle is exempt, because it
/// creates long-lived resources.
fn same<T: PartialEq + Display>(
    run: &Run,
    rule: &str,
    of: fn(&Held) -> Named<T>,
    summary: fn(&Named<T>) -> String,
) -> Verdict {
    let [_, .., last] = &run.cycles[..] else { return not_judged(rule, "too few cycles") };
    let last = of(&last.after);
    if last.is_empty() {
        return not_judged(rule, "nothing was read");
    }
    let mut words = Vec::new();
    for (number, cycle) in (1..).zip(&run.cycles).skip(1) {
        let (before, after) = (of(&cycle.before), of(&cycle.after));
        let gone = before.keys().filter(|name| !after.contains_key(*name));
        for name in after.keys().chain(gone).filter(|name| before.get(*name) != after.get(*name)) {
            let [was, is] =
                [&before, &after].map(|held| held.get(name).map_or("none".to_owned(), T::to_string));
            words.push(format!("cycle {number}: {name} {was} -> {is}"));
        }
    }
    unless(rule, &words, summary(&last), "as before each cycle")
}

/// A data file is open at most three times, for synced writes, plain writes and reads, and not at all once it is deleted.
fn data_files(run: &Run) -> Verdict {
    const RULE: &str = "open data files";
    let Some(last) = run.cycles.last() else { return not_judged(RULE, "no cycle") };
    let deleted: u64 = run.cycles.iter().map(|cycle| cycle.after.open.data_deleted).sum();
    let again = run.cycles.iter().all(|cycle| cycle.after.open.data_each_max <= 3);
    let open = &last.after.open;
    verdict(
        RULE,
        format!("{} open, {} of them again, {deleted} deleted", open.data_files, open.data_again),
        "each three times at most, none deleted",
        deleted == 0 && again,
    )
}

/// Passes if every request has an outcome and every acknowledged item is delivered exactly once.
fn counted(part: Part, whole: &Ledger) -> Verdict {
    let tally = whole.parts.get(&part).copied().unwrap_or_default();
    let mut measured = format!("{} asked, {} done", tally.asked, tally.done);
    let outcomes = [(tally.refused, "refused"), (tally.unknown, "unknown"), (tally.told, "told")];
    let faults = [(tally.missing, "MISSING"), (tally.repeated, "REPEATED"), (tally.wrong, "WRONG")];
    for (count, word) in outcomes.into_iter().chain(faults).filter(|(count, _)| *count > 0) {
        measured += &format!(", {count} {word}");
    }
    let lost = tally.missing + tally.repeated + tally.wrong;
    let delivered = match part {
        Part::Cache | Part::Counter | Part::Churn | Part::Flood | Part::IdleProducer | Part::ClockSteps => {
            true
        }
        _ => tally.told > 0,
    };
    let rule = format!("{}: nothing lost", part.name());
    let kept = lost == 0 && tally.balances() && tally.done > 0 && delivered;
    let bound = if part == Part::RestartGroup { "each at least once, none dead" } else { "each once" };
    verdict(&rule, measured, bound, kept)
}

/// Passes if the broker's count of appended records matches its acks.
fn appended(run: &Run, whole: &Ledger) -> Verdict {
    let (least, most) = (whole.appended, whole.appended + whole.maybe_appended);
    let bound = if least == most { least.to_string() } else { format!("{least} to {most}") };
    let kept = least > 0 && (least..=most).contains(&run.appended_at_broker);
    verdict("records appended", run.appended_at_broker.to_string(), bound, kept)
}

/// Judges goodput under overload by the best cycle: other load on the machine varies between cycles, but the effect of
/// overload does not.
fn goodput(run: &Run) -> Verdict {
    const RULE: &str = "goodput under overload";
    let seen: Vec<f64> =
        run.cycles.iter().filter_map(|cycle| cycle.overload.as_ref()).map(Overload::goodput).collect();
    let Some(best) = seen.iter().copied().reduce(f64::max) else { return not_judged(RULE, "no overload") };
    let least = seen.iter().copied().fold(best, f64::min);
    let measured = format!("{best:.2} of the capacity in the best cycle, {least:.2} in the worst");
    verdict(RULE, measured, format!("{GOODPUT_MIN:.2}"), best >= GOODPUT_MIN)
}

/// Judges the timeliness of refusals by the best cycle, for the same reason.
fn refusals(run: &Run) -> Verdict {
    const RULE: &str = "refusals in time";
    let overloads = run.cycles.iter().filter_map(|cycle| cycle.overload.as_ref());
    let refusing: Vec<&Overload> = overloads.filter(|overload| overload.refusals > 0).collect();
    let Some(best) = refusing.iter().map(|overload| overload.latest_ms).min() else {
        return not_judged(RULE, "nothing was refused");
    };
    let count: u64 = refusing.iter().map(|overload| overload.refusals).sum();
    let worst = refusing.iter().map(|overload| overload.latest_ms).max().unwrap_or(best);
    let measured = format!("{count}, the last {best} ms late in the best cycle, {worst} ms in the worst");
    verdict(RULE, measured, format!("{REFUSAL_MAX_MS} ms"), best <= REFUSAL_MAX_MS)
}

/// Judges the recovery of idle latency by the best cycle, for the same reason.
fn quiet(run: &Run) -> Verdict {
    const RULE: &str = "quiet p99 back";
    let seen: Vec<Quiet> = run.cycles.iter().filter_map(|cycle| cycle.quiet).collect();
    if seen.is_empty() {
        return not_judged(RULE, "the machine was never quiet");
    }
    let back: Vec<u64> = seen.iter().filter_map(|quiet| quiet.back_ms).collect();
    let bound = format!("{QUIET_MAX_MS} ms");
    match back.iter().min() {
        Some(best) => {
            let late = seen.len() - back.len();
            let worst = back.iter().max().unwrap_or(best);
            let never = if late > 0 { format!(", not in {late}") } else { String::new() };
            let measured = format!("{best} ms in the best cycle, {worst} ms in the worst{never}");
            verdict(RULE, measured, bound, *best <= QUIET_MAX_MS)
        }
        None => verdict(RULE, "in no cycle".to_owned(), bound, false),
    }
}

#[cfg(test)]
mod tests;
