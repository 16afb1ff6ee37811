//! Finds a record by event time, which may be in any order. Sans-io. Scope: one per request.
//! Invariants: a record without an event time counts with its append time. The search is a forward scan in bounded pages
//! of what was committed when it began; indexes only let it skip records.
//! Not here: searching by append time (`time`).

use felix_logstore::record::{Batch, BatchKind};
use felix_wire::id::Offset;

use super::{Reading, Step, What};
use crate::id::Requester;
use crate::shard::mail::PageLoss;
use crate::shard::request::{Reply, StreamRequest};
use crate::shard::{Shard, ShardCx};
use crate::store::LogAt;
use crate::store::history::Filter;

/// A page is one index interval after a skip, and doubles while there is nothing to skip.
const PAGE_BYTES_MIN: usize = 64 << 10;
const PAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct EventTimeRead {
    log: LogAt,
    /// The time to find. `None` finds the newest.
    at_ms: Option<u64>,
    from: Offset,
    end: Offset,
    /// Where the page in flight must end: `end`, or the start of damage.
    until: Offset,
    page_bytes: usize,
    /// The first record with the newest time so far.
    newest: Option<(Offset, u64)>,
}

impl Shard {
    pub(super) fn find_event_time(
        &mut self,
        requester: Requester,
        request: Box<StreamRequest>,
        cx: &mut ShardCx<'_>,
    ) {
        let Some(log) = self.log() else { return };
        let at_ms = if let StreamRequest::EventTimeOf { at_ms } = *request { Some(at_ms) } else { None };
        let (from, end) = (self.start(cx.store.as_deref()), self.ring.end());
        let mut search = EventTimeRead { log, at_ms, from, end, until: end, page_bytes: 0, newest: None };
        let step = search.step(cx);
        self.begin_read(Reading { requester, request, what: What::EventTime(search) }, step, cx);
    }
}

impl EventTimeRead {
    pub(super) fn take(&mut self, read: Result<&[Batch], PageLoss>, cx: &mut ShardCx<'_>) -> Step {
        match read {
            Ok(batches) => {
                if let Some(found) = self.scan(batches) {
                    return Step::Done(Reply::EventTime(Some(found)));
                }
                self.from = batches.last().map_or(self.until, |batch| batch.head().end());
                self.until = self.end;
            }
            // Everything that was scanned has been removed.
            Err(PageLoss::TooOld(start)) => (self.from, self.until, self.newest) = (start, self.end, None),
            Err(PageLoss::Damaged { from, .. }) if from > self.from && from < self.until => {
                self.until = from;
                return self.read();
            }
            Err(loss) => return Step::Done(Reply::Refused(loss.into())),
        }
        self.step(cx)
    }

    /// Returns the record if this page has the one to find.
    fn scan(&mut self, batches: &[Batch]) -> Option<(Offset, u64)> {
        let range = self.from..self.end;
        let mut records = batches
            .iter()
            .filter(|batch| matches!(batch.head().kind, BatchKind::Data | BatchKind::Commit))
            .flat_map(Batch::event_times)
            .filter(|(offset, _)| range.contains(offset));
        if let Some(at_ms) = self.at_ms {
            return records.find(|(_, time)| *time >= at_ms);
        }
        self.newest = self.newest.into_iter().chain(records).reduce(|a, b| if b.1 > a.1 { b } else { a });
        None
    }

    fn step(&mut self, cx: &mut ShardCx<'_>) -> Step {
        let at_ms = self.at_ms.unwrap_or(self.newest.map_or(0, |(_, time)| time.saturating_add(1)));
        let local_start =
            cx.store.as_deref().map_or(self.from, |store| store.local_start(self.log)).min(self.end);
        if self.from < local_start {
            let filter = if self.at_ms.is_some() { Filter::EventSince } else { Filter::NewestEventSince };
            self.until = local_start;
            return Step::Search(self.from..local_start, filter(at_ms));
        }
        let engine = cx.store.as_deref_mut().and_then(|store| store.engine(self.log));
        let from = engine.map_or(self.from, |engine| {
            engine.skip_event_times(self.log.log, self.from..self.end, at_ms, self.at_ms.is_none())
        });
        if from >= self.end {
            return Step::Done(Reply::EventTime(self.newest));
        }
        let page_bytes = if from == self.from { 2 * self.page_bytes } else { 0 };
        (self.from, self.page_bytes) = (from, page_bytes.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX));
        self.read()
    }

    fn read(&self) -> Step {
        Step::Read { from: self.from, until: self.until, bytes_max: self.page_bytes }
    }
}
