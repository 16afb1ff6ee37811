//! The cache projection: maps each key to its newest value. Sans-io.
//! Scope: one [`CacheCore`] per shard of a cache, on the core that owns it; with a log, or in memory only.
//! Owns: the index, the values held in memory, writes that are claimed and not settled, the watches.
//! Invariants: reads see settled writes, and conditions see claimed ones; a version is the offset of the write, which
//! compaction preserves; a value that was deleted, overwritten or seen expired never returns; the settled state is the
//! same whether it was claimed here or replayed from the log (`tests/model.rs`).
//! Not here: claiming offsets and answering (`shard`), reading a value that only the log holds, JSON.

mod claimed;
pub mod compact;
pub mod delivery;
pub mod event;
pub mod expiry;
pub mod interest;
mod marks;
pub mod receipts;
pub mod record;
mod retain;
mod snapshot;
#[cfg(test)]
mod tests;
pub(crate) mod values;
pub mod versions;
pub mod watch;

use std::collections::VecDeque;

use bytes::Bytes;
use felix_logstore::record::{Batch, BatchKind};
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use crate::keys::{KEY_OVERHEAD_BYTES, KEYS_MAX, KeyTable, Slot};
use crate::record::{BadRecord, KEY_BYTES_MAX};
use crate::snapshot::Saved;
pub use claimed::Newest;
use claimed::{Claimed, Pending};
use compact::Compaction;
use expiry::{Clock, Expiry};
use receipts::{Receipt, Receipts};
use record::{CacheRecord, put_len, receipt_of};
use values::{VALUE_OVERHEAD_BYTES, ValueId, Values};
use watch::{WatchId, Watches};

/// Maximum value size in bytes. As base64, a value must fit a 16 MiB JSON response together with its fully escaped key.
pub const VALUE_BYTES_MAX: usize = 11 << 20;
const _: () = assert!(VALUE_BYTES_MAX / 3 * 4 + 6 * KEY_BYTES_MAX + 65_536 < 16 << 20);

/// Memory per key in addition to its bytes: `KEY_OVERHEAD_BYTES` and its entry.
pub const ENTRY_BYTES: usize = KEY_OVERHEAD_BYTES + size_of::<Entry>();
/// Log bytes per record in addition to its payload.
const RECORD_OVERHEAD_BYTES: u64 = 12;
/// Slots checked for expired values on each write, so that they are removed at least as fast as new ones arrive.
const SWEEP_PER_WRITE: u32 = 4;
/// Slots checked by each periodic sweep.
const SWEEP_SLOTS: u32 = 4_096;
/// Interval between periodic sweeps.
const SWEEP_EVERY_MS: u64 = 100;
/// How far the steady clocks of two cores may differ.
const CLOCK_JITTER_MS: u64 = 50;

/// Where a cache stores its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keeping {
    /// In its log, with up to `hot_bytes_max` of recently read values also in memory.
    Logged { hot_bytes_max: usize },
    /// In memory only, with the whole cache limited to `bytes_max`; the least-read values are evicted.
    Memory { bytes_max: usize },
}

/// A key's index entry.
#[derive(Debug, Clone, Copy)]
struct Entry {
    /// Offset of the record that holds the value: the write or its newest copy.
    at: Offset,
    /// Offset of the write.
    version: Offset,
    expiry: Expiry,
    value_len: u32,
    held: ValueId,
}

const _: () = assert!(size_of::<Entry>() == 32, "the cost of a key is stated");

/// The result of a get.
#[derive(Debug, PartialEq, Eq)]
pub enum Found<'a> {
    /// Never written, deleted or expired.
    Absent,
    /// The settled value has expired, but an in-flight write may have been decided while it was live. Reply with the
    /// claimed state once it settles; otherwise a client could see the value gone, and a later response say it was
    /// there.
    Claimed(Newest),
    Here {
        value: &'a Bytes,
        version: Offset,
        expiry: Expiry,
    },
    /// Read the record at `at` and pass it to [`CacheCore::read_back`]. If the log no longer has it, repeat the get.
    InLog {
        at: Offset,
        version: Offset,
        expiry: Expiry,
    },
}

/// The condition under which a write applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Always,
    /// The key has no value.
    Absent,
    /// The value has this version.
    Version(Offset),
    /// The key has a value. Unlike `Always`, a delete with this condition neither returns nor keeps the value.
    Present,
}

felix_wire::peer_layout!(enum Condition { 0 => Always, 1 => Absent, 2 => Version(version), 3 => Present });

/// A write that has been decided but has no offset yet. Append its encoding, then call [`CacheCore::claimed`]. Dropping
/// a draft changes nothing.
#[must_use = "a write that is not claimed never happens"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    key: Box<[u8]>,
    change: Change,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Put { value: Bytes, expiry: Expiry },
    Delete,
    Copy { value: Bytes, expiry: Expiry, version: Offset },
    Receipt { receipt: Box<Receipt>, value: Bytes },
}

impl Draft {
    /// Stores the result of a write, and the value that it removed.
    pub fn receipt(receipt: Receipt, value: Bytes) -> Draft {
        Draft { key: Box::default(), change: Change::Receipt { receipt: Box::new(receipt), value } }
    }

    /// Appends the payload of its record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.record().encode(out);
    }

    /// The length of the encoded payload.
    pub fn encoded_len(&self) -> usize {
        self.record().encoded_len()
    }

    /// The key, and the value of a put.
    pub fn into_parts(self) -> (Box<[u8]>, Option<Bytes>) {
        let value = match self.change {
            Change::Put { value, .. } | Change::Copy { value, .. } => Some(value),
            Change::Delete | Change::Receipt { .. } => None,
        };
        (self.key, value)
    }

    fn record(&self) -> CacheRecord<'_> {
        let key = &*self.key;
        match &self.change {
            Change::Put { value, expiry } => CacheRecord::Put { key, value, expiry: *expiry },
            Change::Delete => CacheRecord::Delete { key },
            Change::Receipt { receipt, value } => CacheRecord::Receipt { receipt: **receipt, value },
            Change::Copy { value, expiry, version } => {
                CacheRecord::Copy { key, value, expiry: *expiry, version: *version }
            }
        }
    }
}

/// A failed condition. Report it only once the settled end reaches `after`, because the write that contradicts it may
/// not be settled yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unmet {
    /// The key's current version, if it has a value.
    pub version: Option<Offset>,
    pub after: Offset,
}

/// What to do with a put.
#[derive(Debug, PartialEq, Eq)]
pub enum Put {
    Append(Draft),
    Unmet(Unmet),
}

/// What to do with a delete.
#[derive(Debug, PartialEq, Eq)]
pub enum Delete {
    /// Append the draft. `removed` is the deleted value, if the client requested it.
    Append {
        draft: Draft,
        removed: Option<Bytes>,
    },
    /// There is no value; nothing is appended. Reply when the settled end has reached `after`.
    Absent {
        after: Offset,
    },
    Unmet(Unmet),
    /// The value to delete is only in the log: read it, then retry with it.
    Read {
        at: Offset,
        version: Offset,
    },
}

/// Why a write is rejected, regardless of its condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WriteRefused {
    #[error("a key must be at most {KEY_BYTES_MAX} bytes")]
    KeyTooLong,
    #[error("a value in this cache must be at most {bytes_max} bytes")]
    ValueTooLarge { bytes_max: usize },
    #[error("the shard has reached its key limit")]
    TooManyKeys,
    #[error("no memory for new keys; delete keys or raise key_memory_percent")]
    NoRoomForKeys,
}

/// The state of one cache shard: its index, values in memory, in-flight writes and watches.
///
/// Memory: a key costs its bytes and [`ENTRY_BYTES`]; values in memory are bounded by [`Keeping`]; writes in flight are
/// bounded by the log, watches by [`watch::WatchLimits`]. `get` allocates nothing.
#[derive(Debug)]
pub struct CacheCore {
    keeping: Keeping,
    table: KeyTable<Entry>,
    values: Values,
    claimed: Claimed,
    pub receipts: Receipts,
    watches: Watches,
    /// The watches whose current values are being collected.
    collecting: VecDeque<WatchId>,
    saved: Saved,
    compaction: Compaction,
    clock: Clock,
    /// Every write below this offset is settled and in the table.
    settled_end: Offset,
    /// The log's first offset; live values from before it survive as copies.
    log_start: Offset,
    /// Bytes of the log that hold values.
    live_bytes: u64,
    /// The number of keys whose value has an expiry.
    expiring: usize,
    sweep_at: u32,
    swept_ms: u64,
    /// The number of values evicted to free memory.
    #[cfg(test)]
    evicted: u64,
    /// There is no memory for another key.
    keys_full: bool,
}

impl CacheCore {
    /// An empty cache whose first offset is `start`.
    pub fn new(keeping: Keeping, start: Offset) -> CacheCore {
        CacheCore {
            keeping,
            table: KeyTable::new(),
            values: Values::default(),
            claimed: Claimed::new(start),
            receipts: Receipts::default(),
            watches: Watches::new(matches!(keeping, Keeping::Memory { .. }), start),
            collecting: VecDeque::new(),
            saved: Saved::default(),
            compaction: Compaction::default(),
            clock: Clock::default(),
            settled_end: start,
            log_start: start,
            live_bytes: 0,
            expiring: 0,
            sweep_at: 0,
            swept_ms: 0,
            #[cfg(test)]
            evicted: 0,
            keys_full: false,
        }
    }

    /// Sets the memory limit. Any excess is evicted when the next value is stored.
    pub fn set_bytes_max(&mut self, bytes: usize) {
        match &mut self.keeping {
            Keeping::Logged { hot_bytes_max } => *hot_bytes_max = bytes,
            Keeping::Memory { bytes_max } => *bytes_max = bytes,
        }
    }

    /// Sets whether puts of new keys are rejected.
    pub fn set_keys_full(&mut self, full: bool) {
        self.keys_full = full;
    }

    /// Every write below this offset is settled.
    pub fn settled_end(&self) -> Offset {
        self.settled_end
    }

    /// Every write has an offset below this one.
    pub fn claimed_end(&self) -> Offset {
        self.claimed.end()
    }

    /// The number of keys with a value, including expired ones not yet removed.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Bytes of the log that hold values.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Memory used by keys, excluding their values and in-flight writes.
    pub fn keys_memory_bytes(&self) -> usize {
        self.table.len() * ENTRY_BYTES + self.table.key_bytes()
    }

    /// Memory used by keys and values, excluding in-flight writes and watches.
    pub fn memory_bytes(&self) -> usize {
        self.keys_memory_bytes() + self.values.bytes()
    }

    /// The number of key slots, including free ones; [`Self::key_at`] reads them.
    pub fn slots(&self) -> u32 {
        self.table.slots()
    }

    /// The key in `slot` and its version, if it has a live value. A key keeps its slot while it has a value.
    pub fn key_at(&self, slot: u32, now_ms: u64) -> Option<(&[u8], Offset)> {
        let (key, entry) = self.table.at(slot)?;
        (!entry.expiry.is_past(now_ms.max(self.clock.last()))).then_some((key, entry.version))
    }

    /// Looks up a key's settled value. Allocates nothing.
    pub fn get(&mut self, key: &[u8], now_ms: u64) -> Found<'_> {
        let now_ms = self.advance(now_ms);
        let Some(slot) = self.table.find(key) else { return Found::Absent };
        let Entry { at, version, expiry, held, .. } = *self.table.value(slot);
        if expiry.is_past(now_ms) {
            if let Some(newest) = self.claimed.newest(key, now_ms) {
                return Found::Claimed(newest);
            }
            self.forget(slot);
            return Found::Absent;
        }
        match self.values.read(held) {
            Some(value) => Found::Here { value, version, expiry },
            None => Found::InLog { at, version, expiry },
        }
    }

    /// Takes the record that [`Found::InLog`] or [`Delete::Read`] named and returns its value. Keeps the value in
    /// memory if it is still the key's current one.
    ///
    /// # Errors
    /// The record does not hold a value of `key`.
    pub fn read_back(&mut self, key: &[u8], at: Offset, payload: &Bytes) -> Result<Bytes, BadRecord> {
        let bad = |fault| BadRecord { offset: at, fault };
        let value = match CacheRecord::decode(payload).map_err(bad)? {
            CacheRecord::Put { key: found, value, .. } | CacheRecord::Copy { key: found, value, .. }
                if found == key =>
            {
                payload.slice_ref(value)
            }
            CacheRecord::Receipt { value, .. } => payload.slice_ref(value),
            _ => {
                return Err(bad(crate::record::RecordFault::Malformed("the value of another key")));
            }
        };
        if let Some(slot) = self.table.find(key).filter(|slot| self.table.value(*slot).at == at) {
            self.hold(slot, value.len(), || Bytes::copy_from_slice(&value));
        }
        Ok(value)
    }

    /// Decides a put. `value` must have its own allocation, so that keeping it pins no larger buffer.
    ///
    /// # Errors
    /// The key or value exceeds a limit, regardless of the condition.
    pub fn put(
        &mut self,
        key: impl AsRef<[u8]> + Into<Vec<u8>>,
        value: Bytes,
        expiry: Expiry,
        condition: Condition,
        now_ms: u64,
    ) -> Result<Put, WriteRefused> {
        self.check_size(key.as_ref(), value.len())?;
        if self.keys_full && self.table.find(key.as_ref()).is_none() && !self.claimed.has(key.as_ref()) {
            return Err(WriteRefused::NoRoomForKeys);
        }
        self.advance(now_ms);
        // An unconditional put needs no lookup.
        if condition != Condition::Always
            && let Some(unmet) = self.newest(key.as_ref(), now_ms).unmet(condition)
        {
            return Ok(Put::Unmet(unmet));
        }
        let key = key.into().into_boxed_slice();
        Ok(Put::Append(Draft { key, change: Change::Put { value, expiry } }))
    }

    /// Decides a delete. If `wanted`, the response includes the value; `known` is a version and value already read for
    /// that purpose.
    ///
    /// # Errors
    /// `KeyTooLong`.
    pub fn delete(
        &mut self,
        key: &[u8],
        condition: Condition,
        (wanted, known): (bool, Option<(Offset, Bytes)>),
        now_ms: u64,
    ) -> Result<Delete, WriteRefused> {
        self.check_size(key, 0)?;
        let newest = self.newest(key, now_ms);
        if let Some(unmet) = newest.unmet(condition) {
            return Ok(Delete::Unmet(unmet));
        }
        let Newest { version: Some(version), value, at, .. } = newest else {
            return Ok(Delete::Absent { after: newest.after });
        };
        let known = known.filter(|(of, _)| *of == version).map(|(_, value)| value);
        match value.or(known) {
            None if wanted => Ok(Delete::Read { at, version }),
            value => Ok(Delete::Append {
                draft: Draft { key: key.into(), change: Change::Delete },
                removed: value.filter(|_| wanted),
            }),
        }
    }

    /// Records that `draft` has the offset `at`. Conditions see it at once, and reads see it once it is settled.
    ///
    /// # Panics
    /// If offsets do not increase.
    pub fn claimed(&mut self, draft: Draft, at: Offset) {
        if let Change::Receipt { receipt, .. } = &draft.change {
            self.receipts.insert(Receipt { at, ..**receipt });
        }
        self.claimed.push(draft, at);
    }

    /// Claims and settles a draft of an in-memory cache in one step. Returns its offset.
    ///
    /// # Panics
    /// When the cache has a log.
    pub fn apply(&mut self, draft: Draft, now_ms: u64) -> Offset {
        assert!(matches!(self.keeping, Keeping::Memory { .. }), "a log gives the offsets of its cache");
        self.advance(now_ms);
        let at = self.claimed.end();
        self.settle_one(at, draft);
        self.settled_to(Offset(at.0 + 1));
        at
    }

    /// A fast path for [`Self::put`] followed by [`Self::apply`], for an in-memory cache without watches. Returns false
    /// and changes nothing for any other cache, or if the value is rejected. `value` must return a value with its own
    /// allocation.
    pub fn put_at_once(
        &mut self,
        key: &[u8],
        (len, value): (usize, impl FnOnce() -> Bytes),
        expiry: Expiry,
        now_ms: u64,
    ) -> bool {
        let in_memory = matches!(self.keeping, Keeping::Memory { .. });
        if !in_memory || !self.watches.is_empty() || self.check_size(key, len).is_err() {
            return false;
        }
        self.advance(now_ms);
        let at = self.claimed.end();
        self.store(key, Entry::new(at, at, expiry, len), value);
        self.sweep_slots(SWEEP_PER_WRITE);
        self.settled_to(Offset(at.0 + 1));
        true
    }

    /// Settles every write below `end`: it becomes readable, and watches are notified.
    pub fn settle(&mut self, end: Offset, now_ms: u64) {
        self.advance(now_ms);
        while let Some(Pending { at, draft }) = self.claimed.pop_below(end) {
            self.settle_one(at, draft);
        }
        self.settled_to(end);
    }

    fn settle_one(&mut self, at: Offset, draft: Draft) {
        let Draft { key, change } = draft;
        match change {
            Change::Put { value, expiry } => {
                if self.watches.has_behind()
                    && let Some(slot) = self.table.find(&key)
                {
                    self.before_change(slot);
                }
                self.watches.notify(&key, Some(&value), at, expiry);
                self.store(key, Entry::new(at, at, expiry, value.len()), || value);
            }
            Change::Delete => {
                self.watches.notify(&key, None, at, Expiry::NEVER);
                if let Some(slot) = self.table.find(&key) {
                    self.forget(slot);
                }
            }
            Change::Copy { version, .. } => self.moved(&key, version, at),
            Change::Receipt { .. } => {}
        }
        self.sweep_slots(SWEEP_PER_WRITE);
    }

    fn settled_to(&mut self, end: Offset) {
        self.settled_end = self.settled_end.max(end);
        self.claimed.reach(self.settled_end);
        self.watches.settled(self.settled_end);
    }

    /// Drops the unsettled writes, whose outcome is unknown, when the log fails or leaves. Returns how many there were.
    pub fn stop(&mut self) -> usize {
        self.claimed.clear()
    }

    /// Applies a batch from the log. Batches must come in offset order, with no claims in between.
    ///
    /// # Errors
    /// The first record that cannot be decoded. The records before it were applied.
    pub fn replay(&mut self, batch: &Batch) -> Result<(), BadRecord> {
        let head = batch.head();
        if head.kind == BatchKind::Data {
            self.advance(head.timestamp_ms);
            let known_end = self.settled_end;
            for record in batch.record_refs().filter(|record| record.offset >= known_end) {
                let found = CacheRecord::decode(record.payload)
                    .map_err(|fault| BadRecord { offset: record.offset, fault })?;
                self.replay_record(found, record.offset);
                if let Some(receipt) = receipt_of(record.payload, record.offset, record.timestamp_ms)
                    && !planted::is(Defect::WriteTagsForgotten)
                {
                    self.receipts.insert(receipt);
                }
            }
        }
        self.settled_end = self.settled_end.max(head.end());
        self.claimed.reach(self.settled_end);
        self.watches.settled(self.settled_end);
        Ok(())
    }

    fn replay_record(&mut self, record: CacheRecord<'_>, at: Offset) {
        let (key, value, entry) = match record {
            CacheRecord::Receipt { receipt, .. } => return self.receipts.insert(Receipt { at, ..receipt }),
            CacheRecord::Put { key, value, expiry } => {
                let forgotten = planted::is(Defect::TtlForgotten);
                let expiry = if forgotten { Expiry::NEVER } else { expiry };
                (key, value, Entry::new(at, at, expiry, value.len()))
            }
            CacheRecord::Copy { key, value, expiry, version } => {
                (key, value, Entry::new(at, version, expiry, value.len()))
            }
            CacheRecord::Delete { key } => {
                if let Some(slot) = self.table.find(key).filter(|_| !planted::is(Defect::DeleteForgotten)) {
                    self.forget(slot);
                }
                return;
            }
        };
        let (slot, old) = self.store_entry(key, entry);
        self.values.remove(old);
        // Keep values while there is room but evict none: most replayed values are overwritten later.
        let room = match self.keeping {
            Keeping::Logged { hot_bytes_max } => hot_bytes_max,
            Keeping::Memory { bytes_max } => bytes_max,
        };
        if self.values.bytes() + value.len() + VALUE_OVERHEAD_BYTES <= room {
            self.hold(slot, value.len(), || Bytes::copy_from_slice(value));
        }
        self.sweep_slots(SWEEP_PER_WRITE);
    }

    /// When [`Self::sweep`] is next due, in milliseconds since 1970; `None` if no value has an expiry.
    pub fn next_sweep_ms(&self) -> Option<u64> {
        (self.expiring > 0).then(|| self.swept_ms.saturating_add(SWEEP_EVERY_MS))
    }

    /// Checks some keys and removes the expired ones.
    pub fn sweep(&mut self, now_ms: u64) {
        self.swept_ms = self.advance(now_ms);
        self.sweep_slots(SWEEP_SLOTS);
    }

    /// Moves the cache's clock to `now_ms` and returns its time.
    ///
    /// Steady time never steps back, but a log from an older release or another host may hold future timestamps.
    /// Staying at such a time would expire every new value, so the cache drops what had expired by then and rewinds.
    #[inline]
    fn advance(&mut self, now_ms: u64) -> u64 {
        if self.clock.last().saturating_sub(now_ms) > CLOCK_JITTER_MS && self.claimed.len() == 0 {
            self.sweep_slots(u32::MAX);
            self.clock = Clock::default();
        }
        self.clock.at(now_ms)
    }

    fn sweep_slots(&mut self, slots: u32) {
        if self.expiring == 0 {
            return;
        }
        let now_ms = self.clock.last();
        for _ in 0..slots.min(self.table.slots()) {
            if self.sweep_at >= self.table.slots() {
                self.sweep_at = 0;
            }
            let past = self
                .table
                .at(self.sweep_at)
                .is_some_and(|(key, entry)| entry.expiry.is_past(now_ms) && !self.claimed.has(key));
            if let Some(slot) = self.table.slot_at(self.sweep_at).filter(|_| past) {
                self.forget(slot);
            }
            self.sweep_at += 1;
        }
    }

    fn check_size(&self, key: &[u8], value_len: usize) -> Result<(), WriteRefused> {
        if key.len() > KEY_BYTES_MAX {
            return Err(WriteRefused::KeyTooLong);
        }
        let overhead = ENTRY_BYTES + key.len() + VALUE_OVERHEAD_BYTES;
        let bytes_max = match self.keeping {
            Keeping::Logged { .. } => VALUE_BYTES_MAX,
            Keeping::Memory { bytes_max } => VALUE_BYTES_MAX.min(bytes_max.saturating_sub(overhead)),
        };
        if value_len > bytes_max {
            return Err(WriteRefused::ValueTooLarge { bytes_max });
        }
        // Each in-flight write may add a key.
        if self.table.len() + self.claimed.len() >= KEYS_MAX {
            return Err(WriteRefused::TooManyKeys);
        }
        Ok(())
    }

    /// The newest claimed or settled state of a key.
    fn newest(&mut self, key: &[u8], now_ms: u64) -> Newest {
        let now_ms = self.advance(now_ms);
        if let Some(newest) = self.claimed.newest(key, now_ms) {
            return newest;
        }
        let entry = self.table.find(key).map(|slot| *self.table.value(slot));
        match entry.filter(|entry| !entry.expiry.is_past(now_ms)) {
            None => Newest::absent(Offset(0)),
            Some(entry) => Newest {
                version: Some(entry.version),
                value: self.values.peek(entry.held).cloned(),
                at: entry.at,
                after: Offset(0),
            },
        }
    }

    /// Stores an entry and its value. `value` must return a value with its own allocation.
    fn store<K: AsRef<[u8]> + Into<Box<[u8]>>>(
        &mut self,
        key: K,
        entry: Entry,
        value: impl FnOnce() -> Bytes,
    ) {
        let len = entry.value_len as usize;
        let (slot, old) = self.store_entry(key, entry);
        // A value of the same length reuses the old value's slot.
        if self.values.peek(old).is_some_and(|old| old.len() == len) {
            self.values.replace(old, value());
            self.table.value_mut(slot).held = old;
        } else {
            self.values.remove(old);
            self.hold(slot, len, value);
        }
    }

    /// Stores an entry, replacing any previous one. Returns its slot and the previous value, which no key refers to
    /// now.
    fn store_entry<K: AsRef<[u8]> + Into<Box<[u8]>>>(&mut self, key: K, entry: Entry) -> (Slot, ValueId) {
        let key_len = key.as_ref().len();
        self.live_bytes += live_len(key_len, entry.value_len);
        self.expiring += usize::from(entry.expiry != Expiry::NEVER);
        let (slot, old) = self.table.put(key, entry);
        let Some(old) = old else { return (slot, ValueId::NONE) };
        self.live_bytes -= live_len(key_len, old.value_len);
        self.expiring -= usize::from(old.expiry != Expiry::NEVER);
        (slot, old.held)
    }

    fn moved(&mut self, key: &[u8], version: Offset, at: Offset) {
        if let Some(slot) = self.table.find(key).filter(|slot| self.table.value(*slot).version == version) {
            let from = std::mem::replace(&mut self.table.value_mut(slot).at, at);
            self.watches.moved(key, from, at);
        }
    }

    fn forget(&mut self, slot: Slot) {
        if self.watches.has_behind() {
            self.before_change(slot);
        }
        let (key, entry) = self.table.remove(slot);
        self.values.remove(entry.held);
        self.live_bytes -= live_len(key.len(), entry.value_len);
        self.expiring -= usize::from(entry.expiry != Expiry::NEVER);
    }

    /// Keeps a key's value in memory. Evicts the least-read values first, so the new value is never the one evicted.
    /// `value` must return a value with its own allocation.
    fn hold(&mut self, slot: Slot, len: usize, value: impl FnOnce() -> Bytes) {
        if self.values.peek(self.table.value(slot).held).is_some() {
            return;
        }
        let cost = len + VALUE_OVERHEAD_BYTES;
        match self.keeping {
            Keeping::Logged { hot_bytes_max } if cost > hot_bytes_max => return,
            Keeping::Logged { hot_bytes_max: max } | Keeping::Memory { bytes_max: max } => {
                self.evict_to(max.saturating_sub(cost));
            }
        }
        self.table.value_mut(slot).held = self.values.insert(slot, value());
    }

    /// The memory that eviction can free: the values, and in an in-memory cache also their keys.
    #[inline]
    pub fn evictable_bytes(&self) -> usize {
        match self.keeping {
            Keeping::Logged { .. } => self.values.bytes(),
            Keeping::Memory { .. } => self.memory_bytes(),
        }
    }

    /// Evicts the least-read values until [`Self::evictable_bytes`] is at most `bytes`.
    pub fn evict_to(&mut self, bytes: usize) {
        while self.evictable_bytes() > bytes {
            if let Keeping::Logged { .. } = self.keeping {
                let Some(out) = self.values.evict() else { break };
                self.table.value_mut(out).held = ValueId::NONE;
            } else {
                let Some(out) = self.values.least_read() else { break };
                self.forget(out);
                #[cfg(test)]
                {
                    self.evicted += 1;
                }
            }
        }
    }
}

impl Entry {
    fn new(at: Offset, version: Offset, expiry: Expiry, value_len: usize) -> Entry {
        // A record has at most 16 MiB.
        Entry { at, version, expiry, value_len: value_len as u32, held: ValueId::NONE }
    }
}

/// Bytes that a value takes in the log.
fn live_len(key: usize, value: u32) -> u64 {
    put_len(key, value as usize) as u64 + RECORD_OVERHEAD_BYTES
}
