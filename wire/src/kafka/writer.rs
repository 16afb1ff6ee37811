//! Builds the Kafka batches of a Fetch response. Scope: one partition of one response.
//! Invariant: single records go into uncompressed batches, which span gaps in the offsets as those of a compacted topic do.

use bytes::{Buf, BufMut, Bytes};

use super::batch::{APPEND_TIME, BatchHeader, CODEC, CRC_END, Codec, HEADER_LEN, put_varint, varint_len};
use crate::Offset;
use crate::client::Entry;
use crate::compression::{Compressed, Format};

/// Collects records into batches without a producer or a leader epoch. The caller keeps the total below 2 GiB.
#[derive(Debug, Default)]
pub struct BatchWriter {
    bytes: Vec<u8>,
    open: Option<OpenBatch>,
    uses_append_time: bool,
}

/// The last batch, whose header is not written yet.
#[derive(Debug)]
struct OpenBatch {
    start: usize,
    header: BatchHeader,
}

/// A producer's compressed batch, as [`BatchReader::compressed`](super::BatchReader::compressed) kept it.
#[derive(Clone, Debug)]
pub struct KeptBatch(Bytes);

impl KeptBatch {
    /// Returns `None` if the bytes have another format.
    #[must_use]
    pub fn new(compressed: Compressed) -> Option<KeptBatch> {
        let is_batch = compressed.format == Format::Kafka && compressed.bytes.len() > HEADER_LEN;
        is_batch.then_some(KeptBatch(compressed.bytes))
    }

    /// The bytes that it takes in a response.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.0.len()
    }

    /// Whether a client can decompress it, judging by the version of its Fetch request.
    #[must_use]
    pub fn suits(&self, fetch_version: i16) -> bool {
        const FIRST_WITH_ZSTD: i16 = 10;
        fetch_version >= FIRST_WITH_ZSTD || !self.has(Codec::Zstd)
    }

    /// Whether it is compressed with this codec.
    #[must_use]
    pub fn has(&self, codec: Codec) -> bool {
        self.0.get(CRC_END + 1).is_some_and(|attributes| u16::from(*attributes) & CODEC == codec as u16)
    }
}

impl BatchWriter {
    /// With `uses_append_time`, the batches are marked as `LogAppendTime` and ignore the records' event times.
    #[must_use]
    pub fn new(uses_append_time: bool) -> BatchWriter {
        BatchWriter { uses_append_time, ..BatchWriter::default() }
    }

    /// Makes room for `bytes` more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Appends a record. Its timestamp is the event time, or else `appended_ms`. The publisher is left out.
    pub fn push(&mut self, offset: Offset, appended_ms: u64, entry: &Entry<'_>) {
        let uses_append_time = self.uses_append_time;
        let time_ms = timestamp(entry.event_time_ms.filter(|_| !uses_append_time).unwrap_or(appended_ms));
        // The format allows 64-bit time deltas, but some clients read only 32 bits.
        let continues = |OpenBatch { header, .. }: &OpenBatch| {
            i32::try_from(offset.0.wrapping_sub(header.base.0)).is_ok()
                && i32::try_from(time_ms - header.base_time_ms)
                    .is_ok_and(|delta| delta == 0 || !uses_append_time)
        };
        if !self.open.as_ref().is_some_and(continues) {
            self.close();
        }
        let out = &mut self.bytes;
        let OpenBatch { header, .. } = self.open.get_or_insert_with(|| {
            let (start, base_time_ms, max_time_ms) = (out.len(), time_ms, time_ms);
            out.put_bytes(0, HEADER_LEN);
            let attributes = if uses_append_time { APPEND_TIME } else { 0 };
            let header =
                BatchHeader { base: offset, attributes, last_delta: 0, count: 0, base_time_ms, max_time_ms };
            OpenBatch { start, header }
        });
        header.last_delta = (offset.0 - header.base.0) as u32;
        header.count += 1;
        header.max_time_ms = header.max_time_ms.max(time_ms);
        put_record(out, time_ms - header.base_time_ms, header.last_delta.into(), entry);
    }

    /// Appends a whole batch whose first record has the offset `base`.
    pub fn push_batch(&mut self, base: Offset, appended_ms: u64, batch: &KeptBatch) {
        self.close();
        let start = self.bytes.len();
        // The CRC does not cover the offset.
        self.bytes.put_u64(base.0);
        self.bytes.extend_from_slice(batch.0.split_at(size_of::<u64>()).1);
        if self.uses_append_time {
            let mut fields = batch.0.split_at(CRC_END).1;
            let (attributes, last_delta) = (fields.get_u16() | APPEND_TIME, fields.get_u32());
            let (base_time_ms, max_time_ms) = (fields.get_i64(), timestamp(appended_ms));
            BatchHeader { base, attributes, last_delta, count: last_delta + 1, base_time_ms, max_time_ms }
                .write(self.bytes.split_at_mut(start).1);
        }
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
        if let Some(OpenBatch { start, header }) = self.open.take() {
            header.write(self.bytes.split_at_mut(start).1);
        }
    }
}

/// The size of a record in Kafka's layout.
pub(super) struct RecordSize {
    /// Without the varint that announces it.
    pub len: usize,
    headers: i64,
}

impl RecordSize {
    #[inline]
    pub(super) fn of(time_delta: i64, offset_delta: i64, entry: &Entry<'_>) -> RecordSize {
        let (mut headers, mut len) = (0, 1 + varint_len(time_delta) + varint_len(offset_delta));
        for (name, value) in entry.headers.iter() {
            headers += 1;
            len += field_len(Some(name)) + field_len(value);
        }
        len += field_len(entry.key) + field_len(entry.value) + varint_len(headers);
        RecordSize { len, headers }
    }
}

fn timestamp(ms: u64) -> i64 {
    ms.try_into().unwrap_or(i64::MAX)
}

fn put_record(out: &mut Vec<u8>, time_delta: i64, offset_delta: i64, entry: &Entry<'_>) {
    let RecordSize { len, headers } = RecordSize::of(time_delta, offset_delta, entry);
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
