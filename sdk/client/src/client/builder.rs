//! How a client is configured. Scope: until `connect`.
//! Owns: the settings and their defaults.
//! Invariants: a client exists only after one broker accepted the identity.

mod shared;

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::CongestionControl;
use crate::address::HostPort;
use crate::backoff::{Backoff, jitter_seed};
use crate::client::status::{ConnectionEvent, OnEvent};
use crate::client::{Client, Shared, keep_identity_fresh};
use crate::connection::{Deadlines, Identity, Sharing};
use crate::debug::debug_fields;
use crate::error::Error;
use crate::learned::{Learned, merge};
use crate::limits::STREAM_WINDOW_BYTES;
use crate::retry::{OnRetry, Retry};
use crate::tls::{CertificateFiles, Transport, Trust};
use crate::token::{TokenResult, TokenSource, Tokens};

pub use shared::SharedClient;

/// Settings of a client. At least a broker, a tenant and a token are needed.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::Client;
///
/// let client = Client::builder()
///     .broker("felix-1.example.com:5000")
///     .broker("felix-2.example.com:5000")
///     .ca_file("ca.pem")
///     .tenant("main")
///     .token_file("app.token")
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use = "a builder does nothing until `connect`"]
#[derive(Default)]
pub struct ClientBuilder {
    brokers: Vec<String>,
    trust: Option<Trust>,
    certificate: Option<CertificateFiles>,
    server_name: Option<String>,
    tenant: Option<String>,
    namespace: Option<String>,
    token: Option<TokenSource>,
    deadlines: Deadlines,
    congestion_control: CongestionControl,
    on_retry: Option<OnRetry>,
    on_event: Option<OnEvent>,
    retry_connect: Duration,
    learned: Option<Learned>,
    stream_window: Option<u32>,
    identity_patience: Option<Duration>,
    /// Set for an identity of a [`SharedClient`].
    sharing: Option<Arc<Sharing>>,
}

debug_fields!(ClientBuilder { brokers, server_name, tenant, namespace, deadlines });

impl ClientBuilder {
    /// Adds a broker, `host:port`; the first that answers is used, the others when it fails. The client learns the
    /// rest of a cluster from any one of its brokers.
    pub fn broker(mut self, address: impl Into<String>) -> Self {
        self.brokers.push(address.into());
        self
    }

    /// Trusts the PEM certificates in this file instead of the system's.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.trust = Some(Trust::File(path.into()));
        self
    }

    /// Trusts these PEM certificates instead of the system's.
    pub fn ca_pem(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.trust = Some(Trust::Pem(pem.into()));
        self
    }

    /// Presents this certificate (PEM) to brokers that ask for one. Both paths may name the same file.
    pub fn client_certificate(mut self, chain: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.certificate = Some(CertificateFiles { chain: chain.into(), key: key.into() });
        self
    }

    /// The name the broker's certificate must be valid for. The default is the dialled host; a broker dialled by IP
    /// address may also present a certificate for `localhost`. A broker that the cluster advertises by DNS name is always
    /// verified against that name.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// The tenant the token is for.
    pub fn tenant(mut self, tenant: impl Into<String>) -> Self {
        self.tenant = Some(tenant.into());
        self
    }

    /// The namespace of streams that are named without one.
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = Some(namespace.into());
        self
    }

    /// Uses a fixed token that is never renewed.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(TokenSource::Fixed(token.into().into()));
        self
    }

    /// Reads the token from a file, and rereads it after two thirds of its lifetime or when it is rejected.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(TokenSource::File(path.into()));
        self
    }

    /// Gets tokens from `provider` on the same schedule as a token file. Calls never overlap and time out after 30 s.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::ClientBuilder;
    ///
    /// let builder = ClientBuilder::from_env()?.token_provider(|| async {
    ///     Ok(std::fs::read_to_string("/run/secrets/felix")?.trim().to_owned())
    /// });
    /// # Ok(()) }
    /// ```
    pub fn token_provider<P, F>(mut self, provider: P) -> Self
    where
        P: Fn() -> F + Send + Sync + 'static,
        F: Future<Output = TokenResult> + Send + 'static,
    {
        self.token = Some(TokenSource::Provider(Arc::new(move || Box::pin(provider()))));
        self
    }

    /// Sets the client's timeouts.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::{ClientBuilder, Deadlines};
    ///
    /// let deadlines = Deadlines { request: Duration::from_secs(2), ..Deadlines::default() };
    /// let client = ClientBuilder::from_env()?.deadlines(deadlines).connect().await?;
    /// # Ok(()) }
    /// ```
    pub fn deadlines(mut self, deadlines: Deadlines) -> Self {
        self.deadlines = deadlines;
        self
    }

    /// Selects the congestion controller for what this client sends. Subscriptions follow the broker's
    /// `congestion_control` setting instead.
    pub fn congestion_control(mut self, algorithm: CongestionControl) -> Self {
        self.congestion_control = algorithm;
        self
    }

    /// Calls `callback` for each failed attempt that the client retries, such as a publish to a full volume. Without it
    /// the cause is reported only when the retries end. The callback runs on the client's tasks and must not block.
    pub fn on_retry(mut self, callback: impl Fn(&Retry) + Send + Sync + 'static) -> Self {
        self.on_retry = Some(Arc::new(callback));
        self
    }

    /// Calls `callback` when the client connects, loses its last connection, or is closed. The client then reconnects
    /// even while it is idle. The callback must not block.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::ClientBuilder;
    ///
    /// let builder = ClientBuilder::from_env()?.on_connection_event(|event| eprintln!("felix: {event:?}"));
    /// # Ok(()) }
    /// ```
    pub fn on_connection_event(
        mut self,
        callback: impl Fn(&ConnectionEvent) + Send + Sync + 'static,
    ) -> Self {
        self.on_event = Some(Box::new(callback));
        self
    }

    /// Sets how long `connect` starts new attempts while it cannot reach a broker or get a token; `Duration::MAX` never
    /// gives up. The default is one attempt. Invalid settings and a failed authentication or certificate check are not
    /// retried. [`ClientBuilder::on_retry`] reports each failure.
    pub fn retry_connect(mut self, for_at_most: Duration) -> Self {
        self.retry_connect = for_at_most;
        self
    }

    /// Also tries these brokers, and adds those that it discovers.
    #[doc(hidden)]
    pub fn learning(mut self, learned: Option<Learned>) -> Self {
        self.learned = learned;
        self
    }

    /// Sets how many unread bytes a broker may send on one QUIC stream.
    #[doc(hidden)]
    pub fn stream_window(mut self, bytes: u32) -> Self {
        self.stream_window = Some(bytes);
        self
    }

    /// Sets how long a subscription or watch waits for a token that the broker accepts.
    #[doc(hidden)]
    pub fn identity_patience(mut self, patience: Duration) -> Self {
        self.identity_patience = Some(patience);
        self
    }

    /// Reads the CA and certificate files. Blocking.
    pub(crate) fn transport(&self) -> Result<Transport, Error> {
        let (trust, certificate) = (self.trust.as_ref().unwrap_or(&Trust::System), self.certificate.as_ref());
        let window = self.stream_window.unwrap_or(STREAM_WINDOW_BYTES);
        Transport::new(trust, certificate, self.server_name.is_some(), self.congestion_control, window)
    }

    /// Connects to the first broker that answers and accepts the identity. Needs a tokio runtime with I/O and time.
    ///
    /// # Errors
    /// [`Error::Config`] for invalid settings, or the error from the last broker or the token source.
    pub async fn connect(mut self) -> Result<Client, Error> {
        let missing = |setting: &str, variable: &str| {
            Error::config(format!(
                "no {setting} is configured; call `{setting}`, or set {variable} for `from_env`"
            ))
        };
        let retries =
            Retries { started: Instant::now(), limit: self.retry_connect, on_retry: self.on_retry.clone() };
        let tokens =
            self.token.take().map(|source| Tokens::new(source).with_patience(self.identity_patience));
        if let Some(learned) = self.learned.clone() {
            // The control plane names the brokers along with a token, so a cached token may have to be replaced.
            if let Some(tokens) = tokens.as_ref().filter(|_| self.brokers.is_empty()) {
                let token = retries.run(|| tokens.current()).await?;
                if with_learned(Vec::new(), learned.clone()).await?.is_empty() {
                    retries.run(|| tokens.after_refusal(&token)).await?;
                }
            }
            self.brokers = with_learned(self.brokers, learned).await?;
        }
        if self.brokers.is_empty() {
            return Err(missing("broker", "FELIX_BROKERS"));
        }
        let seeds = self.brokers.iter().map(|text| HostPort::parse(text)).collect::<Result<Vec<_>, _>>()?;
        let tenant = self.tenant.take().ok_or_else(|| missing("tenant", "FELIX_AUTH_TENANT"))?;
        let tokens = tokens.ok_or_else(|| missing("token", "FELIX_AUTH_TOKEN"))?;
        let (transport, this) = match &self.sharing {
            Some(sharing) => (self.shared_transport(sharing).await, self),
            None => tokio::task::spawn_blocking(move || (self.transport(), self))
                .await
                .map_err(|e| Error::config(e.to_string()))?,
        };
        self = this;
        let identity = Identity {
            writers: Default::default(),
            stats: Default::default(),
            tenant: tenant.into(),
            tokens,
            transport: transport?,
            sharing: self.sharing,
            deadlines: self.deadlines,
            on_retry: self.on_retry,
            cluster_changed: tokio::sync::Notify::new(),
        };
        let server_name = self.server_name.map(Into::into);
        let shared = Shared::new(identity, self.namespace.map(Into::into), server_name, seeds, self.on_event);
        let link = retries.run(|| shared.entry()).await?;
        // After a failure, the first route that names another broker triggers a new attempt.
        if let (Ok(mut found), Some(learned)) = (shared.discover(&link).await, self.learned) {
            // Those that are down stay, unless the list gets too long.
            let add = move || {
                learned.update(|addresses| {
                    if found.iter().any(|broker| !addresses.brokers.contains(broker)) {
                        merge(&mut found, std::mem::take(&mut addresses.brokers));
                        addresses.brokers = found;
                    }
                })
            };
            drop(tokio::task::spawn_blocking(add).await);
        }
        tokio::spawn(keep_identity_fresh(Arc::downgrade(&shared)));
        shared.status.start(Arc::downgrade(&shared));
        Ok(Client { shared })
    }
}

async fn with_learned(mut brokers: Vec<String>, learned: Learned) -> Result<Vec<String>, Error> {
    let read = tokio::task::spawn_blocking(move || {
        learned.add_brokers_to(&mut brokers);
        brokers
    });
    read.await.map_err(|e| Error::config(e.to_string()))
}

/// The retry policy of one `connect`.
struct Retries {
    started: Instant,
    limit: Duration,
    on_retry: Option<OnRetry>,
}

impl Retries {
    async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        let mut backoff = Backoff::default();
        loop {
            let error = match attempt().await {
                Err(error) if is_temporary(&error) && self.started.elapsed() < self.limit => error,
                result => return result,
            };
            Retry { operation: "connect", error, elapsed: self.started.elapsed() }
                .report(self.on_retry.as_ref());
            tokio::time::sleep(backoff.next_delay(jitter_seed())).await;
        }
    }
}

fn is_temporary(error: &Error) -> bool {
    match error {
        // quinn passes on only the text of a TLS error.
        Error::Unreachable { message, .. } => !message.contains("cryptographic handshake failed"),
        // The token's issuer may be starting too.
        Error::Token { .. } => true,
        Error::Auth(_) => false,
        other => other.is_worth_another_read(),
    }
}
