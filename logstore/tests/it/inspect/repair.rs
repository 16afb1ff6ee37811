//! Repairs of damaged, restored and inconsistently copied volumes, checked by recovering and reading the result.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use felix_logstore::commit::VoterState;
use felix_logstore::repair::{self, RepairError, Repaired};
use felix_wire::client::{Entry, Headers};

use super::*;

const LOG: ShardKey = ShardKey { name: 1, incarnation: felix_wire::id::Incarnation(1) };
const OTHER: ShardKey = ShardKey { name: 2, ..LOG };

fn record(offset: u64) -> Vec<u8> {
    format!("<record {offset}>{}", "x".repeat([100, 2_000, 9_000][offset as usize % 3])).into_bytes()
}

fn append(volume: &mut TestVolume, key: ShardKey, offsets: std::ops::Range<u64>) {
    let log = volume.engine.find(key).unwrap_or_else(|| volume.create(key, Fsync::OnCommit));
    for offset in offsets {
        assert_eq!(volume.publish(log, &[record(offset)]), Offset(offset));
        volume.settle(log);
    }
}

/// Two logs after a clean stop: `LOG` with 50 records in several segments, and `OTHER` with 3.
fn stopped() -> DiskImage {
    let mut volume = TestVolume::empty(1);
    append(&mut volume, LOG, 0..50);
    append(&mut volume, OTHER, 0..3);
    volume.close().sim().image()
}

fn start(dir: &Dir) -> TestVolume {
    let mut dump = String::new();
    for (path, bytes) in dir.contents() {
        let name = path.strip_prefix(&dir.0).unwrap().to_str().unwrap();
        if let Some(bytes) = bytes.filter(|_| name.starts_with("slots") || name.starts_with("shards")) {
            dump += &format!("file {name}\n{}", to_text(&bytes));
        }
    }
    TestVolume::start(load_volume(&dump), 1)
}

/// The offsets of a log's records, whose payloads are checked.
fn offsets(volume: &mut TestVolume, key: ShardKey) -> Vec<u64> {
    let records = volume.read_log(volume.engine.find(key).expect("the log is served")).unwrap();
    let records: BTreeMap<_, _> =
        records.into_iter().filter_map(|(offset, payload)| Some((offset, payload?))).collect();
    assert!(records.iter().all(|(offset, payload)| *payload == record(*offset)));
    records.into_keys().collect()
}

fn run(dir: &Dir, dry_run: bool) -> Result<repair::Report, RepairError> {
    repair::repair(&dir.0, &repair::Options { shard_prefix: String::new(), dry_run, entropy: 99 })
}

/// Repairs `LOG`, checks what every repair promises, and returns the offsets that survive.
fn repair_and_read(dir: &Dir) -> (Repaired, Vec<u64>) {
    let before = dir.contents();
    let planned = run(dir, true).unwrap();
    assert!(dir.contents() == before, "a dry run changes nothing");
    let report = run(dir, false).unwrap();
    assert_eq!(report.logs, planned.logs);
    let [repaired] = &report.logs[..] else { panic!("{report:?}") };
    for file in &repaired.files {
        let kept = fs::read(report.set_aside.as_ref().unwrap().join(file.as_str())).ok();
        assert!(kept == before[&path_of(dir, file)], "{file} is set aside unchanged");
    }
    assert!(look(dir).is_sound(), "{:?}", damage(&look(dir)));

    let mut volume = start(dir);
    assert_eq!(volume.recovered.refused, []);
    append(&mut volume, LOG, repaired.next.0..repaired.next.0 + 1);
    let mut volume = TestVolume::start(volume.close(), 1);
    assert_eq!(offsets(&mut volume, OTHER), [0, 1, 2]);
    let mut kept = offsets(&mut volume, LOG);
    assert_eq!(kept.pop(), Some(repaired.next.0));
    let missing: Vec<u64> = (0..repaired.next.0).filter(|offset| !kept.contains(offset)).collect();
    assert_eq!(repaired.lost.iter().flat_map(|lost| lost.start.0..lost.end.0).collect::<Vec<_>>(), missing);
    (repaired.clone(), kept)
}

fn log_dir(dir: &Dir) -> PathBuf {
    path_of(dir, &names::shard(VOLUME, LOG))
}

/// The segment and position of a record's payload.
fn find(dir: &Dir, offset: u64) -> (PathBuf, u64) {
    let options = Options {
        shard_prefix: LOG.to_string(),
        batches: Some(BatchRange { from: Offset(offset), limit: 1 }),
    };
    let batch = inspect(&dir.0, &options).unwrap().batches[0];
    (segment_path(dir, LOG, batch.segment), batch.byte + 110)
}

fn restore(dir: &Dir, backup: &DiskImage) {
    fs::remove_dir_all(log_dir(dir)).unwrap();
    let backup = Dir::of(backup);
    fs::rename(log_dir(&backup), log_dir(dir)).unwrap();
}

#[test]
fn an_older_backup_is_accepted_whole_even_if_the_start_has_moved_since() {
    let backup = stopped();
    for moved_to in [0, 20, 55] {
        let mut volume = TestVolume::start(from_image(1, backup.clone()), 1);
        append(&mut volume, LOG, 50..60);
        volume.engine.move_start(volume.find(LOG), Offset(moved_to));
        let dir = Dir::of(&volume.close().sim().image());
        restore(&dir, &backup);
        let refusing = start(&dir);
        assert_eq!(refusing.recovered.refused.len(), 1);
        let (repaired, kept) = repair_and_read(&Dir::of(&refusing.close().sim().image()));
        assert_eq!((kept, repaired.next), ((0..50).collect(), Offset(60)));
    }
}

#[test]
fn a_repaired_replica_stays_marked_as_damaged() {
    let voter = VoterState { id: Some(7), intact: true, ..VoterState::default() };
    let mut volume = TestVolume::empty(1);
    for key in [LOG, OTHER] {
        let log = volume.create(key, Fsync::OnCommit);
        assert!(volume.engine.replicate(log));
        volume.engine.save_voter(log, voter);
        append(&mut volume, key, 0..3);
    }
    let dir = Dir::of(&volume.close().sim().image());
    assert!(look(&dir).shards.iter().all(|row| row.replica.unwrap().voter == voter));
    fs::remove_file(find(&dir, 1).0).unwrap();
    assert!(run(&dir, false).unwrap().logs[0].replica.unwrap().damaged);
    let volume = TestVolume::start(start(&dir).close(), 1);
    let [repaired, other] = [LOG, OTHER].map(|key| volume.log(volume.find(key)).replica().unwrap());
    assert!(repaired.damaged && !repaired.voter.intact);
    assert!(!other.damaged && other.voter == voter);
}

#[test]
fn a_replica_without_a_header_is_reported_as_damaged_but_not_refused() {
    let mut volume = TestVolume::empty(1);
    let log = volume.create(LOG, Fsync::OnCommit);
    assert!(volume.engine.replicate(log));
    append(&mut volume, LOG, 0..50);
    let dir = Dir::of(&volume.close().sim().image());
    change(&find(&dir, 25).0, 0, |bytes| bytes.fill(0), 4_096);
    let report = look(&dir);
    assert_eq!((report.shards[0].state, report.shards[0].records), (ShardState::Damaged, 50));
    assert_eq!((report.damage, &damage(&report)[0].what), (1, &What::HeadDamaged));
    assert_eq!(start(&dir).recovered.corrected.len(), 1);
}

#[test]
fn only_the_damaged_batches_are_lost() {
    let dir = Dir::of(&stopped());
    let hit = [0, 7, 30, 49];
    for (path, at) in hit.map(|offset| find(&dir, offset)) {
        flip(&path, at);
    }
    let (_, kept) = repair_and_read(&dir);
    assert_eq!(kept, (0..50).filter(|offset| !hit.contains(offset)).collect::<Vec<_>>());
    assert_eq!(run(&dir, false).unwrap().logs, [], "a second repair finds nothing");
}

#[test]
fn damaged_segment_headers_lose_no_records() {
    let dir = Dir::of(&stopped());
    let [first, middle, last] = [0, 25, 49].map(|offset| find(&dir, offset).0);
    flip(&first, 8);
    change(&middle, 0, |bytes| bytes.fill(0), 4_096);
    flip(&last, 17);
    assert_eq!(repair_and_read(&dir).1, (0..50).collect::<Vec<_>>());
}

#[test]
fn a_missing_segment_or_directory_becomes_a_gap() {
    let image = stopped();
    for offset in [0, 25, 49] {
        let dir = Dir::of(&image);
        let segments = look(&dir).shards.remove(0).segments;
        let gone = segments.iter().find(|segment| segment.end.0 > offset).unwrap();
        fs::remove_file(segment_path(&dir, LOG, gone.seq)).unwrap();
        assert_eq!(repair_and_read(&dir).0.lost.pop(), Some(gone.base..gone.end));
    }
    let dir = Dir::of(&image);
    fs::remove_dir_all(log_dir(&dir)).unwrap();
    let (repaired, kept) = repair_and_read(&dir);
    assert_eq!((kept, repaired.next), (vec![], Offset(50)));
}

#[test]
fn a_copy_taken_under_load_keeps_what_its_segments_and_slots_hold() {
    let mut volume = TestVolume::start(from_image(1, stopped()), 1);
    append(&mut volume, LOG, 50..56);
    let early = volume.disk.sim().image();
    append(&mut volume, LOG, 56..100);
    volume.pass(Duration::from_millis(300));
    let dir = Dir::of(&volume.disk.sim().image());
    restore(&dir, &early);
    let (_, kept) = repair_and_read(&dir);
    // Small records go through the commit slots, and large ones straight to their segment.
    assert_eq!(kept, (0..100).filter(|offset| *offset < 56 || offset % 3 != 2).collect::<Vec<_>>());
}

#[test]
fn an_interrupted_repair_leaves_the_log_refused_and_can_be_repeated() {
    let dir = Dir::of(&stopped());
    let (path, at) = find(&dir, 3);
    flip(&path, at);
    let successor = segment_path(&dir, LOG, SegmentSeq(2));
    let unlinked = fs::read(&successor).unwrap();
    run(&dir, false).unwrap();
    // Undo the steps after the first segment was replaced.
    fs::write(successor, unlinked).unwrap();
    fs::remove_file(fs::read_dir(log_dir(&dir)).unwrap().map(|entry| entry.unwrap().path()).max().unwrap())
        .unwrap();
    assert_eq!(start(&dir).recovered.refused.len(), 1);
    assert!(run(&dir, false).unwrap().set_aside.unwrap().ends_with("set-aside/2"));
    assert_eq!(offsets(&mut start(&dir), LOG), (0..50).filter(|offset| *offset != 3).collect::<Vec<_>>());
}

#[test]
fn a_sound_volume_a_locked_one_and_a_newer_format_are_left_alone() {
    let dir = Dir::of(&stopped());
    let before = dir.contents();
    assert_eq!(run(&dir, false).unwrap().logs, []);
    assert!(dir.contents() == before);

    change(&find(&dir, 0).0, 8, |bytes| (bytes[0], bytes[4]) = (3, !bytes[4]), 8);
    let before = dir.contents();
    assert!(matches!(run(&dir, false), Err(RepairError::Version { version: 3, .. })));
    let lock = fs::File::open(dir.0.join(names::LOCK)).unwrap();
    lock.lock_shared().unwrap();
    assert!(matches!(run(&dir, false), Err(RepairError::Inspect(InspectError::InUse { .. }))));
    assert!(dir.contents() == before);
}

#[test]
fn a_backup_with_a_merged_segment_and_its_originals_loses_nothing() {
    let mut volume = TestVolume::empty(1);
    let log = volume.create(LOG, Fsync::OnCommit);
    for number in 0..70 {
        volume.engine.roll(log);
        volume.store(log, &[vec![number]]);
    }
    let records = volume.read_log(log).unwrap();
    let mut disk = volume.close();
    let originals = Dir::of(&disk.sim().image());
    let mut volume = TestVolume::start(disk, 1);
    let merged = volume.disk.sim().image();
    append(&mut volume, LOG, 70..71);
    let dir = Dir::of(&volume.close().sim().image());
    restore(&dir, &merged);
    assert!(fs::read_dir(log_dir(&dir)).unwrap().count() < 3, "it was merged");
    for original in fs::read_dir(log_dir(&originals)).unwrap().map(Result::unwrap) {
        fs::copy(original.path(), log_dir(&dir).join(original.file_name())).unwrap();
    }
    assert_eq!(run(&dir, false).unwrap().logs[0].lost, [Offset(70)..Offset(71)]);
    let mut volume = start(&dir);
    let restored = volume.read_log(volume.find(LOG)).unwrap();
    assert!(restored.iter().take(70).eq(&records));
}

#[test]
fn record_metadata_survives_replay_merging_and_repair_and_is_counted() {
    let mut headers = Vec::new();
    (0..3).for_each(|_| Headers::push(&mut headers, b"name", None));
    let entry = Entry { key: Some(b"key"), headers: Headers::decode(&headers).unwrap(), ..Entry::default() };
    let mut encoded = Vec::new();
    entry.encode(&mut encoded);
    let mut volume = TestVolume::empty(1);
    let log = volume.create(LOG, Fsync::OnCommit);
    for offset in 0..70 {
        volume.engine.roll(log);
        volume.publish_as(log, &[encoded.clone()], offset % 2 == 1);
        volume.settle(log);
    }
    volume.disk.sim().kill();
    let dir = Dir::of(&TestVolume::start(volume.disk, 1).close().sim().image());
    assert!(fs::read_dir(log_dir(&dir)).unwrap().count() < 5, "it was merged");
    let options = Options { batches: Some(BatchRange { from: Offset(0), limit: 2 }), ..Options::default() };
    let rows = inspect(&dir.0, &options).unwrap().batches;
    assert_eq!(
        rows.iter().map(|row| (row.version, row.keys, row.headers)).collect::<Vec<_>>(),
        [(1, 0, 0), (2, 1, 3)]
    );

    let (segment, byte) = find(&dir, 11);
    flip(&segment, byte);
    assert_eq!(run(&dir, false).unwrap().logs[0].lost, [Offset(11)..Offset(12)]);
    let mut volume = start(&dir);
    let log = volume.find(LOG);
    for offset in (0..70).filter(|offset| *offset != 11) {
        let batch = &volume.read(log, Offset(offset), 1).unwrap()[0];
        let expected = if offset % 2 == 1 { entry } else { Entry::plain(&encoded) };
        assert_eq!(batch.entry(&batch.record_refs().next().unwrap()), expected, "offset {offset}");
    }
}
