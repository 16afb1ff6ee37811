//! Slots fail on a volume with no room for replacements. Writes are refused, and resume automatically.

use std::cell::Cell;
use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use felix_logstore::commit::slot::SlotHead;
use felix_logstore::engine::{Event, LogId};
use felix_logstore::id::Fsync;
use felix_logstore::log::ClaimError;
use felix_logstore::record::BatchKind;
use felix_runtime::file::{DiskError, DiskPath};
use felix_runtime::sim::{DiskImage, Fault, OpKind, SimRng};
use felix_wire::id::Offset;

/// Switches that inject disk faults.
#[derive(Clone, Default)]
struct Switches {
    /// Rounds of this slot fail. Slots are counted in the order in which their headers are written.
    failing: Rc<Cell<Option<usize>>>,
    /// Creating a slot file fails.
    full: Rc<Cell<bool>>,
    /// Syncs of segments stall for 2 s.
    slow: Rc<Cell<bool>>,
}

impl Switches {
    fn of(disk: &mut AnyDisk) -> Switches {
        let switches = Switches::default();
        let shared = switches.clone();
        let mut opened: Vec<DiskPath> = Vec::new();
        disk.sim().choose_faults(move |op| {
            let path = op.path?;
            let in_slots = path.as_str().starts_with("slots/") && !path.as_str().contains("recovered");
            if op.kind == OpKind::Write && in_slots {
                // The first write to each slot is its header.
                let Some(at) = opened.iter().position(|slot| slot == path) else {
                    opened.push(path.clone());
                    return None;
                };
                return (shared.failing.get() == Some(at)).then_some(EIO);
            }
            if shared.full.get() && in_slots && op.kind == OpKind::Presize {
                return Some(Fault::Error(DiskError::NoSpace));
            }
            let stalls = shared.slow.get() && !in_slots && op.kind == OpKind::Sync;
            stalls.then_some(Fault::Stall(Duration::from_secs(2)))
        });
        switches
    }
}

/// Eight logs with a record each, and the switches of their disk.
fn new_volume(seed: u64) -> (TestVolume, Vec<LogId>, Switches) {
    let mut disk = fresh_disk(seed);
    let switches = Switches::of(&mut disk);
    let mut volume = TestVolume::start(disk, 1);
    let logs: Vec<LogId> = (1..=8).map(|name| volume.create(key(name, 1), Fsync::OnCommit)).collect();
    for log in &logs {
        volume.store(*log, &[vec![1; 100]]);
    }
    (volume, logs, switches)
}

fn troubles(volume: &TestVolume, of: &str) -> usize {
    volume
        .events
        .iter()
        .filter(|event| matches!(event, Event::DiskTrouble { what, .. } if *what == of))
        .count()
}

fn rounds_failed(volume: &TestVolume) -> usize {
    troubles(volume, "a commit round")
}

/// Publishes small batches to two logs alternately, so that they go through slots, until `until` returns true.
fn fill(volume: &mut TestVolume, logs: [LogId; 2], mut until: impl FnMut(&TestVolume) -> bool) {
    let mut rng = SimRng::new(3);
    for step in 0..20_000 {
        if until(volume) {
            return;
        }
        let bytes = payload(&mut rng, 3_000);
        for log in logs {
            volume.try_publish(log, &bytes);
        }
        if step % 4 == 0 {
            volume.step();
        }
    }
    panic!("it never came to that");
}

/// Fails the open slot, whose index is `number`, in a round other than its first.
fn fail_open(volume: &mut TestVolume, switches: &Switches, number: usize, log: LogId) {
    let before = rounds_failed(volume);
    volume.pass(Duration::from_millis(500));
    switches.failing.set(Some(number));
    volume.publish(log, &[vec![1; 100]]);
    volume.run_until(|volume| rounds_failed(volume) > before);
    switches.failing.set(None);
    volume.pass(Duration::from_millis(500));
}

/// Publishes 600 batches to each of `logs`, and asserts that they settle in time.
fn write_on(volume: &mut TestVolume, logs: &[LogId]) {
    let until = volume.now() + Duration::from_secs(60);
    let mut left: Vec<LogId> = logs.iter().copied().cycle().take(600 * logs.len()).collect();
    while !left.is_empty() || logs.iter().any(|log| !volume.log(*log).is_settled()) {
        let taken = left.pop().is_some_and(|log| {
            let taken = volume.try_publish(log, &[2; 3_000]);
            left.extend((!taken).then_some(log));
            taken
        });
        if !taken {
            volume.step();
        }
        volume.events.retain(|event| matches!(event, Event::DiskTrouble { .. }));
        assert!(volume.now() < until, "it stands");
    }
}

/// Checks that everything below `end` survives a power loss.
fn check_after_power_loss(mut volume: TestVolume, name: u128, end: Offset) {
    volume.disk.sim().choose_faults(|_| None);
    let mut volume = volume.restart_after_power_loss(5, 2);
    assert!(volume.recovered.refused.is_empty(), "{:?}", volume.recovered.refused);
    let log = volume.find(key(name, 1));
    assert!(volume.log(log).settled_end() >= end);
    volume.read_log(log).expect("readable");
    volume.store(log, &[vec![1; 100]]);
}

#[test]
fn claims_are_refused_until_a_slot_can_be_created() {
    let (mut volume, logs, switches) = new_volume(1);
    switches.full.set(true);
    fail_open(&mut volume, &switches, 0, logs[0]);
    fail_open(&mut volume, &switches, 1, logs[1]);
    assert_eq!(volume.engine.gauges().slots_ready, 1, "one is left behind the open one");
    // The last slot fails in its first round, so the slot before it remains the only one with the logs' marks.
    switches.failing.set(Some(3));
    fill(&mut volume, [logs[2], logs[3]], |volume| rounds_failed(volume) == 3);
    switches.failing.set(None);
    volume.pass(Duration::from_secs(3));

    let good = logs[7];
    let before = volume.log(good).settled_end();
    let refused = volume.engine.claim(good, BatchKind::Data, NonZeroU32::MIN, 100);
    assert_eq!(refused.err(), Some(ClaimError::NoSpace));
    assert!(!volume.engine.has_space());
    // Claims are also refused at every step of a retry.
    for _ in 0..2_000 {
        volume.step();
        let refused = volume.engine.claim(good, BatchKind::Data, NonZeroU32::MIN, 100);
        assert_eq!(refused.err(), Some(ClaimError::NoSpace));
    }
    assert!(troubles(&volume, "creating a commit slot") > 6, "it is tried again and again");

    switches.full.set(false);
    volume.run_until(|volume| volume.engine.has_space());
    write_on(&mut volume, &logs[6..]);
    let end = volume.log(good).settled_end();
    assert_eq!(end.0, before.0 + 600);
    check_after_power_loss(volume, 8, end);
}

#[test]
fn a_slot_that_another_has_followed_is_used_again_also_when_the_open_one_fails_at_once() {
    let (mut volume, logs, switches) = new_volume(2);
    switches.full.set(true);
    fail_open(&mut volume, &switches, 0, logs[0]);
    // The next two are full and wait for their segments when the fourth fails in its first round.
    switches.slow.set(true);
    switches.failing.set(Some(3));
    fill(&mut volume, [logs[2], logs[3]], |volume| rounds_failed(volume) == 2);
    switches.failing.set(None);
    switches.slow.set(false);
    let good = logs[7];
    assert!(volume.engine.has_space(), "a slot comes back");
    write_on(&mut volume, &logs[6..]);
    assert!(switches.full.get(), "no other slot was made");
    let end = volume.log(good).settled_end();
    check_after_power_loss(volume, 8, end);
}

#[test]
fn a_claim_before_the_first_slot_exists_gets_a_room_event() {
    let mut disk = fresh_disk(3);
    disk.sim().choose_faults(|op| {
        let slow = op.kind == OpKind::Presize && op.path?.as_str().starts_with("slots/");
        slow.then_some(Fault::Stall(Duration::from_secs(1)))
    });
    let mut volume = TestVolume::start(disk, 1);
    let log = volume.create(key(1, 1), Fsync::OnCommit);
    let refused = volume.engine.claim(log, BatchKind::Data, NonZeroU32::MIN, 100);
    assert_eq!(refused.err(), Some(ClaimError::NoRoom));
    volume.wait_for(|event| matches!(event, Event::Room { log: notified } if *notified == log));
    assert!(volume.try_publish(log, &[1; 100]));
    volume.settle(log);
}

#[test]
fn writes_resume_although_failed_attempts_left_their_slot_files_behind() {
    let mut disk = fresh_disk(3);
    let recovered = recover(&mut disk, 1);
    disk.sim().choose_faults(|op| {
        let fails = matches!(op.kind, OpKind::Presize | OpKind::Unlink);
        fails.then_some(EIO)
    });
    let mut volume = TestVolume::over(disk, recovered, 1, |_| {});
    volume.pass(Duration::from_secs(5));
    assert!(!volume.engine.has_space());

    volume.disk.sim().choose_faults(|_| None);
    volume.pass(Duration::from_secs(5));
    assert!(volume.engine.has_space());
    let log = volume.create(key(1, 1), Fsync::OnCommit);
    write_on(&mut volume, &[log]);
    check_after_power_loss(volume, 1, Offset(600));
}

#[test]
fn a_volume_gets_slots_of_the_newest_version_only_when_an_engine_starts() {
    let newest_version = |image: DiskImage| {
        let heads = image.files().into_iter().map(|(path, _)| SlotHead::decode(&image.read(&path).unwrap()));
        heads.flatten().map(|head| head.version).max()
    };
    let mut disk = fresh_disk(1);
    let recovered = recover(&mut disk, 1);
    assert_eq!(newest_version(disk.sim().image()), Some(1));
    let mut volume = TestVolume::over(disk, recovered, 1, |_| {});
    volume.pass(Duration::from_secs(1));
    assert_eq!(newest_version(volume.disk.sim().image()), Some(3));
}
