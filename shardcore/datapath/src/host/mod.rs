//! The shards of one core, one host each. Sans-io. Scope: one [`Hosts`] per core.
//! Owns: the hosts, their memory budgets, and the members of consumer groups. It joins them to the logs, replicas and jobs.
//! Invariants: `serve` alone decides that a shard may serve a request, and `logs::commit` alone that a write is committed.
//! Not here: what a request does (`shard`), who sent it (`turn`), the state of logs (`logs`), replicas (`replication`) and
//! background jobs (`maintenance`).

mod core_move;
mod dedup;
mod growth;
#[cfg(any(test, feature = "sim"))]
mod inspect;
mod jobs;
mod lifecycle;
mod load;
mod logs;
mod memory;
mod replicate;
mod serve;
pub mod tenants;
pub mod tier;
mod timers;
mod views;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use felix_control::Traffic;
use felix_logstore::id::ShardKey;
use felix_runtime::clock::Tick;
use felix_wire::id::{Generation, ShardIndex};

use crate::admin_messages::{FromCore, StreamRoute};
use crate::count::load::Timings;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::logs::Logs;
use crate::maintenance::{self, Scheduler};
use crate::projection::hash::Map;
use crate::projection::lineage::Inquiry;
use crate::replication::Replicas;
use crate::replication::confirm::Confirms;
#[cfg(any(test, feature = "sim"))]
pub use crate::replication::steps::ReplicaStep;
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;
use crate::shard::instance::Instance;
use crate::shard::membership::{Leases, MemberReply};
use crate::shard::{Outputs, Shard, ShardCx};
pub(crate) use core_move::{Packing, Parcel};
use memory::{CacheMemory, Rings};
pub(crate) use views::routed_view;

/// One shard that the routes assign to this core, at one generation.
struct Host {
    id: ShardId,
    generation: Generation,
    route: Arc<StreamRoute>,
    /// Its logs, in the order of [`LogRole::of`]. Empty for a shard in memory.
    logs: Vec<ShardKey>,
    machine: Machine,
    /// Its replica opens the machine.
    replicated: bool,
    /// The slot of that replica, while the machine is open.
    replica: Option<usize>,
    /// Since the last measurement.
    work: Traffic,
    /// Present while the machine of a tiered stream is open.
    tiered: Option<Box<tier::Tiered>>,
    /// Its tenant has no room for group state. The groups may open between two sweeps.
    groups_full: bool,
}

enum Machine {
    /// Its logs are not open.
    Closed,
    /// The groups open on first use, or with the stream if they have a log.
    Stream {
        records: Box<Shard>,
        groups: Option<Box<GroupShard>>,
    },
    Cache(Box<CacheShard>),
}

type HostMap = Map<ShardId, Host>;

/// All shards and replicas of one core.
#[derive(Default)]
pub struct Hosts {
    all: HostMap,
    shared: Shared,
    /// Followers have a replica but no host.
    replicas: Replicas,
    confirms: Confirms,
    /// Hosts that wait for their logs, and hosts whose log could not be created and that retry later.
    opening: Vec<ShardId>,
    retrying: Vec<ShardId>,
    /// Group members of the streams whose shard 0 is here.
    members: Leases,
    jobs: Scheduler,
    next_retention: Tick,
    /// The bytes written to segments when retention last ran.
    retained_at_bytes: u64,
    metrics_at: Option<Tick>,
    next_idle_sweep: Tick,
    repeats: load::Repeats,
    tenancy: tenants::Tenancy,
    admin: VecDeque<FromCore>,
    /// Shards that are moving between cores. The routes open none of them.
    frozen: BTreeSet<ShardId>,
}

/// What the machines of a core share. Every call into a machine goes through it, which keeps the budgets and the lists of
/// follow-up work current.
#[derive(Default)]
struct Shared {
    /// Present once recovery has ended.
    logs: Option<Logs>,
    out: Outputs,
    rings: Rings,
    /// A machine has run since the last sweep.
    active: bool,
    /// Streams to flush at the end of the turn.
    dirty: Vec<ShardId>,
    /// Caches that are replaying their logs or collecting values for a watch.
    busy: Vec<ShardId>,
    /// Shards that owe the control plane a boundary.
    switching: BTreeSet<ShardId>,
    /// The questions of added shards that the core has yet to send.
    inquiries: Vec<(ShardId, Inquiry)>,
    cache_memory: CacheMemory,
    /// The earliest deadline of any group.
    groups_due: Option<Tick>,
    /// Machines that are open, and machines ever opened.
    streams: usize,
    caches: usize,
    instances: u64,
    timings: Timings,
    to_tier: tier::Outbox,
    /// The steady time of the last retention check.
    retention_ms: u64,
}

impl Hosts {
    /// Runs the logs, due timers and background work. Returns whether a shard opened.
    pub fn run(&mut self, env: &Env) -> bool {
        self.replicas.count_client_work(env);
        let mut opened = self.run_replicas(env);
        self.run_logs(env);
        if self.replicas.take_repairs_due(env.now) {
            self.repair(env, |replicas, logs| replicas.run_searches(logs, env));
        }
        opened |= self.open_waiting(env);
        self.run_timers(env);
        self.run_caches(env);
        if self.jobs.is_due(env.now) {
            self.maintain(maintenance::Event::Timeout, env);
        }
        opened |= self.run_replicas(env);
        if !self.shared.switching.is_empty() {
            self.shared.report_boundaries(&mut self.all, &mut self.admin, env);
        }
        opened
    }

    /// Flushes one dirty stream: sends new records to readers and wakes blocked senders. Returns false if none is dirty.
    pub(crate) fn flush_one(&mut self, env: &Env) -> bool {
        let Some(id) = self.shared.dirty.pop() else { return false };
        if let Some(shard) = self.all.get_mut(&id).and_then(Host::stream) {
            let Shared { rings, out, inquiries, .. } = &mut self.shared;
            if let Some(unsent) = shard.inquiries() {
                inquiries.extend(unsent.drain(..).map(|inquiry| (id, inquiry)));
            }
            let before = shard.ring_bytes();
            shard.flush(rings.free_bytes(env), out);
            rings.bytes = rings.bytes + shard.ring_bytes() - before;
            rings.changed |= !out.is_empty();
        }
        true
    }

    /// What the shards have sent, for the caller to take.
    pub fn outputs(&mut self) -> &mut Outputs {
        self.confirms.hold_back(&mut self.shared.out);
        &mut self.shared.out
    }

    /// The questions for older shards, each with the shard that asks, for the caller to take.
    pub(crate) fn inquiries(&mut self) -> &mut Vec<(ShardId, Inquiry)> {
        &mut self.shared.inquiries
    }

    /// Frees ring memory for bounced senders. The next flush wakes them.
    pub(crate) fn retry_starved(&mut self, env: &Env) {
        self.shared.retry_starved(&mut self.all, env);
    }

    /// Takes this core's part of each storage quota.
    pub(crate) fn set_stored_max(&mut self, limits: BTreeMap<String, u64>) {
        self.shared.active |= self.tenancy.set_stored_max(limits);
    }

    /// What counts toward the tenant's storage quota on this core.
    pub(crate) fn stored_bytes(&self, tenant: &str) -> u64 {
        self.tenancy.stored_bytes(tenant)
    }

    /// The next message for the admin thread.
    pub fn poll_admin(&mut self) -> Option<FromCore> {
        self.admin.pop_front().or_else(|| self.replicas.poll_reports().map(FromCore::Replicas))
    }

    /// Whether the next turn has work to do at once.
    pub fn has_work(&self) -> bool {
        self.logs().is_some_and(Logs::is_due)
            || self.replicas.has_work()
            || !self.shared.busy.is_empty()
            || !self.shared.dirty.is_empty()
            || !self.shared.inquiries.is_empty()
    }

    /// Whether a sweep could find anything to do.
    pub(crate) fn needs_sweep(&self) -> bool {
        self.logs().is_some() || self.shared.caches > 0 || !self.shared.rings.starved.is_empty()
    }

    /// When `run` is due if nothing arrives.
    pub fn next_timeout(&self) -> Option<Tick> {
        let logs = self.logs().and_then(Logs::next_timeout);
        [
            logs,
            self.shared.groups_due,
            self.members.next_deadline(),
            self.jobs.next_timeout(),
            self.replicas.next_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The number of stream shards being served.
    pub(crate) fn stream_count(&self) -> usize {
        self.shared.streams
    }

    /// Bytes in all rings.
    pub fn ring_bytes(&self) -> usize {
        self.shared.rings.bytes
    }

    fn run_caches(&mut self, env: &Env) {
        for id in std::mem::take(&mut self.shared.busy) {
            let Some(cache) = self.all.get_mut(&id).and_then(Host::cache) else { continue };
            self.shared.cache(cache, env, |cache, cx| {
                if cache.is_collecting() {
                    cache.collect();
                }
                cache.replay_on(cx);
            });
        }
        self.shared.evict_cache_values(&mut self.all, env);
    }

    fn with_members(&mut self, call: impl FnOnce(&mut Leases, &mut Vec<MemberReply>)) {
        let mut replies = Vec::new();
        call(&mut self.members, &mut replies);
        for MemberReply { stream, requester, reply } in replies {
            let id = ShardId { stream, shard: MEMBERS_SHARD };
            let generation = self.all.get(&id).map_or(Generation(0), |host| host.generation);
            Instance { id, generation, number: 0 }.reply(requester, reply, &mut self.shared.out);
        }
    }
}

/// The shard whose host keeps the members of a stream's groups.
const MEMBERS_SHARD: ShardIndex = ShardIndex(0);

impl Host {
    fn stream(&mut self) -> Option<&mut Shard> {
        if let Machine::Stream { records, .. } = &mut self.machine { Some(records) } else { None }
    }

    fn groups(&mut self) -> Option<&mut GroupShard> {
        if let Machine::Stream { groups, .. } = &mut self.machine { groups.as_deref_mut() } else { None }
    }

    fn cache(&mut self) -> Option<&mut CacheShard> {
        if let Machine::Cache(cache) = &mut self.machine { Some(cache) } else { None }
    }

    fn log_key(&self, role: LogRole) -> Option<ShardKey> {
        let index = LogRole::of(self.route.resource).iter().position(|other| *other == role)?;
        self.logs.get(index).copied()
    }
}

impl Shared {
    fn cx(&mut self, env: &Env) -> ShardCx<'_> {
        self.active = true;
        let free_bytes = self.rings.free_bytes(env);
        ShardCx {
            free_bytes,
            logs: self.logs.as_mut(),
            unix_ms: env.unix_ms,
            now: env.now,
            out: &mut self.out,
        }
    }

    fn stream<T>(
        &mut self,
        shard: &mut Shard,
        env: &Env,
        call: impl FnOnce(&mut Shard, &mut ShardCx<'_>) -> T,
    ) -> T {
        let (id, before) = (shard.instance().id, shard.ring_bytes());
        let result = call(shard, &mut self.cx(env));
        self.rings.bytes = self.rings.bytes + shard.ring_bytes() - before;
        if self.dirty.last() != Some(&id) {
            self.dirty.push(id);
        }
        result
    }

    fn groups<T>(
        &mut self,
        groups: &mut GroupShard,
        env: &Env,
        call: impl FnOnce(&mut GroupShard, &mut ShardCx<'_>) -> T,
    ) -> T {
        groups.set_clock(env);
        let result = call(groups, &mut self.cx(env));
        while let Some(inquiry) = groups.poll_inquiry() {
            self.inquiries.push((groups.instance().id, inquiry));
        }
        self.groups_due = [self.groups_due, groups.next_deadline()].into_iter().flatten().min();
        result
    }

    fn cache<T>(
        &mut self,
        cache: &mut CacheShard,
        env: &Env,
        call: impl FnOnce(&mut CacheShard, &mut ShardCx<'_>) -> T,
    ) -> T {
        let mut cx = ShardCx { unix_ms: env.steady_ms.max(cache.time_floor_ms), ..self.cx(env) };
        cache.set_clock_skew(env.timeline.skew_ms());
        let before = cache.value_bytes();
        let result = call(cache, &mut cx);
        if cache.is_watch_ready() {
            cache.notify_watches(&mut cx);
        }
        self.cache_memory.note(before, cache.value_bytes());
        if (cache.has_pages() || cache.is_collecting()) && !self.busy.contains(&cache.instance().id) {
            self.busy.push(cache.instance().id);
        }
        result
    }
}
