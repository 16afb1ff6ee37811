//! Reserves memory for the replies to page reads and polls. Scope: part of [`PendingRequests`].
//! Invariants: a page read waits its turn and is never refused for memory; a reply that cannot be kept is dropped only if
//! its request can be repeated.
//!
//! A poll may wait for records for a long time, so it reserves only what its connection's previous poll returned.

use felix_wire::limits::READ_ANSWER_BYTES_MAX;

use super::{InFlight, PendingRequests};
use crate::budgets::pool::Charge;
use crate::id::RequestToken;
use crate::session::memory::{ClientMemory, LARGE_BYTES, Reservation, Waiter};
use crate::shard::request::{Reply, Request, StreamRequest};
use crate::turn::context::{Context, Origin};

/// A request whose reply is probably large.
#[derive(Debug)]
pub(super) struct LargeRead {
    request: Request,
    /// The size of a reply to expect, if one is known.
    expected_bytes: Option<usize>,
    /// `None` while it waits for its turn.
    reservation: Option<Reservation>,
}

impl LargeRead {
    /// Returns `None` for the requests that reserve nothing.
    #[inline]
    pub(crate) fn of(entry: &InFlight, request: &Request, cx: &mut Context) -> Option<Box<LargeRead>> {
        let Origin::Client { conn, .. } = entry.origin else { return None };
        let expected_bytes = match request {
            Request::Stream(request) if matches!(**request, StreamRequest::Read { .. }) => None,
            Request::Group(_) if entry.polled.is_some() => {
                Some(Some(cx.clients.get(conn)?.polled_bytes).filter(|bytes| *bytes >= LARGE_BYTES)?)
            }
            _ => return None,
        };
        Some(Box::new(LargeRead { request: request.clone(), expected_bytes, reservation: None }))
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.reservation.is_none()
    }
}

impl PendingRequests {
    /// Sends a large read at once if memory is plentiful, and queues it otherwise. It never waits if responses are queued
    /// behind its own, because their memory is freed only after it.
    pub(super) fn reserve(&mut self, token: RequestToken, cx: &mut Context) {
        let Origin::Client { conn, stream } = self.in_flight[token.0 as usize].origin else { return };
        let Some((session, identity)) = cx.clients.get(conn).and_then(|session| {
            let identity = session.identity_on(stream)?;
            Some((session, identity))
        }) else {
            return drop(self.remove(token));
        };
        let (tenant, is_urgent) = (session.tenant_name(identity), session.has_blocked_responses(stream));
        let client = (conn, identity, session.usage_of(token));
        let reads = &mut cx.clients.memory.reads;
        if is_urgent || reads.has_spare(client, ClientMemory::read_capacity(&cx.env)) {
            let charge = reads.charge(&tenant, client, 0);
            self.granted(token, charge, cx);
        } else {
            reads.wait(&tenant, client, Waiter::Request(token));
        }
    }

    /// Sends a request whose turn has come. A page read gets no more than its share.
    pub(in crate::turn) fn granted(&mut self, token: RequestToken, charge: Charge, cx: &mut Context) {
        // The request may have been cancelled, or sent out of turn.
        let Some(entry) = self.in_flight.get_mut(token.0 as usize) else { return };
        let Some(read) = entry.large.as_mut().filter(|read| read.is_waiting()) else { return };
        let (mut request, mut bytes) = (read.request.clone(), read.expected_bytes.unwrap_or(0));
        if let Request::Stream(request) = &mut request
            && let StreamRequest::Read { bytes_max, .. } = &mut **request
        {
            let wanted = if *bytes_max == 0 { usize::MAX } else { *bytes_max };
            *bytes_max = wanted.min(READ_ANSWER_BYTES_MAX).min(cx.clients.memory.page_bytes(&cx.env));
            bytes = bytes.max(*bytes_max);
        }
        read.reservation = Some(Reservation::new(charge, bytes, cx.env.now));
        entry.deadline = cx.env.now + cx.env.limits.publish_queue_wait;
        // The shard may have moved meanwhile.
        self.resend(token, request, cx);
    }

    /// Decides whether there is memory for a reply.
    pub(super) fn judge_reply(&mut self, token: RequestToken, reply: &Reply, cx: &mut Context) -> ReplyFate {
        let Some((entry, bytes)) = self.in_flight.get_mut(token.0 as usize).zip(reply.read_bytes()) else {
            return ReplyFate::Kept;
        };
        let Origin::Client { conn, .. } = entry.origin else { return ReplyFate::Kept };
        if let Some(session) = entry.polled.as_ref().and_then(|_| cx.clients.get(conn)) {
            session.polled_bytes = bytes;
        }
        let reservation = entry.large.as_ref().and_then(|read| read.reservation.as_ref());
        if cx.clients.memory.keeps(bytes, reservation.map_or(0, Reservation::bytes), &cx.env) {
            return ReplyFate::Kept;
        }
        match entry.large.as_mut().filter(|_| entry.polled.is_none()) {
            None => ReplyFate::Dropped,
            // It has waited for this much before.
            Some(read) if read.expected_bytes.is_some() => ReplyFate::Kept,
            Some(read) => {
                (read.expected_bytes, read.reservation) = (Some(bytes), None);
                self.reserve(token, cx);
                ReplyFate::Repeated
            }
        }
    }

    /// Ends the reservations of the requests that are slow to be answered, and sends those that others are queued behind.
    pub(in crate::turn) fn review_reads(&mut self, cx: &mut Context) {
        let mut urgent = Vec::new();
        for (token, entry) in &mut self.in_flight {
            let (Some(read), Origin::Client { conn, stream }) = (&mut entry.large, entry.origin) else {
                continue;
            };
            match &mut read.reservation {
                Some(reservation) => reservation.expire(cx.env.now),
                None if cx.clients.get(conn).is_none_or(|session| session.has_blocked_responses(stream)) => {
                    urgent.push(RequestToken(token as u64));
                }
                None => {}
            }
        }
        urgent.into_iter().for_each(|token| self.reserve(token, cx));
    }
}

/// What becomes of a reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyFate {
    Kept,
    /// There is no memory for it, so its request is refused.
    Dropped,
    /// There is no memory for it, and its request will be sent again.
    Repeated,
}
