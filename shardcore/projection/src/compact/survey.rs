//! The first half of a pass: finds each key's latest offset, and the batches that producers may retry.
//! Invariants: it holds at most `keys_max` keys plus those of one batch, at 25 to 57 bytes each.

use std::num::NonZeroU32;

use felix_logstore::checksum::Epoch;
use felix_logstore::record::{Batch, BatchKind};
use felix_wire::client::Entry;
use felix_wire::id::Offset;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry as Slot;
use siphasher::sip128::{Hash128, SipHasher13};

use super::Plan;
use crate::producer::{Digest, IdempotentBatch, ProducerCore};

/// The keys are spread over this many tables, so that growing one takes little time.
const TABLES: u64 = 256;
/// The smallest tables, and the keys that fit them.
const TABLE_BYTES_MIN: u64 = 50 << 20;
const KEYS_MIN: usize = 1_600_000;

/// The keys that a pass may hold in this much memory. Tables grow by doubling, and always get 50 MiB.
pub fn keys_in(memory_bytes: u64) -> usize {
    KEYS_MIN << (memory_bytes / TABLE_BYTES_MIN).max(1).ilog2()
}

/// What a pass has learned about the log below `end`, apart from its keys.
#[derive(Debug, Default)]
pub struct Surveyed {
    pub(super) end: Offset,
    pub(super) producers: ProducerCore,
    pub(super) last_record: Option<Offset>,
}

/// The latest offset of each key, by a 128-bit hash of the key.
#[derive(Debug)]
pub(super) struct Latest {
    hasher: SipHasher13,
    tables: Vec<HashTable<Seen>>,
    count: usize,
}

#[derive(Debug)]
struct Seen {
    hash: [u64; 2],
    offset: Offset,
}

impl Latest {
    pub(crate) fn get(&self, key: &[u8]) -> Option<Offset> {
        let Hash128 { h1, h2 } = self.hasher.hash(key);
        self.tables[(h2 % TABLES) as usize].find(h1, |seen| seen.hash == [h1, h2]).map(|seen| seen.offset)
    }

    fn insert(&mut self, key: &[u8], offset: Offset) {
        let Hash128 { h1, h2 } = self.hasher.hash(key);
        let slot =
            self.tables[(h2 % TABLES) as usize].entry(h1, |seen| seen.hash == [h1, h2], |seen| seen.hash[0]);
        self.count += usize::from(matches!(slot, Slot::Vacant(_)));
        slot.insert(Seen { hash: [h1, h2], offset });
    }
}

#[derive(Debug)]
pub(super) struct Survey {
    plan: Plan,
    /// Earlier passes have applied the keys below it.
    dirty_start: Offset,
    /// Where the survey stops.
    pub end: Offset,
    pub latest: Latest,
    pub producers: ProducerCore,
    pub last_record: Option<Offset>,
}

impl Survey {
    pub(crate) fn new(dirty_start: Offset, plan: Plan, seed: Epoch, earlier: Surveyed) -> Survey {
        let Surveyed { producers, last_record, .. } = earlier;
        let tables = (0..TABLES).map(|_| HashTable::new()).collect();
        let latest = Latest { hasher: SipHasher13::new_with_keys(seed.0, !seed.0), tables, count: 0 };
        Survey { plan, dirty_start, end: plan.end, latest, producers, last_record }
    }

    /// Whether a restart would still need one of the batch's records, to remember its deduplication id.
    pub(crate) fn has_young_id(&self, batch: &Batch) -> bool {
        let head = batch.head();
        let young = || batch.record_refs().filter(|record| record.timestamp_ms > self.plan.ids_from_ms);
        batch.may_have_ids()
            && (self.dirty_start..self.end).contains(&head.base)
            && young().any(|record| Entry::has_headers(record.payload) && batch.entry(&record).id().is_some())
    }

    pub(crate) fn take(&mut self, batch: &Batch) {
        let head = batch.head();
        if self.latest.count >= self.plan.keys_max {
            self.end = self.end.min(head.base);
        }
        if head.base >= self.end || !matches!(head.kind, BatchKind::Data | BatchKind::Commit) {
            return;
        }
        if let Some((producer, count)) = head.producer.zip(NonZeroU32::new(head.count)) {
            self.producers.replay(&IdempotentBatch::new(producer, count, || Digest(0)), head.base);
        }
        for record in batch.record_refs() {
            self.last_record = Some(record.offset);
            if let Some(key) = (record.offset >= self.dirty_start).then(|| batch.entry(&record).key).flatten()
            {
                self.latest.insert(key, record.offset);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_pass_follow_its_memory() {
        assert_eq!([0, 99, 100, 1_024].map(|mib| keys_in(mib << 20)), [1, 1, 2, 16].map(|n| n * KEYS_MIN));
        // Some tables get a tenth more keys than the mean.
        let fullest = HashTable::<Seen>::with_capacity(KEYS_MIN / TABLES as usize * 11 / 10);
        assert!(fullest.allocation_size() as u64 * TABLES <= TABLE_BYTES_MIN + (1 << 20));
    }
}
