//! Operator requests that inspect shards and list subscriptions. Scope: functions of a session.
//! Invariants: a shard or subscription is visible only to principals that manage its stream or cache, or may view the
//! cluster.
//! Not here: gathering the subscriptions of all cores (`turn::listing`).

use std::borrow::Cow;
use std::sync::Arc;

use felix_wire::client::inspect::{AssignmentView, ShardView, SubscriptionCursor, SubscriptionFilter};
use felix_wire::client::{Message, ShardInspect, ShardInspectInfo, ShardKind, SubscriptionsList};
use felix_wire::id::{Generation, Offset, RequestId, ShardIndex};

use super::answers::ReplyTo;
use super::cache::Answering;
use super::log::LogAnswer;
use super::refusal::Refusal;
use super::stream::Stream;
use super::{Action, Cx, ListAction, Session, queue_request, write_error};
use crate::access::Principal;
use crate::id::ShardId;
use crate::route::{Placing, place};
use crate::shard::request::{Request, StreamRequest};
use crate::snapshot::{Owner, StreamName};

/// The most subscriptions in one response.
const ROWS_MAX: u32 = 1_000;
/// The longest string in a filter or cursor. No real name is longer.
const TEXT_BYTES_MAX: usize = 1_024;

/// Responds to `shard_inspect`, or queues it if the shard must report its tail.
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
    let shards = route.shards();
    if let (false, Ok(placed)) = (is_cache, place(route, Placing::Shard(m.shard))) {
        let answering = Answering::Log(LogAnswer::inspect(m.request_id, shards, placed.generation));
        let shard_request = Request::Stream(Box::new(StreamRequest::Ends));
        queue_request(stream, granted.map(|()| placed), shard_request, answering, cx);
        return;
    }
    let mut view = owner_view(owner, shards);
    if !view.serving
        && cx.routes.cluster.replicas.contains_key(&ShardId { stream: route.uid, shard: m.shard })
    {
        view.role = "follower".into();
    }
    Message::ShardInspectInfo(Box::new(ShardInspectInfo { view, request_id: m.request_id }))
        .encode_frame(stream.answers());
}

/// Describes a shard from the routes.
fn owner_view(owner: &Owner, shards: u32) -> ShardView<'_> {
    let view = bare_view(shards);
    let assigned = |generation: &Generation, leader| AssignmentView {
        generation: *generation,
        leader,
        replicas: Vec::new(),
        draining: None,
        successor: None,
    };
    match owner {
        Owner::Here { generation, .. } => leader_view(shards, *generation),
        Owner::Node { node, generation, .. } => ShardView {
            phase: "elsewhere".into(),
            generation: Some(*generation),
            assignment: Some(assigned(generation, Cow::Borrowed(node.as_str()))),
            ..view
        },
        Owner::Nobody { reason } => ShardView { reason: Some(Cow::Borrowed(*reason)), ..view },
        Owner::NoLog { why } => {
            ShardView { reason: Some("storage".into()), detail: Some(Cow::Borrowed(why)), ..view }
        }
    }
}

fn bare_view<'v>(shards: u32) -> ShardView<'v> {
    ShardView {
        node_id: Cow::Borrowed(""),
        shards,
        role: "none".into(),
        phase: "unserved".into(),
        serving: false,
        reason: None,
        detail: None,
        generation: None,
        assignment: None,
        fence: None,
        lease: None,
        tail: None,
        committed: None,
        accepted_generation: None,
        replicas: None,
    }
}

fn leader_view<'v>(shards: u32, generation: Generation) -> ShardView<'v> {
    ShardView {
        role: "leader".into(),
        phase: "serving".into(),
        serving: true,
        generation: Some(generation),
        ..bare_view(shards)
    }
}

/// The response for a local shard whose records end at `tail`.
pub(super) fn inspected(
    request_id: RequestId,
    (shards, generation): (u32, Generation),
    tail: Offset,
) -> Message<'static> {
    // Only committed records are readable, so the tail equals the committed offset.
    let view = ShardView { tail: Some(tail), committed: Some(tail), ..leader_view(shards, generation) };
    Message::ShardInspectInfo(Box::new(ShardInspectInfo { view, request_id }))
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
    let slot = stream.asked.open();
    let request_id = m.request_id;
    cx.actions.push(Action::List(Box::new(ListAction { stream: stream.id, slot, request_id, query })));
}

impl Session {
    /// Writes the response to a subscription listing. Flush the stream afterwards.
    pub fn answer_list(
        &mut self,
        ReplyTo { stream: id, slot }: ReplyTo,
        answer: Result<&Message<'_>, &Refusal>,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let codes = stream.dialect.codes;
        stream.answer(slot, |out| {
            match answer {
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
