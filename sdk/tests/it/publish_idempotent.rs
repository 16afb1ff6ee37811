//! Idempotent publishing against a scripted broker that loses or falsifies acks in every way.

use std::time::Duration;

use crate::fake::{AckTiming, DEADLINE, FakeBroker, Trick, soon};
use crate::publish::{all_ok, open_one_by_one, send};
use felix_sdk::{
    AckMode, BatchLimits, Bytes, Client, Deadlines, Error, ErrorCode, Idempotence, Offset, ProducerEnd,
    PublishError, PublisherBuilder, Receipt,
};
use felix_wire::client::RefusalReason;
use felix_wire::id::Sequence;

/// Each trick with a broker that gets bundles, and with one that gets a stream for each shard.
async fn on_both_paths(tricks: &[Trick]) -> Vec<(Trick, FakeBroker)> {
    let mut cases = Vec::new();
    for trick in tricks {
        let (bundled, own) = (FakeBroker::durable(1).await, FakeBroker::durable(1).await);
        own.state.change(|s| s.own_streams = true);
        cases.extend([(trick.clone(), bundled), (trick.clone(), own)]);
    }
    cases
}

fn one_by_one(client: &Client) -> PublisherBuilder {
    client.publisher("s").batch(BatchLimits::one_send_per_frame())
}

async fn offset(receipt: Receipt) -> u64 {
    soon(receipt).await.expect("stored").offset.expect("an offset").get()
}

/// The log of shard 0 is exactly these numbers in order.
fn assert_log(broker: &FakeBroker, numbers: std::ops::Range<u32>) {
    let expected: Vec<Bytes> = numbers.map(|number| Bytes::from(number.to_string())).collect();
    assert_eq!(broker.state.lock().records[0], expected);
}

#[tokio::test]
async fn only_durable_streams_are_idempotent() {
    for is_durable in [true, false] {
        let broker = FakeBroker::start_with(1, |s| s.durable = is_durable).await;
        let publisher = open_one_by_one(&broker).await;
        all_ok(send(&publisher, 0..3).await).await;
        assert_eq!(publisher.is_idempotent(), is_durable);
        let state = broker.state.lock();
        let numbers: Vec<_> = state.publishes.iter().map(|p| p.number.map(|(_, n)| n)).collect();
        let expected = if is_durable { vec![Some(0), Some(1), Some(2)] } else { vec![None; 3] };
        assert_eq!(numbers, expected);
    }
}

#[tokio::test]
async fn one_producer_serves_all_shards_and_each_shard_is_numbered_from_zero() {
    let broker = FakeBroker::durable(4).await;
    let publisher = open_one_by_one(&broker).await;
    let mut receipts = Vec::new();
    for number in 0..80u32 {
        let key = Bytes::from(format!("k{}", number % 10));
        receipts.push(publisher.send(number.to_string(), Some(key)).await.unwrap());
    }
    all_ok(receipts).await;
    let state = broker.state.lock();
    assert_eq!(state.producer_inits, 1);
    for shard in 0..4 {
        let seen = state.publishes.iter().filter(|publish| publish.shard == shard);
        let numbers: Vec<_> = seen.map(|publish| publish.number.unwrap().1).collect();
        assert!(numbers.iter().copied().eq(0..numbers.len() as u64), "shard {shard}: {numbers:?}");
    }
    let used: std::collections::HashSet<_> = state.publishes.iter().map(|publish| publish.shard).collect();
    assert!(used.len() > 1, "{used:?}");
}

#[tokio::test]
async fn idempotence_can_be_disabled_and_requiring_it_reports_why_it_fails() {
    let broker = FakeBroker::durable(1).await;
    let client = broker.connect().await;
    let off = one_by_one(&client).idempotent(Idempotence::Off).open().await.unwrap();
    soon(off.send("a", None).await.unwrap()).await.unwrap();
    let unacked = one_by_one(&client).ack(AckMode::None).open().await.unwrap();
    let _accepted = unacked.send("b", None).await.unwrap();
    unacked.flush().await.unwrap();
    assert!(broker.state.lock().publishes.iter().all(|publish| publish.number.is_none()));
    let insisting = || one_by_one(&client).idempotent(Idempotence::On);
    let error = insisting().ack(AckMode::None).open().await.err().unwrap();
    assert!(matches!(error, PublishError::Unavailable(Error::Config { .. })), "{error:?}");
    broker.state.change(|s| s.keeps_producers = false);
    let on = insisting().open().await.unwrap();
    let refused = soon(on.send("c", None).await.unwrap()).await.unwrap_err();
    assert_eq!(refused.refusal().unwrap().reason.as_deref(), Some("not_durable"));
}

#[tokio::test]
async fn a_stream_that_keeps_no_producers_is_published_to_without_idempotence() {
    let broker = FakeBroker::durable(1).await;
    broker.state.change(|s| s.keeps_producers = false);
    let publisher = open_one_by_one(&broker).await;
    for (number, receipt) in send(&publisher, 0..20).await.into_iter().enumerate() {
        assert_eq!(offset(receipt).await, number as u64);
    }
    assert_log(&broker, 0..20);
}

#[tokio::test]
async fn responses_lost_with_the_connection_cost_nothing_twice_and_no_order() {
    for (trick, broker) in on_both_paths(&[Trick::StoreAndCut, Trick::Cut]).await {
        broker.state.change(|s| s.tricks = std::iter::repeat_n(trick.clone(), 5).collect());
        let publisher = open_one_by_one(&broker).await;
        for (number, receipt) in send(&publisher, 0..40).await.into_iter().enumerate() {
            assert_eq!(offset(receipt).await, number as u64, "{trick:?}");
        }
        assert_log(&broker, 0..40);
        assert_eq!(broker.state.lock().producer_inits, 1, "{trick:?}");
    }
}

#[tokio::test]
async fn publishes_go_on_through_restarts_of_the_broker() {
    let mut broker = FakeBroker::durable(1).await;
    let publisher = open_one_by_one(&broker).await;
    let mut receipts = Vec::new();
    for round in 0..3u32 {
        broker.state.change(|s| s.ack_timing = AckTiming::Held);
        receipts.extend(send(&publisher, round * 30..round * 30 + 20).await);
        let taken = round as usize * 30 + 20;
        broker.state.when("all taken", |s| s.record_count() == taken).await;
        broker.stop().await;
        receipts.extend(send(&publisher, round * 30 + 20..round * 30 + 30).await);
        // A broker that has just been started does not know the stream yet.
        broker.state.change(|s| {
            s.ack_timing = AckTiming::Prompt;
            (s.stream_known, s.failed_lookups) = (false, 0);
        });
        broker.restart().await;
        broker.state.when("a failed lookup", |s| s.failed_lookups > 0).await;
        broker.state.change(|s| s.stream_known = true);
        for (number, receipt) in receipts.drain(..).enumerate() {
            assert_eq!(offset(receipt).await, u64::from(round) * 30 + number as u64);
        }
    }
    assert_log(&broker, 0..90);
}

#[tokio::test]
async fn unsolicited_acks_end_the_stream_and_lose_nothing() {
    for (trick, broker) in on_both_paths(&[Trick::AckTwice, Trick::AckUnknown, Trick::AckAt(0)]).await {
        let publisher = open_one_by_one(&broker).await;
        soon(publisher.send("0", None).await.unwrap()).await.unwrap();
        broker.state.change(|s| s.tricks.push_back(trick.clone()));
        for (number, receipt) in send(&publisher, 1..10).await.into_iter().enumerate() {
            assert_eq!(offset(receipt).await, 1 + number as u64, "{trick:?}");
        }
        assert_log(&broker, 0..10);
    }
}

#[tokio::test]
async fn a_publish_that_is_never_acked_is_resent() {
    for (trick, broker) in on_both_paths(&[Trick::Swallow]).await {
        broker.state.change(|s| s.tricks.push_back(trick));
        let deadlines = Deadlines { ack: Duration::from_millis(200), ..Deadlines::default() };
        let client = broker.connect_with(deadlines).await;
        let publisher = one_by_one(&client).open().await.unwrap();
        let receipt = publisher.send("0", None).await.unwrap();
        assert_eq!(offset(receipt).await, 0);
        assert_log(&broker, 0..1);
    }
}

#[tokio::test]
async fn refusals_for_now_and_unknown_outcomes_are_tried_again_in_order() {
    let broker = FakeBroker::durable(1).await;
    let codes = [
        ErrorCode::Overloaded,
        ErrorCode::QuorumTimeout,
        ErrorCode::ShardUnavailable,
        ErrorCode::NotLeader,
        ErrorCode::Storage,
        ErrorCode::NotFound,
        ErrorCode::Unauthenticated,
    ];
    let publisher = open_one_by_one(&broker).await;
    for (round, code) in (0u32..).zip(codes) {
        broker.state.change(|s| s.tricks.push_back(Trick::Refuse(code.clone())));
        let first = round * 10;
        for (number, receipt) in send(&publisher, first..first + 10).await.into_iter().enumerate() {
            assert_eq!(offset(receipt).await, u64::from(first) + number as u64, "{code}");
        }
    }
    assert_log(&broker, 0..70);
}

#[tokio::test]
async fn one_record_that_is_refused_for_good_does_not_stop_the_others() {
    let broker = FakeBroker::durable(1).await;
    let publisher = open_one_by_one(&broker).await;
    soon(publisher.send("0", None).await.unwrap()).await.unwrap();
    broker.state.change(|s| s.tricks.push_back(Trick::Refuse(ErrorCode::LimitExceeded)));
    let too_much = publisher.send("too much", None).await.unwrap();
    let rest = send(&publisher, 1..20).await;
    assert_eq!(soon(too_much).await.unwrap_err().code(), Some(&ErrorCode::LimitExceeded));
    all_ok(rest).await;
    assert_log(&broker, 0..20);
    assert_eq!(broker.state.lock().producer_inits, 1);
}

#[tokio::test]
async fn a_refused_number_ends_the_producer_and_a_new_publisher_begins_again() {
    let cases = [
        (RefusalReason::SequenceGap { expected: Sequence(0) }, ProducerEnd::SequenceGap { expected: 0 }),
        (RefusalReason::SequenceExpired, ProducerEnd::SequenceExpired),
        (RefusalReason::SequenceReused, ProducerEnd::SequenceReused),
    ];
    for (said, reason) in cases {
        let broker = FakeBroker::durable(1).await;
        let client = broker.connect().await;
        let publisher = one_by_one(&client).open().await.unwrap();
        soon(publisher.send("0", None).await.unwrap()).await.unwrap();
        broker.state.change(|s| s.tricks.push_back(Trick::RefuseNumber(said)));
        let refused = soon(publisher.send("lost", None).await.unwrap()).await.unwrap_err();
        assert_eq!(refused, PublishError::ProducerEnded { reason, outcome_unknown: false });
        let later = soon(publisher.send("lost", None).await.unwrap()).await.unwrap_err();
        assert_eq!(later, refused, "nothing is sent any more");
        let again = one_by_one(&client).open().await.unwrap();
        assert_eq!(offset(again.send("1", None).await.unwrap()).await, 1);
        assert_log(&broker, 0..2);
    }
}

#[tokio::test]
async fn a_forgotten_producer_with_nothing_in_doubt_is_replaced_and_order_is_kept() {
    let broker = FakeBroker::durable(1).await;
    let publisher = open_one_by_one(&broker).await;
    for first in [0, 100, 200] {
        all_ok(send(&publisher, first..first + 100).await).await;
        broker.state.change(|s| s.producers.forget());
    }
    assert_log(&broker, 0..300);
}

#[tokio::test]
async fn a_producer_forgotten_while_a_response_was_lost_leaves_that_record_unknown() {
    let mut broker = FakeBroker::durable(1).await;
    let publisher = open_one_by_one(&broker).await;
    soon(publisher.send("0", None).await.unwrap()).await.unwrap();
    broker.state.change(|s| s.ack_timing = AckTiming::Held);
    let receipt = publisher.send("1", None).await.unwrap();
    broker.state.when("taken", |s| s.record_count() == 2).await;
    broker.stop().await;
    broker.state.change(|s| {
        s.producers.forget();
        s.ack_timing = AckTiming::Prompt;
    });
    broker.restart().await;
    let reason = ProducerEnd::UnknownProducer;
    let error = soon(receipt).await.unwrap_err();
    assert_eq!(error, PublishError::ProducerEnded { reason, outcome_unknown: true });
    assert!(error.is_outcome_unknown());
}

#[tokio::test]
async fn a_producer_that_is_refused_fails_the_sends_that_need_it() {
    let broker = FakeBroker::durable(1).await;
    broker.state.change(|s| s.refuse_producer = Some(ErrorCode::Forbidden));
    let publisher = open_one_by_one(&broker).await;
    let error = soon(publisher.send("0", None).await.unwrap()).await.unwrap_err();
    assert_eq!((error.code(), error.is_outcome_unknown()), (Some(&ErrorCode::Forbidden), false));
    // A temporary refusal: the producer is requested again.
    broker.state.change(|s| s.refuse_producer = Some(ErrorCode::Overloaded));
    let receipt = publisher.send("0", None).await.unwrap();
    let inits = broker.state.lock().producer_inits;
    broker.state.when("another request", |s| s.producer_inits > inits + 1).await;
    broker.state.change(|s| s.refuse_producer = None);
    assert_eq!(offset(receipt).await, 0);
}

#[tokio::test]
async fn a_broker_that_stays_away_is_given_up_at_the_deadline() {
    let mut broker = FakeBroker::durable(1).await;
    broker.state.change(|s| s.ack_timing = AckTiming::Held);
    let client = broker.connect().await;
    let publisher = one_by_one(&client).retry_idempotent(Duration::from_millis(600)).open().await.unwrap();
    let taken = publisher.send("0", None).await.unwrap();
    broker.state.when("taken", |s| s.record_count() == 1).await;
    broker.stop().await;
    let never_sent = publisher.send("1", None).await.unwrap();
    // `soon` gives up long before the default retry period of 60 s ends.
    assert!(soon(taken).await.unwrap_err().is_outcome_unknown());
    assert!(!soon(never_sent).await.unwrap_err().is_outcome_unknown());
    // The publisher continues with a new producer that has no unknown outcomes.
    broker.state.change(|s| s.ack_timing = AckTiming::Prompt);
    broker.restart().await;
    let deadline = tokio::time::Instant::now() + DEADLINE;
    while soon(publisher.send("2", None).await.unwrap()).await.is_err() {
        assert!(tokio::time::Instant::now() < deadline, "the broker is back");
    }
    let state = broker.state.lock();
    assert_eq!(state.records[0], ["0", "2"]);
    assert_eq!(state.publishes.last().unwrap().number.unwrap().1, 0);
    assert_eq!(state.producer_inits, 2);
}

#[tokio::test]
async fn a_shard_led_elsewhere_is_published_to_there_with_the_same_sequence_numbers() {
    let old = FakeBroker::durable(1).await;
    let new = old.sibling(1);
    new.state.change(|s| s.durable = true);
    let publisher = open_one_by_one(&old).await;
    soon(publisher.send("0", None).await.unwrap()).await.unwrap();
    // The log has moved, along with its producer state.
    let producers = old.state.change(|s| std::mem::take(&mut s.producers));
    let records = old.state.change(|s| s.records.clone());
    new.state.change(|s| (s.producers, s.records) = (producers, records));
    let addr = Some(new.addr.to_string().into());
    let moved = RefusalReason::NotLeader { node_id: "new".into(), addr };
    old.state.change(|s| s.tricks.push_back(Trick::RefuseNumber(moved)));
    let receipt = publisher.send("1", None).await.unwrap();
    assert_eq!(soon(receipt).await.unwrap().offset, Some(Offset(1)));
    assert_log(&new, 0..2);
    assert_eq!(new.state.lock().publishes[0].number.unwrap().1, 1);
}
