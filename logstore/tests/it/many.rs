//! Many logs with small batches. Their slots spill while they are open, and their segments are synced for several slots
//! at once.

use std::cell::Cell;
use std::num::NonZeroU32;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use felix_logstore::engine::{EngineConfig, Event, LogId};
use felix_logstore::id::Fsync;
use felix_logstore::log::{ClaimError, LogConfig};
use felix_logstore::record::BatchKind;
use felix_runtime::file::DiskPath;
use felix_runtime::planted::{Defect, plant};
use felix_runtime::sim::{DiskFaults, DiskImage, Fault, OpKind, SimDisk, SimRng};
use felix_wire::id::Offset;

const MIB: u64 = 1 << 20;

/// A writer that spreads batches of one record over many logs. Log `n` has the name `n`.
struct Load {
    volume: TestVolume,
    logs: Vec<LogId>,
    record_bytes: usize,
    rng: SimRng,
}

fn record(log: usize, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![(offset % 255) as u8 + 1; len];
    bytes[..8].copy_from_slice(&offset.to_le_bytes());
    bytes[8..16].copy_from_slice(&(log as u64).to_le_bytes());
    bytes
}

fn is_of(path: Option<&DiskPath>, log: usize) -> bool {
    path.is_some_and(|path| path.as_str().contains(&key(log as u128, 1).to_string()))
}

impl Load {
    /// Creates `count` logs with a record each. They take their policies from `policies` round-robin.
    fn new(mut volume: TestVolume, count: usize, policies: &[Fsync], record_bytes: usize) -> Load {
        let create = |(name, &policy)| {
            volume.engine.create(key(name, 1), LogConfig { policy, ..LogConfig::default() }).unwrap()
        };
        let logs = (0..count as u128).zip(policies.iter().cycle()).map(create).collect();
        let mut load = Load { volume, logs, record_bytes, rng: SimRng::new(count as u64) };
        (0..count).for_each(|log| load.append(log));
        load.settle(0..count);
        load
    }

    /// Sixteen logs on slots of 1 MiB, after two slots have filled. Log 0 has data only in the first.
    fn postponed(record_bytes: usize) -> Load {
        let volume = TestVolume::start_with(fresh_disk(1), 1, |config| config.space_high_bytes = 512 * MIB);
        let mut load = Load::new(volume, 16, &[Fsync::OnCommit], record_bytes);
        while load.closed_bytes() < MIB + MIB / 2 {
            load.write(1..16, 16);
        }
        load.volume.pass(Duration::from_secs(2));
        assert!(load.closed_bytes() > MIB + MIB / 2, "the two slots are still needed");
        assert!(load.volume.engine.memory_bytes() < 100_000, "their runs are written");
        assert!(!load.volume.disk.sim().is_durable(), "their runs are not synced");
        load
    }

    /// The bytes of closed slots that are still needed.
    fn closed_bytes(&self) -> u64 {
        let gauges = self.volume.engine.gauges();
        gauges.commit_used_bytes - gauges.slot_used_bytes
    }

    fn append(&mut self, log: usize) {
        let (id, len) = (self.logs[log], self.record_bytes);
        let claim = loop {
            match self.volume.engine.claim(id, BatchKind::Data, NonZeroU32::MIN, len) {
                Err(ClaimError::NoRoom) => {
                    self.volume.events.clear();
                    self.volume.wait_for(|event| matches!(event, Event::Room { log } if *log == id));
                }
                claim => break claim.expect("the log takes records"),
            }
        };
        let bytes = record(log, claim.base().0, len);
        self.volume.engine.append(id, claim, meta(1), std::iter::once((1, &bytes[..]))).expect("there");
    }

    /// Appends `count` records, each to a random one of `logs`.
    fn scatter(&mut self, logs: Range<usize>, count: usize) {
        for _ in 0..count {
            let log = logs.start + self.rng.below(logs.len() as u64) as usize;
            self.append(log);
        }
    }

    fn settle(&mut self, logs: Range<usize>) {
        self.logs[logs].iter().for_each(|log| self.volume.settle(*log));
        self.volume.events.clear();
    }

    fn write(&mut self, logs: Range<usize>, count: usize) {
        self.scatter(logs.clone(), count);
        self.settle(logs);
    }

    /// Recovers `image`, and checks that it has every durable record and no wrong one.
    fn check(&self, image: DiskImage) -> Result<(), String> {
        let mut volume = TestVolume::start(from_image(2, image), 2);
        if let Some(refused) = volume.recovered.refused.first() {
            return Err(refused.to_string());
        }
        for (log, id) in self.logs.iter().enumerate() {
            let durable = self.volume.log(*id).durable_end().0;
            let found = volume.engine.find(key(log as u128, 1)).ok_or("a log is gone")?;
            let records = volume.read_log(found).map_err(|error| format!("log {log}: {error}"))?;
            let stored = || records.iter().filter_map(|(offset, bytes)| Some((*offset, bytes.as_ref()?)));
            if stored().filter(|(offset, _)| *offset < durable).count() as u64 != durable {
                return Err(format!("log {log} lacks records below {durable}"));
            }
            assert!(stored().all(|(offset, bytes)| *bytes == record(log, offset, self.record_bytes)));
        }
        Ok(())
    }

    /// Checks a power loss that keeps nothing but what was synced.
    fn check_synced(&mut self) -> Result<(), String> {
        let image = self.volume.disk.sim().synced_image();
        self.check(image)
    }

    /// Writes `bursts` times `count` records to all logs but the first, and checks `images` power losses on the way.
    fn write_and_crash(&mut self, bursts: u64, count: usize, images: u64) {
        let logs = 1..self.logs.len();
        for burst in 1..=bursts {
            self.scatter(logs.clone(), count);
            if images > 0 && burst % (bursts / images) == 0 {
                (0..self.rng.below(12)).for_each(|_| self.volume.step());
                let image = self.volume.disk.sim().image_after_power_loss(&mut self.rng);
                assert_eq!(self.check(image), Ok(()), "burst {burst}");
            }
            self.settle(logs.clone());
        }
    }

    /// Gives the first sync of log 0 a fault. The result shows whether that has happened.
    fn fail_first_sync(&mut self, fault: Fault) -> Rc<Cell<bool>> {
        let hit = Rc::new(Cell::new(false));
        let shared = hit.clone();
        self.volume.disk.sim().choose_faults(move |op| {
            (op.kind == OpKind::Sync && is_of(op.path, 0) && !shared.replace(true)).then_some(fault)
        });
        hit
    }
}

/// Requires that `run` loses records with the defect planted.
fn finds(defect: Defect, run: impl FnOnce() -> Load) {
    plant(Some(defect));
    let mut load = run();
    plant(None);
    assert!(load.check_synced().is_err(), "{defect:?} goes unnoticed");
}

#[test]
fn a_slot_whose_syncs_were_postponed_is_reused_only_after_them() {
    let run = |images| {
        let mut load =
            Load::new(TestVolume::empty(3), 16, &[Fsync::OnCommit, Fsync::Periodic, Fsync::None], 1_500);
        load.write_and_crash(240, 24, images);
        load
    };
    assert_eq!(run(60).check_synced(), Ok(()));
    finds(Defect::PostponedSyncSkipped, || run(0));
}

#[test]
fn a_failed_sync_keeps_every_slot_that_it_was_to_cover() {
    let mut load = Load::postponed(1_500);
    // Log 0 now has data in the first and the third slot.
    load.write(0..1, 1);
    let hit = load.fail_first_sync(EIO);
    load.write_and_crash(300, 16, 10);
    assert!(hit.get() && load.volume.engine.stopped_logs() == 1);
    assert_eq!(load.volume.engine.gauges().slots_aside, 2);
    assert_eq!(load.check_synced(), Ok(()));
}

#[test]
fn a_stalled_sync_that_covers_three_slots_holds_up_no_other_log() {
    let mut load = Load::postponed(1_500);
    let hit = load.fail_first_sync(Fault::Stall(Duration::from_secs(30)));
    while !hit.get() {
        load.write(1..16, 16);
    }
    let began = load.volume.now();
    // This is twice the commit file.
    load.write_and_crash(300, 16, 0);
    assert!(load.volume.now().saturating_since(began) < Duration::from_secs(2));
    assert_eq!(load.check_synced(), Ok(()));
}

/// Recovery would take the gap in the rounds for damage, and a replica would lose its vote.
#[test]
fn a_slot_is_not_reused_before_an_earlier_one_whose_sync_is_a_little_slower() {
    let mut load = Load::postponed(1_500);
    load.volume.disk.sim().set_faults(DiskFaults::none(Duration::from_micros(100)));
    let hit = load.fail_first_sync(Fault::Stall(Duration::from_millis(50)));
    while !hit.get() {
        load.write(1..16, 16);
    }
    load.volume.run_until(|volume| volume.engine.ops_in_flight() == 1);
    assert_eq!(load.volume.engine.gauges().slots_ready, 0);
    load.volume.pass(Duration::from_millis(100));
    assert_eq!(load.closed_bytes(), 0);
}

#[test]
fn damage_to_one_copy_of_a_run_that_is_not_synced_loses_nothing() {
    let mut load = Load::postponed(1_500);
    let image = load.volume.disk.sim().image();
    // The first slot, and the first segment of each log.
    let is_first = |path: &DiskPath| path.as_str().ends_with("01.seg") || path.as_str().ends_with("00.slot");
    let files: Vec<_> = image.files().into_iter().filter(|(path, _)| is_first(path)).collect();
    assert_eq!(files.len(), 17);
    for (path, len) in files {
        let mut image = image.clone();
        // The first two blocks may be headers.
        image.flip_bit(&path, 8 * 8_192 + load.rng.below(8 * (len / 2))).unwrap();
        assert_eq!(load.check(image), Ok(()), "{path}");
    }
}

#[test]
fn a_nearly_full_volume_postpones_no_syncs() {
    let mut load = Load::postponed(1_500);
    load.volume.disk.sim().set_volume_bytes(VOLUME, 256 * MIB);
    for _ in 0..3 {
        load.volume.pass(Duration::from_secs(2));
        assert_eq!(load.closed_bytes(), 0);
        load.write_and_crash(50, 16, 1);
    }
}

#[test]
fn postponed_syncs_delay_neither_retention_nor_a_move_nor_a_shutdown() {
    let mut load = Load::postponed(1_500);
    let log = load.logs[1];
    let first_end = load.volume.log(log).sealed().next().expect("it has rolled").end.offset;
    load.volume.engine.move_start(log, first_end);
    load.volume.pass(Duration::from_secs(1));
    assert_eq!(load.volume.engine.counts().retired, 1);

    load.volume.engine.release(load.logs[0]);
    load.volume.pass(Duration::from_secs(1));
    assert!(load.volume.has_event(|event| matches!(event, Event::Released { .. })));
    assert_eq!(load.closed_bytes(), 0);

    let mut load = Load::postponed(1_500);
    load.volume.engine.close();
    load.volume.wait_for(|event| matches!(event, Event::Closed));
    assert_eq!(load.closed_bytes(), 0);
}

#[test]
fn recovery_reads_a_spilled_run_at_once() {
    let load = Load::postponed(300);
    let pieces = load.volume.engine.counts().round_pieces;
    let mut disk = load.volume.disk;
    disk.sim().kill();
    let reads = disk.count_ops(|op| op.kind == OpKind::Read);
    assert!(recover(&mut disk, 1).refused.is_empty());
    assert!(reads.get() < pieces / 3, "{} reads for {pieces} pieces", reads.get());
}

#[test]
fn logs_that_wait_for_a_slot_cost_nothing_per_turn() {
    let mut disk = fresh_disk(1);
    disk.sim().choose_faults(|op| {
        let is_header = op.kind == OpKind::Write && op.path?.as_str().ends_with("01.slot");
        is_header.then_some(Fault::Stall(Duration::from_secs(30)))
    });
    disk.sim().set_faults(DiskFaults::none(Duration::from_micros(100)));
    let mut load = Load::new(TestVolume::start(disk, 1), 200, &[Fsync::OnCommit], 100);
    while load.volume.engine.gauges().slot_used_bytes > 0 {
        load.scatter(0..200, 20);
        load.volume.step();
    }
    load.volume.disk.sim().choose_faults(|_| None);
    let before = load.volume.engine.counts();
    for log in 0..200 {
        load.append(log);
        load.volume.turn();
    }
    load.volume.pass(Duration::from_secs(5));
    let after = load.volume.engine.counts();
    assert_eq!(after.rounds, before.rounds, "no slot is open");
    load.settle(0..200);
    let routed = load.volume.engine.counts().routed - before.routed;
    assert!(routed <= 3 * 200, "{routed} looks at 200 batches");
}

#[test]
fn a_claim_that_waits_for_memory_spills_the_open_slot_and_leaves_it_open() {
    let volume = TestVolume::start_with(fresh_disk(1), 1, |config| config.memory_bytes_max = 32 << 20);
    let mut load = Load::new(volume, 2, &[Fsync::OnCommit], 3_000);
    load.write(0..2, 4);
    let used = load.volume.engine.gauges().slot_used_bytes;
    // With its small batches, the log would exceed its half of the memory.
    let large = vec![vec![7; (16 << 20) - 2_000]];
    assert!(load.volume.publish(load.logs[0], &large) > Offset(0));
    assert!(load.volume.engine.counts().spilled_bytes > 0);
    assert!(load.volume.engine.gauges().slot_used_bytes >= used);
}

mod slow {
    use super::*;

    #[test]
    fn runs_that_an_open_slot_spilled_are_synced_before_it_is_reused() {
        let run = |images| {
            let volume = TestVolume::start_with(fresh_disk(4), 1, |config| {
                (config.slot_bytes, config.memory_bytes_max) = (20 * MIB, 32 << 20);
            });
            let mut load = Load::new(volume, 100, &[Fsync::OnCommit, Fsync::Periodic], 3_000);
            while load.volume.engine.counts().spilled_bytes == 0 {
                load.write(1..100, 100);
            }
            assert_eq!(load.closed_bytes(), 0, "the first slot is still open");
            load.write_and_crash(6, 100, images);
            load.write_and_crash(90, 100, images);
            load.volume.pass(Duration::from_secs(1));
            assert_eq!(load.closed_bytes(), 0, "two slots were freed");
            load
        };
        assert_eq!(run(3).check_synced(), Ok(()));
        finds(Defect::EarlySpillNotSynced, || run(0));
    }

    /// Counts what `felix_log_sync_seconds` does: syncs of segments, and synced rounds and pieces.
    #[test]
    fn a_thousand_logs_take_at_most_10_syncs_per_1000_records() {
        // A broker halves its default `log_memory` on a small host.
        for memory_bytes_max in [64 << 20, 32 << 20] {
            let disk = AnyDisk::Plain(SimDisk::new(1, &[1 << 40], faults()));
            let volume = TestVolume::start_with(disk, 1, |config| {
                let defaults = EngineConfig::new(VOLUME, config.core, config.run, config.boot, 1);
                *config = EngineConfig { memory_bytes_max, ..defaults };
            });
            let mut load = Load::new(volume, 1_000, &[Fsync::OnCommit], 870);
            let mut write = |thousands: u64| {
                let before = load.volume.engine.latencies().sync_us.count;
                for _ in 0..thousands / 2 {
                    load.write(0..1_000, 2_000);
                    let gauges = load.volume.engine.gauges();
                    assert!(gauges.memory_bytes <= memory_bytes_max && gauges.slots == 4, "{gauges:?}");
                }
                load.volume.engine.latencies().sync_us.count - before
            };
            // A new log rolls its first two segments within 200 records.
            write(250);
            let syncs = write(400);
            println!("{syncs} syncs for 400,000 records");
            assert!(syncs <= 10 * 400, "{syncs} syncs for 400,000 records");
        }
    }
}
