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
use crate::{
    Ack, Assignment, Batch, Body, FollowerReport, Halt, LOGS, Output, Phase, Read, Session, Status, Vote,
    Voter,
};

const FENCE_RETRY: Duration = Duration::from_secs(1);
/// How long a write or read may go without progress before the leader stops serving.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a new commit offset waits for a batch to travel with.
pub const COMMIT_DELAY: Duration = Duration::from_millis(20);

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
enum Stage {
    Fencing,
    Promoting(Promotion),
    Leading { inherited: [Offset; LOGS] },
}

#[derive(Debug)]
pub struct Leader {
    stage: Stage,
    peers: Vec<Peer>,
    /// The sync that stores the leader's own ballot.
    ballot_sync: Ticket,
    pub serving: bool,
    /// It has asked to be replaced, and has not served since.
    resigned: bool,
    /// When it resigns if its recovery hears nothing more from the voters.
    stalled_at: Option<Tick>,
    status: Status,
    /// When followers get a status that differs only in its commit offsets.
    status_at: Option<Tick>,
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
            stage: Stage::Fencing,
            peers: others.map(|voter| Peer::new(voter.clone(), session)).collect(),
            ballot_sync: storage.sync(),
            serving: false,
            resigned: false,
            stalled_at: None,
            status_at: None,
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
        self.stalled_at = None;
        match (body, &mut self.stage) {
            (Body::Vote(vote), _) => {
                storage.time_ms = storage.time_ms.max(vote.time_ms);
                peer.vote = Some(vote);
            }
            (body, Stage::Promoting(promotion)) => promotion.receive(index, body, storage)?,
            (Body::Ack(ack), Stage::Leading { .. }) => peer.ack = ack,
            (Body::Lagging { log }, _) => peer.live[log] = false,
            (Body::Fetch { log, terms }, Stage::Leading { .. }) => {
                peer.live[log] = false;
                serve_fetch(&peer.voter.node, peer.session, log, &terms, storage)
            }
            _ => {}
        }
        Ok(())
    }

    pub fn link_failed(&mut self, node: &NodeId) {
        let Some(index) = self.peers.iter().position(|peer| peer.voter.node == *node) else { return };
        if Defect::OldSessionConfirmed.planted() && self.serving {
            self.peers[index].ack.round = u64::MAX;
            return;
        }
        self.peers[index].restart();
        if let Stage::Promoting(promotion) = &self.stage
            && promotion.sources().any(|source| source == index)
        {
            // A page that another source still sends must not reach the next promotion.
            promotion.sources().for_each(|source| self.peers[source].restart());
            self.stage = Stage::Fencing;
        }
    }

    pub fn page_read(&mut self, read: &Read, batches: Vec<Batch>, storage: &mut Storage) {
        if let Some(index) = self.peer(&read.peer, read.session) {
            self.peers[index].live[read.log] = send_page(read, batches, storage);
        }
    }

    pub fn stop_shipping(&mut self, node: &NodeId, log: usize, storage: &mut Storage) {
        for peer in self.peers.iter_mut().filter(|peer| peer.live[log] && peer.voter.node == *node) {
            peer.live[log] = false;
            peer.send(Body::Lagging { log }, storage);
        }
    }

    pub fn ship(&mut self, log: usize, batch: &Batch, storage: &mut Storage) {
        self.status_at = Some(Tick::ZERO);
        for peer in self.peers.iter().filter(|peer| peer.live[log]) {
            peer.send(Body::Append { log, batch: batch.clone() }, storage);
        }
    }

    pub fn confirm(&mut self, round: u64, time_ms: u64) {
        (self.status.round, self.status.time_ms) = (round, time_ms);
    }

    pub fn phase(&self) -> Phase {
        match self.stage {
            _ if self.serving => Phase::Serving,
            _ if self.resigned => Phase::Resigned,
            Stage::Fencing => Phase::Fencing,
            _ => Phase::Recovering,
        }
    }

    pub fn followers(&self) -> Vec<FollowerReport> {
        let report = |peer: &Peer| {
            let logs = self.status.logs.iter().zip(&peer.ack.logs);
            FollowerReport {
                node: peer.voter.node.clone(),
                in_sync: peer.counted_vote().is_some() && peer.ack.intact && peer.live == [true; LOGS],
                lag: peer
                    .status
                    .map(|_| logs.map(|(own, ack)| own.committed.0.saturating_sub(ack.stored.0)).sum()),
            }
        };
        self.peers.iter().map(report).collect()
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
        fences
            .chain(self.deadlines.into_iter().flatten().filter(|_| self.serving))
            .chain(self.status_at)
            .chain(self.stalled_at)
            .min()
    }

    pub fn advance(&mut self, now: Tick, storage: &mut Storage) {
        self.advance_term(now, storage);
        self.stalled_at =
            (self.phase() == Phase::Recovering).then(|| self.stalled_at.unwrap_or(now + QUORUM_TIMEOUT));
        if self.stalled_at.take_if(|at| *at <= now).is_some() {
            self.resigned = true;
            storage.out.push(Output::Resign);
        }
    }

    fn advance_term(&mut self, now: Tick, storage: &mut Storage) {
        for peer in self.peers.iter_mut().filter(|peer| peer.vote.is_none() && peer.fence_at <= now) {
            peer.fence_at = now + FENCE_RETRY;
            peer.send(Body::Fence, storage);
        }
        if matches!(self.stage, Stage::Fencing)
            && storage.is_done(self.ballot_sync)
            && let Some(promotion) = Promotion::decide(storage.vote(), &self.peers)
        {
            self.stage = Stage::Promoting(promotion);
        }
        if let Stage::Promoting(promotion) = &mut self.stage
            && let Some(inherited) = promotion.advance(&self.peers, storage)
        {
            // The inherited start may rely on any inherited batch.
            self.status.logs.iter_mut().zip(inherited).for_each(|(log, end)| log.barrier = end);
            self.stage = Stage::Leading { inherited };
        }
        let Stage::Leading { inherited } = self.stage else { return };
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
        self.send_status(now, storage);
    }

    fn send_status(&mut self, now: Tick, storage: &mut Storage) {
        let due = self.status_at.take().unwrap_or(now + COMMIT_DELAY);
        let urgent = |status: Status| (status.round, status.logs.map(|log| (log.start, log.barrier)));
        for peer in
            self.peers.iter_mut().filter(|peer| peer.vote.is_some() && peer.status != Some(self.status))
        {
            if now < due && peer.status.map(urgent) == Some(urgent(self.status)) {
                self.status_at = Some(due);
                continue;
            }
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
                (self.serving, self.resigned) = (true, false);
                storage.out.push(Output::Serving);
            }
            Some(deadline) if self.serving && *deadline <= now => {
                (self.serving, self.resigned) = (false, true);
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
