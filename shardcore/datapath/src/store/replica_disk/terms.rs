//! Finds where each term ends in a recovered log. Scope: one per log, while its replica opens.
//! Invariants: terms never decrease along a log, so nothing between two batches of one term is read, and a binary search
//! finds each boundary. The skip and start record that open a term are read, so the log knows its holes afterwards.

use std::ops::Range;

use felix_logstore::engine::ReadId;
use felix_logstore::log::Log;
use felix_logstore::record::{Batch, BatchKind};
use felix_replica::{History, Position};
use felix_wire::id::{Generation, Offset};

use super::Failure;
use super::batches::term_of;
use crate::store::replica_reads::Attempt;
use crate::store::{LogAt, Store};

/// The spacing of a segment's index. A smaller read would take as long.
const PROBE_BYTES: usize = 64 << 10;

/// Offsets that are known to have one term.
struct Span {
    term: Generation,
    offsets: Range<Offset>,
}

pub(super) struct TermSearch {
    at: LogAt,
    first_term: Generation,
    offsets: Range<Offset>,
    pub history: History,
    /// The end of `history`.
    known: Position,
    /// What was read beyond `known`, highest offsets first.
    ahead: Vec<Span>,
    /// Where pages ended with a skip. A start record may follow.
    skip_ends: Vec<Offset>,
    pub attempt: Attempt,
    /// A read within the log returned nothing.
    stuck: bool,
}

impl TermSearch {
    pub fn new(at: LogAt, first_term: Generation, store: &Store) -> TermSearch {
        let log = store.log(at);
        let offsets = log.map(|log| log.start()..log.durable_end()).unwrap_or_default();
        let known =
            Position { term: log.and_then(Log::replica).unwrap_or_default().start_term, end: offsets.start };
        TermSearch {
            at,
            first_term,
            offsets,
            history: History::new(known),
            known,
            ahead: Vec::new(),
            skip_ends: Vec::new(),
            attempt: Attempt::default(),
            stuck: false,
        }
    }

    pub fn page_read(&mut self, id: ReadId, batches: &[Batch]) {
        if !self.attempt.succeeded(id) {
            return;
        }
        self.stuck = batches.is_empty();
        self.skip_ends.retain(|end| batches.iter().all(|batch| batch.head().base != *end));
        let skip = batches.last().map(Batch::head).filter(|head| head.kind == BatchKind::Skip);
        self.skip_ends.extend(skip.map(|head| head.end()).filter(|end| *end < self.offsets.end));
        if self.known.end >= self.offsets.end {
            return;
        }
        for head in batches.iter().rev().map(Batch::head) {
            let term = term_of(head, self.first_term);
            match self.ahead.last_mut() {
                Some(next) if next.term == term => next.offsets.start = head.base,
                _ => self.ahead.push(Span { term, offsets: head.base..head.end() }),
            }
        }
    }

    /// Starts the next read, or returns true if the history is complete. No batch may be newer than `ballot`.
    pub fn advance(&mut self, ballot: Generation, store: &mut Store) -> Result<bool, Failure> {
        while let Some(span) =
            self.ahead.pop_if(|span| span.term <= self.known.term || span.offsets.start <= self.known.end)
        {
            if !(self.known.term..=ballot).contains(&span.term) || span.offsets.end <= self.known.end {
                return Err(Failure::Terms);
            }
            self.known = Position { term: span.term, end: span.offsets.end };
            self.history.push(self.known);
        }
        let (known, end) = (self.known.end, self.offsets.end);
        if self.stuck {
            return Err(Failure::Terms);
        }
        if known < end && self.attempt.id.is_none() {
            let probe = match self.ahead.last() {
                Some(next) => Offset(known.0.midpoint(next.offsets.start.0 - 1))..next.offsets.start,
                None if known == self.offsets.start => known..end,
                None => Offset(end.0 - 1)..end,
            };
            self.attempt.id = Some(store.read_for_replica(self.at, probe, PROBE_BYTES));
        } else if let Some(from) = self.skip_ends.last().filter(|_| self.attempt.id.is_none()) {
            self.attempt.id = Some(store.read_for_replica(self.at, *from..end, 1));
        }
        Ok(known >= end && self.skip_ends.is_empty())
    }
}
