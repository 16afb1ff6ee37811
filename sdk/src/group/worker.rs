//! Runs a handler for every record of a group. Scope: per worker.
//! Owns: the running handlers, the records waiting for a handler, and the requests that extend and settle claims.
//! Invariants: running handlers never exceed the configured concurrency; a claim is extended while its record waits or
//! its handler runs; every handler's result is settled, unless the claim was lost; a handler panic nacks the record.
//! Not here: polling (`deliveries`), when to extend (`roster`).

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use felix_wire::error_code::ErrorCode;
use felix_wire::features::Features;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::Instant;

use crate::debug::debug_fields;
use crate::group::deliveries::{Deliveries, PollError};
use crate::group::prefetch::Held;
use crate::group::roster::Roster;
use crate::group::{Claim, Delivery, Group, Polled};
use crate::limits::{
    GROUP_POLL_WAIT, WORKER_CONCURRENCY, WORKER_GIVE_BACK, WORKER_STOP_PATIENCE, WORKER_VISIBILITY,
};
use crate::record::Record;
use crate::request::RequestError;

/// Maximum ack batches in flight. Records that finish meanwhile join the next batch.
const ACKS_AT_ONCE: usize = 4;

/// A handler's decision about a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settle {
    /// Acknowledge the record.
    Ack,
    /// Redeliver the record.
    Nack {
        /// The delay before redelivery. `None` uses [`Group::nack_backoff`].
        delay: Option<Duration>,
    },
    /// Move the record to the dead-letter list.
    DeadLetter,
}

/// Totals for one run of a worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerReport {
    /// Records that were acknowledged.
    pub acked: u64,
    /// Records that were nacked, including after a handler panic or a stop.
    pub nacked: u64,
    /// Records that became dead letters.
    pub dead_lettered: u64,
    /// Records whose claim was lost before their handler finished. They are redelivered.
    pub lost: u64,
    /// Records that could not be settled. They may be redelivered.
    pub unsettled: u64,
    /// Handlers that panicked.
    pub panicked: u64,
}

/// Options for a worker.
#[must_use = "a builder does nothing until `run`"]
pub struct WorkerBuilder {
    group: Group,
    concurrency: usize,
    wait: Duration,
    stop_patience: Duration,
    shards: Option<Vec<u32>>,
    leased: bool,
    term: Option<Duration>,
}

debug_fields!(WorkerBuilder { group, concurrency });

impl WorkerBuilder {
    pub(crate) fn new(group: Group) -> Self {
        Self {
            group,
            concurrency: WORKER_CONCURRENCY,
            wait: GROUP_POLL_WAIT,
            stop_patience: WORKER_STOP_PATIENCE,
            shards: None,
            leased: true,
            term: None,
        }
    }

    /// Sets the number of concurrent handlers: at least 1, 16 by default. The worker claims about as many records,
    /// and at least one per shard. With 1, it [keeps each key's order](crate::DeliveriesBuilder::keep_order) when the
    /// stream gains shards.
    pub fn concurrency(mut self, handlers: usize) -> Self {
        self.concurrency = handlers.max(1);
        self
    }

    /// Sets how long each poll waits at the broker, 2 s by default. Stopping waits for polls in flight.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Sets how long stopping waits for handlers, 30 s by default. The worker then cancels them and spends up to 10 s
    /// returning their records.
    pub fn stop_patience(mut self, patience: Duration) -> Self {
        self.stop_patience = patience;
        self
    }

    /// Sets whether the broker assigns each shard to one worker; see
    /// [`DeliveriesBuilder::leased`](crate::DeliveriesBuilder::leased).
    pub fn leased(mut self, leased: bool) -> Self {
        self.leased = leased;
        self
    }

    /// Sets how long this worker keeps its shards without a heartbeat; see
    /// [`DeliveriesBuilder::term`](crate::DeliveriesBuilder::term).
    pub fn term(mut self, term: Duration) -> Self {
        self.term = Some(term);
        self
    }

    /// Polls only these shards, without leases.
    pub fn shards(mut self, shards: Vec<u32>) -> Self {
        self.shards = Some(shards);
        self
    }

    /// Runs `handler` for each record until `stop` completes or every shard has failed, then releases prefetched
    /// records and waits for running handlers. If the stream is recreated, the worker continues with the new one.
    ///
    /// # Errors
    /// Fails if the stream is unknown or unreachable at the start, or with the error of the last shard to fail.
    pub async fn run<H, F>(
        self,
        handler: H,
        stop: impl Future<Output = ()>,
    ) -> Result<WorkerReport, RequestError>
    where
        H: Fn(Delivery) -> F + Send + Sync + 'static,
        F: Future<Output = Settle> + Send + 'static,
    {
        self.run_polled(move |polled| handler(polled.delivery), stop).await
    }

    /// Like [`WorkerBuilder::run`], but the handler also gets each record's key, headers and other metadata.
    ///
    /// # Errors
    /// As [`WorkerBuilder::run`].
    pub async fn run_records<H, F>(
        self,
        handler: H,
        stop: impl Future<Output = ()>,
    ) -> Result<WorkerReport, RequestError>
    where
        H: Fn(Delivery, Record) -> F + Send + Sync + 'static,
        F: Future<Output = Settle> + Send + 'static,
    {
        let handler = move |polled: Polled| {
            let (delivery, record) = polled.decode();
            handler(delivery, record)
        };
        self.run_polled(handler, stop).await
    }

    async fn run_polled<H, F>(
        self,
        handler: H,
        stop: impl Future<Output = ()>,
    ) -> Result<WorkerReport, RequestError>
    where
        H: Fn(Polled) -> F + Send + Sync + 'static,
        F: Future<Output = Settle> + Send + 'static,
    {
        let controlled = self.group.place.features().await?.contains(Features::GROUP_CLAIM_CONTROL);
        let visibility = self.group.visibility.unwrap_or(WORKER_VISIBILITY);
        let group = match controlled {
            true => self.group.visibility(visibility),
            false => self.group,
        };
        let (handler, mut stop) = (Arc::new(handler), std::pin::pin!(stop));
        let mut report = WorkerReport::default();
        loop {
            let mut builder =
                group.deliveries().managed().prefetch(self.concurrency).wait(self.wait).leased(self.leased);
            builder = builder.keep_order(self.concurrency == 1);
            if let Some(term) = self.term {
                builder = builder.term(term);
            }
            if let Some(shards) = &self.shards {
                builder = builder.shards(shards.clone());
            }
            let mut running = Running {
                deliveries: builder.open().await?,
                roster: Roster::new(visibility, !controlled),
                visibility,
                group: group.clone(),
                handler: Arc::clone(&handler),
                concurrency: self.concurrency,
                waiting: VecDeque::new(),
                stopping: false,
                handlers: JoinSet::new(),
                claims: HashMap::new(),
                requests: JoinSet::new(),
                finished: Vec::new(),
                acking: 0,
                report,
            };
            match running.run(&mut stop, self.stop_patience).await {
                Err(error) if error.is_stream_recreated() => report = running.report,
                outcome => return outcome,
            }
        }
    }
}

/// The result of a request about claims.
enum Done {
    Extended { claim: Claim, sent_at: Instant, outcome: Result<Duration, RequestError> },
    Acked { outcomes: Vec<Result<(), RequestError>> },
    Settled { settle: Settle, outcome: Result<(), RequestError> },
}

struct Running<H> {
    group: Group,
    handler: Arc<H>,
    concurrency: usize,
    visibility: Duration,
    deliveries: Deliveries,
    roster: Roster,
    waiting: VecDeque<Held>,
    /// No more handlers start.
    stopping: bool,
    handlers: JoinSet<Settle>,
    /// Each handler's claim and prefetch permit.
    claims: HashMap<Id, (Claim, OwnedSemaphorePermit)>,
    requests: JoinSet<Done>,
    /// Claims waiting to be acked, with their permits, and the number of ack batches in flight.
    finished: Vec<(Claim, OwnedSemaphorePermit)>,
    acking: usize,
    report: WorkerReport,
}

impl<H, F> Running<H>
where
    H: Fn(Polled) -> F + Send + Sync + 'static,
    F: Future<Output = Settle> + Send + 'static,
{
    async fn run(
        &mut self,
        stop: impl Future<Output = ()>,
        patience: Duration,
    ) -> Result<WorkerReport, RequestError> {
        let mut stop = std::pin::pin!(stop);
        let mut failed = None;
        let mut polling = true;
        // Set when stopping begins; no new work starts after that.
        let mut deadline: Option<Instant> = None;
        let mut forced = false;
        while polling
            || !self.waiting.is_empty()
            || !self.handlers.is_empty()
            || !self.requests.is_empty()
            || !self.finished.is_empty()
        {
            let now = Instant::now();
            if self.stopping && !polling {
                // Only now: a poll in flight could claim them again, which would cost an attempt.
                self.give_back_waiting();
            }
            self.extend(now);
            self.ack_finished();
            let due = self.roster.next_timeout();
            let wake = due.into_iter().chain(deadline).min();
            // Records stay in the buffer until a handler is free, so that a rebalance can release them.
            let takes = polling && (self.stopping || self.handlers.len() < self.concurrency);
            tokio::select! {
                item = self.deliveries.next_held(), if takes => match item {
                    Some(Ok(held)) => self.claimed(held),
                    Some(Err(PollError { error, .. })) => failed = Some(*error),
                    None => polling = false,
                },
                Some(ended) = self.handlers.join_next_with_id() => self.ended(ended),
                Some(done) = self.requests.join_next() => self.done(done),
                () = &mut stop, if deadline.is_none() => {
                    deadline = Some(Instant::now() + patience);
                    self.stopping = true;
                    self.deliveries.request_stop();
                }
                () = sleep_until(wake), if wake.is_some() => {
                    if deadline.is_none_or(|deadline| deadline > Instant::now()) {
                        continue;
                    }
                    if std::mem::replace(&mut forced, true) {
                        // The broker is not responding. Unsettled records are redelivered when their claims expire.
                        break;
                    }
                    // The aborted handlers are joined as usual, which returns their records.
                    self.handlers.abort_all();
                    deadline = Some(Instant::now() + WORKER_GIVE_BACK);
                }
            }
        }
        self.deliveries.leave().await;
        let unanswered = self.requests.len() + self.claims.len() + self.finished.len();
        self.report.unsettled += unanswered as u64;
        match failed {
            Some(error) if deadline.is_none() => Err(error),
            _ => Ok(self.report),
        }
    }

    fn claimed(&mut self, held: Held) {
        self.roster.claimed(held.delivery.claim, Instant::now());
        self.waiting.push_back(held);
        self.start();
    }

    fn start(&mut self) {
        while !self.stopping
            && self.handlers.len() < self.concurrency
            && let Some(Held { delivery, entry, place }) = self.waiting.pop_front()
        {
            let (handler, claim) = (self.handler.clone(), delivery.claim);
            let task = self.handlers.spawn(async move { handler(Polled { delivery, entry }).await });
            self.claims.insert(task.id(), (claim, place));
        }
    }

    fn ended(&mut self, ended: Result<(Id, Settle), JoinError>) {
        let (id, settle) = match ended {
            Ok(ended) => ended,
            Err(error) => {
                self.report.panicked += u64::from(error.is_panic());
                (error.id(), Settle::Nack { delay: None })
            }
        };
        if let Some((claim, place)) = self.claims.remove(&id) {
            self.settle(claim, settle, place);
        }
        self.start();
    }

    /// Releases the records that no handler will get.
    fn give_back_waiting(&mut self) {
        for Held { delivery, place, .. } in std::mem::take(&mut self.waiting) {
            let (claim, group) = (delivery.claim, self.group.clone());
            if self.is_ours(claim) {
                self.spawn_settlement(Settle::Nack { delay: None }, place, async move {
                    group.release(claim).await
                });
            }
        }
    }

    /// Stops tracking a claim that is about to be settled, and returns whether it is still held.
    fn is_ours(&mut self, claim: Claim) -> bool {
        let ours = self.roster.take(claim);
        self.report.lost += u64::from(!ours);
        ours
    }

    fn settle(&mut self, claim: Claim, settle: Settle, place: OwnedSemaphorePermit) {
        if !self.is_ours(claim) {
            return;
        }
        let group = self.group.clone();
        match settle {
            Settle::Ack => self.finished.push((claim, place)),
            Settle::Nack { delay } => {
                self.spawn_settlement(settle, place, async move { group.nack(claim, delay).await });
            }
            Settle::DeadLetter => {
                self.spawn_settlement(settle, place, async move { group.bury(claim).await })
            }
        }
    }

    fn spawn_settlement(
        &mut self,
        settle: Settle,
        place: OwnedSemaphorePermit,
        request: impl Future<Output = Result<(), RequestError>> + Send + 'static,
    ) {
        self.requests.spawn(async move {
            // Held until the broker responds, so that claims never exceed the limit.
            let _place = place;
            Done::Settled { settle, outcome: request.await }
        });
    }

    /// Acks finished records, batching those that accumulated while earlier acks were in flight.
    fn ack_finished(&mut self) {
        if self.finished.is_empty() || self.acking >= ACKS_AT_ONCE {
            return;
        }
        self.acking += 1;
        let (group, finished) = (self.group.clone(), std::mem::take(&mut self.finished));
        self.requests.spawn(async move {
            // Permits are held until the broker responds, as for other settlements.
            let (claims, _places): (Vec<Claim>, Vec<OwnedSemaphorePermit>) = finished.into_iter().unzip();
            Done::Acked { outcomes: group.ack_all(&claims).await }
        });
    }

    fn extend(&mut self, now: Instant) {
        for claim in self.roster.due(now) {
            let (group, by) = (self.group.clone(), self.visibility);
            self.requests.spawn(async move {
                let sent_at = Instant::now();
                Done::Extended { claim, sent_at, outcome: group.extend(claim, by).await }
            });
        }
    }

    fn done(&mut self, done: Result<Done, JoinError>) {
        // Requests do not panic, and a cancelled request has settled nothing.
        let Ok(done) = done else { return };
        match done {
            Done::Extended { claim, sent_at, outcome: Ok(visible) } => {
                self.roster.extended(claim, visible, sent_at);
            }
            Done::Extended { claim, outcome: Err(error), .. } => match error.code() {
                Some(ErrorCode::StaleClaim) => self.roster.lost(claim),
                _ => self.roster.not_extended(claim, Instant::now()),
            },
            Done::Acked { outcomes } => {
                self.acking -= 1;
                outcomes.into_iter().for_each(|outcome| self.settled(Settle::Ack, outcome));
            }
            Done::Settled { settle, outcome } => self.settled(settle, outcome),
        }
    }

    fn settled(&mut self, settle: Settle, outcome: Result<(), RequestError>) {
        match (outcome, settle) {
            (Ok(()), Settle::Ack) => self.report.acked += 1,
            (Ok(()), Settle::Nack { .. }) => self.report.nacked += 1,
            (Ok(()), Settle::DeadLetter) => self.report.dead_lettered += 1,
            (Err(error), _) => match error.code() {
                Some(ErrorCode::StaleClaim) => self.report.lost += 1,
                _ => self.report.unsettled += 1,
            },
        }
    }
}

async fn sleep_until(wake: Option<Instant>) {
    match wake {
        Some(wake) => tokio::time::sleep_until(wake).await,
        None => std::future::pending().await,
    }
}
