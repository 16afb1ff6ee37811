//! Disk use follows the data: a log takes at most twice its contents plus 1 MiB, and spare files go when nobody needs them.

use std::time::Duration;

use crate::support::*;
use felix_logstore::engine::{Event, LogId};
use felix_logstore::id::Fsync;
use felix_logstore::log::LogConfig;
use felix_logstore::retention::Retention;
use felix_runtime::file::DiskError;
use felix_runtime::sim::{DiskImage, Fault, OpKind, SimRng};
use felix_wire::id::Offset;

const MIB: u64 = 1 << 20;
/// Long enough for an idle log to return what it does not need.
const REST: Duration = Duration::from_secs(7);

fn bytes_in(volume: &mut TestVolume, dir: &str) -> u64 {
    let files = volume.disk.sim().image().files();
    files.iter().filter(|(path, _)| path.as_str().starts_with(dir)).map(|(_, len)| len).sum()
}

/// Opens or creates the one log of a test.
fn open(volume: &mut TestVolume, config: LogConfig) -> LogId {
    let log = volume.engine.find(key(1, 1)).unwrap_or_else(|| volume.create(key(1, 1), config.policy));
    volume.engine.configure(log, config);
    log
}

fn write(volume: &mut TestVolume, log: LogId, bytes: u64) {
    volume.store(log, &[vec![7; bytes as usize]]);
}

/// Checks the bound against the readable payload, whose size it returns.
#[track_caller]
fn assert_bounded(volume: &mut TestVolume, log: LogId) -> u64 {
    let payload =
        volume.read_log(log).expect("readable").values().flatten().map(Vec::len).sum::<usize>() as u64;
    let disk = bytes_in(volume, "shards/");
    assert!(disk <= 2 * payload + MIB, "{disk} bytes on disk for {payload} bytes of payload");
    payload
}

#[test]
fn restarts_kills_and_power_losses_do_not_inflate_a_log() {
    let mut disk = fresh_disk(1);
    for run in 1..=200 {
        let mut volume = TestVolume::start(disk, 1);
        let log = open(&mut volume, LogConfig::default());
        write(&mut volume, log, 4);
        assert_eq!(assert_bounded(&mut volume, log), 4 * run);
        assert_eq!(volume.engine.disk_use().1, bytes_in(&mut volume, "shards/"));
        disk = if run % 3 == 0 { volume.close() } else { volume.disk };
        if run % 2 == 0 { disk.sim().kill() } else { disk.sim().crash(&mut SimRng::new(run)) }
    }
}

/// A log with enough one-record segments for the next recovery to merge them.
fn fragmented() -> (DiskImage, Records) {
    let mut volume = TestVolume::empty(1);
    let log = open(&mut volume, LogConfig::default());
    for number in 0..70 {
        volume.engine.roll(log);
        // The first segment is too full to be merged.
        volume.store(log, &[vec![number; if number == 0 { 7_000 } else { 4 }]]);
    }
    let records = volume.read_log(log).expect("readable");
    let mut disk = volume.close();
    disk.sim().kill();
    (disk.sim().image(), records)
}

/// Starts, checks the records and appends one; then does so again after a power loss.
fn assert_usable(mut disk: AnyDisk, records: &Records, case: u64) {
    let mut records = records.clone();
    for boot in [2, 3] {
        let mut volume = TestVolume::start(disk, boot);
        assert_eq!(volume.recovered.refused, [], "case {case}");
        let log = open(&mut volume, LogConfig::default());
        assert!(volume.read_log(log).expect("readable") == records, "case {case}");
        assert!(bytes_in(&mut volume, "shards/") < MIB / 4, "case {case}: not merged");
        write(&mut volume, log, 4);
        records = volume.read_log(log).expect("readable");
        disk = volume.disk;
        disk.sim().crash(&mut SimRng::new(case));
    }
}

#[test]
fn merging_survives_a_power_loss_at_any_step() {
    let (image, records) = fragmented();
    let mut disk = from_image(1, image.clone());
    recover(&mut disk, 1);
    let steps = disk.sim().counts().completed;
    // Everything that a merge writes or removes is within these last steps.
    for step in steps - 110..=steps {
        let mut disk = from_image(step, image.clone());
        recover_some(&mut disk, 1, Some(step));
        disk.sim().crash(&mut SimRng::new(step));
        assert_usable(disk, &records, step);
    }
}

#[test]
fn merging_survives_the_failure_of_any_step() {
    let (image, records) = fragmented();
    for step in 1..=20 {
        let mut disk = from_image(step, image.clone());
        let mut steps = 0;
        disk.sim().choose_faults(move |op| {
            steps += u64::from(steps > 0 || op.path.is_some_and(|path| path.name() == "partial.tmp"));
            (steps == step).then_some(EIO)
        });
        recover_some(&mut disk, 1, None);
        disk.sim().kill();
        assert_usable(disk, &records, step);
    }
}

#[test]
fn merging_does_not_give_a_damaged_record_a_valid_checksum() {
    let (mut image, records) = fragmented();
    let mut segments = image.files().into_iter().filter(|(path, _)| path.as_str().starts_with("shards/"));
    let (path, _) = segments.nth(30).expect("a segment");
    let payload_at = 4_096 + 96 + 12;
    image.flip_bit(&path, 8 * payload_at).expect("it exists");
    let mut volume = TestVolume::start(from_image(1, image), 1);
    let log = open(&mut volume, LogConfig::default());
    let (intact, damaged) = volume.read_around(log);
    assert_eq!((intact.len(), damaged), (records.len() - 1, vec![(30, 31)]));
}

#[test]
fn rolling_by_age_does_not_inflate_a_log() {
    let mut volume = TestVolume::empty(1);
    let retention = Retention { bytes: None, age_ms: Some(400_000) };
    let roll_after = Some(Duration::from_secs(1));
    let log = open(
        &mut volume,
        LogConfig { policy: Fsync::Periodic, roll_after, retention, ..LogConfig::default() },
    );
    for _ in 0..150 {
        write(&mut volume, log, 10);
        volume.pass(Duration::from_secs(2));
        assert!(bytes_in(&mut volume, "shards/") <= MIB);
    }
    assert!(volume.log(log).sealed().count() > 30, "it rolled");
    assert_eq!(assert_bounded(&mut volume, log), 1_500);
}

#[test]
fn a_growing_log_stays_within_the_bound_at_every_step() {
    let (mut volume, mut rng) =
        (TestVolume::start_with(fresh_disk(1), 1, |config| config.pool_fill = 0), SimRng::new(1));
    let log = open(&mut volume, LogConfig::default());
    let mut payload = 0;
    while payload < 20 * MIB {
        let bytes = if rng.below(10) == 0 { rng.below(MIB) } else { rng.below(90_000) };
        write(&mut volume, log, bytes);
        payload += bytes;
        let disk = volume.engine.disk_use().1;
        assert!(disk <= 2 * payload + MIB, "{disk} bytes on disk for {payload}");
    }
    assert!(volume.log(log).open().any(|open| open.size_bytes >= 4 * MIB), "segments grow");
}

#[test]
fn segments_grow_under_batches_that_fill_only_half_of_one() {
    let mut volume = TestVolume::start_with(fresh_disk(1), 1, |config| config.pool_fill = 0);
    let log = open(&mut volume, LogConfig::default());
    (0..64).for_each(|_| write(&mut volume, log, 260 << 10));
    let segments = volume.log(log).sealed().count();
    assert!(segments <= 16, "{segments} segments for 16 MiB");
}

#[test]
fn a_size_limit_bounds_the_log_and_deleting_it_empties_the_pool() {
    let mut volume = TestVolume::empty(1);
    let retention = Retention { bytes: Some(MIB), age_ms: None };
    let log = open(&mut volume, LogConfig { retention, ..LogConfig::default() });
    for _ in 0..120 {
        write(&mut volume, log, 100_000);
    }
    volume.engine.retain(log, 0, Offset(u64::MAX));
    volume.pass(REST);
    let payload = assert_bounded(&mut volume, log);
    assert!((MIB * 9 / 10..=MIB * 3 / 2).contains(&payload), "{payload} bytes are readable");
    assert!((1..=2 * MIB).contains(&bytes_in(&mut volume, "pool/")));
    volume.engine.delete(log);
    volume.pass(REST);
    assert_eq!((bytes_in(&mut volume, "shards/"), bytes_in(&mut volume, "pool/")), (0, 0));
    assert_eq!(volume.engine.gauges().pool_bytes, 0);
}

#[test]
fn a_log_that_shrinks_returns_its_prepared_segments_and_an_idle_pool_empties() {
    for rolls in [false, true] {
        let mut volume = TestVolume::start_with(fresh_disk(1), 1, |config| config.pool_fill_bytes = MIB);
        let log = open(&mut volume, LogConfig { segment_bytes_max: 2 * MIB, ..LogConfig::default() });
        while volume.log(log).open().filter(|open| open.size_bytes == 2 * MIB).count() < 2 {
            write(&mut volume, log, 100_000);
        }
        if rolls {
            volume.engine.roll(log);
            volume.pass(Duration::from_millis(10));
        }
        let start = volume.log(log).open().next().expect("a segment").base;
        volume.engine.move_start(log, start);
        volume.pass(REST);
        let payload = assert_bounded(&mut volume, log);
        volume.pass(Duration::from_secs(40));
        assert_eq!(bytes_in(&mut volume, "pool/"), 0);
        write(&mut volume, log, 5);
        let mut volume = volume.restart_after_power_loss(2, 2);
        let log = open(&mut volume, LogConfig::default());
        assert_eq!(assert_bounded(&mut volume, log), payload + 5);
    }
}

#[test]
fn recovery_truncates_oversized_segments_and_survives_a_power_loss_at_any_step() {
    let mut volume = TestVolume::start_with(fresh_disk(1), 1, |config| config.pool_fill = 0);
    let log = open(&mut volume, LogConfig { segment_bytes_first: 2 * MIB, ..LogConfig::default() });
    // Keeps the engine from truncating them itself.
    volume
        .disk
        .sim()
        .choose_faults(|op| (op.kind == OpKind::SetLen).then_some(Fault::Error(DiskError::Denied)));
    for _ in 0..3 {
        volume.engine.roll(log);
        write(&mut volume, log, 100);
    }
    assert!(bytes_in(&mut volume, "shards/") >= 6 * MIB);
    let mut disk = volume.disk;
    disk.sim().choose_faults(|_| None);
    for steps in (1..).step_by(3) {
        disk.sim().crash(&mut SimRng::new(steps));
        if recover_some(&mut disk, 2, Some(steps)).is_some() {
            break;
        }
    }
    disk.sim().kill();
    let mut volume = TestVolume::start(disk, 2);
    let log = open(&mut volume, LogConfig::default());
    assert_eq!(assert_bounded(&mut volume, log), 300);
}

#[test]
fn a_refused_log_does_not_add_a_commit_file_at_each_restart() {
    let mut volume = TestVolume::empty(1);
    let log = open(&mut volume, LogConfig::default());
    write(&mut volume, log, 100);
    let mut disk = volume.disk;
    disk.sim().kill();
    disk.sim().choose_faults(|op| {
        let segment = op.path.is_some_and(|path| path.as_str().ends_with(".seg"));
        (segment && op.kind == OpKind::Open).then_some(Fault::Error(DiskError::Denied))
    });
    for _ in 0..3 {
        let mut volume = TestVolume::start(disk, 1);
        assert_eq!(volume.recovered.refused.len(), 1);
        volume.pass(Duration::from_secs(1));
        assert!(bytes_in(&mut volume, "slots/") < 9 * MIB);
        disk = volume.close();
    }
    disk.sim().choose_faults(|_| None);
    let mut volume = TestVolume::start(disk, 1);
    let log = open(&mut volume, LogConfig::default());
    assert_eq!(assert_bounded(&mut volume, log), 100, "the record was only in the first run's slot");
}

#[test]
fn a_disk_that_fails_every_write_is_not_filled_with_commit_slots() {
    let mut volume = TestVolume::empty(1);
    volume.disk.sim().choose_faults(|op| (op.kind == OpKind::Write).then_some(EIO));
    volume.pass(Duration::from_millis(200));
    assert!(volume.has_event(|event| matches!(event, Event::DiskTrouble { .. })));
    assert!(bytes_in(&mut volume, "slots/") < 33 * MIB);
    assert!(!volume.engine.has_space());
}

#[test]
fn idle_logs_are_swept_in_rotation_and_busy_ones_every_time() {
    let mut volume = TestVolume::empty(1);
    let logs: Vec<LogId> = (1..=1_024).map(|name| volume.create(key(name, 1), Fsync::OnCommit)).collect();
    let roll_after =
        |seconds| LogConfig { roll_after: Some(Duration::from_secs(seconds)), ..LogConfig::default() };
    let (busy, idle) = (&logs[..4], &logs[4..8]);
    for (logs, seconds) in [(busy, 2), (idle, 40)] {
        for log in logs {
            volume.engine.configure(*log, roll_after(seconds));
            write(&mut volume, *log, 10);
        }
    }
    let rolled = |volume: &TestVolume, logs: &[LogId]| {
        logs.iter().filter(|log| volume.log(**log).sealed().count() == 1).count()
    };
    volume.pass(Duration::from_millis(3_500));
    assert_eq!((rolled(&volume, busy), rolled(&volume, idle)), (4, 0));
    volume.pass(Duration::from_secs(42));
    assert_eq!(rolled(&volume, idle), 4);
}
