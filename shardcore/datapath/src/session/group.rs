//! Consumer group requests and their responses. Scope: functions of a session.
//! Invariants: the permission for a group is checked before any lookup; a member is identified by its principal and the
//! name it chooses, so no principal can impersonate another's member.
//! Not here: the groups (`shard::group`), where a request goes (`turn::pending`).

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use felix_control::Action as Right;
use felix_wire::client::group::claims::{self, ClaimsRequest};
use felix_wire::client::group::details::{self, Backoff, DetailsRequest};
use felix_wire::client::group::jobs::cut_reason;
use felix_wire::client::group::progress::ProgressRequest;
use felix_wire::client::group::status::{self, Body, StatusRequest, StatusResponse, decode_named};
use felix_wire::client::{
    Extension, Form, GroupDeadLetterList, GroupDeleted, GroupExtended, GroupInfo, GroupListPage, GroupNack,
    GroupOffset, GroupPosition, GroupRecord, GroupRecords, GroupView, Message, PageRecord, StartPosition,
    encode_page,
};
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::features::Features;
use felix_wire::id::{ClaimToken, Incarnation, LeaseId, RequestId, ShardIndex};
use felix_wire::limits::{JSON_RECORD_LEN_MAX, RECORD_LEN_MAX};
use felix_wire::routing::key_hash;

use super::cache::ReplyFormat;
use super::metadata::{delay_too_long, retention_age_ms};
use super::refusal::Refusal;
use super::stream::Stream;
use super::{Cx, metadata, not_leader, queue_request, write_error};
use crate::access::Principal;
use crate::admin_messages::StreamRoute;
use crate::projection::group::{ConnectionId, Fence, GroupPage, Nack, Report, Seek, check_member_name};
use crate::projection::stream::frame::View;
use crate::route::{Placing, RouteError, place};
use crate::shard::request::{GroupRequest, GroupWhat, PolledRecord, Reply, Request, RequestRefused};

/// The target of a group request.
struct Wanted<'m> {
    name: (&'m str, &'m str, &'m str),
    shard: ShardIndex,
    group: &'m str,
    lease: Option<LeaseId>,
    fence: Fence,
    request_id: RequestId,
    right: Right,
}

/// The optional record fields that a poll response includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordFields {
    skipped: bool,
    times: bool,
    view: View,
}

/// Queues or refuses a group request. Returns false for any other message.
pub(super) fn group_request(
    stream: &mut Stream,
    (principal, connection): (&Arc<Principal>, ConnectionId),
    has_polled: &mut bool,
    message: &Message<'_>,
    cx: &mut Cx<'_>,
) -> bool {
    let Some(mut wanted) = wanted(message) else { return false };
    if !stream.can_reply() {
        return true;
    }
    // Only the SDK has that feature, and only it sends tokens.
    if !stream.features.contains(Features::CORE_HINTS) && wanted.fence.token.is_none() {
        let principal = ClaimToken(key_hash(principal.subject.as_bytes()));
        match message {
            Message::GroupPoll(_) => (wanted.fence.token, *has_polled) = (Some(principal), true),
            Message::GroupAck(_) | Message::GroupNack(_) => {
                wanted.fence = wanted.fence.sent_by(principal, has_polled.then_some(connection));
            }
            _ => {}
        }
    }
    let what = match understood(message, (principal, connection), stream.replies.form, cx) {
        Ok(what) => what,
        Err(refusal) => {
            write_error(stream, &refusal);
            return true;
        }
    };
    hand_on(stream, principal, &wanted, what, cx);
    true
}

/// Handles the group extensions. Returns false for any other extension.
pub(super) fn extension_request(
    stream: &mut Stream,
    (principal, connection): (&Arc<Principal>, ConnectionId),
    message: &Extension<'_>,
    cx: &mut Cx<'_>,
) -> bool {
    if ![status::NAME, details::NAME, claims::NAME].contains(&&*message.name) {
        return false;
    }
    match read_extension(message, principal, connection) {
        _ if !stream.can_reply() => {}
        Ok(ExtensionRequest { request_id, target: m, what }) => {
            let (name, group) = ((&*m.tenant_id, &*m.namespace, &*m.stream), &*m.group);
            let is_added = |route: &StreamRoute| {
                route.growth.iter().flat_map(|growth| growth.steps.first()).any(|step| m.shard.0 >= step.from)
            };
            let manages = match what {
                GroupWhat::Report(_) => false,
                GroupWhat::Export { .. } | GroupWhat::Import(_) => true,
                GroupWhat::Configure { if_unset, .. }
                    if !(if_unset
                        && cx.routes.stream(name, cx.scratch).is_some_and(|route| is_added(route))) =>
                {
                    true
                }
                _ => principal.group(Right::GroupManage, name, group, ()).is_ok(),
            };
            let right = if manages { Right::GroupManage } else { Right::GroupConsume };
            let wanted = Wanted {
                name,
                shard: m.shard,
                group,
                lease: None,
                fence: Fence::default(),
                request_id,
                right,
            };
            hand_on(stream, principal, &wanted, what, cx);
        }
        Err(refusal) => write_error(stream, &refusal),
    }
    true
}

struct ExtensionRequest {
    request_id: RequestId,
    target: StatusRequest,
    what: GroupWhat,
}

fn read_extension(
    message: &Extension<'_>,
    principal: &Principal,
    connection: ConnectionId,
) -> Result<ExtensionRequest, Refusal> {
    if let Some((request_id, ClaimsRequest { target, consumer, report })) =
        decode_named(claims::NAME, message)
    {
        if report.claims.len() > claims::CLAIMS_MAX {
            return Err(Refusal::limit("a request can list at most 16,384 claims"));
        }
        let member = consumer.map(|name| member(principal, &name)).transpose()?;
        let what = GroupWhat::Report(Box::new(Report {
            report,
            connection,
            member,
            read_only: false,
            retention_ms: None,
        }));
        return Ok(ExtensionRequest { request_id, target, what });
    }
    if let Some((request_id, DetailsRequest { target, set, inherit, progress, jobs })) =
        decode_named(details::NAME, message)
    {
        let what = match (set, progress, jobs) {
            (None, None, None) => GroupWhat::Details { connection },
            (Some(options), None, None) => GroupWhat::Configure { options, if_unset: inherit },
            (None, Some(ProgressRequest::Export { from }), None) => GroupWhat::Export { from },
            (None, Some(ProgressRequest::Import(progress)), None) => GroupWhat::Import(Box::new(progress)),
            (None, None, Some(request)) => GroupWhat::Jobs(request),
            _ => return Err(Refusal::invalid("a request can have only one of `set`, `progress` and `jobs`")),
        };
        return Ok(ExtensionRequest { request_id, target, what });
    }
    let malformed =
        || Refusal { message: format!("malformed {} request", message.name).into(), ..Refusal::invalid("") };
    let (request_id, target) = status::decode(message).ok_or_else(malformed)?;
    Ok(ExtensionRequest { request_id, target, what: GroupWhat::Status })
}

fn wanted<'m>(message: &'m Message<'_>) -> Option<Wanted<'m>> {
    macro_rules! of {
        ($m:ident, $right:ident) => {
            of!($m, $right, None)
        };
        ($m:ident, $right:ident, $lease:expr) => {
            Some(Wanted {
                name: (&$m.tenant_id, &$m.namespace, &$m.stream),
                shard: $m.shard,
                group: &$m.group,
                lease: $lease,
                fence: fence(message),
                request_id: $m.request_id,
                right: Right::$right,
            })
        };
    }
    match message {
        Message::GroupPoll(m) => of!(m, GroupConsume, m.lease),
        Message::GroupAck(m)
        | Message::GroupDeadLetter(m)
        | Message::GroupDiscard(m)
        | Message::GroupRedrive(m) => of!(m, GroupConsume, m.lease),
        Message::GroupNack(m) => of!(m, GroupConsume, m.lease),
        Message::GroupExtend(m) => of!(m, GroupConsume, m.lease),
        Message::GroupDeadLetters(m) => of!(m, GroupConsume),
        Message::GroupSeek(m) => of!(m, GroupManage),
        Message::GroupDescribe(m) | Message::GroupDelete(m) => of!(m, GroupManage),
        Message::GroupList(m) => Some(Wanted {
            name: (&m.tenant_id, &m.namespace, &m.stream),
            shard: m.shard,
            group: &m.after,
            lease: None,
            fence: Fence::default(),
            request_id: m.request_id,
            right: Right::GroupManage,
        }),
        _ => None,
    }
}

fn fence(message: &Message<'_>) -> Fence {
    let (attempts, token) = match message {
        Message::GroupPoll(m) => (0, m.token),
        Message::GroupAck(m) | Message::GroupDeadLetter(m) => (m.attempts, m.token),
        Message::GroupNack(m) => (m.attempts, m.token),
        Message::GroupExtend(m) => (m.attempts, m.token),
        _ => (0, None),
    };
    Fence { attempts, token, tokenless: None }
}

fn nack(m: &GroupNack<'_>) -> Nack {
    let backoff = match m.backoff {
        Some(true) => Some(Backoff::WORKER),
        Some(false) => None,
        None => Some(Backoff::default()),
    };
    Nack {
        offset: m.offset,
        attempts: m.attempts,
        delay: Duration::from_millis(m.delay_ms),
        backoff: backoff.filter(|_| m.delay_ms == 0 && !m.unread),
        unread: m.unread,
        claimed_by: None,
        reason: reason(m.reason.as_deref()),
    }
}

fn reason(given: Option<&str>) -> Box<str> {
    cut_reason(given.unwrap_or_default()).into()
}

fn understood(
    message: &Message<'_>,
    (principal, connection): (&Arc<Principal>, ConnectionId),
    form: Form,
    cx: &Cx<'_>,
) -> Result<GroupWhat, Refusal> {
    let ms = Duration::from_millis;
    Ok(match message {
        Message::GroupPoll(m) => {
            let member = m.consumer.as_deref().map(|name| member(principal, name)).transpose()?;
            let wait = if cx.draining { Duration::ZERO } else { ms(m.wait_ms).min(cx.limits.group_wait_max) };
            GroupWhat::Poll {
                connection,
                max_records: m.max_records,
                record_bytes_max: if form == Form::Binary { RECORD_LEN_MAX } else { JSON_RECORD_LEN_MAX },
                wait,
                visibility: ms(m.visibility_ms),
                reclaim: m.reclaim && member.is_some(),
                member,
                holder: m.holder,
            }
        }
        Message::GroupDeadLetter(GroupOffset { count: Some(_), .. })
        | Message::GroupDiscard(GroupOffset { count: Some(_), .. })
        | Message::GroupRedrive(GroupOffset { count: Some(_), .. }) => {
            return Err(Refusal::invalid("only group_ack accepts a count"));
        }
        Message::GroupAck(m) => GroupWhat::Ack { offset: m.offset, count: m.count.unwrap_or(1) },
        Message::GroupNack(m) => GroupWhat::Nack(nack(m)),
        Message::GroupExtend(m) => {
            GroupWhat::Extend { offset: m.offset, attempts: m.attempts, by: ms(m.extend_ms) }
        }
        Message::GroupDeadLetter(m) => {
            GroupWhat::DeadLetter { offset: m.offset, reason: reason(m.reason.as_deref()) }
        }
        Message::GroupDeadLetters(_) => GroupWhat::DeadLetters,
        Message::GroupDiscard(m) => GroupWhat::Discard { offset: m.offset },
        Message::GroupRedrive(m) => GroupWhat::Redrive { offset: m.offset },
        Message::GroupSeek(m) => {
            let to = match m.start {
                StartPosition::Latest => Seek::Latest,
                StartPosition::Earliest => Seek::Earliest,
                StartPosition::Offset(offset) => Seek::Offset(offset),
            };
            GroupWhat::Seek { to, if_new: m.if_new }
        }
        Message::GroupDescribe(_) => GroupWhat::Describe,
        Message::GroupDelete(_) => GroupWhat::Delete,
        Message::GroupList(m) => {
            let managed = principal.managed_groups((&m.tenant_id, &m.namespace, &m.stream));
            GroupWhat::List(managed.map_err(Refusal::forbidden)?.get().clone())
        }
        _ => return Err(Refusal::invalid("not a request about a group")),
    })
}

/// The member id: the principal combined with the name that the member chose.
fn member(principal: &Principal, name: &str) -> Result<Box<[u8]>, Refusal> {
    check_member_name(name).map_err(|why| Refusal::of_request(&RequestRefused::Group(why)))?;
    let mut member = principal.subject.as_bytes().to_vec();
    member.push(0);
    member.extend_from_slice(name.as_bytes());
    Ok(member.into())
}

fn hand_on(
    stream: &mut Stream,
    principal: &Arc<Principal>,
    wanted: &Wanted<'_>,
    mut what: GroupWhat,
    cx: &mut Cx<'_>,
) {
    let Wanted { name, shard, group, lease, fence, request_id, right } = *wanted;
    let (stream_name, pinned) = status::split_pinned_name(name.2);
    let name = (name.0, name.1, stream_name);
    let granted = match &what {
        GroupWhat::List(_) => principal.managed_groups(name).map(|managed| managed.map(drop)),
        _ => principal.group(right, name, group, ()),
    };
    let granted = match granted {
        Ok(granted) => granted,
        Err(missing) => return write_error(stream, &Refusal::forbidden(missing)),
    };
    let Some(route) = cx.routes.stream(name, cx.scratch) else {
        return write_error(stream, &Refusal::no_stream(cx.routes));
    };
    let incarnation = route.incarnation;
    if pinned.is_some_and(|pinned| pinned != incarnation) {
        let refusal = Refusal::new(ErrorCode::StaleClaim, "the stream was deleted and recreated");
        let reason = Some(status::STREAM_RECREATED);
        return write_error(stream, &Refusal { reason, retry: RetryClass::Fatal, ..refusal });
    }
    if !route.is_durable() {
        return write_error(stream, &Refusal::invalid("consumer groups need a durable stream"));
    }
    if let Err(refusal) = check_delay(&mut what, route, cx) {
        return write_error(stream, &refusal);
    }
    let placed = match place(route, Placing::Shard(shard)) {
        Ok(placed) => placed,
        Err(RouteError::OtherNode { node, addr, generation })
            if stream.features.contains(Features::REDIRECT) =>
        {
            let form = stream.replies.form;
            not_leader(node, addr, generation).encode_frame_as(form, stream.responses());
            return;
        }
        Err(error) => return write_error(stream, &Refusal::from_route(&error)),
    };
    let format = reply_format(&what, stream.features, request_id, incarnation);
    let shard_request = Request::Group(Box::new(GroupRequest { group: group.into(), lease, fence, what }));
    queue_request(stream, granted.map(|()| placed), shard_request, format, cx);
}

/// The kind of response that a request gets.
fn reply_format(
    what: &GroupWhat,
    features: Features,
    request_id: RequestId,
    incarnation: Incarnation,
) -> ReplyFormat {
    let fields = RecordFields {
        skipped: features.contains(Features::GROUP_SKIPPED),
        times: features.contains(Features::RECORD_TIMESTAMPS),
        view: metadata::view(features, features.contains(Features::GROUP_PUBLISHER)),
    };
    match what {
        GroupWhat::Poll { .. } => ReplyFormat::Polled { request_id, fields },
        GroupWhat::Status
        | GroupWhat::Details { .. }
        | GroupWhat::Unsettled(_)
        | GroupWhat::Settled(_)
        | GroupWhat::Export { .. }
        | GroupWhat::Import(_)
        | GroupWhat::Jobs(_)
        | GroupWhat::Configure { .. }
        | GroupWhat::Report(_) => ReplyFormat::GroupStatus { request_id, incarnation },
        GroupWhat::Extend { .. }
        | GroupWhat::DeadLetters
        | GroupWhat::Seek { .. }
        | GroupWhat::Describe
        | GroupWhat::Delete
        | GroupWhat::List(_) => ReplyFormat::Group { request_id },
        GroupWhat::Ack { .. }
        | GroupWhat::Nack(_)
        | GroupWhat::Release(..)
        | GroupWhat::DeadLetter { .. }
        | GroupWhat::Discard { .. }
        | GroupWhat::Redrive { .. } => ReplyFormat::Ok { request_id },
    }
}

/// Refuses a nack whose record would be removed before it is due. The shard checks those of a report one by one.
fn check_delay(what: &mut GroupWhat, route: &StreamRoute, cx: &Cx<'_>) -> Result<(), Refusal> {
    let Some(age_ms) = retention_age_ms(route, &cx.routes.cluster, cx.hosts.logs()) else { return Ok(()) };
    match what {
        GroupWhat::Report(from) => from.retention_ms = Some(age_ms),
        GroupWhat::Nack(Nack { delay, .. }) if cx.limits.groups.outlasts(*delay, age_ms) => {
            return Err(delay_too_long(age_ms));
        }
        _ => {}
    }
    Ok(())
}

/// Writes the response to a group extension. Returns false if `reply` is of another kind.
pub(super) fn write_extension(
    request_id: RequestId,
    incarnation: Incarnation,
    reply: &Reply,
    out: &mut BytesMut,
) -> bool {
    let (name, body) = match reply {
        Reply::GroupStatus(shard) => {
            (status::NAME, Body::new(&StatusResponse { incarnation, shard: **shard }))
        }
        Reply::GroupDetails(found) | Reply::Configured(found) => (details::NAME, Body::new(found)),
        Reply::Claims(response) => (claims::NAME, Body::new(response)),
        _ => return false,
    };
    body.named(name, request_id).encode_frame(out);
    true
}

/// Writes the response to a poll.
pub(super) fn write_polled(
    records: &[PolledRecord],
    (request_id, fields): (RequestId, RecordFields),
    form: Form,
    out: &mut BytesMut,
) {
    let shows_metadata = fields.view != View::Values && records.iter().any(|record| record.entry.is_some());
    if form == Form::Binary && !shows_metadata {
        let times = fields.times && !records.is_empty();
        let records = records.iter().map(|record| page_record(record, fields));
        return encode_page((request_id, times), records, out);
    }
    let annotated = shows_metadata && fields.view == View::Entries;
    let record = |record: &PolledRecord| GroupRecord {
        offset: record.handed.offset,
        payload: metadata::page_payload(&record.payload, record.entry.as_ref(), annotated),
        attempts: record.handed.attempts,
        skipped_before: Some(record.handed.skipped_before).filter(|skipped| fields.skipped && *skipped > 0),
        publisher: metadata::page_publisher(record.entry.as_ref(), fields.view),
        timestamp_micros: fields.times.then(|| record.timestamp_ms.saturating_mul(1_000)),
    };
    let records = records.iter().map(record).collect();
    let form = if annotated { Form::Binary } else { form };
    Message::GroupRecords(GroupRecords { records, annotated, request_id }).encode_frame_as(form, out);
}

fn page_record(record: &PolledRecord, fields: RecordFields) -> PageRecord<'_> {
    PageRecord {
        offset: record.handed.offset,
        attempts: record.handed.attempts,
        skipped_before: if fields.skipped { record.handed.skipped_before } else { 0 },
        timestamp_micros: if fields.times { record.timestamp_ms.saturating_mul(1_000) } else { 0 },
        payload: &record.payload,
    }
}

/// The response to any other group request, or `None` if `reply` is of another kind.
pub(super) fn group_response(reply: &Reply, request_id: RequestId) -> Option<Message<'static>> {
    Some(match reply {
        Reply::Extended(by) => {
            let visible_ms = u64::try_from(by.as_millis()).unwrap_or(u64::MAX);
            Message::GroupExtended(GroupExtended { visible_ms, request_id })
        }
        Reply::DeadLetters(offsets) => {
            Message::GroupDeadLetterList(GroupDeadLetterList { offsets: offsets.clone(), request_id })
        }
        Reply::Position { offset, moved } => {
            Message::GroupPosition(GroupPosition { offset: *offset, moved: *moved, request_id })
        }
        Reply::Group(info) => Message::GroupInfo(GroupInfo {
            committed: info.committed,
            tail: info.tail,
            in_flight: info.in_flight,
            owed: info.owed,
            dead_letters: info.dead_letters,
            request_id,
        }),
        Reply::Groups(page) => {
            let groups = page.groups.iter().map(|(name, info)| GroupView {
                group: name.to_string().into(),
                committed: info.committed,
                lag: Some(info.lag),
                in_flight: info.in_flight,
                owed: info.owed,
                dead_letters: info.dead_letters,
            });
            let (groups, &GroupPage { start, tail, more, .. }) = (groups.collect(), page);
            Message::GroupListPage(GroupListPage { groups, start, tail, more, request_id })
        }
        Reply::Existed(existed) => Message::GroupDeleted(GroupDeleted { existed: *existed, request_id }),
        _ => return None,
    })
}
