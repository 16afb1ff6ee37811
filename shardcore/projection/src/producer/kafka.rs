//! Kafka's sequence numbers, packed into the sequence field of a batch.
//! Invariants: bit 63 marks them, which a native producer, counting batches from 0, never reaches. They count records
//! within an epoch and wrap at 2^31.

use std::collections::BTreeMap;

use felix_wire::id::{ProducerId, Sequence};

use super::{IdempotentBatch, PRODUCERS_MAX};

const MARK: u64 = 1 << 63;
const EPOCH: u64 = 0x7fff << 32;
const NUMBER: u64 = (1 << 31) - 1;

/// Caps a native client's sequence. One that is out of range is then refused as a gap, not read as Kafka's.
pub fn native_sequence(sequence: Sequence) -> Sequence {
    sequence.min(Sequence(MARK - 1))
}

/// The sequence of a Kafka batch. Neither argument may be negative.
pub fn kafka_sequence(epoch: i16, first_record: i32) -> Sequence {
    Sequence(MARK | u64::from(epoch.cast_unsigned()) << 32 | u64::from(first_record.cast_unsigned()) & NUMBER)
}

pub(super) fn is_kafka(sequence: Sequence) -> bool {
    sequence.0 & !(EPOCH | NUMBER) == MARK
}

/// The first sequence of the same epoch. These rise with the epoch.
pub(super) fn epoch_start(sequence: Sequence) -> Sequence {
    Sequence(sequence.0 & !NUMBER)
}

/// The sequence `records` later, or earlier if that is negative.
pub fn advance(sequence: Sequence, records: i64) -> Sequence {
    Sequence(epoch_start(sequence).0 | sequence.0.wrapping_add_signed(records) & NUMBER)
}

/// Kafka producers that a shard does not know and that did not start at 0, each with the lowest sequence seen.
///
/// Such a producer may have been forgotten, or its topic recreated, and a final refusal would kill its client. But its
/// first batch may also have failed on the way, and accepting a later one would then lose that (KAFKA-15591). So the
/// shard requests a retry, which clients start with their oldest unacknowledged batch.
#[derive(Debug, Default)]
pub struct Strangers(BTreeMap<ProducerId, Sequence>);

impl Strangers {
    /// Whether `sent` is the retry of the lowest batch that was refused before.
    pub fn is_oldest_unacked(&mut self, sent: &IdempotentBatch) -> bool {
        let lowest = self.0.get(&sent.producer).copied();
        let lowest = lowest.filter(|lowest| epoch_start(*lowest) == epoch_start(sent.sequence));
        if lowest.is_none() && self.0.len() >= PRODUCERS_MAX {
            self.0.pop_first();
        }
        self.0.insert(sent.producer, lowest.map_or(sent.sequence, |lowest| lowest.min(sent.sequence)));
        lowest == Some(sent.sequence)
    }

    /// Call this once a batch is stored. A batch that passed the check may still find no room, and is then checked again.
    pub fn forget(&mut self, producer: ProducerId) {
        self.0.remove(&producer);
    }
}
