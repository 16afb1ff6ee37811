//! Checks that a broker stays stable under long, heavy use. Scope: one run against a dedicated broker.
//! Owns: the cycles and their phases, the samples of the broker between them.
//! Invariants: every cycle does the same; a phase is bounded in time, also when the broker does not respond; all
//! processes are stopped and all files removed.
//! Not here: the phases (`steady`, `churn`, `slow`, `overload`, `probe`, `restarts`), the rules (`judge`).

pub mod judge;
pub mod sample;
pub mod site;
pub mod tally;

mod churn;
mod overload;
mod probe;
mod report;
mod restarts;
mod rude;
mod slow;
mod steady;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use felix_sdk::{Error, PublishError, RequestError, SubscribeError, WatchError};
use tokio::time::Instant;

use crate::cluster::{ClusterError, DevBroker};
use crate::load::LoadError;
use crate::scrape::Page;
use crate::scratch::Scratch;
use crate::target::TargetError;
use judge::{CYCLES_MIN, Cycle, Run};
use probe::Probe;
pub use report::SoakReport;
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
/// Consecutive samples that must agree, because memory is freed with a short delay.
const SAME_LOOKS: u32 = 5;
/// How far a phase may overrun.
const PHASE_SLACK: Duration = Duration::from_secs(180);
/// How long to wait for the tenants' totals of appended records, which the broker publishes every second.
const TOTALS_DELAY: Duration = Duration::from_millis(2_500);
const TENANT_PUBLISHED: &str = "tenant_published_messages_total";

/// What is run, and where.
#[derive(Debug, Clone)]
pub struct SoakPlan {
    pub cycles: u32,
    /// Broker restarts after the last cycle.
    pub restarts: u32,
    /// Whether timing and rate rules can fail the run. Otherwise they are only reported.
    pub judges_times: bool,
    /// Seconds of load in each cycle; rest comes on top.
    pub seconds: f64,
    /// The directory for the broker's files, which are removed afterwards.
    pub dir: PathBuf,
    /// CPUs of the broker.
    pub cores: String,
}

/// Why the soak could not run.
#[derive(Debug, thiserror::Error)]
pub enum SoakError {
    #[error(
        "{found} cycles are too few; {CYCLES_MIN} are needed to compare the last two with the first three"
    )]
    Cycles { found: u32 },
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
    #[error("a connection: {0}")]
    Load(#[from] LoadError),
    #[error("a task ended early: {0}")]
    Task(tokio::task::JoinError),
    #[error("the broker restarted unexpectedly: process {before}, now {now}\n{log}")]
    Restarted { before: u32, now: u32, log: String },
}

/// Extra cycles to run if memory appears to grow.
const MORE_CYCLES: u32 = 2;

/// Runs all cycles, and reports each to the callback.
///
/// # Errors
/// The broker could not be started, sampled or used at all. All started processes are still stopped.
pub fn run(plan: &SoakPlan, on_cycle: &mut dyn FnMut(u32, &Cycle)) -> Result<SoakReport, SoakError> {
    if plan.cycles < CYCLES_MIN {
        return Err(SoakError::Cycles { found: plan.cycles });
    }
    let folder_error = |error| SoakError::Folder { dir: plan.dir.clone(), error };
    let folder = Scratch::new(&plan.dir, "felix-soak-").map_err(folder_error)?;
    // Use the canonical path, as `/proc` shows it for descriptors.
    let data = folder.path().canonicalize().map_err(folder_error)?;
    let (mut broker, site) = site::start(folder.path(), &plan.cores)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let began = Instant::now();
    let outcome = runtime.block_on(cycles(plan, &site, &data, on_cycle));
    let outcome = check_not_restarted(&mut broker, &site).and(outcome).and_then(|mut run| {
        if plan.restarts > 0 {
            let phase = runtime.block_on(restarts::run(&mut broker, &site, plan.restarts));
            let cycle = plan.cycles + run.more;
            run.restarts =
                phase.map_err(|error| SoakError::Phase { cycle, phase: "restarts", error: error.into() })?;
        }
        Ok(run)
    });
    runtime.shutdown_timeout(Duration::from_secs(5));
    let run = outcome?;
    let status = broker.stop();
    Ok(SoakReport::new(plan, began.elapsed(), run, status))
}

fn check_not_restarted(broker: &mut DevBroker, site: &Site) -> Result<(), SoakError> {
    let (before, now) = (site.pid(), broker.reread()?.pids.broker);
    if now == before { Ok(()) } else { Err(SoakError::Restarted { before, now, log: broker.log() }) }
}

async fn cycles(
    plan: &SoakPlan,
    site: &Site,
    data: &Path,
    on_cycle: &mut dyn FnMut(u32, &Cycle),
) -> Result<Run, SoakError> {
    let peak = Peak::start(site.pid());
    let mut known = Known::default();
    let mut run = Run::default();
    let appended = Page::read(site.metrics())?.total(TENANT_PUBLISHED);
    let mut before = rest(site, data).await?.0;
    let mut number = 0;
    while number < plan.cycles + run.more {
        number += 1;
        let mut cycle = Cycle { before, ..Cycle::default() };
        let _ = peak.take();
        phases(plan, site, number, &mut known, &mut cycle).await?;
        let (after, rest_ms) = rest(site, data).await?;
        (cycle.after, cycle.rest_ms, cycle.peak_bytes) = (after, rest_ms, peak.take());
        on_cycle(number, &cycle);
        before = cycle.after.clone();
        run.cycles.push(cycle);
        if number == plan.cycles && judge::looks_grown(&run) {
            run.more = MORE_CYCLES;
        }
    }
    tokio::time::sleep(TOTALS_DELAY).await;
    run.appended_at_broker = (Page::read(site.metrics())?.total(TENANT_PUBLISHED) - appended) as u64;
    Ok(run)
}

/// The load of one cycle.
async fn phases(
    plan: &SoakPlan,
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
    let mut held = Held::look(site.pid(), site.metrics(), data)?;
    let mut same = 0;
    loop {
        tokio::time::sleep(LOOK).await;
        let next = Held::look(site.pid(), site.metrics(), data)?;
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
