//! What a core knows about other brokers and its own replicas, and what it reports about them. Scope: values.
//! Invariants: every broker computes the same core for a replica, so locating one needs no lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use felix_control::storage::LogTail;
use felix_control::{
    Cleanup, FollowerStatus, RandomId, RegionBridges, ReplicaPhase, ReplicaStatus, Retention, Salvage,
    ShardRef, Stream, Tier,
};
use felix_logstore::id::ShardKey;
use felix_replica::{Assignment, Halt, LOGS, Message, ReplicaId};
use felix_wire::compression::Codec;
use felix_wire::id::{CoreId, Generation, Incarnation, NodeId, Offset};

use crate::id::{ShardId, StreamUid};
use crate::projection::cache::versions::Versions;
use crate::projection::compact::Rules;

pub use felix_replica::{FollowerReport, Phase};

/// The defaults of the deduplication window, and of Kafka's `segment.ms` and `min.cleanable.dirty.ratio`.
const DEDUP_WINDOW_SECONDS: u32 = 600;
pub(crate) const SEGMENT_MS: u64 = 3_600_000;
pub(crate) const DIRTY_RATIO: f64 = 0.5;

/// The cluster as of one routing snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// This broker. `None` until this process has registered; its replicas take no part before that.
    pub node: Option<NodeId>,
    /// Every registered broker, including this one and those that are down.
    pub brokers: BTreeMap<NodeId, Broker>,
    /// The replicas that this broker holds, in any role.
    pub replicas: BTreeMap<ShardId, Arc<ReplicaRoute>>,
    /// Mixed into the ids of those replicas. It changes when a disk was rolled back.
    pub id_mask: u64,
    /// For each stream or cache with a region, the brokers that its data must not pass through.
    pub barred: BTreeMap<StreamUid, Arc<[NodeId]>>,
    /// The durable caches whose versions do not start at 0.
    pub first_versions: BTreeMap<StreamUid, u64>,
    /// Every namespace, after its tenant. Empty without a Kafka listener.
    pub namespaces: BTreeSet<(String, String)>,
    /// The streams and caches that set their own deduplication window.
    pub dedup_window_seconds: BTreeMap<StreamUid, u32>,
    /// The streams that have a cleanup policy, a codec or Kafka configs.
    pub topics: BTreeMap<StreamUid, TopicSettings>,
    /// The incarnations of the latest streams whose deletion this process has read in the catalog's feed.
    pub deleted_streams: Arc<BTreeSet<u64>>,
    /// Streams record the subject of each publisher's token.
    pub record_publishers: bool,
    /// The cluster's id. Empty until this broker has registered.
    pub id: Arc<str>,
    /// The brokers that hold each replicated shard of a stream. Empty without a Kafka listener.
    pub replica_sets: BTreeMap<ShardId, Arc<[NodeId]>>,
    /// The streams with `leader` consistency. Empty without a Kafka listener.
    pub leader_acked: BTreeSet<StreamUid>,
    /// The streams that keep their history in an object store, or are about to.
    pub tiers: BTreeMap<StreamUid, Arc<TierRoute>>,
    /// Every broker reads the stored formats and peer messages that 0.2.0 adds.
    pub formats_0_2: bool,
    /// This broker tiers every durable stream that has no tier of its own.
    pub default_store: bool,
    /// Which regions may have the data of which others.
    pub bridges: RegionBridges,
}

/// A stream's settings in the catalog, beyond those of its route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicSettings {
    pub cleanup: Cleanup,
    /// Its limits, even if the policy ignores them.
    pub retention: Retention,
    pub kafka_configs: BTreeMap<String, String>,
    pub compression: Option<Codec>,
    /// The settings may be outdated, so they must not remove anything.
    pub unconfirmed: bool,
}

impl Cluster {
    /// Whether this broker or another has a Kafka listener.
    pub(crate) fn has_kafka(&self) -> bool {
        !self.namespaces.is_empty() || self.brokers.values().any(|broker| broker.kafka_addr.is_some())
    }

    /// Whether every record of the stream needs a key.
    #[inline]
    pub fn is_compacted(&self, stream: StreamUid) -> bool {
        !self.topics.is_empty()
            && self.topics.get(&stream).is_some_and(|topic| topic.cleanup.policy.compacts())
    }

    /// Whether an added shard can ask the older ones, wherever they are led.
    pub(crate) fn hands_over_keys(&self) -> bool {
        let brokers = || self.brokers.values().filter(|broker| !broker.has_left);
        brokers().count() < 2 || brokers().all(|broker| broker.peer_addr.is_some())
    }

    /// The codec that the stream's publishers should use.
    pub fn compression(&self, stream: StreamUid) -> Option<Codec> {
        self.topics.get(&stream)?.compression
    }

    /// The rules of a stream that may be compacted now.
    pub fn compaction(&self, stream: StreamUid, keys_max: usize) -> Option<Rules> {
        let TopicSettings { cleanup, kafka_configs, unconfirmed, .. } = self.topics.get(&stream)?;
        let config = |name| kafka_configs.get(name).and_then(|value| value.parse::<f64>().ok());
        (cleanup.policy.compacts() && !unconfirmed).then(|| Rules {
            tombstone_ms: cleanup.tombstone_retention_ms.unwrap_or(Cleanup::DAY_MS),
            min_lag_ms: cleanup.min_lag_ms.unwrap_or(0),
            max_lag_ms: cleanup.max_lag_ms.unwrap_or(Cleanup::DAY_MS),
            segment_ms: config("segment.ms").map_or(SEGMENT_MS, |ms| ms as u64),
            dirty_percent: (100.0 * config("min.cleanable.dirty.ratio").unwrap_or(DIRTY_RATIO).min(1.0))
                as u64,
            id_window_ms: self.dedup_window_ms(stream),
            keys_max,
        })
    }

    /// Converts between the offsets of a cache's logs and the versions that clients see.
    #[inline]
    pub(crate) fn versions(&self, cache: StreamUid) -> Versions {
        Versions::starting_at(self.first_versions.get(&cache).copied().unwrap_or(0))
    }

    /// How long a stream or cache remembers deduplication ids.
    pub(crate) fn dedup_window_ms(&self, stream: StreamUid) -> u64 {
        1_000 * u64::from(*self.dedup_window_seconds.get(&stream).unwrap_or(&DEDUP_WINDOW_SECONDS))
    }
}

/// Where a stream keeps its history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierRoute {
    pub stream: Stream,
    /// The stream's own tier, or the broker's default.
    pub tier: Tier,
    /// The id that the tier has or will get.
    pub id: String,
}

impl TierRoute {
    /// Whether the catalog says that every shard has a manifest. Nothing is uploaded before.
    pub fn is_ready(&self) -> bool {
        self.tier.id.is_some()
    }
}

/// A broker as it last registered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    pub client_addr: Option<Arc<str>>,
    /// The `host:port` of its Kafka listener.
    pub kafka_addr: Option<Arc<str>>,
    /// `None` if it has no peer listener.
    pub peer_addr: Option<SocketAddr>,
    pub cores: u16,
    /// Random for each start.
    pub process: u64,
    pub live: bool,
    /// An operator has taken it out of the cluster.
    pub has_left: bool,
}

/// One local replica of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaRoute {
    /// The keys of its logs. They include its salt, and peers address it by the first.
    pub logs: [ShardKey; LOGS],
    pub salt: u64,
    /// A hash of the stream's name plus the shard's index. It selects the core on every broker.
    pub spread: u64,
    /// An operator's or the control plane's choice, which overrides `spread`.
    pub pin: Option<u16>,
    /// It has no voters until every member has created its replica.
    pub assignment: Assignment,
    /// Batches of lower generations are from before the shard was replicated, and count as term 0.
    pub first_term: Generation,
    /// The control plane's order to verify its logs, or 0.
    pub verification: u64,
}

impl ReplicaRoute {
    /// The key by which a member knows its replica. A replica that was set aside thus gets no message for its successor.
    pub(crate) fn key_at(&self, node: &NodeId) -> Option<ShardKey> {
        let salt = self.salt ^ self.assignment.member(node)?.salt;
        Some(ShardKey { name: self.logs[0].name ^ u128::from(salt), ..self.logs[0] })
    }

    /// The replica's core on a broker with `cores` cores.
    pub fn core(&self, cores: u16) -> CoreId {
        self.core_with(self.pin, cores)
    }

    /// Like `core`, with a different pin.
    pub fn core_with(&self, pin: Option<u16>, cores: u16) -> CoreId {
        CoreId(u16::try_from(pin.map_or(self.spread, u64::from) % u64::from(cores.max(1))).unwrap_or(0))
    }
}

impl Cluster {
    /// Whether the region of a stream or cache keeps it from this broker, or from `other`.
    pub(crate) fn is_barred(&self, stream: StreamUid, other: &NodeId) -> bool {
        let ends = |node: &NodeId| node == other || Some(node) == self.node.as_ref();
        self.barred.get(&stream).is_some_and(|nodes| nodes.iter().any(ends))
    }

    /// The core that holds `node`'s replica of a shard.
    pub fn peer(&self, node: &NodeId, replica: &ReplicaRoute) -> Option<PeerCore> {
        Some(PeerCore { node: node.clone(), core: replica.core(self.brokers.get(node)?.cores) })
    }
}

/// A core of another broker.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerCore {
    pub node: NodeId,
    pub core: CoreId,
}

/// A replication message, with the peer that it comes from or goes to.
#[derive(Debug)]
pub struct Envelope {
    pub peer: PeerCore,
    pub shard: ShardKey,
    pub message: Message,
}

/// What the replication links pass to the hosts, in order.
#[derive(Debug)]
pub enum LinkEvent {
    Message(Envelope),
    /// The link went down or came up, so messages may have been lost. Nothing from the old connection follows.
    Reset(PeerCore),
    /// The link's backlog passed its limit, or drained. Hosts send no batches to a congested peer. A reset clears this.
    Congested {
        peer: PeerCore,
        congested: bool,
    },
}

/// One core's view of another broker's process, reported when it changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerReport {
    pub core: CoreId,
    pub node: NodeId,
    pub process: u64,
    /// `None` if the core no longer needs a link to that broker.
    pub health: Option<PeerHealth>,
}

/// Whether a broker answers pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerHealth {
    Up,
    /// Its port is closed, or another process has it.
    Dead,
    Silent,
}

/// The state of a local replica. A new term or phase is reported at once, progress at most twice a second.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    pub shard: ShardId,
    /// Durable before it is reported. `None` if the logs cannot be opened.
    pub replica: Option<ReplicaId>,
    /// The term of the assignment that `phase` refers to.
    pub term: Generation,
    pub phase: Phase,
    pub intact: bool,
    pub ends: [Offset; LOGS],
    /// The term of each log's last batch.
    pub last_terms: [Generation; LOGS],
    pub committed: [Offset; LOGS],
    /// Empty unless it leads.
    pub followers: Vec<FollowerReport>,
    pub salt: u64,
    /// The size of its logs.
    pub bytes: u64,
    pub used_bytes: u64,
    pub damaged: bool,
    pub repairing: bool,
    pub lost_records: u64,
    pub salvage: Option<Salvage>,
    /// Its standbys are reading the logs.
    pub loading: bool,
    /// See `felix_replica::Replica::reconfigured`.
    pub reconfigured: Option<u64>,
    /// The [`ReplicaRoute::verification`] that has found its logs sound, or 0.
    pub verified: u64,
}

impl ReplicaReport {
    /// The form in which the control plane gets it.
    pub fn status(&self, Incarnation(incarnation): Incarnation) -> ReplicaStatus {
        let follower = |f: &FollowerReport| FollowerStatus {
            node_id: f.node.to_string(),
            replica: f.replica.map(|id| RandomId(id.0)),
            in_sync: f.in_sync,
            lag: f.lag,
        };
        ReplicaStatus {
            shard: ShardRef { incarnation, index: self.shard.shard.0 },
            replica: self.replica.map(|id| RandomId(id.0)),
            term: self.term.0,
            phase: match self.phase {
                Phase::Following => ReplicaPhase::Following,
                Phase::Fencing => ReplicaPhase::Fencing,
                Phase::Recovering => ReplicaPhase::Recovering,
                Phase::Serving => ReplicaPhase::Serving,
                Phase::HandingOver => ReplicaPhase::HandingOver,
                Phase::Resigned => ReplicaPhase::Resigned,
                Phase::Halted(Halt::Diverged) => ReplicaPhase::Diverged,
                Phase::Halted(_) => ReplicaPhase::Failed,
            },
            intact: self.intact,
            end: self.ends.iter().fold(0, |sum, end| end.0.saturating_add(sum)),
            tails: Some(std::array::from_fn(|log| LogTail {
                term: self.last_terms[log].0,
                end: self.ends[log].0,
            })),
            followers: self.followers.iter().map(follower).collect(),
            salt: self.salt,
            bytes: self.bytes,
            used_bytes: self.used_bytes,
            damaged: self.damaged,
            repairing: self.repairing,
            lost_records: self.lost_records,
            salvage: self.salvage,
            loading: self.loading,
            reconfigured: self.reconfigured,
            verified: self.verified,
        }
    }
}
