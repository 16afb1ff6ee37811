//! What a core reads after a restart, and when it reports ready.

use felix_runtime::file::DiskPath;
use felix_runtime::sim::DiskImage;

use super::streams::{ask, commit, is, put, state};
use super::*;
use felix_shardcore::shard::request::{Reply, Request, StreamRequest};

const MS: Duration = Duration::from_millis(1);
/// Long enough for a due snapshot to be written.
const PAUSE: Duration = Duration::from_secs(3);
const POLICY: Fsync = Fsync::Periodic;
const RECORD_BYTES: usize = 100_000;

fn idempotent(producer: u64, sequence: u64) -> Option<(ProducerId, Sequence)> {
    Some((ProducerId(producer), Sequence(sequence)))
}

/// Appends large records without a producer.
fn fill(world: &mut World, count: u64) {
    for _ in 0..count {
        let records = Records::from_payloads([vec![7; RECORD_BYTES]]);
        world.send(0, Job::new(JobToken(0), records, None));
        world.run(MS * 10);
    }
    assert_eq!(world.settled().len() as u64, count);
}

/// A log with a batch of producer 1 at offset 0, followed by `count` large records.
fn filled(count: u64) -> World {
    let mut world = World::new(POLICY);
    world.serve(0, LogSource::New);
    assert_eq!(world.stored(0, idempotent(1, 0)), 0);
    fill(&mut world, count);
    world
}

fn kill(mut world: World) -> DiskImage {
    world.disk.kill();
    world.disk.image()
}

fn stop(mut world: World) -> DiskImage {
    world.cores.iter_mut().for_each(Core::close_store);
    world.run(MS * 200);
    assert!(world.cores.iter().all(Core::is_store_closed));
    kill(world)
}

/// Starts over an image. Also returns the bytes that recovery read.
fn start(image: DiskImage) -> (World, u64) {
    let recovered = World::over(SimDisk::from_image(1, image, DiskFaults::none(MS / 10)), POLICY, 1);
    let recovery_bytes = read_bytes(&recovered.0);
    (World::take_over(1, recovered), recovery_bytes)
}

fn read_bytes(world: &World) -> u64 {
    world.disk.counts().read_bytes
}

fn file(image: &DiskImage, suffix: &str) -> DiskPath {
    let mut files = image.files().into_iter().map(|(path, _)| path);
    files.find(|path| path.name().ends_with(suffix)).expect("a snapshot")
}

#[test]
fn the_first_publish_reads_no_more_from_a_log_ten_times_as_long() {
    for killed in [false, true] {
        let [short, long] = [12, 120].map(|count| {
            let mut world = filled(count);
            if killed {
                world.run(PAUSE);
            }
            assert_eq!(world.stored(1, idempotent(2, 0)), count + 1);
            let (mut world, recovery_bytes) = start(if killed { kill(world) } else { stop(world) });
            assert_eq!(world.stored(2, idempotent(1, 1)), count + 2);
            assert_eq!(world.stored(0, idempotent(1, 0)), 0, "a duplicate from before the snapshot");
            assert_eq!(world.stored(1, idempotent(2, 0)), count + 1, "a duplicate from the end of the log");
            let replayed = read_bytes(&world) - recovery_bytes;
            assert!(replayed < 3 * RECORD_BYTES as u64, "replayed {replayed} bytes of {count} records");
            read_bytes(&world)
        });
        assert!(2 * long <= 3 * short, "read {short} and {long} bytes, killed: {killed}");
    }
}

#[test]
fn a_damaged_snapshot_falls_back_to_replay_and_is_replaced() {
    let mut image = stop(filled(10));
    image.flip_bit(&file(&image, ".producers"), 100 * 8).unwrap();
    for replays in [true, false] {
        let (mut world, recovery_bytes) = start(image);
        assert_eq!(world.stored(0, idempotent(1, 0)), 0);
        assert_eq!(read_bytes(&world) - recovery_bytes > RECORD_BYTES as u64, replays);
        image = stop(world);
    }
}

#[test]
fn a_snapshot_remembers_that_the_log_is_damaged() {
    let world = filled(5).restart_damaged(POLICY, 0);
    let (mut world, recovery_bytes) = start(stop(world));
    let answer = world.answer(0, idempotent(1, 0));
    assert!(matches!(answer, ShardOutput::Refused { why: NotWritten::Damaged { .. }, .. }), "{answer:?}");
    assert!(read_bytes(&world) - recovery_bytes < RECORD_BYTES as u64);
}

#[test]
fn commit_state_is_restored_from_a_snapshot_even_if_it_was_never_read() {
    let mut world = filled(0);
    ask(&mut world, commit(1, &[put("old", "1"), put("changed", "1")]));
    fill(&mut world, 20);
    world.run(PAUSE);
    ask(&mut world, commit(2, &[put("changed", "2")]));
    let mut image = kill(world);
    for replays in [false, true] {
        let (mut world, recovery_bytes) = start(image.clone());
        assert_eq!(state(&mut world, "changed"), is("2", 22, 22));
        assert_eq!(read_bytes(&world) - recovery_bytes > 5 * RECORD_BYTES as u64, replays);
        assert_eq!(state(&mut world, "old"), is("1", 1, 22));
        // Either snapshot alone spares reading the records between the commits.
        for suffix in [".state", ".producers"] {
            image.flip_bit(&file(&image, suffix), 70 * 8).unwrap();
        }
    }
}

#[test]
fn reading_state_skips_the_records_without_commits() {
    let (mut world, _) = start(stop(filled(20)));
    world.run(MS * 100);
    let get = |world: &mut World| {
        let before = read_bytes(world);
        let found = state(world, "key");
        assert!(read_bytes(world) - before < 3 * RECORD_BYTES as u64, "read {}", read_bytes(world) - before);
        found
    };
    assert_eq!(get(&mut world), (None, None, None));
    ask(&mut world, commit(1, &[put("key", "1")]));
    // The state is unloaded, so these records are in no snapshot of it.
    world.run(Duration::from_secs(610));
    fill(&mut world, 20);
    world.run(PAUSE);
    let (mut restarted, _) = start(world.disk.image());
    assert_eq!(get(&mut world), is("1", 21, 21));
    restarted.run(MS * 100);
    assert_eq!(get(&mut restarted), is("1", 21, 21));
}

#[test]
fn commit_state_in_many_parts_loads_from_a_tenth_of_its_log() {
    let mut world = filled(0);
    let (keys, value) =
        ((0..20_000).map(|number| format!("{number:036}")).collect::<Vec<_>>(), "v".repeat(500));
    for chunk in keys.chunks(100) {
        ask(&mut world, commit(1, &chunk.iter().map(|key| put(key, &value)).collect::<Vec<_>>()));
    }
    let (mut world, recovery_bytes) = start(stop(world));
    assert_eq!(state(&mut world, &keys[19_999]), is(&value, 200, 200));
    assert!(
        read_bytes(&world) - recovery_bytes < 20_000 * 536 / 10,
        "read {}",
        read_bytes(&world) - recovery_bytes
    );
    assert_eq!(state(&mut world, &keys[10_000]), is(&value, 101, 200));
}

#[test]
fn a_cache_and_its_counters_load_from_a_tenth_of_their_logs_unless_a_snapshot_is_damaged() {
    const KEYS: usize = 1_000;
    let mut world = caches::open(POLICY);
    for number in 0..KEYS {
        caches::send(&mut world, 1, caches::put(number, &[number as u8; 4_096]));
        let key = vec![b'c'; 2_000].into();
        caches::send(&mut world, 2, Request::CounterAdd { key, delta: 1, number: None });
        world.run(MS);
    }
    world.run(MS * 50);
    assert_eq!(caches::answers(&mut world).len(), 2 * KEYS);
    caches::ask(&mut world, caches::delete(1));
    let mut image = stop(world);
    for is_damaged in [false, true, false] {
        if is_damaged {
            let snapshots = image.files().into_iter().filter(|(path, _)| path.name().ends_with(".state"));
            // The first part is sound, so the keys that were restored have to be dropped again.
            snapshots.for_each(|(path, _)| image.flip_bit(&path, (2 * 4_096 + 20) * 8).unwrap());
        }
        let (mut world, logs) =
            World::over(SimDisk::from_image(1, image, DiskFaults::none(MS / 10)), POLICY, 1);
        let recovery_bytes = read_bytes(&world);
        caches::serve(&mut world, logs);
        world.run(MS * 200);
        let read = read_bytes(&world) - recovery_bytes;
        assert_eq!(read > KEYS as u64 * 4_096 / 10, is_damaged, "read {read} bytes");
        for number in [0, 1, KEYS - 1] {
            let value: Option<bytes::Bytes> = (number != 1).then(|| vec![number as u8; 4_096].into());
            let version = value.is_some().then_some(Offset(number as u64));
            assert_eq!(caches::ask(&mut world, caches::get(number)), Reply::Value { value, version });
        }
        let sum = caches::ask(&mut world, Request::CounterGet { key: vec![b'c'; 2_000].into() });
        assert_eq!(sum, Reply::Sum(Some(KEYS as i64)));
        image = stop(world);
    }
}

#[test]
fn a_time_search_finds_the_first_match_when_times_are_out_of_order() {
    let mut world = filled(20);
    world.unix_ms = 9_000;
    fill(&mut world, 1);
    world.unix_ms = 2_000;
    fill(&mut world, 9);
    assert_eq!(ask(&mut world, StreamRequest::TimeOf { at_ms: 5_000 }), Reply::TimeOf(Some(Offset(21))));
}

/// Restarts with `fault` on every read of the log with `key`, and returns whether the core is ready soon after.
fn is_ready_despite(
    mut world: World,
    key: ShardKey,
    fault: Fault,
    serve: fn(&mut World, Vec<LogState>),
) -> bool {
    world.disk.kill();
    let (mut world, logs) = World::over(world.disk, POLICY, 1);
    assert!(!world.cores[0].is_loaded(), "it has no routes");
    world.disk.choose_faults(move |disk_op| {
        let hit = disk_op.path.is_some_and(|path| path.as_str().contains(&key.to_string()));
        (hit && disk_op.kind == OpKind::Read).then_some(fault)
    });
    serve(&mut world, logs);
    world.run(MS * 100);
    let ready = world.cores[0].is_loaded();
    world.run(PAUSE);
    assert!(world.cores[0].is_loaded());
    ready
}

#[test]
fn ready_waits_for_producers_groups_and_caches_but_not_for_an_unreadable_log() {
    for (fault, ready) in [(Fault::Stall(MS * 500), false), (Fault::Error(DiskError::Io { errno: 5 }), true)]
    {
        for role in [LogRole::Records, LogRole::Groups] {
            let mut world = groups::world(POLICY, 3);
            groups::polled(&mut world, 1);
            groups::ack(&mut world, 0);
            let key = world.route(Owner::Nobody { reason: "moving" }).log_key(role, ShardIndex(0));
            let serve = |world: &mut World, mut logs: Vec<LogState>| {
                groups::grant(world, &mut logs);
                world.serve(0, LogSource::Recovered(Box::new(logs.remove(0))));
            };
            assert_eq!(is_ready_despite(world, key, fault, serve), ready, "{role:?} {fault:?}");
        }
        let mut world = caches::open(POLICY);
        caches::ask(&mut world, caches::put(1, b"value"));
        let key = caches::cache_route().log_key(LogRole::Cache, ShardIndex(0));
        assert_eq!(is_ready_despite(world, key, fault, caches::serve), ready, "cache {fault:?}");
    }
}

#[test]
fn skipped_offsets_at_the_end_are_not_reported_as_records_after_another_restart() {
    let mut world = filled(1);
    world.run(PAUSE);
    world = world.lose_power(POLICY);
    for _ in 0..3 {
        assert_eq!(ask(&mut world, StreamRequest::Ends), Reply::Ends { start: Offset(0), end: Offset(2) });
        world = start(stop(world)).0;
    }
    let end = Offset(world.stored(5, None) + 1);
    assert_eq!(ask(&mut world, StreamRequest::Ends), Reply::Ends { start: Offset(0), end });
}
