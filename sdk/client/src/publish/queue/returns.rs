//! Retries or fails the frames that a queue could not get stored. Scope: functions of a queue.
//! Invariants: a retried frame keeps its order and sequence number; a failed frame that was never written passes its
//! number to the next frame; failing a frame that may have been written retires the producer.
//! Not here: the flights themselves (`queue`).

use std::collections::VecDeque;

use felix_wire::client::topology::SHARDS_ADDED;
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::id::{RequestId, Sequence};
use tokio::time::Instant;

use super::{NOT_DURABLE, PublishQueue};
use crate::error::{ProducerEnd, PublishError, Refusal};
use crate::limits::REROUTES_MAX;
use crate::publish::item::Items;
use crate::publish::producer::{Batch, ProducerState, Sequencer};

impl PublishQueue {
    /// Handles a refused sequence number, which may merely result from an earlier frame not being accepted.
    pub(super) fn producer_ended(&mut self, request: RequestId, batch: Batch, reason: ProducerEnd) {
        let oldest = self.oldest_number();
        // A shard that has seen nothing of the producer expects its first frame.
        let expected = match reason {
            ProducerEnd::SequenceGap { expected } => Some(Sequence(expected)),
            ProducerEnd::UnknownProducer => Some(Sequence(0)),
            ProducerEnd::SequenceExpired | ProducerEnd::SequenceReused => None,
        };
        let sequencer = self.producer.sequencer().zip(expected);
        let follows =
            sequencer.is_some_and(|(sequencer, expected)| sequencer.follows_from_ours(expected, oldest));
        // Shards forget idle producers. With no frame in doubt a new producer cannot create a duplicate. A refused first
        // frame would be refused under any producer.
        let forgotten =
            reason == ProducerEnd::UnknownProducer && !follows && batch.number > Some(Sequence(0));
        if forgotten && !batch.maybe_written && self.ended.is_none() {
            self.next_producer.get_or_insert(ProducerState::Wanted);
        }
        // A producer that is about to be replaced does not end the queue.
        if (follows || self.next_producer.is_some()) && self.ended.is_none() {
            return self.returned.push((request, batch));
        }
        let reason = *self.ended.get_or_insert(reason);
        settle_ended(batch, reason);
        while let Some(again) = self.producer.sequencer_mut().and_then(Sequencer::take_again) {
            settle_ended(again, reason);
        }
        self.fail_waiting(&PublishError::ProducerEnded { reason, outcome_unknown: false }, |_| true);
    }

    /// When the oldest send that is waiting for a retry was accepted.
    pub(crate) fn retrying_since(&self) -> Option<Instant> {
        self.resume_at?;
        let returned = self.returned.first().map(|(_, batch)| batch);
        match returned.or(self.producer.sequencer().and_then(Sequencer::first_again)) {
            Some(batch) => batch.items.accepted(),
            None => self.waiting.front().map(|item| item.accepted),
        }
    }

    /// Whether a frame that is unanswered, or waits for a retry, may have been stored by an earlier attempt.
    pub(crate) fn has_doubt(&self) -> bool {
        let flying = self.flights.iter().map(|flight| &flight.batch);
        let again =
            self.producer.sequencer().and_then(|sequencer| sequencer.find_again(|batch| batch.maybe_written));
        again.is_some()
            || flying.chain(self.returned.iter().map(|(_, batch)| batch)).any(|batch| batch.maybe_written)
    }

    /// The lowest sequence number in flight or returned.
    fn oldest_number(&self) -> Option<Sequence> {
        let flying = self.flights.iter().map(|flight| &flight.batch);
        let returned = self.returned.iter().map(|(_, batch)| batch);
        flying.chain(returned).filter_map(|batch| batch.number).min()
    }

    pub(super) fn refused(
        &mut self,
        request: RequestId,
        mut batch: Batch,
        refusal: Refusal,
        now: Instant,
        random: fn() -> u64,
    ) {
        let unknown = refusal.retry == RetryClass::OutcomeUnknown;
        if unknown && batch.number.is_none() {
            let cause = refusal.to_string();
            let error = PublishError::OutcomeUnknown { cause, refusal: Some(refusal) };
            return batch.items.settle_failed(&error);
        }
        batch.maybe_written |= unknown;
        if refusal.reason.as_deref() == Some(SHARDS_ADDED)
            && let Some((sequencer, number)) = self.producer.sequencer_mut().zip(batch.number)
        {
            batch.maybe_written = false;
            sequencer.never_stored(number);
        }
        if !self.comes_back(&batch, &refusal, now) {
            self.fail_expired(&mut batch, &refusal, now);
        }
        let returns = batch.items.as_slice().first().map_or(0, |item| item.returns);
        if !self.comes_back(&batch, &refusal, now) {
            if refusal.is(&ErrorCode::InvalidRequest) && self.split(&mut batch) {
                return self.returned.push((request, batch));
            }
            return self.give_up(batch, PublishError::Refused(refusal));
        }
        // The first stale route is retried at once. Later retries back off, for a broker whose route lags.
        let identity = is_about_session(&refusal);
        let at_once = identity || (refusal.is(&ErrorCode::StaleWidth) && returns == 0) || self.fell_back;
        if !at_once {
            let accepted = batch.items.accepted().unwrap_or(now);
            let left = (accepted + self.retry_for()).saturating_duration_since(now);
            let wait = refusal.retry_after.unwrap_or_default().min(left);
            let delay = self.backoff.next_delay(random()).max(wait);
            self.resume_at = Some(self.resume_at.map_or(now + delay, |at| at.max(now + delay)));
        }
        if batch.number.is_none()
            && (refusal.is(&ErrorCode::NotLeader) || refusal.is(&ErrorCode::ShardUnavailable))
        {
            self.leaderless = Some(refusal);
        }
        self.returned.push((request, batch));
    }

    /// After an outage, a frame holds sends of very different ages. If only some are out of retry time, this fails
    /// those and prepares the rest to be renumbered.
    fn fail_expired(&mut self, batch: &mut Batch, refusal: &Refusal, now: Instant) {
        let Items::Many(items) = &mut batch.items else { return };
        let expired = items.iter().position(|item| now < item.accepted + self.retry_for()).unwrap_or(0);
        if expired == 0 || batch.maybe_written || !refusal.is_retryable() {
            return;
        }
        items.drain(..expired).for_each(|item| item.settle(Err(PublishError::Refused(refusal.clone()))));
        batch.compressed = None;
        if let Some((sequencer, number)) = self.producer.sequencer_mut().zip(batch.number) {
            sequencer.give_up(number);
        }
    }

    /// A broker refuses a whole frame for one record's metadata, such as its delay. This prepares the frame's sends to be
    /// renumbered and resent one by one, and returns false if that is unsafe or of no use.
    fn split(&mut self, batch: &mut Batch) -> bool {
        let Some((sequencer, number)) = self.producer.sequencer_mut().zip(batch.number) else { return false };
        let items = batch.items.as_mut_slice();
        if batch.maybe_written || !matches!(items, [first, _, ..] if first.is_annotated()) {
            return false;
        }
        items.iter_mut().for_each(|item| item.isolated = true);
        sequencer.give_up(number);
        true
    }

    /// A failover can end between two plain batches. Retrying the refused one would put it after the `stored` one.
    pub(super) fn fail_overtaken(&mut self, stored: RequestId) {
        let Some(refusal) = &self.leaderless else { return };
        for (_, batch) in self.returned.extract_if(.., |(request, _)| *request < stored) {
            batch.items.settle_failed(&PublishError::Refused(refusal.clone()));
        }
    }

    /// Whether to retry a refused frame. Also flags what must be refreshed first.
    fn comes_back(&mut self, batch: &Batch, refusal: &Refusal, now: Instant) -> bool {
        let first = batch.items.as_slice().first();
        let retry_for = self.retry_for();
        let idempotent = batch.number.is_some();
        let young = first.is_some_and(|item| now < item.accepted + retry_for);
        let returns = first.map_or(0, |item| item.returns);
        let elsewhere = [ErrorCode::NotLeader, ErrorCode::ShardUnavailable, ErrorCode::Draining];
        if idempotent && self.rules.may_fall_back && refusal.reason.as_deref() == Some(NOT_DURABLE) {
            self.fell_back = true;
            self.next_producer = Some(ProducerState::Plain);
            return true;
        }
        if refusal.is(&ErrorCode::StaleWidth) {
            self.relook = true;
            return returns < REROUTES_MAX || young && refusal.reason.as_deref() == Some(SHARDS_ADDED);
        }
        if is_about_session(refusal) {
            self.relook = true;
            return returns == 0;
        }
        if refusal.is(&ErrorCode::NotFound) {
            if !idempotent {
                return false;
            }
            self.relook = true;
            let since = *self.unknown_since.get_or_insert(now);
            return young && now < since + self.rules.unknown_for;
        }
        self.relook |= elsewhere.iter().any(|code| refusal.is(code));
        let unknown = idempotent && refusal.retry == RetryClass::OutcomeUnknown;
        (unknown || refusal.is_retryable()) && young
    }

    /// Fails a frame permanently. Later frames need new sequence numbers.
    fn give_up(&mut self, batch: Batch, error: PublishError) {
        let Some(number) = batch.number else { return batch.items.settle_failed(&error) };
        if let Some(reason) = self.ended {
            return settle_ended(batch, reason);
        }
        if batch.maybe_written {
            self.next_producer = Some(ProducerState::Wanted);
        } else if let Some(sequencer) = self.producer.sequencer_mut() {
            sequencer.give_up(number);
        }
        settle_given_up(batch, &error);
    }

    /// Fails the frames awaiting a resend that are `doomed`. Nothing may be in flight.
    pub(super) fn give_up_again(&mut self, error: &PublishError, doomed: impl Fn(&Batch) -> bool) {
        let Some(sequencer) = self.producer.sequencer_mut() else { return };
        let unknown = sequencer.find_again(|batch| batch.maybe_written && doomed(batch)).is_some();
        if unknown {
            // The shard may or may not have the doomed frame, so the next number that it expects is unknown.
            return self.forsake(ProducerState::Wanted, &cause_of(error));
        }
        // It was never written, so neither were later frames. They are requeued, and fail or succeed individually.
        if let Some(number) = sequencer.find_again(doomed).and_then(|batch| batch.number) {
            sequencer.give_up(number);
            self.close_hole();
        }
    }

    /// Requeues the frames after an abandoned sequence number, to be renumbered.
    pub(super) fn close_hole(&mut self) {
        let Some(sequencer) = self.producer.sequencer_mut() else { return };
        let behind = sequencer.close_hole();
        self.wait_again(behind);
    }

    /// Abandons the producer. Frames that may have been written get an unknown outcome, and the rest are requeued.
    /// Nothing may be in flight.
    pub(super) fn forsake(&mut self, next: ProducerState, cause: &str) {
        self.next_producer = None;
        let old = std::mem::replace(&mut self.producer, next);
        let ProducerState::Of(sequencer) = old else { return };
        let unknown = PublishError::unknown(cause);
        let mut rest = VecDeque::new();
        for batch in sequencer.into_again() {
            if batch.maybe_written {
                batch.items.settle_failed(&unknown);
            } else {
                rest.push_back(batch);
            }
        }
        self.wait_again(rest);
    }

    /// Puts the items of `batches` at the front of the queue, in order.
    pub(super) fn wait_again(&mut self, batches: VecDeque<Batch>) {
        for batch in batches.into_iter().rev() {
            for item in batch.items.into_vec().into_iter().rev() {
                self.count_in(&item);
                self.waiting.push_front(item);
            }
        }
    }

    /// Once every flight has ended, moves the returned frames to the front in their original order.
    pub(super) fn requeue_if_landed(&mut self) {
        if !self.flights.is_empty() {
            return;
        }
        self.leaderless = None;
        let mut returned = std::mem::take(&mut self.returned);
        returned.sort_by_key(|(request, _)| *request);
        let mut batches: Vec<Batch> = returned.into_iter().map(|(_, batch)| batch).collect();
        for item in batches.iter_mut().flat_map(|batch| batch.items.as_mut_slice()) {
            item.returns += u32::from(self.relook);
        }
        if let Some(reason) = self.ended {
            batches.into_iter().for_each(|batch| settle_ended(batch, reason));
            return;
        }
        match self.producer.sequencer_mut() {
            Some(sequencer) => sequencer.bring_back(batches),
            None => self.wait_again(batches.into()),
        }
        if self.producer.sequencer().is_some_and(Sequencer::has_stray) {
            self.next_producer.get_or_insert(ProducerState::Wanted);
        }
        self.close_hole();
        if let Some(next) = self.next_producer.take() {
            self.forsake(next, "an earlier record has an unknown outcome");
        }
    }
}

/// Whether the broker requires a newer token.
fn is_about_session(refusal: &Refusal) -> bool {
    refusal.is(&ErrorCode::Unauthenticated) || refusal.is(&ErrorCode::Revoked)
}

/// Fails a frame whose producer was rejected.
fn settle_ended(batch: Batch, reason: ProducerEnd) {
    let outcome_unknown = batch.maybe_written;
    batch.items.settle_failed(&PublishError::ProducerEnded { reason, outcome_unknown });
}

/// Fails a frame that `error` keeps from being retried.
fn settle_given_up(batch: Batch, error: &PublishError) {
    if batch.maybe_written {
        let refusal = error.refusal().cloned();
        batch.items.settle_failed(&PublishError::OutcomeUnknown { cause: cause_of(error), refusal });
    } else {
        batch.items.settle_failed(error);
    }
}

/// The last attempt's error without its "not sent" or "refused", which is not true of the earlier attempts.
fn cause_of(error: &PublishError) -> String {
    match (error, error.refusal()) {
        (_, Some(refusal)) => refusal.to_string(),
        (PublishError::Unavailable(inner), None) => inner.to_string(),
        _ => error.to_string(),
    }
}
