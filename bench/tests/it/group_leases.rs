//! Whole-stream groups with a real broker: workers that share the shards of a stream, one that joins, one that dies, one that is
//! replaced, a broker that is killed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::support::queue::Queue;
use crate::support::{until, within};
use felix_harness::Observation;
use felix_sdk::{Bytes, Client, Delivery, ErrorCode, Group, Publisher, RequestError, Settle, WorkerReport};
use futures::future::try_join_all;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const SHARDS: u32 = 8;

/// Which member has handled which delivery of each record.
type Handled = Arc<Mutex<BTreeMap<(u32, u64), Vec<(&'static str, u32)>>>>;

struct Worker {
    task: JoinHandle<Result<WorkerReport, RequestError>>,
    stop: oneshot::Sender<()>,
    _client: Client,
}

impl Worker {
    /// A worker with a client of its own, which handles a record in some milliseconds.
    async fn start(queue: &Queue, name: &'static str, term: Duration, handled: &Handled) -> Worker {
        let client = queue.dev.client().await;
        let group = client.group("q", "g").unwrap().member(name).unwrap();
        let handled = Arc::clone(handled);
        let handler = move |delivery: Delivery| {
            let handled = Arc::clone(&handled);
            async move {
                tokio::time::sleep(Duration::from_millis(3)).await;
                let claim = delivery.claim;
                assert!(claim.lease.is_some(), "a worker of many shards has leases");
                let place = (claim.shard, claim.offset.get());
                handled.lock().unwrap().entry(place).or_default().push((name, claim.attempts));
                Settle::Ack
            }
        };
        let (stop, stopped) = oneshot::channel();
        let builder = group.worker().concurrency(32).wait(Duration::from_millis(500)).term(term);
        let task = tokio::spawn(builder.run(handler, async move { drop(stopped.await) }));
        Worker { task, stop, _client: client }
    }

    async fn stop(self) -> WorkerReport {
        drop(self.stop);
        within("the stop", self.task).await.unwrap().unwrap()
    }
}

async fn publish(publisher: &Publisher, numbers: std::ops::Range<usize>) {
    let mut receipts = Vec::new();
    for number in numbers {
        let key = format!("key {number}");
        receipts.push(publisher.send(number.to_string(), Bytes::from(key)).await.unwrap());
    }
    try_join_all(receipts).await.unwrap();
}

/// How many shards each member holds.
async fn holds(group: &Group) -> Vec<(String, usize)> {
    let members = group.members().await.unwrap();
    members.into_iter().map(|member| (member.name, member.leases.len())).collect()
}

async fn until_held(group: &Group, wanted: &[(&str, usize)]) {
    let wanted = Vec::from_iter(wanted.iter().map(|(name, shards)| (name.to_string(), *shards)));
    until(&format!("the shards {wanted:?}"), async || holds(group).await == wanted).await;
}

async fn until_handled(handled: &Handled, records: usize) {
    until("handled records", async || Observation::towards(records, handled.lock().unwrap().len())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_share_the_shards_and_each_record_is_settled_once_while_one_joins_and_one_leaves() {
    const TERM: Duration = Duration::from_secs(30);
    const RECORDS: usize = 6_000;
    let queue = Queue::start(SHARDS, &[]).await;
    let group = queue.group.clone();
    let publisher = queue.client.publisher("q").open().await.unwrap();
    let handled = Handled::default();
    assert_eq!(holds(&group).await, []);
    let a = Worker::start(&queue, "a", TERM, &handled).await;
    until_held(&group, &[("a", 8)]).await;
    publish(&publisher, 0..RECORDS / 3).await;
    let b = Worker::start(&queue, "b", TERM, &handled).await;
    until_held(&group, &[("a", 4), ("b", 4)]).await;
    publish(&publisher, RECORDS / 3..RECORDS * 2 / 3).await;
    let c = Worker::start(&queue, "c", TERM, &handled).await;
    until_held(&group, &[("a", 3), ("b", 3), ("c", 2)]).await;
    publish(&publisher, RECORDS * 2 / 3..RECORDS - 100).await;
    // A stopped worker releases its shards at once, long before its term ends.
    let left = Instant::now();
    let mut reports = vec![a.stop().await];
    until_held(&group, &[("b", 4), ("c", 4)]).await;
    assert!(left.elapsed() < TERM, "{:?}", left.elapsed());
    publish(&publisher, RECORDS - 100..RECORDS).await;
    until_handled(&handled, RECORDS).await;
    reports.extend([b.stop().await, c.stop().await]);
    assert_eq!(holds(&group).await, []);
    let handled = handled.lock().unwrap();
    // Records that a worker had fetched but not started when it released a shard are redelivered.
    let twice: Vec<_> = handled.iter().filter(|(_, times)| times.len() > 1).collect();
    assert_eq!(twice, [], "every record is handled once");
    let acked: u64 = reports.iter().map(|report| report.acked).sum();
    let lost: u64 = reports.iter().map(|report| report.lost + report.unsettled).sum();
    assert_eq!((acked, lost), (RECORDS as u64, 0), "{reports:?}");
    let shards_of = |name: &str| {
        let of = handled.iter().filter(|(_, times)| times[0].0 == name).map(|((shard, _), _)| *shard);
        of.collect::<std::collections::BTreeSet<u32>>().len()
    };
    assert_eq!([shards_of("a"), shards_of("b")].map(|shards| shards >= 4), [true; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shards_and_claims_of_one_that_dies_come_to_the_others_within_its_term() {
    const TERM: Duration = Duration::from_secs(5);
    const RECORDS: usize = 400;
    // The records would never arrive if their claims had to expire.
    let queue = Queue::start(SHARDS, &["group_visibility_timeout_ms=600000"]).await;
    let group = queue.group.clone();
    publish(&queue.client.publisher("q").open().await.unwrap(), 0..RECORDS).await;
    let dying = queue.other_handle().await.member("dying").unwrap();
    let mut deliveries = dying.deliveries().prefetch(64).term(TERM).open().await.unwrap();
    let mut claims = Vec::new();
    while claims.len() < 40 {
        let delivery = within("a record", deliveries.next()).await;
        claims.push(delivery.expect("it goes on").unwrap().claim);
    }
    dying.ack(claims[0]).await.unwrap();
    let handled = Handled::default();
    let other = Worker::start(&queue, "other", TERM, &handled).await;
    // The worker keeps the shards with unsettled records until its time is up, and then goes silent.
    drop(deliveries);
    until_held(&group, &[("other", 8)]).await;
    until_handled(&handled, RECORDS - 1).await;
    let refused = dying.ack(claims[1]).await.unwrap_err();
    assert_eq!(refused.code(), Some(&ErrorCode::StaleClaim));
    assert_eq!(refused.refusal().unwrap().reason.as_deref(), Some("stale_lease"));
    let report = other.stop().await;
    assert_eq!((report.acked, report.lost), (RECORDS as u64 - 1, 0), "{report:?}");
    let handled = handled.lock().unwrap();
    assert!(handled.values().all(|times| times.len() == 1), "{handled:?}");
    let again = |claim: &felix_sdk::Claim| handled[&(claim.shard, claim.offset.get())] == [("other", 2)];
    assert!(claims[1..].iter().all(again), "what it had claimed was handed out once more");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_takes_over_at_once_and_the_old_one_is_notified() {
    let queue = Queue::start(SHARDS, &[]).await;
    let group = queue.group.clone();
    let member = group.clone().member("m").unwrap();
    let term = Duration::from_secs(60);
    let mut old = member.deliveries().term(term).open().await.unwrap();
    until_held(&group, &[("m", 8)]).await;
    let before = group.members().await.unwrap();
    let new = queue.other_handle().await.member("m").unwrap();
    let mut deliveries = new.deliveries().term(term).open().await.unwrap();
    let ended = within("the notice", old.next()).await.unwrap().unwrap_err();
    assert_eq!(ended.error.code(), Some(&ErrorCode::StaleClaim));
    assert_eq!(ended.error.refusal().unwrap().reason.as_deref(), Some("member_replaced"));
    assert_eq!(within("the end", old.next()).await, None);
    let after = group.members().await.unwrap();
    assert!(after[0].leases.iter().zip(&before[0].leases).all(|(after, before)| after.lease > before.lease));
    publish(&queue.client.publisher("q").open().await.unwrap(), 0..100).await;
    for _ in 0..100 {
        let delivery = within("a record", deliveries.next()).await;
        new.ack(delivery.unwrap().unwrap().claim).await.unwrap();
    }
    let odd = new.deliveries().term(Duration::from_millis(999)).open().await.map(drop);
    assert!(matches!(odd, Err(RequestError::Invalid { .. })), "{odd:?}");
    deliveries.stop().await;
    assert_eq!(holds(&group).await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_join_again_when_the_broker_was_killed_and_nothing_is_missed() {
    const TERM: Duration = Duration::from_secs(5);
    const RECORDS: usize = 3_000;
    let mut queue = Queue::start(SHARDS, &[]).await;
    let group = queue.group.clone();
    let publisher = queue.client.publisher("q").open().await.unwrap();
    let handled = Handled::default();
    let workers =
        [Worker::start(&queue, "a", TERM, &handled).await, Worker::start(&queue, "b", TERM, &handled).await];
    until_held(&group, &[("a", 4), ("b", 4)]).await;
    for round in 0..3 {
        let part = RECORDS / 3;
        publish(&publisher, round * part..(round + 1) * part).await;
        queue.dev.restart_broker();
    }
    until_handled(&handled, RECORDS).await;
    until_held(&group, &[("a", 4), ("b", 4)]).await;
    for worker in workers {
        worker.stop().await;
    }
    let mut lag = 0;
    for shard in 0..SHARDS {
        let info = group.describe(shard).await.unwrap();
        lag += info.tail.get() - info.committed.map_or(0, |at| at.get());
    }
    assert_eq!(lag, 0, "everything is finished");
}
