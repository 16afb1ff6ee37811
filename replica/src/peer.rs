//! The leader's side of its session with one member.
//! Invariants: a session number is never used twice in a term; a peer counts only with the replica id that a set lists.
//!
//! An idle shard sends nothing; a new commit offset travels with the next batch, or alone after 20 ms. If retention overtakes
//! a member, it restarts from the leader's oldest record. After a trim, that record may lie inside a batch, and the leader
//! sends only the rest of the batch.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use crate::planted::Defect;
use crate::storage::Storage;
use crate::{Ack, Assignment, Body, LOGS, Member, ReplicaId, Session, Status, Vote, Voter};

const FENCE_RETRY: Duration = Duration::from_secs(1);
/// A new member drops fences until it has read its assignment, which takes a moment. The pause doubles with each retry.
const FENCE_RETRY_FIRST: Duration = Duration::from_millis(20);
/// How long a follower that lacks batches may store nothing, and still be in sync.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a follower stores what the leader has stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Current,
    /// It is stalled unless it stores more by then.
    Behind(Tick),
    Stalled,
}

#[derive(Debug)]
pub(crate) struct Peer {
    pub member: Member,
    /// Its replica id in each voter set.
    listed: [Option<ReplicaId>; 2],
    pub session: Session,
    pub fence_at: Tick,
    fence_retry: Duration,
    pub vote: Option<Vote>,
    /// What it was last sent. `None` until it is attached.
    pub status: Option<Status>,
    /// The leader's ends when it was attached.
    pub attached: [Offset; LOGS],
    /// It has been sent the whole log, so new batches go straight to it.
    pub live: [bool; LOGS],
    pub ack: Ack,
    /// The last `Cleaned` that it sent, and that it was sent.
    pub cleaned: Offset,
    pub cleaned_sent: Offset,
    progress: [Progress; LOGS],
}

impl Peer {
    pub(crate) fn new(member: Member, storage: &mut Storage) -> Peer {
        storage.sessions += 1;
        Peer {
            member,
            listed: [None; 2],
            session: Session { ballot: storage.state.ballot, number: storage.sessions },
            fence_at: Tick::ZERO,
            fence_retry: FENCE_RETRY,
            vote: None,
            status: None,
            attached: [Offset(0); LOGS],
            live: [false; LOGS],
            ack: Ack::default(),
            cleaned: Offset(0),
            cleaned_sent: Offset(0),
            progress: [Progress::Current; LOGS],
        }
    }

    /// A member that was added during the term.
    pub(crate) fn joining(member: Member, storage: &mut Storage) -> Peer {
        Peer { fence_retry: FENCE_RETRY_FIRST, ..Peer::new(member, storage) }
    }

    pub(crate) fn set_voters(&mut self, assignment: &Assignment) {
        let find = |set: &Vec<Voter>| Some(set.iter().find(|voter| voter.node == self.member.node)?.replica);
        self.listed = [&assignment.voters, &assignment.next_voters].map(find);
    }

    /// Its vote, if that voter set lists the replica that cast it.
    pub(crate) fn vote_in(&self, set: usize) -> Option<&Vote> {
        let listed = self.listed[set]?;
        self.vote.as_ref().filter(|vote| vote.replica == listed || Defect::LearnerCounted.planted())
    }

    /// Its vote, if it counts in either set.
    pub(crate) fn counted_vote(&self) -> Option<&Vote> {
        self.vote_in(0).or_else(|| self.vote_in(1))
    }

    /// Whether it is intact, has caught up, receives each batch as the leader appends it, and keeps storing them.
    pub(crate) fn is_in_sync(&self) -> bool {
        // Each session restarts the stall timeout, so having been sent the log is not enough.
        let caught_up = (0..LOGS).all(|log| self.ack.logs[log].stored >= self.attached[log]);
        self.ack.intact
            && caught_up
            && self.live == [true; LOGS]
            && !self.progress.contains(&Progress::Stalled)
    }

    pub(crate) fn take_ack(&mut self, ack: Ack) {
        for log in 0..LOGS {
            if ack.logs[log].stored > self.ack.logs[log].stored {
                self.progress[log] = Progress::Current;
            }
        }
        self.ack = ack;
    }

    /// Compares what it has stored with the leader's logs in `own_ack`.
    pub(crate) fn check_progress(&mut self, own_ack: &Ack, now: Tick) {
        for (log, progress) in self.progress.iter_mut().enumerate() {
            *progress = match *progress {
                _ if self.ack.logs[log].stored >= own_ack.logs[log].stored => Progress::Current,
                Progress::Current => Progress::Behind(now + STALL_TIMEOUT),
                Progress::Behind(until) if until <= now => Progress::Stalled,
                same => same,
            };
        }
    }

    /// When it is fenced again, or stops being in sync.
    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        let stalls = |progress| if let Progress::Behind(until) = progress { Some(until) } else { None };
        match self.vote {
            None => Some(self.fence_at),
            Some(_) => self.progress.into_iter().filter_map(stalls).min(),
        }
    }

    pub(crate) fn send(&self, body: Body, storage: &mut Storage) {
        storage.send(&self.member.node, self.session, body);
    }

    /// Sends a fence if one is due.
    pub(crate) fn fence(&mut self, now: Tick, storage: &mut Storage) {
        if self.vote.is_none() && self.fence_at <= now {
            self.fence_at = now + self.fence_retry;
            self.fence_retry = FENCE_RETRY.min(self.fence_retry * 2);
            self.send(Body::Fence, storage);
        }
    }

    /// Starts a new session.
    pub(crate) fn restart(&mut self, storage: &mut Storage) {
        let fresh = Peer::new(self.member.clone(), storage);
        *self = Peer { listed: self.listed, fence_retry: self.fence_retry, ..fresh };
    }
}
