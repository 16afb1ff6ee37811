use super::*;

/// Three logs that are too long, whose first step is due.
fn long_logs() -> TestJobs {
    let mut jobs = TestJobs::new(|settings| settings.compact_bytes_per_sec = 64 << 20);
    jobs.until(|jobs| jobs.has_output(|output| matches!(output, Output::FindLongLogs)));
    jobs.outputs.clear();
    jobs.handle(Event::LongLogs([1, 2, 3].map(|stream| (shard(stream), LogRole::Cache)).into()));
    assert_eq!(jobs.count(Counter::LogsCompacting), 3);
    jobs
}

/// Replies to the request for a step, and returns the stream that it was for.
fn reply(jobs: &mut TestJobs, step: CompactionProgress) -> u64 {
    let is_request = |output: &Output| matches!(output, Output::CompactState(_));
    jobs.until(|jobs| jobs.has_output(is_request));
    let Some(Output::CompactState((shard, _))) = jobs.outputs.drain(..).find(is_request) else {
        unreachable!()
    };
    jobs.handle(Event::StateCompacted(step, CompactionMetrics::default()));
    shard.stream.0
}

#[test]
fn logs_rotate_and_a_step_takes_its_time() {
    let (mut jobs, moved) = (long_logs(), CompactionProgress::Moved { bytes: 1 << 20 });
    assert_eq!([moved; 4].map(|step| reply(&mut jobs, step)), [1, 2, 3, 1]);
    assert_eq!(jobs.scheduler.next_timeout(), Some(jobs.env.now + Duration::from_micros(15_625)));
    assert_eq!(
        [CompactionProgress::Done, moved, moved, moved].map(|step| reply(&mut jobs, step)),
        [2, 3, 1, 3]
    );
    assert_eq!([CompactionProgress::Done; 2].map(|step| reply(&mut jobs, step)), [1, 3]);
    assert_eq!(jobs.scheduler.next_timeout(), None);
}

#[test]
fn a_copied_page_ends_the_pause_of_logs_that_all_wait() {
    let mut jobs = long_logs();
    assert_eq!([CompactionProgress::Waits; 3].map(|step| reply(&mut jobs, step)), [1, 2, 3]);
    assert!(jobs.outputs.is_empty() && !jobs.scheduler.is_due(jobs.env.now));
    jobs.handle(Event::StateCopied(CompactionMetrics { copied_bytes: 9, segments: 0 }));
    assert!(jobs.scheduler.is_due(jobs.env.now));
    assert_eq!(jobs.count(Counter::LogCompactedBytes), 9);
}
