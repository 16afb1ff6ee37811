//! A mark: a round's record of a shard's durable end, or of a change that its batches do not show. Scope: values.
//! Invariants: everything below `end` was durable when the round was written; a mark of a higher lineage overrides all
//! lower ones; within one lineage, the later round wins.
//! Not here: pieces.
//!
//! The first round of each slot marks every log on the core.
//!
//! ```text
//! byte  size  field
//!    0    16  log name
//!   16     8  incarnation
//!   24     8  lineage
//!   32     8  end of the log when the lineage began
//!   40     8  start offset
//!   48     8  durable end
//!   56     8  ceiling
//!   64     8  segment holding the durable end, or 0
//!   72     8  end byte of the last durable batch
//!   80     8  newest record time before that byte
//!   88     4  checksum of that batch
//!   92     1  kind: 0 state, 1 truncated, 2 start moved, 3 deleted, 4 released
//!   93     1  fsync mode
//!   94     1  1 if the next replica state of the round belongs to this mark
//!   95     1  with kind 4: 1 if the log is moving to or from another volume
//!   96     8  next offset, if offsets after the durable end were lost
//! ```
//!
//! A mark with a higher lineage than the newest segment gives the log's exact end. Deletion is permanent. A core
//! repeats the last mark of each log that it released, because no other core may have marked the log yet. After a crash,
//! the durable end is proven by the newest batch and the round entries.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::{Incarnation, Offset};

use super::replica_state::{REPLICA_STATE_BYTES, ReplicaState};
use crate::field::{Fields, Writer};
use crate::id::{Fsync, Lineage, Place, SegmentSeq, ShardKey};

/// Bytes of a mark.
pub(crate) const MARK_BYTES: usize = 104;

/// Why the mark was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MarkKind {
    /// The shard's current state, without a change.
    State,
    /// The log was cut at `end`; bytes of lower lineages from there on are void.
    Truncated,
    /// The start offset moved.
    Start,
    /// The shard was deleted; its files may be removed.
    Deleted,
    /// The shard left this core with all its bytes in its segments.
    Released,
    /// The shard is moving between volumes, so its directory may be absent. Older releases read this as `Released`.
    Moving,
}

impl MarkKind {
    fn code(self) -> u8 {
        match self {
            MarkKind::State => 0,
            MarkKind::Truncated => 1,
            MarkKind::Start => 2,
            MarkKind::Deleted => 3,
            MarkKind::Released | MarkKind::Moving => 4,
        }
    }

    fn from_code(code: u8) -> Option<MarkKind> {
        Some(match code {
            0 => MarkKind::State,
            1 => MarkKind::Truncated,
            2 => MarkKind::Start,
            3 => MarkKind::Deleted,
            4 => MarkKind::Released,
            _ => return None,
        })
    }
}

/// The state of one log, as recorded in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    pub kind: MarkKind,
    pub key: ShardKey,
    pub lineage: Lineage,
    /// End of the log when the lineage began.
    pub lineage_base: Offset,
    /// The first offset that can be read.
    pub start: Offset,
    /// One past the last durable offset.
    pub end: Offset,
    /// Offsets below it may have been used; 0 for logs that sync before they acknowledge.
    pub ceiling: Offset,
    /// One past the last durable batch, in the newest segment; segment 0 for a log without one.
    pub place: Place,
    /// Newest record time below `place` in its segment.
    pub newest_ms: u64,
    /// Checksum in the header of the batch that ends at `place`; 0 if its segment is empty.
    pub checksum: u32,
    pub policy: Fsync,
    /// Offsets from `end` up to this one were lost after clients may have seen them, so they are never reused. At most
    /// `end` if none were lost.
    pub next: Offset,
    /// Present if the log is replicated.
    pub replica: Option<ReplicaState>,
}

impl Mark {
    /// Bytes it takes in a round, with its replica state.
    pub(crate) fn encoded_len(&self) -> usize {
        MARK_BYTES + self.replica.map_or(0, |_| REPLICA_STATE_BYTES)
    }

    /// Appends its bytes to `out`. The replica state goes in a separate list.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let before = out.len();
        Writer::new(out)
            .u128(self.key.name)
            .u64(self.key.incarnation.0)
            .u64(self.lineage.0)
            .u64(self.lineage_base.0)
            .u64(self.start.0)
            .u64(self.end.0)
            .u64(self.ceiling.0)
            .u64(self.place.segment.0)
            .u64(self.place.byte)
            .u64(self.newest_ms)
            .u32(self.checksum)
            .u8(self.kind.code())
            .u8(self.policy.code())
            .u8(self.replica.is_some().into())
            .u8((self.kind == MarkKind::Moving).into())
            .u64(self.next.0);
        debug_assert_eq!(out.len() - before, MARK_BYTES);
    }

    pub(super) fn decode(bytes: &[u8], states: &mut Fields<'_>) -> Option<Mark> {
        let mut fields = Fields::new(bytes);
        let key = ShardKey { name: fields.u128()?, incarnation: Incarnation(fields.u64()?) };
        let lineage = Lineage(fields.u64()?);
        let lineage_base = Offset(fields.u64()?);
        let start = Offset(fields.u64()?);
        let end = Offset(fields.u64()?);
        let ceiling = Offset(fields.u64()?);
        let place = Place { segment: SegmentSeq(fields.u64()?), byte: fields.u64()? };
        let newest_ms = fields.u64()?;
        let checksum = fields.u32()?;
        let kind = MarkKind::from_code(fields.u8()?)?;
        let policy = Fsync::from_code(fields.u8()?)?;
        let replica = if fields.u8()? == 0 { None } else { Some(ReplicaState::decode(states)?) };
        let kind = if fields.u8()? == 1 && kind == MarkKind::Released { MarkKind::Moving } else { kind };
        let next = Offset(fields.u64()?);
        Some(Mark {
            kind,
            key,
            lineage,
            lineage_base,
            start,
            end,
            ceiling,
            place,
            newest_ms,
            checksum,
            policy,
            next,
            replica,
        })
    }
}
