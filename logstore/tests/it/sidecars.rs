//! Index files and snapshots: their format, when they are used, and when they are removed.

use std::time::Duration;

use bytes::Bytes;
use felix_logstore::checksum::Epoch;
use felix_logstore::engine::{EngineConfig, Event, LogId, ReadId, SaveProgress, Snapshot};
use felix_logstore::id::Fsync;
use felix_logstore::log::LogConfig;
use felix_logstore::segment::index::{Entries, Index};
use felix_logstore::sidecar::{Contents, Kind, PartPlace, PartsHead};
use felix_runtime::file::{DiskError, DiskPath};
use felix_runtime::sim::{DiskImage, Fault, OpKind, SimRng};
use felix_wire::id::Offset;

use crate::support::*;

const PAUSE: Duration = Duration::from_millis(500);
const RECORD_BYTES: usize = 40_000;

fn fill(volume: &mut TestVolume, log: LogId, count: usize) {
    for _ in 0..count {
        volume.publish(log, &[vec![7; RECORD_BYTES]]);
    }
    volume.settle(log);
}

/// A log with `count` records, in segments of about 100.
fn filled(policy: Fsync, count: usize) -> (TestVolume, LogId) {
    let mut volume = TestVolume::empty(1);
    let config = LogConfig { segment_bytes_first: 4 << 20, segment_bytes_max: 4 << 20, ..log_config(policy) };
    let log = volume.engine.create(key(1, 1), config).unwrap();
    fill(&mut volume, log, count);
    (volume, log)
}

fn start(image: DiskImage) -> (TestVolume, LogId) {
    let volume = TestVolume::start(from_image(2, image), 1);
    let log = volume.find(key(1, 1));
    (volume, log)
}

fn files(volume: &mut TestVolume, suffix: &str) -> Vec<DiskPath> {
    volume.pass(PAUSE);
    let all = volume.disk.sim().image().files().into_iter().map(|(path, _)| path);
    all.filter(|path| path.name().ends_with(suffix)).collect()
}

/// Reads one record and lets background work finish. Returns the bytes read from the disk.
fn read_cost(volume: &mut TestVolume, log: LogId, offset: u64) -> u64 {
    let before = volume.disk.sim().counts().read_bytes;
    assert_eq!(volume.read(log, Offset(offset), 1).unwrap()[0].head().base, Offset(offset));
    volume.pass(PAUSE);
    volume.disk.sim().counts().read_bytes - before
}

fn save(volume: &mut TestVolume, log: LogId) -> Snapshot {
    let end = volume.log(log).claimed_end();
    let snapshot =
        Snapshot { trailer: "more".into(), ..Snapshot::new(end, format!("state at {end}").into()) };
    volume.engine.save_snapshot(log, Kind::Producers, snapshot.clone());
    volume.turn();
    snapshot
}

fn load(volume: &mut TestVolume, log: LogId) -> Option<Snapshot> {
    volume.pass(PAUSE);
    volume.engine.load_snapshot(ReadId(0), log, Kind::Producers);
    loaded(volume)
}

fn loaded(volume: &mut TestVolume) -> Option<Snapshot> {
    volume.pass(PAUSE);
    let loaded = volume.events.drain(..).find_map(|event| match event {
        Event::Snapshot { snapshot, .. } => Some(snapshot.map(|snapshot| *snapshot)),
        _ => None,
    });
    loaded.expect("a snapshot event")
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
    let (mut volume, _) = filled(Fsync::OnCommit, 180);
    let indexes = files(&mut volume, ".idx");
    assert_eq!(indexes.len(), 1, "the active segment has none");
    let mut image = volume.close().sim().image();
    let (mut volume, log) = start(image.clone());
    assert!(read_cost(&mut volume, log, 71) < direct);
    let times = volume.engine.locate_time(log, Offset(0), 1_000);
    assert_eq!(times, Some(Offset(0)..Offset(2)));
    assert_eq!(files(&mut volume, ".idx").len(), 1, "a start rebuilds nothing");

    image.flip_bit(&indexes[0], 200 * 8).unwrap();
    let (mut volume, log) = start(image);
    for offset in [71, 25, 160] {
        assert!(read_cost(&mut volume, log, offset) > direct, "{offset}");
    }
    let (mut volume, log) = start(volume.close().sim().image());
    for offset in [71, 25, 160] {
        assert!(read_cost(&mut volume, log, offset) < direct, "{offset}");
    }
    assert_eq!(volume.engine.locate_time(log, Offset(0), 1_000), times);
}

/// A restarted engine with a log of 40 segments, which are too small for index files.
fn small_segments(change: impl FnOnce(&mut EngineConfig)) -> (TestVolume, LogId) {
    let (mut volume, log) = TestVolume::with_log(1, Fsync::OnCommit);
    while volume.log(log).sealed().count() < 39 {
        fill(&mut volume, log, 1);
    }
    let volume = TestVolume::start_with(volume.close(), 1, change);
    let log = volume.find(key(1, 1));
    (volume, log)
}

#[test]
fn reading_everything_keeps_indexes_within_their_limit() {
    let peak = |limit: u64| {
        let (mut volume, log) = small_segments(|config| config.index_bytes_max = limit);
        let mut peak = 0;
        for offset in 0..volume.log(log).settled_end().0 {
            assert_eq!(volume.read(log, Offset(offset), 1).unwrap()[0].head().base, Offset(offset));
            peak = peak.max(volume.engine.gauges().index_bytes);
        }
        assert!(volume.log(log).sealed().all(|sealed| sealed.index.is_empty()));
        peak
    };
    assert!(peak(4_096) <= 4_096 && peak(1 << 20) > 3 * 4_096);
}

#[test]
fn after_a_restart_a_search_by_event_time_scans_only_the_last_segment_and_only_once() {
    let (mut volume, log) = small_segments(|_| {});
    let machine = volume.log(log);
    let (last, end) = (machine.sealed().next_back().unwrap().base, machine.settled_end());
    // Every record has the time 1,000.
    let skip =
        |volume: &mut TestVolume, from, at_ms| volume.engine.skip_event_times(log, from..end, at_ms, false);
    let mut from = skip(&mut volume, Offset(0), 1_001);
    assert_eq!(from, last);
    while from < end {
        let read_to = volume.read(log, from, 1).unwrap().last().unwrap().head().end();
        from = skip(&mut volume, read_to, 1_001);
    }
    assert_eq!(skip(&mut volume, Offset(0), 1_001), end);
    assert_eq!([Offset(0), last].map(|from| skip(&mut volume, from, 1_000)), [Offset(0), last]);
}

#[test]
fn sidecars_are_counted_and_go_with_their_segment_or_log() {
    let (mut volume, log) = filled(Fsync::OnCommit, 10);
    save(&mut volume, log);
    fill(&mut volume, log, 100);
    let newest = save(&mut volume, log);
    fill(&mut volume, log, 110);
    assert_eq!((files(&mut volume, ".idx").len(), files(&mut volume, ".producers").len()), (2, 1));
    let (mut volume, log) = start(volume.close().sim().image());
    assert_eq!(load(&mut volume, log), Some(newest));
    let on_disk =
        volume.disk.sim().image().files().into_iter().filter(|(path, _)| path.as_str().starts_with("shards"));
    assert_eq!(volume.engine.disk_use().1, on_disk.map(|(_, len)| len).sum::<u64>());

    volume.engine.move_start(log, Offset(120));
    assert_eq!(load(&mut volume, log), None, "the snapshot is older than the start");
    volume.engine.move_start(log, Offset(215));
    assert_eq!((files(&mut volume, ".idx"), files(&mut volume, ".producers")), (vec![], vec![]));
    save(&mut volume, log);
    volume.engine.delete(log);
    assert!(files(&mut volume, "").iter().all(|path| !path.as_str().starts_with("shards")));
}

#[test]
fn a_snapshot_of_removed_records_is_rejected_even_after_the_log_regrows() {
    let (mut volume, log) = filled(Fsync::OnCommit, 10);
    let snapshot = save(&mut volume, log);
    assert_eq!(load(&mut volume, log), Some(snapshot));
    volume.engine.cut(log, Offset(5));
    assert_eq!(load(&mut volume, log), None);
    fill(&mut volume, log, 10);
    assert_eq!(load(&mut volume, log), None);
}

#[test]
fn a_power_loss_never_leaves_a_snapshot_ahead_of_its_log() {
    for seed in 0..12 {
        let (mut volume, log) = filled([Fsync::None, Fsync::Periodic][seed as usize % 2], 4);
        let snapshot = save(&mut volume, log);
        volume.pass(PAUSE);
        volume.disk.sim().crash(&mut SimRng::new(seed));
        let (mut volume, log) = start(volume.disk.sim().image());
        let end = volume.log(log).found_end();
        assert!(
            load(&mut volume, log).is_none_or(|loaded| loaded == snapshot && loaded.end <= end),
            "seed {seed}"
        );
        assert_eq!(files(&mut volume, ".tmp"), []);
    }
}

#[test]
fn a_failed_snapshot_keeps_the_previous_one_and_the_log_writable() {
    let (mut volume, log) = filled(Fsync::OnCommit, 4);
    let first = save(&mut volume, log);
    volume.pass(PAUSE);
    volume.disk.sim().choose_faults(|op| {
        let partial = op.path.is_some_and(|path| path.name().ends_with(".tmp"));
        (partial && op.kind == OpKind::Write).then_some(Fault::Error(DiskError::NoSpace))
    });
    fill(&mut volume, log, 1);
    save(&mut volume, log);
    assert_eq!(load(&mut volume, log), Some(first));
    assert_eq!(files(&mut volume, ".tmp"), []);
    fill(&mut volume, log, 1);
}

#[test]
fn golden_parts_and_trailers_round_trip_and_older_decoders_pass_over_them() {
    let epoch = Epoch(0x0102_0304_0506_0708);
    let file = Bytes::from(from_text(include_str!("../golden/v2-state.txt")));
    assert_eq!(Contents::decode(&file, Kind::State, epoch), None);
    assert_eq!(PartsHead::decode(&file, Epoch(1)), None);
    let head = PartsHead::decode(&file, epoch).unwrap();
    assert_eq!((head.from, head.reach, head.resume), (Offset(55), Offset(60), (Offset(50), 69_632)));
    assert!(file.starts_with(&head.encode(epoch)));
    let [mut read, mut written] = [PartPlace::first(head.from); 2];
    assert_eq!(PartPlace::first(head.from).unframe(&file.slice(8_192..)), None, "parts have one order");
    for _ in 0..2 {
        let rest = file.slice(read.byte as usize..);
        let part = read.unframe(&rest).unwrap();
        assert!(rest.starts_with(&written.frame(&part)));
    }
    assert_eq!(read, PartPlace { byte: head.file_bytes, checksum: head.last_checksum });

    let [plain, extended] =
        [include_str!("../golden/v1-producers.txt"), include_str!("../golden/v1-producers-trailer.txt")]
            .map(|golden| Bytes::from(from_text(golden)));
    let contents = Contents::decode(&extended, Kind::Producers, epoch).unwrap();
    assert_eq!(Contents::decode(&plain, Kind::Producers, epoch).as_ref(), Some(&contents));
    assert_eq!(contents.trailer(&extended), [0_u64, 41, 43, 60].map(u64::to_le_bytes).as_flattened());
    assert!(contents.trailer(&plain).is_empty());
}

/// Saves three parts filled with `byte`, and calls `between` after each.
fn save_parts(
    volume: &mut TestVolume,
    log: LogId,
    byte: u8,
    mut between: impl FnMut(&mut TestVolume),
) -> SaveProgress {
    volume.engine.begin_snapshot(log, Offset(4));
    for _ in 0..3 {
        volume.engine.save_part(log, vec![byte; 10_000].into());
        volume.pass(PAUSE);
        between(volume);
    }
    volume.engine.finish_snapshot(log, Offset(8));
    volume.pass(PAUSE);
    let progress = volume.engine.save_progress(log);
    volume.engine.end_snapshot(log);
    progress
}

/// The first byte of each part that can be read.
fn load_parts(volume: &mut TestVolume, log: LogId) -> Vec<u8> {
    let mut found = Vec::new();
    volume.engine.load_snapshot(ReadId(0), log, Kind::State);
    while let Some(Snapshot { end, reach, body, next, .. }) = loaded(volume) {
        assert_eq!((end, reach, body.len()), (Offset(4), Offset(8), 10_000));
        found.push(body[0]);
        let Some(next) = next else { break };
        volume.engine.load_part(ReadId(0), log, next);
    }
    found
}

#[test]
fn a_snapshot_in_parts_is_replaced_only_by_a_complete_one_and_is_void_after_a_cut() {
    let (mut volume, log) = filled(Fsync::OnCommit, 10);
    assert_eq!(save_parts(&mut volume, log, 1, |volume| fill(volume, log, 1)), SaveProgress::Saved);
    let cut_above = |volume: &mut TestVolume| {
        volume.engine.cut(log, Offset(9));
        volume.pass(PAUSE);
    };
    assert_eq!(save_parts(&mut volume, log, 2, cut_above), SaveProgress::Failed);
    let full_disk = |volume: &mut TestVolume| {
        volume.disk.sim().choose_faults(|op| {
            let partial = op.path.is_some_and(|path| path.name() == "0000000000000000.state");
            (partial && op.kind == OpKind::Write).then_some(Fault::Error(DiskError::NoSpace))
        });
    };
    assert_eq!(save_parts(&mut volume, log, 3, full_disk), SaveProgress::Failed);
    fill(&mut volume, log, 1);
    let [path] = &files(&mut volume, ".state")[..] else { panic!("an unfinished file was left") };
    assert_eq!(load_parts(&mut volume, log), [1; 3]);

    let mut image = volume.close().sim().image();
    let (mut volume, log) = start(image.clone());
    volume.engine.cut(log, Offset(6));
    volume.pass(PAUSE);
    fill(&mut volume, log, 10);
    assert!(load_parts(&mut volume, log).is_empty(), "it reflects offsets 6 and 7");

    image.flip_bit(path, 20_000 * 8).unwrap();
    let (mut volume, log) = start(image);
    assert_eq!(load_parts(&mut volume, log), [1]);
}

#[test]
fn recovery_removes_an_unfinished_snapshot() {
    let (mut volume, log) = filled(Fsync::OnCommit, 10);
    volume.engine.begin_snapshot(log, Offset(4));
    volume.engine.save_part(log, "part".into());
    assert_eq!(files(&mut volume, ".state").len(), 1);
    let (mut volume, _) = start(volume.close().sim().image());
    assert_eq!(files(&mut volume, ".state"), []);
}
