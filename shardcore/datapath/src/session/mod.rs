//! One client connection: its streams, their identities, and the limits on outstanding requests. Sans-io.
//! Scope: one per connection, on the core the connection landed on. Owns: the streams and identities of the connection.
//! Invariants: an unauthenticated stream is served only `auth`; backpressure on one stream never blocks another.
//! Not here: where requests go (`turn`), subscriptions (`projection::stream`).

pub(crate) mod acks;
mod auth;
mod bundle;
pub mod cache;
mod deadlines;
mod events;
mod frames;
mod group;
mod identities;
pub(crate) mod inspect;
mod keys;
mod lease;
mod log;
pub(crate) mod memory;
pub(crate) mod metadata;
mod partial;
mod publish;
pub mod refusal;
pub(crate) mod replies;
mod request;
pub mod stream;
#[cfg(test)]
mod tests;
pub(crate) mod topology;
mod watch;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, Dir, Quic, ReadOutcome, StreamId, VarInt};
use felix_wire::client::{Message, NotLeader, Records};
use felix_wire::features::Features;
use felix_wire::frame::FrameReader;
use felix_wire::id::{CoreId, Generation, ProducerId, RequestId, Sequence};

use crate::access::{Access, Granted, Principal};
use crate::admin_messages::{CoreLimits, Keys, Routes};
use crate::count::counters::{CoreCounters, Counter};
use crate::count::tenants::{TenantSlot, Tenants};
use crate::env::Env;
use crate::host::Hosts;
use crate::projection::cache::interest::Interest;
use crate::projection::cache::watch::WatchFrom;
use crate::projection::group::ConnectionId;
use crate::projection::hash::HashState;
use crate::projection::producer::ProducerIds;
use crate::projection::stream::frame::View;
use crate::route::Place;
use crate::shard::mail::{Ids, Start};
use crate::shard::request::{Reply, Request};
use acks::{AckSlot, Outcome};
use cache::{ReplyFormat, Wording, write_refusal, write_response};
use identities::Identity;
pub(crate) use identities::Reading;
use inspect::ListQuery;
use memory::{ClientMemory, Intake};
use refusal::Refusal;
use replies::{ReplySlot, ReplyTo};
use stream::{OUT_BYTES_MAX, Phase, Stream};

/// Violations within the window that close the connection.
const VIOLATIONS_MAX: u32 = 8;
const VIOLATIONS_WINDOW: Duration = Duration::from_secs(10);
/// How long a stream waits for a key set before it is refused.
const KEYS_WAIT: Duration = Duration::from_secs(5);
/// A shared connection starts with this fraction (1/n) of the usual window. A gateway has dozens of them, and the budget
/// must have room for their held streams.
const SHARED_WINDOW_SHARE: usize = 8;
/// Unread response bytes, over all streams, above which none of the connection's streams is read.
const UNREAD_BYTES_MAX: usize = 4 << 20;
/// Unread response bytes above which reads of values are refused, since many large values could be in flight.
const UNREAD_VALUES_MAX: usize = 64 << 20;
/// The most held streams per connection that get extra flow-control credit. The published client has 12 publish
/// streams.
const HELD_CREDIT_STREAMS_MAX: usize = 12;
/// The initial limit on bidirectional streams: enough for a client that opens its streams before the first response.
pub const STREAMS_FIRST: u32 = 64;

/// Application close codes. The last two are this broker's additions to the protocol.
pub const CLOSE_SHUTDOWN: u32 = 0;
pub const CLOSE_AUTH: u32 = 1;
pub const CLOSE_PROTOCOL: u32 = 2;

/// What a session sees of its core.
pub struct Cx<'a> {
    pub now: Tick,
    /// Seconds since 1970.
    pub now_s: u64,
    pub core: CoreId,
    pub cores: u16,
    pub draining: bool,
    pub quic: &'a mut Quic,
    pub limits: &'a CoreLimits,
    pub access: &'a mut Access,
    pub keys: &'a Keys,
    pub routes: &'a Routes,
    pub counters: &'a CoreCounters,
    pub tenants: &'a mut Tenants,
    /// Receive windows granted to authenticated connections of the core.
    pub windows_bytes: &'a mut usize,
    pub(crate) memory: &'a mut ClientMemory,
    /// Streams to flush later in this turn.
    pub(crate) touched: &'a mut Vec<(ConnKey, StreamId)>,
    pub producer_ids: &'a mut ProducerIds,
    pub scratch: &'a mut String,
    pub actions: &'a mut Vec<Action>,
    /// For requests that a host can serve while they are still in the receive buffer.
    pub hosts: &'a mut Hosts,
    pub env: &'a Env,
}

/// Work that a session hands to its core.
#[derive(Debug)]
pub enum Action {
    /// Settled with `Session::settle`.
    Publish(Publish),
    /// Each publish of the run is settled like a single publish.
    PublishRun(PublishRun),
    /// Answered with `Session::reply_to_request`.
    Request(Box<RequestAction>),
    /// Answered with `Session::reply_to_list`.
    List(Box<ListAction>),
    /// Answered with `Session::reply`; counted in `Stream::awaiting` until then.
    Subscribe(Box<SubscribeAction>),
    /// Answered with `Session::reply`, as a subscription is.
    Watch(Box<WatchAction>),
    /// A newer key set is needed; `Session::keys_changed` follows.
    NeedKeys { tenant: Arc<str>, kid: Arc<str> },
    /// The connection is to be closed.
    Close { code: u32, reason: &'static str },
}

/// A granted publish.
#[derive(Debug)]
pub struct Publish {
    pub stream: StreamId,
    pub tenant: TenantSlot,
    pub place: Granted<Place>,
    pub records: Records,
    pub producer: Option<(ProducerId, Sequence)>,
    pub ids: Ids,
    pub ack: Option<AckSlot>,
}

/// Consecutive granted publishes from one stream to one shard, none of them idempotent.
#[derive(Debug)]
pub struct PublishRun {
    pub stream: StreamId,
    pub tenant: TenantSlot,
    pub place: Granted<Place>,
    /// The records of all the publishes.
    pub records: Records,
    pub parts: Vec<Part>,
}

/// One publish of a run.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    pub records: u32,
    pub ack: Option<AckSlot>,
}

/// A granted request that a shard carries out.
#[derive(Debug)]
pub struct RequestAction {
    pub stream: StreamId,
    pub place: Granted<Place>,
    pub slot: ReplySlot,
    pub request: Request,
    pub format: ReplyFormat,
}

/// A request to list the subscriptions of all cores.
#[derive(Debug)]
pub struct ListAction {
    pub stream: StreamId,
    pub slot: ReplySlot,
    pub request_id: RequestId,
    pub query: ListQuery,
}

/// A granted subscription.
#[derive(Clone, Debug)]
pub struct SubscribeAction {
    pub stream: StreamId,
    pub slot: ReplySlot,
    pub place: Granted<Place>,
    pub start: Start,
    /// Events carry offsets.
    pub offsets: bool,
    /// The client is notified of offsets that hold no record.
    pub skips: bool,
    pub view: View,
    pub filter: Option<Arc<felix_wire::client::filter::Filter>>,
    /// If the token may read only some keys, each record must also match one of these.
    pub permitted: Option<Arc<[felix_wire::client::filter::Filter]>>,
    pub features: Features,
    pub queue_frames: Option<u32>,
    pub identity: usize,
    /// The client picks up shards that are added.
    pub follows_growth: bool,
    /// Which end-of-subscription notices the client understands.
    pub reads_moved: bool,
    pub reads_deleted: bool,
    pub reads_lagged: bool,
    pub reads_codes: bool,
}

/// A granted watch.
#[derive(Debug)]
pub struct WatchAction {
    pub stream: StreamId,
    pub slot: ReplySlot,
    pub place: Granted<Place>,
    pub interest: Interest,
    pub from: WatchFrom,
    pub identity: usize,
    /// Which end-of-watch notices the client understands.
    pub reads_moved: bool,
    pub reads_codes: bool,
}

/// The result of `Session::pump`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pumped {
    pub bytes: usize,
    /// The budget ran out before the stream's data did.
    pub again: bool,
}

/// The state of one client connection.
#[derive(Debug)]
pub struct Session {
    key: ConnKey,
    /// Unique within the broker, and never reused.
    number: ConnectionId,
    opened: Tick,
    streams: HashMap<StreamId, Stream, HashState>,
    identities: Vec<Identity>,
    /// Bytes in reassembly over all streams, and the one stream that may go over the bound.
    partial_bytes: usize,
    partial_owner: Option<StreamId>,
    /// Streams that wait for room in the partial-frame budget.
    partial_waiting: Vec<StreamId>,
    intake: Intake,
    /// The size of the latest reply to a poll, which the next poll reserves.
    pub(crate) polled_bytes: usize,
    /// Unread replies over all streams as of their last flush, and the streams that wait for them to be read.
    unread_bytes: usize,
    /// How many streams the client may have open once it has authenticated.
    streams_allowed: u32,
    crowded_out: Vec<StreamId>,
    violations: u32,
    violations_since: Tick,
    next_check: Option<Tick>,
    no_identity_since: Option<Tick>,
    /// Its tenant may have no more connections, so it must give up its slot by then unless it authenticates.
    turned_away_until: Option<Tick>,
    /// The earliest deadline of a stream that waits for keys.
    keys_due: Option<Tick>,
    closing: bool,
    /// Streams that the broker has stopped reading, as backpressure.
    held_streams: usize,
    /// This connection's share of the core's budget for receive windows.
    pub window_bytes: usize,
    /// The readers of the identities that are not callers.
    reading: Reading,
    /// Its first stream named a caller, so it carries the work of many, and none may hold up the others.
    is_shared: bool,
    /// The stream that last requested `watch_leaders` notices.
    leader_watch: Option<StreamId>,
}

impl Session {
    /// Creates the session after the handshake. `number` must be unique within the broker.
    pub fn new(key: ConnKey, number: ConnectionId, now: Tick) -> Session {
        Session {
            key,
            number,
            opened: now,
            streams: HashMap::default(),
            identities: Vec::new(),
            partial_bytes: 0,
            partial_owner: None,
            partial_waiting: Vec::new(),
            intake: Intake::Idle,
            polled_bytes: 0,
            unread_bytes: 0,
            streams_allowed: 0,
            crowded_out: Vec::new(),
            violations: 0,
            violations_since: now,
            next_check: None,
            no_identity_since: None,
            turned_away_until: None,
            keys_due: None,
            closing: false,
            held_streams: 0,
            window_bytes: 0,
            reading: Reading::default(),
            is_shared: false,
            leader_watch: None,
        }
    }

    /// Whether any stream has authenticated.
    fn is_authenticated(&self) -> bool {
        !self.identities.is_empty()
    }

    /// Whether every request is answered and every response written.
    pub fn is_settled(&self) -> bool {
        self.streams.values().all(|s| s.is_settled() && s.out_bytes() == 0 && s.unsettled == 0)
    }

    /// The tenant of a stream, for fair scheduling. `None` before authentication.
    pub(crate) fn tenant_of(&self, stream: StreamId) -> Option<&Arc<str>> {
        match self.streams.get(&stream)?.phase {
            Phase::Open { identity } => self.identities.get(identity).map(|i| &i.principal.tenant),
            _ => None,
        }
    }

    /// The identity that a stream has authenticated as.
    pub(crate) fn identity_on(&self, stream: StreamId) -> Option<usize> {
        self.streams.get(&stream)?.identity
    }

    /// Who a stream has authenticated as.
    pub(crate) fn principal_of(&self, stream: StreamId) -> Option<&Arc<Principal>> {
        Some(&self.identities.get(self.streams.get(&stream)?.identity?)?.principal)
    }

    /// The metrics slot of the identity's tenant.
    pub(crate) fn tenant_slot(&self, identity: usize) -> TenantSlot {
        self.identities.get(identity).map_or(TenantSlot::SHARED, |i| i.tenant)
    }

    /// Whether all of the identity's tokens have expired.
    pub(crate) fn is_expired(&self, identity: usize) -> bool {
        self.identities.get(identity).is_none_or(|i| i.expired)
    }

    /// The client opened a stream.
    pub fn opened(&mut self, id: StreamId, dir: Dir, cx: &mut Cx<'_>) {
        let over = !self.is_authenticated() && self.streams.len() >= cx.limits.preauth_streams_max as usize;
        if over {
            cx.counters.add(Counter::StreamsRefused, 1);
            cx.quic.stop_sending(self.key, id, VarInt::from_u32(CLOSE_AUTH));
            if dir == Dir::Bi {
                cx.quic.reset(self.key, id, VarInt::from_u32(CLOSE_AUTH));
            }
            return;
        }
        self.streams.insert(id, Stream::new(id, dir, cx.limits.preauth_frame_bytes_max));
        if self.streams.len() >= self.streams_allowed as usize / 2 && self.is_authenticated() {
            self.allow_streams(self.streams_allowed.saturating_mul(2), cx);
        }
    }

    /// Raises the client's stream limit to `count`, capped by `streams_max`. Each allowed stream costs about 130 bytes
    /// even if it is never opened, so the limit grows with use.
    fn allow_streams(&mut self, count: u32, cx: &mut Cx<'_>) {
        let count = count.min(cx.limits.streams_max);
        if count > self.streams_allowed {
            self.streams_allowed = count;
            cx.quic.set_max_concurrent_streams(self.key, Dir::Bi, count);
        }
    }

    /// Reads about `budget` bytes from a stream, and at most `limit`, frame by frame, unless backpressure stops it earlier.
    pub(crate) fn pump(&mut self, id: StreamId, budget: usize, limit: usize, cx: &mut Cx<'_>) -> Pumped {
        let mut bytes = 0;
        let again = loop {
            if !self.take_frames(id, cx) {
                break false;
            }
            if bytes >= budget.min(limit) {
                break true;
            }
            if !self.may_grow(id, cx) {
                break false;
            }
            let (read, end) = self.read_more(id, limit - bytes, cx);
            bytes += read;
            let Some(end) = end else { continue };
            if read > 0 {
                // The frame is still incomplete; this copies its bytes out of the receive buffers.
                self.take_frames(id, cx);
            }
            match end {
                ReadOutcome::Data(_) | ReadOutcome::Blocked => self.yield_partial(id),
                ReadOutcome::Finished => self.read_done(id, cx),
                ReadOutcome::Reset(_) | ReadOutcome::Gone => self.reading_lost(id, cx),
            }
            break false;
        };
        self.charge_frames(bytes, cx);
        self.flush(id, cx);
        Pumped { bytes, again }
    }

    /// Completes publishes of a stream, with `acks` for those that want one. Returns whether the stream needs a flush.
    pub fn settle(
        &mut self,
        id: StreamId,
        publishes: usize,
        bytes: usize,
        acks: impl IntoIterator<Item = (AckSlot, Outcome)>,
    ) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        stream.unsettled -= publishes;
        stream.unsettled_bytes -= bytes;
        let mut flush = stream.held || (stream.read_done && stream.unsettled == 0);
        for (slot, outcome) in acks {
            flush |= stream.settle(slot, outcome);
        }
        flush
    }

    /// Writes the response to a subscribe or watch request.
    pub(crate) fn reply(
        &mut self,
        ReplyTo { stream: id, slot }: ReplyTo,
        message: &Message<'_>,
        cx: &mut Cx<'_>,
    ) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.awaiting = stream.awaiting.saturating_sub(1);
            stream.reply(slot, |out| {
                message.encode_frame(out);
            });
        }
        self.flush(id, cx);
    }

    /// Refuses a subscribe or watch request with an error code.
    pub(crate) fn reply_with_refusal(
        &mut self,
        ReplyTo { stream: id, slot }: ReplyTo,
        refusal: &Refusal,
        cx: &mut Cx<'_>,
    ) {
        if let Some(message) = self.streams.get(&id).map(|stream| stream.refusal(refusal)) {
            self.reply(ReplyTo { stream: id, slot }, &message, cx);
        }
    }

    /// Whether the records or value in `reply` can be queued for the client.
    pub(crate) fn has_room_for(&self, reply: &Reply) -> bool {
        reply.read_bytes().is_none_or(|bytes| bytes <= UNREAD_VALUES_MAX.saturating_sub(self.unread_bytes))
    }

    /// Writes the response to a request that a shard carried out. Flush the stream afterwards.
    pub(crate) fn reply_to_request(
        &mut self,
        id: StreamId,
        slot: ReplySlot,
        format: &ReplyFormat,
        result: Result<&Reply, &Refusal>,
    ) {
        let unread = Refusal::unread_responses();
        let result = result.and_then(|reply| if self.has_room_for(reply) { Ok(reply) } else { Err(&unread) });
        let Some(stream) = self.streams.get_mut(&id) else { return };
        // A poll may have waited since before the revocation.
        let (void, revoked) =
            (Refusal::revoked(), stream.identity.is_some_and(|at| self.identities[at].revoked));
        let result = result
            .and_then(|reply| if revoked && reply.read_bytes().is_some() { Err(&void) } else { Ok(reply) });
        let wording = Wording { codes: stream.dialect.codes, form: slot.form };
        match result {
            Ok(reply) => stream.reply(slot, |out| write_response(format, reply, wording, out)),
            Err(refusal) if refusal.number.is_some() => {
                stream.reply(slot, |out| write_refusal(format, refusal, wording, out));
            }
            Err(refusal) => {
                let message = stream.refusal(refusal);
                stream.reply(slot, |out| _ = message.encode_frame_as(wording.form, out));
            }
        }
        let now = stream.out_bytes();
        self.unread_bytes = self.unread_bytes + now - std::mem::replace(&mut stream.unread_counted, now);
    }

    /// Handles the client stopping our sending half. Returns whether the stream has outstanding requests.
    pub(crate) fn stopped(&mut self, id: StreamId, cx: &mut Cx<'_>) -> bool {
        let mut outstanding = false;
        if let Some(stream) = self.streams.get_mut(&id) {
            outstanding = !stream.replies.is_empty();
            stream.stopped();
        }
        self.flush(id, cx);
        outstanding
    }

    /// Writes what QUIC accepts, and removes the stream if it has finished. Returns true if a held stream can resume.
    pub fn flush(&mut self, id: StreamId, cx: &mut Cx<'_>) -> bool {
        let may_go_on = self.flush_stream(id, cx);
        self.fit_window(cx);
        may_go_on
    }

    /// Enlarges the connection's window to cover the unread data of held streams, so that they cannot starve the
    /// others. The credit comes from the core's window budget; if that is used up, held streams share the existing
    /// window.
    fn fit_window(&mut self, cx: &mut Cx<'_>) {
        let base = self.base_window(cx.limits);
        if self.window_bytes < base {
            return;
        }
        let others = *cx.windows_bytes - self.window_bytes;
        let window = match self.is_shared {
            true => {
                window_with_credit(base, self.held_streams + self.partial_waiting.len(), others, cx.limits)
            }
            false => window_with_held(self.held_streams, others, cx.limits),
        };
        if window != self.window_bytes {
            *cx.windows_bytes = others + window;
            self.window_bytes = window;
            cx.quic.set_receive_window(self.key, window as u64);
        }
    }

    /// The connection's window while no stream is held.
    fn base_window(&self, limits: &CoreLimits) -> usize {
        let whole = limits.conn_window as usize;
        let least = (limits.conn_window_before_auth as usize * 2).min(whole);
        if self.is_shared { (whole / SHARED_WINDOW_SHARE).max(least) } else { whole }
    }

    fn flush_stream(&mut self, id: StreamId, cx: &mut Cx<'_>) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        stream.charge_responses(self.key, &self.identities, cx.memory);
        stream.flush(cx.quic, self.key);
        let unread = stream.out_bytes();
        self.unread_bytes =
            self.unread_bytes + unread - std::mem::replace(&mut stream.unread_counted, unread);
        if stream.is_finished() {
            self.forget(id);
            return false;
        }
        let crowded = self.unread_bytes >= UNREAD_BYTES_MAX;
        stream.held
            && !crowded
            && !is_full(stream, cx.limits)
            && !cx.memory.holds_back(stream, cx.env)
            && !matches!(stream.phase, Phase::WaitingKeys { .. })
    }

    fn close(&mut self, code: u32, reason: &'static str, cx: &mut Cx<'_>) {
        if !std::mem::replace(&mut self.closing, true) {
            cx.actions.push(Action::Close { code, reason });
        }
    }

    fn forget(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.remove(&id) {
            self.partial_bytes -= stream.reader.buffered_bytes();
            self.unread_bytes -= stream.unread_counted;
            self.held_streams -= usize::from(stream.held);
        }
        if self.partial_owner == Some(id) {
            self.partial_owner = None;
        }
    }

    fn violation(&mut self, cx: &mut Cx<'_>) {
        cx.counters.add(Counter::ProtocolViolations, 1);
        // One caller's input, such as an oversized token, must not disconnect the others.
        if self.is_shared {
            return;
        }
        if cx.now.saturating_since(self.violations_since) > VIOLATIONS_WINDOW {
            self.violations = 0;
            self.violations_since = cx.now;
        }
        self.violations += 1;
        if self.violations >= VIOLATIONS_MAX {
            self.close(CLOSE_PROTOCOL, "too many protocol violations", cx);
        }
    }

    fn read_done(&mut self, id: StreamId, cx: &mut Cx<'_>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.read_done = true;
        stream.frame_since = None;
        if stream.reader.is_mid_frame() {
            self.violation(cx);
        }
    }

    fn reading_lost(&mut self, id: StreamId, _cx: &mut Cx<'_>) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.read_done = true;
            stream.frame_since = None;
        }
    }

    /// Sends the refusal if the protocol allows it, and stops reading the stream. The stream ends after its last
    /// response.
    fn break_stream(&mut self, id: StreamId, refusal: &Refusal, cx: &mut Cx<'_>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if !stream.publishes {
            write_error(stream, refusal);
        }
        if !stream.read_done {
            cx.quic.stop_sending(self.key, id, VarInt::from_u32(CLOSE_PROTOCOL));
        }
        self.read_no_more(id);
        self.flush(id, cx);
    }

    /// Frees the partial frame of a stream that will not be read again, since the stream may stay open for a long time.
    fn read_no_more(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.phase = Phase::Over;
        stream.frame_since = None;
        self.partial_bytes -= stream.reader.buffered_bytes();
        stream.reader = FrameReader::new(0);
        if self.partial_owner == Some(id) {
            self.partial_owner = None;
        }
    }
}

/// The window of a connection with `held_streams`, when the core's other connections use `others` bytes. The extra
/// credit is bounded per connection and comes from half of the budget, so one client cannot take what new connections
/// need.
fn window_with_held(held_streams: usize, others: usize, limits: &CoreLimits) -> usize {
    window_with_credit(limits.conn_window as usize, held_streams.min(HELD_CREDIT_STREAMS_MAX), others, limits)
}

fn window_with_credit(base: usize, streams: usize, others: usize, limits: &CoreLimits) -> usize {
    let extra = streams * limits.stream_window as usize;
    (base + extra).min((limits.windows_bytes_max / 2).saturating_sub(others)).max(base)
}

/// Whether reading must pause because the stream's unsettled publishes or unread responses are at their limit.
fn is_full(stream: &Stream, limits: &CoreLimits) -> bool {
    (stream.publishes
        && ((stream.unsettled > 0 && stream.unsettled_bytes >= limits.parked_bytes_per_stream)
            || stream.unsettled - stream.bundled.unsettled() >= limits.publish_window as usize
            || stream.bundled.is_over_window()
            || stream.acks.outstanding() >= limits.publish_window as usize))
        || stream.replies.len() >= limits.requests_per_stream as usize
        || stream.out_bytes() >= OUT_BYTES_MAX
        || stream.paused
}

/// Writes an `error` after the responses to earlier requests. It uses the encoding of the last request read, and only
/// the fields that the client supports.
fn write_error(stream: &mut Stream, refusal: &Refusal) {
    if !stream.can_reply() {
        return;
    }
    let written = stream.written();
    let form = stream.replies.form;
    refusal.to_message(stream.dialect.codes).encode_frame_as(form, stream.responses());
    stream.keep_order(written);
}

/// Hands a granted request to the core, and reserves the place of its response.
fn queue_request(
    stream: &mut Stream,
    place: Granted<Place>,
    request: Request,
    format: ReplyFormat,
    cx: &mut Cx<'_>,
) {
    let action = RequestAction { stream: stream.id, place, slot: stream.replies.open(), request, format };
    cx.actions.push(Action::Request(Box::new(action)));
}

/// Builds the `not_leader` message that names a shard's owner.
fn not_leader<'a>(node: &'a str, addr: Option<&'a str>, generation: Generation) -> Message<'a> {
    Message::NotLeader(NotLeader { node_id: node.into(), addr: addr.map(Into::into), generation })
}
