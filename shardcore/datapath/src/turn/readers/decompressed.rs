//! The batches that a core has recently decompressed for a replay, which other replays of the shard can use too. Scope: one
//! per core.
//! Invariants: it holds at most the caller's limit, and nothing once the replays have ended.
//! Not here: live batches, which are in the ring in both forms.

use std::collections::VecDeque;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::client::Records;
use felix_wire::id::Offset;

use super::subscriptions::FeedKey;
use crate::projection::hash::Map;
use crate::projection::stream::ring::CompressedSlot;

/// The most that is kept, however much memory there is.
const BYTES_MAX: usize = 32 << 20;
const KEPT_FOR: Duration = Duration::from_secs(1);

/// Within a generation, a batch that is still as its client compressed it never changes.
type Key<K> = (K, Offset, u32);

pub(super) struct Decompressed<K = FeedKey> {
    batches: Map<Key<K>, Records>,
    /// Oldest first.
    order: VecDeque<(Key<K>, Tick)>,
    bytes: usize,
}

impl<K> Default for Decompressed<K> {
    fn default() -> Self {
        Decompressed { batches: Map::default(), order: VecDeque::new(), bytes: 0 }
    }
}

impl<K: Copy + Eq + std::hash::Hash> Decompressed<K> {
    /// The records of a batch of `shard`, or `None` if it is corrupt.
    pub(crate) fn records(
        &mut self,
        shard: K,
        slot: &CompressedSlot,
        bytes_max: usize,
        now: Tick,
    ) -> Option<Records> {
        let key = (shard, slot.base, slot.count);
        if let Some(records) = self.batches.get(&key) {
            return Some(records.clone());
        }
        let records = slot.records()?;
        self.bytes += records.encoded_len();
        self.batches.insert(key, records.clone());
        self.order.push_back((key, now));
        while self.bytes > bytes_max.min(BYTES_MAX) {
            self.drop_oldest();
        }
        Some(records)
    }

    pub(crate) fn expire(&mut self, now: Tick) {
        while self.order.front().is_some_and(|(_, since)| now >= *since + KEPT_FOR) {
            self.drop_oldest();
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    fn drop_oldest(&mut self) {
        let oldest = self.order.pop_front().and_then(|(key, _)| self.batches.remove(&key));
        self.bytes -= oldest.map_or(0, |records| records.encoded_len());
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::compression::{Codec, Compressed};

    use super::*;

    #[test]
    fn replays_share_a_batch_until_it_is_displaced_or_expires() {
        let run = Records::from_payloads([[7; 4_000]]);
        let body = Compressed::new(Codec::Lz4, run.bytes()).unwrap();
        let slot = CompressedSlot { base: Offset(0), count: 1, annotated: false, appended_ms: 0, body };
        let mut recent = Decompressed::<u8>::default();
        let mut read = |shard| recent.records(shard, &slot, 10_000, Tick::ZERO).unwrap();
        let (first, other, again) = (read(0), read(1), read(0));
        assert_eq!(first, run);
        assert_eq!(first.bytes().as_ptr(), again.bytes().as_ptr());
        assert_ne!(first.bytes().as_ptr(), other.bytes().as_ptr());
        read(2);
        assert_ne!(first.bytes().as_ptr(), read(0).bytes().as_ptr());
        recent.expire(Tick::ZERO + KEPT_FOR);
        assert_eq!((recent.bytes, recent.batches.len()), (0, 0));
    }
}
