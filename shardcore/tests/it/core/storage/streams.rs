//! Requests about the records of a durable shard, as another core sends them.

use bytes::Bytes;
use felix_datapath::projection::commit::record::{CommitRecord, StateChange};
use felix_datapath::shard::request::{ExclusiveWriter, Reply, Request, RequestRefused, StreamRequest};

use super::*;

pub(super) fn put<'a>(key: &'a str, value: &'a str) -> StateChange<'a> {
    StateChange::Put { key: key.as_bytes(), value: value.as_bytes() }
}

/// A commit whose event contains `number`.
pub(super) fn commit(number: u64, changes: &[StateChange<'_>]) -> StreamRequest {
    let event = number.to_be_bytes();
    let record =
        CommitRecord { event: &event, changes: changes.to_vec(), id: None }.encode(1 << 20).expect("it fits");
    StreamRequest::Commit { record, expected: None, number: None, routed_by: 1, entity_hash: None }
}

fn at(mut request: StreamRequest, offset: u64) -> StreamRequest {
    if let StreamRequest::Commit { expected, .. } = &mut request {
        *expected = Some(Offset(offset));
    }
    request
}

fn idempotent(mut request: StreamRequest, sequence: u64) -> StreamRequest {
    if let StreamRequest::Commit { number, .. } = &mut request {
        *number = Some((ProducerId(9), Sequence(sequence)));
    }
    request
}

fn publish_if(number: u64, expected: u64) -> StreamRequest {
    let records = Records::from_payloads([number.to_be_bytes()]);
    StreamRequest::PublishIf { records, expected: Offset(expected), routed_by: 1, writer: None }
}

fn exclusive(writer: u64, numbers: &[u64], expected: u64) -> StreamRequest {
    let records = Records::from_payloads(numbers.iter().map(|number| number.to_be_bytes()));
    let writer = Some(ExclusiveWriter { id: writer.try_into().unwrap(), has_ids: false });
    StreamRequest::PublishIf { records, expected: Offset(expected), routed_by: 1, writer }
}

#[test]
fn an_exclusive_writer_appends_only_after_its_own_claim_or_batch() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 1);
    let (placed, refused) = (|at| Reply::Placed(Offset(at)), |at| Reply::OffsetMismatch { tail: Offset(at) });
    for (request, reply) in [
        (exclusive(7, &[1], 1), refused(1)),
        (exclusive(7, &[], 0), placed(1)),
        (exclusive(7, &[1], 1), placed(1)),
        // Another writer takes the place of one pipelined batch, so the offset of the next is right by accident.
        (publish_if(99, 2), placed(2)),
        (exclusive(7, &[2], 2), refused(3)),
        (exclusive(7, &[3], 3), refused(3)),
        // A claim fences the previous writer and appends nothing.
        (exclusive(7, &[], 0), placed(3)),
        (exclusive(8, &[], 0), placed(3)),
        (exclusive(7, &[2], 3), refused(3)),
        (exclusive(8, &[2, 3], 3), placed(3)),
        (exclusive(8, &[4], 5), placed(5)),
    ] {
        assert_eq!(call(&mut broker, request.clone()), reply, "{request:?}");
    }
}

fn page(from: u64, end: Option<u64>, records_max: usize, bytes_max: usize) -> StreamRequest {
    StreamRequest::Read {
        from: Offset(from),
        end: end.map(Offset),
        records_max,
        bytes_max,
        record_bytes_max: usize::MAX,
    }
}

fn send(broker: &mut TestBroker, token: u64, request: StreamRequest) {
    broker.request(token, Request::Stream(Box::new(request)));
}

pub(super) fn call(broker: &mut TestBroker, what: StreamRequest) -> Reply {
    broker.call(Request::Stream(Box::new(what)))
}

pub(super) fn state(broker: &mut TestBroker, key: &str) -> (Option<String>, Option<u64>, Option<u64>) {
    match call(broker, StreamRequest::State { key: Bytes::copy_from_slice(key.as_bytes()) }) {
        Reply::State { value, version, as_of } => {
            let text = |value: Bytes| String::from_utf8(value.to_vec()).expect("text");
            (value.map(text), version.map(|at| at.0), as_of.map(|at| at.0))
        }
        other => panic!("no state: {other:?}"),
    }
}

pub(super) fn is(value: &str, version: u64, as_of: u64) -> (Option<String>, Option<u64>, Option<u64>) {
    (Some(value.to_owned()), Some(version), Some(as_of))
}

/// The offsets and numbers in a page, and the offset of the next page.
fn read(broker: &mut TestBroker, what: StreamRequest) -> (Vec<(u64, u64)>, u64) {
    match call(broker, what) {
        Reply::Records { records, next } => {
            (records.iter().map(|record| (record.offset.0, number(&record.payload))).collect(), next.0)
        }
        other => panic!("no page: {other:?}"),
    }
}

fn refused(why: RequestRefused) -> Reply {
    Reply::Refused(why)
}

#[test]
fn a_commit_is_acked_when_it_is_durable_and_its_state_is_read_only_then() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 2);
    assert_eq!(state(&mut broker, "a"), (None, None, None));
    send(&mut broker, 7, commit(2, &[put("a", "1"), put("b", "2")]));
    send(&mut broker, 8, StreamRequest::State { key: Bytes::from_static(b"a") });
    broker.turn();
    let unsettled = Reply::State { value: None, version: None, as_of: None };
    assert_eq!(broker.replies(), [(8, unsettled)], "the disk has not answered");
    broker.run(MS * 30);
    assert_eq!(broker.replies(), [(7, Reply::Placed(Offset(2)))]);
    assert_eq!(state(&mut broker, "a"), is("1", 2, 2));
    assert_eq!(call(&mut broker, commit(3, &[StateChange::Delete { key: b"a" }])), Reply::Placed(Offset(3)));
    assert_eq!(broker.stored(4, None), 4);
    assert_eq!(state(&mut broker, "a"), (None, None, Some(3)));
    assert_eq!(state(&mut broker, "b"), is("2", 2, 3));
    assert_eq!(broker.read(0, 0), [0, 1, 2, 3, 4], "subscribers see the events");
}

#[test]
fn state_is_there_after_a_kill_and_goes_with_what_retention_takes() {
    for policy in [Fsync::OnCommit, Fsync::Periodic, Fsync::None] {
        let mut broker = TestBroker::leading(policy, 0);
        for number in 0..300_u64 {
            let (key, value) = (format!("k{}", number % 100), "v".repeat(20_000));
            let value = format!("{number} {value}");
            assert_eq!(
                call(&mut broker, commit(number, &[put(&key, &value)])),
                Reply::Placed(Offset(number))
            );
        }
        let mut broker = broker.restart(policy);
        for number in [200_u64, 250, 299] {
            let (value, version, as_of) = state(&mut broker, &format!("k{}", number % 100));
            let value = value.expect("a value");
            assert!(value.starts_with(&format!("{number} v")) && value.len() > 20_000, "{}", value.len());
            assert_eq!((version, as_of), (Some(number), Some(299)), "more than is held in memory");
        }
        broker.move_start(250);
        broker.run(MS * 20);
        assert_eq!(state(&mut broker, "k49"), (None, None, Some(299)));
        assert_eq!(state(&mut broker, "k50").1, Some(250));
        let mut broker = broker.restart(policy);
        assert_eq!(state(&mut broker, "k50").1, Some(250));
        assert_eq!(state(&mut broker, "k0").0, None);
    }
}

#[test]
fn a_condition_sees_all_claimed_offsets_and_is_answered_once_they_settle() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 1);
    send(&mut broker, 1, publish_if(10, 1));
    send(&mut broker, 2, publish_if(11, 1));
    send(&mut broker, 3, at(commit(12, &[put("k", "v")]), 2));
    send(&mut broker, 4, at(commit(13, &[put("k", "w")]), 2));
    send(&mut broker, 5, publish_if(14, 9));
    broker.turn();
    assert_eq!(broker.replies(), [], "what the others met is not settled");
    broker.run(MS * 30);
    let mut replies = broker.replies();
    replies.sort_by_key(|(token, _)| *token);
    let mismatch = |tail| Reply::OffsetMismatch { tail: Offset(tail) };
    let due = [
        (1, Reply::Placed(Offset(1))),
        (2, mismatch(2)),
        (3, Reply::Placed(Offset(2))),
        (4, mismatch(3)),
        (5, mismatch(3)),
    ];
    assert_eq!(replies, due);
    assert_eq!(broker.read(0, 0), [0, 10, 12], "what was refused is not there");
    assert_eq!(state(&mut broker, "k"), is("v", 2, 2));
    assert_eq!(call(&mut broker, publish_if(15, 0)), mismatch(3));
    assert_eq!(call(&mut broker, publish_if(15, 3)), Reply::Placed(Offset(3)));
}

#[test]
fn the_next_offset_of_a_log_that_skips_is_the_one_behind() {
    let mut broker = TestBroker::leading(Fsync::Periodic, 20).lose_power(Fsync::Periodic);
    let Reply::Ends { end, .. } = call(&mut broker, StreamRequest::Ends) else { panic!("no ends") };
    let Reply::OffsetMismatch { tail } = call(&mut broker, publish_if(30, end.0)) else { panic!("at {end}") };
    assert!(tail > end, "{tail} {end}");
    assert_eq!(read(&mut broker, page(end.0, None, 0, 0)), (Vec::new(), tail.0), "reading goes there too");
    assert_eq!(call(&mut broker, publish_if(30, tail.0)), Reply::Placed(tail));
    assert_eq!(read(&mut broker, page(end.0, None, 0, 0)), (vec![(tail.0, 30)], tail.0 + 1));
}

#[test]
fn a_repeated_idempotent_commit_applies_once_even_after_a_kill() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 3);
    let first = idempotent(commit(3, &[put("k", "1")]), 0);
    send(&mut broker, 1, first.clone());
    send(&mut broker, 2, first.clone());
    broker.run(MS * 60);
    // The log is read first, to load the producer's state.
    assert_eq!(broker.replies(), [(1, Reply::Placed(Offset(3))), (2, Reply::Placed(Offset(3)))]);
    let other = idempotent(commit(3, &[put("k", "2")]), 0);
    let number = |why| refused(RequestRefused::NotWritten(NotWritten::Number(why)));
    assert_eq!(call(&mut broker, other), number(NumberRefusal::Reused));
    let mut broker = broker.restart(Fsync::OnCommit);
    send(&mut broker, 1, first.clone());
    broker.run(MS * 60);
    assert_eq!(broker.replies(), [(1, Reply::Placed(Offset(3)))]);
    let gap = NumberRefusal::Gap { expected: Sequence(1) };
    assert_eq!(call(&mut broker, idempotent(commit(5, &[]), 2)), number(gap));
    // A retry of an applied publish gets the original reply, whatever the next offset is.
    assert_eq!(call(&mut broker, at(first, 3)), Reply::Placed(Offset(3)));
    let second = idempotent(commit(4, &[put("k", "2")]), 1);
    assert!(matches!(call(&mut broker, second), Reply::Placed(offset) if offset >= Offset(4)));
    assert_eq!(state(&mut broker, "k").0.as_deref(), Some("2"));
}

#[test]
fn pages_are_bounded_and_cursors_out_of_range_are_reported() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 10);
    assert_eq!(call(&mut broker, commit(10, &[put("k", "v")])), Reply::Placed(Offset(10)));
    let all: Vec<_> = (0..=10).map(|at| (at, at)).collect();
    assert_eq!(read(&mut broker, page(0, None, 0, 0)), (all.clone(), 11));
    assert_eq!(read(&mut broker, page(4, None, 2, 0)), (vec![(4, 4), (5, 5)], 6));
    assert_eq!(read(&mut broker, page(4, None, 0, 17)), (vec![(4, 4), (5, 5)], 6));
    assert_eq!(read(&mut broker, page(4, None, 0, 1)), (vec![(4, 4)], 5), "one at least");
    assert_eq!(read(&mut broker, page(8, Some(10), 0, 0)), (vec![(8, 8), (9, 9)], 10));
    assert_eq!(read(&mut broker, page(11, None, 0, 0)), (Vec::new(), 11), "nothing waits at the end");
    let cursor = |too_old, requested, available| {
        let (requested, available) = (Offset(requested), Offset(available));
        Reply::Cursor { too_old, requested, available }
    };
    assert_eq!(call(&mut broker, page(12, None, 0, 0)), cursor(false, 12, 11));
    let mut broker = broker.restart(Fsync::OnCommit);
    let next = read(&mut broker, page(0, None, 0, 0));
    assert_eq!(next.0, all, "from the files");
    broker.move_start(5);
    broker.run(MS * 20);
    assert_eq!(call(&mut broker, page(4, None, 0, 0)), cursor(true, 4, 5));
}

#[test]
fn a_page_of_many_records_in_one_batch_begins_and_ends_inside() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    let records = Records::from_payloads((0..20_000_u64).map(u64::to_be_bytes));
    broker.send(0, Job::new(JobToken(1), records, None));
    broker.run(MS * 50);
    assert_eq!(broker.settled(), [(1, Some(0))]);
    let mut at = 0;
    while at < 20_000 {
        let (found, next) = read(&mut broker, page(at, None, 0, 0));
        let due: Vec<_> = (at..(at + 8_192).min(20_000)).map(|at| (at, at)).collect();
        assert_eq!((found.len(), next), (due.len(), at + due.len() as u64));
        assert_eq!(found, due);
        at = next;
    }
}

#[test]
fn a_time_is_found_in_any_segment_and_between_any_records() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    let payload = vec![7; 10_000];
    for step in 0..250_u64 {
        broker.unix_ms = 10_000 + 10 * (step / 2);
        broker.turn();
        let records = Records::from_payloads([&payload, &payload]);
        broker.send(0, Job::new(JobToken(step), records, None));
        broker.run(MS * 5);
    }
    assert_eq!(broker.settled().len(), 250);
    for broker in [&mut broker.restart(Fsync::OnCommit)] {
        for (at_ms, due) in
            [(0, 0), (10_000, 0), (10_001, 4), (10_010, 4), (10_500, 200), (11_239, 496), (11_240, 496)]
        {
            assert_eq!(
                call(broker, StreamRequest::TimeOf { at_ms }),
                Reply::TimeOf(Some(Offset(due))),
                "{at_ms}"
            );
        }
        assert_eq!(call(broker, StreamRequest::TimeOf { at_ms: 11_241 }), Reply::TimeOf(None));
        let at = broker.cores[0].stream(SHARD).unwrap().log().expect("a log");
        assert!(broker.cores[0].hosts().logs().expect("logs").log(at).expect("there").sealed().count() > 1);
    }
}

#[test]
fn an_empty_log_has_no_time_and_no_records() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    assert_eq!(call(&mut broker, StreamRequest::TimeOf { at_ms: 0 }), Reply::TimeOf(None));
    assert_eq!(read(&mut broker, page(0, None, 0, 0)), (Vec::new(), 0));
    assert_eq!(state(&mut broker, "k"), (None, None, None));
}

#[test]
fn a_log_that_fails_leaves_commits_unknown_and_the_state_that_was_settled() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    assert_eq!(call(&mut broker, commit(0, &[put("k", "1")])), Reply::Placed(Offset(0)));
    assert_eq!(state(&mut broker, "k"), is("1", 0, 0));
    broker.inject_in("slots/", OpKind::Write, IO_ERROR);
    send(&mut broker, 1, commit(1, &[put("k", "2")]));
    send(&mut broker, 2, publish_if(9, 0));
    broker.run(MS * 30);
    let replies = broker.replies();
    let stopped = || refused(RequestRefused::NotWritten(NotWritten::Stopped { volume: 0 }));
    assert!(
        replies.contains(&(1, refused(RequestRefused::Unknown(UnknownOutcome::LogFailed)))),
        "{replies:?}"
    );
    assert!(
        replies.contains(&(2, stopped())),
        "it was not written, whatever became of the other: {replies:?}"
    );
    assert_eq!(call(&mut broker, commit(2, &[])), stopped());
    assert_eq!(call(&mut broker, publish_if(2, 0)), stopped());
    assert_eq!(state(&mut broker, "k"), is("1", 0, 0));
}

#[test]
fn state_is_refused_where_damage_may_hide_a_newer_value() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    for (number, key) in [(0, "old"), (1, "hit"), (2, "new")] {
        let done = call(&mut broker, commit(number, &[put(key, "v")]));
        assert_eq!(done, Reply::Placed(Offset(number)));
    }
    let mut broker = broker.restart_damaged(Fsync::OnCommit, 1);
    let damaged = || refused(RequestRefused::Damaged { from: Offset(1), next: Offset(2) });
    assert_eq!(state(&mut broker, "new"), is("v", 2, 2), "it was put behind the damage");
    for key in [&b"old"[..], b"hit", b"never"] {
        let what = StreamRequest::State { key: Bytes::copy_from_slice(key) };
        assert_eq!(call(&mut broker, what), damaged(), "{key:?}");
    }
    assert_eq!(read(&mut broker, page(0, None, 0, 0)), (vec![(0, 0)], 1));
    assert_eq!(call(&mut broker, page(1, None, 0, 0)), damaged());
    assert_eq!(read(&mut broker, page(2, None, 0, 0)), (vec![(2, 2)], 3));
    assert_eq!(call(&mut broker, commit(3, &[put("old", "w")])), Reply::Placed(Offset(3)));
    assert_eq!(state(&mut broker, "old"), is("w", 3, 3));
}

/// Returns the replies to a commit in flight, a conditional publish queued behind it, and a read, when the log is taken
/// away.
fn replies_when_the_log_goes(order: impl Fn(ShardKey) -> LogOrder) -> Vec<(u64, Option<Reply>)> {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 3).restart(Fsync::OnCommit);
    assert_eq!(call(&mut broker, commit(3, &[])), Reply::Placed(Offset(3)));
    send(&mut broker, 1, commit(4, &[put("k", "v")]));
    send(&mut broker, 2, publish_if(5, 0));
    send(&mut broker, 3, page(0, None, 0, 0));
    broker.turn();
    let key = broker.log_key(LogRole::Records);
    broker.order(0, order(key));
    broker.run(MS * 50);
    let mut replies: Vec<_> = std::mem::take(&mut broker.outputs)
        .into_iter()
        .map(|output| match output {
            ShardOutput::Replied { token, reply } => (token.0, Some(reply)),
            ShardOutput::RequestReturned { token, request: Request::Stream(_) } => (token.0, None),
            other => panic!("another answer: {other:?}"),
        })
        .collect();
    replies.sort_by_key(|(token, _)| *token);
    replies
}

#[test]
fn requests_are_returned_when_a_shard_moves_and_refused_when_it_is_deleted() {
    let moved = replies_when_the_log_goes(|key| LogOrder::Release { key });
    let unknown = refused(RequestRefused::Unknown(UnknownOutcome::Moved));
    assert_eq!(moved, [(1, Some(unknown)), (2, None), (3, None)]);
    let deleted =
        replies_when_the_log_goes(|key| LogOrder::Delete { key, volume: 0, source: LogSource::New });
    let gone = || Some(refused(RequestRefused::NotWritten(NotWritten::Deleted)));
    assert_eq!(deleted, [(1, gone()), (2, gone()), (3, gone())]);
}

#[test]
fn a_write_that_finds_no_room_waits_and_is_refused_when_it_has_waited_too_long() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 1);
    broker.inject(OpKind::Write, Fault::Stall(Duration::from_secs(20)));
    let value = "v".repeat(1 << 19);
    for token in 0..100 {
        let changes = [put("k", &value)];
        send(&mut broker, token, commit(token, &changes));
    }
    send(&mut broker, 100, publish_if(7, 0));
    broker.run(CoreLimits::default().publish_queue_wait + MS * 200);
    let replies = broker.replies();
    let overloaded =
        replies.iter().filter(|(_, reply)| *reply == refused(RequestRefused::Overloaded)).count();
    assert!(overloaded > 0 && overloaded == replies.len(), "{replies:?}");
    broker.disk.choose_faults(|_| None);
    broker.run(Duration::from_secs(30));
    let placed = broker.replies();
    let all: Vec<u64> = placed.iter().map(|(token, _)| *token).collect();
    assert_eq!(placed.len() + overloaded, 101, "each is answered once");
    assert!(all.is_sorted() && placed.iter().all(|(_, reply)| matches!(reply, Reply::Placed(_))));
}

#[test]
fn state_for_which_there_is_no_memory_is_refused_and_read_again_when_there_is() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 2);
    for number in 0..200 {
        let (key, value) = (format!("k{number}"), [7; 1_000]);
        send(&mut broker, 1, commit(number, &[StateChange::Put { key: key.as_bytes(), value: &value }]));
        broker.run(MS * 2);
    }
    broker.run(MS * 30);
    broker.replies();
    assert_eq!(state(&mut broker, "none"), (None, None, Some(201)));
    let all = Arc::clone(&broker.cores[0].env_mut().limits);
    broker.set_limits(CoreLimits { state_bytes_max: 100_000, ..CoreLimits::default() });
    broker.run(MS * 100);
    let read = || StreamRequest::State { key: Bytes::from_static(b"k1") };
    assert!(matches!(call(&mut broker, read()), Reply::Refused(RequestRefused::Limit(_))));
    broker.cores[0].env_mut().limits = all;
    broker.run(Duration::from_secs(31));
    assert!(matches!(call(&mut broker, read()), Reply::State { value: Some(_), .. }));
}

#[test]
fn small_publishes_of_one_turn_share_a_batch_and_keep_their_own_offsets() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 1);
    (1..=20).for_each(|token| broker.publish(0, token, None));
    broker.run(MS * 20);
    let acked = broker.outputs.drain(..).map(|output| match output {
        ShardOutput::Published { token, base, .. } => (token.0, base.0),
        other => panic!("not stored: {other:?}"),
    });
    assert!(acked.eq((1..=20).map(|token| (token, token))));

    let mut broker = broker.restart(Fsync::OnCommit);
    assert_eq!(read(&mut broker, page(7, Some(9), 10, 1 << 20)), (vec![(7, 7), (8, 8)], 9));
    let image = broker.disk.image();
    let segments = image.files().into_iter().filter(|(path, _)| path.as_str().starts_with("shards/"));
    let bytes: Vec<u8> = segments.flat_map(|(path, _)| image.read(&path).expect("it is listed")).collect();
    assert_eq!(bytes.windows(4).filter(|magic| magic == b"FLXB").count(), 2);
}

#[test]
fn a_subscriber_that_arrives_during_a_write_gets_its_records_live() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 1);
    let records = Records::from_payloads([b"one", b"two"]);
    broker.send(0, Job::new(JobToken(1), records.clone(), None));
    broker.turn();
    broker.submit(0, ShardInput::Subscribe { token: SubToken(1), hold: false, start: Start::Latest });
    broker.submit(0, ShardInput::Pull { reader: Reader::Live, from: Offset(1), bytes_max: 1 << 20 });
    broker.run(MS * 20);
    let live = broker.outputs.iter().find_map(|output| match output {
        ShardOutput::Page { reader: Reader::Live, page } => page.slots.first(),
        _ => None,
    });
    assert_eq!(live.map(|slot| (slot.base, slot.records.bytes())), Some((Offset(1), records.bytes())));
}

#[test]
fn a_busy_core_applies_retention_before_its_interval_ends() {
    let retention = Retention { bytes: Some(100 * MIB), age_ms: None };
    let settings =
        || StoreSettings { retention, retain_every: Duration::from_secs(60), ..settings(Fsync::OnCommit) };
    let (mut broker, _) = TestBroker::over_with(empty_disk(512 * MIB), &settings, 1);
    broker.serve(0, LogSource::New);
    let records = Records::from_payloads([vec![0; 250_000]]);
    let mut retired_after = |batches| {
        for token in 0..batches {
            broker.send(0, Job::new(JobToken(token), records.clone(), None));
            broker.run(5 * MS);
        }
        counts(&mut broker).retired_bytes / MIB
    };
    assert_eq!(retired_after(500), 0);
    assert!((25..35).contains(&retired_after(100)));
}

fn counts(broker: &mut TestBroker) -> felix_logstore::engine::Counts {
    broker.cores[0].hosts_mut().logs().unwrap().engines().next().unwrap().counts()
}

#[test]
fn large_batches_are_merged_only_when_more_wait_than_may_be_in_flight() {
    let settings = || StoreSettings {
        segment_bytes_first: 16 * MIB,
        segment_bytes_max: 16 * MIB,
        ..settings(Fsync::OnCommit)
    };
    let mut broker = TestBroker::with_settings(&settings);
    broker.serve(0, LogSource::New);
    let records = Records::from_payloads([vec![0; 250_000]]);
    let writes = [8, 20].map(|batches| {
        let before = counts(&mut broker).direct;
        (0..batches).for_each(|token| broker.send(0, Job::new(JobToken(token), records.clone(), None)));
        broker.run(50 * MS);
        counts(&mut broker).direct - before
    });
    assert_eq!(writes, [8, 3 + 8]);
}

#[test]
fn joined_publishes_count_once_each_even_if_they_wait_for_room() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    broker.send(
        0,
        Job { publishes: 3, ..Job::new(JobToken(0), Records::from_payloads(["a", "b", "c"]), None) },
    );
    broker.run(20 * MS);
    assert_eq!(broker.settled(), [(0, Some(0))]);
    assert_eq!(broker.cores[0].stream(SHARD).unwrap().appended.requests, 3);
}
