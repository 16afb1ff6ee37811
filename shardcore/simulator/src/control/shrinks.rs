//! Lowers a shard's replication factor by one, and raises it again once the replica is deleted. Scope: part of [`Control`].
//! Invariants: like the real control plane, it takes a vote away only after one remaining replica has been verified.

use felix_datapath::cluster::ReplicaReport;
use felix_datapath::id::ShardId;
use felix_replica::{Member, Voter};
use felix_wire::id::NodeId;

use super::Control;

impl Control {
    /// Whether `node` follows, and every member has a working replica that votes.
    pub(crate) fn can_shrink(&self, shard: ShardId, node: &NodeId) -> bool {
        let Some(assignment) = self.view.assignments.get(&shard) else { return false };
        let votes = |member: &Member| {
            let report = self
                .report(&member.node, shard)
                .filter(|report| report.salt == member.salt && !report.damaged);
            let voter =
                report.and_then(|report| Some(Voter { node: member.node.clone(), replica: report.replica? }));
            voter.is_some_and(|voter| assignment.voters.contains(&voter))
        };
        assignment.leader != *node
            && assignment.next_voters.is_empty()
            && !self.is_shrinking(shard)
            && assignment.members.iter().all(votes)
    }

    pub(crate) fn is_shrinking(&self, shard: ShardId) -> bool {
        self.shrinks.contains_key(&shard)
    }

    /// Orders the verification that lets `node` leave.
    pub(crate) fn shrink(&mut self, shard: ShardId, node: &NodeId) -> Option<()> {
        let assignment = self.view.assignments.get_mut(&shard)?;
        assignment.revision += 1;
        self.shrinks.insert(shard, assignment.member(node)?.clone());
        self.view.verifications.insert(shard, assignment.revision);
        Some(())
    }

    pub(super) fn continue_shrink(&mut self, shard: ShardId, leader: &ReplicaReport) -> Option<()> {
        let leaver = self.shrinks.get(&shard)?.clone();
        let current =
            self.view.assignments.get(&shard).filter(|assignment| assignment.next_voters.is_empty())?;
        let stayers: Vec<Voter> =
            current.voters.iter().filter(|voter| voter.node != leaver.node).cloned().collect();
        let (votes, leads) = (stayers.len() < current.voters.len(), current.leader == leaver.node);
        let is_deleted = !current.members.contains(&leaver);
        let order = self.view.verifications.get(&shard);
        let is_verified = stayers.iter().any(|Voter { node, .. }| {
            let is_in_sync = *node == current.leader
                || leader.followers.iter().any(|follower| follower.node == *node && follower.in_sync);
            is_in_sync && self.report(node, shard).is_some_and(|report| Some(&report.verified) == order)
        });
        let is_damaged =
            stayers.iter().any(|voter| self.report(&voter.node, shard).is_some_and(|report| report.damaged));
        let assignment = self.view.assignments.get_mut(&shard)?;
        if votes && (is_deleted || leads || is_damaged || is_verified && self.is_healing) {
            self.shrinks.remove(&shard);
            self.view.verifications.remove(&shard);
        } else if votes && is_verified {
            assignment.revision += 1;
            (assignment.next_voters, assignment.voters_generation) = (stayers, assignment.revision);
        } else if !votes && !is_deleted && !leads {
            assignment.revision += 1;
            assignment.members.iter_mut().find(|member| **member == leaver)?.salt = assignment.revision;
            self.view.deletions.push((shard, leaver));
            self.view.verifications.remove(&shard);
            self.replicas_dropped += 1;
        }
        Some(())
    }
}
