//! What reading and writing Kafka record batches (magic 2) have in common. Scope: values.
//! Owns: the limits of a batch, its errors, the header that consumers get, and varints.

use bytes::BufMut;

use super::ResponseError;
use crate::Offset;

/// Bytes that one batch may take as it is sent, and by default after conversion.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// Records that one batch may contain. A log needs 16 batches of its own for that many.
pub const BATCH_RECORDS_MAX: u32 = 1 << 20;

pub(super) const MAGIC: u8 = 2;
/// Bytes before the first record.
pub(super) const HEADER_LEN: usize = 61;
/// The batch's length field counts the bytes from here on.
pub(super) const LENGTH_END: usize = 12;
/// The batch's CRC covers the bytes from here on.
pub(super) const CRC_END: usize = 21;
/// The bits of a batch's attributes that number its codec.
pub(super) const CODEC: u16 = 0b111;
/// The attribute that gives every record the batch's `max_time_ms`, as its append time.
pub(super) const APPEND_TIME: u16 = 1 << 3;

/// The Java client's snappy framing starts with a magic of 8 bytes and two version numbers.
pub(super) const XERIAL_HEADER: &[u8] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";

/// A codec, numbered as in a batch's attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl Codec {
    /// Every codec, with its name in `compression.type`.
    pub const NAMED: [(Codec, &str); 4] =
        [(Codec::Gzip, "gzip"), (Codec::Snappy, "snappy"), (Codec::Lz4, "lz4"), (Codec::Zstd, "zstd")];
}

/// A batch's header as consumers get it: without a producer or a leader epoch.
#[derive(Debug)]
pub(super) struct BatchHeader {
    pub base: Offset,
    pub attributes: u16,
    /// The offset of the last record, counted from `base`.
    pub last_delta: u32,
    pub count: u32,
    pub base_time_ms: i64,
    pub max_time_ms: i64,
}

impl BatchHeader {
    /// Overwrites the header of a whole batch, including its length and CRC.
    pub(super) fn write(&self, batch: &mut [u8]) {
        let len = batch.len() - LENGTH_END;
        let (mut front, covered) = batch.split_at_mut(CRC_END);
        let mut header = &mut *covered;
        header.put_u16(self.attributes);
        header.put_u32(self.last_delta);
        header.put_i64(self.base_time_ms);
        header.put_i64(self.max_time_ms);
        header.put_bytes(0xff, 8 + 2 + 4); // producer id, epoch and sequence, all -1
        header.put_u32(self.count);
        front.put_u64(self.base.0);
        front.put_u32(len as u32);
        front.put_i32(-1); // leader epoch
        front.put_u8(MAGIC);
        front.put_u32(crc32c::crc32c(covered));
    }
}

/// The identity of an idempotent batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    pub id: i64,
    pub epoch: i16,
    /// The sequence number of the first record.
    pub sequence: i32,
}

/// Why a batch was rejected, as the client should see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct BatchError {
    pub code: ResponseError,
    pub message: &'static str,
}

impl BatchError {
    /// The converted records exceed the reader's limit. A reader with a higher limit may accept them.
    pub const TOO_LARGE: BatchError = BatchError::too_large(
        "the batch is too large when uncompressed; the limit is 16 to 64 MiB, depending on the broker's memory",
    );

    pub(super) const fn too_large(message: &'static str) -> BatchError {
        BatchError { code: ResponseError::MessageTooLarge, message }
    }

    pub(super) const fn corrupt(message: &'static str) -> BatchError {
        BatchError { code: ResponseError::CorruptMessage, message }
    }

    pub(super) const fn invalid(message: &'static str) -> BatchError {
        BatchError { code: ResponseError::InvalidRecord, message }
    }
}

/// Takes an unsigned varint of at most `len_max` bytes from the start of `rest`.
#[inline]
pub fn take_unsigned(rest: &mut &[u8], len_max: u32) -> Option<u64> {
    let mut value = 0;
    for index in 0..len_max {
        let byte = *rest.split_off_first()?;
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Takes a zigzag varint from the start of `rest`.
#[inline]
pub(super) fn take_varint(rest: &mut &[u8]) -> Option<i64> {
    take_unsigned(rest, 10).map(|value| (value >> 1) as i64 ^ -((value & 1) as i64))
}

#[inline]
pub(super) fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest = zigzag(value);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// The bytes that `put_varint` writes.
#[inline]
pub(super) fn varint_len(value: i64) -> usize {
    (zigzag(value) | 1).ilog2() as usize / 7 + 1
}

#[inline]
fn zigzag(value: i64) -> u64 {
    (value << 1 ^ value >> 63) as u64
}
