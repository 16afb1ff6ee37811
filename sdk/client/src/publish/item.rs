//! One accepted send. Scope: from acceptance to settlement.
//! Owns: the records, the caller's receipt, and the part of the byte budget they use.
//! Invariants: an item is settled at most once; dropping it unsettled reports an unknown outcome; dropping it frees its
//! budget.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use felix_wire::client::annotated::ENVELOPE_LEN;
use felix_wire::client::{Duplicate, Entry};
use felix_wire::id::Offset;
use felix_wire::limits::{BATCH_RECORDS_MAX, FRAME_PAYLOAD_MAX, KEY_LEN_MAX, RECORD_LEN_MAX};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use crate::error::PublishError;
use crate::publish::unreported::{Failure, Unreported};
use crate::publish::{Receipt, Stored};
use crate::spans::SendSpan;

/// Bytes of a publish frame besides names, key and records: request id, mode, producer and
/// sequence, lengths, count.
const FRAME_OVERHEAD: usize = 8 + 1 + 16 + 2 + 6 + 4;
/// The size of each record's length prefix.
const RECORD_PREFIX: usize = 4;

/// The records of one send.
#[derive(Debug)]
pub(crate) enum Payloads {
    One(Bytes),
    Many(Vec<Bytes>),
    /// Like `One` and `Many`, encoded with their metadata.
    Entry(Bytes),
    Entries(Vec<Bytes>),
}

impl Payloads {
    pub(crate) fn as_slice(&self) -> &[Bytes] {
        match self {
            Self::One(record) | Self::Entry(record) => std::slice::from_ref(record),
            Self::Many(records) | Self::Entries(records) => records,
        }
    }

    pub(crate) fn is_annotated(&self) -> bool {
        matches!(self, Self::Entry(_) | Self::Entries(_))
    }

    /// Whether a record has an id or a delay.
    pub(crate) fn has_directives(&self) -> bool {
        self.is_annotated()
            && self.as_slice().iter().any(|record| Entry::stored(record, true).has_directives())
    }

    /// Bytes of the encoded record run, if `added_key` is stored with each record.
    pub(crate) fn run_len(&self, added_key: Option<&[u8]>) -> usize {
        let head_len = RECORD_PREFIX + key_head_len(added_key);
        self.as_slice().iter().map(|record| head_len + record.len()).sum()
    }

    /// # Errors Fails for a send that no broker could accept. `names` is the total length of tenant, namespace and
    /// stream.
    pub(crate) fn check(&self, key: Option<&[u8]>, adds_key: bool, names: usize) -> Result<(), PublishError> {
        let (records, added_key) = (self.as_slice(), key.filter(|_| adds_key));
        let limit = BATCH_RECORDS_MAX as usize;
        if records.is_empty() || records.len() > limit {
            return Err(PublishError::RecordCount { records: records.len(), limit });
        }
        let key_len = key.map_or(0, <[u8]>::len);
        if key_len > KEY_LEN_MAX {
            return Err(PublishError::KeyTooLong { bytes: key_len });
        }
        let mut lengths = records.iter().map(|record| key_head_len(added_key) + record.len());
        if let Some(bytes) = lengths.find(|bytes| *bytes > RECORD_LEN_MAX) {
            return Err(PublishError::TooLarge { bytes, limit: RECORD_LEN_MAX });
        }
        let envelope = if self.is_annotated() || adds_key { ENVELOPE_LEN } else { 0 };
        let frame = envelope + FRAME_OVERHEAD + names + key_len + self.run_len(added_key);
        let limit = FRAME_PAYLOAD_MAX as usize;
        if frame > limit {
            return Err(PublishError::TooLarge { bytes: frame, limit });
        }
        Ok(())
    }
}

/// The bytes that storing a key puts before a bare value.
fn key_head_len(key: Option<&[u8]>) -> usize {
    key.map_or(0, |key| Entry::keyed(key, &[]).encoded_len())
}

/// One accepted send.
#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) key: Option<Bytes>,
    /// The payloads are bare values, and become entries with `key` when their frame is encoded. That saves a copy of each.
    adds_key: bool,
    pub(crate) payloads: Payloads,
    /// Bytes of the encoded record run.
    pub(crate) run_len: usize,
    pub(crate) accepted: Instant,
    /// How often it was requeued because its route or its stream's token was out of date.
    pub(crate) returns: u32,
    /// It shared a frame that had an invalid record, and now needs a frame of its own.
    pub(crate) isolated: bool,
    pub(crate) span: SendSpan,
    done: Option<Done>,
    _budget: Option<OwnedSemaphorePermit>,
}

/// Where the outcome of a send goes.
#[derive(Debug)]
struct Done {
    receipt: oneshot::Sender<Result<Stored, Box<Failure>>>,
    unreported: Arc<Unreported>,
}

impl Done {
    /// Acks are counted once for each frame, before this.
    fn send(self, outcome: Result<Stored, PublishError>, records: usize) {
        match &outcome {
            Ok(_) => {}
            Err(error) if error.is_outcome_unknown() => self.unreported.sends.unknown.add(records as u64),
            Err(_) => self.unreported.sends.failed.add(records as u64),
        }
        drop(self.receipt.send(outcome.map_err(|error| self.unreported.add(error))));
    }
}

impl Drop for Item {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            let error = PublishError::unknown("the client was shut down");
            self.span.failed(None, &error);
            done.send(Err(error), self.records());
        }
    }
}

impl Item {
    /// Creates an item and its receipt. Without `unreported`, the receipt is ready at once.
    pub(crate) fn new(
        key: Option<Bytes>,
        payloads: Payloads,
        unreported: Option<Arc<Unreported>>,
        accepted: Instant,
        budget: Option<OwnedSemaphorePermit>,
    ) -> (Self, Receipt) {
        let (done, receipt) = if let Some(unreported) = unreported {
            let (receipt, wait) = oneshot::channel();
            (Some(Done { receipt, unreported }), Receipt::waiting(wait))
        } else {
            (None, Receipt::accepted())
        };
        let run_len = payloads.run_len(None);
        let item = Self {
            key,
            adds_key: false,
            payloads,
            run_len,
            accepted,
            returns: 0,
            isolated: false,
            span: SendSpan::default(),
            done,
            _budget: budget,
        };
        (item, receipt)
    }

    pub(crate) fn records(&self) -> usize {
        self.payloads.as_slice().len()
    }

    /// Stores the key with each of its bare values.
    pub(crate) fn add_key(&mut self) {
        (self.adds_key, self.run_len) = (true, self.payloads.run_len(self.key.as_deref()));
    }

    /// Whether its records are sent as entries.
    pub(crate) fn is_annotated(&self) -> bool {
        self.adds_key || self.payloads.is_annotated()
    }

    /// Writes what precedes one of its payloads in a run.
    #[inline]
    pub(crate) fn put_head(&self, payload: &[u8], out: &mut impl BufMut) {
        let key = self.key.as_deref().filter(|_| self.adds_key);
        // A record's length was checked to fit a frame, whose length has 32 bits.
        out.put_u32((key_head_len(key) + payload.len()) as u32);
        if let Some(key) = key {
            Entry::keyed(key, &[]).encode(out);
        }
    }

    /// Completes the receipt.
    pub(crate) fn settle(mut self, outcome: Result<Stored, PublishError>) {
        match &outcome {
            Ok(stored) => self.span.stored(stored.shard, stored.offset),
            Err(error) => self.span.failed(error.code(), error),
        }
        if let Some(done) = self.done.take() {
            done.send(outcome, self.records());
        }
    }

    /// Ends a send that was never accepted, and whose caller gets an error instead of the receipt.
    pub(crate) fn withdraw(mut self) {
        self.span.failed(None, &PublishError::Closed);
        if let Some(done) = self.done.take() {
            done.unreported.sends.failed.add(self.records() as u64);
        }
    }
}

/// The items of one frame.
#[derive(Debug)]
pub(crate) enum Items {
    One(Item),
    Many(Vec<Item>),
}

impl Items {
    pub(crate) fn as_slice(&self) -> &[Item] {
        match self {
            Self::One(item) => std::slice::from_ref(item),
            Self::Many(items) => items,
        }
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [Item] {
        match self {
            Self::One(item) => std::slice::from_mut(item),
            Self::Many(items) => items,
        }
    }

    /// When the oldest of them was accepted.
    pub(crate) fn accepted(&self) -> Option<Instant> {
        self.as_slice().first().map(|item| item.accepted)
    }

    pub(crate) fn records(&self) -> u64 {
        self.as_slice().iter().map(|item| item.records() as u64).sum()
    }

    pub(crate) fn run_len(&self) -> usize {
        self.as_slice().iter().map(|item| item.run_len).sum()
    }

    pub(crate) fn into_vec(self) -> Vec<Item> {
        match self {
            Self::One(item) => vec![item],
            Self::Many(items) => items,
        }
    }

    /// Every record but `duplicates` was stored, starting at `base`.
    pub(crate) fn settle_stored(self, shard: u32, base: Option<Offset>, mut duplicates: &[Duplicate]) {
        if let Some(done) = self.as_slice().first().and_then(|item| item.done.as_ref()) {
            done.unreported.sends.acked.add(self.records());
        }
        let (mut next, mut index) = (base, 0);
        let mut stored = |item: Item| {
            let end = index + item.records() as u32;
            let (of_item, later) =
                duplicates.split_at(duplicates.partition_point(|duplicate| duplicate.index < end));
            let (shard, offset) = match of_item.first().filter(|first| first.index == index) {
                Some(Duplicate { earlier: Some(original), .. }) => (original.shard, Some(original.offset)),
                Some(first) => (shard, first.offset),
                None => (shard, next),
            };
            next = next.map(|next| Offset(next.get() + item.records().saturating_sub(of_item.len()) as u64));
            (duplicates, index) = (later, end);
            item.settle(Ok(Stored { shard, offset, duplicates: of_item.len() as u32 }));
        };
        match self {
            Self::One(item) => stored(item),
            Self::Many(items) => items.into_iter().for_each(stored),
        }
    }

    /// Every item failed the same way.
    pub(crate) fn settle_failed(self, error: &PublishError) {
        match self {
            Self::One(item) => item.settle(Err(error.clone())),
            Self::Many(items) => items.into_iter().for_each(|item| item.settle(Err(error.clone()))),
        }
    }
}
