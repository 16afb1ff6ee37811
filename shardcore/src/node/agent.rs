//! The control plane's client: registers the node, keeps its heartbeat, follows the catalog and the assignments, fetches
//! keys. Scope: per process, on the admin thread.
//! Owns: the machines that decide (`catalog`, `membership`, `keys`, `reports`, `routes`) and the calls in flight.
//! Invariants: this file only passes things along: due work becomes a call, each response goes to its machine, and
//! changes go to the cores. A failed call changes nothing that is served. The broker registers only after recovery has
//! locked its volumes, and reads the catalog only after the control plane has accepted them.
//! Not here: the loop that drives it (`admin`).

mod api;
mod auth;
mod backoff;
mod catalog;
mod cores;
mod credential;
mod definitions;
mod endpoints;
mod feed;
mod gate;
mod kafka;
mod keys;
mod membership;
mod orphans;
mod reports;
mod routed;
mod routes;
mod tenure;
#[cfg(test)]
mod tests;
mod trouble;
mod volumes;
mod voters;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use felix_control::{
    Allowance, AuthSnapshot, ClusterStores, DEFAULT_STORE, Heartbeat, Jwks, LoadAck, NodeProcess,
    NodeStorage, OrphanOrders, PerCore, RandomId, RegisterNode, Registration, Rejection, ReportAck,
    Retention, RoutesReport,
};
use felix_datapath::admin::logs::LogRegistry;
use felix_datapath::admin::transfers::VolumeMoves;
use felix_datapath::admin_messages::{MoveId, MoveReport, Routes, StreamName};
use felix_datapath::count::load::CoreSample;
use felix_datapath::id::Resource;
use felix_logstore::id::ShardKey;
use felix_runtime::{Clock, Tick};
use felix_wire::id::{Incarnation, NodeId};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::api::Admission;
use self::auth::AuthFeed;
use self::catalog::{Catalog, FeedReply, Kind, Reply};
use self::definitions::Definitions;
use self::keys::{KeyCache, Request};
use self::membership::{Membership, Said, Say};
use self::orphans::Orphans;
use self::reports::Reporter;
use self::routed::Routed;
use self::routes::RouteMaker;
use self::trouble::Trouble;
use super::NodeError;
use super::links::Links;
use super::load::LoadReporter;
use super::log_names::LogNames;
use super::status::NodeStatus;
use super::succession::Succession;
use super::sync_probe::SyncProbe;
use super::volume_counter::Probe;
use super::volumes::Volumes;

pub(crate) use self::api::{ApiError, ControlPlane};
pub(crate) use self::credential::Credential;
pub(crate) use self::endpoints::{Endpoints, Route};
pub(crate) use self::kafka::{KafkaCalls, TopicReply};

/// The minimum time between key snapshots, so that tokens with bogus key ids cannot cause a snapshot each.
const KEYS_GAP: Duration = Duration::from_millis(20);
/// The most key requests that may wait for the first catalog read. Further requests do not wait for it.
const EARLY_MAX: usize = 1_024;

/// The agent's configuration.
pub(crate) struct AgentSettings {
    pub node: NodeId,
    pub cores: u16,
    /// Random for each start, and the same on all cores.
    pub process: u64,
    pub peer_listener: bool,
    /// See `shards_per_core` in the configuration.
    pub shards_per_core: u32,
    pub stream_metrics_max: usize,
    /// The interval between catalog reads.
    pub sync_interval: Duration,
    /// The registration that the node sends.
    pub registration: RegisterNode,
    pub default_retention: Retention,
    pub record_publishers: bool,
    /// The broker's own settings define the default store.
    pub default_store: bool,
}

/// A completed call.
pub(crate) enum Done {
    Catalog(Kind, Result<Reply, ApiError>),
    Registration(Result<Admission, ApiError>),
    Orphans(Result<OrphanOrders, ApiError>),
    Report(Result<ReportAck, ApiError>),
    Load(Result<LoadAck, ApiError>),
    Routes,
    Heartbeat(Result<Said, ApiError>, Option<u64>),
    Memberships(std::io::Result<()>),
    Keys(Arc<str>, Result<Jwks, ApiError>),
    Auth(Result<AuthSnapshot, ApiError>),
    Usage(Result<PerCore<Allowance>, ApiError>),
}

/// The startup phase.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Recovering,
    Registering,
    Joined,
}

/// Connects the state machines that track the control plane to their HTTP calls and to the cores.
pub(crate) struct Agent {
    phase: Phase,
    process: NodeProcess,
    pub reporter: Reporter,
    report_trouble: Trouble,
    pub load: LoadReporter,
    pub routed: Routed,
    sync_interval: Duration,
    api: Arc<ControlPlane>,
    /// `api`, once the broker has registered.
    registered_api: watch::Sender<Option<Arc<ControlPlane>>>,
    clock: Clock,
    status: Arc<NodeStatus>,
    registration: Arc<RegisterNode>,
    default_retention: Retention,
    catalog: Catalog,
    membership: Membership,
    keys: KeyCache,
    pub auth: AuthFeed,
    auth_trouble: Trouble,
    /// What the auth feed last said.
    pub stores: ClusterStores,
    has_own_default_store: bool,
    routes: RouteMaker,
    calls: JoinSet<Done>,
    /// Key requests from before the first catalog read, when the tenants are not known yet.
    early: BTreeSet<(Arc<str>, Arc<str>)>,
    /// A core waits for a key snapshot that no call will bring.
    owes_keys: bool,
    keys_sent_at: Tick,
    catalog_trouble: Trouble,
    membership_trouble: Trouble,
    keys_trouble: Trouble,
    names: LogNames,
    volumes: Volumes,
    pub succession: Succession,
    /// The volumes that the control plane is draining.
    draining: BTreeSet<u16>,
    volume_moves: VolumeMoves,
    definitions: Definitions,
    orphans: Orphans,
    orphans_trouble: Trouble,
    /// Orphaned logs whose deletion the control plane has ordered.
    doomed: Vec<ShardKey>,
    node: NodeId,
    missing_below: u64,
    /// Something has happened that may change the memberships to report.
    memberships_due: bool,
}

impl Agent {
    /// Creates the agent. No call starts until `start_calls`.
    pub(crate) fn new(
        settings: AgentSettings,
        api: ControlPlane,
        clock: Clock,
        status: Arc<NodeStatus>,
    ) -> Agent {
        let mut routes = RouteMaker::new(settings.node.clone(), settings.cores, settings.shards_per_core);
        routes.serves_kafka = settings.registration.spec.kafka_addr.is_some();
        routes.record_publishers = settings.record_publishers;
        routes.default_store = settings.default_store;
        Agent {
            phase: Phase::Recovering,
            node: settings.node,
            missing_below: 0,
            memberships_due: false,
            process: NodeProcess {
                id: RandomId(settings.process),
                cores: settings.cores,
                peer_listener: settings.peer_listener,
                storage: false,
                shards_per_core: settings.shards_per_core,
            },
            reporter: Reporter::new(settings.process),
            load: LoadReporter::new(settings.process, settings.stream_metrics_max),
            routed: Routed::new(settings.cores),
            report_trouble: Trouble::new("reporting replicas"),
            sync_interval: settings.sync_interval,
            api: Arc::new(api),
            registered_api: watch::Sender::new(None),
            clock,
            status,
            registration: Arc::new(settings.registration),
            default_retention: settings.default_retention,
            catalog: Catalog::new(settings.sync_interval),
            membership: Membership::default(),
            keys: KeyCache::default(),
            auth: AuthFeed::new(settings.cores),
            auth_trouble: Trouble::new("reading revocations"),
            stores: ClusterStores::default(),
            has_own_default_store: settings.default_store,
            routes,
            calls: JoinSet::new(),
            early: BTreeSet::new(),
            owes_keys: false,
            keys_sent_at: Tick::ZERO,
            catalog_trouble: Trouble::new("reading the catalog"),
            membership_trouble: Trouble::new("registration or heartbeat"),
            keys_trouble: Trouble::new("fetching verification keys"),
            names: LogNames::new(Vec::new()),
            volumes: Volumes::default(),
            succession: Succession::default(),
            draining: BTreeSet::new(),
            volume_moves: VolumeMoves::default(),
            definitions: Definitions::open(&[]),
            orphans: Orphans::new(settings.sync_interval),
            orphans_trouble: Trouble::new("reporting orphaned logs"),
            doomed: Vec::new(),
        }
    }

    /// The client for the cluster that the broker has joined.
    pub(crate) fn api(&self) -> Arc<ControlPlane> {
        Arc::clone(&self.api)
    }

    /// The source of the probes that need the control plane.
    pub(crate) fn sync_probe(&self) -> SyncProbe {
        SyncProbe::new(self.node.clone(), self.registered_api.subscribe())
    }

    /// The routes that the cores were last sent.
    pub(crate) fn routes(&self) -> &Arc<Routes> {
        &self.routes.last
    }

    /// Reads the catalog now instead of at the next interval.
    pub(crate) fn refresh_catalog(&mut self) {
        self.catalog.hurry_catalog(self.clock.now());
    }

    /// A log's files are gone, which may complete a deletion order.
    pub(crate) fn log_deleted(&mut self) {
        self.memberships_due = true;
    }

    /// Takes a core's measurement.
    pub(crate) fn take_load(&mut self, sample: CoreSample) {
        self.load.note_moving(self.routes.moves.moving());
        self.load.take(sample, self.process.cores, &self.routes.last);
    }

    /// Takes a core's progress with a move.
    pub(crate) fn take_move(&mut self, id: MoveId, report: MoveReport) {
        self.routes.moves.report(id, report, self.process.cores, self.clock.now());
    }

    /// Whether the catalog lacks the stream or cache of this log.
    pub(crate) fn is_orphan(&self, key: &ShardKey) -> bool {
        self.orphans.contains(key)
    }

    /// Starts every call that is due.
    pub(crate) fn start_calls(&mut self, logs: &LogRegistry) {
        if !logs.is_up() {
            return;
        }
        let now = self.clock.now();
        if let Some(say) = self.membership.next(now) {
            let (api, node) = (Arc::clone(&self.api), Arc::clone(&self.registration));
            match say {
                Say::Register => {
                    let identity = self.volumes.identity(self.process.id.0, logs);
                    let default_retention = Some(self.default_retention);
                    let body = Registration {
                        node: (*node).clone(),
                        identity: Some(self.succession.attach(identity, now)),
                        default_retention,
                        process: Some(self.process),
                        rejoining: self.phase == Phase::Joined,
                    };
                    self.calls.spawn(async move { Done::Registration(api.register(&body).await) });
                }
                Say::Heartbeat { incarnation } => {
                    let heard = self.routes.tenure.heard(now);
                    let probe = self
                        .volumes
                        .counter
                        .clone()
                        .advance(self.clock.unix_micros() / 1_000, self.volumes.id_mask);
                    self.calls.spawn(async move {
                        let Probe { counter: volume_counter, free_bytes } = probe.await;
                        let body = Heartbeat { incarnation, suspects: Vec::new(), volume_counter, heard };
                        Done::Heartbeat(heartbeat(&api, &node, &body).await, free_bytes)
                    });
                }
            }
        }
        if self.phase != Phase::Joined {
            self.phase = Phase::Registering;
            return;
        }
        if self.sends_reports()
            && let Some(report) = self.reporter.next(now)
        {
            let (api, node) = (Arc::clone(&self.api), Arc::clone(&self.registration));
            self.calls.spawn(async move { Done::Report(api.report(&node.node_id, &report).await) });
            self.reporter.publish(&self.status.replication);
        }
        if let Some(report) = self.load.next() {
            let (api, node) = (Arc::clone(&self.api), Arc::clone(&self.registration));
            self.calls.spawn(async move { Done::Load(api.report_load(&node.node_id, &report).await) });
        }
        if let Some(write) = self.routes.memberships.next_write(now) {
            self.calls.spawn_blocking(move || Done::Memberships(write()));
        }
        if self.reports_orphans()
            && let Some(report) = self.orphans.next(now)
        {
            let (api, node) = (Arc::clone(&self.api), Arc::clone(&self.registration));
            self.calls.spawn(async move { Done::Orphans(api.report_orphans(&node.node_id, &report).await) });
        }
        while let Some(fetch) = self.catalog.next_fetch(now) {
            let (api, fetch) = (Arc::clone(&self.api), self.routes.tenure.request(fetch));
            self.calls.spawn(async move { Done::Catalog(fetch.kind(), api.fetch(fetch).await) });
        }
        self.report_routes();
        self.poll_auth(now);
    }

    fn report_routes(&mut self) {
        let Some(position) = self.routed.next_report() else { return };
        let (api, node) = (Arc::clone(&self.api), self.node.clone());
        let report = RoutesReport {
            process: self.process.id,
            next_seq: position.assignments,
            streams_next_seq: Some(position.streams),
            caches_next_seq: Some(position.caches),
        };
        self.calls.spawn(async move {
            // The heartbeat logs an outage.
            let _ = api.report_routes(node.as_str(), &report).await;
            Done::Routes
        });
    }

    fn poll_auth(&mut self, now: Tick) {
        if let Some(since) = self.auth.next_poll(now) {
            let (api, node) = (Arc::clone(&self.api), self.node.clone());
            self.calls.spawn(async move { Done::Auth(api.auth(node.as_str(), since).await) });
        }
        if let Some(usage) = self.auth.next_usage(now) {
            let (api, node) = (Arc::clone(&self.api), self.node.clone());
            self.calls.spawn(async move { Done::Usage(api.usage(node.as_str(), &usage).await) });
        }
        while self.auth.is_loaded()
            && let Some(tenant) = self.keys.next_fetch(now)
        {
            let api = Arc::clone(&self.api);
            self.calls.spawn(async move {
                let jwks = api.jwks(&tenant).await;
                Done::Keys(tenant, jwks)
            });
        }
    }

    /// Waits for the next call to complete, forever if none is in flight. Dropping the future loses nothing.
    pub(crate) async fn done(&mut self) -> Done {
        match self.calls.join_next().await {
            Some(Ok(done)) => done,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Some(Err(_)) | None => std::future::pending().await,
        }
    }

    /// Takes the outcome of a call.
    ///
    /// # Errors
    /// The broker must not serve, and the error says why.
    pub(crate) fn take(&mut self, done: Done) -> Result<(), NodeError> {
        let now = self.clock.now();
        match done {
            Done::Catalog(_, Ok(reply)) => self.take_catalog(reply, now),
            Done::Catalog(kind, Err(error)) => {
                NodeStatus::count_failure(&self.status.fetch_failures, error.kind());
                self.catalog_trouble.note(&error);
                self.catalog.handle_reply(Reply::Failed(kind), now);
            }
            Done::Registration(outcome) => self.take_registration(outcome, now)?,
            Done::Heartbeat(outcome, free_bytes) => {
                self.reporter.free_bytes = free_bytes.or(self.reporter.free_bytes);
                self.take_membership(outcome, now);
            }
            Done::Memberships(result) => {
                self.routes.memberships.written(result, now);
                self.memberships_due = true;
            }
            Done::Report(outcome) => {
                if self.reporter.handle_reply(self.report_trouble.check(outcome), now) {
                    self.catalog.retry_now();
                }
            }
            // The heartbeat logs an outage.
            Done::Load(outcome) => self.take_load_ack(outcome.ok()),
            Done::Routes => self.routed.completed(),
            Done::Orphans(outcome) => {
                self.doomed.extend(self.orphans.handle_reply(self.orphans_trouble.check(outcome), now));
                // Not earlier, so that the control plane can list the orphans of every ready broker.
                self.status.set_synced();
            }
            Done::Auth(Ok(snapshot)) => self.take_auth(snapshot, now),
            Done::Auth(Err(ApiError::Rejected(Rejection::Evicted, why))) => {
                return Err(NodeError::Rejected(why));
            }
            Done::Auth(Err(error)) => {
                self.auth_trouble.note(&error);
                self.auth.poll_failed(now);
            }
            Done::Usage(outcome) => self.auth.usage_reported(outcome.ok(), now),
            Done::Keys(tenant, outcome) => {
                self.keys.fetched(&tenant, self.keys_trouble.check(outcome).as_ref(), now);
            }
        }
        Ok(())
    }

    fn take_auth(&mut self, mut snapshot: AuthSnapshot, now: Tick) {
        self.auth_trouble.over();
        // The cores get the snapshot, but have no use for credentials.
        if let Some(stores) = snapshot.stores.take().filter(|stores| *stores != self.stores) {
            self.routes.default_store =
                self.has_own_default_store || stores.definitions.contains_key(DEFAULT_STORE);
            self.stores = stores;
            self.catalog.touch();
        }
        if let Some(new) = self.auth.polled(snapshot, now) {
            // A new tenant's tokens are rejected until the catalog has it.
            if new.tenants.keys().any(|tenant| !self.catalog.has_tenant(tenant)) {
                self.catalog.hurry_catalog(now);
            }
            self.keys.set_auth(new);
        }
    }

    fn take_catalog(&mut self, reply: Reply, now: Tick) {
        let was_synced = self.catalog.is_synced();
        let of_tenants = matches!(reply, Reply::Tenants(_));
        // A snapshot replaces changes that were missed, and any of those may have recreated a tenant.
        let missed_changes = matches!(reply, Reply::Tenants(FeedReply::Snapshot(_)));
        if self.routes.tenure.handle_reply(&reply) {
            self.routes.restart_in_memory();
            self.catalog.touch();
        }
        self.catalog.handle_reply(reply, now);
        self.catalog_trouble.over();
        self.orphans.set_lost_sequences(self.catalog.lost_sequences());
        self.status.nodes.store(self.catalog.node_count() as u64, Relaxed);
        if self.catalog.is_synced() && !was_synced {
            tracing::info!("loaded the catalog");
            for (tenant, kid) in std::mem::take(&mut self.early) {
                self.request_keys(&tenant, &kid);
            }
        }
        if of_tenants {
            let deleted = self.catalog.take_ended_tenants();
            self.keys.retain(|tenant| self.catalog.has_tenant(tenant));
            self.keys.invalidate(|tenant| missed_changes || deleted.iter().any(|t| t.tenant_id == tenant));
        }
    }

    fn take_registration(
        &mut self,
        outcome: Result<Admission, ApiError>,
        now: Tick,
    ) -> Result<(), NodeError> {
        if let Err(ApiError::Rejected(rejection, _)) = &outcome {
            self.succession.rejected(*rejection, now);
        }
        match &outcome {
            Ok(admission) => {
                self.succession.admitted();
                self.take_storage(&admission.reply.node.status.storage);
                self.set_draining(&admission.reply.draining_volumes);
                self.join(&admission.cluster)?;
                self.registered_api.send_replace(Some(self.api()));
            }
            Err(ApiError::Rejected(rejection, why)) => match rejection {
                Rejection::NodeInUse => {}
                // A running broker treats the wrong control plane as an outage.
                Rejection::ClusterMismatch | Rejection::VolumeMissing if self.phase == Phase::Joined => {}
                Rejection::ClusterMismatch
                | Rejection::VolumeMissing
                | Rejection::Superseded
                | Rejection::Evicted => {
                    return Err(NodeError::Rejected(why.clone()));
                }
                // If it exited, a supervisor would restart it and undo the deregistration.
                Rejection::Deregistered => {
                    self.membership.leave();
                    self.status.set_draining();
                }
            },
            Err(_) => {}
        }
        let admitted = outcome.is_ok();
        self.take_membership(outcome.map(|admission| Said::Registered(admission.reply)), now);
        if admitted && self.sends_reports() {
            // Until a heartbeat has raised the volume counter, a copy of the disk from before this start passes as current.
            self.membership.hurry();
        }
        Ok(())
    }

    fn take_storage(&mut self, storage: &NodeStorage) {
        if storage.id_mask.0 > self.volumes.id_mask && self.phase != Phase::Joined {
            tracing::warn!("a volume is an older copy; its replicas vote again once they have caught up");
            self.volumes.id_mask = storage.id_mask.0;
        }
        if storage.missing_below > 0 {
            let volumes = storage.missing_volumes.join(",");
            tracing::warn!(
                volumes,
                accepted = self.volumes.lost.join(","),
                "a volume is missing and --accept-lost-volume does not name it; its unreplicated shards are unavailable"
            );
        }
        (self.routes.id_mask, self.missing_below) = (self.volumes.id_mask, storage.missing_below);
    }

    fn join(&mut self, cluster: &str) -> Result<(), NodeError> {
        let is_new = self.api.cluster.as_deref() != Some(cluster);
        if is_new || self.phase != Phase::Joined {
            self.volumes.join(cluster).map_err(NodeError::Storage)?;
        }
        self.phase = Phase::Joined;
        if !is_new {
            return Ok(());
        }
        tracing::info!(cluster, "joined the cluster");
        if self.api.cluster.is_some() {
            // Nothing that the previous cluster sent applies to this one.
            self.calls = JoinSet::new();
            self.reporter.handle_reply(None, self.clock.now());
            self.load.handle_reply(None);
            self.routed = Routed::new(self.process.cores);
            self.routes.memberships.written(Err(std::io::ErrorKind::Interrupted.into()), self.clock.now());
            self.catalog = Catalog::new(self.sync_interval);
            self.orphans = Orphans::new(self.sync_interval);
            self.keys = KeyCache::default();
            self.auth.restart();
            self.owes_keys = true;
        }
        self.routes.cluster_id = cluster.into();
        Arc::make_mut(&mut self.api).cluster = Some(cluster.to_owned());
        Ok(())
    }

    fn take_membership(&mut self, outcome: Result<Said, ApiError>, now: Tick) {
        let was_live = self.membership.is_live(now);
        let said = match outcome {
            Ok(said) => {
                self.membership_trouble.over();
                said
            }
            Err(error) => {
                NodeStatus::count_failure(&self.status.heartbeat_failures, error.kind());
                self.membership_trouble.note(&error);
                match error {
                    ApiError::Credential(_)
                    | ApiError::TokenExpired { .. }
                    | ApiError::Refused { status: 401 | 403, .. } => Said::Unauthorized,
                    _ => Said::Failed,
                }
            }
        };
        match &said {
            Said::Registered(reply) => {
                self.catalog.add_features(&reply.fleet_features);
                self.status.set_registered();
            }
            Said::Heard(_) => {
                self.status.heartbeats.fetch_add(1, Relaxed);
                self.routed.repeat();
            }
            Said::Unknown => {
                tracing::warn!("the control plane does not know this registration; registering again")
            }
            Said::Moved => tracing::warn!("this machine's address has changed; registering again"),
            Said::Unauthorized | Said::Failed => {}
        }
        self.membership.handle_reply(said, now);
        if self.membership.is_live(now) && !was_live {
            tracing::info!(node = %self.registration.node_id, "this node is live");
        }
        if let Some(at) = self.membership.heard_at() {
            self.status.heartbeat_sent_ms.store(at.as_micros() / 1_000, Relaxed);
        }
        self.status.credential_ends_at.store(self.api.credential_expires_at().unwrap_or(0), Relaxed);
    }

    /// Handles a token whose key a core lacks. Before the first catalog read, the request waits instead of being
    /// refused.
    pub(crate) fn request_keys(&mut self, tenant: &Arc<str>, kid: &Arc<str>) {
        if !self.catalog.is_synced() && self.early.len() < EARLY_MAX {
            self.early.insert((Arc::clone(tenant), Arc::clone(kid)));
            return;
        }
        let known = self.catalog.has_tenant(tenant);
        if self.keys.request(tenant, kid, known, self.clock.now()) == Request::Reply {
            self.owes_keys = true;
        }
    }

    /// Sends changes to the cores. Routes are sent only after every feed has been read, so a core never mistakes a
    /// partial snapshot for a complete one.
    pub(crate) fn notify_cores(&mut self, links: &mut Links, logs: &mut LogRegistry) {
        let now = self.clock.now();
        self.status.member_live.store(self.membership.is_live(now), Relaxed);
        for key in self.doomed.drain(..) {
            logs.delete(key, links);
        }
        logs.draining.clone_from(&self.draining);
        if self.routes.last.is_known() && self.load.start_measuring(now) {
            self.describe_volumes(logs);
            self.load.note_moving(self.routes.moves.moving());
            links.measure();
        }
        self.send_limits(links);
        if self.update_tenure(now) | self.routes.moves.needs_routes(now) | self.volume_moves.needs_routes(now)
        {
            self.catalog.touch();
        }
        self.report_gate();
        // Without the cluster's stores, retention could remove records that belong in the default one.
        let may_route = self.catalog.is_synced() && self.auth.is_loaded() && self.is_gate_open();
        if may_route && logs.is_up() && self.catalog.take_changed() {
            let newer = self.catalog.prefer_newer(self.definitions.iter());
            self.routes.memberships.unconfirmed = self.catalog.unconfirmed();
            self.orphans.set_newer(newer, !self.routes.memberships.unconfirmed.is_empty());
            let held: BTreeSet<u64> = logs.keys().map(|key| key.incarnation.0).collect();
            let kept =
                held.iter().copied().chain(self.catalog.assignments().map(|row| row.incarnation)).collect();
            self.routes.memberships.update(&self.node, self.catalog.assignments(), &kept);
            (logs.missing_below, self.memberships_due) = (self.missing_below, true);
            let routes = self.routes.make(&self.catalog, logs);
            logs.measured(self.load.volumes());
            logs.follow(&routes, links);
            self.volume_moves.follow(&routes, logs, &mut self.routes.moves, links);
            self.routes.moves.follow(&routes, self.process.cores, links);
            for stream in self.catalog.take_ended_streams() {
                let name = [&*stream.tenant_id, &*stream.namespace, &*stream.stream];
                let deleted_incarnation = (Incarnation(stream.incarnation), stream.shards);
                logs.ended(Resource::Stream, &stream_name(name), deleted_incarnation, links);
            }
            for cache in self.catalog.take_ended_caches() {
                let name = [&*cache.tenant_id, &*cache.namespace, &*cache.cache];
                let deleted_incarnation = (Incarnation(cache.incarnation), cache.shards);
                logs.ended(Resource::Cache, &stream_name(name), deleted_incarnation, links);
            }
            self.status.routes_version.store(routes.version, Relaxed);
            links.routes(&routes);
            self.reporter.set_routes(&routes);
            self.names.learn(&routes);
            self.definitions.update(&self.catalog, &logs.keys().map(|key| key.incarnation.0).collect());
            self.orphans.update(logs, &routes, self.definitions.iter(), &self.names);
        }
        if self.catalog.is_synced()
            && !self.catalog.has_changed()
            && std::mem::take(&mut self.memberships_due)
        {
            let reports = self.routes.memberships.obey(&self.node, self.catalog.assignments(), logs, links);
            self.reporter.set_memberships(reports);
        }
        if let Some(position) = self.catalog.routed_position().filter(|_| may_route) {
            self.routed.sent(self.routes.last.version, position);
        }
        self.names.write();
        if let Some(shares) = self.auth.shares.take() {
            links.allowances(&shares);
        }
        self.owes_keys |= self.keys.take_changed();
        if self.owes_keys && now >= self.keys_sent_at + KEYS_GAP {
            self.owes_keys = false;
            self.keys_sent_at = now;
            links.keys(&Arc::new(self.keys.snapshot()));
        }
    }

    /// Returns whether the routes must change.
    fn update_tenure(&mut self, now: Tick) -> bool {
        if self.routes.tenure.set_peers(self.reporter.peers_up(), now) && self.membership.is_live(now) {
            self.membership.hurry();
        }
        self.membership.lease().is_some_and(|lease| self.routes.tenure.update(lease, now))
    }

    /// When `start_calls` or `notify_cores` next has work, unless a call completes first.
    pub(crate) fn next_due(&self) -> Option<Tick> {
        let keys_due = self.owes_keys.then(|| self.keys_sent_at + KEYS_GAP);
        let catalog = self.catalog.next_due().filter(|_| self.phase == Phase::Joined);
        let membership = self.membership.next_due().filter(|_| self.phase != Phase::Recovering);
        let report = self.reporter.next_due().filter(|_| self.sends_reports());
        [
            catalog,
            membership,
            report,
            self.orphans.next_due().filter(|_| self.reports_orphans()),
            self.keys.next_due(),
            self.routes.tenure.next_due(),
            self.auth.next_due().filter(|_| self.phase == Phase::Joined),
            self.routes.memberships.next_due().filter(|_| self.phase == Phase::Joined),
            self.load.next_due().filter(|_| self.routes.last.is_known()),
            keys_due,
            self.routed.is_due().then_some(Tick::ZERO),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// A restored control plane takes any report as a full comparison with its catalog. The first report never waits,
    /// because readiness depends on it.
    fn reports_orphans(&self) -> bool {
        self.catalog.is_current() || !self.status.is_synced()
    }

    fn sends_reports(&self) -> bool {
        self.process.peer_listener && self.phase == Phase::Joined
    }

    /// Requests that the control plane move the leaderships that were not handed over. The call outlives `stop`. If it
    /// fails, peers notice the exit.
    pub(crate) fn announce_shutdown(&mut self) {
        if self.sends_reports() {
            let (api, node, report) =
                (Arc::clone(&self.api), Arc::clone(&self.registration), self.reporter.stop());
            tokio::spawn(async move { api.report(&node.node_id, &report).await });
        }
    }

    /// Cancels all calls and starts no new ones.
    pub(crate) fn stop(&mut self) {
        self.membership.leave();
        self.calls.abort_all();
    }
}

fn stream_name([tenant, namespace, stream]: [&str; 3]) -> StreamName {
    StreamName { tenant: tenant.into(), namespace: namespace.into(), stream: stream.into() }
}

async fn heartbeat(api: &ControlPlane, node: &RegisterNode, body: &Heartbeat) -> Result<Said, ApiError> {
    match api.heartbeat(&node.node_id, body).await {
        Ok(_) if api.has_lost_address() => Ok(Said::Moved),
        Ok(reply) => Ok(Said::Heard(reply)),
        Err(ApiError::Refused { status: 404 | 409, .. } | ApiError::OtherCluster(_)) => Ok(Said::Unknown),
        Err(error) => Err(error),
    }
}
