//! Volumes that are full or missing, and logs that are unreadable or damaged.

use super::*;

#[test]
fn writes_to_a_volume_that_is_nearly_full_are_refused_and_go_on_when_there_is_space() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 1);
    broker.disk.set_volume_bytes(VolumeId(0), 12 * MIB);
    broker.run(Duration::from_secs(2));
    let output = broker.publish_and_wait(1, None);
    assert!(
        matches!(output, ShardOutput::Refused { token: JobToken(1), why: NotWritten::NoSpace { volume: 0 } }),
        "{output:?}"
    );
    assert_eq!(broker.read(0, 0), [0], "reading goes on");
    broker.disk.set_volume_bytes(VolumeId(0), 256 * MIB);
    broker.run(Duration::from_secs(2));
    assert_eq!(broker.stored(2, None), 1);
}

#[test]
fn a_missing_volume_directory_is_not_reported_as_full_and_recovers() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    broker.disk.choose_faults(|op| {
        let by_name =
            matches!(op.kind, OpKind::Open | OpKind::Rename | OpKind::Unlink | OpKind::List | OpKind::Space);
        by_name.then_some(Fault::Error(DiskError::Missing))
    });
    let mut refused = None;
    for token in 0..200 {
        let records = Records::from_payloads([vec![7; 20_000]]);
        broker.send(0, Job::new(JobToken(token), records, None));
        broker.run(Duration::from_millis(20));
        // A publish that times out waiting for room is refused as late, and the next one is retried.
        broker.returned.clear();
        broker.at = QueuePosition { epoch: broker.at.epoch + 1, seq: 0 };
        refused = std::mem::take(&mut broker.outputs).into_iter().find_map(|output| match output {
            ShardOutput::Refused { why, .. } => Some(why),
            _ => None,
        });
        if refused.is_some() {
            break;
        }
    }
    assert_eq!(refused, Some(NotWritten::VolumeGone { volume: 0 }));
    broker.disk.choose_faults(|_| None);
    broker.run(Duration::from_secs(2));
    broker.outputs.clear();
    broker.publish(0, 1_000, None);
    broker.run(Duration::from_millis(20));
    assert!(matches!(broker.settled()[..], [(1_000, Some(_))]));
}

#[test]
fn an_unreadable_range_is_reported_and_other_reads_continue() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    for token in 0..20 {
        broker.publish(0, token, None);
    }
    broker.run(Duration::from_millis(20));
    let mut broker = broker.restart(Fsync::OnCommit);
    broker.inject(OpKind::Read, IO_ERROR);
    let token = SubToken(1);
    broker.submit(0, ShardInput::Subscribe { token, start: Start::Earliest, hold: false });
    broker.submit(0, ShardInput::Pull { reader: Reader::CatchUp(token), from: Offset(3), bytes_max: 4_096 });
    broker.run(Duration::from_millis(20));
    let lost =
        |output: &ShardOutput| matches!(output, ShardOutput::PageLost { why: PageLoss::Unreadable, .. });
    assert!(broker.outputs.iter().any(lost), "{:?}", broker.outputs);
    broker.outputs.clear();
    assert_eq!(broker.stored(20, None), 20);
}

#[test]
fn a_damaged_batch_ends_reading_with_its_range_and_what_is_behind_is_served() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 20).restart_damaged(Fsync::OnCommit, 7);
    let token = SubToken(1);
    broker.submit(0, ShardInput::Subscribe { token, start: Start::Earliest, hold: false });
    broker.run(Duration::from_millis(20));
    broker.outputs.clear();
    for (from, pages) in [(0, true), (7, false)] {
        let pull =
            ShardInput::Pull { reader: Reader::CatchUp(token), from: Offset(from), bytes_max: 64 << 10 };
        broker.submit(0, pull);
        broker.run(Duration::from_millis(20));
        let due = match &broker.outputs[..] {
            [ShardOutput::Page { page, .. }] => pages && page.next == Offset(7),
            [ShardOutput::PageLost { why, .. }] => {
                !pages && *why == PageLoss::Damaged { from: Offset(7), next: Offset(8) }
            }
            _ => false,
        };
        assert!(due, "from {from}: {:?}", broker.outputs);
        broker.outputs.clear();
    }
    assert_eq!(broker.stored(20, None), 20);
    assert_eq!(broker.read(0, 8), (8..=20).collect::<Vec<_>>());
}

#[test]
fn an_idempotent_publish_is_refused_only_if_its_batches_may_be_in_the_damage() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    let of = |producer, sequence| Some((ProducerId(producer), Sequence(sequence)));
    let sent = [of(7, 0), of(7, 1), of(8, 0), None, of(8, 1), of(9, 0), of(7, 2)];
    for (token, producer) in (0..).zip(sent) {
        assert_eq!(broker.stored(token, producer), token);
    }
    let mut broker = broker.restart_damaged(Fsync::OnCommit, 4);
    let refused = |output: ShardOutput| {
        let next = Offset(5);
        matches!(output, ShardOutput::Refused { why: NotWritten::Damaged { next: at }, .. } if at == next)
    };
    assert!(refused(broker.publish_and_wait(4, of(8, 1))), "it is there, in the damage");
    assert!(refused(broker.publish_and_wait(50, of(8, 2))));
    assert!(refused(broker.publish_and_wait(51, of(77, 0))), "it may be there");
    assert_eq!(broker.stored(2, of(8, 0)), 2, "the first copy can be read");
    assert_eq!(broker.stored(6, of(7, 2)), 6);
    assert_eq!(broker.stored(7, of(7, 3)), 7, "what came behind the damage was the next one before");
    assert_eq!(broker.stored(8, of(9, 1)), 8);
    assert_eq!(broker.stored(9, None), 9);
    let fresh = ProducerIds::new(1, CoreId(2)).take().0;
    let gone = NotWritten::Number(NumberRefusal::Unknown);
    let unknown = broker.publish_and_wait(52, of(fresh, 1));
    assert!(matches!(unknown, ShardOutput::Refused { why, .. } if why == gone), "{unknown:?}");
    assert_eq!(broker.stored(10, of(fresh, 0)), 10, "its id was given after the start, the damage is older");
    assert_eq!(broker.stored(11, of(fresh, 1)), 11);
    assert_eq!(broker.stored(11, of(fresh, 1)), 11);
    // Retention removes the damaged records.
    broker.move_start(5);
    broker.run(Duration::from_millis(20));
    assert_eq!(broker.stored(12, of(77, 0)), 12);
}
