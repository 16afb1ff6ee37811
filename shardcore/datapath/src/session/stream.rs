//! One QUIC stream of a connection: reassembles frames and writes responses. Sans-io.
//! Scope: one per stream that the client opened. Owns: its reassembly, its unwritten replies, its outstanding publishes.
//! Invariants: buffered responses are bounded (`OUT_BYTES_MAX`), because the broker stops reading a stream whose client
//! does not read them; our half is finished once the client's half is and every request is answered.
//! Not here: what a frame means (`session`).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, Dir, Quic, StreamId, WriteState};
use felix_wire::client::{KeyHeads, KeyRequest, Message, WriteTag};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::FrameReader;
use felix_wire::id::RequestId;
use felix_wire::routing::KeyMapping;

use super::acks::{AckDialect, AckForm, AckRing, AckSlot, Outcome, write_response};
use super::bundle::BundleAcks;
use super::memory::LARGE_BYTES;
use super::refusal::Refusal;
use super::replies::{ReplyRing, ReplySlot};
use crate::access::{Granted, Principal};
use crate::admin_messages::StreamRoute;
use crate::budgets::pool::{Charge, attach};
use crate::route::Place;

/// The most response bytes per stream that may wait for the client to read them.
pub(crate) const OUT_BYTES_MAX: usize = 256 << 10;

/// The buffer capacity that an idle stream keeps. Acks fit in it; the buffer of a large response is released.
pub(super) const KEPT_BYTES: usize = 4 << 10;

/// Responses are collected in pieces of about this size, since a longer buffer would be copied each time it grows.
const PIECE_BYTES: usize = 64 << 10;

/// The authentication state of the stream.
#[derive(Debug)]
pub enum Phase {
    /// Nothing but `auth` is accepted.
    Silent,
    /// `auth` was read; its signature waits for a key set.
    WaitingKeys { tenant: Arc<str>, token: Box<str>, client: ClientWords, since: Tick },
    /// Requests are served under the identity with this index.
    Open { identity: usize },
    /// Refused or broken: nothing is read any more.
    Over,
}

/// What the client announced in `auth`. A client that sends no flags does not support negotiation.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientWords {
    pub flags: Option<Flags>,
    pub features: Features,
    /// The version of the private extensions, if the client speaks one.
    pub private_version: Option<u32>,
    /// The client set the marker of the second word.
    pub extended: bool,
    /// The client's number for one of the callers that share the connection.
    pub caller: Option<u64>,
}

/// The shard count that a client declared it routes by.
#[derive(Debug)]
pub struct Declared {
    pub namespace: Box<str>,
    pub stream: Box<str>,
    pub width: (u32, KeyMapping),
}

/// The stream last published to, so that the next publish to it needs no look-up.
#[derive(Debug)]
pub struct Memo {
    pub routes_version: u64,
    /// The principal that was authorized. Holding it keeps another principal from reusing its address.
    pub principal: Arc<Principal>,
    pub granted: Granted<Arc<StreamRoute>>,
    /// The stream's names as a binary publish carries them.
    pub names: Box<[u8]>,
    /// Where publishes without a key go, if they can be routed.
    pub unkeyed: Option<Granted<Place>>,
}

impl Memo {
    /// Whether a lookup for `principal` would give the same result.
    pub(crate) fn holds(&self, principal: &Arc<Principal>, routes_version: u64) -> bool {
        self.routes_version == routes_version && Arc::ptr_eq(&self.principal, principal)
    }
}

/// The cache used last, so that the next request for it needs no lookup.
#[derive(Debug)]
pub struct CacheMemo {
    pub routes_version: u64,
    /// The principal that was authorized. Holding it keeps another principal from reusing its address.
    pub principal: Arc<Principal>,
    pub route: Arc<StreamRoute>,
    /// Permission to read, and to write, every key of the cache.
    pub reads: Option<Granted<()>>,
    pub writes: Option<Granted<()>>,
    /// The headers of earlier requests for this cache.
    pub heads: KeyHeads,
}

impl CacheMemo {
    /// Whether a lookup for `principal` would give the same result.
    pub(crate) fn holds(&self, principal: &Arc<Principal>, routes_version: u64) -> bool {
        self.routes_version == routes_version && Arc::ptr_eq(&self.principal, principal)
    }

    /// Whether a request is about this cache.
    pub(crate) fn is_named(&self, request: &KeyRequest<'_>) -> bool {
        let name = &self.route.name;
        (&*name.stream, &*name.namespace, &*name.tenant) == (request.cache, request.namespace, request.tenant)
    }

    /// The grant for a request, if the principal may perform its operation on every key.
    pub fn granted(&self, request: &KeyRequest<'_>) -> Option<Granted<()>> {
        if request.what.is_read() { self.reads } else { self.writes }
    }
}

/// State of our sending half.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sending {
    Open,
    /// Finished, stopped by the peer, or never there (unidirectional).
    Closed,
}

/// The state of one QUIC stream that the client opened.
#[derive(Debug)]
pub struct Stream {
    pub id: StreamId,
    pub reader: FrameReader,
    pub phase: Phase,
    /// Its identity once it has authenticated, even after `phase` is over.
    pub identity: Option<usize>,
    pub dialect: AckDialect,
    pub features: Features,
    pub acks: AckRing,
    pub(super) bundled: BundleAcks,
    /// Its last publish was a small bundle. It then carries many shards, which must not wait for bulk or stalled ones.
    pub(super) is_light: bool,
    pub declared: Option<Declared>,
    pub memo: Option<Memo>,
    pub cache_memo: Option<CacheMemo>,
    /// The tag of the message that was read last.
    pub tag: Option<WriteTag>,
    /// Publishes handed to the core and not yet settled.
    pub unsettled: usize,
    pub unsettled_bytes: usize,
    /// Requests that are answered asynchronously, in request order.
    pub replies: ReplyRing,
    /// Subscribe requests that await their response.
    pub awaiting: u32,
    /// The stream has carried a publish, so errors without a request id are no longer written to it.
    pub publishes: bool,
    /// The client's half has ended.
    pub read_done: bool,
    /// Reading is paused until this stream's publishes settle, or its responses are written or read.
    pub held: bool,
    /// Its tenant is over the publish quota.
    pub paused: bool,
    /// When the incomplete frame began, and how many bytes have arrived since.
    pub frame_since: Option<Tick>,
    pub frame_bytes: u64,
    /// The unread response bytes that the session has counted for this stream.
    pub unread_counted: usize,
    /// Pays for the responses before `front`, if they are large.
    pub(super) charge: Option<Charge>,
    /// Since when memory has been short and the client has read none of its responses.
    pub(super) stalled_since: Option<Tick>,
    /// Acks are not written, so that the connection's turn ends.
    pub(super) delays_acks: bool,
    sending: Sending,
    /// The full pieces and their total size, the piece being filled, and the piece being written to QUIC.
    full: VecDeque<Bytes>,
    full_bytes: usize,
    out: BytesMut,
    front: Bytes,
    /// The size of the piece that was sent last.
    written_last: usize,
}

impl Stream {
    /// A refusal as this client reads it: a redirect if it names the leader, or else an error.
    pub fn refusal<'r>(&self, refusal: &'r Refusal) -> Message<'r> {
        match refusal.leader.as_deref().filter(|_| self.features.contains(Features::REDIRECT)) {
            Some(leader) => Message::NotLeader(leader.clone()),
            None => refusal.to_message(self.dialect.codes),
        }
    }

    /// A stream the client opened.
    pub fn new(id: StreamId, dir: Dir, frame_max: u32) -> Stream {
        Stream {
            id,
            reader: FrameReader::new(frame_max),
            identity: None,
            phase: Phase::Silent,
            dialect: AckDialect { flags: Flags::UNANNOUNCED, ..AckDialect::default() },
            features: Features::NONE,
            acks: AckRing::default(),
            bundled: BundleAcks::default(),
            is_light: false,
            declared: None,
            memo: None,
            cache_memo: None,
            tag: None,
            unsettled: 0,
            unsettled_bytes: 0,
            replies: ReplyRing::default(),
            awaiting: 0,
            publishes: false,
            read_done: false,
            held: false,
            paused: false,
            frame_since: None,
            frame_bytes: 0,
            unread_counted: 0,
            charge: None,
            stalled_since: None,
            delays_acks: false,
            sending: if dir == Dir::Bi { Sending::Open } else { Sending::Closed },
            full: VecDeque::new(),
            full_bytes: 0,
            out: BytesMut::new(),
            front: Bytes::new(),
            written_last: 0,
        }
    }

    /// The shard count that the client declared for the memoized stream, if any.
    pub(crate) fn declared_width(&self, memo: &Memo) -> Option<(u32, KeyMapping)> {
        let name = &memo.granted.get().name;
        let declared = self.declared.as_ref();
        declared.filter(|d| *d.namespace == *name.namespace && *d.stream == *name.stream).map(|d| d.width)
    }

    /// Counts a publish against the stream's window until `Session::settle`.
    pub(crate) fn begin_publish(&mut self, bytes: usize) {
        self.unsettled += 1;
        self.unsettled_bytes += bytes;
    }

    /// Records the outcome of an acked publish. Returns whether that calls for a flush.
    #[inline]
    pub(super) fn settle(&mut self, slot: AckSlot, outcome: Outcome) -> bool {
        if let AckSlot::Bundled(request_id) = slot {
            self.bundled.settle();
            return self.reply_bundled(request_id, &outcome);
        }
        self.acks.settle(slot, outcome);
        true
    }

    /// Queues the response to a bundled batch. Returns false if it has joined a bundle ack that already awaits a flush.
    #[inline]
    pub(super) fn reply_bundled(&mut self, request_id: RequestId, outcome: &Outcome) -> bool {
        if let Outcome::Written { base, logged, .. } = *outcome {
            return self.bundled.push(request_id, self.dialect.offset(base, logged));
        }
        write_response(request_id, AckForm::Binary, outcome, self.dialect, &mut self.out);
        true
    }

    /// Queues the bundle ack, unless acks are delayed. A light stream is not what holds its connection's turn.
    pub(super) fn write_bundle_acks(&mut self) {
        if !self.delays_acks || self.is_light {
            self.bundled.flush(&mut self.out);
        }
    }

    /// Starts the timer of an incomplete frame, unless it is already running.
    pub(crate) fn begin_frame(&mut self, now: Tick) {
        if self.frame_since.is_none() {
            self.frame_since = Some(now);
            self.frame_bytes = 0;
        }
    }

    /// Restarts the timer of an incomplete frame, because the delay so far was not the client's fault.
    pub(crate) fn restart_frame(&mut self, now: Tick) {
        if self.frame_since.take().is_some() {
            self.begin_frame(now);
        }
    }

    /// The buffer for responses, which `flush` sends. They are dropped if the client cannot read them.
    pub(crate) fn responses(&mut self) -> &mut BytesMut {
        &mut self.out
    }

    /// Whether a reply can still reach the client.
    pub(crate) fn can_reply(&self) -> bool {
        self.sending == Sending::Open
    }

    /// Bytes of replies not taken by QUIC yet.
    pub(crate) fn out_bytes(&self) -> usize {
        self.queued_bytes() + self.front.len()
    }

    /// The same without the piece that is being written.
    pub(super) fn queued_bytes(&self) -> usize {
        self.out.len() + self.full_bytes + self.replies.bytes()
    }

    /// Whether large responses wait for the client, rather than for an earlier request.
    pub(super) fn holds_unread_responses(&self) -> bool {
        !self.front.is_empty() && self.out_bytes() >= LARGE_BYTES
    }

    /// Writes the reply of a request that was carried out elsewhere.
    pub(crate) fn reply(&mut self, slot: ReplySlot, write: impl FnOnce(&mut BytesMut)) {
        if !self.can_reply() {
            return self.replies.clear();
        }
        self.make_room();
        self.replies.reply(slot, &mut self.out, write);
    }

    /// The buffer for an immediate response to the newest request. Call it only when no request is unanswered.
    pub(crate) fn reply_at_once(&mut self) -> &mut BytesMut {
        debug_assert!(self.replies.is_empty(), "answers leave in the order of their requests");
        self.make_room();
        &mut self.out
    }

    fn make_room(&mut self) {
        if self.out.len() >= PIECE_BYTES {
            self.full_bytes += self.out.len();
            let next = BytesMut::with_capacity(PIECE_BYTES + PIECE_BYTES / 2);
            self.full.push_back(std::mem::replace(&mut self.out, next).freeze());
        } else if self.out.capacity() == 0 {
            // Expect about as many bytes as last time.
            self.out.reserve(self.written_last.min(PIECE_BYTES));
        }
    }

    /// Queues the bytes from `from` on, which answer the newest request, behind the responses to earlier requests.
    pub(crate) fn keep_order(&mut self, from: usize) {
        if !self.replies.is_empty() && self.out.len() > from {
            let reply = self.out.split_off(from);
            self.replies.push(reply);
        }
    }

    /// Response bytes that are ready to send and still buffered.
    pub fn written(&self) -> usize {
        self.out.len()
    }

    /// The client does not want replies any more.
    pub(crate) fn stopped(&mut self) {
        self.sending = Sending::Closed;
        self.drop_responses();
        self.front = Bytes::new();
        self.replies.clear();
    }

    /// Writes settled acks and replies as far as QUIC takes them, and finishes our half when it is due.
    pub fn flush(&mut self, quic: &mut Quic, conn: ConnKey) {
        if !self.delays_acks || matches!(self.phase, Phase::Over) {
            self.acks.flush(self.dialect, &mut self.out);
        }
        if matches!(self.phase, Phase::Over) {
            self.bundled.flush(&mut self.out);
        }
        if self.sending == Sending::Closed {
            return self.drop_responses();
        }
        loop {
            if self.front.is_empty() {
                let Some(next) = self.next_piece() else { break };
                self.front = match self.charge.as_mut().map(|charge| charge.split_off(next.len())) {
                    Some(charge) => attach(next, charge),
                    None => next,
                };
            }
            let outcome = quic.write(conn, self.id, &mut self.front);
            if outcome.written > 0 {
                self.stalled_since = None;
            }
            if matches!(outcome.state, WriteState::Stopped(_) | WriteState::Gone) {
                return self.stopped();
            }
            if outcome.state == WriteState::Blocked {
                return;
            }
        }
        // A broken stream must still answer the requests that it read earlier.
        let over = matches!(self.phase, Phase::Over) && self.replies.is_empty();
        if over || (self.read_done && self.is_settled() && self.unsettled == 0) {
            quic.finish(conn, self.id);
            self.sending = Sending::Closed;
            self.replies.clear();
        }
    }

    /// Takes the next piece of responses to send.
    fn next_piece(&mut self) -> Option<Bytes> {
        if let Some(piece) = self.full.pop_front() {
            self.full_bytes -= piece.len();
            return Some(piece);
        }
        let large = self.out.capacity() > KEPT_BYTES;
        if self.out.is_empty() {
            if large {
                // Free the capacity that was reserved for a response that is now queued behind others.
                self.out = BytesMut::new();
            }
            return None;
        }
        self.written_last = self.out.len();
        let taken = if large { std::mem::take(&mut self.out) } else { self.out.split() };
        Some(taken.freeze())
    }

    fn drop_responses(&mut self) {
        self.out = BytesMut::new();
        self.full.clear();
        self.full_bytes = 0;
        self.charge = None;
    }

    /// Whether the client is owed no response.
    pub fn is_settled(&self) -> bool {
        self.acks.outstanding() == 0
            && self.bundled.is_empty()
            && self.awaiting == 0
            && self.replies.is_empty()
            && !matches!(self.phase, Phase::WaitingKeys { .. })
    }

    /// Both halves have ended and nothing refers to it.
    pub fn is_finished(&self) -> bool {
        let over = matches!(self.phase, Phase::Over);
        (self.read_done || over)
            && self.sending == Sending::Closed
            && self.unsettled == 0
            && self.awaiting == 0
    }
}

#[cfg(test)]
mod tests {
    use felix_runtime::quic::Side;

    use super::*;

    #[test]
    fn answers_leave_in_pieces_in_their_order_and_no_room_is_kept_for_them() {
        let mut stream = Stream::new(StreamId::new(Side::Client, Dir::Bi, 0), Dir::Bi, 1_024);
        let slots: Vec<ReplySlot> = (0..6).map(|_| stream.replies.open()).collect();
        let reply = |stream: &mut Stream, at: usize| {
            stream.reply(slots[at], |out| out.extend_from_slice(&vec![at as u8; 40 << 10]));
        };
        let mut left = Vec::new();
        let mut leave = |stream: &mut Stream| {
            while let Some(piece) = stream.next_piece() {
                left.push(piece);
            }
        };
        (0..4).for_each(|at| reply(&mut stream, at));
        // This response reserves capacity, then waits for the previous one.
        reply(&mut stream, 5);
        assert_eq!(stream.out_bytes(), 5 * (40 << 10));
        leave(&mut stream);
        assert_eq!((stream.out_bytes(), stream.out.capacity()), (40 << 10, 0));
        reply(&mut stream, 4);
        leave(&mut stream);
        assert_eq!((stream.out_bytes(), stream.out.capacity()), (0, 0));
        let sent: Vec<u8> = left.iter().flat_map(|piece| piece.iter().copied()).collect();
        let wanted: Vec<u8> = (0..6).flat_map(|at| vec![at; 40 << 10]).collect();
        assert!(sent == wanted && left.len() == 3, "{} pieces", left.len());
    }
}
