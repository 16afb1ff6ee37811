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
    let (mut volume, log) = TestVolume::with_log(1, Fsync::OnCommit);
    volume.publish(log, &[vec![1]]);
    volume.publish(log, &[vec![2]]);
    volume.pass(Duration::from_secs(1));
    volume.engine.cut(log, Offset(1));
    volume.turn();
    volume.engine.delete(log);
    volume.run_until(|volume| !volume.engine.is_leaving(log));
    assert!(volume.engine.log(log).is_none());
}

#[test]
fn dropping_a_segment_that_is_being_copied_to_does_not_stop_the_log() {
    let mut volume = TestVolume::empty(1);
    let config = LogConfig { segment_bytes_first: 4 << 20, ..LogConfig::default() };
    let log = volume.engine.create(key(1, 1), config).unwrap();
    assert!(volume.engine.replicate(log));
    volume.disk.sim().choose_faults(|op| {
        let to_segment = op.kind == OpKind::Write && op.path?.name().ends_with(".seg");
        to_segment.then_some(Fault::Stall(Duration::from_millis(900)))
    });
    // These fill one slot, which takes two writes to copy.
    for _ in 0..260 {
        volume.store(log, &[vec![1; 3_500]]);
    }
    volume.engine.reset(log, Offset(500), Generation(1));
    volume.pass(Duration::from_secs(3));
    assert!(!volume.has_event(|event| matches!(event, Event::Stopped { .. })));
    assert_eq!(volume.publish(log, &[vec![2]]), Offset(500));
}

#[test]
fn a_flush_that_is_due_during_a_cut_does_not_restore_the_old_end() {
    let mut volume = TestVolume::empty(1);
    let other = volume.create(key(2, 1), Fsync::None);
    volume.publish(other, &[vec![1]]);
    let log = volume.create(key(1, 1), Fsync::Periodic);
    volume.publish(log, &[vec![1]]);
    volume.pass(Duration::from_secs(5));
    volume.store(log, &[vec![2]]);
    volume.pass(Duration::from_millis(20));
    // This leaves the log durable but due for the next periodic flush, which has a slot to sync.
    volume.store(log, &[vec![3]]);
    volume.engine.make_durable(log);
    volume.run_until(|volume| volume.log(log).durable_end() == Offset(3));
    volume.store(other, &[vec![2]]);
    volume.disk.sim().choose_faults(|op| match op.kind {
        OpKind::Write => Some(Fault::Stall(Duration::from_secs(2))),
        OpKind::Sync => Some(Fault::Stall(Duration::from_secs(4))),
        _ => None,
    });
    volume.engine.cut(log, Offset(1));
    volume.pass(Duration::from_secs(10));
    assert_eq!(volume.log(log).durable_end(), Offset(1));
}
