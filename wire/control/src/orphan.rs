//! Orphans: logs on a broker whose stream or cache is not in the catalog.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Cache, ResourceKind, Stream, UnlistedShard};

/// Most orphans in one broker's report.
pub const ORPHANS_MAX: usize = 10_000;

/// The catalog entry that a set of logs belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "most definitions are streams")]
pub enum Definition {
    Stream(Stream),
    Cache(Cache),
}

impl Definition {
    pub fn kind(&self) -> ResourceKind {
        match self {
            Definition::Stream(_) => ResourceKind::Stream,
            Definition::Cache(_) => ResourceKind::Cache,
        }
    }

    /// Tenant, namespace and name.
    pub fn path(&self) -> [&str; 3] {
        match self {
            Definition::Stream(stream) => [&stream.tenant_id, &stream.namespace, &stream.stream],
            Definition::Cache(cache) => [&cache.tenant_id, &cache.namespace, &cache.cache],
        }
    }

    pub fn incarnation(&self) -> u64 {
        match self {
            Definition::Stream(stream) => stream.incarnation,
            Definition::Cache(cache) => cache.incarnation,
        }
    }

    pub fn shards(&self) -> u32 {
        match self {
            Definition::Stream(stream) => stream.shards,
            Definition::Cache(cache) => cache.shards,
        }
    }

    /// See [`incarnation_id`].
    pub fn id(&self) -> String {
        incarnation_id(self.kind(), self.path(), self.incarnation())
    }
}

/// Names one incarnation of a stream or cache, such as `stream:acme/default/orders@17`.
pub fn incarnation_id(kind: ResourceKind, path: [&str; 3], incarnation: u64) -> String {
    let kind = match kind {
        ResourceKind::Stream => "stream",
        ResourceKind::Cache => "cache",
    };
    format!("{kind}:{}@{incarnation}", path.join("/"))
}

/// One broker's logs of one incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Orphan {
    pub incarnation: u64,
    /// Absent if the broker cannot name the logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<Definition>,
    /// Only the name and shard count were recorded; the other settings are defaults.
    #[serde(default)]
    pub default_settings: bool,
    /// The shards that this broker holds.
    #[serde(default)]
    pub shards: Vec<u32>,
    /// The logs are replicas, so one broker's copy may lack acknowledged records.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replicated: bool,
    /// An upper bound on the records of a stream, or the changes of a cache. Absent if a log is open or was refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<u64>,
}

impl Orphan {
    /// The name that tombstones and commands use.
    pub fn id(&self) -> String {
        self.definition.as_ref().map_or_else(|| format!("unnamed@{}", self.incarnation), Definition::id)
    }
}

/// Body of `POST /v1/nodes/{id}/orphans`. It replaces the broker's previous report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OrphanReport {
    pub items: Vec<Orphan>,
    /// The settings that the broker has stored, where the catalog has an older revision.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newer: Vec<Definition>,
    /// The shards of those streams that were added after the catalog's state, and whose logs the broker has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted: Vec<UnlistedShard>,
    /// How far the broker had read each feed that has since gone back, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub read_to: BTreeMap<String, u64>,
}

/// Response to an [`OrphanReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OrphanOrders {
    /// Ids of the reported orphans that have a tombstone.
    pub delete: Vec<String>,
}

/// An item of `GET /v1/cluster/orphans`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OrphanView {
    pub id: String,
    pub node_id: String,
    #[serde(flatten)]
    pub orphan: Orphan,
}

/// Body of `POST /v1/cluster/orphans/adopt` and `.../discard`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OrphanRequest {
    pub id: String,
    /// Adopt even if some shards are on no running broker; those start empty.
    #[serde(default)]
    pub accept_loss: bool,
}
