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

fn log(world: &World) -> LogId {
    world.engine.find(LOG).unwrap_or_else(|| panic!("{:?}", world.recovered.refused))
}

/// Appends batches that take every write path.
fn append(world: &mut World, count: usize, rng: &mut SimRng) {
    for _ in 0..count {
        let len = [200, 2_500, 70_000][rng.below(3) as usize];
        world.publish(log(world), &[payload(rng, len)]);
        world.settle(log(world));
    }
}

fn replica(seed: u64, rng: &mut SimRng) -> World {
    let mut world = World::empty(seed);
    let log = world.create(LOG, Fsync::OnCommit);
    assert!(world.engine.replicate(log));
    append(&mut world, 30, rng);
    world
}

/// Replaces a sealed segment with a copy, as a repair does.
fn rewrite(world: &mut World, index: usize) {
    let (id, epoch) = (log(world), world.engine.new_epoch());
    let mut copy = SegmentCopy::new(world.engine.log(id).unwrap().sealed().nth(index).unwrap(), epoch);
    loop {
        let step = match copy.step(world.engine.log(id).unwrap()) {
            CopyStep::Read(offsets) => {
                copy.take_page(&world.read(id, offsets.start, 64 << 10).unwrap());
                continue;
            }
            CopyStep::Rewrite(step) => step,
        };
        let is_last = !matches!(step, RewriteStep::Write(_));
        world.events.clear();
        world.engine.rewrite(id, step);
        world.run_until(|world| !world.engine.is_rewriting());
        assert!(world.events.iter().any(|event| matches!(event, Event::Rewritten { result: Ok(()), .. })));
        if is_last {
            return;
        }
    }
}

/// A replica with a cut, a repaired segment, recycled files and perhaps a restart behind it. Odd seeds end with a kill.
fn history(seed: u64) -> (DiskImage, Records) {
    let rng = &mut SimRng::new(seed);
    let mut world = replica(seed, rng);
    world.engine.move_start(log(&world), Offset(seed % 3 * 8));
    world.engine.cut(log(&world), Offset(22 + rng.below(6)));
    world.run_until(|world| world.events.iter().any(|event| matches!(event, Event::Cut { .. })));
    append(&mut world, 20, rng);
    if seed % 4 > 1 {
        world = World::start(world.close(), 1);
        append(&mut world, rng.below(6) as usize, rng);
    }
    rewrite(&mut world, 1);
    world.pass(Duration::from_millis(300));
    let records = world.read_log(log(&world)).unwrap();
    let mut disk = if seed.is_multiple_of(2) { world.close() } else { world.disk };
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
            let mut world = World::start(from_image(seed, erased(&image, paths, SECTORS_PER_BLOCK)), 1);
            assert_eq!(world.recovered.refused, [], "seed {seed}, {paths:?} of {all:?}");
            assert!(world.read_log(log(&world)).unwrap() == records, "seed {seed}, {paths:?}");
            let end = world.publish(log(&world), &[vec![1]]);
            assert_eq!(end.0, records.last_key_value().unwrap().0 + 1);
            let mut world = World::start(world.close(), 1);
            assert_eq!(world.recovered.corrected, [], "the new headers were stored");
            assert_eq!(world.read_log(log(&world)).unwrap().len(), records.len() + 1);
        }
    }
}

#[test]
fn damage_beyond_the_header_is_left_to_other_replicas_and_never_returns_wrong_records() {
    let mut with_holes = 0;
    for seed in 0..12 {
        let (image, records) = history(seed);
        for path in segments(&image).chunks(1) {
            let mut world = World::start(from_image(seed, erased(&image, path, SECTORS_PER_BLOCK + 1)), 1);
            if let [refused] = &world.recovered.refused[..] {
                assert!(matches!(refused.why, Refusal::HeadDamaged | Refusal::Damaged { .. }), "{refused}");
                continue;
            }
            let (found, holes) = world.read_around(log(&world));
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
        let mut world = replica(1, &mut SimRng::new(1));
        if restarts {
            world = World::start(world.close(), 1);
        }
        let records = world.read_log(log(&world)).unwrap();
        let sealed = world.engine.log(log(&world)).unwrap().sealed().count();
        for (index, path) in segments(&world.disk.sim().image()).iter().enumerate().take(sealed) {
            world.disk.sim().damage(path, 0, &[0; 512]).unwrap();
            rewrite(&mut world, index);
        }
        world.disk.sim().kill();
        let mut world = World::start(world.disk, 1);
        assert_eq!(world.recovered.corrected, []);
        assert!(world.read_log(log(&world)).unwrap() == records);
    }
}
