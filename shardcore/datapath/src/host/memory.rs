//! Shares a core's memory budgets among its shards. Scope: part of [`Shared`].
//! Invariants: nothing is evicted within a budget; over it, the largest holders give way first.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Host, HostMap, Machine, Shared};
use crate::budgets::Budget;
use crate::budgets::shares::{Holdings, fair_limit};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::ShardId;
use crate::projection::stream::ring::SLOT_OVERHEAD_BYTES;
use crate::shard::Shard;
use crate::shard::cache::CacheShard;

/// The least memory for the cache values of a core.
pub(super) const CACHE_BYTES_MIN: usize = 64 << 10;
/// An eviction visits every shard, so it frees up to this much more than it must.
const EVICTION_SLACK_BYTES: usize = 256 << 10;
/// In-memory counters may use one part in this many of the cache budget.
const COUNTERS_PART: usize = 4;
/// What the queue of one watch, and all watches of one shard, may always hold.
const WATCH_BYTES_MIN: usize = 8 << 10;
const SHARD_WATCHES_BYTES_MIN: usize = 4 << 20;

/// The budget of the streams' rings.
#[derive(Default)]
pub(super) struct Rings {
    pub bytes: usize,
    /// Shards that bounced a sender for lack of room.
    pub starved: Vec<ShardId>,
    /// Something was freed or unpinned since they were last tried.
    pub changed: bool,
}

impl Rings {
    pub(crate) fn free_bytes(&self, env: &Env) -> usize {
        env.limits.rings_bytes_max.saturating_sub(self.bytes)
    }

    pub(crate) fn note_starved(&mut self, shard: &Shard) {
        if shard.starved_bytes().is_some() && !self.starved.contains(&shard.instance().id) {
            self.starved.push(shard.instance().id);
            self.changed = true;
        }
    }
}

/// The budget of the caches' values.
#[derive(Default)]
pub(super) struct CacheMemory {
    /// Includes what other cores do not use.
    budget: usize,
    /// What the values and the in-memory counters take. Between sweeps it misses new counters and closed shards.
    bytes: usize,
}

impl CacheMemory {
    /// Notes that a shard's values have gone from `before` to `after` bytes.
    #[inline]
    pub(crate) fn note(&mut self, before: usize, after: usize) {
        self.bytes = (self.bytes + after).saturating_sub(before);
    }

    fn max(&self, env: &Env) -> usize {
        self.budget.max(env.limits.cache_bytes_max).max(CACHE_BYTES_MIN)
    }
}

/// The served caches, each with its tenant.
fn caches(hosts: &mut HostMap) -> impl Iterator<Item = (&Arc<str>, &mut CacheShard)> {
    hosts.values_mut().filter_map(|host| match &mut host.machine {
        Machine::Cache(cache) => Some((&host.route.name.tenant, &mut **cache)),
        Machine::Stream { .. } | Machine::Closed => None,
    })
}

/// The memory that the keys of the served caches take.
pub(super) fn key_bytes(hosts: &HostMap) -> usize {
    let bytes =
        |host: &Host| if let Machine::Cache(cache) = &host.machine { cache.keys_memory_bytes() } else { 0 };
    hosts.values().map(bytes).sum()
}

impl Shared {
    /// Frees ring memory for bounced senders.
    #[inline]
    pub(super) fn retry_starved(&mut self, hosts: &mut HostMap, env: &Env) {
        let rings = &mut self.rings;
        if !std::mem::take(&mut rings.changed) || rings.starved.is_empty() {
            return;
        }
        let mut needed = 0;
        rings.starved.retain(|id| {
            let bytes = hosts.get_mut(id).and_then(|host| host.stream()?.starved_bytes());
            needed = needed.max(bytes.unwrap_or(0));
            bytes.is_some()
        });
        self.dirty.extend(&rings.starved);
        let max = env.limits.rings_bytes_max;
        let target = max.saturating_sub((max / 64).max(needed + SLOT_OVERHEAD_BYTES));
        if rings.bytes <= target {
            return;
        }
        let mut shards: Vec<&mut Shard> = hosts.values_mut().filter_map(Host::stream).collect();
        shards.sort_unstable_by_key(|shard| (shard.ring_bytes(), shard.instance().id));
        for shard in shards.into_iter().rev() {
            while rings.bytes > target
                && let freed @ 1.. = shard.shrink()
            {
                rings.bytes -= freed;
            }
        }
    }

    /// Lets each cache shard use the whole budget. [`Self::evict_cache_values`] bounds their total.
    pub(super) fn share_cache_memory(&self, hosts: &mut HostMap, env: &Env) {
        let max = self.cache_memory.max(env);
        caches(hosts).for_each(|(_, cache)| cache.set_memory(max));
        self.bound_counters(hosts, env);
    }

    /// Counters cannot be evicted, so a tenant that has taken its part of their pool gets no new ones.
    fn bound_counters(&self, hosts: &mut HostMap, env: &Env) {
        let (max, mut held) = (self.cache_memory.max(env) / COUNTERS_PART, Holdings::default());
        caches(hosts).for_each(|(tenant, cache)| held.add(tenant, cache.counter_bytes() as u64));
        for (tenant, cache) in caches(hosts) {
            let has_room = held.admits(tenant, env.capacity(max));
            cache.set_counter_memory(if has_room { max } else { cache.counter_bytes() });
        }
    }

    /// Over the budget, evicts from the largest shards of the tenants that hold the most.
    #[inline]
    pub(super) fn evict_cache_values(&mut self, hosts: &mut HostMap, env: &Env) {
        let max = self.cache_memory.max(env);
        if self.cache_memory.bytes <= max {
            return;
        }
        let (mut tenants, mut counters) = (BTreeMap::<_, Vec<_>>::new(), 0);
        for (tenant, cache) in caches(hosts) {
            counters += cache.counter_bytes();
            tenants.entry(tenant).or_default().push(cache);
        }
        let sizes =
            |shards: &[&mut CacheShard]| Vec::from_iter(shards.iter().map(|cache| cache.value_bytes()));
        let held = Vec::from_iter(tenants.values().map(|shards| sizes(shards).iter().sum::<usize>()));
        self.cache_memory.bytes = counters + held.iter().sum::<usize>();
        if self.cache_memory.bytes <= max {
            return;
        }
        let per_tenant = fair_limit(held, max.saturating_sub(counters + EVICTION_SLACK_BYTES.min(max / 64)));
        for shards in tenants.into_values() {
            let per_shard = fair_limit(sizes(&shards), per_tenant);
            for cache in shards.into_iter().filter(|cache| cache.value_bytes() > per_shard) {
                self.cache(cache, env, |cache, _| cache.evict_to(per_shard));
            }
        }
    }

    /// Bounds watch queues, and sets the cache gauges. Over budget, every watch gets an equal share. One event
    /// can exceed any share, so at twice the budget the shards also stop reading for watches.
    pub(super) fn bound_caches(&mut self, hosts: &mut HostMap, env: &Env) {
        let caches: Vec<&mut CacheShard> = hosts.values_mut().filter_map(Host::cache).collect();
        let sum = |of: fn(&CacheShard) -> usize| caches.iter().map(|cache| of(cache)).sum::<usize>();
        env.counters.set(Counter::CacheShards, caches.len() as u64);
        env.counters.set(Counter::CacheKeys, sum(|cache| cache.size().0) as u64);
        env.counters.set(Counter::CacheBytes, sum(|cache| cache.size().1) as u64);
        self.cache_memory.bytes = sum(|cache| cache.value_bytes() + cache.counter_bytes());
        let budget = env.claim(Budget::CacheValues, self.cache_memory.bytes);
        let max = env.limits.watch_bytes_max();
        let (watches, held) = (sum(|cache| cache.watches().0), sum(|cache| cache.watches().1));
        let per_watch = if held > max { max / watches.max(1) } else { usize::MAX };
        let per_shard = 2 * max / sum(|cache| usize::from(cache.watches().0 > 0)).max(1);
        for cache in caches {
            if cache.watches().0 > 0 {
                cache.set_watch_bytes_max(
                    per_watch.max(WATCH_BYTES_MIN),
                    per_shard.max(SHARD_WATCHES_BYTES_MIN),
                );
                self.cache(cache, env, CacheShard::relieve_watches);
            }
        }
        match std::mem::replace(&mut self.cache_memory.budget, budget) == budget {
            true => self.bound_counters(hosts, env),
            false => self.share_cache_memory(hosts, env),
        }
        self.evict_cache_values(hosts, env);
    }
}

/// Unloads the state of one shard when the states of atomic commits are over budget. Unread state goes first.
pub(super) fn bound_state(hosts: &mut HostMap, env: &Env) {
    let mut bytes = 0;
    let shards =
        hosts.values_mut().filter_map(Host::stream).inspect(|shard| bytes += shard.state_memory_bytes());
    let largest = shards.max_by_key(|shard| (shard.has_unread_state(env.now), shard.state_memory_bytes()));
    let max = env.claim(Budget::CommitState, bytes);
    if let Some(shard) = largest.filter(|_| bytes > max) {
        shard.give_up_state(env.now);
    }
}
