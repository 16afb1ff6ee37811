//! Keeps one tenant's shards from exhausting the key memory, group memory and volumes of a core. Scope: one per core.
//! Invariants: state that is already stored is always loaded; a tenant at a memory limit or quota can still read, delete and
//! acknowledge.
//! Not here: the rule (`budgets::shares`), connections and readers (`turn`), dividing a storage quota (the control plane).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_control::{KAFKA_NAMESPACE, Pool, PoolUse};
use felix_logstore::engine::{Engine, SpaceLimit};
use felix_logstore::id::ShardKey;
use felix_runtime::clock::Tick;

use super::{Host, HostMap, Machine};
use crate::admin_messages::LogUse;
use crate::budgets::Budget;
use crate::budgets::shares::{Capacity, HELD_PER_FREE, Holdings};
use crate::env::Env;
use crate::id::StreamUid;
use crate::logs::Logs;
use crate::replication::Replicas;
use crate::shard::membership::{self, Leases};

/// How often groups and logs are added up, which visits all of them.
const ADD_UP_EVERY: Duration = Duration::from_millis(250);
/// The most that a tenant must leave free on a volume, in multiples of `disk_low`. The same goes for a lagging upload.
pub const HEADROOM_MAX: u64 = 4;

/// What the tenants hold on this core.
#[derive(Default)]
pub(super) struct Tenancy {
    /// The tenants whose deduplication windows are shortened.
    pub short_of_ids: Vec<PoolUse>,
    keys: Holdings,
    groups: Holdings,
    /// The live bytes of caches, counters and groups, on all their replicas.
    stored: Holdings,
    /// What `stored` may reach, for the tenants that have a storage quota.
    stored_max: BTreeMap<String, u64>,
    /// Only for the logs that are running out of space.
    on_volume: BTreeMap<ShardKey, LogUse>,
    /// A log may have a [`SpaceLimit`].
    has_limits: bool,
    add_up_at: Tick,
}

impl Tenancy {
    /// The memory that this core may use for keys and for groups, given what the others use.
    fn capacities(&self, replicas: &Replicas, env: &Env) -> [Capacity; 2] {
        let capacity = |budget, used: u64| env.capacity(env.claim(budget, used as usize));
        [
            capacity(Budget::Keys, self.keys.total() + replicas.standby_key_bytes() as u64),
            capacity(Budget::Groups, self.groups.total()),
        ]
    }

    fn is_over_quota(&self, host: &Host) -> bool {
        let tenant = &*host.route.name.tenant;
        host.counts_toward_quota()
            && self.stored_max.get(tenant).is_some_and(|max| self.stored.of(tenant) >= *max)
    }

    /// Takes this core's part of each storage quota. Returns whether that has changed.
    pub(crate) fn set_stored_max(&mut self, limits: BTreeMap<String, u64>) -> bool {
        std::mem::replace(&mut self.stored_max, limits) != self.stored_max
    }

    pub(crate) fn stored_bytes(&self, tenant: &str) -> u64 {
        self.stored.of(tenant)
    }

    /// Call `set_headroom` afterwards.
    pub(crate) fn set_volume_use(&mut self, on_volume: BTreeMap<ShardKey, LogUse>) {
        self.on_volume = on_volume;
    }

    /// Tells each shard whether it may grow.
    pub(crate) fn bound(
        &mut self,
        hosts: &mut HostMap,
        replicas: &Replicas,
        logs: Option<&mut Logs>,
        env: &Env,
    ) {
        self.keys = Holdings::default();
        for host in hosts.values() {
            if let Machine::Cache(cache) = &host.machine {
                self.keys.add(&host.route.name.tenant, cache.keys_memory_bytes() as u64);
            }
        }
        if env.now >= self.add_up_at {
            self.add_up_at = env.now + ADD_UP_EVERY;
            self.add_up_state(hosts, env);
            self.set_headroom(hosts, replicas, logs, env);
        }
        let [for_keys, for_groups] = self.capacities(replicas, env);
        for host in hosts.values_mut() {
            let (tenant, over_quota) = (&host.route.name.tenant, self.is_over_quota(host));
            match &mut host.machine {
                Machine::Cache(cache) => cache.set_limits(!self.keys.admits(tenant, for_keys), over_quota),
                Machine::Stream { groups, .. } => {
                    host.groups_full = over_quota || !self.groups.admits(tenant, for_groups);
                    groups.iter_mut().for_each(|groups| groups.set_full(host.groups_full));
                }
                Machine::Closed => {}
            }
        }
    }

    fn add_up_state(&mut self, hosts: &HostMap, env: &Env) {
        let Tenancy { groups, stored, stored_max, .. } = self;
        (*groups, *stored) = Default::default();
        for host in hosts.values() {
            let tenant = &host.route.name.tenant;
            if let Machine::Stream { groups: Some(shard), .. } = &host.machine {
                groups.add(tenant, shard.memory_bytes() as u64);
            }
            if stored_max.contains_key(&**tenant) && host.counts_toward_quota() {
                let replica = env.routes.cluster.replicas.get(&host.id);
                let copies = replica.map_or(1, |replica| replica.assignment.voters.len().max(1));
                stored.add(tenant, host.live_state_bytes() * copies as u64);
            }
        }
    }

    /// Makes the logs of large tenants, and those that wait for uploads, stop before their volume is full.
    pub(crate) fn set_headroom(
        &mut self,
        hosts: &HostMap,
        replicas: &Replicas,
        logs: Option<&mut Logs>,
        env: &Env,
    ) {
        let Some(logs) = logs else { return };
        let needs_limits =
            env.routes.tenant_count() > 1 || !self.on_volume.is_empty() || logs.has_histories();
        // One more pass clears the limits.
        if !std::mem::replace(&mut self.has_limits, needs_limits) && !needs_limits {
            return;
        }
        let most = logs.settings().space_low_bytes.saturating_mul(HEADROOM_MAX);
        let leaders = hosts.values().filter_map(|host| host.logs.first().copied());
        // The logs of groups and counters are bounded by memory, and must take acks and deletes.
        for key in leaders.chain(replicas.first_logs().map(|(key, _)| key)) {
            let Some(at) = logs.find(key) else { continue };
            let log_bytes = logs.log(at).map_or(0, |log| log.disk_bytes());
            let LogUse { tenant_bytes, lags, refuses } =
                self.on_volume.get(&key).copied().unwrap_or_default();
            let held = if env.routes.tenant_count() > 1 { log_bytes.max(tenant_bytes) } else { 0 };
            let parts = [held, logs.upload_lag_bytes(at).unwrap_or(0)];
            let headroom = parts.iter().map(|bytes| most.min(bytes / HELD_PER_FREE)).sum();
            logs.engine(at)
                .into_iter()
                .for_each(|engine| engine.set_limit(at.log, SpaceLimit { headroom, lags, refuses }));
        }
    }

    /// The pools that refuse their largest holder.
    pub(crate) fn exhausted_pools(
        &self,
        hosts: &HostMap,
        replicas: &Replicas,
        members: &Leases,
        logs: Option<&Logs>,
        env: &Env,
    ) -> Vec<PoolUse> {
        let Tenancy { keys, groups, stored, stored_max, .. } = self;
        let of_members =
            member_holdings(members, env).exhausted(Pool::Members, env.capacity(membership::BYTES_MAX));
        let [for_keys, for_groups] = self.capacities(replicas, env);
        let pools = [
            keys.exhausted(Pool::Keys, for_keys),
            groups.exhausted(Pool::Groups, for_groups),
            // The weights overstate small groups, and bind only when tenants share the pool.
            of_members.filter(|_| env.routes.tenant_count() > 1 || members.is_at_limit()),
        ];
        let pools = pools.into_iter().chain([stalled_group(hosts)]);
        let over = stored_max.iter().filter(|(tenant, max)| stored.of(tenant) >= (**max).max(1));
        let over = over.map(|(tenant, _)| PoolUse {
            pool: Pool::StorageQuota,
            tenant: tenant.clone(),
            held: stored.of(tenant),
        });
        let ids = self.short_of_ids.iter().max_by_key(|pool| pool.held).cloned();
        pools.flatten().chain(ids).chain(over).chain(self.exhausted_volume(hosts, replicas, logs)).collect()
    }

    /// The tenant whose log has stopped furthest from the end of its volume.
    fn exhausted_volume(&self, hosts: &HostMap, replicas: &Replicas, logs: Option<&Logs>) -> Option<PoolUse> {
        let logs = logs.filter(|logs| logs.engines().any(Engine::holds_back_any))?;
        let leaders = hosts.values().filter_map(|host| Some((*host.logs.first()?, &*host.route)));
        let replicas = replicas.first_logs();
        let held = |key: &ShardKey, tenant: &Arc<str>| {
            let at = logs.find(*key).filter(|at| logs.is_held_back(*at))?;
            let held =
                logs.log(at)?.disk_bytes().max(self.on_volume.get(key).map_or(0, |log| log.tenant_bytes));
            Some(PoolUse { pool: Pool::Disk, tenant: tenant.to_string(), held })
        };
        let stopped = leaders.chain(replicas).filter_map(|(key, route)| held(&key, &route.name.tenant));
        stopped.max_by_key(|pool| pool.held)
    }
}

/// Whether the tenant of this stream may add group members.
pub(super) fn admits_members(members: &Leases, stream: StreamUid, env: &Env) -> bool {
    // No tenant is refused in the first half, and adding up visits every group.
    members.weight() < membership::BYTES_MAX / 2
        || env.routes.tenant_count() <= 1
        || env.routes.route(stream).is_none_or(|route| {
            member_holdings(members, env).admits(&route.name.tenant, env.capacity(membership::BYTES_MAX))
        })
}

fn member_holdings(members: &Leases, env: &Env) -> Holdings {
    let mut holdings = Holdings::default();
    for (stream, weight) in members.weights() {
        env.routes.route(stream).inspect(|route| holdings.add(&route.name.tenant, weight as u64));
    }
    holdings
}

/// The tenant with the largest backlog that stops a group from reading on.
fn stalled_group(hosts: &HostMap) -> Option<PoolUse> {
    let stalled = hosts.values().filter_map(|host| {
        let Machine::Stream { groups: Some(groups), .. } = &host.machine else { return None };
        let held = groups.stalled_at()? as u64;
        Some(PoolUse { pool: Pool::GroupBacklog, tenant: host.route.name.tenant.to_string(), held })
    });
    stalled.max_by_key(|pool| pool.held)
}

impl Host {
    fn counts_toward_quota(&self) -> bool {
        !self.logs.is_empty() && *self.route.name.namespace != *KAFKA_NAMESPACE
    }

    fn live_state_bytes(&self) -> u64 {
        match &self.machine {
            Machine::Cache(cache) => cache.live_bytes(),
            Machine::Stream { groups: Some(groups), .. } => groups.live_bytes(),
            _ => 0,
        }
    }
}
