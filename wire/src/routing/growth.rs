//! The history of a stream's shard count, as routes carry it. `felix-control` describes the steps.

use serde::{Deserialize, Serialize};

/// One increase of a stream's shard count, to the `from` of the next one or else to the stream's count.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Growth {
    /// The shard count before it.
    pub from: u32,
    pub state: GrowthState,
    /// Once it is done, one offset for each older shard. The records of keys that moved are all below it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub boundaries: Vec<u64>,
}

/// How far a [`Growth`] has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum GrowthState {
    /// The new shards are starting, and clients do not see them yet.
    Placing,
    /// The older shards refuse publishes that were routed by the old count, and the new shards hold theirs back.
    Switching,
    Done,
}
