//! Encodes a batch. Scope: one [`Encoder`] per batch, with a fixed or growing number of records.
//! Invariants: each payload byte is copied once and checksummed during the copy or right after it.
//! Not here: reading it back (`decode`).

use bytes::Bytes;
use felix_runtime::crc::{self, Input, LANES};
use felix_runtime::file::BLOCK_BYTES;
use smallvec::SmallVec;

use super::{
    BATCH_HEAD_BYTES, BATCH_MAGIC, Batch, BatchHead, CHECKSUM_AT, Encoded, RECORD_HEAD_BYTES, checksummed,
    encoded_len, flag,
};
use crate::checksum::{Epoch, extend};
use crate::field::{Writer, patch_u32};
use crate::limits::{BATCH_ALIGN, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, DIRECT_BYTES};

/// Bytes copied before they are checksummed, so that they are still in the nearest cache.
const PASS_BYTES: usize = 16 << 10;

/// A batch that is being written.
#[derive(Debug, Clone)]
pub struct Encoder {
    head: BatchHead,
    epoch: Epoch,
    seed: u32,
    out: Vec<u8>,
    /// Where a large batch starts in `out`: at the first address that is aligned for direct I/O.
    aligned_at: Option<usize>,
    pushed: u32,
    /// The record checksums so far, which the header's checksum will cover.
    record_checksums: SmallVec<[[u8; 4]; 16]>,
}

impl Encoder {
    /// Starts the batch that `head` describes, for a segment with this `epoch`. `payload_bytes` is the total size of
    /// the payloads.
    ///
    /// # Panics
    /// If the count or size exceeds its limit. Claiming a batch checks both.
    #[must_use]
    pub fn new(head: BatchHead, epoch: Epoch, payload_bytes: usize) -> Encoder {
        assert!(head.count > 0 && head.record_count() <= BATCH_RECORDS_MAX);
        assert!(head.durable_end <= head.base, "what is durable was appended before");
        let records = head.stored_count() as usize;
        let len = encoded_len(records, payload_bytes);
        assert!(len <= BATCH_BYTES_MAX as usize, "a batch of {len} bytes");
        let large = len >= DIRECT_BYTES;
        let mut out: Vec<u8> = Vec::with_capacity(if large { len + 2 * BLOCK_BYTES } else { len });
        let aligned_at = large.then(|| out.as_ptr().addr().wrapping_neg() % BLOCK_BYTES);
        out.resize(aligned_at.unwrap_or(0) + BATCH_HEAD_BYTES, 0);
        Encoder {
            head,
            epoch,
            seed: epoch.seed(),
            out,
            aligned_at,
            pushed: 0,
            record_checksums: SmallVec::with_capacity(records),
        }
    }

    /// Begins a batch with one record, to which [`Encoder::grow`] adds more.
    ///
    /// # Panics
    /// As [`Encoder::new`] and [`Encoder::finish`].
    #[must_use]
    pub fn growing(head: BatchHead, epoch: Epoch, (timestamp_ms, payload): (u64, &[u8])) -> Encoder {
        let mut encoder = Encoder::new(BatchHead { count: 1, ..head }, epoch, payload.len());
        encoder.push(timestamp_ms, payload);
        encoder
    }

    /// Adds a record at the next offset, and raises the header's count. The caller must have checked that it fits.
    pub fn grow(&mut self, timestamp_ms: u64, payload: &[u8]) {
        self.head.count += 1;
        self.push(timestamp_ms, payload);
    }

    /// The header so far.
    #[must_use]
    pub fn head(&self) -> &BatchHead {
        &self.head
    }

    /// The current encoded length.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.len().next_multiple_of(BATCH_ALIGN)
    }

    /// Bytes of the batch with one more record of `payload_bytes`.
    #[must_use]
    pub(crate) fn grown_len(&self, payload_bytes: usize) -> usize {
        (self.len() + RECORD_HEAD_BYTES + payload_bytes).next_multiple_of(BATCH_ALIGN)
    }

    /// Adds a record. Its time is stored as a delta from the batch's time, clamped to about 24 days.
    pub fn push(&mut self, timestamp_ms: u64, payload: &[u8]) {
        self.push_input(self.input(timestamp_ms, payload));
    }

    /// Adds records as [`Encoder::push`] does, but faster. `records` yields each time and payload.
    pub(crate) fn push_all<'a>(&mut self, records: impl Iterator<Item = (u64, &'a [u8])>) {
        let (mut inputs, mut count) = ([Input::default(); LANES], 0);
        for (timestamp_ms, payload) in records {
            inputs[count] = self.input(timestamp_ms, payload);
            count += 1;
            if count == LANES {
                self.push_group(&inputs);
                count = 0;
            }
        }
        inputs[..count].iter().for_each(|input| self.push_input(*input));
    }

    fn push_input(&mut self, input: Input<'_>) {
        let (begin, mut crc) = (self.out.len(), extend(self.seed, &input.header));
        self.out.extend_from_slice(&[0; RECORD_HEAD_BYTES]);
        for part in input.payload.chunks(PASS_BYTES) {
            self.out.extend_from_slice(part);
            crc = extend(crc, part);
        }
        self.finish_record(begin, input.header, crc);
    }

    fn push_group(&mut self, inputs: &[Input<'_>; LANES]) {
        let mut begin = self.out.len();
        let crcs = crc::append_each::<RECORD_HEAD_BYTES>(&mut self.out, self.seed, inputs);
        for lane in 0..LANES {
            self.finish_record(begin, inputs[lane].header, crcs[lane]);
            begin += RECORD_HEAD_BYTES + inputs[lane].payload.len();
        }
    }

    #[inline]
    fn input<'a>(&self, timestamp_ms: u64, payload: &'a [u8]) -> Input<'a> {
        let delta = timestamp_ms.checked_signed_diff(self.head.timestamp_ms);
        let delta = delta.unwrap_or(if timestamp_ms > self.head.timestamp_ms { i64::MAX } else { i64::MIN });
        checksummed(delta.clamp(i32::MIN.into(), i32::MAX.into()) as i32, payload)
    }

    /// Fills in the header of the record at `begin`.
    #[inline]
    fn finish_record(&mut self, begin: usize, fields: [u8; 8], crc: u32) {
        let header = &mut self.out[begin..][..RECORD_HEAD_BYTES];
        header[..4].copy_from_slice(&fields[..4]);
        header[4..8].copy_from_slice(&crc.to_le_bytes());
        header[8..].copy_from_slice(&fields[4..]);
        self.record_checksums.push(crc.to_le_bytes());
        self.pushed += 1;
    }

    /// Completes the batch.
    ///
    /// # Panics
    /// If the number of records pushed differs from the header's count.
    #[must_use]
    pub fn finish(self) -> Batch {
        self.finish_blocks().batch
    }

    /// As [`Encoder::finish`]. A large batch also comes as aligned, zero-padded blocks that share its memory, so it can
    /// be written without a copy.
    pub(crate) fn finish_blocks(mut self) -> Encoded {
        assert_eq!(self.pushed, self.head.stored_count(), "a batch has the records it claimed");
        let (start, total) = (self.aligned_at.unwrap_or(0), self.encoded_len());
        let checksum = seal(&mut self.out[start..], &self.head, self.epoch, &self.record_checksums);
        if self.aligned_at.is_some() {
            self.out.resize(start + total.next_multiple_of(BLOCK_BYTES), 0);
            let blocks = Bytes::from(self.out).slice(start..);
            return Encoded {
                batch: Batch::new(self.head, blocks.slice(..total), checksum),
                blocks: Some(blocks),
            };
        }
        self.out.resize(total, 0);
        // A grown batch has spare capacity, which the memory accounting would miss.
        self.out.shrink_to_fit();
        Encoded { batch: Batch::new(self.head, Bytes::from(self.out), checksum), blocks: None }
    }

    /// Bytes so far, without padding.
    fn len(&self) -> usize {
        self.out.len() - self.aligned_at.unwrap_or(0)
    }
}

/// Writes the header at the start of `batch`, which has no padding yet. Returns the header's checksum.
pub(super) fn seal(batch: &mut [u8], head: &BatchHead, epoch: Epoch, record_checksums: &[[u8; 4]]) -> u32 {
    let head =
        head_bytes(head, epoch, batch.len().next_multiple_of(BATCH_ALIGN), batch.len() - BATCH_HEAD_BYTES);
    let checksum = extend(extend(epoch.seed(), &head), record_checksums.as_flattened());
    batch[..BATCH_HEAD_BYTES].copy_from_slice(&head);
    patch_u32(batch, CHECKSUM_AT, checksum);
    checksum
}

/// Encodes the header with a zero checksum.
pub(super) fn head_bytes(
    head: &BatchHead,
    epoch: Epoch,
    total: usize,
    stored: usize,
) -> [u8; BATCH_HEAD_BYTES] {
    let flags = if head.producer.is_some() { flag::PRODUCER } else { 0 };
    let (producer, sequence) = head.producer.map_or((0, 0), |(producer, sequence)| (producer.0, sequence.0));
    let mut out = [0; BATCH_HEAD_BYTES];
    let mut unwritten = &mut out[..];
    Writer::new(&mut unwritten)
        .bytes(&BATCH_MAGIC)
        .u8(head.version())
        .u8(head.kind.code())
        .u16(flags)
        .u32(total as u32)
        .u32(stored as u32)
        .u32(head.count)
        .u32(0)
        .u64(head.base.0)
        .u64(head.generation.0)
        .u64(head.lineage.0)
        .u64(head.durable_end.0)
        .u64(head.timestamp_ms)
        .u64(producer)
        .u64(sequence)
        .u64(epoch.0)
        .u32(stored as u32)
        .u32(head.kept.unwrap_or(0));
    debug_assert!(unwritten.is_empty());
    out
}
