//! A client for many identities. Scope: one per `ClientBuilder::share_connections`.
//! Owns: the settings that its identities start from.
//! Invariants: identities share only connections; each has its own token, routes, producers and streams.
//! Not here: choosing a connection (`connection::sharing`).

use std::sync::Arc;

use super::ClientBuilder;
use crate::CongestionControl;
use crate::connection::Sharing;
use crate::error::Error;
use crate::tls::Transport;

/// Acts for many identities over a few connections, as a gateway does for its users.
///
/// Each identity is an ordinary [`Client`](crate::Client) that authenticates its own QUIC streams. Identities never share
/// permissions, even if their tokens name the same principal. One that is slow, closed, expired or revoked does not hold up
/// the others. Different tenants get different connections.
///
/// If a broker cannot keep identities apart, because it allows fewer than 1,024 streams per connection, each
/// identity gets its own connections to it.
///
/// ```no_run
/// # use felix_sdk_client as felix_sdk;
/// # async fn example(alice_token: &str, bob_token: &str) -> Result<(), Box<dyn std::error::Error>> {
/// use felix_sdk::Client;
///
/// let users = Client::builder().broker("localhost:5000").ca_file("ca.pem").namespace("default").share_connections();
/// let alice = users.identity().tenant("t1").token(alice_token).connect().await?;
/// let bob = users.identity().tenant("t1").token(bob_token).connect().await?;
///
/// let mut events = alice.subscribe("chat").open().await?;
/// bob.publisher("chat").open().await?.send("hello", None).await?.await?;
/// println!("{:?}", events.next().await);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct SharedClient {
    settings: Arc<ClientBuilder>,
    sharing: Arc<Sharing>,
}

impl std::fmt::Debug for SharedClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedClient").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl ClientBuilder {
    /// Returns a client for many identities with these settings. It connects to nothing yet. Identities do not inherit the
    /// token or the callback for connection events.
    #[must_use]
    pub fn share_connections(self) -> SharedClient {
        let settings = Arc::new(self);
        let tls = settings.clone();
        SharedClient {
            sharing: settings.sharing.clone().unwrap_or_else(|| Sharing::new(move || tls.transport())),
            settings,
        }
    }

    pub(super) async fn shared_transport(&self, sharing: &Sharing) -> Result<Transport, Error> {
        if self.trust.is_some()
            || self.certificate.is_some()
            || self.congestion_control != CongestionControl::default()
        {
            return Err(Error::config(
                "identities share their CA, client certificate and congestion control; set these before `share_connections`",
            ));
        }
        sharing.transport().await
    }
}

impl SharedClient {
    /// Returns a builder for one more identity. Give it a token, and a tenant unless the shared settings name one.
    pub fn identity(&self) -> ClientBuilder {
        let settings = &*self.settings;
        ClientBuilder {
            brokers: settings.brokers.clone(),
            server_name: settings.server_name.clone(),
            tenant: settings.tenant.clone(),
            namespace: settings.namespace.clone(),
            deadlines: settings.deadlines,
            on_retry: settings.on_retry.clone(),
            retry_connect: settings.retry_connect,
            learned: settings.learned.clone(),
            identity_patience: settings.identity_patience,
            sharing: Some(self.sharing.clone()),
            ..ClientBuilder::default()
        }
    }

    /// Live connections that identities can share, over all brokers and cores.
    pub fn connection_count(&self) -> usize {
        self.sharing.connection_count()
    }
}
