//! The memory of the pages that durable subscriptions catch up with. Scope: part of [`Readers`].
//! Invariants: a page is charged from its request until the client has acknowledged its last byte; only a subscription
//! with nothing left to write waits for a turn; one whose client has stopped reading gives its pages up to those that wait,
//! and reads them again later.
//! Not here: whose turn it is (`budgets::pool`), resuming within a frame (`projection::stream`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::quic::VarInt;
use felix_wire::id::Offset;

use super::subscriptions::{FeedKey, Sub, page_limits};
use super::{Outlet, RESET_LAGGED, Readers};
use crate::budgets::pool::{Charge, attach};
use crate::count::counters::Counter;
use crate::id::SubToken;
use crate::projection::stream::ring::{CompressedSlot, Page};
use crate::session::memory::{ClientMemory, Reservation, STALL_MAX, Usage, Waiter};
use crate::shard::mail::{Reader, ShardInput};
use crate::turn::context::Context;

/// The readers of a connection share its send window, so their pages share this size. Larger pages would only wait.
const CONNECTION_PAGE_BYTES: usize = 4 << 20;
const PAGE_BYTES_MIN: usize = 256 << 10;
/// Batches that were decompressed for one replay are kept for others, up to this part (1/n) of the read memory.
const SHARED_PART: usize = 8;
/// A smaller chunk is a frame's header or a copy, which pins no page.
const CHARGED_BYTES_MIN: usize = 512;
/// While memory is short, a subscription is parked once its client has accepted nothing for this long.
pub(super) const PARK_AFTER: Duration = Duration::from_millis(100);

/// A subscription's part of the read memory.
#[derive(Debug, Default)]
pub(super) struct Pages {
    next: NextPage,
    /// The pages that are not completely written yet, each with its end.
    held: VecDeque<(Offset, Arc<Charge>)>,
    /// The size of the latest page, if it exceeded its request because of a large or compressed batch.
    oversize_bytes: usize,
    /// The latest page was dropped for lack of memory, so the next is kept.
    was_dropped: bool,
    /// It requests no page until its stream has taken everything.
    is_parked: bool,
}

#[derive(Debug, Default)]
enum NextPage {
    #[default]
    None,
    Waiting,
    Reading {
        reservation: Reservation,
        requested_bytes: usize,
    },
}

impl Pages {
    pub(crate) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Ties a chunk to the charge of its page. `frame_end` is the end of the frame that the chunk belongs to.
    #[inline]
    pub(crate) fn charge_chunk(&mut self, chunk: Bytes, frame_end: Offset) -> Bytes {
        self.release_below(frame_end);
        match self.held.front().filter(|_| chunk.len() >= CHARGED_BYTES_MIN) {
            Some((_, charge)) => attach(chunk, Arc::clone(charge)),
            None => chunk,
        }
    }

    /// Gives up the pages that end before `offset`.
    #[inline]
    pub(crate) fn release_below(&mut self, offset: Offset) {
        while self.held.pop_front_if(|(end, _)| *end < offset).is_some() {}
    }

    /// The transport has taken every frame, and holds the charges from now on.
    #[inline]
    pub(crate) fn all_written(&mut self) {
        self.held.clear();
        self.is_parked = false;
    }

    /// Ends the request in flight, and returns its reservation and size.
    pub(crate) fn take_request(&mut self) -> Option<(Reservation, usize)> {
        match std::mem::take(&mut self.next) {
            NextPage::Reading { reservation, requested_bytes } => Some((reservation, requested_bytes)),
            other => {
                self.next = other;
                None
            }
        }
    }
}

impl Readers {
    /// Requests a page for a subscription that needs one, or queues it for its turn.
    pub(super) fn request_page(&mut self, token: SubToken, cx: &mut Context) {
        let Some((outlet, Sub { cursor: Some(cursor), pages, .. })) = self.subs.get(token) else { return };
        if !cursor.is_logged() {
            // Its pages share the memory of the ring.
            let (from, bytes_max) = cursor.request_page(connection_page_bytes(outlet, cx));
            let key = FeedKey::of(&outlet.place);
            return self.send(key, ShardInput::Pull { reader: Reader::CatchUp(token), from, bytes_max }, cx);
        }
        if pages.is_parked || !matches!(pages.next, NextPage::None) {
            return;
        }
        let (reads, client) =
            (&mut cx.clients.memory.reads, (outlet.conn, outlet.identity, Usage::Subscriptions));
        if reads.has_spare(client, ClientMemory::read_capacity(&cx.env)) {
            let charge = reads.charge(&outlet.tenant, client, 0);
            self.granted(token, charge, cx);
        } else if outlet.unwritten.is_empty() && cursor.is_idle() {
            pages.next = NextPage::Waiting;
            reads.wait(&outlet.tenant, client, Waiter::Subscription(token));
        }
    }

    /// Requests the page of a subscription whose turn has come.
    pub(in crate::turn) fn granted(&mut self, token: SubToken, charge: Charge, cx: &mut Context) {
        let Some((outlet, Sub { cursor: Some(cursor), pages, .. })) = self.subs.get(token) else { return };
        pages.next = NextPage::None;
        if !cursor.needs_page() {
            return;
        }
        let share = cx.clients.memory.page_bytes(&cx.env).min(connection_page_bytes(outlet, cx));
        let (from, bytes_max) = cursor.request_page(share);
        let requested_bytes = bytes_max.max(cursor.page_bytes());
        let reservation = Reservation::new(charge, requested_bytes.max(pages.oversize_bytes), cx.env.now);
        pages.next = NextPage::Reading { reservation, requested_bytes };
        let key = FeedKey::of(&outlet.place);
        self.send(key, ShardInput::Pull { reader: Reader::CatchUp(token), from, bytes_max }, cx);
    }

    /// Queues the frames of a page, if there is memory for them. Returns whether the subscription is live now.
    pub(super) fn take_page(
        &mut self,
        token: SubToken,
        page: &Page,
        feed_end: Offset,
        cx: &mut Context,
    ) -> bool {
        let Some((outlet, Sub { cursor: Some(cursor), pages, .. })) = self.subs.get(token) else {
            return false;
        };
        let (key, env) = (FeedKey::of(&outlet.place), &cx.env);
        let is_shared = self.feeds.get(&key).is_some_and(|feed| feed.subscribers.len() > 1);
        let mut decompress = |slot: &CompressedSlot| match is_shared {
            true => self.decompressed.records(key, slot, env.limits.read_bytes_max / SHARED_PART, env.now),
            false => slot.records(),
        };
        let (before, memory) = (cursor.held_bytes(), &cx.clients.memory);
        let is_live = cursor.take_page_with(page, feed_end, page_limits(&env.limits), &mut decompress);
        let Some((reservation, requested_bytes)) = pages.take_request() else { return is_live };
        if cursor.is_ending() {
            return false;
        }
        let bytes = page.bytes().max(cursor.held_bytes() - before);
        pages.oversize_bytes = if bytes > requested_bytes { bytes } else { 0 };
        let is_kept =
            std::mem::take(&mut pages.was_dropped) || memory.keeps(bytes, reservation.bytes(), &cx.env);
        if !is_kept && cursor.unqueue() {
            pages.was_dropped = true;
        }
        // The end of a parked frame stays, and keeps its page.
        if !cursor.is_idle() {
            pages.held.push_back((cursor.next(), Arc::new(reservation.into_charge(bytes))));
        }
        is_live && !pages.was_dropped
    }

    /// Frees what the stalled subscriptions of durable streams hold: their pages if read memory is short, and their live
    /// frames if the queues `are_full`.
    pub(super) fn park_stalled(&mut self, are_full: bool, cx: &mut Context) {
        let (is_short, mut broken) = (cx.clients.memory.is_short_for_reads(&cx.env), Vec::new());
        for (_, (outlet, Sub { cursor, pages, .. })) in &mut self.subs.0 {
            let Some(cursor) = cursor.as_mut().filter(|cursor| cursor.is_logged()) else { continue };
            if let NextPage::Reading { reservation, .. } = &mut pages.next {
                reservation.expire(cx.env.now);
                if !cursor.is_ending() {
                    continue;
                }
            }
            let is_needed = if pages.is_empty() { are_full && !cursor.is_idle() } else { is_short };
            let patience = if cursor.is_ending() { STALL_MAX } else { PARK_AFTER };
            if !is_needed || cx.env.now < outlet.wrote_at + patience || !is_unread(outlet, cx) {
                continue;
            }
            if cursor.is_ending() {
                // Its last frame names an offset after the queue.
                broken.push(outlet.token);
                continue;
            }
            cursor.park(&mut outlet.unwritten);
            pages.held.clear();
            pages.is_parked = true;
            cx.env.counters.add(Counter::SubscriptionsParked, 1);
        }
        broken.into_iter().for_each(|token| self.reset(token, cx));
    }

    /// Ends a subscription that cannot finish its frames. The client resumes after the last whole frame that it got.
    pub(super) fn reset(&mut self, token: SubToken, cx: &mut Context) {
        if let Some(&mut Outlet { conn, stream: Some(stream), .. }) = self.outlet(token) {
            cx.env.counters.add(Counter::StalledStreamsReset, 1);
            cx.clients.quic().reset(conn, stream, VarInt::from_u32(RESET_LAGGED));
        }
        self.end(token, cx);
    }
}

fn connection_page_bytes(outlet: &Outlet, cx: &mut Context) -> usize {
    let readers =
        cx.clients.get(outlet.conn).map_or(1, |session| session.reading(outlet.identity).count.max(1));
    (CONNECTION_PAGE_BYTES / readers as usize).max(PAGE_BYTES_MIN)
}

/// Whether a stream is blocked by its client, rather than by the network. Only a write beyond the send window shows that.
fn is_unread(outlet: &mut Outlet, cx: &mut Context) -> bool {
    if outlet.unwritten.is_empty() {
        return false;
    }
    let written = outlet.write_urgent(1, cx);
    cx.env.counters.add(Counter::EventBytes, written as u64);
    written == 0
}
