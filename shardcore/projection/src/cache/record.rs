//! The records of a cache log. Scope: values.
//! Owns: the layout (`docs/reference/log-format.md`): version 1, kind (1 put, 2 delete, 3 copy), key length (2); the expiry (8)
//! for a put, or expiry (8) and version (8) for a copy; the key; then the value, to the end of the payload.
//! Invariants: no input causes a panic; a decoded record encodes to the same bytes.
//! Not here: what a record does to the cache (`super`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::Offset;

use super::expiry::Expiry;
use crate::record::{Fields, KEY_BYTES_MAX, RECORD_VERSION, RecordFault};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const COPY: u8 = 3;

/// One record of a cache log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheRecord<'a> {
    /// Sets the key's value; the version is the record's offset.
    Put { key: &'a [u8], value: &'a [u8], expiry: Expiry },
    /// Removes the key's value.
    Delete { key: &'a [u8] },
    /// The key's existing value, moved here by compaction. It changes nothing.
    Copy { key: &'a [u8], value: &'a [u8], expiry: Expiry, version: Offset },
}

impl<'a> CacheRecord<'a> {
    /// Reads the payload of a record.
    ///
    /// # Errors
    /// The first fault in the payload.
    pub fn decode(payload: &'a [u8]) -> Result<CacheRecord<'a>, RecordFault> {
        let (kind, mut fields) = Fields::open(payload)?;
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
            CacheRecord::Copy { key, value, expiry, version } => {
                out.extend_from_slice(&expiry.millis().to_le_bytes());
                out.extend_from_slice(&version.0.to_le_bytes());
                out.extend_from_slice(key);
                out.extend_from_slice(value);
            }
        }
    }

    /// The encoded length in bytes.
    pub fn encoded_len(&self) -> usize {
        match self {
            CacheRecord::Put { key, value, .. } => put_len(key.len(), value.len()),
            CacheRecord::Delete { key } => 4 + key.len(),
            CacheRecord::Copy { key, value, .. } => put_len(key.len(), value.len()) + 8,
        }
    }
}

/// The encoded length of a put with these key and value lengths.
pub fn put_len(key: usize, value: usize) -> usize {
    12 + key + value
}
