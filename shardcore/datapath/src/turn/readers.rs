//! The subscriptions and watches of a core's connections, and what the two have in common. Scope: one per core.
//! Invariants: the response precedes any event; an event stream starts with its hello; a reader ends with its connection,
//! its stream, its identity or its shard.

mod decompressed;
mod filters;
mod pages;
mod subscriptions;
mod watches;

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, StreamId, WriteOutcome, WriteState};
use felix_wire::client::{EventStreamHello, Message, ShardMoved, SubscribeCursorError};
use felix_wire::id::{Offset, SubscriptionId};
use slab::Slab;
use smallvec::SmallVec;

use super::context::Context;
use crate::admin_messages::Owner;
use crate::budgets::Budget;
use crate::budgets::shares::Holdings;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::SubToken;
use crate::logs::PageLoss;
use crate::projection::hash::Map;
use crate::projection::stream::feed::Feed;
use crate::projection::stream::subscription::KEPT_BYTES_MAX;
use crate::route::Place;
use crate::session::Reading;
use crate::session::refusal::Refusal;
use crate::session::replies::ReplyTo;
use crate::shard::cache::watch::WatchRequest;
use decompressed::Decompressed;
use felix_control::{Pool, PoolUse};
use std::sync::Arc;
use subscriptions::{FeedKey, Returned, Sub};
use watches::Watch;

/// Bytes written to one reader before the next has its turn.
const WRITE_QUANTUM_BYTES: usize = 1 << 20;
/// Smaller chunks are copied together, because quinn searches all unacknowledged chunks for each one that it sends.
const SMALL_CHUNK_BYTES: usize = 16 << 10;
const _: () = assert!(2 * SMALL_CHUNK_BYTES <= KEPT_BYTES_MAX, "a joined chunk cannot be read again");
/// A stream's first bytes, which include its hello, do not wait for the send window. The client would time out while the
/// connection's other readers fill that.
const URGENT_BYTES: usize = 128;
/// Resets a lagging event stream that is in the middle of a frame.
const RESET_LAGGED: u32 = 3;
/// A token is a serial number above a slab key. Its top bit marks a watch.
const KEY_BITS: u32 = 20;
const WATCH_BIT: u64 = 1 << 63;

const OVER_TOTAL: &str = "too many subscriptions and watches: the broker has reached max_subscriptions_total, \
                          in which each shard counts";
const OVER_SHARE: &str = "too many subscriptions and watches: the rest of the broker's \
                          max_subscriptions_total is kept for other tenants";
const OVER_CONNECTION: &str = "too many subscriptions and watches: the connection has reached \
                               max_subscriptions_per_conn, in which each shard counts";

/// Bytes of watched keys and of filters, per connection and per core.
const WATCHED_BYTES_PER_CONNECTION: usize = 4 << 20;
const WATCHED_BYTES_MAX: usize = 64 << 20;
const OVER_BYTES: &str =
    "too many watches and filters: their keys may take 4 MiB on a connection and 64 MiB on a core";

/// All subscriptions and watches of a core's connections.
#[derive(Default)]
pub(crate) struct Readers {
    subs: Table<Sub>,
    feeds: Map<FeedKey, Feed>,
    watches: Table<Watch>,
    /// Subscriptions and watches together.
    counts: Holdings,
    /// Bytes of the watches' keys and prefixes, and of the subscriptions' filters.
    watched_bytes: Holdings,
    /// Watches to retry because their shard was not served.
    retries: Vec<(SubToken, WatchRequest)>,
    /// The same for subscriptions.
    returned: Vec<Returned>,
    serial: u64,
    by_stream: Map<(ConnKey, StreamId), SubToken>,
    /// Readers with something to write.
    active: VecDeque<SubToken>,
    /// Filtered subscriptions that wait for their turn to scan.
    scanning: VecDeque<SubToken>,
    decompressed: Decompressed,
}

/// The client's end of a subscription or watch.
#[derive(Debug)]
struct Outlet {
    token: SubToken,
    conn: ConnKey,
    identity: usize,
    tenant: Arc<str>,
    place: Place,
    reply_to: ReplyTo,
    /// The event stream, once the shard has confirmed.
    stream: Option<StreamId>,
    /// Bytes that the stream has not accepted yet.
    unwritten: Bytes,
    /// When the stream last accepted any.
    wrote_at: Tick,
    written_bytes: usize,
    /// Its part of `Readers::watched_bytes`.
    watched_bytes: usize,
    reads_moved: bool,
    reads_codes: bool,
}

/// Readers of one kind. A stale token finds nothing.
struct Table<T>(Slab<(Outlet, T)>);

/// Why writing to an event stream stopped.
#[derive(PartialEq, Eq)]
enum Wrote {
    Everything,
    /// There is no flow-control credit.
    Blocked,
    Quantum,
    Closed,
}

impl Readers {
    pub(crate) fn subscription_count(&self) -> usize {
        self.subs.0.len()
    }

    pub(crate) fn watch_count(&self) -> usize {
        self.watches.0.len()
    }

    /// Whether a reader has something to write.
    pub(crate) fn has_work(&self) -> bool {
        !self.active.is_empty() || !self.scanning.is_empty()
    }

    /// The reader that writes to a stream, if it is an event stream.
    pub(crate) fn of_stream(&self, conn: ConnKey, stream: StreamId) -> Option<SubToken> {
        self.by_stream.get(&(conn, stream)).copied()
    }

    /// Queues a reader for writing.
    pub(crate) fn wake(&mut self, token: SubToken) {
        self.active.push_back(token);
    }

    /// Gives every active reader one turn to write.
    pub(crate) fn write(&mut self, cx: &mut Context) {
        for _ in 0..self.active.len() {
            match self.active.pop_front() {
                Some(token) if is_watch(token) => self.write_watch(token, cx),
                Some(token) => self.write_subscription(token, cx),
                None => break,
            }
        }
        if !self.scanning.is_empty() {
            self.scan(cx);
        }
    }

    /// Ends a reader without notifying its client.
    pub(crate) fn end(&mut self, token: SubToken, cx: &mut Context) {
        let outlet =
            if is_watch(token) { self.remove_watch(token, cx) } else { self.remove_subscription(token, cx) };
        let Some(Outlet { conn, identity, stream, tenant, watched_bytes, .. }) = outlet else { return };
        self.counts.remove(&tenant, 1);
        self.watched_bytes.remove(&tenant, watched_bytes as u64);
        if let Some(session) = cx.clients.get(conn) {
            let reading = session.reading(identity);
            (reading.count, reading.watched_bytes) =
                (reading.count - 1, reading.watched_bytes - watched_bytes);
        }
        if let Some(stream) = stream {
            self.by_stream.remove(&(conn, stream));
        }
    }

    /// Ends the readers of a closed connection.
    pub(crate) fn end_connection(&mut self, conn: ConnKey, cx: &mut Context) {
        for token in self.select(|outlet| outlet.conn == conn) {
            self.end(token, cx);
        }
    }

    /// Ends the readers of an expired identity, and sends each the position to resume from with a new token.
    pub(crate) fn expire(&mut self, conn: ConnKey, identity: usize, cx: &mut Context) {
        for token in self.select(|outlet| outlet.conn == conn && outlet.identity == identity) {
            match self.outlet(token).and_then(|outlet| outlet.stream) {
                None => self.refuse(token, &Refusal::unauthenticated(), cx),
                Some(_) if is_watch(token) => self.expire_watch(token, cx),
                Some(_) => self.expire_subscription(token, cx),
            }
        }
    }

    /// Retries watches and enforces the memory budgets.
    pub(crate) fn sweep(&mut self, cx: &mut Context) {
        let are_full = self.bound_queues(&cx.env);
        self.park_stalled(are_full, cx);
        self.report_positions(&cx.env);
        self.decompressed.expire(cx.env.now);
        self.retry_watches(cx);
        self.bound_watches(cx);
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn held(&self) -> [(&'static str, usize); 4] {
        [
            ("subscriptions", self.subscription_count()),
            ("watches", self.watch_count()),
            ("feeds", self.feeds.len()),
            ("event streams", self.by_stream.len()),
        ]
    }

    fn outlet(&mut self, token: SubToken) -> Option<&mut Outlet> {
        Some(if is_watch(token) { &mut self.watches.get(token)?.0 } else { &mut self.subs.get(token)?.0 })
    }

    fn select(&self, wanted: impl Fn(&Outlet) -> bool) -> Vec<SubToken> {
        let outlets =
            self.subs.iter().map(|(outlet, _)| outlet).chain(self.watches.iter().map(|(outlet, _)| outlet));
        outlets.filter(|outlet| wanted(outlet)).map(|outlet| outlet.token).collect()
    }

    /// The pools that refuse their largest holder.
    pub(crate) fn exhausted_pools(&self, env: &Env) -> [Option<PoolUse>; 2] {
        [
            self.counts.exhausted(Pool::Readers, env.capacity(self.limit(env))),
            self.watched_bytes.exhausted(Pool::WatchedKeys, env.capacity(WATCHED_BYTES_MAX)),
        ]
    }

    /// How many subscriptions and watches this core may hold, given those of the others.
    pub(crate) fn limit(&self, env: &Env) -> usize {
        env.claim(Budget::Readers, self.subscription_count() + self.watch_count()).min(1 << KEY_BITS)
    }

    /// Counts a new reader whose key or filter takes `watched_bytes`, or names the limit that leaves no room for it.
    fn admit(
        &mut self,
        reading: &mut Reading,
        tenant: &Arc<str>,
        watched_bytes: usize,
        env: &Env,
    ) -> Result<(), &'static str> {
        let max = self.limit(env);
        let lacks_memory = reading.watched_bytes + watched_bytes > WATCHED_BYTES_PER_CONNECTION
            || self.watched_bytes.total() as usize + watched_bytes > WATCHED_BYTES_MAX
            || watched_bytes > 0 && !self.watched_bytes.admits(tenant, env.capacity(WATCHED_BYTES_MAX));
        if self.subscription_count() + self.watch_count() >= max {
            return Err(OVER_TOTAL);
        } else if !self.counts.admits(tenant, env.capacity(max)) {
            return Err(OVER_SHARE);
        } else if reading.count >= env.limits.subscriptions_per_connection {
            return Err(OVER_CONNECTION);
        } else if lacks_memory {
            return Err(OVER_BYTES);
        }
        (reading.count, reading.watched_bytes) = (reading.count + 1, reading.watched_bytes + watched_bytes);
        self.counts.add(tenant, 1);
        self.watched_bytes.add(tenant, watched_bytes as u64);
        Ok(())
    }

    fn next_token(&mut self, key: usize) -> SubToken {
        self.serial += 1;
        SubToken(self.serial << KEY_BITS | key as u64)
    }

    /// Opens the event stream, sends `response` and returns the stream's first frame. Refuses the reader if it gets no stream.
    fn start(
        &mut self,
        token: SubToken,
        response: &Message<'_>,
        incarnation: Option<u64>,
        cx: &mut Context,
    ) -> Option<Bytes> {
        let outlet = self.outlet(token)?;
        let (conn, subscription_id) = (outlet.conn, outlet.id(&cx.env));
        let Some(stream) = cx.clients.quic().open_uni(conn) else {
            self.refuse(token, &Refusal::limit("the client allows no more event streams"), cx);
            return None;
        };
        outlet.stream = Some(stream);
        cx.session(conn, |session, cx| session.start_events(outlet.reply_to, response, incarnation, cx));
        self.by_stream.insert((conn, stream), token);
        self.wake(token);
        Some(encode(&Message::EventStreamHello(EventStreamHello { subscription_id })))
    }

    /// Fails a reader that has not started.
    fn refuse(&mut self, token: SubToken, refusal: &Refusal, cx: &mut Context) {
        let Some(outlet) = self.outlet(token) else { return };
        cx.session(outlet.conn, |session, cx| session.reply_with_refusal(outlet.reply_to, refusal, cx));
        self.end(token, cx);
    }

    /// Fails a reader whose start offset is out of range.
    fn refuse_cursor(&mut self, token: SubToken, error: SubscribeCursorError, cx: &mut Context) {
        let Some(outlet) = self.outlet(token) else { return };
        cx.session(outlet.conn, |session, cx| {
            session.reply(outlet.reply_to, &Message::SubscribeCursorError(error), cx)
        });
        self.end(token, cx);
    }
}

impl Outlet {
    fn serial(&self) -> u64 {
        (self.token.0 & !WATCH_BIT) >> KEY_BITS
    }

    fn id(&self, env: &Env) -> SubscriptionId {
        SubscriptionId(u64::from(env.core.0) << 40 | self.serial())
    }

    /// Writes the chunks of `source` to the event stream. `is_shared` means that other readers may have the same chunks.
    /// `charge` gets each chunk before the transport does.
    fn write<S>(
        &mut self,
        source: &mut S,
        is_shared: bool,
        next: impl Fn(&mut S) -> Option<&mut Bytes>,
        mut charge: impl FnMut(&S, Bytes) -> Bytes,
        cx: &mut Context,
    ) -> Wrote {
        let Some(stream) = self.stream else { return Wrote::Everything };
        let (mut written, mut chunks, may_be_lone) = (0, 0, is_shared && self.unwritten.is_empty());
        while written < WRITE_QUANTUM_BYTES {
            if self.unwritten.is_empty() {
                let Some(chunk) = next(source).map(std::mem::take) else { return Wrote::Everything };
                // The two chunks of a lone frame stay shared between its subscribers.
                let chunk = if chunks < 2 && may_be_lone { chunk } else { join_small(chunk, source, &next) };
                self.unwritten = charge(source, chunk);
                chunks += 1;
            }
            let outcome = self.write_chunk(stream, cx);
            cx.env.counters.add(Counter::EventChunks, u64::from(outcome.written > 0));
            written += outcome.written;
            cx.env.counters.add(Counter::EventBytes, outcome.written as u64);
            match outcome.state {
                WriteState::All => {}
                WriteState::Blocked => return Wrote::Blocked,
                WriteState::Stopped(_) | WriteState::Gone => return Wrote::Closed,
            }
        }
        Wrote::Quantum
    }

    #[inline]
    fn write_chunk(&mut self, stream: StreamId, cx: &mut Context) -> WriteOutcome {
        let mut outcome = cx.clients.quic().write(self.conn, stream, &mut self.unwritten);
        if outcome.state == WriteState::Blocked && self.written_bytes + outcome.written < URGENT_BYTES {
            outcome.written += self.write_urgent(URGENT_BYTES, cx);
            if self.unwritten.is_empty() {
                outcome.state = WriteState::All;
            }
        }
        if outcome.written > 0 {
            (self.wrote_at, self.written_bytes) = (cx.env.now, self.written_bytes + outcome.written);
        }
        outcome
    }

    /// Writes up to `bytes_max` beyond the send window, and returns how many bytes the client's flow control allowed.
    fn write_urgent(&mut self, bytes_max: usize, cx: &mut Context) -> usize {
        let Some(stream) = self.stream else { return 0 };
        let mut first = self.unwritten.slice(..bytes_max.min(self.unwritten.len()));
        let written = cx.clients.quic().write_urgent(self.conn, stream, &mut first).written;
        self.unwritten.advance(written);
        written
    }

    fn finish(&self, cx: &mut Context) {
        if let Some(stream) = self.stream {
            cx.clients.quic().finish(self.conn, stream);
        }
    }

    /// The last frame for a client that can resume elsewhere or with a new token. If it is empty, the stream just ends.
    fn moved_frame(&self, resume_from: Option<Offset>, env: &Env) -> Bytes {
        if !self.reads_moved || resume_from.is_none() {
            return Bytes::new();
        }
        let (subscription_id, generation) = (self.id(env), self.place.generation);
        let mut moved = ShardMoved { subscription_id, resume_from, node_id: None, addr: None, generation };
        match env.routes.owner(self.place.shard) {
            Some(Owner::Here { generation, .. }) => moved.generation = *generation,
            Some(Owner::Node { node, addr, generation }) => {
                (moved.node_id, moved.addr) = (Some(node.as_str().into()), addr.as_deref().map(Into::into));
                moved.generation = *generation;
            }
            _ => {}
        }
        encode(&Message::ShardMoved(moved))
    }

    /// The last frame when the log cannot be read.
    fn loss_frame(&self, loss: PageLoss) -> Bytes {
        let refusal = match loss {
            PageLoss::Damaged { from, next } => Refusal::damaged(from, next),
            PageLoss::Offline => Refusal::offline(),
            PageLoss::Repairing => Refusal::repairing(),
            PageLoss::TooOld(_) | PageLoss::Unreadable => Refusal::unreadable(),
        };
        encode(&refusal.to_message(self.reads_codes))
    }
}

impl<T> Default for Table<T> {
    fn default() -> Table<T> {
        Table(Slab::new())
    }
}

impl<T> Table<T> {
    fn peek(&self, token: SubToken) -> Option<&T> {
        self.0.get(key_of(token)).filter(|(outlet, _)| outlet.token == token).map(|(_, reader)| reader)
    }

    fn get(&mut self, token: SubToken) -> Option<&mut (Outlet, T)> {
        self.0.get_mut(key_of(token)).filter(|(outlet, _)| outlet.token == token)
    }

    fn remove(&mut self, token: SubToken) -> Option<(Outlet, T)> {
        self.peek(token)?;
        self.0.try_remove(key_of(token))
    }

    fn iter(&self) -> impl Iterator<Item = &(Outlet, T)> {
        self.0.iter().map(|(_, entry)| entry)
    }
}

/// Extends a small chunk with the small chunks that follow it in `source`.
fn join_small<S>(first: Bytes, source: &mut S, next: impl Fn(&mut S) -> Option<&mut Bytes>) -> Bytes {
    let (mut bytes, mut parts) = (first.len(), SmallVec::<[Bytes; 16]>::from_iter([first]));
    while bytes < SMALL_CHUNK_BYTES
        && let Some(chunk) = next(source).filter(|chunk| chunk.len() < SMALL_CHUNK_BYTES)
    {
        bytes += chunk.len();
        parts.push(std::mem::take(chunk));
    }
    if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() }
}

fn key_of(token: SubToken) -> usize {
    (token.0 % (1 << KEY_BITS)) as usize
}

fn is_watch(token: SubToken) -> bool {
    token.0 & WATCH_BIT != 0
}

fn encode(message: &Message<'_>) -> Bytes {
    let mut out = BytesMut::new();
    message.encode_frame(&mut out);
    out.freeze()
}
