//! The conditional publishes of an exclusive writer, behind `Features::EXCLUSIVE_WRITER`. Scope: functions.
//! Owns: their layout, a binary message: the mark (4), writer (8), request id (8), expected offset (8), shard (4), tenant,
//! namespace and stream (each with a u16 length), record count (4), and a run of entries.
//!
//! The writer is a random number. An empty batch claims the shard for that writer and returns the next offset. A batch is
//! appended only if it directly follows the writer's claim or previous batch, and otherwise gets `offset_mismatch`. Another
//! claim, another publish or a new leader therefore ends a claim. The shard remembers the records' ids without checking them.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::borrow::Cow;
use std::num::NonZeroU64;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Message, PublishIf, Records};
use crate::cursor::Cursor;
use crate::flags::Flags;
use crate::frame::{DecodeError, FrameHeader};
use crate::id::{Offset, RequestId, ShardIndex};

/// It is no valid head length.
const MARK: [u8; 4] = [0xff, 0xff, 0xff, 0xfe];

/// Appends the frame up to its records, and returns them. Returns `None` for any other message.
pub(super) fn encode(message: &Message<'_>, out: &mut BytesMut) -> Option<Bytes> {
    let Message::PublishIf(publish @ PublishIf { writer: Some(writer), .. }) = message else { return None };
    let mut head = MARK.to_vec();
    [writer.get(), publish.request_id.0, publish.expected_offset.0]
        .into_iter()
        .for_each(|word| head.put_u64(word));
    head.put_u32(publish.shard.map_or(0, ShardIndex::get));
    for name in [&publish.tenant_id, &publish.namespace, &publish.stream] {
        head.put_u16(u16::try_from(name.len()).unwrap_or(u16::MAX));
        head.put_slice(name.as_bytes());
    }
    head.put_u32(publish.payloads.count());
    let length = u32::try_from(head.len() + publish.payloads.encoded_len()).unwrap_or(u32::MAX);
    out.put_slice(&FrameHeader { flags: Flags::BINARY_MESSAGE.bits(), length }.encode());
    out.put_slice(&head);
    Some(publish.payloads.bytes().clone())
}

/// Returns `None` if the payload is another binary message.
pub(super) fn decode(payload: &Bytes) -> Option<Result<Message<'_>, DecodeError>> {
    Some(read(Cursor::new(payload.strip_prefix(&MARK)?), payload).map(Message::PublishIf))
}

#[inline(never)]
fn read<'a>(mut cursor: Cursor<'a>, payload: &Bytes) -> Result<PublishIf<'a>, DecodeError> {
    Ok(PublishIf {
        writer: Some(NonZeroU64::new(cursor.u64()?).ok_or(DecodeError::Malformed("the writer is zero"))?),
        request_id: RequestId(cursor.u64()?),
        expected_offset: Offset(cursor.u64()?),
        shard: Some(ShardIndex(cursor.u32()?)),
        tenant_id: name(&mut cursor)?,
        namespace: name(&mut cursor)?,
        stream: name(&mut cursor)?,
        key: None,
        payloads: Records::decode_at(cursor.u32()?, payload, payload.len() - cursor.remaining())?
            .into_annotated()
            .ok_or(super::annotated::BAD_ENTRY)?,
    })
}

fn name<'a>(cursor: &mut Cursor<'a>) -> Result<Cow<'a, str>, DecodeError> {
    let len = cursor.u16()?;
    let name = str::from_utf8(cursor.take(len.into())?);
    name.map(Cow::Borrowed).map_err(|_| DecodeError::Malformed("a name is not UTF-8"))
}

#[cfg(test)]
#[allow(clippy::indexing_slicing)]
mod tests {
    use super::*;
    use crate::client::{Entry, Form};
    use crate::frame::HEADER_LEN;

    #[test]
    fn a_publish_survives_a_round_trip_and_damage_is_noticed() {
        for count in [0, 2] {
            let message = Message::PublishIf(PublishIf {
                tenant_id: "t".into(),
                namespace: "n".into(),
                stream: "orders".into(),
                payloads: Records::from_entries(vec![Entry { key: Some(b"k"), ..Entry::plain(b"v") }; count]),
                key: None,
                shard: Some(ShardIndex(3)),
                expected_offset: Offset(7),
                request_id: RequestId(9),
                writer: NonZeroU64::new(5),
            });
            let mut frame = BytesMut::new();
            message.encode_frame_as(Form::Binary, &mut frame);
            let payload = frame.freeze().slice(HEADER_LEN..);
            assert_eq!(Message::decode_binary(&payload).as_ref(), Ok(&message));
            for at in 0..payload.len() {
                assert!(Message::decode_binary(&payload.slice(..at)).is_err(), "cut at {at}");
                let mut damaged = payload.to_vec();
                damaged[at] ^= 0xff;
                assert_ne!(Message::decode_binary(&damaged.into()).as_ref(), Ok(&message), "damage at {at}");
            }
        }
    }
}
