//! What reading and writing Kafka record batches (magic 2) have in common. Scope: values.
//! Owns: the limits of a batch, its errors, and varints.

use super::ResponseError;

/// Bytes that one batch may take after conversion.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// Records that one batch may contain.
pub const BATCH_RECORDS_MAX: u32 = 65_536;

pub(super) const MAGIC: u8 = 2;
/// Bytes before the first record.
pub(super) const HEADER_LEN: usize = 61;
/// The batch's length field counts the bytes from here on.
pub(super) const LENGTH_END: usize = 12;
/// The batch's CRC covers the bytes from here on.
pub(super) const CRC_END: usize = 21;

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
    pub(super) const TOO_LARGE: BatchError = BatchError {
        code: ResponseError::MessageTooLarge,
        message: "the batch exceeds 16 MiB or 65,536 records when uncompressed; send smaller batches",
    };

    pub(super) const fn corrupt(message: &'static str) -> BatchError {
        BatchError { code: ResponseError::CorruptMessage, message }
    }

    pub(super) const fn invalid(message: &'static str) -> BatchError {
        BatchError { code: ResponseError::InvalidRecord, message }
    }
}

/// Takes an unsigned varint of at most `len_max` bytes from the start of `rest`.
#[inline]
pub(super) fn take_unsigned(rest: &mut &[u8], len_max: u32) -> Option<u64> {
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
