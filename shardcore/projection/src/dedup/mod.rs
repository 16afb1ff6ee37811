//! The deduplication ids that a shard remembers, with the results of their writes. Sans-io.
//! Scope: one [`IdWindow`] per stream shard, and one per shard of counters.
//! Invariants: ids are forgotten oldest first; an empty window allocates nothing.
//! Not here: how long and how many ids are kept (`host::dedup`).
//!
//! A *fingerprint* is the 128-bit SipHash-1-3 of an id, with a key of zero. For an add, the input starts with the key's
//! length (4) and the key. A *stored id* is a fingerprint (16), the offset or sum (8) and the time (8).
//!
//! A stored id whose fingerprint starts with 8 zero bytes and ends with one of these numbers is a *mark*. Its time is that of
//! the newest id that is missing. Earlier releases take it for an id.
//!
//! | Number | Meaning |
//! |---|---|
//! | 1 | Ids were evicted for lack of memory |
//! | 2 | Ids were removed with their records, and never saved |
//! | 3 | Only the group log has the ids of the records below this offset |

mod marks;
mod records;
mod saved;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hasher};
use std::ops::Range;

use siphasher::sip128::{Hasher128, SipHasher13};

use crate::hash::HashState;
use marks::Gap;
use marks::Marks;
pub use records::Sifted;
pub use saved::SavedIds;

/// The memory that an id is charged, including its part of the index and of unused capacity.
pub const ID_BYTES: usize = 64;
/// The most ids per shard. More would not fit a snapshot.
pub const IDS_MAX: usize = 1_800_000;
/// The size of a [`StoredId`].
pub const STORED_ID_BYTES: usize = 32;
/// An id in a snapshot or checkpoint: fingerprint (16), result (8), time (8).
pub type StoredId = [u8; STORED_ID_BYTES];

/// The 128-bit SipHash-1-3 of an id, with a key of zero. Logs and snapshots store it, so it must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(pub [u64; 2]);

felix_wire::peer_layout!(struct Fingerprint { 0 });

impl Fingerprint {
    /// For the id of a record or commit.
    pub fn of(id: &[u8]) -> Fingerprint {
        let hash = SipHasher13::new().hash(id);
        Fingerprint([hash.h1, hash.h2])
    }

    /// For the id of an add to the counter `key`.
    pub fn of_add(key: &[u8], id: &[u8]) -> Fingerprint {
        let mut hasher = SipHasher13::new();
        [&(key.len() as u32).to_le_bytes(), key, id].into_iter().for_each(|part| hasher.write(part));
        let hash = hasher.finish128();
        Fingerprint([hash.h1, hash.h2])
    }
}

#[derive(Debug, Clone, Copy)]
struct Seen {
    id: Fingerprint,
    result: u64,
    at_ms: u64,
    /// The link to the previous id in its bucket.
    previous: u32,
}

/// A queue of ids with a chained hash index. Chains run from newer to older ids, so forgetting needs no work on the index.
#[derive(Debug, Default)]
pub struct IdWindow {
    seen: VecDeque<Seen>,
    /// The position of the oldest id, which is the number of ids forgotten.
    first: u64,
    /// Links to the newest id of each bucket. A link is `position - base + 1`, or 0 for none.
    buckets: Vec<u32>,
    base: u64,
    hasher: HashState,
    /// The order to restore, because older ids were added after newer ones.
    unsorted: Option<Order>,
    marks: Marks,
}

/// The ids of counters are sorted by time, and those of records by offset.
#[derive(Debug, Clone, Copy)]
enum Order {
    Time,
    Offset,
}

impl Order {
    fn key(self, seen: &Seen) -> u64 {
        match self {
            Order::Time => seen.at_ms,
            Order::Offset => seen.result,
        }
    }
}

impl Seen {
    fn encode(&self) -> StoredId {
        let words = [self.id.0[0], self.id.0[1], self.result, self.at_ms].map(u64::to_le_bytes);
        words.as_flattened().try_into().expect("four words")
    }

    fn decode(stored: &StoredId) -> Seen {
        let [low, high, result, at_ms] =
            std::array::from_fn(|word| u64::from_le_bytes(stored.as_chunks().0[word]));
        Seen { id: Fingerprint([low, high]), result, at_ms, previous: 0 }
    }
}

impl IdWindow {
    /// The number of ids.
    pub fn len(&self) -> usize {
        self.seen.len()
    }

    /// Whether there are no ids.
    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    /// Whether an id that is still within the window has been evicted.
    pub fn is_shortened(&self) -> bool {
        self.marks.evicted_ms.is_some()
    }

    /// The result of the newest write with this id: an offset, or the bits of a sum.
    pub fn get(&self, id: Fingerprint) -> Option<u64> {
        self.find(id).map(|seen| seen.result)
    }

    /// Whether any id belongs to a write below this offset.
    pub fn has_below(&self, offset: u64) -> bool {
        self.seen.iter().any(|seen| seen.result < offset)
    }

    /// Remembers a write.
    pub fn insert(&mut self, id: Fingerprint, result: u64, at_ms: u64) {
        // A replay can add many ids between two calls of `trim`.
        if self.len() >= 2 * IDS_MAX {
            self.trim(0, IDS_MAX);
        }
        if self.len() == self.seen.capacity() {
            self.seen.reserve_exact(self.len() / 4 + 4);
        }
        self.seen.push_back(Seen { id, result, at_ms, previous: 0 });
        if 2 * self.len() > self.buckets.len() || self.first - self.base > u64::from(u32::MAX / 2) {
            self.reindex();
        } else {
            self.link(self.len() - 1);
        }
    }

    /// Forgets the ids from before `oldest_ms`, and evicts the oldest until at most `count_max` are left.
    pub fn trim(&mut self, oldest_ms: u64, count_max: usize) {
        self.sort();
        while let Some(&Seen { at_ms, .. }) = self.seen.front()
            && (at_ms < oldest_ms || self.len() > count_max.min(IDS_MAX))
        {
            self.seen.pop_front();
            self.first += 1;
            self.marks.evicted_ms = self.marks.evicted_ms.max(Some(at_ms));
        }
        self.marks.expire(oldest_ms);
        if 2 * self.len() < self.seen.capacity() {
            self.seen.shrink_to_fit();
            self.reindex();
        }
    }

    /// The positions of the ids. An id keeps its position unless [`Self::restore`] is called.
    pub(crate) fn positions(&mut self) -> Range<u64> {
        self.sort();
        self.first..self.first + self.len() as u64
    }

    /// Encodes the ids at `positions` that are still remembered.
    pub fn stored(&self, positions: Range<u64>) -> impl ExactSizeIterator<Item = StoredId> {
        let index = |position: u64| position.saturating_sub(self.first).min(self.len() as u64) as usize;
        self.seen.range(index(positions.start)..index(positions.end)).map(Seen::encode)
    }

    /// Adds the stored ids of counters and their marks, except ids that are known from the same write or a later one.
    pub fn restore(&mut self, ids: &[StoredId]) {
        self.add_all(ids.iter().map(Seen::decode), Order::Time);
    }

    /// Like [`Self::restore`], for the ids of records.
    pub fn restore_records(&mut self, ids: &[StoredId]) {
        self.add_all(ids.iter().map(Seen::decode), Order::Offset);
    }

    fn add_all(&mut self, ids: impl Iterator<Item = Seen>, order: Order) {
        for seen in ids {
            let key = order.key(&seen);
            if !self.marks.restore(&seen) && self.find(seen.id).is_none_or(|known| order.key(known) < key) {
                if self.seen.back().is_some_and(|newest| order.key(newest) > key) {
                    self.unsorted = Some(order);
                }
                self.insert(seen.id, seen.result, seen.at_ms);
            }
        }
    }

    /// Loads what lookups of these ids will read. The loads are independent, so their cache misses overlap.
    fn prefetch(&self, ids: &[Option<Fingerprint>]) {
        let mut links = Vec::with_capacity(ids.len());
        links.extend(ids.iter().flatten().filter_map(|id| self.buckets.get(self.bucket(*id)).copied()));
        // Few chains are longer than this.
        for _ in 0..3 {
            for link in &mut links {
                let index = (self.base + u64::from(*link)).saturating_sub(self.first + 1) as usize;
                *link = self.seen.get(index).map_or(0, |seen| std::hint::black_box(*seen).previous);
            }
        }
    }

    fn find(&self, id: Fingerprint) -> Option<&Seen> {
        let mut link = *self.buckets.get(self.bucket(id))?;
        loop {
            let seen = &self.seen[(self.base + u64::from(link)).checked_sub(self.first + 1)? as usize];
            if seen.id == id {
                return Some(seen);
            }
            link = seen.previous;
        }
    }

    fn bucket(&self, id: Fingerprint) -> usize {
        self.hasher.hash_one(id.0[0]) as usize & self.buckets.len().saturating_sub(1)
    }

    fn link(&mut self, index: usize) {
        let (bucket, link) =
            (self.bucket(self.seen[index].id), (self.first - self.base) as u32 + index as u32 + 1);
        self.seen[index].previous = std::mem::replace(&mut self.buckets[bucket], link);
    }

    fn reindex(&mut self) {
        self.base = self.first;
        self.buckets = vec![0; if self.is_empty() { 0 } else { (2 * self.len()).next_power_of_two() }];
        (0..self.len()).for_each(|index| self.link(index));
    }

    fn sort(&mut self) {
        if let Some(order) = self.unsorted.take() {
            self.seen.make_contiguous().sort_by_key(|seen| order.key(seen));
            self.reindex();
        }
    }
}
