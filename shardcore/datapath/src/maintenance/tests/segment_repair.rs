use super::*;

fn is_sound(output: &Output) -> bool {
    matches!(output, Output::Repairing { is_repairing: false, .. })
}

#[test]
fn a_log_is_sound_again_once_its_segment_is_replaced_and_the_rest_is_searched() {
    let mut jobs = TestJobs::new(|_| {});
    jobs.report_damage();
    jobs.handle(Event::GapServed(jobs.at));
    jobs.until(|jobs| jobs.has_output(is_sound));
    assert_eq!(jobs.count(Counter::LogRepairedSegments), 1);
    assert!(jobs.count(Counter::LogScrubbedBytes) >= 600 << 10);
    assert!(jobs.has_output(|output| matches!(output, Output::Reload(_))), "a reader has seen a gap");
    assert_eq!(jobs.scheduler.next_timeout(), None);
}

#[test]
fn a_repair_waits_for_the_commit_of_its_segment_and_for_a_move_between_cores() {
    let mut jobs = TestJobs::new(|_| {});
    jobs.shards.commit_limit = Some(Offset(3));
    jobs.report_damage();
    jobs.pass(2_000);
    jobs.shards.commit_limit = None;
    jobs.shards.moving.insert(SHARD);
    jobs.pass(2_000);
    assert_eq!(jobs.count(Counter::LogRepairedSegments), 0);
    jobs.shards.moving.clear();
    jobs.until(|jobs| jobs.count(Counter::LogRepairedSegments) == 1);
}

#[test]
fn a_copy_pins_its_log_until_a_move_between_cores_has_made_it_clean_up() {
    let mut jobs = TestJobs::new(|_| {});
    jobs.report_damage();
    jobs.until(|jobs| jobs.scheduler.pins(jobs.at));
    jobs.shards.moving.insert(SHARD);
    jobs.until(|jobs| !jobs.scheduler.pins(jobs.at));
    assert_eq!(jobs.count(Counter::LogRepairedSegments), 0);
}

#[test]
fn attempts_without_a_source_become_rarer() {
    let mut jobs = TestJobs::new(|_| {});
    jobs.corrupt();
    jobs.report_damage();
    let starts = [(); 4].map(|()| {
        jobs.until(|jobs| !jobs.scheduler.pins(jobs.at));
        jobs.until(|jobs| jobs.scheduler.pins(jobs.at));
        jobs.env.now
    });
    let quarters = [0, 1, 2].map(|index| starts[index + 1].saturating_since(starts[index]).as_millis() / 250);
    assert_eq!(quarters, [1, 2, 4]);
    assert!(!jobs.has_output(is_sound));
}
