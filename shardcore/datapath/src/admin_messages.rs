//! Messages between the admin thread and the cores. Scope: immutable values.
//! Owns: nothing; a snapshot is immutable, shared by `Arc`, and sent to each core by mailbox.
//! Invariants: a core serves a shard only at the generation its newest `Routes` names for it.
//! Not here: building the snapshots (`node::agent`), applying them (`turn`).

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use felix_control::{Allowance, AuthSnapshot, Boundary, CopyOrders, TopicChanged, TopicRequest, Usage};
use felix_logstore::id::{Run, ShardKey};
use felix_logstore::log::LogState;
use felix_logstore::recovery::Recovered;
use felix_logstore::retention::Retention;
use felix_logstore::transfer::{Progress, TransferError};
use felix_replica::LOGS;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::{CoreId, Generation, Incarnation, NodeId, ShardIndex};
use felix_wire::limits;
use felix_wire::routing::{KeyMapping, PartitionerClaim};
use jsonwebtoken::DecodingKey;

use crate::budgets::{Budget, Ledger};
use crate::cluster::{Cluster, PeerReport, ReplicaReport};
use crate::count::load::CoreSample;
use crate::count::tenants::TenantReport;
use crate::growth::RouteGrowth;
use crate::id::{LogRole, Resource, ShardId, StreamUid};
use crate::logs::{LogSource, VolumeStart};
use crate::projection::group::GroupSettings;
use crate::projection::hash::HashState;
use crate::projection::stream::subscription::SlowSubscriber;

/// Tenant, namespace and name of a stream or cache.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StreamName {
    pub tenant: Arc<str>,
    pub namespace: Arc<str>,
    pub stream: Arc<str>,
}

impl StreamName {
    fn key(&self) -> String {
        format!("{}\0{}\0{}", self.tenant, self.namespace, self.stream)
    }
}

/// Who serves a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A core of this node, at exactly this generation.
    Here { core: CoreId, generation: Generation },
    /// Another node. `addr` is its client listener, where known.
    Node { node: NodeId, addr: Option<Arc<str>>, generation: Generation },
    /// No broker. `reason` is the protocol's code for why (`not_assigned`, `owner_unavailable`, ...).
    Nobody { reason: &'static str },
    /// No broker, until an operator fixes the shard's log on this node.
    NoLog { why: Arc<str> },
}

/// A stream or cache as the catalog and the assignments describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamRoute {
    pub resource: Resource,
    pub uid: StreamUid,
    pub name: StreamName,
    pub incarnation: Incarnation,
    pub mapping: KeyMapping,
    /// `Some` if durable, so that each shard has logs. The retention applies to a stream's log; a cache's logs have
    /// none.
    pub log: Option<Retention>,
    /// One entry per shard, in shard order; never empty.
    pub owners: Vec<Owner>,
    /// Present if the stream has gained shards, or is gaining them.
    pub growth: Option<RouteGrowth>,
}

impl StreamRoute {
    /// Whether the stream is durable.
    pub fn is_durable(&self) -> bool {
        self.log.is_some()
    }

    /// The key of one of a shard's logs.
    pub fn log_key(&self, role: LogRole, shard: ShardIndex) -> ShardKey {
        log_key(role, &self.name, self.incarnation, shard)
    }

    /// The keys of all of a shard's logs; empty if it is in memory.
    pub fn log_keys(&self, shard: ShardIndex) -> impl Iterator<Item = ShardKey> {
        let roles = if self.is_durable() { LogRole::of(self.resource) } else { &[] };
        roles.iter().map(move |role| self.log_key(*role, shard))
    }

    /// The number of shards, including those that are still being added.
    pub fn shards(&self) -> u32 {
        u32::try_from(self.owners.len()).unwrap_or(u32::MAX)
    }

    /// The number of shards that clients see.
    pub fn routed_shards(&self) -> u32 {
        self.growth.as_ref().map_or(self.shards(), |growth| growth.routed.min(self.shards()))
    }

    /// The owners of the shards that clients see.
    pub(crate) fn routed_owners(&self) -> &[Owner] {
        &self.owners[..self.routed_shards() as usize]
    }
}

/// The name of a shard's log: a hash, the same on every node and at every start.
pub fn log_key(role: LogRole, name: &StreamName, incarnation: Incarnation, shard: ShardIndex) -> ShardKey {
    let StreamName { tenant, namespace, stream } = name;
    let text = format!("{}\0{tenant}\0{namespace}\0{stream}\0{}", role.word(), shard.0);
    let hash = digest(&SHA256, text.as_bytes());
    let name = hash.as_ref().iter().take(16).fold(0, |name, byte| (name << 8) | u128::from(*byte));
    if planted::is(Defect::NamesakeLog) {
        return ShardKey { name, incarnation: Incarnation(1) };
    }
    ShardKey { name, incarnation }
}

/// The key of a replica's log. Only the lower half of the name changes, so the upper half still identifies the log.
pub fn salted(key: ShardKey, salt: u64) -> ShardKey {
    ShardKey { name: key.name ^ u128::from(salt), ..key }
}

/// What the keys of one log have in common, whatever their salt.
pub fn unsalted(key: ShardKey) -> ShardKey {
    ShardKey { name: key.name >> 64 << 64, ..key }
}

/// All streams and caches this node knows. Replaced whole.
#[derive(Debug, Default)]
pub struct Routes {
    /// Rises with every snapshot; a core ignores an older one.
    pub version: u64,
    pub cluster: Cluster,
    /// Brokers that the first core keeps a link to without sharing a replica, while the control plane is unreachable.
    pub witnesses: Vec<NodeId>,
    /// The log keys of durable streams by shard, so that the admin thread hashes each name only once.
    pub keys: HashMap<StreamUid, Arc<[[ShardKey; LOGS]]>, HashState>,
    /// By `tenant NUL namespace NUL stream`: catalog names hold no NUL, so no other triple has the same key.
    streams: HashMap<Box<str>, Arc<StreamRoute>, HashState>,
    caches: HashMap<Box<str>, Arc<StreamRoute>, HashState>,
    by_uid: HashMap<StreamUid, Arc<StreamRoute>, HashState>,
    tenants: HashMap<Arc<str>, (), foldhash::fast::RandomState>,
    tenant_count: usize,
}

impl Routes {
    /// A snapshot of `routes`; `tenants` are those of the synced catalog (a tenant may have no stream).
    pub fn new(
        version: u64,
        routes: impl IntoIterator<Item = Arc<StreamRoute>>,
        tenants: impl IntoIterator<Item = Arc<str>>,
    ) -> Routes {
        let mut all =
            Routes { version, tenants: tenants.into_iter().map(|t| (t, ())).collect(), ..Routes::default() };
        for route in routes {
            all.by_uid.insert(route.uid, Arc::clone(&route));
            let names = match route.resource {
                Resource::Stream => &mut all.streams,
                Resource::Cache => &mut all.caches,
            };
            names.insert(route.name.key().into_boxed_str(), route);
        }
        let users: std::collections::BTreeSet<&str> = all.iter().map(|route| &*route.name.tenant).collect();
        all.tenant_count = users.len();
        all
    }

    /// The stream of that name. `scratch` is overwritten; keeping it saves an allocation per call.
    pub fn stream(&self, name: (&str, &str, &str), scratch: &mut String) -> Option<&Arc<StreamRoute>> {
        write_key(name, scratch);
        self.streams.get(scratch.as_str())
    }

    /// The cache of that name; `scratch` as with `stream`.
    pub fn cache(&self, name: (&str, &str, &str), scratch: &mut String) -> Option<&Arc<StreamRoute>> {
        write_key(name, scratch);
        self.caches.get(scratch.as_str())
    }

    /// Whether the catalog has been read. Until then, a missing route does not mean that the stream is absent.
    pub fn is_known(&self) -> bool {
        self.version > 0
    }

    /// The route of one incarnation of a stream, or `None` if that is gone.
    pub fn route(&self, stream: StreamUid) -> Option<&Arc<StreamRoute>> {
        self.by_uid.get(&stream)
    }

    /// The log keys of a shard of a durable stream or cache.
    pub fn log_keys(&self, route: &StreamRoute, shard: ShardIndex) -> [ShardKey; LOGS] {
        let cached = self.keys.get(&route.uid).and_then(|keys| keys.get(shard.0 as usize)).copied();
        cached.unwrap_or_else(|| {
            std::array::from_fn(|log| route.log_key(LogRole::of(route.resource)[log], shard))
        })
    }

    /// A shard's owner, or `None` if its stream is gone.
    pub fn owner(&self, shard: ShardId) -> Option<&Owner> {
        self.by_uid.get(&shard.stream)?.owners.get(shard.shard.0 as usize)
    }

    /// The core of this broker that holds a shard, in any role.
    pub fn core_of(&self, shard: ShardId, cores: u16) -> Option<CoreId> {
        match (self.cluster.replicas.get(&shard), self.owner(shard)) {
            (Some(replica), _) => Some(replica.core(cores)),
            (None, Some(Owner::Here { core, .. })) => Some(*core),
            _ => None,
        }
    }

    /// Whether the catalog holds the tenant.
    pub fn has_tenant(&self, tenant: &str) -> bool {
        self.tenants.contains_key(tenant)
    }

    /// The tenants that have a stream or cache. One that only administers the cluster needs no share of it.
    pub fn tenant_count(&self) -> usize {
        self.tenant_count
    }

    /// Every stream and cache, in no order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<StreamRoute>> {
        self.streams.values().chain(self.caches.values())
    }
}

fn write_key(name: (&str, &str, &str), scratch: &mut String) {
    scratch.clear();
    scratch.reserve(name.0.len() + name.1.len() + name.2.len() + 2);
    for (i, part) in [name.0, name.1, name.2].into_iter().enumerate() {
        if i > 0 {
            scratch.push('\0');
        }
        scratch.push_str(part);
    }
}

/// How long the result of fetching a tenant's key set stays valid. It is not fetched again sooner.
pub const KEYS_STAND_FOR: Duration = Duration::from_secs(5);

/// Verification keys of every tenant whose key set was fetched.
#[derive(Default)]
pub struct Keys {
    /// Rises with every snapshot.
    pub version: u64,
    pub tenants: HashMap<Arc<str>, TenantKeys, foldhash::fast::RandomState>,
    /// Revocations and retired keys.
    pub auth: Arc<AuthSnapshot>,
}

impl Keys {
    /// Whether this snapshot proves that a key of `tenant`, found missing at `since`, does not exist. If not, a newer
    /// snapshot may have it: this one was built for another request, or before this lookup.
    pub(crate) fn resolves(&self, tenant: &str, since: Tick) -> bool {
        let fetched = self.tenants.get(tenant).and_then(|keys| keys.fetched_at);
        fetched.is_some_and(|at| at + KEYS_STAND_FOR >= since)
    }
}

/// The keys of one tenant. An empty list means that the fetch found none or failed.
#[derive(Clone, Default)]
pub struct TenantKeys {
    /// (key id, key), current and verify-only ones.
    pub keys: Vec<(Arc<str>, DecodingKey)>,
    /// When the list was last known to be complete; `None` if no fetch has succeeded.
    pub fetched_at: Option<Tick>,
}

/// Bounds and settings of one core. All byte counts are per core unless they say otherwise.
#[derive(Clone, Debug)]
pub struct CoreLimits {
    /// Largest frame payload accepted, at most 16 MiB.
    pub frame_bytes_max: u32,
    /// Largest frame payload on a stream that has not authenticated.
    pub preauth_frame_bytes_max: u32,
    /// Streams of a connection on which nothing has authenticated.
    pub preauth_streams_max: u32,
    /// Streams an authenticated connection may have open.
    pub streams_max: u32,
    /// From the handshake to the first successful `auth` of a connection.
    pub auth_timeout: Duration,
    /// A token must name the principal in the client certificate.
    pub bind_subject: bool,
    /// Connections of this core, and from one address.
    pub connections_max: u32,
    pub connections_per_ip_max: u32,
    /// Total bytes of one connection's partial frames.
    pub partial_frame_bytes_max: usize,
    /// Bytes of one stream's parked publishes.
    pub parked_bytes_per_stream: usize,
    /// Acked publishes a stream may have unanswered (PUBLISH_PIPELINE).
    pub publish_window: u32,
    /// How long an acked publish may stay parked before it is refused `overloaded`.
    pub publish_queue_wait: Duration,
    /// How long a publish may wait for the disk before its outcome is reported as unknown.
    pub publish_confirm_wait: Duration,
    /// Records and bytes of a live event frame (at least one record).
    pub live_frame_records: u32,
    pub live_frame_bytes: usize,
    /// Records and bytes of a history frame.
    pub history_frame_records: u32,
    pub history_frame_bytes: usize,
    /// A subscriber's queue: its default size in frames, the most frames that a client may request, and its byte limit.
    pub subscriber_queue_frames: u32,
    pub subscriber_queue_frames_max: u32,
    pub subscriber_queue_bytes: usize,
    /// The total for all of the core's subscriber queues. Above it, each shard's subscribers get an equal share.
    pub subscriber_queues_bytes_max: usize,
    pub slow_subscriber: SlowSubscriber,
    pub subscriptions_per_connection: u32,
    pub subscriptions_max: u32,
    /// Replay ring of a shard.
    pub ring_records_max: u32,
    pub ring_bytes_max: usize,
    /// All rings of the core together.
    pub rings_bytes_max: usize,
    /// Requests and bytes one core may have unanswered at one other core.
    pub pair_credit_items: u32,
    pub pair_credit_bytes: usize,
    /// QUIC receive windows.
    pub stream_window: u32,
    pub conn_window_before_auth: u32,
    pub conn_window: u32,
    /// The total receive window of the core's authenticated connections.
    pub windows_bytes_max: usize,
    /// Pages and large responses, until their clients have acknowledged them. At the limit, readers wait their turn.
    pub read_bytes_max: usize,
    /// Large frames that are arriving, and publishes that are not complete. At the limit, writers wait their turn.
    pub write_bytes_max: usize,
    /// Drop fire-and-forget publishes to a full shard instead of waiting.
    pub shed: bool,
    /// The time allowed for draining. Half of it is a grace period for open connections.
    pub drain_timeout: Duration,
    /// How long to wait after the last reply for the peer's acknowledgement before CONNECTION_CLOSE.
    pub close_wait: Duration,
    /// The clock leeway for token checks.
    pub token_leeway: Duration,
    /// How many tenants get their own metrics; the others share one row.
    pub tenant_labels_max: u32,
    /// Cache, counter and similar requests that one stream may have in flight. At the limit the stream is not read.
    pub requests_per_stream: u32,
    /// Such requests in flight on the whole core, and the bytes of their keys and values. More are refused.
    pub requests_max: u32,
    pub requests_bytes_max: usize,
    /// Total memory for the values of the core's cache shards. In-memory caches count their keys against it too.
    pub cache_bytes_max: usize,
    /// Total memory for the keys of logged caches and counters. Above it, new keys are refused.
    pub keys_bytes_max: usize,
    /// Total memory for commit state, which stays loaded while it is in use.
    pub state_bytes_max: usize,
    /// Memory for the claims, attempts and dead letters of consumer groups.
    pub groups_bytes_max: usize,
    /// How consumer groups behave, and how long a poll may wait.
    pub groups: GroupSettings,
    pub group_wait_max: Duration,
    /// The broker has log directories, so consumer groups are served.
    pub has_logs: bool,
    /// Those directories, for error messages.
    pub volume_paths: Vec<String>,
    pub kafka: KafkaLimits,
    /// Lets a core exceed its share of a `Budget`. Without it, the shares above are fixed.
    pub ledger: Option<Arc<Ledger>>,
}

/// The settings of a core's Kafka listener.
#[derive(Clone, Debug)]
pub struct KafkaLimits {
    /// Connections of this core, and from one address.
    pub connections_max: u32,
    pub connections_per_ip_max: u32,
    /// From the accept to the login.
    pub auth_timeout: Duration,
    /// The tenant of clients that do not log in. Without one they must.
    pub anonymous_tenant: Option<Arc<str>>,
    /// The namespace of topic names without a dot.
    pub default_namespace: Option<Arc<str>>,
    /// Metadata requests may create topics.
    pub auto_create_topics: bool,
    /// The partitions of a topic that is created without a count.
    pub default_partitions: u32,
    /// How long an empty group waits for further members after each that joins.
    pub initial_rebalance_delay: Duration,
    /// Topics work with fewer replicas than they request.
    pub allow_fewer_replicas: bool,
    /// Requests and responses of all connections together.
    pub buffer_bytes_max: usize,
    /// The broker's default for streams without their own.
    pub retention: Retention,
}

impl Default for KafkaLimits {
    fn default() -> KafkaLimits {
        KafkaLimits {
            connections_max: 1_024,
            connections_per_ip_max: 128,
            auth_timeout: Duration::from_secs(10),
            anonymous_tenant: None,
            default_namespace: None,
            auto_create_topics: false,
            default_partitions: 1,
            initial_rebalance_delay: Duration::from_secs(3),
            allow_fewer_replicas: false,
            buffer_bytes_max: 256 << 20,
            retention: Retention::default(),
        }
    }
}

impl CoreLimits {
    /// A budget of the broker, divided by its cores.
    pub(crate) fn share(&self, budget: Budget) -> usize {
        match budget {
            Budget::Connections => self.connections_max as usize,
            Budget::KafkaConnections => self.kafka.connections_max as usize,
            Budget::Readers => self.subscriptions_max as usize,
            Budget::Keys => self.keys_bytes_max,
            Budget::Groups => self.groups_bytes_max,
            Budget::CacheValues => self.cache_bytes_max,
            Budget::SubscriberQueues => self.subscriber_queues_bytes_max,
            Budget::CommitState | Budget::Ids => self.state_bytes_max,
        }
    }

    /// The part of the subscriber queues' memory that watches may hold at their shards, and again at their connections.
    pub(crate) fn watch_bytes_max(&self) -> usize {
        self.subscriber_queues_bytes_max / 4
    }
}

impl Default for CoreLimits {
    fn default() -> CoreLimits {
        const MIB: usize = 1 << 20;
        CoreLimits {
            frame_bytes_max: 16 << 20,
            preauth_frame_bytes_max: 64 << 10,
            preauth_streams_max: 16,
            streams_max: 1_024,
            bind_subject: false,
            auth_timeout: Duration::from_secs(10),
            connections_max: 8_192,
            connections_per_ip_max: 512,
            partial_frame_bytes_max: 16 * MIB,
            parked_bytes_per_stream: 4 * MIB,
            publish_window: 256,
            publish_queue_wait: Duration::from_millis(2_000),
            publish_confirm_wait: Duration::from_secs(60),
            live_frame_records: limits::LIVE_FRAME_RECORDS_MAX,
            live_frame_bytes: limits::LIVE_FRAME_BYTES_MAX,
            history_frame_records: limits::HISTORY_FRAME_RECORDS_MAX,
            history_frame_bytes: limits::HISTORY_FRAME_BYTES_MAX,
            subscriber_queue_frames: 512,
            subscriber_queue_frames_max: 4_096,
            subscriber_queue_bytes: 16 * MIB,
            subscriber_queues_bytes_max: 1_024 * MIB,
            slow_subscriber: SlowSubscriber::DropNew,
            subscriptions_per_connection: 4_096,
            subscriptions_max: 16_384,
            ring_records_max: 1_024,
            ring_bytes_max: 64 * MIB,
            rings_bytes_max: 1_024 * MIB,
            pair_credit_items: 1_024,
            pair_credit_bytes: 64 * MIB,
            stream_window: 4 << 20,
            conn_window_before_auth: 256 << 10,
            conn_window: 16 << 20,
            windows_bytes_max: 4_096 * MIB,
            read_bytes_max: 512 * MIB,
            write_bytes_max: 512 * MIB,
            shed: false,
            drain_timeout: Duration::from_secs(25),
            close_wait: Duration::from_secs(1),
            token_leeway: Duration::from_secs(5),
            tenant_labels_max: 100,
            requests_per_stream: 256,
            requests_max: 16_384,
            requests_bytes_max: 256 * MIB,
            cache_bytes_max: 512 * MIB,
            keys_bytes_max: 512 * MIB,
            state_bytes_max: 128 * MIB,
            groups_bytes_max: 256 * MIB,
            groups: GroupSettings::default(),
            group_wait_max: Duration::from_secs(30),
            has_logs: true,
            volume_paths: Vec::new(),
            kafka: KafkaLimits::default(),
            ledger: None,
        }
    }
}

/// An instruction about a log. Orders arrive in sequence at the one core that is to have the log.
#[derive(Debug)]
pub enum LogOrder {
    /// It may be opened as soon as the routes give its shard to the core.
    Open { key: ShardKey, volume: u16, source: LogSource },
    /// Recovery refused it; requests that need it fail with this reason.
    Refuse { key: ShardKey, why: Arc<str> },
    /// Release the log; `LogReleased` follows.
    Release { key: ShardKey },
    /// The log's replica is about to be deleted while its stream remains, so its clients are redirected.
    Vacate { key: ShardKey },
    /// Its stream was deleted, by name and incarnation; `LogDeleted` follows once that is durable. `source` is used if
    /// the log is not open.
    Delete { key: ShardKey, volume: u16, source: LogSource },
    /// A step of a shard's move between cores.
    Move(MoveId, MoveOrder),
    /// A step of a log's move between volumes.
    Transfer(ShardKey, TransferOrder),
    /// Replaces what the core knows about its logs that are running out of space.
    VolumeUse(BTreeMap<ShardKey, LogUse>),
    /// How fast the core may copy logs from now on.
    Copies(CopyOrders),
}

/// What only the admin thread knows about a log's space.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogUse {
    /// What its tenant has on its volume, on all cores.
    pub tenant_bytes: u64,
    /// The control plane's orders, as in `SpaceLimit`.
    pub lags: bool,
    pub refuses: bool,
}

/// The steps of a log's move between volumes. `felix_logstore::transfer` describes the protocol.
#[derive(Debug)]
pub enum TransferOrder {
    /// Start copying the log, which stays in use.
    Start {
        shard: ShardId,
        from: u16,
        to: u16,
    },
    /// Like `LogOrder::Release`. If the copy can be completed, `LogReleased` names the new volume.
    Finish,
    Cancel,
    /// Remove the copy that an interrupted move left on `spare`. `LogReleased` then returns `volume` and `source`.
    Resolve {
        spare: u16,
        volume: u16,
        source: LogSource,
    },
}

/// A core's progress with a log's move between volumes.
#[derive(Clone, Copy, Debug)]
pub enum TransferReport {
    Progress(Progress),
    /// The log that `LogReleased` returns next must not be opened before a restart.
    InDoubt(TransferError),
    Ended(Result<(), TransferError>),
}

/// One move of a shard between cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MoveId {
    pub shard: ShardId,
    /// Rises with every move.
    pub serial: u64,
}

/// The steps of a move. `turn::core::moves` describes the protocol.
#[derive(Clone, Copy, Debug)]
pub enum MoveOrder {
    /// To every core: stop sending to the shard, which is on `from`.
    Hold { from: CoreId },
    /// To the old core: pass the shard on. The routes of this version name its new core.
    Send { to: CoreId, routes_version: u64 },
}

/// A core's progress with a move.
#[derive(Clone, Copy, Debug)]
pub enum MoveReport {
    /// From every core: it has received all that the shard sent from its old core.
    Flushed {
        /// The shard could not leave.
        stays: bool,
    },
    /// From the new core.
    Arrived,
}

/// What recovery found on one volume.
#[derive(Debug)]
pub struct RecoveredVolume {
    pub run: Run,
    /// The volume's boot id.
    pub boot: [u8; 16],
    pub logs: Vec<LogState>,
    /// Logs that cannot be served, and why.
    pub refused: Vec<(ShardKey, String)>,
    /// The number of logs whose torn tail was truncated. Those bytes were never promised to a client.
    pub torn: usize,
    /// As in [`Recovered`].
    pub moving: Vec<ShardKey>,
    pub moved_away: Vec<ShardKey>,
}

impl From<Recovered> for RecoveredVolume {
    fn from(found: Recovered) -> RecoveredVolume {
        let refused = found.refused.iter().map(|refused| (refused.key, refused.to_string())).collect();
        let Recovered { run, boot, logs, torn, moving, moved_away, .. } = found;
        RecoveredVolume { run, boot, logs, refused, torn: torn.len(), moving, moved_away }
    }
}

/// The TLS settings for accepting and for dialling other brokers.
#[derive(Clone)]
pub struct PeerTls {
    pub server: Arc<rustls::ServerConfig>,
    pub client: Arc<rustls::ClientConfig>,
}

/// Why the control plane did not change a topic or trade a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicError {
    /// The HTTP status, or 0 if there was no response.
    pub status: u16,
    pub message: String,
}

/// From the admin thread to a core.
pub enum ToCore {
    Routes(Arc<Routes>),
    Keys(Arc<Keys>),
    /// This core's share of each tenant's quota.
    Allowances(BTreeMap<String, Allowance>),
    /// New connections use this configuration; live ones stay.
    Tls(Arc<rustls::ServerConfig>),
    /// Like `Tls`, for connections between brokers.
    PeerTls(PeerTls),
    /// Recovery has ended: engines can be opened. Comes once, before any order.
    Volumes(Vec<VolumeStart>),
    /// To be applied in order.
    Logs(VecDeque<LogOrder>),
    /// `FromCore::Load` follows.
    Measure,
    /// The broker token for a `FromCore::Login`.
    Login {
        token: u64,
        outcome: Result<String, TopicError>,
    },
    /// The outcome of a `FromCore::Topic`.
    Topic {
        token: u64,
        outcome: Result<TopicChanged, TopicError>,
    },
    /// Refuse new connections, finish and answer the requests in flight, and close; `FromCore::Drained` follows.
    Drain,
    /// Close everything at once and end the loop.
    Stop,
}

/// From a core to the admin thread.
pub enum FromCore {
    /// The core serves its socket and has loaded the shards of its first routes.
    Ready {
        core: CoreId,
        addr: SocketAddr,
    },
    /// The core has applied the routes of this version.
    Routed {
        core: CoreId,
        version: u64,
    },
    /// The volumes can be written, or the reason why not. From the first core only, once.
    Recovered(Result<Vec<RecoveredVolume>, String>),
    /// A core cannot use its volumes.
    StoreFailed {
        core: CoreId,
        why: String,
    },
    /// A log is no longer open on this core. `source` lets the next core open it.
    LogReleased {
        key: ShardKey,
        volume: u16,
        source: LogSource,
    },
    /// The files of a log are gone.
    LogDeleted {
        key: ShardKey,
    },
    /// A core has started refusing writes to a full volume, or accepts them again.
    Space {
        core: CoreId,
        volume: u16,
        writes: bool,
    },
    /// A token names a key that the newest `Keys` does not hold. Answered by a newer `Keys`, also when it was not found.
    NeedKeys {
        tenant: Arc<str>,
        kid: Arc<str>,
    },
    /// What was counted for each tenant; at most once per second.
    Tenants(TenantReport),
    /// What the tenants with a quota used; once per second.
    Usage {
        core: CoreId,
        tenants: BTreeMap<String, Usage>,
    },
    /// Replicas whose state changed.
    Replicas(Vec<ReplicaReport>),
    /// A peer stopped or resumed answering.
    Peer(PeerReport),
    Load(Box<CoreSample>),
    Boundary(ShardId, Boundary),
    Move(MoveId, MoveReport),
    Transfer(ShardKey, TransferReport),
    /// A Kafka client presents a service key. `ToCore::Login` follows exactly once.
    Login {
        core: CoreId,
        token: u64,
        login: Box<felix_control::KeyLogin>,
    },
    /// A Kafka client changes a topic. `ToCore::Topic` follows exactly once.
    Topic {
        core: CoreId,
        token: u64,
        request: Box<TopicRequest>,
    },
    /// A Kafka client needs the cache that stores the tenant's groups, and the routes lack it.
    NeedGroupsCache {
        tenant: Arc<str>,
    },
    /// A batch waits until its stream allows only these partitioners. It is repeated until the routes change.
    Partitioners(Box<PartitionerClaim>),
    /// All connections are closed.
    Drained {
        core: CoreId,
    },
}
