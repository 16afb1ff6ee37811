//! The offsets of a log that have no record: generation starts, skips and state batches. Scope: values.
//! Invariants: ranges are sorted, not empty, and do not touch. An offset that is listed has no record; one that is missing
//! only makes a count too high.

use std::ops::Range;

use felix_wire::id::Offset;

use crate::record::{BatchHead, BatchKind};

/// A sorted set of offset ranges that hold no records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holes(Vec<Range<Offset>>);

impl Holes {
    /// Adds a range, and joins it with those that it touches.
    pub fn insert(&mut self, hole: Range<Offset>) {
        if hole.is_empty() {
            return;
        }
        let first = self.0.partition_point(|known| known.end < hole.start);
        let last = self.0.partition_point(|known| known.start <= hole.end);
        let joined = self.0[first..last]
            .iter()
            .fold(hole, |all, known| all.start.min(known.start)..all.end.max(known.end));
        self.0.splice(first..last, [joined]);
    }

    /// Adds the offsets of a batch, unless it has records.
    #[inline]
    pub fn note(&mut self, head: &BatchHead) {
        if matches!(head.kind, BatchKind::Skip | BatchKind::GenerationStart | BatchKind::State) {
            self.insert(head.base..head.end());
        }
    }

    /// The parts of the holes that lie in `offsets`, lowest first.
    pub fn within(&self, offsets: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        let first = self.0.partition_point(|hole| hole.end <= offsets.start);
        let parts =
            self.0[first..].iter().map(move |hole| hole.start.max(offsets.start)..hole.end.min(offsets.end));
        parts.take_while(|part| !part.is_empty())
    }

    /// Forgets everything outside `offsets`.
    pub fn keep(&mut self, offsets: Range<Offset>) {
        self.0 = self.within(offsets).collect();
    }

    /// The number of records in `offsets`.
    #[must_use]
    pub fn count_records(&self, offsets: Range<Offset>) -> u64 {
        let all = offsets.end.0.saturating_sub(offsets.start.0);
        all - self.within(offsets).map(|hole| hole.end.0 - hole.start.0).sum::<u64>()
    }

    /// One past the last record below `end`. A reader that has seen this record resumes there, so the start of a log must
    /// not pass it until a later record is removed.
    #[must_use]
    pub fn records_end(&self, end: Offset) -> Offset {
        let hole = self.0.get(self.0.partition_point(|hole| hole.end < end));
        hole.map_or(end, |hole| hole.start.min(end))
    }
}

impl FromIterator<Range<Offset>> for Holes {
    fn from_iter<I: IntoIterator<Item = Range<Offset>>>(ranges: I) -> Holes {
        let mut holes = Holes::default();
        ranges.into_iter().for_each(|hole| holes.insert(hole));
        holes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_ends_match_a_set_of_offsets() {
        let ranges: Vec<Range<u64>> = (0..6).flat_map(|start| (0..7).map(move |end| start..end)).collect();
        for (one, other) in ranges.iter().flat_map(|one| ranges.iter().map(move |other| (one, other))) {
            let offsets = |range: &Range<u64>| Offset(range.start)..Offset(range.end);
            let holes: Holes = [one, &(3..4), other].into_iter().map(offsets).collect();
            let is_record = |at: &u64| *at != 3 && !one.contains(at) && !other.contains(at);
            for range in &ranges {
                let records = range.clone().filter(is_record).count() as u64;
                assert_eq!(holes.count_records(offsets(range)), records, "{holes:?} in {range:?}");
                let end = (0..range.end).rfind(is_record).map_or(0, |last| last + 1);
                assert_eq!(holes.records_end(Offset(range.end)), Offset(end), "{holes:?} below {range:?}");
            }
        }
    }
}
