//! The sink's core: the loop a broker's core has, without shards. Scope: one per sink, on its core's thread.
//! Owns: the machine, the streams, the buffer that payloads are copied into.
//! Invariants: receive, run, read, send, in this order, with the broker's budgets; nothing waits inside a turn.
//! Not here: what a stream answers (`connection`).

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use felix_runtime::Tick;
use felix_runtime::executor::CoreIo;
use felix_runtime::overlap::Overlap;
use felix_runtime::quic::{ConnKey, Dir, Quic, QuicEvent, ReadOutcome, StreamId, Transmits, VarInt};

use super::connection::{Answer, SinkStream};
use super::split::Discard;
use super::{Framing, SinkError};

/// The broker's flow-control windows.
pub const STREAM_WINDOW: u64 = 4 << 20;
pub const CONN_WINDOW_BEFORE_AUTH: u64 = 256 << 10;
pub const CONN_WINDOW: u64 = 16 << 20;
pub const SEND_WINDOW: u64 = 1 << 20;
/// The broker's budgets of a turn: bytes received, bytes read from streams, bytes of one read.
pub const RECV_BYTES: usize = 1 << 20;
pub const TURN_BYTES: usize = 4 << 20;
pub const READ_BYTES: usize = 64 << 10;
/// Bytes of one stream before the next one is read.
const STREAM_BYTES: usize = 1 << 20;
/// Trains in one send batch.
pub const TRANSMITS: usize = 64;

/// What a sink or an echo received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SinkCounts {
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

pub type StreamKey = (ConnKey, StreamId);

pub struct Server {
    quic: Quic,
    framing: Framing,
    answer: Option<Answer>,
    streams: HashMap<StreamKey, SinkStream, foldhash::fast::RandomState>,
    /// Streams with something to read.
    ready: VecDeque<StreamKey>,
    overlap: Overlap,
    /// Streams that are paused until the client reads their responses.
    held: VecDeque<StreamKey>,
    discard: Discard,
    counts: SinkCounts,
}

/// What a core of a sink does between receiving and sending.
pub trait Serves {
    fn quic(&mut self) -> &mut Quic;
    /// True when there is more to do at once.
    fn turn(&mut self, now: Tick) -> Result<bool, SinkError>;
    /// Called after sending, before the core may wait.
    fn after_send(&mut self) {}
    fn after_wait(&mut self) {}
    fn counts(&self) -> SinkCounts;
}

/// Serves until `ending` is set and the core is woken.
pub fn run(io: &mut CoreIo, server: &mut impl Serves, ending: &AtomicBool) -> Result<SinkCounts, SinkError> {
    let mut batch = Transmits::new(TRANSMITS);
    io.use_ring();
    loop {
        let now = io.now();
        let quic = server.quic();
        let received = io.udp.recv(RECV_BYTES, |datagram| {
            quic.handle_datagram(now, datagram.remote, datagram.local_ip, datagram.ecn, datagram.data);
        });
        let drained = received.map_or(true, |received| received.drained);
        let ends = ending.load(Ordering::Acquire);
        let more = server.turn(now)?;
        if ends {
            server.quic().close_all(now, VarInt::from_u32(0), &Bytes::new());
        }
        transmit(server.quic(), io, &mut batch);
        if ends {
            return Ok(server.counts());
        }
        server.after_send();
        if more || !drained {
            io.exchange();
            continue;
        }
        // If datagrams are left over, the wait returns soon anyway.
        let until = server.quic().next_timeout();
        io.wait(until);
        server.after_wait();
    }
}

impl Serves for Server {
    fn quic(&mut self) -> &mut Quic {
        &mut self.quic
    }

    fn turn(&mut self, now: Tick) -> Result<bool, SinkError> {
        self.quic.handle_timeouts(now);
        while let Some((key, event)) = self.quic.poll_event() {
            self.handle(key, event);
        }
        let requests = |counts: &SinkCounts| counts.publishes + counts.requests;
        let (mut charged, mut bytes, before) = (0, 0, requests(&self.counts));
        let limit = self.overlap.take_limit().unwrap_or(usize::MAX);
        while charged < TURN_BYTES && bytes < limit {
            let Some(stream) = self.ready.pop_front() else { break };
            let read = self.read(stream, limit - bytes);
            (charged, bytes) = (charged + read.max(1_024), bytes + read);
        }
        self.overlap.note_turn(requests(&self.counts) - before, bytes, true);
        Ok(!self.ready.is_empty())
    }

    fn after_wait(&mut self) {
        self.overlap.note_wait();
    }

    fn counts(&self) -> SinkCounts {
        SinkCounts { bytes: self.discard.bytes, ..self.counts }
    }
}

impl Server {
    pub fn new(quic: Quic, framing: Framing, answer: Option<Answer>) -> Server {
        Server {
            quic,
            framing,
            answer,
            streams: HashMap::default(),
            ready: VecDeque::new(),
            overlap: Overlap::default(),
            held: VecDeque::new(),
            discard: Discard::default(),
            counts: SinkCounts::default(),
        }
    }

    fn handle(&mut self, key: ConnKey, event: QuicEvent) {
        match event {
            QuicEvent::Connected => self.counts.connections += 1,
            QuicEvent::StreamOpened { stream, dir: Dir::Bi } => {
                self.streams
                    .insert((key, stream), SinkStream::new(key, stream, self.framing, self.answer.clone()));
            }
            QuicEvent::StreamOpened { stream, dir: Dir::Uni } => {
                self.quic.stop_sending(key, stream, VarInt::from_u32(1));
            }
            QuicEvent::Readable { stream } => self.ready.push_back((key, stream)),
            QuicEvent::Writable { stream } => {
                if let Some(found) = self.streams.get_mut(&(key, stream)) {
                    found.flush(&mut self.quic);
                }
                if let Some(at) = self.held.iter().position(|held| *held == (key, stream)) {
                    self.held.remove(at);
                    self.ready.push_back((key, stream));
                }
            }
            QuicEvent::Stopped { stream, .. } => {
                self.streams.remove(&(key, stream));
            }
            QuicEvent::Closed { .. } => self.streams.retain(|(conn, _), _| *conn != key),
            QuicEvent::Finished { .. } | QuicEvent::StreamsAvailable { .. } => {}
        }
    }

    /// Reads one stream up to its share or `limit`, and writes its pending responses.
    fn read(&mut self, stream_key: StreamKey, limit: usize) -> usize {
        let (key, id) = stream_key;
        let Some(stream) = self.streams.get_mut(&stream_key) else { return 0 };
        let mut bytes = 0;
        let ended = loop {
            if stream.is_full() {
                stream.flush(&mut self.quic);
            }
            if stream.is_full() {
                self.held.push_back(stream_key);
                break false;
            }
            if bytes >= STREAM_BYTES.min(limit) {
                self.ready.push_back(stream_key);
                break false;
            }
            match self.quic.read(key, id, READ_BYTES.min(limit - bytes)) {
                ReadOutcome::Data(chunk) => {
                    bytes += chunk.len();
                    match stream.take(chunk, &mut self.discard, &mut self.counts) {
                        Ok(true) => self.quic.set_receive_window(key, CONN_WINDOW),
                        Ok(false) => {}
                        Err(_) => {
                            self.counts.broken_streams += 1;
                            stream.give_up(&mut self.quic);
                            break true;
                        }
                    }
                }
                ReadOutcome::Blocked => break false,
                ReadOutcome::Finished => {
                    stream.flush(&mut self.quic);
                    self.quic.finish(key, id);
                    break true;
                }
                ReadOutcome::Reset(_) | ReadOutcome::Gone => break true,
            }
        };
        if ended {
            self.streams.remove(&stream_key);
        } else {
            stream.flush(&mut self.quic);
        }
        bytes
    }
}

/// Sends until nothing is left or the socket is full.
fn transmit(quic: &mut Quic, io: &mut CoreIo, batch: &mut Transmits) {
    loop {
        if batch.is_empty() {
            quic.poll_transmit(io.now(), batch);
        }
        if batch.is_empty() {
            return;
        }
        let outcome = io.udp.send(batch.iter());
        batch.advance(outcome.taken);
        if outcome.blocked {
            return;
        }
    }
}
