//! The commands that measure beside others: their flags, and running them. Scope: read once at start.
//! Invariants: the scheduling weight is raised before anything is measured; the table goes to standard error and one line of
//! JSON to standard output.
//! Not here: what is compared (`felix_bench::peers`).

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Subcommand, ValueEnum};
use felix_bench::machine::raise_priority;
use felix_bench::peers::PeerError;
use felix_bench::peers::compare_echo::{self, EchoComparison, EchoMode};
use felix_bench::peers::compare_sinks::{self, SinksComparison};
use felix_bench::peers::runs::{self, PeersComparison};
use felix_bench::peers::system::{UnknownSystem, select};
use felix_bench::shape::ShapeError;

use crate::EXCEEDED;
use crate::args::{ShapeArgs, seconds, values};

#[derive(Debug, Subcommand)]
pub enum PeerCommand {
    /// Compare a broker's latency with an echo server's, in alternating rounds.
    CompareEcho(CompareEchoArgs),
    /// Compare our sink with one on tokio and quinn, in alternating rounds (feature `peers`).
    CompareSinks(CompareSinksArgs),
    /// Compare the broker with NATS, Redis and the sink, in alternating rounds.
    Peers(PeersArgs),
}

/// Why a command came to nothing.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error(transparent)]
    Shape(#[from] ShapeError),
    #[error(transparent)]
    Name(#[from] UnknownSystem),
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the result cannot be written: {0}")]
    Json(#[from] serde_json::Error),
    #[error("{}", crate::NO_PEERS)]
    NoFeature,
}

impl PeerCommand {
    pub fn run(&self) -> Result<ExitCode, CommandError> {
        match self {
            PeerCommand::CompareEcho(args) => args.run(),
            PeerCommand::CompareSinks(args) => args.run(),
            PeerCommand::Peers(args) => args.run(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ModeArg {
    /// In memory; both servers busy-poll before sleeping.
    Spinning,
    /// In memory; neither server busy-polls.
    Parked,
    /// Both servers sync one block before responding.
    #[value(alias = "on_commit")]
    OnCommit,
    All,
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareEchoArgs {
    /// Which comparison to run.
    #[arg(long, value_enum, default_value_t = ModeArg::All)]
    mode: ModeArg,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Request and record size.
    #[arg(long, default_value_t = 256, value_parser = values::size_in(0..=1_048_576))]
    size: u32,
    /// Warm-up time before measuring.
    #[arg(long, default_value_t = 0.5, value_parser = seconds)]
    warmup: f64,
    /// Time to measure in each run.
    #[arg(long, default_value_t = 2.0, value_parser = seconds)]
    seconds: f64,
    /// Directory on a disk for the servers' temporary files.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, default_value_t = 3_872, value_parser = values::size::<u16>)]
    mtu: u16,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    cpu: usize,
    /// CPU of both servers.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
}

impl CompareEchoArgs {
    fn run(&self) -> Result<ExitCode, CommandError> {
        let modes = match self.mode {
            ModeArg::All => EchoMode::ALL.to_vec(),
            ModeArg::Spinning => vec![EchoMode::Spinning],
            ModeArg::Parked => vec![EchoMode::Parked],
            ModeArg::OnCommit => vec![EchoMode::OnCommit],
        };
        raise_priority();
        let report = compare_echo::run(&EchoComparison {
            modes,
            rounds: self.rounds,
            record_bytes: self.size,
            warmup_s: self.warmup,
            seconds: self.seconds,
            dir: self.dir.clone(),
            mtu: self.mtu,
            server_cpu: self.server_cpu,
            client_cpu: self.cpu,
            program: std::env::current_exe()?,
        })?;
        eprint!("{report}");
        println!("{}", serde_json::to_string(&report)?);
        Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareSinksArgs {
    #[command(flatten)]
    workload: ShapeArgs,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    cpu: usize,
    /// CPU of both sinks.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
    /// Exit with 4 if our sink's CPU cost exceeds this multiple of the quinn sink's.
    #[arg(long, value_name = "RATIO")]
    max_ratio: Option<f64>,
}

impl CompareSinksArgs {
    fn run(&self) -> Result<ExitCode, CommandError> {
        if !cfg!(feature = "peers") {
            return Err(CommandError::NoFeature);
        }
        let shape = self.workload.shape()?;
        shape.check()?;
        raise_priority();
        let report = compare_sinks::run(&SinksComparison {
            shape,
            rounds: self.rounds,
            server_cpu: self.server_cpu,
            client_cpu: self.cpu,
            program: std::env::current_exe()?,
        })?;
        eprint!("{report}");
        let mut line = serde_json::to_value(&report)?;
        line["max_ratio"] = self.max_ratio.into();
        println!("{line}");
        if !report.is_clean() {
            return Ok(ExitCode::FAILURE);
        }
        let exceeded = self.max_ratio.is_some_and(|max| report.ratio > max);
        Ok(if exceeded { ExitCode::from(EXCEEDED) } else { ExitCode::SUCCESS })
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct PeersArgs {
    #[command(flatten)]
    workload: ShapeArgs,
    /// Compare only with these systems or families, such as nats and redis, and fail if one is missing. By default,
    /// missing systems are reported and skipped.
    #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
    only: Vec<String>,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Directory on a disk for the servers' temporary files.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    cpu: usize,
    /// CPU of all servers.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
}

impl PeersArgs {
    fn run(&self) -> Result<ExitCode, CommandError> {
        let comparison = PeersComparison {
            systems: select(&self.only)?,
            all_must_run: !self.only.is_empty(),
            shape: self.workload.shape()?,
            rounds: self.rounds,
            dir: self.dir.clone(),
            server_cpu: self.server_cpu,
            client_cpu: self.cpu,
            program: std::env::current_exe()?,
        };
        comparison.check()?;
        raise_priority();
        let report = runs::run(&comparison)?;
        eprint!("{report}");
        println!("{}", serde_json::to_string(&report)?);
        Ok(if report.is_whole() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
