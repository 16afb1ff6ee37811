//! Searches by event time, compared with a list of every record's time.

use felix_wire::client::Entry;

use super::streams::{ask, commit};
use super::*;
use felix_shardcore::shard::request::{Reply, RequestRefused, StreamRequest};

const POLICY: Fsync = Fsync::OnCommit;
const APPENDED_MS: u64 = 5_000;

type Times = Vec<(Offset, u64)>;

/// An empty log whose segments are large enough to get index files.
fn empty() -> World {
    let disk = SimDisk::new(1, &[256 * MIB], DiskFaults::none(Duration::from_micros(100)));
    let large =
        || StoreSettings { segment_bytes_first: 2 * MIB, segment_bytes_max: 2 * MIB, ..settings(POLICY) };
    let (mut world, _) = World::over_with(disk, &large, 1);
    world.serve(0, LogSource::New);
    world.unix_ms = APPENDED_MS;
    world
}

/// Publishes one batch with a record of `bytes` for each event time.
fn publish(world: &mut World, model: &mut Times, times: &[Option<u64>], bytes: usize) {
    let value = vec![7; bytes];
    let records = match times.iter().any(Option::is_some) {
        true => Records::from_entries(
            times.iter().map(|time| Entry { event_time_ms: *time, ..Entry::plain(&value) }),
        ),
        false => Records::from_payloads(times.iter().map(|_| &value)),
    };
    world.send(0, Job::new(JobToken(0), records, None));
    world.run(Duration::from_millis(10));
    let [(0, Some(base))] = world.settled()[..] else { panic!("not stored") };
    model.extend((base..).map(Offset).zip(times.iter().map(|time| time.unwrap_or(world.unix_ms))));
}

fn check(world: &mut World, model: &Times) {
    let newest = model.iter().rev().max_by_key(|(_, time)| *time).copied();
    assert_eq!(ask(world, StreamRequest::NewestEventTime), Reply::EventTime(newest));
    let sample = model.iter().step_by(model.len() / 6 + 1).chain(&newest);
    for at_ms in sample.flat_map(|(_, time)| [*time, time + 1]).chain([0, u64::MAX]) {
        let first = model.iter().find(|(_, time)| *time >= at_ms).copied();
        assert_eq!(ask(world, StreamRequest::EventTimeOf { at_ms }), Reply::EventTime(first), "at {at_ms}");
    }
}

#[test]
fn searches_match_a_scan_across_segments_restarts_and_trims() {
    let orders: [fn(u64, &mut SimRng) -> u64; 4] = [
        |index, rng| 10 * index + rng.below(2_000),
        |index, rng| 9_000 - 10 * index + rng.below(300),
        |_, rng| APPENDED_MS + rng.below(40),
        |_, _| 0,
    ];
    for (seed, order) in orders.into_iter().enumerate() {
        let (mut world, mut model, mut rng) = (empty(), Times::new(), SimRng::new(seed as u64));
        check(&mut world, &model);
        for round in 0..3 {
            for _ in 0..70 {
                let (index, count) = (model.len() as u64, 1 + rng.below(4));
                let mut time = |_| (seed == 3 || rng.below(8) > 0).then(|| order(index, &mut rng));
                let times: Vec<_> = (0..count).map(&mut time).collect();
                publish(&mut world, &mut model, &times, [100, 30_000][rng.below(2) as usize]);
            }
            check(&mut world, &model);
            let before = model[model.len() / 5].0;
            ask(&mut world, StreamRequest::Trim { before });
            model.retain(|(offset, _)| *offset >= before);
            check(&mut world, &model);
            world = if round == 1 { world.lose_power(POLICY) } else { world.restart(POLICY) };
            world.unix_ms = APPENDED_MS;
            check(&mut world, &model);
        }
    }
}

#[test]
fn a_commit_counts_with_its_append_time_and_skipped_offsets_do_not_count() {
    let mut world = World::new(Fsync::Periodic);
    world.serve(0, LogSource::New);
    let mut model = Times::new();
    publish(&mut world, &mut model, &[Some(10)], 8);
    world.run(Duration::from_secs(1));
    // An unflushed record makes recovery skip offsets. It may survive, so its time is one that no search finds first.
    publish(&mut world, &mut Times::new(), &[Some(5)], 8);
    let mut world = world.lose_power(Fsync::Periodic);
    world.unix_ms = APPENDED_MS;
    let Reply::Placed(offset) = ask(&mut world, commit(1, &[])) else { panic!("not committed") };
    assert!(offset.0 > model[0].0.0 + 2, "offsets were skipped");
    model.push((offset, APPENDED_MS));
    check(&mut world, &model);
}

#[test]
fn indexes_spare_a_search_most_of_the_log() {
    let (mut world, mut model) = (empty(), Times::new());
    for index in 0..1_000 {
        publish(&mut world, &mut model, &[Some(index)], 10_000);
    }
    for restart in [false, true] {
        if restart {
            world = world.restart(POLICY);
            // This rebuilds the index of the segment that was active.
            check(&mut world, &model);
        }
        for (request, found) in
            [(StreamRequest::EventTimeOf { at_ms: 950 }, 950), (StreamRequest::NewestEventTime, 999)]
        {
            let before = world.disk.counts().read_bytes;
            assert_eq!(ask(&mut world, request), Reply::EventTime(Some(model[found])));
            let read = world.disk.counts().read_bytes - before;
            assert!(read < 2 * MIB, "read {read} bytes of 10 MB to find {found}, restart: {restart}");
        }
    }
}

#[test]
fn damage_fails_only_the_searches_that_reach_it() {
    let (mut world, mut model) = (empty(), Times::new());
    for index in 0..5 {
        publish(&mut world, &mut model, &[Some(index)], 100);
    }
    let mut world = world.restart_damaged(POLICY, 3);
    assert_eq!(ask(&mut world, StreamRequest::EventTimeOf { at_ms: 2 }), Reply::EventTime(Some(model[2])));
    let damaged = Reply::Refused(RequestRefused::Damaged { from: Offset(3), next: Offset(4) });
    assert_eq!(ask(&mut world, StreamRequest::EventTimeOf { at_ms: 3 }), damaged);
    assert_eq!(ask(&mut world, StreamRequest::NewestEventTime), damaged);
}
