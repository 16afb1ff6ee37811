//! Keys and values of one cache. Scope: per handle.
//! Owns: building cache requests and interpreting their responses.
//! Invariants: a write that may have been applied is retried only with its tag, since a second put could overwrite
//! another client's, and a second delete would return a different value.
//! Not here: routing requests (`request`), watching changes (`watch`).

pub(crate) mod keys;
pub(crate) mod watch;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_wire::client::{
    CacheCondition, CacheDelete, CacheDeleteIf, CacheGet, CachePut, CachePutIf, Message, ShardKind,
};
use felix_wire::id::RequestId;
use felix_wire::limits::KEY_LEN_MAX;

use crate::cache::watch::{WatchBuilder, Watched};
use crate::client::Client;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::limits::ZERO_COPY_BYTES;
use crate::name::StreamName;
use crate::request::{Call, Place, Read, Repeat, RequestError};

/// A cache value with its version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// Changes with every write to the key, and does not repeat if the cache is recreated. It is always set.
    pub version: Option<u64>,
}

/// When a conditional put applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The value has this version.
    Version(u64),
}

/// The result of a conditional write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conditional {
    /// The condition held and the change was made.
    pub applied: bool,
    /// The current version, if the key has a value.
    pub version: Option<u64>,
}

/// A handle to a cache. Clones share their state.
///
/// If the response to a write is lost, the write is retried for up to a minute. It is applied once and returns its first
/// result.
///
/// ```no_run
/// # async fn example(client: felix_sdk_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let sessions = client.cache("sessions")?;
/// sessions.put("user/7", "alice", None).await?;
/// assert!(sessions.get("user/7").await?.is_some());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Cache {
    place: Arc<Place>,
}

debug_fields!(Cache { place });

impl Client {
    /// Returns a handle to a cache without contacting the broker. The name is `"cache"` in the client's namespace,
    /// `"namespace/cache"`, or a pair.
    ///
    /// # Errors
    /// [`Error::Config`] if neither the name nor the client has a namespace.
    pub fn cache(&self, name: impl Into<StreamName>) -> Result<Cache, Error> {
        let place = Place::new(self.shared.clone(), name.into(), ShardKind::Cache)?;
        Ok(Cache { place })
    }
}

impl Cache {
    /// Returns a key's value, or `None` if it is absent or expired. A put that is still in flight may or may not be
    /// visible.
    ///
    /// ```no_run
    /// # async fn example(cache: felix_sdk_client::Cache) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(entry) = cache.get("user/7").await? {
    ///     println!("{:?} at version {:?}", entry.value, entry.version);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. A key over 65,535 bytes is `Invalid`.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, RequestError> {
        let call = self.call("cache_get", key).await?;
        let message = |id| {
            let (tenant_id, namespace, cache, key) = self.names(key);
            Message::CacheGet(CacheGet { tenant_id, namespace, cache, key, request_id: Some(id) })
        };
        self.place
            .send(call, message, |response| match response {
                Message::CacheValue(value) => {
                    let version = value.version;
                    Some((
                        value.request_id,
                        value.value.as_ref().map(|value| Entry { value: kept(value), version }),
                    ))
                }
                _ => None,
            })
            .await
    }

    /// Sets a key. The `ttl` starts when the broker receives the put and is rounded up to milliseconds. `None` never
    /// expires, and zero expires at once.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(cache: felix_sdk_client::Cache) -> Result<(), Box<dyn std::error::Error>> {
    /// cache.put("user/7", "alice", Duration::from_secs(900)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestError`]. A key over 65,535 bytes, or a TTL that overflows 64 bits of milliseconds, is `Invalid`.
    ///
    /// # Cancellation
    /// If the future is dropped, the write may still be applied, at most once. Read the key to find out.
    pub async fn put(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        ttl: impl Into<Option<Duration>>,
    ) -> Result<(), RequestError> {
        let (value, ttl_ms) = (value.into(), ttl_ms(ttl.into())?);
        let call = self.call("cache_put", key).await?;
        let message = |id| {
            let (tenant_id, namespace, cache, key) = self.names(key);
            let (value, request_id) = (value.clone(), Some(id));
            Message::CachePut(CachePut { tenant_id, namespace, cache, key, value, request_id, ttl_ms })
        };
        self.write(call, message, |response| match response {
            Message::CacheOk(ok) => Some((Some(ok.request_id), ())),
            _ => None,
        })
        .await
    }

    /// Sets a key if `condition` holds.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(cache: felix_sdk::Cache) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Condition;
    ///
    /// if cache.put_if("lock/report", "worker-1", Duration::from_secs(30), Condition::Absent).await?.applied {
    ///     println!("this worker has the lock for 30 s");
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Cache::put`]. A failed condition is not an error; check [`Conditional::applied`].
    ///
    /// # Cancellation
    /// As [`Cache::put`].
    pub async fn put_if(
        &self,
        key: &str,
        value: impl Into<Bytes>,
        ttl: impl Into<Option<Duration>>,
        condition: Condition,
    ) -> Result<Conditional, RequestError> {
        let (value, ttl_ms) = (value.into(), ttl_ms(ttl.into())?);
        let call = self.call("cache_put_if", key).await?;
        let condition = match condition {
            Condition::Absent => CacheCondition::Absent,
            Condition::Version(version) => CacheCondition::Version(version),
        };
        let message = |request_id| {
            let (tenant_id, namespace, cache, key) = self.names(key);
            let value = value.clone();
            Message::CachePutIf(CachePutIf {
                tenant_id,
                namespace,
                cache,
                key,
                value,
                ttl_ms,
                condition,
                request_id,
            })
        };
        self.write(call, message, conditional).await
    }

    /// Removes a key and returns its previous value. Without `cache.read` on the key, that value is empty.
    ///
    /// ```no_run
    /// # async fn example(cache: felix_sdk_client::Cache) -> Result<(), Box<dyn std::error::Error>> {
    /// let removed = cache.delete("user/7").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Cache::get`].
    ///
    /// # Cancellation
    /// As [`Cache::put`].
    pub async fn delete(&self, key: &str) -> Result<Option<Bytes>, RequestError> {
        let call = self.call("cache_delete", key).await?;
        let message = |id| {
            let (tenant_id, namespace, cache, key) = self.names(key);
            Message::CacheDelete(CacheDelete { tenant_id, namespace, cache, key, request_id: Some(id) })
        };
        self.write(call, message, |response| match response {
            Message::CacheValue(value) => Some((value.request_id, value.value.as_ref().map(kept))),
            _ => None,
        })
        .await
    }

    /// Removes a key whose value has this version.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(cache: felix_sdk::Cache) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Condition;
    ///
    /// let lock = cache.put_if("lock/report", "worker-1", Duration::from_secs(30), Condition::Absent).await?;
    /// if let (true, Some(version)) = (lock.applied, lock.version) {
    ///     // If the lock has expired and another worker has taken it, this changes nothing.
    ///     cache.delete_if("lock/report", version).await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Cache::put_if`].
    ///
    /// # Cancellation
    /// As [`Cache::put`].
    pub async fn delete_if(&self, key: &str, version: u64) -> Result<Conditional, RequestError> {
        let call = self.call("cache_delete_if", key).await?;
        let message = |request_id| {
            let (tenant_id, namespace, cache, key) = self.names(key);
            Message::CacheDeleteIf(CacheDeleteIf { tenant_id, namespace, cache, key, version, request_id })
        };
        self.write(call, message, conditional).await
    }

    /// Builds a watch on one key.
    ///
    /// ```no_run
    /// # async fn example(cache: felix_sdk_client::Cache) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut changes = cache.watch("config/theme").open().await?;
    /// # Ok(()) }
    /// ```
    pub fn watch(&self, key: impl Into<String>) -> WatchBuilder {
        WatchBuilder::new(self.place.clone(), Watched::Key(key.into()))
    }

    /// Builds a watch on every key that starts with `prefix`, which may be empty.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example(cache: felix_sdk::Cache) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::WatchStart;
    ///
    /// let mut changes = cache.watch_prefix("config/").from(WatchStart::Current).open().await?;
    /// # Ok(()) }
    /// ```
    pub fn watch_prefix(&self, prefix: impl Into<String>) -> WatchBuilder {
        WatchBuilder::new(self.place.clone(), Watched::Prefix(prefix.into()))
    }

    /// Returns the cache's shard count.
    ///
    /// # Errors
    /// See [`RequestError`]. The code is `not_found` if the cache does not exist.
    pub async fn shard_count(&self) -> Result<u32, RequestError> {
        self.place.shard_count().await
    }

    /// Sends a write with a tag, which makes it safe to retry.
    async fn write<'m, T: Send + 'static>(
        &self,
        call: Call,
        message: impl Fn(RequestId) -> Message<'m> + Sync,
        read: Read<T>,
    ) -> Result<T, RequestError> {
        let writer = self.place.shared().identity.writers.take();
        self.place.send(Call { repeat: Repeat::Tagged(writer.tag), ..call }, message, read).await
    }

    async fn call(&self, what: &'static str, key: &str) -> Result<Call, RequestError> {
        check_key(key)?;
        Ok(Call::new(what, self.place.shard_of(key.as_bytes()).await?, Repeat::Read))
    }

    fn names<'a>(&'a self, key: &'a str) -> (Cow<'a, str>, Cow<'a, str>, Cow<'a, str>, Cow<'a, str>) {
        names(&self.place, key)
    }
}

/// Copies a small value, which could otherwise keep a much larger receive buffer alive.
fn kept(value: &Bytes) -> Bytes {
    if value.len() < ZERO_COPY_BYTES { Bytes::copy_from_slice(value) } else { value.clone() }
}

/// Tenant, namespace, cache and key.
pub(crate) fn names<'a>(
    place: &'a Place,
    key: &'a str,
) -> (Cow<'a, str>, Cow<'a, str>, Cow<'a, str>, Cow<'a, str>) {
    let name = place.name();
    (place.tenant().into(), name.namespace().into(), name.stream().into(), key.into())
}

/// # Errors `Invalid` if the key is too long.
pub(crate) fn check_key(key: &str) -> Result<(), RequestError> {
    if key.len() > KEY_LEN_MAX {
        return Err(RequestError::invalid(format!(
            "a key of {} bytes is longer than {KEY_LEN_MAX}",
            key.len()
        )));
    }
    Ok(())
}

fn conditional(response: &Message<'_>) -> Option<(Option<RequestId>, Conditional)> {
    match response {
        Message::CacheConditionResult(result) => {
            let (applied, version) = (result.applied, result.version);
            Some((Some(result.request_id), Conditional { applied, version }))
        }
        _ => None,
    }
}

/// Converts to milliseconds, rounding up so that a value never expires early.
///
/// # Errors `Invalid` if the result overflows 64 bits.
fn ttl_ms(ttl: Option<Duration>) -> Result<Option<u64>, RequestError> {
    let Some(ttl) = ttl else { return Ok(None) };
    let millis = u64::try_from(ttl.as_nanos().div_ceil(1_000_000));
    millis.map(Some).map_err(|_| RequestError::invalid("the TTL is too long"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_to_live_is_rounded_up_and_has_a_bound() {
        assert_eq!(ttl_ms(None), Ok(None));
        assert_eq!(ttl_ms(Some(Duration::ZERO)), Ok(Some(0)));
        assert_eq!(ttl_ms(Some(Duration::from_nanos(1))), Ok(Some(1)));
        assert_eq!(ttl_ms(Some(Duration::from_micros(1_500))), Ok(Some(2)));
        assert!(ttl_ms(Some(Duration::MAX)).is_err());
    }
}
