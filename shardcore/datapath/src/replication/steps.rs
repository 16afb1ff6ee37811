//! Records what the replicas do, for the simulator's checks. Scope: part of [`Replicas`].

use felix_logstore::commit::VoterState;
use felix_logstore::id::ShardKey;
use felix_replica::{History, LOGS, Output, Voter};
use felix_wire::id::Offset;

use super::{LocalReplica, Replicas};
use crate::admin_messages::unsalted;
use crate::logs::Logs;

/// What a replica did, and its state afterwards.
pub struct ReplicaStep {
    pub shard: ShardKey,
    pub salt: u64,
    /// The replica has just been opened from its files, which a process can do more than once.
    pub is_first: bool,
    pub voters: Vec<Voter>,
    /// What the log engines have made durable.
    pub stored: [VoterState; LOGS],
    pub histories: [History; LOGS],
    pub committed: [Offset; LOGS],
    /// How far the first log is compacted.
    pub compacted: Offset,
    pub outputs: Vec<Output>,
}

impl Replicas {
    /// The steps since the last call. None are kept before the first call.
    pub(crate) fn take_steps(&mut self) -> Vec<ReplicaStep> {
        self.steps.replace(Vec::new()).unwrap_or_default()
    }

    /// Instruction counts exclude this function by name.
    #[inline(never)]
    pub(crate) fn record_step(&mut self, slot: usize, outputs: impl Iterator<Item = Output>, logs: &Logs) {
        if let Some(steps) = &mut self.steps {
            steps.extend(self.all[slot].step(outputs.collect(), logs));
        }
    }
}

impl LocalReplica {
    fn step(&mut self, outputs: Vec<Output>, logs: &Logs) -> Option<ReplicaStep> {
        let (files, protocol) = self.files.as_ref().zip(self.protocol()).filter(|_| !outputs.is_empty())?;
        let [first, second] = files.logs.map(|at| Some(logs.log(at)?.replica()?.voter));
        let step = ReplicaStep {
            shard: unsalted(self.route.logs[0]),
            salt: self.route.salt,
            is_first: !self.has_stepped,
            voters: self.route.assignment.voters.clone(),
            stored: [first?, second?],
            histories: std::array::from_fn(|log| protocol.history(log).clone()),
            committed: std::array::from_fn(|log| protocol.committed(log)),
            compacted: logs.log(files.logs[0])?.cleaned().end(),
            outputs,
        };
        self.has_stepped = true;
        Some(step)
    }
}
