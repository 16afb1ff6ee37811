//! The framing between brokers: a 32-bit length, then fields in order, all little-endian.
//! Invariants: decoding never panics; large byte strings are shared when sent, and copied at most once when received.
//! Not here: the messages. Each crate lists the fields of its own with [`peer_layout!`](crate::peer_layout).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

mod field;

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

pub use field::{Field, Varint};

/// The largest frame. It holds a page of batches that ends with the largest batch.
pub const FRAME_BYTES_MAX: usize = 48 << 20;
const LENGTH_BYTES: usize = 4;
/// Shorter byte strings are copied, since every chunk has a cost in the transport.
const SHARE_BYTES_MIN: usize = 8 << 10;
const PAGE_BYTES: usize = 4 << 10;
/// Shorter frames are not worth the memory that aligning takes.
const ALIGN_BYTES_MIN: usize = 64 << 10;

/// Why a peer's bytes were rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("a frame of {bytes} bytes exceeds the limit of {max}")]
    TooLarge { bytes: usize, max: usize },
    #[error("a frame ends in the middle of a field")]
    Truncated,
    #[error("a frame has {0} bytes after its last field")]
    Trailing(usize),
    #[error("a frame has the unknown {of} tag {tag}")]
    Tag { of: &'static str, tag: u8 },
    #[error("a frame has an invalid {0}")]
    Value(&'static str),
}

/// Decodes a whole frame.
///
/// # Errors
/// The frame is not exactly one `T`.
pub fn decode<T: Field>(mut frame: Bytes) -> Result<T, Malformed> {
    let value = T::get(&mut frame)?;
    if frame.is_empty() { Ok(value) } else { Err(Malformed::Trailing(frame.len())) }
}

/// Frames that wait to be written to a stream.
#[derive(Debug, Default)]
pub struct Writer {
    chunks: VecDeque<Bytes>,
    /// What follows `chunks`, except for the byte strings in `shared`.
    buffer: BytesMut,
    /// Each with its position in `buffer`.
    shared: Vec<(usize, Bytes)>,
    bytes: usize,
    open: Option<OpenFrame>,
}

/// The last frame, while its length is not written yet.
#[derive(Clone, Copy, Debug)]
struct OpenFrame {
    /// The position of its length in the buffer.
    at: usize,
    /// The backlog before its first field.
    before: usize,
}

impl Writer {
    /// Appends a frame.
    pub fn frame(&mut self, message: &impl Field) {
        self.close_frame();
        self.open_frame();
        message.put(self);
        self.close_frame();
    }

    /// Lets the next fields join the open frame, or a new one if none is open or it has `bytes_max` already. The frame
    /// stays open until [`Writer::frame`] or [`Writer::flush`].
    #[inline]
    pub fn continue_frame(&mut self, bytes_max: usize) {
        if self.open.is_none_or(|open| self.bytes - open.before >= bytes_max) {
            self.close_frame();
            self.open_frame();
        }
    }

    /// Bytes not yet written.
    pub fn backlog(&self) -> usize {
        self.bytes
    }

    /// Offers everything to `write`, which removes what it takes from the chunks and returns the byte count.
    pub fn flush(&mut self, write: impl FnOnce(&mut [Bytes]) -> usize) -> usize {
        self.close_frame();
        let mut start = 0;
        for (at, bytes) in self.shared.drain(..) {
            self.chunks.extend([self.buffer.split_to(at - start).freeze(), bytes]);
            start = at;
        }
        if !self.buffer.is_empty() {
            self.chunks.push_back(self.buffer.split().freeze());
        }
        let written = write(self.chunks.make_contiguous());
        self.bytes -= written;
        while self.chunks.front().is_some_and(Bytes::is_empty) {
            self.chunks.pop_front();
        }
        written
    }

    /// Copies `bytes` into the current frame, without a length.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len();
        self.buffer.extend_from_slice(bytes);
    }

    fn open_frame(&mut self) {
        let at = self.buffer.len();
        self.raw(&[0; LENGTH_BYTES]);
        self.open = Some(OpenFrame { at, before: self.bytes });
    }

    fn close_frame(&mut self) {
        if let Some(OpenFrame { at, before }) = self.open.take()
            && let Some(prefix) = self.buffer.get_mut(at..at + LENGTH_BYTES)
        {
            prefix.copy_from_slice(&u32::try_from(self.bytes - before).unwrap_or(u32::MAX).to_le_bytes());
        }
    }

    fn share(&mut self, bytes: &Bytes) {
        if bytes.len() < SHARE_BYTES_MIN {
            return self.raw(bytes);
        }
        self.bytes += bytes.len();
        self.shared.push((self.buffer.len(), bytes.clone()));
    }
}

/// Reassembles the frames of a stream.
#[derive(Debug, Default)]
pub struct Reader {
    /// The start of a length or, once that is known, of a frame.
    partial: Vec<u8>,
    /// The bytes of `partial` that precede it.
    padding: usize,
    length: Option<usize>,
    aligned_at: Option<usize>,
}

impl Reader {
    /// From now on, places byte `at` of each large frame on a page boundary, and leaves room to fill the last page. The
    /// rest of the frame can then be written with direct I/O.
    pub fn align(&mut self, at: usize) {
        self.aligned_at = Some(at);
    }

    /// The length of the frame that has arrived in part, if one has.
    pub fn incomplete_frame_bytes(&self) -> Option<usize> {
        self.length
    }

    /// Takes the next frame from `chunk`. Returns `None` once the chunk is used up.
    ///
    /// # Errors
    /// The frame is longer than `max`. The stream cannot be read further.
    pub fn next(&mut self, chunk: &mut Bytes, max: usize) -> Result<Option<Bytes>, Malformed> {
        if self.length.is_none() {
            self.length = self.take(chunk, LENGTH_BYTES).map(|mut prefix| prefix.get_u32_le() as usize);
        }
        match self.length {
            None => Ok(None),
            Some(bytes) if bytes > max => Err(Malformed::TooLarge { bytes, max }),
            Some(bytes) => Ok(self.take(chunk, bytes).inspect(|_| self.length = None)),
        }
    }

    fn take(&mut self, chunk: &mut Bytes, bytes: usize) -> Option<Bytes> {
        if self.partial.is_empty() && chunk.len() >= bytes {
            return Some(chunk.split_to(bytes));
        }
        if chunk.is_empty() {
            return None;
        }
        if self.partial.is_empty() {
            self.allocate(bytes);
        }
        let missing = self.padding + bytes - self.partial.len();
        let part = chunk.get(..missing).unwrap_or(chunk);
        self.partial.extend_from_slice(part);
        let taken = part.len();
        chunk.advance(taken);
        (taken == missing).then(|| {
            let mut whole = Bytes::from(std::mem::take(&mut self.partial));
            whole.advance(self.padding);
            whole
        })
    }

    fn allocate(&mut self, bytes: usize) {
        let aligned_at = self.aligned_at.filter(|_| bytes >= ALIGN_BYTES_MIN);
        self.partial.reserve_exact(bytes + aligned_at.map_or(0, |_| 2 * PAGE_BYTES));
        let start = self.partial.as_ptr().addr();
        self.padding = aligned_at.map_or(0, |at| start.wrapping_add(at).wrapping_neg() % PAGE_BYTES);
        self.partial.resize(self.padding, 0);
    }
}
