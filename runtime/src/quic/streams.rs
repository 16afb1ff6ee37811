//! Reading, writing and ending streams. Scope: one core's connections.
//! Owns: nothing; the state is the machine's.
//! Invariants: credit goes back to the peer only for bytes that were read, so an unread stream holds its own window
//! and nothing else; every call that may have something to send marks its connection; a stale key or a stream that
//! is not there never panics.
//! Not here: which stream is worth reading (the session's choice).

use bytes::Bytes;
use felix_wire::quic::AckFrequency;
use quinn_proto::{Dir, ReadError, SendStream, Side, StreamId, VarInt, WriteError};

use super::event::{ConnKey, ReadOutcome, WriteOutcome, WriteState};
use super::machine::{Conn, Phase, Quic};
use super::settings::clamp;

/// What `write_soon` accepts beyond its share of a small congestion window, so that repairing a loss does not idle the path.
const SOON_BYTES_MIN: u64 = 32 << 10;
/// The transport frees a chunk's part of the window only when all of it is acknowledged. So `write_soon` fills its limit in
/// steps, which cut a large chunk into parts.
const SOON_STEPS: u64 = 4;

impl Quic {
    /// The next bytes of a stream, at most `max_bytes` of them, without copying.
    pub fn read(&mut self, key: ConnKey, stream: StreamId, max_bytes: usize) -> ReadOutcome {
        let mut chunk = None;
        match self.read_chunks(key, stream, max_bytes, 1, |bytes| chunk = Some(bytes)) {
            Some(end) => end,
            None => chunk.map_or(ReadOutcome::Blocked, ReadOutcome::Data),
        }
    }

    /// Appends the next bytes of a stream to `out`, until `max_bytes` have been read or no more are available. Looks
    /// the stream up only once.
    ///
    /// Returns the number of bytes appended and, unless `max_bytes` ended the read, the state of the stream: `Blocked`,
    /// `Finished`, `Reset` or `Gone`, never `Data`.
    pub fn read_into(
        &mut self,
        key: ConnKey,
        stream: StreamId,
        max_bytes: usize,
        out: &mut Vec<Bytes>,
    ) -> (usize, Option<ReadOutcome>) {
        let mut total = 0;
        let end = self.read_chunks(key, stream, max_bytes, usize::MAX, |bytes| {
            total += bytes.len();
            out.push(bytes);
        });
        (total, end)
    }

    /// Passes the next chunks of a stream to `take`. Returns `None` if a limit ended the read, and otherwise the state of
    /// the stream as [`Quic::read_into`] does.
    pub fn read_chunks(
        &mut self,
        key: ConnKey,
        stream: StreamId,
        max_bytes: usize,
        max_chunks: usize,
        mut take: impl FnMut(Bytes),
    ) -> Option<ReadOutcome> {
        let Some(conn) = self.conn_mut(key) else { return Some(ReadOutcome::Gone) };
        if !conn.may_receive(stream) {
            return Some(ReadOutcome::Gone);
        }
        let mut left = max_bytes;
        let mut chunks_left = max_chunks;
        let mut receiver = conn.inner.recv_stream(stream);
        let Ok(mut chunks) = receiver.read(true) else {
            conn.read_dry(stream);
            return Some(ReadOutcome::Gone);
        };
        let end = loop {
            if left == 0 || chunks_left == 0 {
                break None;
            }
            match chunks.next(left) {
                Ok(Some(chunk)) => {
                    left -= chunk.bytes.len();
                    chunks_left -= 1;
                    take(chunk.bytes);
                }
                Ok(None) => break Some(ReadOutcome::Finished),
                Err(ReadError::Blocked) => break Some(ReadOutcome::Blocked),
                Err(ReadError::Reset(code)) => break Some(ReadOutcome::Reset(code)),
            }
        };
        let credit_due = chunks.finalize().should_transmit();
        conn.backlog.consumed(max_bytes - left);
        if end.is_some() {
            conn.read_dry(stream);
        }
        if credit_due {
            self.mark_dirty(key.slot);
        }
        end
    }

    /// Writes `data`, and splits the accepted bytes off its front.
    pub fn write(&mut self, key: ConnKey, stream: StreamId, data: &mut Bytes) -> WriteOutcome {
        self.write_chunks(key, stream, std::slice::from_mut(data))
    }

    /// Writes `chunks` in order without copying. Fully written chunks become empty; a partly written chunk keeps its
    /// remainder.
    pub fn write_chunks(&mut self, key: ConnKey, stream: StreamId, chunks: &mut [Bytes]) -> WriteOutcome {
        let outcome = self.offer(key, stream, chunks);
        if outcome.state == WriteState::Blocked {
            self.grow_window(key);
        }
        outcome
    }

    /// Like `write_chunks`, but accepts only what the path can send within about half a round trip, so that the caller
    /// can still reorder the rest. Try again whenever datagrams have arrived; `Writable` may come early.
    pub fn write_soon(&mut self, key: ConnKey, stream: StreamId, chunks: &mut [Bytes]) -> WriteOutcome {
        let window = self.send_window(key);
        let in_flight_max = self.conn(key).map_or(0, |conn| conn.inner.congestion_state().window());
        let limit = in_flight_max.saturating_add(in_flight_max / 2 + SOON_BYTES_MIN).min(window);
        let mut outcome = WriteOutcome { written: 0, state: WriteState::Blocked };
        for step in 1..=SOON_STEPS {
            self.limit_writes(key, limit / SOON_STEPS * step);
            let more = self.offer(key, stream, chunks);
            outcome = WriteOutcome { written: outcome.written + more.written, ..more };
            if outcome.state != WriteState::Blocked {
                break;
            }
        }
        self.limit_writes(key, window);
        if outcome.state == WriteState::Blocked && limit == window {
            self.grow_window(key);
        }
        outcome
    }

    /// Like `write`, for a few bytes that must not wait for the send window. Flow control still applies.
    pub fn write_urgent(&mut self, key: ConnKey, stream: StreamId, data: &mut Bytes) -> WriteOutcome {
        self.limit_writes(key, u64::MAX);
        let outcome = self.offer(key, stream, std::slice::from_mut(data));
        self.limit_writes(key, self.send_window(key));
        outcome
    }

    /// Writes as much as the current windows allow.
    fn offer(&mut self, key: ConnKey, stream: StreamId, chunks: &mut [Bytes]) -> WriteOutcome {
        let gone = WriteOutcome { written: 0, state: WriteState::Gone };
        let conn = self.slots.get_mut(key.slot()).and_then(Option::as_mut);
        let is_open = |conn: &Conn| conn.key == key && matches!(conn.phase, Phase::Handshake | Phase::Open);
        let Some(conn) = conn.filter(|conn| is_open(conn) && conn.may_send(stream)) else { return gone };
        let wanted: usize = chunks.iter().map(Bytes::len).sum();
        if wanted == 0 {
            return WriteOutcome { written: 0, state: WriteState::All };
        }
        let mut sender = conn.inner.send_stream(stream);
        let mut grant = self.windows.grants.get_mut(&key);
        let mut written = 0;
        let state = loop {
            let accepted = match &mut grant {
                Some(grant) => grant.write(&mut sender, chunks),
                None => sender.write_chunks(chunks).map(|more| more.bytes),
            };
            match accepted {
                // The transport emits `Writable` only after a write that accepts nothing, so write until that happens.
                Ok(bytes) => written += bytes,
                Err(error) => break why_not(&sender, &error),
            }
            if written == wanted {
                break WriteState::All;
            }
        };
        conn.has_written |= written > 0;
        conn.acks.iter_mut().for_each(|acks| acks.wrote(written));
        // A blocked write also sends a frame, which tells the peer which limit blocks us.
        if written > 0 || state == WriteState::Blocked {
            self.mark_dirty(key.slot);
        }
        WriteOutcome { written, state }
    }

    /// Ends our half of a stream after what was written. `Finished` follows when all of it arrived.
    ///
    /// False when there is nothing to end: the stream or connection is gone, finished, reset or stopped.
    pub fn finish(&mut self, key: ConnKey, stream: StreamId) -> bool {
        let Some(conn) = self.open_conn_mut(key) else { return false };
        let done = conn.may_send(stream) && conn.inner.send_stream(stream).finish().is_ok();
        if done {
            conn.acks.iter_mut().for_each(AckFrequency::finished);
            self.mark_dirty(key.slot);
        }
        done
    }

    /// Resets our half of a stream, abandoning undelivered data. False if there is nothing to reset.
    pub fn reset(&mut self, key: ConnKey, stream: StreamId, code: VarInt) -> bool {
        let Some(conn) = self.open_conn_mut(key) else { return false };
        let done = conn.may_send(stream) && conn.inner.send_stream(stream).reset(code).is_ok();
        if done {
            self.mark_dirty(key.slot);
        }
        done
    }

    /// Asks the peer to stop its half of a stream; unread bytes are dropped and their credit returned. Later reads
    /// return `Gone`. False when there is nothing to stop.
    pub fn stop_sending(&mut self, key: ConnKey, stream: StreamId, code: VarInt) -> bool {
        let Some(conn) = self.open_conn_mut(key) else { return false };
        let done = conn.may_receive(stream) && conn.inner.recv_stream(stream).stop(code).is_ok();
        conn.read_dry(stream);
        if done {
            self.mark_dirty(key.slot);
        }
        done
    }

    /// Opens a stream only we write to. `None` when the peer allows no more (then `StreamsAvailable` follows when it
    /// does) or the connection is gone.
    pub fn open_uni(&mut self, key: ConnKey) -> Option<StreamId> {
        self.open_conn_mut(key)?.inner.streams().open(Dir::Uni)
    }

    /// Opens a stream both sides write to; see `open_uni`. The peer learns of it with the first byte or the end.
    pub fn open_bi(&mut self, key: ConnKey) -> Option<StreamId> {
        self.open_conn_mut(key)?.inner.streams().open(Dir::Bi)
    }

    /// Frames outgoing data so that a peer running plain quinn can leave a stream unread; see
    /// [`felix_wire::quic::Backlog`].
    pub fn protect_peer(&mut self, key: ConnKey) {
        if let Some(conn) = self.open_conn_mut(key) {
            conn.backlog.protect_peer();
        }
    }

    /// Sets the credit of a whole connection, in unread bytes over all its streams. An increase is sent to the peer at
    /// once; lowering it takes effect as bytes are read.
    pub fn set_receive_window(&mut self, key: ConnKey, bytes: u64) {
        if let Some(conn) = self.open_conn_mut(key) {
            conn.inner.set_receive_window(clamp(bytes));
            self.mark_dirty(key.slot);
        }
    }

    /// Sets how many streams the peer may have open; a lower number takes effect as streams end.
    pub fn set_max_concurrent_streams(&mut self, key: ConnKey, dir: Dir, count: u32) {
        if let Some(conn) = self.open_conn_mut(key) {
            conn.inner.set_max_concurrent_streams(dir, count.min(super::settings::STREAMS_MAX).into());
            self.mark_dirty(key.slot);
        }
    }
}

/// Why a stream accepts no more data. A stop by the peer takes precedence over every other reason.
fn why_not(sender: &SendStream<'_>, error: &WriteError) -> WriteState {
    match (sender.stopped(), error) {
        (Ok(Some(code)), _) => WriteState::Stopped(code),
        (_, WriteError::Stopped(code)) => WriteState::Stopped(*code),
        (_, WriteError::Blocked) => WriteState::Blocked,
        (_, WriteError::ClosedStream) => WriteState::Gone,
    }
}

impl Conn {
    /// Whether the peer can have sent something on `stream`.
    fn may_receive(&self, stream: StreamId) -> bool {
        stream.dir() == Dir::Bi || stream.initiator() != self.side()
    }

    /// Whether `stream` has a half that is ours to write.
    fn may_send(&self, stream: StreamId) -> bool {
        stream.dir() == Dir::Bi || stream.initiator() == self.side()
    }

    fn side(&self) -> Side {
        self.inner.side()
    }
}
