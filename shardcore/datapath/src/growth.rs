//! What a core knows about a stream that has gained shards. Scope: values.
//! Invariants: a shard that has reported a boundary never again accepts a publish that was routed by fewer shards, at
//! any leader; a new shard accepts nothing until every older one has reported. Each key's records thus stay in order.

use std::sync::Arc;

use felix_wire::id::ShardIndex;
use felix_wire::routing::{Growth, GrowthState};

use crate::projection::lineage::Lineage;

/// Stands for the shard count of a write whose shard does not depend on it.
pub const ANY_COUNT: u32 = u32::MAX;

/// The growth of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteGrowth {
    /// Keyed writes must be routed by at least this many shards. An assignment can raise it before `steps` has caught up.
    pub routed: u32,
    pub steps: Arc<[Growth]>,
}

/// The writes that a shard accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gate {
    /// See [`RouteGrowth::routed`].
    pub routed: u32,
    /// The shard is new, and older ones may still take its keys.
    pub closed: bool,
}

impl RouteGrowth {
    /// Whether the stream once had this many shards.
    pub(crate) fn had(&self, shards: u32) -> bool {
        self.steps.iter().any(|step| step.from == shards)
    }

    /// The writes that one of the stream's shards accepts.
    pub fn gate(&self, shard: ShardIndex) -> Gate {
        Gate { routed: self.routed, closed: self.unfinished().is_some_and(|step| shard.0 >= step.from) }
    }

    /// Whether the control plane is waiting for the shard's boundary.
    pub fn needs_boundary(&self, shard: ShardIndex) -> bool {
        self.unfinished().is_some_and(|step| shard.0 < step.from && step.from < self.routed)
    }

    /// Where the keys of a shard came from, if it was added to a stream that now has `shards` shards.
    pub(crate) fn lineage(&self, ShardIndex(shard): ShardIndex, shards: u32) -> Option<Lineage> {
        let (earlier, later) = self.steps.split_at(self.steps.partition_point(|step| step.from <= shard));
        Some(Lineage {
            shard,
            shards: later.first().map_or(shards, |step| step.from),
            earlier_counts: earlier.iter().map(|step| step.from).collect(),
            boundaries: earlier.last()?.boundaries.clone(),
        })
    }

    /// The steps that led to the count that clients see.
    pub(crate) fn visible_steps(&self) -> Vec<Growth> {
        let begun = self.steps.iter().filter(|step| step.from < self.routed);
        begun.map(|step| Growth { state: step.state.max(GrowthState::Switching), ..step.clone() }).collect()
    }

    fn unfinished(&self) -> Option<&Growth> {
        self.steps.last().filter(|step| step.state != GrowthState::Done)
    }
}
