//! Chooses the shards of unkeyed records that may go anywhere. Sans-io. Scope: per publisher.
//! Invariants: consecutive records share a shard only while they could share a frame; the first records go to as many
//! shards as possible, so that a few jobs reach every worker.

use std::time::Duration;

use tokio::time::Instant;

use crate::publish::BatchLimits;
use crate::publish::item::Item;

/// Without a linger, records that are further apart than this rarely share a frame.
const RUN_TIME_MIN: Duration = Duration::from_millis(1);
/// A run is at most this fraction (1/n) of what each shard has had so far.
const RUN_SHARE: usize = 8;

/// The run of records that goes to one shard.
#[derive(Debug)]
pub(crate) struct Spreader {
    shard: u32,
    began: Instant,
    records: usize,
    bytes: usize,
    total_records: usize,
}

impl Spreader {
    /// `first` is random, so that short-lived publishers do not all choose the same shard.
    pub(crate) fn new(first: u32, now: Instant) -> Self {
        Self { shard: first, began: now, records: 0, bytes: 0, total_records: 0 }
    }

    /// The shard of the next send, among `shards`.
    pub(crate) fn next(&mut self, item: &Item, shards: u32, batch: &BatchLimits) -> u32 {
        let records_max = batch.max_records.min(self.total_records / RUN_SHARE / shards as usize);
        if self.records + item.records() > records_max
            || self.bytes + item.run_len > batch.max_bytes
            || item.accepted > self.began + batch.linger.max(RUN_TIME_MIN)
        {
            (self.shard, self.began, self.records, self.bytes) =
                (self.shard % shards + 1, item.accepted, 0, 0);
        }
        self.records += item.records();
        self.bytes += item.run_len;
        self.total_records = self.total_records.saturating_add(item.records());
        self.shard % shards
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publish::item::Payloads;

    fn shards_of(records: u32, gap: Duration) -> Vec<u32> {
        let (now, batch) = (Instant::now(), BatchLimits::default());
        let mut spreader = Spreader::new(u32::MAX, now);
        let item = |n| Item::new(None, Payloads::One("job".into()), None, now + gap * n, None).0;
        (0..records).map(|n| spreader.next(&item(n), 4, &batch)).collect()
    }

    #[test]
    fn a_few_records_reach_every_shard_and_many_fill_batches() {
        let shards = shards_of(100_000, Duration::ZERO);
        for shard in 0..4 {
            assert!((18..=22).contains(&shards[..80].iter().filter(|chosen| **chosen == shard).count()));
            assert!((24_000..=26_000).contains(&shards.iter().filter(|chosen| **chosen == shard).count()));
        }
        assert_eq!(shards.chunk_by(|a, b| a == b).map(<[_]>::len).max(), Some(1_024));
    }

    #[test]
    fn slow_records_never_share_a_shard() {
        assert!(shards_of(10_000, Duration::from_millis(5)).windows(2).all(|pair| pair[0] != pair[1]));
    }
}
