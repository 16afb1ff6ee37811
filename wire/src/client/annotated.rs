//! Annotated frames, which carry record metadata behind `Features::RECORD_METADATA`. Scope: functions.
//! Owns: the envelope. It is a binary message with an empty head, whose tail is one ordinary frame in which every record is
//! an [`Entry`] instead of a bare value.
//! Invariants: decoding validates every entry; envelopes do not nest.
//!
//! The inner frame is a binary publish, `publish_if`, an event batch, `group_records` or `stream_records`. Acks are
//! unchanged. A broker annotates only batches and pages that contain metadata.
//!
//! A malformed entry, or an entry with a publisher, gets `invalid_request`.
//! If a client offers `RECORD_METADATA` or `CORE_HINTS`, the routing key of its frames only selects
//! the shard. For any other client, the broker also stores that key with each record of the frame.
//!
//! Other clients receive only values, with null as empty. They also get the publisher on events if they offered the flag
//! `0x2000`, on group records if they offered `GROUP_PUBLISHER`, and on `stream_records` if they offered either. A broker
//! that records publishers returns `limit_exceeded` if the token's subject exceeds 255 bytes, or if adding it to each record
//! takes the batch over 16 MiB.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use bytes::{BufMut, Bytes, BytesMut};

use super::{BinaryPublish, Entry, EventBatch, Message, PublishDecodeError, binary};
use crate::flags::Flags;
use crate::frame::{DecodeError, Frame, FrameHeader, HEADER_LEN, whole_frame};

/// The length prefix of an empty head, which no other binary message has.
const EMPTY_HEAD: [u8; 4] = [0; 4];
/// Bytes that the envelope adds to a frame.
pub const ENVELOPE_LEN: usize = HEADER_LEN + EMPTY_HEAD.len();

pub(super) const BAD_ENTRY: DecodeError = DecodeError::Malformed("a record has malformed metadata");

/// Appends an envelope around the frame that `inner` writes. The last `pending` bytes of that frame are sent separately.
pub fn wrap<T>(out: &mut BytesMut, pending: usize, inner: impl FnOnce(&mut BytesMut) -> T) -> T {
    let start = out.len();
    out.put_bytes(0, ENVELOPE_LEN);
    let result = inner(out);
    let length = u32::try_from(out.len() - start - HEADER_LEN + pending).unwrap_or(u32::MAX);
    if let Some(header) = out.get_mut(start..start + HEADER_LEN) {
        header.copy_from_slice(&FrameHeader { flags: Flags::BINARY_MESSAGE.bits(), length }.encode());
    }
    result
}

/// The frame inside `frame`, if that is a well-formed envelope.
#[must_use]
#[inline]
pub fn inner(frame: &Frame) -> Option<Frame> {
    if Flags(frame.flags) != Flags::BINARY_MESSAGE {
        return None;
    }
    let (flags, payload) = open(&frame.payload)?;
    Some(Frame { flags, payload: frame.payload.slice_ref(payload) })
}

/// Reads a publish that was inside an envelope.
///
/// # Errors
/// As [`BinaryPublish::decode`], and `Malformed` for an invalid entry.
pub fn decode_publish(inner: &Frame) -> Result<BinaryPublish<'_>, PublishDecodeError> {
    let publish = BinaryPublish::decode(inner.flags, &inner.payload)?;
    let error = PublishDecodeError { request_id: publish.acked.map(|(id, _)| id), error: BAD_ENTRY };
    Ok(BinaryPublish { records: publish.records.into_annotated().ok_or(error)?, ..publish })
}

/// Reads events that were inside an envelope. Their payloads are entries.
///
/// # Errors
/// As [`EventBatch::decode`], and `Malformed` for an invalid entry.
pub fn decode_events(inner: &Frame) -> Result<EventBatch, DecodeError> {
    let mut batch = EventBatch::decode(inner.flags, &inner.payload)?;
    batch.annotated = batch.iter().all(|event| is_entry(&event.payload));
    if batch.annotated { Ok(batch) } else { Err(BAD_ENTRY) }
}

/// Reads the message in an envelope's payload. Returns `None` if this is no envelope.
pub(super) fn decode_message(envelope: &Bytes) -> Option<Result<Message<'_>, DecodeError>> {
    let (flags, payload) = open(envelope)?;
    let message = match Flags(flags) {
        Flags::JSON => Message::decode(payload),
        Flags::BINARY_MESSAGE => binary::decode_verified(payload, envelope),
        other => Err(DecodeError::UnknownFlags(other.bits())),
    };
    Some(message.and_then(annotate))
}

/// Appends the envelope of a message whose records are entries. Returns false, and appends nothing, for other messages.
pub(super) fn encode_message(message: &Message<'_>, out: &mut BytesMut) -> bool {
    match message {
        Message::PublishIf(m) if m.payloads.is_annotated() => {
            _ = wrap(out, 0, |out| message.encode_frame(out))
        }
        Message::StreamRecords(m) if m.annotated => _ = wrap(out, 0, |out| message.encode_frame(out)),
        Message::GroupRecords(m) if m.annotated => wrap(out, 0, |out| {
            if message.encode_verified(out).is_none() {
                message.encode_frame(out);
            }
        }),
        _ => return false,
    }
    true
}

fn annotate(mut message: Message<'_>) -> Result<Message<'_>, DecodeError> {
    match &mut message {
        Message::PublishIf(m) => m.payloads = m.payloads.clone().into_annotated().ok_or(BAD_ENTRY)?,
        Message::StreamRecords(m) if m.records.iter().all(|record| is_entry(&record.payload)) => {
            m.annotated = true
        }
        Message::GroupRecords(m) if m.records.iter().all(|record| is_entry(&record.payload)) => {
            m.annotated = true
        }
        Message::StreamRecords(_) | Message::GroupRecords(_) => return Err(BAD_ENTRY),
        _ => return Err(DecodeError::Malformed("this message cannot carry record metadata")),
    }
    Ok(message)
}

/// The flags and payload of the frame that fills an envelope's payload.
#[inline]
fn open(envelope: &[u8]) -> Option<(u16, &[u8])> {
    let frame = envelope.strip_prefix(&EMPTY_HEAD)?;
    whole_frame(frame, usize::MAX).filter(|(_, payload)| HEADER_LEN + payload.len() == frame.len())
}

/// The flags of the frame inside an envelope, and as much of its payload as `prefix` holds of the envelope's.
pub(super) fn open_prefix(flags: u16, prefix: &[u8]) -> Option<(u16, &[u8])> {
    let frame = prefix.strip_prefix(&EMPTY_HEAD).filter(|_| Flags(flags) == Flags::BINARY_MESSAGE)?;
    let (header, rest) = frame.split_first_chunk()?;
    Some((FrameHeader::decode(header).ok()?.flags, rest))
}

fn is_entry(bytes: &[u8]) -> bool {
    Entry::decode(bytes).is_some()
}
