//! Opens and closes hosts as the routes and the admin thread direct. Scope: part of [`Hosts`].
//! Invariants: a durable shard opens only over logs that the admin thread granted and that have nothing in flight; a log
//! is deleted only on the admin thread's order; closing a host replies to everything that it holds.

use std::sync::Arc;

use felix_control::Traffic;
use felix_logstore::id::ShardKey;
use felix_wire::id::{Generation, Offset, ShardIndex};

use super::memory::CACHE_BYTES_MIN;
use super::{Host, Hosts, MEMBERS_SHARD, Machine, Shared};
use crate::admin_messages::{FromCore, LogOrder, Owner, StreamRoute, TransferOrder};
use crate::env::Env;
use crate::id::{LogRole, Resource, ShardId};
use crate::logs::commit::committed_in;
use crate::logs::{Grant, LogAt, LogSource, Logs};
use crate::maintenance::Event;
use crate::projection::producer::OwnIds;
use crate::projection::stream::ring::RingLimits;
use crate::replication::LocalReplica;
use crate::shard::Shard;
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;
use crate::shard::instance::Instance;
use crate::shard::log::{Failure, ShardLog};
use crate::shard::mail::Ending;
use crate::shard::standby::Projection;

/// An in-memory cache starts at this many offsets per millisecond since 1970: more than it can write in one, and few
/// enough for a double to hold until 2039.
const OFFSETS_PER_MS: u64 = 1 << 12;

impl Hosts {
    /// Closes the hosts that the new routes no longer name, and opens those that they add.
    pub(crate) fn apply_routes(&mut self, env: &Env) {
        if let Some(logs) = self.logs_mut() {
            logs.keeps_state = env.routes.cluster.formats_0_2;
        }
        let stays = |host: &Host| {
            // A stream that has become durable must not acknowledge from memory, so it reopens over a log.
            let is_durable = env.routes.route(host.id.stream).is_some_and(|route| route.is_durable());
            env.routes.owner(host.id) == Some(&Owner::Here { core: env.core, generation: host.generation })
                && (host.route.is_durable() || !is_durable)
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
        self.shared.share_cache_memory(&mut self.all, env);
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
        } else if let Some(at) = host.stream().and_then(|shard| shard.log())
            && let Some(logs) = &mut self.shared.logs
        {
            logs.set_retention(at, route.log);
        }
    }

    /// Carries out an order of the admin thread.
    pub(crate) fn apply_order(&mut self, order: LogOrder, env: &Env) {
        match (order, &mut self.shared.logs) {
            (LogOrder::Copies(orders), _) => self.replicas.order_copies(orders),
            (LogOrder::VolumeUse(bytes), logs) => {
                self.tenancy.set_volume_use(bytes);
                self.tenancy.set_headroom(&self.all, &self.replicas, logs.as_mut(), env);
            }
            (LogOrder::Vacate { key }, _) => self.remove_replica(key, Ending::Moved, env),
            // The core handles moves, and no order names a log before the engines are open.
            (LogOrder::Move(..), _) | (_, None) => {}
            (LogOrder::Open { key, volume, source }, Some(logs)) => {
                self.replicas.wake_owner(key);
                logs.grant(key, Grant { volume, source });
            }
            (LogOrder::Refuse { key, why }, Some(logs)) => {
                self.replicas.wake_owner(key);
                logs.refused.insert(key, why);
            }
            (LogOrder::Release { key }, Some(_)) => self.release_log(key, env),
            (LogOrder::Transfer(key, order), Some(_)) => {
                let is_finish = matches!(order, TransferOrder::Finish);
                self.maintain(Event::Transfer(key, order), env);
                if is_finish {
                    self.release_log(key, env);
                }
            }
            (LogOrder::Delete { key, volume, source }, Some(logs)) => {
                let source = logs.take_grant(key).map_or(source, |grant| grant.source);
                self.delete_log(key, Grant { volume, source }, env);
            }
        }
    }

    fn release_log(&mut self, key: ShardKey, env: &Env) {
        // If the replica will be on another core, this order arrives before the routes.
        if let Some((id, _)) = self.logs().and_then(|logs| logs.served_by(logs.find(key)?)) {
            self.save_unreplicated_claims(id, env);
        }
        let grant = self.logs_mut().and_then(|logs| logs.take_grant(key));
        if let Some(at) = self.withdraw(key, Ending::Moved, env)
            && let Some(engine) = self.logs_mut().and_then(|logs| logs.engine(at))
        {
            engine.release(at.log);
        } else if let Some(grant) = grant {
            self.maintain(Event::Released(key, grant), env);
        }
    }

    /// The grant is used if the log is not open.
    fn delete_log(&mut self, key: ShardKey, Grant { volume, source }: Grant, env: &Env) {
        let open = self.withdraw(key, Ending::Deleted, env);
        let Some(logs) = &mut self.shared.logs else { return };
        if open.is_none() && matches!(source, LogSource::New) {
            // It was never created.
            return self.admin.push_back(FromCore::LogDeleted { key });
        }
        if let Some(at) = open.or_else(|| logs.bring(volume, key, source, logs.whole_config()))
            && let Some(engine) = logs.engine(at)
        {
            engine.delete(at.log);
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
            self.all.get_mut(id).is_some_and(|host| !host.open(Vec::new(), &mut self.shared, env))
        });
        if self.shared.caches > caches {
            self.shared.share_cache_memory(&mut self.all, env);
        }
        self.opening.len() < waiting
    }

    /// Closes the machine whose log could not be created. Groups retry on their next request, other machines on a timer.
    pub(super) fn create_failed(&mut self, at: LogAt, env: &Env) {
        // The machine may have closed already, for example because its other log failed first.
        let Some((id, role)) = self.logs().and_then(|logs| logs.served_by(at)) else { return };
        self.close_log_owner(at, Ending::Moved, env);
        if role.is_vital() {
            self.retrying.push(id);
        }
    }

    /// Closes the machine that uses a log, if any does.
    pub(super) fn close_log_owner(&mut self, at: LogAt, why: Ending, env: &Env) {
        match self.logs().and_then(|logs| logs.served_by(at)) {
            Some((id, role)) if role.is_vital() => self.close(id, why, env),
            _ => self.with_log_owner(at, |machine, _, shared| shared.close_groups(machine, why, env)),
        }
    }

    /// Stops using a log until new routes arrive, and returns it if it is open here.
    fn withdraw(&mut self, key: ShardKey, why: Ending, env: &Env) -> Option<LogAt> {
        self.remove_replica(key, why, env);
        let logs = self.logs_mut()?;
        let at = logs.find(key)?;
        logs.end_creation(at);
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
            self.replicas.update(slot, LocalReplica::stop_serving);
            for (from, to) in self.confirms.closed(id, &mut shared.out) {
                self.serve(from, to, env);
            }
        }
    }
}

impl Host {
    /// Opens the machine, over the projections of a standby if there are any. Returns false while a log is not ready.
    pub(super) fn open(&mut self, mut warm: Vec<Projection>, shared: &mut Shared, env: &Env) -> bool {
        let instance = shared.next_instance(self);
        if self.route.resource == Resource::Cache {
            let Some(cache) = self.open_cache(instance, warm, shared, env) else { return false };
            self.machine = Machine::Cache(Box::new(cache));
            shared.caches += 1;
            return true;
        }
        let groups = warm.pop_if(|projection| matches!(projection, Projection::Groups(_)));
        let Some(records) = self.open_stream(instance, warm.pop(), shared, env) else { return false };
        self.machine = Machine::Stream { records: Box::new(records), groups: None };
        shared.streams += 1;
        self.follow_tier(shared, env);
        self.follow_growth(shared, env);
        let source = self.log_key(LogRole::Groups).and_then(|key| shared.logs.as_ref()?.granted(key));
        let used =
            |logs: &Logs| logs.log_by_key(self.logs[1]).is_some_and(|log| log.claimed_end() > Offset(0));
        if matches!(source, Some(LogSource::Recovered(_)))
            || self.replicated && shared.logs.as_ref().is_some_and(used)
        {
            // A refusal is reported to the requests that need the groups.
            let _ = self.open_groups(groups, shared, env);
        }
        self.keep_ids(shared, env);
        true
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
        let logs = shared.logs.as_mut()?;
        logs.serve(log.at(), self.id, LogRole::Records);
        let mut shard = Shard::open_logged(log, logs, ring, OwnIds::new(env.boot, env.cores))?;
        warm.into_iter().for_each(|projection| shard.adopt(projection));
        shared.stream(&mut shard, env, Shard::load);
        shard.await_tail(&shared.cx(env));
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
        let (values, counters, logs) = (values?, counters?, shared.logs.as_mut()?);
        logs.serve(values.at(), self.id, LogRole::Cache);
        logs.serve(counters.at(), self.id, LogRole::Counters);
        let mut cache = CacheShard::over_logs(values, counters, logs, CACHE_BYTES_MIN);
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
        let Some((key, logs)) = self.log_key(LogRole::Groups).zip(shared.logs.as_mut()) else {
            return Ok(());
        };
        let Some(log) = log else { return logs.refused.get(&key).cloned().map_or(Ok(()), Err) };
        if let Machine::Stream { records, groups } = &mut self.machine
            && let Some(at) = records.records(logs)
        {
            logs.serve(log.at(), self.id, LogRole::Groups);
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
        let logs = shared.logs.as_mut()?;
        let at = logs.open_granted(self.log_key(role)?, role, self.route.log)?;
        let log = logs.at_rest(at).filter(|log| log.is_replicated() == self.replicated)?;
        Some(ShardLog::open(instance, role, at, log, committed_in(log)))
    }
}

impl Shared {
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

    fn unserve(&mut self, places: impl IntoIterator<Item = LogAt>) {
        if let Some(logs) = &mut self.logs {
            places.into_iter().for_each(|at| logs.unserve(at));
        }
    }
}
