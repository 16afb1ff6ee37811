use super::*;

fn is_verified(output: &Output) -> bool {
    matches!(output, Output::Verified { order: 5, .. })
}

fn order_verification(jobs: &mut TestJobs) {
    jobs.shards.replica = Some(ReplicaView { verification: 5, ..ReplicaView::default() });
    jobs.handle(Event::VerificationOrdered(jobs.at));
}

#[test]
fn a_pass_keeps_to_its_rate_and_marks_the_log() {
    let mut jobs = TestJobs::new(|settings| settings.scrub_bytes_per_sec = 2 * (100 << 10));
    jobs.until(|jobs| jobs.count(Counter::LogScrubbedBytes) > 0);
    let (began, created_ms) = (jobs.env.now, jobs.log().scrub_mark.unwrap().verified_ms);
    jobs.until(|jobs| jobs.log().scrub_mark.unwrap().verified_ms > created_ms);
    assert!(jobs.count(Counter::LogScrubbedBytes) >= 600 << 10);
    assert!(jobs.env.now >= began + MS * 5_900, "each of the two volumes gets half of the rate");
    assert_eq!(jobs.scheduler.take_scrub_marks()[&KEY].damaged, None);
    assert!(jobs.scheduler.take_scrub_marks().is_empty());
}

#[test]
fn a_pass_remembers_damage() {
    let mut jobs = TestJobs::new(|settings| settings.scrub_bytes_per_sec = 64 << 20);
    jobs.corrupt();
    jobs.pass(15_000);
    assert_eq!(jobs.scheduler.take_scrub_marks()[&KEY].damaged, Some(Offset(0)));
}

#[test]
fn an_order_waits_until_the_log_is_committed_even_without_a_periodic_scrub() {
    let mut jobs = TestJobs::new(|_| {});
    jobs.shards.commit_limit = Some(Offset(10));
    order_verification(&mut jobs);
    jobs.pass(2_000);
    assert!(!jobs.has_output(is_verified));
    jobs.shards.commit_limit = None;
    jobs.until(|jobs| jobs.has_output(is_verified));
    assert!(jobs.count(Counter::LogScrubbedBytes) >= 600 << 10);
}

#[test]
fn a_damaged_log_never_satisfies_an_order() {
    let mut jobs = TestJobs::new(|_| {});
    jobs.corrupt();
    order_verification(&mut jobs);
    jobs.pass(2_000);
    assert!(!jobs.has_output(is_verified));
    jobs.shards.replica = Some(ReplicaView::default());
    jobs.until(|jobs| jobs.scheduler.next_timeout().is_none() && !jobs.logs.is_reading(SHARD));
}
