//! Requests about consumer group membership and shard leases. Scope: functions of a session.
//! Invariants: permissions are checked before any lookup (consume for the group, or manage to view its members); every
//! request goes to the leader of the stream's shard 0.
//! Not here: the members (`crate::shard::membership`), where a request goes (`turn::pending`).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use felix_control::Action as Right;
use felix_wire::client::{GroupLeases, GroupMemberList, LeaseView, MemberView, Message};
use felix_wire::features::Features;
use felix_wire::id::{RequestId, ShardIndex};

use super::cache::ReplyFormat;
use super::refusal::Refusal;
use super::stream::Stream;
use super::{Cx, not_leader, queue_request, write_error};
use crate::access::Principal;
use crate::projection::group::check_group_name;
use crate::route::{Placing, RouteError, place};
use crate::shard::membership::{self, Heartbeat, Join, LeaseRefused, LeaseRequest, LeaseWhat, MemberName};
use crate::shard::request::{Reply, Request, RequestRefused};

/// The target of a membership request.
struct Wanted<'m> {
    name: (&'m str, &'m str, &'m str),
    group: &'m str,
    request_id: RequestId,
    right: Right,
}

/// Queues or refuses a membership request. Returns false for any other message.
pub(super) fn lease_request(
    stream: &mut Stream,
    principal: &Principal,
    message: &Message<'_>,
    cx: &mut Cx<'_>,
) -> bool {
    let Some(wanted) = wanted(message) else { return false };
    if stream.can_reply()
        && let Err(refusal) = hand_on(stream, principal, (&wanted, message), cx)
    {
        write_error(stream, &refusal);
    }
    true
}

fn wanted<'m>(message: &'m Message<'_>) -> Option<Wanted<'m>> {
    macro_rules! of {
        ($m:ident, $right:ident) => {
            Some(Wanted {
                name: (&$m.tenant_id, &$m.namespace, &$m.stream),
                group: &$m.group,
                request_id: $m.request_id,
                right: Right::$right,
            })
        };
    }
    match message {
        Message::GroupJoin(m) => of!(m, GroupConsume),
        Message::GroupHeartbeat(m) => of!(m, GroupConsume),
        Message::GroupLeave(m) => of!(m, GroupConsume),
        Message::GroupMembers(m) => of!(m, GroupManage),
        _ => None,
    }
}

fn hand_on(
    stream: &mut Stream,
    principal: &Principal,
    (wanted, message): (&Wanted<'_>, &Message<'_>),
    cx: &mut Cx<'_>,
) -> Result<(), Refusal> {
    let Wanted { name, group, request_id, right } = *wanted;
    let granted = principal.group(right, name, group, ()).map_err(Refusal::forbidden)?;
    check_group_name(group).map_err(|why| Refusal::of_request(&RequestRefused::Group(why)))?;
    let what =
        understood(message, principal, cx).map_err(|why| Refusal::of_request(&RequestRefused::Lease(why)))?;
    let route = cx.routes.stream(name, cx.scratch).ok_or_else(|| Refusal::no_stream(cx.routes))?;
    if !route.is_durable() {
        return Err(Refusal::invalid("consumer groups need a durable stream"));
    }
    let placed = match place(route, Placing::Shard(ShardIndex(0))) {
        Ok(placed) => placed,
        Err(RouteError::OtherNode { node, addr, generation })
            if stream.features.contains(Features::REDIRECT) =>
        {
            not_leader(node, addr, generation).encode_frame(stream.responses());
            return Ok(());
        }
        Err(error) => return Err(Refusal::from_route(&error)),
    };
    let format = match what {
        LeaseWhat::Leave { .. } => ReplyFormat::Ok { request_id },
        LeaseWhat::Join(_) | LeaseWhat::Heartbeat(_) | LeaseWhat::Members => {
            ReplyFormat::Lease { request_id }
        }
    };
    let shard_request =
        Request::Lease(Box::new(LeaseRequest { group: group.into(), shards: route.routed_shards(), what }));
    queue_request(stream, granted.map(|()| placed), shard_request, format, cx);
    Ok(())
}

fn understood(message: &Message<'_>, principal: &Principal, cx: &Cx<'_>) -> Result<LeaseWhat, LeaseRefused> {
    let named = |name: &str| {
        membership::check_member(name)?;
        Ok(MemberName { name: name.into(), principal: Arc::clone(&principal.subject) })
    };
    Ok(match message {
        Message::GroupJoin(m) => LeaseWhat::Join(Join {
            name: named(&m.member)?,
            instance: m.instance,
            term: membership::check_term(m.term_ms)?,
        }),
        Message::GroupHeartbeat(m) => LeaseWhat::Heartbeat(Heartbeat {
            name: named(&m.member)?,
            session: m.session,
            released: m.released.clone(),
            seen: m.seen,
            wait: match cx.draining {
                true => Duration::ZERO,
                false => Duration::from_millis(m.wait_ms).min(cx.limits.group_wait_max),
            },
        }),
        Message::GroupLeave(m) => LeaseWhat::Leave { name: named(&m.member)?, session: m.session },
        _ => LeaseWhat::Members,
    })
}

/// The response to a membership request, or `None` if `reply` is of another kind.
pub(super) fn lease_response(reply: &Reply, request_id: RequestId) -> Option<Message<'_>> {
    let leases = |leases: &[membership::LeaseView]| leases.iter().map(lease_view).collect();
    Some(match reply {
        Reply::Leases(view) => Message::GroupLeases(GroupLeases {
            session: view.session,
            version: view.version,
            term_ms: millis(view.term),
            members: view.members,
            leases: leases(&view.leases),
            request_id,
        }),
        Reply::Members(members) => {
            let member = |member: &membership::MemberView| MemberView {
                member: Cow::Owned(member.name.name.to_string()),
                principal: Cow::Owned(member.name.principal.to_string()),
                session: member.session,
                left_ms: millis(member.left),
                leases: leases(&member.leases),
            };
            let members = members.iter().map(member).collect();
            Message::GroupMemberList(GroupMemberList { members, request_id })
        }
        _ => return None,
    })
}

fn lease_view(view: &membership::LeaseView) -> LeaseView {
    let membership::LeaseView { shard, lease, left, give_back } = *view;
    LeaseView { shard, lease, left_ms: millis(left), give_back }
}

/// Whole milliseconds, rounded down so that no member relies on an expired lease.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
