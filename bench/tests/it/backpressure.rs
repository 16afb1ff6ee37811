//! Slow readers and writers delay only themselves.

use std::time::{Duration, Instant};

use crate::support::cluster::{NAMESPACE, TENANT, TestCluster};
use crate::support::control_plane::stream_row;
use crate::support::good::Good;
use crate::support::raw::{Event, Events, Raw, publish, publish_in};
use crate::support::{until, within};
use serde_json::json;
use tokio::task::JoinSet;

const OVERLOADED: u16 = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_that_never_reads_disturbs_no_other() {
    let cluster = TestCluster::start(&[]);
    let fast_client = cluster.client().await;
    let mut fast = fast_client.events(&cluster.token, "s", 0, "latest").await;
    let dead_client = cluster.narrow_client(4_096, 16_384).await;
    let _dead = dead_client.events(&cluster.token, "s", 0, "latest").await;
    let mut line = fast_client.authed(TENANT, &cluster.token).await;
    let record = vec![3; 16 << 10];
    for id in 0..2_000 {
        assert_eq!(line.publish("s", id + 1, &[&record]).await.code, None);
        fast.records(id, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publisher_that_never_reads_its_acks_stops_its_own_stream_only() {
    let cluster = TestCluster::start(&[]);
    let client = cluster.narrow_client(2_048, 8_192).await;
    let mut mute = client.authed(TENANT, &cluster.token).await;
    let writing = tokio::spawn(async move {
        for id in 0.. {
            if mute.send.write_all(&publish("s", None, Some(id), &[&[1; 900]])).await.is_err() {
                break;
            }
        }
    });
    // The publisher stalls once the broker has buffered as many acks as it may.
    let written = || cluster.broker.metric("felix_publish_written_total").unwrap();
    let mut last = 0;
    let mut since = Instant::now();
    until("it stops", async || {
        let now = written();
        if now != last {
            (last, since) = (now, Instant::now());
        }
        now > 1_000 && since.elapsed() > Duration::from_secs(1)
    })
    .await;
    assert!(!writing.is_finished());
    let mut line = client.authed(TENANT, &cluster.token).await;
    for id in 1..=200 {
        assert_eq!(line.publish("good", id, &[b"x"]).await.code, None);
    }
    assert!(!writing.is_finished(), "the stream is still blocked");
    writing.abort();
}

/// Starts a cluster in which the subscriber of stream `s` blocks its shard, and stalls it. Returns the subscriber's
/// client and events, and the number of acked records.
async fn stalled(cluster: &TestCluster, publisher: &Raw) -> (Raw, Events, u64) {
    let slow = cluster.narrow_client(8_192, 32_768).await;
    let events = slow.events(&cluster.token, "s", 0, "latest").await;
    let mut line = publisher.authed(TENANT, &cluster.token).await;
    let record = vec![7; 32 << 10];
    let mut acked = 0_u64;
    loop {
        let began = Instant::now();
        let mut numbered = record.clone();
        numbered[..8].copy_from_slice(&acked.to_be_bytes());
        let ack = line.publish("s", acked + 1, &[&numbered]).await;
        match ack.code {
            None => acked += 1,
            Some(OVERLOADED) => {
                let waited = began.elapsed();
                assert!(waited >= Duration::from_millis(900), "it waited first: {waited:?}");
                break;
            }
            Some(_) => panic!("{ack:?}"),
        }
        assert!(acked < 5_000, "a subscriber with policy block does not block");
    }
    (slow, events, acked)
}

const BLOCK: [&str; 5] = [
    "--sub-queue-policy=block",
    "--replay-ring-max-bytes=2MiB",
    "--replay-ring-max-records=64",
    "--publish-queue-wait-ms=1000",
    "--subscriber-queue-capacity=16",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_stalled_behind_a_blocking_subscriber_holds_back_no_other() {
    let cluster = TestCluster::start(&BLOCK);
    let publisher = cluster.client().await;
    let (_slow, mut events, acked) = stalled(&cluster, &publisher).await;
    // Unacked records wait; they are not dropped.
    let mut waiting = publisher.authed(TENANT, &cluster.token).await;
    for i in 0..10_u64 {
        waiting.write(&publish("s", None, None, &[&(1_000_000 + i).to_be_bytes()])).await;
    }
    // Other streams of the same connection move, on both cores.
    let mut line = publisher.authed(TENANT, &cluster.token).await;
    for id in 1..=100 {
        assert_eq!(line.publish("good", id, &[b"x"]).await.code, None);
    }
    // Another shard of the stalled stream, too.
    let other = json!({"type": "publish", "tenant_id": TENANT, "namespace": NAMESPACE, "stream": "s", "shard": 1,
        "payload": "", "request_id": 500, "ack": "per_message"});
    assert_eq!(line.call(&other).await["type"], "publish_ok");
    // When it reads again, everything that was acked is there, in order, then what waited.
    let got = events.records(0, usize::try_from(acked).unwrap() + 10).await;
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes[..8].try_into().unwrap());
    let expected = (0..acked).chain(1_000_000..1_000_010);
    assert!(got.iter().map(|r| number(r)).eq(expected), "acked {acked}, then the ten that waited");
    assert_eq!(line.publish("s", 900, &[b"x"]).await.code, None, "the shard takes more");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shedding_drops_unacked_records_of_a_full_shard_and_counts_them() {
    let cluster = TestCluster::start(&[&BLOCK[..], &["--shed"]].concat());
    let publisher = cluster.client().await;
    let (_slow, mut events, acked) = stalled(&cluster, &publisher).await;
    let mut waiting = publisher.authed(TENANT, &cluster.token).await;
    // The first publishes wait at the head of the queue, and all later ones are shed.
    let shed = || cluster.broker.metric("felix_publish_shed_total").unwrap_or(0);
    let waiting = &mut waiting;
    until("shed", async || {
        waiting.write(&publish("s", None, None, &[&[9; 32 << 10]])).await;
        shed() >= 15
    })
    .await;
    let got = events.records(0, usize::try_from(acked).unwrap()).await;
    assert_eq!(got.len() as u64, acked, "nothing acked was shed");
}

const DROPPING_RECORDS: u64 = 400;

/// Publishes while the subscriber is stalled, then reads everything. Every record must arrive once and in
/// order, or be counted as dropped. Returns the offsets received.
async fn dropping(policy: &str) -> Vec<u64> {
    let cluster =
        TestCluster::start(&[&format!("--sub-queue-policy={policy}"), "--subscriber-queue-capacity=8"]);
    let publisher = cluster.client().await;
    let slow = cluster.narrow_client(8_192, 32_768).await;
    let mut events = slow.events(&cluster.token, "s", 0, "latest").await;
    let mut line = publisher.authed(TENANT, &cluster.token).await;

    for id in 0..DROPPING_RECORDS {
        assert_eq!(line.publish("s", id + 1, &[&[1; 20_000]]).await.code, None);
    }
    // The counter shows the drops while the subscription is still open.
    let counted = || cluster.broker.metric("felix_subscribe_dropped_total").unwrap_or(0);
    until("drops counted", async || counted() > 0).await;
    let mut offsets = Vec::new();
    until("every record is delivered or counted", async || {
        while let Ok(event) = tokio::time::timeout(Duration::from_millis(200), events.next()).await {
            let Event::Batch(base, records) = event else { panic!("{event:?}") };
            offsets.extend((base..).take(records.len()));
        }
        offsets.len() as u64 + counted() >= DROPPING_RECORDS
    })
    .await;
    // It catches up and is live again.
    assert_eq!(line.publish("s", DROPPING_RECORDS + 1, &[b"again"]).await.code, None);
    assert_eq!(events.records(DROPPING_RECORDS, 1).await[0], "again");

    assert!(offsets.windows(2).all(|pair| pair[0] < pair[1]), "in order, once: {offsets:?}");
    assert_eq!(offsets.len() as u64 + counted(), DROPPING_RECORDS, "{} came", offsets.len());
    offsets
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drop_new_keeps_what_was_queued_and_counts_every_record_it_skips() {
    let offsets = dropping("drop_new").await;
    assert!(offsets.iter().copied().take(5).eq(0..5), "the oldest were kept: {offsets:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drop_old_keeps_the_newest_and_counts_every_record_it_skips() {
    let offsets = dropping("drop_old").await;
    assert_eq!(offsets.last(), Some(&(DROPPING_RECORDS - 1)), "the newest were kept: {offsets:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_subscribers_of_different_speed_each_get_their_own() {
    let cluster = TestCluster::start(&["--subscriber-queue-capacity=2000", "--subscriber-queue-max=4096"]);
    let publisher = cluster.client().await;
    let mut fast = publisher.events(&cluster.token, "s", 0, "latest").await;
    let slow_client = cluster.narrow_client(64 << 10, 256 << 10).await;
    let mut slow = slow_client.events(&cluster.token, "s", 0, "latest").await;
    let mut line = publisher.authed(TENANT, &cluster.token).await;
    let slow_task = tokio::spawn(async move {
        let _client = slow_client;
        for i in 0..1_000 {
            slow.records(i, 1).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    for id in 0..1_000 {
        assert_eq!(line.publish("s", id + 1, &[&[2; 2_000]]).await.code, None);
        fast.records(id, 1).await;
    }
    within("the slow one", slow_task).await.expect("the slow one gets every record");
    assert_eq!(cluster.broker.metric("felix_subscribe_dropped_total").unwrap_or(0), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_that_floods_leaves_the_other_its_share() {
    let cluster = TestCluster::start(&[]);
    let flooder = cluster.control_plane.tenant("flood");
    assert!(cluster.control_plane.try_create("flood", &stream_row("f", 2)) < 300);
    let good = Good::start(&cluster, "good").await;
    let mut floods = JoinSet::new();
    for i in 0..4 {
        let client = cluster.client().await;
        client.until_served(&cluster.broker, "flood", &flooder, "f").await;
        let token = flooder.clone();
        floods.spawn(async move {
            let mut line = client.authed("flood", &token).await;
            let key = [i];
            let frame = publish_in("flood", "f", Some(&key), None, &[&[1_u8; 4_096][..]; 16]);
            while line.send.write_all(&frame).await.is_ok() {}
        });
    }
    cluster.broker.until_metric("felix_publish_written_total", 5_001..).await;
    good.stop().await;
}
