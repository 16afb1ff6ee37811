//! The scrub of an unreplicated log: its pace, its marks and what it finds.

use felix_control::storage::{ScrubProgress, StorageFault};
use felix_logstore::engine::ScrubMark;

use super::*;

const PERIOD_SECONDS: u64 = 40;
const RECORD_BYTES: usize = 50_000;
const RECORDS: u64 = 200;

/// A core's view of the scrub, as the admin thread collects it.
#[derive(Default)]
struct Seen {
    marks: BTreeMap<ShardKey, ScrubMark>,
    progress: ScrubProgress,
    fault: Option<StorageFault>,
}

impl Seen {
    fn mark(&self) -> ScrubMark {
        *self.marks.values().next().expect("the log has a mark")
    }
}

impl TestBroker {
    /// A log of 10 MB, in which one batch is larger than any step.
    fn filled() -> TestBroker {
        let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
        for token in 0..RECORDS {
            let records = vec![vec![token as u8; RECORD_BYTES]; if token == 7 { 12 } else { 1 }];
            broker.send(0, Job::new(JobToken(token), Records::from_payloads(records), None));
            broker.run(Duration::from_millis(20));
        }
        assert_eq!(broker.settled().len() as u64, RECORDS);
        broker
    }

    /// Restarts with a rate that is far too low for the period.
    fn restart_scrubbing(mut self, seen: &Seen) -> TestBroker {
        self.disk.kill();
        let settings = || StoreSettings {
            scrub_bytes_per_sec: 1,
            scrub_period: Duration::from_secs(PERIOD_SECONDS),
            scrub_marks: Arc::new(seen.marks.clone()),
            ..settings(Fsync::OnCommit)
        };
        let (mut broker, logs) = TestBroker::over_with(self.disk, &settings, 1);
        broker.unix_ms = self.unix_ms;
        TestBroker::take_over(self.incarnation, (broker, logs))
    }

    /// Runs for `seconds`, with a publish and a measurement in each.
    fn watch(&mut self, seconds: u64, seen: &mut Seen) {
        for _ in 0..seconds {
            self.publish(0, 0, None);
            self.unix_ms += 1_000;
            self.run(SECOND);
            self.cores[0].handle_admin(self.now, ToCore::Measure);
            self.turn();
            for message in std::mem::take(&mut self.admin_events) {
                if let FromCore::Load(sample) = message {
                    seen.progress = sample.volumes[0].scrub.expect("the scrub is enabled");
                    seen.fault = sample.shards[0].sample.fault.map(|fault| fault.kind);
                    seen.marks.extend(sample.scrub_marks);
                }
            }
        }
    }

    fn damage_segment(&mut self, index: usize, at: u64) {
        let files = self.disk.image().files().into_iter().map(|(path, _)| path);
        let is_segment = |path: &&str| path.starts_with("shards/") && path.ends_with(".seg");
        let mut segments: Vec<_> = files.filter(|path| is_segment(&path.as_str())).collect();
        segments.sort();
        self.disk.damage(&segments[index], at, b"rot!").expect("it is listed");
    }
}

#[test]
fn a_growing_log_is_verified_within_the_period_although_the_broker_keeps_restarting() {
    let (mut broker, mut seen) = (TestBroker::filled(), Seen::default());
    broker = broker.restart_scrubbing(&seen);
    broker.watch(12, &mut seen);
    let first = seen.mark();
    assert!((1..RECORDS).contains(&first.next.0), "the pass is paced: {first:?}");
    assert!((1..seen.progress.total_bytes).contains(&seen.progress.remaining_bytes), "{:?}", seen.progress);
    for _ in 0..2 {
        broker = broker.restart_scrubbing(&seen);
        broker.watch(13, &mut seen);
    }
    assert!(seen.mark().verified_ms > first.verified_ms, "{:?}", seen.mark());
    for _ in 0..2 * PERIOD_SECONDS {
        broker.watch(1, &mut seen);
        assert_eq!((seen.progress.overdue, seen.fault), (false, None));
    }
}

#[test]
fn a_pass_is_overdue_after_a_long_outage_and_while_reads_fail() {
    let (mut broker, mut seen) = (TestBroker::filled().restart_scrubbing(&Seen::default()), Seen::default());
    broker.watch(1, &mut seen);
    broker.unix_ms += 1_000 * PERIOD_SECONDS;
    broker = broker.restart_scrubbing(&seen);
    broker.inject(OpKind::Read, Fault::Error(DiskError::Denied));
    broker.watch(PERIOD_SECONDS, &mut seen);
    assert!(seen.progress.overdue && seen.progress.age_seconds >= 2 * PERIOD_SECONDS, "{:?}", seen.progress);
    broker.disk.choose_faults(|_| None);
    broker.watch(PERIOD_SECONDS / 2, &mut seen);
    assert!(!seen.progress.overdue, "{:?}", seen.progress);
}

#[test]
fn damage_in_a_batch_or_a_header_is_reported_and_found_again_soon_after_a_restart() {
    for (at, restarts) in [(30_000, true), (60, false)] {
        let (mut broker, mut seen) =
            (TestBroker::filled().restart_scrubbing(&Seen::default()), Seen::default());
        broker.damage_segment(9, at);
        broker.watch(PERIOD_SECONDS, &mut seen);
        assert_eq!(seen.fault, Some(StorageFault::Damaged), "byte {at}");
        if restarts {
            broker = broker.restart_scrubbing(&seen);
            broker.watch(2, &mut seen);
            assert_eq!(seen.fault, Some(StorageFault::Damaged));
        }
    }
}
