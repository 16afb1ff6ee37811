//! Requests about a stream's records other than plain publishes, and their responses.
//! Scope: functions of a session.
//! Invariants: the permission for a stream is checked before any lookup (`stream.publish` or `stream.read`); a
//! write is never forwarded to another node.
//! Not here: what a request does (`shard::records`), where it goes (`turn::pending`).

use bytes::{Bytes, BytesMut};
use felix_control::Action as Right;
use felix_wire::client::{
    Change, Commit, CommitOk, CursorErrorReason, Form, GroupRecord, GroupRecords, Message, OffsetValue,
    PublishIf, PublishOk, PublishRefused, RefusalReason, ShardInspectInfo, ShardStatsInfo, StateValue,
    StreamRecord, StreamRecords, StreamTrimmed, SubscribeCursorError,
};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::id::{Offset, RequestId};
use felix_wire::limits::{BATCH_RECORDS_MAX, JSON_RECORD_LEN_MAX, RECORD_LEN_MAX};
use felix_wire::routing::key_hash;

use super::cache::ReplyFormat;
use super::keys::listed;
use super::refusal::Refusal;
use super::stream::Stream;
use super::{Cx, metadata, not_leader, queue_request, write_error};
use crate::access::Principal;
use crate::projection::cache::versions::Versions;
use crate::projection::commit::record::{CommitRecord, CommitRefused, StateChange};
use crate::projection::producer::native_sequence;
use crate::projection::record::KEY_BYTES_MAX;
use crate::projection::stream::frame::View;
use crate::route::{Placing, RouteError, place};
use crate::shard::mail::Ids;
use crate::shard::request::{ExclusiveWriter, ReadRecord, Reply, Request, Stats, StreamRequest};

/// The largest encoded commit. In base64, its event and values must fit the frames that deliver them to clients.
const COMMIT_BYTES_MAX: usize = 11 << 20;

/// How to encode the response to a log request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogReplyFormat {
    request_id: RequestId,
    of: RequestKind,
    /// The client reads the reason `sequence_reused`.
    reads_reused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    Commit,
    Publish,
    State,
    Records(View),
    Time,
    Stats,
    Trim,
    /// A page of keys of a cache.
    Keys(Versions),
    Inspect,
}

impl LogReplyFormat {
    /// The response format for `key_list`.
    pub(super) fn keys(request_id: RequestId, versions: Versions) -> LogReplyFormat {
        LogReplyFormat { request_id, of: RequestKind::Keys(versions), reads_reused: false }
    }

    /// The response format for `shard_inspect`.
    pub(super) fn inspect(request_id: RequestId) -> LogReplyFormat {
        LogReplyFormat { request_id, of: RequestKind::Inspect, reads_reused: false }
    }
}

/// A decoded log request.
struct Wanted<'m> {
    right: Right,
    name: (&'m str, &'m str, &'m str),
    by: Placing<'m>,
    request_id: RequestId,
    of: RequestKind,
}

/// Queues or refuses a log request. Returns false for any other message.
pub(super) fn log_request(
    stream: &mut Stream,
    principal: &Principal,
    message: &Message<'_>,
    cx: &mut Cx<'_>,
) -> bool {
    let Some(wanted) = wanted(message, stream) else { return false };
    if stream.can_reply()
        && let Err(refusal) = hand_on(stream, principal, (&wanted, message), cx)
    {
        write_error(stream, &refusal);
    }
    true
}

fn wanted<'m>(message: &'m Message<'_>, stream: &Stream) -> Option<Wanted<'m>> {
    macro_rules! of {
        ($m:ident, $right:ident, $of:ident $(($with:expr))?, $by:expr) => {
            Some(Wanted {
                right: Right::$right,
                name: (&$m.tenant_id, &$m.namespace, &$m.stream),
                by: $by,
                request_id: $m.request_id,
                of: RequestKind::$of $(($with))?,
            })
        };
    }
    let keyed = |shard: Option<_>, key| match shard {
        Some(shard) => Placing::Shard(shard),
        None => Placing::Key { key, declared: None },
    };
    match message {
        Message::Commit(m) => of!(m, StreamPublish, Commit, keyed(m.shard, Some(&m.entity_key[..]))),
        Message::PublishIf(m) => of!(m, StreamPublish, Publish, keyed(m.shard, m.key.as_deref())),
        Message::StateGet(m) => of!(m, StreamRead, State, keyed(m.shard, Some(&m.entity_key[..]))),
        Message::StreamRead(m) => {
            let publishers = stream.features.contains(Features::GROUP_PUBLISHER)
                || stream.dialect.flags.contains(Flags::EVENT_PUBLISHER);
            let view = metadata::view(stream.features, publishers);
            of!(m, StreamRead, Records(view), Placing::Shard(m.shard))
        }
        Message::OffsetForTime(m) => of!(m, StreamRead, Time, Placing::Shard(m.shard)),
        Message::ShardStats(m) => of!(m, StreamRead, Stats, Placing::Shard(m.shard)),
        Message::StreamTrim(m) => of!(m, StreamManage, Trim, Placing::Shard(m.shard)),
        _ => None,
    }
}

fn hand_on(
    stream: &mut Stream,
    principal: &Principal,
    (wanted, message): (&Wanted<'_>, &Message<'_>),
    cx: &mut Cx<'_>,
) -> Result<(), Refusal> {
    let Wanted { right, name, by, request_id, of } = *wanted;
    let granted = match of {
        RequestKind::Time | RequestKind::Stats => principal.measures(name),
        _ => principal.stream(right, name, ()),
    };
    let granted = granted.map_err(Refusal::forbidden)?;
    let route = cx.routes.stream(name, cx.scratch).ok_or_else(|| Refusal::no_stream(cx.routes))?;
    if !route.is_durable() && !matches!(of, RequestKind::Stats | RequestKind::Trim) {
        return Err(Refusal::invalid("this request needs a durable stream"));
    }
    // A declared width applies to every publish that is routed by key. A commit declares its own.
    let declared = stream.declared.as_ref().filter(|d| *d.namespace == *name.1 && *d.stream == *name.2);
    let declared = match message {
        Message::PublishIf(_) => declared.map(|declared| declared.width),
        Message::Commit(m) => m.routed_shards.map(|shards| (shards, route.mapping)),
        _ => None,
    };
    let by = if let Placing::Key { key, .. } = by { Placing::Key { key, declared } } else { by };
    let placed = match place(route, by) {
        Ok(placed) => placed,
        Err(RouteError::OtherNode { node, addr, generation })
            if stream.features.contains(Features::REDIRECT) =>
        {
            not_leader(node, addr, generation).encode_frame(stream.responses());
            return Ok(());
        }
        Err(error) => return Err(Refusal::from_route(&error)),
    };
    if let Message::Commit(Commit { id: Some(id), .. }) = message {
        metadata::check_id(id)?;
    }
    if let Message::PublishIf(m) = message
        && m.payloads.encoded_len() > stream.reader.max_payload()
    {
        return Err(Refusal::limit("the batch exceeds the frame limit when uncompressed"));
    }
    let mut request = understood(message, stream.features, placed.routed_by)?;
    let written = match (&mut request, message) {
        (StreamRequest::Commit { record, .. }, _) => Some(record.len()),
        (StreamRequest::PublishIf { records, writer, .. }, Message::PublishIf(m)) => {
            if let Some(key) = &m.key
                && metadata::stores_routing_key(stream.features, false, &cx.routes.cluster)
            {
                *records = metadata::with_key(records, key)?;
            }
            let sent_bytes = records.payload_bytes();
            if metadata::admit(records, &principal.subject, route, stream.features, cx)? != Ids::None {
                let why = "a conditional publish cannot have ids; its offset already rules out a repeat";
                writer.as_mut().ok_or(Refusal::invalid(why))?.has_ids = true;
            }
            Some(sent_bytes)
        }
        _ => None,
    };
    let shard_request = Request::Stream(Box::new(request));
    if let Some(bytes) = written {
        stream.paused = cx.tenants.quotas.charge(&principal.tenant, bytes);
    }
    let reads_reused = stream.features.contains(Features::SEQUENCE_REUSED);
    let format = ReplyFormat::Log(LogReplyFormat { request_id, of, reads_reused });
    queue_request(stream, granted.map(|()| placed), shard_request, format, cx);
    Ok(())
}

fn understood(message: &Message<'_>, features: Features, routed_by: u32) -> Result<StreamRequest, Refusal> {
    Ok(match message {
        Message::Commit(m) => commit(m, routed_by)?,
        Message::PublishIf(m) => publish_if(m, routed_by)?,
        Message::StateGet(m) if m.key.len() > KEY_BYTES_MAX => return Err(Refusal::key_too_long()),
        Message::StateGet(m) => StreamRequest::State { key: Bytes::copy_from_slice(m.key.as_bytes()) },
        Message::StreamRead(m) => StreamRequest::Read {
            from: m.from,
            end: m.end,
            records_max: usize::try_from(m.max_records).unwrap_or(usize::MAX),
            bytes_max: usize::try_from(m.max_bytes).unwrap_or(usize::MAX),
            record_bytes_max: match features.contains(Features::LARGE_READS) {
                true => RECORD_LEN_MAX,
                false => JSON_RECORD_LEN_MAX,
            },
        },
        // Record timestamps are in whole milliseconds.
        Message::OffsetForTime(m) => StreamRequest::TimeOf { at_ms: m.at_micros.div_ceil(1_000) },
        Message::ShardStats(m) => {
            StreamRequest::Stats { from: m.from, end: m.end, records_max: m.max_records.unwrap_or(u64::MAX) }
        }
        Message::StreamTrim(m) => StreamRequest::Trim { before: m.before, state: m.state },
        _ => return Err(Refusal::invalid("not a request about a log")),
    })
}

fn commit(m: &Commit<'_>, routed_by: u32) -> Result<StreamRequest, Refusal> {
    let number = match (m.producer_id, m.sequence) {
        (Some(producer), Some(sequence)) => Some((producer, native_sequence(sequence))),
        (None, None) => None,
        _ => return Err(Refusal::invalid("producer_id and sequence must be sent together")),
    };
    let changes = m.changes.iter().map(change).collect();
    let record = CommitRecord { event: &m.event, changes, id: m.id.as_deref() }.encode(COMMIT_BYTES_MAX);
    let record = record.map_err(|why| match why {
        CommitRefused::KeyTooLong => Refusal::key_too_long(),
        CommitRefused::TooLarge { .. } => Refusal::limit("a commit must be at most 11 MiB"),
    })?;
    let entity_hash = (m.shard.is_none() && m.id.is_some()).then(|| key_hash(&m.entity_key));
    Ok(StreamRequest::Commit { record, expected: m.expected_offset, number, routed_by, entity_hash })
}

fn change<'c>(change: &'c Change<'_>) -> StateChange<'c> {
    match change {
        Change::Put { key, value } => StateChange::Put { key: key.as_bytes(), value },
        Change::Delete { key } => StateChange::Delete { key: key.as_bytes() },
    }
}

fn publish_if(m: &PublishIf<'_>, routed_by: u32) -> Result<StreamRequest, Refusal> {
    if m.payloads.is_empty() && m.writer.is_none() {
        return Err(Refusal::invalid("the batch is empty"));
    }
    if m.payloads.count() > BATCH_RECORDS_MAX {
        return Err(Refusal::limit("too many records in a batch"));
    }
    let writer = m.writer.map(|id| ExclusiveWriter { id, has_ids: false });
    Ok(StreamRequest::PublishIf {
        records: m.payloads.clone(),
        expected: m.expected_offset,
        routed_by,
        writer,
    })
}

/// Writes a refusal, as `publish_refused` if it concerns a producer's sequence number.
pub(super) fn write_log_refusal(format: LogReplyFormat, refusal: &Refusal, codes: bool, out: &mut BytesMut) {
    match refusal.sequence_reason(format.reads_reused) {
        Some(reason) => {
            write_refused(format.request_id, reason.clone(), refusal.message.as_ref(), out);
        }
        None => {
            refusal.to_message(codes).encode_frame(out);
        }
    }
}

fn write_refused(request_id: RequestId, reason: RefusalReason<'_>, message: &str, out: &mut BytesMut) {
    let refused = PublishRefused { request_id, reason, message: message.into() };
    Message::PublishRefused(refused).encode_frame(out);
}

/// Writes the response to `stream_read`.
fn write_page(
    records: &[ReadRecord],
    next_offset: Offset,
    view: View,
    request_id: RequestId,
    out: &mut BytesMut,
) {
    let annotated = view == View::Entries && records.iter().any(|record| record.entry.is_some());
    let record = |record: &ReadRecord| StreamRecord {
        offset: record.offset,
        payload: metadata::page_payload(&record.payload, record.entry.as_ref(), annotated),
        publisher: metadata::page_publisher(record.entry.as_ref(), view),
        timestamp_micros: record.timestamp_ms.saturating_mul(1_000),
    };
    let records: Vec<_> = records.iter().map(record).collect();
    let message = match &records[..] {
        // As base64 it would not fit a frame; see `Features::LARGE_READS`.
        [large] if large.payload.len() > JSON_RECORD_LEN_MAX => {
            let record = GroupRecord {
                offset: large.offset,
                payload: large.payload.clone(),
                attempts: 0,
                skipped_before: None,
                publisher: None,
                timestamp_micros: Some(large.timestamp_micros),
            };
            Message::GroupRecords(GroupRecords { records: vec![record], annotated, request_id })
        }
        _ => Message::StreamRecords(StreamRecords { records, annotated, next_offset, request_id }),
    };
    // A page of `stream_records` without metadata has no binary form, so it is written as JSON.
    message.encode_frame_as(Form::Binary, out);
}

fn stats_info(stats: Stats, request_id: RequestId) -> Message<'static> {
    let Stats {
        start,
        tail,
        bytes,
        disk_bytes,
        remote_bytes,
        upload_lag_bytes,
        remaining,
        records,
        next,
        ..
    } = stats;
    Message::ShardStatsInfo(ShardStatsInfo {
        start,
        tail,
        bytes,
        uncompressed_bytes: stats.uncompressed_bytes,
        disk_bytes,
        remote_bytes,
        upload_lag_bytes,
        remaining_records: Some(remaining),
        records,
        next_offset: next,
        request_id,
    })
}

/// Writes the response to a log request. Returns false if `reply` belongs to another kind of request.
pub(super) fn write_log_response(format: LogReplyFormat, reply: &Reply, out: &mut BytesMut) -> bool {
    let request_id = format.request_id;
    let message = match (format.of, reply) {
        (RequestKind::Commit, Reply::Placed(offset)) => {
            Message::CommitOk(CommitOk { request_id, offset: *offset, duplicate: false, shard: None })
        }
        (RequestKind::Commit, &Reply::PlacedBefore(offset)) => {
            Message::CommitOk(CommitOk { request_id, offset, duplicate: true, shard: None })
        }
        (RequestKind::Commit, Reply::PlacedEarlier(earlier)) => Message::CommitOk(CommitOk {
            request_id,
            offset: earlier.offset,
            duplicate: true,
            shard: Some(earlier.shard),
        }),
        (RequestKind::Publish, Reply::Placed(offset)) => {
            Message::PublishOk(PublishOk { request_id, offset: Some(*offset) })
        }
        (RequestKind::Commit | RequestKind::Publish, Reply::OffsetMismatch { tail }) => {
            let reason = RefusalReason::OffsetMismatch { tail: *tail };
            write_refused(
                request_id,
                reason,
                "the shard's next offset does not match the expected offset",
                out,
            );
            return true;
        }
        (RequestKind::State, Reply::State { value, version, as_of }) => Message::StateValue(StateValue {
            value: value.clone(),
            version: version.map(|version| version.0),
            as_of: as_of.map(|as_of| as_of.0),
            request_id,
        }),
        (RequestKind::Records(view), Reply::Records { records, next }) => {
            write_page(records, *next, view, request_id, out);
            return true;
        }
        (RequestKind::Records(_), Reply::Cursor { too_old, requested, available }) => {
            let reason = if *too_old { CursorErrorReason::TooOld } else { CursorErrorReason::InFuture };
            let (requested, available) = (*requested, *available);
            Message::SubscribeCursorError(SubscribeCursorError { reason, requested, available })
        }
        (RequestKind::Time, Reply::TimeOf(offset)) => {
            Message::OffsetValue(OffsetValue { offset: *offset, request_id })
        }
        (RequestKind::Stats, Reply::Stats(stats)) => stats_info(**stats, request_id),
        (RequestKind::Trim, &Reply::Trimmed(start)) => {
            Message::StreamTrimmed(StreamTrimmed { start, request_id })
        }
        (RequestKind::Keys(versions), Reply::Keys(page)) => listed(page, versions, request_id),
        (RequestKind::Inspect, Reply::Inspected(view)) => {
            Message::ShardInspectInfo(Box::new(ShardInspectInfo { view: (**view).clone(), request_id }))
        }
        _ => return false,
    };
    message.encode_frame(out);
    true
}
