use felix_logstore::sidecar::Kind;

use super::*;
use crate::projection::record::RecordFault;
use crate::projection::snapshot::{Restoring, Saved, Walk};

/// Keys that reflect the whole log, and fit in one part.
#[derive(Default)]
struct FewKeys(Saved);

impl Keyed for FewKeys {
    fn snapshot_bytes(&self) -> u64 {
        4
    }

    fn reflected(&self) -> Range<Offset> {
        Offset(150)..Offset(150)
    }

    fn save_part(&mut self, _: &mut Walk, out: &mut Vec<u8>) -> bool {
        out.extend(b"keys");
        false
    }

    fn restore_part(&mut self, _: &[u8], _: &Restoring<'_>) -> Result<(), RecordFault> {
        Ok(())
    }

    fn saved(&mut self) -> &mut Saved {
        &mut self.0
    }
}

fn with_uncommitted_keys() -> TestJobs {
    let mut jobs = TestJobs::new(|_| {});
    jobs.shards.keys = Some((jobs.at, Box::<FewKeys>::default()));
    jobs.shards.commit_limit = Some(Offset(149));
    jobs
}

#[test]
fn a_snapshot_is_kept_only_once_all_that_it_reflects_is_committed() {
    let mut jobs = with_uncommitted_keys();
    jobs.pass(5_000);
    assert!(!jobs.log().has_snapshot(Kind::State));
    jobs.shards.commit_limit = None;
    jobs.until(|jobs| !jobs.scheduler.is_due(jobs.env.now));
    assert!(jobs.log().has_snapshot(Kind::State));
}

#[test]
fn a_shutdown_waits_for_a_snapshot_but_not_forever() {
    let mut jobs = with_uncommitted_keys();
    let began = jobs.env.now;
    jobs.scheduler.close(&mut jobs.logs, &mut jobs.shards);
    jobs.until(|jobs| jobs.scheduler.next_timeout().is_none());
    assert_eq!(jobs.env.now.saturating_since(began).as_secs(), 7);
    assert!(!jobs.log().has_snapshot(Kind::State));
}

#[test]
fn a_sweep_saves_the_two_largest_backlogs_of_producers_and_a_shutdown_all() {
    let mut jobs = TestJobs::new(|_| {});
    jobs.shards.producers = (1..).map(shard).zip([3, 9, 1, 7, 5]).collect();
    jobs.handle(Event::Sweep);
    assert_eq!(Vec::from_iter(jobs.shards.producers.values().copied()), [3, 1, 5]);
    jobs.scheduler.close(&mut jobs.logs, &mut jobs.shards);
    assert!(jobs.shards.producers.is_empty());
}
