//! Index files and snapshots: their format, when they are used, and when they are removed.

use std::time::Duration;

use bytes::Bytes;
use felix_logstore::checksum::Epoch;
use felix_logstore::engine::{Event, LogId, ReadId, Snapshot};
use felix_logstore::id::Fsync;
use felix_logstore::log::LogConfig;
use felix_logstore::segment::index::{Entries, Index};
use felix_logstore::sidecar::{Contents, Kind};
use felix_runtime::file::{DiskError, DiskPath};
use felix_runtime::sim::{DiskImage, Fault, OpKind, SimRng};
use felix_wire::id::Offset;

use crate::support::*;

const PAUSE: Duration = Duration::from_millis(500);
const RECORD_BYTES: usize = 40_000;

fn fill(world: &mut World, log: LogId, count: usize) {
    for _ in 0..count {
        world.publish(log, &[vec![7; RECORD_BYTES]]);
    }
    world.settle(log);
}

/// A log with `count` records, in segments of about 100.
fn filled(policy: Fsync, count: usize) -> (World, LogId) {
    let mut world = World::empty(1);
    let config = LogConfig { segment_bytes_first: 4 << 20, segment_bytes_max: 4 << 20, ..log_config(policy) };
    let log = world.engine.create(key(1, 1), config).unwrap();
    fill(&mut world, log, count);
    (world, log)
}

fn start(image: DiskImage) -> (World, LogId) {
    let world = World::start(from_image(2, image), 1);
    let log = world.engine.find(key(1, 1)).unwrap();
    (world, log)
}

fn files(world: &mut World, suffix: &str) -> Vec<DiskPath> {
    world.pass(PAUSE);
    let all = world.disk.sim().image().files().into_iter().map(|(path, _)| path);
    all.filter(|path| path.name().ends_with(suffix)).collect()
}

/// Reads one record and lets background work finish. Returns the bytes read from the disk.
fn read_cost(world: &mut World, log: LogId, offset: u64) -> u64 {
    let before = world.disk.sim().counts().read_bytes;
    assert_eq!(world.read(log, Offset(offset), 1).unwrap()[0].head().base, Offset(offset));
    world.pass(PAUSE);
    world.disk.sim().counts().read_bytes - before
}

fn save(world: &mut World, log: LogId) -> Snapshot {
    let end = world.engine.log(log).unwrap().claimed_end();
    let snapshot = Snapshot { end, body: format!("state at {end}").into() };
    world.engine.save_snapshot(log, Kind::Producers, snapshot.clone());
    world.turn();
    snapshot
}

fn load(world: &mut World, log: LogId) -> Option<Snapshot> {
    world.pass(PAUSE);
    world.engine.load_snapshot(ReadId(0), log, Kind::Producers);
    world.pass(PAUSE);
    let loaded = world.events.drain(..).find_map(|event| match event {
        Event::Snapshot { snapshot, .. } => Some(snapshot),
        _ => None,
    });
    loaded.expect("an answer")
}

#[test]
fn golden_sidecars_round_trip_and_any_change_invalidates_them() {
    let epoch = Epoch(0x0102_0304_0506_0708);
    for (kind, golden) in [
        (Kind::Index, include_str!("../golden/v1-index.txt")),
        (Kind::Producers, include_str!("../golden/v1-producers.txt")),
        (Kind::State, include_str!("../golden/v1-state.txt")),
    ] {
        let file = Bytes::from(from_text(golden));
        let contents = Contents::decode(&file, kind, epoch).unwrap();
        assert_eq!((contents.end, contents.resume), (Offset(60), (Offset(60), 70_000)));
        let written = [&contents.header(kind, epoch), &contents.body[..]].concat();
        assert!(file.starts_with(&written));
        assert_eq!(Contents::decode(&file, kind, Epoch(1)), None);
        for at in 0..written.len() {
            let mut changed = written.clone();
            changed[at] ^= 3;
            assert_eq!(Contents::decode(&changed.into(), kind, epoch), None, "byte {at}");
            assert_eq!(Contents::decode(&file.slice(..at), kind, epoch), None, "length {at}");
        }
        if kind == Kind::Index {
            let entries = Entries::from_bytes(&contents.body);
            assert_eq!(entries.locate(Offset(55), Offset(41)), (Offset(50), 69_632));
            assert_eq!(entries.locate_time(6), Offset(41)..Offset(50));
            // This file has no event times, so a search by event time skips nothing.
            assert_eq!(entries.skip_event_times(u64::MAX), Offset(0));
            assert_eq!(entries.newest_event_time(Offset(60)), None);
        }
    }
}

#[test]
fn an_index_entry_has_the_newest_append_time_and_event_time_before_it() {
    let mut index = Index::complete();
    index.push(Offset(41), 4_096, 0, 900);
    index.push(Offset(45), 8_192, 5, 300);
    index.push(Offset(50), 69_632, 7, 950);
    let words: [u64; 8] = [41, 4_096, 0, 1, 50, 69_632, 7, 900];
    assert_eq!(index.entries().as_bytes(), words.map(u64::to_le_bytes).as_flattened());
    assert_eq!([900, 901].map(|at_ms| index.entries().skip_event_times(at_ms)), [Offset(41), Offset(50)]);
    index.clear();
    assert_eq!([950, 951].map(|at_ms| index.is_all_before(at_ms)), [false, true]);
}

#[test]
fn an_index_file_replaces_the_search_and_a_bad_or_missing_one_is_rebuilt() {
    let direct = 3 * RECORD_BYTES as u64;
    let (mut world, _) = filled(Fsync::OnCommit, 180);
    let indexes = files(&mut world, ".idx");
    assert_eq!(indexes.len(), 1, "the active segment has none");
    let mut image = world.close().sim().image();
    let (mut world, log) = start(image.clone());
    assert!(read_cost(&mut world, log, 71) < direct);
    let times = world.engine.locate_time(log, Offset(0), 1_000);
    assert_eq!(times, Some(Offset(0)..Offset(2)));
    assert_eq!(files(&mut world, ".idx").len(), 1, "a start rebuilds nothing");

    image.flip_bit(&indexes[0], 200 * 8).unwrap();
    let (mut world, log) = start(image);
    for offset in [71, 25, 160] {
        assert!(read_cost(&mut world, log, offset) > direct, "{offset}");
    }
    let (mut world, log) = start(world.close().sim().image());
    for offset in [71, 25, 160] {
        assert!(read_cost(&mut world, log, offset) < direct, "{offset}");
    }
    assert_eq!(world.engine.locate_time(log, Offset(0), 1_000), times);
}

#[test]
fn sidecars_are_counted_and_go_with_their_segment_or_log() {
    let (mut world, log) = filled(Fsync::OnCommit, 10);
    save(&mut world, log);
    fill(&mut world, log, 100);
    let newest = save(&mut world, log);
    fill(&mut world, log, 110);
    assert_eq!((files(&mut world, ".idx").len(), files(&mut world, ".producers").len()), (2, 1));
    let (mut world, log) = start(world.close().sim().image());
    assert_eq!(load(&mut world, log), Some(newest));
    let on_disk =
        world.disk.sim().image().files().into_iter().filter(|(path, _)| path.as_str().starts_with("shards"));
    assert_eq!(world.engine.disk_use().1, on_disk.map(|(_, len)| len).sum::<u64>());

    world.engine.move_start(log, Offset(120));
    assert_eq!(load(&mut world, log), None, "the snapshot is older than the start");
    world.engine.move_start(log, Offset(215));
    assert_eq!((files(&mut world, ".idx"), files(&mut world, ".producers")), (vec![], vec![]));
    save(&mut world, log);
    world.engine.delete(log);
    assert!(files(&mut world, "").iter().all(|path| !path.as_str().starts_with("shards")));
}

#[test]
fn a_snapshot_of_removed_records_is_rejected_even_after_the_log_regrows() {
    let (mut world, log) = filled(Fsync::OnCommit, 10);
    let snapshot = save(&mut world, log);
    assert_eq!(load(&mut world, log), Some(snapshot));
    world.engine.cut(log, Offset(5));
    assert_eq!(load(&mut world, log), None);
    fill(&mut world, log, 10);
    assert_eq!(load(&mut world, log), None);
}

#[test]
fn a_power_loss_never_leaves_a_snapshot_ahead_of_its_log() {
    for seed in 0..12 {
        let (mut world, log) = filled([Fsync::None, Fsync::Periodic][seed as usize % 2], 4);
        let snapshot = save(&mut world, log);
        world.pass(PAUSE);
        world.disk.sim().crash(&mut SimRng::new(seed));
        let (mut world, log) = start(world.disk.sim().image());
        let end = world.engine.log(log).unwrap().found_end();
        assert!(
            load(&mut world, log).is_none_or(|loaded| loaded == snapshot && loaded.end <= end),
            "seed {seed}"
        );
        assert_eq!(files(&mut world, ".tmp"), []);
    }
}

#[test]
fn a_failed_snapshot_keeps_the_previous_one_and_the_log_writable() {
    let (mut world, log) = filled(Fsync::OnCommit, 4);
    let first = save(&mut world, log);
    world.pass(PAUSE);
    world.disk.sim().choose_faults(|op| {
        let partial = op.path.is_some_and(|path| path.name().ends_with(".tmp"));
        (partial && op.kind == OpKind::Write).then_some(Fault::Error(DiskError::NoSpace))
    });
    fill(&mut world, log, 1);
    save(&mut world, log);
    assert_eq!(load(&mut world, log), Some(first));
    assert_eq!(files(&mut world, ".tmp"), []);
    fill(&mut world, log, 1);
}
