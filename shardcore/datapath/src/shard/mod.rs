//! One shard: claims offsets in arrival order, appends, settles, feeds the cores that read it. Sans-io.
//! Scope: one per shard and generation, on the core that owns it. Owns: its ring and one link per reading core.
//! Invariants: a publish gets one reply, from an `Appended` (which a durable shard creates only for settled records);
//! records not yet sent to a linked core are never evicted, unless a log holds them; a publish queue's publishes are appended as
//! an unbroken run from the start of an epoch, which preserves their order.
//! Not here: routing requests between cores (`turn`), subscribers (`projection::stream`).

pub mod cache;
mod dedup;
mod durable;
mod gate;
pub mod group;
pub(crate) mod instance;
pub(crate) mod keyed;
pub(crate) mod log;
pub mod mail;
pub mod membership;
mod older_ids;
mod producers;
mod records;
pub mod request;
mod saved_ids;
pub(crate) mod snapshots;
mod split;
pub(crate) mod standby;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::ops::Range;

use felix_control::Traffic;
use felix_logstore::log::Log;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::client::Records;
use felix_wire::id::{CoreId, Generation, Offset};
use smallvec::SmallVec;

use crate::count::load::append_work;
use crate::growth::Gate;
use crate::id::{Requester, ShardId, SubToken};
use crate::logs::history::History;
use crate::logs::{LogAt, Logs, NotWritten, NumberRefusal, PageReader};
use crate::projection::commit::spans::PlainSpans;
use crate::projection::producer::Digest;
use crate::projection::stream::ring::{Page, Ring, RingLimits, SLOT_OVERHEAD_BYTES};
use durable::{Claimed, Gap, Write};
use group::RecordsAt;
use instance::Instance;
use log::{Committed, Failure, NoClaim, ShardLog, Writer};
use mail::{
    Bounce, Ending, FromShard, Ids, Job, QueuePosition, Reader, Served, ShardInput, ShardOutput, Start,
};
use older_ids::OlderIds;
use producers::{Content, Decision, Producers, Sent};
use records::Requests;
use request::Request;
use saved_ids::IdKeeper;
use snapshots::Snapshots;
use split::Splitting;

/// One reading core's position in the shard.
#[derive(Debug)]
struct Link {
    core: CoreId,
    /// First offset not sent yet; everything from here on is pinned.
    next: Offset,
    /// The byte limit of its pending pull; 0 if there is none.
    wanted_bytes: usize,
    /// Subscriptions below `next` that must not lose anything, each with the first offset it was not sent.
    holds: SmallVec<[(SubToken, Offset); 2]>,
}

impl Link {
    fn pin(&self) -> Offset {
        self.holds.iter().map(|(_, offset)| *offset).fold(self.next, Offset::min)
    }
}

/// The state of one publishing core.
#[derive(Debug)]
struct Sender {
    core: CoreId,
    /// The position expected next; `None` after a bounce, until a new run begins.
    next: Option<QueuePosition>,
    /// Waits for `Room`; the bytes its first bounced publish needs.
    starved_bytes: Option<usize>,
}

/// The result of checking a publish's sequence number.
enum Checked {
    Append,
    /// The producer state is not loaded yet.
    Wait,
    Replied,
}

/// Outputs of a turn, each with the core it goes to.
pub type Outputs = Vec<(CoreId, FromShard)>;

/// What a shard sees of its core.
pub struct ShardCx<'a> {
    /// Bytes left in the core's ring budget.
    pub free_bytes: usize,
    /// The logs of the core, if it has any.
    pub logs: Option<&'a mut Logs>,
    /// Milliseconds since 1970.
    /// Steady time for caches, wall time for streams and groups.
    pub unix_ms: u64,
    pub now: Tick,
    pub out: &'a mut Outputs,
}

impl ShardCx<'_> {
    /// The core's logs, for a machine that has a [`ShardLog`].
    #[inline]
    fn logs(&self) -> &Logs {
        self.logs.as_deref().expect("a machine with a log runs on a core with logs")
    }

    #[inline]
    fn logs_mut(&mut self) -> &mut Logs {
        self.logs.as_deref_mut().expect("a machine with a log runs on a core with logs")
    }
}

/// One shard of a stream, in memory or with a log.
#[derive(Debug)]
pub struct Shard {
    instance: Instance,
    ring: Ring,
    links: SmallVec<[Link; 4]>,
    senders: SmallVec<[Sender; 4]>,
    /// The log of a durable stream. The ring then holds the newest settled records while there are readers.
    log: Option<ShardLog>,
    claimed: VecDeque<Claimed>,
    /// A batch whose remaining parts wait for room. Nothing else is appended meanwhile.
    splitting: Option<Box<Splitting>>,
    gap: Option<Gap>,
    producers: Producers,
    snapshots: Snapshots,
    id_keeper: IdKeeper,
    /// State for requests about its records, created by the first such request.
    requests: Option<Box<Requests>>,
    /// What was appended since the host last took this.
    pub appended: Traffic,
    /// The highest offset that a trim has requested since the shard opened.
    trimmed_to: Offset,
    /// Until then the ring keeps committed records for Kafka clients.
    fetched_until: Tick,
    gate: Gate,
    /// The end of the log when the gate last changed.
    gated_at: Offset,
    /// Present if the shard was added to its stream.
    older_ids: Option<Box<OlderIds>>,
    /// It has appended or replayed an atomic commit.
    has_commits: bool,
    plain: PlainSpans,
}

impl Shard {
    /// A shard that begins empty at offset 0.
    pub fn open(id: ShardId, generation: Generation, limits: RingLimits) -> Shard {
        let ring = Ring::new(Offset(0), limits);
        let (links, senders) = (SmallVec::new(), SmallVec::new());
        Shard {
            instance: Instance { id, generation, number: 0 },
            ring,
            links,
            senders,
            log: None,
            claimed: VecDeque::new(),
            splitting: None,
            gap: None,
            producers: Producers::in_memory(),
            snapshots: Snapshots::default(),
            id_keeper: IdKeeper::default(),
            requests: None,
            appended: Traffic::default(),
            trimmed_to: Offset(0),
            fetched_until: Tick::ZERO,
            gate: Gate::default(),
            gated_at: Offset(0),
            older_ids: None,
            has_commits: false,
            plain: PlainSpans::default(),
        }
    }

    /// Where its log is, if it has one.
    pub fn log(&self) -> Option<LogAt> {
        self.log.as_ref().map(ShardLog::at)
    }

    /// Follows its log to another engine.
    pub fn relocate(&mut self, to: &impl Fn(LogAt) -> LogAt) {
        self.log.iter_mut().for_each(|log| log.relocate(to));
    }

    /// When the oldest write that a commit covers was appended.
    pub(crate) fn waiting_since(&self, committed: Committed) -> Option<Tick> {
        self.log.as_ref()?.waiting_since(committed)
    }

    /// Identifies the shard and this opening of it.
    pub(crate) fn instance(&self) -> &Instance {
        &self.instance
    }

    /// Bytes its ring holds.
    pub fn ring_bytes(&self) -> usize {
        self.ring.bytes()
    }

    /// The number of cores that read it.
    #[cfg(any(test, feature = "sim"))]
    pub fn links(&self) -> usize {
        self.links.len()
    }

    /// The next offset.
    pub fn end(&self) -> Offset {
        self.ring.end()
    }

    /// The location and extent of its records, if it has a log.
    pub fn records(&self, logs: &Logs) -> Option<RecordsAt> {
        let log = self.log.as_ref()?;
        let holes = logs.holes(log.at()).into_owned();
        Some(RecordsAt { at: log.at(), start: log.start(logs), end: self.records_end(), holes })
    }

    /// The number of available records at or after `from`. It reads nothing, and is too high inside a compacted segment.
    pub(crate) fn count_from(&self, from: Offset, logs: Option<&Logs>) -> u64 {
        let holes = self.log().zip(logs).map(|(at, logs)| logs.holes(at)).unwrap_or_default();
        let from = from.max(self.start(logs));
        let removed =
            self.log().zip(logs).and_then(|(at, logs)| logs.log(at)).map_or(0, |log| log.removed_from(from));
        holes.count_records(from..self.records_end()).saturating_sub(removed)
    }

    /// One past the last record: offsets at the end that no record will have are not counted.
    pub fn records_end(&self) -> Offset {
        let end = self.ring.end();
        self.gap.as_ref().filter(|gap| gap.offsets.end == end).map_or(end, |gap| gap.records_end)
    }

    /// Evicts the oldest slot to meet the core's budget. Returns the bytes freed, or 0 if the ring is pinned or empty.
    pub fn shrink(&mut self) -> usize {
        let pin = self.pin();
        self.ring.evict_oldest(pin)
    }

    /// Accepts or bounces a batch. An in-memory shard adds exactly one output. A durable shard adds at most one, and
    /// none if the ack waits for the commit.
    pub fn publish(&mut self, from: CoreId, at: QueuePosition, job: Job, cx: &mut ShardCx<'_>) {
        if self.gate.closed {
            return self.give_back(from, job, cx.out);
        } else if !self.is_next(from, at) || self.splitting.is_some() {
            return self.bounce(from, job, cx.out);
        }
        // A bounce undoes this.
        sender_of(&mut self.senders, from).next = Some(at.behind(1));
        if job.split.is_some() {
            return self.publish_in_parts(from, job, cx);
        } else if job.ids != Ids::None {
            return self.publish_with_ids(from, job, cx);
        }
        let sent = Sent { producer: job.producer, content: Content::Records(&job.records) };
        match self.check_sequence(Writer::Publish(from, job.token), sent, job.routed_by, cx) {
            Checked::Append => {}
            Checked::Wait => return self.bounce(from, job, cx.out),
            Checked::Replied => return,
        }
        let joined = u64::from(job.publishes - 1);
        let base = match self.log.is_some() {
            true => self.append_logged(from, job, cx),
            false => self.append(from, job, cx),
        };
        self.appended.requests += base.map_or(0, |_| joined);
    }

    /// Appends the records of the plain publishes at the publish queue positions `run`, if the shard is in memory and has room.
    pub(crate) fn append_now(
        &mut self,
        from: CoreId,
        run: Range<QueuePosition>,
        records: Records,
        routed_by: u32,
        cx: &mut ShardCx<'_>,
    ) -> Served<Offset, Records> {
        if self.log.is_some()
            || self.gate.closed
            || routed_by < self.gate.routed
            || !self.is_next(from, run.start)
        {
            return Served::Later(records);
        }
        match self.append_records(records, cx.free_bytes) {
            Ok(base) => {
                self.ring.stamp(cx.unix_ms);
                sender_of(&mut self.senders, from).next = Some(run.end);
                self.appended.requests += u64::from(run.end.seq.wrapping_sub(run.start.seq) - 1);
                Served::Now(base)
            }
            Err(records) => Served::Later(records),
        }
    }

    /// Whether `at` starts a run or continues the sender's current run.
    fn is_next(&mut self, from: CoreId, at: QueuePosition) -> bool {
        at.seq == 0 || sender_of(&mut self.senders, from).next == Some(at)
    }

    /// Appends to an in-memory shard's ring and returns the first offset. If there is no room, returns the records;
    /// only unpinned slots may have been evicted.
    ///
    /// # Errors
    /// There is no room.
    fn append_records(&mut self, records: Records, free_bytes: usize) -> Result<Offset, Records> {
        assert!(self.log.is_none(), "only a commit makes the records of a durable shard readable");
        let pin = self.pin();
        let needed = records.encoded_len();
        let room = self.fits_core(needed, free_bytes);
        let count = NonZeroU32::new(records.count());
        let (Some(count), true) = (count, room && self.ring.make_room(needed, pin)) else {
            return Err(records);
        };
        self.appended += append_work(&records);
        let claim = self.ring.claim(count);
        Ok(self.ring.append(claim, records, pin).base())
    }

    /// Checks a write's shard count and sequence number, and replies to duplicates.
    fn check_sequence(
        &mut self,
        writer: Writer,
        sent: Sent<'_>,
        routed_by: u32,
        cx: &mut ShardCx<'_>,
    ) -> Checked {
        let is_outdated = routed_by < self.gate.routed;
        if sent.producer.is_none() || is_outdated && planted::is(Defect::RetryRefusedUnchecked) {
            return if is_outdated { self.refuse_outdated(writer, cx) } else { Checked::Append };
        }
        match self.producers.check(cx.now, sent, self.locally_readable(cx)) {
            Decision::Append | Decision::Refused(NotWritten::Number(NumberRefusal::Gap { .. }))
                if is_outdated =>
            {
                return self.refuse_outdated(writer, cx);
            }
            Decision::Append => return Checked::Append,
            waits @ (Decision::Read | Decision::Wait) => {
                self.wait_for_producers(&waits, cx);
                return Checked::Wait;
            }
            Decision::InFlight(offsets) => {
                self.log.as_mut().expect("only a log has writes in flight").ack_after(offsets, writer, cx);
            }
            Decision::Settled(base) => {
                debug_assert!(base < self.ring.end(), "a retry is acknowledged no sooner than its original");
                writer.ack(&self.instance, base, self.log.is_some(), cx.unix_ms, cx.out)
            }
            Decision::Refused(why) => writer.refuse(&self.instance, why, cx.out),
        }
        Checked::Replied
    }

    /// Appends to the ring and returns the first offset, if there was room.
    fn append(&mut self, from: CoreId, job: Job, cx: &mut ShardCx<'_>) -> Option<Offset> {
        let (token, count) = (job.token, job.records.count());
        let digest = job.producer.map(|_| Digest::of_run(&job.records, None));
        match self.append_records(job.records, cx.free_bytes) {
            Ok(base) => {
                self.ring.stamp(cx.unix_ms);
                if let Some((producer, digest)) = job.producer.zip(digest) {
                    self.producers.claimed(producer, base, count, || digest);
                }
                self.instance.send(
                    from,
                    ShardOutput::Published { token, base, logged: false, appended_ms: 0 },
                    cx.out,
                );
                Some(base)
            }
            Err(records) => {
                self.bounce(from, Job { records, ..job }, cx.out);
                None
            }
        }
    }

    /// Appends to the log and returns the first offset, if any was claimed. The ack follows the commit.
    fn append_logged(&mut self, from: CoreId, job: Job, cx: &mut ShardCx<'_>) -> Option<Offset> {
        let writer = Writer::Publish(from, job.token);
        let mut write = Write { records: job.records, commit: None, producer: job.producer };
        let appended = self.append_to_log(writer, &mut write, cx);
        match appended {
            Ok(_) => {}
            Err(NoClaim::Full) => self.bounce(from, Job { records: write.records, ..job }, cx.out),
            Err(NoClaim::Gone) => self.give_back(from, Job { records: write.records, ..job }, cx.out),
            Err(NoClaim::Refused(why)) => writer.refuse(&self.instance, why, cx.out),
        }
        appended.ok()
    }

    /// Retention or a trim moved the start of its log, or of the local part.
    pub(crate) fn log_start_moved(&mut self, logs: Option<&Logs>) {
        let start = self.start(logs);
        self.producers.log_starts(self.local_start(logs));
        if let Some(requests) = &mut self.requests {
            requests.state.log_starts(start);
        }
    }

    /// The first offset that can be read without an object store.
    pub(crate) fn local_start(&self, logs: Option<&Logs>) -> Offset {
        self.log().zip(logs).map_or_else(|| self.start(None), |(at, logs)| logs.local_start(at))
    }

    /// The first offset that can be read.
    pub fn start(&self, logs: Option<&Logs>) -> Offset {
        match self.log.as_ref().zip(logs) {
            Some((log, logs)) => log.start(logs),
            None => self.ring.start().max(self.trimmed_to),
        }
    }

    /// The committed offsets that can be read.
    fn readable(&self, cx: &ShardCx<'_>) -> Range<Offset> {
        self.start(cx.logs.as_deref())..self.ring.end()
    }

    /// The committed offsets that can be read without an object store.
    fn locally_readable(&self, cx: &ShardCx<'_>) -> Range<Offset> {
        self.local_start(cx.logs.as_deref())..self.ring.end()
    }

    /// The state of its log in the engine, if it has a log.
    fn stored_log<'c>(&self, cx: &'c ShardCx<'_>) -> Option<&'c Log> {
        self.log.as_ref()?.stored(cx)
    }

    /// Its history in an object store, if it is tiered.
    fn history<'c>(&self, cx: &'c ShardCx<'_>) -> Option<&'c History> {
        self.log().and_then(|at| cx.logs().history(at))
    }

    /// Bounces a publish. Its sender is notified when there is room.
    fn bounce(&mut self, from: CoreId, job: Job, out: &mut Outputs) {
        let sender = sender_of(&mut self.senders, from);
        sender.next = None;
        sender.starved_bytes.get_or_insert(job.records.encoded_len());
        self.instance.send(from, ShardOutput::Bounced { job, why: Bounce::Full }, out);
    }

    /// Returns a publish that the shard cannot take yet. Its sender retries shortly.
    fn give_back(&mut self, from: CoreId, job: Job, out: &mut Outputs) {
        sender_of(&mut self.senders, from).next = None;
        self.instance.send(from, ShardOutput::Bounced { job, why: Bounce::Moved }, out);
    }

    /// Handles any input. Afterwards `flush` must run.
    pub fn handle(&mut self, from: CoreId, input: ShardInput, cx: &mut ShardCx<'_>) {
        match input {
            ShardInput::Publish { at, job } => self.publish(from, at, job, cx),
            ShardInput::Subscribe { token, start, hold } => self.subscribe(from, token, hold, start, cx),
            ShardInput::Pull { reader: Reader::Live, from: next, bytes_max } => {
                if let Some(link) = self.links.iter_mut().find(|l| l.core == from) {
                    link.next = link.next.max(next);
                    link.wanted_bytes = bytes_max;
                }
            }
            ShardInput::Pull { reader: Reader::CatchUp(token), from: next, bytes_max } => {
                self.catch_up(from, token, next, bytes_max, cx);
            }
            ShardInput::Release { token } => {
                if let Some(link) = self.links.iter_mut().find(|l| l.core == from) {
                    link.holds.retain(|(t, _)| *t != token);
                }
            }
            ShardInput::Unlink => self.links.retain(|l| l.core != from),
            ShardInput::Request { token, request: Request::Stream(request) } => {
                self.request(Requester { core: from, token }, request, cx);
            }
            ShardInput::InquiryResult(result) => self.handle_ids_reply(&result.inquiry, result.reply, cx),
            // The host sends these to other machines.
            ShardInput::Request { .. } | ShardInput::Cancel { .. } | ShardInput::Watch { .. } => {}
        }
    }

    fn catch_up(
        &mut self,
        to: CoreId,
        token: SubToken,
        from: Offset,
        bytes_max: usize,
        cx: &mut ShardCx<'_>,
    ) {
        let reader = Reader::CatchUp(token);
        if let Some(log) = &self.log {
            if let Some(next) = self.after_gap(from) {
                let page = Page { next, ..Page::default() };
                return self.instance.send(to, ShardOutput::Page { reader, page }, cx.out);
            }
            if from < self.ring.start() {
                return log.read(
                    PageReader::Subscription { to, token },
                    from..self.ring.end(),
                    bytes_max,
                    cx,
                );
            }
        }
        let page = self.ring.page(from, bytes_max);
        let holds = self.links.iter_mut().filter(|l| l.core == to).flat_map(|l| &mut l.holds);
        for (_, held) in holds.filter(|(t, _)| *t == token) {
            *held = page.next;
        }
        self.instance.send(to, ShardOutput::Page { reader, page }, cx.out);
    }

    /// Serves the pulls that have records, and notifies waiting senders of room as far as `free_bytes` of the core's
    /// ring budget allows. Called once per turn.
    pub fn flush(&mut self, free_bytes: usize, out: &mut Outputs) {
        let end = self.ring.end();
        for link in self.links.iter_mut().filter(|l| l.wanted_bytes > 0 && l.next < end) {
            assert!(
                self.log.is_some() || self.ring.start() <= link.next,
                "an unsent record is evicted only if a log has it"
            );
            let page = self.ring.page(link.next, link.wanted_bytes);
            link.next = page.next;
            link.wanted_bytes = 0;
            let what = ShardOutput::Page { reader: Reader::Live, page };
            self.instance.send(link.core, what, out);
        }
        self.wake_starved(free_bytes, out);
    }

    /// Ends every subscription. If the shard is only moving, linked cores first get the records that they were not
    /// sent. Drop the shard afterwards.
    pub fn close(&mut self, why: Ending, cx: &mut ShardCx<'_>) {
        self.stop(Failure::Closed(why), cx);
        self.end_reads(why, cx.out);
        // The shard may reopen under the same route, and would then not know that these senders are waiting.
        for sender in self.senders.drain(..).filter(|sender| sender.starved_bytes.is_some()) {
            self.instance.send(sender.core, ShardOutput::Room, cx.out);
        }
        debug_assert!(self.ring.start() <= self.pin(), "the ring still has what its subscriptions hold");
        for link in std::mem::take(&mut self.links) {
            let rest = match why {
                Ending::Moved if planted::is(Defect::HeldRecordsDropped) => {
                    self.ring.page(link.next, usize::MAX)
                }
                // A durable shard's readers continue from the log.
                Ending::Moved if self.log.is_none() => self.ring.page(link.pin(), usize::MAX),
                Ending::Moved | Ending::Deleted => Page::default(),
            };
            self.instance.send(link.core, ShardOutput::Ended { why, rest }, cx.out);
        }
    }

    /// The most bytes that any sender is waiting for. While this is `Some`, `flush` must run whenever the core's rings
    /// free memory.
    pub(crate) fn starved_bytes(&self) -> Option<usize> {
        self.senders.iter().filter_map(|s| s.starved_bytes).max()
    }

    fn subscribe(&mut self, from: CoreId, token: SubToken, hold: bool, start: Start, cx: &mut ShardCx<'_>) {
        let Range { start: oldest, end } = self.readable(cx);
        let (logged, out) = (self.log.is_some(), &mut *cx.out);
        let begin = match start {
            Start::Latest => end,
            Start::Earliest => oldest,
            Start::At(offset) if offset < oldest || offset > end => {
                let too_old = offset < oldest;
                let available = if too_old { oldest } else { end };
                let what = ShardOutput::SubscribeRefused { token, too_old, requested: offset, available };
                return self.instance.send(from, what, out);
            }
            Start::At(offset) => offset,
        };
        let known = self.links.iter().position(|l| l.core == from);
        let at = known.unwrap_or_else(|| {
            self.links.push(Link { core: from, next: end, wanted_bytes: 0, holds: SmallVec::new() });
            self.links.len() - 1
        });
        if hold && begin < end && !logged {
            self.links[at].holds.push((token, begin));
        }
        let live = self.records_end().max(begin);
        self.instance.send(from, ShardOutput::Subscribed { token, start: begin, end, live, logged }, out);
    }

    fn wake_starved(&mut self, free_bytes: usize, out: &mut Outputs) {
        let pin = self.pin();
        for i in 0..self.senders.len() {
            let Some(bytes) = self.senders[i].starved_bytes else { continue };
            let room = match &self.log {
                Some(log) => !log.is_full() && !self.awaits_older_ids(),
                None => self.fits_core(bytes, free_bytes) && self.ring.make_room(bytes, pin),
            };
            if !room {
                continue;
            }
            self.senders[i].starved_bytes = None;
            let core = self.senders[i].core;
            self.instance.send(core, ShardOutput::Room, out);
        }
    }

    /// Nothing at or above this offset may be evicted.
    fn pin(&self) -> Offset {
        if self.log.is_some() { Offset(u64::MAX) } else { self.first_unsent() }
    }

    /// The lowest offset that a linked core still needs.
    fn first_unsent(&self) -> Offset {
        self.links.iter().map(Link::pin).min().unwrap_or(Offset(u64::MAX))
    }

    /// Whether the core's budget has room for a batch; an empty ring may always take one.
    fn fits_core(&self, bytes: usize, free_bytes: usize) -> bool {
        bytes + SLOT_OVERHEAD_BYTES <= free_bytes || self.ring.bytes() == 0
    }
}

fn sender_of(senders: &mut SmallVec<[Sender; 4]>, core: CoreId) -> &mut Sender {
    let at = senders.iter().position(|s| s.core == core).unwrap_or_else(|| {
        senders.push(Sender { core, next: None, starved_bytes: None });
        senders.len() - 1
    });
    &mut senders[at]
}
