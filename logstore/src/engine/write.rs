//! Appends single records, and packed batches. Scope: part of [`Engine`].
//! Invariants: a record is refused whenever a claim would be; a record joins a batch of its log that is still waiting
//! to be submitted, so that many records cost little more than one.
//! Not here: writing batches to disk (`commit`).

use std::num::NonZeroU32;

use felix_wire::client::Records;
use felix_wire::id::Offset;

use super::slots::{Contents, Ways};
use super::{Engine, LOG_MEMORY_SHARE, LogId, stop};
use crate::log::{AppendMeta, ClaimError};
use crate::record::{BATCH_HEAD_BYTES, Batch, BatchKind, packed_len};

impl Engine {
    /// Appends one record to `log`, with the timestamp of its batch, and returns its offset. The record joins the
    /// previous batch if that is small and not yet submitted; otherwise it starts a batch that others may join. The
    /// next [`Engine::poll`] submits it.
    ///
    /// # Errors
    /// Nothing was appended; as [`Engine::claim`].
    pub fn write(&mut self, log: LogId, meta: AppendMeta, payload: &[u8]) -> Result<Offset, ClaimError> {
        self.slots.contents.replicated |= meta.annotated;
        if let Some(at) = self.grow(log, meta, payload) {
            return Ok(at);
        }
        let claim = self.claim(log, BatchKind::Data, NonZeroU32::MIN, payload.len())?;
        let base = claim.base();
        self.with(log, |log| log.append_growing(claim, meta, payload));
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
        self.slots.contents = Contents::PACKED;
        self.with(log, |log| log.append_packed(claim, meta, records, digest)).ok_or(ClaimError::Unknown)
    }

    fn grow(&mut self, log: LogId, meta: AppendMeta, payload: &[u8]) -> Option<Offset> {
        let shard = self.logs.get(&log)?;
        let growth = shard.log.growth(meta, payload.len())?;
        let max = self.config.memory_bytes_max;
        let fits =
            self.memory_bytes + growth <= max && shard.log.memory_bytes() + growth <= max / LOG_MEMORY_SHARE;
        let open = shard.change.is_none()
            && !shard.starved
            && !shard.limit.refuses
            && self.closing == stop::Closing::No;
        let way = self.has_space() && self.slots.ways() != Ways::Coming && !self.is_stalled(log);
        if !fits || !open || !way {
            return None;
        }
        let at = self.with(log, |log| log.grow(meta, payload))?;
        self.due.insert(log);
        at
    }
}
