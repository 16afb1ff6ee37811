//! Claims offsets and appends batches at them. Scope: part of [`Log`].
//! Invariants: a claim is granted only if its bytes fit its segment, with the worst-case padding; claims are appended
//! in the order in which they were granted.
//! Not here: submitting.

use std::num::NonZeroU32;

use bytes::Bytes;
use felix_wire::client::Records;
use felix_wire::id::{Generation, Offset, ProducerId, Sequence};

use super::pieces::{Pending, Waiting};
use super::{Log, StopReason};
use crate::checksum::Epoch;
use crate::id::SegmentSeq;
use crate::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, GROWN_BYTES_MAX};
use crate::record::{Batch, BatchHead, BatchKind, Encoded, Encoder, Newest, encoded_len};

/// Offsets that are reserved and not yet appended. Not `Clone`, so each claim is appended once.
#[derive(Debug)]
#[must_use = "a dropped claim is a hole in the log"]
pub struct Claim {
    base: Offset,
    count: NonZeroU32,
    payload_bytes: usize,
    len: usize,
    segment: SegmentSeq,
    epoch: Epoch,
    kind: BatchKind,
}

impl Claim {
    /// The first offset.
    #[must_use]
    pub fn base(&self) -> Offset {
        self.base
    }

    /// How many offsets.
    #[must_use]
    pub fn count(&self) -> NonZeroU32 {
        self.count
    }
}

/// Why a claim failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// No such log on this engine.
    #[error("no such log here")]
    Unknown,
    #[error("the log is read-only: {0}")]
    Stopped(StopReason),
    /// More records or bytes than a batch may have.
    #[error("a batch can have at most {BATCH_RECORDS_MAX} records and {BATCH_BYTES_MAX} bytes")]
    TooLarge,
    /// A segment is being prepared, or memory is full of unwritten data. `Event::Room` follows.
    #[error("the write buffer is full")]
    NoRoom,
    /// The volume is nearly full. Writes resume automatically once there is space.
    #[error("the volume is nearly full")]
    NoSpace,
}

/// The header fields that the caller supplies for a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendMeta {
    pub generation: Generation,
    /// Milliseconds since 1970.
    pub timestamp_ms: u64,
    pub producer: Option<(ProducerId, Sequence)>,
    /// See [`BatchHead::annotated`].
    pub annotated: bool,
}

impl Log {
    /// Claims the next `count` offsets for a batch of `count` records whose payloads total `payload_bytes`.
    ///
    /// # Errors
    /// No offsets were claimed. `NoRoom` means that a segment must be opened first: see `Log::wants_segment`.
    pub fn claim(
        &mut self,
        kind: BatchKind,
        count: NonZeroU32,
        payload_bytes: usize,
    ) -> Result<Claim, ClaimError> {
        if let Some(reason) = self.stop {
            return Err(ClaimError::Stopped(reason));
        }
        if self.skip_to.is_some() {
            return Err(ClaimError::NoRoom);
        }
        let records = if kind == BatchKind::Skip { 0 } else { count.get() };
        let len = payload_bytes
            .checked_add(records as usize * crate::record::RECORD_HEAD_BYTES)
            .filter(|bytes| *bytes < BATCH_BYTES_MAX as usize)
            .map(|_| encoded_len(records as usize, payload_bytes));
        let Some(len) = len.filter(|len| *len <= BATCH_BYTES_MAX as usize && records <= BATCH_RECORDS_MAX)
        else {
            return Err(ClaimError::TooLarge);
        };
        let Some(segment) = self.reserve(len) else { return Err(ClaimError::NoRoom) };
        let (seq, epoch) = (segment.seq, segment.epoch);
        let base = self.claimed;
        let end = base.0.checked_add(u64::from(count.get())).ok_or(ClaimError::TooLarge)?;
        self.claimed = Offset(end);
        Ok(Claim { base, count, payload_bytes, len, segment: seq, epoch, kind })
    }

    /// Appends skip batches for the offsets that recovery ruled out; each covers fewer than 2^32. Returns false if the
    /// rest has to wait for a segment.
    pub(crate) fn append_skip(&mut self) -> bool {
        let Some(next) = self.skip_to.take() else { return true };
        assert!(!self.is_replicated(), "a replica appends nothing by itself");
        while let Some(count) = NonZeroU32::new(u32::try_from(next.0 - self.claimed.0).unwrap_or(u32::MAX)) {
            let Ok(claim) = self.claim(BatchKind::Skip, count, 0) else {
                self.skip_to = Some(next);
                return false;
            };
            let meta =
                AppendMeta { generation: Generation(0), timestamp_ms: 0, producer: None, annotated: false };
            self.append(claim, meta, std::iter::empty());
        }
        true
    }

    /// Encodes and queues the batch for a claim. `records` yields each time and payload; payloads are copied once.
    ///
    /// # Panics
    /// If claims are appended out of order, or the records do not match the claim.
    pub fn append<'a>(
        &mut self,
        claim: Claim,
        meta: AppendMeta,
        records: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> Batch {
        assert_eq!(claim.base, self.appended, "claims are appended in order");
        let head = self.head_of(&claim, meta);
        let mut encoder = Encoder::new(head, claim.epoch, claim.payload_bytes);
        let mut newest = Newest::new(&head);
        encoder
            .push_all(records.inspect(|&(timestamp_ms, payload)| newest.note(&head, timestamp_ms, payload)));
        self.append_encoded(&claim, encoder.finish_blocks(), newest)
    }

    /// As [`Log::append`], with the arguments of [`Batch::pack`].
    pub(crate) fn append_packed(
        &mut self,
        claim: Claim,
        meta: AppendMeta,
        records: &mut Records,
        digest: impl FnOnce(&Records, Option<u32>) -> u64,
    ) -> Batch {
        assert_eq!(claim.base, self.appended, "claims are appended in order");
        let head = BatchHead {
            kind: BatchKind::Data,
            annotated: records.is_annotated(),
            ..self.head_of(&claim, meta)
        };
        let encoded = Batch::pack(head, claim.epoch, records, digest);
        let newest = encoded.batch.newest();
        self.append_encoded(&claim, encoded, newest)
    }

    /// As [`Log::append`] with the records of `batch`, whose memory it takes over if it can.
    pub(super) fn append_batch(&mut self, claim: Claim, meta: AppendMeta, batch: Batch) -> Batch {
        assert_eq!(claim.base, self.appended, "claims are appended in order");
        let BatchHead { kind, kept, .. } = *batch.head();
        let head = BatchHead { kind, kept, ..self.head_of(&claim, meta) };
        let encoded = match batch.reseal(head, claim.epoch) {
            Ok(resealed) => resealed,
            Err(batch) if kept.is_some() => {
                Encoded { batch: batch.encoded_again(head, claim.epoch), blocks: None }
            }
            Err(batch) => {
                let records = batch.record_refs().map(|record| (record.timestamp_ms, record.payload));
                return self.append(claim, meta, records);
            }
        };
        // The log's own copy must not keep decompressed records.
        let newest = encoded.batch.clone().newest();
        self.append_encoded(&claim, encoded, newest)
    }

    fn append_encoded(&mut self, claim: &Claim, Encoded { batch, blocks }: Encoded, newest: Newest) -> Batch {
        assert_eq!(batch.bytes().len(), claim.len, "a batch has the bytes it claimed");
        self.appended = batch.head().end();
        if self.stop.is_some() {
            // Claimed before the log stopped: it will never settle.
            return batch;
        }
        self.holes.note(batch.head());
        self.queue(claim, Waiting::Whole(batch.clone()), blocks, newest.appended_ms, newest.event_ms);
        batch
    }

    /// Starts the batch for a claim with one record. [`Log::grow`] can add more until the batch is submitted.
    ///
    /// # Panics
    /// If claims are appended out of order, or the record does not match the claim.
    pub(crate) fn append_growing(&mut self, claim: Claim, meta: AppendMeta, payload: &[u8]) {
        assert_eq!(claim.base, self.appended, "claims are appended in order");
        let head = self.head_of(&claim, meta);
        let encoder = Encoder::growing(head, claim.epoch, (meta.timestamp_ms, payload));
        assert_eq!((claim.count.get(), encoder.encoded_len()), (1, claim.len), "a batch has what it claimed");
        self.appended = head.end();
        if self.stop.is_none() {
            let event_ms = head.event_time_ms(meta.timestamp_ms, payload);
            self.queue(&claim, Waiting::Grows(encoder), None, meta.timestamp_ms, event_ms);
        }
    }

    /// Adds a record to the last appended batch, if that batch is still growing, has the same generation and has room.
    /// Returns the record's offset, or `None` if it needs its own claim.
    pub fn grow(&mut self, meta: AppendMeta, payload: &[u8]) -> Option<Offset> {
        let growth = self.growth(meta, payload.len())?;
        let segment = self.open.iter_mut().find(|open| !open.full)?;
        let last = self.pending.back_mut()?;
        let Waiting::Grows(encoder) = &mut last.batch else { return None };
        encoder.grow(meta.timestamp_ms, payload);
        last.newest_ms = last.newest_ms.max(meta.timestamp_ms);
        last.event_ms = last.event_ms.max(encoder.head().event_time_ms(meta.timestamp_ms, payload));
        segment.pending_bytes += growth as u64;
        self.memory_bytes += growth;
        let at = self.claimed;
        self.claimed = encoder.head().end();
        self.appended = self.claimed;
        Some(at)
    }

    /// The bytes by which a record of `payload_bytes` would grow the last appended batch, or `None` if it cannot join.
    #[must_use]
    pub fn growth(&self, meta: AppendMeta, payload_bytes: usize) -> Option<usize> {
        let last = self.pending.back().filter(|_| self.claimed == self.appended)?;
        let Waiting::Grows(encoder) = &last.batch else { return None };
        let head = encoder.head();
        let (len, grown) = (encoder.encoded_len(), encoder.grown_len(payload_bytes));
        let fits = grown <= GROWN_BYTES_MAX && head.count < BATCH_RECORDS_MAX && self.claimed.0 < u64::MAX;
        let segment = self.open.iter().find(|open| !open.full)?;
        let same = segment.seq == last.segment
            && head.generation == meta.generation
            && head.annotated == meta.annotated
            && head.producer.or(meta.producer).is_none();
        (fits && same && segment.fits(grown - len)).then_some(grown - len)
    }

    fn head_of(&self, claim: &Claim, meta: AppendMeta) -> BatchHead {
        BatchHead {
            kind: claim.kind,
            base: claim.base,
            count: claim.count.get(),
            generation: meta.generation,
            lineage: self.lineage,
            durable_end: self.durable.end,
            timestamp_ms: meta.timestamp_ms,
            producer: meta.producer,
            annotated: meta.annotated,
            kept: None,
        }
    }

    fn queue(&mut self, claim: &Claim, batch: Waiting, blocks: Option<Bytes>, newest_ms: u64, event_ms: u64) {
        self.unstamped += 1;
        self.memory_bytes += claim.len;
        self.pending.push_back(Pending { batch, blocks, segment: claim.segment, newest_ms, event_ms });
    }
}
