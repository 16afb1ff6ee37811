//! Follows the sends of `felix pub` to their outcomes. Scope: per command.
//! Invariants: the records that await an outcome are bounded; every record is in exactly one count.

use std::sync::Arc;

use felix_sdk_client::limits::BATCH_RECORDS_MAX;
use felix_sdk_client::{Publisher, Receipt};
use felix_sdk_tools::failure::{Failure, Kind};
use felix_sdk_tools::interrupt::Interrupt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

/// The most records whose receipts wait to be checked.
const RECORDS_AHEAD: usize = 4_096;
const _: () = assert!(RECORDS_AHEAD >= BATCH_RECORDS_MAX, "the largest send must fit");

/// The queue of receipts. Dropping it lets the count finish.
pub struct Receipts {
    queue: mpsc::UnboundedSender<Queued>,
    room: Arc<Semaphore>,
}

struct Queued {
    receipt: Receipt,
    /// One permit for each record.
    records: OwnedSemaphorePermit,
}

impl Receipts {
    /// Starts the task that counts the outcomes and signals the first failure.
    pub fn start(failing: watch::Sender<bool>, interrupt: Interrupt) -> (Receipts, JoinHandle<Settled>) {
        let (queue, queued) = mpsc::unbounded_channel();
        let room = Arc::new(Semaphore::new(RECORDS_AHEAD));
        (Receipts { queue, room }, tokio::spawn(settle(queued, failing, interrupt)))
    }

    /// Queues the receipt of `records` records. Sending stops while the queue is full, so lingering is disabled meanwhile.
    pub async fn push(&self, publisher: &Publisher, receipt: Receipt, records: u32) {
        let _hurry = (self.room.available_permits() < records as usize).then(|| publisher.hurry());
        // The semaphore is never closed, and the receiver lives until this sender is gone.
        if let Ok(records) = Arc::clone(&self.room).acquire_many_owned(records).await {
            drop(self.queue.send(Queued { receipt, records }));
        }
    }
}

/// The outcomes of the records.
#[derive(Debug, Default)]
pub struct Settled {
    pub acknowledged: u64,
    pub duplicates: u64,
    pub unknown: u64,
    pub failed: u64,
    pub first_unacknowledged: Option<u64>,
    /// What to report.
    pub worst: Option<Failure>,
}

/// Counts every receipt, and signals the first failure. Those still pending when an interrupt is overdue count as unknown.
async fn settle(
    mut receipts: mpsc::UnboundedReceiver<Queued>,
    failing: watch::Sender<bool>,
    interrupt: Interrupt,
) -> Settled {
    let mut settled = Settled::default();
    let (mut overdue, mut waits) = (std::pin::pin!(interrupt.overdue()), true);
    while let Some(Queued { receipt, records }) = receipts.recv().await {
        let outcome = tokio::select! {
            biased;
            outcome = tokio::task::coop::unconstrained(receipt.stored()) => Some(outcome),
            () = std::future::ready(()), if !waits => None,
            () = &mut overdue, if waits => None,
        };
        waits &= outcome.is_some();
        let (count, failure) = match outcome {
            Some(Ok(stored)) => {
                settled.duplicates += u64::from(stored.duplicates);
                settled.acknowledged += records.num_permits() as u64;
                continue;
            }
            Some(Err(error)) if error.is_outcome_unknown() => (&mut settled.unknown, error.into()),
            Some(Err(error)) => (&mut settled.failed, error.into()),
            None => (&mut settled.unknown, abandoned()),
        };
        *count += records.num_permits() as u64;
        settled.first_unacknowledged.get_or_insert(settled.acknowledged + 1);
        settled.worst = Some(worse(settled.worst, failure));
        failing.send_replace(true);
    }
    settled
}

pub fn abandoned() -> Failure {
    Failure::new(Kind::OutcomeUnknown, "interrupted with records in flight; they may still be stored")
}

/// An unknown outcome takes precedence; otherwise the first failure wins.
fn worse(held: Option<Failure>, error: Failure) -> Failure {
    match held {
        Some(held) if held.kind == Kind::OutcomeUnknown || error.kind != Kind::OutcomeUnknown => held,
        _ => error,
    }
}
