//! Deduplication ids whose records have left the log.

use felix_datapath::count::counters::Counter;
use felix_datapath::shard::mail::Ids;
use felix_wire::client::{Entry, Headers, RecordsBuilder};

use super::dedup::{limit_ids, publish};
use super::groups::{broker, grant};
use super::*;

/// The offsets of one of the shard's logs, if it is open.
pub(super) fn offsets(broker: &mut TestBroker, role: LogRole) -> Option<std::ops::Range<u64>> {
    let key = broker.log_key(role);
    let logs = broker.cores[0].hosts_mut().logs()?;
    logs.log(logs.find(key)?).map(|log| log.start().0..log.claimed_end().0)
}

/// Kills the process, and starts one that may not open the group log.
pub(super) fn restart_without_group_log(broker: TestBroker) -> TestBroker {
    let key = broker.log_key(LogRole::Records);
    let (mut next, logs) = broker.kill_and_recover(Fsync::OnCommit);
    next.serve(0, LogSource::Recovered(Box::new(logs.into_iter().find(|log| log.key == key).unwrap())));
    next
}

/// Cuts the power and starts again.
pub(super) fn reboot(mut broker: TestBroker, policy: Fsync, boot: u8) -> TestBroker {
    let key = broker.log_key(LogRole::Records);
    broker.disk.crash(&mut SimRng::new(1));
    let (mut next, logs) = TestBroker::over(broker.disk, policy, boot);
    let (mut records, mut others): (Vec<_>, Vec<_>) = logs.into_iter().partition(|log| log.key == key);
    grant(&mut next, &mut others);
    next.serve(0, LogSource::Recovered(Box::new(records.remove(0))));
    next
}

/// Publishes a record for each of these ids, and returns how many were duplicates.
fn publish_numbers(broker: &mut TestBroker, ids: std::ops::Range<u32>) -> usize {
    let mut records = RecordsBuilder::default();
    for id in ids {
        let mut headers = Vec::new();
        Headers::push(&mut headers, b"felix-id", Some(&id.to_le_bytes()));
        records.push_entry(&Entry { headers: Headers::decode(&headers).unwrap(), ..Entry::plain(b"value") });
    }
    broker.send(0, Job { ids: Ids::Check, ..Job::new(JobToken(0), records.finish_annotated(), None) });
    broker.run(SECOND);
    match broker.outputs.pop() {
        Some(ShardOutput::Published { .. }) => 0,
        Some(ShardOutput::Deduplicated { duplicates, .. }) => duplicates.records.len(),
        other => panic!("{other:?}"),
    }
}

fn shortened(broker: &mut TestBroker) -> u64 {
    broker.run(SECOND);
    broker.cores[0].env_mut().counters.get(Counter::DedupWindowsShortened)
}

#[test]
fn ids_outlast_a_trim_or_purge_and_a_power_loss_right_after_it() {
    for policy in [Fsync::OnCommit, Fsync::None] {
        let mut broker = broker(policy, 0);
        assert_eq!(publish(&mut broker, "ab-c", None), "0");
        broker.trim(1, TrimState::Keep);
        broker.trim(4, TrimState::Keep);
        for boot in [2, 3] {
            broker = reboot(broker, policy, boot);
            assert_eq!(publish(&mut broker, "cab", None), "none 0=3 1=0 2=1");
            assert_eq!(shortened(&mut broker), 0);
        }
    }
}

#[test]
fn ids_outlast_size_retention_and_the_compaction_of_the_group_log() {
    let (policy, count) = (Fsync::OnCommit, 4_000);
    let retention = Retention { bytes: Some(64 << 10), age_ms: None };
    let mut broker = TestBroker::with_settings(&|| StoreSettings { retention, ..settings(policy) });
    grant(&mut broker, &mut Vec::new());
    broker.serve(0, LogSource::New);
    // Each id stays for ten rounds. The loop ends right after a compaction, which has to keep the unexpired ones.
    let mut round = 0;
    while offsets(&mut broker, LogRole::Groups).is_none_or(|log| log.start == 0) {
        assert!(round < 100, "the group log is never compacted");
        broker.unix_ms += 60_000;
        assert_eq!(publish_numbers(&mut broker, round * count..(round + 1) * count), 0);
        round += 1;
    }
    let oldest = (round - 10) * count;
    assert!(offsets(&mut broker, LogRole::Records).unwrap().start > u64::from(oldest + count));
    let unix_ms = broker.unix_ms;
    broker = reboot(broker, policy, 2);
    broker.unix_ms = unix_ms;
    for first in (oldest..round * count).step_by(count as usize) {
        assert_eq!(publish_numbers(&mut broker, first..first + count), count as usize);
    }
    assert_eq!(shortened(&mut broker), 0);
}

#[test]
fn a_stream_needs_no_group_log_and_gets_no_warning_for_records_without_ids() {
    let mut broker = broker(Fsync::OnCommit, 3);
    broker.trim(3, TrimState::Keep);
    assert_eq!(offsets(&mut broker, LogRole::Groups), None);
    for (boot, reply) in [(2, "3"), (3, "none 0=3")] {
        broker = reboot(broker, Fsync::OnCommit, boot);
        assert_eq!(publish(&mut broker, "a", None), reply);
        assert_eq!(shortened(&mut broker), 0);
    }
}

#[test]
fn ids_that_cannot_be_recovered_are_reported_until_their_window_has_passed() {
    let mut broker = broker(Fsync::OnCommit, 0);
    assert_eq!(publish(&mut broker, "abc", None), "0");
    broker.trim(2, TrimState::Keep);
    // Without a group log, the last trim cannot save its id, and goes ahead all the same.
    broker = restart_without_group_log(broker);
    broker.run(6 * SECOND);
    assert_eq!(publish(&mut broker, "cd", None), "3 0=2");
    assert_eq!(shortened(&mut broker), 1);
    broker.trim(3, TrimState::Keep);
    broker = reboot(broker, Fsync::OnCommit, 2);
    assert_eq!(publish(&mut broker, "ad", None), "none 0=0 1=3");
    assert_eq!(shortened(&mut broker), 1);
    broker.unix_ms += 601_000;
    assert_eq!(shortened(&mut broker), 0);
}

#[test]
fn an_eviction_is_still_reported_after_a_restart() {
    let mut broker = broker(Fsync::OnCommit, 0);
    assert_eq!(publish(&mut broker, "abc", None), "0");
    limit_ids(&mut broker, 2);
    broker.trim(3, TrimState::Keep);
    broker = reboot(broker, Fsync::OnCommit, 2);
    assert_eq!(shortened(&mut broker), 1);
}
