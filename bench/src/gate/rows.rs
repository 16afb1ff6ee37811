//! The table of the data path's performance targets. Scope: plain values.
//! Owns: every row with its bounds and the two arms it is the ratio of.
//! Invariants: names are unique; shapes of both arms of a row have the same depth and ack traffic.
//! Not here: measuring (`run`), judging (`verdict`).
//!
//! Reading the rows: `two-cores` and `wrong-core` share a CPU with the load, so only their CPU time is meaningful.
//! `readers-*-send` compare with `sink --relay`, which forwards without copying. `latency-beside` loads broker and sink
//! at half the broker's measured rate. `idle-memory` is a fresh broker's growth over 1,000 authenticated connections.
//!
//! A host that throttles a virtual machine pauses all of it, which dominates `commit-tail`. To avoid that, give `--cpu` and
//! `--server-cpu` the same CPU.

use super::arm::Metric::{BytesPerSecond, CostPerByte, CostPerRecord, P50, P99, RecordsPerSecond};
use super::arm::{Arm, Metric, Server};
use super::verdict::Criteria;
use crate::engine::Bound::{AtLeast, AtMost, Within};
use crate::engine::{Bound, EchoMode};
use crate::peers::system::System;
use crate::requests::RequestKind::{CacheGet, CachePut, CounterAdd};
use crate::shape::{Acks, Keys, Landing, Shape, Storage};

/// The confidence level of a full run, which needs at least six rounds.
pub(super) const CONFIDENCE: f64 = 0.95;
/// Shards that loads are spread over.
const SHARDS: u32 = 48;
/// Publishing streams in the keys row, chosen so that 90% of them is a whole number.
const KEY_STREAMS: u32 = 50;
/// Bulk batches per second of the rows with a fixed load: a small part of a core.
const FIXED_RATE: f64 = 1_500.0;
/// Bulk batches delivered per second in the readers rows, summed over all subscriptions.
const DELIVERIES_PER_S: f64 = 4_000.0;
const READERS: u32 = 10;
const IDLE_CONNECTIONS: u32 = 1_000;
/// The target memory per idle connection, in bytes.
const IDLE_BYTES: f64 = 65_536.0;

/// A row that is measured.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Row {
    pub name: &'static str,
    /// The workload, in words.
    pub about: &'static str,
    pub criteria: Criteria,
    pub of: Arm,
    /// The baseline arm. Without one, the metric itself is judged.
    pub against: Option<Arm>,
    /// The same shape in memory, to compare the CPU per byte with.
    pub in_memory: Option<Arm>,
    /// Also part of a quick run.
    pub quick: bool,
    /// Also part of a sustained run.
    pub sustained: bool,
}

impl Row {
    fn new(
        name: &'static str,
        about: &'static str,
        metric: Metric,
        of: Arm,
        against: impl Into<Option<Arm>>,
    ) -> Row {
        let against = against.into();
        let criteria = Criteria { metric, difference: false, must: None, aim: None, confidence: CONFIDENCE };
        Row { name, about, criteria, of, against, in_memory: None, quick: true, sustained: false }
    }

    pub(crate) fn arms(&self) -> impl Iterator<Item = &Arm> {
        std::iter::once(&self.of).chain(&self.against).chain(&self.in_memory)
    }

    fn must(mut self, bound: Bound) -> Row {
        self.criteria.must = Some(bound);
        self
    }

    fn aim(mut self, bound: Bound) -> Row {
        self.criteria.aim = Some(bound);
        self
    }

    fn most(self, must: f64, aim: f64) -> Row {
        self.must(AtMost(must)).aim(AtMost(aim))
    }

    fn least(self, must: f64, aim: f64) -> Row {
        self.must(AtLeast(must)).aim(AtLeast(aim))
    }

    fn difference(mut self) -> Row {
        self.criteria.difference = true;
        self
    }

    fn sustained(self) -> Row {
        Row { sustained: true, ..self }
    }

    fn not_quick(mut self) -> Row {
        self.quick = false;
        self
    }
}

/// 64 records of 4 KiB.
pub(super) fn bulk(inflight: u32) -> Shape {
    Shape { name: "4 KiB x 64".to_owned(), inflight, ..Shape::canonical() }
}

/// 64 records of 256 B.
fn small_batched(inflight: u32) -> Shape {
    Shape { name: "256 B x 64".to_owned(), record_bytes: 256, ..bulk(inflight) }
}

/// One record of 256 B.
pub(super) fn small(inflight: u32) -> Shape {
    Shape { name: "256 B x 1".to_owned(), record_bytes: 256, batch_records: 1, ..bulk(inflight) }
}

fn unacked(shape: Shape) -> Shape {
    Shape { acks: Acks::None, ..shape }
}

fn durable(shape: Shape) -> Shape {
    Shape { storage: Storage::FsyncOnCommit, ..shape }
}

fn broker(shape: &Shape) -> Arm {
    Arm::Load { server: Server::Memory, shape: shape.clone() }
}

fn commit(shape: Shape) -> Arm {
    Arm::Load { server: Server::OnCommit, shape: durable(shape) }
}

fn sink(shape: &Shape) -> Arm {
    Arm::Load { server: Server::Sink, shape: shape.clone() }
}

fn peer(system: &str, shape: Shape) -> Arm {
    Arm::Peer { system: System::named(system), shape }
}

fn over(connections: u32, shape: Shape) -> Shape {
    Shape { connections, ..shape }
}

/// Every row, in the order of the table.
#[must_use]
pub(crate) fn table() -> Vec<Row> {
    let mut rows = memory(1).to_vec();
    let about = "4 KiB x 64, acked, 64 in flight, against the sink";
    rows.insert(1, against_sink("bulk-64", about, CostPerByte, &bulk(64)).most(1.20, 1.08).not_quick());
    let c16 =
        ["bulk-c16", "unacked-c16", "unacked-c16-sink", "small-batched-c16", "small-c16", "small-c16-rate"];
    let c64 =
        ["bulk-c64", "unacked-c64", "unacked-c64-sink", "small-batched-c64", "small-c64", "small-c64-rate"];
    for (connections, about, names) in [(16, "over 16 connections", c16), (64, "over 64 connections", c64)] {
        let named = memory(connections).into_iter().zip(names);
        rows.extend(named.map(|(row, name)| Row { name, about, ..row.not_quick() }));
    }
    let groups = [
        sinks,
        latencies,
        clients,
        on_commit,
        storing,
        periodic,
        small_requests,
        caches,
        replays,
        transport,
        shards,
        readers,
    ];
    rows.extend(groups.iter().flat_map(|group| group()));
    rows.extend([keys(), cores(), landing()]);
    rows.extend(idle());
    rows.push(beside());
    rows
}

fn against_sink(name: &'static str, about: &'static str, metric: Metric, shape: &Shape) -> Row {
    Row::new(name, about, metric, broker(shape), sink(shape))
}

/// Each connection has the full depth.
fn memory(connections: u32) -> [Row; 6] {
    let [acked, plain, batched, small] =
        [bulk(8), unacked(bulk(8)), small_batched(64), small(64)].map(|shape| over(connections, shape));
    let row = against_sink;
    let unacked = row("unacked", "4 KiB x 64, fire-and-forget, against acked", CostPerByte, &plain);
    [
        row("bulk", "4 KiB x 64, acked, 8 in flight, against the sink", CostPerByte, &acked).most(1.20, 1.08),
        Row { against: Some(broker(&acked)), ..unacked }.must(AtMost(1.03)),
        row("unacked-sink", "4 KiB x 64, fire-and-forget, against the sink", CostPerByte, &plain)
            .aim(AtMost(1.05)),
        row("small-batched", "256 B x 64, acked, 64 in flight, against the sink", CostPerRecord, &batched)
            .most(1.6, 1.25),
        row("small", "256 B x 1, 64 in flight, against the sink", CostPerRecord, &small).most(1.5, 1.25),
        row("small-rate", "256 B x 1, 64 in flight, against the sink", RecordsPerSecond, &small)
            .least(0.85, 0.95),
    ]
}

/// The sink itself.
fn sinks() -> Vec<Row> {
    let row = |name, about, connections| {
        let shape = &over(connections, bulk(8));
        let quinn = Arm::Load { server: Server::QuinnSink, shape: shape.clone() };
        Row::new(name, about, CostPerByte, sink(shape), quinn)
    };
    vec![
        row("sink", "our sink against one on tokio and quinn, 4 KiB x 64, one connection", 1)
            .must(AtMost(1.05)),
        // Informational: it compares two test servers and says nothing about the broker.
        row("sink-c16", "our sink against one on tokio and quinn, 4 KiB x 64, 16 connections", 16)
            .aim(AtMost(0.80)),
    ]
}

fn latencies() -> Vec<Row> {
    let row = |name, about, metric, server, mode| {
        let of = Arm::Load { server, shape: small(1) };
        Row::new(name, about, metric, of, Arm::Echo(mode))
    };
    let (spinning, parked) = (Server::MemorySpinning, Server::Memory);
    let about = "one in flight, 256 B, in memory, against echo, both spinning";
    let about_parked = "one in flight, 256 B, in memory, against echo, both parked";
    vec![
        row("latency-spinning", about, P50, spinning, EchoMode::Spinning).most(1.3, 1.15),
        row("latency-spinning-p99", about, P99, spinning, EchoMode::Spinning).most(1.5, 1.15),
        row("latency-parked", about_parked, P50, parked, EchoMode::Parked).most(1.3, 1.15),
        row("latency-parked-p99", about_parked, P99, parked, EchoMode::Parked).most(1.5, 1.15),
    ]
}

/// The clients that users run, against the load generator. Readers share the publisher's thread on both sides.
fn clients() -> Vec<Row> {
    let row = |name, about, of, shape: &Shape| {
        Row::new(name, about, Metric::ClientBytesPerSecond, of, broker(shape)).not_quick()
    };
    let sdk = |name, about, shape: Shape| row(name, about, Arm::Sdk(shape.clone()), &shape).least(0.9, 1.0);
    let read = |shape| Shape { subscribers: 1, ..shape };
    vec![
        sdk("sdk-bulk", "4 KiB x 64, 8 in flight: the SDK against the generator", bulk(8)),
        sdk("sdk-small", "256 B x 1, 64 in flight: the SDK against the generator", small(64)),
        sdk("sdk-read-bulk", "the same as sdk-bulk, with one subscriber", read(bulk(8))),
        sdk("sdk-read-small", "the same as sdk-small, with one subscriber", read(small(64))),
        row("pub-bulk", "lines of 4 KiB: felix pub against the generator", Arm::Pub(bulk(8)), &bulk(8))
            .least(0.7, 1.0),
    ]
}

fn on_commit() -> Vec<Row> {
    let latency = |name, about| Row::new(name, about, P50, commit(small(1)), Arm::Echo(EchoMode::OnCommit));
    let rate = |name, about, system| {
        Row::new(name, about, RecordsPerSecond, commit(small(64)), peer(system, small(64)))
    };
    vec![
        latency(
            "commit-latency",
            "one in flight, 256 B, on_commit, against a parked echo with one O_DSYNC block write",
        )
        .must(AtMost(1.3)),
        latency("commit-latency-more", "the same, as the broker's extra latency in microseconds")
            .difference()
            .aim(AtMost(10.0)),
        rate(
            "commit-redis",
            "256 B x 1, 64 in flight, on_commit, against redis-benchmark, appendfsync always",
            "redis-benchmark-set-always",
        )
        .least(2.0, 2.0),
        rate(
            "commit-nats",
            "256 B x 1, 64 in flight, on_commit, against NATS file, sync always",
            "nats-always",
        )
        .must(AtLeast(10.0)),
    ]
}

/// What storing adds to receiving, and how much of the disk it uses.
fn storing() -> Vec<Row> {
    let cost = |name, about, shape: Shape, most| {
        let row = Row::new(name, about, CostPerByte, commit(shape.clone()), broker(&shape));
        row.must(AtMost(most)).sustained()
    };
    let disk = |name, about, shape: Shape| {
        let in_memory = Some(broker(&shape));
        let row = Row::new(name, about, BytesPerSecond, commit(shape.clone()), Arm::Raw(shape));
        Row { in_memory, ..row.aim(AtLeast(1.0)) }
    };
    let tail =
        Row::new("commit-tail", "4 KiB x 64, 8 in flight, on_commit", Metric::Tail, commit(bulk(8)), None);
    vec![
        cost("commit-cost", "4 KiB x 64, 8 in flight: on_commit against in memory", bulk(8), 1.35),
        cost(
            "commit-cost-small",
            "256 B x 64, 64 in flight: on_commit against in memory",
            small_batched(64),
            1.5,
        ),
        tail.must(AtMost(3.0)).sustained(),
        disk("commit-bulk", "4 KiB x 64, 8 in flight, on_commit, against the raw disk", bulk(8))
            .must(AtLeast(0.65))
            .sustained(),
        // Informational: one core cannot keep up with a fast disk, so the cost rows judge these shapes.
        disk("commit-bulk-64", "4 KiB x 64, 64 in flight, on_commit, against the raw disk", bulk(64))
            .not_quick(),
        disk(
            "commit-small-batched",
            "256 B x 64, 8 in flight, on_commit, against the raw disk",
            small_batched(8),
        )
        .not_quick(),
        disk(
            "commit-small-batched-64",
            "256 B x 64, 64 in flight, on_commit, against the raw disk",
            small_batched(64),
        )
        .not_quick(),
    ]
}

fn small_requests() -> Vec<Row> {
    let row = |name, about, of, system| {
        Row::new(name, about, RecordsPerSecond, of, peer(system, small(64))).must(AtLeast(1.2)).not_quick()
    };
    vec![
        row(
            "small-redis",
            "256 B x 1, 64 in flight, in memory, against Redis SET with TLS",
            broker(&small(64)),
            "redis-set-tls",
        ),
        row(
            "get-redis",
            "cache gets of 256 B, 64 in flight, against Redis GET with TLS",
            Arm::Requests { server: Server::Memory, kind: CacheGet, shape: small(64) },
            "redis-get-tls",
        ),
    ]
}

/// The sink and the echo never write, so the durable rows only state what their sync adds.
fn caches() -> Vec<Row> {
    let arm = |server, kind, inflight| Arm::Requests { server, kind, shape: small(inflight) };
    let cost = |name, about, server, kind| {
        let sink = Server::RequestSink(if kind == CacheGet { small(1).record_bytes } else { 0 });
        Row::new(name, about, CostPerRecord, arm(server, kind, 64), arm(sink, kind, 64)).not_quick()
    };
    let latency = |name, about, server, kind| {
        Row::new(name, about, P50, arm(server, kind, 1), Arm::Echo(EchoMode::Parked)).not_quick()
    };
    // Only the streams of the broker in memory have no logs.
    let (logs, memory) = (Server::Memory, Server::NoLogs);
    vec![
        cost("get", "cache gets of 256 B, 64 in flight, against the sink", logs, CacheGet).aim(AtMost(1.5)),
        cost("put", "cache puts of 256 B, 64 in flight, in memory, against the sink", memory, CachePut)
            .aim(AtMost(1.5)),
        cost("put-durable", "the same, durable", logs, CachePut),
        cost("add-durable", "counter adds, 64 in flight, durable, against the sink", logs, CounterAdd),
        latency("get-latency", "one cache get in flight, against a parked echo", logs, CacheGet)
            .aim(AtMost(1.2)),
        latency("put-latency", "one cache put in flight, in memory, against a parked echo", memory, CachePut)
            .aim(AtMost(1.2)),
        latency("put-durable-latency", "the same, durable", logs, CachePut),
    ]
}

/// A replay has no bound, because encrypting it costs more than reading it.
fn replays() -> Vec<Row> {
    let live = |during_replay| Arm::Live { during_replay };
    let about = "4 KiB x 64 at 400 batches/s, on_commit: during a replay of another shard against alone";
    vec![
        Row::new(
            "replay",
            "4 KiB x 64 from a log, against raw reads of 1 MiB",
            BytesPerSecond,
            Arm::Replay,
            Arm::RawReads,
        )
        .not_quick(),
        Row::new("replay-live", about, RecordsPerSecond, live(true), live(false))
            .must(AtLeast(0.9))
            .not_quick(),
    ]
}

/// `periodic`, against peers whose acks promise as much and against `on_commit`.
fn periodic() -> Vec<Row> {
    let periodic = |shape| Arm::Load {
        server: Server::Periodic,
        shape: Shape { storage: Storage::FsyncPeriodic, ..shape },
    };
    let latency = |name, about, system, most| {
        Row::new(name, about, P50, periodic(small(1)), peer(system, small(1))).must(AtMost(most)).not_quick()
    };
    let about = "4 KiB x 64, 8 in flight: periodic against on_commit";
    let synced = |name, metric| Row::new(name, about, metric, periodic(bulk(8)), commit(bulk(8)));
    vec![
        latency("periodic-nats", "one in flight, 256 B, periodic, against JetStream file", "nats-file", 0.9),
        latency(
            "periodic-redis",
            "one in flight, 256 B, periodic, against Redis XADD everysec",
            "redis-xadd-everysec",
            1.3,
        ),
        synced("periodic-bulk", BytesPerSecond).must(AtLeast(1.0)),
        synced("periodic-bulk-p99", P99).must(AtMost(1.0)),
    ]
}

/// QUIC against TCP, and ordinary datagrams against large ones.
fn transport() -> Vec<Row> {
    let row = |name, about, metric, of: Shape, against| {
        Row::new(name, about, metric, broker(&of), against).not_quick()
    };
    let nats = |name, about, system| row(name, about, BytesPerSecond, bulk(8), peer(system, bulk(8)));
    let ethernet = Shape { mtu: 1_452, ..bulk(8) };
    vec![
        nats("nats-tls", "4 KiB x 64, in memory, against core NATS with TLS", "nats-core-tls")
            .must(AtLeast(1.0)),
        nats("nats-plain", "4 KiB x 64, in memory, against core NATS without TLS", "nats-core"),
        row(
            "mtu-1452",
            "4 KiB x 64, in memory: MTU 1452 against 3872",
            CostPerByte,
            ethernet,
            broker(&bulk(8)),
        )
        .must(AtMost(1.45)),
    ]
}

/// 48 shards against one on the same core, the same streams publishing.
fn shards() -> Vec<Row> {
    let row = |name, about, shape: Shape| {
        let arm = |shards| Arm::Load {
            server: Server::OnCommitShards,
            shape: Shape { streams: SHARDS, shards, ..durable(shape.clone()) },
        };
        Row::new(name, about, RecordsPerSecond, arm(SHARDS), arm(1)).least(0.90, 1.0)
    };
    vec![
        row("shards-small", "256 B x 1, on_commit, 48 streams: 48 shards against one", small(8)).sustained(),
        row(
            "shards-small-batched",
            "256 B x 64, on_commit, 48 streams: 48 shards against one",
            small_batched(8),
        ),
        row("shards-bulk", "4 KiB x 64, on_commit, 48 streams: 48 shards against one", bulk(8)),
    ]
}

/// Ten connections with increasing numbers of subscriptions, at a constant delivered rate. The baseline is a relay on
/// the same driver, which only forwards the publishes.
fn readers() -> Vec<Row> {
    let arm = |server, subscriptions: u32| {
        let rate = Some(DELIVERIES_PER_S / f64::from(READERS * subscriptions));
        Arm::Load { server, shape: Shape { subscribers: READERS, subscriptions, rate, ..bulk(8) } }
    };
    let ours = |subscriptions| arm(Server::Memory, subscriptions);
    let row = |name, about, of, to| Row::new(name, about, Metric::CostPerDeliveredByte, of, to);
    let more = |name, about, of, to| row(name, about, ours(of), ours(to));
    let send =
        |name, about, count| row(name, about, ours(count), arm(Server::Relay, count)).must(AtMost(1.2));
    vec![
        more("readers-10", "4 KiB x 64 to 10 connections: 10 subscriptions each against 1", 10, 1),
        more("readers-100", "4 KiB x 64 to 10 connections: 100 subscriptions each against 10", 100, 10)
            .must(Within(0.15)),
        send("readers-1-send", "4 KiB x 64 to 10 connections, 1 subscription each, against raw send", 1),
        send("readers-10-send", "4 KiB x 64 to 10 connections, 10 subscriptions each, against raw send", 10),
        send(
            "readers-100-send",
            "4 KiB x 64 to 10 connections, 100 subscriptions each, against raw send",
            100,
        ),
    ]
}

fn keys() -> Row {
    let arm = |keys| broker(&Shape { streams: KEY_STREAMS, shards: SHARDS, keys, ..small_batched(8) });
    let about = "256 B x 64, 50 streams: 90 % to one of 48 shards against all evenly";
    Row::new("keys", about, CostPerRecord, arm(Keys::Hot), arm(Keys::Spread)).must(Within(0.10)).not_quick()
}

/// Two connections to two shards at a fixed rate.
fn cores() -> Row {
    let shape = Shape { shards: 2, rate: Some(FIXED_RATE), ..over(2, bulk(8)) };
    let two = Arm::Load { server: Server::TwoCores, shape: shape.clone() };
    let about = "4 KiB x 64 at 1,500 batches/s over 2 connections: two broker cores against one";
    Row::new("two-cores", about, CostPerByte, two, broker(&shape)).most(1.10, 1.0)
}

fn landing() -> Row {
    let arm = |landing| Arm::Load {
        server: Server::TwoCores,
        shape: Shape { shards: 2, rate: Some(FIXED_RATE), landing, ..bulk(8) },
    };
    let about = "4 KiB x 64 at 1,500 batches/s, one connection: on the wrong core against the right one";
    Row::new("wrong-core", about, CostPerByte, arm(Landing::Wrong), arm(Landing::Right)).most(1.5, 1.25)
}

fn idle() -> Vec<Row> {
    let loaded =
        Arm::Load { server: Server::FreshMemory, shape: Shape { idle: IDLE_CONNECTIONS, ..bulk(8) } };
    let about = "4 KiB x 64 with 1,000 idle connections against none";
    let cost = Row::new("idle", about, CostPerByte, loaded.clone(), broker(&bulk(8))).must(AtMost(1.05));
    let about = "resident memory of the broker for an idle connection, bytes";
    let memory = Row::new("idle-memory", about, Metric::IdleConnectionBytes, loaded, None);
    vec![cost, memory.aim(AtMost(IDLE_BYTES))]
}

/// The baseline is the sink: it responds like an echo, but also accepts the bulk load unchanged.
fn beside() -> Row {
    let about =
        "one in flight, 256 B, with 4 KiB x 64 to another shard using half the core, against the sink";
    Row::new("latency-beside", about, Metric::P999, Arm::Beside(Server::Memory), Arm::Beside(Server::Sink))
        .most(2.0, 1.3)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::campaign::Campaign;
    use crate::shape::System;

    #[test]
    fn every_row_has_a_name_of_its_own_and_can_run() {
        let table = table();
        let names: BTreeSet<&str> = table.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), table.len());
        let stated =
            ["readers-10", "nats-plain", "put-durable", "add-durable", "put-durable-latency", "replay"];
        for row in &table {
            assert!(row.criteria.must.is_some() || row.criteria.aim.is_some() || stated.contains(&row.name));
            for arm in row.arms() {
                let (Arm::Load { shape, .. } | Arm::Raw(shape) | Arm::Peer { shape, .. }) = arm else {
                    continue;
                };
                shape.check().unwrap_or_else(|error| panic!("{}: {error}", row.name));
                assert!(shape.mtu == 3_872 || row.name == "mtu-1452", "{}", row.name);
            }
        }
    }

    /// The bundled campaign covers every load in the table, and ends within half an hour.
    #[test]
    fn the_campaign_reruns_every_load_of_the_table() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("campaigns/this-machine.toml");
        let campaign = Campaign::read(&path, None, false).unwrap();
        let plain = |shape: &Shape| Shape { name: String::new(), warmup_s: 0.0, ..shape.clone() };
        let same = |a: &Shape, b: &Shape| plain(a) == Shape { duration_s: a.duration_s, ..plain(b) };
        for row in table() {
            for arm in row.arms() {
                let Arm::Load { server, shape } = arm else { continue };
                let system = match server {
                    Server::QuinnSink | Server::Relay => continue,
                    Server::Sink => System::Sink,
                    _ => System::Broker,
                };
                let found =
                    campaign.cells.iter().any(|cell| cell.system == system && same(&cell.shape, shape));
                assert!(found, "{}: no cell has {}", row.name, arm);
            }
        }
        let trials = f64::from(campaign.trials) * campaign.cells.len() as f64;
        // Allow time for starting a server and checking the disk.
        let seconds = campaign.load_seconds() + 2.5 * trials;
        assert!(seconds < 1_800.0, "{seconds:.0} s for {} cells", campaign.cells.len());
    }

    #[test]
    fn a_row_against_the_sink_has_its_shape() {
        for row in table() {
            if let (Arm::Load { shape: of, .. }, Some(Arm::Load { server: Server::Sink, shape })) =
                (&row.of, &row.against)
            {
                assert_eq!(of, shape, "{}", row.name);
            }
        }
    }

    #[test]
    fn no_row_of_the_table_is_left_out() {
        let names: Vec<&str> = table().iter().map(|row| row.name).collect();
        for row in [
            "bulk",
            "unacked",
            "small-batched",
            "small",
            "small-rate",
            "bulk-c16",
            "small-c64",
            "latency-parked",
            "latency-spinning-p99",
            "commit-latency",
            "commit-latency-more",
            "commit-redis",
            "commit-nats",
            "commit-bulk",
            "commit-small-batched",
            "shards-small",
            "shards-small-batched",
            "shards-bulk",
            "readers-100",
            "readers-1-send",
            "readers-10-send",
            "readers-100-send",
            "keys",
            "two-cores",
            "wrong-core",
            "idle",
            "idle-memory",
            "latency-beside",
            "sink",
            "sink-c16",
        ] {
            assert!(names.contains(&row), "{row}");
        }
    }
}
