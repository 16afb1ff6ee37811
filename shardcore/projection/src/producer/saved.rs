//! The batches that have left a stream's log, which producers may still retry. Sans-io.
//! Scope: part of [`ProducerCore`], and one [`SavedProducers`] per group log.
//! Invariants: a saved state is complete up to its offset and replaces the one before; no input causes a panic.
//! Not here: when the state is saved, restored and expired (`shard::producers::removed`).

use bytes::Bytes;
use felix_wire::id::{Offset, Sequence};

use super::history::{History, Remembered};
use super::kafka::{advance, is_kafka};
use super::{IdempotentBatch, ProducerCore};
use crate::group::record::PRODUCERS;
use crate::record::{Fields, RECORD_VERSION, RecordFault};

/// The memory that a producer and a batch are charged, including unused capacity.
const PRODUCER_BYTES: usize = 190;
const BATCH_BYTES: usize = 2 * size_of::<Remembered>();

/// The newest record of a group log that holds producers.
#[derive(Debug, Default)]
pub struct SavedProducers {
    /// Its offset in the group log, unless there is no such record or the log can do without it.
    pub at: Option<Offset>,
    pub record_bytes: usize,
    /// What a replay has found, until a leader takes it.
    snapshot: Bytes,
}

impl SavedProducers {
    /// Describes a record that a leader has written.
    pub fn written(at: Option<Offset>, record_bytes: usize) -> SavedProducers {
        SavedProducers { at, record_bytes, snapshot: Bytes::new() }
    }

    /// Applies the record at `offset` of the group log if it holds producers, and returns whether it does.
    ///
    /// # Errors
    /// The record is malformed.
    pub fn replay(&mut self, offset: Offset, payload: &[u8]) -> Result<bool, RecordFault> {
        let (PRODUCERS, fields) = Fields::open(payload)? else { return Ok(false) };
        // A copy, so that the rest of the page is freed.
        let snapshot = Bytes::copy_from_slice(fields.rest());
        *self = SavedProducers { at: Some(offset), record_bytes: payload.len(), snapshot };
        Ok(true)
    }

    /// The replayed producers, once, and the offset below which they have every batch that was remembered.
    pub fn take(&mut self) -> Option<(ProducerCore, Offset)> {
        ProducerCore::decode(&std::mem::take(&mut self.snapshot)).ok()
    }
}

impl ProducerCore {
    /// The first offset of the oldest remembered batch. O(producers).
    pub fn oldest(&self) -> Option<Offset> {
        self.producers.values().filter_map(|history| history.iter().next()).map(|batch| batch.base).min()
    }

    /// Appends a record for the group log, with the batches that begin below `end`. Returns the offset that it covers, which
    /// exceeds `end` if that lies inside a batch.
    pub fn save_below(&self, end: Offset, out: &mut Vec<u8>) -> Offset {
        let batches = self.producers.values().flat_map(History::iter);
        let end = batches.filter(|batch| batch.base < end).map(Remembered::end).fold(end, Offset::max);
        let mut older = self.clone();
        // Batches that later ones have displaced cannot be retried any more.
        let _ = older.cut(end);
        out.extend_from_slice(&[RECORD_VERSION, PRODUCERS]);
        older.encode(end, out);
        end
    }

    /// Adds the batches of `saved` that begin below `start`. The log, which begins there, is the authority for the others.
    pub fn restore_below(&mut self, saved: &ProducerCore, start: Offset) {
        let mut batches = Vec::from_iter(saved.batches().filter(|(_, base)| *base < start));
        batches.extend(self.batches());
        batches.sort_by_key(|(_, base)| *base);
        *self = ProducerCore { displaced_by: self.end().max(start), ..ProducerCore::default() };
        batches.iter().for_each(|(sent, base)| self.replay(sent, *base));
    }

    /// The memory of the batches that begin below `start`, and of the producers that have no others.
    pub fn bytes_below(&self, start: Offset) -> usize {
        self.producers.values().map(|history| bytes_below(history, start)).sum()
    }

    /// Forgets the oldest batches below `start`, until the rest take at most `bytes_max`.
    pub fn shrink_below(&mut self, start: Offset, bytes_max: usize) {
        let mut bytes = 0;
        let first_excess =
            self.recency.values().rev().filter_map(|id| self.producers.get(id)).find(|history| {
                bytes += bytes_below(history, start);
                bytes > bytes_max
            });
        if let Some(end) = first_excess.map(|history| history.newest().end()) {
            self.forget_below(end.min(start));
        }
    }

    /// Every remembered batch with its first offset, in no particular order.
    fn batches(&self) -> impl Iterator<Item = (IdempotentBatch, Offset)> {
        self.producers.iter().flat_map(|(&producer, history)| {
            let mut sequence = history.last();
            history.iter().rev().enumerate().map(move |(age, &Remembered { base, digest, count })| {
                sequence = match age {
                    0 => sequence,
                    _ if is_kafka(sequence) => advance(sequence, -i64::from(count.get())),
                    _ => Sequence(sequence.0 - 1),
                };
                (IdempotentBatch { producer, sequence, count, digest }, base)
            })
        })
    }
}

fn bytes_below(history: &History, start: Offset) -> usize {
    let count = history.iter().take_while(|batch| batch.base < start).count();
    count * BATCH_BYTES + if count == history.len() { PRODUCER_BYTES } else { 0 }
}
