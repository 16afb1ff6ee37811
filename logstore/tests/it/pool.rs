//! Prefilled segment files, which let direct writes overwrite blocks that are already allocated.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use felix_logstore::engine::LogId;
use felix_logstore::id::Fsync;
use felix_logstore::log::LogConfig;
use felix_logstore::retention::Retention;
use felix_runtime::sim::{Fault, OpKind};
use felix_wire::id::Offset;

const FILE_BYTES: u64 = 4 << 20;

fn new_volume() -> TestVolume {
    TestVolume::start_with(fresh_disk(1), 1, |config| config.pool_fill_bytes = FILE_BYTES)
}

fn large() -> LogConfig {
    LogConfig { segment_bytes_max: FILE_BYTES, ..log_config(Fsync::OnCommit) }
}

fn create(volume: &mut TestVolume, name: u128) -> LogId {
    let log = volume.create(key(name, 1), Fsync::OnCommit);
    volume.engine.configure(log, large());
    log
}

/// Gives the log full-size segments from its next one on. Files filled ahead have the same size.
fn make_large(volume: &mut TestVolume, log: LogId) {
    volume.engine.configure(log, LogConfig { segment_bytes_first: FILE_BYTES, ..large() });
    grow(volume, log, FILE_BYTES);
}

/// Writes until the log has a segment of at least `bytes`.
fn grow(volume: &mut TestVolume, log: LogId, bytes: u64) {
    while volume.log(log).open().all(|open| open.size_bytes < bytes) {
        volume.store(log, &[vec![1; 60_000]]);
    }
}

/// Writes as much as six full-size segments hold, and applies retention after each batch.
fn cycle(volume: &mut TestVolume, log: LogId) {
    for _ in 0..6 * FILE_BYTES / 60_000 {
        volume.store(log, &[vec![1; 60_000]]);
        volume.engine.retain(log, 0, Offset(u64::MAX));
        volume.pass(Duration::from_millis(1));
    }
}

#[test]
fn nothing_is_filled_for_small_logs_and_two_files_once_a_log_is_large() {
    let mut volume = new_volume();
    let log = create(&mut volume, 1);
    volume.store(log, &[vec![1; 60_000]]);
    volume.pass(Duration::from_secs(3));
    assert_eq!(volume.engine.gauges().pooled, 0, "a small log needs none");
    make_large(&mut volume, log);
    volume.pass(Duration::from_secs(3));
    assert_eq!(volume.engine.gauges().pooled, 2);
    // The next large segment is one of these fully written files, and another is filled to replace it.
    let taken = Rc::new(RefCell::new(Vec::new()));
    let seen = taken.clone();
    volume.disk.sim().choose_faults(move |op| {
        if op.kind == OpKind::Rename {
            seen.borrow_mut().extend(op.path.cloned());
        }
        None
    });
    let paths: Vec<_> = volume
        .disk
        .sim()
        .image()
        .files()
        .into_iter()
        .filter(|(path, _)| path.as_str().starts_with("pool/"))
        .collect();
    assert!(paths.len() == 2 && paths.iter().all(|(_, len)| *len == FILE_BYTES), "{paths:?}");
    for _ in 0..FILE_BYTES / 60_000 {
        volume.store(log, &[vec![1; 60_000]]);
    }
    assert!(taken.borrow().iter().any(|path| path.as_str().starts_with("pool/")), "{:?}", taken.borrow());
    volume.pass(Duration::from_secs(3));
    assert_eq!(volume.engine.gauges().pooled, 2);
    let disk = volume.close();
    let volume = TestVolume::start(disk, 1);
    assert!(volume.recovered.refused.is_empty());
}

#[test]
fn a_fill_leaves_the_disk_to_others_but_for_a_small_share() {
    let mut volume = new_volume();
    let log = create(&mut volume, 1);
    let other = create(&mut volume, 2);
    let writes = Rc::new(Cell::new(0));
    let stall = Rc::new(Cell::new(false));
    let (counted, stalled) = (writes.clone(), stall.clone());
    volume.disk.sim().choose_faults(move |op| {
        let within = |part: &str| op.path.is_some_and(|path| path.as_str().starts_with(part));
        if op.kind != OpKind::Write {
            return None;
        }
        counted.set(counted.get() + u32::from(within("pool/")));
        (stalled.get() && within("shards/")).then_some(Fault::Stall(Duration::from_millis(100)))
    });
    make_large(&mut volume, log);
    make_large(&mut volume, other);
    volume.pass(Duration::from_millis(1));
    assert!(volume.engine.gauges().pooled < 2, "it is still being filled");
    // While a direct write is in flight for 100 ms, the fill writes at most once per 10 ms.
    stall.set(true);
    volume.publish(other, &[vec![2; 70_000]]);
    let (before, from) = (writes.get(), volume.now());
    volume.settle(other);
    let (busy, took) = (writes.get() - before, volume.now().saturating_since(from));
    assert!(took >= Duration::from_millis(100), "{took:?}");
    assert!(busy >= 1 && u128::from(busy) <= took.as_millis() / 10 + 2, "{busy} writes in {took:?}");
    // When the engine is idle, the fill runs as fast as the disk allows.
    stall.set(false);
    let before = writes.get();
    volume.pass(Duration::from_millis(100));
    let idle = writes.get() - before;
    assert!(idle > 2 * busy || volume.engine.gauges().pooled == 2, "{idle} and {busy}");
}

#[test]
fn nothing_is_filled_when_the_volume_has_little_space() {
    let mut volume = new_volume();
    volume.disk.sim().set_volume_bytes(VOLUME, 4 * (1 << 20) + 2 * FILE_BYTES + (4 << 20));
    volume.pass(Duration::from_secs(2));
    let log = create(&mut volume, 1);
    make_large(&mut volume, log);
    volume.pass(Duration::from_secs(5));
    assert_eq!(volume.engine.gauges().pooled, 0);
    volume.disk.sim().set_volume_bytes(VOLUME, VOLUME_BYTES);
    volume.pass(Duration::from_secs(5));
    assert_eq!(volume.engine.gauges().pooled, 2, "and by itself when there is more");
}

#[test]
fn what_a_growing_log_leaves_behind_does_not_keep_its_large_files_out_of_the_pool() {
    let mut volume = TestVolume::start_with(fresh_disk(1), 1, |config| {
        (config.pool_fill, config.pool_files_max) = (0, 3);
    });
    let log = volume.create(key(1, 1), Fsync::OnCommit);
    let retention = Retention { bytes: Some(2 * FILE_BYTES), ..Retention::default() };
    volume.engine.configure(log, LogConfig { retention, ..large() });
    // The log outgrows more small segments than the pool can hold.
    grow(&mut volume, log, FILE_BYTES);
    cycle(&mut volume, log);
    let new = volume.disk.count_ops(|op| {
        let segment = op.path.is_some_and(|path| path.name().ends_with(".seg"));
        segment && matches!(op.kind, OpKind::Presize | OpKind::Unlink)
    });
    let retired = volume.engine.counts().retired;
    cycle(&mut volume, log);
    assert!(volume.engine.counts().retired >= retired + 4, "it rolls and retires");
    assert_eq!(new.get(), 0, "every segment was one before");
}

#[test]
fn a_log_of_full_size_writes_into_what_it_gave_up_with_one_change_of_name() {
    let mut volume = TestVolume::start_with(fresh_disk(1), 1, |config| config.pool_fill = 0);
    let name = key(1, 1);
    let log = volume.create(name, Fsync::OnCommit);
    let retention = Retention { bytes: Some(2 * FILE_BYTES), ..Retention::default() };
    volume.engine.configure(log, LogConfig { retention, ..large() });
    grow(&mut volume, log, FILE_BYTES);
    cycle(&mut volume, log);
    let (names, syncs) = (Rc::new(RefCell::new(Vec::new())), Rc::new(Cell::new(0)));
    let (seen, counted) = (names.clone(), syncs.clone());
    volume.disk.sim().choose_faults(move |op| {
        match op.kind {
            OpKind::Rename => seen
                .borrow_mut()
                .extend(op.path.map(ToString::to_string).filter(|path| path.ends_with(".seg"))),
            OpKind::SyncDir => counted.set(counted.get() + 1),
            _ => {}
        }
        None
    });
    let before = volume.engine.counts().retired;
    cycle(&mut volume, log);
    let retired = (volume.engine.counts().retired - before) as usize;
    let renamed = names.borrow().clone();
    assert!(retired >= 4 && renamed.len().abs_diff(retired) <= 1, "{retired} and {renamed:?}");
    assert!(renamed.iter().all(|path| path.contains("shards/")), "{renamed:?}");
    assert!(syncs.get() <= retired + 1, "{} syncs of directories for {retired} segments", syncs.get());
    // The kept file stays below the start after a restart, and is deleted with the log.
    let start = volume.log(log).start();
    let records = volume.read_log(log).expect("readable").len();
    let mut volume = volume.restart_after_power_loss(4, 1);
    let log = volume.find(name);
    assert_eq!(volume.log(log).start(), start);
    assert_eq!(volume.read_log(log).expect("readable").len(), records);
    volume.pass(Duration::from_secs(1));
    volume.engine.delete(log);
    volume.pass(Duration::from_secs(1));
    let files = volume.disk.sim().image().files();
    assert!(files.iter().all(|(path, _)| !path.as_str().starts_with("shards/")), "{files:?}");
}

/// Publishes `total` bytes at 20 MB/s, and returns how many files were filled meanwhile.
fn fills_for(batch_bytes: usize, total: u64) -> u64 {
    let mut volume = TestVolume::start_with(fresh_disk(1), 1, |config| config.pool_fill_bytes = 1 << 20);
    let log = volume.create(key(1, 1), Fsync::OnCommit);
    volume
        .engine
        .configure(log, LogConfig { segment_bytes_first: 1 << 20, segment_bytes_max: 1 << 20, ..large() });
    let fills = volume.disk.count_ops(|op| {
        op.kind == OpKind::Presize && op.path.is_some_and(|path| path.as_str().starts_with("pool/"))
    });
    for _ in 0..total / batch_bytes as u64 {
        let next = volume.now() + Duration::from_nanos(50 * batch_bytes as u64);
        volume.store(log, &[vec![1; batch_bytes]]);
        while let Some(due) = volume.disk.sim().next_due().filter(|due| *due < next) {
            volume.disk.sim().advance_to(due);
            volume.turn();
        }
        let next = next.max(volume.now());
        volume.disk.sim().advance_to(next);
    }
    fills.get()
}

#[test]
fn a_log_that_grows_quickly_gets_few_filled_files_unless_its_writes_are_small() {
    let (large, small) = (fills_for(60_000, 30 << 20), fills_for(8_000, 30 << 20));
    assert!((2..=6).contains(&large) && small >= 25, "{large} and {small} of 30 files");
}
