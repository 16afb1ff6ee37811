//! The layout of one log according to the slots and segment headers, before any batch is read. Scope: one per log and
//! recovery or inspection.
//! Owns: which segments form the log and in which order, where each must end, which pieces belong in them, and the
//! verdict on the last segment.
//! Invariants: no I/O, so inspection and recovery reach the same verdict; every missing segment is reported.
//! Not here: reading headers and batches (`shard`, `crate::inspect`), combining the slots (`evidence`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::BTreeMap;

use felix_runtime::file::{DiskPath, VolumeId};
use felix_wire::id::Offset;

use super::evidence::Known;
use super::{Refusal, Refused};
use crate::checksum::Epoch;
use crate::commit::{Mark, PieceHead};
use crate::id::{Lineage, SegmentSeq, ShardKey};
use crate::names;
use crate::record::BatchFault;
use crate::segment::format::{SegmentEnd, SegmentFault, SegmentHead};
use crate::segment::walk::Walk;

/// The segments of one log, according to the slots and segment headers.
pub(crate) struct SegmentLayout<'a> {
    pub volume: VolumeId,
    pub key: ShardKey,
    pub known: &'a Known,
    /// The headers that belong to this log, by segment number.
    pub heads: BTreeMap<SegmentSeq, SegmentHead>,
    /// Those of `heads` that are damaged on disk, and were corrected or rebuilt.
    pub corrected: Vec<SegmentSeq>,
    /// Files whose header is damaged beyond that.
    pub damaged: Vec<(SegmentSeq, SegmentFault)>,
    /// Files with the header of another log or segment number. They were prepared for reuse but never used.
    pub foreign: BTreeMap<SegmentSeq, SegmentHead>,
    pub all: Vec<SegmentSeq>,
}

/// One segment of the log, with its end if known. In an unbroken chain, only the last segment's end can be unknown.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Link {
    pub head: SegmentHead,
    pub end: Option<SegmentEnd>,
}

/// The result of scanning a segment.
pub(crate) struct Scanned {
    pub end: SegmentEnd,
    /// The largest durable end recorded in any batch, including batches found after the end.
    pub durable: Offset,
    /// Where the next batch was expected, and the fault found there.
    pub stopped_at: u64,
    pub fault: BatchFault,
    /// The bytes there are a partial or corrupt batch.
    pub torn: bool,
    /// A walk from the first intact batch after them.
    pub next_whole: Option<Walk>,
    /// Base offsets and positions of batches, at most one per [`PLACE_EVERY_BYTES`].
    places: Vec<(Offset, u64)>,
}

/// At this spacing, the largest segment has a few thousand entries.
const PLACE_EVERY_BYTES: u64 = 64 << 10;

impl Scanned {
    /// An empty result for a scan that begins at `end`.
    pub(crate) fn begin(end: SegmentEnd) -> Scanned {
        let stopped_at = end.byte;
        Scanned {
            end,
            durable: Offset(0),
            stopped_at,
            fault: BatchFault::NotABatch,
            torn: false,
            next_whole: None,
            places: Vec::new(),
        }
    }

    /// Records that the scan has read `batch` and is now at `byte`.
    pub(crate) fn passed(&mut self, batch: &crate::record::Batch, byte: u64) {
        let head = batch.head();
        let begin = byte.saturating_sub(batch.bytes().len() as u64);
        if self.places.last().is_none_or(|(_, last)| begin >= last + PLACE_EVERY_BYTES) {
            self.places.push((head.base, begin));
        }
        self.end.offset = head.end();
        self.end.byte = byte;
        self.end.newest_ms = self.end.newest_ms.max(batch.newest().appended_ms);
        self.end.checksum = batch.checksum();
        self.durable = self.durable.max(head.durable_end);
    }

    /// The last recorded batch that begins at or below `offset`.
    pub(crate) fn place_before(&self, offset: Offset) -> Option<(Offset, u64)> {
        let above = self.places.partition_point(|(base, _)| *base <= offset);
        above.checked_sub(1).and_then(|at| self.places.get(at)).copied()
    }

    /// The walk ended at `byte`.
    pub(crate) fn ended(&mut self, byte: u64, fault: BatchFault) {
        self.stopped_at = byte;
        self.fault = fault;
        self.torn = fault != BatchFault::NotABatch;
    }
}

impl<'a> SegmentLayout<'a> {
    pub(crate) fn new(volume: VolumeId, key: ShardKey, known: &'a Known) -> SegmentLayout<'a> {
        SegmentLayout {
            volume,
            key,
            known,
            heads: BTreeMap::new(),
            corrected: Vec::new(),
            damaged: Vec::new(),
            foreign: BTreeMap::new(),
            all: Vec::new(),
        }
    }

    /// Adds the file named as segment `seq`, given its first block.
    pub(crate) fn add(&mut self, seq: SegmentSeq, block: &[u8]) {
        self.all.push(seq);
        let decoded = SegmentHead::decode(block).or_else(|fault| {
            let head = SegmentHead::correct(block).filter(|head| head.key == self.key && head.seq == seq);
            head.inspect(|_| self.corrected.push(seq)).ok_or(fault)
        });
        match decoded {
            Ok(head) if head.key == self.key && head.seq == seq => _ = self.heads.insert(seq, head),
            Ok(head) => _ = self.foreign.insert(seq, head),
            // The file has no header yet.
            Err(SegmentFault::NotASegment) => {}
            Err(fault) => self.damaged.push((seq, fault)),
        }
    }

    pub(crate) fn path(&self, seq: SegmentSeq) -> DiskPath {
        names::segment(self.volume, self.key, seq)
    }

    pub(crate) fn refuse(&self, seq: SegmentSeq, byte: u64, why: Refusal) -> Refused {
        Refused { key: self.key, path: self.path(seq), byte, why }
    }

    /// The log's latest mark, unless a segment has a newer lineage.
    pub(crate) fn mark_in_force(&self) -> Option<&Mark> {
        let newest = self.heads.values().map(|head| head.lineage).max();
        self.known.mark.as_ref().filter(|mark| newest.is_none_or(|newest| mark.lineage >= newest))
    }

    pub(crate) fn newest(&self) -> Option<&SegmentHead> {
        self.heads.last_key_value().map(|(_, head)| head)
    }

    /// The segments of the log, oldest first. Missing segments are added to `lost`, newest first; recovery continues
    /// only if there are none.
    pub(crate) fn chain(&self, lost: &mut Vec<Refused>) -> Vec<Link> {
        let ended = self
            .mark_in_force()
            .filter(|mark| self.newest().is_none_or(|newest| mark.lineage > newest.lineage));
        let (mut seq, mut end) = match (ended, self.newest()) {
            // The lineage was raised and nothing was written since: the log ends where the mark says.
            (Some(mark), _) => (mark.place.segment, Some(end_of(mark))),
            (None, Some(newest)) => (newest.seq, None),
            (None, None) => (SegmentSeq(0), None),
        };
        self.check_lost(seq, ended.is_some(), lost);
        let mut chain = Vec::new();
        while seq.0 != 0 {
            let Some(head) = self.heads.get(&seq) else {
                lost.push(self.lost(seq));
                let Some((before, _)) = self.heads.range(..seq).next_back() else { break };
                (seq, end) = (*before, None);
                continue;
            };
            chain.push(Link { head: *head, end: head.end(end) });
            match head.before {
                Some(before) if before.offset > self.known.start => {
                    (seq, end) = (before.segment, Some(before))
                }
                _ => break,
            }
        }
        chain.reverse();
        chain
    }

    /// The refusal for a required segment whose file or header is missing.
    fn lost(&self, seq: SegmentSeq) -> Refused {
        match self.damaged.iter().find(|(damaged, _)| *damaged == seq) {
            Some((_, SegmentFault::Version(version))) => self.refuse(seq, 0, Refusal::Version(*version)),
            Some(_) => self.refuse(seq, 0, Refusal::HeadDamaged),
            None if self.all.contains(&seq) => self.refuse(seq, 0, Refusal::HeadDamaged),
            None => self.refuse(seq, 0, Refusal::SegmentMissing),
        }
    }

    /// Reports a lost segment if slots or damaged headers point to one after `last`, the newest readable segment.
    fn check_lost(&self, last: SegmentSeq, ended: bool, lost: &mut Vec<Refused>) {
        let newest = self.newest().map_or(Lineage(0), |newest| newest.lineage);
        let raised = self.mark_in_force().filter(|_| ended).map_or(newest, |mark| mark.lineage);
        let marked = self.mark_in_force().map(|mark| mark.place.segment);
        let pieces = self.known.pieces.iter().map(|(piece, _, _)| piece);
        let pieced = pieces.filter(|piece| piece.lineage >= raised).map(|piece| piece.place.segment);
        let damaged = self.damaged.iter().map(|(seq, _)| *seq);
        if let Some(first) = pieced.chain(marked).chain(damaged).filter(|seq| *seq > last).min() {
            lost.push(self.lost(first));
        }
    }

    /// The pieces of a segment, sorted by their position in it: header, slot, position in the slot.
    pub(crate) fn pieces_of(&self, link: &Link) -> Vec<(PieceHead, usize, u64)> {
        self.pieces_in(link.head.seq, link.head.epoch, link.end.map_or(u64::MAX, |end| end.byte))
    }

    /// Like `pieces_of`, for the pieces that begin below the byte `limit`.
    pub(crate) fn pieces_in(
        &self,
        seq: SegmentSeq,
        epoch: Epoch,
        limit: u64,
    ) -> Vec<(PieceHead, usize, u64)> {
        let mut pieces: Vec<(PieceHead, usize, u64)> = Vec::new();
        for (piece, slot, slot_byte) in &self.known.pieces {
            let here = piece.place.segment == seq && piece.epoch == epoch;
            // A cut may split a piece. The part after the cut is never parsed.
            if here && piece.place.byte < limit {
                pieces.push((*piece, *slot, *slot_byte));
            }
        }
        pieces.sort_by_key(|(piece, _, _)| piece.place.byte);
        pieces.dedup_by_key(|(piece, _, _)| piece.place.byte);
        pieces
    }

    /// The mark, if any, up to which the last segment is known to be durable and need not be scanned.
    pub(crate) fn mark_in(&self, last: &SegmentHead) -> Option<&Mark> {
        self.mark_in_force().filter(|mark| {
            mark.lineage == last.lineage && mark.place.segment == last.seq && !self.known.suspect
        })
    }

    /// The offset up to which the last segment is known to have been durable.
    pub(crate) fn durable(&self, head: &SegmentHead, scanned: &Scanned) -> Offset {
        self.known.durable_of(head.lineage).max(scanned.durable).max(head.base)
    }

    /// If the scan of a replica's last segment has stopped at damage, the highest offset at which it may resume. The
    /// offsets in between were durable, so they are no torn tail, and the other replicas can supply them.
    pub(crate) fn resumes_by(&self, head: &SegmentHead, scanned: &Scanned) -> Option<Offset> {
        self.known.mark?.replica?;
        match self.judge(head, scanned).err()?.why {
            Refusal::Damaged { durable, .. } => Some(durable),
            _ => None,
        }
    }

    /// Checks that the last segment holds everything that is known to have been durable.
    ///
    /// # Errors
    /// A refusal with the position where the readable data ends, and what is missing.
    pub(crate) fn judge(&self, head: &SegmentHead, scanned: &Scanned) -> Result<(), Refused> {
        let durable = self.durable(head, scanned);
        if let BatchFault::Version(version) = scanned.fault {
            return Err(self.refuse(head.seq, scanned.stopped_at, Refusal::Version(u32::from(version))));
        }
        if scanned.end.offset < durable {
            let why = Refusal::Damaged { found: scanned.end.offset, durable };
            return Err(self.refuse(head.seq, scanned.stopped_at, why));
        }
        Ok(())
    }
}

/// Where a mark says that its log ends.
pub(crate) fn end_of(mark: &Mark) -> SegmentEnd {
    SegmentEnd {
        segment: mark.place.segment,
        offset: mark.end,
        byte: mark.place.byte,
        newest_ms: mark.newest_ms,
        checksum: mark.checksum,
    }
}
