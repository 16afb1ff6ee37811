//! Unusual and allowed: empty records, long names, thousands of shards, streams and connections.

use std::collections::BTreeMap;

use crate::support::cluster::{NAMESPACE, TENANT, TestCluster};
use crate::support::control_plane::stream_row;
use crate::support::good::Good;
use crate::support::raw::{Raw, publish};
use crate::support::{until, within};
use bytes::Bytes;
use felix_wire::routing::{KeyMapping, shard_for};
use serde_json::json;

const NOT_FOUND: u16 = 3;

/// A stream's shard count and key mapping, as the broker reports them.
async fn shape(client: &Raw, token: &str, stream: &str) -> (u32, KeyMapping) {
    let mut line = client.authed(TENANT, token).await;
    let request = json!({"type": "stream_shards", "tenant_id": TENANT, "namespace": NAMESPACE, "stream": stream,
        "request_id": 9});
    let view = line.call(&request).await;
    assert_eq!(view["request_id"], 9, "{view}");
    let mapping = if view["routing"] == "jump_hash" { KeyMapping::JumpHash } else { KeyMapping::Modulo };
    (u32::try_from(view["shards"].as_u64().unwrap()).unwrap(), mapping)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_records_and_keys_arrive_as_they_are_and_where_they_belong() {
    let cluster = TestCluster::start(&[]);
    let client = cluster.client().await;
    let (width, mapping) = shape(&client, &cluster.token, "s").await;
    let mut readers = Vec::new();
    for shard in 0..width {
        readers.push(client.events(&cluster.token, "s", shard, "latest").await);
    }
    let mut line = client.authed(TENANT, &cluster.token).await;
    let mut expected: BTreeMap<u32, Vec<Bytes>> = BTreeMap::new();
    let keys: [Option<&[u8]>; 5] = [None, Some(b""), Some(b"k0"), Some(&[0; 300]), Some(b"\xff")];
    for (i, key) in keys.into_iter().enumerate() {
        let records: [&[u8]; 3] = [b"", &[u8::try_from(i).unwrap()], b""];
        line.write(&publish("s", key, Some(i as u64 + 1), &records)).await;
        assert_eq!(line.ack().await.code, None, "{key:?}");
        let shard = shard_for(key, width, mapping).0;
        expected.entry(shard).or_default().extend(records.map(Bytes::copy_from_slice));
    }
    // In JSON an empty key is a key, and an absent one is none.
    for (key, id) in [(Some(""), 10), (None, 11)] {
        let mut request = json!({"type": "publish", "tenant_id": TENANT, "namespace": NAMESPACE, "stream": "s", "payload": "",
            "request_id": id, "ack": "per_message"});
        if let Some(key) = key {
            request["key"] = json!(key);
        }
        let reply = line.call(&request).await;
        assert_eq!(
            (reply["type"].as_str(), reply["request_id"].as_u64()),
            (Some("publish_ok"), Some(id)),
            "{reply}"
        );
        let shard = shard_for(key.map(str::as_bytes), width, mapping).0;
        expected.entry(shard).or_default().push(Bytes::new());
    }
    for (shard, records) in expected {
        let got = readers[shard as usize].records(0, records.len()).await;
        assert_eq!(got, records, "shard {shard}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_may_be_249_bytes_long_and_no_longer() {
    let cluster = TestCluster::start(&[]);
    let (longest, too_long) = ("n".repeat(249), "n".repeat(250));
    cluster.stream(&longest, 1);
    assert_eq!(cluster.control_plane.try_create(TENANT, &stream_row(&too_long, 1)), 400);
    let client = cluster.client().await;
    let (_, events) = client.subscribe(&cluster.token, &longest, 0, json!("earliest")).await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    assert_eq!(line.publish(&longest, 1, &[b"x"]).await.code, None);
    assert_eq!(&events.unwrap().records(0, 1).await[0][..], b"x");
    for stream in [too_long.as_str(), "", "no/slash", &"n".repeat(60_000)] {
        let ack = line.publish(stream, 2, &[b"x"]).await;
        // A name that no permission can match is treated like a missing stream.
        assert!(matches!(ack.code, Some(NOT_FOUND | 2)), "{} bytes: {ack:?}", stream.len());
    }
    assert_eq!(line.publish(&longest, 3, &[b"y"]).await.code, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_of_4096_shards_takes_and_gives_records_on_all_of_them() {
    let cluster = TestCluster::start(&[]);
    cluster.stream("wide", 4_096);
    let client = cluster.client().await;
    let (width, mapping) = shape(&client, &cluster.token, "wide").await;
    assert_eq!(width, 4_096);
    let mut line = client.authed(TENANT, &cluster.token).await;
    let mut by_shard: BTreeMap<u32, Vec<Bytes>> = BTreeMap::new();
    for i in 0..2_000_u64 {
        let key = format!("key-{i}");
        line.write(&publish("wide", Some(key.as_bytes()), Some(i + 1), &[key.as_bytes()])).await;
        let shard = shard_for(Some(key.as_bytes()), width, mapping).0;
        by_shard.entry(shard).or_default().push(Bytes::from(key));
        if i % 100 == 99 {
            for _ in 0..100 {
                assert_eq!(line.ack().await.code, None);
            }
        }
    }
    // Every record of a few hundred shards, the first and the last one among them.
    let last = json!({"type": "publish_batch", "tenant_id": TENANT, "namespace": NAMESPACE, "stream": "wide", "shard": 4_095,
        "payloads": ["bGFzdA=="], "request_id": 5_000, "ack": "per_batch"});
    assert_eq!(line.call(&last).await["type"], "publish_ok");
    by_shard.entry(4_095).or_default().push(Bytes::from_static(b"last"));
    let last = by_shard.pop_last().unwrap();
    for (shard, records) in std::iter::once(last).chain(by_shard.into_iter().take(200)) {
        let mut events = client.events(&cluster.token, "wide", shard, "earliest").await;
        assert_eq!(events.records(0, records.len()).await, records, "shard {shard}");
    }
    let (reply, _) = client.subscribe(&cluster.token, "wide", 4_096, json!("latest")).await;
    assert_eq!(reply["code"], "invalid_request", "{reply}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_connections_at_once_are_all_served() {
    let cluster = TestCluster::start(&[]);
    let good = Good::start(&cluster, "good").await;
    let certificate = cluster.broker.certificate();
    let mut tasks = Vec::new();
    let gate = std::sync::Arc::new(tokio::sync::Semaphore::new(64));
    for i in 0..1_000_u64 {
        let (addr, certificate, token) = (cluster.broker.addr, certificate.clone(), cluster.token.clone());
        let gate = std::sync::Arc::clone(&gate);
        tasks.push(tokio::spawn(async move {
            let permit = gate.acquire().await.unwrap();
            let client = Raw::connect(addr, &certificate).await.expect("a connection");
            let mut line = client.authed(TENANT, &token).await;
            drop(permit);
            let ack = line.publish("s", i, &[&i.to_be_bytes()]).await;
            assert_eq!((ack.code, ack.request_id), (None, i));
            (client, line)
        }));
    }
    let mut held = Vec::new();
    for task in tasks {
        held.push(within("a client", task).await.unwrap());
    }
    cluster.broker.until_metric("felix_connections", 1_000..).await;
    // All still work while all are open.
    for (i, (_, line)) in held.iter_mut().enumerate() {
        assert_eq!(line.publish("s", 10_000 + i as u64, &[b"x"]).await.code, None);
    }
    good.stop().await;
    let reader = cluster.client().await;
    let mut events = reader.events(&cluster.token, "s", 0, "earliest").await;
    let mut seen = 0;
    while seen < 1_000 {
        let (base, records) = events.batch().await;
        assert!(base >= 976, "the ring holds the newest 1,024 of 2,000: {base}");
        seen += records.len();
    }
    held.clear();
    cluster.broker.until_metric("felix_connections", ..=1).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_thousand_streams_are_served_by_one_connection() {
        let cluster = TestCluster::start(&[]);
        let names: Vec<String> = (0..1_000).map(|i| format!("many-{i}")).collect();
        // Streams that are created at once share the control plane's placement passes.
        let create =
            |name: &String| assert!(cluster.control_plane.try_create(TENANT, &stream_row(name, 1)) < 300);
        std::thread::scope(|scope| {
            for names in names.chunks(50) {
                scope.spawn(|| names.iter().for_each(create));
            }
        });
        cluster.control_plane.until_served(TENANT, names.last().unwrap());
        let client = cluster.client().await;
        let mut line = client.authed(TENANT, &cluster.token).await;
        for (i, name) in names.iter().enumerate() {
            // The broker reads the catalog in several pages, so it may learn of later streams a moment later.
            let mut id = (i as u64 + 1) * 1_000;
            let line = &mut line;
            until("published", async || {
                id += 1;
                let ack = line.publish(name, id, &[name.as_bytes()]).await;
                ack.code.is_none()
            })
            .await;
        }
        let mut readers = Vec::new();
        for name in &names {
            let mut events = client.events(&cluster.token, name, 0, "earliest").await;
            assert_eq!(&events.records(0, 1).await[0][..], name.as_bytes());
            readers.push(events);
        }
        // All of them are live at once.
        for (i, (name, events)) in names.iter().zip(&mut readers).enumerate().step_by(37) {
            assert_eq!(line.publish(name, 2_000_000 + i as u64, &[b"more"]).await.code, None);
            assert_eq!(&events.records(1, 1).await[0][..], b"more");
        }
    }
}
