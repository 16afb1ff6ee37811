//! Which logs a disk failure stops, and which continue.

use std::cell::Cell;
use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use felix_logstore::engine::{Event, LogId};
use felix_logstore::id::Fsync;
use felix_logstore::log::{ClaimError, StopReason};
use felix_logstore::record::BatchKind;
use felix_runtime::sim::{DiskFaults, Fault, OpKind, SimRng};
use felix_wire::id::Offset;

/// Gives `fault` to operations of `kind` on paths that contain `part`, while the returned switch is on. It starts on.
fn fault_when(volume: &mut TestVolume, kind: OpKind, part: &'static str, fault: Fault) -> Rc<Cell<bool>> {
    let on = Rc::new(Cell::new(true));
    let switch = on.clone();
    volume.disk.sim().choose_faults(move |op| {
        let hit = op.kind == kind && op.path.is_some_and(|path| path.as_str().contains(part));
        (hit && switch.get()).then_some(fault)
    });
    on
}

fn restart(mut volume: TestVolume) -> TestVolume {
    volume.disk.sim().choose_faults(|_| None);
    volume.restart_after_power_loss(9, 1)
}

#[test]
fn a_failed_write_to_a_segment_stops_its_log_and_no_other() {
    let mut volume = TestVolume::empty(1);
    let (bad, good) = (volume.create(key(1, 1), Fsync::OnCommit), volume.create(key(2, 1), Fsync::OnCommit));
    for log in [bad, good] {
        volume.store(log, &[vec![1; 100_000]]);
    }
    let on = fault_when(&mut volume, OpKind::Write, "0000000000000001-0000000000000001/", EIO);
    volume.publish(bad, &[vec![2; 100_000]]);
    volume.store(good, &[vec![2; 100_000]]);
    volume.run_until(|volume| !volume.stopped().is_empty());
    assert_eq!(volume.stopped(), [(bad, StopReason::SegmentFailed)]);
    on.set(false);
    let refused = volume.engine.claim(bad, BatchKind::Data, NonZeroU32::MIN, 1);
    assert_eq!(
        refused.err(),
        Some(ClaimError::Stopped(StopReason::SegmentFailed)),
        "also when the disk is well again"
    );
    volume.store(good, &[vec![3; 10]]);

    let mut volume = restart(volume);
    let bad = volume.find(key(1, 1));
    assert_eq!(volume.read_log(bad).expect("readable").get(&0), Some(&Some(vec![1; 100_000])));
    volume.store(bad, &[vec![4]]);
}

#[test]
fn a_failed_round_stops_exactly_the_logs_in_it_and_the_core_goes_on_in_another_slot() {
    let mut volume = TestVolume::empty(2);
    let logs: Vec<_> = (0..4).map(|name| volume.create(key(name, 1), Fsync::OnCommit)).collect();
    for log in &logs {
        volume.publish(*log, &[vec![1; 300]]);
    }
    for log in &logs {
        volume.settle(*log);
    }
    volume.pass(Duration::from_millis(300));
    let on = fault_when(&mut volume, OpKind::Write, "slots/", EIO);
    volume.publish(logs[0], &[vec![2; 300]]);
    volume.publish(logs[1], &[vec![2; 300]]);
    volume.run_until(|volume| !volume.stopped().is_empty());
    on.set(false);
    volume.pass(Duration::from_millis(100));
    let stops = volume.stopped();
    assert!(
        stops.iter().all(|(log, reason)| *reason == StopReason::RoundFailed && logs[..2].contains(log)),
        "{stops:?}"
    );
    for log in &logs[2..] {
        for _ in 0..20 {
            volume.publish(*log, &[vec![3; 300]]);
        }
        volume.settle(*log);
        assert_eq!(volume.log(*log).settled_end(), Offset(21));
    }
    let mut volume = restart(volume);
    assert!(volume.recovered.refused.is_empty(), "{:?}", volume.recovered.refused);
    for (name, least) in [(0, 1), (1, 1), (2, 21), (3, 21)] {
        let log = volume.find(key(name, 1));
        let records = volume.read_log(log).expect("readable");
        assert!(records.len() >= least, "log {name}: {}", records.len());
        assert_eq!(records.get(&0), Some(&Some(vec![1; 300])));
    }
}

#[test]
fn pieces_that_cannot_be_spilled_pin_their_slot_and_the_others_go_on() {
    let mut volume = TestVolume::empty(3);
    let (bad, good) = (volume.create(key(1, 1), Fsync::OnCommit), volume.create(key(2, 1), Fsync::OnCommit));
    fault_when(&mut volume, OpKind::Sync, "0000000000000001-0000000000000001/", EIO);
    let mut written = 0;
    let mut rng = SimRng::new(1);
    while volume.stopped().is_empty() {
        // The log may stop while it waits for room.
        while volume.stopped().is_empty() && !volume.try_publish(bad, &payload(&mut rng, 3_000)) {
            volume.step();
        }
        volume.publish(good, &[payload(&mut rng, 3_000)]);
        written += 1;
        if written % 8 == 0 {
            volume.step();
        }
        assert!(written < 10_000, "a slot is closed some time");
    }
    assert_eq!(volume.stopped(), [(bad, StopReason::SegmentFailed)]);
    let settled = volume.log(bad).settled_end();
    for _ in 0..2_000 {
        volume.publish(good, &[payload(&mut rng, 3_000)]);
    }
    volume.settle(good);
    let end = volume.log(good).settled_end();
    let mut volume = restart(volume);
    for (name, end) in [(1, settled), (2, end)] {
        let log = volume.find(key(name, 1));
        assert!(volume.log(log).settled_end() >= end);
        volume.read_log(log).expect("readable");
    }
}

/// Two slots hold records for one segment, and both have been copied to it. The sync for the second slot fails. The
/// sync for the first slot, delayed by a slow log, then succeeds, but proves nothing about the data that the failed
/// sync covered.
#[test]
fn a_slot_stays_when_a_sync_of_a_segment_failed_though_a_later_one_did_not() {
    let mut rng = SimRng::new(12);
    let mut volume = TestVolume::empty(12);
    let [bad, slow, good] = [1, 2, 3].map(|name| volume.create(key(name, 1), Fsync::OnCommit));
    for log in [bad, slow, good] {
        volume.store(log, &[vec![0; 100]]);
    }
    let fails = Rc::new(Cell::new(1));
    let (left, slows) = (fails.clone(), Rc::new(Cell::new(true)));
    let slow_now = slows.clone();
    volume.disk.sim().choose_faults(move |op| {
        let of = |part| op.path.is_some_and(|path| path.as_str().contains(part));
        if op.kind == OpKind::Write && of("0000000000000002-0000000000000001/") && slow_now.get() {
            return Some(Fault::Stall(Duration::from_secs(5)));
        }
        let fails = op.kind == OpKind::Sync && of("0000000000000001-0000000000000001/") && left.get() > 0;
        fails.then(|| left.set(left.get() - 1)).map(|()| EIO)
    });
    for slot in 0..2 {
        // Both logs in one round; the slow one only in the first slot.
        for _ in 0..10 {
            volume.publish(bad, &[payload(&mut rng, 300)]);
            if slot == 0 {
                volume.publish(slow, &[payload(&mut rng, 300)]);
            }
            volume.publish(good, &[payload(&mut rng, 300)]);
            volume.settle(bad);
        }
        for _ in 0..400 {
            volume.store(good, &[payload(&mut rng, 3_000)]);
        }
    }
    volume.run_until(|volume| !volume.stopped().is_empty());
    assert_eq!((volume.stopped(), fails.get()), (vec![(bad, StopReason::SegmentFailed)], 0));
    let settled = volume.log(bad).settled_end();
    assert_eq!(settled, Offset(21), "all of it was acknowledged");
    slows.set(false);
    volume.pass(Duration::from_secs(6));
    // This recycles every slot that can be reused.
    for _ in 0..4_000 {
        volume.store(good, &[payload(&mut rng, 3_000)]);
    }
    let mut volume = restart(volume);
    assert!(volume.recovered.refused.is_empty(), "{:?}", volume.recovered.refused);
    let bad = volume.find(key(1, 1));
    assert!(volume.log(bad).settled_end() >= settled);
    assert_eq!(volume.read_log(bad).expect("readable").len(), 21);
}

#[test]
fn a_nearly_full_volume_refuses_writes_and_takes_them_again_by_itself() {
    let (mut volume, log) = TestVolume::with_log(4, Fsync::OnCommit);
    volume.store(log, &[vec![1; 100]]);
    volume.disk.sim().set_volume_bytes(VOLUME, 4 << 20);
    volume.wait_for(|event| matches!(event, Event::Space { writes: false }));
    let refused = volume.engine.claim(log, BatchKind::Data, NonZeroU32::MIN, 1);
    assert_eq!(refused.err(), Some(ClaimError::NoSpace));
    assert_eq!(volume.read_log(log).expect("reads go on").len(), 1);
    volume.engine.move_start(log, Offset(1));
    volume.wait_for(|event| matches!(event, Event::StartMoved { .. }));
    volume.disk.sim().set_volume_bytes(VOLUME, VOLUME_BYTES);
    volume.wait_for(|event| matches!(event, Event::Space { writes: true }));
    volume.store(log, &[vec![2; 100]]);
    assert!(volume.stopped().is_empty());
}

#[test]
fn a_volume_that_is_full_at_once_loses_nothing_that_was_claimed() {
    let (mut volume, log) = TestVolume::with_log(5, Fsync::OnCommit);
    let mut taken = 0;
    let mut rng = SimRng::new(5);
    volume.disk.sim().set_volume_bytes(VOLUME, 6 << 20);
    for _ in 0..20_000 {
        match volume.engine.claim(log, BatchKind::Data, NonZeroU32::MIN, 5_000) {
            Ok(claim) => {
                let bytes = payload(&mut rng, 5_000);
                volume
                    .engine
                    .append(log, claim, meta(1), std::iter::once((1, bytes.as_slice())))
                    .expect("there");
                taken += 1;
                volume.turn();
            }
            Err(ClaimError::NoRoom) => volume.step(),
            Err(ClaimError::NoSpace) => break,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(taken > 10, "{taken}");
    volume.settle(log);
    assert!(volume.stopped().is_empty(), "disk full never meets acknowledged bytes");
    assert_eq!(volume.log(log).settled_end(), Offset(taken));
    let mut volume = restart(volume);
    let log = volume.find(key(1, 1));
    assert_eq!(volume.read_log(log).expect("readable").len() as u64, taken);
}

#[test]
fn claims_wait_while_memory_is_full_and_go_on_when_it_is_not() {
    let mut volume = TestVolume::start_with(fresh_disk(6), 1, |config| config.memory_bytes_max = 32 << 20);
    let log = volume.create(key(1, 1), Fsync::OnCommit);
    let stall = fault_when(&mut volume, OpKind::Write, "shards/", Fault::Stall(Duration::from_secs(30)));
    let mut refused = 0;
    for _ in 0..400 {
        if let Err(error) = try_append(&mut volume.engine, log, &[vec![1; 200_000]]) {
            assert_eq!(error, ClaimError::NoRoom);
            refused += 1;
        }
        volume.turn();
        assert!(volume.engine.memory_bytes() <= 32 << 20);
    }
    assert!(refused > 0);
    stall.set(false);
    volume.events.clear();
    volume.wait_for(|event| matches!(event, Event::Room { .. }));
    volume.store(log, &[vec![2; 200_000]]);
}

/// Settled records survive random errors of every kind on three logs, followed by a power loss.
#[test]
fn no_error_of_the_disk_loses_what_was_settled() {
    for seed in 0..40 {
        let mut volume = TestVolume::empty(seed);
        let keys = [key(1, 1), key(2, 1), key(3, 1)];
        let logs: Vec<_> = keys.iter().map(|key| volume.create(*key, Fsync::OnCommit)).collect();
        let ppm = 3_000;
        let errors =
            DiskFaults { write_error_ppm: ppm, sync_error_ppm: ppm, other_error_ppm: ppm, ..faults() };
        volume.disk.sim().set_faults(errors);
        let mut rng = SimRng::new(seed);
        let mut bytes = vec![Vec::new(); 3];
        for _ in 0..600 {
            let pick = rng.below(3) as usize;
            let len = [50, 2_000, 90_000][rng.below(3) as usize];
            if let Ok(claim) = volume.engine.claim(logs[pick], BatchKind::Data, NonZeroU32::MIN, len) {
                let payload = payload(&mut rng, len);
                let records = std::iter::once((1, payload.as_slice()));
                volume.engine.append(logs[pick], claim, meta(1), records).expect("there");
                bytes[pick].push(payload.clone());
            }
            volume.step();
        }
        let settled: Vec<u64> = logs.iter().map(|log| volume.log(*log).settled_end().0).collect();
        volume.disk.sim().set_faults(faults());
        let mut volume = restart(volume);
        assert!(volume.recovered.refused.is_empty(), "seed {seed}: {:?}", volume.recovered.refused);
        for (at, key) in keys.iter().enumerate() {
            let log = volume.find(*key);
            let records = volume.read_log(log).expect("readable");
            assert!(records.len() as u64 >= settled[at], "seed {seed}: {} of {}", records.len(), settled[at]);
            for (offset, record) in records {
                assert!(record.as_ref() == Some(&bytes[at][offset as usize]), "seed {seed} offset {offset}");
            }
        }
    }
}

/// Kills the process and starts another, which adopts the recovered logs. Then cuts the power and starts a third.
fn restart_and_lose_power(mut volume: TestVolume, seed: u64) -> TestVolume {
    volume.disk.sim().choose_faults(|_| None);
    let mut volume = volume.restart_after_kill();
    assert!(volume.recovered.refused.is_empty(), "seed {seed}: {:?}", volume.recovered.refused);
    volume.pass(Duration::from_millis(10));
    volume.restart_after_power_loss(seed, 2)
}

/// After a failed write, the header is readable for about half of the seeds, and durable for fewer.
#[test]
fn a_head_whose_write_failed_is_made_durable_before_it_is_relied_on() {
    for seed in 0..32 {
        let (mut volume, log) = TestVolume::with_log(seed, Fsync::OnCommit);
        volume.store(log, &[vec![1; 100]]);
        fault_when(&mut volume, OpKind::Write, "0000000000000002.seg", EIO);
        for _ in 0..3_000 {
            if !volume.stopped().is_empty() {
                break;
            }
            if !volume.try_publish(log, &[2; 3_000]) {
                volume.step();
            }
        }
        assert_eq!(volume.stopped(), [(log, StopReason::SegmentFailed)], "seed {seed}");
        let settled = volume.log(log).settled_end();
        let mut volume = restart_and_lose_power(volume, seed);
        assert!(volume.recovered.refused.is_empty(), "seed {seed}: {:?}", volume.recovered.refused);
        let log = volume.find(key(1, 1));
        assert!(volume.read_log(log).expect("readable").len() as u64 >= settled.0, "seed {seed}");
    }
}

/// Data that one recovery finds survives the next, even if the sync that should have stored it failed.
#[test]
fn bytes_whose_sync_failed_are_made_durable_before_they_are_relied_on() {
    let mut found_some = 0;
    for seed in 0..32 {
        let (mut volume, log) = TestVolume::with_log(seed, Fsync::Periodic);
        volume.store(log, &[vec![1; 90_000]]);
        volume.pass(Duration::from_secs(2));
        fault_when(&mut volume, OpKind::Sync, "0000000000000001-0000000000000001/", EIO);
        while volume.stopped().is_empty() {
            volume.try_publish(log, &[2; 90_000]);
            volume.step();
        }
        volume.disk.sim().choose_faults(|_| None);
        let volume = volume.restart_after_kill();
        let log = volume.find(key(1, 1));
        let end = volume.log(log).settled_end();
        found_some += u64::from(end > Offset(1));
        let mut volume = restart_and_lose_power(volume, seed);
        assert!(volume.recovered.refused.is_empty(), "seed {seed}: {:?}", volume.recovered.refused);
        let log = volume.find(key(1, 1));
        // Skipped offsets follow the records, because the failed sync might have lost some.
        let records = volume.read_log(log).expect("readable");
        let offsets = records.iter().filter(|(_, payload)| payload.is_some()).map(|(offset, _)| *offset);
        assert!(offsets.eq(0..end.0), "seed {seed}");
    }
    assert!(found_some > 0, "a recovery finds what was not durable");
}

/// The directory's sync fails, and so does its removal.
#[test]
fn the_directory_of_a_log_is_durable_before_it_is_relied_on_also_after_a_failed_sync() {
    for seed in 0..32 {
        for killed in [false, true] {
            let mut volume = TestVolume::empty(seed);
            let on = Rc::new(Cell::new(true));
            let switch = on.clone();
            let failed = Cell::new(false);
            volume.disk.sim().choose_faults(move |op| {
                let here = switch.get() && op.path.is_some_and(|path| path.as_str().starts_with("shards"));
                failed.set(failed.get() || (here && op.kind == OpKind::SyncDir));
                let fails = matches!(op.kind, OpKind::SyncDir | OpKind::RemoveDir);
                (here && fails && failed.get()).then_some(EIO)
            });
            volume.engine.create(key(1, 1), log_config(Fsync::OnCommit)).expect("a new key");
            volume.wait_for(|event| matches!(event, Event::CreateFailed { .. }));
            on.set(false);
            // The same failed sync lost the names of slots, so wait until they are recreated.
            volume.pass(Duration::from_secs(3));
            if killed {
                volume = volume.restart_after_kill();
            }
            let log =
                volume.engine.find(key(1, 1)).unwrap_or_else(|| volume.create(key(1, 1), Fsync::OnCommit));
            volume.store(log, &[vec![1; 100]]);
            let mut volume = volume.restart_after_power_loss(seed, 2);
            assert!(volume.recovered.refused.is_empty(), "seed {seed}: {:?}", volume.recovered.refused);
            let log = volume.find(key(1, 1));
            assert_eq!(volume.read_log(log).expect("readable").len(), 1, "seed {seed}");
        }
    }
}

/// A log with one settled, unsynced record at offset 0, on a drive that fails every write and sync from now on.
fn unsynced_on_a_failing_drive(record_bytes: usize) -> (TestVolume, LogId) {
    let (mut volume, log) = TestVolume::with_log(1, Fsync::None);
    volume.store(log, &[vec![1; record_bytes]]);
    volume.disk.sim().choose_faults(|op| matches!(op.kind, OpKind::Write | OpKind::Sync).then_some(EIO));
    (volume, log)
}

/// Restarts without a reboot, twice. Only the first start may skip offsets.
fn assert_lost_offset_is_skipped(mut disk: AnyDisk) {
    disk.sim().kill();
    disk.sim().choose_faults(|_| None);
    disk.sim().drop_failed_writes();
    let mut volume = TestVolume::start(disk, 1);
    let log = volume.find(key(1, 1));
    let offset = volume.publish(log, &[vec![2]]);
    volume.settle(log);
    assert_eq!(volume.read_log(log).expect("readable").get(&0), Some(&None), "offset 0 is a hole");
    volume.disk.sim().kill();
    assert_eq!(recover(&mut volume.disk, 1).logs[0].next, Offset(offset.0 + 1));
}

#[test]
fn offsets_that_a_failed_sync_lost_are_not_reused() {
    for record_bytes in [10, 100_000] {
        let (mut volume, log) = unsynced_on_a_failing_drive(record_bytes);
        volume.engine.make_durable(log);
        volume.pass(Duration::from_secs(1));
        assert_lost_offset_is_skipped(volume.disk);
    }
}

#[test]
fn a_failed_sync_is_remembered_although_its_recovery_fails() {
    for record_bytes in [10, 100_000] {
        let (mut volume, _) = unsynced_on_a_failing_drive(record_bytes);
        volume.disk.sim().kill();
        assert!(recover_some(&mut volume.disk, 1, None).expect("it ends").is_err());
        assert_lost_offset_is_skipped(volume.disk);
    }
}

#[test]
fn a_slot_whose_sync_fails_after_it_was_freed_is_set_aside() {
    let (mut volume, log) = TestVolume::with_log(1, Fsync::OnCommit);
    let unsynced = volume.create(key(2, 1), Fsync::None);
    volume.store(unsynced, &[vec![1]]);
    let fill_slot = |volume: &mut TestVolume| {
        for _ in 0..260 {
            volume.store(log, &[vec![1]]);
        }
        volume.pass(Duration::from_secs(1));
    };
    fill_slot(&mut volume);
    let on = fault_when(&mut volume, OpKind::Sync, ".slot", EIO);
    volume.engine.make_durable(unsynced);
    volume.turn();
    on.set(false);
    volume.pass(Duration::from_secs(1));
    assert_eq!(volume.engine.gauges().slots_aside, 1);
    (0..4).for_each(|_| fill_slot(&mut volume));
}
