//! A set of offsets, kept as ranges. Scope: values.
//! Invariants: ranges are non-empty and neither touch nor overlap; memory grows with the number of ranges, not of
//! offsets.

use std::collections::BTreeMap;

/// A set of offsets, stored as disjoint ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ranges {
    /// Maps the start of each range to its end.
    ranges: BTreeMap<u64, u64>,
    len: u64,
}

impl Ranges {
    /// The number of offsets.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Whether the set is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The number of ranges.
    pub(crate) fn ranges(&self) -> usize {
        self.ranges.len()
    }

    /// The ranges, lowest first, each with its end.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.ranges.iter().map(|(start, end)| (*start, *end))
    }

    /// The offsets, lowest first.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = u64> + '_ {
        self.iter().flat_map(|(start, end)| start..end)
    }

    /// The parts of ranges that lie in `start..end`, lowest first.
    pub(crate) fn within(&self, start: u64, end: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let first = self.ranges.range(..=start).next_back().map_or(start, |(first, _)| *first);
        let ranges = self.ranges.range(first..end.max(first));
        ranges.map(move |(at, stop)| (start.max(*at), end.min(*stop))).filter(|(at, stop)| at < stop)
    }

    /// Whether the set contains `offset`.
    pub(crate) fn contains(&self, offset: u64) -> bool {
        self.end_of(offset).is_some()
    }

    /// The end of the range that contains `offset`.
    pub(crate) fn end_of(&self, offset: u64) -> Option<u64> {
        let (_, end) = self.ranges.range(..=offset).next_back()?;
        (offset < *end).then_some(*end)
    }

    /// Whether adding `offset` would need a new range.
    pub(crate) fn needs_range(&self, offset: u64) -> bool {
        let before = offset.checked_sub(1).is_some_and(|before| self.contains(before));
        !(before || self.contains(offset) || self.ranges.contains_key(&offset.saturating_add(1)))
    }

    /// Adds `start..end`.
    pub(crate) fn insert(&mut self, start: u64, mut end: u64) {
        if start >= end {
            return;
        }
        while let Some((&at, known_end)) = self.ranges.range_mut(..=end).next_back()
            && *known_end >= start
        {
            end = end.max(*known_end);
            if at <= start {
                self.len += end - std::mem::replace(known_end, end);
                return;
            }
            self.len -= *known_end - at;
            self.ranges.remove(&at);
        }
        self.len += end - start;
        self.ranges.insert(start, end);
    }

    /// Removes `start..end`.
    pub(crate) fn remove(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }
        while let Some((at, known_end)) = self.ranges.range(..end).next_back() {
            let (at, known_end) = (*at, *known_end);
            if known_end <= start {
                return;
            }
            self.ranges.remove(&at);
            self.len -= known_end.min(end) - at.max(start);
            if known_end > end {
                self.ranges.insert(end, known_end);
            }
            if at < start {
                self.ranges.insert(at, start);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use felix_runtime::sim::SimRng;

    use super::*;

    #[test]
    fn ranges_hold_what_a_set_holds_in_as_few_ranges_as_there_are_runs() {
        let mut rng = SimRng::new(5);
        let (mut ranges, mut model) = (Ranges::default(), BTreeSet::new());
        for _ in 0..20_000 {
            let start = rng.below(60);
            let end = start + rng.below(8);
            if rng.below(5) < 3 {
                ranges.insert(start, end);
                model.extend(start..end);
            } else {
                ranges.remove(start, end);
                model.retain(|offset| !(start..end).contains(offset));
            }
            assert!(ranges.offsets().eq(model.iter().copied()), "{ranges:?}");
            assert_eq!(ranges.len(), model.len() as u64);
            let runs = model.iter().filter(|offset| **offset == 0 || !model.contains(&(**offset - 1)));
            assert_eq!(ranges.ranges(), runs.count());
            let at = rng.below(70);
            let part: Vec<u64> = ranges.within(at, at + 9).flat_map(|(at, stop)| at..stop).collect();
            assert!(part.into_iter().eq(model.range(at..at + 9).copied()));
            assert_eq!(ranges.contains(at), model.contains(&at));
            let mut more = ranges.clone();
            more.insert(at, at + 1);
            assert_eq!(ranges.needs_range(at), more.ranges() > ranges.ranges());
        }
        ranges.insert(u64::MAX - 1, u64::MAX);
        assert!(!ranges.needs_range(u64::MAX) && ranges.contains(u64::MAX - 1));
    }
}
