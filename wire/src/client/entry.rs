//! One record with its metadata, laid out the same in frames, rings and version 2 batches. Scope: values.
//! Owns: the layout: an attribute byte, the fields that it announces, then the value.
//! Invariants: null differs from empty; headers keep their order and duplicates; no input panics.
//!
//! | Bit | Field | Layout, little-endian |
//! |---|---|---|
//! | 0 | Event time | The producer's timestamp (8) |
//! | 1 | Key | Length (4), bytes |
//! | 2 | Headers | Total length (4); per header: name length (4), name, value length (4), value |
//! | 3 | Publisher | Length (4), the subject of the publisher's token |
//! | 4 | Null value | No field, and no value follows |
//!
//! A header value of length 0xffffffff is null. A log may mix bare and annotated batches. The time in a stored record's
//! header is still the append time, which retention uses.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use bytes::{BufMut, Bytes};

/// Bits of the attribute byte. The fields follow in this order, with little-endian lengths.
const EVENT_TIME: u8 = 1;
const KEY: u8 = 1 << 1;
const HEADERS: u8 = 1 << 2;
const PUBLISHER: u8 = 1 << 3;
const NULL_VALUE: u8 = 1 << 4;
const KNOWN: u8 = EVENT_TIME | KEY | HEADERS | PUBLISHER | NULL_VALUE;
/// The length of a null header value.
const NULL_LEN: u32 = u32::MAX;

/// A record and its metadata. Each part must be shorter than 4 GiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The producer's timestamp, in milliseconds since 1970.
    pub event_time_ms: Option<u64>,
    pub key: Option<&'a [u8]>,
    pub headers: Headers<'a>,
    /// The subject of the publisher's token. Only a broker sets it.
    pub publisher: Option<&'a [u8]>,
    /// `None` is a null value.
    pub value: Option<&'a [u8]>,
}

impl<'a> Entry<'a> {
    /// A record without metadata.
    #[must_use]
    pub fn plain(value: &'a [u8]) -> Entry<'a> {
        Entry { value: Some(value), ..Entry::default() }
    }

    /// A record whose only metadata is its key. With an empty value, it encodes to what precedes any other value.
    #[must_use]
    #[inline]
    pub fn keyed(key: &'a [u8], value: &'a [u8]) -> Entry<'a> {
        Entry { key: Some(key), ..Entry::plain(value) }
    }

    /// A record of a run or batch that has been validated.
    #[must_use]
    #[inline]
    pub fn stored(record: &'a [u8], annotated: bool) -> Entry<'a> {
        if annotated { Entry::decode(record).unwrap_or_default() } else { Entry::plain(record) }
    }

    /// Splits a validated record into its value, with null as empty, and its whole encoding if it is an entry.
    #[must_use]
    #[inline]
    pub fn split(record: Bytes, annotated: bool) -> (Bytes, Option<Bytes>) {
        if !annotated {
            return (record, None);
        }
        (record.slice_ref(Entry::stored(&record, true).payload()), Some(record))
    }

    /// Whether this is a value without any metadata.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.value.is_some() && self.event_time_ms.is_none() && self.fields().iter().all(Option::is_none)
    }

    /// The entry's encoding.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes.into()
    }

    /// Reads an entry that fills `bytes`. Returns `None` if it is malformed.
    #[must_use]
    #[inline]
    pub fn decode(bytes: &'a [u8]) -> Option<Entry<'a>> {
        let (&attributes, mut rest) =
            bytes.split_first().filter(|(attributes, _)| **attributes & !KNOWN == 0)?;
        let mut entry = Entry::default();
        if attributes & EVENT_TIME != 0 {
            let (time, after) = rest.split_first_chunk()?;
            (entry.event_time_ms, rest) = (Some(u64::from_le_bytes(*time)), after);
        }
        if attributes & KEY != 0 {
            entry.key = Some(take_field(&mut rest)??);
        }
        if attributes & HEADERS != 0 {
            entry.headers = Headers::decode(take_field(&mut rest)??)?;
        }
        if attributes & PUBLISHER != 0 {
            entry.publisher = Some(take_field(&mut rest)??);
        }
        entry.value = (attributes & NULL_VALUE == 0).then_some(rest);
        (entry.value.is_some() || rest.is_empty()).then_some(entry)
    }

    /// The event time of a valid entry, without decoding the rest.
    #[must_use]
    #[inline]
    pub fn event_time_of(bytes: &[u8]) -> Option<u64> {
        let &[attributes, time @ ..] = bytes.first_chunk::<9>()?;
        (attributes & EVENT_TIME != 0).then(|| u64::from_le_bytes(time))
    }

    /// Whether a valid entry has headers, without decoding it.
    #[must_use]
    #[inline]
    pub fn has_headers(bytes: &[u8]) -> bool {
        bytes.first().is_some_and(|attributes| attributes & HEADERS != 0)
    }

    /// The value of a valid entry's last header with this name, without decoding the rest.
    #[must_use]
    #[inline]
    pub fn header_of(bytes: &'a [u8], name: &str) -> Option<&'a [u8]> {
        let (&attributes, rest) = bytes.split_first().filter(|_| Entry::has_headers(bytes))?;
        let mut rest = rest.get(if attributes & EVENT_TIME == 0 { 0 } else { 8 }..)?;
        if attributes & KEY != 0 {
            take_field(&mut rest)?;
        }
        Headers(take_field(&mut rest)??).value(name.as_bytes())
    }

    /// Whether an encoded entry names its publisher.
    #[must_use]
    #[inline]
    pub fn has_publisher(bytes: &[u8]) -> bool {
        bytes.first().is_some_and(|attributes| attributes & PUBLISHER != 0)
    }

    /// The bytes that `encode` writes.
    #[must_use]
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let fields: usize = self.fields().into_iter().flatten().map(|field| 4 + field.len()).sum();
        1 + self.event_time_ms.map_or(0, |_| 8) + fields + self.payload().len()
    }

    /// Appends the entry to `out`.
    #[inline]
    pub fn encode(&self, out: &mut impl BufMut) {
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        out.put_u8(
            bit(self.event_time_ms.is_some(), EVENT_TIME)
                | bit(self.key.is_some(), KEY)
                | bit(!self.headers.is_empty(), HEADERS)
                | bit(self.publisher.is_some(), PUBLISHER)
                | bit(self.value.is_none(), NULL_VALUE),
        );
        if let Some(time) = self.event_time_ms {
            out.put_u64_le(time);
        }
        for field in self.fields().into_iter().flatten() {
            put_field(out, Some(field));
        }
        out.put_slice(self.payload());
    }

    /// The value as clients without metadata see it: null is empty.
    #[must_use]
    pub fn payload(&self) -> &'a [u8] {
        self.value.unwrap_or_default()
    }

    fn fields(&self) -> [Option<&'a [u8]>; 3] {
        [self.key, Some(self.headers.0).filter(|headers| !headers.is_empty()), self.publisher]
    }
}

/// A validated header list. It iterates over the names and values in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Headers<'a>(&'a [u8]);

impl<'a> Headers<'a> {
    /// Validates a list that [`Headers::push`] wrote.
    #[must_use]
    pub fn decode(bytes: &'a [u8]) -> Option<Headers<'a>> {
        let mut rest = bytes;
        while !rest.is_empty() {
            take_field(&mut rest)??;
            take_field(&mut rest)?;
        }
        Some(Headers(bytes))
    }

    /// Appends one header to the list in `out`.
    pub fn push(out: &mut impl BufMut, name: &[u8], value: Option<&[u8]>) {
        put_field(out, Some(name));
        put_field(out, value);
    }

    /// Whether there are no headers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The value of the last header with this name. `None` if that is missing or null.
    #[must_use]
    #[inline]
    pub fn value(&self, name: &[u8]) -> Option<&'a [u8]> {
        self.iter().filter(|(other, _)| *other == name).last()?.1
    }

    /// The names and values in order. A value may be null.
    pub fn iter(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        let mut rest = self.0;
        std::iter::from_fn(move || Some((take_field(&mut rest)??, take_field(&mut rest)?)))
    }
}

/// Takes a length-prefixed field, which may be null, from the start of `rest`.
#[inline]
fn take_field<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    let (len, after) = rest.split_first_chunk()?;
    *rest = after;
    match u32::from_le_bytes(*len) {
        NULL_LEN => Some(None),
        len => rest.split_off(..len as usize).map(Some),
    }
}

#[inline]
fn put_field(out: &mut impl BufMut, field: Option<&[u8]>) {
    out.put_u32_le(field.map_or(NULL_LEN, |field| field.len() as u32));
    out.put_slice(field.unwrap_or_default());
}
