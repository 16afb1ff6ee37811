//! Saves and expires deduplication ids, and shares their memory. Scope: part of [`Hosts`].
//! Invariants: a tenant that holds no more than an equal share loses no id early, and likewise a shard within its tenant.

use std::collections::BTreeMap;

use felix_wire::control::{Pool, PoolUse};

use super::replica::LocalReplica;
use super::{Host, Hosts, Machine, Shared};
use crate::budgets::Budget;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{LogRole, Resource};
use crate::projection::dedup::{ID_BYTES, IDS_MAX, IdWindow};
use crate::snapshot::StreamRoute;
use crate::store::LogSource;

impl Host {
    /// Whether its shard may lack ids that no log has.
    pub(super) fn has_lost_ids(&self) -> bool {
        matches!(&self.machine, Machine::Stream { records, .. } if records.has_lost_ids())
    }

    /// Moves the ids of removed records between a durable stream and its group log.
    pub(super) fn keep_ids(&mut self, shared: &mut Shared, env: &Env) {
        let Some(key) = self.log_key(LogRole::Groups) else { return };
        let Machine::Stream { records, groups } = &mut self.machine else { return };
        records.enable_saved_ids(env.routes.cluster.saved_ids);
        if !records.has_ids_to_keep() && !groups.as_ref().is_some_and(|groups| groups.keeps_ids()) {
            return;
        }
        let is_unused = match shared.store.as_ref().and_then(|store| store.log(store.find(key)?)) {
            Some(log) => log.claimed_end() == log.start(),
            None => shared.granted.get(&key).is_some_and(|grant| matches!(grant.source, LogSource::New)),
        };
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
}

impl Hosts {
    pub(super) fn bound_ids(&mut self, env: &Env) {
        for (_, replica) in &mut self.replicas.all {
            if let [Some(producers), Some(groups), ..] = &mut replica.standbys {
                producers.forget_saved_ids(groups);
            }
        }
        let leaders = self.all.values_mut().filter_map(|host| match &mut host.machine {
            Machine::Stream { records, .. } => Some((&host.route, records.ids())),
            Machine::Cache(cache) => Some((&host.route, cache.ids())),
            Machine::Closed => None,
        });
        let followers = self.replicas.all.iter_mut().flat_map(|(_, replica)| {
            let LocalReplica { stream, standbys, .. } = &mut **replica;
            let stream = &*stream;
            standbys.iter_mut().flatten().filter_map(move |standby| Some((stream, standby.ids()?)))
        });
        let mut tenants = BTreeMap::<&str, Vec<&mut IdWindow>>::new();
        for (route, ids) in leaders.chain(followers).filter(|(_, ids)| !ids.is_blank()) {
            ids.trim(window_start_ms(route, env), IDS_MAX);
            tenants.entry(&route.name.tenant).or_default().push(ids);
        }
        let count = |windows: &Vec<&mut IdWindow>| windows.iter().map(|ids| ids.len()).sum::<usize>();
        let budget = env.claim(Budget::Ids, tenants.values().map(count).sum::<usize>() * ID_BYTES);
        let per_tenant = fair_limit(tenants.values().map(count).collect(), budget / ID_BYTES);
        self.tenancy.short_of_ids.clear();
        for (tenant, windows) in &mut tenants {
            let per_shard = fair_limit(windows.iter().map(|ids| ids.len()).collect(), per_tenant);
            windows.iter_mut().for_each(|ids| ids.trim(0, per_shard));
            if windows.iter().any(|ids| ids.is_shortened()) {
                let (tenant, held) = ((*tenant).to_owned(), (count(windows) * ID_BYTES) as u64);
                self.tenancy.short_of_ids.push(PoolUse { pool: Pool::Ids, tenant, held });
            }
        }
        env.counters.set(Counter::DedupIds, tenants.values().map(count).sum::<usize>() as u64);
        let evicted = tenants.values().flatten().filter(|ids| ids.is_shortened()).count();
        let lost = self.all.values().filter(|host| host.has_lost_ids()).count();
        env.counters.set(Counter::DedupWindowsShortened, (evicted + lost) as u64);
    }
}

/// The time of the oldest id to keep, by the clock that stamps the shard's log.
fn window_start_ms(route: &StreamRoute, env: &Env) -> u64 {
    let window_ms = env.routes.cluster.dedup_window_ms(route.uid);
    match route.resource {
        Resource::Cache => env.steady_ms.saturating_sub(window_ms),
        Resource::Stream => env.timeline.cutoff_ms(window_ms, env.steady_ms),
    }
}

/// The highest limit per holder that keeps their total within `budget`.
fn fair_limit(mut held: Vec<usize>, mut budget: usize) -> usize {
    held.sort_unstable();
    for (index, own) in held.iter().enumerate() {
        let share = budget / (held.len() - index);
        if *own > share {
            return share;
        }
        budget -= own;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_holders_give_way() {
        assert_eq!(fair_limit(vec![10, 90], 100), usize::MAX);
        assert_eq!(fair_limit(vec![5_000, 10, 30], 100), 60);
        assert_eq!(fair_limit(vec![5_000, 10, 70], 100), 45);
    }
}
