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
//! A core writes version 2 slots from its first replicated log or version 2 batch on, and version 3 slots from its first
//! packed batch on. A volume returns to version 1 slots at the first start after its last replicated log was deleted.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::CoreId;

use crate::checksum::{Epoch, extend};
use crate::field::{Fields, Writer, patch_u32};
use crate::id::Run;
use crate::limits::BLOCK;

/// First bytes of a slot.
pub const SLOT_MAGIC: [u8; 8] = *b"FLXSLOT\0";
/// Version of the slot and round layout without replica states.
pub const SLOT_VERSION: u32 = 1;
/// Version of a slot whose rounds may hold replica states.
pub const REPLICATED_SLOT_VERSION: u32 = 2;
/// Version of a slot whose rounds may also hold packed batches.
pub const PACKED_SLOT_VERSION: u32 = 3;
/// Significant bytes in each copy of the header.
pub const SLOT_HEAD_BYTES: usize = 128;
/// Where the first round begins.
pub const ROUNDS_AT: u64 = 2 * BLOCK;
/// The core number of the slot that recovery writes for the whole volume.
pub const RECOVERY_CORE: CoreId = CoreId(u16::MAX);

const CHECKSUM_AT: usize = 12;

/// The header of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotHead {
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
    /// Its rounds may hold replica states or annotated batches, so 0.1.0 must refuse it instead of dropping them as torn.
    pub replicated: bool,
    /// Its rounds may also hold packed batches, which 0.1.1 would drop as torn.
    pub packed: bool,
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
    /// Both copies: two blocks.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(ROUNDS_AT as usize);
        Writer::new(&mut out)
            .bytes(&SLOT_MAGIC)
            .u32(match (self.packed, self.replicated) {
                (true, _) => PACKED_SLOT_VERSION,
                (false, true) => REPLICATED_SLOT_VERSION,
                (false, false) => SLOT_VERSION,
            })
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
            Some(version @ SLOT_VERSION..=PACKED_SLOT_VERSION) => {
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
            epoch,
            run,
            boot,
            core,
            number: fields.u64()?,
            size_bytes: fields.u64()?,
            first_round: fields.u64()?,
            live_from: fields.u64()?,
            replicated: version >= REPLICATED_SLOT_VERSION,
            packed: version == PACKED_SLOT_VERSION,
        })
    }
}
