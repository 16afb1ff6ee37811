//! Commit state whose commits have left the log.

use std::ops::Range;

use felix_datapath::projection::commit::record::StateChange;
use felix_datapath::shard::request::{Reply, StreamRequest};

use super::streams::{call, commit, put, state};
use super::*;

const BY_AGE: Retention = Retention { bytes: None, age_ms: Some(3_000) };

fn broker(policy: Fsync, retention: Retention) -> TestBroker {
    let mut broker = TestBroker::with_settings(&|| StoreSettings { retention, ..settings(policy) });
    broker.serve(0, LogSource::New);
    broker
}

/// The offsets of the records.
fn ends(broker: &mut TestBroker) -> Range<u64> {
    match call(broker, StreamRequest::Ends) {
        Reply::Ends { start, end } => start.0..end.0,
        other => panic!("{other:?}"),
    }
}

/// The key's value and version.
fn value(broker: &mut TestBroker, key: &str) -> Option<(String, u64)> {
    let (value, version, _) = state(broker, key);
    value.zip(version)
}

fn pass_time(broker: &mut TestBroker, seconds: u32) {
    for _ in 0..seconds {
        broker.unix_ms += 1_000;
        broker.run(SECOND);
    }
}

#[test]
fn live_values_outlast_retention_with_their_versions_and_take_no_record() {
    let mut broker = broker(Fsync::OnCommit, BY_AGE);
    call(&mut broker, commit(0, &[put("balance", "100"), put("cart", "full"), put("name", "old")]));
    call(&mut broker, commit(1, &[put("name", "new"), StateChange::Delete { key: b"cart" }]));
    pass_time(&mut broker, 30);
    for _ in 0..2 {
        assert_eq!(ends(&mut broker), 2..2);
        assert!(broker.read(0, 2).is_empty());
        let values = ["balance", "name", "cart"].map(|key| value(&mut broker, key));
        assert_eq!(values, [Some(("100".into(), 0)), Some(("new".into(), 1)), None]);
        broker = broker.restart(Fsync::OnCommit);
    }
    assert_eq!(broker.stored(7, None), 3, "an idle shard writes its values only once");
    assert_eq!(broker.read(0, 2), [7]);
}

#[test]
fn a_live_reader_gets_the_records_on_both_sides_of_a_state_batch() {
    let mut broker = broker(Fsync::OnCommit, Retention::default());
    call(&mut broker, commit(0, &[put("balance", "100")]));
    broker.submit(0, ShardInput::Subscribe { token: SubToken(1), start: Start::Latest, hold: false });
    broker.run(SECOND);
    broker.outputs.clear();
    assert_eq!(broker.stored(5, None), 1);
    broker.trim(1, TrimState::Keep);
    let pull = |broker: &mut TestBroker, from| {
        broker.submit(0, ShardInput::Pull { reader: Reader::Live, from: Offset(from), bytes_max: 4_096 });
        broker.run(SECOND);
        let Some(ShardOutput::Page { page, .. }) = broker.outputs.pop() else { panic!("no page") };
        (Vec::from_iter(page.slots.iter().map(|slot| slot.base.0)), page.next.0)
    };
    assert_eq!(pull(&mut broker, 1), (vec![1], 3));
    assert_eq!(broker.stored(6, None), 3);
    assert_eq!(pull(&mut broker, 3), (vec![3], 4));
}

#[test]
fn a_trim_keeps_values_through_a_power_loss_and_a_purge_removes_them_wherever_they_are() {
    for policy in [Fsync::OnCommit, Fsync::None] {
        let mut broker = broker(policy, Retention::default());
        call(&mut broker, commit(0, &[put("old", "1")]));
        call(&mut broker, commit(1, &[put("newer", "2")]));
        broker.trim(2, TrimState::Keep);
        broker = broker.lose_power(policy);
        assert_eq!((ends(&mut broker), value(&mut broker, "old")), (2..2, Some(("1".into(), 0))));
        broker.trim(1, TrimState::Purge);
        for _ in 0..2 {
            assert_eq!(
                [value(&mut broker, "old"), value(&mut broker, "newer")],
                [None, Some(("2".into(), 1))]
            );
            broker = broker.lose_power(policy);
        }
    }
}

#[test]
fn a_snapshot_of_the_producers_does_not_hide_the_state_batches_at_the_end() {
    let (mut broker, large) = (broker(Fsync::OnCommit, Retention::default()), "x".repeat(200 << 10));
    call(&mut broker, commit(0, &[put("first", &large)]));
    assert_eq!(broker.stored(5, None), 1);
    pass_time(&mut broker, 5);
    broker.trim(1, TrimState::Keep);
    pass_time(&mut broker, 5);
    broker = broker.restart(Fsync::OnCommit);
    assert_eq!(ends(&mut broker), 1..2);
    assert_eq!(broker.stored(6, None), 3);
}

#[test]
fn a_restores_trim_leaves_only_the_values_that_the_original_had_kept() {
    let mut broker = broker(Fsync::OnCommit, Retention::default());
    call(&mut broker, commit(0, &[put("kept", "1")]));
    call(&mut broker, commit(1, &[put("purged", "2")]));
    broker.trim(1, TrimState::Keep);
    broker.trim(2, TrimState::Remaining);
    assert_eq!([value(&mut broker, "kept"), value(&mut broker, "purged")], [Some(("1".into(), 0)), None]);
}

#[test]
fn old_keys_neither_fill_the_disk_nor_displace_records() {
    let (limit, filler) = (512 << 10, "x".repeat(16 << 10));
    let mut broker = broker(Fsync::OnCommit, Retention { bytes: Some(limit), age_ms: None });
    // The state is three times as large as the limit, and one key changes all the time.
    for number in 0..800 {
        let key = if number < 96 { number.to_string() } else { "busy".to_owned() };
        call(&mut broker, commit(number, &[put(&key, &filler)]));
    }
    pass_time(&mut broker, 5);
    let held = ends(&mut broker);
    let records = broker.read(0, held.start).len() as u64;
    assert!((limit / (16 << 10)..400).contains(&records), "{records} records in {held:?}");
    for number in 0..96 {
        assert_eq!(value(&mut broker, &number.to_string()).map(|(value, _)| value).as_ref(), Some(&filler));
    }
}

#[test]
fn until_the_upgrade_is_finished_retention_stops_at_the_oldest_live_value() {
    let mut broker = broker(Fsync::OnCommit, BY_AGE);
    broker.cores[0].hosts_mut().logs_mut().unwrap().keeps_state = false;
    for (number, key) in [(0, "replaced"), (1, "live"), (2, "replaced")] {
        call(&mut broker, commit(number, &[put(key, "1")]));
    }
    pass_time(&mut broker, 30);
    assert_eq!((ends(&mut broker), value(&mut broker, "live")), (1..3, Some(("1".into(), 1))));
    assert_eq!(broker.stored(7, None), 3);
}
