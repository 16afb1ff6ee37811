//! Requests about the records of a durable shard: atomic commits, conditional publishes, state reads, pages of the log,
//! offsets by time, statistics and trims. Sans-io. Scope: one per shard that has had such a request.
//! Owns: reads and trims in flight, and the state.
//! Invariants: a condition is checked against everything appended so far, and its result is sent when that is committed;
//! reads see only committed records.
//! Not here: plain publishes (`super`), waiting writes (`log`), what a commit does to keys (`projection::commit`).

mod event_time;
mod fetch;
mod keep;
mod page;
mod state;
mod stats;
mod time;
mod trim;

use std::ops::Range;
use std::sync::Arc;

use felix_logstore::engine::Snapshot;
use felix_logstore::record::Batch;
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::client::Records;
use felix_wire::id::Offset;
use slab::Slab;

use super::durable::Write;
use super::keyed::Savable;
use super::log::{Failure, NoClaim, ShardLog, Timeouts, Writer};
use super::mail::Ending;
use super::producers::{Content, Sent};
use super::request::{ExclusiveWriter, Fetch, Parked, Reply, Request, RequestRefused, StreamRequest};
use super::{Checked, Outputs, Shard, ShardCx};
use crate::id::Requester;
use crate::logs::history::Filter;
use crate::logs::loader::{PAGE_BYTES, Part};
use crate::logs::{PageFor, PageLoss, PageReader};
use crate::projection::commit::record::{event_of, id_of};
use crate::projection::dedup::{Fingerprint, Sifted};
use crate::projection::hash::Map;
use event_time::EventTimeRead;
use fetch::FetchRead;
use keep::StateKeeper;
use page::PageRead;
use state::{Looked, ShardState, StateRead};
use stats::CountRead;
use time::TimeRead;
use trim::PendingTrim;

/// The most reads in flight; more are refused.
const READS_MAX: usize = 1_024;

/// A read in flight, with its requester.
#[derive(Debug)]
struct Reading {
    requester: Requester,
    request: Box<StreamRequest>,
    what: What,
}

impl Reading {
    fn is_awaited(&self) -> bool {
        !matches!(&self.what, What::Fetch(read) if read.cancelled)
    }
}

#[derive(Debug)]
enum What {
    Page(PageRead),
    Fetch(FetchRead),
    Time(TimeRead),
    EventTime(EventTimeRead),
    Count(CountRead),
    State(StateRead),
}

/// The next step of a read.
#[derive(Debug)]
enum Step {
    /// Read up to `bytes_max` of these offsets.
    Read {
        offsets: Range<Offset>,
        bytes_max: usize,
    },
    /// The first matching batch among offloaded offsets is needed.
    Search(Range<Offset>, Filter),
    Done(Reply),
}

impl Step {
    fn refuse(why: impl Into<RequestRefused>) -> Step {
        Step::Done(Reply::Refused(why.into()))
    }
}

/// A shard's reads, trims and long polls in flight, and its commit state.
#[derive(Debug, Default)]
pub(super) struct Requests {
    reads: Slab<Reading>,
    trims: Vec<PendingTrim>,
    /// Fetches that wait for a record.
    polls: Map<Requester, Fetch>,
    pub state: ShardState,
    keeper: StateKeeper,
    /// It is not stored, so a writer must claim the shard again from each new leader.
    claim: Option<WriterClaim>,
}

/// The one exclusive writer that may append, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WriterClaim {
    writer: std::num::NonZeroU64,
    next: Offset,
}

/// A commit or a conditional publish.
struct Conditional {
    write: Write,
    expected: Option<Offset>,
    routed_by: u32,
    exclusive: Option<ExclusiveWriter>,
    entity_hash: Option<u64>,
}

impl Conditional {
    fn of(request: &StreamRequest) -> Option<Conditional> {
        match *request {
            StreamRequest::Commit { ref record, expected, number, routed_by, entity_hash } => {
                let records = Records::from_payloads([event_of(record).unwrap_or_default()]);
                let write = Write { records, commit: Some(record.clone()), producer: number };
                Some(Conditional { write, expected, routed_by, exclusive: None, entity_hash })
            }
            StreamRequest::PublishIf { ref records, expected, routed_by, writer } => {
                let write = Write { records: records.clone(), commit: None, producer: None };
                Some(Conditional {
                    write,
                    expected: Some(expected),
                    routed_by,
                    exclusive: writer,
                    entity_hash: None,
                })
            }
            _ => None,
        }
    }
}

impl Shard {
    /// Handles a request. Afterwards `flush` must run.
    pub fn request(&mut self, requester: Requester, request: Box<StreamRequest>, cx: &mut ShardCx<'_>) {
        if self.log.is_some() {
            self.requests.get_or_insert_default();
        }
        match &*request {
            StreamRequest::Ends => {
                let (start, end) = (self.readable(cx).start, self.records_end());
                self.instance.reply(requester, Reply::Ends { start, end }, cx.out);
            }
            StreamRequest::Inspect => self.instance.give_back(requester, Request::Stream(request), cx.out),
            StreamRequest::Stats { .. } => self.report_stats(requester, request, cx),
            StreamRequest::Trim { before, state } => self.trim(requester, *before, *state, cx),
            _ if self.log.is_none() => {
                let why = Arc::from("this request needs a durable stream");
                self.instance.refuse(requester, RequestRefused::Invalid(why), cx.out);
            }
            StreamRequest::Commit { .. } | StreamRequest::PublishIf { .. } if self.gate.closed => {
                self.instance.give_back(requester, Request::Stream(request), cx.out);
            }
            StreamRequest::Commit { .. } | StreamRequest::PublishIf { .. } => {
                let write = Parked { requester, request: Request::Stream(request), since: cx.now };
                let queued = self.log.as_ref().is_some_and(ShardLog::has_parked);
                let waits = if queued { Some(write) } else { self.try_write(write, cx) };
                if let Some((write, log)) = waits.zip(self.log.as_mut()) {
                    log.park(requester, write.request, cx);
                }
            }
            StreamRequest::Fetch(fetch) => self.fetch(requester, *fetch, cx),
            StreamRequest::FindIds { .. } => self.find_ids(requester, request, cx),
            StreamRequest::State { .. } => self.read_state(requester, request, cx),
            StreamRequest::Read { .. } => self.read_records(requester, request, cx),
            StreamRequest::TimeOf { .. } => self.find_time(requester, request, cx),
            StreamRequest::EventTimeOf { .. } | StreamRequest::NewestEventTime => {
                self.find_event_time(requester, request, cx)
            }
        }
    }

    /// Appends a write or replies to it. Returns the write if it must wait for room or for the producers to load.
    fn try_write(&mut self, parked: Parked, cx: &mut ShardCx<'_>) -> Option<Parked> {
        let Request::Stream(request) = &parked.request else { return None };
        let Conditional { write, expected, routed_by, exclusive, entity_hash } = Conditional::of(request)?;
        let writer = Writer::Request(parked.requester);
        let id = write.commit.as_deref().and_then(id_of).map(Fingerprint::of);
        let is_duplicate = match id {
            Some(id) => self.reply_to_duplicate(id, entity_hash, write.producer, parked.requester, cx),
            None if exclusive.is_some_and(|exclusive| exclusive.has_ids) => self.load_ids(cx).map(|()| false),
            None => Ok(false),
        };
        match is_duplicate {
            Ok(false) => {}
            Ok(true) => return None,
            Err(NoClaim::Full | NoClaim::Gone) => return Some(parked),
            Err(NoClaim::Refused(why)) => {
                writer.refuse(&self.instance, why, cx.out);
                return None;
            }
        }
        let content = write.commit.as_ref().map_or(Content::Records(&write.records), Content::Commit);
        match self.check_sequence(writer, Sent { producer: write.producer, content }, routed_by, cx) {
            Checked::Append => {}
            Checked::Wait => return Some(parked),
            Checked::Replied => return None,
        }
        let log = self.log.as_mut()?;
        let tail = log.next(cx.logs());
        let held = &mut self.requests.get_or_insert_default().claim;
        let claim = exclusive.map(|exclusive| WriterClaim { writer: exclusive.id, next: tail });
        if write.records.is_empty() {
            *held = claim;
            log.reply_after(tail, parked.requester, Reply::Placed(tail), cx);
            return None;
        }
        let is_fenced = claim.is_some() && claim != *held;
        if (is_fenced || expected.is_some_and(|expected| expected != tail)) && !log.is_stopped() {
            match tail <= self.ring.end() {
                true => self.instance.reply(parked.requester, Reply::OffsetMismatch { tail }, cx.out),
                false => log.mismatch_after(tail, parked, cx.out),
            }
            return None;
        }
        match self.append_to_log(writer, &mut write.clone(), cx) {
            Ok(base) => {
                if write.commit.is_some() {
                    self.has_commits = true;
                    self.plain.appended(base..Offset(base.0 + 1));
                    self.producers.ids.appended(&[id], base, cx.unix_ms);
                    self.track_state(cx);
                }
                exclusive
                    .inspect(|exclusive| self.advance_writer(*exclusive, &write.records, base, cx.unix_ms));
            }
            Err(NoClaim::Full) => return Some(parked),
            Err(NoClaim::Gone) => self.instance.give_back(parked.requester, parked.request, cx.out),
            Err(NoClaim::Refused(why)) => writer.refuse(&self.instance, why, cx.out),
        }
        None
    }

    /// Takes note of the records that an exclusive writer has appended at `base`.
    fn advance_writer(&mut self, writer: ExclusiveWriter, records: &Records, base: Offset, at_ms: u64) {
        let next = Offset(base.0 + u64::from(records.count()));
        self.requests.get_or_insert_default().claim = Some(WriterClaim { writer: writer.id, next });
        if writer.has_ids {
            self.producers.ids.appended(&Sifted::whole(records).ids, base, at_ms);
        }
    }

    /// Keeps the state loaded while commits arrive, so that its snapshot stays recent even if nobody reads it.
    fn track_state(&mut self, cx: &mut ShardCx<'_>) {
        let held = self.readable(cx);
        if self.requests.as_mut().is_some_and(|requests| requests.state.track(held, cx.now)) {
            self.request_snapshot(Kind::State, cx);
        }
    }

    /// Takes a part of the state's snapshot, and continues with the next part or with the log.
    pub(super) fn restore_state(&mut self, page: PageFor, snapshot: Option<&Snapshot>, cx: &mut ShardCx<'_>) {
        if let Some(at) = self.log()
            && let Some(requests) = &mut self.requests
            && requests.state.restore(Part { at, page, snapshot }, cx.logs_mut())
        {
            self.replay_state(cx);
        }
    }

    /// Reads the next page that may have commits, if there is one.
    fn replay_state(&mut self, cx: &mut ShardCx<'_>) {
        let end = self.ring.end();
        // The spans describe the local log only.
        let local = self.log().map_or(end, |at| cx.logs().complete_from(at));
        let unknown = |at| if at < local { at..local.min(end) } else { self.plain.next_unknown(at..end) };
        if let Some(page) = self.requests.as_mut().and_then(|requests| requests.state.next_page(unknown)) {
            self.read_page(PageReader::State, page, PAGE_BYTES, cx);
        }
    }

    /// The state, if a snapshot of it can be taken.
    pub(crate) fn savable_state(&mut self) -> Option<Savable<'_>> {
        let committed_end = self.log.as_ref().filter(|log| !log.is_stopped())?.committed_end();
        let projection = self.requests.as_mut()?.state.savable()?;
        projection.reach(committed_end);
        Some(Savable { projection, committed_end })
    }

    /// Whether the state takes memory although no client has read it recently.
    pub(crate) fn has_unread_state(&self, now: Tick) -> bool {
        self.requests
            .as_ref()
            .is_some_and(|requests| requests.state.memory_bytes() > 0 && !requests.state.is_read(now))
    }

    /// Bytes of memory that the commit state uses.
    pub(crate) fn state_memory_bytes(&self) -> usize {
        self.requests.as_ref().map_or(0, |requests| requests.state.memory_bytes())
    }

    /// Unloads the commit state for lack of memory. Reads of it are refused for a while.
    pub(crate) fn give_up_state(&mut self, now: Tick) {
        if let Some(requests) = &mut self.requests {
            requests.state.give_up(now);
        }
    }

    /// Retries the writes that waited for room, in order.
    pub(crate) fn log_has_room(&mut self, cx: &mut ShardCx<'_>) {
        if let Some(log) = &mut self.log {
            log.set_full(false);
        }
        self.append_parts(cx);
        while let Some(parked) = self.log.as_mut().and_then(ShardLog::unpark) {
            if let Some((parked, log)) = self.try_write(parked, cx).zip(self.log.as_mut()) {
                return log.park_first(parked);
            }
        }
    }

    /// Fails writes that have waited too long, keeps the state that a removal waits for, and unloads unused state.
    pub(crate) fn handle_timeout(&mut self, timeouts: Timeouts, cx: &mut ShardCx<'_>) {
        if let Some(log) = &mut self.log {
            log.handle_timeout(timeouts, cx);
        }
        if self.splitting.as_ref().is_some_and(|splitting| cx.now >= splitting.since + timeouts.commit) {
            self.abandon_parts(Failure::TimedOut, cx);
        }
        self.keep_state(cx);
        if let Some(requests) = &mut self.requests {
            requests.state.rest(cx.now);
        }
    }

    /// Fails the reads and trims in flight, because the shard is closing.
    pub(super) fn end_reads(&mut self, why: Ending, out: &mut Outputs) {
        let Some((requests, log)) = self.requests.take().zip(self.log.as_ref()) else { return };
        for trim in &requests.trims {
            Writer::Request(trim.requester).fail(&self.instance, Failure::Closed(why), out);
        }
        for (requester, fetch) in requests.polls {
            self.instance.give_back(requester, Request::Stream(Box::new(StreamRequest::Fetch(fetch))), out);
        }
        for (_, read) in requests.reads.into_iter().filter(|(_, read)| read.is_awaited()) {
            log.reject(read.requester, Request::Stream(read.request), Failure::Closed(why), out);
        }
    }

    /// Begins a read, or refuses it when there are too many.
    fn begin_read(&mut self, reading: Reading, step: Step, cx: &mut ShardCx<'_>) {
        let Some(requests) = self.requests.as_mut().filter(|requests| requests.reads.len() < READS_MAX)
        else {
            return self.instance.refuse(reading.requester, RequestRefused::Overloaded, cx.out);
        };
        let slot = requests.reads.insert(reading);
        self.take_step(slot, step, cx);
    }

    fn take_step(&mut self, slot: usize, step: Step, cx: &mut ShardCx<'_>) {
        match step {
            Step::Read { offsets, bytes_max } => {
                self.read_page(PageReader::Request { slot }, offsets, bytes_max, cx);
            }
            Step::Search(offsets, filter) => {
                if let Some(at) = self.log() {
                    cx.logs_mut().search(
                        at,
                        self.instance.page(PageReader::Request { slot }, offsets.start),
                        offsets.end,
                        filter,
                    );
                }
            }
            Step::Done(reply) => {
                let reading = self.requests.as_mut().and_then(|requests| requests.reads.try_remove(slot));
                if let Some(reading) = reading.filter(Reading::is_awaited) {
                    self.instance.reply(reading.requester, reply, cx.out);
                }
            }
        }
    }

    pub(super) fn read_page(
        &self,
        reader: PageReader,
        range: Range<Offset>,
        bytes_max: usize,
        cx: &mut ShardCx<'_>,
    ) {
        if let Some(log) = &self.log {
            log.read(reader, range, bytes_max, cx);
        }
    }

    /// Takes the result of a page read for a request. Afterwards `flush` must run.
    pub(crate) fn request_page(
        &mut self,
        page: PageFor,
        read: Result<&[Batch], PageLoss>,
        cx: &mut ShardCx<'_>,
    ) {
        let end = self.ring.end();
        let Some(requests) = self.requests.as_mut() else {
            return;
        };
        let slot = match page.reader {
            PageReader::Request { slot } => slot,
            _ => {
                // A log from an older release is read only once, because the producers' snapshot keeps what this learns.
                self.plain.replayed(page.from, read.as_deref().unwrap_or_default());
                self.snapshots.backlog.replayed(read.as_deref().unwrap_or_default());
                if requests.state.take_page(page.from, read, cx.now) {
                    self.replay_state(cx);
                }
                return;
            }
        };
        let Some(reading) = requests.reads.get_mut(slot) else { return };
        let step = match &mut reading.what {
            What::Page(page) => page.take(read),
            What::Fetch(fetch) => fetch.take(read),
            What::Count(count) => count.take(read, self.log.as_ref().and_then(|log| log.stored(cx))),
            What::Time(time) => match time.use_index(self.log.as_ref().map(ShardLog::at), cx) {
                true => time.step(),
                false => time.take(read, end),
            },
            What::EventTime(search) => search.take(read, cx),
            What::State(key) => key.take(read, &mut requests.state),
        };
        self.take_step(slot, step, cx);
    }

    fn read_state(&mut self, requester: Requester, request: Box<StreamRequest>, cx: &mut ShardCx<'_>) {
        let held = self.readable(cx);
        let (Some(requests), StreamRequest::State { key }) = (&mut self.requests, &*request) else { return };
        match requests.state.get(key, held, cx.now) {
            Looked::Done(reply) => self.instance.reply(requester, reply, cx.out),
            // The sender retries shortly.
            Looked::Wait => self.instance.give_back(requester, Request::Stream(request), cx.out),
            Looked::Begin => {
                self.request_snapshot(Kind::State, cx);
                self.instance.give_back(requester, Request::Stream(request), cx.out);
            }
            Looked::InLog(read) => {
                let step = read.step();
                self.begin_read(Reading { requester, request, what: What::State(read) }, step, cx);
            }
        }
    }

    fn read_records(&mut self, requester: Requester, request: Box<StreamRequest>, cx: &mut ShardCx<'_>) {
        let StreamRequest::Read { from, end, records_max, bytes_max, record_bytes_max } = &*request else {
            return;
        };
        let Range { start, end: held_end } = self.readable(cx);
        if *from < start || *from > held_end {
            let too_old = *from < start;
            let available = if too_old { start } else { held_end };
            let reply = Reply::Cursor { too_old, requested: *from, available };
            return self.instance.reply(requester, reply, cx.out);
        }
        let from = self.after_gap(*from).unwrap_or(*from);
        let until = end.map_or(held_end, |end| end.min(held_end));
        let page = PageRead::new(from..until, *records_max, *bytes_max, *record_bytes_max);
        match page.step() {
            Step::Done(reply) => self.instance.reply(requester, reply, cx.out),
            step => self.begin_read(Reading { requester, request, what: What::Page(page) }, step, cx),
        }
    }

    fn find_time(&mut self, requester: Requester, request: Box<StreamRequest>, cx: &mut ShardCx<'_>) {
        let StreamRequest::TimeOf { at_ms } = &*request else { return };
        let Some(log) = self.stored_log(cx) else { return };
        let mut time = TimeRead::new(*at_ms, log, self.readable(cx));
        time.use_index(self.log(), cx);
        match time.step() {
            Step::Done(reply) => self.instance.reply(requester, reply, cx.out),
            step => self.begin_read(Reading { requester, request, what: What::Time(time) }, step, cx),
        }
    }
}
