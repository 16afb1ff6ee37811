//! Takes a replica out of one core and puts it into another. Scope: part of [`Replicas`].
//! Invariants: a replica that is leaving ignores its peers, and leaves only while it has nothing in flight.
//! Not here: the shard's machine and its logs (`host::core_move`).

use felix_logstore::id::ShardKey;
use felix_replica::Replica;

use super::replica::{Files, Tracked};
use super::{LocalReplica, Replicas};
use crate::admin_messages::StreamRoute;
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::LogAt;

impl Replicas {
    pub(crate) fn slot_of_shard(&self, id: ShardId) -> Option<usize> {
        self.all.iter().find(|(_, replica)| replica.id == id).map(|(slot, _)| slot)
    }

    /// Makes a replica ignore its peers. Returns whether it has come to rest.
    pub(crate) fn prepare_leaving(&mut self, slot: usize) -> bool {
        self.all[slot].leaving = true;
        let LocalReplica { tracked, files, .. } = &*self.all[slot];
        let is_idle = |files: &Files| {
            files.disk.can_relocate() && !files.logs.iter().any(|at| self.repairs.is_borrowing(*at))
        };
        !tracked.due && tracked.reads == 0 && files.as_ref().is_none_or(is_idle)
    }

    /// Takes a replica out. One without files is dropped, and the routes create it again.
    pub(crate) fn pack(&mut self, slot: usize) -> Option<LocalReplica> {
        let LocalReplica { files, leaving, tracked, .. } = &*self.all[slot];
        assert!(
            files.is_none() || *leaving && !tracked.due && tracked.reads == 0,
            "a replica leaves its core only at rest"
        );
        Some(self.remove(slot)).filter(|replica| replica.files.is_some())
    }

    /// Puts a replica in, and returns its slot. `relocate` gives the new place of each log.
    pub(crate) fn unpack(
        &mut self,
        mut replica: LocalReplica,
        relocate: &impl Fn(LogAt) -> LogAt,
        env: &Env,
    ) -> usize {
        if let Some(files) = &mut replica.files {
            files.logs = files.logs.map(relocate);
            files.disk.relocate(files.logs);
        }
        for standby in replica.standbys.iter_mut().flatten() {
            standby.relocate(relocate);
            self.instances = self.instances.max(standby.instance().number);
        }
        let Tracked { log_bytes, work, reported, .. } = replica.tracked;
        (replica.tracked, replica.leaving) =
            (Tracked { log_bytes, work, reported, ..Tracked::default() }, false);
        // The next routes relink it, because they name other cores. Otherwise it has come back to where it was.
        if replica.route.core(env.cores) == env.core {
            replica.protocol.iter_mut().for_each(Replica::relink);
        }
        self.insert(replica)
    }
}

impl LocalReplica {
    /// The keys of its logs, and their stream.
    pub(crate) fn logs(&self) -> (&[ShardKey], &StreamRoute) {
        (&self.route.logs, &self.stream)
    }

    /// Gives up leaving.
    pub(crate) fn stay(&mut self) {
        self.leaving = false;
        self.protocol.iter_mut().for_each(Replica::relink);
    }
}
