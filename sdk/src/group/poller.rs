//! The task that polls one shard. Scope: per shard of a consumer, and per lease when it has leases.
//! Owns: one poll at a time.
//! Invariants: a poll requests no more records than there is room for; transient errors are retried.
//! Not here: which shards are polled (`deliveries`, `keeper`).

use std::sync::Arc;
use std::time::Duration;

use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::id::LeaseId;
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

use crate::backoff::{Backoff, jitter_seed};
use crate::connection::Deadlines;
use crate::error::Error;
use crate::group::buffer::Buffer;
use crate::group::deliveries::PollError;
use crate::group::order::Order;
use crate::group::prefetch::Held;
use crate::group::{Group, Poll, Polled};
use crate::limits::{IDENTITY_PATIENCE, KNOWN_BEFORE_FACTOR};
use crate::request::RequestError;

/// Why a poller ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ended {
    /// It was stopped, or the consumer is gone.
    Stopped,
    /// The shard has seen a later lease.
    Stale,
    /// It failed permanently and reported the error.
    Failed,
}

/// Polls one shard into the prefetch buffer.
pub(crate) struct Poller {
    pub(crate) group: Group,
    pub(crate) shard: u32,
    pub(crate) lease: Option<LeaseId>,
    pub(crate) wait: Duration,
    /// Cleared after the first successful poll.
    pub(crate) reclaim: bool,
    pub(crate) room: Arc<Semaphore>,
    pub(crate) buffer: Arc<Buffer>,
    pub(crate) errors: mpsc::Sender<PollError>,
    pub(crate) stopped: watch::Receiver<bool>,
    pub(crate) order: Option<Arc<Order>>,
}

/// How long to keep retrying this error; `None` means forever.
fn patience(error: &RequestError, deadlines: &Deadlines) -> Option<Duration> {
    let no_token = matches!(error, RequestError::Unavailable(Error::Token { .. }));
    if no_token || error.code() == Some(&ErrorCode::Unauthenticated) {
        // Tokens are renewed; the new one may be late.
        return Some(IDENTITY_PATIENCE);
    }
    if error.is_not_found() {
        // A broker that has just been started reads the catalog first.
        return Some(deadlines.not_found * KNOWN_BEFORE_FACTOR);
    }
    (error.retry_class() == RetryClass::Fatal).then_some(Duration::ZERO)
}

/// Whether to give up after `error`. `failing` is when the current run of errors with limited patience began; an outage
/// does not use up that patience.
pub(crate) fn gives_up(error: &RequestError, failing: &mut Option<Instant>, group: &Group) -> bool {
    let Some(patience) = patience(error, &group.place.shared().identity.deadlines) else {
        *failing = None;
        return false;
    };
    failing.get_or_insert_with(Instant::now).elapsed() >= patience
}

impl Poller {
    pub(crate) async fn run(mut self) -> Ended {
        let mut backoff = Backoff::default();
        let mut failing: Option<Instant> = None;
        let mut stopped = self.stopped.clone();
        if let Some(order) = &self.order {
            tokio::select! {
                () = Box::pin(order.opened(&self.group, self.shard)) => {}
                _ = stopped.wait_for(|stopped| *stopped) => return Ended::Stopped,
            }
        }
        loop {
            let ready = async { (self.room.clone().acquire_owned().await, self.buffer.ticket().await) };
            let (room, ticket) = tokio::select! {
                biased;
                // A dropped sender also means stop.
                _ = stopped.wait_for(|stopped| *stopped) => return Ended::Stopped,
                ready = ready => ready,
            };
            let Ok(mut places) = room else { return Ended::Stopped };
            while !ticket.single
                && places.num_permits() < GROUP_POLL_RECORDS_MAX as usize
                && let Ok(more) = self.room.clone().try_acquire_owned()
            {
                places.merge(more);
            }
            let max_records = u32::try_from(places.num_permits()).unwrap_or(1);
            let poll = Poll { max_records, wait: self.wait, reclaim: self.reclaim };
            let error = match self.group.poll_under(self.lease, self.shard, poll).await {
                Ok(records) => {
                    self.reclaim = false;
                    failing = None;
                    backoff.reset();
                    self.buffer.push(ticket, self.shard, hold(records, &mut places));
                    continue;
                }
                Err(error) => error,
            };
            drop(places);
            if self.lease.is_some()
                && error.code() == Some(&ErrorCode::StaleClaim)
                && !error.is_stream_recreated()
            {
                return Ended::Stale;
            }
            if gives_up(&error, &mut failing, &self.group) {
                let shard = self.shard;
                let error = Box::new(error);
                drop(self.errors.send(PollError { shard, error }).await);
                return Ended::Failed;
            }
            let wait = error.refusal().and_then(|refusal| refusal.retry_after).unwrap_or_default();
            tokio::select! {
                () = self.group.place.leaders.back_off(backoff.next_delay(jitter_seed()).max(wait)) => {}
                _ = stopped.wait_for(|stopped| *stopped) => return Ended::Stopped,
            }
        }
    }
}

/// Gives each record one permit. Records beyond the requested number get an empty permit.
fn hold(records: Vec<Polled>, places: &mut OwnedSemaphorePermit) -> Vec<Held> {
    let held = |Polled { delivery, entry }| {
        Some(Held { delivery, entry, place: places.split(places.num_permits().min(1))? })
    };
    records.into_iter().filter_map(held).collect()
}
