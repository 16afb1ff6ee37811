//! The request streams of one connection. Scope: per connection and kind of request.
//! Owns: the streams, and their limits on requests in flight.
//! Invariants: a stream has a window of prompt requests in flight, or one that may wait; requests beyond
//! the pool's capacity wait in their callers' tasks, so nothing queues here; a request that names its shard shares a
//! stream with another shard's only if no stream is left.
//! Not here: what a stream's task does (`stream`).

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::connection::{Link, StreamPermit};
use crate::error::Error;
use crate::limits::{
    ORDERED_REQUESTS_PER_STREAM, ORDERED_STREAMS_PER_CONNECTION, SHARED_OWN_STREAMS,
    WAITING_STREAMS_PER_CONNECTION,
};
use crate::request::stream::{RequestStream, Room};

/// How long a request may take at the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// It is answered as soon as possible.
    Prompt,
    /// It may wait for an event, so no other request may queue behind it.
    Waiting,
}

/// A set of request streams that are opened on demand.
pub(crate) struct Pool {
    /// The stream that was last taken while idle comes last. Those with a stalled request therefore drift to the front.
    entries: Mutex<Vec<Entry>>,
    /// One permit per slot, over all streams.
    gate: Arc<Semaphore>,
    /// Limits concurrent opens. If a stream has room for many requests, the others wait for it instead of opening more.
    opening: Semaphore,
    streams: usize,
    window: usize,
}

struct Entry {
    stream: Arc<RequestStream>,
    /// The shard of the request that took it while it was idle.
    shard: Option<u32>,
}

impl Pool {
    fn new(streams: usize, window: usize) -> Self {
        Self {
            entries: Mutex::default(),
            gate: Arc::new(Semaphore::new(streams * window)),
            opening: Semaphore::new(if window == 1 { streams } else { 1 }),
            streams,
            window,
        }
    }

    /// A stream with room for one more request. Waits if the pool is full. A new stream keeps `permit`.
    ///
    /// # Errors The error from opening a stream.
    pub(crate) async fn room(
        &self,
        link: &Link,
        permit: StreamPermit,
        shard: Option<u32>,
    ) -> Result<(Arc<RequestStream>, Room), Error> {
        let mut slot = self.gate.clone().acquire_owned().await.map_err(|_| Error::Closed)?;
        match self.find(slot, shard) {
            Ok(found) => return Ok(found),
            Err(back) => slot = back,
        }
        let _opening = self.opening.acquire().await.map_err(|_| Error::Closed)?;
        match self.find(slot, shard) {
            Ok(found) => return Ok(found),
            Err(back) => slot = back,
        }
        let stream = Arc::new(RequestStream::start(link.open_on(permit).await?, self.window));
        let no_room = |_| Error::NoStream { message: "a new stream has no room".to_owned() };
        let room = stream.room(slot).map_err(no_room)?;
        self.lock().push(Entry { stream: stream.clone(), shard });
        Ok((stream, room))
    }

    fn find(
        &self,
        slot: OwnedSemaphorePermit,
        shard: Option<u32>,
    ) -> Result<(Arc<RequestStream>, Room), OwnedSemaphorePermit> {
        let mut entries = self.lock();
        entries.retain(|entry| entry.stream.is_open());
        let may_share = shard.is_none() || entries.len() >= self.streams;
        let of_shard = entries.iter().rposition(|entry| entry.shard == shard && entry.stream.has_room());
        let found = of_shard.or_else(|| entries.iter().rposition(|entry| entry.stream.is_idle()));
        let found = found.or_else(|| entries.iter().rposition(|entry| may_share && entry.stream.has_room()));
        let Some(at) = found else { return Err(slot) };
        let stream = entries[at].stream.clone();
        if stream.is_idle() {
            entries[at].shard = shard;
            entries[at..].rotate_left(1);
        }
        stream.room(slot).map(|room| (stream, room))
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection's pools for prompt and for waiting requests.
pub(crate) struct Pools {
    prompt: Pool,
    waiting: Pool,
}

impl Pools {
    /// On a shared connection, the pools leave a guaranteed stream for lookups.
    pub(crate) fn new(is_shared: bool) -> Self {
        let streams = if is_shared { SHARED_OWN_STREAMS - 1 } else { ORDERED_STREAMS_PER_CONNECTION };
        Self {
            prompt: Pool::new(streams, ORDERED_REQUESTS_PER_STREAM),
            waiting: Pool::new(WAITING_STREAMS_PER_CONNECTION, 1),
        }
    }

    /// Whether the connection has carried a poll.
    pub(crate) fn has_polled(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    /// Whether further polls may soon have to wait for a stream.
    pub(crate) fn is_crowded(&self) -> bool {
        self.waiting.gate.available_permits() < WAITING_STREAMS_PER_CONNECTION / 4
    }

    pub(crate) fn of(&self, pace: Pace) -> &Pool {
        match pace {
            Pace::Prompt => &self.prompt,
            Pace::Waiting => &self.waiting,
        }
    }
}
