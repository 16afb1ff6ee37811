//! Listings of streams and caches that span several pages, through the SDK against a real broker.

use std::collections::{BTreeMap, BTreeSet};

use crate::support::dev::Dev;
use felix_sdk::SeekTo;
use tokio::task::JoinSet;

/// More groups than a page has, on each shard.
const GROUPS: usize = 230;
/// More keys than two pages have, on one of two shards at least.
const KEYS: usize = 5_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_group_is_listed_once_with_its_shards_in_the_order_of_names() {
    let dev = Dev::launch(4, &[]);
    dev.broker.create_durable_stream("work", 3).unwrap();
    let client = dev.client().await;
    let mut creating = JoinSet::new();
    for number in 0..GROUPS {
        let group = client.group("work", &format!("g{number:04}")).unwrap();
        creating.spawn(async move {
            match number.is_multiple_of(2) {
                true => drop(group.create(SeekTo::Earliest).await.unwrap()),
                false => drop(group.seek(1, SeekTo::Earliest).await.unwrap()),
            }
        });
    }
    creating.join_all().await;
    let (mut listing, mut listed) = (client.groups("work").unwrap(), Vec::new());
    while let Some(group) = listing.next().await.unwrap() {
        listed.push((group.name, group.shards.iter().map(|info| info.shard).collect::<Vec<u32>>()));
    }
    let shards = |number: usize| if number.is_multiple_of(2) { vec![0, 1, 2] } else { vec![1] };
    let expected: Vec<_> = (0..GROUPS).map(|number| (format!("g{number:04}"), shards(number))).collect();
    assert_eq!(listed, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_key_and_counter_is_listed_once() {
    let dev = Dev::launch(4, &[]);
    dev.broker.create_cache("c", 2).unwrap();
    let client = dev.client().await;
    let (cache, counters) = (client.cache("c").unwrap(), client.counters("c").unwrap());
    let mut writing = JoinSet::new();
    for number in 0..KEYS {
        let (cache, counters) = (cache.clone(), counters.clone());
        writing.spawn(async move {
            cache.put(&format!("k{number}"), "v", None).await.unwrap();
            counters.add(&format!("n{number}"), number as i64).await.unwrap();
        });
        while writing.len() >= 256 {
            writing.join_next().await.unwrap().unwrap();
        }
    }
    writing.join_all().await;
    let (mut listing, mut keys, mut listed_count) = (cache.keys(""), BTreeSet::new(), 0);
    while let Some(found) = listing.next().await.unwrap() {
        listed_count += 1;
        keys.insert(found.key);
    }
    assert_eq!((listed_count, keys), (KEYS, (0..KEYS).map(|number| format!("k{number}")).collect()));
    let (mut listing, mut sums, mut listed_count) = (counters.list("n1"), BTreeMap::new(), 0);
    while let Some(found) = listing.next().await.unwrap() {
        listed_count += 1;
        sums.insert(found.key, found.sum);
    }
    let expected: BTreeMap<String, i64> = (0..KEYS)
        .map(|number| (format!("n{number}"), number as i64))
        .filter(|(key, _)| key.starts_with("n1"))
        .collect();
    assert_eq!((listed_count, sums), (expected.len(), expected));
}
