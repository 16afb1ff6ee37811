//! What operators read about a cluster: shard status, health findings, events and fleet features.
//! States and codes are plain strings, so that an older `felix` can show those of a newer control plane.

use serde::{Deserialize, Serialize};

use super::{Assignment, CopyEstimate, TierTotals};

/// An item of `GET /v1/shard-assignments`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ShardView {
    #[serde(flatten)]
    pub assignment: Assignment,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<ShardStatus>,
}

/// A shard as its brokers last reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ShardStatus {
    /// `serving`, `creating`, `electing`, `read_only`, `unavailable` or `frozen`.
    pub state: String,
    /// Leader first.
    pub replicas: Vec<ReplicaView>,
}

/// One broker's replica of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicaView {
    pub node_id: String,
    /// `in_sync`, `catching_up`, `starting`, `rebuilding`, `down`, `lost`, `not_intact`, `damaged`, `failed`, `diverged`,
    /// `disk_full` or `disk_stalled`.
    pub state: String,
    /// Committed offsets that it lacks, if known.
    pub lag: Option<u64>,
    /// Present while it is `rebuilding` from a leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyEstimate>,
}

/// Response of `GET /v1/cluster/health`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterHealth {
    /// No finding is critical, or a warning other than `setting_mismatch` and the risks `single_control_plane`,
    /// `single_copy`, `leader_acks`, `in_memory`, `retention_local_only` and `keys_unchecked`.
    pub healthy: bool,
    pub brokers: usize,
    pub shards: usize,
    pub replicated_shards: usize,
    pub unavailable_shards: usize,
    pub under_replicated_shards: usize,
    /// The largest lag of any follower, in offsets.
    pub max_lag: u64,
    /// Present if a stream has a tier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<TierTotals>,
    /// Present while a copy runs. It includes the copies that wait for their turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyEstimate>,
    /// Most severe first.
    pub findings: Vec<Finding>,
}

/// One problem, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Finding {
    /// `critical`, `warning` or `info`.
    pub severity: String,
    pub code: String,
    pub subject: String,
    pub problem: String,
    pub action: String,
}

/// An item of `GET /v1/cluster/events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterEvent {
    pub at_millis: u64,
    pub kind: String,
    pub subject: String,
    pub message: String,
}

/// The fleet features of version 0.1.3, which this version cannot run without. The control plane enables them as soon as no
/// serving broker lacks one.
pub const BASELINE_FEATURES: [&str; 15] = [
    "replication",
    "record_metadata",
    "tiering",
    "storage_moves",
    "counter_delete",
    "shard_scaling",
    "queues",
    "compaction",
    "batch_repair",
    "packed_batches",
    "key_handover",
    "job_state",
    "cache_versions",
    "saved_ids",
    "history_compaction",
];
/// The fleet feature for every stored format and peer message that 0.2.0 adds.
pub const FORMATS_0_2_FEATURE: &str = "formats_0_2";
/// The fleet feature that makes every broker store the subject of the publisher's token with each record.
pub const PUBLISHER_PRINCIPAL_FEATURE: &str = "publisher_principal";

/// Response of `GET /v1/fleet/features`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FleetFeatures {
    /// The features that every live or draining broker has.
    pub supported: Vec<String>,
    pub enabled: Vec<String>,
    pub serving_nodes: usize,
    pub features: Vec<FeatureView>,
}

/// One feature that this control plane knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FeatureView {
    pub feature: String,
    /// `enabled`, `automatic` (a new cluster enables it by itself), `ready`, `blocked` or `optional` (not part of an upgrade).
    pub state: String,
    /// The live or draining brokers without it.
    pub lacking: Vec<String>,
}
