//! Consumer groups on a real broker: slow consumers, poison records, large records, retention and recreated streams.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

use felix_sdk::{Deliveries, Delivery, Group, Offset, PageLimits, Poll, Settle};
use felix_wire::limits::{JSON_RECORD_LEN_MAX, RECORD_LEN_MAX};

use crate::support::queue::Queue;
use crate::support::{DEADLINE, until, within};

const SECOND: Duration = Duration::from_secs(1);

async fn next(deliveries: &mut Deliveries) -> Delivery {
    within("a record", deliveries.next()).await.unwrap().unwrap()
}

async fn poll_one(group: &Group) -> Delivery {
    group.poll(0, Poll { max_records: 1, wait: DEADLINE, reclaim: false }).await.unwrap().remove(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_pipe_costs_no_attempt() {
    let queue = Queue::start(1, &["group_visibility_timeout_ms=3000", "group_max_attempts=1"]).await;
    queue.fill(0, 12, 70_000).await;
    let mut child = queue.command("group poll q g --ack --max 8 --wait 250ms --until-empty").spawn().unwrap();
    let mut printed = Vec::new();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        printed.push(line.unwrap().trim().parse::<u64>().unwrap());
        if printed.len() == 2 {
            tokio::time::sleep(5 * SECOND).await;
        }
    }
    assert!(child.wait().unwrap().success());
    assert_eq!(queue.group.dead_letters(0).await, Ok(Vec::new()));
    assert_eq!(printed, (0..12).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefetched_records_survive_a_slow_then_stalled_then_dropped_consumer() {
    let queue = Queue::start(1, &["group_visibility_timeout_ms=3000", "group_max_attempts=1"]).await;
    queue.fill(0, 12, 0).await;
    let mut deliveries = queue.group.deliveries().wait(SECOND / 10).open().await.unwrap();
    for offset in 0..10 {
        let claim = next(&mut deliveries).await.claim;
        assert_eq!((claim.offset, claim.attempts), (Offset(offset), 1));
        queue.group.ack(claim).await.unwrap();
        tokio::time::sleep(SECOND / 2).await;
        if offset == 7 {
            queue.until_in_flight(0, 0).await;
        }
    }
    drop(deliveries);
    queue.until_in_flight(0, 0).await;
    assert_eq!(queue.group.dead_letters(0).await, Ok(Vec::new()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_crashes_its_consumer_is_dead_lettered_alone() {
    let queue = Queue::start(1, &["group_max_attempts=3"]).await;
    queue.fill(0, 5, 0).await;
    for attempts in 1..=3 {
        // Each instance reclaims what the crashed one held.
        let client = queue.dev.client().await;
        let group = client.group("q", "g").unwrap().member("m").unwrap();
        let mut deliveries = group.deliveries().wait(Duration::ZERO).open().await.unwrap();
        let claim = next(&mut deliveries).await.claim;
        assert_eq!((claim.offset, claim.attempts), (Offset(0), attempts));
        client.close().await;
    }
    assert_eq!(queue.run("group poll q g --ack --member m --wait 50ms --until-empty").0, "1\n2\n3\n4\n");
    assert_eq!(queue.group.dead_letters(0).await, Ok(vec![Offset(0)]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebalance_releases_the_records_that_a_slow_member_prefetched() {
    let queue = Queue::start(2, &["group_max_attempts=1"]).await;
    let _slow = queue.group.deliveries().wait(SECOND / 10).open().await.unwrap();
    for shard in 0..2 {
        queue.fill(shard, 3, 0).await;
        queue.until_in_flight(shard, 3).await;
    }
    let other = queue.other_handle().await;
    let mut joined = other.deliveries().open().await.unwrap();
    let claim = next(&mut joined).await.claim;
    assert_eq!((claim.offset, claim.attempts), (Offset(0), 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_records_arrive_through_every_read_path() {
    let queue = Queue::start(1, &[]).await;
    let publisher = queue.client.publisher("q").open().await.unwrap();
    let sizes = [1, JSON_RECORD_LEN_MAX, RECORD_LEN_MAX, 2];
    for size in sizes {
        publisher.send(vec![b'x'; size], None).await.unwrap().await.unwrap();
    }
    for line in ["sub q --from earliest --until-end", "group poll q g --ack --wait 250ms --until-empty"] {
        assert_eq!(queue.run(line).0.lines().map(str::len).collect::<Vec<_>>(), sizes, "{line}");
    }
    for (offset, size) in (0..).zip(sizes) {
        let page = queue.group.log().read(0, Offset(offset), PageLimits::default()).await.unwrap();
        assert_eq!((page.records[0].payload.len(), page.next), (size, Offset(offset + 1)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_lost_to_retention_are_counted_and_shown() {
    let mut queue = Queue::start(1, &["retention_check_ms=100"]).await;
    queue.fill(0, 100, 0).await;
    queue.run("group poll q g --ack --count 5");
    queue.group.dead_letter(0, poll_one(&queue.group).await.claim.offset).await.unwrap();
    queue.run("stream set q --retention-age 1s --yes");
    let counts = || [queue.metric("group_records_lost"), queue.metric("group_dead_letters_lost")];
    until("the metrics", async || counts() == [94, 1]).await;
    let log = queue.path("data/log/broker.log");
    until("the log line", async || std::fs::read_to_string(&log).unwrap().find("retention removed records"))
        .await;
    queue.dev.restart_broker();
    for line in ["group describe q g", "group ls q"] {
        let row = &queue.json(line)[0];
        assert_eq!([&row["lost_records"], &row["lost_dead_letters"], &row["lag"]], [94, 1, 0], "{line}");
        assert!(queue.run(line).0.contains("LOST"), "{line}");
    }
    for line in ["group poll q g --wait 10ms", "group poll q g --wait 10ms --ack --until-empty"] {
        assert!(queue.run(line).1.contains("lost 94 unfinished record(s) and 1 dead letter(s)"), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn describe_shows_the_lag_of_a_shard_without_a_position() {
    let queue = Queue::start(2, &[]).await;
    queue.fill(1, 25, 0).await;
    let shards = queue.json("group describe q g");
    assert_eq!([&shards[0]["lag"], &shards[1]["lag"]], [0, 25]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nack_backoff_doubles_up_to_its_limit() {
    let queue = Queue::start(1, &[]).await;
    queue.fill(0, 1, 0).await;
    poll_one(&queue.group).await;
    let steps = [("250ms", 250), ("250ms", 500), ("250ms", 1_000), ("1h --backoff-max 100ms", 100)];
    for (attempts, (backoff, least_ms)) in (1..).zip(steps) {
        let began = Instant::now();
        queue.run(&format!("group nack q g 0/0/{attempts} --backoff {backoff}"));
        assert_eq!(poll_one(&queue.group).await.claim.attempts, attempts + 1);
        assert!(began.elapsed() >= Duration::from_millis(least_ms), "attempt {attempts}");
    }
    assert_eq!(queue.output("group nack q g 0/0 --backoff 1s").0, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_on_a_deleted_stream_cannot_settle_a_record_of_its_successor() {
    let queue = Queue::start(1, &[]).await;
    queue.fill(0, 1, 0).await;
    let mut deliveries = queue.group.deliveries().open().await.unwrap();
    let old = next(&mut deliveries).await.claim;
    queue.recreate(2).await;
    queue.fill(0, 2, 0).await;
    queue.run("group poll q g --max 1");
    assert!(queue.group.ack(old).await.unwrap_err().is_stream_recreated());
    assert!(within("the error", deliveries.next()).await.unwrap().unwrap_err().error.is_stream_recreated());
    assert_eq!(within("the end", deliveries.next()).await, None);
    assert_eq!(poll_one(&queue.group).await.claim.offset, Offset(1));
    assert_eq!(queue.group.shard_count().await, Ok(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_and_the_cli_consume_every_shard_of_a_recreated_stream() {
    let queue = Queue::start(2, &[]).await;
    let finished = async |shard: u32| {
        for name in ["cli", "g"] {
            let group = queue.client.group("q", name).unwrap();
            until(name, async || group.describe(shard).await.ok()?.committed.filter(|at| at.get() == 3))
                .await;
        }
    };
    let mut command = queue.command("group poll q cli --ack --wait 100ms --count 6");
    let cli = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let script = async {
        queue.fill(0, 3, 0).await;
        finished(0).await;
        queue.recreate(3).await;
        queue.fill(2, 3, 0).await;
        finished(2).await;
    };
    let report = queue.group.worker().wait(SECOND / 10).run(|_| async { Settle::Ack }, script).await.unwrap();
    assert_eq!(report.acked, 6);
    let output = cli.wait_with_output().unwrap();
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("recreated"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poll_responses_that_overflow_the_connection_cost_no_attempt() {
    let queue = Queue::start(1, &["group_visibility_timeout_ms=600000"]).await;
    // One record wakes all polls at once, and their responses exceed the 64 MiB that a connection may have queued.
    let mut consumers = Vec::new();
    for name in 0..9 {
        let group = queue.client.group("q", &name.to_string()).unwrap();
        consumers.push(group.deliveries().wait(DEADLINE).open().await.unwrap());
    }
    until("the polls", async || queue.metric("group_polls_waiting") == 9).await;
    let publisher = queue.client.publisher("q").open().await.unwrap();
    publisher.send(vec![b'x'; 11 << 20], None).await.unwrap().await.unwrap();
    for deliveries in &mut consumers {
        assert_eq!(next(deliveries).await.claim.attempts, 1);
    }
}
