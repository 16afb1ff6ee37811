//! What a core reads after a restart, and when it reports ready.

use felix_datapath::shard::request::{Reply, Request, StreamRequest};
use felix_runtime::file::DiskPath;
use felix_runtime::sim::DiskImage;

use super::streams::{call, commit, is, put, state};
use super::*;

/// Long enough for a due snapshot to be written.
const PAUSE: Duration = Duration::from_secs(3);
const POLICY: Fsync = Fsync::Periodic;
const RECORD_BYTES: usize = 100_000;

fn idempotent(producer: u64, sequence: u64) -> Option<(ProducerId, Sequence)> {
    Some((ProducerId(producer), Sequence(sequence)))
}

/// Appends large records without a producer.
fn fill(broker: &mut TestBroker, count: u64) {
    for _ in 0..count {
        let records = Records::from_payloads([vec![7; RECORD_BYTES]]);
        broker.send(0, Job::new(JobToken(0), records, None));
        broker.run(MS * 10);
    }
    assert_eq!(broker.settled().len() as u64, count);
}

/// A log with a batch of producer 1 at offset 0, followed by `count` large records.
fn filled(count: u64) -> TestBroker {
    let mut broker = TestBroker::leading(POLICY, 0);
    assert_eq!(broker.stored(0, idempotent(1, 0)), 0);
    fill(&mut broker, count);
    broker
}

fn kill(mut broker: TestBroker) -> DiskImage {
    broker.disk.kill();
    broker.disk.image()
}

fn stop(mut broker: TestBroker) -> DiskImage {
    broker.cores.iter_mut().for_each(Core::close_store);
    broker.run(MS * 200);
    assert!(broker.cores.iter().all(Core::is_store_closed));
    kill(broker)
}

/// Starts over an image. Also returns the bytes that recovery read.
fn start(image: DiskImage) -> (TestBroker, u64) {
    let recovered = TestBroker::over(SimDisk::from_image(1, image, DiskFaults::none(MS / 10)), POLICY, 1);
    let recovery_bytes = read_bytes(&recovered.0);
    (TestBroker::take_over(1, recovered), recovery_bytes)
}

fn read_bytes(broker: &TestBroker) -> u64 {
    broker.disk.counts().read_bytes
}

fn file(image: &DiskImage, suffix: &str) -> DiskPath {
    let mut files = image.files().into_iter().map(|(path, _)| path);
    files.find(|path| path.name().ends_with(suffix)).expect("a snapshot")
}

#[test]
fn the_first_publish_reads_no_more_from_a_log_ten_times_as_long() {
    for killed in [false, true] {
        let [short, long] = [12, 120].map(|count| {
            let mut broker = filled(count);
            if killed {
                broker.run(PAUSE);
            }
            assert_eq!(broker.stored(1, idempotent(2, 0)), count + 1);
            let (mut broker, recovery_bytes) = start(if killed { kill(broker) } else { stop(broker) });
            assert_eq!(broker.stored(2, idempotent(1, 1)), count + 2);
            assert_eq!(broker.stored(0, idempotent(1, 0)), 0, "a duplicate from before the snapshot");
            assert_eq!(broker.stored(1, idempotent(2, 0)), count + 1, "a duplicate from the end of the log");
            let replayed = read_bytes(&broker) - recovery_bytes;
            assert!(replayed < 3 * RECORD_BYTES as u64, "replayed {replayed} bytes of {count} records");
            read_bytes(&broker)
        });
        assert!(2 * long <= 3 * short, "read {short} and {long} bytes, killed: {killed}");
    }
}

#[test]
fn a_damaged_snapshot_falls_back_to_replay_and_is_replaced() {
    let mut image = stop(filled(10));
    image.flip_bit(&file(&image, ".producers"), 100 * 8).unwrap();
    for replays in [true, false] {
        let (mut broker, recovery_bytes) = start(image);
        assert_eq!(broker.stored(0, idempotent(1, 0)), 0);
        assert_eq!(read_bytes(&broker) - recovery_bytes > RECORD_BYTES as u64, replays);
        image = stop(broker);
    }
}

#[test]
fn a_snapshot_remembers_that_the_log_is_damaged() {
    let broker = filled(5).restart_damaged(POLICY, 0);
    let (mut broker, recovery_bytes) = start(stop(broker));
    let output = broker.publish_and_wait(0, idempotent(1, 0));
    assert!(matches!(output, ShardOutput::Refused { why: NotWritten::Damaged { .. }, .. }), "{output:?}");
    assert!(read_bytes(&broker) - recovery_bytes < RECORD_BYTES as u64);
}

#[test]
fn commit_state_is_restored_from_a_snapshot_even_if_it_was_never_read() {
    let mut broker = filled(0);
    call(&mut broker, commit(1, &[put("old", "1"), put("changed", "1")]));
    fill(&mut broker, 20);
    broker.run(PAUSE);
    call(&mut broker, commit(2, &[put("changed", "2")]));
    let mut image = kill(broker);
    for replays in [false, true] {
        let (mut broker, recovery_bytes) = start(image.clone());
        assert_eq!(state(&mut broker, "changed"), is("2", 22, 22));
        assert_eq!(read_bytes(&broker) - recovery_bytes > 5 * RECORD_BYTES as u64, replays);
        assert_eq!(state(&mut broker, "old"), is("1", 1, 22));
        // Either snapshot alone spares reading the records between the commits.
        for suffix in [".state", ".producers"] {
            image.flip_bit(&file(&image, suffix), 70 * 8).unwrap();
        }
    }
}

#[test]
fn reading_state_skips_the_records_without_commits() {
    let (mut broker, _) = start(stop(filled(20)));
    broker.run(MS * 100);
    let get = |broker: &mut TestBroker| {
        let before = read_bytes(broker);
        let found = state(broker, "key");
        assert!(
            read_bytes(broker) - before < 3 * RECORD_BYTES as u64,
            "read {}",
            read_bytes(broker) - before
        );
        found
    };
    assert_eq!(get(&mut broker), (None, None, None));
    call(&mut broker, commit(1, &[put("key", "1")]));
    // The state is unloaded, so these records are in no snapshot of it.
    broker.run(Duration::from_secs(610));
    fill(&mut broker, 20);
    broker.run(PAUSE);
    let (mut restarted, _) = start(broker.disk.image());
    assert_eq!(get(&mut broker), is("1", 21, 21));
    restarted.run(MS * 100);
    assert_eq!(get(&mut restarted), is("1", 21, 21));
}

#[test]
fn commit_state_in_many_parts_loads_from_a_tenth_of_its_log() {
    let mut broker = filled(0);
    let (keys, value) =
        ((0..20_000).map(|number| format!("{number:036}")).collect::<Vec<_>>(), "v".repeat(500));
    for chunk in keys.chunks(100) {
        call(&mut broker, commit(1, &chunk.iter().map(|key| put(key, &value)).collect::<Vec<_>>()));
    }
    let (mut broker, recovery_bytes) = start(stop(broker));
    assert_eq!(state(&mut broker, &keys[19_999]), is(&value, 200, 200));
    assert!(
        read_bytes(&broker) - recovery_bytes < 20_000 * 536 / 10,
        "read {}",
        read_bytes(&broker) - recovery_bytes
    );
    assert_eq!(state(&mut broker, &keys[10_000]), is(&value, 101, 200));
}

#[test]
fn a_cache_and_its_counters_load_from_a_tenth_of_their_logs_unless_a_snapshot_is_damaged() {
    const KEYS: usize = 1_000;
    let mut broker = caches::open(POLICY);
    for number in 0..KEYS {
        caches::send(&mut broker, 1, caches::put(number, &[number as u8; 4_096]));
        let key = vec![b'c'; 2_000].into();
        caches::send(&mut broker, 2, Request::CounterAdd { key, delta: 1, number: None });
        broker.run(MS);
    }
    broker.run(MS * 50);
    assert_eq!(caches::take_replies(&mut broker).len(), 2 * KEYS);
    caches::call(&mut broker, caches::delete(1));
    let mut image = stop(broker);
    for is_damaged in [false, true, false] {
        if is_damaged {
            let snapshots = image.files().into_iter().filter(|(path, _)| path.name().ends_with(".state"));
            // The first part is sound, so the keys that were restored have to be dropped again.
            snapshots.for_each(|(path, _)| image.flip_bit(&path, (2 * 4_096 + 20) * 8).unwrap());
        }
        let (mut broker, logs) =
            TestBroker::over(SimDisk::from_image(1, image, DiskFaults::none(MS / 10)), POLICY, 1);
        let recovery_bytes = read_bytes(&broker);
        caches::serve(&mut broker, logs);
        broker.run(MS * 200);
        let read = read_bytes(&broker) - recovery_bytes;
        assert_eq!(read > KEYS as u64 * 4_096 / 10, is_damaged, "read {read} bytes");
        for number in [0, 1, KEYS - 1] {
            let value: Option<bytes::Bytes> = (number != 1).then(|| vec![number as u8; 4_096].into());
            let version = value.is_some().then_some(Offset(number as u64));
            assert_eq!(caches::call(&mut broker, caches::get(number)), Reply::Value { value, version });
        }
        let sum = caches::call(&mut broker, Request::CounterGet { key: vec![b'c'; 2_000].into() });
        assert_eq!(sum, Reply::Sum(Some(KEYS as i64)));
        image = stop(broker);
    }
}

#[test]
fn a_time_search_finds_the_first_match_when_times_are_out_of_order() {
    let mut broker = filled(20);
    broker.unix_ms = 9_000;
    fill(&mut broker, 1);
    broker.unix_ms = 2_000;
    fill(&mut broker, 9);
    assert_eq!(call(&mut broker, StreamRequest::TimeOf { at_ms: 5_000 }), Reply::TimeOf(Some(Offset(21))));
}

/// Restarts with `fault` on every read of the log with `key`, and returns whether the core is ready soon after.
fn is_ready_despite(
    broker: TestBroker,
    key: ShardKey,
    fault: Fault,
    serve: fn(&mut TestBroker, Vec<LogState>),
) -> bool {
    let (mut broker, logs) = broker.kill_and_recover(POLICY);
    assert!(!broker.cores[0].is_loaded(), "it has no routes");
    broker.disk.choose_faults(move |disk_op| {
        let hit = disk_op.path.is_some_and(|path| path.as_str().contains(&key.to_string()));
        (hit && disk_op.kind == OpKind::Read).then_some(fault)
    });
    serve(&mut broker, logs);
    broker.run(MS * 100);
    let ready = broker.cores[0].is_loaded();
    broker.run(PAUSE);
    assert!(broker.cores[0].is_loaded());
    ready
}

#[test]
fn ready_waits_for_producers_groups_and_caches_but_not_for_an_unreadable_log() {
    for (fault, ready) in [(Fault::Stall(MS * 500), false), (IO_ERROR, true)] {
        for role in [LogRole::Records, LogRole::Groups] {
            let mut broker = groups::broker(POLICY, 3);
            groups::polled(&mut broker, 1);
            groups::ack(&mut broker, 0);
            let key = broker.log_key(role);
            let serve = |broker: &mut TestBroker, mut logs: Vec<LogState>| {
                groups::grant(broker, &mut logs);
                broker.serve(0, LogSource::Recovered(Box::new(logs.remove(0))));
            };
            assert_eq!(is_ready_despite(broker, key, fault, serve), ready, "{role:?} {fault:?}");
        }
        let mut broker = caches::open(POLICY);
        caches::call(&mut broker, caches::put(1, b"value"));
        let key = caches::cache_route().log_key(LogRole::Cache, ShardIndex(0));
        assert_eq!(is_ready_despite(broker, key, fault, caches::serve), ready, "cache {fault:?}");
    }
}

#[test]
fn skipped_offsets_at_the_end_are_not_reported_as_records_after_another_restart() {
    let mut broker = filled(1);
    broker.run(PAUSE);
    broker = broker.lose_power(POLICY);
    for _ in 0..3 {
        assert_eq!(call(&mut broker, StreamRequest::Ends), Reply::Ends { start: Offset(0), end: Offset(2) });
        broker = start(stop(broker)).0;
    }
    let end = Offset(broker.stored(5, None) + 1);
    assert_eq!(call(&mut broker, StreamRequest::Ends), Reply::Ends { start: Offset(0), end });
}
