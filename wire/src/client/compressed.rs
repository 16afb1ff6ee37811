//! Compressed frames, behind `Features::LZ4` and `Features::ZSTD`. Scope: functions.
//! Owns: the envelope. It is a binary message that holds one binary publish or event batch, whose run is compressed.
//! Invariants: the lengths are checked before anything is decompressed; no input panics.
//!
//! | Size | Field |
//! |---|---|
//! | 4 | 0xfe four times, which is no valid head length |
//! | 1 | Codec: 1 for an LZ4 block, 2 for Zstandard frames |
//! | 1 | 1 if the records are [entries](super::Entry), or else 0 |
//! | 4 | Length of the uncompressed run |
//! | 4 | Length of the compressed run |
//! | | The ordinary frame, from its header up to its run. The header counts the uncompressed run |
//! | | Zeros, so that they and the compressed run have at least 1/32 of the uncompressed length |
//! | | The compressed run |
//!
//! A publish that breaks these rules gets `invalid_request`, and one that exceeds the frame limit when uncompressed gets
//! `limit_exceeded`. A broker sends only whole batches in this form, so a frame can have more records than a plain one.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use bytes::{BufMut, Bytes, BytesMut};

use super::annotated::BAD_ENTRY;
use super::publish_frame::read_head;
use super::{BinaryPublish, EventBatch, PublishDecodeError, Records};
use crate::compression::{Codec, Compressed, Format, padded_len};
use crate::cursor::Cursor;
use crate::flags::Flags;
use crate::frame::{DecodeError, Frame, FrameHeader, HEADER_LEN};
use crate::limits::FRAME_PAYLOAD_MAX;

const MARK: [u8; 4] = [0xfe; 4];

pub(super) const CORRUPT: DecodeError =
    DecodeError::Malformed("the compressed records are corrupt or have a false length");

/// A compressed frame whose records are not validated yet.
#[derive(Debug, Clone)]
pub struct Envelope {
    /// Those of the ordinary frame.
    flags: u16,
    /// The payload of the ordinary frame, up to its run.
    head: Bytes,
    annotated: bool,
    codec: Codec,
    run_len: usize,
    compressed: Bytes,
    /// The bytes after `head`.
    padded_len: usize,
}

/// Appends a compressed frame. `head` writes the ordinary frame up to its run.
///
/// # Panics
/// If `body` is a Kafka batch.
pub fn wrap<T>(
    out: &mut BytesMut,
    body: &Compressed,
    annotated: bool,
    head: impl FnOnce(&mut BytesMut) -> T,
) -> T {
    let result = wrap_head(out, body, annotated, head);
    out.extend_from_slice(&body.bytes);
    result
}

/// As [`wrap`], except that the caller sends `body.bytes` afterwards.
///
/// # Panics
/// As [`wrap`].
pub fn wrap_head<T>(
    out: &mut BytesMut,
    body: &Compressed,
    annotated: bool,
    head: impl FnOnce(&mut BytesMut) -> T,
) -> T {
    let Format::Run(codec) = body.format else { panic!("frames do not carry Kafka batches") };
    let start = out.len();
    out.put_bytes(0, HEADER_LEN);
    out.put_slice(&MARK);
    out.put_slice(&[codec.number(), annotated.into()]);
    out.put_u32(body.run_len as u32);
    out.put_u32(body.bytes.len() as u32);
    let result = head(out);
    out.put_bytes(0, body.padded_len() - body.bytes.len());
    let length = u32::try_from(out.len() - start - HEADER_LEN + body.bytes.len()).unwrap_or(u32::MAX);
    if let Some(header) = out.get_mut(start..start + HEADER_LEN) {
        header.copy_from_slice(&FrameHeader { flags: Flags::BINARY_MESSAGE.bits(), length }.encode());
    }
    result
}

/// Reads the fields of an envelope. Returns `None` for any other frame.
#[must_use]
#[inline]
pub fn open(frame: &Frame) -> Option<Result<Envelope, DecodeError>> {
    let fields = frame.payload.strip_prefix(&MARK).filter(|_| Flags(frame.flags) == Flags::BINARY_MESSAGE)?;
    Some(Envelope::read(fields, &frame.payload))
}

impl Envelope {
    /// The length that the run claims to have when uncompressed.
    #[must_use]
    pub fn run_len(&self) -> usize {
        self.run_len
    }

    /// Decompresses a publish, whose payload may then have `payload_max` bytes. The records keep their compressed form.
    ///
    /// # Errors
    /// As [`BinaryPublish::decode`]; `TooLarge`; and `Malformed` unless the run holds exactly the announced records.
    pub fn publish(&self, payload_max: usize) -> Result<BinaryPublish<'_>, PublishDecodeError> {
        let (mut cursor, mut request_id) = (Cursor::new(&self.head), None);
        let publish = read_head(Flags(self.flags), &mut cursor, &mut request_id).and_then(|head| {
            let count = cursor.u32()?;
            // A copy pins no receive buffer.
            let bytes = Bytes::copy_from_slice(&self.compressed);
            let records = self.records(count, cursor.remaining(), payload_max)?;
            let compressed = Compressed { format: Format::Run(self.codec), bytes, run_len: self.run_len };
            Ok(BinaryPublish::new(head, records.with_compressed(compressed)))
        });
        publish.map_err(|error| PublishDecodeError { request_id, error })
    }

    /// Decompresses an event batch.
    ///
    /// # Errors
    /// As [`EventBatch::decode`]; `TooLarge`; and `Malformed` unless the run holds exactly the announced records.
    pub fn events(&self) -> Result<EventBatch, DecodeError> {
        let mut cursor = Cursor::new(&self.head);
        let head = EventBatch::read_head(Flags(self.flags), &self.head, &mut cursor)?;
        head.with_records(self.records(head.count(), cursor.remaining(), FRAME_PAYLOAD_MAX as usize)?)
    }

    fn read(fields: &[u8], payload: &Bytes) -> Result<Envelope, DecodeError> {
        let mut cursor = Cursor::new(fields);
        let codec =
            Codec::from_number(cursor.u8()?).ok_or(DecodeError::Malformed("unknown compression codec"))?;
        let annotated = match cursor.u8()? {
            0 => false,
            1 => true,
            _ => return Err(DecodeError::Malformed("unknown kind of compressed records")),
        };
        let (run_len, compressed_len) = (cursor.u32()? as usize, cursor.u32()? as usize);
        let header = cursor.take(HEADER_LEN)?.first_chunk().ok_or(DecodeError::Incomplete)?;
        let FrameHeader { flags, length } = FrameHeader::decode(header)?;
        let head = payload.slice_ref(cursor.take((length as usize).checked_sub(run_len).ok_or(CORRUPT)?)?);
        let padded_len = cursor.remaining();
        let compressed = payload.slice(payload.len() - compressed_len.min(padded_len)..);
        if compressed.len() != compressed_len {
            return Err(DecodeError::Incomplete);
        }
        Ok(Envelope { flags, head, annotated, codec, run_len, compressed, padded_len })
    }

    /// `unread_bytes` of the head were left after the record count.
    fn records(&self, count: u32, unread_bytes: usize, payload_max: usize) -> Result<Records, DecodeError> {
        let length = self.head.len() + self.run_len;
        if length > payload_max {
            return Err(DecodeError::TooLarge { length: length as u32, limit: payload_max as u32 });
        }
        if unread_bytes > 0 || self.compressed.len() > self.run_len {
            return Err(CORRUPT);
        }
        if self.padded_len != padded_len(self.compressed.len(), self.run_len) {
            return Err(DecodeError::Malformed(
                "a compressed batch must be padded to 1/32 of its uncompressed size",
            ));
        }
        let run = self.codec.decompress(&self.compressed, self.run_len).ok_or(CORRUPT)?;
        let records = Records::stored(count, run, false).ok_or(CORRUPT)?;
        if self.annotated { records.into_annotated().ok_or(BAD_ENTRY) } else { Ok(records) }
    }
}
