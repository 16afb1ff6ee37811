//! The header of a segment, in its first block. Scope: values.
//! Invariants: an accepted header names this log, this segment number and this epoch; it is durable before any data
//! after it is submitted.
//! Not here: batches (`record`).
//!
//! ```text
//! byte  size  field
//!    0     8  FLXSEG, zero-padded
//!    8     4  version
//!   12     4  checksum of the first 240 bytes
//!   16     8  epoch
//!   24    16  log name
//!   40     8  incarnation
//!   48     8  segment number
//!   56     8  base offset
//!   64     8  lineage
//!   72     8  end of the log when the lineage began
//!   80     8  allocated file length: 64 KiB times a power of two
//!   88     8  ceiling: lower offsets may have been used (0 with on_commit)
//!   96     1  fsync mode: 0 on_commit, 1 periodic, 2 none
//!   97     7  previous segment: newest event time, or 0 if unknown; ignored once that segment is compacted
//!  104     8  previous segment: number, or 0
//!  112     8  previous segment: end offset
//!  120     8  previous segment: end byte
//!  128     8  previous segment: newest record time
//!  136     4  previous segment: checksum of its last batch
//! ```
//!
//! Each batch follows the previous one directly or starts the next block. The segment ends where offsets stop being
//! consecutive, or where the next segment's header says, and a sealed file may be truncated there. A file whose header does
//! not match its path was prepared but never used.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::{Incarnation, Offset};

use super::compacted::Compacted;
use crate::checksum::{Epoch, extend};
use crate::field::{Fields, Writer, patch_u32};
use crate::id::{Fsync, Lineage, SegmentSeq, ShardKey};

/// First bytes of a segment.
const SEGMENT_MAGIC: [u8; 8] = *b"FLXSEG\0\0";
/// Version of a segment that takes appends.
const SEGMENT_VERSION: u32 = 1;
/// Version of a segment that compaction wrote.
const SEGMENT_VERSION_COMPACTED: u32 = 2;
/// Significant bytes of the header; the rest of its block is zero.
pub const SEGMENT_HEAD_BYTES: usize = 240;

const CHECKSUM_AT: usize = 12;
const OWN_EVENT_TIME_AT: usize = 232;

/// Where a segment ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentEnd {
    pub segment: SegmentSeq,
    /// One past its last offset.
    pub offset: Offset,
    /// One past its last batch.
    pub byte: u64,
    /// Newest record time in it, milliseconds since 1970; 0 when it is empty.
    pub newest_ms: u64,
    /// Checksum in the header of its last batch; 0 when it is empty.
    pub checksum: u32,
}

/// The newest event times that a header records, with which a search by event time skips whole segments. Readers that do
/// not know them ignore their bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EventTimes {
    /// Of the previous segment, as it was when this one began.
    pub before_ms: Option<u64>,
    /// Of this segment, if it is compacted.
    pub own_ms: Option<u64>,
}

/// The header of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHead {
    pub key: ShardKey,
    pub seq: SegmentSeq,
    pub epoch: Epoch,
    /// Offset of its first batch.
    pub base: Offset,
    pub lineage: Lineage,
    /// End of the log when this lineage began.
    pub lineage_base: Offset,
    /// Length of the file.
    pub size_bytes: u64,
    /// Offsets below it may have been used (logs that acknowledge before they sync); 0 otherwise.
    pub ceiling: Offset,
    pub policy: Fsync,
    /// The segment before it; none for the first of a log.
    pub before: Option<SegmentEnd>,
    pub compacted: Option<Compacted>,
    pub event_times: EventTimes,
}

/// Why a block is not a valid segment header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SegmentFault {
    #[error("no segment header found")]
    NotASegment,
    #[error("unsupported segment version {0}")]
    Version(u32),
    #[error("segment header checksum mismatch")]
    Checksum,
    #[error("malformed segment header")]
    Malformed,
}

impl SegmentHead {
    /// Encodes the header. The caller pads it to a block with zeros.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(SEGMENT_HEAD_BYTES);
        let before = self.before.unwrap_or(SegmentEnd {
            segment: SegmentSeq(0),
            offset: Offset(0),
            byte: 0,
            newest_ms: 0,
            checksum: 0,
        });
        // The time shares a word with the fsync mode. A time that needs all 8 bytes is left unknown.
        let before_ms = self.event_times.before_ms.and_then(|time| time.max(1).checked_mul(256));
        Writer::new(&mut out)
            .bytes(&SEGMENT_MAGIC)
            .u32(if self.compacted.is_some() { SEGMENT_VERSION_COMPACTED } else { SEGMENT_VERSION })
            .u32(0)
            .u64(self.epoch.0)
            .u128(self.key.name)
            .u64(self.key.incarnation.0)
            .u64(self.seq.0)
            .u64(self.base.0)
            .u64(self.lineage.0)
            .u64(self.lineage_base.0)
            .u64(self.size_bytes)
            .u64(self.ceiling.0)
            .u64(u64::from(self.policy.code()) | before_ms.unwrap_or(0))
            .u64(before.segment.0)
            .u64(before.offset.0)
            .u64(before.byte)
            .u64(before.newest_ms)
            .u32(before.checksum);
        self.compacted.iter().for_each(|compacted| compacted.encode(&mut out));
        debug_assert!(out.len() <= OWN_EVENT_TIME_AT);
        out.resize(OWN_EVENT_TIME_AT, 0);
        Writer::new(&mut out).u64(self.event_times.own_ms.map_or(0, |time| time.max(1)));
        let crc = extend(self.epoch.seed(), &out);
        patch_u32(&mut out, CHECKSUM_AT, crc);
        out
    }

    /// Decodes the header at the start of a segment's first block.
    ///
    /// # Errors
    /// `NotASegment` for zeros and foreign bytes, `Version` for a later layout, the rest for damage.
    pub fn decode(block: &[u8]) -> Result<SegmentHead, SegmentFault> {
        let mut fields = Fields::new(block);
        if fields.bytes(8) != Some(&SEGMENT_MAGIC[..]) {
            return Err(SegmentFault::NotASegment);
        }
        let is_compacted = match fields.u32().ok_or(SegmentFault::NotASegment)? {
            SEGMENT_VERSION => false,
            SEGMENT_VERSION_COMPACTED => true,
            later => return Err(SegmentFault::Version(later)),
        };
        let mut unsigned = block.get(..SEGMENT_HEAD_BYTES).ok_or(SegmentFault::Malformed)?.to_vec();
        patch_u32(&mut unsigned, CHECKSUM_AT, 0);
        let checksum = fields.u32();
        let epoch = Epoch(fields.u64().ok_or(SegmentFault::Malformed)?);
        if checksum != Some(extend(epoch.seed(), &unsigned)) {
            return Err(SegmentFault::Checksum);
        }
        SegmentHead::fields(&mut fields, epoch, is_compacted).ok_or(SegmentFault::Malformed)
    }

    /// Reads a header in which exactly one byte is damaged, by finding the only change that satisfies its checksum.
    #[must_use]
    pub fn correct(block: &[u8]) -> Option<SegmentHead> {
        let damaged = block.get(..SEGMENT_HEAD_BYTES)?;
        if damaged.iter().zip(&SEGMENT_MAGIC).filter(|(found, expected)| found != expected).count() > 1 {
            return None;
        }
        let mut candidate = damaged.to_vec();
        let changes = (0..SEGMENT_HEAD_BYTES).flat_map(|at| (1..=u8::MAX).map(move |bits| (at, bits)));
        let mut heads = changes.filter_map(|(at, bits)| {
            candidate.copy_from_slice(damaged);
            *candidate.get_mut(at)? ^= bits;
            SegmentHead::decode(&candidate).ok().filter(|head| head.encode() == candidate)
        });
        heads.next().filter(|_| heads.next().is_none())
    }

    /// Where the segment ends, given the end that a mark or the next segment recorded, perhaps before a compaction.
    pub(crate) fn end(&self, recorded: Option<SegmentEnd>) -> Option<SegmentEnd> {
        let in_header = self.compacted.map(|compacted| compacted.end);
        // The log may have been cut inside the segment since.
        in_header.filter(|end| recorded.is_none_or(|recorded| recorded.offset >= end.offset)).or(recorded)
    }

    /// The newest event time of the segment's records, if this header or that of the `next` segment has it.
    pub(crate) fn event_ms_max(&self, next: Option<&SegmentHead>) -> Option<u64> {
        if self.compacted.is_some() {
            return self.event_times.own_ms;
        }
        next.filter(|next| next.before.is_some_and(|before| before.segment == self.seq))?
            .event_times
            .before_ms
    }

    /// Reads a header whose version field alone is damaged, which [`SegmentHead::decode`] takes for a later version.
    pub(crate) fn decode_ignoring_version(block: &[u8]) -> Option<SegmentHead> {
        let mut block = block.to_vec();
        [SEGMENT_VERSION, SEGMENT_VERSION_COMPACTED].into_iter().find_map(|version| {
            patch_u32(&mut block, SEGMENT_MAGIC.len(), version);
            SegmentHead::decode(&block).ok()
        })
    }

    fn fields(fields: &mut Fields<'_>, epoch: Epoch, is_compacted: bool) -> Option<SegmentHead> {
        let key = ShardKey { name: fields.u128()?, incarnation: Incarnation(fields.u64()?) };
        let seq = SegmentSeq(fields.u64()?);
        let base = Offset(fields.u64()?);
        let lineage = Lineage(fields.u64()?);
        let lineage_base = Offset(fields.u64()?);
        let size_bytes = fields.u64()?;
        let ceiling = Offset(fields.u64()?);
        let word = fields.u64()?;
        let (policy, before_ms) = (Fsync::from_code(word as u8)?, word >> 8);
        let before = SegmentEnd {
            segment: SegmentSeq(fields.u64()?),
            offset: Offset(fields.u64()?),
            byte: fields.u64()?,
            newest_ms: fields.u64()?,
            checksum: fields.u32()?,
        };
        let before = (before.segment.0 != 0).then_some(before);
        if before.is_some_and(|before| before.segment >= seq || before.offset != base) {
            return None;
        }
        let compacted = if is_compacted { Some(Compacted::decode(fields, seq)?) } else { None };
        let own_ms = if is_compacted { fields.u64()? } else { 0 };
        let known = |time: u64| (time > 0).then_some(time);
        Some(SegmentHead {
            key,
            seq,
            epoch,
            base,
            lineage,
            lineage_base,
            size_bytes,
            ceiling,
            policy,
            before,
            compacted,
            event_times: EventTimes { before_ms: known(before_ms), own_ms: known(own_ms) },
        })
    }
}

#[cfg(test)]
mod tests;
