//! Counter requests, idempotent or not. Scope: one per stream. Owns: its producer, the next sequence number of each
//! shard, and the add whose outcome is pending.
//! Invariants: one idempotent add is open at a time, and is resent with the same sequence number until its outcome is
//! known; the history records it as one operation however often it is sent.
//! Not here: the stream (`super`), checking the responses (`history::register`).

use std::collections::BTreeMap;

use bytes::BytesMut;
use felix_runtime::clock::Tick;
use felix_wire::client::{CounterAdd, CounterGet, Message, ProducerInit};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::{ProducerId, RequestId, Sequence};

use super::{Refused, Ticket};
use crate::catalog::cache_name;
use crate::client::Surroundings;
use crate::history::register::{Outcome, SumOp, SumOpReply};
use crate::request_plan::{CounterPlan, shard_of};
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};

/// An idempotent add whose outcome is not known yet.
#[derive(Clone, Copy, Debug)]
struct Open {
    key: u32,
    op: usize,
    delta: i64,
    sequence: u64,
    /// It is in flight.
    sent: bool,
    /// When it was first sent, and to which incarnation of the cache.
    call: Tick,
    incarnation: u64,
}

impl Open {
    /// Whether this is operation `op` on `key`.
    fn is(&self, key: u32, op: usize) -> bool {
        (self.key, self.op) == (key, op)
    }
}

/// The counter workload of one request stream.
#[derive(Debug)]
pub(crate) struct CounterWorkload {
    plan: CounterPlan,
    producer: Option<ProducerId>,
    requested_producer: bool,
    next: BTreeMap<u32, u64>,
    open: Option<Open>,
    /// For a workload that reads every counter: the keys that it has yet to read. The last one is next.
    unread: Vec<u32>,
}

impl CounterWorkload {
    /// A workload that has added nothing yet.
    pub(crate) fn new(plan: CounterPlan) -> CounterWorkload {
        CounterWorkload {
            plan,
            producer: None,
            requested_producer: false,
            next: BTreeMap::new(),
            open: None,
            unread: (0..plan.keys).rev().collect(),
        }
    }

    /// Whether an add has no outcome yet and will be resent.
    pub(crate) fn owes(&self) -> bool {
        self.open.is_some()
    }

    /// Whether it has a request to send now. `new`: it may start a new operation.
    pub(crate) fn may_request(&self, new: bool) -> bool {
        match self.open {
            Some(open) => !open.sent,
            None => new && !self.requested_producer,
        }
    }

    /// The next request.
    pub(crate) fn request(
        &mut self,
        request_id: RequestId,
        around: &mut Surroundings<'_>,
        out: &mut BytesMut,
    ) -> Ticket {
        if let Some(open) = &mut self.open {
            open.sent = true;
            let open = *open;
            let number = self.producer.map(|producer| (producer, Sequence(open.sequence)));
            self.add(open.key, open.delta, (number, request_id), out);
            return Ticket::Sum(open.key, open.op);
        }
        if self.plan.idempotent && self.producer.is_none() {
            self.requested_producer = true;
            Message::ProducerInit(ProducerInit { request_id }).encode_frame(out);
            return Ticket::Producer;
        }
        let rng = &mut *around.rng;
        let key = match self.plan.reads_all {
            true => self.unread.pop().expect("each final read has a key"),
            false => rng.below(u64::from(self.plan.keys)) as u32,
        };
        if self.plan.reads_all || rng.chance(200_000) {
            let op = around.histories.call_sum((self.plan.cache, key), around.now, SumOp::Get);
            let (tenant_id, namespace) = (TENANT.into(), NAMESPACE.into());
            let (cache, name) = (cache_name(self.plan.cache).into(), format!("k{key}").into());
            Message::CounterGet(CounterGet { tenant_id, namespace, cache, key: name, request_id })
                .encode_frame(out);
            return Ticket::Sum(key, op);
        }
        let delta = draw_delta(rng);
        let op = around.histories.call_sum((self.plan.cache, key), around.now, SumOp::Add(delta));
        let mut number = None;
        if let Some(producer) = self.producer {
            let sequence = self.next.get(&shard_of(key, self.plan.shards)).copied().unwrap_or(0);
            let (call, incarnation) = (around.now, around.catalog.caches[self.plan.cache].incarnation);
            self.open = Some(Open { key, op, delta, sequence, sent: true, call, incarnation });
            number = Some((producer, Sequence(sequence)));
        }
        self.add(key, delta, (number, request_id), out);
        Ticket::Sum(key, op)
    }

    fn add(
        &self,
        key: u32,
        delta: i64,
        (number, request_id): (Option<(ProducerId, Sequence)>, RequestId),
        out: &mut BytesMut,
    ) {
        let add = CounterAdd {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            cache: cache_name(self.plan.cache).into(),
            key: format!("k{key}").into(),
            delta,
            request_id,
            producer_id: number.map(|(producer, _)| producer),
            sequence: number.map(|(_, sequence)| sequence),
            id: None,
        };
        Message::CounterAdd(add).encode_frame(out);
    }

    /// Handles a response.
    ///
    /// # Errors
    /// It is not a valid response to this request.
    pub(crate) fn handle_reply(
        &mut self,
        ticket: Ticket,
        message: &Message<'_>,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        match (ticket, message) {
            (Ticket::Producer, Message::ProducerInitOk(ok)) => {
                (self.producer, self.requested_producer) = (Some(ok.producer_id), false);
            }
            (Ticket::Sum(key, op), Message::CounterValue(value)) => {
                let incarnation = around.catalog.caches[self.plan.cache].incarnation;
                if let Some(open) =
                    self.open.filter(|open| open.is(key, op) && open.incarnation != incarnation)
                {
                    // It may also have counted in the cache that was deleted.
                    around.histories.call_sum((self.plan.cache, key), open.call, SumOp::Add(open.delta));
                }
                self.settled(key, op);
                let sum_outcome = Outcome::Replied(around.now, SumOpReply::Sum(value.value));
                around.histories.sum_done((self.plan.cache, key), op, sum_outcome);
            }
            // A recreated cache does not know the producers of its previous incarnation.
            (Ticket::Sum(key, op), Message::PublishRefused(_))
                if around.catalog.caches[self.plan.cache].was_deleted() =>
            {
                self.forget(key, op);
            }
            (Ticket::Sum(..), Message::PublishRefused(refused)) => {
                return Err(format!("{:?}: the number is refused: {:?}", self.open, refused.reason));
            }
            (ticket, other) => return Err(format!("{} is no answer to {ticket:?}", other.type_name())),
        }
        Ok(())
    }

    /// Closes an idempotent add whose outcome is now known.
    fn settled(&mut self, key: u32, op: usize) {
        if let Some(open) = self.open.take_if(|open| open.is(key, op)) {
            self.next.insert(shard_of(key, self.plan.shards), open.sequence + 1);
        }
    }

    /// Gives up an open add after its cache was deleted: its outcome is unknown, and its sequence number no longer
    /// applies.
    fn forget(&mut self, key: u32, op: usize) {
        if self.open.take_if(|open| open.is(key, op)).is_some() {
            (self.producer, self.next) = (None, BTreeMap::new());
        }
    }

    /// Handles a request that was refused or whose response was lost.
    pub(crate) fn refused(&mut self, ticket: Ticket, refused: &Refused, around: &mut Surroundings<'_>) {
        let (key, op) = match ticket {
            Ticket::Sum(key, op) => (key, op),
            Ticket::Producer => return self.requested_producer = false,
            _ => return,
        };
        if self.plan.reads_all {
            self.unread.push(key);
        }
        let history = (self.plan.cache, key);
        if refused.code == ErrorCode::NotFound && self.open.is_some_and(|open| open.is(key, op)) {
            return self.forget(key, op);
        }
        if refused.code == ErrorCode::InvalidRequest {
            // Nothing was added, so the sequence number can be reused.
            self.open.take_if(|open| open.is(key, op));
            let sum_outcome = Outcome::Replied(around.now, SumOpReply::Overflow);
            return around.histories.sum_done(history, op, sum_outcome);
        }
        match self.open.as_mut().filter(|open| open.is(key, op)) {
            Some(open) => open.sent = false,
            None => around.histories.sum_done(history, op, refused.outcome()),
        }
    }
}

/// Mostly small, but sometimes large enough to bring the sum near its limit.
fn draw_delta(rng: &mut felix_runtime::sim::SimRng) -> i64 {
    match rng.below(50) {
        0 => i64::MAX,
        1 => i64::MIN,
        small => small as i64 - 10,
    }
}
