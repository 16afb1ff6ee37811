//! Describes shards for operators, from the same reports that promotion uses.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::storage::StorageFault;
use felix_control::{CopyEstimate, NodeLoad, ReplicaStatus, ReplicaView, ShardRef, ShardStatus};

use super::{Fault, Shard, Supervisor, fault, is_serving};

/// Brokers find a new instance within two seconds, and then repeat their reports.
const FIRST_REPORTS_WAIT: Duration = Duration::from_secs(5);

/// Whether a shard accepts requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardState {
    Serving,
    /// It has no voters yet.
    Creating,
    /// It has a majority, but no serving leader yet.
    Electing,
    /// Its leader, or too many of its followers, cannot write.
    ReadOnly,
    /// It lacks a majority, or its only broker or log.
    Unavailable,
    Frozen,
}

/// Whether a replica is up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaState {
    InSync,
    CatchingUp,
    /// Its broker is up but has not reported it yet.
    Starting,
    Down,
    /// The broker no longer has the files that the voter list names, and its new replica has no leader to copy from.
    Lost,
    /// It may have lost writes in a power cut, so its vote counts only together with all others, and some are missing.
    NotIntact,
    /// It votes, but its disk or its logs have this fault.
    Impaired(StorageFault),
    /// It is being copied, and does not vote yet.
    Rebuilding,
    /// It votes, and reads some damaged batches from the others until it has replaced them.
    Repairing,
    /// It has damaged records and waits for a rebuild, but still votes.
    Degraded,
    Damaged,
    Failed,
    Diverged,
}

/// The state of a shard and its replicas.
#[derive(Clone, Debug)]
pub(crate) struct Condition<'a> {
    pub state: ShardState,
    /// Leader first.
    pub replicas: Vec<ReplicaCondition<'a>>,
}

/// The state of one member's replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaCondition<'a> {
    pub node_id: &'a str,
    pub state: ReplicaState,
    pub lag: Option<u64>,
    pub copy: Option<CopyEstimate>,
    /// Absent while its broker is down.
    pub fault: Option<Fault<'a>>,
}

impl Supervisor {
    /// The brokers that have found records of the shard damaged on every replica, and have not restarted since.
    pub(crate) fn gap_reporters(&self, shard: ShardRef) -> impl Iterator<Item = &str> {
        let reporters = self.shards.get(&shard).into_iter().flat_map(|shard| &shard.contents.gap_reporters);
        let is_current =
            |broker: &super::Broker, process| broker.node.is_serving() && broker.process() == Some(process);
        reporters
            .filter(move |(node_id, gap)| {
                self.brokers.get(*node_id).is_some_and(|broker| is_current(broker, gap.process))
            })
            .map(|(node_id, _)| node_id.as_str())
    }

    /// Describes the lost records in a broker's report that its earlier reports did not count.
    pub(crate) fn new_losses(&self, node_id: &str, replicas: &[ReplicaStatus]) -> Vec<String> {
        let describe = |status: &ReplicaStatus| {
            let shard = self.shards.get(&status.shard).filter(|shard| shard.row.has_member(node_id))?;
            let gap = shard.contents.gap_reporters.get(node_id);
            let recalled =
                gap.filter(|gap| Some(gap.process) == self.process(node_id)).map_or(0, |gap| gap.records);
            let known = self.replica(shard, node_id).map_or(recalled, |earlier| earlier.lost_records);
            let count = status.lost_records.saturating_sub(known);
            (count > 0)
                .then(|| format!("{count} record(s) of {}, or changes to its groups or counters, were damaged on every replica", shard.row.key))
        };
        replicas.iter().filter(|status| status.lost_records > 0).filter_map(describe).collect()
    }

    /// The load of every broker that has a shard.
    pub(crate) fn loads(&self) -> BTreeMap<&str, NodeLoad> {
        let mut loads = BTreeMap::<&str, NodeLoad>::new();
        for row in self.rows() {
            loads.entry(&row.leader).or_default().leaders += 1;
            row.members().for_each(|member| loads.entry(member).or_default().replicas += 1);
        }
        loads
    }

    /// Whether a broker is running. One that has neither a peer listener nor load reports is up until it expires.
    pub(crate) fn is_up(&self, node_id: &str, now: Duration) -> bool {
        let Some(broker) = self.brokers.get(node_id).filter(|_| !self.is_silent(node_id, now)) else {
            return false;
        };
        if !broker.node.status.process.is_some_and(|process| process.peer_listener) {
            return broker.node.is_serving();
        }
        self.contact(node_id, now).is_some_and(|contact| !contact.stopping)
    }

    /// Whether a broker that was serving before this instance started may be about to report, wholly or in part.
    pub(crate) fn awaits_first_reports(&self, now: Duration, wall_millis: u64) -> bool {
        let age = now.saturating_sub(self.started_at);
        let started_millis = wall_millis.saturating_sub(age.as_millis() as u64);
        let is_expected = |node_id: &str| {
            self.node(node_id).is_some_and(|node| {
                node.is_serving() && node.replicates() && node.status.registered_at_millis < started_millis
            })
        };
        let lacks_report = |shard: &Shard| {
            shard.row.quorum.is_some()
                && shard
                    .row
                    .members()
                    .any(|member| is_expected(member) && self.replica(shard, member).is_none())
        };
        age < FIRST_REPORTS_WAIT
            && (self.brokers.iter().any(|(node_id, broker)| is_expected(node_id) && broker.contact.is_none())
                || self.shards.values().any(lacks_report))
    }

    /// The state of a shard, if it is assigned.
    pub(crate) fn condition(&self, shard: ShardRef, now: Duration) -> Option<Condition<'_>> {
        let shard = self.shards.get(&shard)?;
        let node_id = &shard.row.leader;
        let Some(quorum) = &shard.row.quorum else { return Some(self.unreplicated_condition(shard, now)) };
        let leader = self
            .usable(shard, node_id, now)
            .filter(|_| !quorum.frozen && self.leader_fault(shard, quorum, now).is_none());
        let mut replicas: Vec<_> =
            shard.row.members().map(|member| self.replica_condition(shard, member, leader, now)).collect();
        let voter = |node_id: &str| {
            replicas.iter().find(|replica| replica.node_id == node_id && replica.state.can_vote())
        };
        let intact = |node_id: &str| self.replica(shard, node_id).is_none_or(|status| status.intact);
        let writes = |node_id: &str| {
            voter(node_id).is_some_and(|replica| !replica.fault.is_some_and(Fault::blocks_writes))
        };
        let has_majority = shard.has_majority(|member| voter(member).is_some());
        let is_short = has_majority
            && leader.is_none()
            && !shard.can_elect(|member| voter(member).map(|_| intact(member)));
        let state = match leader {
            _ if quorum.frozen => ShardState::Frozen,
            _ if !has_majority || is_short => ShardState::Unavailable,
            _ if quorum.voters.is_empty() => ShardState::Creating,
            Some(leader) if is_serving(leader) && voter(node_id).is_some() => {
                if writes(node_id) && shard.has_majority(writes) {
                    ShardState::Serving
                } else {
                    ShardState::ReadOnly
                }
            }
            _ => ShardState::Electing,
        };
        for replica in replicas
            .iter_mut()
            .filter(|replica| is_short && replica.state.can_vote() && !intact(replica.node_id))
        {
            replica.state = ReplicaState::NotIntact;
        }
        Some(Condition { state, replicas })
    }

    fn unreplicated_condition<'a>(&'a self, shard: &'a Shard, now: Duration) -> Condition<'a> {
        let (node_id, up) = (&shard.row.leader, self.is_up(&shard.row.leader, now));
        let fault =
            self.storage_fault(shard.row.shard_ref(), node_id).filter(|_| up && !self.has_lost_log(shard));
        let (state, replica) = match fault.filter(|fault| fault.impairs()) {
            _ if !up => (ShardState::Unavailable, ReplicaState::Down),
            _ if self.has_lost_log(shard) => (ShardState::Unavailable, ReplicaState::Lost),
            Some(fault) if fault.blocks_reads() => {
                (ShardState::Unavailable, ReplicaState::Impaired(fault.kind))
            }
            Some(fault) if fault.blocks_writes() => {
                (ShardState::ReadOnly, ReplicaState::Impaired(fault.kind))
            }
            Some(fault) => (ShardState::Serving, ReplicaState::Impaired(fault.kind)),
            None => (ShardState::Serving, ReplicaState::InSync),
        };
        Condition {
            state,
            replicas: vec![ReplicaCondition { node_id, state: replica, lag: None, copy: None, fault }],
        }
    }

    /// Whether the only log of an unreplicated shard was on a volume that its broker lacks.
    fn has_lost_log(&self, shard: &Shard) -> bool {
        let storage = self.brokers.get(&shard.row.leader).map(|broker| &broker.node.status.storage);
        storage.is_some_and(|storage| storage.all_missing && shard.row.incarnation < storage.missing_below)
            && self.spec(shard).is_some_and(|spec| spec.has_log)
    }

    fn replica_condition<'a>(
        &'a self,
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
        let storage = self.storage_fault(shard.row.shard_ref(), node_id).filter(|_| !down);
        let impaired =
            storage.filter(|fault| fault.impairs()).map(|fault| ReplicaState::Impaired(fault.kind));
        let state = match self.replica(shard, node_id) {
            _ if down => ReplicaState::Down,
            None => ReplicaState::Starting,
            Some(status) => fault(status).unwrap_or(match () {
                () if shard.is_lost(node_id, status) && leader.is_none() => ReplicaState::Lost,
                () if shard.is_lost(node_id, status) || !shard.may_vote(node_id) => ReplicaState::Rebuilding,
                () if status.damaged => ReplicaState::Degraded,
                () if status.repairing => impaired.unwrap_or(ReplicaState::Repairing),
                () if leads || current => impaired.unwrap_or(ReplicaState::InSync),
                () => impaired.unwrap_or(ReplicaState::CatchingUp),
            }),
        };
        let lag = if leads { Some(0) } else { follower.and_then(|follower| follower.lag) };
        let copy = shard.copy_to(node_id, now).filter(|_| state == ReplicaState::Rebuilding);
        ReplicaCondition { node_id, state, lag, copy, fault: storage }
    }
}

impl ReplicaState {
    /// Whether it counts towards a majority, or is about to.
    pub(crate) fn can_vote(self) -> bool {
        matches!(
            self,
            ReplicaState::InSync
                | ReplicaState::CatchingUp
                | ReplicaState::Starting
                | ReplicaState::Degraded
                | ReplicaState::Repairing
                | ReplicaState::Impaired(_)
        )
    }
}

impl From<Condition<'_>> for ShardStatus {
    fn from(condition: Condition<'_>) -> ShardStatus {
        let state = match condition.state {
            ShardState::Serving => "serving",
            ShardState::Creating => "creating",
            ShardState::Electing => "electing",
            ShardState::ReadOnly => "read_only",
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
            ReplicaState::Lost | ReplicaState::Impaired(StorageFault::Missing) => "lost",
            ReplicaState::NotIntact => "not_intact",
            ReplicaState::Impaired(StorageFault::Full) => "disk_full",
            ReplicaState::Impaired(StorageFault::Stalled) => "disk_stalled",
            ReplicaState::Rebuilding => "rebuilding",
            ReplicaState::Repairing
            | ReplicaState::Degraded
            | ReplicaState::Damaged
            | ReplicaState::Impaired(StorageFault::Refused | StorageFault::Damaged) => "damaged",
            ReplicaState::Failed | ReplicaState::Impaired(_) => "failed",
            ReplicaState::Diverged => "diverged",
        };
        ReplicaView {
            node_id: replica.node_id.to_owned(),
            state: state.to_owned(),
            lag: replica.lag,
            copy: replica.copy,
        }
    }
}
