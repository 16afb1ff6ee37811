//! What one seed does: the shape of the broker, its limits, the clients, the faults and when. Scope: one per broker.
//! Invariants: everything is drawn from the seed; each seed leaves out about half of the features, so that the others
//! are tested both alone and in combination. No new fault starts after `heal_at`.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::quic::QuicSettings;
use felix_runtime::sim::{Faults, SimRng};

use crate::cluster_plan::{self, ClusterFault};
use crate::damage::DamagePlan;
use crate::growth::{self, GrowthPlan};
use crate::queues::{self, QueuePlan};
use crate::request_plan::{self, RequestPlan, RequesterPlan, WatchPlan};
use crate::requests::repeats;
use crate::storage_plan::{ScheduledStorageEvent, StoragePlan};
use crate::table::{self, TablePlan};
use crate::{mixed, pins, rough};
use felix_datapath::admin_messages::CoreLimits;
use felix_datapath::projection::stream::subscription::SlowSubscriber;

const MS: Duration = Duration::from_millis(1);

/// An event that occurs at a fixed time, regardless of the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScheduledEvent {
    /// The shard goes to the core at the next generation.
    Move {
        stream: usize,
        shard: u32,
        core: u16,
    },
    Delete {
        stream: usize,
    },
    /// The core does nothing for that long.
    Pause {
        core: u16,
        time: Duration,
    },
    /// The client disappears at once, with or without closing its connections.
    Kill {
        client: usize,
        silent: bool,
    },
    Drain,
    /// The shard of a cache goes to the core at the next generation.
    MoveCache {
        cache: usize,
        shard: u32,
        core: u16,
    },
    DeleteCache {
        cache: usize,
    },
    /// A deleted cache is recreated as a new incarnation.
    CreateCache {
        cache: usize,
    },
    Cluster {
        broker: u8,
        fault: ClusterFault,
    },
    Pin {
        broker: u8,
        pin: pins::Pin,
    },
}

/// What is simulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Streams in memory.
    Memory,
    /// Durable streams over simulated disks.
    Durable,
    /// The same with caches, counters and consumer groups.
    Requests,
    /// Brokers that replicate the shards of a durable plan (even seeds) or a plan of requests (odd seeds).
    Cluster,
    /// Each workload and fault is drawn independently.
    Mixed,
}

impl Kind {
    /// The `felix-sim` flag that selects it, with a leading space.
    pub fn flag(self) -> &'static str {
        match self {
            Kind::Memory => "",
            Kind::Durable => " --durable",
            Kind::Requests => " --asks",
            Kind::Cluster => " --cluster",
            Kind::Mixed => " --mixed",
        }
    }
}

/// One publishing stream.
#[derive(Clone, Debug)]
pub struct PublisherPlan {
    pub stream: usize,
    /// Only to this shard.
    pub only: Option<u32>,
    /// Publishes to send before `heal_at`, as fast as the window allows.
    pub publishes: u32,
    pub batch_max: u32,
    pub payload_max: usize,
    /// Records per million that are tiny whatever `payload_max` is.
    pub tiny_ppm: u32,
    /// The percentage of publishes that request an ack, and of those that are JSON.
    pub acked: u32,
    pub json: u32,
    /// Its own limit on publishes in flight.
    pub depth: usize,
    /// The time between two publishes.
    pub pace: Duration,
    /// Replies are not read before this.
    pub reads_from: Tick,
    /// It is idempotent, and resends unanswered batches.
    pub idempotent: bool,
    pub rerouting: Rerouting,
    /// It sends its acked binary publishes in bundles.
    pub bundles: bool,
}

/// When a publisher learns that its stream has gained shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rerouting {
    /// Its stream does not grow, and it declares no shard count.
    Never,
    WhenRefused,
    /// As soon as the control plane has switched, which may be before its broker knows.
    Eager,
}

impl PublisherPlan {
    /// Small, single, acked records to stream 0, one at a time.
    pub fn plain(publishes: u32) -> PublisherPlan {
        PublisherPlan {
            stream: 0,
            only: None,
            publishes,
            batch_max: 1,
            payload_max: 100,
            tiny_ppm: 0,
            acked: 100,
            json: 0,
            depth: 1,
            pace: Duration::ZERO,
            reads_from: Tick::ZERO,
            idempotent: false,
            rerouting: Rerouting::Never,
            bundles: false,
        }
    }
}

/// One subscription.
#[derive(Clone, Copy, Debug)]
pub struct SubscriberPlan {
    pub stream: usize,
    pub shard: u32,
    pub begins: Tick,
    pub earliest: bool,
    /// The period in which events are not read.
    pub stalled: (Tick, Tick),
    /// It reads the whole log.
    pub keeps: bool,
    /// Selects one of the filters in `filters`.
    pub filter: Option<u8>,
}

/// One client process.
#[derive(Clone, Debug, Default)]
pub struct ClientPlan {
    /// Like our SDK: positions, and a connection to each core. Else like the Python client: one connection.
    pub ours: bool,
    pub publishers: Vec<PublisherPlan>,
    pub subscribers: Vec<SubscriberPlan>,
    /// Streams of requests about caches, counters and groups.
    pub requesters: Vec<RequesterPlan>,
    /// Watches of caches.
    pub watchers: Vec<WatchPlan>,
    /// The lifetime of its tokens, and whether it renews them in time.
    pub token_ttl_s: u64,
    pub renews: bool,
}

impl ClientPlan {
    /// A client with no work, whose token outlasts the run.
    pub fn idle() -> ClientPlan {
        ClientPlan { token_ttl_s: 1_000, ..ClientPlan::default() }
    }
}

/// The configuration, workload and faults that one seed produces.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// Two or more brokers form a cluster.
    pub brokers: u8,
    /// The cluster's shards have `leader` consistency.
    pub leased: bool,
    pub cores: u16,
    pub limits: CoreLimits,
    pub send_window: u64,
    pub faults: Faults,
    /// Datagrams that reach a core that does not own them.
    pub stray_ppm: u32,
    /// The longest delay of a message between cores, and the most messages in flight per pair of cores.
    pub mail_delay: Duration,
    pub mail_slots: usize,
    /// How long a requested key set takes to arrive. Zero means that the keys are there from the start.
    pub keys_delay: Duration,
    pub shards: Vec<u32>,
    pub clients: Vec<ClientPlan>,
    pub events: Vec<(Tick, ScheduledEvent)>,
    pub heal_at: Tick,
    /// If set, the streams are durable, with these disk settings and faults.
    pub storage: Option<StoragePlan>,
    /// If set, the workload for caches, counters and groups.
    pub requests: Option<RequestPlan>,
    /// From each tick on, the broker's wall clock is wrong by that much.
    pub clock_errors_ms: Vec<(Tick, i64)>,
    pub growth: Option<GrowthPlan>,
    pub queue: Option<QueuePlan>,
    pub table: Option<TablePlan>,
    pub damage: Option<DamagePlan>,
    /// The faults may leave a shard without a majority for good. The run then checks only safety.
    pub double_faults: bool,
    /// Clients compress most binary publishes, and read compressed events.
    pub compresses: bool,
    /// Binary publishes have keys and headers, and subscribers read timed frames.
    pub filters: bool,
    /// A turn's mail travels together, as in a real broker. Otherwise each message has its own delay.
    pub batches_mail: bool,
}

impl Plan {
    /// One core, one in-memory shard and no faults.
    pub fn plain(clients: Vec<ClientPlan>, heal_at: Tick) -> Plan {
        Plan {
            seed: 1,
            brokers: 1,
            leased: false,
            cores: 1,
            limits: CoreLimits::default(),
            send_window: 1 << 20,
            faults: Faults::none(Duration::from_micros(200)),
            stray_ppm: 0,
            mail_delay: Duration::from_micros(5),
            mail_slots: 2_048,
            keys_delay: Duration::ZERO,
            shards: vec![1],
            clients,
            events: Vec::new(),
            heal_at,
            storage: None,
            requests: None,
            clock_errors_ms: Vec::new(),
            growth: None,
            queue: None,
            table: None,
            damage: None,
            double_faults: false,
            compresses: false,
            filters: false,
            batches_mail: false,
        }
    }

    /// The plan of a seed with streams in memory.
    pub fn draw(seed: u64) -> Plan {
        let mut rng = SimRng::new(seed ^ 0x9a4_fe11);
        let rng = &mut rng;
        let heal_at = Tick::ZERO + MS * (2_000 + rng.below(4_000) as u32);
        let cores = 1 + rng.below(4) as u16;
        let shards: Vec<u32> = (0..1 + rng.below(2)).map(|_| 1 + rng.below(8) as u32).collect();
        let tiny = on(rng);
        let mut plan = Plan {
            seed,
            cores,
            limits: limits(rng, tiny),
            send_window: if tiny { 16 << 10 } else { 1 << 20 },
            faults: weather(rng),
            stray_ppm: if on(rng) { 100_000 } else { 0 },
            mail_delay: if on(rng) { MS * rng.below(4) as u32 } else { Duration::from_micros(5) },
            mail_slots: if on(rng) { 2 + rng.below(8) as usize } else { 2_048 },
            keys_delay: if on(rng) { MS * rng.below(600) as u32 } else { Duration::ZERO },
            shards,
            ..Plan::plain(Vec::new(), heal_at)
        };
        let (stalls, deaf, expiry) = (on(rng), on(rng), chance(rng, 25));
        if expiry {
            plan.limits.token_leeway = Duration::from_secs(2);
        }
        for _ in 0..2 + rng.below(4) {
            let client = client(rng, &plan, (stalls, deaf, expiry));
            plan.clients.push(client);
        }
        plan.events = events(rng, &plan);
        plan
    }

    /// The plan of a seed.
    pub fn of(seed: u64, kind: Kind) -> Plan {
        if kind == Kind::Mixed {
            return mixed::plan(seed, &mixed::features(seed));
        }
        let mut plan = Plan::without_pins(seed, kind);
        if queues::SEEDS.contains(&seed) {
            queues::add(&mut plan);
        }
        if seed >= growth::FIRST_SEED && plan.storage.is_some() {
            growth::add(&mut plan);
        }
        if repeats::SEEDS.contains(&seed) {
            repeats::add(&mut plan);
        }
        if seed >= pins::FIRST_SEED {
            pins::add(&mut plan);
        }
        if seed >= crate::volumes::FIRST_SEED {
            crate::volumes::add(&mut plan);
            cluster_plan::keep_majority(&mut plan);
        }
        plan
    }

    fn without_pins(seed: u64, kind: Kind) -> Plan {
        let mut plan = match kind {
            Kind::Cluster => {
                let mut plan = Plan::without_pins(
                    seed,
                    if seed.is_multiple_of(2) { Kind::Durable } else { Kind::Requests },
                );
                cluster_plan::add(&mut plan);
                return plan;
            }
            Kind::Memory => Plan::draw(seed),
            Kind::Durable | Kind::Mixed => Plan::draw_durable(seed),
            Kind::Requests => {
                let mut plan = Plan::draw_durable(seed);
                request_plan::add(&mut plan);
                plan
            }
        };
        if (rough::FIRST_SEED..pins::FIRST_SEED).contains(&seed) {
            rough::add(&mut plan);
        }
        if table::SEEDS.contains(&seed) {
            table::add(&mut plan);
        }
        plan
    }

    /// The plans of a world with several brokers: those of consecutive seeds.
    pub fn several(seed: u64, kind: Kind, brokers: u8) -> Vec<Plan> {
        (0..brokers).map(|index| Plan::of(seed.wrapping_add(u64::from(index)), kind)).collect()
    }

    /// The plan of a seed with durable streams.
    pub(crate) fn draw_durable(seed: u64) -> Plan {
        let mut plan = Plan::draw(seed);
        // A durable plan has its own ways of ending the process.
        plan.events.retain(|(_, what)| *what != ScheduledEvent::Drain);
        let storage = StoragePlan::draw(&plan);
        for (client, idempotent) in plan.clients.iter_mut().zip(&storage.idempotent) {
            for (publisher, idempotent) in client.publishers.iter_mut().zip(idempotent) {
                publisher.idempotent = *idempotent;
                publisher.acked = if *idempotent { 100 } else { publisher.acked };
            }
        }
        plan.storage = Some(storage);
        plan
    }

    /// The same plan without read faults.
    #[must_use]
    pub fn with_sound_reads(mut self) -> Plan {
        if let Some(storage) = &mut self.storage {
            storage.events.retain(|(_, what)| !matches!(what, ScheduledStorageEvent::Reads(_)));
        }
        self
    }

    /// Limits MTU discovery in a cluster, where the probes of its many connections would take a fifth of the run.
    pub(super) fn quic(&self, settings: QuicSettings) -> QuicSettings {
        if self.brokers > 1 {
            QuicSettings { mtu_upper_bound: 1_452, initial_mtu: 1_452, ..settings }
        } else {
            settings
        }
    }

    /// Whether its checks can judge the loss of acknowledged writes. Only those of plain streams can.
    pub(crate) fn tolerates_loss(&self) -> bool {
        self.requests.is_none() && self.reserved_streams().next().is_none()
    }

    /// The streams of the work queue and the table. They have no retention, and no other clients.
    pub(crate) fn reserved_streams(&self) -> impl Iterator<Item = usize> + use<> {
        self.queue.map(|queue| queue.stream).into_iter().chain(self.table.map(|table| table.stream))
    }

    /// Keeps only the first clients, and the first shards of each stream.
    pub(crate) fn truncate(&mut self, clients_max: usize, shards_max: u32) {
        self.shards.iter_mut().for_each(|shards| *shards = shards_max.min(*shards));
        self.clients.truncate(clients_max);
        for subscriber in self.clients.iter_mut().flat_map(|client| &mut client.subscribers) {
            subscriber.shard %= self.shards[subscriber.stream];
        }
        self.events.retain(
            |(_, what)| !matches!(what, ScheduledEvent::Kill { client, .. } if *client >= clients_max),
        );
        for (_, what) in &mut self.events {
            if let ScheduledEvent::Move { stream, shard, .. } = what {
                *shard %= self.shards[*stream];
            }
        }
    }

    /// Adds a stream, and returns its index.
    pub(crate) fn add_stream(&mut self, shards: u32) -> usize {
        self.shards.push(shards);
        self.shards.len() - 1
    }

    /// Every shard of every stream.
    pub fn all_shards(&self) -> impl Iterator<Item = (usize, u32)> + '_ {
        self.shards
            .iter()
            .enumerate()
            .flat_map(|(stream, shards)| (0..*shards).map(move |shard| (stream, shard)))
    }

    /// Whether something of that kind is planned.
    pub fn has(&self, pick: impl Fn(&ScheduledEvent) -> bool) -> bool {
        self.events.iter().any(|(_, what)| pick(what))
    }
}

pub(crate) fn on(rng: &mut SimRng) -> bool {
    rng.chance(500_000)
}

pub(crate) fn chance(rng: &mut SimRng, percent: u32) -> bool {
    rng.chance(percent * 10_000)
}

pub(crate) fn before(rng: &mut SimRng, at: Tick) -> Tick {
    Tick(rng.below(at.as_nanos()))
}

fn limits(rng: &mut SimRng, tiny: bool) -> CoreLimits {
    let policies =
        [SlowSubscriber::Block, SlowSubscriber::Block, SlowSubscriber::DropNew, SlowSubscriber::DropOld];
    let mut limits = CoreLimits {
        slow_subscriber: policies[rng.below(4) as usize],
        drain_timeout: Duration::from_secs(6),
        subscriptions_max: 64,
        ..CoreLimits::default()
    };
    if on(rng) {
        limits.ring_bytes_max = 2_000 << rng.below(6);
        limits.ring_records_max = 8 << rng.below(6);
    }
    if chance(rng, 30) {
        limits.rings_bytes_max = 8_000 << rng.below(4);
    }
    if on(rng) {
        limits.publish_window = 1 + rng.below(16) as u32;
        limits.parked_bytes_per_stream = 1_000 << rng.below(6);
    }
    if on(rng) {
        limits.pair_credit_items = 1 + rng.below(6) as u32;
        limits.pair_credit_bytes = 500 << rng.below(6);
    }
    if on(rng) {
        limits.subscriber_queue_frames = 1 + rng.below(8) as u32;
        limits.subscriber_queue_bytes = 1_000 << rng.below(6);
    }
    if on(rng) {
        limits.live_frame_records = 1 + rng.below(8) as u32;
        limits.live_frame_bytes = 200 << rng.below(6);
        limits.history_frame_records = 1 + rng.below(8) as u32;
        limits.history_frame_bytes = 500 << rng.below(6);
    }
    if tiny {
        limits.stream_window = 8 << 10;
        limits.conn_window_before_auth = 16 << 10;
        limits.conn_window = 64 << 10;
        limits.partial_frame_bytes_max = 2_000 << rng.below(5);
    }
    limits
}

fn weather(rng: &mut SimRng) -> Faults {
    let delay = Duration::from_micros(100 + rng.below(20_000));
    let mut faults = Faults::none(delay);
    if on(rng) {
        faults.loss_ppm = rng.below(60_000) as u32;
    }
    if on(rng) {
        faults.duplicate_ppm = rng.below(100_000) as u32;
    }
    if on(rng) {
        faults.reorder_ppm = rng.below(200_000) as u32;
        faults.jitter = delay;
    }
    if on(rng) {
        faults.tail_ppm = 10_000;
        faults.tail = delay;
    }
    faults
}

fn client(rng: &mut SimRng, plan: &Plan, (stalls, deaf, expiry): (bool, bool, bool)) -> ClientPlan {
    let publishers = (0..rng.below(4))
        .map(|_| PublisherPlan {
            stream: rng.below(plan.shards.len() as u64) as usize,
            publishes: 20 << rng.below(5),
            batch_max: if on(rng) { 1 } else { 1 + rng.below(20) as u32 },
            payload_max: [60, 60, 60, 2_000, 20_000][rng.below(5) as usize],
            acked: [100, 100, 0, 50][rng.below(4) as usize],
            json: if on(rng) { 0 } else { 20 },
            depth: 1 + rng.below(32) as usize,
            pace: if on(rng) { Duration::ZERO } else { Duration::from_micros(rng.below(20_000)) },
            reads_from: if deaf && on(rng) { plan.heal_at } else { Tick::ZERO },
            ..PublisherPlan::plain(0)
        })
        .collect();
    let subscribers = (0..1 + rng.below(4))
        .map(|_| {
            let (stream, shard) = any_shard(rng, plan);
            let from = before(rng, plan.heal_at);
            SubscriberPlan {
                stream,
                shard,
                begins: if on(rng) { Tick::ZERO } else { before(rng, plan.heal_at) },
                earliest: on(rng),
                stalled: if stalls && on(rng) { (from, plan.heal_at) } else { (Tick::MAX, Tick::MAX) },
                keeps: false,
                filter: None,
            }
        })
        .collect();
    ClientPlan {
        ours: on(rng),
        publishers,
        subscribers,
        requesters: Vec::new(),
        watchers: Vec::new(),
        token_ttl_s: if expiry { 2 + rng.below(3) } else { 1_000 },
        renews: on(rng),
    }
}

pub(crate) fn any_shard(rng: &mut SimRng, plan: &Plan) -> (usize, u32) {
    let stream = rng.below(plan.shards.len() as u64) as usize;
    (stream, rng.below(u64::from(plan.shards[stream])) as u32)
}

fn events(rng: &mut SimRng, plan: &Plan) -> Vec<(Tick, ScheduledEvent)> {
    let mut all = Vec::new();
    if chance(rng, 40) {
        for _ in 0..1 + rng.below(4) {
            let (stream, shard) = any_shard(rng, plan);
            let core = rng.below(u64::from(plan.cores)) as u16;
            all.push((before(rng, plan.heal_at), ScheduledEvent::Move { stream, shard, core }));
        }
    }
    if chance(rng, 20) {
        let stream = rng.below(plan.shards.len() as u64) as usize;
        all.push((before(rng, plan.heal_at), ScheduledEvent::Delete { stream }));
    }
    if chance(rng, 40) {
        for _ in 0..1 + rng.below(3) {
            let time = MS * (1 + rng.below(300) as u32);
            let core = rng.below(u64::from(plan.cores)) as u16;
            all.push((before(rng, plan.heal_at), ScheduledEvent::Pause { core, time }));
        }
    }
    if chance(rng, 30) {
        let client = rng.below(plan.clients.len() as u64) as usize;
        all.push((before(rng, plan.heal_at), ScheduledEvent::Kill { client, silent: on(rng) }));
    }
    if chance(rng, 15) {
        all.push((before(rng, plan.heal_at), ScheduledEvent::Drain));
    }
    all.sort_by_key(|(at, _)| *at);
    all
}
