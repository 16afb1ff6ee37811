//! One broker's part in one shard, and its changes of role.
//! Invariants: its ballot never goes back; it leads only in a new term that names its own process; it sends nothing before
//! its first assignment or after it halts.

use felix_runtime::clock::Tick;
use felix_wire::id::{NodeId, Offset};

use crate::copy::send_page;
use crate::follower::Follower;
use crate::leader::Leader;
use crate::planted::Defect;
use crate::storage::Storage;
use crate::{
    Assignment, Batch, Body, FollowerReport, Halt, History, LOGS, Message, Output, Phase, Read, Session,
    State, Voter,
};

#[derive(Debug)]
enum Role {
    Idle,
    Follower(Box<Follower>),
    Leader(Box<Leader>),
    Halted(Halt),
}

impl Role {
    fn serving(&mut self) -> Option<&mut Leader> {
        match self {
            Role::Leader(leader) if leader.serving => Some(leader),
            _ => None,
        }
    }
}

#[derive(Debug)]
struct Fence {
    from: NodeId,
    session: Session,
}

/// The replication state machine. Give it the inputs of a turn, then call [`Replica::poll`].
#[derive(Debug)]
pub struct Replica {
    node: NodeId,
    process: u64,
    assignment: Option<Assignment>,
    /// The newest fence that arrived before its assignment.
    deferred: Option<Fence>,
    /// The last session that `relink` ended.
    left: Option<Session>,
    role: Role,
    storage: Storage,
}

impl Replica {
    /// A replica with the state and logs that recovery found. `process` must differ at every start.
    pub fn new(node: NodeId, process: u64, state: State, histories: [History; LOGS]) -> Replica {
        let storage = Storage::new(state, histories);
        Replica { node, process, assignment: None, deferred: None, left: None, role: Role::Idle, storage }
    }

    /// Takes an assignment. Repeated and stale ones are ignored.
    pub fn assign(&mut self, mut assignment: Assignment) {
        let clone =
            Defect::TermSharedWithClone.planted() && assignment.ballot.term == self.storage.state.ballot.term;
        if clone {
            assignment.ballot.process = self.process;
        }
        let (ballot, stored) = (assignment.ballot, self.storage.state.ballot);
        let order = |assignment: &Assignment| (assignment.ballot.term, assignment.revision);
        let known = self.assignment.as_ref().map(order);
        if known >= Some(order(&assignment)) {
            return;
        }
        let own_voter = Voter { node: self.node.clone(), replica: self.storage.state.replica };
        let votes = assignment.sets().all(|(_, set)| set.contains(&own_voter));
        if known.is_some_and(|(term, _)| term == ballot.term) {
            match &mut self.role {
                Role::Leader(leader) if votes => leader.reassign(&assignment, &mut self.storage),
                _ => self.resign(),
            }
            return self.assignment = Some(assignment);
        }
        if matches!(self.role, Role::Leader(_)) {
            self.set_role(Role::Idle);
        }
        // A restarted leader may have lost batches that its followers hold, and must not write their offsets in the same term.
        let fresh = ballot.process == self.process && ballot.term > stored.term;
        if assignment.leader == self.node
            && (fresh || clone || Defect::RestartInSameTerm.planted() && ballot == stored)
        {
            if votes && !matches!(self.role, Role::Halted(_)) {
                self.role = Role::Leader(Box::new(Leader::new(&assignment, &mut self.storage)));
            } else {
                self.storage.out.push(Output::Resign);
            }
        }
        self.assignment = Some(assignment);
        if let Some(Fence { from, session }) = self.deferred.take() {
            self.receive(&from, Message { session, body: Body::Fence });
        }
    }

    /// Takes a message from an authenticated peer.
    pub fn receive(&mut self, from: &NodeId, Message { session, body }: Message) {
        if body.log().is_some_and(|log| log >= LOGS) || matches!(body, Body::Repair { .. }) {
            return;
        }
        let result = match &mut self.role {
            Role::Halted(_) => return,
            Role::Follower(follower) if follower.session == session && follower.leader == *from => {
                follower.receive(body, &mut self.storage)
            }
            Role::Leader(leader) if body == Body::Detached => {
                return leader.detached(from, session, &mut self.storage);
            }
            Role::Leader(leader) if session.ballot == self.storage.state.ballot => {
                match leader.peer(from, session) {
                    Some(_) if body == Body::Revoked => return self.set_role(Role::Idle),
                    Some(peer) => leader.receive(peer, body, &mut self.storage),
                    None => return,
                }
            }
            _ if body == Body::Fence => return self.fence(Fence { from: from.clone(), session }),
            _ => return,
        };
        if let Err(why) = result {
            self.halt(why);
        }
    }

    /// Reports that messages to or from `peer` may have been lost, for example because it restarted.
    pub fn link_failed(&mut self, peer: &NodeId) {
        // On the next connection, a queued batch would follow lost ones, and the follower would halt at the gap.
        if !Defect::QueueOutlivesLink.planted() {
            self.storage.out.retain(|output| !matches!(output, Output::Send { to, .. } if to == peer));
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.link_failed(peer, &mut self.storage);
        }
    }

    /// Starts new sessions, because a member has moved to another core and messages may have been lost.
    pub fn relink(&mut self) {
        let Some(assignment) = &self.assignment else { return };
        match &mut self.role {
            Role::Leader(leader) => {
                assignment
                    .members
                    .iter()
                    .for_each(|member| leader.link_failed(&member.node, &mut self.storage));
            }
            Role::Halted(_) => {}
            role => {
                if let Role::Follower(follower) = std::mem::replace(role, Role::Idle) {
                    self.left = Some(follower.session);
                }
                let session = self.left.unwrap_or(Session { ballot: assignment.ballot, number: 0 });
                if assignment.leader != self.node {
                    self.storage.send(&assignment.leader, session, Body::Detached);
                }
            }
        }
    }

    /// Whether this replica may accept requests.
    pub fn is_serving(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.serving)
    }

    /// One past the last offset that this replica knows to be committed.
    pub fn committed(&self, log: usize) -> Offset {
        self.storage.state.committed[log]
    }

    /// The start that a majority has stored, so that no later leader serves anything below it. Only a leader knows it.
    pub fn stored_start(&self, log: usize) -> Offset {
        self.leader().map_or(Offset(0), |leader| leader.stored_starts[log])
    }

    /// One past the last offset that clients may see. It exceeds the commit offset only under a lease.
    pub fn visible(&self, log: usize) -> Offset {
        self.committed(log).max(self.leader().map_or(Offset(0), |leader| leader.released[log]))
    }

    /// Whether the host must hold new requests back, because the leader is handing over.
    pub fn is_paused(&self) -> bool {
        self.leader().is_some_and(Leader::is_paused)
    }

    /// The latest `voters_generation` of its term whose voter sets each hold everything that clients have seen.
    pub fn reconfigured(&self) -> Option<u64> {
        self.leader()?.reconfigured
    }

    /// Whether it leads, and no commit waits for that member.
    pub fn is_learner(&self, node: &NodeId) -> bool {
        self.leader().is_some_and(|leader| leader.is_learner(node))
    }

    /// Whether it leads, and the other voters that are in sync could go on without it.
    pub fn is_dispensable(&self) -> bool {
        self.leader().is_some_and(|leader| leader.has_in_sync_majority(0))
    }

    /// One past the last offset of each log, committed or not.
    pub fn ends(&self) -> [Offset; LOGS] {
        self.storage.ends()
    }

    /// Which term wrote which offsets of a log.
    pub fn history(&self, log: usize) -> &History {
        &self.storage.logs[log].history
    }

    /// Whether a truncation or reset is in flight, so that the files may hold batches that it has dropped.
    pub fn is_cutting(&self) -> bool {
        self.storage.logs.iter().any(|log| !self.storage.is_done(log.cut))
    }

    /// What it has stored durably.
    pub fn durable(&self) -> &State {
        &self.storage.durable
    }

    /// No earlier leader confirmed a read at a later time, unless the voters that knew have restarted since.
    pub fn time_ms(&self) -> u64 {
        self.storage.time_ms
    }

    /// What it is doing in the term of its assignment.
    pub fn phase(&self) -> Phase {
        let appointed =
            |known: &Assignment| known.leader == self.node && known.ballot.process == self.process;
        match &self.role {
            Role::Leader(leader) => leader.phase(),
            Role::Halted(why) => Phase::Halted(*why),
            _ if self.assignment.as_ref().is_some_and(appointed) => Phase::Resigned,
            _ => Phase::Following,
        }
    }

    /// The progress of its followers, if it leads.
    pub fn followers(&self) -> Vec<FollowerReport> {
        self.leader().map(Leader::followers).unwrap_or_default()
    }

    /// How much of a log each of its [`followers`](Self::followers) has acknowledged.
    pub fn follower_ends(&self, log: usize) -> impl Iterator<Item = Offset> {
        self.leader().into_iter().flat_map(move |leader| leader.follower_ends(log))
    }

    /// Gives up its term, if it leads.
    pub fn resign(&mut self) {
        if matches!(self.role, Role::Leader(_)) {
            self.set_role(Role::Idle);
            self.storage.out.push(Output::Resign);
        }
    }

    /// While full, the replica drops the batches that peers send. It fetches them when it has room again.
    pub fn set_full(&mut self, full: bool) {
        self.storage.full = full;
    }

    /// Stops sending new batches of a log to a follower whose link is congested. The follower fetches them instead.
    pub fn stop_shipping(&mut self, follower: &NodeId, log: usize) {
        if let Role::Leader(leader) = &mut self.role {
            leader.stop_shipping(follower, log, &mut self.storage);
        }
    }

    /// Replicates a batch that the host has appended to its own log.
    ///
    /// # Panics
    /// Unless the replica is serving, and the batch has its term and starts at the end of the log.
    pub fn appended(&mut self, log: usize, batch: &Batch) {
        let leader = self.role.serving().expect("only a serving leader appends");
        assert_eq!(
            (batch.term, batch.offsets.start),
            (self.storage.state.ballot.term, self.storage.end(log))
        );
        self.storage.extend(log, batch.position());
        leader.ship(log, batch, &mut self.storage);
    }

    /// Starts confirming that this replica still leads. A value read before the call is current once the returned round is
    /// [`Output::Confirmed`]. All calls of one turn share a message. Returns `None` unless it is serving.
    pub fn confirm(&mut self, time_ms: u64) -> Option<u64> {
        let leader = self.role.serving()?;
        let round = self.storage.next_round();
        self.storage.time_ms = self.storage.time_ms.max(time_ms);
        leader.confirm(round, time_ms);
        Some(round)
    }

    /// Moves the start of a log to `start`, once a majority has synced everything committed so far, such as
    /// the copies that compaction made. Returns false if it is not serving, `start` is uncommitted or a trim is in progress.
    pub fn trim(&mut self, log: usize, start: Offset) -> bool {
        self.role.serving().is_some_and(|leader| leader.trim(log, start, &self.storage))
    }

    /// Reports that the first log durably holds no record that another below `end` supersedes. Returns whether that is news.
    pub fn set_cleaned(&mut self, end: Offset) -> bool {
        std::mem::replace(&mut self.storage.cleaned, end) != end
    }

    /// Reports how far a copy that no member holds is compacted. It limits [`Replica::cleaned_everywhere`] while this
    /// replica leads. Returns whether that is new.
    pub fn limit_cleaned(&mut self, end: Offset) -> bool {
        std::mem::replace(&mut self.storage.cleaned_max, end) != end
    }

    /// The highest offset that every member has passed to [`Replica::set_cleaned`]. It stays true for later members,
    /// which copy their logs from these.
    pub fn cleaned_everywhere(&self) -> Offset {
        self.storage.cleaned_everywhere
    }

    /// Reports that everything below `end` is as durable as the `fsync` policy requires.
    pub fn settled(&mut self, log: usize, end: Offset) {
        self.storage.settled(log, end);
    }

    /// Reports that the sync in flight is complete.
    pub fn synced(&mut self) {
        self.storage.synced();
    }

    /// Answers a read with consecutive batches, or with none if the log has no batch at that offset.
    pub fn page_read(&mut self, read: &Read, batches: Vec<Batch>) {
        match &mut self.role {
            Role::Leader(leader) => leader.page_read(read, batches, &mut self.storage),
            Role::Follower(follower) if follower.session == read.session => {
                send_page(read, batches, &mut self.storage);
            }
            _ => {}
        }
    }

    /// Stops the replica until its process restarts.
    pub fn halt(&mut self, why: Halt) {
        let resign = matches!(self.role, Role::Leader(_)).then_some(Output::Resign);
        if !(Defect::HaltedKeepsLeading.planted() && self.is_serving()) {
            self.set_role(Role::Halted(why));
        }
        self.storage.out.extend(resign.into_iter().chain([Output::Halted(why)]));
    }

    /// Acts on the inputs so far. The host must take all outputs, in order.
    pub fn poll(&mut self, now: Tick) -> impl Iterator<Item = Output> {
        match &mut self.role {
            Role::Leader(leader) => leader.advance(now, &mut self.storage),
            Role::Follower(follower) => follower.advance(&mut self.storage),
            Role::Idle => {}
            Role::Halted(_) => return self.storage.out.drain(..),
        }
        self.storage.start_sync();
        self.storage.check_invariants();
        self.storage.out.drain(..)
    }

    /// When `poll` is due if there is no input.
    pub fn next_timeout(&self) -> Option<Tick> {
        self.leader()?.next_timeout()
    }

    fn leader(&self) -> Option<&Leader> {
        if let Role::Leader(leader) = &self.role { Some(leader) } else { None }
    }

    fn fence(&mut self, fence: Fence) {
        let (ballot, stored) = (fence.session.ballot, self.storage.state.ballot);
        if self.assignment.as_ref().is_none_or(|known| known.ballot.term < ballot.term) {
            if self.deferred.as_ref().is_none_or(|other| other.session.ballot.term <= ballot.term) {
                self.deferred = Some(fence);
            }
        } else if ballot == stored
            || ballot.term > stored.term
            || Defect::OldBallotAccepted.planted()
            || Defect::TermSharedWithClone.planted() && ballot.term == stored.term
        {
            if let Role::Follower(old) = &self.role
                && ballot != stored
            {
                self.storage.send(&old.leader, old.session, Body::Revoked);
            }
            let follower = Follower::new(fence.from, fence.session, &mut self.storage);
            self.set_role(Role::Follower(Box::new(follower)));
        } else {
            self.storage.send(&fence.from, fence.session, Body::Revoked);
        }
    }

    fn set_role(&mut self, role: Role) {
        if self.is_serving() {
            self.storage.out.push(Output::NotServing);
        }
        self.role = role;
    }
}
