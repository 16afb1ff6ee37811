use felix_wire::id::Offset;
use proptest::prelude::*;

use super::*;

fn id(number: u64) -> Fingerprint {
    Fingerprint::of(&number.to_le_bytes())
}

fn window_of(numbers: Range<u64>) -> IdWindow {
    let mut window = IdWindow::default();
    numbers.for_each(|number| window.insert(id(number), number, number));
    window
}

proptest! {
    #[test]
    fn a_window_behaves_like_a_queue(steps in prop::collection::vec((0..40_u64, 0..300_usize), 0..100)) {
        let (mut window, mut model) = (IdWindow::default(), Vec::new());
        for (time, (number, count_max)) in (0_u64..).zip(steps) {
            let expected = model.iter().rfind(|(known, _)| *known == number).map(|(_, time)| *time);
            prop_assert_eq!(window.get(id(number)), expected);
            window.insert(id(number), time, time);
            model.push((number, time));
            window.trim(time.saturating_sub(50), count_max);
            model.drain(..model.len().saturating_sub(count_max.min(51)));
        }
    }
}

#[test]
fn a_window_is_shortened_until_the_evicted_ids_would_have_expired() {
    let mut window = window_of(0..100);
    for (oldest_ms, count_max, shortened) in
        [(10, 90, false), (10, 50, true), (49, 50, true), (50, 50, false)]
    {
        window.trim(oldest_ms, count_max);
        assert_eq!((window.len(), window.is_shortened()), (count_max, shortened));
    }
    window.trim(100, 50);
    assert_eq!(window.seen.capacity() + window.buckets.capacity(), 0);
}

#[test]
fn ids_from_a_checkpoint_are_evicted_before_newer_ones() {
    let mut window = window_of(5..10);
    window.restore(&window_of(0..7).stored(0..7).collect::<Vec<_>>());
    assert_eq!(window.len(), 10);
    window.trim(0, 6);
    assert!((0..10).filter_map(|number| window.get(id(number))).eq(4..10));
}

#[test]
fn saved_ids_come_back_in_order_with_their_marks() {
    let (mut leader, mut saved) = (window_of(0..20_000), SavedIds::default());
    leader.trim(0, 19_000);
    // Compaction writes older ids after newer ones.
    for (mut from, end) in [(15_000, 18_000), (0, 18_000)].map(|(from, end)| (Offset(from), Offset(end))) {
        while from < end {
            let mut record = Vec::new();
            from = leader.save_page(from, end, &mut record);
            assert!(saved.replay(&record[..record.len() - 1]).is_err());
            assert_eq!(saved.replay(&record), Ok(true));
        }
    }
    let mut follower = window_of(17_000..20_000);
    follower.forget_saved(saved.end);
    assert_eq!((follower.len(), follower.gap()), (2_000, Some(Gap { end: saved.end, newest_ms: 17_999 })));
    follower.merge(saved.ids);
    assert_eq!(follower.first_from(Offset(0)), Some(Offset(1_000)));
    assert!(follower.stored(0..u64::MAX).eq(leader.stored(0..u64::MAX)) && follower.is_shortened());
    follower.trim(20_000, IDS_MAX);
    assert!(follower.is_blank());
}
