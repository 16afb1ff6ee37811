//! Consumer groups and workers of the library, with the real servers of `felix dev`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use felix_harness::until;
use felix_sdk::{
    Bytes, Claim, Client, Deliveries, Delivery, ErrorCode, Group, GroupInfo, GroupPosition, GroupSettings,
    Offset, Poll, SeekTo, Settle, Unkeyed,
};
use tokio::sync::{Barrier, watch};

use crate::cli::{DEADLINE, Dev, within};

/// Publishes these numbers to a shard of `orders`, which has four.
async fn put(client: &Client, shard: u32, numbers: Range<u32>) {
    let publisher = client.publisher("orders").unkeyed(Unkeyed::Shard(shard)).open().await.unwrap();
    let records = numbers.map(|number| Bytes::from(number.to_string())).collect();
    publisher.send_batch(records, None).await.unwrap().await.unwrap();
}

/// A group whose shard 0 has `records` records.
async fn group(dev: &Dev, records: u32) -> (Client, Group) {
    let client = dev.connect().await;
    put(&client, 0, 0..records).await;
    let group = client.group("orders", "g").unwrap();
    (client, group)
}

fn claim(offset: u64, attempts: u32) -> Claim {
    Claim { shard: 0, offset: Offset(offset), attempts, lease: None }
}

async fn poll(group: &Group, max_records: u32) -> Vec<Claim> {
    let records = group.poll(0, Poll { max_records, wait: Duration::ZERO, reclaim: false }).await.unwrap();
    records.into_iter().map(|delivery| delivery.claim).collect()
}

async fn next(deliveries: &mut Deliveries) -> Claim {
    within("a record", deliveries.next()).await.expect("it goes on").expect("no error").claim
}

/// Completes when the group has settled every record of a shard.
async fn settled(group: &Group, shard: u32) {
    let is_settled = |info: GroupInfo| info.committed == Some(info.tail);
    until("a settled shard", async || is_settled(group.describe(shard).await.unwrap())).await;
}

#[tokio::test]
async fn records_are_claimed_extended_acked_and_delivered_again() {
    let dev = Dev::start("");
    let (_client, group) = group(&dev, 5).await;
    let short = group.clone().visibility(Duration::from_millis(30));
    let one = Poll { max_records: 1, wait: DEADLINE, reclaim: false };
    let first = short.poll(0, one).await.unwrap().remove(0);
    assert_eq!((first.claim, &first.payload[..], first.skipped), (claim(0, 1), &b"0"[..], 0));
    assert!(first.appended_at.is_some());
    until("the claim's expiry", async || group.describe(0).await.unwrap().in_flight == 0).await;
    assert_eq!(poll(&group, 2).await, [claim(0, 2), claim(1, 1)]);
    let held = group.extend(claim(0, 2), Duration::from_secs(1_000_000)).await;
    assert_eq!(held, Ok(Duration::from_secs(12 * 3_600)), "the broker has a bound");
    let stale = group.extend(claim(0, 1), Duration::from_secs(1)).await.unwrap_err();
    assert_eq!((stale.code(), stale.is_outcome_unknown()), (Some(&ErrorCode::StaleClaim), false));
    group.ack(claim(0, 2)).await.unwrap();
    group.ack(claim(0, 2)).await.unwrap();
    group.nack(claim(1, 1), Duration::ZERO).await.unwrap();
    assert_eq!(poll(&group, 10).await, [claim(1, 2), claim(2, 1), claim(3, 1), claim(4, 1)]);
    assert_eq!(group.nack(claim(1, 1), None).await.unwrap_err().code(), Some(&ErrorCode::StaleClaim));
    group.nack(claim(1, 2), Duration::from_secs(3_600)).await.unwrap();
    assert_eq!(poll(&group, 10).await, []);
    let (committed, tail) = (Some(Offset(1)), Offset(5));
    let expected = GroupInfo { shard: 0, committed, tail, in_flight: 3, owed: 1, dead_letters: 0 };
    assert_eq!(group.describe(0).await, Ok(expected));
    // Without tokens, the record that does not exist is in a range with those that were polled.
    let results = group.with_token(None).ack_all(&[4, 5, 2, 3].map(|offset| claim(offset, 1))).await;
    let codes = Vec::from_iter(results.iter().map(|result| result.as_ref().map_err(|error| error.code())));
    assert_eq!(codes, [Ok(&()), Err(Some(&ErrorCode::InvalidRequest)), Ok(&()), Ok(&())]);
    assert!(group.ack_all(&[]).await.is_empty());
    assert_eq!(group.describe(0).await.unwrap().in_flight, 0);
}

#[tokio::test]
async fn dead_letters_are_listed_redriven_discarded_and_added() {
    let dev = Dev::start("");
    let (client, group) = group(&dev, 1).await;
    group.configure(GroupSettings::default().max_attempts(2)).await.unwrap();
    for attempts in 1..=2 {
        assert_eq!(poll(&group, 1).await, [claim(0, attempts)]);
        group.nack(claim(0, attempts), Duration::ZERO).await.unwrap();
    }
    assert_eq!(group.dead_letters(0).await, Ok(vec![Offset(0)]));
    group.redrive(0, Offset(0)).await.unwrap();
    assert_eq!(poll(&group, 1).await, [claim(0, 1)], "the attempts start again");
    group.dead_letter(0, Offset(0)).await.unwrap();
    group.discard(0, Offset(0)).await.unwrap();
    assert_eq!(group.dead_letters(0).await, Ok(Vec::new()));
    let retries = client.stats().retries;
    assert!(group.discard(0, Offset(0)).await.unwrap_err().is_not_found());
    assert!(group.redrive(0, Offset(0)).await.unwrap_err().is_not_found());
    assert_eq!(client.stats().retries, retries);
}

#[tokio::test]
async fn groups_are_created_moved_listed_and_deleted() {
    let dev = Dev::start("");
    let (client, group) = group(&dev, 4).await;
    assert_eq!(group.delete().await, Ok(false));
    assert_eq!(group.describe(1).await.unwrap().committed, None);
    let position = |shard, offset, moved| GroupPosition { shard, offset: Offset(offset), moved };
    assert_eq!(
        group.create(SeekTo::Latest).await.unwrap()[..2],
        [position(0, 4, true), position(1, 0, true)]
    );
    assert_eq!(group.create(SeekTo::Earliest).await.unwrap()[0], position(0, 4, false));
    assert_eq!(group.seek(0, SeekTo::Offset(Offset(2))).await, Ok(position(0, 2, true)));
    assert_eq!(poll(&group, 1).await, [claim(2, 1)]);
    put(&client, 1, 0..3).await;
    client.group("orders", "h").unwrap().seek(1, SeekTo::Earliest).await.unwrap();
    let mut listing = client.groups("orders").unwrap();
    let listed = listing.next().await.unwrap().unwrap();
    assert_eq!((&*listed.name, listed.lag, listed.shards[0].in_flight), ("g", 5, 1));
    let listed = listing.next().await.unwrap().unwrap();
    assert_eq!((&*listed.name, listed.lag, listed.shards.len(), listed.shards[0].shard), ("h", 3, 1, 1));
    assert_eq!((listing.next().await, listing.next().await), (Ok(None), Ok(None)));
    assert_eq!(group.delete().await, Ok(true));
    assert_eq!(poll(&group, 1).await, [claim(0, 1)]);
}

#[tokio::test]
async fn deliveries_come_from_all_shards_within_their_limit_and_stopping_releases_the_rest() {
    let dev = Dev::start("");
    let (client, group) = group(&dev, 40).await;
    put(&client, 1, 0..20).await;
    let builder = group.deliveries().leased(false).prefetch(12).wait(Duration::from_millis(50));
    let (mut deliveries, mut seen) = (builder.open().await.unwrap(), BTreeSet::new());
    let in_flight = async |shard| group.describe(shard).await.unwrap().in_flight;
    while seen.len() < 60 {
        let claim = next(&mut deliveries).await;
        assert!(in_flight(claim.shard).await <= 12 + 1);
        group.ack(claim).await.unwrap();
        assert!(seen.insert((claim.shard, claim.offset)));
    }
    put(&client, 0, 40..50).await;
    assert_eq!(next(&mut deliveries).await, claim(40, 1));
    within("the stop", deliveries.stop()).await;
    assert_eq!(in_flight(0).await, 1, "the record that was delivered");
    assert_eq!(poll(&group, 20).await, Vec::from_iter((41..50).map(|offset| claim(offset, 1))));
}

#[tokio::test]
async fn a_worker_runs_so_many_handlers_and_settles_as_they_say() {
    let dev = Dev::start("");
    let (client, group) = group(&dev, 50).await;
    put(&client, 1, 50..100).await;
    // The first handlers wait until all of them run.
    let shared = Arc::new((AtomicUsize::new(0), AtomicUsize::new(0), Barrier::new(8)));
    let handler = move |delivery: Delivery| {
        let shared = shared.clone();
        async move {
            let (started, running, together) = &*shared;
            assert!(running.fetch_add(1, Ordering::SeqCst) < 8);
            if started.fetch_add(1, Ordering::SeqCst) < 8 {
                together.wait().await;
            }
            running.fetch_sub(1, Ordering::SeqCst);
            match (str::from_utf8(&delivery.payload).unwrap().parse().unwrap(), delivery.claim.attempts) {
                (2, 1) => panic!("a bug in the handler"),
                (7, _) => Settle::DeadLetter,
                (30..40_u32, 1) => Settle::Nack { delay: Some(Duration::ZERO) },
                _ => Settle::Ack,
            }
        }
    };
    let worker = group.worker().concurrency(8).wait(Duration::from_millis(100));
    let done = async { _ = tokio::join!(settled(&group, 0), settled(&group, 1)) };
    let report = within("the worker", worker.run(handler, done)).await.unwrap();
    assert_eq!((report.acked, report.dead_lettered, report.panicked), (99, 1, 1));
    assert_eq!((report.nacked, report.lost, report.unsettled), (11, 0, 0));
    assert_eq!(group.dead_letters(0).await, Ok(vec![Offset(7)]));
}

#[tokio::test]
async fn a_worker_holds_the_claim_of_a_slow_handler_and_does_not_settle_a_lost_one() {
    const VISIBILITY: Duration = Duration::from_secs(2);
    let dev = Dev::start("");
    let (client, group) = group(&dev, 1).await;
    let (manager, runs) = (client.group("orders", "g").unwrap(), Arc::new(AtomicUsize::new(0)));
    let handler = move |job: felix_sdk::Job| {
        let (manager, is_first) = (manager.clone(), runs.fetch_add(1, Ordering::SeqCst) == 0);
        async move {
            if is_first {
                manager.seek(0, SeekTo::Earliest).await?;
                job.lost().await;
            } else {
                tokio::time::sleep(2 * VISIBILITY).await;
            }
            Ok::<_, felix_sdk::RequestError>(())
        }
    };
    let worker = group.clone().visibility(VISIBILITY).worker().wait(Duration::from_millis(100));
    let report = within("the worker", worker.run_jobs(handler, settled(&group, 0))).await.unwrap();
    assert_eq!((report.acked, report.lost), (1, 1));
}

#[tokio::test]
async fn a_stopped_worker_cancels_handlers_that_take_too_long_and_releases_their_records() {
    let dev = Dev::start("");
    let (_client, group) = group(&dev, 10).await;
    let (started, mut latest) = watch::channel(0);
    let handler = move |delivery: Delivery| {
        let offset = delivery.claim.offset.get();
        started.send_replace(offset);
        async move { if (1..4).contains(&offset) { Settle::Ack } else { std::future::pending().await } }
    };
    let worker = group.worker().concurrency(2).wait(Duration::from_millis(50));
    let stop = async { _ = latest.wait_for(|offset| *offset == 4).await };
    let worker = worker.stop_patience(Duration::from_millis(300));
    let report = within("the worker", worker.run(handler, stop)).await.unwrap();
    assert!(report.acked == 3 && report.nacked >= 2, "{report:?}");
    assert_eq!(poll(&group, 10).await, [0, 4, 5, 6, 7, 8, 9].map(|offset| claim(offset, 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_is_stopped_while_the_broker_is_down_reports_what_is_not_settled() {
    let dev = Dev::start("");
    let (_client, group) = group(&dev, 2).await;
    let steps = Arc::new(Barrier::new(3));
    let of_handlers = steps.clone();
    let handler = move |_| {
        let steps = of_handlers.clone();
        async move {
            steps.wait().await;
            steps.wait().await;
            Settle::Ack
        }
    };
    let stop = async {
        steps.wait().await;
        dev.stop();
        steps.wait().await;
    };
    let worker = group.worker().concurrency(2).stop_patience(Duration::from_millis(50));
    let report = within("the worker", worker.run(handler, stop)).await.unwrap();
    assert_eq!((report.acked, report.unsettled), (0, 2), "{report:?}");
}
