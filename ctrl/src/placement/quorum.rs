//! Chooses the brokers of replicated shards.
//! Invariants: brokers that are down still count, so an outage never lowers a shard's replica count; a member is replaced
//! only while it has no vote. Not here: voters and leader changes (`supervisor`).

use felix_wire::control::{AssignmentState, Quorum};

use super::{PlannedSeat, Planner, Seat, ShardFacts, Standing, Unplaceable, hash_shard};
use crate::limits::VOTERS_MAX;

impl<'a> Planner<'a> {
    /// Places a new shard, with a quorum if it asks for one and at least two brokers can hold replicas.
    pub(super) fn first_seat(&mut self, shard: &'a ShardFacts) -> Result<PlannedSeat, Unplaceable> {
        if !shard.wants_quorum {
            return self.seat(shard, false);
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
        self.seat(shard, count > 1)
    }

    /// The brokers that can hold a replica of the shard.
    pub(super) fn capable(&self, shard: &ShardFacts) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|&i| self.nodes[i].facts.replicates && self.nodes[i].in_region(shard))
            .collect()
    }

    /// Replaces the members that went away before they got a vote. Without a spare broker they stay, unless they are gone
    /// for good and the shard has no voters yet.
    pub(super) fn replace_absent(
        &mut self,
        shard: &ShardFacts,
        seat: &Seat,
        quorum: &Quorum,
    ) -> Option<PlannedSeat> {
        let before = || std::iter::once(&seat.leader).chain(&seat.replicas);
        let absent =
            |id: &&String| quorum.replica_of(id).is_none() && (self.is_gone(id) || !self.replicates(id));
        let absent: Vec<&String> = before().filter(absent).collect();
        if absent.is_empty() || quorum.frozen {
            return None;
        }
        let (mut members, mut quorum) = (before().cloned().collect::<Vec<_>>(), quorum.clone());
        for id in absent {
            let others = members.iter().filter(|member| *member != id);
            let kept = others.filter_map(|member| self.index.get(member.as_str()).copied()).collect();
            let mut spares = self.capable(shard);
            spares.retain(|&i| self.nodes[i].facts.standing == Standing::Eligible);
            if let Some(spare) = self.followers(1, hash_shard(&shard.key), kept, spares).pop() {
                let names =
                    members.iter_mut().chain(quorum.voters.iter_mut().map(|voter| &mut voter.node_id));
                names.filter(|name| *name == id).for_each(|name| name.clone_from(&spare));
            } else if quorum.voters.is_empty() && !self.replicates(id) && members.len() > 1 {
                members.retain(|member| member != id);
            }
        }
        members.iter().ne(before()).then(|| PlannedSeat {
            key: shard.key.clone(),
            incarnation: shard.incarnation,
            leader: members.remove(0),
            replicas: members,
            state: AssignmentState::Active,
            routing: shard.routing,
            replaces: Some(seat.generation),
            quorum: Some(quorum),
        })
    }

    fn replicates(&self, node_id: &str) -> bool {
        self.index.get(node_id).is_some_and(|&i| self.nodes[i].facts.replicates)
    }
}
