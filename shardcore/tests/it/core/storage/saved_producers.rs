//! Retries of idempotent batches that have left the log.

use super::groups::{broker, grant};
use super::saved_ids::{offsets, reboot, restart_without_group_log};
use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// Sends a batch of two records, without waiting for the reply.
fn send(broker: &mut TestBroker, producer: u64, sequence: u64) {
    let records = Records::from_payloads([[0; 100]; 2]);
    broker.send(0, Job::new(JobToken(0), records, Some((ProducerId(producer), Sequence(sequence)))));
}

/// Sends a batch, and returns its first offset.
fn publish(broker: &mut TestBroker, producer: u64, sequence: u64) -> Result<u64, NotWritten> {
    send(broker, producer, sequence);
    broker.run(SECOND);
    match broker.outputs.pop() {
        Some(ShardOutput::Published { base, .. }) => Ok(base.0),
        Some(ShardOutput::Refused { why, .. }) => Err(why),
        other => panic!("{other:?}"),
    }
}

const UNKNOWN: Result<u64, NotWritten> = Err(NotWritten::Number(NumberRefusal::Unknown));

#[test]
fn a_retry_gets_its_offset_after_a_trim_and_a_power_loss_right_after_it() {
    for policy in [Fsync::OnCommit, Fsync::None] {
        let mut broker = broker(policy, 0);
        let all = |broker: &mut TestBroker| {
            [(7, 0), (8, 0), (7, 1), (7, 2)].map(|(producer, sequence)| publish(broker, producer, sequence))
        };
        assert_eq!(all(&mut broker), [0, 2, 4, 6].map(Ok));
        for (boot, before) in [(2, 2), (3, 5), (4, 8)] {
            broker.trim(before, TrimState::Keep);
            broker = reboot(broker, policy, boot);
            assert_eq!(all(&mut broker), [0, 2, 4, 6].map(Ok), "trimmed to {before}");
        }
        assert!(publish(&mut broker, 8, 1).is_ok_and(|base| base >= 8));
    }
}

#[test]
fn batches_outlast_size_retention_and_the_compaction_of_the_group_log() {
    let policy = Fsync::OnCommit;
    let retention = Retention { bytes: Some(64 << 10), age_ms: None };
    let mut broker = TestBroker::with_settings(&|| StoreSettings { retention, ..settings(policy) });
    grant(&mut broker, &mut Vec::new());
    broker.serve(0, LogSource::New);
    assert_eq!(publish(&mut broker, 0, 0), Ok(0));
    // The loop ends right after a compaction.
    let mut sequence = 0;
    while offsets(&mut broker, LogRole::Groups).is_none_or(|log| log.start == 0) {
        assert!(sequence < 100, "the group log is never compacted");
        (1..=1_000).for_each(|producer| send(&mut broker, producer, sequence));
        broker.run(2 * SECOND);
        assert_eq!(broker.settled().len(), 1_000);
        sequence += 1;
    }
    assert!(offsets(&mut broker, LogRole::Records).unwrap().start > 2_000);
    broker = reboot(broker, policy, 2);
    assert_eq!([0, 1, 1_000].map(|producer| publish(&mut broker, producer, 0)), [0, 2, 2_000].map(Ok));
}

#[test]
fn a_saved_state_that_the_start_has_passed_is_not_used() {
    let mut broker = broker(Fsync::OnCommit, 0);
    assert_eq!([0, 1].map(|sequence| publish(&mut broker, 7, sequence)), [Ok(0), Ok(2)]);
    broker.trim(2, TrimState::Keep);
    // Without a group log, the next trim cannot save its batch, and goes ahead all the same.
    broker = restart_without_group_log(broker);
    broker.trim(4, TrimState::Keep);
    broker = reboot(broker, Fsync::OnCommit, 2);
    // A sequence gap would be fatal to the producer, whereas an unknown producer can start again.
    assert_eq!(publish(&mut broker, 7, 2), UNKNOWN);
}

#[test]
fn removed_batches_last_for_a_day_unless_they_exceed_their_memory() {
    let mut broker = broker(Fsync::OnCommit, 0);
    assert_eq!([7, 8, 9].map(|producer| publish(&mut broker, producer, 0)), [0, 2, 4].map(Ok));
    broker.trim(6, TrimState::Keep);
    // This is enough for two producers.
    broker.set_limits(CoreLimits { state_bytes_max: 1_000, ..CoreLimits::default() });
    broker.run(SECOND);
    broker.now += 23 * HOUR;
    assert_eq!([publish(&mut broker, 7, 1), publish(&mut broker, 8, 0)], [UNKNOWN, Ok(2)]);
    broker.now += 2 * HOUR;
    broker.run(SECOND);
    assert_eq!(publish(&mut broker, 9, 1), UNKNOWN);
    broker = reboot(broker, Fsync::OnCommit, 2);
    assert_eq!(publish(&mut broker, 9, 1), UNKNOWN);
}
