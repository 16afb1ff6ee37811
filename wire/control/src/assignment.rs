//! Who serves a shard.

use serde::{Deserialize, Serialize};

use super::{KeyRouting, Quorum};

/// What a shard belongs to. Absent in JSON means stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ResourceKind {
    Cache,
    #[default]
    Stream,
}

/// Names one shard. `stream` is the stream's or the cache's name.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AssignmentKey {
    pub tenant_id: String,
    pub namespace: String,
    #[serde(default)]
    pub kind: ResourceKind,
    pub stream: String,
    pub shard: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum AssignmentState {
    Assigning,
    Active,
    Draining,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum MoveReason {
    Drain,
    Balance,
    Operator,
    Replace,
}

impl MoveReason {
    /// The spelling in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            MoveReason::Drain => "drain",
            MoveReason::Balance => "balance",
            MoveReason::Operator => "operator",
            MoveReason::Replace => "replace",
        }
    }
}

/// The owner of one shard at one generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Assignment {
    #[serde(flatten)]
    pub key: AssignmentKey,
    pub leader: String,
    /// Followers; never the leader. They hold the shard only if it has a `quorum`.
    #[serde(default)]
    pub replicas: Vec<String>,
    /// Rises with every write of this key, also across a deletion and a new creation of the same name.
    pub generation: u64,
    pub state: AssignmentState,
    /// The member that should lead next; one of `replicas`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
    /// The member that the move in progress has added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joining: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_started_at_millis: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_reason: Option<MoveReason>,
    /// Absent means modulo; never set for caches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routing: Option<KeyRouting>,
    /// Life of the stream or cache; greater for every later one of the same name. 0 from a control plane without them.
    #[serde(default)]
    pub incarnation: u64,
    /// Present exactly if the shard is replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quorum: Option<Quorum>,
    /// The core that an operator chose. A broker with fewer cores takes it modulo their number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_core: Option<u16>,
    /// The core that the control plane chose. `pinned_core` overrides it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placed_core: Option<u16>,
    /// For a stream that has gained shards, the count that publishes must be routed by when this row was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routed_shards: Option<u32>,
    /// If only its core or `routed_shards` has changed since an earlier generation, that generation. An unreplicated shard
    /// is still served at it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owned_since: Option<u64>,
}

impl Assignment {
    /// The generation at which its leader serves it.
    pub fn ownership(&self) -> u64 {
        self.quorum.as_ref().map_or(self.owned_since.unwrap_or(self.generation), |quorum| quorum.term)
    }

    /// The core that replaces the shard's default one.
    pub fn core(&self) -> Option<u16> {
        self.pinned_core.or(self.placed_core)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum AssignmentOp {
    Assigned,
    Updated,
    Unassigned,
}

/// One entry of the assignment feed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AssignmentChange {
    pub seq: u64,
    pub op: AssignmentOp,
    pub key: AssignmentKey,
    /// None exactly for `unassigned`.
    #[serde(default)]
    pub assignment: Option<Assignment>,
    /// Generation this change is about; for `unassigned` the one that ended.
    #[serde(default)]
    pub generation: u64,
    /// Incarnation this change is about; for `unassigned` the one that ended.
    #[serde(default)]
    pub incarnation: u64,
}
