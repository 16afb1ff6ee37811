//! The leader's side of its session with one member.
//! Invariants: a session number is never used twice in a term; a peer counts only with the replica id that a set lists.

use std::time::Duration;

use felix_runtime::clock::Tick;

use crate::planted::Defect;
use crate::storage::Storage;
use crate::{Ack, Assignment, Body, LOGS, Member, ReplicaId, Session, Status, Vote, Voter};

const FENCE_RETRY: Duration = Duration::from_secs(1);
/// A new member drops fences until it has read its assignment, which takes a moment. The pause doubles with each retry.
const FENCE_RETRY_FIRST: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Peer {
    pub member: Member,
    /// Its replica id in each voter set.
    listed: [Option<ReplicaId>; 2],
    pub session: Session,
    pub fence_at: Tick,
    fence_retry: Duration,
    pub vote: Option<Vote>,
    /// What it was last sent. `None` until it is attached.
    pub status: Option<Status>,
    /// It has been sent the whole log, so new batches go straight to it.
    pub live: [bool; LOGS],
    pub ack: Ack,
}

impl Peer {
    pub fn new(member: Member, storage: &mut Storage) -> Peer {
        storage.sessions += 1;
        Peer {
            member,
            listed: [None; 2],
            session: Session { ballot: storage.state.ballot, number: storage.sessions },
            fence_at: Tick::ZERO,
            fence_retry: FENCE_RETRY,
            vote: None,
            status: None,
            live: [false; LOGS],
            ack: Ack::default(),
        }
    }

    /// A member that was added during the term.
    pub fn joining(member: Member, storage: &mut Storage) -> Peer {
        Peer { fence_retry: FENCE_RETRY_FIRST, ..Peer::new(member, storage) }
    }

    pub fn set_voters(&mut self, assignment: &Assignment) {
        let find = |set: &Vec<Voter>| Some(set.iter().find(|voter| voter.node == self.member.node)?.replica);
        self.listed = [&assignment.voters, &assignment.next_voters].map(find);
    }

    /// Its vote, if that voter set lists the replica that cast it.
    pub fn vote_in(&self, set: usize) -> Option<&Vote> {
        let listed = self.listed[set]?;
        self.vote.as_ref().filter(|vote| vote.replica == listed || Defect::LearnerCounted.planted())
    }

    /// Its vote, if it counts in either set.
    pub fn counted_vote(&self) -> Option<&Vote> {
        self.vote_in(0).or_else(|| self.vote_in(1))
    }

    /// Whether it is intact and receives each batch as the leader appends it.
    pub fn is_in_sync(&self) -> bool {
        self.ack.intact && self.live == [true; LOGS]
    }

    pub fn send(&self, body: Body, storage: &mut Storage) {
        storage.send(&self.member.node, self.session, body);
    }

    /// Sends a fence if one is due.
    pub fn fence(&mut self, now: Tick, storage: &mut Storage) {
        if self.vote.is_none() && self.fence_at <= now {
            self.fence_at = now + self.fence_retry;
            self.fence_retry = FENCE_RETRY.min(self.fence_retry * 2);
            self.send(Body::Fence, storage);
        }
    }

    /// Starts a new session.
    pub fn restart(&mut self, storage: &mut Storage) {
        let fresh = Peer::new(self.member.clone(), storage);
        *self = Peer { listed: self.listed, fence_retry: self.fence_retry, ..fresh };
    }
}
