//! Kafka's sequence numbers, packed into the sequence field of a batch. Scope: values.
//! Invariants: bit 63 marks them, which a native producer, counting batches from 0, never reaches. They count records
//! within an epoch and wrap at 2^31.

use felix_wire::id::Sequence;

const MARK: u64 = 1 << 63;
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
    sequence.0 & MARK != 0
}

/// The first sequence of the same epoch. These rise with the epoch.
pub(super) fn epoch_start(sequence: Sequence) -> Sequence {
    Sequence(sequence.0 & !NUMBER)
}

/// The sequence `records` later, or earlier if that is negative.
pub(super) fn advance(sequence: Sequence, records: i64) -> Sequence {
    Sequence(epoch_start(sequence).0 | sequence.0.wrapping_add_signed(records) & NUMBER)
}
