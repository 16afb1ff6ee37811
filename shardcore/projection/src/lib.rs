//! State derived from a shard's records. Scope: modules. Streams (subscribers' cursors), producers, caches, counters,
//! consumer groups and atomic commits; each is a state machine that can be rebuilt from its log alone.

#![warn(unreachable_pub)]

pub mod cache;
pub mod commit;
pub mod compact;
pub mod counter;
pub mod dedup;
pub mod group;
pub mod hash;
#[cfg(test)]
mod histories;
pub mod id;
mod keys;
pub mod lineage;
pub mod producer;
pub mod record;
pub mod snapshot;
pub mod stream;
#[cfg(any(test, feature = "sim"))]
pub mod test_log;
