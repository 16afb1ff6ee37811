//! A replica whose segment headers are destroyed keeps its records.

use std::time::Duration;

use felix_logstore::engine::{Event, LogId, RewriteStep};
use felix_logstore::id::{Fsync, ShardKey};
use felix_logstore::names;
use felix_logstore::recovery::Refusal;
use felix_logstore::segment::copy::{CopyStep, SegmentCopy};
use felix_runtime::file::DiskPath;
use felix_runtime::sim::{DiskImage, SimRng};
use felix_wire::id::{Incarnation, Offset};

use crate::support::*;

const LOG: ShardKey = ShardKey { name: 1, incarnation: Incarnation(1) };
const SECTORS_PER_BLOCK: u64 = 8;

fn log(volume: &TestVolume) -> LogId {
    volume.engine.find(LOG).unwrap_or_else(|| panic!("{:?}", volume.recovered.refused))
}

/// Appends batches that take every write path.
fn append(volume: &mut TestVolume, count: usize, rng: &mut SimRng) {
    for _ in 0..count {
        let len = [200, 2_500, 70_000][rng.below(3) as usize];
        volume.store(log(volume), &[payload(rng, len)]);
    }
}

fn replica(seed: u64, rng: &mut SimRng) -> TestVolume {
    let mut volume = TestVolume::empty(seed);
    let log = volume.create(LOG, Fsync::OnCommit);
    assert!(volume.engine.replicate(log));
    append(&mut volume, 30, rng);
    volume
}

/// Replaces a sealed segment with a copy, as a repair does.
fn rewrite(volume: &mut TestVolume, index: usize) {
    let (id, epoch) = (log(volume), volume.engine.new_epoch());
    let mut copy = SegmentCopy::new(volume.log(id).sealed().nth(index).unwrap(), epoch);
    loop {
        let step = match copy.step(volume.log(id)) {
            CopyStep::Read(offsets) => {
                copy.take_page(&volume.read(id, offsets.start, 64 << 10).unwrap());
                continue;
            }
            CopyStep::Rewrite(step) => step,
        };
        let is_last = !matches!(step, RewriteStep::Write(_));
        volume.events.clear();
        volume.engine.rewrite(id, step);
        volume.run_until(|volume| !volume.engine.is_rewriting());
        assert!(volume.has_event(|event| matches!(event, Event::Rewritten { result: Ok(()), .. })));
        if is_last {
            return;
        }
    }
}

/// A replica with a cut, a repaired segment, recycled files and perhaps a restart behind it. Odd seeds end with a kill.
fn history(seed: u64) -> (DiskImage, Records) {
    let rng = &mut SimRng::new(seed);
    let mut volume = replica(seed, rng);
    volume.engine.move_start(log(&volume), Offset(seed % 3 * 8));
    volume.engine.cut(log(&volume), Offset(22 + rng.below(6)));
    volume.wait_for(|event| matches!(event, Event::Cut { .. }));
    append(&mut volume, 20, rng);
    if seed % 4 > 1 {
        volume = TestVolume::start(volume.close(), 1);
        append(&mut volume, rng.below(6) as usize, rng);
    }
    rewrite(&mut volume, 1);
    volume.pass(Duration::from_millis(300));
    let records = volume.read_log(log(&volume)).unwrap();
    let mut disk = if seed.is_multiple_of(2) { volume.close() } else { volume.disk };
    disk.sim().kill();
    (disk.sim().image(), records)
}

/// The files that have a header, oldest first.
fn segments(image: &DiskImage) -> Vec<DiskPath> {
    let paths = image.files().into_iter().map(|(path, _)| path);
    let is_segment = |path: &DiskPath| {
        names::shard_of(path.parent().name()) == Some(LOG) && image.read(path).unwrap().starts_with(b"FLXSEG")
    };
    let mut segments: Vec<_> = paths.filter(is_segment).collect();
    segments.sort();
    segments
}

fn erased(image: &DiskImage, paths: &[DiskPath], sectors: u64) -> DiskImage {
    let mut image = image.clone();
    for path in paths {
        (0..sectors).for_each(|sector| image.zero_sector(path, sector).unwrap());
    }
    image
}

#[test]
fn any_header_and_all_of_them_are_rebuilt_at_startup() {
    for seed in 0..12 {
        let (image, records) = history(seed);
        let all = segments(&image);
        for paths in all.chunks(1).chain([&all[..]]) {
            let mut volume = TestVolume::start(from_image(seed, erased(&image, paths, SECTORS_PER_BLOCK)), 1);
            assert_eq!(volume.recovered.refused, [], "seed {seed}, {paths:?} of {all:?}");
            assert!(volume.read_log(log(&volume)).unwrap() == records, "seed {seed}, {paths:?}");
            let end = volume.publish(log(&volume), &[vec![1]]);
            assert_eq!(end.0, records.last_key_value().unwrap().0 + 1);
            let mut volume = TestVolume::start(volume.close(), 1);
            assert_eq!(volume.recovered.corrected, [], "the new headers were stored");
            assert_eq!(volume.read_log(log(&volume)).unwrap().len(), records.len() + 1);
        }
    }
}

#[test]
fn damage_beyond_the_header_is_left_to_other_replicas_and_never_returns_wrong_records() {
    let mut with_holes = 0;
    for seed in 0..12 {
        let (image, records) = history(seed);
        for path in segments(&image).chunks(1) {
            let mut volume =
                TestVolume::start(from_image(seed, erased(&image, path, SECTORS_PER_BLOCK + 1)), 1);
            if let [refused] = &volume.recovered.refused[..] {
                assert!(matches!(refused.why, Refusal::HeadDamaged | Refusal::Damaged { .. }), "{refused}");
                continue;
            }
            let (found, holes) = volume.read_around(log(&volume));
            let is_readable = |offset: &u64| !holes.iter().any(|(from, next)| (from..next).contains(&offset));
            let expected = records.iter().filter(|(offset, _)| is_readable(offset));
            assert!(expected.eq(&found) && holes.len() <= 1, "seed {seed}, {path:?}: {holes:?}");
            with_holes += holes.len();
        }
    }
    assert!(with_holes > 12, "{with_holes}");
}

#[test]
fn a_running_log_replaces_a_segment_whose_header_is_destroyed() {
    for restarts in [false, true] {
        let mut volume = replica(1, &mut SimRng::new(1));
        if restarts {
            volume = TestVolume::start(volume.close(), 1);
        }
        let records = volume.read_log(log(&volume)).unwrap();
        let sealed = volume.log(log(&volume)).sealed().count();
        for (index, path) in segments(&volume.disk.sim().image()).iter().enumerate().take(sealed) {
            volume.disk.sim().damage(path, 0, &[0; 512]).unwrap();
            rewrite(&mut volume, index);
        }
        let mut volume = volume.restart_after_kill();
        assert_eq!(volume.recovered.corrected, []);
        assert!(volume.read_log(log(&volume)).unwrap() == records);
    }
}
