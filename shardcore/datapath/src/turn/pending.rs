//! Cache, counter, group and log requests in flight between sessions and shards. Scope: one per core.
//! Invariants: a request gets one reply, from its shard or as a refusal with nothing done; requests in flight are bounded
//! in number and bytes, which also bounds the mail between cores.
//! Not here: what a request does (`shard`), how a reply is encoded (`session`).

mod reads;

use std::collections::BTreeSet;
use std::sync::Arc;

use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, StreamId};
use slab::Slab;

use super::context::{Context, Origin};
use super::forward::{Forwarder, Response, Ticket, Token, Work};
use super::traced;
use crate::access::{Granted, Principal};
use crate::count::counters::Counter;
use crate::growth::ANY_COUNT;
use crate::id::{RequestToken, Resource, ShardId};
use crate::projection::group::ConnectionId;
use crate::route::{ELSEWHERE, Place};
use crate::session::RequestAction;
use crate::session::cache::ReplyFormat;
use crate::session::memory::LARGE_BYTES;
use crate::session::refusal::Refusal;
use crate::session::replies::ReplySlot;
use crate::shard::mail::ShardInput;
use crate::shard::request::{GroupRequest, GroupWhat, Reply, Request, RequestRefused};
use crate::spans::Commit;
use reads::{LargeRead, ReplyFate};

/// The requests that a core has sent to shards and that await replies.
#[derive(Default)]
pub(crate) struct PendingRequests {
    in_flight: Slab<InFlight>,
    bytes: usize,
    /// Requests to send with the next sweep or routes.
    retries: Vec<(RequestToken, Request)>,
    /// Shards with a request in `retries` that waits to be forwarded. Later requests queue after it.
    held: BTreeSet<ShardId>,
}

#[derive(Debug)]
struct InFlight {
    origin: Origin,
    /// `None` for a forward, and once the client has its response and only a release is in flight.
    format: Option<(ReplySlot, ReplyFormat)>,
    /// Set if it may be forwarded.
    credential: Option<Arc<Principal>>,
    /// The group and the consumer's connection, for a poll.
    polled: Option<(Box<str>, ConnectionId)>,
    large: Option<Box<LargeRead>>,
    /// Set for a conditional publish with sampled records.
    commit: Option<Box<Commit>>,
    shard: ShardId,
    bytes: usize,
    /// While its shard is not served, it is retried until then.
    deadline: Tick,
}

impl InFlight {
    fn new(origin: Origin, place: &Place, request: &Request, cx: &Context) -> InFlight {
        let (shard, bytes, deadline) =
            (place.shard, request.bytes(), cx.env.now + cx.env.limits.publish_queue_wait);
        InFlight {
            origin,
            format: None,
            credential: None,
            polled: None,
            large: None,
            commit: None,
            shard,
            bytes,
            deadline,
        }
    }

    fn respond(&self, response: Result<&Reply, &Refusal>, cx: &mut Context) {
        let (conn, stream) = match self.origin {
            Origin::Client { conn, stream } => (conn, stream),
            Origin::Peer(ticket) => return relay(ticket, response, cx),
            Origin::Kafka(_) => unreachable!("the Kafka listener tracks its own requests"),
        };
        let Some((slot, format)) = &self.format else { return };
        if let Some(commit) = &self.commit {
            traced::end_request(commit, response, cx);
        }
        if matches!(response, Err(_) | Ok(Reply::Refused(_))) {
            cx.env.counters.add(Counter::RequestsRefused, 1);
        }
        if let Some(session) = cx.clients.get(conn) {
            session.reply_to_request(stream, *slot, format, response);
            cx.clients.touch(conn, stream);
        }
        if response.is_ok_and(|reply| reply.read_bytes() >= Some(LARGE_BYTES)) {
            cx.clients.charge_responses(conn, stream);
        }
    }

    fn is_release(&self) -> bool {
        self.format.is_none() && matches!(self.origin, Origin::Client { .. })
    }

    fn can_deliver(&self, reply: &Reply, cx: &mut Context) -> bool {
        let Origin::Client { conn, .. } = self.origin else { return true };
        cx.clients.get(conn).is_some_and(|session| session.has_room_for(reply))
    }
}

/// Answers a forward. A congested link gets no further values of reads, which can be repeated.
fn relay(ticket: Ticket, response: Result<&Reply, &Refusal>, cx: &mut Context) {
    let congested = || !cx.peers.as_ref().is_some_and(|peers| peers.has_room(ticket.conn));
    let refusal = match response {
        Ok(Reply::Refused(why)) => Refusal::of_request(why),
        Ok(reply) if reply.read_bytes().is_some() && congested() => Refusal::too_many_requests(),
        Ok(reply) => return cx.respond(ticket, Response::Reply(reply.clone())),
        Err(refusal) => refusal.clone(),
    };
    cx.respond(ticket, Response::Refused(Box::new(refusal)));
}

impl PendingRequests {
    pub(crate) fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// Sends a granted request to its shard.
    pub(crate) fn send(&mut self, conn: ConnKey, action: RequestAction, cx: &mut Context) {
        let RequestAction { stream, place, slot, request, format } = action;
        cx.env.counters.add(Counter::Requests, 1);
        let polled = match &request {
            Request::Group(request) if format.is_poll() => match request.what {
                GroupWhat::Poll { connection, .. } => Some((request.group.clone(), connection)),
                _ => None,
            },
            _ => None,
        };
        let (origin, format) = (Origin::Client { conn, stream }, Some((slot, format)));
        let credential = if request.is_of_stream() { None } else { cx.credential(origin) };
        let mut entry =
            InFlight { format, credential, polled, ..InFlight::new(origin, place.get(), &request, cx) };
        entry.large = LargeRead::of(&entry, &request, cx);
        if cx.clients.spans.is_some() {
            entry.commit = traced::begin_request(origin, entry.shard, &request, cx);
        }
        self.start(entry, place.get(), request, cx);
    }

    /// Sends a request that another broker has forwarded to its shard.
    pub(crate) fn serve_forward(
        &mut self,
        from: Forwarder,
        place: &Granted<Place>,
        request: Request,
        cx: &mut Context,
    ) {
        let entry = InFlight::new(Origin::Peer(from.ticket), place.get(), &request, cx);
        self.start(InFlight { credential: from.principal, ..entry }, place.get(), request, cx);
    }

    /// Fails a request.
    pub(crate) fn refuse(&mut self, token: RequestToken, refusal: &Refusal, cx: &mut Context) {
        if let Some(entry) = self.remove(token) {
            entry.respond(Err(refusal), cx);
        }
    }

    /// Passes a shard's reply to the client. Polled records that cannot be delivered are released, without costing an attempt.
    pub(crate) fn complete(&mut self, token: RequestToken, reply: &Reply, cx: &mut Context) {
        if let Reply::Refused(RequestRefused::NotWritten(why)) = reply
            && why.volume().is_some()
        {
            return self.refuse(token, &Refusal::not_written_here(*why, &cx.env), cx);
        }
        let fate = self.judge_reply(token, reply, cx);
        let Some(mut entry) = (fate != ReplyFate::Repeated).then(|| self.remove(token)).flatten() else {
            return;
        };
        entry.large = None;
        let is_kept = fate == ReplyFate::Kept;
        let undelivered = entry.polled.take().filter(|(group, _)| {
            let is_delivered = is_kept && entry.can_deliver(reply, cx);
            if is_delivered && cx.clients.spans.is_some() {
                traced::polled(entry.origin, entry.shard, group, reply, cx);
            }
            !is_delivered
        });
        match is_kept {
            true => entry.respond(Ok(reply), cx),
            false => entry.respond(Err(&Refusal::no_read_memory()), cx),
        }
        if let (Some((group, connection)), Reply::Polled(records)) = (undelivered, reply)
            && !records.is_empty()
        {
            let what = GroupWhat::Release(records.iter().map(|record| record.handed).collect(), connection);
            let token =
                RequestToken(self.in_flight.insert(InFlight { format: None, bytes: 0, ..entry }) as u64);
            let request = GroupRequest { group, lease: None, fence: Default::default(), what };
            self.retries.push((token, Request::Group(Box::new(request))));
        }
    }

    /// Takes back a request that had no effect.
    pub(crate) fn returned(&mut self, token: RequestToken, request: Request) {
        if self.in_flight.get(token.0 as usize).is_some_and(InFlight::is_release) {
            // The shard has closed or is moving. The claims to release end with it, or expire.
            self.remove(token);
        } else {
            self.retries.push((token, request));
        }
    }

    /// Cancels the polls of a stream or of a whole connection. Other requests finish soon anyway.
    pub(crate) fn cancel(&mut self, conn: ConnKey, stream: Option<StreamId>, cx: &mut Context) {
        let mut unsent = Vec::new();
        for (token, entry) in &mut self.in_flight {
            let Origin::Client { conn: from, stream: on } = entry.origin else { continue };
            let matches = from == conn && stream.is_none_or(|stream| on == stream);
            if matches && entry.format.as_ref().is_some_and(|(_, format)| format.is_poll()) {
                entry.deadline = cx.env.now;
                if entry.large.as_ref().is_some_and(|read| read.is_waiting()) {
                    unsent.push(RequestToken(token as u64));
                } else if let Ok(place) = cx.retry_place(entry.shard, Resource::Stream, false) {
                    cx.send(&place, ShardInput::Cancel { token: RequestToken(token as u64) });
                }
            }
        }
        unsent.into_iter().for_each(|token| drop(self.remove(token)));
    }

    /// Resends the returned requests, or refuses them after their deadline.
    pub(crate) fn retry(&mut self, cx: &mut Context) {
        self.held.clear();
        for (token, request) in std::mem::take(&mut self.retries) {
            self.resend(token, request, cx);
        }
    }

    fn resend(&mut self, token: RequestToken, request: Request, cx: &mut Context) {
        let Some(entry) = self.in_flight.get(token.0 as usize) else { return };
        let late = entry.deadline <= cx.env.now || !cx.is_open(entry.origin);
        if entry.credential.is_some() && cx.forward_place(entry.shard).is_some() {
            match late {
                true => self.refuse(token, &Refusal::unavailable("owner_unavailable"), cx),
                false => self.forward(token, request, cx),
            }
            return;
        }
        let resource = if request.is_of_stream() { Resource::Stream } else { Resource::Cache };
        match cx.retry_place(entry.shard, resource, late && !entry.is_release()) {
            Ok(place) => cx.send(&place, ShardInput::Request { token, request }),
            Err(refusal) if resource == Resource::Stream => self.refuse(token, &refusal, cx),
            // Clients treat a redirect of a cache request as a protocol violation.
            Err(refusal) => self.refuse(token, &Refusal { leader: None, ..refusal }, cx),
        }
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn held(&self) -> [(&'static str, usize); 2] {
        [("asks", self.len() + self.retries.len()), ("ask bytes", self.bytes)]
    }

    #[inline]
    fn start(&mut self, entry: InFlight, place: &Place, request: Request, cx: &mut Context) {
        let limits = &cx.env.limits;
        if self.len() >= limits.requests_max as usize || self.bytes >= limits.requests_bytes_max {
            return entry.respond(Err(&Refusal::too_many_requests()), cx);
        }
        self.bytes += entry.bytes;
        let is_large = entry.large.is_some();
        let token = RequestToken(self.in_flight.insert(entry) as u64);
        match place.core {
            _ if is_large => self.reserve(token, cx),
            ELSEWHERE => self.forward(token, request, cx),
            _ => cx.send(place, ShardInput::Request { token, request }),
        }
    }

    fn forward(&mut self, token: RequestToken, request: Request, cx: &mut Context) {
        let InFlight { shard, credential: Some(credential), .. } = &self.in_flight[token.0 as usize] else {
            return self.refuse(token, &Refusal::other_node(), cx);
        };
        if self.held.contains(shard)
            || !cx.forward(
                *shard,
                Token::Request(token),
                Some(credential),
                Work::Request(request.clone()),
                ANY_COUNT,
            )
        {
            self.held.insert(*shard);
            self.retries.push((token, request));
        }
    }

    fn remove(&mut self, token: RequestToken) -> Option<InFlight> {
        self.in_flight.try_remove(token.0 as usize).inspect(|entry| self.bytes -= entry.bytes)
    }
}
