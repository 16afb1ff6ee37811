//! Damage at rest is either reported or harmless. It never silently shortens a log, and reads lose only the damaged
//! batches.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::support::*;
use felix_logstore::engine::{Event, ReadError};
use felix_logstore::id::{Fsync, ShardKey};
use felix_runtime::sim::{DiskImage, Fault, OpKind, SimRng};
use felix_wire::id::Offset;

type Contents = BTreeMap<ShardKey, Records>;

/// The most batches that one damaged sector can touch, at the smallest batch size used here.
const HIT_MAX: u64 = 3;

/// The contents and durable ends of a volume's logs.
struct Held {
    contents: Contents,
    durable: BTreeMap<ShardKey, u64>,
}

impl Held {
    fn of(volume: &mut TestVolume) -> Held {
        let mut held = Held { contents: Contents::new(), durable: BTreeMap::new() };
        for key in keys() {
            let log = volume.find(key);
            held.contents.insert(key, volume.read_log(log).expect("readable"));
            held.durable.insert(key, volume.log(log).durable_end().0);
        }
        held
    }

    /// After a graceful shutdown, everything is durable.
    fn all_durable(mut self) -> Held {
        for (key, records) in &self.contents {
            let end = records.last_key_value().map_or(0, |(offset, _)| offset + 1);
            self.durable.insert(*key, end);
        }
        self
    }
}

fn keys() -> Vec<ShardKey> {
    (1..=4).map(|name| key(name, 1)).collect()
}

/// A fully settled volume with rolled and recycled segments, every write path and policy, a moved start and a deleted
/// log.
fn written(seed: u64) -> TestVolume {
    let mut volume = TestVolume::empty(seed);
    let mut rng = SimRng::new(seed);
    let policies = [Fsync::OnCommit, Fsync::OnCommit, Fsync::Periodic, Fsync::None];
    let gone = volume.create(key(9, 1), Fsync::OnCommit);
    for (key, policy) in keys().into_iter().zip(policies) {
        let log = volume.create(key, policy);
        for round in 0..40 {
            let len = [200, 2_500, 70_000][round % 3];
            let payload = payload(&mut rng, len);
            volume.publish(log, &[payload]);
            if round == 20 {
                volume.settle(log);
                let start = Offset(volume.log(log).durable_end().0.min(12));
                volume.engine.move_start(log, start);
                volume.publish(gone, &[vec![1; 300]]);
            }
        }
        volume.settle(log);
    }
    volume.engine.delete(gone);
    volume.wait_for(|event| matches!(event, Event::Deleted { .. }));
    volume
}

/// Asserts that only the reported holes are missing below `end`, and that they are no larger than one fault can cause.
fn assert_only_holes_are_missing(
    whole: &Records,
    end: u64,
    found: &Records,
    holes: &[(u64, u64)],
    what: &str,
) {
    let missing = |offset: &u64| holes.iter().any(|(from, next)| (from..next).contains(&offset));
    let hit: u64 = holes.iter().map(|(from, next)| next - from).sum();
    assert!(hit <= HIT_MAX && holes.len() <= 1, "{what}: {holes:?} cannot be read");
    let due = whole.range(..end).filter(|(offset, _)| !missing(offset));
    assert!(due.eq(found.iter()), "{what}: {} of {} records, {holes:?}", found.len(), whole.len());
}

/// Recovers and checks a damaged image. Returns true if the damage was reported.
fn is_reported(image: DiskImage, seed: u64, held: &Held, what: &str) -> bool {
    let mut disk = from_image(seed, image);
    let Some(result) = recover_some(&mut disk, 1, None) else { panic!("{what}: recovery did not end") };
    if result.is_err() {
        return true;
    }
    disk.sim().kill();
    let mut volume = TestVolume::start(disk, 1);
    let mut reported = false;
    assert!(volume.engine.find(key(9, 1)).is_none(), "{what}: a deleted log is back");
    for key in keys() {
        if volume.recovered.refused.iter().any(|refused| refused.key == key) {
            reported = true;
            continue;
        }
        let log = volume.engine.find(key).unwrap_or_else(|| panic!("{what}: log {key} is gone"));
        let (records, holes) = volume.read_around(log);
        reported |= !holes.is_empty();
        let whole = &held.contents[&key];
        let end = volume.log(log).settled_end().0;
        assert!(end >= held.durable[&key], "{what}: log {key} ends at {end}");
        assert_only_holes_are_missing(whole, end, &records, &holes, &format!("{what}: log {key}"));
    }
    reported
}

/// A copy of `stopped` with one fault, and a description of it. `None` if the randomly chosen file is empty.
fn damaged(stopped: &DiskImage, number: u64, rng: &mut SimRng) -> Option<(DiskImage, String)> {
    let files = stopped.files();
    let (path, len) = &files[rng.below(files.len() as u64) as usize];
    if *len == 0 {
        return None;
    }
    let mut image = stopped.clone();
    if number.is_multiple_of(3) {
        let sector = rng.below(len.div_ceil(512));
        image.zero_sector(path, sector).expect("the file is there");
        return Some((image, format!("sector {sector} of {path} zeroed")));
    }
    // Half of the flips hit the first blocks, which hold the headers.
    let within = if number.is_multiple_of(2) { (*len).min(16_384) } else { *len };
    let bit = rng.below(within * 8);
    image.flip_bit(path, bit).expect("the file is there");
    Some((image, format!("bit {bit} of {path} flipped")))
}

/// Checks `count` damaged copies of `stopped`. Returns how many had their damage reported.
fn flips(stopped: &DiskImage, held: &Held, seed: u64, count: u64) -> u64 {
    let mut rng = SimRng::new(seed);
    let mut reported = 0;
    let mut number = 0;
    while number < count {
        let Some((image, what)) = damaged(stopped, number, &mut rng) else { continue };
        number += 1;
        reported += u64::from(is_reported(image, number, held, &format!("seed {seed}: {what}")));
    }
    reported
}

fn flips_after_a_clean_stop(seed: u64) {
    let count = std::env::var("FELIX_FLIPS").ok().and_then(|count| count.parse().ok()).unwrap_or(500) / 2;
    let mut volume = written(seed);
    let held = Held::of(&mut volume).all_durable();
    let mut disk = volume.close();
    let stopped = disk.sim().image();
    let reported = flips(&stopped, &held, seed, count);
    println!("seed {seed}: {reported} of {count} reported, the others changed nothing");
    assert!(reported > count / 20, "{reported} of {count} reported: most of the bytes are records");
}

#[test]
fn damage_after_a_clean_stop_is_reported_or_harmless() {
    flips_after_a_clean_stop(11);
}

#[test]
fn damage_after_another_clean_stop_is_reported_or_harmless() {
    flips_after_a_clean_stop(21);
}

#[test]
fn damage_after_an_idle_round_and_a_kill_is_reported_or_harmless() {
    let mut volume = written(12);
    volume.pass(std::time::Duration::from_millis(600));
    let held = Held::of(&mut volume);
    volume.disk.sim().kill();
    let killed = volume.disk.sim().image();
    flips(&killed, &held, 31, 100);
}

#[test]
fn damage_in_the_middle_of_a_log_leaves_the_rest_readable_and_writable() {
    let mut volume = written(13);
    let held = Held::of(&mut volume);
    let mut disk = volume.close();
    let mut image = disk.sim().image();
    let key = keys()[0];
    // A batch above the start of the log.
    let hit = 20_u64;
    for (path, _) in image.files().into_iter().filter(|(path, _)| path.as_str().contains(&key.to_string())) {
        let bytes = image.read(&path).expect("there");
        let begins =
            |at: &usize| bytes[*at..].starts_with(b"FLXB") && bytes[at + 24..at + 32] == hit.to_le_bytes();
        for at in (4_096..bytes.len() - 128).step_by(8).filter(begins) {
            image.flip_bit(&path, 8 * (at as u64 + 120)).expect("there");
        }
    }
    let mut volume = TestVolume::start(from_image(1, image), 1);
    let log = volume.engine.find(key).expect("sealed segments are not scanned at open");
    let (records, holes) = volume.read_around(log);
    assert_eq!(holes, [(hit, hit + 1)]);
    assert_only_holes_are_missing(&held.contents[&key], u64::MAX, &records, &holes, "a bit of batch 20");
    let last = *held.contents[&key].keys().next_back().expect("records");
    let tail = volume.read(log, Offset(last), 1 << 20).expect("other offsets go on");
    assert_eq!(tail[0].records().next().map(|record| record.payload.to_vec()), held.contents[&key][&last]);
    volume.store(log, &[vec![1]]);
}

/// The image after a kill, with each log's settled records and how many of them are provably durable.
struct Killed {
    image: DiskImage,
    settled: Contents,
    /// The largest durable end recorded in a batch of the log or in a round.
    proven: BTreeMap<ShardKey, u64>,
}

/// Writes groups of batches, each after the previous has settled, then kills the process before it can write an idle
/// round.
fn killed(seed: u64) -> Killed {
    let mut volume = TestVolume::empty(seed);
    let mut rng = SimRng::new(seed);
    let logs: Vec<_> = keys().into_iter().map(|key| (key, volume.create(key, Fsync::OnCommit))).collect();
    let mut proven = BTreeMap::new();
    for _ in 0..6 + rng.below(6) {
        for (key, log) in &logs {
            for _ in 0..rng.below(5) {
                // The next batch records the current durable end.
                proven.insert(*key, volume.log(*log).durable_end().0);
                let len = [200, 3_000, 80_000][rng.below(3) as usize];
                volume.publish(*log, &[payload(&mut rng, len)]);
            }
        }
        for (_, log) in &logs {
            volume.settle(*log);
        }
    }
    let settled: Contents =
        logs.iter().map(|(key, log)| (*key, volume.read_log(*log).expect("readable"))).collect();
    volume.disk.sim().kill();
    Killed { image: volume.disk.sim().image(), settled, proven }
}

/// Without an idle round, nothing proves that the last batches settled. That window covers only what a log had in
/// flight when its newest batch was appended. Everything below it is intact, or its loss is reported.
#[test]
fn the_window_after_a_kill_is_what_was_in_flight_last_and_no_more() {
    let (mut lost, mut reported) = (0, 0);
    for seed in 40..50 {
        let killed = killed(seed);
        let mut rng = SimRng::new(seed);
        for number in 0..25 {
            let Some((image, what)) = damaged(&killed.image, number, &mut rng) else { continue };
            let disk = from_image(seed, image);
            let mut volume = TestVolume::start(disk, 1);
            for key in keys() {
                let Some(log) = volume.engine.find(key) else {
                    let named = volume.recovered.refused.iter().any(|refused| refused.key == key);
                    assert!(named, "seed {seed}: {what}: log {key} is gone without a word");
                    reported += 1;
                    continue;
                };
                let (records, holes) = volume.read_around(log);
                reported += u64::from(!holes.is_empty());
                let before = &killed.settled[&key];
                let proven = killed.proven.get(&key).copied().unwrap_or(0);
                let end = volume.log(log).settled_end().0;
                let what = format!("seed {seed}: {what}: log {key}");
                assert!(end >= proven, "{what} ends at {end}, but {proven} was proven durable");
                assert_only_holes_are_missing(before, end, &records, &holes, &what);
                lost += u64::from(end < before.len() as u64);
            }
        }
    }
    println!("{lost} logs lost a part of the window, {reported} reported their damage");
    assert!(reported > 0 && lost > 0, "both happen: {reported} reported, {lost} within the window");
}

/// A segment of small batches, many per block, with their positions. One payload contains an exact copy of an earlier
/// batch.
fn small_batches() -> (DiskImage, Records, Vec<u64>) {
    let mut volume = TestVolume::empty(17);
    let log = volume.create(keys()[0], Fsync::OnCommit);
    for number in 0..120_u8 {
        let quoted = volume.read(log, Offset(u64::from(number) / 2), 1).unwrap_or_default();
        let quoted = quoted.first().map(|batch| batch.bytes().to_vec());
        // Pad the batch and record headers, so that the copy is aligned like a real batch.
        let payload = match quoted.filter(|_| number == 60) {
            Some(quoted) => [vec![0; 4], quoted].concat(),
            None => vec![number; 60 + usize::from(number) % 50],
        };
        volume.store(log, &[payload]);
    }
    let records = volume.read_log(log).expect("readable");
    let mut disk = volume.close();
    let image = disk.sim().image();
    let (path, bytes) = only_segment(&image);
    // Keep the first position of each offset, because the copy of batch 30 has the same base.
    let mut starts: BTreeMap<u64, u64> = BTreeMap::new();
    for at in (4_096..bytes.len() - 32).step_by(8).filter(|at| bytes[*at..].starts_with(b"FLXB")) {
        let base = u64::from_le_bytes(bytes[at + 24..at + 32].try_into().expect("8 bytes"));
        starts.entry(base).or_insert(at as u64);
    }
    assert!(starts.keys().copied().eq(0..120), "{path}: {starts:?}");
    let starts = starts.into_values().collect();
    (image, records, starts)
}

fn only_segment(image: &DiskImage) -> (felix_runtime::file::DiskPath, Vec<u8>) {
    let name = keys()[0].to_string();
    let mut files = image.files().into_iter().filter(|(path, len)| *len > 0 && path.as_str().contains(&name));
    let (path, _) = files.next().expect("a segment");
    assert!(files.next().is_none(), "one segment");
    let bytes = image.read(&path).expect("there");
    (path, bytes)
}

/// Damage to any field makes only that batch unreadable. Every other batch can be read from any offset, with any page
/// size, with or without an index.
#[test]
fn a_damaged_batch_takes_no_other_with_it_wherever_reading_begins() {
    let (image, records, starts) = small_batches();
    let (path, _) = only_segment(&image);
    // Magic, version, kind, lengths, count, checksum, base, epoch; the record's header and payload.
    for field in [0, 4, 5, 8, 12, 16, 20, 24, 80, 96, 130] {
        for hit in [0_u64, 60, 61, 119] {
            let mut damaged = image.clone();
            damaged.flip_bit(&path, (starts[hit as usize] + field) * 8 + 1).expect("there");
            let mut volume = TestVolume::start(from_image(3, damaged), 1);
            let log = volume.engine.find(keys()[0]).expect("what was durable at a stop is not read");
            let what = format!("byte {field} of batch {hit}");
            for from in (0..120).rev().chain(0..120) {
                match volume.read(log, Offset(from), 1 + from as usize % 3 * 400) {
                    Ok(batches) => {
                        assert_ne!(from, hit, "{what}");
                        let base = batches[0].head().base.0;
                        let payload = batches[0].records().next().map(|record| record.payload.to_vec());
                        assert_eq!((base, &payload), (from, &records[&from]), "{what}");
                        assert!(batches.iter().all(|batch| batch.head().base.0 != hit), "{what}");
                    }
                    Err(ReadError::Damaged { from: first, next, .. }) => {
                        assert_eq!((from, first.0, next.0), (hit, hit, hit + 1), "{what}");
                    }
                    Err(error) => panic!("{what}: {error}"),
                }
            }
        }
    }
}

/// The data is intact on disk, but one read returns a flipped bit. The page must still match what was written.
#[test]
fn a_wrong_bit_that_one_read_brings_is_no_damage() {
    let (image, records, _) = small_batches();
    let flipped = Rc::new(Cell::new(0));
    for seed in 0..300 {
        let mut volume = TestVolume::start(from_image(seed, image.clone()), 1);
        let log = volume.engine.find(keys()[0]).expect("what was durable at a stop is not read");
        let counted = flipped.clone();
        volume.disk.sim().choose_faults(move |op| {
            let hit = op.kind == OpKind::Read && counted.get() == seed;
            hit.then(|| {
                counted.set(seed + 1);
                Fault::FlippedBit
            })
        });
        let from = seed % 120;
        let batches = volume.read(log, Offset(from), 1_200).unwrap_or_else(|error| panic!("{seed}: {error}"));
        assert_eq!(batches[0].head().base.0, from, "{seed}");
        for record in batches.iter().flat_map(|batch| batch.records()) {
            assert_eq!(Some(record.payload.to_vec()), records[&record.offset.0], "{seed}");
        }
    }
    assert_eq!(flipped.get(), 300, "each read had one");
}

/// A log with a damaged batch in its newest segment can be cut further on, but not directly after that batch.
#[test]
fn a_log_can_be_cut_behind_damaged_batches_but_not_between_them() {
    for end in [51, 90] {
        let (mut image, records, starts) = small_batches();
        let (path, _) = only_segment(&image);
        for damaged in [49, 50] {
            image.flip_bit(&path, (starts[damaged] + 100) * 8).expect("there");
        }
        let mut volume = TestVolume::start(from_image(4, image), 1);
        let log = volume.engine.find(keys()[0]).expect("served");
        volume.engine.cut(log, Offset(50));
        volume.wait_for(|event| matches!(event, Event::CutFailed { .. }));
        volume.engine.cut(log, Offset(end));
        volume.wait_for(|event| matches!(event, Event::Cut { .. }));
        volume.store(log, &[vec![9; 20]]);
        let (found, holes) = volume.read_around(log);
        assert_eq!(holes, [(49, 51)]);
        assert_eq!(found[&end], Some(vec![9; 20]));
        assert!(found.range(..end).all(|(offset, record)| records[offset] == *record));
        assert_eq!(found.len() as u64, end - 1);
    }
}

#[test]
fn a_log_that_was_refused_after_a_power_loss_does_not_give_its_offsets_again_later() {
    let mut volume = TestVolume::empty(8);
    let mut rng = SimRng::new(8);
    let key = key(1, 1);
    let log = volume.create(key, Fsync::None);
    for _ in 0..20 {
        volume.publish(log, &[payload(&mut rng, 3_000)]);
    }
    volume.settle(log);
    let mut image = volume.disk.sim().image_after_power_loss(&mut rng);
    // The segment's header is unreadable at the next start, and readable again at the start after that.
    let names = image.files().into_iter().map(|(path, _)| path);
    let segment = names.filter(|path| path.as_str().ends_with(".seg")).min().expect("it has a segment");
    for position in [100, 200] {
        image.flip_bit(&segment, position).expect("it is there");
    }
    let mut volume = TestVolume::start(from_image(8, image), 2);
    assert_eq!(volume.recovered.refused.len(), 1, "{:?}", volume.recovered.refused);
    volume.disk.sim().kill();
    let mut image = volume.disk.sim().image();
    for position in [100, 200] {
        image.flip_bit(&segment, position).expect("it is there");
    }
    let mut volume = TestVolume::start(from_image(9, image), 2);
    assert!(volume.recovered.refused.is_empty(), "{:?}", volume.recovered.refused);
    let log = volume.find(key);
    let next = volume.publish(log, &[vec![1]]);
    assert!(next >= Offset(20), "offset {next} was given before the power was lost");
}
