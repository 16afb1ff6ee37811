//! Each recent writer's last write, so that a retry gets the first result. Scope: one [`Receipts`] per cache shard.
//! Invariants: every receipt can be rebuilt from the log, because compaction restates it before removing its record; a
//! retry is never applied while its receipt may have been evicted.
//!
//! Cache writes carry a tag in the record rather than a producer in the batch header, so they still share batches. A receipt
//! is kept for five minutes, and compaction restates it along with any value that a delete returned. A retry whose
//! condition fails also logs a receipt, because an earlier attempt may still arrive.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use felix_wire::client::WriteTag;
use felix_wire::id::Offset;

use crate::hash::Map;

/// The most writers per shard. At the limit, the older half is evicted.
pub const WRITERS_MAX: usize = 14_000;
/// How long a receipt is kept at least. Clients retry for a minute, and the clocks of two leaders may differ.
const KEPT_MS: u64 = 5 * 60_000;
/// No client is this writer. Its receipt stands for all that were evicted.
const EVICTED: u64 = 0;
/// How many deleted values a cache without a log keeps, and the size of the largest.
const REMOVED_MAX: usize = 256;
const REMOVED_BYTES_MAX: usize = 4 << 10;

/// The result of a tagged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    pub writer: u64,
    pub sequence: u64,
    pub applied: bool,
    /// The key's version after the write.
    pub version: Option<Offset>,
    pub written_ms: u64,
    /// The oldest record that the receipt needs: its own, or the one with the value that a delete returned.
    pub at: Offset,
}

impl Receipt {
    /// For a put at `at`.
    pub fn of_put(tag: WriteTag, at: Offset, written_ms: u64) -> Receipt {
        Receipt {
            writer: tag.writer.get(),
            sequence: tag.sequence,
            applied: true,
            version: Some(at),
            written_ms,
            at,
        }
    }

    /// Whether it is for a delete that removed a value.
    pub(crate) fn has_removed(&self) -> bool {
        self.applied && self.version.is_none()
    }
}

/// What a shard knows about a tagged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    New,
    Repeated(Receipt),
    /// It may have been applied, or its writer has abandoned it.
    Unknown,
}

/// The receipts by writer.
#[derive(Debug, Default)]
pub struct Receipts {
    writers: Map<u64, Receipt>,
    removed: VecDeque<(Offset, Bytes)>,
    swept_ms: u64,
}

impl Receipts {
    /// Looks for an earlier attempt.
    #[inline]
    pub fn check(&self, tag: WriteTag) -> Attempt {
        match self.writers.get(&tag.writer.get()) {
            Some(last) if last.sequence == tag.sequence => Attempt::Repeated(*last),
            Some(last) if last.sequence > tag.sequence => Attempt::Unknown,
            None if tag.is_retry && self.writers.contains_key(&EVICTED) => Attempt::Unknown,
            _ => Attempt::New,
        }
    }

    /// Replaces the writer's receipt.
    #[inline]
    pub fn insert(&mut self, receipt: Receipt) {
        self.writers.insert(receipt.writer, receipt);
        if self.writers.len() > WRITERS_MAX {
            self.evict();
        }
    }

    /// Drops expired receipts from time to time.
    pub fn sweep(&mut self, now_ms: u64) {
        if self.swept_ms.abs_diff(now_ms) >= KEPT_MS / 8 {
            self.swept_ms = now_ms;
            self.writers.retain(|_, receipt| now_ms.saturating_sub(receipt.written_ms) < KEPT_MS);
            self.writers.shrink_to_fit();
            self.removed.retain(|_| !self.writers.is_empty());
        }
    }

    /// Keeps the value that the delete at `at` removed from a cache without a log.
    pub fn keep_removed(&mut self, at: Offset, value: &Bytes) {
        if value.len() <= REMOVED_BYTES_MAX {
            self.removed.truncate(REMOVED_MAX - 1);
            self.removed.push_front((at, value.clone()));
        }
    }

    /// The value that was kept for the delete at `at`.
    pub fn removed(&self, at: Offset) -> Option<Bytes> {
        self.removed.iter().find(|(offset, _)| *offset == at).map(|(_, value)| value.clone())
    }

    pub(super) fn count(&self) -> usize {
        self.writers.len()
    }

    /// The receipts that need a record at one of `offsets`, in offset order.
    pub(super) fn within(&self, offsets: Range<Offset>) -> Vec<Receipt> {
        let mut found: Vec<_> =
            self.writers.values().filter(|receipt| offsets.contains(&receipt.at)).copied().collect();
        found.sort_unstable_by_key(|receipt| (receipt.at, receipt.writer));
        found
    }

    #[cold]
    fn evict(&mut self) {
        let mut all: Vec<Receipt> = self.writers.values().copied().collect();
        let (older, middle, _) =
            all.select_nth_unstable_by_key(WRITERS_MAX / 2, |receipt| receipt.written_ms);
        older.iter().for_each(|receipt| _ = self.writers.remove(&receipt.writer));
        self.writers.insert(EVICTED, Receipt { writer: EVICTED, applied: false, ..*middle });
    }
}
