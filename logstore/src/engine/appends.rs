//! Claims and appends: batches, single records, packed batches, and copies from a leader. Scope: part of [`Engine`].
//! Invariants: a record is refused whenever a claim would be; a record joins a batch of its log that is still waiting
//! to be submitted, so that many records cost little more than one.
//! Not here: writing batches to disk (`router`).
//!
//! On a nearly full volume, records from the leader may use a quarter of the space that the broker keeps free, and three
//! quarters once the replica has waited for 3 s, so that an election can finish. Start records may use seven eighths. Beyond
//! that, the replica waits for space.

use std::num::NonZeroU32;

use felix_wire::client::Records;
use felix_wire::id::Offset;

use super::commit::SlotSupply;
use super::room::LOG_MEMORY_SHARE;
use super::space::Reserve;
use super::{Engine, LogId};
use crate::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use crate::log::{AppendMeta, Claim, ClaimError, Log, StopReason};
use crate::record::{BATCH_HEAD_BYTES, BATCH_VERSION_PACKED, Batch, BatchKind, encoded_len, packed_len};

impl Engine {
    /// Claims the next `count` offsets of `log` for a batch whose payloads total `payload_bytes`.
    ///
    /// # Errors
    /// No offsets were claimed. After `NoRoom`, an `Event::Room` signals when to retry.
    pub fn claim(
        &mut self,
        log: LogId,
        kind: BatchKind,
        count: NonZeroU32,
        payload_bytes: usize,
    ) -> Result<Claim, ClaimError> {
        let refuses = matches!(kind, BatchKind::Data | BatchKind::Commit) && self.refuses(log);
        self.claim_if(self.has_space() && !refuses, log, kind, (count, payload_bytes))
    }

    /// Claims offsets for data that frees older segments once it is durable. Low space does not refuse the claim: its
    /// segment may use up to half of the disk reserve. The caller must not claim more than the data frees.
    ///
    /// # Errors
    /// As [`Engine::claim`].
    pub fn claim_freeing(
        &mut self,
        log: LogId,
        kind: BatchKind,
        count: NonZeroU32,
        payload_bytes: usize,
    ) -> Result<Claim, ClaimError> {
        let short = self.space.is_full();
        let no_slots = self.commit.slot_supply() == SlotSupply::Nowhere;
        let entry = self.logs.get_mut(&log).ok_or(ClaimError::Unknown)?;
        if no_slots || (entry.is_starved() && !short) {
            return Err(ClaimError::NoSpace);
        }
        entry.retry_allocation();
        let claim = self.claim_if(true, log, kind, (count, payload_bytes));
        if let Some(entry) = self.logs.get_mut(&log) {
            entry.space.frees = short && matches!(claim, Err(ClaimError::NoRoom));
        }
        claim
    }

    /// Appends the batch for a claim; the next [`Engine::poll`] submits it. Returns the batch as encoded on disk, or
    /// `None` if the log no longer exists, in which case nothing is written.
    pub fn append<'a>(
        &mut self,
        log: LogId,
        claim: Claim,
        meta: AppendMeta,
        records: impl Iterator<Item = (u64, &'a [u8])>,
    ) -> Option<Batch> {
        let batch = self.logs.with(log, |log| log.append(claim, meta, records))?;
        self.logs.mark_due(log);
        Some(batch)
    }

    /// Appends one record to `log`, with the timestamp of its batch, and returns its offset. The record joins the
    /// previous batch if that is small and not yet submitted; otherwise it starts a batch that others may join. The
    /// next [`Engine::poll`] submits it.
    ///
    /// # Errors
    /// Nothing was appended; as [`Engine::claim`].
    pub fn write(&mut self, log: LogId, meta: AppendMeta, payload: &[u8]) -> Result<Offset, ClaimError> {
        if let Some(at) = self.grow(log, meta, payload) {
            return Ok(at);
        }
        let claim = self.claim(log, BatchKind::Data, NonZeroU32::MIN, payload.len())?;
        let base = claim.base();
        self.logs.with(log, |log| log.append_growing(claim, meta, payload));
        Ok(base)
    }

    /// Appends `records` as one packed batch, compressed if they have that form. It takes over their buffer if it can,
    /// which leaves them empty. `digest` gets the CRC-32C of their run, unless that is stored compressed.
    ///
    /// # Errors
    /// Nothing was appended, and the records are unchanged; as [`Engine::claim`].
    pub fn write_packed(
        &mut self,
        log: LogId,
        meta: AppendMeta,
        records: &mut Records,
        digest: impl FnOnce(&Records, Option<u32>) -> u64,
    ) -> Result<Batch, ClaimError> {
        let (len, count) =
            packed_len(records).zip(NonZeroU32::new(records.count())).ok_or(ClaimError::TooLarge)?;
        let has_space = self.has_space() && !self.refuses(log);
        // Like a skip, it has a size that does not follow from its number of offsets.
        let claim = self.claim_if(has_space, log, BatchKind::Skip, (count, len - BATCH_HEAD_BYTES))?;
        self.logs.with(log, |log| log.append_packed(claim, meta, records, digest)).ok_or(ClaimError::Unknown)
    }

    /// Appends a batch with the offsets, term, times, producer and records of `batch`. It may use the disk reserve.
    ///
    /// # Errors
    /// As [`Engine::claim`], except that a full volume gives `NoRoom`, and `Event::Room` follows once there is space.
    ///
    /// # Panics
    /// Unless `batch` starts at the end of the log.
    pub fn append_copy(&mut self, log: LogId, batch: &Batch) -> Result<Batch, ClaimError> {
        self.claim_copy(log, batch).map(|claim| self.finish_copy(log, claim, batch.clone()))
    }

    /// The first half of [`Engine::append_copy`]. Call [`Engine::finish_copy`] next.
    ///
    /// # Errors
    /// As [`Engine::append_copy`].
    pub fn claim_copy(&mut self, log: LogId, batch: &Batch) -> Result<Claim, ClaimError> {
        let head = batch.head();
        let count = NonZeroU32::new(head.count).expect("no batch is empty");
        let is_packed = batch.version() == BATCH_VERSION_PACKED;
        // Like a skip, these have a size that does not follow from their number of offsets.
        let (kind, payload_bytes) = match is_packed || head.kept.is_some() {
            true => (BatchKind::Skip, batch.bytes().len() - BATCH_HEAD_BYTES),
            false => (head.kind, batch.record_refs().map(|record| record.payload.len()).sum()),
        };
        self.logs.get_mut(&log).ok_or(ClaimError::Unknown)?.space.copy_waits = Some(match head.kind {
            BatchKind::Data | BatchKind::Commit | BatchKind::State => Reserve::Copy,
            BatchKind::Skip | BatchKind::GenerationStart => Reserve::Term,
        });
        let claim = self.claim_if(true, log, kind, (count, payload_bytes));
        if let Some(entry) = self.logs.get_mut(&log) {
            entry.space.copy_waits.take_if(|_| !matches!(claim, Err(ClaimError::NoRoom)));
            // The last attempt to create a segment may have had no access to the reserve.
            if entry.space.copy_waits.is_some() {
                entry.retry_allocation();
            }
        }
        claim
    }

    /// The second half. A large batch is written from its own memory, if that is aligned to a block and not shared.
    ///
    /// # Panics
    /// As [`Engine::append_copy`].
    pub fn finish_copy(&mut self, log: LogId, claim: Claim, batch: Batch) -> Batch {
        self.logs
            .with(log, |log| log.append_copy(claim, batch))
            .expect("a log that granted a claim takes its append")
    }

    /// The next replicated log that has batches for [`Engine::take_appended`].
    pub fn poll_appended(&mut self) -> Option<LogId> {
        self.logs.pop_unshipped()
    }

    /// Closes and returns the batches appended to a replicated log since the last call, except copies.
    pub fn take_appended(&mut self, log: LogId) -> Vec<Batch> {
        self.logs.with(log, Log::take_unshipped).unwrap_or_default()
    }

    /// Makes a log durable up to `end`, which it has claimed, regardless of its policy. `Event::Synced` follows.
    pub fn sync(&mut self, log: LogId, end: Offset) {
        if let Some(entry) = self.logs.get_mut(&log) {
            entry.flush.await_sync(end);
            self.logs.mark_due(log);
        }
    }

    /// Flushes the settled records of `log`, regardless of its policy; its durable end advances on completion. Does
    /// nothing while a flush of the log is in flight.
    pub fn make_durable(&mut self, log: LogId) {
        let Some(entry) = self.logs.get(&log) else { return };
        let behind = entry.log.durable_end() < entry.log.settled_end();
        if behind && !entry.flush.is_in_flight() && entry.log.stopped().is_none() {
            self.commit.flush(vec![log], &mut self.logs, &mut self.io);
        }
    }

    fn claim_if(
        &mut self,
        space: bool,
        log: LogId,
        kind: BatchKind,
        (count, payload_bytes): (NonZeroU32, usize),
    ) -> Result<Claim, ClaimError> {
        let refused = self.logs.is_closing();
        let coming = self.commit.slot_supply() == SlotSupply::Coming;
        let stalled = self.commit.is_stalled(log, self.io.now) || coming;
        let memory_bytes = self.logs.memory_bytes();
        let entry = self.logs.get_mut(&log).ok_or(ClaimError::Unknown)?;
        if entry.change.is_some() || refused {
            return Err(ClaimError::Stopped(StopReason::Closing));
        }
        if entry.log.stopped().is_none() && !space {
            return Err(ClaimError::NoSpace);
        }
        if entry.is_starved() && entry.space.copy_waits.is_none() {
            return Err(ClaimError::NoSpace);
        }
        let records = if kind == BatchKind::Skip { 0 } else { count.get() };
        let need = encoded_len(records as usize, payload_bytes.min(u32::MAX as usize));
        if need > BATCH_BYTES_MAX as usize || records > BATCH_RECORDS_MAX {
            return Err(ClaimError::TooLarge);
        }
        let over = |held: usize, max: usize| held > 0 && held.saturating_add(need) > max;
        let max = self.config.memory_bytes_max;
        if stalled || over(memory_bytes, max) || over(entry.log.memory_bytes(), max / LOG_MEMORY_SHARE) {
            let wanted = entry.room_wanted.get_or_insert_default();
            wanted.memory_bytes = need;
            if coming {
                // The log's segment is created while it waits for a slot.
                wanted.segment_bytes = need;
            }
            self.room_waits.check(log);
            if !stalled {
                self.commit.want_memory();
            }
            self.logs.mark_due(log);
            return Err(ClaimError::NoRoom);
        }
        let claim = entry.log.claim(kind, count, payload_bytes);
        if matches!(claim, Err(ClaimError::NoRoom)) {
            entry.room_wanted.get_or_insert_default().segment_bytes = need;
            self.room_waits.check(log);
        } else if entry.log.is_replicated() && entry.space.copy_waits.is_none() {
            self.logs.mark_unshipped(log);
        }
        self.logs.mark_due(log);
        claim
    }

    fn grow(&mut self, log: LogId, meta: AppendMeta, payload: &[u8]) -> Option<Offset> {
        let entry = self.logs.get(&log)?;
        let growth = entry.log.growth(meta, payload.len())?;
        let max = self.config.memory_bytes_max;
        let fits = self.logs.memory_bytes() + growth <= max
            && entry.log.memory_bytes() + growth <= max / LOG_MEMORY_SHARE;
        let open = entry.change.is_none()
            && !entry.is_starved()
            && !entry.space.limit.refuses
            && !self.logs.is_closing();
        let has_slot = self.has_space()
            && self.commit.slot_supply() != SlotSupply::Coming
            && !self.commit.is_stalled(log, self.io.now);
        if !fits || !open || !has_slot {
            return None;
        }
        let at = self.logs.with(log, |log| log.grow(meta, payload))?;
        self.logs.mark_due(log);
        at
    }
}
