//! Checks that a broker stays stable under long, heavy use. Scope: one run against a dedicated broker.
//! Owns: the cycles and their phases, the samples of the broker between them.
//! Invariants: every cycle does the same; a phase is bounded in time, also when the broker does not respond; all
//! processes are stopped and all files removed.
//! Not here: the phases (`steady`, `churn`, `slow`, `overload`, `probe`, `restarts`), the rules (`judge`).

mod churn;
mod judge;
mod overload;
mod probe;
mod report;
mod restarts;
mod rude;
mod sample;
mod site;
mod slow;
mod steady;
mod tally;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use felix_sdk::{Error, PublishError, RequestError, SubscribeError, WatchError};
use tokio::time::Instant;

use crate::cluster::{Cluster, ClusterError};
use crate::scrape::Page;
use crate::scratch::Scratch;
use crate::target::TargetError;
use crate::values::seconds;
use judge::{CYCLES_MIN, Cycle, Run};
use probe::Probe;
use sample::{Held, Peak};
use site::Site;
use steady::Known;

/// Each phase's share of a cycle, not counting the rest at its end.
const STEADY: f64 = 0.45;
const CHURN: f64 = 0.15;
const SLOW: f64 = 0.15;
const OVERLOAD: f64 = 0.20;
/// How long the broker may take to come to rest. Connections that vanished silently need the idle timeout first.
const REST: Duration = Duration::from_secs(60);
/// The sampling interval while the broker comes to rest.
const LOOK: Duration = Duration::from_millis(100);
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive samples that must agree, because memory is freed with a short delay.
const SAME_LOOKS: u32 = 5;
/// How far a phase may overrun.
const PHASE_SLACK: Duration = Duration::from_secs(180);
/// How long to wait for the tenants' totals of appended records, which the broker publishes every second.
const TOTALS_DELAY: Duration = Duration::from_millis(2_500);
const TENANT_PUBLISHED: &str = "tenant_published_messages_total";

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SoakArgs {
    /// Number of cycles; the last two are compared with the first three.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(i64::from(CYCLES_MIN)..=100_000))]
    cycles: u32,
    /// Duration of the load in each cycle, excluding a few seconds of rest.
    #[arg(long, default_value_t = 30.0, value_parser = seconds)]
    seconds: f64,
    /// Broker restarts after the last cycle, with paused readers, an idle producer and clock steps; 0 skips them.
    #[arg(long, default_value_t = 20, value_name = "COUNT")]
    restarts: u32,
    /// Directory for up to 1 GiB of temporary files [default: the system's temporary directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// CPUs of the broker, such as 0,2-3.
    #[arg(long, value_name = "LIST", default_value = "0,1")]
    cores: String,
    /// Report the timing rules without judging them, for shared machines.
    #[arg(long)]
    no_times: bool,
    /// Print all observations as one line of JSON.
    #[arg(long)]
    json: bool,
}

/// Why the soak could not run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SoakError {
    #[error("{dir}: {error}")]
    Folder { dir: PathBuf, error: io::Error },
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error("cannot sample the broker: {0}")]
    Look(#[from] io::Error),
    #[error("cycle {cycle}, {phase}: {error}")]
    Phase { cycle: u32, phase: &'static str, error: Box<SoakError> },
    #[error("timed out after {0} s")]
    Late(u64),
    #[error("a client: {0}")]
    Client(#[from] Error),
    #[error("a publish: {0}")]
    Publish(#[from] PublishError),
    #[error("a subscription: {0}")]
    Subscribe(#[from] SubscribeError),
    #[error("a request: {0}")]
    Request(#[from] RequestError),
    #[error("a watch: {0}")]
    Watch(#[from] WatchError),
    #[error("a task ended early: {0}")]
    Task(#[from] tokio::task::JoinError),
    #[error("the broker restarted unexpectedly: process {before}, now {now}\n{log}")]
    Restarted { before: u32, now: u32, log: String },
}

/// Extra cycles to run if memory appears to grow.
const MORE_CYCLES: u32 = 2;

/// Runs all cycles, and prints the result. The exit status is 4 if a rule fails.
///
/// # Errors
/// The broker could not be started, sampled or used at all. All started processes are still stopped.
pub(crate) fn run(plan: &SoakArgs) -> Result<ExitCode, SoakError> {
    let dir = plan.dir.clone().unwrap_or_else(std::env::temp_dir);
    let folder_error = |error| SoakError::Folder { dir: dir.clone(), error };
    let folder = Scratch::new(&dir, "felix-soak-").map_err(folder_error)?;
    // Use the canonical path, as `/proc` shows it for descriptors.
    let data = folder.path().canonicalize().map_err(folder_error)?;
    let (mut broker, site) = site::start(folder.path(), &plan.cores)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let began = Instant::now();
    let outcome = runtime.block_on(cycles(plan, &site, &data));
    let outcome = check_not_restarted(&mut broker, &site).and(outcome).and_then(|mut run| {
        // A restart would hide what the cycles left behind.
        run.health_problems.extend(health_problem(&broker));
        if plan.restarts > 0 {
            let phase = runtime.block_on(restarts::run(&mut broker, &site, plan.restarts));
            let cycle = plan.cycles + run.more;
            run.restarts =
                phase.map_err(|error| SoakError::Phase { cycle, phase: "restarts", error: error.into() })?;
            run.health_problems.extend(health_problem(&broker));
        }
        Ok(run)
    });
    runtime.shutdown_timeout(Duration::from_secs(5));
    let run = outcome?;
    let status = broker.stop();
    Ok(report::print(plan, began.elapsed().as_secs_f64(), &run, status))
}

fn check_not_restarted(broker: &mut Cluster, site: &Site) -> Result<(), SoakError> {
    let (before, now) = (site.pid(), broker.reread()?.pids.broker);
    if now == before { Ok(()) } else { Err(SoakError::Restarted { before, now, log: broker.log() }) }
}

/// Waits for `felix cluster health` to pass, and returns its error if it does not.
fn health_problem(broker: &Cluster) -> Option<String> {
    let deadline = Instant::now() + REST;
    loop {
        let error = broker.felix(&["cluster", "health"]).err()?;
        if Instant::now() >= deadline {
            return Some(error.to_string().trim().to_owned());
        }
        std::thread::sleep(HEALTH_INTERVAL);
    }
}

async fn cycles(plan: &SoakArgs, site: &Site, data: &Path) -> Result<Run, SoakError> {
    let peak = Peak::of_memory(site.pid());
    let mut known = Known::default();
    let mut run = Run::default();
    let appended = Page::read(site.metrics)?.total(TENANT_PUBLISHED);
    let mut before = rest(site, data).await?.0;
    let mut number = 0;
    while number < plan.cycles + run.more {
        number += 1;
        let mut cycle = Cycle { before, ..Cycle::default() };
        let _ = peak.take();
        phases(plan, site, number, &mut known, &mut cycle).await?;
        let (after, rest_ms) = rest(site, data).await?;
        (cycle.after, cycle.rest_ms, cycle.peak_bytes) = (after, rest_ms, peak.take());
        eprintln!("felix-bench: {}", report::progress(number, &cycle));
        before = cycle.after.clone();
        run.cycles.push(cycle);
        if number == plan.cycles && judge::looks_grown(&run) {
            run.more = MORE_CYCLES;
        }
    }
    tokio::time::sleep(TOTALS_DELAY).await;
    run.appended_at_broker = (Page::read(site.metrics)?.total(TENANT_PUBLISHED) - appended) as u64;
    Ok(run)
}

/// The load of one cycle.
async fn phases(
    plan: &SoakArgs,
    site: &Site,
    number: u32,
    known: &mut Known,
    cycle: &mut Cycle,
) -> Result<(), SoakError> {
    let part = |share: f64| Duration::from_secs_f64(plan.seconds * share);
    let until = |share: f64| Instant::now() + part(share);
    let mut probe = Probe::start();
    let before_us = bounded(number, "quiet before it", Duration::ZERO, probe.before(site)).await?;
    let steady = steady::run(site, number, until(STEADY), known);
    cycle.ledger.add(bounded(number, "steady load", part(STEADY), steady).await?);
    let churn = churn::run(site, until(CHURN));
    cycle.ledger.add(bounded(number, "churn", part(CHURN), churn).await?);
    let slow = slow::run(site, number, until(SLOW));
    cycle.ledger.add(bounded(number, "slow readers", part(SLOW), slow).await?);
    let overload = overload::run(site, until(OVERLOAD));
    let (ledger, overload) = bounded(number, "overload", part(OVERLOAD), overload).await?;
    cycle.ledger.add(ledger);
    cycle.overload = Some(overload);
    if let Some(before_us) = before_us {
        let after = probe.after(site, before_us);
        cycle.quiet = bounded(number, "quiet after it", Duration::ZERO, after).await?;
    }
    cycle.ledger.add(std::mem::take(&mut probe.ledger));
    Ok(())
}

/// Runs a phase with a time limit, and names the phase in errors.
async fn bounded<T>(
    cycle: u32,
    phase: &'static str,
    time: Duration,
    work: impl Future<Output = Result<T, SoakError>>,
) -> Result<T, SoakError> {
    let most = time + PHASE_SLACK;
    let outcome = tokio::time::timeout(most, work).await;
    let outcome = outcome.unwrap_or(Err(SoakError::Late(most.as_secs())));
    outcome.map_err(|error| SoakError::Phase { cycle, phase, error: Box::new(error) })
}

/// Waits until the broker has no clients or queued work and its resources have stopped changing. Returns the last
/// sample and the time taken, which is `None` on a timeout.
async fn rest(site: &Site, data: &Path) -> Result<(Held, Option<u64>), SoakError> {
    let begun = Instant::now();
    let mut held = Held::look(site.pid(), site.metrics, data)?;
    let mut same = 0;
    loop {
        tokio::time::sleep(LOOK).await;
        let next = Held::look(site.pid(), site.metrics, data)?;
        same = if next.busy().is_empty() && next.is_as(&held) { same + 1 } else { 0 };
        held = next;
        if same >= SAME_LOOKS {
            return Ok((held, Some(begun.elapsed().as_millis() as u64)));
        }
        if begun.elapsed() >= REST {
            return Ok((held, None));
        }
    }
}
