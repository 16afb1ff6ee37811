//! Where a granted request goes. Sans-io and stateless: everything is in the snapshot.
//! Invariants: a keyed publish is routed by the shard count that it declares. If the stream never had that count, or has
//! another mapping, it is refused before it has any effect.
//! Not here: whether the request is allowed (`access`), what the shard does (`shard`).

use felix_wire::id::{CoreId, Generation, NodeId, ShardIndex};
use felix_wire::routing::{KeyMapping, shard_for};

use crate::admin_messages::{Owner, StreamRoute};
use crate::cluster::Cluster;
use crate::growth::ANY_COUNT;
use crate::id::ShardId;

/// How a publish names its shard.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Placing<'a> {
    /// By key, or shard 0 without one. `declared` is the shard count and mapping that the client routed by, if it sent
    /// them.
    Key { key: Option<&'a [u8]>, declared: Option<(u32, KeyMapping)> },
    /// By number.
    Shard(ShardIndex),
}

/// The core of a [`Place`] on another broker, to which requests are forwarded. No broker has this many cores.
pub(crate) const ELSEWHERE: CoreId = CoreId(u16::MAX);

/// The reason for refusing to forward a request out of its region.
pub(crate) const OTHER_REGION: &str = "region_not_routable";

/// Where a shard is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub shard: ShardId,
    pub core: CoreId,
    pub generation: Generation,
    /// The shard count that chose the shard, or [`ANY_COUNT`]. The shard refuses a write if it is outdated.
    pub routed_by: u32,
}

impl Place {
    /// A shard that was not chosen by key.
    pub fn new(shard: ShardId, core: CoreId, generation: Generation) -> Place {
        Place { shard, core, generation, routed_by: ANY_COUNT }
    }
}

/// Why a request cannot go to a shard of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteError<'r> {
    /// The stream has no such shard.
    NoSuchShard { shards: u32 },
    /// The client routed by a different shard count or mapping.
    StaleWidth,
    /// Another node owns it.
    OtherNode { node: &'r str, addr: Option<&'r str>, generation: Generation },
    /// No broker serves it. `reason` is the protocol's code for why, such as `not_assigned`.
    Unavailable { reason: &'static str },
    /// Its log is unusable, and retrying does not help.
    NoLog { why: &'r str },
}

/// Finds the shard of a publish or subscription, and the core that serves it.
pub(crate) fn place<'r>(route: &'r StreamRoute, by: Placing<'_>) -> Result<Place, RouteError<'r>> {
    locate(route, by, None)
}

/// Like [`place`], for a request that may be forwarded.
pub(crate) fn place_or_forward<'r>(
    route: &'r StreamRoute,
    by: Placing<'_>,
    cluster: &Cluster,
) -> Result<Place, RouteError<'r>> {
    locate(route, by, Some(cluster))
}

/// Like [`place_or_forward`], for a shard that the client computed from a key with this shard count and mapping.
pub(crate) fn place_routed<'r>(
    route: &'r StreamRoute,
    shard: ShardIndex,
    (count, mapping): (u32, KeyMapping),
    cluster: &Cluster,
) -> Result<Place, RouteError<'r>> {
    if !has_width(route, count, mapping) {
        return Err(RouteError::StaleWidth);
    } else if shard.0 >= count {
        return Err(RouteError::NoSuchShard { shards: count });
    }
    Ok(Place { routed_by: count, ..locate(route, Placing::Shard(shard), Some(cluster))? })
}

/// Whether this broker and `owner` both have a peer listener.
pub(crate) fn can_forward(cluster: &Cluster, owner: &NodeId) -> bool {
    let listens = |node| cluster.brokers.get(node).is_some_and(|broker| broker.peer_addr.is_some());
    cluster.node.as_ref().is_some_and(|ours| ours != owner && listens(ours) && listens(owner))
}

/// An earlier shard count passes, because only the old shard knows whether it stored a retry before the stream grew.
#[inline]
fn has_width(route: &StreamRoute, count: u32, mapping: KeyMapping) -> bool {
    let known = count == route.shards() || route.growth.as_ref().is_some_and(|growth| growth.had(count));
    known && mapping == route.mapping
}

fn locate<'r>(
    route: &'r StreamRoute,
    by: Placing<'_>,
    cluster: Option<&Cluster>,
) -> Result<Place, RouteError<'r>> {
    let shards = route.shards();
    let (index, routed_by) = match by {
        Placing::Shard(index) if index.0 < shards => (index, ANY_COUNT),
        Placing::Shard(_) => return Err(RouteError::NoSuchShard { shards }),
        Placing::Key { key: None, .. } => (ShardIndex(0), ANY_COUNT),
        Placing::Key { key, declared } => {
            let (count, mapping) = declared.unwrap_or((route.routed_shards(), route.mapping));
            if !has_width(route, count, mapping) {
                return Err(RouteError::StaleWidth);
            }
            (shard_for(key, count, mapping), count)
        }
    };
    let shard = ShardId { stream: route.uid, shard: index };
    match route.owners.get(index.0 as usize) {
        Some(&Owner::Here { core, generation }) => Ok(Place { shard, core, generation, routed_by }),
        Some(Owner::Node { node, .. })
            if cluster.is_some_and(|cluster| cluster.is_barred(route.uid, node)) =>
        {
            Err(RouteError::Unavailable { reason: OTHER_REGION })
        }
        Some(Owner::Node { node, generation, .. })
            if cluster.is_some_and(|cluster| can_forward(cluster, node)) =>
        {
            Ok(Place { shard, core: ELSEWHERE, generation: *generation, routed_by })
        }
        Some(Owner::Node { node, addr, generation }) => {
            Err(RouteError::OtherNode { node: node.as_str(), addr: addr.as_deref(), generation: *generation })
        }
        Some(Owner::Nobody { reason }) => Err(RouteError::Unavailable { reason }),
        Some(Owner::NoLog { why }) => Err(RouteError::NoLog { why }),
        None => Err(RouteError::NoSuchShard { shards }),
    }
}
