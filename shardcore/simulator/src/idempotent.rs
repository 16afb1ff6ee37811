//! The unconfirmed batches of an idempotent publisher. Scope: one per idempotent publishing stream, across its
//! reconnections. Owns: its producer, the next sequence number of each shard, and the batches to resend.
//! Invariants: a shard's batches are sent in sequence order, and resent in that order after a refusal or an unknown
//! outcome; a batch that may have been stored is never treated as refused.
//! Not here: frames and replies (`publisher`).

use std::collections::{BTreeMap, VecDeque};

use felix_wire::id::{ProducerId, Sequence};

use crate::check::{Fate, Model, RecordId, ShardKey};

/// The most open batches. It is fewer than a shard remembers.
const OPEN_MAX: usize = 48;

/// One batch.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub shard: ShardKey,
    pub sequence: Sequence,
    pub first: RecordId,
    /// Lengths of its records.
    pub lens: Vec<usize>,
    pub json: bool,
    /// An earlier attempt has an unknown outcome.
    pub maybe: bool,
}

/// An idempotent producer's sequence numbers and open batches.
#[derive(Debug, Default)]
pub(crate) struct IdempotentProducer {
    pub producer: Option<ProducerId>,
    next: BTreeMap<ShardKey, u64>,
    open: VecDeque<Batch>,
    /// By shard: the first sequence number that it has proved it will never store, because its stream has grown.
    closed: BTreeMap<ShardKey, Sequence>,
    /// How many batches of `open` have been sent on the current stream.
    sent: usize,
    /// Sending is paused until every attempt is answered. All open batches are then resent.
    halted: bool,
    /// The producer cannot continue, so its open batches are abandoned.
    over: bool,
}

impl IdempotentProducer {
    /// Whether nothing is open.
    pub(crate) fn is_settled(&self) -> bool {
        self.open.is_empty() && !self.halted
    }

    /// Whether a batch waits to be sent again.
    pub(crate) fn has_unsent(&self) -> bool {
        !self.halted && self.sent < self.open.len()
    }

    /// Whether a new batch may be created.
    pub(crate) fn has_room(&self) -> bool {
        !self.halted && self.sent == self.open.len() && self.open.len() < OPEN_MAX
    }

    /// The next batch to send again.
    pub(crate) fn resend(&mut self, model: &mut Model) -> Option<Batch> {
        let batch = self.open.get(self.sent)?;
        self.sent += 1;
        model.resend(batch.shard, batch.first, batch.lens.len() as u64);
        Some(batch.clone())
    }

    /// A new batch, which is sent now.
    pub(crate) fn push(&mut self, shard: ShardKey, first: RecordId, lens: Vec<usize>, json: bool) -> Batch {
        let next = self.next.entry(shard).or_insert(0);
        let batch = Batch { shard, sequence: Sequence(*next), first, lens, json, maybe: false };
        *next += 1;
        self.open.push_back(batch.clone());
        self.sent += 1;
        batch
    }

    fn find(&self, shard: ShardKey, sequence: Sequence) -> Option<usize> {
        self.open.iter().position(|batch| batch.shard == shard && batch.sequence == sequence)
    }

    /// Notes that the batch is stored.
    pub(crate) fn acked(&mut self, shard: ShardKey, sequence: Sequence) {
        if let Some(at) = self.find(shard, sequence) {
            self.open.remove(at);
            self.sent -= 1;
        }
    }

    /// Drops a batch that its shard will never store, nor any later one.
    pub(crate) fn close(&mut self, shard: ShardKey, sequence: Sequence) {
        self.closed.entry(shard).and_modify(|first| *first = sequence.min(*first)).or_insert(sequence);
        self.acked(shard, sequence);
    }

    pub(crate) fn is_closed(&self, shard: ShardKey, sequence: Option<Sequence>) -> bool {
        self.closed.get(&shard).is_some_and(|first| Some(*first) <= sequence)
    }

    /// Notes that this attempt has an unknown outcome.
    pub(crate) fn unknown(&mut self, shard: ShardKey, sequence: Sequence) {
        if let Some(at) = self.find(shard, sequence) {
            self.open[at].maybe = true;
        }
        self.halted = true;
    }

    /// Notes that this attempt was not stored, and returns the batch's resulting fate.
    pub(crate) fn refused(&mut self, shard: ShardKey, sequence: Sequence) -> Fate {
        self.halted = true;
        match self.find(shard, sequence) {
            Some(at) if self.open[at].maybe => Fate::Unknown,
            _ => Fate::Refused,
        }
    }

    /// Whether an open batch explains why the shard expects `expected`.
    pub(crate) fn is_open(&self, shard: ShardKey, expected: Sequence) -> bool {
        self.find(shard, expected).is_some()
    }

    /// Abandons the open batches, because the producer cannot continue with them.
    pub(crate) fn give_up(&mut self) {
        (self.halted, self.over) = (true, true);
    }

    /// Notes that every attempt on the stream was answered, so open batches can be resent or forgotten. Returns whether
    /// sending was halted.
    pub(crate) fn resume(&mut self) -> bool {
        if !self.halted {
            return false;
        }
        self.sent = 0;
        self.halted = false;
        if std::mem::take(&mut self.over) {
            *self = IdempotentProducer::default();
        }
        true
    }

    /// Handles the loss of its stream: the outcomes of the batches in flight are unknown.
    pub(crate) fn lost(&mut self) {
        for batch in self.open.iter_mut().take(self.sent) {
            batch.maybe = true;
        }
        self.halted = true;
        self.resume();
    }

    /// Drops the open batches without resending them.
    pub(crate) fn forget(&mut self) {
        *self = IdempotentProducer::default();
    }
}
