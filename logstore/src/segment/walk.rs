//! Iterates over the batches in a segment's bytes. Scope: functions; the caller supplies the bytes window by window.
//! Invariants: a walk accepts a batch only at the expected offset; it skips only padding up to the next block, where a
//! write may always resume. After damage, a [`Resync`] finds where another walk can begin, without trusting any length
//! or offset in the damaged bytes.
//! Not here: reading the windows.
//!
//! A reader that meets a bad batch rereads it, then scans in 8-byte steps for a batch with the right epoch, a valid
//! checksum and plausible offsets. It reports the offsets in between as damaged.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use bytes::Bytes;
use felix_wire::id::Offset;

use crate::checksum::Epoch;
use crate::limits::{BATCH_ALIGN, BLOCK};
use crate::record::{BATCH_HEAD_BYTES, BATCH_MAGIC, Batch, BatchFault, Found, decode};

/// The position of a walk, and the offset that it expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Walk {
    pub epoch: Epoch,
    /// Byte of the segment where the next batch begins, or the padding before it.
    pub byte: u64,
    /// The base offset that the next batch must have.
    pub due: Offset,
    /// The walk stops at this position.
    pub limit: u64,
}

/// The result of one step of a walk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The expected batch and its position.
    Batch { batch: Batch, byte: u64 },
    /// The walk needs this many bytes from `Walk::byte` on in one window.
    Need(usize),
    /// The expected batch is not here. `fault` describes what was found at `byte` instead.
    End { byte: u64, fault: BatchFault },
}

impl Walk {
    /// The next batch. `window` holds the bytes of the segment from `window_at` on, which must reach `self.byte`.
    pub fn step(&mut self, window: &Bytes, window_at: u64) -> Step {
        loop {
            if self.byte >= self.limit {
                return Step::End { byte: self.byte, fault: BatchFault::NotABatch };
            }
            let Some(from) = self.byte.checked_sub(window_at).and_then(|at| usize::try_from(at).ok()) else {
                return Step::Need(BATCH_HEAD_BYTES);
            };
            let left = usize::try_from(self.limit - self.byte).unwrap_or(usize::MAX);
            let end = window.len().min(from.saturating_add(left));
            let whole = end == from.saturating_add(left);
            if from >= window.len() {
                return Step::Need(BATCH_HEAD_BYTES.min(left));
            }
            match Batch::from_bytes(&window.slice(from..end), self.epoch) {
                Ok(batch) if batch.head().base == self.due => {
                    let byte = self.byte;
                    self.byte += batch.bytes().len() as u64;
                    self.due = batch.head().end();
                    return Step::Batch { batch, byte };
                }
                Err(BatchFault::Short { need }) if !whole => return Step::Need(need.min(left)),
                Err(fault) if self.byte.is_multiple_of(BLOCK) => {
                    // Less than a full header is not enough to decide whether a batch begins here.
                    if !whole && end - from < BATCH_HEAD_BYTES {
                        return Step::Need(BATCH_HEAD_BYTES.min(left));
                    }
                    return Step::End { byte: self.byte, fault };
                }
                Ok(_) if self.byte.is_multiple_of(BLOCK) => {
                    return Step::End {
                        byte: self.byte,
                        fault: BatchFault::Malformed("unexpected base offset"),
                    };
                }
                Err(fault) if fault != BatchFault::NotABatch => return Step::End { byte: self.byte, fault },
                Ok(_) | Err(_) => {
                    if !whole && end - from < BATCH_HEAD_BYTES {
                        return Step::Need(BATCH_HEAD_BYTES.min(left));
                    }
                    self.byte = self.byte.next_multiple_of(BLOCK);
                }
            }
        }
    }
}

/// A search for the first intact batch after an unreadable region. It tries every aligned position, and accepts only a
/// batch with this segment's epoch and a valid checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resync {
    pub epoch: Epoch,
    /// Byte of the segment that is tried next.
    pub byte: u64,
    /// The lowest acceptable base offset, which rules out copies of earlier batches inside the damaged batch's payload.
    pub due: Offset,
    /// The highest acceptable end offset.
    pub end: Offset,
    /// The search stops at this position.
    pub limit: u64,
}

/// The result of one step of a [`Resync`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// An intact batch begins at `Resync::byte`.
    Batch(Found),
    /// The search needs this many bytes from `Resync::byte` on in one window.
    Need(usize),
    /// There is no intact batch before the limit.
    Nothing,
}

impl Resync {
    /// Continues the search. `window` holds the bytes of the segment from `window_at` on. If the caller cannot supply
    /// the requested bytes, the file has ended and so has the search.
    pub fn step(&mut self, window: &[u8], window_at: u64) -> Search {
        let Some(first) = self.byte.checked_next_multiple_of(BATCH_ALIGN as u64) else {
            return Search::Nothing;
        };
        self.byte = first;
        loop {
            let left = usize::try_from(self.limit.saturating_sub(self.byte)).unwrap_or(usize::MAX);
            if left < BATCH_HEAD_BYTES {
                return Search::Nothing;
            }
            let skip = self.byte.checked_sub(window_at).and_then(|skip| usize::try_from(skip).ok());
            let bytes = skip.and_then(|skip| window.get(skip..)).unwrap_or_default();
            let bytes = bytes.get(..left).unwrap_or(bytes);
            if bytes.len() < BATCH_HEAD_BYTES {
                return Search::Need(BATCH_HEAD_BYTES);
            }
            let begins = bytes.starts_with(&BATCH_MAGIC);
            let step = match begins.then(|| decode(bytes, self.epoch)) {
                Some(Ok(found)) if found.head.base >= self.due && found.head.end() <= self.end => {
                    return Search::Batch(found);
                }
                Some(Ok(found)) => found.len,
                Some(Err(BatchFault::Short { need })) if need <= left => return Search::Need(need),
                _ => BATCH_ALIGN,
            };
            self.byte += step as u64;
        }
    }
}

/// What the batches after the end of a walk prove.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Evidence {
    /// The largest durable end recorded in those batches.
    pub durable_end: u64,
    /// One past their highest offset.
    pub end: u64,
}

/// Adds every intact batch of `epoch` in `window` to `evidence`. `window` must start at a multiple of [`BATCH_ALIGN`].
/// Batches that extend past the window are ignored.
pub(crate) fn search(window: &[u8], epoch: Epoch, evidence: &mut Evidence) {
    let mut at = 0;
    while let Some(bytes) = window.get(at..) {
        if bytes.len() < BATCH_HEAD_BYTES {
            return;
        }
        let begins = bytes.get(..4) == Some(&BATCH_MAGIC[..]);
        let found = begins.then(|| decode(bytes, epoch)).and_then(Result::ok);
        if let Some(found) = found {
            evidence.durable_end = evidence.durable_end.max(found.head.durable_end.0);
            evidence.end = evidence.end.max(found.head.end().0);
        }
        at += found.map_or(BATCH_ALIGN, |found| found.len);
    }
}
