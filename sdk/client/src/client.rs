//! The client: one identity, the brokers it knows, and which of them it uses. Scope: one per `Client::connect`.
//! Owns: the list of brokers and the choice among them; the task that renews the token on live connections.
//! Invariants: configured brokers are never forgotten; a broker that drains or failed is tried after the others.
//! Not here: connections (`broker`, `connection`), publishing, subscribing.

mod builder;
mod drain;
pub(crate) mod env;
mod monitor;
mod status;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once, PoisonError, Weak};
use std::task::Poll;
use std::time::Duration;

use felix_wire::error_code::ErrorCode;
use felix_wire::id::CoreId;
use tokio::time::Instant;

use crate::address::HostPort;
use crate::broker::Broker;
use crate::connection::{Identity, Link, StreamPermit, Use};
use crate::error::{Error, Refusal};
use crate::limits::{DIAL_STAGGER, LEADER_DIAL_WAIT, OWNER_PAUSE};
use crate::name::StreamName;
use crate::path::Path;
use crate::publish::PublisherBuilder;
use crate::subscribe::SubscribeBuilder;
use crate::topology::{ShardOwner, unreachable_leader};

pub use builder::{ClientBuilder, SharedClient};
pub use status::{ConnectionEvent, ConnectionState};

/// How long `close` waits for the last packets to leave.
const CLOSE_PATIENCE: Duration = Duration::from_secs(1);
/// How often `close` checks whether they have left.
const CLOSE_LOOK: Duration = Duration::from_millis(1);
/// The shortest pause between checks for token renewal.
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);
/// The pause between those checks while the token's lifetime is unknown.
const RENEWAL_PAUSE_UNKNOWN: Duration = Duration::from_secs(30);

/// A connected client. Clones share their state; connections close when the last clone and everything made from
/// it are gone.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::Client;
///
/// let client = Client::from_env().await?;
/// let publisher = client.publisher("orders").open().await?;
/// publisher.send("paid", None).await?;
/// client.drain().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let namespace = &self.shared.namespace;
        f.debug_struct("Client")
            .field("tenant", &self.tenant())
            .field("namespace", namespace)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Returns a builder for configuring a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// The tenant this client acts for.
    pub fn tenant(&self) -> &str {
        &self.shared.identity.tenant
    }

    /// Builds a publisher for `stream`.
    ///
    /// ```no_run
    /// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let publisher = client.publisher("orders").open().await?;
    /// # Ok(()) }
    /// ```
    pub fn publisher(&self, stream: impl Into<StreamName>) -> PublisherBuilder {
        PublisherBuilder::new(self.shared.clone(), stream.into())
    }

    /// Builds a subscription to `stream`.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(client: felix_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Start;
    ///
    /// let mut events = client.subscribe("orders").from(Start::Earliest).open().await?;
    /// # Ok(()) }
    /// ```
    pub fn subscribe(&self, stream: impl Into<StreamName>) -> SubscribeBuilder {
        SubscribeBuilder::new(self.shared.clone(), stream.into())
    }

    /// Live connections, over all brokers and cores.
    pub fn connection_count(&self) -> usize {
        self.shared.live_links().len()
    }

    /// Closes the connections of every clone and handle, and waits until the brokers are notified, which
    /// takes a few milliseconds, and a second at most. Writes in flight get an unknown outcome;
    /// [`Client::drain`] waits for them. A connection of a [`SharedClient`] stays open for its other identities.
    pub async fn close(&self) {
        self.shared.closed.store(true, Ordering::Release);
        self.shared.monitor.stop();
        let close = |link: Arc<Link>| {
            let before = link.datagrams_sent();
            link.close().then_some((link, before))
        };
        let closed = Vec::from_iter(self.shared.live_links().into_iter().filter_map(close));
        // A closed connection sends nothing but its close frame. There is no need to wait out the drain period (three
        // probe timeouts), which only repeats that frame to a peer that keeps sending.
        let all_notified = async {
            loop {
                // Sleep before the first check too: another packet may have left between the count and the close.
                tokio::time::sleep(CLOSE_LOOK).await;
                if closed.iter().all(|(link, before)| link.datagrams_sent() > *before) {
                    return;
                }
            }
        };
        let stopped = async { tokio::join!(self.shared.status.stop(), all_notified) };
        drop(tokio::time::timeout(CLOSE_PATIENCE, stopped).await);
    }
}

/// Which brokers can take a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    /// The others respond with a redirect.
    Leader,
    /// The others forward it to the leader.
    AnyBroker,
}

/// What a client's parts share.
pub(crate) struct Shared {
    pub(crate) identity: Arc<Identity>,
    namespace: Option<Arc<str>>,
    server_name: Option<Arc<str>>,
    /// The first configured broker, which tells the clients of different clusters apart.
    pub(crate) first_seed: String,
    brokers: Mutex<Brokers>,
    pub(crate) monitor: monitor::Monitor,
    pub(crate) work: drain::Work,
    /// Logs the first stream whose codec this build lacks.
    pub(crate) codec_warning: Once,
    status: status::Status,
    closed: AtomicBool,
}

struct Brokers {
    /// Configured brokers first, then discovered ones.
    known: Vec<Known>,
    /// The index of the broker in use.
    current: usize,
}

struct Known {
    broker: Arc<Broker>,
    /// Tried after all others until then.
    avoid_until: Option<Instant>,
}

impl Shared {
    fn new(
        identity: Identity,
        namespace: Option<Arc<str>>,
        server_name: Option<Arc<str>>,
        seeds: Vec<HostPort>,
        on_event: Option<status::OnEvent>,
    ) -> Arc<Self> {
        let identity = Arc::new(identity);
        let first_seed = seeds.first().map(HostPort::to_string).unwrap_or_default();
        let known = seeds
            .into_iter()
            .map(|seed| Known {
                broker: Arc::new(Broker::new(seed, server_name.clone(), identity.clone())),
                avoid_until: None,
            })
            .collect();
        let brokers = Mutex::new(Brokers { known, current: 0 });
        Arc::new(Self {
            identity,
            namespace,
            server_name,
            first_seed,
            brokers,
            monitor: monitor::Monitor::default(),
            work: drain::Work::default(),
            codec_warning: Once::new(),
            status: status::Status::new(on_event),
            closed: AtomicBool::new(false),
        })
    }

    /// `name` with its namespace.
    ///
    /// # Errors
    /// [`Error::Config`] when it has none and the client has no default.
    pub(crate) fn resolve(&self, name: StreamName) -> Result<StreamName, Error> {
        let shown = name.stream().to_owned();
        name.with_default_namespace(self.namespace.as_ref()).ok_or_else(|| {
            Error::config(format!(
                "stream {shown:?} has no namespace, and the client has no default namespace"
            ))
        })
    }

    /// A live connection to the broker in use, or to the next one that answers.
    ///
    /// # Errors The last broker's error. A refused token fails at once, since every broker would refuse it.
    pub(crate) async fn entry(self: &Arc<Self>) -> Result<Arc<Link>, Error> {
        self.entry_broker().await.map(|(_, link)| link)
    }

    async fn entry_broker(&self) -> Result<(Arc<Broker>, Arc<Link>), Error> {
        let first = self.candidates().into_iter().next().filter(|_| !self.closed.load(Ordering::Acquire));
        match first.and_then(|broker| broker.connected().map(|link| (broker, link))) {
            Some(connected) => Ok(connected),
            None => Box::pin(self.race(0, |link| std::future::ready(Ok(link)))).await,
        }
    }

    /// Makes a request that any broker can serve and that may be repeated.
    pub(crate) async fn query<T, F>(&self, request: impl Fn(Arc<Link>) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.query_from(0, request).await
    }

    /// Like [`Shared::query`], but tries the first `skip` brokers last.
    pub(crate) async fn query_from<T, F>(
        &self,
        skip: usize,
        request: impl Fn(Arc<Link>) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.race(skip, request).await.map(|(_, response)| response)
    }

    /// Tries the brokers in turn, without waiting long for a silent one. The first to respond becomes the one in use.
    async fn race<T, F>(
        &self,
        skip: usize,
        request: impl Fn(Arc<Link>) -> F,
    ) -> Result<(Arc<Broker>, T), Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        if self.closed.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        let (brokers, request) = (self.candidates(), &request);
        let mut untried = brokers.iter().cycle().skip(skip).take(brokers.len());
        let mut attempts = Vec::new();
        let mut last = Error::config("no broker is configured");
        loop {
            if let Some(broker) = untried.next() {
                attempts.push(Box::pin(async move {
                    let link = broker.link().await?;
                    let response =
                        request(link.clone()).await.inspect_err(|error| self.note(error, &link))?;
                    self.prefer(broker);
                    Ok::<_, Error>((broker.clone(), response))
                }));
            } else if attempts.is_empty() {
                return Err(last);
            }
            match tokio::time::timeout(DIAL_STAGGER, first_done(&mut attempts)).await {
                Ok(Err(error)) if !is_same_everywhere(&error) => last = error,
                Ok(result) => return result,
                Err(_) => {}
            }
        }
    }

    /// A live connection to a shard's owner, with room for one more stream of this kind. It is on the shard's core if
    /// `owner` names that, and on the home core otherwise. Falls back to the entry broker if the owner is unknown, is being
    /// avoided, or does not respond.
    ///
    /// # Errors
    /// As [`Shared::entry`], and [`Error::NoStream`]. With [`Via::Leader`], a refusal while the owner is being dialled.
    pub(crate) async fn link_to(
        self: &Arc<Self>,
        owner: Option<&ShardOwner>,
        what: Use,
        via: Via,
    ) -> Result<(Arc<Link>, StreamPermit), Error> {
        self.link_by(owner, what, via, Path::Core).await
    }

    /// Like [`Shared::link_to`], by any path.
    pub(crate) async fn link_by(
        self: &Arc<Self>,
        owner: Option<&ShardOwner>,
        what: Use,
        via: Via,
        path: Path,
    ) -> Result<(Arc<Link>, StreamPermit), Error> {
        if self.closed.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        let core = owner.and_then(|owner| owner.core);
        let Some(address) = owner.and_then(ShardOwner::dialable) else {
            let (broker, _) = self.entry_broker().await?;
            return broker.link_on(core, what, path).await;
        };
        if let Some(broker) = self.broker_at(&address).await {
            let wait = match via {
                _ if !self.monitor.is_running() || broker.refuses.load(Ordering::Acquire) => Duration::MAX,
                // An earlier request has already timed out waiting for this broker.
                Via::AnyBroker if broker.dialling.load(Ordering::Acquire) => Duration::ZERO,
                _ => LEADER_DIAL_WAIT,
            };
            let connected = tokio::time::timeout(wait, broker.link_on(core, what, path)).await;
            if let Ok(outcome) = &connected {
                broker.refuses.store(outcome.as_ref().is_err_and(is_refusal), Ordering::Release);
            }
            match connected {
                Ok(Ok(reserved)) => return Ok(reserved),
                Ok(Err(error)) if is_refusal(&error) => return Err(error),
                Ok(Err(_)) => self.avoid(&broker),
                Err(_) => {
                    self.keep_dialling(broker, core, what, path);
                    if via == Via::Leader {
                        return Err(Error::Refused(self.unreachable_leader(&address)));
                    }
                }
            }
        }
        let (broker, _) = self.entry_broker().await?;
        broker.link_on(None, what, path).await
    }

    /// The error for a shard's leader that this client has no connection to. It names the limit, if the leader is full.
    pub(crate) fn unreachable_leader(&self, address: &HostPort) -> Refusal {
        let limit = self
            .lock()
            .known
            .iter()
            .find(|known| known.broker.address() == address)
            .and_then(|known| known.broker.limit());
        let unreachable = unreachable_leader(address);
        match limit {
            Some(limit) => Refusal { message: format!("the shard's leader is full: {limit}"), ..unreachable },
            None => unreachable,
        }
    }

    /// The error for a request that stopped waiting for [`Shared::link_to`].
    pub(crate) fn connect_timed_out(&self, owner: Option<&ShardOwner>) -> Error {
        let in_use = || self.candidates().first().map(|broker| broker.address().to_string());
        let broker = owner.and_then(|owner| owner.addr.clone()).or_else(in_use).unwrap_or_default();
        Error::Unreachable { broker, message: "no connection before the request's deadline".to_owned() }
    }

    /// Gives a slow broker the whole connect deadline, while requests keep their own deadlines.
    fn keep_dialling(self: &Arc<Self>, broker: Arc<Broker>, core: Option<CoreId>, what: Use, path: Path) {
        if broker.dialling.swap(true, Ordering::AcqRel) {
            return;
        }
        let client = Arc::downgrade(self);
        tokio::spawn(async move {
            let connected = broker.link_on(core, what, path).await;
            broker.refuses.store(connected.as_ref().is_err_and(is_refusal), Ordering::Release);
            broker.dialling.store(false, Ordering::Release);
            let Some(shared) = client.upgrade() else { return };
            match connected {
                Ok(_) if shared.closed.load(Ordering::Acquire) => {
                    broker.live_links().iter().for_each(|link| _ = link.close())
                }
                Err(Error::Unreachable { .. }) => shared.avoid(&broker),
                _ => {}
            }
        });
    }

    /// If the broker reported that it is draining, prefers the others for a while.
    pub(crate) fn note(&self, error: &Error, link: &Link) {
        if !error.is_code(&ErrorCode::Draining) {
            return;
        }
        let remote = link.remote();
        let found = self.lock().known.iter().map(|k| k.broker.clone()).find(|b| b.remote() == Some(remote));
        if let Some(broker) = found {
            self.avoid(&broker);
        }
    }

    pub(crate) fn live_links(&self) -> Vec<Arc<Link>> {
        let brokers: Vec<_> = self.lock().known.iter().map(|known| known.broker.clone()).collect();
        brokers.iter().flat_map(|broker| broker.live_links()).collect()
    }

    /// Brokers in the order to try: the one in use, the others, then the avoided ones.
    fn candidates(&self) -> Vec<Arc<Broker>> {
        let now = Instant::now();
        let brokers = self.lock();
        let count = brokers.known.len();
        let rotated = (0..count).map(|step| (brokers.current + step) % count);
        let mut order: Vec<(bool, usize)> = rotated
            .map(|index| (brokers.known[index].avoid_until.is_some_and(|until| until > now), index))
            .collect();
        order.sort_by_key(|(avoided, _)| *avoided);
        order.into_iter().map(|(_, index)| brokers.known[index].broker.clone()).collect()
    }

    /// Makes `broker` the one in use.
    fn prefer(&self, broker: &Arc<Broker>) {
        let mut brokers = self.lock();
        brokers.current =
            brokers.known.iter().position(|known| Arc::ptr_eq(&known.broker, broker)).unwrap_or(0);
    }

    /// The broker at `address`, even if it is already known by another name. `None` while it is avoided.
    async fn broker_at(&self, address: &HostPort) -> Option<Arc<Broker>> {
        if let Some(known) = self.find(|broker| broker.address() == address) {
            return known;
        }
        let resolved = address.resolve(self.identity.deadlines.connect).await.ok()?;
        let same = |broker: &Broker| broker.remote().is_some_and(|remote| resolved.contains(&remote));
        if let Some(known) = self.find(same) {
            return known;
        }
        // Learned by name: the certificate must be for that name.
        let server_name = self.server_name.clone().filter(|_| address.dns_name().is_none());
        let broker = Arc::new(Broker::new(address.clone(), server_name, self.identity.clone()));
        let known = &mut self.lock().known;
        // Another task may have added it while the name was being resolved.
        if let Some(added) = known.iter().find(|known| known.broker.address() == address) {
            return Some(added.broker.clone());
        }
        known.push(Known { broker: broker.clone(), avoid_until: None });
        Some(broker)
    }

    /// `None`: not known. `Some(None)`: known and avoided.
    fn find(&self, matches: impl Fn(&Broker) -> bool) -> Option<Option<Arc<Broker>>> {
        let now = Instant::now();
        let brokers = self.lock();
        let known = brokers.known.iter().find(|known| matches(&known.broker))?;
        Some(known.avoid_until.is_none_or(|until| until <= now).then(|| known.broker.clone()))
    }

    /// A newly appointed leader must be running. If `address` is another name for it, every broker is retried.
    pub(crate) fn stop_avoiding(&self, address: &HostPort) {
        let known = &mut self.lock().known;
        let named = known.iter().any(|known| known.broker.address() == address);
        for known in known.iter_mut().filter(|known| !named || known.broker.address() == address) {
            known.avoid_until = None;
        }
    }

    fn avoid(&self, broker: &Arc<Broker>) {
        self.set_avoided(broker, Some(Instant::now() + OWNER_PAUSE));
    }

    fn set_avoided(&self, broker: &Arc<Broker>, until: Option<Instant>) {
        for known in &mut self.lock().known {
            if Arc::ptr_eq(&known.broker, broker) {
                known.avoid_until = until;
            }
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Brokers> {
        self.brokers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Appends `handle`, and removes dropped handles before the list grows.
fn push_weak<T>(handles: &mut Vec<Weak<T>>, handle: &Arc<T>) {
    if handles.len() == handles.capacity() {
        handles.retain(|handle| handle.strong_count() > 0);
        handles.reserve(handles.len());
    }
    handles.push(Arc::downgrade(handle));
}

/// Whether another broker would return this error too.
fn is_same_everywhere(error: &Error) -> bool {
    matches!(error, Error::Auth(_)) || error.is_code(&ErrorCode::NotFound) || !error.is_worth_another_read()
}

/// Waits for any of `futures` to complete, and removes it.
async fn first_done<F: Future>(futures: &mut Vec<Pin<Box<F>>>) -> F::Output {
    poll_fn(|cx| {
        for index in 0..futures.len() {
            if let Poll::Ready(output) = futures[index].as_mut().poll(cx) {
                futures.remove(index);
                return Poll::Ready(output);
            }
        }
        Poll::Pending
    })
    .await
}

/// Replaces the token after two thirds of its lifetime and presents the new one on every live connection, which extends
/// the subscriptions and publishes running there.
async fn keep_identity_fresh(shared: Weak<Shared>) {
    loop {
        let Some(client) = shared.upgrade().filter(|client| !client.closed.load(Ordering::Acquire)) else {
            return;
        };
        let due = client.identity.tokens.time_to_renewal();
        drop(client);
        tokio::time::sleep(due.unwrap_or(RENEWAL_PAUSE_UNKNOWN).max(RENEWAL_PAUSE)).await;
        let Some(client) = shared.upgrade() else { return };
        let Some(still_due) = client.identity.tokens.time_to_renewal() else { continue };
        if !still_due.is_zero() {
            continue;
        }
        // After a failure, `Tokens` sets the pause before the next attempt.
        if client.identity.tokens.current().await.is_ok() {
            // Concurrently, so that a dead broker does not delay the others.
            let renewals = client.live_links().into_iter().map(|link| async move { link.renew().await });
            renewals.collect::<tokio::task::JoinSet<_>>().join_all().await;
        }
    }
}

/// Whether a connection failed although the broker may be reachable, so that another broker would not help.
fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Auth(_) | Error::Token { .. } | Error::NoStream { .. } | Error::NotServed { .. })
}
