use felix_wire::id::CoreId;

use super::*;
use crate::id::RequestToken;

mod model;

const SECOND: Duration = Duration::from_secs(1);
const TERM: Duration = Duration::from_secs(9);
const STREAM: StreamUid = StreamUid(1);

/// A core's groups and the replies that they sent.
struct TestLeases {
    leases: Leases,
    now: Tick,
    shards: u32,
    next: u64,
    replies: BTreeMap<u64, Reply>,
}

impl TestLeases {
    fn new(shards: u32) -> TestLeases {
        let mut leases = Leases::default();
        leases.begin(Tick::ZERO, 1_800_000_000_000);
        TestLeases { leases, now: Tick(1), shards, next: 0, replies: BTreeMap::new() }
    }

    fn send(&mut self, what: LeaseWhat) -> u64 {
        self.send_to("g", what)
    }

    fn send_to(&mut self, group: &str, what: LeaseWhat) -> u64 {
        self.next += 1;
        let request = LeaseRequest { group: group.into(), shards: self.shards, what };
        let mut out = Vec::new();
        self.leases.handle_request(requester(self.next), (STREAM, request), self.now, &mut out);
        self.take(out);
        self.next
    }

    fn take(&mut self, out: Vec<MemberReply>) {
        for MemberReply { requester, reply, .. } in out {
            assert_eq!(self.replies.insert(requester.token.0, reply), None, "one reply");
        }
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(due) = self.leases.next_deadline().filter(|due| *due <= end) {
            assert!(due >= self.now || self.now == end, "nothing is left behind");
            self.now = self.now.max(due);
            let mut out = Vec::new();
            self.leases.tick(self.now, &mut out);
            self.take(out);
        }
        self.now = end;
    }

    fn reply(&mut self, token: u64) -> Result<LeasesView, LeaseRefused> {
        match self.replies.remove(&token).expect("it has a reply") {
            Reply::Leases(view) => Ok(*view),
            Reply::Refused(RequestRefused::Lease(why)) => Err(why),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request that gets its reply at once.
    fn call(&mut self, what: LeaseWhat) -> Result<LeasesView, LeaseRefused> {
        let token = self.send(what);
        self.reply(token)
    }

    fn join_group(&mut self, group: &str) -> Result<LeasesView, LeaseRefused> {
        let token = self.send_to(group, join("m", 1));
        self.reply(token)
    }

    fn join(&mut self, member: &str, instance: u64) -> Result<LeasesView, LeaseRefused> {
        self.call(join(member, instance))
    }

    fn beat(&mut self, member: &str, view: &LeasesView) -> LeasesView {
        self.call(beat(member, view.session, Vec::new())).unwrap()
    }

    fn release(&mut self, member: &str, view: &LeasesView) -> LeasesView {
        let back = view.leases.iter().filter(|lease| lease.give_back).map(named).collect();
        self.call(beat(member, view.session, back)).unwrap()
    }
}

fn requester(token: u64) -> Requester {
    Requester { core: CoreId(0), token: RequestToken(token) }
}

fn name(member: &str) -> MemberName {
    MemberName { name: member.into(), principal: "p".into() }
}

fn join(member: &str, instance: u64) -> LeaseWhat {
    LeaseWhat::Join(Join { name: name(member), instance, term: TERM })
}

fn beat(member: &str, session: MembershipId, released: Vec<ShardLease>) -> LeaseWhat {
    let wait = Duration::ZERO;
    LeaseWhat::Heartbeat(Heartbeat { name: name(member), session, released, seen: None, wait })
}

/// A heartbeat of member `a` that waits for a change to `view`.
fn waiting(view: &LeasesView, wait: Duration) -> LeaseWhat {
    let (session, seen) = (view.session, Some(view.version));
    LeaseWhat::Heartbeat(Heartbeat { name: name("a"), session, released: vec![], seen, wait })
}

fn named(lease: &LeaseView) -> ShardLease {
    ShardLease { shard: lease.shard, lease: lease.lease }
}

/// The shards that a member holds, and those of them that are recalled.
fn held(view: &LeasesView) -> (Vec<u32>, Vec<u32>) {
    let back = view.leases.iter().filter(|lease| lease.give_back).map(|lease| lease.shard.0);
    (view.leases.iter().map(|lease| lease.shard.0).collect(), back.collect())
}

#[test]
fn shards_are_dealt_evenly_and_only_those_that_must_move_do() {
    let mut core = TestLeases::new(8);
    let a = core.join("a", 1).unwrap();
    assert_eq!(held(&a), ((0..8).collect(), vec![]));
    let b = core.join("b", 1).unwrap();
    assert_eq!((held(&b), b.members), ((vec![], vec![]), 2), "nothing is taken from a member that holds it");
    let a = core.beat("a", &a);
    assert_eq!(held(&a), ((0..8).collect(), vec![4, 5, 6, 7]));
    let a = core.release("a", &a);
    let b = core.beat("b", &b);
    assert_eq!((held(&a), held(&b)), (((0..4).collect(), vec![]), ((4..8).collect(), vec![])));
    let c = core.join("c", 1).unwrap();
    let (a, b) = (core.beat("a", &a), core.beat("b", &b));
    assert_eq!((held(&a).1, held(&b).1), (vec![3], vec![7]), "3, 3 and 2");
    let (a, b) = (core.release("a", &a), core.release("b", &b));
    let c = core.beat("c", &c);
    assert_eq!((held(&a).0, held(&b).0, held(&c).0), (vec![0, 1, 2], vec![4, 5, 6], vec![3, 7]));
    let token = core.send(LeaseWhat::Leave { name: name("b"), session: b.session });
    assert_eq!(core.replies.remove(&token), Some(Reply::Written));
    let (a, c) = (core.beat("a", &a), core.beat("c", &c));
    assert_eq!((held(&a), held(&c)), ((vec![0, 1, 2, 5], vec![]), (vec![3, 4, 6, 7], vec![])));
}

#[test]
fn silent_members_and_ignored_recalls_lose_their_shards_after_a_term() {
    let mut core = TestLeases::new(4);
    let a = core.join("a", 1).unwrap();
    let b = core.join("b", 1).unwrap();
    // The member keeps sending heartbeats but does not release the recalled shards.
    for _ in 0..8 {
        core.pass(SECOND);
        core.beat("a", &a);
        assert!(core.beat("b", &b).leases.is_empty());
    }
    core.pass(SECOND);
    let (a, b) = (core.beat("a", &a), core.beat("b", &b));
    assert_eq!((held(&a).0, held(&b).0), (vec![0, 1], vec![2, 3]));
    core.pass(TERM - SECOND);
    let b = core.beat("b", &b);
    assert_eq!(held(&b).0, [2, 3]);
    core.pass(SECOND);
    assert_eq!(held(&core.beat("b", &b)).0, [0, 1, 2, 3]);
    assert_eq!(core.call(beat("a", a.session, vec![])), Err(LeaseRefused::UnknownMember));
    core.pass(TERM);
    assert_eq!((core.leases.counts(), core.leases.bytes()), ((0, 0), 0), "nothing is left of nobody");
}

#[test]
fn a_cancelled_recall_restores_the_term_that_the_member_expects() {
    let mut core = TestLeases::new(2);
    let a = core.join("a", 1).unwrap();
    let b = core.join("b", 1).unwrap();
    let recalled = core.beat("a", &a);
    core.pass(6 * SECOND);
    let token = core.send(waiting(&recalled, 3 * SECOND));
    core.pass(SECOND);
    core.send(LeaseWhat::Leave { name: name("b"), session: b.session });
    let woken = core.reply(token).unwrap();
    assert_eq!(held(&woken), (vec![0, 1], vec![]));
    assert!(woken.leases.iter().all(|lease| lease.left == TERM - SECOND), "counted from the heartbeat");
    // No other member gets the shard before then.
    let b = core.join("b", 2).unwrap();
    core.pass(TERM - 2 * SECOND);
    assert_eq!(core.beat("b", &b).leases, []);
    core.pass(SECOND);
    assert_eq!(held(&core.beat("b", &b)).0, [0, 1]);
}

#[test]
fn a_heartbeat_waits_for_a_change_and_gets_one_reply() {
    let mut core = TestLeases::new(2);
    let a = core.join("a", 1).unwrap();
    let first = core.send(waiting(&a, 2 * SECOND));
    core.pass(SECOND);
    assert_eq!(core.replies.len(), 0);
    let second = core.send(waiting(&a, 60 * SECOND));
    assert_eq!(core.reply(first).unwrap().version, a.version, "another took its place");
    core.pass(TERM / 3 - SECOND);
    assert_eq!(core.replies.len(), 0);
    core.pass(SECOND);
    assert_eq!(held(&core.reply(second).unwrap()), (vec![0, 1], vec![]));
    let third = core.send(waiting(&a, 2 * SECOND));
    let b = core.join("b", 1).unwrap();
    let recalled = core.reply(third).unwrap();
    assert_eq!(held(&recalled), (vec![0, 1], vec![1]));
    let fourth = core.send(waiting(&recalled, 2 * SECOND));
    // The recall is cancelled when the intended recipient leaves.
    core.send(LeaseWhat::Leave { name: name("b"), session: b.session });
    let a = core.reply(fourth).unwrap();
    assert_eq!(held(&a), (vec![0, 1], vec![]));
    let fifth = core.send(waiting(&a, 2 * SECOND));
    let mut out = Vec::new();
    core.leases.cancel(requester(fifth), STREAM, core.now, &mut out);
    core.leases.cancel(requester(fifth), STREAM, core.now, &mut out);
    assert_eq!(out.len(), 1);
    let sixth = core.send(waiting(&a, 2 * SECOND));
    let mut out = Vec::new();
    core.leases.close(STREAM, &mut out);
    core.take(out);
    assert_eq!(core.reply(sixth), Err(LeaseRefused::UnknownMember));
    assert_eq!((core.leases.counts(), core.leases.next_deadline()), ((0, 0), None));
}

#[test]
fn a_newer_instance_takes_the_place_of_a_member_and_joining_twice_is_once() {
    let mut core = TestLeases::new(3);
    let old = core.join("a", 1).unwrap();
    assert_eq!(core.join("a", 1).unwrap(), old);
    let b = core.join("b", 1).unwrap();
    let back = vec![ShardLease { shard: ShardIndex(2), lease: old.leases[2].lease }];
    core.send(beat("a", old.session, back));
    let new = core.join("a", 2).unwrap();
    assert_eq!((held(&new), new.members), ((vec![0, 1], vec![]), 2));
    for (before, after) in old.leases.iter().zip(&new.leases) {
        assert!(after.lease > before.lease, "what was claimed before is fenced");
    }
    assert_eq!(core.call(beat("a", old.session, vec![])), Err(LeaseRefused::MemberReplaced));
    core.send(LeaseWhat::Leave { name: name("a"), session: old.session });
    assert_eq!(held(&core.beat("a", &new)).0, [0, 1], "an old one that leaves takes nothing along");
    assert_eq!(held(&core.beat("b", &b)).0, [2]);
    // The same name under another principal is a different member.
    let other = MemberName { name: "a".into(), principal: "q".into() };
    assert_eq!(core.call(LeaseWhat::Join(Join { name: other, instance: 1, term: TERM })).unwrap().members, 3);
}

#[test]
fn a_release_that_comes_late_or_twice_ends_no_other_lease_and_one_that_cannot_be_is_refused() {
    let mut core = TestLeases::new(2);
    let a = core.join("a", 1).unwrap();
    let first = named(&a.leases[0]);
    let again = core.call(beat("a", a.session, vec![first])).unwrap();
    assert_eq!(held(&again).0, [0, 1], "nobody else is there for it");
    assert!(again.leases[0].lease > first.lease);
    assert_eq!(core.call(beat("a", a.session, vec![first])).unwrap().leases, again.leases);
    let never = ShardLease { shard: ShardIndex(0), lease: LeaseId(u64::MAX) };
    let nowhere = ShardLease { shard: ShardIndex(2), ..first };
    for (bad, why) in [(never, LeaseRefused::NeverHeld), (nowhere, LeaseRefused::NoSuchShard)] {
        assert_eq!(core.call(beat("a", a.session, vec![named(&again.leases[0]), bad])), Err(why));
    }
    assert_eq!(core.beat("a", &a).leases, again.leases, "nothing of a refused request happened");
    let b = core.join("b", 1).unwrap();
    let b = core.call(beat("b", b.session, vec![named(&again.leases[0])])).unwrap();
    assert_eq!(b.leases, [], "not somebody else's");
    assert_eq!(held(&core.beat("a", &a)), (vec![0, 1], vec![1]));
}

#[test]
fn groups_members_and_memory_are_bounded_and_bad_requests_are_refused() {
    let mut core = TestLeases::new(1);
    for member in 0..MEMBERS_MAX {
        core.join(&format!("m{member}"), 1).unwrap();
    }
    assert_eq!(core.join("one more", 1), Err(LeaseRefused::TooManyMembers));
    assert!(core.join("m0", 2).is_ok(), "that is no member more");
    for group in 1..ROSTERS_MAX {
        core.join_group(&format!("g{group}")).unwrap();
    }
    assert_eq!(core.join_group("one more"), Err(LeaseRefused::TooManyGroups));
    let mut wide = TestLeases::new(16_384);
    let refused = (0..ROSTERS_MAX).find_map(|group| wide.join_group(&format!("g{group}")).err());
    assert_eq!(refused, Some(LeaseRefused::TooMuchMemory));
    assert!(wide.leases.bytes() <= BYTES_MAX);
    wide.pass(2 * TERM);
    assert_eq!(wide.leases.bytes(), 0);
    for bad in ["", "a\nb", &"m".repeat(129)] {
        assert_eq!(check_member(bad), Err(LeaseRefused::MemberName));
    }
    assert_eq!(check_member(&"ü".repeat(64)), Ok(()));
    for bad in [0, 999, 600_001, u64::MAX] {
        assert_eq!(check_term(Some(bad)), Err(LeaseRefused::Term));
    }
    assert_eq!((check_term(None), check_term(Some(1_000))), (Ok(10 * SECOND), Ok(SECOND)));
}

#[test]
fn numbers_grow_whatever_the_clock_does_and_over_a_restart() {
    let mut core = TestLeases::new(2);
    let a = core.join("a", 1).unwrap();
    let mut numbers: Vec<u64> = vec![a.session.0];
    numbers.extend(a.leases.iter().map(|lease| lease.lease.0));
    assert!(numbers.is_sorted() && numbers[0] >= 1_800_000_000_000_000);
    // A later call, after the clock was set back.
    core.leases.begin(core.now, 5);
    let b = core.join("b", 1).unwrap();
    assert!(b.session.0 > numbers[2]);
    let mut next = Leases::default();
    next.begin(Tick::ZERO, 1_800_000_001_000);
    assert!(next.numbers.take(Tick(1)) > b.session.0);
}
