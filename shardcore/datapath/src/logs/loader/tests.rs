use super::*;
use crate::projection::test_log::TestLog;

/// The projection lists the first offsets of the batches that it has applied.
type TestLoader = Loader<Vec<u64>>;

const NOW: Tick = Tick::ZERO;
const DAMAGE: PageLoss = PageLoss::Damaged { from: Offset(2), next: Offset(4) };

fn offsets(start: u64, end: u64) -> Range<Offset> {
    Offset(start)..Offset(end)
}

/// A loader of offsets 0 to 6 that has found no snapshot.
fn replaying(on_damage: OnDamage) -> TestLoader {
    let mut loader = Loader::new(on_damage);
    assert!(loader.begin(Vec::new(), offsets(0, 6)));
    loader.take_part(Restored::Unusable, Offset(0));
    loader
}

/// Reads and applies the next page of a log of ten batches, each with one record.
fn read(loader: &mut TestLoader, batches_max: usize) {
    let mut log = TestLog::default();
    (0..10).for_each(|_| _ = log.append(&[vec![1]], 0));
    let (batches, _) = log.page(loader.next_page().unwrap().start, batches_max).unwrap();
    let Some(Page::Batches(batches)) = loader.take_page(Ok(&batches), NOW) else { panic!("{loader:?}") };
    loader.projection_mut().unwrap().extend(batches.iter().map(|batch| batch.head().base.0));
}

#[test]
fn an_empty_log_is_ready_at_once() {
    let mut loader = TestLoader::new(OnDamage::Refuse);
    assert_eq!(loader.status(NOW), Status::Unloaded);
    assert!(!loader.begin(Vec::new(), offsets(3, 3)));
    assert_eq!((loader.status(NOW), loader.next_page()), (Status::Ready, None));
}

#[test]
fn the_replay_begins_where_the_snapshot_ends() {
    let mut loader = TestLoader::new(OnDamage::Refuse);
    loader.begin(Vec::new(), offsets(0, 6));
    loader.take_part(Restored::Partly, Offset(0));
    assert!(loader.awaits_part(Offset(1)) && !loader.awaits_part(Offset(0)));
    assert_eq!(loader.next_page(), None);
    loader.take_part(Restored::Whole { from: Offset(3), reach: Offset(4) }, Offset(0));
    read(&mut loader, 2);
    assert_eq!((loader.status(NOW), loader.ready()), (Status::Loading, None));
    read(&mut loader, 9);
    assert_eq!(loader.ready(), Some(&vec![3, 4, 5]));
}

#[test]
fn a_leader_passes_removed_offsets_and_those_without_records() {
    for on_damage in [OnDamage::Refuse, OnDamage::SkipAndRemember] {
        let mut loader = replaying(on_damage);
        loader.take_page(Err(PageLoss::TooOld(Offset(3))), NOW);
        read(&mut loader, 1);
        loader.take_page(Ok(&[]), NOW);
        assert_eq!((loader.ready(), loader.damage()), (Some(&vec![3]), None));
    }
}

#[test]
fn damage_breaks_a_projection_that_needs_every_record() {
    let mut loader = replaying(OnDamage::Refuse);
    read(&mut loader, 2);
    loader.take_page(Err(DAMAGE), NOW);
    assert_eq!(loader.status(NOW + PAUSE_MAX), Status::Unavailable(&DAMAGE));
    assert_eq!((loader.projection(), loader.next_page()), (None, None));
}

#[test]
fn a_failed_read_is_retried_in_place_with_backoff() {
    let mut loader = replaying(OnDamage::Refuse);
    read(&mut loader, 2);
    for pause_ms in [250, 500, 1_000, 2_000, 4_000, 8_000, 10_000, 10_000] {
        loader.take_page(Err(PageLoss::Unreadable), NOW);
        assert!(!loader.resume(NOW + Duration::from_millis(pause_ms - 1)));
        assert!(loader.next_page().is_none() && loader.is_retrying());
        assert!(loader.resume(NOW + Duration::from_millis(pause_ms)));
    }
    read(&mut loader, 9);
    assert_eq!((loader.ready(), loader.is_retrying()), (Some(&vec![0, 1, 2, 3, 4, 5]), false));
}

#[test]
fn skipped_damage_is_remembered_until_it_leaves_the_log() {
    let mut loader = replaying(OnDamage::SkipAndRemember);
    loader.take_page(Err(DAMAGE), NOW);
    read(&mut loader, 9);
    loader.take_page(Err(DAMAGE), NOW);
    read(&mut loader, 1);
    loader.take_page(Err(PageLoss::Damaged { from: Offset(5), next: Offset(6) }), NOW);
    assert_eq!(loader.ready(), Some(&vec![0, 1, 4]));
    loader.forget_damage_below(Offset(5));
    assert_eq!(loader.damage(), Some(offsets(2, 6)));
    loader.forget_damage_below(Offset(6));
    assert_eq!(loader.damage(), None);
}

#[test]
fn a_failed_load_begins_again_after_a_while_and_ignores_its_old_pages() {
    let mut loader = replaying(OnDamage::SkipAndRemember);
    read(&mut loader, 2);
    loader.take_page(Err(DAMAGE), NOW);
    loader.take_page(Err(PageLoss::Offline), NOW);
    assert_eq!(loader.status(NOW + RELOAD_AFTER / 2), Status::Unavailable(&PageLoss::Offline));
    assert_eq!(loader.status(NOW + RELOAD_AFTER), Status::Unloaded);
    loader.begin(Vec::new(), offsets(0, 6));
    assert!(loader.take_page(Ok(&[]), NOW).is_none());
    loader.replay_from(Offset(0));
    assert!(loader.awaits_page(Offset(0)) && !loader.awaits_page(Offset(4)));
    assert_eq!(loader.damage(), None, "the new load finds it again, unless it was repaired");
}

#[test]
fn a_follower_continues_with_later_commits() {
    let mut loader = replaying(OnDamage::Unload);
    read(&mut loader, 9);
    loader.follow(offsets(7, 9));
    assert!(loader.is_loading());
    read(&mut loader, 9);
    assert_eq!(loader.unload(), Some(vec![0, 1, 2, 3, 4, 5, 7, 8]));
}

#[test]
fn a_follower_passes_no_offset_that_it_has_not_read() {
    for result in [Ok(&[][..]), Err(DAMAGE), Err(PageLoss::Unreadable), Err(PageLoss::TooOld(Offset(5)))] {
        let mut loader = replaying(OnDamage::Unload);
        read(&mut loader, 2);
        loader.take_page(result, NOW);
        assert_eq!(loader.position(), Offset(2));
        assert_eq!(loader.is_unloaded(), !matches!(result, Err(PageLoss::TooOld(_))), "{result:?}");
    }
}

#[test]
#[should_panic(expected = "no batch is replayed twice")]
fn following_never_goes_back() {
    let mut loader = replaying(OnDamage::Unload);
    read(&mut loader, 2);
    loader.follow(offsets(1, 6));
}
