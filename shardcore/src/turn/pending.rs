//! Cache, counter, group and log requests in flight between sessions and shards. Scope: one per core.
//! Invariants: a request gets one reply, from its shard or as a refusal with nothing done; requests in flight are bounded
//! in number and bytes, which also bounds the mail between cores.
//! Not here: what a request does (`shard`), how a reply is encoded (`session`).

use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, StreamId};
use slab::Slab;

use super::context::Context;
use crate::count::counters::Counter;
use crate::id::{RequestToken, Resource, ShardId};
use crate::session::RequestAction;
use crate::session::answers::AnswerSlot;
use crate::session::cache::Answering;
use crate::session::refusal::Refusal;
use crate::shard::mail::ShardInput;
use crate::shard::request::{GroupRequest, GroupWhat, Reply, Request};

/// See the module.
#[derive(Default)]
pub struct PendingRequests {
    in_flight: Slab<InFlight>,
    bytes: usize,
    /// Requests to send with the next sweep or routes.
    retries: Vec<(RequestToken, Request)>,
}

#[derive(Debug)]
struct InFlight {
    conn: ConnKey,
    stream: StreamId,
    slot: AnswerSlot,
    /// `None` once the client has its response and only a release is in flight.
    answering: Option<Answering>,
    /// The group, for a poll.
    polled: Option<Box<str>>,
    shard: ShardId,
    bytes: usize,
    /// While its shard is not served, it is retried until then.
    deadline: Tick,
}

impl InFlight {
    fn respond(&self, response: Result<&Reply, &Refusal>, cx: &mut Context) {
        let Some(answering) = &self.answering else { return };
        if matches!(response, Err(_) | Ok(Reply::Refused(_))) {
            cx.env.counters.add(Counter::AsksRefused, 1);
        }
        if let Some(session) = cx.clients.get(self.conn) {
            session.answer_ask(self.stream, self.slot, answering, response);
            cx.clients.touch(self.conn, self.stream);
        }
    }
}

impl PendingRequests {
    pub fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// Sends a granted request to its shard.
    pub fn send(&mut self, conn: ConnKey, action: RequestAction, cx: &mut Context) {
        let RequestAction { stream, place, slot, ask: request, answering } = action;
        cx.env.counters.add(Counter::Asks, 1);
        let polled = match &request {
            Request::Group(request) if answering.is_poll() => Some(request.group.clone()),
            _ => None,
        };
        let (limits, shard, bytes) = (&cx.env.limits, place.get().shard, request.bytes());
        let deadline = cx.env.now + limits.publish_queue_wait;
        let entry =
            InFlight { conn, stream, slot, answering: Some(answering), polled, shard, bytes, deadline };
        if self.len() >= limits.asks_max as usize || self.bytes + bytes > limits.asks_bytes_max {
            return entry.respond(Err(&Refusal::too_many_asks()), cx);
        }
        self.bytes += bytes;
        let token = RequestToken(self.in_flight.insert(entry) as u64);
        cx.send(place.get(), ShardInput::Ask { token, ask: request });
    }

    /// Passes a shard's reply to the client. Polled records that cannot be delivered are released, without costing an attempt.
    pub fn complete(&mut self, token: RequestToken, reply: &Reply, cx: &mut Context) {
        let Some(mut entry) = self.remove(token) else { return };
        let undelivered = entry
            .polled
            .take()
            .filter(|_| !cx.clients.get(entry.conn).is_some_and(|s| s.has_room_for(reply)));
        entry.respond(Ok(reply), cx);
        if let (Some(group), Reply::Polled(records)) = (undelivered, reply)
            && !records.is_empty()
        {
            let what = GroupWhat::Release(records.iter().map(|record| record.handed).collect());
            let token =
                RequestToken(self.in_flight.insert(InFlight { answering: None, bytes: 0, ..entry }) as u64);
            self.retries.push((token, Request::Group(Box::new(GroupRequest { group, lease: None, what }))));
        }
    }

    /// Takes back a request that had no effect.
    pub fn returned(&mut self, token: RequestToken, request: Request) {
        if self.in_flight.get(token.0 as usize).is_some_and(|entry| entry.answering.is_none()) {
            // The shard has closed, and the claims to release ended with it.
            self.remove(token);
        } else {
            self.retries.push((token, request));
        }
    }

    /// Cancels the polls of a stream or of a whole connection. Other requests finish soon anyway.
    pub fn cancel(&mut self, conn: ConnKey, stream: Option<StreamId>, cx: &mut Context) {
        for (token, entry) in &mut self.in_flight {
            let matches = entry.conn == conn && stream.is_none_or(|stream| entry.stream == stream);
            if matches && entry.answering.as_ref().is_some_and(Answering::is_poll) {
                entry.deadline = cx.env.now;
                if let Ok(place) = cx.retry_place(entry.shard, Resource::Stream, false) {
                    cx.send(&place, ShardInput::Cancel { token: RequestToken(token as u64) });
                }
            }
        }
    }

    /// Resends the returned requests, or refuses them after their deadline.
    pub fn retry(&mut self, cx: &mut Context) {
        for (token, request) in std::mem::take(&mut self.retries) {
            let Some(entry) = self.in_flight.get(token.0 as usize) else { continue };
            let late = entry.deadline <= cx.env.now || cx.clients.get(entry.conn).is_none();
            let resource = if request.is_of_stream() { Resource::Stream } else { Resource::Cache };
            match cx.retry_place(entry.shard, resource, late && entry.answering.is_some()) {
                Ok(place) => cx.send(&place, ShardInput::Ask { token, ask: request }),
                Err(refusal) => {
                    entry.respond(Err(&refusal), cx);
                    self.remove(token);
                }
            }
        }
    }

    #[cfg(any(test, feature = "sim"))]
    pub fn held(&self) -> [(&'static str, usize); 2] {
        [("asks", self.len() + self.retries.len()), ("ask bytes", self.bytes)]
    }

    fn remove(&mut self, token: RequestToken) -> Option<InFlight> {
        self.in_flight.try_remove(token.0 as usize).inspect(|entry| self.bytes -= entry.bytes)
    }
}
