//! Fetches for Kafka clients: committed records from the ring or the log, and long polls. Scope: part of [`Shard`].
//! Invariants: a long poll ends when a record is committed at or after its offset, when it is cancelled, or when the shard
//! closes. The shard keeps no deadline for it. A cancelled read continues, and the next fetch from its offset takes it
//! over, so a hanging store has one read per offset however often clients retry.

use std::ops::Range;
use std::time::Duration;

use felix_logstore::record::{Batch, BatchKind};
use felix_wire::id::Offset;

use super::{Reading, Step, What};
use crate::id::Requester;
use crate::logs::cursor::{Cursor, Page, PageLoss};
use crate::shard::durable::page_of;
use crate::shard::request::{Chunk, Fetch, Fetched, Reply, RequestRefused, StreamRequest};
use crate::shard::{Shard, ShardCx};

/// How long after a fetch the ring keeps new records, so that a consumer at the tail does not read the disk.
const RING_KEPT_FOR: Duration = Duration::from_secs(35);

/// A fetch that reads the log.
#[derive(Debug)]
pub(super) struct FetchRead {
    cursor: Cursor,
    bytes_max: usize,
    /// The reply, still without records.
    reply: Fetched,
    /// Its requester has had a reply already.
    pub(super) cancelled: bool,
}

impl FetchRead {
    fn step(&self) -> Step {
        Step::Read { offsets: self.cursor.next_read(), bytes_max: self.bytes_max }
    }

    pub(super) fn take(&mut self, read: Result<&[Batch], PageLoss>) -> Step {
        let Range { start: requested, end: until } = self.cursor.next_read();
        Step::Done(match self.cursor.take(read) {
            Page::Batches(batches) => {
                let next = self.cursor.position().min(until);
                let mut chunks = Vec::with_capacity(batches.len());
                for batch in batches {
                    match batch.head().kind {
                        BatchKind::Data => chunks.push(Chunk::Stored(batch.clone())),
                        _ => chunks.extend(
                            page_of(std::slice::from_ref(batch), requested).slots.pop().map(Chunk::Run),
                        ),
                    }
                }
                Reply::Fetched(Box::new(Fetched { chunks, next, ..self.reply.clone() }))
            }
            Page::Retry => return self.step(),
            Page::Removed { start } => Reply::Cursor { too_old: true, requested, available: start },
            Page::Damaged { from, next } => Reply::Refused(RequestRefused::Damaged { from, next }),
            Page::Failed(loss) => Reply::Refused(loss.into()),
        })
    }
}

impl Shard {
    pub(super) fn fetch(&mut self, requester: Requester, fetch: Fetch, cx: &mut ShardCx<'_>) {
        self.fetched_until = cx.now + RING_KEPT_FOR;
        let (held, end) = (self.held_records(cx), self.ring.end());
        if fetch.from < held.start || fetch.from > end {
            let too_old = fetch.from < held.start;
            let available = if too_old { held.start } else { end };
            return self.instance.reply(
                requester,
                Reply::Cursor { too_old, requested: fetch.from, available },
                cx.out,
            );
        }
        if let Some(requests) = self.requests.as_mut().filter(|_| fetch.wait && fetch.from >= held.end) {
            requests.polls.insert(requester, fetch);
            return;
        }
        let (from, bytes_max) = (self.after_gap(fetch.from).unwrap_or(fetch.from), fetch.bytes_max);
        let local_start = self.locally_readable(cx).start;
        let mut fetched = Fetched { held, local_start, chunks: Vec::new(), next: fetch.from };
        if bytes_max > 0 && fetch.from < fetched.held.end {
            if from < self.ring.start() {
                let cursor = Cursor::new(from..end);
                let read = FetchRead { cursor, bytes_max, reply: fetched, cancelled: false };
                return self.read_for_fetch(requester, fetch, read, cx);
            }
            let page = self.ring.page(from, bytes_max);
            (fetched.chunks, fetched.next) = (page.slots.into_iter().map(Chunk::Run).collect(), page.next);
        }
        self.instance.reply(requester, Reply::Fetched(Box::new(fetched)), cx.out);
    }

    fn read_for_fetch(&mut self, requester: Requester, fetch: Fetch, read: FetchRead, cx: &mut ShardCx<'_>) {
        let request = Box::new(StreamRequest::Fetch(fetch));
        for (_, reading) in self.requests.iter_mut().flat_map(|requests| &mut requests.reads) {
            if let What::Fetch(earlier) = &mut reading.what
                && earlier.cancelled
                && earlier.cursor.position() == read.cursor.position()
            {
                (earlier.cancelled, earlier.reply) = (false, read.reply);
                (reading.requester, reading.request) = (requester, request);
                return;
            }
        }
        let step = read.step();
        self.begin_read(Reading { requester, request, what: What::Fetch(read) }, step, cx);
    }

    /// Replies to a long poll or a read at once.
    pub(crate) fn cancel_fetch(&mut self, requester: Requester, cx: &mut ShardCx<'_>) {
        let Some(requests) = self.requests.as_mut() else { return };
        if let Some(fetch) = requests.polls.remove(&requester) {
            return self.fetch(requester, Fetch { wait: false, ..fetch }, cx);
        }
        for (_, reading) in requests.reads.iter_mut().filter(|(_, reading)| reading.requester == requester) {
            if let What::Fetch(read) = &mut reading.what
                && !std::mem::replace(&mut read.cancelled, true)
            {
                self.instance.reply(requester, Reply::Fetched(Box::new(read.reply.clone())), cx.out);
            }
        }
    }

    /// Ends the long polls that have something to read.
    pub(in crate::shard) fn wake_fetches(&mut self, cx: &mut ShardCx<'_>) {
        let Some(requests) = self.requests.as_ref().filter(|requests| !requests.polls.is_empty()) else {
            return;
        };
        let end = self.records_end();
        let ready: Vec<Requester> = requests
            .polls
            .iter()
            .filter(|(_, fetch)| fetch.from < end)
            .map(|(requester, _)| *requester)
            .collect();
        ready.into_iter().for_each(|requester| self.cancel_fetch(requester, cx));
    }

    fn held_records(&self, cx: &ShardCx<'_>) -> Range<Offset> {
        let start = self.readable(cx).start;
        start..self.records_end().max(start)
    }
}
