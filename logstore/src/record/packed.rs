//! Packed batches (version 4), which hold a run of records as its client sent it, compressed or not. Scope: values.
//! Owns: the layout after the common header.
//! Invariants: only the header depends on the segment, so the body is checksummed once and never changes; the header has
//! what a follower needs to know about the records; no body expands more than `EXPANSION_MAX` times.
//!
//! ```text
//! byte  size  field
//!    6     2  flags: bit 0 annotated, bit 1 some record has a deduplication id, bit 2 producer, bit 3 record headers,
//!             bit 4 sparse, bits 8-11 codec (0 none, 1 LZ4, 2 Zstandard, 3 a Kafka record batch)
//!   12     4  uncompressed length of the body
//!   20     4  checksum of the first 120 bytes
//!   88     4  bytes from 96 to the end of the body and its padding
//!   96     8  newest event time
//!  104     8  digest that recognizes the producer's retry, or 0
//!  112     4  length of the body
//!  116     4  checksum of the body, without a seed
//!  120        the body, padded with zeros to 1/32 of its uncompressed length
//! ```
//!
//! A packed batch is always data. Its uncompressed body is a run as frames carry it: for each record a big-endian length
//! (4) and the payload. All records have the time of the batch.
//!
//! Compaction recompresses what it keeps of compressed batches, and sets bit 3. The uncompressed body then holds the records
//! of a batch of an earlier version, whose checksums are ignored.

use bytes::{Buf, Bytes, BytesMut};
use felix_runtime::file::BLOCK_BYTES;
use felix_wire::client::records::HEADROOM_LEN;
use felix_wire::client::{Entry, Records};
use felix_wire::compression::{Codec, Compressed, Format, padded_len};

use super::encode::head_bytes;
use super::{
    BATCH_HEAD_BYTES, BATCH_VERSION_PACKED, Batch, BatchFault, BatchHead, BatchKind, CHECKSUM_AT, Encoded,
    VERSION_AT, encoded_len, flag,
};
use crate::checksum::{Epoch, extend};
use crate::field::{Fields, Writer, patch_u32};
use crate::limits::{BATCH_ALIGN, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, DIRECT_BYTES};

/// Bytes before the body.
pub(crate) const PACKED_HEAD_BYTES: usize = 120;
const FLAGS_AT: usize = 6;
const UNCOMPRESSED_LEN_AT: usize = 12;
const STORED_LEN_AT: usize = 88;
const KAFKA_CODEC: u8 = 3;

const _: () =
    assert!(PACKED_HEAD_BYTES == HEADROOM_LEN, "the header is written in the headroom of a received run");

/// What the header of a packed batch adds to the common one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Packing {
    /// `None` if the body is not compressed.
    pub format: Option<Format>,
    pub has_record_heads: bool,
    has_ids: bool,
    uncompressed_len: usize,
    pub event_ms: u64,
    digest: u64,
    body_len: usize,
    body_checksum: u32,
}

/// The size of the packed batch that holds `records`, or `None` if they exceed the limits of a batch. Any part of them
/// must also fit a batch of an earlier version.
#[must_use]
pub fn packed_len(records: &Records) -> Option<usize> {
    let len = total_len(records.compressed().map_or(records.encoded_len(), Compressed::padded_len));
    let unpacked_len = encoded_len(records.count() as usize, records.payload_bytes());
    let fits = (1..=BATCH_RECORDS_MAX).contains(&records.count())
        && len.max(unpacked_len) <= BATCH_BYTES_MAX as usize;
    fits.then_some(len)
}

impl Batch {
    /// Packs `records`, which [`packed_len`] must accept. It takes over their buffer if it can, which leaves them empty.
    /// `digest` gets the checksum of their run, unless that is stored compressed.
    pub(crate) fn pack(
        head: BatchHead,
        epoch: Epoch,
        records: &mut Records,
        digest: impl FnOnce(&Records, Option<u32>) -> u64,
    ) -> Encoded {
        let format = records.compressed().map(|compressed| compressed.format);
        let body = records.compressed().map_or(records.bytes(), |compressed| &compressed.bytes);
        let body_checksum = extend(0, body);
        let mut packing = Packing {
            format,
            has_record_heads: false,
            has_ids: false,
            uncompressed_len: records.encoded_len(),
            event_ms: if head.annotated { 0 } else { head.timestamp_ms },
            digest: digest(records, format.is_none().then_some(body_checksum)),
            body_len: body.len(),
            body_checksum,
        };
        if head.annotated {
            for entry in records.iter() {
                packing.event_ms = packing.event_ms.max(head.event_time_ms(head.timestamp_ms, entry));
                packing.has_ids = packing.has_ids || has_id(entry);
            }
        }
        let buffer = match records.take_buffer() {
            Some(buffer) if packing.can_be_written_from(&buffer) => buffer,
            Some(buffer) => packing.copy(&buffer[PACKED_HEAD_BYTES..]),
            None => {
                packing.copy(records.compressed().map_or(records.bytes(), |compressed| &compressed.bytes))
            }
        };
        packing.seal(head, epoch, buffer)
    }

    /// This packed batch under another header. A large one stays where it is, if its memory is aligned and not shared.
    pub(super) fn repack(self, head: BatchHead, epoch: Epoch) -> Encoded {
        let packing = self.packing().expect("only a packed batch is repacked");
        let body = PACKED_HEAD_BYTES..PACKED_HEAD_BYTES + packing.body_len;
        // A small batch would pin the page or the receive buffer that it lies in.
        let is_large = self.bytes.len() >= DIRECT_BYTES && packing.can_be_written_from(&self.bytes);
        let buffer = match if is_large { self.bytes.try_into_mut() } else { Err(self.bytes) } {
            Ok(buffer) => buffer,
            Err(shared) => packing.copy(&shared[body]),
        };
        packing.seal(head, epoch, buffer)
    }

    /// Compresses a data batch of an earlier version, which must be sparse if it names a producer. Returns `None` if that
    /// saves too little.
    pub(crate) fn compress(&self, codec: Codec, epoch: Epoch) -> Option<Batch> {
        debug_assert!(self.packing().is_none() && self.head.kind == BatchKind::Data);
        let stored_len = Fields::new(&self.bytes[STORED_LEN_AT..]).u32()? as usize;
        let body = Compressed::new(codec, &self.bytes[BATCH_HEAD_BYTES..][..stored_len])?;
        let packing = Packing {
            format: Some(body.format),
            has_record_heads: true,
            has_ids: self.head.annotated && self.record_refs().any(|record| has_id(record.payload)),
            uncompressed_len: stored_len,
            event_ms: self.newest().event_ms,
            digest: 0,
            body_len: body.bytes.len(),
            body_checksum: extend(0, &body.bytes),
        };
        Some(packing.seal(self.head, epoch, packing.copy(&body.bytes)).batch)
    }

    /// The records of a packed batch as its client sent them, with their compressed form. Plain ones share the batch's
    /// memory. Returns `None` for other batches.
    #[must_use]
    pub fn run(&self) -> Option<Records> {
        let packing = self.packing().filter(|packing| !packing.has_record_heads)?;
        let records =
            Records::stored(self.head.count, self.share(self.packed_records(&packing)), self.head.annotated)?;
        Some(self.compressed().into_iter().fold(records, Records::with_compressed))
    }

    /// The records of a compressed batch as its client sent them.
    #[must_use]
    #[inline]
    pub fn compressed(&self) -> Option<Compressed> {
        let packing = self.packing().filter(|packing| !packing.has_record_heads)?;
        Some(Compressed {
            format: packing.format?,
            bytes: self.body(&packing),
            run_len: packing.uncompressed_len,
        })
    }

    /// How it is compressed, by its client or by compaction.
    #[must_use]
    #[inline]
    pub fn compression(&self) -> Option<Format> {
        self.packing()?.format
    }

    /// The bytes that it would take without compression.
    #[must_use]
    #[inline]
    pub fn uncompressed_len(&self) -> usize {
        self.packing().map_or(self.bytes.len(), |packing| total_len(packing.uncompressed_len))
    }

    /// The memory of its decompressed records; 0 until they are read.
    #[must_use]
    pub fn decompressed_bytes(&self) -> usize {
        self.decompressed.get().map_or(0, Bytes::len)
    }

    /// Frees its decompressed records.
    pub fn forget_decompressed(&mut self) {
        self.decompressed.take();
    }

    /// The digest that the header of a packed or sparse batch has for its producer's retry.
    #[must_use]
    pub fn digest(&self) -> Option<u64> {
        self.trace().map(|trace| trace.digest).or_else(|| Some(self.packing()?.digest))
    }

    /// Whether one of its entries can have a deduplication id. This decompresses nothing.
    #[must_use]
    #[inline]
    pub fn may_have_ids(&self) -> bool {
        self.head.annotated && self.packing().is_none_or(|packing| packing.has_ids)
    }

    #[inline]
    pub(super) fn packing(&self) -> Option<Packing> {
        if self.version() == BATCH_VERSION_PACKED { Packing::read(&self.bytes).ok() } else { None }
    }

    /// The uncompressed body. It is empty if it cannot be decompressed, although the leader that stored it could.
    pub(super) fn packed_records(&self, packing: &Packing) -> &[u8] {
        let Some(format) = packing.format else {
            return &self.bytes[PACKED_HEAD_BYTES..][..packing.body_len];
        };
        self.decompressed.get_or_init(|| {
            let (bytes, run_len) = (self.body(packing), packing.uncompressed_len);
            let records = match format {
                Format::Run(codec) => codec.decompress(&bytes, run_len),
                Format::Kafka => Compressed { format, bytes, run_len }
                    .records(self.head.count, true)
                    .map(Records::into_bytes),
            };
            records.unwrap_or_default()
        })
    }

    fn body(&self, packing: &Packing) -> Bytes {
        self.bytes.slice(PACKED_HEAD_BYTES..PACKED_HEAD_BYTES + packing.body_len)
    }
}

/// Validates the rest of a packed batch. `batch` has exactly the length that its common header gives.
#[deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]
pub(super) fn verify(batch: &[u8], head: &BatchHead, epoch: Epoch, checksum: u32) -> Result<(), BatchFault> {
    let bad_length = BatchFault::Malformed("body length");
    let (header, rest) = batch.split_first_chunk::<PACKED_HEAD_BYTES>().ok_or(bad_length)?;
    let mut unsigned = *header;
    patch_u32(&mut unsigned, CHECKSUM_AT, 0);
    if extend(epoch.seed(), &unsigned) != checksum {
        return Err(BatchFault::Checksum);
    }
    let packing = Packing::read(header)?;
    let (body, padding) = rest.split_at_checked(packing.body_len).ok_or(bad_length)?;
    let is_plain = packing.format.is_none();
    if batch.len() != total_len(packing.padded_len())
        || packing.uncompressed_len > BATCH_BYTES_MAX as usize
        || is_plain && packing.uncompressed_len != body.len()
    {
        return Err(bad_length);
    }
    if extend(0, body) != packing.body_checksum {
        return Err(BatchFault::BodyChecksum);
    }
    if padding.iter().any(|byte| *byte != 0) {
        return Err(BatchFault::Malformed("trailing bytes after the last record"));
    }
    let is_known = match packing.format {
        Some(Format::Run(_)) => packing.has_record_heads || head.kept.is_none(),
        None | Some(Format::Kafka) => !packing.has_record_heads && head.kept.is_none(),
    };
    if head.kind == BatchKind::Data && is_known {
        Ok(())
    } else {
        Err(BatchFault::Malformed("kind or flags"))
    }
}

impl Packing {
    #[deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]
    fn read(header: &[u8]) -> Result<Packing, BatchFault> {
        let short = BatchFault::Short { need: PACKED_HEAD_BYTES };
        let at = |position: usize| Fields::new(header.get(position..).unwrap_or_default());
        let (flags, mut fields) = (at(FLAGS_AT).u16().ok_or(short)?, at(BATCH_HEAD_BYTES));
        let format = match (flags >> flag::CODEC_SHIFT) as u8 {
            0 => None,
            KAFKA_CODEC => Some(Format::Kafka),
            number => {
                Some(Format::Run(Codec::from_number(number).ok_or(BatchFault::Unsupported("a codec"))?))
            }
        };
        Ok(Packing {
            format,
            has_record_heads: flags & flag::RECORD_HEADS != 0,
            has_ids: flags & flag::HAS_IDS != 0,
            uncompressed_len: at(UNCOMPRESSED_LEN_AT).u32().ok_or(short)? as usize,
            event_ms: fields.u64().ok_or(short)?,
            digest: fields.u64().ok_or(short)?,
            body_len: fields.u32().ok_or(short)? as usize,
            body_checksum: fields.u32().ok_or(short)?,
        })
    }

    fn padded_len(&self) -> usize {
        padded_len(self.body_len, self.uncompressed_len)
    }

    /// Whether the batch is small, or `buffer` is aligned for direct I/O.
    fn can_be_written_from(&self, buffer: &[u8]) -> bool {
        total_len(self.padded_len()) < DIRECT_BYTES || buffer.as_ptr().addr().is_multiple_of(BLOCK_BYTES)
    }

    /// Copies the body to a buffer that the batch can be written from.
    fn copy(&self, body: &[u8]) -> BytesMut {
        let len = total_len(self.padded_len());
        let is_large = len >= DIRECT_BYTES;
        let mut buffer = BytesMut::with_capacity(if is_large { len + 2 * BLOCK_BYTES } else { len });
        let start = if is_large { buffer.as_ptr().addr().wrapping_neg() % BLOCK_BYTES } else { 0 };
        buffer.resize(start + PACKED_HEAD_BYTES, 0);
        buffer.extend_from_slice(body);
        buffer.advance(start);
        buffer
    }

    /// Writes the header and the padding around the body in `buffer`.
    fn seal(&self, head: BatchHead, epoch: Epoch, mut buffer: BytesMut) -> Encoded {
        let len = total_len(self.padded_len());
        let header = &mut buffer[..PACKED_HEAD_BYTES];
        Writer::new(&mut &mut *header)
            .bytes(&head_bytes(&head, epoch, len, PACKED_HEAD_BYTES - BATCH_HEAD_BYTES + self.padded_len()))
            .u64(self.event_ms)
            .u64(self.digest)
            .u32(self.body_len as u32)
            .u32(self.body_checksum);
        header[VERSION_AT] = BATCH_VERSION_PACKED;
        header[FLAGS_AT..][..2].copy_from_slice(&self.flags(&head).to_le_bytes());
        patch_u32(header, UNCOMPRESSED_LEN_AT, self.uncompressed_len as u32);
        let checksum = extend(epoch.seed(), header);
        patch_u32(header, CHECKSUM_AT, checksum);
        let is_large = len >= DIRECT_BYTES;
        buffer.resize(if is_large { len.next_multiple_of(BLOCK_BYTES) } else { len }, 0);
        let blocks = buffer.freeze();
        Encoded { batch: Batch::new(head, blocks.slice(..len), checksum), blocks: is_large.then_some(blocks) }
    }

    fn flags(&self, head: &BatchHead) -> u16 {
        let codec = match self.format {
            None => 0,
            Some(Format::Run(codec)) => codec.number(),
            Some(Format::Kafka) => KAFKA_CODEC,
        };
        let bit = |is_set: bool, bit: u16| if is_set { bit } else { 0 };
        bit(head.annotated, flag::ANNOTATED)
            | bit(self.has_ids, flag::HAS_IDS)
            | bit(head.producer.is_some(), flag::PRODUCER)
            | bit(self.has_record_heads, flag::RECORD_HEADS)
            | bit(head.kept.is_some(), flag::SPARSE)
            | u16::from(codec) << flag::CODEC_SHIFT
    }
}

fn total_len(padded_body_len: usize) -> usize {
    (PACKED_HEAD_BYTES + padded_body_len).next_multiple_of(BATCH_ALIGN)
}

#[inline]
fn has_id(entry: &[u8]) -> bool {
    Entry::has_headers(entry) && Entry::stored(entry, true).id().is_some()
}
