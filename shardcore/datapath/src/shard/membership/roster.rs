//! The members of one consumer group, and which of them holds each shard. Sans-io.
//! Scope: one per group. Owns: the members, each shard's assignee and current lease, and waiting heartbeats.
//! Invariants: a shard has at most one lease, and gets a new one only after its holder released it, left, was replaced
//! or let it expire; members' shard counts differ by at most one, and a shard keeps its member whenever that allows; a
//! recalled lease is not renewed.
//! Not here: the set of groups (`super`), fencing by leases (`projection::group`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::client::ShardLease;
use felix_wire::id::{LeaseId, MembershipId, ShardIndex};

use super::{
    Heartbeat, Join, LeaseRefused, LeaseView, LeasesView, MEMBERS_MAX, MemberName, MemberView, Numbers,
};
use crate::id::Requester;

/// Memory per member in addition to its name.
const MEMBER_BYTES: usize = 320;
/// Memory per group in addition to its name and members, and memory per shard.
const ROSTER_BYTES: usize = 320;
const SHARD_BYTES: usize = 56;

/// A heartbeat that waits for a change.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    requester: Requester,
    until: Tick,
    seen: u64,
}

#[derive(Debug)]
struct Member {
    name: MemberName,
    instance: u64,
    term: Duration,
    /// When the membership expires unless it is renewed.
    ends: Tick,
    version: u64,
    waiting: Option<Waiting>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    id: LeaseId,
    holder: MembershipId,
    ends: Tick,
    recalled: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Shard {
    dealt_to: Option<MembershipId>,
    lease: Option<Lease>,
}

/// A reply to a join or heartbeat, and its recipient.
pub(crate) type RosterReply = (Requester, Result<LeasesView, LeaseRefused>);

/// One group's members and their shard assignments.
#[derive(Debug)]
pub(crate) struct Roster {
    shards: Vec<Shard>,
    members: BTreeMap<MembershipId, Member>,
    names: BTreeMap<MemberName, MembershipId>,
    /// Members or leases have changed since the last rebalance.
    undealt: bool,
}

impl Roster {
    /// An empty group for a stream with `shards` shards.
    pub(crate) fn new(shards: u32) -> Roster {
        let shards = vec![Shard::default(); shards as usize];
        Roster { shards, members: BTreeMap::new(), names: BTreeMap::new(), undealt: false }
    }

    /// Whether the group has no members.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// The number of members.
    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Approximate memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let names: usize = self.names.keys().map(|name| MEMBER_BYTES + 2 * name.bytes()).sum();
        ROSTER_BYTES + self.shards.len() * SHARD_BYTES + names
    }

    /// The memory that adding this member would take.
    pub(crate) fn bytes_of_member(name: &MemberName) -> usize {
        MEMBER_BYTES + 2 * name.bytes()
    }

    /// Whether the group has a member with this name.
    pub(crate) fn has(&self, name: &MemberName) -> bool {
        self.names.contains_key(name)
    }

    /// Raises the shard count to `shards`; it never decreases.
    pub(crate) fn widen(&mut self, shards: u32) {
        let shards = (shards as usize).max(self.shards.len());
        self.undealt |= shards > self.shards.len();
        self.shards.resize(shards, Shard::default());
    }

    /// When `advance` is next due.
    pub(crate) fn next_deadline(&self) -> Option<Tick> {
        let members = self.members.values().map(|member| member.ends);
        let waits = self.members.values().filter_map(|member| member.waiting.map(|waiting| waiting.until));
        let recalls = self.shards.iter().filter_map(|shard| shard.lease.filter(|lease| lease.recalled));
        members.chain(waits).chain(recalls.map(|lease| lease.ends)).min()
    }

    /// Adds a member, or renews it if this instance has already joined. Another instance with the same name is
    /// replaced: its leases end at once and its shards pass to the new one. The reply goes to `out`.
    ///
    /// # Errors
    /// `TooManyMembers`. The join then has no effect.
    pub(crate) fn join(
        &mut self,
        (requester, join): (Requester, Join),
        now: Tick,
        numbers: &mut Numbers,
        out: &mut Vec<RosterReply>,
    ) -> Result<(), LeaseRefused> {
        let Join { name, instance, term } = join;
        self.advance(now, numbers, out);
        let before = self.names.get(&name).copied();
        let same = before.filter(|at| self.members.get(at).is_some_and(|member| member.instance == instance));
        let session = match (same, before) {
            (Some(session), _) => session,
            (None, None) if self.members.len() >= MEMBERS_MAX => return Err(LeaseRefused::TooManyMembers),
            (None, before) => {
                let session = MembershipId(numbers.take(now));
                let ends = now + term;
                let member = Member { name: name.clone(), instance, term, ends, version: 0, waiting: None };
                self.members.insert(session, member);
                self.names.insert(name, session);
                self.undealt = true;
                if let Some(before) = before {
                    self.replace(before, session, out);
                }
                session
            }
        };
        if let Some(member) = self.members.get_mut(&session) {
            member.term = term;
            Self::renew(&mut self.shards, member, session, now);
        }
        self.rebalance(numbers, now);
        out.extend(self.view(session, now).map(|view| (requester, Ok(view))));
        self.wake(now, out);
        Ok(())
    }

    fn replace(&mut self, before: MembershipId, by: MembershipId, out: &mut Vec<RosterReply>) {
        if let Some(waiting) = self.members.remove(&before).and_then(|member| member.waiting) {
            out.push((waiting.requester, Err(LeaseRefused::MemberReplaced)));
        }
        for shard in &mut self.shards {
            shard.lease = shard.lease.filter(|lease| lease.holder != before);
            if shard.dealt_to == Some(before) {
                shard.dealt_to = Some(by);
            }
        }
    }

    fn renew(shards: &mut [Shard], member: &mut Member, session: MembershipId, now: Tick) {
        member.ends = now + member.term;
        for lease in shards.iter_mut().filter_map(|shard| shard.lease.as_mut()) {
            if lease.holder == session && !lease.recalled {
                lease.ends = member.ends;
            }
        }
    }

    /// Renews a member and its leases for another term, and ends the leases that it releases. Replies once the member's
    /// version differs from `seen`, or when the wait ends.
    ///
    /// # Errors
    /// `UnknownMember`, `MemberReplaced`, `NoSuchShard` or `NeverHeld`. The heartbeat then has no effect.
    pub(crate) fn heartbeat(
        &mut self,
        (requester, heartbeat): (Requester, &Heartbeat),
        now: Tick,
        numbers: &mut Numbers,
        out: &mut Vec<RosterReply>,
    ) -> Result<(), LeaseRefused> {
        let Heartbeat { name, session, released, seen, wait } = heartbeat;
        self.advance(now, numbers, out);
        self.check(name, *session)?;
        if released.iter().any(|of| of.shard.0 as usize >= self.shards.len()) {
            return Err(LeaseRefused::NoSuchShard);
        }
        if released.iter().any(|of| of.lease.0 > numbers.newest()) {
            return Err(LeaseRefused::NeverHeld);
        }
        released.iter().for_each(|of| self.release(*session, *of));
        let Some(member) = self.members.get_mut(session) else { return Err(LeaseRefused::UnknownMember) };
        Self::renew(&mut self.shards, member, *session, now);
        let earlier = member.waiting.take();
        self.rebalance(numbers, now);
        if let Some(earlier) = earlier {
            out.extend(self.view(*session, now).map(|view| (earlier.requester, Ok(view))));
        }
        match self.members.get_mut(session) {
            Some(member) if *seen == Some(member.version) && !wait.is_zero() => {
                let until = now + (*wait).min(member.term / 3);
                member.waiting = Some(Waiting { requester, until, seen: member.version });
            }
            _ => out.extend(self.view(*session, now).map(|view| (requester, Ok(view)))),
        }
        self.wake(now, out);
        Ok(())
    }

    fn check(&self, name: &MemberName, session: MembershipId) -> Result<(), LeaseRefused> {
        match self.names.get(name) {
            Some(at) if *at == session => Ok(()),
            Some(at) if *at > session => Err(LeaseRefused::MemberReplaced),
            _ => Err(LeaseRefused::UnknownMember),
        }
    }

    /// Releases a lease, unless it has already ended.
    fn release(&mut self, session: MembershipId, of: ShardLease) {
        let Some(shard) = self.shards.get_mut(of.shard.0 as usize) else { return };
        if shard.lease.is_some_and(|lease| lease.holder == session && lease.id == of.lease) {
            shard.lease = None;
            self.undealt = true;
            self.change(session);
        }
    }

    /// Ends a membership and its leases. An unknown membership counts as already ended.
    pub(crate) fn leave(
        &mut self,
        (name, session): (&MemberName, MembershipId),
        now: Tick,
        numbers: &mut Numbers,
        out: &mut Vec<RosterReply>,
    ) {
        self.advance(now, numbers, out);
        if self.check(name, session).is_ok() {
            if let Some(waiting) = self.members.get_mut(&session).and_then(|member| member.waiting.take()) {
                out.push((waiting.requester, Err(LeaseRefused::UnknownMember)));
            }
            self.remove(session);
        }
        self.rebalance(numbers, now);
        self.wake(now, out);
    }

    /// Expires members and leases, rebalances, and replies to heartbeats whose wait is over.
    pub(crate) fn advance(&mut self, now: Tick, numbers: &mut Numbers, out: &mut Vec<RosterReply>) {
        self.expire(now, out);
        self.rebalance(numbers, now);
        let late = |member: &Member| member.waiting.is_some_and(|waiting| waiting.until <= now);
        let late: Vec<MembershipId> =
            self.members.iter().filter(|(_, member)| late(member)).map(|(at, _)| *at).collect();
        late.into_iter().for_each(|session| self.reply(session, now, out));
        self.wake(now, out);
    }

    /// Replies to the waiting heartbeat of the member `of`, or of all members if it is `None`.
    pub(crate) fn reply_to_waiting(
        &mut self,
        of: Option<MembershipId>,
        now: Tick,
        out: &mut Vec<RosterReply>,
    ) {
        let all: Vec<MembershipId> =
            self.members.keys().copied().filter(|at| of.is_none_or(|of| of == *at)).collect();
        all.into_iter().for_each(|session| self.reply(session, now, out));
    }

    /// Removes all members and fails their waiting heartbeats.
    pub(crate) fn close(&mut self, out: &mut Vec<RosterReply>) {
        let waiting = self.members.values().filter_map(|member| member.waiting);
        out.extend(waiting.map(|waiting| (waiting.requester, Err(LeaseRefused::UnknownMember))));
        *self = Roster::new(0);
    }

    /// The member whose waiting heartbeat is this request.
    pub(crate) fn waits(&self, requester: Requester) -> Option<MembershipId> {
        let is = |member: &Member| member.waiting.is_some_and(|waiting| waiting.requester == requester);
        self.members.iter().find(|(_, member)| is(member)).map(|(at, _)| *at)
    }

    fn reply(&mut self, session: MembershipId, now: Tick, out: &mut Vec<RosterReply>) {
        let Some(waiting) = self.members.get_mut(&session).and_then(|member| member.waiting.take()) else {
            return;
        };
        out.extend(self.view(session, now).map(|view| (waiting.requester, Ok(view))));
    }

    /// Removes expired members and leases.
    fn expire(&mut self, now: Tick, out: &mut Vec<RosterReply>) {
        let over: Vec<MembershipId> =
            self.members.iter().filter(|(_, member)| member.ends <= now).map(|(at, _)| *at).collect();
        for session in over {
            let waiting = self.remove(session);
            out.extend(waiting.map(|waiting| (waiting.requester, Err(LeaseRefused::UnknownMember))));
        }
        for at in 0..self.shards.len() {
            let Some(lease) = self.shards[at].lease.filter(|lease| lease.ends <= now) else { continue };
            self.shards[at].lease = None;
            self.undealt = true;
            self.change(lease.holder);
        }
    }

    fn remove(&mut self, session: MembershipId) -> Option<Waiting> {
        let member = self.members.remove(&session)?;
        self.undealt = true;
        self.names.remove(&member.name);
        for shard in &mut self.shards {
            shard.lease = shard.lease.filter(|lease| lease.holder != session);
            shard.dealt_to = shard.dealt_to.filter(|to| *to != session);
        }
        member.waiting
    }

    fn change(&mut self, session: MembershipId) {
        if let Some(member) = self.members.get_mut(&session) {
            member.version += 1;
        }
    }

    /// Rebalances with as few moves as possible. Free shards are leased, and shards that must move are recalled.
    fn rebalance(&mut self, numbers: &mut Numbers, now: Tick) {
        if !std::mem::take(&mut self.undealt) {
            return;
        }
        self.take_from_the_rich();
        self.give_to_the_poor();
        for at in 0..self.shards.len() {
            let Shard { dealt_to, lease } = self.shards[at];
            let Some(to) = dealt_to else { continue };
            match lease {
                None => {
                    let Some(member) = self.members.get(&to) else { continue };
                    let id = LeaseId(numbers.take(now));
                    let lease = Lease { id, holder: to, ends: member.ends, recalled: false };
                    self.shards[at].lease = Some(lease);
                    self.change(to);
                }
                Some(held) if held.recalled != (held.holder != to) => {
                    let recalled = held.holder != to;
                    // A cancelled recall restores the full term: the holder counts from a heartbeat that may have been
                    // handled meanwhile.
                    let whole = self.members.get(&held.holder).map_or(held.ends, |member| member.ends);
                    let ends = if recalled { held.ends } else { whole };
                    self.shards[at].lease = Some(Lease { recalled, ends, ..held });
                    self.change(held.holder);
                }
                Some(_) => {}
            }
        }
    }

    /// Each member's current shard count and quota. If the shards do not divide evenly, the members with the most get
    /// one extra.
    fn quotas(&self) -> BTreeMap<MembershipId, (usize, usize)> {
        let mut counts: BTreeMap<MembershipId, usize> = self.members.keys().map(|at| (*at, 0)).collect();
        for to in self.shards.iter().filter_map(|shard| shard.dealt_to) {
            if let Some(count) = counts.get_mut(&to) {
                *count += 1;
            }
        }
        let Some(even) = self.shards.len().checked_div(counts.len()) else { return BTreeMap::new() };
        let odd = self.shards.len() % counts.len();
        let mut order: Vec<(MembershipId, usize)> = counts.into_iter().collect();
        order.sort_by_key(|(session, count)| (std::cmp::Reverse(*count), *session));
        let quota = |(at, (session, count)): (usize, (MembershipId, usize))| {
            (session, (count, even + usize::from(at < odd)))
        };
        order.into_iter().enumerate().map(quota).collect()
    }

    /// Unassigns each member's shards above its quota, starting with those that it does not hold yet.
    fn take_from_the_rich(&mut self) {
        for (session, (count, quota)) in self.quotas() {
            let mut surplus = count.saturating_sub(quota);
            let holds = |shard: &Shard| shard.lease.is_some_and(|lease| lease.holder == session);
            for held in [false, true] {
                let theirs = self.shards.iter_mut().rev().filter(|shard| shard.dealt_to == Some(session));
                let theirs: Vec<&mut Shard> =
                    theirs.filter(|shard| holds(shard) == held).take(surplus).collect();
                surplus -= theirs.len();
                theirs.into_iter().for_each(|shard| shard.dealt_to = None);
            }
        }
    }

    /// Assigns each unassigned shard to its holder if that has room, and otherwise to the member with the fewest.
    fn give_to_the_poor(&mut self) {
        let quotas = self.quotas();
        let mut room: BTreeSet<(usize, MembershipId)> = BTreeSet::new();
        let mut counts: BTreeMap<MembershipId, usize> = BTreeMap::new();
        for (session, (count, quota)) in &quotas {
            counts.insert(*session, *count);
            if count < quota {
                room.insert((*count, *session));
            }
        }
        for holders in [true, false] {
            for shard in self.shards.iter_mut().filter(|shard| shard.dealt_to.is_none()) {
                let holder = shard.lease.map(|lease| lease.holder);
                let place = match holders {
                    true => {
                        holder.and_then(|at| Some((*counts.get(&at)?, at))).filter(|at| room.contains(at))
                    }
                    false => room.first().copied(),
                };
                let Some((count, session)) = place else { continue };
                shard.dealt_to = Some(session);
                room.remove(&(count, session));
                counts.insert(session, count + 1);
                if quotas.get(&session).is_some_and(|(_, quota)| count + 1 < *quota) {
                    room.insert((count + 1, session));
                }
            }
        }
    }

    /// Replies to the waiting heartbeats of members whose leases have changed.
    fn wake(&mut self, now: Tick, out: &mut Vec<RosterReply>) {
        let changed = |member: &Member| member.waiting.is_some_and(|waiting| waiting.seen != member.version);
        let woken: Vec<MembershipId> =
            self.members.iter().filter(|(_, member)| changed(member)).map(|(at, _)| *at).collect();
        woken.into_iter().for_each(|session| self.reply(session, now, out));
    }

    fn leases_of(&self, session: MembershipId, now: Tick) -> Vec<LeaseView> {
        let held = (0..).zip(&self.shards).filter_map(|(at, shard)| Some((at, shard.lease?)));
        let view = |(at, lease): (u32, Lease)| LeaseView {
            shard: ShardIndex(at),
            lease: lease.id,
            left: lease.ends.saturating_since(now),
            give_back: lease.recalled,
        };
        held.filter(|(_, lease)| lease.holder == session).map(view).collect()
    }

    fn view(&self, session: MembershipId, now: Tick) -> Option<LeasesView> {
        let member = self.members.get(&session)?;
        Some(LeasesView {
            session,
            version: member.version,
            term: member.term,
            members: u32::try_from(self.members.len()).unwrap_or(u32::MAX),
            leases: self.leases_of(session, now),
        })
    }

    /// The members, by name.
    pub(crate) fn members(&self, now: Tick) -> Vec<MemberView> {
        let member = |(name, session): (&MemberName, &MembershipId)| {
            let member = self.members.get(session)?;
            Some(MemberView {
                name: name.clone(),
                session: *session,
                left: member.ends.saturating_since(now),
                leases: self.leases_of(*session, now),
            })
        };
        self.names.iter().filter_map(member).collect()
    }
}
