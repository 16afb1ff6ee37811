//! Authorizes and routes decoded publishes.
//! Scope: functions of a session. Invariants: an acked publish gets exactly one reply, and an unacked publish none; a
//! publish that is refused here was not written.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use felix_control::{Action as Right, STREAM_NAME_BYTES_MAX};
use felix_runtime::Tick;
use felix_runtime::quic::{Dir, StreamId};
use felix_wire::client::{
    AckRequest, BinaryPublish, Form, PublishAgain, PublishDecodeError, PublishWidth, RECORD_PREFIX_LEN,
    RecordRun, Records, encode_names,
};
use felix_wire::error_code::RetryClass;
use felix_wire::features::Features;
use felix_wire::frame::{HEADER_LEN, whole_frame};
use felix_wire::id::{ProducerId, RequestId, Sequence, ShardIndex};
use felix_wire::limits::BATCH_RECORDS_MAX;
use smallvec::SmallVec;

use super::acks::{AckForm, AckSlot, Outcome};
use super::refusal::Refusal;
use super::stream::{Declared, Memo, Stream};
use super::{Action, Cx, Identity, Part, Publish, PublishRun, Session, is_full, metadata, write_error};
use crate::access::{Granted, Principal};
use crate::budgets::quota::Quotas;
use crate::count::counters::Counter;
use crate::count::tenants::{TenantCount, TenantSlot};
use crate::route::{ELSEWHERE, Place, Placing, RouteError, place_or_forward};
use crate::shard::mail::Ids;

/// Twice as long as the Python client avoids an owner that refused a publish.
const OWNER_REVISIT_MAX: Duration = Duration::from_secs(60);
/// Frames with larger payloads are not copied out of the piece they arrived in.
const IN_PLACE_BYTES_MAX: usize = 2 << 10;
/// Nor are frames whose records grow beyond this when their key is stored.
const KEYED_IN_PLACE_BYTES_MAX: usize = 2 * IN_PLACE_BYTES_MAX;

/// A publish in either encoding.
pub(super) struct Incoming<'a> {
    pub name: (&'a str, &'a str, &'a str),
    pub key: Option<Cow<'a, [u8]>>,
    pub shard: Option<ShardIndex>,
    pub records: Records,
    pub ack: Option<(RequestId, AckForm)>,
    /// An idempotent producer and this batch's sequence number.
    pub producer: Option<(ProducerId, Sequence)>,
}

impl Session {
    pub(super) fn binary_publish(
        &mut self,
        id: StreamId,
        identity: usize,
        decoded: Result<BinaryPublish<'_>, PublishDecodeError>,
        cx: &mut Cx<'_>,
    ) {
        if let Some(stream) = self.streams.get_mut(&id) {
            (stream.publishes, stream.is_light) = (true, false);
        }
        let decoded = match decoded {
            Ok(decoded) => decoded,
            Err(error) => return self.broken_publish(id, error, cx),
        };
        let BinaryPublish { tenant, namespace, stream, key, acked, producer, records } = decoded;
        let incoming = Incoming {
            name: (tenant, namespace, stream),
            key: key.map(Cow::Borrowed),
            shard: None,
            records,
            ack: acked.map(|(request_id, _)| (request_id, AckForm::Binary)),
            producer,
        };
        self.publish(id, identity, incoming, cx);
    }

    /// The common part of `publish` and `publish_batch`.
    pub(super) fn json_publish(
        &mut self,
        id: StreamId,
        identity: usize,
        mut incoming: Incoming<'_>,
        (ack, request_id): (Option<AckRequest>, Option<RequestId>),
        cx: &mut Cx<'_>,
    ) {
        let wants = matches!(ack, Some(AckRequest::PerMessage | AckRequest::PerBatch));
        if let Some(stream) = self.streams.get_mut(&id) {
            if wants && request_id.is_none() {
                return write_error(stream, &Refusal::invalid("an acked publish needs a request_id"));
            }
            stream.publishes = true;
        }
        incoming.ack = request_id.filter(|_| wants).map(|r| (r, AckForm::Json));
        self.publish(id, identity, incoming, cx);
    }

    /// Hands a publish to the core, or refuses it with nothing written.
    pub(super) fn publish(
        &mut self,
        id: StreamId,
        identity: usize,
        mut incoming: Incoming<'_>,
        cx: &mut Cx<'_>,
    ) {
        let mut sent_bytes = incoming.records.payload_bytes();
        let decided = self.decide(id, identity, &mut incoming, &mut sent_bytes, cx);
        let tenant = self.tenant_slot(identity);
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Incoming { records, producer, ack, .. } = incoming;
        let ack = receive(stream, ack, records.count(), sent_bytes, cx);
        match decided {
            Ok((place, ids)) => {
                stream.begin_publish(records.encoded_len());
                stream.paused =
                    cx.tenants.quotas.charge(&self.identities[identity].principal.tenant, sent_bytes);
                cx.actions.push(Action::Publish(Publish {
                    stream: id,
                    tenant,
                    place,
                    records,
                    producer,
                    ids,
                    ack,
                }));
            }
            Err(refusal) => {
                cx.counters.add(Counter::PublishesRefused, 1);
                cx.tenants.add(tenant, TenantCount::Refused, 1);
                match ack {
                    Some(slot) => stream.acks.settle(slot, Outcome::Refused(Box::new(refusal))),
                    None => cx.counters.add(Counter::PublishesDropped, 1),
                }
            }
        }
    }

    /// Lets paused streams continue if their tenant is out of debt, and returns them.
    pub(crate) fn unpause(&mut self, quotas: &mut Quotas) -> Vec<StreamId> {
        let mut resumed = Vec::new();
        for stream in self.streams.values_mut().filter(|stream| stream.paused) {
            stream.paused =
                stream.identity.is_some_and(|at| quotas.is_in_debt(&self.identities[at].principal.tenant));
            quotas.paused |= stream.paused;
            resumed.extend((!stream.paused).then_some(stream.id));
        }
        resumed
    }

    /// Records the shard count by which the client routes keyed batches. There is no reply.
    pub(super) fn declare_width(&mut self, id: StreamId, width: &PublishWidth<'_>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.publishes = true;
        // No stream has a longer name, so there is nothing to check or remember.
        if width.namespace.len().max(width.stream.len()) > STREAM_NAME_BYTES_MAX {
            stream.declared = None;
            return;
        }
        stream.declared = Some(Declared {
            namespace: width.namespace.as_ref().into(),
            stream: width.stream.as_ref().into(),
            width: (width.shards, width.routing),
        });
    }

    /// `sent_bytes` grows by the keys that are stored, which count towards quotas.
    fn decide(
        &mut self,
        id: StreamId,
        identity: usize,
        incoming: &mut Incoming<'_>,
        sent_bytes: &mut usize,
        cx: &mut Cx<'_>,
    ) -> Result<(Granted<Place>, Ids), Refusal> {
        let Some((identity, stream)) = self.identities.get(identity).zip(self.streams.get_mut(&id)) else {
            return Err(Refusal::unauthenticated());
        };
        if identity.expired {
            return Err(expired(stream, incoming, &mut self.no_identity_since, cx));
        }
        check_count(incoming.records.count())?;
        publish_route(&mut stream.memo, &identity.principal, incoming.name, cx)?;
        let Some(memo) = &stream.memo else { return Err(Refusal::unauthenticated()) };
        if let Some(key) = &incoming.key
            && metadata::stores_routing_key(stream.features, incoming.producer.is_some(), &cx.routes.cluster)
        {
            incoming.records = metadata::with_key(&incoming.records, key)?;
            *sent_bytes = incoming.records.payload_bytes();
        }
        let ids = metadata::admit(
            &mut incoming.records,
            &identity.principal.subject,
            memo.granted.get(),
            stream.features,
            cx,
        )?;
        place_publish(stream, memo, incoming.shard, incoming.key.as_deref(), cx)
            .map(|place| (place, ids))
            .map_err(|error| route_refusal(&error, incoming.producer.is_some()))
    }
}

/// Refuses a publish that cannot be routed. An idempotent producer gets the owner's address.
pub(super) fn route_refusal(error: &RouteError<'_>, is_idempotent: bool) -> Refusal {
    if is_idempotent { Refusal::of_idempotent(error) } else { Refusal::from_route(error) }
}

/// Refuses a publish whose token has expired.
///
/// The Python client renews its token only with the broker that it was given, and never with shard owners. If an owner's
/// refusal is retryable, it sends the record through that first broker instead. It later returns on the same connection,
/// and would fail a publish if that had closed, so the time for closing is put off.
#[cold]
fn expired(
    stream: &Stream,
    incoming: &Incoming<'_>,
    no_identity_since: &mut Option<Tick>,
    cx: &Cx<'_>,
) -> Refusal {
    let renews_everywhere = stream.features.contains(Features::CORE_HINTS);
    if renews_everywhere || incoming.producer.is_some() || cx.routes.cluster.brokers.len() < 2 {
        return Refusal::unauthenticated();
    }
    *no_identity_since = no_identity_since.map(|_| cx.now + OWNER_REVISIT_MAX);
    Refusal { retry: RetryClass::Retry, ..Refusal::unauthenticated() }
}

pub(super) fn check_count(records: u32) -> Result<(), Refusal> {
    match records {
        0 => Err(Refusal::invalid("the batch is empty")),
        1..=BATCH_RECORDS_MAX => Ok(()),
        _ => Err(Refusal::limit("too many records in a batch")),
    }
}

/// The shard of a publish to the memoized stream.
fn place_publish<'m>(
    stream: &Stream,
    memo: &'m Memo,
    shard: Option<ShardIndex>,
    key: Option<&[u8]>,
    cx: &Cx<'_>,
) -> Result<Granted<Place>, RouteError<'m>> {
    let by = match (shard, key, memo.unkeyed) {
        (None, None, Some(place)) => return Ok(place),
        (Some(index), ..) => Placing::Shard(index),
        (None, ..) => Placing::Key { key, declared: stream.declared_width(memo) },
    };
    memo.granted.try_map(|route| place_or_forward(route, by, &cx.routes.cluster))
}

/// Counts a publish and reserves the place of its ack.
fn receive(
    stream: &mut Stream,
    ack: Option<(RequestId, AckForm)>,
    records: u32,
    payload_bytes: usize,
    cx: &Cx<'_>,
) -> Option<AckSlot> {
    cx.counters.add(Counter::PublishRequests, 1);
    cx.counters.add(Counter::PublishRecords, u64::from(records));
    cx.counters.add(Counter::PublishBytes, payload_bytes as u64);
    let (request_id, form) = ack.filter(|_| stream.id.dir() == Dir::Bi)?;
    Some(stream.acks.open(request_id, form))
}

/// Takes the publishes to the memoized stream from the start of `piece`, and returns how many there were.
pub(super) fn take_in_place(
    stream: &mut Stream,
    identity: &Identity,
    piece: &mut Bytes,
    cx: &mut Cx<'_>,
) -> u64 {
    if cx.routes.cluster.record_publishers {
        return 0;
    }
    let takes_values = |memo: &mut Memo| {
        memo.holds(&identity.principal, cx.routes.version)
            && !cx.routes.cluster.is_compacted(memo.granted.get().uid)
    };
    let Some(memo) = stream.memo.take_if(takes_values) else {
        return 0;
    };
    let (tenant, max) = (identity.tenant, stream.reader.max_payload().min(IN_PLACE_BYTES_MAX));
    let logged_from = memo.granted.get().is_durable().then_some(&*piece);
    let stores_keys = metadata::stores_routing_key(stream.features, false, &cx.routes.cluster);
    let (parts, keys) = (SmallVec::new(), SmallVec::new());
    let mut run = Run { stream: stream.id, tenant, logged_from, place: None, parts, keys };
    let (mut rest, mut taken): (&[u8], u64) = (piece, 0);
    while !is_full(stream, cx.limits)
        && let Some((flags, payload)) = whole_frame(rest, max)
        && let Some(publish) = PublishAgain::decode(flags, payload, &memo.names)
        && let Ok(records) = RecordRun::read(publish.count, publish.run)
        && check_count(publish.count).is_ok()
        && let Ok(place) = place_publish(stream, &memo, None, publish.key, cx)
    {
        let key = publish.key.filter(|_| stores_keys);
        let run_len = key.map_or(records.encoded_len(), |key| records.keyed_len(key));
        if run_len > KEYED_IN_PLACE_BYTES_MAX {
            break;
        }
        let payload_bytes = run_len - RECORD_PREFIX_LEN * publish.count as usize;
        let ack = publish.request_id.map(|request_id| (request_id, AckForm::Binary));
        let ack = receive(stream, ack, publish.count, payload_bytes, cx);
        stream.begin_publish(run_len);
        stream.paused = cx.tenants.quotas.charge(&identity.principal.tenant, payload_bytes);
        if run.place.is_some_and(|last| last.get() != place.get() || run.keys.is_empty() != key.is_none()) {
            run.hand_on(cx.actions);
        }
        run.place = Some(place);
        if let Some(key) = key {
            run.keys.push(key);
        }
        run.parts.push((records, ack));
        rest = &rest[HEADER_LEN + payload.len()..];
        taken += 1;
    }
    run.hand_on(cx.actions);
    drop(run);
    piece.advance(piece.len() - rest.len());
    stream.memo = Some(memo);
    if taken > 0 {
        stream.publishes = true;
        stream.replies.form = Form::Json;
    }
    taken
}

/// Consecutive publishes to one shard, which are stored or forwarded as one batch.
struct Run<'p> {
    stream: StreamId,
    tenant: TenantSlot,
    /// The receive buffer, if the stream is durable.
    logged_from: Option<&'p Bytes>,
    place: Option<Granted<Place>>,
    parts: SmallVec<[(RecordRun<'p>, Option<AckSlot>); 24]>,
    /// The key to store with each part. It is empty if the parts stay bare values.
    keys: SmallVec<[&'p [u8]; 24]>,
}

impl Run<'_> {
    /// Queues the publishes as one action and empties the run.
    fn hand_on(&mut self, actions: &mut Vec<Action>) {
        let (stream, tenant) = (self.stream, self.tenant);
        let Some(place) = self.place.take() else { return };
        let records = match (&self.parts[..], self.logged_from) {
            (parts, _) if !self.keys.is_empty() => Records::joined_with_keys(
                parts.iter().map(|(records, _)| *records).zip(self.keys.iter().copied()),
            ),
            // A log copies what it takes, so it keeps no receive buffer alive.
            ([(records, _)], Some(piece)) if place.get().core != ELSEWHERE => records.shared(piece),
            (parts, _) => Records::joined(parts.iter().map(|(records, _)| *records)),
        };
        actions.push(match self.parts[..] {
            [(_, ack)] => Action::Publish(Publish {
                stream,
                tenant,
                place,
                records,
                producer: None,
                ids: Ids::None,
                ack,
            }),
            _ => {
                let part = |(records, ack): &(RecordRun<'_>, _)| Part { records: records.count(), ack: *ack };
                let parts = self.parts.iter().map(part).collect();
                Action::PublishRun(PublishRun { stream, tenant, place, records, parts })
            }
        });
        self.parts.clear();
        self.keys.clear();
    }
}

/// Looks up the stream, checks the permission to publish, and stores the route in the memo. A memo that is still valid
/// is left unchanged.
fn publish_route(
    memo: &mut Option<Memo>,
    principal: &Arc<Principal>,
    name: (&str, &str, &str),
    cx: &mut Cx<'_>,
) -> Result<(), Refusal> {
    let version = cx.routes.version;
    let holds = |memo: &Memo| {
        let route = memo.granted.get();
        let same = (&*route.name.tenant, &*route.name.namespace, &*route.name.stream) == name;
        same && memo.holds(principal, version)
    };
    if memo.as_ref().is_some_and(holds) {
        return Ok(());
    }
    let right = principal.stream(Right::StreamPublish, name, ()).map_err(Refusal::forbidden)?;
    let route = cx.routes.stream(name, cx.scratch).ok_or_else(|| Refusal::no_stream(cx.routes))?;
    let granted = right.map(|()| Arc::clone(route));
    // The name of an existing stream always fits a frame.
    let names = encode_names(name).unwrap_or_default();
    let by = Placing::Key { key: None, declared: None };
    let unkeyed = granted.try_map(|route| place_or_forward(route, by, &cx.routes.cluster)).ok();
    *memo = Some(Memo { routes_version: version, principal: Arc::clone(principal), granted, names, unkeyed });
    Ok(())
}
