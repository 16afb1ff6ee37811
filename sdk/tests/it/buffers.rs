//! The memory that subscriptions and watches hold for an application that is behind.

use std::time::Duration;

use felix_sdk::{Bytes, Offset, Start, WatchStart};

use crate::fake::{FakeBroker, soon};

const SHARDS: u32 = 16;
const RECORD_BYTES: usize = 64 << 10;
const BUFFER_BYTES: u32 = 1 << 20;

fn records(count: usize) -> Vec<Bytes> {
    vec![Bytes::from(vec![b'x'; RECORD_BYTES]); count]
}

/// Reads `count` items after a pause. The broker's writes obey flow control, so the client holds whatever it has not read.
async fn read_within(broker: &FakeBroker, bound: usize, count: usize, mut next: impl AsyncFnMut()) {
    tokio::time::sleep(Duration::from_millis(300)).await;
    for read in 0..count {
        let held = broker.state.lock().event_bytes_written.saturating_sub(read * RECORD_BYTES);
        assert!(held <= bound, "the client holds {held} bytes after {read} records");
        soon(next()).await;
    }
}

#[tokio::test]
async fn a_subscription_holds_its_buffer_however_many_shards_it_has() {
    for is_shared in [false, true] {
        let broker = FakeBroker::start(SHARDS).await;
        broker.state.change(|s| (s.event_frame_records, s.records) = (4, vec![records(12); SHARDS as usize]));
        let builder = match is_shared {
            true => broker.client().share_connections().identity().token(crate::fake::TOKEN),
            false => broker.client(),
        };
        let builder = builder.connect().await.unwrap().subscribe("s").buffer_bytes(BUFFER_BYTES);
        let mut events = builder.from(Start::Earliest).open().await.unwrap();
        let mut next = [0; SHARDS as usize];
        let bound = BUFFER_BYTES as usize + 2 * 4 * RECORD_BYTES;
        read_within(&broker, bound, 12 * SHARDS as usize, async || {
            let event = events.next().await.unwrap().unwrap();
            assert_eq!(event.offset, Some(Offset(next[event.shard as usize])));
            next[event.shard as usize] += 1;
        })
        .await;
    }
}

#[tokio::test]
async fn a_watch_holds_its_buffer_however_many_shards_it_has() {
    let broker = FakeBroker::start(SHARDS).await;
    for (number, value) in records(200).into_iter().enumerate() {
        broker.state.change(|s| s.caches.put(&number.to_string(), value));
    }
    let builder = broker.connect().await.cache("c").unwrap().watch_prefix("").buffer_bytes(BUFFER_BYTES);
    let mut changes = builder.from(WatchStart::Offset(Offset(0))).open().await.unwrap();
    read_within(&broker, BUFFER_BYTES as usize, 200, async || drop(changes.next().await.unwrap().unwrap()))
        .await;
}

#[tokio::test]
async fn a_stalled_subscription_on_the_home_connection_takes_its_full_window() {
    let (broker, client) = FakeBroker::connected(1).await;
    let mut events = client.subscribe("s").open().await.unwrap();
    // Its queue of frames is full before it counts as busy.
    let records = vec![Bytes::from(vec![b'x'; 400]); 6_000];
    broker.state.change(|s| (s.event_frame_records, s.records) = (1, vec![records]));
    broker.state.when("every record", |s| s.event_bytes_written >= 6_000 * 400).await;
    assert_eq!(client.connection_count(), 1);
    for offset in 0..6_000 {
        let event = soon(events.next()).await;
        assert_eq!(event.unwrap().unwrap().offset, Some(Offset(offset)));
    }
}

mod slow {
    use super::*;

    /// QUIC grants a connection more credit only in steps of an eighth of its window.
    #[tokio::test]
    async fn many_stalled_subscriptions_block_no_other_on_their_connection() {
        const STALLED: usize = 6 * 8;
        let broker = FakeBroker::start(8).await;
        broker.state.change(|s| (s.event_frame_records, s.records) = (1, vec![records(256); 8]));
        let client = broker.connect().await;
        // An explicit buffer gets its full windows at once, so all of these share one connection.
        let subscribe = || client.subscribe("s").from(Start::Earliest).buffer_bytes(96 << 20);
        let open = async || subscribe().open().await.unwrap();
        let mut stalled = Vec::new();
        for _ in 0..STALLED / 8 {
            stalled.push(open().await);
            let full = stalled.len() * 8 * (4 << 20);
            broker.state.when("full windows", |s| s.event_bytes_written >= full).await;
        }
        broker.state.change(|s| s.records[0] = records(1_000));
        let mut events = subscribe().shards(felix_sdk::Shards::One(0)).open().await.unwrap();
        for _ in 0..1_000 {
            soon(events.next()).await.unwrap().unwrap();
        }
        assert_eq!(client.connection_count(), 2, "besides the home connection");
    }
}
