//! Checked workloads for streams, consumer groups and commits.

use std::collections::BTreeSet;

use felix_sdk::{Bytes, Client, Delivery, ErrorCode, Group, Poll, Settle, Start};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::cluster::SHARDS;
use super::load::{PACE, Rounds, retry};
use crate::durable::ledger::{KEYS, Ledger, key_bytes, shard_of};
use crate::durable::reading::{Live, read};
use crate::durable::writing::Writer;

/// A pipelined publisher and a live subscriber. In the end, a replay must match both.
pub async fn records(client: Client, stream: &str, idempotent: bool, rounds: Rounds) {
    let mut writer = Writer::open(&client, stream, idempotent, Ledger::new(1, SHARDS).replicated()).await;
    writer.burst_bytes = 64 << 10;
    let mut live = Live::open(&client, stream, writer.ledger.clone()).await;
    while let Some(round) = rounds.next().await {
        writer.write_until(&mut StdRng::seed_from_u64(round), tokio::time::sleep(5 * PACE)).await.unwrap();
        writer.settle().await.unwrap();
        live.reached(&writer.append_to_each().await.unwrap()).await.unwrap();
    }
    let ends = writer.append_to_each().await.unwrap();
    let mut stored = read(&client, stream, &writer.ledger, &ends).await.unwrap();
    let mut seen = live.reached(&ends).await.unwrap();
    let ledger = writer.ledger.lock().unwrap();
    for content in [&mut stored, &mut seen] {
        ledger.check(content).unwrap();
        // A publish with an unknown outcome may be stored after `ends`, where either reader may have stopped.
        for (shard, records) in content {
            records.retain(|offset, _| *offset <= ends[shard]);
        }
    }
    assert!(seen == stored, "the live subscriber saw other records");
    assert!(!idempotent || ledger.unknown() == 0, "{:?}", ledger.why_unknown);
}

/// Two groups get every record: a leased worker, and a polling consumer that never sees an acked record again.
pub async fn groups(client: Client, stream: &str, rounds: Rounds) {
    let publisher = client.publisher(stream).open().await.unwrap();
    let (handled, mut seen) = tokio::sync::watch::channel(BTreeSet::new());
    let handle = move |record: Delivery| {
        handled.send_modify(|handled| handled.extend([record.payload]));
        std::future::ready(Settle::Ack)
    };
    let worker =
        client.group(stream, "worker").unwrap().worker().leased(true).run(handle, std::future::pending());
    let group = client.group(stream, "poller").unwrap();
    let consume = async {
        while let Some(round) = rounds.next().await {
            for shard in 0..SHARDS {
                let job = Bytes::from(format!("{round} {shard}"));
                publisher.send(job.clone(), key_of(shard)).await.unwrap().await.unwrap();
                consume_only(&group, shard, &job).await;
                seen.wait_for(|seen| seen.contains(&job)).await.unwrap();
            }
        }
    };
    tokio::select! {
        ended = worker => panic!("the worker stopped: {ended:?}"),
        () = consume => {}
    }
}

/// Polls and acknowledges `job`, which must be the shard's only unfinished record.
async fn consume_only(group: &Group, shard: u32, job: &Bytes) {
    loop {
        let polled =
            retry(|| group.poll(shard, Poll { max_records: 10, wait: 10 * PACE, reclaim: false })).await;
        let Some(delivery) = polled.first() else { continue };
        assert!(polled.len() == 1 && delivery.payload == job, "expected only {job:?}: {polled:?}");
        match group.ack(delivery.claim).await {
            Ok(()) => return,
            // A failover ends the claim, and the record is delivered again.
            Err(error) => assert_eq!(error.code(), Some(&ErrorCode::StaleClaim), "{error}"),
        }
    }
}

/// Each commit is stored once, at its acknowledged offset, together with its state.
pub async fn commits(client: Client, stream: &str, rounds: Rounds) {
    let state = client.state(stream).unwrap();
    let mut events = client.subscribe(stream).from(Start::Earliest).open().await.unwrap();
    let mut previous = None;
    while let Some(round) = rounds.next().await {
        let value = Bytes::from(round.to_string());
        for key in (0..SHARDS).map(key_of) {
            assert_eq!(retry(|| state.get(key.clone(), "round")).await.value, previous);
            let committed =
                state.commit(key, value.clone()).put("round", value.clone()).send().await.unwrap();
            let event = events.next().await.unwrap().unwrap();
            assert_eq!(
                (event.shard, event.offset, &event.payload),
                (committed.shard, Some(committed.offset), &value)
            );
        }
        previous = Some(value);
    }
}

pub fn key_of(shard: u32) -> Bytes {
    key_bytes((0..KEYS).find(|key| shard_of(*key, SHARDS) == shard).unwrap())
}
