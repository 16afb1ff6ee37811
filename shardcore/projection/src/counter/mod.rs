//! The counter projection: sums of signed adds. Sans-io.
//! Scope: one [`CounterCore`] per shard of a cache, next to its [`super::cache::CacheCore`]; it has its own log, or is
//! in memory only.
//! Owns: the settled and claimed sums; the replies to idempotent adds; the progress of checkpoints.
//! Invariants: a sum never wraps; a refused add changes nothing; an idempotent add counts once, and a retry gets the
//! original reply; the settled state is the same whether it was claimed here or replayed (`tests.rs`).
//! Not here: claiming offsets and answering (`shard`).

mod checkpoint;
pub mod record;
mod replies;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::num::NonZeroU32;

use felix_logstore::record::{Batch, BatchKind};
use felix_runtime::planted::{self, Defect};
use felix_wire::id::{Offset, ProducerId, Sequence};

use crate::dedup::{Fingerprint, IdWindow, STORED_ID_BYTES, StoredId};
use crate::keys::{KEY_OVERHEAD_BYTES, KEYS_MAX, KeyTable, Slot};
use crate::producer::{IdempotentBatch, PRODUCER_BYTES_MAX, ProducerCore, Verdict};
use crate::record::{BadRecord, KEY_BYTES_MAX, RecordFault};
use crate::snapshot::Saved;
use checkpoint::Checkpointing;
pub use checkpoint::CounterStep;
use record::{CounterRecord, REPLY_BYTES, ReplyBytes, add_len, digest};
use replies::Replies;

/// Memory per counter in addition to its key.
pub const COUNTER_BYTES: usize = KEY_OVERHEAD_BYTES + size_of::<Sum>();
/// Log bytes per record in addition to its payload.
const RECORD_OVERHEAD_BYTES: u64 = 12;

/// Where the counters are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keeping {
    Logged,
    /// In memory only. Counters cannot be evicted, so new ones are refused beyond `bytes_max`.
    Memory {
        bytes_max: usize,
    },
}

/// A counter's state.
#[derive(Debug, Clone, Copy)]
struct Sum {
    /// The sum of all settled adds; `None` if there are none.
    settled: Option<i64>,
    /// The sum including claimed adds.
    claimed: i64,
    /// Its newest record, plus [`DELETED`] if that is a delete.
    record: Offset,
}

/// Puts a delete beyond every segment, so that no checkpoint brings its counter back.
const DELETED: u64 = 1 << 63;

/// The counter does not exist. Report this only once the settled end reaches `after`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absent {
    pub after: Offset,
}

const _: () = assert!(size_of::<Sum>() == 32, "the cost of a counter is stated");

/// A change that was decided and has no offset yet.
#[must_use = "an add that is not claimed never happens"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    change: Change,
    number: Option<IdempotentBatch>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Add { key: Box<[u8]>, delta: i64, sum: i64, id: Option<AddId> },
    Ids { ids: Vec<StoredId> },
    Checkpoint { key: Box<[u8]>, sum: i64 },
    Delete { key: Box<[u8]>, sum: i64 },
    Producers { snapshot: Vec<u8> },
    Replies { replies: Vec<ReplyBytes> },
}

/// The deduplication id of an add, and when the add arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddId {
    pub id: Fingerprint,
    pub at_ms: u64,
}

impl Draft {
    /// Appends the payload of its record to `out`. An idempotent add needs its own batch, whose header names
    /// [`Self::producer`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        match &self.change {
            Change::Add { key, delta, sum, id: Some(AddId { id, .. }) } => {
                CounterRecord::AddOnce { key, delta: *delta, sum: *sum, id: *id }.encode(out)
            }
            Change::Ids { ids } => CounterRecord::Ids { ids }.encode(out),
            Change::Add { key, delta, sum, id: None } => {
                CounterRecord::Add { key, delta: *delta, sum: *sum }.encode(out)
            }
            Change::Checkpoint { key, sum } => CounterRecord::Checkpoint { key, sum: *sum }.encode(out),
            Change::Delete { key, .. } => CounterRecord::Delete { key }.encode(out),
            Change::Producers { snapshot } => CounterRecord::Producers { snapshot }.encode(out),
            Change::Replies { replies } => CounterRecord::Replies { replies }.encode(out),
        }
    }

    /// The producer and sequence number for the batch header.
    pub fn producer(&self) -> Option<(ProducerId, Sequence)> {
        self.number.map(|number| (number.producer, number.sequence))
    }

    /// The sum including this add, or before this delete, to be returned once it is settled.
    pub fn sum(&self) -> i64 {
        match self.change {
            Change::Add { sum, .. } | Change::Checkpoint { sum, .. } | Change::Delete { sum, .. } => sum,
            Change::Producers { .. } | Change::Replies { .. } | Change::Ids { .. } => 0,
        }
    }
}

/// Why an add was refused. Nothing changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AddRefused {
    /// The sum would overflow. Report this only once the settled end reaches `after`.
    #[error("adding {delta} to {sum} would overflow 64 bits")]
    Overflow { sum: i64, delta: i64, after: Offset },
    #[error("a key must be at most {KEY_BYTES_MAX} bytes")]
    KeyTooLong,
    #[error("the shard has reached its counter limit")]
    TooManyCounters,
    #[error("in-memory counters are limited to {bytes_max} bytes; raise cache_memory_percent")]
    NoRoom { bytes_max: usize },
    #[error("no memory for new counters; delete some or raise key_memory_percent")]
    NoRoomForKeys,
    /// An idempotent add failed the producer's sequence check. Never `Append` or `Duplicate`.
    #[error("the add's sequence number was rejected: {0:?}")]
    Number(Verdict),
}

/// What to do with an idempotent add.
#[derive(Debug, PartialEq, Eq)]
pub enum IdempotentAdd {
    Append(Draft),
    /// A retry of an add that returned `sum`. Reply once the settled end reaches `after`. If `sum` is `None`, refuse
    /// the add as expired: a version that dropped replies compacted the log.
    Again {
        sum: Option<i64>,
        after: Offset,
    },
    /// An earlier add had the same id and returned `sum`. No sequence number is used up.
    Duplicate {
        sum: i64,
        after: Offset,
    },
}

/// The counters of one cache shard, with the producer state that deduplicates adds.
///
/// Memory: a counter costs its key and [`COUNTER_BYTES`]. Producers cost what [`ProducerCore`] documents, plus under 40
/// bytes per batch for its reply: under 10 MiB at the limit on remembered batches.
#[derive(Debug)]
pub struct CounterCore {
    keeping: Keeping,
    table: KeyTable<Sum>,
    /// Sums by the offset at which they become settled. A delete has none.
    pending: VecDeque<(Offset, Slot, Option<i64>)>,
    producers: ProducerCore,
    replies: Replies,
    pub ids: IdWindow,
    checkpointing: Checkpointing,
    saved: Saved,
    settled_end: Offset,
    /// A sum from before this offset may not lead to the next add: a skip may stand for adds that damage has destroyed,
    /// and a snapshot may be ahead of its replay.
    gap_end: Offset,
    claimed_end: Offset,
    /// There is no memory for another counter.
    keys_full: bool,
}

impl CounterCore {
    /// An empty set of counters whose first offset is `start`.
    pub fn new(keeping: Keeping, start: Offset) -> CounterCore {
        CounterCore {
            keeping,
            table: KeyTable::new(),
            pending: VecDeque::new(),
            producers: ProducerCore::new(),
            replies: Replies::default(),
            ids: IdWindow::default(),
            checkpointing: Checkpointing::default(),
            saved: Saved::default(),
            settled_end: start,
            gap_end: start,
            claimed_end: start,
            keys_full: false,
        }
    }

    /// Sets whether adds to new counters are refused.
    pub fn set_keys_full(&mut self, full: bool) {
        self.keys_full = full;
    }

    /// Sets the memory limit of in-memory counters. Existing counters stay.
    pub fn set_bytes_max(&mut self, bytes: usize) {
        if let Keeping::Memory { bytes_max } = &mut self.keeping {
            *bytes_max = bytes;
        }
    }

    /// The number of counters.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether there are no counters.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Every add below this offset is settled.
    pub fn settled_end(&self) -> Offset {
        self.settled_end
    }

    /// Log bytes still needed: each counter's newest record, an upper bound on the producer state, and the replies.
    pub fn live_bytes(&self) -> u64 {
        let each = add_len(0) as u64 + RECORD_OVERHEAD_BYTES;
        let producers = self.producers.producers() as u64 * PRODUCER_BYTES_MAX;
        let replies = (self.replies.len() * REPLY_BYTES + self.ids.len() * STORED_ID_BYTES) as u64;
        self.table.len() as u64 * each + self.table.key_bytes() as u64 + producers + replies
    }

    /// Bytes of memory that the counters take.
    pub fn memory_bytes(&self) -> usize {
        self.table.len() * COUNTER_BYTES + self.table.key_bytes()
    }

    /// The settled sum, or `None` if no add has settled. Allocates nothing.
    pub fn get(&self, key: &[u8]) -> Option<i64> {
        self.table.find(key).and_then(|slot| self.table.value(slot).settled)
    }

    /// The number of counter slots, including free ones; [`Self::counter_at`] reads them.
    pub fn slots(&self) -> u32 {
        self.table.slots()
    }

    /// The key and settled sum of the counter in `slot`, if it has a settled add. A counter keeps its slot while it exists.
    pub fn counter_at(&self, slot: u32) -> Option<(&[u8], i64)> {
        let (key, sum) = self.table.at(slot)?;
        sum.settled.map(|sum| (key, sum))
    }

    /// Decides an add.
    ///
    /// # Errors
    /// See [`AddRefused`].
    pub fn add(&self, key: &[u8], delta: i64) -> Result<Draft, AddRefused> {
        if key.len() > KEY_BYTES_MAX {
            return Err(AddRefused::KeyTooLong);
        }
        let before = match self.table.find(key) {
            Some(slot) => self.table.value(slot).claimed,
            None => {
                self.check_room(key.len())?;
                0
            }
        };
        let overflow = AddRefused::Overflow { sum: before, delta, after: self.claimed_end };
        let sum = before.checked_add(delta).ok_or(overflow)?;
        Ok(Draft { change: Change::Add { key: key.into(), delta, sum, id: None }, number: None })
    }

    /// Decides an idempotent add.
    ///
    /// # Errors
    /// See [`AddRefused`].
    pub fn add_idempotent(
        &self,
        (producer, sequence): (ProducerId, Sequence),
        key: &[u8],
        delta: i64,
    ) -> Result<IdempotentAdd, AddRefused> {
        let number =
            IdempotentBatch { producer, sequence, count: NonZeroU32::MIN, digest: digest(key, delta) };
        match self.producers.check(&number, self.settled_end) {
            Verdict::Append => {
                let draft = self.add(key, delta)?;
                Ok(IdempotentAdd::Append(Draft { number: Some(number), ..draft }))
            }
            Verdict::Duplicate { .. } if planted::is(Defect::AddCountedTwice) => {
                self.add(key, delta).map(IdempotentAdd::Append)
            }
            Verdict::Duplicate { base, end, .. } => {
                Ok(IdempotentAdd::Again { sum: self.replies.get(base), after: end })
            }
            refused => Err(AddRefused::Number(refused)),
        }
    }

    /// Decides an add with a deduplication id. A retry with the same sequence number is not reported as a duplicate.
    ///
    /// # Errors
    /// See [`AddRefused`].
    pub fn add_once(
        &self,
        once: AddId,
        number: Option<(ProducerId, Sequence)>,
        key: &[u8],
        delta: i64,
    ) -> Result<IdempotentAdd, AddRefused> {
        let mut decided = match number {
            Some(number) => self.add_idempotent(number, key, delta),
            None => self.add(key, delta).map(IdempotentAdd::Append),
        };
        match (&mut decided, self.ids.get(once.id)) {
            (Ok(IdempotentAdd::Again { sum: Some(_), .. }), _) => {}
            (_, Some(sum)) => {
                return Ok(IdempotentAdd::Duplicate { sum: sum.cast_signed(), after: self.claimed_end });
            }
            (Ok(IdempotentAdd::Append(Draft { change: Change::Add { id, .. }, .. })), None) => {
                *id = Some(once)
            }
            _ => {}
        }
        decided
    }

    /// Decides a delete.
    ///
    /// # Errors
    /// There is nothing to delete.
    pub fn delete(&self, key: &[u8]) -> Result<Draft, Absent> {
        let found =
            self.table.find(key).map(|slot| self.table.value(slot)).filter(|sum| sum.record.0 < DELETED);
        let sum = found.ok_or(Absent { after: self.claimed_end })?.claimed;
        Ok(Draft { change: Change::Delete { key: key.into(), sum }, number: None })
    }

    fn check_room(&self, key_len: usize) -> Result<(), AddRefused> {
        if self.table.len() >= KEYS_MAX {
            return Err(AddRefused::TooManyCounters);
        }
        if self.keys_full {
            return Err(AddRefused::NoRoomForKeys);
        }
        match self.keeping {
            Keeping::Memory { bytes_max } if self.memory_bytes() + COUNTER_BYTES + key_len > bytes_max => {
                Err(AddRefused::NoRoom { bytes_max })
            }
            _ => Ok(()),
        }
    }

    /// Records that `draft` has the offset `at`. Later adds see it at once, and reads see it once it is settled.
    ///
    /// # Panics
    /// If offsets do not increase, or the draft is not based on the newest sum.
    pub fn claimed(&mut self, draft: Draft, at: Offset) {
        assert!(at >= self.claimed_end, "adds are claimed in offset order");
        self.claimed_end = Offset(at.0 + 1);
        let draft_sum = draft.sum();
        let Draft { change, number } = draft;
        if let Some(number) = number {
            self.replies.claimed(&mut self.producers, &number, (at, draft_sum));
        }
        match change {
            Change::Add { key, delta, sum, id } => {
                if let Some(AddId { id, at_ms }) = id {
                    self.ids.insert(id, sum.cast_unsigned(), at_ms);
                }
                let slot = match self.table.find(&key) {
                    Some(slot) => slot,
                    None => self.table.insert(key, Sum { settled: None, claimed: 0, record: at }),
                };
                let known = self.table.value_mut(slot);
                assert_eq!(known.claimed.checked_add(delta), Some(sum), "a draft is claimed before the next");
                (known.claimed, known.record) = (sum, at);
                self.pending.push_back((at, slot, Some(sum)));
            }
            Change::Delete { key, .. } => {
                let slot = self.table.find(&key).expect("a draft is claimed before the next");
                let known = self.table.value_mut(slot);
                (known.claimed, known.record) = (0, Offset(at.0 | DELETED));
                self.pending.push_back((at, slot, None));
            }
            Change::Checkpoint { key, sum } => {
                let slot = self.table.find(&key).expect("a draft is claimed before the next");
                let known = self.table.value_mut(slot);
                assert_eq!(known.claimed, sum, "a draft is claimed before the next");
                known.record = at;
            }
            Change::Producers { .. } | Change::Replies { .. } | Change::Ids { .. } => {}
        }
    }

    /// Claims and settles a draft of in-memory counters in one step. Returns the sum.
    ///
    /// # Panics
    /// When the counters have a log.
    pub fn apply(&mut self, draft: Draft) -> i64 {
        assert!(self.keeping != Keeping::Logged, "a log gives the offsets of its counters");
        let (sum, at) = (draft.sum(), self.claimed_end);
        self.claimed(draft, at);
        self.settle(self.claimed_end);
        sum
    }

    /// Settles every add below `end`.
    pub fn settle(&mut self, end: Offset) {
        while let Some((at, slot, sum)) = self.pending.pop_front_if(|(at, _, _)| *at < end) {
            let known = self.table.value_mut(slot);
            known.settled = sum;
            if known.record.0 == at.0 | DELETED {
                self.table.remove(slot);
            }
        }
        self.settled_end = self.settled_end.max(end);
        self.claimed_end = self.claimed_end.max(end);
    }

    /// Drops the unsettled adds, whose outcome is unknown, when the log fails or leaves. Only reads are allowed
    /// afterwards. Returns how many adds there were.
    pub fn stop(&mut self) -> usize {
        std::mem::take(&mut self.pending).len()
    }

    /// Applies a batch from the log. Batches must come in offset order, with no claims in between.
    ///
    /// # Errors
    /// The first record that cannot be decoded or contradicts an earlier one. The records before it were applied.
    pub fn replay(&mut self, batch: &Batch) -> Result<(), BadRecord> {
        let head = batch.head();
        if head.kind == BatchKind::Data {
            let known_end = self.settled_end;
            for record in batch.records().filter(|record| record.offset >= known_end) {
                let taken = CounterRecord::decode(&record.payload).and_then(|found| {
                    self.replay_record(found, record.offset, record.timestamp_ms, head.producer)
                });
                taken.map_err(|fault| BadRecord { offset: record.offset, fault })?;
            }
        } else if head.kind == BatchKind::Skip {
            self.gap_end = self.gap_end.max(head.end());
        }
        self.settle(head.end());
        Ok(())
    }

    fn replay_record(
        &mut self,
        record: CounterRecord<'_>,
        at: Offset,
        at_ms: u64,
        producer: Option<(ProducerId, Sequence)>,
    ) -> Result<(), RecordFault> {
        let (key, delta, sum) = match record {
            CounterRecord::Add { key, delta, sum } => (key, delta, sum),
            CounterRecord::AddOnce { key, delta, sum, id } => {
                if !planted::is(Defect::AddIdsForgotten) {
                    self.ids.insert(id, sum.cast_unsigned(), at_ms);
                }
                (key, delta, sum)
            }
            CounterRecord::Ids { ids } => {
                self.ids.restore(ids);
                return Ok(());
            }
            CounterRecord::Checkpoint { key, sum } => (key, 0, sum),
            CounterRecord::Delete { key } => {
                // Compaction may have removed its adds.
                self.table.find(key).map(|slot| self.table.remove(slot));
                return Ok(());
            }
            CounterRecord::Producers { snapshot } => {
                let decoded = ProducerCore::decode(snapshot);
                let (producers, _) = decoded.map_err(|_| RecordFault::Malformed("producers"))?;
                self.producers = producers;
                self.replies.replay_producers(&self.producers);
                return Ok(());
            }
            CounterRecord::Replies { replies } => {
                self.replies.replay_replies(replies);
                return Ok(());
            }
        };
        let known = Sum { settled: Some(sum), claimed: sum, record: at };
        match self.table.find(key) {
            Some(slot) => {
                let before = self.table.value_mut(slot);
                if before.record >= self.gap_end && before.claimed.checked_add(delta) != Some(sum) {
                    return Err(RecordFault::Malformed("a sum that does not follow from the one before"));
                }
                *before = known;
            }
            None => {
                self.table.insert(key.into(), known);
            }
        }
        if let Some((producer, sequence)) = producer {
            let digest = digest(key, delta);
            let number = IdempotentBatch { producer, sequence, count: NonZeroU32::MIN, digest };
            self.replies.replay(&mut self.producers, &number, (at, sum));
        }
        Ok(())
    }
}
