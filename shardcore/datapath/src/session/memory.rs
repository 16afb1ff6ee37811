//! The memory that a core holds for its QUIC clients, and a session's part of it. Sans-io.
//! Scope: one [`ClientMemory`] per core, and one [`Intake`] per connection.
//! Invariants: a large frame is read only during its connection's turn; a large response is charged until the client has
//! acknowledged it; a client that holds memory without making progress loses it once others wait.
//! Not here: the pages of subscriptions (`turn::readers`), which requests wait (`turn::pending`).
//!
//! A busy publisher is always in the middle of several frames, and its unread streams would block the others, so its turn
//! cannot simply be cut off. Instead its acks are delayed, until it has sent all that it allows itself to have in flight.
//!
//! A light stream, which sends small bundles, carries many shards. Its frames need no turn, its acks are never delayed, and
//! it may use a quarter of the write budget that other streams leave free.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, StreamId, VarInt};

use super::bundle::LIGHT_BUNDLE_BYTES;
use super::identities::Identity;
use super::stream::{Phase, Stream};
use super::{CLOSE_PROTOCOL, Cx, Session};
use crate::budgets::pool::{Charge, MemoryPool};
use crate::budgets::shares::Capacity;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{RequestToken, SubToken};

/// Smaller frames and responses never wait. They count as the overhead of their connection.
pub(crate) const LARGE_BYTES: usize = 16 << 10;
/// The smallest page of records that is worth a read.
const PAGE_BYTES_MIN: usize = 64 << 10;
/// What a turn counts as at first, because the connection's other streams will begin frames too.
const TURN_BYTES: usize = 2 << 20;
/// How long that estimate lasts, the longest delay of an ack, and the period over which progress is measured.
const TURN_REVIEW: Duration = Duration::from_secs(1);
/// While others wait, frames above `TURN_BYTES` must grow by this fraction (1/n) in each period.
const PROGRESS_PART: usize = 8;
/// While memory is short, a stream is reset if its client has read nothing of what it holds for this long.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(10);
/// How long memory stays reserved for a read. Reads of a hanging disk or store must not hold up the others.
const RESERVED_FOR: Duration = Duration::from_millis(200);
/// A session's table of streams shrinks if it has more slots than this, and most are free.
const STREAM_SLOTS_KEPT: usize = 16;

/// Who has a share of a pool and a place in its queue: a connection, one of its identities, and what it uses the memory for.
type ClientKey = (ConnKey, usize, Usage);

/// Requests have deadlines, so they do not queue behind the subscriptions of their own client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Usage {
    Subscriptions,
    Requests,
    /// On a shared connection, one identity can stand for many users.
    SharedRequest(RequestToken),
}

/// Read memory for a result that has not arrived yet.
#[derive(Debug)]
pub(crate) struct Reservation {
    charge: Charge,
    until: Tick,
}

/// What waits for read memory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Waiter {
    Subscription(SubToken),
    Request(RequestToken),
}

/// The pools of one core.
#[derive(Default)]
pub(crate) struct ClientMemory {
    /// Records that are read for clients. They are charged from the request until the client acknowledges them.
    pub reads: MemoryPool<ClientKey, Waiter>,
    /// Large frames that are arriving.
    pub writes: MemoryPool<ClientKey, ConnKey>,
    /// Publishes that have arrived and are not complete. They share the budget of `writes`.
    pub unsettled_bytes: usize,
}

/// Whether a connection may send large frames.
#[derive(Debug, Default)]
pub(super) enum Intake {
    #[default]
    Idle,
    Waiting,
    Turn(Turn),
}

#[derive(Debug)]
pub(super) struct Turn {
    charge: Charge,
    /// The least that is charged.
    estimate_bytes: usize,
    reviewed_at: Tick,
    /// Since the last review.
    read_bytes: usize,
    delays_acks: bool,
}

impl ClientMemory {
    /// The part of the read budget that is granted. The rest is for results that are larger than expected.
    pub(crate) fn read_capacity(env: &Env) -> Capacity {
        env.capacity(env.limits.read_bytes_max / 4 * 3)
    }

    /// What is left of the write budget for frames.
    pub(crate) fn write_capacity(&self, env: &Env) -> Capacity {
        env.capacity(env.limits.write_bytes_max.saturating_sub(self.unsettled_bytes))
    }

    /// The size of the next page that a client gets.
    pub(crate) fn page_bytes(&self, env: &Env) -> usize {
        (self.reads.share(Self::read_capacity(env)) / 2).max(PAGE_BYTES_MIN)
    }

    /// Whether a result of `bytes` may be kept, if `reserved_bytes` were granted for it.
    pub(crate) fn keeps(&self, bytes: usize, reserved_bytes: usize, env: &Env) -> bool {
        let others = self.reads.held() - reserved_bytes;
        bytes <= reserved_bytes + LARGE_BYTES || others == 0 || others + bytes <= env.limits.read_bytes_max
    }

    /// Whether clients that do not read should give up their read memory.
    #[inline]
    pub(crate) fn is_short_for_reads(&self, env: &Env) -> bool {
        self.reads.waiting() > 0 || self.reads.held() >= env.limits.read_bytes_max / 4 * 3
    }

    /// Whether a large frame may begin without waiting.
    #[inline]
    fn has_room_for_frames(&self, env: &Env) -> bool {
        self.writes.waiting() == 0 && self.writes.held() + self.unsettled_bytes < env.limits.write_bytes_max
    }

    /// Whether a stream must first wait for its own publishes. Those to a stalled shard thus leave room for other shards.
    #[inline]
    pub(crate) fn holds_back(&self, stream: &Stream, env: &Env) -> bool {
        let max = env.limits.write_bytes_max;
        stream.unsettled_bytes >= LARGE_BYTES
            && self.unsettled_bytes >= if stream.is_light { max / 4 * 3 } else { max / 2 }
    }
}

impl Reservation {
    pub(crate) fn new(mut charge: Charge, bytes: usize, now: Tick) -> Reservation {
        charge.resize(bytes);
        Reservation { charge, until: now + RESERVED_FOR }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Frees the memory if the result is late.
    pub(crate) fn expire(&mut self, now: Tick) {
        if now >= self.until {
            self.charge.resize(0);
        }
    }

    /// The result has arrived, and takes `bytes`.
    pub(crate) fn into_charge(mut self, bytes: usize) -> Charge {
        self.charge.resize(bytes);
        self.charge
    }
}

impl Intake {
    /// Whether a frame's buffer may be allocated before its bytes have arrived.
    #[inline]
    pub(crate) fn allocates_ahead(&self, cx: &Cx<'_>) -> bool {
        matches!(self, Intake::Turn(_)) || cx.memory.has_room_for_frames(cx.env)
    }
}

impl Stream {
    /// Whether the rest of its frame may be read only during a turn.
    #[inline]
    fn awaits_large_frame(&self) -> bool {
        self.reader.missing_bytes() > if self.is_light { LIGHT_BUNDLE_BYTES } else { LARGE_BYTES }
    }

    /// Charges the unsent responses, if they are large. `flush` passes the charge on to the transport.
    #[inline]
    pub(super) fn charge_responses(
        &mut self,
        conn: ConnKey,
        identities: &[Identity],
        memory: &mut ClientMemory,
    ) {
        let bytes = self.queued_bytes();
        if bytes < LARGE_BYTES {
            self.charge = None;
        } else if let Some(charge) = &mut self.charge {
            charge.resize(bytes);
        } else if let Some(identity) = self.identity {
            let tenant = &identities[identity].principal.tenant;
            self.charge = Some(memory.reads.charge(tenant, (conn, identity, Usage::Requests), bytes));
        }
    }
}

impl Session {
    /// Whether the rest of a stream's frame may be read. If not, the connection is queued for a turn.
    #[inline]
    pub(super) fn admits_frame(&mut self, id: StreamId, cx: &mut Cx<'_>) -> bool {
        if self.partial_bytes == 0 || matches!(self.intake, Intake::Turn(_)) {
            return true;
        }
        let is_large = |stream: &&Stream| stream.awaits_large_frame();
        let Some(&Stream { phase: Phase::Open { identity }, .. }) = self.streams.get(&id).filter(is_large)
        else {
            return true;
        };
        let tenant = self.tenant_name(identity);
        if matches!(self.intake, Intake::Idle) && cx.memory.has_room_for_frames(cx.env) {
            self.begin_turn(cx.memory.writes.charge_tenant(&tenant, 0), cx.now);
            return true;
        }
        if matches!(std::mem::replace(&mut self.intake, Intake::Waiting), Intake::Idle) {
            cx.memory.writes.wait(&tenant, (self.key, identity, Usage::Requests), self.key);
        }
        false
    }

    /// Lets the connection's large frames be read.
    pub(crate) fn begin_turn(&mut self, mut charge: Charge, now: Tick) {
        let missing: usize = (self.partial_waiting.iter())
            .filter_map(|id| Some(self.streams.get(id)?.reader.missing_bytes()))
            .sum();
        let estimate_bytes = (self.partial_bytes + missing).max(TURN_BYTES);
        charge.resize(estimate_bytes);
        self.intake = Intake::Turn(Turn {
            charge,
            estimate_bytes,
            reviewed_at: now,
            read_bytes: 0,
            delays_acks: false,
        });
    }

    /// Charges the partial frames after a read, and ends the turn once no large one is left.
    #[inline]
    pub(super) fn charge_frames(&mut self, read_bytes: usize, cx: &mut Cx<'_>) {
        let Intake::Turn(turn) = &mut self.intake else { return };
        turn.read_bytes += read_bytes;
        if self.partial_bytes >= LARGE_BYTES
            || self.partial_bytes > 0 && self.streams.values().any(Stream::awaits_large_frame)
        {
            return turn.charge.resize(self.partial_bytes.max(turn.estimate_bytes));
        }
        self.delay_acks(false, cx);
        self.intake = Intake::Idle;
    }

    /// Makes the connection yield the memory that others wait for.
    pub(crate) fn review_memory(&mut self, cx: &mut Cx<'_>) {
        self.charge_frames(0, cx);
        self.review_turn(cx);
        // Subscribing takes a stream for each shard, but only for a moment.
        if self.streams.capacity() > STREAM_SLOTS_KEPT.max(8 * self.streams.len()) {
            self.streams.shrink_to_fit();
        }
        if self.unread_bytes >= LARGE_BYTES && cx.memory.is_short_for_reads(cx.env) {
            self.reset_stalled(cx);
        }
    }

    fn review_turn(&mut self, cx: &mut Cx<'_>) {
        let Intake::Turn(turn) = &mut self.intake else { return };
        let is_contended = cx.memory.writes.waiting() > 0;
        if cx.now < turn.reviewed_at + TURN_REVIEW {
            // The callers of a shared connection do not run out of publishes together.
            return self.delay_acks(is_contended && !self.is_shared, cx);
        }
        let is_stalled =
            self.partial_bytes > TURN_BYTES && turn.read_bytes < self.partial_bytes / PROGRESS_PART;
        (turn.estimate_bytes, turn.reviewed_at, turn.read_bytes) = (0, cx.now, 0);
        let had_delayed = turn.delays_acks;
        self.delay_acks(false, cx);
        let largest = self.partials().max_by_key(|(.., bytes)| *bytes);
        // A held stream can block its neighbours, which is not the client's fault.
        if let Some((_, id, bytes)) = largest
            && is_contended
            && is_stalled
            && self.held_streams == 0
            && (bytes > TURN_BYTES || !had_delayed)
        {
            cx.counters.add(Counter::FramesGivenUp, 1);
            self.give_up(id, cx);
        }
        self.charge_frames(0, cx);
    }

    fn delay_acks(&mut self, delays: bool, cx: &mut Cx<'_>) {
        let Intake::Turn(turn) = &mut self.intake else { return };
        if std::mem::replace(&mut turn.delays_acks, delays) == delays {
            return;
        }
        for stream in self.streams.values_mut() {
            if std::mem::replace(&mut stream.delays_acks, delays) {
                cx.touched.push((self.key, stream.id));
            }
        }
    }

    /// Charges a large response at once, so that it counts against the replies that arrive before the next flush.
    pub(crate) fn charge_responses(&mut self, id: StreamId, memory: &mut ClientMemory) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.charge_responses(self.key, &self.identities, memory);
        }
    }

    /// The share and the queue that a request uses.
    pub(crate) fn usage_of(&self, token: RequestToken) -> Usage {
        if self.is_shared { Usage::SharedRequest(token) } else { Usage::Requests }
    }

    /// Whether large responses of a stream wait for the response to an earlier request.
    pub(crate) fn has_blocked_responses(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.replies.bytes() >= LARGE_BYTES)
    }

    fn reset_stalled(&mut self, cx: &mut Cx<'_>) {
        let mut stalled = Vec::new();
        for stream in self.streams.values_mut().filter(|stream| stream.holds_unread_responses()) {
            if cx.now >= *stream.stalled_since.get_or_insert(cx.now) + STALL_MAX {
                stalled.push(stream.id);
                stream.stopped();
            }
        }
        for id in stalled {
            cx.counters.add(Counter::StalledStreamsReset, 1);
            cx.quic.reset(self.key, id, VarInt::from_u32(CLOSE_PROTOCOL));
            cx.quic.stop_sending(self.key, id, VarInt::from_u32(CLOSE_PROTOCOL));
            self.read_no_more(id);
            self.flush(id, cx);
        }
    }
}
