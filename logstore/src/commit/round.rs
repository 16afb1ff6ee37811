//! One round of the commit file. Scope: values.
//! Owns: the header, the entries for the previous round, marks, piece headers and replica states; the pieces' data
//! follows.
//! Invariants: the checksum covers everything before the pieces' data; that data consists of batches, which have their
//! own checksums, seeded with their segment's epoch.
//! Not here: which pieces go into a round.
//!
//! A round occupies whole blocks. Rounds are numbered consecutively from 1 per run and core, across slots.
//!
//! ```text
//! byte  size  field
//!    0     4  FLXR
//!    4     1  version
//!    5     1  1 in the last round of a graceful shutdown
//!    8     4  total length
//!   12     4  length of the header and lists
//!   16     4  checksum of the header and lists
//!   24     8  round number
//!   32     8  first round not yet copied to segments
//!   40     8  slot epoch
//!   48     4  entry count
//!   52     4  mark count
//!   56     4  piece count
//!   60     4  replica state count (0 in a version 1 slot)
//! ```
//!
//! The four lists start at byte 64, followed by the pieces' data.
//!
//! An *entry* confirms the previous round for one log: name (16), incarnation (8), lineage (8), durable end (8).
//!
//! A *piece* places whole batches at an exact position, so replaying it is idempotent: name (16), then incarnation,
//! lineage, segment, byte position, segment epoch, base offset and end offset (8 each), length (4), zeros (4).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::{Incarnation, Offset};

use super::mark::{MARK_BYTES, Mark};
use super::replica_state::{REPLICA_STATE_BYTES, ReplicaState};
use crate::checksum::{Epoch, extend};
use crate::field::{Fields, Writer, patch_u32};
use crate::id::{Lineage, Place, RoundNumber, SegmentSeq, ShardKey};
use crate::limits::BLOCK;

/// First bytes of a round.
const ROUND_MAGIC: [u8; 4] = *b"FLXR";
/// Bytes of a round before its lists.
pub(crate) const ROUND_HEAD_BYTES: usize = 64;
/// Bytes of an entry that confirms the previous round for one log.
pub(crate) const PRIOR_BYTES: usize = 40;
/// Bytes of a piece's header.
pub(crate) const PIECE_HEAD_BYTES: usize = 80;

const CHECKSUM_AT: usize = 16;
const CLEAN: u8 = 1;

/// The durable end, when this round was written, of a shard in the previous round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prior {
    pub key: ShardKey,
    pub lineage: Lineage,
    pub end: Offset,
}

/// The header of a piece: batches of one shard, and their position in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PieceHead {
    pub key: ShardKey,
    pub lineage: Lineage,
    pub place: Place,
    /// The epoch of the segment that contains `place`.
    pub epoch: Epoch,
    pub base: Offset,
    pub end: Offset,
    pub len: u32,
}

/// A round without the bytes of its pieces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Round {
    pub number: RoundNumber,
    /// Earlier rounds are no longer needed, because their data is durable in segments.
    pub live_from: RoundNumber,
    /// This is the last round of a graceful shutdown.
    pub clean: bool,
    pub prior: Vec<Prior>,
    pub marks: Vec<Mark>,
    pub pieces: Vec<PieceHead>,
}

/// Why bytes are not a valid round in the slot's current epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RoundFault {
    #[error("no round header found")]
    NotARound,
    /// The input ends inside what may be a round.
    #[error("{need} bytes needed")]
    Short { need: usize },
    #[error("round checksum mismatch")]
    Checksum,
    #[error("malformed round")]
    Malformed,
}

/// A decoded round, with the position of its pieces' data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundRound {
    pub round: Round,
    /// Length of the header and lists, which precede the pieces' data.
    pub meta_len: usize,
    /// Total length, in bytes, padded to whole blocks.
    pub total_len: usize,
}

impl Round {
    /// Length of the header and lists, which precede the pieces' data.
    #[must_use]
    pub(crate) fn meta_len(&self) -> usize {
        meta_len(self.prior.len(), self.marks.len(), self.pieces.len(), self.states().count())
    }

    fn states(&self) -> impl Iterator<Item = &ReplicaState> {
        self.marks.iter().filter_map(|mark| mark.replica.as_ref())
    }

    /// Total length, in bytes, padded to whole blocks.
    #[must_use]
    pub(crate) fn total_len(&self) -> usize {
        let pieces: usize = self.pieces.iter().map(|piece| piece.len as usize).sum();
        (self.meta_len() + pieces).next_multiple_of(BLOCK as usize)
    }

    /// Encodes the header and lists for a slot with this `epoch`.
    #[must_use]
    pub fn encode_meta(&self, epoch: Epoch) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.meta_len());
        Writer::new(&mut out)
            .bytes(&ROUND_MAGIC)
            .u8(1)
            .u8(if self.clean { CLEAN } else { 0 })
            .zeros(2)
            .u32(self.total_len() as u32)
            .u32(self.meta_len() as u32)
            .u32(0)
            .u32(0)
            .u64(self.number.0)
            .u64(self.live_from.0)
            .u64(epoch.0)
            .u32(self.prior.len() as u32)
            .u32(self.marks.len() as u32)
            .u32(self.pieces.len() as u32)
            .u32(self.states().count() as u32);
        for prior in &self.prior {
            Writer::new(&mut out)
                .u128(prior.key.name)
                .u64(prior.key.incarnation.0)
                .u64(prior.lineage.0)
                .u64(prior.end.0);
        }
        for mark in &self.marks {
            mark.encode(&mut out);
        }
        for piece in &self.pieces {
            encode_piece(piece, &mut out);
        }
        for state in self.states() {
            state.encode(&mut out);
        }
        let crc = extend(epoch.seed(), &out);
        patch_u32(&mut out, CHECKSUM_AT, crc);
        out
    }
}

fn encode_piece(piece: &PieceHead, out: &mut Vec<u8>) {
    Writer::new(out)
        .u128(piece.key.name)
        .u64(piece.key.incarnation.0)
        .u64(piece.lineage.0)
        .u64(piece.place.segment.0)
        .u64(piece.place.byte)
        .u64(piece.epoch.0)
        .u64(piece.base.0)
        .u64(piece.end.0)
        .u32(piece.len)
        .u32(0);
}

fn meta_len(prior: usize, marks: usize, pieces: usize, states: usize) -> usize {
    let lists = [
        (prior, PRIOR_BYTES),
        (marks, MARK_BYTES),
        (pieces, PIECE_HEAD_BYTES),
        (states, REPLICA_STATE_BYTES),
    ];
    lists
        .iter()
        .fold(ROUND_HEAD_BYTES, |sum, (count, bytes)| sum.saturating_add(count.saturating_mul(*bytes)))
}

/// Decodes the round at the start of `bytes`, ignoring trailing data. The pieces' data must be present, but is not
/// verified.
///
/// # Errors
/// `NotARound` for other data and for rounds of an earlier epoch; `Short` if more bytes are needed.
pub fn decode(bytes: &[u8], epoch: Epoch) -> Result<FoundRound, RoundFault> {
    let found = decode_lists(bytes, epoch)?;
    if bytes.len() < found.total_len {
        return Err(RoundFault::Short { need: found.total_len });
    }
    Ok(found)
}

/// Decodes a round for a reader that fetches the pieces later. `bytes` need only cover the header and lists.
///
/// # Errors
/// As [`decode`]; `Short` gives the length of the header and lists.
pub(crate) fn decode_lists(bytes: &[u8], epoch: Epoch) -> Result<FoundRound, RoundFault> {
    let mut fields =
        Fields::new(bytes.get(..ROUND_HEAD_BYTES).ok_or(RoundFault::Short { need: ROUND_HEAD_BYTES })?);
    let head = raw_head(&mut fields).ok_or(RoundFault::NotARound)?;
    if head.epoch != epoch {
        return Err(RoundFault::NotARound);
    }
    if meta_len(head.prior, head.marks, head.pieces, head.states) != head.meta || head.meta > head.total {
        return Err(RoundFault::Malformed);
    }
    let meta = bytes.get(..head.meta).ok_or(RoundFault::Short { need: head.meta })?;
    let mut unsigned = meta.to_vec();
    patch_u32(&mut unsigned, CHECKSUM_AT, 0);
    if extend(epoch.seed(), &unsigned) != head.checksum {
        return Err(RoundFault::Checksum);
    }
    let round = lists(meta, &head).ok_or(RoundFault::Malformed)?;
    if round.total_len() != head.total || round.meta_len() != head.meta {
        return Err(RoundFault::Malformed);
    }
    Ok(FoundRound { round, meta_len: head.meta, total_len: head.total })
}

struct RawHead {
    clean: bool,
    total: usize,
    meta: usize,
    checksum: u32,
    number: u64,
    live_from: u64,
    epoch: Epoch,
    prior: usize,
    marks: usize,
    pieces: usize,
    states: usize,
}

fn raw_head(fields: &mut Fields<'_>) -> Option<RawHead> {
    if fields.bytes(4)? != ROUND_MAGIC || fields.u8()? != 1 {
        return None;
    }
    let clean = fields.u8()? == CLEAN;
    fields.bytes(2)?;
    let total = fields.u32()? as usize;
    let meta = fields.u32()? as usize;
    let checksum = fields.u32()?;
    fields.u32()?;
    Some(RawHead {
        clean,
        total,
        meta,
        checksum,
        number: fields.u64()?,
        live_from: fields.u64()?,
        epoch: Epoch(fields.u64()?),
        prior: fields.u32()? as usize,
        marks: fields.u32()? as usize,
        pieces: fields.u32()? as usize,
        states: fields.u32()? as usize,
    })
}

fn lists(meta: &[u8], head: &RawHead) -> Option<Round> {
    let mut fields = Fields::new(meta);
    fields.bytes(ROUND_HEAD_BYTES)?;
    let mut prior = Vec::with_capacity(head.prior);
    for _ in 0..head.prior {
        let key = ShardKey { name: fields.u128()?, incarnation: Incarnation(fields.u64()?) };
        prior.push(Prior { key, lineage: Lineage(fields.u64()?), end: Offset(fields.u64()?) });
    }
    let mut states = Fields::new(meta.get(meta_len(head.prior, head.marks, head.pieces, 0)..)?);
    let mut marks = Vec::with_capacity(head.marks);
    for _ in 0..head.marks {
        marks.push(Mark::decode(fields.bytes(MARK_BYTES)?, &mut states)?);
    }
    let mut pieces = Vec::with_capacity(head.pieces);
    for _ in 0..head.pieces {
        let key = ShardKey { name: fields.u128()?, incarnation: Incarnation(fields.u64()?) };
        let lineage = Lineage(fields.u64()?);
        let place = Place { segment: SegmentSeq(fields.u64()?), byte: fields.u64()? };
        let epoch = Epoch(fields.u64()?);
        let (base, end) = (Offset(fields.u64()?), Offset(fields.u64()?));
        let len = fields.u32()?;
        fields.u32()?;
        pieces.push(PieceHead { key, lineage, place, epoch, base, end, len });
    }
    Some(Round {
        number: RoundNumber(head.number),
        live_from: RoundNumber(head.live_from),
        clean: head.clean,
        prior,
        marks,
        pieces,
    })
}
