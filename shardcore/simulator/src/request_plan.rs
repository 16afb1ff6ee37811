//! The cache, counter and consumer group workload of one seed, added to a scaled-down durable plan of the same seed.
//! Scope: one per simulation of requests. Invariants: everything is drawn from the seed by separate generators;
//! whatever a history could not check is left out: streams are not deleted, retention removes nothing, and power is
//! lost only if responses wait for the sync.
//! Not here: the rest of the plan (`plan`, `storage_plan`).

use std::time::Duration;

use felix_logstore::id::Fsync;
use felix_logstore::retention::Retention;
use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;
use felix_wire::routing::{KeyMapping, shard_for};

use crate::catalog::Entry;
use crate::plan::{Plan, ScheduledEvent, any_shard, before, on};
use crate::storage_plan::{ScheduledStorageEvent, StoragePlan};

const MS: Duration = Duration::from_millis(1);
/// The most clients in a plan, and the most publishing streams per client.
const CLIENTS_MAX: usize = 3;
const PUBLISHERS_MAX: usize = 2;
/// Publishes of one stream.
const PUBLISHES_MAX: u32 = 40;
/// Shards of a stream.
const SHARDS_MAX: u32 = 2;

/// The workload of a request stream.
#[derive(Clone, Copy, Debug)]
pub enum WorkloadPlan {
    Cache(CachePlan),
    Counter(CounterPlan),
    Group(GroupPlan),
    Commit(CommitPlan),
}

/// Requests about the keys of a cache.
#[derive(Clone, Copy, Debug)]
pub struct CachePlan {
    pub cache: usize,
    pub keys: u32,
    pub value_max: usize,
    /// Puts with a TTL, in parts per million.
    pub ttl_ppm: u32,
    /// It never waits for a write, so it keeps reading from a leader that is cut off.
    pub reads_only: bool,
    /// It reads every key once.
    pub reads_all: bool,
}

/// Requests about counters.
#[derive(Clone, Copy, Debug)]
pub struct CounterPlan {
    pub cache: usize,
    /// Width of the cache.
    pub shards: u32,
    pub keys: u32,
    pub idempotent: bool,
    /// It reads every counter once.
    pub reads_all: bool,
}

/// Commits to a shard of a stream, and reads of its state.
#[derive(Clone, Copy, Debug)]
pub struct CommitPlan {
    pub stream: usize,
    pub shard: u32,
    pub keys: u32,
    /// It reads every key once.
    pub reads_all: bool,
}

/// A consumer of a group.
#[derive(Clone, Copy, Debug)]
pub struct GroupPlan {
    pub stream: usize,
    pub shard: u32,
    pub group: u32,
    pub records_max: u32,
    pub wait_ms: u64,
    pub visibility_ms: u64,
    /// It acknowledges everything until nothing is left.
    pub drains: bool,
    /// The member name that it chooses, which others may share. A named consumer reclaims the records held under that
    /// name, once for each stream that it opens.
    pub member: Option<u32>,
    /// Seeks, in parts per million.
    pub seek_ppm: u32,
}

/// One watch of a cache.
#[derive(Clone, Copy, Debug)]
pub struct WatchPlan {
    pub cache: usize,
    /// The shard of the watched key, or the shard to watch in full.
    pub shard: u32,
    pub key: Option<u32>,
    /// It begins with the current values.
    pub retained: bool,
    /// It starts from the oldest change that the log still has.
    pub history: bool,
    pub begins: Tick,
    /// The period in which events are not read.
    pub stalled: (Tick, Tick),
}

/// One stream of requests.
#[derive(Clone, Copy, Debug)]
pub struct RequesterPlan {
    pub errand: WorkloadPlan,
    pub begins: Tick,
    /// Requests to make before `heal_at`.
    pub requests: u32,
    /// The most requests in flight.
    pub depth: usize,
    /// The time between two requests.
    pub pace: Duration,
    /// It performs the final reads at the end of the run.
    pub last: bool,
    /// It gives its writes ids or tags, and repeats them.
    pub repeats: bool,
}

/// The caches and groups that a plan's requests use.
#[derive(Clone, Debug)]
pub struct RequestPlan {
    /// Width of each cache.
    pub caches: Vec<u32>,
    /// The number of keys in each cache. Its counters have the same names.
    pub keys: u32,
    /// The groups that the clients use.
    pub groups: Vec<GroupPlan>,
}

/// Turns a durable plan into a plan of requests.
pub fn add(plan: &mut Plan) {
    let mut rng = SimRng::new(plan.seed ^ 0xa5c5_fe11);
    let rng = &mut rng;
    shrink(plan);
    if let Some(storage) = &mut plan.storage {
        calm(rng, storage);
    }
    limit(rng, plan);
    let request_plan = RequestPlan {
        caches: (0..1 + rng.below(2)).map(|_| 1 + rng.below(3) as u32).collect(),
        keys: 1 + rng.below(3) as u32,
        groups: groups(rng, plan),
    };
    for at in 0..plan.clients.len() {
        plan.clients[at].requesters = requesters(rng, plan, &request_plan);
    }
    for _ in 0..if on(rng) { 0 } else { 1 + rng.below(3) } {
        let cache = rng.below(request_plan.caches.len() as u64) as usize;
        let shard = rng.below(u64::from(request_plan.caches[cache])) as u32;
        let core = rng.below(u64::from(plan.cores)) as u16;
        let at = before(rng, plan.heal_at);
        plan.events.push((at, ScheduledEvent::MoveCache { cache, shard, core }));
    }
    name_members(plan);
    commit(plan, &request_plan);
    watch(plan, &request_plan);
    delete_caches(plan, &request_plan);
    plan.events.sort_by_key(|(at, _)| *at);
    plan.requests = Some(request_plan);
}

/// Gives consumers names, and lets some of them seek. Like the functions below, it uses its own generator, so that it
/// does not change the rest of a seed's plan.
fn name_members(plan: &mut Plan) {
    let mut rng = SimRng::new(plan.seed ^ 0x4e4e_fe11);
    let rng = &mut rng;
    let (named, seeks) = (on(rng), rng.chance(300_000));
    for requester in plan.clients.iter_mut().flat_map(|client| &mut client.requesters) {
        if let WorkloadPlan::Group(group) = &mut requester.errand {
            group.member = (named && rng.chance(700_000)).then(|| rng.below(2) as u32);
            group.seek_ppm = if seeks && on(rng) { 60_000 } else { 0 };
        }
    }
}

/// Adds clients that commit.
fn commit(plan: &mut Plan, request_plan: &RequestPlan) {
    let mut rng = SimRng::new(plan.seed ^ 0xc033_fe11);
    let rng = &mut rng;
    if on(rng) {
        return;
    }
    let (shards, heal_at) = (plan.shards.clone(), plan.heal_at);
    for client in plan.clients.iter_mut() {
        if on(rng) {
            let stream = rng.below(shards.len() as u64) as usize;
            let shard = rng.below(u64::from(shards[stream])) as u32;
            let commits = CommitPlan { stream, shard, keys: request_plan.keys, reads_all: false };
            client.requesters.push(requester(rng, WorkloadPlan::Commit(commits), heal_at));
        }
    }
}

/// Adds watches.
fn watch(plan: &mut Plan, request_plan: &RequestPlan) {
    let mut rng = SimRng::new(plan.seed ^ 0x3a7c_fe11);
    let rng = &mut rng;
    let heal_at = plan.heal_at;
    if on(rng) {
        // Queues fill quickly, even those that are not stalled.
        plan.limits.subscriber_queues_bytes_max = 16 << 10;
    }
    for client in &mut plan.clients {
        for _ in 0..rng.below(4) {
            let cache = rng.below(request_plan.caches.len() as u64) as usize;
            let shards = request_plan.caches[cache];
            let key = on(rng).then(|| rng.below(u64::from(request_plan.keys)) as u32);
            let shard = key.map_or(rng.below(u64::from(shards)) as u32, |key| shard_of(key, shards));
            let from = before(rng, heal_at);
            client.watchers.push(WatchPlan {
                cache,
                shard,
                key,
                retained: on(rng),
                history: on(rng),
                begins: if on(rng) { Tick::ZERO } else { before(rng, heal_at) },
                stalled: if on(rng) { (from, heal_at) } else { (Tick::MAX, Tick::MAX) },
            });
        }
    }
}

/// Adds deletions of caches, most of which are recreated.
fn delete_caches(plan: &mut Plan, request_plan: &RequestPlan) {
    let mut rng = SimRng::new(plan.seed ^ 0xde1e_fe11);
    let rng = &mut rng;
    if !rng.chance(300_000) {
        return;
    }
    for _ in 0..1 + rng.below(3) {
        let cache = rng.below(request_plan.caches.len() as u64) as usize;
        let at = before(rng, plan.heal_at);
        plan.events.push((at, ScheduledEvent::DeleteCache { cache }));
        if rng.chance(800_000) {
            let later = if on(rng) { rng.duration(MS * 20) } else { rng.duration(MS * 1_000) };
            plan.events.push(((at + later).min(plan.heal_at), ScheduledEvent::CreateCache { cache }));
        }
    }
}

/// The shard of a key of a cache.
pub(crate) fn shard_of(key: u32, shards: u32) -> u32 {
    shard_for(Some(format!("k{key}").as_bytes()), shards, KeyMapping::JumpHash).0
}

/// Reduces the clients, shards and records, and removes everything that ends a stream or a token.
fn shrink(plan: &mut Plan) {
    plan.truncate(CLIENTS_MAX, SHARDS_MAX);
    for client in &mut plan.clients {
        (client.token_ttl_s, client.renews) = (1_000, true);
        client.publishers.truncate(PUBLISHERS_MAX);
        client.subscribers.truncate(1);
        for publisher in &mut client.publishers {
            publisher.publishes = publisher.publishes.min(PUBLISHES_MAX);
            publisher.payload_max = publisher.payload_max.min(300);
            publisher.batch_max = publisher.batch_max.min(4);
        }
    }
    plan.events.retain(|(_, what)| !matches!(what, ScheduledEvent::Delete { .. } | ScheduledEvent::Drain));
}

/// Removes the faults that a history cannot check.
fn calm(rng: &mut SimRng, storage: &mut StoragePlan) {
    storage.retention = Retention::default();
    storage.events.retain(|(_, what)| {
        !matches!(what, ScheduledStorageEvent::Delete { .. } | ScheduledStorageEvent::Create { .. })
    });
    if rng.chance(750_000) {
        storage.policy = Fsync::OnCommit;
    }
    if storage.policy != Fsync::OnCommit {
        storage.keep_power();
    }
}

fn limit(rng: &mut SimRng, plan: &mut Plan) {
    let limits = &mut plan.limits;
    limits.has_logs = true;
    limits.groups.attempts_max = 2 + rng.below(4) as u32;
    if on(rng) {
        limits.groups.in_flight_max = 2 + rng.below(20) as usize;
    }
    if on(rng) {
        limits.requests_per_stream = 1 + rng.below(4) as u32;
    }
    // Then values are read from the log.
    limits.cache_bytes_max = if on(rng) { 1 } else { 64 << 20 };
}

fn groups(rng: &mut SimRng, plan: &Plan) -> Vec<GroupPlan> {
    let group = |rng: &mut SimRng, group: u32| {
        let (stream, shard) = any_shard(rng, plan);
        GroupPlan {
            stream,
            shard,
            group,
            records_max: [1, 4, 32][rng.below(3) as usize],
            wait_ms: [0, 50, 400][rng.below(3) as usize],
            visibility_ms: 100 + rng.below(1_500),
            drains: false,
            member: None,
            seek_ppm: 0,
        }
    };
    (0..1 + rng.below(2)).map(|number| group(rng, number as u32)).collect()
}

fn requesters(rng: &mut SimRng, plan: &Plan, request_plan: &RequestPlan) -> Vec<RequesterPlan> {
    let mut workloads = Vec::new();
    for _ in 0..1 + rng.below(2) {
        let cache = rng.below(request_plan.caches.len() as u64) as usize;
        let value_max = [20, 400, 30_000][rng.below(3) as usize];
        let ttl_ppm = if on(rng) { 0 } else { 300_000 };
        let keys = request_plan.keys;
        workloads.push(WorkloadPlan::Cache(CachePlan {
            cache,
            keys,
            value_max,
            ttl_ppm,
            reads_only: false,
            reads_all: false,
        }));
    }
    let cache = rng.below(request_plan.caches.len() as u64) as usize;
    let (shards, keys, idempotent) = (request_plan.caches[cache], request_plan.keys, on(rng));
    workloads.push(WorkloadPlan::Counter(CounterPlan { cache, shards, keys, idempotent, reads_all: false }));
    for _ in 0..1 + rng.below(2) {
        workloads.push(WorkloadPlan::Group(
            request_plan.groups[rng.below(request_plan.groups.len() as u64) as usize],
        ));
    }
    workloads.into_iter().map(|errand| requester(rng, errand, plan.heal_at)).collect()
}

fn requester(rng: &mut SimRng, errand: WorkloadPlan, heal_at: Tick) -> RequesterPlan {
    RequesterPlan {
        errand,
        begins: Tick(rng.below(heal_at.as_nanos() / 2)),
        requests: 20 + rng.below(40) as u32,
        depth: 1 + rng.below(4) as usize,
        pace: MS * rng.below(60) as u32,
        last: false,
        repeats: false,
    }
}

/// The request streams for the final reads: of the caches that are not `gone`, the state of all shards, and all groups.
pub(crate) fn last_requesters(
    request_plan: &RequestPlan,
    caches: &[Entry],
    shards: &[(usize, u32)],
    now: Tick,
) -> Vec<RequesterPlan> {
    let requester = |errand, requests| {
        let (begins, depth, pace, last) = (now, 1, MS * 10, true);
        RequesterPlan { errand, begins, requests, depth, pace, last, repeats: false }
    };
    let (keys, reads_all) = (request_plan.keys, true);
    let mut all = Vec::new();
    for (cache, shards) in
        request_plan.caches.iter().copied().enumerate().filter(|(cache, _)| !caches[*cache].gone)
    {
        let reads = CachePlan { cache, keys, value_max: 1, ttl_ppm: 0, reads_only: false, reads_all };
        all.push(requester(WorkloadPlan::Cache(reads), keys));
        let sums = CounterPlan { cache, shards, keys, idempotent: false, reads_all };
        all.push(requester(WorkloadPlan::Counter(sums), keys));
    }
    for (stream, shard) in shards.iter().copied() {
        all.push(requester(WorkloadPlan::Commit(CommitPlan { stream, shard, keys, reads_all }), keys));
    }
    for group in &request_plan.groups {
        let drains = GroupPlan { drains: true, records_max: 32, wait_ms: 200, ..*group };
        all.push(requester(WorkloadPlan::Group(drains), u32::MAX));
    }
    all
}
