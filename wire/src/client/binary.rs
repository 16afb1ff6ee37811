//! The binary form of cache, counter and group messages, behind the private bit `Features::BINARY_MESSAGES`. A frame
//! with the flags `Flags::BINARY_MESSAGE` holds the u32 length of the head, the head (FlatBuffers,
//! `schema/request.fbs`) and the tail. The tail is a raw value or raw record payloads, so they are never copied into or
//! out of a builder.
//! Owns: which messages have this form, and its encoding and decoding. Other modules see only `Message`.
//! Invariants: a head is verified before it is read, with limits proportional to its size; every byte of a frame
//! belongs to the head or the tail; a decoded message survives a round trip.
//! Not here: who may be sent this form (the session and the client negotiate it).
//!
//! Watches have no binary form. A response uses the form of its request, or JSON if the schema cannot express it. A damaged
//! head, an unknown kind or unaccounted trailing bytes are `malformed`.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

mod decode;
mod encode;
mod key_heads;
mod key_request;
mod key_response;
mod page;

use bytes::{BufMut, Bytes, BytesMut};
use flatbuffers::{FlatBufferBuilder, VerifierOptions};

use super::group::GroupRecord;
use super::key_request::KeyRequest;
use super::{Message, annotated, exclusive};
use crate::cursor::Cursor;
use crate::flags::Flags;
use crate::frame::{DecodeError, Frame, FrameHeader, HEADER_LEN};
use crate::generated::request::felix::request as fb;

pub use key_heads::KeyHeads;
pub use key_response::{encode_cache_ok, encode_value};
pub use page::{PageRecord, encode_page};

/// The size of the head's length prefix.
const HEAD_PREFIX_LEN: usize = 4;
/// The deepest nesting of tables: head, body, key or group.
const DEPTH_MAX: usize = 3;
/// The initial capacity for a head, in bytes. It fits names of ordinary length and grows for longer ones.
const HEAD_ROOM: usize = 256;
/// Space is reserved after the head for a value of up to this many bytes. A longer value is better sent without a copy.
const VALUE_ROOM_MAX: usize = 32 << 10;
/// The bytes that each record of a poll adds to the head.
const RECORD_HEAD_LEN: usize = size_of::<fb::Record>();

const DAMAGED: DecodeError = DecodeError::Malformed("the header is damaged");

/// How a message is written.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// One JSON object, which every peer reads.
    #[default]
    Json,
    /// The binary form, for peers that negotiated it. Messages that have no binary form are still written as JSON.
    Binary,
}

/// The bytes after a head.
enum Tail<'m> {
    Nothing,
    Value(&'m Bytes),
    Payloads(&'m [GroupRecord<'m>]),
}

impl Tail<'_> {
    fn len(&self) -> usize {
        match self {
            Tail::Nothing => 0,
            Tail::Value(value) => value.len(),
            Tail::Payloads(records) => records.iter().map(|record| record.payload.len()).sum(),
        }
    }

    /// The bytes to reserve for the tail; zero if it is better sent without a copy.
    fn room(&self) -> usize {
        match self {
            Tail::Value(value) if value.len() > VALUE_ROOM_MAX => 0,
            other => other.len(),
        }
    }
}

impl<'a> Message<'a> {
    /// Decodes the message in a frame, in the form that its flags indicate.
    ///
    /// # Errors
    /// `UnknownFlags` for a frame that is not a message, else as [`Message::decode`] and [`Message::decode_binary`].
    pub fn decode_frame(frame: &'a Frame) -> Result<Self, DecodeError> {
        match Flags(frame.flags) {
            Flags::JSON => Self::decode(&frame.payload),
            Flags::BINARY_MESSAGE => Self::decode_binary(&frame.payload),
            other => Err(DecodeError::UnknownFlags(other.bits())),
        }
    }

    /// Decodes the payload of a frame with the flags `BINARY_MESSAGE`. Values and record payloads are slices of
    /// `payload`, and strings borrow from it. This form omits the names of a `cache_value`, so they decode as empty.
    ///
    /// # Errors
    /// `Incomplete` if the payload ends inside the head. `Malformed` if the head is invalid, has a kind or enum value
    /// that this build does not know, or does not match the tail.
    pub fn decode_binary(payload: &'a Bytes) -> Result<Self, DecodeError> {
        if let Some(request) = KeyRequest::read(payload) {
            return request.map(|request| request.into_message(payload.slice_ref(request.value)));
        }
        annotated::decode_message(payload)
            .or_else(|| exclusive::decode(payload))
            .unwrap_or_else(|| decode_verified(payload, payload))
    }

    /// Appends the whole frame in `form`, or as JSON if the message has no binary form. Returns the payload length in
    /// bytes, which the caller checks against the peer's limit.
    ///
    /// # Panics
    /// As [`Message::encode_frame`].
    pub fn encode_frame_as(&self, form: Form, out: &mut BytesMut) -> usize {
        let (from, tail) = match form {
            Form::Binary => (out.len(), self.encode_binary(out)),
            Form::Json => return self.encode_frame(out),
        };
        let Some(tail) = tail else { return self.encode_frame(out) };
        out.extend_from_slice(&tail);
        out.len() - from - HEADER_LEN
    }

    /// Appends the frame in the binary form. A tail that is a single value is returned instead of appended, so that the
    /// caller can send it next without a copy. Returns `None`, and appends nothing, if the message has no binary form:
    /// it is of another family, or has no request id, a publisher, append times for only some records, or an error code
    /// without a number.
    ///
    /// # Panics
    /// If the payload length does not fit in 32 bits.
    pub fn encode_binary(&self, out: &mut BytesMut) -> Option<Bytes> {
        if let Some(tail) = key_response::write(self, out).or_else(|| exclusive::encode(self, out)) {
            return Some(tail);
        }
        if annotated::encode_message(self, out) { Some(Bytes::new()) } else { self.encode_verified(out) }
    }

    /// Like `encode_binary`, always with the FlatBuffers builder and without an envelope.
    pub(super) fn encode_verified(&self, out: &mut BytesMut) -> Option<Bytes> {
        let room = match self {
            Message::GroupRecords(page) => HEAD_ROOM + page.records.len() * RECORD_HEAD_LEN,
            _ => HEAD_ROOM,
        };
        let mut builder = FlatBufferBuilder::with_capacity(room);
        let tail = encode::head(self, &mut builder)?;
        begin_frame(out, builder.finished_data(), (tail.len(), tail.room()));
        match tail {
            Tail::Value(value) => return Some(value.clone()),
            Tail::Payloads(records) => records.iter().for_each(|r| out.extend_from_slice(&r.payload)),
            Tail::Nothing => {}
        }
        Some(Bytes::new())
    }
}

/// Reads a message whose head needs the FlatBuffers verifier. `payload` is a part of `within`.
pub(super) fn decode_verified<'a>(payload: &'a [u8], within: &Bytes) -> Result<Message<'a>, DecodeError> {
    let mut cursor = Cursor::new(payload);
    let head_len = cursor.u32()? as usize;
    let head = cursor.take(head_len)?;
    decode::message(&verified(head)?, within.slice_ref(cursor.take(cursor.remaining())?))
}

/// Appends a frame up to its tail of `tail_len` bytes, and reserves `room` bytes. Returns the position of the head.
///
/// # Panics
/// If the payload length does not fit in 32 bits.
fn begin_frame(out: &mut BytesMut, head: &[u8], (tail_len, room): (usize, usize)) -> usize {
    let length = u32::try_from(HEAD_PREFIX_LEN + head.len() + tail_len);
    assert!(length.is_ok(), "a frame over 32 bits");
    let header = FrameHeader { flags: Flags::BINARY_MESSAGE.bits(), length: length.unwrap_or(u32::MAX) };
    out.reserve(HEADER_LEN + HEAD_PREFIX_LEN + head.len() + room);
    out.extend_from_slice(&header.encode());
    out.put_u32(head.len() as u32);
    let from = out.len();
    out.extend_from_slice(head);
    from
}

fn verified(head: &[u8]) -> Result<fb::Head<'_>, DecodeError> {
    let limits = VerifierOptions {
        max_depth: DEPTH_MAX,
        max_tables: DEPTH_MAX,
        max_apparent_size: apparent_size_max(head),
        ignore_missing_null_terminator: false,
    };
    fb::root_as_head_with_opts(&limits, head).map_err(|_| DAMAGED)
}

/// The limit on the total size of a head's tables. Our encoder shares only vtables, so it is a small multiple of the
/// head's length.
fn apparent_size_max(head: &[u8]) -> usize {
    head.len().saturating_mul(2)
}
