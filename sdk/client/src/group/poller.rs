//! The task that polls one shard. Scope: per shard of a consumer, and per lease when it has leases.
//! Owns: one poll at a time.
//! Invariants: a poll requests no more records than there is room for; transient errors are retried.
//! Not here: which shards are polled (`deliveries`, `keeper`).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::id::LeaseId;
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::time::{Instant, timeout};

use crate::backoff::{Backoff, jitter_seed};
use crate::connection::Identity;
use crate::error::Error;
use crate::group::buffer::Buffer;
use crate::group::deliveries::PollError;
use crate::group::order::Order;
use crate::group::prefetch::{Held, Ticket};
use crate::group::room::Batch;
use crate::group::worker::job::WorkerEvent;
use crate::group::{Delivery, Group, Poll, Polled};
use crate::limits::KNOWN_BEFORE_FACTOR;
use crate::request::RequestError;

/// How long claimed records wait for room that their poll had not reserved.
const ROOM_WAIT: Duration = Duration::from_millis(20);
/// After a full response, the next poll asks for this many times as much.
const BATCH_GROWTH: usize = 4;
/// With fewer attempts, one or two crashes would dead-letter everything that is prefetched.
const ATTEMPTS_TO_GROW: u32 = 3;

/// The room for a poll's records.
enum Reserved {
    /// The shard seems to have few records or none, so the poll waits for them.
    Share(OwnedSemaphorePermit),
    Batch(Batch),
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
    pub(crate) buffer: Arc<Buffer>,
    pub(crate) errors: mpsc::Sender<PollError>,
    pub(crate) stopped: watch::Receiver<bool>,
    pub(crate) order: Arc<Order>,
}

/// How long to keep retrying this error; `None` means forever.
fn patience(error: &RequestError, identity: &Identity) -> Option<Duration> {
    let no_token = matches!(error, RequestError::Unavailable(Error::Token { .. }));
    if no_token || error.code() == Some(&ErrorCode::Unauthenticated) {
        // Tokens are renewed; the new one may be late.
        return Some(identity.tokens.patience(error.refusal()));
    }
    if error.is_not_found() {
        // A broker that has just been started reads the catalog first.
        return Some(identity.deadlines.not_found * KNOWN_BEFORE_FACTOR);
    }
    (error.retry_class() == RetryClass::Fatal).then_some(Duration::ZERO)
}

/// Whether to give up after `error`. `failing` is when the current run of errors with limited patience began; an outage
/// does not use up that patience.
pub(crate) fn gives_up(error: &RequestError, failing: &mut Option<Instant>, group: &Group) -> bool {
    let Some(patience) = patience(error, &group.place.shared().identity) else {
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
        let (mut expected, mut opened) = (0, false);
        loop {
            let ready = async {
                if !opened {
                    Box::pin(self.order.opened(&self.group, self.shard)).await?;
                    opened = true;
                }
                Ok(self.reserve(expected).await)
            };
            let ready = tokio::select! {
                biased;
                // A dropped sender also means stop.
                _ = stopped.wait_for(|stopped| *stopped) => return Ended::Stopped,
                ready = ready => ready,
            };
            let polled = match ready {
                Ok((reserved, ticket)) => self.poll(reserved, ticket, expected).await,
                Err(error) => Err(error),
            };
            expected = *polled.as_ref().unwrap_or(&0);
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

    /// Waits until a poll may start on a shard that probably has `expected` records.
    async fn reserve(&self, expected: usize) -> (Reserved, Ticket) {
        let room = &self.buffer.room;
        loop {
            self.buffer.ticket().await;
            let reserved = match expected > room.share() {
                true => Reserved::Batch(room.reserve_batch(expected).await),
                false => Reserved::Share(room.reserve(room.share()).await),
            };
            // The limit may shrink during a pause, so a reservation does not outlast one.
            if let Some(ticket) = self.buffer.try_ticket() {
                return (reserved, ticket);
            }
        }
    }

    /// Claims records, and returns how many the next poll should expect.
    async fn poll(
        &self,
        mut reserved: Reserved,
        ticket: Ticket,
        expected: usize,
    ) -> Result<usize, RequestError> {
        let (room, started) = (&self.buffer.room, Instant::now());
        let (places, wait) = match &mut reserved {
            Reserved::Share(places) => (places, self.wait),
            Reserved::Batch(batch) => (&mut batch.places, Duration::ZERO),
        };
        if ticket.single {
            drop(places.split(places.num_permits() - 1));
        }
        let (requested, is_batch) = (places.num_permits(), matches!(reserved, Reserved::Batch(_)));
        let poll = Poll { max_records: requested as u32, wait, reclaim: self.reclaim };
        let mut response = pin!(self.group.poll_under(self.lease, self.shard, poll));
        let covered = match reserved {
            Reserved::Share(places) if !room.is_handlers => Some(((&mut response).await?, places)),
            Reserved::Share(places) => {
                drop(places);
                None
            }
            Reserved::Batch(batch) => {
                // A shard that does not respond must not keep the room from the others.
                let patience = if room.is_shared() { room.horizon() } else { Duration::MAX };
                timeout(patience, &mut response).await.ok().transpose()?.zip(Some(batch.places))
            }
        };
        let (mut records, places) = match covered {
            Some((records, places)) => (records, Some(places)),
            None => (response.await?, None),
        };
        let (found, elapsed) = (records.len(), started.elapsed());
        // In an ordered group, larger polls would then only make the broker set more records aside.
        let is_scattered =
            4 * records.windows(2).filter(|pair| !follows(&pair[0].delivery, &pair[1].delivery)).count()
                > found;
        self.update_limit(&records, is_scattered, is_batch.then_some(elapsed));
        let mut places = match places {
            Some(places) => places,
            None => self.find_room(&mut records).await,
        };
        // Only a poll that has waited shows that its shard is drained.
        if !records.is_empty() || found == 0 && !is_batch {
            self.buffer.push(ticket, self.shard, hold(records, &mut places));
        }
        let has_more = found >= requested && (is_batch || room.is_handlers || elapsed < room.horizon());
        let next = match (has_more, is_scattered) {
            (true, false) => expected.max(BATCH_GROWTH * found),
            (true, true) => expected,
            (false, _) => found,
        };
        Ok(next.max(if found > 0 { room.batch_min() } else { 0 }).min(GROUP_POLL_RECORDS_MAX as usize))
    }

    fn update_limit(&self, records: &[Polled], is_scattered: bool, round_trip: Option<Duration>) {
        // A redelivered record may be crashing the application, and each crash costs every prefetched record an attempt.
        let may_grow = records.iter().all(|polled| polled.delivery.claim.attempts == 1)
            && self.group.pinned().iter().any(|pinned| pinned.attempts_max >= ATTEMPTS_TO_GROW);
        let bytes = records
            .iter()
            .map(|polled| polled.entry.as_ref().unwrap_or(&polled.delivery.payload).len())
            .sum();
        self.buffer.room.update(|limit| {
            round_trip.into_iter().for_each(|round_trip| limit.timed(round_trip));
            if !may_grow {
                limit.reset(Instant::now());
            } else if is_scattered {
                limit.hold(records.len(), bytes);
            } else {
                limit.arrived(records.len(), bytes);
            }
        });
    }

    /// Reserves room for records that have arrived without any. Those that get none go back, for other consumers.
    async fn find_room(&self, records: &mut Vec<Polled>) -> OwnedSemaphorePermit {
        let room = &self.buffer.room;
        if records.is_empty() {
            return room.take_free(0);
        }
        if let Ok(places) = timeout(ROOM_WAIT, room.acquire(records.len())).await {
            return places;
        }
        let places = room.take_free(records.len());
        self.group
            .decline(
                self.shard,
                records.drain(places.num_permits()..).map(|polled| polled.delivery.claim).collect(),
            )
            .await;
        places
    }
}

fn follows(before: &Delivery, after: &Delivery) -> bool {
    after.claim.offset.get().checked_sub(before.claim.offset.get()) == after.skipped.checked_add(1)
}

/// Gives each record one permit. Records beyond the requested number get an empty permit.
fn hold(records: Vec<Polled>, places: &mut OwnedSemaphorePermit) -> Vec<Held> {
    let held = |Polled { delivery, entry, source }| {
        Some(Held { delivery, entry, source, place: places.split(places.num_permits().min(1))? })
    };
    records.into_iter().filter_map(held).collect()
}
