//! Snapshots of key tables, taken in parts while writes continue. Sans-io. Scope: values and functions.
//! Invariants: a key keeps its slot, so a walk over the slots sees every key that does not change meanwhile. Every other
//! key has a record after the offset at which the walk began, and replay from there corrects it.
//! Not here: files and checksums (`felix_logstore::sidecar`), when a snapshot is due (`maintenance::snapshots`).
//!
//! A part starts like a record, with a version (1) and a kind (1). A part with keys then has, for each key, its length,
//! its bytes, the offset of its record minus that of the key before, and the numbers that its kind adds. Lengths and
//! numbers are LEB128, and signed numbers are zigzag-encoded first. Values stay in the log.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use felix_logstore::holes::Holes;
use felix_wire::id::Offset;

use crate::keys::{KEYS_MAX, KeyTable};
use crate::record::{Fields, KEY_BYTES_MAX, RECORD_VERSION, RecordFault};

/// A part ends at this size or after this many slots, which takes a core about a millisecond.
const PART_BYTES: usize = 256 << 10;
const PART_SLOTS: u32 = 16_384;

/// A projection whose keys can be saved and restored in parts.
pub trait Keyed {
    /// Roughly the size of a snapshot.
    fn snapshot_bytes(&self) -> u64;

    /// Its state reflects every record below the start of this range, and none from its end on.
    fn reflected(&self) -> Range<Offset>;

    /// Appends the next part to `out`, and returns whether another follows. Call it first with a new [`Walk`], and
    /// replay later from the start of what [`Keyed::reflected`] returned at that moment.
    fn save_part(&mut self, walk: &mut Walk, out: &mut Vec<u8>) -> bool;

    /// Adds a part to a projection that has applied nothing else.
    ///
    /// # Errors
    /// The part is malformed or does not fit the log. Discard the projection.
    fn restore_part(&mut self, part: &[u8], log: &Restoring<'_>) -> Result<(), RecordFault>;

    /// What is known about its last snapshot.
    fn saved(&mut self) -> &mut Saved;
}

/// The progress of a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Walk {
    pub(crate) stage: u8,
    pub(crate) position: u64,
    /// The most slots in a part.
    pub slots: u32,
}

impl Default for Walk {
    fn default() -> Walk {
        Walk { stage: 0, position: 0, slots: PART_SLOTS }
    }
}

impl Walk {
    pub(crate) fn next_stage(&mut self) {
        (self.stage, self.position) = (self.stage + 1, 0);
    }
}

/// The log for which a snapshot is restored.
#[derive(Debug)]
pub struct Restoring<'a> {
    pub start: Offset,
    /// Replay continues at the start of this range, and the snapshot reflects nothing from its end on.
    pub reflected: Range<Offset>,
    pub holes: &'a Holes,
}

/// The snapshot schedule of one projection. It moves with the projection from a follower to a leader.
#[derive(Debug, Default)]
pub struct Saved {
    /// Where replay begins after the last snapshot that was saved or restored.
    pub end: Offset,
    /// Where the projection ended when the schedule last checked it.
    pub checked_end: Offset,
    /// Checks to skip after a failure.
    pub pause: u8,
    /// The snapshot that is being written is of this projection.
    pub is_saving: bool,
    /// Loading it again would cost much more than its keys.
    pub is_outdated: bool,
}

/// A key's record, and what else its kind stores.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stored<const N: usize> {
    pub at: Offset,
    pub numbers: [u64; N],
}

/// Appends a part with the next keys for which `stored` returns something. Returns whether keys are left.
pub(crate) fn save_keys<V, const N: usize>(
    table: &KeyTable<V>,
    kind: u8,
    walk: &mut Walk,
    out: &mut Vec<u8>,
    stored: impl Fn(&V) -> Option<Stored<N>>,
) -> bool {
    out.extend_from_slice(&[RECORD_VERSION, kind]);
    let (mut slot, mut before) = (walk.position as u32, 0);
    let end = table.slots().min(slot.saturating_add(walk.slots));
    while slot < end && out.len() < PART_BYTES {
        if let Some((key, value)) = table.at(slot)
            && let Some(Stored { at, numbers }) = stored(value)
        {
            push_number(out, key.len() as u64);
            out.extend_from_slice(key);
            push_number(out, zigzag(at.0.wrapping_sub(before).cast_signed()));
            numbers.into_iter().for_each(|number| push_number(out, number));
            before = at.0;
        }
        slot += 1;
    }
    walk.position = slot.into();
    slot < table.slots()
}

/// Passes `each` the keys of a part whose records the log still has. `known` keys were restored before.
pub(crate) fn restore_keys<const N: usize>(
    mut fields: Fields<'_>,
    log: &Restoring<'_>,
    known: usize,
    mut each: impl FnMut(&[u8], Stored<N>) -> Result<(), RecordFault>,
) -> Result<(), RecordFault> {
    if known + fields.left() >= KEYS_MAX {
        return Err(RecordFault::Malformed("too many keys"));
    }
    let mut at = Offset(0);
    while fields.left() > 0 {
        let len = take_number(&mut fields)? as usize;
        let key = fields.bytes(len)?;
        at = Offset(at.0.wrapping_add_signed(unzigzag(take_number(&mut fields)?)));
        let mut numbers = [0; N];
        for number in &mut numbers {
            *number = take_number(&mut fields)?;
        }
        if len > KEY_BYTES_MAX || at >= log.reflected.end {
            return Err(RecordFault::Malformed("a key that no record can have"));
        }
        if at >= log.start {
            each(key, Stored { at, numbers })?;
        }
    }
    Ok(())
}

pub(crate) fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

pub(crate) fn unzigzag(number: u64) -> i64 {
    (number >> 1).cast_signed() ^ -(number & 1).cast_signed()
}

fn push_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(fields: &mut Fields<'_>) -> Result<u64, RecordFault> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = fields.u8()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(RecordFault::Malformed("a number of over 64 bits"))
}
