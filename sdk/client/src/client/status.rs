//! Whether the client is connected. Scope: one per client.
//! Owns: the task that reconnects an idle client and reports changes.
//! Invariants: the task dials nothing until the application asks for the state or for events; it ends with the client.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Client, Shared};
use crate::backoff::{Backoff, jitter_seed};
use crate::error::Error;
use crate::trace::event;

/// The result of [`Client::connection_state`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionState {
    /// At least one broker is connected. Individual shards may still be unavailable.
    Connected,
    /// No broker is connected, or the token is expired or revoked and has no replacement. The client keeps trying.
    Disconnected,
    /// [`Client::drain`] has started.
    Draining,
    /// The client is closed.
    Closed,
}

/// A change in the client's connectivity. See [`crate::ClientBuilder::on_connection_event`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionEvent {
    /// The client has connected or reconnected.
    Connected,
    /// The client has lost its last connection or its token, with this error.
    Disconnected(Error),
    /// [`Client::close`] or [`Client::drain`] has closed the client.
    Closed,
}

pub(super) type OnEvent = Box<dyn Fn(&ConnectionEvent) + Send + Sync>;

impl Client {
    /// The current state, for example for a readiness probe. A silent broker counts as connected until its connection
    /// [times out](crate::limits::IDLE_TIMEOUT). After the first call, the client reconnects even while it is idle.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(client: felix_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::ConnectionState;
    ///
    /// let is_ready = client.connection_state() == ConnectionState::Connected;
    /// # Ok(()) }
    /// ```
    pub fn connection_state(&self) -> ConnectionState {
        self.shared.status.observed.notify_one();
        if self.shared.closed.load(Ordering::Acquire) {
            ConnectionState::Closed
        } else if self.shared.work.is_draining() {
            ConnectionState::Draining
        } else if self.connection_count() == 0 || self.shared.identity.tokens.unusable.borrow().is_some() {
            ConnectionState::Disconnected
        } else {
            ConnectionState::Connected
        }
    }
}

pub(super) struct Status {
    on_event: Option<OnEvent>,
    observed: Arc<Notify>,
    task: Mutex<JoinSet<()>>,
}

impl Status {
    pub(super) fn new(on_event: Option<OnEvent>) -> Self {
        Self { on_event, observed: Arc::default(), task: Mutex::default() }
    }

    /// Reports the first connection. The task starts here because a probe may run on a thread without a runtime.
    pub(super) fn start(&self, client: Weak<Shared>) {
        self.report(ConnectionEvent::Connected);
        let observed = self.observed.clone();
        if self.on_event.is_some() {
            observed.notify_one();
        }
        self.task.lock().unwrap_or_else(PoisonError::into_inner).spawn(async move {
            observed.notified().await;
            stay_connected(client).await;
        });
    }

    /// Waits for the task to end, so that `Closed` is the last event. Later calls do nothing.
    pub(super) async fn stop(&self) {
        let mut task = std::mem::take(&mut *self.task.lock().unwrap_or_else(PoisonError::into_inner));
        if !task.is_empty() {
            task.shutdown().await;
            self.report(ConnectionEvent::Closed);
        }
    }

    fn report(&self, change: ConnectionEvent) {
        event!(INFO, ?change, "connection state changed");
        if let Some(on_event) = &self.on_event {
            on_event(&change);
        }
    }
}

async fn stay_connected(client: Weak<Shared>) {
    let mut cause = Error::lost("the connection ended");
    let mut down_since = None;
    let mut backoff = Backoff::default();
    while let Some(shared) = client.upgrade().filter(|shared| !shared.closed.load(Ordering::Acquire)) {
        let mut unusable = shared.identity.tokens.unusable.subscribe();
        let lost = shared.live_links().first().map(|link| link.lost());
        let token_error = unusable.borrow().clone();
        if let Some(lost) = lost.filter(|_| token_error.is_none()) {
            if down_since.take().is_some() {
                shared.status.report(ConnectionEvent::Connected);
            }
            drop(shared);
            tokio::select! {
                error = lost => cause = error,
                Ok(()) = unusable.changed() => {}
            }
            backoff.reset();
            continue;
        }
        let since = *down_since.get_or_insert_with(|| {
            shared.status.report(ConnectionEvent::Disconnected(token_error.clone().unwrap_or(cause.clone())));
            Instant::now()
        });
        // Pause first, in case the broker closes every connection at once.
        tokio::time::sleep(backoff.next_delay(jitter_seed())).await;
        let reconnect = async {
            let link = shared.entry().await?;
            // The connection may have outlived the token.
            if token_error.is_some() { link.renew().await } else { Ok(()) }
        };
        if let Err(error) = reconnect.await {
            shared.identity.retrying("connect", error, since.elapsed());
        }
    }
}
