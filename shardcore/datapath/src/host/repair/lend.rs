//! Responds to members that cannot read a part of their logs. Scope: part of [`Repairs`](super::Repairs).
//! Invariants: a replica lends in any role, even while it opens or after it has halted; it reports that it lacks a range
//! only if its log ends earlier, or has a bad checksum there that the object store cannot make up for.

use std::ops::Range;

use felix_logstore::record::{Batch, BatchKind};
use felix_replica::Repair;
use felix_wire::id::Offset;

use super::Exchange;
use crate::env::Env;
use crate::host::Hosts;
use crate::host::commit::committed_in;
use crate::host::replicas::ReplicaLog;
use crate::shard::mail::PageLoss;
use crate::store::replica_disk::to_replica;
use crate::store::{PageFor, PageReader};

const PAGE_BYTES: usize = 1 << 20;
/// Pages that a core reads for borrowers at once. Further requests are dropped, and their senders repeat them.
const LOANS_MAX: usize = 32;
/// Terms in one response. The borrower needs only those next to its damage.
const SPANS_MAX: usize = 256;

/// A page that is being read for a member.
pub(super) struct Loan {
    exchange: Exchange,
    from: Offset,
    /// How far the log was compacted when the read began.
    cleaned: Offset,
}

impl Hosts {
    pub(super) fn lend(
        &mut self,
        exchange: Exchange,
        offsets: Range<Offset>,
        cleaned: Offset,
        env: &Env,
    ) -> Option<()> {
        let (at, from) = (exchange.at, offsets.start);
        let ReplicaLog { slot, log: index } = *self.replicas.by_log.get(&at)?;
        let (replica, store) = (&self.replicas.all[slot], self.shared.store.as_mut()?);
        let (log, protocol) = (store.log(at)?, replica.protocol.as_ref().filter(|_| !replica.failed));
        if from >= committed_in(log).end {
            protocol.is_none_or(|protocol| protocol.ends()[index] <= from).then_some(())?;
            return self.send_repair(&exchange, Repair::Lacks { until: offsets.end }, env);
        }
        if let Some(protocol) = protocol {
            self.cleaner.require(replica.id, cleaned.min(protocol.committed(index)));
        }
        let loans = &mut self.repairs.loans;
        let is_repeated = |loan: &Loan| {
            loan.exchange.at == at && loan.exchange.member == exchange.member && loan.from == from
        };
        if offsets.is_empty() || loans.len() >= LOANS_MAX || loans.iter().any(|(_, loan)| is_repeated(loan)) {
            return None;
        }
        let reader =
            PageReader::Loan { slot: loans.insert(Loan { exchange, from, cleaned: log.cleaned().end() }) };
        store.read(at, PageFor { shard: replica.id, reader, from, life: 0 }, offsets.end, PAGE_BYTES);
        Some(())
    }

    /// Sends the page that `lend` requested.
    pub(in crate::host) fn loan_read(
        &mut self,
        slot: usize,
        read: Result<&[Batch], &PageLoss>,
        env: &Env,
    ) -> Option<()> {
        let Loan { exchange, cleaned, .. } = self.repairs.loans.try_remove(slot)?;
        let replica = self.replicas.owner(exchange.at)?;
        // An offline repair replaces damaged records with skips, and its replica never runs again.
        let is_sound = |batch: &&Batch| !(replica.failed && batch.head().kind == BatchKind::Skip);
        let response = match read {
            Ok([first, ..]) if !is_sound(&first) => Repair::Lacks { until: first.head().end() },
            Ok(batches @ [_, ..]) => {
                let sound = batches.iter().take_while(is_sound);
                Repair::Lent {
                    batches: sound.map(|batch| to_replica(batch, replica.route.first_term)).collect(),
                    cleaned,
                }
            }
            Err(&PageLoss::Damaged { next, .. }) => Repair::Lacks { until: next },
            _ => return None,
        };
        self.send_repair(&exchange, response, env)
    }

    pub(super) fn send_terms(&mut self, exchange: &Exchange, from: Offset, env: &Env) -> Option<()> {
        let ReplicaLog { slot, log } = *self.replicas.by_log.get(&exchange.at)?;
        let replica = &mut *self.replicas.all[slot];
        let (mut spans, committed) = match &replica.protocol {
            Some(protocol) => (protocol.history(log).spans().collect(), protocol.committed(log)),
            None if replica.failed => (Vec::new(), Offset(0)),
            None => {
                let search = replica.files.as_mut()?.disk.term_search(log)?;
                (search.spans_for(from)?, search.committed)
            }
        };
        spans.retain(|span| span.offsets.end >= from);
        spans.truncate(SPANS_MAX);
        self.send_repair(exchange, Repair::Terms { spans, committed }, env)
    }
}
