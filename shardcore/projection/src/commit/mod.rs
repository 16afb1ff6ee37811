//! The commit state projection: the keys and values that atomic commits have put. Sans-io.
//! Scope: one [`StateCore`] per shard of a durable stream that has commits, on the core that owns it.
//! Owns: for each key the record that has its value, values held in memory, commits in flight.
//! Invariants: a commit changes all of its keys or none, and its offset is the version of each; a value whose record
//! has left the log is absent; the settled state is the same whether it was claimed here or replayed (`tests.rs`).
//! Not here: the event (an ordinary record, see [`record::event_of`]); expected offsets and producer sequence numbers
//! (both in `shard`, where a commit's digest is that of its record).

pub mod kept;
pub mod record;
mod snapshot;
pub mod spans;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;
use felix_logstore::record::Batch;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use crate::cache::values::{VALUE_OVERHEAD_BYTES, ValueId, Values};
use crate::keys::{KEY_OVERHEAD_BYTES, KEYS_MAX, KeyTable, Slot};
use crate::record::{BadRecord, RecordFault};
use crate::snapshot::Saved;
use kept::{KeptRecord, Search, values_of};
use record::CommitRecord;

/// Memory per key in addition to its bytes.
pub const ENTRY_BYTES: usize = KEY_OVERHEAD_BYTES + size_of::<Entry>();
/// Slots checked on each commit for keys that retention has removed.
const SWEEP_PER_COMMIT: u32 = 8;

/// The location of a key's value.
#[derive(Debug, Clone, Copy)]
struct Entry {
    at: Offset,
    /// The offset of the commit that put the value. It is below `at` if a kept record has the value.
    version: Offset,
    /// What the value takes in that kept record, or 0.
    kept_bytes: u32,
    held: ValueId,
}

impl Entry {
    /// A value in the commit at `at`.
    fn committed(at: Offset) -> Entry {
        Entry { at, version: at, kept_bytes: 0, held: ValueId::NONE }
    }
}

/// The result of a get. `as_of` is the last commit that the result reflects.
#[derive(Debug, PartialEq, Eq)]
pub enum Found<'a> {
    Absent {
        as_of: Option<Offset>,
    },
    Here {
        value: &'a Bytes,
        version: Offset,
        as_of: Option<Offset>,
    },
    /// Read the record at `at` and pass it to [`StateCore::read_back`]. If the log no longer has it, look again.
    InLog {
        at: Offset,
        version: Offset,
        as_of: Option<Offset>,
    },
}

/// The commit state of one stream shard: an index from each key to the commit that put its value.
///
/// Memory: a key costs its bytes and [`ENTRY_BYTES`]; values in memory are bounded by `hot_bytes_max`; commits in flight
/// are bounded by the log.
#[derive(Debug)]
pub struct StateCore {
    hot_bytes_max: usize,
    table: KeyTable<Entry>,
    values: Values,
    claimed: VecDeque<(Offset, Bytes)>,
    settled_end: Offset,
    log_start: Offset,
    newest: Option<Offset>,
    sweep_at: u32,
    saved: Saved,
    kept_bytes: u64,
    search: Option<Search>,
}

impl StateCore {
    /// An empty state for a log that starts at `start`.
    pub fn new(hot_bytes_max: usize, start: Offset) -> StateCore {
        StateCore {
            hot_bytes_max,
            table: KeyTable::new(),
            values: Values::default(),
            claimed: VecDeque::new(),
            settled_end: start,
            log_start: start,
            newest: None,
            sweep_at: 0,
            saved: Saved::default(),
            kept_bytes: 0,
            search: None,
        }
    }

    /// The number of keys, including those that retention has removed but that are not yet swept.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Whether it has applied any commit.
    pub fn has_commits(&self) -> bool {
        self.newest.is_some()
    }

    /// Records that every commit below `end` has been applied.
    pub fn reach(&mut self, end: Offset) {
        self.settled_end = self.settled_end.max(end);
    }

    /// Bytes of memory that keys and values take.
    pub fn memory_bytes(&self) -> usize {
        self.table.len() * ENTRY_BYTES + self.table.key_bytes() + self.values.bytes()
    }

    /// Whether there is room to claim a commit with this many changes.
    pub fn has_room(&self, changes: usize) -> bool {
        self.table.len().saturating_add(changes) < KEYS_MAX
    }

    /// Records that the commit encoded as `payload` has the offset `at`. Reads see it once it is settled.
    ///
    /// # Panics
    /// If offsets do not increase.
    pub fn claimed(&mut self, payload: Bytes, at: Offset) {
        let end = self.claimed.back().map_or(self.settled_end, |(last, _)| Offset(last.0 + 1));
        assert!(at >= end, "commits are claimed in offset order");
        self.claimed.push_back((at, payload));
    }

    /// Settles every commit below `end`.
    ///
    /// # Errors
    /// A claimed payload is not a commit. This is the caller's bug, and none of that payload is applied.
    pub fn settle(&mut self, end: Offset) -> Result<(), BadRecord> {
        while let Some((at, payload)) = self.claimed.pop_front_if(|(at, _)| *at < end) {
            self.apply(&payload, at)?;
        }
        self.settled_end = self.settled_end.max(end);
        Ok(())
    }

    /// Drops the unsettled commits, whose outcome is unknown, when the log fails or leaves. Returns how many there
    /// were.
    pub fn stop(&mut self) -> usize {
        std::mem::take(&mut self.claimed).len()
    }

    /// Applies a batch from the log. Batches must come in offset order, with no claims in between.
    ///
    /// # Errors
    /// The first record that cannot be decoded. The records before it were applied.
    pub fn replay(&mut self, batch: &Batch) -> Result<(), BadRecord> {
        if batch.head().kind.has_state() {
            let known_end = self.settled_end;
            for record in batch.records().filter(|record| record.offset >= known_end) {
                self.apply(&record.payload, record.offset)?;
            }
        }
        self.settled_end = self.settled_end.max(batch.head().end());
        Ok(())
    }

    fn apply(&mut self, payload: &[u8], at: Offset) -> Result<(), BadRecord> {
        let bad = |fault| BadRecord { offset: at, fault };
        if KeptRecord::matches(payload) {
            return KeptRecord::decode(payload).map(|record| self.apply_kept(&record, at)).map_err(bad);
        }
        let commit = CommitRecord::decode(payload).map_err(bad)?;
        let taken = if planted::is(Defect::CommitHalf) { 1 } else { usize::MAX };
        for change in commit.changes.iter().take(taken) {
            let known = self.table.find(change.key());
            match (change.value(), known) {
                (None, Some(slot)) => self.forget(slot),
                (None, None) => {}
                (Some(value), known) => {
                    known.into_iter().for_each(|slot| self.forget(slot));
                    let slot = self.table.insert(change.key().into(), Entry::committed(at));
                    self.hold(slot, value);
                }
            }
        }
        self.newest = Some(at);
        self.sweep(SWEEP_PER_COMMIT);
        Ok(())
    }

    /// Looks up a key's settled value. Allocates nothing.
    pub fn get(&mut self, key: &[u8]) -> Found<'_> {
        let as_of = self.newest;
        let Some(slot) = self.table.find(key) else { return Found::Absent { as_of } };
        let Entry { at, version, held, .. } = *self.table.value(slot);
        if at < self.log_start {
            self.forget(slot);
            return Found::Absent { as_of };
        }
        match self.values.read(held) {
            Some(value) => Found::Here { value, version, as_of },
            None => Found::InLog { at, version, as_of },
        }
    }

    /// Takes the record that [`Found::InLog`] named and returns the key's value. Keeps the value in memory if it is
    /// still the current one.
    ///
    /// # Errors
    /// The record has no value for `key`.
    pub fn read_back(&mut self, key: &[u8], at: Offset, payload: &Bytes) -> Result<Bytes, BadRecord> {
        let bad = |fault| BadRecord { offset: at, fault };
        let found = values_of(payload, at).map_err(bad)?.into_iter().find(|found| found.key == key);
        let value = found.ok_or(bad(RecordFault::Malformed("a commit without the key")))?.value;
        if let Some(slot) = self.table.find(key).filter(|slot| self.table.value(*slot).at == at) {
            self.hold(slot, value);
        }
        Ok(payload.slice_ref(value))
    }

    /// Records that the log now starts at `start`: values that only records below it have are gone.
    pub fn log_starts(&mut self, start: Offset) {
        self.log_start = self.log_start.max(start);
    }

    /// Checks `slots` keys and removes those whose record has left the log.
    pub fn sweep(&mut self, slots: u32) {
        for _ in 0..slots.min(self.table.slots()) {
            if self.sweep_at >= self.table.slots() {
                self.sweep_at = 0;
            }
            let gone = self.table.at(self.sweep_at).is_some_and(|(_, entry)| entry.at < self.log_start);
            if let Some(slot) = self.table.slot_at(self.sweep_at).filter(|_| gone) {
                self.forget(slot);
            }
            self.sweep_at += 1;
        }
    }

    fn forget(&mut self, slot: Slot) {
        let (_, entry) = self.table.remove(slot);
        self.values.remove(entry.held);
        self.kept_bytes -= u64::from(entry.kept_bytes);
    }

    /// Adds a key, or moves its value.
    fn set(&mut self, key: &[u8], entry: Entry) {
        self.kept_bytes += u64::from(entry.kept_bytes);
        if let (_, Some(old)) = self.table.put(key, entry) {
            self.values.remove(old.held);
            self.kept_bytes -= u64::from(old.kept_bytes);
        }
    }

    fn hold(&mut self, slot: Slot, value: &[u8]) {
        let cost = value.len() + VALUE_OVERHEAD_BYTES;
        let held = self.values.peek(self.table.value(slot).held).is_some();
        if held || cost > self.hot_bytes_max {
            return;
        }
        while self.values.bytes() + cost > self.hot_bytes_max {
            let Some(out) = self.values.evict() else { break };
            self.table.value_mut(out).held = ValueId::NONE;
        }
        self.table.value_mut(slot).held = self.values.insert(slot, Bytes::copy_from_slice(value));
    }
}
