//! Measures three brokers against the cluster's targets. Scope: one run.
//! Invariants: every round starts fresh servers and measures both sides of each ratio. All servers share one CPU and
//! sync before they acknowledge. A case that fails is reported and does not stop the others.

mod brokers;
mod faults;
#[cfg(feature = "peers")]
mod nats;
mod report;
mod steady;
mod writers;

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use serde::Serialize;

use crate::measure::LoadReport;
use crate::peers::{self, PeerError};
use crate::shape::Shape;
pub use report::ClusterReport;
use report::Sample;

/// Limits every wait. It is far above any target, so a slow cluster gets a figure instead of an error.
const DEADLINE: Duration = Duration::from_secs(60);

/// A group of rows that are measured together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    /// Ack latency, compared with a single broker
    Latency,
    /// Bulk rate and CPU, compared with a single broker
    Bulk,
    /// Forwarded publishes, compared with direct ones
    Forward,
    /// Pause and rates after a broker is killed
    Failover,
    /// Promotions while a broker is suspended or slowed
    Stall,
    /// Tail latency while a follower catches up
    #[value(alias = "catch_up")]
    CatchUp,
    /// CPU, memory and traffic of idle shards
    Idle,
    /// Rates and failover pause, compared with JetStream
    Nats,
}

/// What to measure, and where.
#[derive(Debug, Clone, Serialize)]
pub struct ClusterPlan {
    pub cases: Vec<Case>,
    pub rounds: u32,
    /// Length of one measuring window.
    pub seconds: f64,
    /// Overrides the shard count of `failover`, `stall` and `idle`.
    pub shards: Option<u32>,
    pub dir: PathBuf,
    pub server_cpu: usize,
    pub client_cpu: usize,
}

/// Why a round produced no figures.
#[derive(Debug, thiserror::Error)]
enum CaseError {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Cluster(#[from] crate::cluster::ClusterError),
    #[error(transparent)]
    Target(#[from] crate::target::TargetError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Client(#[from] felix_sdk::Error),
    #[error("cannot publish: {0}")]
    Publish(#[from] felix_sdk::PublishError),
    #[error("cannot read the records back: {0}")]
    Subscribe(#[from] felix_sdk::SubscribeError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error("timed out waiting for {0}")]
    TimedOut(&'static str),
    #[error("{0}")]
    Unclean(String),
}

/// Runs the plan, printing each round's figures to standard error.
///
/// # Errors
/// The directory is missing or is not on a disk. Failed cases are part of the report.
pub fn run(plan: &ClusterPlan) -> Result<ClusterReport, PeerError> {
    peers::on_a_disk(&plan.dir)?;
    let mut report = ClusterReport::new(plan);
    for case in Case::value_variants().iter().filter(|case| plan.cases.contains(case)) {
        let outcome = (1..=plan.rounds).try_for_each(|round| {
            for sample in case.round(plan)? {
                eprintln!("round {round}: {sample}");
                report.add(sample);
            }
            Ok(())
        });
        if let Err(error) = outcome {
            report.abandon(*case, &error);
        }
    }
    Ok(report)
}

impl Case {
    fn round(self, plan: &ClusterPlan) -> Result<Vec<Sample>, CaseError> {
        match self {
            Case::Latency => steady::latency(plan),
            Case::Bulk => steady::bulk(plan),
            Case::Forward => steady::forward(plan),
            Case::Failover => faults::failover(plan),
            Case::Stall => faults::stall(plan),
            Case::CatchUp => faults::catch_up(plan),
            Case::Idle => steady::idle(plan),
            #[cfg(feature = "peers")]
            Case::Nats => nats::compare(plan),
            #[cfg(not(feature = "peers"))]
            Case::Nats => Err(PeerError::NoFeature { name: "NATS" }.into()),
        }
    }
}

impl ClusterPlan {
    fn window(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    /// The unit of warm-ups and fixed waits: a second, or one window if that is shorter.
    fn step(&self) -> Duration {
        self.window().min(Duration::from_secs(1))
    }

    /// Batches of 64 records of 4 KiB, 8 in flight.
    fn bulk(&self) -> Shape {
        Shape { warmup_s: self.step().as_secs_f64(), duration_s: self.seconds, ..Shape::canonical() }
    }

    fn small(&self, inflight: u32) -> Shape {
        Shape { record_bytes: 256, batch_records: 1, inflight, ..self.bulk() }
    }
}

/// Polls until `ready` returns true.
fn wait_for(what: &'static str, mut ready: impl FnMut() -> Result<bool, CaseError>) -> Result<(), CaseError> {
    let started = std::time::Instant::now();
    while !ready()? {
        if started.elapsed() > DEADLINE {
            return Err(CaseError::TimedOut(what));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

/// Rejects a load unless every batch was acknowledged.
fn clean(load: LoadReport) -> Result<LoadReport, CaseError> {
    if load.is_clean() {
        return Ok(load);
    }
    Err(CaseError::Unclean(format!(
        "{} refused {} of {} batches and left {} unanswered",
        load.target, load.refused_batches, load.sent_batches, load.unanswered_batches
    )))
}
