//! Chooses the brokers of replicated shards.
//! Invariants: brokers that are down still count, so an outage never lowers a shard's replica count; a member is replaced
//! only while the shard has no voters. Not here: voters and leader changes (`supervisor`).

use felix_control::{AssignmentState, Quorum};

use super::{Placement, PlannedPlacement, Planner, ShardFacts, Standing, Unplaceable};
use crate::limits::VOTERS_MAX;

impl Planner<'_> {
    /// Places a new shard, with a quorum if it asks for one and at least two brokers can hold replicas.
    pub(super) fn place_new(&mut self, shard: &ShardFacts) -> Result<PlannedPlacement, Unplaceable> {
        if !shard.wants_quorum {
            return self.place(shard, false);
        }
        let capable = self.capable(shard);
        let wanted = shard.replication_factor.min(VOTERS_MAX) as usize;
        if capable.len() < wanted && capable.iter().any(|&i| self.nodes[i].facts.just_started) {
            return Err(Unplaceable::ClusterStarting);
        }
        let count = wanted.min(capable.len());
        if count > 1 && capable.iter().filter(|&&i| self.nodes[i].has_room()).count() < count {
            return Err(Unplaceable::NoRoom);
        }
        self.place(shard, count > 1)
    }

    /// The brokers that can hold a replica of the shard.
    pub(super) fn capable(&self, shard: &ShardFacts) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|&i| self.nodes[i].facts.replicates && self.nodes[i].in_region(shard))
            .collect()
    }

    /// Replaces the members that went away before a new shard got its voters. Without a spare broker they stay, unless
    /// they are gone for good.
    pub(super) fn replace_absent(
        &mut self,
        shard: &ShardFacts,
        placement: &Placement,
        quorum: &Quorum,
    ) -> Option<PlannedPlacement> {
        if *quorum != Quorum::default() {
            return None;
        }
        let absent: Vec<&String> =
            placement.members().filter(|id| self.is_gone(id) || !self.replicates(id)).collect();
        let mut members: Vec<String> = placement.members().cloned().collect();
        for id in absent {
            let others = members.iter().filter(|member| *member != id);
            let kept = others.filter_map(|member| self.index.get(member.as_str()).copied()).collect();
            let mut spares = self.capable(shard);
            spares.retain(|&i| self.nodes[i].facts.standing == Standing::Eligible);
            if let Some(spare) = self.followers(shard, 1, kept, spares).pop() {
                members.iter_mut().filter(|name| *name == id).for_each(|name| name.clone_from(&spare));
            } else if !self.replicates(id) && members.len() > 1 {
                members.retain(|member| member != id);
            }
        }
        members.iter().ne(placement.members()).then(|| PlannedPlacement {
            key: shard.key.clone(),
            incarnation: shard.incarnation,
            leader: members.remove(0),
            replicas: members,
            state: AssignmentState::Active,
            routing: shard.routing,
            replaces: Some(placement.generation),
            quorum: Some(Quorum::default()),
            core: None,
        })
    }

    fn replicates(&self, node_id: &str) -> bool {
        self.index.get(node_id).is_some_and(|&i| self.nodes[i].facts.replicates)
    }
}
