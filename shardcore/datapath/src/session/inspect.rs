//! Operator requests that inspect shards and list subscriptions. Scope: functions of a session.
//! Invariants: a shard or subscription is visible only to principals that manage its stream or cache, or may view the
//! cluster.
//! Not here: gathering the subscriptions of all cores (`turn::listing`).

use std::borrow::Cow;
use std::sync::Arc;

use felix_wire::client::inspect::{SubscriptionCursor, SubscriptionFilter};
use felix_wire::client::{Message, ShardInspect, ShardInspectInfo, ShardKind, SubscriptionsList};
use felix_wire::id::ShardIndex;

use super::cache::ReplyFormat;
use super::log::LogReplyFormat;
use super::refusal::Refusal;
use super::replies::ReplyTo;
use super::stream::Stream;
use super::{Action, Cx, ListAction, Session, queue_request, write_error};
use crate::access::Principal;
use crate::admin_messages::StreamName;
use crate::host::routed_view;
use crate::id::ShardId;
use crate::route::{Placing, place};
use crate::shard::request::{Request, StreamRequest};

/// The most subscriptions in one response.
const ROWS_MAX: u32 = 1_000;
/// The longest string in a filter or cursor. No real name is longer.
const TEXT_BYTES_MAX: usize = 1_024;

/// Responds to `shard_inspect`, or queues it if this broker leads the shard.
pub(super) fn shard_inspect(
    stream: &mut Stream,
    principal: &Principal,
    m: &ShardInspect<'_>,
    cx: &mut Cx<'_>,
) {
    let name = (&*m.tenant_id, &*m.namespace, &*m.name);
    let is_cache = m.kind == ShardKind::Cache;
    let granted = match principal.inspects(name, is_cache, ()) {
        Ok(granted) => granted,
        Err(missing) => return write_error(stream, &Refusal::forbidden(missing)),
    };
    let route = match m.kind {
        ShardKind::Cache => cx.routes.cache(name, cx.scratch),
        ShardKind::Stream => cx.routes.stream(name, cx.scratch),
    };
    let Some(route) = route else {
        let none = if is_cache { Refusal::no_cache(cx.routes) } else { Refusal::no_stream(cx.routes) };
        return write_error(stream, &none);
    };
    let Some(owner) = route.owners.get(m.shard.0 as usize) else {
        return write_error(stream, &Refusal::invalid("there is no such shard"));
    };
    if let Ok(placed) = place(route, Placing::Shard(m.shard)) {
        let format = ReplyFormat::Log(LogReplyFormat::inspect(m.request_id));
        let shard_request = Request::Stream(Box::new(StreamRequest::Inspect));
        return queue_request(stream, granted.map(|()| placed), shard_request, format, cx);
    }
    let id = ShardId { stream: route.uid, shard: m.shard };
    let view = routed_view(id, owner, route.shards(), &cx.routes.cluster);
    Message::ShardInspectInfo(Box::new(ShardInspectInfo { view, request_id: m.request_id }))
        .encode_frame(stream.responses());
}

/// Requests the subscriptions of all cores.
pub(super) fn subscriptions_list(
    stream: &mut Stream,
    principal: &Arc<Principal>,
    m: &SubscriptionsList<'_>,
    cx: &mut Cx<'_>,
) {
    let SubscriptionFilter { tenant_id, namespace, stream: name, shard, principal: who, dropping } =
        &m.filter;
    let texts = [tenant_id, namespace, name, who];
    let long = texts.into_iter().flatten().any(|text| text.len() > TEXT_BYTES_MAX);
    if long || m.cursor.as_ref().is_some_and(|at| at.stream.len().max(at.namespace.len()) > TEXT_BYTES_MAX) {
        return write_error(stream, &Refusal::invalid("a name is too long"));
    }
    let owned = |text: &Option<Cow<'_, str>>| text.as_deref().map(Box::from);
    let query = ListQuery {
        principal: Arc::clone(principal),
        tenant: owned(tenant_id),
        namespace: owned(namespace),
        stream: owned(name),
        shard: *shard,
        subject: owned(who),
        dropping: *dropping,
        rows_max: m.limit.unwrap_or(ROWS_MAX).clamp(1, ROWS_MAX) as usize,
        after: m.cursor.as_ref().map(|at| ListPlace {
            tenant: (&*at.tenant_id).into(),
            namespace: (&*at.namespace).into(),
            stream: (&*at.stream).into(),
            shard: ShardIndex(at.shard.0),
            subscriber: at.subscriber_id,
        }),
    };
    let slot = stream.replies.open();
    let request_id = m.request_id;
    cx.actions.push(Action::List(Box::new(ListAction { stream: stream.id, slot, request_id, query })));
}

impl Session {
    /// Writes the response to a subscription listing. Flush the stream afterwards.
    pub(crate) fn reply_to_list(
        &mut self,
        ReplyTo { stream: id, slot }: ReplyTo,
        reply: Result<&Message<'_>, &Refusal>,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let codes = stream.dialect.codes;
        stream.reply(slot, |out| {
            match reply {
                Ok(message) => message.encode_frame(out),
                Err(refusal) => refusal.to_message(codes).encode_frame(out),
            };
        });
    }

    /// The connection's number and the name of one of its identities, for subscription listings.
    pub fn names(&self, identity: usize) -> (u64, Arc<str>) {
        let subject = self.identities.get(identity).map(|identity| Arc::clone(&identity.principal.subject));
        (self.number.0, subject.unwrap_or_default())
    }
}

/// A subscription's position in the listing order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListPlace {
    pub tenant: Arc<str>,
    pub namespace: Arc<str>,
    pub stream: Arc<str>,
    pub shard: ShardIndex,
    pub subscriber: u64,
}

/// The filter of a subscription listing.
#[derive(Debug)]
pub struct ListQuery {
    pub principal: Arc<Principal>,
    pub tenant: Option<Box<str>>,
    pub namespace: Option<Box<str>>,
    pub stream: Option<Box<str>>,
    pub shard: Option<ShardIndex>,
    pub subject: Option<Box<str>>,
    pub dropping: Option<bool>,
    pub rows_max: usize,
    pub after: Option<ListPlace>,
}

impl ListQuery {
    pub(crate) fn wants_stream(&self, name: &StreamName) -> bool {
        let is = |wanted: &Option<Box<str>>, name: &Arc<str>| {
            wanted.as_ref().is_none_or(|wanted| **wanted == **name)
        };
        let name_of = (&*name.tenant, &*name.namespace, &*name.stream);
        is(&self.tenant, &name.tenant)
            && is(&self.namespace, &name.namespace)
            && is(&self.stream, &name.stream)
            && self.principal.inspects(name_of, false, ()).is_ok()
    }
}

impl ListPlace {
    pub(crate) fn cursor(&self) -> SubscriptionCursor<'_> {
        SubscriptionCursor {
            tenant_id: (&*self.tenant).into(),
            namespace: (&*self.namespace).into(),
            stream: (&*self.stream).into(),
            shard: self.shard,
            subscriber_id: self.subscriber,
        }
    }
}
