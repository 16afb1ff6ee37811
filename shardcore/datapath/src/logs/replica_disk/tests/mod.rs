//! The disk contract of a replica, on real engines and a simulated disk.

mod crash;
mod damage;
mod volume;

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use felix_logstore::checksum::Epoch;
use felix_logstore::engine::{ReadId, Snapshot};
use felix_logstore::id::{Fsync, Lineage, SegmentSeq, ShardKey};
use felix_logstore::log::{AppendMeta, LogState};
use felix_logstore::names;
use felix_logstore::record::{BatchHead, BatchKind, Encoder};
use felix_logstore::sidecar::Kind;
use felix_replica::{Ballot, Content, ReplicaId};
use felix_runtime::file::VolumeId;
use felix_runtime::sim::{DiskImage, Fault, OpKind, SimRng};
use felix_wire::id::{Generation, ProducerId, Sequence};

use super::*;
use crate::logs::tests::LOW_BYTES;
use volume::{TestVolume, empty, key};

fn in_term(term: u64) -> State {
    State { ballot: Ballot { term: Generation(term), process: term + 100 }, ..State::new(ReplicaId(1)) }
}

/// A batch of two records of `bytes` each.
fn records(term: u64, base: u64, bytes: usize) -> Batch {
    let head = BatchHead {
        kind: BatchKind::Data,
        base: Offset(base),
        count: 2,
        generation: Generation(term),
        lineage: Lineage(0),
        durable_end: Offset(0),
        timestamp_ms: 1_000,
        producer: Some((ProducerId(7), Sequence(base))),
        annotated: false,
        kept: None,
    };
    let mut encoder = Encoder::new(head, Epoch(5), 2 * bytes);
    encoder.push(990, &vec![base as u8; bytes]);
    encoder.push(1_010, &vec![term as u8; bytes]);
    batches::to_replica(&encoder.finish(), Generation(0))
}

fn marker(term: u64, offsets: Range<u64>, content: Content) -> Batch {
    Batch { term: Generation(term), offsets: Offset(offsets.start)..Offset(offsets.end), content }
}

/// Removes what is local to one replica.
fn normalize(batch: &Batch) -> Batch {
    let stored = batches::to_stored(batch, Generation(0)).unwrap();
    let mut encoder = Encoder::new(
        BatchHead { lineage: Lineage(0), durable_end: Offset(0), ..*stored.head() },
        Epoch(5),
        0,
    );
    stored.record_refs().for_each(|record| encoder.push(record.timestamp_ms, record.payload));
    batches::to_replica(&encoder.finish(), Generation(0))
}

fn assert_history(rig: &TestVolume, log: usize, start: Position, batches: &[Batch]) {
    let DiskEvent::Opened { histories, .. } = &rig.events[0] else { panic!("not opened") };
    let mut expected = History::new(start);
    batches.iter().for_each(|batch| expected.push(batch.position()));
    assert_eq!(format!("{:?}", histories[log]), format!("{expected:?}"));
}

/// Appends a record as a leader's machine does.
fn write(rig: &mut TestVolume, at: LogAt, payload: &[u8]) {
    let meta = AppendMeta { generation: Generation(9), timestamp_ms: 1, producer: None, annotated: false };
    while let Err(error) = rig.logs.engine_for_work(at).write(at.log, meta, payload) {
        assert_eq!(error, ClaimError::NoRoom);
        rig.step();
        rig.step();
    }
}

fn filled(policy: Fsync, batches: u64) -> TestVolume {
    let mut rig = TestVolume::new(policy);
    (0..batches).for_each(|index| rig.append(records(9, 2 * index, 10_000)));
    rig.settle();
    rig
}

fn close(mut rig: TestVolume) -> TestVolume {
    rig.logs.close();
    rig.until(|rig| rig.logs.is_closed());
    rig
}

#[test]
fn a_leader_ships_the_batches_that_it_stores_even_if_they_settle_first() {
    let mut rig = filled(Fsync::Periodic, 1);
    let (at, mut shipped) = (rig.replicas[0].logs[0], Vec::new());
    assert_eq!(rig.logs.poll_appended(), None, "copies are not shipped");
    for turn in 0..6 {
        rig.push(DiskOp::Sync(in_term(9 + turn)));
        (0..3).for_each(|_| write(&mut rig, at, b"value"));
        if turn % 3 == 2 {
            rig.settle();
            let known = Offset(2 + 3 * turn);
            assert!(
                !rig.events
                    .iter()
                    .any(|event| matches!(event, DiskEvent::Settled { end, .. } if *end > known))
            );
            assert_eq!(rig.read(0, Offset(2)), shipped);
        }
        assert_eq!([rig.logs.poll_appended(), rig.logs.poll_appended()], [Some(at), None]);
        shipped.extend(rig.replicas[0].take_appended(0, &mut rig.logs).iter().map(normalize));
        rig.poll(0);
    }
    assert!(matches!(rig.events.last(), Some(DiskEvent::Settled { log: 0, end: Offset(20) })));
    assert_eq!(shipped.len(), 6);
    let mut rig = rig.restart(1);
    rig.open(2).unwrap();
    assert_eq!(rig.read(0, Offset(2)), shipped);
}

#[test]
fn a_reader_reaches_the_end_of_a_log_that_keeps_growing() {
    let mut rig = filled(Fsync::OnCommit, 600);
    let (mut from, mut end, mut pages) = (Offset(0), 1_200, 0);
    rig.request(0, from);
    while from.0 < end {
        rig.append(records(9, end, 3_000));
        end += 2;
        rig.step();
        if let Some(page) = rig.take_page() {
            assert_eq!(page[0].offsets.start, from);
            (from, pages) = (page.last().unwrap().offsets.end, pages + 1);
            rig.request(0, from);
        }
        assert!(pages < 20);
    }
    assert!(pages >= 3);
}

#[test]
fn a_page_that_was_read_ahead_is_ready_at_its_request_unless_it_was_trimmed() {
    let mut rig = filled(Fsync::OnCommit, 20);
    rig.request(0, Offset(4));
    rig.until(|rig| matches!(rig.events.last(), Some(DiskEvent::Page { .. })));
    let Some(DiskEvent::Page { read, batches }) = rig.events.pop() else { panic!("no page") };
    let start = Position { term: Generation(9), end: Offset(10) };
    for (op, expected) in [(None, batches), (Some(DiskOp::Trim { log: 0, start }), Vec::new())] {
        rig.replicas[0].read_ahead(Some(read.clone()));
        rig.poll(0);
        assert!(!rig.replicas[0].can_relocate());
        rig.until(|rig| rig.replicas[0].can_relocate());
        op.into_iter().for_each(|op| rig.push(op));
        assert_eq!(rig.take_page(), None);
        rig.request(0, Offset(4));
        assert_eq!(rig.take_page(), Some(expected));
    }
}

#[test]
fn a_page_that_starts_inside_a_batch_has_the_rest_of_it() {
    let page = filled(Fsync::OnCommit, 4).read(0, Offset(5));
    let offsets: Vec<_> = page.into_iter().map(|batch| batch.offsets).collect();
    assert_eq!(offsets, [Offset(5)..Offset(6), Offset(6)..Offset(8)]);
}

#[test]
fn a_page_is_empty_if_its_offset_is_trimmed_or_cut() {
    let start = Position { term: Generation(9), end: Offset(10) };
    for op in [
        DiskOp::Trim { log: 0, start },
        DiskOp::Reset { log: 0, start },
        DiskOp::Truncate { log: 0, end: Offset(2) },
    ] {
        let mut rig = filled(Fsync::OnCommit, 20);
        (0..20).for_each(|_| rig.request(0, Offset(4)));
        rig.push(op);
        rig.settle();
        assert_eq!(std::iter::from_fn(|| rig.take_page()).collect::<Vec<_>>(), vec![vec![]; 20]);
        assert_eq!(rig.read(0, Offset(4)), []);
    }
}

#[test]
fn a_bad_batch_fails_the_replica_and_is_not_stored() {
    let Content::Records(good) = records(9, 0, 10).content else { unreachable!() };
    let mut flipped = good.to_vec();
    flipped[110] ^= 1;
    let bytes = [flipped.into(), good.slice(..100), Bytes::new(), good.repeat(2).into()];
    let envelopes = [
        marker(8, 0..2, Content::Records(good.clone())),
        marker(9, 0..3, Content::Records(good)),
        marker(9, 0..2, Content::Start),
        marker(9, 0..0, Content::Skip),
        marker(9, 0..u64::MAX, Content::Skip),
        records(9, 2, 10),
    ];
    for batch in envelopes.into_iter().chain(bytes.map(|bytes| marker(9, 0..2, Content::Records(bytes)))) {
        let mut rig = TestVolume::new(Fsync::OnCommit);
        rig.append(batch);
        rig.append(records(9, 0, 10));
        assert!(matches!(rig.events[..], [DiskEvent::Failed { .. }]));
        assert_eq!((rig.log(0).claimed_end(), rig.replicas[0].queued_bytes()), (Offset(0), 0));
    }
}

#[test]
fn opening_finds_the_terms_without_reading_the_whole_log() {
    let mut rig = TestVolume::new(Fsync::None);
    (0..1_500).for_each(|index| rig.append(records(1 + index / 777, 2 * index, 10_000)));
    rig.append(marker(5, 3_000..1 << 33, Content::Skip));
    rig.append(records(5, 1 << 33, 10));
    rig.settle();
    let mut rig = rig.restart(1);
    let reads = std::rc::Rc::new(std::cell::Cell::new(0));
    let counter = reads.clone();
    rig.disk.inner().choose_faults(move |operation| {
        counter.set(counter.get() + usize::from(operation.kind == OpKind::Read));
        None
    });
    rig.open(2).unwrap();
    assert!(reads.get() < 100, "{} reads; a scan takes 500", reads.get());
    let batches = rig.read(0, Offset(0));
    assert_eq!(batches.len(), 1_503, "the skip takes two batches");
    assert_history(&rig, 0, Position::default(), &batches);
}

#[test]
fn a_power_loss_clears_intact_until_the_replica_restores_it() {
    // The run right after the power loss never opens the logs.
    let mut rig = filled(Fsync::Periodic, 2).restart(2).restart(2);
    assert_eq!(rig.open(2), Ok(State { intact: false, ..in_term(9) }));
    let restored =
        State { committed: [Offset(2), Offset(0)], ceilings: [Offset(99), Offset(7)], ..in_term(9) };
    rig.push(DiskOp::Sync(restored));
    rig.pass(1);
    assert_eq!(rig.log(0).claimed_end(), Offset(4), "only a leader skips offsets");
    assert_eq!(close(rig).restart(3).restart(4).open(2), Ok(restored));
}

#[test]
fn a_failed_sync_clears_intact_without_a_reboot() {
    let mut rig = filled(Fsync::None, 1);
    rig.disk.inner().choose_faults(|operation| {
        (operation.kind == OpKind::Sync).then_some(Fault::Error(DiskError::Io { errno: 5 }))
    });
    rig.push(DiskOp::Sync(in_term(10)));
    rig.pass(1);
    assert!(rig.failure().is_some());
    assert_eq!(rig.restart(1).open(2), Ok(State { intact: false, ..in_term(9) }));
}

#[test]
fn a_ballot_survives_damage_to_any_one_round() {
    let mut rig = filled(Fsync::OnCommit, 0);
    rig.push(DiskOp::Sync(in_term(10)));
    rig.pass(1);
    let image = rig.disk.inner().image();
    for block in 2..8 {
        let mut image = image.clone();
        for (path, _) in image.files().iter().filter(|(_, len)| *len == 1 << 20) {
            image.zero_sector(path, block * 8).unwrap();
        }
        assert_eq!(TestVolume::boot(image, Fsync::OnCommit, 1).open(2).unwrap().ballot, in_term(10).ballot);
    }
}

#[test]
fn losing_either_log_loses_the_replica_id() {
    for lost in 0..LOGS {
        let mut rig = TestVolume::new(Fsync::OnCommit).restart(1);
        rig.recovered.retain(|state| state.key != key(0, lost));
        assert_eq!(rig.open(2), Ok(State { replica: ReplicaId(2), intact: false, ..in_term(9) }));
    }
}

#[test]
fn a_replica_can_be_opened_again_after_creating_one_log_failed() {
    let mut rig = TestVolume::boot(empty(), Fsync::OnCommit, 1);
    let directory = names::shard(VolumeId(1), key(0, 1));
    rig.disk.inner().choose_faults(move |operation| {
        (operation.path == Some(&directory)).then_some(Fault::Error(DiskError::NoSpace))
    });
    assert!(rig.open(1).is_err());
    rig.disk.inner().choose_faults(|_| None);
    (rig.replicas, rig.events) = (Vec::new(), Vec::new());
    assert_eq!(rig.open(2), Ok(State::new(ReplicaId(2))));
    assert_eq!(rig.restart(2).open(3), Ok(State::new(ReplicaId(2))));
}

#[test]
fn a_replica_that_found_damage_never_opens_again() {
    let mut image = close(filled(Fsync::OnCommit, 60)).disk.inner().image();
    image.flip_bit(&names::segment(VolumeId(0), key(0, 0), SegmentSeq(3)), 8 * 5_000).unwrap();
    let mut rig = TestVolume::boot(image, Fsync::OnCommit, 1);
    rig.open(2).unwrap();
    rig.request(0, Offset(0));
    rig.pass(1);
    assert!(rig.failure().unwrap().contains("cannot be read"));
    assert!(rig.restart(1).open(2).unwrap_err().contains("damaged or repaired"));
}

#[test]
fn an_unreplicated_log_with_records_opens_as_no_replica_and_outlasts_one_that_is_deleted() {
    let mut rig = TestVolume::boot(empty(), Fsync::OnCommit, 1);
    let unreplicated = rig.bring(1);
    write(&mut rig, unreplicated, b"value");
    assert!(rig.open(1).unwrap_err().contains("no replica state"));
    rig.pass(1);
    rig.events.clear();
    rig.open(1).unwrap();
    for at in rig.replicas[1].logs {
        rig.logs.engine_for_work(at).delete(at.log);
    }
    rig.pass(1);
    let rig = rig.restart(1);
    assert_eq!(rig.recovered.iter().map(|log| log.end.0).collect::<Vec<_>>(), [0, 1]);
}

#[test]
fn a_failover_of_many_shards_shares_a_few_disk_operations_even_after_a_restart() {
    let open_all = |rig: &mut TestVolume| {
        (0..333).for_each(|_| rig.add(1));
        rig.pass(2);
        assert_eq!(rig.events.len(), 333);
    };
    let fail_over = |rig: &mut TestVolume, term: u64| {
        rig.push(DiskOp::Sync(in_term(term)));
        rig.settle();
        rig.append(marker(term, term - 1..term, Content::Start));
        rig.push(DiskOp::Sync(State { ceilings: [Offset(term + 99), Offset(0)], ..in_term(term) }));
        rig.settle();
    };
    let mut rig = TestVolume::boot(empty(), Fsync::Periodic, 1);
    open_all(&mut rig);
    fail_over(&mut rig, 1);
    let mut rig = rig.restart(1);
    open_all(&mut rig);
    let before = rig.disk.inner().counts().completed;
    fail_over(&mut rig, 2);
    let operations = rig.disk.inner().counts().completed - before;
    assert!(operations <= 12, "{operations}");
    assert_eq!(rig.log(1).disk_bytes(), 0, "an unused log has no segment");
}

#[test]
fn on_a_full_volume_a_term_can_start_and_records_wait_for_space() {
    let mut rig = TestVolume::new(Fsync::OnCommit);
    rig.pass(2);
    let free = rig.logs.engines().next().unwrap().counts().free_bytes;
    rig.disk.inner().set_volume_bytes(VolumeId(0), (1 << 30) - free + LOW_BYTES * 5 / 8);
    rig.pass(2);
    rig.append(marker(9, 0..1, Content::Start));
    rig.settle();
    rig.append(records(9, 1, 50_000));
    rig.pass(3);
    assert!(rig.replicas[0].queued_bytes() > 100_000);
    rig.disk.inner().set_volume_bytes(VolumeId(0), 1 << 30);
    rig.settle();
    assert_eq!(rig.log(0).settled_end(), Offset(3));
}

#[test]
fn a_snapshot_survives_only_a_cut_at_or_above_it() {
    let reset = DiskOp::Reset { log: 0, start: Position { term: Generation(9), end: Offset(18) } };
    let cut = |end| DiskOp::Truncate { log: 0, end: Offset(end) };
    for (op, survives) in [(cut(22), true), (cut(20), true), (cut(18), false), (reset, false)] {
        let mut rig = filled(Fsync::OnCommit, 20);
        let (at, saved) = (rig.replicas[0].logs[0], Snapshot::new(Offset(20), "state".into()));
        rig.logs.engine_for_work(at).save_snapshot(at.log, Kind::Producers, saved.clone());
        rig.pass(1);
        rig.push(op);
        rig.settle();
        let end = rig.log(0).claimed_end().0;
        (0..5).for_each(|index| rig.append(records(9, end + 2 * index, 10_000)));
        rig.settle();
        rig.logs.engine_for_work(at).load_snapshot(ReadId(0), at.log, Kind::Producers);
        rig.pass(1);
        assert_eq!(rig.snapshots, [survives.then_some(saved)]);
    }
}

#[test]
fn a_large_batch_is_stored_from_the_memory_it_arrived_in() {
    let mut rig = TestVolume::new(Fsync::OnCommit);
    let large = |term, base| records(term, base, 40_000);
    let mut push = |op| rig.replicas[0].push(op);
    let batches = [large(1, 0), large(1, 2), large(2, 2)];
    let memory =
        batches.each_ref().map(|batch| batches::to_stored(batch, Generation(0)).unwrap().bytes().as_ptr());
    let [first, cut, last] = batches.map(|batch| DiskOp::Append { log: 0, batch });
    [first, cut, DiskOp::Truncate { log: 0, end: Offset(2) }, last].into_iter().for_each(&mut push);
    rig.poll(0);
    let appended = |rig: &TestVolume| -> Vec<_> {
        let address = |event: &DiskEvent| match event {
            DiskEvent::Appended { batch, .. } => Some(batch.bytes().as_ptr()),
            _ => None,
        };
        rig.events.iter().filter_map(address).collect()
    };
    let expected = [large(1, 0), large(2, 2)];
    rig.until(|rig| appended(rig).len() == 2);
    assert!(rig.read(0, Offset(0)) == expected, "before the cut");
    rig.settle();
    assert_eq!([appended(&rig)[0], appended(&rig)[2]], [memory[0], memory[2]]);
    let mut rig = rig.restart(2);
    rig.open(2).unwrap();
    assert!(rig.read(0, Offset(0)) == expected);
}
