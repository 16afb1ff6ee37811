//! Logged counters as a snapshot in parts. Scope: methods of [`CounterCore`].
//! Owns: the order of the parts: producers and replies, ids, then keys; `crate::snapshot` has the common layout.
//! Invariants: everything is saved as claimed, because producers and ids have no settled form.
//!
//! | Kind | Contents |
//! |---|---|
//! | 18 producers | The length (4) of a producers record, that record, then a replies record |
//! | 7 ids | An ids record |
//! | 19 keys | With the signed sum |
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use felix_wire::id::Offset;

use super::record::{CounterRecord, REPLY_BYTES};
use super::{CounterCore, DELETED, Sum};
use crate::dedup::STORED_ID_BYTES;
use crate::record::{Fields, RECORD_VERSION, RecordFault};
use crate::snapshot::{Keyed, Restoring, Saved, Stored, Walk, restore_keys, save_keys, unzigzag, zigzag};

const PRODUCERS: u8 = 18;
const KEYS: u8 = 19;
/// Few keys need more than this in addition to their bytes.
const KEY_BYTES: usize = 10;
/// Roughly what a remembered add takes in the producer state and the replies.
const ADD_BYTES: usize = 24 + REPLY_BYTES;

impl Keyed for CounterCore {
    fn snapshot_bytes(&self) -> u64 {
        let keys = self.table.len() * KEY_BYTES + self.table.key_bytes();
        (keys + self.replies.len() * ADD_BYTES + self.ids.len() * STORED_ID_BYTES) as u64
    }

    fn reflected(&self) -> Range<Offset> {
        self.claimed_end..self.claimed_end
    }

    fn save_part(&mut self, walk: &mut Walk, out: &mut Vec<u8>) -> bool {
        if walk.stage == 0 {
            self.save_producers(out);
            walk.next_stage();
            return true;
        }
        if walk.stage == 1 {
            // An id moves only to a higher position, so none is missed.
            let positions = self.ids.positions();
            let first = walk.position.max(positions.start);
            walk.position = first + u64::from(walk.slots);
            let ids: Vec<_> = self.ids.stored(first..walk.position).chain(self.ids.marks()).collect();
            if walk.position >= positions.end {
                walk.next_stage();
            }
            if !ids.is_empty() {
                CounterRecord::Ids { ids: &ids }.encode(out);
                return true;
            }
        }
        save_keys(&self.table, KEYS, walk, out, |sum| {
            (sum.record.0 < DELETED).then_some(Stored { at: sum.record, numbers: [zigzag(sum.claimed)] })
        })
    }

    fn restore_part(&mut self, part: &[u8], log: &Restoring<'_>) -> Result<(), RecordFault> {
        match Fields::open(part)? {
            (PRODUCERS, mut fields) => {
                let len = fields.u32()? as usize;
                self.restore_record(fields.bytes(len)?)?;
                self.restore_record(fields.rest())?;
            }
            (KEYS, fields) => {
                restore_keys(fields, log, self.table.len(), |key, Stored { at, numbers: [sum] }| {
                    self.table
                        .put(key, Sum { settled: Some(unzigzag(sum)), claimed: unzigzag(sum), record: at });
                    Ok(())
                })?
            }
            _ => self.restore_record(part)?,
        }
        self.gap_end = log.reflected.end;
        self.settle(log.reflected.start);
        Ok(())
    }

    fn saved(&mut self) -> &mut Saved {
        &mut self.saved
    }
}

impl CounterCore {
    /// Drops what was restored from an unusable snapshot.
    pub fn reset(&mut self, start: Offset) {
        *self = CounterCore { keys_full: self.keys_full, ..CounterCore::new(self.keeping, start) };
    }

    fn save_producers(&self, out: &mut Vec<u8>) {
        let (mut snapshot, mut record) = (Vec::new(), Vec::new());
        self.producers.encode(self.claimed_end, &mut snapshot);
        CounterRecord::Producers { snapshot: &snapshot }.encode(&mut record);
        out.extend_from_slice(&[RECORD_VERSION, PRODUCERS]);
        out.extend_from_slice(&(record.len() as u32).to_le_bytes());
        out.extend_from_slice(&record);
        let (replies, _) = self.replies.page(Offset(0), self.claimed_end, usize::MAX);
        CounterRecord::Replies { replies: &replies }.encode(out);
    }

    fn restore_record(&mut self, record: &[u8]) -> Result<(), RecordFault> {
        match CounterRecord::decode(record)? {
            record @ (CounterRecord::Producers { .. }
            | CounterRecord::Replies { .. }
            | CounterRecord::Ids { .. }) => self.replay_record(record, Offset(0), 0, None),
            _ => Err(RecordFault::Malformed("a change in a snapshot")),
        }
    }
}
