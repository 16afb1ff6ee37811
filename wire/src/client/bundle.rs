//! Publish bundles and their acks, behind `Features::PUBLISH_BUNDLES`. Scope: functions.
//! Owns: both layouts, which are binary messages, and the `bundle_window` member of `auth_ok`.
//! Invariants: a bundle's framing is checked before any batch is returned; no input panics.
//!
//! A bundle carries batches for any shards of one stream. Each batch is an acked publish with its own outcome. Batches
//! for one shard are stored in the order sent. Keys are not sent.
//!
//! | Size | Bundle field |
//! |---|---|
//! | 4 | 0xfc four times, which is no valid head length |
//! | | Tenant, namespace and stream, each with a u16 length |
//! | 4 | The shard count that the client routed by |
//! | 1 | Its key mapping: 0 for modulo, 1 for jump hash |
//! | | Batches, up to the end of the frame |
//!
//! | Size | Batch field |
//! |---|---|
//! | 1 | Flags: 0x01 idempotent, 0x02 annotated, 0x04 routed, 0x10 LZ4, 0x20 Zstandard |
//! | 8 | Request id, which the broker only echoes |
//! | 4 | Shard |
//! | 16 | Producer and sequence, if idempotent |
//! | 4 | Number of records |
//! | 4 | Length of the uncompressed run |
//! | 4 | Length of the compressed run, if there is a codec |
//! | | If there is a codec, zeros, so that they and the compressed run have at least 1/32 of the uncompressed length |
//! | | The run, or the compressed run |
//!
//! A routed batch gets `stale_width` if the stream's shard count or mapping is not the bundle's, like a keyed publish after
//! `publish_width`. A batch with invalid records gets `invalid_request`, and one that takes the bundle's uncompressed runs
//! over the frame limit gets `limit_exceeded`. A bundle with invalid framing or more than `BUNDLE_BATCHES_MAX` batches ends
//! the stream, and none of its batches is stored.
//!
//! | Size | Bundle ack field |
//! |---|---|
//! | 4 | 0xfb four times |
//! | 16 each | Request id, then the offset of the batch's first record, or all ones if it has none |
//!
//! A bundle ack lists plain successes. Every other outcome is the ordinary response frame for its request id. Responses to
//! bundled batches are unordered, whatever the stream negotiated.
//!
//! `auth_ok` has `"bundle_window":{"batches":N,"bytes":N}` if the client offered the feature. The broker keeps reading a
//! stream that has no more unanswered batches and uncompressed run bytes than that, subject to quotas and free memory.
//! Publishers that the broker adds to records count as bytes too.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

#[cfg(test)]
mod tests;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::annotated::BAD_ENTRY;
use super::compressed::CORRUPT;
use super::{EncodeError, RecordRun, Records, finish_frame};
use crate::compression::{Codec, Compressed, Format, padded_len};
use crate::cursor::Cursor;
use crate::flags::Flags;
use crate::frame::{DecodeError, Frame, HEADER_LEN};
use crate::id::{Offset, ProducerId, RequestId, Sequence, ShardIndex};
use crate::limits::BUNDLE_BATCHES_MAX;
use crate::routing::KeyMapping;

const MARK: [u8; 4] = [0xfc; 4];
const ACK_MARK: [u8; 4] = [0xfb; 4];

const IDEMPOTENT: u8 = 0x01;
const ANNOTATED: u8 = 0x02;
const ROUTED: u8 = 0x04;
const CODEC_SHIFT: u32 = 4;

const NO_OFFSET: u64 = u64::MAX;
/// Bytes that each success adds to a bundle ack.
pub const ACK_LEN: usize = 16;

/// How much a client may leave unanswered on one stream without the broker ceasing to read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BundleWindow {
    /// Bundled batches.
    pub batches: u32,
    /// Bytes of their uncompressed runs.
    pub bytes: u32,
}

/// What the batches of a bundle have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BundleHead<'a> {
    /// Tenant id.
    pub tenant: &'a str,
    /// Namespace.
    pub namespace: &'a str,
    /// Stream.
    pub stream: &'a str,
    /// The shard count that the client routed by.
    pub shards: u32,
    /// The key mapping that the client routed by.
    pub mapping: KeyMapping,
}

/// A bundled batch without its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHead {
    /// Identifies the response.
    pub request_id: RequestId,
    /// The shard that stores the records.
    pub shard: ShardIndex,
    /// Whether the shard was chosen from the bundle's shard count, which must then be current.
    pub routed: bool,
    /// Present on an idempotent batch.
    pub producer: Option<(ProducerId, Sequence)>,
    /// Whether the records are [entries](super::Entry).
    pub annotated: bool,
    /// The number of records.
    pub count: u32,
    /// The length of the uncompressed run.
    pub run_len: u32,
    /// The codec and the length of the compressed run, without padding.
    pub compressed: Option<(Codec, u32)>,
}

impl BatchHead {
    /// The bytes that the whole batch adds to a bundle.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let producer = if self.producer.is_some() { 16 } else { 0 };
        let compressed = if self.compressed.is_some() { 4 } else { 0 };
        21 + producer + compressed + self.padding_len() + self.body_len()
    }

    fn body_len(&self) -> usize {
        self.compressed.map_or(self.run_len, |(_, len)| len) as usize
    }

    fn padding_len(&self) -> usize {
        self.compressed.map_or(0, |(_, len)| padded_len(len as usize, self.run_len as usize) - len as usize)
    }
}

/// Starts a bundle and returns its position in `out`, for [`finish`].
///
/// # Errors
/// `NameTooLong` for a name that no frame could carry. Nothing was written then.
pub fn begin(out: &mut BytesMut, head: &BundleHead<'_>) -> Result<usize, EncodeError> {
    let names = [head.tenant, head.namespace, head.stream];
    if let Some(name) = names.iter().find(|name| u16::try_from(name.len()).is_err()) {
        return Err(EncodeError::NameTooLong(name.len()));
    }
    let start = begin_frame(out, MARK);
    for name in names {
        out.put_u16(name.len() as u16);
        out.extend_from_slice(name.as_bytes());
    }
    out.put_u32(head.shards);
    out.put_u8(u8::from(head.mapping == KeyMapping::JumpHash));
    Ok(start)
}

/// Writes a batch up to its run, padding included. The caller appends the run or the compressed run.
#[inline]
pub fn put_batch(out: &mut BytesMut, head: &BatchHead) {
    let flag = |set: bool, bit: u8| if set { bit } else { 0 };
    let flags = flag(head.producer.is_some(), IDEMPOTENT)
        | flag(head.annotated, ANNOTATED)
        | flag(head.routed, ROUTED);
    out.put_u8(flags | head.compressed.map_or(0, |(codec, _)| codec.number() << CODEC_SHIFT));
    out.put_u64(head.request_id.get());
    out.put_u32(head.shard.get());
    if let Some((producer, sequence)) = head.producer {
        out.put_u64(producer.get());
        out.put_u64(sequence.get());
    }
    out.put_u32(head.count);
    out.put_u32(head.run_len);
    if let Some((_, len)) = head.compressed {
        out.put_u32(len);
        out.put_bytes(0, head.padding_len());
    }
}

/// Completes the bundle or bundle ack that began at `start` and ends with `out`.
///
/// # Panics
/// If the payload length does not fit in 32 bits.
pub fn finish(out: &mut BytesMut, start: usize) {
    finish_frame(out, start, Flags::BINARY_MESSAGE);
}

/// Starts a bundle ack and returns its position in `out`, for [`finish`].
pub fn begin_acks(out: &mut BytesMut) -> usize {
    begin_frame(out, ACK_MARK)
}

/// Adds a success to a bundle ack.
#[inline]
pub fn put_ack(out: &mut BytesMut, request_id: RequestId, offset: Option<Offset>) {
    out.put_u128(u128::from(request_id.get()) << 64 | u128::from(offset.map_or(NO_OFFSET, Offset::get)));
}

/// Reads a bundle ack. Returns `None` for any other frame.
#[must_use]
pub fn acks(
    frame: &Frame,
) -> Option<Result<impl Iterator<Item = (RequestId, Option<Offset>)> + use<'_>, DecodeError>> {
    let (entries, []) = after_mark(frame.flags, &frame.payload, ACK_MARK)?.as_chunks::<ACK_LEN>() else {
        return Some(Err(DecodeError::Incomplete));
    };
    Some(Ok(entries.iter().map(|entry| {
        let entry = u128::from_be_bytes(*entry);
        (
            RequestId((entry >> 64) as u64),
            Some(entry as u64).filter(|&offset| offset != NO_OFFSET).map(Offset),
        )
    })))
}

/// Whether a frame is a bundle. `payload` may be a prefix of at least four bytes.
#[must_use]
#[inline]
pub fn is_bundle(flags: u16, payload: &[u8]) -> bool {
    after_mark(flags, payload, MARK).is_some()
}

/// Reads a bundle and checks the framing of every batch. Returns `None` for any other frame.
#[must_use]
pub fn open(frame: &Frame) -> Option<Result<(BundleHead<'_>, Batches<'_>), DecodeError>> {
    after_mark(frame.flags, &frame.payload, MARK).map(read_bundle)
}

/// The remaining batches of a bundle.
#[derive(Debug, Clone)]
pub struct Batches<'a> {
    cursor: Cursor<'a>,
}

impl<'a> Iterator for Batches<'a> {
    type Item = Batch<'a>;

    #[inline]
    fn next(&mut self) -> Option<Batch<'a>> {
        read_batch(&mut self.cursor).ok()
    }
}

/// A bundled batch whose records are not validated yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batch<'a> {
    /// Its fields.
    pub head: BatchHead,
    /// The run, or the compressed run without padding.
    pub body: &'a [u8],
}

impl Batch<'_> {
    /// Validates the records, whose run may have `run_max` bytes. Plain records share `payload`, which is the bundle's.
    /// Compressed records are decompressed and keep their compressed form.
    ///
    /// # Errors
    /// `TooLarge`; and `Malformed` or `Incomplete` unless the run holds exactly the announced records.
    ///
    /// # Panics
    /// If the batch does not lie in `payload`.
    #[inline]
    pub fn records(&self, payload: &Bytes, run_max: usize) -> Result<Records, DecodeError> {
        let BatchHead { count, run_len, compressed, annotated, .. } = self.head;
        if run_len as usize > run_max {
            return Err(DecodeError::TooLarge { length: run_len, limit: run_max as u32 });
        }
        let records = if let Some((codec, _)) = compressed {
            self.decompress(codec).ok_or(CORRUPT)?
        } else {
            let run = RecordRun::read(count, self.body)?;
            if run.encoded_len() != self.body.len() {
                return Err(DecodeError::Malformed("a batch has bytes after its last record"));
            }
            run.shared(payload)
        };
        if annotated { records.into_annotated().ok_or(BAD_ENTRY) } else { Ok(records) }
    }

    fn decompress(&self, codec: Codec) -> Option<Records> {
        let run_len = Some(self.head.run_len as usize).filter(|&len| len >= self.body.len())?;
        let records = Records::stored(self.head.count, codec.decompress(self.body, run_len)?, false)?;
        // A copy pins no receive buffer.
        let bytes = Bytes::copy_from_slice(self.body);
        Some(records.with_compressed(Compressed { format: Format::Run(codec), bytes, run_len }))
    }
}

fn begin_frame(out: &mut BytesMut, mark: [u8; 4]) -> usize {
    let start = out.len();
    out.put_bytes(0, HEADER_LEN);
    out.put_slice(&mark);
    start
}

#[inline]
fn after_mark(flags: u16, payload: &[u8], mark: [u8; 4]) -> Option<&[u8]> {
    payload.strip_prefix(&mark).filter(|_| Flags(flags) == Flags::BINARY_MESSAGE)
}

fn read_bundle(fields: &[u8]) -> Result<(BundleHead<'_>, Batches<'_>), DecodeError> {
    let mut cursor = Cursor::new(fields);
    let (tenant, namespace, stream) = (cursor.str16()?, cursor.str16()?, cursor.str16()?);
    let shards = cursor.u32()?;
    let mapping = match cursor.u8()? {
        0 => KeyMapping::Modulo,
        1 => KeyMapping::JumpHash,
        _ => return Err(DecodeError::Malformed("unknown key mapping")),
    };
    let batches = Batches { cursor };
    for _ in 0..=BUNDLE_BATCHES_MAX {
        if cursor.remaining() == 0 {
            return Ok((BundleHead { tenant, namespace, stream, shards, mapping }, batches));
        }
        read_batch(&mut cursor)?;
    }
    Err(DecodeError::Malformed("too many batches in a bundle"))
}

#[inline]
fn read_batch<'a>(cursor: &mut Cursor<'a>) -> Result<Batch<'a>, DecodeError> {
    const UNKNOWN: DecodeError = DecodeError::Malformed("a bundled batch has an unknown flag or codec");
    let flags = cursor.u8()?;
    if flags & 0x0f & !(IDEMPOTENT | ANNOTATED | ROUTED) != 0 {
        return Err(UNKNOWN);
    }
    let (request_id, shard) = (RequestId(cursor.u64()?), ShardIndex(cursor.u32()?));
    let producer = match flags & IDEMPOTENT {
        0 => None,
        _ => Some((ProducerId(cursor.u64()?), Sequence(cursor.u64()?))),
    };
    let (count, run_len) = (cursor.u32()?, cursor.u32()?);
    let compressed = match flags >> CODEC_SHIFT {
        0 => None,
        number => Some((Codec::from_number(number).ok_or(UNKNOWN)?, cursor.u32()?)),
    };
    let (routed, annotated) = (flags & ROUTED != 0, flags & ANNOTATED != 0);
    let head = BatchHead { request_id, shard, routed, producer, annotated, count, run_len, compressed };
    cursor.take(head.padding_len())?;
    Ok(Batch { head, body: cursor.take(head.body_len())? })
}
