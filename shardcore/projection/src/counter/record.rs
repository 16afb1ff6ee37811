//! The records of a counter log. Scope: values.
//! Owns: the layout: version 1 (1), the kind (1), and the fields below.
//! Invariants: no input causes a panic; a decoded record encodes to the same bytes.
//! Not here: the snapshot of producers (`producer::snapshot`), fingerprints and stored ids (`dedup`).
//!
//! | Kind | Fields |
//! |---|---|
//! | 1 add | key length (2), signed delta (8), new sum (8), key |
//! | 2 checkpoint | key length (2), sum (8), key |
//! | 3 producers | a snapshot of producer state |
//! | 4 responses | offset (8) and sum (8) of up to 16,384 idempotent adds |
//! | 5 delete | key length (2), key |
//! | 6 add with an id | the fields of kind 1, fingerprint (16) |
//! | 7 ids | up to 8,192 stored ids |
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::Offset;

use crate::dedup::{Fingerprint, StoredId};
use crate::producer::Digest;
use crate::record::{Fields, KEY_BYTES_MAX, RECORD_VERSION, RecordFault};

const ADD: u8 = 1;
const CHECKPOINT: u8 = 2;
const PRODUCERS: u8 = 3;
const REPLIES: u8 = 4;
const DELETE: u8 = 5;
const ADD_ONCE: u8 = 6;
const IDS: u8 = 7;

/// Bytes of one reply.
pub(crate) const REPLY_BYTES: usize = 16;
/// A reply as it is stored: the offset of its add, and the sum.
pub type ReplyBytes = [u8; REPLY_BYTES];

/// One record of a counter log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CounterRecord<'a> {
    /// Adding `delta` resulted in `sum`. The sum is stored so that a retry can be answered, and so that it survives
    /// trimming of the log.
    Add { key: &'a [u8], delta: i64, sum: i64 },
    /// Restates the counter's `sum` without adding anything.
    Checkpoint { key: &'a [u8], sum: i64 },
    /// The producer state as of this record.
    Producers { snapshot: &'a [u8] },
    /// The replies to idempotent adds that may have left the log.
    Replies { replies: &'a [ReplyBytes] },
    /// Removes the counter.
    Delete { key: &'a [u8] },
    /// An add with a deduplication id.
    AddOnce { key: &'a [u8], delta: i64, sum: i64, id: Fingerprint },
    /// The ids of adds that may have left the log.
    Ids { ids: &'a [StoredId] },
}

impl<'a> CounterRecord<'a> {
    /// Reads the payload of a record.
    ///
    /// # Errors
    /// The first fault in the payload.
    pub fn decode(payload: &'a [u8]) -> Result<CounterRecord<'a>, RecordFault> {
        let (kind, mut fields) = Fields::open(payload)?;
        if kind == PRODUCERS {
            return Ok(CounterRecord::Producers { snapshot: fields.rest() });
        }
        if kind == REPLIES {
            let (replies, rest) = fields.rest().as_chunks();
            return if rest.is_empty() {
                Ok(CounterRecord::Replies { replies })
            } else {
                Err(RecordFault::Short)
            };
        }
        if kind == IDS {
            let (ids, rest) = fields.rest().as_chunks();
            return if rest.is_empty() { Ok(CounterRecord::Ids { ids }) } else { Err(RecordFault::Short) };
        }
        if !matches!(kind, ADD | ADD_ONCE | CHECKPOINT | DELETE) {
            return Err(RecordFault::Kind(kind));
        }
        let key_len = usize::from(fields.u16()?);
        if kind == DELETE {
            let key = fields.bytes(key_len)?;
            return fields.end().map(|()| CounterRecord::Delete { key });
        }
        let delta = if kind != CHECKPOINT { Some(fields.i64()?) } else { None };
        let sum = fields.i64()?;
        let key = fields.bytes(key_len)?;
        let id = if kind == ADD_ONCE { Some(Fingerprint([fields.u64()?, fields.u64()?])) } else { None };
        fields.end()?;
        Ok(match (delta, id) {
            (Some(delta), Some(id)) => CounterRecord::AddOnce { key, delta, sum, id },
            (Some(delta), None) => CounterRecord::Add { key, delta, sum },
            (None, _) => CounterRecord::Checkpoint { key, sum },
        })
    }

    /// Appends the encoded record to `out`.
    ///
    /// # Panics
    /// When the key is longer than [`KEY_BYTES_MAX`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            CounterRecord::Add { key, delta, sum } => {
                head(out, ADD, key);
                out.extend_from_slice(&delta.to_le_bytes());
                out.extend_from_slice(&sum.to_le_bytes());
                out.extend_from_slice(key);
            }
            CounterRecord::AddOnce { key, delta, sum, id } => {
                head(out, ADD_ONCE, key);
                out.extend_from_slice([*delta, *sum].map(i64::to_le_bytes).as_flattened());
                out.extend_from_slice(key);
                out.extend_from_slice(id.0.map(u64::to_le_bytes).as_flattened());
            }
            CounterRecord::Ids { ids } => {
                out.extend_from_slice(&[RECORD_VERSION, IDS]);
                out.extend_from_slice(ids.as_flattened());
            }
            CounterRecord::Checkpoint { key, sum } => {
                head(out, CHECKPOINT, key);
                out.extend_from_slice(&sum.to_le_bytes());
                out.extend_from_slice(key);
            }
            CounterRecord::Delete { key } => {
                head(out, DELETE, key);
                out.extend_from_slice(key);
            }
            CounterRecord::Producers { snapshot } => {
                out.extend_from_slice(&[RECORD_VERSION, PRODUCERS]);
                out.extend_from_slice(snapshot);
            }
            CounterRecord::Replies { replies } => {
                out.extend_from_slice(&[RECORD_VERSION, REPLIES]);
                out.extend_from_slice(replies.as_flattened());
            }
        }
    }
}

fn head(out: &mut Vec<u8>, kind: u8, key: &[u8]) {
    assert!(key.len() <= KEY_BYTES_MAX, "a key of {} bytes", key.len());
    out.extend_from_slice(&[RECORD_VERSION, kind]);
    out.extend_from_slice(&(key.len() as u16).to_le_bytes());
}

/// Encodes a reply.
pub(crate) fn reply_bytes(at: Offset, sum: i64) -> ReplyBytes {
    (u128::from(at.0) | u128::from(sum.cast_unsigned()) << u64::BITS).to_le_bytes()
}

/// Decodes a reply into the offset of its add and the sum.
pub(crate) fn reply_of(bytes: &ReplyBytes) -> (Offset, i64) {
    let both = u128::from_le_bytes(*bytes);
    (Offset(both as u64), (both >> u64::BITS) as i64)
}

/// The encoded length of an add with this key length.
pub(crate) fn add_len(key: usize) -> usize {
    20 + key
}

/// Distinguishes a retry from a different add. Covers the key and delta but not the sum, which the sender does not
/// know.
pub(crate) fn digest(key: &[u8], delta: i64) -> Digest {
    Digest::of([key, &delta.to_le_bytes()])
}
