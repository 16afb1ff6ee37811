//! Shares the prefetch buffer between the pollers and the taker, and sends its extensions and releases.
//! Scope: per consumer.
//! Not here: deciding which claims to extend or release (`prefetch`).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use felix_wire::error_code::ErrorCode;
use felix_wire::id::LeaseId;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::group::limit::Limit;
use crate::group::prefetch::{CHECKS_PER_TIMEOUT, Held, Prefetch, SURPLUS_AGE, Taker, Ticket};
use crate::group::room::Room;
use crate::group::{Claim, Group};

/// The longest claim that brokers grant.
const VISIBILITY_MAX: Duration = Duration::from_secs(12 * 3_600);
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(5);

struct State {
    prefetch: Prefetch,
    taker: Option<Waker>,
    polled: bool,
}

/// A consumer's prefetch buffer, shared between its tasks.
pub(crate) struct Buffer {
    group: Group,
    pub(super) room: Room,
    state: Mutex<State>,
    /// Wakes tasks that wait for a ticket or for releases.
    changed: Notify,
    /// Wakes [`Buffer::hold_claims`] early.
    check: Notify,
    /// Releases also start from `Drop`, which may run outside the runtime.
    runtime: Handle,
}

impl Buffer {
    pub(super) fn new(group: Group, taker: Taker, limit: Limit) -> Arc<Self> {
        let state = Mutex::new(State { prefetch: Prefetch::new(taker), taker: None, polled: false });
        let (changed, check) = (Notify::new(), Notify::new());
        let room = Room::new(limit, group.worker.is_some());
        Arc::new(Self { group, room, state, changed, check, runtime: Handle::current() })
    }

    /// Waits until a poll may start.
    pub(super) async fn ticket(&self) -> Ticket {
        self.until(Prefetch::ticket).await
    }

    /// A ticket, if a poll may start now.
    pub(super) fn try_ticket(&self) -> Option<Ticket> {
        self.lock().prefetch.ticket()
    }

    /// Adds the result of a poll.
    pub(super) fn push(self: &Arc<Self>, ticket: Ticket, shard: u32, records: Vec<Held>) {
        let attempts_max = self.group.pinned().as_ref().map(|pinned| pinned.attempts_max);
        let lease = records.first().and_then(|held| held.delivery.claim.lease);
        let doubted = self.change(|prefetch| {
            match lease.is_none_or(|lease| self.group.unsettled.has_lease(lease)) {
                true => prefetch.push(ticket, shard, records, attempts_max, Instant::now()),
                false => prefetch.release(records),
            }
            prefetch.is_doubted()
        });
        // The broker's visibility timeout is known from the first poll on.
        if !std::mem::replace(&mut self.lock().polled, true) || doubted {
            self.check.notify_one();
        }
    }

    /// See [`Prefetch::pop`]. Unless it returns a record, the task is woken when one may be available.
    pub(super) fn pop(&self, keep: bool, cx: &Context<'_>) -> Poll<Option<Held>> {
        let mut state = self.lock();
        let popped = state.prefetch.pop(keep);
        if !matches!(popped, Poll::Ready(Some(_))) {
            state.taker = Some(cx.waker().clone());
            self.changed.notify_waiters();
        }
        popped
    }

    /// Releases the records of a lease that is ending.
    pub(super) fn release_lease(self: &Arc<Self>, lease: LeaseId) {
        self.change(|prefetch| prefetch.release_lease(lease));
    }

    /// Waits until no release is in flight.
    pub(super) async fn released(&self) {
        self.until(|prefetch| (!prefetch.is_releasing()).then_some(())).await;
    }

    /// Extends waiting claims until the task is aborted.
    pub(super) async fn hold_claims(self: Arc<Self>) {
        let mut stale = self.group.unsettled.watch_stale();
        loop {
            let visibility = self.group.claim_time().min(VISIBILITY_MAX);
            if let Some(base) = self.room.growing_base() {
                self.change(|prefetch| prefetch.release_surplus(base, Instant::now()));
            }
            let due = self.change(|prefetch| prefetch.due(visibility, Instant::now()));
            if !due.is_empty() {
                // The extra half leaves a whole timeout for the work, whenever the record is taken.
                let lost = self.extend(due, visibility * 3 / 2).await;
                self.change(|prefetch| prefetch.extended(lost));
            }
            tokio::select! {
                () = tokio::time::sleep((visibility / CHECKS_PER_TIMEOUT).clamp(CHECK_INTERVAL_MIN, SURPLUS_AGE)) => {}
                () = self.check.notified() => {}
                _ = stale.changed() => self.change(Prefetch::doubt),
            }
        }
    }

    /// Returns the claims that the broker does not know.
    async fn extend(&self, claims: Vec<Claim>, by: Duration) -> Vec<Claim> {
        let mut requests = JoinSet::new();
        for claim in claims {
            let group = self.group.clone();
            requests.spawn(async move { (claim, group.extend(claim, by).await) });
        }
        let mut stale = Vec::new();
        while let Some(response) = requests.join_next().await {
            if let Ok((claim, Err(error))) = response
                && matches!(error.code(), Some(ErrorCode::StaleClaim | ErrorCode::InvalidRequest))
            {
                self.group.unsettled.settled(claim);
                stale.push(claim);
            }
        }
        stale
    }

    /// Changes the buffer, sends the releases that result and wakes the waiting tasks.
    pub(super) fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut Prefetch) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state.prefetch);
        let (releases, taker) = (state.prefetch.take_releases(), state.taker.take());
        drop(state);
        releases.into_iter().for_each(|claim| self.release(claim));
        self.changed.notify_waiters();
        if let Some(taker) = taker {
            taker.wake();
        }
        result
    }

    fn release(self: &Arc<Self>, claim: Claim) {
        let buffer = Arc::clone(self);
        self.runtime.spawn(async move {
            // A claim that cannot be released expires.
            drop(buffer.group.release(claim).await);
            buffer.change(Prefetch::released);
        });
    }

    async fn until<T>(&self, ready: impl Fn(&Prefetch) -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = ready(&self.lock().prefetch) {
                return found;
            }
            changed.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
