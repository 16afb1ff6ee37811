//! `felix-bench`: arguments -> one run -> its result. Bare, it prints two numbers for the canonical shape.
//! Exit status: 0 done and clean, 1 failed or not clean, 2 wrong usage, 4 a bound is not kept or a run is worse than
//! another, 5 two runs cannot be told apart by their trials.

mod args;
mod gate_command;
mod peer_commands;
mod request_commands;
mod runs;
mod soak_command;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use felix_bench::cluster::{DevBroker, SinkProcess};
use felix_bench::compare::sink::{self as compare, Comparison};
use felix_bench::compare::{cluster as compare_cluster, disk as compare_disk};
use felix_bench::load::{self, LoadPlan};
use felix_bench::machine::{pin_thread, raise_priority};
use felix_bench::measure::LoadReport;
use felix_bench::peers::echo;
use felix_bench::requests::{self, RequestKind, RequestPlan};
use felix_bench::scratch::Scratch;
use felix_bench::shape::Shape;
use felix_bench::sink::{Sink, SinkError, SinkOptions};
use felix_bench::target::{Ready, Target};

use args::cluster::CompareClusterArgs;
use args::{ClientArg, Command, CompareArgs, CompareDiskArgs, DriverArg, LoadArgs, ServerArgs, SinkArgs, To};

/// The broker's allocator, so that the sink has the same.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A bound is not kept.
const EXCEEDED: u8 = 4;
/// What a build without the feature says.
const NO_PEERS: &str =
    "this felix-bench was built without the feature `peers`; build it with `--features felix-bench/peers`";

fn main() -> ExitCode {
    let outcome = match args::Args::read(std::env::args_os()).unwrap_or_else(|error| error.exit()).command {
        None => two_numbers(),
        Some(Command::Load(args)) => run_load(&args),
        Some(Command::Sink(args)) => run_sink(&args),
        Some(Command::Echo(args)) => {
            serve(echo::start(&args.server.options(), args.commit_dir), &args.server)
        }
        Some(Command::CompareSink(args)) => run_compare(&args),
        Some(Command::CompareDisk(args)) => run_compare_disk(&args),
        Some(Command::CompareCluster(args)) => run_compare_cluster(&args),
        Some(Command::CompareRequests(args)) => args.run().map_err(anyhow::Error::from),
        Some(Command::Restart(args)) => args.run().map_err(anyhow::Error::from),
        Some(Command::Peer(command)) => command.run().map_err(anyhow::Error::from),
        Some(Command::Gate(args)) => gate_command::run(&args).map_err(Into::into),
        Some(Command::Drift(args)) => gate_command::run_drift(&args).map_err(Into::into),
        Some(Command::Soak(args)) => soak_command::run(&args).map_err(Into::into),
        Some(Command::Run(args)) => runs::one(&args).map_err(Into::into),
        Some(Command::Campaign(args)) => runs::campaign(&args).map_err(Into::into),
        Some(Command::Compare(args)) => runs::compare(&args).map_err(Into::into),
        Some(Command::Sweep(args)) => runs::sweep(&args).map_err(Into::into),
        Some(Command::Preflight(args)) => runs::preflight(&args).map_err(Into::into),
        Some(Command::Agent(args)) => runs::agent(&args).map_err(Into::into),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("felix-bench: {error:#}");
        ExitCode::FAILURE
    })
}

/// Throughput and cost of the canonical shape on a broker of its own.
fn two_numbers() -> anyhow::Result<ExitCode> {
    raise_priority();
    let args = LoadArgs::default();
    for cpu in [args.server_cpu, args.cpu] {
        if let Some(remark) = felix_bench::preflight::spin(cpu, Duration::from_millis(200)).remark() {
            eprintln!("felix-bench: warning: {}", remark.line());
        }
    }
    let report = measured(&args)?;
    println!("{:.0} MB/s", report.mb_per_s());
    println!("{:.3} server CPU s/GB", report.server_s_per_gb().context("cannot read the server's CPU time")?);
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_load(args: &LoadArgs) -> anyhow::Result<ExitCode> {
    if args.setsid {
        raise_priority();
    }
    let report = measured(args)?;
    if args.json {
        println!("{}", report.json());
    } else {
        print!("{report}");
    }
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// One load run against what the arguments name, started first if nothing runs.
fn measured(args: &LoadArgs) -> anyhow::Result<LoadReport> {
    let shape = args.shape()?;
    shape.check()?;
    let sdk = args.client == ClientArg::Sdk;
    if sdk && (args.to == To::Sink || args.requests.kind().is_some()) {
        anyhow::bail!(
            "--client sdk only publishes to a broker and subscribes; it takes neither a sink nor requests"
        );
    }
    let started = args.to == To::Broker && args.dev.is_none() && args.named_target()?.is_none();
    if shape.storage.is_durable() && !started {
        anyhow::bail!("a shape that sets storage starts its own broker; remove --dev or --addr");
    }
    let folder = Scratch::new(&std::env::temp_dir(), "felix-bench-")?;
    let mut started = Started::Nothing;
    let target = if args.to == To::Sink {
        let sink_args = args.sink_args(&shape);
        let sink = SinkProcess::start(&std::env::current_exe()?, folder.path(), &sink_args)?;
        let target = Target::from_ready(sink.ready(), &args.stream)?;
        started = Started::Sink(sink);
        target
    } else if let Some(file) = &args.dev {
        Target::from_ready(&Ready::read(file)?, &args.stream)?
    } else if let Some(target) = args.named_target()? {
        target
    } else {
        let broker = start_broker(folder.path(), args, &shape)?;
        let target = Target::from_ready(broker.ready(), &args.stream)?;
        started = Started::Broker(broker);
        target
    };
    pin_thread(args.cpu);
    let target = args.corrected(target);
    let name = if args.to == To::Sink { "sink" } else { "broker" };
    let name = name.to_owned();
    let report = match args.requests.kind() {
        Some(kind) => {
            let (keys, form) = (args.requests.keys, args.form.into());
            let plan = RequestPlan { name, target, kind, keys, form, shape };
            let sink = args.to == To::Sink;
            if sink { requests::run_unprepared(&plan)? } else { requests::run(&plan)? }
        }
        None if sdk => load::run_sdk(&LoadPlan { name, target, shape })?,
        None => load::run(&LoadPlan { name, target, shape })?,
    };
    drop(started);
    Ok(report)
}

/// What lives as long as the run.
#[allow(dead_code, reason = "held for its end")]
enum Started {
    Nothing,
    Sink(SinkProcess),
    Broker(DevBroker),
}

fn start_broker(folder: &Path, args: &LoadArgs, shape: &Shape) -> anyhow::Result<DevBroker> {
    let broker = compare::start_broker(folder, args.server_cpu, shape)
        .context("cannot start a broker; to use a running one, pass --dev or --addr")?;
    match args.requests.kind() {
        Some(RequestKind::GroupPage) => {
            anyhow::bail!("--group needs a running broker with records in its stream; pass --dev or --addr")
        }
        Some(_) => broker.create_cache(&args.stream, 1)?,
        None => compare::create_stream(&broker, &args.stream, shape)?,
    }
    Ok(broker)
}

fn run_sink(args: &SinkArgs) -> anyhow::Result<ExitCode> {
    let (framing, relay, value_bytes) = (args.framing.into(), args.relay, args.value_bytes);
    let options = SinkOptions { framing, relay, value_bytes, ..args.server.options() };
    match args.driver {
        DriverArg::Felix => serve(Sink::start(&options), &args.server),
        #[cfg(feature = "peers")]
        DriverArg::Quinn => serve(felix_bench::peers::quinn_sink::start(&options), &args.server),
        #[cfg(not(feature = "peers"))]
        DriverArg::Quinn => anyhow::bail!(NO_PEERS),
    }
}

/// Announces a sink or an echo, and serves until this process or its parent is killed.
fn serve(started: Result<Sink, SinkError>, args: &ServerArgs) -> anyhow::Result<ExitCode> {
    let server = started?;
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    if let Some(file) = &args.ready_file {
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        // The rename keeps readers from seeing half a file.
        let partial = file.with_extension("tmp");
        std::fs::write(&partial, serde_json::to_string_pretty(&server.describe(folder)?)?)?;
        std::fs::rename(&partial, file)?;
    } else {
        println!("{}", server.address());
    }
    server.run()?;
    Ok(ExitCode::SUCCESS)
}

fn run_compare(args: &CompareArgs) -> anyhow::Result<ExitCode> {
    let shape = args.shape()?;
    shape.check()?;
    raise_priority();
    let report = compare::run(&Comparison {
        shape,
        rounds: args.rounds,
        server_cpu: args.server_cpu,
        client_cpu: args.cpu,
        dev: args.dev.clone(),
        stream: args.stream.clone(),
        program: std::env::current_exe()?,
        framing: args.framing.name().to_owned(),
    })?;
    eprint!("{report}");
    let mut line = serde_json::to_value(&report)?;
    line["max_ratio"] = args.max_ratio.into();
    println!("{line}");
    if !(report.sink.clean && report.broker.clean) {
        return Ok(ExitCode::FAILURE);
    }
    let exceeded = args.max_ratio.is_some_and(|max| report.ratio > max);
    Ok(if exceeded { ExitCode::from(EXCEEDED) } else { ExitCode::SUCCESS })
}

fn run_compare_disk(args: &CompareDiskArgs) -> anyhow::Result<ExitCode> {
    let comparison = args.comparison();
    let system = compare_disk::preflight(&comparison)?;
    eprintln!("felix-bench: {} is on {} ({})", comparison.dir.display(), system.kind, system.source);
    raise_priority();
    let report = compare_disk::run(&comparison)?;
    conclude(&report, &Verdict { clean: report.is_clean(), passed: report.passed() }, args.json)
}

fn run_compare_cluster(args: &CompareClusterArgs) -> anyhow::Result<ExitCode> {
    raise_priority();
    let report = compare_cluster::run(&args.plan()?)?;
    conclude(&report, &Verdict { clean: report.is_clean(), passed: report.passed() }, args.json)
}

struct Verdict {
    clean: bool,
    passed: bool,
}

/// Prints a report and chooses the exit status.
fn conclude(
    report: &(impl serde::Serialize + std::fmt::Display),
    verdict: &Verdict,
    json: bool,
) -> anyhow::Result<ExitCode> {
    if json {
        let mut line = serde_json::to_value(report)?;
        line["passed"] = verdict.passed.into();
        line["clean"] = verdict.clean.into();
        println!("{line}");
    } else {
        print!("{report}");
    }
    if !verdict.clean {
        return Ok(ExitCode::FAILURE);
    }
    Ok(if verdict.passed { ExitCode::SUCCESS } else { ExitCode::from(EXCEEDED) })
}
