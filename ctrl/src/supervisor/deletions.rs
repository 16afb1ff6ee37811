//! Decides which orders to delete a replica reach the brokers.
//! Invariants: none does while a restored catalog is unconfirmed.

use felix_wire::control::{Quorum, Salted};

use super::change::Edit;
use super::{Cause, Decision, Shard, Supervisor};

impl Supervisor {
    /// Withholds a decision's deletion orders if the catalog is unconfirmed. Every decision passes through here.
    pub(super) fn guard(&self, mut decision: Decision) -> Decision {
        if let Some(quorum) = decision.row.quorum.as_mut().filter(|_| self.policy.unconfirmed) {
            quorum.withheld.append(&mut quorum.deletions);
        }
        decision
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
