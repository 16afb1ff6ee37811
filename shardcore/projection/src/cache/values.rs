//! Values held in memory, bounded by bytes. Scope: one per cache shard.
//! Owns: the values and their eviction order (SIEVE: oldest first, unless read since the hand last passed).
//! Invariants: `bytes` is the total cost of the values; one eviction checks at most `EVICT_STEPS_MAX` values.
//! Not here: which key has a value (`super`), and what happens to a key whose value is evicted.

use bytes::Bytes;
use slab::Slab;

use crate::keys::Slot;

/// Memory per value in addition to its bytes: its list entry, handle and allocation.
pub(crate) const VALUE_OVERHEAD_BYTES: usize = 96;
/// How many recently read values one eviction may skip; the next value is evicted even if it was read.
const EVICT_STEPS_MAX: usize = 64;

/// The handle of a value in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueId(u32);

impl ValueId {
    /// No value.
    pub(crate) const NONE: ValueId = ValueId(u32::MAX);
}

#[derive(Debug)]
struct Held {
    bytes: Bytes,
    owner: Slot,
    read: bool,
    newer: u32,
    older: u32,
}

const END: u32 = u32::MAX;

/// The values that a shard holds in memory, in eviction order.
#[derive(Debug)]
pub(crate) struct Values {
    held: Slab<Held>,
    newest: u32,
    oldest: u32,
    /// Where the next eviction starts; `END` means the oldest value.
    hand: u32,
    bytes: usize,
}

impl Default for Values {
    fn default() -> Values {
        Values { held: Slab::new(), newest: END, oldest: END, hand: END, bytes: 0 }
    }
}

impl Values {
    /// The memory that the values use, including overhead.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a value. It must have its own allocation, so that it pins no more than its length.
    pub(crate) fn insert(&mut self, owner: Slot, bytes: Bytes) -> ValueId {
        self.bytes += bytes.len() + VALUE_OVERHEAD_BYTES;
        let id = self.held.insert(Held { bytes, owner, read: false, newer: END, older: self.newest }) as u32;
        match self.newest {
            END => self.oldest = id,
            newest => self.held[newest as usize].newer = id,
        }
        self.newest = id;
        ValueId(id)
    }

    /// Returns a value and marks it as read.
    pub(crate) fn read(&mut self, id: ValueId) -> Option<&Bytes> {
        let held = self.held.get_mut(id.0 as usize)?;
        held.read = true;
        Some(&held.bytes)
    }

    /// Returns a value without marking it as read.
    pub(crate) fn peek(&self, id: ValueId) -> Option<&Bytes> {
        self.held.get(id.0 as usize).map(|held| &held.bytes)
    }

    /// Replaces a value with another of the same length and marks it as read. Does nothing if `id` has no value.
    pub(crate) fn replace(&mut self, id: ValueId, bytes: Bytes) {
        if let Some(held) = self.held.get_mut(id.0 as usize) {
            debug_assert_eq!(held.bytes.len(), bytes.len());
            held.bytes = bytes;
            held.read = true;
        }
    }

    /// Removes a value, if present.
    pub(crate) fn remove(&mut self, id: ValueId) {
        if id == ValueId::NONE || !self.held.contains(id.0 as usize) {
            return;
        }
        let held = self.held.remove(id.0 as usize);
        self.bytes -= held.bytes.len() + VALUE_OVERHEAD_BYTES;
        if self.hand == id.0 {
            self.hand = held.newer;
        }
        match held.newer {
            END => self.newest = held.older,
            newer => self.held[newer as usize].older = held.older,
        }
        match held.older {
            END => self.oldest = held.newer,
            older => self.held[older as usize].newer = held.newer,
        }
    }

    /// Evicts one value and returns the slot of its key.
    pub(crate) fn evict(&mut self) -> Option<Slot> {
        let owner = self.least_read()?;
        self.remove(ValueId(self.hand));
        Some(owner)
    }

    /// The key whose value is to be evicted next.
    pub(crate) fn least_read(&mut self) -> Option<Slot> {
        let mut at = if self.hand == END { self.oldest } else { self.hand };
        for _ in 0..EVICT_STEPS_MAX {
            let held = self.held.get_mut(at as usize)?;
            if !held.read {
                break;
            }
            held.read = false;
            at = if held.newer == END { self.oldest } else { held.newer };
        }
        let owner = self.held.get(at as usize)?.owner;
        self.hand = at;
        Some(owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::KeyTable;

    fn slots(count: u8) -> Vec<Slot> {
        let mut table = KeyTable::new();
        (0..count).map(|number| table.insert(Box::new([number]), ())).collect()
    }

    #[test]
    fn what_was_read_stays_and_what_came_first_goes() {
        let (owners, mut values) = (slots(4), Values::default());
        let ids: Vec<ValueId> =
            owners.iter().map(|owner| values.insert(*owner, Bytes::from_static(b"value"))).collect();
        assert_eq!(values.bytes(), 4 * (5 + VALUE_OVERHEAD_BYTES));
        values.read(ids[0]);
        values.read(ids[2]);
        let order: Vec<Slot> = std::iter::from_fn(|| values.evict()).collect();
        assert_eq!(order, [owners[1], owners[3], owners[0], owners[2]]);
        assert_eq!((values.bytes(), values.held.len()), (0, 0));
    }

    #[test]
    fn a_value_that_was_written_again_stays_as_one_that_was_read() {
        let (owners, mut values) = (slots(2), Values::default());
        let first = values.insert(owners[0], Bytes::from_static(b"one"));
        values.insert(owners[1], Bytes::from_static(b"two"));
        let bytes = values.bytes();
        values.replace(first, Bytes::from_static(b"six"));
        assert_eq!((values.peek(first), values.bytes()), (Some(&Bytes::from_static(b"six")), bytes));
        assert_eq!((values.evict(), values.evict()), (Some(owners[1]), Some(owners[0])));
        values.replace(first, Bytes::new());
        assert!(values.held.is_empty(), "there is none to replace");
    }

    #[test]
    fn values_leave_from_any_place_and_an_eviction_ends_though_all_were_read() {
        let (owners, mut values) = (slots(200), Values::default());
        let ids: Vec<ValueId> = owners.iter().map(|owner| values.insert(*owner, Bytes::new())).collect();
        for id in &ids {
            values.read(*id);
        }
        assert_eq!(values.evict(), Some(owners[EVICT_STEPS_MAX]));
        for at in [0, 199, 7, EVICT_STEPS_MAX + 1] {
            values.remove(ids[at]);
            values.remove(ids[at]);
        }
        assert_eq!(values.evict(), Some(owners[EVICT_STEPS_MAX + 2 + EVICT_STEPS_MAX]));
        assert_eq!(std::iter::from_fn(|| values.evict()).count(), 194);
        assert_eq!(values.evict(), None);
        values.remove(ValueId::NONE);
        assert!(values.held.is_empty());
    }
}
