//! From settings to a connected client. Scope: per command that talks to brokers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use felix_sdk_client::internal::{Learned, expiry_refusal};
use felix_sdk_client::{Client, ClientBuilder, Error};
use tokio::net::UdpSocket;

use crate::claims::explain;
use crate::failure::{Failure, Kind, Outcome, silent};
use crate::retries;
use crate::settings::{Secret, Settings};

/// How long a port must stay closed before its broker counts as absent. A restart takes less.
const REFUSED_FOR: Duration = Duration::from_secs(3);
/// The interval between probes of the port. A broker that responds is never probed.
const REFUSAL_LOOK: Duration = Duration::from_millis(500);
/// A refusal from the local kernel arrives at once.
const REFUSAL_WAIT: Duration = Duration::from_millis(50);

/// Connects as the settings say.
///
/// # Errors `Usage` for a missing setting, or the client's error.
pub async fn connect(settings: &Settings) -> Outcome<Client> {
    connect_with(Client::builder(), settings).await
}

/// Like `connect`, but starts from a builder with a command's own options.
///
/// # Errors
/// As `connect`.
pub async fn connect_with(builder: ClientBuilder, settings: &Settings) -> Outcome<Client> {
    // Report a missing tenant first.
    settings.tenant()?;
    dial(builder, settings, &settings.brokers()?, settings.learned_brokers()).await
}

/// Like `connect`, but to these brokers.
///
/// # Errors
/// As `connect`.
pub async fn connect_to(settings: &Settings, brokers: &[String]) -> Outcome<Client> {
    dial(Client::builder(), settings, brokers, None).await
}

async fn dial(
    builder: ClientBuilder,
    settings: &Settings,
    brokers: &[String],
    learned: Option<&Learned>,
) -> Outcome<Client> {
    let mut builder = builder.tenant(settings.tenant()?).namespace(settings.namespace());
    for broker in brokers {
        builder = builder.broker(broker);
    }
    // Report a malformed token even if no broker is reachable.
    let token = settings.token()?.read()?;
    builder = match settings.token()? {
        Secret::File(path) if path.is_file() => builder.token_file(path),
        Secret::Credential(credential, _) => {
            builder.credential(credential.clone()).tenant(settings.tenant()?)
        }
        // A pipe cannot be read twice.
        _ => builder.token(&token),
    };
    if let Some(path) = settings.ca_file() {
        builder = builder.ca_file(path);
    }
    if let Some([chain, key]) = settings.client_certificate() {
        builder = builder.client_certificate(chain, key);
    }
    if let Some(name) = settings.server_name() {
        builder = builder.server_name(name);
    }
    let connected = tokio::select! {
        connected = builder.learning(learned.cloned()).on_retry(retries::printer()).connect() => connected,
        () = nobody_listens(brokers) => {
            let all = brokers.join(",");
            return Err(Failure::new(Kind::Unreachable, silent(&all, &format!("nothing listens at {all}"))));
        }
    };
    match connected {
        Err(Error::Auth(_)) if expiry_refusal(&token).is_some() => {
            Err(explain(Failure::new(Kind::Refused, "authentication refused; supply a new token"), &token))
        }
        Err(Error::Auth(_)) if token.matches('.').count() == 1 => Err(Failure::new(
            Kind::Refused,
            "authentication refused; pass a service key or refresh token with --credential-file",
        )),
        connected => Ok(connected?),
    }
}

/// Returns once the kernel has reported all these ports closed for a while. Never returns if a broker is remote, since
/// its absence shows only as silence.
async fn nobody_listens(brokers: &[String]) {
    let mut refused_since = Instant::now();
    loop {
        tokio::time::sleep(REFUSAL_LOOK).await;
        for broker in brokers {
            if !is_refused(broker).await {
                refused_since = Instant::now();
            }
        }
        if refused_since.elapsed() >= REFUSED_FOR {
            return;
        }
    }
}

/// The kernel refuses a datagram to a closed local port.
async fn is_refused(broker: &str) -> bool {
    let Ok(address) = broker.parse::<SocketAddr>() else { return false };
    let probe = async {
        let socket = UdpSocket::bind((address.ip(), 0)).await?;
        socket.connect(address).await?;
        socket.send(&[0]).await?;
        socket.recv(&mut [0]).await
    };
    let refused = |received: std::io::Result<usize>| {
        received.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    };
    address.ip().is_loopback() && tokio::time::timeout(REFUSAL_WAIT, probe).await.is_ok_and(refused)
}
