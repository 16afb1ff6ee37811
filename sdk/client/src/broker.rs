//! The connections to one broker: the home connection, and others for traffic that needs a shard's core or another
//! receive window. More are opened when a connection reaches its stream limit. Scope: per broker address.
//! Owns: live links, and when a lost link may be redialled.
//! Invariants: each slot has at most one attempt at a time, with backoff after a failure; once a connection lands on
//! the wrong core, cores are no longer targeted, because the network path does not preserve the choice; only
//! the home connection stays open unused.
//! Not here: choosing a broker (`client`) or a path (`path`).

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use felix_wire::error_code::ErrorCode;
use felix_wire::id::CoreId;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::address::HostPort;
use crate::backoff::{Backoff, jitter_seed};
use crate::connection::{Hub, Identity, Link, StreamPermit, Target, Use};
use crate::error::Error;
use crate::limits::{CONNECTIONS_PER_CORE, EVENT_STREAMS_PER_CONNECTION, HOME_WINDOW_BYTES, PATH_QUIET};
use crate::path::Path;

/// One broker.
pub(crate) struct Broker {
    address: HostPort,
    server_name: Option<Arc<str>>,
    identity: Arc<Identity>,
    /// Where an identity of a `SharedClient` gets its connections.
    hub: Option<Arc<Hub>>,
    home: LinkSlot,
    others: Mutex<HashMap<SlotKey, Arc<LinkSlot>>>,
    /// Cleared when a connection lands on a core other than its target.
    aimable: Arc<AtomicBool>,
    /// Set while a task dials on behalf of requests that stopped waiting.
    pub(crate) dialling: AtomicBool,
    /// The last attempt to connect failed for a reason other than the network, so a request waits for the real error.
    pub(crate) refuses: AtomicBool,
    /// The error of the last attempt to connect, if the broker was at a connection limit.
    limit: Mutex<Option<Error>>,
}

/// What the connections of a slot have in common.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct SlotKey {
    /// `None` is the core of the home connection.
    core: Option<u8>,
    /// The receive window of each stream.
    window: u32,
}

impl Broker {
    /// A broker whose certificate must be for `server_name`, by default its host. Connects to nothing yet.
    pub(crate) fn new(address: HostPort, server_name: Option<Arc<str>>, identity: Arc<Identity>) -> Self {
        let hub = identity
            .sharing
            .as_ref()
            .map(|sharing| sharing.hub(&address, server_name.clone(), identity.tenant.clone()));
        Self {
            address,
            server_name,
            identity,
            home: LinkSlot::default(),
            others: Mutex::default(),
            aimable: hub.as_ref().map_or_else(|| Arc::new(true.into()), |hub| hub.aimable.clone()),
            hub,
            dialling: AtomicBool::new(false),
            refuses: AtomicBool::new(false),
            limit: Mutex::default(),
        }
    }

    pub(crate) fn address(&self) -> &HostPort {
        &self.address
    }

    /// The broker's socket address, if a connection is live.
    pub(crate) fn remote(&self) -> Option<SocketAddr> {
        self.home.live().first().map(|link| link.remote())
    }

    /// Why the last attempt to connect was refused, if the broker was at a connection limit.
    pub(crate) fn limit(&self) -> Option<Error> {
        lock(&self.limit).clone()
    }

    /// A connection for requests, if there is one already.
    pub(crate) fn connected(&self) -> Option<Arc<Link>> {
        self.home.permit(Use::Requests).map(|(link, _)| link)
    }

    /// Returns the home connection, and dials it first if it is not live.
    ///
    /// # Errors The error of the connection attempt. May first wait out the backoff.
    pub(crate) async fn link(&self) -> Result<Arc<Link>, Error> {
        self.at_home(Use::Requests).await.map(|(link, _)| link)
    }

    /// A live connection with room for one more stream of this kind. With [`Path::Core`] it is on `core`, if the broker
    /// reported its cores and that core accepts it. Otherwise it is on the home core.
    ///
    /// # Errors
    /// As [`Broker::link`], and [`Error::NoStream`].
    pub(crate) async fn link_on(
        &self,
        core: Option<CoreId>,
        what: Use,
        path: Path,
    ) -> Result<(Arc<Link>, StreamPermit), Error> {
        let home = self.link().await?;
        let allowed = what.narrow_window().unwrap_or(self.identity.transport.stream_window);
        let window = if path == Path::Home { allowed.min(HOME_WINDOW_BYTES) } else { allowed };
        if path == Path::Core
            && let Some(reserved) = self.on_core(&home, core, window, what).await?
        {
            return Ok(reserved);
        }
        match self.on_home_core(&home, window, what).await {
            Err(full @ Error::NoStream { .. }) if path != Path::Core => {
                Box::pin(self.on_core(&home, core, window, what)).await?.ok_or(full)
            }
            outcome => outcome,
        }
    }

    /// `None` if `core` is the home core, or cannot be reached.
    async fn on_core(
        &self,
        home: &Link,
        core: Option<CoreId>,
        window: u32,
        what: Use,
    ) -> Result<Option<(Arc<Link>, StreamPermit)>, Error> {
        let is_other = |core: &CoreId| {
            home.granted().core.is_some_and(|here| here != *core)
                && home.granted().cores > Some(core.get().into())
        };
        let Some(aim) = self.aim(core.filter(is_other)) else { return Ok(None) };
        let reserved = self.if_accepted(home, SlotKey { core: Some(aim), window }, what).await?;
        if reserved.as_ref().is_some_and(|(link, _)| link.granted().core != core) {
            self.aimable.store(false, Ordering::Relaxed);
            lock(&self.others).retain(|key, _| key.core.is_none());
            return Ok(None);
        }
        Ok(reserved)
    }

    async fn on_home_core(
        &self,
        home: &Link,
        window: u32,
        what: Use,
    ) -> Result<(Arc<Link>, StreamPermit), Error> {
        let (key, home_window) = (SlotKey { core: None, window }, self.home_key().window);
        if window < home_window {
            return self.in_slot(&self.slot(key), key, what).await;
        }
        // Publishers receive only acks.
        if window > home_window
            && what != Use::Publishes
            && let Some(reserved) = self.if_accepted(home, key, what).await?
        {
            return Ok(reserved);
        }
        self.at_home(what).await
    }

    /// A connection that only makes its traffic faster. `None` if the broker refuses it, as it does at a connection limit.
    async fn if_accepted(
        &self,
        home: &Link,
        key: SlotKey,
        what: Use,
    ) -> Result<Option<(Arc<Link>, StreamPermit)>, Error> {
        let slot = self.slot(key);
        // A publisher keeps its stream, so it waits for the next attempt.
        if what != Use::Publishes && slot.is_backing_off() {
            return Ok(slot.permit(what));
        }
        match self.in_slot(&slot, key, what).await {
            Err(Error::Unreachable { .. } | Error::Auth(_)) if home.is_live() => Ok(None),
            Err(error) if error.is_code(&ErrorCode::LimitExceeded) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    async fn at_home(&self, what: Use) -> Result<(Arc<Link>, StreamPermit), Error> {
        self.in_slot(&self.home, self.home_key(), what).await
    }

    async fn in_slot(
        &self,
        slot: &LinkSlot,
        key: SlotKey,
        what: Use,
    ) -> Result<(Arc<Link>, StreamPermit), Error> {
        slot.get(what, &self.identity.cluster_changed, || Box::pin(self.connect(key, what))).await
    }

    fn home_key(&self) -> SlotKey {
        SlotKey { core: None, window: self.identity.transport.stream_window.min(HOME_WINDOW_BYTES) }
    }

    /// The byte that selects `core`, unless the network path does not preserve it.
    fn aim(&self, core: Option<CoreId>) -> Option<u8> {
        u8::try_from(core?.get()).ok().filter(|_| self.aimable.load(Ordering::Relaxed))
    }

    /// A slot other than the home connection's, which the caller is about to use.
    fn slot(&self, key: SlotKey) -> Arc<LinkSlot> {
        let create = || {
            let slot = Arc::<LinkSlot>::default();
            tokio::spawn(close_unused(Arc::downgrade(&slot)));
            slot
        };
        let slot = lock(&self.others).entry(key).or_insert_with(create).clone();
        slot.was_used.store(true, Ordering::Relaxed);
        slot
    }

    /// Every live connection, starting with the home connection.
    pub(crate) fn live_links(&self) -> Vec<Arc<Link>> {
        let others: Vec<_> = lock(&self.others).values().cloned().collect();
        let mut links = self.home.live();
        links.extend(others.iter().flat_map(|slot| slot.live()));
        links
    }

    /// Callers box this, so that the tasks that may have to reconnect stay small.
    async fn connect(
        &self,
        SlotKey { core, window }: SlotKey,
        what: Use,
    ) -> Result<(Link, StreamPermit), Error> {
        let core = core.or_else(|| self.aim(self.home.live().first()?.granted().core));
        let narrow_window = (window < self.identity.transport.stream_window).then_some(window);
        let target =
            Target { broker: &self.address, server_name: self.server_name.as_deref(), core, narrow_window };
        let connected = match &self.hub {
            Some(hub) => hub.connect(&self.identity, target, what).await,
            None => Link::connect(&self.identity, target, what).await,
        };
        *lock(&self.limit) = connected.as_ref().err().filter(|error| error.is_connection_limit()).cloned();
        connected
    }
}

/// Closes a slot's connections once nothing uses them. One that has carried polls stays, because the broker knows a
/// consumer's claims by their connection.
async fn close_unused(slot: Weak<LinkSlot>) {
    loop {
        tokio::time::sleep(PATH_QUIET).await;
        let Some(slot) = slot.upgrade() else { return };
        if !slot.was_used.swap(false, Ordering::Relaxed) {
            let is_needed = |link: &Arc<Link>| {
                Arc::strong_count(link) > 1 || link.permit_count() > 0 || link.pools().has_polled()
            };
            lock(&slot.links).retain(is_needed);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The links to one core that have one window. A second is opened only when the first runs out of streams.
#[derive(Default)]
struct LinkSlot {
    /// Held for a whole attempt, so that attempts never overlap.
    attempts: tokio::sync::Mutex<Attempts>,
    links: Mutex<Vec<Arc<Link>>>,
    was_used: AtomicBool,
}

#[derive(Default)]
struct Attempts {
    backoff: Backoff,
    not_before: Option<Instant>,
    unreachable: Option<FailedAttempt>,
}

/// Callers that were already waiting when it started share its error, instead of each waiting out another timeout.
struct FailedAttempt {
    started: Instant,
    error: Error,
}

impl LinkSlot {
    /// The live links, oldest first.
    fn live(&self) -> Vec<Arc<Link>> {
        let mut links = lock(&self.links);
        links.retain(|link| link.is_live());
        links.clone()
    }

    /// Reserves a stream on the first link that has room.
    fn permit(&self, what: Use) -> Option<(Arc<Link>, StreamPermit)> {
        self.live().into_iter().find_map(|link| link.permit(what).map(|permit| (link, permit)))
    }

    /// The number of links, if no other may be added. Other identities may have filled a shared connection, so there only
    /// this identity's streams count.
    fn exhausted(&self) -> Option<usize> {
        let (links, whole) = (self.live(), EVENT_STREAMS_PER_CONNECTION as usize);
        let used: usize =
            links.iter().map(|link| if link.is_shared() { link.permit_count() } else { whole }).sum();
        (used >= CONNECTIONS_PER_CORE * whole).then_some(links.len())
    }

    /// Whether the last attempt failed, and the next would have to wait.
    fn is_backing_off(&self) -> bool {
        self.attempts
            .try_lock()
            .is_ok_and(|attempts| attempts.not_before.is_some_and(|at| Instant::now() < at))
    }

    async fn get<F>(
        &self,
        what: Use,
        redial: &Notify,
        connect: impl FnOnce() -> F,
    ) -> Result<(Arc<Link>, StreamPermit), Error>
    where
        F: Future<Output = Result<(Link, StreamPermit), Error>>,
    {
        if let Some(reserved) = self.permit(what) {
            return Ok(reserved);
        }
        let called = Instant::now();
        let mut attempts = self.attempts.lock().await;
        if let Some(reserved) = self.permit(what) {
            return Ok(reserved);
        }
        if let Some(links) = self.exhausted() {
            let message =
                format!("all {links} connections have reached their limit of publish or event streams");
            return Err(Error::NoStream { message });
        }
        if let Some(failed) = attempts.unreachable.as_ref().filter(|failed| failed.started > called) {
            return Err(failed.error.clone());
        }
        if let Some(not_before) = attempts.not_before {
            drop(tokio::time::timeout_at(not_before, redial.notified()).await);
        }
        let started = Instant::now();
        match connect().await {
            Ok((link, permit)) => {
                *attempts = Attempts::default();
                let link = Arc::new(link);
                lock(&self.links).push(link.clone());
                Ok((link, permit))
            }
            Err(error) => {
                let delay = attempts.backoff.next_delay(jitter_seed());
                attempts.not_before = Some(Instant::now() + delay);
                let is_unreachable = matches!(error, Error::Unreachable { .. });
                attempts.unreachable =
                    is_unreachable.then(|| FailedAttempt { started, error: error.clone() });
                Err(error)
            }
        }
    }
}
