//! Connects publishes, polls and subscriptions to the core's spans. Scope: functions, called only if traces are exported.
//! Invariants: a commit's spans come from the broker that has the client's connection, so a forward adds none.

use std::sync::Arc;

use felix_runtime::quic::ConnKey;
use felix_wire::client::Records;
use felix_wire::client::trace_context::Sampled;
use felix_wire::error_code::ErrorCode;

use super::context::{Context, Origin};
use crate::id::ShardId;
use crate::session::acks::Outcome;
use crate::session::refusal::Refusal;
use crate::shard::request::{Reply, Request, StreamRequest};
use crate::spans::{Commit, Operation, Stored};

#[inline(never)]
pub(crate) fn begin_publish(
    origin: Origin,
    shard: ShardId,
    records: &Records,
    cx: &mut Context,
) -> Option<Box<Commit>> {
    let mut spans = cx.clients.spans.take()?;
    let Context { clients, env, .. } = cx;
    let commit = spans.begin_commit(records, shard, || subject(origin, clients), env);
    clients.spans = Some(spans);
    commit
}

#[cold]
pub(crate) fn end_publish(commit: &Commit, outcome: &Outcome, cx: &Context) {
    let outcome = match outcome {
        Outcome::Written { base, .. } | Outcome::Forwarded { base, .. } => Ok((Some(*base), &[][..])),
        Outcome::Deduplicated(duplicates) => Ok((duplicates.base, &duplicates.records[..])),
        Outcome::Refused(refusal) => Err(&refusal.code),
    };
    end(commit, outcome, cx);
}

/// Begins the spans of a conditional publish.
#[inline(never)]
pub(crate) fn begin_request(
    origin: Origin,
    shard: ShardId,
    request: &Request,
    cx: &mut Context,
) -> Option<Box<Commit>> {
    let Request::Stream(request) = request.inner() else { return None };
    let StreamRequest::PublishIf { records, .. } = &**request else { return None };
    begin_publish(origin, shard, records, cx)
}

#[cold]
pub(crate) fn end_request(commit: &Commit, response: Result<&Reply, &Refusal>, cx: &Context) {
    match response {
        Ok(Reply::Placed(base) | Reply::PlacedBefore(base)) => end(commit, Ok((Some(*base), &[])), cx),
        Ok(Reply::Refused(why)) => end(commit, Err(&Refusal::of_request(why).code), cx),
        Ok(_) => end(commit, Err(&ErrorCode::from_name("offset_mismatch")), cx),
        Err(refusal) => end(commit, Err(&refusal.code), cx),
    }
}

/// The reply to a poll of `group` is being sent.
#[inline(never)]
pub(crate) fn polled(origin: Origin, shard: ShardId, group: &str, reply: &Reply, cx: &mut Context) {
    let Reply::Polled(records) = reply else { return };
    for records in records.chunk_by(|one, next| one.handed.attempts == next.handed.attempts) {
        let entries = records.iter().filter_map(|r| Some((r.handed.offset.0, r.entry.as_deref()?)));
        let sampled = Sampled::among(entries);
        if sampled.is_empty() {
            continue;
        }
        let (group, attempt) = (Arc::<str>::from(group), records[0].handed.attempts);
        let client = subject(origin, &mut cx.clients);
        let operation = || Operation::DeliverToGroup { group: Arc::clone(&group), attempt };
        if let Some(spans) = &mut cx.clients.spans {
            spans.delivered(sampled, shard, client, operation, &cx.env);
        }
    }
}

/// A subscription has begun to write these records.
#[cold]
pub(crate) fn sent(sampled: Vec<Sampled>, shard: ShardId, conn: ConnKey, identity: usize, cx: &mut Context) {
    let client = cx.clients.get(conn).map(|session| session.names(identity).1);
    if let Some(spans) = &mut cx.clients.spans {
        spans.delivered(sampled, shard, client, || Operation::Deliver, &cx.env);
    }
}

fn end(commit: &Commit, outcome: Result<Stored<'_>, &ErrorCode>, cx: &Context) {
    if let Some(spans) = &cx.clients.spans {
        spans.end_commit(commit, outcome, cx.env.now);
    }
}

fn subject(origin: Origin, clients: &mut super::clients::Clients) -> Option<Arc<str>> {
    let Origin::Client { conn, stream } = origin else { return None };
    Some(Arc::clone(&clients.get(conn)?.principal_of(stream)?.subject))
}
