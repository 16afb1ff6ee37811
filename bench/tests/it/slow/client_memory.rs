//! Many clients that read or write large records at once, on a broker with little memory for them. Nothing is refused or
//! lost, and clients that stall hold up nobody.

use bytes::Bytes;
use futures::future::join_all;
use serde_json::json;

use super::hostile_memory::{SLACK_MIB, assert_peak_below};
use crate::support::cluster::{NAMESPACE, TENANT, TestCluster};
use crate::support::raw::{Raw, publish};

const STREAM: &str = "log";
const CLIENT_MIB: u64 = 32;
/// The log's buffers, with 32 MiB of `log_memory`.
const LOG_MIB: u64 = 96;
const RECORD_BYTES: usize = 200 << 10;
const RECORDS: u64 = 30;

fn record(number: u64) -> Bytes {
    (0..RECORD_BYTES as u64 / 8).flat_map(|word| (word ^ number << 32).to_le_bytes()).collect()
}

/// A broker of one core, with `RECORDS` in a durable stream.
async fn small_cluster() -> TestCluster {
    // With large commit slots, the publishers wait for memory and not for the disk.
    let flags = [
        "--cores=0",
        "--memory=64MiB",
        "--log-memory=32MiB",
        "--disk-low=64MiB",
        "--commit-slot-bytes=64MiB",
    ];
    let cluster = TestCluster::start(&flags);
    cluster.durable_stream(STREAM, 1);
    let client = cluster.client().await;
    client.until_served(&cluster.broker, TENANT, &cluster.token, STREAM).await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    for number in 0..RECORDS {
        assert_eq!(line.publish(STREAM, number + 1, &[&record(number)]).await.code, None);
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_replays_give_up_their_pages_and_miss_nothing() {
    let cluster = small_cluster().await;
    let replay = async |client: &Raw| client.events(&cluster.token, STREAM, 0, "earliest").await;
    let (before, mut stalled) = (cluster.broker.memory_mib(), Vec::new());
    for _ in 0..100 {
        let client = cluster.deaf_client().await;
        stalled.push((replay(&client).await, client));
    }
    let (client, expected) = (cluster.client().await, Vec::from_iter((0..RECORDS).map(record)));
    assert!(replay(&client).await.records(0, RECORDS as usize).await == expected);
    assert_peak_below(&cluster, before + CLIENT_MIB + SLACK_MIB).await;
    assert!(cluster.broker.metric("felix_subscriptions_parked_total") > Some(50));
    // They stopped in the middle of their first frames.
    for (events, _) in stalled.iter_mut().step_by(20) {
        assert!(events.records(0, 3).await == expected[..3]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_many_readers_wait_their_turn() {
    let cluster = small_cluster().await;
    let read_all = async || {
        let client = cluster.client().await;
        let mut line = client.authed(TENANT, &cluster.token).await;
        let mut count = 0;
        while count < 5 {
            let request = json!({"type": "stream_read", "tenant_id": TENANT, "namespace": NAMESPACE,
                "stream": STREAM, "shard": 0, "from": count, "end": 5, "request_id": 1});
            let page = line.call(&request).await;
            count += page["records"].as_array().unwrap_or_else(|| panic!("{page}")).len();
        }
        count
    };
    assert_eq!(join_all((0..60).map(|_| read_all())).await, [5; 60]);
    assert_eq!(cluster.broker.metric("felix_requests_refused_total"), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishers_of_large_frames_wait_their_turn() {
    const STREAMS: usize = 8;
    let cluster = small_cluster().await;
    let (before, payload) = (cluster.broker.memory_mib(), record(0));
    let send = async |client: &Raw| {
        let mut line = client.authed(TENANT, &cluster.token).await;
        for id in 1..=2 {
            line.write(&publish(STREAM, None, Some(id), &[&payload])).await;
        }
        let acks = [line.ack().await, line.ack().await];
        assert!(acks.iter().all(|ack| ack.code.is_none()), "{acks:?}");
    };
    let publisher = async || {
        let client = cluster.client().await;
        join_all((0..STREAMS).map(|_| send(&client))).await;
    };
    join_all((0..60).map(|_| publisher())).await;
    assert_peak_below(&cluster, before + CLIENT_MIB + LOG_MIB + SLACK_MIB).await;
    assert_eq!(cluster.broker.metric("felix_frames_given_up_total"), Some(0));
}
