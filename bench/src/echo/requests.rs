//! The echo protocol: requests are a length (four bytes, big endian) and that many bytes; a response is the number of
//! the request on its stream from 1 (eight bytes, big endian). Scope: one per stream and side.
//! Invariants: bytes are counted, not kept; bytes from the network never panic; a request is bounded.
//! Not here: when a stream is read or written (`serve`, `load`).
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

use crate::sink::split::{fill, split_front};

/// The length in front of a request.
const HEAD_BYTES: usize = 4;
/// The largest request, without its length.
pub(crate) const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// The size of a response.
pub(crate) const REPLY_BYTES: usize = 8;

/// A request length above the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a request of {0} bytes exceeds the limit of {REQUEST_BYTES_MAX}")]
pub(crate) struct TooLong(pub u32);

/// Finds the ends of requests.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    head: [u8; HEAD_BYTES],
    have: usize,
    /// Bytes of the request still to come, once its length is known.
    left: Option<usize>,
}

impl Requests {
    /// Consumes the next bytes and returns how many requests they complete.
    ///
    /// # Errors
    /// A request is too long. The stream is then unusable.
    pub(crate) fn push(&mut self, mut bytes: &[u8]) -> Result<u64, TooLong> {
        let mut ended = 0;
        loop {
            if let Some(left) = &mut self.left {
                split_front(&mut bytes, left);
                if *left > 0 {
                    return Ok(ended);
                }
                ended += 1;
                (self.left, self.have) = (None, 0);
            }
            fill(&mut self.head, &mut self.have, &mut bytes);
            if self.have < HEAD_BYTES {
                return Ok(ended);
            }
            let length = u32::from_be_bytes(self.head);
            if length > REQUEST_BYTES_MAX {
                return Err(TooLong(length));
            }
            self.left = Some(length as usize);
        }
    }
}

/// Reads responses.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    bytes: [u8; REPLY_BYTES],
    have: usize,
}

impl Replies {
    /// Consumes bytes up to the end of the next response, and returns the response if it is complete.
    pub(crate) fn next(&mut self, bytes: &mut &[u8]) -> Option<u64> {
        fill(&mut self.bytes, &mut self.have, bytes);
        if self.have < REPLY_BYTES {
            return None;
        }
        self.have = 0;
        Some(u64::from_be_bytes(self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_end_at_the_same_places_however_they_are_cut() {
        let mut stream = Vec::new();
        for length in [300_u32, 0, 1, 256] {
            stream.extend_from_slice(&length.to_be_bytes());
            stream.extend(std::iter::repeat_n(7, length as usize));
        }
        stream.extend_from_slice(&[0, 0]);
        for piece in [1, 2, 3, 5, 64, 304, stream.len()] {
            let mut requests = Requests::default();
            let ended: u64 = stream.chunks(piece).map(|chunk| requests.push(chunk).unwrap()).sum();
            assert_eq!((ended, requests.have), (4, 2), "pieces of {piece}");
        }
    }

    #[test]
    fn a_request_without_bound_loses_the_stream() {
        let length = REQUEST_BYTES_MAX + 1;
        assert_eq!(Requests::default().push(&length.to_be_bytes()), Err(TooLong(length)));
        assert_eq!(Requests::default().push(&REQUEST_BYTES_MAX.to_be_bytes()), Ok(0));
    }

    #[test]
    fn replies_are_read_across_pieces() {
        let stream: Vec<u8> = [1_u64, 2, 3].into_iter().flat_map(u64::to_be_bytes).collect();
        for piece in [1, 3, 8, 11, 24] {
            let (mut replies, mut found) = (Replies::default(), Vec::new());
            for mut chunk in stream.chunks(piece) {
                while let Some(number) = replies.next(&mut chunk) {
                    found.push(number);
                }
                assert!(chunk.is_empty());
            }
            assert_eq!(found, [1, 2, 3], "pieces of {piece}");
        }
    }
}
