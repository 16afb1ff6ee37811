//! Compressed streams through the SDK and the CLI, on a real broker.

use std::ops::Range;

use felix_sdk::{Bytes, Compression, Offset, Publisher, Record, Settle, Start, Subscription};

use crate::support::queue::Queue;
use crate::support::{until, within};

/// More records than a plain event frame has.
const BATCH: u64 = 3_000;

fn payload(offset: u64) -> Bytes {
    format!(
        r#"{{"offset": {offset}, "status": "delivered to the depot", "carrier": "express parcel service"}}"#
    )
    .into()
}

impl Queue {
    /// Publishes one batch, with keys if `keyed`, and returns whether it was stored in well under its size.
    async fn is_stored_compressed(&self, publisher: &Publisher, keyed: bool) -> bool {
        let log = self.client.log("q").unwrap();
        let before = log.stats(0).await.unwrap();
        let payloads = (before.tail.get()..).take(BATCH as usize).map(payload);
        let bytes: usize = payloads.clone().map(|payload| payload.len()).sum();
        let record = |payload| if keyed { Record::new(payload).key("parcel") } else { Record::new(payload) };
        publisher.send_records(&Vec::from_iter(payloads.map(record))).await.unwrap().await.unwrap();
        let grown =
            async || Some(log.stats(0).await.unwrap().bytes - before.bytes).filter(|bytes| *bytes > 0);
        until("the batch in its segment", grown).await < bytes as u64 / 3
    }
}

async fn expect(subscription: &mut Subscription, offsets: Range<u64>) {
    for offset in offsets {
        let event = within("a record", subscription.next()).await.unwrap().unwrap();
        assert_eq!((event.offset, event.payload), (Some(Offset(offset)), payload(offset)));
    }
}

async fn publish_and_read(codec: Compression) -> Queue {
    let queue = Queue::start(1, &[]).await;
    let subscribe =
        async |start| queue.client.subscribe("q").from(start).buffer_bytes(4_096).open().await.unwrap();
    let overriding =
        async |compression| queue.client.publisher("q").compression(compression).open().await.unwrap();
    let mut live = subscribe(Start::Latest).await;
    let following = queue.client.publisher("q").open().await.unwrap();
    assert!(!queue.is_stored_compressed(&following, false).await);
    assert!(queue.is_stored_compressed(&overriding(codec).await, false).await);
    assert_eq!(queue.json(&format!("stream set q --compression {codec}"))["compression"], codec.name());
    until("the publisher to follow the setting", async || queue.is_stored_compressed(&following, true).await)
        .await;
    assert!(!queue.is_stored_compressed(&overriding(Compression::None).await, true).await);

    let stats = queue.client.log("q").unwrap().stats(0).await.unwrap();
    let tail = stats.tail.get();
    assert!(stats.uncompressed_bytes.unwrap() > stats.bytes + BATCH * 100, "{stats:?}");
    expect(&mut live, 0..tail).await;
    expect(&mut subscribe(Start::Earliest).await, 0..tail).await;
    expect(&mut subscribe(Start::Offset(Offset(BATCH + 7))).await, BATCH + 7..tail).await;

    let (handled, mut count) = tokio::sync::watch::channel(0);
    let handler = move |delivery: felix_sdk::Delivery| {
        let is_intact = delivery.payload == payload(delivery.claim.offset.get());
        handled.send_modify(|count| *count += u64::from(is_intact));
        async { Settle::Ack }
    };
    let all = async { drop(count.wait_for(|count| *count == tail).await) };
    let report = within("every job", queue.group.worker().concurrency(64).run(handler, all)).await;
    assert_eq!(report.unwrap().acked, tail);
    queue
}

/// The workspace enables every codec, so no other test would notice a missing one.
#[test]
fn the_sdk_has_every_codec_by_default() {
    let manifest: toml::Table = include_str!("../../../sdk/Cargo.toml").parse().unwrap();
    let default = manifest["features"]["default"].as_array().unwrap();
    for codec in felix_wire::compression::Codec::ALL {
        assert!(default.contains(&codec.name().into()), "{codec}");
    }
}

#[tokio::test]
async fn lz4_batches_are_stored_compressed_and_every_reader_gets_their_records() {
    let mut queue = publish_and_read(Compression::Lz4).await;
    queue.dev.restart_broker();
    let log = queue.client.log("q").unwrap();
    let stats = until("the restarted broker", async || log.stats(0).await.ok()).await;
    assert!(stats.uncompressed_bytes.unwrap() > stats.bytes, "{stats:?}");
}

#[tokio::test]
async fn zstd_batches_are_stored_compressed_and_the_cli_and_metrics_show_both_sizes() {
    let queue = publish_and_read(Compression::Zstd).await;
    let total = queue.json("stream stats q")["total"].clone();
    let sizes = ["bytes", "uncompressed_bytes"].map(|name| total[name].as_u64());
    until("the broker's report", async || {
        let info = queue.json("stream info q");
        ["stored_bytes", "uncompressed_bytes"].map(|name| info[name].as_u64()) == sizes
    })
    .await;
    assert_eq!(
        ["stream_stored_bytes", "stream_uncompressed_bytes"].map(|name| Some(queue.metric(name))),
        sizes
    );
    assert!(
        queue.run("stream stats q").0.contains("UNCOMPRESSED") && queue.run("stream ls").0.contains("zstd")
    );

    assert!(queue.json("stream set q --compression none")["compression"].is_null());
    assert_eq!(queue.fails("stream create other --compression gzip", "none, lz4, zstd"), 2);
}
