//! The voters of a replicated shard, and what brokers report about their replicas and peers.

use serde::{Deserialize, Serialize};

use super::Assignment;

/// The fleet feature of brokers that understand [`Quorum`].
pub const REPLICATION_FEATURE: &str = "replication";
/// Most replicas in one [`BrokerReport`].
pub const REPORT_REPLICAS_MAX: usize = 2_048;

/// The random id of a process or replica. JSON carries it as hex text, because many parsers round numbers above 2^53.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RandomId(pub u64);

impl TryFrom<String> for RandomId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<RandomId, Self::Error> {
        u64::from_str_radix(&text, 16).map(RandomId)
    }
}

impl From<RandomId> for String {
    fn from(id: RandomId) -> String {
        format!("{:016x}", id.0)
    }
}

/// The replication state in an assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Quorum {
    /// The generation at which the leader was appointed; 0 while there are no voters.
    pub term: u64,
    pub leader_process: RandomId,
    /// Empty until the brokers have created their replicas.
    pub voters: Vec<Voter>,
    /// The catalog was restored or rebuilt, so the voters may be wrong. No broker serves the shard.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub frozen: bool,
}

/// One vote in a shard's majority.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Voter {
    pub node_id: String,
    /// Set once. Until then the vote is vacant: it counts towards the size of a majority, but nobody casts it.
    pub replica: Option<RandomId>,
}

impl Quorum {
    /// The id of the replica that votes for `node_id`.
    pub fn replica_of(&self, node_id: &str) -> Option<RandomId> {
        self.voters.iter().find(|voter| voter.node_id == node_id)?.replica
    }
}

impl Assignment {
    /// The brokers that hold the shard, leader first. Without a quorum, `replicas` hold nothing.
    pub fn members(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.leader).chain(self.replicas.iter().filter(|_| self.quorum.is_some()))
    }

    /// The shard's name in reports.
    pub fn shard_ref(&self) -> ShardRef {
        ShardRef { incarnation: self.incarnation, index: self.key.shard }
    }
}

/// A shard. No two streams or caches of a catalog share an incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShardRef {
    pub incarnation: u64,
    pub index: u32,
}

/// Body of `POST /v1/nodes/{id}/replicas`, sent on every important change and at least once a second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerReport {
    pub process: RandomId,
    /// Rises with each report of a process, so that a delayed report is ignored.
    pub seq: u64,
    /// The broker is shutting down.
    pub stopping: bool,
    /// Every peer that does not answer pings.
    pub suspects: Vec<Suspect>,
    /// Only the replicas that changed since the last acknowledged report.
    pub replicas: Vec<ReplicaStatus>,
}

/// Response to a [`BrokerReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportAck {
    /// Changes when the control plane restarts. The broker must then report all its replicas again.
    pub epoch: RandomId,
}

/// A broker process that does not answer pings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspect {
    pub node_id: String,
    pub process: RandomId,
}

/// The state of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    pub shard: ShardRef,
    /// Absent if its logs cannot be opened.
    pub replica: Option<RandomId>,
    /// The term that `phase` refers to.
    pub term: u64,
    pub phase: ReplicaPhase,
    /// It has lost nothing that it acknowledged.
    pub intact: bool,
    /// The sum of its logs' end offsets.
    pub end: u64,
    /// Empty unless it leads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub followers: Vec<FollowerStatus>,
}

/// What a replica is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaPhase {
    Following,
    /// It was appointed leader, and waits for a majority of votes.
    Fencing,
    /// It has the votes, and is fetching or committing what it inherited.
    Recovering,
    Serving,
    /// It was appointed leader, and asks to be replaced.
    Resigned,
    /// Halted, because its logs cannot be opened or written.
    Failed,
    /// Halted, because its log conflicts with a peer's.
    Diverged,
}

/// A follower's progress as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerStatus {
    pub node_id: String,
    pub in_sync: bool,
    /// Committed offsets that it has not acknowledged. Absent while it is not connected.
    pub lag: Option<u64>,
}
