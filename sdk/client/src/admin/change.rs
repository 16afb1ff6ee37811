//! Changes, grows and deletes streams and caches. Scope: per request.
//! Invariants: a setting that a change does not name keeps its effect; every request is safe to repeat.

use std::time::Duration;

use felix_control::{self as wire, Cleanup, CleanupPolicy, Retention, StreamPatch};
use felix_wire::compression::Compression;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{Instant, sleep};
use ureq::http::Method;

use super::{Admin, AdminError, Resource, of_cache, of_stream, whole_seconds};

/// How long [`Admin::grow_stream`] waits for the new shards, and how often it checks.
const GROWTH_WAIT: Duration = Duration::from_secs(30);
const GROWTH_POLL: Duration = Duration::from_millis(100);

/// The settings to change with [`Admin::update_stream`]. The others stay as they are.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct StreamUpdate {
    patch: StreamPatch,
    /// The limits that were named.
    limits: Retention,
    local_limits: Retention,
    tier_limits: Retention,
}

/// The settings to change with [`Admin::update_cache`]. The others stay as they are.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct CacheUpdate(wire::CachePatch);

impl StreamUpdate {
    pub fn new() -> StreamUpdate {
        StreamUpdate::default()
    }

    /// Sets the age limit of a durable stream's whole log; `None` lifts it. Lowering it permanently removes older records.
    pub fn max_age(mut self, age: impl Into<Option<Duration>>) -> StreamUpdate {
        self.limits.max_age_seconds = limit(age.into().map(|age| age.as_secs().max(1)));
        self
    }

    /// Sets the size limit of each shard's whole log; `None` lifts it. Lowering it permanently removes records.
    pub fn max_bytes(mut self, bytes: impl Into<Option<u64>>) -> StreamUpdate {
        self.limits.max_size_bytes = limit(bytes.into());
        self
    }

    /// Sets how long the records of a stream that has a tier stay on the brokers' disks; `None` lifts that limit.
    pub fn local_max_age(mut self, age: impl Into<Option<Duration>>) -> StreamUpdate {
        self.local_limits.max_age_seconds = limit(age.into().map(|age| age.as_secs().max(1)));
        self
    }

    /// Like [`StreamUpdate::local_max_age`], for the size of each shard.
    pub fn local_max_bytes(mut self, bytes: impl Into<Option<u64>>) -> StreamUpdate {
        self.local_limits.max_size_bytes = limit(bytes.into());
        self
    }

    /// Sets the age limit of the whole history of a stream that has a tier. With it, [`StreamUpdate::max_age`] and
    /// [`StreamUpdate::max_bytes`] limit only the local records.
    pub fn tier_max_age(mut self, age: impl Into<Option<Duration>>) -> StreamUpdate {
        self.tier_limits.max_age_seconds = limit(age.into().map(|age| age.as_secs().max(1)));
        self
    }

    /// Like [`StreamUpdate::tier_max_age`], for the size of each shard.
    pub fn tier_max_bytes(mut self, bytes: impl Into<Option<u64>>) -> StreamUpdate {
        self.tier_limits.max_size_bytes = limit(bytes.into());
        self
    }

    /// See [`NewCache::dedup_window`](super::NewCache::dedup_window).
    pub fn dedup_window(mut self, window: Duration) -> StreamUpdate {
        self.patch.dedup_window_seconds = Some(whole_seconds(window));
        self
    }

    /// See [`CacheUpdate::replicas`]. Only a durable stream is replicated.
    pub fn replicas(mut self, replicas: u32) -> StreamUpdate {
        self.patch.replication_factor = Some(replicas);
        self
    }

    /// Sets how publishers compress new records.
    pub fn compression(mut self, compression: Compression) -> StreamUpdate {
        self.patch.compression = Some(compression);
        self
    }

    /// The control plane replaces both limits at once, so the one that was not named is copied from `held`.
    fn into_patch(self, held: &wire::Stream) -> Result<StreamPatch, AdminError> {
        let (mut patch, name) = (self.patch, &held.stream);
        let [has_limits, has_local, has_tier_limits] =
            [self.limits, self.local_limits, self.tier_limits].map(|named| named != Retention::default());
        if has_limits && !held.durable {
            return Err(AdminError::Config(format!(
                "`{name}` is not durable, so it has no retention limits"
            )));
        }
        patch.cleanup = (has_limits && held.cleanup.policy == CleanupPolicy::Compact)
            .then_some(Cleanup { policy: CleanupPolicy::CompactDelete, ..held.cleanup });
        let own = held.active_retention();
        match held.active_tier() {
            None if has_local || has_tier_limits => {
                return Err(AdminError::Config(format!("`{name}` has no tier")));
            }
            None => patch.retention = has_limits.then(|| over(self.limits, own)),
            Some(tier) if has_limits || has_local || has_tier_limits => {
                let whole =
                    over(if has_tier_limits { self.tier_limits } else { self.limits }, tier.retention);
                let local = if has_tier_limits {
                    over(self.limits, own)
                } else {
                    own.following(tier.retention, whole)
                };
                patch.retention =
                    Some(over(self.local_limits, local)).filter(|local| *local != held.retention);
                patch.tier = Some(wire::Tier::limited(&tier.store, whole));
            }
            Some(_) => {}
        }
        Ok(patch)
    }
}

/// The limits that are `named`, and otherwise those that are `held`.
pub(super) fn over(named: Retention, held: Retention) -> Retention {
    Retention {
        max_age_seconds: named.max_age_seconds.or(held.max_age_seconds),
        max_size_bytes: named.max_size_bytes.or(held.max_size_bytes),
    }
}

impl CacheUpdate {
    pub fn new() -> CacheUpdate {
        CacheUpdate::default()
    }

    /// See [`NewCache::dedup_window`](super::NewCache::dedup_window).
    pub fn dedup_window(mut self, window: Duration) -> CacheUpdate {
        self.0.dedup_window_seconds = Some(whole_seconds(window));
        self
    }

    /// Sets the replica count. Several replicas use `quorum` consistency, unless `leader` was chosen by name. The brokers
    /// copy the shards in the background.
    pub fn replicas(mut self, replicas: u32) -> CacheUpdate {
        self.0.replication_factor = Some(replicas);
        self
    }
}

impl Admin {
    /// Changes a stream's settings, and returns the stream.
    ///
    /// ```no_run
    /// # async fn example(admin: felix_sdk_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// # use felix_sdk_client as felix_sdk;
    /// use felix_sdk::admin::StreamUpdate;
    /// use std::time::Duration;
    ///
    /// let update = StreamUpdate::new().dedup_window(Duration::from_secs(3_600)).max_bytes(None);
    /// admin.update_stream("orders", update).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Config`] for a limit that the stream cannot have, or a control plane that is too old.
    pub async fn update_stream(&self, name: &str, update: StreamUpdate) -> Result<Resource, AdminError> {
        let patch = update.into_patch(&self.get_stream(name).await?)?;
        let stream = self.patch_stream(name, &patch).await?;
        Ok(of_stream(stream))
    }

    /// Adds shards until the stream has `shards`, and waits until they accept records. **This cannot be undone.**
    /// Each key's records stay in order, and running clients find the new shards by themselves. A group's lag in a new
    /// shard is counted from its first poll there.
    ///
    /// ```no_run
    /// # async fn example(admin: felix_sdk_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let orders = admin.stream("orders").await?;
    /// admin.grow_stream("orders", orders.shards.max(8)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Refused`] if the stream has more shards, has commits, is compacted or has a shard that is down.
    /// [`AdminError::OutcomeUnknown`] after 30 s; the control plane continues, and a repeated call waits again.
    pub async fn grow_stream(&self, name: &str, shards: u32) -> Result<Resource, AdminError> {
        let patch = StreamPatch { shards: Some(shards), ..StreamPatch::default() };
        let (mut stream, deadline) = (self.patch_stream(name, &patch).await?, Instant::now() + GROWTH_WAIT);
        while stream.open_shards() < shards {
            if Instant::now() >= deadline {
                return Err(AdminError::OutcomeUnknown(format!(
                    "`{name}` is still adding shards, and continues by itself; see `felix cluster health`"
                )));
            }
            sleep(GROWTH_POLL).await;
            // The request has been applied, so a failed check must not be reported as a refusal.
            stream = self.get_stream(name).await.unwrap_or(stream);
        }
        Ok(of_stream(stream))
    }

    /// Permanently deletes a stream with its records, its groups and its history in a tier.
    ///
    /// ```no_run
    /// # async fn example(admin: felix_sdk_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// match admin.delete_stream("scratch").await {
    ///     Err(error) if error.is_not_found() => println!("already deleted"),
    ///     deleted => deleted?,
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn delete_stream(&self, name: &str) -> Result<(), AdminError> {
        self.call::<IgnoredAny>(Method::DELETE, self.item("streams", name)?, None).await.map(drop)
    }

    /// Changes a cache's settings, and returns the cache.
    ///
    /// ```no_run
    /// # async fn example(admin: felix_sdk_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// # use felix_sdk_client as felix_sdk;
    /// admin.update_cache("sessions", felix_sdk::admin::CacheUpdate::new().replicas(3)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn update_cache(&self, name: &str, update: CacheUpdate) -> Result<Resource, AdminError> {
        let cache: wire::Cache =
            self.call(Method::PATCH, self.item("caches", name)?, Some(json!(update.0))).await?;
        Ok(of_cache(cache))
    }

    /// Permanently deletes a cache with its values and counters.
    ///
    /// ```no_run
    /// # async fn example(admin: felix_sdk_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// admin.delete_cache("sessions").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn delete_cache(&self, name: &str) -> Result<(), AdminError> {
        self.call::<IgnoredAny>(Method::DELETE, self.item("caches", name)?, None).await.map(drop)
    }

    async fn patch_stream(&self, name: &str, patch: &StreamPatch) -> Result<wire::Stream, AdminError> {
        self.call(Method::PATCH, self.item("streams", name)?, Some(json!(patch))).await
    }
}

fn limit(amount: Option<u64>) -> Option<u64> {
    Some(amount.unwrap_or(u64::MAX).min(Retention::UNLIMITED))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn patch(update: StreamUpdate, fields: Value) -> Result<StreamPatch, AdminError> {
        let mut held = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "kind": "Stream", "shards": 1,
            "consistency": "Leader", "delivery": "AtLeastOnce", "durable": true,
            "retention": {"max_age_seconds": 5, "max_size_bytes": 7}});
        held.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        update.into_patch(&serde_json::from_value(held).unwrap())
    }

    #[test]
    fn a_limit_that_is_not_named_keeps_its_effect() {
        let limits = |age, bytes| Retention { max_age_seconds: age, max_size_bytes: bytes };
        let (update, none) = (|| StreamUpdate::new().max_bytes(9), Some(Retention::UNLIMITED));
        assert_eq!(patch(StreamUpdate::new(), json!({})).unwrap(), StreamPatch::default());
        assert_eq!(patch(update(), json!({})).unwrap().retention, Some(limits(Some(5), Some(9))));
        assert_eq!(patch(update().max_age(None), json!({})).unwrap().retention, Some(limits(none, Some(9))));

        let cleanup = Cleanup { policy: CleanupPolicy::Compact, ..Cleanup::default() };
        let compacted = patch(update(), json!({"cleanup": cleanup})).unwrap();
        assert_eq!(compacted.retention, Some(limits(none, Some(9))));
        assert_eq!(compacted.cleanup.unwrap().policy, CleanupPolicy::CompactDelete);

        let tier = json!({"tier": {"store": "x", "retention": {"max_age_seconds": 60}}});
        for (update, local, whole) in [
            (update(), None, Some(9)),
            (StreamUpdate::new().tier_max_bytes(9), None, Some(9)),
            (StreamUpdate::new().local_max_bytes(9), Some(limits(Some(5), Some(9))), None),
        ] {
            let tiered = patch(update, tier.clone()).unwrap();
            assert_eq!((tiered.retention, tiered.tier.unwrap().retention), (local, limits(Some(60), whole)));
        }
    }

    #[test]
    fn a_limit_without_an_effect_is_an_error() {
        assert!(patch(StreamUpdate::new().max_bytes(9), json!({"durable": false})).is_err());
        assert!(patch(StreamUpdate::new().tier_max_bytes(9), json!({})).is_err());
    }
}
