//! What a worker passes to its handlers and its event callback. Scope: values.

use std::fmt::Display;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;

use super::Settle;
use crate::debug::debug_fields;
use crate::group::ids::{JobId, effect_id};
use crate::group::{Claim, Delivery};
use crate::record::Record;
use crate::request::RequestError;

/// One run of a record, for [`WorkerBuilder::run_jobs`](crate::WorkerBuilder::run_jobs).
#[derive(Clone)]
pub struct Job {
    /// The payload and the claim.
    pub delivery: Delivery,
    /// The record with its key and headers. To publish it again, use [`Job::forward`].
    pub record: Record,
    pub(super) id: JobId,
    pub(super) lost: watch::Receiver<bool>,
    pub(super) detail: Arc<OnceLock<Detail>>,
}

/// The part of a handler's decision that [`Settle`] cannot express.
#[derive(Clone)]
pub(crate) enum Detail {
    /// The reason from [`Job::reject`].
    Rejected(String),
    Released,
}

debug_fields!(Job { delivery });

impl Job {
    /// Identifies the job on every attempt; see [`Delivery::id`]. For the job's writes, use [`Job::id_for`].
    pub fn id(&self) -> String {
        self.id.to_string()
    }

    /// The deduplication id of one of the job's writes, which then happens once however often the job runs.
    ///
    /// Give each write its own name, such as `"email"` or `"line-3"`, and use the same name on every attempt. The id is
    /// [`Job::id`], a colon and the name. A name of more than 64 bytes is hashed, so the id always has a valid length.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(job: felix_sdk::Job, counters: felix_sdk::Counters, publisher: felix_sdk::Publisher)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Record;
    ///
    /// counters.add_once("emails", 1, job.id_for("count")).await?;
    /// publisher.send_record(&Record::new("sent").id(job.id_for("notice"))).await?.await?;
    /// # Ok(()) }
    /// ```
    pub fn id_for(&self, effect: &str) -> String {
        effect_id(self.id, effect)
    }

    /// A copy of the record to publish to any durable stream, including its own. It has the id [`Job::id_for`] `effect`,
    /// and no delay. For an in-memory stream, use [`Record::forwarded`].
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn postpone(job: felix_sdk::Job, queue: felix_sdk::Publisher) -> Result<(), felix_sdk::PublishError> {
    /// let later = job.forward("postpone").delay(Duration::from_secs(3_600));
    /// // The copy must be stored before the job is acknowledged.
    /// queue.send_record(&later).await?.await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn forward(&self, effect: &str) -> Record {
        self.record.clone().forwarded().id(self.id_for(effect))
    }

    /// Returns [`Settle::DeadLetter`]. If the handler returns that, the first 512 bytes of `reason` become the dead letter's
    /// [reason](crate::DeadLetter::reason). Only the first call's reason counts.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// use felix_sdk::{Job, Settle};
    ///
    /// async fn handle(job: Job) -> Result<Settle, std::io::Error> {
    ///     if job.delivery.payload.is_empty() {
    ///         return Ok(job.reject("the address is missing"));
    ///     }
    ///     Ok(Settle::Ack)
    /// }
    /// ```
    #[must_use = "the record becomes a dead letter only if the handler returns this"]
    pub fn reject(&self, reason: impl Display) -> Settle {
        self.detail.get_or_init(|| Detail::Rejected(format!("{reason:#}")));
        Settle::DeadLetter
    }

    /// Returns a nack without a delay. If the handler returns that, the record is redelivered without using an attempt.
    #[doc(hidden)]
    #[must_use = "the record is released only if the handler returns this"]
    pub fn release(&self) -> Settle {
        self.detail.get_or_init(|| Detail::Released);
        Settle::Nack { delay: Some(Duration::ZERO) }
    }

    /// Whether another worker may be running this record: the broker has ended the claim, or could not be reached for the
    /// whole visibility timeout. The worker does not cancel the handler.
    pub fn is_lost(&self) -> bool {
        *self.lost.borrow()
    }

    /// Completes once [`Job::is_lost`] is true. Cancel-safe.
    ///
    /// ```no_run
    /// # async fn example(job: felix_sdk_client::Job) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn render(_: &felix_sdk_client::Job) {}
    /// tokio::select! {
    ///     () = render(&job) => {}
    ///     () = job.lost() => eprintln!("another worker may have the job"),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn lost(&self) {
        if self.lost.clone().wait_for(|lost| *lost).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Something that an operator may want to know; see [`WorkerBuilder::on_event`](crate::WorkerBuilder::on_event).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum WorkerEvent {
    /// A handler returned an error, so its record is nacked.
    HandlerFailed {
        /// The record.
        claim: Claim,
        /// The error's text.
        error: String,
    },
    /// A handler was cancelled at its timeout, so its record is nacked.
    HandlerTimedOut(Claim),
    /// A handler panicked, so its record is nacked.
    HandlerPanicked(Claim),
    /// The broker ended a claim before the worker settled it.
    ClaimLost(Claim),
    /// A record became a dead letter, on request or after its last attempt.
    DeadLettered(Claim),
    /// A poll, heartbeat or settlement failed. The worker retries, or ends if a poll has failed permanently.
    RequestFailed {
        /// The shard.
        shard: u32,
        /// The error.
        error: RequestError,
    },
    /// To keep keys in order, shards that were added are not polled until the older records are handled; see
    /// [`keep_order`](crate::DeliveriesBuilder::keep_order).
    AddedShardsWait {
        /// A shard that still has such records.
        older_shard: u32,
    },
    /// The group is ordered, but a shard's records have no stored keys. Reported once.
    MissingKeys,
}
