//! Group membership on the core that leads a stream's shard 0, as another core sees it, and the effect of leases on
//! polls.

use felix_datapath::id::RequestToken;
use felix_datapath::projection::group::{GroupRefused, Nack};
use felix_datapath::shard::membership::{
    Heartbeat, Join, LeaseRefused, LeaseRequest, LeaseWhat, LeasesView, MemberName,
};
use felix_datapath::shard::request::{GroupWhat, Reply, Request, RequestRefused};
use felix_wire::id::LeaseId;

use super::groups::{broker, poll, poll_from, request};
use super::*;

const TERM: Duration = Duration::from_secs(2);

fn name(member: &str) -> MemberName {
    MemberName { name: member.into(), principal: "p".into() }
}

fn send(broker: &mut TestBroker, token: u64, what: LeaseWhat) {
    broker.request(token, Request::Lease(Box::new(LeaseRequest { group: "g".into(), shards: 1, what })));
    broker.run(MS * 5);
}

fn join(broker: &mut TestBroker, token: u64, member: &str, term: Duration) -> LeasesView {
    send(broker, token, LeaseWhat::Join(Join { name: name(member), instance: 1, term }));
    let replies = broker.replies();
    let [(_, Reply::Leases(view))] = &replies[..] else { panic!("{replies:?}") };
    (**view).clone()
}

fn waiting(member: &str, view: &LeasesView) -> LeaseWhat {
    let (session, seen) = (view.session, Some(view.version));
    LeaseWhat::Heartbeat(Heartbeat { name: name(member), session, released: Vec::new(), seen, wait: TERM })
}

fn under(broker: &mut TestBroker, token: u64, lease: LeaseId, what: GroupWhat) -> Vec<(u64, Reply)> {
    broker.request(token, request("g", Some(lease), what));
    broker.run(MS * 30);
    for _ in 0..10 {
        // The first poll waits for a segment of the groups log.
        if broker.outputs.is_empty() {
            broker.run(MS * 30);
        }
    }
    broker.replies()
}

fn offsets(replies: &[(u64, Reply)]) -> Vec<(u64, u32)> {
    let [(_, Reply::Polled(records))] = replies else { panic!("{replies:?}") };
    records.iter().map(|record| (record.handed.offset.0, record.handed.attempts)).collect()
}

#[test]
fn a_member_that_dies_is_kept_from_its_shard_by_the_lease_of_the_next_one() {
    let mut broker = broker(Fsync::OnCommit, 4);
    let a = join(&mut broker, 1, "a", MS * 700);
    let first = a.leases[0].lease;
    // The first request creates the groups log.
    groups::send(&mut broker, 2, GroupWhat::Describe);
    broker.run(MS * 200);
    broker.outputs.clear();
    assert_eq!(offsets(&under(&mut broker, 3, first, poll(2, Duration::ZERO))), [(0, 1), (1, 1)]);
    let acked = under(&mut broker, 4, first, GroupWhat::Ack { offset: Offset(0), count: 1 });
    assert_eq!(acked, [(4, Reply::Written)]);
    let b = join(&mut broker, 5, "b", TERM);
    assert_eq!(b.leases, []);
    send(&mut broker, 6, waiting("b", &b));
    assert_eq!(broker.replies(), [], "it waits");
    broker.run(MS * 600);
    let replies = broker.replies();
    let [(6, Reply::Leases(view))] = &replies[..] else { panic!("{replies:?}") };
    let second = view.leases[0].lease;
    assert!(second > first);
    assert_eq!(
        offsets(&under(&mut broker, 8, second, poll_from(2, 9, Duration::ZERO))),
        [(1, 2), (2, 1), (3, 1)]
    );
    let stale = Reply::Refused(RequestRefused::Group(GroupRefused::StaleLease));
    for what in [
        GroupWhat::Ack { offset: Offset(1), count: 1 },
        GroupWhat::Nack(Nack { offset: Offset(1), attempts: 0, ..Nack::default() }),
        GroupWhat::Extend { offset: Offset(1), attempts: 2, by: MS * 100 },
        GroupWhat::DeadLetter { offset: Offset(1), reason: "".into() },
        poll(1, Duration::ZERO),
    ] {
        assert_eq!(under(&mut broker, 9, first, what), [(9, stale.clone())]);
    }
    let acked = under(&mut broker, 10, second, GroupWhat::Ack { offset: Offset(1), count: 1 });
    assert_eq!(acked, [(10, Reply::Written)]);
}

#[test]
fn a_heartbeat_that_nobody_waits_for_is_answered_and_memberships_end_with_the_leadership() {
    let mut broker = broker(Fsync::OnCommit, 1);
    let a = join(&mut broker, 1, "a", TERM);
    send(&mut broker, 2, waiting("a", &a));
    assert_eq!(broker.replies(), []);
    broker.submit(0, ShardInput::Cancel { token: RequestToken(2) });
    broker.run(MS * 5);
    assert!(matches!(broker.replies()[..], [(2, Reply::Leases(_))]));
    send(&mut broker, 3, waiting("a", &a));
    broker.cores[0].handle_admin(broker.now, ToCore::Drain);
    broker.run(MS * 5);
    assert!(matches!(broker.replies()[..], [(3, Reply::Leases(_))]), "a drain waits for nobody");
    send(&mut broker, 4, waiting("a", &a));
    let routes = Routes::new(9, [broker.route(Owner::Nobody { reason: "moving" })], [Arc::from("t")]);
    broker.cores[0].handle_admin(broker.now, ToCore::Routes(Arc::new(routes)));
    broker.run(MS * 5);
    let unknown = Reply::Refused(RequestRefused::Lease(LeaseRefused::UnknownMember));
    assert_eq!(broker.replies(), [(4, unknown)]);
    send(&mut broker, 5, LeaseWhat::Members);
    let back = std::mem::take(&mut broker.outputs);
    assert!(matches!(back[..], [ShardOutput::RequestReturned { token: RequestToken(5), .. }]), "{back:?}");
}
