//! Connects the background jobs to the shards and replicas of their core. Scope: part of [`Hosts`].
//! Invariants: the outputs of an event are carried out before the next event.
//! Not here: the jobs and their schedule (`maintenance`).

use std::collections::BTreeSet;

use felix_runtime::clock::Tick;

use super::{Host, HostMap, Hosts, Machine};
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::logs::{LogAt, LogView, Logs, PageLoss};
use crate::maintenance::{Event, Output, Shards, StateLog};
use crate::replication::Replicas;
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;
use crate::shard::keyed::Savable;
use crate::shard::log::compact::{CompactionMetrics, CompactionProgress};

/// The parts of a core that its jobs may ask about.
struct CoreShards<'a> {
    hosts: &'a mut HostMap,
    replicas: &'a mut Replicas,
    frozen: &'a BTreeSet<ShardId>,
}

impl Hosts {
    /// Ends compaction for good.
    pub fn stop_compaction(&mut self) {
        self.jobs.stop_compaction();
    }

    /// Passes an event to the jobs, and carries out their outputs.
    pub(super) fn maintain(&mut self, event: Event<'_>, env: &Env) {
        let Hosts { all: hosts, replicas, frozen, jobs, shared, .. } = self;
        let Some(logs) = &mut shared.logs else { return };
        jobs.handle(event, logs, &mut CoreShards { hosts, replicas, frozen }, env);
        while let Some(output) = self.jobs.poll_output() {
            self.carry_out_for_job(output, env);
        }
    }

    pub(super) fn close_jobs(&mut self) {
        let Hosts { all: hosts, replicas, frozen, jobs, shared, .. } = self;
        if let Some(logs) = &mut shared.logs {
            jobs.close(logs, &mut CoreShards { hosts, replicas, frozen });
        }
    }

    fn carry_out_for_job(&mut self, output: Output, env: &Env) {
        match output {
            Output::Admin(message) => self.admin.push_back(*message),
            Output::HeaderDamaged(damage) => {
                let loss = PageLoss::Damaged { from: damage.offsets.start, next: damage.offsets.end };
                self.read_failed(damage.at, loss, env);
                self.note_damage(damage, env);
            }
            Output::Repairing { at, is_repairing } => self.replicas.set_repairing(at, is_repairing),
            Output::Unrepairable(at) => self.replica_damaged(at, env),
            Output::Reload(at) => self.reload_replica(at, env),
            Output::Verified { at, order } => self.replicas.set_verified(at, order),
            Output::Cleaned { at, end, limit } => self.replicas.set_cleaned(at, end, limit),
            Output::FindLongLogs => {
                let logs = self.find_long_logs(env);
                self.maintain(Event::LongLogs(logs), env);
            }
            Output::CompactState(log) => {
                let step = self.compact_state(log, env);
                let (step, metrics) =
                    step.unwrap_or((CompactionProgress::Done, CompactionMetrics::default()));
                self.maintain(Event::StateCompacted(step, metrics), env);
            }
        }
    }

    fn find_long_logs(&mut self, env: &Env) -> Vec<StateLog> {
        let mut logs = Vec::new();
        for (id, host) in &mut self.all {
            if let Some(cache) = host.cache() {
                let roles = self.shared.cache(cache, env, CacheShard::look_at_logs);
                logs.extend(roles.into_iter().flatten().map(|role| (*id, role)));
            } else if host
                .groups()
                .is_some_and(|groups| self.shared.groups(groups, env, GroupShard::look_at_log))
            {
                logs.push((*id, LogRole::Groups));
            }
        }
        logs
    }

    /// `None` if the shard has closed or is moving.
    fn compact_state(
        &mut self,
        (id, role): StateLog,
        env: &Env,
    ) -> Option<(CompactionProgress, CompactionMetrics)> {
        let (host, shared) =
            (self.all.get_mut(&id).filter(|_| !self.frozen.contains(&id))?, &mut self.shared);
        Some(match role {
            LogRole::Groups => shared.groups(host.groups()?, env, |groups, cx| {
                (groups.compact(cx), groups.take_compaction_metrics())
            }),
            _ => shared.cache(host.cache()?, env, |cache, cx| {
                (cache.compact(role, cx), cache.take_compaction_metrics(role))
            }),
        })
    }
}

impl Shards for CoreShards<'_> {
    fn view(&self, at: LogAt, logs: &Logs) -> Option<LogView> {
        if self.replicas.has_log(at) { self.replicas.view(at, logs) } else { logs.view(at) }
    }

    fn is_moving(&self, shard: ShardId) -> bool {
        self.frozen.contains(&shard)
    }

    fn copy_bytes_per_sec(&self, logs: &Logs) -> u64 {
        self.replicas.local_bytes_per_sec(logs.settings().rebuild)
    }

    fn savable(&mut self, at: LogAt, logs: &Logs) -> Option<Savable<'_>> {
        let Some((id, role)) = logs.served_by(at) else { return self.replicas.savable(at) };
        match &mut self.hosts.get_mut(&id)?.machine {
            Machine::Stream { records, .. } if role == LogRole::Records => records.savable_state(),
            Machine::Cache(cache) => cache.savable(role),
            _ => None,
        }
    }

    fn visit_savable(&mut self, visit: &mut dyn FnMut(LogAt, Savable<'_>)) {
        let mut offer = |at: Option<LogAt>, savable: Option<Savable<'_>>| {
            at.zip(savable).into_iter().for_each(|(at, savable)| visit(at, savable));
        };
        for host in self.hosts.values_mut() {
            match &mut host.machine {
                Machine::Stream { records, .. } => offer(records.log(), records.savable_state()),
                Machine::Cache(cache) => {
                    for (index, role) in [LogRole::Cache, LogRole::Counters].into_iter().enumerate() {
                        let at = cache.logs().nth(index);
                        offer(at, cache.savable(role));
                    }
                }
                Machine::Closed => {}
            }
        }
        self.replicas.standbys().for_each(|standby| offer(Some(standby.at()), standby.savable()));
    }

    fn due_producers(&mut self, now: Option<Tick>, logs: &mut Logs) -> Vec<(u64, ShardId)> {
        let shards = self.hosts.values_mut().filter_map(Host::stream);
        shards.filter_map(|shard| Some((shard.snapshot_due(now, logs)?, shard.instance().id))).collect()
    }

    fn save_producers(&mut self, shard: ShardId, logs: &mut Logs) {
        if let Some(shard) = self.hosts.get_mut(&shard).and_then(Host::stream) {
            shard.save_snapshot(logs);
        }
    }
}
