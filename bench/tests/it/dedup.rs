//! Deduplication ids and retried cache writes, through the SDK against a real broker.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_sdk::limits::IDLE_TIMEOUT;
use felix_sdk::{BatchLimits, Bytes, Condition, Record, Start};
use tokio::task::JoinSet;

use crate::support::dev::Dev;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_publishes_store_each_id_once_across_a_broker_kill() {
    let mut dev = Dev::launch(4, &[]);
    dev.broker.create_durable_stream("jobs", 2).unwrap();
    let (client, mut places) = (dev.client().await, BTreeMap::new());
    // Runs of duplicates, both shorter and longer than a frame.
    let rounds: [fn(&u32) -> bool; 3] = [|id| id / 100 % 2 == 0, |id| id % 3 == 0, |_| true];
    for (round, is_sent) in rounds.into_iter().enumerate() {
        let batch = BatchLimits { max_records: 8, ..BatchLimits::default() };
        let (publisher, mut receipts) =
            (client.publisher("jobs").batch(batch).open().await.unwrap(), Vec::new());
        for id in (0..1_000).filter(is_sent) {
            receipts.push((id, publisher.send_record(&Record::new("job").id(id.to_string())).await.unwrap()));
        }
        for (id, receipt) in receipts {
            let stored = receipt.stored().await.unwrap();
            let place = (stored.shard, stored.offset.unwrap());
            assert_eq!(places.insert(id, place), (stored.duplicates == 1).then_some(place), "id {id}");
            if (round, id) == (2, 150) {
                dev.restart_broker();
            }
        }
    }
    let mut records = client.subscribe("jobs").from(Start::Earliest).open().await.unwrap();
    while !places.is_empty() {
        let (event, record) = records.next_record().await.unwrap().unwrap();
        let id = str::from_utf8(record.headers[0].1.as_ref().unwrap()).unwrap().parse().unwrap();
        assert_eq!(places.remove(&id), Some((event.shard, event.offset.unwrap())));
    }
    // The large value is not copied, and takes a frame instead of a bundle.
    let (key, values) = (Bytes::from("key"), vec![Bytes::from("small"), vec![7; 1 << 20].into()]);
    for stores in [true, false] {
        let builder = client.publisher("jobs");
        let publisher = if stores { builder } else { builder.store_keys(false) }.open().await.unwrap();
        publisher.send(values[0].clone(), key.clone()).await.unwrap().await.unwrap();
        publisher.send_batch(values.clone(), key.clone()).await.unwrap().await.unwrap();
        for value in [&values[0], &values[0], &values[1]] {
            let (_, record) = records.next_record().await.unwrap().unwrap();
            assert_eq!(record.key, stores.then(|| key.clone()));
            assert!(record.value.as_ref() == Some(value));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cache_writes_and_adds_apply_once_across_a_broker_kill() {
    let mut dev = Dev::launch(4, &[]);
    dev.broker.create_cache("c", 2).unwrap();
    let (client, mut writers) = (dev.client().await, JoinSet::new());
    let counters = client.counters("c").unwrap();
    for key in (0..16).map(|writer| format!("k{writer}")) {
        let (cache, counters) = (client.cache("c").unwrap(), counters.clone());
        writers.spawn(async move {
            for round in 1..=40 {
                assert!(cache.put_if(&key, "held", None, Condition::Absent).await.unwrap().applied);
                assert_eq!(cache.delete(&key).await.unwrap(), Some("held".into()));
                for duplicate in [false, true] {
                    let added = counters.add_once(&key, 1, round.to_string()).await.unwrap();
                    assert_eq!((added.sum, added.duplicate), (round, duplicate));
                }
            }
        });
    }
    while counters.get("k0").await.unwrap() < Some(5) {
        writers.try_join_next().transpose().unwrap();
    }
    dev.restart_broker();
    writers.join_all().await;
}

#[test]
fn a_request_reconnects_first_if_its_runtime_paused_until_the_connection_expired() {
    let dev = Dev::launch(1, &[]);
    dev.broker.create_cache("c", 1).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let counters = runtime.block_on(async { dev.client().await.counters("c").unwrap() });
    assert_eq!(runtime.block_on(counters.add("k", 3)), Ok(3));
    std::thread::sleep(IDLE_TIMEOUT + Duration::from_secs(2));
    // This request is never retried once it was sent.
    assert_eq!(runtime.block_on(counters.delete("k")), Ok(Some(3)));
}
