//! Repairs damaged batches from other replicas and from object stores. Scope: one [`Repairs`] per core.
//!
//! A read that meets damage waits while `borrow` gets the same offsets from another member, which `lend`s them. In the
//! background, `rewrite` copies the damaged segment through the same reads, and replaces it with the copy.
//! Invariants: a replica keeps its role and its vote throughout. Nothing here is stored: after a restart or a move, a
//! reader or the scrub finds the damage again.
//! Not here: finding damage that no reader meets (`scrub`), rebuilding a whole replica (the control plane).

mod borrow;
mod lend;
mod rewrite;

use std::collections::BTreeMap;

use felix_logstore::engine::{ReadError, ReadId};
use felix_replica::{Body, Message, Repair, Session};
use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_wire::id::NodeId;
use slab::Slab;

use super::Hosts;
use super::replicas::ReplicaLog;
use crate::cluster::Envelope;
use crate::env::Env;
use crate::shard::mail::PageLoss;
use crate::store::{LogAt, PageReader};

#[derive(Default)]
pub(super) struct Repairs {
    /// Oldest first. Each belongs to a read in flight or to a log, which bounds their number.
    needs: Vec<borrow::Need>,
    searches_started: u64,
    loans: Slab<lend::Loan>,
    damage: BTreeMap<LogAt, rewrite::Damage>,
    due: Option<Tick>,
}

/// The other party of a request about a local log.
#[derive(Clone)]
pub(super) struct Exchange {
    pub at: LogAt,
    /// It may be this broker, which then reads its log again or turns to the object store.
    pub member: NodeId,
    pub session: Session,
}

impl Repairs {
    pub fn due(&self) -> Option<Tick> {
        self.due
    }

    fn wake_at(&mut self, time: Tick) {
        self.due = Some(self.due.map_or(time, |due| due.min(time)));
    }
}

impl Hosts {
    /// Takes the steps that are due.
    #[inline]
    pub(super) fn run_repairs(&mut self, env: &Env) {
        if self.repairs.due.take_if(|due| *due <= env.now).is_some() && !self.replicas.closed {
            self.run_searches(env);
            self.run_rewrites(env);
        }
    }

    /// Starts a repair if a read has failed on damage. Returns `Some` if that also takes care of the reader.
    pub(super) fn start_repair(
        &mut self,
        at: LogAt,
        read: ReadId,
        error: &ReadError,
        env: &Env,
    ) -> Option<()> {
        let store = self.store().filter(|_| env.routes.cluster.batch_repair)?;
        let (segment, offsets) = match *error {
            ReadError::Damaged { segment, from, next, .. } => (segment, from..next),
            // A bad sector fails the whole read, so it could be anywhere in the segment.
            ReadError::Disk { segment, error: DiskError::Io { .. } } if self.has_other_members(at) => {
                (segment, store.log(at)?.offsets_of(segment)?)
            }
            _ => return None,
        };
        let reader = store.reader_of(read);
        self.note_damage(at, segment, offsets.clone(), env);
        match reader {
            // Compaction reads each record twice, and two members' copies of a compacted range can differ.
            Some(PageReader::Loan { .. } | PageReader::Cleaner { .. }) => return None,
            Some(PageReader::Scrub { volume }) => {
                self.store_mut()?.take_read(read);
                let loss = PageLoss::Damaged { from: offsets.start, next: offsets.end };
                self.read_failed(at, loss, env.now);
                self.scrub.page_read(volume, Err(&loss));
            }
            _ if self.has_other_members(at) => self.borrow(at, read, offsets, env)?,
            _ => return None,
        }
        self.report_read_error(at, error, env);
        Some(())
    }

    /// Takes a member's request or response.
    pub(super) fn handle_repair(&mut self, exchange: Exchange, message: Repair, env: &Env) {
        match message {
            _ if self.replicas.closed => None,
            Repair::Borrow { offsets, cleaned } => self.lend(exchange, offsets, cleaned, env),
            Repair::GetTerms { from } => self.send_terms(&exchange, from, env),
            Repair::Lent { batches, cleaned } => self.take_loan(&exchange, &batches, cleaned, env),
            Repair::Terms { spans, committed } => self.take_terms(&exchange, &spans, committed, env),
            Repair::Lacks { until } => self.take_refusal(&exchange, until, env),
        };
    }

    fn send_repair(&mut self, exchange: &Exchange, repair: Repair, env: &Env) -> Option<()> {
        let ReplicaLog { slot, log } = *self.replicas.by_log.get(&exchange.at)?;
        let replica = &self.replicas.all[slot];
        if exchange.member == replica.node {
            self.handle_repair(exchange.clone(), repair, env);
            return Some(());
        }
        let peer = env.routes.cluster.peer(&exchange.member, &replica.route)?;
        let shard = replica.route.key_at(&exchange.member)?;
        // The request is repeated, so a page need not add to a backlog.
        if !(matches!(repair, Repair::Lent { .. }) && self.replicas.congested.contains(&peer)) {
            let body = Body::Repair { log, repair };
            let message = Message { session: exchange.session, body };
            self.replicas.outbox.push_back(Envelope { peer, shard, message });
        }
        Some(())
    }

    fn has_other_members(&self, at: LogAt) -> bool {
        self.replicas.owner(at).is_some_and(|replica| replica.route.assignment.members.len() > 1)
    }
}
