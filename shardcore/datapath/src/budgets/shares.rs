//! How tenants share the pools of a core or volume. Sans-io. Scope: values.
//! Invariants: a lone tenant may use a whole pool; with several, no tenant can take the last of one.
//! Not here: quotas that an operator sets (`quota`), the pools that refuse instead of queueing.

use std::collections::BTreeMap;
use std::sync::Arc;

use felix_control::{Pool, PoolUse};

/// A tenant must leave free one part in this many of what it holds. Alone, it thus gets eight ninths of a pool.
pub(crate) const HELD_PER_FREE: u64 = 8;
/// All tenants together are guaranteed one part in this many of a pool, even if others have overfilled it.
const GUARANTEED_PART: u64 = 16;

/// The size of a pool, and how many tenants share it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    pub max: u64,
    pub tenants: usize,
}

impl Capacity {
    /// The most that one tenant can take.
    pub(crate) fn for_one_tenant(self) -> u64 {
        if self.tenants <= 1 { self.max } else { self.max / (HELD_PER_FREE + 1) * HELD_PER_FREE }
    }

    /// Whether a tenant that has `held` of the `total` in use may take more.
    pub(crate) fn admits(self, held: u64, total: u64) -> bool {
        let free = self.max.saturating_sub(total);
        if self.tenants <= 1 {
            return free > 0;
        }
        held < free.saturating_mul(HELD_PER_FREE).max(self.max / GUARANTEED_PART / self.tenants as u64)
    }
}

/// What each tenant holds of one pool.
#[derive(Clone, Debug, Default)]
pub struct Holdings {
    tenants: BTreeMap<Arc<str>, u64>,
    total: u64,
}

impl Holdings {
    pub fn add(&mut self, tenant: &Arc<str>, amount: u64) {
        if amount > 0 {
            *self.tenants.entry(Arc::clone(tenant)).or_default() += amount;
            self.total += amount;
        }
    }

    /// Returns what `add` has counted.
    pub fn remove(&mut self, tenant: &str, amount: u64) {
        let Some(held) = self.tenants.get_mut(tenant) else { return };
        (*held, self.total) = (*held - amount, self.total - amount);
        if *held == 0 {
            self.tenants.remove(tenant);
        }
    }

    pub fn of(&self, tenant: &str) -> u64 {
        self.tenants.get(tenant).copied().unwrap_or(0)
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Whether the tenant may take more. Its guaranteed part can exceed the pool, so check a hard limit separately.
    pub(crate) fn admits(&self, tenant: &str, capacity: Capacity) -> bool {
        capacity.admits(self.of(tenant), self.total)
    }

    /// The largest holder, if it may take no more.
    pub(crate) fn exhausted(&self, pool: Pool, capacity: Capacity) -> Option<PoolUse> {
        let (tenant, held) = self.tenants.iter().max_by_key(|(_, held)| **held)?;
        (!self.admits(tenant, capacity)).then(|| PoolUse { pool, tenant: tenant.to_string(), held: *held })
    }
}

/// The highest limit per holder that keeps their total within `budget`.
pub(crate) fn fair_limit(mut held: Vec<usize>, mut budget: usize) -> usize {
    held.sort_unstable();
    for (index, amount) in held.iter().enumerate() {
        let share = budget / (held.len() - index);
        if *amount > share {
            return share;
        }
        budget -= amount;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(pool: &mut Holdings, tenant: &str, capacity: Capacity) -> u64 {
        while pool.admits(tenant, capacity) {
            pool.add(&tenant.into(), 1);
        }
        pool.of(tenant)
    }

    #[test]
    fn a_lone_tenant_gets_the_whole_pool() {
        assert_eq!(fill(&mut Holdings::default(), "a", Capacity { max: 900, tenants: 1 }), 900);
    }

    #[test]
    fn greedy_tenants_leave_room_for_the_next() {
        let (mut pool, capacity) = (Holdings::default(), Capacity { max: 9_000, tenants: 3 });
        assert_eq!(pool.exhausted(Pool::Keys, capacity), None);
        assert_eq!(["a", "b"].map(|tenant| fill(&mut pool, tenant, capacity)), [8_000, 889]);
        assert_eq!(capacity.for_one_tenant(), 8_000);
        assert!(pool.admits("c", capacity));
        assert_eq!(pool.exhausted(Pool::Keys, capacity).map(|full| full.tenant).as_deref(), Some("a"));
        pool.remove("a", 4_000);
        assert!(pool.admits("a", capacity) && pool.admits("b", capacity));
    }

    #[test]
    fn a_small_tenant_keeps_its_part_of_an_overfilled_pool() {
        let mut pool = Holdings::default();
        pool.add(&"a".into(), 5_000);
        assert_eq!(fill(&mut pool, "b", Capacity { max: 3_200, tenants: 2 }), 100);
    }

    #[test]
    fn only_the_largest_holders_give_way() {
        assert_eq!(fair_limit(vec![10, 90], 100), usize::MAX);
        assert_eq!(fair_limit(vec![5_000, 10, 30], 100), 60);
        assert_eq!(fair_limit(vec![5_000, 10, 70], 100), 45);
    }
}
