//! The tag that makes a cache write safe to retry, behind `Features::QUEUES`. Scope: values.
//! Owns: its layout, a prefix of a binary message: four bytes 0xff, which are no valid head length, then the writer (8), the
//! sequence number (8), and 1 for a retry or else 0 (4).
//!
//! A binary cache put or delete may have a tag. Repeating a writer's newest sequence number returns the first result, and an
//! older number gets `limit_exceeded`.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::num::NonZeroU64;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::Message;
use crate::flags::Flags;
use crate::frame::{FrameHeader, HEADER_LEN};

const MARK: [u8; 4] = [0xff; 4];
const TAG_LEN: usize = 24;

/// Identifies a cache write across its attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteTag {
    /// Chosen at random by the client. A writer has one write in flight.
    pub writer: NonZeroU64,
    /// Rises with each write, and may skip numbers.
    pub sequence: u64,
    /// An earlier attempt may have been applied.
    pub is_retry: bool,
}

impl WriteTag {
    /// Removes the tag from the start of a binary message, if it has a valid one.
    #[inline]
    pub fn take(payload: &mut &[u8]) -> Option<WriteTag> {
        let (mut fields, rest) = payload.strip_prefix(&MARK)?.split_at_checked(TAG_LEN - MARK.len())?;
        let writer = NonZeroU64::new(fields.get_u64())?;
        *payload = rest;
        Some(WriteTag { writer, sequence: fields.get_u64(), is_retry: fields.get_u32() != 0 })
    }

    /// Like [`Message::encode_binary`], with this tag.
    pub fn encode(self, message: &Message<'_>, out: &mut BytesMut) -> Option<Bytes> {
        let start = out.len();
        out.put_bytes(0, TAG_LEN);
        let Some(tail) = message.encode_binary(out) else {
            out.truncate(start);
            return None;
        };
        let length = u32::try_from(out.len() - start - HEADER_LEN + tail.len()).unwrap_or(u32::MAX);
        // This overwrites the padding and the message's own frame header.
        let mut front = out.get_mut(start..)?;
        front.put_slice(&FrameHeader { flags: Flags::BINARY_MESSAGE.bits(), length }.encode());
        front.put_slice(&MARK);
        front.put_u64(self.writer.get());
        front.put_u64(self.sequence);
        front.put_u32(self.is_retry.into());
        Some(tail)
    }
}
