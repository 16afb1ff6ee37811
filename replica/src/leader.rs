//! One term at its leader: fences the voters, ships batches, and decides what is committed.
//! Invariants: a majority consists of intact voters and includes the leader; only a batch of this term advances the commit
//! offset; it serves only once every inherited batch is committed; an idle leader sends nothing.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::id::{NodeId, Offset};

use crate::copy::{send_page, serve_fetch};
use crate::handover::Handover;
use crate::lease::{Lease, TAKEOVER_WAIT};
use crate::peer::Peer;
use crate::planted::Defect;
use crate::promotion::Promotion;
use crate::storage::{Storage, Ticket};
use crate::{
    Ack, Assignment, Batch, Body, FollowerReport, Halt, LOGS, Output, Phase, Position, Read, Session, Status,
    Voter,
};

/// How long a write or read may go without progress before the leader stops serving.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a new commit offset waits for a batch to travel with.
pub(crate) const COMMIT_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug)]
enum Stage {
    Fencing,
    /// It has the votes, but an earlier leader may hold a lease until then.
    Outwaiting(Tick),
    Promoting(Promotion),
    Leading {
        inherited: [Offset; LOGS],
    },
}

/// What a majority of each voter set must have synced and confirmed before either set is safe alone.
#[derive(Clone, Copy, Debug)]
struct Barrier {
    ends: [Offset; LOGS],
    round: u64,
}

#[derive(Debug)]
pub(crate) struct Leader {
    assignment: Assignment,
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
    /// The latest round that the host waits for, and the latest reported to it.
    wanted: u64,
    confirmed: u64,
    lease: Lease,
    /// What it has acknowledged alone, under its lease.
    pub released: [Offset; LOGS],
    barrier: Option<Barrier>,
    /// The latest `voters_generation` whose barrier is complete.
    pub reconfigured: Option<u64>,
    handover: Handover,
    /// Where each log will start once its barrier is complete.
    trims: [Option<Offset>; LOGS],
    /// The starts that a majority has stored.
    pub stored_starts: [Offset; LOGS],
    /// When the commit of each log, and the confirmation, time out.
    deadlines: [Option<Tick>; LOGS + 1],
}

impl Leader {
    pub(crate) fn new(assignment: &Assignment, storage: &mut Storage) -> Leader {
        storage.state.ballot = assignment.ballot;
        let others = assignment.members.iter().filter(|member| member.node != assignment.leader);
        let mut peers: Vec<Peer> = others.map(|member| Peer::new(member.clone(), storage)).collect();
        peers.iter_mut().for_each(|peer| peer.set_voters(assignment));
        let round = storage.next_round();
        Leader {
            assignment: assignment.clone(),
            stage: Stage::Fencing,
            peers,
            ballot_sync: storage.sync(),
            serving: false,
            resigned: false,
            stalled_at: None,
            status_at: None,
            status: Status { round, ..Status::default() },
            wanted: round,
            confirmed: 0,
            lease: Lease::default(),
            released: [Offset(0); LOGS],
            barrier: None,
            reconfigured: None,
            handover: Handover::Idle,
            trims: [None; LOGS],
            stored_starts: [Offset(0); LOGS],
            deadlines: [None; LOGS + 1],
        }
    }

    /// Takes a later assignment of its term.
    pub(crate) fn reassign(&mut self, assignment: &Assignment, storage: &mut Storage) {
        let reconfigures = assignment.voters_generation != self.assignment.voters_generation;
        if reconfigures || assignment.members != self.assignment.members {
            self.restart_promotion(storage);
            self.peers.retain(|peer| assignment.members.contains(&peer.member));
            for member in assignment.members.iter().filter(|member| member.node != assignment.leader) {
                if self.peers.iter().all(|peer| peer.member != *member) {
                    self.peers.push(Peer::joining(member.clone(), storage));
                }
            }
            self.peers.iter_mut().for_each(|peer| peer.set_voters(assignment));
        }
        self.assignment = assignment.clone();
        if reconfigures && matches!(self.stage, Stage::Leading { .. }) {
            self.status.round = storage.next_round();
            self.raise_barrier(storage.ends());
        }
    }

    /// The peer that `session` currently belongs to.
    pub(crate) fn peer(&self, node: &NodeId, session: Session) -> Option<usize> {
        self.peers.iter().position(|peer| peer.session == session && peer.member.node == *node)
    }

    pub(crate) fn receive(&mut self, index: usize, body: Body, storage: &mut Storage) -> Result<(), Halt> {
        let peer = &mut self.peers[index];
        self.stalled_at = None;
        match (body, &mut self.stage) {
            (Body::Vote(vote), _) => {
                storage.time_ms = storage.time_ms.max(vote.time_ms);
                peer.vote = Some(vote);
            }
            (Body::Cleaned(end), _) => peer.cleaned = end,
            (body, Stage::Promoting(promotion)) => promotion.receive(index, body, storage)?,
            (Body::Ack(ack), Stage::Leading { .. }) => peer.take_ack(ack),
            (Body::Lagging { log }, _) => peer.live[log] = false,
            (Body::Fetch { log, terms }, Stage::Leading { .. }) => {
                peer.live[log] = false;
                serve_fetch(&peer.member.node, peer.session, log, &terms, storage)
            }
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn link_failed(&mut self, node: &NodeId, storage: &mut Storage) {
        let Some(index) = self.peers.iter().position(|peer| peer.member.node == *node) else { return };
        if Defect::OldSessionConfirmed.planted() && self.serving {
            self.peers[index].ack.round = u64::MAX;
            return;
        }
        self.peers[index].restart(storage);
        if matches!(&self.stage, Stage::Promoting(promotion) if promotion.sources().any(|source| source == index))
        {
            self.restart_promotion(storage);
        }
    }

    /// Fences a follower again, unless it has voted in a later session than the one that it left.
    /// A replica that was reopened does not know which session it left, and sends the number 0.
    pub(crate) fn detached(&mut self, node: &NodeId, session: Session, storage: &mut Storage) {
        match self.peers.iter_mut().find(|peer| peer.member.node == *node) {
            Some(peer) if peer.session == session || session.number == 0 => self.link_failed(node, storage),
            Some(peer) => peer.fence_at = Tick::ZERO,
            None => {}
        }
    }

    pub(crate) fn page_read(&mut self, read: &Read, batches: Vec<Batch>, storage: &mut Storage) {
        if let Some(index) = self.peer(&read.peer, read.session) {
            self.peers[index].live[read.log] = send_page(read, batches, storage);
        }
    }

    pub(crate) fn stop_shipping(&mut self, node: &NodeId, log: usize, storage: &mut Storage) {
        for peer in self.peers.iter_mut().filter(|peer| peer.live[log] && peer.member.node == *node) {
            peer.live[log] = false;
            peer.send(Body::Lagging { log }, storage);
        }
    }

    pub(crate) fn ship(&mut self, log: usize, batch: &Batch, storage: &mut Storage) {
        self.status_at = Some(Tick::ZERO);
        for peer in self.peers.iter().filter(|peer| peer.live[log]) {
            peer.send(Body::Append { log, batch: batch.clone() }, storage);
        }
    }

    pub(crate) fn confirm(&mut self, round: u64, time_ms: u64) {
        (self.wanted, self.status.time_ms) = (round, time_ms);
    }

    pub(crate) fn phase(&self) -> Phase {
        match self.stage {
            _ if matches!(self.handover, Handover::Paused { drained: true, .. }) => Phase::HandingOver,
            _ if self.serving => Phase::Serving,
            _ if self.resigned => Phase::Resigned,
            Stage::Fencing => Phase::Fencing,
            _ => Phase::Recovering,
        }
    }

    pub(crate) fn is_paused(&self) -> bool {
        matches!(self.handover, Handover::Paused { .. })
    }

    /// Whether that peer has voted with a replica that no voter set lists.
    pub(crate) fn is_learner(&self, node: &NodeId) -> bool {
        self.peers.iter().any(|peer| peer.member.node == *node && peer.counted_vote().is_none())
    }

    /// Whether the voters that are in sync form a majority, given `extra` more votes.
    pub(crate) fn has_in_sync_majority(&self, extra: usize) -> bool {
        self.assignment.sets().all(|(index, set)| {
            let in_sync = self.peers.iter().filter(|peer| peer.vote_in(index).is_some() && peer.is_in_sync());
            in_sync.count() + extra > set.len() / 2
        })
    }

    pub(crate) fn followers(&self) -> Vec<FollowerReport> {
        let report = |peer: &Peer| {
            let logs = self.status.logs.iter().zip(&peer.ack.logs);
            FollowerReport {
                node: peer.member.node.clone(),
                replica: peer.vote.map(|vote| vote.replica),
                in_sync: peer.is_in_sync(),
                lag: peer.status.map(|_| {
                    logs.map(|(own_ack, ack)| own_ack.committed.0.saturating_sub(ack.stored.0)).sum()
                }),
            }
        };
        self.peers.iter().map(report).collect()
    }

    pub(crate) fn follower_ends(&self, log: usize) -> impl Iterator<Item = Offset> {
        self.peers.iter().map(move |peer| peer.ack.logs[log].stored)
    }

    pub(crate) fn trim(&mut self, log: usize, start: Offset, storage: &Storage) -> bool {
        let accepted = self.trims[log].is_none()
            && (start <= storage.state.committed[log] || Defect::TrimAboveCommit.planted());
        if accepted {
            self.trims[log] = Some(start);
            self.status.logs[log].barrier = self.status.logs[log].barrier.max(storage.state.committed[log]);
        }
        accepted
    }

    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        let peers = self.peers.iter().filter_map(Peer::next_timeout);
        peers
            .chain(self.deadlines.into_iter().flatten().filter(|_| self.serving))
            .chain(self.status_at)
            .chain(self.stalled_at)
            .chain(self.handover.next_timeout())
            .chain(if let Stage::Outwaiting(until) = self.stage { Some(until) } else { None })
            .min()
    }

    pub(crate) fn advance(&mut self, now: Tick, storage: &mut Storage) {
        self.peers.iter_mut().for_each(|peer| peer.fence(now, storage));
        self.take_over(now, storage);
        if let Stage::Leading { inherited } = self.stage {
            self.lead(inherited, now, storage);
        }
        self.stalled_at =
            (self.phase() == Phase::Recovering).then(|| self.stalled_at.unwrap_or(now + QUORUM_TIMEOUT));
        if self.stalled_at.take_if(|at| *at <= now).is_some() {
            self.resigned = true;
            storage.out.push(Output::Resign);
        }
    }

    fn take_over(&mut self, now: Tick, storage: &mut Storage) {
        if matches!(self.stage, Stage::Fencing | Stage::Outwaiting(_)) && storage.is_done(self.ballot_sync) {
            let until = if let Stage::Outwaiting(until) = self.stage { until } else { now + TAKEOVER_WAIT };
            self.stage = match Promotion::decide(&self.assignment, storage.vote(), &self.peers) {
                None => Stage::Fencing,
                Some(promotion) if promotion.lease_in_doubt && now < until => Stage::Outwaiting(until),
                Some(promotion) => Stage::Promoting(promotion),
            };
        }
        if let Stage::Promoting(promotion) = &mut self.stage
            && let Some(inherited) = promotion.advance(&self.peers, storage)
        {
            // The inherited start may rely on any inherited batch, so the first trim needs this barrier too.
            self.raise_barrier(inherited);
            self.trims = std::array::from_fn(|log| self.missed_trim(log, inherited[log], storage));
            self.stage = Stage::Leading { inherited };
        }
    }

    /// The highest start among the votes, if it is above this replica's. A trim that reached a majority must outlive its leader.
    fn missed_trim(&self, log: usize, inherited: Offset, storage: &Storage) -> Option<Offset> {
        let history = &storage.logs[log].history;
        // After a forced promotion, a voter's start may belong to a history that was abandoned.
        let in_log = |start: &Position| {
            start.end > history.first().end && start.end <= inherited && history.at(start.end) == *start
        };
        let starts = self.peers.iter().filter_map(Peer::counted_vote).map(|vote| vote.starts[log]);
        starts.filter(in_log).map(|start| start.end).max()
    }

    /// Collects the votes again. A page that a source still sends must not reach the next promotion.
    fn restart_promotion(&mut self, storage: &mut Storage) {
        if let Stage::Promoting(promotion) = &self.stage {
            promotion.sources().for_each(|source| self.peers[source].restart(storage));
            self.stage = Stage::Fencing;
        }
    }

    fn raise_barrier(&mut self, ends: [Offset; LOGS]) {
        self.status.logs.iter_mut().zip(ends).for_each(|(log, end)| log.barrier = end);
        self.barrier = Some(Barrier { ends, round: self.status.round });
    }

    fn lead(&mut self, inherited: [Offset; LOGS], now: Tick, storage: &mut Storage) {
        let leased = self.assignment.leased && self.serving;
        let busy = self.confirmed < self.wanted
            || (0..LOGS).any(|log| self.visible(log, storage) < storage.end(log));
        if !leased {
            self.status.round = self.status.round.max(self.wanted);
        }
        let own_ack = Ack {
            intact: storage.durable.intact,
            round: self.status.round,
            logs: std::array::from_fn(|log| storage.ack(log)),
        };
        self.peers.iter_mut().for_each(|peer| peer.check_progress(&own_ack, now));
        for (log, inherited) in inherited.into_iter().enumerate() {
            self.advance_log(log, inherited, &own_ack, storage);
        }
        let mut round = self
            .quorum(&own_ack, |ack| ack.round + u64::from(Defect::StaleConfirm.planted()))
            .min(own_ack.round);
        if leased {
            // With two voters, no other leader can win without this one's vote.
            let exclusive = self.assignment.sets().all(|(_, set)| set.len() <= 2);
            self.lease.confirmed(round, self.has_in_sync_majority(1));
            let valid = exclusive || self.lease.is_valid(now);
            round = if valid { round.max(self.wanted) } else { round };
            if valid || Defect::LeaseOnlyAtAdmission.planted() {
                self.release(inherited, &own_ack, storage);
            }
            if busy && !exclusive && self.lease.needs_renewal(now) {
                self.status.round = storage.next_round();
                self.lease.renew(self.status.round, now);
            }
        }
        if round > self.confirmed {
            (self.confirmed, self.deadlines[LOGS]) = (round, None);
            storage.out.push(Output::Confirmed { round });
        }
        self.update_serving(now, storage);
        self.check_barrier(&own_ack, storage);
        self.send_status(now, storage);
        if storage.cleaned > Offset(0) {
            self.share_cleaned(storage);
        }
        let successor = self.assignment.successor.as_ref().filter(|_| self.serving).and_then(|node| {
            self.peers
                .iter()
                .find(|peer| peer.member.node == *node && peer.vote_in(0).is_some() && peer.is_in_sync())
        });
        self.handover.advance(successor, self.confirmed >= self.wanted, now, storage);
    }

    fn visible(&self, log: usize, storage: &Storage) -> Offset {
        self.released[log].max(storage.state.committed[log])
    }

    /// Acknowledges what the leader has stored. A majority must know the term and have a higher ceiling, so that no
    /// successor reuses these offsets.
    fn release(&mut self, inherited: [Offset; LOGS], own_ack: &Ack, storage: &mut Storage) {
        for (log, inherited) in inherited.into_iter().enumerate() {
            let end = own_ack.logs[log].stored;
            if end > self.visible(log, storage)
                && storage.state.committed[log] > inherited
                && end <= self.quorum(own_ack, |ack| ack.logs[log].ceiling)
            {
                (self.released[log], self.deadlines[log]) = (end, None);
                storage.out.push(Output::Released { log, end });
            }
        }
    }

    fn check_barrier(&mut self, own_ack: &Ack, storage: &mut Storage) {
        let Some(barrier) = self.barrier.filter(|_| self.serving) else { return };
        (0..LOGS).for_each(|log| storage.sync_to(log, barrier.ends[log]));
        let passed = |log: usize| {
            let synced = self.quorum(own_ack, |ack| ack.logs[log].synced);
            synced.min(storage.state.committed[log]) >= barrier.ends[log]
        };
        if self.quorum(own_ack, |ack| ack.round) >= barrier.round && (0..LOGS).all(passed)
            || Defect::ChangeWithoutBarrier.planted()
        {
            (self.barrier, self.reconfigured) = (None, Some(self.assignment.voters_generation));
        }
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
                peer.attached = storage.ends();
                peer.send(Body::Attach(peer.attached), storage);
            }
            peer.send(Body::Status(self.status), storage);
        }
    }

    /// Learners count too: one may have copied a record that the others have removed since.
    fn share_cleaned(&mut self, storage: &mut Storage) {
        let lowest = self.peers.iter().map(|peer| peer.cleaned).fold(storage.cleaned, Offset::min);
        let end = lowest.min(storage.cleaned_max).max(storage.cleaned_everywhere);
        storage.cleaned_everywhere = end;
        for peer in self.peers.iter_mut().filter(|peer| peer.status.is_some() && peer.cleaned_sent < end) {
            peer.cleaned_sent = end;
            peer.send(Body::Cleaned(end), storage);
        }
    }

    fn advance_log(&mut self, log: usize, inherited: Offset, own_ack: &Ack, storage: &mut Storage) {
        let stored = self.quorum(own_ack, |ack| ack.logs[log].stored);
        // An inherited batch on a majority can still be replaced by a log with a later term.
        if stored > storage.state.committed[log]
            && (stored > inherited || Defect::InheritedCommittedByCount.planted())
        {
            storage.commit(log, stored);
            self.deadlines[log] = None;
        }
        if let Some(start) = self.trims[log]
            && (start <= storage.state.committed[log] || Defect::TrimAboveCommit.planted())
        {
            let barrier = self.status.logs[log].barrier;
            storage.sync_to(log, barrier);
            if self.quorum(own_ack, |ack| ack.logs[log].synced) >= barrier
                || Defect::TrimWithoutBarrier.planted()
            {
                storage.trim(log, start);
                self.trims[log] = None;
            }
        }
        self.stored_starts[log] = self.quorum(own_ack, |ack| ack.logs[log].start);
        self.status.logs[log].committed = storage.state.committed[log];
        self.status.logs[log].start = storage.logs[log].history.first().end;
    }

    /// Starts serving when nothing waits for a majority, and stops when something has waited too long.
    fn update_serving(&mut self, now: Tick, storage: &mut Storage) {
        let done =
            |log: usize| if self.serving { self.visible(log, storage) } else { storage.state.committed[log] };
        let logs: [bool; LOGS] = std::array::from_fn(|log| done(log) < storage.end(log));
        for (deadline, waits) in
            self.deadlines.iter_mut().zip(logs.into_iter().chain([self.confirmed < self.wanted]))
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

    /// The greatest value that a majority of each voter set has reached, including the leader.
    fn quorum<T: Ord + Default + Copy>(&self, own_ack: &Ack, value: impl Fn(&Ack) -> T) -> T {
        let mut highest = value(own_ack);
        if Defect::LeaderNotInMajority.planted() {
            highest = self.peers.iter().map(|peer| value(&peer.ack)).fold(highest, T::max);
        }
        // Every poll calls this five times, and one pass is enough unless the followers are behind.
        let reached_in = |(index, set): (usize, &[Voter])| {
            let mut candidate = highest;
            while candidate > T::default() {
                let (mut count, mut next) = (0, T::default());
                let mut note =
                    |value: T| if value >= candidate { count += 1 } else { next = next.max(value) };
                note(value(own_ack));
                for peer in &self.peers {
                    if peer.ack.intact && peer.vote_in(index).is_some() {
                        note(value(&peer.ack));
                    }
                }
                if count > set.len() / 2 {
                    break;
                }
                candidate = next;
            }
            candidate
        };
        if own_ack.intact {
            self.assignment.sets().map(reached_in).min().unwrap_or_default()
        } else {
            T::default()
        }
    }
}
