//! Runs seeds of the simulator: `felix-sim --seeds 0..1000`, `felix-sim --replay 17`. Prints the first failing seed
//! with its last events and exits with status 1.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use felix_control::{Assignment, BrokerReport, ClusterHealth, Definition, LoadReport, Node};
use felix_ctrl::health::{self, Facts};
use felix_ctrl::placement::load::Loads;
use felix_ctrl::placement::supervisor::Supervisor;
use felix_runtime::planted::{Defect, plant};
use felix_simulator as sim;
use felix_simulator::mixed::{self, Feature};

/// The health checks that have found a problem.
static UNHEALTHY: AtomicU64 = AtomicU64::new(0);

#[derive(Parser)]
#[command(about = "Simulates brokers, their clients and a bad network from one seed")]
struct Args {
    /// Seeds to run, from..to. Higher ranges add workloads and faults.
    ///
    ///  500000..600000   repeated writes
    ///  600000..700000   a work queue without disk faults (--asks, or --cluster for odd seeds)
    ///  700000..800000   a compacted stream (--durable or --cluster)
    /// 1000000..2000000  mixed sizes, long pauses, clock steps and many restarts
    /// 2000000..3000000  moves between cores
    /// 3000000..4000000  also moves and faults of volumes
    /// 4000000..         a stream that gains shards
    #[arg(long, default_value = "0..1000", value_parser = range, verbatim_doc_comment)]
    seeds: Range<u64>,
    /// Replay one seed and print its plan and final events.
    #[arg(long)]
    replay: Option<u64>,
    /// Use durable streams on simulated disks.
    #[arg(long)]
    durable: bool,
    /// Also use caches, counters and consumer groups.
    #[arg(long)]
    asks: bool,
    /// Replicate every shard across a cluster, with failovers and partitions.
    #[arg(long)]
    cluster: bool,
    /// Let each seed draw every workload and fault independently, whatever its range.
    #[arg(long, conflicts_with_all = ["durable", "asks", "cluster", "brokers"])]
    mixed: bool,
    /// With `--mixed`, features to leave out, such as `Damage,Queue`. `--replay` lists those of a seed.
    #[arg(long, requires = "mixed", value_delimiter = ',', value_parser = feature)]
    without: Vec<Feature>,
    /// Independent brokers on one network. They run the plans of consecutive seeds.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    brokers: u8,
    /// With `--replay`, inject no read faults.
    #[arg(long)]
    sound_reads: bool,
    /// A defect to plant, by its name in `felix_runtime::planted`: then seeds should fail.
    #[arg(long, value_parser = defect)]
    plant: Option<Defect>,
    /// Continue after a failure and count the failures.
    #[arg(long)]
    keep_going: bool,
    /// Print the hash of each seed's trace. A change that only moves code leaves them all as they were.
    #[arg(long)]
    hashes: bool,
}

impl Args {
    fn kind(&self) -> sim::Kind {
        match self {
            Args { mixed: true, .. } => sim::Kind::Mixed,
            Args { cluster: true, .. } => sim::Kind::Cluster,
            Args { asks: true, .. } => sim::Kind::Requests,
            Args { durable: true, .. } => sim::Kind::Durable,
            _ => sim::Kind::Memory,
        }
    }

    fn features(&self, seed: u64) -> Vec<Feature> {
        mixed::features(seed).into_iter().filter(|feature| !self.without.contains(feature)).collect()
    }

    fn plans(&self, seed: u64) -> Vec<sim::Plan> {
        match self.kind() {
            sim::Kind::Mixed => vec![mixed::plan(seed, &self.features(seed))],
            kind => sim::Plan::several(seed, kind, self.brokers),
        }
    }

    fn show(&self, failure: &sim::Failure) {
        for line in &failure.last {
            println!("{line}");
        }
        println!("{failure}");
        let options: String = match self.mixed {
            true => self.without.iter().map(|feature| format!(" --without {feature:?}")).collect(),
            false => format!(" --brokers {}", self.brokers),
        };
        println!("replay: felix-sim --replay {}{}{options}", failure.seed, self.kind().flag());
    }
}

#[derive(Default)]
struct ControlPlane(Supervisor);

impl sim::Judge for ControlPlane {
    fn set_cluster(&mut self, nodes: Vec<Node>, rows: Vec<Assignment>, now: Duration) {
        self.0.set_nodes(nodes, now);
        rows.into_iter().for_each(|row| self.0.set_row(row, now));
    }

    fn report(&mut self, node_id: &str, report: BrokerReport, load: Option<LoadReport>, at: Duration) {
        self.0.report(node_id, report, at);
        let Some(load) = load else { return };
        // Each simulated load report is complete, so the earlier ones are not needed.
        let mut loads = Loads::default();
        loads.report(&self.0, node_id, load, at);
        loads.storage(node_id).into_iter().for_each(|storage| self.0.report_storage(node_id, storage));
    }

    fn check(&self, resources: Vec<Definition>, now: Duration) -> ClusterHealth {
        let facts = Facts { resources, ..Facts::default() };
        let health = health::check(&self.0, &facts, now);
        UNHEALTHY.fetch_add(u64::from(!health.healthy), Ordering::Relaxed);
        health
    }
}

fn range(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("from..to")?;
    let number = |text: &str| text.parse::<u64>().map_err(|error| error.to_string());
    Ok(number(from)?..number(to)?)
}

fn defect(text: &str) -> Result<Defect, String> {
    let all = [
        &Defect::ALL[..],
        &Defect::BUNDLES,
        &Defect::CLUSTER,
        &Defect::COMPACTION,
        &Defect::GROWTH,
        &Defect::QUEUES,
        &Defect::REGRESSIONS,
        &Defect::REPEATS,
        &[
            Defect::MatchPassedOver,
            Defect::MoveNotRecorded,
            Defect::RepairDropsRecords,
            Defect::VerifiedUnread,
        ],
    ]
    .concat();
    named(&all, text)
}

fn feature(text: &str) -> Result<Feature, String> {
    named(&mixed::PERCENTAGES.map(|(feature, _)| feature), text)
}

fn named<T: Copy + Debug>(all: &[T], text: &str) -> Result<T, String> {
    all.iter().copied().find(|item| format!("{item:?}") == text).ok_or_else(|| format!("one of {all:?}"))
}

fn main() -> ExitCode {
    let args = Args::parse();
    plant(args.plant);
    sim::judge_health_with(|| Box::new(ControlPlane::default()));
    if let Some(seed) = args.replay {
        if args.mixed {
            println!("features: {:?}", args.features(seed));
        }
        let mut plans = args.plans(seed);
        if args.sound_reads {
            plans = plans.into_iter().map(sim::Plan::with_sound_reads).collect();
        }
        plans.iter().for_each(|plan| println!("{plan:#?}"));
        return match sim::World::with_plans(plans).keeping_all().run() {
            Ok(report) => {
                println!("{report:#?}");
                ExitCode::SUCCESS
            }
            Err(failure) => {
                args.show(&failure);
                ExitCode::FAILURE
            }
        };
    }
    let (started, count) = (Instant::now(), args.seeds.end.saturating_sub(args.seeds.start));
    let (mut failed, mut met) = (0, BTreeMap::new());
    for seed in args.seeds.clone() {
        match check(&args.plans(seed)) {
            Ok(report) => {
                if args.hashes {
                    println!("seed {seed}: {:016x}", report.hash);
                }
                report.met.into_iter().for_each(|(event, times)| *met.entry(event).or_insert(0) += times)
            }
            Err(failure) if args.keep_going => {
                failed += 1;
                println!("{failure}");
            }
            Err(failure) => {
                args.show(&failure);
                return ExitCode::FAILURE;
            }
        }
    }
    println!("{count} seeds in {:?}, {failed} failed", started.elapsed());
    if args.mixed {
        println!("exercised: {met:?}");
    }
    if args.cluster || args.mixed {
        println!("{} health checks found a problem", UNHEALTHY.load(Ordering::Relaxed));
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed, and reports a broken assertion as its failure.
fn check(plans: &[sim::Plan]) -> Result<sim::Report, Box<sim::Failure>> {
    catch_unwind(AssertUnwindSafe(|| sim::check_plans(plans))).unwrap_or_else(|_| {
        let what = "the run panicked".to_owned();
        Err(Box::new(sim::Failure { seed: plans[0].seed, at: Default::default(), what, last: Vec::new() }))
    })
}
