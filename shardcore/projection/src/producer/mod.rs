//! The producer projection: the idempotent batches that a shard holds. Sans-io.
//! Scope: one [`ProducerCore`] per shard, on the core that owns it.
//! Owns: offsets, counts and payload digests of the last batches of the most recent producers.
//! Invariants: a remembered producer has at least one batch; its batches have consecutive sequences and increasing
//! offsets. The state depends only on the producers' batches that it has not forgotten: it is the same whether they were
//! claimed, replayed, or replayed on top of a snapshot (`tests/model.rs`).
//! Not here: answering the producer (`session`), claiming and settling (`shard`), storing snapshots.

mod digest;
mod history;
mod kafka;
mod saved;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::Range;

use felix_logstore::record::{Batch, BatchKind};
use felix_wire::id::{CoreId, Offset, ProducerId, Sequence};

pub use digest::Digest;
use history::{History, Remembered};
pub use kafka::{Strangers, advance as advance_kafka_sequence, kafka_sequence, native_sequence};
use kafka::{epoch_start, is_kafka};
pub use saved::SavedProducers;
pub(crate) use snapshot::PRODUCER_BYTES_MAX;

/// The most producers that a shard remembers.
const PRODUCERS_MAX: usize = 4_096;
/// The most batches that a shard remembers per producer.
pub(crate) const BATCHES_PER_PRODUCER_MAX: usize = 64;

/// Generates producer ids. Scope: one per core.
#[derive(Debug)]
pub struct ProducerIds(u64);

impl ProducerIds {
    /// `boot` is random per process, so that no two processes issue the same ids.
    pub fn new(boot: u64, core: CoreId) -> ProducerIds {
        ProducerIds(mix(boot ^ mix(u64::from(core.0) + 1)))
    }

    /// Issues a new id.
    pub fn take(&mut self) -> ProducerId {
        self.0 = self.0.wrapping_add(STEP);
        ProducerId(mix(self.0))
    }
}

/// Distinguishes ids that this process issued from those of earlier processes. Another process's id is mistaken for its
/// own in fewer than one in 2^32 cases, since ids can collide by chance. Scope: one per core; plain values.
#[derive(Debug, Clone, Copy)]
pub struct OwnIds {
    boot: u64,
    cores: u16,
}

impl OwnIds {
    /// `boot` is as in [`ProducerIds::new`]; every core that issues ids has an index below `cores`.
    pub fn new(boot: u64, cores: u16) -> OwnIds {
        OwnIds { boot, cores }
    }

    /// Whether `id` is among the first 2^24 that one of the cores issues.
    pub fn has(&self, id: ProducerId) -> bool {
        let at = unmix(id.0);
        (0..self.cores).any(|core| {
            let first = ProducerIds::new(self.boot, CoreId(core)).0;
            let number = at.wrapping_sub(first).wrapping_mul(inverse(STEP));
            (1..=OWN_IDS_MAX).contains(&number)
        })
    }
}

/// How many of each core's ids are recognized.
const OWN_IDS_MAX: u64 = 1 << 24;
/// The step from one id to the next, before mixing.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
const FACTORS: [u64; 2] = [0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb];

/// The splitmix64 finalizer: a bijection in which every output bit depends on every input bit.
fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(FACTORS[0]);
    word = (word ^ (word >> 27)).wrapping_mul(FACTORS[1]);
    word ^ (word >> 31)
}

/// The inverse of [`mix`].
fn unmix(mut word: u64) -> u64 {
    word = (word ^ (word >> 31) ^ (word >> 62)).wrapping_mul(inverse(FACTORS[1]));
    word = (word ^ (word >> 27) ^ (word >> 54)).wrapping_mul(inverse(FACTORS[0]));
    word ^ (word >> 30) ^ (word >> 60)
}

/// The multiplicative inverse of an odd number modulo 2^64. Three bits are correct at first, and each step doubles
/// that.
const fn inverse(odd: u64) -> u64 {
    let mut inverse = odd;
    let mut bits = 3;
    while bits < u64::BITS {
        inverse = inverse.wrapping_mul(2_u64.wrapping_sub(odd.wrapping_mul(inverse)));
        bits *= 2;
    }
    inverse
}

/// An idempotent batch's producer, sequence and contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotentBatch {
    pub producer: ProducerId,
    /// Counted from 0 per producer and shard.
    pub sequence: Sequence,
    /// The number of records.
    pub count: NonZeroU32,
    /// The digest of the payloads.
    pub digest: Digest,
}

impl IdempotentBatch {
    /// A batch, whose `digest` is computed only for a native producer. Kafka identifies a retry by its sequence alone.
    pub fn new(
        (producer, sequence): (ProducerId, Sequence),
        count: NonZeroU32,
        digest: impl FnOnce() -> Digest,
    ) -> IdempotentBatch {
        IdempotentBatch {
            producer,
            sequence,
            count,
            digest: if is_kafka(sequence) { Digest(0) } else { digest() },
        }
    }

    /// Whether it comes from a Kafka producer.
    pub fn is_kafka(&self) -> bool {
        is_kafka(self.sequence)
    }

    /// The identity and base offset of a logged batch, or `None` if it names no producer.
    pub fn from_log(batch: &Batch) -> Option<(IdempotentBatch, Offset)> {
        let head = batch.head();
        let ours = matches!(head.kind, BatchKind::Data | BatchKind::Commit);
        let (producer, sequence) = head.producer.filter(|_| ours)?;
        let count = NonZeroU32::new(head.count)?;
        let digest = || Digest::of_stored(batch);
        Some((IdempotentBatch::new((producer, sequence), count, digest), head.base))
    }
}

/// What to do with an idempotent batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The producer's next batch: claim it, then call [`ProducerCore::claimed`].
    Append,
    /// The shard already has the batch. Append nothing, and answer as for the first copy.
    Duplicate {
        /// First offset of the first copy.
        base: Offset,
        /// The number of records in the first copy.
        count: NonZeroU32,
        /// One past its last offset.
        end: Offset,
        /// False while the first copy is in flight: answer when the shard's settled end has reached `end`.
        settled: bool,
    },
    /// Earlier batches are missing; refuse.
    Gap {
        /// The next sequence of the producer.
        expected: Sequence,
    },
    /// Older than the remembered batches; refuse.
    Expired,
    /// Remembered with other payloads, or from a Kafka epoch that a later one has fenced; refuse.
    Reused,
    /// The producer is unknown and the sequence is not 0; refuse.
    Unknown,
}

/// The state of the projection after a cut.
#[must_use = "after `Rebuild` the machine may not answer before it is rebuilt"]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// The same as a rebuild from the truncated log would give.
    Exact,
    /// Incomplete, because the cut batches had displaced older batches or producers. Rebuild from the log before the
    /// next check, or a producer with no batches left would look new.
    Rebuild,
}

/// The recent batches of a shard's recent producers, used to detect duplicates and gaps.
///
/// Memory: O(producers + batches): 24 bytes a batch, in buffers of 4 to 64 of them, and up to 190 a producer; less than
/// 7 MiB for `PRODUCERS_MAX` producers of `BATCHES_PER_PRODUCER_MAX` batches (`tests/producer.rs`). A
/// check takes O(log producers) and allocates nothing.
///
/// Two values are equal if they remember the same batches.
#[derive(Debug, Clone, Default)]
pub struct ProducerCore {
    producers: BTreeMap<ProducerId, History>,
    /// Producers by the base of their newest batch, so the least recent comes first.
    recency: BTreeMap<Offset, ProducerId>,
    /// The end of the newest batch that displaced older state. A cut below it cannot restore that state.
    displaced_by: Offset,
}

impl PartialEq for ProducerCore {
    fn eq(&self, other: &ProducerCore) -> bool {
        self.producers == other.producers && self.recency == other.recency
    }
}

impl Eq for ProducerCore {}

impl ProducerCore {
    /// A machine that remembers nothing.
    pub fn new() -> ProducerCore {
        ProducerCore::default()
    }

    /// The number of remembered producers.
    pub fn producers(&self) -> usize {
        self.producers.len()
    }

    /// The first offset of a producer's newest batch.
    pub fn newest_of(&self, producer: ProducerId) -> Option<Offset> {
        self.producers.get(&producer).map(|history| history.newest().base)
    }

    /// The offsets of a producer's batch, if it is remembered.
    pub fn offsets_of(&self, producer: ProducerId, sequence: Sequence) -> Option<Range<Offset>> {
        self.producers.get(&producer)?.find(sequence).map(|batch| batch.base..batch.end())
    }

    /// The digest of a producer's batch, if it is remembered.
    pub fn digest_of(&self, producer: ProducerId, sequence: Sequence) -> Option<Digest> {
        self.producers.get(&producer)?.find(sequence).map(|batch| batch.digest)
    }

    /// The sequence of a producer's next batch, if the producer is remembered.
    pub fn next_of(&self, producer: ProducerId) -> Option<Sequence> {
        self.producers.get(&producer).map(History::next)
    }

    /// The end of the newest remembered batch, or 0 if there is none.
    pub fn end(&self) -> Offset {
        self.newest().map_or(Offset(0), |newest| newest.end())
    }

    /// Decides what to do with `sent`, given that everything below `settled_end` is settled. Claimed batches count even
    /// if unsettled. Changes nothing.
    pub fn check(&self, sent: &IdempotentBatch, settled_end: Offset) -> Verdict {
        if sent.is_kafka() {
            return self.check_kafka(sent, settled_end);
        }
        let Some(history) = self.producers.get(&sent.producer) else {
            return if sent.sequence == Sequence(0) { Verdict::Append } else { Verdict::Unknown };
        };
        if sent.sequence > history.last() {
            // A greater sequence exists, so adding one cannot overflow.
            let expected = Sequence(history.last().0 + 1);
            return if sent.sequence == expected { Verdict::Append } else { Verdict::Gap { expected } };
        }
        match history.find(sent.sequence) {
            None => Verdict::Expired,
            Some(first) if first.digest != sent.digest || first.count != sent.count => Verdict::Reused,
            Some(first) => {
                let end = first.end();
                Verdict::Duplicate { base: first.base, count: first.count, end, settled: end <= settled_end }
            }
        }
    }

    fn check_kafka(&self, sent: &IdempotentBatch, settled_end: Offset) -> Verdict {
        let epoch = epoch_start(sent.sequence);
        let Some(history) =
            self.producers.get(&sent.producer).filter(|history| epoch_start(history.last()) >= epoch)
        else {
            return match (sent.sequence == epoch, self.producers.contains_key(&sent.producer)) {
                (true, _) => Verdict::Append,
                (false, true) => Verdict::Gap { expected: epoch },
                (false, false) => Verdict::Unknown,
            };
        };
        match history.find(sent.sequence).filter(|first| first.count == sent.count) {
            Some(first) => {
                let end = first.end();
                Verdict::Duplicate { base: first.base, count: first.count, end, settled: end <= settled_end }
            }
            None if epoch_start(history.last()) > epoch => Verdict::Reused,
            None if history.is_next(sent.sequence) => Verdict::Append,
            None => Verdict::Gap { expected: history.next() },
        }
    }

    /// Records that `sent` was claimed at `base`, so the producer's next sequence is expected. If needed, evicts the
    /// producer's oldest batch or the least recent producer.
    ///
    /// # Panics
    /// If `check` would not return `Append`, or `base` is below the end of an earlier claim.
    pub fn claimed(&mut self, sent: &IdempotentBatch, base: Offset) {
        self.claimed_for(sent, base, |_| {});
    }

    /// Like `claimed`, and calls `forgets` with the first offset of each evicted batch.
    ///
    /// # Panics
    /// As [`Self::claimed`].
    pub(crate) fn claimed_for(&mut self, sent: &IdempotentBatch, base: Offset, forgets: impl FnMut(Offset)) {
        let next = match self.producers.get(&sent.producer) {
            Some(history) => history.is_next(sent.sequence),
            None => sent.sequence == Sequence(0),
        };
        assert!(next || sent.is_kafka(), "only the expected sequence is claimed");
        let fits = base.0.checked_add(u64::from(sent.count.get())).is_some();
        assert!(fits && base >= self.end(), "batches are claimed in offset order");
        self.remember(sent, base, forgets);
    }

    /// Remembers a batch that the log holds at `base`. Replay may start anywhere but must go in offset order. The log
    /// is trusted: a producer's first batch is accepted with any sequence, and a batch that does not follow its
    /// predecessor restarts the producer's history. Batches below [`Self::end`] are ignored, so replay may start below
    /// a snapshot's offset.
    pub fn replay(&mut self, sent: &IdempotentBatch, base: Offset) {
        self.replay_for(sent, base, |_| {});
    }

    /// Like `replay`, and calls `forgets` with the first offset of each evicted batch. Returns false if the batch was
    /// ignored.
    pub(crate) fn replay_for(
        &mut self,
        sent: &IdempotentBatch,
        base: Offset,
        forgets: impl FnMut(Offset),
    ) -> bool {
        let fits = base.0.checked_add(u64::from(sent.count.get())).is_some();
        let new = fits && base >= self.end();
        if new {
            self.remember(sent, base, forgets);
        }
        new
    }

    /// The first offsets of all remembered batches, in no particular order.
    pub(crate) fn bases(&self) -> impl Iterator<Item = Offset> {
        self.producers.values().flat_map(|history| history.iter().map(|batch| batch.base))
    }

    /// Forgets batches wholly below `start`, and producers left with none. O(producers), so do not call it on every
    /// append.
    pub fn forget_below(&mut self, start: Offset) {
        let recency = &mut self.recency;
        self.producers.retain(|_, history| {
            let newest = history.newest();
            history.forget_below(start);
            let kept = newest.end() > start;
            if !kept {
                recency.remove(&newest.base);
            }
            kept
        });
    }

    /// Forgets claims that extend past `end`, the log's new end, since they will never be written. The first such
    /// sequence is expected again, and a producer left with no batches is forgotten.
    pub fn cut(&mut self, end: Offset) -> Cut {
        while let Some(newest) = self.recency.last_entry() {
            let producer = *newest.get();
            let Some(history) = self.producers.get_mut(&producer) else { break };
            if history.newest().end() <= end {
                break;
            }
            newest.remove();
            if history.cut(end) {
                self.recency.insert(history.newest().base, producer);
            } else {
                self.producers.remove(&producer);
            }
        }
        if self.displaced_by > end { Cut::Rebuild } else { Cut::Exact }
    }

    fn newest(&self) -> Option<Remembered> {
        let (_, producer) = self.recency.last_key_value()?;
        self.producers.get(producer).map(History::newest)
    }

    fn remember(&mut self, sent: &IdempotentBatch, base: Offset, forgets: impl FnMut(Offset)) {
        let batch = Remembered { base, digest: sent.digest, count: sent.count };
        let displaces = match self.producers.get_mut(&sent.producer) {
            Some(history) => {
                self.recency.remove(&history.newest().base);
                history.push(sent.sequence, batch, forgets)
            }
            None => {
                let evicts = self.producers.len() >= PRODUCERS_MAX && self.evict(forgets);
                self.producers.insert(sent.producer, History::new(sent.sequence, batch));
                evicts
            }
        };
        self.recency.insert(base, sent.producer);
        if displaces {
            // Never lowered, so a cut that returned `Rebuild` keeps doing so until the rebuild.
            self.displaced_by = self.displaced_by.max(batch.end());
        }
    }

    /// Forgets the producer that appended least recently.
    fn evict(&mut self, forgets: impl FnMut(Offset)) -> bool {
        let Some((_, oldest)) = self.recency.pop_first() else { return false };
        let evicted = self.producers.remove(&oldest);
        evicted.iter().flat_map(History::iter).map(|batch| batch.base).for_each(forgets);
        evicted.is_some()
    }
}
