//! Runs a handler for every record of a group. Scope: per worker.
//! Owns: the worker's options, and what its pollers share.
//! Not here: polling (`deliveries`), the event loop (`run`).

pub(crate) mod job;
mod report;
mod roster;
pub(crate) mod run;

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use felix_wire::client::group::claims::CLAIMS_MAX;
use felix_wire::id::HolderId;

use self::job::{Job, WorkerEvent};
use self::roster::Start;
pub(super) use self::run::wait_until;
use self::run::{Decision, Handled};
use crate::backoff::jitter_seed;
use crate::debug::debug_fields;
use crate::group::kept::KeptSettings;
use crate::group::{Delivery, Group};
use crate::limits::{GROUP_POLL_WAIT, WORKER_CONCURRENCY, WORKER_STOP_PATIENCE};
use crate::record::Record;
use crate::request::RequestError;

type Callback = Arc<dyn Fn(&WorkerEvent) + Send + Sync>;

/// A handler's decision about a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settle {
    /// Acknowledge the record.
    Ack,
    /// Redeliver the record.
    Nack {
        /// The delay before redelivery. `None` uses [`Group::nack_backoff`], or else the group's own backoff, or else one
        /// second that doubles up to five minutes.
        delay: Option<Duration>,
    },
    /// Move the record to the dead-letter list. To store a reason, return [`Job::reject`] instead.
    DeadLetter,
}

impl From<()> for Settle {
    fn from((): ()) -> Self {
        Self::Ack
    }
}

/// Totals for one run of a worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerReport {
    /// Records that were acknowledged.
    pub acked: u64,
    /// Records that were nacked, including after a handler panic or a stop.
    pub nacked: u64,
    /// Records that became dead letters, on request or at the nack of their last attempt.
    pub dead_lettered: u64,
    /// Records whose claim was lost before their handler finished. They are redelivered.
    pub lost: u64,
    /// Records that could not be settled. They may be redelivered.
    pub unsettled: u64,
    /// Handlers that panicked.
    pub panicked: u64,
    /// Handlers that were cancelled at their timeout.
    pub timed_out: u64,
}

/// Options for a worker.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # use std::time::Duration;
/// # async fn example(group: felix_sdk::Group) -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::Job;
///
/// async fn send_email(job: Job) -> Result<(), std::io::Error> {
///     println!("{:?}", job.record.value);
///     Ok(())
/// }
/// let worker = group.worker().concurrency(8).handler_timeout(Duration::from_secs(60));
/// worker.on_event(|event| eprintln!("{event:?}")).run_jobs(send_email, std::future::pending()).await?;
/// # Ok(()) }
/// ```
#[must_use = "a builder does nothing until `run`"]
pub struct WorkerBuilder {
    group: Group,
    concurrency: usize,
    wait: Duration,
    stop_patience: Duration,
    shards: Option<Vec<u32>>,
    leased: Option<bool>,
    term: Option<Duration>,
    handler_timeout: Option<Duration>,
    on_event: Option<Callback>,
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
            leased: None,
            term: None,
            handler_timeout: None,
            on_event: None,
        }
    }

    /// Sets the number of concurrent handlers: at least 1, 16 by default. The worker claims as many records, from
    /// whichever shards have some. Handlers finish in any order, unless the group is
    /// [ordered](crate::GroupSettings::ordered). With 1, shards that were added
    /// [wait for older records](crate::DeliveriesBuilder::keep_order).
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
    /// [`DeliveriesBuilder::leased`](crate::DeliveriesBuilder::leased). A worker whose shards are empty then stays idle.
    ///
    /// Leases are off unless [`WorkerBuilder::term`] is set. [`WorkerBuilder::run`] and `run_records` also use them in an
    /// unordered group if the worker has a member name or a concurrency of 1.
    pub fn leased(mut self, leased: bool) -> Self {
        self.leased = Some(leased);
        self
    }

    /// Sets how long this worker keeps its shards without a heartbeat; see
    /// [`DeliveriesBuilder::term`](crate::DeliveriesBuilder::term).
    pub fn term(mut self, term: Duration) -> Self {
        self.term = Some(term);
        self
    }

    /// Cancels a handler that runs for longer, and nacks its record. By default there is no limit. A handler can be cancelled
    /// only at an `.await`.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.handler_timeout = Some(timeout);
        self
    }

    /// Calls `callback` when a handler or a request fails, a claim is lost or a record is dead-lettered. It must not block.
    pub fn on_event(mut self, callback: impl Fn(&WorkerEvent) + Send + Sync + 'static) -> Self {
        self.on_event = Some(Arc::new(callback));
        self
    }

    /// Polls only these shards, without leases.
    pub fn shards(mut self, shards: Vec<u32>) -> Self {
        self.shards = Some(shards);
        self
    }

    /// Runs `handler` for each record until `stop` completes or any shard fails permanently, then releases prefetched
    /// records and waits for running handlers. If the stream is recreated, the worker gives the new group the old one's
    /// settings and continues.
    ///
    /// Claims last while their handlers run, even across a change of leader. A record that may have crashed a worker runs
    /// alone on its last attempt. Dropping the future cancels the handlers and releases their records in the background.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(group: felix_sdk::Group) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::{Delivery, Settle};
    ///
    /// async fn handle(delivery: Delivery) -> Settle {
    ///     if delivery.payload.is_empty() { Settle::DeadLetter } else { Settle::Ack }
    /// }
    /// let report = group.worker().run(handle, tokio::time::sleep(Duration::from_secs(60))).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the stream is unknown or unreachable at the start, or with the error of the first shard to fail, as
    /// after 30 s without a valid token. Also fails if it cannot restore the settings, which needs permission to manage
    /// the group.
    pub async fn run<H, F>(
        self,
        handler: H,
        stop: impl Future<Output = ()>,
    ) -> Result<WorkerReport, RequestError>
    where
        H: Fn(Delivery) -> F + Send + Sync + 'static,
        F: Future<Output = Settle> + Send + 'static,
    {
        self.run_handler(move |start| infallible(handler(start.polled.delivery)), stop).await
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
        let handler = move |start: Start| {
            let (delivery, record) = start.polled.decode();
            infallible(handler(delivery, record))
        };
        self.run_handler(handler, stop).await
    }

    /// Like [`WorkerBuilder::run`], for a handler that returns a `Result`. `Ok(())` acknowledges the record, and
    /// `Ok(settle)` settles it as given. An error nacks it with the backoff, and goes to [`WorkerBuilder::on_event`].
    /// The error of the last attempt becomes the dead letter's [reason](crate::DeadLetter::reason). It is formatted with
    /// `{:#}`, which includes the causes of an `anyhow` error.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(group: felix_sdk::Group) -> Result<(), felix_sdk::RequestError> {
    /// async fn handle(job: felix_sdk::Job) -> Result<(), std::str::Utf8Error> {
    ///     println!("{}", str::from_utf8(&job.delivery.payload)?);
    ///     Ok(())
    /// }
    /// group.worker().run_jobs(handle, std::future::pending()).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`WorkerBuilder::run`].
    pub async fn run_jobs<H, F, T, E>(
        mut self,
        handler: H,
        stop: impl Future<Output = ()>,
    ) -> Result<WorkerReport, RequestError>
    where
        H: Fn(Job) -> F + Send + Sync + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Into<Settle>,
        E: Display,
    {
        self.leased.get_or_insert(self.term.is_some());
        let handler = move |Start { polled, lost, .. }| {
            let id = polled.source.job(polled.delivery.claim);
            let (delivery, record) = polled.decode();
            let claim = delivery.claim;
            let detail = Arc::new(OnceLock::new());
            let handled = handler(Job { delivery, record, id, lost, detail: detail.clone() });
            async move {
                match handled.await {
                    Ok(settle) => Ok(Decision { settle: settle.into(), detail: detail.get().cloned() }),
                    Err(error) => Err(WorkerEvent::HandlerFailed { claim, error: format!("{error:#}") }),
                }
            }
        };
        self.run_handler(handler, stop).await
    }

    async fn run_handler<H, F>(
        mut self,
        handler: H,
        stop: impl Future<Output = ()>,
    ) -> Result<WorkerReport, RequestError>
    where
        H: Fn(Start) -> F + Send + Sync + 'static,
        F: Future<Output = Handled> + Send + 'static,
    {
        let leased = match self.leased {
            Some(leased) => leased,
            None if self.term.is_some() => true,
            None if self.concurrency > 1 && self.group.member.is_none() || self.shards.is_some() => false,
            None => !self.group.settings().await.is_ok_and(|settings| settings.ordered),
        };
        self.group.worker = Some(Arc::new(Worker {
            holder: HolderId(jitter_seed()),
            on_event: self.on_event.take(),
            stopping: AtomicBool::new(false),
        }));
        let (handler, mut stop) = (Arc::new(handler), std::pin::pin!(stop));
        let (mut report, settings) = (WorkerReport::default(), KeptSettings::new(self.group.clone()));
        // An unknown stream fails here, instead of after the wait for its settings.
        self.group.shard_count().await?;
        loop {
            settings.read().await;
            let mut builder =
                self.group.deliveries().managed().prefetch(self.concurrency.min(CLAIMS_MAX)).wait(self.wait);
            builder = builder.leased(leased).keep_order(self.concurrency == 1);
            if let Some(term) = self.term {
                builder = builder.term(term);
            }
            if let Some(shards) = &self.shards {
                builder = builder.shards(shards.clone());
            }
            let deliveries = builder.open().await?;
            let outcome = tokio::select! {
                outcome = run::run(&self, deliveries, &handler, &mut stop, &mut report) => outcome,
                never = settings.follow() => match never {},
            };
            match outcome {
                Err(error) if error.is_stream_recreated() => settings.restore().await?,
                outcome => return outcome.map(|()| report),
            }
        }
    }
}

async fn infallible(handler: impl Future<Output = Settle>) -> Handled {
    Ok(Decision { settle: handler.await, detail: None })
}

/// What the tasks of a running worker share, through their group handle.
pub(super) struct Worker {
    pub holder: HolderId,
    on_event: Option<Callback>,
    stopping: AtomicBool,
}

impl Worker {
    fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}

impl Group {
    /// Reports an event, if this handle belongs to a worker.
    pub(super) fn emit(&self, event: impl FnOnce() -> WorkerEvent) {
        let Some(worker) = &self.worker else { return };
        let event = event();
        crate::trace::event!(WARN, group = &*self.name, ?event, "worker event");
        worker.on_event.iter().for_each(|callback| callback(&event));
    }
}
