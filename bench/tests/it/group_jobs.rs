//! A job's life on real brokers: fenced claims, moves, backoff, failure reasons, cancelling and counts.

use std::time::{Duration, Instant, SystemTime};

use felix_sdk::{
    CancelOutcome, Claim, ErrorCode, Group, GroupSettings, Job, Offset, Poll, Record, RequestError,
};

use crate::support::dev::Dev;
use crate::support::queue::Queue;
use crate::support::{DEADLINE, until};

const HOUR: Duration = Duration::from_secs(3_600);

async fn claims(group: &Group, max_records: u32, wait: Duration) -> Vec<Claim> {
    let poll = async || group.poll(0, Poll { max_records, wait, reclaim: false }).await.ok();
    until("a poll", poll).await.into_iter().map(|delivery| delivery.claim).collect()
}

async fn claim(group: &Group) -> Claim {
    until("a record", async || claims(group, 1, DEADLINE / 4).await.pop()).await
}

async fn assert_superseded(group: &Group, claim: Claim) {
    let results: [Result<(), RequestError>; 6] = [
        group.ack(claim).await,
        group.ack_all(&[claim]).await.remove(0),
        group.nack(claim, None).await,
        group.release(claim).await,
        group.reject(claim, "late").await,
        group.extend(claim, HOUR).await.map(drop),
    ];
    for (index, result) in results.into_iter().enumerate() {
        assert_eq!(result.unwrap_err().code(), Some(&ErrorCode::StaleClaim), "request {index}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_fenced_backs_off_keeps_its_failure_and_can_be_cancelled() {
    let mut queue = Queue::start(1, &["group_visibility_timeout_ms=600000"]).await;
    let (first, second) = (queue.group.clone(), queue.client.group("q", "g").unwrap());
    first.configure(GroupSettings::default().ordered(true).max_attempts(3)).await.unwrap();
    let publisher = queue.client.publisher("q").open().await.unwrap();
    let records = [Record::new("later").key("a").delay(HOUR), Record::new("job").key("a")];
    publisher.send_records(&records).await.unwrap().await.unwrap();
    let counts = async |wanted: [u64; 3]| {
        let status = first.status(0).await.ok()?;
        status.oldest_ready_age.filter(|_| [status.ready, status.delayed, status.blocked] == wanted.map(Some))
    };
    assert_eq!(until("the counts", async || counts([0, 1, 1]).await).await, Duration::ZERO);
    assert_eq!(first.cancel(0, Offset(0)).await, Ok(CancelOutcome::Cancelled));
    until("the age", async || counts([1, 0, 0]).await.filter(|age| !age.is_zero())).await;

    let released = claim(&first).await;
    first.release(released).await.unwrap();
    assert_eq!(claim(&second).await, released);
    assert_superseded(&first, released).await;
    second.release(released).await.unwrap();

    let old = claim(&first).await;
    queue.dev.restart_broker();
    let new = claim(&second).await;
    assert_eq!(old, new);
    assert_superseded(&first, old).await;
    assert_eq!(first.cancel(0, new.offset).await, Ok(CancelOutcome::Claimed));

    let nacked = Instant::now();
    first.with_token(second.take_token(new)).nack(new, None).await.unwrap();
    let retried = claim(&second).await;
    assert!(nacked.elapsed() >= Duration::from_secs(1));
    assert_superseded(&second, new).await;
    second.nack(retried, Duration::ZERO).await.unwrap();

    let began = SystemTime::now() - Duration::from_secs(1);
    let dead = until("the dead letter", async || first.dead_letters(0).await.ok()?.pop());
    let fail = async |_: Job| Err::<(), _>("the database is down");
    second.worker().wait(Duration::from_millis(100)).run_jobs(fail, async { _ = dead.await }).await.unwrap();
    queue.dev.restart_broker();
    let details = async || first.dead_letter_details(0, Offset(0), 9).await.ok()?.pop();
    let dead = until("the details", details).await;
    assert_eq!((dead.reason.as_deref(), dead.attempts), (Some("the database is down"), Some(3)));
    assert!((began..SystemTime::now()).contains(&dead.failed_at.unwrap()));
    first.redrive(0, dead.offset).await.unwrap();
    first.reject(claim(&first).await, "malformed").await.unwrap();
    assert_eq!(details().await.unwrap().reason.as_deref(), Some("malformed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_survive_a_move_with_or_without_replicas() {
    let dev = Dev::launch(2, &["--nodes", "3"]);
    let client = dev.client().await;
    for (name, replicas) in [("one", 1), ("three", 3)] {
        dev.run(&format!("stream create {name} --durable --replication-factor {replicas}"));
        let publisher = client.publisher(name).open().await.unwrap();
        publisher.send("job", None).await.unwrap().await.unwrap();
        let group = client.group(name, "g").unwrap().visibility(HOUR);
        let held = claim(&group).await;
        let leader = || {
            let rows = dev.json("shard ls");
            rows.as_array().unwrap().iter().find(|row| row["stream"] == name).unwrap()["leader"].clone()
        };
        let (from, nodes) = (leader(), &dev.broker.ready().nodes);
        let to = &nodes.iter().find(|node| from != node.node_id).unwrap().node_id;
        let order = format!("shard move {name} 0 --to {to}");
        until("the order", async || dev.output(&order).0 == Some(0)).await;
        until("the move", async || leader() == *to).await;
        assert_eq!(claims(&group, 9, Duration::from_millis(100)).await, [], "{name}");
        assert_eq!(group.extend(held, HOUR).await, Ok(HOUR), "{name}");
        group.ack(held).await.unwrap();
    }
}
