//! The records of a cache log. Scope: values.
//! Owns: the layout: version 1 (1), the kind (1), and the fields below.
//! Invariants: no input causes a panic; a decoded record encodes to the same bytes, less its tag.
//! Not here: what a record does to the cache (`super`).
//!
//! | Kind | Fields |
//! |---|---|
//! | 1 put | key length (2), expiry or 0 (8), key, value |
//! | 2 delete | key length (2), key |
//! | 3 compacted copy | key length (2), expiry (8), original offset (8), key, value |
//! | 4 tagged put | writer (8), sequence (8), a whole payload of kind 1 |
//! | 5 tagged delete | writer (8), sequence (8), offset of the value that it returned (8), a whole payload of kind 2 |
//! | 6 receipt | applied (1), writer (8), sequence (8), the key's version (8), time (8), the value that a delete returned |
//!
//! In tags and receipts, a missing offset is all ones, and writer 0 means that receipts were evicted.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::client::WriteTag;
use felix_wire::id::Offset;

use super::expiry::Expiry;
use super::receipts::Receipt;
use crate::record::{Fields, KEY_BYTES_MAX, RECORD_VERSION, RecordFault};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const COPY: u8 = 3;
const PUT_TAG: u8 = 4;
const DELETE_TAG: u8 = 5;
const RECEIPT: u8 = 6;
/// The length of a receipt without a value.
pub(super) const RECEIPT_BYTES: usize = 35;
/// Stands for a missing offset.
const NONE: u64 = u64::MAX;

/// One record of a cache log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheRecord<'a> {
    /// Sets the key's value; the version is the record's offset.
    Put { key: &'a [u8], value: &'a [u8], expiry: Expiry },
    /// Removes the key's value.
    Delete { key: &'a [u8] },
    /// The key's existing value, moved here by compaction. It changes nothing.
    Copy { key: &'a [u8], value: &'a [u8], expiry: Expiry, version: Offset },
    /// The result of a tagged write, with the value if it removed one. It changes no key. `receipt.at` is not stored.
    Receipt { receipt: Receipt, value: &'a [u8] },
}

impl<'a> CacheRecord<'a> {
    /// Reads the payload of a record.
    ///
    /// # Errors
    /// The first fault in the payload.
    pub fn decode(payload: &'a [u8]) -> Result<CacheRecord<'a>, RecordFault> {
        let (kind, mut fields) = Fields::open(payload)?;
        let (kind, mut fields) = match kind {
            PUT_TAG => fields.bytes(16).and_then(|_| Fields::open(fields.rest()))?,
            DELETE_TAG => fields.bytes(24).and_then(|_| Fields::open(fields.rest()))?,
            RECEIPT => return decode_receipt(fields),
            _ => (kind, fields),
        };
        let key_len = usize::from(fields.u16()?);
        match kind {
            PUT => {
                let expiry = Expiry::from_millis(fields.u64()?);
                Ok(CacheRecord::Put { expiry, key: fields.bytes(key_len)?, value: fields.rest() })
            }
            DELETE => {
                let key = fields.bytes(key_len)?;
                fields.end()?;
                Ok(CacheRecord::Delete { key })
            }
            COPY => {
                let expiry = Expiry::from_millis(fields.u64()?);
                let version = Offset(fields.u64()?);
                Ok(CacheRecord::Copy { expiry, version, key: fields.bytes(key_len)?, value: fields.rest() })
            }
            other => Err(RecordFault::Kind(other)),
        }
    }

    /// Appends the encoded record to `out`.
    ///
    /// # Panics
    /// When the key is longer than [`KEY_BYTES_MAX`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.encoded_len());
        let (kind, key) = match self {
            CacheRecord::Put { key, .. } => (PUT, key),
            CacheRecord::Delete { key } => (DELETE, key),
            CacheRecord::Copy { key, .. } => (COPY, key),
            CacheRecord::Receipt { receipt, value } => return encode_receipt(receipt, value, out),
        };
        assert!(key.len() <= KEY_BYTES_MAX, "a key of {} bytes", key.len());
        out.extend_from_slice(&[RECORD_VERSION, kind]);
        out.extend_from_slice(&(key.len() as u16).to_le_bytes());
        match self {
            CacheRecord::Put { key, value, expiry } => {
                out.extend_from_slice(&expiry.millis().to_le_bytes());
                out.extend_from_slice(key);
                out.extend_from_slice(value);
            }
            CacheRecord::Delete { key } => out.extend_from_slice(key),
            CacheRecord::Receipt { .. } => {}
            CacheRecord::Copy { key, value, expiry, version } => {
                out.extend_from_slice(&expiry.millis().to_le_bytes());
                out.extend_from_slice(&version.0.to_le_bytes());
                out.extend_from_slice(key);
                out.extend_from_slice(value);
            }
        }
    }

    /// The value, if it has one.
    pub fn value(&self) -> Option<&'a [u8]> {
        match *self {
            CacheRecord::Put { value, .. }
            | CacheRecord::Copy { value, .. }
            | CacheRecord::Receipt { value, .. } => Some(value),
            CacheRecord::Delete { .. } => None,
        }
    }

    /// The encoded length in bytes.
    pub fn encoded_len(&self) -> usize {
        match self {
            CacheRecord::Put { key, value, .. } => put_len(key.len(), value.len()),
            CacheRecord::Delete { key } => 4 + key.len(),
            CacheRecord::Receipt { value, .. } => RECEIPT_BYTES + value.len(),
            CacheRecord::Copy { key, value, .. } => put_len(key.len(), value.len()) + 8,
        }
    }
}

/// The encoded length of a put with these key and value lengths.
pub(crate) fn put_len(key: usize, value: usize) -> usize {
    12 + key + value
}

/// Appends the tag that precedes a put.
pub fn encode_put_tag(tag: WriteTag, out: &mut Vec<u8>) {
    out.extend_from_slice(&[RECORD_VERSION, PUT_TAG]);
    out.extend_from_slice([tag.writer.get(), tag.sequence].map(u64::to_le_bytes).as_flattened());
}

/// Appends the tag that precedes a delete. `value_at` is the record with the value that the delete returns, if any.
pub fn encode_delete_tag(tag: WriteTag, value_at: Option<Offset>, out: &mut Vec<u8>) {
    out.extend_from_slice(&[RECORD_VERSION, DELETE_TAG]);
    let words = [tag.writer.get(), tag.sequence, value_at.map_or(NONE, Offset::get)];
    out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
}

/// The receipt for the record at `at`, if that has a tag.
pub fn receipt_of(payload: &[u8], at: Offset, written_ms: u64) -> Option<Receipt> {
    let (kind @ (PUT_TAG | DELETE_TAG), mut fields) = Fields::open(payload).ok()? else { return None };
    let (writer, sequence) = (fields.u64().ok()?, fields.u64().ok()?);
    let (version, at) =
        if kind == PUT_TAG { (Some(at), at) } else { (None, at.min(Offset(fields.u64().ok()?))) };
    Some(Receipt { writer, sequence, applied: true, version, written_ms, at })
}

fn encode_receipt(receipt: &Receipt, value: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&[RECORD_VERSION, RECEIPT, receipt.applied.into()]);
    let words =
        [receipt.writer, receipt.sequence, receipt.version.map_or(NONE, Offset::get), receipt.written_ms];
    out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
    out.extend_from_slice(value);
}

fn decode_receipt(mut fields: Fields<'_>) -> Result<CacheRecord<'_>, RecordFault> {
    let applied @ 0..=1 = fields.u8()? else { return Err(RecordFault::Malformed("the result of a write")) };
    let (writer, sequence) = (fields.u64()?, fields.u64()?);
    let version = Some(fields.u64()?).filter(|version| *version != NONE).map(Offset);
    let receipt = Receipt {
        writer,
        sequence,
        applied: applied == 1,
        version,
        written_ms: fields.u64()?,
        at: Offset(0),
    };
    Ok(CacheRecord::Receipt { receipt, value: fields.rest() })
}
