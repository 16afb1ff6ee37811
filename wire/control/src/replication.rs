//! What brokers report about their replicas and peers.

use serde::{Deserialize, Serialize};

use super::{Quorum, is_default};
use crate::storage::LogTail;

/// A broker with this feature carries out [`Quorum::verification`].
pub const VERIFICATION_FEATURE: &str = "verification";
/// Most replicas, and most memberships, in one [`BrokerReport`].
pub const REPORT_REPLICAS_MAX: usize = 2_048;

/// The random id of a process or replica. JSON carries it as hex text, because many parsers round numbers above 2^53.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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

/// A shard. No two streams or caches of a catalog share an incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ShardRef {
    pub incarnation: u64,
    pub index: u32,
}

/// Body of `POST /v1/nodes/{id}/replicas`, sent on every important change and at least once a second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    /// The broker is about to shut down, and asks to hand its leaderships over.
    #[serde(default, skip_serializing_if = "is_default")]
    pub leaving: bool,
    /// What its fullest volume can still take, if known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub free_bytes: Option<u64>,
    /// The shards for which the control plane is waiting for this.
    #[serde(default, skip_serializing_if = "is_default")]
    pub memberships: Vec<Membership>,
}

/// What a broker has stored about a shard's members, and which deletion orders it has carried out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Membership {
    pub shard: ShardRef,
    #[serde(default, skip_serializing_if = "is_default")]
    pub stored: Option<Quorum>,
    /// The salts of the deleted replicas.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deleted: Vec<u64>,
}

/// A broker with this feature sends [`RoutesReport`]s.
pub const ROUTES_REPORT_FEATURE: &str = "routes_report";

/// Body of `POST /v1/nodes/{id}/routes`, sent when it changes and after each heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RoutesReport {
    pub process: RandomId,
    /// Every core routes by the assignment changes below this sequence number.
    pub next_seq: u64,
    /// Every core applies the changes to streams below this sequence number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streams_next_seq: Option<u64>,
    /// The same for caches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caches_next_seq: Option<u64>,
}

/// Response to a [`BrokerReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReportAck {
    /// Changes when the control plane restarts. The broker must then report all its replicas again.
    pub epoch: RandomId,
    /// The broker is leaving, and still leads a shard that can be handed over.
    #[serde(default, skip_serializing_if = "is_default")]
    pub handing_over: bool,
}

/// A broker process that does not answer pings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Suspect {
    pub node_id: String,
    pub process: RandomId,
}

/// The remains of a replica after `felix-broker repair log`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Salvage {
    pub replica: RandomId,
    /// The end of its first log, and an upper bound on that log's records.
    pub end: u64,
    pub records: u64,
}

/// The state of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    /// Where each of its logs ends.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tails: Option<[LogTail; 2]>,
    /// Empty unless it leads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub followers: Vec<FollowerStatus>,
    /// The salt of its logs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub salt: u64,
    /// The size of its logs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bytes: u64,
    /// The part of `bytes` that holds records.
    #[serde(default, skip_serializing_if = "is_default")]
    pub used_bytes: u64,
    /// Its files have lost records, so it should be rebuilt.
    #[serde(default, skip_serializing_if = "is_default")]
    pub damaged: bool,
    /// It has damaged batches, and reads them from other replicas until it has replaced them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub repairing: bool,
    /// The records that it has found damaged on every replica, since its broker started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost_records: u64,
    /// What an offline repair has left of it. It runs again only as the shard's sole voter.
    #[serde(default, skip_serializing_if = "is_default")]
    pub salvage: Option<Salvage>,
    /// It is still replaying its logs, so it would be slow to take over.
    #[serde(default, skip_serializing_if = "is_default")]
    pub loading: bool,
    /// As a leader, the latest `voters_generation` whose voter sets each hold everything that clients have seen.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reconfigured: Option<u64>,
    /// The order to verify its logs that it has carried out without finding damage, or 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub verified: u64,
}

/// What a replica is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ReplicaPhase {
    Following,
    /// It was appointed leader, and waits for a majority of votes.
    Fencing,
    /// It has the votes, and is fetching or committing what it inherited.
    Recovering,
    Serving,
    /// It has paused its writes, and its successor holds all of them.
    HandingOver,
    /// It was appointed leader, and asks to be replaced.
    Resigned,
    /// Halted, because its logs cannot be opened or written.
    Failed,
    /// Halted, because its log conflicts with a peer's.
    Diverged,
}

/// A follower's progress as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FollowerStatus {
    pub node_id: String,
    /// The replica that it is connected to.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replica: Option<RandomId>,
    pub in_sync: bool,
    /// Committed offsets that it has not acknowledged. Absent while it is not connected.
    pub lag: Option<u64>,
}
