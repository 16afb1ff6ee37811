//! Compaction of cache, counter and group logs under writes, kills and power losses.

use felix_datapath::count::counters::Counter;
use felix_datapath::projection::cache::Condition;
use felix_datapath::projection::group::Seek;
use felix_datapath::shard::request::{GroupWhat, Reply, Request, RequestRefused};

use super::caches::{call, delete, get, key, put, put_with, send, serve, take_replies};
use super::*;

const KEYS: usize = 100;
const KIB: u64 = 1 << 10;

/// Every write sent to a cache, in log order, and how many were acked.
#[derive(Default)]
struct History {
    /// The key and the number in its value, or `None` for a delete.
    writes: Vec<(usize, Option<usize>)>,
    adds: Vec<usize>,
    acked: [usize; 2],
    /// How many writes had been acked at each time, for logs that reply before they sync.
    marks: VecDeque<(Tick, [usize; 2])>,
}

fn value_of(number: usize) -> Vec<u8> {
    let mut value = vec![b'.'; 700];
    value[..8].copy_from_slice(&(number as u64).to_le_bytes());
    value
}

impl History {
    fn write(&mut self, broker: &mut TestBroker, rng: &mut SimRng) {
        let number = self.writes.len();
        let of = rng.below(KEYS as u64) as usize;
        // Deleting a missing key is answered at once and is not logged.
        let there =
            self.writes.iter().rev().find(|(key, _)| *key == of).is_some_and(|(_, put)| put.is_some());
        let deletes = there && rng.below(10) == 0;
        let request = if deletes { delete(of) } else { put(of, &value_of(number)) };
        send(broker, 2 * number as u64, request);
        self.writes.push((of, (!deletes).then_some(number)));
        let add = self.adds.len();
        let counter = rng.below(KEYS as u64) as usize;
        send(broker, 2 * add as u64 + 1, caches::add(counter, 1));
        self.adds.push(counter);
    }

    /// Acks come in the order of the log.
    fn count_acks(&mut self, broker: &mut TestBroker) {
        for (token, reply) in take_replies(broker) {
            let of = (token % 2) as usize;
            let fine = matches!(reply, Some(Reply::Written | Reply::Value { .. } | Reply::Sum(Some(_))));
            assert!(fine, "{token}: {reply:?}");
            assert_eq!((token / 2) as usize, self.acked[of], "in order");
            self.acked[of] += 1;
        }
        self.marks.push_back((broker.now, self.acked));
    }

    /// How many writes must survive a power loss.
    fn durable(&self, policy: Fsync, now: Tick) -> [usize; 2] {
        let old = |(at, _): &&(Tick, [usize; 2])| *at + Duration::from_secs(1) < now;
        match policy {
            Fsync::OnCommit => self.acked,
            Fsync::Periodic => self.marks.iter().rev().find(old).map_or([0; 2], |(_, acked)| *acked),
            Fsync::None => [0; 2],
        }
    }

    /// Checks that the values and sums match one point in the history, no earlier than `least`. Forgets the later
    /// writes.
    fn check(&mut self, broker: &mut TestBroker, least: [usize; 2]) {
        let mut found = (vec![None; KEYS], vec![0; KEYS]);
        for number in 0..KEYS {
            send(broker, 2 * number as u64, get(number));
            send(broker, 2 * number as u64 + 1, Request::CounterGet { key: key(number) });
        }
        broker.run(Duration::from_millis(200));
        let replies = take_replies(broker);
        assert_eq!(replies.len(), 2 * KEYS);
        for (token, reply) in replies {
            let number = (token / 2) as usize;
            match reply {
                Some(Reply::Value { value, .. }) => {
                    found.0[number] = value.map(|value| {
                        let number = u64::from_le_bytes(value[..8].try_into().expect("8 bytes")) as usize;
                        assert_eq!(value, value_of(number));
                        number
                    });
                }
                Some(Reply::Sum(sum)) => found.1[number] = sum.unwrap_or(0),
                other => panic!("{other:?}"),
            }
        }
        let mut state = vec![None; KEYS];
        let moments = (0..=self.writes.len()).filter(|end| {
            if let Some((of, number)) = end.checked_sub(1).map(|last| self.writes[last]) {
                state[of] = number;
            }
            *end >= least[0] && state == found.0
        });
        let writes = moments.last().unwrap_or_else(|| panic!("no moment after {} has these", least[0]));
        let mut sums = vec![0; KEYS];
        let moments = (0..=self.adds.len()).filter(|end| {
            if let Some(last) = end.checked_sub(1) {
                sums[self.adds[last]] += 1;
            }
            *end >= least[1] && sums == found.1
        });
        let adds = moments.last().unwrap_or_else(|| panic!("no moment after {} has these sums", least[1]));
        self.writes.truncate(writes);
        self.adds.truncate(adds);
        (self.acked, self.marks) = ([writes, adds], VecDeque::new());
    }
}

/// The file bytes of the first core's logs, and the logs' start offsets.
pub(super) fn disk_use(broker: &TestBroker) -> (u64, [u64; 2]) {
    let logs = broker.cores[0].hosts().logs().expect("there is a disk");
    let bytes = logs.engines().map(|engine| engine.disk_use().1).sum();
    let starts = broker.cores[0]
        .hosts()
        .caches()
        .next()
        .unwrap()
        .logs()
        .map(|at| logs.log(at).expect("open").start().0);
    (bytes, starts.collect::<Vec<_>>().try_into().expect("two logs"))
}

/// Kills the process or cuts the power, then restarts as boot number `boot`.
fn after_end(broker: TestBroker, policy: Fsync, (power, boot): (bool, u8)) -> TestBroker {
    let TestBroker { mut disk, .. } = broker;
    if power {
        disk.crash(&mut SimRng::new(disk.counts().completed));
    } else {
        disk.kill();
    }
    let (mut broker, logs) = TestBroker::over(disk, policy, boot);
    serve(&mut broker, logs);
    broker.run(Duration::from_millis(50));
    broker
}

#[test]
fn what_was_settled_is_there_after_an_end_at_any_moment_of_compaction_and_nothing_else() {
    let mut trimmed = 0;
    for (seed, policy) in (0..9).zip([Fsync::OnCommit, Fsync::Periodic, Fsync::None].into_iter().cycle()) {
        println!("seed {seed} {policy:?}");
        let mut rng = SimRng::new(seed);
        let mut broker = caches::open(policy);
        let (mut history, mut boot) = (History::default(), 1);
        for _ in 0..6 {
            let end = broker.now + Duration::from_millis(800 + rng.below(1_500));
            while broker.now < end {
                (0..rng.below(40)).for_each(|_| history.write(&mut broker, &mut rng));
                broker.run(Duration::from_micros(1 + rng.below(12_000)));
                history.count_acks(&mut broker);
            }
            trimmed += disk_use(&broker).1.iter().filter(|start| **start > 0).count();
            let power = rng.below(2) == 0;
            let least = if power { history.durable(policy, broker.now) } else { history.acked };
            boot += u8::from(power);
            broker = after_end(broker, policy, (power, boot));
            history.check(&mut broker, least);
        }
    }
    assert!(trimmed > 45, "logs began behind their first record {trimmed} times");
}

#[test]
fn a_log_that_is_rewritten_for_long_stays_short_in_every_policy() {
    for policy in [Fsync::OnCommit, Fsync::Periodic, Fsync::None] {
        let mut rng = SimRng::new(5);
        let mut broker = caches::open(policy);
        let mut history = History::default();
        let mut most = 0;
        for _ in 0..3_000 {
            (0..10).for_each(|_| history.write(&mut broker, &mut rng));
            broker.run(Duration::from_millis(5));
            history.count_acks(&mut broker);
            most = most.max(disk_use(&broker).0);
        }
        assert_eq!(history.acked, [30_000; 2]);
        // 24 MB of values and 3 MB of adds were written; about 70 KB are live.
        assert!(most < 7 * MIB, "{most} bytes of files at most");
        broker.run(Duration::from_secs(3));
        let (bytes, starts) = disk_use(&broker);
        assert!(bytes < 5 * MIB && starts.iter().all(|start| *start > 10_000), "{bytes} from {starts:?}");
        let counted = |counter| broker.cores[0].count(counter);
        assert!(counted(Counter::LogCompactedSegments) > 10);
        let copied = counted(Counter::LogCompactedBytes);
        assert!((20 * KIB..8 * MIB).contains(&copied), "{copied} bytes copied");
        assert_eq!(counted(Counter::LogsCompacting), 0, "it comes to rest");
        history.check(&mut broker, [30_000; 2]);
        let mut broker = after_end(broker, policy, (false, 1));
        history.check(&mut broker, [30_000; 2]);
    }
}

/// A single core on a disk of `bytes`.
fn small_disk(bytes: u64) -> TestBroker {
    let (mut broker, _) = TestBroker::over(empty_disk(bytes), Fsync::OnCommit, 1);
    serve(&mut broker, Vec::new());
    broker.run(Duration::from_millis(20));
    broker
}

#[test]
fn compaction_frees_a_full_volume_and_writes_resume() {
    let mut broker = small_disk(64 * MIB);
    let full = |reply: &Option<Reply>| {
        matches!(reply, Some(Reply::Refused(RequestRefused::NotWritten(NotWritten::NoSpace { volume: 0 }))))
    };
    // Every segment holds live data, so none can be removed until some of it is rewritten.
    let big = |number: usize| vec![number as u8; 100 << 10];
    let (mut number, mut live) = (0, Vec::new());
    let refused = loop {
        let of = if number % 4 == 0 { 1_000 + number } else { number % 4 };
        send(&mut broker, number as u64, put(of, &big(number)));
        if number % 4 == 0 {
            live.push(number);
        }
        broker.run(Duration::from_micros(700));
        number += 1;
        let replies = take_replies(&mut broker);
        if replies.iter().any(|(_, reply)| full(reply)) {
            break number;
        }
        assert!(number < 2_000 && broker.now < Tick::ZERO + Duration::from_secs(60));
    };
    assert!(refused > 200, "{refused}");
    broker.run(Duration::from_secs(10));
    take_replies(&mut broker);
    assert_eq!(call(&mut broker, put(1, b"again")), Reply::Written, "there is space");
    let mut broker = after_end(broker, Fsync::OnCommit, (true, 2));
    // The newest writes may have been refused.
    for number in live.iter().take(live.len() - 4) {
        let Reply::Value { value, .. } = call(&mut broker, get(1_000 + number)) else { panic!() };
        assert_eq!(value.map(|value| value.to_vec()), Some(big(*number)), "{number}");
    }
}

#[test]
fn what_expired_or_was_deleted_does_not_come_back_when_its_log_is_compacted() {
    let mut broker = small_disk(256 * MIB);
    for number in 0..300 {
        let ttl = (number % 3 == 0).then_some(1_000);
        send(&mut broker, number as u64, put_with(number, &value_of(number), ttl, Condition::Always));
    }
    broker.run(Duration::from_millis(50));
    for number in (1..300).step_by(3) {
        send(&mut broker, number as u64, delete(number));
    }
    broker.run(Duration::from_millis(50));
    assert_eq!(take_replies(&mut broker).len(), 400);
    broker.unix_ms += 2_000;
    for round in 0..40 {
        for number in 1_000..1_100 {
            send(&mut broker, number as u64, put(number, &value_of(round)));
        }
        broker.run(Duration::from_millis(50));
    }
    broker.run(Duration::from_secs(2));
    assert_eq!(take_replies(&mut broker).len(), 4_000);
    assert!(disk_use(&broker).1[0] > 1_000, "all of the first records are gone");
    let mut broker = after_end(broker, Fsync::OnCommit, (false, 1));
    // The clock was set back meanwhile.
    broker.unix_ms = 1_000;
    for number in 0..300 {
        let Reply::Value { value, .. } = call(&mut broker, get(number)) else { panic!() };
        assert_eq!(value.is_some(), number % 3 == 2, "{number}");
    }
}

#[test]
fn damage_that_compaction_meets_stops_it_and_nothing_goes() {
    let mut broker = small_disk(256 * MIB);
    for round in 0..8 {
        for number in 0..100 {
            send(&mut broker, number as u64, put(number, &value_of(round)));
        }
        broker.run(Duration::from_millis(20));
    }
    broker.inject_in("shards/", OpKind::Read, IO_ERROR);
    for round in 8..40 {
        for number in 0..100 {
            send(&mut broker, number as u64, put(number, &value_of(round)));
        }
        broker.run(Duration::from_millis(20));
    }
    broker.run(Duration::from_secs(2));
    assert_eq!(disk_use(&broker).1[0], 0, "what cannot be read may be all there is");
    assert_eq!(take_replies(&mut broker).len(), 4_000, "writes go on");
    broker.disk.choose_faults(|_| None);
    let mut broker = after_end(broker, Fsync::OnCommit, (false, 1));
    broker.run(Duration::from_secs(2));
    assert!(disk_use(&broker).1[0] > 0, "the next start tries again");
    for number in 0..100 {
        let Reply::Value { value, .. } = call(&mut broker, get(number)) else { panic!() };
        assert_eq!(value.map(|value| value.to_vec()), Some(value_of(39)));
    }
}

#[test]
fn a_log_of_groups_stays_short_and_what_was_acked_does_not_come_again() {
    const RECORDS: u64 = 1_000;
    for policy in [Fsync::OnCommit, Fsync::Periodic, Fsync::None] {
        let mut rng = SimRng::new(8);
        let mut broker = groups::broker(policy, RECORDS);
        let mut trimmed = 0;
        for round in 0..40 {
            let moved = groups::call(&mut broker, GroupWhat::Seek { to: Seek::Earliest, if_new: false });
            assert!(matches!(moved, Reply::Position { .. }), "{moved:?}");
            let mut handed = groups::polled(&mut broker, RECORDS as u32);
            assert_eq!(handed.len() as u64, RECORDS);
            let mut acked = Vec::new();
            while handed.len() > 100 {
                for _ in 0..50 {
                    let (offset, ..) = handed.swap_remove(rng.below(handed.len() as u64) as usize);
                    groups::send(&mut broker, offset, GroupWhat::Ack { offset: Offset(offset), count: 1 });
                }
                broker.run(Duration::from_millis(5));
                for (offset, reply) in broker.replies() {
                    assert_eq!(reply, Reply::Written);
                    acked.push(offset);
                }
            }
            trimmed += usize::from(groups_log(&broker).1 > 0);
            if round % 5 == 4 {
                broker = groups::restart(broker, policy);
                let again = groups::polled(&mut broker, RECORDS as u32);
                assert!(again.iter().all(|(offset, ..)| !acked.contains(offset)), "one comes again");
                assert!(again.len() >= handed.len(), "{} of {}", again.len(), handed.len());
            }
        }
        assert!(trimmed > 10, "{trimmed}");
        broker.run(Duration::from_secs(3));
        let (bytes, start) = groups_log(&broker);
        // 36,000 acks took 4 MB.
        assert!(bytes < 2 * MIB && start > 20_000, "{bytes} from {start}");
    }
}

/// The file bytes of the groups log, and its start offset.
fn groups_log(broker: &TestBroker) -> (u64, u64) {
    let logs = broker.cores[0].hosts().logs().expect("there is a disk");
    let at = broker.cores[0].hosts().groups().next().expect("they were asked for").log();
    let log = logs.log(at).expect("it is open");
    (log.disk_bytes(), log.start().0)
}
