//! Reading a batch. Scope: functions over bytes from disk.
//! Invariants: no input panics; a batch is rejected if its header, records or padding differ from what was written.
//! Not here: writing it (`encode`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use felix_runtime::crc::{self, Input, LANES};
use felix_wire::id::{Generation, Offset, ProducerId, Sequence};

use super::{
    BATCH_HEAD_BYTES, BATCH_MAGIC, BATCH_VERSION, BATCH_VERSION_ANNOTATED, BATCH_VERSION_PACKED,
    BATCH_VERSION_SPARSE, Batch, BatchHead, BatchKind, RECORD_HEAD_BYTES, Record, RecordRef, checksummed,
    flag, packed, sparse,
};
use crate::checksum::{Epoch, extend};
use crate::field::Fields;
use crate::id::Lineage;
use crate::limits::{BATCH_ALIGN, BATCH_BYTES_MAX, BATCH_RECORDS_MAX};

/// Why bytes are not a valid batch in the segment's current epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BatchFault {
    /// No batch begins here, or only one from an earlier epoch.
    #[error("no batch header found")]
    NotABatch,
    /// The input ends inside what may be a batch.
    #[error("{need} bytes needed")]
    Short { need: usize },
    /// Written by a later version of this program.
    #[error("unsupported batch version {0}")]
    Version(u8),
    /// A kind, flag or codec of a later version.
    #[error("the batch uses {0} that this build does not support")]
    Unsupported(&'static str),
    #[error("header checksum mismatch")]
    Checksum,
    #[error("checksum mismatch in record {record}")]
    RecordChecksum { record: u32 },
    /// A packed batch has one checksum for all its records.
    #[error("checksum mismatch in the records")]
    BodyChecksum,
    #[error("malformed: {0}")]
    Malformed(&'static str),
}

/// A batch that was found in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    pub head: BatchHead,
    /// Its length in bytes.
    pub len: usize,
    pub checksum: u32,
}

/// A parsed header that has not been verified yet.
struct RawHead {
    head: BatchHead,
    total: usize,
    stored: usize,
    checksum: u32,
    is_packed: bool,
}

fn raw_head(bytes: &[u8], epoch: Epoch) -> Result<RawHead, BatchFault> {
    let short = BatchFault::Short { need: BATCH_HEAD_BYTES };
    let mut fields = Fields::new(bytes);
    if fields.bytes(4).ok_or(short)? != BATCH_MAGIC {
        return Err(BatchFault::NotABatch);
    }
    let mut late = Fields::new(bytes.get(80..BATCH_HEAD_BYTES).ok_or(short)?);
    if late.u64() != Some(epoch.0) {
        return Err(BatchFault::NotABatch);
    }
    let stored = late.u32().ok_or(short)? as usize;
    let last_word = late.u32().ok_or(short)?;
    let (version, kind, flags) =
        (fields.u8().ok_or(short)?, fields.u8().ok_or(short)?, fields.u16().ok_or(short)?);
    let (annotated, kept) = match version {
        BATCH_VERSION => (false, None),
        BATCH_VERSION_ANNOTATED => (true, None),
        BATCH_VERSION_SPARSE => (true, Some(last_word)),
        BATCH_VERSION_PACKED => {
            (flags & flag::ANNOTATED != 0, (flags & flag::SPARSE != 0).then_some(last_word))
        }
        later => return Err(BatchFault::Version(later)),
    };
    let is_packed = version == BATCH_VERSION_PACKED;
    let kind = BatchKind::from_code(kind).ok_or(BatchFault::Unsupported("a kind"))?;
    if flags & !(flag::PRODUCER | if is_packed { flag::OF_PACKED } else { 0 }) != 0 {
        return Err(BatchFault::Unsupported("a flag or codec"));
    }
    let total = fields.u32().ok_or(short)? as usize;
    let raw_len = fields.u32().ok_or(short)? as usize;
    let count = fields.u32().ok_or(short)?;
    let checksum = fields.u32().ok_or(short)?;
    let mut number = || fields.u64().ok_or(short);
    let head = BatchHead {
        kind,
        count,
        annotated,
        kept,
        base: Offset(number()?),
        generation: Generation(number()?),
        lineage: Lineage(number()?),
        durable_end: Offset(number()?),
        timestamp_ms: number()?,
        producer: match (number()?, number()?) {
            (producer, sequence) if flags & flag::PRODUCER != 0 => {
                Some((ProducerId(producer), Sequence(sequence)))
            }
            (0, 0) => None,
            _ => return Err(BatchFault::Malformed("a producer without its flag")),
        },
    };
    if raw_len != stored && !is_packed || last_word != kept.unwrap_or(0) {
        return Err(BatchFault::Malformed("lengths"));
    }
    Ok(RawHead { head, total, stored, checksum, is_packed })
}

fn check_shape(raw: &RawHead) -> Result<(), BatchFault> {
    let RawHead { head, total, stored, .. } = raw;
    let records = head.stored_count() as usize;
    let padded =
        stored.checked_add(BATCH_HEAD_BYTES).and_then(|len| len.checked_next_multiple_of(BATCH_ALIGN));
    if padded != Some(*total) || *total > BATCH_BYTES_MAX as usize {
        return Err(BatchFault::Malformed("total length"));
    }
    if head.count == 0 || head.record_count() > BATCH_RECORDS_MAX {
        return Err(BatchFault::Malformed("record count"));
    }
    if records * RECORD_HEAD_BYTES > *stored && !raw.is_packed || (records == 0 && *stored != 0) {
        return Err(BatchFault::Malformed("more records than bytes"));
    }
    if head.base.0.checked_add(u64::from(head.count)).is_none() || head.durable_end > head.base {
        return Err(BatchFault::Malformed("offsets"));
    }
    Ok(())
}

/// Validates the batch at the start of `bytes`, ignoring trailing data.
///
/// # Errors
/// The first fault found. `Short` only if the header is plausible and more bytes could complete the batch.
pub fn decode(bytes: &[u8], epoch: Epoch) -> Result<Found, BatchFault> {
    let raw = match raw_head(bytes, epoch) {
        Err(fault @ BatchFault::Version(_)) => return Err(damaged_version(bytes, epoch).unwrap_or(fault)),
        raw => raw?,
    };
    check_shape(&raw)?;
    let body = bytes.get(BATCH_HEAD_BYTES..raw.total).ok_or(BatchFault::Short { need: raw.total })?;
    let found = Found { head: raw.head, len: raw.total, checksum: raw.checksum };
    if raw.is_packed {
        return packed::verify(bytes.get(..raw.total).unwrap_or_default(), &raw.head, epoch, raw.checksum)
            .map(|()| found);
    }
    let head = bytes.get(..BATCH_HEAD_BYTES).ok_or(BatchFault::NotABatch)?;
    let seed = epoch.seed();
    let mut crc = extend(seed, head.get(..20).unwrap_or_default());
    crc = extend(extend(crc, &[0; 4]), head.get(24..).unwrap_or_default());
    let mut fields = Fields::new(body);
    let records = raw.head.stored_count();
    let mut used = 0;
    for first in (0..records).step_by(LANES) {
        used += verify_group(&mut fields, first..records, seed, &mut crc)?;
    }
    if used != raw.stored || !body.get(used..).unwrap_or_default().iter().all(|byte| *byte == 0) {
        return Err(BatchFault::Malformed("trailing bytes after the last record"));
    }
    if crc != raw.checksum {
        return Err(BatchFault::Checksum);
    }
    if raw.head.kept.is_some()
        && (raw.head.kind != BatchKind::Data
            || !sparse::is_directory(record_at(&mut Fields::new(body))?.payload, &raw.head))
    {
        return Err(BatchFault::Malformed("directory"));
    }
    Ok(found)
}

/// The fault of a batch that has a valid checksum under a known version, and so is not the work of a later release.
#[cold]
fn damaged_version(bytes: &[u8], epoch: Epoch) -> Option<BatchFault> {
    let total = Fields::new(bytes.get(8..)?).u32()? as usize;
    let mut copy = bytes.get(..total.max(BATCH_HEAD_BYTES)).unwrap_or(bytes).to_vec();
    (BATCH_VERSION..=BATCH_VERSION_PACKED).find_map(|version| {
        *copy.get_mut(BATCH_MAGIC.len())? = version;
        match decode(&copy, epoch) {
            Ok(_) => Some(BatchFault::Checksum),
            Err(short @ BatchFault::Short { .. }) => Some(short),
            Err(_) => None,
        }
    })
}

/// Verifies the next few of `records` together, and continues `batch_crc` over their checksums. Returns their length.
fn verify_group(
    fields: &mut Fields<'_>,
    records: Range<u32>,
    seed: u32,
    batch_crc: &mut u32,
) -> Result<usize, BatchFault> {
    let (mut stored, mut inputs, mut count, mut used) = ([[0; 4]; LANES], [Input::default(); LANES], 0, 0);
    let parsed = stored.iter_mut().zip(&mut inputs).take(records.len()).try_for_each(|(stored, input)| {
        let RawRecord { checksum, delta, payload } = record_at(fields)?;
        (*stored, *input) = (checksum.to_le_bytes(), checksummed(i32::from_le_bytes(delta), payload));
        (count, used) = (count + 1, used + RECORD_HEAD_BYTES + payload.len());
        Ok(())
    });
    let stored = stored.get(..count).unwrap_or_default();
    *batch_crc = extend(*batch_crc, stored.as_flattened());
    // A damaged length makes the next record malformed, so the checksums are judged first.
    let mut checksums = records.zip(stored.iter().zip(crc::of_each(seed, &inputs)));
    match checksums.find(|(_, (stored, computed))| **stored != computed.to_le_bytes()) {
        Some((record, _)) => Err(BatchFault::RecordChecksum { record }),
        None => parsed.map(|()| used),
    }
}

/// A parsed record that has not been verified yet.
struct RawRecord<'a> {
    checksum: u32,
    delta: [u8; 4],
    payload: &'a [u8],
}

fn record_at<'a>(fields: &mut Fields<'a>) -> Result<RawRecord<'a>, BatchFault> {
    let short = BatchFault::Malformed("a record reaches past the batch");
    let len = fields.u32().ok_or(short)?;
    let checksum = fields.u32().ok_or(short)?;
    let delta = fields.bytes(4).and_then(|delta| delta.try_into().ok()).ok_or(short)?;
    let payload = fields.bytes(len as usize).ok_or(short)?;
    Ok(RawRecord { checksum, delta, payload })
}

/// The records of a batch, in order.
#[derive(Debug, Clone)]
pub struct Records<'a>(RecordRefs<'a>);

impl<'a> Records<'a> {
    pub(super) fn new(batch: &'a Batch) -> Records<'a> {
        Records(RecordRefs::new(batch))
    }
}

impl Iterator for Records<'_> {
    type Item = Record;

    fn next(&mut self) -> Option<Record> {
        let RecordRef { offset, timestamp_ms, payload } = self.0.next()?;
        Some(Record { offset, timestamp_ms, payload: self.0.stored.batch.share(payload) })
    }
}

/// The records of a batch, borrowed from it, in order.
#[derive(Debug, Clone)]
pub struct RecordRefs<'a> {
    stored: StoredRecords<'a>,
    /// The rest of a sparse batch's directory.
    places: &'a [[u8; 4]],
}

impl<'a> RecordRefs<'a> {
    #[inline]
    pub(super) fn new(batch: &'a Batch) -> RecordRefs<'a> {
        let mut stored = StoredRecords::new(batch);
        let places = batch.head.kept.and_then(|_| stored.next()?.payload.get(sparse::TRACE_BYTES..));
        RecordRefs { stored, places: places.map_or(&[], |places| places.as_chunks().0) }
    }
}

impl<'a> Iterator for RecordRefs<'a> {
    type Item = RecordRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<RecordRef<'a>> {
        let mut record = self.stored.next()?;
        if let [place, rest @ ..] = self.places {
            record.offset = Offset(self.stored.batch.head.base.0 + u64::from(u32::from_le_bytes(*place)));
            self.places = rest;
        }
        Some(record)
    }
}

/// The records of a batch as they are stored: with any directory, and numbered consecutively.
#[derive(Debug, Clone)]
pub(super) struct StoredRecords<'a> {
    batch: &'a Batch,
    next: u32,
    count: u32,
    rest: &'a [u8],
    /// A record has only its length before it, as in a frame.
    is_run: bool,
}

impl<'a> StoredRecords<'a> {
    #[inline]
    pub(crate) fn new(batch: &'a Batch) -> StoredRecords<'a> {
        let (rest, is_run) = match batch.packing() {
            Some(packing) => (batch.packed_records(&packing), !packing.has_record_heads),
            None => (batch.bytes.get(BATCH_HEAD_BYTES..).unwrap_or_default(), false),
        };
        StoredRecords { batch, next: 0, count: batch.head.stored_count(), rest, is_run }
    }
}

impl<'a> Iterator for StoredRecords<'a> {
    type Item = RecordRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<RecordRef<'a>> {
        let head = &self.batch.head;
        if self.next == self.count {
            return None;
        }
        let (timestamp_ms, payload) = if self.is_run {
            let (len, rest) = self.rest.split_first_chunk()?;
            self.rest = rest;
            (head.timestamp_ms, self.rest.split_off(..u32::from_be_bytes(*len) as usize)?)
        } else {
            let RawRecord { delta, payload, .. } = record_at(&mut Fields::new(self.rest)).ok()?;
            self.rest = self.rest.get(RECORD_HEAD_BYTES + payload.len()..)?;
            (head.timestamp_ms.saturating_add_signed(i32::from_le_bytes(delta).into()), payload)
        };
        let offset = Offset(head.base.0 + u64::from(self.next));
        self.next += 1;
        Some(RecordRef { offset, timestamp_ms, payload })
    }
}
