//! Durable cache shards, as another core sees them.

use bytes::Bytes;
use felix_datapath::count::counters::Counter;
use felix_datapath::id::RequestToken;
use felix_datapath::logs::NumberRefusal;
use felix_datapath::projection::cache::Condition;
use felix_datapath::route::Place;
use felix_datapath::shard::mail::Served;
use felix_datapath::shard::request::{
    KeysPage, KeysPlace, KeysRequest, ListedKey, Reply, Request, RequestRefused,
};
use felix_wire::id::{ProducerId, Sequence};

use super::*;

pub(super) const CACHE: ShardId = ShardId { stream: StreamUid(77), shard: ShardIndex(0) };

pub(super) fn cache_route() -> Arc<StreamRoute> {
    let owner = Owner::Here { core: CoreId(0), generation: Generation(1) };
    Arc::new(StreamRoute {
        resource: Resource::Cache,
        uid: CACHE.stream,
        name: StreamName { tenant: "t".into(), namespace: "n".into(), stream: "c".into() },
        incarnation: Incarnation(1),
        mapping: KeyMapping::Modulo,
        growth: None,
        log: Some(Retention::default()),
        owners: vec![owner],
    })
}

/// Makes the first core lead the cache, with recovered or new logs.
pub(super) fn serve(broker: &mut TestBroker, mut found: Vec<LogState>) {
    let route = cache_route();
    for key in route.log_keys(ShardIndex(0)) {
        broker.open_log(0, key, &mut found);
    }
    broker.set_routes(Routes::new(1, [route], [Arc::from("t")]));
}

pub(super) fn open(policy: Fsync) -> TestBroker {
    let mut broker = TestBroker::new(policy);
    serve(&mut broker, Vec::new());
    broker.run(Duration::from_millis(20));
    broker
}

/// The process dies, and another one serves the cache.
pub(super) fn restart(broker: TestBroker, policy: Fsync) -> TestBroker {
    let (mut broker, logs) = broker.kill_and_recover(policy);
    serve(&mut broker, logs);
    broker.run(Duration::from_millis(50));
    broker
}

pub(super) fn send(broker: &mut TestBroker, token: u64, request: Request) {
    let what = ShardInput::Request { token: RequestToken(token), request };
    let to = ToShard { shard: CACHE, generation: Generation(1), what };
    broker.cores[0].set_time(broker.unix_ms);
    broker.cores[0].handle_mail(broker.now, ELSEWHERE, Mail::ToShard(to));
}

/// The replies since the last call, by token.
pub(super) fn take_replies(broker: &mut TestBroker) -> Vec<(u64, Option<Reply>)> {
    let replies = std::mem::take(&mut broker.outputs).into_iter().map(|output| match output {
        ShardOutput::Replied { token, reply } => (token.0, Some(reply)),
        ShardOutput::RequestReturned { token, .. } => (token.0, None),
        other => panic!("another answer: {other:?}"),
    });
    replies.collect()
}

pub(super) fn call(broker: &mut TestBroker, request: Request) -> Reply {
    send(broker, 1, request);
    broker.run(Duration::from_millis(20));
    let replies = take_replies(broker);
    let [(1, Some(reply))] = &replies[..] else { panic!("not one answer: {replies:?}") };
    reply.clone()
}

pub(super) fn key(number: usize) -> Bytes {
    format!("k{number}").into()
}

pub(super) fn put(number: usize, value: &[u8]) -> Request {
    put_with(number, value, None, Condition::Always)
}

pub(super) fn put_with(number: usize, value: &[u8], ttl_ms: Option<u64>, condition: Condition) -> Request {
    Request::CachePut { key: key(number), value: Bytes::copy_from_slice(value), ttl_ms, condition }
}

pub(super) fn add(counter: usize, delta: i64) -> Request {
    Request::CounterAdd { key: key(counter), delta, number: None }
}

pub(super) fn get(number: usize) -> Request {
    Request::CacheGet { key: key(number) }
}

pub(super) fn delete(number: usize) -> Request {
    Request::CacheDelete { key: key(number), condition: Condition::Always }
}

fn value(broker: &mut TestBroker, number: usize) -> Option<Vec<u8>> {
    match call(broker, get(number)) {
        Reply::Value { value, .. } => value.map(|value| value.to_vec()),
        other => panic!("not a value: {other:?}"),
    }
}

#[test]
fn a_put_is_acked_when_its_bytes_are_durable_and_read_only_then() {
    let mut broker = open(Fsync::OnCommit);
    send(&mut broker, 1, put(1, b"one"));
    send(&mut broker, 2, get(1));
    for _ in 0..10 {
        broker.turn();
    }
    let nothing = Reply::Value { value: None, version: None };
    assert_eq!(take_replies(&mut broker), [(2, Some(nothing))], "the disk has not answered");
    broker.run(Duration::from_millis(20));
    assert_eq!(take_replies(&mut broker), [(1, Some(Reply::Written))]);
    let one = Reply::Value { value: Some(Bytes::from_static(b"one")), version: Some(Offset(0)) };
    assert_eq!(call(&mut broker, get(1)), one);
}

fn page(broker: &mut TestBroker, counters: bool, prefix: &'static str, from: Option<KeysPlace>) -> KeysPage {
    match call(broker, Request::Keys(Box::new(KeysRequest { counters, prefix: prefix.into(), from }))) {
        Reply::Keys(page) => page,
        other => panic!("not keys: {other:?}"),
    }
}

/// Returns all keys, sorted, and the number of pages. `between` runs after each page.
fn listed(
    broker: &mut TestBroker,
    (counters, prefix): (bool, &'static str),
    mut between: impl FnMut(&mut TestBroker),
) -> (Vec<(String, ListedKey)>, usize) {
    let (mut keys, mut pages, mut from) = (Vec::new(), 0, None);
    loop {
        let page = page(broker, counters, prefix, from);
        let text = |key: Box<[u8]>| String::from_utf8(key.into()).unwrap();
        keys.extend(page.keys.into_iter().map(|(key, listed)| (text(key), listed)));
        pages += 1;
        from = page.next;
        if from.is_none() {
            keys.sort_by(|(a, _), (b, _)| a.cmp(b));
            return (keys, pages);
        }
        between(broker);
    }
}

#[test]
fn keys_and_counters_are_listed_page_by_page_and_those_that_stay_once() {
    const KEYS: usize = 2_500;
    let mut broker = open(Fsync::OnCommit);
    for number in 0..KEYS {
        send(&mut broker, 1, put(number, b"v"));
        send(&mut broker, 1, add(number, -(number as i64)));
    }
    let (brief, value) = (Bytes::from_static(b"brief"), Bytes::from_static(b"v"));
    let condition = Condition::Always;
    send(&mut broker, 1, Request::CachePut { key: brief, value, ttl_ms: Some(5), condition });
    broker.run(Duration::from_millis(200));
    assert_eq!(take_replies(&mut broker).len(), 2 * KEYS + 1);
    let (keys, pages) = listed(&mut broker, (false, "brief"), |_| ());
    assert_eq!((keys.len(), pages), (1, 1), "what is not told fills no page");
    broker.unix_ms += 5;
    let mut round = 0;
    let (keys, pages) = listed(&mut broker, (false, ""), |broker| {
        // Change values, delete one key and add another.
        round += 1;
        call(broker, put(round, b"another"));
        call(broker, delete(KEYS - round));
        call(broker, put(KEYS + round, b"new"));
    });
    assert_eq!(pages, 3);
    let names: Vec<&str> = keys.iter().map(|(key, _)| key.as_str()).collect();
    assert!(names.windows(2).all(|two| two[0] != two[1]), "no key comes twice");
    let stays = (0..KEYS - 2).filter(|number| !names.contains(&format!("k{number}").as_str())).count();
    assert_eq!((stays, names.contains(&"brief")), (0, false));
    let (counters, pages) = listed(&mut broker, (true, "k24"), |_| ());
    assert_eq!((counters.len(), pages), (111, 1), "k24, k240 to k249 and k2400 to k2499");
    assert_eq!(counters[1], ("k240".to_owned(), ListedKey::Sum(-240)));
    let next = page(&mut broker, false, "", None).next;
    assert!(next.is_some());
    let mut broker = restart(broker, Fsync::OnCommit);
    broker.run(Duration::from_millis(200));
    broker.unix_ms += 10;
    let (keys, _) = listed(&mut broker, (false, ""), |_| ());
    assert_eq!(keys.len(), KEYS);
    let moved = call(
        &mut broker,
        Request::Keys(Box::new(KeysRequest { counters: false, prefix: Bytes::new(), from: next })),
    );
    assert!(matches!(moved, Reply::Refused(RequestRefused::Invalid(_))), "{moved:?}");
}

#[test]
fn values_counters_and_versions_are_there_after_a_kill() {
    for policy in [Fsync::OnCommit, Fsync::Periodic, Fsync::None] {
        let mut broker = open(policy);
        for number in 0..300 {
            send(&mut broker, 1, put(number % 100, format!("v{number}").as_bytes()));
            send(&mut broker, 2, add(number % 3, number as i64));
            broker.run(Duration::from_millis(1));
        }
        broker.run(Duration::from_millis(20));
        assert_eq!(take_replies(&mut broker).len(), 600);
        assert_eq!(
            call(&mut broker, delete(7)),
            Reply::Value { value: Some(Bytes::from_static(b"v207")), version: None }
        );
        let mut broker = restart(broker, policy);
        for number in 0..100 {
            let wanted = (number != 7).then(|| format!("v{}", 200 + number).into_bytes());
            assert_eq!(value(&mut broker, number), wanted);
        }
        for counter in 0..3 {
            let sum = (0..300).filter(|number| number % 3 == counter).sum::<usize>() as i64;
            assert_eq!(call(&mut broker, Request::CounterGet { key: key(counter) }), Reply::Sum(Some(sum)));
        }
        assert_eq!(call(&mut broker, Request::CounterGet { key: key(9) }), Reply::Sum(None));
        // A version outlives the process, and so do conditions on it.
        let Reply::Value { version: Some(version), .. } = call(&mut broker, get(8)) else { panic!() };
        let at = |condition| put_with(8, b"new", None, condition);
        let unmet = Reply::Condition { applied: false, version: Some(version) };
        assert_eq!(call(&mut broker, at(Condition::Absent)), unmet);
        assert_eq!(call(&mut broker, at(Condition::Version(Offset(version.0 + 1)))), unmet);
        let Reply::Condition { applied: true, version: Some(newer) } =
            call(&mut broker, at(Condition::Version(version)))
        else {
            panic!("the version is the right one")
        };
        assert!(newer > version);
    }
}

#[test]
fn requests_are_returned_until_the_logs_are_loaded() {
    let mut broker = open(Fsync::OnCommit);
    for number in 0..50 {
        send(&mut broker, 1, put(number, &[7; 2_000]));
    }
    broker.run(Duration::from_millis(50));
    assert_eq!(take_replies(&mut broker).len(), 50);
    let (mut broker, logs) = broker.kill_and_recover(Fsync::OnCommit);
    serve(&mut broker, logs);
    broker.turn_once();
    send(&mut broker, 5, get(1));
    send(&mut broker, 6, put(1, b"x"));
    broker.turn_once();
    assert_eq!(take_replies(&mut broker), [(5, None), (6, None)], "they changed nothing");
    broker.run(Duration::from_millis(50));
    assert_eq!(value(&mut broker, 1), Some(vec![7; 2_000]));
}

/// The next `count` reads of segments fail.
fn fail_reads(broker: &mut TestBroker, count: u32) -> std::rc::Rc<std::cell::Cell<u32>> {
    let left = std::rc::Rc::new(std::cell::Cell::new(count));
    let failures_left = std::rc::Rc::clone(&left);
    broker.disk.choose_faults(move |op| {
        let segment = op.path.is_some_and(|path| path.as_str().contains("shards/"));
        let fails = segment && op.kind == OpKind::Read && failures_left.get() > 0;
        fails.then(|| failures_left.set(failures_left.get() - 1)).map(|()| IO_ERROR)
    });
    left
}

#[test]
fn logs_that_cannot_be_read_when_a_cache_is_opened_are_read_again_after_a_pause() {
    let unread = |broker: &TestBroker| broker.cores[0].count(Counter::ShardsUnread);
    for fails in [1, 2, 5] {
        let mut broker = open(Fsync::OnCommit);
        assert_eq!(call(&mut broker, put(1, b"one")), Reply::Written);
        assert_eq!(call(&mut broker, add(1, 7)), Reply::Sum(Some(7)));
        let (mut broker, logs) = broker.kill_and_recover(Fsync::OnCommit);
        let left = fail_reads(&mut broker, fails);
        serve(&mut broker, logs);
        broker.run(Duration::from_millis(100));
        assert_eq!((left.get(), unread(&broker)), (fails.saturating_sub(2), 1), "one read of each log");
        send(&mut broker, 3, get(1));
        broker.run(Duration::from_millis(20));
        assert_eq!(take_replies(&mut broker), [(3, None)], "it is to be asked again");
        broker.run(Duration::from_secs(2));
        assert_eq!((left.get(), unread(&broker)), (0, 0));
        assert_eq!(value(&mut broker, 1), Some(b"one".to_vec()));
        assert_eq!(call(&mut broker, Request::CounterGet { key: key(1) }), Reply::Sum(Some(7)));
    }
}

#[test]
fn loading_logs_from_an_unreadable_disk_backs_off() {
    let mut broker = open(Fsync::OnCommit);
    assert_eq!(call(&mut broker, put(1, b"one")), Reply::Written);
    let (mut broker, logs) = broker.kill_and_recover(Fsync::OnCommit);
    let left = fail_reads(&mut broker, u32::MAX);
    serve(&mut broker, logs);
    let tries = |broker: &mut TestBroker, time| {
        let before = left.get();
        broker.run(time);
        before - left.get()
    };
    assert_eq!(tries(&mut broker, Duration::from_millis(200)), 1);
    assert!((3..8).contains(&tries(&mut broker, Duration::from_secs(10))));
    tries(&mut broker, Duration::from_secs(60));
    assert!((9..=10).contains(&tries(&mut broker, Duration::from_secs(100))), "every 10 s");
}

#[test]
fn values_that_are_only_in_the_log_are_read_from_there() {
    let mut broker = open(Fsync::OnCommit);
    let big = |number: usize| vec![number as u8; 40_000];
    for number in 0..60 {
        assert_eq!(call(&mut broker, put(number, &big(number))), Reply::Written);
    }
    broker.cores[0].hosts_mut().cache_mut(CACHE).expect("it is served").set_memory(100_000);
    for number in (0..60).rev() {
        assert_eq!(value(&mut broker, number), Some(big(number)), "{number}");
    }
    for number in 0..60 {
        send(&mut broker, number as u64, delete(number));
    }
    broker.run(Duration::from_millis(100));
    let mut removed = take_replies(&mut broker);
    removed.sort_by_key(|(token, _)| *token);
    for (number, (_, reply)) in removed.iter().enumerate() {
        let wanted = Reply::Value { value: Some(big(number).into()), version: None };
        assert_eq!(reply.as_ref(), Some(&wanted));
    }
    assert_eq!((removed.len(), value(&mut broker, 3)), (60, None));
}

#[test]
fn what_expires_stays_away_after_a_restart_and_bad_requests_say_why() {
    let mut broker = open(Fsync::OnCommit);
    let put_with_ttl = |ttl_ms| put_with(1, b"v", Some(ttl_ms), Condition::Always);
    assert_eq!(call(&mut broker, put_with_ttl(0)), Reply::Written);
    assert_eq!(value(&mut broker, 1), None, "it was over at once");
    let Reply::Refused(RequestRefused::Invalid(why)) = call(&mut broker, put_with_ttl(u64::MAX)) else {
        panic!()
    };
    assert!(why.contains("is too long"), "{why}");
    assert_eq!(call(&mut broker, put_with_ttl(1_000_000)), Reply::Written);
    assert_eq!(value(&mut broker, 1), Some(b"v".to_vec()));
    let add = |delta| add(1, delta);
    assert_eq!(call(&mut broker, add(i64::MAX)), Reply::Sum(Some(i64::MAX)));
    let Reply::Refused(RequestRefused::Invalid(why)) = call(&mut broker, add(1)) else { panic!() };
    assert!(why.contains("64 bits"), "{why}");
    assert_eq!(call(&mut broker, add(i64::MIN)), Reply::Sum(Some(-1)));
    let huge = vec![0; felix_datapath::projection::cache::VALUE_BYTES_MAX + 1];
    assert!(matches!(call(&mut broker, put(2, &huge)), Reply::Refused(RequestRefused::Limit(_))));
    let mut broker = restart(broker, Fsync::OnCommit);
    assert_eq!(value(&mut broker, 1), Some(b"v".to_vec()));
}

/// A request of another core comes before the first turn after a long sleep.
#[test]
fn a_ttl_starts_when_its_put_arrives_even_on_an_idle_core() {
    let mut broker = open(Fsync::OnCommit);
    broker.turn();
    broker.unix_ms += 60_000;
    let value = Bytes::from_static(b"one");
    send(&mut broker, 1, put_with(1, &value, Some(10_000), Condition::Always));
    broker.run(Duration::from_millis(20));
    assert_eq!(take_replies(&mut broker), [(1, Some(Reply::Written))]);
    broker.unix_ms += 9_000;
    let there = Reply::Value { value: Some(value), version: Some(Offset(0)) };
    assert_eq!(call(&mut broker, get(1)), there);
    broker.unix_ms += 2_000;
    assert_eq!(call(&mut broker, get(1)), Reply::Value { value: None, version: None });
}

#[test]
fn a_failed_write_leaves_the_outcome_unknown_and_reads_go_on() {
    let mut broker = open(Fsync::OnCommit);
    assert_eq!(call(&mut broker, put(1, b"one")), Reply::Written);
    let add = |delta| add(1, delta);
    assert_eq!(call(&mut broker, add(1)), Reply::Sum(Some(1)));
    broker.inject_in("slots/", OpKind::Write, IO_ERROR);
    let unknown = Reply::Refused(RequestRefused::Unknown(UnknownOutcome::LogFailed));
    send(&mut broker, 1, put(1, b"two"));
    send(&mut broker, 2, add(5));
    broker.run(Duration::from_millis(20));
    assert_eq!(take_replies(&mut broker), [(1, Some(unknown.clone())), (2, Some(unknown.clone()))]);
    let stopped = Reply::Refused(RequestRefused::NotWritten(NotWritten::Stopped { volume: 0 }));
    assert_eq!(call(&mut broker, put(1, b"three")), stopped);
    assert_eq!(value(&mut broker, 1), Some(b"one".to_vec()), "what was answered stays readable");
    assert_eq!(call(&mut broker, add(i64::MAX)), unknown, "a refusal that hangs on what is not known");
    broker.disk.choose_faults(|_| None);
    let mut broker = restart(broker, Fsync::OnCommit);
    let found = value(&mut broker, 1).expect("it is there");
    assert!(found == b"one" || found == b"two", "{found:?}");
    assert_eq!(call(&mut broker, put(1, b"four")), Reply::Written);
}

#[test]
fn a_stalled_disk_is_reported_and_writes_without_room_are_refused_in_time() {
    let mut broker = open(Fsync::OnCommit);
    assert_eq!(call(&mut broker, put(0, b"x")), Reply::Written);
    broker.inject(OpKind::Write, Fault::Stall(Duration::from_secs(200)));
    // More than the limit on writes in flight.
    for number in 0..400 {
        send(&mut broker, number, put(number as usize, &[1; 200_000]));
    }
    broker.run(Duration::from_secs(1));
    let refused_at_once = take_replies(&mut broker).len();
    broker.run(Duration::from_secs(3));
    let waited = take_replies(&mut broker);
    let overloaded = Some(Reply::Refused(RequestRefused::Overloaded));
    assert!(!waited.is_empty() && waited.iter().all(|(_, reply)| *reply == overloaded), "{}", waited.len());
    let claimed = 400 - waited.len() - refused_at_once;
    assert!(claimed > 0);
    broker.run(Duration::from_secs(60));
    let late = take_replies(&mut broker);
    let unknown = Some(Reply::Refused(RequestRefused::Unknown(UnknownOutcome::Unconfirmed)));
    assert!(late.iter().all(|(_, reply)| *reply == unknown), "{late:?}");
    assert_eq!(late.len(), claimed);
    broker.disk.choose_faults(|_| None);
    broker.run(Duration::from_secs(300));
    assert_eq!(take_replies(&mut broker), [], "each was answered once");
    assert!(broker.cores[0].hosts().caches().next().unwrap().is_idle());
}

#[test]
fn a_deleted_cache_takes_its_logs_along_and_answers_what_it_owes() {
    let mut broker = open(Fsync::OnCommit);
    assert_eq!(call(&mut broker, put(1, b"one")), Reply::Written);
    send(&mut broker, 9, put(2, b"two"));
    let routes = Arc::new(Routes::new(2, [], [Arc::from("t")]));
    broker.cores[0].handle_admin(broker.now, ToCore::Routes(routes));
    for key in cache_route().log_keys(ShardIndex(0)) {
        broker.order(0, LogOrder::Delete { key, volume: 0, source: LogSource::New });
    }
    broker.run(Duration::from_millis(50));
    let gone = Reply::Refused(RequestRefused::NotWritten(NotWritten::Deleted));
    assert_eq!(take_replies(&mut broker), [(9, Some(gone))]);
    let deleted =
        broker.admin_events.iter().filter(|event| matches!(event, FromCore::LogDeleted { .. })).count();
    assert_eq!(deleted, 2);
    send(&mut broker, 10, get(1));
    broker.run(Duration::from_millis(10));
    assert_eq!(take_replies(&mut broker), [(10, None)]);
}

fn idempotent_add(producer: u64, sequence: u64, delta: i64) -> Request {
    let number = Some((ProducerId(producer), Sequence(sequence)));
    Request::CounterAdd { key: key(1), delta, number }
}

#[test]
fn a_repeated_idempotent_add_counts_once_even_after_a_kill() {
    let mut broker = open(Fsync::OnCommit);
    // The duplicate arrives while the original is in flight. Both are answered once the original is durable.
    send(&mut broker, 1, idempotent_add(7, 0, 5));
    send(&mut broker, 2, idempotent_add(7, 0, 5));
    broker.turn_once();
    assert_eq!(take_replies(&mut broker), [], "nothing is durable yet");
    broker.run(Duration::from_millis(20));
    let five = || Some(Reply::Sum(Some(5)));
    assert_eq!(take_replies(&mut broker), [(1, five()), (2, five())]);
    assert_eq!(call(&mut broker, idempotent_add(7, 1, 10)), Reply::Sum(Some(15)));
    let refused = |why| Reply::Refused(RequestRefused::NotWritten(NotWritten::Number(why)));
    assert_eq!(
        call(&mut broker, idempotent_add(7, 5, 1)),
        refused(NumberRefusal::Gap { expected: Sequence(2) })
    );
    assert_eq!(call(&mut broker, idempotent_add(7, 0, 6)), refused(NumberRefusal::Reused));
    assert_eq!(call(&mut broker, idempotent_add(9, 3, 1)), refused(NumberRefusal::Unknown));
    let mut broker = restart(broker, Fsync::OnCommit);
    assert_eq!(call(&mut broker, idempotent_add(7, 0, 5)), Reply::Sum(Some(5)), "as the first time");
    assert_eq!(call(&mut broker, idempotent_add(7, 2, -5)), Reply::Sum(Some(10)));
    // Results that were evicted from memory are read from the log, as long as it has them.
    broker.keeps_logs();
    for first in (0..17_000).step_by(1_000) {
        (first..first + 1_000)
            .for_each(|sequence| send(&mut broker, sequence, idempotent_add(8, sequence, 1)));
        broker.run(Duration::from_millis(50));
        assert_eq!(take_replies(&mut broker).len(), 1_000);
    }
    assert_eq!(call(&mut broker, idempotent_add(7, 1, 10)), Reply::Sum(Some(15)));
    assert_eq!(call(&mut broker, idempotent_add(8, 0, 1)), refused(NumberRefusal::Expired));
    assert_eq!(call(&mut broker, Request::CounterGet { key: key(1) }), Reply::Sum(Some(17_010)));
}

/// The disk completes the last writes, but the routes start a new generation of the shard before the core has processed
/// the completions.
#[test]
fn a_shard_that_begins_while_the_last_writes_settle_reads_all_of_its_logs() {
    let mut broker = open(Fsync::OnCommit);
    let add = |delta| add(1, delta);
    assert_eq!(call(&mut broker, add(5)), Reply::Sum(Some(5)));
    assert_eq!(call(&mut broker, put(1, b"one")), Reply::Written);
    send(&mut broker, 1, add(2));
    send(&mut broker, 2, put(2, b"two"));
    broker.turn();
    broker.now += Duration::from_millis(5);
    broker.disk.advance_to(broker.now);
    while let Some(done) = broker.disk.poll_done() {
        let (core, token) = broker.submitted.remove(&done.token).expect("somebody asked");
        broker.cores[core].complete_disk(broker.now, Done { token, result: done.result });
    }
    let mut route = StreamRoute::clone(&cache_route());
    route.owners = vec![Owner::Here { core: CoreId(0), generation: Generation(2) }];
    broker.set_routes(Routes::new(2, [Arc::new(route)], [Arc::from("t")]));
    broker.run(Duration::from_millis(50));
    broker.outputs.clear();
    for (token, request) in [(3, get(1)), (4, get(2)), (5, add(1))] {
        let what = ShardInput::Request { token: RequestToken(token), request };
        let to = ToShard { shard: CACHE, generation: Generation(2), what };
        broker.cores[0].handle_mail(broker.now, ELSEWHERE, Mail::ToShard(to));
        broker.run(Duration::from_millis(20));
    }
    let value = |at, value: &'static [u8]| Reply::Value {
        value: Some(Bytes::from_static(value)),
        version: Some(Offset(at)),
    };
    let replies = take_replies(&mut broker);
    let due = [(3, value(0, b"one")), (4, value(1, b"two")), (5, Reply::Sum(Some(8)))];
    assert_eq!(replies, due.map(|(token, reply)| (token, Some(reply))));
}

#[test]
fn keys_in_logs_take_no_more_memory_than_there_is_for_them_and_those_there_are_go_on() {
    let mut broker = open(Fsync::None);
    let limits = CoreLimits { keys_bytes_max: 100_000, ..CoreLimits::default() };
    broker.set_limits(limits);
    let add = |number| add(number, 1);
    let mut taken = 0;
    while call(&mut broker, add(taken)) == Reply::Sum(Some(1))
        && call(&mut broker, put(taken, b"v")) == Reply::Written
    {
        taken += 1;
        assert!(taken < 2_000, "100 KB hold fewer keys");
    }
    assert!(taken > 200, "{taken} keys fill 100 KB");
    let limit = |reply: Reply| matches!(reply, Reply::Refused(RequestRefused::Limit(_)));
    assert!(limit(call(&mut broker, put(taken, b"v"))) && limit(call(&mut broker, add(taken + 1))));
    assert_eq!(call(&mut broker, put(3, b"new")), Reply::Written);
    assert_eq!(call(&mut broker, add(3)), Reply::Sum(Some(2)));
    // The logs are loaded in full, regardless of the memory limit. Deleting keys then frees room.
    let mut broker = restart(broker, Fsync::None);
    broker.set_limits(CoreLimits { keys_bytes_max: 100_000, ..CoreLimits::default() });
    broker.run(Duration::from_millis(100));
    assert_eq!(value(&mut broker, 3), Some(b"new".to_vec()));
    assert!(limit(call(&mut broker, put(taken, b"v"))));
    for number in 0..50 {
        call(&mut broker, delete(number));
    }
    broker.run(Duration::from_millis(100));
    assert_eq!(call(&mut broker, put(taken, b"v")), Reply::Written);
}

#[test]
fn immediate_and_queued_gets_are_admitted_alike() {
    use felix_wire::client::{KeyRequest, KeyWhat};

    let served = |broker: &mut TestBroker| {
        let place = felix_datapath::fixtures::cores::granted(Place {
            routed_by: felix_datapath::growth::ANY_COUNT,
            shard: CACHE,
            core: CoreId(0),
            generation: Generation(1),
        });
        let (request_id, what) = (None, KeyWhat::Get);
        let request =
            KeyRequest { tenant: "t", namespace: "n", cache: "c", key: "k2", request_id, value: &[], what };
        let now = broker.cores[0]
            .with_hosts(|hosts, env| matches!(hosts.key_now(&place, &request, None, env), Served::Now(_)));
        send(broker, 1, get(2));
        broker.turn();
        [now, take_replies(broker)[0].1.is_some()]
    };
    let mut broker = open(Fsync::OnCommit);
    call(&mut broker, put(1, b"one"));
    let (mut broker, logs) = broker.kill_and_recover(Fsync::OnCommit);
    assert_eq!(served(&mut broker), [false; 2], "before it is assigned");
    serve(&mut broker, logs);
    assert_eq!(served(&mut broker), [false; 2], "while it replays");
    broker.run(Duration::from_millis(50));
    assert_eq!(served(&mut broker), [true; 2]);

    let owners = vec![Owner::Here { core: CoreId(0), generation: Generation(2) }];
    let route = Arc::new(StreamRoute { owners, ..(*cache_route()).clone() });
    broker.cores[0].handle_admin(broker.now, ToCore::Routes(Arc::new(Routes::new(2, [route], []))));
    broker.run(Duration::from_millis(50));
    assert_eq!(served(&mut broker), [false; 2], "at an old generation");
}

#[test]
fn a_cache_opens_after_the_creation_of_both_its_logs_failed() {
    let mut broker = TestBroker::new(Fsync::OnCommit);
    broker.inject(OpKind::MakeDir, IO_ERROR);
    serve(&mut broker, Vec::new());
    broker.run(Duration::from_millis(20));
    broker.disk.choose_faults(|_| None);
    broker.run(Duration::from_millis(500));
    assert_eq!(call(&mut broker, put(1, b"one")), Reply::Written);
}
