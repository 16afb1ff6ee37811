//! The state of one group that its log stores. Scope: one per group; a pure function of its changes.
//! Invariants: every record below the position is finished, unless it was redriven; `done` and `dead` are disjoint;
//! only unfinished records have attempts, and only dead letters have failures. Only `Position` and `truncate` lower the position.
//! Not here: who holds what (`claims`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use felix_wire::client::group::details::GroupOptions;
use felix_wire::client::group::jobs::Failure;
use felix_wire::client::group::progress::{ENTRIES_MAX, GroupRetry, Progress};
use felix_wire::id::HolderId;

use super::CHECKED_MAX;
use super::failures::Failures;
use super::ranges::Ranges;
use super::record::{CHANGE_BYTES, Change, SavedClaims, Setting};

/// What retention took from a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lost {
    /// Records that the group had not finished.
    pub records: u64,
    pub dead_letters: u64,
}

impl Lost {
    /// Whether nothing was lost.
    pub fn is_empty(self) -> bool {
        self == Lost::default()
    }
}

impl std::ops::AddAssign for Lost {
    fn add_assign(&mut self, more: Lost) {
        self.records = self.records.saturating_add(more.records);
        self.dead_letters = self.dead_letters.saturating_add(more.dead_letters);
    }
}

/// A record that has been delivered without being finished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Retry {
    attempts: u32,
    /// Zero if its last attempt expired. A nack without a delay may also leave zero, unless one attempt remains.
    due_ms: u64,
}

/// A group's durable state: its settings, position, finished records, dead letters, retries and workers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Durable {
    /// None before the first change.
    position: Option<u64>,
    /// Finished, above the position.
    done: Ranges,
    /// Finished and in the dead-letter list.
    dead: Ranges,
    attempts: BTreeMap<u64, Retry>,
    /// Not finished, below the position.
    redriven: BTreeSet<u64>,
    lost: Lost,
    options: GroupOptions,
    /// Each worker's grace period, in milliseconds.
    holders: BTreeMap<HolderId, u64>,
    failures: Failures,
    /// The claims of a leader that is handing over.
    saved_claims: Vec<Arc<SavedClaims>>,
}

impl Durable {
    /// Every record below this offset is finished, unless redriven. `None` before the first change.
    pub fn position(&self) -> Option<u64> {
        self.position
    }

    /// How many ranges and records it lists.
    pub fn entries(&self) -> usize {
        self.done.ranges()
            + self.dead.ranges()
            + self.attempts.len()
            + self.redriven.len()
            + self.holders.len()
    }

    /// The group's own settings.
    pub fn options(&self) -> GroupOptions {
        self.options
    }

    /// The workers that may hold claims, with their grace periods in milliseconds.
    pub(crate) fn holders(&self) -> &BTreeMap<HolderId, u64> {
        &self.holders
    }

    /// The number of acknowledged records above the position.
    pub(crate) fn done_ahead(&self) -> u64 {
        self.done.len()
    }

    /// The part of `done_ahead` that lies in `start..end`.
    pub(crate) fn done_within(&self, start: u64, end: u64) -> u64 {
        self.done.within(start, end).map(|(start, end)| end - start).sum()
    }

    /// The number of records that await another attempt.
    pub(crate) fn retries(&self) -> usize {
        self.attempts.len()
    }

    /// One past the last record that awaits another attempt.
    pub(crate) fn retries_end(&self) -> u64 {
        self.attempts.last_key_value().map_or(0, |(at, _)| at.saturating_add(1))
    }

    /// When a nacked record is due, in steady time.
    pub fn due_ms(&self, at: u64) -> Option<u64> {
        self.attempts.get(&at).map(|retry| retry.due_ms).filter(|due_ms| *due_ms > 0)
    }

    /// The due times of the retries from `at` on.
    pub(crate) fn due_times_from(&self, at: u64) -> impl Iterator<Item = u64> {
        self.attempts.range(at..).map(|(_, retry)| retry.due_ms)
    }

    /// Whether the record holds back later ones with its key in an ordered group.
    pub(crate) fn needs_key(&self, at: u64) -> bool {
        !self.is_finished(at) || self.options.block_on_dead_letter && self.dead.contains(at)
    }

    /// The dead letters.
    pub(crate) fn dead(&self) -> &Ranges {
        &self.dead
    }

    /// Why a dead letter failed.
    pub fn failure(&self, at: u64) -> Option<&Failure> {
        self.failures.get(at)
    }

    /// The claims that the next leader adopts.
    pub(crate) fn saved_claims(&self) -> &[Arc<SavedClaims>] {
        &self.saved_claims
    }

    /// The size of its failures and saved claims.
    pub(crate) fn extra_bytes(&self) -> usize {
        self.failures.bytes() + self.saved_claims.iter().map(|claims| claims.bytes()).sum::<usize>()
    }

    /// Records below the position that are to be redelivered.
    pub(crate) fn redriven(&self) -> &BTreeSet<u64> {
        &self.redriven
    }

    /// The number of failed deliveries of a record, according to the log.
    pub(crate) fn attempts(&self, at: u64) -> u32 {
        self.attempts.get(&at).map_or(0, |retry| retry.attempts)
    }

    /// The end of a run of finished records that starts at `at`, not necessarily the longest. `None` if `at` is
    /// unfinished.
    pub(crate) fn finished_until(&self, at: u64) -> Option<u64> {
        match self.position {
            Some(position) if at < position => {
                let redriven = self.redriven.range(at..position).next().copied();
                redriven.or(Some(position)).filter(|end| at < *end)
            }
            _ => self.done.end_of(at).or_else(|| self.dead.end_of(at)),
        }
    }

    /// Whether a record is finished.
    pub fn is_finished(&self, at: u64) -> bool {
        self.finished_until(at).is_some()
    }

    /// The end, at most `end`, of a run of unfinished records with the same attempt count as `at`. `at` must be
    /// unfinished and at or above the position.
    pub(crate) fn alike_until(&self, at: u64, end: u64) -> u64 {
        if self.attempts.contains_key(&at) {
            return end.min(at + 1);
        }
        let next = |ranges: &Ranges| ranges.within(at, end).next().map_or(end, |(start, _)| start);
        let counted = self.attempts.range(at..end.max(at)).next().map_or(end, |(at, _)| *at);
        counted.min(next(&self.done)).min(next(&self.dead))
    }

    /// The first unfinished record at or above `at`, which is at or above the position.
    pub(crate) fn unfinished_from(&self, mut at: u64) -> u64 {
        while let Some(end) = self.done.end_of(at).or_else(|| self.dead.end_of(at)) {
            at = end;
        }
        at
    }

    /// The approximate size of a [`Self::snapshot`], in units of [`CHANGE_BYTES`].
    pub fn changes(&self) -> usize {
        let fixed = if self.lost.is_empty() { 2 } else { 5 };
        fixed + self.entries() + self.extra_bytes() / CHANGE_BYTES
    }

    /// Everything that retention has taken from the group.
    pub fn lost(&self) -> Lost {
        self.lost
    }

    /// What the group loses if the records below `start` are removed.
    pub(crate) fn lost_below(&self, start: u64) -> Lost {
        let count = |ranges: &Ranges, from: u64| -> u64 {
            if from < start { ranges.within(from, start).map(|(base, end)| end - base).sum() } else { 0 }
        };
        let position = self.position.unwrap_or(start).min(start);
        let unfinished = start - position - count(&self.done, position) - count(&self.dead, position);
        let redriven = self.redriven.range(..start).count() as u64;
        Lost { records: unfinished + redriven, dead_letters: count(&self.dead, 0) }
    }

    /// One past the highest offset that the group has any state for.
    pub fn reach(&self) -> u64 {
        let finished = self.done.iter().chain(self.dead.iter()).map(|(_, end)| end);
        finished.chain(self.position).fold(self.retries_end(), u64::max)
    }

    /// Forgets offsets from `end` on. The caller logs a [`Self::snapshot`] afterwards.
    pub fn truncate(&mut self, end: u64) {
        self.finish(end, u64::MAX);
        self.done.remove(end, u64::MAX);
        self.dead.remove(end, u64::MAX);
        self.failures.remove(end, u64::MAX);
        self.saved_claims.clear();
        self.position = self.position.map(|position| position.min(end));
    }

    /// Applies a change.
    pub fn apply(&mut self, change: Change) {
        let lowest = self.position.filter(|_| !matches!(change, Change::Forget | Change::Position { .. }));
        match change {
            Change::Forget => *self = Durable::default(),
            Change::Position { at } => {
                (self.done, self.attempts, self.redriven) = Default::default();
                self.saved_claims.clear();
                self.position = Some(at);
            }
            Change::Done { base, count } => {
                let end = base.saturating_add(count);
                self.finish(base, end);
                let above = base.max(self.position.unwrap_or(0));
                self.dead.remove(base, end);
                self.failures.remove(base, end);
                self.done.insert(above, end);
            }
            Change::Attempts { at, attempts } => {
                if !self.is_finished(at) {
                    self.attempts.insert(at, Retry { attempts, due_ms: 0 });
                }
            }
            Change::Due { at, due_ms } => {
                if !self.is_finished(at) {
                    self.attempts.entry(at).or_default().due_ms = due_ms;
                }
            }
            Change::Holder { holder, grace_ms: 0 } => _ = self.holders.remove(&holder),
            Change::Holder { holder, grace_ms } => _ = self.holders.insert(holder, grace_ms),
            Change::Set { setting, value } => setting.set(&mut self.options, value),
            Change::Dead { base, count } => {
                let end = base.saturating_add(count);
                self.finish(base, end);
                self.done.remove(base, end);
                self.dead.insert(base, end);
            }
            Change::Failed { at, failure } => {
                if self.dead.contains(at) {
                    self.failures.insert(at, failure);
                }
            }
            Change::Claims(claims) => self.saved_claims.push(claims),
            Change::ForgetClaims => self.saved_claims = Vec::new(),
            Change::Discard { base, count } => self.discard(base, base.saturating_add(count)),
            Change::Redrive { at } => {
                self.dead.remove(at, at.saturating_add(1));
                self.failures.remove(at, at.saturating_add(1));
                self.attempts.remove(&at);
                if self.position.is_some_and(|position| at < position) {
                    self.redriven.insert(at);
                }
            }
            Change::Start { at } => {
                let lost = self.lost_below(at);
                self.lost += lost;
                self.finish(0, at);
                self.dead.remove(0, at);
                self.failures.remove(0, at);
                self.done.remove(0, at);
                self.position = self.position.map(|position| position.max(at));
            }
        }
        self.advance();
        debug_assert!(self.position >= lowest, "only a seek or a deletion moves the position back");
    }

    /// Panics if one of the first records of each kind is in two states. No sequence of changes can cause that.
    pub(super) fn check_invariants(&self) {
        let position = self.position.unwrap_or(0);
        for (start, end) in self.done.iter().take(CHECKED_MAX) {
            assert!(start >= position, "acknowledged records are listed only above the position");
            assert_eq!(
                self.dead.within(start, end).next(),
                None,
                "an acknowledged record is not a dead letter"
            );
        }
        for at in self.attempts.keys().take(CHECKED_MAX) {
            assert!(!self.is_finished(*at), "only unfinished records have attempts");
        }
        for at in self.redriven.iter().take(CHECKED_MAX) {
            assert!(
                *at < position && !self.dead.contains(*at),
                "a redriven record is below the position, and not a dead letter"
            );
        }
        for (at, _) in self.failures.iter().take(CHECKED_MAX) {
            assert!(self.dead.contains(at), "only dead letters have failures");
        }
    }

    /// Removes dead letters from the list; they stay finished.
    fn discard(&mut self, base: u64, end: u64) {
        let above = base.max(self.position.unwrap_or(0));
        let listed: Vec<(u64, u64)> = self.dead.within(above, end).collect();
        self.dead.remove(base, end);
        self.failures.remove(base, end);
        listed.into_iter().for_each(|(start, stop)| self.done.insert(start, stop));
    }

    fn finish(&mut self, base: u64, end: u64) {
        while let Some((at, _)) = self.attempts.range(base..end.max(base)).next() {
            let at = *at;
            self.attempts.remove(&at);
        }
        while let Some(at) = self.redriven.range(base..end.max(base)).next() {
            let at = *at;
            self.redriven.remove(&at);
        }
    }

    fn advance(&mut self) {
        if let Some(position) = self.position {
            let position = self.unfinished_from(position);
            self.done.remove(0, position);
            self.position = Some(position);
        }
    }

    /// One page of the records' states. Due times are in steady time.
    pub fn progress(&self, from: u64) -> Progress {
        let page_end =
            |ranges: &Ranges| ranges.within(from, u64::MAX).nth(ENTRIES_MAX).map(|(start, _)| start);
        let page_ends = [
            page_end(&self.done),
            page_end(&self.dead),
            self.redriven.range(from..).nth(ENTRIES_MAX).copied(),
            self.attempts.range(from..).nth(ENTRIES_MAX).map(|(at, _)| *at),
        ];
        let next = page_ends.into_iter().flatten().min();
        let end = next.unwrap_or(u64::MAX);
        let mut passed = Ranges::default();
        passed.insert(from, self.position.unwrap_or(0).min(end));
        self.dead.within(from, end).for_each(|(start, stop)| passed.remove(start, stop));
        self.redriven.range(from..end).for_each(|at| passed.remove(*at, at + 1));
        let retries = self.attempts.range(from..end).map(|(&offset, &Retry { attempts, due_ms })| {
            GroupRetry { offset, attempts, due_ms: (due_ms > 0).then_some(due_ms) }
        });
        Progress {
            acked: passed
                .iter()
                .chain(self.done.within(from, end))
                .map(|(start, stop)| start..stop)
                .collect(),
            dead: self.dead.within(from, end).map(|(start, stop)| start..stop).collect(),
            retries: retries.collect(),
            next,
        }
    }

    /// The changes that rebuild this state.
    pub fn snapshot(&self) -> Vec<Change> {
        let mut changes = vec![Change::Forget];
        if !self.lost.is_empty() {
            // The totals are written as one loss of the same size, which needs no further kind of change.
            let Lost { records, dead_letters } = self.lost;
            changes.push(Change::Position { at: 0 });
            changes.extend((dead_letters > 0).then_some(Change::Dead { base: 0, count: dead_letters }));
            changes.push(Change::Start { at: records.saturating_add(dead_letters) });
        }
        changes.extend(self.position.map(|at| Change::Position { at }));
        let done = self.done.iter().map(|(base, end)| Change::Done { base, count: end - base });
        let dead = self.dead.iter().map(|(base, end)| Change::Dead { base, count: end - base });
        changes.extend(done.chain(dead));
        changes.extend(
            self.failures.iter().map(|(at, failure)| Change::Failed { at, failure: failure.clone() }),
        );
        changes.extend(self.saved_claims.iter().cloned().map(Change::Claims));
        changes.extend(self.redriven.iter().map(|at| Change::Redrive { at: *at }));
        for (&at, &Retry { attempts, due_ms }) in &self.attempts {
            changes.push(Change::Attempts { at, attempts });
            changes.extend((due_ms > 0).then_some(Change::Due { at, due_ms }));
        }
        changes.extend(self.holders.iter().map(|(&holder, &grace_ms)| Change::Holder { holder, grace_ms }));
        changes.extend(Setting::changes(&GroupOptions::default(), &self.options));
        changes
    }
}
