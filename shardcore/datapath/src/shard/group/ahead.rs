//! Read-ahead for polls: keeps pages that hold the next polls' records, and prefetches more. Scope: one per shard's
//! groups.
//! Owns: the most recently read batches, the read that brings the next ones, and the fetches that wait for it.
//! Invariants: at most [`KEPT_BYTES_MAX`] are kept, or [`READ_BYTES_MAX`] of one large batch, and as much again, or the batches
//! of one poll, in decompressed form; nothing is kept while there are no polls; at most one read-ahead is in flight, and its
//! waiters continue when it ends, even if it fails.
//! Not here: which records a poll gets (`projection::group`), extracting them from a page (`fetch`).

use felix_logstore::record::{Batch, RECORD_HEAD_BYTES};
use felix_wire::id::Offset;

/// Bytes per read, unless the wanted records need more.
const READ_BYTES: usize = 512 << 10;
/// The most bytes per read.
const READ_BYTES_MAX: usize = 4 << 20;
/// The most bytes kept of pages that have no large batch, which is one above `READ_BYTES`. A larger page is not kept.
const KEPT_BYTES_MAX: usize = 1 << 20;
/// A poll for this many consecutive records is likely to be followed by more.
const NEIGHBOURS: u64 = 8;
/// A fetch waits for the read in flight if its record is within this many offsets of that read's start.
const REACH: u64 = 8_192;

/// How a fetch continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    /// Wait for the read in flight.
    Wait,
    /// Read towards the end of the log, and keep the page.
    Ahead { bytes: usize },
    /// Read only for this fetch.
    Apart { bytes: usize },
}

/// The read-ahead buffer of one shard's groups.
#[derive(Debug, Default)]
pub(super) struct Ahead {
    /// Consecutive batches.
    batches: Vec<Batch>,
    bytes: usize,
    has_compressed: bool,
    /// The midpoint of the newest page.
    half: Offset,
    /// A poll has reached `half`.
    wants_next: bool,
    /// The read whose page will be kept: its fetch (`None` for a prefetch) and its start.
    reading: Option<(Option<usize>, Offset)>,
    waiting: Vec<usize>,
    /// The average record size in the previous page.
    record_bytes: usize,
    used: bool,
}

impl Ahead {
    /// The kept batches, starting with the one that holds `from`.
    pub(crate) fn batches(&mut self, from: Offset) -> Option<&[Batch]> {
        let place = self.batches.partition_point(|batch| batch.head().end() <= from);
        if self.has_compressed
            && self.batches.iter().map(Batch::decompressed_bytes).sum::<usize>() > KEPT_BYTES_MAX
        {
            let others = self.batches.iter_mut().enumerate().filter(|(index, _)| *index != place);
            others.for_each(|(_, batch)| batch.forget_decompressed());
        }
        let batches = self.batches.get(place..)?;
        batches.first().filter(|batch| batch.head().base <= from)?;
        self.used = true;
        self.wants_next |= from >= self.half;
        Some(batches)
    }

    /// The start and size of the next prefetch of records below `end`, if one is due.
    pub(crate) fn next(&mut self, end: Offset) -> Option<(Offset, usize)> {
        let from = self.batches.last()?.head().end();
        if !self.wants_next || self.reading.is_some() || from >= end {
            return None;
        }
        self.reading = Some((None, from));
        Some((from, READ_BYTES))
    }

    /// Plans the next step of the fetch in `slot`, which needs the records `from..until`. `alone` forces a separate
    /// read that ends at `until`.
    pub(crate) fn plan(&mut self, (from, until): (Offset, Offset), alone: bool, slot: usize) -> Plan {
        let records = until.0.saturating_sub(from.0);
        let wanted = self.record_bytes.saturating_mul(usize::try_from(records).unwrap_or(usize::MAX));
        let bytes = wanted.clamp(READ_BYTES, READ_BYTES_MAX);
        if alone {
            return Plan::Apart { bytes };
        }
        if let Some((_, begun)) = self.reading {
            if (begun.0..begun.0.saturating_add(REACH)).contains(&from.0) {
                self.waiting.push(slot);
                return Plan::Wait;
            }
            return Plan::Apart { bytes };
        }
        let goes_on = self.batches.last().is_none_or(|batch| batch.head().end() == from);
        if goes_on || records >= NEIGHBOURS {
            self.reading = Some((Some(slot), from));
            return Plan::Ahead { bytes };
        }
        Plan::Apart { bytes }
    }

    /// Completes the read of a fetch, or a prefetch if `of` is `None`. `batches` is empty if it failed. Returns the
    /// fetches that waited for it.
    pub(crate) fn read(&mut self, of: Option<usize>, batches: &[Batch]) -> Vec<usize> {
        let Some((_, from)) = self.reading.take_if(|(reads, _)| *reads == of) else { return Vec::new() };
        let bytes: usize = batches.iter().map(|batch| batch.bytes().len()).sum();
        let records: u64 = batches.iter().map(|batch| u64::from(batch.head().count)).sum();
        if records > 0 {
            self.record_bytes = bytes / usize::try_from(records).unwrap_or(usize::MAX);
        }
        match batches {
            [batch] if bytes > READ_BYTES => {
                self.keep_large(batch, from, of.is_some() || !self.waiting.is_empty())
            }
            _ => self.keep(batches, bytes),
        }
        std::mem::take(&mut self.waiting)
    }

    /// Keeps a large batch alone, once a poll needs it. A prefetch would evict the batch that polls are using, and each
    /// of them would then read and decompress that batch again.
    fn keep_large(&mut self, batch: &Batch, from: Offset, is_needed: bool) {
        (self.wants_next, self.half) = (false, Offset(u64::MAX));
        if !is_needed {
            return;
        }
        self.forget();
        let kept = if batch.uncompressed_len() <= READ_BYTES_MAX {
            batch.clone()
        } else {
            let mut bytes = 0;
            let fitting =
                batch.record_refs().skip_while(|record| record.offset < from).take_while(|record| {
                    bytes += RECORD_HEAD_BYTES + record.payload.len();
                    bytes <= READ_BYTES_MAX
                });
            let Some(last) = fitting.last() else { return };
            batch.slice(from..Offset(last.offset.0 + 1))
        };
        (self.bytes, self.used) = (kept.bytes().len(), true);
        self.has_compressed |= kept.compression().is_some();
        self.batches.push(kept);
    }

    fn keep(&mut self, batches: &[Batch], bytes: usize) {
        self.wants_next = false;
        if batches.is_empty() {
            return;
        }
        let ends = |batch: &Batch| batch.head().end();
        let goes_on = self.batches.last().map(ends) == batches.first().map(|batch| batch.head().base);
        if !goes_on {
            self.forget();
        }
        if bytes > KEPT_BYTES_MAX {
            return self.forget();
        }
        let mut gone = 0;
        while self.bytes + bytes > KEPT_BYTES_MAX
            && let Some(batch) = self.batches.get(gone)
        {
            self.bytes -= batch.bytes().len();
            gone += 1;
        }
        self.batches.drain(..gone);
        self.batches.extend_from_slice(batches);
        self.bytes += bytes;
        self.has_compressed |= batches.iter().any(|batch| batch.compression().is_some());
        let mut before_half = 0;
        let half = batches.iter().find(|batch| {
            before_half += batch.bytes().len();
            2 * before_half >= bytes
        });
        self.half = half.map_or(Offset(0), |batch| batch.head().base);
        self.used = true;
    }

    fn forget(&mut self) {
        (self.batches, self.bytes) = (Vec::new(), 0);
    }

    /// Drops the batches if they were not used since the last call. Call it periodically.
    pub(crate) fn rest(&mut self) {
        if !std::mem::take(&mut self.used) {
            self.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::projection::test_log::TestLog;

    /// Batches of four records of 25,000 bytes.
    fn log(batches: usize) -> TestLog {
        let mut log = TestLog::default();
        for _ in 0..batches {
            log.append(&vec![vec![1; 25_000]; 4], 0);
        }
        log
    }

    fn begun(log: &TestLog) -> Ahead {
        let mut ahead = Ahead::default();
        let plan = ahead.plan((Offset(0), Offset(20)), false, 7);
        assert_eq!(plan, Plan::Ahead { bytes: READ_BYTES });
        assert!(ahead.read(Some(7), &log.batches[..5]).is_empty());
        ahead
    }

    #[test]
    fn the_next_page_is_read_when_half_of_the_last_is_used_up_and_who_needs_it_waits() {
        let log = log(30);
        let mut ahead = begun(&log);
        assert_eq!(ahead.batches(Offset(6)).map(<[Batch]>::len), Some(4));
        assert_eq!(ahead.next(log.end), None, "the first half");
        assert!(ahead.batches(Offset(8)).is_some());
        assert_eq!(ahead.next(Offset(20)), None, "there is no more");
        assert_eq!(ahead.next(log.end), Some((Offset(20), READ_BYTES)));
        assert_eq!(ahead.next(log.end), None, "it is in flight");
        assert!(ahead.batches(Offset(20)).is_none());
        assert_eq!(ahead.plan((Offset(20), Offset(24)), false, 8), Plan::Wait);
        assert!(ahead.read(Some(9), &[]).is_empty(), "another's");
        assert_eq!(ahead.read(None, &log.batches[5..10]), [8]);
        assert_eq!(ahead.batches(Offset(3)).map(<[Batch]>::len), Some(10), "both pages are there");
        assert_eq!(ahead.next(log.end), None, "the first half");
        assert!(ahead.batches(Offset(39)).is_some());
        assert_eq!(ahead.next(log.end), Some((Offset(40), READ_BYTES)));
        ahead.read(None, &log.batches[10..15]);
        assert!(ahead.bytes <= KEPT_BYTES_MAX && ahead.batches(Offset(19)).is_none(), "the oldest went");
        assert_eq!(ahead.batches(Offset(20)).map(<[Batch]>::len), Some(10));
        assert_eq!(ahead.bytes, ahead.batches.iter().map(|batch| batch.bytes().len()).sum::<usize>());
    }

    #[test]
    fn waiters_continue_after_a_failed_read_and_a_gap_resets_the_buffer() {
        let log = log(30);
        let mut ahead = begun(&log);
        assert!(ahead.batches(Offset(19)).is_some());
        assert!(ahead.next(log.end).is_some());
        assert_eq!(ahead.plan((Offset(20), Offset(24)), false, 8), Plan::Wait);
        assert_eq!(ahead.read(None, &[]), [8]);
        let plan = ahead.plan((Offset(20), Offset(24)), false, 8);
        assert!(matches!(plan, Plan::Ahead { .. }), "it reads for itself: {plan:?}");
        ahead.read(Some(8), &log.batches[6..8]);
        assert!(ahead.batches(Offset(19)).is_none() && ahead.batches(Offset(24)).is_some());
        ahead.rest();
        ahead.rest();
        assert!(ahead.batches(Offset(24)).is_none(), "nobody came");
    }
}
