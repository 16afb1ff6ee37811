//! Replies about brokers, shard counts and leaders. Scope: functions of a session.
//! Invariants: a lone broker gives no address for its shards, so its clients keep using the one that they dialled.

use std::borrow::Cow;
use std::sync::Arc;

use felix_runtime::quic::StreamId;
use felix_wire::client::topology::watch_leaders;
use felix_wire::client::{
    Broker, Message, ShardKind, ShardOwner, ShardOwners, ShardOwnersView, StreamShards, StreamShardsView,
    TopologyView,
};
use felix_wire::features::Features;
use felix_wire::id::{Generation, ShardIndex};
use felix_wire::routing::KeyMapping;

use super::refusal::Refusal;
use super::stream::{OUT_BYTES_MAX, Stream};
use super::{Cx, Session, write_error};
use crate::access::Principal;
use crate::admin_messages::{Owner, Routes};
use crate::cluster::Cluster;
use crate::growth::RouteGrowth;
use crate::id::ShardId;

impl Session {
    /// Queues a `watch_leaders` notice if the client requested them, and returns the stream to flush.
    pub(crate) fn announce_leaders(&mut self) -> Option<StreamId> {
        let stream = self.streams.get_mut(&self.leader_watch?)?;
        // Notices are all alike, so a client with unread ones misses nothing.
        if stream.can_reply() && stream.unread_counted < OUT_BYTES_MAX / 2 {
            watch_leaders().encode_frame(stream.responses());
        }
        Some(stream.id)
    }
}

/// Whether clients should look their shards up again. Creating or deleting a stream does not count.
pub(crate) fn leaders_changed(old: &Routes, new: &Routes) -> bool {
    let placed = |owner: &Owner| !matches!(owner, Owner::Nobody { reason: "not_assigned" | "not_ready" });
    let differs = |(old, new)| old != new && placed(old);
    old.cluster.brokers != new.cluster.brokers
        || new.iter().any(|route| {
            let Some(before) = old.route(route.uid) else { return false };
            old.cluster.compression(route.uid) != new.cluster.compression(route.uid)
                || !Arc::ptr_eq(before, route)
                    && (before.growth != route.growth
                        || before.routed_owners().iter().zip(&route.owners).any(differs))
        })
}

/// Whether a reply names this broker. To Felix's own SDK, a broker without a name is a lone one.
fn is_named(cluster: &Cluster, client: Features) -> bool {
    cluster.brokers.len() > 1 || !client.contains(Features::POSITIONS)
}

/// Lists the live brokers.
pub(super) fn topology(cluster: &Cluster, client: Features) -> TopologyView<'_> {
    let live = cluster.brokers.iter().filter(|(_, broker)| broker.live && is_named(cluster, client));
    let brokers = live.filter_map(|(node, broker)| {
        Some(Broker { node_id: node.as_str().into(), addr: broker.client_addr.as_deref()?.into() })
    });
    TopologyView { brokers: brokers.collect() }
}

pub(super) fn stream_shards(
    stream: &mut Stream,
    principal: &Principal,
    m: &StreamShards<'_>,
    cx: &mut Cx<'_>,
) {
    let name = (&*m.tenant_id, &*m.namespace, &*m.stream);
    if let Err(missing) = principal.sees_stream(name, ()) {
        return write_error(stream, &Refusal::forbidden(missing));
    }
    if !cx.routes.is_known() {
        return write_error(stream, &Refusal::no_stream(cx.routes));
    }
    let route = cx.routes.stream(name, cx.scratch);
    let private = stream.features.contains(Features::POSITIONS);
    let growth =
        route.and_then(|r| r.growth.as_ref()).filter(|_| stream.features.contains(Features::SHARD_GROWTH));
    let compression = route.and_then(|r| cx.routes.cluster.compression(r.uid));
    let is_offered = compression.is_some_and(|codec| stream.features.contains(codec.feature()));
    let view = StreamShardsView {
        compression: compression.filter(|_| is_offered),
        missing_codec: compression.filter(|_| private && !is_offered).map(|codec| codec.name().to_owned()),
        growth: growth.map(RouteGrowth::visible_steps).unwrap_or_default(),
        shards: route.map_or(0, |r| r.routed_shards()),
        request_id: m.request_id,
        routing: route.map_or(KeyMapping::Modulo, |r| r.mapping),
        durable: private.then(|| route.is_some_and(|r| r.is_durable())),
    };
    Message::StreamShardsView(view).encode_frame(stream.responses());
}

pub(super) fn shard_owners(stream: &mut Stream, principal: &Principal, m: &ShardOwners<'_>, cx: &mut Cx<'_>) {
    let name = (&*m.tenant_id, &*m.namespace, &*m.name);
    let caches = m.kind == ShardKind::Cache;
    let seen = if caches { principal.sees_cache(name, ()) } else { principal.sees_stream(name, ()) };
    if let Err(missing) = seen {
        return write_error(stream, &Refusal::forbidden(missing));
    }
    if !cx.routes.is_known() {
        return write_error(stream, &Refusal::no_stream(cx.routes));
    }
    let hints = stream.features.contains(Features::CORE_HINTS);
    let route = match m.kind {
        ShardKind::Cache => cx.routes.cache(name, cx.scratch),
        ShardKind::Stream => cx.routes.stream(name, cx.scratch),
    };
    let owners = route.map_or_else(Vec::new, |r| {
        let shards = (0..).map(|index| ShardId { stream: r.uid, shard: ShardIndex(index) });
        let entries = r
            .routed_owners()
            .iter()
            .zip(shards)
            .map(|(owner, shard)| owner_entry(shard, owner, &cx.routes.cluster, stream.features));
        entries.map(|entry| ShardOwner { core: entry.core.filter(|_| hints), ..entry }).collect()
    });
    let view = ShardOwnersView { owners, request_id: m.request_id };
    Message::ShardOwnersView(view).encode_frame(stream.responses());
}

fn owner_entry<'r>(
    shard: ShardId,
    owner: &'r Owner,
    cluster: &'r Cluster,
    client: Features,
) -> ShardOwner<'r> {
    let mut entry = ShardOwner {
        shard: shard.shard,
        node_id: None,
        addr: None,
        generation: Generation(0),
        unavailable: None,
        core: None,
    };
    match owner {
        Owner::Here { core, generation } => {
            entry.core = Some(*core);
            if let Some(node) = cluster.node.as_ref().filter(|_| is_named(cluster, client)) {
                let broker = cluster.brokers.get(node).filter(|_| cluster.brokers.len() > 1);
                entry.node_id = Some(node.as_str().into());
                entry.addr = broker.and_then(|broker| broker.client_addr.as_deref()).map(Cow::Borrowed);
                entry.generation = *generation;
            }
        }
        Owner::Node { node, addr, generation } => {
            // Without a replica here the core is unknown, and the client queries the owner.
            let replica = cluster.replicas.get(&shard);
            entry.core = replica.and_then(|replica| cluster.peer(node, replica)).map(|peer| peer.core);
            entry.node_id = Some(node.as_str().into());
            entry.addr = addr.as_deref().map(Cow::Borrowed);
            entry.generation = *generation;
        }
        Owner::Nobody { reason } => entry.unavailable = Some(Cow::Borrowed(*reason)),
        Owner::NoLog { .. } => entry.unavailable = Some(Cow::Borrowed("storage")),
    }
    entry
}
