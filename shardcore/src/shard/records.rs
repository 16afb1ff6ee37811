//! Requests about the records of a durable shard: atomic commits, conditional publishes, the state that commits have put,
//! pages of the log, offsets by time. Sans-io. Scope: one per shard that was asked, beside its records. Owns: writes that
//! wait for room, answers that wait for what they tell of, reads under way, the state.
//! Invariants: a condition is decided against everything claimed before, and what it says is answered when that is settled;
//! a read is of what is settled; writes that wait keep their order; what waits is bounded in number and bytes.
//! Not here: publishes of lanes (`super`), what a commit does to keys (`projection::commit`), who asks (`turn::asking`).

mod page;
mod state;
mod time;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_logstore::engine::Snapshot;
use felix_logstore::record::Batch;
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::client::Records;
use felix_wire::id::Offset;
use slab::Slab;

use super::claimer::Claimer;
use super::log::NoClaim;
use super::logged::{Logged, Write};
use super::mail::{Ending, FromShard, NotWritten, PageLoss, ShardOutput};
use super::numbers::{Content, Numbering, Sent};
use super::request::{Reply, Request, RequestRefused, StreamRequest};
use super::{Outputs, Shard, ShardCx};
use crate::id::Requester;
use crate::projection::commit::StateCore;
use crate::projection::commit::record::event_of;
use crate::projection::producer::Numbered;
use crate::store::{PageFor, PageReader};
use page::PageRead;
use state::{Looked, ShardState, StateRead};
use time::TimeRead;

/// Writes and answers that wait, and their bytes.
const WAITING_MAX: usize = 4_096;
const WAITING_BYTES_MAX: usize = 32 << 20;
/// Reads under way; more are refused.
const READS_MAX: usize = 1_024;

/// A request that waits.
#[derive(Debug)]
struct Waiting {
    requester: Requester,
    request: Box<StreamRequest>,
    since: Tick,
}

/// A read under way, and for whom.
#[derive(Debug)]
struct Reading {
    requester: Requester,
    request: Box<StreamRequest>,
    what: What,
}

#[derive(Debug)]
enum What {
    Page(PageRead),
    Time(TimeRead),
    State(StateRead),
}

/// What comes of a page that was read.
#[derive(Debug)]
enum Step {
    /// A page of so many bytes is needed: from here, of what is below.
    Read {
        from: Offset,
        until: Offset,
        bytes_max: usize,
    },
    Done(Reply),
}

/// See the module.
#[derive(Debug)]
pub(super) struct Requests {
    /// Another one for each life of the shard, so that pages of an earlier one are not taken.
    life: u64,
    parked: VecDeque<Waiting>,
    /// Conditions that did not hold, and the end they met, which is not settled yet.
    mismatched: VecDeque<(Offset, Waiting)>,
    waiting_bytes: usize,
    reads: Slab<Reading>,
    state: ShardState,
}

impl Requests {
    fn new(life: u64) -> Requests {
        Requests {
            life,
            parked: VecDeque::new(),
            mismatched: VecDeque::new(),
            waiting_bytes: 0,
            reads: Slab::new(),
            state: ShardState::default(),
        }
    }

    /// A commit is settled.
    pub(super) fn committed(&mut self, record: &Bytes, at: Offset) {
        self.state.committed(record, at);
    }

    /// Nothing below `start` is held any more.
    pub(super) fn log_starts(&mut self, start: Offset) {
        self.state.log_starts(start);
    }

    fn has_room_for(&self, request: &StreamRequest) -> bool {
        self.parked.len() + self.mismatched.len() < WAITING_MAX
            && self.waiting_bytes + request.held_bytes() <= WAITING_BYTES_MAX
    }

    fn pop_parked(&mut self, may: impl FnOnce(&mut Waiting) -> bool) -> Option<Waiting> {
        let waiting = self.parked.pop_front_if(may)?;
        self.waiting_bytes -= waiting.request.held_bytes();
        Some(waiting)
    }

    fn pop_mismatched(
        &mut self,
        may: impl FnOnce(&mut (Offset, Waiting)) -> bool,
    ) -> Option<(Offset, Waiting)> {
        let mismatched = self.mismatched.pop_front_if(may)?;
        self.waiting_bytes -= mismatched.1.request.held_bytes();
        Some(mismatched)
    }

    fn take_waiting(&mut self) -> impl Iterator<Item = (Requester, Box<StreamRequest>)> + use<> {
        self.waiting_bytes = 0;
        let parked = std::mem::take(&mut self.parked);
        let mismatched = std::mem::take(&mut self.mismatched).into_iter().map(|(_, waiting)| waiting);
        parked.into_iter().chain(mismatched).map(|waiting| (waiting.requester, waiting.request))
    }
}

impl Shard {
    /// A request. `life`: a number that was not given before. Afterwards `flush` must run.
    pub fn request(
        &mut self,
        requester: Requester,
        request: Box<StreamRequest>,
        life: u64,
        cx: &mut ShardCx<'_>,
    ) {
        if *request == StreamRequest::Ends {
            let (start, end) = (self.start(cx.store.as_deref()), self.records_end());
            return self.answer(requester, Reply::Ends { start, end }, cx.out);
        }
        if self.logged.is_none() || cx.store.is_none() {
            let why = Arc::from("this request needs a durable stream");
            return self.answer(requester, Reply::Refused(RequestRefused::Invalid(why)), cx.out);
        }
        let requests = self.requests.get_or_insert_with(|| Box::new(Requests::new(life)));
        match &*request {
            StreamRequest::Commit { .. } | StreamRequest::PublishIf { .. } => {
                let waiting = Waiting { requester, request, since: cx.now };
                let waits =
                    if requests.parked.is_empty() { self.try_write(waiting, cx) } else { Some(waiting) };
                if let Some(waiting) = waits {
                    self.wait_for_room(waiting, cx);
                }
            }
            StreamRequest::State { .. } => self.read_state(requester, request, cx),
            StreamRequest::Read { .. } => self.read_records(requester, request, cx),
            StreamRequest::TimeOf { .. } => self.find_time(requester, request, cx),
            StreamRequest::Ends => {}
        }
    }

    fn wait_for_room(&mut self, waiting: Waiting, cx: &mut ShardCx<'_>) {
        let Some(requests) = &mut self.requests else { return };
        if !requests.has_room_for(&waiting.request) {
            return self.answer(waiting.requester, Reply::Refused(RequestRefused::Overloaded), cx.out);
        }
        requests.waiting_bytes += waiting.request.held_bytes();
        requests.parked.push_back(waiting);
    }

    /// Claims a write, or answers it. Gives it back when it has to wait for room, or for what the log says of producers.
    fn try_write(&mut self, waiting: Waiting, cx: &mut ShardCx<'_>) -> Option<Waiting> {
        let (requester, claimer) = (waiting.requester, Claimer::Ask(waiting.requester.token));
        let (expected, producer, write) = match &*waiting.request {
            StreamRequest::Commit { record, expected, number } => {
                let event = event_of(record).unwrap_or_default();
                let (records, commit) = (Records::from_payloads([event]), Some(record.clone()));
                (*expected, *number, Write { records, commit, producer: *number })
            }
            StreamRequest::PublishIf { records, expected } => {
                (Some(*expected), None, Write { records: records.clone(), commit: None, producer: None })
            }
            _ => return None,
        };
        let mut numbered: Option<Numbered> = None;
        if producer.is_some() {
            let content = match &write.commit {
                Some(record) => Content::Commit(record),
                None => Content::Records(&write.records),
            };
            let held = (self.start(cx.store.as_deref()), self.ring.end());
            match self.numbers.check((requester.core, cx.now), Sent { claimer, producer, content }, held) {
                Numbering::Append(sent) => numbered = Some(sent),
                waits @ (Numbering::Read | Numbering::Wait) => {
                    self.wait_for_producers(&waits, cx);
                    return Some(waiting);
                }
                Numbering::WithFirst => return None,
                Numbering::Settled(base) => {
                    self.send(requester.core, claimer.written(base, true), cx.out);
                    return None;
                }
                Numbering::Refused(why) => {
                    self.send(requester.core, claimer.refused(why), cx.out);
                    return None;
                }
            }
        }
        let waiting = match expected {
            Some(expected) => self.decide(expected, waiting, cx)?,
            None => waiting,
        };
        self.claim_asked(waiting, write, numbered, cx)
    }

    /// Gives the write back when the next offset is the one it expects; else answers it, when that is settled.
    fn decide(&mut self, expected: Offset, waiting: Waiting, cx: &mut ShardCx<'_>) -> Option<Waiting> {
        let (logged, store) = self.logged.as_ref().zip(cx.store.as_deref())?;
        if logged.is_stopped() {
            let why = Reply::Refused(RequestRefused::NotWritten(NotWritten::Stopped));
            self.answer(waiting.requester, why, cx.out);
            return None;
        }
        let tail = logged.next(store);
        if expected == tail {
            return Some(waiting);
        }
        let settled = self.ring.end() >= tail;
        let requests =
            self.requests.as_mut().filter(|requests| !settled && requests.has_room_for(&waiting.request));
        match requests {
            Some(requests) => {
                requests.waiting_bytes += waiting.request.held_bytes();
                requests.mismatched.push_back((tail, waiting));
            }
            None if settled => self.answer(waiting.requester, Reply::OffsetMismatch { tail }, cx.out),
            None => self.answer(waiting.requester, Reply::Refused(RequestRefused::Overloaded), cx.out),
        }
        None
    }

    fn claim_asked(
        &mut self,
        waiting: Waiting,
        write: Write,
        numbered: Option<Numbered>,
        cx: &mut ShardCx<'_>,
    ) -> Option<Waiting> {
        let (logged, store) = self.logged.as_mut().zip(cx.store.as_deref_mut())?;
        let requester = waiting.requester;
        let claimer = Claimer::Ask(requester.token);
        let when = (self.generation, cx.unix_ms, cx.now);
        match logged.write(store, (requester.core, claimer), write, when) {
            Ok(base) => {
                if matches!(*waiting.request, StreamRequest::Commit { .. }) {
                    self.track_state(cx);
                }
                if let Some(numbered) = numbered {
                    self.numbers.claimed(&numbered, base);
                }
            }
            Err((NoClaim::Full, _)) => return Some(waiting),
            Err((NoClaim::Gone, _)) => self.give_back(requester, waiting.request, cx.out),
            Err((NoClaim::Refused(why), _)) => self.send(requester.core, claimer.refused(why), cx.out),
        }
        None
    }

    /// Keeps the state loaded while commits arrive, so that its snapshot stays recent even if nobody reads it.
    fn track_state(&mut self, cx: &mut ShardCx<'_>) {
        let held = (self.start(cx.store.as_deref()), self.ring.end());
        if self.requests.as_mut().is_some_and(|requests| requests.state.track(held, cx.now)) {
            self.request_snapshot(Kind::State, cx);
        }
    }

    /// Continues loading the state after its snapshot, or from the start of the log.
    pub(super) fn restore_state(&mut self, snapshot: Option<&Snapshot>, cx: &mut ShardCx<'_>) {
        let held = (self.start(cx.store.as_deref()), self.ring.end());
        if let Some(range) =
            self.requests.as_mut().and_then(|requests| requests.state.restore(snapshot, held))
        {
            self.read_page(PageReader::State, range, state::PAGE_BYTES, cx);
        }
    }

    /// The state, if a snapshot of it can be taken.
    pub(super) fn savable_state(&self) -> Option<&StateCore> {
        self.requests.as_ref()?.state.savable()
    }

    /// Whether the state takes memory although no client has read it recently.
    pub fn has_unread_state(&self, now: Tick) -> bool {
        self.requests
            .as_ref()
            .is_some_and(|requests| requests.state.memory_bytes() > 0 && !requests.state.is_read(now))
    }

    /// Bytes of memory of the state that commits have put.
    pub fn state_memory_bytes(&self) -> usize {
        self.requests.as_ref().map_or(0, |requests| requests.state.memory_bytes())
    }

    /// There is no memory for that state: reads of it are refused for a while.
    pub fn give_up_state(&mut self, now: Tick) {
        if let Some(requests) = &mut self.requests {
            requests.state.give_up(now);
        }
    }

    /// Writes that wait for room are tried, in their order.
    pub(super) fn retry_parked(&mut self, cx: &mut ShardCx<'_>) {
        let is_full = |shard: &Shard| shard.logged.as_ref().is_none_or(|logged| logged.full);
        while !is_full(self)
            && let Some(waiting) = self.requests.as_mut().and_then(|requests| requests.pop_parked(|_| true))
        {
            if let Some(waiting) = self.try_write(waiting, cx)
                && let Some(requests) = &mut self.requests
            {
                requests.waiting_bytes += waiting.request.held_bytes();
                requests.parked.push_front(waiting);
                return;
            }
        }
    }

    /// Conditions that did not hold are answered as far as what they met is settled.
    pub(super) fn tell_mismatched(&mut self, cx: &mut ShardCx<'_>) {
        let end = self.ring.end();
        while let Some((tail, waiting)) =
            self.requests.as_mut().and_then(|requests| requests.pop_mismatched(|(tail, _)| *tail <= end))
        {
            self.answer(waiting.requester, Reply::OffsetMismatch { tail }, cx.out);
        }
    }

    /// What has waited for room, or for what it met to be settled, for at least `wait` is refused: nothing of it was written.
    pub fn expire_asked(&mut self, now: Tick, wait: Duration, out: &mut Outputs) {
        let Some(requests) = &mut self.requests else { return };
        requests.state.rest(now);
        let late = |waiting: &Waiting| waiting.since + wait <= now;
        let mut expired = Vec::new();
        while let Some(waiting) = requests.pop_parked(|waiting| late(waiting)) {
            expired.push(waiting.requester);
        }
        while let Some((_, waiting)) = requests.pop_mismatched(|(_, waiting)| late(waiting)) {
            expired.push(waiting.requester);
        }
        for requester in expired {
            self.answer(requester, Reply::Refused(RequestRefused::Overloaded), out);
        }
    }

    /// Nothing is written any more: what waits to be is refused.
    pub(super) fn refuse_waiting(&mut self, why: NotWritten, out: &mut Outputs) {
        let Some(requests) = &mut self.requests else { return };
        for (requester, _) in requests.take_waiting() {
            self.answer(requester, Reply::Refused(RequestRefused::NotWritten(why)), out);
        }
    }

    /// The shard ends: what is not claimed is asked again elsewhere, or is of no use any more.
    pub(super) fn end_asked(&mut self, why: Ending, out: &mut Outputs) {
        let Some(mut requests) = self.requests.take() else { return };
        let reads =
            std::mem::take(&mut requests.reads).into_iter().map(|(_, read)| (read.requester, read.request));
        for (requester, request) in requests.take_waiting().chain(reads) {
            match why {
                Ending::Moved => self.give_back(requester, request, out),
                Ending::Deleted => {
                    let reply = Reply::Refused(RequestRefused::NotWritten(NotWritten::Deleted));
                    self.answer(requester, reply, out);
                }
            }
        }
    }

    /// Begins a read, or refuses it when there are too many.
    fn begin_read(&mut self, reading: Reading, step: Step, cx: &mut ShardCx<'_>) {
        let Some(requests) = self.requests.as_mut().filter(|requests| requests.reads.len() < READS_MAX)
        else {
            return self.answer(reading.requester, Reply::Refused(RequestRefused::Overloaded), cx.out);
        };
        let slot = requests.reads.insert(reading);
        self.go_on(slot, step, cx);
    }

    fn go_on(&mut self, slot: usize, step: Step, cx: &mut ShardCx<'_>) {
        match step {
            Step::Read { from, until, bytes_max } => {
                self.read_page(PageReader::Asked { slot }, (from, until), bytes_max, cx);
            }
            Step::Done(reply) => {
                let reading = self.requests.as_mut().and_then(|requests| requests.reads.try_remove(slot));
                if let Some(reading) = reading {
                    self.answer(reading.requester, reply, cx.out);
                }
            }
        }
    }

    fn read_page(
        &mut self,
        reader: PageReader,
        (from, until): (Offset, Offset),
        bytes_max: usize,
        cx: &mut ShardCx<'_>,
    ) {
        let life = self.requests.as_ref().map_or(0, |requests| requests.life);
        if let Some((logged, store)) = self.logged.as_ref().zip(cx.store.as_deref_mut()) {
            store.read(logged.at(), PageFor { shard: self.id, reader, from, life }, until, bytes_max);
        }
    }

    /// A page that a request needs was read, or cannot be. Afterwards `flush` must run.
    pub fn asked_page(&mut self, page: PageFor, read: Result<&[Batch], PageLoss>, cx: &mut ShardCx<'_>) {
        let end = self.ring.end();
        let Some(requests) = self.requests.as_mut().filter(|requests| requests.life == page.life) else {
            return;
        };
        let slot = match page.reader {
            PageReader::Asked { slot } => slot,
            _ => {
                self.snapshots.state.replayed(read.as_deref().unwrap_or_default());
                if let Some((from, until)) = requests.state.take_page(page.from, read, end, cx.now) {
                    self.read_page(PageReader::State, (from, until), state::PAGE_BYTES, cx);
                }
                return;
            }
        };
        let Some(reading) = requests.reads.get_mut(slot) else { return };
        let step = match &mut reading.what {
            What::Page(page) => page.take(read),
            What::Time(time) => match time.use_index(self.logged.as_ref().map(Logged::at), cx) {
                true => time.step(),
                false => time.take(read, end),
            },
            What::State(key) => key.take(read, &mut requests.state),
        };
        self.go_on(slot, step, cx);
    }

    fn read_state(&mut self, requester: Requester, request: Box<StreamRequest>, cx: &mut ShardCx<'_>) {
        let held = (self.start(cx.store.as_deref()), self.ring.end());
        let (Some(requests), StreamRequest::State { key }) = (&mut self.requests, &*request) else { return };
        match requests.state.get(key, held, cx.now) {
            Looked::Done(reply) => self.answer(requester, reply, cx.out),
            // It is asked again in a moment.
            Looked::Wait => self.give_back(requester, request, cx.out),
            Looked::Begin => {
                self.request_snapshot(Kind::State, cx);
                self.give_back(requester, request, cx.out);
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
        let (start, held_end) = (self.start(cx.store.as_deref()), self.ring.end());
        if *from < start || *from > held_end {
            let too_old = *from < start;
            let available = if too_old { start } else { held_end };
            let reply = Reply::Cursor { too_old, requested: *from, available };
            return self.answer(requester, reply, cx.out);
        }
        let from = self.logged.as_ref().and_then(|logged| logged.behind_gap(*from)).unwrap_or(*from);
        let until = end.map_or(held_end, |end| end.min(held_end));
        let page = PageRead::new((from, until), *records_max, *bytes_max, *record_bytes_max);
        match page.step() {
            Step::Done(reply) => self.answer(requester, reply, cx.out),
            step => self.begin_read(Reading { requester, request, what: What::Page(page) }, step, cx),
        }
    }

    fn find_time(&mut self, requester: Requester, request: Box<StreamRequest>, cx: &mut ShardCx<'_>) {
        let StreamRequest::TimeOf { at_ms } = &*request else { return };
        let log =
            self.logged.as_ref().zip(cx.store.as_deref()).and_then(|(logged, store)| store.log(logged.at()));
        let Some(log) = log else { return };
        let mut time = TimeRead::new(*at_ms, log, self.ring.end());
        time.use_index(self.log(), cx);
        match time.step() {
            Step::Done(reply) => self.answer(requester, reply, cx.out),
            step => self.begin_read(Reading { requester, request, what: What::Time(time) }, step, cx),
        }
    }

    fn give_back(&self, requester: Requester, request: Box<StreamRequest>, out: &mut Outputs) {
        self.send(
            requester.core,
            ShardOutput::AskBack { token: requester.token, ask: Request::Stream(request) },
            out,
        );
    }

    fn answer(&self, requester: Requester, reply: Reply, out: &mut Outputs) {
        let what = ShardOutput::Answered { token: requester.token, reply };
        out.push((requester.core, FromShard { shard: self.id, generation: self.generation, what }));
    }
}
