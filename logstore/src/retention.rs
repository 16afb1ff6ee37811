//! Decides which sealed segments retention may remove. Scope: a pure function of their ends.
//! Invariants: only whole segments are removed, oldest first, and only those entirely below the caller's bound; the
//! newest segment stays.
//! Not here: the order of making the new start durable and removing files (`engine`).

use felix_wire::id::Offset;

use crate::segment::format::SegmentEnd;

/// The retention limits of one log. `None` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retention {
    /// The minimum bytes of batches to keep.
    pub bytes: Option<u64>,
    /// The minimum time to keep a record, in milliseconds.
    pub age_ms: Option<u64>,
}

/// The new start offset, if retention should move it. `sealed` is sorted oldest first, and the open segment holds
/// `active_bytes`.
///
/// Nothing at or above `below` is removed. A segment without records is removed with its predecessor.
#[must_use]
pub(crate) fn new_start(
    sealed: &[SegmentEnd],
    active_bytes: u64,
    retention: Retention,
    now_ms: u64,
    below: Offset,
) -> Option<Offset> {
    let mut kept: u64 = active_bytes + sealed.iter().map(|end| end.byte).sum::<u64>();
    let mut start = None;
    for end in sealed {
        let too_many = retention.bytes.is_some_and(|bytes| kept - end.byte >= bytes);
        let too_old = retention.age_ms.is_some_and(|age| end.newest_ms.saturating_add(age) < now_ms);
        if end.offset > below || !(too_many || too_old) {
            break;
        }
        kept -= end.byte;
        start = Some(end.offset);
    }
    start
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::SegmentSeq;

    fn ends() -> Vec<SegmentEnd> {
        let end = |seq: u64| SegmentEnd {
            segment: SegmentSeq(seq),
            offset: Offset(seq * 10),
            byte: 100,
            newest_ms: seq * 1_000,
            checksum: 0,
        };
        (1..=4).map(end).collect()
    }

    #[test]
    fn whole_segments_go_oldest_first_and_only_as_many_as_are_too_many_or_too_old() {
        let all = Offset(u64::MAX);
        let by_size = |bytes| Retention { bytes: Some(bytes), age_ms: None };
        let by_age = |age| Retention { bytes: None, age_ms: Some(age) };
        assert_eq!(new_start(&ends(), 50, Retention::default(), 1 << 40, all), None);
        assert_eq!(new_start(&ends(), 50, by_size(250), 0, all), Some(Offset(20)));
        assert_eq!(new_start(&ends(), 50, by_size(251), 0, all), Some(Offset(10)));
        assert_eq!(new_start(&ends(), 50, by_size(0), 0, all), Some(Offset(40)));
        assert_eq!(new_start(&ends(), 50, by_age(1_500), 4_000, all), Some(Offset(20)));
    }

    #[test]
    fn nothing_at_or_above_the_bound_goes() {
        let none = Retention { bytes: Some(0), age_ms: Some(0) };
        assert_eq!(new_start(&ends(), 0, none, u64::MAX, Offset(25)), Some(Offset(20)));
        assert_eq!(new_start(&ends(), 0, none, u64::MAX, Offset(9)), None);
    }
}
