//! Runs arms in alternating rounds and keeps their metrics. Scope: one comparison.
//! Invariants: an arm that has failed does not run again. Each trial is logged to standard error.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use super::{Error, Metrics, Series};
use crate::measure::{StolenSample, round_order};

/// The trials of one arm.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    /// By round, from 1.
    pub rounds: BTreeMap<u32, Metrics>,
    pub error: Option<Error>,
    /// How long the last trial took.
    pub took: Duration,
}

impl Trials {
    /// One metric of every round. A trial that lacks it counts as 0.
    pub(crate) fn series<T: Into<Option<f64>>>(&self, metric: impl Fn(&Metrics) -> T) -> Series {
        Series::of(self.rounds.values().map(|metrics| metric(metrics).into().unwrap_or(0.0)))
    }

    #[must_use]
    pub(crate) fn is_clean(&self) -> bool {
        self.rounds.values().all(|metrics| metrics.clean)
    }
}

/// Distinct arms with their trials.
#[derive(Debug)]
pub(crate) struct Rounds<A>(pub Vec<(A, Trials)>);

impl<A: Display + PartialEq> Rounds<A> {
    /// An arm that appears twice is measured once.
    pub(crate) fn new(arms: impl IntoIterator<Item = A>) -> Rounds<A> {
        let mut rounds = Rounds(Vec::new());
        for arm in arms {
            if rounds.trials(&arm).is_none() {
                rounds.0.push((arm, Trials::default()));
            }
        }
        rounds
    }

    pub(crate) fn trials(&self, arm: &A) -> Option<&Trials> {
        self.0.iter().find(|(known, _)| known == arm).map(|(_, trials)| trials)
    }

    /// Runs round `number`. `trial` returns `None` to skip an arm.
    pub(crate) fn run(
        &mut self,
        number: u32,
        mut trial: impl FnMut(&A, &Trials) -> Option<Result<Metrics, Error>>,
    ) {
        let arms = self.0.iter_mut().filter(|(_, trials)| trials.error.is_none());
        for (arm, trials) in round_order(number, arms) {
            let (begun, before) = (Instant::now(), StolenSample::now());
            match trial(arm, trials) {
                Some(Ok(metrics)) => {
                    let metrics =
                        Metrics { stolen_percent: StolenSample::now().percent_since(&before), ..metrics };
                    eprintln!("round {number}, {arm}: {metrics}");
                    trials.rounds.insert(number, metrics);
                }
                Some(Err(error)) => {
                    eprintln!("round {number}, {arm}: {error}");
                    trials.error = Some(error);
                }
                None => continue,
            }
            trials.took = begun.elapsed();
        }
    }

    /// Runs `count` rounds of every arm.
    ///
    /// # Errors
    /// The first error that `is_fatal` accepts. Any other error ends only its own arm.
    pub(crate) fn run_all(
        &mut self,
        count: u32,
        is_fatal: impl Fn(&Error) -> bool,
        mut trial: impl FnMut(&A) -> Result<Metrics, Error>,
    ) -> Result<(), Error> {
        let mut fatal = None;
        for number in 1..=count {
            self.run(number, |arm, _| match fatal.is_none().then(|| trial(arm))? {
                Err(error) if is_fatal(&error) => {
                    fatal = Some(error);
                    None
                }
                outcome => Some(outcome),
            });
        }
        fatal.map_or(Ok(()), Err)
    }
}

/// Runs `count` rounds of the arms in `names`, which must differ. `trial` gets the index of the arm to run.
///
/// # Errors
/// The first trial that fails.
pub(crate) fn alternate<const N: usize>(
    count: u32,
    names: [&str; N],
    mut trial: impl FnMut(usize) -> Result<Metrics, Error>,
) -> Result<[Trials; N], Error> {
    let mut rounds = Rounds::new(names);
    rounds.run_all(count, |_| true, |arm| trial(names.iter().take_while(|name| *name != arm).count()))?;
    Ok(std::array::from_fn(|index| std::mem::take(&mut rounds.0[index].1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_alternate_and_a_failure_ends_its_arm_or_the_comparison() {
        for (fatal, expected) in [(false, "abccbaac"), (true, "abccb")] {
            let (mut rounds, mut order) = (Rounds::new(['a', 'b', 'a', 'c']), String::new());
            let trial = |arm: &char| {
                order.push(*arm);
                if order.len() == 5 { Err(Error::NoTls) } else { Ok(Metrics::default()) }
            };
            assert_eq!(rounds.run_all(3, |_| fatal, trial).is_err(), fatal);
            assert_eq!((order.as_str(), rounds.0[1].1.error.is_some()), (expected, !fatal));
        }
    }
}
