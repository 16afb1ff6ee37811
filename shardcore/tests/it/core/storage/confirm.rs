//! Publishes that the disk does not confirm.

use super::*;

#[test]
fn a_publish_to_a_stalled_disk_has_an_unknown_outcome_but_is_stored() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    let number = Some((ProducerId(7), Sequence(0)));
    assert_eq!(broker.stored(0, None), 0);
    broker.inject_in("slots/", OpKind::Write, Fault::Stall(Duration::from_secs(30)));
    broker.publish(0, 1, None);
    broker.run(Duration::from_secs(31));
    assert_eq!(broker.settled(), [(1, Some(1))], "a stall of half a minute ends well");
    broker.run(Duration::from_secs(31));
    broker.inject_in("slots/", OpKind::Write, Fault::Stall(Duration::from_secs(100)));
    broker.publish(0, 2, None);
    broker.publish(0, 3, number);
    broker.run(Duration::from_secs(20));
    let again = |token| Job::new(JobToken(token), Records::from_payloads([3u64.to_be_bytes()]), number);
    broker.send(0, again(4));
    broker.run(Duration::from_secs(39));
    assert_eq!(broker.settled(), []);
    broker.run(Duration::from_secs(2));
    let outputs = std::mem::take(&mut broker.outputs);
    let late = |token| {
        matches!(
            outputs[token],
            ShardOutput::Unknown { token: JobToken(_), why: UnknownOutcome::Unconfirmed }
        )
    };
    assert!(outputs.len() == 2 && late(0) && late(1), "{outputs:?}");
    let refusal = Refusal::outcome_unknown(UnknownOutcome::Unconfirmed);
    assert_eq!((refusal.code, refusal.reason), (ErrorCode::Unacknowledged, Some("disk_unanswered")));
    // The duplicate of the idempotent publish arrived later.
    broker.run(Duration::from_secs(20));
    assert_eq!(broker.settled(), [(4, None)]);
    broker.inject_in("slots/", OpKind::Write, Fault::Stall(Duration::ZERO));
    broker.run(Duration::from_secs(100));
    assert_eq!(broker.settled(), [], "each was answered once");
    assert_eq!(broker.read(0, 0), [0, 1, 2, 3]);
    broker.send(0, again(5));
    broker.publish(0, 6, None);
    broker.run(Duration::from_millis(20));
    assert_eq!(broker.settled(), [(5, Some(3)), (6, Some(4))], "the number is known");
}
