//! How large a log would be without compression. Scope: part of [`Log`].
//! Invariants: the size of a segment that this process wrote is exact; nothing is stored, and nothing is read for it.

use super::Log;
use crate::id::SegmentSeq;
use crate::limits::BLOCK;
use crate::record::Batch;

/// The sizes of some batches of a segment.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Sample {
    stored_bytes: u64,
    uncompressed_bytes: u64,
    /// It has every batch once.
    is_complete: bool,
}

impl Sample {
    /// For a new segment.
    pub(crate) const COMPLETE: Sample = Sample { stored_bytes: 0, uncompressed_bytes: 0, is_complete: true };

    pub(crate) fn add(&mut self, batch: &Batch) {
        self.stored_bytes += batch.bytes().len() as u64;
        self.uncompressed_bytes += batch.uncompressed_len() as u64;
    }

    /// For a segment that has lost batches.
    pub(crate) fn partial(self) -> Sample {
        Sample { is_complete: false, ..self }
    }

    /// The uncompressed size of `used_bytes`, or `None` if the sample is empty and incomplete.
    fn expand(self, used_bytes: u64) -> Option<u64> {
        if self.is_complete || used_bytes == 0 {
            return Some((used_bytes + self.uncompressed_bytes).saturating_sub(self.stored_bytes));
        }
        let scaled = u128::from(used_bytes) * u128::from(self.uncompressed_bytes);
        scaled.checked_div(self.stored_bytes.into()).map(|bytes| bytes as u64)
    }
}

impl Log {
    /// Bytes written to the segments that still hold records.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.samples().map(|(used_bytes, _)| used_bytes).sum()
    }

    /// What [`Log::used_bytes`] would be without compression. For segments that were compacted, or written by an earlier
    /// process, it is estimated from the batches that were read. It is `None` until some batch was written or read.
    #[must_use]
    pub fn uncompressed_bytes(&self) -> Option<u64> {
        let all = self.samples().fold(Sample::default(), |all, (_, sample)| Sample {
            stored_bytes: all.stored_bytes + sample.stored_bytes,
            uncompressed_bytes: all.uncompressed_bytes + sample.uncompressed_bytes,
            ..all
        });
        self.samples()
            .map(|(used_bytes, sample)| sample.expand(used_bytes).or_else(|| all.expand(used_bytes)))
            .sum()
    }

    /// Learns from batches that were read from a segment.
    pub(crate) fn sample(&mut self, segment: SegmentSeq, batches: &[Batch]) {
        let Some(sealed) = self.sealed_mut(segment) else { return };
        if !sealed.sample.is_complete && sealed.sample.stored_bytes < sealed.end.byte {
            batches.iter().for_each(|batch| sealed.sample.add(batch));
        }
    }

    /// The used bytes and the sample of each segment that still holds records.
    fn samples(&self) -> impl Iterator<Item = (u64, Sample)> {
        let sealed = self.sealed.iter().filter(|sealed| sealed.end.offset > self.start);
        let sealed = sealed.map(|sealed| (sealed.end.byte.saturating_sub(BLOCK), sealed.sample));
        sealed.chain(self.open.iter().map(|open| (open.at.saturating_sub(BLOCK), open.sample)))
    }
}
