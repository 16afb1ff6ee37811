//! The subscriptions behind event streams. Scope: one `Follower` per event stream of records, one list per process.
//! Invariants: while others wait for memory, the subscription of a client that is not reading is closed, if its stream is
//! durable; it is reopened at the same positions when the client reads again, so the client notices nothing.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};

use felix_sdk_client::{
    Filter, Gap, Positions, RetryClass, Shards, Start, StreamName, SubscribeError, Subscription,
};
use futures::{FutureExt, StreamExt};

use super::call::Admission;
use super::events::{Source, event};
use super::limits::PARK_CHECK;
use super::problem::Problem;
use super::streams::{Missed, Step, cursor, next_step};

/// The followers of durable streams.
#[derive(Default)]
pub struct Followers(Mutex<Vec<Weak<Mutex<State>>>>);

pub struct Follower {
    pub admission: Arc<Admission>,
    pub name: StreamName,
    pub shards: Shards,
    pub filter: Filter,
    /// See [`super::filter::selection`].
    pub selection: Option<u64>,
    /// A record's event has only its own shard's position as its id.
    pub has_shard_ids: bool,
}

enum State {
    Reading {
        subscription: Box<Subscription>,
        /// At the last check an item was waiting, and the client has asked for nothing since.
        is_stalled: bool,
    },
    Parked(Positions),
}

enum Next {
    Event(Option<Result<Vec<u8>, Problem>>),
    Resume(Positions),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Followers {
    /// Call it every [`PARK_CHECK`]. If memory `is_contended`, it parks the followers that have stalled since the last call.
    pub fn check(&self, is_contended: bool) {
        let mut followers = lock(&self.0);
        followers.retain(|state| state.strong_count() > 0);
        let checked = Vec::from_iter(followers.iter().filter(|_| is_contended).filter_map(Weak::upgrade));
        drop(followers);
        for state in checked {
            let mut state = lock(&state);
            match &mut *state {
                State::Reading { subscription, is_stalled: true } => {
                    *state = State::Parked(subscription.positions());
                }
                State::Reading { subscription, is_stalled } => *is_stalled = subscription.has_waiting_item(),
                State::Parked(_) => {}
            }
        }
    }
}

impl State {
    fn reading(subscription: Subscription) -> State {
        State::Reading { subscription: Box::new(subscription), is_stalled: false }
    }
}

impl Follower {
    /// The events of a subscription that was opened for this follower's stream and shards.
    pub fn events(self, subscription: Subscription) -> Source {
        let incarnation = subscription.incarnation();
        let removed = Vec::from_iter(subscription.removed().iter().map(|gap| Ok(gap_event(gap))));
        let state = Arc::new(Mutex::new(State::reading(subscription)));
        if incarnation.is_some() {
            lock(&self.admission.gateway.followers.0).push(Arc::downgrade(&state));
        }
        let next = move |(this, state): (Follower, Arc<Mutex<State>>)| async move {
            let event = loop {
                match poll_fn(|cx| this.poll(&mut lock(&state), cx)).await {
                    Next::Event(event) => break event?,
                    Next::Resume(positions) => match Box::pin(this.resume(positions, incarnation)).await {
                        Ok(subscription) => *lock(&state) = State::reading(subscription),
                        Err(error) => break Err(error.into()),
                    },
                }
            };
            Some((event, (this, state)))
        };
        futures::stream::iter(removed).chain(futures::stream::unfold((self, state), next)).boxed()
    }

    fn poll(&self, state: &mut State, cx: &mut Context<'_>) -> Poll<Next> {
        match state {
            State::Parked(positions) => Poll::Ready(Next::Resume(positions.clone())),
            State::Reading { subscription, is_stalled } => {
                *is_stalled = false;
                pin!(self.next_event(subscription)).poll(cx).map(Next::Event)
            }
        }
    }

    /// Cancel-safe.
    async fn next_event(&self, subscription: &mut Subscription) -> Option<Result<Vec<u8>, Problem>> {
        let mut step = next_step(subscription).await?;
        // A whole cursor is long, and the one of the next event covers this position too.
        while matches!(step, Ok(Step::Passed(_))) && !self.has_shard_ids {
            let Some(Some(later)) = next_step(subscription).now_or_never() else { break };
            step = later;
        }
        let id = |shard| match self.has_shard_ids {
            true => shard_id(subscription, shard),
            false => Some(cursor(subscription.incarnation(), subscription.positions(), self.selection)),
        };
        Some(match step {
            Ok(Step::Record(record)) => Ok(event(None, id(record.shard).as_deref(), &record)),
            Ok(Step::Passed(shard)) => {
                Ok(event(Some("position"), id(shard).as_deref(), &serde_json::json!({})))
            }
            Err(SubscribeError::Gap(gap)) => Ok(gap_event(&gap)),
            Err(error) => Err(error.into()),
        })
    }

    /// Like a subscription that has stayed open, it waits for a shard that is down.
    async fn resume(
        &self,
        positions: Positions,
        incarnation: Option<u64>,
    ) -> Result<Subscription, SubscribeError> {
        loop {
            let builder = self
                .admission
                .caller
                .client
                .subscribe(&self.name)
                .shards(self.shards)
                .filter(self.filter.clone());
            let builder = builder.from(Start::Positions(positions.clone())).incarnation(incarnation);
            match builder.shared_memory(self.admission.reader_memory()).open().await {
                Err(error) if error.retry_class() == RetryClass::Retry => {
                    tokio::time::sleep(PARK_CHECK).await
                }
                opened => return opened,
            }
        }
    }
}

fn gap_event(gap: &Gap) -> Vec<u8> {
    event(Some("gap"), None, &Missed::from(gap))
}

/// The one entry of the cursor that a record of this shard has changed. The `+` keeps it from passing for a cursor.
fn shard_id(subscription: &Subscription, shard: u32) -> Option<String> {
    Some(format!("+{}", Positions([(shard, subscription.shard_progress(shard)?.next?)].into())))
}
