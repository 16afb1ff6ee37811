//! Cache and counter requests, and their responses. Scope: functions of a session.
//! Invariants: the permission for a key is checked before any lookup; every queued request has a slot in the stream's
//! response order; a cache request never gets the `not_leader` message; only a caller who may read a key gets its value.
//! Not here: the caches (`shard::cache`), where a request goes (`turn::pending`).

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use felix_control::Action as Right;
use felix_wire::client::{
    CacheCondition, CacheConditionResult, CacheOk, CacheShards, CacheShardsView, CacheValue, CounterValue,
    Form, KeyHeads, KeyRequest, KeyWhat, Message, PublishRefused, WriteTag, encode_cache_ok, encode_value,
};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::{HEADER_LEN, whole_frame};
use felix_wire::id::RequestId;

use super::group::{RecordFields, group_response, write_extension, write_polled};
use super::lease::lease_response;
use super::log::{LogReplyFormat, write_log_refusal, write_log_response};
use super::metadata::check_id;
use super::refusal::Refusal;
use super::stream::{CacheMemo, Stream};
use super::{Cx, is_full, queue_request, write_error};
use crate::access::{Granted, Principal};
use crate::admin_messages::{StreamName, StreamRoute};
use crate::cluster::Cluster;
use crate::count::counters::Counter;
use crate::projection::cache::Condition;
use crate::projection::cache::versions::Versions;
use crate::projection::dedup::Fingerprint;
use crate::projection::producer::native_sequence;
use crate::projection::record::KEY_BYTES_MAX;
use crate::route::{ELSEWHERE, Place, Placing, place_or_forward};
use crate::shard::cache::{KeyReply, Seen};
use crate::shard::mail::Served;
use crate::shard::request::{OnceBy, Reply, Request};

/// Frames with larger payloads are not taken in place.
const IN_PLACE_BYTES_MAX: usize = 32 << 10;

/// How to encode the response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyFormat {
    /// Echoes the request's names if the response format includes them.
    Value {
        names: Option<Arc<(StreamName, Box<str>)>>,
        request_id: Option<RequestId>,
        /// The client reads versions.
        version: bool,
        versions: Versions,
        /// The client may not read the key, so an empty value stands for the one that it deleted.
        withheld: bool,
    },
    Ok {
        request_id: RequestId,
    },
    Condition {
        request_id: RequestId,
        versions: Versions,
    },
    /// `reads_reused`: the client understands the refusal reason `sequence_reused`.
    Sum {
        request_id: RequestId,
        reads_reused: bool,
    },
    Polled {
        request_id: RequestId,
        fields: RecordFields,
    },
    GroupStatus {
        request_id: RequestId,
        incarnation: felix_wire::id::Incarnation,
    },
    /// The response to any other group request.
    Group {
        request_id: RequestId,
    },
    /// The response to a group membership request.
    Lease {
        request_id: RequestId,
    },
    Log(LogReplyFormat),
}

impl ReplyFormat {
    /// Whether the request is a long poll.
    pub(crate) fn is_poll(&self) -> bool {
        matches!(self, ReplyFormat::Polled { .. } | ReplyFormat::Lease { .. })
    }
}

/// The response features that the client supports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wording {
    /// Errors include their codes.
    pub codes: bool,
    pub form: Form,
}

/// Queues or refuses a cache or counter request. Any other message is returned to the caller.
pub(super) fn cache_request(
    stream: &mut Stream,
    principal: &Arc<Principal>,
    message: &Message<'_>,
    cx: &mut Cx<'_>,
) -> bool {
    let Some((request, value)) = KeyRequest::of(message) else { return false };
    let id = if let Message::CounterAdd(add) = message { add.id.as_deref() } else { None };
    if stream.can_reply()
        && let Err(refusal) = authorize(stream, principal, &request, value, id, cx)
    {
        write_error(stream, &refusal);
    }
    true
}

/// Takes the binary requests for the memoized cache from the start of `piece`, and returns how many there were.
pub(super) fn take_in_place(
    stream: &mut Stream,
    principal: &Arc<Principal>,
    piece: &mut Bytes,
    cx: &mut Cx<'_>,
) -> u64 {
    let able = stream.can_reply() && stream.reader.knows(Flags::BINARY_MESSAGE);
    let Some(mut memo) = stream.cache_memo.take_if(|memo| able && memo.holds(principal, cx.routes.version))
    else {
        return 0;
    };
    stream.replies.form = Form::Binary;
    let (max, mut taken) = (stream.reader.max_payload().min(IN_PLACE_BYTES_MAX), 0);
    while !is_full(stream, cx.limits)
        && let Some((flags, mut payload)) = whole_frame(piece, max)
        && Flags(flags) == Flags::BINARY_MESSAGE
    {
        let frame_len = HEADER_LEN + payload.len();
        stream.tag = WriteTag::take(&mut payload);
        let request = match memo.heads.read(payload) {
            Some(request) => request,
            None => match KeyRequest::read(payload) {
                Some(Ok(request)) if memo.is_named(&request) => {
                    memo.heads.learn(payload);
                    request
                }
                _ => break,
            },
        };
        let Some(granted) = memo.granted(&request) else { break };
        if submit(stream, principal, &request, (None, None), granted.map(|()| &*memo.route), cx).is_err() {
            break;
        }
        piece.advance(frame_len);
        taken += 1;
    }
    stream.cache_memo = Some(memo);
    taken
}

fn authorize(
    stream: &mut Stream,
    principal: &Arc<Principal>,
    request: &KeyRequest<'_>,
    value: Option<&Bytes>,
    id: Option<&[u8]>,
    cx: &mut Cx<'_>,
) -> Result<(), Refusal> {
    let name = (request.tenant, request.namespace, request.cache);
    let right = if request.what.is_read() { Right::CacheRead } else { Right::CacheWrite };
    let key = request.key.as_bytes();
    let granted = principal.cache_key(right, name, key, ()).map_err(Refusal::forbidden)?;
    // No request that is taken in place is so large.
    if key.len() > KEY_BYTES_MAX {
        return Err(Refusal::key_too_long());
    }
    let route = cx.routes.cache(name, cx.scratch).ok_or_else(|| Refusal::no_cache(cx.routes))?;
    id.map_or(Ok(()), check_id)?;
    let is_known = |memo: &CacheMemo| memo.holds(principal, cx.routes.version) && memo.is_named(request);
    if !stream.cache_memo.as_ref().is_some_and(is_known) {
        let every_key = |right| principal.cache_prefix(right, name, b"", ()).ok();
        stream.cache_memo = Some(CacheMemo {
            routes_version: cx.routes.version,
            principal: Arc::clone(principal),
            route: Arc::clone(route),
            reads: every_key(Right::CacheRead),
            writes: every_key(Right::CacheWrite),
            heads: KeyHeads::default(),
        });
    }
    let decoded = value.filter(|_| stream.replies.form == Form::Json);
    submit(stream, principal, request, (decoded, id), granted.map(|()| &**route), cx)
}

/// Writes the reply if the host has one now and no earlier request is pending. Returns false if nothing was done.
#[inline]
fn reply_now(stream: &mut Stream, request: &KeyRequest<'_>, place: &Granted<Place>, cx: &mut Cx<'_>) -> bool {
    let Some(request_id) = request.request_id else { return false };
    if !stream.replies.is_empty() || stream.replies.form != Form::Binary {
        return false;
    }
    match cx.hosts.key_now(place, request, stream.tag, cx.env) {
        // Large values take the queued path, which bounds unread replies.
        Served::Now(KeyReply::Value(Seen { value, version }))
            if value.is_none_or(|value| value.len() <= IN_PLACE_BYTES_MAX) =>
        {
            let version = version.filter(|_| stream.features.contains(Features::CACHE_CONDITIONAL));
            let version = version.map(|at| cx.routes.cluster.versions(place.get().shard.stream).of(at).0);
            encode_value((request_id, version), value.map(|value| &**value), stream.reply_at_once());
        }
        Served::Now(KeyReply::Written) => encode_cache_ok(request_id, stream.reply_at_once()),
        _ => return false,
    }
    cx.counters.add(Counter::Requests, 1);
    true
}

/// Routes a granted request, then replies now or queues it for its shard. `decoded` is a value that has its own buffer.
#[inline]
fn submit(
    stream: &mut Stream,
    principal: &Principal,
    request: &KeyRequest<'_>,
    (decoded, id): (Option<&Bytes>, Option<&[u8]>),
    route: Granted<&StreamRoute>,
    cx: &mut Cx<'_>,
) -> Result<(), Refusal> {
    let key = request.key.as_bytes();
    let by = Placing::Key { key: Some(key), declared: None };
    let place = route
        .try_map(|route| place_or_forward(route, by, &cx.routes.cluster))
        .map_err(|error| Refusal::from_route(&error))?;
    if stream.tag.is_some()
        && (request.what.is_read() || matches!(request.what, KeyWhat::Add { .. } | KeyWhat::CounterDelete))
    {
        return Err(Refusal::invalid("only cache puts and deletes can have a write tag"));
    }
    if place.get().core == ELSEWHERE || !reply_now(stream, request, &place, cx) {
        // A slice of the receive buffer would keep all of it alive.
        let value = decoded.cloned().unwrap_or_else(|| Bytes::copy_from_slice(request.value));
        let (request, format) =
            understood(request, value, route.get(), stream, principal, &cx.routes.cluster)?;
        let id = id.map(|id| OnceBy::Id(Fingerprint::of_add(key, id)));
        let by = stream.tag.map(OnceBy::Tag).or(id);
        queue_request(stream, place, request.once(by), format, cx);
    }
    Ok(())
}

/// Parses a message into the request for the shard and the format of its response.
fn understood(
    request: &KeyRequest<'_>,
    value: Bytes,
    route: &StreamRoute,
    stream: &Stream,
    principal: &Principal,
    cluster: &Cluster,
) -> Result<(Request, ReplyFormat), Refusal> {
    let key = Bytes::copy_from_slice(request.key.as_bytes());
    let names = || {
        (stream.replies.form == Form::Json).then(|| Arc::new((route.name.clone(), Box::from(request.key))))
    };
    let named = || request.request_id.ok_or_else(|| Refusal::invalid("the request id is missing"));
    let (request_id, versions) = (request.request_id, cluster.versions(route.uid));
    let value_format =
        |version, withheld| ReplyFormat::Value { names: names(), request_id, version, versions, withheld };
    Ok(match request.what {
        KeyWhat::Get => (
            Request::CacheGet { key },
            value_format(stream.features.contains(Features::CACHE_CONDITIONAL), false),
        ),
        KeyWhat::Put { ttl_ms } => {
            let condition = Condition::Always;
            (Request::CachePut { key, value, ttl_ms, condition }, ReplyFormat::Ok { request_id: named()? })
        }
        KeyWhat::Delete => {
            let name = (&*route.name.tenant, &*route.name.namespace, &*route.name.stream);
            let withheld = principal.cache_key(Right::CacheRead, name, &key, ()).is_err();
            // The shard would otherwise keep the value for a retry, which may come with other permissions.
            let condition = if withheld { Condition::Present } else { Condition::Always };
            (Request::CacheDelete { key, condition }, value_format(false, withheld))
        }
        KeyWhat::PutIf { ttl_ms, condition } => {
            let condition = match condition {
                CacheCondition::Absent => Condition::Absent,
                CacheCondition::Version(version) => versions.condition(version),
            };
            (
                Request::CachePut { key, value, ttl_ms, condition },
                ReplyFormat::Condition { request_id: named()?, versions },
            )
        }
        KeyWhat::DeleteIf { version } => {
            let condition = versions.condition(version);
            (
                Request::CacheDelete { key, condition },
                ReplyFormat::Condition { request_id: named()?, versions },
            )
        }
        KeyWhat::Add { delta, producer_id, sequence } => {
            let number = match (producer_id, sequence) {
                (Some(producer), Some(sequence)) => Some((producer, native_sequence(sequence))),
                (None, None) => None,
                _ => return Err(Refusal::invalid("producer_id and sequence must be sent together")),
            };
            let reads_reused = stream.features.contains(Features::SEQUENCE_REUSED);
            let format = ReplyFormat::Sum { request_id: named()?, reads_reused };
            (Request::CounterAdd { key, delta, number }, format)
        }
        KeyWhat::CounterDelete => {
            (Request::CounterDelete { key }, ReplyFormat::Sum { request_id: named()?, reads_reused: false })
        }
        KeyWhat::CounterGet => {
            (Request::CounterGet { key }, ReplyFormat::Sum { request_id: named()?, reads_reused: false })
        }
    })
}

/// Writes the refusal of a request.
pub(super) fn write_refusal(format: &ReplyFormat, refusal: &Refusal, wording: Wording, out: &mut BytesMut) {
    if let ReplyFormat::Sum { request_id, reads_reused } = format
        && let Some(reason) = refusal.sequence_reason(*reads_reused)
    {
        let (request_id, message) = (*request_id, refusal.message.as_ref().into());
        let refused = PublishRefused { request_id, reason: reason.clone(), message };
        Message::PublishRefused(refused).encode_frame_as(wording.form, out);
        return;
    }
    if let ReplyFormat::Log(format) = format {
        return write_log_refusal(*format, refusal, wording.codes, out);
    }
    refusal.to_message(wording.codes).encode_frame_as(wording.form, out);
}

/// Writes the reply of a request.
pub(crate) fn write_response(format: &ReplyFormat, reply: &Reply, wording: Wording, out: &mut BytesMut) {
    let message = match (format, reply) {
        (_, Reply::Refused(why)) => return write_refusal(format, &Refusal::of_request(why), wording, out),
        (
            ReplyFormat::Value { names, request_id, withheld: true, .. },
            Reply::Value { .. } | Reply::Condition { .. },
        ) => {
            let existed =
                matches!(reply, Reply::Value { value: Some(_), .. } | Reply::Condition { applied: true, .. });
            let value = existed.then(Bytes::new);
            return write_value(names.as_deref(), *request_id, value.as_ref(), None, wording.form, out);
        }
        (
            ReplyFormat::Value { names, request_id, version: reads_version, versions, .. },
            Reply::Value { value, version },
        ) => {
            let version = version.filter(|_| *reads_version).map(|at| versions.of(at).0);
            return write_value(names.as_deref(), *request_id, value.as_ref(), version, wording.form, out);
        }
        (ReplyFormat::Ok { request_id }, Reply::Written) => {
            Message::CacheOk(CacheOk { request_id: *request_id })
        }
        (ReplyFormat::Condition { request_id, versions }, Reply::Condition { applied, version }) => {
            let (applied, version) = (*applied, version.map(|at| versions.of(at).0));
            Message::CacheConditionResult(CacheConditionResult { applied, version, request_id: *request_id })
        }
        (ReplyFormat::Sum { request_id, .. }, Reply::Sum(value)) => {
            Message::CounterValue(CounterValue { value: *value, request_id: *request_id, duplicate: false })
        }
        (&ReplyFormat::Sum { request_id, .. }, &Reply::AddedBefore(sum)) => {
            Message::CounterValue(CounterValue { value: Some(sum), duplicate: true, request_id })
        }
        (ReplyFormat::Polled { request_id, fields }, Reply::Polled(records)) => {
            return write_polled(records, (*request_id, *fields), wording.form, out);
        }
        (ReplyFormat::GroupStatus { request_id, incarnation }, reply)
            if write_extension(*request_id, *incarnation, reply, out) =>
        {
            return;
        }
        (ReplyFormat::Log(format), reply) if write_log_response(*format, reply, out) => return,
        (ReplyFormat::Lease { request_id }, Reply::Leases(_) | Reply::Members(_)) => {
            let Some(message) = lease_response(reply, *request_id) else { return };
            message
        }
        (ReplyFormat::Group { request_id }, reply) if group_response(reply, *request_id).is_some() => {
            let Some(message) = group_response(reply, *request_id) else { return };
            message
        }
        (_, _) => {
            tracing::error!("a shard's reply does not fit its request");
            Refusal::internal().to_message(wording.codes).encode_frame_as(wording.form, out);
            return;
        }
    };
    message.encode_frame_as(wording.form, out);
}

#[inline]
fn write_value(
    names: Option<&(StreamName, Box<str>)>,
    request_id: Option<RequestId>,
    value: Option<&Bytes>,
    version: Option<u64>,
    form: Form,
    out: &mut BytesMut,
) {
    if let (None, Some(request_id), Form::Binary) = (names, request_id, form) {
        return encode_value((request_id, version), value.map(|value| &**value), out);
    }
    let names = names.map_or([""; 4], |(name, key)| [&*name.tenant, &*name.namespace, &*name.stream, &**key]);
    let [tenant_id, namespace, cache, key] = names.map(Cow::Borrowed);
    let value = CacheValue { tenant_id, namespace, cache, key, value: value.cloned(), request_id, version };
    Message::CacheValue(value).encode_frame_as(form, out);
}

/// The shard count of a cache, or 0 if the cache does not exist.
pub(super) fn cache_shards(stream: &mut Stream, principal: &Principal, m: &CacheShards<'_>, cx: &mut Cx<'_>) {
    let name = (&*m.tenant_id, &*m.namespace, &*m.cache);
    if let Err(missing) = principal.sees_cache(name, ()) {
        return write_error(stream, &Refusal::forbidden(missing));
    }
    if !cx.routes.is_known() {
        return write_error(stream, &Refusal::no_cache(cx.routes));
    }
    let shards = cx.routes.cache(name, cx.scratch).map_or(0, |route| route.shards());
    Message::CacheShardsView(CacheShardsView { shards, request_id: m.request_id })
        .encode_frame(stream.responses());
}
