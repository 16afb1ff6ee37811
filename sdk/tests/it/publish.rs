//! Publishing against a scripted broker.

use std::collections::HashMap;
use std::time::Duration;

use crate::fake::{AckTiming, DEADLINE, FakeBroker, SHORT_TIMEOUT, soon};
use felix_sdk::{
    AckMode, BatchLimits, Bytes, Deadlines, Error, ErrorCode, KeyMapping, Offset, PublishError, Publisher,
    Receipt, RetryClass, TryPublishError, shard_for,
};

pub fn key(text: &str) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(text.as_bytes()))
}

/// A publisher that merges no sends.
pub async fn open_one_by_one(broker: &FakeBroker) -> Publisher {
    broker.connect().await.publisher("s").batch(BatchLimits::one_send_per_frame()).open().await.unwrap()
}

/// Sends each number as a record without a key.
pub async fn send(publisher: &Publisher, numbers: std::ops::Range<u32>) -> Vec<Receipt> {
    let mut receipts = Vec::new();
    for number in numbers {
        receipts.push(publisher.send(number.to_string(), None).await.unwrap());
    }
    receipts
}

pub async fn all_ok(receipts: Vec<Receipt>) -> Vec<felix_sdk::Published> {
    let mut published = Vec::new();
    for receipt in receipts {
        published.push(soon(receipt).await.expect("stored"));
    }
    published
}

/// For every key, the numbers its records carry, in the order of the log.
pub fn by_key(broker: &FakeBroker) -> HashMap<String, Vec<u32>> {
    let state = broker.state.lock();
    let mut found: HashMap<String, Vec<u32>> = HashMap::new();
    for record in state.records.iter().flatten() {
        let text = std::str::from_utf8(record).expect("text");
        let (key, number) = text.split_once(':').expect("key:number");
        found.entry(key.to_owned()).or_default().push(number.parse().expect("a number"));
    }
    found
}

#[tokio::test]
async fn records_reach_the_shard_of_their_key_in_order_with_their_offsets() {
    let (broker, client) = FakeBroker::connected(4).await;
    let publisher = client.publisher("s").open().await.unwrap();
    let mut receipts = Vec::new();
    for number in 0..200 {
        let name = format!("k{}", number % 10);
        receipts.push(publisher.send(format!("{name}:{number}"), key(&name)).await.unwrap());
    }
    for (number, published) in all_ok(receipts).await.into_iter().enumerate() {
        let name = format!("k{}", number % 10);
        let shard = shard_for(Some(name.as_bytes()), 4, KeyMapping::JumpHash).get();
        assert_eq!(published.shard, shard);
        let state = broker.state.lock();
        let stored = &state.records[shard as usize][published.offset.unwrap().get() as usize];
        assert_eq!(stored, format!("{name}:{number}").as_bytes());
    }
    assert!(by_key(&broker).values().all(|numbers| numbers.is_sorted() && numbers.len() == 20));
    assert!(broker.state.lock().publishes.iter().all(|p| p.acked && p.declared_width == Some(4)));
}

#[tokio::test]
async fn a_batch_is_one_frame_and_its_receipt_names_the_first_offset() {
    let (broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("ns/s").batch(BatchLimits::one_send_per_frame()).open().await.unwrap();
    let batch = |n: usize| (0..n).map(|i| Bytes::from(format!("r{i}"))).collect::<Vec<_>>();
    let first = publisher.send_batch(batch(3), None).await.unwrap().await.unwrap();
    let second = publisher.send_batch(batch(5), None).await.unwrap().await.unwrap();
    assert_eq!((first.offset, second.offset), (Some(Offset(0)), Some(Offset(3))));
    let sizes: Vec<_> = broker.state.lock().publishes.iter().map(|p| p.records).collect();
    assert_eq!(sizes, [3, 5]);
}

#[tokio::test]
async fn bundled_responses_out_of_order_reach_their_receipts() {
    let broker = FakeBroker::start_with(1, |s| s.ack_timing = AckTiming::ReversedInGroups(4)).await;
    let publisher = open_one_by_one(&broker).await;
    let receipts = send(&publisher, 0..12).await;
    let offsets: Vec<_> = all_ok(receipts).await.into_iter().map(|p| p.offset.unwrap().get()).collect();
    assert_eq!(offsets, (0..12).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_response_out_of_order_on_a_shards_own_stream_ends_the_stream_as_unknown() {
    let broker = FakeBroker::start_with(1, |s| s.own_streams = true).await;
    broker.state.change(|s| s.ack_timing = AckTiming::ReversedInGroups(2));
    let publisher = open_one_by_one(&broker).await;
    let first = publisher.send("a", None).await.unwrap();
    let second = publisher.send("b", None).await.unwrap();
    assert!(first.await.unwrap_err().is_outcome_unknown());
    assert!(second.await.unwrap_err().is_outcome_unknown());
}

#[tokio::test]
async fn no_more_than_the_granted_window_is_unanswered() {
    let broker = FakeBroker::start(1).await;
    broker.state.change(|s| {
        s.own_streams = true;
        s.window = 3;
        s.ack_timing = AckTiming::Held;
    });
    let publisher = open_one_by_one(&broker).await;
    let receipts = send(&publisher, 0..30).await;
    broker.state.when("a full window", |s| s.unanswered == 3).await;
    broker.state.change(|s| s.ack_timing = AckTiming::Prompt);
    assert_eq!(all_ok(receipts).await.len(), 30);
    assert_eq!(broker.state.lock().unanswered_most, 3);
}

#[tokio::test]
async fn a_full_budget_fails_a_try_and_makes_a_send_wait() {
    let broker = FakeBroker::start_with(1, |s| s.ack_timing = AckTiming::Held).await;
    let client = broker.connect().await;
    let publisher = client.publisher("s").budget_bytes(10_000).open().await.unwrap();
    let record = Bytes::from(vec![7; 4_000]);
    let first = publisher.try_publish(record.clone(), None).unwrap();
    let second = publisher.try_publish(record.clone(), None).unwrap();
    assert_eq!(publisher.try_publish(record.clone(), None).unwrap_err(), TryPublishError::Full);
    let waiting = tokio::spawn({
        let publisher = publisher.clone();
        // Larger than the whole budget, so it is sent once nothing else is queued.
        async move { publisher.send(vec![8; 50_000], None).await.unwrap().await }
    });
    broker.state.when("both taken", |s| s.record_count() == 2).await;
    broker.state.change(|s| s.ack_timing = AckTiming::Prompt);
    all_ok(vec![first, second]).await;
    assert_eq!(waiting.await.unwrap().unwrap().offset, Some(Offset(2)));
}

#[tokio::test]
async fn what_can_never_be_sent_is_refused_here() {
    let (_broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("s").open().await.unwrap();
    let huge = publisher.send(vec![0; 16 << 20], None).await.unwrap_err();
    assert!(matches!(huge, PublishError::TooLarge { .. }), "{huge:?}");
    let parts = vec![Bytes::from(vec![0; 6 << 20]); 3];
    assert!(matches!(publisher.send_batch(parts, None).await, Err(PublishError::TooLarge { .. })));
    let none = publisher.send_batch(Vec::new(), None).await.unwrap_err();
    assert!(matches!(none, PublishError::RecordCount { records: 0, .. }));
    let key = Bytes::from(vec![0; 65_536]);
    assert!(matches!(publisher.try_publish("r", Some(key)), Err(TryPublishError::Publish(_))));
    // The largest deliverable record is accepted.
    let largest = vec![1; felix_wire::limits::RECORD_LEN_MAX - 200];
    assert_eq!(publisher.send(largest, None).await.unwrap().await.unwrap().offset, Some(Offset(0)));
}

#[tokio::test]
async fn a_wider_stream_is_noticed_and_nothing_is_lost_doubled_or_reordered() {
    let (broker, client) = FakeBroker::connected(2).await;
    let publisher = client.publisher("s").open().await.unwrap();
    let mut receipts = Vec::new();
    for number in 0..300 {
        if number == 100 {
            broker.state.change(|s| {
                s.shards = 5;
                s.records.resize(5, Vec::new());
            });
        }
        let name = format!("k{}", number % 7);
        receipts.push(publisher.send(format!("{name}:{number}"), key(&name)).await.unwrap());
    }
    all_ok(receipts).await;
    assert_eq!(publisher.shard_count(), 5);
    assert_eq!(broker.state.lock().record_count(), 300);
    // A key that moved has its older records in its old shard: count all, order within each shard.
    let total: usize = by_key(&broker).values().map(Vec::len).sum();
    assert_eq!(total, 300);
    for log in &broker.state.lock().records {
        let mut last: HashMap<&str, u32> = HashMap::new();
        for record in log {
            let (name, number) = std::str::from_utf8(record).unwrap().split_once(':').unwrap();
            let number: u32 = number.parse().unwrap();
            assert!(last.insert(name, number).is_none_or(|before| before < number), "{name} out of order");
        }
    }
}

#[tokio::test]
async fn a_width_refused_once_is_declared_again_for_the_same_shards() {
    let (broker, client) = FakeBroker::connected(2).await;
    let publisher = client.publisher("s").open().await.unwrap();
    broker.state.change(|s| s.refuse_next.push_back(ErrorCode::StaleWidth));
    let published = publisher.send("k:1", key("k")).await.unwrap().await.unwrap();
    assert_eq!(published.offset, Some(Offset(0)));
    assert_eq!(broker.state.lock().record_count(), 1);
}

#[tokio::test]
async fn transient_refusals_are_retried_and_final_ones_are_reported() {
    let (broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("s").open().await.unwrap();
    for code in
        [ErrorCode::Overloaded, ErrorCode::ShardUnavailable, ErrorCode::NotLeader, ErrorCode::Unauthenticated]
    {
        broker.state.change(|s| s.refuse_next.push_back(code.clone()));
        publisher.send("again", None).await.unwrap().await.unwrap_or_else(|e| panic!("{code}: {e}"));
    }
    broker.state.change(|s| s.refuse_next.push_back(ErrorCode::Forbidden));
    let refused = publisher.send("no", None).await.unwrap().await.unwrap_err();
    assert_eq!((refused.code(), refused.is_outcome_unknown()), (Some(&ErrorCode::Forbidden), false));
    broker.state.change(|s| s.refuse_next.push_back(ErrorCode::QuorumTimeout));
    assert!(publisher.send("maybe", None).await.unwrap().await.unwrap_err().is_outcome_unknown());
    assert_eq!(broker.state.lock().record_count(), 4);
}

#[tokio::test]
async fn without_retries_an_overloaded_broker_is_reported_at_once() {
    let (broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("s").retry_refused(Duration::ZERO).open().await.unwrap();
    broker.state.change(|s| s.refuse_next.push_back(ErrorCode::Overloaded));
    let refused = publisher.send("r", None).await.unwrap().await.unwrap_err();
    assert_eq!(refused.code(), Some(&ErrorCode::Overloaded));
}

#[tokio::test]
async fn a_lost_connection_leaves_publishes_in_flight_unknown_and_later_ones_go_on() {
    let mut broker = FakeBroker::start_with(1, |s| s.ack_timing = AckTiming::Held).await;
    let publisher = open_one_by_one(&broker).await;
    let flying = send(&publisher, 0..5).await;
    broker.state.when("all five", |s| s.record_count() == 5).await;
    broker.restart().await;
    for receipt in flying {
        let lost = soon(receipt).await.unwrap_err();
        assert!(lost.is_outcome_unknown(), "{lost:?}");
    }
    broker.state.change(|s| s.ack_timing = AckTiming::Prompt);
    let next = publisher.send("5", None).await.unwrap().await.unwrap();
    assert_eq!(next.offset, Some(Offset(5)));
}

#[tokio::test]
async fn an_unreachable_broker_is_reported_with_nothing_written() {
    let mut broker = FakeBroker::start(1).await;
    let client = broker.connect_with(Deadlines { connect: SHORT_TIMEOUT, ..Deadlines::default() }).await;
    let publisher = client.publisher("s").retry_refused(SHORT_TIMEOUT).open().await.unwrap();
    publisher.send("a", None).await.unwrap().await.unwrap();
    broker.stop().await;
    let receipt = publisher.send("b", None).await.unwrap();
    let error = soon(receipt).await.unwrap_err();
    assert!(matches!(error, PublishError::Unavailable(_)), "{error:?}");
    assert!(!error.is_outcome_unknown());
}

#[tokio::test]
async fn a_partial_batch_lingers_and_a_full_one_does_not() {
    let (broker, client) = FakeBroker::connected(1).await;
    let hour = BatchLimits { max_records: 10, max_bytes: 1 << 20, linger: Duration::from_secs(3_600) };
    let publisher = client.publisher("s").batch(hour).open().await.unwrap();
    let receipts = send(&publisher, 0..25).await;
    broker.state.when("two full frames", |s| s.record_count() == 20).await;
    publisher.flush().await.unwrap();
    all_ok(receipts).await;
    let sizes: Vec<_> = broker.state.lock().publishes.iter().map(|p| p.records).collect();
    assert_eq!(sizes, [10, 10, 5]);
}

#[tokio::test]
async fn a_frame_that_cannot_become_full_does_not_linger() {
    let (broker, client) = FakeBroker::connected(1).await;
    let limits = BatchLimits { max_records: 1_000, max_bytes: 1 << 20, linger: Duration::from_secs(3_600) };
    let publisher = client.publisher("s").batch(limits).budget_bytes(1_000).open().await.unwrap();
    let mut receipts = Vec::new();
    let sending = async {
        for number in 0..100 {
            receipts.push(publisher.send(format!("{number}"), None).await.unwrap());
        }
    };
    tokio::time::timeout(DEADLINE, sending).await.expect("the budget comes back");
    publisher.flush().await.unwrap();
    all_ok(std::mem::take(&mut receipts)).await;
    // The same for sends that do not wait for room.
    let sending = async {
        for number in 0..100 {
            loop {
                match publisher.try_publish(format!("{number}"), None) {
                    Ok(receipt) => break receipts.push(receipt),
                    Err(TryPublishError::Full) => drop(receipts.remove(0).await.unwrap()),
                    Err(error) => panic!("{error}"),
                }
            }
        }
    };
    tokio::time::timeout(DEADLINE, sending).await.expect("the receipts come");
    publisher.flush().await.unwrap();
    assert_eq!(broker.state.lock().record_count(), 200);
    assert!(broker.state.lock().publishes.iter().any(|p| p.records > 1), "frames are merged still");
}

#[tokio::test]
async fn limits_above_those_of_the_protocol_are_taken_as_these() {
    let (broker, client) = FakeBroker::connected(1).await;
    let most =
        BatchLimits { max_records: usize::MAX, max_bytes: usize::MAX, linger: Duration::from_secs(3_600) };
    let publisher = client.publisher("s").batch(most).budget_bytes(64 << 20).open().await.unwrap();
    let mut receipts = Vec::new();
    for _ in 0..70_000 {
        receipts.push(publisher.send("", None).await.unwrap());
    }
    broker.state.when("a full frame", |s| s.record_count() == 65_536).await;
    publisher.flush().await.unwrap();
    all_ok(receipts).await;
}

/// A record for every shard.
pub async fn one_for_each_shard(publisher: &Publisher, shards: u32) -> Vec<Receipt> {
    let mut left: Vec<u32> = (0..shards).collect();
    let mut receipts = Vec::new();
    for number in 0_u64.. {
        let name = number.to_string();
        let shard = shard_for(Some(name.as_bytes()), shards, KeyMapping::JumpHash).get();
        if let Ok(at) = left.binary_search(&shard) {
            left.remove(at);
            receipts.push(publisher.send(name.clone(), key(&name)).await.unwrap());
        }
        if left.is_empty() {
            break;
        }
    }
    receipts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_shards_than_a_connection_has_streams_get_another_connection() {
    let broker = FakeBroker::start_with(1_600, |s| s.own_streams = true).await;
    let client = broker.connect().await;
    let publisher = client.publisher("s").open().await.unwrap();
    let receipts = one_for_each_shard(&publisher, 1_600).await;
    assert_eq!(all_ok(receipts).await.len(), 1_600);
    // 768 each.
    assert_eq!(client.connection_count(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_allows_few_streams_gets_more_connections() {
    let broker = FakeBroker::start_with_streams(20, 8).await;
    broker.state.change(|s| s.own_streams = true);
    let client = broker.connect_with(Deadlines { request: SHORT_TIMEOUT, ..Deadlines::default() }).await;
    let publisher = client.publisher("s").retry_refused(DEADLINE).open().await.unwrap();
    let receipts = one_for_each_shard(&publisher, 20).await;
    assert_eq!(all_ok(receipts).await.len(), 20);
    assert!(client.connection_count() >= 3, "{}", client.connection_count());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_the_connection_limit_the_error_names_what_was_awaited() {
    let broker = FakeBroker::start_with_streams(24, 2).await;
    broker.state.change(|s| s.own_streams = true);
    let client = broker.connect_with(Deadlines { request: SHORT_TIMEOUT / 2, ..Deadlines::default() }).await;
    let publisher = client.publisher("s").retry_refused(2 * SHORT_TIMEOUT).open().await.unwrap();
    let receipts = one_for_each_shard(&publisher, 24).await;
    let mut errors = Vec::new();
    for receipt in receipts {
        errors.extend(soon(receipt).await.err());
    }
    assert!(!errors.is_empty(), "there are only 8 connections");
    for error in errors {
        assert!(matches!(error, PublishError::Unavailable(Error::NoStream { .. })), "{error:?}");
        assert_eq!(error.retry_class(), RetryClass::Retry);
        assert!(error.to_string().contains("no stream to the broker is free"), "{error}");
    }
}

#[tokio::test]
async fn unacknowledged_records_have_all_arrived_when_a_flush_returns() {
    let (broker, client) = FakeBroker::connected(3).await;
    let publisher = client.publisher("s").ack(AckMode::None).open().await.unwrap();
    for round in 1..=3usize {
        for number in 0..1_000 {
            let name = format!("k{}", number % 9);
            let receipt =
                publisher.send(format!("{name}:{}", round * 1_000 + number), key(&name)).await.unwrap();
            assert_eq!(receipt.await.unwrap().offset, None);
        }
        publisher.flush().await.unwrap();
        assert_eq!(broker.state.lock().record_count(), round * 1_000);
    }
    assert!(by_key(&broker).values().all(|numbers| numbers.is_sorted()));
    assert!(broker.state.lock().publishes.iter().all(|publish| !publish.acked));
}

#[tokio::test]
async fn a_flush_reports_the_failures_that_no_receipt_has_reported() {
    let (broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("s").open().await.unwrap();
    let refused = async || {
        broker.state.change(|s| s.refuse_next.push_back(ErrorCode::Forbidden));
        publisher.send("refused", None).await
    };
    drop(refused().await.unwrap());
    assert_eq!(publisher.flush().await.unwrap_err().code(), Some(&ErrorCode::Forbidden));
    publisher.flush().await.expect("a failure is reported by one flush");

    refused().await.unwrap().await.unwrap_err();
    publisher.flush().await.expect("the receipt has reported it");

    let unread = refused().await.unwrap();
    assert_eq!(publisher.flush().await.unwrap_err(), unread.await.unwrap_err());
    publisher.flush().await.unwrap();

    // Dropped only after it has failed.
    let unread = refused().await.unwrap();
    broker.state.when("the refusal", |s| s.refuse_next.is_empty()).await;
    publisher.send("stored", None).await.unwrap().await.unwrap();
    drop(unread);
    publisher.clone().close().await.unwrap_err();
    assert_eq!(publisher.send("late", None).await.unwrap_err(), PublishError::Closed);
    publisher.flush().await.expect("the send itself has reported it");
}

#[tokio::test]
async fn close_prefers_an_unknown_outcome_to_an_earlier_refusal() {
    let (mut broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("s").open().await.unwrap();
    broker.state.change(|s| s.refuse_next.push_back(ErrorCode::Forbidden));
    drop(publisher.send("refused", None).await.unwrap());
    broker.state.when("the refusal", |s| s.refuse_next.is_empty()).await;
    publisher.send("stored", None).await.unwrap().await.unwrap();
    broker.state.change(|s| s.ack_timing = AckTiming::Held);
    drop(publisher.send("unanswered", None).await.unwrap());
    broker.state.when("the record", |s| s.record_count() == 2).await;
    broker.stop().await;
    assert!(publisher.close().await.unwrap_err().is_outcome_unknown());
}

#[tokio::test]
async fn flush_reports_unacknowledged_records_on_a_lost_connection() {
    let (mut broker, client) = FakeBroker::connected(1).await;
    let publisher = client.publisher("s").ack(AckMode::None).open().await.unwrap();
    let _accepted = publisher.send("a", None).await.unwrap();
    broker.state.when("arrived", |s| s.record_count() == 1).await;
    broker.restart().await;
    // The first record was never confirmed, so the publisher cannot report it as delivered.
    let lost = soon(publisher.flush()).await.unwrap_err();
    assert!(matches!(lost, PublishError::MayBeLost { frames: 1 }), "{lost:?}");
    let _accepted = publisher.send("b", None).await.unwrap();
    publisher.flush().await.unwrap();
    assert_eq!(broker.state.lock().record_count(), 2);
}

#[tokio::test]
async fn what_was_accepted_is_sent_when_the_publisher_is_dropped_and_close_waits_for_it() {
    let (broker, client) = FakeBroker::connected(1).await;
    let linger = BatchLimits { linger: Duration::from_secs(3_600), ..BatchLimits::default() };
    let publisher = client.publisher("s").batch(linger).open().await.unwrap();
    let receipt = publisher.send("dropped", None).await.unwrap();
    drop(publisher);
    soon(receipt).await.unwrap();
    let publisher = client.publisher("s").ack(AckMode::None).batch(linger).open().await.unwrap();
    let other = publisher.clone();
    let _accepted = publisher.send("closed", None).await.unwrap();
    publisher.close().await.unwrap();
    assert_eq!(broker.state.lock().record_count(), 2);
    assert_eq!(other.send("late", None).await.unwrap_err(), PublishError::Closed);
}

#[tokio::test]
async fn an_unknown_stream_cannot_be_opened() {
    let broker = FakeBroker::start_with(1, |s| s.stream_known = false).await;
    let client = broker.connect().await;
    let error = client.publisher("nobody").open().await.err().unwrap();
    assert_eq!(error.code(), Some(&ErrorCode::NotFound));
}

#[tokio::test]
async fn a_stream_that_is_created_a_moment_later_is_found() {
    let broker = FakeBroker::start_with(1, |s| s.stream_known = false).await;
    let patient = Deadlines::default();
    let client = broker.connect_with(patient).await;
    let opening = tokio::spawn(async move { client.publisher("s").open().await.map(|p| p.shard_count()) });
    broker.state.when("a failed lookup", |s| s.failed_lookups > 0).await;
    broker.state.change(|s| s.stream_known = true);
    assert_eq!(opening.await.unwrap().unwrap(), 1);
}

#[tokio::test]
async fn an_owner_on_another_broker_is_published_to_directly_and_around_when_it_is_away() {
    let entry = FakeBroker::start(1).await;
    let mut owner = entry.sibling(1);
    let address = owner.addr.to_string();
    entry.state.change(|s| s.owner = Some(("node-b".to_owned(), address)));
    let client = entry.connect_with(Deadlines { connect: SHORT_TIMEOUT, ..Deadlines::default() }).await;
    let publisher = client.publisher("s").open().await.unwrap();
    publisher.send("direct", None).await.unwrap().await.unwrap();
    assert_eq!((entry.state.lock().record_count(), owner.state.lock().record_count()), (0, 1));
    owner.stop().await;
    let around = soon(publisher.send("around", None).await.unwrap()).await;
    // Whether the frame went to the lost connection depends on when the loss is noticed.
    if let Err(error) = around {
        assert!(error.is_outcome_unknown(), "{error:?}");
        publisher.send("around", None).await.unwrap().await.unwrap();
    }
    assert_eq!(entry.state.lock().record_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_old_leader_that_is_shutting_down_gets_time_to_answer_a_write_that_cannot_be_repeated() {
    // The paused clock jumps to the next timer. Small steps let packets arrive before any timeout.
    tokio::spawn(async {
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let successor = FakeBroker::start(2).await;
    let old = successor.sibling(2);
    successor.state.change(|s| s.owner = Some(("old".to_owned(), old.addr.to_string())));
    let publisher = successor.connect().await.publisher("s").open().await.unwrap();
    let [first, second] = [0, 1].map(|shard| {
        let mut keys = (0..).map(|number: u32| Bytes::from(number.to_string()));
        keys.find(|key| shard_for(Some(key), 2, KeyMapping::JumpHash).get() == shard)
    });
    old.state.change(|s| s.stalled.insert(0));
    let pending = publisher.send("pending", first).await.unwrap();
    publisher.send("before", second.clone()).await.unwrap().await.unwrap();
    old.state.when("both records", |s| s.record_count() == 2).await;

    successor
        .state
        .change(|s| (s.owner, s.generation) = (Some(("new".to_owned(), successor.addr.to_string())), 2));
    old.state.change(|s| {
        s.draining = true;
        s.refuse_next.push_back(ErrorCode::NotLeader);
    });
    // The other shard's refusal makes the publisher learn of the successor.
    publisher.send("after", second).await.unwrap().await.unwrap();
    assert_eq!(successor.state.lock().record_count(), 1);
    tokio::time::sleep(Duration::from_secs(2)).await;
    old.state.change(|s| s.stalled.clear());
    pending.await.unwrap();
}
