use super::*;

fn compacted(bytes_per_sec: u64) -> TestJobs {
    let mut jobs = TestJobs::new(|settings| settings.compact_bytes_per_sec = bytes_per_sec);
    jobs.compact();
    jobs
}

fn has_passed(jobs: &TestJobs) -> bool {
    jobs.count(Counter::LogCompactionPasses) > 0
}

#[test]
fn a_pass_keeps_to_its_rate_and_to_what_is_committed() {
    let mut jobs = compacted(100 << 10);
    let (began, committed_end) = (jobs.env.now, jobs.log().sealed().nth(2).unwrap().end.offset);
    jobs.shards.commit_limit = Some(committed_end);
    jobs.until(has_passed);
    assert_eq!(jobs.log().cleaned().end(), committed_end);
    assert!(jobs.env.now >= began + Duration::from_secs(committed_end.0 * 4 / 100));
}

#[test]
fn nothing_is_compacted_while_its_shard_moves_or_after_compaction_has_stopped() {
    let mut jobs = compacted(64 << 20);
    jobs.shards.moving.insert(SHARD);
    jobs.pass(2_000);
    jobs.shards.moving.clear();
    jobs.scheduler.stop_compaction();
    jobs.pass(2_000);
    assert_eq!(jobs.count(Counter::LogCompactedBytes), 0);
}

#[test]
fn health_learns_of_passes_that_keep_failing() {
    let mut jobs = compacted(64 << 20);
    jobs.corrupt();
    jobs.until(|jobs| jobs.scheduler.uncompacted_logs(jobs.env.now).contains(&jobs.at));
    assert_eq!(jobs.count(Counter::LogCompactionFailures), 3);
    assert!(!has_passed(&jobs));
}

#[test]
fn a_pass_waits_for_the_repair_of_a_tiered_log() {
    let mut jobs = TestJobs::new(|settings| settings.compact_bytes_per_sec = 64 << 20);
    jobs.logs.open_history(jobs.at, Default::default());
    jobs.report_damage();
    jobs.shards.replica = None;
    jobs.until(|jobs| jobs.scheduler.pins(jobs.at));
    jobs.compact();
    jobs.handle(Event::Sweep);
    jobs.until(|jobs| jobs.count(Counter::LogRepairedSegments) == 1);
    assert_eq!(jobs.count(Counter::LogCompactedBytes), 0);
    jobs.until(has_passed);
}
