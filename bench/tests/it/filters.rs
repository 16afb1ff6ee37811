//! Filters and append times, through the SDK against a real broker.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::SystemTime;

use felix_sdk::{Client, Compression, Filter, Item, Offset, PageLimits, Record, Start, Subscription};
use futures::future::try_join_all;

use crate::support::dev::Dev;
use crate::support::within;

/// A record as a subscription returned it: its shard, its offset and its append time.
type Seen = (u32, Option<Offset>, Option<SystemTime>, Record);

fn record(number: u32) -> Record {
    let record = Record::new(format!("{number:0800}")).key(format!("customer-{}", number % 100));
    record.header("region", ["eu", "us", "asia"][number as usize % 3])
}

async fn publish(client: &Client, stream: &str, compression: Compression, numbers: Range<u32>) {
    let (publisher, mut receipts) =
        (client.publisher(stream).compression(compression).open().await.unwrap(), Vec::new());
    for number in numbers {
        receipts.push(publisher.send_record(&record(number)).await.unwrap());
    }
    try_join_all(receipts).await.unwrap();
}

async fn open(client: &Client, stream: &str, start: Start, filter: &Filter) -> Subscription {
    client.subscribe(stream).from(start).filter(filter.clone()).open().await.unwrap()
}

/// Reads until `is_done`, and returns the records in the order of their arrival.
async fn read(
    subscription: &mut Subscription,
    is_done: impl Fn(&Subscription, &[Seen]) -> bool,
) -> Vec<Seen> {
    let mut seen = Vec::new();
    while !is_done(subscription, &seen) {
        match within("an item", subscription.next_item()).await.unwrap() {
            Item::Event(event) => {
                let record = subscription.record_of(&event);
                seen.push((event.shard, event.offset, subscription.appended_at(), record));
            }
            Item::Notice(_) => {}
            Item::Error(error) => panic!("{error}"),
        }
    }
    seen
}

fn is_caught_up(subscription: &Subscription, _: &[Seen]) -> bool {
    subscription.progress().all(|shard| shard.is_caught_up() == Some(true))
}

fn sorted(mut seen: Vec<Seen>) -> Vec<Seen> {
    seen.sort_by_key(|(shard, ..)| *shard);
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_gets_what_the_client_would_select_live_and_on_replay() {
    let dev = Dev::start(3, &[]);
    dev.broker.create_durable_stream("durable", 3).unwrap();
    let (client, all) = (dev.client().await, Filter::new());
    let filters = [
        (Filter::new().key("customer-7").key("customer-8"), 12),
        (Filter::new().key_prefix("customer-1").header("region", "eu").header("region", "us"), 44),
        (Filter::new().header("region", "mars"), 0),
    ];
    for stream in ["s", "durable"] {
        let mut live = Vec::new();
        for (filter, _) in &filters {
            live.push(open(&client, stream, Start::Latest, filter).await);
        }
        let began = SystemTime::now() - std::time::Duration::from_secs(1);
        publish(&client, stream, Compression::None, 0..300).await;
        publish(&client, stream, Compression::Lz4, 300..600).await;
        let mut unfiltered = open(&client, stream, Start::Earliest, &all).await;
        let (records, ends) = (sorted(read(&mut unfiltered, is_caught_up).await), unfiltered.positions().0);
        assert!(records.iter().all(|(_, _, at, _)| (Some(began)..=Some(SystemTime::now())).contains(at)));
        let is_at_end =
            |sub: &Subscription, _: &[Seen]| sub.positions().0.iter().all(|(shard, at)| ends[shard] == *at);
        for ((filter, count), mut live) in filters.iter().zip(live) {
            let wanted: Vec<_> =
                records.iter().filter(|(.., record)| filter.matches(record)).cloned().collect();
            assert_eq!(wanted.len(), *count);
            assert_eq!(sorted(read(&mut live, is_at_end).await), wanted, "live, {stream}");
            // The replay is interrupted halfway, and resumed from its positions.
            let mut first = open(&client, stream, Start::Earliest, filter).await;
            let mut replayed = read(&mut first, |_, seen| seen.len() == count / 2).await;
            let mut second = open(&client, stream, Start::Positions(first.positions()), filter).await;
            replayed.extend(read(&mut second, is_caught_up).await);
            assert_eq!(sorted(replayed), wanted, "replay, {stream}");
            assert!(is_at_end(&second, &[]));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_has_each_records_own_time_and_sends_little_more_than_the_matches() {
    let mut dev = Dev::start(1, &[]);
    dev.broker.create_durable_stream("durable", 1).unwrap();
    let client = dev.client().await;
    let publisher = client.publisher("durable").open().await.unwrap();
    // Records that are published singly share batches and frames.
    for number in 0..200 {
        publisher.send_record(&record(number)).await.unwrap().await.unwrap();
    }
    publish(&client, "durable", Compression::None, 200..4_000).await;
    dev.restart_broker();
    let (log, mut stored) = (client.log("durable").unwrap(), BTreeMap::new());
    while stored.len() < 4_000 {
        let page = log.read(0, Offset(stored.len() as u64), PageLimits::default()).await.unwrap();
        assert!(!page.records.is_empty());
        stored.extend(page.records.iter().map(|record| (Some(record.offset), record.appended_at)));
    }
    assert!(stored[&Some(Offset(0))] < stored[&Some(Offset(199))], "{:?}", stored[&Some(Offset(0))]);

    let filter = Filter::new().key("customer-7");
    let matches = read(&mut open(&client, "durable", Start::Earliest, &filter).await, is_caught_up).await;
    let sent = dev.metric("felix_delivered_bytes");
    assert!(matches.len() == 40 && (32_000..32_000 * 13 / 10).contains(&sent), "{sent} bytes");
    let all = read(&mut open(&client, "durable", Start::Earliest, &Filter::new()).await, is_caught_up).await;
    for (_, offset, appended_at, _) in all.iter().chain(&matches) {
        assert_eq!(stored[offset], *appended_at, "{offset:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exact_key_reads_only_the_shards_that_it_has_lived_on() {
    let dev = Dev::start(1, &[]);
    dev.broker.create_durable_stream("growing", 2).unwrap();
    let (client, mut live) = (dev.client().await, Vec::new());
    let filter = |number| Filter::new().key(format!("customer-{number}"));
    for number in 0..6 {
        live.push(open(&client, "growing", Start::Latest, &filter(number)).await);
        assert_eq!(live[number as usize].live_shards(), 1);
    }
    for (round, shards) in (0..).zip(["--shards=5", "--shards=12", ""]) {
        publish(&client, "growing", Compression::None, round * 200..round * 200 + 200).await;
        if !shards.is_empty() {
            dev.run(&format!("stream set growing {shards}"));
        }
    }
    let mut shard_counts = Vec::new();
    for (number, mut live) in (0..).zip(live) {
        let wanted: Vec<_> = (0..6).map(|index| record(index * 100 + number)).collect();
        let mut replay = open(&client, "growing", Start::Earliest, &filter(number)).await;
        for subscription in [&mut live, &mut replay] {
            let seen = read(subscription, |_, seen| seen.len() == wanted.len()).await;
            assert!(seen.iter().map(|(.., record)| record).eq(&wanted), "{seen:?}");
            let mut used: Vec<_> = seen.iter().map(|(shard, ..)| *shard).collect();
            used.dedup();
            assert!(subscription.progress().map(|shard| shard.shard).eq(used));
        }
        shard_counts.push(replay.live_shards());
    }
    assert!(shard_counts.iter().any(|count| *count > 1), "no key moved");
    assert_eq!(open(&client, "growing", Start::Latest, &filter(0).all_shards(true)).await.live_shards(), 12);
}

#[tokio::test]
async fn a_key_is_looked_for_everywhere_if_kafka_clients_can_publish_and_a_large_filter_is_refused() {
    let dev = Dev::start(4, &["--kafka"]);
    let client = dev.client().await;
    assert_eq!(open(&client, "s", Start::Latest, &Filter::new().key("a")).await.live_shards(), 4);
    let large = (0..33).fold(Filter::new(), |filter, key| filter.key(key.to_string()));
    let error = client.subscribe("s").filter(large).open().await.unwrap_err();
    assert!(error.to_string().contains("at most 32 values"), "{error}");
}
