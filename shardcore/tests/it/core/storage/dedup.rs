//! Deduplication ids and retried cache writes, across restarts and compaction.

use std::num::NonZeroU64;

use felix_datapath::count::counters::Counter;
use felix_datapath::projection::cache::Condition;
use felix_datapath::projection::cache::receipts::WRITERS_MAX;
use felix_datapath::projection::dedup::{Fingerprint, ID_BYTES};
use felix_datapath::shard::mail::Ids;
use felix_datapath::shard::request::{OnceBy, Reply, Request, RequestRefused};
use felix_wire::client::{Entry, Headers, RecordsBuilder, WriteTag};

use super::caches::{call, delete, get, key, open, put, restart, send, take_replies};
use super::compaction::disk_use;
use super::*;

const POLICY: Fsync = Fsync::OnCommit;

/// Sends a record for each letter, which is its id. A dash has no id.
fn submit(broker: &mut TestBroker, ids: &str, sequence: Option<u64>) {
    let mut records = RecordsBuilder::default();
    for id in ids.bytes() {
        let mut headers = Vec::new();
        Headers::push(&mut headers, if id == b'-' { b"other" } else { b"felix-id" }, Some(&[id]));
        records.push_entry(&Entry { headers: Headers::decode(&headers).unwrap(), ..Entry::plain(b"value") });
    }
    let producer = sequence.map(|sequence| (ProducerId(7), Sequence(sequence)));
    let job = Job::new(JobToken(broker.at.seq.into()), records.finish_annotated(), producer);
    broker.send(0, Job { ids: Ids::Check, ..job });
}

/// Describes the replies: the base offset, then `index=offset` for each duplicate.
fn described_replies(broker: &mut TestBroker) -> Vec<String> {
    broker.run(MS * 100);
    let show = |offset: Option<Offset>| offset.map_or("none".to_owned(), |offset| offset.to_string());
    let describe = |output| match output {
        ShardOutput::Published { base, .. } => base.to_string(),
        ShardOutput::Deduplicated { duplicates, .. } => duplicates
            .records
            .iter()
            .fold(show(duplicates.base), |text, one| format!("{text} {}={}", one.index, show(one.offset))),
        ShardOutput::Refused { why, .. } => format!("{why:?}"),
        other => panic!("{other:?}"),
    };
    broker.outputs.drain(..).map(describe).collect()
}

pub(super) fn publish(broker: &mut TestBroker, ids: &str, sequence: Option<u64>) -> String {
    submit(broker, ids, sequence);
    described_replies(broker).concat()
}

pub(super) fn limit_ids(broker: &mut TestBroker, count: usize) {
    broker.set_limits(CoreLimits { state_bytes_max: count * ID_BYTES, ..CoreLimits::default() });
    broker.run(MS * 200);
}

#[test]
fn a_duplicate_is_reported_only_once_its_original_is_durable() {
    let mut broker = TestBroker::leading(POLICY, 0);
    for (ids, sequence) in [("aba", Some(0)), ("b", None), ("aba", Some(0))] {
        submit(&mut broker, ids, sequence);
        broker.turn();
    }
    assert!(broker.outputs.is_empty(), "{:?}", broker.outputs);
    assert_eq!(described_replies(&mut broker), ["0 2=0", "none 0=1", "0 2=0"]);
}

#[test]
fn a_retried_batch_with_duplicates_gets_its_first_reply_after_a_restart() {
    let mut broker = TestBroker::leading(POLICY, 0);
    assert_eq!(publish(&mut broker, "ab", None), "0");
    assert_eq!(publish(&mut broker, "ba", Some(0)), "none 0=1 1=0");
    assert_eq!(publish(&mut broker, "a", Some(1)), "none 0=0");
    assert_eq!(publish(&mut broker, "c", Some(2)), "Number(Unknown)", "duplicates use no sequence number");
    for _ in 0..2 {
        assert_eq!(publish(&mut broker, "cb-cd", Some(0)), "2 1=1 3=2");
        assert_eq!(publish(&mut broker, "e", Some(1)), "5");
        broker = broker.restart(POLICY);
    }
    assert_eq!(publish(&mut broker, "x", Some(1)), "Number(Reused)");
    limit_ids(&mut broker, 3);
    assert_eq!(publish(&mut broker, "cb-cd", Some(0)), "2 1=none 3=2");
    limit_ids(&mut broker, 0);
    assert_eq!(publish(&mut broker, "cb-cd", Some(0)), "Number(Expired)");
    assert_eq!(publish(&mut broker, "e", Some(1)), "5");
}

#[test]
fn ids_expire_and_early_eviction_is_reported() {
    let mut broker = TestBroker::leading(POLICY, 0);
    let gauges = |broker: &mut TestBroker| {
        [Counter::DedupIds, Counter::DedupWindowsShortened]
            .map(|gauge| broker.cores[0].env_mut().counters.get(gauge))
    };
    assert_eq!(publish(&mut broker, "abc", None), "0");
    assert_eq!(gauges(&mut broker), [3, 0]);
    limit_ids(&mut broker, 2);
    assert_eq!(publish(&mut broker, "ac", None), "3 1=2");
    for (unix_ms, expected) in [(601_000, [2, 1]), (601_001, [0, 0])] {
        broker.unix_ms = unix_ms;
        broker.run(MS * 200);
        assert_eq!(gauges(&mut broker), expected);
    }
    assert_eq!(publish(&mut broker, "c", None), "4");
}

fn tagged(write: Request, writer: u64, sequence: u64, is_retry: bool) -> Request {
    write.once(Some(OnceBy::Tag(WriteTag { writer: NonZeroU64::new(writer).unwrap(), sequence, is_retry })))
}

fn put_if_absent(number: usize) -> Request {
    Request::CachePut { key: key(number), value: "first".into(), ttl_ms: None, condition: Condition::Absent }
}

/// Writes until compaction has removed the records below `end` from both logs, and restarts.
fn compact_and_restart(mut broker: TestBroker, end: [u64; 2]) -> TestBroker {
    let large = bytes::Bytes::from(vec![b'.'; 50_000]);
    let passed = (0..1_000).any(|_| {
        send(&mut broker, 1, put(99, &large));
        send(&mut broker, 2, Request::CounterAdd { key: large.clone(), delta: 1, number: None });
        broker.run(MS * 50);
        disk_use(&broker).1.iter().zip(end).all(|(start, end)| *start > end)
    });
    assert!(passed, "the logs start at {:?}", disk_use(&broker).1);
    restart(broker, POLICY)
}

#[test]
fn repeated_adds_and_cache_writes_get_their_first_results_after_compaction() {
    let mut broker = open(POLICY);
    let add = |counter, number| {
        Request::CounterAdd { key: key(counter), delta: 5, number }
            .once(Some(OnceBy::Id(Fingerprint::of_add(&key(counter), b"job"))))
    };
    let number = Some((ProducerId(7), Sequence(0)));
    let delete_if = Request::CacheDelete { key: key(2), condition: Condition::Version(Offset(1)) };
    let writes = [put_if_absent(1), put(2, b"two"), put_if_absent(2), delete(1), delete_if, delete(1)];
    let write_all = |broker: &mut TestBroker| -> Vec<Reply> {
        (1..)
            .zip(&writes)
            .map(|(writer, write)| call(broker, tagged(write.clone(), writer, 5, true)))
            .collect()
    };
    let first = write_all(&mut broker);
    assert_eq!(first[3], Reply::Value { value: Some("first".into()), version: None });
    call(&mut broker, put(1, b"later"));
    let values = [1, 2].map(|key| call(&mut broker, get(key)));
    for end in [0, 60, 120] {
        assert_eq!(call(&mut broker, add(1, number)), Reply::Sum(Some(5)), "a retry is not a duplicate");
        assert_eq!(write_all(&mut broker), first);
        broker = if end == 0 { restart(broker, POLICY) } else { compact_and_restart(broker, [end; 2]) };
        assert_eq!(call(&mut broker, add(1, None)), Reply::AddedBefore(5));
    }
    assert_eq!(write_all(&mut broker), first);
    assert!(matches!(call(&mut broker, tagged(put(1, b"stale"), 1, 4, false)), Reply::Refused(_)));
    assert_eq!([1, 2].map(|key| call(&mut broker, get(key))), values);
    assert_eq!(call(&mut broker, add(2, None)), Reply::Sum(Some(5)), "each counter has its own ids");
}

#[test]
fn a_retry_is_refused_if_its_receipt_may_have_been_evicted() {
    let mut broker = open(POLICY);
    for writer in 1..=WRITERS_MAX as u64 + 1 {
        send(&mut broker, writer, tagged(put(1, b"value"), writer, 0, false));
        if writer % 1_000 == 1 {
            broker.unix_ms += 20;
            broker.run(MS * 20);
            take_replies(&mut broker);
        }
    }
    let mut broker = compact_and_restart(broker, [WRITERS_MAX as u64, 0]);
    assert!(matches!(
        call(&mut broker, tagged(put(1, b"value"), 1, 0, true)),
        Reply::Refused(RequestRefused::Limit(_))
    ));
    assert_eq!(call(&mut broker, tagged(put(1, b"next"), 1, 1, false)), Reply::Written);
}
