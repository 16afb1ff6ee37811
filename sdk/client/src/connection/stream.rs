//! Frames over one QUIC stream. Scope: one per stream.
//! Owns: reassembly of received frames.
//! Invariants: a read can be cancelled between any two polls without losing bytes; a frame with an unknown flag ends
//! the stream.
//! Not here: what the frames mean.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use felix_wire::client::Message;
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, FrameReader};
use felix_wire::limits::FRAME_PAYLOAD_MAX;
use felix_wire::quic::{Backlog, Busy};
use quinn::{ConnectionError, ReadError, RecvStream, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::connection::{Granted, StreamPermit};
use crate::error::Error;
use crate::limits::READ_CHUNKS;
use crate::read_buffer::{ReadBuffer, Room, Stage};

/// The most bytes allocated on the strength of a frame header alone. Frames up to this size are assembled in one
/// buffer.
const TRUSTED_BYTES: usize = 1 << 20;

/// The receiving half of a stream, as frames.
pub(crate) struct FrameRecv {
    recv: RecvStream,
    reader: FrameReader,
    /// Scratch space for the chunks of one read.
    chunks: Box<[Bytes; READ_CHUNKS]>,
    backlog: Arc<Backlog>,
    /// Data arrives unrequested, so it can pile up whenever the reader is not waiting for it.
    carries_events: bool,
    busy: Option<Busy>,
    /// On a shared connection, this is closed with the stream's link.
    pub(super) open: Option<Arc<Semaphore>>,
    /// Set for the event stream of a subscription or watch.
    pub(super) buffer: Option<Arc<ReadBuffer>>,
    /// Covers the frame that is arriving, and then stays until the next one is asked for.
    room: Option<Room>,
}

impl FrameRecv {
    pub(crate) fn new(recv: RecvStream, backlog: Arc<Backlog>) -> Self {
        let mut reader = FrameReader::new(FRAME_PAYLOAD_MAX);
        reader.trust(TRUSTED_BYTES);
        reader.take_binary_messages();
        let chunks = Box::new(std::array::from_fn(|_| Bytes::new()));
        Self {
            recv,
            reader,
            chunks,
            backlog,
            carries_events: false,
            busy: None,
            open: None,
            buffer: None,
            room: None,
        }
    }

    /// The event stream of a subscription or watch.
    pub(crate) fn for_events(recv: RecvStream, backlog: Arc<Backlog>) -> Self {
        Self { carries_events: true, busy: Some(backlog.busy()), ..Self::new(recv, backlog) }
    }

    /// The next frame; `None` when the broker finished the stream between two frames.
    ///
    /// # Errors [`Error::Lost`] if the transport failed, [`Error::Protocol`] for a malformed or truncated frame.
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, Error> {
        self.room.take_if(|_| !self.reader.is_mid_frame());
        loop {
            if let Some(buffer) = &self.buffer {
                // A frame that has to wait for room must not be allocated yet.
                let free = if self.room.is_some() { TRUSTED_BYTES } else { buffer.free_for_arrivals() };
                self.reader.trust(free.min(TRUSTED_BYTES));
            }
            if let Some(frame) = self.buffered()? {
                return Ok(Some(frame));
            }
            if let Some(buffer) =
                self.buffer.as_ref().filter(|_| self.room.is_none() && self.reader.is_mid_frame())
            {
                self.room = Some(buffer.room(Stage::Arriving, self.reader.missing_bytes()).await);
            }
            match self.read_chunks().await {
                Ok(Some(count)) => {
                    self.backlog.consumed(self.chunks.iter().take(count).map(Bytes::len).sum());
                    for chunk in self.chunks.iter_mut().take(count) {
                        self.reader.push(std::mem::take(chunk));
                    }
                }
                Ok(None) if self.reader.is_mid_frame() => {
                    return Err(Error::protocol("the stream ended inside a frame"));
                }
                Ok(None) => return Ok(None),
                Err(e) => return Err(Error::lost_by(e)),
            }
        }
    }

    async fn read_chunks(&mut self) -> Result<Option<usize>, ReadError> {
        let mut read = pin!(self.recv.read_chunks(&mut *self.chunks));
        let mut closed = pin!(self.open.as_deref().map(Semaphore::acquire));
        poll_fn(|cx| {
            if closed.as_mut().as_pin_mut().is_some_and(|closed| closed.poll(cx).is_ready()) {
                return Poll::Ready(Err(ReadError::ConnectionLost(ConnectionError::LocallyClosed)));
            }
            let polled = read.as_mut().poll(cx);
            if polled.is_pending() {
                self.busy = None;
                self.backlog.drained();
            } else if self.carries_events {
                self.busy.get_or_insert_with(|| self.backlog.busy());
            }
            polled
        })
        .await
    }

    /// The next frame, if it is already fully buffered.
    ///
    /// # Errors [`Error::Protocol`] for a malformed frame.
    pub(super) fn buffered(&mut self) -> Result<Option<Frame>, Error> {
        match self.reader.next() {
            Ok(Some(frame)) if !self.reader.knows(Flags(frame.flags)) => {
                Err(Error::protocol(format!("a frame with unknown flags {:#06x}", frame.flags)))
            }
            Ok(frame) => Ok(frame),
            Err(e) => Err(Error::protocol(e.to_string())),
        }
    }

    /// Passes the result of [`FrameRecv::next`] to `handle`, followed by every frame that is already buffered.
    ///
    /// # Errors The first error of either. The end of the stream is [`Error::Lost`].
    pub(crate) fn handle_responses(
        &mut self,
        first: Result<Option<Frame>, Error>,
        mut handle: impl FnMut(&Frame) -> Result<(), Error>,
    ) -> Result<(), Error> {
        handle(&first?.ok_or_else(|| Error::lost("the broker ended the stream"))?)?;
        while let Some(frame) = self.buffered()? {
            handle(&frame)?;
        }
        Ok(())
    }

    /// Reads and drops everything until the broker finishes its half.
    ///
    /// # Errors
    /// As [`FrameRecv::next`].
    pub(crate) async fn drain(&mut self) -> Result<(), Error> {
        while self.next().await?.is_some() {}
        Ok(())
    }
}

/// An authenticated bidirectional stream.
pub(crate) struct AuthedStream {
    pub(crate) send: SendStream,
    pub(crate) recv: FrameRecv,
    /// What the response to this stream's `auth` granted.
    pub(crate) granted: Granted,
    /// Set for a long-lived stream, to hold its reservation on the connection.
    pub(super) _permit: Option<StreamPermit>,
    /// Set for any other stream of a shared connection.
    pub(super) _share: Option<OwnedSemaphorePermit>,
}

impl AuthedStream {
    /// The stream as part of the connection, which outlives the link that opened it.
    pub(super) fn detached(mut self) -> AuthedStream {
        (self.recv.open, self._share) = (None, None);
        self
    }

    /// Writes one JSON message.
    ///
    /// # Errors
    /// [`Error::Lost`] when the transport failed.
    pub(crate) async fn write(&mut self, message: &Message<'_>) -> Result<(), Error> {
        write_message(&mut self.send, message).await
    }
}

/// Writes one JSON message.
///
/// # Errors
/// [`Error::Lost`] when the transport failed.
pub(crate) async fn write_message(send: &mut SendStream, message: &Message<'_>) -> Result<(), Error> {
    let mut out = BytesMut::new();
    message.encode_frame(&mut out);
    send.write_chunk(out.freeze()).await.map_err(Error::lost_by)
}
