//! A worker's event loop. Scope: per worker and stream incarnation.
//! Owns: the running handlers, and the reports in flight.
//! Invariants: running handlers never exceed the concurrency; a claim is settled only after its handler has ended; if the
//! loop is dropped, its handlers are cancelled and their claims released in the background.
//! Not here: polling (`deliveries`), what may start and what to report (`roster`).

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use felix_wire::client::group::claims::{ClaimAction, ClaimOutcome};
use tokio::runtime::Handle;
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use super::job::Detail;
use super::report::{Report, Response, Update};
use super::roster::{Ended, Key, Roster, Start};
use super::{Settle, WorkerBuilder, WorkerEvent, WorkerReport};
use crate::group::deliveries::{Deliveries, PollError};
use crate::group::{Claim, Group, millis};
use crate::limits::WORKER_GIVE_BACK;
use crate::request::RequestError;
use crate::spans::Spans;

/// A handler's decision, or why it made none.
pub(crate) type Handled = Result<Decision, WorkerEvent>;

pub(crate) struct Decision {
    pub settle: Settle,
    pub detail: Option<Detail>,
}

/// The handlers and their claims.
struct Work {
    group: Group,
    roster: Roster,
    handlers: JoinSet<Handled>,
    jobs: HashMap<Id, (Key, Claim)>,
    requests: JoinSet<(Report, Response)>,
    report: WorkerReport,
    lacks_keys: bool,
}

/// Cleans up after a loop that is dropped.
struct Guard(Work, Handle);

/// Runs until `stop` completes or polling ends, and adds to `report`.
pub(super) async fn run<H, F>(
    options: &WorkerBuilder,
    mut deliveries: Deliveries,
    handler: &Arc<H>,
    mut stop: impl Future<Output = ()> + Unpin,
    report: &mut WorkerReport,
) -> Result<(), RequestError>
where
    H: Fn(Start) -> F + Send + Sync + 'static,
    F: Future<Output = Handled> + Send + 'static,
{
    let mut guard = Guard(Work::new(options.group.clone(), *report), Handle::current());
    let (work, group) = (&mut guard.0, &options.group);
    let spans = Spans::of_handlers(group.place.shared(), group.place.name(), &group.name);
    let (mut failed, mut polling, mut forced) = (None, true, false);
    // Set when stopping begins. No handler starts after that.
    let mut deadline: Option<Instant> = None;
    while polling || !work.is_done() {
        if !polling {
            // Only now: a poll in flight could claim the released records again.
            work.roster.close(deadline.is_some());
        }
        while deadline.is_none()
            && work.handlers.len() < options.concurrency
            && let Some(start) = work.roster.start()
        {
            let (handler, limit) = (handler.clone(), options.handler_timeout);
            let (key, claim) = (start.key, start.polled.delivery.claim);
            let span = spans.process(&start.polled);
            let task =
                work.handlers.spawn(span.run(async move { within(limit, claim, handler(start)).await }));
            work.jobs.insert(task.id(), (key, claim));
        }
        tokio::select! {
            biased;
            () = &mut stop, if deadline.is_none() => {
                deadline = Some(Instant::now() + options.stop_patience);
                group.worker.iter().for_each(|worker| worker.stop());
                deliveries.request_stop();
            }
            item = deliveries.next_held(), if polling => match item {
                Some(Ok(held)) => work.roster.claimed(held, group.claim_time(), Instant::now()),
                Some(Err(PollError { error, .. })) => failed = deadline.is_none().then_some(*error),
                None => polling = false,
            },
            () = wait_until(deadline) => {
                if std::mem::replace(&mut forced, true) {
                    // The broker is not responding. Unsettled records are redelivered when their claims expire.
                    break;
                }
                work.handlers.abort_all();
                deadline = Some(Instant::now() + WORKER_GIVE_BACK);
            }
            () = work.step() => {}
        }
    }
    work.report.unsettled += std::mem::take(&mut work.roster).claims() as u64;
    *report = work.report;
    deliveries.leave().await;
    // A worker that is stopping does not continue with a recreated stream.
    failed.filter(|error| deadline.is_none() || !error.is_stream_recreated()).map_or(Ok(()), Err)
}

impl Work {
    fn new(group: Group, report: WorkerReport) -> Self {
        let (roster, handlers, jobs, requests) = Default::default();
        Self { group, roster, handlers, jobs, requests, report, lacks_keys: false }
    }

    fn is_done(&self) -> bool {
        self.handlers.is_empty() && self.roster.is_empty()
    }

    /// Sends the reports that are due, then waits for a handler, a response or a heartbeat. Cancel-safe.
    async fn step(&mut self) {
        self.count_ended();
        for report in self.roster.due(Instant::now()) {
            let group = self.group.clone();
            self.requests.spawn(async move {
                let response = group.report(&report).await;
                (report, response)
            });
        }
        tokio::select! {
            Some(ended) = self.handlers.join_next_with_id() => self.handled(ended),
            Some(Ok((report, response))) = self.requests.join_next() => self.handle_response(&report, response),
            () = wait_until(self.roster.next_timeout()) => {}
        }
        while let Some(ended) = self.handlers.try_join_next_with_id() {
            self.handled(ended);
        }
        self.count_ended();
    }

    fn handled(&mut self, ended: Result<(Id, Handled), JoinError>) {
        let Some((key, claim)) = self.jobs.remove(&ended.as_ref().map_or_else(JoinError::id, |(id, _)| *id))
        else {
            return;
        };
        let handled = match ended {
            Ok((_, handled)) => handled,
            Err(error) if error.is_panic() => {
                self.roster.set_reason(key, &panic_reason(&*error.into_panic()));
                Err(WorkerEvent::HandlerPanicked(claim))
            }
            // The worker is stopping, which is not the record's fault.
            Err(_) => return self.roster.finished(key, claim, ClaimAction::Release),
        };
        match &handled {
            Err(WorkerEvent::HandlerFailed { error, .. }) => self.roster.set_reason(key, error),
            Err(WorkerEvent::HandlerTimedOut(_)) => self.roster.set_reason(key, "the handler timed out"),
            Ok(Decision { settle: Settle::DeadLetter, detail: Some(Detail::Rejected(reason)) }) => {
                self.roster.set_reason(key, reason);
            }
            Ok(Decision { settle: Settle::DeadLetter, .. }) => {
                self.roster.set_reason(key, "the handler rejected the record");
            }
            Ok(Decision { settle: Settle::Nack { .. }, detail: Some(Detail::Released) }) => {
                return self.roster.finished(key, claim, ClaimAction::Release);
            }
            _ => {}
        }
        let settle = handled.map(|decision| decision.settle).unwrap_or_else(|event| {
            self.report.panicked += u64::from(matches!(event, WorkerEvent::HandlerPanicked(_)));
            self.report.timed_out += u64::from(matches!(event, WorkerEvent::HandlerTimedOut(_)));
            self.group.emit(|| event);
            Settle::Nack { delay: None }
        });
        let action = match settle {
            Settle::Ack => ClaimAction::Ack,
            Settle::Nack { delay } => ClaimAction::Nack(self.group.nack_delay(claim, delay).map(millis)),
            Settle::DeadLetter => ClaimAction::DeadLetter,
        };
        self.roster.finished(key, claim, action);
    }

    fn handle_response(&mut self, report: &Report, response: Response) {
        self.roster.handle_response(report, &response, Instant::now());
        if response.lacks_keys && !std::mem::replace(&mut self.lacks_keys, true) {
            self.group.emit(|| WorkerEvent::MissingKeys);
        }
        if let Some(error) = response.error {
            self.group.emit(|| WorkerEvent::RequestFailed { shard: report.shard, error });
        }
    }

    fn count_ended(&mut self) {
        for Ended { update: Update { claim, action }, outcome } in self.roster.take_ended() {
            self.group.unsettled.settled(claim);
            match outcome {
                Some(ClaimOutcome::Settled) if action == ClaimAction::Ack => self.report.acked += 1,
                Some(ClaimOutcome::Settled) => self.report.nacked += 1,
                Some(ClaimOutcome::DeadLettered) => {
                    self.report.nacked += u64::from(action != ClaimAction::DeadLetter);
                    self.report.dead_lettered += 1;
                    self.group.emit(|| WorkerEvent::DeadLettered(claim));
                }
                Some(ClaimOutcome::Lost) => {
                    self.report.lost += 1;
                    self.group.emit(|| WorkerEvent::ClaimLost(claim));
                }
                Some(ClaimOutcome::DelayTooLong(age_ms)) => {
                    self.report.unsettled += 1;
                    let why =
                        format!("a nack's delay exceeds the stream's retention age of {} s", age_ms / 1_000);
                    self.group.emit(|| WorkerEvent::RequestFailed {
                        shard: claim.shard,
                        error: RequestError::invalid(why),
                    });
                }
                Some(ClaimOutcome::Held | ClaimOutcome::Suspect) | None => self.report.unsettled += 1,
            }
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let Guard(work, runtime) = self;
        if work.roster.is_empty() {
            return;
        }
        let mut work = std::mem::replace(work, Work::new(work.group.clone(), work.report));
        work.handlers.abort_all();
        work.roster.close(true);
        runtime.spawn(async move {
            let release = async {
                while !work.is_done() {
                    work.step().await;
                }
            };
            timeout(WORKER_GIVE_BACK, release).await
        });
    }
}

fn panic_reason(panic: &(dyn Any + Send)) -> String {
    match panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied()) {
        Some(message) => format!("the handler panicked: {message}"),
        None => "the handler panicked".to_owned(),
    }
}

async fn within(limit: Option<Duration>, claim: Claim, handler: impl Future<Output = Handled>) -> Handled {
    match limit {
        Some(limit) => timeout(limit, handler).await.unwrap_or(Err(WorkerEvent::HandlerTimedOut(claim))),
        None => handler.await,
    }
}

pub(crate) async fn wait_until(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => std::future::pending().await,
    }
}
