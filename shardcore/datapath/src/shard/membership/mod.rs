//! Leases a stream's shards to the members of its consumer groups. Sans-io.
//! Scope: one [`Leases`] per core, for the groups of the streams whose shard 0 the core leads. None of it is durable.
//! Owns: the groups that have members, and the numbers of leases and memberships.
//! Invariants: numbers only increase, even across restarts, because they start from steady time; groups, members and
//! bytes are bounded; a request gets one reply.
//! Not here: who may join (`session::lease`), fencing by leases (`projection::group`).
//!
//! To move a shard, the core asks the holder to release it and waits for at most the rest of the term. Clients count the term
//! from before their heartbeat, so a lease always expires for the client first.
//!
//! Lease numbers are fencing tokens. Each shard remembers the highest number that has polled it, rejects lower ones and
//! redelivers the claims that no worker lists. The numbers are not stored. Lower numbers after a restart are safe, because
//! shards forget both lease numbers and claims.

mod roster;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::client::ShardLease;
use felix_wire::id::{LeaseId, MembershipId, ShardIndex};
use felix_wire::limits::{CONSUMER_LEN_MAX, GROUP_TERM_MS_DEFAULT, GROUP_TERM_MS_MAX, GROUP_TERM_MS_MIN};
use slab::Slab;

use crate::id::{Requester, StreamUid};
use crate::shard::request::{Reply, RequestRefused};
use roster::{Roster, RosterReply};

/// The most members in one group.
pub(crate) const MEMBERS_MAX: usize = 256;
/// The most groups with members on one core.
const ROSTERS_MAX: usize = 1_024;
/// The memory limit for all of a core's groups.
pub(crate) const BYTES_MAX: usize = 32 << 20;

/// A member's identity: its chosen name and its principal, so that no client can replace another principal's member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberName {
    pub name: Box<str>,
    pub principal: Arc<str>,
}

impl MemberName {
    fn bytes(&self) -> usize {
        self.name.len() + self.principal.len()
    }
}

/// A request to become a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    pub name: MemberName,
    /// Distinguishes successive runs of the member.
    pub instance: u64,
    pub term: Duration,
}

/// Renews a membership and its leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    pub name: MemberName,
    pub session: MembershipId,
    pub released: Vec<ShardLease>,
    pub seen: Option<u64>,
    /// How long to wait for a version other than `seen`.
    pub wait: Duration,
}

/// The operation that a lease request performs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseWhat {
    Join(Join),
    Heartbeat(Heartbeat),
    Leave { name: MemberName, session: MembershipId },
    Members,
}

/// A request about the members of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseRequest {
    pub group: Box<str>,
    /// The stream's shard count.
    pub shards: u32,
    pub what: LeaseWhat,
}

impl LeaseRequest {
    /// Bytes of memory that the request holds.
    pub(crate) fn held_bytes(&self) -> usize {
        let held = match &self.what {
            LeaseWhat::Join(join) => join.name.bytes(),
            LeaseWhat::Heartbeat(m) => m.name.bytes() + m.released.len() * size_of::<ShardLease>(),
            LeaseWhat::Leave { name, .. } => name.bytes(),
            LeaseWhat::Members => 0,
        };
        self.group.len() + held
    }
}

/// A member's current leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeasesView {
    pub session: MembershipId,
    pub version: u64,
    pub term: Duration,
    pub members: u32,
    pub leases: Vec<LeaseView>,
}

/// One of a member's leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseView {
    pub shard: ShardIndex,
    pub lease: LeaseId,
    pub left: Duration,
    /// The member must release it; heartbeats do not renew it.
    pub give_back: bool,
}

/// A member as shown in a group listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    pub name: MemberName,
    pub session: MembershipId,
    pub left: Duration,
    pub leases: Vec<LeaseView>,
}

/// Why a request was refused. It had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseRefused {
    #[error("a member name must be 1 to {CONSUMER_LEN_MAX} bytes without control characters")]
    MemberName,
    #[error("a term must be {GROUP_TERM_MS_MIN} to {GROUP_TERM_MS_MAX} milliseconds")]
    Term,
    #[error("the stream has no such shard")]
    NoSuchShard,
    #[error("the lease was never issued")]
    NeverHeld,
    #[error("unknown member; join the group again")]
    UnknownMember,
    #[error("another instance has replaced this member")]
    MemberReplaced,
    #[error("the group has reached its limit of {MEMBERS_MAX} members")]
    TooManyMembers,
    #[error("the core has reached its limit of {ROSTERS_MAX} groups with members")]
    TooManyGroups,
    #[error("group membership has reached its memory limit")]
    TooMuchMemory,
}

/// Checks a member's name.
///
/// # Errors
/// `MemberName`.
pub(crate) fn check_member(name: &str) -> Result<(), LeaseRefused> {
    let fits = (1..=CONSUMER_LEN_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
    if fits { Ok(()) } else { Err(LeaseRefused::MemberName) }
}

/// Validates the requested term, or returns the default if there is none.
///
/// # Errors
/// `Term`.
pub(crate) fn check_term(term_ms: Option<u64>) -> Result<Duration, LeaseRefused> {
    let term_ms = term_ms.unwrap_or(GROUP_TERM_MS_DEFAULT);
    let fits = (GROUP_TERM_MS_MIN..=GROUP_TERM_MS_MAX).contains(&term_ms);
    if fits { Ok(Duration::from_millis(term_ms)) } else { Err(LeaseRefused::Term) }
}

/// Generates lease and membership numbers: microseconds since 1970 on the process's clock, and always above the
/// previous number.
#[derive(Debug, Default)]
pub struct Numbers {
    start_us: u64,
    newest: u64,
}

impl Numbers {
    fn take(&mut self, now: Tick) -> u64 {
        self.newest = self.start_us.saturating_add(now.as_micros()).max(self.newest + 1);
        self.newest
    }

    /// The largest number issued.
    fn newest(&self) -> u64 {
        self.newest
    }
}

/// How far two cores' clocks may differ when they start issuing numbers.
const NUMBERS_APART: Duration = Duration::from_secs(60);

/// A reply, and the stream it is about.
#[derive(Debug, PartialEq, Eq)]
pub struct MemberReply {
    pub stream: StreamUid,
    pub requester: Requester,
    pub reply: Reply,
}

/// One group of one stream.
type Key = (StreamUid, Box<str>);

#[derive(Debug)]
struct Kept {
    key: Key,
    roster: Roster,
    bytes: usize,
    due: Option<Tick>,
}

/// The members and leases of all groups that one core coordinates.
#[derive(Debug, Default)]
pub struct Leases {
    numbers: Numbers,
    keys: BTreeMap<Key, usize>,
    rosters: Slab<Kept>,
    due: BTreeSet<(Tick, usize)>,
    bytes: usize,
    /// The tenant of the next request has used up its share.
    full: bool,
}

impl Leases {
    /// Sets whether new members are refused.
    pub(crate) fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    /// Each group's stream, and its part of [`BYTES_MAX`]. A small group counts as its part of [`ROSTERS_MAX`].
    pub(crate) fn weights(&self) -> impl Iterator<Item = (StreamUid, usize)> {
        self.rosters.iter().map(|(_, kept)| (kept.key.0, kept.bytes.max(BYTES_MAX / ROSTERS_MAX)))
    }

    /// Whether there is no room for another group.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.rosters.len() >= ROSTERS_MAX || self.bytes + BYTES_MAX / ROSTERS_MAX > BYTES_MAX
    }

    /// An upper bound on the sum of the weights.
    pub(crate) fn weight(&self) -> usize {
        self.bytes + self.rosters.len() * (BYTES_MAX / ROSTERS_MAX)
    }

    /// Sets the clock for numbers, before the first request; later calls do nothing. `unix_ms` is milliseconds since
    /// 1970.
    pub fn begin(&mut self, now: Tick, unix_ms: u64) {
        if self.numbers.start_us == 0 {
            self.numbers.start_us = unix_ms.saturating_mul(1_000).saturating_sub(now.as_micros());
        }
    }

    /// Keeps new numbers above those that a previous leader issued up to `unix_ms` on its clock.
    pub(crate) fn continue_after(&mut self, unix_ms: u64) {
        self.numbers.newest = self.numbers.newest.max((unix_ms + 1).saturating_mul(1_000));
    }

    /// Whether any core could have issued this lease. A number from the future would fence every real lease.
    pub(crate) fn can_exist(&self, LeaseId(number): LeaseId, now: Tick) -> bool {
        let latest = self.numbers.start_us.saturating_add((now + NUMBERS_APART).as_micros());
        number <= latest.max(self.numbers.newest())
    }

    /// The number of groups with members, and the total number of members.
    pub fn counts(&self) -> (usize, usize) {
        (self.rosters.len(), self.rosters.iter().map(|(_, kept)| kept.roster.len()).sum())
    }

    /// The approximate memory of all groups, at most `BYTES_MAX`.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Handles a request about a stream's group. The reply goes to `out` at once, or later for a heartbeat that waits.
    pub(crate) fn handle_request(
        &mut self,
        requester: Requester,
        (stream, request): (StreamUid, LeaseRequest),
        now: Tick,
        out: &mut Vec<MemberReply>,
    ) {
        let LeaseRequest { group, shards, what } = request;
        let key = (stream, group);
        let done = match what {
            LeaseWhat::Join(join) => self.join((requester, join), (key, shards), now, out),
            LeaseWhat::Heartbeat(heartbeat) => match self.keys.get(&key).copied() {
                Some(at) => self.with(at, out, |roster, numbers, replies| {
                    roster.widen(shards);
                    roster.heartbeat((requester, &heartbeat), now, numbers, replies)
                }),
                None => Err(LeaseRefused::UnknownMember),
            },
            LeaseWhat::Leave { name, session } => {
                if let Some(at) = self.keys.get(&key).copied() {
                    self.with(at, out, |roster, numbers, replies| {
                        roster.leave((&name, session), now, numbers, replies);
                    });
                }
                out.push(MemberReply { stream, requester, reply: Reply::Written });
                Ok(())
            }
            LeaseWhat::Members => {
                let at = self.keys.get(&key).copied();
                let members = at.and_then(|at| self.rosters.get(at)).map(|kept| kept.roster.members(now));
                out.push(MemberReply {
                    stream,
                    requester,
                    reply: Reply::Members(members.unwrap_or_default()),
                });
                Ok(())
            }
        };
        if let Err(why) = done {
            out.push(MemberReply { stream, requester, reply: Reply::Refused(RequestRefused::Lease(why)) });
        }
    }

    fn join(
        &mut self,
        (requester, join): (Requester, Join),
        (key, shards): (Key, u32),
        now: Tick,
        out: &mut Vec<MemberReply>,
    ) -> Result<(), LeaseRefused> {
        let known = self.keys.get(&key).copied();
        let roster = known.and_then(|at| self.rosters.get(at)).map(|kept| &kept.roster);
        if roster.is_none_or(|roster| !roster.has(&join.name)) {
            let mut more = Roster::bytes_of_member(&join.name);
            if known.is_none() {
                more += Roster::new(shards).bytes() + 2 * key.1.len();
            }
            if self.full || self.bytes + more > BYTES_MAX {
                return Err(LeaseRefused::TooMuchMemory);
            }
        }
        let at = match known {
            Some(at) => at,
            None if self.rosters.len() >= ROSTERS_MAX => return Err(LeaseRefused::TooManyGroups),
            None => {
                let roster = Roster::new(shards);
                let at = self.rosters.insert(Kept { key: key.clone(), roster, bytes: 0, due: None });
                self.keys.insert(key, at);
                at
            }
        };
        self.with(at, out, |roster, numbers, replies| {
            roster.widen(shards);
            roster.join((requester, join), now, numbers, replies)
        })
    }

    /// Runs `work` on a group, then updates its size and deadline. A group left without members is removed.
    fn with<T>(
        &mut self,
        at: usize,
        out: &mut Vec<MemberReply>,
        work: impl FnOnce(&mut Roster, &mut Numbers, &mut Vec<RosterReply>) -> T,
    ) -> T {
        let Kept { key, roster, bytes, due } = &mut self.rosters[at];
        let (stream, mut replies) = (key.0, Vec::new());
        let done = work(roster, &mut self.numbers, &mut replies);
        if let Some(before) = due.take() {
            self.due.remove(&(before, at));
        }
        self.bytes -= *bytes;
        if roster.is_empty() {
            let kept = self.rosters.remove(at);
            self.keys.remove(&kept.key);
        } else {
            *bytes = roster.bytes() + 2 * key.1.len();
            self.bytes += *bytes;
            *due = roster.next_deadline();
            self.due.extend(due.map(|due| (due, at)));
        }
        let reply = |replies| match replies {
            Ok(view) => Reply::Leases(Box::new(view)),
            Err(why) => Reply::Refused(RequestRefused::Lease(why)),
        };
        out.extend(replies.into_iter().map(|(requester, replies)| MemberReply {
            stream,
            requester,
            reply: reply(replies),
        }));
        done
    }

    /// Replies to a waiting heartbeat at once, because its sender has cancelled it.
    pub(crate) fn cancel(
        &mut self,
        requester: Requester,
        stream: StreamUid,
        now: Tick,
        out: &mut Vec<MemberReply>,
    ) {
        let of_stream = self.rosters.iter().filter(|(_, kept)| kept.key.0 == stream);
        let waits = of_stream.filter_map(|(at, kept)| Some((at, kept.roster.waits(requester)?)));
        for (at, member) in waits.collect::<Vec<_>>() {
            self.with(at, out, |roster, _, replies| roster.reply_to_waiting(Some(member), now, replies));
        }
    }

    /// Replies to all waiting heartbeats, because the broker is shutting down.
    pub(crate) fn reply_to_all(&mut self, now: Tick, out: &mut Vec<MemberReply>) {
        let all: Vec<usize> = self.rosters.iter().map(|(at, _)| at).collect();
        for at in all {
            self.with(at, out, |roster, _, replies| roster.reply_to_waiting(None, now, replies));
        }
    }

    /// Drops all members of a stream's groups, because the core no longer leads its shard 0.
    pub fn close(&mut self, stream: StreamUid, out: &mut Vec<MemberReply>) {
        let groups = self.keys.range((stream, Box::default())..).take_while(|(key, _)| key.0 == stream);
        for at in groups.map(|(_, at)| *at).collect::<Vec<_>>() {
            self.with(at, out, |roster, _, replies| roster.close(replies));
        }
    }

    /// Removes the members of a stream whose shard 0 moves to another core.
    pub fn take(&mut self, stream: StreamUid) -> Leases {
        let mut taken = Leases { numbers: Numbers { ..self.numbers }, ..Leases::default() };
        for (_, at) in self.keys.extract_if((stream, Box::default()).., |key, _| key.0 == stream) {
            let kept = self.rosters.remove(at);
            self.bytes -= kept.bytes;
            kept.due.iter().for_each(|due| _ = self.due.remove(&(*due, at)));
            taken.rosters.insert(kept);
        }
        taken
    }

    /// Adds the members that another core has taken, and continues its numbers.
    pub fn extend(&mut self, taken: Leases) {
        self.numbers.newest = self.numbers.newest.max(taken.numbers.newest);
        for (_, kept) in taken.rosters {
            let at = self.rosters.vacant_key();
            self.keys.insert(kept.key.clone(), at);
            self.due.extend(kept.due.map(|due| (due, at)));
            self.bytes += kept.bytes;
            self.rosters.insert(kept);
        }
    }

    /// When [`Self::tick`] is next due.
    pub(crate) fn next_deadline(&self) -> Option<Tick> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Ends the terms and waits that are due.
    pub fn tick(&mut self, now: Tick, out: &mut Vec<MemberReply>) {
        while let Some((_, at)) = self.due.first().copied().filter(|(due, _)| *due <= now) {
            self.with(at, out, |roster, numbers, replies| roster.advance(now, numbers, replies));
        }
    }
}
