//! The records of a group log. Scope: values.
//! Owns: the layout: version 1, kind 1, length of the group's name (1), the name, then changes of 17 bytes: code (1),
//! offset (8), number (8). Kind 2 packs the same changes, so that a large snapshot fits one batch: it has shortest LEB128
//! numbers, and each offset is its wrapping distance from the previous one.
//! Invariants: no input causes a panic; a decoded record encodes to the same bytes.
//! Not here: what the changes do (`durable`).
//!
//! The codes are 1 delete the group, 2 set its position, 3 settle, 4 set attempts, 5 dead-letter, 6 discard, 7
//! redrive and 8 set the shard's start. The number is a record count for 3, 5 and 6, and the attempt count for 4. Replaying
//! code 8 counts a group's losses, and compaction preserves the totals as a leading sequence of codes 2, 5 and 8.
//!
//! Three more codes store delays, workers and settings:
//!
//! | Code | Offset field | Number |
//! |---|---|---|
//! | 9 due | A nacked record | Its due time, on the clock of cache logs; 1 for no delay. Code 4 erases it |
//! | 10 worker | A worker's id | The milliseconds that a new leader waits for it; 0 removes it |
//! | 11 setting | 1 ordered, 2 block on dead letter, 3 attempts, 4 visibility, 5 backoff, 6 longest backoff | The value, with times in milliseconds; all bits set for the default |
//!
//! The last three store failures and claims. Further fields follow the number, with the same layout in both kinds:
//!
//! | Code | Offset field | Number | Further fields |
//! |---|---|---|---|
//! | 12 failure | A dead letter | When it failed, in milliseconds since 1970 | Attempts (4), reason's length (2), reason |
//! | 13 claims | The first claimed record | The record count | Attempts (4), milliseconds left (8), flags (1), token (8) if flag 1, lease (8) if flag 2, member's length (2), member. Flag 4: polled alone |
//! | 14 forget claims | 0 | 0 | |
//!
//! Kind 3 belongs to no group. It keeps the deduplication ids of records that leave
//! the shard's log: version 1, kind 3, the offset below which all ids are saved (8), then stored ids.
//!
//! Kind 4 needs the fleet feature `formats_0_2`, and belongs to no group. It keeps the idempotent batches that leave the
//! shard's log: version 1, kind 4, then a snapshot of the producers below some offset. It replaces all earlier records of its
//! kind, and is void once the shard's log starts after that offset.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::sync::Arc;

use felix_wire::client::group::details::GroupOptions;
use felix_wire::client::group::jobs::{Failure, REASON_LEN_MAX};
use felix_wire::id::{ClaimToken, HolderId, LeaseId};

use crate::record::{Fields, RECORD_VERSION, RecordFault};

const CHANGES: u8 = 1;
const PACKED: u8 = 2;
pub(crate) const IDS: u8 = 3;
pub(crate) const PRODUCERS: u8 = 4;
/// The value of a setting that uses the default.
const UNSET: u64 = u64::MAX;
/// The maximum length of a group name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 255;
/// Bytes of one change, without further fields.
pub(crate) const CHANGE_BYTES: usize = 17;

/// One change to a group's durable state. Offsets refer to the shard's records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Erases the group.
    Forget,
    /// Every record below `at` is finished, and none from `at` on except dead letters.
    Position { at: u64 },
    /// `count` records from `base` are finished.
    Done { base: u64, count: u64 },
    /// A record was delivered `attempts` times without being finished.
    Attempts { at: u64, attempts: u32 },
    /// `count` records from `base` are finished, and listed as dead letters.
    Dead { base: u64, count: u64 },
    /// `count` dead letters from `base` are removed from the list.
    Discard { base: u64, count: u64 },
    /// A dead letter, or any record below the position, is to be redelivered with its attempts reset.
    Redrive { at: u64 },
    /// The shard now starts at `at`; earlier records are gone.
    Start { at: u64 },
    /// A record was nacked, and is due at this steady time. A later `Attempts` erases it.
    Due { at: u64, due_ms: u64 },
    /// A worker may hold claims, and a new leader waits this long for it. Zero removes the worker.
    Holder { holder: HolderId, grace_ms: u64 },
    /// One of the group's own settings has changed.
    Set { setting: Setting, value: u64 },
    /// Why a dead letter failed.
    Failed { at: u64, failure: Arc<Failure> },
    /// The leader is handing over, and its successor takes these claims.
    Claims(Arc<SavedClaims>),
    /// The saved claims were adopted, or the handover was called off.
    ForgetClaims,
}

/// The equal claims on `count` records from `base`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedClaims {
    pub base: u64,
    pub count: u64,
    pub attempts: u32,
    /// A duration, so that the two leaders' clocks need not agree.
    pub left_ms: u64,
    pub token: Option<ClaimToken>,
    pub lease: Option<LeaseId>,
    /// Its poll returned no other record.
    pub single: bool,
    /// Empty for a consumer without a name. At most 65,535 bytes.
    pub member: Box<[u8]>,
}

impl SavedClaims {
    /// The most bytes that it takes in the log.
    pub fn bytes(&self) -> usize {
        CHANGE_BYTES + 31 + self.member.len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.attempts.to_le_bytes());
        out.extend_from_slice(&self.left_ms.to_le_bytes());
        out.push(
            u8::from(self.token.is_some()) | u8::from(self.lease.is_some()) << 1 | u8::from(self.single) << 2,
        );
        out.extend(self.token.iter().flat_map(|token| token.0.to_le_bytes()));
        out.extend(self.lease.iter().flat_map(|lease| lease.0.to_le_bytes()));
        put_bytes(&self.member, out);
    }

    fn decode(base: u64, count: u64, fields: &mut Fields<'_>) -> Result<SavedClaims, RecordFault> {
        let (attempts, left_ms, flags) = (fields.u32()?, fields.u64()?, fields.u8()?);
        if flags > 7 {
            return Err(RecordFault::Malformed("the flags of a claim"));
        }
        let token = (flags & 1 != 0).then(|| fields.u64()).transpose()?.map(ClaimToken);
        let lease = (flags & 2 != 0).then(|| fields.u64()).transpose()?.map(LeaseId);
        let member = read_bytes(fields)?.into();
        Ok(SavedClaims { base, count, attempts, left_ms, token, lease, single: flags & 4 != 0, member })
    }
}

/// A field of [`GroupOptions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setting {
    Ordered = 1,
    BlockOnDeadLetter,
    MaxAttempts,
    Visibility,
    Backoff,
    BackoffMax,
}

impl Setting {
    const ALL: [Setting; 6] = [
        Self::Ordered,
        Self::BlockOnDeadLetter,
        Self::MaxAttempts,
        Self::Visibility,
        Self::Backoff,
        Self::BackoffMax,
    ];

    /// The changes that turn `before` into `after`.
    pub fn changes(before: &GroupOptions, after: &GroupOptions) -> impl Iterator<Item = Change> {
        let changed = Self::ALL.into_iter().filter(|setting| setting.get(before) != setting.get(after));
        changed.map(|setting| Change::Set { setting, value: setting.get(after).unwrap_or(UNSET) })
    }

    fn get(self, options: &GroupOptions) -> Option<u64> {
        match self {
            Self::Ordered => options.ordered.then_some(1),
            Self::BlockOnDeadLetter => options.block_on_dead_letter.then_some(1),
            Self::MaxAttempts => options.max_attempts.map(u64::from),
            Self::Visibility => options.visibility_ms,
            Self::Backoff => options.backoff_ms,
            Self::BackoffMax => options.backoff_max_ms,
        }
    }

    /// Applies a stored value.
    pub fn set(self, options: &mut GroupOptions, value: u64) {
        let value = Some(value).filter(|value| *value != UNSET);
        match self {
            Self::Ordered => options.ordered = value == Some(1),
            Self::BlockOnDeadLetter => options.block_on_dead_letter = value == Some(1),
            Self::MaxAttempts => options.max_attempts = value.and_then(|value| value.max(1).try_into().ok()),
            Self::Visibility => options.visibility_ms = value,
            Self::Backoff => options.backoff_ms = value,
            Self::BackoffMax => options.backoff_max_ms = value,
        }
    }
}

impl Change {
    fn fields(&self) -> (u8, u64, u64) {
        match *self {
            Change::Forget => (1, 0, 0),
            Change::Position { at } => (2, at, 0),
            Change::Done { base, count } => (3, base, count),
            Change::Attempts { at, attempts } => (4, at, u64::from(attempts)),
            Change::Dead { base, count } => (5, base, count),
            Change::Discard { base, count } => (6, base, count),
            Change::Redrive { at } => (7, at, 0),
            Change::Start { at } => (8, at, 0),
            Change::Due { at, due_ms } => (9, at, due_ms),
            Change::Holder { holder, grace_ms } => (10, holder.0, grace_ms),
            Change::Set { setting, value } => (11, setting as u64, value),
            Change::Failed { at, ref failure } => (12, at, failure.failed_at_ms),
            Change::Claims(ref claims) => (13, claims.base, claims.count),
            Change::ForgetClaims => (14, 0, 0),
        }
    }

    /// Appends the fields that follow the number.
    fn encode_rest(&self, out: &mut Vec<u8>) {
        match self {
            Change::Failed { failure, .. } => {
                out.extend_from_slice(&failure.attempts.to_le_bytes());
                put_bytes(failure.reason.as_bytes(), out);
            }
            Change::Claims(claims) => claims.encode(out),
            _ => {}
        }
    }

    fn decode(code: u8, at: u64, count: u64, rest: &mut Fields<'_>) -> Result<Change, RecordFault> {
        let change = match code {
            1 => Change::Forget,
            2 => Change::Position { at },
            3 => Change::Done { base: at, count },
            4 => {
                let attempts = u32::try_from(count).map_err(|_| RecordFault::Malformed("attempts"))?;
                Change::Attempts { at, attempts }
            }
            5 => Change::Dead { base: at, count },
            6 => Change::Discard { base: at, count },
            7 => Change::Redrive { at },
            8 => Change::Start { at },
            9 => Change::Due { at, due_ms: count },
            10 => Change::Holder { holder: HolderId(at), grace_ms: count },
            11 => {
                let setting = Setting::ALL.into_iter().find(|setting| *setting as u64 == at);
                Change::Set {
                    setting: setting.ok_or(RecordFault::Malformed("a group setting"))?,
                    value: count,
                }
            }
            12 => {
                let attempts = rest.u32()?;
                let reason =
                    str::from_utf8(read_bytes(rest)?).ok().filter(|text| text.len() <= REASON_LEN_MAX);
                let reason = reason.ok_or(RecordFault::Malformed("a failure reason"))?.into();
                Change::Failed { at, failure: Arc::new(Failure { reason, failed_at_ms: count, attempts }) }
            }
            13 => Change::Claims(Arc::new(SavedClaims::decode(at, count, rest)?)),
            14 => Change::ForgetClaims,
            other => return Err(RecordFault::Kind(other)),
        };
        let ranged = matches!(code, 3 | 5 | 6 | 13);
        if ranged && (count == 0 || at.checked_add(count).is_none()) {
            return Err(RecordFault::Malformed("a range of offsets"));
        }
        if change.fields() != (code, at, count) {
            return Err(RecordFault::Malformed("a field that has no meaning"));
        }
        Ok(change)
    }
}

/// Decodes a record into the group's name and its changes.
///
/// # Errors
/// The first fault in the payload.
pub fn decode(payload: &[u8]) -> Result<(&str, Vec<Change>), RecordFault> {
    let (kind, mut fields) = Fields::open(payload)?;
    if kind != CHANGES && kind != PACKED {
        return Err(RecordFault::Kind(kind));
    }
    let name_len = usize::from(fields.u8()?);
    let name = std::str::from_utf8(fields.bytes(name_len)?);
    let name = name.map_err(|_| RecordFault::Malformed("the name of a group"))?;
    let mut changes = Vec::with_capacity(fields.left() / CHANGE_BYTES);
    let mut at: u64 = 0;
    while fields.left() > 0 {
        let code = fields.u8()?;
        at = if kind == PACKED { at.wrapping_add(read_varint(&mut fields)?) } else { fields.u64()? };
        let count = if kind == PACKED { read_varint(&mut fields)? } else { fields.u64()? };
        changes.push(Change::decode(code, at, count, &mut fields)?);
    }
    Ok((name, changes))
}

/// Appends a record to `out`.
///
/// # Panics
/// When the name is longer than `NAME_BYTES_MAX`.
pub fn encode(name: &str, changes: &[Change], out: &mut Vec<u8>) {
    out.reserve(3 + name.len() + changes.len() * CHANGE_BYTES);
    put_header(CHANGES, name, out);
    for change in changes {
        let (code, at, count) = change.fields();
        out.push(code);
        out.extend_from_slice(&at.to_le_bytes());
        out.extend_from_slice(&count.to_le_bytes());
        change.encode_rest(out);
    }
}

/// Like [`encode`], with each offset as its distance from the previous one and all numbers as varints.
pub fn encode_packed(name: &str, changes: &[Change], out: &mut Vec<u8>) {
    put_header(PACKED, name, out);
    let mut previous = 0;
    for change in changes {
        let (code, at, count) = change.fields();
        out.push(code);
        for mut number in [at.wrapping_sub(std::mem::replace(&mut previous, at)), count] {
            while number >= 0x80 {
                out.push(number as u8 | 0x80);
                number >>= 7;
            }
            out.push(number as u8);
        }
        change.encode_rest(out);
    }
}

fn put_header(kind: u8, name: &str, out: &mut Vec<u8>) {
    assert!(name.len() <= NAME_BYTES_MAX, "a name of {} bytes", name.len());
    out.extend_from_slice(&[RECORD_VERSION, kind, name.len() as u8]);
    out.extend_from_slice(name.as_bytes());
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    assert!(bytes.len() <= usize::from(u16::MAX), "a field of {} bytes", bytes.len());
    out.extend_from_slice(&(bytes.len() as u16).to_le_bytes());
    out.extend_from_slice(bytes);
}

fn read_bytes<'a>(fields: &mut Fields<'a>) -> Result<&'a [u8], RecordFault> {
    let len = fields.u16()?;
    fields.bytes(len.into())
}

/// Accepts only the shortest encoding.
fn read_varint(fields: &mut Fields<'_>) -> Result<u64, RecordFault> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = fields.u8()?;
        if shift == 63 && byte > 1 || shift > 0 && byte == 0 {
            break;
        }
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(RecordFault::Malformed("a varint"))
}
