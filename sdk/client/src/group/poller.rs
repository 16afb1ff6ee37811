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
use crate::group::prefetch::{Held, Ticket};
use crate::group::worker::job::WorkerEvent;
use crate::group::{Group, Poll, Polled};
use crate::limits::{IDENTITY_PATIENCE, KNOWN_BEFORE_FACTOR};
use crate::request::RequestError;

/// How long a claimed record waits for a free handler.
const HANDLER_WAIT: Duration = Duration::from_millis(20);

/// A worker's handlers, which the shards that have records share. Their polls reserve handlers and never wait.
pub(super) struct Capacity {
    room: Arc<Semaphore>,
    handlers: usize,
    /// Each of those shards holds a clone.
    busy: Arc<()>,
}

impl Capacity {
    pub(super) fn new(handlers: usize) -> Self {
        Self { room: Arc::new(Semaphore::new(handlers)), handlers, busy: Arc::default() }
    }

    fn share(&self) -> usize {
        self.handlers.div_ceil((Arc::strong_count(&self.busy) - 1).max(1))
    }
}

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
    pub(crate) order: Arc<Order>,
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
        let worker = self.group.worker.clone();
        let capacity = worker.as_ref().and_then(|worker| worker.capacity.as_ref());
        let room = capacity.map_or(&self.room, |capacity| &capacity.room).clone();
        let (mut busy, mut opened) = (None, false);
        loop {
            let ready = async {
                if !opened {
                    Box::pin(self.order.opened(&self.group, self.shard)).await?;
                    opened = true;
                }
                Ok((room.clone().acquire_owned().await, self.buffer.ticket().await))
            };
            let ready = tokio::select! {
                biased;
                // A dropped sender also means stop.
                _ = stopped.wait_for(|stopped| *stopped) => return Ended::Stopped,
                ready = ready => ready,
            };
            let polled = match (ready, capacity) {
                (Err(error), _) => Err(error),
                (Ok((Err(_), _)), _) => return Ended::Stopped,
                (Ok((Ok(place), ticket)), None) => self.poll(place, ticket, usize::MAX, self.wait).await,
                (Ok((Ok(place), ticket)), Some(_)) if busy.is_none() => self.watch(place, ticket).await,
                (Ok((Ok(place), ticket)), Some(own)) => {
                    self.poll(place, ticket, own.share(), Duration::ZERO).await
                }
            };
            busy = capacity.filter(|_| matches!(polled, Ok(true))).map(|capacity| capacity.busy.clone());
            let Err(error) = polled else {
                (self.reclaim, failing) = (false, None);
                backoff.reset();
                continue;
            };
            if self.lease.is_some()
                && error.code() == Some(&ErrorCode::StaleClaim)
                && !error.is_stream_recreated()
            {
                return Ended::Stale;
            }
            self.group.emit(|| WorkerEvent::RequestFailed { shard: self.shard, error: error.clone() });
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

    /// Claims up to `most` records that there is room for. Returns whether there were any.
    async fn poll(
        &self,
        mut places: OwnedSemaphorePermit,
        ticket: Ticket,
        most: usize,
        wait: Duration,
    ) -> Result<bool, RequestError> {
        while !ticket.single
            && places.num_permits() < most.min(GROUP_POLL_RECORDS_MAX as usize)
            && let Ok(more) = places.semaphore().clone().try_acquire_owned()
        {
            places.merge(more);
        }
        let poll = Poll { max_records: places.num_permits() as u32, wait, reclaim: self.reclaim };
        let records = self.group.poll_under(self.lease, self.shard, poll).await?;
        let found = !records.is_empty();
        self.buffer.push(ticket, self.shard, hold(records, &mut places));
        Ok(found)
    }

    /// Waits for one record without keeping a handler from the other shards. If none is free by then, the record goes back for
    /// another worker. Returns whether there was a record.
    async fn watch(&self, place: OwnedSemaphorePermit, ticket: Ticket) -> Result<bool, RequestError> {
        let room = place.semaphore().clone();
        drop(place);
        let poll = Poll { max_records: 1, wait: self.wait, reclaim: self.reclaim };
        let records = self.group.poll_under(self.lease, self.shard, poll).await?;
        let Some(claim) = records.first().map(|polled| polled.delivery.claim) else { return Ok(false) };
        match tokio::time::timeout(HANDLER_WAIT, room.acquire_owned()).await {
            Ok(Ok(mut place)) => self.buffer.push(ticket, self.shard, hold(records, &mut place)),
            _ => self.group.decline(claim).await,
        }
        Ok(true)
    }
}

/// Gives each record one permit. Records beyond the requested number get an empty permit.
fn hold(records: Vec<Polled>, places: &mut OwnedSemaphorePermit) -> Vec<Held> {
    let held = |Polled { delivery, entry, source }| {
        Some(Held { delivery, entry, source, place: places.split(places.num_permits().min(1))? })
    };
    records.into_iter().filter_map(held).collect()
}
