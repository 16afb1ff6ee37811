//! The control plane of a simulated cluster. It knows only what brokers report, is late, and picks any voter as leader, so
//! brokers must be safe under worse decisions than the real one makes. Scope: one per cluster.
//! Not here: which streams exist (`catalog`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_replica::{Assignment, Ballot, Voter};
use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;
use felix_wire::id::{CoreId, Generation, NodeId, ShardIndex};

use crate::cluster::{Broker, Cluster, PeerHealth, PeerReport, Phase, ReplicaReport, ReplicaRoute};
use crate::id::{LogRole, ShardId};
use crate::snapshot::{Owner, StreamRoute};

/// The shortest term, and how long a leader may wait for votes.
const TERM_MIN: Duration = Duration::from_millis(200);
const FENCING_MAX: Duration = Duration::from_secs(3);

/// What the control plane sends to brokers.
#[derive(Clone, Default, PartialEq)]
pub struct View {
    members: Vec<NodeId>,
    pub brokers: BTreeMap<NodeId, Broker>,
    pub assignments: BTreeMap<ShardId, Assignment>,
}

/// The latest reports of a process's cores.
#[derive(Clone, Default)]
pub struct Reports {
    pub replicas: BTreeMap<ShardId, ReplicaReport>,
    pub peers: BTreeMap<(NodeId, CoreId), PeerReport>,
}

/// See the module.
pub struct Control {
    pub view: View,
    pub reports: BTreeMap<NodeId, Reports>,
    appointed: BTreeMap<ShardId, Tick>,
    pub failovers: u64,
}

impl Control {
    pub fn new(members: Vec<NodeId>) -> Control {
        Control {
            view: View { members, ..View::default() },
            reports: BTreeMap::new(),
            appointed: BTreeMap::new(),
            failovers: 0,
        }
    }

    /// Gives a shard its voters once every member has a replica, and a new leader when it needs one.
    pub fn decide(&mut self, shard: ShardId, now: Tick, rng: &mut SimRng) {
        let leader = self.view.members[rng.below(self.view.members.len() as u64) as usize].clone();
        let Some(current) = self.view.assignments.get(&shard) else {
            let voter = |node: &NodeId| {
                Some(Voter { node: node.clone(), replica: self.report(node, shard)?.replica? })
            };
            if let Some(voters) = self.view.members.iter().map(voter).collect() {
                self.view
                    .assignments
                    .insert(shard, Assignment { ballot: Ballot::default(), leader: leader.clone(), voters });
                self.appoint(shard, &leader, now);
            }
            return;
        };
        let age = now.saturating_since(self.appointed[&shard]);
        let report = self.report(&current.leader, shard).filter(|report| report.term == current.ballot.term);
        let failed = match report.map(|report| report.phase) {
            Some(Phase::Serving | Phase::Recovering) => self.is_suspected(&current.leader),
            None | Some(Phase::Fencing) => age > FENCING_MAX || self.is_suspected(&current.leader),
            Some(Phase::Following | Phase::Resigned | Phase::Halted(_)) => true,
        };
        if failed && age > TERM_MIN && !self.is_suspected(&leader) {
            self.appoint(shard, &leader, now);
        }
    }

    /// Starts a new term.
    pub fn appoint(&mut self, shard: ShardId, leader: &NodeId, now: Tick) {
        let Some((assignment, broker)) =
            self.view.assignments.get_mut(&shard).zip(self.view.brokers.get(leader))
        else {
            return;
        };
        self.failovers += u64::from(assignment.leader != *leader);
        assignment.ballot =
            Ballot { term: Generation(assignment.ballot.term.0 + 1), process: broker.process };
        assignment.leader = leader.clone();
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
    pub fn without_shards(&self) -> View {
        View { brokers: self.brokers.clone(), ..View::default() }
    }

    /// Sets the owners of `routes` as `node` sees them, and returns its replicas.
    pub fn route(&self, node: &NodeId, routes: &mut [StreamRoute]) -> Cluster {
        let mut cluster =
            Cluster { node: Some(node.clone()), brokers: self.brokers.clone(), ..Cluster::default() };
        for route in routes {
            for shard in (0..route.shards()).map(ShardIndex) {
                let id = ShardId { stream: route.uid, shard };
                let unassigned =
                    Assignment { ballot: Ballot::default(), leader: node.clone(), voters: Vec::new() };
                let replica = ReplicaRoute {
                    logs: [0, 1].map(|log| route.log_key(LogRole::of(route.resource)[log], shard)),
                    spread: route.uid.0 + u64::from(shard.0),
                    assignment: self.assignments.get(&id).cloned().unwrap_or(unassigned),
                    members: self.members.clone(),
                };
                let Assignment { ballot: Ballot { term: generation, .. }, leader, voters } =
                    replica.assignment.clone();
                route.owners[shard.0 as usize] = match &self.brokers[&leader] {
                    _ if voters.is_empty() => Owner::Nobody { reason: "not_assigned" },
                    own if leader == *node => Owner::Here { core: replica.core(own.cores), generation },
                    other => Owner::Node { addr: other.client_addr.clone(), node: leader, generation },
                };
                if self.members.contains(node) {
                    cluster.replicas.insert(id, Arc::new(replica));
                }
            }
        }
        cluster
    }
}
