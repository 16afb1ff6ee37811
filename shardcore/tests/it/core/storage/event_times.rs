//! Searches by event time, compared with a list of every record's time.

use felix_datapath::shard::request::{Reply, RequestRefused, StreamRequest};
use felix_wire::client::Entry;

use super::streams::{call, commit};
use super::*;

const POLICY: Fsync = Fsync::OnCommit;
const APPENDED_MS: u64 = 5_000;

type Times = Vec<(Offset, u64)>;

/// An empty log whose segments are large enough to get index files.
fn empty() -> TestBroker {
    let large =
        || StoreSettings { segment_bytes_first: 2 * MIB, segment_bytes_max: 2 * MIB, ..settings(POLICY) };
    let mut broker = TestBroker::with_settings(&large);
    broker.serve(0, LogSource::New);
    broker.unix_ms = APPENDED_MS;
    broker
}

/// Publishes one batch with a record of `bytes` for each event time.
fn publish(broker: &mut TestBroker, model: &mut Times, times: &[Option<u64>], bytes: usize) {
    let value = vec![7; bytes];
    let records = match times.iter().any(Option::is_some) {
        true => Records::from_entries(
            times.iter().map(|time| Entry { event_time_ms: *time, ..Entry::plain(&value) }),
        ),
        false => Records::from_payloads(times.iter().map(|_| &value)),
    };
    broker.send(0, Job::new(JobToken(0), records, None));
    broker.run(Duration::from_millis(10));
    let [(0, Some(base))] = broker.settled()[..] else { panic!("not stored") };
    model.extend((base..).map(Offset).zip(times.iter().map(|time| time.unwrap_or(broker.unix_ms))));
}

fn check(broker: &mut TestBroker, model: &Times) {
    let newest = model.iter().rev().max_by_key(|(_, time)| *time).copied();
    assert_eq!(call(broker, StreamRequest::NewestEventTime), Reply::EventTime(newest));
    let sample = model.iter().step_by(model.len() / 6 + 1).chain(&newest);
    for at_ms in sample.flat_map(|(_, time)| [*time, time + 1]).chain([0, u64::MAX]) {
        let first = model.iter().find(|(_, time)| *time >= at_ms).copied();
        assert_eq!(call(broker, StreamRequest::EventTimeOf { at_ms }), Reply::EventTime(first), "at {at_ms}");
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
        let (mut broker, mut model, mut rng) = (empty(), Times::new(), SimRng::new(seed as u64));
        check(&mut broker, &model);
        for round in 0..3 {
            for _ in 0..70 {
                let (index, count) = (model.len() as u64, 1 + rng.below(4));
                let mut time = |_| (seed == 3 || rng.below(8) > 0).then(|| order(index, &mut rng));
                let times: Vec<_> = (0..count).map(&mut time).collect();
                publish(&mut broker, &mut model, &times, [100, 30_000][rng.below(2) as usize]);
            }
            check(&mut broker, &model);
            let before = model[model.len() / 5].0;
            let requested = broker.now;
            broker.trim(before.0, TrimState::Keep);
            assert!(
                broker.now <= requested + Duration::from_millis(100),
                "{requested:?} to {:?}",
                broker.now
            );
            model.retain(|(offset, _)| *offset >= before);
            check(&mut broker, &model);
            broker = if round == 1 { broker.lose_power(POLICY) } else { broker.restart(POLICY) };
            // A trim waits for the producers that the group log may hold.
            super::groups::grant(&mut broker, &mut Vec::new());
            broker.unix_ms = APPENDED_MS;
            check(&mut broker, &model);
        }
    }
}

#[test]
fn a_commit_counts_with_its_append_time_and_skipped_offsets_do_not_count() {
    let mut broker = TestBroker::leading(Fsync::Periodic, 0);
    let mut model = Times::new();
    publish(&mut broker, &mut model, &[Some(10)], 8);
    broker.run(Duration::from_secs(1));
    // An unflushed record makes recovery skip offsets. It may survive, so its time is one that no search finds first.
    publish(&mut broker, &mut Times::new(), &[Some(5)], 8);
    let mut broker = broker.lose_power(Fsync::Periodic);
    broker.unix_ms = APPENDED_MS;
    let Reply::Placed(offset) = call(&mut broker, commit(1, &[])) else { panic!("not committed") };
    assert!(offset.0 > model[0].0.0 + 2, "offsets were skipped");
    model.push((offset, APPENDED_MS));
    check(&mut broker, &model);
}

#[test]
fn indexes_spare_a_search_most_of_the_log() {
    let (mut broker, mut model) = (empty(), Times::new());
    for index in 0..1_000 {
        publish(&mut broker, &mut model, &[Some(index)], 10_000);
    }
    for restart in [false, true] {
        if restart {
            broker = broker.restart(POLICY);
            // This rebuilds the index of the segment that was active.
            check(&mut broker, &model);
        }
        for (request, found) in
            [(StreamRequest::EventTimeOf { at_ms: 950 }, 950), (StreamRequest::NewestEventTime, 999)]
        {
            let before = broker.disk.counts().read_bytes;
            assert_eq!(call(&mut broker, request), Reply::EventTime(Some(model[found])));
            let read = broker.disk.counts().read_bytes - before;
            assert!(read < 2 * MIB, "read {read} bytes of 10 MB to find {found}, restart: {restart}");
        }
    }
}

#[test]
fn damage_fails_only_the_searches_that_reach_it() {
    let (mut broker, mut model) = (empty(), Times::new());
    for index in 0..5 {
        publish(&mut broker, &mut model, &[Some(index)], 100);
    }
    let mut broker = broker.restart_damaged(POLICY, 3);
    assert_eq!(call(&mut broker, StreamRequest::EventTimeOf { at_ms: 2 }), Reply::EventTime(Some(model[2])));
    let damaged = Reply::Refused(RequestRefused::Damaged { from: Offset(3), next: Offset(4) });
    assert_eq!(call(&mut broker, StreamRequest::EventTimeOf { at_ms: 3 }), damaged);
    assert_eq!(call(&mut broker, StreamRequest::NewestEventTime), damaged);
}
