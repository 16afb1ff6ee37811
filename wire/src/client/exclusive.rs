//! The conditional publishes of an exclusive writer, behind `Features::EXCLUSIVE_WRITER`. Scope: functions.
//! Owns: their layout, a binary message: the mark (4), writer (8), request id (8), expected offset (8), shard (4), tenant,
//! namespace and stream (each with a u16 length), record count (4), and a run of entries. After another mark, the run is
//! compressed: the codec (1), the uncompressed and compressed lengths (4 each), and padding and bytes as in
//! [`compressed`](super::compressed). A client uses it only for a stream whose `stream_shards_view` names the codec.
//!
//! The writer is a random number. An empty batch claims the shard for that writer and returns the next offset. A batch is
//! appended only if it directly follows the writer's claim or previous batch, and otherwise gets `offset_mismatch`. Another
//! claim, another publish or a new leader therefore ends a claim. The shard remembers the records' ids without checking them.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::borrow::Cow;
use std::num::NonZeroU64;

use bytes::{BufMut, Bytes, BytesMut};

use super::annotated::BAD_ENTRY;
use super::compressed::CORRUPT;
use super::{Message, PublishIf, Records};
use crate::compression::{Codec, Compressed, Format, padded_len};
use crate::cursor::Cursor;
use crate::flags::Flags;
use crate::frame::{DecodeError, FrameHeader};
use crate::id::{Offset, RequestId, ShardIndex};

/// It is no valid head length.
const MARK: [u8; 4] = [0xff, 0xff, 0xff, 0xfe];
const COMPRESSED_MARK: [u8; 4] = [0xff, 0xff, 0xff, 0xfd];

/// Appends the frame up to its records, and returns them. Returns `None` for any other message.
pub(super) fn encode(message: &Message<'_>, out: &mut BytesMut) -> Option<Bytes> {
    let Message::PublishIf(publish @ PublishIf { writer: Some(writer), .. }) = message else { return None };
    let compressed = publish.payloads.compressed().and_then(|body| match body.format {
        Format::Run(codec) => Some((codec, body)),
        Format::Kafka => None,
    });
    let mut head = if compressed.is_some() { COMPRESSED_MARK } else { MARK }.to_vec();
    [writer.get(), publish.request_id.0, publish.expected_offset.0]
        .into_iter()
        .for_each(|word| head.put_u64(word));
    head.put_u32(publish.shard.map_or(0, ShardIndex::get));
    for name in [&publish.tenant_id, &publish.namespace, &publish.stream] {
        head.put_u16(u16::try_from(name.len()).unwrap_or(u16::MAX));
        head.put_slice(name.as_bytes());
    }
    head.put_u32(publish.payloads.count());
    if let Some((codec, body)) = compressed {
        head.put_u8(codec.number());
        head.put_u32(body.run_len as u32);
        head.put_u32(body.bytes.len() as u32);
        head.put_bytes(0, body.padded_len() - body.bytes.len());
    }
    let run = compressed.map_or(publish.payloads.bytes(), |(_, body)| &body.bytes);
    let length = u32::try_from(head.len() + run.len()).unwrap_or(u32::MAX);
    out.put_slice(&FrameHeader { flags: Flags::BINARY_MESSAGE.bits(), length }.encode());
    out.put_slice(&head);
    Some(run.clone())
}

/// Returns `None` if the payload is another binary message.
pub(super) fn decode(payload: &Bytes) -> Option<Result<Message<'_>, DecodeError>> {
    let fields = payload.strip_prefix(&MARK).or_else(|| payload.strip_prefix(&COMPRESSED_MARK))?;
    Some(read(Cursor::new(fields), payload).map(Message::PublishIf))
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
        payloads: match cursor.u32()? {
            count if payload.starts_with(&COMPRESSED_MARK) => decompress(count, cursor)?,
            count => Records::decode_at(count, payload, payload.len() - cursor.remaining())?
                .into_annotated()
                .ok_or(BAD_ENTRY)?,
        },
    })
}

/// The entries keep their compressed form.
fn decompress(count: u32, mut cursor: Cursor<'_>) -> Result<Records, DecodeError> {
    let codec = Codec::from_number(cursor.u8()?).ok_or(CORRUPT)?;
    let (run_len, len) = (cursor.u32()? as usize, cursor.u32()? as usize);
    if len > run_len || cursor.remaining() != padded_len(len, run_len) {
        return Err(CORRUPT);
    }
    cursor.take(cursor.remaining() - len)?;
    // A copy pins no receive buffer.
    let body =
        Compressed { format: Format::Run(codec), bytes: Bytes::copy_from_slice(cursor.take(len)?), run_len };
    let entries = body.records(count, false).ok_or(CORRUPT)?.into_annotated().ok_or(BAD_ENTRY)?;
    Ok(entries.with_compressed(body))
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
        for count in [0, 2, 400] {
            let mut payloads =
                Records::from_entries(vec![Entry { key: Some(b"k"), ..Entry::plain(b"v") }; count]);
            if let Some(body) = Compressed::new(Codec::Lz4, payloads.bytes()) {
                payloads = payloads.with_compressed(body);
            }
            let is_compressed = payloads.compressed().is_some();
            assert_eq!(is_compressed, count > 2 && Codec::Lz4.is_available());
            let message = Message::PublishIf(PublishIf {
                tenant_id: "t".into(),
                namespace: "n".into(),
                stream: "orders".into(),
                payloads,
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
                // Padding and the end of an LZ4 block have bits that mean nothing.
                let is_same = Message::decode_binary(&damaged.into()).as_ref() == Ok(&message);
                assert!(!is_same || is_compressed, "damage at {at}");
            }
        }
    }
}
