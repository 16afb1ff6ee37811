//! The connections to one broker: a general one, plus one for each core in use. More are opened when a connection
//! reaches its stream limit, or for event streams with a narrow window. Scope: per broker address.
//! Owns: live links, and when a lost link may be redialled.
//! Invariants: each slot has at most one attempt at a time, with backoff after a failure; once a connection lands on
//! the wrong core, cores are no longer targeted, because the network path does not preserve the choice.
//! Not here: choosing a broker (`client`).

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use felix_wire::id::CoreId;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::address::HostPort;
use crate::backoff::{Backoff, jitter_seed};
use crate::connection::{Hub, Identity, Link, Seat, Target, Use};
use crate::error::Error;
use crate::limits::{CONNECTIONS_PER_CORE, EVENT_STREAMS_PER_CONNECTION};

/// One broker.
pub(crate) struct Broker {
    address: HostPort,
    server_name: Option<Arc<str>>,
    identity: Arc<Identity>,
    /// Where an identity of a `SharedClient` gets its connections.
    hub: Option<Arc<Hub>>,
    any_core: LinkSlot,
    cores: Mutex<HashMap<u8, Arc<LinkSlot>>>,
    /// Cleared when a connection lands on a core other than its target.
    aimable: Arc<AtomicBool>,
    /// Set while a task dials on behalf of requests that stopped waiting.
    pub(crate) dialling: AtomicBool,
    /// The last attempt to connect failed for a reason other than the network, so a request waits for the real error.
    pub(crate) refuses: AtomicBool,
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
            any_core: LinkSlot::default(),
            cores: Mutex::default(),
            aimable: hub.as_ref().map_or_else(|| Arc::new(true.into()), |hub| hub.aimable.clone()),
            hub,
            dialling: AtomicBool::new(false),
            refuses: AtomicBool::new(false),
        }
    }

    pub(crate) fn address(&self) -> &HostPort {
        &self.address
    }

    /// The broker's socket address, if a connection is live.
    pub(crate) fn remote(&self) -> Option<SocketAddr> {
        self.any_core.live().first().map(|link| link.remote())
    }

    /// A connection for requests, if there is one already.
    pub(crate) fn connected(&self) -> Option<Arc<Link>> {
        self.any_core.seat(Use::Requests).map(|(link, _)| link)
    }

    /// A live connection for requests, whichever core it is on; dials when there is none.
    ///
    /// # Errors The error of the connection attempt. May first wait out the backoff.
    pub(crate) async fn link(&self) -> Result<Arc<Link>, Error> {
        self.on_any_core(Use::Requests).await.map(|(link, _)| link)
    }

    /// A live connection with room for one more stream of this kind. It is on `core` if the broker reported its cores
    /// and that core accepts it, and on any core otherwise.
    ///
    /// # Errors
    /// As [`Broker::link`], and [`Error::NoStream`].
    pub(crate) async fn link_on(&self, core: Option<CoreId>, what: Use) -> Result<(Arc<Link>, Seat), Error> {
        let any = self.link().await?;
        let (Some(core), Some(cores), Some(here)) = (core, any.granted().cores, any.granted().core) else {
            return self.on_any_core(what).await;
        };
        let Ok(aim) = u8::try_from(core.get()) else { return self.on_any_core(what).await };
        if core == here || u32::from(core.get()) >= cores || !self.aimable.load(Ordering::Relaxed) {
            return self.on_any_core(what).await;
        }
        let slot = self.lock_cores().entry(aim).or_default().clone();
        let (link, seat) =
            match slot.get(what, &self.identity.cluster_changed, || self.connect(Some(aim), what)).await {
                // That core may be at a connection limit, and any other one reaches its shards too.
                Err(Error::Unreachable { .. } | Error::Auth(_)) if any.is_live() => {
                    return self.on_any_core(what).await;
                }
                aimed => aimed?,
            };
        if link.granted().core == Some(core) {
            return Ok((link, seat));
        }
        self.aimable.store(false, Ordering::Relaxed);
        self.lock_cores().clear();
        self.on_any_core(what).await
    }

    async fn on_any_core(&self, what: Use) -> Result<(Arc<Link>, Seat), Error> {
        // Additional connections target the core of the first.
        let aim = self.any_core.live().first().and_then(|link| link.granted().core);
        let aim = aim.filter(|_| self.aimable.load(Ordering::Relaxed));
        let aim = aim.and_then(|core| u8::try_from(core.get()).ok());
        self.any_core.get(what, &self.identity.cluster_changed, || self.connect(aim, what)).await
    }

    /// Every live connection.
    pub(crate) fn live_links(&self) -> Vec<Arc<Link>> {
        let cores: Vec<_> = self.lock_cores().values().cloned().collect();
        let mut links = self.any_core.live();
        links.extend(cores.iter().flat_map(|slot| slot.live()));
        links
    }

    /// Boxed, so that the tasks that may have to reconnect stay small.
    async fn connect(&self, core: Option<u8>, what: Use) -> Result<(Link, Seat), Error> {
        let (server_name, narrow_window) = (self.server_name.as_deref(), what.narrow_window());
        let target = Target { broker: &self.address, server_name, core, narrow_window };
        match &self.hub {
            Some(hub) => Box::pin(hub.connect(&self.identity, target, what)).await,
            None => Box::pin(Link::connect(&self.identity, target, what)).await,
        }
    }

    fn lock_cores(&self) -> std::sync::MutexGuard<'_, HashMap<u8, Arc<LinkSlot>>> {
        self.cores.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The links to one core. A second is opened only when the first runs out of streams, or has another window.
#[derive(Default)]
struct LinkSlot {
    /// Held for a whole attempt, so that attempts never overlap.
    attempts: tokio::sync::Mutex<Attempts>,
    links: Mutex<Vec<Arc<Link>>>,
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
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|link| link.is_live());
        links.clone()
    }

    /// Reserves a stream on the first link that has room.
    fn seat(&self, what: Use) -> Option<(Arc<Link>, Seat)> {
        self.live().into_iter().find_map(|link| link.seat(what).map(|seat| (link, seat)))
    }

    /// The number of links, if no other may be added. Other identities may have filled a shared connection, so there only
    /// this identity's streams count.
    fn exhausted(&self, what: Use) -> Option<usize> {
        let (mut links, whole) = (self.live(), EVENT_STREAMS_PER_CONNECTION as usize);
        links.retain(|link| link.suits(what));
        let used: usize =
            links.iter().map(|link| if link.is_shared() { link.seat_count() } else { whole }).sum();
        (used >= CONNECTIONS_PER_CORE * whole).then_some(links.len())
    }

    async fn get<F>(
        &self,
        what: Use,
        redial: &Notify,
        connect: impl FnOnce() -> F,
    ) -> Result<(Arc<Link>, Seat), Error>
    where
        F: Future<Output = Result<(Link, Seat), Error>>,
    {
        if let Some(seated) = self.seat(what) {
            return Ok(seated);
        }
        let called = Instant::now();
        let mut attempts = self.attempts.lock().await;
        if let Some(seated) = self.seat(what) {
            return Ok(seated);
        }
        if let Some(links) = self.exhausted(what) {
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
            Ok((link, seat)) => {
                *attempts = Attempts::default();
                let link = Arc::new(link);
                self.links.lock().unwrap_or_else(PoisonError::into_inner).push(link.clone());
                Ok((link, seat))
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
