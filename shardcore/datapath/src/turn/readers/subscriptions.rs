//! Subscriptions, and the one feed per shard that they share. Scope: part of [`Readers`].
//! Invariants: a feed ends with its last subscription.
//! Not here: a subscription's queue and its slow-reader policy (`projection::stream`).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_runtime::quic::ConnKey;
use felix_wire::client::{
    CursorErrorReason, Message, StreamDeleted, SubscribeCursorError, Subscribed, SubscriptionLagged,
};
use felix_wire::id::{Generation, Offset};

use super::pages::{PARK_AFTER, Pages};
use super::{Outlet, Readers, Wrote, encode};
use crate::admin_messages::{CoreLimits, Routes, StreamName};
use crate::budgets::Budget;
use crate::count::counters::Counter;
use crate::count::tenants::{TenantCount, TenantSlot};
use crate::env::Env;
use crate::id::{Resource, ShardId, SubToken};
use crate::logs::PageLoss;
use crate::projection::stream::feed::{Feed, PULL_BYTES};
use crate::projection::stream::frame::{Frame, FrameLimits};
use crate::projection::stream::ring::Page;
use crate::projection::stream::subscription::{
    PageLimits, QueueLimits, SlowSubscriber, Subscription, SubscriptionKind,
};
use crate::route::Place;
use crate::session::SubscribeAction;
use crate::session::inspect::{ListPlace, ListQuery};
use crate::session::refusal::Refusal;
use crate::session::replies::ReplyTo;
use crate::shard::mail::{Ending, FromShard, Reader, ShardInput, ShardOutput};
use crate::turn::context::Context;
use crate::turn::listing::ListRow;
use crate::turn::traced;

/// The minimum capacity of a subscriber's queue.
const QUEUE_BYTES_MIN: usize = 256 << 10;
/// The memory of a filter's value, besides its bytes.
const FILTER_VALUE_BYTES: usize = 96;

/// A moved shard has two feeds until its old owner has closed it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct FeedKey {
    shard: ShardId,
    generation: Generation,
}

impl FeedKey {
    pub(super) fn of(place: &Place) -> FeedKey {
        FeedKey { shard: place.shard, generation: place.generation }
    }
}

#[derive(Debug)]
pub(super) struct Sub {
    request: SubscribeAction,
    since: Tick,
    tenant: TenantSlot,
    queue: QueueLimits,
    /// Set once the shard has confirmed.
    pub(super) cursor: Option<Subscription>,
    pub(super) pages: Pages,
    /// It is in `Readers::scanning`.
    pub(super) awaits_scan: bool,
    /// It ends only to be retried.
    returned: bool,
}

/// A subscription that waits for a replicated shard's leader to serve.
pub(super) struct Returned {
    conn: ConnKey,
    request: SubscribeAction,
    since: Tick,
}

impl Readers {
    /// Sends a granted subscription to its shard.
    pub(crate) fn subscribe(&mut self, conn: ConnKey, request: SubscribeAction, cx: &mut Context) {
        self.subscribe_since(conn, request, cx.env.now, cx);
    }

    /// Resends the returned subscriptions, or redirects them, or refuses them after their deadline.
    pub(crate) fn retry_subscriptions(&mut self, cx: &mut Context) {
        for Returned { conn, request, since } in std::mem::take(&mut self.returned) {
            let late = since + cx.env.limits.publish_queue_wait <= cx.env.now
                || cx.clients.get(conn).is_none_or(|session| session.is_expired(request.identity));
            match request.place.try_map(|place| cx.retry_place(place.shard, Resource::Stream, late)) {
                Ok(place) => self.subscribe_since(conn, SubscribeAction { place, ..request }, since, cx),
                Err(refusal) => {
                    let reply_to = ReplyTo { stream: request.stream, slot: request.slot };
                    cx.session(conn, |session, cx| session.reply_with_refusal(reply_to, &refusal, cx));
                }
            }
        }
    }

    fn subscribe_since(&mut self, conn: ConnKey, request: SubscribeAction, since: Tick, cx: &mut Context) {
        let SubscribeAction { identity, start, reads_moved, reads_codes, .. } = request;
        let (place, reply_to, limits) =
            (*request.place.get(), ReplyTo { stream: request.stream, slot: request.slot }, &cx.env.limits);
        let Some(session) = cx.clients.get(conn) else { return };
        let tenant = session.tenant_name(identity);
        let filters =
            request.filter.as_deref().into_iter().chain(request.permitted.as_deref().unwrap_or_default());
        let watched_bytes: usize =
            filters.map(|filter| filter.byte_count() + FILTER_VALUE_BYTES * filter.value_count()).sum();
        if let Err(limit) = self.admit(session.reading(identity), &tenant, watched_bytes, &cx.env) {
            cx.session(conn, |s, cx| s.reply_with_refusal(reply_to, &Refusal::limit(limit), cx));
            return;
        }
        let frames = request.queue_frames.filter(|n| *n > 0).unwrap_or(limits.subscriber_queue_frames);
        let queue = QueueLimits {
            frames_max: frames.min(limits.subscriber_queue_frames_max) as usize,
            bytes_max: limits.subscriber_queue_bytes,
        };
        let token = self.next_token(self.subs.0.vacant_key());
        self.subs.0.insert((
            Outlet {
                token,
                conn,
                identity,
                tenant,
                place,
                reply_to,
                stream: None,
                unwritten: Bytes::new(),
                wrote_at: cx.env.now,
                written_bytes: 0,
                watched_bytes,
                reads_moved,
                reads_codes,
            },
            Sub {
                request,
                since,
                tenant: session.tenant_slot(identity),
                queue,
                cursor: None,
                pages: Pages::default(),
                awaits_scan: false,
                returned: false,
            },
        ));
        self.feeds
            .entry(FeedKey::of(&place))
            .or_insert_with(|| Feed::new(place.core))
            .subscribers
            .push(token);
        let hold = limits.slow_subscriber == SlowSubscriber::Block;
        cx.send(&place, ShardInput::Subscribe { token, start, hold });
    }

    /// Takes a shard's output for a subscription or a feed.
    pub(crate) fn handle(&mut self, output: FromShard, cx: &mut Context) {
        let key = FeedKey { shard: output.shard, generation: output.generation };
        match output.what {
            ShardOutput::Subscribed { token, start, end, live, logged } => {
                self.confirm(token, start..end, live, logged, cx)
            }
            ShardOutput::SubscribeRefused { token, too_old, requested, available } => {
                let reason = if too_old { CursorErrorReason::TooOld } else { CursorErrorReason::InFuture };
                self.refuse_cursor(token, SubscribeCursorError { reason, requested, available }, cx);
            }
            ShardOutput::SubscribeMoved { token }
                if cx.env.routes.cluster.replicas.contains_key(&key.shard) =>
            {
                let Some((outlet, sub)) = self.subs.get(token) else { return };
                sub.returned = true;
                self.returned.push(Returned {
                    conn: outlet.conn,
                    request: sub.request.clone(),
                    since: sub.since,
                });
                self.end(token, cx);
            }
            ShardOutput::SubscribeMoved { token } => {
                self.refuse(token, &Refusal::not_ready(&cx.env.routes, key.shard), cx)
            }
            ShardOutput::Page { reader: Reader::Live, page } => self.live_page(key, &page, cx),
            ShardOutput::Page { reader: Reader::CatchUp(token), page } => {
                self.catch_up_page(token, &page, cx)
            }
            ShardOutput::PageLost { token, why } => self.page_lost(token, why, cx),
            ShardOutput::Ended { why, rest } => self.end_feed(key, why, &rest, cx),
            _ => unreachable!("not an output for subscriptions"),
        }
    }

    /// Describes the subscriptions to the streams that `query` selects.
    pub(crate) fn list(&self, query: &ListQuery, cx: &mut Context) -> Vec<ListRow> {
        let rows = self.subs.iter().filter_map(|(outlet, sub)| {
            let ShardId { stream, shard } = outlet.place.shard;
            let route = cx.env.routes.route(stream).filter(|route| query.wants_stream(&route.name))?;
            let StreamName { tenant, namespace, stream } = route.name.clone();
            let subscriber = u64::from(cx.env.core.0) << 48 | outlet.serial();
            let (connection, subject) = cx.clients.get(outlet.conn)?.names(outlet.identity);
            let cursor = sub.cursor.as_ref();
            Some(ListRow {
                place: ListPlace { tenant, namespace, stream, shard, subscriber },
                id: cursor.map(|_| outlet.id(&cx.env)),
                connection,
                peer: cx.clients.quic().remote_address(outlet.conn).map(|address| address.to_string()),
                subject,
                depth: cursor.map_or(0, |cursor| cursor.depth() as u64),
                capacity: sub.queue.frames_max as u64,
                dropped: cursor.map_or(0, Subscription::dropped),
                position: cursor.map(Subscription::undelivered),
                tail: self.feeds.get(&FeedKey::of(&outlet.place)).map_or(Offset(0), Feed::end),
                age_ms: u64::try_from(cx.env.now.saturating_since(sub.since).as_millis()).unwrap_or(u64::MAX),
            })
        });
        rows.collect()
    }

    pub(super) fn write_subscription(&mut self, token: SubToken, cx: &mut Context) {
        let Some((outlet, Sub { cursor: Some(cursor), tenant, pages, awaits_scan, .. })) =
            self.subs.get(token)
        else {
            return;
        };
        if cursor.is_broken() {
            return self.reset(token, cx);
        }
        let (key, is_live) = (FeedKey::of(&outlet.place), cursor.is_live());
        let charge = |cursor: &Subscription, chunk| pages.charge_chunk(chunk, cursor.undelivered());
        let wrote = outlet.write(cursor, is_live, Subscription::chunk, charge, cx);
        if wrote == Wrote::Everything && cursor.needs_scan() {
            pages.release_below(cursor.undelivered());
            if !std::mem::replace(awaits_scan, true) {
                self.scanning.push_back(token);
            }
        } else if wrote == Wrote::Everything {
            pages.all_written();
        }
        if let Some(sampled) = cursor.sampled.as_mut().filter(|sampled| !sampled.is_empty()) {
            traced::sent(std::mem::take(sampled), key.shard, outlet.conn, outlet.identity, cx);
        }
        let delivered = cursor.take_delivered();
        cx.env.counters.add(Counter::EventFrames, delivered.frames);
        cx.clients.tenants().add(*tenant, TenantCount::DeliveredRecords, delivered.records);
        cx.clients.tenants().add(*tenant, TenantCount::DeliveredBytes, delivered.payload_bytes);
        match wrote {
            Wrote::Closed => return self.end(token, cx),
            Wrote::Quantum => self.wake(token),
            Wrote::Everything if cursor.is_done() => {
                outlet.finish(cx);
                return self.end(token, cx);
            }
            Wrote::Everything | Wrote::Blocked if cursor.needs_page() => self.request_page(token, cx),
            Wrote::Everything | Wrote::Blocked => {}
        }
        self.pull(key, cx);
    }

    pub(super) fn remove_subscription(&mut self, token: SubToken, cx: &mut Context) -> Option<Outlet> {
        let (outlet, sub) = self.subs.remove(token)?;
        cx.env.counters.add(Counter::SubscriberDisconnects, u64::from(!sub.returned));
        cx.env
            .counters
            .add(Counter::SubscribeDropped, sub.cursor.map_or(0, |mut cursor| cursor.take_dropped()));
        let key = FeedKey::of(&outlet.place);
        let Some(feed) = self.feeds.get_mut(&key) else { return Some(outlet) };
        feed.subscribers.retain(|other| *other != token);
        if feed.subscribers.is_empty() {
            self.send(key, ShardInput::Unlink, cx);
            self.feeds.remove(&key);
            if self.feeds.is_empty() {
                self.decompressed.clear();
            }
        } else {
            self.release(key, token, cx);
        }
        Some(outlet)
    }

    pub(super) fn expire_subscription(&mut self, token: SubToken, cx: &mut Context) {
        let Some((outlet, Sub { cursor: Some(cursor), .. })) = self.subs.get(token) else { return };
        cursor.end(outlet.moved_frame(Some(cursor.undelivered()), &cx.env), false);
        let key = FeedKey::of(&outlet.place);
        self.wake(token);
        self.release(key, token, cx);
    }

    /// Ends the subscriptions whose stream has gained shards since `old`, if their clients would miss those shards.
    pub(crate) fn end_outgrown(&mut self, old: &Routes, cx: &mut Context) {
        let has_grown = |stream| {
            let routes =
                cx.env.routes.route(stream).filter(|new| new.growth.is_some()).zip(old.route(stream));
            routes.is_some_and(|(new, old)| new.routed_shards() > old.routed_shards())
        };
        let outgrown = self
            .subs
            .iter()
            .filter(|(outlet, sub)| !sub.request.follows_growth && has_grown(outlet.place.shard.stream));
        for token in outgrown.map(|(outlet, _)| outlet.token).collect::<Vec<_>>() {
            let Some((outlet, Sub { cursor: Some(cursor), .. })) = self.subs.get(token) else {
                self.refuse(token, &Refusal::shards_added(), cx);
                continue;
            };
            cursor.end(encode(&Refusal::shards_added().to_message(outlet.reads_codes)), true);
            let key = FeedKey::of(&outlet.place);
            self.wake(token);
            self.release(key, token, cx);
        }
    }

    /// Counts dropped records and keeps the queues within the core's budget. Returns whether they exceed it. Subscriptions
    /// that keep up with their feed share frames, so only the longest of those queues counts.
    pub(super) fn bound_queues(&mut self, env: &Env) -> bool {
        let (mut shared, mut private, mut behind) = (0, 0, Vec::new());
        for feed in self.feeds.values() {
            let mut longest = 0;
            for token in &feed.subscribers {
                match self.subs.peek(*token) {
                    // The read memory pays for pages.
                    Some(Sub { pages, .. }) if !pages.is_empty() => {}
                    Some(Sub { cursor: Some(cursor), .. }) if cursor.is_behind(feed.end()) => {
                        private += cursor.queue_bytes();
                        behind.push(*token);
                    }
                    Some(Sub { cursor: Some(cursor), .. }) => longest = longest.max(cursor.queue_bytes()),
                    _ => {}
                }
            }
            shared += longest;
        }
        let max = env.claim(Budget::SubscriberQueues, shared + private);
        let are_full = shared + private > max;
        for token in behind.iter().filter(|_| are_full) {
            if let Some((outlet, Sub { cursor: Some(cursor), .. })) = self.subs.get(*token)
                && env.now >= outlet.wrote_at + PARK_AFTER
            {
                cursor.shed((max.saturating_sub(shared) / behind.len()).max(QUEUE_BYTES_MIN));
            }
        }
        let share = if shared > max { max / self.feeds.len() } else { usize::MAX };
        for cursor in self.subs.0.iter_mut().filter_map(|(_, (_, sub))| sub.cursor.as_mut()) {
            cursor.set_queue_bytes_max(share.max(QUEUE_BYTES_MIN).min(env.limits.subscriber_queue_bytes));
            env.counters.add(Counter::SubscribeDropped, cursor.take_dropped());
        }
        are_full
    }

    /// Starts a subscription that first has to catch up on `backlog`.
    fn confirm(
        &mut self,
        token: SubToken,
        backlog: Range<Offset>,
        live: Offset,
        logged: bool,
        cx: &mut Context,
    ) {
        let Some((outlet, sub)) = self.subs.get(token) else { return };
        let SubscribeAction { offsets, skips, view, features, queue_frames, .. } = sub.request;
        let (key, env) = (FeedKey::of(&outlet.place), &cx.env);
        let kind = SubscriptionKind {
            limits: sub.queue,
            policy: env.limits.slow_subscriber,
            logged,
            offsets,
            skips,
            view,
            features,
        };
        let response = Message::Subscribed(Subscribed {
            subscription_id: outlet.id(env),
            start_offset: offsets.then_some(backlog.start),
            live_offset: offsets.then_some(live),
            queue_capacity: queue_frames.map(|_| u32::try_from(sub.queue.frames_max).unwrap_or(u32::MAX)),
            // Offsets of a log survive restarts.
            boot: (offsets && !logged).then_some(env.boot ^ (key.shard.stream.0 << 32) ^ key.generation.0),
        });
        let incarnation =
            env.routes.route(key.shard.stream).filter(|_| logged).map(|route| route.incarnation.0);
        let Some((hello, (_, sub))) = self.start(token, &response, incarnation, cx).zip(self.subs.get(token))
        else {
            return;
        };
        let cursor = Subscription::new(backlog.start, backlog.end, kind, hello);
        let cursor = cursor.filtered(sub.request.filter.clone()).limited_to(sub.request.permitted.clone());
        let cursor = sub.cursor.insert(cursor);
        cursor.sampled = cx.clients.spans.as_ref().map(|_| Vec::new());
        if let Some(feed) = self.feeds.get_mut(&key) {
            feed.is_traced = cursor.sampled.is_some();
            feed.confirmed(backlog.end);
        }
        self.pull(key, cx);
    }

    fn live_page(&mut self, key: FeedKey, page: &Page, cx: &mut Context) {
        let Some(mut feed) = self.feeds.remove(&key) else { return };
        let subscribers = std::mem::take(&mut feed.subscribers);
        feed.take_page(page, page_limits(&cx.env.limits).live, |frame| self.offer(&subscribers, &frame));
        feed.subscribers = subscribers;
        self.feeds.insert(key, feed);
        self.pull(key, cx);
    }

    fn offer(&mut self, subscribers: &[SubToken], frame: &Arc<Frame>) {
        for token in subscribers {
            let Some((_, Sub { cursor: Some(cursor), .. })) = self.subs.get(*token) else { continue };
            let idle = cursor.is_idle();
            if cursor.offer(frame) && idle {
                self.wake(*token);
            }
        }
    }

    fn catch_up_page(&mut self, token: SubToken, page: &Page, cx: &mut Context) {
        let Some(key) = self.subs.get(token).map(|(outlet, _)| FeedKey::of(&outlet.place)) else { return };
        // Without a feed the subscription is ending, and ignores the page.
        let feed_end = self.feeds.get(&key).map_or(Offset(u64::MAX), Feed::end);
        let is_live = self.take_page(token, page, feed_end, cx);
        let Some((_, Sub { cursor: Some(cursor), .. })) = self.subs.get(token) else { return };
        if let Some(Range { start: from, end: next }) = cursor.take_unreadable() {
            return self.page_lost(token, PageLoss::Damaged { from, next }, cx);
        }
        match is_live {
            true => self.release(key, token, cx),
            false => self.pull(key, cx),
        }
        self.wake(token);
    }

    fn page_lost(&mut self, token: SubToken, loss: PageLoss, cx: &mut Context) {
        let Some((outlet, Sub { cursor: Some(cursor), request, pages, .. })) = self.subs.get(token) else {
            return;
        };
        pages.take_request();
        match loss {
            PageLoss::TooOld(_) if request.reads_lagged && request.offsets => {
                let last =
                    SubscriptionLagged { subscription_id: outlet.id(&cx.env), resume_from: cursor.next() };
                cursor.end(encode(&Message::SubscriptionLagged(last)), true);
            }
            PageLoss::TooOld(oldest) => cursor.lose_until(oldest),
            loss => cursor.end(outlet.loss_frame(loss), true),
        }
        self.wake(token);
    }

    fn end_feed(&mut self, key: FeedKey, why: Ending, rest: &Page, cx: &mut Context) {
        let Some(mut feed) = self.feeds.remove(&key) else { return };
        let (subscribers, limits) = (std::mem::take(&mut feed.subscribers), page_limits(&cx.env.limits));
        for token in &subscribers {
            if let Some((_, Sub { cursor: Some(cursor), .. })) = self.subs.get(*token) {
                cursor.take_rest(rest, limits);
            }
        }
        feed.take_rest(rest, limits.live, |frame| self.offer(&subscribers, &frame));
        for token in subscribers {
            let Some((outlet, Sub { cursor: Some(cursor), request, .. })) = self.subs.get(token) else {
                self.refuse(token, &Refusal::unavailable("moving"), cx);
                continue;
            };
            let last = match why {
                Ending::Moved if cursor.is_logged() => {
                    outlet.moved_frame(Some(cursor.resume_from()), &cx.env)
                }
                // In memory, a new generation counts from 0 again.
                Ending::Moved => outlet.moved_frame(Some(Offset(0)), &cx.env),
                Ending::Deleted if request.reads_deleted => {
                    encode(&Message::StreamDeleted(StreamDeleted { subscription_id: outlet.id(&cx.env) }))
                }
                Ending::Deleted => Bytes::new(),
            };
            cursor.end(last, true);
            self.wake(token);
        }
    }

    /// Unpins what the shard kept for a subscription that has caught up or ended, and resumes the feed.
    fn release(&mut self, key: FeedKey, token: SubToken, cx: &mut Context) {
        if cx.env.limits.slow_subscriber == SlowSubscriber::Block {
            self.send(key, ShardInput::Release { token }, cx);
        }
        self.pull(key, cx);
    }

    /// Requests the feed's next page, unless a request is in flight or a subscriber blocks it.
    fn pull(&mut self, key: FeedKey, cx: &mut Context) {
        let blocks = |token| {
            self.subs.peek(token).and_then(|sub| sub.cursor.as_ref()).is_some_and(Subscription::blocks)
        };
        if let Some(from) = self.feeds.get_mut(&key).and_then(|feed| feed.wants_pull(blocks)) {
            self.send(key, ShardInput::Pull { reader: Reader::Live, from, bytes_max: PULL_BYTES }, cx);
        }
    }

    pub(super) fn send(&self, key: FeedKey, input: ShardInput, cx: &mut Context) {
        if let Some(feed) = self.feeds.get(&key) {
            cx.send(&Place::new(key.shard, feed.owner, key.generation), input);
        }
    }
}

pub(super) fn page_limits(limits: &CoreLimits) -> PageLimits {
    PageLimits {
        live: FrameLimits { records_max: limits.live_frame_records, bytes_max: limits.live_frame_bytes },
        history: FrameLimits {
            records_max: limits.history_frame_records,
            bytes_max: limits.history_frame_bytes,
        },
    }
}
