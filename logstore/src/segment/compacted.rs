//! Segments that compaction writes. Scope: values, and one [`Rewriter`] per new segment.
//! Owns: what such a segment's header says about it and about its log.
//! Invariants: a compacted segment covers exactly the offsets of the consecutive segments that it replaces, and takes the
//! number of the last one, so the next segment's header still names it.
//! Not here: which records stay (`felix_projection::compact`), writing the file (`engine::rewrite`).
//!
//! It is synced and then renamed over the last of the segments that it replaces, and links to the segment before the
//! first. Recovery removes any other originals. Its version 2 header continues:
//!
//! ```text
//! byte  size  field
//!  140     4  checksum of its last batch
//!  144     8  end offset
//!  152     8  end byte; it overrides the next segment's header and the marks
//!  160     8  newest record time
//!  168     8  number of removed records
//!  176    48  three checkpoints, oldest first: the offset up to which the log was compacted (8), and when (8)
//!  224     8  one past the first tombstone that will expire, or 0
//!  232     8  newest event time, or 0 if unknown
//! ```

use felix_wire::compression::{Codec, Format};
use felix_wire::id::Offset;

use super::format::SegmentEnd;
use super::index::Index;
use crate::checksum::Epoch;
use crate::field::{Fields, Writer};
use crate::id::SegmentSeq;
use crate::limits::BLOCK;
use crate::log::Sealed;
use crate::record::{Batch, BatchHead, Encoder, RecordRef, SparseBatch};

/// The end of a pass: since `at_ms`, the log has held no record that another record below `end` supersedes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checkpoint {
    pub end: Offset,
    /// Milliseconds since 1970.
    pub at_ms: u64,
}

/// How far a log is compacted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cleaned {
    /// Oldest first.
    pub checkpoints: [Checkpoint; 3],
    /// One past the offset of the oldest expirable tombstone; 0 if the log has no such tombstone.
    pub tombstone_end: Offset,
}

impl Cleaned {
    /// Where the next pass starts to collect keys.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.checkpoints[2].end
    }

    /// The end as of `at_ms` or earlier.
    #[must_use]
    pub fn end_at(&self, at_ms: u64) -> Offset {
        let reached = self.checkpoints.iter().filter(|checkpoint| checkpoint.at_ms <= at_ms);
        reached.map(|checkpoint| checkpoint.end).max().unwrap_or_default()
    }

    /// Adds a checkpoint. It keeps the two that lie around `horizon_ms`, so that [`Cleaned::end_at`] advances with the
    /// horizon however often passes end.
    pub fn add(&mut self, newest: Checkpoint, horizon_ms: u64) {
        if newest.end > self.end() {
            let before = self.checkpoints.iter().rfind(|checkpoint| checkpoint.at_ms <= horizon_ms);
            let after = self.checkpoints.iter().find(|checkpoint| checkpoint.at_ms > horizon_ms);
            self.checkpoints = [before.copied().unwrap_or_default(), *after.unwrap_or(&newest), newest];
        }
    }
}

/// The part of a header that only compacted segments have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compacted {
    /// It overrides the position that marks and the next segment give for the same offset.
    pub end: SegmentEnd,
    /// The records that compaction has removed from its offsets.
    pub removed: u64,
    pub cleaned: Cleaned,
}

impl Compacted {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let Compacted { end, removed, cleaned } = self;
        Writer::new(out).u32(end.checksum).u64(end.offset.0).u64(end.byte).u64(end.newest_ms).u64(*removed);
        for checkpoint in cleaned.checkpoints {
            Writer::new(out).u64(checkpoint.end.0).u64(checkpoint.at_ms);
        }
        Writer::new(out).u64(cleaned.tombstone_end.0);
    }

    pub(super) fn decode(fields: &mut Fields<'_>, segment: SegmentSeq) -> Option<Compacted> {
        let (checksum, offset) = (fields.u32()?, Offset(fields.u64()?));
        let end = SegmentEnd { segment, offset, byte: fields.u64()?, newest_ms: fields.u64()?, checksum };
        let removed = fields.u64()?;
        let mut checkpoint = || Some(Checkpoint { end: Offset(fields.u64()?), at_ms: fields.u64()? });
        let checkpoints = [checkpoint()?, checkpoint()?, checkpoint()?];
        Some(Compacted {
            end,
            removed,
            cleaned: Cleaned { checkpoints, tombstone_end: Offset(fields.u64()?) },
        })
    }
}

/// Identifies the contents of a segment that is to be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Original {
    pub seq: SegmentSeq,
    pub epoch: Epoch,
}

/// Whole blocks of a new segment, and their position in it.
#[derive(Debug)]
pub struct Blocks {
    pub at: u64,
    pub bytes: Vec<u8>,
}

/// A new segment that lacks only its header and its last blocks.
#[derive(Debug)]
pub struct Replacement {
    pub(crate) first: Original,
    pub(crate) last: Original,
    pub(crate) epoch: Epoch,
    pub(crate) compacted: Compacted,
    pub(crate) index: Index,
    pub(crate) tail: Blocks,
}

/// Lays out the batches of a new segment.
#[derive(Debug)]
pub struct Rewriter {
    first: Original,
    epoch: Epoch,
    end: SegmentEnd,
    removed: u64,
    index: Index,
    codec: Option<Codec>,
    /// The last bytes before `end`. They start at a block.
    unwritten: Vec<u8>,
}

impl Rewriter {
    /// Starts a segment that begins where `first` does. `epoch` must be unused.
    #[must_use]
    pub fn new(first: &Sealed, epoch: Epoch) -> Rewriter {
        let empty = Rewriter::without_segment(first.base, epoch);
        Rewriter {
            first: first.original(),
            end: SegmentEnd { segment: first.seq, byte: BLOCK, ..empty.end },
            ..empty
        }
    }

    /// Starts batches at `base` that go to no segment. End them with [`Rewriter::into_batches`].
    #[must_use]
    pub fn without_segment(base: Offset, epoch: Epoch) -> Rewriter {
        Rewriter {
            first: Original { seq: SegmentSeq(0), epoch },
            epoch,
            end: SegmentEnd { segment: SegmentSeq(0), offset: base, byte: 0, newest_ms: 0, checksum: 0 },
            removed: 0,
            index: Index::complete(),
            codec: None,
            unwritten: Vec::new(),
        }
    }

    /// Where its batches end.
    #[must_use]
    pub fn end(&self) -> SegmentEnd {
        self.end
    }

    /// Adds a batch of another segment.
    pub fn copy(&mut self, batch: &Batch) {
        self.push(&batch.encoded_again(*batch.head(), self.epoch));
    }

    /// If `batch` is compressed, compresses the batches that are built from here on, so that compaction does not expand them.
    pub fn compress_like(&mut self, batch: &Batch) {
        self.codec = match batch.compression() {
            Some(Format::Run(codec)) => Some(codec),
            Some(Format::Kafka) => Some(Codec::Zstd),
            None => self.codec,
        };
    }

    pub fn add(&mut self, batch: &SparseBatch) {
        self.push_new(batch.finish(self.epoch));
    }

    /// Adds one record of the batch with the header `of`, as an ordinary batch.
    pub fn add_alone(&mut self, of: &BatchHead, record: RecordRef<'_>) {
        let RecordRef { offset: base, timestamp_ms, payload } = record;
        let head = BatchHead { base, count: 1, timestamp_ms, producer: None, kept: None, ..*of };
        let mut encoder = Encoder::new(head, self.epoch, payload.len());
        encoder.push(timestamp_ms, payload);
        self.push_new(encoder.finish());
    }

    /// Takes the unwritten blocks, once there are at least `bytes_min` of them.
    pub fn take_blocks(&mut self, bytes_min: usize) -> Option<Blocks> {
        let whole = self.unwritten.len() - self.unwritten.len() % BLOCK as usize;
        (whole >= bytes_min.max(1)).then(|| {
            let (at, rest) = (self.unwritten_at(), self.unwritten.split_off(whole));
            Blocks { at, bytes: std::mem::replace(&mut self.unwritten, rest) }
        })
    }

    /// The encoded batches that have not been taken.
    #[must_use]
    pub fn into_batches(self) -> Vec<u8> {
        self.unwritten
    }

    /// Ends the segment where `last` ends. `cleaned` describes the log once the segment is in place.
    #[must_use]
    pub fn finish(self, last: &Sealed, cleaned: Cleaned) -> Replacement {
        // Retention must not remove the offsets sooner than it would have.
        let end = SegmentEnd {
            segment: last.seq,
            newest_ms: self.end.newest_ms.max(last.end.newest_ms),
            ..self.end
        };
        Replacement {
            first: self.first,
            last: last.original(),
            epoch: self.epoch,
            compacted: Compacted { end, removed: self.removed, cleaned },
            tail: Blocks { at: self.unwritten_at(), bytes: self.unwritten },
            index: self.index,
        }
    }

    fn unwritten_at(&self) -> u64 {
        self.end.byte - self.unwritten.len() as u64
    }

    fn push_new(&mut self, batch: Batch) {
        self.push(&self.codec.and_then(|codec| batch.compress(codec, self.epoch)).unwrap_or(batch));
    }

    fn push(&mut self, batch: &Batch) {
        let (head, end) = (batch.head(), &mut self.end);
        assert_eq!(head.base, end.offset, "batches are consecutive");
        let newest = batch.newest();
        self.index.push(head.base, end.byte, end.newest_ms, newest.event_ms);
        end.newest_ms = end.newest_ms.max(newest.appended_ms);
        (end.offset, end.checksum) = (head.end(), batch.checksum());
        end.byte += batch.bytes().len() as u64;
        self.removed += head.kept.map_or(0, |kept| u64::from(head.count - kept));
        self.unwritten.extend_from_slice(batch.bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_at_a_horizon_is_never_early_and_at_most_one_period_late() {
        const PERIOD_MS: u64 = 100;
        for step_ms in [1, 7, 60, 99, 100, 250] {
            let mut cleaned = Cleaned::default();
            for now_ms in (1_000..3_000).step_by(step_ms) {
                let horizon_ms = now_ms - PERIOD_MS;
                cleaned.add(Checkpoint { end: Offset(now_ms), at_ms: now_ms }, horizon_ms);
                let ripe = cleaned.end_at(horizon_ms).0;
                let oldest = horizon_ms - PERIOD_MS - 2 * step_ms as u64;
                assert!(ripe <= horizon_ms && (ripe >= oldest || oldest < 1_000), "{cleaned:?} at {now_ms}");
            }
        }
    }
}
