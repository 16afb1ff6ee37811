//! Reads one page of the log for a client without a subscription. Sans-io. Scope: one per request.
//! Invariants: a page holds whole records in order, as many as were requested and fit one response, and at least one if
//! any exists before the end; the next page starts after the last record examined; a commit appears as its event.

use bytes::Bytes;
use felix_logstore::record::{Batch, BatchKind};
use felix_wire::client::Entry;
use felix_wire::id::Offset;
use felix_wire::limits::READ_ANSWER_BYTES_MAX;

use super::Step;
use crate::projection::commit::record::event_of;
use crate::shard::mail::PageLoss;
use crate::shard::request::{ReadRecord, Reply, RequestRefused};

/// The most records in a response.
pub const ANSWER_RECORDS_MAX: usize = 8_192;
/// Extra log bytes read beyond the requested size, to cover record and batch headers.
const AROUND_BYTES: usize = 64 << 10;

/// The progress of one page read.
#[derive(Debug)]
pub(super) struct PageRead {
    at: Offset,
    until: Offset,
    /// The start of the next known damage.
    sound_until: Offset,
    records_max: usize,
    bytes_max: usize,
    /// The largest record that the client can receive.
    record_bytes_max: usize,
}

impl PageRead {
    /// A read of `from..until`. A limit of 0 selects the maximum for a response.
    pub(super) fn new(
        (from, until): (Offset, Offset),
        records_max: usize,
        bytes_max: usize,
        record_bytes_max: usize,
    ) -> PageRead {
        let bound = |requests: usize, max: usize| if requests == 0 { max } else { requests.min(max) };
        PageRead {
            at: from,
            until,
            sound_until: until,
            records_max: bound(records_max, ANSWER_RECORDS_MAX),
            bytes_max: bound(bytes_max, READ_ANSWER_BYTES_MAX),
            record_bytes_max,
        }
    }

    pub(super) fn step(&self) -> Step {
        if self.at >= self.until {
            return Step::Done(Reply::Records { records: Vec::new(), next: self.at });
        }
        let until = self.sound_until.min(self.until);
        Step::Read { from: self.at, until, bytes_max: self.bytes_max + AROUND_BYTES }
    }

    pub(super) fn take(&mut self, read: Result<&[Batch], PageLoss>) -> Step {
        let batches = match read {
            Ok(batches) => batches,
            Err(PageLoss::Damaged { from, .. }) if from > self.at => {
                self.sound_until = from;
                return self.step();
            }
            Err(PageLoss::TooOld(start)) => {
                let (requested, available) = (self.at, start);
                return Step::Done(Reply::Cursor { too_old: true, requested, available });
            }
            Err(loss) => return Step::Done(Reply::Refused(loss.into())),
        };
        let mut records = Vec::new();
        match self.collect(batches, &mut records) {
            Ok(next) if records.is_empty() => {
                // Only offsets without records so far.
                self.at = next;
                if self.at >= self.sound_until {
                    self.sound_until = self.until;
                }
                self.step()
            }
            Ok(next) => Step::Done(Reply::Records { records, next }),
            Err(at) if records.is_empty() => {
                let why = format!(
                    "the record at offset {at} is too large for a JSON response; subscribe from that offset"
                );
                Step::Done(Reply::Refused(RequestRefused::Limit(why.into())))
            }
            Err(next) => Step::Done(Reply::Records { records, next }),
        }
    }

    /// Collects the records for the response, and returns where the next page begins.
    ///
    /// # Errors
    /// The offset of a record that is too large for the client.
    fn collect(&self, batches: &[Batch], records: &mut Vec<ReadRecord>) -> Result<Offset, Offset> {
        let mut bytes = 0;
        for batch in batches {
            let kind = batch.head().kind;
            if !matches!(kind, BatchKind::Data | BatchKind::Commit) {
                continue;
            }
            for record in batch.records().filter(|record| record.offset >= self.at) {
                if record.offset >= self.until {
                    return Ok(self.until);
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
        // An empty page means that only offsets without records remain before the end.
        let read_to = batches.last().map_or(self.sound_until, |batch| batch.head().end());
        Ok(read_to.min(self.until).max(self.at))
    }
}
