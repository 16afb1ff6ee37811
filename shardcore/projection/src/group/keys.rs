//! Which record holds each key of an ordered group, and which records wait for it. Scope: one per group; not durable.
//! Invariants: a key has at most one holder, and passes to its lowest waiting record. Keys are compared by a seeded hash,
//! so a collision only makes two keys take turns.
//! Not here: reading the keys in offset order (`state::backlog`).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::hash::BuildHasher;

use felix_wire::client::group::details::BlockingKey;
use felix_wire::id::Offset;

use crate::hash::Map;

/// How much of a key is kept for display.
const NAME_BYTES_MAX: usize = 64;
/// The number of keys that a description names.
const NAMED_KEYS: usize = 5;

/// The records that wait for one key.
#[derive(Debug)]
struct Blocked {
    name: Box<[u8]>,
    offsets: VecDeque<u64>,
}

/// The keys that unsettled records hold.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// Offsets by key hash, and the reverse.
    holder_of: Map<u64, u64>,
    held_by: Map<u64, u64>,
    queues: Map<u64, Blocked>,
    blocked: usize,
}

impl Keys {
    /// The number of keys that are held.
    pub(crate) fn held(&self) -> usize {
        self.held_by.len()
    }

    /// The number of waiting records.
    pub(crate) fn blocked(&self) -> usize {
        self.blocked
    }

    /// Roughly its memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        40 * self.held_by.capacity() + 200 * self.queues.len() + 12 * self.blocked
    }

    /// Gives the key to the record, or queues the record. Returns whether it holds the key. A repeat changes nothing.
    pub(crate) fn acquire(&mut self, at: u64, key: &[u8]) -> bool {
        let hash = self.holder_of.hasher().hash_one(key);
        if *self.holder_of.entry(hash).or_insert(at) == at {
            self.held_by.insert(at, hash);
            return true;
        }
        let name = || key[..key.len().min(NAME_BYTES_MAX)].into();
        let queue =
            self.queues.entry(hash).or_insert_with(|| Blocked { name: name(), offsets: VecDeque::new() });
        if let Err(place) = queue.offsets.binary_search(&at) {
            queue.offsets.insert(place, at);
            self.blocked += 1;
        }
        false
    }

    /// Frees the key that the record holds, if any. Returns its new holder: the first waiting record that `needs_key`.
    pub(crate) fn release(&mut self, at: u64, needs_key: impl Fn(u64) -> bool) -> Option<u64> {
        let hash = self.held_by.remove(&at)?;
        debug_assert_eq!(self.holder_of.get(&hash), Some(&at), "only its holder releases a key");
        let mut next = None;
        if let Some(Blocked { offsets, .. }) = self.queues.get_mut(&hash) {
            let before = offsets.len();
            next = std::iter::from_fn(|| offsets.pop_front()).find(|at| needs_key(*at));
            self.blocked -= before - offsets.len();
            if offsets.is_empty() {
                self.queues.remove(&hash);
            } else if offsets.capacity() > 4 * offsets.len() {
                offsets.shrink_to_fit();
            }
        }
        match next {
            Some(next) => {
                self.holder_of.insert(hash, next);
                self.held_by.insert(next, hash);
            }
            None => _ = self.holder_of.remove(&hash),
        }
        next
    }

    /// Whether another record holds the key.
    pub(crate) fn is_taken(&self, at: u64, key: &[u8]) -> bool {
        self.holder_of.get(&self.holder_of.hasher().hash_one(key)).is_some_and(|holder| *holder != at)
    }

    /// Removes a record that may wait for a key. It visits every key that has waiting records.
    pub(crate) fn forget(&mut self, at: u64) {
        if self.held_by.contains_key(&at) {
            return;
        }
        self.queues.retain(|_, Blocked { offsets, .. }| {
            if let Ok(place) = offsets.binary_search(&at) {
                offsets.remove(place);
                self.blocked -= 1;
            }
            !offsets.is_empty()
        });
    }

    /// The records below `end` that hold a key.
    pub(crate) fn holders_below(&self, end: u64) -> Vec<u64> {
        self.held_by.keys().copied().filter(|at| *at < end).collect()
    }

    /// Frees the memory that a burst has left unused.
    pub(crate) fn shrink(&mut self, least: usize) {
        self.holder_of.shrink_to(least.max(4 * self.held()));
        self.held_by.shrink_to(least.max(4 * self.held()));
        self.queues.shrink_to(least.max(4 * self.queues.len()));
    }

    /// The keys with the most waiting records.
    pub(crate) fn most_blocking(&self) -> Vec<BlockingKey> {
        let mut longest = BinaryHeap::new();
        for (hash, queue) in &self.queues {
            longest.push((Reverse(queue.offsets.len()), *hash));
            if longest.len() > NAMED_KEYS {
                longest.pop();
            }
        }
        let describe = |(Reverse(blocked), hash)| {
            BlockingKey::new(&self.queues[&hash].name, Offset(self.holder_of[&hash]), blocked as u64)
        };
        longest.into_sorted_vec().into_iter().map(describe).collect()
    }
}
