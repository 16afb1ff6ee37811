//! Counts requests, outcomes and deliveries. Scope: one phase of one cycle; added up over the run.
//! Owns: the counts, the check of a reader's sequence, and messages for the first inconsistencies.
//! Invariants: a response counts under exactly one outcome; an inconsistency is counted even if its message is not
//! kept.
//! Not here: the verdict (`judge`).

use std::collections::{BTreeMap, BTreeSet};

use felix_sdk::{PublishError, RequestError};
use serde::Serialize;

/// The number of inconsistency messages kept.
const WORDS_MAX: usize = 8;

/// The workloads that are counted separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Part {
    /// A stream on disk: records published, and delivered.
    Durable,
    /// A stream in memory: the same.
    Memory,
    /// Requests to a cache.
    Cache,
    /// Changes to a cache, and those that a watch received.
    Watch,
    /// Adds and gets.
    Counter,
    /// Records of a queue, and those that were settled.
    Group,
    /// Short-lived connections, and whether each got the expected result.
    Churn,
    /// Data written while readers were stalled, and what they received on resuming.
    Slow,
    /// Records published under overload.
    Flood,
    /// Records published and subscribed to across restarts.
    RestartStream,
    /// The same records, consumed by a slow group.
    RestartGroup,
    /// Publishes of a producer that stays idle for longer than retention keeps its records.
    IdleProducer,
    /// Locks with a TTL, taken around steps of the wall clock.
    ClockSteps,
}

impl Part {
    /// For tables.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Part::Durable => "durable stream",
            Part::Memory => "stream in memory",
            Part::Cache => "cache",
            Part::Watch => "watch",
            Part::Counter => "counter",
            Part::Group => "group",
            Part::Churn => "connections",
            Part::Slow => "slow readers",
            Part::Flood => "overload",
            Part::RestartStream => "stream across restarts",
            Part::RestartGroup => "group across restarts",
            Part::IdleProducer => "idle producer",
            Part::ClockSteps => "locks across clock steps",
        }
    }
}

/// Counts of one part.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Tally {
    /// Requests and records that were sent to the broker.
    pub asked: u64,
    /// Succeeded.
    pub done: u64,
    /// Refused.
    pub refused: u64,
    /// The outcome is unknown.
    pub unknown: u64,
    /// Items delivered: records to readers, changes to watches, and records settled by groups.
    pub told: u64,
    /// Succeeded, but never delivered although it had to be.
    pub missing: u64,
    /// Delivered twice where that is not allowed, or out of order.
    pub repeated: u64,
    /// Responses that contradict earlier ones.
    pub wrong: u64,
}

impl Tally {
    /// Adds `other`.
    pub(crate) fn add(&mut self, other: &Tally) {
        self.asked += other.asked;
        self.done += other.done;
        self.refused += other.refused;
        self.unknown += other.unknown;
        self.told += other.told;
        self.missing += other.missing;
        self.repeated += other.repeated;
        self.wrong += other.wrong;
    }

    /// Each request has one outcome.
    #[must_use]
    pub(crate) fn balances(&self) -> bool {
        self.asked == self.done + self.refused + self.unknown
    }
}

/// Counts of all parts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Ledger {
    pub parts: BTreeMap<Part, Tally>,
    /// Acknowledged records, and records with an unknown outcome, including those of phases without a reader. Together
    /// they bound what the broker must have appended.
    pub appended: u64,
    pub maybe_appended: u64,
    /// Messages for the first inconsistencies.
    pub words: Vec<String>,
}

impl Ledger {
    /// The counts of one part.
    pub(crate) fn part(&mut self, part: Part) -> &mut Tally {
        self.parts.entry(part).or_default()
    }

    /// Counts the outcome of a request, and returns it.
    pub(crate) fn count<T>(
        &mut self,
        part: Part,
        outcome: Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let tally = self.part(part);
        tally.asked += 1;
        match &outcome {
            Ok(_) => tally.done += 1,
            Err(error) if error.is_outcome_unknown() => tally.unknown += 1,
            Err(_) => tally.refused += 1,
        }
        outcome
    }

    /// Counts a publish of `records`. Returns true if it succeeded.
    pub(crate) fn published<T>(
        &mut self,
        part: Part,
        records: u64,
        outcome: &Result<T, PublishError>,
    ) -> bool {
        let tally = self.part(part);
        tally.asked += records;
        let Err(error) = outcome else {
            tally.done += records;
            self.appended += records;
            return true;
        };
        if error.is_outcome_unknown() {
            tally.unknown += records;
            self.maybe_appended += records;
        } else {
            tally.refused += records;
        }
        self.say(part, || error.to_string());
        false
    }

    /// Counts an inconsistency in one part.
    pub(crate) fn wrong(&mut self, part: Part, words: impl FnOnce() -> String) {
        self.part(part).wrong += 1;
        self.say(part, words);
    }

    /// Keeps a message, unless the limit is reached.
    pub(crate) fn say(&mut self, part: Part, words: impl FnOnce() -> String) {
        if self.words.len() < WORDS_MAX {
            self.words.push(format!("{}: {}", part.name(), words()));
        }
    }

    /// Adds `other`.
    pub(crate) fn add(&mut self, other: Ledger) {
        for (part, tally) in other.parts {
            self.part(part).add(&tally);
        }
        self.appended += other.appended;
        self.maybe_appended += other.maybe_appended;
        let room = WORDS_MAX - self.words.len().min(WORDS_MAX);
        self.words.extend(other.words.into_iter().take(room));
    }
}

impl FromIterator<Ledger> for Ledger {
    fn from_iter<I: IntoIterator<Item = Ledger>>(ledgers: I) -> Ledger {
        let mut whole = Ledger::default();
        ledgers.into_iter().for_each(|ledger| whole.add(ledger));
        whole
    }
}

/// Checks that a reader receives one writer's sequence numbers in order, from 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Sequence {
    next: u64,
    absent: BTreeSet<u64>,
    /// Received more than once, or after a later number.
    pub repeated: u64,
}

impl Sequence {
    /// Records that the reader received `number`. Each skipped number costs one entry.
    pub(crate) fn receive(&mut self, number: u64) {
        if number < self.next {
            self.repeated += 1;
            self.absent.remove(&number);
            return;
        }
        self.absent.extend(self.next..number);
        self.next = number + 1;
    }

    /// How many distinct numbers the reader has received.
    #[must_use]
    pub(crate) fn count(&self) -> u64 {
        self.next - self.absent.len() as u64
    }

    /// What comes next when nothing is missing.
    #[must_use]
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// How many numbers below `end` were not received, ignoring those in `excused`, which did not succeed.
    #[must_use]
    pub(crate) fn missing(&self, end: u64, excused: &BTreeSet<u64>) -> u64 {
        let skipped = self.absent.iter().filter(|number| **number < end && !excused.contains(number));
        let behind = (self.next.min(end)..end).filter(|number| !excused.contains(number));
        (skipped.count() + behind.count()) as u64
    }
}

/// The range of a counter's possible sums, given the adds that succeeded and those with an unknown outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sum {
    low: i64,
    high: i64,
}

impl Sum {
    /// Records an add that returned `sum`. False if that contradicts earlier responses.
    pub(crate) fn added(&mut self, delta: i64, sum: i64) -> bool {
        let fits = (self.low + delta..=self.high + delta).contains(&sum);
        *self = Sum { low: sum, high: sum };
        fits
    }

    /// Records an add with an unknown outcome.
    pub(crate) fn may_have_added(&mut self, delta: i64) {
        self.low += delta.min(0);
        self.high += delta.max(0);
    }

    /// Records a read of the counter. False if it contradicts earlier responses.
    pub(crate) fn read(&mut self, sum: i64) -> bool {
        self.added(0, sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_skipped_is_missing_unless_it_was_never_done() {
        let mut sequence = Sequence::default();
        for number in [0, 1, 4, 5] {
            sequence.receive(number);
        }
        assert_eq!((sequence.count(), sequence.next(), sequence.repeated), (4, 6, 0));
        assert_eq!(sequence.missing(6, &BTreeSet::new()), 2);
        assert_eq!(sequence.missing(6, &BTreeSet::from([2])), 1);
        assert_eq!(sequence.missing(8, &BTreeSet::from([2, 3, 6])), 1, "the last one was not received");
        assert_eq!(sequence.missing(2, &BTreeSet::new()), 0);
    }

    #[test]
    fn a_duplicate_or_late_number_counts_as_repeated() {
        let mut sequence = Sequence::default();
        [0, 1, 1].into_iter().for_each(|number| sequence.receive(number));
        assert_eq!((sequence.repeated, sequence.count()), (1, 2));
        [3, 2].into_iter().for_each(|number| sequence.receive(number));
        assert_eq!((sequence.repeated, sequence.count(), sequence.missing(4, &BTreeSet::new())), (2, 4, 0));
    }

    #[test]
    fn a_sum_is_exact_until_an_outcome_is_unknown() {
        let mut sum = Sum::default();
        assert!(sum.added(5, 5) && sum.added(-2, 3) && sum.read(3));
        assert!(!sum.added(1, 5), "another add counted");
        assert!(sum.added(1, 6), "after a contradiction it goes on from what was answered");
        sum.may_have_added(10);
        assert!(sum.read(16) && !sum.read(6), "what was seen to count has counted");
        sum.may_have_added(-4);
        assert!(!sum.read(7));
    }

    #[test]
    fn ledgers_add_up_and_keep_few_words() {
        let mut whole = Ledger::default();
        for number in 0..20 {
            let mut one = Ledger { appended: 2, ..Ledger::default() };
            one.part(Part::Cache).asked += 1;
            one.wrong(Part::Cache, || format!("number {number}"));
            whole.add(one);
        }
        let cache = *whole.part(Part::Cache);
        assert_eq!((cache.asked, cache.wrong, whole.appended, whole.words.len()), (20, 20, 40, WORDS_MAX));
        assert!(!cache.balances());
        assert!(Tally { asked: 3, done: 1, refused: 1, unknown: 1, ..Tally::default() }.balances());
    }
}
