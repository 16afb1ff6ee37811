//! Measures the cost of a record without a clock, by counting the allocations of everything that runs in a core (QUIC,
//! session, shard, log) and of the simulated network and disks, over a run without faults.
//! Scope: tests. Owns: the counting allocator of the test binary.
//! Invariants: only work inside `counted` is counted, which excludes clients; each run is counted in its own process,
//! so that no other test allocates concurrently; the warm-up, with its handshake and growing tables, is not counted.
//! Not here: instructions (`instructions`), time (the bench).

pub(crate) mod instructions;
mod replication;

use std::alloc::System;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use felix_logstore::id::Fsync;
use felix_logstore::retention::Retention;
use felix_runtime::clock::Tick;
use felix_runtime::sim::DiskFaults;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

use felix_datapath::count::counters::Counter;
use felix_simulator::World;
use felix_simulator::plan::{ClientPlan, Plan, PublisherPlan};
use felix_simulator::storage_plan::StoragePlan;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The allocations and reallocations inside `counted`, and their bytes.
static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
static BYTES: AtomicU64 = AtomicU64::new(0);

/// Set in the process that counts.
const ALONE: &str = "FELIX_COST_ALONE";
/// The largest record. Sizes are drawn uniformly between the header size and this.
const PAYLOAD_MAX: usize = 460;
const MS: Duration = Duration::from_millis(1);
/// Handshake, recovery, the first segment, and tables that grow.
const WARMUP_PUBLISHES: u64 = 4_000;

/// Runs `work` and counts its cost.
pub(crate) fn counted<T>(work: impl FnOnce() -> T) -> T {
    let before = ALLOCATOR.stats();
    let done = instructions::collected(work);
    let change = ALLOCATOR.stats() - before;
    let grown = u64::try_from(change.bytes_reallocated).unwrap_or(0);
    ALLOCATIONS.fetch_add((change.allocations + change.reallocations) as u64, Ordering::Relaxed);
    BYTES.fetch_add(change.bytes_allocated as u64 + grown, Ordering::Relaxed);
    done
}

/// Allocations and their bytes so far, within `counted`.
pub(crate) fn so_far() -> (u64, u64) {
    (ALLOCATIONS.load(Ordering::Relaxed), BYTES.load(Ordering::Relaxed))
}

/// Bytes that the whole process has allocated and not freed.
pub(crate) fn held_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

/// One core, one stream of one shard, one publisher that never waits for anything but its window.
fn plan(batch_max: u32, durable: bool) -> Plan {
    let plain = PublisherPlan::plain(u32::MAX);
    let publisher = PublisherPlan { only: Some(0), batch_max, payload_max: PAYLOAD_MAX, depth: 64, ..plain };
    let client = ClientPlan { ours: true, publishers: vec![publisher], ..ClientPlan::idle() };
    let mut plan = Plan::plain(vec![client], Tick::ZERO + MS * 600_000);
    if durable {
        let sound = DiskFaults::none(Duration::from_micros(100));
        plan.storage = Some(StoragePlan {
            policy: Fsync::OnCommit,
            segment_bytes_first: 64 << 20,
            segment_bytes_max: 64 << 20,
            volumes: 1,
            volume_bytes: 4 << 30,
            retention: Retention::default(),
            sound,
            idempotent: vec![vec![false]],
            events: Vec::new(),
            last: None,
            ..StoragePlan::draw(&plan)
        });
    }
    plan
}

/// What the machines allocated for each record and each publish.
#[derive(Debug)]
struct Cost {
    records: u64,
    publishes: u64,
    per_record: f64,
    per_publish: f64,
    bytes_per_record: f64,
}

/// A world in which `publishes` were written, and when that was.
fn warm(batch_max: u32, durable: bool, publishes: u64) -> (World, Tick) {
    warm_up(plan(batch_max, durable), publishes)
}

fn warm_up(plan: Plan, publishes: u64) -> (World, Tick) {
    let mut world = World::new(plan);
    world.scenarios[0].meter = |run| counted(run);
    let mut at = Tick::ZERO;
    while world.scenarios[0].brokers[0].count(Counter::PublishesWritten) < publishes {
        at += MS * 10;
        assert!(
            at < Tick::ZERO + MS * 20_000,
            "it does not come to publishing: {:?}",
            world.scenarios[0].shared.trace.last()
        );
        world.until(at).unwrap();
    }
    (world, at)
}

/// Runs until `end`, and returns the publishes and records written meanwhile. Callgrind finds this function by name.
#[inline(never)]
fn measured(world: &mut World, end: Tick) -> (u64, u64) {
    let count = |world: &World| {
        let broker = &world.scenarios[0].brokers[0];
        (broker.count(Counter::PublishesWritten), broker.count(Counter::PublishRecords))
    };
    let (publishes, records) = count(world);
    world.until(end).unwrap();
    let (publishes_after, records_after) = count(world);
    (publishes_after - publishes, records_after - records)
}

/// The cost over `time` of a run, after its warm-up.
fn cost(batch_max: u32, durable: bool, time: Duration) -> Cost {
    // Preparing the first segments takes 80 ms, and their simulated pages would outweigh single records.
    let publishes = if durable && batch_max == 1 { 4 * WARMUP_PUBLISHES } else { WARMUP_PUBLISHES };
    let (mut world, at) = warm(batch_max, durable, publishes);
    let before = so_far();
    let (publishes, records) = measured(&mut world, at + time);
    let after = so_far();
    let allocations = (after.0 - before.0) as f64;
    Cost {
        records,
        publishes,
        per_record: allocations / records as f64,
        per_publish: allocations / publishes as f64,
        bytes_per_record: (after.1 - before.1) as f64 / records as f64,
    }
}

/// Each entry: batch size, durable, the most allocations per publish, and the most bytes allocated per record (with a
/// log, mostly the simulated disk's pages). The ceilings are less than one allocation above the measured counts, so one
/// more allocation per publish fails.
const CEILINGS: [(u32, bool, f64, f64); 4] = [
    // Measured: 0.30 and 369.
    (1, false, 0.5, 430.0),
    // Measured: 5.85 and 493.
    (128, false, 6.5, 560.0),
    // Measured: 0.80 and 1,360.
    (1, true, 1.5, 1_600.0),
    // Measured: 16.85 and 1,160.
    (128, true, 17.7, 1_300.0),
];

/// Returns true in a process where nothing else allocates. Otherwise runs the test `name` in such a process and returns
/// false.
pub(crate) fn is_alone(name: &str) -> bool {
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let alone = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture", "--test-threads", "1"])
        .env(ALONE, "1")
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    println!("{}", text(&alone.stdout));
    assert!(alone.status.success(), "{}", text(&alone.stderr));
    // If the name matched no test, nothing was counted.
    assert!(text(&alone.stdout).contains("1 passed"));
    false
}

#[test]
fn a_publish_allocates_no_more_than_its_ceiling() {
    if !is_alone("cost::a_publish_allocates_no_more_than_its_ceiling") {
        return;
    }
    for (batch_max, durable, publish_max, bytes_max) in CEILINGS {
        let cost = cost(batch_max, durable, MS * 300);
        let Cost { records, publishes, per_record, per_publish, bytes_per_record } = cost;
        println!(
            "batches of up to {batch_max}, durable {durable}: {publishes} publishes with {records} records; allocations \
             {per_publish:.2} for a publish, {per_record:.3} for a record, {bytes_per_record:.0} B for a record"
        );
        assert!(cost.publishes > 1_000, "{cost:?}");
        assert!(cost.per_publish <= publish_max, "{publish_max}: {cost:?}");
        assert!(cost.bytes_per_record <= bytes_max, "{bytes_max}: {cost:?}");
    }
}

#[test]
fn joined_publishes_each_count_as_crossing_cores() {
    let mut plan = Plan { cores: 2, shards: vec![1], ..plan(1, false) };
    plan.clients[0].ours = false;
    let mut runs = (1..20).map(|seed| {
        let (world, _) = warm_up(Plan { seed, ..plan.clone() }, 500);
        [Counter::CrossCorePublishes, Counter::PublishesWritten]
            .map(|counter| world.scenarios[0].brokers[0].count(counter))
    });
    let [crossed, written] = runs.find(|[crossed, _]| *crossed > 0).unwrap();
    assert!(crossed >= written, "{crossed} of {written}");
}
