//! The shards of one core, one host each. Sans-io. Scope: one [`Hosts`] per core.
//! Owns: the hosts, their logs, their memory budgets, and the members of consumer groups.
//! Invariants: `serve` alone decides that a shard may serve a request, and `commit` alone that a write is committed.
//! Not here: what a request does (`shard`), who sent it (`turn`).

mod cleaner;
mod commit;
mod compaction;
mod confirm;
mod copies;
mod dedup;
mod faults;
mod figures;
mod growth;
#[cfg(any(test, feature = "sim"))]
mod inspect;
mod lifecycle;
mod load;
mod logs;
mod memory;
mod repair;
mod replica;
mod replicas;
mod replicate;
mod scrub;
mod serve;
mod snapshots;
mod standbys;
pub mod tenants;
pub mod tier;
mod timers;
mod transfers;
mod transit;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use felix_logstore::id::ShardKey;
use felix_runtime::clock::Tick;
use felix_wire::control::Traffic;
use felix_wire::id::{Generation, ShardIndex};

use crate::count::load::Timings;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::projection::hash::Map;
use crate::projection::lineage::Inquiry;
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;
use crate::shard::instance::Instance;
use crate::shard::membership::{LeaseAnswer, Leases};
use crate::shard::{Outputs, Shard, ShardCx};
use crate::snapshot::{FromCore, StreamRoute};
use crate::store::{LogAt, LogSource, Store};
use compaction::Compaction;
use confirm::Confirms;
#[cfg(any(test, feature = "sim"))]
pub use inspect::ReplicaStep;
use logs::LoggedError;
use memory::Rings;
use replicas::Replicas;
pub use transit::{Packing, Parcel};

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

/// All shards and replicas of one core.
#[derive(Default)]
pub struct Hosts {
    all: Map<ShardId, Host>,
    shared: Shared,
    /// Followers have a replica but no host.
    replicas: Replicas,
    confirms: Confirms,
    /// Hosts that wait for their logs, and hosts whose log could not be created and that retry later.
    opening: Vec<ShardId>,
    retrying: Vec<ShardId>,
    /// Group members of the streams whose shard 0 is here.
    members: Leases,
    compaction: Compaction,
    cleaner: cleaner::Cleaner,
    repairs: repair::Repairs,
    saves: snapshots::Saves,
    scrub: scrub::Scrub,
    next_retention: Tick,
    /// The bytes written to segments when retention last ran.
    retained_at_bytes: u64,
    figures_at: Option<Tick>,
    next_idle_sweep: Tick,
    repeats: load::Repeats,
    /// The last read error that was logged.
    read_error: Option<LoggedError>,
    disk_faults: faults::DiskFaults,
    tenancy: tenants::Tenancy,
    admin: VecDeque<FromCore>,
    /// Shards that are moving between cores. The routes open none of them.
    frozen: BTreeSet<ShardId>,
    /// Logs that are moving to another volume.
    transfers: BTreeMap<ShardKey, transfers::Job>,
}

/// What the machines of a core share. Every call into a machine goes through it, which keeps the budgets and the lists of
/// follow-up work current.
#[derive(Default)]
struct Shared {
    /// Present once recovery has ended.
    store: Option<Store>,
    /// Logs that this core may open.
    granted: BTreeMap<ShardKey, Grant>,
    /// New logs whose creation may still fail.
    creating: BTreeMap<LogAt, ShardKey>,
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
    /// The memory for cache values, including what other cores do not use.
    cache_budget: usize,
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

/// The admin thread's permission to open a log.
struct Grant {
    volume: u16,
    source: LogSource,
}

impl Hosts {
    /// Runs the logs, due timers and background work. Returns whether a shard opened.
    pub fn run(&mut self, env: &Env) -> bool {
        self.count_client_work(env);
        let mut opened = self.run_replicas(env);
        self.run_logs(env);
        self.run_repairs(env);
        self.run_scrub(env);
        self.run_transfers(env);
        opened |= self.open_waiting(env);
        self.run_timers(env);
        self.run_caches(env);
        self.run_compaction(env);
        if !self.saves.is_idle() {
            self.run_saves(env);
        }
        if !self.cleaner.is_idle() {
            self.run_cleaner(env);
        }
        opened |= self.run_replicas(env);
        if !self.shared.switching.is_empty() {
            self.report_boundaries(env);
        }
        opened
    }

    /// Flushes one dirty stream: sends new records to readers and wakes blocked senders. Returns false if none is dirty.
    pub fn flush_one(&mut self, env: &Env) -> bool {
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

    /// The next message for the admin thread.
    pub fn poll_admin(&mut self) -> Option<FromCore> {
        let reports = &mut self.replicas.reports;
        self.admin
            .pop_front()
            .or_else(|| (!reports.is_empty()).then(|| FromCore::Replicas(std::mem::take(reports))))
    }

    /// Whether the next turn has work to do at once.
    pub fn has_work(&self) -> bool {
        self.store().is_some_and(Store::is_asked)
            || self.replicas.has_work()
            || !self.shared.busy.is_empty()
            || !self.shared.dirty.is_empty()
            || !self.shared.inquiries.is_empty()
    }

    /// Whether a sweep could find anything to do.
    pub fn needs_sweep(&self) -> bool {
        self.store().is_some() || self.shared.caches > 0 || !self.shared.rings.starved.is_empty()
    }

    /// When `run` is due if nothing arrives.
    pub fn next_timeout(&self) -> Option<Tick> {
        let store = self.store().and_then(Store::next_timeout);
        [
            store,
            self.shared.groups_due,
            self.members.next_deadline(),
            self.compaction.due(),
            self.cleaner.due(),
            self.repairs.due(),
            self.saves.due(),
            self.scrub.due(),
            self.replicas.next_timeout(),
            self.next_transfer_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The number of stream shards being served.
    pub fn stream_count(&self) -> usize {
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
    }

    fn with_members(&mut self, call: impl FnOnce(&mut Leases, &mut Vec<LeaseAnswer>)) {
        let mut answers = Vec::new();
        call(&mut self.members, &mut answers);
        for LeaseAnswer { stream, asker, reply } in answers {
            let id = ShardId { stream, shard: MEMBERS_SHARD };
            let generation = self.all.get(&id).map_or(Generation(0), |host| host.generation);
            Instance { id, generation, number: 0 }.reply(asker, reply, &mut self.shared.out);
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
            store: self.store.as_mut(),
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
        groups.set_conditions(env);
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
        let result = call(cache, &mut cx);
        if cache.is_watch_ready() {
            cache.tell_watches(&mut cx);
        }
        if (cache.has_pages() || cache.is_collecting()) && !self.busy.contains(&cache.instance().id) {
            self.busy.push(cache.instance().id);
        }
        result
    }
}
