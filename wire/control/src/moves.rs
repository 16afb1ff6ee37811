//! Shard moves, drains and the placement plan. Steps and reasons are plain strings, as in `health`.

use serde::{Deserialize, Serialize};

use super::{Assignment, AssignmentKey, CopyEstimate, MoveReason, is_default};

/// Body of `POST /v1/shard-moves`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MoveRequest {
    #[serde(flatten)]
    pub key: AssignmentKey,
    /// The broker that should lead the shard.
    pub destination: String,
    #[serde(default)]
    pub dry_run: bool,
}

/// Response to starting or cancelling a move, and to promoting or abandoning a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MoveAnswer {
    /// `stage`, `fence`, `cancel`, `promote` or `discard`.
    pub step: String,
    pub assignment: Assignment,
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
    /// The leader before the step.
    #[serde(default)]
    pub from: String,
    /// Zones with a replica, now and after the move. Present if any broker has a zone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub zones_before: Option<usize>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub zones_after: Option<usize>,
    /// The data that the step loses or may lose.
    #[serde(default, skip_serializing_if = "is_default")]
    pub loss: Option<String>,
}

/// Response of `GET /v1/shard-moves` and `GET /v1/placement/plan`, and without items of pause and resume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlacementList<T> {
    pub paused: bool,
    pub items: Vec<T>,
}

/// A move in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MoveView {
    #[serde(flatten)]
    pub key: AssignmentKey,
    pub leader: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub destination: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub replacing: Option<String>,
    /// `staged` or `restoring` while it copies, `replacing` while the voters change, `fenced` during the handover,
    /// `verifying` while a remaining replica is checked.
    pub step: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub reason: Option<MoveReason>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub started_at_millis: Option<u64>,
    pub generation: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub lag_records: Option<u64>,
    pub caught_up: bool,
    /// The leader has paused its writes.
    pub drained: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub copy: Option<CopyEstimate>,
}

/// What placement does, or cannot do, about one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanItem {
    #[serde(flatten)]
    pub key: AssignmentKey,
    /// `place`, `stage`, `fence`, `restore`, `remove`, `waiting` or `unplaceable`.
    pub action: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub from: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub to: Vec<String>,
    pub reason: String,
    /// Present if the shard is being copied, or has yet to be.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copy: Option<CopyEstimate>,
}

/// Response of `GET /v1/nodes/{id}/drain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainStatus {
    pub draining: bool,
    /// Shards that still name the broker.
    pub remaining: usize,
    /// Those that cannot be moved first, and at most 1,000.
    pub items: Vec<PlanItem>,
    /// All the copies that the drain still needs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copy: Option<CopyEstimate>,
}

/// Response of `GET /v1/nodes/{id}/sync`: what a rolling restart must wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SyncStatus {
    /// Shards that lack a replica until this broker has caught up.
    pub behind: usize,
    /// Shards that have no majority without this broker until another replica has caught up.
    pub needed: usize,
}

/// Whether the query of `/ready` has `in_sync`. Other spellings count too, because ignoring one would remove the guard from a
/// rolling restart, and `/ready` accepts any query.
#[must_use]
pub fn asks_in_sync(query: &str) -> bool {
    query.to_ascii_lowercase().replace(['_', '-'], "").contains("insync")
}

impl PlanItem {
    /// The action of an item that needs an operator.
    pub const UNPLACEABLE: &str = "unplaceable";

    /// Whether it needs an operator.
    pub fn is_stuck(&self) -> bool {
        self.action == PlanItem::UNPLACEABLE
    }
}

impl std::fmt::Display for AssignmentKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = if self.kind == super::ResourceKind::Cache { "cache" } else { "stream" };
        write!(f, "{kind}:{}/{}/{}/{}", self.tenant_id, self.namespace, self.stream, self.shard)
    }
}
