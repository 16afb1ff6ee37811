//! Cuts that overlap other work on their log.

use std::time::Duration;

use felix_logstore::engine::Event;
use felix_logstore::id::Fsync;
use felix_logstore::log::LogConfig;
use felix_runtime::sim::{Fault, OpKind};
use felix_wire::id::{Generation, Offset};

use crate::support::*;

#[test]
fn a_cut_does_not_cancel_a_later_deletion() {
    let mut world = World::empty(1);
    let log = world.create(key(1, 1), Fsync::OnCommit);
    world.publish(log, &[vec![1]]);
    world.publish(log, &[vec![2]]);
    world.pass(Duration::from_secs(1));
    world.engine.cut(log, Offset(1));
    world.turn();
    world.engine.delete(log);
    world.run_until(|world| !world.engine.is_leaving(log));
    assert!(world.engine.log(log).is_none());
}

#[test]
fn dropping_a_segment_that_is_being_copied_to_does_not_stop_the_log() {
    let mut world = World::empty(1);
    let config = LogConfig { segment_bytes_first: 4 << 20, ..LogConfig::default() };
    let log = world.engine.create(key(1, 1), config).unwrap();
    assert!(world.engine.replicate(log));
    world.disk.sim().choose_faults(|op| {
        let to_segment = op.kind == OpKind::Write && op.path?.name().ends_with(".seg");
        to_segment.then_some(Fault::Stall(Duration::from_millis(900)))
    });
    // These fill one slot, which takes two writes to copy.
    for _ in 0..260 {
        world.publish(log, &[vec![1; 3_500]]);
        world.settle(log);
    }
    world.engine.reset(log, Offset(500), Generation(1));
    world.pass(Duration::from_secs(3));
    assert!(!world.events.iter().any(|event| matches!(event, Event::Stopped { .. })));
    assert_eq!(world.publish(log, &[vec![2]]), Offset(500));
}

#[test]
fn a_flush_that_is_due_during_a_cut_does_not_restore_the_old_end() {
    let mut world = World::empty(1);
    let other = world.create(key(2, 1), Fsync::None);
    world.publish(other, &[vec![1]]);
    let log = world.create(key(1, 1), Fsync::Periodic);
    world.publish(log, &[vec![1]]);
    world.pass(Duration::from_secs(5));
    world.publish(log, &[vec![2]]);
    world.settle(log);
    world.pass(Duration::from_millis(20));
    // This leaves the log durable but due for the next periodic flush, which has a slot to sync.
    world.publish(log, &[vec![3]]);
    world.settle(log);
    world.engine.make_durable(log);
    world.run_until(|world| world.engine.log(log).unwrap().durable_end() == Offset(3));
    world.publish(other, &[vec![2]]);
    world.settle(other);
    world.disk.sim().choose_faults(|op| match op.kind {
        OpKind::Write => Some(Fault::Stall(Duration::from_secs(2))),
        OpKind::Sync => Some(Fault::Stall(Duration::from_secs(4))),
        _ => None,
    });
    world.engine.cut(log, Offset(1));
    world.pass(Duration::from_secs(10));
    assert_eq!(world.engine.log(log).unwrap().durable_end(), Offset(1));
}
