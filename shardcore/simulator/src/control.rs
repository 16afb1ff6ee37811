//! The control plane of a simulated cluster. It knows only what brokers report, is late, and picks any voter as leader, so
//! brokers must be safe under worse decisions than the real one makes. Scope: one per cluster.
//! Not here: which streams exist (`catalog`).

mod shrinks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_replica::{Assignment, Ballot, Member, Takeover, Voter};
use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;
use felix_wire::id::{CoreId, Generation, NodeId, ShardIndex};

use crate::cluster_plan::ClusterFault;
use felix_datapath::admin_messages::{Owner, StreamRoute, salted};
use felix_datapath::cluster::{
    Broker, Cluster, FollowerReport, PeerHealth, PeerReport, Phase, ReplicaReport, ReplicaRoute,
};
use felix_datapath::id::{LogRole, ShardId};

/// The shortest term, and how long a leader may wait for votes.
const TERM_MIN: Duration = Duration::from_millis(200);
const FENCING_MAX: Duration = Duration::from_secs(3);

/// What the control plane sends to brokers.
#[derive(Clone, Default, PartialEq)]
pub struct View {
    members: Vec<NodeId>,
    pub brokers: BTreeMap<NodeId, Broker>,
    pub assignments: BTreeMap<ShardId, Assignment>,
    /// Replicas that were replaced.
    pub deletions: Vec<(ShardId, Member)>,
    /// Restored assignments whose voters are not confirmed yet.
    pub frozen: BTreeSet<ShardId>,
    /// The orders to verify a shard's replicas.
    pub verifications: BTreeMap<ShardId, u64>,
}

/// The latest reports of a process's cores.
#[derive(Clone, Default)]
pub struct Reports {
    pub replicas: BTreeMap<ShardId, ReplicaReport>,
    pub peers: BTreeMap<(NodeId, CoreId), PeerReport>,
    /// The newest assignments on the broker's disk.
    pub stored: BTreeMap<ShardId, Assignment>,
}

/// The simulated control plane's assignments, and the broker reports that it bases them on.
#[derive(Default)]
pub struct Control {
    pub view: View,
    pub reports: BTreeMap<NodeId, Reports>,
    appointed: BTreeMap<ShardId, Tick>,
    leased: bool,
    pub backup: BTreeMap<ShardId, Assignment>,
    /// Voter changes that may have ended before a restore, so a new term must not undo them.
    irreversible: BTreeSet<ShardId>,
    /// The replica that leaves each shard whose replication factor is changing.
    shrinks: BTreeMap<ShardId, Member>,
    /// The faults have ended, so no more replicas are deleted.
    pub is_healing: bool,
    pub replicas_dropped: u64,
    pub recoveries: u64,
    pub failovers: u64,
    pub handovers: u64,
    pub voter_changes: u64,
}

impl Control {
    pub fn new(members: Vec<NodeId>, leased: bool) -> Control {
        Control { view: View { members, ..View::default() }, leased, ..Control::default() }
    }

    /// Gives a shard its voters once every member has a replica, and a new leader when it needs one.
    pub(crate) fn decide(&mut self, shard: ShardId, now: Tick, rng: &mut SimRng) {
        let leader = self.view.members[rng.below(self.view.members.len() as u64) as usize].clone();
        let Some(current) = self.view.assignments.get(&shard) else {
            let voter = |node: &NodeId| {
                Some(Voter { node: node.clone(), replica: self.report(node, shard)?.replica? })
            };
            if let Some(voters) = self.view.members.iter().map(voter).collect() {
                self.view
                    .assignments
                    .insert(shard, Assignment::new(Ballot::default(), leader.clone(), voters));
                self.appoint(shard, &leader, now);
            }
            return;
        };
        if self.view.frozen.contains(&shard) {
            return self.thaw(shard, &leader, now);
        }
        let age = now.saturating_since(self.appointed[&shard]);
        let report = self.report(&current.leader, shard).filter(|report| report.term == current.ballot.term);
        let failed = match report.map(|report| report.phase) {
            Some(Phase::HandingOver) if current.successor.is_some() => {
                self.handovers += 1;
                return self.appoint(shard, &current.successor.clone().unwrap_or(leader), now);
            }
            Some(Phase::Serving | Phase::HandingOver | Phase::Recovering) => {
                self.is_suspected(&current.leader)
            }
            None | Some(Phase::Fencing) => age > FENCING_MAX || self.is_suspected(&current.leader),
            Some(Phase::Following | Phase::Resigned | Phase::Halted(_)) => true,
        };
        if failed && age > TERM_MIN && !self.is_suspected(&leader) {
            self.appoint(shard, &leader, now);
        } else if let Some(report) = report.cloned() {
            self.continue_shrink(shard, &report);
            self.seat_learners(shard, &report);
        }
    }

    /// Goes back to the voters in the backup, for the shards that every broker has heard of.
    pub(crate) fn restore(&mut self) {
        for (shard, old) in &self.backup {
            if let Some(current) = self.view.assignments.get_mut(shard)
                && self.reports.values().all(|reports| reports.stored.contains_key(shard))
            {
                *current = Assignment { members: current.members.clone(), ..old.clone() };
                self.view.frozen.insert(*shard);
            }
        }
        self.reports.clear();
    }

    /// Adopts the newest voters that brokers have stored, once a majority of those voters has reported.
    fn thaw(&mut self, shard: ShardId, leader: &NodeId, now: Tick) {
        let row = &self.view.assignments[&shard];
        let stored = self.reports.values().filter_map(|reports| reports.stored.get(&shard));
        let newest = stored
            .chain([row])
            .max_by_key(|assignment| (assignment.ballot.term, assignment.revision))
            .unwrap_or(row);
        if !self.is_stored(shard, newest, 0) {
            return;
        }
        let floor = now.as_micros();
        let recovered = Assignment {
            ballot: Ballot { term: Generation(floor), process: 0 },
            revision: floor,
            voters_generation: floor,
            members: row.members.clone(),
            ..newest.clone()
        };
        self.irreversible.extend((!recovered.next_voters.is_empty()).then_some(shard));
        self.view.assignments.insert(shard, recovered);
        self.view.frozen.remove(&shard);
        self.recoveries += 1;
        self.appoint(shard, leader, now);
    }

    /// Whether a majority of each voter set has stored an assignment of at least that generation.
    fn is_stored(&self, shard: ShardId, assignment: &Assignment, generation: u64) -> bool {
        let stored = |voter: &&Voter| {
            let reported = self.reports.get(&voter.node).and_then(|reports| reports.stored.get(&shard));
            reported.is_some_and(|stored| stored.voters_generation >= generation)
        };
        let sets = [&assignment.voters, &assignment.next_voters];
        sets.iter().all(|set| set.is_empty() || 2 * set.iter().filter(stored).count() > set.len())
    }

    /// Gives a follower new files, takes its vote away until it is seated again, or hands the leadership to it.
    pub(crate) fn operate(&mut self, shard: ShardId, node: &NodeId, fault: ClusterFault) {
        let is_busy = self.view.frozen.contains(&shard) || self.is_shrinking(shard);
        let idle = |assignment: &&mut Assignment| {
            assignment.leader != *node && assignment.next_voters.is_empty() && !is_busy
        };
        let Some(assignment) = self.view.assignments.get_mut(&shard).filter(idle) else { return };
        assignment.revision += 1;
        match (fault, assignment.members.iter_mut().find(|member| member.node == *node)) {
            (ClusterFault::Rebuild, Some(member)) => {
                let salt = std::mem::replace(&mut member.salt, assignment.revision);
                self.view.deletions.push((shard, Member { node: node.clone(), salt }));
            }
            (ClusterFault::Demote, _) => {
                assignment.next_voters =
                    assignment.voters.iter().filter(|voter| voter.node != *node).cloned().collect();
                assignment.voters_generation = assignment.revision;
            }
            _ => assignment.successor = Some(node.clone()),
        }
    }

    fn seat_learners(&mut self, shard: ShardId, leader: &ReplicaReport) {
        let stored = self
            .view
            .assignments
            .get(&shard)
            .is_some_and(|assignment| self.is_stored(shard, assignment, assignment.voters_generation));
        let Some(assignment) = self.view.assignments.get_mut(&shard) else { return };
        let learner = |follower: &FollowerReport| {
            let replica = self.reports.get(&follower.node)?.replicas.get(&shard)?;
            let current = replica.replica == follower.replica
                && replica.salt == assignment.member(&follower.node)?.salt;
            let voter = Voter { node: follower.node.clone(), replica: follower.replica? };
            (follower.in_sync && current && !assignment.voters.contains(&voter)).then_some(voter)
        };
        if !assignment.next_voters.is_empty() {
            if leader.reconfigured != Some(assignment.voters_generation) || !stored {
                return;
            }
            assignment.voters = std::mem::take(&mut assignment.next_voters);
            self.irreversible.remove(&shard);
            self.voter_changes += 1;
        } else if let Some(new) = leader.followers.iter().find_map(learner) {
            let others = assignment.voters.iter().filter(|voter| voter.node != new.node);
            assignment.next_voters = others.cloned().chain([new.clone()]).collect();
        } else {
            return;
        }
        assignment.revision += 1;
        assignment.voters_generation = assignment.revision;
    }

    /// Starts a new term, which ends any voter change.
    pub(crate) fn appoint(&mut self, shard: ShardId, leader: &NodeId, now: Tick) {
        let Some((assignment, broker)) =
            self.view.assignments.get_mut(&shard).zip(self.view.brokers.get(leader))
        else {
            return;
        };
        if self.view.frozen.contains(&shard) {
            return;
        }
        if self.leased {
            let report =
                self.reports.get(&assignment.leader).and_then(|reports| reports.replicas.get(&shard));
            let served = report.is_some_and(|report| {
                (report.term, report.phase) == (assignment.ballot.term, Phase::Serving)
            });
            let previous = served.then(|| assignment.leader.clone());
            (assignment.leased, assignment.takeover) = (true, Takeover::Leased { previous });
        }
        self.failovers += u64::from(assignment.leader != *leader);
        assignment.ballot =
            Ballot { term: Generation(assignment.ballot.term.0 + 1), process: broker.process };
        (assignment.leader, assignment.successor) = (leader.clone(), None);
        if !self.irreversible.contains(&shard) {
            assignment.next_voters.clear();
        }
        self.appointed.insert(shard, now);
    }

    fn report(&self, node: &NodeId, shard: ShardId) -> Option<&ReplicaReport> {
        self.reports.get(node)?.replicas.get(&shard)
    }

    fn is_suspected(&self, node: &NodeId) -> bool {
        let process = self.view.brokers.get(node).map(|broker| broker.process);
        let down = |peer: &PeerReport| {
            Some(peer.process) == process
                && matches!(peer.health, Some(PeerHealth::Dead | PeerHealth::Silent))
        };
        2 * self.reports.values().filter(|reports| reports.peers.values().any(down)).count()
            > self.view.members.len()
    }
}

impl View {
    pub(crate) fn without_shards(&self) -> View {
        View { brokers: self.brokers.clone(), ..View::default() }
    }

    /// Sets the owners of `routes` as `node` sees them, and returns its replicas.
    pub fn route(&self, node: &NodeId, routes: &mut [StreamRoute]) -> Cluster {
        let mut cluster = Cluster {
            node: Some(node.clone()),
            brokers: self.brokers.clone(),
            formats_0_2: true,
            ..Cluster::default()
        };
        for route in routes {
            for shard in (0..route.shards()).map(ShardIndex) {
                let id = ShardId { stream: route.uid, shard };
                let members =
                    self.members.iter().map(|node| Member { node: node.clone(), salt: 0 }).collect();
                let unassigned =
                    Assignment { members, ..Assignment::new(Ballot::default(), node.clone(), Vec::new()) };
                let assignment = self.assignments.get(&id).cloned().unwrap_or(unassigned);
                let salt = assignment.member(node).map_or(0, |member| member.salt);
                let replica = ReplicaRoute {
                    pin: None,
                    logs: [0, 1]
                        .map(|log| salted(route.log_key(LogRole::of(route.resource)[log], shard), salt)),
                    salt,
                    spread: route.uid.0 + u64::from(shard.0),
                    assignment,
                    first_term: Generation(0),
                    verification: self.verifications.get(&id).copied().unwrap_or(0),
                };
                let Assignment { ballot: Ballot { term: generation, .. }, leader, voters, .. } =
                    replica.assignment.clone();
                route.owners[shard.0 as usize] = match &self.brokers[&leader] {
                    _ if self.frozen.contains(&id) => Owner::Nobody { reason: "owner_unavailable" },
                    _ if voters.is_empty() => Owner::Nobody { reason: "not_assigned" },
                    broker if leader == *node => Owner::Here { core: replica.core(broker.cores), generation },
                    other => Owner::Node { addr: other.client_addr.clone(), node: leader, generation },
                };
                if self.members.contains(node) && !self.frozen.contains(&id) {
                    cluster.replicas.insert(id, Arc::new(replica));
                }
            }
        }
        cluster
    }
}
