//! The frame envelope: magic, version, flags, length, and reassembly of frames from stream chunks.
//! Scope: one `FrameReader` per receiving stream direction. No I/O: bytes are pushed in, frames are taken out.
//! Invariants: a header is validated before any of its payload is kept; the memory held for a payload never exceeds its
//! length, nor the larger of the trusted size (64 KiB by default) and twice the bytes received, apart from the headroom
//! of a placed run; no frame is returned after a fatal error.
//! Not here: what a payload means (`client`).
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod placement;

use std::collections::VecDeque;

use bytes::{Buf, Bytes};

use crate::flags::Flags;
use crate::limits::FRAME_TRUST_BYTES;

/// `FLX1`.
pub const MAGIC: [u8; 4] = *b"FLX1";
/// The only version there is.
pub const VERSION: u16 = 1;
/// Bytes before the payload.
pub const HEADER_LEN: usize = 12;
/// ALPN id of the client protocol.
pub const ALPN: &[u8] = b"felix/1";

/// A violation of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The first four bytes are not `FLX1`. The stream is lost.
    #[error("not a frame: wrong magic")]
    InvalidMagic,
    /// A version other than 1. The stream is lost.
    #[error("frame version {0} is not supported")]
    UnsupportedVersion(u16),
    /// Flag bits without a meaning, alone or in this combination. The stream can go on after the body.
    #[error("unknown flags {0:#06x}")]
    UnknownFlags(u16),
    /// The input ends before the layout does.
    #[error("the input is truncated")]
    Incomplete,
    /// The bytes break a rule of their layout.
    #[error("malformed: {0}")]
    Malformed(&'static str),
    /// The header announces more than this stream may carry. The stream is lost.
    #[error("a frame of {length} bytes is over the limit of {limit}")]
    TooLarge {
        /// Announced payload length, bytes.
        length: u32,
        /// Largest payload this reader takes, bytes.
        limit: u32,
    },
}

impl DecodeError {
    /// The class of refusal, one word, as logs and counters name it.
    #[must_use]
    pub const fn class(&self) -> &'static str {
        match self {
            Self::InvalidMagic => "invalid_magic",
            Self::UnsupportedVersion(_) => "unsupported_version",
            Self::UnknownFlags(_) => "unknown_flags",
            Self::Incomplete => "incomplete",
            Self::Malformed(_) => "malformed",
            Self::TooLarge { .. } => "too_large",
        }
    }
}

/// The 12-byte header before a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// Flag bits; 0 is JSON.
    pub flags: u16,
    /// Payload bytes that follow.
    pub length: u32,
}

impl FrameHeader {
    /// Reads a header and requires every flag bit to be known.
    ///
    /// # Errors
    /// `InvalidMagic`, `UnsupportedVersion`, `UnknownFlags`, checked in that order.
    pub fn decode(bytes: &[u8; HEADER_LEN]) -> Result<Self, DecodeError> {
        let header = Self::read(bytes)?;
        if Flags(header.flags).unknown() != Flags(0) {
            return Err(DecodeError::UnknownFlags(header.flags));
        }
        Ok(header)
    }

    /// The 12 bytes of this header.
    #[must_use]
    pub const fn encode(self) -> [u8; HEADER_LEN] {
        let [m0, m1, m2, m3] = MAGIC;
        let [v0, v1] = VERSION.to_be_bytes();
        let [f0, f1] = self.flags.to_be_bytes();
        let [l0, l1, l2, l3] = self.length.to_be_bytes();
        [m0, m1, m2, m3, v0, v1, f0, f1, l0, l1, l2, l3]
    }

    /// Like `decode`, with the flags left to the caller: a reader needs the length to skip the body.
    fn read(bytes: &[u8; HEADER_LEN]) -> Result<Self, DecodeError> {
        let [m0, m1, m2, m3, v0, v1, f0, f1, l0, l1, l2, l3] = *bytes;
        if [m0, m1, m2, m3] != MAGIC {
            return Err(DecodeError::InvalidMagic);
        }
        let version = u16::from_be_bytes([v0, v1]);
        if version != VERSION {
            return Err(DecodeError::UnsupportedVersion(version));
        }
        Ok(Self { flags: u16::from_be_bytes([f0, f1]), length: u32::from_be_bytes([l0, l1, l2, l3]) })
    }
}

/// The flags and borrowed payload of the frame at the start of `bytes`. Returns `None` unless the frame is complete,
/// its payload has at most `max` bytes, and its flags are known or those of a binary message. The frame occupies
/// `HEADER_LEN` plus the payload's length.
#[must_use]
pub fn whole_frame(bytes: &[u8], max: usize) -> Option<(u16, &[u8])> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_LEN>()?;
    let FrameHeader { flags, length } = FrameHeader::read(header).ok()?;
    let allowed = Flags(flags).unknown() == Flags(0) || Flags(flags) == Flags::BINARY_MESSAGE;
    let payload = rest.get(..length as usize)?;
    (allowed && payload.len() <= max).then_some((flags, payload))
}

/// One frame taken off a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Flag bits as received.
    pub flags: u16,
    /// The payload; empty when its reader does not know a flag bit, whatever its length was on the wire.
    pub payload: Bytes,
}

impl Frame {
    /// True when a flag bit is not known to the protocol. The body was read and dropped, unless the reader accepts
    /// binary messages and this is one; a broker answers `invalid_request` and continues, and a client abandons the
    /// stream.
    #[must_use]
    pub fn unknown_flags(&self) -> bool {
        Flags(self.flags).unknown() != Flags(0)
    }
}

#[derive(Debug)]
enum State {
    Header {
        bytes: [u8; HEADER_LEN],
        have: usize,
    },
    /// The payload begins at `start` in `gathered`.
    Payload {
        header: FrameHeader,
        gathered: Vec<u8>,
        start: usize,
    },
    /// Between frames, with the whole buffer of the last one, whose run was placed.
    Placed(Bytes),
    Discard {
        flags: u16,
        remaining: usize,
    },
    Failed(DecodeError),
}

const EMPTY_HEADER: State = State::Header { bytes: [0; HEADER_LEN], have: 0 };

/// Reassembles the frames of one stream.
///
/// Push a chunk, then call `next` until it returns `Ok(None)`; only then do all remaining bytes belong to the frame in
/// progress. A frame within one chunk is a slice of that chunk and keeps it alive. A frame that spans chunks is copied
/// once into its own buffer, which ends up exactly as long as the payload.
#[derive(Debug)]
pub struct FrameReader {
    max_payload: u32,
    binary_messages: bool,
    /// The most memory allocated on the strength of a header alone, in bytes.
    trusted_bytes: usize,
    places_runs: bool,
    chunks: VecDeque<Bytes>,
    chunk_bytes: usize,
    state: State,
}

impl FrameReader {
    /// A reader at the start of a stream that accepts payloads of up to `max_payload` bytes.
    #[must_use]
    pub fn new(max_payload: u32) -> Self {
        Self {
            max_payload,
            binary_messages: false,
            trusted_bytes: FRAME_TRUST_BYTES,
            places_runs: false,
            chunks: VecDeque::new(),
            chunk_bytes: 0,
            state: EMPTY_HEADER,
        }
    }

    /// Changes the limit for frames whose header has not been validated yet.
    pub fn set_max_payload(&mut self, max_payload: u32) {
        self.max_payload = max_payload;
    }

    /// The payload limit in bytes. A caller that parses frames in place must enforce it too.
    #[must_use]
    pub fn max_payload(&self) -> usize {
        self.max_payload as usize
    }

    /// Allocates the whole buffer up front for payloads of up to `bytes` bytes (64 KiB by default), which avoids moving
    /// data as it grows. Use it for peers whose unfinished frames have a shared limit: `buffered_bytes` counts the
    /// whole buffer.
    pub fn trust(&mut self, bytes: usize) {
        self.trusted_bytes = bytes;
    }

    /// Reassembles trusted publishes so that a log can store their run where it lies. Call [`FrameReader::take_buffer`]
    /// after each frame.
    pub fn place_runs(&mut self) {
        self.places_runs = true;
    }

    /// The buffer that holds the last frame's payload and has headroom before its run, if there is one.
    #[inline]
    pub fn take_buffer(&mut self) -> Option<Bytes> {
        let State::Placed(buffer) = &mut self.state else { return None };
        let buffer = std::mem::take(buffer);
        self.state = EMPTY_HEADER;
        Some(buffer)
    }

    /// Accepts frames whose flags are exactly `Flags::BINARY_MESSAGE`, for peers that negotiated them. Applies to
    /// frames whose header has not been validated yet.
    pub fn take_binary_messages(&mut self) {
        self.binary_messages = true;
    }

    /// Whether frames with these flags are returned with their payload. Other frames are returned with only their
    /// flags.
    #[must_use]
    pub fn knows(&self, flags: Flags) -> bool {
        flags.unknown() == Flags(0) || (self.binary_messages && flags == Flags::BINARY_MESSAGE)
    }

    /// Takes the next bytes of the stream. After a fatal error they are dropped.
    pub fn push(&mut self, chunk: Bytes) {
        if chunk.is_empty() || matches!(self.state, State::Failed(_)) {
            return;
        }
        self.chunk_bytes += chunk.len();
        self.chunks.push_back(chunk);
    }

    /// Lends out the next bytes, if they start at a frame boundary. The caller parses whole frames in place
    /// (`whole_frame`), and must return the rest with `give_back` before any other call.
    pub fn lend(&mut self) -> Option<Bytes> {
        if !matches!(self.state, State::Header { have: 0, .. }) {
            return None;
        }
        let chunk = self.chunks.pop_front()?;
        self.chunk_bytes -= chunk.len();
        Some(chunk)
    }

    /// Takes back what is left of lent bytes.
    pub fn give_back(&mut self, rest: Bytes) {
        if !rest.is_empty() {
            self.chunk_bytes += rest.len();
            self.chunks.push_front(rest);
        }
    }

    /// The next whole frame, or `None` until more bytes are pushed.
    ///
    /// # Errors
    /// `InvalidMagic`, `UnsupportedVersion` and `TooLarge` are fatal: the reader frees its buffers and returns the same
    /// error from then on. An unknown flag bit is not an error here; see `Frame::unknown_flags`.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<Frame>, DecodeError> {
        loop {
            match &mut self.state {
                State::Failed(error) => return Err(*error),
                State::Header { .. } => {
                    if !self.read_header() {
                        return Ok(None);
                    }
                }
                State::Payload { .. } => return Ok(self.read_payload()),
                State::Placed(_) => self.state = EMPTY_HEADER,
                State::Discard { .. } => return Ok(self.discard()),
            }
        }
    }

    /// Bytes of memory held for this stream: chunks not yet taken plus the buffer of a frame in progress. Memory that a
    /// chunk shares with other chunks is not known here.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        let under_way = match &self.state {
            State::Header { have, .. } => *have,
            State::Payload { gathered, .. } => gathered.capacity(),
            State::Placed(_) | State::Discard { .. } | State::Failed(_) => 0,
        };
        self.chunk_bytes + under_way
    }

    /// Whether a header has been read and its payload is incomplete. The end of the stream is an error in this state
    /// and clean in any other. Meaningful once `next` has returned `Ok(None)`.
    #[must_use]
    pub fn is_mid_frame(&self) -> bool {
        matches!(self.state, State::Payload { .. } | State::Discard { .. })
    }

    /// Bytes that the current frame's payload still lacks; 0 between frames.
    #[must_use]
    pub fn missing_bytes(&self) -> usize {
        let State::Payload { header, gathered, start } = &self.state else { return 0 };
        (start + header.length as usize - gathered.len()).saturating_sub(self.chunk_bytes)
    }

    /// Moves bytes into the header; true once the state has changed.
    fn read_header(&mut self) -> bool {
        let State::Header { bytes, have } = &mut self.state else { return true };
        while *have < HEADER_LEN {
            let Some(chunk) = self.chunks.front_mut() else { return false };
            let rest = bytes.get_mut(*have..).unwrap_or_default();
            let take = rest.len().min(chunk.len());
            let Some(target) = rest.get_mut(..take) else { return false };
            chunk.copy_to_slice(target);
            *have += take;
            self.chunk_bytes -= take;
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
        let judged = match FrameHeader::read(bytes) {
            Ok(header) if header.length > self.max_payload => {
                Err(DecodeError::TooLarge { length: header.length, limit: self.max_payload })
            }
            other => other,
        };
        match judged {
            Ok(header) if !self.knows(Flags(header.flags)) => {
                self.state = State::Discard { flags: header.flags, remaining: header.length as usize };
            }
            Ok(header) => self.state = State::Payload { header, gathered: Vec::new(), start: 0 },
            Err(error) => self.fail(error),
        }
        true
    }

    fn fail(&mut self, error: DecodeError) {
        self.chunks = VecDeque::new();
        self.chunk_bytes = 0;
        self.state = State::Failed(error);
    }

    /// Moves bytes into the payload; the frame once it is whole.
    fn read_payload(&mut self) -> Option<Frame> {
        let trusted = self.trusted_bytes;
        let State::Payload { header, gathered, start } = &mut self.state else { return None };
        let length = header.length as usize;
        let flags = header.flags;
        let mut left = self.chunk_bytes.min(*start + length - gathered.len());
        let whole = self.chunks.front().filter(|chunk| gathered.is_empty() && chunk.len() >= length);
        let (take, mut payload) = (left, whole.map(|chunk| chunk.slice(..length)));
        if payload.is_none() {
            if self.places_runs && gathered.is_empty() && length <= trusted {
                *gathered = placement::allocate(*header, &self.chunks).unwrap_or_default();
                *start = gathered.len();
            }
            grow(gathered, take, length, trusted);
            // Dropping a chunk is a locked instruction, which waits for the copy before it. So all copies come first.
            for chunk in &self.chunks {
                let part = chunk.get(..left).unwrap_or(chunk);
                gathered.extend_from_slice(part);
                left -= part.len();
                if left == 0 {
                    break;
                }
            }
            payload = (gathered.len() == *start + length).then(|| Bytes::from(std::mem::take(gathered)));
        }
        let start = *start;
        self.skip(take);
        let mut payload = payload?;
        self.state = if start > 0 { State::Placed(payload.clone()) } else { EMPTY_HEADER };
        payload.advance(start);
        Some(Frame { flags, payload })
    }

    /// Discards the body of a frame with unknown flags. Returns the frame, without a payload, once the whole body is
    /// gone.
    fn discard(&mut self) -> Option<Frame> {
        let State::Discard { flags, remaining } = &mut self.state else { return None };
        let take = self.chunk_bytes.min(*remaining);
        *remaining -= take;
        let frame = (*remaining == 0).then_some(Frame { flags: *flags, payload: Bytes::new() });
        self.skip(take);
        frame.inspect(|_| self.state = EMPTY_HEADER)
    }

    /// Drops the next `bytes`, which have arrived.
    fn skip(&mut self, mut bytes: usize) {
        self.chunk_bytes -= bytes;
        while let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.len() <= bytes) {
            bytes -= chunk.len();
        }
        if let Some(chunk) = self.chunks.front_mut() {
            chunk.advance(bytes);
        }
    }
}

/// Makes room for `more` bytes: at most max(`trusted`, twice what will then have arrived), never more than `length`.
fn grow(gathered: &mut Vec<u8>, more: usize, length: usize, trusted: usize) {
    let received = gathered.len() + more;
    if received > gathered.capacity() {
        let capacity = length.min(trusted.max(2 * received));
        gathered.reserve_exact(capacity - gathered.len());
    }
}

#[cfg(test)]
mod tests;
