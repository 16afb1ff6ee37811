//! A header survives a round trip, and a corrupt one is rejected.
#![allow(clippy::indexing_slicing)]

use super::*;

fn head() -> SegmentHead {
    SegmentHead {
        key: ShardKey { name: 7 << 100, incarnation: Incarnation(3) },
        seq: SegmentSeq(9),
        epoch: Epoch(0xfeed),
        base: Offset(1_000),
        lineage: Lineage(4),
        lineage_base: Offset(900),
        size_bytes: 1 << 20,
        ceiling: Offset(65_536),
        policy: Fsync::Periodic,
        compacted: None,
        event_times: EventTimes { before_ms: Some(1_700_000_000_000), own_ms: None },
        before: Some(SegmentEnd {
            segment: SegmentSeq(8),
            offset: Offset(1_000),
            byte: 70_000,
            newest_ms: 5,
            checksum: 0xabcd,
        }),
    }
}

#[test]
fn a_head_comes_back_as_it_was_written() {
    assert_eq!(SegmentHead::decode(&head().encode()), Ok(head()));
    let first = SegmentHead { before: None, ..head() };
    assert_eq!(SegmentHead::decode(&first.encode()), Ok(first));
}

#[test]
fn a_compacted_segment_has_its_own_event_time_instead_of_the_one_in_the_next_header() {
    let (next, mut earlier) = (head(), SegmentHead { seq: SegmentSeq(8), before: None, ..head() });
    assert_eq!(earlier.event_ms_max(Some(&next)), next.event_times.before_ms);
    assert_eq!(SegmentHead { seq: SegmentSeq(7), ..earlier }.event_ms_max(Some(&next)), None);
    earlier.compacted = next.before.map(|end| Compacted { end, removed: 0, cleaned: Default::default() });
    for own_ms in [None, Some(u64::MAX)] {
        earlier.event_times.own_ms = own_ms;
        assert_eq!(
            SegmentHead::decode(&earlier.encode()).map(|decoded| decoded.event_ms_max(Some(&next))),
            Ok(own_ms)
        );
    }
}

#[test]
fn an_event_time_that_does_not_fit_is_unknown() {
    for (written, read) in
        [(0, Some(1)), ((1 << 56) - 1, Some((1 << 56) - 1)), (1 << 56, None), (u64::MAX, None)]
    {
        let with = |before_ms| SegmentHead { event_times: EventTimes { before_ms, own_ms: None }, ..head() };
        assert_eq!(SegmentHead::decode(&with(Some(written)).encode()), Ok(with(read)));
    }
}

#[test]
fn every_flipped_bit_and_every_truncation_of_a_head_is_seen() {
    let good = head().encode();
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(SegmentHead::decode(&bad).is_err(), "bit {bit}");
    }
    for len in 0..good.len() {
        assert!(SegmentHead::decode(&good[..len]).is_err(), "{len} bytes");
    }
}

#[test]
fn a_later_version_is_named() {
    let mut bytes = head().encode();
    bytes[8] = 9;
    assert_eq!(SegmentHead::decode(&bytes), Err(SegmentFault::Version(9)));
}

#[test]
fn one_damaged_byte_is_corrected_and_two_are_not() {
    for at in 0..SEGMENT_HEAD_BYTES {
        let mut bytes = head().encode();
        bytes[at] ^= at as u8 + 1;
        assert_eq!(SegmentHead::correct(&bytes), Some(head()), "byte {at}");
        if at % 16 == 0 {
            bytes[61] ^= 0x55;
            assert_eq!(SegmentHead::correct(&bytes), None, "bytes {at} and 61");
        }
    }
}
