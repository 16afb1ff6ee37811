//! The client's end of a bidirectional stream. Scope: one per stream.
//! Owns: the bytes of a response that has not arrived in full.
//! Invariants: nothing waits; a stream that ends while it is read or written fails the run.

use bytes::Bytes;
use felix_runtime::quic::{ConnKey, Quic, ReadOutcome, StreamId, WriteState};
use felix_wire::client::{AuthOk, Message};
use felix_wire::frame::{Frame, FrameReader};
use felix_wire::limits::FRAME_PAYLOAD_MAX;

use super::LoadError;

const READ_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct Channel {
    pub key: ConnKey,
    pub stream: StreamId,
    pub frames: FrameReader,
}

impl Channel {
    /// Opens a stream and writes `first`, for which a new stream has room. `None` while the server allows no more streams.
    pub(crate) fn open(quic: &mut Quic, key: ConnKey, first: &Bytes) -> Option<Channel> {
        let stream = quic.open_bi(key)?;
        quic.write(key, stream, &mut first.clone());
        Some(Channel { key, stream, frames: FrameReader::new(FRAME_PAYLOAD_MAX) })
    }

    /// Writes as much as QUIC accepts, and leaves the rest in `chunks`. Returns true if nothing is left.
    pub(crate) fn write(&self, quic: &mut Quic, chunks: &mut [Bytes]) -> Result<bool, LoadError> {
        match quic.write_chunks(self.key, self.stream, chunks).state {
            WriteState::All => Ok(true),
            WriteState::Blocked => Ok(false),
            state => Err(LoadError::Closed(format!("cannot send a request: {state:?}"))),
        }
    }

    /// The next bytes, if any have arrived.
    pub(crate) fn next_chunk(&self, quic: &mut Quic) -> Result<Option<Bytes>, LoadError> {
        match quic.read(self.key, self.stream, READ_BYTES) {
            ReadOutcome::Data(chunk) => Ok(Some(chunk)),
            ReadOutcome::Blocked => Ok(None),
            end => Err(LoadError::Closed(format!("the stream ended before the response: {end:?}"))),
        }
    }

    /// The next frame, if all of it has arrived.
    #[inline]
    pub(crate) fn next_frame(&mut self, quic: &mut Quic) -> Result<Option<Frame>, LoadError> {
        loop {
            if let Some(frame) = self.frames.next()? {
                return Ok(Some(frame));
            }
            let Some(chunk) = self.next_chunk(quic)? else { return Ok(None) };
            self.frames.push(chunk);
        }
    }
}

/// Decodes the response to `auth`.
pub(crate) fn auth_ok(frame: &Frame) -> Result<AuthOk, LoadError> {
    match Message::decode_frame(frame)? {
        Message::AuthOk(hello) => Ok(hello),
        Message::Ok => Ok(AuthOk::default()),
        other => Err(LoadError::unexpected("auth", &other)),
    }
}
