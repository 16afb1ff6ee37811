//! Builds the uncompressed Kafka batches of a Fetch response. Scope: one partition of one response.
//! Invariant: the offsets in a batch are consecutive, so a gap in the log is a gap between batches.

use bytes::{BufMut, Bytes};

use super::batch::{CRC_END, HEADER_LEN, LENGTH_END, MAGIC, put_varint, varint_len};
use crate::Offset;
use crate::client::Entry;

/// Collects records into batches without a producer or a leader epoch. The caller keeps the total below 2 GiB.
#[derive(Debug, Default)]
pub struct BatchWriter {
    bytes: Vec<u8>,
    open: Option<OpenBatch>,
}

/// The last batch, whose header is not written yet.
#[derive(Debug)]
struct OpenBatch {
    start: usize,
    base: Offset,
    count: u32,
    base_time_ms: i64,
    max_time_ms: i64,
}

impl BatchWriter {
    /// Makes room for `bytes` more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Appends a record. Its timestamp is the event time, or else `appended_ms`. The publisher is left out.
    pub fn push(&mut self, offset: Offset, appended_ms: u64, entry: &Entry<'_>) {
        let time_ms = i64::try_from(entry.event_time_ms.unwrap_or(appended_ms)).unwrap_or(i64::MAX);
        // The format allows 64-bit time deltas, but some clients read only 32 bits.
        let continues = |open: &OpenBatch| {
            offset.0.checked_sub(open.base.0) == Some(open.count.into())
                && i32::try_from(time_ms - open.base_time_ms).is_ok()
        };
        if !self.open.as_ref().is_some_and(continues) {
            self.close();
        }
        let out = &mut self.bytes;
        let open = self.open.get_or_insert_with(|| {
            let start = out.len();
            out.put_bytes(0, HEADER_LEN);
            OpenBatch { start, base: offset, count: 0, base_time_ms: time_ms, max_time_ms: time_ms }
        });
        put_record(out, time_ms - open.base_time_ms, open.count.into(), entry);
        open.count += 1;
        open.max_time_ms = open.max_time_ms.max(time_ms);
    }

    /// The bytes that `finish` would return now.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether no record was pushed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The batches, back to back.
    #[must_use]
    pub fn finish(mut self) -> Bytes {
        self.close();
        self.bytes.into()
    }

    fn close(&mut self) {
        let Some(open) = self.open.take() else { return };
        let batch = self.bytes.split_at_mut(open.start).1;
        let len = batch.len() - LENGTH_END;
        let (mut front, covered) = batch.split_at_mut(CRC_END);
        let mut header = &mut *covered;
        header.put_u16(0); // attributes
        header.put_u32(open.count - 1);
        header.put_i64(open.base_time_ms);
        header.put_i64(open.max_time_ms);
        header.put_bytes(0xff, 8 + 2 + 4); // producer id, epoch and sequence, all -1
        header.put_u32(open.count);
        front.put_u64(open.base.0);
        front.put_u32(len as u32);
        front.put_i32(-1); // leader epoch
        front.put_u8(MAGIC);
        front.put_u32(crc32c::crc32c(covered));
    }
}

fn put_record(out: &mut Vec<u8>, time_delta: i64, offset_delta: i64, entry: &Entry<'_>) {
    let (mut headers, mut len) = (0, 1 + varint_len(time_delta) + varint_len(offset_delta));
    for (name, value) in entry.headers.iter() {
        headers += 1;
        len += field_len(Some(name)) + field_len(value);
    }
    len += field_len(entry.key) + field_len(entry.value) + varint_len(headers);
    put_varint(out, len as i64);
    out.push(0); // attributes
    put_varint(out, time_delta);
    put_varint(out, offset_delta);
    put_field(out, entry.key);
    put_field(out, entry.value);
    put_varint(out, headers);
    for (name, value) in entry.headers.iter() {
        put_field(out, Some(name));
        put_field(out, value);
    }
}

#[inline]
fn field_len(field: Option<&[u8]>) -> usize {
    field.map_or(1, |field| varint_len(field.len() as i64) + field.len())
}

#[inline]
fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    put_varint(out, field.map_or(-1, |field| field.len() as i64));
    out.extend_from_slice(field.unwrap_or_default());
}
