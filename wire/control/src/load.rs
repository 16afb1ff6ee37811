//! The load of cores and shards: what brokers report, what operators read, and orders to move shards between cores.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use super::{AssignmentKey, Boundary, CopyOrders, CopySample, RandomId, ResourceKind, ShardRef, is_default};
use crate::storage::{MoveProgress, ShardFault, VolumeOrders, VolumeSample, VolumeView};
use felix_wire::client::group::status::RecordCounts;

/// The most shards and groups together in one [`LoadReport`].
pub const LOAD_REPORT_ITEMS_MAX: usize = 8_192;
/// The groups that are reported for each shard. They are the first ones by name.
pub const LOAD_GROUPS_MAX: usize = 256;

/// The work of a shard, core or stream. In documents every value is per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Traffic {
    /// Appends and other requests. Small publishes that arrive together count as one append.
    pub requests: u64,
    /// Records published.
    pub records: u64,
    pub bytes_in: u64,
    /// Bytes read. Subscribers on one core share a read.
    pub bytes_out: u64,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Traffic) {
        self.requests = self.requests.wrapping_add(other.requests);
        self.records = self.records.wrapping_add(other.records);
        self.bytes_in = self.bytes_in.wrapping_add(other.bytes_in);
        self.bytes_out = self.bytes_out.wrapping_add(other.bytes_out);
    }
}

/// One core during the last second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CoreLoad {
    pub core: u16,
    /// The share of the time that it did not wait for work, from 0 to 100.
    pub busy_percent: f64,
    /// The shards that it leads or follows.
    pub shards: u32,
    pub connections: u64,
    /// Of the shards that it leads.
    pub per_second: Traffic,
    /// An upper bound, at most twice too large. Absent if it synced nothing.
    pub fsync_p99_us: Option<u64>,
    /// Datagrams that the kernel has dropped at its sockets since the broker started.
    pub udp_drops: u64,
    pub udp_drops_per_second: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub full_pools: Vec<PoolUse>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub copies: CopySample,
    /// Its share of the key memory, as far as one tenant can use it. 0 if the broker is older.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key_bytes_max: u64,
    /// Some of the shards that it leads without all the deduplication ids of their windows.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost_ids: Vec<StreamShard>,
    /// Some of its consumer groups that cannot advance.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stalled_groups: Vec<StalledGroup>,
}

/// A shard of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamShard {
    /// `tenant/namespace/stream`.
    pub stream: String,
    pub index: u32,
}

/// A consumer group that cannot deliver some of a shard's records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StalledGroup {
    pub shard: StreamShard,
    /// Absent if every group of the shard is affected.
    pub group: Option<String>,
    pub cause: StallCause,
    /// The older shard that it waits for.
    pub awaited_shard: Option<u32>,
}

/// Why a consumer group cannot advance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StallCause {
    /// An older shard does not respond.
    OlderUnavailable,
    /// The keys of an older shard's unsettled records are still being read.
    OlderBacklog,
    /// It tracks as many delayed and blocked records as a group can.
    Backlog,
    /// Its tenant has no group memory or storage quota left.
    Memory,
    /// Its list of dead letters is full.
    DeadLetters,
    /// Its next record cannot be read.
    Unreadable,
    /// The log of the shard's groups cannot be read or written.
    Unloaded,
    #[serde(other)]
    Other,
}

/// Something that the tenants of a core share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Pool {
    Keys,
    Groups,
    /// The delayed and blocked records of one group on one shard.
    GroupBacklog,
    Members,
    Readers,
    WatchedKeys,
    Connections,
    KafkaConnections,
    Disk,
    /// The core's part of one tenant's quota.
    StorageQuota,
    /// Deduplication ids. The oldest are evicted, and nothing is refused.
    Ids,
    #[serde(other)]
    Other,
}

/// A pool that refuses its largest holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PoolUse {
    pub pool: Pool,
    pub tenant: String,
    /// In bytes, or a count for readers and connections.
    pub held: u64,
}

/// One broker's part in a shard during the last second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ShardSample {
    pub shard: ShardRef,
    pub core: u16,
    /// It serves clients.
    pub leader: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub per_second: Traffic,
    /// Its files, or its memory if it has no log.
    pub size_bytes: u64,
    /// The bytes that the records of a durable stream take in its leader's log.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stored_bytes: Option<u64>,
    /// What `stored_bytes` would be without compression. Absent until the leader has written or read a batch.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uncompressed_bytes: Option<u64>,
    /// The offsets that a stream holds, or the keys of a cache.
    pub items: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub groups: Vec<GroupSample>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub fault: Option<ShardFault>,
    /// An index into the report's `volumes`, if it has a log.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volume: Option<u16>,
    /// The oldest offset in the first log of a replicated shard.
    #[serde(default, skip_serializing_if = "is_default")]
    pub start: u64,
    /// A follower has records that wait for space.
    #[serde(default, skip_serializing_if = "is_default")]
    pub blocked: bool,
    /// Its leader serves nothing until it has read the object store, or the logs of a cache.
    #[serde(default, skip_serializing_if = "is_default")]
    pub opening: bool,
    /// Its leader has seen an atomic commit in the log.
    #[serde(default, skip_serializing_if = "is_default")]
    pub commits: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub condition: ShardCondition,
}

impl ShardSample {
    /// An empty shard that serves nobody.
    pub fn idle(shard: ShardRef, core: u16) -> ShardSample {
        let (per_second, size_bytes, items, groups, fault, volume, start, blocked) = Default::default();
        ShardSample {
            shard,
            core,
            leader: false,
            per_second,
            size_bytes,
            stored_bytes: None,
            uncompressed_bytes: None,
            items,
            groups,
            fault,
            volume,
            start,
            blocked,
            opening: false,
            commits: false,
            condition: ShardCondition::default(),
        }
    }
}

/// What health checks need to know about one broker's part in a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ShardCondition {
    /// Absent for the leader of a stream, and for that of a cache that serves.
    #[serde(skip_serializing_if = "is_default")]
    pub readiness: Option<Readiness>,
    /// The key memory that its leader uses.
    #[serde(skip_serializing_if = "is_default")]
    pub key_bytes: u64,
    /// Its consumer groups, as its leader counts them.
    #[serde(skip_serializing_if = "is_default")]
    pub groups: usize,
    /// The backlog of a log that grows faster than it is compacted.
    #[serde(skip_serializing_if = "is_default")]
    pub uncompacted_bytes: u64,
}

/// Whether a replica has the state that serving needs in memory: keys, counters, groups and producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    Loading,
    Loaded,
    /// It has dropped that state for lack of key memory.
    NoMemory,
    /// It could not read that state from its logs.
    Failed,
    #[serde(other)]
    Other,
}

/// A consumer group on one shard.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupSample {
    pub group: String,
    pub lag: u64,
    pub in_flight: u64,
    pub dead_letters: u64,
    /// Its unfinished records, by state.
    #[serde(default, skip_serializing_if = "is_default")]
    pub counts: Option<RecordCounts>,
}

/// Body of `POST /v1/nodes/{id}/load`, sent once a second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LoadReport {
    pub process: RandomId,
    /// Rises by one with each report. 0 replaces everything that was reported before.
    pub seq: u64,
    pub cores: Vec<CoreLoad>,
    /// The shards that have changed.
    pub shards: Vec<ShardSample>,
    pub removed: Vec<ShardRef>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub volumes: Vec<VolumeSample>,
    /// The shards that are moving between volumes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub moves: Vec<MoveProgress>,
    /// Every report repeats them until their streams have switched to the new shard count.
    #[serde(default, skip_serializing_if = "is_default")]
    pub boundaries: Vec<Boundary>,
}

/// Response to a [`LoadReport`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LoadAck {
    /// The control plane lacks the previous report, so the broker must start again at `seq` 0.
    pub restart: bool,
    /// Which volumes to drain, and which shards to move between them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volumes: Option<VolumeOrders>,
    /// Shards that the broker leads, and that must refuse writes because no majority has space for them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub refuse: Vec<ShardRef>,
    /// Shards whose replica here has used up its share of a volume, and may fall behind because the others can commit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lag: Vec<ShardRef>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub copies: CopyOrders,
}

/// Response of `GET /v1/cluster/load`. Each list is cut to `top` items, apart from `brokers`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterLoad {
    /// Absent unless the caller may view the cluster.
    pub brokers: Option<Vec<BrokerLoad>>,
    /// The busiest first.
    pub shards: Vec<ShardLoad>,
    pub shard_count: usize,
    /// Streams and caches. Those with unreachable shards come first, then the busiest.
    pub streams: Vec<StreamLoad>,
    pub stream_count: usize,
    /// Those whose lag is unknown come first, then the furthest behind.
    pub groups: Vec<GroupLoad>,
    pub group_count: usize,
}

/// One broker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BrokerLoad {
    pub node_id: String,
    /// It has reported within the last few seconds. Otherwise `cores` is empty.
    pub reachable: bool,
    /// The age of its last report, if there is one.
    pub age_ms: Option<u64>,
    /// Its setting, or 0.
    pub shards_per_core: u32,
    pub cores: Vec<CoreLoad>,
    /// The furthest that one of its replicas is behind its leader, in offsets.
    pub replica_lag: Option<u64>,
    #[serde(default)]
    pub volumes: Vec<VolumeView>,
}

/// One shard at its leader. The figures are absent while the leader does not report it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ShardLoad {
    #[serde(flatten)]
    pub key: AssignmentKey,
    pub node_id: String,
    pub core: Option<u16>,
    pub pinned_core: Option<u16>,
    /// Its estimated share of the core's time, from 0 to 100.
    pub busy_percent: Option<f64>,
    pub per_second: Option<Traffic>,
    pub size_bytes: Option<u64>,
    /// The furthest that a follower is behind, in offsets.
    pub replica_lag: Option<u64>,
}

/// One stream or cache. The figures cover its reachable shards, and are absent if it has none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamLoad {
    pub tenant_id: String,
    pub namespace: String,
    pub kind: ResourceKind,
    pub stream: String,
    pub shards: u32,
    pub unreachable_shards: u32,
    pub per_second: Option<Traffic>,
    /// The size of one replica.
    pub size_bytes: Option<u64>,
    /// The part of that size that records take. Only durable streams have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    /// What `stored_bytes` would be without compression. Absent until every leader has written or read a batch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompressed_bytes: Option<u64>,
    /// The offsets that a stream holds, or the keys of a cache.
    pub items: Option<u64>,
}

/// One consumer group. The figures are absent while any shard of its stream is unreachable.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupLoad {
    pub tenant_id: String,
    pub namespace: String,
    pub stream: String,
    pub group: String,
    pub lag: Option<u64>,
    pub in_flight: Option<u64>,
    pub dead_letters: Option<u64>,
    /// Records that wait only for a consumer.
    #[serde(default)]
    pub ready: Option<u64>,
    /// Records that are not due yet.
    #[serde(default)]
    pub delayed: Option<u64>,
    /// Records that wait for an earlier record with their key.
    #[serde(default)]
    pub blocked: Option<u64>,
    /// How long the oldest ready record has waited; 0 if none is ready.
    #[serde(default)]
    pub oldest_ready_age_ms: Option<u64>,
}

/// Body of `POST /v1/shard-pins`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PinRequest {
    #[serde(flatten)]
    pub key: AssignmentKey,
    /// Null removes the pin.
    pub core: Option<u16>,
    #[serde(default)]
    pub dry_run: bool,
}

/// A shard's move to another core, on every broker that holds it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CoreMove {
    #[serde(flatten)]
    pub key: AssignmentKey,
    /// Its leader.
    pub node_id: String,
    pub from: u16,
    /// Null if the pin is removed.
    pub to: Option<u16>,
    /// Its estimated share of the leader's core over the last few seconds.
    pub busy_percent: f64,
}

/// Response of `GET /v1/placement/cores`: the pins that would even out the load.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CorePlan {
    pub moves: Vec<CoreMove>,
    pub cores: Vec<CoreForecast>,
}

/// How busy a core has been over the last few seconds, and would be after the moves.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CoreForecast {
    pub node_id: String,
    pub core: u16,
    pub before_percent: f64,
    pub after_percent: f64,
}

/// Body and response of `PUT /v1/placement/auto-balance`, and the response of `GET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AutoBalance {
    /// The control plane moves shards between cores and brokers when their load stays uneven.
    pub enabled: bool,
}

/// Body of `POST /v1/placement/balance`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalanceRequest {
    #[serde(default)]
    pub dry_run: bool,
}

/// A shard's move to another leader, because of its load.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BrokerMove {
    #[serde(flatten)]
    pub key: AssignmentKey,
    pub from: String,
    pub to: String,
    /// The destination has no replica yet, so the shard is copied there.
    pub copies: bool,
    /// Its estimated share of the leader's core over the last few seconds.
    pub busy_percent: f64,
}

/// The response of `POST /v1/placement/balance`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancePlan {
    /// Whether placement is paused.
    pub paused: bool,
    pub items: Vec<BrokerMove>,
}
