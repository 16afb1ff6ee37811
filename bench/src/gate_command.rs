//! The commands that measure and judge the table: their flags, and running them. Scope: read once at start.
//! Invariants: the scheduling weight is raised before anything is measured.
//! Not here: the rows and their judgement (`felix_bench::gate`, `felix_bench::compare::drift`).

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::ValueEnum;
use felix_bench::compare::drift::{self, DriftError, DriftPlan};
use felix_bench::gate::{self, GateError, GatePlan};
use felix_bench::machine::raise_priority;

use felix_bench::shape::ShapeError;

use crate::args::{ShapeArgs, seconds};

/// A whole run and a quick one: time, windows, what a log keeps.
const WHOLE: Lengths = Lengths { limit_s: 14 * 60, warmup_s: 0.2, duration_s: 0.5, kept_bytes: 512 << 20 };
const QUICK: Lengths = Lengths { limit_s: 170, warmup_s: 0.1, duration_s: 0.25, kept_bytes: 128 << 20 };

struct Lengths {
    limit_s: u64,
    warmup_s: f64,
    duration_s: f64,
    kept_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputArg {
    Text,
    Json,
}

#[derive(Debug, Clone, clap::Args)]
pub struct GateArgs {
    /// Finish within 3 minutes by using shorter windows and skipping the heaviest rows.
    #[arg(long)]
    quick: bool,
    /// Run only this row; may be repeated.
    #[arg(long = "row", value_name = "NAME")]
    rows: Vec<String>,
    /// Seconds to measure in each trial [default: 0.5, quick: 0.25].
    #[arg(long, value_parser = seconds)]
    seconds: Option<f64>,
    /// Rounds after which a row without a verdict is inconclusive. A verdict takes at least 6, or 5 with --quick.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(5..=1_000))]
    max_rounds: u32,
    /// Directory on the disk under test; a few GiB of temporary files are removed afterwards.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    cpu: usize,
    /// CPU of all servers.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
    /// Output format.
    #[arg(long, value_enum, default_value_t = OutputArg::Text)]
    output: OutputArg,
}

/// Why the command came to nothing.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error(transparent)]
    Gate(#[from] GateError),
    #[error(transparent)]
    Drift(#[from] DriftError),
    #[error(transparent)]
    Shape(#[from] ShapeError),
    #[error("cannot find the path of this binary: {0}")]
    Program(#[from] std::io::Error),
    #[error("the result cannot be written: {0}")]
    Json(#[from] serde_json::Error),
}

impl GateArgs {
    fn plan(&self, program: PathBuf) -> GatePlan {
        let lengths = if self.quick { &QUICK } else { &WHOLE };
        GatePlan {
            only: self.rows.clone(),
            quick: self.quick,
            limit: Duration::from_secs(lengths.limit_s),
            rounds_max: self.max_rounds,
            warmup_s: lengths.warmup_s,
            duration_s: self.seconds.unwrap_or(lengths.duration_s),
            kept_bytes: lengths.kept_bytes,
            dir: self.dir.clone(),
            server_cpu: self.server_cpu,
            client_cpu: self.cpu,
            program,
        }
    }
}

/// Status 1 when a must falls short or a load failed.
pub fn run(args: &GateArgs) -> Result<ExitCode, CommandError> {
    let plan = args.plan(std::env::current_exe()?);
    raise_priority();
    let report = gate::run(&plan)?;
    match args.output {
        OutputArg::Text => print!("{report}"),
        OutputArg::Json => {
            let mut line = serde_json::to_value(&report)?;
            line["passed"] = report.passed().into();
            println!("{line}");
        }
    }
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[derive(Debug, Clone, clap::Args)]
pub struct DriftArgs {
    #[command(flatten)]
    workload: ShapeArgs,
    /// Number of windows; the last is compared with the third.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(i64::from(drift::WINDOWS_MIN)..=1_000))]
    windows: u32,
    /// Length of each window.
    #[arg(long, default_value_t = 60.0, value_parser = seconds)]
    seconds: f64,
    /// Directory for the broker's temporary files; must be on a disk for a durable shape.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    cpu: usize,
    /// CPU of the broker.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
    /// Output format.
    #[arg(long, value_enum, default_value_t = OutputArg::Text)]
    output: OutputArg,
}

/// Status 1 when rate or memory drift, or the load was not clean.
pub fn run_drift(args: &DriftArgs) -> Result<ExitCode, CommandError> {
    let plan = DriftPlan {
        shape: args.workload.shape()?,
        windows: args.windows,
        seconds: args.seconds,
        dir: args.dir.clone(),
        server_cpu: args.server_cpu,
        client_cpu: args.cpu,
    };
    raise_priority();
    let report = drift::run(&plan)?;
    match args.output {
        OutputArg::Text => print!("{report}"),
        OutputArg::Json => println!("{}", serde_json::to_string(&report)?),
    }
    Ok(if report.drift.holds && report.clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
