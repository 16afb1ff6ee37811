//! Takes a live shard out of one core and puts it into another. Scope: part of [`Hosts`].
//! Invariants: a shard leaves only while its logs have nothing in flight. It takes along everything that waits for it,
//! so no request, subscription or claim is affected.
//! Not here: keeping requests away meanwhile (`turn::core::moves`), moving the logs (`node::storage`).

use felix_logstore::id::ShardKey;
use felix_wire::id::CoreId;

use super::logs::Change;
use super::{Host, Hosts, MEMBERS_SHARD, Machine};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::logs::{LogAt, Logs};
use crate::replication::LocalReplica;
use crate::replication::confirm::Confirms;
use crate::shard::mail::Ending;
use crate::shard::membership::Leases;

/// A shard in transit to another core.
pub struct Parcel {
    id: ShardId,
    from: CoreId,
    host: Option<Host>,
    replica: Option<LocalReplica>,
    confirms: Confirms,
    members: Leases,
    /// The logs that were open on the old core.
    logs: Vec<PackedLog>,
    /// The old core's last instance number.
    instances: u64,
}

impl Parcel {
    /// Whether its replica was dropped or replaced during the move. Its logs then never arrive.
    pub(crate) fn is_obsolete(&self, env: &Env) -> bool {
        let routed = env.routes.cluster.replicas.get(&self.id).map(|route| &route.logs[..]);
        self.replica.as_ref().is_some_and(|replica| routed != Some(replica.logs().0))
    }
}

struct PackedLog {
    key: ShardKey,
    role: LogRole,
    at: LogAt,
}

impl std::fmt::Debug for Parcel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parcel").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The progress of packing a shard.
pub(crate) enum Packing {
    Done(Box<Parcel>),
    /// Disk operations are in flight.
    Waiting,
    /// A log has stopped, and cannot leave this core.
    Impossible,
}

impl Hosts {
    /// Keeps the routes from opening a shard, or allows it again. Apply them afterwards.
    pub(crate) fn set_frozen(&mut self, id: ShardId, frozen: bool) {
        let _ = if frozen { self.frozen.insert(id) } else { self.frozen.remove(&id) };
    }

    /// Takes a frozen shard out, once it is at rest. Call it in every turn until then, or call `stay`.
    pub(crate) fn pack(&mut self, id: ShardId, env: &Env) -> Packing {
        self.collect_writes(env);
        let slot = self.replicas.slot_of_shard(id);
        let (is_replica_idle, packed) =
            (slot.is_none_or(|slot| self.replicas.prepare_leaving(slot)), self.packed_logs(id, slot));
        if let Some(logs) = self.logs() {
            if packed.iter().any(|log| logs.log(log.at).is_some_and(|log| log.stopped().is_some())) {
                return Packing::Impossible;
            }
            let busy = |log: &PackedLog| {
                logs.at_rest(log.at).is_none() || logs.is_creating(log.at) || self.jobs.pins(log.at)
            };
            if !is_replica_idle || logs.is_reading(id) || packed.iter().any(busy) {
                return Packing::Waiting;
            }
        }
        let mut host = self.all.remove(&id).filter(|host| !matches!(host.machine, Machine::Closed));
        if let Some(host) = &mut host {
            self.count_machine(&host.machine, false);
            host.pack_tier(&mut self.shared);
        }
        self.logs_mut().into_iter().for_each(|logs| packed.iter().for_each(|log| logs.unserve(log.at)));
        self.shared.share_cache_memory(&mut self.all, env);
        Packing::Done(Box::new(Parcel {
            id,
            from: env.core,
            host,
            replica: slot.and_then(|slot| self.replicas.pack(slot)),
            confirms: self.confirms.take(id),
            members: if id.shard == MEMBERS_SHARD { self.members.take(id.stream) } else { Leases::default() },
            logs: packed,
            instances: self.shared.instances,
        }))
    }

    /// Gives up packing a shard.
    pub(crate) fn stay(&mut self, id: ShardId, env: &Env) {
        if let Some(slot) = self.replicas.slot_of_shard(id) {
            self.update_replica(slot, env, LocalReplica::stay);
        }
    }

    /// Whether the logs of a parcel have reached this core.
    pub(crate) fn has_logs_of(&self, parcel: &Parcel) -> bool {
        let has = |logs: &Logs, key| {
            logs.granted(key).is_some() || logs.find(key).and_then(|at| logs.at_rest(at)).is_some()
        };
        parcel.logs.iter().all(|log| self.logs().is_some_and(|logs| has(logs, log.key)))
    }

    /// Puts a shard in. If its logs have not arrived, it is closed instead, and reopens as after a restart.
    pub(crate) fn unpack(&mut self, parcel: Parcel, env: &Env) {
        let places = self.bring_logs(&parcel);
        let Parcel { id, from, host, replica, confirms, members, logs, instances } = parcel;
        let relocate = |old: LogAt| {
            let new = places.iter().flatten().zip(&logs).find(|(_, log)| log.at == old);
            new.map_or(LogAt { volume: u16::MAX, ..old }, |(at, _)| *at)
        };
        self.shared.instances = self.shared.instances.max(instances);
        self.confirms.extend(confirms);
        self.members.extend(members);
        let slot = replica.map(|replica| self.replicas.unpack(replica, &relocate, env));
        if let Some(mut host) = host {
            host.replica = host.replica.and(slot);
            self.unpack_machine(&mut host, &relocate);
            host.follow_tier(&mut self.shared, env);
            host.follow_growth(&mut self.shared, env);
            self.all.insert(id, host);
            self.shared.share_cache_memory(&mut self.all, env);
        }
        let Some(places) = places else {
            self.close(
                id,
                if env.routes.route(id.stream).is_some() { Ending::Moved } else { Ending::Deleted },
                env,
            );
            self.all.remove(&id);
            return slot.into_iter().for_each(|slot| _ = self.replicas.remove(slot));
        };
        env.counters.add(Counter::CoreMoves, u64::from(from != env.core));
        // The old core received these events, if there were any.
        for at in places {
            let start = self.logs().and_then(|logs| logs.log(at)).map(|log| log.start());
            start.into_iter().for_each(|start| self.log_changed(at, Change::Start(start), env));
            self.log_changed(at, Change::Room, env);
        }
    }

    fn packed_logs(&self, id: ShardId, slot: Option<usize>) -> Vec<PackedLog> {
        let replica = slot.map(|slot| self.replicas.get(slot).logs());
        let host =
            self.all.get(&id).filter(|host| !host.replicated).map(|host| (&host.logs[..], &*host.route));
        let Some(((keys, route), logs)) = replica.or(host).zip(self.logs()) else { return Vec::new() };
        let roles = keys.iter().zip(LogRole::of(route.resource));
        roles.filter_map(|(&key, &role)| Some(PackedLog { key, role, at: logs.find(key)? })).collect()
    }

    fn bring_logs(&mut self, parcel: &Parcel) -> Option<Vec<LogAt>> {
        let route = parcel
            .host
            .as_ref()
            .map(|host| &*host.route)
            .or(parcel.replica.as_ref().map(|replica| replica.logs().1));
        let Some(route) = route else { return Some(Vec::new()) };
        self.has_logs_of(parcel).then_some(())?;
        parcel.logs.iter().map(|log| self.logs_mut()?.open_granted(log.key, log.role, route.log)).collect()
    }

    fn unpack_machine(&mut self, host: &mut Host, relocate: &impl Fn(LogAt) -> LogAt) {
        let (shared, mut places) = (&mut self.shared, Vec::new());
        match &mut host.machine {
            Machine::Stream { records, groups } => {
                records.relocate(relocate);
                places.extend(records.log());
                shared.dirty.push(host.id);
                shared.rings.note_starved(records);
                if let Some(groups) = groups {
                    groups.relocate(relocate);
                    places.push(groups.log());
                    shared.groups_due =
                        [shared.groups_due, groups.next_deadline()].into_iter().flatten().min();
                }
            }
            Machine::Cache(cache) => {
                cache.relocate(relocate);
                places.extend(cache.logs());
                shared.busy.push(host.id);
            }
            Machine::Closed => {}
        }
        let serve = |logs: &mut Logs| {
            places
                .iter()
                .zip(LogRole::of(host.route.resource))
                .for_each(|(at, role)| logs.serve(*at, host.id, *role));
        };
        shared.logs.iter_mut().for_each(serve);
        self.count_machine(&host.machine, true);
    }

    /// Adds a machine to the core's totals, or removes it.
    fn count_machine(&mut self, machine: &Machine, add: bool) {
        let change = |total: &mut usize, by: usize| *total = if add { *total + by } else { *total - by };
        match machine {
            Machine::Stream { records, .. } => {
                change(&mut self.shared.streams, 1);
                change(&mut self.shared.rings.bytes, records.ring_bytes());
                self.shared.rings.changed = true;
            }
            Machine::Cache(_) => change(&mut self.shared.caches, 1),
            Machine::Closed => {}
        }
    }
}
