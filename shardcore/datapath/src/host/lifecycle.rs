//! Opens and closes hosts as the routes and the admin thread direct. Scope: part of [`Hosts`].
//! Invariants: a durable shard opens only over logs that the admin thread granted and that have nothing in flight; a log
//! is deleted only on the admin thread's order; closing a host replies to everything that it holds.

use std::sync::Arc;

use felix_logstore::id::ShardKey;
use felix_wire::control::Traffic;
use felix_wire::id::{Generation, Offset, ShardIndex};

use super::commit::committed_in;
use super::memory::CACHE_BYTES_MIN;
use super::{Grant, Host, Hosts, MEMBERS_SHARD, Machine, Shared};
use crate::env::Env;
use crate::id::{LogRole, Resource, ShardId};
use crate::projection::producer::OwnIds;
use crate::projection::stream::ring::RingLimits;
use crate::shard::Shard;
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;
use crate::shard::instance::Instance;
use crate::shard::log::{Failure, ShardLog};
use crate::shard::mail::Ending;
use crate::shard::standby::Projection;
use crate::snapshot::{FromCore, LogOrder, Owner, StreamRoute};
use crate::store::{LogAt, LogSource, Store};

/// An in-memory cache starts at this many offsets per millisecond since 1970: more than it can write in one, and few
/// enough for a double to hold until 2039.
const OFFSETS_PER_MS: u64 = 1 << 12;

impl Hosts {
    /// Closes the hosts that the new routes no longer name, and opens those that they add.
    pub fn apply_routes(&mut self, env: &Env) {
        if let Some(store) = self.store_mut() {
            store.packs_batches = env.routes.cluster.packed_batches;
        }
        let stays = |host: &Host| {
            env.routes.owner(host.id) == Some(&Owner::Here { core: env.core, generation: host.generation })
        };
        let leaving: Vec<ShardId> =
            self.all.values().filter(|host| !stays(host)).map(|host| host.id).collect();
        for id in leaving {
            let why = if env.routes.route(id.stream).is_some() { Ending::Moved } else { Ending::Deleted };
            if env.routes.cluster.replicas.contains_key(&id) {
                self.save_unreplicated_claims(id, env);
            }
            self.close(id, why, env);
            self.all.remove(&id);
        }
        self.route_replicas(env);
        self.opening.clear();
        self.retrying.clear();
        for route in env.routes.iter() {
            for (shard, owner) in (0..).map(ShardIndex).zip(&route.owners) {
                if let Owner::Here { core, generation } = *owner
                    && core == env.core
                {
                    self.assign(ShardId { stream: route.uid, shard }, generation, route, env);
                }
            }
        }
        self.open_waiting(env);
        self.share_cache_memory(env);
    }

    /// An unreplicated shard reopens as a replicated one before it moves, and its groups keep their claims through that.
    fn save_unreplicated_claims(&mut self, id: ShardId, env: &Env) {
        let host = self.all.get_mut(&id).filter(|host| !host.replicated);
        if let Some(groups) = host.and_then(Host::groups) {
            self.shared.groups(groups, env, |groups, cx| groups.set_handing_over(true, cx));
        }
    }

    fn assign(&mut self, id: ShardId, generation: Generation, route: &Arc<StreamRoute>, env: &Env) {
        if self.frozen.contains(&id) {
            return;
        }
        let host = self.all.entry(id).or_insert_with(|| {
            let replica = env.routes.cluster.replicas.get(&id);
            let logs =
                replica.map_or_else(|| route.log_keys(id.shard).collect(), |replica| replica.logs.to_vec());
            if let Some(replica) = replica {
                self.replicas.wake_owner(replica.logs[0]);
            }
            Host {
                id,
                generation,
                route: Arc::clone(route),
                logs,
                machine: Machine::Closed,
                replicated: replica.is_some(),
                replica: None,
                work: Traffic::default(),
                tiered: None,
                groups_full: false,
            }
        });
        host.route = Arc::clone(route);
        host.follow_tier(&mut self.shared, env);
        host.follow_growth(&mut self.shared, env);
        if host.replicated {
            return;
        }
        if matches!(host.machine, Machine::Closed) {
            self.opening.push(id);
        } else if let Some(at) = host.stream().and_then(|shard| shard.log()) {
            self.shared.set_retention(at, route);
        }
    }

    /// Carries out an order of the admin thread.
    pub fn apply_order(&mut self, order: LogOrder, env: &Env) {
        match order {
            LogOrder::Open { key, volume, source } => {
                self.replicas.wake_owner(key);
                self.shared.granted.insert(key, Grant { volume, source });
            }
            LogOrder::Refuse { key, why } => {
                self.replicas.wake_owner(key);
                if let Some(store) = self.store_mut() {
                    store.refused.insert(key, why);
                }
            }
            LogOrder::Release { key } => {
                // If the replica will be on another core, this order arrives before the routes.
                if let Some((id, _)) = self.store().and_then(|store| store.served_by(store.find(key)?)) {
                    self.save_unreplicated_claims(id, env);
                }
                let grant = self.shared.granted.remove(&key);
                if let Some(at) = self.withdraw(key, Ending::Moved, env)
                    && let Some(engine) = self.store_mut().and_then(|store| store.engine(at))
                {
                    engine.release(at.log);
                } else if let Some(Grant { volume, source }) = grant {
                    self.log_released(key, volume, source, env.now);
                }
            }
            // The core handles these.
            LogOrder::Move(..) => {}
            LogOrder::Transfer(key, order) => self.apply_transfer_order(key, order, env),
            LogOrder::Copies(orders) => self.replicas.pace.order(orders),
            LogOrder::VolumeUse(bytes) => self.set_volume_use(bytes, env),
            LogOrder::Vacate { key } => self.remove_replica(key, Ending::Moved, env),
            LogOrder::Delete { key, volume, source } => {
                let source = self.shared.granted.remove(&key).map_or(source, |grant| grant.source);
                let open = self.withdraw(key, Ending::Deleted, env);
                let Some(store) = &mut self.shared.store else { return };
                if open.is_none() && matches!(source, LogSource::New) {
                    // It was never created.
                    return self.admin.push_back(FromCore::LogDeleted { key });
                }
                if let Some(at) = open.or_else(|| store.bring(volume, key, source, store.whole_config()))
                    && let Some(engine) = store.engine(at)
                {
                    engine.delete(at.log);
                }
            }
        }
    }

    /// Whether every open shard has loaded its state. A log that cannot be read does not delay this.
    pub fn is_loaded(&self) -> bool {
        self.all.values().all(|host| match &host.machine {
            Machine::Stream { records, groups } => {
                !records.is_loading()
                    && groups.as_ref().is_none_or(|groups| !groups.is_replaying() || groups.is_unread())
            }
            Machine::Cache(cache) => !cache.is_replaying() || cache.is_unread(),
            Machine::Closed => true,
        })
    }

    /// Opens the hosts whose logs are ready, and returns whether there were any.
    pub(super) fn open_waiting(&mut self, env: &Env) -> bool {
        let (waiting, caches) = (self.opening.len(), self.shared.caches);
        self.opening.retain(|id| {
            self.all.get_mut(id).is_some_and(|host| host.open(Vec::new(), &mut self.shared, env).is_none())
        });
        if self.shared.caches > caches {
            self.share_cache_memory(env);
        }
        self.opening.len() < waiting
    }

    /// Closes the machine whose log could not be created. Groups retry on their next request, other machines on a timer.
    pub(super) fn create_failed(&mut self, at: LogAt, env: &Env) {
        // The machine may have closed already, for example because its other log failed first.
        if let Some(key) = self.shared.creating.remove(&at) {
            self.shared.granted.insert(key, Grant { volume: at.volume, source: LogSource::New });
        }
        let Some((id, role)) = self.store().and_then(|store| store.served_by(at)) else { return };
        self.close_log_owner(at, Ending::Moved, env);
        if role.is_vital() {
            self.retrying.push(id);
        }
    }

    /// Closes the machine that uses a log, if any does.
    pub(super) fn close_log_owner(&mut self, at: LogAt, why: Ending, env: &Env) {
        match self.store().and_then(|store| store.served_by(at)) {
            Some((id, role)) if role.is_vital() => self.close(id, why, env),
            _ => self.with_log_owner(at, |machine, _, shared| shared.close_groups(machine, why, env)),
        }
    }

    /// Stops using a log until new routes arrive, and returns it if it is open here.
    fn withdraw(&mut self, key: ShardKey, why: Ending, env: &Env) -> Option<LogAt> {
        self.remove_replica(key, why, env);
        let at = self.store()?.find(key)?;
        self.shared.creating.remove(&at);
        self.close_log_owner(at, why, env);
        let needs = |host: &Host| host.logs.contains(&key) && host.log_key(LogRole::Groups) != Some(key);
        self.opening.retain(|id| !self.all.get(id).is_some_and(needs));
        Some(at)
    }

    pub(super) fn close(&mut self, id: ShardId, why: Ending, env: &Env) {
        if id.shard == MEMBERS_SHARD {
            self.with_members(|members, out| members.close(id.stream, out));
        }
        let (Some(host), shared) = (self.all.get_mut(&id), &mut self.shared) else { return };
        shared.close_groups(&mut host.machine, why, env);
        host.close_tier(shared);
        match std::mem::replace(&mut host.machine, Machine::Closed) {
            Machine::Stream { mut records, .. } => {
                records.close(why, &mut shared.cx(env));
                shared.unserve(records.log());
                shared.rings.bytes -= records.ring_bytes();
                shared.rings.changed = true;
                shared.streams -= 1;
            }
            Machine::Cache(mut cache) => {
                cache.close(why, &mut shared.cx(env));
                shared.unserve(cache.logs());
                shared.caches -= 1;
            }
            Machine::Closed => {}
        }
        if let Some(slot) = host.replica.take() {
            let replica = &mut self.replicas.all[slot];
            (replica.serving, replica.trims) = Default::default();
            self.replicas.wake(slot);
            for (from, to) in self.confirms.closed(id, &mut shared.out) {
                self.serve(from, to, env);
            }
        }
    }
}

impl Host {
    /// Opens the machine, over the projections of a standby if there are any. Returns `None` while a log is not ready.
    pub(super) fn open(&mut self, mut warm: Vec<Projection>, shared: &mut Shared, env: &Env) -> Option<()> {
        let instance = shared.next_instance(self);
        if self.route.resource == Resource::Cache {
            self.machine = Machine::Cache(Box::new(self.open_cache(instance, warm, shared, env)?));
            shared.caches += 1;
            return Some(());
        }
        let groups = warm.pop_if(|projection| matches!(projection, Projection::Groups(_)));
        self.machine = Machine::Stream {
            records: Box::new(self.open_stream(instance, warm.pop(), shared, env)?),
            groups: None,
        };
        shared.streams += 1;
        self.follow_tier(shared, env);
        self.follow_growth(shared, env);
        let grant = self.log_key(LogRole::Groups).and_then(|key| shared.granted.get(&key));
        let used = |store: &Store| {
            store
                .find(self.logs[1])
                .and_then(|at| store.log(at))
                .is_some_and(|log| log.claimed_end() > Offset(0))
        };
        if grant.is_some_and(|grant| matches!(grant.source, LogSource::Recovered(_)))
            || self.replicated && shared.store.as_ref().is_some_and(used)
        {
            // A refusal is reported to the requests that need the groups.
            let _ = self.open_groups(groups, shared, env);
        }
        self.keep_ids(shared, env);
        Some(())
    }

    fn open_stream(
        &self,
        instance: Instance,
        warm: Option<Projection>,
        shared: &mut Shared,
        env: &Env,
    ) -> Option<Shard> {
        let ring = RingLimits {
            records_max: u64::from(env.limits.ring_records_max),
            bytes_max: env.limits.ring_bytes_max,
        };
        if self.logs.is_empty() {
            return Some(Shard::open(self.id, self.generation, ring));
        }
        let log = self.open_log(instance, LogRole::Records, shared)?;
        let store = shared.store.as_mut()?;
        store.serve(log.at(), self.id, LogRole::Records);
        let mut shard = Shard::open_logged(log, store, ring, OwnIds::new(env.boot, env.cores))?;
        warm.into_iter().for_each(|projection| shard.adopt(projection));
        shared.stream(&mut shard, env, Shard::load);
        Some(shard)
    }

    fn open_cache(
        &self,
        instance: Instance,
        warm: Vec<Projection>,
        shared: &mut Shared,
        env: &Env,
    ) -> Option<CacheShard> {
        if self.logs.is_empty() {
            let start = Offset(env.steady_ms.saturating_mul(OFFSETS_PER_MS));
            return Some(CacheShard::in_memory(self.id, self.generation, CACHE_BYTES_MIN, start));
        }
        let [values, counters] =
            [LogRole::Cache, LogRole::Counters].map(|role| self.open_log(instance, role, shared));
        let (values, counters, store) = (values?, counters?, shared.store.as_mut()?);
        store.serve(values.at(), self.id, LogRole::Cache);
        store.serve(counters.at(), self.id, LogRole::Counters);
        let mut cache = CacheShard::over_logs(values, counters, store, CACHE_BYTES_MIN);
        cache.versions = env.routes.cluster.versions(self.id.stream);
        warm.into_iter().for_each(|projection| cache.adopt(projection));
        cache.load(&mut shared.cx(env));
        Some(cache)
    }

    /// Opens a stream's groups if they are closed and their log is ready. Fails if recovery refused that log.
    pub(super) fn open_groups(
        &mut self,
        warm: Option<Projection>,
        shared: &mut Shared,
        env: &Env,
    ) -> Result<(), Arc<str>> {
        if !matches!(self.machine, Machine::Stream { groups: None, .. }) {
            return Ok(());
        }
        let log = self.open_log(shared.next_instance(self), LogRole::Groups, shared);
        let Some((key, store)) = self.log_key(LogRole::Groups).zip(shared.store.as_mut()) else {
            return Ok(());
        };
        let Some(log) = log else { return store.refused.get(&key).cloned().map_or(Ok(()), Err) };
        if let Machine::Stream { records, groups } = &mut self.machine
            && let Some(at) = records.records(store)
        {
            store.serve(log.at(), self.id, LogRole::Groups);
            let groups = groups.insert(Box::new(GroupShard::open(log, at, env)));
            groups.set_lineage(records.lineage());
            warm.into_iter().for_each(|projection| groups.adopt(projection));
            groups.set_full(self.groups_full);
            shared.groups(groups, env, |groups, cx| groups.read_on(cx));
        }
        Ok(())
    }

    /// A client of a log, once it has nothing in flight. A replica's log is never served without its peers.
    fn open_log(&self, instance: Instance, role: LogRole, shared: &mut Shared) -> Option<ShardLog> {
        let at = shared.bring_log(self.log_key(role)?, role, &self.route)?;
        let log = shared.store.as_ref()?.at_rest(at).filter(|log| log.is_replicated() == self.replicated)?;
        Some(ShardLog::open(instance, role, at, log, committed_in(log)))
    }
}

impl Shared {
    /// Finds a log, or creates or adopts it if it was granted.
    pub(super) fn bring_log(&mut self, key: ShardKey, role: LogRole, route: &StreamRoute) -> Option<LogAt> {
        let store = self.store.as_mut()?;
        store.find(key).or_else(|| {
            let Grant { volume, source } = self.granted.remove(&key)?;
            let config =
                if role == LogRole::Records { store.log_config(route.log?) } else { store.whole_config() };
            let new = matches!(source, LogSource::New);
            let at = store.bring(volume, key, source, config)?;
            self.creating.extend(new.then_some((at, key)));
            Some(at)
        })
    }

    pub(super) fn set_retention(&mut self, at: LogAt, route: &StreamRoute) {
        let Some(store) = &mut self.store else { return };
        let config = store.log_config(route.log.unwrap_or_default());
        if store.log(at).is_some_and(|log| log.config().retention != config.retention)
            && let Some(engine) = store.engine(at)
        {
            engine.configure(at.log, config);
        }
    }

    fn next_instance(&mut self, host: &Host) -> Instance {
        self.instances += 1;
        Instance { id: host.id, generation: host.generation, number: self.instances }
    }

    fn close_groups(&mut self, machine: &mut Machine, why: Ending, env: &Env) {
        if let Machine::Stream { groups, .. } = machine
            && let Some(mut groups) = groups.take()
        {
            groups.stop(Failure::Closed(why), &mut self.cx(env));
            self.unserve([groups.log()]);
        }
    }

    fn unserve(&mut self, logs: impl IntoIterator<Item = LogAt>) {
        if let Some(store) = &mut self.store {
            logs.into_iter().for_each(|at| store.unserve(at));
        }
    }
}
