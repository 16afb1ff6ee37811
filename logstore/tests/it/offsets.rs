//! Offsets and segments without records keep their place in the log.

use std::time::Duration;

use crate::support::*;
use felix_logstore::id::Fsync;
use felix_logstore::log::{Log, LogConfig};
use felix_runtime::sim::{Fault, OpKind, SimRng};
use felix_wire::id::Offset;

#[test]
fn a_skip_longer_than_one_batch_can_hold_is_kept() {
    // The last case needs more skip batches than fit in the first segment.
    for (policy, next) in
        [(Fsync::OnCommit, 1 << 32), (Fsync::Periodic, (3 << 32) + 7), (Fsync::None, 1 << 42)]
    {
        let mut volume = TestVolume::empty(1);
        volume.create(key(1, 1), policy);
        let mut disk = volume.close();
        let mut recovered = recover(&mut disk, 1);
        let mut state = recovered.logs.remove(0);
        state.next = Offset(next);
        let mut volume = TestVolume::over(disk, recovered, 1, |_| {});
        let log = volume.engine.adopt(Log::from_state(state, log_config(policy))).expect("room for the log");
        assert_eq!(volume.publish(log, &[b"after".to_vec()]), Offset(next));
        let mut volume = TestVolume::start(volume.close(), 1);
        let records = volume.read_log(volume.find(key(1, 1))).expect("readable");
        let records: Vec<_> = records.into_iter().filter(|(_, payload)| payload.is_some()).collect();
        assert_eq!(records, [(next, Some(b"after".to_vec()))]);
    }
}

#[test]
fn skipped_offsets_are_known_after_a_restart_without_reading_the_log() {
    // The segment after the skip is small, or so large that its size does not give the skip away.
    for (next, payload_bytes) in [(1 << 32, 10), (100_000, 2 << 20)] {
        let (mut volume, log) = TestVolume::with_log(1, Fsync::Periodic);
        volume.publish(log, &[b"before".to_vec()]);
        let mut disk = volume.close();
        let mut recovered = recover(&mut disk, 1);
        let mut state = recovered.logs.remove(0);
        state.next = Offset(next);
        let mut volume = TestVolume::over(disk, recovered, 1, |_| {});
        let config = LogConfig {
            segment_bytes_first: 4 << 20,
            segment_bytes_max: 4 << 20,
            ..log_config(Fsync::Periodic)
        };
        let log = volume.engine.adopt(Log::from_state(state, config)).expect("room for the log");
        volume.publish(log, &[vec![1; payload_bytes]]);
        let all = Offset(0)..Offset(next + 1);
        assert_eq!(volume.log(log).holes().count_records(all.clone()), 2);
        let holes = recover(&mut volume.close(), 1).logs.remove(0).holes;
        assert_eq!((holes.count_records(all), holes.records_end(Offset(next))), (2, Offset(1)));
    }
}

#[test]
fn a_spare_that_a_large_batch_passes_over_does_not_break_recovery() {
    let (mut volume, log) = TestVolume::with_log(1, Fsync::None);
    volume.publish(log, &[vec![1; 40_000]]);
    volume.pass(Duration::from_millis(10));
    // The slow sync keeps the first segment open while the batch finds the spare too small.
    let stall = Fault::Stall(Duration::from_millis(200));
    volume.disk.sim().choose_faults(move |op| (op.kind == OpKind::Sync).then_some(stall));
    volume.engine.roll(log);
    volume.publish(log, &[vec![2; 300_000]]);
    let mut disk = volume.close();
    disk.sim().crash(&mut SimRng::new(1));
    let mut volume = TestVolume::start(disk, 2);
    assert_eq!(volume.recovered.refused, []);
    let log = volume.find(key(1, 1));
    assert_eq!(volume.read_log(log).expect("readable").len(), 2);
}

#[test]
fn offsets_are_skipped_if_the_page_cache_cannot_be_written_back_after_a_kill() {
    for fails in [false, true] {
        let mut volume = TestVolume::start_with(fresh_disk(1), 1, |config| config.buffered = true);
        let log = volume.create(key(1, 1), Fsync::Periodic);
        volume.store(log, &[b"acked".to_vec()]);
        let mut disk = volume.disk;
        disk.sim().kill();
        let mut failures = usize::from(fails);
        disk.sim().choose_faults(move |op| {
            let fail = op.kind == OpKind::Sync && std::mem::take(&mut failures) > 0;
            fail.then_some(EIO)
        });
        let state = recover(&mut disk, 1).logs.remove(0);
        assert_eq!((state.end, state.next > state.end), (Offset(1), fails));
    }
}
