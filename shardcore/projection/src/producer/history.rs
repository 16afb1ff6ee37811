//! The last batches of one producer. Scope: one per producer and shard.
//! Invariants: never empty; sequences are consecutive and end with `last`; offsets rise.
//! Not here: which producers are remembered (`super`).

use std::collections::VecDeque;
use std::num::NonZeroU32;

use felix_wire::id::{Offset, Sequence};

use super::kafka::{advance, is_kafka};
use super::{BATCHES_PER_PRODUCER_MAX, Digest};

/// One batch of a producer. Its place in the history gives its sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Remembered {
    pub base: Offset,
    pub digest: Digest,
    pub count: NonZeroU32,
}

const _: () = assert!(size_of::<Remembered>() <= 40, "a batch is cheap to remember");

impl Remembered {
    /// One past its last offset.
    pub(crate) fn end(&self) -> Offset {
        // The caller that created the batch checked that this does not saturate.
        Offset(self.base.0.saturating_add(u64::from(self.count.get())))
    }
}

/// The most recent batches of one producer, in sequence order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct History {
    last: Sequence,
    newest: Remembered,
    /// The batches before `newest`, oldest first.
    older: VecDeque<Remembered>,
}

impl History {
    /// A history with one batch, which has `sequence`.
    pub(crate) fn new(sequence: Sequence, batch: Remembered) -> History {
        History { last: sequence, newest: batch, older: VecDeque::new() }
    }

    /// Builds a history from `batches`, oldest first, whose newest has the sequence `last`. `None` if there are no
    /// batches, or sequences would start below 0.
    pub(crate) fn from_batches(last: Sequence, mut batches: VecDeque<Remembered>) -> Option<History> {
        let newest = batches.pop_back()?;
        (last.0 >= batches.len() as u64).then_some(History { last, newest, older: batches })
    }

    /// Sequence of the newest batch.
    pub(crate) fn last(&self) -> Sequence {
        self.last
    }

    /// The batch with the sequence `last`.
    pub(crate) fn newest(&self) -> Remembered {
        self.newest
    }

    /// The number of batches.
    pub(crate) fn len(&self) -> usize {
        self.older.len() + 1
    }

    /// All batches, oldest first.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &Remembered> {
        self.older.iter().chain(std::iter::once(&self.newest))
    }

    /// Whether `sequence` follows the newest batch.
    pub(crate) fn is_next(&self, sequence: Sequence) -> bool {
        self.next() == sequence && sequence != self.last
    }

    /// The sequence that follows the newest batch.
    pub(crate) fn next(&self) -> Sequence {
        if is_kafka(self.last) {
            advance(self.last, self.newest.count.get().into())
        } else {
            Sequence(self.last.0.saturating_add(1))
        }
    }

    /// The batch with this sequence.
    pub(crate) fn find(&self, sequence: Sequence) -> Option<Remembered> {
        if is_kafka(self.last) {
            let mut at = self.next();
            return self.iter().rev().copied().find(|batch| {
                at = advance(at, -i64::from(batch.count.get()));
                at == sequence
            });
        }
        let back = usize::try_from(self.last.0.checked_sub(sequence.0)?).ok()?;
        match back {
            0 => Some(self.newest),
            _ => self.older.get(self.older.len().checked_sub(back)?).copied(),
        }
    }

    /// Adds a batch. One that does not follow the newest restarts the history. Returns true if older batches were
    /// dropped, and calls `forgets` with the first offset of each.
    pub(crate) fn push(
        &mut self,
        sequence: Sequence,
        batch: Remembered,
        mut forgets: impl FnMut(Offset),
    ) -> bool {
        if !self.is_next(sequence) {
            self.iter().for_each(|old| forgets(old.base));
            *self = History::new(sequence, batch);
            return true;
        }
        let full = self.len() >= BATCHES_PER_PRODUCER_MAX;
        if full && let Some(oldest) = self.older.pop_front() {
            forgets(oldest.base);
        }
        self.older.push_back(self.newest);
        self.newest = batch;
        self.last = sequence;
        full
    }

    /// Forgets batches that lie wholly below `start`, except the newest.
    pub(crate) fn forget_below(&mut self, start: Offset) {
        while self.older.front().is_some_and(|oldest| oldest.end() <= start) {
            self.older.pop_front();
        }
    }

    /// Forgets batches that extend past `end`. Returns false if none would be left; the caller must then drop the
    /// history.
    pub(crate) fn cut(&mut self, end: Offset) -> bool {
        while self.newest.end() > end {
            let Some(before) = self.older.pop_back() else { return false };
            self.newest = before;
            self.last = match is_kafka(self.last) {
                true => advance(self.last, -i64::from(before.count.get())),
                false => Sequence(self.last.0 - 1),
            };
        }
        true
    }
}
