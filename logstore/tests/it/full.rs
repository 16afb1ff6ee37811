//! Startup on a completely full volume: operations that need no space work, and the rest resume once there is space.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::support::*;
use felix_logstore::engine::Event;
use felix_logstore::id::Fsync;
use felix_logstore::log::ClaimError;
use felix_logstore::record::BatchKind;
use felix_runtime::sim::SimRng;
use felix_wire::id::Offset;

/// Bytes of all files.
fn used(volume: &mut TestVolume) -> u64 {
    volume.disk.sim().image().files().iter().map(|(_, len)| *len).sum()
}

/// A killed process's volume: three logs of several segments, one deleted, files in the pool, rounds in slots.
fn left_behind(seed: u64) -> (TestVolume, Vec<Records>) {
    let mut volume = TestVolume::empty(seed);
    let mut rng = SimRng::new(seed);
    let logs: Vec<_> = (1..=3).map(|name| volume.create(key(name, 1), Fsync::OnCommit)).collect();
    let gone = volume.create(key(9, 1), Fsync::OnCommit);
    for round in 0..40 + rng.below(40) {
        for log in logs.iter().chain([&gone]) {
            let len = [200, 3_000, 60_000][round as usize % 3];
            volume.publish(*log, &[payload(&mut rng, len)]);
        }
    }
    for log in &logs {
        volume.settle(*log);
    }
    volume.engine.delete(gone);
    if rng.below(2) == 0 {
        volume.pass(Duration::from_millis(rng.below(300)));
    }
    let records = logs.iter().map(|log| volume.read_log(*log).expect("readable")).collect();
    volume.disk.sim().kill();
    (volume, records)
}

#[test]
fn a_volume_without_a_free_byte_is_read_deleted_from_and_written_again_when_there_is_space() {
    for seed in 0..20 {
        let (mut volume, records) = left_behind(seed);
        let bytes = used(&mut volume);
        volume.disk.sim().set_volume_bytes(VOLUME, bytes);
        let mut volume = TestVolume::start_with(volume.disk, 1, |config| {
            config.space_low_bytes = 8 << 20;
            config.space_high_bytes = 16 << 20;
            config.space_every = Duration::from_millis(50);
        });
        assert!(volume.recovered.refused.is_empty(), "seed {seed}: {:?}", volume.recovered.refused);
        volume.wait_for(|event| matches!(event, Event::Space { .. }));
        let logs: Vec<_> = (1..=3).map(|name| volume.find(key(name, 1))).collect();
        for (log, records) in logs.iter().zip(&records) {
            assert_eq!(volume.read_log(*log).expect("readable"), *records, "seed {seed}");
            let claim = volume.engine.claim(*log, BatchKind::Data, NonZeroU32::MIN, 10);
            assert_eq!(claim.err(), Some(ClaimError::NoSpace), "seed {seed}");
        }
        assert!(!volume.engine.has_space());
        let start = Offset(records[1].len() as u64 / 2);
        volume.engine.move_start(logs[1], start);
        volume.wait_for(|event| matches!(event, Event::StartMoved { .. }));
        volume.engine.delete(logs[2]);
        volume.wait_for(|event| matches!(event, Event::Deleted { .. }));
        volume.disk.sim().set_volume_bytes(VOLUME, 64 << 20);
        volume.run_until(|volume| volume.engine.has_space());
        for (log, records) in logs.iter().zip(&records).take(2) {
            assert_eq!(volume.publish(*log, &[vec![7; 100]]), Offset(records.len() as u64), "seed {seed}");
            volume.settle(*log);
        }
        // The changes survive another kill.
        let mut volume = volume.restart_after_kill();
        let log = volume.find(key(2, 1));
        let mut due: Records =
            records[1].range(start.0..).map(|(at, record)| (*at, record.clone())).collect();
        due.insert(records[1].len() as u64, Some(vec![7; 100]));
        assert_eq!(volume.log(log).start(), start, "seed {seed}");
        assert_eq!(volume.read_log(log).expect("readable"), due, "seed {seed}");
        assert!(volume.engine.find(key(3, 1)).is_none() && volume.engine.find(key(9, 1)).is_none());
    }
}
