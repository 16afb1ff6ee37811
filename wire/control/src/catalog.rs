//! Tenants, namespaces, streams, caches and their changes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Cleanup, Revision, Tier, is_default};
use felix_wire::compression::Codec;
use felix_wire::compression::Compression;
use felix_wire::routing::Growth;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Tenant {
    pub tenant_id: String,
    #[serde(default)]
    pub display_name: String,
}

/// Body of `POST /v1/tenants`.
pub type TenantCreate = Tenant;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Namespace {
    pub tenant_id: String,
    pub namespace: String,
    #[serde(default)]
    pub display_name: String,
}

/// Body of `POST /v1/tenants/{t}/namespaces`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NamespaceCreate {
    pub namespace: String,
    #[serde(default)]
    pub display_name: String,
}

/// Recorded, not enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum StreamKind {
    #[default]
    Stream,
    Queue,
    Cache,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum Consistency {
    #[default]
    Leader,
    Quorum,
}

/// Recorded, not enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum Delivery {
    AtMostOnce,
    #[default]
    AtLeastOnce,
}

/// How a key's hash becomes a shard. Left out of answers when modulo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum KeyRouting {
    Modulo,
    JumpHash,
}

/// None means the broker's default; 0 is refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Retention {
    #[serde(default)]
    pub max_age_seconds: Option<u64>,
    #[serde(default)]
    pub max_size_bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Stream {
    pub tenant_id: String,
    pub namespace: String,
    pub stream: String,
    pub kind: StreamKind,
    pub shards: u32,
    #[serde(default = "one")]
    pub replication_factor: u32,
    pub retention: Retention,
    pub consistency: Consistency,
    pub delivery: Delivery,
    pub durable: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// How long deduplication ids are remembered. The default is 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup_window_seconds: Option<u32>,
    /// Absent means modulo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routing: Option<KeyRouting>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub cleanup: Cleanup,
    /// The configs that Kafka clients have set, as they wrote them. `retention` and `cleanup` take precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kafka_configs: BTreeMap<String, String>,
    /// The codec that publishers use unless they choose their own. Absent means none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Codec>,
    /// Each time that shards were added, oldest first. `shards` includes those that are still being added.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub growth: Vec<Growth>,
    /// Life of this name; greater for every later one. 0 from a control plane without incarnations.
    #[serde(default)]
    pub incarnation: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: Revision,
}

impl Stream {
    pub fn key(&self) -> StreamKey {
        let Stream { tenant_id, namespace, stream, .. } = self;
        StreamKey { tenant_id: tenant_id.clone(), namespace: namespace.clone(), stream: stream.clone() }
    }

    /// See [`Tier::stores`].
    pub fn stores(&self) -> impl Iterator<Item = &str> {
        self.tier.iter().filter(|tier| !tier.stopped).flat_map(Tier::stores)
    }

    /// Whether a broker is still copying the backup that the stream starts from.
    pub fn is_restoring(&self) -> bool {
        self.tier.as_ref().is_some_and(|tier| tier.restore.is_some() && tier.id.is_none())
    }
}

// An unset `replication_factor`, `consistency` or `durable` is sent as null, here and in `CacheCreate`. A control plane
// before 0.2.0 then refuses the request, instead of applying its unsafe defaults.
/// Body of `POST .../streams`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamCreate {
    pub stream: String,
    #[serde(default)]
    pub kind: StreamKind,
    #[serde(default = "one")]
    pub shards: u32,
    /// The default is 3 if the stream is durable and the cluster has three brokers that can hold replicas, and otherwise 1.
    #[serde(default)]
    pub replication_factor: Option<u32>,
    /// Limits the whole log. If `tier.retention` names a limit, this limits only the records on the brokers' disks.
    #[serde(default)]
    pub retention: Retention,
    /// The default is `Quorum`.
    #[serde(default)]
    pub consistency: Option<Consistency>,
    #[serde(default)]
    pub delivery: Delivery,
    /// The default is true.
    #[serde(default)]
    pub durable: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// How long deduplication ids are remembered. The default is 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup_window_seconds: Option<u32>,
    /// Absent: the control plane's default for new streams.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routing: Option<KeyRouting>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub cleanup: Cleanup,
    /// The configs that Kafka clients have set, as they wrote them. `retention` and `cleanup` take precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kafka_configs: BTreeMap<String, String>,
    /// The codec that publishers use unless they choose their own. The default is none.
    #[serde(default, deserialize_with = "codec_or_none", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<Compression>"))]
    pub compression: Option<Codec>,
    /// The `growth` of the stream that `tier.restore` copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub growth: Vec<Growth>,
}

impl StreamCreate {
    /// A request that leaves every setting to the control plane.
    pub fn new(stream: impl Into<String>) -> StreamCreate {
        StreamCreate {
            stream: stream.into(),
            kind: StreamKind::default(),
            shards: 1,
            replication_factor: None,
            retention: Retention::default(),
            consistency: None,
            delivery: Delivery::default(),
            durable: None,
            region: None,
            dedup_window_seconds: None,
            routing: None,
            tier: None,
            cleanup: Cleanup::default(),
            kafka_configs: BTreeMap::new(),
            compression: None,
            growth: Vec::new(),
        }
    }
}

/// Body of `PATCH .../streams/{s}`; an absent member stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamPatch {
    /// As in a creation. For a tiered stream that was created before 0.2.0, it always limits only the local records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<Retention>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivery: Option<Delivery>,
    /// An in-memory stream that becomes durable restarts empty, with the default replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub durable: Option<bool>,
    /// More than one also selects `Quorum`, unless this or an earlier request named `Leader`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_factor: Option<u32>,
    /// How long deduplication ids are remembered. The default is 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup_window_seconds: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cleanup: Option<Cleanup>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka_configs: Option<BTreeMap<String, String>>,
    /// Applies to later publishes. Stored records stay as they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,
    /// Starts adding shards up to this count. The stream's `growth` shows the progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<u32>,
    /// Add shards even if the stream has commits or is compacted. An entity that moves to a new shard leaves its state behind.
    #[serde(default, skip_serializing_if = "is_default")]
    pub accept_state_loss: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Cache {
    pub tenant_id: String,
    pub namespace: String,
    pub cache: String,
    #[serde(default)]
    pub display_name: String,
    #[serde(default = "one")]
    pub shards: u32,
    #[serde(default = "one")]
    pub replication_factor: u32,
    #[serde(default)]
    pub consistency: Consistency,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// How long deduplication ids are remembered. The default is 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup_window_seconds: Option<u32>,
    /// As for a stream.
    #[serde(default)]
    pub incarnation: u64,
    /// The version of the first write to each durable shard. It exceeds the versions of earlier caches with this name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub first_version: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: Revision,
}

/// A cache as the REST API returns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CacheView {
    #[serde(flatten)]
    pub cache: Cache,
    /// The replicas that a shard really has. Present if more than one was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// Whether every live broker routes to it, and its shards are served. After a `PATCH`, whether every live broker
    /// applies the change. Present if the request had `wait_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served: Option<bool>,
}

/// Body of `POST .../caches`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CacheCreate {
    pub cache: String,
    #[serde(default)]
    pub display_name: String,
    #[serde(default = "one")]
    pub shards: u32,
    /// The default is 3 if the cluster has three brokers that can hold replicas, and otherwise 1.
    #[serde(default)]
    pub replication_factor: Option<u32>,
    /// The default is `Quorum`.
    #[serde(default)]
    pub consistency: Option<Consistency>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// How long deduplication ids are remembered. The default is 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup_window_seconds: Option<u32>,
}

/// Body of `PATCH .../caches/{c}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CachePatch {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display_name: Option<String>,
    /// More than one also selects `Quorum`, unless this or an earlier request named `Leader`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_factor: Option<u32>,
    /// How long deduplication ids are remembered. The default is 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup_window_seconds: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub enum CatalogOp {
    Created,
    Updated,
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NamespaceKey {
    pub tenant_id: String,
    pub namespace: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamKey {
    pub tenant_id: String,
    pub namespace: String,
    pub stream: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CacheKey {
    pub tenant_id: String,
    pub namespace: String,
    pub cache: String,
}

/// One entry of the tenant feed. `tenant` is None exactly for `deleted`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TenantChange {
    pub seq: u64,
    pub op: CatalogOp,
    pub tenant_id: String,
    #[serde(default)]
    pub tenant: Option<Tenant>,
}

/// One entry of the namespace feed. `namespace` is None exactly for `deleted`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NamespaceChange {
    pub seq: u64,
    pub op: CatalogOp,
    pub key: NamespaceKey,
    #[serde(default)]
    pub namespace: Option<Namespace>,
}

/// One entry of the stream feed. `stream` is None exactly for `deleted`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamChange {
    pub seq: u64,
    pub op: CatalogOp,
    pub key: StreamKey,
    #[serde(default)]
    pub stream: Option<Stream>,
    /// Incarnation this change is about; for `deleted` the one that ended.
    #[serde(default)]
    pub incarnation: u64,
}

/// One entry of the cache feed. `cache` is None exactly for `deleted`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CacheChange {
    pub seq: u64,
    pub op: CatalogOp,
    pub key: CacheKey,
    #[serde(default)]
    pub cache: Option<Cache>,
    /// Incarnation this change is about; for `deleted` the one that ended.
    #[serde(default)]
    pub incarnation: u64,
}

fn one() -> u32 {
    1
}

/// Reads a codec, for which `"none"` means the same as null. Stored documents have an `Option<Codec>`, so that a stream
/// without compression has no such member.
fn codec_or_none<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Codec>, D::Error> {
    Ok(Option::<Compression>::deserialize(deserializer)?.and_then(Compression::codec))
}
