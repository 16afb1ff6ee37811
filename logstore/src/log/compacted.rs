//! What compaction changes in a log. Scope: part of [`Log`].
//! Invariants: a replacement moves no offset; the log claims to be compacted only as far as that is durable.
//! Not here: the files (`engine::rewrite`).

use felix_wire::id::Offset;

use super::uncompressed::Sample;
use super::{Log, Sealed};
use crate::id::Lineage;
use crate::limits::BLOCK;
use crate::segment::compacted::{Cleaned, Original, Replacement};
use crate::segment::format::{EventTimes, SegmentHead};

impl Sealed {
    pub(crate) fn original(&self) -> Original {
        Original { seq: self.seq, epoch: self.epoch }
    }
}

impl Log {
    /// How far it is compacted.
    #[must_use]
    pub fn cleaned(&self) -> Cleaned {
        self.cleaned.as_deref().copied().unwrap_or_default()
    }

    /// The records that compaction has removed from the segments that begin at or after `from`.
    #[must_use]
    pub fn removed_from(&self, from: Offset) -> u64 {
        let compacted = self.sealed.iter().take_while(|sealed| sealed.base < self.cleaned().end());
        compacted.filter(|sealed| sealed.base >= from).map(|sealed| sealed.removed).sum()
    }

    /// The most bytes that a compacted segment should take.
    #[must_use]
    pub fn compacted_bytes_max(&self) -> u64 {
        self.config.segment_bytes_max.min(self.retained_segment_bytes())
    }

    /// A header for a sealed segment, in case the one on disk is damaged.
    pub(crate) fn segment_head(&self, original: Original) -> Option<SegmentHead> {
        let at = self.sealed.iter().position(|sealed| sealed.original() == original)?;
        let (sealed, before) = (&self.sealed[at], at.checked_sub(1).map(|at| &self.sealed[at]));
        // Of an earlier lineage, recovery only needs to know that it is earlier.
        let is_current = sealed.base >= self.lineage_base && sealed.end.offset > self.lineage_base;
        Some(SegmentHead {
            key: self.key,
            seq: sealed.seq,
            epoch: sealed.epoch,
            base: sealed.base,
            lineage: if is_current { self.lineage } else { Lineage(0) },
            lineage_base: self.lineage_base.min(sealed.base),
            size_bytes: sealed.size_bytes,
            ceiling: self.ceiling,
            policy: self.config.policy,
            before: before.map(|before| before.end),
            compacted: None,
            event_times: EventTimes::default(),
        })
    }

    /// Whether the segments that `replacement` was made from are still in the log, unchanged.
    pub(crate) fn can_replace(&self, replacement: &Replacement) -> bool {
        let find = |original: Original| self.sealed.iter().find(|sealed| sealed.original() == original);
        find(replacement.first).is_some()
            && find(replacement.last).is_some_and(|last| last.end.offset == replacement.compacted.end.offset)
    }

    /// Puts a compacted segment in place of its originals, and returns those.
    ///
    /// # Panics
    /// Unless [`Log::can_replace`] holds.
    pub(crate) fn replace(&mut self, replacement: Replacement, is_durable: bool) -> Vec<Sealed> {
        assert!(self.can_replace(&replacement), "the originals stay until they are replaced");
        let Replacement { first, last, epoch, compacted, index, .. } = replacement;
        let position = |original: Original| self.sealed.partition_point(|sealed| sealed.seq < original.seq);
        let (from, to) = (position(first), position(last));
        let originals: Vec<Sealed> = self.sealed.drain(from..=to).collect();
        assert!(compacted.end.offset <= self.durable.end, "only durable records are compacted");
        debug_assert!(
            !originals.iter().any(|sealed| self.has_runs_of(sealed.seq)),
            "the originals are fully written"
        );
        let sealed = Sealed {
            seq: last.seq,
            epoch,
            base: originals[0].base,
            end: compacted.end,
            size_bytes: compacted.end.byte.next_multiple_of(BLOCK),
            removed: compacted.removed,
            index,
            sample: Sample::default(),
            files: None,
        };
        for point in [&mut self.settled, &mut self.durable] {
            if point.place.segment == last.seq {
                *point = sealed.end_point();
            }
        }
        self.sealed.insert(from, sealed);
        if is_durable {
            self.cleaned = Some(Box::new(compacted.cleaned));
        }
        originals
    }
}
