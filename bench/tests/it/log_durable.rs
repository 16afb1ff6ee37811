//! The log of a durable stream as the SDK reads and writes it without subscribing: pages, times, conditional publishes, commits
//! and their state, with a real broker that is killed.

use std::time::{Duration, SystemTime};

use crate::support::cluster::TestCluster;
use crate::support::{until, within};
use felix_sdk::{
    BatchLimits, Bytes, Client, ConditionError, CursorReason, LogRecord, Offset, PageLimits, ReadError,
    Target,
};

const STREAM: &str = "s";

fn record(number: u64) -> Bytes {
    format!("record {number:06}").into()
}

/// All records of a shard from `from` on, page by page.
async fn pages(client: &Client, from: u64, limits: PageLimits) -> Vec<LogRecord> {
    let log = client.log(STREAM).unwrap();
    let mut at = Offset(from);
    let mut records = Vec::new();
    loop {
        let page = log.read(0, at, limits).await.unwrap();
        if page.records.is_empty() {
            return records;
        }
        assert!(page.records.iter().all(|record| record.offset >= at && record.offset < page.next));
        records.extend(page.records);
        at = page.next;
    }
}

/// Every record with its offset.
async fn texts(client: &Client) -> Vec<(Offset, String)> {
    let text = |found: LogRecord| (found.offset, String::from_utf8(found.payload.to_vec()).unwrap());
    pages(client, 0, PageLimits::default()).await.into_iter().map(text).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_and_times_are_those_of_what_was_appended_also_after_a_kill() {
    let mut cluster = TestCluster::durable(&[]);
    cluster.durable_stream(STREAM, 1);
    let client = cluster.sdk_client().await;
    let log = client.log(STREAM).unwrap();
    assert_eq!(pages(&client, 0, PageLimits::default()).await, []);
    assert_eq!(log.offset_for_time(0, SystemTime::UNIX_EPOCH).await, Ok(None));
    let publisher = client.publisher(STREAM).batch(BatchLimits::one_send_per_frame()).open().await.unwrap();
    let padding = "x".repeat(2_000);
    let mut times = Vec::new();
    for round in 0..10_u64 {
        times.push(SystemTime::now());
        for number in round * 300..(round + 1) * 300 {
            drop(publisher.send(format!("record {number:06} {padding}"), None).await.unwrap());
        }
        publisher.flush().await.unwrap();
        // Records have whole milliseconds.
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    for phase in ["before", "after"] {
        let whole = pages(&client, 0, PageLimits::default()).await;
        assert_eq!(whole.len(), 3_000, "{phase} the kill");
        for (number, found) in whole.iter().enumerate() {
            assert_eq!(found.offset, Offset(number as u64));
            assert!(found.payload.starts_with(&record(number as u64)), "{found:?}");
        }
        assert!(whole.is_sorted_by_key(|found| found.appended_at));
        let few = PageLimits { max_records: Some(7), end: Some(Offset(2_999)), ..PageLimits::default() };
        assert_eq!(pages(&client, 1_000, few).await, whole[1_000..2_999]);
        let small = PageLimits { max_bytes: Some(1), ..PageLimits::default() };
        assert_eq!(pages(&client, 2_990, small).await, whole[2_990..], "one record at least");
        for (round, time) in times.iter().enumerate() {
            let floor = time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
            let due = whole.iter().find(|found| found.appended_at.unwrap() >= *time).unwrap();
            let got = log.offset_for_time(0, *time).await.unwrap();
            assert_eq!(got, Some(due.offset), "{phase} the kill, round {round}, {floor}");
        }
        let later = SystemTime::now() + Duration::from_secs(60);
        assert_eq!(log.offset_for_time(0, later).await, Ok(None));
        let beyond = log.read(0, Offset(1_000_000), PageLimits::default()).await;
        assert!(
            matches!(
                beyond,
                Err(ReadError::Cursor { reason: CursorReason::InFuture, available: 3_000.., .. })
            ),
            "{beyond:?}"
        );
        if phase == "before" {
            cluster.broker.restart();
        }
    }
    cluster.keep_bytes(STREAM, 2 << 20);
    let oldest = until("retention", async || match log.read(0, Offset(0), PageLimits::default()).await {
        Err(ReadError::Cursor { reason: CursorReason::TooOld, available, .. }) => Some(available),
        _ => None,
    })
    .await;
    assert_eq!(pages(&client, oldest, PageLimits::default()).await[0].offset, Offset(oldest));
    cluster.broker.assert_no_complaint();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_conditional_publishes_at_one_offset_one_is_written() {
    let mut cluster = TestCluster::durable(&[]);
    cluster.durable_stream(STREAM, 1);
    let client = cluster.sdk_client().await;
    let writer = |client: Client, name: u64| async move {
        let log = client.log(STREAM).unwrap();
        let (mut next, mut written) = (Offset(0), Vec::new());
        while written.len() < 100 {
            let payload = format!("{name} {}", written.len());
            match log.publish_if(Target::Shard(0), &[payload.clone().into()], next).await {
                Ok(published) => {
                    assert_eq!(published.offset, Some(next));
                    written.push((next, payload));
                    next = Offset(next.0 + 1);
                }
                Err(ConditionError::OffsetMismatch { tail }) => {
                    assert_ne!(tail, next);
                    next = tail;
                }
                Err(other) => panic!("{other:?}"),
            }
        }
        written
    };
    let (first, second) = (cluster.sdk_client().await, cluster.sdk_client().await);
    let written = tokio::join!(tokio::spawn(writer(first, 1)), tokio::spawn(writer(second, 2)));
    let mut all = written.0.unwrap();
    all.extend(written.1.unwrap());
    all.sort();
    assert_eq!(all.len(), 200);
    assert_eq!(texts(&client).await, all, "each offset was written once, nothing else is there");
    cluster.broker.restart();
    assert_eq!(texts(&client).await, all);
    let log = client.log(STREAM).unwrap();
    let mismatch = log.publish_if(Target::Shard(0), &["late".into()], Offset(199)).await;
    let Err(ConditionError::OffsetMismatch { tail }) = mismatch else { panic!("{mismatch:?}") };
    assert_eq!(log.publish_if(Target::Shard(0), &["late".into()], tail).await.unwrap().offset, Some(tail));
    cluster.broker.assert_no_complaint();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idempotent_commits_apply_once_through_kills_and_their_state_matches_the_log() {
    const KILLS: usize = 5;
    let mut cluster = TestCluster::durable(&[]);
    cluster.durable_stream(STREAM, 1);
    let client = cluster.sdk_client().await;
    let (progress_sender, mut progress) = tokio::sync::watch::channel(0_usize);
    let committing = client.clone();
    let committer = tokio::spawn(async move {
        let state = committing.state(STREAM).unwrap();
        let (mut applied, mut failed) = (Vec::new(), 0);
        for number in 0.. {
            let value = format!("commit {number}");
            let commit = state.commit("e", value.clone()).put("newest", value.clone());
            match commit.put(format!("key {}", number % 50), value.clone()).send().await {
                Ok(committed) => applied.push((committed.offset, value)),
                // The commit timed out, or was certainly not applied.
                Err(error) => {
                    eprintln!("{error:?}");
                    failed += 1;
                }
            }
            if progress_sender.is_closed() || progress_sender.send(applied.len()).is_err() {
                break;
            }
        }
        (applied, failed)
    });
    for _ in 0..KILLS {
        let due = *progress.borrow() + 30;
        within("30 commits", progress.wait_for(|applied| *applied >= due)).await.unwrap();
        cluster.broker.restart();
    }
    drop(progress);
    let (applied, failed) = within("the last commit", committer).await.unwrap();
    cluster.broker.restart();
    let there = texts(&client).await;
    assert!(
        applied.iter().all(|commit| there.contains(commit)),
        "what was answered is there, where it was said"
    );
    let values: std::collections::BTreeSet<&String> = there.iter().map(|(_, value)| value).collect();
    assert_eq!(values.len(), there.len(), "none is there twice");
    assert!(there.len() <= applied.len() + failed, "{} of {} and {failed}", there.len(), applied.len());
    let state = client.state(STREAM).unwrap();
    let (newest, value) = there.last().unwrap();
    let found = state.get("e", "newest").await.unwrap();
    assert_eq!((found.version, found.as_of), (Some(*newest), Some(*newest)));
    assert_eq!(found.value.as_deref(), Some(value.as_bytes()));
    for key in 0..50 {
        let of_key = |(_, value): &&(Offset, String)| value[7..].parse::<u64>().unwrap() % 50 == key;
        let (version, value) = there.iter().rev().find(of_key).unwrap();
        let found = state.get("e", &format!("key {key}")).await.unwrap();
        assert_eq!((found.version, found.value.as_deref()), (Some(*version), Some(value.as_bytes())));
    }
    cluster.broker.assert_no_complaint();
}
