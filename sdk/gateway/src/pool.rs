//! A limited resource that tenants share. Scope: per process.
//! Invariants: as on a broker, a tenant is refused once it holds eight times what is free, so others always find room.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::limits::RESERVED_SHARE;
use super::problem::Problem;

#[derive(Debug)]
pub struct Pool {
    /// Its name in metrics.
    pub name: &'static str,
    /// The flag that sets its size, for error messages.
    flag: &'static str,
    pub size: u64,
    held: Mutex<Held>,
}

#[derive(Debug, Default)]
struct Held {
    total: u64,
    by_tenant: HashMap<Arc<str>, u64>,
}

/// A tenant's part of a pool, which is returned when dropped.
pub struct Share {
    pool: Arc<Pool>,
    tenant: Arc<str>,
    amount: u64,
}

impl Pool {
    pub fn new(name: &'static str, flag: &'static str, size: u64) -> Arc<Pool> {
        Arc::new(Pool { name, flag, size, held: Mutex::default() })
    }

    /// A smaller pool that event streams and polls draw from as well. However long they stay, they cannot exhaust this
    /// pool or a tenant's share of it.
    pub fn for_readers(&self, name: &'static str, flag: &'static str) -> Arc<Pool> {
        Pool::new(name, flag, (self.size - self.size.div_ceil(RESERVED_SHARE)).max(1))
    }

    pub fn take(self: &Arc<Self>, tenant: &Arc<str>, amount: usize) -> Result<Share, Problem> {
        let mut share = self.charge(tenant, 0);
        share.grow(amount).map(|()| share)
    }

    /// Takes a share even if the pool is full, for something that exists already.
    pub fn charge(self: &Arc<Self>, tenant: &Arc<str>, amount: usize) -> Share {
        let mut share = Share { pool: self.clone(), tenant: tenant.clone(), amount: 0 };
        if amount > 0 {
            share.add(&mut self.lock(), amount as u64);
        }
        share
    }

    pub fn used(&self) -> u64 {
        self.lock().total
    }

    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Share {
    pub fn grow(&mut self, amount: usize) -> Result<(), Problem> {
        let pool = self.pool.clone();
        let mut held = pool.lock();
        let free = pool.size.saturating_sub(held.total);
        let own = held.by_tenant.get(&self.tenant).copied().unwrap_or(0);
        if amount as u64 > free || own >= free.saturating_mul(8) {
            return Err(Problem::overloaded(format!(
                "this tenant has used its share of the gateway's {}",
                pool.flag
            )));
        }
        if amount > 0 {
            self.add(&mut held, amount as u64);
        }
        Ok(())
    }

    fn add(&mut self, held: &mut Held, amount: u64) {
        *held.by_tenant.entry(self.tenant.clone()).or_default() += amount;
        held.total += amount;
        self.amount += amount;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let mut held = self.pool.lock();
        held.total -= self.amount;
        match held.by_tenant.get_mut(&self.tenant) {
            Some(own) if *own > self.amount => *own -= self.amount,
            _ => drop(held.by_tenant.remove(&self.tenant)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readers_of_all_tenants_leave_room_for_each_tenants_writers() {
        for size in (2..200).chain([10_000]) {
            let all = Pool::new("all", "--test", size);
            let (readers, tenants) =
                (all.for_readers("readers", "--test"), ["a", "b", "c", "d"].map(Arc::from));
            let read = |tenant| Some((readers.take(tenant, 1).ok()?, all.take(tenant, 1).ok()?));
            let _held =
                Vec::from_iter(tenants.iter().flat_map(|tenant| std::iter::from_fn(move || read(tenant))));
            assert!(tenants.iter().all(|tenant| all.take(tenant, 1).is_ok()), "{size}");
        }
    }

    #[test]
    fn a_greedy_tenant_leaves_a_ninth_and_gets_it_all_back() {
        let (pool, greedy) = (Pool::new("test", "--test", 90), Arc::from("greedy"));
        let fill = || Vec::from_iter(std::iter::from_fn(|| pool.take(&greedy, 1).ok()));
        let shares = fill();
        assert_eq!(shares.len(), 80);
        assert!(pool.take(&"other".into(), 11).is_err());
        assert!(pool.take(&"other".into(), 10).is_ok());
        let overdrawn = pool.charge(&greedy, 100);
        assert!(pool.take(&"other".into(), 0).is_err());
        drop((shares, overdrawn));
        assert!(pool.lock().by_tenant.is_empty());
        assert_eq!(fill().len(), 80);
    }
}
