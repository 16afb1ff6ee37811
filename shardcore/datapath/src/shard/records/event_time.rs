//! Finds a record by event time, which may be in any order. Sans-io. Scope: one per request.
//! Invariants: a record without an event time counts with its append time. The search is a forward scan in bounded pages
//! of what was committed when it began; indexes only let it skip records.
//! Not here: searching by append time (`time`).

use std::ops::Range;

use felix_logstore::record::{Batch, BatchKind};
use felix_wire::id::Offset;

use super::{Reading, Step, What};
use crate::id::Requester;
use crate::logs::LogAt;
use crate::logs::cursor::{Cursor, Page, PageLoss};
use crate::logs::history::Filter;
use crate::shard::request::{Reply, RequestRefused, StreamRequest};
use crate::shard::{Shard, ShardCx};

/// A page is one index interval after a skip, and doubles while there is nothing to skip.
const PAGE_BYTES_MIN: usize = 64 << 10;
const PAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct EventTimeRead {
    log: LogAt,
    /// The time to find. `None` finds the newest.
    at_ms: Option<u64>,
    /// It covers the offloaded offsets first, then the rest up to `end`.
    cursor: Cursor,
    end: Offset,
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
        let cursor = Cursor::new(self.readable(cx));
        let mut search = EventTimeRead { log, at_ms, cursor, end: cursor.end(), page_bytes: 0, newest: None };
        let step = search.step(cx);
        self.begin_read(Reading { requester, request, what: What::EventTime(search) }, step, cx);
    }
}

impl EventTimeRead {
    pub(super) fn take(&mut self, read: Result<&[Batch], PageLoss>, cx: &mut ShardCx<'_>) -> Step {
        let unread = self.cursor.position()..self.end;
        match self.cursor.take(read) {
            Page::Batches(batches) => {
                if let Some(found) = self.scan(batches, unread) {
                    return Step::Done(Reply::EventTime(Some(found)));
                }
            }
            Page::Retry => return self.read(),
            // Everything that was scanned has been removed.
            Page::Removed { .. } => self.newest = None,
            Page::Damaged { from, next } => return Step::refuse(RequestRefused::Damaged { from, next }),
            Page::Failed(loss) => return Step::refuse(loss),
        }
        self.step(cx)
    }

    /// Returns the record if this page has the one to find.
    fn scan(&mut self, batches: &[Batch], range: Range<Offset>) -> Option<(Offset, u64)> {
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
        let position = self.cursor.position();
        let local_start = cx.logs().local_start(self.log).min(self.end);
        if position < local_start {
            let filter = if self.at_ms.is_some() { Filter::EventSince } else { Filter::NewestEventSince };
            self.cursor.seek(position..local_start);
            return Step::Search(self.cursor.next_read(), filter(at_ms));
        }
        let from = cx.logs_mut().engine(self.log).map_or(position, |engine| {
            engine.skip_event_times(self.log.log, position..self.end, at_ms, self.at_ms.is_none())
        });
        if from >= self.end {
            return Step::Done(Reply::EventTime(self.newest));
        }
        let page_bytes = if from == position { 2 * self.page_bytes } else { 0 };
        self.page_bytes = page_bytes.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
        self.cursor.seek(from..self.end);
        self.read()
    }

    fn read(&self) -> Step {
        Step::Read { offsets: self.cursor.next_read(), bytes_max: self.page_bytes }
    }
}
