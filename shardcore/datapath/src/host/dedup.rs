//! Expires deduplication ids, and shares their memory. Scope: part of [`Hosts`].
//! Invariants: a tenant that holds no more than an equal share loses no id early, and likewise a shard within its tenant.

use std::collections::BTreeMap;

use felix_wire::control::{Pool, PoolUse};

use super::{Hosts, Machine};
use crate::budgets::Budget;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::Resource;
use crate::projection::dedup::{ID_BYTES, IDS_MAX, IdWindow};
use crate::snapshot::StreamRoute;

impl Hosts {
    pub(super) fn bound_ids(&mut self, env: &Env) {
        let leaders = self.all.values_mut().filter_map(|host| match &mut host.machine {
            Machine::Stream { records, .. } => Some((&host.route, records.ids())),
            Machine::Cache(cache) => Some((&host.route, cache.ids())),
            Machine::Closed => None,
        });
        let followers = self.replicas.all.iter_mut().filter_map(|(_, replica)| {
            Some((&replica.stream, replica.standbys.iter_mut().flatten().find_map(|standby| standby.ids())?))
        });
        let mut tenants = BTreeMap::<&str, Vec<&mut IdWindow>>::new();
        for (route, ids) in leaders.chain(followers).filter(|(_, ids)| !ids.is_empty() || ids.is_shortened())
        {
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
        let shortened = tenants.values().flatten().filter(|ids| ids.is_shortened()).count();
        env.counters.set(Counter::DedupIds, tenants.values().map(count).sum::<usize>() as u64);
        env.counters.set(Counter::DedupWindowsShortened, shortened as u64);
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
