//! The sparse index of a segment: where to look for an offset or a time. Scope: one per segment.
//! Owns: the layout of an entry, which is the same in memory and in an index file.
//! Invariants: an index is a hint. Readers verify the batch that an entry points to; a missing index only slows them down.
//! Not here: the walk from the hint to the offset (`walk`), the file's header (`sidecar`).
//!
//! Both times in an entry are maxima from the start of the segment, so they also work for times that are out of order. A
//! record without an event time counts with its append time. If an event time is unknown, a search by it scans the segment.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use felix_wire::id::Offset;

use crate::limits::{BLOCK, INDEX_SPACING};

/// Four little-endian words: a batch's base offset, its position, the newest append time before it in the segment, and the
/// newest event time before it. The last word is at least 1, because 0 means unknown.
type Entry = [[u8; 8]; 4];

fn entry(base: Offset, byte: u64, before_ms: u64, event_ms: u64) -> Entry {
    [base.0, byte, before_ms, event_ms].map(u64::to_le_bytes)
}

fn base_of([base, ..]: &Entry) -> Offset {
    Offset(u64::from_le_bytes(*base))
}

fn byte_of([_, byte, ..]: &Entry) -> u64 {
    u64::from_le_bytes(*byte)
}

fn time_of([_, _, before_ms, _]: &Entry) -> u64 {
    u64::from_le_bytes(*before_ms)
}

/// No record before the entry has a later event time than this.
fn event_time_of([.., event_ms]: &Entry) -> u64 {
    match u64::from_le_bytes(*event_ms) {
        0 => u64::MAX,
        known => known,
    }
}

/// The most bytes that the entries of a segment of `segment_bytes` take.
pub(crate) const fn entry_bytes_max(segment_bytes: u64) -> usize {
    (segment_bytes / INDEX_SPACING + 1) as usize * size_of::<Entry>()
}

/// A view of entries, in the heap or in a mapped file.
#[derive(Debug, Clone, Copy)]
pub struct Entries<'a>(&'a [Entry]);

impl<'a> Entries<'a> {
    #[must_use]
    pub fn from_bytes(bytes: &'a [u8]) -> Entries<'a> {
        Entries(bytes.as_chunks::<8>().0.as_chunks().0)
    }

    #[must_use]
    pub fn as_bytes(self) -> &'a [u8] {
        self.0.as_flattened().as_flattened()
    }

    /// The last entry for which `is_before` holds, and the one after it.
    fn around(self, is_before: impl Fn(&Entry) -> bool) -> (Option<&'a Entry>, Option<&'a Entry>) {
        let (before, after) = self.0.split_at(self.0.partition_point(is_before));
        (before.last(), after.first())
    }

    /// Position of the first indexed batch that starts after `offset`.
    #[must_use]
    pub fn behind(self, offset: Offset) -> Option<u64> {
        self.around(|entry| base_of(entry) <= offset).1.map(byte_of)
    }

    /// The positions of the indexed batches on either side of `byte`. The first may start there.
    #[must_use]
    pub(crate) fn around_byte(self, byte: u64) -> Option<Range<u64>> {
        let (before, after) = self.around(|entry| byte_of(entry) <= byte);
        Some(byte_of(before?)..byte_of(after?))
    }

    /// The batch at which to start looking for `offset`, in a segment that starts at `base`.
    #[must_use]
    pub fn locate(self, offset: Offset, base: Offset) -> (Offset, u64) {
        match self.around(|entry| base_of(entry) <= offset).0 {
            Some(entry) if base_of(entry) >= base => (base_of(entry), byte_of(entry)),
            _ => (base, BLOCK),
        }
    }

    /// The offsets that contain the segment's first record appended at or after `at_ms`, even if times are out of order.
    /// Only meaningful for a complete index.
    #[must_use]
    pub fn locate_time(self, at_ms: u64) -> Range<Offset> {
        let (before, after) = self.around(|entry| time_of(entry) < at_ms);
        before.map_or(Offset(0), base_of)..after.map_or(Offset(u64::MAX), base_of)
    }

    /// An offset below which every record of the segment has an event time before `at_ms`.
    #[must_use]
    pub fn skip_event_times(self, at_ms: u64) -> Offset {
        self.around(|entry| event_time_of(entry) < at_ms).0.map_or(Offset(0), base_of)
    }

    /// The newest event time among the records before `base`, if an indexed batch starts there.
    #[must_use]
    pub(crate) fn event_time_before(self, base: Offset) -> Option<u64> {
        let entry = self.around(|entry| base_of(entry) <= base).0.filter(|entry| base_of(entry) == base)?;
        Some(event_time_of(entry)).filter(|time| *time != u64::MAX)
    }

    /// The newest event time among the records before the last indexed batch that starts at or below `end`.
    #[must_use]
    pub fn newest_event_time(self, end: Offset) -> Option<u64> {
        self.around(|entry| base_of(entry) <= end).0.map(event_time_of).filter(|time| *time != u64::MAX)
    }
}

/// An index in the heap, with one entry per `INDEX_SPACING` bytes. The default is a partial index, which reads fill in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Index {
    entries: Vec<Entry>,
    complete: bool,
    /// No record of the segment has a later event time. It is known once the index has been complete, or from a header or
    /// a scan.
    event_ms_max: Option<u64>,
}

impl Index {
    /// An index that gets every batch of its segment through [`Index::push`].
    #[must_use]
    pub fn complete() -> Index {
        Index { entries: Vec::new(), complete: true, event_ms_max: Some(0) }
    }

    /// An index without entries, of a segment whose newest event time may be known.
    #[must_use]
    pub fn empty(event_ms_max: Option<u64>) -> Index {
        Index { event_ms_max, ..Index::default() }
    }

    #[must_use]
    pub(crate) fn event_ms_max(&self) -> Option<u64> {
        self.event_ms_max
    }

    pub(crate) fn set_event_ms_max(&mut self, event_ms: u64) {
        self.event_ms_max = Some(event_ms);
    }

    /// The memory allocated for its entries.
    #[must_use]
    pub(crate) fn heap_bytes(&self) -> usize {
        self.entries.capacity() * size_of::<Entry>()
    }

    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    #[must_use]
    pub fn entries(&self) -> Entries<'_> {
        Entries(&self.entries)
    }

    /// Whether every record of the segment is known to have an event time before `at_ms`.
    #[must_use]
    pub fn is_all_before(&self, at_ms: u64) -> bool {
        self.event_ms_max.is_some_and(|max| max < at_ms)
    }

    /// Adds the segment's next batch. `before_ms` is the newest append time of the batches before it, and `event_ms` is
    /// the newest event time in the batch itself.
    pub fn push(&mut self, base: Offset, byte: u64, before_ms: u64, event_ms: u64) {
        if self.entries.last().is_none_or(|last| byte >= byte_of(last) + INDEX_SPACING) {
            self.entries.push(entry(base, byte, before_ms, self.event_ms_max.map_or(0, |max| max.max(1))));
        }
        self.event_ms_max = self.event_ms_max.map(|max| max.max(event_ms));
    }

    /// Adds a batch that a read passed to a partial index, if it is far enough from its neighbors.
    pub fn note(&mut self, base: Offset, byte: u64) {
        let at = self.entries.partition_point(|entry| base_of(entry) < base);
        let (before, after) = self.entries.split_at(at);
        let far_before = before.last().is_none_or(|entry| byte >= byte_of(entry) + INDEX_SPACING);
        let far_after = after.first().is_none_or(|entry| byte_of(entry) >= byte + INDEX_SPACING);
        if far_before && far_after && !self.complete {
            self.entries.insert(at, entry(base, byte, 0, 0));
        }
    }

    /// See [`Entries::behind`].
    #[must_use]
    pub fn behind(&self, offset: Offset) -> Option<u64> {
        self.entries().behind(offset)
    }

    /// See [`Entries::locate`].
    #[must_use]
    pub fn locate(&self, offset: Offset, base: Offset) -> (Offset, u64) {
        self.entries().locate(offset, base)
    }

    /// Frees all entries, which leaves a partial index.
    pub fn clear(&mut self) {
        *self = Index::empty(self.event_ms_max);
    }

    /// Removes the entries at or after `offset`.
    pub fn cut(&mut self, offset: Offset) {
        self.entries.retain(|entry| base_of(entry) < offset);
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_is_looked_for_at_the_last_noted_batch_before_it() {
        let mut index = Index::default();
        assert_eq!(index.locate(Offset(50), Offset(10)), (Offset(10), BLOCK));
        index.note(Offset(10), BLOCK);
        index.note(Offset(20), BLOCK + 100);
        index.note(Offset(30), BLOCK + INDEX_SPACING);
        index.note(Offset(30), BLOCK + INDEX_SPACING);
        assert_eq!(index.len(), 2);
        assert_eq!(index.locate(Offset(29), Offset(10)), (Offset(10), BLOCK));
        assert_eq!(index.locate(Offset(31), Offset(10)), (Offset(30), BLOCK + INDEX_SPACING));
        // Note a batch far ahead, then one in between.
        index.note(Offset(90), BLOCK + 9 * INDEX_SPACING);
        index.note(Offset(60), BLOCK + 5 * INDEX_SPACING);
        index.note(Offset(61), BLOCK + 5 * INDEX_SPACING + 8);
        assert_eq!(index.len(), 4);
        assert_eq!(index.locate(Offset(70), Offset(10)), (Offset(60), BLOCK + 5 * INDEX_SPACING));
        assert_eq!(index.behind(Offset(60)), Some(BLOCK + 9 * INDEX_SPACING));
        assert_eq!(index.behind(Offset(90)), None);
        index.cut(Offset(30));
        assert_eq!(index.locate(Offset(31), Offset(10)), (Offset(10), BLOCK));
    }
}
