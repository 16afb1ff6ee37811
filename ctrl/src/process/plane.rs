//! The running control plane: everything its routes and loops share. Scope: one for each period in which this
//! instance is active, so that nothing cached outlives another instance's writes.
//! Owns: the ledger, the leases, the supervisor, the metrics, and the two signals "something to place" and "draining".
//! Not here: routes (`api`), sockets and loops (`service`, `reconcile`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use felix_control::{Definition, Instance, OrphanView, RandomId, UnlistedShard};
use governor::{DefaultKeyedRateLimiter, RateLimiter};
use tokio::sync::{Notify, watch};

use crate::access::auth_feed::Confirmed;
use crate::access::idp::{IdpSettings, Providers};
use crate::access::vault::Vault;
use crate::blocking;
use crate::brokers::lease::{LeaseRules, Leases};
use crate::brokers::tiers::Tiers;
use crate::brokers::tiers::relay::Relay;
use crate::catalog::cluster_settings::{InstanceSettings, Resolved, Values};
use crate::catalog::quota::Meters;
use crate::catalog::setup;
use crate::clock;
use crate::placement::failover::Tracker;
use crate::placement::load::Loads;
use crate::placement::supervisor::{Observations, Policy, Supervisor};
use crate::process::kubernetes::Kubernetes;
use crate::process::metrics::Metrics;
use crate::store::ledger::{Ledger, WriteError};
use crate::store::{Group, Store, StoreError, row};

const FIRST_REPORTS_POLL: Duration = Duration::from_millis(100);

/// Settings that routes and loops read.
#[derive(Clone, Debug)]
pub struct Settings {
    pub region_id: String,
    /// Whether the store outlives the process; reported by `/v1/system/info`.
    pub durable_storage: bool,
    pub heartbeat_interval: Duration,
    pub lease: LeaseRules,
    pub sweep_interval: Duration,
    pub reconcile_interval: Duration,
    /// The most changes per response.
    pub changes_limit: usize,
    /// Changes a feed keeps.
    pub change_retention_rows: u64,
    /// The default token lifetime.
    pub token_ttl: Duration,
    /// Its bridges, like `idp`, are the instance's own. [`ControlPlane::cluster_settings`] has those that apply.
    pub moves: Policy,
    pub bootstrap: Option<BootstrapSettings>,
    pub vault: Vault,
    /// Whether a listener uses certificates from the cluster's own CAs.
    pub needs_authority: bool,
    pub certificate_ttl: Duration,
    pub refresh_ttl: Duration,
    /// The rate limit for exchanges, refreshes and joins from one address.
    pub token_requests_per_second: NonZeroU32,
    pub delegate_unbound_tokens: bool,
    pub skip_client_probes: bool,
    pub kafka_admin: bool,
    pub gateway_url: Option<reqwest::Url>,
    pub idp: IdpSettings,
    pub dev: bool,
    /// Whether the instance is a Raft member, or can become one.
    pub takes_members: bool,
    /// What a new instance must be configured with.
    pub shared: BTreeMap<String, serde_json::Value>,
    /// Where this instance serves metrics, unless that is loopback. A machine that joins follows it.
    pub metrics_ip: Option<std::net::IpAddr>,
    pub instance: InstanceSettings,
    pub kubernetes: Option<Kubernetes>,
}

/// Settings of the bootstrap listener.
#[derive(Clone)]
pub struct BootstrapSettings {
    pub token: String,
    /// Accepted during a rotation.
    pub token_previous: Option<String>,
    /// Whether development tokens are minted.
    pub dev_tokens: bool,
}

impl std::fmt::Debug for BootstrapSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BootstrapSettings").field("dev_tokens", &self.dev_tokens).finish_non_exhaustive()
    }
}

impl Default for Settings {
    /// The documented defaults, without bootstrap.
    fn default() -> Settings {
        Settings {
            region_id: "local".to_owned(),
            durable_storage: false,
            heartbeat_interval: Duration::from_millis(5_000),
            lease: LeaseRules { expiry: Duration::from_millis(15_000), margin: Duration::from_millis(3_750) },
            sweep_interval: Duration::from_millis(2_000),
            reconcile_interval: Duration::from_millis(5_000),
            changes_limit: 1_000,
            change_retention_rows: 10_000,
            token_ttl: Duration::from_secs(900),
            moves: Policy::default(),
            bootstrap: None,
            vault: Vault::default(),
            needs_authority: false,
            certificate_ttl: Duration::from_secs(7 * 86_400),
            refresh_ttl: Duration::from_secs(86_400),
            token_requests_per_second: const { NonZeroU32::new(20).unwrap() },
            delegate_unbound_tokens: false,
            skip_client_probes: false,
            kafka_admin: false,
            gateway_url: None,
            idp: IdpSettings::default(),
            dev: false,
            takes_members: false,
            shared: BTreeMap::new(),
            metrics_ip: None,
            instance: InstanceSettings::default(),
            kubernetes: None,
        }
    }
}

/// What routes and loops share.
pub struct ControlPlane {
    pub ledger: Arc<Ledger>,
    pub settings: Settings,
    pub metrics: Metrics,
    /// Random for each start.
    pub(crate) epoch: RandomId,
    /// Signals a report that may call for a new leader.
    pub(crate) reported: Notify,
    /// Signals that another instance wants to join this standalone one.
    pub(crate) wants_raft: Notify,
    /// The other instances, if the store is shared.
    pub(crate) group: OnceLock<Group>,
    /// Where this instance listens.
    pub(crate) address: OnceLock<Instance>,
    /// The client for requests to the other instances.
    pub(crate) peers: OnceLock<watch::Receiver<Option<reqwest::Client>>>,
    /// With the version of the auth feed at which they were read.
    cluster_settings: Mutex<Option<(u64, Arc<Resolved>)>>,
    pub(crate) providers: Providers,
    pub(crate) auth_confirmed: Confirmed,
    pub(crate) token_requests: DefaultKeyedRateLimiter<IpAddr>,
    pub(crate) relay: Relay,
    tiers: Mutex<Tiers>,
    meters: Mutex<Meters>,
    tracker: Mutex<Tracker>,
    loads: Mutex<Loads>,
    leases: Mutex<Leases>,
    orphan_reports: Mutex<BTreeMap<String, Vec<OrphanView>>>,
    newer_settings: Mutex<BTreeMap<String, Vec<Definition>>>,
    unlisted_shards: Mutex<BTreeMap<String, Vec<UnlistedShard>>>,
    to_place: Notify,
    drain: watch::Sender<bool>,
    store_failed: AtomicBool,
}

impl ControlPlane {
    /// Opens a control plane on a store.
    pub fn open(store: Arc<dyn Store>, settings: Settings) -> Result<Arc<ControlPlane>, StoreError> {
        let ledger = Arc::new(Ledger::open(store, settings.change_retention_rows, clock::wall_micros())?);
        ledger.write_now(|tx| setup::update(tx, &settings)).map_err(|error| match error {
            WriteError::Store(error) => error,
            WriteError::Busy => StoreError::Open(error.to_string()),
        })?;
        let rate = settings.token_requests_per_second;
        let burst = rate.saturating_mul(const { NonZeroU32::new(5).unwrap() });
        let observed: Observations = ledger.get(row::observations())?.unwrap_or_default();
        let observed = if settings.skip_client_probes { observed.without_probes() } else { observed };
        let tracker = Mutex::new(Tracker::new(settings.moves.clone(), observed, clock::since_boot()));
        Ok(Arc::new(ControlPlane {
            ledger,
            leases: Mutex::new(Leases::new(settings.lease, clock::since_boot())),
            settings,
            metrics: Metrics::new(),
            epoch: RandomId(rand::random()),
            reported: Notify::new(),
            wants_raft: Notify::new(),
            group: OnceLock::new(),
            address: OnceLock::new(),
            peers: OnceLock::new(),
            cluster_settings: Mutex::default(),
            providers: Providers::default(),
            auth_confirmed: Confirmed::default(),
            token_requests: RateLimiter::keyed(governor::Quota::per_second(rate).allow_burst(burst)),
            relay: Relay::default(),
            tiers: Mutex::new(Tiers::new(clock::wall_millis())),
            meters: Mutex::default(),
            tracker,
            loads: Mutex::default(),
            orphan_reports: Mutex::default(),
            newer_settings: Mutex::default(),
            unlisted_shards: Mutex::default(),
            to_place: Notify::new(),
            drain: watch::Sender::new(false),
            store_failed: AtomicBool::new(false),
        }))
    }

    /// The cluster-wide settings, with this instance's overrides.
    pub fn cluster_settings(&self) -> Result<Arc<Resolved>, StoreError> {
        let mut cached = self.cluster_settings.lock().unwrap_or_else(PoisonError::into_inner);
        let version = self.ledger.settled_auth_version();
        if let Some((_, resolved)) = cached.as_ref().filter(|(at, _)| Some(*at) == version) {
            return Ok(Arc::clone(resolved));
        }
        let values = self.ledger.view(|tx| Values::read(tx, &self.settings))?;
        let resolved = Arc::new(Resolved::new(values, &self.settings));
        *cached = version.map(|version| (version, Arc::clone(&resolved)));
        Ok(resolved)
    }

    pub(crate) fn leases(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn tiers(&self) -> MutexGuard<'_, Tiers> {
        self.tiers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn meters(&self) -> MutexGuard<'_, Meters> {
        self.meters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Brings the supervisor up to date with the store, and passes it to `act` with the current time.
    pub fn supervise<T>(&self, act: impl FnOnce(&mut Supervisor, Duration) -> T) -> Result<T, StoreError> {
        let mut tracker = self.tracker.lock().unwrap_or_else(PoisonError::into_inner);
        let now = clock::since_boot();
        let supervisor = tracker.catch_up(&self.ledger, &*self.cluster_settings()?, now)?;
        self.tiers().find_storeless(supervisor, now, clock::wall_millis());
        Ok(act(supervisor, now))
    }

    /// Like [`ControlPlane::supervise`], with the brokers' load. `act` may visit every shard, so it runs on another
    /// thread.
    pub(crate) async fn with_loads<T: Send + 'static>(
        self: &Arc<ControlPlane>,
        act: impl FnOnce(&mut Loads, &mut Supervisor, Duration) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let plane = Arc::clone(self);
        let acted = blocking::run(move || {
            plane.supervise(|supervisor, now| {
                act(&mut plane.loads.lock().unwrap_or_else(PoisonError::into_inner), supervisor, now)
            })
        });
        acted.await
    }

    /// Waits briefly for the brokers' reports if this instance has just become active. Without them, every shard would
    /// look unavailable.
    pub(crate) async fn wait_for_first_reports(self: &Arc<ControlPlane>) -> Result<(), StoreError> {
        let is_early = |_: &mut Loads, supervisor: &mut Supervisor, now| {
            supervisor.awaits_first_reports(now, clock::wall_millis())
        };
        while self.with_loads(is_early).await? && !self.is_draining() {
            tokio::time::sleep(FIRST_REPORTS_POLL).await;
        }
        Ok(())
    }

    /// The latest report of each broker, by node id.
    pub(crate) fn orphan_reports(&self) -> MutexGuard<'_, BTreeMap<String, Vec<OrphanView>>> {
        self.orphan_reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What each broker last reported as newer than the catalog, by node id.
    pub(crate) fn newer_settings(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Definition>>> {
        self.newer_settings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The shards that each broker last reported as missing from the catalog, by node id.
    pub(crate) fn unlisted_shards(&self) -> MutexGuard<'_, BTreeMap<String, Vec<UnlistedShard>>> {
        self.unlisted_shards.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops what a broker's previous process reported about its logs and stores.
    pub(crate) fn forget_reports(&self, node_id: &str) {
        self.orphan_reports().remove(node_id);
        self.newer_settings().remove(node_id);
        self.unlisted_shards().remove(node_id);
        self.tiers().forget(node_id);
    }

    /// Requests a placement pass soon. Requests before it runs are merged.
    pub(crate) fn wake_placement(&self) {
        self.to_place.notify_one();
    }

    /// Returns once a pass has been requested since the last call.
    pub(crate) async fn placement_wanted(&self) {
        self.to_place.notified().await;
    }

    /// Turns readiness off and ends waiting long polls at once. Cannot be undone.
    pub fn begin_drain(&self) {
        self.drain.send_replace(true);
    }

    pub(crate) fn is_draining(&self) -> bool {
        *self.drain.borrow()
    }

    /// Becomes true once draining begins.
    pub(crate) fn drain_signal(&self) -> watch::Receiver<bool> {
        self.drain.subscribe()
    }

    /// A store call failed: not ready until a restart, or with a shared store until this instance has reloaded it.
    pub(crate) fn note_store_failure(&self, error: &StoreError) {
        if matches!(error, StoreError::Unavailable(_)) {
            tracing::warn!(%error, "no longer acting as the active instance");
            self.begin_drain();
        } else if !self.store_failed.swap(true, Ordering::AcqRel) {
            tracing::error!(%error, "the store failed; not ready until a restart");
        }
    }

    /// The store works and the process is not draining.
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_draining() && self.store_works()
    }

    /// No store call has failed so far.
    pub(crate) fn store_works(&self) -> bool {
        !self.store_failed.load(Ordering::Acquire)
    }
}
