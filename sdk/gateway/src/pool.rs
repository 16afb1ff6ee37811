//! A limited resource that tenants share. Scope: per process.
//! Invariants: as on a broker, a tenant is refused once it holds eight times what is free, so others always find room;
//! waiting requests of one tenant are served in order.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::sync::Notify;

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
    freed: Notify,
    /// Each request that is waiting for `freed` holds a clone.
    waiting: Arc<()>,
}

#[derive(Debug, Default)]
struct Held {
    total: u64,
    by_tenant: HashMap<Arc<str>, u64>,
    /// The request that has waited longest holds its tenant's lock.
    lines: HashMap<Arc<str>, Weak<tokio::sync::Mutex<()>>>,
}

/// A tenant's part of a pool, which is returned when dropped.
pub struct Share {
    pool: Arc<Pool>,
    tenant: Arc<str>,
    amount: u64,
}

impl Pool {
    pub fn new(name: &'static str, flag: &'static str, size: u64) -> Arc<Pool> {
        Arc::new(Pool {
            name,
            flag,
            size,
            held: Mutex::default(),
            freed: Notify::new(),
            waiting: Arc::default(),
        })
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

    /// Waits until the tenant is within its share. The amount may overdraw the pool, so that a large one cannot starve.
    /// A tenant that holds nothing does not wait. Cancel-safe.
    pub async fn wait_for(self: &Arc<Self>, tenant: &Arc<str>, amount: usize) -> Share {
        let (line, mut share, mut waiting) = (self.line(tenant), self.charge(tenant, 0), None);
        let _first = line.lock().await;
        loop {
            let freed = self.freed.notified();
            {
                let mut held = self.lock();
                if !held.by_tenant.contains_key(tenant) || self.is_within_share(&held, tenant) {
                    share.add(&mut held, amount as u64);
                    return share;
                }
            }
            waiting.get_or_insert_with(|| self.waiting.clone());
            freed.await;
        }
    }

    pub fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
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

    fn is_within_share(&self, held: &Held, tenant: &str) -> bool {
        held.by_tenant.get(tenant).copied().unwrap_or(0)
            < self.size.saturating_sub(held.total).saturating_mul(8)
    }

    fn line(&self, tenant: &Arc<str>) -> Arc<tokio::sync::Mutex<()>> {
        let lines = &mut self.lock().lines;
        lines.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let line = Arc::default();
            lines.retain(|_, line| line.strong_count() > 0);
            lines.insert(tenant.clone(), Arc::downgrade(&line));
            line
        })
    }

    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Share {
    pub fn grow(&mut self, amount: usize) -> Result<(), Problem> {
        let pool = self.pool.clone();
        let mut held = pool.lock();
        if amount as u64 > pool.size.saturating_sub(held.total) || !pool.is_within_share(&held, &self.tenant)
        {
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
            Some(used) if *used > self.amount => *used -= self.amount,
            _ => drop(held.by_tenant.remove(&self.tenant)),
        }
        drop(held);
        self.pool.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_tenants_requests_wait_in_order_and_hold_up_no_other_tenant() {
        let (pool, [greedy, other]) = (Pool::new("test", "--test", 90), ["greedy", "other"].map(Arc::from));
        let overdrawn = pool.wait_for(&greedy, 100).now_or_never().unwrap();
        let [mut large, mut small] = [80, 1].map(|amount| pool.wait_for(&greedy, amount).boxed());
        assert!((&mut large).now_or_never().is_none() && (&mut small).now_or_never().is_none());
        assert!(pool.has_waiters() && pool.wait_for(&other, 5).now_or_never().is_some());
        drop(overdrawn);
        assert!((&mut small).now_or_never().is_none());
        let large = large.now_or_never().unwrap();
        assert!((&mut small).now_or_never().is_none());
        drop(large);
        assert!(small.now_or_never().is_some() && !pool.has_waiters());
    }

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
