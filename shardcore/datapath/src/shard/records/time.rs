//! Finds the first record appended at or after a time. Sans-io. Scope: one per request.
//! Invariants: the returned record was appended at or after that time and its predecessor was not, so it is the first
//! such record unless the broker's clock went back. The binary search reads one batch per step, within one index
//! interval, or within one segment if it has no index.
//! Not here: tracking the segments and the newest time in each.

use std::ops::Range;

use felix_logstore::log::Log;
use felix_logstore::record::{Batch, BatchKind};
use felix_wire::id::Offset;

use super::Step;
use crate::logs::history::Filter;
use crate::logs::{LogAt, PageLoss};
use crate::shard::ShardCx;
use crate::shard::request::Reply;

/// A binary search of the log by append time.
#[derive(Debug)]
pub(super) struct TimeRead {
    at_ms: u64,
    /// Records below this offset were appended too early.
    low: Offset,
    /// The upper bound of the search: no record from here on is a better match than `found`.
    high: Offset,
    /// The `high` with which the search began. It continues there if it finds nothing below.
    limit: Offset,
    found: Option<Offset>,
    /// The midpoint of the range. `probe` starts there and moves past batches without records.
    middle: Offset,
    probe: Offset,
    /// The offsets of the segment being searched, until its index has narrowed them.
    unindexed: Option<(Offset, Offset)>,
    /// The offloaded offsets, which are searched first.
    remote: Range<Offset>,
}

impl TimeRead {
    /// A search of a shard with these committed offsets, whose local part is `log`.
    pub(super) fn new(at_ms: u64, log: &Log, Range { start, end }: Range<Offset>) -> TimeRead {
        let held = |at: Offset| at.max(log.start());
        let mut low = log.start();
        let mut high = end;
        for sealed in log.sealed() {
            if sealed.end.newest_ms >= at_ms && sealed.end.offset > log.start() {
                (low, high) = (held(sealed.base), sealed.end.offset.min(end));
                break;
            }
            low = held(sealed.end.offset);
        }
        TimeRead { remote: start..log.start(), ..TimeRead::within(at_ms, low.min(end), high) }
    }

    fn within(at_ms: u64, low: Offset, high: Offset) -> TimeRead {
        let mut time = TimeRead {
            at_ms,
            low,
            high,
            limit: high,
            found: None,
            middle: low,
            probe: low,
            unindexed: Some((low, high)),
            remote: Range::default(),
        };
        time.halve();
        time
    }

    /// Restarts the search within one interval of the segment's index, once that is in memory. Returns whether it did.
    pub(super) fn use_index(&mut self, at: Option<LogAt>, cx: &mut ShardCx<'_>) -> bool {
        let Some(((low, high), at)) = self.unindexed.zip(at).filter(|_| self.remote.is_empty()) else {
            return false;
        };
        let logs = cx.logs_mut();
        let engine = if logs.local_start(at) <= low { logs.engine(at) } else { None };
        let Some(range) = engine.and_then(|engine| engine.locate_time(at.log, low, self.at_ms)) else {
            return false;
        };
        self.unindexed = None;
        let (low, high) = (low.max(range.start), high.min(range.end));
        // The range is empty if retention removed the record that the index points to.
        if low < high {
            (self.low, self.high, self.limit, self.found) = (low, high, high, None);
            self.halve();
        }
        low < high
    }

    fn halve(&mut self) {
        self.middle = Offset(self.low.0 + self.high.0.saturating_sub(self.low.0) / 2);
        self.probe = self.middle;
    }

    pub(super) fn step(&self) -> Step {
        if !self.remote.is_empty() {
            return Step::Search(self.remote.clone(), Filter::AppendedSince(self.at_ms));
        }
        if self.low >= self.high {
            return Step::Done(Reply::TimeOf(self.found));
        }
        Step::Read { offsets: self.probe..self.high, bytes_max: 1 }
    }

    /// Takes the result of a read; `end` is the current settled end.
    pub(super) fn take(&mut self, read: Result<&[Batch], PageLoss>, end: Offset) -> Step {
        match read {
            Ok(batches) if !self.remote.is_empty() => {
                let remote = std::mem::take(&mut self.remote);
                let mut records = batches.iter().flat_map(Batch::record_refs);
                if let Some(record) =
                    records.find(|record| record.offset >= remote.start && record.timestamp_ms >= self.at_ms)
                {
                    return Step::Done(Reply::TimeOf(Some(record.offset)));
                }
            }
            Err(PageLoss::TooOld(start)) if !self.remote.is_empty() => self.remote.start = start,
            Ok(batches) => self.look(batches),
            Err(PageLoss::TooOld(start)) => {
                self.low = self.low.max(start);
                self.high = self.high.max(self.low);
                self.found = self.found.filter(|found| *found >= start);
                self.halve();
            }
            Err(loss) => return Step::refuse(loss),
        }
        if self.low >= self.high && self.found.is_none() && self.limit < end {
            // Not in that segment after all. `high` may lie before offsets without records, which were searched already.
            (self.low, self.high, self.limit) = (self.limit.max(self.high), end, end);
            self.halve();
        }
        self.step()
    }

    fn look(&mut self, batches: &[Batch]) {
        let Some(batch) = batches.first() else {
            // No record from the probe on.
            self.high = self.middle;
            return self.halve();
        };
        let head = batch.head();
        if !matches!(head.kind, BatchKind::Data | BatchKind::Commit) || head.kept == Some(0) {
            self.probe = head.end().max(Offset(self.probe.0 + 1));
            if self.probe >= self.high {
                self.high = self.middle;
                self.halve();
            }
            return;
        }
        let first = head.base.max(self.low);
        let late = |record: &felix_logstore::record::Record| record.timestamp_ms >= self.at_ms;
        match batch.records().filter(|record| record.offset >= first).find(late) {
            Some(record) => {
                self.found = Some(record.offset);
                self.high = first.min(self.middle).max(self.low);
                if batch.record_refs().any(|earlier| (first..record.offset).contains(&earlier.offset)) {
                    self.low = self.high;
                }
            }
            None => self.low = head.end(),
        }
        self.halve();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::projection::test_log::TestLog;

    #[test]
    fn a_search_ends_wherever_the_offsets_without_records_are() {
        for (layout, at_ms, high) in
            (0..64_u64).flat_map(|layout| (0..8).flat_map(move |at| [3, 6].map(|high| (layout, at, high))))
        {
            let (mut log, is_record) = (TestLog::default(), |offset: u64| layout >> offset & 1 == 1);
            for offset in 0..6 {
                let kind = if is_record(offset) { BatchKind::Data } else { BatchKind::GenerationStart };
                log.append_as(kind, &[Vec::new()], offset, None);
            }
            let mut search = TimeRead::within(at_ms, Offset(0), Offset(high));
            let mut step = search.step();
            for _ in 0..40 {
                if let Step::Read { offsets, .. } = &step {
                    step = search.take(Ok(&log.page(offsets.start, 1).unwrap().0), log.end);
                }
            }
            let expected = Reply::TimeOf((at_ms..6).find(|offset| is_record(*offset)).map(Offset));
            assert!(
                matches!(&step, Step::Done(reply) if *reply == expected),
                "{layout:b} at {at_ms}: {step:?}"
            );
        }
    }
}
