//! Shares a consumer's prefetch limit, or a worker's handlers, between its shards. Scope: per consumer.
//! Owns: one permit for each record that is requested or held.
//! Invariants: shards that have records take turns, a batch at a time; a poll that may wait reserves at most an even
//! share of the base limit, so an idle shard blocks no other.
//! Not here: the size of the limit (`limit`), polling (`poller`).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

use crate::group::limit::Limit;

pub(crate) struct Room {
    permits: Arc<Semaphore>,
    size: Mutex<Size>,
    /// The permits stand for handlers. Polls that wait then hold none.
    pub(super) is_handlers: bool,
    reserving: tokio::sync::Mutex<()>,
    /// Each [`Batch`] holds a receiver.
    batches: watch::Sender<()>,
}

struct Size {
    limit: Limit,
    shards: usize,
    /// The permits that exist. Any above the limit are removed when they become free.
    issued: usize,
}

/// The reservation of a poll that does not wait.
pub(super) struct Batch {
    pub places: OwnedSemaphorePermit,
    _in_flight: watch::Receiver<()>,
}

impl Room {
    pub(super) fn new(limit: Limit, is_handlers: bool) -> Self {
        let (permits, size) = (Arc::new(Semaphore::new(0)), Mutex::new(Size { limit, shards: 1, issued: 0 }));
        Self { permits, size, is_handlers, reserving: Default::default(), batches: Default::default() }
    }

    /// Sets how many shards are polled.
    pub(super) fn set_shards(&self, shards: usize) {
        self.lock().shards = shards.max(1);
        self.resize();
    }

    pub(super) fn is_shared(&self) -> bool {
        self.lock().shards > 1
    }

    /// The most that a poll may reserve if it waits for records.
    pub(super) fn share(&self) -> usize {
        let size = self.lock();
        if self.is_handlers { 1 } else { (size.limit.base() / size.shards).max(1) }
    }

    /// The least that a shard with records asks for. A worker's polls that wait fetch only one record.
    pub(super) fn batch_min(&self) -> usize {
        let size = self.lock();
        if self.is_handlers { (size.limit.base() / size.shards).max(2) } else { 0 }
    }

    /// How many records the consumer may hold however slow it is, if its limit can grow.
    pub(super) fn growing_base(&self) -> Option<usize> {
        let size = self.lock();
        size.limit.can_grow().then(|| size.limit.base().max(size.shards))
    }

    pub(super) fn horizon(&self) -> Duration {
        self.lock().limit.horizon()
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Limit)) {
        change(&mut self.lock().limit);
        self.resize();
    }

    /// Waits for one permit, and takes up to `most`.
    pub(super) async fn reserve(&self, most: usize) -> OwnedSemaphorePermit {
        loop {
            let mut places = self.acquire(1).await;
            if self.resize_holding(&mut places) {
                places.merge(self.take_free(most.min(GROUP_POLL_RECORDS_MAX as usize) - 1));
                return places;
            }
        }
    }

    /// Waits for its turn, and for `wanted` permits. It settles for fewer once no other batch is in flight.
    pub(super) async fn reserve_batch(&self, wanted: usize) -> Batch {
        let _guard = self.reserving.lock().await;
        let mut places = self.reserve(wanted).await;
        let missing = wanted.saturating_sub(places.num_permits());
        let rest = tokio::select! {
            biased;
            () = self.batches.closed() => None,
            rest = self.acquire(missing) => Some(rest),
        };
        places.merge(rest.unwrap_or_else(|| self.take_free(missing)));
        Batch { places, _in_flight: self.batches.subscribe() }
    }

    /// Takes up to `most` permits without waiting.
    pub(super) fn take_free(&self, most: usize) -> OwnedSemaphorePermit {
        loop {
            let free = self.permits.available_permits().min(most);
            if let Ok(places) = self.permits.clone().try_acquire_many_owned(free as u32) {
                return places;
            }
        }
    }

    pub(super) async fn acquire(&self, count: usize) -> OwnedSemaphorePermit {
        self.permits.clone().acquire_many_owned(count as u32).await.expect("the semaphore is never closed")
    }

    /// Returns false if `place` itself was above the limit, and has been removed.
    fn resize_holding(&self, place: &mut OwnedSemaphorePermit) -> bool {
        let mut size = self.lock();
        let fits = self.apply_limit(&mut size);
        if !fits && let Some(surplus) = place.split(1) {
            surplus.forget();
            size.issued -= 1;
        }
        fits
    }

    fn resize(&self) {
        self.apply_limit(&mut self.lock());
    }

    /// Adds or removes free permits. Returns whether none is left above the limit.
    fn apply_limit(&self, size: &mut Size) -> bool {
        let limit = size.limit.records(if self.is_handlers { 1 } else { size.shards }, Instant::now());
        self.permits.add_permits(limit.saturating_sub(size.issued));
        size.issued = limit.max(size.issued) - self.permits.forget_permits(size.issued.saturating_sub(limit));
        size.issued == limit
    }

    fn lock(&self) -> MutexGuard<'_, Size> {
        self.size.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
