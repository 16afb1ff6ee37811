//! Counters of one cache. Scope: per handle.
//! Owns: the idempotent producers that make a retried add count once.
//! Not here: routing requests (`request`).

use std::sync::Arc;

use felix_wire::client::{CounterAdd, CounterGet, Message, ShardKind};
use felix_wire::features::Features;
use felix_wire::id::RequestId;

use crate::cache::{check_key, names};
use crate::client::Client;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::name::StreamName;
use crate::request::{Call, Numbers, Place, Repeat, RequestError, Written};

/// A handle to a cache's counters. Clones share their state.
#[derive(Clone)]
pub struct Counters {
    pub(crate) place: Arc<Place>,
    numbers: Arc<Numbers>,
}

debug_fields!(Counters { place });

impl Client {
    /// Returns a handle to a cache's counters without contacting the broker. Counter keys are separate from the
    /// cache's keys.
    ///
    /// # Errors
    /// [`Error::Config`] if neither the name nor the client has a namespace.
    pub fn counters(&self, cache: impl Into<StreamName>) -> Result<Counters, Error> {
        let place = Place::new(self.shared.clone(), cache.into(), ShardKind::Cache)?;
        Ok(Counters { place, numbers: Arc::default() })
    }
}

impl Counters {
    /// Adds to a counter, which starts at 0, and returns the new sum. If the response is lost, the add is retried and
    /// counts once; with a broker that lacks idempotent adds, its outcome is unknown.
    ///
    /// # Errors
    /// See [`RequestError`]. An add that would overflow 64 bits is refused and changes nothing.
    pub async fn add(&self, key: &str, delta: i64) -> Result<i64, RequestError> {
        check_key(key)?;
        let shard = self.place.shard_of(key.as_bytes()).await?;
        let call = Call::new("counter_add", Features::COUNTERS, shard, Repeat::Twice);
        let message = |request_id, number: Option<_>| {
            let (tenant_id, namespace, cache, key) = names(&self.place, key);
            let (producer_id, sequence) = number.unzip();
            Message::CounterAdd(CounterAdd {
                tenant_id,
                namespace,
                cache,
                key,
                delta,
                request_id,
                producer_id,
                sequence,
            })
        };
        match self.numbers.write(&self.place, call, message, value).await? {
            Written::Answer(Some(sum)) => Ok(sum),
            Written::Answer(None) => Err(unknown("the response to counter_add has no sum")),
            Written::OffsetMismatch(_) => {
                Err(unknown("the response to counter_add has an unexpected offset"))
            }
        }
    }

    /// Returns the sum, or `None` if the counter was never written.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn get(&self, key: &str) -> Result<Option<i64>, RequestError> {
        check_key(key)?;
        let shard = self.place.shard_of(key.as_bytes()).await?;
        let call = Call::new("counter_get", Features::COUNTERS, shard, Repeat::Read);
        let message = |request_id| {
            let (tenant_id, namespace, cache, key) = names(&self.place, key);
            Message::CounterGet(CounterGet { tenant_id, namespace, cache, key, request_id })
        };
        self.place.answer(call, message, value).await
    }

    /// Deletes a counter, and returns its last sum, or `None` if it did not exist. The next add starts from 0.
    ///
    /// # Errors
    /// See [`RequestError`]. If the response is lost, the outcome is unknown.
    pub async fn delete(&self, key: &str) -> Result<Option<i64>, RequestError> {
        check_key(key)?;
        let shard = self.place.shard_of(key.as_bytes()).await?;
        let call = Call::new("counter_delete", Features::COUNTER_DELETE, shard, Repeat::Twice);
        let message = |request_id| {
            let (tenant_id, namespace, cache, key) = names(&self.place, key);
            Message::CounterDelete(CounterGet { tenant_id, namespace, cache, key, request_id })
        };
        self.place.answer(call, message, value).await
    }
}

fn value(answer: &Message<'_>) -> Option<(Option<RequestId>, Option<i64>)> {
    match answer {
        Message::CounterValue(value) => Some((Some(value.request_id), value.value)),
        _ => None,
    }
}

fn unknown(cause: &str) -> RequestError {
    RequestError::OutcomeUnknown { cause: cause.to_owned(), refusal: None }
}
