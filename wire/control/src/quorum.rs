//! The replication state in an assignment: voters, changes in progress, and deletion orders.

use serde::{Deserialize, Serialize};

use super::{Assignment, RandomId, ShardRef, is_default};

/// The replication state in an assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Quorum {
    /// The generation at which the leader was appointed; 0 while there are no voters.
    pub term: u64,
    pub leader_process: RandomId,
    /// Empty until the brokers have created their replicas. Other members are learners.
    pub voters: Vec<Voter>,
    /// The catalog was restored or rebuilt, so the voters may be wrong. No broker serves the shard.
    #[serde(default, skip_serializing_if = "is_default")]
    pub frozen: bool,
    /// The voters after the change in progress. Until it ends, a majority means one of each set.
    #[serde(default, skip_serializing_if = "is_default")]
    pub next_voters: Vec<Voter>,
    /// Rises with every change that brokers must store: see [`Quorum::differs_in_membership`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub voters_generation: u64,
    /// `next_voters` were recovered from brokers and may already have acted alone, so the change cannot be reverted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub irreversible: bool,
    /// The member to remove once the others vote.
    #[serde(default, skip_serializing_if = "is_default")]
    pub leaving: Option<String>,
    /// The members that were added or rebuilt after the shard was created. The others have salt 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub salts: Vec<Salted>,
    /// Damaged replicas that are kept until their replacements vote.
    #[serde(default, skip_serializing_if = "is_default")]
    pub set_aside: Vec<Salted>,
    /// Orders to delete replicas. Each stays until its broker confirms it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deletions: Vec<Salted>,
    /// Orders to delete replicas that wait until an operator has confirmed a restored catalog.
    #[serde(default, skip_serializing_if = "is_default")]
    pub withheld: Vec<Salted>,
    /// Replicas that hold committed records which the shard has lost. Only an operator deletes them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub conflicts: Vec<Salted>,
    /// Members whose records an operator has given up, so that a conflict with them is expected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forfeited: Vec<Salted>,
    /// Set if the shard began unreplicated. Batches of lower generations count as term 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub first_term: Option<u64>,
    /// `leader` consistency: the leader acknowledges writes and reads alone, under a lease from its followers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub leased: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub takeover: Takeover,
    /// The leader of the term before this one, if it is known to have served.
    #[serde(default, skip_serializing_if = "is_default")]
    pub previous_leader: Option<String>,
    /// An operator chose the leader, so balancing leaves the shard alone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// The generation of an order to the members to verify their logs, so that another replica can be deleted; 0 for none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub verification: u64,
}

/// One vote in a shard's majority.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Voter {
    pub node_id: String,
    /// `None` if the vote is vacant: it counts towards the size of a majority, but nobody casts it.
    pub replica: Option<RandomId>,
}

/// One replica's logs on one broker. The salt is mixed into their keys, because a deleted key is never used again.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Salted {
    pub node_id: String,
    pub salt: u64,
}

/// What a new leader must assume about earlier terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Takeover {
    #[default]
    Normal,
    /// An earlier leader may hold a lease.
    Leased,
    /// The voters were replaced by force.
    Lossy,
}

impl Quorum {
    /// The id of the replica that votes for `node_id`.
    pub fn replica_of(&self, node_id: &str) -> Option<RandomId> {
        self.voters.iter().find(|voter| voter.node_id == node_id)?.replica
    }

    /// Whether the broker has a vote, even one that it cannot cast.
    pub fn has_voter(&self, node_id: &str) -> bool {
        self.voters.iter().any(|voter| voter.node_id == node_id)
    }

    /// The salt of a member's logs.
    pub fn salt_of(&self, node_id: &str) -> u64 {
        self.salts.iter().find(|salted| salted.node_id == node_id).map_or(0, |salted| salted.salt)
    }

    /// The replica that a member has now.
    pub fn current(&self, node_id: &str) -> Salted {
        Salted { node_id: node_id.to_owned(), salt: self.salt_of(node_id) }
    }

    /// Every replica that it names by its salt.
    pub fn salted(&self) -> impl Iterator<Item = &Salted> {
        [&self.salts, &self.set_aside, &self.deletions, &self.withheld, &self.conflicts, &self.forfeited]
            .into_iter()
            .flatten()
    }

    /// Whether the two differ in anything that a restored catalog must recover from the brokers.
    pub fn differs_in_membership(&self, other: &Quorum) -> bool {
        self.voters != other.voters
            || self.next_voters != other.next_voters
            || self.salts != other.salts
            || self.conflicts != other.conflicts
            || (self.leased, self.takeover) != (other.leased, other.takeover)
    }
}

impl Assignment {
    /// The brokers that hold the shard, leader first. Without a quorum, `replicas` hold nothing.
    pub fn members(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.leader).chain(self.replicas.iter().filter(|_| self.quorum.is_some()))
    }

    /// Whether the broker holds the shard.
    pub fn has_member(&self, node_id: &str) -> bool {
        self.members().any(|member| member == node_id)
    }

    /// The shard's name in reports.
    pub fn shard_ref(&self) -> ShardRef {
        ShardRef { incarnation: self.incarnation, index: self.key.shard }
    }
}
