//! Consumer groups against a scripted broker that loses and falsifies responses. `cli::dev::groups` has a real one.

use std::time::Duration;

use felix_sdk::{Claim, Client, Error, Group, Offset, Poll, RequestError};

use crate::fake::requests::RequestTrick;
use crate::fake::{FakeBroker, State, soon};

async fn group(broker: &FakeBroker) -> (Client, Group) {
    let client = broker.connect().await;
    let group = client.group("s", "g").unwrap();
    (client, group)
}

fn at_once(max_records: u32) -> Poll {
    Poll { max_records, wait: Duration::ZERO, reclaim: false }
}

#[tokio::test]
async fn invalid_requests_are_refused_before_anything_is_sent() {
    let broker = FakeBroker::start(2).await;
    let (client, group) = group(&broker).await;
    for name in ["", "a\nb", &"g".repeat(256)] {
        assert!(matches!(client.group("s", name), Err(Error::Config { .. })), "{name:?}");
    }
    assert!(client.group("s", "größe/1 ✓").is_ok());
    let invalid = |outcome: Result<(), RequestError>| {
        let error = outcome.unwrap_err();
        assert!(matches!(error, RequestError::Invalid { .. }), "{error:?}");
    };
    invalid(group.poll(0, at_once(0)).await.map(drop));
    invalid(group.poll(0, at_once(1_001)).await.map(drop));
    invalid(group.poll(2, at_once(1)).await.map(drop));
    invalid(group.poll(0, Poll { reclaim: true, ..at_once(1) }).await.map(drop));
    invalid(group.clone().member("").map(drop));
    invalid(group.clone().member(&"m".repeat(129)).map(drop));
    invalid(group.deliveries().shards(vec![]).open().await.map(drop));
    invalid(group.deliveries().shards(vec![2]).open().await.map(drop));
    assert!(broker.state.lock().requests.seen.is_empty());
}

#[tokio::test]
async fn an_ack_is_repeated_and_a_poll_or_a_nack_without_a_response_is_not() {
    let broker = FakeBroker::start(1).await;
    let (_client, group) = group(&broker).await;
    let claim = Claim { shard: 0, offset: Offset(0), attempts: 1, lease: None };
    let lose_response = || broker.trick(RequestTrick::ApplyAndCut);
    lose_response();
    group.ack(claim).await.unwrap();
    lose_response();
    assert_eq!(group.ack_all(&[claim, Claim { offset: Offset(1), ..claim }]).await, [Ok(()), Ok(())]);
    assert_eq!(broker.state.change(|s| std::mem::take(&mut s.requests.seen)), ["group_ack"; 4]);
    lose_response();
    assert!(group.nack(claim, None).await.unwrap_err().is_outcome_unknown());
    lose_response();
    assert!(group.poll(0, at_once(1)).await.unwrap_err().is_outcome_unknown());
    assert_eq!(broker.state.lock().requests.seen, ["group_nack", "group_poll"]);
}

#[tokio::test]
async fn a_consumer_outlasts_a_stream_that_is_unknown_briefly_but_not_for_long() {
    let broker = FakeBroker::start(1).await;
    let (_client, group) = group(&broker).await;
    let mut deliveries = group.deliveries().wait(Duration::from_millis(20)).open().await.unwrap();
    for is_known in [false, true] {
        broker.state.change(|s| (s.stream_known, s.requests.seen) = (is_known, Vec::new()));
        broker.state.when("more polls", |s: &State| s.requests.seen.len() > 2).await;
    }
    broker.state.change(|s| s.stream_known = false);
    let error = soon(deliveries.next()).await.unwrap().unwrap_err();
    assert!(error.shard == 0 && error.error.is_not_found(), "{error}");
    assert_eq!(soon(deliveries.next()).await, None);
}

#[tokio::test]
async fn a_member_takes_over_only_with_its_first_poll() {
    let broker = FakeBroker::start(1).await;
    let member = group(&broker).await.1.member("m").unwrap();
    let _deliveries = member.deliveries().wait(Duration::from_millis(1)).open().await.unwrap();
    broker.state.when("more polls", |s| s.requests.seen.len() > 3).await;
    assert_eq!(broker.state.lock().requests.reclaims, [0]);
}
