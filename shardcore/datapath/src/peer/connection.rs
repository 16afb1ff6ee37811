//! Reads and writes the connection of a link. Scope: part of [`Peers`].
//! Invariants: every stream is read dry in the turn in which it becomes readable; a bad frame closes the connection.

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, Dir, Port, Quic, ReadOutcome, Side, StreamId, WriteOutcome, WriteState};
use felix_wire::peer::{FRAME_BYTES_MAX, Field, Reader, Writer};

use super::burst::Burst;
use super::codec::{Codec, LARGE_BATCH_AT};
use super::frame::{HELLO_BYTES_MAX, Hello, Replicate};
use super::lifecycle::{Cause, Failure};
use super::link::{LinkId, Purpose, SILENT_PINGS};
use super::shards::ShardQueues;
use super::{ForwardEvent, Peers};
use crate::cluster::{Envelope, LinkEvent};
use crate::count::counters::Counter;
use crate::env::Env;

/// The backlog above which a link is congested, until half of it has left.
pub(super) const CONGESTED_BYTES: usize = 32 << 20;
/// The backlog at which a link is reset.
pub(super) const BACKLOG_BYTES_MAX: usize = 256 << 20;
/// Messages are encoded together up to this size, since every chunk has a cost in the transport. That fixes their order.
const ENCODED_BYTES: usize = 32 << 10;
/// Intervals without a frame after which a link is pinged only every other interval, to save wakeups.
const IDLE_PINGS: u32 = 10;
/// The bytes of the ping stream.
const PING: u8 = 0;
const PONG: u8 = 1;

pub(super) fn frame_stream() -> StreamId {
    StreamId::new(Side::Client, Dir::Bi, 0)
}

/// QUIC sends from its streams in turn, so a ping never waits for the frames.
fn ping_stream() -> StreamId {
    StreamId::new(Side::Client, Dir::Bi, 1)
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// We dialled, and the TLS handshake is in progress.
    Dialling,
    /// We wait for the peer's hello.
    #[default]
    Greeting,
    Up,
}

#[derive(Debug, Default)]
pub(super) struct Connection {
    /// `None` for an accepted connection until its hello.
    pub link: Option<LinkId>,
    pub dialled_from: Option<Port>,
    pub stage: Stage,
    pub writer: Writer,
    pub codec: Codec,
    /// Replication messages that follow those in `writer`.
    queues: ShardQueues,
    pub congested: bool,
    reader: Reader,
    pub burst: Burst,
    /// Ping intervals since the last reply.
    missed: u32,
    /// Ping intervals since the last frame arrived.
    quiet: u32,
}

impl Connection {
    pub(crate) fn dialling(link: LinkId, port: Port) -> Connection {
        Connection {
            link: Some(link),
            dialled_from: Some(port),
            stage: Stage::Dialling,
            ..Connection::default()
        }
    }

    /// Bytes that the transport has not taken yet.
    pub(crate) fn backlog(&self) -> usize {
        self.writer.backlog() + self.queues.bytes()
    }

    pub(crate) fn replicate(&mut self, frame: Replicate) {
        if self.queues.is_empty() && self.writer.backlog() < ENCODED_BYTES {
            self.codec.put(frame, &mut self.writer);
        } else {
            self.queues.push(frame);
        }
    }

    /// Removes the received messages, unless they wait for the rest of their burst.
    pub(crate) fn poll_received(&mut self, now: Tick) -> impl Iterator<Item = LinkEvent> + '_ {
        let waits = self.burst.waits(self.reader.incomplete_frame_bytes(), now);
        (!waits).then(|| self.burst.take()).into_iter().flatten().map(LinkEvent::Message)
    }

    /// Gives the transport what it can send soon. The next frame is chosen only once it has taken all earlier ones.
    fn write(&mut self, key: ConnKey, quic: &mut Quic) -> WriteOutcome {
        let mut outcome = WriteOutcome { written: 0, state: WriteState::All };
        loop {
            outcome.written += self.writer.flush(|chunks| {
                let more = quic.write_soon(key, frame_stream(), chunks);
                outcome.state = more.state;
                more.written
            });
            if outcome.state != WriteState::All || self.queues.is_empty() {
                return outcome;
            }
            while self.writer.backlog() < ENCODED_BYTES
                && let Some(frame) = self.queues.pop()
            {
                self.codec.put(frame, &mut self.writer);
            }
        }
    }
}

impl Peers {
    /// Writes this turn's frames, once per link.
    pub fn flush(&mut self, env: &Env) {
        let mut failed = Vec::new();
        for (&key, conn) in self.conns.iter_mut().filter(|(_, conn)| conn.backlog() > 0) {
            let WriteOutcome { written, state } = conn.write(key, &mut self.quic);
            if matches!(state, WriteState::Stopped(_) | WriteState::Gone) {
                failed.push((key, "the stream was closed"));
            }
            env.counters.add(Counter::PeerSentBytes, written as u64);
            if conn.backlog() > BACKLOG_BYTES_MAX {
                failed.push((key, "the backlog exceeds its limit"));
            }
            let congested = conn.backlog() > CONGESTED_BYTES / if conn.congested { 2 } else { 1 };
            if std::mem::replace(&mut conn.congested, congested) != congested
                && let Some(LinkId { peer, purpose: Purpose::Replication }) = conn.link.clone()
            {
                self.events.push_back(LinkEvent::Congested { peer, congested });
            }
        }
        for (key, why) in failed {
            self.close(key, &Failure::new(Cause::Failed, why), env);
        }
    }

    /// Pings every link that is up, and closes the connections that have not replied for too long.
    pub(super) fn ping(&mut self, env: &Env) {
        let mut silent = Vec::new();
        for (&key, conn) in &mut self.conns {
            conn.missed += 1;
            conn.quiet = conn.quiet.saturating_add(1);
            if conn.missed > SILENT_PINGS {
                silent.push(key);
            } else if conn.stage == Stage::Up && (conn.quiet < IDLE_PINGS || conn.missed > 1) {
                self.quic.write_urgent(key, ping_stream(), &mut Bytes::from_static(&[PING]));
            }
        }
        for key in silent {
            self.close(key, &Failure::new(Cause::Failed, "no reply for 2 s"), env);
        }
    }

    /// Gives a peer whose port seems closed the chance to reply at once.
    pub(super) fn probe(&mut self, key: ConnKey) {
        if self.conns.get(&key).is_some_and(|conn| conn.stage == Stage::Up) {
            self.quic.write_urgent(key, ping_stream(), &mut Bytes::from_static(&[PING]));
        }
    }

    pub(super) fn read(&mut self, key: ConnKey, stream: StreamId, env: &Env) -> Result<(), Failure> {
        let mut chunks = std::mem::take(&mut self.chunks);
        let (bytes, end) = self.quic.read_into(key, stream, usize::MAX, &mut chunks);
        if stream == frame_stream() {
            env.counters.add(Counter::PeerReceivedBytes, bytes as u64);
            // Dropping a chunk is a locked instruction, which waits for the copy before it. So all copies come first.
            chunks.iter_mut().try_for_each(|chunk| self.take_frames(key, chunk, env))?;
            chunks.clear();
            if let Some(conn) = self.conns.get_mut(&key) {
                self.events.extend(conn.poll_received(env.now));
            }
        } else {
            chunks.drain(..).for_each(|chunk| self.take_pings(key, &chunk));
        }
        self.chunks = chunks;
        match end {
            Some(ReadOutcome::Finished | ReadOutcome::Reset(_)) => {
                Err(Failure::new(Cause::Rejected, "the stream ended"))
            }
            _ => Ok(()),
        }
    }

    fn take_pings(&mut self, key: ConnKey, chunk: &[u8]) {
        let Some(conn) = self.conns.get_mut(&key).filter(|conn| conn.stage == Stage::Up) else { return };
        if chunk.contains(&PING) {
            self.quic.write_urgent(key, ping_stream(), &mut Bytes::from_static(&[PONG]));
        }
        if chunk.contains(&PONG)
            && let Some(link) = conn.link.as_ref().and_then(|id| self.links.get_mut(id))
        {
            conn.missed = 0;
            link.heard();
        }
    }

    fn take_frames(&mut self, key: ConnKey, chunk: &mut Bytes, env: &Env) -> Result<(), Failure> {
        while let Some(conn) = self.conns.get_mut(&key) {
            let link = conn.link.as_ref().filter(|_| conn.stage == Stage::Up);
            let max = if link.is_some() { FRAME_BYTES_MAX } else { HELLO_BYTES_MAX };
            if link.is_some_and(|link| link.purpose == Purpose::Replication) {
                conn.reader.align(LARGE_BATCH_AT);
            }
            let Some(mut frame) = conn.reader.next(chunk, max)? else { break };
            conn.quiet = 0;
            match link {
                None => {
                    conn.missed = 0;
                    self.take_hello(key, Hello::get(&mut frame)?, env)?;
                }
                Some(LinkId { peer, purpose: Purpose::Replication }) => {
                    conn.codec.read(frame, |frame| {
                        let (shard, batch_bytes) = (frame.shard(), frame.batch_bytes());
                        conn.burst.push(
                            Envelope { peer: peer.clone(), shard, message: frame.message },
                            batch_bytes,
                        );
                    })?;
                }
                Some(_) => self.forward_events.push_back(ForwardEvent::Frame { conn: key, frame }),
            }
        }
        Ok(())
    }
}
