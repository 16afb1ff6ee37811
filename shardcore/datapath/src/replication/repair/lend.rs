//! Responds to members that cannot read a part of their logs. Scope: part of [`Repairs`](super::Repairs).
//! Invariants: a replica lends in any role, even while it opens or after it has halted; it reports that it lacks a range
//! only if its log ends earlier, or has a bad checksum there that the object store cannot make up for.

use std::ops::Range;

use felix_logstore::record::{Batch, BatchKind};
use felix_replica::Repair;
use felix_wire::id::Offset;

use super::{Exchange, RepairEvent};
use crate::env::Env;
use crate::logs::commit::committed_in;
use crate::logs::replica_disk::to_replica;
use crate::logs::{LogAt, Logs, PageFor, PageLoss, PageReader};
use crate::replication::{ReplicaLog, Replicas};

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

impl Replicas {
    pub(super) fn lend(
        &mut self,
        exchange: Exchange,
        offsets: Range<Offset>,
        cleaned: Offset,
        logs: &mut Logs,
        env: &Env,
    ) {
        let (at, from) = (exchange.at, offsets.start);
        let Some((&ReplicaLog { slot, log: index }, log)) = self.by_log.get(&at).zip(logs.log(at)) else {
            return;
        };
        let replica = &self.all[slot];
        let (shard, protocol) = (replica.id, replica.protocol().filter(|_| !replica.failed));
        if from >= committed_in(log).end {
            if protocol.is_none_or(|protocol| protocol.ends()[index] <= from) {
                self.send_repair(&exchange, Repair::Lacks { until: offsets.end }, logs, env);
            }
            return;
        }
        if let Some(protocol) = protocol {
            let end = cleaned.min(protocol.committed(index));
            self.repairs.events.push_back(RepairEvent::CompactionNeeded { shard, end });
        }
        let loans = &mut self.repairs.loans;
        let is_repeated = |loan: &Loan| {
            loan.exchange.at == at && loan.exchange.member == exchange.member && loan.from == from
        };
        if offsets.is_empty() || loans.len() >= LOANS_MAX || loans.iter().any(|(_, loan)| is_repeated(loan)) {
            return;
        }
        let reader =
            PageReader::Loan { slot: loans.insert(Loan { exchange, from, cleaned: log.cleaned().end() }) };
        logs.read(at, PageFor { shard, reader, from, instance: 0 }, offsets.end, PAGE_BYTES);
    }

    /// Sends the page that was read for a member.
    pub(crate) fn loan_read(
        &mut self,
        slot: usize,
        read: Result<&[Batch], &PageLoss>,
        logs: &mut Logs,
        env: &Env,
    ) {
        let Some(Loan { exchange, cleaned, .. }) = self.repairs.loans.try_remove(slot) else { return };
        let Some(replica) = self.owner(exchange.at) else { return };
        // An offline repair replaces damaged records with skips, and its replica never runs again.
        let is_sound = |batch: &&Batch| !(replica.failed && batch.head().kind == BatchKind::Skip);
        let reply = match read {
            Ok([first, ..]) if !is_sound(&first) => Repair::Lacks { until: first.head().end() },
            Ok(batches @ [_, ..]) => {
                let sound = batches.iter().take_while(is_sound);
                Repair::Lent {
                    batches: sound.map(|batch| to_replica(batch, replica.route.first_term)).collect(),
                    cleaned,
                }
            }
            Err(&PageLoss::Damaged { next, .. }) => Repair::Lacks { until: next },
            _ => return,
        };
        self.send_repair(&exchange, reply, logs, env);
    }

    /// The reply to a request for the terms from `from` on, if they are known yet.
    pub(super) fn terms(&mut self, at: LogAt, from: Offset) -> Option<Repair> {
        let ReplicaLog { slot, log } = *self.by_log.get(&at)?;
        let replica = &mut *self.all[slot];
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
        Some(Repair::Terms { spans, committed })
    }
}
