//! Watches on a durable cache shard, as another core sees them.

use bytes::Bytes;
use felix_datapath::projection::cache::interest::Interest;
use felix_datapath::projection::cache::watch::{Started, WatchFrom, WatchRefused};
use felix_datapath::shard::cache::watch::{QUEUE_LIMITS, WatchEnd, WatchNo, WatchReply, WatchRequest};
use felix_datapath::shard::mail::Ending;

use super::caches::{CACHE, call, delete, open, put, restart, send, serve};
use super::*;

const ALL: &[u8] = b"";

/// An event's offset, key and value length. An event without a value is a delete.
type Shown = (u64, String, Option<usize>);

fn to_watch(broker: &mut TestBroker, token: u64, request: WatchRequest) {
    let what = ShardInput::Watch { token: SubToken(token), request };
    let to = ToShard { shard: CACHE, generation: Generation(1), what };
    broker.cores[0].handle_mail(broker.now, ELSEWHERE, Mail::ToShard(to));
}

fn begin(broker: &mut TestBroker, token: u64, prefix: &[u8], from: WatchFrom) {
    to_watch(broker, token, WatchRequest::Begin { interest: Interest::Prefix(prefix.into()), from });
}

fn pull(broker: &mut TestBroker, token: u64) {
    to_watch(broker, token, WatchRequest::Pull { bytes_max: 64 << 10 });
}

/// The watch replies since the last call. Replies to other requests are dropped.
fn take_replies(broker: &mut TestBroker) -> Vec<(u64, WatchReply)> {
    let replies = std::mem::take(&mut broker.outputs).into_iter().filter_map(|output| match output {
        ShardOutput::Watch { token, reply } => Some((token.0, reply)),
        _ => None,
    });
    replies.collect()
}

/// Takes a watch's start reply, which must be the only pending reply.
fn started(broker: &mut TestBroker, token: u64) -> Started {
    let mut replies = take_replies(broker);
    let Some((of, WatchReply::Started(started))) = replies.pop() else {
        panic!("it did not begin: {replies:?}")
    };
    assert!(of == token && replies.is_empty(), "{replies:?}");
    started
}

/// Starts a watch and returns its start reply.
fn watch(broker: &mut TestBroker, token: u64, prefix: &[u8], from: WatchFrom) -> Started {
    begin(broker, token, prefix, from);
    broker.run(Duration::from_millis(5));
    started(broker, token)
}

/// Pulls until the watch is quiet for a while. Returns the events, and how the watch ended if it did.
fn events(broker: &mut TestBroker, token: u64) -> (Vec<Shown>, Option<WatchEnd>) {
    let (mut found, mut end) = (Vec::new(), None);
    pull(broker, token);
    loop {
        broker.run(Duration::from_millis(10));
        let replies = take_replies(broker);
        if replies.is_empty() {
            return (found, end);
        }
        for (of, what) in replies {
            assert_eq!(of, token);
            match what {
                WatchReply::Events(events) => {
                    assert!(!events.is_empty() && end.is_none());
                    let show = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
                    let shown =
                        events.iter().map(|e| (e.at.0, show(&e.key), e.value.as_ref().map(Bytes::len)));
                    found.extend(shown);
                    pull(broker, token);
                }
                WatchReply::Ended(why) => end = Some(why),
                other => panic!("{other:?}"),
            }
        }
    }
}

fn offsets(broker: &mut TestBroker, token: u64) -> Vec<u64> {
    events_of(broker, token).into_iter().map(|(at, ..)| at).collect()
}

/// Writes to `keys` keys in turn, and waits for all replies.
fn fill(broker: &mut TestBroker, count: usize, keys: usize, value: &[u8]) {
    let mut replied = 0;
    for number in 0..count {
        send(broker, 9, put(number % keys, value));
        while replied + 200 < number || (number + 1 == count && replied < count) {
            broker.run(Duration::from_millis(1));
            replied += std::mem::take(&mut broker.outputs).len();
        }
    }
}

fn held(broker: &TestBroker) -> (usize, usize) {
    broker.cores[0].hosts().caches().next().unwrap().watches()
}

#[test]
fn a_watch_receives_only_settled_changes() {
    let mut broker = open(Fsync::OnCommit);
    send(&mut broker, 1, put(1, b"before"));
    begin(&mut broker, 1, b"k1", WatchFrom::Now);
    broker.turn();
    let began = started(&mut broker, 1);
    assert_eq!(began, Started { resume: Offset(0), resnapshot: false, values: 0, counted: false });
    pull(&mut broker, 1);
    broker.turn();
    assert!(take_replies(&mut broker).is_empty(), "the disk has not answered: it is claimed and no more");
    broker.run(Duration::from_millis(20));
    let replies = take_replies(&mut broker);
    let [(1, WatchReply::Events(events))] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!(
        (events.len(), events[0].at, events[0].value.as_deref()),
        (1, Offset(0), Some(&b"before"[..]))
    );
    call(&mut broker, put(2, b"another key"));
    call(&mut broker, put(11, b"one that begins so"));
    call(&mut broker, delete(1));
    let expected = [(2, "k11".to_owned(), Some(18)), (3, "k1".to_owned(), None)];
    assert_eq!(events_of(&mut broker, 1), expected);
    to_watch(&mut broker, 1, WatchRequest::End);
    call(&mut broker, put(1, b"x"));
    assert!(events_of(&mut broker, 1).is_empty());
    assert_eq!(held(&broker), (0, 0));
}

fn events_of(broker: &mut TestBroker, token: u64) -> Vec<Shown> {
    let (events, end) = events(broker, token);
    assert_eq!(end, None);
    events
}

#[test]
fn a_watch_from_an_offset_reads_the_log_and_joins_what_comes_also_after_a_kill() {
    let mut broker = open(Fsync::OnCommit);
    fill(&mut broker, 3_000, 70, &[1; 700]);
    let mut broker = restart(broker, Fsync::OnCommit);
    let began = watch(&mut broker, 1, ALL, WatchFrom::Offset(Offset(37)));
    assert_eq!((began.resume, began.resnapshot, began.values), (Offset(37), false, 0));
    // Changes that arrive meanwhile come after the records read from the log.
    let mut found = Vec::new();
    pull(&mut broker, 1);
    for number in 0..400 {
        send(&mut broker, 9, put(number % 70, &[2; 700]));
        broker.run(Duration::from_millis(1));
        for (_, what) in take_replies(&mut broker) {
            let WatchReply::Events(events) = what else { panic!("{what:?}") };
            found.extend(events.iter().map(|event| event.at.0));
            pull(&mut broker, 1);
        }
    }
    found.extend(offsets(&mut broker, 1));
    assert_eq!(found, (37..3_400).collect::<Vec<u64>>());
    begin(&mut broker, 2, ALL, WatchFrom::Offset(Offset(3_401)));
    broker.run(Duration::from_millis(5));
    let replies = take_replies(&mut broker);
    let tail = WatchNo::Refused(WatchRefused::InFuture { tail: Offset(3_400) });
    assert!(matches!(&replies[..], [(2, WatchReply::Refused(no))] if *no == tail), "{replies:?}");
    assert_eq!(watch(&mut broker, 3, ALL, WatchFrom::Offset(Offset(3_400))).resume, Offset(3_400));
}

#[test]
fn one_that_does_not_read_is_sent_nothing_holds_no_more_than_its_bound_and_misses_nothing() {
    let mut broker = open(Fsync::OnCommit);
    broker.keeps_logs();
    watch(&mut broker, 1, ALL, WatchFrom::Now);
    watch(&mut broker, 2, ALL, WatchFrom::Now);
    pull(&mut broker, 1);
    let (mut quick, mut slow) = (Vec::new(), 0);
    for number in 0..5_000 {
        send(&mut broker, 9, put(number % 10, &[3; 1_000]));
        if number % 10 == 0 {
            broker.run(Duration::from_millis(1));
            for (token, what) in take_replies(&mut broker) {
                let WatchReply::Events(events) = what else { panic!("{what:?}") };
                assert_eq!(token, 1, "the other one has not asked");
                quick.extend(events.iter().map(|event| event.at.0));
                pull(&mut broker, 1);
            }
            slow = slow.max(held(&broker).1);
        }
    }
    quick.extend(offsets(&mut broker, 1));
    assert_eq!(quick, (0..5_000).collect::<Vec<u64>>(), "one that reads does not wait for the other");
    assert!(slow <= 2 * QUEUE_LIMITS.bytes_max + 10_000, "{slow} bytes");
    assert_eq!(offsets(&mut broker, 2), (0..5_000).collect::<Vec<u64>>());
    to_watch(&mut broker, 2, WatchRequest::End);
    to_watch(&mut broker, 1, WatchRequest::End);
    assert_eq!(held(&broker), (0, 0));
}

#[test]
fn current_values_come_first_also_those_that_are_only_in_the_log() {
    let mut broker = open(Fsync::OnCommit);
    fill(&mut broker, 20_000, 10_000, &[4; 60]);
    call(&mut broker, delete(5));
    broker.cores[0].hosts_mut().cache_mut(CACHE).expect("it is served").set_memory(64 << 10);
    call(&mut broker, put(6, b"last"));
    begin(&mut broker, 1, ALL, WatchFrom::Retained);
    broker.turn_once();
    // This put is either in the table already or will be reported as a change.
    send(&mut broker, 9, put(7, b"meanwhile"));
    broker.run(Duration::from_millis(20));
    let began = started(&mut broker, 1);
    assert_eq!(
        (began.resume, began.resnapshot, began.values, began.counted),
        (Offset(20_002), false, 9_999, true)
    );
    let mut values = events_of(&mut broker, 1);
    let changes = values.split_off(9_999);
    assert_eq!(changes, [(20_002, "k7".to_owned(), Some(9))]);
    let mut keys: Vec<&str> = values.iter().map(|(_, key, _)| key.as_str()).collect();
    keys.sort_unstable();
    keys.dedup();
    assert!(keys.len() == 9_999 && !keys.contains(&"k5"), "each key once");
    assert!(values.contains(&(20_001, "k6".to_owned(), Some(4))));
    assert!(values.contains(&(10_007, "k7".to_owned(), Some(60))), "the value before the change");
}

#[test]
fn watches_learn_how_their_shard_ends() {
    for (order, why) in [(true, Ending::Deleted), (false, Ending::Moved)] {
        let mut broker = open(Fsync::OnCommit);
        watch(&mut broker, 1, ALL, WatchFrom::Now);
        begin(&mut broker, 2, ALL, WatchFrom::Now);
        if order {
            let routes = Arc::new(Routes::new(2, [], [Arc::from("t")]));
            broker.cores[0].handle_admin(broker.now, ToCore::Routes(routes));
        } else {
            let owner = Owner::Here { core: CoreId(1), generation: Generation(2) };
            let route = StreamRoute { owners: vec![owner], ..(*caches::cache_route()).clone() };
            let routes = Arc::new(Routes::new(2, [Arc::new(route)], [Arc::from("t")]));
            broker.cores[0].handle_admin(broker.now, ToCore::Routes(routes));
        }
        broker.turn();
        let mut replies: Vec<_> =
            take_replies(&mut broker).into_iter().map(|(token, what)| (token, format!("{what:?}"))).collect();
        replies.retain(|(_, what)| !what.starts_with("Started"));
        replies.sort();
        let ended = format!("{:?}", WatchReply::Ended(WatchEnd::Shard(why)));
        assert_eq!(replies, [(1, ended.clone()), (2, ended)]);
        begin(&mut broker, 3, ALL, WatchFrom::Now);
        broker.turn();
        let replies = take_replies(&mut broker);
        assert!(matches!(&replies[..], [(3, WatchReply::Back(WatchRequest::Begin { .. }))]), "{replies:?}");
    }
}

#[test]
fn a_failed_log_sends_no_unsettled_change_and_history_stays_readable() {
    let mut broker = open(Fsync::OnCommit);
    call(&mut broker, put(1, b"one"));
    watch(&mut broker, 1, ALL, WatchFrom::Now);
    pull(&mut broker, 1);
    broker.inject_in("slots/", OpKind::Write, IO_ERROR);
    send(&mut broker, 9, put(1, b"two"));
    broker.run(Duration::from_millis(20));
    assert!(take_replies(&mut broker).is_empty());
    watch(&mut broker, 2, ALL, WatchFrom::Offset(Offset(0)));
    assert_eq!(events_of(&mut broker, 2), [(0, "k1".to_owned(), Some(3))]);
    // Whether the second write survived is known only after the restart. If it did, a resumed watch sees it.
    broker.disk.choose_faults(|_| None);
    let mut broker = restart(broker, Fsync::OnCommit);
    let resumed = watch(&mut broker, 1, ALL, WatchFrom::Offset(Offset(1)));
    assert_eq!(resumed.resume, Offset(1));
    let at = call(&mut broker, put(1, b"three"));
    let seen = events_of(&mut broker, 1);
    assert_eq!(seen.last().map(|(_, _, len)| *len), Some(Some(5)), "{at:?} {seen:?}");
}

#[test]
fn a_page_that_cannot_be_read_ends_the_watch_that_wanted_it_and_no_other() {
    let mut broker = open(Fsync::OnCommit);
    fill(&mut broker, 2_000, 70, &[5; 700]);
    let mut broker = restart(broker, Fsync::OnCommit);
    watch(&mut broker, 1, ALL, WatchFrom::Now);
    broker.inject(OpKind::Read, IO_ERROR);
    watch(&mut broker, 2, ALL, WatchFrom::Offset(Offset(3)));
    let (found, end) = events(&mut broker, 2);
    assert!(found.is_empty(), "{found:?}");
    assert_eq!(end, Some(WatchEnd::Lost(PageLoss::Unreadable)));
    call(&mut broker, put(1, b"new"));
    assert_eq!(events_of(&mut broker, 1), [(2_000, "k1".to_owned(), Some(3))]);
    assert_eq!(held(&broker).0, 1);
}

/// The milliseconds that a get takes for a value that is only in the log.
fn time_of_get(broker: &mut TestBroker, number: usize) -> usize {
    send(broker, 5, caches::get(number));
    let is_it = |output: &ShardOutput| matches!(output, ShardOutput::Replied { token, .. } if token.0 == 5);
    let replied = (0..5_000).find(|_| {
        broker.run(Duration::from_millis(1));
        broker.outputs.drain(..).any(|output| is_it(&output))
    });
    replied.expect("it is answered in time")
}

#[test]
fn many_that_read_the_log_at_once_do_not_keep_a_get_waiting() {
    let mut broker = open(Fsync::OnCommit);
    fill(&mut broker, 3_000, 70, &[6; 700]);
    let mut broker = restart(broker, Fsync::OnCommit);
    broker.cores[0].hosts_mut().cache_mut(CACHE).expect("it is served").set_memory(64 << 10);
    call(&mut broker, put(71, &[6; 60_000]));
    broker.inject(OpKind::Read, Fault::Stall(Duration::from_millis(10)));
    let alone = time_of_get(&mut broker, 3);
    for token in 100..300 {
        begin(&mut broker, token, ALL, WatchFrom::Offset(Offset(0)));
    }
    broker.turn();
    let beside = time_of_get(&mut broker, 4);
    assert!(
        alone > 0 && beside < 4 * alone,
        "it waits for a few of their pages: {beside} ms, alone {alone} ms"
    );
    for token in 100..300 {
        to_watch(&mut broker, token, WatchRequest::End);
    }
    broker.run(Duration::from_millis(200));
    assert_eq!(held(&broker), (0, 0));
    assert!(broker.cores[0].hosts().caches().next().unwrap().is_idle());
}

#[test]
fn a_shard_that_is_being_read_gives_watches_back_and_a_broken_one_says_why() {
    let mut broker = open(Fsync::OnCommit);
    for number in 0..50 {
        send(&mut broker, 9, put(number, &[7; 2_000]));
    }
    broker.run(Duration::from_millis(50));
    let (mut broker, logs) = broker.kill_and_recover(Fsync::OnCommit);
    serve(&mut broker, logs);
    broker.turn_once();
    begin(&mut broker, 1, ALL, WatchFrom::Retained);
    broker.turn_once();
    let replies = take_replies(&mut broker);
    let [(1, WatchReply::Back(WatchRequest::Begin { from: WatchFrom::Retained, .. }))] = &replies[..] else {
        panic!("{replies:?}")
    };
    broker.run(Duration::from_millis(50));
    assert_eq!(watch(&mut broker, 1, ALL, WatchFrom::Retained).values, 50);
}

#[test]
fn an_overtaken_watch_is_notified_and_one_below_the_start_gets_current_values() {
    let mut broker = open(Fsync::OnCommit);
    fill(&mut broker, 6_000, 70, &[8; 700]);
    watch(&mut broker, 1, ALL, WatchFrom::Offset(Offset(10)));
    broker.run(Duration::from_millis(20));
    let core = &mut broker.cores[0];
    let at = core.hosts().caches().next().unwrap().logs().next().expect("it has logs");
    let engine = core.hosts_mut().logs_mut().and_then(|logs| logs.engine(at)).expect("it is open");
    engine.move_start(at.log, Offset(5_000));
    broker.run(Duration::from_millis(50));
    let start = broker.cores[0].hosts().logs().and_then(|logs| logs.log(at)).expect("it is open").start();
    let (found, end) = events(&mut broker, 1);
    let Some(WatchEnd::Lagged { resume_from }) = end else { panic!("{end:?}") };
    assert!(resume_from < start && start <= Offset(5_000), "{resume_from} {start}");
    let offsets: Vec<u64> = found.iter().map(|(at, ..)| *at).collect();
    assert_eq!(offsets, (10..resume_from.0).collect::<Vec<u64>>(), "no gap before where another one goes on");
    let mut broker = restart(broker, Fsync::OnCommit);
    let again = watch(&mut broker, 1, ALL, WatchFrom::Offset(resume_from));
    assert_eq!((again.resume, again.resnapshot, again.values), (Offset(6_000), true, 70));
    assert_eq!(offsets_of(&mut broker), (5_930..6_000).collect::<Vec<u64>>());
}

#[test]
fn compaction_keeps_a_position_that_only_skipped_offsets_follow() {
    let mut broker = open(Fsync::Periodic);
    fill(&mut broker, 50, 5, b"seen");
    // Two power losses leave a segment with nothing but a skip.
    for boot in [2, 3] {
        broker.run(Duration::from_secs(1));
        broker.disk.crash(&mut SimRng::new(1));
        let logs;
        (broker, logs) = TestBroker::over(broker.disk, Fsync::Periodic, boot);
        serve(&mut broker, logs);
    }
    broker.run(Duration::from_secs(1));
    let offsets = |broker: &TestBroker| {
        let hosts = broker.cores[0].hosts();
        let at = hosts.caches().next().unwrap().logs().next().expect("it has logs");
        hosts.logs().and_then(|logs| logs.log(at)).map(|log| log.start()..log.claimed_end()).unwrap()
    };
    let next_record = offsets(&broker).end;
    assert!(next_record > Offset(100_000), "{next_record}");
    for _ in 0..10_000 {
        let start = offsets(&broker).start;
        if start > next_record {
            return;
        }
        assert!(start <= Offset(50), "the start moved to {start}, but no record from 50 on was removed");
        fill(&mut broker, 1, 1, &[8; 4_000]);
    }
    panic!("the log was never compacted");
}

/// The offsets that watch 1 receives, sorted.
fn offsets_of(broker: &mut TestBroker) -> Vec<u64> {
    let mut found = offsets(broker, 1);
    found.sort_unstable();
    found
}

#[test]
fn large_values_that_nobody_reads_do_not_take_more_than_all_watches_may_hold() {
    let mut broker = open(Fsync::OnCommit);
    fill(&mut broker, 3, 3, &vec![9; 1 << 20]);
    let mut broker = restart(broker, Fsync::OnCommit);
    let limits = CoreLimits { subscriber_queues_bytes_max: 64 << 20, ..CoreLimits::default() };
    broker.set_limits(limits);
    watch(&mut broker, 900, ALL, WatchFrom::Now);
    broker.run(Duration::from_millis(100));
    for token in 0..200 {
        begin(&mut broker, token, ALL, WatchFrom::Offset(Offset(0)));
    }
    let mut most = 0;
    for _ in 0..400 {
        broker.run(Duration::from_millis(10));
        most = most.max(held(&broker).1);
    }
    // Twice a quarter of the budget, plus the pages that were in flight.
    assert!(most > 16 << 20 && most < 48 << 20, "{most}");
    broker.outputs.clear();
    let (found, end) = events(&mut broker, 7);
    let resume = found.len() as u64;
    assert!(end.is_none() || end == Some(WatchEnd::Lagged { resume_from: Offset(resume) }), "{end:?}");
    let again = watch(&mut broker, 999, ALL, WatchFrom::Offset(Offset(resume)));
    assert_eq!(again.resume, Offset(resume));
}
