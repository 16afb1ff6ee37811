//! Finds where each term ends in a recovered log. Scope: one per log, while its replica opens.
//! Invariants: terms never decrease along a log, so nothing between two batches of one term is read, and a binary search
//! finds each boundary. The skip and start record that open a term are read, so the log knows its holes afterwards.
//! Damage matters only where a term may end in it. The search then waits for the terms of the other members.
//!
//! A member's terms are adopted at once if its log provably equals this one there. Without a proof, they are adopted only
//! after every member has responded, if they fit between the readable batches and no member has other ones. No other
//! copy of those offsets is left then, and a rebuild would give up the batches that only this replica has.

use std::ops::Range;

use felix_logstore::engine::{ReadError, ReadId};
use felix_logstore::holes::Holes;
use felix_logstore::log::Log;
use felix_logstore::record::{Batch, BatchKind};
use felix_replica::{History, Position, Span};
use felix_wire::id::{Generation, Offset};

use super::batches::term_of;
use super::{Failure, Identity};
use crate::logs::replica_reads::Attempt;
use crate::logs::{LogAt, Logs};

/// The spacing of a segment's index. A smaller read would take as long.
const PROBE_BYTES: usize = 64 << 10;

/// The search in one log.
pub(crate) struct TermSearch {
    pub(super) at: LogAt,
    identity: Identity,
    /// No batch may be newer.
    ballot: Generation,
    /// The stored commit offset, which may lag.
    pub committed: Offset,
    offsets: Range<Offset>,
    pub(super) history: History,
    /// The end of `history`.
    known: Position,
    /// What was read beyond `known`, highest offsets first.
    ahead: Vec<Span>,
    /// Where pages ended with a skip. A start record may follow.
    skip_ends: Vec<Offset>,
    damaged: Holes,
    /// The skip or start record of each term in `ahead`, if it has been read.
    term_starts: Vec<Offset>,
    /// How the members continue `known`, although nothing proves that their logs are the same as this one.
    unproven: Option<Position>,
    /// The members disagree about the hidden offsets, or their terms do not fit into this log.
    is_disputed: bool,
    attempt: Attempt,
    failure: Option<Failure>,
}

impl TermSearch {
    pub(super) fn new(at: LogAt, identity: Identity, ballot: Generation, logs: &Logs) -> TermSearch {
        let log = logs.log(at);
        let offsets = log.map(|log| log.start()..log.durable_end()).unwrap_or_default();
        let known =
            Position { term: log.and_then(Log::replica).unwrap_or_default().start_term, end: offsets.start };
        TermSearch {
            at,
            identity,
            ballot,
            committed: log.and_then(Log::replica).unwrap_or_default().voter.committed,
            offsets,
            history: History::new(known),
            known,
            ahead: Vec::new(),
            skip_ends: Vec::new(),
            attempt: Attempt::default(),
            damaged: Holes::default(),
            term_starts: Vec::new(),
            unproven: None,
            is_disputed: false,
            failure: None,
        }
    }

    pub(super) fn page_read(&mut self, id: ReadId, batches: &[Batch]) {
        if !self.attempt.succeeded(id) {
            return;
        }
        self.failure = batches.is_empty().then_some(Failure::Terms);
        self.skip_ends.retain(|end| batches.iter().all(|batch| batch.head().base != *end));
        let skip = batches.last().map(Batch::head).filter(|head| head.kind == BatchKind::Skip);
        self.skip_ends.extend(skip.map(|head| head.end()).filter(|end| *end < self.offsets.end));
        if self.known.end >= self.offsets.end {
            return;
        }
        for head in batches.iter().rev().map(Batch::head) {
            let term = term_of(head, self.identity.first_term);
            let starts_term = matches!(head.kind, BatchKind::Skip | BatchKind::GenerationStart);
            self.term_starts.extend(starts_term.then_some(head.base));
            match self.ahead.last_mut() {
                Some(next) if next.term == term => next.offsets.start = head.base,
                _ => self.ahead.push(Span { term, offsets: head.base..head.end() }),
            }
        }
    }

    /// Returns whether the log cannot be read even after retries.
    pub(super) fn read_failed(&mut self, id: ReadId, error: ReadError) -> bool {
        if !self.attempt.failed(id) {
            return false;
        }
        let ReadError::Damaged { from, next, .. } = error else { return true };
        self.attempt = Attempt::default();
        self.damaged.insert(from..next);
        self.skip_ends.retain(|end| !(from..next).contains(end));
        false
    }

    /// Starts the next read, or returns true if the history is complete.
    pub(super) fn advance(&mut self, logs: &mut Logs) -> Result<bool, Failure> {
        while let Some(span) =
            self.ahead.pop_if(|span| span.term <= self.known.term || span.offsets.start <= self.known.end)
        {
            if !(self.known.term..=self.ballot).contains(&span.term) || span.offsets.end <= self.known.end {
                return Err(Failure::Terms);
            }
            self.extend(Position { term: span.term, end: span.offsets.end });
        }
        if self.hidden().is_some() && self.ahead.is_empty() && self.known.term == self.ballot {
            self.extend(Position { term: self.ballot, end: self.offsets.end });
        }
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        let end = self.offsets.end;
        if self.known.end < end && self.attempt.id.is_none() {
            let Some(unread) = self.readable() else { return Ok(false) };
            let from = match self.ahead.last() {
                Some(_) => Offset(unread.start.0.midpoint(unread.end.0 - 1)),
                None if self.known.end == self.offsets.start => unread.start,
                None => Offset(unread.end.0 - 1),
            };
            self.attempt.id = Some(logs.read_for_replica(self.at, from..unread.end, PROBE_BYTES));
        } else if let Some(from) = self.skip_ends.last().filter(|_| self.attempt.id.is_none()) {
            self.attempt.id = Some(logs.read_for_replica(self.at, *from..end, 1));
        }
        Ok(self.known.end >= end && self.skip_ends.is_empty())
    }

    pub(super) fn is_reading(&self) -> bool {
        self.attempt.id.is_some()
    }

    /// The damaged offsets at which the search has stopped.
    pub(crate) fn hidden(&self) -> Option<Range<Offset>> {
        Some(self.unknown()).filter(|unknown| !unknown.is_empty() && self.readable().is_none())
    }

    /// The terms found so far, for a member that has stopped at `from`. `None` while the search may still get there.
    pub(crate) fn spans_for(&self, from: Offset) -> Option<Vec<Span>> {
        let is_final =
            self.known.end >= self.offsets.end || self.hidden().is_some() && from <= self.known.end;
        is_final.then(|| self.history.spans().chain(self.ahead.iter().rev().cloned()).collect())
    }

    /// Takes another member's terms and commit offset. Returns whether they reveal the term of a hidden offset.
    pub(crate) fn learn(&mut self, spans: &[Span], committed: Offset) -> bool {
        let Some(hidden) = self.hidden() else { return true };
        let Some(first) = spans.iter().find(|span| span.offsets.contains(&hidden.start)) else {
            return false;
        };
        let mut later = spans.iter().filter(|span| span.offsets.end > hidden.start);
        let end = hidden.end.min(first.offsets.end);
        let before = spans.iter().find(|span| span.offsets.end >= hidden.start);
        let shares_prefix = before.is_some_and(|span| span.term == self.known.term);
        let is_same_log = match self.ahead.last() {
            // A committed batch is in every log that has committed its offsets, and in the log of every later leader.
            _ if self.committed >= end
                && (committed >= end || later.clone().any(|span| span.term >= self.ballot)) =>
            {
                true
            }
            // The next batch either is the committed one, or conflicts with it and will be truncated.
            Some(next) if shares_prefix && committed > hidden.end => first.term <= next.term,
            // Two logs with batches of one term both follow the log of that term's leader.
            Some(next) => {
                first.term <= next.term
                    && later.any(|span| self.ahead.iter().any(|read| read.term == span.term))
            }
            // Whatever the tail was, this replica would have to accept such batches in its place.
            None => shares_prefix && (committed >= end || later.any(|span| span.term == self.ballot)),
        };
        let is_in_order = (self.known.term..=self.ballot).contains(&first.term);
        let offered = Position { term: first.term, end };
        if is_same_log && is_in_order {
            self.extend(offered);
            return true;
        }
        // Unless the next batch starts its term, that term reaches back into the damage.
        let precedes = |next: &Span| first.term < next.term && self.term_starts.contains(&next.offsets.start);
        if is_in_order && shares_prefix && self.ahead.last().is_none_or(precedes) {
            self.is_disputed |= self.unproven.is_some_and(|earlier| earlier.term != first.term);
            self.unproven = self.unproven.max(Some(offered));
        } else {
            self.is_disputed |= first.term != self.assumed_term();
        }
        false
    }

    /// Continues although no member has proved the hidden terms. Fails instead if this log may have diverged from another.
    pub(crate) fn assume_hidden(&mut self) {
        match self.hidden() {
            Some(_) if self.is_disputed && !self.identity.alone => self.failure = Some(Failure::Damaged),
            Some(hidden) => {
                self.extend(self.unproven.unwrap_or(Position { term: self.assumed_term(), end: hidden.end }))
            }
            None => {}
        }
    }

    /// A term that neither lengthens an earlier term that has ended, nor makes the log look more recent than it is.
    fn assumed_term(&self) -> Generation {
        self.ahead.last().map_or(self.known.term, |next| next.term)
    }

    fn extend(&mut self, next: Position) {
        (self.known, self.unproven, self.is_disputed) = (next, None, false);
        self.history.push(next);
    }

    /// The offsets between the history and the next batch that was read.
    fn unknown(&self) -> Range<Offset> {
        self.known.end..self.ahead.last().map_or(self.offsets.end, |next| next.offsets.start)
    }

    /// The first run of those that is not known to be damaged.
    fn readable(&self) -> Option<Range<Offset>> {
        let mut run = self.unknown();
        for damaged in self.damaged.within(self.unknown()) {
            if damaged.start > run.start {
                return Some(run.start..damaged.start);
            }
            run.start = damaged.end;
        }
        (!run.is_empty()).then_some(run)
    }
}
