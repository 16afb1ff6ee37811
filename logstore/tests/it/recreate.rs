//! Deletes and recreates a stream under the same name while other logs write. No record of an earlier incarnation may
//! appear.

use crate::support::*;
use felix_logstore::engine::{Event, LogId};
use felix_logstore::id::Fsync;
use felix_runtime::sim::SimRng;
use felix_wire::id::Offset;

const INCARNATIONS: u64 = 100;
/// One in this many incarnations ends with a power loss.
const CRASH_EVERY: u64 = 7;

/// Logs that are written continuously, and their settled ends.
struct Others {
    logs: Vec<(u128, LogId)>,
    written: Vec<Vec<Vec<u8>>>,
    settled: Vec<u64>,
}

impl Others {
    fn new(volume: &mut TestVolume) -> Others {
        let logs: Vec<_> =
            (10..13).map(|name| (name, volume.create(key(name, 1), Fsync::OnCommit))).collect();
        let count = logs.len();
        Others { logs, written: vec![Vec::new(); count], settled: vec![0; count] }
    }

    /// Publishes one batch to a random log, without waiting.
    fn write(&mut self, volume: &mut TestVolume, rng: &mut SimRng) {
        let pick = rng.below(self.logs.len() as u64) as usize;
        let len = [300, 4_000, 90_000][rng.below(3) as usize];
        let bytes = payload(rng, len);
        if publish_or_step(volume, self.logs[pick].1, &bytes) {
            self.written[pick].push(bytes);
        }
    }

    /// Retires old segments, so that their files are recycled, also by the next incarnation.
    fn retire(&mut self, volume: &mut TestVolume) {
        for (_, log) in &self.logs {
            let end = volume.log(*log).settled_end();
            volume.engine.move_start(*log, Offset(end.0.saturating_sub(10)));
        }
    }

    fn note(&mut self, volume: &TestVolume) {
        for (at, (_, log)) in self.logs.iter().enumerate() {
            self.settled[at] = volume.log(*log).settled_end().0;
        }
    }

    /// After a restart, looks up the logs' new ids and checks every settled record byte for byte.
    fn check(&mut self, volume: &mut TestVolume) {
        for (at, (name, log)) in self.logs.iter_mut().enumerate() {
            *log = volume.find(key(*name, 1));
            let end = volume.log(*log).settled_end().0;
            assert!(end >= self.settled[at], "log {name} ends at {end}, {} were settled", self.settled[at]);
            let records = volume.read_log(*log).expect("readable");
            for (offset, record) in &records {
                assert!(record.as_ref() == self.written[at].get(*offset as usize), "log {name} at {offset}");
            }
            self.written[at].truncate(end as usize);
        }
    }
}

/// Publishes one record if there is room now. Otherwise advances time, so that there is room later.
fn publish_or_step(volume: &mut TestVolume, log: LogId, bytes: &[u8]) -> bool {
    let published = volume.try_publish(log, bytes);
    if !published {
        volume.step();
    }
    published
}

/// A record that starts with its incarnation and its number.
fn record_of(incarnation: u64, number: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![incarnation as u8; len.max(16)];
    bytes[..8].copy_from_slice(&incarnation.to_le_bytes());
    bytes[8..16].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// Asserts that every readable record belongs to incarnation `incarnation` and is at its own offset.
fn assert_only_incarnation(volume: &mut TestVolume, log: LogId, incarnation: u64) -> u64 {
    let records = volume.read_log(log).expect("readable");
    for (offset, record) in &records {
        // Offsets that were skipped after a power loss have no record.
        let Some(record) = record else { continue };
        assert_eq!(
            record[..8],
            incarnation.to_le_bytes(),
            "a record of another incarnation at {offset} of incarnation {incarnation}"
        );
        assert_eq!(record[8..16], offset.to_le_bytes(), "incarnation {incarnation}");
    }
    records.len() as u64
}

fn policy_of(incarnation: u64) -> Fsync {
    [Fsync::OnCommit, Fsync::OnCommit, Fsync::Periodic][(incarnation % 3) as usize]
}

fn is_deleted(volume: &TestVolume, log: LogId) -> bool {
    volume.has_event(|event| matches!(event, Event::Deleted { log: gone, .. } if *gone == log))
}

/// Creates and writes one incarnation, reading in between. Returns the log and its settled end.
fn live(volume: &mut TestVolume, others: &mut Others, rng: &mut SimRng, incarnation: u64) -> (LogId, u64) {
    let log = volume.create(key(1, incarnation), policy_of(incarnation));
    assert_eq!(volume.log(log).claimed_end(), Offset(0), "incarnation {incarnation} starts empty");
    let mut number = 0;
    for _ in 0..5 + rng.below(20) {
        let len = [20, 2_000, 70_000][rng.below(3) as usize];
        if publish_or_step(volume, log, &record_of(incarnation, number, len)) {
            number += 1;
        }
        others.write(volume, rng);
        if rng.below(4) == 0 {
            volume.step();
        }
        if rng.below(10) == 0 {
            assert_only_incarnation(volume, log, incarnation);
        }
    }
    if incarnation.is_multiple_of(2) {
        volume.settle(log);
        assert_eq!(assert_only_incarnation(volume, log, incarnation), number);
    }
    let settled = volume.log(log).settled_end().0;
    (log, settled)
}

/// Cuts the power somewhere between the last write and the end of the deletion.
fn crash(
    mut volume: TestVolume,
    others: &mut Others,
    rng: &mut SimRng,
    incarnation: u64,
    settled: u64,
) -> TestVolume {
    let log = volume.engine.find(key(1, incarnation));
    let delete_requested = rng.below(3) > 0;
    if let (true, Some(log)) = (delete_requested, log) {
        volume.engine.delete(log);
    }
    for _ in 0..rng.below(60) {
        volume.step();
    }
    let deleted = log.is_some_and(|log| is_deleted(&volume, log));
    others.note(&volume);
    volume.disk.sim().crash(rng);
    let mut volume = TestVolume::start(volume.disk, incarnation as u8 + 1);
    assert!(volume.recovered.refused.is_empty(), "incarnation {incarnation}: {:?}", volume.recovered.refused);
    for gone in 1..incarnation {
        assert!(
            volume.engine.find(key(1, gone)).is_none(),
            "incarnation {gone} is back in incarnation {incarnation}"
        );
    }
    others.check(&mut volume);
    match volume.engine.find(key(1, incarnation)) {
        Some(log) => {
            assert!(!deleted, "incarnation {incarnation} was deleted and is back");
            let records = assert_only_incarnation(&mut volume, log, incarnation);
            let kept = records >= settled || policy_of(incarnation) != Fsync::OnCommit;
            assert!(kept, "incarnation {incarnation}: {records} of {settled} settled");
            volume.engine.delete(log);
            volume.run_until(|volume| is_deleted(volume, log));
        }
        None => assert!(delete_requested, "incarnation {incarnation} is gone and nobody deleted it"),
    }
    volume
}

#[test]
fn a_recreated_stream_never_shows_records_of_another_incarnation() {
    for seed in 0..3 {
        let mut volume = TestVolume::empty(seed);
        let mut rng = SimRng::new(seed ^ 0x11fe);
        let mut others = Others::new(&mut volume);
        let (mut crashes, mut recycled) = (0, 0);
        let mut leaving = None;
        for incarnation in 1..=INCARNATIONS {
            let (log, settled) = live(&mut volume, &mut others, &mut rng, incarnation);
            if let Some(before) = leaving.take() {
                volume.run_until(|volume| is_deleted(volume, before));
            }
            recycled += volume.engine.gauges().pooled;
            if incarnation % 4 == 0 {
                others.retire(&mut volume);
            }
            if incarnation % CRASH_EVERY == 0 {
                volume = crash(volume, &mut others, &mut rng, incarnation, settled);
                crashes += 1;
                continue;
            }
            volume.events.clear();
            volume.engine.delete(log);
            if incarnation % 5 == 0 {
                // The next incarnation starts while this one is still being deleted.
                leaving = Some(log);
                continue;
            }
            volume.run_until(|volume| is_deleted(volume, log));
            assert!(volume.engine.find(key(1, incarnation)).is_none());
        }
        assert_eq!(crashes, INCARNATIONS / CRASH_EVERY);
        assert!(recycled > 0, "segments were used again");
        println!("seed {seed}: {INCARNATIONS} lives, {crashes} crashes");
    }
}
