//! Reads one page of the log for a client without a subscription. Sans-io. Scope: one per request.
//! Invariants: a page holds whole records in order, as many as were requested and fit one response, and at least one if
//! any exists before the end; the next page starts after the last record examined; a commit appears as its event.

use std::ops::Range;

use bytes::Bytes;
use felix_logstore::record::{Batch, BatchKind};
use felix_wire::client::Entry;
use felix_wire::id::Offset;
use felix_wire::limits::READ_ANSWER_BYTES_MAX;

use super::Step;
use crate::logs::cursor::{Cursor, Page, PageLoss};
use crate::projection::commit::record::event_of;
use crate::shard::request::{ReadRecord, Reply, RequestRefused};

/// The most records in a response.
const REPLY_RECORDS_MAX: usize = 8_192;
/// Extra log bytes read beyond the requested size, to cover record and batch headers.
const AROUND_BYTES: usize = 64 << 10;

/// The progress of one page read.
#[derive(Debug)]
pub(super) struct PageRead {
    cursor: Cursor,
    records_max: usize,
    bytes_max: usize,
    /// The largest record that the client can receive.
    record_bytes_max: usize,
}

impl PageRead {
    /// A limit of 0 selects the maximum for a response.
    pub(super) fn new(
        offsets: Range<Offset>,
        records_max: usize,
        bytes_max: usize,
        record_bytes_max: usize,
    ) -> PageRead {
        let bound = |limit: usize, max: usize| if limit == 0 { max } else { limit.min(max) };
        PageRead {
            cursor: Cursor::new(offsets),
            records_max: bound(records_max, REPLY_RECORDS_MAX),
            bytes_max: bound(bytes_max, READ_ANSWER_BYTES_MAX),
            record_bytes_max,
        }
    }

    pub(super) fn step(&self) -> Step {
        if self.cursor.is_done() {
            return Step::Done(Reply::Records { records: Vec::new(), next: self.cursor.position() });
        }
        Step::Read { offsets: self.cursor.next_read(), bytes_max: self.bytes_max + AROUND_BYTES }
    }

    pub(super) fn take(&mut self, read: Result<&[Batch], PageLoss>) -> Step {
        let requested = self.cursor.position();
        let batches = match self.cursor.take(read) {
            Page::Batches(batches) => batches,
            Page::Retry => return self.step(),
            Page::Removed { start } => {
                return Step::Done(Reply::Cursor { too_old: true, requested, available: start });
            }
            Page::Damaged { from, next } => return Step::refuse(RequestRefused::Damaged { from, next }),
            Page::Failed(loss) => return Step::refuse(loss),
        };
        let mut records = Vec::new();
        match self.collect(batches, requested, &mut records) {
            // Only offsets without records so far.
            Ok(_) if records.is_empty() && !self.cursor.is_done() => self.step(),
            Ok(next) => Step::Done(Reply::Records { records, next }),
            Err(at) if records.is_empty() => {
                let why = format!(
                    "the record at offset {at} is too large for a JSON response; subscribe from that offset"
                );
                Step::refuse(RequestRefused::Limit(why.into()))
            }
            Err(next) => Step::Done(Reply::Records { records, next }),
        }
    }

    /// Collects the records from `from` on for the response, and returns where the next page begins.
    ///
    /// # Errors
    /// The offset of a record that is too large for the client.
    fn collect(
        &self,
        batches: &[Batch],
        from: Offset,
        records: &mut Vec<ReadRecord>,
    ) -> Result<Offset, Offset> {
        let (mut bytes, end) = (0, self.cursor.end());
        for batch in batches {
            let kind = batch.head().kind;
            if !matches!(kind, BatchKind::Data | BatchKind::Commit) {
                continue;
            }
            for record in batch.records().filter(|record| record.offset >= from) {
                if record.offset >= end {
                    return Ok(end);
                }
                let payload = match kind {
                    BatchKind::Commit => event_of(&record.payload).unwrap_or_default(),
                    _ => record.payload,
                };
                let annotated = batch.head().annotated;
                if Entry::stored(&payload, annotated).payload().len() > self.record_bytes_max {
                    return Err(record.offset);
                }
                bytes += payload.len();
                let full = records.len() >= self.records_max || bytes > self.bytes_max;
                if full && !records.is_empty() {
                    return Ok(record.offset);
                }
                // Copy the payload, so that it does not pin the batch.
                let (payload, entry) = Entry::split(Bytes::copy_from_slice(&payload), annotated);
                records.push(ReadRecord {
                    offset: record.offset,
                    payload,
                    entry,
                    timestamp_ms: record.timestamp_ms,
                });
            }
        }
        Ok(self.cursor.position().min(end))
    }
}
