//! The publish state machine for one shard, without any I/O. Scope: per publisher and shard.
//! Owns: the accepted items that wait, the frames in flight, and applying responses to them.
//! Invariants: items reach the wire in acceptance order; responses match the oldest flight; an item is resent
//! only if it was certainly not written or its frame has a sequence number, and then before every later item still
//! queued; after a frame is returned for retry, nothing is sent until every flight has ended.
//! Not here: streams, timers, encoding (`driver`), sequence numbers (`producer`), choosing an item's shard (`table`).

mod returns;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use felix_wire::client::{Duplicate, Duplicates};
use felix_wire::compression::Compressed;
use felix_wire::id::{Offset, ProducerId, RequestId, Sequence};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, ProducerEnd, PublishError, Refusal};
use crate::limits::{ATTEMPT_MIN, GATHER_BYTES, GATHER_TIME};
use crate::publish::BatchLimits;
use crate::publish::backlog::{Backlog, InFlight};
use crate::publish::item::{Item, Items};
use crate::publish::producer::{Batch, ProducerState, Sequencer};

/// The refusal reason of a stream that does not track producers.
const NOT_DURABLE: &str = "not_durable";

/// A queue's fixed settings.
#[derive(Debug, Clone)]
pub(crate) struct QueueRules {
    pub(crate) shard: u32,
    /// Frames request an ack.
    pub(crate) acked: bool,
    pub(crate) batch: BatchLimits,
    pub(crate) ack_timeout: Duration,
    /// How long after acceptance a frame that was refused with nothing written is retried.
    pub(crate) retry_for: Duration,
    /// How long after acceptance an idempotent frame is retried, even if it may have been written.
    pub(crate) retry_idempotent_for: Duration,
    /// How long `not_found` is tolerated for a stream that existed before.
    pub(crate) unknown_for: Duration,
    /// Fall back to plain frames if the stream does not track producers.
    pub(crate) may_fall_back: bool,
}

/// The broker's response to one frame.
#[derive(Debug)]
pub(crate) enum Reply {
    Stored {
        offset: Option<Offset>,
    },
    Deduplicated(Duplicates),
    Refused(Refusal),
    /// The frame's sequence number was refused.
    Ended(ProducerEnd),
}

/// A response that violates the protocol: it is not due, or contradicts the producer's sequence.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnexpectedReply {
    #[error("unexpected ack for request {0}")]
    NotOwed(RequestId),
    #[error("inconsistent ack for request {0}")]
    Contradiction(RequestId),
}

/// A frame to encode now.
#[derive(Debug)]
pub(crate) struct NewFrame<'a> {
    pub(crate) request: RequestId,
    pub(crate) producer: Option<(ProducerId, Sequence)>,
    pub(crate) items: &'a [Item],
    /// Keeps the compressed records for a retry.
    pub(crate) compressed: &'a mut Option<Compressed>,
}

impl NewFrame<'_> {
    /// Its number of records, and the length of their run.
    pub(crate) fn size(&self) -> (u32, usize) {
        // The batch limits keep the count within 32 bits.
        self.items
            .iter()
            .fold((0, 0), |(records, bytes), item| (records + item.records() as u32, bytes + item.run_len))
    }
}

/// A number of batches, and the length of their runs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Load {
    pub(crate) batches: usize,
    pub(crate) bytes: usize,
}

impl Load {
    pub(crate) fn exceeds(self, limit: Load) -> bool {
        self.batches > limit.batches || self.bytes > limit.bytes
    }
}

#[derive(Debug)]
struct Flight {
    request: RequestId,
    batch: Batch,
    /// Position in the stream after the frame's last byte; `u64::MAX` until encoded.
    end: u64,
    reply_due: Instant,
    _counted: Option<InFlight>,
}

/// The queued and in-flight publishes of one shard.
#[derive(Debug)]
pub(crate) struct PublishQueue {
    rules: QueueRules,
    /// The most frames in flight on the current stream.
    window: usize,
    waiting: VecDeque<Item>,
    waiting_bytes: usize,
    waiting_records: usize,
    flights: VecDeque<Flight>,
    /// The length of the runs in flight, if they are acked.
    unanswered_bytes: usize,
    /// Frames to retry once every flight has ended.
    returned: Vec<(RequestId, Batch)>,
    producer: ProducerState,
    /// Replaces `producer`, which is no longer usable, once every flight has ended.
    next_producer: Option<ProducerState>,
    /// The queue has permanently fallen back to plain frames.
    fell_back: bool,
    /// The broker rejected the producer, so nothing more is sent.
    ended: Option<ProducerEnd>,
    /// When the broker first reported the stream as unknown.
    unknown_since: Option<Instant>,
    next_request: u64,
    /// Position in the stream after the last encoded byte, and after the last one the transport took.
    encoded: u64,
    written: u64,
    /// The route or the token must be refreshed before anything more is sent.
    relook: bool,
    resume_at: Option<Instant>,
    /// Why plain batches were returned, if the shard had no leader.
    leaderless: Option<Refusal>,
    backoff: Backoff,
    backlog: Option<Arc<Backlog>>,
    /// Set while a small frame is held back for the backlog.
    gathering: Option<watch::Receiver<()>>,
    /// No frame is held back beyond this time.
    gathers_until: Option<Instant>,
    /// The last frame merged several sends.
    has_merged: bool,
    /// Send without lingering.
    hurried: bool,
    /// Unacknowledged frames handed to the current stream since the last confirmation.
    unconfirmed: u64,
    /// Fire-and-forget frames that may not have arrived, since the last `take_lost`.
    lost: u64,
}

impl PublishQueue {
    pub(crate) fn new(rules: QueueRules) -> Self {
        Self {
            rules,
            window: 0,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            waiting_records: 0,
            flights: VecDeque::new(),
            unanswered_bytes: 0,
            returned: Vec::new(),
            producer: ProducerState::Plain,
            next_producer: None,
            fell_back: false,
            ended: None,
            unknown_since: None,
            next_request: 1,
            encoded: 0,
            written: 0,
            relook: false,
            resume_at: None,
            leaderless: None,
            backoff: Backoff::default(),
            backlog: None,
            gathering: None,
            gathers_until: None,
            has_merged: false,
            hurried: false,
            unconfirmed: 0,
            lost: 0,
        }
    }

    /// Takes accepted items, in order.
    pub(crate) fn accept(&mut self, items: impl IntoIterator<Item = Item>) {
        for item in items {
            if let Some(reason) = self.ended {
                item.settle(Err(PublishError::ProducerEnded { reason, outcome_unknown: false }));
                continue;
            }
            self.count_in(&item);
            self.waiting.push_back(item);
        }
    }

    /// Turns idempotence on or off. A frame that loses its sequence number fails if it may have been written. Nothing
    /// may be in flight. If a producer is needed, call [`PublishQueue::start_producer`] next.
    pub(crate) fn set_idempotent(&mut self, idempotent: bool) {
        let idempotent = idempotent && !self.fell_back;
        match (&self.producer, idempotent) {
            (ProducerState::Plain, true) => self.producer = ProducerState::Wanted,
            (ProducerState::Plain, false) | (ProducerState::Wanted | ProducerState::Of(_), true) => {}
            (ProducerState::Wanted | ProducerState::Of(_), false) => {
                self.forsake(ProducerState::Plain, "the stream is no longer durable");
            }
        }
    }

    /// Whether a frame in flight could be resent without a duplicate.
    pub(crate) fn is_idempotent(&self) -> bool {
        !matches!(self.producer, ProducerState::Plain)
    }

    /// Whether the queue needs a producer before it can send.
    pub(crate) fn wants_producer(&self) -> bool {
        matches!(self.producer, ProducerState::Wanted)
    }

    /// Starts at sequence 0 with a producer that this shard has never seen.
    pub(crate) fn start_producer(&mut self, producer: ProducerId) {
        assert!(self.wants_producer(), "a producer keeps its numbers");
        self.producer = ProducerState::Of(Sequencer::new(producer));
    }

    /// The retry deadline of the oldest waiting item, if the queue is idempotent.
    pub(crate) fn try_until(&self) -> Option<Instant> {
        let again = self.producer.sequencer().and_then(Sequencer::first_again);
        let oldest = again.and_then(|batch| batch.items.accepted());
        let oldest = oldest.or_else(|| self.waiting.front().map(|item| item.accepted))?;
        (!matches!(self.producer, ProducerState::Plain)).then(|| oldest + self.rules.retry_idempotent_for)
    }

    /// A new stream is ready for `window` frames in flight. Nothing may be in flight.
    pub(crate) fn stream_opened(&mut self, window: usize) {
        assert!(self.flights.is_empty(), "a stream is opened after the flights of the last one have ended");
        self.window = window;
        self.next_request = 1;
        self.encoded = 0;
        self.written = 0;
        self.relook = false;
        (self.backlog, self.gathering) = (None, None);
    }

    /// Counts the following frames in the backlog of their core.
    pub(crate) fn set_backlog(&mut self, backlog: Arc<Backlog>) {
        (self.backlog, self.gathering) = (self.rules.acked.then_some(backlog), None);
    }

    /// If a frame is held back, this changes when it may be sent.
    pub(crate) fn gathering(&self) -> Option<watch::Receiver<()>> {
        self.gathering.clone()
    }

    /// While set, nothing lingers.
    pub(crate) fn hurry(&mut self, hurried: bool) {
        self.hurried = hurried;
    }

    /// The next frame, if one may be sent now. The caller encodes it and calls [`PublishQueue::frame_encoded`] before
    /// anything else.
    pub(crate) fn start_frame(&mut self, now: Instant) -> Option<NewFrame<'_>> {
        let gathering = self.gathering.take();
        if !self.may_send(now) {
            return None;
        }
        if let Some(backlog) =
            self.backlog.as_ref().filter(|backlog| backlog.is_busy() && self.may_gather(now))
        {
            let caught_up = gathering.unwrap_or_else(|| backlog.watch());
            // The core may have caught up just before the watch began.
            if backlog.is_busy() && caught_up.has_changed().is_ok_and(|changed| !changed) {
                self.gathering = Some(caught_up);
                return None;
            }
        }
        let batch = self.next_batch()?;
        (self.gathers_until, self.has_merged) = (Some(now + GATHER_TIME), batch.items.as_slice().len() > 1);
        let counted = self.backlog.as_ref().map(|backlog| backlog.add(batch.items.records()));
        let request = RequestId(self.next_request);
        self.next_request += 1;
        if self.rules.acked {
            self.unanswered_bytes += batch.items.run_len();
        }
        let mut reply_due = now + self.rules.ack_timeout;
        if batch.number.is_some() {
            let last = batch.items.accepted().unwrap_or(now) + self.rules.retry_idempotent_for;
            reply_due = reply_due.min(last.max(now + ATTEMPT_MIN));
        }
        let producer = self.producer.sequencer().map(Sequencer::producer).zip(batch.number);
        self.flights.push_back(Flight { request, batch, end: u64::MAX, reply_due, _counted: counted });
        let batch = &mut self.flights.back_mut()?.batch;
        Some(NewFrame { request, producer, items: batch.items.as_slice(), compressed: &mut batch.compressed })
    }

    /// The next frame to resend, or else a new one.
    fn next_batch(&mut self) -> Option<Batch> {
        if let Some(again) = self.producer.sequencer_mut().and_then(Sequencer::take_again) {
            return Some(again);
        }
        let items = self.take_batch()?;
        Some(Batch::new(items, self.producer.sequencer_mut().map(Sequencer::take_number)))
    }

    /// Adds `bytes` to the stream position, as the end of the frame just started. Bytes outside frames count too.
    pub(crate) fn frame_encoded(&mut self, bytes: usize) {
        self.encoded += bytes as u64;
        if let Some(flight) = self.flights.back_mut().filter(|flight| flight.end == u64::MAX) {
            flight.end = self.encoded;
        }
    }

    /// The transport took `bytes` more.
    pub(crate) fn bytes_written(&mut self, bytes: usize) {
        self.written += bytes as u64;
        if self.rules.acked {
            return;
        }
        while self.flights.front().is_some_and(|flight| flight.end <= self.written) {
            // A fire-and-forget frame is done once the transport has it. Dropping its items frees their budget.
            self.flights.pop_front();
            self.unconfirmed += 1;
        }
    }

    /// Applies the broker's response to a frame.
    ///
    /// # Errors The response is not due or is contradictory. The stream must be abandoned.
    pub(crate) fn handle_reply(
        &mut self,
        request: RequestId,
        reply: Reply,
        now: Instant,
        random: fn() -> u64,
    ) -> Result<(), UnexpectedReply> {
        let is_due =
            |flight: &&Flight| self.rules.acked && flight.request == request && flight.end <= self.written;
        let oldest = self.flights.front().filter(is_due).ok_or(UnexpectedReply::NotOwed(request))?;
        if self.contradicts(&oldest.batch, &reply) {
            return Err(UnexpectedReply::Contradiction(request));
        }
        let Flight { batch, .. } = self.flights.pop_front().ok_or(UnexpectedReply::NotOwed(request))?;
        self.unanswered_bytes -= batch.items.run_len();
        match reply {
            Reply::Stored { offset } => {
                self.fail_overtaken(request);
                self.stored(batch, offset, &[]);
            }
            Reply::Deduplicated(Duplicates { base, records }) => {
                if base.is_some() {
                    self.fail_overtaken(request);
                } else if let Some((sequencer, number)) = self.producer.sequencer_mut().zip(batch.number) {
                    sequencer.skip(number);
                }
                self.stored(batch, base, &records);
            }
            Reply::Refused(refusal) => self.refused(request, batch, refusal, now, random),
            Reply::Ended(reason) => self.producer_ended(request, batch, reason),
        }
        self.requeue_if_landed();
        Ok(())
    }

    /// Whether the response is impossible, given the frame's sequence number and earlier acks.
    fn contradicts(&self, batch: &Batch, reply: &Reply) -> bool {
        let Some((sequencer, number)) = self.producer.sequencer().zip(batch.number) else {
            return matches!(reply, Reply::Ended(_));
        };
        match reply {
            Reply::Stored { offset: Some(base) } => {
                sequencer.is_out_of_order(number, *base, batch.items.records())
            }
            Reply::Ended(ProducerEnd::SequenceGap { expected }) => *expected >= number.get(),
            Reply::Stored { offset: None } | Reply::Deduplicated(_) | Reply::Ended(_) | Reply::Refused(_) => {
                false
            }
        }
    }

    fn stored(&mut self, batch: Batch, offset: Option<Offset>, duplicates: &[Duplicate]) {
        self.backoff.reset();
        self.unknown_since = None;
        if let Some(((sequencer, number), base)) = self.producer.sequencer_mut().zip(batch.number).zip(offset)
        {
            sequencer.stored(number, base, batch.items.records().saturating_sub(duplicates.len() as u64));
        }
        batch.items.settle_stored(self.rules.shard, offset, duplicates);
    }

    /// Handles a lost stream or connection, or a protocol violation. Plain frames that the transport took whole have an
    /// unknown outcome; the rest are requeued.
    pub(crate) fn stream_lost(&mut self, cause: &str) {
        self.lost += std::mem::take(&mut self.unconfirmed);
        let unknown = PublishError::unknown(cause);
        for flight in std::mem::take(&mut self.flights) {
            let mut batch = flight.batch;
            let whole = flight.end <= self.written;
            if whole && batch.number.is_none() {
                batch.items.settle_failed(&unknown);
            } else {
                batch.maybe_written |= whole;
                self.returned.push((flight.request, batch));
            }
        }
        self.unanswered_bytes = 0;
        self.requeue_if_landed();
    }

    /// The transport confirmed everything written to the stream, which is finished now.
    pub(crate) fn confirmed(&mut self) {
        self.unconfirmed = 0;
    }

    /// Handles a failure to open or keep a stream. Items past their retry time fail, or all items if the error is
    /// permanent. The rest wait with backoff.
    pub(crate) fn cannot_send_or_wait(&mut self, now: Instant, error: &Error, random: u64) {
        let hopeless = !error.is_worth_another_read();
        let failure = PublishError::Unavailable(error.clone());
        let retry_for = self.retry_for();
        self.give_up_again(&failure, |batch| {
            hopeless || batch.items.accepted().is_none_or(|accepted| now >= accepted + retry_for)
        });
        self.fail_waiting(&failure, |item| hopeless || now >= item.accepted + retry_for);
        self.resume_at = Some(now + self.backoff.next_delay(random));
    }

    /// Handles an unknown stream. A plain queue fails its items at once, and an idempotent queue after `unknown_for`.
    pub(crate) fn stream_gone(&mut self, now: Instant, error: &PublishError, random: u64) {
        let since = *self.unknown_since.get_or_insert(now);
        let believed = matches!(self.producer, ProducerState::Plain) || now >= since + self.rules.unknown_for;
        let retry_for = self.retry_for();
        self.give_up_again(error, |batch| {
            believed || batch.items.accepted().is_none_or(|accepted| now >= accepted + retry_for)
        });
        self.fail_waiting(error, |item| believed || now >= item.accepted + retry_for);
        self.resume_at = Some(now + self.backoff.next_delay(random)).filter(|_| self.has_waiting());
    }

    fn retry_for(&self) -> Duration {
        match self.producer {
            ProducerState::Plain => self.rules.retry_for,
            ProducerState::Wanted | ProducerState::Of(_) => self.rules.retry_idempotent_for,
        }
    }

    /// The end of the current backoff, if something waits for it.
    pub(crate) fn paused_until(&self) -> Option<Instant> {
        self.resume_at.filter(|_| self.has_waiting())
    }

    /// Ends the current backoff.
    pub(crate) fn resume(&mut self) {
        self.resume_at = None;
    }

    /// Requests a route lookup once the flights have ended.
    pub(crate) fn request_relook(&mut self) {
        self.relook = true;
    }

    /// Whether a route lookup or a new producer is due, and nothing is in flight.
    pub(crate) fn needs_relook(&self) -> bool {
        (self.relook || (self.wants_producer() && self.has_waiting())) && self.flights.is_empty()
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty() || self.producer.has_again()
    }

    /// What is unanswered or still to send. Waiting items count only as the full batches that they make.
    pub(crate) fn load(&self) -> Load {
        let again = self.producer.sequencer().into_iter().flat_map(Sequencer::again);
        let unanswered = if self.rules.acked { self.flights.len() } else { 0 };
        Load {
            batches: unanswered + self.waiting_records / self.rules.batch.max_records.max(1),
            bytes: self.unanswered_bytes
                + self.waiting_bytes
                + again.map(|batch| batch.items.run_len()).sum::<usize>(),
        }
    }

    pub(crate) fn has_flights(&self) -> bool {
        !self.flights.is_empty()
    }

    /// Whether the stream has unconfirmed fire-and-forget frames.
    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.unconfirmed > 0
    }

    /// Frames that may not have arrived since the last call.
    pub(crate) fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }

    /// Removes all waiting items in order, when the queue ends because the shard count changed.
    pub(crate) fn take_waiting(&mut self) -> VecDeque<Item> {
        assert!(self.flights.is_empty(), "a lane ends after its flights");
        self.forsake(
            ProducerState::Plain,
            "the stream's shard count changed, so the publish cannot be retried",
        );
        self.waiting_bytes = 0;
        self.waiting_records = 0;
        std::mem::take(&mut self.waiting)
    }

    /// The earliest time at which something is due without any input.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        if self.is_blocked() {
            return self.reply_due();
        }
        let send = self.waiting.front().filter(|_| self.is_lingering()).map(|item| self.linger_end(item));
        [self.reply_due(), self.paused_until().or(self.gathering.as_ref().and(self.gathers_until)).or(send)]
            .into_iter()
            .flatten()
            .min()
    }

    /// When the oldest ack becomes overdue.
    pub(crate) fn reply_due(&self) -> Option<Instant> {
        self.flights.front().filter(|_| self.rules.acked).map(|flight| flight.reply_due)
    }

    /// The timeout that `is_overdue` applies: a short retry time also shortens the wait for an ack.
    pub(crate) fn ack_timeout(&self) -> Duration {
        match self.producer {
            ProducerState::Plain => self.rules.ack_timeout,
            _ => self.rules.ack_timeout.min(self.retry_for().max(ATTEMPT_MIN)),
        }
    }

    /// Whether the oldest ack is overdue, so that the stream must be abandoned.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.reply_due().is_some_and(|due| due <= now)
    }

    fn may_send(&mut self, now: Instant) -> bool {
        if self.is_blocked() || self.resume_at.is_some_and(|at| at > now) {
            return false;
        }
        if !self.producer.has_again() {
            let Some(oldest) = self.waiting.front() else { return false };
            if self.is_lingering() && self.linger_end(oldest) > now {
                return false;
            }
        }
        self.resume_at = None;
        true
    }

    /// Whether the queue can send nothing until an input arrives, however much time passes.
    fn is_blocked(&self) -> bool {
        self.relook
            || !self.returned.is_empty()
            || self.next_producer.is_some()
            || self.ended.is_some()
            || !self.has_number()
            || self.rules.acked && self.flights.len() >= self.window
    }

    /// Whether the next frame can get a sequence number, or needs none.
    fn has_number(&self) -> bool {
        match &self.producer {
            ProducerState::Plain => true,
            ProducerState::Wanted => false,
            ProducerState::Of(sequencer) => {
                sequencer.has_room(self.flights.front().and_then(|flight| flight.batch.number))
            }
        }
    }

    /// Whether the next frame is small and likely to grow. A caller that awaits each send would add nothing to it.
    fn may_gather(&self, now: Instant) -> bool {
        (self.has_merged || self.has_flights() || self.waiting.len() > 1)
            && self.gathers_until.is_some_and(|until| now < until)
            && self.waiting_bytes < self.rules.batch.max_bytes.min(GATHER_BYTES)
            && self.waiting_records < self.rules.batch.max_records
            && !self.hurried
            && !self.producer.has_again()
    }

    fn is_lingering(&self) -> bool {
        let batch = &self.rules.batch;
        !self.hurried
            && !batch.linger.is_zero()
            && self.waiting_bytes < batch.max_bytes
            && self.waiting_records < batch.max_records
    }

    fn linger_end(&self, oldest: &Item) -> Instant {
        oldest.accepted + self.rules.batch.linger
    }

    fn take_batch(&mut self) -> Option<Items> {
        let first = self.pop_waiting()?;
        let mut records = first.records();
        let mut bytes = first.run_len;
        if !self.next_joins(&first, records, bytes) {
            return Some(Items::One(first));
        }
        let mut batch = vec![first];
        while self.next_joins(&batch[0], records, bytes) {
            let Some(next) = self.pop_waiting() else { break };
            records += next.records();
            bytes += next.run_len;
            batch.push(next);
        }
        Some(Items::Many(batch))
    }

    /// The next waiting item may share the frame of `records` records and `bytes` bytes that begins with `first`.
    fn next_joins(&self, first: &Item, records: usize, bytes: usize) -> bool {
        let Some(next) = self.waiting.front() else { return false };
        let batch = &self.rules.batch;
        let fits = records + next.records() <= batch.max_records && bytes + next.run_len <= batch.max_bytes;
        // Without a producer, resending part of a refused frame could reorder records.
        let can_split = self.producer.sequencer().is_some();
        fits && !first.isolated
            && !next.isolated
            // Keys may differ, because the broker refuses an outdated shard count instead of misrouting.
            && next.key.is_some() == first.key.is_some()
            && next.is_annotated() == first.is_annotated()
            && (can_split || next.payloads.has_directives() == first.payloads.has_directives())
    }

    fn fail_waiting(&mut self, error: &PublishError, doomed: impl Fn(&Item) -> bool) {
        for item in std::mem::take(&mut self.waiting) {
            if doomed(&item) {
                self.count_out(&item);
                self.lost += u64::from(!self.rules.acked);
                item.settle(Err(error.clone()));
            } else {
                self.waiting.push_back(item);
            }
        }
    }

    fn pop_waiting(&mut self) -> Option<Item> {
        let item = self.waiting.pop_front()?;
        self.count_out(&item);
        Some(item)
    }

    fn count_in(&mut self, item: &Item) {
        self.waiting_bytes += item.run_len;
        self.waiting_records += item.records();
    }

    fn count_out(&mut self, item: &Item) {
        self.waiting_bytes -= item.run_len;
        self.waiting_records -= item.records();
    }
}

#[cfg(test)]
mod tests;
