//! The broker's copy of the catalog, and the schedule for refreshing it. Sans-io. Scope: per process, on the admin
//! thread.
//! Owns: the five feeds, the list of brokers, and when each is next fetched.
//! Invariants: each kind has at most one request in flight; a failed or empty response removes nothing (see `feed`);
//! the first snapshots come in the order tenants, namespaces, caches, streams, assignments.
//! Not here: HTTP (`api`), what the cores are sent (`routes`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_control::{
    Assignment, AssignmentChange, AssignmentKey, AssignmentOp, Cache, Changes, Definition, Namespace, Node,
    NodePage, NodeView, RegionBridges, ResourceKind, Revision, Snapshot, Stream, StreamKey, Tenant,
};
use felix_datapath::cluster::Broker;
use felix_datapath::id::Resource;
use felix_runtime::Tick;
use felix_wire::id::NodeId;

use super::backoff::Backoff;
use super::feed::{Feed, FeedItem, Taken};
use super::gate::holds_gate;
use super::routed::Position;

/// How long a long poll for assignment changes may wait.
pub(crate) const LONG_POLL: Duration = Duration::from_secs(20);
/// The minimum time between two long polls if the first returned empty at once.
const EMPTY_POLL_GAP: Duration = Duration::from_millis(250);

/// What can be fetched, in the order of the initial fetches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Tenants,
    Namespaces,
    Caches,
    Streams,
    Assignments,
    Nodes,
}

const KINDS: [Kind; 6] =
    [Kind::Tenants, Kind::Namespaces, Kind::Caches, Kind::Streams, Kind::Assignments, Kind::Nodes];

/// A request to the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fetch {
    Snapshot(Kind),
    /// The changes starting at `since`. The server may wait up to `wait` for the first change.
    Changes {
        kind: Kind,
        since: u64,
        wait: Duration,
    },
    /// All nodes. The server waits for a change while its list has this version.
    Nodes {
        since: u64,
    },
}

impl Fetch {
    /// The kind of item that it fetches.
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Fetch::Snapshot(kind) | Fetch::Changes { kind, .. } => *kind,
            Fetch::Nodes { .. } => Kind::Nodes,
        }
    }
}

/// A response from one feed.
pub(crate) enum FeedReply<T: FeedItem> {
    Snapshot(Snapshot<T>),
    /// `since` is copied from the request.
    Changes {
        since: u64,
        changes: Changes<T::Change>,
    },
}

/// The response to a `Fetch`.
pub(crate) enum Reply {
    Tenants(FeedReply<Tenant>),
    Namespaces(FeedReply<Namespace>),
    Caches(FeedReply<Cache>),
    Streams(FeedReply<Stream>),
    Assignments(FeedReply<Assignment>),
    Nodes(NodePage),
    /// There was no response, or it was invalid.
    Failed(Kind),
}

/// The fetch schedule of one kind.
#[derive(Clone, Copy, Default)]
struct Pace {
    in_flight: bool,
    /// Something changed while the request was in flight, so its response may be stale.
    again: bool,
    due: Tick,
    sent_at: Tick,
    /// It has had a response or a failure.
    tried: bool,
    backoff: Backoff,
}

/// Everything that this node has learned from the control plane.
pub(crate) struct Catalog {
    sync_interval: Duration,
    tenants: Feed<Tenant>,
    namespaces: Feed<Namespace>,
    caches: Feed<Cache>,
    streams: Feed<Stream>,
    assignments: Feed<Assignment>,
    brokers: BTreeMap<NodeId, Broker>,
    regions: BTreeMap<NodeId, String>,
    bridges: RegionBridges,
    /// The enabled fleet features. Enabling is permanent, so the set only grows.
    features: BTreeSet<String>,
    outdated_brokers: Vec<String>,
    /// `None` before the first list of nodes.
    nodes_version: Option<u64>,
    paces: [Pace; KINDS.len()],
    changed: bool,
    /// Assignments changed or the other feed restarted, and these have not been read since.
    streams_may_be_older: bool,
    caches_may_be_older: bool,
}

impl Catalog {
    /// An empty catalog. `sync_interval` is the time between two catalog reads.
    pub(crate) fn new(sync_interval: Duration) -> Catalog {
        Catalog {
            sync_interval,
            tenants: Feed::default(),
            namespaces: Feed::default(),
            caches: Feed::default(),
            streams: Feed::default(),
            assignments: Feed::default(),
            brokers: BTreeMap::new(),
            regions: BTreeMap::new(),
            bridges: RegionBridges::default(),
            features: BTreeSet::new(),
            outdated_brokers: Vec::new(),
            nodes_version: None,
            paces: [Pace::default(); KINDS.len()],
            changed: false,
            streams_may_be_older: false,
            caches_may_be_older: false,
        }
    }

    /// The next request that is due, if any. It is in flight until `handle_reply`.
    pub(crate) fn next_fetch(&mut self, now: Tick) -> Option<Fetch> {
        for kind in KINDS {
            let fetch = self.fetch_of(kind);
            let pace = &mut self.paces[kind as usize];
            if !pace.in_flight && pace.due <= now {
                (pace.in_flight, pace.sent_at) = (true, now);
                return Some(fetch);
            }
            if !self.has_snapshot(kind) {
                // Later kinds refer to this kind, so it must be read first.
                return None;
            }
        }
        None
    }

    /// When `next_fetch` may next return a request, unless a response arrives first.
    pub(crate) fn next_due(&self) -> Option<Tick> {
        let first_unread = KINDS.iter().position(|kind| !self.has_snapshot(*kind)).unwrap_or(KINDS.len() - 1);
        self.paces.iter().take(first_unread + 1).filter(|pace| !pace.in_flight).map(|pace| pace.due).min()
    }

    /// Takes the response to a request from `next_fetch`.
    pub(crate) fn handle_reply(&mut self, reply: Reply, now: Tick) {
        let was_synced = self.is_synced();
        // A later snapshot may come from a restored catalog, whose streams and caches must be compared together.
        match reply {
            Reply::Streams(FeedReply::Snapshot(_)) if was_synced => {
                self.caches_may_be_older = true;
                self.hurry(Kind::Caches, now);
            }
            Reply::Caches(FeedReply::Snapshot(_)) if was_synced => {
                self.streams_may_be_older = true;
                self.hurry(Kind::Streams, now);
            }
            _ => {}
        }
        let (kind, taken) = match reply {
            Reply::Tenants(reply) => (Kind::Tenants, take(&mut self.tenants, reply)),
            Reply::Namespaces(reply) => (Kind::Namespaces, take(&mut self.namespaces, reply)),
            Reply::Caches(reply) => (Kind::Caches, take(&mut self.caches, reply)),
            Reply::Streams(reply) => (Kind::Streams, take(&mut self.streams, reply)),
            Reply::Assignments(reply) => (Kind::Assignments, self.take_assignments(reply, now)),
            Reply::Nodes(nodes) => (Kind::Nodes, self.take_nodes(nodes)),
            Reply::Failed(kind) => {
                let pace = &mut self.paces[kind as usize];
                (pace.in_flight, pace.tried) = (false, true);
                pace.due = now + pace.backoff.failed();
                self.streams_may_be_older &= kind != Kind::Streams;
                self.caches_may_be_older &= kind != Kind::Caches;
                return;
            }
        };
        // Even an empty catalog has to reach the cores.
        self.changed |= taken.changed || self.is_synced() != was_synced;
        drop((self.namespaces.take_ended(), self.assignments.take_ended()));
        let gap = match kind {
            _ if taken.more => Duration::ZERO,
            Kind::Assignments | Kind::Nodes => {
                EMPTY_POLL_GAP.saturating_sub(now.saturating_since(self.paces[kind as usize].sent_at))
            }
            _ => self.sync_interval,
        };
        let pace = &mut self.paces[kind as usize];
        (pace.in_flight, pace.tried) = (false, true);
        pace.backoff.succeeded();
        let again = std::mem::take(&mut pace.again);
        pace.due = if again { now } else { now + gap };
        if !again && !taken.more {
            self.streams_may_be_older &= kind != Kind::Streams;
            self.caches_may_be_older &= kind != Kind::Caches;
        }
    }

    /// Whether every feed has been read once: from then on the node may serve.
    pub(crate) fn is_synced(&self) -> bool {
        KINDS.iter().all(|kind| self.has_snapshot(*kind))
    }

    /// Whether anything changed since the last call. Assignment changes count only after streams and caches have been
    /// reread, or that has failed. Deleting a stream or cache removes its assignments, which looks like a move until
    /// the deletion is known.
    pub(crate) fn take_changed(&mut self) -> bool {
        let older = self.streams_may_be_older || self.caches_may_be_older;
        !older && self.paces[Kind::Nodes as usize].tried && std::mem::take(&mut self.changed)
    }

    /// Whether the last reads of streams and of caches succeeded, showed the same catalog, and have been acted on.
    pub(crate) fn is_current(&self) -> bool {
        let failing = |kind: Kind| self.paces[kind as usize].backoff.is_failing();
        let behind = self.streams.since().is_none() || self.caches.since().is_none();
        let older = self.streams_may_be_older || self.caches_may_be_older;
        !(failing(Kind::Streams) || failing(Kind::Caches) || behind || older || self.changed)
    }

    /// How far the feeds have been read, if the routes have all of that and what it refers to.
    pub(crate) fn routed_position(&self) -> Option<Position> {
        let has_tenants = !self.paces[Kind::Tenants as usize].in_flight;
        let position = Position {
            assignments: self.assignments.since()?,
            streams: self.streams.since()?,
            caches: self.caches.since()?,
        };
        (self.is_synced() && self.is_current() && has_tenants).then_some(position)
    }

    /// Makes `take_changed` true, so that the routes are rebuilt.
    pub(crate) fn touch(&mut self) {
        self.changed = true;
    }

    /// Whether the cores' routes lack a change.
    pub(crate) fn has_changed(&self) -> bool {
        self.changed
    }

    /// Tenants in the order of their ids.
    pub(crate) fn tenants(&self) -> impl Iterator<Item = &Tenant> {
        self.tenants.items()
    }

    pub(super) fn namespaces(&self) -> impl Iterator<Item = &Namespace> {
        self.namespaces.items()
    }

    /// Tenants that were deleted since the last call, even if they exist again.
    pub(crate) fn take_ended_tenants(&mut self) -> Vec<Tenant> {
        self.tenants.take_ended()
    }

    /// Whether the tenant exists.
    pub(crate) fn has_tenant(&self, tenant: &str) -> bool {
        self.tenants.get(&tenant.to_owned()).is_some()
    }

    /// Streams in the order of their names.
    pub(crate) fn streams(&self) -> impl Iterator<Item = &Stream> {
        self.streams.items()
    }

    /// What `take_ended_streams` would return.
    pub(crate) fn ended_streams(&self) -> &[Stream] {
        self.streams.ended()
    }

    /// Streams that were deleted since the last call.
    pub(crate) fn take_ended_streams(&mut self) -> Vec<Stream> {
        self.streams.take_ended()
    }

    /// Caches in the order of their names.
    pub(crate) fn caches(&self) -> impl Iterator<Item = &Cache> {
        self.caches.items()
    }

    /// Caches that were deleted since the last call.
    pub(crate) fn take_ended_caches(&mut self) -> Vec<Cache> {
        self.caches.take_ended()
    }

    /// Returns the `stored` settings that are newer than the catalog's. They take the place of the catalog's, marked as
    /// unconfirmed, so an outdated catalog can neither delete records nor hide a history.
    pub(crate) fn prefer_newer<'a>(
        &mut self,
        stored: impl Iterator<Item = &'a Definition>,
    ) -> Vec<Definition> {
        let mut newer = Vec::new();
        for definition in stored {
            let is_older = |incarnation, revision: Revision| {
                incarnation == definition.incarnation()
                    && (1..definition.revision().number).contains(&revision.number)
            };
            match definition {
                Definition::Stream(stream) => {
                    let found = self.streams.get_mut(&FeedItem::key(stream));
                    if let Some(found) = found.filter(|found| is_older(found.incarnation, found.revision)) {
                        *found = Stream { revision: found.revision, ..stream.clone() };
                        found.suspend_deletions();
                        newer.push(definition.clone());
                    }
                }
                Definition::Cache(cache) => {
                    let found = self.caches.get_mut(&cache.key());
                    if let Some(found) = found.filter(|found| is_older(found.incarnation, found.revision)) {
                        found.revision.unconfirmed = true;
                        newer.push(definition.clone());
                    }
                }
            }
        }
        newer
    }

    /// The incarnations whose settings may be outdated.
    pub(crate) fn unconfirmed(&self) -> BTreeSet<u64> {
        let streams =
            self.streams().filter(|stream| stream.revision.unconfirmed).map(|stream| stream.incarnation);
        streams
            .chain(self.caches().filter(|cache| cache.revision.unconfirmed).map(|cache| cache.incarnation))
            .collect()
    }

    /// How far this broker had read the feeds that have gone back, by name.
    pub(crate) fn lost_sequences(&self) -> BTreeMap<String, u64> {
        let feeds = [
            ("tenants", self.tenants.lost_sequence()),
            ("namespaces", self.namespaces.lost_sequence()),
            ("streams", self.streams.lost_sequence()),
            ("caches", self.caches.lost_sequence()),
            ("assignments", self.assignments.lost_sequence()),
        ];
        feeds.into_iter().filter_map(|(name, seq)| Some((name.to_owned(), seq?))).collect()
    }

    /// The assignment of one shard of a stream or cache.
    pub(crate) fn assignment(&self, resource: Resource, key: &StreamKey, shard: u32) -> Option<&Assignment> {
        self.assignments.get(&AssignmentKey {
            tenant_id: key.tenant_id.clone(),
            namespace: key.namespace.clone(),
            kind: match resource {
                Resource::Stream => ResourceKind::Stream,
                Resource::Cache => ResourceKind::Cache,
            },
            stream: key.stream.clone(),
            shard,
        })
    }

    /// Every assignment.
    pub(crate) fn assignments(&self) -> impl Iterator<Item = &Assignment> {
        self.assignments.items()
    }

    /// Which regions may hold data from which other regions.
    pub(crate) fn bridges(&self) -> &RegionBridges {
        &self.bridges
    }

    /// The brokers that must not have the data of the region `home`.
    pub(crate) fn barred_from(&self, home: &str) -> Arc<[NodeId]> {
        let outside = self.regions.iter().filter(|(_, region)| !self.bridges.allows(Some(home), region));
        outside.map(|(node, _)| node.clone()).collect()
    }

    /// Where clients reach a node.
    pub(crate) fn address(&self, node: &NodeId) -> Option<Arc<str>> {
        self.brokers.get(node)?.client_addr.clone()
    }

    /// Every registered broker.
    pub(crate) fn brokers(&self) -> &BTreeMap<NodeId, Broker> {
        &self.brokers
    }

    /// Notes fleet features that the control plane reports as enabled.
    pub(crate) fn add_features(&mut self, names: &[String]) {
        for name in names {
            self.changed |= self.features.insert(name.clone());
        }
    }

    pub(crate) fn has_feature(&self, name: &str) -> bool {
        self.features.contains(name)
    }

    /// The serving brokers that lack a feature which this one requires.
    pub(crate) fn outdated_brokers(&self) -> &[String] {
        &self.outdated_brokers
    }

    /// Ends all backoffs, because the control plane is reachable again.
    pub(crate) fn retry_now(&mut self) {
        self.paces.iter_mut().for_each(|pace| pace.due = Tick::ZERO);
    }

    /// Nodes with a client address.
    pub(crate) fn node_count(&self) -> usize {
        self.brokers.values().filter(|broker| broker.client_addr.is_some()).count()
    }

    fn fetch_of(&self, kind: Kind) -> Fetch {
        let (since, wait) = match kind {
            Kind::Tenants => (self.tenants.since(), Duration::ZERO),
            Kind::Namespaces => (self.namespaces.since(), Duration::ZERO),
            Kind::Caches => (self.caches.since(), Duration::ZERO),
            Kind::Streams => (self.streams.since(), Duration::ZERO),
            Kind::Assignments => (self.assignments.since(), LONG_POLL),
            Kind::Nodes => return Fetch::Nodes { since: self.nodes_version.unwrap_or(0) },
        };
        match since {
            Some(since) => Fetch::Changes { kind, since, wait },
            None => Fetch::Snapshot(kind),
        }
    }

    fn has_snapshot(&self, kind: Kind) -> bool {
        match kind {
            Kind::Tenants => self.tenants.is_synced(),
            Kind::Namespaces => self.namespaces.is_synced(),
            Kind::Caches => self.caches.is_synced(),
            Kind::Streams => self.streams.is_synced(),
            Kind::Assignments => self.assignments.is_synced(),
            // The first routes wait for one attempt only.
            Kind::Nodes => true,
        }
    }

    /// A new assignment usually belongs to a stream or cache that was just created, and a restarted node has other ports.
    pub(crate) fn hurry_catalog(&mut self, now: Tick) {
        for kind in [Kind::Tenants, Kind::Namespaces, Kind::Caches, Kind::Streams, Kind::Nodes] {
            self.hurry(kind, now);
        }
    }

    fn hurry(&mut self, kind: Kind, now: Tick) {
        let pace = &mut self.paces[kind as usize];
        pace.due = pace.due.min(now);
        pace.again = pace.in_flight;
    }

    fn take_nodes(&mut self, page: NodePage) -> Taken {
        self.add_features(&page.fleet_features);
        let outdated = page.items.iter().filter(|view| holds_gate(&view.node));
        self.outdated_brokers = outdated.map(|view| view.node.node_id.clone()).collect();
        let entry = |view: &NodeView| Some((view.node.node_id.parse().ok()?, broker(&view.node)));
        let brokers = page.items.iter().filter_map(entry).collect();
        let region = |view: &NodeView| Some((view.node.node_id.parse().ok()?, view.node.spec.region.clone()));
        let regions = page.items.iter().filter_map(region).collect();
        let changed =
            brokers != self.brokers || regions != self.regions || page.region_bridges != self.bridges;
        let taken = Taken { changed, more: page.version != self.nodes_version };
        (self.regions, self.bridges) = (regions, page.region_bridges);
        (self.brokers, self.nodes_version) = (brokers, page.version);
        taken
    }

    fn take_assignments(&mut self, reply: FeedReply<Assignment>, now: Tick) -> Taken {
        let first = !self.assignments.is_synced();
        // The control plane rewrites an assignment to announce each step of adding shards.
        let has_grown = |row: &Assignment| {
            let AssignmentKey { tenant_id, namespace, stream, .. } = &row.key;
            row.routed_shards.is_some_and(|routed| {
                let key = StreamKey {
                    tenant_id: tenant_id.clone(),
                    namespace: namespace.clone(),
                    stream: stream.clone(),
                };
                self.streams.get(&key).is_none_or(|known| known.open_shards() < routed)
            })
        };
        // A new term or pin needs nothing else from the catalog, and a failover is waiting for it.
        let is_term = |change: &AssignmentChange| {
            change.op == AssignmentOp::Updated
                && change
                    .assignment
                    .as_ref()
                    .is_some_and(|row| (row.quorum.is_some() || row.owned_since.is_some()) && !has_grown(row))
        };
        let is_about = |wanted| match &reply {
            FeedReply::Snapshot(_) => true,
            FeedReply::Changes { changes, .. } => {
                changes.items.iter().any(|change| change.key.kind == wanted && !is_term(change))
            }
        };
        let (streams, caches) = (is_about(ResourceKind::Stream), is_about(ResourceKind::Cache));
        let taken = take(&mut self.assignments, reply);
        if taken.changed && !first && (streams || caches) {
            self.hurry_catalog(now);
            self.streams_may_be_older |= streams;
            self.caches_may_be_older |= caches;
        }
        taken
    }
}

fn broker(node: &Node) -> Broker {
    let process = node.status.process.unwrap_or_default();
    Broker {
        kafka_addr: node.spec.kafka_addr.as_deref().map(Arc::from),
        client_addr: node.spec.client_addr.as_deref().map(Arc::from),
        peer_addr: node.spec.advertise_addr.parse().ok().filter(|_| process.peer_listener),
        cores: process.cores.max(1),
        process: process.id.0,
        live: node.is_serving(),
        has_left: node.status.lifecycle == felix_control::Lifecycle::Left,
    }
}

fn take<T: FeedItem>(feed: &mut Feed<T>, reply: FeedReply<T>) -> Taken {
    match reply {
        FeedReply::Snapshot(snapshot) => feed.take_snapshot(snapshot),
        FeedReply::Changes { since, changes } => feed.take_changes(since, changes),
    }
}
