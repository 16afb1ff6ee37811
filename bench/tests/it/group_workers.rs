//! Workers, delays and group settings on a real broker.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use felix_sdk::{
    Delivery, Group, GroupSettings, Job, KeyMapping, Offset, Record, RequestError, SeekTo, Settle,
    WorkerBuilder, WorkerEvent, WorkerReport, shard_for,
};
use serde_json::json;
use tokio::sync::{Barrier, mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::support::queue::Queue;
use crate::support::{until, within};

/// A job that runs until the test settles it.
struct Started {
    job: Job,
    settle: oneshot::Sender<Settle>,
}

struct Worker {
    task: JoinHandle<Result<WorkerReport, RequestError>>,
    stop: oneshot::Sender<()>,
    started: mpsc::UnboundedReceiver<Started>,
    events: mpsc::UnboundedReceiver<WorkerEvent>,
}

impl Worker {
    fn start(builder: WorkerBuilder) -> Worker {
        let ((start, started), (report, events)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let handler = move |job| {
            let (settle, settled) = oneshot::channel();
            _ = start.send(Started { job, settle });
            settled
        };
        let (stop, stopped) = oneshot::channel();
        let builder =
            builder.wait(Duration::from_millis(200)).on_event(move |event| _ = report.send(event.clone()));
        Worker {
            task: tokio::spawn(builder.run_jobs(handler, async { _ = stopped.await })),
            stop,
            started,
            events,
        }
    }

    async fn next(&mut self) -> Started {
        within("a job", self.started.recv()).await.unwrap()
    }

    async fn ack_next(&mut self, payload: &str) {
        let Started { job, settle } = self.next().await;
        assert_eq!(job.delivery.payload, payload);
        settle.send(Settle::Ack).unwrap();
    }

    async fn event(&mut self, wanted: impl Fn(&WorkerEvent) -> bool) {
        while !wanted(&within("an event", self.events.recv()).await.unwrap()) {}
    }

    async fn stop(self) -> WorkerReport {
        drop(self.stop);
        within("the stop", self.task).await.unwrap().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_handler_of_every_worker_gets_work_from_one_busy_shard() {
    let queue = Queue::start(4, &[]).await;
    let barrier = Arc::new(Barrier::new(4 * 3 + 1));
    for _ in 0..4 {
        let barrier = barrier.clone();
        let handler = move |_: Delivery| {
            let barrier = barrier.clone();
            async move {
                barrier.wait().await;
                Settle::Ack
            }
        };
        tokio::spawn(queue.other_handle().await.worker().concurrency(3).run(handler, pending()));
    }
    queue.fill(0, 12, 0).await;
    within("all handlers", barrier.wait()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_jobs_keep_their_claims_through_a_rebalance_and_a_broker_kill() {
    let mut queue = Queue::start(2, &[]).await;
    let leased = |group: Group| Worker::start(group.worker().term(Duration::from_secs(2)));
    let mut first = leased(queue.group.clone());
    queue.fill(0, 1, 0).await;
    queue.fill(1, 1, 0).await;
    let running = [first.next().await, first.next().await];
    let mut second = leased(queue.other_handle().await);
    for kills in [false, true] {
        if kills {
            queue.dev.restart_broker();
        }
        let is_shared = |members: &Vec<felix_sdk::GroupMember>| {
            members.iter().map(|member| member.leases.len()).eq([1, 1])
        };
        until("the rebalance", async || queue.group.members().await.ok().filter(is_shared)).await;
        for shard in 0..2 {
            let publisher =
                queue.client.publisher("q").unkeyed(felix_sdk::Unkeyed::Shard(shard)).open().await.unwrap();
            publisher.send("new", None).await.unwrap().await.unwrap();
            tokio::select! {
                () = first.ack_next("new") => {}
                () = second.ack_next("new") => {}
            }
        }
    }
    for Started { job, settle } in running {
        assert!(!job.is_lost());
        settle.send(Settle::Ack).unwrap();
    }
    let [first, second] = [first.stop().await, second.stop().await];
    assert_eq!((first.acked + second.acked, first.lost), (6, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_crashes_its_worker_is_the_only_dead_letter() {
    let queue = Queue::start(1, &[]).await;
    queue.run("group create q g --max-attempts 2 --visibility 3s");
    queue.fill(0, 4, 0).await;
    for jobs in [4, 1] {
        let client = queue.dev.client().await;
        let mut worker = Worker::start(client.group("q", "g").unwrap().worker());
        let mut running = Vec::new();
        while running.len() < jobs {
            running.push(worker.next().await);
        }
        queue.until_in_flight(0, 4).await;
        assert!(worker.started.is_empty());
        // Concurrent handlers start in any order.
        assert!(running.iter().any(|started| started.job.delivery.payload == "0"));
        client.close().await;
        queue.until_in_flight(0, 0).await;
    }
    let report =
        queue.group.worker().run_jobs(async |_| Ok::<_, Infallible>(()), queue.until_committed(4)).await;
    assert_eq!((report.unwrap().acked, queue.group.dead_letters(0).await), (3, Ok(vec![Offset(0)])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_back_off_and_timeouts_dead_letters_and_failed_polls_are_reported() {
    let queue = Queue::start(1, &[]).await;
    queue.group.configure(GroupSettings::default().ordered(true).max_attempts(2)).await.unwrap();
    queue.fill(0, 1, 0).await;
    let mut worker = Worker::start(queue.group.worker().handler_timeout(Duration::from_secs(3)));
    let failed = std::time::Instant::now();
    let id = worker.next().await.job.id();
    let hung = worker.next().await;
    assert!(failed.elapsed() >= Duration::from_secs(1) && hung.job.id() == id);
    let first = [worker.events.try_recv().unwrap(), worker.events.try_recv().unwrap()];
    assert!(first.contains(&WorkerEvent::MissingKeys), "{first:?}");
    assert!(first.iter().any(|event| matches!(event, WorkerEvent::HandlerFailed { .. })), "{first:?}");
    worker.event(|event| *event == WorkerEvent::DeadLettered(hung.job.delivery.claim)).await;
    queue.run("stream rm q --yes");
    worker
        .event(|event| matches!(event, WorkerEvent::RequestFailed { error, .. } if error.is_not_found()))
        .await;
    let report = worker.stop().await;
    assert_eq!((report.nacked, report.timed_out, report.dead_lettered), (2, 1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_keeps_the_reason_of_a_rejection_an_error_or_a_panic() {
    let queue = Queue::start(1, &[]).await;
    queue.group.configure(GroupSettings::default().max_attempts(1)).await.unwrap();
    queue.fill(0, 6, 0).await;
    let handler = async |job: Job| match job.delivery.claim.offset.0 {
        0 => Ok(tokio::task::spawn_blocking(move || job.reject("no such address")).await?),
        1 => Ok(Settle::DeadLetter),
        2 => Err(anyhow::anyhow!("card declined").context("charging the order")),
        3 => panic!("out of ink"),
        4 => panic!("order {} has no lines", job.delivery.claim.offset),
        _ => {
            let _unused = job.reject("a change of mind");
            Ok(Settle::Ack)
        }
    };
    queue.group.worker().run_jobs(handler, queue.until_committed(6)).await.unwrap();
    let dead = queue.group.dead_letter_details(0, Offset(0), 10).await.unwrap();
    assert_eq!(
        Vec::from_iter(dead.into_iter().map(|dead| dead.reason.unwrap())),
        [
            "no such address",
            "the handler rejected the record",
            "charging the order: card declined",
            "the handler panicked: out of ink",
            "the handler panicked: order 4 has no lines",
        ]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_sees_its_claim_end_and_a_dropped_worker_releases_the_rest() {
    let queue = Queue::start(1, &["group_visibility_timeout_ms=600000"]).await;
    queue.fill(0, 1, 0).await;
    let mut worker = Worker::start(queue.group.worker());
    let lost = worker.next().await;
    queue.group.seek(0, SeekTo::Latest).await.unwrap();
    within("the loss", lost.job.lost()).await;
    queue.send(Record::new("next").key("k")).await;
    let _running = worker.next().await;
    worker.task.abort();
    let mut records = queue.group.deliveries().open().await.unwrap().records();
    let (delivery, record) =
        within("the record", futures::StreamExt::next(&mut records)).await.unwrap().unwrap();
    assert_eq!((delivery.claim.attempts, record.key), (1, Some("k".into())));
    delivery.ack(&queue.group).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delays_and_key_order_survive_a_kill_and_show_in_describe() {
    let mut queue = Queue::start(1, &[]).await;
    queue.run("group create q g --ordered");
    queue.send(Record::new("nacked").key("a")).await;
    queue.send(Record::new("later").key("b").delay(Duration::from_secs(7_200))).await;
    queue.send(Record::new("blocked").key("a")).await;
    assert_eq!(queue.run("group poll q g").0, "0/0/1\tnacked\n");
    assert!(queue.run("group nack q g 0/0 --delay 2d").1.contains("12h"));
    queue.dev.restart_broker();
    queue.send(Record::new("soon").key("c").delay(Duration::from_millis(300))).await;
    assert_eq!(queue.run("group poll q g --wait 20s").0, "0/3/1\tsoon\n");
    let row = &queue.json("group describe q g")[0];
    assert_eq!(
        (&row["delayed"], &row["blocking_keys"]),
        (&json!(2), &json!([{"key": "a", "offset": 0, "blocked": 1}]))
    );
    queue.run("stream set q --retention-age 1h --yes");
    let refusal = async || queue.output("group nack q g 0/9 --delay 2h").2.find("retention age of 3600 s");
    until("the new retention", refusal).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_nack_cannot_outlast_the_default_retention() {
    let queue = Queue::start(1, &["retention_seconds=3600"]).await;
    queue.fill(0, 1, 0).await;
    queue.run("group poll q g");
    queue.fails("group nack q g 0/0 --delay 2h", "retention age of 3600 s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_checked_merged_and_passed_to_added_shards() {
    let queue = Queue::start(1, &[]).await;
    queue.fill(0, 2, 0).await;
    queue.fails("group create q g --visibility 2d", "limit of 43200s");
    queue.fails("group create q g --block-on-dead-letter", "only in an ordered group");
    queue.fails("group set q g --ordered", "no group `g`");
    assert_eq!(queue.json("group create q g --at latest --ordered --backoff 250ms")[0]["offset"], 2);
    assert_eq!(
        queue.run("group set q g --max-attempts 9").0,
        "settings: --ordered --max-attempts 9 --backoff 250ms\n"
    );
    let _worker = Worker::start(queue.group.worker());
    queue.run("stream set q --shards 2 --no-wait");
    until("the settings", async || queue.json("group describe q g")[1]["settings"]["max_attempts"].as_u64())
        .await;
    queue.run("group set q g --reset");
    assert_eq!(queue.group.settings().await, Ok(GroupSettings::default()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocking_dead_letter_holds_back_its_key_on_an_added_shard() {
    let queue = Queue::start(1, &[]).await;
    queue.run("group create q g --ordered --block-on-dead-letter --max-attempts 1");
    let job = |value: &'static str| Record::new(value).key(key_of_second_shard());
    queue.send(job("first")).await;
    queue.run("group poll q g");
    queue.run("group nack q g 0/0");
    queue.run("stream set q --shards 2");
    queue.send(job("second")).await;
    let other = queue.client.publisher("q").unkeyed(felix_sdk::Unkeyed::Shard(1)).open().await.unwrap();
    other.send("other", None).await.unwrap().await.unwrap();
    let mut worker = Worker::start(queue.group.worker().concurrency(1));
    worker.ack_next("other").await;
    assert!(queue.run("group describe q g").1.contains("shard 1: a record waits for 0/0"));
    queue.run("group dead redrive q g --all");
    worker.ack_next("first").await;
    worker.ack_next("second").await;
}

fn key_of_second_shard() -> String {
    let moves = |key: &String| {
        [KeyMapping::Modulo, KeyMapping::JumpHash]
            .iter()
            .all(|mapping| shard_for(Some(key.as_bytes()), 2, *mapping).get() == 1)
    };
    (0..100).map(|number| number.to_string()).find(moves).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_effect_of_a_repeated_job_is_stored_once() {
    let queue = Queue::start(1, &[]).await;
    queue.run("stream create out --durable");
    let out = queue.client.publisher("out").open().await.unwrap();
    let plain = Record::new("job").key("k").header("trace", "4bf9");
    queue.send(plain.clone().id("first").delay(Duration::from_millis(1))).await;
    let mut worker = Worker::start(queue.group.worker());
    for duplicates in [0, 1] {
        let Started { job, settle } = worker.next().await;
        assert_eq!(job.forward("email"), plain.clone().id(format!("{}:email", job.id())));
        for effect in ["email", "sms", "", &"x".repeat(64), &"x".repeat(200), &"x".repeat(201)] {
            assert_eq!(job.id_for(effect), job.delivery.id_for(&queue.group, effect));
            let receipt = out.send_record(&job.forward(effect)).await.unwrap();
            assert_eq!(receipt.stored().await.unwrap().duplicates, duplicates, "{effect}");
        }
        settle.send(Settle::Nack { delay: Some(Duration::from_millis(1)) }).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_is_requeued_with_its_id_is_not_a_duplicate_of_itself() {
    let queue = Queue::start(1, &[]).await;
    queue.run("stream create out --durable");
    let (client, original) = (queue.dev.client().await, Record::new("job").key("k").id("first"));
    queue.send(original.clone()).await;
    let mut worker = Worker::start(queue.group.worker());
    let Started { job, settle: _running } = worker.next().await;
    assert_eq!(job.record, original);
    queue.send(job.record.clone().delay(Duration::from_millis(1))).await;
    assert_eq!(queue.run("sub q --from earliest --until-end").0, "job\njob\n");
    let requeued = worker.next().await;

    let duplicates = async |stream: &str, records: &[Record]| {
        let publisher = client.publisher(stream).open().await.unwrap();
        publisher.send_records(records).await.unwrap().stored().await.unwrap().duplicates
    };
    let copies = [job.record.clone(), job.record.clone().header("part", "2"), requeued.job.record];
    assert_eq!([duplicates("q", &copies).await, duplicates("q", &copies).await], [0, 3]);
    // An id that the application chose stays, and so does that of a record that is relayed to another stream.
    assert_eq!(duplicates("q", &[job.record.clone().header("part", "3").id("first")]).await, 1);
    assert_eq!(duplicates("out", &[original, job.record]).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_keeps_its_id_when_its_stream_is_recreated() {
    let queue = Queue::start(1, &[]).await;
    queue.fill(0, 1, 0).await;
    let mut worker = Worker::start(queue.group.worker());
    let Started { job, settle } = worker.next().await;
    let id = job.id();
    settle.send(Settle::Ack).unwrap();
    queue.recreate(2).await;
    queue.fill(0, 1, 0).await;
    assert_ne!(worker.next().await.job.id(), id);
    assert_eq!(job.id(), id);
}
