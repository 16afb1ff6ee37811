//! One publishing stream of a simulated client. Scope: one per stream of the plan, over its reconnections.
//! Invariants: every publish is recorded in the model before it is sent; replies must arrive in publish order, except
//! those to bundled batches, which it puts back in order within each shard.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, StreamId};
use felix_wire::client::topology::SHARDS_ADDED;
use felix_wire::client::{
    AckCode, AckMode, AckOutcome, AckRequest, Message, ProducerInit, PublishAck, PublishBatch, PublishHead,
    PublishIdempotent, PublishWidth, Records, RefusalReason, bundle,
};
use felix_wire::error_code::{ErrorCode, ErrorDetail, RetryClass};
use felix_wire::flags::Flags;
use felix_wire::frame::Frame;
use felix_wire::id::{ProducerId, RequestId, Sequence, ShardIndex};
use felix_wire::routing::{KeyMapping, shard_for};

use crate::catalog::stream_name;
use crate::check::{Fate, Model, RecordId, ShardKey};
use crate::client::Surroundings;
use crate::idempotent::{Batch, IdempotentProducer};
use crate::plan::{PublisherPlan, Rerouting};
use crate::{bundles, compression, filters};
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};

/// The delay before retrying after a retryable refusal.
const RETRY: Duration = Duration::from_millis(100);
/// The bytes of a record that identify it.
pub(crate) const RECORD_HEAD: usize = 20;

#[derive(Clone, Copy, Debug)]
struct InFlight {
    request_id: u64,
    shard: ShardKey,
    first: RecordId,
    count: u64,
    json: bool,
    sequence: Option<Sequence>,
}

/// One publishing stream of a simulated client, with its publishes in flight.
#[derive(Debug)]
pub struct Publisher {
    pub plan: PublisherPlan,
    pub wire: Option<(ConnKey, StreamId)>,
    lane: u32,
    is_ready: bool,
    left: u32,
    window: usize,
    next_request: u64,
    in_flight: VecDeque<InFlight>,
    /// By request id: the replies that wait for an earlier publish to their shard.
    early: BTreeMap<u64, Outcome>,
    next_at: Tick,
    retry_at: Tick,
    /// Its token has expired and will not be renewed.
    over: bool,
    idempotent: Option<IdempotentProducer>,
    /// The pending request for a producer id.
    init: Option<u64>,
    /// The broker refused its sequence numbers, and has accepted none of its batches since.
    stuck: bool,
    /// It ends its stream and tries any broker next.
    redirected: bool,
    /// The shard count that it routes by if its stream grows, and whether its current stream has declared it.
    width: u32,
    declared: bool,
    /// A shard has refused that count, so it starts no new batch with it.
    outdated: bool,
}

impl Publisher {
    /// A publisher that has no stream yet.
    pub fn new(plan: PublisherPlan) -> Publisher {
        Publisher {
            left: plan.publishes,
            idempotent: plan.idempotent.then(IdempotentProducer::default),
            init: None,
            stuck: false,
            redirected: false,
            width: 0,
            declared: false,
            outdated: false,
            plan,
            wire: None,
            lane: 0,
            is_ready: false,
            window: 0,
            next_request: 0,
            in_flight: VecDeque::new(),
            early: BTreeMap::new(),
            next_at: Tick::ZERO,
            retry_at: Tick::ZERO,
            over: false,
        }
    }

    /// Whether its sequence numbers are refused because of what the broker read from the log, which only a restart
    /// rereads.
    pub(crate) fn is_stuck(&self) -> bool {
        self.stuck && self.wire.is_some()
    }

    /// Clears the stuck state, because a new broker process has started.
    pub(crate) fn unstick(&mut self) {
        self.stuck = false;
    }

    /// The numbers of publishes that are unsent and in flight.
    pub fn open(&self) -> (u32, usize) {
        (self.left, self.in_flight.len())
    }

    /// Whether it reads its replies.
    pub(crate) fn reads(&self, now: Tick) -> bool {
        now >= self.plan.reads_from
    }

    /// The next moment at which it does something by itself.
    pub fn next(&self, now: Tick) -> Option<Tick> {
        let deaf = Some(self.plan.reads_from).filter(|at| *at > now);
        let busy = !self.is_done() && !self.over;
        let pace = Some(self.next_at).filter(|at| busy && *at > now);
        let retry = Some(self.retry_at).filter(|at| busy && self.wire.is_none() && *at > now);
        deaf.into_iter().chain(pace).chain(retry).min()
    }

    /// Whether it wants a stream.
    pub(crate) fn wants_stream(&self, now: Tick) -> bool {
        self.wire.is_none() && !self.is_done() && !self.over && now >= self.retry_at
    }

    /// Whether nothing is left to send or resend.
    fn is_done(&self) -> bool {
        self.left == 0 && self.idempotent.as_ref().is_none_or(IdempotentProducer::is_settled)
    }

    /// Notes that its stream has authenticated.
    pub fn ready(&mut self, window: usize, model: &mut Model) {
        (self.is_ready, self.redirected, self.declared) = (true, false, false);
        if self.idempotent.as_ref().is_none_or(|idempotent| idempotent.producer.is_none()) {
            self.lane = model.lane();
        }
        self.window = window;
        self.next_request = 0;
    }

    /// The stream to finish, if nothing is left to send or to wait for.
    pub(crate) fn wants_end(&self, around: &Surroundings<'_>) -> Option<(ConnKey, StreamId)> {
        let settled =
            self.idempotent.as_ref().is_none_or(IdempotentProducer::is_settled) && self.init.is_none();
        let done = (self.left == 0 || around.now >= around.heal_at) && self.in_flight.is_empty() && settled;
        self.wire.filter(|_| self.is_ready && (done || self.redirected && self.in_flight.is_empty()))
    }

    /// The stream to publish on, if it wants to publish now.
    pub(crate) fn wants_publish(&mut self, around: &mut Surroundings<'_>) -> Option<(ConnKey, StreamId)> {
        if around.now >= around.heal_at {
            self.left = 0;
        }
        let room = self.in_flight.len() < self.plan.depth.min(self.window);
        let due = around.now >= self.next_at && self.init.is_none();
        let is_left = self.left > 0 && self.reroute(around);
        let wants = match &self.idempotent {
            None | Some(IdempotentProducer { producer: None, .. }) => is_left,
            Some(idempotent) => idempotent.has_unsent() || (is_left && idempotent.has_room()),
        };
        self.wire.filter(|_| self.is_ready && !self.redirected && room && due && wants)
    }

    /// Switches to the current shard count once every batch under the old one is settled. Returns false until then.
    fn reroute(&mut self, around: &mut Surroundings<'_>) -> bool {
        let is_eager = self.plan.rerouting == Rerouting::Eager || self.width == 0;
        let has_grown = self.plan.rerouting != Rerouting::Never && self.width != around.model.routed;
        self.outdated &= has_grown;
        if !(has_grown && (self.outdated || is_eager)) {
            return true;
        }
        let is_settled = self.idempotent.as_ref().is_none_or(IdempotentProducer::is_settled);
        if !is_settled || !self.in_flight.is_empty() || self.init.is_some() {
            return false;
        }
        (self.width, self.declared, self.outdated) = (around.model.routed, false, false);
        self.lane = around.model.lane();
        self.idempotent.iter_mut().for_each(IdempotentProducer::forget);
        self.plan.only = self.plan.only.map(|_| around.rng.below(self.width.into()) as u32);
        true
    }

    /// The frames to send next, given the stream's shard count if it is fixed.
    pub(crate) fn frames(&mut self, shards: u32, around: &mut Surroundings<'_>) -> BytesMut {
        if self.plan.rerouting == Rerouting::Never {
            return self.request(shards, around);
        }
        let mut out = BytesMut::new();
        if !std::mem::replace(&mut self.declared, true) {
            let width = PublishWidth {
                tenant_id: TENANT.into(),
                namespace: NAMESPACE.into(),
                stream: stream_name(self.plan.stream).into(),
                shards: self.width,
                routing: KeyMapping::JumpHash,
            };
            Message::PublishWidth(width).encode_frame(&mut out);
        }
        out.extend_from_slice(&self.request(self.width, around));
        around.model.routed_by.insert(self.lane, self.width);
        out
    }

    /// The next request: a publish, a resend, or a request for a producer id.
    fn request(&mut self, shards: u32, around: &mut Surroundings<'_>) -> BytesMut {
        let Some(idempotent) = &mut self.idempotent else { return self.publish(shards, around) };
        let Some(producer) = idempotent.producer else {
            self.next_request += 1;
            self.init = Some(self.next_request);
            let mut out = BytesMut::new();
            let init = ProducerInit { request_id: RequestId(self.next_request) };
            Message::ProducerInit(init).encode_frame(&mut out);
            return out;
        };
        let again = idempotent.has_unsent().then(|| idempotent.resend(around.model)).flatten();
        match again {
            // The replies to earlier resends belong to this producer, so a new one must wait for them.
            Some(batch) if may_be_forgotten(&batch, around) && !self.in_flight.is_empty() => {
                idempotent.give_up();
                BytesMut::new()
            }
            Some(batch) if may_be_forgotten(&batch, around) => {
                idempotent.forget();
                self.lane = around.model.lane();
                self.request(shards, around)
            }
            Some(batch) => {
                around.note(
                    "publish again",
                    [u64::from(batch.first.lane), u64::from(batch.shard.1), batch.sequence.0],
                );
                self.send_idempotent(producer, &batch, shards, around)
            }
            None => self.publish(shards, around),
        }
    }

    fn send_idempotent(
        &mut self,
        producer: ProducerId,
        batch: &Batch,
        shards: u32,
        around: &mut Surroundings<'_>,
    ) -> BytesMut {
        let Batch { shard, sequence, first, json, .. } = *batch;
        self.next_request += 1;
        let request_id = self.next_request;
        let count = batch.lens.len() as u64;
        let sequence = Some(sequence);
        self.in_flight.push_back(InFlight { request_id, shard, first, count, json, sequence });
        let id = |at: usize| RecordId { lane: first.lane, seq: first.seq + at as u64 };
        let payloads = batch.lens.iter().enumerate().map(|(at, len)| record(id(at), shard, *len));
        let payloads: Vec<_> = payloads.collect();
        let number = Some((producer, batch.sequence));
        encode(shard, shards, &payloads, (Some(RequestId(request_id)), number), self.form(json), around)
    }

    fn publish(&mut self, shards: u32, around: &mut Surroundings<'_>) -> BytesMut {
        let rng = &mut *around.rng;
        let percent = |rng: &mut felix_runtime::sim::SimRng, of: u32| rng.chance(of * 10_000);
        let (acked, json) = (percent(rng, self.plan.acked), percent(rng, self.plan.json));
        let index = self.plan.only.unwrap_or_else(|| rng.below(u64::from(shards)) as u32);
        let count = 1 + rng.below(u64::from(self.plan.batch_max));
        let shard = (self.plan.stream, index);
        self.left -= 1;
        self.next_at = around.now + rng.duration(self.plan.pace * 2);
        let mut first = None;
        let mut lens = Vec::new();
        for _ in 0..count {
            let seq = around.model.send(around.now, shard, self.lane, acked);
            first.get_or_insert(seq);
            let tiny = self.plan.tiny_ppm > 0 && around.rng.chance(self.plan.tiny_ppm);
            let payload_max = if tiny { 8 } else { self.plan.payload_max as u64 };
            lens.push(RECORD_HEAD + around.rng.below(payload_max) as usize);
        }
        let first = RecordId { lane: self.lane, seq: first.unwrap_or(0) };
        around.note("publish", [u64::from(self.lane), u64::from(index), first.seq]);
        if let Some(idempotent) = &mut self.idempotent
            && let Some(producer) = idempotent.producer
        {
            let batch = idempotent.push(shard, first, lens, json);
            return self.send_idempotent(producer, &batch, shards, around);
        }
        let id = |at: usize| RecordId { lane: first.lane, seq: first.seq + at as u64 };
        let payloads: Vec<_> = lens.iter().enumerate().map(|(at, len)| record(id(at), shard, *len)).collect();
        self.next_request += u64::from(acked);
        let request_id = self.next_request;
        if acked {
            self.in_flight.push_back(InFlight { request_id, shard, first, count, json, sequence: None });
        }
        let request = acked.then_some(RequestId(request_id));
        encode(shard, shards, &payloads, (request, None), self.form(json), around)
    }

    /// How the newest publish is encoded. Where the shard count is fixed, half of the bundled batches only name their shard.
    fn form(&self, json: bool) -> Form {
        let routed = self.plan.rerouting != Rerouting::Never || self.next_request.is_multiple_of(2);
        match (json, self.plan.bundles) {
            (true, _) => Form::Json,
            (false, true) => Form::Bundled { routed },
            (false, false) => Form::Binary,
        }
    }

    /// Handles a reply.
    ///
    /// # Errors
    /// It is out of order, or is not a valid reply to this publish.
    pub(crate) fn handle_reply(
        &mut self,
        frame: &Frame,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        if let Some(requested) = self.init {
            return self.take_producer(requested, frame);
        }
        if let Some(acks) = bundle::acks(frame).filter(|_| self.plan.bundles) {
            for (request_id, offset) in acks.map_err(|error| error.to_string())? {
                self.receive((request_id.0, Outcome::Ok(offset.map(|offset| offset.0)), false))?;
            }
        } else {
            self.receive(read_reply(frame, around.excuses.damage)?)?;
        }
        let mut waiting = Vec::new();
        while let Some(&due) = self.in_flight.get(waiting.len()).filter(|_| !self.early.is_empty()) {
            if !waiting.contains(&due.shard)
                && let Some(outcome) = self.early.remove(&due.request_id)
            {
                self.in_flight.remove(waiting.len());
                self.settle(due, outcome, around)?;
            } else {
                waiting.push(due.shard);
            }
        }
        Ok(())
    }

    /// Keeps a reply, if it is the first for its publish and in order.
    fn receive(&mut self, (request_id, outcome, json): (u64, Outcome, bool)) -> Result<(), String> {
        let is_ordered = |due: &InFlight| due.json || !self.plan.bundles;
        let mut open = self.in_flight.iter().filter(|due| !self.early.contains_key(&due.request_id));
        let unordered = open.clone().find(|due| due.request_id == request_id && !is_ordered(due));
        let Some(due) = unordered.or_else(|| open.find(|due| is_ordered(due))) else {
            return Err(format!("lane {} got answer {request_id} to nothing", self.lane));
        };
        let refused_number = matches!(outcome, Outcome::Number(_) | Outcome::Redirected);
        if due.request_id != request_id || (due.json != json && !refused_number) {
            return Err(format!("lane {} got answer {request_id} where {due:?} is due", self.lane));
        }
        self.early.insert(request_id, outcome);
        Ok(())
    }

    fn settle(
        &mut self,
        due: InFlight,
        outcome: Outcome,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let ok = matches!(outcome, Outcome::Ok(_));
        around.note("answer", [u64::from(self.lane), due.request_id, u64::from(ok)]);
        let is_closed =
            self.idempotent.as_ref().is_some_and(|producer| producer.is_closed(due.shard, due.sequence));
        let outcome = if is_closed && !ok { Outcome::ShardsAdded } else { outcome };
        let is_final = matches!(outcome, Outcome::ShardsAdded);
        let (fate, offset) = match outcome {
            Outcome::Ok(None) if around.excuses.durable => {
                return Err(format!("lane {}: {due:?} is in a log and has no offset", self.lane));
            }
            Outcome::Ok(offset) => {
                self.stuck = false;
                (Fate::Acked, offset)
            }
            Outcome::Refused(code, retry) => (self.excused(&due, &code, retry, around)?, None),
            Outcome::ShardsAdded => {
                self.outdated = true;
                (Fate::Refused, None)
            }
            Outcome::Redirected if around.excuses.cluster => {
                self.redirected = true;
                (Fate::Refused, None)
            }
            Outcome::Redirected => return Err("a single broker redirected a publish".to_owned()),
            Outcome::Number(reason) => (self.number_refused(&due, &reason, around)?, None),
        };
        let fate = if is_final { self.drop_unstored(&due, around.model) } else { self.take_fate(&due, fate) };
        around.model.settle(around.now, (due.shard, due.first, due.count), fate, offset);
        if self.in_flight.is_empty() && self.idempotent.as_mut().is_some_and(IdempotentProducer::resume) {
            self.next_at = around.now + RETRY;
            if self.idempotent.as_ref().is_some_and(|idempotent| idempotent.producer.is_none()) {
                self.lane = around.model.lane();
            }
        }
        Ok(())
    }

    fn take_producer(&mut self, requested: u64, frame: &Frame) -> Result<(), String> {
        match Message::decode(&frame.payload).map_err(|error| error.to_string())? {
            Message::ProducerInitOk(ok) if ok.request_id.0 == requested => {
                self.init = None;
                if let Some(idempotent) = &mut self.idempotent {
                    idempotent.producer = Some(ok.producer_id);
                }
                Ok(())
            }
            Message::Error(error) if error.code == Some(ErrorCode::Unauthenticated) => {
                self.init = None;
                self.token_is_over();
                if let Some(idempotent) = &mut self.idempotent {
                    idempotent.forget();
                }
                Ok(())
            }
            other => Err(format!("not an answer to producer_init: {other:?}")),
        }
    }

    /// Adjusts a reply's fate for an idempotent batch, since another attempt may have been stored or may still be.
    fn take_fate(&mut self, due: &InFlight, fate: Fate) -> Fate {
        let Some((idempotent, sequence)) = self.idempotent.as_mut().zip(due.sequence) else { return fate };
        match fate {
            Fate::Acked => {
                idempotent.acked(due.shard, sequence);
                Fate::Acked
            }
            Fate::Refused => idempotent.refused(due.shard, sequence),
            Fate::Unknown | Fate::Unacked => {
                idempotent.unknown(due.shard, sequence);
                Fate::Unknown
            }
        }
    }

    /// Drops a batch that the shard says no attempt has stored. The model checks that it is in no log.
    fn drop_unstored(&mut self, due: &InFlight, model: &mut Model) -> Fate {
        if let Some((idempotent, sequence)) = self.idempotent.as_mut().zip(due.sequence) {
            model.proven_unstored += u64::from(idempotent.refused(due.shard, sequence) == Fate::Unknown);
            idempotent.close(due.shard, sequence);
        }
        Fate::Refused
    }

    /// Notes that its token has expired, so the broker accepts nothing more from it.
    fn token_is_over(&mut self) {
        self.over = true;
        self.left = 0;
        if let Some(idempotent) = &mut self.idempotent {
            idempotent.give_up();
        }
    }

    /// The fate of a refused publish.
    ///
    /// # Errors
    /// Nothing explains the refusal.
    fn excused(
        &mut self,
        due: &InFlight,
        code: &ErrorCode,
        retry: RetryClass,
        around: &Surroundings<'_>,
    ) -> Result<Fate, String> {
        let excuses = around.excuses;
        let unknown = retry == RetryClass::OutcomeUnknown;
        let excused = match code {
            ErrorCode::Overloaded | ErrorCode::ShardUnavailable => !unknown,
            ErrorCode::Storage | ErrorCode::LeadershipLost if unknown => excuses.unsettled,
            ErrorCode::NotLeader => !unknown && excuses.cluster,
            ErrorCode::QuorumTimeout | ErrorCode::Unacknowledged => unknown && excuses.cluster,
            ErrorCode::Storage => excuses.refused,
            ErrorCode::StaleWidth => {
                // Without proof, a batch in doubt stays so. A broker that is only behind will accept it later.
                self.outdated = self.width != around.model.routed;
                self.idempotent.iter_mut().filter(|_| self.outdated).for_each(IdempotentProducer::give_up);
                self.plan.rerouting != Rerouting::Never && !unknown
            }
            ErrorCode::NotFound => around.catalog.streams[due.shard.0].was_deleted() && !unknown,
            ErrorCode::Unauthenticated => {
                self.token_is_over();
                !unknown
            }
            _ => false,
        };
        if !excused {
            return Err(format!("lane {}: {due:?} was refused with {code} ({retry:?})", self.lane));
        }
        self.stuck = self.idempotent.is_some() && *code == ErrorCode::Storage && retry == RetryClass::Fatal;
        if *code == ErrorCode::NotFound && !excuses.durable {
            self.left = 0;
        }
        if *code == ErrorCode::NotFound
            && let Some(idempotent) = &mut self.idempotent
        {
            idempotent.give_up();
        }
        if excuses.durable {
            self.next_at = self.next_at.max(around.now + RETRY);
        }
        Ok(if unknown { Fate::Unknown } else { Fate::Refused })
    }

    /// The fate of a batch whose sequence number was refused.
    ///
    /// # Errors
    /// Nothing explains the refusal.
    fn number_refused(
        &mut self,
        due: &InFlight,
        reason: &RefusalReason<'_>,
        around: &Surroundings<'_>,
    ) -> Result<Fate, String> {
        let excuses = around.excuses;
        let Some((idempotent, _)) = self.idempotent.as_mut().zip(due.sequence) else {
            return Err(format!("lane {}: {due:?} has no number and {reason:?} is its answer", self.lane));
        };
        let lost = excuses.lossy || around.catalog.streams[due.shard.0].was_deleted();
        let excused = match reason {
            RefusalReason::SequenceGap { expected } if idempotent.is_open(due.shard, *expected) => {
                return Ok(Fate::Refused);
            }
            // Its first batch was refused before this one.
            RefusalReason::UnknownProducer if idempotent.is_open(due.shard, Sequence(0)) => {
                return Ok(Fate::Refused);
            }
            RefusalReason::SequenceGap { .. } => lost,
            RefusalReason::UnknownProducer => lost || excuses.retention,
            RefusalReason::SequenceExpired => excuses.retention,
            _ => false,
        };
        if !excused {
            return Err(format!("lane {}: {due:?} was refused with {reason:?}", self.lane));
        }
        idempotent.give_up();
        Ok(Fate::Refused)
    }

    /// Handles the loss of its connection. Unanswered publishes keep an unknown fate; only idempotent batches are
    /// resent.
    pub fn lost(&mut self, model: &mut Model) {
        if self.is_ready {
            model.abandon(self.lane);
        }
        if let Some(idempotent) = &mut self.idempotent {
            idempotent.lost();
            if self.over {
                idempotent.forget();
            }
        }
        self.wire = None;
        self.is_ready = false;
        self.init = None;
        self.stuck = false;
        self.in_flight.clear();
        self.early.clear();
    }

    /// Handles a refused `auth`. The refusal is final if no better token will come.
    pub(crate) fn refused(&mut self, at: Option<Tick>, model: &mut Model) {
        match at {
            Some(at) => self.retry_at = at,
            None => self.over = true,
        }
        self.lost(model);
    }

    /// The broker ended its half of the stream.
    ///
    /// # Errors
    /// The client had not finished its own half, or publishes are still unanswered.
    pub(crate) fn finished(&mut self, requested: bool) -> Result<(), String> {
        self.wire = None;
        self.is_ready = false;
        if !requested || !self.in_flight.is_empty() {
            return Err(format!("lane {} was ended with {} unanswered", self.lane, self.in_flight.len()));
        }
        Ok(())
    }
}

/// An outage can outlast retention. The shard then forgets the producer, and would take its first batch for a new one.
fn may_be_forgotten(batch: &Batch, around: &Surroundings<'_>) -> bool {
    let sent = around.model.sent_one(batch.shard, batch.first);
    around.excuses.retention
        && batch.maybe
        && batch.sequence == Sequence(0)
        && sent.is_some_and(|sent| sent.at + Duration::from_secs(1) <= around.now)
}

/// A key of the shard: the first of a fixed list that routes there.
pub(crate) fn key_of(shard: u32, shards: u32) -> String {
    let routes = |key: &String| shard_for(Some(key.as_bytes()), shards, KeyMapping::JumpHash).0 == shard;
    (0..).map(|i| format!("k{i}")).find(routes).unwrap_or_default()
}

/// The bytes of a record, at least [`RECORD_HEAD`].
pub(crate) fn record(id: RecordId, shard: ShardKey, len: usize) -> Vec<u8> {
    let mut payload = Vec::with_capacity(len);
    payload.extend_from_slice(&id.lane.to_be_bytes());
    payload.extend_from_slice(&id.seq.to_be_bytes());
    payload.extend_from_slice(&(shard.0 as u32).to_be_bytes());
    payload.extend_from_slice(&shard.1.to_be_bytes());
    payload.resize(len.max(RECORD_HEAD), (id.seq % 251) as u8);
    payload
}

/// Which record a payload is.
///
/// # Errors
/// It is not one of our records, belongs to another shard, or was corrupted in transit.
pub(crate) fn read_record(payload: &[u8], shard: ShardKey) -> Result<RecordId, String> {
    let number = |from: usize, len: usize| -> Option<u64> {
        let bytes = payload.get(from..from + len)?;
        Some(bytes.iter().fold(0, |n, byte| (n << 8) | u64::from(*byte)))
    };
    let read = || {
        let id = RecordId { lane: u32::try_from(number(0, 4)?).ok()?, seq: number(4, 8)? };
        let named = (number(12, 4)? as usize, number(16, 4)? as u32);
        let filled = payload[RECORD_HEAD..].iter().all(|b| u64::from(*b) == id.seq % 251);
        (named == shard && filled).then_some(id)
    };
    read().ok_or_else(|| format!("a record that was never published to {shard:?}: {} bytes", payload.len()))
}

fn encode(
    shard: ShardKey,
    shards: u32,
    payloads: &[Vec<u8>],
    (id, number): (Option<RequestId>, Option<(ProducerId, Sequence)>),
    form: Form,
    around: &mut Surroundings<'_>,
) -> BytesMut {
    let (mut out, json) = (BytesMut::new(), matches!(form, Form::Json));
    let stream = stream_name(shard.0);
    let key = key_of(shard.1, shards);
    if let (true, Some(request_id), Some((producer_id, sequence))) = (json, id, number) {
        let message = PublishIdempotent {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            stream: stream.into(),
            payloads: Records::from_payloads(payloads),
            key: Some(Bytes::from(key)),
            shard: None,
            request_id,
            producer_id,
            sequence,
        };
        Message::PublishIdempotent(message).encode_frame(&mut out);
        return out;
    }
    if json {
        // One half names the shard, the other a key.
        let explicit = payloads.len().is_multiple_of(2);
        let message = PublishBatch {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            stream: stream.into(),
            payloads: Records::from_payloads(payloads),
            key: (!explicit).then(|| Bytes::from(key)),
            shard: explicit.then_some(ShardIndex(shard.1)),
            request_id: id,
            ack: Some(if id.is_some() { AckRequest::PerBatch } else { AckRequest::None }),
        };
        Message::PublishBatch(message).encode_frame(&mut out);
        return out;
    }
    let head = PublishHead {
        tenant: TENANT,
        namespace: NAMESPACE,
        stream: &stream,
        key: Some(key.as_bytes()),
        acked: id.map(|id| (id, AckMode::PerBatch)),
        producer: number,
    };
    let codec = compression::draw(around.compresses, around.rng);
    let records = filters::records(payloads, shard, around);
    match (form, id) {
        (Form::Bundled { routed }, Some(id)) => bundles::encode(&head, id, (shards, routed), &records, codec),
        _ => compression::encode_publish(&head, &records, codec),
    }
}

/// The encoding of a publish. One without an ack is never bundled.
#[derive(Clone, Copy)]
enum Form {
    Json,
    Binary,
    Bundled { routed: bool },
}

/// The contents of a reply.
#[derive(Debug)]
enum Outcome {
    Redirected,
    Ok(Option<u64>),
    Refused(ErrorCode, RetryClass),
    /// The shard count is outdated, and no attempt was stored.
    ShardsAdded,
    Number(RefusalReason<'static>),
}

/// Decodes a reply. If `damage` was injected, a shard that waits for a repair counts as unavailable.
fn read_reply(frame: &Frame, damage: bool) -> Result<(u64, Outcome, bool), String> {
    let refused = |code, retry, detail: Option<ErrorDetail>| {
        let waits = damage && detail.is_some_and(|detail| detail.reason.as_deref() == Some("repair_pending"));
        Outcome::Refused(if waits { ErrorCode::ShardUnavailable } else { code }, retry)
    };
    if Flags(frame.flags).contains(Flags::PUBLISH_ACK) {
        let ack = PublishAck::decode(frame.flags, &frame.payload).map_err(|error| error.to_string())?;
        let outcome = match ack.outcome {
            AckOutcome::Ok { offset } => Outcome::Ok(offset.map(|o| o.0)),
            AckOutcome::Error { code: Some(AckCode { detail: Some(detail), .. }), .. }
                if detail.reason.as_deref() == Some(SHARDS_ADDED) =>
            {
                Outcome::ShardsAdded
            }
            AckOutcome::Error { code: Some(code), .. } => refused(code.code, code.retry, code.detail),
            AckOutcome::Error { code: None, .. } => return Err("a refusal without a code".to_owned()),
        };
        return Ok((ack.request_id.0, outcome, false));
    }
    match Message::decode(&frame.payload).map_err(|error| error.to_string())? {
        Message::PublishOk(m) => Ok((m.request_id.0, Outcome::Ok(m.offset.map(|o| o.0)), true)),
        Message::PublishError(m) => match (m.code, m.retry) {
            (Some(code), Some(retry)) => Ok((m.request_id.0, refused(code, retry, m.detail), true)),
            _ => Err("a refusal without a code".to_owned()),
        },
        Message::PublishRefused(m) => {
            let reason = match m.reason {
                RefusalReason::NotLeader { .. } => return Ok((m.request_id.0, Outcome::Redirected, true)),
                RefusalReason::SequenceGap { expected } => RefusalReason::SequenceGap { expected },
                RefusalReason::UnknownProducer => RefusalReason::UnknownProducer,
                RefusalReason::SequenceExpired => RefusalReason::SequenceExpired,
                RefusalReason::SequenceReused => RefusalReason::SequenceReused,
                other => return Err(format!("a publish was refused with {other:?}")),
            };
            Ok((m.request_id.0, Outcome::Number(reason), true))
        }
        other => Err(format!("not an answer to a publish: {}", other.type_name())),
    }
}
