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
