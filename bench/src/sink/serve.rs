//! The sink's core: the loop a broker's core has, without shards. Scope: one per sink, on its core's thread.
//! Owns: the machine, the streams, the buffer that payloads are copied into.
//! Invariants: receive, run, read, send, in this order, with the broker's budgets; nothing waits inside a turn.
//! Not here: what a stream answers (`connection`).

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use felix_runtime::executor::CoreIo;
use felix_runtime::overlap::Overlap;
use felix_runtime::quic::{ConnKey, Dir, Quic, QuicEvent, ReadOutcome, StreamId, Transmits, VarInt};

use super::connection::{ReplyTemplate, SinkStream};
use super::split::Discard;
use super::{Framing, SinkError};
use crate::load::endpoint::transmit;

/// The broker's flow-control windows.
pub(crate) const STREAM_WINDOW: u64 = 4 << 20;
pub(crate) const CONN_WINDOW_BEFORE_AUTH: u64 = 256 << 10;
pub(crate) const CONN_WINDOW: u64 = 16 << 20;
pub(crate) const SEND_WINDOW: u64 = 1 << 20;
/// The broker's budgets of a turn: bytes received, bytes read from streams, bytes of one read.
pub(crate) const RECV_BYTES: usize = 1 << 20;
pub(crate) const TURN_BYTES: usize = 4 << 20;
pub(crate) const READ_BYTES: usize = 64 << 10;
/// Bytes of one stream before the next one is read.
const STREAM_BYTES: usize = 1 << 20;
/// Trains in one send batch.
pub(crate) const TRANSMITS: usize = 64;

/// What a sink or an echo received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SinkCounts {
    pub connections: u64,
    pub publishes: u64,
    /// Of those, acked ones, which were all answered.
    pub answered: u64,
    /// Responses that an echo sent after writing a block.
    pub committed: u64,
    /// Requests in the binary form, which were all answered.
    pub requests: u64,
    /// Bytes copied into the buffer.
    pub bytes: u64,
    /// Streams abandoned after a protocol violation.
    pub broken_streams: u64,
}

pub(crate) type StreamKey = (ConnKey, StreamId);

/// The connections of a sink, a relay or an echo, with state `S` for each stream that a client opened.
pub(crate) struct Clients<S> {
    pub quic: Quic,
    pub streams: HashMap<StreamKey, S, foldhash::fast::RandomState>,
    /// Streams with something to read.
    pub ready: VecDeque<StreamKey>,
    pub counts: SinkCounts,
}

impl<S> Clients<S> {
    /// Resets a stream after a protocol violation.
    pub(crate) fn give_up(&mut self, (key, stream): StreamKey) {
        self.counts.broken_streams += 1;
        self.quic.stop_sending(key, stream, VarInt::from_u32(1));
        self.quic.reset(key, stream, VarInt::from_u32(1));
        self.streams.remove(&(key, stream));
    }

    /// Drops a stream if the client has ended it.
    pub(crate) fn end_read(&mut self, (key, stream): StreamKey, outcome: &ReadOutcome) {
        if matches!(outcome, ReadOutcome::Finished) {
            self.quic.finish(key, stream);
        }
        if !matches!(outcome, ReadOutcome::Blocked | ReadOutcome::Data(_)) {
            self.streams.remove(&(key, stream));
        }
    }

    fn handle_events(&mut self, server: &mut impl Serves<S>) {
        while let Some((key, event)) = self.quic.poll_event() {
            match event {
                QuicEvent::Connected => self.counts.connections += 1,
                QuicEvent::StreamOpened { stream, dir: Dir::Bi } => {
                    self.streams.insert((key, stream), server.accept());
                }
                QuicEvent::StreamOpened { stream, dir: Dir::Uni } => {
                    self.quic.stop_sending(key, stream, VarInt::from_u32(1));
                }
                QuicEvent::Readable { stream } => self.ready.push_back((key, stream)),
                QuicEvent::Stopped { stream, .. } => drop(self.streams.remove(&(key, stream))),
                QuicEvent::Closed { .. } => self.streams.retain(|(conn, _), _| *conn != key),
                _ => {}
            }
            server.handle(self, key, event);
        }
    }
}

/// What a server does between receiving and sending.
pub(crate) trait Serves<S> {
    /// The state of a new stream.
    fn accept(&self) -> S;
    /// Called for every event, after `clients` has been updated.
    fn handle(&mut self, clients: &mut Clients<S>, key: ConnKey, event: QuicEvent);
    /// Reads ready streams. The core does not wait while any are left.
    fn turn(&mut self, clients: &mut Clients<S>) -> Result<(), SinkError>;
    /// Called after sending, before the core may wait.
    fn after_send(&mut self) {}
    fn after_wait(&mut self) {}
}

/// Serves until `ending` is set and the core is woken.
pub(crate) fn run<S>(
    io: &mut CoreIo,
    quic: Quic,
    server: &mut impl Serves<S>,
    ending: &AtomicBool,
) -> Result<SinkCounts, SinkError> {
    let mut clients =
        Clients { quic, streams: HashMap::default(), ready: VecDeque::new(), counts: SinkCounts::default() };
    let mut batch = Transmits::new(TRANSMITS);
    io.use_ring();
    loop {
        let now = io.now();
        let quic = &mut clients.quic;
        let received = io.udp.recv(RECV_BYTES, |datagram| {
            quic.handle_datagram(now, datagram.remote, datagram.local_ip, datagram.ecn, datagram.data);
        });
        let drained = received.map_or(true, |received| received.drained);
        let ends = ending.load(Ordering::Acquire);
        quic.handle_timeouts(now);
        clients.handle_events(server);
        server.turn(&mut clients)?;
        if ends {
            clients.quic.close_all(now, VarInt::from_u32(0), &Bytes::new());
        }
        transmit(&mut clients.quic, io.clock(), &mut io.udp, &mut batch);
        if ends {
            return Ok(clients.counts);
        }
        server.after_send();
        if !clients.ready.is_empty() || !drained {
            io.exchange();
            continue;
        }
        // If datagrams are left over, the wait returns soon anyway.
        let until = clients.quic.next_timeout();
        io.wait(until);
        server.after_wait();
    }
}

#[derive(Default)]
pub(crate) struct Server {
    framing: Framing,
    reply: Option<ReplyTemplate>,
    overlap: Overlap,
    /// Streams that are paused until the client reads their responses.
    held: VecDeque<StreamKey>,
    discard: Discard,
}

impl Serves<SinkStream> for Server {
    fn accept(&self) -> SinkStream {
        SinkStream::new(self.framing, self.reply.clone())
    }

    fn handle(&mut self, clients: &mut Clients<SinkStream>, key: ConnKey, event: QuicEvent) {
        let QuicEvent::Writable { stream } = event else { return };
        if let Some(found) = clients.streams.get_mut(&(key, stream)) {
            found.session.outbox.flush(&mut clients.quic, (key, stream));
        }
        if let Some(at) = self.held.iter().position(|held| *held == (key, stream)) {
            clients.ready.extend(self.held.remove(at));
        }
    }

    fn turn(&mut self, clients: &mut Clients<SinkStream>) -> Result<(), SinkError> {
        let requests = |counts: &SinkCounts| counts.publishes + counts.requests;
        let (mut charged, mut bytes, before) = (0, 0, requests(&clients.counts));
        let limit = self.overlap.take_limit().unwrap_or(usize::MAX);
        while charged < TURN_BYTES && bytes < limit {
            let Some(stream) = clients.ready.pop_front() else { break };
            let read = self.read(clients, stream, limit - bytes);
            (charged, bytes) = (charged + read.max(1_024), bytes + read);
        }
        self.overlap.note_turn(requests(&clients.counts) - before, bytes, true);
        clients.counts.bytes = self.discard.bytes;
        Ok(())
    }

    fn after_wait(&mut self) {
        self.overlap.note_wait();
    }
}

impl Server {
    pub(crate) fn new(framing: Framing, reply: Option<ReplyTemplate>) -> Server {
        Server { framing, reply, ..Server::default() }
    }

    /// Reads one stream up to its share or `limit`, and writes its pending responses.
    fn read(&mut self, clients: &mut Clients<SinkStream>, at: StreamKey, limit: usize) -> usize {
        let Some(stream) = clients.streams.get_mut(&at) else { return 0 };
        let (quic, mut bytes) = (&mut clients.quic, 0);
        let end = loop {
            if stream.session.is_full() {
                stream.session.outbox.flush(quic, at);
            }
            if stream.session.is_full() {
                self.held.push_back(at);
                break ReadOutcome::Blocked;
            }
            if bytes >= STREAM_BYTES.min(limit) {
                clients.ready.push_back(at);
                break ReadOutcome::Blocked;
            }
            let chunk = match quic.read(at.0, at.1, READ_BYTES.min(limit - bytes)) {
                ReadOutcome::Data(chunk) => chunk,
                end => break end,
            };
            bytes += chunk.len();
            let Ok(authenticated) = stream.take(chunk, &mut self.discard, &mut clients.counts) else {
                clients.give_up(at);
                return bytes;
            };
            if authenticated {
                quic.set_receive_window(at.0, CONN_WINDOW);
            }
        };
        stream.session.outbox.flush(quic, at);
        clients.end_read(at, &end);
        bytes
    }
}
