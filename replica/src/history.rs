//! Which term wrote which offsets of a log. Scope: one per log.
//! Invariants: terms and ends rise together; two logs that share a position are equal up to it.

use std::ops::Range;

use felix_wire::id::{Generation, Offset};

use crate::Batch;

/// A point between two batches, and the term of the batch before it. The greater of two ends is the more recent log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub term: Generation,
    pub end: Offset,
}

/// Offsets that one term wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub term: Generation,
    pub offsets: Range<Offset>,
}

/// The offsets that each term wrote in one log.
#[derive(Clone, Debug)]
pub struct History {
    start: Offset,
    /// Where each term ends, beginning with the term before `start`.
    terms: Vec<Position>,
}

impl History {
    /// An empty log that begins at `start`.
    pub fn new(start: Position) -> History {
        History { start: start.end, terms: vec![start] }
    }

    /// Extends the log to `next`.
    ///
    /// # Panics
    /// If `next` does not follow the current end.
    pub fn push(&mut self, next: Position) {
        assert!(next.end > self.last().end && next.term >= self.last().term, "a log only moves forward");
        self.terms.pop_if(|last| last.term == next.term);
        self.terms.push(next);
    }

    /// Where the log starts.
    pub fn first(&self) -> Position {
        self.at(self.start)
    }

    /// Where the log ends.
    pub fn last(&self) -> Position {
        self.terms[self.terms.len() - 1]
    }

    /// The position of an offset that is not past the end.
    pub fn at(&self, end: Offset) -> Position {
        Position { term: self.since(end)[0].term, end }
    }

    /// The offsets of each term, lowest first. The first span may be empty.
    pub fn spans(&self) -> impl Iterator<Item = Span> {
        self.terms.iter().scan(self.start, |start, &Position { term, end }| {
            Some(Span { term, offsets: std::mem::replace(start, end)..end })
        })
    }

    /// Whether another log's batch overlaps this log, and holds the same records where it does.
    pub fn shares(&self, batch: &Batch) -> bool {
        let (from, end) = (batch.offsets.start.max(self.start), batch.offsets.end.min(self.last().end));
        from < end && [Offset(from.0 + 1), end].iter().all(|end| self.at(*end).term == batch.term)
    }

    /// The ends of the term before `offset` and of all later terms.
    pub(crate) fn since(&self, offset: Offset) -> &[Position] {
        &self.terms[self.index(offset)..]
    }

    /// The end of the prefix shared with a log whose recent terms are `other`, unless it lies below the start.
    pub(crate) fn shared_end(&self, other: &[Position]) -> Option<Offset> {
        let shared = other.iter().rev().find_map(|theirs| {
            let index = self.terms.binary_search_by_key(&theirs.term, |ours| ours.term).ok()?;
            Some(self.terms[index].end.min(theirs.end))
        });
        shared.filter(|end| *end >= self.start)
    }

    pub(crate) fn truncate(&mut self, end: Offset) {
        let index = self.index(end);
        self.terms.truncate(index + 1);
        self.terms[index].end = end;
    }

    pub(crate) fn trim(&mut self, start: Offset) {
        self.terms.drain(..self.index(start));
        self.start = start;
    }

    fn index(&self, offset: Offset) -> usize {
        self.terms.partition_point(|term| term.end < offset)
    }
}
