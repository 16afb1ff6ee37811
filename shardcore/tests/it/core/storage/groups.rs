//! Consumer groups of a durable shard, as another core sees them.

use std::sync::atomic::{AtomicUsize, Ordering};

use felix_wire::client::group::claims::{ClaimAction, ClaimOutcome, ClaimReport, ClaimUpdate};
use felix_wire::control::{Grants, Permission};
use felix_wire::id::{HolderId, LeaseId};
use felix_wire::limits::GROUP_LIST_MAX;

use super::*;
use felix_shardcore::access::Principal;
use felix_shardcore::count::counters::Counter;
use felix_shardcore::id::RequestToken;
use felix_shardcore::projection::group::{
    ConnectionId, Fence, GRACE_MAX, GroupInfo, GroupRefused, Nack, Report, Seek,
};
use felix_shardcore::shard::request::{GroupRequest, GroupWhat, Reply, Request, RequestRefused};

const MS: Duration = Duration::from_millis(1);

/// A core that leads the shard, with `records` records that each contain their offset.
pub(super) fn world(policy: Fsync, records: u64) -> World {
    let mut world = World::new(policy);
    grant(&mut world, &mut Vec::new());
    world.serve(0, LogSource::New);
    for token in 0..records {
        world.publish(0, token, None);
    }
    world.run(MS * 30);
    assert_eq!(world.settled().len() as u64, records);
    world
}

/// Allows the core to open the groups log.
pub(super) fn grant(world: &mut World, found: &mut Vec<LogState>) {
    let key = world.route(Owner::Nobody { reason: "moving" }).log_key(LogRole::Groups, ShardIndex(0));
    let source = match found.iter().position(|log| log.key == key) {
        Some(at) => LogSource::Recovered(Box::new(found.swap_remove(at))),
        None => LogSource::New,
    };
    world.cores[0].handle_admin(world.now, ToCore::Logs([LogOrder::Open { key, volume: 0, source }].into()));
}

pub(super) fn restart(mut world: World, policy: Fsync) -> World {
    world.disk.kill();
    let (mut next, mut logs) = World::over(world.disk, policy, 1);
    grant(&mut next, &mut logs);
    let log = logs.into_iter().find(|log| log.end.0 > 0).expect("the log of the records");
    next.serve(0, LogSource::Recovered(Box::new(log)));
    next
}

pub(super) fn send(world: &mut World, token: u64, what: GroupWhat) {
    let ask = Request::Group(Box::new(GroupRequest {
        group: "g".into(),
        lease: None,
        fence: Fence::default(),
        what,
    }));
    world.ask(0, ShardInput::Ask { token: RequestToken(token), ask });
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

pub(super) fn answers(world: &mut World) -> Vec<(u64, Reply)> {
    let replies = std::mem::take(&mut world.answers).into_iter().filter_map(|answer| match answer {
        ShardOutput::Answered { token, reply } => Some((token.0, reply)),
        ShardOutput::Published { .. } => None,
        other => panic!("another answer: {other:?}"),
    });
    replies.collect()
}

/// Sends a request as a core does, retrying while it is returned because the groups log is loading.
pub(super) fn ask(world: &mut World, what: GroupWhat) -> Reply {
    send(world, 1, what.clone());
    world.run(MS * 30);
    for _ in 0..20 {
        // The groups log may have to be created first.
        if world.answers.is_empty() {
            world.run(MS * 30);
        }
    }
    if matches!(world.answers[..], [ShardOutput::AskBack { .. }]) {
        world.answers.clear();
        send(world, 1, what);
        world.run(MS * 30);
    }
    let answers = answers(world);
    let [(1, reply)] = &answers[..] else { panic!("not one answer: {answers:?}") };
    reply.clone()
}

/// The offset, content and delivery attempt of each record.
pub(super) fn records(reply: &Reply) -> Vec<(u64, u64, u32)> {
    let Reply::Polled(records) = reply else { panic!("not records: {reply:?}") };
    records.iter().map(|r| (r.handed.offset.0, number(&r.payload), r.handed.attempts)).collect()
}

pub(super) fn polled(world: &mut World, most: u32) -> Vec<(u64, u64, u32)> {
    records(&ask(world, poll(most, Duration::ZERO)))
}

pub(super) fn ack(world: &mut World, offset: u64) {
    assert_eq!(ask(world, GroupWhat::Ack { offset: Offset(offset), count: 1 }), Reply::Written, "{offset}");
}

#[test]
fn records_are_handed_out_from_the_log_and_what_was_acked_does_not_come_again_after_a_kill() {
    for policy in [Fsync::OnCommit, Fsync::Periodic, Fsync::None] {
        let mut world = world(policy, 50);
        let first: Vec<_> = (0..20).map(|at| (at, at, 1)).collect();
        assert_eq!(polled(&mut world, 20), first);
        for offset in [0, 1, 2, 5] {
            ack(&mut world, offset);
        }
        let Reply::Group(info) = ask(&mut world, GroupWhat::Describe) else { panic!() };
        assert_eq!((info.committed, info.tail, info.in_flight), (Some(Offset(3)), Offset(50), 16));
        let mut world = restart(world, policy);
        let again: Vec<_> = [3, 4, 6, 7].into_iter().map(|at| (at, at, 1)).collect();
        assert_eq!(polled(&mut world, 4), again, "claims were lost, acks were not");
        let stale = Reply::Refused(RequestRefused::Group(GroupRefused::StaleClaim));
        assert_eq!(ask(&mut world, GroupWhat::Ack { offset: Offset(30), count: 1 }), stale);
        let never = Reply::Refused(RequestRefused::Group(GroupRefused::NeverHandedOut));
        assert_eq!(ask(&mut world, GroupWhat::Ack { offset: Offset(50_000), count: 1 }), never);
    }
}

#[test]
fn polls_at_once_share_what_was_read_ahead_and_each_record_is_handed_out_once() {
    let mut world = world(Fsync::OnCommit, 0);
    // One at a time, so that each record has its own batch.
    (0..600).for_each(|token| assert_eq!(world.stored(token, None), token));
    let mut world = restart(world, Fsync::OnCommit);
    assert_eq!(polled(&mut world, 1), [(0, 0, 1)]);
    let reads = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&reads);
    world.disk.choose_faults(move |disk_op| {
        counted.fetch_add(usize::from(disk_op.kind == OpKind::Read), Ordering::Relaxed);
        None
    });
    // Records that were read for the first poll are eventually evicted.
    world.run(MS * 5_000);
    (0..8).for_each(|token| send(&mut world, token, poll(40, Duration::ZERO)));
    world.run(MS * 100);
    let mut got: Vec<_> = answers(&mut world).iter().flat_map(|(_, reply)| records(reply)).collect();
    got.sort_unstable();
    assert!(got.iter().copied().eq((1..321).map(|at| (at, at, 1))), "{got:?}");
    assert_eq!(reads.load(Ordering::Relaxed), 2, "one for these, and one ahead of those that come");
    for offset in [300, 5, 17] {
        let nack = GroupWhat::Nack(Nack { offset: Offset(offset), attempts: 1, ..Nack::default() });
        assert_eq!(ask(&mut world, nack), Reply::Written);
    }
    let wanted = [(5, 5, 2), (17, 17, 2), (300, 300, 2), (321, 321, 1), (322, 322, 1)];
    assert_eq!(polled(&mut world, 5), wanted);
}

#[test]
fn a_log_of_groups_that_cannot_be_read_is_read_again_after_a_pause() {
    let mut world = world(Fsync::OnCommit, 3);
    assert_eq!(polled(&mut world, 2).len(), 2);
    ack(&mut world, 0);
    world.disk.kill();
    let (mut next, mut logs) = World::over(world.disk, Fsync::OnCommit, 1);
    grant(&mut next, &mut logs);
    let log = logs.into_iter().find(|log| log.end.0 > 0).expect("the log of the records");
    let mut fails = 2;
    next.disk.choose_faults(move |disk_op| {
        let hit = fails > 0 && disk_op.kind == OpKind::Read;
        fails -= u32::from(hit);
        hit.then_some(Fault::Error(DiskError::Io { errno: 5 }))
    });
    next.serve(0, LogSource::Recovered(Box::new(log)));
    send(&mut next, 1, GroupWhat::Describe);
    next.run(MS * 100);
    assert!(matches!(next.answers[..], [ShardOutput::AskBack { .. }]), "{:?}", next.answers);
    next.answers.clear();
    next.run(MS * 2_000);
    let again: Vec<_> = [1, 2].into_iter().map(|at| (at, at, 1)).collect();
    assert_eq!(polled(&mut next, 4), again, "the ack is not forgotten");
}

#[test]
fn an_ack_is_answered_when_it_is_durable_and_not_before() {
    let mut world = world(Fsync::OnCommit, 3);
    assert_eq!(polled(&mut world, 3).len(), 3);
    send(&mut world, 7, GroupWhat::Ack { offset: Offset(0), count: 1 });
    for _ in 0..10 {
        world.turn();
    }
    assert_eq!(answers(&mut world), [], "the disk has not answered");
    world.run(MS * 30);
    assert_eq!(answers(&mut world), [(7, Reply::Written)]);
}

#[test]
fn a_waiting_poll_is_woken_by_a_record_or_answered_empty_at_its_time_or_when_nobody_waits() {
    let mut world = world(Fsync::OnCommit, 1);
    assert_eq!(polled(&mut world, 9), [(0, 0, 1)]);
    send(&mut world, 5, poll(9, MS * 5_000));
    world.run(MS * 1_000);
    assert_eq!(answers(&mut world), []);
    world.publish(0, 1, None);
    world.run(MS * 30);
    let woken = answers(&mut world);
    assert_eq!((woken[0].0, records(&woken[0].1)), (5, vec![(1, 1, 1)]));
    send(&mut world, 6, poll(9, MS * 500));
    world.run(MS * 490);
    assert_eq!(answers(&mut world), []);
    world.run(MS * 40);
    assert_eq!(answers(&mut world), [(6, Reply::Polled(Vec::new()))]);
    send(&mut world, 7, poll(9, MS * 20_000));
    world.run(MS * 10);
    world.ask(0, ShardInput::Cancel { token: RequestToken(7) });
    world.run(MS * 10);
    assert_eq!(answers(&mut world), [(7, Reply::Polled(Vec::new()))]);
    world.publish(0, 2, None);
    world.run(MS * 30);
    assert_eq!(answers(&mut world), [], "it takes no record along");
    assert_eq!(polled(&mut world, 9), [(2, 2, 1)]);
    assert!(world.cores[0].hosts().groups().next().unwrap().is_idle());
}

#[test]
fn claims_lapse_attempts_run_out_and_dead_letters_are_listed_after_a_kill() {
    let mut world = world(Fsync::OnCommit, 2);
    for attempt in 1..=4 {
        assert_eq!(polled(&mut world, 9), [(0, 0, attempt), (1, 1, attempt)]);
        world.run(MS * 31_000);
    }
    // After an expired claim, each record has its last attempt to itself.
    assert_eq!(polled(&mut world, 9), [(0, 0, 5)]);
    assert_eq!(polled(&mut world, 9), []);
    world.run(MS * 31_000);
    assert_eq!(polled(&mut world, 9), [(1, 1, 5)]);
    ack(&mut world, 1);
    assert_eq!(polled(&mut world, 9), []);
    let mut world = restart(world, Fsync::OnCommit);
    assert_eq!(ask(&mut world, GroupWhat::DeadLetters), Reply::DeadLetters(vec![Offset(0)]));
    assert_eq!(ask(&mut world, GroupWhat::Redrive { offset: Offset(0) }), Reply::Written);
    assert_eq!(polled(&mut world, 9), [(0, 0, 1)]);
    let back = GroupWhat::Nack(Nack { offset: Offset(0), attempts: 1, delay: MS * 1_000, ..Nack::default() });
    assert_eq!(ask(&mut world, back.clone()), Reply::Written);
    let stale = Reply::Refused(RequestRefused::Group(GroupRefused::StaleClaim));
    assert_eq!(ask(&mut world, back), stale);
    assert_eq!(polled(&mut world, 9), []);
    // Due times follow the wall clock, and are rounded up.
    world.unix_ms += 1_001;
    world.run(MS * 1_000);
    assert_eq!(polled(&mut world, 9), [(0, 0, 2)]);
    let extend = GroupWhat::Extend { offset: Offset(0), attempts: 2, by: MS * 60_000 };
    assert_eq!(ask(&mut world, extend), Reply::Extended(MS * 60_000));
    world.run(MS * 55_000);
    assert_eq!(polled(&mut world, 9), [], "it is held longer");
    assert_eq!(
        ask(&mut world, GroupWhat::DeadLetter { offset: Offset(0), reason: "".into() }),
        Reply::Written
    );
    assert_eq!(ask(&mut world, GroupWhat::Discard { offset: Offset(0) }), Reply::Written);
    let unlisted = Reply::Refused(RequestRefused::Group(GroupRefused::NotListed));
    assert_eq!(ask(&mut world, GroupWhat::Discard { offset: Offset(0) }), unlisted);
}

#[test]
fn a_worker_that_missed_a_grace_period_cannot_take_its_successors_claim_at_the_next_restart() {
    let mut world = world(Fsync::OnCommit, 1);
    for worker in [1, 2] {
        world.run(GRACE_MAX + MS * 1_000);
        let mut request = poll(1, Duration::ZERO);
        if let GroupWhat::Poll { holder, .. } = &mut request {
            *holder = Some(HolderId(worker));
        }
        assert!(
            matches!(ask(&mut world, request), Reply::Polled(records) if records[0].handed.attempts == 1)
        );
        world = restart(world, Fsync::OnCommit);
        assert_eq!(ask(&mut world, GroupWhat::DeadLetters), Reply::DeadLetters(Vec::new()));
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
        let reply = ask(&mut world, GroupWhat::Report(Box::new(from)));
        assert!(
            matches!(&reply, Reply::Claims(own) if own.outcomes == [outcome]),
            "worker {worker}: {reply:?}"
        );
    }
}

#[test]
fn groups_are_moved_described_and_deleted_and_that_survives_a_kill() {
    let mut world = world(Fsync::OnCommit, 10);
    let seek = |to, if_new| GroupWhat::Seek { to, if_new };
    let at = |offset, moved| Reply::Position { offset: Offset(offset), moved };
    assert_eq!(ask(&mut world, seek(Seek::Offset(Offset(7)), true)), at(7, true));
    assert_eq!(ask(&mut world, seek(Seek::Earliest, true)), at(7, false));
    let mut world = restart(world, Fsync::OnCommit);
    assert_eq!(polled(&mut world, 2), [(7, 7, 1), (8, 8, 1)]);
    let future = GroupRefused::InFuture { tail: Offset(10) };
    let refused = ask(&mut world, seek(Seek::Offset(Offset(11)), false));
    assert!(
        matches!(refused, Reply::Refused(RequestRefused::Group(GroupRefused::InFuture { .. }))),
        "{future:?}"
    );
    assert_eq!(ask(&mut world, GroupWhat::Delete), Reply::Existed(true));
    assert_eq!(ask(&mut world, GroupWhat::Delete), Reply::Existed(false));
    let mut world = restart(world, Fsync::OnCommit);
    let Reply::Group(GroupInfo { committed: None, dead_letters: 0, .. }) =
        ask(&mut world, GroupWhat::Describe)
    else {
        panic!("it is as if it had never been")
    };
    assert_eq!(polled(&mut world, 1), [(0, 0, 1)]);
}

/// Lists the groups after `after` that are visible with `permissions`.
fn listed(world: &mut World, permissions: &[&str], after: &str) -> (Vec<String>, bool) {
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
    let ask = GroupRequest {
        group: after.into(),
        lease: None,
        fence: Fence::default(),
        what: GroupWhat::List(managed),
    };
    world.ask(0, ShardInput::Ask { token: RequestToken(9), ask: Request::Group(Box::new(ask)) });
    world.run(MS * 30);
    let replies = answers(world);
    let [(9, Reply::Groups(page))] = &replies[..] else { panic!("{replies:?}") };
    (page.groups.iter().map(|(name, _)| name.to_string()).collect(), page.more)
}

#[test]
fn groups_are_listed_page_by_page_to_whoever_manages_them() {
    let mut world = world(Fsync::OnCommit, 3);
    // The first request creates the groups log.
    ask(&mut world, GroupWhat::Describe);
    let name = |number: usize| format!("g{number:03}");
    let names: Vec<String> = (0..GROUP_LIST_MAX + 3).map(name).collect();
    for name in &names {
        let what = GroupWhat::Seek { to: Seek::Earliest, if_new: true };
        let ask = Request::Group(Box::new(GroupRequest {
            group: name.as_str().into(),
            lease: None,
            fence: Fence::default(),
            what,
        }));
        world.ask(0, ShardInput::Ask { token: RequestToken(1), ask });
    }
    world.run(MS * 30);
    assert_eq!(answers(&mut world).len(), names.len());
    let all = ["stream.manage:stream:t/n/*"];
    let (first, rest) = names.split_at(GROUP_LIST_MAX);
    assert_eq!(listed(&mut world, &all, ""), (first.to_vec(), true));
    assert_eq!(listed(&mut world, &all, &first[first.len() - 1]), (rest.to_vec(), false));
    assert_eq!(listed(&mut world, &all, "z"), (Vec::new(), false));
    // A principal that manages some groups does not learn that others exist.
    let some = [all[0], "group.manage:group:t/n/s/g001", "group.manage:group:t/n/s/g101"];
    assert_eq!(listed(&mut world, &some, ""), (vec![name(1), name(101)], false));
    assert_eq!(listed(&mut world, &some[2..], "g001"), (vec![name(101)], false));
}

#[test]
fn a_damaged_record_becomes_a_dead_letter_and_those_around_it_are_handed_out() {
    let mut world = World::new(Fsync::OnCommit);
    world.serve(0, LogSource::New);
    for token in 0..30 {
        world.publish(0, token, None);
        world.run(MS * 2);
    }
    assert_eq!(world.settled().len(), 30);
    let mut world = world.restart_damaged(Fsync::OnCommit, 12);
    grant(&mut world, &mut Vec::new());
    let mut seen = Vec::new();
    for _ in 0..6 {
        seen.extend(polled(&mut world, 9).into_iter().map(|(offset, ..)| offset));
    }
    let Reply::DeadLetters(dead) = ask(&mut world, GroupWhat::DeadLetters) else { panic!() };
    assert!(dead.contains(&Offset(12)), "{dead:?}");
    let mut all: Vec<u64> = seen.iter().copied().chain(dead.iter().map(|offset| offset.0)).collect();
    all.sort_unstable();
    assert_eq!(all, (0..30).collect::<Vec<_>>(), "each is handed out or listed");
}

#[test]
fn a_failed_groups_log_is_reported_and_the_stream_continues() {
    let mut world = world(Fsync::OnCommit, 3);
    assert_eq!(polled(&mut world, 1), [(0, 0, 1)]);
    send(&mut world, 9, poll(1, MS * 20_000));
    send(&mut world, 10, poll(9, MS * 20_000));
    send(&mut world, 11, poll(9, MS * 20_000));
    world.run(MS * 20);
    answers(&mut world);
    world.disk.choose_faults(|disk_op| {
        let slot = disk_op.path.is_some_and(|path| path.as_str().contains("slots/"));
        (slot && disk_op.kind == OpKind::Write).then_some(Fault::Error(DiskError::Io { errno: 5 }))
    });
    send(&mut world, 1, GroupWhat::Ack { offset: Offset(0), count: 1 });
    world.run(MS * 50);
    let replies = answers(&mut world);
    let unknown = Reply::Refused(RequestRefused::Unknown(UnknownOutcome::LogFailed));
    assert!(replies.contains(&(1, unknown)), "{replies:?}");
    assert!(replies.iter().any(|(token, _)| *token == 11), "a poll does not wait for ever: {replies:?}");
    assert!(matches!(ask(&mut world, GroupWhat::Describe), Reply::Refused(RequestRefused::Broken(_))));
    assert_eq!(world.read(0, 0), [0, 1, 2]);
}

#[test]
fn groups_of_a_volume_that_is_nearly_full_go_on_and_refuse_writes_alone() {
    let mut world = world(Fsync::OnCommit, 20);
    assert_eq!(polled(&mut world, 3), [(0, 0, 1), (1, 1, 1), (2, 2, 1)]);
    ack(&mut world, 0);
    world.disk.set_volume_bytes(VolumeId(0), 12 * MIB);
    world.run(Duration::from_secs(2));
    let full = Reply::Refused(RequestRefused::NotWritten(NotWritten::NoSpace { volume: 0 }));
    assert_eq!(ask(&mut world, GroupWhat::Ack { offset: Offset(1), count: 1 }), full);
    let unread = GroupWhat::Nack(Nack::release(Offset(2), 1));
    assert_eq!(ask(&mut world, unread), Reply::Written, "there is nothing to write");
    assert_eq!(polled(&mut world, 1), [(2, 2, 1)]);
    // Expiring a claim is also a write, and finds no space either.
    for attempts in 2..5 {
        world.run(Duration::from_secs(61));
        assert_eq!(polled(&mut world, 2), [(1, 1, attempts), (2, 2, attempts)]);
        assert!(matches!(ask(&mut world, GroupWhat::Describe), Reply::Group(_)));
    }
    world.disk.set_volume_bytes(VolumeId(0), 256 * MIB);
    world.run(Duration::from_secs(2));
    ack(&mut world, 1);
    let mut world = restart(world, Fsync::OnCommit);
    assert_eq!(polled(&mut world, 2), [(2, 2, 4), (3, 3, 1)], "what waited for space was written");
}

#[test]
fn nothing_is_dead_lettered_while_a_full_volume_refuses_acks() {
    let mut world = world(Fsync::OnCommit, 2);
    assert_eq!(polled(&mut world, 2).len(), 2);
    ack(&mut world, 0);
    world.disk.set_volume_bytes(VolumeId(0), 12 * MIB);
    for attempts in [2, 3, 4, 5, 5] {
        world.run(Duration::from_secs(31));
        assert_eq!(polled(&mut world, 1), [(1, 1, attempts)]);
    }
    world.disk.set_volume_bytes(VolumeId(0), 256 * MIB);
    world.run(Duration::from_secs(31));
    assert_eq!(ask(&mut world, GroupWhat::DeadLetters), Reply::DeadLetters(vec![Offset(1)]));
}

#[test]
fn a_group_crosses_the_hole_of_a_power_loss_in_a_few_polls() {
    let mut world = world(Fsync::None, 1).lose_power(Fsync::None);
    grant(&mut world, &mut Vec::new());
    world.publish(0, 7, None);
    world.run(MS * 500);
    let [(7, Some(offset))] = world.settled()[..] else { panic!("the publish failed") };
    assert!(offset > 10_000, "{offset}");
    let delivered: Vec<_> = (0..4).flat_map(|_| polled(&mut world, 2)).collect();
    assert_eq!(delivered.last(), Some(&(offset, 7, 1)));
}

#[test]
fn a_lease_that_nobody_can_have_been_given_takes_nobodys_place() {
    let mut world = world(Fsync::OnCommit, 5);
    let mut poll_under = |lease: u64| {
        let ask = GroupRequest {
            group: "g".into(),
            lease: Some(LeaseId(lease)),
            fence: Fence::default(),
            what: poll(1, Duration::ZERO),
        };
        let mut reply = None;
        for _ in 0..20 {
            let token = RequestToken(1);
            world.ask(0, ShardInput::Ask { token, ask: Request::Group(Box::new(ask.clone())) });
            world.run(MS * 30);
            match world.answers.pop() {
                Some(ShardOutput::Answered { reply: replies, .. }) => reply = Some(replies),
                Some(ShardOutput::AskBack { .. }) | None => continue,
                other => panic!("another answer: {other:?}"),
            }
            break;
        }
        reply.expect("an answer")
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
    let mut world = world(Fsync::OnCommit, 5);
    let mut limits = CoreLimits::default();
    limits.groups.expiry = Some(MS * 5_000);
    world.cores[0].env_mut().limits = Arc::new(limits);
    polled(&mut world, 1);
    ack(&mut world, 0);
    world.run(MS * 20_000);
    assert_eq!(world.cores[0].count(Counter::GroupsExpired), 1);
    assert_eq!(polled(&mut restart(world, Fsync::OnCommit), 1), [(0, 0, 1)]);
}
