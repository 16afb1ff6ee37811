//! A sink with subscribers: it forwards every publish to every subscription and stores nothing, which is the least a
//! server can do for readers on this driver. Scope: one per sink, on its core's thread.
//! Owns: the subscriptions and their queues.
//! Invariants: payload is not copied for a subscription; no publish is read while a subscription's queue is full; any
//! token, stream name and start is accepted, and a subscription begins with the next publish.
//! Not here: the loop around it (`serve`).

use std::collections::{HashMap, VecDeque};

use bytes::{Bytes, BytesMut};
use felix_runtime::quic::{ConnKey, Dir, Quic, QuicEvent, ReadOutcome, StreamId, WriteState};
use felix_wire::client::{BinaryPublish, EventStreamHello, Message, Records, Subscribed, encode_shared_head};
use felix_wire::frame::{DecodeError, Frame, FrameReader};
use felix_wire::id::SubscriptionId;
use felix_wire::limits::FRAME_PAYLOAD_MAX;

use super::SinkError;
use super::connection::Session;
use super::serve::{CONN_WINDOW, Clients, READ_BYTES, Serves, StreamKey, TURN_BYTES};
use super::split::Ended;

/// Chunks queued for one subscription at which publishes stop being read. Each batch has two: a header and a run.
const WAITING_MAX: usize = 64;
/// Subscriptions of one sink.
const SUBSCRIPTIONS_MAX: usize = 16_384;

/// A stream that a client opened.
#[derive(Debug)]
pub(crate) struct ClientStream {
    frames: FrameReader,
    session: Session,
}

#[derive(Debug)]
struct Subscription {
    key: ConnKey,
    /// `None` while the client allows no more streams.
    stream: Option<StreamId>,
    waiting: VecDeque<Bytes>,
}

/// The relay's subscriptions.
#[derive(Default)]
pub(crate) struct Relay {
    /// Readable streams that wait until no queue is full.
    held: VecDeque<StreamKey>,
    subscriptions: Vec<Subscription>,
    by_stream: HashMap<StreamKey, usize, foldhash::fast::RandomState>,
    /// The number of subscriptions whose queue is full.
    full: usize,
}

impl Serves<ClientStream> for Relay {
    fn accept(&self) -> ClientStream {
        ClientStream { frames: FrameReader::new(FRAME_PAYLOAD_MAX), session: Session::default() }
    }

    fn handle(&mut self, clients: &mut Clients<ClientStream>, key: ConnKey, event: QuicEvent) {
        match event {
            QuicEvent::Writable { stream } => {
                if let Some(index) = self.by_stream.get(&(key, stream)).copied() {
                    self.flush(&mut clients.quic, index);
                } else if let Some(found) = clients.streams.get_mut(&(key, stream)) {
                    found.session.outbox.flush(&mut clients.quic, (key, stream));
                }
            }
            QuicEvent::Stopped { stream, .. } => self.forget(|at| at == (key, Some(stream))),
            QuicEvent::Closed { .. } => self.forget(|(conn, _)| conn == key),
            QuicEvent::StreamsAvailable { dir: Dir::Uni } => {
                for index in 0..self.subscriptions.len() {
                    if self.subscriptions[index].key == key {
                        self.open(&mut clients.quic, index);
                    }
                }
            }
            _ => {}
        }
    }

    fn turn(&mut self, clients: &mut Clients<ClientStream>) -> Result<(), SinkError> {
        if self.full == 0 {
            clients.ready.append(&mut self.held);
        }
        let mut bytes = 0;
        while bytes < TURN_BYTES {
            let Some(at) = clients.ready.pop_front() else { break };
            bytes += self.read(clients, at).max(1_024);
        }
        Ok(())
    }
}

impl Relay {
    /// Reads one stream up to its share.
    fn read(&mut self, clients: &mut Clients<ClientStream>, at: StreamKey) -> usize {
        let mut bytes = 0;
        while self.full == 0 && bytes < TURN_BYTES {
            let outcome = clients.quic.read(at.0, at.1, READ_BYTES);
            let ReadOutcome::Data(chunk) = outcome else {
                clients.end_read(at, &outcome);
                return bytes;
            };
            bytes += chunk.len();
            if self.take(clients, at, chunk).is_err() {
                clients.give_up(at);
                return bytes;
            }
        }
        let queue = if self.full > 0 { &mut self.held } else { &mut clients.ready };
        queue.push_back(at);
        bytes
    }

    fn take(
        &mut self,
        clients: &mut Clients<ClientStream>,
        at: StreamKey,
        chunk: Bytes,
    ) -> Result<(), DecodeError> {
        let Clients { quic, streams, counts, .. } = clients;
        let Some(ClientStream { frames, session }) = streams.get_mut(&at) else { return Ok(()) };
        frames.push(chunk);
        while let Some(frame) = frames.next()? {
            if frame.flags == 0 {
                self.reply(quic, at.0, session, &frame)?;
                continue;
            }
            let publish =
                BinaryPublish::decode(frame.flags, &frame.payload).map_err(|broken| broken.error)?;
            if session.is_full() {
                return Err(DecodeError::Malformed("the client is not reading its acks"));
            }
            session.serve(Ended::Publish(publish.acked.map(|(request, _)| request)), counts)?;
            counts.bytes += publish.records.encoded_len() as u64;
            self.hand_on(quic, publish.records);
        }
        session.outbox.flush(quic, at);
        Ok(())
    }

    fn reply(
        &mut self,
        quic: &mut Quic,
        key: ConnKey,
        session: &mut Session,
        frame: &Frame,
    ) -> Result<(), DecodeError> {
        let (message, index) = (Message::decode(&frame.payload)?, self.subscriptions.len());
        if !(matches!(message, Message::Subscribe(_)) && session.authenticated && index < SUBSCRIPTIONS_MAX) {
            return session.authenticate(&message).map(|()| quic.set_receive_window(key, CONN_WINDOW));
        }
        let subscription_id = SubscriptionId(index as u64);
        let subscribed = Subscribed {
            subscription_id,
            start_offset: None,
            live_offset: None,
            queue_capacity: None,
            boot: None,
        };
        Message::Subscribed(subscribed).encode_frame(&mut session.outbox.out);
        let mut hello = BytesMut::new();
        Message::EventStreamHello(EventStreamHello { subscription_id }).encode_frame(&mut hello);
        self.subscriptions.push(Subscription { key, stream: None, waiting: [hello.freeze()].into() });
        self.open(quic, index);
        Ok(())
    }

    /// Opens the stream of a subscription that has none, if the client allows it, and writes its queue.
    fn open(&mut self, quic: &mut Quic, index: usize) {
        let subscription = &mut self.subscriptions[index];
        if subscription.stream.is_none() {
            subscription.stream = quic.open_uni(subscription.key);
            if let Some(stream) = subscription.stream {
                self.by_stream.insert((subscription.key, stream), index);
            }
        }
        self.flush(quic, index);
    }

    fn hand_on(&mut self, quic: &mut Quic, records: Records) {
        let mut head = BytesMut::new();
        encode_shared_head(&mut head, records.count(), records.encoded_len(), None, 0);
        let (head, run) = (head.freeze(), records.into_bytes());
        for index in 0..self.subscriptions.len() {
            let waiting = &mut self.subscriptions[index].waiting;
            let was_full = waiting.len() > WAITING_MAX;
            waiting.extend([head.clone(), run.clone()]);
            self.full += usize::from(waiting.len() > WAITING_MAX && !was_full);
            self.flush(quic, index);
        }
    }

    /// Writes as much of the queue as QUIC accepts.
    fn flush(&mut self, quic: &mut Quic, index: usize) {
        let subscription = &mut self.subscriptions[index];
        let Some(stream) = subscription.stream else { return };
        let was_full = subscription.waiting.len() > WAITING_MAX;
        let chunks = subscription.waiting.make_contiguous();
        match quic.write_chunks(subscription.key, stream, chunks).state {
            WriteState::All | WriteState::Blocked => {
                while subscription.waiting.front().is_some_and(Bytes::is_empty) {
                    subscription.waiting.pop_front();
                }
            }
            WriteState::Stopped(_) | WriteState::Gone => subscription.waiting.clear(),
        }
        self.full -= usize::from(was_full && subscription.waiting.len() <= WAITING_MAX);
    }

    /// Removes the subscriptions that `gone` selects.
    fn forget(&mut self, gone: impl Fn((ConnKey, Option<StreamId>)) -> bool) {
        self.subscriptions.retain(|subscription| !gone((subscription.key, subscription.stream)));
        let named = self.subscriptions.iter().enumerate();
        self.by_stream = named
            .filter_map(|(index, subscription)| Some(((subscription.key, subscription.stream?), index)))
            .collect();
        let is_full = |subscription: &&Subscription| subscription.waiting.len() > WAITING_MAX;
        self.full = self.subscriptions.iter().filter(is_full).count();
    }
}
