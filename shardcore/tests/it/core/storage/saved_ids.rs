//! Deduplication ids whose records have left the log.

use felix_shardcore::count::counters::Counter;
use felix_shardcore::id::RequestToken;
use felix_shardcore::shard::mail::Ids;
use felix_shardcore::shard::request::{Reply, Request, StreamRequest};
use felix_wire::client::{Entry, Headers, RecordsBuilder};

use super::dedup::{limit_ids, publish};
use super::groups::{grant, world};
use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn key_of(world: &World, role: LogRole) -> ShardKey {
    world.route(Owner::Nobody { reason: "moving" }).log_key(role, ShardIndex(0))
}

/// The offsets of one of the shard's logs, if it is open.
fn offsets(world: &mut World, role: LogRole) -> Option<std::ops::Range<u64>> {
    let key = key_of(world, role);
    let store = world.cores[0].hosts_mut().store()?;
    store.log(store.find(key)?).map(|log| log.start().0..log.claimed_end().0)
}

fn trim(world: &mut World, before: u64) {
    let ask = Request::Stream(Box::new(StreamRequest::Trim { before: Offset(before) }));
    world.ask(0, ShardInput::Ask { token: RequestToken(1), ask });
    let deadline = world.now + 20 * SECOND;
    while world.answers.is_empty() && world.now < deadline {
        world.run(Duration::from_millis(1));
    }
    let answer = world.answers.pop();
    assert!(matches!(answer, Some(ShardOutput::Answered { reply: Reply::Trimmed(_), .. })), "{answer:?}");
}

/// Cuts the power and starts again.
fn reboot(mut world: World, policy: Fsync, boot: u8) -> World {
    let key = key_of(&world, LogRole::Records);
    world.disk.crash(&mut SimRng::new(1));
    let (mut next, logs) = World::over(world.disk, policy, boot);
    let (mut records, mut others): (Vec<_>, Vec<_>) = logs.into_iter().partition(|log| log.key == key);
    grant(&mut next, &mut others);
    next.serve(0, LogSource::Recovered(Box::new(records.remove(0))));
    next
}

/// Publishes a record for each of these ids, and returns how many were duplicates.
fn publish_numbers(world: &mut World, ids: std::ops::Range<u32>) -> usize {
    let mut records = RecordsBuilder::default();
    for id in ids {
        let mut headers = Vec::new();
        Headers::push(&mut headers, b"felix-id", Some(&id.to_le_bytes()));
        records.push_entry(&Entry { headers: Headers::decode(&headers).unwrap(), ..Entry::plain(b"value") });
    }
    world.send(0, Job { ids: Ids::Check, ..Job::new(JobToken(0), records.finish_annotated(), None) });
    world.run(SECOND);
    match world.answers.pop() {
        Some(ShardOutput::Published { .. }) => 0,
        Some(ShardOutput::Deduplicated { duplicates, .. }) => duplicates.records.len(),
        other => panic!("{other:?}"),
    }
}

fn shortened(world: &mut World) -> u64 {
    world.run(SECOND);
    world.cores[0].env_mut().counters.get(Counter::DedupWindowsShortened)
}

#[test]
fn ids_outlast_a_trim_or_purge_and_a_power_loss_right_after_it() {
    for policy in [Fsync::OnCommit, Fsync::None] {
        let mut world = world(policy, 0);
        assert_eq!(publish(&mut world, "ab-c", None), "0");
        trim(&mut world, 1);
        trim(&mut world, 4);
        for boot in [2, 3] {
            world = reboot(world, policy, boot);
            assert_eq!(publish(&mut world, "cab", None), "none 0=3 1=0 2=1");
            assert_eq!(shortened(&mut world), 0);
        }
    }
}

#[test]
fn ids_outlast_size_retention_and_the_compaction_of_the_group_log() {
    let (policy, count) = (Fsync::OnCommit, 4_000);
    let retention = Retention { bytes: Some(64 << 10), age_ms: None };
    let disk = SimDisk::new(1, &[256 * MIB], DiskFaults::none(Duration::from_micros(100)));
    let mut world = World::over_with(disk, &|| StoreSettings { retention, ..settings(policy) }, 1).0;
    grant(&mut world, &mut Vec::new());
    world.serve(0, LogSource::New);
    // Each id stays for ten rounds. The loop ends right after a compaction, which has to keep the unexpired ones.
    let mut round = 0;
    while offsets(&mut world, LogRole::Groups).is_none_or(|log| log.start == 0) {
        assert!(round < 100, "the group log is never compacted");
        world.unix_ms += 60_000;
        assert_eq!(publish_numbers(&mut world, round * count..(round + 1) * count), 0);
        round += 1;
    }
    let oldest = (round - 10) * count;
    assert!(offsets(&mut world, LogRole::Records).unwrap().start > u64::from(oldest + count));
    let unix_ms = world.unix_ms;
    world = reboot(world, policy, 2);
    world.unix_ms = unix_ms;
    for first in (oldest..round * count).step_by(count as usize) {
        assert_eq!(publish_numbers(&mut world, first..first + count), count as usize);
    }
    assert_eq!(shortened(&mut world), 0);
}

#[test]
fn a_stream_needs_no_group_log_and_gets_no_warning_for_records_without_ids() {
    let mut world = world(Fsync::OnCommit, 3);
    trim(&mut world, 3);
    assert_eq!(offsets(&mut world, LogRole::Groups), None);
    for (boot, reply) in [(2, "3"), (3, "none 0=3")] {
        world = reboot(world, Fsync::OnCommit, boot);
        assert_eq!(publish(&mut world, "a", None), reply);
        assert_eq!(shortened(&mut world), 0);
    }
}

#[test]
fn ids_that_cannot_be_recovered_are_reported_until_their_window_has_passed() {
    let mut world = world(Fsync::OnCommit, 0);
    assert_eq!(publish(&mut world, "abc", None), "0");
    trim(&mut world, 2);
    // Without a group log, the last trim cannot save its id, and goes ahead all the same.
    let key = key_of(&world, LogRole::Records);
    world.disk.kill();
    let (next, logs) = World::over(world.disk, Fsync::OnCommit, 1);
    world = next;
    world.serve(0, LogSource::Recovered(Box::new(logs.into_iter().find(|log| log.key == key).unwrap())));
    world.run(6 * SECOND);
    assert_eq!(publish(&mut world, "cd", None), "3 0=2");
    assert_eq!(shortened(&mut world), 1);
    trim(&mut world, 3);
    world = reboot(world, Fsync::OnCommit, 2);
    assert_eq!(publish(&mut world, "ad", None), "none 0=0 1=3");
    assert_eq!(shortened(&mut world), 1);
    world.unix_ms += 601_000;
    assert_eq!(shortened(&mut world), 0);
}

#[test]
fn an_eviction_is_still_reported_after_a_restart() {
    let mut world = world(Fsync::OnCommit, 0);
    assert_eq!(publish(&mut world, "abc", None), "0");
    limit_ids(&mut world, 2);
    trim(&mut world, 3);
    world = reboot(world, Fsync::OnCommit, 2);
    assert_eq!(shortened(&mut world), 1);
}
