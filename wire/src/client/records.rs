//! A run of records as publish and event frames carry it: `count` times (u32 length, bytes).
//! Owns: the one walk that validates a run, and splitting it at record boundaries.
//! Invariants: a `Records` always holds exactly `count` whole records and nothing after them.
//! In an *annotated* run, every record is a valid [`Entry`] instead of a bare value.
//! The same bytes leave in a shared event frame, so a broker delivers what it received without touching it.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::entry::Entry;
use crate::compression::{Compressed, Format};
use crate::cursor::Cursor;
use crate::frame::DecodeError;

/// Bytes in front of each record.
pub const RECORD_PREFIX_LEN: usize = 4;
/// Bytes before the run in the buffer of [`Records::take_buffer`], where a log writes its header.
pub const HEADROOM_LEN: usize = 120;

/// A validated run of records. Cloning and cutting share the bytes.
#[derive(Debug, Default, Clone)]
pub struct Records {
    marks: Marks,
    bytes: Bytes,
    source: Option<Arc<Source>>,
}

/// The form in which a whole run arrived, which lets a log store it with less work. Parts of the run have none.
#[derive(Debug)]
enum Source {
    /// The run and its headroom, in a buffer that was allocated for its frame.
    Buffer(Bytes),
    Compressed(Compressed),
}

/// A validated run of records in borrowed memory.
#[derive(Debug, Clone, Copy)]
pub struct RecordRun<'a> {
    count: u32,
    bytes: &'a [u8],
}

impl<'a> RecordRun<'a> {
    /// Validates that `bytes` begins with `count` records, like `Records::decode`.
    ///
    /// # Errors
    /// As `Records::decode`.
    pub fn read(count: u32, bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let len = run_len(count, bytes)?;
        Ok(Self { count, bytes: bytes.get(..len).unwrap_or_default() })
    }

    /// How many records.
    #[must_use]
    pub fn count(self) -> u32 {
        self.count
    }

    /// Bytes of the run, lengths included.
    #[must_use]
    pub fn encoded_len(self) -> usize {
        self.bytes.len()
    }

    /// Bytes of the payloads alone.
    #[must_use]
    pub fn payload_bytes(self) -> usize {
        self.bytes.len() - self.count as usize * RECORD_PREFIX_LEN
    }

    /// Bytes of the run once each record has this key.
    #[must_use]
    #[inline]
    pub fn keyed_len(self, key: &[u8]) -> usize {
        self.bytes.len() + self.count as usize * Entry::keyed(key, &[]).encoded_len()
    }

    /// Converts the run into `Records` that share the memory of `within`.
    ///
    /// # Panics
    /// When it does not lie in `within`.
    #[must_use]
    pub fn shared(self, within: &Bytes) -> Records {
        Records::new(Marks::shared(self.count), within.slice_ref(self.bytes))
    }
}

/// The record count and flags, such as whether the buffer was allocated to fit the run exactly. They share one word
/// because a small record is moved several times right after it is created, and two narrow writes before a wide read
/// cost more than the rest of the move.
#[derive(Debug, Default, Clone, Copy)]
struct Marks(u64);

impl Marks {
    const DETACHED: u64 = 1 << 32;
    const ANNOTATED: u64 = 1 << 33;

    const fn shared(count: u32) -> Self {
        Self(count as u64)
    }

    const fn detached(count: u32) -> Self {
        Self(count as u64 | Self::DETACHED)
    }

    const fn count(self) -> u32 {
        self.0 as u32
    }

    /// The same marks, for records of the same kind as those of `other`.
    const fn like(self, other: Self) -> Self {
        Self(self.0 | other.0 & Self::ANNOTATED)
    }

    const fn is_detached(self) -> bool {
        self.0 & Self::DETACHED != 0
    }
}

impl PartialEq for Records {
    fn eq(&self, other: &Self) -> bool {
        (self.count(), self.is_annotated(), &self.bytes)
            == (other.count(), other.is_annotated(), &other.bytes)
    }
}

impl Eq for Records {}

impl Records {
    #[inline]
    const fn new(marks: Marks, bytes: Bytes) -> Self {
        Self { marks, bytes, source: None }
    }

    /// A run whose entries were validated before it was stored. Returns `None` unless it is exactly `count` records.
    #[must_use]
    pub fn stored(count: u32, bytes: Bytes, annotated: bool) -> Option<Self> {
        let marks = Marks(Marks::shared(count).0 | if annotated { Marks::ANNOTATED } else { 0 });
        (run_len(count, &bytes) == Ok(bytes.len())).then(|| Self::new(marks, bytes))
    }

    /// Attaches the compressed form of these records.
    #[must_use]
    pub fn with_compressed(self, compressed: Compressed) -> Self {
        debug_assert_eq!(compressed.run_len, self.bytes.len());
        Self { source: Some(Arc::new(Source::Compressed(compressed))), ..self }
    }

    /// Compresses records that replace `original`, if a client had compressed those as a run.
    #[must_use]
    pub fn compressed_like(self, original: &Records) -> Self {
        let Some(&Compressed { format: Format::Run(codec), .. }) = original.compressed() else { return self };
        Compressed::new(codec, &self.bytes).into_iter().fold(self, Self::with_compressed)
    }

    /// The compressed form, if the records have not changed since it was attached.
    #[must_use]
    #[inline]
    pub fn compressed(&self) -> Option<&Compressed> {
        match self.source.as_deref()? {
            Source::Compressed(compressed) => Some(compressed),
            Source::Buffer(_) => None,
        }
    }

    /// Attaches the buffer of [`FrameReader::take_buffer`](crate::FrameReader::take_buffer), if the run lies in it.
    #[must_use]
    pub fn with_buffer(self, buffer: &Bytes) -> Self {
        let start = self.bytes.as_ptr().addr().wrapping_sub(buffer.as_ptr().addr());
        if !(HEADROOM_LEN..=buffer.len().saturating_sub(self.bytes.len())).contains(&start) {
            return self;
        }
        let buffer = buffer.slice(start - HEADROOM_LEN..start + self.bytes.len());
        Self { source: Some(Arc::new(Source::Buffer(buffer))), ..self }
    }

    /// Moves out [`HEADROOM_LEN`] writable bytes and then the run, which leaves no records. Returns `None`, and keeps the
    /// records, unless they have a buffer that nothing else refers to.
    pub fn take_buffer(&mut self) -> Option<BytesMut> {
        let Source::Buffer(buffer) = Arc::get_mut(self.source.as_mut()?)? else { return None };
        let buffer = std::mem::take(buffer);
        let Self { marks, .. } = std::mem::take(self);
        buffer.try_into_mut().map_err(|buffer| *self = Self::new(marks, buffer.slice(HEADROOM_LEN..))).ok()
    }

    /// Validates that `bytes` begins with `count` records, in one walk and without allocating. Bytes after the last
    /// record are ignored, as the protocol allows.
    ///
    /// # Errors
    /// `Incomplete` when the count or a length reaches past the end.
    pub fn decode(count: u32, bytes: &Bytes) -> Result<Self, DecodeError> {
        Self::decode_at(count, bytes, 0)
    }

    /// Like `decode`, for the bytes from `start` on. A `start` past the end counts as no bytes.
    pub(crate) fn decode_at(count: u32, bytes: &Bytes, start: usize) -> Result<Self, DecodeError> {
        let len = run_len(count, bytes.get(start..).unwrap_or_default())?;
        let start = start.min(bytes.len());
        Ok(Self::new(Marks::shared(count), bytes.slice(start..start + len)))
    }

    /// Concatenates runs into a buffer of exactly their total length.
    #[must_use]
    pub fn joined<'a>(runs: impl Iterator<Item = RecordRun<'a>> + Clone) -> Self {
        let len = runs.clone().map(|run| run.bytes.len()).sum();
        let (mut count, mut bytes) = (0, Vec::with_capacity(len));
        for run in runs {
            count += run.count;
            bytes.extend_from_slice(run.bytes);
        }
        Self::new(Marks::detached(count), bytes.into())
    }

    /// Like `joined`, but each value becomes an entry with the key of its run.
    #[must_use]
    pub fn joined_with_keys<'a>(runs: impl Iterator<Item = (RecordRun<'a>, &'a [u8])> + Clone) -> Self {
        let len = runs.clone().map(|(run, key)| run.keyed_len(key)).sum();
        let (mut count, mut bytes) = (0, Vec::with_capacity(len));
        for (run, key) in runs {
            count += run.count;
            for entry in
                (RecordsIter { rest: run.bytes, left: run.count }).map(|value| Entry::keyed(key, value))
            {
                bytes.put_u32(entry.encoded_len() as u32);
                entry.encode(&mut bytes);
            }
        }
        Self::new(Marks(Marks::detached(count).0 | Marks::ANNOTATED), bytes.into())
    }

    /// Copies the payloads into a new run. At most `u32::MAX` payloads of at most `u32::MAX` bytes.
    pub fn from_payloads<I>(payloads: I) -> Self
    where
        I: IntoIterator,
        I::Item: AsRef<[u8]>,
    {
        let mut builder = RecordsBuilder::default();
        for payload in payloads {
            builder.push(payload.as_ref());
        }
        builder.finish()
    }

    /// The same records in their own exactly sized buffer. Use it when the run is a small slice of a large buffer.
    #[must_use]
    pub fn into_detached(self) -> Self {
        if self.marks.is_detached() {
            return self;
        }
        let source = self.source.filter(|source| matches!(**source, Source::Compressed(_)));
        Self {
            marks: Marks(self.marks.0 | Marks::DETACHED),
            bytes: Bytes::copy_from_slice(&self.bytes),
            source,
        }
    }

    /// Copies entries into a new annotated run.
    pub fn from_entries<'a>(entries: impl IntoIterator<Item = Entry<'a>>) -> Self {
        let mut builder = RecordsBuilder::default();
        entries.into_iter().for_each(|entry| builder.push_entry(&entry));
        builder.finish_annotated()
    }

    /// Marks a received run as annotated. Returns `None` unless every record is a valid entry.
    #[must_use]
    pub fn into_annotated(self) -> Option<Self> {
        let valid = self.iter().all(|record| Entry::decode(record).is_some());
        valid.then_some(Self { marks: Marks(self.marks.0 | Marks::ANNOTATED), ..self })
    }

    /// Whether the records are entries. `iter` then yields their encodings, not their values.
    #[must_use]
    pub fn is_annotated(&self) -> bool {
        self.marks.0 & Marks::ANNOTATED != 0
    }

    /// The records with their metadata, whether or not the run is annotated.
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> + Clone {
        let annotated = self.is_annotated();
        self.iter().map(move |record| Entry::stored(record, annotated))
    }

    /// How many records.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.marks.count()
    }

    /// True without records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// The run itself, lengths included.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Consumes the run and returns its bytes, lengths included.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Bytes of the run, lengths included.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.bytes.len()
    }

    /// Bytes of the payloads alone.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.bytes.len() - self.count() as usize * RECORD_PREFIX_LEN
    }

    /// The payloads in order.
    #[must_use]
    pub fn iter(&self) -> RecordsIter<'_> {
        RecordsIter { rest: &self.bytes, left: self.count() }
    }

    /// The payloads in order, each sharing the run's memory.
    pub fn shared(&self) -> impl Iterator<Item = Bytes> + '_ {
        self.iter().map(|payload| self.bytes.slice_ref(payload))
    }

    /// Cuts the run after its first `n` records (all of them when there are fewer) without copying.
    #[must_use]
    pub fn split_at_record(&self, n: u32) -> (Self, Self) {
        let mut head = self.iter();
        for _ in 0..n.min(self.count()) {
            head.next();
        }
        let at = self.bytes.len() - head.rest.len();
        let part = |count, bytes| Self::new(Marks::shared(count).like(self.marks), bytes);
        let first = part(self.count() - head.left, self.bytes.slice(..at));
        (first, part(head.left, self.bytes.slice(at..)))
    }
}

impl<'a> IntoIterator for &'a Records {
    type Item = &'a [u8];
    type IntoIter = RecordsIter<'a>;

    fn into_iter(self) -> RecordsIter<'a> {
        self.iter()
    }
}

/// Walks the payloads of a run.
#[derive(Debug, Clone)]
pub struct RecordsIter<'a> {
    rest: &'a [u8],
    left: u32,
}

impl<'a> Iterator for RecordsIter<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        if self.left == 0 {
            return None;
        }
        let (len, rest) = self.rest.split_first_chunk::<RECORD_PREFIX_LEN>()?;
        let (payload, rest) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        self.rest = rest;
        self.left -= 1;
        Some(payload)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left as usize, Some(self.left as usize))
    }
}

impl ExactSizeIterator for RecordsIter<'_> {}

/// Collects payloads into a run.
#[derive(Debug, Default)]
pub struct RecordsBuilder {
    count: u32,
    bytes: BytesMut,
}

impl RecordsBuilder {
    /// A builder with room for a run of `bytes` bytes, lengths included.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        Self { count: 0, bytes: BytesMut::with_capacity(bytes) }
    }

    /// Copies one payload to the end.
    ///
    /// # Panics
    /// When the payload is longer than `u32::MAX` bytes, which no frame could carry.
    pub fn push(&mut self, payload: &[u8]) {
        put_record(&mut self.bytes, payload);
        self.count += 1;
    }

    /// Copies one entry to the end. Do not mix entries with bare values, and end with `finish_annotated`.
    #[inline]
    pub fn push_entry(&mut self, entry: &Entry<'_>) {
        self.bytes.put_u32(entry.encoded_len() as u32);
        entry.encode(&mut self.bytes);
        self.count += 1;
    }

    /// The run of the entries that were pushed, as values or in their encoding.
    #[must_use]
    pub fn finish_annotated(self) -> Records {
        Records::new(Marks(Marks::shared(self.count).0 | Marks::ANNOTATED), self.bytes.freeze())
    }

    /// How many records so far.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Bytes of the run so far, lengths included.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.bytes.len()
    }

    /// The run.
    #[must_use]
    pub fn finish(self) -> Records {
        Records::new(Marks::shared(self.count), self.bytes.freeze())
    }

    /// Appends a record whose bytes `fill` appends to the buffer it is given. The length is set afterwards.
    pub(crate) fn push_with<E>(
        &mut self,
        fill: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.bytes.len();
        self.bytes.put_u32(0);
        fill(&mut self.bytes)?;
        let len = (self.bytes.len() - start - RECORD_PREFIX_LEN) as u32;
        if let Some(prefix) = self.bytes.get_mut(start..start + RECORD_PREFIX_LEN) {
            prefix.copy_from_slice(&len.to_be_bytes());
        }
        self.count += 1;
        Ok(())
    }
}

/// Bytes of the run of `count` records that `bytes` begins with.
fn run_len(count: u32, bytes: &[u8]) -> Result<usize, DecodeError> {
    let mut cursor = Cursor::new(bytes);
    check_count(count, cursor.remaining(), RECORD_PREFIX_LEN)?;
    for _ in 0..count {
        let len = cursor.u32()?;
        cursor.take(len as usize)?;
    }
    Ok(bytes.len() - cursor.remaining())
}

/// Writes one record: length, bytes.
pub(crate) fn put_record(out: &mut BytesMut, payload: &[u8]) {
    assert!(payload.len() <= u32::MAX as usize, "a record longer than its length field");
    out.put_u32(payload.len() as u32);
    out.extend_from_slice(payload);
}

/// Refuses a record count that the remaining bytes cannot hold, before anything is reserved for it.
pub(crate) fn check_count(count: u32, remaining: usize, least: usize) -> Result<(), DecodeError> {
    if count as usize > remaining / least { Err(DecodeError::Incomplete) } else { Ok(()) }
}
