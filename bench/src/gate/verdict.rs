//! Decides whether a row passes. Scope: plain values; no clock, no process.
//! Owns: the judgement.
//! Invariants: a row passes or fails only when the confidence interval of its median ratio is wholly on one side of its
//! bound. A row that measured the load generator or the hypervisor is inconclusive. An unclean run fails.
//! Not here: where the metrics come from (`run`).

use serde::Serialize;

use super::arm::{Arm, Metric};
use crate::engine::{Bound, Error, Metrics, Outcome};
use crate::measure::{Spread, median, median_interval};

/// A core that is busier than this, in percent, is saturated.
pub(crate) const BUSY_PERCENT: f64 = 95.0;

/// If the hypervisor steals this many percent more CPU from one side than from the other, rates and latencies measure
/// the host instead.
const STOLEN_PERCENT: f64 = 3.0;

/// The criteria of a row.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Criteria {
    pub metric: Metric,
    /// Judge the difference between the arm and its baseline instead of their ratio.
    pub difference: bool,
    pub must: Option<Bound>,
    pub aim: Option<Bound>,
    /// The confidence level of the median's interval, such as 0.95.
    pub confidence: f64,
}

/// One round of a row.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Round {
    pub of: Metrics,
    pub against: Option<Metrics>,
    /// The same shape in memory, for `cpu_ratio`.
    pub in_memory: Option<Metrics>,
}

/// The judgement of a row.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct Judged {
    pub outcome: Outcome,
    /// Ratios of the rounds, or the metric itself where there is nothing to compare with.
    pub rounds: Vec<f64>,
    pub median: Option<f64>,
    /// The confidence interval of the median.
    pub interval: Option<(f64, f64)>,
    /// Half of the range of the rounds over their median, percent.
    pub spread_percent: Option<f64>,
    pub aim_reached: Option<bool>,
    /// The median CPU use of the busiest thread, for the arm and its baseline, in percent.
    pub core_busy_percent: (f64, Option<f64>),
    /// Median CPU per byte relative to the same shape in memory.
    pub cpu_ratio: Option<f64>,
    /// An explanation, if the outcome alone is not enough.
    pub why: Option<String>,
}

impl Judged {
    /// A row without metrics.
    #[must_use]
    pub(crate) fn without(outcome: Outcome, why: String) -> Judged {
        Judged { outcome, why: Some(why), ..Judged::default() }
    }
}

/// The ratio or the difference of each round, as far as both sides have the metric.
#[must_use]
pub(crate) fn ratios(criteria: &Criteria, rounds: &[Round]) -> Vec<f64> {
    let metric = criteria.metric;
    let ratio = |Round { of, against, .. }: &Round| match against {
        Some(against) if criteria.difference => Some(metric.of(of)? - metric.of(against)?),
        Some(against) => Some(metric.of(of)? / metric.of(against)?),
        None => metric.of(of),
    };
    rounds.iter().filter_map(ratio).collect()
}

/// Judges a row.
#[must_use]
pub(crate) fn judge(criteria: &Criteria, rounds: &[Round], failure: Option<(&Arm, &Error)>) -> Judged {
    if let Some((arm, error)) = failure {
        let outcome = if error.is_missing() { Outcome::NotJudged } else { Outcome::Failed };
        return Judged::without(outcome, format!("{arm}: {error}"));
    }
    let found = ratios(criteria, rounds);
    let Some(spread) = Spread::of(found.iter().copied()) else {
        return Judged::without(Outcome::NotJudged, "no round produced a measurement".to_owned());
    };
    let interval = median_interval(&found, criteria.confidence);
    let (outcome, why) = outcome(criteria, rounds, found.len());
    let judged = !matches!(outcome, Outcome::NotJudged | Outcome::Failed);
    let busy = |of: &dyn Fn(&Round) -> Option<f64>| medians(rounds.iter().filter_map(of));
    Judged {
        outcome,
        rounds: found,
        median: Some(spread.median),
        interval,
        spread_percent: Some(spread.percent()),
        aim_reached: criteria.aim.filter(|_| judged).map(|aim| aim.holds(spread.median)),
        core_busy_percent: (
            busy(&|Round { of, .. }| Some(of.core_busy_percent)).unwrap_or(0.0),
            busy(&|Round { against, .. }| against.as_ref().map(|against| against.core_busy_percent)),
        ),
        cpu_ratio: medians(cpu_ratios(rounds)),
        why,
    }
}

fn medians(values: impl Iterator<Item = f64>) -> Option<f64> {
    let values: Vec<f64> = values.collect();
    (!values.is_empty()).then(|| median(&values))
}

fn outcome(criteria: &Criteria, rounds: &[Round], measured: usize) -> (Outcome, Option<String>) {
    let not_judged = |why: String| (Outcome::NotJudged, Some(why));
    if !rounds.iter().all(is_clean) {
        let why = "a batch was refused, lost, repeated or left unanswered";
        return (Outcome::Failed, Some(why.to_owned()));
    }
    if interval(criteria, rounds).is_none() {
        return not_judged(format!("too few rounds for an interval: {measured}"));
    }
    if criteria.must.is_none() {
        return (Outcome::Stated, None);
    }
    let Some(holds) = decide(criteria, rounds) else {
        return not_judged(format!("the interval includes a bound after {measured} rounds"));
    };
    if let Some(why) = taken_by_host(criteria, rounds, holds) {
        return not_judged(why);
    }
    // A rate limited by the load generator is not the server's: it flatters the arm if it is the baseline's, and
    // understates the arm if it is the arm's own.
    let bounded = if holds {
        load_bound(rounds.iter().filter_map(|Round { against, .. }| against.as_ref()))
    } else {
        load_bound(rounds.iter().map(|Round { of, .. }| of))
    };
    if let Some(core) = bounded.filter(|_| criteria.metric.is_rate()) {
        let side = if holds { "of the baseline" } else { "of the broker" };
        return not_judged(format!(
            "core not busy enough: the load generator was saturated and the core {side} was {core:.0} % busy"
        ));
    }
    (if holds { Outcome::Holds } else { Outcome::FallsShort }, None)
}

fn is_clean(round: &Round) -> bool {
    round.of.clean && round.against.iter().chain(&round.in_memory).all(|other| other.clean)
}

fn interval(criteria: &Criteria, rounds: &[Round]) -> Option<(f64, f64)> {
    median_interval(&ratios(criteria, rounds), criteria.confidence)
}

/// Whether the row meets its bound; `None` while that is uncertain.
fn decide(criteria: &Criteria, rounds: &[Round]) -> Option<bool> {
    criteria.must?.decide(interval(criteria, rounds)?)
}

/// Each round's CPU per byte relative to the same shape in memory.
fn cpu_ratios(rounds: &[Round]) -> impl Iterator<Item = f64> {
    rounds.iter().filter_map(|round| Some(round.of.s_per_gb? / round.in_memory?.s_per_gb?))
}

/// How busy the server's core was, if the load generator's CPU was saturated.
fn load_bound<'f>(metrics: impl Iterator<Item = &'f Metrics> + Clone) -> Option<f64> {
    let load = medians(metrics.clone().map(|metrics| metrics.load_busy_percent))?;
    let core = medians(metrics.map(|metrics| metrics.core_busy_percent))?;
    (load > BUSY_PERCENT && core < BUSY_PERCENT).then_some(core)
}

/// Explains the result if the hypervisor stole CPU from the worse side but not from the other.
fn taken_by_host(criteria: &Criteria, rounds: &[Round], holds: bool) -> Option<String> {
    let of = medians(rounds.iter().map(|Round { of, .. }| of.stolen_percent))?;
    let Some(against) =
        medians(rounds.iter().filter_map(|Round { against, .. }| Some(against.as_ref()?.stolen_percent)))
    else {
        let bent = criteria.metric.is_of_time() && !holds && of > STOLEN_PERCENT;
        return bent.then(|| format!("the host took {of:.0} % of the CPUs"));
    };
    let (more, less, side) = if holds { (against, of, "the baseline") } else { (of, against, "the broker") };
    let bent = criteria.metric.is_of_time() && more - less > STOLEN_PERCENT;
    bent.then(|| format!("the host took {more:.0} % of the CPUs from {side}, {less:.0} % from the other"))
}

/// Whether more rounds could give the row a verdict. A row without a bound needs only an interval.
#[must_use]
pub(crate) fn is_unsettled(criteria: &Criteria, rounds: &[Round]) -> bool {
    let open = if criteria.must.is_some() {
        decide(criteria, rounds).is_none()
    } else {
        interval(criteria, rounds).is_none()
    };
    open && rounds.iter().all(is_clean)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(s_per_gb: f64) -> Metrics {
        Metrics { s_per_gb: Some(s_per_gb), core_busy_percent: 97.0, clean: true, ..Metrics::default() }
    }

    fn rate(mb_per_s: f64, core_busy_percent: f64, load_busy_percent: f64) -> Metrics {
        let busy = Metrics { core_busy_percent, load_busy_percent, ..cost(0.5) };
        Metrics { mb_per_s, ..busy }
    }

    fn criteria(must: Bound) -> Criteria {
        Criteria {
            metric: Metric::CostPerByte,
            difference: false,
            must: Some(must),
            aim: Some(Bound::AtMost(1.05)),
            confidence: 0.95,
        }
    }

    fn rates(must: Bound) -> Criteria {
        Criteria { metric: Metric::BytesPerSecond, aim: None, ..criteria(must) }
    }

    fn pair(of: Metrics, against: Metrics) -> Round {
        Round { of, against: Some(against), in_memory: None }
    }

    fn pairs(of: &[f64], against: f64) -> Vec<Round> {
        of.iter().map(|of| pair(cost(*of), cost(against))).collect()
    }

    #[test]
    fn bounds_include_their_edge() {
        assert!(Bound::AtMost(1.2).holds(1.2) && !Bound::AtMost(1.2).holds(1.201));
        assert!(Bound::AtLeast(0.9).holds(0.9) && !Bound::AtLeast(0.9).holds(0.899));
        assert!(Bound::Within(0.25).holds(1.25) && Bound::Within(0.25).holds(0.75));
        assert!(!Bound::Within(0.25).holds(1.26) && !Bound::Within(0.25).holds(0.74));
        assert_eq!(Bound::AtMost(65_536.0).to_string(), "<= 65536");
        assert_eq!(Bound::Within(0.1).to_string(), "1 +- 0.10");
    }

    #[test]
    fn a_row_is_decided_when_its_interval_clears_the_bound() {
        let (at_most, within) = (Bound::AtMost(1.2), Bound::Within(0.1));
        for (bound, ratios, outcome) in [
            (at_most, &[1.1, 1.15, 1.19].repeat(2), Outcome::Holds),
            (at_most, &[1.21, 1.22, 1.3].repeat(2), Outcome::FallsShort),
            // A wide spread does not matter far from the bound, and a narrow one does not help on it.
            (at_most, &[0.3, 0.6, 1.1].repeat(2), Outcome::Holds),
            (at_most, &[2.0, 4.0, 9.0].repeat(2), Outcome::FallsShort),
            (at_most, &[1.19, 1.19, 1.21].repeat(2), Outcome::NotJudged),
            // More rounds outvote an outlier.
            (at_most, &[vec![5.0], vec![1.1; 7]].concat(), Outcome::NotJudged),
            (at_most, &[vec![5.0], vec![1.1; 8]].concat(), Outcome::Holds),
            (at_most, &vec![1.0; 5], Outcome::NotJudged),
            (at_most, &Vec::new(), Outcome::NotJudged),
            (within, &[0.95, 1.05].repeat(3), Outcome::Holds),
            (within, &[0.7, 0.8].repeat(3), Outcome::FallsShort),
            (within, &[0.7, 1.3].repeat(3), Outcome::NotJudged),
        ] {
            let (row, rounds) = (criteria(bound), pairs(ratios, 1.0));
            assert_eq!(judge(&row, &rounds, None).outcome, outcome, "{bound} with {ratios:?}");
            assert_eq!(is_unsettled(&row, &rounds), outcome == Outcome::NotJudged, "{bound} with {ratios:?}");
        }
    }

    #[test]
    fn drift_that_affects_both_sides_changes_no_ratio() {
        let rounds = [pairs(&[0.25; 3], 0.25), pairs(&[0.5625; 3], 0.5)].concat();
        let judged = judge(&criteria(Bound::AtMost(1.2)), &rounds, None);
        assert_eq!((judged.median, judged.interval), (Some(1.0625), Some((1.0, 1.125))));
        assert_eq!((judged.outcome, judged.aim_reached), (Outcome::Holds, Some(false)));
        assert_eq!(judged.core_busy_percent, (97.0, Some(97.0)));
    }

    #[test]
    fn a_run_that_was_not_clean_fails_whatever_it_shows() {
        let mut rounds = pairs(&[0.1, 0.1, 0.1], 0.3);
        rounds[1].against.as_mut().unwrap().clean = false;
        assert_eq!(judge(&criteria(Bound::AtMost(1.2)), &rounds, None).outcome, Outcome::Failed);
        let arm = Arm::Echo(crate::engine::EchoMode::Parked);
        let failed = |error| judge(&criteria(Bound::AtMost(1.2)), &[], Some((&arm, &error))).outcome;
        assert_eq!(failed(Error::NoTls), Outcome::NotJudged);
        assert_eq!(failed(Error::TimedOut("a leader")), Outcome::Failed);
    }

    #[test]
    fn a_rate_that_the_load_bounds_flatters_nobody() {
        let rounds = |of: Metrics, against: Metrics| vec![pair(of, against); 6];
        let must = rates(Bound::AtLeast(0.85));
        // The sink was not saturated, so matching it proves nothing.
        let judged = judge(&must, &rounds(rate(90.0, 98.0, 80.0), rate(100.0, 70.0, 99.0)), None);
        assert_eq!(judged.outcome, Outcome::NotJudged);
        assert!(judged.why.unwrap().contains("core not busy enough"));
        // The broker fails even against an unsaturated sink.
        let judged = judge(&must, &rounds(rate(80.0, 98.0, 80.0), rate(100.0, 70.0, 99.0)), None);
        assert_eq!(judged.outcome, Outcome::FallsShort);
        // The broker was not saturated.
        let judged = judge(&must, &rounds(rate(80.0, 70.0, 99.0), rate(100.0, 98.0, 80.0)), None);
        assert_eq!(judged.outcome, Outcome::NotJudged);
        let judged = judge(&must, &rounds(rate(90.0, 98.0, 99.0), rate(100.0, 98.0, 99.0)), None);
        assert_eq!(judged.outcome, Outcome::Holds);
    }

    #[test]
    fn a_rate_is_not_judged_when_the_host_took_the_cpus_from_the_side_that_looks_worse() {
        let of = |mb_per_s, stolen_percent| Metrics { stolen_percent, ..rate(mb_per_s, 90.0, 80.0) };
        let must = rates(Bound::AtLeast(0.85));
        let outcome = |of, against| judge(&must, &[pair(of, against); 6], None).outcome;
        assert_eq!(outcome(of(50.0, 18.0), of(100.0, 1.0)), Outcome::NotJudged);
        assert_eq!(
            outcome(of(50.0, 18.0), of(100.0, 17.0)),
            Outcome::FallsShort,
            "it took as much from both"
        );
        assert_eq!(outcome(of(50.0, 1.0), of(100.0, 18.0)), Outcome::FallsShort, "even so");
        assert_eq!(outcome(of(90.0, 1.0), of(100.0, 18.0)), Outcome::NotJudged, "it could have been faster");
        assert_eq!(outcome(of(90.0, 18.0), of(100.0, 1.0)), Outcome::Holds, "even so");
        let cost = judge(&criteria(Bound::AtMost(1.2)), &[pair(of(50.0, 18.0), of(50.0, 0.0)); 6], None);
        assert_eq!(cost.outcome, Outcome::Holds, "what is used does not grow when it stands still");
    }

    #[test]
    fn a_long_tail_is_inconclusive_only_if_the_host_paused_the_machine() {
        let must = Criteria { metric: Metric::Tail, ..criteria(Bound::AtMost(3.0)) };
        let outcome = |p999_us, stolen_percent| {
            let of = Metrics { p50_us: 1.0, p999_us, stolen_percent, ..rate(50.0, 70.0, 70.0) };
            judge(&must, &[Round { against: None, ..pair(of, of) }; 6], None).outcome
        };
        assert_eq!(outcome(8.0, 10.0), Outcome::NotJudged);
        assert_eq!(outcome(8.0, 1.0), Outcome::FallsShort);
        assert_eq!(outcome(2.0, 10.0), Outcome::Holds);
    }

    #[test]
    fn a_row_against_the_disk_also_states_its_cost() {
        let disk = Metrics { mb_per_s: 5_000.0, clean: true, ..Metrics::default() };
        let of = Metrics { s_per_gb: Some(0.625), ..rate(2_000.0, 97.0, 60.0) };
        let rounds = [Round { in_memory: Some(cost(0.5)), ..pair(of, disk) }; 6];
        let judged = judge(&rates(Bound::AtLeast(0.65)), &rounds, None);
        assert_eq!((judged.outcome, judged.cpu_ratio), (Outcome::FallsShort, Some(1.25)));
    }

    #[test]
    fn a_figure_alone_is_stated_against_its_aim() {
        let row = Criteria {
            metric: Metric::IdleConnectionBytes,
            must: None,
            aim: Some(Bound::AtMost(65_536.0)),
            ..criteria(Bound::AtMost(1.0))
        };
        let metrics = Metrics { idle_connection_bytes: Some(50_000.0), clean: true, ..Metrics::default() };
        let judged = judge(&row, &[Round { of: metrics, against: None, in_memory: None }; 6], None);
        assert_eq!((judged.outcome, judged.aim_reached), (Outcome::Stated, Some(true)));
        assert_eq!((judged.median, judged.core_busy_percent.1), (Some(50_000.0), None));
    }

    #[test]
    fn a_difference_is_what_the_arm_has_more() {
        let more = Criteria { metric: Metric::P50, difference: true, ..criteria(Bound::AtMost(10.0)) };
        let of = |p50_us| Metrics { p50_us, clean: true, ..Metrics::default() };
        let judged = judge(&more, &[pair(of(109.0), of(100.0)); 6], None);
        assert_eq!((judged.outcome, judged.median), (Outcome::Holds, Some(9.0)));
    }
}
