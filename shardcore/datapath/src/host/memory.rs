//! Shares a core's memory budgets among its shards. Scope: part of [`Shared`].
//! Invariants: cache memory is split evenly; over any other budget, the largest holders give way first.

use super::{Host, HostMap, Machine, Shared};
use crate::budgets::Budget;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::ShardId;
use crate::projection::stream::ring::SLOT_OVERHEAD_BYTES;
use crate::shard::Shard;
use crate::shard::cache::CacheShard;

/// The least memory of a cache shard, however many there are.
pub(super) const CACHE_BYTES_MIN: usize = 64 << 10;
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
    pub fn free_bytes(&self, env: &Env) -> usize {
        env.limits.rings_bytes_max.saturating_sub(self.bytes)
    }

    pub fn note_starved(&mut self, shard: &Shard) {
        if shard.starved_bytes().is_some() && !self.starved.contains(&shard.instance().id) {
            self.starved.push(shard.instance().id);
            self.changed = true;
        }
    }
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

    pub(super) fn share_cache_memory(&self, hosts: &mut HostMap, env: &Env) {
        let budget = self.cache_budget.max(env.limits.cache_bytes_max);
        let share = (budget / self.caches.max(1)).max(CACHE_BYTES_MIN);
        hosts.values_mut().filter_map(Host::cache).for_each(|cache| cache.set_memory(share));
    }

    /// Bounds watch queues, and sets the cache gauges. Over budget, every watch gets an equal share. One event
    /// can exceed any share, so at twice the budget the shards also stop reading for watches.
    pub(super) fn bound_caches(&mut self, hosts: &mut HostMap, env: &Env) {
        let caches: Vec<&mut CacheShard> = hosts.values_mut().filter_map(Host::cache).collect();
        let sum = |of: fn(&CacheShard) -> usize| caches.iter().map(|cache| of(cache)).sum::<usize>();
        env.counters.set(Counter::CacheShards, caches.len() as u64);
        env.counters.set(Counter::CacheKeys, sum(|cache| cache.size().0) as u64);
        env.counters.set(Counter::CacheBytes, sum(|cache| cache.size().1) as u64);
        let values = sum(|cache| cache.size().1.saturating_sub(cache.keys_memory_bytes()));
        let budget = env.claim(Budget::CacheValues, values);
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
        if std::mem::replace(&mut self.cache_budget, budget) != budget {
            self.share_cache_memory(hosts, env);
        }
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
