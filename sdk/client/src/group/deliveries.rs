//! A continuous stream of a group's records, from all shards or from those leased to this consumer. Scope: per
//! consumer.
//! Owns: one poller per shard, and the prefetch limit.
//! Invariants: stopping releases undelivered records; a record whose lease has ended is not delivered; when one shard fails,
//! all of them stop.
//! Not here: polling one shard (`poller`), group membership (`keeper`), settling (the application, or `worker`).

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll as Polled, ready};
use std::time::Duration;

use felix_wire::limits::{GROUP_TERM_MS_MAX, GROUP_TERM_MS_MIN};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::debug::debug_fields;
use crate::group::buffer::Buffer;
use crate::group::keeper::Keeper;
use crate::group::limit::Limit;
use crate::group::order::Order;
use crate::group::poller::Poller;
use crate::group::prefetch::{Held, Prefetch, Taker};
use crate::group::{Delivery, Group};
use crate::limits::{GROUP_LEAVE_PATIENCE, GROUP_POLL_WAIT, GROUP_PREFETCH, GROUP_PREFETCH_MAX};
use crate::record::Record;
use crate::request::RequestError;

/// Polling a shard failed permanently, which ends delivery from every shard. If a leased consumer loses its membership,
/// the error names shard 0.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("shard {shard}: {error}")]
pub struct PollError {
    /// The shard.
    pub shard: u32,
    /// The underlying error.
    #[source]
    pub error: Box<RequestError>,
}

impl PollError {
    /// Whether the stream does not exist.
    pub fn is_not_found(&self) -> bool {
        self.error.is_not_found()
    }
}

/// Options for a consumer.
#[must_use = "a builder does nothing until `open`"]
pub struct DeliveriesBuilder {
    group: Group,
    prefetch: usize,
    /// What the prefetch limit may grow to.
    prefetch_max: usize,
    wait: Duration,
    reclaim: bool,
    shards: Option<Vec<u32>>,
    leased: bool,
    keep_order: bool,
    term: Option<Duration>,
    taker: Taker,
}

debug_fields!(DeliveriesBuilder { group, prefetch });

impl DeliveriesBuilder {
    pub(crate) fn new(group: Group) -> Self {
        let reclaim = group.member.is_some();
        let (prefetch, wait) = (GROUP_PREFETCH, GROUP_POLL_WAIT);
        Self {
            group,
            prefetch,
            prefetch_max: GROUP_PREFETCH_MAX,
            wait,
            reclaim,
            shards: None,
            leased: true,
            keep_order: false,
            term: None,
            taker: Taker::Application,
        }
    }

    /// For workers and the CLI; see [`Taker::Managed`].
    #[doc(hidden)]
    pub fn managed(mut self) -> Self {
        self.taker = Taker::Managed;
        self
    }

    /// How many records to claim ahead over all shards, at least one per shard. By default the limit starts at 32,
    /// and grows to 2,000 records or 4 MiB while the application takes that many within about 50 ms.
    ///
    /// Time in this buffer does not count as an attempt: the client extends the claims, and releases the records if the
    /// application takes none for a whole visibility timeout.
    pub fn prefetch(mut self, records: usize) -> Self {
        self.prefetch = records.clamp(1, Semaphore::MAX_PERMITS);
        self.prefetch_max = self.prefetch;
        self
    }

    /// Lowers the prefetch limit, and what it may grow to.
    #[doc(hidden)]
    pub fn prefetch_at_most(mut self, records: usize) -> Self {
        self.prefetch_max = self.prefetch_max.min(records.max(1));
        self.prefetch = self.prefetch.min(self.prefetch_max);
        self
    }

    /// Sets how long each poll waits at the broker: 2 s by default, and at most a quarter of the lease term. Stopping
    /// waits for polls in flight.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Sets whether the first poll of each shard takes over claims that a member with the same name holds on other
    /// connections. On by default for named members.
    pub fn reclaim(mut self, reclaim: bool) -> Self {
        self.reclaim = reclaim;
        self
    }

    /// Sets whether the broker assigns each shard to one consumer. On by default if the stream has several shards; an
    /// unnamed consumer gets a random name. When off, every consumer polls all shards.
    pub fn leased(mut self, leased: bool) -> Self {
        self.leased = leased;
        self
    }

    /// Sets whether a shard that was added to the stream waits for the older records that can be delivered now, or that this
    /// client or a member with a lease is handling. Delayed records, dead letters and other claims do not hold it back.
    ///
    /// Off by default. Turn it on if you handle each shard's records one at a time. An ordered group does not need it.
    pub fn keep_order(mut self, keep_order: bool) -> Self {
        self.keep_order = keep_order;
        self
    }

    /// Sets how long this consumer keeps its shards without a heartbeat: 1 s to 10 minutes, 10 s by default.
    pub fn term(mut self, term: Duration) -> Self {
        self.term = Some(term);
        self
    }

    /// Polls only these shards, without leases.
    pub fn shards(mut self, shards: Vec<u32>) -> Self {
        self.shards = Some(shards);
        self
    }

    /// Starts polling.
    ///
    /// # Errors
    /// Fails if the stream does not exist or is unreachable. Returns [`RequestError::Invalid`] for an empty shard
    /// list, an unknown shard or a term out of range.
    pub async fn open(self) -> Result<Deliveries, RequestError> {
        let terms = Duration::from_millis(GROUP_TERM_MS_MIN)..=Duration::from_millis(GROUP_TERM_MS_MAX);
        if self.term.is_some_and(|term| !terms.contains(&term)) {
            return Err(RequestError::invalid(format!(
                "a term must be {GROUP_TERM_MS_MIN} to {GROUP_TERM_MS_MAX} milliseconds"
            )));
        }
        self.group.follow_recreation().await;
        let route = self.group.place.leaders.route().await?;
        let count = route.shards.shards.max(1);
        let order = Order::new(route.growth.first().map_or(count, |growth| growth.from), self.keep_order);
        if self.leased && self.shards.is_none() && count > 1 {
            return Ok(self.open_leased(count, order));
        }
        let shards = self.shards.clone().unwrap_or_else(|| (0..count).collect());
        if shards.is_empty() || shards.iter().any(|shard| *shard >= count) {
            return Err(RequestError::invalid(format!("choose at least one shard from 0 to {}", count - 1)));
        }
        let (errors, failed) = mpsc::channel(shards.len());
        let buffer = self.buffer();
        let (stopping, stopped) = watch::channel(false);
        let polled = Arc::new(AtomicUsize::new(shards.len()));
        let follows = self.shards.is_none();
        let unleased = Unleased {
            options: self,
            buffer: Arc::clone(&buffer),
            stopped,
            order: order.clone(),
            polled: Arc::clone(&polled),
        };
        shards.into_iter().for_each(|shard| unleased.poll(shard, errors.clone()));
        if follows {
            tokio::spawn(unleased.poll_new_shards(count, errors.downgrade()));
        }
        let mut deliveries = Deliveries::new(buffer, failed, stopping);
        (deliveries.polled, deliveries.order) = (polled, follows.then_some(order));
        Ok(deliveries)
    }

    fn buffer(&self) -> Arc<Buffer> {
        Buffer::new(
            self.group.clone(),
            self.taker,
            Limit::new(self.prefetch, self.prefetch_max, Instant::now()),
        )
    }

    fn open_leased(self, shards: u32, order: Arc<Order>) -> Deliveries {
        let (errors, failed) = mpsc::channel(shards as usize);
        let buffer = self.buffer();
        let (stopping, stopped) = watch::channel(false);
        let (leaving, left) = watch::channel(false);
        let keeper = Keeper::new(
            self.group,
            (self.wait, self.term),
            Arc::clone(&buffer),
            errors,
            (stopped, left),
            order,
        );
        let mut deliveries = Deliveries::new(buffer, failed, stopping);
        deliveries.keeper.spawn(keeper.run());
        deliveries.leaving = Some(leaving);
        deliveries
    }
}

/// Starts the pollers of a consumer without leases. They outlive it, so that the records of their last polls are released.
struct Unleased {
    options: DeliveriesBuilder,
    buffer: Arc<Buffer>,
    stopped: watch::Receiver<bool>,
    order: Arc<Order>,
    polled: Arc<AtomicUsize>,
}

impl Unleased {
    fn poll(&self, shard: u32, errors: mpsc::Sender<PollError>) {
        let DeliveriesBuilder { group, wait, reclaim, .. } = &self.options;
        self.buffer.room.set_shards(self.polled.load(Ordering::Acquire));
        let poller = Poller {
            group: group.clone(),
            shard,
            lease: None,
            wait: *wait,
            reclaim: *reclaim && group.member.is_some(),
            buffer: Arc::clone(&self.buffer),
            errors,
            stopped: self.stopped.clone(),
            order: self.order.clone(),
        };
        tokio::spawn(poller.run());
    }

    /// `errors` is weak, so that the consumer ends with its last poller.
    async fn poll_new_shards(self, mut shards: u32, errors: mpsc::WeakSender<PollError>) {
        let mut stopped = self.stopped.clone();
        loop {
            let route = tokio::select! {
                route = self.options.group.place.leaders.grown_from(shards) => route,
                _ = stopped.wait_for(|stopped| *stopped) => return,
            };
            let Some(errors) = errors.upgrade() else { return };
            let added = std::mem::replace(&mut shards, route.shards.shards)..shards;
            self.polled.store(shards as usize, Ordering::Release);
            added.for_each(|shard| self.poll(shard, errors.clone()));
        }
    }
}

/// A stream of claimed records. It ends after one error, when any shard fails permanently or the stream was
/// [recreated](RequestError::is_stream_recreated).
///
/// [`Deliveries::stop`] releases the prefetched records. Dropping does so in the background, while the runtime lives.
///
/// ```no_run
/// # async fn example(group: felix_sdk_client::Group) -> Result<(), Box<dyn std::error::Error>> {
/// let mut deliveries = group.deliveries().prefetch(100).open().await?;
/// if let Some(next) = deliveries.next_record().await {
///     let (delivery, record) = next?;
///     println!("{:?} is {:?}", record.key, record.value);
///     delivery.ack(&group).await?;
/// }
/// // Returns the prefetched records to the group.
/// deliveries.stop().await;
/// # Ok(()) }
/// ```
pub struct Deliveries {
    buffer: Arc<Buffer>,
    /// Closes when the last poller has ended.
    failed: mpsc::Receiver<PollError>,
    /// The task that extends buffered claims.
    holder: AbortHandle,
    has_failed: bool,
    /// The first error, until the records before it have been taken.
    failure: Option<PollError>,
    /// The task of a leased consumer. It is aborted on drop.
    keeper: JoinSet<()>,
    /// The number of shards that a consumer without leases polls.
    polled: Arc<AtomicUsize>,
    order: Option<Arc<Order>>,
    stopping: watch::Sender<bool>,
    /// Signals a leased consumer to leave the group; `None` without leases.
    leaving: Option<watch::Sender<bool>>,
}

debug_fields!(Deliveries {});

impl Deliveries {
    fn new(buffer: Arc<Buffer>, failed: mpsc::Receiver<PollError>, stopping: watch::Sender<bool>) -> Self {
        let holder = tokio::spawn(Arc::clone(&buffer).hold_claims()).abort_handle();
        Self {
            buffer,
            failed,
            holder,
            has_failed: false,
            failure: None,
            keeper: JoinSet::new(),
            polled: Arc::default(),
            order: None,
            stopping,
            leaving: None,
        }
    }

    /// Returns the next record, or `None` after an error. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<Delivery, PollError>> {
        self.next_held().await.map(|item| item.map(|held| held.delivery))
    }

    /// Like [`Deliveries::next`], but also returns the record's key, headers and other metadata.
    pub async fn next_record(&mut self) -> Option<Result<(Delivery, Record), PollError>> {
        self.next_held().await.map(|item| item.map(Held::decode))
    }

    /// Turns the consumer into a `Stream` of the items of [`Deliveries::next_record`].
    pub fn records(self) -> DeliveryRecords {
        DeliveryRecords(self)
    }

    /// Like `next`, but the record counts against the prefetch limit until its `place` is dropped.
    pub(crate) async fn next_held(&mut self) -> Option<Result<Held, PollError>> {
        poll_fn(|cx| self.poll_held(false, cx)).await
    }

    /// Stops polling, waits for polls in flight and releases prefetched records. Any that cannot be released are
    /// redelivered after the visibility timeout. A leased consumer also gives up its shards, so settle your records
    /// first.
    pub async fn stop(mut self) {
        self.request_stop();
        while self.failed.recv().await.is_some() {}
        self.buffer.change(Prefetch::close);
        self.buffer.released().await;
        self.leave().await;
    }

    /// Gives up this consumer's leases. If the request does not reach the broker, they expire after the term.
    pub(crate) async fn leave(&mut self) {
        let Some(leaving) = &self.leaving else { return };
        leaving.send_replace(true);
        let gone = async { while self.keeper.join_next().await.is_some() {} };
        drop(tokio::time::timeout(GROUP_LEAVE_PATIENCE, gone).await);
    }

    /// Starts no more polls. Polls in flight still deliver their records.
    #[doc(hidden)]
    pub fn request_stop(&self) {
        self.stopping.send_replace(true);
    }

    fn poll_held(&mut self, keep: bool, cx: &mut Context<'_>) -> Polled<Option<Result<Held, PollError>>> {
        // Errors come first, because the other shards may never let the buffer run empty.
        let pollers_ended = loop {
            match self.failed.poll_recv(cx) {
                Polled::Ready(Some(failed)) if !std::mem::replace(&mut self.has_failed, true) => {
                    self.failure = Some(failed);
                    self.request_stop();
                }
                Polled::Ready(Some(_)) => {}
                polled => break polled.is_ready(),
            }
        };
        match ready!(self.buffer.pop(keep, cx)).map(Ok).or_else(|| self.failure.take().map(Err)) {
            None if !pollers_ended => Polled::Pending,
            item => Polled::Ready(item),
        }
    }
}

/// For `felix group poll`, whose thread blocks on standard output.
impl Deliveries {
    /// Like [`Self::next`], but the claim is extended until [`Self::forget_kept`], and released by [`Self::stop`].
    #[doc(hidden)]
    pub async fn next_kept(&mut self) -> Option<Result<(Delivery, Record), PollError>> {
        poll_fn(|cx| self.poll_held(true, cx)).await.map(|item| item.map(Held::decode))
    }

    /// The oldest `count` kept records are settled.
    #[doc(hidden)]
    pub fn forget_kept(&self, count: usize) {
        self.buffer.change(|prefetch| prefetch.forget_kept(count));
    }

    /// Whether the broker has confirmed that no shard has a record. For consumers without leases, which have one poller
    /// per shard.
    #[doc(hidden)]
    pub fn is_drained(&self) -> bool {
        self.buffer.change(|prefetch| prefetch.drained_shards()) >= self.polled.load(Ordering::Acquire)
    }

    /// The first shard that waits for older records, if every shard before it is drained.
    #[doc(hidden)]
    pub fn held_back(&self) -> Option<u32> {
        let open = self.order.as_ref()?.first_waiting()?;
        (self.buffer.change(|prefetch| prefetch.drained_shards()) >= open as usize).then_some(open)
    }

    /// Returns a function that stops polling and releases all claims from another task.
    #[doc(hidden)]
    pub fn abandon_handle(&self) -> impl FnOnce() + Send + use<> {
        let (buffer, stopping) = (Arc::clone(&self.buffer), self.stopping.clone());
        move || {
            stopping.send_replace(true);
            buffer.change(Prefetch::close);
        }
    }
}

impl Drop for Deliveries {
    fn drop(&mut self) {
        self.request_stop();
        self.holder.abort();
        self.buffer.change(Prefetch::close);
    }
}

impl futures_core::Stream for Deliveries {
    type Item = Result<Delivery, PollError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<Option<Self::Item>> {
        self.poll_held(false, cx).map(|item| item.map(|item| item.map(|held| held.delivery)))
    }
}

/// A stream of claimed records with their keys and headers; see [`Deliveries::records`].
#[derive(Debug)]
pub struct DeliveryRecords(Deliveries);

impl DeliveryRecords {
    /// See [`Deliveries::stop`].
    pub async fn stop(self) {
        self.0.stop().await;
    }
}

impl futures_core::Stream for DeliveryRecords {
    type Item = Result<(Delivery, Record), PollError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<Option<Self::Item>> {
        self.0.poll_held(false, cx).map(|item| item.map(|item| item.map(Held::decode)))
    }
}
