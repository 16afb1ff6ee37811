//! Builds the routing snapshots that the cores use. Scope: per process, on the admin thread.
//! Owns: the uid of each incarnation of a stream or cache, the core of each shard led here, the last snapshot's parts.
//! Invariants: a uid is never used for two incarnations; a shard is local only if its assignment names this node and
//! the stream's own incarnation; a replicated shard is local only together with its replica; the version always rises.
//! Not here: the catalog's contents (`catalog`), choosing a core (`cores`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use felix_control::{
    self, Assignment, AssignmentState, Cache, DEFAULT_STORE, KeyRouting, PUBLISHER_PRINCIPAL_FEATURE, Stream,
    StreamKey, Tier,
};
use felix_datapath::admin::logs::LogRegistry;
use felix_datapath::admin::moves::CoreMoves;
use felix_datapath::admin_messages::{Owner, Routes, StreamName, StreamRoute, log_key, salted};
use felix_datapath::cluster::{Cluster, ReplicaRoute, TierRoute, TopicSettings};
use felix_datapath::growth::RouteGrowth;
use felix_datapath::id::{LogRole, Resource, ShardId, StreamUid};
use felix_logstore::id::ShardKey;
use felix_logstore::retention::Retention;
use felix_replica::{Ballot, LOGS, Member, ReplicaId, Takeover, Voter};
use felix_wire::id::{CoreId, Generation, Incarnation, NodeId, ShardIndex};
use felix_wire::routing::Growth;
use felix_wire::routing::KeyMapping;

use super::catalog::Catalog;
use super::cores::{CorePlan, Led, name_hash};
use super::stream_name;
use super::tenure::{Tenure, is_in_memory};
use super::voters::Memberships;

/// The most shards of a served stream or cache. More would be a control-plane error, and gets no route.
pub(crate) const SHARDS_MAX: u32 = 65_536;
/// The deleted streams that the cores know of, so that Kafka groups can drop their offsets.
const DELETIONS_MAX: usize = 4_096;
/// Stands for a voter that has no replica yet. No replica has this id.
pub(super) const VACANT: ReplicaId = ReplicaId(0);

/// The parts of a catalog stream or cache that determine its route.
struct Spec {
    key: IncarnationKey,
    shards: u32,
    incarnation: u64,
    mapping: KeyMapping,
    log: Option<Retention>,
    region: Option<String>,
    dedup_window_seconds: Option<u32>,
    first_version: u64,
    routed_shards: u32,
    growth: Vec<Growth>,
}

type Replicas = BTreeMap<ShardId, Arc<ReplicaRoute>>;
type IncarnationKey = (Resource, StreamKey);

impl Spec {
    fn of_stream(stream: &Stream) -> Spec {
        // A compacted stream offloads nothing, so its tier's limits are the only ones that may remove local records.
        let limits =
            stream.compacted_tier().map_or(stream.active_retention(), |tier| felix_control::Retention {
                max_age_seconds: tier.retention.max_age_seconds.or(Some(felix_control::Retention::UNLIMITED)),
                max_size_bytes: tier.retention.max_size_bytes.or(Some(felix_control::Retention::UNLIMITED)),
            });
        let retention = Retention {
            bytes: limits.max_size_bytes,
            age_ms: limits.max_age_seconds.map(|seconds| seconds.saturating_mul(1_000)),
        };
        Spec {
            key: (Resource::Stream, stream.key()),
            shards: stream.shards,
            dedup_window_seconds: stream.dedup_window_seconds,
            first_version: 0,
            incarnation: stream.incarnation,
            mapping: match stream.routing {
                Some(KeyRouting::JumpHash) => KeyMapping::JumpHash,
                Some(KeyRouting::Modulo) | None => KeyMapping::Modulo,
            },
            log: stream.durable.then_some(retention),
            region: stream.region.clone(),
            routed_shards: stream.routed_shards(),
            growth: stream.growth.clone(),
        }
    }

    /// A cache has a log whenever the broker has a log directory.
    fn of_cache(cache: &Cache, logs: &LogRegistry) -> Spec {
        let key = StreamKey {
            tenant_id: cache.tenant_id.clone(),
            namespace: cache.namespace.clone(),
            stream: cache.cache.clone(),
        };
        Spec {
            key: (Resource::Cache, key),
            shards: cache.shards,
            dedup_window_seconds: cache.dedup_window_seconds,
            // An in-memory cache starts from the clock by itself.
            first_version: if logs.roots().is_empty() { 0 } else { cache.first_version },
            incarnation: cache.incarnation,
            mapping: KeyMapping::Modulo,
            log: (!logs.roots().is_empty()).then(Retention::default),
            region: cache.region.clone(),
            routed_shards: cache.shards,
            growth: Vec::new(),
        }
    }
}

/// One incarnation of a stream or cache.
struct IncarnationState {
    incarnation: u64,
    uid: StreamUid,
    name: StreamName,
    /// The route of the last snapshot, shared with it.
    route: Option<Arc<StreamRoute>>,
    replicas: Replicas,
    /// The log keys of each shard; empty until it is durable.
    keys: Arc<[[ShardKey; LOGS]]>,
}

/// Turns the catalog into snapshots.
pub(crate) struct RouteMaker {
    node: NodeId,
    plan: CorePlan,
    incarnations: BTreeMap<IncarnationKey, IncarnationState>,
    next_uid: u64,
    pub memberships: Memberships,
    pub id_mask: u64,
    pub cluster_id: Arc<str>,
    pub serves_kafka: bool,
    /// The broker's own setting.
    pub record_publishers: bool,
    /// The broker or the cluster has an `offload_dir`.
    pub default_store: bool,
    pub moves: CoreMoves,
    pub tenure: Tenure,
    /// The incarnations of deleted streams, oldest deletion first.
    deletions: Vec<u64>,
    /// The last snapshot.
    pub last: Arc<Routes>,
}

impl RouteMaker {
    /// For this node, with `cores` cores. `shards_per_core` is the cap of `CorePlan`.
    pub(crate) fn new(node: NodeId, cores: u16, shards_per_core: u32) -> RouteMaker {
        RouteMaker {
            node,
            plan: CorePlan::new(cores, shards_per_core),
            incarnations: BTreeMap::new(),
            next_uid: 1,
            memberships: Memberships::default(),
            id_mask: 0,
            cluster_id: Arc::default(),
            serves_kafka: false,
            record_publishers: false,
            default_store: false,
            moves: CoreMoves::default(),
            tenure: Tenure::default(),
            deletions: Vec::new(),
            last: Arc::default(),
        }
    }

    /// A snapshot of what the catalog holds now. Parts that did not change are shared with the one before.
    pub(crate) fn make(&mut self, catalog: &Catalog, logs: &LogRegistry) -> Arc<Routes> {
        let streams = catalog.streams().map(Spec::of_stream);
        let caches = catalog.caches().map(|cache| Spec::of_cache(cache, logs));
        let specs: Vec<Spec> =
            streams.chain(caches).filter(|spec| (1..=SHARDS_MAX).contains(&spec.shards)).collect();
        self.follow_incarnations(&specs);
        self.follow_plan(catalog, &specs);
        let replica_sets = self.replica_sets(catalog, &specs);
        let mut shared = Vec::with_capacity(specs.len());
        let (mut barred, mut by_region) = (BTreeMap::new(), BTreeMap::new());
        let (mut dedup_window_seconds, mut first_versions) = (BTreeMap::new(), BTreeMap::new());
        for spec in specs {
            let Some(known) = self.incarnations.get(&spec.key) else { continue };
            dedup_window_seconds.extend(spec.dedup_window_seconds.map(|seconds| (known.uid, seconds)));
            first_versions.extend((spec.first_version > 0).then_some((known.uid, spec.first_version)));
            if let Some(home) = &spec.region {
                let nodes = by_region.entry(home.clone()).or_insert_with(|| catalog.barred_from(home));
                barred.insert(known.uid, Arc::clone(nodes));
            }
            let mut replicas = self.replicas(catalog, &spec, known);
            for (id, replica) in &mut replicas {
                let pin = self.moves.pin(*id, replica.pin, |pin| replica.core_with(pin, self.plan.cores()));
                if pin != replica.pin {
                    Arc::make_mut(replica).pin = pin;
                }
            }
            let route = self.route((catalog, logs), &spec, known, &replicas);
            let Some(known) = self.incarnations.get_mut(&spec.key) else { continue };
            let route = match &known.route {
                Some(held) if **held == route => Arc::clone(held),
                _ => Arc::new(route),
            };
            known.route = Some(Arc::clone(&route));
            known.replicas = replicas;
            shared.push(route);
        }
        let mut routes = Routes::new(
            self.last.version + 1,
            shared,
            catalog.tenants().map(|t| Arc::from(t.tenant_id.as_str())),
        );
        routes.keys = self.incarnations.values().map(|known| (known.uid, Arc::clone(&known.keys))).collect();
        routes.cluster =
            Cluster { barred, dedup_window_seconds, first_versions, replica_sets, ..self.cluster(catalog) };
        self.tenure.set_routes(&mut routes);
        self.last = Arc::new(routes);
        Arc::clone(&self.last)
    }

    /// The parts of the cluster that do not come from the specs.
    fn cluster(&mut self, catalog: &Catalog) -> Cluster {
        let namespaces = catalog.namespaces().filter(|_| self.serves_kafka);
        Cluster {
            namespaces: namespaces
                .map(|namespace| (namespace.tenant_id.clone(), namespace.namespace.clone()))
                .collect(),
            node: Some(self.node.clone()),
            brokers: catalog.brokers().clone(),
            replicas: self.incarnations.values().flat_map(|known| known.replicas.clone()).collect(),
            id_mask: self.id_mask,
            topics: catalog.streams().filter_map(|stream| self.topic(stream)).collect(),
            leader_acked: (catalog.streams())
                .filter(|stream| {
                    self.serves_kafka && stream.consistency == felix_control::Consistency::Leader
                })
                .filter_map(|stream| self.uid_of(stream))
                .collect(),
            deleted_streams: self.deleted_streams(catalog),
            record_publishers: self.record_publishers || catalog.has_feature(PUBLISHER_PRINCIPAL_FEATURE),
            id: Arc::clone(&self.cluster_id),
            tiers: catalog.streams().filter_map(|stream| self.tier(stream)).collect(),
            formats_0_2: catalog.has_feature(felix_control::FORMATS_0_2_FEATURE),
            default_store: self.default_store,
            bridges: catalog.bridges().clone(),
            ..Cluster::default()
        }
    }

    /// Renumbers the in-memory streams after a lapse, so that subscribers notice that their shards start empty.
    pub(crate) fn restart_in_memory(&mut self) {
        self.incarnations.retain(|_, known| !known.route.as_deref().is_some_and(is_in_memory));
    }

    fn deleted_streams(&mut self, catalog: &Catalog) -> Arc<BTreeSet<u64>> {
        if catalog.ended_streams().is_empty() {
            return Arc::clone(&self.last.cluster.deleted_streams);
        }
        self.deletions.extend(catalog.ended_streams().iter().map(|stream| stream.incarnation));
        self.deletions.drain(..self.deletions.len().saturating_sub(DELETIONS_MAX));
        Arc::new(self.deletions.iter().copied().collect())
    }

    fn topic(&self, stream: &Stream) -> Option<(StreamUid, TopicSettings)> {
        let Stream { cleanup, retention, ref kafka_configs, compression, revision, .. } = *stream;
        if cleanup == felix_control::Cleanup::default() && kafka_configs.is_empty() && compression.is_none() {
            return None;
        }
        let settings = TopicSettings {
            cleanup,
            retention,
            kafka_configs: kafka_configs.clone(),
            compression,
            unconfirmed: revision.unconfirmed,
        };
        Some((self.uid_of(stream)?, settings))
    }

    fn uid_of(&self, stream: &Stream) -> Option<StreamUid> {
        self.incarnations.get(&(Resource::Stream, stream.key())).map(|known| known.uid)
    }

    fn tier(&self, stream: &Stream) -> Option<(StreamUid, Arc<TierRoute>)> {
        let default = || {
            (self.default_store && !stream.cleanup.policy.compacts()).then(|| Tier {
                store: DEFAULT_STORE.into(),
                read_only: stream.revision.unconfirmed,
                ..Tier::default()
            })
        };
        let tier = stream.tier.clone().or_else(default).filter(|tier| stream.durable && !tier.stopped)?;
        let uid = self.uid_of(stream)?;
        let held = self.last.cluster.tiers.get(&uid).filter(|held| held.stream == *stream).cloned();
        let id = tier.directory_id(&self.cluster_id, stream.incarnation);
        Some((uid, held.unwrap_or_else(|| Arc::new(TierRoute { stream: stream.clone(), tier, id }))))
    }

    /// The members of every replicated stream shard, for Kafka's Metadata response.
    fn replica_sets(&self, catalog: &Catalog, specs: &[Spec]) -> BTreeMap<ShardId, Arc<[NodeId]>> {
        let mut sets = BTreeMap::new();
        for spec in specs.iter().filter(|spec| self.serves_kafka && spec.key.0 == Resource::Stream) {
            let Some(known) = self.incarnations.get(&spec.key) else { continue };
            let rows = (0..spec.shards).filter_map(|shard| current(catalog, spec, shard));
            for row in rows.filter(|row| row.quorum.is_some()) {
                let id = ShardId { stream: known.uid, shard: ShardIndex(row.key.shard) };
                sets.insert(id, row.members().filter_map(|name| name.parse().ok()).collect());
            }
        }
        sets
    }

    fn follow_incarnations(&mut self, specs: &[Spec]) {
        let named: BTreeMap<&IncarnationKey, u64> = specs.iter().map(|s| (&s.key, s.incarnation)).collect();
        self.incarnations.retain(|key, known| named.get(key) == Some(&known.incarnation));
        for spec in specs {
            let next_uid = &mut self.next_uid;
            let known = self.incarnations.entry(spec.key.clone()).or_insert_with(|| {
                let uid = StreamUid(*next_uid);
                *next_uid += 1;
                let key = &spec.key.1;
                let name = stream_name([&key.tenant_id, &key.namespace, &key.stream]);
                IncarnationState {
                    incarnation: spec.incarnation,
                    uid,
                    name,
                    route: None,
                    replicas: Replicas::new(),
                    keys: Arc::default(),
                }
            });
            if spec.log.is_some() && known.keys.len() != spec.shards as usize {
                let (roles, incarnation) = (LogRole::of(spec.key.0), Incarnation(spec.incarnation));
                let keys =
                    |shard| std::array::from_fn(|log| log_key(roles[log], &known.name, incarnation, shard));
                known.keys = (0..spec.shards).map(ShardIndex).map(keys).collect();
            }
        }
    }

    fn follow_plan(&mut self, catalog: &Catalog, specs: &[Spec]) {
        let node = self.node.as_str();
        let led: Vec<Led<'_>> = specs
            .iter()
            .filter_map(|spec| {
                let known = self.incarnations.get(&spec.key)?;
                let mut shards = Vec::new();
                for row in (0..spec.shards).filter_map(|shard| current(catalog, spec, shard)) {
                    let id = ShardId { stream: known.uid, shard: ShardIndex(row.key.shard) };
                    if row.leader == node && row.quorum.is_none() {
                        // A shard whose pin is removed stays where it is.
                        let (cores, current) =
                            (self.plan.cores(), self.plan.core_of(id).unwrap_or(CoreId(0)));
                        let core_of = |pin: Option<u16>| pin.map_or(current, |pin| CoreId(pin % cores));
                        if let pin @ Some(_) = self.moves.pin(id, row.core(), core_of) {
                            self.plan.pin(id, core_of(pin));
                        }
                        shards.push(id.shard);
                    }
                }
                Some(Led { uid: known.uid, name: &known.name, shards })
            })
            .collect();
        self.plan.lead(&led);
    }

    /// The replicas of a stream or cache that this node holds. Unchanged ones are shared with the last snapshot.
    fn replicas(&self, catalog: &Catalog, spec: &Spec, known: &IncarnationState) -> Replicas {
        let seed = name_hash(&known.name);
        let replica = |(shard, logs): (u32, &[ShardKey; LOGS])| {
            let row = current(catalog, spec, shard)
                .filter(|row| row.has_member(self.node.as_str()) && !self.memberships.is_outdated(row))?;
            let route = replica_route(row, &self.node, *logs, seed.wrapping_add(shard.into()))?;
            let id = ShardId { stream: known.uid, shard: ShardIndex(shard) };
            let unchanged = known.replicas.get(&id).filter(|held| ***held == route).cloned();
            Some((id, unchanged.unwrap_or_else(|| Arc::new(route))))
        };
        (0..).zip(known.keys.iter().filter(|_| spec.log.is_some())).filter_map(replica).collect()
    }

    fn route(
        &self,
        (catalog, logs): (&Catalog, &LogRegistry),
        spec: &Spec,
        known: &IncarnationState,
        replicas: &Replicas,
    ) -> StreamRoute {
        let incarnation = Incarnation(spec.incarnation);
        let resource = spec.key.0;
        let owners = (0..spec.shards)
            .map(|shard| {
                let id = ShardId { stream: known.uid, shard: ShardIndex(shard) };
                let replica_core = replicas.get(&id).map(|replica| replica.core(self.plan.cores()));
                let owner = self.owner(
                    catalog,
                    current(catalog, spec, shard),
                    replica_core.or(self.plan.core_of(id)),
                );
                let is_volatile = resource == Resource::Stream && spec.log.is_none();
                if is_volatile && self.tenure.has_lapsed() && matches!(owner, Owner::Here { .. }) {
                    return Owner::Nobody { reason: "owner_unavailable" };
                }
                // A replica without its logs halts, and another broker takes over.
                if spec.log.is_none() || replica_core.is_some() || !matches!(owner, Owner::Here { .. }) {
                    return owner;
                }
                let keys = known.keys[shard as usize];
                if keys.iter().any(|key| logs.is_replica(key)) {
                    return Owner::NoLog {
                        why: "it is a replica, but the catalog has lost its voters".into(),
                    };
                }
                // A durable shard without its logs is not served at all, because an ack would falsely promise
                // durability.
                let mut vital = LogRole::of(resource).iter().zip(keys).filter(|(role, _)| role.is_vital());
                vital
                    .find_map(|(_, key)| logs.obstacle(key))
                    .map_or(owner, |why| Owner::NoLog { why: why.into() })
            })
            .collect();
        StreamRoute {
            resource,
            uid: known.uid,
            name: known.name.clone(),
            incarnation,
            mapping: spec.mapping,
            log: spec.log,
            owners,
            growth: growth(catalog, spec),
        }
    }

    fn owner(&self, catalog: &Catalog, assignment: Option<&Assignment>, core: Option<CoreId>) -> Owner {
        let Some(assignment) = assignment else { return Owner::Nobody { reason: "not_assigned" } };
        let unserved = match &assignment.quorum {
            _ if self.memberships.is_outdated(assignment) => Some("owner_unavailable"),
            Some(quorum) if quorum.frozen => Some("owner_unavailable"),
            Some(quorum) => quorum.voters.is_empty().then_some("not_ready"),
            None => (assignment.state == AssignmentState::Draining).then_some("moving"),
        };
        if let Some(reason) = unserved {
            return Owner::Nobody { reason };
        }
        let generation = Generation(assignment.ownership());
        if assignment.leader == self.node.as_str() {
            return match core {
                Some(core) => Owner::Here { core, generation },
                None => Owner::Nobody { reason: "not_ready" },
            };
        }
        match NodeId::new(&assignment.leader) {
            Ok(node) => Owner::Node { addr: catalog.address(&node), node, generation },
            Err(_) => Owner::Nobody { reason: "owner_unavailable" },
        }
    }
}

/// A new leader may read its assignment before the stream's row, and must already refuse what its predecessor refused.
fn growth(catalog: &Catalog, spec: &Spec) -> Option<RouteGrowth> {
    let rows = (0..spec.shards).filter_map(|shard| current(catalog, spec, shard)?.routed_shards);
    let routed = rows.fold(spec.routed_shards, u32::max);
    (routed > spec.shards || !spec.growth.is_empty())
        .then(|| RouteGrowth { routed, steps: spec.growth[..].into() })
}

/// The shard's assignment, if it belongs to this incarnation of the stream or cache.
fn current<'a>(catalog: &'a Catalog, spec: &Spec, shard: u32) -> Option<&'a Assignment> {
    catalog.assignment(spec.key.0, &spec.key.1, shard).filter(|a| a.incarnation == spec.incarnation)
}

/// A member's view of a row, unless the shard is unreplicated or frozen.
fn replica_route(
    row: &Assignment,
    node: &NodeId,
    logs: [ShardKey; LOGS],
    spread: u64,
) -> Option<ReplicaRoute> {
    let quorum = row.quorum.as_ref().filter(|quorum| !quorum.frozen)?;
    let voter = |voter: &felix_control::Voter| {
        Some(Voter {
            node: voter.node_id.parse().ok()?,
            replica: voter.replica.map_or(VACANT, |id| ReplicaId(id.0)),
        })
    };
    let member = |name: &String| Some(Member { node: name.parse().ok()?, salt: quorum.salt_of(name) });
    let assignment = felix_replica::Assignment {
        ballot: Ballot { term: Generation(quorum.term), process: quorum.leader_process.0 },
        leader: row.leader.parse().ok()?,
        revision: row.generation,
        members: row.members().map(member).collect::<Option<_>>()?,
        voters: quorum.voters.iter().map(voter).collect::<Option<_>>()?,
        next_voters: quorum.next_voters.iter().map(voter).collect::<Option<_>>()?,
        voters_generation: quorum.voters_generation,
        // A new term would undo the voter change.
        successor: row
            .successor
            .as_ref()
            .filter(|_| quorum.next_voters.is_empty())
            .and_then(|name| name.parse().ok()),
        leased: quorum.leased,
        takeover: match quorum.takeover {
            felix_control::Takeover::Normal => Takeover::Normal,
            felix_control::Takeover::Leased => Takeover::Leased {
                previous: quorum.previous_leader.as_ref().and_then(|name| name.parse().ok()),
            },
            felix_control::Takeover::Lossy => Takeover::Lossy,
        },
    };
    let (salt, first_term) = (quorum.salt_of(node.as_str()), Generation(quorum.first_term.unwrap_or(0)));
    Some(ReplicaRoute {
        logs: logs.map(|key| salted(key, salt)),
        salt,
        spread,
        pin: row.core(),
        assignment,
        first_term,
        verification: if quorum.leaving.as_deref() == Some(node.as_str()) { 0 } else { quorum.verification },
    })
}
