//! A real broker with more files than descriptors, and with more data than its size limit.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_harness::{until, within};
use felix_sdk::{BatchLimits, Bytes, Client, Start};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::{health, plain, publish_in, read};
use crate::durable::ledger::{key_bytes, shard_of};
use crate::support::cluster::{SMALL_FILES, TestCluster};

/// The hard descriptor limit, and a number of shards or segments that needs more than that.
fn scale() -> (u32, u32) {
    if crate::support::is_long() { (1_024, 4_096) } else { (384, 256) }
}

/// One key for each shard.
fn keys(shards: u32) -> Vec<Bytes> {
    let mut keys = BTreeMap::new();
    for key in 0.. {
        keys.insert(shard_of(key, shards), key_bytes(key));
        if keys.len() == shards as usize {
            break;
        }
    }
    keys.into_values().collect()
}

async fn publish_to_each(client: &Client, keys: &[Bytes], offset: u64) {
    let publisher = client.publisher("wide").open().await.unwrap();
    let mut receipts = Vec::new();
    for key in keys {
        receipts.push(publisher.send(key.clone(), key.clone()).await.unwrap());
    }
    for receipt in receipts {
        assert_eq!(receipt.await.unwrap().offset.unwrap().get(), offset);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn more_shards_than_descriptors_are_written_recovered_and_read() {
    let (limit, shards) = scale();
    let mut cluster = TestCluster::stopped(&SMALL_FILES);
    cluster.broker.descriptor_limit = Some(limit);
    cluster.durable_stream("wide", shards);
    let keys = keys(shards);
    for run in 0..2 {
        cluster.broker.start();
        publish_to_each(&cluster.sdk_client().await, &keys, run).await;
        if run == 0 { cluster.broker.kill() } else { cluster.broker.stop() }
    }
    cluster.broker.start();
    let client = cluster.sdk_client().await;
    let mut events = client.subscribe("wide").from(Start::Earliest).open().await.unwrap();
    let mut counts = vec![0; keys.len()];
    for _ in 0..2 * shards {
        let event = within("a record", events.next()).await.unwrap().unwrap();
        assert_eq!(event.payload, keys[event.shard as usize]);
        counts[event.shard as usize] += 1;
    }
    assert!(counts.iter().all(|count| *count == 2));
    drop((events, client));
    cluster.broker.stop();
    cluster.broker.assert_no_complaint();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_with_more_segments_than_descriptors_is_written_recovered_and_read() {
    let (limit, segments) = scale();
    let mut cluster = TestCluster::stopped(&["--fsync=on_commit", "--segment-bytes=1MiB"]);
    cluster.broker.descriptor_limit = Some(limit);
    cluster.durable_stream("long", 1);
    cluster.broker.start();
    // The small record stays in the commit file, which keeps its segment open. Each large one fills a segment.
    let mut sent = vec![Bytes::from("small")];
    sent.extend(std::iter::repeat_n(Bytes::from(vec![7; 520 << 10]), segments as usize));
    let publisher = plain(&cluster.sdk_client().await, "long").await;
    for record in &sent {
        publisher.send(record.clone(), None).await.unwrap().await.unwrap();
    }
    cluster.broker.restart();
    assert!(read(&cluster.sdk_client().await, "long", sent.len()).await.unwrap() == sent);
    cluster.broker.stop();
    cluster.broker.assert_no_complaint();
}

#[tokio::test(flavor = "multi_thread")]
async fn running_out_of_descriptors_is_logged_once_shown_in_the_gauge_and_passes() {
    let mut cluster = TestCluster::stopped(&[&SMALL_FILES[..], &["--cores=0"]].concat());
    cluster.broker.descriptor_limit = Some(512);
    cluster.durable_stream("wide", 32);
    cluster.durable_stream("first", 1);
    cluster.broker.start();
    until("all logs exist", async || cluster.broker.logs().len() == 33).await;
    let (client, keys) = (cluster.sdk_client().await, keys(32));
    plain(&client, "first").await.send("ready", None).await.unwrap().await.unwrap();
    let publisher = plain(&client, "wide").await;
    let set_soft_limit = |soft| {
        let pid = Pid::from_raw(cluster.broker.process().id().cast_signed());
        prlimit(pid, Resource::Nofile, Rlimit { current: Some(soft), maximum: Some(512) }).unwrap();
    };
    set_soft_limit(8);
    for key in &keys {
        let refused = publisher.send("lost", key.clone()).await.unwrap().await.unwrap_err().to_string();
        assert!(refused.contains("ulimit -n"), "{refused}");
    }
    // The metrics endpoint needs a descriptor too. The gauge stays down for a few seconds.
    set_soft_limit(512);
    cluster.broker.until_metric("felix_log_writable", 0..=0).await;
    let log = cluster.broker.log();
    let errors: Vec<&str> = log.lines().filter(|line| line.contains("no file descriptor left")).collect();
    assert!((1..=6).contains(&errors.len()) && errors[0].contains("LimitNOFILE"), "{log}");
    cluster.broker.until_metric("felix_log_writable", 1..=1).await;
    publish_to_each(&client, &keys, 0).await;
    health(&cluster).recovers().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_size_limit_is_enforced_without_waiting_for_the_retention_check() {
    let hour = format!("--retention-check-ms={}", Duration::from_secs(3_600).as_millis());
    let mut cluster = TestCluster::stopped(&[&hour]);
    cluster.stream_of_bytes("kept", 1, Some(1 << 20));
    cluster.broker.start();
    let records = std::iter::repeat_n(Bytes::from(vec![7; 100_000]), 100);
    publish_in(&cluster.sdk_client().await, "kept", BatchLimits::one_send_per_frame(), records).await;
    until("the log shrinks", async || {
        cluster.broker.metric("felix_log_segments_retired_bytes_total") > Some(7_000_000)
            && cluster.broker.metric("felix_log_disk_bytes") < Some(3_000_000)
    })
    .await;
}
