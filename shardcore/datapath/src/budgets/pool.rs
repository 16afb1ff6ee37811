//! Memory that clients wait for, in turn. Sans-io. Scope: one pool per core and purpose.
//! Owns: what each tenant and client holds, and who waits.
//! Invariants: bytes stay charged until their [`Charge`] is dropped, wherever that happens; tenants take turns, and so do
//! the clients of a tenant; a client that holds its share waits, so a slow one cannot set the pace of the others; only
//! the last grant exceeds the pool.

use std::collections::VecDeque;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::shares::Capacity;
use super::turns::Turns;
use crate::projection::hash::Map;

/// What the pool, a tenant or a client holds. Only its core touches it; it is atomic because `Bytes` must be `Send`.
#[derive(Debug, Default)]
struct Account {
    held: AtomicUsize,
    parent: Option<Arc<Account>>,
}

/// Bytes that count against a pool until this is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

/// A buffer that keeps a charge alive.
struct Charged<C> {
    chunk: Bytes,
    _charge: C,
}

struct Client<T> {
    tenant: Arc<str>,
    account: Arc<Account>,
    waiting: VecDeque<T>,
}

/// A core's memory for one purpose. `K` names a client, and `T` what it waits for.
pub(crate) struct MemoryPool<K, T> {
    total: Arc<Account>,
    tenants: Map<Arc<str>, Arc<Account>>,
    clients: Map<K, Client<T>>,
    turns: Turns<Arc<str>, K>,
    waiting: usize,
    /// No waiter could be served when this much was held, of this limit.
    stuck_at: Option<(usize, u64)>,
}

impl Account {
    fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    fn below(parent: &Arc<Account>) -> Arc<Account> {
        Arc::new(Account { held: AtomicUsize::new(0), parent: Some(Arc::clone(parent)) })
    }

    fn charge(self: &Arc<Account>, bytes: usize) -> Charge {
        let mut charge = Charge { account: Arc::clone(self), bytes: 0 };
        charge.resize(bytes);
        charge
    }
}

impl Charge {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn resize(&mut self, bytes: usize) {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        for account in std::iter::successors(Some(&self.account), |account| account.parent.as_ref()) {
            account.held.store(account.held().wrapping_add(change), Relaxed);
        }
    }

    /// Moves up to `bytes` to a charge of their own.
    pub(crate) fn split_off(&mut self, bytes: usize) -> Charge {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Charge { account: Arc::clone(&self.account), bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl<C> AsRef<[u8]> for Charged<C> {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

/// Returns the same bytes, which keep `charge` alive. The transport drops them once the client has acknowledged them.
pub(crate) fn attach(chunk: Bytes, charge: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Charged { chunk, _charge: charge })
}

impl<K, T> Default for MemoryPool<K, T> {
    fn default() -> Self {
        MemoryPool {
            total: Arc::default(),
            tenants: Map::default(),
            clients: Map::default(),
            turns: Turns::default(),
            waiting: 0,
            stuck_at: None,
        }
    }
}

impl<K: Copy + Eq + Hash, T> MemoryPool<K, T> {
    #[inline]
    pub(crate) fn held(&self) -> usize {
        self.total.held()
    }

    #[inline]
    pub(crate) fn waiting(&self) -> usize {
        self.waiting
    }

    /// The most that a client may hold before it waits. One more share stays free for the next client.
    pub(crate) fn share(&self, capacity: Capacity) -> usize {
        capacity.max as usize / (self.clients.len().max(1) + 1)
    }

    /// Charges memory that is in use already, whatever the limit.
    pub(crate) fn charge(&mut self, tenant: &Arc<str>, client: K, bytes: usize) -> Charge {
        self.client(tenant, client).account.charge(bytes)
    }

    /// Like `charge`, for memory that must not count against any client's share.
    pub(crate) fn charge_tenant(&mut self, tenant: &Arc<str>, bytes: usize) -> Charge {
        self.tenant(tenant).charge(bytes)
    }

    /// Whether a client may take memory without queueing. It may while half of the pool is free.
    pub(crate) fn has_spare(&self, client: K, capacity: Capacity) -> bool {
        let is_within_share =
            |client: &Client<T>| client.waiting.is_empty() && client.account.held() < self.share(capacity);
        (self.held() as u64) < capacity.max / 2 && self.clients.get(&client).is_none_or(is_within_share)
    }

    /// Queues a client. `poll` returns `what` when it is its turn.
    pub(crate) fn wait(&mut self, tenant: &Arc<str>, key: K, what: T) {
        let client = self.client(tenant, key);
        client.waiting.push_back(what);
        if client.waiting.len() == 1 {
            self.turns.push(Arc::clone(tenant), key);
        }
        (self.waiting, self.stuck_at) = (self.waiting + 1, None);
    }

    /// The next waiter that may take memory, and an empty charge. Resize that before the next call.
    pub(crate) fn poll(&mut self, capacity: Capacity) -> Option<(T, Charge)> {
        let (held, share) = (self.held(), self.share(capacity).max(1));
        if self.waiting == 0 || held as u64 >= capacity.max || self.stuck_at == Some((held, capacity.max)) {
            return None;
        }
        let may_go = |_: &Arc<str>, key: &K| {
            let account = &self.clients[key].account;
            let of_tenant = account.parent.as_ref().map_or(0, |tenant| tenant.held());
            account.held() < share && capacity.admits(of_tenant as u64, held as u64)
        };
        let next = self.turns.pop_if(may_go);
        self.stuck_at = next.is_none().then_some((held, capacity.max));
        let (key, client) = next.zip(self.clients.get_mut(&next?))?;
        let what = client.waiting.pop_front()?;
        if !client.waiting.is_empty() {
            self.turns.push(Arc::clone(&client.tenant), key);
        }
        self.waiting -= 1;
        Some((what, client.account.charge(0)))
    }

    /// Forgets the clients and tenants that neither hold memory nor wait.
    pub(crate) fn sweep(&mut self) {
        self.clients.retain(|_, client| Arc::strong_count(&client.account) > 1 || !client.waiting.is_empty());
        self.tenants.retain(|_, account| Arc::strong_count(account) > 1);
        self.stuck_at = None;
    }

    fn tenant(&mut self, tenant: &Arc<str>) -> &Arc<Account> {
        self.tenants.entry(Arc::clone(tenant)).or_insert_with(|| Account::below(&self.total))
    }

    fn client(&mut self, tenant: &Arc<str>, key: K) -> &mut Client<T> {
        let Self { total, tenants, clients, .. } = self;
        clients.entry(key).or_insert_with(|| {
            let parent = tenants.entry(Arc::clone(tenant)).or_insert_with(|| Account::below(total));
            Client { tenant: Arc::clone(tenant), account: Account::below(parent), waiting: VecDeque::new() }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO_TENANTS: Capacity = Capacity { max: 900, tenants: 2 };

    /// Grants `bytes` to each waiter that may go.
    fn serve<T>(pool: &mut MemoryPool<u32, T>, bytes: usize) -> Vec<(T, Charge)> {
        let mut granted = Vec::new();
        while let Some((what, mut charge)) = pool.poll(TWO_TENANTS) {
            charge.resize(bytes);
            granted.push((what, charge));
        }
        granted
    }

    #[test]
    fn a_charge_lasts_as_long_as_any_slice_of_its_bytes() {
        let mut pool = MemoryPool::<u32, ()>::default();
        let mut charge = pool.charge(&"a".into(), 0, 100);
        let slice = attach(Bytes::from_static(b"records"), charge.split_off(70)).slice(3..);
        drop(charge);
        pool.sweep();
        assert_eq!((pool.held(), pool.clients.len(), &slice[..]), (70, 1, &b"ords"[..]));
        drop(slice);
        pool.sweep();
        assert_eq!((pool.held(), pool.clients.len(), pool.tenants.len()), (0, 0, 0));
    }

    #[test]
    fn a_tenant_with_one_client_gets_as_many_turns_as_one_with_a_hundred() {
        let mut pool = MemoryPool::default();
        (0..100).for_each(|number| pool.wait(&"greedy".into(), number, "greedy"));
        (0..3).for_each(|_| pool.wait(&"small".into(), 100, "small"));
        let order: Vec<_> = std::iter::from_fn(|| Some(pool.poll(TWO_TENANTS)?.0)).take(6).collect();
        assert_eq!(order, ["greedy", "small", "greedy", "small", "greedy", "small"]);
    }

    #[test]
    fn a_tenant_whose_clients_never_finish_leaves_room_for_another() {
        let mut pool = MemoryPool::default();
        (0..100).for_each(|number| pool.wait(&"greedy".into(), number, "greedy"));
        let held = serve(&mut pool, 50);
        assert_eq!((held.len(), pool.waiting()), (16, 84));
        pool.wait(&"small".into(), 100, "small");
        assert_eq!(serve(&mut pool, 50)[0].0, "small");
        drop(held);
        assert_eq!(serve(&mut pool, 50).len(), 16);
    }

    #[test]
    fn a_client_that_holds_its_share_is_passed_over() {
        let (mut pool, tenant) = (MemoryPool::default(), Arc::from("a"));
        (0..48).for_each(|_| pool.wait(&tenant, 0, "slow"));
        let slow = serve(&mut pool, 100);
        assert_eq!(slow.len(), 5, "half of the pool, and one grant over");
        assert!(!pool.has_spare(0, TWO_TENANTS));
        (0..2).for_each(|_| pool.wait(&tenant, 1, "fast"));
        assert_eq!(Vec::from_iter(serve(&mut pool, 100).iter().map(|(who, _)| *who)), ["fast"; 2]);
    }
}
