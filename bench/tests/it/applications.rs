//! What the Rust SDK tells an application about its own work, on a real broker.

use std::time::Duration;

use felix_sdk::{AckMode, ClientStats, Offset, PageLimits, Poll, Record, Start};

use crate::support::dev::builder_of;
use crate::support::queue::Queue;
use crate::support::{until, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_the_stream_or_cache_that_is_missing() {
    let queue = Queue::start(1, &[]).await;
    let deadlines = felix_sdk::Deadlines { not_found: Duration::from_millis(200), ..Default::default() };
    let ready = queue.dev.broker.ready();
    let client = builder_of(ready, ready.broker_addr).deadlines(deadlines).connect().await.unwrap();
    let names = |error: &dyn std::error::Error, name: &str| {
        assert!(error.to_string().contains(&format!("`default/{name}`")), "{error}");
    };
    names(&client.publisher("typo").open().await.unwrap_err(), "typo");
    // A lookup that takes up the whole deadline is not retried.
    until("a retry, because the broker may not know a new stream yet", async || {
        client.publisher("typo").open().await.unwrap_err();
        client.stats().retries > 0
    })
    .await;
    names(&client.cache("typo").unwrap().get("k").await.unwrap_err(), "typo");
    names(&client.counters("typo").unwrap().add("k", 1).await.unwrap_err(), "typo");
    names(&client.group("typo", "g").unwrap().poll(0, Poll::default()).await.unwrap_err(), "typo");

    // These handles have a route, so their errors come from the broker.
    queue.run("cache create c");
    let (cache, log) = (client.cache("c").unwrap(), client.log("q").unwrap());
    until("the cache", async || cache.get("k").await.ok()).await;
    log.stats(0).await.unwrap();
    let publisher = client.publisher("q").open().await.unwrap();
    let plain = client.publisher("q").idempotent(felix_sdk::Idempotence::Off).open().await.unwrap();
    queue.run("cache rm c --yes");
    queue.run("stream rm q --yes");
    let deleted = async || cache.get("k").await.err().filter(|error| error.is_not_found());
    names(&until("the cache's deletion", deleted).await, "c");
    let deleted = async || {
        log.read(0, Offset(0), PageLimits::default()).await.err().filter(|error| error.is_not_found())
    };
    names(&until("the stream's deletion", deleted).await, "q");
    for publisher in [publisher, plain] {
        names(&publisher.send("late", None).await.unwrap().await.unwrap_err(), "q");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statistics_count_records_requests_and_traffic_across_a_restart() {
    let mut queue = Queue::start(1, &[]).await;
    let client = queue.client.clone();
    let records = |stats: ClientStats| {
        [
            stats.records_sent,
            stats.records_acked,
            stats.records_failed,
            stats.records_pending,
            stats.records_received,
        ]
    };
    let publisher = client.publisher("q").open().await.unwrap();
    publisher.send_batch(vec![vec![7; 10_000].into(); 3], None).await.unwrap().await.unwrap();
    let invalid = Record::new("x").header("felix-delay", "soon");
    publisher.send_record(&invalid).await.unwrap().await.unwrap_err();
    assert_eq!(records(client.stats()), [4, 3, 1, 0, 0]);

    let mut events = client.subscribe("q").from(Start::Earliest).open().await.unwrap();
    for _ in 0..3 {
        within("a record", events.next()).await.unwrap().unwrap();
    }
    drop(events);
    assert_eq!(queue.group.poll(0, Poll::default()).await.unwrap().len(), 3);
    let requests = client.stats().requests;
    client.log("q").unwrap().read(0, Offset(1), PageLimits::default()).await.unwrap();
    queue.group.discard(0, Offset(0)).await.unwrap_err();
    let before = client.stats();
    assert_eq!(
        (records(before), before.requests - requests, before.requests_failed),
        ([4, 3, 1, 0, 8], 2, 1)
    );
    assert!(before.bytes_sent > 30_000 && before.bytes_received > 80_000, "{before:?}");
    assert!(before.connections > 0 && before.round_trip.is_some(), "{before:?}");

    queue.dev.restart_broker();
    let receipt = publisher.send("later", None).await.unwrap();
    within("the ack", receipt).await.unwrap();
    publisher.close().await.unwrap();
    let unacked = client.publisher("q").ack(AckMode::None).open().await.unwrap();
    drop(unacked.send("last", None).await.unwrap());
    client.drain().await.unwrap();
    let after = client.stats();
    assert_eq!((records(after), after.connections), ([6, 4, 1, 0, 8], 0));
    assert!(after.connections_opened > before.connections_opened, "{after:?}");
    assert!(after.bytes_sent > before.bytes_sent, "{after:?}");
}
