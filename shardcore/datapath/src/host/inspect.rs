//! Access to the machines for tests and the simulator. Scope: part of [`Hosts`].

use super::{Hosts, Machine};
use crate::id::ShardId;
use crate::replication::steps::ReplicaStep;
use crate::shard::Shard;
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;

impl Hosts {
    /// The steps of the replicas since the last call. None are kept before the first call.
    pub(crate) fn take_steps(&mut self) -> Vec<ReplicaStep> {
        self.replicas.take_steps()
    }

    /// The open stream shards.
    pub fn streams(&self) -> impl Iterator<Item = &Shard> {
        self.all.values().filter_map(|host| match &host.machine {
            Machine::Stream { records, .. } => Some(&**records),
            _ => None,
        })
    }

    /// The open groups of stream shards.
    pub fn groups(&self) -> impl Iterator<Item = &GroupShard> {
        self.all.values().filter_map(|host| match &host.machine {
            Machine::Stream { groups, .. } => groups.as_deref(),
            _ => None,
        })
    }

    /// The open cache shards.
    pub fn caches(&self) -> impl Iterator<Item = &CacheShard> {
        self.all.values().filter_map(|host| match &host.machine {
            Machine::Cache(cache) => Some(&**cache),
            _ => None,
        })
    }

    /// One cache shard, if it is open.
    pub fn cache_mut(&mut self, id: ShardId) -> Option<&mut CacheShard> {
        self.all.get_mut(&id)?.cache()
    }
}
