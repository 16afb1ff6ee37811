//! A reader covers every shard, or it ends as a whole.

use std::time::Duration;

use felix_sdk::{ErrorCode, Settle, SubscribeError, WatchError};

use crate::fake::caches::Caches;
use crate::fake::requests::RequestTrick;
use crate::fake::{Ending, FakeBroker, soon};

const SHARDS: u32 = 4;

/// Ends only the event stream that was opened first, whose id is 2.
fn end_one_event_stream(broker: &FakeBroker) {
    broker.state.change(|s| s.ending = Some((3, Ending::Error(ErrorCode::Revoked))));
}

#[tokio::test]
async fn a_worker_fails_if_one_shard_does() {
    let broker = FakeBroker::start(SHARDS).await;
    let worker = broker.connect().await.group("s", "g").unwrap().worker().wait(Duration::from_millis(20));
    broker.trick(RequestTrick::Refuse(ErrorCode::Revoked, None));
    let error = soon(worker.run(|_| async { Settle::Ack }, std::future::pending())).await.unwrap_err();
    assert_eq!(error.code(), Some(&ErrorCode::Revoked));
}

#[tokio::test]
async fn deliveries_end_if_one_shard_fails() {
    let broker = FakeBroker::start(SHARDS).await;
    let group = broker.connect().await.group("s", "g").unwrap();
    broker.trick(RequestTrick::Refuse(ErrorCode::Revoked, None));
    let mut deliveries =
        group.deliveries().leased(false).wait(Duration::from_millis(20)).open().await.unwrap();
    let failed = soon(deliveries.next()).await.unwrap().unwrap_err();
    assert_eq!(failed.error.code(), Some(&ErrorCode::Revoked));
    assert_eq!(soon(deliveries.next()).await, None);
}

#[tokio::test]
async fn a_subscription_ends_if_one_shard_fails() {
    let broker = FakeBroker::start(SHARDS).await;
    let mut events = broker.connect().await.subscribe("s").open().await.unwrap();
    end_one_event_stream(&broker);
    assert_eq!(soon(events.next()).await.unwrap().unwrap_err().code(), Some(&ErrorCode::Revoked));
    assert_eq!(soon(events.next()).await, None);
    assert_eq!(events.live_shards(), 0);
    broker.state.when("every shard is unsubscribed", |s| s.event_streams == 0).await;
}

#[tokio::test]
async fn a_watch_ends_if_one_shard_fails() {
    let broker = FakeBroker::start(SHARDS).await;
    let mut changes = broker.connect().await.cache("c").unwrap().watch_prefix("").open().await.unwrap();
    end_one_event_stream(&broker);
    assert!(soon(changes.next()).await.unwrap().unwrap_err().ends_shard());
    assert_eq!(soon(changes.next()).await, None);
    assert_eq!(changes.live_shards(), 0);
}

#[tokio::test]
async fn readers_end_if_their_source_returns_with_more_shards() {
    let mut broker = FakeBroker::start_with(1, |s| s.boot = Some(1)).await;
    let client = broker.connect().await;
    let mut events = client.subscribe("s").open().await.unwrap();
    let mut changes = client.cache("c").unwrap().watch_prefix("").open().await.unwrap();
    broker.stop().await;
    broker.state.change(|s| {
        (s.boot, s.shards, s.records, s.caches) = (Some(2), 2, vec![Vec::new(); 2], Caches::new(2));
    });
    broker.restart().await;
    let error = loop {
        match soon(events.next()).await.unwrap().unwrap_err() {
            SubscribeError::Gap(_) => {}
            error => break error,
        }
    };
    assert!(matches!(error, SubscribeError::StreamDeleted { .. }), "{error:?}");
    let error = soon(changes.next()).await.unwrap().unwrap_err();
    let WatchError::Failed { error, .. } = error else { panic!("{error:?}") };
    assert_eq!(error.code(), Some(&ErrorCode::StaleWidth));
}
