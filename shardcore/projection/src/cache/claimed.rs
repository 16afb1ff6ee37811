//! Writes of one cache shard that have an offset and are not settled. Scope: one per cache shard.
//! Owns: the writes in offset order, and an index of each key's newest write.
//! Invariants: offsets increase; compaction's copies are queued in order too, but do not count as writes of their key.
//! Not here: deciding writes, and applying settled ones (`super`).

use std::collections::VecDeque;
use std::hash::BuildHasher;

use bytes::Bytes;
use felix_wire::id::Offset;
use hashbrown::HashTable;

use super::{Change, Condition, Draft, Unmet};
use crate::hash::HashState;

/// A write with its offset.
#[derive(Debug)]
pub(crate) struct Pending {
    pub at: Offset,
    pub draft: Draft,
}

/// The newest state of a key.
#[derive(Debug, PartialEq, Eq)]
pub struct Newest {
    /// `None` if the key has no value.
    pub version: Option<Offset>,
    /// The value, if it is in memory.
    pub value: Option<Bytes>,
    /// The record that holds the value.
    pub at: Offset,
    /// This state is settled once the settled end reaches this offset.
    pub after: Offset,
}

impl Newest {
    /// The state of a key without a value.
    pub(crate) fn absent(after: Offset) -> Newest {
        Newest { version: None, value: None, at: Offset(0), after }
    }

    /// Returns `Some` if this state fails `condition`.
    pub(crate) fn unmet(&self, condition: Condition) -> Option<Unmet> {
        let met = match condition {
            Condition::Always => true,
            Condition::Absent => self.version.is_none(),
            Condition::Present => self.version.is_some(),
            Condition::Version(version) => self.version == Some(version),
        };
        (!met).then_some(Unmet { version: self.version, after: self.after })
    }
}

/// The queue of writes that are claimed but not yet settled.
#[derive(Debug)]
pub(crate) struct Claimed {
    queue: VecDeque<Pending>,
    /// The running number of the first write in the queue: how many writes have left it.
    first: u64,
    /// The number of the newest write of each key in the queue.
    newest: HashTable<u64>,
    hasher: HashState,
    /// One past the last offset claimed.
    end: Offset,
}

impl Claimed {
    /// An empty queue whose next claim is at or above `end`.
    pub(crate) fn new(end: Offset) -> Claimed {
        Claimed {
            queue: VecDeque::new(),
            first: 0,
            newest: HashTable::new(),
            hasher: HashState::default(),
            end,
        }
    }

    /// One past the last offset claimed.
    pub(crate) fn end(&self) -> Offset {
        self.end
    }

    /// The number of queued writes.
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Records that every offset below `end` has been claimed, here or elsewhere.
    pub(crate) fn reach(&mut self, end: Offset) {
        self.end = self.end.max(end);
    }

    /// Adds a write.
    ///
    /// # Panics
    /// When `at` is below the end.
    pub(crate) fn push(&mut self, draft: Draft, at: Offset) {
        assert!(at >= self.end, "writes are claimed in offset order");
        self.end = Offset(at.0 + 1);
        let number = self.first + self.queue.len() as u64;
        let hash = self.hasher.hash_one(&*draft.key);
        let moves_only = matches!(draft.change, Change::Copy { .. } | Change::Receipt { .. });
        self.queue.push_back(Pending { at, draft });
        if moves_only {
            return;
        }
        let Claimed { queue, first, newest, hasher, .. } = self;
        let key_of = |number: &u64| &*queue[(number - *first) as usize].draft.key;
        match newest.find_mut(hash, |known| key_of(known) == key_of(&number)) {
            Some(newest) => *newest = number,
            None => {
                newest.insert_unique(hash, number, |number| hasher.hash_one(key_of(number)));
            }
        }
    }

    /// Removes the oldest write if its offset is below `end`.
    pub(crate) fn pop_below(&mut self, end: Offset) -> Option<Pending> {
        let oldest = self.queue.front().filter(|pending| pending.at < end)?;
        let hash = self.hasher.hash_one(&*oldest.draft.key);
        if let Ok(entry) = self.newest.find_entry(hash, |number| *number == self.first) {
            entry.remove();
        }
        self.first += 1;
        self.queue.pop_front()
    }

    /// The state left by the key's newest in-flight write, if it has one.
    pub(crate) fn newest(&self, key: &[u8], now_ms: u64) -> Option<Newest> {
        let pending = self.find(key)?;
        let after = Offset(pending.at.0 + 1);
        Some(match &pending.draft.change {
            Change::Put { value, expiry } if !expiry.is_past(now_ms) => {
                Newest { version: Some(pending.at), value: Some(value.clone()), at: pending.at, after }
            }
            _ => Newest::absent(after),
        })
    }

    /// The offset of the newest queued write or copy of the key. It searches the whole queue.
    pub(crate) fn last_of(&self, key: &[u8]) -> Option<Offset> {
        let is_of_key = |draft: &Draft| *draft.key == *key && !matches!(draft.change, Change::Receipt { .. });
        self.queue.iter().rfind(|pending| is_of_key(&pending.draft)).map(|pending| pending.at)
    }

    /// Whether a write of the key is in flight.
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.find(key).is_some()
    }

    /// Drops all writes and returns how many there were.
    pub(crate) fn clear(&mut self) -> usize {
        let count = self.queue.len();
        self.first += count as u64;
        self.queue.clear();
        self.newest.clear();
        count
    }

    fn find(&self, key: &[u8]) -> Option<&Pending> {
        let hash = self.hasher.hash_one(key);
        let of = |number: &u64| &self.queue[(number - self.first) as usize];
        self.newest.find(hash, |number| &*of(number).draft.key == key).map(of)
    }
}
