//! Describes a shard for an operator. Scope: part of a shard's `Host`, and functions of the routes.
//! Not here: who may ask (`session::inspect`).

use std::borrow::Cow;

use felix_wire::client::inspect::{AssignmentView, ReplicaView, ShardView};
use felix_wire::id::{Generation, NodeId, Offset};

use super::{Host, Machine};
use crate::admin_messages::Owner;
use crate::cluster::{Cluster, FollowerReport};
use crate::id::ShardId;
use crate::replication::Replicas;

impl Host {
    /// The leader's view of the shard, if it is open.
    pub(super) fn view(
        &self,
        id: ShardId,
        replicas: &Replicas,
        cluster: &Cluster,
    ) -> Option<ShardView<'static>> {
        let protocol = self.replica.and_then(|slot| replicas.get(slot).protocol());
        // Only committed records are readable, so the tail equals the committed offset.
        let tail = match &self.machine {
            Machine::Closed => return None,
            Machine::Stream { records, .. } => Some(records.records_end()),
            Machine::Cache(_) => protocol.map(|protocol| protocol.committed(0)),
        };
        let follower = |(report, end): (FollowerReport, Offset)| {
            let next_offset = tail.filter(|_| report.lag.is_some()).map(|tail| end.min(tail));
            ReplicaView {
                node_id: name(&report.node),
                role: "follower".into(),
                next_offset,
                // A cache's second log holds its counters, whereas a stream's holds no records.
                lag: match self.machine {
                    Machine::Cache(_) => report.lag,
                    _ => tail.zip(next_offset).map(|(tail, next)| tail.0 - next.0),
                },
                fence: Some(report.replica.is_some()),
                state: Cow::Borrowed(match report.lag {
                    None => "unreachable",
                    Some(_) if report.in_sync => "in_sync",
                    Some(_) => "catching_up",
                }),
                halted: None,
            }
        };
        let replicas = protocol.map(|protocol| {
            protocol.followers().into_iter().zip(protocol.follower_ends(0)).map(follower).collect()
        });
        let owner = self.route.owners.get(id.shard.0 as usize)?;
        Some(ShardView {
            tail,
            committed: tail,
            replicas,
            ..routed_view(id, owner, self.route.shards(), cluster)
        })
    }
}

/// What the routes say about one of a stream's `shards`.
pub(crate) fn routed_view(id: ShardId, owner: &Owner, shards: u32, cluster: &Cluster) -> ShardView<'static> {
    let assigned = cluster.replicas.get(&id).map(|replica| &replica.assignment);
    let assignment = |generation: Generation, leader: &NodeId| {
        let members = assigned.into_iter().flat_map(|assigned| &assigned.members);
        AssignmentView {
            generation,
            leader: name(leader),
            replicas: members
                .filter(|member| member.node != *leader)
                .map(|member| name(&member.node))
                .collect(),
            draining: None,
            successor: assigned.and_then(|assigned| assigned.successor.as_ref()).map(name),
        }
    };
    let view = ShardView {
        node_id: cluster.node.as_ref().map(name).unwrap_or_default(),
        shards,
        role: if assigned.is_some() { "follower" } else { "none" }.into(),
        phase: "unserved".into(),
        serving: false,
        reason: None,
        detail: None,
        generation: None,
        assignment: None,
        fence: None,
        lease: None,
        tail: None,
        committed: None,
        accepted_generation: None,
        replicas: None,
    };
    match owner {
        &Owner::Here { generation, .. } => ShardView {
            role: "leader".into(),
            phase: "serving".into(),
            serving: true,
            generation: Some(generation),
            assignment: cluster.node.as_ref().map(|node| assignment(generation, node)),
            ..view
        },
        Owner::Node { node, generation, .. } => ShardView {
            phase: "elsewhere".into(),
            generation: Some(*generation),
            assignment: Some(assignment(*generation, node)),
            ..view
        },
        Owner::Nobody { reason } => ShardView { reason: Some(Cow::Borrowed(*reason)), ..view },
        Owner::NoLog { why } => {
            ShardView { reason: Some("storage".into()), detail: Some(why.to_string().into()), ..view }
        }
    }
}

fn name(node: &NodeId) -> Cow<'static, str> {
    node.to_string().into()
}
