//! Sparse batches, which compaction writes: a range of offsets of which only some still have a record. Scope: values.
//! Owns: the layout of the directory, an extra first record that lists the offsets of the others.
//! Invariants: a sparse batch is annotated data; its offsets rise and lie in its range.
//!
//! Payloads are as in version 2. The directory has the four fields of [`Trace`], in order and 8 bytes each, and then each
//! record's distance from the base offset (4). The digest recognizes a producer's retry.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::Offset;

use super::decode::StoredRecords;
use super::{Batch, BatchHead, BatchKind, Encoder, RecordRef, encoded_len};
use crate::checksum::Epoch;
use crate::field::{Fields, Writer};

/// Bytes of the directory before its offsets.
pub(super) const TRACE_BYTES: usize = 32;

/// What a sparse batch remembers of its removed records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Trace {
    /// The digest of the original batch, if the header still names its producer.
    pub digest: u64,
    /// The records that superseded the removed ones lie below this offset, so a copy is whole only from there on.
    pub needs_end: Offset,
    /// One past the last tombstone that was removed for its age, or 0.
    pub purged_end: Offset,
    /// A copy of the log that began before this time, in milliseconds since 1970, may need those tombstones.
    pub clean_ms: u64,
}

impl Batch {
    /// The trace of a sparse batch.
    #[must_use]
    pub fn trace(&self) -> Option<Trace> {
        self.head.kept?;
        let mut fields = Fields::new(StoredRecords::new(self).next()?.payload);
        let (digest, needs_end) = (fields.u64()?, Offset(fields.u64()?));
        Some(Trace { digest, needs_end, purged_end: Offset(fields.u64()?), clean_ms: fields.u64()? })
    }
}

/// Whether `directory` lists the records that `head` announces.
pub(super) fn is_directory(directory: &[u8], head: &BatchHead) -> bool {
    let Some((places, [])) = directory.get(TRACE_BYTES..).map(<[u8]>::as_chunks::<4>) else { return false };
    let places = places.iter().map(|place| u32::from_le_bytes(*place));
    head.kept == u32::try_from(places.len()).ok() && places.chain([head.count]).is_sorted_by(|a, b| a < b)
}

/// A sparse batch that is being built.
#[derive(Debug)]
pub struct SparseBatch {
    head: BatchHead,
    /// Whether the time in the header is final.
    is_timed: bool,
    pub trace: Trace,
    records: Vec<Placed>,
    payloads: Vec<u8>,
}

#[derive(Debug)]
struct Placed {
    /// The distance from the batch's base.
    place: u32,
    timestamp_ms: u64,
    bytes: std::ops::Range<usize>,
}

impl SparseBatch {
    /// An empty batch at `base`, with the generation and producer of `like`. Its first record gives it its time.
    #[must_use]
    pub fn new(base: Offset, like: &BatchHead) -> SparseBatch {
        let head = BatchHead {
            kind: BatchKind::Data,
            base,
            count: 0,
            durable_end: like.durable_end.min(base),
            annotated: true,
            kept: Some(0),
            ..*like
        };
        SparseBatch {
            head,
            is_timed: false,
            trace: Trace::default(),
            records: Vec::new(),
            payloads: Vec::new(),
        }
    }

    /// The same for records of the batch with the header `of`. It keeps that batch's time, so it takes all of theirs.
    #[must_use]
    pub fn timed(base: Offset, of: &BatchHead) -> SparseBatch {
        SparseBatch { is_timed: true, ..SparseBatch::new(base, of) }
    }

    /// The header so far.
    #[must_use]
    pub fn head(&self) -> &BatchHead {
        &self.head
    }

    /// The encoded size so far.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        encoded_len(self.records.len() + 1, self.payload_bytes())
    }

    /// Whether a record with this append time can be added, given that times are stored as 32-bit deltas.
    #[must_use]
    pub fn takes_time(&self, timestamp_ms: u64) -> bool {
        !self.is_timed || timestamp_ms.abs_diff(self.head.timestamp_ms) <= i32::MAX as u64
    }

    /// Extends the range to `end`, which must be less than 2^32 past the base.
    pub fn cover(&mut self, end: Offset) {
        assert!(end >= self.head.end() && end.0 - self.head.base.0 <= u32::MAX.into(), "a range only grows");
        self.head.count = (end.0 - self.head.base.0) as u32;
    }

    /// Adds an annotated record beyond the range, and extends the range over it.
    pub fn push(&mut self, record: RecordRef<'_>) {
        self.cover(record.offset);
        if !std::mem::replace(&mut self.is_timed, true) {
            self.head.timestamp_ms = record.timestamp_ms;
        }
        let bytes = self.payloads.len()..self.payloads.len() + record.payload.len();
        self.records.push(Placed { place: self.head.count, timestamp_ms: record.timestamp_ms, bytes });
        self.payloads.extend_from_slice(record.payload);
        self.head.kept = Some(self.records.len() as u32);
        self.cover(Offset(record.offset.0 + 1));
    }

    /// Encodes the batch for a segment with this epoch.
    ///
    /// # Panics
    /// If it covers no offset, or exceeds the limits of a batch.
    #[must_use]
    pub fn finish(&self, epoch: Epoch) -> Batch {
        let mut directory = Vec::with_capacity(TRACE_BYTES + 4 * self.records.len());
        let Trace { digest, needs_end, purged_end, clean_ms } = self.trace;
        Writer::new(&mut directory).u64(digest).u64(needs_end.0).u64(purged_end.0).u64(clean_ms);
        directory.extend(self.records.iter().flat_map(|record| record.place.to_le_bytes()));
        let mut encoder = Encoder::new(self.head, epoch, self.payload_bytes());
        encoder.push(self.head.timestamp_ms, &directory);
        let payload = |record: &Placed| self.payloads.get(record.bytes.clone()).unwrap_or_default();
        encoder.push_all(self.records.iter().map(|record| (record.timestamp_ms, payload(record))));
        encoder.finish()
    }

    fn payload_bytes(&self) -> usize {
        TRACE_BYTES + 4 * self.records.len() + self.payloads.len()
    }
}
