//! Limits of the running broker: each violation is refused with its code, and other clients are unaffected.

use crate::support;

use std::time::{Duration, Instant};

use crate::support::cluster::{TENANT, TestCluster};
use crate::support::raw::{application_close, json_frame, publish};
use crate::support::{until, within};
use felix_wire::frame::FrameHeader;
use serde_json::json;

const INVALID_REQUEST: u16 = 4;
const LIMIT_EXCEEDED: u16 = 11;
const FRAME_MAX: usize = 16 << 20;

/// Bytes of a publish frame's payload before its only record.
fn head_bytes() -> usize {
    publish("s", None, Some(1), &[b""]).len() - felix_wire::frame::HEADER_LEN
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_of_sixteen_mebibytes_is_delivered_and_one_byte_more_is_refused_by_its_header() {
    let cluster = TestCluster::start(&[]);
    let client = cluster.client().await;
    let mut events = client.events(&cluster.token, "s", 0, "latest").await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    let big: Vec<u8> = (0..FRAME_MAX - head_bytes()).map(|i| (i / 7) as u8).collect();
    assert_eq!(line.publish("s", 1, &[&big]).await.code, None);
    let got = events.records(0, 1).await;
    assert!(got[0] == big, "every byte");
    // The same size again in many records.
    let part = vec![9; 100_000];
    let count = (FRAME_MAX - head_bytes()) / (part.len() + 4);
    let parts: Vec<&[u8]> = std::iter::repeat_n(&part[..], count).collect();
    assert_eq!(line.publish("s", 2, &parts).await.code, None);
    let got = events.records(1, count).await;
    assert!(got.iter().all(|record| record[..] == part[..]));
    let mut other = client.authed(TENANT, &cluster.token).await;
    let header = FrameHeader { flags: 0x0009, length: u32::try_from(FRAME_MAX).unwrap() + 1 }.encode();
    other.write(&header).await;
    let reply = other.json().await;
    assert_eq!(reply["code"], "limit_exceeded", "{reply}");
    other.ends().await;
    assert_eq!(line.publish("s", 3, &[b"x"]).await.code, None, "the connection lives");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_and_keys_have_their_bounds() {
    let cluster = TestCluster::start(&[]);
    let client = cluster.client().await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    let most: Vec<&[u8]> = vec![b""; 65_536];
    assert_eq!(line.publish("s", 1, &most).await.code, None);
    let over: Vec<&[u8]> = vec![b""; 65_537];
    assert_eq!(line.publish("s", 2, &over).await.code, Some(LIMIT_EXCEEDED));
    assert_eq!(line.publish("s", 3, &[]).await.code, Some(INVALID_REQUEST), "an empty batch");
    line.write(&publish("s", Some(&[7; 65_535]), Some(4), &[b"x"])).await;
    assert_eq!(line.ack().await.code, None, "the longest key");
    // A record count that the bytes cannot hold is refused before anything is reserved for it.
    let mut lie = publish("s", None, Some(5), &[b"x"]);
    let at = lie.len() - 4 - 1 - 4;
    lie[at..at + 4].copy_from_slice(&u32::MAX.to_be_bytes());
    line.write(&lie).await;
    let ack = line.ack().await;
    assert_eq!((ack.request_id, ack.code), (5, Some(INVALID_REQUEST)));
    assert_eq!(line.publish("s", 6, &[b"x"]).await.code, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_gets_so_many_connections_and_room_comes_back() {
    let cluster = TestCluster::start(&["--cores=0", "--max-connections-per-ip=10"]);
    let mut held = Vec::new();
    for _ in 0..10 {
        held.push(cluster.client().await);
    }
    for _ in 0..5 {
        let refused = cluster.broker.connect().await.err();
        assert!(matches!(refused, Some(quinn::ConnectionError::ConnectionClosed(_))), "{refused:?}");
    }
    cluster.broker.until_metric("felix_quic_connections_refused_total", 5..).await;
    for client in held.drain(..5) {
        client.conn.close(0_u32.into(), b"");
    }

    until("room again", async || cluster.broker.connect().await.ok().map(drop)).await;
    for client in &held {
        client.authed(TENANT, &cluster.token).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_broker_holds_so_many_connections() {
    let cluster = TestCluster::start(&["--cores=0", "--max-client-connections=4"]);
    let mut held = Vec::new();
    for _ in 0..4 {
        held.push(cluster.client().await);
    }
    let refused = cluster.broker.connect().await.err();
    assert!(matches!(refused, Some(quinn::ConnectionError::ConnectionClosed(_))), "{refused:?}");
    held[3].authed(TENANT, &cluster.token).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_that_never_authenticate_are_closed_in_time() {
    let cluster = TestCluster::start(&["--auth-timeout-ms=3000"]);
    let began = Instant::now();
    // One sends nothing, one opens streams and leaves them empty, one sends half a header, one a bad token.
    let (silent, empty, half, bad) =
        (cluster.client().await, cluster.client().await, cluster.client().await, cluster.client().await);
    let authed = cluster.client().await;
    authed.authed(TENANT, &cluster.token).await;
    let mut lines = Vec::new();
    for _ in 0..5 {
        let mut line = empty.open().await;
        line.write(b"F").await;
        lines.push(line);
    }
    let mut line = half.open().await;
    line.write(b"FLX1\0\x01").await;
    let mut wrong = bad.open().await;
    wrong.send(&support::raw::auth(TENANT, "nonsense")).await;
    wrong.ends_after_error().await;
    for client in [&silent, &empty, &half, &bad] {
        let error = client.closed().await;
        assert_eq!(application_close(&error), Some((1, "authentication timeout".to_owned())), "{error:?}");
    }
    assert!(began.elapsed() >= Duration::from_millis(2_900), "{:?}", began.elapsed());
    assert!(authed.conn.close_reason().is_none(), "the one that authenticated stays");
    authed.authed(TENANT, &cluster.token).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_before_authentication_are_few_and_after_it_many() {
    let cluster = TestCluster::start(&["--preauth-max-streams-per-conn=4"]);
    let client = cluster.client().await;
    let mut lines = Vec::new();
    for _ in 0..6 {
        let mut line = client.open().await;
        line.write(b"FLX1").await;
        lines.push(line);
    }
    for line in &mut lines[4..] {
        line.ends().await;
        let stopped = within("a stop", line.send.stopped()).await.unwrap();
        assert_eq!(stopped, Some(1_u32.into()));
    }
    // The first four are still good.
    let hello = json_frame(&support::raw::auth(TENANT, &cluster.token));
    lines[0].write(&hello[4..]).await;
    assert_eq!(lines[0].json().await["type"], "auth_ok");
    let mut many = Vec::new();
    for _ in 0..200 {
        many.push(client.authed(TENANT, &cluster.token).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_gets_so_many_subscriptions_and_an_ended_one_makes_room() {
    let cluster = TestCluster::start(&["--max-subscriptions-per-conn=3"]);
    let client = cluster.client().await;
    let mut held = Vec::new();
    for shard in 0..3 {
        let (reply, events) = client.subscribe(&cluster.token, "s", shard, json!("latest")).await;
        assert_eq!(reply["type"], "subscribed");
        held.push(events.unwrap());
    }
    let (reply, _) = client.subscribe(&cluster.token, "s", 3, json!("latest")).await;
    assert_eq!(reply["code"], "limit_exceeded", "{reply}");
    held.pop().unwrap().frames.recv.stop(0_u32.into()).unwrap();
    until("room", async || {
        let (reply, _) = client.subscribe(&cluster.token, "s", 3, json!("latest")).await;
        reply["type"] == "subscribed"
    })
    .await;
    let (reply, _) = client.subscribe(&cluster.token, "s", 99, json!("latest")).await;
    assert!(reply["type"] == "error", "no such shard, or no room: {reply}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_outside_the_ring_is_refused_with_the_valid_end() {
    let cluster = TestCluster::start(&["--replay-ring-max-records=100"]);
    let client = cluster.client().await;
    let mut line = client.authed(TENANT, &cluster.token).await;
    for id in 1..=300 {
        line.publish("good", id, &[b"x"]).await;
    }
    for (offset, reason, available) in [(1, "too_old", 200), (301, "in_future", 300)] {
        let (reply, _) = client.subscribe(&cluster.token, "good", 0, json!({"offset": offset})).await;
        assert!(reply["reason"] == reason && reply["available"] == available, "{reply}");
    }
    let (reply, events) = client.subscribe(&cluster.token, "good", 0, json!("earliest")).await;
    assert_eq!(reply["start_offset"], 200);
    let mut events = events.unwrap();
    assert_eq!(events.records(200, 100).await.len(), 100);
    assert_eq!(line.publish("good", 301, &[b"next"]).await.code, None);
    assert_eq!(events.records(300, 1).await[0], "next");
}
