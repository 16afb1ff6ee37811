//! What the control plane has decided for a shard. Scope: values.

use felix_wire::id::NodeId;

use crate::planted::Defect;
use crate::{Ballot, ReplicaId};

/// A replica that counts towards a majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    pub node: NodeId,
    pub replica: ReplicaId,
}

/// A broker that holds a replica. It is a learner unless a voter set lists that replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub node: NodeId,
    /// Changes when the broker is ordered to start over with new files.
    pub salt: u64,
}

/// What a new leader must assume about earlier terms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Takeover {
    /// A majority holds everything that clients have seen.
    #[default]
    Normal,
    /// A leader may hold a lease, and may have acknowledged records alone. Only `previous` can, if it is known.
    Leased { previous: Option<NodeId> },
    /// The voters were replaced by force, so records and ceilings may be lost.
    Lossy,
}

/// The leader and members of a shard. Everything but the ballot and the leader may change within a term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub ballot: Ballot,
    pub leader: NodeId,
    /// Orders the assignments of one term.
    pub revision: u64,
    pub members: Vec<Member>,
    pub voters: Vec<Voter>,
    /// The voters after the change in progress, if any. Until it ends, a majority means one of each set.
    pub next_voters: Vec<Voter>,
    /// Rises whenever the voter sets or `leased` change.
    pub voters_generation: u64,
    /// The voter that the leader should hand over to.
    pub successor: Option<NodeId>,
    /// `leader` consistency: while it holds a lease, the leader acknowledges writes and reads alone.
    pub leased: bool,
    pub takeover: Takeover,
}

impl Assignment {
    /// A quorum shard whose members are exactly its voters.
    pub fn new(ballot: Ballot, leader: NodeId, voters: Vec<Voter>) -> Assignment {
        Assignment {
            ballot,
            leader,
            revision: 0,
            members: voters.iter().map(|voter| Member { node: voter.node.clone(), salt: 0 }).collect(),
            voters,
            next_voters: Vec::new(),
            voters_generation: 0,
            successor: None,
            leased: false,
            takeover: Takeover::Normal,
        }
    }

    /// The member on that broker.
    pub fn member(&self, node: &NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.node == *node)
    }

    /// The one or two voter sets, each with its index.
    pub(crate) fn sets(&self) -> impl Iterator<Item = (usize, &[Voter])> {
        let ignored = Defect::OldVotersIgnored.planted() && !self.next_voters.is_empty();
        let sets = [&self.voters[..], &self.next_voters[..]].into_iter().enumerate();
        sets.filter(|(_, set)| !set.is_empty()).skip(usize::from(ignored))
    }
}
