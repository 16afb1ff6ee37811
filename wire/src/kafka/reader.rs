//! Converts a produced Kafka batch to annotated records, in steps of bounded work. Scope: one batch.
//! Invariants: nothing is decompressed before the CRC is checked; the limits hold during conversion, not just after.
//! A compressed batch is kept only if every consumer reads the same records from it as from their conversion.

use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::ResponseError;
use super::batch::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, BatchError, BatchHeader, CODEC, CRC_END, Codec, HEADER_LEN,
    LENGTH_END, MAGIC, Producer, take_varint, varint_len,
};
use super::compress::Compressor;
use super::decompress::{Decompressor, PIECE_BYTES, narrow_window};
use super::writer::RecordSize;
use crate::Offset;
use crate::client::directive::HEADER_PREFIX;
use crate::client::{Entry, Headers, RECORD_PREFIX_LEN, Records, RecordsBuilder};
use crate::compression::{self, Compressed, Format, RUN_BYTES_MIN};
use crate::limits::RECORD_LEN_MAX;

const MAGIC_AT: usize = 16;
/// Bits of a batch's attributes.
const TRANSACTIONAL: u16 = 1 << 4;
const CONTROL: u16 = 1 << 5;
/// The timestamp of a record that has none.
const NO_TIME_MS: i64 = -1;
/// The shortest Kafka record.
const RECORD_LEN_MIN: usize = 7;
/// How much longer a record with a key and no headers can become, apart from its publisher.
const RECORD_GROWTH: usize = 10;
/// Compressing a byte takes as much of a step's budget as converting this many.
const COMPRESSION_COST: usize = 3;

const MALFORMED: BatchError = BatchError::invalid("a record is malformed");
const WRONG_COUNT: BatchError = BatchError::invalid("the record count does not match the records");
const TOO_MANY: BatchError = BatchError::too_large("a batch can have at most 1,048,576 records");
/// Native subscribers need each record to fit one frame.
const RECORD_TOO_LARGE: BatchError =
    BatchError::too_large("a record must be smaller than 16 MiB when uncompressed");
const NOT_COMPRESSED: BatchError = BatchError {
    code: ResponseError::UnknownServerError,
    message: "cannot compress the batch with the topic's compression.type",
};

/// Reads the one batch that a Produce request carries for a partition.
pub struct BatchReader {
    producer: Option<Producer>,
    codec: Option<Codec>,
    /// The records as sent. If they are uncompressed, only those that are not converted yet.
    body: Bytes,
    decompressor: Option<Box<Decompressor>>,
    /// Decompressed bytes that are not converted yet.
    pending: Vec<u8>,
    /// The bytes of Kafka records that were converted.
    plain_len: usize,
    converter: Converter,
    recoding: Option<Recoding>,
}

/// The records in the codec of their topic, if that is not the producer's.
enum Recoding {
    Plain,
    Running(Codec, Box<Compressor>),
    Done(Codec, Vec<u8>),
}

impl BatchReader {
    /// Checks the batch's header and CRC. Every record will name `publisher`.
    ///
    /// # Errors
    /// Unless `batch` is exactly one intact, non-transactional batch with at least one record.
    pub fn new(batch: Bytes, publisher: Option<Arc<str>>) -> Result<BatchReader, BatchError> {
        let mut header = checked_header(&batch)?;
        let (attributes, last_delta) = (header.get_u16(), header.get_i32());
        let (base_time_ms, _max_time_ms) = (header.get_i64(), header.get_i64());
        let producer = Producer { id: header.get_i64(), epoch: header.get_i16(), sequence: header.get_i32() };
        let count = header.get_i32();
        let codec = codec(attributes)?;
        if count <= 0 {
            return Err(BatchError::invalid("the batch has no records"));
        }
        if last_delta != count - 1 {
            return Err(WRONG_COUNT);
        }
        if count as u32 > BATCH_RECORDS_MAX {
            return Err(TOO_MANY);
        }
        let producer = (producer.id >= 0).then_some(producer);
        if producer.is_some_and(|producer| producer.epoch < 0 || producer.sequence < 0) {
            return Err(BatchError::invalid("the batch has a producer id but a negative epoch or sequence"));
        }
        let (records, headers) = Default::default();
        let converter = Converter {
            count: count as u32,
            bytes_max: BATCH_BYTES_MAX,
            base_time_ms,
            records,
            headers,
            has_directives: false,
            has_negative_time: false,
            max_time_ms: 0,
            is_verbatim: codec.is_some() && publisher.is_none() && base_time_ms >= 0,
            publisher,
        };
        let body = batch.slice(HEADER_LEN..);
        let (decompressor, pending, plain_len, recoding) = Default::default();
        Ok(BatchReader { producer, codec, body, decompressor, pending, plain_len, converter, recoding })
    }

    /// Replaces [`BATCH_BYTES_MAX`] as the limit of the converted records. Conversion holds up to three times as much.
    #[must_use]
    pub fn with_bytes_max(mut self, bytes_max: usize) -> BatchReader {
        self.converter.bytes_max = bytes_max;
        self
    }

    /// Converts the batch to a topic's codec, or with `None` to no compression. A small uncompressed batch stays as it is.
    ///
    /// # Errors
    /// The codec cannot allocate its state.
    pub fn with_codec(mut self, codec: Option<Codec>) -> Result<BatchReader, BatchError> {
        self.recoding = match codec {
            _ if codec == self.codec || self.codec.is_none() && self.body.len() < RUN_BYTES_MIN => None,
            None => Some(Recoding::Plain),
            Some(codec) => {
                let Converter { publisher, base_time_ms, .. } = &self.converter;
                self.converter.is_verbatim = publisher.is_none() && *base_time_ms >= 0;
                Some(Recoding::Running(codec, Box::new(Compressor::new(codec).map_err(|_| NOT_COMPRESSED)?)))
            }
        };
        Ok(self)
    }

    /// The size of the batch in its topic's codec, once `step` has returned the records. `None` if it kept its codec.
    #[must_use]
    pub fn recoded_len(&self) -> Option<usize> {
        match self.recoding.as_ref()? {
            Recoding::Done(_, body) => Some(HEADER_LEN + body.len()),
            _ => Some(HEADER_LEN + self.plain_len),
        }
    }

    /// The producer, if the batch is idempotent.
    #[must_use]
    pub fn producer(&self) -> Option<Producer> {
        self.producer
    }

    /// Whether a converted record may have a header that brokers act on.
    #[must_use]
    pub fn has_directives(&self) -> bool {
        self.converter.has_directives
    }

    /// Whether a converted record has lost its timestamp, because that was before 1970.
    #[must_use]
    pub fn has_negative_time(&self) -> bool {
        self.converter.has_negative_time
    }

    /// Converts about `*budget` uncompressed bytes and subtracts them. A record, or a block of lz4 or snappy, is never
    /// split. Returns `None` if the budget ran out first; call again with a new one.
    ///
    /// # Errors
    /// If the records are malformed or exceed the limits. After an error or the records, do not call it again.
    pub fn step(&mut self, budget: &mut usize) -> Result<Option<Records>, BatchError> {
        if *budget == 0 {
            return Ok(None);
        }
        let done = match self.codec {
            Some(codec) => self.step_compressed(codec, budget)?,
            None => self.step_plain(budget)?,
        };
        if !done {
            return Ok(None);
        }
        if self.converter.records.count() != self.converter.count {
            return Err(WRONG_COUNT);
        }
        if let Some(Recoding::Running(codec, compressor)) =
            self.recoding.take_if(|recoding| matches!(recoding, Recoding::Running(..)))
        {
            self.recoding = Some(Recoding::Done(codec, compressor.finish().map_err(|_| NOT_COMPRESSED)?));
        }
        Ok(Some(std::mem::take(&mut self.converter.records).finish_annotated()))
    }

    /// Whether the producer, or else the topic, wants the records compressed.
    #[must_use]
    pub fn compresses(&self) -> bool {
        self.recoding.as_ref().map_or(self.codec.is_some(), |recoding| !matches!(recoding, Recoding::Plain))
    }

    /// The compressed form in which to store the `records` that `step` returned. Returns `None` unless the reader
    /// [`compresses`](Self::compresses) and the result is smaller.
    ///
    /// It is the producer's batch, in the topic's codec and with the header that consumers get. If they could not rely on
    /// that batch, or the records name their publisher, the records are compressed again, and that work is subtracted from
    /// `*budget`.
    #[must_use]
    pub fn compressed(&self, records: &Records, budget: &mut usize) -> Option<Compressed> {
        let (codec, body, is_portable) = match &self.recoding {
            Some(Recoding::Done(codec, body)) => (*codec, &body[..], true),
            Some(_) => return None,
            None => {
                let is_portable = self.decompressor.as_ref()?.is_portable(&self.body, self.plain_len);
                (self.codec?, &self.body[..], is_portable)
            }
        };
        let Converter { count, base_time_ms, max_time_ms, is_verbatim, .. } = self.converter;
        let run_len = records.encoded_len();
        if !is_verbatim || !is_portable {
            *budget = budget.saturating_sub(run_len);
            return Compressed::new(compression::Codec::Zstd, records.bytes());
        }
        (HEADER_LEN + body.len() < run_len).then(|| {
            let mut batch = [&[0; HEADER_LEN][..], body].concat();
            if codec == Codec::Zstd {
                narrow_window(batch.split_at_mut(HEADER_LEN).1);
            }
            let (base, attributes, last_delta) = (Offset(0), codec as u16, count - 1);
            BatchHeader { base, attributes, last_delta, count, base_time_ms, max_time_ms }.write(&mut batch);
            Compressed { format: Format::Kafka, bytes: batch.into(), run_len }
        })
    }

    /// The memory of its buffers, not counting the batch itself or the state of a codec.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.pending.capacity() + self.converter.records.encoded_len() + self.converter.headers.capacity()
    }

    fn step_plain(&mut self, budget: &mut usize) -> Result<bool, BatchError> {
        while *budget > 0 && !self.body.is_empty() {
            let most = if self.recoding.is_some() { PIECE_BYTES } else { *budget };
            let used = self.converter.convert(&self.body, most)?;
            if used < most && used < self.body.len() {
                return Err(MALFORMED);
            }
            self.plain_len += used;
            let recoded = Recoding::write(&mut self.recoding, &self.body.split_to(used))?;
            *budget = budget.saturating_sub(used + recoded);
        }
        Ok(self.body.is_empty())
    }

    fn step_compressed(&mut self, codec: Codec, budget: &mut usize) -> Result<bool, BatchError> {
        let decompressor = match &mut self.decompressor {
            Some(decompressor) => decompressor,
            none => none.insert(Box::new(Decompressor::new(codec, self.body.clone())?)),
        };
        while *budget > 0 {
            let Some(processed) = decompressor.read(&mut self.pending, self.converter.bytes_max)? else {
                return if self.pending.is_empty() { Ok(true) } else { Err(MALFORMED) };
            };
            let used = self.converter.convert(&self.pending, usize::MAX)?;
            self.plain_len += used;
            let recoded = Recoding::write(&mut self.recoding, self.pending.drain(..used).as_slice())?;
            *budget = budget.saturating_sub(processed.max(1) + recoded);
        }
        Ok(false)
    }
}

impl Recoding {
    /// Takes Kafka records. Returns the budget that this has used.
    fn write(recoding: &mut Option<Recoding>, plain: &[u8]) -> Result<usize, BatchError> {
        let Some(Recoding::Running(_, compressor)) = recoding else { return Ok(0) };
        compressor.write(plain).map(|()| COMPRESSION_COST * plain.len()).map_err(|_| NOT_COMPRESSED)
    }
}

/// Checks the magic, length and CRC. Returns the fields of the header after the CRC.
fn checked_header(batch: &[u8]) -> Result<&[u8], BatchError> {
    const TRUNCATED: BatchError = BatchError::corrupt("the batch is truncated");
    const NOT_ONE: BatchError = BatchError::invalid("a partition must carry exactly one batch");
    if batch.is_empty() {
        return Err(NOT_ONE);
    }
    if *batch.get(MAGIC_AT).ok_or(TRUNCATED)? != MAGIC {
        return Err(BatchError::invalid("only message format 2 is supported; upgrade the client"));
    }
    let mut header = batch.get(..HEADER_LEN).ok_or(TRUNCATED)?;
    let (_base_offset, len) = (header.get_i64(), header.get_u32() as usize);
    let (_leader_epoch, _magic, crc) = (header.get_i32(), header.get_u8(), header.get_u32());
    let covered = batch.get(CRC_END..len.saturating_add(LENGTH_END)).ok_or(TRUNCATED)?;
    if crc32c::crc32c(covered) != crc {
        return Err(BatchError::corrupt("the batch fails its CRC check"));
    }
    if CRC_END + covered.len() == batch.len() { Ok(header) } else { Err(NOT_ONE) }
}

fn codec(attributes: u16) -> Result<Option<Codec>, BatchError> {
    if attributes & CONTROL != 0 {
        return Err(BatchError::invalid("clients may not write control batches"));
    }
    if attributes & TRANSACTIONAL != 0 {
        let code = ResponseError::TransactionalIdAuthorizationFailed;
        return Err(BatchError { code, message: "transactions are not supported" });
    }
    let codecs = [None, Some(Codec::Gzip), Some(Codec::Snappy), Some(Codec::Lz4), Some(Codec::Zstd)];
    codecs.get(usize::from(attributes & CODEC)).copied().ok_or(BatchError {
        code: ResponseError::UnsupportedCompressionType,
        message: "unknown compression type; use gzip, snappy, lz4 or zstd",
    })
}

/// Turns uncompressed Kafka records into entries.
struct Converter {
    /// The record count in the batch's header.
    count: u32,
    /// The limit of `records`.
    bytes_max: usize,
    base_time_ms: i64,
    publisher: Option<Arc<str>>,
    records: RecordsBuilder,
    /// The current record's headers, in our layout.
    headers: Vec<u8>,
    has_directives: bool,
    has_negative_time: bool,
    max_time_ms: i64,
    /// The batch is to be compressed, and a fetch would encode every record so far just as the producer did.
    is_verbatim: bool,
}

impl Converter {
    /// Sizes the output for `len` bytes of Kafka records.
    fn reserve(&mut self, len: usize) {
        let growth = RECORD_GROWTH + self.publisher.as_ref().map_or(0, |name| 4 + name.len());
        let count = (len / RECORD_LEN_MIN).min(self.count as usize);
        self.records = RecordsBuilder::with_capacity((len + count * growth).min(self.bytes_max));
    }

    /// Converts the whole records at the start of `bytes`, stopping after `budget` bytes. Returns the bytes used.
    fn convert(&mut self, bytes: &[u8], budget: usize) -> Result<usize, BatchError> {
        let (mut rest, mut used) = (bytes, 0);
        while used < budget {
            let Some(len) = take_varint(&mut rest) else {
                // Ten bytes hold any varint, so only a shorter one can be incomplete.
                return if bytes.len() - used < 10 { Ok(used) } else { Err(MALFORMED) };
            };
            let len = usize::try_from(len).map_err(|_| MALFORMED)?;
            self.check_room(len)?;
            let prefix_len = bytes.len() - used - rest.len();
            let Some(record) = rest.split_off(..len) else { break };
            self.is_verbatim &= prefix_len == varint_len(len as i64);
            if self.records.count() == 0 {
                self.reserve(bytes.len());
            }
            self.push(record)?;
            used = bytes.len() - rest.len();
        }
        Ok(used)
    }

    /// Checks that another record of `len` bytes is within the limits.
    #[inline]
    fn check_room(&self, len: usize) -> Result<(), BatchError> {
        match len {
            _ if len > RECORD_LEN_MAX => Err(RECORD_TOO_LARGE),
            _ if len > self.bytes_max - self.records.encoded_len() => Err(BatchError::TOO_LARGE),
            _ => Ok(()),
        }
    }

    fn push(&mut self, mut record: &[u8]) -> Result<(), BatchError> {
        let (len, rest) = (record.len(), &mut record);
        let attributes = *rest.split_off_first().ok_or(MALFORMED)?;
        let time_delta = take_varint(rest).ok_or(MALFORMED)?;
        let time_ms = self.base_time_ms.wrapping_add(time_delta);
        if self.records.count() == self.count {
            return Err(WRONG_COUNT);
        }
        // Like Kafka, this numbers the records itself.
        self.is_verbatim &= take_varint(rest).ok_or(MALFORMED)? == i64::from(self.records.count());
        let (key, value) = (take_field(rest)?, take_field(rest)?);
        self.headers.clear();
        for _ in 0..take_varint(rest).filter(|count| *count >= 0).ok_or(MALFORMED)? {
            let name = take_field(rest)?.ok_or(MALFORMED)?;
            self.has_directives |= name.starts_with(HEADER_PREFIX);
            Headers::push(&mut self.headers, name, take_field(rest)?);
            self.check_room(self.headers.len())?;
        }
        if !rest.is_empty() {
            return Err(MALFORMED);
        }
        let entry = Entry {
            event_time_ms: u64::try_from(time_ms).ok(),
            key,
            headers: Headers::decode(&self.headers).ok_or(MALFORMED)?,
            publisher: self.publisher.as_deref().map(str::as_bytes),
            value,
        };
        self.check_room(RECORD_PREFIX_LEN + entry.encoded_len())?;
        // Consumers get the append time instead of a negative one, and some refuse a wide delta or a padded varint.
        self.is_verbatim = self.is_verbatim
            && attributes == 0
            && time_ms >= 0
            && i32::try_from(time_delta).is_ok()
            && RecordSize::of(time_delta, self.records.count().into(), &entry).len == len;
        self.has_negative_time |= time_ms < NO_TIME_MS;
        self.max_time_ms = self.max_time_ms.max(time_ms);
        self.records.push_entry(&entry);
        Ok(())
    }
}

/// Takes a length-prefixed field, which may be null, from the start of `rest`.
#[inline]
fn take_field<'a>(rest: &mut &'a [u8]) -> Result<Option<&'a [u8]>, BatchError> {
    match take_varint(rest).ok_or(MALFORMED)? {
        -1 => Ok(None),
        len => usize::try_from(len).ok().and_then(|len| rest.split_off(..len)).map(Some).ok_or(MALFORMED),
    }
}

/// The records of a batch that a log has stored as its producer sent it.
#[must_use]
pub fn stored_records(batch: &Bytes) -> Option<Records> {
    let mut budget = usize::MAX;
    BatchReader::new(batch.clone(), None).ok()?.step(&mut budget).ok()?
}
