use felix_logstore::transfer::TransferError;

use super::*;
use crate::admin_messages::TransferReport;

fn start(jobs: &mut TestJobs) {
    jobs.handle(Event::Transfer(KEY, TransferOrder::Start { shard: SHARD, from: 0, to: 1 }));
}

fn messages(jobs: &TestJobs) -> impl Iterator<Item = &FromCore> {
    jobs.outputs
        .iter()
        .filter_map(|output| if let Output::Admin(message) = output { Some(&**message) } else { None })
}

fn is_ready(jobs: &TestJobs) -> bool {
    messages(jobs).any(|message| matches!(message, FromCore::Transfer(_, TransferReport::Progress(progress)) if progress.ready))
}

fn result(jobs: &TestJobs) -> Option<Result<(), TransferError>> {
    messages(jobs).find_map(|message| match message {
        FromCore::Transfer(_, TransferReport::Ended(result)) => Some(*result),
        _ => None,
    })
}

#[test]
fn a_moved_log_goes_back_to_the_admin_thread_before_the_move_ends() {
    let mut jobs = TestJobs::new(|_| {});
    start(&mut jobs);
    jobs.until(is_ready);
    jobs.handle(Event::Transfer(KEY, TransferOrder::Finish));
    jobs.logs.engine_for_work(jobs.at).release(jobs.at.log);
    jobs.until(|jobs| {
        messages(jobs).any(|message| matches!(message, FromCore::LogReleased { volume: 1, .. }))
    });
    assert_eq!(result(&jobs), None);
    jobs.until(|jobs| result(jobs) == Some(Ok(())));
    assert!(!jobs.scheduler.is_due(jobs.env.now));
}

#[test]
fn a_move_ends_a_slow_pass_at_once_and_compaction_resumes_after_it() {
    let mut jobs = TestJobs::new(|settings| settings.compact_bytes_per_sec = 10 << 10);
    jobs.compact();
    jobs.pass(1_000);
    let next_page = jobs.scheduler.next_timeout().unwrap();
    start(&mut jobs);
    jobs.until(is_ready);
    assert!(jobs.env.now < next_page, "{:?} is not before {next_page:?}", jobs.env.now);
    jobs.pass(200_000);
    assert_eq!(jobs.count(Counter::LogCompactionPasses), 0);
    jobs.handle(Event::Transfer(KEY, TransferOrder::Cancel));
    jobs.until(|jobs| jobs.count(Counter::LogCompactionPasses) == 1);
    assert_eq!(result(&jobs), Some(Err(TransferError::Cancelled)));
}

#[test]
fn moves_that_keep_failing_do_not_starve_a_repair() {
    let mut jobs = TestJobs::new(|_| {});
    jobs.report_damage();
    for attempt in 1..=4 {
        jobs.until(|jobs| jobs.scheduler.pins(jobs.at));
        start(&mut jobs);
        jobs.until(is_ready);
        assert_eq!(jobs.count(Counter::LogRepairedSegments), u64::from(attempt == 4));
        jobs.handle(Event::Transfer(KEY, TransferOrder::Cancel));
        jobs.until(|jobs| result(jobs).is_some());
        jobs.outputs.clear();
    }
}
