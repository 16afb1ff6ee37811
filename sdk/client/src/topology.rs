//! Lookups of brokers, a stream's shards and their owners. Scope: per client.
//! Owns: these requests and the request for a producer id, and interpreting their responses.
//! Invariants: a list of owners that does not name every shard once, in order, is ignored.
//! Not here: connecting to an owner (`client`).

use std::borrow::Cow;
use std::sync::Arc;

use felix_wire::client::{
    CacheShards as CacheShardsRequest, Message, ProducerInit, ShardKind, ShardOwners as OwnersRequest,
    StreamShards as ShardsRequest,
};
use felix_wire::compression::Codec;
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::features::Features;
use felix_wire::id::{CoreId, ProducerId, RequestId};
use felix_wire::routing::KeyMapping;
use felix_wire::routing::{Growth, GrowthState};

use tokio::time::Instant;

use crate::address::HostPort;
use crate::backoff::{Backoff, jitter_seed};
use crate::client::{Client, Shared};
use crate::connection::{Link, decode, unexpected};
use crate::error::{Error, Refusal};
use crate::name::StreamName;

/// The only request of its stream.
const FIRST_REQUEST: RequestId = RequestId(1);

/// A stream's shard layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamShards {
    /// The shard count, or 0 if the stream does not exist.
    pub shards: u32,
    /// How keys map to shards.
    pub mapping: KeyMapping,
}

/// The broker that serves one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardOwner {
    /// The shard.
    pub shard: u32,
    /// The owner's node id; `None` on a single broker.
    pub node_id: Option<String>,
    /// Where clients reach the owner.
    pub addr: Option<String>,
    /// The owner's core, if the broker reported it.
    pub core: Option<CoreId>,
    /// Ownership epoch.
    pub generation: u64,
    /// Why the shard is unavailable, if it is.
    pub unavailable: Option<String>,
}

/// A broker of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerInfo {
    /// Its node id.
    pub node_id: String,
    /// Its client listener, `host:port`.
    pub addr: String,
}

/// Everything needed to send a record or a request to its shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) shards: StreamShards,
    /// One per shard in order, or empty.
    pub(crate) owners: Vec<ShardOwner>,
    /// Whether the stream is durable, if the broker reported it.
    pub(crate) durable: Option<bool>,
    /// Each time that the stream gained shards.
    pub(crate) growth: Arc<[Growth]>,
    /// The stream's codec, if this client has it.
    pub(crate) compression: Option<Codec>,
    /// The stream's codec, if this client was built without it.
    pub(crate) missing_codec: Option<Codec>,
    /// The broker has reported that no Kafka client can publish, so a key's records are on the shards that it selects.
    pub(crate) keys_select_shards: bool,
}

impl Route {
    fn new(shards: StreamShards) -> Route {
        Route {
            shards,
            owners: Vec::new(),
            durable: None,
            growth: Arc::default(),
            compression: None,
            missing_codec: None,
            keys_select_shards: false,
        }
    }

    /// Whether the stream has gained shards since it had `shards`.
    pub(crate) fn has_grown_from(&self, shards: u32) -> bool {
        self.growth.iter().any(|growth| growth.from == shards)
    }

    /// Whether it shows a later step of adding shards than `other`.
    pub(crate) fn is_ahead_of(&self, other: &Route) -> bool {
        let is_done = |route: &Route| route.growth.last().map(|growth| growth.state == GrowthState::Done);
        self.has_grown_from(other.shards.shards)
            || self.shards == other.shards && (is_done(self), is_done(other)) == (Some(true), Some(false))
    }

    pub(crate) fn owner(&self, shard: u32) -> Option<&ShardOwner> {
        self.owners.get(usize::try_from(shard).ok()?)
    }
}

impl Client {
    /// Lists the cluster's brokers. The list is empty for a single broker.
    ///
    /// # Errors
    /// Any connection or request error.
    pub async fn topology(&self) -> Result<Vec<BrokerInfo>, Error> {
        let fetch = |link: Arc<Link>| async move { fetch_brokers(&link).await };
        self.shared.query(fetch).await
    }

    /// Returns a stream's shard count and key mapping. The count is 0 if the stream does not exist.
    ///
    /// # Errors
    /// Any connection or request error.
    pub async fn stream_shards(&self, stream: impl Into<StreamName>) -> Result<StreamShards, Error> {
        let name = &self.shared.resolve(stream.into())?;
        let fetch = |link: Arc<Link>| async move { fetch_shards(&link, self.tenant(), name).await };
        self.shared.query(fetch).await.map(|route| route.shards)
    }

    /// Returns the owner of each shard, in shard order, or an empty list for an unknown stream.
    ///
    /// ```no_run
    /// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for owner in client.shard_owners("orders").await? {
    ///     println!("shard {} is on {:?}", owner.shard, owner.node_id);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Any connection or request error.
    pub async fn shard_owners(&self, stream: impl Into<StreamName>) -> Result<Vec<ShardOwner>, Error> {
        let name = &self.shared.resolve(stream.into())?;
        let fetch = |link: Arc<Link>| async move {
            fetch_owners(&link, self.tenant(), name, ShardKind::Stream).await
        };
        self.shared.query(fetch).await
    }
}

impl Client {
    /// Whether the broker in use knows a stream or cache now.
    ///
    /// # Errors Any connection or request error.
    #[doc(hidden)]
    pub async fn knows(&self, name: StreamName, kind: ShardKind) -> Result<bool, Error> {
        Ok(self.known_owners(name, kind).await?.is_some())
    }

    /// The owners of a stream or cache that the broker knows.
    #[doc(hidden)]
    pub async fn known_owners(
        &self,
        name: StreamName,
        kind: ShardKind,
    ) -> Result<Option<Vec<ShardOwner>>, Error> {
        let name = &self.shared.resolve(name)?;
        let fetch = |link: Arc<Link>| async move { fetch_route(&link, self.tenant(), name, kind).await };
        match self.shared.query(fetch).await {
            Ok(route) => Ok((route.shards.shards > 0).then_some(route.owners)),
            Err(error) if error.is_code(&ErrorCode::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The shards and owners of `name` according to `link`'s broker.
pub(crate) async fn fetch_route(
    link: &Link,
    tenant: &str,
    name: &StreamName,
    kind: ShardKind,
) -> Result<Route, Error> {
    let route = match kind {
        ShardKind::Stream => fetch_shards(link, tenant, name).await?,
        ShardKind::Cache => Route::new(fetch_cache_shards(link, tenant, name).await?),
    };
    if route.shards.shards == 0 {
        return Ok(route);
    }
    let mut owners = fetch_owners(link, tenant, name, kind).await?;
    // The stream may have gained shards between the two requests.
    owners.truncate(route.shards.shards as usize);
    let complete = owners.len() == route.shards.shards as usize;
    if !complete || owners.iter().zip(0..).any(|(owner, shard)| owner.shard != shard) {
        owners.clear();
    }
    Ok(Route { owners, ..route })
}

/// A new producer's id.
pub(crate) async fn fetch_producer(link: &Link) -> Result<ProducerId, Error> {
    let request = ProducerInit { request_id: FIRST_REQUEST };
    let frame = link.request("producer_init", &Message::ProducerInit(request)).await?;
    match decode(&frame)? {
        Message::ProducerInitOk(ok) if ok.request_id == FIRST_REQUEST => Ok(ok.producer_id),
        other => Err(unexpected("producer_init", &other)),
    }
}

pub(crate) async fn fetch_brokers(link: &Link) -> Result<Vec<BrokerInfo>, Error> {
    let frame = link.request("topology", &Message::Topology).await?;
    match decode(&frame)? {
        Message::TopologyView(view) => Ok(view
            .brokers
            .iter()
            .map(|b| BrokerInfo { node_id: b.node_id.to_string(), addr: b.addr.to_string() })
            .collect()),
        other => Err(unexpected("topology", &other)),
    }
}

/// A stream's route without its owners.
async fn fetch_shards(link: &Link, tenant: &str, name: &StreamName) -> Result<Route, Error> {
    let request = ShardsRequest {
        tenant_id: Cow::Borrowed(tenant),
        namespace: Cow::Borrowed(name.namespace()),
        stream: Cow::Borrowed(name.stream()),
        request_id: FIRST_REQUEST,
    };
    let frame = link.request("stream_shards", &Message::StreamShards(request)).await?;
    match decode(&frame)? {
        Message::StreamShardsView(view) if view.request_id == FIRST_REQUEST => {
            let shards = StreamShards { shards: view.shards, mapping: view.routing };
            let (durable, growth, compression) = (view.durable, view.growth.into(), view.compression);
            let missing_codec = view.missing_codec.as_deref().and_then(Codec::from_name);
            let keys_select_shards = !link.granted().features.contains(Features::KAFKA_ENABLED);
            Ok(Route {
                shards,
                owners: Vec::new(),
                durable,
                growth,
                compression,
                missing_codec,
                keys_select_shards,
            })
        }
        other => Err(unexpected("stream_shards", &other)),
    }
}

/// The cache's shards. Caches map keys by modulo.
async fn fetch_cache_shards(link: &Link, tenant: &str, name: &StreamName) -> Result<StreamShards, Error> {
    let request = CacheShardsRequest {
        tenant_id: Cow::Borrowed(tenant),
        namespace: Cow::Borrowed(name.namespace()),
        cache: Cow::Borrowed(name.stream()),
        request_id: FIRST_REQUEST,
    };
    let frame = link.request("cache_shards", &Message::CacheShards(request)).await?;
    match decode(&frame)? {
        Message::CacheShardsView(view) if view.request_id == FIRST_REQUEST => {
            Ok(StreamShards { shards: view.shards, mapping: KeyMapping::Modulo })
        }
        other => Err(unexpected("cache_shards", &other)),
    }
}

pub(crate) async fn fetch_owners(
    link: &Link,
    tenant: &str,
    name: &StreamName,
    kind: ShardKind,
) -> Result<Vec<ShardOwner>, Error> {
    let request = OwnersRequest {
        tenant_id: Cow::Borrowed(tenant),
        namespace: Cow::Borrowed(name.namespace()),
        name: Cow::Borrowed(name.stream()),
        kind,
        request_id: FIRST_REQUEST,
    };
    let frame = link.request("shard_owners", &Message::ShardOwners(request)).await?;
    match decode(&frame)? {
        Message::ShardOwnersView(view) if view.request_id == FIRST_REQUEST => Ok(view
            .owners
            .iter()
            .map(|owner| ShardOwner {
                shard: owner.shard.get(),
                node_id: owner.node_id.as_ref().map(ToString::to_string),
                addr: owner.addr.as_ref().map(ToString::to_string),
                core: owner.core,
                generation: owner.generation.get(),
                unavailable: owner.unavailable.as_ref().map(ToString::to_string),
            })
            .collect()),
        other => Err(unexpected("shard_owners", &other)),
    }
}

/// The route of a stream or cache, retrying for a while if the name is unknown or no broker responds.
pub(crate) async fn known_route(
    shared: &Arc<Shared>,
    name: &StreamName,
    kind: ShardKind,
) -> Result<Route, Error> {
    let started = Instant::now();
    let mut backoff = Backoff::default();
    loop {
        let fetch = |link: Arc<Link>| async move {
            if kind == ShardKind::Stream {
                shared.watch_brokers(1);
            }
            fetch_route(&link, &shared.identity.tenant, name, kind).await
        };
        let (error, patience) = match shared.query(fetch).await {
            Ok(route) if route.shards.shards > 0 => return Ok(route),
            Ok(_) => (Error::Refused(unknown_name(kind).naming(name)), shared.identity.deadlines.not_found),
            Err(Error::Refused(refusal)) if refusal.is_not_found() => {
                (Error::Refused(refusal.naming(name)), shared.identity.deadlines.not_found)
            }
            Err(error @ (Error::Unreachable { .. } | Error::Auth(_))) => return Err(error),
            Err(error) if error.is_worth_another_read() => (error, shared.identity.deadlines.request),
            Err(error) => return Err(error),
        };
        if started.elapsed() >= patience {
            return Err(error);
        }
        shared.identity.retrying("shard lookup", error, started.elapsed());
        tokio::time::sleep(backoff.next_delay(jitter_seed())).await;
    }
}

/// The refusal for a stream or cache with no shards.
pub(crate) fn unknown_name(kind: ShardKind) -> Refusal {
    let message = match kind {
        ShardKind::Stream => "unknown stream",
        ShardKind::Cache => "unknown cache",
    };
    Refusal {
        code: Some(ErrorCode::NotFound),
        retry: RetryClass::RetryAfter,
        message: message.to_owned(),
        reason: None,
        retry_after: None,
    }
}

/// The refusal for a request that was not sent because its shard's leader does not respond.
pub(crate) fn unreachable_leader(address: &HostPort) -> Refusal {
    Refusal {
        code: Some(ErrorCode::ShardUnavailable),
        retry: RetryClass::Retry,
        message: format!(
            "cannot reach the shard's leader at {address} from this client. Check the network path (UDP) to that address, \
             and `felix cluster health` in case the broker is down. Other brokers forward only cache requests and \
             publishes that are not idempotent"
        ),
        reason: Some("owner_unavailable".to_owned()),
        retry_after: None,
    }
}

impl ShardOwner {
    /// Takes the core from `link` if the route had none, so that a move away from that core is noticed.
    pub(crate) fn reached_by(&self, link: &Link) -> ShardOwner {
        ShardOwner { core: self.core.or(link.granted().core), ..self.clone() }
    }

    /// The owner's address, if it has both a node id and a valid address.
    #[doc(hidden)]
    pub fn dialable(&self) -> Option<HostPort> {
        self.node_id.as_ref()?;
        HostPort::parse(self.addr.as_deref()?).ok()
    }
}
