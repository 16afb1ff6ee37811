//! One term at its leader: fences the voters, ships batches, and decides what is committed.
//! Invariants: a majority consists of intact voters and includes the leader; only a batch of this term advances the commit
//! offset; it serves only once every inherited batch is committed; an idle leader sends nothing.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::id::{NodeId, Offset};

use crate::copy::{send_page, serve_fetch};
use crate::planted::Defect;
use crate::promotion::Promotion;
use crate::storage::{Storage, Ticket};
use crate::{Ack, Assignment, Batch, Body, Halt, LOGS, Output, Read, Session, Status, Vote, Voter};

const FENCE_RETRY: Duration = Duration::from_secs(1);
/// How long a write or read may go without progress before the leader stops serving.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// The leader's side of a session.
#[derive(Debug)]
pub struct Peer {
    voter: Voter,
    session: Session,
    fence_at: Tick,
    vote: Option<Vote>,
    /// What it was last sent. `None` until it is attached.
    status: Option<Status>,
    /// It has been sent the whole log, so new batches go straight to it.
    live: [bool; LOGS],
    ack: Ack,
}

impl Peer {
    fn new(voter: Voter, session: Session) -> Peer {
        Peer {
            voter,
            session,
            fence_at: Tick::ZERO,
            vote: None,
            status: None,
            live: [false; LOGS],
            ack: Ack::default(),
        }
    }

    /// Its vote, unless the node now has another replica than the one that is listed.
    pub fn counted_vote(&self) -> Option<&Vote> {
        self.vote
            .as_ref()
            .filter(|vote| vote.replica == self.voter.replica || Defect::LearnerCounted.planted())
    }

    pub fn send(&self, body: Body, storage: &mut Storage) {
        storage.send(&self.voter.node, self.session, body);
    }

    fn restart(&mut self) {
        *self = Peer::new(self.voter.clone(), Session { number: self.session.number + 1, ..self.session });
    }
}

/// The size of a majority of the leader and its peers.
pub fn majority(peers: &[Peer]) -> usize {
    peers.len().div_ceil(2) + 1
}

#[derive(Debug)]
enum Phase {
    Fencing,
    Promoting(Promotion),
    Leading { inherited: [Offset; LOGS] },
}

#[derive(Debug)]
pub struct Leader {
    phase: Phase,
    peers: Vec<Peer>,
    /// The sync that stores the leader's own ballot.
    ballot_sync: Ticket,
    pub serving: bool,
    status: Status,
    confirmed: u64,
    /// Where each log will start once its barrier is complete.
    trims: [Option<Offset>; LOGS],
    /// When the commit of each log, and the confirmation, time out.
    deadlines: [Option<Tick>; LOGS + 1],
}

impl Leader {
    /// `round` must exceed every confirmation round of this replica's earlier terms.
    pub fn new(assignment: &Assignment, round: u64, storage: &mut Storage) -> Leader {
        storage.state.ballot = assignment.ballot;
        let session = Session { ballot: assignment.ballot, number: 0 };
        let others = assignment.voters.iter().filter(|voter| voter.node != assignment.leader);
        Leader {
            phase: Phase::Fencing,
            peers: others.map(|voter| Peer::new(voter.clone(), session)).collect(),
            ballot_sync: storage.sync(),
            serving: false,
            status: Status { round, ..Status::default() },
            confirmed: 0,
            trims: [None; LOGS],
            deadlines: [None; LOGS + 1],
        }
    }

    /// The peer whose current session this is.
    pub fn peer(&self, node: &NodeId, session: Session) -> Option<usize> {
        self.peers.iter().position(|peer| peer.session == session && peer.voter.node == *node)
    }

    pub fn receive(&mut self, index: usize, body: Body, storage: &mut Storage) -> Result<(), Halt> {
        let peer = &mut self.peers[index];
        match (body, &mut self.phase) {
            (Body::Vote(vote), _) => peer.vote = Some(vote),
            (body, Phase::Promoting(promotion)) => promotion.receive(index, body, storage)?,
            (Body::Ack(ack), Phase::Leading { .. }) => peer.ack = ack,
            (Body::Fetch { log, terms }, Phase::Leading { .. }) => {
                serve_fetch(&peer.voter.node, peer.session, log, &terms, storage)
            }
            _ => {}
        }
        Ok(())
    }

    pub fn link_failed(&mut self, node: &NodeId) {
        let Some(index) = self.peers.iter().position(|peer| peer.voter.node == *node) else { return };
        self.peers[index].restart();
        if let Phase::Promoting(promotion) = &self.phase
            && promotion.sources().any(|source| source == index)
        {
            // A page that another source still sends must not reach the next promotion.
            promotion.sources().for_each(|source| self.peers[source].restart());
            self.phase = Phase::Fencing;
        }
    }

    pub fn page_read(&mut self, read: &Read, batches: Vec<Batch>, storage: &mut Storage) {
        if let Some(index) = self.peer(&read.peer, read.session) {
            self.peers[index].live[read.log] = send_page(read, batches, storage);
        }
    }

    pub fn ship(&self, log: usize, batch: &Batch, storage: &mut Storage) {
        for peer in self.peers.iter().filter(|peer| peer.live[log]) {
            peer.send(Body::Append { log, batch: batch.clone() }, storage);
        }
    }

    pub fn confirm(&mut self, round: u64) {
        self.status.round = round;
    }

    pub fn trim(&mut self, log: usize, start: Offset, storage: &Storage) -> bool {
        let accepted = self.trims[log].is_none()
            && (start <= storage.state.committed[log] || Defect::TrimAboveCommit.planted());
        if accepted {
            self.trims[log] = Some(start);
            self.status.logs[log].barrier = storage.state.committed[log];
        }
        accepted
    }

    pub fn next_timeout(&self) -> Option<Tick> {
        let fences = self.peers.iter().filter(|peer| peer.vote.is_none()).map(|peer| peer.fence_at);
        fences.chain(self.deadlines.into_iter().flatten().filter(|_| self.serving)).min()
    }

    pub fn advance(&mut self, now: Tick, storage: &mut Storage) {
        for peer in self.peers.iter_mut().filter(|peer| peer.vote.is_none() && peer.fence_at <= now) {
            peer.fence_at = now + FENCE_RETRY;
            peer.send(Body::Fence, storage);
        }
        if matches!(self.phase, Phase::Fencing)
            && storage.is_done(self.ballot_sync)
            && let Some(promotion) = Promotion::decide(storage.vote(), &self.peers)
        {
            self.phase = Phase::Promoting(promotion);
        }
        if let Phase::Promoting(promotion) = &mut self.phase
            && let Some(inherited) = promotion.advance(&self.peers, storage)
        {
            // The inherited start may rely on any inherited batch.
            self.status.logs.iter_mut().zip(inherited).for_each(|(log, end)| log.barrier = end);
            self.phase = Phase::Leading { inherited };
        }
        let Phase::Leading { inherited } = self.phase else { return };
        let own = Ack {
            intact: storage.durable.intact,
            round: self.status.round,
            logs: std::array::from_fn(|log| storage.ack(log)),
        };
        for (log, inherited) in inherited.into_iter().enumerate() {
            self.advance_log(log, inherited, &own, storage);
        }
        let round =
            self.quorum(&own, |ack| ack.round + u64::from(Defect::StaleConfirm.planted())).min(own.round);
        if round > self.confirmed {
            (self.confirmed, self.deadlines[LOGS]) = (round, None);
            storage.out.push(Output::Confirmed { round });
        }
        self.update_serving(now, storage);
        for peer in
            self.peers.iter_mut().filter(|peer| peer.vote.is_some() && peer.status != Some(self.status))
        {
            if peer.status.replace(self.status).is_none() {
                peer.send(Body::Attach(storage.ends()), storage);
            }
            peer.send(Body::Status(self.status), storage);
        }
    }

    fn advance_log(&mut self, log: usize, inherited: Offset, own: &Ack, storage: &mut Storage) {
        let stored = self.quorum(own, |ack| ack.logs[log].stored);
        // An inherited batch on a majority can still be replaced by a log with a later term.
        if stored > storage.state.committed[log]
            && (stored > inherited || Defect::InheritedCommittedByCount.planted())
        {
            storage.commit(log, stored);
            self.deadlines[log] = None;
        }
        if let Some(start) = self.trims[log] {
            let barrier = self.status.logs[log].barrier;
            storage.sync_to(log, barrier);
            if self.quorum(own, |ack| ack.logs[log].synced) >= barrier || Defect::TrimWithoutBarrier.planted()
            {
                storage.trim(log, start);
                self.trims[log] = None;
            }
        }
        self.status.logs[log].committed = storage.state.committed[log];
        self.status.logs[log].start = storage.logs[log].history.first().end;
    }

    /// Starts serving when nothing waits for a majority, and stops when something has waited too long.
    fn update_serving(&mut self, now: Tick, storage: &mut Storage) {
        let logs = (0..LOGS).map(|log| storage.state.committed[log] < storage.end(log));
        for (deadline, waits) in
            self.deadlines.iter_mut().zip(logs.chain([self.confirmed < self.status.round]))
        {
            *deadline = waits.then(|| deadline.unwrap_or(now + QUORUM_TIMEOUT));
        }
        let ignored = usize::from(Defect::ServingBeforeCommit.planted());
        match self.deadlines[ignored..].iter().flatten().min() {
            None if !self.serving => {
                self.serving = true;
                storage.out.push(Output::Serving);
            }
            Some(deadline) if self.serving && *deadline <= now => {
                self.serving = false;
                storage.out.extend([Output::NotServing, Output::Resign]);
            }
            _ => {}
        }
    }

    /// The greatest value that a majority has reached.
    fn quorum<T: Ord + Default>(&self, own: &Ack, value: impl Fn(&Ack) -> T) -> T {
        let acks = || {
            self.peers.iter().filter(|peer| peer.counted_vote().is_some()).map(|peer| &peer.ack).chain([own])
        };
        let values = || acks().filter(|ack| ack.intact && own.intact).map(&value);
        let reached = values()
            .filter(|candidate| values().filter(|other| other >= candidate).count() >= majority(&self.peers));
        let reached = reached.max().unwrap_or_default();
        if Defect::LeaderNotInMajority.planted() { reached } else { reached.min(value(own)) }
    }
}
