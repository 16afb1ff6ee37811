//! What a worker passes to its handlers and its event callback. Scope: values.

use tokio::sync::watch;

use crate::debug::debug_fields;
use crate::group::{Claim, Delivery, Group};
use crate::record::Record;
use crate::request::RequestError;

/// One run of a record, for [`WorkerBuilder::run_jobs`](crate::WorkerBuilder::run_jobs).
#[derive(Clone)]
pub struct Job {
    /// The payload and the claim.
    pub delivery: Delivery,
    /// The record with its key and headers.
    pub record: Record,
    pub(super) group: Group,
    pub(super) lost: watch::Receiver<bool>,
}

debug_fields!(Job { delivery });

impl Job {
    /// A deduplication id for the job's effects; see [`Delivery::id`].
    pub fn id(&self) -> String {
        self.delivery.id(&self.group)
    }

    /// Whether another worker may be running this record: the broker has ended the claim, or could not be reached for the
    /// whole visibility timeout. The worker does not cancel the handler.
    pub fn is_lost(&self) -> bool {
        *self.lost.borrow()
    }

    /// Completes once [`Job::is_lost`] is true. Cancel-safe.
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
    /// A poll, heartbeat or settlement failed. The worker retries unless the error is permanent.
    RequestFailed {
        /// The shard.
        shard: u32,
        /// The error.
        error: RequestError,
    },
    /// To keep keys in order, shards that were added are not polled until the older records are settled.
    AddedShardsWait {
        /// A shard that still has such records.
        older_shard: u32,
    },
    /// The group is ordered, but a shard's records have no stored keys. Reported once.
    MissingKeys,
}
