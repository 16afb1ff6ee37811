//! The guarantees of one engine, on a disk whose only fault is delay.

use std::cell::Cell;
use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::Duration;

use crate::support::*;
use felix_logstore::engine::{EngineConfig, Event, ReadError, ReadId};
use felix_logstore::id::Fsync;
use felix_logstore::limits::GROWN_BYTES_MAX;
use felix_logstore::log::{AppendMeta, ClaimError, LogConfig, ReadPlan};
use felix_logstore::record::{Batch, BatchKind};
use felix_logstore::recovery::RecoveryError;
use felix_logstore::retention::Retention;
use felix_runtime::sim::{DiskFaults, Fault, OpKind, SimRng};
use felix_wire::id::{Generation, Offset, ProducerId, Sequence};

#[test]
fn what_was_published_is_read_back_from_memory_and_from_segments() {
    let (mut volume, log) = TestVolume::with_log(1, Fsync::OnCommit);
    let mut rng = SimRng::new(1);
    let mut model = Vec::new();
    for round in 0..300 {
        let len = [100, 3_000, 70_000][round % 3];
        let payloads: Vec<Vec<u8>> = (0..1 + round % 4).map(|_| payload(&mut rng, len)).collect();
        let base = volume.publish(log, &payloads);
        assert_eq!(base, Offset(model.len() as u64));
        model.extend(payloads);
    }
    volume.settle(log);
    let read = volume.read_log(log).expect("readable");
    assert_eq!(read.len(), model.len());
    for (offset, record) in read {
        assert!(record.as_ref() == Some(&model[offset as usize]), "offset {offset}");
    }
    assert!(volume.log(log).sealed().count() > 10, "it rolled");
    assert!(!volume.has_event(|event| matches!(event, Event::DiskTrouble { .. } | Event::Stopped { .. })));
}

#[test]
fn the_largest_batch_finds_room_behind_a_small_one_that_nothing_follows() {
    let change = |config: &mut EngineConfig| config.memory_bytes_max = 32 << 20;
    let mut volume = TestVolume::start_with(fresh_disk(7), 1, change);
    let log = volume.create(key(1, 1), Fsync::OnCommit);
    // This batch stays in the open slot, and in memory, until something closes the slot.
    assert_eq!(volume.publish(log, &[vec![1; 1_000]]), Offset(0));
    volume.settle(log);
    let large = (16 << 20) - 200;
    assert_eq!(volume.publish(log, &[vec![2; large]]), Offset(1));
    volume.settle(log);
    let too_large = NonZeroU32::MIN;
    let claim = volume.engine.claim(log, BatchKind::Data, too_large, 16 << 20);
    assert!(matches!(claim, Err(ClaimError::TooLarge)), "whatever memory holds: {claim:?}");
}

/// If a new segment were slightly too small for such a batch, the engine would create segments forever.
#[test]
fn a_batch_of_any_length_about_the_size_of_a_segment_finds_room() {
    let (mut volume, log) = TestVolume::with_log(8, Fsync::OnCommit);
    let size = log_config(Fsync::OnCommit).segment_bytes_max as usize;
    for (offset, less) in (0..24).map(|step| step * 1_024).enumerate() {
        assert_eq!(volume.publish(log, &[vec![3; size - less]]), Offset(offset as u64), "{less} bytes less");
        volume.settle(log);
    }
}

#[test]
fn a_clean_stop_and_start_gives_the_same_log() {
    let mut volume = TestVolume::empty(2);
    let mut rng = SimRng::new(2);
    let mut logs = Vec::new();
    for (index, policy) in [Fsync::OnCommit, Fsync::Periodic, Fsync::None].into_iter().enumerate() {
        let key = key(index as u128, 1);
        let log = volume.create(key, policy);
        for _ in 0..50 {
            volume.publish(log, &[payload(&mut rng, 2_000), payload(&mut rng, 10)]);
        }
        volume.settle(log);
        logs.push((key, volume.read_log(log).expect("readable")));
    }
    let disk = volume.close();
    // With a new boot id, recovery would skip offsets if the shutdown had not been graceful.
    let mut volume = TestVolume::start(disk, 2);
    assert!(volume.recovered.refused.is_empty() && volume.recovered.torn.is_empty());
    for (key, before) in logs {
        let log = volume.find(key);
        assert_eq!(volume.log(log).claimed_end(), Offset(100));
        assert!(volume.read_log(log).expect("readable") == before);
        assert_eq!(volume.publish(log, &[vec![1]]), Offset(100));
        volume.settle(log);
    }
}

#[test]
fn a_released_log_goes_on_with_another_engine() {
    let (mut volume, log) = TestVolume::with_log(4, Fsync::OnCommit);
    let mut rng = SimRng::new(4);
    let mut model = Vec::new();
    for len in [100, 5_000, 90_000, 300] {
        let bytes = payload(&mut rng, len);
        volume.publish(log, std::slice::from_ref(&bytes));
        model.push(bytes);
    }
    volume.engine.release(log);
    let mut machine = None;
    volume.wait_for(|event| matches!(event, Event::Released { .. }));
    while let Some(event) = volume.events.pop_front() {
        if let Event::Released { machine: moved, .. } = event {
            machine = Some(*moved);
        }
    }
    let machine = machine.expect("released");
    assert_eq!((machine.claimed_end(), machine.memory_bytes()), (Offset(4), 0));
    fn is_send<T: Send>(_: &T) {}
    is_send(&machine);
    let log = volume.engine.adopt(machine).expect("room");
    let bytes = payload(&mut rng, 10);
    assert_eq!(volume.publish(log, std::slice::from_ref(&bytes)), Offset(4));
    model.push(bytes);
    volume.settle(log);
    let mut volume = volume.restart_after_power_loss(1, 1);
    assert!(volume.recovered.refused.is_empty(), "{:?}", volume.recovered.refused);
    let log = volume.find(key(1, 1));
    let read: Vec<_> = volume.read_log(log).expect("readable").into_values().flatten().collect();
    assert!(read == model);
}

#[test]
fn a_released_log_keeps_its_state_while_no_engine_has_it() {
    let mut volume = TestVolume::empty(4);
    let mut rng = SimRng::new(4);
    let [log, other] = [1, 2].map(|name| volume.create(key(name, 1), Fsync::OnCommit));
    for _ in 0..4 {
        volume.publish(log, &[payload(&mut rng, 100)]);
    }
    volume.settle(log);
    volume.engine.move_start(log, Offset(3));
    volume.run_until(|volume| volume.engine.log(log).is_some_and(|log| log.start() == Offset(3)));
    volume.engine.release(log);
    volume.wait_for(|event| matches!(event, Event::Released { .. }));
    // This recycles every slot that was written before the release.
    for _ in 0..500 {
        volume.store(other, &[payload(&mut rng, 3_000)]);
    }
    let volume = volume.restart_after_power_loss(1, 1);
    let log = volume.engine.find(key(1, 1)).and_then(|log| volume.engine.log(log)).expect("recovered");
    assert_eq!((log.start(), log.claimed_end()), (Offset(3), Offset(4)));
}

#[test]
fn retention_removes_whole_segments_recycles_them_and_keeps_the_end() {
    let mut volume = TestVolume::empty(5);
    let key = key(1, 1);
    let log = volume.create(key, Fsync::OnCommit);
    for number in 0..60u64 {
        volume.store(log, &[vec![number as u8; 20_000]]);
    }
    let retention = Retention { bytes: Some(300_000), age_ms: None };
    volume.engine.configure(log, LogConfig { retention, ..log_config(Fsync::OnCommit) });
    assert!(volume.engine.retain(log, 0, Offset(u64::MAX)));
    volume.wait_for(|event| matches!(event, Event::StartMoved { .. }));
    let start = volume.log(log).start();
    assert!(start > Offset(20) && start < Offset(60), "{start}");
    assert_eq!(volume.read_log(log).expect("readable").len() as u64, 60 - start.0);
    let too_old = volume.read(log, Offset(0), 1_000);
    assert!(matches!(too_old, Err(ReadError::TooOld { start: reported }) if reported == start));
    for _ in 0..40 {
        volume.store(log, &[vec![9; 20_000]]);
    }
    let mut volume = volume.restart_after_power_loss(3, 1);
    let log = volume.find(key);
    assert_eq!(volume.log(log).start(), start);
    assert_eq!(volume.read_log(log).expect("readable").len() as u64, 100 - start.0);
}

#[test]
fn an_idle_log_rolls_by_time_so_that_it_expires() {
    let (mut volume, log) = TestVolume::with_log(6, Fsync::OnCommit);
    let roll_after = Some(Duration::from_secs(2));
    let retention = Retention { bytes: None, age_ms: Some(500) };
    let config = LogConfig { roll_after, retention, ..log_config(Fsync::OnCommit) };
    volume.engine.configure(log, config);
    volume.store(log, &[vec![1; 100]]);
    assert!(!volume.engine.retain(log, 10_000, Offset(u64::MAX)), "the active segment does not expire");
    volume.run_until(|volume| volume.engine.log(log).is_some_and(|log| log.sealed().count() == 1));
    assert!(volume.engine.retain(log, 10_000, Offset(u64::MAX)));
    volume.run_until(|volume| volume.engine.log(log).is_some_and(|log| log.start() == Offset(1)));
    volume.pass(Duration::from_secs(3));
    let machine = volume.log(log);
    assert_eq!((machine.sealed().count(), machine.claimed_end()), (0, Offset(1)));
}

#[test]
fn a_thousand_sealed_segments_open_without_being_scanned() {
    let (mut volume, log) = TestVolume::with_log(7, Fsync::OnCommit);
    let small = LogConfig { segment_bytes_max: 64 << 10, ..log_config(Fsync::OnCommit) };
    volume.engine.configure(log, small);
    for _ in 0..1_000 {
        volume.publish(log, &[vec![1; 50_000]]);
    }
    volume.settle(log);
    let mut disk = volume.close();
    let before = disk.sim().counts().completed;
    disk.sim().set_ops_max(256);
    let recovered = recover(&mut disk, 1);
    assert!(recovered.logs[0].segments.len() > 990);
    let op = disk.sim().counts().completed - before;
    assert!(op < 10 * 1_000, "{op} operations");
}

/// Counts writes to slots and to segments from here on.
fn count_writes(volume: &mut TestVolume) -> Rc<Cell<(u32, u32)>> {
    let counts = Rc::new(Cell::new((0, 0)));
    let shared = counts.clone();
    volume.disk.sim().choose_faults(move |op| {
        let to = |part: &str| op.path.is_some_and(|path| path.as_str().starts_with(part));
        if op.kind == OpKind::Write {
            let (slots, segments) = shared.get();
            shared.set((slots + u32::from(to("slots/")), segments + u32::from(to("shards/"))));
        }
        None
    });
    counts
}

#[test]
fn small_pieces_of_many_logs_share_one_write_and_large_ones_go_straight_to_their_segments() {
    let mut volume = TestVolume::empty(8);
    let logs: Vec<_> = (0..48).map(|name| volume.create(key(name, 1), Fsync::OnCommit)).collect();
    for log in &logs {
        volume.publish(*log, &[vec![0; 10]]);
    }
    for log in &logs {
        volume.settle(*log);
    }
    volume.pass(Duration::from_millis(300));
    let counts = count_writes(&mut volume);
    for (index, log) in logs.iter().enumerate() {
        let bytes = vec![1; if index < 2 { 100_000 } else { 1_000 }];
        // A large batch may find its segment too small at first.
        if try_append(&mut volume.engine, *log, &[&bytes]).is_err() {
            volume.publish(*log, &[bytes]);
        }
    }
    counts.set((0, 0));
    volume.turn();
    assert_eq!(counts.get().0, 1, "one write for all the small ones");
    for log in &logs {
        volume.settle(*log);
    }
    counts.set((0, 0));
    volume.store(logs[5], &[vec![2; 5_000]]);
    assert_eq!(counts.get(), (0, 1), "a lone log with a whole block goes straight");
}

#[test]
fn records_that_are_written_one_by_one_share_batches_until_they_are_submitted() {
    let (mut volume, log) = TestVolume::with_log(11, Fsync::OnCommit);
    let mut rng = SimRng::new(11);
    let mut model = Vec::new();
    let mut write = |volume: &mut TestVolume, len: usize, generation: u64, producer: Option<u64>| {
        let bytes = payload(&mut rng, len);
        let meta = AppendMeta {
            generation: Generation(generation),
            timestamp_ms: 1_000 + model.len() as u64,
            producer: producer.map(|of| (ProducerId(of), Sequence(0))),
            annotated: false,
        };
        while volume.engine.write(log, meta, &bytes) == Err(ClaimError::NoRoom) {
            volume.step();
        }
        model.push(bytes);
        assert_eq!(volume.log(log).claimed_end(), Offset(model.len() as u64));
    };
    for _ in 0..10 {
        write(&mut volume, 300, 1, None);
    }
    // A new batch starts for another generation, for a producer, after a producer's batch, and for a large record.
    write(&mut volume, 300, 2, None);
    write(&mut volume, 300, 2, Some(7));
    write(&mut volume, 300, 2, None);
    write(&mut volume, 0, 2, None);
    write(&mut volume, 20_000, 2, None);
    write(&mut volume, 10, 2, None);
    volume.settle(log);
    // In a later turn, write more than one batch can hold.
    for _ in 0..100 {
        write(&mut volume, 300, 2, None);
    }
    volume.engine.roll(log);
    write(&mut volume, 300, 2, None);
    volume.settle(log);
    let mut batches = Vec::new();
    while let Some(from) = Some(batches.last().map_or(Offset(0), |b: &Batch| b.head().end()))
        && from < Offset(model.len() as u64)
    {
        batches.extend(volume.read(log, from, 1 << 20).expect("readable"));
    }
    let counts: Vec<u32> = batches.iter().map(|batch| batch.head().count).collect();
    assert_eq!(counts[..6], [10, 1, 1, 2, 1, 1], "{counts:?}");
    let (full, rest) = (12, &counts[6..]);
    assert_eq!((rest.iter().sum::<u32>(), rest.last()), (101, Some(&1)), "none over a roll: {counts:?}");
    assert!(rest.iter().all(|count| *count <= full) && rest[..3] == [full; 3], "4 KiB each: {counts:?}");
    assert!(batches.iter().all(|batch| batch.head().count == 1 || batch.bytes().len() <= GROWN_BYTES_MAX));
    let read: Vec<(Vec<u8>, u64)> =
        batches.iter().flat_map(Batch::records).map(|r| (r.payload.to_vec(), r.timestamp_ms)).collect();
    let wanted: Vec<(Vec<u8>, u64)> = model.into_iter().zip(1_000..).collect();
    assert!(read == wanted, "every record with its time");
    assert_eq!(volume.log(log).memory_bytes(), volume.engine.memory_bytes());
}

#[test]
fn an_offset_that_a_reader_may_have_seen_is_not_used_again_after_a_power_loss() {
    for (policy, seed) in [(Fsync::Periodic, 1), (Fsync::None, 2)] {
        let (mut volume, log) = TestVolume::with_log(seed, policy);
        for _ in 0..20 {
            volume.store(log, &[vec![1; 500]]);
        }
        assert!(volume.log(log).durable_end() < Offset(20), "not all of it is synced yet");
        let mut volume = volume.restart_after_power_loss(seed, 2);
        let log = volume.find(key(1, 1));
        let skipping = volume.log(log);
        assert!(skipping.settled_end() < Offset(19), "the skip is not written yet");
        assert!(matches!(skipping.plan_read(Offset(19), Offset(20), 1), ReadPlan::AtEnd));
        let base = volume.publish(log, &[vec![2; 10]]);
        assert!(base >= Offset(20), "{base}");
        volume.settle(log);
        let records = volume.read_log(log).expect("readable");
        assert_eq!(records.get(&base.0), Some(&Some(vec![2; 10])));
        assert!(records.iter().any(|(_, record)| record.is_none()), "what is between is reported as skipped");
    }
}

#[test]
fn a_process_that_died_loses_nothing_that_was_written_without_a_sync() {
    let (mut volume, log) = TestVolume::with_log(9, Fsync::None);
    for _ in 0..20 {
        volume.store(log, &[vec![1; 500]]);
    }
    let mut volume = volume.restart_after_kill();
    let log = volume.find(key(1, 1));
    assert_eq!(volume.log(log).claimed_end(), Offset(20));
    assert_eq!(volume.read_log(log).expect("readable").len(), 20);
}

#[test]
fn a_second_process_is_refused_while_the_first_lives() {
    let mut volume = TestVolume::empty(10);
    let result = recover_some(&mut volume.disk, 1, None);
    assert!(matches!(result, Some(Err(RecoveryError::Locked { .. }))));
}

/// A directly written batch can lie between batches that are only in the commit file. A read of the segment must stay
/// within that range.
#[test]
fn a_read_between_bytes_that_are_only_in_the_commit_file_finds_its_batch() {
    let mut volume = TestVolume::empty(40);
    let logs = [volume.create(key(1, 1), Fsync::OnCommit), volume.create(key(2, 1), Fsync::OnCommit)];
    let mut rng = SimRng::new(40);
    let mut model = vec![Vec::new(); 2];
    for round in 0..12 {
        // Small batches of both logs share a round; large batches go directly to their segments.
        let len = if round % 3 == 2 { 80_000 } else { 700 };
        for (at, log) in logs.iter().enumerate() {
            let bytes = payload(&mut rng, len);
            volume.publish(*log, std::slice::from_ref(&bytes));
            model[at].push(bytes);
        }
        for log in logs {
            volume.settle(log);
        }
        for (at, log) in logs.iter().enumerate() {
            for from in 0..model[at].len() {
                let batches = volume.read(*log, Offset(from as u64), 1).expect("readable");
                let record = batches[0].records().next().expect("a record");
                assert!(record.payload == model[at][from], "log {at} offset {from} of {}", model[at].len());
            }
        }
    }
}

/// After a start, nothing of a sealed segment is in memory. An offset deep in it must cost a few reads, not a scan from
/// the beginning.
#[test]
fn an_offset_deep_in_a_large_sealed_segment_is_found_with_a_few_reads() {
    let (mut volume, log) = TestVolume::with_log(50, Fsync::OnCommit);
    let mut rng = SimRng::new(50);
    let config = LogConfig {
        segment_bytes_first: 64 << 20,
        segment_bytes_max: 64 << 20,
        ..log_config(Fsync::OnCommit)
    };
    volume.engine.configure(log, config);
    let mut first = Vec::new();
    for number in 0..900 {
        let len = [100, 30_000, 120_000][number % 3];
        let payloads: Vec<Vec<u8>> = (0..1 + number % 2).map(|_| payload(&mut rng, len)).collect();
        first.push((volume.publish(log, &payloads), payloads[0].clone()));
    }
    volume.settle(log);
    let disk = volume.close();
    let mut volume = TestVolume::start(disk, 1);
    let log = volume.find(key(1, 1));
    let largest = volume.log(log).sealed().map(|sealed| sealed.end.byte).max();
    assert!(largest > Some(40 << 20), "{largest:?}");
    let reads = volume.disk.count_ops(|op| op.kind == OpKind::Read);
    volume.disk.sim().set_faults(DiskFaults::none(Duration::from_micros(100)));
    let mut worst = 0;
    for at in [880, 3, 450, 451, 700, 1, 899, 452] {
        let (base, bytes) = &first[at];
        reads.set(0);
        let batches = volume.read(log, *base, 1).expect("readable");
        assert!(
            batches[0].head().base == *base && batches[0].records().next().expect("one").payload == *bytes
        );
        worst = worst.max(reads.get());
    }
    println!("{worst} reads at most in a segment of {largest:?} bytes");
    // A walk would take 160 windows of 256 KiB.
    assert!(worst <= 24, "{worst} reads");
    // Sequential reads from the beginning need no search.
    reads.set(0);
    let whole = volume.read_log(log).expect("readable");
    assert_eq!(whole.len(), 1_350);
    let pages = reads.get();
    assert!(pages < 2_000, "{pages} reads");
}

#[test]
fn the_metrics_of_an_engine_count_what_it_did() {
    let mut volume = TestVolume::empty(60);
    let logs = [volume.create(key(1, 1), Fsync::OnCommit), volume.create(key(2, 1), Fsync::Periodic)];
    for number in 0..200 {
        for log in logs {
            volume.publish(log, &[vec![number as u8; [200, 70_000][number % 2]]]);
        }
        if number % 10 == 9 {
            volume.settle(logs[0]);
        }
    }
    for log in logs {
        volume.settle(log);
    }
    volume.pass(Duration::from_millis(600));
    let (latencies, counts, gauges) =
        (*volume.engine.latencies(), volume.engine.counts(), volume.engine.gauges());
    assert_eq!(latencies.settle_us.count, 400, "each batch settles once");
    assert!(latencies.settle_us.quantile(0.5) >= 100, "a write takes 100 us at least");
    assert_eq!(latencies.write_batches.sum, 400, "and with one write");
    assert_eq!(latencies.write_bytes.count, counts.rounds + counts.direct);
    assert_eq!(latencies.write_bytes.sum, counts.round_bytes + counts.direct_bytes);
    assert!(latencies.sync_us.count > 0 && latencies.sync_us.quantile(0.01) >= 100);
    assert_eq!(gauges.commit_bytes, 4 << 20);
    assert!(gauges.memory_bytes > 0 && gauges.memory_bytes == volume.engine.memory_bytes());
    assert!(
        gauges.commit_used_bytes >= gauges.slot_used_bytes && gauges.commit_used_bytes <= gauges.commit_bytes
    );
    assert!(counts.free_bytes > 0 && counts.retired_bytes == 0);
    let end = volume.log(logs[0]).settled_end();
    volume.engine.move_start(logs[0], end);
    volume.pass(Duration::from_millis(600));
    let counts = volume.engine.counts();
    assert!(counts.retired > 0 && counts.retired_bytes >= counts.retired * (64 << 10), "{counts:?}");
}

/// The segment is sealed while a page that takes several reads is using its write handle.
#[test]
fn a_segment_that_is_sealed_under_a_read_is_read_to_its_end() {
    let (mut volume, log) = TestVolume::with_log(70, Fsync::OnCommit);
    let config = LogConfig { segment_bytes_max: 2 << 20, ..log_config(Fsync::OnCommit) };
    volume.engine.configure(log, config);
    let mut rng = SimRng::new(70);
    // Fill the active segment with more than one read returns.
    let serving = loop {
        volume.store(log, &[payload(&mut rng, 50_000)]);
        let machine = volume.log(log);
        let open = machine.open().next().expect("one");
        if open.size_bytes == 2 << 20 && machine.settled_end().0 > open.base.0 + 15 {
            break open.base;
        }
    };
    volume.disk.sim().choose_faults(|op| {
        let slow = Duration::from_millis(50);
        (op.kind == OpKind::Read).then_some(Fault::Stall(slow))
    });
    let read = ReadId(1 << 40);
    volume.engine.read(read, log, serving, Offset(u64::MAX), 1 << 20);
    for _ in 0..50 {
        volume.store(log, &[payload(&mut rng, 50_000)]);
    }
    assert!(volume.log(log).sealed().any(|sealed| sealed.base == serving), "it is sealed");
    volume.wait_for(|event| matches!(event, Event::Page { .. } | Event::ReadFailed { .. }));
    let failed = volume.events.iter().find(|event| matches!(event, Event::ReadFailed { .. }));
    assert!(failed.is_none(), "{failed:?}");
}
