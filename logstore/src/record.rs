//! A batch: the unit of atomic writes. Scope: values.
//! Owns: the layout of a batch and of the records in it.
//! Invariants: anything that `decode` accepts was written, byte for byte, as one batch in this epoch of this segment;
//! a batch's length is a multiple of `BATCH_ALIGN`; data from disk never causes a panic.
//! Not here: a batch's position or visibility.
//!
//! A batch is aligned and zero-padded to 8 bytes, holds at most 65,536 records and 16 MiB, and never spans segments.
//!
//! ```text
//! byte  size  field
//!    0     4  FLXB
//!    4     1  version: 1 bare payloads, 2 payloads with metadata, 3 sparse, 4 packed
//!    5     1  kind: 0 data, 1 skip, 2 generation start, 3 commit, 4 state
//!    6     2  flags: bit 2 producer; version 4 has more
//!    8     4  total length, with padding
//!   12     4  uncompressed length of the records
//!   16     4  offset count
//!   20     4  checksum of the header, then of the records' checksums
//!   24     8  base offset
//!   32     8  generation
//!   40     8  lineage
//!   48     8  durable end when appended
//!   56     8  base timestamp
//!   64     8  producer id, or 0
//!   72     8  producer sequence, or 0
//!   80     8  segment epoch
//!   88     4  stored length of the records
//!   92     4  in a sparse batch: record count, without the directory
//! ```
//!
//! Before version 4, which `packed` describes, records start at byte 96. Each has a payload length (4), a checksum of its
//! other fields (4), a signed time delta (4) and the payload. A skip has no records; it retires offsets that clients may have seen before a power loss.
//! A generation start opens a term of a replicated log; it has one empty record and the time 0. A state batch has
//! one record, with commit state that outlasts its commits, and the time 0. Readers see neither.
//!
//! A Kafka producer's sequence field has bit 63 set, the producer epoch in bits 32 to 47, and the sequence number of the
//! batch's first record in bits 0 to 31.

mod decode;
mod encode;
mod packed;
mod reseal;
mod sparse;

use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use felix_runtime::crc::Input;
use felix_wire::client::Entry;
use felix_wire::id::{Generation, Offset, ProducerId, Sequence};

use crate::checksum::Epoch;
use crate::field::Fields;
use crate::id::Lineage;
use crate::limits::{BATCH_ALIGN, BATCH_BYTES_MAX, BATCH_RECORDS_MAX};

pub use decode::{BatchFault, Found, decode};
use decode::{RecordRefs, Records};
pub use encode::Encoder;
pub use packed::packed_len;
pub use sparse::{SparseBatch, Trace};

/// First bytes of a batch.
pub const BATCH_MAGIC: [u8; 4] = *b"FLXB";
/// Version of a batch whose records are bare values.
const BATCH_VERSION: u8 = 1;
/// Version of a batch whose records are [`Entry`] encodings. Older releases refuse a newer version, whereas they could
/// mistake an unknown flag for a torn tail.
const BATCH_VERSION_ANNOTATED: u8 = 2;
/// Version of a [`SparseBatch`].
const BATCH_VERSION_SPARSE: u8 = 3;
/// Version of a batch that holds its records as they were sent, or compressed.
pub const BATCH_VERSION_PACKED: u8 = 4;
/// Bytes before the first record.
pub const BATCH_HEAD_BYTES: usize = 96;
/// Bytes before each record's payload: length, checksum, time delta.
pub const RECORD_HEAD_BYTES: usize = 12;

/// Position of the version in a batch header.
const VERSION_AT: usize = 4;
/// Position of the checksum in a batch header.
const CHECKSUM_AT: usize = 20;
/// Position of the epoch in a batch header.
pub(crate) const EPOCH_AT: usize = 80;

/// What the offsets of a batch stand for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BatchKind {
    /// Client records.
    Data,
    /// Offsets that will never have records. Its count is the number of offsets skipped.
    Skip,
    /// The first entry of a new leader's generation.
    GenerationStart,
    /// Client records that each hold an event and changes to the shard's state, applied atomically.
    Commit,
    /// Commit state that outlasts its commits. Its offset has no client record.
    State,
}

impl BatchKind {
    /// Whether such a batch is part of a shard's commit state.
    #[must_use]
    pub fn has_state(self) -> bool {
        matches!(self, BatchKind::Commit | BatchKind::State)
    }

    fn code(self) -> u8 {
        match self {
            BatchKind::Data => 0,
            BatchKind::Skip => 1,
            BatchKind::GenerationStart => 2,
            BatchKind::Commit => 3,
            BatchKind::State => 4,
        }
    }

    fn from_code(code: u8) -> Option<BatchKind> {
        match code {
            0 => Some(BatchKind::Data),
            1 => Some(BatchKind::Skip),
            2 => Some(BatchKind::GenerationStart),
            3 => Some(BatchKind::Commit),
            4 => Some(BatchKind::State),
            _ => None,
        }
    }
}

/// Bits of the flag field. Unknown bits are refused.
mod flag {
    /// The header holds a producer and its sequence.
    pub(crate) const PRODUCER: u16 = 1 << 2;
    /// The rest are only for packed batches.
    pub(crate) const ANNOTATED: u16 = 1;
    pub(crate) const HAS_IDS: u16 = 1 << 1;
    pub(crate) const RECORD_HEADS: u16 = 1 << 3;
    pub(crate) const SPARSE: u16 = 1 << 4;
    pub(crate) const CODEC_SHIFT: u16 = 8;
    pub(crate) const OF_PACKED: u16 = ANNOTATED | HAS_IDS | RECORD_HEADS | SPARSE | 0xf << CODEC_SHIFT;
}

/// The header of a batch, without lengths and checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHead {
    pub kind: BatchKind,
    pub base: Offset,
    /// The number of offsets that it covers.
    pub count: u32,
    pub generation: Generation,
    pub lineage: Lineage,
    /// The log's durable end when the batch was appended. At most `base`.
    pub durable_end: Offset,
    /// Milliseconds since 1970; records store a delta from it.
    pub timestamp_ms: u64,
    pub producer: Option<(ProducerId, Sequence)>,
    /// Each payload is an [`Entry`] instead of a bare value.
    pub annotated: bool,
    /// Set in a sparse batch: how many of its offsets still have a record.
    pub kept: Option<u32>,
}

impl BatchHead {
    /// The version of its layout, unless the batch is packed.
    #[must_use]
    pub fn version(&self) -> u8 {
        match self.kept {
            Some(_) => BATCH_VERSION_SPARSE,
            None if self.annotated => BATCH_VERSION_ANNOTATED,
            None => BATCH_VERSION,
        }
    }

    /// The number of records that [`Batch::records`] yields.
    #[must_use]
    #[inline]
    pub fn record_count(&self) -> u32 {
        self.kept.unwrap_or(if self.kind == BatchKind::Skip { 0 } else { self.count })
    }

    /// The same, including the directory of a sparse batch.
    #[inline]
    fn stored_count(&self) -> u32 {
        self.record_count().saturating_add(self.kept.is_some().into())
    }

    /// One past its last offset.
    #[must_use]
    pub fn end(&self) -> Offset {
        Offset(self.base.0.saturating_add(u64::from(self.count)))
    }

    /// The event time of one of its records. A record without one counts with its append time.
    #[must_use]
    #[inline]
    pub fn event_time_ms(&self, appended_ms: u64, payload: &[u8]) -> u64 {
        if self.annotated { Entry::event_time_of(payload).unwrap_or(appended_ms) } else { appended_ms }
    }
}

/// A batch in memory, either validated or encoded by this process. Clones share the bytes.
#[derive(Debug, Clone)]
pub struct Batch {
    head: BatchHead,
    bytes: Bytes,
    checksum: u32,
    /// The records of a compressed batch, once they were read from this value. Earlier clones do not get them, so a reader
    /// adds nothing to the memory of a log.
    decompressed: OnceLock<Bytes>,
}

impl PartialEq for Batch {
    fn eq(&self, other: &Batch) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Batch {}

/// The latest times among the records of a batch, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Newest {
    /// At least the time of the batch.
    pub appended_ms: u64,
    /// The latest [event time](BatchHead::event_time_ms), or 0 without records.
    pub event_ms: u64,
}

impl Newest {
    pub(crate) fn new(head: &BatchHead) -> Newest {
        Newest { appended_ms: head.timestamp_ms, event_ms: 0 }
    }

    #[inline]
    pub(crate) fn note(&mut self, head: &BatchHead, timestamp_ms: u64, payload: &[u8]) {
        self.appended_ms = self.appended_ms.max(timestamp_ms);
        self.event_ms = self.event_ms.max(head.event_time_ms(timestamp_ms, payload));
    }
}

impl Batch {
    #[inline]
    fn new(head: BatchHead, bytes: Bytes, checksum: u32) -> Batch {
        Batch { head, bytes, checksum, decompressed: OnceLock::new() }
    }

    /// The version of its layout.
    #[must_use]
    #[inline]
    pub fn version(&self) -> u8 {
        self.bytes[VERSION_AT]
    }

    /// The latest times among its records. A batch that a client compressed has them in its header.
    #[must_use]
    pub fn newest(&self) -> Newest {
        let mut newest = Newest::new(&self.head);
        match self.packing().filter(|packing| !packing.has_record_heads) {
            Some(packing) => newest.event_ms = packing.event_ms,
            None => self
                .record_refs()
                .for_each(|record| newest.note(&self.head, record.timestamp_ms, record.payload)),
        }
        newest
    }

    /// A payload from [`Batch::record_refs`], sharing the memory that holds it.
    #[must_use]
    #[inline]
    pub fn share(&self, payload: &[u8]) -> Bytes {
        self.decompressed.get().unwrap_or(&self.bytes).slice_ref(payload)
    }

    /// Its header.
    #[must_use]
    pub fn head(&self) -> &BatchHead {
        &self.head
    }

    /// The whole batch, encoded as on disk.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The checksum in its header, which covers the whole batch.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Its records in order. A compressed batch is decompressed on first use.
    #[must_use]
    pub fn records(&self) -> Records<'_> {
        Records::new(self)
    }

    /// Its records in order, borrowing their payloads instead of reference-counting them.
    #[must_use]
    pub fn record_refs(&self) -> RecordRefs<'_> {
        RecordRefs::new(self)
    }

    /// A record of this batch with its metadata.
    #[must_use]
    pub fn entry<'r>(&self, record: &RecordRef<'r>) -> Entry<'r> {
        Entry::stored(record.payload, self.head.annotated)
    }

    /// The offset and [event time](BatchHead::event_time_ms) of each record.
    pub fn event_times(&self) -> impl Iterator<Item = (Offset, u64)> {
        self.record_refs()
            .map(|record| (record.offset, self.head.event_time_ms(record.timestamp_ms, record.payload)))
    }

    /// The same records under another header, for a segment with this epoch. `head` must describe the same offsets.
    #[must_use]
    pub fn encoded_again(&self, head: BatchHead, epoch: Epoch) -> Batch {
        if self.packing().is_some() {
            return self.clone().repack(head, epoch).batch;
        }
        let stored = decode::StoredRecords::new(self);
        let mut encoder = Encoder::new(head, epoch, stored.clone().map(|record| record.payload.len()).sum());
        encoder.push_all(stored.map(|record| (record.timestamp_ms, record.payload)));
        encoder.finish()
    }

    /// The part of a batch of records from `from` on, which must lie in it.
    #[must_use]
    pub fn suffix(&self, from: Offset) -> Batch {
        self.slice(from..self.head.end())
    }

    /// The part of a batch that lies in `offsets`, which must overlap it.
    #[must_use]
    pub fn slice(&self, offsets: Range<Offset>) -> Batch {
        let (from, end) = (offsets.start.max(self.head.base), offsets.end.min(self.head.end()));
        let count = (end.0 - from.0) as u32;
        if count == self.head.count {
            return self.clone();
        }
        // A part of a batch cannot identify a retry of the whole, so it names no producer.
        let head = BatchHead { base: from, count, producer: None, ..self.head };
        let rest = self.record_refs().filter(|record| offsets.contains(&record.offset));
        let Some(trace) = self.trace() else {
            let mut encoder =
                Encoder::new(head, Epoch(0), rest.clone().map(|record| record.payload.len()).sum());
            encoder.push_all(rest.map(|record| (record.timestamp_ms, record.payload)));
            return encoder.finish();
        };
        let mut sparse = SparseBatch::timed(from, &head);
        sparse.trace = Trace { digest: 0, purged_end: trace.purged_end.min(end), ..trace };
        rest.for_each(|record| sparse.push(record));
        sparse.cover(head.end());
        sparse.finish(Epoch(0))
    }

    /// Validates and returns the batch at the start of `bytes`, ignoring trailing data.
    ///
    /// # Errors
    /// As `decode`.
    pub fn from_bytes(bytes: &Bytes, epoch: Epoch) -> Result<Batch, BatchFault> {
        let found = decode(bytes, epoch)?;
        Ok(Batch::new(found.head, bytes.slice(..found.len), found.checksum))
    }

    /// The same for a batch from any segment of any replica.
    ///
    /// # Errors
    /// As `decode`.
    pub fn from_any_segment(bytes: &Bytes) -> Result<Batch, BatchFault> {
        let epoch = bytes.get(EPOCH_AT..).and_then(|rest| Fields::new(rest).u64());
        Batch::from_bytes(bytes, Epoch(epoch.ok_or(BatchFault::NotABatch)?))
    }

    /// Checks that `bytes` are exactly one batch, from any segment of any replica.
    ///
    /// # Errors
    /// As `decode`.
    pub fn from_replica(bytes: &Bytes) -> Result<Batch, BatchFault> {
        let batch = Batch::from_any_segment(bytes)?;
        if batch.bytes.len() < bytes.len() {
            return Err(BatchFault::Malformed("trailing bytes after the batch"));
        }
        Ok(batch)
    }
}

/// One record of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub offset: Offset,
    /// Milliseconds since 1970.
    pub timestamp_ms: u64,
    /// Shares the memory of the batch.
    pub payload: Bytes,
}

/// A record borrowed from its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordRef<'a> {
    pub offset: Offset,
    /// Milliseconds since 1970.
    pub timestamp_ms: u64,
    pub payload: &'a [u8],
}

/// A batch that is ready to be written.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Encoded {
    pub batch: Batch,
    /// A large batch as aligned, zero-padded blocks that share its memory.
    pub blocks: Option<Bytes>,
}

/// The encoded size of a batch of `records` records whose payloads total `payload_bytes`.
#[must_use]
pub fn encoded_len(records: usize, payload_bytes: usize) -> usize {
    (BATCH_HEAD_BYTES + records * RECORD_HEAD_BYTES + payload_bytes).next_multiple_of(BATCH_ALIGN)
}

/// Whether one batch can hold `records` records whose payloads total `payload_bytes`.
#[must_use]
pub fn fits_batch(records: u32, payload_bytes: usize) -> bool {
    records <= BATCH_RECORDS_MAX && encoded_len(records as usize, payload_bytes) <= BATCH_BYTES_MAX as usize
}

/// What the checksum of a record covers: its length, its time delta and its payload.
#[inline]
fn checksummed(delta: i32, payload: &[u8]) -> Input<'_> {
    let header = u64::from(payload.len() as u32) | u64::from(delta.cast_unsigned()) << 32;
    Input { header: header.to_le_bytes(), payload }
}

#[cfg(test)]
mod tests;
