//! Decides which orders to delete a replica reach the brokers.
//! Invariants: none does while a restored catalog is unconfirmed; a replica that conflicts with its leader may hold the
//! last copy of acknowledged records, and is deleted only after an operator has accepted that loss.

use felix_control::{Lifecycle, Quorum, ReplicaPhase, Salted};

use super::change::Edit;
use super::{Cause, Decision, Shard, Supervisor};

impl Shard {
    /// The replicas that may hold records which the shard has lost, although the row does not know and no operator has
    /// given them up: members that have diverged, and replicas that were set aside and so could not help in a repair.
    fn new_conflicts(&self) -> impl Iterator<Item = Salted> {
        let has_lost_records = self.reports.iter().any(|report| report.status.lost_records > 0);
        self.row.quorum.iter().flat_map(move |quorum| {
            let diverged = self.reports.iter().filter(|report| report.status.phase == ReplicaPhase::Diverged);
            let set_aside = quorum.set_aside.iter().filter(move |_| has_lost_records).cloned();
            let holders = diverged.map(|report| quorum.current(&report.node_id)).chain(set_aside);
            holders
                .filter(|replica| !quorum.conflicts.contains(replica) && !quorum.forfeited.contains(replica))
        })
    }
}

impl Supervisor {
    /// Takes the deletion orders that must wait for an operator out of a decision. Every decision passes through here.
    pub(super) fn guard(&self, mut decision: Decision) -> Decision {
        let shard = self.shards.get(&decision.row.shard_ref());
        let Some(quorum) = decision.row.quorum.as_mut() else { return decision };
        // The report that shows a conflict is gone once the replica has been replaced.
        for replica in shard.into_iter().flat_map(Shard::new_conflicts) {
            if !quorum.conflicts.contains(&replica) {
                quorum.conflicts.push(replica);
            }
        }
        quorum.deletions.retain(|order| !quorum.conflicts.contains(order));
        if self.policy.unconfirmed {
            quorum.withheld.append(&mut quorum.deletions);
        }
        decision
    }

    /// Writes a new conflict into the row, where it outlasts the replica's rebuild and any restart.
    pub(super) fn record_conflict(shard: &Shard) -> Option<Decision> {
        let replica = shard.new_conflicts().next()?;
        let mut edit = Edit::new(&shard.row);
        edit.quorum.conflicts.push(replica.clone());
        Some(edit.finish(Cause::Conflict, &replica.node_id, ""))
    }

    /// Undoes a rebuild that has copied nothing and has no source left, because its old files are now the last copy.
    pub(super) fn undo_stranded_rebuild(&self, shard: &Shard, quorum: &Quorum) -> Option<Decision> {
        let old = quorum.set_aside.iter().find(|old| !quorum.conflicts.contains(old))?;
        let is_empty = |node_id: &String| {
            self.replica(shard, node_id).is_some_and(|status| {
                status.end == 0 && status.replica.is_some() && shard.is_lost(node_id, status)
            })
        };
        let has_left = |node_id| {
            self.brokers.get(node_id).is_none_or(|broker| broker.node.status.lifecycle == Lifecycle::Left)
        };
        (is_empty(&old.node_id) && shard.row.members().all(|member| is_empty(member) || has_left(member)))
            .then(|| {
                let mut edit = Edit::new(&shard.row);
                edit.reinstate(old);
                edit.finish(Cause::Aborted, &shard.row.leader, &old.node_id)
            })
    }

    /// Drops the deletion orders that were carried out, or whose broker was removed, and issues those that were withheld.
    pub(super) fn update_deletions(&self, shard: &Shard, quorum: &Quorum) -> Option<Decision> {
        let done =
            |order: &Salted| shard.deleted.contains(order) || !self.brokers.contains_key(&order.node_id);
        let releases = !self.policy.unconfirmed && !quorum.withheld.is_empty();
        (releases || quorum.deletions.iter().any(done)).then(|| {
            let mut edit = Edit::new(&shard.row);
            let Quorum { deletions, withheld, .. } = &mut edit.quorum;
            deletions.retain(|order| !done(order));
            deletions.append(withheld);
            edit.finish(Cause::Progress, &shard.row.leader, "")
        })
    }
}
