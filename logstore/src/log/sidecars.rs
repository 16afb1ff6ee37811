//! Which sidecars a log should have. Scope: part of [`Log`].
//! Invariants: a sidecar goes with its segment; a log keeps one snapshot of each kind, in proportion to its contents.
//! Not here: writing and removing the files (`engine::jobs`).

use felix_wire::id::Offset;

use super::{HeadState, Log, Sealed};
use crate::checksum::Epoch;
use crate::id::SegmentSeq;
use crate::limits::INDEXED_BYTES_MIN;
use crate::segment::index::Index;
use crate::sidecar::{Kind, Sidecar};

/// A snapshot may take this fraction of its log. A larger one would save little over replay.
const SNAPSHOT_SHARE: u64 = 3;

/// The settled part of a segment, sealed or active.
pub(crate) struct Extent<'a> {
    pub seq: SegmentSeq,
    pub epoch: Epoch,
    pub base: Offset,
    pub end: Offset,
    pub end_byte: u64,
    pub index: &'a Index,
}

impl Log {
    /// All segments with records that retention has not removed, oldest first.
    pub(crate) fn extents(&self) -> impl DoubleEndedIterator<Item = Extent<'_>> {
        let sealed = self.sealed.iter().map(|sealed| Extent {
            seq: sealed.seq,
            epoch: sealed.epoch,
            base: sealed.base,
            end: sealed.end.offset,
            end_byte: sealed.end.byte,
            index: &sealed.index,
        });
        let active = self.open.front().filter(|open| open.state == HeadState::Durable).map(|open| Extent {
            seq: open.seq,
            epoch: open.epoch,
            base: open.base,
            end: self.settled.end,
            end_byte: self.settled.place.byte,
            index: &open.index,
        });
        sealed.chain(active).filter(|extent| extent.end > self.start)
    }

    /// The settled offsets of a segment.
    #[must_use]
    pub fn offsets_of(&self, segment: SegmentSeq) -> Option<std::ops::Range<Offset>> {
        self.extents().find(|extent| extent.seq == segment).map(|extent| extent.base..extent.end)
    }

    /// Whether it has a snapshot of a kind.
    #[must_use]
    pub fn has_snapshot(&self, kind: Kind) -> bool {
        self.snapshot(kind).is_some()
    }

    /// The newest snapshot of a kind.
    pub(crate) fn snapshot(&self, kind: Kind) -> Option<Sidecar> {
        self.sidecars.keys().rev().find(|sidecar| sidecar.kind == kind).copied()
    }

    /// Roughly the bytes that a replay from `from` would read.
    #[must_use]
    pub fn bytes_from(&self, from: Offset) -> u64 {
        let after = self.extents().rev().take_while(|extent| extent.end > from);
        after.map(|extent| extent.end_byte.saturating_sub(extent.index.locate(from, extent.base).1)).sum()
    }

    /// The size of the largest snapshot that it keeps.
    #[must_use]
    pub fn snapshot_bytes_max(&self) -> u64 {
        self.extents().map(|extent| extent.end_byte).sum::<u64>() / SNAPSHOT_SHARE
    }

    pub(crate) fn has_index_file(&self, segment: SegmentSeq) -> bool {
        self.sidecars.contains_key(&Sidecar { kind: Kind::Index, segment })
    }

    /// A sealed segment whose index is ready to be written.
    pub(crate) fn unsaved_index(&self) -> Option<&Sealed> {
        let live = self.sealed.iter().filter(|sealed| sealed.end.offset > self.start);
        live.rev().find(|sealed| sealed.index.is_complete() && sealed.end.byte >= INDEXED_BYTES_MIN)
    }

    /// The sidecars that are no longer worth keeping.
    pub(crate) fn obsolete_sidecars(&self) -> Vec<Sidecar> {
        let obsolete = self.sidecars.iter().filter(|(sidecar, bytes)| {
            let useless =
                || self.snapshot(sidecar.kind) != Some(**sidecar) || **bytes > self.snapshot_bytes_max();
            !self.has_segment(sidecar.segment) || (sidecar.kind != Kind::Index && useless())
        });
        obsolete.map(|(sidecar, _)| *sidecar).collect()
    }
}
