//! Publishes to and from other brokers. Scope: part of [`Publishes`].
//! Invariants: forwards use the shard's ordinary queue, so a change of owner keeps their order.

use std::sync::Arc;

use felix_wire::client::{AckOwner, Entry, Records};
use felix_wire::error_code::RetryClass;

use super::{Acks, InFlight, Publishes, Receipt, Sent, routed_by};
use crate::access::Granted;
use crate::admin_messages::Owner;
use crate::count::counters::Counter;
use crate::count::tenants::TenantSlot;
use crate::id::{JobToken, ShardId};
use crate::route::{Place, RouteError};
use crate::session::Part;
use crate::session::acks::{AckSlot, Outcome};
use crate::session::refusal::Refusal;
use crate::shard::mail::{Ids, Job};
use crate::turn::context::{Context, Origin};
use crate::turn::forward::{Forwarder, Response, Token, Work};

/// A publish from another broker.
pub(crate) struct Forwarded {
    pub records: Records,
    pub acked: bool,
    /// Repeated ids are left out.
    pub once: bool,
}

impl Publishes {
    /// Takes a publish that another broker has forwarded.
    pub(crate) fn serve_forward(
        &mut self,
        from: Forwarder,
        place: &Granted<Place>,
        Forwarded { records, acked, once }: Forwarded,
        cx: &mut Context,
    ) {
        let (origin, tenant, bytes) = (Origin::Peer(from.ticket), TenantSlot::SHARED, records.encoded_len());
        let receipt = Receipt { origin, tenant, bytes, publishes: 0, records: 0, payload_bytes: 0 };
        let token = self.track(receipt, if acked { Acks::Remote } else { Acks::None }, false, cx);
        // It must not overtake an earlier one that was handed back.
        if self.moved_at.get(&place.get().shard).is_some_and(|moved_at| from.generation < *moved_at) {
            return self.hand_back(token, cx);
        }
        let routed_by = routed_by(place.get(), acked);
        let has_ids = || {
            records
                .iter()
                .any(|record| Entry::has_headers(record) && Entry::stored(record, true).id().is_some())
        };
        let is_durable =
            || cx.env.routes.route(place.get().shard.stream).is_some_and(|route| route.is_durable());
        let ids = match once {
            true => Ids::Check,
            false if records.is_annotated() && has_ids() && is_durable() => Ids::Remember,
            false => Ids::None,
        };
        self.enqueue(place.get(), Job { routed_by, ids, ..Job::new(token, records, None) }, cx);
    }

    /// Takes the outcome of a forward, and resumes its queue.
    pub(crate) fn finish_forward(
        &mut self,
        shard: ShardId,
        token: JobToken,
        response: Response,
        cx: &mut Context,
    ) {
        let moved = response == Response::Moved;
        match (response, cx.env.routes.owner(shard)) {
            (Response::Moved, _) => cx.env.counters.add(Counter::PublishesBounced, 1),
            (Response::Published { base, logged }, Some(Owner::Node { node, addr, generation })) => {
                let (node_id, addr) =
                    (node.as_str().to_owned().into(), addr.as_deref().map(|addr| addr.to_owned().into()));
                let owner = Arc::new(AckOwner { node_id, addr, generation: *generation });
                self.complete(token, Outcome::Forwarded { base, logged, owner }, cx);
            }
            (Response::Published { base, logged }, _) => {
                self.complete(token, Outcome::Written { base, logged, appended_ms: 0 }, cx)
            }
            (Response::Refused(refusal), _) if refusal.retry == RetryClass::OutcomeUnknown => {
                self.doubt(token, *refusal, cx)
            }
            (Response::Refused(refusal), _) => self.refuse(token, *refusal, cx),
            (Response::Deduplicated(duplicates), _) => {
                self.complete(token, Outcome::Deduplicated(duplicates), cx)
            }
            (Response::Reply(_), _) => self.doubt(token, Refusal::link_failed(), cx),
        }
        let Some(queue) = self.queues.get_mut(&shard) else { return };
        queue.finish_forward(token, moved, cx.env.now);
        // Otherwise `resume` follows, and shares the credit among the queues.
        if queue.queued() > 0 && (!cx.outbound.waiting || !queue.listed) {
            self.run_queue(shard, cx);
        }
    }

    /// Runs the queues that hold publishes back, starting with a different queue each time.
    pub(crate) fn resume(&mut self, cx: &mut Context) {
        for at in 0..self.blocked.len() {
            self.run_queue(self.blocked[at], cx);
        }
        if !self.blocked.is_empty() {
            self.blocked.rotate_left(1);
        }
    }

    /// Forwards the next publish of a queue, or redirects it if it may not be forwarded.
    pub(super) fn forward_one(&mut self, shard: ShardId, cx: &mut Context) -> Sent {
        let Some(queue) = self.queues.get_mut(&shard) else { return Sent::Nothing };
        // Sending to a newer owner before the queue is rerouted could overtake the forwards in flight.
        let current = matches!(cx.env.routes.owner(shard), Some(Owner::Node { generation, .. }) if *generation == queue.generation);
        let Some(job) = queue.peek().filter(|_| current) else { return Sent::Nothing };
        let InFlight { credential, acks, receipt, .. } = &self.in_flight[job.token.0 as usize];
        if let Some(credential) = credential {
            let (acked, records) = (!matches!(acks, Acks::None), job.records.clone());
            let work = if job.ids == Ids::Check {
                Work::PublishOnce { acked, records }
            } else {
                Work::Publish { acked, records }
            };
            if !cx.forward(shard, Token::Publish(job.token), Some(credential), work, job.routed_by) {
                return Sent::Nothing;
            }
            queue.forward();
        } else if let Some((_, job)) = queue.send() {
            queue.published(cx.env.now);
            if matches!(receipt.origin, Origin::Peer(_)) {
                self.moved_at.insert(shard, queue.generation);
                // If the shard came back while later forwards were still queued, they would overtake this one.
                let origin = |token: JobToken| self.in_flight[token.0 as usize].receipt.origin;
                let later = queue.expire(|token| matches!(origin(token), Origin::Peer(_)));
                for job in std::iter::once(job).chain(later) {
                    self.hand_back(job.token, cx);
                }
            } else {
                self.redirect(shard, &job, cx);
            }
        }
        Sent::One
    }

    /// Returns a forward to its sender. Passing it on could deadlock, because the new owner's queue may be waiting for it.
    fn hand_back(&mut self, token: JobToken, cx: &mut Context) {
        if let Origin::Peer(ticket) = self.in_flight.remove(token.0 as usize).receipt.origin {
            cx.respond(ticket, Response::Moved);
        }
    }

    /// Refuses a publish to another broker's shard. An idempotent producer gets the owner's address.
    pub(super) fn redirect(&mut self, shard: ShardId, job: &Job, cx: &mut Context) {
        let refusal = match cx.env.routes.owner(shard) {
            Some(Owner::Node { node, addr, generation }) if job.producer.is_some() => {
                let (node, addr, generation) = (node.as_str(), addr.as_deref(), *generation);
                Refusal::of_idempotent(&RouteError::OtherNode { node, addr, generation })
            }
            _ => Refusal::other_node(),
        };
        self.refuse(job.token, refusal, cx);
    }
}

impl From<Outcome> for Response {
    fn from(outcome: Outcome) -> Response {
        match outcome {
            Outcome::Written { base, logged, .. } | Outcome::Forwarded { base, logged, .. } => {
                Response::Published { base, logged }
            }
            Outcome::Deduplicated(duplicates) => Response::Deduplicated(duplicates),
            Outcome::Refused(refusal) => Response::Refused(refusal),
        }
    }
}

/// The acks of the publishes that were joined into one batch.
pub(super) fn split(outcome: &Outcome, parts: &[Part]) -> impl Iterator<Item = (AckSlot, Outcome)> {
    let mut before = 0;
    parts.iter().filter_map(move |part| {
        let outcome = outcome.after(before);
        before += u64::from(part.records);
        Some((part.ack?, outcome))
    })
}
