//! The command that measures single requests, and the flags that make a load one of them. Scope: read once at start.
//! Invariants: the scheduling weight is raised before anything is measured; the table goes to standard error and one line of
//! JSON to standard output.
//! Not here: what is compared (`felix_bench::requests`).

use std::path::PathBuf;
use std::process::ExitCode;

use clap::ValueEnum;
use felix_bench::machine::raise_priority;
use felix_bench::requests::compare::{self, RequestComparison};
use felix_bench::requests::restart::{self, RestartPlan};
use felix_bench::requests::{KEYS, RequestKind};
use felix_wire::client::Form;

use crate::EXCEEDED;
use crate::args::{seconds, values};
use crate::peer_commands::CommandError;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CacheArg {
    Get,
    Put,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CounterArg {
    Add,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum FormArg {
    /// Binary, as the Rust SDK sends them.
    #[default]
    Binary,
    /// JSON, as the Python client sends them.
    Json,
}

impl From<FormArg> for Form {
    fn from(form: FormArg) -> Form {
        match form {
            FormArg::Binary => Form::Binary,
            FormArg::Json => Form::Json,
        }
    }
}

/// Single requests instead of publishes.
#[derive(Debug, Clone, Default, clap::Args)]
#[group(multiple = false)]
pub struct RequestArgs {
    /// Read or write keys of a cache (--stream names it) instead of publishing; values have --size bytes.
    #[arg(long, value_enum, value_name = "WHAT")]
    cache: Option<CacheArg>,
    /// Add to a cache's counters (--stream names the cache) instead of publishing.
    #[arg(long, value_enum, value_name = "WHAT")]
    counter: Option<CounterArg>,
    /// Poll and acknowledge records instead of publishing; needs a running broker with a durable stream of --size
    /// records.
    #[arg(long)]
    group: bool,
    /// Number of keys to cycle through; a get workload writes them first.
    #[arg(long, value_name = "COUNT", default_value_t = KEYS, value_parser = keys)]
    pub keys: usize,
}

/// From one key to a hundred million.
fn keys(text: &str) -> Result<usize, String> {
    let count: usize = text.parse().map_err(|_| "not a number".to_owned())?;
    let fits = (1..=100_000_000).contains(&count);
    if fits { Ok(count) } else { Err("must be 1 to 100000000 keys".to_owned()) }
}

impl RequestArgs {
    /// What is asked, when it is not to publish.
    pub fn kind(&self) -> Option<RequestKind> {
        match (self.cache, self.counter, self.group) {
            (Some(CacheArg::Get), ..) => Some(RequestKind::CacheGet),
            (Some(CacheArg::Put), ..) => Some(RequestKind::CachePut),
            (_, Some(CounterArg::Add), _) => Some(RequestKind::CounterAdd),
            (.., true) => Some(RequestKind::GroupPage),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareRequestsArgs {
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Value and record size.
    #[arg(long, default_value_t = 256, value_parser = values::size_in(1..=1_048_576))]
    size: u32,
    /// Requests in flight in the CPU comparisons.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=256))]
    inflight: u32,
    /// Encoding of requests to the broker; the sink always gets binary.
    #[arg(long, value_enum, default_value_t = FormArg::Binary)]
    form: FormArg,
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
    /// CPU of the servers.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
}

impl CompareRequestsArgs {
    pub fn run(&self) -> Result<ExitCode, CommandError> {
        raise_priority();
        let report = compare::run(&RequestComparison {
            rounds: self.rounds,
            value_bytes: self.size,
            inflight: self.inflight,
            warmup_s: self.warmup,
            seconds: self.seconds,
            dir: self.dir.clone(),
            mtu: self.mtu,
            server_cpu: self.server_cpu,
            client_cpu: self.cpu,
            form: self.form.into(),
            program: std::env::current_exe()?,
        })?;
        eprint!("{report}");
        let mut line = serde_json::to_value(&report)?;
        line["passed"] = report.passed().into();
        println!("{line}");
        if !report.clean {
            return Ok(ExitCode::FAILURE);
        }
        Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::from(EXCEEDED) })
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct RestartArgs {
    /// Instead of a cache, time the first publish to a stream of this size, such as 200MB, and of ten times this size.
    #[arg(long, value_name = "SIZE", conflicts_with = "keys", value_parser = felix_wire::input::size)]
    stream_bytes: Option<u64>,
    /// Number of keys.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    keys: u32,
    /// Value size.
    #[arg(long, default_value_t = 256, value_parser = values::size_in(1..=1_048_576))]
    size: u32,
    /// Directory on a disk for the broker's temporary files.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, default_value_t = 3_872, value_parser = values::size::<u16>)]
    mtu: u16,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    cpu: usize,
    /// CPU of the broker.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
    /// Print one line of JSON as well.
    #[arg(long)]
    json: bool,
}

impl RestartArgs {
    pub fn run(&self) -> Result<ExitCode, CommandError> {
        raise_priority();
        let plan = RestartPlan {
            keys: self.keys,
            value_bytes: self.size,
            dir: self.dir.clone(),
            mtu: self.mtu,
            server_cpu: self.server_cpu,
            client_cpu: self.cpu,
        };
        if let Some(bytes) = self.stream_bytes {
            let report = restart::stream::run(&plan, bytes)?;
            if self.json {
                eprint!("{report}");
                println!("{}", serde_json::to_string(&report)?);
            } else {
                print!("{report}");
            }
            return Ok(if report.passed { ExitCode::SUCCESS } else { ExitCode::from(EXCEEDED) });
        }
        let report = restart::run(&plan)?;
        if self.json {
            let mut line = serde_json::to_value(&report)?;
            line["passed"] = report.passed().into();
            line["bytes_per_key"] = report.bytes_per_key().into();
            eprint!("{report}");
            println!("{line}");
        } else {
            print!("{report}");
        }
        if !report.clean {
            return Ok(ExitCode::FAILURE);
        }
        Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::from(EXCEEDED) })
    }
}
