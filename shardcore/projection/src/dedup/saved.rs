//! The ids of records that leave a stream's log. The shard's group log keeps them for the rest of their window. Sans-io.
//! Scope: one [`SavedIds`] per group log.
//! Invariants: a window of records is sorted by offset; no input causes a panic.
//! Not here: when ids are saved and loaded (`shard::saved_ids`).

use felix_wire::id::Offset;

use super::{Gap, IdWindow, Order};
use crate::group::record::IDS;
use crate::record::{Fields, RECORD_VERSION, RecordFault};

/// The most ids in one record.
const PAGE_IDS: usize = 8_192;

/// The ids that a replay has found in a group log.
#[derive(Debug, Default)]
pub struct SavedIds {
    /// The log has the unexpired ids of all records below this offset, or a mark for them.
    pub end: Offset,
    pub ids: IdWindow,
}

impl SavedIds {
    /// Applies a record of the group log if it holds ids, and returns whether it does.
    ///
    /// # Errors
    /// The record is malformed.
    pub fn replay(&mut self, payload: &[u8]) -> Result<bool, RecordFault> {
        let (IDS, mut fields) = Fields::open(payload)? else { return Ok(false) };
        let end = Offset(fields.u64()?);
        let (ids, []) = fields.rest().as_chunks() else { return Err(RecordFault::Short) };
        self.end = self.end.max(end);
        self.ids.restore_records(ids);
        Ok(true)
    }
}

impl IdWindow {
    /// The number of ids whose records are below `end`.
    pub fn count_below(&mut self, end: Offset) -> usize {
        self.sort();
        self.seen.partition_point(|seen| seen.result < end.0)
    }

    /// The first record from `from` on whose id it remembers.
    pub fn first_from(&mut self, from: Offset) -> Option<Offset> {
        let index = self.count_below(from);
        self.seen.get(index).map(|seen| Offset(seen.result))
    }

    /// Appends a record for the group log, with the first ids of the records in `from..end`. Returns where the next begins.
    pub fn save_page(&mut self, from: Offset, end: Offset, out: &mut Vec<u8>) -> Offset {
        let first = self.count_below(from);
        let last = self.count_below(end).clamp(first, first + PAGE_IDS);
        let next = self.seen.get(last).map_or(end, |seen| end.min(Offset(seen.result)));
        out.extend_from_slice(&[RECORD_VERSION, IDS]);
        out.extend_from_slice(&next.0.to_le_bytes());
        for seen in self.marks.losses().chain(self.seen.range(first..last).copied()) {
            out.extend_from_slice(&seen.encode());
        }
        next
    }

    /// Drops the ids of the records below `end`, because the group log has them.
    pub fn forget_saved(&mut self, end: Offset) {
        let count = self.count_below(end);
        self.first += count as u64;
        if let Some(newest_ms) = self.seen.drain(..count).map(|seen| seen.at_ms).max() {
            self.marks.widen_gap(Gap { end, newest_ms });
        }
    }

    /// Adds the ids and marks of another window of the same shard's records.
    pub fn merge(&mut self, mut other: IdWindow) {
        if other.len() > self.len() {
            std::mem::swap(self, &mut other);
        }
        self.add_all(other.marks.all().chain(other.seen.iter().copied()), Order::Offset);
    }
}
