//! `felix group poll --exec`: a worker that runs a command for each job. Scope: per command.
//! Invariants: only exit status 0 acknowledges a job; a job whose command did not start, or was killed on request, uses no
//! attempt; with `--count` or `--until-empty`, the exit status is 0 only if no job that ran is left failed.
//! Not here: claims (the SDK's worker), the process (`shell`).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_sdk_client::limits::RETRY_IDEMPOTENT;
use felix_sdk_client::{Claim, Group, Job, Offset, Settle, WorkerEvent, WorkerReport};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::interrupt::{self, Signals};
use felix_sdk_tools::output::remark;
use felix_wire::client::group::details::Backoff;
use tokio::sync::watch;

use super::counts::sum;
use super::losses::{Losses, statuses};
use super::poll::PollArgs;
use super::shell::{Ended, Shell};

const CONCURRENCY: u32 = 4;
/// A stopping worker waits for its commands until a second signal.
const STOP_PATIENCE: Duration = Duration::from_secs(365 * 86_400);
/// How often `--until-empty` counts the group's jobs while no command runs.
const EMPTY_CHECK: Duration = Duration::from_millis(250);
/// How long after a failure `--until-empty` waits for the retry.
const RETRY_WAIT: Duration = Backoff::WORKER.max.saturating_add(Duration::from_secs(10));
/// In an outage, every shard's requests fail again and again.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// What the handlers and the conditions for stopping share.
#[derive(Default)]
struct Progress {
    /// Commands still to start for `--count`.
    left: Option<u64>,
    running: usize,
    /// Why the worker stops. No command starts once it is set.
    end: Option<Outcome>,
    is_cancelled: bool,
    /// The jobs that await a retry, by shard and offset. A worker without an end does not track them.
    failed: Option<HashSet<(u32, Offset)>>,
    failed_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl Progress {
    /// Returns whether a command may start.
    fn start(&mut self) -> bool {
        if self.end.is_some() {
            return false;
        }
        self.running += 1;
        self.left = self.left.map(|left| left - 1);
        self.end = (self.left == Some(0)).then_some(Ok(()));
        true
    }

    fn fail(&mut self, failure: Failure) {
        if !matches!(self.end, Some(Err(_))) {
            self.end = Some(Err(failure));
        }
    }

    /// Returns whether to report a failed request.
    fn warn(&mut self) -> bool {
        self.warned_at.take_if(|at| at.elapsed() >= WARNING_INTERVAL);
        let is_due = self.warned_at.is_none();
        self.warned_at.get_or_insert_with(Instant::now);
        is_due
    }

    fn forget_failure(&mut self, claim: Claim) {
        if let Some(failed) = &mut self.failed {
            failed.remove(&(claim.shard, claim.offset));
        }
    }

    fn failures(&self) -> usize {
        self.failed.as_ref().map_or(0, HashSet::len)
    }

    fn outcome(&self, report: WorkerReport) -> Outcome {
        self.end.clone().unwrap_or(Ok(()))?;
        let (dead, failed) = (report.dead_lettered, self.failures());
        if self.failed.is_some() && (dead > 0 || failed > 0) {
            return Err(Failure::other(format!(
                "{dead} job(s) became dead letters, and {failed} failed and await a retry; see `felix group dead ls`"
            )));
        }
        match report.unsettled {
            0 => Ok(()),
            jobs => Err(Failure::new(
                Kind::OutcomeUnknown,
                format!("{jobs} job(s) could not be settled, and may run again"),
            )),
        }
    }
}

type Shared = watch::Sender<Progress>;

/// Runs `shell` for the group's jobs until a signal, `--count` or `--until-empty` ends the worker.
///
/// # Errors The brokers' error; `Other` if the command cannot be started, or if work that was asked for is left undone.
pub async fn run(args: &PollArgs, group: &Group, shell: Shell) -> Outcome {
    let is_bounded = args.until_empty || args.count.is_some();
    let progress = Shared::new(Progress {
        left: args.count,
        end: (args.count == Some(0)).then_some(Ok(())),
        failed: is_bounded.then(HashSet::new),
        ..Progress::default()
    });
    let signals = tokio::spawn(handle_signals(Signals::listen()?, progress.clone(), is_bounded));
    let concurrency = u64::from(args.max.unwrap_or(CONCURRENCY)).min(args.count.unwrap_or(u64::MAX));
    let mut worker =
        group.worker().concurrency(concurrency as usize).wait(args.wait).leased(args.is_leased());
    if let Some(term) = args.term {
        worker = worker.term(term);
    }
    if let Some(shard) = args.shard {
        worker = worker.shards(vec![shard]);
    }
    let (for_events, for_jobs, shell) = (progress.clone(), progress.clone(), Arc::new(shell));
    let worker = worker.stop_patience(STOP_PATIENCE).on_event(move |event| report(event, &for_events));
    let handler = move |job| handle(job, shell.clone(), for_jobs.clone());
    let stop = async {
        tokio::select! {
            () = until(&progress, |progress| progress.end.is_some()) => {}
            end = until_empty(args, group, &progress), if args.until_empty => {
                progress.send_modify(|progress| _ = progress.end.get_or_insert(end));
            }
        }
    };
    let (shards, mut losses) = (args.shards(group).await?, Losses::default());
    remark(&format!("consuming `{}` as `{}`", args.group.stream, args.group.group));
    losses.check(group, &shards).await;
    let report = tokio::select! {
        report = worker.run_jobs(handler, stop) => report,
        never = losses.watch(group, &shards) => never,
    };
    signals.abort();
    let report = report?;
    remark(&format!("{} job(s) done", report.acked));
    progress.borrow().outcome(report)
}

async fn until(progress: &Shared, condition: impl FnMut(&Progress) -> bool) {
    // The sender is alive, so this cannot fail.
    let _ = progress.subscribe().wait_for(condition).await;
}

async fn handle(job: Job, shell: Arc<Shell>, progress: Shared) -> Result<Settle, String> {
    if !progress.send_if_modified(Progress::start) {
        return Ok(job.release());
    }
    let claim = job.delivery.claim;
    let ended = shell.run(&job, until(&progress, |progress| progress.is_cancelled)).await;
    progress.send_modify(|progress| {
        progress.running -= 1;
        match &ended {
            Ended::Succeeded => progress.forget_failure(claim),
            Ended::Failed(_) => {
                progress.failed_at = Some(Instant::now());
                progress.failed.iter_mut().for_each(|failed| failed.extend([(claim.shard, claim.offset)]));
            }
            Ended::NotStarted(why) => progress.fail(Failure::other(format!(
                "cannot start the command, so {} stays in the queue: {why}",
                name(claim)
            ))),
            Ended::Cancelled => {
                progress.fail(Failure::other("commands were killed; their jobs stay in the queue"))
            }
        }
    });
    match ended {
        Ended::Succeeded => Ok(Settle::Ack),
        Ended::Failed(reason) => Err(reason),
        Ended::NotStarted(_) | Ended::Cancelled => Ok(job.release()),
    }
}

async fn handle_signals(mut signals: Signals, progress: Shared, is_bounded: bool) {
    signals.next().await;
    progress.send_modify(|progress| {
        let early = Failure::other("stopped by a signal before all jobs had run");
        progress.end.get_or_insert(if is_bounded { Err(early) } else { Ok(()) });
    });
    // From the second signal on, the process exits even if the brokers do not respond.
    let second = interrupt::first();
    let running = progress.borrow().running;
    if running > 0 {
        remark(&format!("waiting for {running} command(s); a second signal kills them"));
    }
    if let Ok(mut second) = second {
        second.wait().await;
        progress.send_modify(|progress| progress.is_cancelled = true);
    }
}

/// Returns once the group has had no job that is ready or claimed for the `--wait` time, and the jobs that failed here have
/// had their retries. The claims of a worker that died count, so its jobs run too.
async fn until_empty(args: &PollArgs, group: &Group, progress: &Shared) -> Outcome {
    let (mut empty_since, mut failing_since) = (None, None);
    loop {
        tokio::time::sleep(EMPTY_CHECK.min(args.wait)).await;
        let backlog = if progress.borrow().running > 0 { Ok(None) } else { waiting_jobs(args, group).await };
        let waiting = match backlog {
            Ok(waiting) => {
                failing_since = None;
                waiting
            }
            Err(failure) if failing_since.get_or_insert_with(Instant::now).elapsed() >= RETRY_IDEMPOTENT => {
                return Err(failure);
            }
            Err(_) => None,
        };
        let awaits_retry = {
            let progress = progress.borrow();
            progress.failures() > 0 && progress.failed_at.is_some_and(|at| at.elapsed() < RETRY_WAIT)
        };
        match waiting.filter(|waiting| waiting.delayed == 0 || !awaits_retry) {
            Some(waiting) if empty_since.get_or_insert_with(Instant::now).elapsed() >= args.wait => {
                return waiting.outcome(progress);
            }
            Some(_) => {}
            None => empty_since = None,
        }
    }
}

/// The jobs that no worker can run now.
struct Waiting {
    delayed: u64,
    blocked: u64,
}

impl Waiting {
    fn outcome(self, progress: &Shared) -> Outcome {
        let Waiting { delayed, blocked } = self;
        if delayed > 0 {
            remark(&format!("{} job(s) are left for later, because of delays", delayed + blocked));
            return Ok(());
        }
        // Other workers have retried them.
        progress.send_modify(|progress| progress.failed = Some(HashSet::new()));
        match blocked {
            0 => Ok(()),
            _ => Err(Failure::other(format!("{blocked} job(s) are blocked; see `felix group describe`"))),
        }
    }
}

/// `None` while any job is ready or claimed.
async fn waiting_jobs(args: &PollArgs, group: &Group) -> Outcome<Option<Waiting>> {
    let shards = args.shards(group).await?;
    let statuses = Vec::from_iter(statuses(group, &shards).await?.into_values());
    let counts = (
        sum(&statuses, |status| Some(status.ready? + status.in_flight?)),
        sum(&statuses, |status| status.delayed),
        sum(&statuses, |status| status.blocked),
    );
    match counts {
        (Some(active), Some(delayed), Some(blocked)) if statuses.len() == shards.len() => {
            Ok((active == 0).then_some(Waiting { delayed, blocked }))
        }
        _ => Err(Failure::new(Kind::Refused, "--until-empty: the broker does not count a group's jobs")),
    }
}

fn report(event: &WorkerEvent, progress: &Shared) {
    remark(&match event {
        WorkerEvent::HandlerFailed { claim, error } => {
            // The rest is from standard error, where it already is.
            let status = error.split_once(": ").filter(|(status, _)| status.starts_with("exit"));
            let why = status.map_or(error.as_str(), |(status, _)| status);
            format!("warning: {} failed on attempt {}: {why}", name(*claim), claim.attempts)
        }
        WorkerEvent::DeadLettered(claim) => {
            progress.send_modify(|progress| progress.forget_failure(*claim));
            format!("warning: {} is now a dead letter", name(*claim))
        }
        WorkerEvent::ClaimLost(claim) => {
            format!("warning: the claim on {} was lost, so it may run again", name(*claim))
        }
        WorkerEvent::RequestFailed { shard, error } if progress.send_if_modified(Progress::warn) => {
            format!("warning: shard {shard}: {error}")
        }
        WorkerEvent::MissingKeys => {
            "warning: the group is ordered, but its records have no stored keys".to_owned()
        }
        _ => return,
    });
}

fn name(claim: Claim) -> String {
    format!("job {}/{}", claim.shard, claim.offset)
}
