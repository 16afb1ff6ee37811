//! Many SDK clients on many cores: which connections they open, which cores serve them, and what limits them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use felix_sdk::{Bytes, Client, Deadlines, ErrorCode, Poll, Start, SubscribeError, Subscription};
use futures::future::{join_all, try_join_all};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::dev::{Dev, Read, builder_of, client_of};
use crate::support::raw::Raw;
use crate::support::{DEADLINE, until, within};

const SHARDS: u32 = 48;
/// One such record makes its reader or handle busy, however slow the machine is.
const BUSY_BYTES: usize = 600 << 10;

/// Publishes numbered records with different keys from a new client.
async fn publish(dev: &Dev, stream: &str, count: usize, bytes: usize) {
    let client = dev.client().await;
    let publisher = client.publisher(stream).open().await.unwrap();
    for number in 0..count {
        let mut record = number.to_string().into_bytes();
        record.resize(bytes, b' ');
        drop(publisher.send(record, Bytes::from(number.to_string())).await.unwrap());
    }
    publisher.close().await.unwrap();
    client.close().await;
}

/// Reads the records of `publish`, and asserts that each arrives once and in its shard's order.
async fn read_all(events: &mut Subscription, count: usize) {
    let mut read = Read::default();
    read.until(events, |read| read.count == count || !read.gaps.is_empty()).await;
    assert_eq!(read.gaps, []);
    read.assert_dense();
    let number = |payload| std::str::from_utf8(payload).unwrap().trim_end().parse::<usize>().unwrap();
    let mut numbers = Vec::from_iter(read.payloads().map(number));
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..count));
}

/// A gauge or counter, for each core.
fn by_core(dev: &Dev, name: &str) -> Vec<usize> {
    let metrics = dev.metrics().into_iter().filter(|(metric, _)| metric.starts_with(&format!("{name}{{")));
    metrics.map(|(_, value)| value as usize).collect()
}

async fn until_connections(client: &Client, count: usize) {
    until(&format!("{count} connections"), async || client.connection_count() == count).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_light_client_has_one_connection() {
    let dev = Dev::with_cores(8, SHARDS, &[]);
    dev.broker.create_durable_stream("log", SHARDS).unwrap();
    dev.broker.create_cache("c", 8).unwrap();
    let client = dev.client().await;
    let mut live = client.subscribe("s").open().await.unwrap();
    for stream in ["s", "log"] {
        publish(&dev, stream, 100, 10).await;
    }
    let mut history = client.subscribe("log").from(Start::Earliest).open().await.unwrap();
    read_all(&mut live, 100).await;
    read_all(&mut history, 100).await;

    let publisher = client.publisher("s").open().await.unwrap();
    for key in (0..200).map(|number: u32| Bytes::from(number.to_string())) {
        publisher.send("light", key).await.unwrap().await.unwrap();
    }

    let (cache, counters) = (client.cache("c").unwrap(), client.counters("c").unwrap());
    let mut changes = cache.watch_prefix("").open().await.unwrap();
    for key in (0..30).map(|number| number.to_string()) {
        cache.put(&key, "v", None).await.unwrap();
        assert_eq!(within("a change", changes.next()).await.unwrap().unwrap().key, key);
        assert_eq!(counters.add(&format!("n{key}"), 1).await, Ok(1));
    }
    let group = client.group("log", "g").unwrap();
    let mut jobs = group.deliveries().open().await.unwrap();
    for _ in 0..100 {
        within("a job", jobs.next()).await.unwrap().unwrap().ack(&group).await.unwrap();
    }
    assert_eq!(client.connection_count(), 1);
}

/// From now on, the runtime's clock advances only while the runtime is idle, as if its CPU were infinitely fast.
fn count_only_idle_time() {
    const TICK: Duration = Duration::from_millis(1);
    // A paused clock jumps to the next timer whenever no task is ready. The ticks keep it from outrunning the broker.
    tokio::time::pause();
    tokio::spawn(async {
        loop {
            tokio::time::sleep(TICK).await;
            std::thread::sleep(TICK);
        }
    });
}

/// One task takes the clients in turn, so each gets its records one at a time.
#[tokio::test]
async fn publishers_under_load_send_at_most_one_frame_for_twenty_records() {
    const CLIENTS: usize = 32;
    const IN_FLIGHT: usize = 384 * CLIENTS;
    let dev = Dev::launch(4, &[]);
    dev.broker.create_durable_stream("log", SHARDS).unwrap();
    let open = async |_| dev.client().await.publisher("log").open().await.unwrap();
    let (publishers, mut receipts) = (join_all((0..CLIENTS).map(open)).await, VecDeque::new());
    let count = || {
        ["broker_frames", "publish_records"]
            .map(|name| by_core(&dev, &format!("felix_{name}_total")).iter().sum())
    };
    // No record waits for its frame for more than 20 ms, so on the real clock the count would depend on the CPU's speed.
    count_only_idle_time();
    let mut before: [usize; 2] = [0; 2];
    for number in 0..8 * IN_FLIGHT {
        if number == 3 * IN_FLIGHT {
            before = count();
        }
        let key = Bytes::from(number.to_string());
        receipts.push_back(publishers[number % CLIENTS].send(vec![0; 64], key).await.unwrap());
        if receipts.len() == IN_FLIGHT {
            within("an ack", receipts.pop_front().unwrap()).await.unwrap();
        }
    }
    let [frames, records] = count();
    let (frames, records) = (frames - before[0], records - before[1]);
    assert!(records >= 4 * IN_FLIGHT && 20 * frames <= records, "{frames} frames for {records} records");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_core_serves_more_than_twice_its_share_of_a_shards_subscribers() {
    const SUBSCRIBERS: usize = 100;
    let dev = Dev::with_cores(8, 1, &[]);
    let subscribe = async |_| dev.client().await.subscribe("s").open().await.unwrap();
    let mut subscribers = join_all((0..SUBSCRIBERS).map(subscribe)).await;
    publish(&dev, "s", 1, 10).await;
    for events in &mut subscribers {
        read_all(events, 1).await;
    }
    let frames = by_core(&dev, "felix_delivered_frames_total");
    assert_eq!((frames.len(), frames.iter().sum()), (8, SUBSCRIBERS));
    assert!(frames.iter().all(|frames| *frames <= 2 * SUBSCRIBERS / 8), "{frames:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_subscriber_of_one_shard_gets_a_full_window_on_its_home_core_and_misses_nothing() {
    let dev = Dev::start(1, &["--set=sub_queue_policy=block", "--set=replay_ring_max_records=2"]);
    let client = dev.client().await;
    let mut events = client.subscribe("s").open().await.unwrap();
    let serving = |name| by_core(&dev, name).into_iter().map(|count| count > 0).collect::<Vec<_>>();
    let home = until("the subscription", async || {
        Some(serving("felix_sub_active")).filter(|cores| cores.contains(&true))
    })
    .await;
    tokio::join!(publish(&dev, "s", 40, BUSY_BYTES), read_all(&mut events, 40));
    until("the first subscription ends", async || serving("felix_subscriber_disconnect_total") == home).await;
    tokio::join!(publish(&dev, "s", 3, 10), read_all(&mut events, 3));
    assert_eq!(serving("felix_delivered_frames_total"), home);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_consumer_uses_the_shards_cores_and_never_reclaims_its_own_records() {
    let dev = Dev::start(1, &["--set=group_visibility_timeout_ms=600000"]);
    dev.broker.create_durable_stream("jobs", 4).unwrap();
    publish(&dev, "jobs", 24, BUSY_BYTES).await;
    let client = dev.client().await;
    let group = client.group("jobs", "g").unwrap().member("m").unwrap();
    let mut attempts = Vec::new();
    for reclaim in [true, false, true] {
        for shard in 0..4 {
            let poll = Poll { max_records: 1, wait: Duration::from_millis(200), reclaim };
            attempts.extend(group.poll(shard, poll).await.unwrap().iter().map(|job| job.claim.attempts));
        }
    }
    assert!(!attempts.is_empty() && attempts.iter().all(|attempts| *attempts == 1), "{attempts:?}");
    assert_eq!(client.connection_count(), 5, "the home connection, and one to each core");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_names_its_limit() {
    for limit in ["max_client_connections", "max_connections_per_ip"] {
        let dev = Dev::with_cores(1, 1, &[&format!("--set={limit}=4")]);
        let (ready, mut clients) = (dev.broker.ready(), Vec::new());
        let error = until("a refusal", async || match client_of(ready, ready.broker_addr).await {
            Ok(client) => {
                clients.push(client);
                None
            }
            Err(error) => Some(error).filter(|_| clients.len() == 4),
        });
        let error = error.await.to_string();
        assert!(error.contains(limit), "{error}");
        let (code, _, message) = dev.output("sub s");
        assert!(message.contains(limit) && !message.contains("no cluster"), "{message}");
        assert_eq!(code, Some(3));
    }
    for limit in ["max_subscriptions_total", "max_subscriptions_per_conn"] {
        let dev = Dev::with_cores(1, 5, &[&format!("--set={limit}=4")]);
        let error = dev.client().await.subscribe("s").open().await.unwrap_err();
        let SubscribeError::Failed { error, .. } = error else { panic!("{error}") };
        assert!(error.is_code(&ErrorCode::LimitExceeded) && error.to_string().contains(limit), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_leader_names_its_limit_to_a_client_of_another_broker() {
    let dev = Dev::with_cores(
        1,
        1,
        &["--nodes", "3", "--set=max_client_connections=8", "--set=auth_timeout_ms=600000"],
    );
    let (ready, mut clients) = (dev.broker.ready(), Vec::new());
    let leader = dev.client().await.shard_owners("s").await.unwrap()[0].node_id.clone().unwrap();
    let address =
        |leads| ready.nodes.iter().find(|node| (node.node_id == leader) == leads).unwrap().broker_addr;
    // An SDK client would connect to every broker.
    let certificate = std::fs::read_to_string(&ready.ca_file).unwrap();
    until("the leader is full", async || {
        clients.extend(Raw::connect(address(true), &certificate).await);
        clients.len() == 8
    })
    .await;
    let deadlines = Deadlines { request: Duration::from_secs(3), ..Deadlines::default() };
    let client = builder_of(ready, address(false)).deadlines(deadlines);
    let error = client.connect().await.unwrap().subscribe("s").open().await.unwrap_err().to_string();
    assert!(error.contains("max_client_connections"), "{error}");
}

/// A load for one broker of 48 cores with default settings.
struct Crowd {
    /// Half of them subscribe to a stream of 48 shards, and the others publish to it.
    clients: usize,
    /// Each publisher sends `ROUNDS` records with each of its keys.
    keys: usize,
}

const ROUNDS: usize = 3;
/// Clients that connect at once.
const BURST: usize = 300;
/// Clients that subscribe or publish at once.
const WAVE: usize = 20;

impl Crowd {
    async fn run(self) {
        let dev = Dev::with_cores(48, SHARDS, &[]);
        let (before_kib, mut clients) = (memory_kib(&dev), Vec::new());
        while clients.len() < self.clients {
            clients.extend(join_all((clients.len()..self.clients).take(BURST).map(|_| dev.client())).await);
        }
        let connected_kib = memory_kib(&dev);
        let (subscribers, others) = clients.split_at(self.clients / 2);
        let (records, mut readers) = (others.len() * self.keys * ROUNDS, JoinSet::new());
        for wave in subscribers.chunks(WAVE) {
            for events in join_all(wave.iter().map(|client| client.subscribe("s").open())).await {
                readers.spawn(read_in_key_order(events.unwrap(), records));
            }
        }
        for (wave, clients) in others.chunks(WAVE).enumerate() {
            let publish = |(index, client)| self.publish(client, wave * WAVE + index);
            join_all(clients.iter().enumerate().map(publish)).await;
        }
        let subscriptions = readers.join_all().await;
        let (total_kib, each) =
            (memory_kib(&dev), |kib: usize| kib.saturating_sub(before_kib) / self.clients);
        println!(
            "{} clients: the broker grew from {} to {} MiB, by {} KiB for each client ({} KiB while idle)",
            self.clients,
            before_kib >> 10,
            total_kib >> 10,
            each(total_kib),
            each(connected_kib)
        );
        let active: usize = by_core(&dev, "felix_sub_active").iter().sum();
        assert_eq!(active, subscriptions.len() * SHARDS as usize);
        assert_eq!(by_core(&dev, "felix_quic_connections_refused_total"), [0; 48]);
        assert!(clients.iter().all(|client| client.connection_count() == 1));
    }

    async fn publish(&self, client: &Client, number: usize) {
        let (publisher, mut receipts) = (client.publisher("s").open().await.unwrap(), Vec::new());
        for round in 0..ROUNDS {
            for key in (0..self.keys).map(|key| format!("{number}-{key}")) {
                receipts.push(publisher.send(format!("{key} {round}"), Bytes::from(key)).await.unwrap());
            }
        }
        try_join_all(receipts).await.unwrap();
    }
}

async fn read_in_key_order(mut events: Subscription, records: usize) -> Subscription {
    let mut rounds = BTreeMap::<String, usize>::new();
    for received in 0..records {
        // The first record comes only once every client has subscribed.
        let patience = if received == 0 { 10 * DEADLINE } else { DEADLINE };
        let payload = timeout(patience, events.next()).await.expect("a record").unwrap().unwrap().payload;
        let (key, round) = std::str::from_utf8(&payload).unwrap().split_once(' ').unwrap();
        let expected = rounds.entry(key.to_owned()).or_default();
        assert_eq!(round.parse(), Ok(*expected), "key {key}");
        *expected += 1;
    }
    events
}

fn memory_kib(dev: &Dev) -> usize {
    (dev.broker.resident_bytes() >> 10) as usize
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replay_uses_the_shards_cores_and_then_returns_home() {
        const RECORDS: usize = 6_000;
        let dev = Dev::start(1, &[]);
        dev.broker.create_durable_stream("log", 4).unwrap();
        publish(&dev, "log", RECORDS, 10).await;
        let client = dev.client().await;
        let mut events = client.subscribe("log").from(Start::Earliest).open().await.unwrap();
        read_all(&mut events, RECORDS).await;
        until_connections(&client, 5).await;
        until("a subscription on each core", async || by_core(&dev, "felix_sub_active") == [1; 4]).await;
        until_connections(&client, 1).await;
        publish(&dev, "log", 20, 10).await;
        read_all(&mut events, 20).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replay_follows_its_shard_to_another_core() {
        const RECORDS: u64 = 4_000;
        let dev = Dev::start(1, &[]);
        dev.broker.create_durable_stream("log", 1).unwrap();
        publish(&dev, "log", RECORDS as usize, 16 << 10).await;
        let client = dev.client().await;
        let mut events = client.subscribe("log").from(Start::Earliest).open().await.unwrap();
        let mut offsets = 0..RECORDS;
        let mut read_next = async || {
            let offset = offsets.next()?;
            let event = within("a record", events.next()).await.unwrap().unwrap();
            assert_eq!(event.offset.unwrap().get(), offset);
            Some(())
        };
        let first = usize::from(client.shard_owners("log").await.unwrap()[0].core.unwrap().get());
        for core in [first, (first + 1) % 4] {
            let pin = format!("shard pin log 0 --core {core}");
            // The broker must first report the new shard.
            until("the shard is pinned", async || dev.output(&pin).0 == Some(0)).await;
            let expected = Vec::from_iter((0..4).map(|index| usize::from(index == core)));
            until("the replay is on the shard's core", async || {
                read_next().await.expect("the replay is not over");
                by_core(&dev, "felix_sub_active") == expected
            })
            .await;
        }
        while read_next().await.is_some() {}
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_broker_of_48_cores_serves_300_clients_that_connect_at_once() {
        Crowd { clients: BURST, keys: 2 }.run().await;
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_broker_of_48_cores_serves_2000_clients() {
        Crowd { clients: 2_000, keys: 1 }.run().await;
    }
}
