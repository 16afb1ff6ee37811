//! Publishing to one stream. Scope: per publisher.
//! Owns: the publisher's options, its byte budget, and the receipts it hands out.
//! Invariants: a send is accepted only once it has its share of the budget; records of one shard keep their order; an
//! accepted send is settled exactly once, or its receipt reports an unknown outcome.
//! Not here: what happens per shard (`queue`, `driver`) and which shards there are (`table`).

mod backlog;
mod burst;
mod driver;
mod encode;
mod inbox;
mod item;
mod producer;
mod queue;
mod response;
mod spread;
mod table;
mod traffic;
mod unreported;
mod window;

use std::borrow::Cow;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use felix_wire::client::directive::{DELAY_HEADER, DELIVER_AT_HEADER, ID_HEADER};
use felix_wire::compression::Compression;
use felix_wire::id::Offset;
use felix_wire::limits::BATCH_RECORDS_MAX;
use tokio::sync::{Semaphore, TryAcquireError, oneshot};
use tokio::time::Instant;

use crate::client::Shared;
use crate::debug::debug_fields;
use crate::error::{Error, PublishError, TryPublishError};
use crate::limits;
use crate::name::StreamName;
use crate::record::Record;
use crate::spans::{SendSpan, Spans};
use item::Item;
pub(crate) use item::Payloads;
pub(crate) use table::Core;
use unreported::Failure;
pub(crate) use unreported::Unreported;

/// How publishes are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AckMode {
    /// Fire and forget. Receipts are ready at once, and [`Publisher::flush`] reports whether everything arrived.
    None,
    /// Every frame is acknowledged, using the protocol's per-message mode.
    PerMessage,
    /// Every frame is acknowledged, using the protocol's per-batch mode.
    #[default]
    PerBatch,
}

/// How sends are merged into frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchLimits {
    /// Maximum records per frame, up to 65,536. A single send is never split.
    pub max_records: usize,
    /// Maximum bytes per frame, counting 4 extra bytes per record, up to 16 MiB less the names and key. A larger send
    /// gets its own frame.
    pub max_bytes: usize,
    /// How long a partial frame waits for more records. A frame does not wait if it is full or the byte budget
    /// is used up. Even with zero, a publisher with many records in flight gathers the next ones for up to 20 ms.
    pub linger: Duration,
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self {
            max_records: limits::BATCH_RECORDS_MAX,
            max_bytes: limits::BATCH_BYTES_MAX,
            linger: Duration::ZERO,
        }
    }
}

impl BatchLimits {
    /// Limits that give every send its own frame.
    pub fn one_send_per_frame() -> Self {
        Self { max_records: 1, max_bytes: 0, linger: Duration::ZERO }
    }
}

/// Whether publishes carry sequence numbers, so that the broker stores a retried record only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Idempotence {
    /// Enabled for acknowledged publishes to durable streams, if the broker supports it.
    #[default]
    Auto,
    /// Required; publishing fails if the broker or stream does not support it.
    On,
    /// Disabled.
    Off,
}

/// Where records without a key go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unkeyed {
    /// To this shard, in order. The default is shard 0.
    Shard(u32),
    /// To every shard in turn, a batch at a time. The records then have no order.
    Spread,
}

#[derive(Debug, Clone)]
pub(crate) struct Options {
    /// `None` stores them if the cluster can.
    store_keys: bool,
    unkeyed: Unkeyed,
    ack: AckMode,
    budget_bytes: u32,
    in_flight_max: usize,
    batch: BatchLimits,
    retry_for: Duration,
    idempotence: Idempotence,
    retry_idempotent_for: Duration,
    /// `None` follows the stream.
    compression: Option<Compression>,
}

impl Options {
    fn acked(&self) -> bool {
        self.ack != AckMode::None
    }
}

/// Options for a publisher.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # use std::time::Duration;
/// # async fn example(client: felix_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::{BatchLimits, Unkeyed};
///
/// let batch = BatchLimits { linger: Duration::from_millis(5), ..BatchLimits::default() };
/// let publisher = client.publisher("clicks").batch(batch).unkeyed(Unkeyed::Spread).open().await?;
/// # Ok(()) }
/// ```
#[must_use = "a builder does nothing until `open`"]
pub struct PublisherBuilder {
    shared: Arc<Shared>,
    stream: StreamName,
    options: Options,
}

debug_fields!(PublisherBuilder { stream });

impl PublisherBuilder {
    pub(crate) fn new(shared: Arc<Shared>, stream: StreamName) -> Self {
        let options = Options {
            store_keys: true,
            unkeyed: Unkeyed::Shard(0),
            ack: AckMode::default(),
            budget_bytes: limits::PUBLISH_BUDGET_BYTES,
            in_flight_max: limits::PUBLISH_IN_FLIGHT_MAX,
            batch: BatchLimits::default(),
            retry_for: limits::RETRY_REFUSED,
            idempotence: Idempotence::default(),
            retry_idempotent_for: limits::RETRY_IDEMPOTENT,
            compression: None,
        };
        Self { shared, stream, options }
    }

    /// Sets how publishes are acknowledged; [`AckMode::PerBatch`] by default.
    pub fn ack(mut self, ack: AckMode) -> Self {
        self.options.ack = ack;
        self
    }

    /// Sets where records without a key go; shard 0 by default.
    pub fn unkeyed(mut self, unkeyed: Unkeyed) -> Self {
        self.options.unkeyed = unkeyed;
        self
    }

    /// Sets whether [`Publisher::send`] and the other sends of bare payloads store their key with each record, as they do
    /// by default. With `false`, the key only selects the shard, so ordered groups, filters and compaction do not see it.
    pub fn store_keys(mut self, store: bool) -> Self {
        self.options.store_keys = store;
        self
    }

    /// Sets how many bytes may be queued or in flight: at least 1, 4 MiB by default. A larger send waits until
    /// nothing else is queued.
    pub fn budget_bytes(mut self, bytes: u32) -> Self {
        self.options.budget_bytes = bytes.max(1);
        self
    }

    /// Sets the maximum unacknowledged frames per shard, at least 1. The broker's window also applies.
    pub fn max_in_flight(mut self, frames: usize) -> Self {
        self.options.in_flight_max = frames.max(1);
        self
    }

    /// Sets how sends are merged into frames. Limits are capped at the protocol's.
    pub fn batch(mut self, batch: BatchLimits) -> Self {
        self.options.batch = BatchLimits {
            max_records: batch.max_records.min(BATCH_RECORDS_MAX as usize),
            max_bytes: batch.max_bytes.min(limits::FRAME_RUN_BYTES_MAX),
            linger: batch.linger,
        };
        self
    }

    /// Overrides the stream's compression. By default the publisher follows that setting, also when it changes, provided
    /// that the codec's Cargo feature is enabled. A broker that lacks the codec gets uncompressed records.
    pub fn compression(mut self, compression: Compression) -> Self {
        self.options.compression = Some(compression);
        self
    }

    /// Sets how long a non-idempotent send is retried when the broker refuses it with nothing written, 5 s by
    /// default. A retried send may be stored after later sends to the same shard.
    pub fn retry_refused(mut self, for_at_most: Duration) -> Self {
        self.options.retry_for = for_at_most;
        self
    }

    /// Sets whether publishes are idempotent; [`Idempotence::Auto`] by default. An idempotent send is retried even if
    /// an earlier attempt may have been written, and the shard stores it once, in order.
    pub fn idempotent(mut self, idempotence: Idempotence) -> Self {
        self.options.idempotence = idempotence;
        self
    }

    /// Sets how long an idempotent send is retried, 60 s by default; the last attempt may take a second longer. If it
    /// may have been written by then, its outcome is unknown, as is that of unacknowledged sends after it on the same
    /// shard. Later sends use a new producer.
    pub fn retry_idempotent(mut self, for_at_most: Duration) -> Self {
        self.options.retry_idempotent_for = for_at_most;
        self
    }

    /// Looks up the stream's shards and opens the publisher.
    ///
    /// # Errors
    /// [`PublishError::Unavailable`] if no broker is reachable, the stream or the shard for unkeyed records does not
    /// exist, idempotence is required with [`AckMode::None`], or the chosen codec's Cargo feature is not enabled.
    pub async fn open(self) -> Result<Publisher, PublishError> {
        if self.options.idempotence == Idempotence::On && !self.options.acked() {
            return Err(Error::config("idempotent publishes need acknowledgements").into());
        }
        if let Some(codec) = self.options.compression.and_then(Compression::codec)
            && !codec.is_available()
        {
            let message = format!("cannot compress with {codec}; enable the `{codec}` feature of felix-sdk");
            return Err(Error::config(message).into());
        }
        let name = self.shared.resolve(self.stream).map_err(PublishError::Unavailable)?;
        let core = Core::open(self.shared, name, self.options).await?;
        core.shared().work.add_publisher(&core)?;
        let budget = Arc::new(Semaphore::new(core.options().budget_bytes as usize));
        let handle = Arc::new(CloseOnDrop(core.clone()));
        let spans = Arc::new(Spans::of_sends(core.shared(), core.name()));
        Ok(Publisher { core, budget, spans, _handle: handle })
    }
}

/// Publishes to one stream. Clones share their state. After the last clone is dropped, queued records are still sent
/// while the runtime lives; call `close` to wait for them.
///
/// ```no_run
/// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let publisher = client.publisher("orders").open().await?;
/// for number in 0..1_000 {
///     // Not waiting for each receipt lets the publisher batch the records.
///     publisher.send(format!("order {number}"), None).await?;
/// }
/// publisher.close().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Publisher {
    core: Arc<Core>,
    budget: Arc<Semaphore>,
    spans: Arc<Spans>,
    _handle: Arc<CloseOnDrop>,
}

debug_fields!(Publisher { core });

impl Publisher {
    /// Queues one record for the shard of `key`, or as [`PublisherBuilder::unkeyed`] says without a key. The key is
    /// stored with the record. It waits for room in the byte budget. Await the receipt for the result.
    ///
    /// ```no_run
    /// # async fn example(publisher: felix_sdk_client::Publisher) -> Result<(), Box<dyn std::error::Error>> {
    /// let receipt = publisher.send("paid", Some("order-7".into())).await?;
    /// println!("stored at {:?}", receipt.await?.offset);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails if the record or key is too large, or with [`PublishError::Closed`]. The receipt reports all other
    /// errors.
    ///
    /// # Cancellation
    /// If this future is dropped before it completes, nothing is sent. Dropping the receipt does not cancel the send.
    pub async fn send(
        &self,
        record: impl Into<Bytes>,
        key: impl Into<Option<Bytes>>,
    ) -> Result<Receipt, PublishError> {
        self.send_payloads(Payloads::One(record.into()), key.into()).await
    }

    /// Queues 1 to 65,536 records as one atomic batch for the shard of `key`.
    ///
    /// ```no_run
    /// # async fn example(publisher: felix_sdk_client::Publisher) -> Result<(), Box<dyn std::error::Error>> {
    /// let events = vec!["created".into(), "paid".into()];
    /// publisher.send_batch(events, Some("order-7".into())).await?.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Publisher::send`].
    ///
    /// # Cancellation
    /// As [`Publisher::send`].
    pub async fn send_batch(
        &self,
        records: Vec<Bytes>,
        key: impl Into<Option<Bytes>>,
    ) -> Result<Receipt, PublishError> {
        self.send_payloads(Payloads::Many(records), key.into()).await
    }

    /// Like [`Publisher::send`], for a record with metadata. Its key selects the shard and is stored with it.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(publisher: felix_sdk::Publisher) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Record;
    ///
    /// let record = Record::new("paid").key("order-7").header("trace-id", "4bf9");
    /// publisher.send_record(&record).await?.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Publisher::send`].
    ///
    /// # Cancellation
    /// As [`Publisher::send`].
    pub async fn send_record(&self, record: &Record) -> Result<Receipt, PublishError> {
        let requeued = self.requeued(record);
        let record = requeued.as_ref().unwrap_or(record);
        let payloads = match record.is_plain() {
            true => Payloads::One(record.encode(false)),
            false => Payloads::Entry(record.encode(true)),
        };
        self.send_payloads(payloads, self.routing_key(record)?.cloned()).await
    }

    /// Like [`Publisher::send_record`], but the record's id never selects its shard.
    #[doc(hidden)]
    pub async fn send_by_key(&self, record: &Record) -> Result<Receipt, PublishError> {
        self.routing_key(record)?;
        self.send_payloads(Payloads::Entry(record.encode(true)), record.key.clone()).await
    }

    /// Queues 1 to 65,536 records with the same key as one atomic batch. Use [`Publisher::send_record`] for different
    /// keys; the publisher still merges them into frames. Records that repeat an id are left out of the batch.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(publisher: felix_sdk::Publisher) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Record;
    ///
    /// let records = ["created", "paid"].map(|state| Record::new(state).key("order-7"));
    /// publisher.send_records(&records).await?.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Config`] if the keys differ, or unkeyed records have different ids; otherwise
    /// as [`Publisher::send_record`].
    ///
    /// # Cancellation
    /// As [`Publisher::send`].
    pub async fn send_records(&self, records: &[Record]) -> Result<Receipt, PublishError> {
        let mut records = Cow::Borrowed(records);
        for index in 0..records.len() {
            if let Some(requeued) = self.requeued(&records[index]) {
                records.to_mut()[index] = requeued;
            }
        }
        let key = records.first().map_or(Ok(None), |first| self.routing_key(first))?.cloned();
        for record in records.iter() {
            if record.key != records[0].key {
                return Err(Error::config("the records of one batch must have the same key").into());
            }
            if self.routing_key(record)? != key.as_ref() {
                return Err(Error::config(
                    "a batch of records with ids needs a key; or send each record by itself",
                )
                .into());
            }
        }
        let annotated = !records.iter().all(Record::is_plain);
        let encoded = records.iter().map(|record| record.encode(annotated)).collect();
        self.send_payloads(if annotated { Payloads::Entries(encoded) } else { Payloads::Many(encoded) }, key)
            .await
    }

    /// Queues one record without waiting.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(publisher: felix_sdk::Publisher) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::TryPublishError;
    ///
    /// match publisher.try_publish("cpu=0.7", None) {
    ///     Err(TryPublishError::Full) => eprintln!("dropped a sample"),
    ///     queued => drop(queued?),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`TryPublishError::Full`] if the byte budget is used up; otherwise as [`Publisher::send`].
    pub fn try_publish(
        &self,
        record: impl Into<Bytes>,
        key: impl Into<Option<Bytes>>,
    ) -> Result<Receipt, TryPublishError> {
        self.try_payloads(Payloads::One(record.into()), key.into())
    }

    /// Queues a batch without waiting.
    ///
    /// # Errors
    /// As [`Publisher::try_publish`].
    pub fn try_publish_batch(
        &self,
        records: Vec<Bytes>,
        key: impl Into<Option<Bytes>>,
    ) -> Result<Receipt, TryPublishError> {
        self.try_payloads(Payloads::Many(records), key.into())
    }

    /// Waits until every queued send has a result or, with [`AckMode::None`], has reached the broker.
    ///
    /// ```no_run
    /// # async fn example(publisher: felix_sdk_client::Publisher) -> Result<(), Box<dyn std::error::Error>> {
    /// publisher.send("created", None).await?;
    /// publisher.send("paid", None).await?;
    /// publisher.flush().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The error of a send, from any clone, that has failed since the last flush and whose receipt was dropped or has not
    /// been awaited yet. If there are several, an unknown outcome takes precedence. Receipts still return their own errors.
    /// With [`AckMode::None`], [`PublishError::MayBeLost`] if frames may have been lost since the last flush.
    ///
    /// # Cancellation
    /// Dropping the future ends only the wait. Queued records are still sent.
    pub async fn flush(&self) -> Result<(), PublishError> {
        self.core.flush().await
    }

    /// Flushes and closes the publisher. Later sends from any clone fail with [`PublishError::Closed`].
    ///
    /// # Errors
    /// As [`Publisher::flush`].
    ///
    /// # Cancellation
    /// If the future is dropped, queued records are still sent while the runtime lives, and other clones stay open.
    pub async fn close(self) -> Result<(), PublishError> {
        let outcome = self.core.flush().await;
        self.core.close();
        outcome
    }

    /// The shard count that the publisher currently uses for routing.
    pub fn shard_count(&self) -> u32 {
        self.core.shard_count()
    }

    /// Whether publishes to at least one shard are idempotent. False until the first send is in flight.
    pub fn is_idempotent(&self) -> bool {
        self.core.has_producer()
    }

    /// The stream's compression, if the SDK was built without the Cargo feature of that name. The publisher then sends its
    /// records uncompressed, and the client logs one warning through `tracing`.
    pub fn missing_codec(&self) -> Option<Compression> {
        self.core.leaders.missing_codec().map(|codec| Compression::of(Some(codec)))
    }

    /// Like [`Publisher::send_record`], but routes the record as if it had no key.
    #[doc(hidden)]
    pub async fn send_as_unkeyed(&self, record: &Record) -> Result<Receipt, PublishError> {
        self.send_payloads(Payloads::Entry(record.encode(true)), None).await
    }

    /// See [`Core::hurry`].
    #[doc(hidden)]
    pub fn hurry(&self) -> Option<table::Hurry> {
        self.core.hurry()
    }

    fn requeued(&self, record: &Record) -> Option<Record> {
        record.requeued(self.core.shared(), self.core.name())
    }

    fn routing_key<'r>(&self, record: &'r Record) -> Result<Option<&'r Bytes>, Error> {
        // Without acks, the broker's refusal would go unnoticed.
        if !self.core.options().acked()
            && record
                .headers
                .iter()
                .any(|(name, _)| name == ID_HEADER || name == DELAY_HEADER || name == DELIVER_AT_HEADER)
            && self.core.durable() == Some(false)
        {
            return Err(Error::config("deduplication ids and delays need a durable stream"));
        }
        record.routing_key().map_err(Error::config)
    }

    /// Decides whether to store the key, adds the trace context, and checks the limits.
    #[inline]
    fn prepare(&self, payloads: Payloads, key: Option<Bytes>) -> Result<Prepared, PublishError> {
        let stored_key =
            key.as_deref().filter(|_| !payloads.is_annotated() && self.core.options().store_keys);
        let (payloads, mut span) = self.spans.send(payloads, stored_key);
        let added_key = stored_key.filter(|_| !payloads.is_annotated());
        let adds_key = added_key.is_some();
        payloads
            .check(key.as_deref(), adds_key, self.core.names_len())
            .inspect_err(|error| span.failed(None, error))?;
        let bytes = payloads.run_len(added_key) + limits::PUBLISH_ITEM_OVERHEAD_BYTES;
        let charge = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.core.options().budget_bytes);
        Ok(Prepared { payloads, key, adds_key, charge, span })
    }

    async fn send_payloads(&self, payloads: Payloads, key: Option<Bytes>) -> Result<Receipt, PublishError> {
        let send = self.prepare(payloads, key)?;
        let charge = send.charge;
        let permit = match self.budget.clone().try_acquire_many_owned(charge) {
            Ok(permit) => permit,
            Err(TryAcquireError::Closed) => return Err(PublishError::Closed),
            Err(TryAcquireError::NoPermits) => {
                // Lingering is pointless now: no frame can grow until a send is settled.
                let _hurry = self.core.hurry();
                self.budget.clone().acquire_many_owned(charge).await.map_err(|_| PublishError::Closed)?
            }
        };
        self.core.set_full(false);
        self.accept(send, permit)
    }

    fn try_payloads(&self, payloads: Payloads, key: Option<Bytes>) -> Result<Receipt, TryPublishError> {
        let mut send = self.prepare(payloads, key)?;
        match self.budget.clone().try_acquire_many_owned(send.charge) {
            Ok(permit) => {
                self.core.set_full(false);
                Ok(self.accept(send, permit)?)
            }
            Err(TryAcquireError::NoPermits) => {
                self.core.set_full(true);
                send.span.failed(None, &TryPublishError::Full);
                Err(TryPublishError::Full)
            }
            Err(TryAcquireError::Closed) => Err(PublishError::Closed.into()),
        }
    }

    fn accept(
        &self,
        send: Prepared,
        permit: tokio::sync::OwnedSemaphorePermit,
    ) -> Result<Receipt, PublishError> {
        let Prepared { payloads, key, adds_key, span, .. } = send;
        let unreported = self.core.options().acked().then(|| self.core.unreported.clone());
        let (mut item, receipt) = Item::new(key, payloads, unreported, Instant::now(), Some(permit));
        item.span = span;
        if adds_key {
            item.add_key();
        }
        self.core.push(item).map(|()| receipt)
    }
}

/// A send that is within the limits, and needs its share of the budget.
struct Prepared {
    payloads: Payloads,
    key: Option<Bytes>,
    adds_key: bool,
    /// A send larger than the budget takes all of it, so it waits until nothing else is queued.
    charge: u32,
    span: SendSpan,
}

/// Ends the queues when the last publisher handle is gone.
struct CloseOnDrop(Arc<Core>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Where a send was stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    /// The shard.
    pub shard: u32,
    /// The offset of the send's first record, if the broker reported it.
    pub offset: Option<Offset>,
}

/// Like [`Published`], for records with [ids](Record::id).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored {
    /// The shard that `offset` refers to. An original from before shards were added may be on another shard than its key is now.
    pub shard: u32,
    /// The offset of the send's first record or, if that is a duplicate, of its original.
    pub offset: Option<Offset>,
    /// How many of the send's records were left out because they repeat an id.
    pub duplicates: u32,
}

/// A future for the result of one send. Dropping it does not cancel the send, and leaves a failure to
/// [`Publisher::flush`]. With [`AckMode::None`] it is ready at once, with shard 0 and no offset, and means only
/// that the send was queued.
///
/// ```no_run
/// # async fn example(publisher: felix_sdk_client::Publisher) -> Result<(), Box<dyn std::error::Error>> {
/// match publisher.send("paid", None).await?.await {
///     Ok(published) => println!("stored in shard {}", published.shard),
///     Err(error) if error.is_outcome_unknown() => eprintln!("it may be stored: {error}"),
///     Err(error) => eprintln!("it is not stored: {error}"),
/// }
/// # Ok(()) }
/// ```
#[must_use = "the outcome of the send is here"]
#[derive(Debug)]
pub struct Receipt {
    wait: Option<oneshot::Receiver<Result<Stored, Box<Failure>>>>,
}

impl Receipt {
    /// Like awaiting the receipt, and also reports duplicates.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(publisher: felix_sdk::Publisher) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Record;
    ///
    /// let record = Record::new("paid").key("order-7").id("order-7:paid");
    /// if publisher.send_record(&record).await?.stored().await?.duplicates > 0 {
    ///     println!("it was already stored");
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The send failed.
    pub async fn stored(mut self) -> Result<Stored, PublishError> {
        std::future::poll_fn(|cx| self.poll_stored(cx)).await
    }

    fn poll_stored(&mut self, cx: &mut Context<'_>) -> Poll<Result<Stored, PublishError>> {
        let Some(wait) = &mut self.wait else {
            return Poll::Ready(Ok(Stored { shard: 0, offset: None, duplicates: 0 }));
        };
        Poll::Ready(match ready!(Pin::new(wait).poll(cx)) {
            Ok(outcome) => outcome.map_err(|failure| failure.report()),
            Err(_) => Err(PublishError::Closed),
        })
    }

    fn waiting(wait: oneshot::Receiver<Result<Stored, Box<Failure>>>) -> Self {
        Self { wait: Some(wait) }
    }

    fn accepted() -> Self {
        Self { wait: None }
    }
}

impl Future for Receipt {
    type Output = Result<Published, PublishError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.poll_stored(cx).map_ok(|Stored { shard, offset, .. }| Published { shard, offset })
    }
}

impl From<Error> for PublishError {
    fn from(error: Error) -> Self {
        Self::Unavailable(error)
    }
}
