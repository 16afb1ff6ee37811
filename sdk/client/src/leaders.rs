//! The current leaders of one stream or cache. Scope: per handle; `client::monitor` updates all handles.
//! Owns: the last route seen, and waking the tasks that wait for a new leader.
//! Invariants: one lookup runs at a time; a lagging broker cannot undo a failover or an increase of the
//! shard count that was just seen.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use felix_wire::client::ShardKind;
use felix_wire::compression::Codec;
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::routing::GrowthState;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Shared, Via};
use crate::connection::{Link, StreamPermit, Use, refusal};
use crate::error::{Error, Refusal};
use crate::limits::{
    BACKOFF_MAX, CORE_CHECK, DEPOSED_GRACE, DIAL_STAGGER, FAILOVER_RETRY, HANDOVER_GRACE, OWNER_PAUSE,
    ROUTE_REFRESH, UNREPEATABLE_GRACE,
};
use crate::name::StreamName;
use crate::path::Path;
use crate::topology::{Route, ShardOwner, fetch_owners, fetch_route, known_route};

/// Tracks and looks up the leader of each shard of a stream or cache.
pub(crate) struct Leaders {
    pub(crate) shared: Arc<Shared>,
    pub(crate) name: StreamName,
    pub(crate) kind: ShardKind,
    /// Receivers wake only when a shard gets a new leader or core, or the stream gains shards.
    view: watch::Sender<View>,
    lookups: Mutex<Lookups>,
    /// When each broker, by node id, was last queried for its shards' cores.
    cores_queried: Mutex<HashMap<String, Instant>>,
    /// When to check each broker next for shards that changed cores. A standalone broker's key is empty.
    core_checks: std::sync::Mutex<HashMap<String, Instant>>,
}

#[derive(Default)]
struct View {
    route: Option<Arc<Route>>,
    /// When a shard last got a new leader.
    changed: Option<Instant>,
    /// When the stream last took a step of adding shards.
    grown: Option<Instant>,
}

/// A finished increase of a stream's shard count.
pub(crate) struct Finished {
    /// For each older shard, the offset that a reader must reach before it starts the new shards.
    pub(crate) boundaries: Vec<u64>,
    pub(crate) to: u32,
}

#[derive(Default)]
struct Lookups {
    started: Option<Instant>,
    result: Option<Result<Arc<Route>, Error>>,
}

impl Leaders {
    pub(crate) fn new(shared: Arc<Shared>, name: StreamName, kind: ShardKind) -> Arc<Self> {
        let (view, lookups, cores_queried, core_checks) = Default::default();
        let leaders = Arc::new(Self { shared, name, kind, view, lookups, cores_queried, core_checks });
        leaders.shared.monitor.register(&leaders);
        leaders
    }

    /// The last route seen. The first call looks it up, and retries for a while if the name is unknown.
    pub(crate) async fn route(&self) -> Result<Arc<Route>, Error> {
        if let Some(route) = self.seen() {
            return Ok(route);
        }
        let _in_flight = self.shared.work.begin_request()?;
        let _one = self.lookups.lock().await;
        match self.seen() {
            Some(route) => Ok(route),
            None => Ok(self.update(Box::pin(known_route(&self.shared, &self.name, self.kind)).await?)),
        }
    }

    /// Looks the route up, unless a lookup has started after `since`. A deleted stream has no shards.
    pub(crate) async fn refresh(&self, since: Instant) -> Result<Arc<Route>, Error> {
        let mut changes = self.view.subscribe();
        let lookup = async {
            let mut last = self.lookups.lock().await;
            if let Some(result) = last.result.as_ref().filter(|_| last.started > Some(since)) {
                return result.clone();
            }
            // If lookups keep coming and change nothing, the broker in use may be cut off from the cluster.
            let repeated = last.started.is_some_and(|at| at.elapsed() < ROUTE_REFRESH);
            let elsewhere = repeated && self.is_followed() && self.view.borrow().age() > BACKOFF_MAX;
            let started = Some(Instant::now());
            let fetch = |link: Arc<Link>| async move { self.fetch(&link).await };
            let result =
                self.shared.query_from(elsewhere.into(), fetch).await.map(|route| self.update(route));
            *last = Lookups { started, result: Some(result.clone()) };
            result
        };
        tokio::select! {
            biased;
            Some(route) = async { changes.changed().await.ok().and_then(|()| self.seen()) } => Ok(route),
            result = lookup => result,
        }
    }

    pub(crate) async fn fetch(&self, link: &Link) -> Result<Route, Error> {
        fetch_route(link, &self.shared.identity.tenant, &self.name, self.kind).await
    }

    /// Merges a broker's view into ours, and returns the result. A route without shards is only returned.
    pub(crate) fn update(&self, route: Route) -> Arc<Route> {
        if route.owners.iter().any(|owner| owner.node_id.is_some()) {
            self.shared.discover_again();
        }
        if let Some(codec) = route.missing_codec {
            // This is a mistake in the application's build, so it is logged even without the `tracing` feature.
            self.shared.codec_warning.call_once(|| {
                tracing::warn!(
                    target: "felix_sdk",
                    "the stream `{}` uses {codec}, but this client sends and receives its records uncompressed; enable \
                     the `{codec}` feature of felix-sdk",
                    self.name.path()
                );
            });
        }
        if let Some(seen) = self.seen().filter(|_| self.is_followed()) {
            let appointed =
                route.owners.iter().zip(&seen.owners).filter(|(new, old)| new.generation > old.generation);
            appointed
                .filter_map(|(new, _)| new.dialable())
                .for_each(|address| self.shared.stop_avoiding(&address));
        }
        let mut route = Arc::new(route);
        if route.shards.shards > 0 {
            self.view.send_if_modified(|view| {
                let recent = view.grown.is_some_and(|at| at.elapsed() < ROUTE_REFRESH);
                if let Some(newer) = view.route.as_ref().filter(|seen| recent && seen.is_ahead_of(&route)) {
                    route = newer.clone();
                    return false;
                }
                let grew =
                    view.route.as_ref().map_or(!route.growth.is_empty(), |seen| route.is_ahead_of(seen));
                view.grown = grew.then(Instant::now).or(view.grown);
                let changed = self.is_followed() && view.merge_into(Arc::make_mut(&mut route));
                let before = view.route.replace(route.clone());
                changed
                    || grew
                    || before.is_some_and(|before| {
                        before.owners.iter().zip(&route.owners).any(|(old, new)| has_changed_core(old, new))
                    })
            });
        }
        route
    }

    /// Remembers the target of a redirect, unless a later leader is known.
    pub(crate) fn learn(&self, owner: &ShardOwner) {
        let Some(seen) = self.seen().filter(|_| !self.is_outdated(owner)) else { return };
        let mut route = Route::clone(&seen);
        if let Some(known) = route.owners.get_mut(owner.shard as usize) {
            known.clone_from(owner);
            self.update(route);
        }
    }

    /// Where to send the next attempt: to the target of a `redirect`, unless a later leader is known.
    pub(crate) fn owner(&self, shard: u32, redirect: Option<ShardOwner>) -> Option<ShardOwner> {
        redirect.filter(|owner| !self.is_outdated(owner)).or_else(|| self.view.borrow().owner(shard).cloned())
    }

    /// A connection to the owning core, as [`Shared::link_to`].
    pub(crate) async fn link_to(
        &self,
        owner: Option<&ShardOwner>,
        what: Use,
        via: Via,
    ) -> Result<(Arc<Link>, StreamPermit), Error> {
        self.link_by(owner, what, via, Path::Core).await
    }

    /// A connection to the owner, as [`Shared::link_by`].
    pub(crate) async fn link_by(
        &self,
        owner: Option<&ShardOwner>,
        what: Use,
        via: Via,
        path: Path,
    ) -> Result<(Arc<Link>, StreamPermit), Error> {
        let Some(owner) = owner.filter(|_| self.is_followed()) else {
            return self.shared.link_by(owner, what, via, path).await;
        };
        // Only a broker can explain a storage failure.
        if let Some(reason) = owner.unavailable.clone().filter(|reason| reason != "storage") {
            let code = Some(ErrorCode::ShardUnavailable);
            let unavailable = refusal(code, RetryClass::Retry, "the shard is not available", None);
            return Err(Error::Refused(Refusal { reason: Some(reason), ..unavailable }));
        }
        let (link, permit) = self.shared.link_by(Some(owner), what, via, path).await?;
        if path != Path::Core || owner.core.is_some() || link.granted().cores <= Some(1) {
            return Ok((link, permit));
        }
        drop(permit);
        Box::pin(self.learn_cores(owner, &link)).await;
        let known = self.owner(owner.shard, None).filter(|known| known.node_id == owner.node_id);
        self.shared.link_to(known.as_ref().or(Some(owner)), what, via).await
    }

    /// The error for a redirect to the leader that is already known, and that the request therefore did not reach.
    pub(crate) fn unreachable(&self, redirect: &ShardOwner) -> Option<Refusal> {
        let known = self
            .owner(redirect.shard, None)
            .filter(|known| self.is_followed() && known.addr == redirect.addr)?;
        Some(self.shared.unreachable_leader(&known.dialable()?))
    }

    /// The error for redirects that went in a circle and ended at `redirect`.
    pub(crate) fn redirect_failed(&self, redirect: &ShardOwner) -> Error {
        self.unreachable(redirect)
            .map_or_else(|| Error::lost("the shard's owner could not be found"), Error::Refused)
    }

    /// Completes once the shard has a later leader than `owner`, which may be the same broker again.
    pub(crate) async fn succeeded(&self, owner: Option<&ShardOwner>) {
        self.until_successor(owner, |_| true).await;
    }

    /// Completes once the shard is on another core of `owner`, and there is a connection to that core.
    pub(crate) async fn changed_core(&self, owner: Option<&ShardOwner>) {
        let Some(owner) = owner else { return std::future::pending().await };
        let moved = |view: &View| view.owner(owner.shard).is_some_and(|now| has_changed_core(owner, now));
        drop(self.view.subscribe().wait_for(moved).await);
        drop(
            Box::pin(self.link_to(self.owner(owner.shard, None).as_ref(), Use::Publishes, Via::Leader)).await,
        );
    }

    /// Completes with the route once the stream has gained shards since it had `shards`.
    pub(crate) async fn grown_from(&self, shards: u32) -> Arc<Route> {
        self.until_route(|route| route.has_grown_from(shards)).await
    }

    /// The step that added shards when the stream had `shards`, once it has its boundaries.
    pub(crate) async fn growth_from(&self, shards: u32) -> Finished {
        let finished = |route: &Route| {
            let at = route
                .growth
                .iter()
                .position(|growth| growth.from == shards && growth.state == GrowthState::Done)?;
            let to = route.growth.get(at + 1).map_or(route.shards.shards, |next| next.from);
            Some(Finished { boundaries: route.growth[at].boundaries.clone(), to })
        };
        loop {
            let route = self.grown_from(shards).await;
            if let Some(finished) = finished(&route) {
                return finished;
            }
            // The broker that sends the notices may be cut off.
            if timeout(BACKOFF_MAX, self.until_route(|route| finished(route).is_some())).await.is_err() {
                drop(Box::pin(self.refresh(Instant::now())).await);
            }
        }
    }

    async fn until_route(&self, wanted: impl Fn(&Route) -> bool) -> Arc<Route> {
        let mut changes = self.view.subscribe();
        loop {
            if let Some(route) = self.seen().filter(|route| wanted(route)) {
                return route;
            }
            // The sender lives as long as `self`.
            drop(changes.changed().await);
        }
    }

    /// Whether the shard is known to be on another core of `owner` now.
    pub(crate) fn has_left_core(&self, owner: &ShardOwner) -> bool {
        self.view.borrow().owner(owner.shard).is_some_and(|now| has_changed_core(owner, now))
    }

    /// Asks an owner that is in use, now and then, whether its shards have changed cores. Any core serves any shard, but
    /// the work of a connection stays on the core that it reaches.
    pub(crate) fn check_cores(self: &Arc<Self>, owner: Option<&ShardOwner>, link: &Arc<Link>) {
        let Some(owner) = owner.filter(|owner| owner.core.is_some() && link.granted().cores > Some(1)) else {
            return;
        };
        let (node, now) = (owner.node_id.as_deref().unwrap_or_default(), Instant::now());
        let mut checks = self.core_checks.lock().unwrap_or_else(PoisonError::into_inner);
        if checks.get(node).is_some_and(|at| now < *at) {
            return;
        }
        // The response grows with the number of shards.
        let pause = CORE_CHECK * (1 + self.seen().map_or(0, |route| route.shards.shards) / 256);
        if checks.insert(node.to_owned(), now + pause).is_some() {
            let (leaders, link) = (self.clone(), link.clone());
            tokio::spawn(async move { leaders.read_cores(&link).await });
        }
    }

    /// Completes once another broker has taken the shard from `owner`, who may never respond again.
    pub(crate) async fn deposed(&self, owner: Option<&ShardOwner>) -> Error {
        self.abandoned(owner, None).await
    }

    /// Like `deposed`, but waits longer if non-repeatable writes are in flight on `unrepeatable`. A broker that knows
    /// its successor, as after a handover, responds to all of them.
    pub(crate) async fn abandoned(&self, owner: Option<&ShardOwner>, unrepeatable: Option<&Link>) -> Error {
        self.until_successor(owner, |next| owner.is_some_and(|owner| owner.addr != next.addr)).await;
        sleep(if unrepeatable.is_some() { UNREPEATABLE_GRACE } else { DEPOSED_GRACE }).await;
        let Some((owner, link)) = owner.zip(unrepeatable) else {
            return Error::lost("the shard has a new leader");
        };
        let fetch = Box::pin(fetch_owners(link, &self.shared.identity.tenant, &self.name, self.kind));
        let succeeds = |next: &ShardOwner| next.shard == owner.shard && next.generation > owner.generation;
        let old_leader = match timeout(UNREPEATABLE_GRACE, fetch).await {
            Err(_) => "does not respond".to_owned(),
            // A broker that is shutting down refuses new streams, but still responds on the open ones.
            Ok(Err(error)) if !error.is_code(&ErrorCode::Draining) => format!("failed: {error}"),
            Ok(Ok(owners)) if !owners.iter().any(succeeds) => "does not know its successor".to_owned(),
            Ok(_) => {
                sleep(HANDOVER_GRACE).await;
                "did not pass the write on in time".to_owned()
            }
        };
        Error::lost(format!("the shard has a new leader, and the old one {old_leader}"))
    }

    /// Runs `attempt`, and cancels it if `owner` is deposed.
    pub(crate) async fn unless_deposed<T>(
        &self,
        owner: Option<&ShardOwner>,
        attempt: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            result = attempt => result,
            error = self.deposed(owner) => Err(error),
        }
    }

    /// Waits before a retry. A new leader ends the wait, and the following waits start short again.
    pub(crate) async fn back_off(&self, delay: Duration) {
        let mut changes = self.view.subscribe();
        let longest = (changes.borrow().age() / 2).max(FAILOVER_RETRY);
        drop(timeout(delay.min(longest), changes.changed()).await);
    }

    /// The stream's codec according to the last route, which the monitor refreshes when the setting changes.
    pub(crate) fn compression(&self) -> Option<Codec> {
        self.view.borrow().route.as_ref()?.compression
    }

    /// The stream's codec, if this client was built without it.
    pub(crate) fn missing_codec(&self) -> Option<Codec> {
        self.view.borrow().route.as_ref()?.missing_codec
    }

    /// Whether the brokers form a cluster that reports its leaders and their generations.
    pub(crate) fn is_followed(&self) -> bool {
        self.shared.monitor.is_running()
    }

    async fn until_successor(&self, owner: Option<&ShardOwner>, counts: impl Fn(&ShardOwner) -> bool) {
        let Some(owner) = owner.filter(|owner| owner.node_id.is_some()) else {
            return std::future::pending().await;
        };
        let succeeds =
            |next: &ShardOwner| next.node_id.is_some() && next.generation > owner.generation && counts(next);
        let found = |view: &View| self.is_followed() && view.owner(owner.shard).is_some_and(succeeds);
        // The sender lives as long as `self`.
        drop(self.view.subscribe().wait_for(found).await);
    }

    /// Asks a leader for the cores of its shards, which a broker without a replica does not know.
    async fn learn_cores(&self, owner: &ShardOwner, link: &Link) {
        let Some(node) = &owner.node_id else { return };
        let mut queried = self.cores_queried.lock().await;
        queried.retain(|_, at| at.elapsed() < BACKOFF_MAX);
        if queried.contains_key(node) {
            return;
        }
        queried.insert(node.clone(), Instant::now());
        self.read_cores(link).await;
    }

    async fn read_cores(&self, link: &Link) {
        // Any core serves the shard, so this is not worth a long wait.
        let fetch = fetch_owners(link, &self.shared.identity.tenant, &self.name, self.kind);
        if let Ok(Ok(owners)) = timeout(DIAL_STAGGER, fetch).await
            && let Some(seen) = self.seen().filter(|seen| seen.owners.len() == owners.len())
        {
            self.update(Route { owners, ..Route::clone(&seen) });
        }
    }

    fn is_outdated(&self, owner: &ShardOwner) -> bool {
        let later = |known: &ShardOwner| known.generation >= owner.generation;
        self.is_followed() && self.view.borrow().owner(owner.shard).is_some_and(later)
    }

    fn seen(&self) -> Option<Arc<Route>> {
        self.view.borrow().route.clone()
    }
}

fn has_changed_core(old: &ShardOwner, new: &ShardOwner) -> bool {
    old.node_id == new.node_id && old.core.zip(new.core).is_some_and(|(old, new)| old != new)
}

impl View {
    fn owner(&self, shard: u32) -> Option<&ShardOwner> {
        self.route.as_ref()?.owner(shard)
    }

    fn age(&self) -> Duration {
        self.changed.map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Corrects `route` where this view knows better. Returns whether it has a new leader.
    fn merge_into(&mut self, route: &mut Route) -> bool {
        let Some(before) = self.route.as_ref().filter(|before| before.shards == route.shards) else {
            return false;
        };
        // Generations could fall if a catalog is restored, so ours do not win forever.
        let recent = self.age() < OWNER_PAUSE;
        let mut changed = false;
        for (old, new) in before.owners.iter().zip(&mut route.owners) {
            if new.node_id.is_none() {
                new.generation = old.generation;
            } else if new.generation < old.generation && recent {
                new.clone_from(old);
            } else if new.generation == old.generation && new.addr == old.addr {
                new.core = new.core.or(old.core);
            } else {
                changed |= new.generation >= old.generation;
            }
        }
        self.changed = changed.then(Instant::now).or(self.changed);
        changed
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::id::CoreId;
    use felix_wire::routing::KeyMapping;

    use super::*;
    use crate::topology::StreamShards;

    fn route(node: Option<&str>, generation: u64, core: Option<u16>) -> Route {
        let node_id = node.map(str::to_owned);
        let unavailable = node.is_none().then(|| "owner_unavailable".to_owned());
        let owner = ShardOwner {
            shard: 0,
            addr: node_id.clone(),
            node_id,
            core: core.map(CoreId),
            generation,
            unavailable,
        };
        Route {
            keys_select_shards: true,
            shards: StreamShards { shards: 1, mapping: KeyMapping::Modulo },
            owners: vec![owner],
            durable: None,
            growth: Arc::default(),
            compression: None,
            missing_codec: None,
        }
    }

    #[test]
    fn a_lagging_broker_cannot_undo_a_failover() {
        let mut view = View::default();
        let mut see = |mut seen: Route, merged: Route| {
            let changed = view.merge_into(&mut seen);
            assert_eq!(seen, merged);
            view.route = Some(Arc::new(seen));
            changed
        };
        let (old, new) = (|| route(Some("a"), 1, None), || route(Some("b"), 2, Some(3)));
        assert!(!see(old(), old()));
        assert!(see(new(), new()));
        assert!(!see(old(), new()));
        assert!(!see(route(Some("b"), 2, None), new()), "the core is remembered");
        assert!(!see(route(None, 0, None), route(None, 2, None)));
        assert!(!see(old(), route(None, 2, None)));
        assert!(see(new(), new()), "the shard is available again");
    }
}
