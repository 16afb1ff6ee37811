//! Creates, lists, changes and deletes streams and caches through the control plane. Needs the `admin` feature.
//!
//! ```no_run
//! # use felix_sdk_client as felix_sdk;
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! use felix_sdk::admin::{Admin, NewStream};
//!
//! let admin = Admin::from_env()?;
//! admin.create_stream(NewStream::new("orders").shards(4)).await?;
//! for stream in admin.streams().await? {
//!     println!("{} has {} shards", stream.name, stream.shards);
//! }
//! # Ok(()) }
//! ```

mod change;

use std::path::PathBuf;
use std::time::Duration;

use felix_control::{self as wire, Audience, Page, Retention, percent_encode};
use felix_wire::compression::Compression;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::http::Method;

pub use self::change::{CacheUpdate, StreamUpdate};
use crate::client::env::Environment;
use crate::credential::{Credential, CredentialError};
use crate::http::{Http, path};

/// Why a request failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// A setting or file cannot be used.
    #[error("{0}")]
    Config(String),
    /// Nothing was changed, and a retry may succeed.
    #[error("{0}")]
    Unreachable(String),
    /// The change may have been applied. Repeating the request is safe.
    #[error("{0}")]
    OutcomeUnknown(String),
    /// Nothing was changed. `code` is the API's, such as `conflict`, `forbidden` or `quota_exceeded`.
    #[error("{message}")]
    Refused { code: String, message: String },
}

impl AdminError {
    /// Whether the tenant, namespace, stream or cache does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if code == "not_found")
    }
}

/// A stream or cache.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resource {
    pub name: String,
    pub shards: u32,
    /// The requested replica count.
    pub replicas: u32,
    /// Always true for a cache, which has a log on every broker with storage.
    pub durable: bool,
    /// Always none for a cache.
    pub compression: Compression,
    /// How long deduplication ids are remembered. `None` is the default of 10 minutes.
    pub dedup_window: Option<Duration>,
    /// The age limit of the stream's whole log. `None` if it has none, or uses the brokers' default.
    pub max_age: Option<Duration>,
    /// The size limit of each shard's whole log, likewise.
    pub max_bytes: Option<u64>,
}

/// The settings of a new stream: one shard, durable, unless changed.
#[derive(Clone, Debug)]
#[must_use]
pub struct NewStream {
    common: NewCache,
    durable: Option<bool>,
    retention: Retention,
    local_retention: Retention,
    tier: Option<wire::Tier>,
    /// The retention of tombstones, if it is compacted.
    compaction: Option<Duration>,
    compression: Compression,
}

/// The settings of a new cache: one shard, unless changed.
#[derive(Clone, Debug)]
#[must_use]
pub struct NewCache {
    name: String,
    shards: u32,
    replicas: Option<u32>,
    dedup_window_seconds: Option<u32>,
}

impl NewStream {
    pub fn new(name: impl Into<String>) -> NewStream {
        NewStream {
            common: NewCache::new(name),
            durable: None,
            retention: Retention::default(),
            local_retention: Retention::default(),
            tier: None,
            compaction: None,
            compression: Compression::None,
        }
    }

    /// With `false`, the stream keeps only its newest records, in memory, and loses them when its broker restarts.
    pub fn durable(self, durable: bool) -> NewStream {
        NewStream { durable: Some(durable), ..self }
    }

    pub fn shards(self, shards: u32) -> NewStream {
        NewStream { common: self.common.shards(shards), ..self }
    }

    /// See [`NewCache::replicas`]. Only a durable stream is replicated.
    pub fn replicas(self, replicas: u32) -> NewStream {
        NewStream { common: self.common.replicas(replicas), ..self }
    }

    /// See [`NewCache::dedup_window`].
    pub fn dedup_window(self, window: Duration) -> NewStream {
        NewStream { common: self.common.dedup_window(window), ..self }
    }

    /// The age limit of the whole log, including its history in a tier.
    pub fn max_age(mut self, age: Duration) -> NewStream {
        self.retention.max_age_seconds = Some(age.as_secs().max(1));
        self
    }

    /// The size limit of each shard's whole log.
    pub fn max_bytes(mut self, bytes: u64) -> NewStream {
        self.retention.max_size_bytes = Some(bytes);
        self
    }

    /// Makes the stream durable, and keeps only the latest record of each key. A null value deletes its key, and is itself
    /// removed `tombstone_retention` after the key's older records. Only the limits that you set apply, and it cannot have a tier.
    pub fn compact(self, tombstone_retention: Duration) -> NewStream {
        NewStream { durable: Some(true), compaction: Some(tombstone_retention), ..self }
    }

    /// Sets how publishers compress its records, unless they choose for themselves.
    pub fn compression(self, compression: Compression) -> NewStream {
        NewStream { compression, ..self }
    }

    /// Keeps a durable stream's history in an object store.
    pub fn tier(mut self, store: impl Into<String>) -> NewStream {
        self.tier_mut().store = store.into();
        self
    }

    /// How long records stay on the brokers' disks. Without [`NewStream::tier`], it selects the store `default`.
    pub fn local_max_age(mut self, age: Duration) -> NewStream {
        self.tier_mut();
        self.local_retention.max_age_seconds = Some(age.as_secs().max(1));
        self
    }

    /// How much of each shard stays on the brokers' disks. See [`NewStream::local_max_age`].
    pub fn local_max_bytes(mut self, bytes: u64) -> NewStream {
        self.tier_mut();
        self.local_retention.max_size_bytes = Some(bytes);
        self
    }

    /// The age limit of the whole history. With it, [`NewStream::max_age`] and [`NewStream::max_bytes`] limit only the local
    /// records. Without [`NewStream::tier`], it selects the store `default`.
    pub fn tier_max_age(mut self, age: Duration) -> NewStream {
        self.tier_mut().retention.max_age_seconds = Some(age.as_secs().max(1));
        self
    }

    /// The size limit of each shard's whole history. See [`NewStream::tier_max_age`].
    pub fn tier_max_bytes(mut self, bytes: u64) -> NewStream {
        self.tier_mut().retention.max_size_bytes = Some(bytes);
        self
    }

    fn tier_mut(&mut self) -> &mut wire::Tier {
        self.tier.get_or_insert_with(|| wire::Tier {
            store: wire::DEFAULT_STORE.to_owned(),
            ..wire::Tier::default()
        })
    }
}

impl NewCache {
    pub fn new(name: impl Into<String>) -> NewCache {
        NewCache { name: name.into(), shards: 1, replicas: None, dedup_window_seconds: None }
    }

    pub fn shards(self, shards: u32) -> NewCache {
        NewCache { shards, ..self }
    }

    /// Several replicas use `quorum` consistency. The default is three on three or more brokers, and otherwise one.
    pub fn replicas(self, replicas: u32) -> NewCache {
        NewCache { replicas: Some(replicas), ..self }
    }

    /// Sets how long deduplication ids are remembered, rounded up to seconds. The default is 10 minutes.
    pub fn dedup_window(self, window: Duration) -> NewCache {
        NewCache { dedup_window_seconds: Some(whole_seconds(window)), ..self }
    }
}

/// A client for the streams and caches of one namespace. Its methods need a tokio runtime.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::Credential;
/// use felix_sdk::admin::Admin;
///
/// let key = Credential::new("https://felix.example.com:8443", "main", "admin.key").ca_file("controlplane-ca.pem");
/// let admin = Admin::new(key)?.namespace("billing");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Admin {
    http: Http,
    tenant: String,
    namespace: String,
    token: Token,
}

#[derive(Clone)]
enum Token {
    Fixed(String),
    File(PathBuf),
    Credential(Credential),
}

crate::debug::debug_fields!(Admin { tenant, namespace });

impl Admin {
    /// A client for the namespace `default`, which renews its tokens.
    ///
    /// # Errors
    /// [`AdminError::Config`] for an invalid URL or CA file.
    pub fn new(credential: Credential) -> Result<Admin, AdminError> {
        Admin::over(&credential.clone(), Token::Credential(credential))
    }

    /// A client with the settings of the `felix` command: `FELIX_CONTROLPLANE_URL`, `FELIX_CONTROLPLANE_CA`,
    /// `FELIX_AUTH_TENANT`, `FELIX_NAMESPACE`, and `FELIX_CONTROLPLANE_TOKEN`, its `_FILE` or `FELIX_CREDENTIAL_FILE`. A
    /// saved context supplies what is not set.
    ///
    /// # Errors
    /// [`AdminError::Config`] for a missing or invalid setting.
    pub fn from_env() -> Result<Admin, AdminError> {
        let config = |error: crate::Error| AdminError::Config(error.to_string());
        let environment =
            Environment::read(&crate::client::env::variable, "FELIX_CONTROLPLANE_URL").map_err(config)?;
        let place = environment.credential(PathBuf::new()).map_err(config)?;
        let credential = |file: String| environment.credential(file.into()).map(Token::Credential).ok();
        let token = (environment.variable)("FELIX_CONTROLPLANE_TOKEN").map(Token::Fixed);
        let token = token.or((environment.variable)("FELIX_CREDENTIAL_FILE").and_then(credential));
        let token = token.or(environment
            .get("FELIX_CONTROLPLANE_TOKEN_FILE", "controlplane_token_file")
            .map(|path| Token::File(path.into())));
        let token = token.or(environment.saved("controlplane_credential_file").and_then(credential));
        let token = token.ok_or_else(|| {
            AdminError::Config("set FELIX_CREDENTIAL_FILE or FELIX_CONTROLPLANE_TOKEN".to_owned())
        })?;
        Ok(Admin::over(&place, token)?.namespace(environment.namespace()))
    }

    /// The same client for another namespace.
    #[must_use]
    pub fn namespace(self, namespace: impl Into<String>) -> Admin {
        Admin { namespace: namespace.into(), ..self }
    }

    /// Creates a stream, or returns the one that exists with the same settings.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(admin: felix_sdk::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::admin::NewStream;
    ///
    /// let week = Duration::from_secs(7 * 24 * 3_600);
    /// admin.create_stream(NewStream::new("orders").shards(4).max_age(week)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`AdminError::Refused`] with `conflict` if it exists with other settings.
    pub async fn create_stream(&self, stream: NewStream) -> Result<Resource, AdminError> {
        let NewStream { common, durable, mut retention, local_retention, mut tier, compaction, compression } =
            stream;
        let cleanup = compaction.map(|tombstones| compaction_of(tombstones, &mut retention));
        if let Some(tier) = &mut tier {
            let whole = if tier.retention == Retention::default() { retention } else { tier.retention };
            *tier = wire::Tier::limited(&tier.store, whole);
            retention = change::over(local_retention, retention);
        }
        let mut body = json!({"stream": common.name, "durable": durable, "retention": retention});
        if let Some(tier) = tier {
            body["tier"] = json!(tier);
        }
        if let Some(cleanup) = cleanup {
            body["cleanup"] = json!(cleanup);
        }
        if let Some(codec) = compression.codec() {
            body["compression"] = json!(codec);
        }
        let created: wire::Stream = self.create("streams", body, common).await?;
        Ok(of_stream(created))
    }

    /// Creates a cache, or returns the one that exists with the same settings.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example(admin: felix_sdk::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::admin::NewCache;
    ///
    /// admin.create_cache(NewCache::new("totals").dedup_window(Duration::from_secs(3_600))).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Admin::create_stream`].
    pub async fn create_cache(&self, cache: NewCache) -> Result<Resource, AdminError> {
        let created: wire::Cache = self.create("caches", json!({"cache": cache.name}), cache).await?;
        Ok(of_cache(created))
    }

    /// One stream.
    ///
    /// # Errors
    /// See [`AdminError::is_not_found`].
    pub async fn stream(&self, name: &str) -> Result<Resource, AdminError> {
        self.get_stream(name).await.map(of_stream)
    }

    /// The streams that the caller may manage, by name.
    ///
    /// ```no_run
    /// # async fn example(admin: felix_sdk_client::admin::Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// for stream in admin.streams().await? {
    ///     println!("{} has {} shards", stream.name, stream.shards);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn streams(&self) -> Result<Vec<Resource>, AdminError> {
        Ok(self.list("streams").await?.into_iter().map(of_stream).collect())
    }

    /// The caches that the caller may manage, by name.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn caches(&self) -> Result<Vec<Resource>, AdminError> {
        Ok(self.list("caches").await?.into_iter().map(of_cache).collect())
    }

    fn over(place: &Credential, token: Token) -> Result<Admin, AdminError> {
        let http = if let Token::Credential(credential) = &token { credential } else { place }
            .http()
            .map_err(AdminError::Config)?;
        Ok(Admin { http, tenant: place.tenant.clone(), namespace: "default".to_owned(), token })
    }

    fn collection(&self, kind: &str) -> String {
        path(&["v1", "tenants", &self.tenant, "namespaces", &self.namespace, kind])
    }

    /// The name is checked, because a proxy could resolve `..` to the namespace.
    fn item(&self, kind: &str, name: &str) -> Result<String, AdminError> {
        if matches!(name, "" | "." | "..") {
            return Err(AdminError::Config(format!("`{name}` is not the name of a stream or cache")));
        }
        Ok(self.collection(kind) + &path(&[name]))
    }

    async fn get_stream(&self, name: &str) -> Result<wire::Stream, AdminError> {
        self.call(Method::GET, self.item("streams", name)?, None).await
    }

    async fn create<T: DeserializeOwned>(
        &self,
        kind: &str,
        mut body: Value,
        shape: NewCache,
    ) -> Result<T, AdminError> {
        (body["shards"], body["replication_factor"]) = (shape.shards.into(), shape.replicas.into());
        // Null selects the default. A control plane before 0.2.0 refuses it, instead of choosing `Leader`.
        body["consistency"] = Value::Null;
        if let Some(seconds) = shape.dedup_window_seconds {
            body["dedup_window_seconds"] = seconds.into();
        }
        self.call(Method::POST, self.collection(kind), Some(body)).await
    }

    async fn list<T: DeserializeOwned>(&self, kind: &str) -> Result<Vec<T>, AdminError> {
        let (mut items, mut cursor) = (Vec::new(), Some(String::new()));
        while let Some(after) = cursor {
            let page: Page<T> = self
                .call(
                    Method::GET,
                    format!("{}?cursor={}", self.collection(kind), percent_encode(&after)),
                    None,
                )
                .await?;
            items.extend(page.items);
            cursor = page.next_cursor.filter(|next| !next.is_empty());
        }
        Ok(items)
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        target: String,
        body: Option<Value>,
    ) -> Result<T, AdminError> {
        let (admin, lost): (_, fn(String) -> AdminError) = (
            self.clone(),
            if method == Method::GET { AdminError::Unreachable } else { AdminError::OutcomeUnknown },
        );
        let sent = tokio::task::spawn_blocking(move || {
            let body = body.map(|body| body.to_string());
            let send = |token: &str| {
                let header = ("Authorization", &*format!("Bearer {token}"));
                let sent =
                    admin.http.send(&method, &target, Some(header), body.as_deref().map(str::as_bytes));
                sent.map_err(|failure| if failure.was_never_sent() { AdminError::Unreachable } else { lost }(failure.to_string()))
            };
            let token = admin.token.get(None)?;
            match send(&token)? {
                response if response.status == 401 => send(&admin.token.get(Some(&token))?),
                response => Ok(response),
            }
        });
        let response = sent.await.map_err(|error| lost(error.to_string()))??;
        match response.error() {
            None if response.is_success() => {
                let body = if response.status == 204 { b"null" } else { &response.body[..] };
                serde_json::from_slice(body).map_err(|error| lost(error.to_string()))
            }
            Some(error) if response.status < 500 || error.code == "busy" => {
                Err(AdminError::Refused { code: error.code, message: error.message })
            }
            Some(error) if error.code == "store_unavailable" || response.found_no_active() => {
                Err(AdminError::Unreachable(error.message))
            }
            _ => Err(lost(response.message())),
        }
    }
}

impl Token {
    fn get(&self, spent: Option<&str>) -> Result<String, AdminError> {
        match self {
            Token::Fixed(token) => Ok(token.trim().to_owned()),
            Token::File(path) => felix_wire::text::read_token(path)
                .map_err(|error| AdminError::Config(format!("{}: {error}", path.display()))),
            Token::Credential(credential) => {
                credential.token(Audience::ControlPlane, spent).map_err(|error| match error {
                    CredentialError::Unusable(why) => AdminError::Config(why),
                    CredentialError::Unreachable(why) => AdminError::Unreachable(why),
                    CredentialError::Refused(message) => {
                        AdminError::Refused { code: "forbidden".to_owned(), message }
                    }
                })
            }
        }
    }
}

/// The policy of a compacted stream. A limit that is not set becomes unlimited, so that no default deletes a key.
fn compaction_of(tombstones: Duration, retention: &mut Retention) -> wire::Cleanup {
    let mut policy = wire::CleanupPolicy::Compact;
    if *retention != Retention::default() {
        policy = wire::CleanupPolicy::CompactDelete;
        retention.max_age_seconds.get_or_insert(Retention::UNLIMITED);
        retention.max_size_bytes.get_or_insert(Retention::UNLIMITED);
    }
    let ms = u64::try_from(tombstones.as_millis()).unwrap_or(u64::MAX).min(Retention::UNLIMITED);
    wire::Cleanup { policy, tombstone_retention_ms: Some(ms), ..wire::Cleanup::default() }
}

fn whole_seconds(time: Duration) -> u32 {
    u32::try_from(time.as_nanos().div_ceil(1_000_000_000)).unwrap_or(u32::MAX)
}

fn of_stream(stream: wire::Stream) -> Resource {
    let limits = stream.active_tier().map_or(stream.active_retention(), |tier| tier.retention).finite();
    Resource {
        name: stream.stream,
        shards: stream.shards,
        replicas: stream.replication_factor,
        durable: stream.durable,
        compression: Compression::of(stream.compression),
        dedup_window: stream.dedup_window_seconds.map(|seconds| Duration::from_secs(seconds.into())),
        max_age: limits.max_age_seconds.map(Duration::from_secs),
        max_bytes: limits.max_size_bytes,
    }
}

fn of_cache(cache: wire::Cache) -> Resource {
    Resource {
        name: cache.cache,
        shards: cache.shards,
        replicas: cache.replication_factor,
        durable: true,
        compression: Compression::None,
        dedup_window: cache.dedup_window_seconds.map(|seconds| Duration::from_secs(seconds.into())),
        max_age: None,
        max_bytes: None,
    }
}
