//! `felix-bench`: arguments -> one run -> its result. Without arguments, it prints two numbers for the canonical shape.
//! Exit status: 0 done and clean, 1 failed or not clean, 2 wrong usage, 4 a bound is missed or a run is worse than
//! another, 5 a comparison or a sweep is inconclusive.

mod args;
mod runs;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::echo;
use crate::engine::{self, Report, Rig, Settings};
use crate::load::{self, LoadPlan};
use crate::machine::{pin_thread, raise_priority};
use crate::measure::LoadReport;
use crate::requests::{self, RequestKind, RequestPlan};
use crate::shape::{Client, Shape};
use crate::sink::{Sink, SinkError, SinkOptions};
use crate::target::{Ready, Target};
use clap::CommandFactory;

use args::{Args, Command, DriverArg, LoadArgs, ServerArgs, SinkArgs, To};

type Result<T, E = Box<dyn std::error::Error>> = std::result::Result<T, E>;

/// Runs the command in this process's arguments. `--version` prints `commit`.
#[must_use]
pub fn run(commit: &str) -> ExitCode {
    let args = Args::read(std::env::args_os());
    let outcome = match args
        .unwrap_or_else(|error| felix_process::input::command::exit(&error, commit))
        .command
    {
        None => two_numbers(),
        Some(Command::Load(args)) => run_load(&args),
        Some(Command::Sink(args)) => run_sink(&args),
        Some(Command::Echo(args)) => {
            serve(echo::start(&args.server.options(), args.commit_dir), &args.server)
        }
        Some(Command::CompareQueues(preset)) => compare(|| preset.run()),
        Some(Command::CompareKafka(preset)) => compare(|| preset.run()),
        Some(Command::CompareCluster(preset)) => compare(|| preset.run()),
        Some(Command::Peers(preset)) => compare(|| preset.run()),
        Some(Command::Restart(preset)) => compare(|| preset.run()),
        Some(Command::Gate(preset)) => compare(|| preset.run()),
        Some(Command::Soak(args)) => crate::soak::run(&args).map_err(Into::into),
        Some(Command::Run(args)) => runs::one(&args).map_err(Into::into),
        Some(Command::Campaign(args)) => runs::campaign(&args).map_err(Into::into),
        Some(Command::Compare(args)) => runs::compare(&args).map_err(Into::into),
        Some(Command::Sweep(args)) => runs::sweep(&args).map_err(Into::into),
        Some(Command::Preflight(args)) => runs::preflight(&args).map_err(Into::into),
        Some(Command::Link(link)) => link.run().map(|never| match never {}).map_err(Into::into),
        Some(Command::Manual(manual)) => {
            manual.run(Args::command()).map(|()| ExitCode::SUCCESS).map_err(Into::into)
        }
        Some(Command::Host) => crate::agent::host::serve().map(|()| ExitCode::SUCCESS).map_err(Into::into),
        Some(Command::Agent(args)) => runs::agent(&args).map_err(Into::into),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("felix-bench: {error}");
        ExitCode::FAILURE
    })
}

fn compare(preset: impl FnOnce() -> Result<Report, engine::Error>) -> Result<ExitCode> {
    raise_priority();
    Ok(preset()?.print())
}

/// Throughput and cost of the canonical shape on a broker of its own.
fn two_numbers() -> Result<ExitCode> {
    raise_priority();
    let Some(Command::Load(args)) = Args::read(["felix-bench", "load"])?.command else { unreachable!() };
    for cpu in [args.cpus.server, args.cpus.client] {
        if let Some(remark) = crate::preflight::spin(cpu, Duration::from_millis(200)).remark() {
            eprintln!("felix-bench: warning: {}", remark.line());
        }
    }
    let report = measured(&args)?;
    println!("{:.0} MB/s", report.mb_per_s());
    println!("{:.3} server CPU s/GB", report.server_s_per_gb().ok_or("cannot read the server's CPU time")?);
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_load(args: &LoadArgs) -> Result<ExitCode> {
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

/// Runs one load against the target in the arguments, starting a server first if they name none.
fn measured(args: &LoadArgs) -> Result<LoadReport> {
    let shape = args.shape()?;
    shape.check()?;
    let sdk = shape.client == Client::Sdk;
    if sdk && (args.to == To::Sink || args.requests.kind().is_some()) {
        return Err(
            "--client sdk only publishes to a broker and subscribes; it takes neither a sink nor requests"
                .into(),
        );
    }
    let started = args.to == To::Broker && args.dev.is_none() && args.named_target()?.is_none();
    if shape.storage.is_durable() && !started {
        return Err("a shape that sets storage starts its own broker; remove --dev or --addr".into());
    }
    let rig = Rig::temporary(args.cpus);
    // A server that is started here lives until this function returns.
    let (sink, broker);
    let target = if args.to == To::Sink {
        let value_bytes = |kind| if kind == RequestKind::CacheGet { shape.record_bytes } else { 0 };
        let value_flag = args.requests.kind().map(|kind| format!("--value-bytes={}", value_bytes(kind)));
        let flags: Vec<&str> =
            ["--framing", args.framing.name()].into_iter().chain(value_flag.as_deref()).collect();
        sink = rig.sink(shape.mtu, &flags)?;
        Target::from_ready(sink.ready(), &args.stream)?
    } else if let Some(file) = &args.dev {
        Target::from_ready(&Ready::read(file)?, &args.stream)?
    } else if let Some(target) = args.named_target()? {
        target
    } else {
        broker = start_broker(&rig, args, &shape)?;
        Target::from_ready(broker.ready(), &args.stream)?
    };
    pin_thread(args.cpus.client);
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
    Ok(report)
}

fn start_broker(rig: &Rig, args: &LoadArgs, shape: &Shape) -> Result<Cluster> {
    let broker = rig.broker(&Settings::new(shape.storage, shape.mtu), &[]).map_err(|error| {
        format!("cannot start a broker; to use a running one, pass --dev or --addr: {error}")
    })?;
    match args.requests.kind() {
        Some(RequestKind::GroupPage) => {
            return Err(
                "--group needs a running broker with records in its stream; pass --dev or --addr".into()
            );
        }
        Some(_) => broker.create_cache(&args.stream, 1)?,
        None => broker.create_stream_for(&args.stream, shape)?,
    }
    Ok(broker)
}

fn run_sink(args: &SinkArgs) -> Result<ExitCode> {
    let (framing, relay, value_bytes) = (args.framing, args.relay, args.value_bytes);
    let options = SinkOptions { framing, relay, value_bytes, ..args.server.options() };
    match args.driver {
        DriverArg::Felix => serve(Sink::start(&options), &args.server),
        #[cfg(feature = "peers")]
        DriverArg::Quinn => serve(crate::peers::quinn_sink::start(&options), &args.server),
        #[cfg(not(feature = "peers"))]
        DriverArg::Quinn => Err(engine::Error::NoFeature("the quinn sink").into()),
    }
}

/// Announces a sink or an echo, and serves until this process or its parent is killed.
fn serve(started: Result<Sink, SinkError>, args: &ServerArgs) -> Result<ExitCode> {
    let server = started?;
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    if let Some(file) = &args.ready_file {
        let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        // The rename keeps readers from seeing half a file.
        let partial = file.with_extension("tmp");
        std::fs::write(&partial, serde_json::to_string_pretty(&server.describe(folder)?)?)?;
        std::fs::rename(&partial, file)?;
    } else {
        println!("{}", server.address);
    }
    server.run()?;
    Ok(ExitCode::SUCCESS)
}
