//! One file fails once or stalls for 30 s. Logs with no data in that file continue.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use felix_logstore::engine::{Event, LogId};
use felix_logstore::id::Fsync;
use felix_logstore::log::LogConfig;
use felix_runtime::sim::{Fault, OpKind, SimRng};

const STALL: Duration = Duration::from_secs(30);
/// The longest that another log may wait, on a disk whose operations complete within 50 ms.
const PATIENCE: Duration = Duration::from_secs(1);

/// Which operation of the bad log stalls, and that log's workload.
#[derive(Debug, Clone, Copy)]
struct Slow {
    kind: OpKind,
    /// Length of its batches.
    len: usize,
    policy: Fsync,
}

/// Publishes to the bad log whenever it accepts a batch, and to three others one batch at a time. Returns the longest
/// time that the others took to settle a batch, and how long the run continued after the stall began.
fn stand(slow: Slow) -> (Duration, Duration) {
    let mut volume = TestVolume::empty(7);
    let bad = volume.create(key(1, 1), slow.policy);
    let policies = [Fsync::OnCommit, slow.policy, Fsync::OnCommit];
    let others: Vec<LogId> =
        (2..5).zip(policies).map(|(name, policy)| volume.create(key(name, 1), policy)).collect();
    for log in std::iter::once(bad).chain(others.clone()) {
        volume.store(log, &[vec![1; 100]]);
    }
    let hits = Rc::new(Cell::new(0));
    let counted = hits.clone();
    volume.disk.sim().choose_faults(move |op| {
        let of_bad = |path: &felix_runtime::file::DiskPath| path.as_str().contains("01-0000000000000001/");
        let hit = op.kind == slow.kind && op.path.is_some_and(of_bad) && counted.get() == 0;
        counted.set(counted.get() + u32::from(hit));
        hit.then_some(Fault::Stall(STALL))
    });
    let mut rng = SimRng::new(3);
    let (mut longest, mut stood) = (Duration::ZERO, Duration::ZERO);
    let mut hit_at = None;
    let mut step = 0;
    while stood < STALL + Duration::from_secs(2) {
        let bytes = payload(&mut rng, slow.len);
        volume.try_publish(bad, &bytes);
        // The other logs use every write path: shared rounds, lone rounds and direct writes.
        let len = [3_000, 3_000, 20_000, 90_000][step % 4];
        let bytes = vec![step as u8; len];
        let before = volume.now();
        for log in &others {
            while !volume.try_publish(*log, &bytes) {
                volume.step();
                assert!(volume.now().saturating_since(before) < PATIENCE, "{slow:?}: {log:?} finds no room");
            }
        }
        for log in &others {
            while !volume.log(*log).is_settled() {
                volume.step();
                assert!(volume.now().saturating_since(before) < PATIENCE, "{slow:?}: {log:?} waits");
            }
        }
        longest = longest.max(volume.now().saturating_since(before));
        if hits.get() > 0 {
            let now = volume.now();
            stood = now.saturating_since(*hit_at.get_or_insert(now));
        }
        step += 1;
        let next = volume.now() + Duration::from_millis(12);
        volume.disk.sim().advance_to(next);
        volume.turn();
        volume.events.retain(|event| matches!(event, Event::Stopped { .. } | Event::DiskTrouble { .. }));
        assert!(volume.events.is_empty(), "{slow:?}: {:?}", volume.events);
        assert!(hits.get() > 0 || step < 20_000, "{slow:?}: no such operation was requested");
    }
    // The bad log resumes automatically.
    volume.store(bad, &[vec![9; 100]]);
    volume.read_log(bad).expect("readable");
    (longest, stood)
}

fn the_others_go_on(slow: Slow) {
    let (longest, stood) = stand(slow);
    println!("{slow:?}: the others waited {longest:?} at most while one file stood for {stood:?}");
}

#[test]
fn a_write_behind_the_commit_file_that_stands_for_30_s_holds_up_only_its_log() {
    the_others_go_on(Slow { kind: OpKind::Write, len: 400, policy: Fsync::OnCommit });
}

#[test]
fn a_direct_write_that_stands_for_30_s_holds_up_only_its_log() {
    the_others_go_on(Slow { kind: OpKind::Write, len: 100_000, policy: Fsync::OnCommit });
}

#[test]
fn a_sync_of_a_segment_that_stands_for_30_s_holds_up_only_its_log() {
    the_others_go_on(Slow { kind: OpKind::Sync, len: 400, policy: Fsync::OnCommit });
}

#[test]
fn a_flush_that_stands_for_30_s_holds_up_only_its_log() {
    the_others_go_on(Slow { kind: OpKind::Sync, len: 100_000, policy: Fsync::Periodic });
}

#[test]
fn a_segment_that_takes_30_s_to_make_holds_up_only_its_log() {
    the_others_go_on(Slow { kind: OpKind::Open, len: 30_000, policy: Fsync::OnCommit });
}

/// Runs with the `nth` operation of `kind` failing. Returns false if the run had no `nth` operation.
fn one_failed_sync(kind: OpKind, nth: u64) -> bool {
    let mut volume = TestVolume::empty(5);
    let policies = [Fsync::OnCommit, Fsync::Periodic, Fsync::OnCommit, Fsync::None];
    let logs: Vec<LogId> =
        (1..).zip(policies).map(|(name, policy)| volume.create(key(name, 1), policy)).collect();
    let count = Rc::new(Cell::new(0));
    let failed = Rc::new(Cell::new(None));
    let (counted, reported) = (count.clone(), failed.clone());
    volume.disk.sim().choose_faults(move |op| {
        if op.kind != kind {
            return None;
        }
        counted.set(counted.get() + 1);
        let hit = counted.get() == nth;
        if hit {
            reported.set(op.path.cloned());
        }
        hit.then_some(EIO)
    });
    let mut rng = SimRng::new(nth);
    for step in 0..400 {
        for log in &logs {
            let len = [300, 3_000, 70_000][(step + log.0 as usize) % 3];
            let bytes = payload(&mut rng, len);
            volume.try_publish(*log, &bytes);
        }
        volume.step();
        if step % 40 == 0 {
            volume.pass(Duration::from_millis(300));
        }
    }
    volume.pass(Duration::from_millis(600));
    let hit = failed.take();
    let stopped: Vec<LogId> = volume.stopped().into_iter().map(|(log, _)| log).collect();
    let Some(path) = hit else {
        assert!(stopped.is_empty());
        return false;
    };
    // Failed file creations are retried at the next space check.
    volume.pass(Duration::from_secs(3));
    for (log, policy) in logs.iter().zip(policies) {
        let in_log = path.as_str().contains(&key(u128::from(log.0), 1).to_string());
        let in_slot = path.as_str().starts_with("slots/") && policy != Fsync::OnCommit;
        let stops = stopped.contains(log);
        assert!(!stops || in_log || in_slot, "sync {nth} of {path} stopped {log:?} with {policy:?}");
        if !stops {
            volume.store(*log, &[vec![7; 100]]);
        }
    }
    let ends: Vec<u64> = logs.iter().map(|log| volume.log(*log).durable_end().0).collect();
    volume.disk.sim().choose_faults(|_| None);
    let mut volume = volume.restart_after_power_loss(nth, 2);
    assert!(volume.recovered.refused.is_empty(), "sync {nth} of {path}: {:?}", volume.recovered.refused);
    for (name, end) in (1..).zip(ends) {
        let log = volume.find(key(name, 1));
        let found = volume.log(log).settled_end().0;
        assert!(found >= end, "sync {nth} of {path}: log {name} ends at {found}, durable to {end}");
        volume.read_log(log).expect("readable");
    }
    true
}

/// Fails each operation of `kind`, one per run. Returns one more than the number of operations.
fn fail_each(kind: OpKind) -> u64 {
    let nth = (1..).find(|nth| !one_failed_sync(kind, *nth)).expect("a run ends");
    println!("{} of {kind:?} failed, one in each run", nth - 1);
    nth
}

#[test]
fn a_sync_that_fails_once_stops_only_what_it_was_to_cover() {
    let nth = fail_each(OpKind::Sync);
    assert!(nth > 20, "{nth}: there are more syncs in a run");
}

#[test]
fn a_directory_sync_that_fails_once_takes_no_name_that_is_relied_on() {
    let nth = fail_each(OpKind::SyncDir);
    assert!(nth > 10, "{nth}: there are more in a run");
}

/// A timeout in the past would make the core spin until the space check completes.
#[test]
fn an_engine_is_not_due_while_the_volume_does_not_say_how_much_space_it_has() {
    let mut volume = TestVolume::empty(9);
    volume.disk.sim().choose_faults(|op| (op.kind == OpKind::Space).then_some(Fault::Stall(STALL)));
    let until = volume.now() + Duration::from_secs(5);
    while volume.now() < until {
        volume.step();
        let now = volume.now();
        let due = volume.engine.next_timeout();
        assert!(due.is_none_or(|due| due > now), "due at {due:?}, it is {now}");
    }
}

/// An operation that never completes must not go unnoticed.
#[test]
fn overdue_operations_are_counted_and_reported_after_5_s_then_every_30_s() {
    let (mut volume, log) = TestVolume::with_log(11, Fsync::OnCommit);
    volume.store(log, &[vec![1; 100]]);
    volume.pass(Duration::from_secs(2));
    let (stall, counted) = (Duration::from_secs(70), Rc::new(Cell::new(0)));
    let writes = counted.clone();
    volume.disk.sim().choose_faults(move |op| {
        let hit = op.kind == OpKind::Write;
        writes.set(writes.get() + u64::from(hit));
        hit.then_some(Fault::Stall(stall))
    });
    let began = volume.now();
    volume.publish(log, &[vec![2; 100]]);
    let mut reported = Vec::new();
    while volume.now().saturating_since(began) < Duration::from_secs(69) {
        volume.step();
        let after = volume.now().saturating_since(began).as_secs();
        for event in volume.events.drain(..) {
            if let Event::Overdue { kind, count, oldest } = event {
                assert_eq!((kind, count, oldest.as_secs()), ("write", 1, after));
                reported.push(after);
            }
        }
        assert_eq!(volume.engine.gauges().overdue, usize::from(after >= 5));
    }
    assert_eq!(reported, [5, 35, 65]);
    assert_eq!((counted.get(), volume.engine.counts().overdue), (1, 1));
    volume.disk.sim().choose_faults(|_| None);
    volume.settle(log);
    volume.pass(Duration::from_secs(60));
    assert_eq!(volume.engine.gauges().overdue, 0);
    assert!(volume.events.iter().all(|event| !matches!(event, Event::Overdue { .. })));
}

#[test]
fn logs_that_wait_for_a_slow_disk_cost_nothing_per_turn() {
    // Small batches wait for the round in flight, and larger ones for a place among the direct writes.
    for (len, count) in [(100, 200), (70_000, 40)] {
        let mut volume = TestVolume::empty(1);
        let logs: Vec<LogId> = (1..=count).map(|name| volume.create(key(name, 1), Fsync::OnCommit)).collect();
        for log in &logs {
            volume
                .engine
                .configure(*log, LogConfig { segment_bytes_first: 256 << 10, ..log_config(Fsync::OnCommit) });
            volume.store(*log, &[vec![1; 100]]);
        }
        // No time passes, so nothing completes.
        let before = volume.engine.counts().routed;
        logs.iter().for_each(|log| assert!(volume.try_publish(*log, &vec![2; len])));
        let routed = volume.engine.counts().routed - before;
        assert!(routed <= 3 * count as u64, "{routed} looks at {count} logs");
        logs.iter().for_each(|log| volume.settle(*log));
    }
}
