//! Decides what is committed, for every kind of log. Scope: part of [`Hosts`].
//! Invariants: no other code creates a [`Committed`] or reads a log's settled end. Acks, readers and retention follow
//! it.

use felix_logstore::log::Log;
use felix_replica::Replica;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::{Hosts, Machine};
use crate::count::load::Stage;
use crate::env::Env;
use crate::id::LogRole;
use crate::shard::log::Committed;
use crate::store::LogAt;

/// What a majority of a shard's replicas has committed in one of its logs.
pub(super) fn committed_by(protocol: &Replica, log: usize) -> Committed {
    Committed { end: protocol.committed(log) }
}

/// What a leader's clients may see: what is committed, and under `leader` consistency what it has released.
pub(super) fn visible_at(protocol: &Replica, log: usize) -> Committed {
    Committed { end: protocol.visible(log) }
}

/// Without replicas, what a log has settled is committed.
fn decide(settled_end: Offset) -> Committed {
    Committed { end: settled_end }
}

/// What is committed in an unreplicated log, or in a replicated one whose machine is opening.
pub(super) fn committed_in(log: &Log) -> Committed {
    decide(log.settled_end())
}

impl Hosts {
    /// Handles the engine's report that everything below `end` is as durable as the log's `fsync` policy requires.
    pub(super) fn log_settled(&mut self, at: LogAt, mut end: Offset, env: &Env) {
        if self.replicas.by_log.contains_key(&at) && !planted::is(Defect::LeaderCommitsAlone) {
            return;
        }
        if planted::is(Defect::UnsettledServed) {
            end = self.store().and_then(|store| store.log(at)).map_or(end, Log::claimed_end);
        }
        self.log_committed(at, decide(end), env);
    }

    /// Passes a commit to the machine that uses the log.
    pub(super) fn log_committed(&mut self, at: LogAt, committed: Committed, env: &Env) {
        self.with_log_owner(at, |machine, role, shared| match machine {
            Machine::Stream { groups: Some(groups), .. } if role == LogRole::Groups => {
                shared.groups(groups, env, |groups, cx| groups.committed(committed, cx));
            }
            Machine::Stream { records, groups } => {
                if shared.timings.is_due(Stage::Commit)
                    && let Some(since) = records.waiting_since(committed)
                {
                    shared.timings.add(Stage::Commit, env.now.saturating_since(since));
                }
                shared.stream(records, env, |records, cx| records.committed(committed, cx));
                if let Some(groups) = groups {
                    shared.groups(groups, env, |groups, cx| groups.shard_ends(records.records_end(), cx));
                }
            }
            Machine::Cache(cache) => {
                shared.cache(cache, env, |cache, cx| cache.committed(role, committed, cx))
            }
            Machine::Closed => {}
        });
    }
}
