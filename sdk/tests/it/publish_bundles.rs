//! How publishes share streams and connections, against a scripted broker that stalls shards.

use std::collections::HashSet;

use felix_sdk::{AckMode, Bytes, Deadlines, KeyMapping, Publisher, Receipt};
use felix_wire::routing::key_for;

use crate::fake::{DEADLINE, FakeBroker, SHORT_TIMEOUT};
use crate::publish::{all_ok, by_key, key, one_for_each_shard};

async fn start(shards: u32, cores: u32) -> FakeBroker {
    FakeBroker::start_with(shards, |s| s.cores = Some(cores)).await
}

async fn send_to(publisher: &Publisher, shard: u32, bytes: usize) -> Receipt {
    let key = key_for(shard, publisher.shard_count(), KeyMapping::JumpHash).unwrap();
    publisher.send(vec![0; bytes], Bytes::copy_from_slice(&key)).await.unwrap()
}

/// The number of streams that carried bundles, and of those that carried other publishes.
fn streams(broker: &FakeBroker) -> [usize; 2] {
    let state = broker.state.lock();
    [&state.bundles, &state.plain_frames].map(|frames| HashSet::<_>::from_iter(frames).len())
}

#[tokio::test]
async fn a_light_publisher_has_one_connection_and_one_stream_for_all_shards_and_cores() {
    let broker = start(1_000, 8).await;
    broker.state.change(|s| s.durable = true);
    let client = broker.connect().await;
    let publisher = client.publisher("s").open().await.unwrap();
    all_ok(one_for_each_shard(&publisher, 1_000).await).await;
    assert_eq!((client.connection_count(), broker.state.lock().aims.len()), (1, 1));
    assert_eq!(streams(&broker)[1], 0);
    let publisher = client.publisher("s").open().await.unwrap();
    broker.state.change(|s| s.bundles.clear());
    for shard in 0..48 {
        all_ok(vec![send_to(&publisher, shard, 100).await]).await;
    }
    assert_eq!(streams(&broker), [1, 0]);
}

#[tokio::test]
async fn a_light_publisher_without_acks_has_one_connection() {
    let broker = start(16, 8).await;
    let client = broker.connect().await;
    let publisher = client.publisher("s").ack(AckMode::None).open().await.unwrap();
    drop(one_for_each_shard(&publisher, 16).await);
    publisher.flush().await.unwrap();
    let state = broker.state.lock();
    assert_eq!((state.record_count(), state.aims.len()), (16, 1));
}

#[tokio::test]
async fn the_other_shards_of_a_bundle_get_their_acks_while_one_is_stalled() {
    let broker = start(4, 1).await;
    let publisher = broker.connect().await.publisher("s").open().await.unwrap();
    all_ok(one_for_each_shard(&publisher, 4).await).await;
    broker.state.change(|s| s.stalled.insert(0));
    let mut stalled = Vec::new();
    // Far more than the whole window.
    for _ in 0..300 {
        stalled.push(send_to(&publisher, 0, 2_000).await);
        let others = vec![send_to(&publisher, 1, 100).await, send_to(&publisher, 3, 100).await];
        all_ok(others).await;
    }
    assert_eq!(streams(&broker), [1, 0]);
    broker.state.change(|s| s.stalled.clear());
    let offsets = all_ok(stalled).await.into_iter().map(|published| published.offset.unwrap().get());
    assert!(offsets.eq(1..=300));
}

#[tokio::test]
async fn a_shard_gets_another_stream_when_stalled_shards_fill_the_window() {
    let broker = start(40, 1).await;
    broker.state.change(|s| s.stalled.extend(1..40));
    let publisher = broker.connect().await.publisher("s").open().await.unwrap();
    let mut stalled = Vec::new();
    for shard in 1..40 {
        stalled.push(send_to(&publisher, shard, 16_000).await);
        all_ok(vec![send_to(&publisher, 0, 100).await]).await;
    }
    assert!(streams(&broker)[0] >= 3, "the stalled shards hold more than two windows");
    broker.state.change(|s| s.stalled.clear());
    all_ok(stalled).await;
}

#[tokio::test]
async fn a_shard_that_times_out_fails_no_other_shards_records() {
    let broker = start(2, 1).await;
    broker.state.change(|s| s.stalled.insert(0));
    let client = broker.connect_with(Deadlines { ack: SHORT_TIMEOUT, ..Deadlines::default() }).await;
    let publisher = client.publisher("s").open().await.unwrap();
    let stalled = tokio::spawn(tokio::time::timeout(DEADLINE, send_to(&publisher, 0, 100).await));
    while !stalled.is_finished() {
        all_ok(vec![send_to(&publisher, 1, 10).await]).await;
    }
    let error = stalled.await.unwrap().unwrap().unwrap_err();
    assert!(error.is_outcome_unknown() && error.to_string().contains("publish"), "{error}");
    broker.state.change(|s| s.stalled.clear());
    all_ok(one_for_each_shard(&publisher, 2).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_keep_their_order_while_heavy_traffic_moves_to_its_own_streams_and_cores() {
    for ack in [AckMode::PerBatch, AckMode::None] {
        let broker = start(4, 4).await;
        broker.state.change(|s| s.durable = true);
        let client = broker.connect().await;
        let publisher = client.publisher("s").ack(ack).open().await.unwrap();
        let (mut sent, padding) = (0, "0".repeat(30_000));
        let mut send = async |padding: &str| {
            let name = format!("k{}", sent % 7);
            sent += 1;
            publisher.send(format!("{name}:{padding}{sent}"), key(&name)).await
        };
        for _ in 0..20 {
            send("").await.unwrap().await.unwrap();
        }
        assert_eq!(client.connection_count(), 1);
        let bulk = async {
            while broker.state.lock().plain_frames.windows(2).all(|pair| pair[0].0 == pair[1].0) {
                drop(send(&padding).await.unwrap());
            }
        };
        tokio::time::timeout(DEADLINE, bulk).await.expect("a second connection carries publishes");
        publisher.flush().await.unwrap();
        assert_eq!(broker.state.lock().record_count(), sent);
        assert!(by_key(&broker).values().all(|numbers| numbers.is_sorted_by(|a, b| a < b)));
    }
}
