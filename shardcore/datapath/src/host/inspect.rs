//! Access to the machines for tests and the simulator. Scope: part of [`Hosts`].

use felix_logstore::commit::VoterState;
use felix_logstore::id::ShardKey;
use felix_replica::{History, LOGS, Output, Voter};
use felix_wire::id::Offset;

use super::{Hosts, Machine};
use crate::id::ShardId;
use crate::shard::Shard;
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;
use crate::snapshot::unsalted;

/// What a replica did, and its state afterwards.
pub struct ReplicaStep {
    pub shard: ShardKey,
    pub salt: u64,
    pub voters: Vec<Voter>,
    /// What the log engines have made durable.
    pub stored: [VoterState; LOGS],
    pub histories: [History; LOGS],
    pub committed: [Offset; LOGS],
    /// How far the first log is compacted.
    pub compacted: Offset,
    pub outputs: Vec<Output>,
}

impl Hosts {
    /// The steps of the replicas since the last call. None are kept before the first call.
    pub fn take_steps(&mut self) -> Vec<ReplicaStep> {
        self.replicas.steps.replace(Vec::new()).unwrap_or_default()
    }

    /// Instruction counts exclude this function by name.
    #[inline(never)]
    pub(super) fn record_step(&mut self, slot: usize, outputs: impl Iterator<Item = Output>) -> Option<()> {
        let (steps, replica) = (self.replicas.steps.as_mut()?, &self.replicas.all[slot]);
        let (protocol, store) = (replica.protocol.as_ref()?, self.shared.store.as_ref()?);
        let outputs = Some(Vec::from_iter(outputs)).filter(|outputs| !outputs.is_empty())?;
        let logs = replica.files.as_ref()?.logs;
        let [first, second] = logs.map(|at| Some(store.log(at)?.replica()?.voter));
        steps.push(ReplicaStep {
            shard: unsalted(replica.route.logs[0]),
            salt: replica.route.salt,
            voters: replica.route.assignment.voters.clone(),
            stored: [first?, second?],
            histories: std::array::from_fn(|log| protocol.history(log).clone()),
            committed: std::array::from_fn(|log| protocol.committed(log)),
            compacted: store.log(logs[0])?.cleaned().end(),
            outputs,
        });
        Some(())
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
