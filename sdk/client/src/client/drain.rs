//! Closes a client after its work is done. Scope: one per client.
//! Owns: the list of publishers and the count of requests in flight.
//! Invariants: a drain interrupts no write, and new work cannot delay it indefinitely.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use super::Client;
use crate::error::{Error, PublishError};
use crate::publish::{Core, Unreported};
use crate::trace::event;

/// How often a drain checks for requests in flight. Polling spares every request a notification.
const IDLE_CHECK: Duration = Duration::from_millis(5);

impl Client {
    /// Flushes and closes every publisher, including dropped ones, waits for requests in flight, and closes the client.
    ///
    /// New sends fail at once. New requests, such as acks, are accepted until none is in flight, for at most
    /// [`Deadlines::request`](crate::Deadlines::request). The drain does not wait for subscriptions, watches, long polls
    /// or running handlers, so stop workers first.
    ///
    /// During an outage, it lasts until the retries end. To limit that, wrap it in a timeout and then call
    /// [`Client::close`]. A cancelled drain can also be called again.
    ///
    /// ```no_run
    /// # async fn example(client: felix_sdk_client::Client, publisher: felix_sdk_client::Publisher)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// publisher.send("shutting down", None).await?;
    /// client.drain().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Publisher::flush`](crate::Publisher::flush), over all publishers. The client is closed even then. Requests
    /// return their errors to their own callers.
    pub async fn drain(&self) -> Result<(), PublishError> {
        let work = &self.shared.work;
        work.draining.store(true, SeqCst);
        let publishers = work.live_publishers();
        publishers.iter().for_each(|publisher| publisher.close());
        for publisher in publishers {
            if let Err(error) = publisher.flush().await {
                event!(WARN, stream = publisher.name().stream(), %error, "a publish failed");
                work.unreported.keep(error);
            }
        }
        // One call can make several requests in a row, so rejecting new requests at once would fail calls in flight.
        drop(tokio::time::timeout(self.shared.identity.deadlines.request, work.idle()).await);
        work.rejecting.store(true, SeqCst);
        work.idle().await;
        self.close().await;
        work.unreported.take().map_or(Ok(()), Err)
    }
}

/// The work that a drain waits for.
#[derive(Default)]
pub(crate) struct Work {
    publishers: Mutex<Vec<Weak<Core>>>,
    /// Failures left by publishers that have ended.
    pub(crate) unreported: Arc<Unreported>,
    requests: AtomicUsize,
    /// New publishers are rejected.
    draining: AtomicBool,
    /// New requests are rejected too.
    rejecting: AtomicBool,
}

impl Work {
    pub(crate) fn add_publisher(&self, publisher: &Arc<Core>) -> Result<(), Error> {
        let publishers = &mut *self.publishers.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_draining() {
            return Err(Error::Closed);
        }
        super::push_weak(publishers, publisher);
        Ok(())
    }

    pub(crate) fn begin_request(&self) -> Result<InFlight<'_>, Error> {
        // Count first, so that either the drain sees the request or the request sees the drain.
        self.requests.fetch_add(1, SeqCst);
        let request = InFlight(self);
        if self.rejecting.load(SeqCst) { Err(Error::Closed) } else { Ok(request) }
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining.load(SeqCst)
    }

    fn live_publishers(&self) -> Vec<Arc<Core>> {
        self.publishers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    async fn idle(&self) {
        while self.requests.load(SeqCst) > 0 {
            tokio::time::sleep(IDLE_CHECK).await;
        }
    }
}

/// Delays a drain until dropped.
pub(crate) struct InFlight<'a>(&'a Work);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, SeqCst);
    }
}
