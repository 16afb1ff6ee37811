//! Ceilings on what the SDK's defaults cost a real broker, in counts that do not depend on the machine's speed.

use felix_sdk::{BatchLimits, Bytes, Poll, Record, Settle, Start, Subscription};

use crate::support::queue::Queue;
use crate::support::{until, within};

/// Records come from memory until their commit slot is freed, so the counts depend on the size of the slots.
const SLOTS: [&str; 1] = ["commit_slot_bytes=4MiB"];

impl Queue {
    async fn publish_keyed(&self, records: u64, bytes: usize, batch: BatchLimits) {
        let publisher = self.client.publisher("q").batch(batch).open().await.unwrap();
        let payload = Bytes::from(vec![b'x'; bytes]);
        for key in 0..records {
            drop(publisher.send_record(&Record::new(payload.clone()).key(key.to_string())).await.unwrap());
        }
        publisher.close().await.unwrap();
    }

    async fn subscribe(&self) -> Subscription {
        self.client.subscribe("q").from(Start::Earliest).open().await.unwrap()
    }

    /// The log's metrics lag, so this waits until they include a later write.
    async fn read_bytes(&self) -> u64 {
        for _ in 0..2 {
            let rounds = self.metric("log_rounds_total");
            self.publish_keyed(1, 1, BatchLimits::default()).await;
            until("the log's metrics", async || self.metric("log_rounds_total") > rounds).await;
        }
        self.metric("log_read_bytes_total")
    }
}

async fn read(subscription: &mut Subscription, records: u64) {
    for _ in 0..records {
        within("a record", subscription.next()).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_replay_sends_large_chunks_and_reads_each_byte_once() {
    let (batched, singly) = (BatchLimits::default(), BatchLimits::one_send_per_frame());
    for (shards, records, bytes, batch) in
        [(48, 10_000, 870, batched), (8, 4_000, 8_700, batched), (1, 10_000, 30, singly)]
    {
        let mut queue = Queue::start(shards, &SLOTS).await;
        queue.publish_keyed(records, bytes, batch).await;
        if shards == 1 {
            // Each run of records that is still in the commit file is a page of its own, and their number depends on timing.
            queue.dev.restart_broker();
            let log = queue.client.log("q").unwrap();
            until("the restarted broker", async || log.stats(0).await.ok()).await;
        }
        read(&mut queue.subscribe().await, records).await;
        let [chunks, delivered] =
            ["felix_delivered_chunks_total", "felix_delivered_bytes_total"].map(|name| queue.metric(name));
        eprintln!("{shards} shard(s): {chunks} chunks for {delivered} bytes");
        assert!(
            (1..=128).contains(&(chunks * 1_000_000 / delivered)),
            "{chunks} chunks for {delivered} bytes"
        );
        if shards == 8 {
            let read = queue.read_bytes().await;
            eprintln!("{read} bytes read");
            assert!((50..=103).contains(&(100 * read / delivered)), "{read} bytes read for {delivered}");
        }
    }
}

#[tokio::test]
async fn published_batches_are_neither_copied_again_nor_hashed() {
    let queue = Queue::start(1, &SLOTS).await;
    queue.publish_keyed(20_000, 870, BatchLimits::default()).await;
    queue.read_bytes().await;
    let [copied, hashed] =
        ["publish_copied_bytes_total", "publish_hashed_bytes_total"].map(|name| queue.metric(name));
    // The lone records that flush the metrics are both.
    assert!(
        (1..20_000 * 870 / 4).contains(&copied) && (1..20_000 * 870 / 100).contains(&hashed),
        "{copied}, {hashed}"
    );
}

#[tokio::test]
async fn live_subscribers_never_read_the_log() {
    let queue = Queue::start(1, &SLOTS).await;
    let mut subscriptions = futures::future::join_all((0..4).map(|_| queue.subscribe())).await;
    let publisher = queue.client.publisher("q").open().await.unwrap();
    for _ in 0..4 {
        for _ in 0..16 {
            drop(publisher.send_batch(vec![Bytes::from_static(&[7; 100]); 1_024], None).await.unwrap());
        }
        for subscription in &mut subscriptions {
            read(subscription, 16 * 1_024).await;
        }
    }
    assert_eq!(queue.read_bytes().await, 0);
}

#[tokio::test]
async fn consumers_of_48_shards_need_a_request_for_five_records_at_most() {
    const RECORDS: u64 = 24_000;
    let queue = Queue::start(48, &SLOTS).await;
    queue.publish_keyed(RECORDS, 10, BatchLimits::default()).await;
    let requests = || queue.metric("felix_requests_total");
    // A pipe gets one record at a time, so the prefetch would follow how quickly its reader is scheduled.
    let printed = tempfile::NamedTempFile::new().unwrap();
    let mut command = queue.command(&format!("group poll q cli --ack --count {RECORDS}"));
    assert!(command.stdout(printed.reopen().unwrap()).status().unwrap().success());
    assert_eq!(std::fs::read_to_string(&printed).unwrap().lines().count() as u64, RECORDS);
    let by_cli = requests();
    let (handled, mut count) = tokio::sync::watch::channel(0);
    let handler = move |_| {
        handled.send_modify(|count| *count += 1);
        async { Settle::Ack }
    };
    let all = async { drop(count.wait_for(|count| *count == RECORDS).await) };
    assert_eq!(queue.group.worker().concurrency(64).run(handler, all).await.unwrap().acked, RECORDS);
    let by_worker = requests() - by_cli;
    assert!(
        [by_cli, by_worker].iter().all(|count| (48..=RECORDS / 5).contains(count)),
        "{by_cli}, {by_worker}"
    );
}

#[tokio::test]
async fn a_consumer_that_slows_down_returns_what_it_prefetched_beyond_the_default() {
    let queue = Queue::start(1, &["group_visibility_timeout_ms=600000"]).await;
    queue.fill(0, 60_000, 0).await;
    let (mut deliveries, mut offsets) = (queue.group.deliveries().open().await.unwrap(), 0..);
    let mut take = async || {
        let mut claims = Vec::new();
        for offset in offsets.by_ref().take(1_000) {
            let claim = within("a record", deliveries.next()).await.unwrap().unwrap().claim;
            assert_eq!((claim.offset.get(), claim.attempts), (offset, 1));
            claims.push(claim);
        }
        assert!(queue.group.ack_all(&claims).await.iter().all(Result::is_ok));
    };
    while queue.group.describe(0).await.unwrap().in_flight <= 64 {
        take().await;
    }
    queue.until_in_flight(0, 32).await;
    take().await;
}

#[tokio::test]
async fn scattered_acks_share_a_request_and_a_stale_one_fails_alone() {
    let queue = Queue::start(1, &[]).await;
    queue.fill(0, 100, 0).await;
    let polled = queue.group.poll(0, Poll { max_records: 100, ..Poll::default() }).await.unwrap();
    let claims = Vec::from_iter(polled.iter().step_by(2).map(|delivery| delivery.claim));
    queue.group.release(claims[0]).await.unwrap();
    let before = queue.metric("felix_requests_total");
    let results = queue.group.ack_all(&claims).await;
    assert!(results[0].is_err() && results[1..].iter().all(Result::is_ok), "{results:?}");
    assert_eq!(queue.metric("felix_requests_total") - before, 2);
    assert_eq!(queue.group.describe(0).await.map(|info| (info.in_flight, info.owed)), Ok((50, 1)));
    let (_, warnings) = queue.run("group poll q g --ack --until-empty --wait 100ms");
    assert!(warnings.contains("50 record(s) are still claimed"), "{warnings}");
}
