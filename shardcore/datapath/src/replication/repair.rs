//! Gets damaged batches from other replicas, and supplies them. Scope: one [`Repairs`] per core.
//!
//! A read that meets damage waits while `borrow` gets the same offsets from another member, which `lend`s them. In the
//! background, `maintenance::segment_repair` copies the damaged segment through the same reads.
//! Invariants: a replica keeps its role and its vote throughout. Nothing here is stored: after a restart or a move, a
//! reader or the scrub finds the damage again.
//! Not here: finding damage that no reader meets (`maintenance::scrub`), rebuilding a whole replica (the control plane).

mod borrow;
mod lend;

use std::collections::VecDeque;

use felix_logstore::engine::ReadId;
use felix_logstore::record::Batch;
use felix_replica::{Body, Message, Repair, Session};
use felix_runtime::clock::Tick;
use felix_wire::id::{NodeId, Offset};
use slab::Slab;

use super::{ReplicaLog, Replicas};
use crate::cluster::Envelope;
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::{LogAt, Logs, PageFor, PageLoss};

#[derive(Default)]
pub(super) struct Repairs {
    /// Oldest first. Each belongs to a read in flight or to a log, which bounds their number.
    needs: Vec<borrow::Need>,
    searches_started: u64,
    loans: Slab<lend::Loan>,
    events: VecDeque<RepairEvent>,
    pub due: Option<Tick>,
}

/// What a repair needs from the rest of the core.
pub(crate) enum RepairEvent {
    /// Complete the read as if its log had returned these batches.
    Borrowed { at: LogAt, read: ReadId, batches: Vec<Batch> },
    /// No member has supplied the page in time.
    Failed { page: PageFor, loss: PageLoss },
    /// A member can use this shard's batches only once its log is compacted up to `end`.
    CompactionNeeded { shard: ShardId, end: Offset },
}

/// The other party of a request about a local log.
#[derive(Clone)]
struct Exchange {
    at: LogAt,
    /// It may be this broker, which then reads its log again or turns to the object store.
    member: NodeId,
    session: Session,
}

impl Repairs {
    fn wake_at(&mut self, time: Tick) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }
}

impl Replicas {
    /// Whether `run_searches` must be called now.
    #[inline]
    pub(crate) fn take_repairs_due(&mut self, now: Tick) -> bool {
        self.repairs.due.take_if(|due| *due <= now).is_some() && !self.closed
    }

    /// Call it after every method of this module, until it returns `None`.
    pub(crate) fn poll_repair(&mut self) -> Option<RepairEvent> {
        self.repairs.events.pop_front()
    }

    /// Takes a member's message about a repair.
    pub(crate) fn receive_repair(
        &mut self,
        slot: usize,
        member: NodeId,
        message: Message,
        logs: &mut Logs,
        env: &Env,
    ) {
        let replica = &self.all[slot];
        if let Body::Repair { log, repair } = message.body
            && let Some(files) = replica.files.as_ref().filter(|_| replica.hears(&member))
        {
            let exchange = Exchange { at: files.logs[log], member, session: message.session };
            self.handle_repair(exchange, repair, logs, env);
        }
    }

    fn handle_repair(&mut self, exchange: Exchange, message: Repair, logs: &mut Logs, env: &Env) {
        match message {
            _ if self.closed => {}
            Repair::Borrow { offsets, cleaned } => self.lend(exchange, offsets, cleaned, logs, env),
            Repair::GetTerms { from } => {
                if let Some(terms) = self.terms(exchange.at, from) {
                    self.send_repair(&exchange, terms, logs, env);
                }
            }
            Repair::Lent { batches, cleaned } => self.take_loan(&exchange, &batches, cleaned, logs, env),
            Repair::Terms { spans, committed } => self.take_terms(&exchange, &spans, committed, env),
            Repair::Lacks { until } => self.take_refusal(&exchange, until, env),
        }
    }

    fn send_repair(&mut self, exchange: &Exchange, repair: Repair, logs: &mut Logs, env: &Env) {
        let Some(&ReplicaLog { slot, log }) = self.by_log.get(&exchange.at) else { return };
        let replica = &self.all[slot];
        if exchange.member == replica.node {
            return self.handle_repair(exchange.clone(), repair, logs, env);
        }
        if let Some(peer) = env.routes.cluster.peer(&exchange.member, &replica.route)
            && let Some(shard) = replica.route.key_at(&exchange.member)
            // The request is repeated, so a page need not add to a backlog.
            && !(matches!(repair, Repair::Lent { .. }) && self.congested.contains(&peer))
        {
            let message = Message { session: exchange.session, body: Body::Repair { log, repair } };
            self.outbox.push_back(Envelope { peer, shard, message });
        }
    }
}
