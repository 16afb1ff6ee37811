//! Adding shards to a stream.
//!
//! With jump-hash routing, a key either stays or moves to a new shard. Each step is a conditional write to the stream's row,
//! and brokers' load reports drive the next, so a new control plane resumes.
//!
//! 1. **Placing.** The count rises and the new shards start, but clients still route by the old count.
//! 2. **Switching.** Once every shard serves, clients see the new count. An old shard refuses publishes that were routed by
//!    fewer shards. When those that it has accepted are committed, its leader reports its end as the *boundary*. New shards
//!    hold their publishes back.
//! 3. **Done.** The catalog has a boundary from the current leader of every old shard, and the new shards open.
//!
//! From the switch on, every assignment carries the new count, so a later leader refuses whatever an earlier one did, even
//! before it has read the stream's row. The boundary therefore needs no record in the log.
//!
//! A publisher first retries its frames in doubt at the old shard, which either has them or proves that it has not, and then
//! reroutes the rest in order. A reader starts a new shard once it has passed the boundary in every older one.
//! For deduplication ids and ordered groups, a new shard asks the older ones about their records below the boundary.

use serde::{Deserialize, Serialize};

use felix_wire::routing::{Growth, GrowthState};

use super::{ShardRef, Stream};

/// The most boundaries of one stream, over all its growth. Clients receive them with every route.
pub const BOUNDARIES_MAX: usize = 65_536;

/// A leader's report that its shard has committed every record that was routed by fewer than `shards` shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Boundary {
    pub shard: ShardRef,
    pub shards: u32,
    /// As `Assignment::ownership`.
    pub generation: u64,
    /// One past the last of those records, or later.
    pub offset: u64,
}

/// A shard whose logs a broker has, but that a restored catalog lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnlistedShard {
    pub shard: ShardRef,
    pub replicated: bool,
}

impl Stream {
    /// The growth in progress.
    pub fn growing(&self) -> Option<&Growth> {
        self.growth.last().filter(|growth| growth.state != GrowthState::Done)
    }

    /// The shard count that clients route by.
    pub fn routed_shards(&self) -> u32 {
        self.growing()
            .filter(|growth| growth.state == GrowthState::Placing)
            .map_or(self.shards, |growth| growth.from)
    }

    /// How many shards accept records.
    pub fn open_shards(&self) -> u32 {
        self.growing().map_or(self.shards, |growth| growth.from)
    }

    /// Whether `growth` is a history that ends at the stream's shard count.
    pub fn has_valid_growth(&self) -> bool {
        let counts = || self.growth.iter().map(|growth| growth.from).chain([self.shards]);
        let is_whole = |growth: &Growth| match growth.state {
            GrowthState::Done => growth.boundaries.len() == growth.from as usize,
            _ => growth.boundaries.is_empty() && self.growth.last() == Some(growth),
        };
        counts().zip(counts().skip(1)).all(|(from, to)| 0 < from && from < to)
            && self.growth.iter().all(is_whole)
            && self.growth.iter().map(|growth| growth.from as usize).sum::<usize>() <= BOUNDARIES_MAX
    }
}
