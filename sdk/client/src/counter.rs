//! Counters of one cache. Scope: per handle.
//! Owns: the idempotent producers that make a retried add count once.
//! Not here: routing requests (`request`).

use std::sync::Arc;

use bytes::Bytes;
use felix_wire::client::{CounterAdd, CounterGet, Message, ShardKind};
use felix_wire::id::RequestId;

use crate::cache::{check_key, names};
use crate::client::Client;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::name::StreamName;
use crate::record::check_id;
use crate::request::{Call, Once, Place, Producers, Repeat, RequestError, Written};

/// A handle to a cache's counters. Clones share their state.
///
/// ```no_run
/// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let totals = client.counters("totals")?;
/// totals.add("visits", 1).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Counters {
    pub(crate) place: Arc<Place>,
    producers: Arc<Producers>,
}

debug_fields!(Counters { place });

/// The result of [`Counters::add_once`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Added {
    /// The sum right after the first add with this id.
    pub sum: i64,
    /// An earlier call had the same id, so this one added nothing.
    pub duplicate: bool,
}

impl Client {
    /// Returns a handle to a cache's counters without contacting the broker. Counter keys are separate from the
    /// cache's keys.
    ///
    /// # Errors
    /// [`Error::Config`] if neither the name nor the client has a namespace.
    pub fn counters(&self, cache: impl Into<StreamName>) -> Result<Counters, Error> {
        let place = Place::new(self.shared.clone(), cache.into(), ShardKind::Cache)?;
        Ok(Counters { place, producers: Arc::default() })
    }
}

impl Counters {
    /// Adds to a counter, which starts at 0, and returns the new sum. If the response is lost, the add is retried and
    /// counts once.
    ///
    /// ```no_run
    /// # async fn example(counters: felix_sdk_client::Counters) -> Result<(), Box<dyn std::error::Error>> {
    /// let in_stock = counters.add("stock/42", -3).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. An add that would overflow 64 bits is refused and changes nothing.
    ///
    /// # Cancellation
    /// If the future is dropped, the add may still count, at most once. Use [`Counters::add_once`] to repeat it safely.
    pub async fn add(&self, key: &str, delta: i64) -> Result<i64, RequestError> {
        Ok(self.send_add(key, delta, None).await?.sum)
    }

    /// Like [`Counters::add`], unless an add to this counter had the same `id` within the cache's deduplication window,
    /// which is 10 minutes by default. The id has 1 to 128 bytes.
    ///
    /// ```no_run
    /// # async fn example(counters: felix_sdk_client::Counters) -> Result<(), Box<dyn std::error::Error>> {
    /// let first = counters.add_once("paid", 30, "payment-1").await?;
    /// let repeat = counters.add_once("paid", 30, "payment-1").await?;
    /// assert!(repeat.duplicate && repeat.sum == first.sum);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Counters::add`]. It fails if the cluster does not support ids.
    ///
    /// # Cancellation
    /// If the future is dropped, the add may still count. It is safe to repeat the call with the same id.
    pub async fn add_once(&self, key: &str, delta: i64, id: impl AsRef<[u8]>) -> Result<Added, RequestError> {
        check_id(id.as_ref()).map_err(RequestError::invalid)?;
        self.send_add(key, delta, Some(Bytes::copy_from_slice(id.as_ref()))).await
    }

    async fn send_add(&self, key: &str, delta: i64, id: Option<Bytes>) -> Result<Added, RequestError> {
        check_key(key)?;
        let shard = self.place.shard_of(key.as_bytes()).await?;
        let call = Call::new("counter_add", shard, Repeat::Same);
        let message = |request_id, (producer_id, sequence)| {
            let (tenant_id, namespace, cache, key) = names(&self.place, key);
            Message::CounterAdd(CounterAdd {
                tenant_id,
                namespace,
                cache,
                key,
                delta,
                request_id,
                producer_id: Some(producer_id),
                sequence: Some(sequence),
                id: id.clone(),
            })
        };
        match self.producers.write(&self.place, call, message, added).await? {
            Written::Success(Once { result: Some(sum), duplicate }) => Ok(Added { sum, duplicate }),
            Written::Success(_) => Err(unknown("the response to counter_add has no sum")),
            Written::OffsetMismatch(_) => {
                Err(unknown("the response to counter_add has an unexpected offset"))
            }
            Written::Outdated(refusal) => Err(RequestError::Refused(refusal)),
        }
    }

    /// Returns the sum, or `None` if the counter was never written.
    ///
    /// ```no_run
    /// # async fn example(counters: felix_sdk_client::Counters) -> Result<(), Box<dyn std::error::Error>> {
    /// let visits = counters.get("visits").await?.unwrap_or(0);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn get(&self, key: &str) -> Result<Option<i64>, RequestError> {
        check_key(key)?;
        let shard = self.place.shard_of(key.as_bytes()).await?;
        let call = Call::new("counter_get", shard, Repeat::Read);
        let message = |request_id| {
            let (tenant_id, namespace, cache, key) = names(&self.place, key);
            Message::CounterGet(CounterGet { tenant_id, namespace, cache, key, request_id })
        };
        self.place.send(call, message, value).await
    }

    /// Deletes a counter, and returns its last sum, or `None` if it did not exist. The next add starts from 0.
    ///
    /// ```no_run
    /// # async fn example(counters: felix_sdk_client::Counters) -> Result<(), Box<dyn std::error::Error>> {
    /// let last_sum = counters.delete("visits").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. If the response is lost, the outcome is unknown.
    ///
    /// # Cancellation
    /// If the future is dropped, the counter may still be deleted.
    pub async fn delete(&self, key: &str) -> Result<Option<i64>, RequestError> {
        check_key(key)?;
        let shard = self.place.shard_of(key.as_bytes()).await?;
        let call = Call::new("counter_delete", shard, Repeat::Twice);
        let message = |request_id| {
            let (tenant_id, namespace, cache, key) = names(&self.place, key);
            Message::CounterDelete(CounterGet { tenant_id, namespace, cache, key, request_id })
        };
        self.place.send(call, message, value).await
    }
}

fn value(response: &Message<'_>) -> Option<(Option<RequestId>, Option<i64>)> {
    match response {
        Message::CounterValue(value) => Some((Some(value.request_id), value.value)),
        _ => None,
    }
}

fn added(response: &Message<'_>) -> Option<(Option<RequestId>, Once<Option<i64>>)> {
    let Message::CounterValue(sum) = response else { return None };
    Some((Some(sum.request_id), Once { result: sum.value, duplicate: sum.duplicate }))
}

fn unknown(cause: &str) -> RequestError {
    RequestError::OutcomeUnknown { cause: cause.to_owned(), refusal: None }
}
