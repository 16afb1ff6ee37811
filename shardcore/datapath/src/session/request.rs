//! All other JSON requests. Scope: functions of a session.
//! Invariants: an unsupported request gets a coded refusal, and the stream continues.

use std::borrow::Cow;
use std::sync::Arc;

use felix_control::Action as Right;
use felix_runtime::quic::StreamId;
use felix_wire::client::filter::Filter;
use felix_wire::client::topology::WATCH_LEADERS;
use felix_wire::client::{
    AckRequest, Message, ProducerInitOk, Records, StartPosition, Subscribe, Unsupported,
};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::id::ShardIndex;

use super::cache::{cache_request, cache_shards};
use super::group::{extension_request, group_request};
use super::inspect::{shard_inspect, subscriptions_list};
use super::keys::key_list;
use super::lease::lease_request;
use super::log::log_request;
use super::publish::Incoming;
use super::refusal::Refusal;
use super::stream::Stream;
use super::topology::{shard_owners, stream_shards, topology};
use super::watch::watch_request;
use super::{Action, Cx, Session, SubscribeAction, metadata, not_leader, write_error};
use crate::access::Principal;
use crate::count::counters::Counter;
use crate::projection::stream::frame::View;
use crate::route::{Placing, RouteError, place};
use crate::shard::mail::Start;

impl Session {
    pub(super) fn request(
        &mut self,
        id: StreamId,
        identity: usize,
        message: Message<'_>,
        payload: &[u8],
        cx: &mut Cx<'_>,
    ) {
        match message {
            Message::Publish(m) => {
                cx.counters.add(Counter::JsonPublishes, 1);
                let incoming = Incoming {
                    name: (&m.tenant_id, &m.namespace, &m.stream),
                    key: m.key.as_deref().map(Cow::Borrowed),
                    shard: m.shard,
                    records: Records::from_payloads([&m.payload]),
                    ack: None,
                    producer: None,
                };
                self.json_publish(id, identity, incoming, (m.ack, m.request_id), cx);
            }
            Message::PublishBatch(m) => {
                cx.counters.add(Counter::JsonPublishes, 1);
                let incoming = Incoming {
                    name: (&m.tenant_id, &m.namespace, &m.stream),
                    key: m.key.as_deref().map(Cow::Borrowed),
                    shard: m.shard,
                    records: m.payloads.clone(),
                    ack: None,
                    producer: None,
                };
                self.json_publish(id, identity, incoming, (m.ack, m.request_id), cx);
            }
            Message::PublishIdempotent(m) => {
                cx.counters.add(Counter::JsonPublishes, 1);
                let incoming = Incoming {
                    name: (&m.tenant_id, &m.namespace, &m.stream),
                    key: m.key.as_deref().map(Cow::Borrowed),
                    shard: m.shard,
                    records: m.payloads.clone(),
                    ack: None,
                    producer: Some((m.producer_id, m.sequence)),
                };
                let ack = (Some(AckRequest::PerBatch), Some(m.request_id));
                self.json_publish(id, identity, incoming, ack, cx);
            }
            Message::PublishWidth(m) => self.declare_width(id, &m),
            other => {
                let written = self.streams.get(&id).map_or(0, Stream::written);
                self.handle_immediate_request(id, identity, other, payload, cx);
                if let Some(stream) = self.streams.get_mut(&id) {
                    stream.keep_order(written);
                }
            }
        }
    }

    fn handle_immediate_request(
        &mut self,
        id: StreamId,
        identity: usize,
        message: Message<'_>,
        payload: &[u8],
        cx: &mut Cx<'_>,
    ) {
        let expired = self.is_expired(identity);
        let Some(principal) = self.identities.get(identity).map(|i| Arc::clone(&i.principal)) else { return };
        let number = self.connection_of(identity);
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if expired {
            let is_revoked = self.identities[identity].revoked;
            return write_error(
                stream,
                &if is_revoked { Refusal::revoked() } else { Refusal::unauthenticated() },
            );
        }
        let has_polled = &mut self.identities[identity].has_polled;
        match message {
            // The client cannot read a response, so none is built.
            Message::Topology
            | Message::StreamShards(_)
            | Message::ShardOwners(_)
            | Message::CacheShards(_)
            | Message::ShardInspect(_)
            | Message::SubscriptionsList(_)
            | Message::ProducerInit(_)
                if !stream.can_reply() => {}
            Message::ProducerInit(m) => {
                let response =
                    ProducerInitOk { request_id: m.request_id, producer_id: cx.producer_ids.take() };
                Message::ProducerInitOk(response).encode_frame(stream.responses());
            }
            Message::Topology => {
                Message::TopologyView(topology(&cx.routes.cluster, stream.features))
                    .encode_frame(stream.responses());
            }
            Message::StreamShards(m) => stream_shards(stream, &principal, &m, cx),
            Message::CacheShards(m) => cache_shards(stream, &principal, &m, cx),
            Message::ShardOwners(m) => shard_owners(stream, &principal, &m, cx),
            Message::Subscribe(m) => subscribe(stream, (&principal, identity), &m, payload, cx),
            Message::CacheWatch(m) => watch_request(stream, (&principal, identity), &m, cx),
            Message::Auth(_) => write_error(stream, &Refusal::invalid("the stream is already authenticated")),
            Message::Unknown(unknown) => unsupported(stream, &unknown.type_name, None, unknown.request_id),
            Message::Extension(m) if m.name == WATCH_LEADERS => {
                self.leader_watch = Some(id);
                self.announce_leaders();
            }
            Message::Extension(m) if extension_request(stream, (&principal, number), &m, cx) => {}
            Message::Extension(m) => unsupported(stream, "extension", Some(&m.name), m.request_id),
            other if cache_request(stream, &principal, &other, cx) => {}
            other if group_request(stream, (&principal, number), has_polled, &other, cx) => {}
            other if lease_request(stream, &principal, &other, cx) => {}
            Message::ShardInspect(m) => shard_inspect(stream, &principal, &m, cx),
            Message::SubscriptionsList(m) => subscriptions_list(stream, &principal, &m, cx),
            Message::KeyList(m) => key_list(stream, &principal, &m, cx),
            other if log_request(stream, &principal, &other, cx) => {}
            other => write_error(stream, &Refusal::not_served(other.type_name())),
        }
    }
}

fn unsupported(
    stream: &mut Stream,
    request_type: &str,
    extension: Option<&str>,
    request_id: Option<felix_wire::id::RequestId>,
) {
    if !stream.features.contains(Features::UNSUPPORTED) {
        return write_error(stream, &Refusal::invalid("unknown request"));
    }
    let response = Unsupported {
        request_type: request_type.into(),
        extension: extension.map(Cow::Borrowed),
        request_id,
    };
    Message::Unsupported(response).encode_frame(stream.responses());
}

fn subscribe(
    stream: &mut Stream,
    who: (&Principal, usize),
    m: &Subscribe<'_>,
    payload: &[u8],
    cx: &mut Cx<'_>,
) {
    let name = (&*m.tenant_id, &*m.namespace, &*m.stream);
    let (principal, identity) = who;
    // To other clients, `filter` is an unknown member.
    let filter = match stream.features.contains(Features::TIMED_EVENTS).then(|| Filter::of_subscribe(payload))
    {
        Some(Err(why)) => return write_error(stream, &Refusal::invalid(why)),
        Some(Ok(filter)) => filter.map(Arc::new),
        None => None,
    };
    let right = match principal.subscription(name, filter.iter().flat_map(|filter| filter.keys())) {
        Ok(right) => right,
        Err(missing) => return write_error(stream, &Refusal::forbidden(missing)),
    };
    let permitted = right.get().clone();
    let Some(route) = cx.routes.stream(name, cx.scratch).map(Arc::clone) else {
        return write_error(stream, &Refusal::no_stream(cx.routes));
    };
    let placed = place(&route, Placing::Shard(m.shard.unwrap_or(ShardIndex(0))));
    let place = match placed {
        Ok(place) => right.map(|_| place),
        Err(RouteError::OtherNode { node, addr, generation })
            if stream.features.contains(Features::REDIRECT) =>
        {
            not_leader(node, addr, generation).encode_frame(stream.responses());
            return;
        }
        Err(error) => return write_error(stream, &Refusal::from_route(&error)),
    };
    let start = match m.start.unwrap_or(StartPosition::Latest) {
        StartPosition::Latest => Start::Latest,
        StartPosition::Earliest => Start::Earliest,
        StartPosition::Offset(offset) => Start::At(offset),
    };
    let (offsets, skips, view) = event_form(stream, route.is_durable());
    if view != View::Timed {
        // This client's frames cannot leave records out.
        if let Err(missing) = principal.stream(Right::StreamRead, name, ()) {
            return write_error(stream, &Refusal::forbidden(missing));
        }
        if filter.is_some() {
            return write_error(stream, &Refusal::invalid("a filter needs offsets and record metadata"));
        }
    }
    stream.awaiting += 1;
    let slot = stream.replies.open();
    cx.actions.push(Action::Subscribe(Box::new(SubscribeAction {
        stream: stream.id,
        slot,
        place,
        start,
        offsets,
        skips,
        view,
        filter,
        permitted,
        features: stream.features,
        queue_frames: m.queue_capacity,
        identity,
        reads_moved: stream.features.contains(Features::SHARD_MOVED),
        reads_deleted: stream.features.contains(Features::STREAM_DELETED),
        follows_growth: stream.features.contains(Features::SHARD_GROWTH),
        reads_lagged: stream.features.contains(Features::SUBSCRIPTION_LAGGED),
        reads_codes: stream.features.contains(Features::ERROR_CODES),
    })));
}

/// Whether a subscription's events have offsets, whether they report unused offsets, and their view.
fn event_form(stream: &Stream, is_durable: bool) -> (bool, bool, View) {
    let flags = stream.dialect.flags;
    let offsets = match is_durable {
        true => flags.contains(Flags::EVENT_OFFSETS),
        // In-memory offsets go only to clients that negotiated them, and so know their weaker guarantees.
        false => stream.features.contains(Features::POSITIONS),
    };
    let skips = flags.contains(Flags::EVENT_SKIPPED);
    let view = match metadata::view(stream.features, flags.contains(Flags::EVENT_PUBLISHER)) {
        View::Entries if offsets && skips && stream.features.contains(Features::TIMED_EVENTS) => View::Timed,
        view => view,
    };
    (offsets, skips, view)
}
