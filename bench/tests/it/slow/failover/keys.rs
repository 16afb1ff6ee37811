//! Checked workloads for caches, counters, watches and listings.

use std::collections::BTreeSet;
use std::sync::Mutex;

use felix_runtime::clock::Clock;
use felix_sdk::{Cache, Client, Counters, KeyMapping, RequestError, shard_for};
use felix_simulator::register::{
    Entry, KeyHistory, KeyOp, KeyOpReply, Outcome, SumHistory, SumOp, SumOpReply, check_key, check_sums,
};

use super::cluster::{CACHE, SHARDS};
use super::load::{Rounds, retry};

/// A cache key for each shard, in shard order.
pub fn one_per_shard(prefix: &str) -> Vec<String> {
    let shard_of = |key: &String| shard_for(Some(key.as_bytes()), SHARDS, KeyMapping::Modulo).0;
    let key = |shard| (0..100).map(|n| format!("{prefix}/{n}")).find(|key| shard_of(key) == shard).unwrap();
    (0..SHARDS).map(key).collect()
}

/// Three clients race on the same keys and counters. The simulator's checker must find the history linearizable.
pub async fn registers(clients: [Client; 3], rounds: Rounds) {
    let caches = clients.each_ref().map(|client| client.cache(CACHE).unwrap());
    let counters = clients.each_ref().map(|client| client.counters(CACHE).unwrap());
    let register =
        |key| Register { key, clock: Clock::start(), values: Mutex::default(), sums: Mutex::default() };
    let registers: Vec<_> = one_per_shard("register").into_iter().map(register).collect();
    while rounds.next().await.is_some() {
        for register in &registers {
            let visit = |client: usize| register.visit(&caches[client], &counters[client]);
            tokio::join!(visit(0), visit(1), visit(2));
        }
    }
    for register in registers {
        check_key(&register.values.lock().unwrap()).unwrap();
        check_sums(&register.sums.lock().unwrap()).unwrap();
    }
}

struct Register {
    key: String,
    clock: Clock,
    values: Mutex<KeyHistory>,
    sums: Mutex<SumHistory>,
}

impl Register {
    async fn visit(&self, cache: &Cache, counters: &Counters) {
        let key = &self.key;
        let get = |_| async {
            let entry = cache.get(key).await?;
            let put = entry.as_ref().map(|entry| str::from_utf8(&entry.value).unwrap().parse().unwrap());
            Ok(KeyOpReply::Value(put, entry.and_then(|entry| entry.version)))
        };
        let put = |index: usize| async move {
            cache.put(key, index.to_string(), None).await.map(|_| KeyOpReply::Written)
        };
        let add = |_| async { counters.add(key, 1).await.map(|sum| SumOpReply::Sum(Some(sum))) };
        let sum = |_| async { counters.get(key).await.map(SumOpReply::Sum) };
        retry(|| self.record(&self.values, KeyOp::Get, get)).await;
        retry(|| self.record(&self.values, KeyOp::Put { ttl_ms: None }, put)).await;
        retry(|| self.record(&self.sums, SumOp::Add(1), add)).await;
        retry(|| self.record(&self.sums, SumOp::Get, sum)).await;
    }

    /// Makes a request, which gets its index in the history, and records its outcome.
    async fn record<W, T, F>(
        &self,
        history: &Mutex<Vec<Entry<W, T>>>,
        what: W,
        request: impl FnOnce(usize) -> F,
    ) -> Result<(), RequestError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let index = history.lock().unwrap().len();
        history.lock().unwrap().push(Entry { call: self.clock.now(), what, outcome: Outcome::Open });
        let (outcome, result) = match request(index).await {
            Ok(response) => (Outcome::Replied(self.clock.now(), response), Ok(())),
            Err(error) if error.is_outcome_unknown() => (Outcome::Open, Err(error)),
            Err(error) => (Outcome::Refused, Err(error)),
        };
        history.lock().unwrap()[index].outcome = outcome;
        result
    }
}

/// A watch gets each acknowledged put once and in order, and a listing has every key.
pub async fn watch(client: Client, rounds: Rounds) {
    let cache = client.cache(CACHE).unwrap();
    let keys = one_per_shard("watched");
    let mut changes = cache.watch_prefix("watched/").open().await.unwrap();
    let (mut sent, mut unseen) = (0_u64, BTreeSet::new());
    while rounds.next().await.is_some() {
        for key in &keys {
            retry(|| {
                sent += 1;
                unseen.insert(sent);
                cache.put(key, sent.to_string(), None)
            })
            .await;
            // Attempts with an unknown outcome may arrive at any time.
            while unseen.contains(&sent) {
                let change = changes.next().await.unwrap().unwrap();
                let value: u64 = str::from_utf8(change.value.as_ref().unwrap()).unwrap().parse().unwrap();
                assert!(unseen.remove(&value), "{change:?} arrived twice");
            }
        }
        assert_eq!(retry(|| count_keys(&cache, "watched/")).await, keys.len());
    }
}

async fn count_keys(cache: &Cache, prefix: &str) -> Result<usize, RequestError> {
    let (mut listing, mut count) = (cache.keys(prefix), 0);
    while listing.next().await?.is_some() {
        count += 1;
    }
    Ok(count)
}
