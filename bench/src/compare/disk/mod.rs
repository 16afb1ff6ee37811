//! `compare-disk`: the broker's durable path against the raw disk under it.
//! Invariants: the broker and the raw disk are driven from the same CPU and use the same directory, which must be on a disk.

mod history;
mod shards;
mod syncs;
mod verdict;
mod write;

use std::time::Duration;

use serde_json::{Value, json};

use crate::engine::{Error, Output, Report, Rig, Settings, Trials};
use crate::shape::{Shape, Storage};
use crate::values::{self, rate, seconds};
use verdict::{Bounds, Verdict};
pub(crate) use write::logged_bytes;

/// Each of many shards keeps this fraction of `--keep-mib`, so that all of them fit the disk.
const KEPT_PART: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum CaseArg {
    /// Bulk writes to one shard against the raw disk.
    Write,
    /// Small batches over 48 shards against one.
    Shards,
    /// Replaying a shard during live publishing, against raw reads.
    History,
    All,
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareDisk {
    /// Which comparison to run.
    #[arg(long, value_enum, default_value_t = CaseArg::All)]
    case: CaseArg,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Time to measure in each run.
    #[arg(long, default_value_t = 4.0, value_parser = seconds)]
    seconds: f64,
    /// Batches in flight per publishing stream, and operations in flight on the raw disk.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    inflight: u32,
    /// Size of the replayed shard and of the raw file, in MiB.
    #[arg(long, default_value_t = 2_048, value_parser = values::mebibytes)]
    history_mib: u64,
    /// Retention per shard in the write cases, and size of the raw file, in MiB.
    #[arg(long, default_value_t = 512, value_parser = values::mebibytes)]
    keep_mib: u64,
    /// Batches per second published during the replay.
    #[arg(long, default_value_t = 400.0, value_parser = rate)]
    live_rate: f64,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, default_value_t = 3_872, value_parser = values::size::<u16>)]
    mtu: u16,
    #[command(flatten)]
    rig: Rig,
    #[command(flatten)]
    bounds: Bounds,
    /// Print one line of JSON.
    #[arg(long)]
    json: bool,
}

impl CompareDisk {
    pub fn run(&self) -> Result<Report, Error> {
        let (rig, disk) = (&self.rig, self.rig.disk()?);
        let place = format!("{} ({})", disk.kind, disk.source);
        eprintln!("felix-bench: {} is on {place}", rig.dir.display());
        let mut report = Report::new("compare-disk", rig.cpus, Output::json_if(self.json));
        let runs = |case| self.case == CaseArg::All || self.case == case;
        runs(CaseArg::Write).then(|| write::run(self, &mut report)).transpose()?;
        runs(CaseArg::Shards).then(|| shards::run(self, &mut report)).transpose()?;
        runs(CaseArg::History).then(|| history::run(self, &mut report)).transpose()?;
        let (dir, cpus, machine) = (rig.dir.display(), report.machine.cpus, report.machine.summary());
        let heading =
            format!("compare-disk: {dir} on {place}, {cpus} CPUs of {machine}, {}\n", report.load());
        report.text.insert_str(0, &heading);
        report.add(json!({
            "file_system": disk,
            "bounds": self.bounds,
            "settings": {
                "rounds": self.rounds,
                "seconds": self.seconds,
                "depth": self.inflight,
                "server_cpu": rig.cpus.server,
                "client_cpu": rig.cpus.client,
                "mtu": self.mtu,
                "history_bytes": self.history_mib << 20,
                "kept_bytes": self.kept_bytes(),
                "dir": rig.dir,
                "write_broker": self.settings(Some(self.kept_bytes())),
                "shards_broker": self.settings(Some(self.kept_bytes() / KEPT_PART)),
                "history_broker": self.settings(None),
            },
        }));
        Ok(report)
    }

    fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    fn kept_bytes(&self) -> u64 {
        self.keep_mib << 20
    }

    fn settings(&self, kept_bytes: Option<u64>) -> Settings {
        Settings::new(Storage::FsyncOnCommit, self.mtu).keeping(kept_bytes)
    }

    fn bulk(&self) -> Shape {
        Shape {
            name: "4 KiB x 64".to_owned(),
            storage: Storage::FsyncOnCommit,
            inflight: self.inflight,
            warmup_s: self.seconds.min(1.0),
            duration_s: self.seconds,
            mtu: self.mtu,
            ..Shape::canonical()
        }
    }
}

/// How busy the broker and the client were, as text and as JSON.
fn busy(trials: &Trials) -> (String, Value) {
    let (core, waited) = (trials.series(|m| m.core_busy_percent), trials.series(|m| m.core_waited_percent));
    // This includes the kernel threads that do the broker's writes.
    let broker = trials.series(|m| m.server_busy_percent);
    let client = trials.series(|m| m.load_busy_percent);
    let text = format!(
        "core {:.0} % busy and {:.0} % waiting for its CPU, broker {:.0} %, client {:.0} %",
        core.median, waited.median, broker.median, client.median
    );
    (text, json!({ "broker_core": core, "broker_core_waited": waited, "broker": broker, "client": client }))
}

/// Ends case `name` with its verdict, and adds its metrics to the JSON.
fn conclude(report: &mut Report, name: &str, mut metrics: Value, verdict: &Verdict, clean: bool) {
    let word = if verdict.passed { "passed" } else { "NOT REACHED" };
    report.line(format!("  {word}: {}{}", verdict.because, if clean { "" } else { "; NOT CLEAN" }));
    report.clean &= clean;
    report.passed &= verdict.passed;
    (metrics["verdict"], metrics["clean"]) = (json!(verdict), json!(clean));
    report.add(json!({ name: metrics }));
}
