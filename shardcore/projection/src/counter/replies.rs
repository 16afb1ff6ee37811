//! The sums returned for idempotent adds, kept for retries. Sans-io. Scope: one [`Replies`] per counter shard.
//! Invariants: an add has a reply here exactly if the producer state remembers it, so there are as many replies as
//! [`ProducerCore`] has batches.
//! Not here: which adds are remembered (`producer`), writing replies during compaction (`checkpoint`).

use std::collections::BTreeMap;

use felix_wire::id::Offset;

use super::record::{ReplyBytes, reply_bytes, reply_of};
use crate::producer::{IdempotentBatch, ProducerCore};

/// The sum that each remembered idempotent add returned.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Replies {
    /// By the offset of the add.
    sums: BTreeMap<Offset, i64>,
}

impl Replies {
    /// The number of replies.
    pub(crate) fn len(&self) -> usize {
        self.sums.len()
    }

    /// The sum returned for the add at `base`. `None` if the log lacks it, because a version that wrote no replies
    /// checkpointed the producers.
    pub(crate) fn get(&self, base: Offset) -> Option<i64> {
        self.sums.get(&base).copied()
    }

    /// Records an add claimed at `at` that resulted in `sum`.
    pub(crate) fn claimed(
        &mut self,
        producers: &mut ProducerCore,
        number: &IdempotentBatch,
        (at, sum): (Offset, i64),
    ) {
        let sums = &mut self.sums;
        producers.claimed_for(number, at, |base| {
            sums.remove(&base);
        });
        sums.insert(at, sum);
    }

    /// Replays an add at `at` that resulted in `sum`.
    pub(crate) fn replay(
        &mut self,
        producers: &mut ProducerCore,
        number: &IdempotentBatch,
        (at, sum): (Offset, i64),
    ) {
        let sums = &mut self.sums;
        let new = producers.replay_for(number, at, |base| {
            sums.remove(&base);
        });
        if new {
            sums.insert(at, sum);
        }
    }

    /// Replays a producer snapshot: keeps only the replies of adds that `producers` remembers.
    pub(crate) fn replay_producers(&mut self, producers: &ProducerCore) {
        let mut before = std::mem::take(&mut self.sums);
        self.sums = producers.bases().filter_map(|base| Some((base, before.remove(&base)?))).collect();
    }

    /// Replays stored replies, whose adds may have left the log.
    pub(crate) fn replay_replies(&mut self, replies: &[ReplyBytes]) {
        self.sums.extend(replies.iter().map(reply_of));
    }

    /// Encodes up to `count_max` answers of adds in `from..end`, and returns them with the offset of the next page.
    pub(crate) fn page(&self, from: Offset, end: Offset, count_max: usize) -> (Vec<ReplyBytes>, Offset) {
        let page: Vec<ReplyBytes> = self
            .sums
            .range(from..end.max(from))
            .take(count_max)
            .map(|(at, sum)| reply_bytes(*at, *sum))
            .collect();
        let next = page.last().map_or(end.max(from), |last| Offset(reply_of(last).0.0 + 1));
        (page, next)
    }
}
