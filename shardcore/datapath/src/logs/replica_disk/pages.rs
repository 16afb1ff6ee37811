//! One log as its replica knows it, including queued changes, and the pages read from it. Scope: one per log.
//! Owns: the tail of batches that the engine cannot read back yet, and the reads in progress.
//! Invariants: the tail is contiguous and ends where the replica's log ends; everything before it is settled.

use std::collections::VecDeque;
use std::ops::Range;

use felix_logstore::engine::ReadId;
use felix_logstore::record;
use felix_replica::{Batch, Content, Read};
use felix_wire::id::{Generation, Offset};

use super::batches::{size, suffix, to_replica};
use super::{DiskEvent, IDLE_CAPACITY};
use crate::logs::replica_reads::Attempt;
use crate::logs::{LogAt, Logs};

/// Bytes of a page that come from the engine, unless its only batch is larger. A follower fetches one page per round
/// trip, so a page must exceed what publishers have in flight.
pub(crate) const PAGE_BYTES: usize = 4 << 20;
/// A page that reaches the tail may grow to this size, so that a follower catches up with a busy leader.
const LAST_PAGE_BYTES: usize = 8 << 20;

struct Page {
    read: Read,
    batches: Vec<Batch>,
    bytes: usize,
    attempt: Attempt,
    /// No further batch fits or follows.
    closed: bool,
    /// The peer has not requested it yet.
    ahead: bool,
}

impl Page {
    fn new(read: Read, closed: bool, ahead: bool) -> Page {
        Page { read, batches: Vec::new(), bytes: 0, attempt: Attempt::default(), closed, ahead }
    }

    fn end(&self) -> Offset {
        self.batches.last().map_or(self.read.from, |last| last.offsets.end)
    }

    fn extend(&mut self, batches: impl Iterator<Item = Batch>, bytes_max: usize) {
        for batch in batches {
            let batch = suffix(batch, self.end());
            self.closed |= batch.offsets.start != self.end()
                || (self.bytes > 0 && self.bytes + size(&batch) > bytes_max);
            if self.closed {
                return;
            }
            self.bytes += size(&batch);
            self.batches.push(batch);
        }
    }

    /// Makes the page empty, so that the peer fetches again.
    fn abandon(&mut self) {
        (self.batches, self.attempt, self.closed) = (Vec::new(), Attempt::default(), true);
    }
}

pub(super) struct Pages {
    pub at: LogAt,
    first_term: Generation,
    offsets: Range<Offset>,
    tail: VecDeque<Batch>,
    tail_bytes: usize,
    settled: Offset,
    reported: Offset,
    /// Cuts that the engine has not finished. Until it has, its settled end may refer to dropped batches.
    cuts: usize,
    reading: Vec<Page>,
}

impl Pages {
    pub(crate) fn new(at: LogAt, first_term: Generation, logs: &Logs) -> Pages {
        let offsets = logs.log(at).map(|log| log.start()..log.durable_end()).unwrap_or_default();
        let end = offsets.end;
        Pages {
            at,
            first_term,
            offsets,
            tail: VecDeque::new(),
            tail_bytes: 0,
            settled: end,
            reported: end,
            cuts: 0,
            reading: Vec::new(),
        }
    }

    pub(crate) fn append(&mut self, batch: Batch) {
        self.offsets.end = batch.offsets.end;
        self.tail_bytes += size(&batch);
        self.tail.push_back(batch);
    }

    /// Releases a received batch, so that `convert` can take over its memory, and keeps the stored batch in its place.
    pub(crate) fn replace(
        &mut self,
        received: Batch,
        convert: impl FnOnce() -> record::Batch,
    ) -> record::Batch {
        let at = self.tail.partition_point(|batch| batch.offsets.start < received.offsets.start);
        // A queued cut may have removed it already, or put another term's batch there.
        let is_same = |kept: &&mut Batch| kept.term == received.term && kept.offsets == received.offsets;
        let Some(Batch { content: Content::Records(kept), .. }) = self.tail.get_mut(at).filter(is_same)
        else {
            return convert();
        };
        drop((received, std::mem::take(kept)));
        let stored = convert();
        *kept = stored.bytes().clone();
        stored
    }

    pub(crate) fn cut(&mut self, end: Offset) {
        while let Some(batch) = self.tail.pop_back_if(|batch| batch.offsets.end > end) {
            self.tail_bytes -= size(&batch);
        }
        self.offsets.end = end;
        self.cuts += 1;
        self.reading.iter_mut().for_each(Page::abandon);
    }

    pub(crate) fn reset(&mut self, start: Offset) {
        self.cut(Offset(0));
        self.offsets = start..start;
    }

    pub(crate) fn cut_done(&mut self, end: Offset) {
        debug_assert!(self.cuts > 0, "a cut completes once, and only after it was queued");
        self.cuts = self.cuts.saturating_sub(1);
        (self.settled, self.reported) = (end, end);
    }

    pub(crate) fn trim(&mut self, start: Offset) {
        self.offsets.start = start;
        self.reading.iter_mut().filter(|page| page.read.from < start).for_each(Page::abandon);
    }

    pub(crate) fn clear(&mut self) {
        (self.tail, self.tail_bytes, self.reading) = (VecDeque::new(), 0, Vec::new());
    }

    pub(crate) fn settled(&mut self, end: Offset) {
        self.settled = end;
    }

    /// Releases settled batches, and returns the settled end if it has moved.
    pub(crate) fn poll_settled(&mut self) -> Option<Offset> {
        if self.cuts > 0 {
            return None;
        }
        // A read keeps the batches that settle meanwhile, or it would never reach the tail of a busy log.
        let kept_bytes = if self.reading.iter().all(|page| page.ahead) { 0 } else { LAST_PAGE_BYTES };
        while self.tail_bytes > kept_bytes
            && let Some(batch) = self.tail.pop_front_if(|batch| batch.offsets.end <= self.settled)
        {
            self.tail_bytes -= size(&batch);
        }
        if self.tail.is_empty() {
            debug_assert_eq!(
                self.tail_bytes, 0,
                "a batch leaves the tail with the size that it entered with"
            );
            self.tail.shrink_to(IDLE_CAPACITY);
        }
        let end = self.settled.min(self.offsets.end);
        (std::mem::replace(&mut self.reported, end) < end).then_some(end)
    }

    pub(crate) fn request(&mut self, read: Read) {
        let closed = read.from < self.offsets.start;
        match self.reading.iter_mut().find(|page| page.ahead && page.read == read) {
            Some(page) => page.ahead = false,
            None => self.reading.push(Page::new(read, closed, false)),
        }
    }

    /// Starts on a page before its request, unless its batches are in the tail.
    pub(crate) fn read_ahead(&mut self, read: Read) {
        if (self.offsets.start..self.tail_start()).contains(&read.from) {
            self.reading.push(Page::new(read, false, true));
        }
    }

    pub(crate) fn forget_ahead(&mut self) {
        self.reading.retain(|page| !page.ahead);
    }

    /// Whether an engine read is in flight.
    pub(crate) fn is_reading(&self) -> bool {
        self.reading.iter().any(|page| page.attempt.id.is_some())
    }

    pub(crate) fn page_read(&mut self, id: ReadId, batches: &[record::Batch]) {
        for page in &mut self.reading {
            if page.attempt.succeeded(id) {
                page.closed = batches.is_empty();
                page.extend(batches.iter().map(|batch| to_replica(batch, self.first_term)), PAGE_BYTES);
            }
        }
    }

    pub(crate) fn reads_from(&self, id: ReadId) -> Option<Offset> {
        self.reading.iter().find(|page| page.attempt.id == Some(id)).map(Page::end)
    }

    /// Returns whether a page cannot be read even after retries.
    pub(crate) fn read_failed(&mut self, id: ReadId) -> bool {
        self.reading.iter_mut().any(|page| page.attempt.failed(id))
    }

    /// Continues the reads, and returns a finished page.
    pub(crate) fn poll_page(&mut self, logs: &mut Logs) -> Option<DiskEvent> {
        let tail_start = self.tail_start();
        for (index, page) in self.reading.iter_mut().enumerate().filter(|(_, page)| page.attempt.id.is_none())
        {
            let from = page.end();
            // The engine stops at the end of a segment, so one page may take several reads.
            if !page.closed && from < tail_start && page.bytes < PAGE_BYTES / 2 {
                page.attempt.id =
                    Some(logs.read_for_replica(self.at, from..tail_start, PAGE_BYTES - page.bytes));
                continue;
            } else if page.ahead {
                continue;
            }
            let first = self.tail.partition_point(|batch| batch.offsets.end <= from);
            page.extend(self.tail.range(first..).cloned(), LAST_PAGE_BYTES);
            let Page { read, batches, .. } = self.reading.remove(index);
            self.reading.shrink_to_fit();
            return Some(DiskEvent::Page { read, batches });
        }
        None
    }

    fn tail_start(&self) -> Offset {
        self.tail.front().map_or(self.offsets.end, |first| first.offsets.start)
    }
}
