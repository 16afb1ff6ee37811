//! Saves and expires deduplication ids and the removed batches of producers, and shares their memory.
//! Scope: the hosts of one core.
//! Invariants: a tenant that holds no more than an equal share loses no id early, and likewise a shard within its tenant.

use std::collections::BTreeMap;

use felix_control::{Pool, PoolUse};
use felix_logstore::id::ShardKey;

use super::{Host, HostMap, Machine, Shared};
use crate::admin_messages::StreamRoute;
use crate::budgets::Budget;
use crate::budgets::shares::fair_limit;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{LogRole, Resource};
use crate::logs::LogSource;
use crate::projection::dedup::{ID_BYTES, IDS_MAX, IdWindow};
use crate::replication::Replicas;
use crate::shard::Shard;

impl Host {
    /// Whether its shard may lack ids that no log has.
    pub(super) fn has_lost_ids(&self) -> bool {
        matches!(&self.machine, Machine::Stream { records, .. } if records.has_lost_ids())
    }

    /// Moves the ids and producers of removed records between a durable stream and its group log.
    pub(super) fn keep_ids(&mut self, shared: &mut Shared, env: &Env) {
        let Some(key) = self.log_key(LogRole::Groups) else { return };
        self.keep_producers(key, shared, env);
        let Machine::Stream { records, groups } = &mut self.machine else { return };
        if !records.has_ids_to_keep() && !groups.as_ref().is_some_and(|groups| groups.keeps_ids()) {
            return;
        }
        let is_unused = is_unused(key, shared);
        let (groups, oldest_ms) = (groups.as_deref_mut(), window_start_ms(&self.route, env));
        let needs_groups = match records.awaits_saved_ids() {
            true => {
                shared.stream(records, env, |records, cx| records.keep_ids(groups, is_unused, oldest_ms, cx))
            }
            // No write waits, so there is nothing to flush.
            false => records.keep_ids(groups, is_unused, oldest_ms, &mut shared.cx(env)),
        };
        if needs_groups {
            // The shard stops waiting for a log that cannot be opened.
            let _ = self.open_groups(None, shared, env);
        }
    }

    fn keep_producers(&mut self, key: ShardKey, shared: &mut Shared, env: &Env) {
        let Machine::Stream { records, groups } = &mut self.machine else { return };
        records.enable_saved_producers(env.routes.cluster.formats_0_2);
        let groups = groups.as_deref_mut();
        let needs_groups = if records.awaits_saved_producers() {
            let is_unused = is_unused(key, shared);
            shared.stream(records, env, |records, cx| records.keep_producers(groups, is_unused, cx))
        } else {
            records.keep_producers(groups, false, &mut shared.cx(env))
        };
        if needs_groups {
            let _ = self.open_groups(None, shared, env);
        }
    }
}

/// Whether a log is known to be empty.
fn is_unused(key: ShardKey, shared: &Shared) -> bool {
    shared.logs.as_ref().is_some_and(|logs| match logs.log_by_key(key) {
        Some(log) => log.claimed_end() == log.start(),
        None => matches!(logs.granted(key), Some(LogSource::New)),
    })
}

/// Limits the removed batches that the core's leaders remember to half as much memory as its ids may take.
pub(super) fn bound_producers(hosts: &mut HostMap, env: &Env) {
    let mut tenants = BTreeMap::<&str, Vec<&mut Shard>>::new();
    for host in hosts.values_mut() {
        if let Machine::Stream { records, .. } = &mut host.machine
            && records.removed_batch_bytes() > 0
        {
            tenants.entry(&host.route.name.tenant).or_default().push(records);
        }
    }
    let held =
        |shards: &Vec<&mut Shard>| Vec::from_iter(shards.iter().map(|shard| shard.removed_batch_bytes()));
    let totals = tenants.values().map(|shards| held(shards).into_iter().sum()).collect();
    let per_tenant = fair_limit(totals, env.limits.share(Budget::Ids) / 2);
    for shards in tenants.values_mut() {
        let per_shard = fair_limit(held(shards), per_tenant);
        shards.iter_mut().for_each(|shard| shard.bound_removed_batches(per_shard));
    }
}

/// Expires ids, and evicts them over the budget. Returns the tenants whose windows are shortened.
pub(super) fn bound_ids(hosts: &mut HostMap, replicas: &mut Replicas, env: &Env) -> Vec<PoolUse> {
    let leaders = hosts.values_mut().filter_map(|host| match &mut host.machine {
        Machine::Stream { records, .. } => Some((&*host.route, records.ids())),
        Machine::Cache(cache) => Some((&*host.route, cache.ids())),
        Machine::Closed => None,
    });
    let mut tenants = BTreeMap::<&str, Vec<&mut IdWindow>>::new();
    for (route, ids) in leaders.chain(replicas.id_windows()).filter(|(_, ids)| !ids.is_blank()) {
        ids.trim(window_start_ms(route, env), IDS_MAX);
        tenants.entry(&route.name.tenant).or_default().push(ids);
    }
    let count = |windows: &Vec<&mut IdWindow>| windows.iter().map(|ids| ids.len()).sum::<usize>();
    let budget = env.claim(Budget::Ids, tenants.values().map(count).sum::<usize>() * ID_BYTES);
    let per_tenant = fair_limit(tenants.values().map(count).collect(), budget / ID_BYTES);
    let mut shortened = Vec::new();
    for (tenant, windows) in &mut tenants {
        let per_shard = fair_limit(windows.iter().map(|ids| ids.len()).collect(), per_tenant);
        windows.iter_mut().for_each(|ids| ids.trim(0, per_shard));
        if windows.iter().any(|ids| ids.is_shortened()) {
            let (tenant, held) = ((*tenant).to_owned(), (count(windows) * ID_BYTES) as u64);
            shortened.push(PoolUse { pool: Pool::Ids, tenant, held });
        }
    }
    env.counters.set(Counter::DedupIds, tenants.values().map(count).sum::<usize>() as u64);
    let evicted = tenants.values().flatten().filter(|ids| ids.is_shortened()).count();
    let lost = hosts.values().filter(|host| host.has_lost_ids()).count();
    env.counters.set(Counter::DedupWindowsShortened, (evicted + lost) as u64);
    shortened
}

/// The time of the oldest id to keep, by the clock that stamps the shard's log.
fn window_start_ms(route: &StreamRoute, env: &Env) -> u64 {
    let window_ms = env.routes.cluster.dedup_window_ms(route.uid);
    match route.resource {
        Resource::Cache => env.steady_ms.saturating_sub(window_ms),
        Resource::Stream => env.timeline.cutoff_ms(window_ms, env.steady_ms),
    }
}
