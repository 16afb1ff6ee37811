//! Finds a connection that an identity can share. Scope: one per `SharedClient`.
//! Owns: the list of shared connections to each broker, and the turn to dial another.
//! Invariants: a connection serves one tenant, because brokers count and throttle connections by tenant; a second identity
//! joins only after the broker has confirmed that it keeps identities apart; no identity waits for another's token.
//! Not here: the limits within a connection (`conn`).

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use felix_wire::id::CoreId;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::conn::Conn;
use super::{Identity, Link, StreamPermit, Target, Use, lock};
use crate::address::HostPort;
use crate::error::Error;
use crate::limits::DIAL_STAGGER;
use crate::tls::Transport;

/// What the identities of a `SharedClient` have in common.
pub(crate) struct Sharing {
    /// Reads the CA and certificate files. Blocking.
    load: Arc<dyn Fn() -> Result<Transport, Error> + Send + Sync>,
    first: OnceCell<Transport>,
    hubs: Mutex<HashMap<HubKey, Weak<Hub>>>,
}

#[derive(PartialEq, Eq, Hash)]
struct HubKey {
    broker: String,
    server_name: Option<Arc<str>>,
    tenant: Arc<str>,
}

/// One tenant's shared connections to one broker.
pub(crate) struct Hub {
    sharing: Arc<Sharing>,
    /// Oldest first.
    conns: Mutex<Vec<Listed>>,
    /// Held while dialling, so that identities that reconnect together do not get a connection each.
    dial_lock: tokio::sync::Mutex<Option<FailedDial>>,
    /// The broker declined the last offer to share, so waiting for another identity's connection is pointless.
    declined: AtomicBool,
    /// Cleared when a connection lands on a core other than its target.
    pub(crate) aimable: Arc<AtomicBool>,
}

struct Listed {
    conn: Weak<Conn>,
    core: Option<CoreId>,
}

/// The identities that were waiting for their turn share its error.
struct FailedDial {
    ended: Instant,
    error: Error,
}

impl Sharing {
    pub(crate) fn new(load: impl Fn() -> Result<Transport, Error> + Send + Sync + 'static) -> Arc<Sharing> {
        Arc::new(Sharing { load: Arc::new(load), first: OnceCell::new(), hubs: Mutex::default() })
    }

    /// The TLS settings as they were first read.
    pub(crate) async fn transport(&self) -> Result<Transport, Error> {
        self.first.get_or_try_init(|| self.reload()).await.cloned()
    }

    async fn reload(&self) -> Result<Transport, Error> {
        let load = self.load.clone();
        tokio::task::spawn_blocking(move || load()).await.map_err(|e| Error::config(e.to_string()))?
    }

    pub(crate) fn hub(
        self: &Arc<Self>,
        broker: &HostPort,
        server_name: Option<Arc<str>>,
        tenant: Arc<str>,
    ) -> Arc<Hub> {
        let key = HubKey { broker: broker.to_string(), server_name, tenant };
        let mut hubs = lock(&self.hubs);
        if let Some(hub) = hubs.get(&key).and_then(Weak::upgrade) {
            return hub;
        }
        hubs.retain(|_, hub| hub.strong_count() > 0);
        let (conns, dial_lock, declined) = Default::default();
        let hub = Arc::new(Hub {
            sharing: self.clone(),
            conns,
            dial_lock,
            declined,
            aimable: Arc::new(true.into()),
        });
        hubs.insert(key, Arc::downgrade(&hub));
        hub
    }

    pub(crate) fn connection_count(&self) -> usize {
        let hubs = Vec::from_iter(lock(&self.hubs).values().filter_map(Weak::upgrade));
        let is_live = |listed: &&Listed| listed.conn.upgrade().is_some_and(|conn| conn.is_live());
        hubs.iter().map(|hub| lock(&hub.conns).iter().filter(is_live).count()).sum()
    }
}

impl Hub {
    /// As [`Link::connect`], but on an existing connection if one has room.
    pub(crate) async fn connect(
        &self,
        identity: &Arc<Identity>,
        target: Target<'_>,
        what: Use,
    ) -> Result<(Link, StreamPermit), Error> {
        // A slow token source must not hold the turn.
        identity.tokens.current().await?;
        let called = Instant::now();
        loop {
            let (mut link, permit) = match self.join(identity, target, what) {
                Some(joined) => joined,
                None if self.declined.load(Ordering::Relaxed) => {
                    return self.offer(self.dial(identity, target).await?, what).await;
                }
                None => {
                    let mut dial_lock = self.dial_lock.lock().await;
                    if let Some(joined) = self.join(identity, target, what) {
                        joined
                    } else if let Some(failed) = dial_lock.as_ref().filter(|failed| failed.ended > called) {
                        return Err(failed.error.clone());
                    } else {
                        let dialled = self.dial(identity, target).await;
                        let failed =
                            |error: &Error| FailedDial { ended: Instant::now(), error: error.clone() };
                        *dial_lock = dialled.as_ref().err().map(failed);
                        let mut offer = pin!(self.offer(dialled?, what));
                        // The broker may take seconds over a token whose key it lacks.
                        let Ok(outcome) = timeout(DIAL_STAGGER, &mut offer).await else {
                            drop(dial_lock);
                            return offer.await;
                        };
                        return outcome;
                    }
                }
            };
            match link.introduce().await {
                // The connection had ended without our knowledge, for example in a restart of the broker.
                Err(Error::Lost { .. }) if !link.is_live() => {}
                outcome => return outcome.map(|()| (link, permit)),
            }
        }
    }

    /// Takes a place on the oldest connection that is on the right core and has room.
    fn join(&self, identity: &Arc<Identity>, target: Target<'_>, what: Use) -> Option<(Link, StreamPermit)> {
        let mut conns = lock(&self.conns);
        conns.retain(|listed| listed.conn.strong_count() > 0);
        let fits = |listed: &&Listed| target.core.is_none_or(|core| listed.core == Some(CoreId(core.into())));
        conns.iter().filter(fits).find_map(|listed| {
            let conn =
                listed.conn.upgrade().filter(|conn| conn.suits(target) && conn.is_live() && conn.enter())?;
            let mut link = Link::new(conn, identity.clone());
            link.share();
            link.permit(what).map(|permit| (link, permit))
        })
    }

    async fn dial(&self, identity: &Arc<Identity>, target: Target<'_>) -> Result<Link, Error> {
        // A `SharedClient` may outlive a CA, so each connection uses the files as they are now.
        let transport = self.sharing.reload().await.unwrap_or_else(|_| identity.transport.clone());
        Ok(Link::new(Conn::dial(target, &transport, identity).await?, identity.clone()))
    }

    /// Authenticates a new connection, and lists it if the broker lets it be shared.
    async fn offer(&self, link: Link, what: Use) -> Result<(Link, StreamPermit), Error> {
        let (link, permit) = link.start(what).await?;
        self.declined.store(!link.is_shared(), Ordering::Relaxed);
        if link.is_shared() {
            lock(&self.conns).push(Listed { conn: Arc::downgrade(&link.conn), core: link.granted.core });
        }
        Ok((link, permit))
    }
}
