//! Detects overdue disk operations. Scope: one per engine.
//! Owns: the start time of each operation, and which overdue operations were reported.
//! Invariants: each kind of operation is reported once when its oldest has waited 5 s, and again every 30 s while it
//! waits, however many are overdue; the caller supplies the time.
//! Not here: the code that waits for them (`commit`, `router`), replying to publishers (`shardcore`).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::file::{Op, Token};

use super::io::earliest;

/// A working disk completes any operation sooner than this.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);
/// The interval between reports about the same kind of operation.
const REPORT_EVERY: Duration = Duration::from_secs(30);

/// The disk operations in flight, with their start times.
#[derive(Debug, Default)]
pub(super) struct Waits {
    /// In submission order, because tokens rise over time.
    started: BTreeMap<Token, (Tick, &'static str)>,
    /// The last operation that was counted as overdue.
    counted: Option<Token>,
    /// When the next report is due, by kind.
    next_report: BTreeMap<&'static str, Tick>,
}

/// The overdue operations of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Overdue {
    pub kind: &'static str,
    pub count: usize,
    pub oldest: Duration,
}

impl Waits {
    /// Records the start of an operation.
    pub(crate) fn started(&mut self, now: Tick, token: Token, op: &Op) {
        self.started.insert(token, (now, op.what()));
    }

    /// Records the completion of an operation.
    pub(crate) fn completed(&mut self, token: Token) {
        self.started.remove(&token);
    }

    /// Operations that have waited too long.
    fn overdue(&self, now: Tick) -> impl Iterator<Item = (Token, Tick, &'static str)> {
        let all = self.started.iter().map(|(token, (since, kind))| (*token, *since, *kind));
        all.take_while(move |(_, since, _)| *since + OVERDUE_AFTER <= now)
    }

    /// The number of overdue operations.
    pub(crate) fn count(&self, now: Tick) -> usize {
        self.overdue(now).count()
    }

    /// When the next report may be due.
    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        let from = self.counted.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.started.range((from, Bound::Unbounded)).next();
        let due = next.map(|(_, (since, _))| *since + OVERDUE_AFTER);
        self.next_report.values().fold(due, |due, report| earliest(due, Some(*report)))
    }

    /// The reports that are due now, and the number of newly overdue operations.
    pub(crate) fn look(&mut self, now: Tick) -> (Vec<Overdue>, u64) {
        if self.next_timeout().is_none_or(|due| due > now) {
            return (Vec::new(), 0);
        }
        let (mut kinds, mut more) = (BTreeMap::<&'static str, Overdue>::new(), 0);
        let mut last = self.counted;
        for (token, since, kind) in self.overdue(now) {
            let first = Overdue { kind, count: 0, oldest: now.saturating_since(since) };
            kinds.entry(kind).or_insert(first).count += 1;
            if self.counted.is_none_or(|counted| token > counted) {
                more += 1;
                last = Some(token);
            }
        }
        self.counted = last;
        self.next_report.retain(|kind, _| kinds.contains_key(kind));
        let due: Vec<Overdue> = kinds
            .into_values()
            .filter(|overdue| self.next_report.get(overdue.kind).is_none_or(|at| *at <= now))
            .collect();
        self.next_report.extend(due.iter().map(|overdue| (overdue.kind, now + REPORT_EVERY)));
        (due, more)
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.started.len()
    }

    /// How long the oldest operation has been in flight.
    pub(crate) fn longest(&self, now: Tick) -> Duration {
        self.started.values().next().map_or(Duration::ZERO, |(since, _)| now.saturating_since(*since))
    }
}
