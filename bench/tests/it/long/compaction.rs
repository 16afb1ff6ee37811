//! Compaction of cache, counter and group logs on a real broker: the logs stay short under sustained writes, and
//! acknowledged writes survive a kill.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::support::dev::Dev;
use crate::support::{DEADLINE, until};
use felix_bench::bytes_below;
use felix_sdk::{AckMode, Bytes, Client, Group, Poll, SeekTo};
use tokio::task::JoinSet;

const KEYS: usize = 1_000;
const WRITES: usize = 200_000;
const WRITERS: usize = 64;
/// The pause between a writer's writes. A segment holds half a second of writes, so a fast machine would otherwise have
/// larger segments.
const PACE: Duration = Duration::from_millis(8);
/// One write in this many is followed by an add.
const ADDS_EVERY: usize = 4;
/// The values alone total 200 MB. Segments count in full, including preallocated ones, and each is at most [`SEGMENT`].
const FILES_BYTES_MAX: u64 = 96 << 20;
const SEGMENT: &str = "segment_bytes=4MiB";
const RECORDS: usize = 500;
/// Rounds in which a group acks every record: 20,000 acks, over 2 MB.
const ROUNDS: usize = 40;

/// A 1,000-byte value that encodes its key and number.
fn value(key: usize, number: usize) -> Bytes {
    let mut value = format!("{key} {number} ").into_bytes();
    value.resize(1_000, b'.');
    value.into()
}

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// A writer's results for each key: the newest acknowledged number, the acknowledged adds, and the adds with an unknown
/// outcome.
#[derive(Default)]
struct Wrote {
    newest: Vec<(usize, usize)>,
    adds: Vec<(usize, i64, i64)>,
}

/// Writes this writer's share, retrying each put until it is acknowledged, since puts are idempotent.
async fn write(client: Client, writer: usize, done: Arc<AtomicUsize>) -> Wrote {
    let (cache, counters) = (client.cache("c").unwrap(), client.counters("c").unwrap());
    let keys: Vec<usize> = (writer..KEYS).step_by(WRITERS).collect();
    let mut wrote =
        Wrote { newest: vec![(0, 0); keys.len()], adds: keys.iter().map(|key| (*key, 0, 0)).collect() };
    for number in 0..WRITES / WRITERS {
        let at = number % keys.len();
        let since = Instant::now();
        while let Err(error) = cache.put(&key(keys[at]), value(keys[at], number), None).await {
            assert!(since.elapsed() < DEADLINE, "{error}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        wrote.newest[at] = (keys[at], number);
        if number % ADDS_EVERY == 0 {
            let (key_of, counted, unknown) = &mut wrote.adds[at];
            match counters.add(&key(*key_of), 1).await {
                Ok(_) => *counted += 1,
                Err(_) => *unknown += 1,
            }
        }
        done.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(PACE).await;
    }
    wrote
}

/// Writes everything, kills the broker in the middle, and checks the length of the logs meanwhile.
async fn write_all(dev: &mut Dev, files: &Path) -> Vec<Wrote> {
    let done = Arc::new(AtomicUsize::new(0));
    let mut writers = JoinSet::new();
    let client = dev.client().await;
    for writer in 0..WRITERS {
        writers.spawn(write(client.clone(), writer, Arc::clone(&done)));
    }
    let (mut killed, mut wrote, mut most) = (false, Vec::new(), 0);
    while wrote.len() < WRITERS {
        if let Ok(ended) = tokio::time::timeout(Duration::from_millis(100), writers.join_next()).await {
            wrote.push(ended.expect("some still write").unwrap());
        }
        let bytes = bytes_below(files);
        most = most.max(bytes);
        assert!(bytes < FILES_BYTES_MAX, "{bytes} bytes after {} writes", done.load(Ordering::Relaxed));
        if !killed && done.load(Ordering::Relaxed) > WRITES / 2 {
            killed = true;
            dev.restart_broker();
        }
    }
    client.close().await;
    println!("{most} bytes of files at most");
    wrote
}

async fn poll(group: &Group, most: usize) -> Vec<felix_sdk::Delivery> {
    let mut got = Vec::new();
    while got.len() < most {
        let wait = Duration::from_millis(200);
        let some = group.poll(0, Poll { max_records: RECORDS as u32, wait, reclaim: false }).await.unwrap();
        if some.is_empty() {
            return got;
        }
        got.extend(some);
    }
    got
}

/// Acks every record many times over, and finally half of them. Returns the records that are then acknowledged.
async fn ack_all(dev: &Dev) -> Vec<Bytes> {
    let client = dev.client().await;
    let publisher = client.publisher("d").ack(AckMode::PerBatch).open().await.unwrap();
    for number in 0..RECORDS {
        drop(publisher.send(format!("record {number}"), Bytes::new()).await.unwrap());
    }
    publisher.close().await.unwrap();
    let group = Arc::new(client.group("d", "g").unwrap());
    let mut acked = Vec::new();
    for round in 0..=ROUNDS {
        group.seek(0, SeekTo::Earliest).await.unwrap();
        let handed = poll(&group, RECORDS).await;
        assert_eq!(handed.len(), RECORDS, "round {round}");
        let mut acks = JoinSet::new();
        for delivery in handed.into_iter().step_by(if round == ROUNDS { 2 } else { 1 }) {
            let group = Arc::clone(&group);
            acks.spawn(async move { group.ack(delivery.claim).await.map(|()| delivery.payload) });
        }
        acked = acks.join_all().await.into_iter().collect::<Result<Vec<_>, _>>().unwrap();
    }
    client.close().await;
    acked
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_that_are_rewritten_stay_short_and_survive_kills() {
    let mut dev = Dev::start(1, &["--set", "disk_low=64MiB", "--set", SEGMENT]);
    dev.broker.create_cache("c", 2).unwrap();
    dev.broker.create_durable_stream("d", 1).unwrap();
    let files = dev.path("data/broker/log/shards");
    until("the logs", async || std::fs::read_dir(&files).map_or(0, Iterator::count) > 0).await;
    let wrote = write_all(&mut dev, &files).await;
    let acked = ack_all(&dev).await;
    assert_eq!(acked.len(), RECORDS / 2);
    let segments = dev.metric("felix_log_compacted_segments_total");
    assert!(segments > 10, "{segments} segments were let go of");
    let bytes = bytes_below(&files);
    println!("{bytes} bytes of files, {segments} segments let go of since the broker was killed");
    dev.restart_broker();
    let client = dev.client().await;
    let (cache, counters) = (client.cache("c").unwrap(), client.counters("c").unwrap());
    for (key_of, number) in wrote.iter().flat_map(|wrote| &wrote.newest) {
        let found = cache.get(&key(*key_of)).await.unwrap().map(|entry| entry.value);
        assert_eq!(found, Some(value(*key_of, *number)), "{}", key(*key_of));
    }
    for (key_of, counted, unknown) in wrote.iter().flat_map(|wrote| &wrote.adds) {
        let sum = counters.get(&key(*key_of)).await.unwrap().unwrap_or(0);
        assert!((*counted..=counted + unknown).contains(&sum), "{}: {sum}", key(*key_of));
    }
    let again = poll(&client.group("d", "g").unwrap(), RECORDS).await;
    assert_eq!(again.len(), RECORDS / 2);
    assert!(again.iter().all(|delivery| !acked.contains(&delivery.payload)), "one comes again");
    client.close().await;
}
