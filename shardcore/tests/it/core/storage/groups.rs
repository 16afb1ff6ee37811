//! Consumer groups of a durable shard, as another core sees them.

use std::sync::atomic::{AtomicUsize, Ordering};

use felix_control::{Grants, Permission};
use felix_datapath::access::Principal;
use felix_datapath::count::counters::Counter;
use felix_datapath::id::RequestToken;
use felix_datapath::projection::group::{
    ConnectionId, Fence, GRACE_MAX, GroupInfo, GroupRefused, Nack, Report, Seek,
};
use felix_datapath::shard::request::{GroupRequest, GroupWhat, Reply, Request, RequestRefused};
use felix_wire::client::group::claims::{ClaimAction, ClaimOutcome, ClaimReport, ClaimUpdate};
use felix_wire::compression::{Codec, Compressed};
use felix_wire::id::{HolderId, LeaseId};
use felix_wire::limits::GROUP_LIST_MAX;

use super::*;

/// A core that leads the shard, with `records` records that each contain their offset.
pub(super) fn broker(policy: Fsync, records: u64) -> TestBroker {
    let mut broker = TestBroker::new(policy);
    grant(&mut broker, &mut Vec::new());
    broker.serve(0, LogSource::New);
    for token in 0..records {
        broker.publish(0, token, None);
    }
    broker.run(MS * 30);
    assert_eq!(broker.settled().len() as u64, records);
    broker
}

/// Allows the core to open the groups log.
pub(super) fn grant(broker: &mut TestBroker, found: &mut Vec<LogState>) {
    broker.open_log(0, broker.log_key(LogRole::Groups), found);
}

pub(super) fn restart(broker: TestBroker, policy: Fsync) -> TestBroker {
    let (mut next, mut logs) = broker.kill_and_recover(policy);
    grant(&mut next, &mut logs);
    let log = logs.into_iter().find(|log| log.end.0 > 0).expect("the log of the records");
    next.serve(0, LogSource::Recovered(Box::new(log)));
    next
}

pub(super) fn request(group: &str, lease: Option<LeaseId>, what: GroupWhat) -> Request {
    Request::Group(Box::new(GroupRequest { group: group.into(), lease, fence: Fence::default(), what }))
}

pub(super) fn send(broker: &mut TestBroker, token: u64, what: GroupWhat) {
    broker.request(token, request("g", None, what));
}

pub(super) fn poll(most: u32, wait: Duration) -> GroupWhat {
    poll_from(1, most, wait)
}

pub(super) fn poll_from(connection: u64, most: u32, wait: Duration) -> GroupWhat {
    GroupWhat::Poll {
        connection: ConnectionId(connection),
        holder: None,
        max_records: most,
        record_bytes_max: usize::MAX,
        wait,
        visibility: Duration::ZERO,
        member: None,
        reclaim: false,
    }
}

pub(super) fn call(broker: &mut TestBroker, what: GroupWhat) -> Reply {
    broker.call(request("g", None, what))
}

/// The offset, content and delivery attempt of each record.
pub(super) fn records(reply: &Reply) -> Vec<(u64, u64, u32)> {
    let Reply::Polled(records) = reply else { panic!("not records: {reply:?}") };
    records.iter().map(|r| (r.handed.offset.0, number(&r.payload), r.handed.attempts)).collect()
}

pub(super) fn polled(broker: &mut TestBroker, most: u32) -> Vec<(u64, u64, u32)> {
    records(&call(broker, poll(most, Duration::ZERO)))
}

pub(super) fn ack(broker: &mut TestBroker, offset: u64) {
    assert_eq!(call(broker, GroupWhat::Ack { offset: Offset(offset), count: 1 }), Reply::Written, "{offset}");
}

#[test]
fn records_are_handed_out_from_the_log_and_what_was_acked_does_not_come_again_after_a_kill() {
    for policy in [Fsync::OnCommit, Fsync::Periodic, Fsync::None] {
        let mut broker = broker(policy, 50);
        let first: Vec<_> = (0..20).map(|at| (at, at, 1)).collect();
        assert_eq!(polled(&mut broker, 20), first);
        for offset in [0, 1, 2, 5] {
            ack(&mut broker, offset);
        }
        let Reply::Group(info) = call(&mut broker, GroupWhat::Describe) else { panic!() };
        assert_eq!((info.committed, info.tail, info.in_flight), (Some(Offset(3)), Offset(50), 16));
        let mut broker = restart(broker, policy);
        let again: Vec<_> = [3, 4, 6, 7].into_iter().map(|at| (at, at, 1)).collect();
        assert_eq!(polled(&mut broker, 4), again, "claims were lost, acks were not");
        let stale = Reply::Refused(RequestRefused::Group(GroupRefused::StaleClaim));
        assert_eq!(call(&mut broker, GroupWhat::Ack { offset: Offset(30), count: 1 }), stale);
        let never = Reply::Refused(RequestRefused::Group(GroupRefused::NeverHandedOut));
        assert_eq!(call(&mut broker, GroupWhat::Ack { offset: Offset(50_000), count: 1 }), never);
    }
}

#[test]
fn single_polls_read_and_decompress_a_batch_only_a_few_times_however_large_it_is() {
    const COUNT: u64 = 24;
    // Each is the bytes of a batch and the part (1/n) that does not compress. The last is kept in two pieces.
    for (bytes, part) in [(420_000, 1), (630_000, 1), (1_200_000, 1), (1_260_000, 2), (6_000_000, 8)] {
        let (mut broker, mut rng) = (broker(Fsync::OnCommit, 0), SimRng::new(bytes));
        for batch in 0..3 {
            let mut records = Records::from_payloads((batch * COUNT..).take(COUNT as usize).map(|offset| {
                let noise = (0..bytes / COUNT / part / 8).flat_map(|_| rng.below(u64::MAX).to_le_bytes());
                let mut payload = Vec::from_iter(offset.to_be_bytes().into_iter().chain(noise));
                payload.resize((bytes / COUNT) as usize, 0);
                payload
            }));
            if let Some(compressed) = Compressed::new(Codec::Lz4, records.bytes()) {
                records = records.with_compressed(compressed);
            }
            assert_eq!(records.compressed().is_some(), part > 1);
            broker.send(0, Job::new(JobToken(batch), records, None));
            broker.run(MS * 100);
            assert_eq!(broker.settled().len(), 1);
        }
        let mut broker = restart(broker, Fsync::OnCommit);
        let before = broker.cores[0].count(Counter::LogReadBytes);
        (0..3 * COUNT).for_each(|offset| assert_eq!(polled(&mut broker, 1), [(offset, offset, 1)]));
        broker.run(MS * 2_000);
        // A batch is decompressed at most twice for each time that it is read. A read may pass over the batch before it.
        let (read, stored) = (broker.cores[0].count(Counter::LogReadBytes) - before, 3 * bytes / part);
        assert!((stored..5 * stored).contains(&read), "{read} bytes read for batches of {bytes} bytes");
    }
}

#[test]
fn polls_at_once_share_what_was_read_ahead_and_each_record_is_handed_out_once() {
    let mut broker = broker(Fsync::OnCommit, 0);
    // One at a time, so that each record has its own batch.
    (0..600).for_each(|token| assert_eq!(broker.stored(token, None), token));
    let mut broker = restart(broker, Fsync::OnCommit);
    assert_eq!(polled(&mut broker, 1), [(0, 0, 1)]);
    let reads = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&reads);
    broker.disk.choose_faults(move |disk_op| {
        counted.fetch_add(usize::from(disk_op.kind == OpKind::Read), Ordering::Relaxed);
        None
    });
    // Records that were read for the first poll are eventually evicted.
    broker.run(MS * 5_000);
    (0..8).for_each(|token| send(&mut broker, token, poll(40, Duration::ZERO)));
    broker.run(MS * 100);
    let mut got: Vec<_> = broker.replies().iter().flat_map(|(_, reply)| records(reply)).collect();
    got.sort_unstable();
    assert!(got.iter().copied().eq((1..321).map(|at| (at, at, 1))), "{got:?}");
    assert_eq!(reads.load(Ordering::Relaxed), 2, "one for these, and one ahead of those that come");
    for offset in [300, 5, 17] {
        let nack = GroupWhat::Nack(Nack { offset: Offset(offset), attempts: 1, ..Nack::default() });
        assert_eq!(call(&mut broker, nack), Reply::Written);
    }
    let wanted = [(5, 5, 2), (17, 17, 2), (300, 300, 2), (321, 321, 1), (322, 322, 1)];
    assert_eq!(polled(&mut broker, 5), wanted);
}

#[test]
fn a_log_of_groups_that_cannot_be_read_is_read_again_after_a_pause() {
    let mut broker = broker(Fsync::OnCommit, 3);
    assert_eq!(polled(&mut broker, 2).len(), 2);
    ack(&mut broker, 0);
    let (mut next, mut logs) = broker.kill_and_recover(Fsync::OnCommit);
    grant(&mut next, &mut logs);
    let log = logs.into_iter().find(|log| log.end.0 > 0).expect("the log of the records");
    let mut fails = 2;
    next.disk.choose_faults(move |disk_op| {
        let hit = fails > 0 && disk_op.kind == OpKind::Read;
        fails -= u32::from(hit);
        hit.then_some(IO_ERROR)
    });
    next.serve(0, LogSource::Recovered(Box::new(log)));
    send(&mut next, 1, GroupWhat::Describe);
    next.run(MS * 100);
    assert!(matches!(next.outputs[..], [ShardOutput::RequestReturned { .. }]), "{:?}", next.outputs);
    next.outputs.clear();
    next.run(MS * 2_000);
    let again: Vec<_> = [1, 2].into_iter().map(|at| (at, at, 1)).collect();
    assert_eq!(polled(&mut next, 4), again, "the ack is not forgotten");
}

#[test]
fn an_ack_is_answered_when_it_is_durable_and_not_before() {
    let mut broker = broker(Fsync::OnCommit, 3);
    assert_eq!(polled(&mut broker, 3).len(), 3);
    send(&mut broker, 7, GroupWhat::Ack { offset: Offset(0), count: 1 });
    for _ in 0..10 {
        broker.turn();
    }
    assert_eq!(broker.replies(), [], "the disk has not answered");
    broker.run(MS * 30);
    assert_eq!(broker.replies(), [(7, Reply::Written)]);
}

#[test]
fn a_waiting_poll_is_woken_by_a_record_or_answered_empty_at_its_time_or_when_nobody_waits() {
    let mut broker = broker(Fsync::OnCommit, 1);
    assert_eq!(polled(&mut broker, 9), [(0, 0, 1)]);
    send(&mut broker, 5, poll(9, MS * 5_000));
    broker.run(MS * 1_000);
    assert_eq!(broker.replies(), []);
    broker.publish(0, 1, None);
    broker.run(MS * 30);
    let woken = broker.replies();
    assert_eq!((woken[0].0, records(&woken[0].1)), (5, vec![(1, 1, 1)]));
    send(&mut broker, 6, poll(9, MS * 500));
    broker.run(MS * 490);
    assert_eq!(broker.replies(), []);
    broker.run(MS * 40);
    assert_eq!(broker.replies(), [(6, Reply::Polled(Vec::new()))]);
    send(&mut broker, 7, poll(9, MS * 20_000));
    broker.run(MS * 10);
    broker.submit(0, ShardInput::Cancel { token: RequestToken(7) });
    broker.run(MS * 10);
    assert_eq!(broker.replies(), [(7, Reply::Polled(Vec::new()))]);
    broker.publish(0, 2, None);
    broker.run(MS * 30);
    assert_eq!(broker.replies(), [], "it takes no record along");
    assert_eq!(polled(&mut broker, 9), [(2, 2, 1)]);
    assert!(broker.cores[0].hosts().groups().next().unwrap().is_idle());
}

#[test]
fn claims_lapse_attempts_run_out_and_dead_letters_are_listed_after_a_kill() {
    let mut broker = broker(Fsync::OnCommit, 2);
    for attempt in 1..=4 {
        assert_eq!(polled(&mut broker, 9), [(0, 0, attempt), (1, 1, attempt)]);
        broker.run(MS * 31_000);
    }
    // After an expired claim, each record has its last attempt to itself.
    assert_eq!(polled(&mut broker, 9), [(0, 0, 5)]);
    assert_eq!(polled(&mut broker, 9), []);
    broker.run(MS * 31_000);
    assert_eq!(polled(&mut broker, 9), [(1, 1, 5)]);
    ack(&mut broker, 1);
    assert_eq!(polled(&mut broker, 9), []);
    let mut broker = restart(broker, Fsync::OnCommit);
    assert_eq!(call(&mut broker, GroupWhat::DeadLetters), Reply::DeadLetters(vec![Offset(0)]));
    assert_eq!(call(&mut broker, GroupWhat::Redrive { offset: Offset(0) }), Reply::Written);
    assert_eq!(polled(&mut broker, 9), [(0, 0, 1)]);
    let back = GroupWhat::Nack(Nack { offset: Offset(0), attempts: 1, delay: MS * 1_000, ..Nack::default() });
    assert_eq!(call(&mut broker, back.clone()), Reply::Written);
    let stale = Reply::Refused(RequestRefused::Group(GroupRefused::StaleClaim));
    assert_eq!(call(&mut broker, back), stale);
    assert_eq!(polled(&mut broker, 9), []);
    // Due times follow the wall clock, and are rounded up.
    broker.unix_ms += 1_001;
    broker.run(MS * 1_000);
    assert_eq!(polled(&mut broker, 9), [(0, 0, 2)]);
    let extend = GroupWhat::Extend { offset: Offset(0), attempts: 2, by: MS * 60_000 };
    assert_eq!(call(&mut broker, extend), Reply::Extended(MS * 60_000));
    broker.run(MS * 55_000);
    assert_eq!(polled(&mut broker, 9), [], "it is held longer");
    assert_eq!(
        call(&mut broker, GroupWhat::DeadLetter { offset: Offset(0), reason: "".into() }),
        Reply::Written
    );
    assert_eq!(call(&mut broker, GroupWhat::Discard { offset: Offset(0) }), Reply::Written);
    let unlisted = Reply::Refused(RequestRefused::Group(GroupRefused::NotListed));
    assert_eq!(call(&mut broker, GroupWhat::Discard { offset: Offset(0) }), unlisted);
}

#[test]
fn a_worker_that_missed_a_grace_period_cannot_take_its_successors_claim_at_the_next_restart() {
    let mut broker = broker(Fsync::OnCommit, 1);
    for worker in [1, 2] {
        broker.run(GRACE_MAX + MS * 1_000);
        let mut request = poll(1, Duration::ZERO);
        if let GroupWhat::Poll { holder, .. } = &mut request {
            *holder = Some(HolderId(worker));
        }
        assert!(
            matches!(call(&mut broker, request), Reply::Polled(records) if records[0].handed.attempts == 1)
        );
        broker = restart(broker, Fsync::OnCommit);
        assert_eq!(call(&mut broker, GroupWhat::DeadLetters), Reply::DeadLetters(Vec::new()));
    }
    for (worker, outcome) in [(1, ClaimOutcome::Lost), (2, ClaimOutcome::Held)] {
        let claims = vec![ClaimUpdate { offset: Offset(0), attempts: 1, action: ClaimAction::Hold }];
        let report = ClaimReport { holder: HolderId(worker), claims, ..ClaimReport::default() };
        let from = Report {
            report,
            connection: ConnectionId(worker),
            member: None,
            read_only: false,
            retention_ms: None,
        };
        let reply = call(&mut broker, GroupWhat::Report(Box::new(from)));
        assert!(
            matches!(&reply, Reply::Claims(claims) if claims.outcomes == [outcome]),
            "worker {worker}: {reply:?}"
        );
    }
}

#[test]
fn groups_are_moved_described_and_deleted_and_that_survives_a_kill() {
    let mut broker = broker(Fsync::OnCommit, 10);
    let seek = |to, if_new| GroupWhat::Seek { to, if_new };
    let at = |offset, moved| Reply::Position { offset: Offset(offset), moved };
    assert_eq!(call(&mut broker, seek(Seek::Offset(Offset(7)), true)), at(7, true));
    assert_eq!(call(&mut broker, seek(Seek::Earliest, true)), at(7, false));
    let mut broker = restart(broker, Fsync::OnCommit);
    assert_eq!(polled(&mut broker, 2), [(7, 7, 1), (8, 8, 1)]);
    let future = GroupRefused::InFuture { tail: Offset(10) };
    let refused = call(&mut broker, seek(Seek::Offset(Offset(11)), false));
    assert!(
        matches!(refused, Reply::Refused(RequestRefused::Group(GroupRefused::InFuture { .. }))),
        "{future:?}"
    );
    assert_eq!(call(&mut broker, GroupWhat::Delete), Reply::Existed(true));
    assert_eq!(call(&mut broker, GroupWhat::Delete), Reply::Existed(false));
    let mut broker = restart(broker, Fsync::OnCommit);
    let Reply::Group(GroupInfo { committed: None, dead_letters: 0, .. }) =
        call(&mut broker, GroupWhat::Describe)
    else {
        panic!("it is as if it had never been")
    };
    assert_eq!(polled(&mut broker, 1), [(0, 0, 1)]);
}

/// Lists the groups after `after` that are visible with `permissions`.
fn listed(broker: &mut TestBroker, permissions: &[&str], after: &str) -> (Vec<String>, bool) {
    let permissions = permissions.iter().map(|text| Permission::parse(text).unwrap());
    let grants = Grants::from_permissions(permissions);
    let who = Arc::new(Principal {
        tenant: "t".into(),
        subject: "p".into(),
        grants,
        token: "".into(),
        expires_s: u64::MAX,
        issue: Default::default(),
    });
    let managed = who.managed_groups(("t", "n", "s")).unwrap().get().clone();
    broker.request(9, request(after, None, GroupWhat::List(managed)));
    broker.run(MS * 30);
    let replies = broker.replies();
    let [(9, Reply::Groups(page))] = &replies[..] else { panic!("{replies:?}") };
    (page.groups.iter().map(|(name, _)| name.to_string()).collect(), page.more)
}

#[test]
fn groups_are_listed_page_by_page_to_whoever_manages_them() {
    let mut broker = broker(Fsync::OnCommit, 3);
    // The first request creates the groups log.
    call(&mut broker, GroupWhat::Describe);
    let name = |number: usize| format!("g{number:03}");
    let names: Vec<String> = (0..GROUP_LIST_MAX + 3).map(name).collect();
    for name in &names {
        broker.request(1, request(name, None, GroupWhat::Seek { to: Seek::Earliest, if_new: true }));
    }
    broker.run(MS * 30);
    assert_eq!(broker.replies().len(), names.len());
    let all = ["stream.manage:stream:t/n/*"];
    let (first, rest) = names.split_at(GROUP_LIST_MAX);
    assert_eq!(listed(&mut broker, &all, ""), (first.to_vec(), true));
    assert_eq!(listed(&mut broker, &all, &first[first.len() - 1]), (rest.to_vec(), false));
    assert_eq!(listed(&mut broker, &all, "z"), (Vec::new(), false));
    // A principal that manages some groups does not learn that others exist.
    let some = [all[0], "group.manage:group:t/n/s/g001", "group.manage:group:t/n/s/g101"];
    assert_eq!(listed(&mut broker, &some, ""), (vec![name(1), name(101)], false));
    assert_eq!(listed(&mut broker, &some[2..], "g001"), (vec![name(101)], false));
}

#[test]
fn a_damaged_record_becomes_a_dead_letter_and_those_around_it_are_handed_out() {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    for token in 0..30 {
        broker.publish(0, token, None);
        broker.run(MS * 2);
    }
    assert_eq!(broker.settled().len(), 30);
    let mut broker = broker.restart_damaged(Fsync::OnCommit, 12);
    grant(&mut broker, &mut Vec::new());
    let mut seen = Vec::new();
    for _ in 0..6 {
        seen.extend(polled(&mut broker, 9).into_iter().map(|(offset, ..)| offset));
    }
    let Reply::DeadLetters(dead) = call(&mut broker, GroupWhat::DeadLetters) else { panic!() };
    assert!(dead.contains(&Offset(12)), "{dead:?}");
    let mut all: Vec<u64> = seen.iter().copied().chain(dead.iter().map(|offset| offset.0)).collect();
    all.sort_unstable();
    assert_eq!(all, (0..30).collect::<Vec<_>>(), "each is handed out or listed");
}

#[test]
fn a_failed_groups_log_is_reported_and_the_stream_continues() {
    let mut broker = broker(Fsync::OnCommit, 3);
    assert_eq!(polled(&mut broker, 1), [(0, 0, 1)]);
    send(&mut broker, 9, poll(1, MS * 20_000));
    send(&mut broker, 10, poll(9, MS * 20_000));
    send(&mut broker, 11, poll(9, MS * 20_000));
    broker.run(MS * 20);
    broker.replies();
    broker.inject_in("slots/", OpKind::Write, IO_ERROR);
    send(&mut broker, 1, GroupWhat::Ack { offset: Offset(0), count: 1 });
    broker.run(MS * 50);
    let replies = broker.replies();
    let unknown = Reply::Refused(RequestRefused::Unknown(UnknownOutcome::LogFailed));
    assert!(replies.contains(&(1, unknown)), "{replies:?}");
    assert!(replies.iter().any(|(token, _)| *token == 11), "a poll does not wait for ever: {replies:?}");
    assert!(matches!(call(&mut broker, GroupWhat::Describe), Reply::Refused(RequestRefused::Broken(_))));
    assert_eq!(broker.read(0, 0), [0, 1, 2]);
}

#[test]
fn groups_of_a_volume_that_is_nearly_full_go_on_and_refuse_writes_alone() {
    let mut broker = broker(Fsync::OnCommit, 20);
    assert_eq!(polled(&mut broker, 3), [(0, 0, 1), (1, 1, 1), (2, 2, 1)]);
    ack(&mut broker, 0);
    broker.disk.set_volume_bytes(VolumeId(0), 12 * MIB);
    broker.run(Duration::from_secs(2));
    let full = Reply::Refused(RequestRefused::NotWritten(NotWritten::NoSpace { volume: 0 }));
    assert_eq!(call(&mut broker, GroupWhat::Ack { offset: Offset(1), count: 1 }), full);
    let unread = GroupWhat::Nack(Nack::release(Offset(2), 1));
    assert_eq!(call(&mut broker, unread), Reply::Written, "there is nothing to write");
    assert_eq!(polled(&mut broker, 1), [(2, 2, 1)]);
    // Expiring a claim is also a write, and finds no space either.
    for attempts in 2..5 {
        broker.run(Duration::from_secs(61));
        assert_eq!(polled(&mut broker, 2), [(1, 1, attempts), (2, 2, attempts)]);
        assert!(matches!(call(&mut broker, GroupWhat::Describe), Reply::Group(_)));
    }
    broker.disk.set_volume_bytes(VolumeId(0), 256 * MIB);
    broker.run(Duration::from_secs(2));
    ack(&mut broker, 1);
    let mut broker = restart(broker, Fsync::OnCommit);
    assert_eq!(polled(&mut broker, 2), [(2, 2, 4), (3, 3, 1)], "what waited for space was written");
}

#[test]
fn nothing_is_dead_lettered_while_a_full_volume_refuses_acks() {
    let mut broker = broker(Fsync::OnCommit, 2);
    assert_eq!(polled(&mut broker, 2).len(), 2);
    ack(&mut broker, 0);
    broker.disk.set_volume_bytes(VolumeId(0), 12 * MIB);
    for attempts in [2, 3, 4, 5, 5] {
        broker.run(Duration::from_secs(31));
        assert_eq!(polled(&mut broker, 1), [(1, 1, attempts)]);
    }
    broker.disk.set_volume_bytes(VolumeId(0), 256 * MIB);
    broker.run(Duration::from_secs(31));
    assert_eq!(call(&mut broker, GroupWhat::DeadLetters), Reply::DeadLetters(vec![Offset(1)]));
}

#[test]
fn a_group_crosses_the_hole_of_a_power_loss_in_a_few_polls() {
    let mut broker = broker(Fsync::None, 1).lose_power(Fsync::None);
    grant(&mut broker, &mut Vec::new());
    broker.publish(0, 7, None);
    broker.run(MS * 500);
    let [(7, Some(offset))] = broker.settled()[..] else { panic!("the publish failed") };
    assert!(offset > 10_000, "{offset}");
    let delivered: Vec<_> = (0..4).flat_map(|_| polled(&mut broker, 2)).collect();
    assert_eq!(delivered.last(), Some(&(offset, 7, 1)));
}

#[test]
fn a_lease_that_nobody_can_have_been_given_takes_nobodys_place() {
    let mut broker = broker(Fsync::OnCommit, 5);
    let mut poll_under = |lease: u64| {
        for _ in 0..20 {
            broker.request(1, request("g", Some(LeaseId(lease)), poll(1, Duration::ZERO)));
            broker.run(MS * 30);
            match broker.outputs.pop() {
                Some(ShardOutput::Replied { reply, .. }) => return reply,
                Some(ShardOutput::RequestReturned { .. }) | None => {}
                other => panic!("another answer: {other:?}"),
            }
        }
        panic!("no reply under lease {lease}")
    };
    let now_us = 1_000_000;
    assert!(matches!(poll_under(now_us), Reply::Polled(records) if records.len() == 1));
    let never = Reply::Refused(RequestRefused::Group(GroupRefused::StaleLease));
    assert_eq!(poll_under(u64::MAX), never);
    assert_eq!(poll_under(now_us + 3_600_000_000), never);
    assert!(matches!(poll_under(now_us + 1), Reply::Polled(records) if records.len() == 1));
}

#[test]
fn an_expired_group_is_counted_and_stays_deleted_after_a_kill() {
    let mut broker = broker(Fsync::OnCommit, 5);
    let mut limits = CoreLimits::default();
    limits.groups.expiry = Some(MS * 5_000);
    broker.set_limits(limits);
    polled(&mut broker, 1);
    ack(&mut broker, 0);
    broker.run(MS * 20_000);
    assert_eq!(broker.cores[0].count(Counter::GroupsExpired), 1);
    assert_eq!(polled(&mut restart(broker, Fsync::OnCommit), 1), [(0, 0, 1)]);
}
