//! Measures three brokers against the cluster's targets. Scope: one run.
//! Invariants: every round starts fresh servers and measures both sides of each ratio. All servers share one CPU and
//! sync before they acknowledge. A case that fails is reported and does not stop the others.
//!
//! | Case | Method |
//! |---|---|
//! | `latency` | One 256 B record in flight, to a quorum shard and to a single broker |
//! | `bulk` | The same with the default shape, counting each broker's CPU; then the single broker at the quorum rate |
//! | `forward` | The default shape, sent to the leader and to another broker, with and without replication |
//! | `failover` | Kill a broker while the SDK keeps one record in flight on each of 900 shards; 100 more are idle |
//! | `stall` | Under that load, suspend a broker for 1.5 s, then for 50 ms in every 100 ms, and count promotions |
//! | `catch-up` | Restart a follower that missed 3 s of bulk load, and resume the load |
//! | `rebuild` | The same, but wipe the follower. Its traffic is compared with that of the follower that stayed up |
//! | `handover` | Send SIGTERM under the `failover` load on 100 shards, and take the slowest ack of each shard that moves |
//! | `idle` | Create 4,096 empty quorum shards and watch the brokers |
//! | `nats` | One quorum shard against a three-server JetStream R3 stream with `sync_interval: always` |

mod brokers;
mod faults;
mod nats;
mod report;
mod steady;
mod writers;

use std::time::Duration;

use clap::ValueEnum;
use serde::Serialize;

use crate::engine::{Error, Output, Report, Rig};
use crate::shape::Shape;
use report::{Sample, Table};

/// Limits every wait. It is far above any target, so a slow cluster gets a result instead of an error.
const DEADLINE: Duration = Duration::from_secs(60);
const DIR_HELP: &str =
    "Directory on the disk under test; up to 10 GiB of temporary files are removed afterwards";

/// A group of rows that are measured together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Case {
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
    /// Tail latency and traffic while a wiped follower is rebuilt
    Rebuild,
    /// Pause and rate when a broker is restarted gracefully
    Handover,
    /// CPU, memory and traffic of idle shards
    Idle,
    /// Rates and failover pause, compared with JetStream
    Nats,
}

#[derive(Debug, Clone, Serialize, clap::Args)]
#[command(mut_arg("dir", |dir| dir.help(DIR_HELP)))]
pub(crate) struct CompareCluster {
    /// Run only these cases; may be repeated or comma-separated.
    #[arg(long = "case", value_name = "CASE", value_enum, value_delimiter = ',')]
    cases: Vec<Case>,
    /// Number of rounds, each with fresh servers. A failover round kills one broker.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Seconds in each measuring window. Below 1, warm-ups and the waits around a fault shrink too.
    #[arg(long, default_value_t = 2.0, value_parser = crate::values::seconds)]
    seconds: f64,
    /// Shards for failover, stall, handover and idle [default: 1000, handover: 100, idle: 4096].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    shards: Option<u32>,
    #[command(flatten)]
    #[serde(flatten)]
    rig: Rig,
    /// Print the result as one line of JSON.
    #[arg(long)]
    #[serde(skip)]
    json: bool,
}

impl CompareCluster {
    /// A case that fails is part of the report.
    pub(crate) fn run(&self) -> Result<Report, Error> {
        let rig = Rig { dir: std::path::absolute(&self.rig.dir)?, ..self.rig };
        rig.disk()?;
        let cases = if self.cases.is_empty() { Case::value_variants() } else { &self.cases }.to_vec();
        let plan = CompareCluster { cases, rig, ..*self };
        let mut report = Report::new("compare-cluster", plan.rig.cpus, Output::json_if(plan.json));
        let mut table = Table::default();
        for case in Case::value_variants().iter().filter(|case| plan.cases.contains(case)) {
            let outcome = (1..=plan.rounds).try_for_each(|round| {
                for sample in case.round(&plan)? {
                    eprintln!("round {round}: {sample}");
                    table.add(sample);
                }
                Ok(())
            });
            if let Err(error) = outcome {
                table.abandon(*case, &error);
            }
        }
        table.write(&mut report);
        report.add(serde_json::json!({ "settings": plan }));
        Ok(report)
    }
}

impl Case {
    fn round(self, plan: &CompareCluster) -> Result<Vec<Sample>, Error> {
        match self {
            Case::Latency => steady::latency(plan),
            Case::Bulk => steady::bulk(plan),
            Case::Forward => steady::forward(plan),
            Case::Failover => faults::failover(plan),
            Case::Stall => faults::stall(plan),
            Case::CatchUp => faults::catch_up(plan, false),
            Case::Rebuild => faults::catch_up(plan, true),
            Case::Handover => faults::handover(plan),
            Case::Idle => steady::idle(plan),
            Case::Nats => nats::compare(plan),
        }
    }
}

impl CompareCluster {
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
fn wait_for(what: &'static str, mut ready: impl FnMut() -> Result<bool, Error>) -> Result<(), Error> {
    let started = std::time::Instant::now();
    while !ready()? {
        if started.elapsed() > DEADLINE {
            return Err(Error::TimedOut(what));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
