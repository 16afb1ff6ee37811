//! The header of a slot, stored twice in its first two blocks. Scope: values.
//! Invariants: a single damaged sector leaves one copy intact; each use of a slot has a new epoch, so rounds of earlier
//! uses do not parse.
//! Not here: rounds.
//!
//! ```text
//! byte  size  field
//!    0     8  FLXSLOT, zero-padded
//!    8     4  version
//!   12     4  checksum of the first 128 bytes
//!   16     8  epoch
//!   24     8  run
//!   32    16  the volume's boot id; only compared for equality
//!   48     2  core; 65,535 for recovery
//!   56     8  use number, increasing per run and core
//!   64     8  file length
//!   72     8  first round, or 0 if unknown
//!   80     8  in a reused slot, the first round that was still needed then; otherwise 0
//! ```
//!
//! Rounds may hold replica states and version 2 batches from version 2 on, and packed batches from version 3 on. Cores
//! write version 3. Recovery's slot holds only marks, and has the lowest version that allows them.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::CoreId;

use super::Mark;
use crate::checksum::{Epoch, extend};
use crate::field::{Fields, Writer, patch_u32};
use crate::id::Run;
use crate::limits::BLOCK;

/// First bytes of a slot.
const SLOT_MAGIC: [u8; 8] = *b"FLXSLOT\0";
/// The version that cores write.
pub(crate) const SLOT_VERSION: u32 = 3;
/// Significant bytes in each copy of the header.
pub(crate) const SLOT_HEAD_BYTES: usize = 128;
/// Where the first round begins.
pub const ROUNDS_AT: u64 = 2 * BLOCK;
/// The core number of the slot that recovery writes for the whole volume.
pub const RECOVERY_CORE: CoreId = CoreId(u16::MAX);

const CHECKSUM_AT: usize = 12;

/// The header of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotHead {
    pub version: u32,
    pub epoch: Epoch,
    pub run: Run,
    /// The volume's boot id when the process began.
    pub boot: [u8; 16],
    pub core: CoreId,
    /// The use number, which rises within one (run, core).
    pub number: u64,
    pub size_bytes: u64,
    /// The slot's first round, or 0 if unknown.
    pub first_round: u64,
    /// Earlier rounds were no longer needed when this header replaced some of them. The newest round may not say so yet.
    pub live_from: u64,
}

/// Why blocks are not a valid slot header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SlotFault {
    /// Never used.
    #[error("no slot header found")]
    NotASlot,
    #[error("unsupported slot version {0}")]
    Version(u32),
    #[error("both slot headers are damaged")]
    Damaged,
}

impl SlotHead {
    /// The header of recovery's slot. Recovery runs before the broker knows whether it may use newer formats, so the
    /// version is the lowest that allows `marks`.
    pub(crate) fn of_recovery(
        epoch: Epoch,
        run: Run,
        boot: [u8; 16],
        size_bytes: u64,
        marks: &[Mark],
    ) -> SlotHead {
        let version = if marks.iter().any(|mark| mark.replica.is_some()) { 2 } else { 1 };
        SlotHead {
            version,
            epoch,
            run,
            boot,
            core: RECOVERY_CORE,
            number: 0,
            size_bytes,
            first_round: 1,
            live_from: 0,
        }
    }

    /// Both copies: two blocks.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(ROUNDS_AT as usize);
        Writer::new(&mut out)
            .bytes(&SLOT_MAGIC)
            .u32(self.version)
            .u32(0)
            .u64(self.epoch.0)
            .u64(self.run.0)
            .bytes(&self.boot)
            .u16(self.core.0)
            .zeros(6)
            .u64(self.number)
            .u64(self.size_bytes)
            .u64(self.first_round)
            .u64(self.live_from)
            .zeros(40);
        debug_assert_eq!(out.len(), SLOT_HEAD_BYTES);
        let crc = extend(self.epoch.seed(), &out);
        patch_u32(&mut out, CHECKSUM_AT, crc);
        out.resize(BLOCK as usize, 0);
        out.extend_from_within(..);
        out
    }

    /// Decodes the header from the first two blocks of a slot, using whichever copy is intact.
    ///
    /// # Errors
    /// `NotASlot` if both copies are all zeros, `Version` if a copy has a newer version.
    pub fn decode(blocks: &[u8]) -> Result<SlotHead, SlotFault> {
        let (first, second) = blocks.split_at_checked(BLOCK as usize).ok_or(SlotFault::NotASlot)?;
        match (SlotHead::copy(first), SlotHead::copy(second)) {
            (Ok(one), Ok(two)) => Ok(if two.number > one.number { two } else { one }),
            (Ok(head), Err(_)) | (Err(_), Ok(head)) => Ok(head),
            (Err(SlotFault::Version(later)), Err(_)) | (Err(_), Err(SlotFault::Version(later))) => {
                Err(SlotFault::Version(later))
            }
            (Err(SlotFault::NotASlot), Err(SlotFault::NotASlot)) => Err(SlotFault::NotASlot),
            _ => Err(SlotFault::Damaged),
        }
    }

    fn copy(block: &[u8]) -> Result<SlotHead, SlotFault> {
        let header = block.get(..SLOT_HEAD_BYTES).ok_or(SlotFault::NotASlot)?;
        if header.iter().all(|byte| *byte == 0) {
            return Err(SlotFault::NotASlot);
        }
        let mut fields = Fields::new(header);
        if fields.bytes(8) != Some(&SLOT_MAGIC[..]) {
            return Err(SlotFault::Damaged);
        }
        let version = fields.u32();
        let checksum = fields.u32();
        let epoch = Epoch(fields.u64().ok_or(SlotFault::Damaged)?);
        let mut unsigned = header.to_vec();
        patch_u32(&mut unsigned, CHECKSUM_AT, 0);
        if checksum != Some(extend(epoch.seed(), &unsigned)) {
            return Err(SlotFault::Damaged);
        }
        match version {
            Some(version @ 1..=SLOT_VERSION) => {
                SlotHead::fields(&mut fields, epoch, version).ok_or(SlotFault::Damaged)
            }
            later => Err(SlotFault::Version(later.unwrap_or(0))),
        }
    }

    fn fields(fields: &mut Fields<'_>, epoch: Epoch, version: u32) -> Option<SlotHead> {
        let run = Run(fields.u64()?);
        let boot = fields.bytes(16)?.try_into().ok()?;
        let core = CoreId(fields.u16()?);
        fields.bytes(6)?;
        Some(SlotHead {
            version,
            epoch,
            run,
            boot,
            core,
            number: fields.u64()?,
            size_bytes: fields.u64()?,
            first_round: fields.u64()?,
            live_from: fields.u64()?,
        })
    }
}
