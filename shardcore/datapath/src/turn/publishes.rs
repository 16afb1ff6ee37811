//! Publishes in flight between sessions and shards. Scope: one per core. Owns: the queues and the credit at other cores.
//! Invariants: a queue keeps submit order; a publish to another core holds credit until it is answered; every publish is
//! completed once, even after its connection closes; unacked publishes wait without a deadline, unless `shed` is on or
//! their owner is unreachable; the Kafka listener decides how long its batches wait.
//!
//! A shard that waits for its disk or its replicas keeps the credit of its publishes. Each queue therefore has credit of its
//! own, and shares the credit of the pair of cores only beyond that.

mod forwarding;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::mailbox::{CoreSet, Credit};
use felix_runtime::quic::{ConnKey, StreamId};
use felix_wire::client::Records;
use felix_wire::id::{CoreId, Generation, Offset};
use slab::Slab;

use super::context::{Context, Mail, Origin};
use super::forward::Response;
use super::publish_queue::PublishQueue;
use super::traced;
use crate::access::Principal;
use crate::admin_messages::Owner;
use crate::count::counters::Counter;
use crate::count::load::Stage;
use crate::count::tenants::{TenantCount, TenantSlot};
use crate::env::Env;
use crate::growth::ANY_COUNT;
use crate::id::{JobToken, Resource, ShardId};
use crate::kafka::{self, Interest};
use crate::projection::hash::Map;
use crate::projection::producer::native_sequence;
use crate::route::{ELSEWHERE, Place};
use crate::session::acks::{AckSlot, Outcome};
use crate::session::metadata::check_directives;
use crate::session::refusal::Refusal;
use crate::session::{Part, Publish, PublishRun};
use crate::shard::mail::{FromShard, Ids, Job, Served, ShardInput, ShardOutput, ToShard};
use crate::spans::Commit;
pub(crate) use forwarding::Forwarded;

/// Each queue's own credit is this fraction (1/n) of a pair's.
const OWN_CREDIT_PART: u32 = 8;
/// Behind a publish that has waited this long, bundled batches are copied, so that they keep no whole frames alive.
const SLOW_AFTER: Duration = Duration::from_millis(50);

/// The publishes that a core has accepted and not yet completed.
pub(crate) struct Publishes {
    in_flight: Slab<InFlight>,
    queues: Map<ShardId, PublishQueue>,
    /// The latest generation at which a shard was elsewhere when a forward for it was handed back.
    moved_at: Map<ShardId, Generation>,
    /// Queues that hold publishes back.
    blocked: Vec<ShardId>,
    /// By destination core: the credit, and the queues that wait for it.
    credits: Vec<Credit>,
    credit_queues: Vec<VecDeque<ShardId>>,
    /// The cores whose queue may not be empty.
    queued_for: CoreSet,
    /// What a new queue gets, unless a pair has too little to divide.
    own_credit: Option<Credit>,
}

/// Where some publishes came from, and their size. A forward is counted by the broker that received it from the client.
#[derive(Clone, Copy, Debug)]
struct Receipt {
    origin: Origin,
    tenant: TenantSlot,
    publishes: usize,
    records: u32,
    bytes: usize,
    payload_bytes: usize,
}

#[derive(Debug)]
struct InFlight {
    receipt: Receipt,
    acks: Acks,
    /// Set if it may be forwarded.
    credential: Option<Arc<Principal>>,
    /// When it stops waiting in its queue, if it is acked or its connection has closed.
    deadline: Tick,
    credit: Option<CreditSource>,
    /// Set if it has sampled records.
    commit: Option<Box<Commit>>,
}

#[derive(Clone, Copy, Debug)]
enum CreditSource {
    PublishQueue,
    /// Shared by all queues to this core.
    Pair(CoreId),
}

#[derive(Debug)]
enum Acks {
    None,
    One(AckSlot),
    /// Publishes that were joined into one batch.
    Run(Box<[Part]>),
    /// The broker that forwarded it, or the Kafka listener, owes the ack.
    Remote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    One,
    /// The queue is empty or closed, or waits for a link.
    Nothing,
    /// The queue is now queued for credit.
    NoCredit,
}

impl Receipt {
    fn new(conn: ConnKey, stream: StreamId, tenant: TenantSlot, records: &Records) -> Receipt {
        Receipt::of(Origin::Client { conn, stream }, tenant, records)
    }

    fn of(origin: Origin, tenant: TenantSlot, records: &Records) -> Receipt {
        let (bytes, payload_bytes) = (records.encoded_len(), records.payload_bytes());
        Receipt { origin, tenant, publishes: 1, records: records.count(), bytes, payload_bytes }
    }

    fn count_written(&self, cx: &mut Context) {
        cx.env.counters.add(Counter::PublishesWritten, self.publishes as u64);
        cx.clients.tenants().add(self.tenant, TenantCount::PublishedRecords, u64::from(self.records));
        cx.clients.tenants().add(self.tenant, TenantCount::PublishedBytes, self.payload_bytes as u64);
    }

    /// Completes the publishes at their session.
    fn complete(&self, acks: impl Iterator<Item = (AckSlot, Outcome)>, cx: &mut Context) {
        let Origin::Client { conn, stream } = self.origin else { return };
        let Some(session) = cx.clients.get(conn) else { return };
        if session.settle(stream, self.publishes, self.bytes, acks) {
            cx.clients.touch(conn, stream);
        }
    }
}

impl Publishes {
    pub(crate) fn new(env: &Env) -> Publishes {
        let credit = |_| Credit::new(env.limits.pair_credit_items, env.limits.pair_credit_bytes as u64);
        let own_items = env.limits.pair_credit_items / OWN_CREDIT_PART;
        let own_bytes = env.limits.pair_credit_bytes as u64 / u64::from(OWN_CREDIT_PART);
        Publishes {
            own_credit: (own_items > 0).then(|| Credit::new(own_items, own_bytes)),
            in_flight: Slab::new(),
            queues: Map::default(),
            moved_at: Map::default(),
            blocked: Vec::new(),
            credits: (0..env.cores).map(credit).collect(),
            credit_queues: vec![VecDeque::new(); usize::from(env.cores)],
            queued_for: CoreSet::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.in_flight.len()
    }

    /// Takes a granted publish.
    pub(crate) fn publish(&mut self, conn: ConnKey, mut publish: Publish, cx: &mut Context) {
        let mut commit = None;
        if cx.clients.spans.is_some() {
            let origin = Origin::Client { conn, stream: publish.stream };
            commit = traced::begin_publish(origin, publish.place.get().shard, &publish.records, cx);
        }
        if publish.producer.is_none() && publish.ids == Ids::None && commit.is_none() {
            let receipt = Receipt::new(conn, publish.stream, publish.tenant, &publish.records);
            let part = Part { records: receipt.records, ack: publish.ack };
            let Served::Later(records) =
                self.append_now(receipt, publish.place.get(), publish.records, &[part], cx)
            else {
                return;
            };
            publish.records = records;
        }
        self.submit(conn, publish, commit, cx);
    }

    /// Takes a Kafka client's batch, which is never forwarded.
    pub(crate) fn publish_kafka(&mut self, publish: kafka::Publish, cx: &mut Context) {
        let kafka::Publish { call, tenant, place, records, producer, has_directives, split } = publish;
        let token = self.track(Receipt::of(Origin::Kafka(call), tenant, &records), Acks::Remote, false, cx);
        if cx.clients.spans.is_some() {
            self.in_flight[token.0 as usize].commit =
                traced::begin_publish(Origin::Kafka(call), place.get().shard, &records, cx);
        }
        let route = if has_directives { cx.env.routes.route(place.get().shard.stream) } else { None };
        match route
            .map_or(Ok(Ids::None), |route| check_directives(&records, route, false, cx.hosts.logs(), &cx.env))
        {
            Ok(ids) => self.enqueue(
                place.get(),
                Job { ids, split, is_kafka: true, ..Job::new(token, records, producer) },
                cx,
            ),
            Err(refusal) => self.refuse(token, refusal, cx),
        }
    }

    /// Takes consecutive publishes to one shard.
    pub(crate) fn publish_run(&mut self, conn: ConnKey, run: PublishRun, cx: &mut Context) {
        let PublishRun { stream, tenant, place, records, parts } = run;
        let receipt = Receipt { publishes: parts.len(), ..Receipt::new(conn, stream, tenant, &records) };
        let Served::Later(mut rest) = self.append_now(receipt, place.get(), records, &parts, cx) else {
            return;
        };
        let is_acked = parts[0].ack.is_some();
        if parts.iter().all(|part| part.ack.is_some() == is_acked) {
            let (routed_by, publishes) = (routed_by(place.get(), is_acked), parts.len() as u32);
            let token =
                self.track(receipt, if is_acked { Acks::Run(parts.into()) } else { Acks::None }, true, cx);
            return self.enqueue(
                place.get(),
                Job { routed_by, publishes, ..Job::new(token, rest, None) },
                cx,
            );
        }
        for Part { records, ack } in parts {
            let (records, after) = rest.split_at_record(records);
            rest = after;
            self.submit(
                conn,
                Publish { stream, tenant, place, records, producer: None, ids: Ids::None, ack },
                None,
                cx,
            );
        }
    }

    /// Takes a shard's reply to a publish, or its notice of room, and resumes the queue.
    pub(crate) fn handle(&mut self, reply: FromShard, cx: &mut Context) {
        let shard = reply.shard;
        if self.take_reply(reply, cx) {
            self.run_queue(shard, cx);
        }
    }

    /// Gives returned credit to the waiting queues, one publish each in turn.
    pub(crate) fn serve_credit(&mut self, cx: &mut Context) {
        for owner in std::mem::take(&mut self.queued_for).map(usize::from) {
            while let Some(shard) = self.credit_queues[owner].pop_front() {
                let Some(queue) = self.queues.get_mut(&shard) else { continue };
                queue.queued_for_credit = false;
                match self.send_one(shard, cx) {
                    Sent::One => self.wait_for_credit(shard),
                    // The queue queued itself again. For the same owner, it keeps its place.
                    Sent::NoCredit if self.credit_queues[owner].back() == Some(&shard) => {
                        self.credit_queues[owner].rotate_right(1);
                        break;
                    }
                    Sent::NoCredit | Sent::Nothing => {}
                }
            }
        }
    }

    /// Points every queue at its shard's current owner.
    pub(crate) fn reroute(&mut self, cx: &mut Context) {
        self.moved_at.retain(|shard, _| cx.env.routes.owner(*shard).is_some());
        for shard in self.queues.keys().copied().collect::<Vec<_>>() {
            self.reroute_queue(shard, cx);
        }
    }

    /// Expires and retries what the queues hold back.
    pub(crate) fn sweep(&mut self, cx: &mut Context) {
        let mut parked = 0;
        for shard in std::mem::take(&mut self.blocked) {
            let Some(queue) = self.queues.get_mut(&shard) else { continue };
            queue.listed = false;
            let due = queue.next_timeout().is_some_and(|at| at <= cx.env.now);
            self.expire_queue(shard, cx);
            if due {
                self.reroute_queue(shard, cx);
            } else {
                self.run_queue(shard, cx);
            }
            parked += self.queues.get(&shard).map_or(0, PublishQueue::queued_publishes);
        }
        cx.env.counters.set(Counter::PublishesParked, parked);
        self.queues.retain(|_, queue| !queue.is_idle());
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn queues(&self) -> &Map<ShardId, PublishQueue> {
        &self.queues
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn credits(&self) -> &[Credit] {
        &self.credits
    }

    fn queue(&mut self, place: &Place) -> &mut PublishQueue {
        let queue = self.queues.entry(place.shard).or_insert_with(|| {
            let mut queue = PublishQueue::new(place.core, place.generation);
            queue.own_credit.clone_from(&self.own_credit);
            queue
        });
        queue.reroute(place.core, place.generation);
        queue
    }

    /// Completes publishes without tracking them, if their queue holds nothing back and the host appends them now.
    fn append_now(
        &mut self,
        receipt: Receipt,
        place: &Place,
        records: Records,
        parts: &[Part],
        cx: &mut Context,
    ) -> Served<(), Records> {
        if place.core != cx.env.core {
            return Served::Later(records);
        }
        let (queue, count) = (self.queue(place), parts.len() as u32);
        let Some(at) = queue.at_once() else { return Served::Later(records) };
        let mut next = match cx.hosts.append_now(place, at..at.behind(count), records, &cx.env) {
            Served::Now(base) => base,
            Served::Later(records) => return Served::Later(records),
        };
        queue.passed(count);
        let acks = parts.iter().filter_map(|part| {
            let base = next;
            next = Offset(base.0 + u64::from(part.records));
            part.ack.map(|slot| (slot, Outcome::Written { base, logged: false, appended_ms: 0 }))
        });
        receipt.count_written(cx);
        receipt.complete(acks, cx);
        Served::Now(())
    }

    fn submit(&mut self, conn: ConnKey, publish: Publish, commit: Option<Box<Commit>>, cx: &mut Context) {
        let Publish { stream, tenant, place, records, producer, ids, ack } = publish;
        let receipt = Receipt::new(conn, stream, tenant, &records);
        let token = self.track(receipt, ack.map_or(Acks::None, Acks::One), producer.is_none(), cx);
        if commit.is_some() {
            self.in_flight[token.0 as usize].commit = commit;
        }
        let producer = producer.map(|(id, sequence)| (id, native_sequence(sequence)));
        let job = Job {
            routed_by: routed_by(place.get(), ack.is_some()),
            ids,
            ..Job::new(token, records, producer)
        };
        if producer.is_some() && place.get().core == ELSEWHERE {
            return self.redirect(place.get().shard, &job, cx);
        }
        self.enqueue(place.get(), job, cx);
    }

    #[inline]
    fn track(&mut self, receipt: Receipt, acks: Acks, may_forward: bool, cx: &mut Context) -> JobToken {
        let deadline = cx.env.now + cx.env.limits.publish_queue_wait;
        if matches!(receipt.origin, Origin::Client { .. }) {
            cx.clients.memory.unsettled_bytes += receipt.bytes;
        }
        let credential = if may_forward { cx.credential(receipt.origin) } else { None };
        JobToken(self.in_flight.insert(InFlight {
            receipt,
            acks,
            credential,
            deadline,
            credit: None,
            commit: None,
        }) as u64)
    }

    #[inline]
    fn enqueue(&mut self, place: &Place, mut job: Job, cx: &mut Context) {
        if cx.env.limits.shed
            && let InFlight { receipt, acks: Acks::None, .. } = self.in_flight[job.token.0 as usize]
            && !self.queue(place).is_open()
            && !cx.outbound.is_cut_off(place.shard, &cx.env)
        {
            cx.env.counters.add(Counter::PublishesShed, receipt.publishes as u64);
            cx.clients.tenants().add(receipt.tenant, TenantCount::Shed, receipt.publishes as u64);
            return self.complete(job.token, Outcome::Refused(Box::new(Refusal::overloaded(0))), cx);
        }
        let InFlight { acks, deadline, .. } = &self.in_flight[job.token.0 as usize];
        let (is_bundled, deadline) = (matches!(acks, Acks::One(AckSlot::Bundled(_))), *deadline);
        let queue = self.queue(place);
        if queue.is_idle() {
            queue.deadline_min = deadline;
        } else if is_bundled && deadline > queue.deadline_min + SLOW_AFTER {
            job.records = job.records.into_detached();
        }
        queue.submit(job);
        self.run_queue(place.shard, cx);
    }

    /// Sends what the queue and the credit allow.
    fn run_queue(&mut self, shard: ShardId, cx: &mut Context) {
        if self.queues.get(&shard).is_some_and(|queue| !queue.queued_for_credit || queue.own_credit.is_some())
        {
            while self.send_one(shard, cx) == Sent::One {}
        }
        if let Some(queue) = self.queues.get_mut(&shard)
            && queue.queued() > 0
            && !std::mem::replace(&mut queue.listed, true)
        {
            self.blocked.push(shard);
        }
    }

    fn send_one(&mut self, shard: ShardId, cx: &mut Context) -> Sent {
        let Some(queue) = self.queues.get_mut(&shard) else { return Sent::Nothing };
        let Some(bytes) = queue.next_bytes() else { return Sent::Nothing };
        if queue.owner == ELSEWHERE {
            return self.forward_one(shard, cx);
        }
        if cx.has_moved && cx.holds.contains_key(&shard) {
            return Sent::Nothing;
        }
        let origin = |job: &Job| self.in_flight[job.token.0 as usize].receipt.origin;
        if cx.kafka.is_some()
            && let Some(job) = queue.take_next_if(|job| cx.interest(origin(job)) == Interest::Withdrawn)
        {
            self.refuse(job.token, Refusal::unavailable("not_ready"), cx);
            return Sent::One;
        }
        let credit = if queue.owner == cx.env.core {
            None
        } else if queue.own_credit.as_mut().is_some_and(|credit| credit.take(bytes as u64)) {
            Some(CreditSource::PublishQueue)
        } else if !queue.queued_for_credit && self.credits[usize::from(queue.owner.0)].take(bytes as u64) {
            Some(CreditSource::Pair(queue.owner))
        } else {
            self.wait_for_credit(shard);
            return Sent::NoCredit;
        };
        let Some((at, job)) = queue.send() else { return Sent::Nothing };
        let Job { token, publishes, .. } = job;
        if cx.hosts.timings().is_due(Stage::Queue) {
            time(Stage::Queue, self.in_flight[token.0 as usize].deadline, cx);
        }
        let to = ToShard { shard, generation: queue.generation, what: ShardInput::Publish { at, job } };
        if credit.is_some() {
            cx.env.counters.add(Counter::CrossCorePublishes, publishes.into());
            self.in_flight[token.0 as usize].credit = credit;
            cx.post(queue.owner, Mail::ToShard(to));
        } else if let Served::Now(reply) = cx.hosts.publish(to, &cx.env) {
            // A bounce must close the queue before the rest of its queue is sent.
            self.take_reply(reply, cx);
        }
        Sent::One
    }

    fn wait_for_credit(&mut self, shard: ShardId) {
        let Some(queue) = self.queues.get_mut(&shard) else { return };
        if queue.owner == ELSEWHERE {
            // It was rerouted while it waited for a core.
            return;
        }
        if queue.next_bytes().is_some() && !std::mem::replace(&mut queue.queued_for_credit, true) {
            self.credit_queues[usize::from(queue.owner.0)].push_back(shard);
            self.queued_for.insert(queue.owner.0);
        }
    }

    /// Returns whether the queue holds publishes back.
    fn take_reply(&mut self, reply: FromShard, cx: &mut Context) -> bool {
        let mut queue = self.queues.get_mut(&reply.shard);
        let token = match reply.what {
            ShardOutput::Published { token, .. }
            | ShardOutput::Deduplicated { token, .. }
            | ShardOutput::Refused { token, .. }
            | ShardOutput::Unknown { token, .. }
            | ShardOutput::Bounced { job: Job { token, .. }, .. } => token,
            ShardOutput::Room => {
                return queue.is_some_and(|queue| {
                    queue.room();
                    queue.queued() > 0
                });
            }
            _ => unreachable!("not a reply to a publish"),
        };
        let Some(publish) = self.in_flight.get_mut(token.0 as usize) else { return false };
        let credit = match publish.credit.take() {
            Some(CreditSource::PublishQueue) => queue.as_mut().and_then(|queue| queue.own_credit.as_mut()),
            Some(CreditSource::Pair(core)) => Some(&mut self.credits[usize::from(core.0)]),
            None => None,
        };
        if let Some(credit) = credit {
            credit.give(publish.receipt.bytes as u64);
        }
        if let ShardOutput::Bounced { job, why } = reply.what {
            cx.env.counters.add(Counter::PublishesBounced, job.publishes.into());
            let Some(queue) = queue else {
                self.refuse(token, Refusal::unavailable("moving"), cx);
                return false;
            };
            queue.bounced(job, why, cx.env.now);
            return true;
        }
        let holds_back = queue.is_some_and(|queue| {
            queue.deadline_min = publish.deadline;
            queue.published(cx.env.now);
            queue.queued() > 0
        });
        match reply.what {
            ShardOutput::Published { base, logged, appended_ms, .. } => {
                self.complete(token, Outcome::Written { base, logged, appended_ms }, cx)
            }
            ShardOutput::Deduplicated { duplicates, .. } => {
                self.complete(token, Outcome::Deduplicated(duplicates), cx)
            }
            ShardOutput::Refused { why, .. } => {
                self.refuse(token, Refusal::not_written_here(why, &cx.env), cx)
            }
            ShardOutput::Unknown { why, .. } => self.doubt(token, Refusal::outcome_unknown(why), cx),
            _ => unreachable!("handled above"),
        }
        holds_back
    }

    /// Resumes a queue at the shard's current owner, or refuses what it holds. Publishes in flight bounce and are refused then.
    fn reroute_queue(&mut self, shard: ShardId, cx: &mut Context) {
        let Some(queue) = self.queues.get_mut(&shard) else { return };
        let refusal = match cx
            .forward_place(shard)
            .map_or_else(|| cx.retry_place(shard, Resource::Stream, false), Ok)
        {
            Ok(place) => {
                queue.reroute(place.core, place.generation);
                queue.handle_timeout(cx.env.now);
                return self.run_queue(shard, cx);
            }
            Err(_) if matches!(cx.env.routes.owner(shard), Some(Owner::Node { .. })) => {
                Refusal::unavailable("stale")
            }
            Err(refusal) => refusal,
        };
        for job in queue.expire(|_| true) {
            self.refuse(job.token, refusal.clone(), cx);
        }
    }

    fn expire_queue(&mut self, shard: ShardId, cx: &mut Context) {
        let Some(queue) = self.queues.get_mut(&shard) else { return };
        let cut_off =
            cx.outbound.is_cut_off(shard, &cx.env) || queue.owner == ELSEWHERE && queue.is_unserved();
        let expired = queue.expire(|token| {
            let InFlight { receipt, acks, deadline, .. } = &self.in_flight[token.0 as usize];
            match cx.interest(receipt.origin) {
                Interest::Withdrawn => true,
                Interest::Awaited => false,
                Interest::Optional => {
                    *deadline <= cx.env.now
                        && (cut_off || !matches!(acks, Acks::None) || !cx.is_open(receipt.origin))
                }
            }
        });
        let cluster = &cx.env.routes.cluster;
        let refusal = if cut_off {
            Refusal::unavailable("owner_unavailable")
        } else if queue.is_unserved()
            && (cluster.replicas.contains_key(&shard)
                || cluster.tiers.contains_key(&shard.stream)
                || cx.env.routes.route(shard.stream).is_some_and(|route| route.growth.is_some()))
        {
            Refusal::not_ready(&cx.env.routes, shard)
        } else {
            Refusal::overloaded(
                u64::try_from(cx.env.limits.publish_queue_wait.as_millis() / 4).unwrap_or(u64::MAX),
            )
        };
        for Job { token, .. } in expired {
            let Receipt { tenant, publishes, .. } = self.in_flight[token.0 as usize].receipt;
            cx.env.counters.add(Counter::PublishesExpired, publishes as u64);
            cx.clients.tenants().add(tenant, TenantCount::Expired, publishes as u64);
            self.refuse(token, refusal.clone(), cx);
        }
    }

    fn refuse(&mut self, token: JobToken, refusal: Refusal, cx: &mut Context) {
        let Some(InFlight { receipt, acks, .. }) = self.in_flight.get(token.0 as usize) else { return };
        let counter =
            if matches!(acks, Acks::None) { Counter::PublishesDropped } else { Counter::PublishesRefused };
        cx.clients.tenants().add(receipt.tenant, TenantCount::Refused, receipt.publishes as u64);
        cx.env.counters.add(counter, receipt.publishes as u64);
        self.complete(token, Outcome::Refused(Box::new(refusal)), cx);
    }

    /// Fails a publish that may have been written.
    fn doubt(&mut self, token: JobToken, refusal: Refusal, cx: &mut Context) {
        let Some(InFlight { receipt, .. }) = self.in_flight.get(token.0 as usize) else { return };
        cx.env.counters.add(Counter::PublishesUnknown, receipt.publishes as u64);
        self.complete(token, Outcome::Refused(Box::new(refusal)), cx);
    }

    fn complete(&mut self, token: JobToken, outcome: Outcome, cx: &mut Context) {
        let Some(InFlight { receipt, acks, deadline, commit, .. }) =
            self.in_flight.try_remove(token.0 as usize)
        else {
            return;
        };
        if let Some(commit) = commit {
            traced::end_publish(&commit, &outcome, cx);
        }
        match receipt.origin {
            Origin::Peer(ticket) => return cx.respond(ticket, Response::from(outcome)),
            Origin::Client { .. } => cx.clients.memory.unsettled_bytes -= receipt.bytes,
            Origin::Kafka(_) => {}
        }
        if !matches!(outcome, Outcome::Refused(_)) {
            receipt.count_written(cx);
            if cx.hosts.timings().is_due(Stage::Total) {
                time(Stage::Total, deadline, cx);
            }
        }
        match acks {
            Acks::One(slot) => receipt.complete(std::iter::once((slot, outcome)), cx),
            Acks::Run(parts) => receipt.complete(forwarding::split(&outcome, &parts), cx),
            Acks::Remote if let Origin::Kafka(call) = receipt.origin => {
                let now = cx.env.now;
                cx.kafka(|listener| listener.published(call, outcome, now));
            }
            Acks::None | Acks::Remote => receipt.complete(std::iter::empty(), cx),
        }
    }
}

/// Refusing a publish without an ack would lose it, so it is stored where it was routed, even after shards were added.
fn routed_by(place: &Place, acked: bool) -> u32 {
    if acked { place.routed_by } else { ANY_COUNT }
}

/// Records the time since a publish with this deadline was parsed.
fn time(stage: Stage, deadline: Tick, cx: &mut Context) {
    cx.hosts.timings().add(stage, (cx.env.now + cx.env.limits.publish_queue_wait).saturating_since(deadline));
}
