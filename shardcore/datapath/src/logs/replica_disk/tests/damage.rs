//! Replicas that open, and truncate, although some of their batches are damaged.

use felix_replica::Span;

use super::*;

/// Three terms. The replica has voted in a later one.
fn three_terms(record_bytes: usize) -> Vec<Batch> {
    vec![
        records(3, 0, record_bytes),
        records(3, 2, record_bytes),
        marker(5, 4..5, Content::Start),
        records(5, 5, record_bytes),
        records(5, 7, record_bytes),
        marker(7, 9..10, Content::Start),
        records(7, 10, record_bytes),
    ]
}

fn written(batches: &[Batch]) -> TestVolume {
    let mut rig = TestVolume::new(Fsync::OnCommit);
    for batch in batches {
        rig.append(batch.clone());
        rig.settle();
    }
    rig
}

/// Restarts with a flipped bit in the checksum of `batch`, and starts opening the replica.
fn reopen_damaged(mut rig: TestVolume, batch: &Batch) -> TestVolume {
    let mut image = rig.disk.inner().image();
    let base = batch.offsets.start.0.to_le_bytes();
    let locate = |segment| {
        let path = names::segment(VolumeId(0), key(0, 0), SegmentSeq(segment));
        let is_header = |bytes: &[u8]| bytes.starts_with(&record::BATCH_MAGIC) && bytes.ends_with(&base);
        let byte = image.read(&path).ok()?.windows(32).position(is_header)?;
        Some((path, byte as u64))
    };
    let (path, byte) = (1..20).find_map(locate).unwrap();
    image.flip_bit(&path, 8 * (byte + 20)).unwrap();
    let mut rig = TestVolume::boot(image, Fsync::OnCommit, 1);
    rig.add(2);
    rig.pass(1);
    rig
}

fn spans(batches: &[Batch]) -> Vec<Span> {
    let mut history = History::new(Position::default());
    batches.iter().for_each(|batch| history.push(batch.position()));
    history.spans().collect()
}

#[test]
fn a_replica_learns_the_terms_that_damage_hides_from_another_member() {
    let batches = three_terms(100);
    for damaged in &batches {
        let mut rig = reopen_damaged(close(written(&batches)), damaged);
        if let Some(search) = rig.replicas[0].term_search(0) {
            assert_eq!(search.hidden(), Some(damaged.offsets.clone()));
            assert!(search.learn(&spans(&batches), Offset(12)));
            rig.poll(0);
            rig.pass(1);
        }
        assert_history(&rig, 0, Position::default(), &batches);
    }
}

#[test]
fn the_terms_of_a_log_that_may_differ_are_not_adopted() {
    let batches = three_terms(100);
    let mut rig = reopen_damaged(close(written(&batches)), &batches[2]);
    let search = rig.replicas[0].term_search(0).unwrap();
    let other = [records(3, 0, 1), records(3, 2, 1), records(3, 4, 1), marker(8, 6..7, Content::Start)];
    assert!(!search.learn(&spans(&other), Offset(4)));
    search.assume_hidden();
    rig.poll(0);
    assert!(rig.failure().unwrap().contains("must be rebuilt"));
}

#[test]
fn the_terms_of_shorter_logs_are_adopted_only_if_all_of_them_agree() {
    let batches = three_terms(100);
    for has_rival in [false, true] {
        let mut rig = reopen_damaged(close(written(&batches)), &batches[1]);
        let search = rig.replicas[0].term_search(0).unwrap();
        assert!(!search.learn(&spans(&batches[..2]), Offset(0)));
        if has_rival {
            assert!(!search.learn(&spans(&[records(3, 0, 1), marker(4, 2..3, Content::Start)]), Offset(0)));
        }
        search.assume_hidden();
        rig.poll(0);
        if has_rival {
            assert!(rig.failure().unwrap().contains("must be rebuilt"));
        } else {
            rig.pass(1);
            assert_history(&rig, 0, Position::default(), &batches);
        }
    }
}

#[test]
fn committed_terms_are_adopted_although_the_batches_after_the_damage_conflict() {
    let batches = three_terms(100);
    let mut rig = reopen_damaged(close(written(&batches)), &batches[1]);
    let other = [records(3, 0, 1), records(3, 2, 1), marker(8, 4..5, Content::Start)];
    assert!(rig.replicas[0].term_search(0).unwrap().learn(&spans(&other), Offset(5)));
    rig.poll(0);
    rig.pass(1);
    assert_history(&rig, 0, Position::default(), &batches);
}

#[test]
fn a_log_can_be_truncated_right_after_a_damaged_batch() {
    let batches: Vec<Batch> = (0..4).map(|index| records(9, 2 * index, 100)).collect();
    let mut rig = reopen_damaged(close(written(&batches)), &batches[1]);
    rig.push(DiskOp::Truncate { log: 0, end: Offset(4) });
    rig.append(records(9, 4, 7));
    rig.settle();
    let mut rig = rig.restart(1);
    rig.open(2).unwrap();
    assert_eq!(rig.read(0, Offset(4)), [records(9, 4, 7)]);
}

#[test]
fn recovery_after_a_kill_passes_over_damage_in_the_last_segment() {
    let batches: Vec<Batch> = (0..40).map(|index| records(9, 2 * index, 35_000)).collect();
    // One of these lengths leaves the damaged batch in the last segment, before a batch that proves it durable.
    for count in 38..=40 {
        let mut rig = reopen_damaged(written(&batches[..count]), &batches[count - 2]);
        assert_history(&rig, 0, Position::default(), &batches[..count]);
        assert_eq!(rig.read(0, batches[count - 1].offsets.start), batches[count - 1..count]);
    }
}
