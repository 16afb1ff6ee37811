//! Describes shards for operators, from the same reports that promotion uses.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_wire::control::{NodeLoad, ReplicaStatus, ReplicaView, ShardRef, ShardStatus};

use super::{Shard, Supervisor, fault, is_serving};

/// Whether a shard accepts requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardState {
    Serving,
    /// It has no voters yet.
    Creating,
    /// It has a majority, but no serving leader yet.
    Electing,
    /// It lacks a majority, or its only broker.
    Unavailable,
    Frozen,
}

/// Whether a replica is up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    InSync,
    CatchingUp,
    /// Its broker is up but has not reported it yet.
    Starting,
    Down,
    /// The broker no longer has the files that the voter list names, and its new replica has no leader to copy from.
    Lost,
    /// It is being copied, and does not vote yet.
    Rebuilding,
    /// It has damaged records, but still votes.
    Degraded,
    Damaged,
    Failed,
    Diverged,
}

/// The state of a shard and its replicas.
#[derive(Clone, Debug)]
pub struct Condition<'a> {
    pub state: ShardState,
    /// Leader first.
    pub replicas: Vec<ReplicaCondition<'a>>,
}

/// The state of one member's replica.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaCondition<'a> {
    pub node_id: &'a str,
    pub state: ReplicaState,
    pub lag: Option<u64>,
}

impl Supervisor {
    /// The load of every broker that has a shard.
    pub fn loads(&self) -> BTreeMap<&str, NodeLoad> {
        let mut loads = BTreeMap::<&str, NodeLoad>::new();
        for row in self.rows() {
            loads.entry(&row.leader).or_default().leaders += 1;
            row.members().for_each(|member| loads.entry(member).or_default().replicas += 1);
        }
        loads
    }

    /// Whether a broker is running. Only brokers with a peer listener send reports; the others are up until they expire.
    pub fn is_up(&self, node_id: &str, now: Duration) -> bool {
        let Some(broker) = self.brokers.get(node_id) else { return false };
        if !broker.node.status.process.is_some_and(|process| process.peer_listener) {
            return broker.node.is_serving();
        }
        self.contact(node_id, now).is_some_and(|contact| !contact.stopping)
    }

    /// The state of a shard, if it is assigned.
    pub fn condition(&self, shard: ShardRef, now: Duration) -> Option<Condition<'_>> {
        let shard = self.shards.get(&shard)?;
        let node_id = &shard.row.leader;
        let Some(quorum) = &shard.row.quorum else {
            let (state, replica) = match self.is_up(node_id, now) {
                true if self.has_lost_log(shard) => (ShardState::Unavailable, ReplicaState::Lost),
                true => (ShardState::Serving, ReplicaState::InSync),
                false => (ShardState::Unavailable, ReplicaState::Down),
            };
            return Some(Condition {
                state,
                replicas: vec![ReplicaCondition { node_id, state: replica, lag: None }],
            });
        };
        let leader = self
            .usable(shard, node_id, now)
            .filter(|_| !quorum.frozen && self.leader_fault(shard, quorum, now).is_none());
        let replicas: Vec<_> =
            shard.row.members().map(|member| self.replica_condition(shard, member, leader, now)).collect();
        let votes = |node_id: &str| replicas.iter().any(|own| own.node_id == node_id && own.state.can_vote());
        let state = match leader {
            _ if quorum.frozen => ShardState::Frozen,
            _ if !shard.has_majority(votes) => ShardState::Unavailable,
            _ if quorum.voters.is_empty() => ShardState::Creating,
            Some(leader) if is_serving(leader) => ShardState::Serving,
            _ => ShardState::Electing,
        };
        Some(Condition { state, replicas })
    }

    /// Whether the only log of an unreplicated shard was on a volume that its broker lacks.
    fn has_lost_log(&self, shard: &Shard) -> bool {
        let storage = self.brokers.get(&shard.row.leader).map(|broker| &broker.node.status.storage);
        storage.is_some_and(|storage| storage.all_missing && shard.row.incarnation < storage.missing_below)
            && self.spec(shard).is_some_and(|spec| spec.has_log)
    }

    fn replica_condition<'a>(
        &self,
        shard: &Shard,
        node_id: &'a str,
        leader: Option<&ReplicaStatus>,
        now: Duration,
    ) -> ReplicaCondition<'a> {
        let down = !self.is_up(node_id, now)
            || !self.brokers.get(node_id).is_some_and(|broker| broker.node.replicates())
            || self.is_unreachable(shard, node_id, now)
            || leader.is_some() && self.suspects(&shard.row.leader, node_id, now);
        let leads = leader.is_some() && node_id == shard.row.leader;
        let follower = leader.and_then(|leader| leader.followers.iter().find(|f| f.node_id == node_id));
        // A follower that lacks nothing counts at once; the leader's flag may follow a second later.
        let intact = self.replica(shard, node_id).is_some_and(|status| status.intact);
        let current = follower.is_some_and(|follower| follower.in_sync || intact && follower.lag == Some(0));
        let state = match self.replica(shard, node_id) {
            _ if down => ReplicaState::Down,
            None => ReplicaState::Starting,
            Some(status) => fault(status).unwrap_or(match () {
                () if shard.is_lost(node_id, status) && leader.is_none() => ReplicaState::Lost,
                () if shard.is_lost(node_id, status) || !shard.may_vote(node_id) => ReplicaState::Rebuilding,
                () if status.damaged => ReplicaState::Degraded,
                () if leads || current => ReplicaState::InSync,
                () => ReplicaState::CatchingUp,
            }),
        };
        let lag = if leads { Some(0) } else { follower.and_then(|follower| follower.lag) };
        ReplicaCondition { node_id, state, lag }
    }
}

impl ReplicaState {
    /// Whether it counts towards a majority, or is about to.
    pub fn can_vote(self) -> bool {
        matches!(
            self,
            ReplicaState::InSync | ReplicaState::CatchingUp | ReplicaState::Starting | ReplicaState::Degraded
        )
    }
}

impl From<Condition<'_>> for ShardStatus {
    fn from(condition: Condition<'_>) -> ShardStatus {
        let state = match condition.state {
            ShardState::Serving => "serving",
            ShardState::Creating => "creating",
            ShardState::Electing => "electing",
            ShardState::Unavailable => "unavailable",
            ShardState::Frozen => "frozen",
        };
        ShardStatus {
            state: state.to_owned(),
            replicas: condition.replicas.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<ReplicaCondition<'_>> for ReplicaView {
    fn from(replica: ReplicaCondition<'_>) -> ReplicaView {
        let state = match replica.state {
            ReplicaState::InSync => "in_sync",
            ReplicaState::CatchingUp => "catching_up",
            ReplicaState::Starting => "starting",
            ReplicaState::Down => "down",
            ReplicaState::Lost => "lost",
            ReplicaState::Rebuilding => "rebuilding",
            ReplicaState::Degraded | ReplicaState::Damaged => "damaged",
            ReplicaState::Failed => "failed",
            ReplicaState::Diverged => "diverged",
        };
        ReplicaView { node_id: replica.node_id.to_owned(), state: state.to_owned(), lag: replica.lag }
    }
}
