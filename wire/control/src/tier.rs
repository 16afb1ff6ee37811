//! Tiered storage and backups. Only brokers contact object stores, so the control plane passes them tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{KafkaStreamOffsets, Retention, SnapshotAction, StoredObject, Stream, StreamKey};

/// The store that a broker's `offload_dir` defines. Every durable stream without a tier of its own uses it.
pub const DEFAULT_STORE: &str = "default";
/// Begins the name under which a stream's offloaded history is listed. No backup can have such a name.
pub const OFFLOAD_BACKUP_PREFIX: &str = "offload-";
/// The version of [`Backup`].
pub const BACKUP_FORMAT: u32 = 1;
/// [`TierReport::revision`] of this release.
pub const TIER_REVISION: u32 = 1;
/// The most [`RestoreSource::gaps`], which the catalog keeps with the stream.
pub const RESTORE_GAPS_MAX: usize = 1_024;
/// Begins the failure of a deletion that has made progress, and continues when it is repeated.
pub const DELETION_UNFINISHED: &str = "the deletion is not finished yet";
/// Items of each list in a [`TierReport`] or [`TierOrders`].
pub const TIER_ITEMS_MAX: usize = 256;

/// Where a stream keeps its history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Tier {
    pub store: String,
    /// Limits each shard's whole log, while the stream's own retention limits its local part. Absent limits are unlimited.
    #[serde(default)]
    pub retention: Retention,
    /// Names the stream's directory in the store. The control plane sets it once every shard has a manifest there, and
    /// from then on only a move changes the store. Requests cannot set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The `id` of the directory that brokers are preparing, after the stream has abandoned its history. Requests cannot set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_id: Option<String>,
    /// The backup that a new stream starts from. The stream is not served until it has an `id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreSource>,
    /// Another cluster may own the directory, so brokers read it and change nothing there. Requests cannot set it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// The history is being copied to another store, which then replaces `store` and `id`. Requests cannot set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<TierMove>,
    /// Rises whenever a move starts or is cancelled. Requests cannot set it.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub move_number: u64,
    /// The stream has no history and offloads nothing, not even to the default store. Requests cannot set it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// A shard was promoted by force, so its log may lack records that the store has. Requests cannot set it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub salvaged: bool,
    /// When the previous tenant of this name was deleted, which tells their histories apart. Requests cannot set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant_since_millis: Option<u64>,
}

/// The directory that a history is moving to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TierMove {
    pub store: String,
    pub id: String,
}

impl Tier {
    /// The `id` that it has or will get.
    pub fn directory_id(&self, cluster_id: &str, incarnation: u64) -> String {
        self.id.clone().or(self.next_id.clone()).unwrap_or_else(|| format!("{cluster_id}-{incarnation}"))
    }

    /// Its own store, then the stores that it is restored from.
    pub fn stores(&self) -> impl Iterator<Item = &str> {
        let history = self.restore.iter().flat_map(|source| &source.history).map(|history| &history.store);
        let sources = self.restore.iter().map(|source| &source.store).chain(history);
        std::iter::once(&self.store).chain(sources).map(String::as_str)
    }
}

/// A backup of a stream of the same tenant.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RestoreSource {
    pub store: String,
    pub namespace: String,
    pub stream: String,
    pub backup: String,
    /// Where to stop in each shard, because the backup may grow meanwhile.
    pub ends: Vec<u64>,
    /// The restore leaves out damaged records within these offsets. They can change until it has finished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<RestoreGap>,
    /// Has the records that are newer than the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<RestoreHistory>,
}

/// An offloaded history of the stream that was backed up.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RestoreHistory {
    pub store: String,
    /// As it is listed: `offload-<id>`.
    pub name: String,
    /// Where each shard of the backup ends.
    pub from: Vec<u64>,
}

/// Offsets of one shard, from `start` up to but not including `end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RestoreGap {
    pub shard: u32,
    pub start: u64,
    pub end: u64,
}

/// The descriptor of a complete backup, as the store and the REST API have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Backup {
    pub format: u32,
    pub name: String,
    pub created_at_millis: u64,
    pub stream: Stream,
    pub shards: Vec<BackupShard>,
    #[serde(default)]
    pub groups: Vec<BackupGroup>,
    #[serde(default)]
    pub kafka_groups: Vec<BackupKafkaGroup>,
    /// The id of the cluster that made it, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// In a listing: another cluster made it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub foreign: bool,
    /// In a listing: why its descriptor cannot be read. It then has no shards, and only its names are meaningful.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<StoreFailure>,
}

/// Body of `PUT .../streams/{stream}/backups/{backup}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupRequest {
    /// What the last copy step of each shard returned.
    pub shards: Vec<BackupShard>,
    /// The `version` from each of those steps. Without it, the broker has to list the shard's manifests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<u64>,
    #[serde(default)]
    pub groups: Vec<BackupGroup>,
    #[serde(default)]
    pub kafka_groups: Vec<BackupKafkaGroup>,
}

/// The offsets of a shard that a backup holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupShard {
    pub start: u64,
    pub end: u64,
    pub bytes: u64,
}

/// A consumer group's position in one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupGroup {
    pub group: String,
    pub shard: u32,
    pub position: u64,
    /// The offsets of its dead letters, lowest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dead_letters: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<felix_wire::client::group::details::GroupOptions>,
    /// The acknowledged records and dead letters after the position. A reader that ignores this only repeats records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settled: Vec<std::ops::Range<u64>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retries: Vec<felix_wire::client::group::progress::GroupRetry>,
}

/// A Kafka consumer group's committed offsets in the stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupKafkaGroup {
    /// The namespace that its members log in to.
    pub namespace: String,
    pub group: String,
    #[cfg_attr(feature = "schema", schemars(with = "serde_json::Value"))]
    pub offsets: KafkaStreamOffsets,
}

/// An object store that a broker is configured with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoreInfo {
    pub name: String,
    /// The Felix region that it counts as.
    pub region: String,
    /// A directory or a URL, without credentials.
    pub location: String,
}

/// An item of `GET /v1/stores`. Only callers with `node.view` get the location and the brokers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoreView {
    pub name: String,
    pub region: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    #[serde(default)]
    pub brokers: Vec<String>,
}

impl From<StoreInfo> for StoreView {
    fn from(StoreInfo { name, region, location }: StoreInfo) -> StoreView {
        StoreView { name, region, location: Some(location), brokers: Vec::new() }
    }
}

/// One stream's directory in a store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TierRef {
    pub key: StreamKey,
    pub incarnation: u64,
    pub store: String,
    pub id: String,
}

/// Body of `POST /v1/nodes/{node_id}/tiers`, which waits up to two seconds for a task. A broker that has stores or tiered
/// streams always has one such request in flight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TierReport {
    /// From 1 on, the broker can verify and repair backups, takes snapshot tasks, and follows a tier's `read_only`,
    /// `next_id` and `restore.history`.
    pub revision: u32,
    pub stores: Vec<StoreInfo>,
    /// The ids that the broker has found in stores, by name. The cluster keeps the first one reported.
    pub store_ids: BTreeMap<String, String>,
    /// Streams whose directory is ready. Each is repeated until the catalog has its id.
    pub prepared: Vec<TierRef>,
    /// Deletions that are complete.
    pub deleted: Vec<TierRef>,
    pub restores: Vec<RestoreProgress>,
    pub problems: Vec<TierProblem>,
    /// Of the tiered shards that the broker leads.
    pub totals: TierTotals,
    /// The revision of the cluster's stores that the broker has applied in full, or 0.
    pub stores_revision: u64,
    /// By the name of the store. It includes those whose definition the broker cannot use.
    pub checks: BTreeMap<String, StoreCheck>,
}

/// Whether a broker can use a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct StoreCheck {
    /// The definition is the cluster's, rather than the broker's own.
    pub inherited: bool,
    /// The broker has found the store's id there, with its current definition.
    pub passed: bool,
    /// Why the check keeps failing.
    pub problem: Option<String>,
    /// For how long the store has had the `problem`, or else has passed every check. Brokers repeat the check while a
    /// stream is tiered there.
    #[serde(skip_serializing_if = "super::is_default")]
    pub steady_seconds: u64,
}

/// Sizes of tiered shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TierTotals {
    pub local_bytes: u64,
    pub remote_bytes: u64,
    /// Local bytes that the store does not have yet.
    pub lag_bytes: u64,
    /// The longest that an upload has been due.
    pub lag_seconds: u64,
}

impl TierTotals {
    /// Sums the bytes and keeps the longer lag.
    pub fn add(&mut self, other: TierTotals) {
        self.local_bytes = self.local_bytes.saturating_add(other.local_bytes);
        self.remote_bytes = self.remote_bytes.saturating_add(other.remote_bytes);
        self.lag_bytes = self.lag_bytes.saturating_add(other.lag_bytes);
        self.lag_seconds = self.lag_seconds.max(other.lag_seconds);
    }
}

/// How far a restore has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RestoreProgress {
    pub key: StreamKey,
    pub incarnation: u64,
    pub copied_bytes: u64,
}

/// Why a stream's history cannot be written or read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TierProblem {
    pub key: StreamKey,
    pub incarnation: u64,
    pub store: String,
    pub error: StoreFailure,
}

/// A failed operation on a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[error("{message}")]
pub struct StoreFailure {
    pub kind: StoreFailureKind,
    pub message: String,
}

impl StoreFailure {
    pub fn is_retryable(&self) -> bool {
        self.kind == StoreFailureKind::Unavailable
    }
}

/// What a caller can do about a [`StoreFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StoreFailureKind {
    /// No such backup.
    NotFound,
    /// An object is missing or corrupt.
    Damaged,
    /// The store holds other records than the shard.
    Conflict,
    /// The store is the right one, but the stream's manifest is gone.
    Lost,
    /// The broker's own log has a damaged batch, which cannot be copied.
    LogDamaged,
    /// The store is unreachable or rejects the credentials, or the shard has moved. A retry may succeed.
    #[serde(other)]
    Unavailable,
}

/// The response to a [`TierReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TierOrders {
    /// The ids that the broker's stores must have, as far as the cluster knows them.
    pub store_ids: BTreeMap<String, String>,
    /// Directories of deleted streams. Each is repeated until a broker reports it as deleted.
    pub delete: Vec<TierRef>,
    /// Each is sent once.
    pub tasks: Vec<StoreTask>,
}

/// A step of a backup command, for a broker that has the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoreTask {
    pub id: u64,
    pub store: String,
    /// The stream, which need not exist any more.
    pub key: StreamKey,
    pub action: StoreAction,
}

/// What a [`StoreTask`] does. Each can be repeated safely.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StoreAction {
    /// Lists the complete backups and the offloaded histories.
    List,
    /// For the shard's leader: copies for a few seconds, up to `until` or else the committed end.
    Copy { backup: String, incarnation: u64, shard: u32, until: Option<u64> },
    /// Checks that the store has every shard up to its end, and writes the descriptor.
    Finish {
        backup: Box<Backup>,
        /// See [`BackupRequest::versions`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        versions: Vec<u64>,
    },
    /// Deletes a backup, complete or not, if this cluster or the cluster `made_by` made it.
    Delete {
        backup: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        made_by: Option<String>,
    },
    /// Reads a backup or an offloaded history for a few seconds, and checks it.
    Verify { backup: String, shard: u32, from: u64, until: u64 },
    /// For the shard's leader: verifies a backup, and copies the damaged records again.
    Repair { backup: String, incarnation: u64, shard: u32, from: u64, until: u64 },
    /// Concerns no stream, so the task's `key` is empty.
    Snapshot(SnapshotAction),
}

/// Body of `POST /v1/nodes/{node_id}/tiers/results`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoreTaskResult {
    pub id: u64,
    pub outcome: StoreOutcome,
}

/// The outcome of a [`StoreAction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StoreOutcome {
    Listed(Vec<Backup>),
    Copied(CopyProgress),
    Verified(VerifyProgress),
    Names(Vec<String>),
    Object(StoredObject),
    Done,
    Failed(StoreFailure),
}

/// How far the backup of a shard has come. It is complete when `held.end` reaches `until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyProgress {
    pub held: BackupShard,
    pub until: u64,
    /// The version of the shard's manifest, or 0 if the broker does not report it.
    #[serde(default)]
    pub version: u64,
}

/// How far the verification of a shard has come. It is complete when `next` reaches the requested end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VerifyProgress {
    pub next: u64,
    pub damage: Vec<BackupDamage>,
}

/// Offsets that a backup cannot return. The range is empty if the damage cost no records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupDamage {
    pub start: u64,
    pub end: u64,
    pub problem: String,
    pub repaired: bool,
}
