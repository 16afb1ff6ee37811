//! Opens one QUIC connection. Scope: one attempt.
//! Owns: the order in which a host's addresses are tried.
//! Invariants: the first address to complete the handshake wins and the other attempts are cancelled; the whole dial
//! has a deadline. A silent address gets a new handshake every second, because a single handshake backs off and would
//! be slow to notice that the broker is back. Those come from new source ports.
//! Not here: authentication and everything after it.

use std::net::SocketAddr;

use quinn::{ClientConfig, Connection};
use rustls_pki_types::ServerName;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::address::HostPort;
use crate::connection::Identity;
use crate::connection::socket::{Flow, Port};
use crate::error::Error;
use crate::limits::{DIAL_AGAIN, DIAL_STAGGER};

const WRONG_NAME_ADVICE: &str = "to expect another name, pass --server-name (`server_name` in the SDK)";

/// A connection that has completed its handshake.
pub(super) struct Dialled {
    pub(super) connection: Connection,
    pub(super) flow: Flow,
}

/// Dials `broker`, staggering the address families. Its certificate must be for `server_name`, by default the dialled
/// host.
///
/// # Errors [`Error::Unreachable`] with the last address's error, no later than the connect deadline.
pub(super) async fn dial(
    broker: &HostPort,
    server_name: Option<&str>,
    config: ClientConfig,
    identity: &Identity,
) -> Result<Dialled, Error> {
    let timeout = identity.deadlines.connect;
    let unreachable = |message: String| Error::Unreachable { broker: broker.to_string(), message };
    let began = Instant::now();
    let addresses = broker.resolve(timeout).await?;
    let race = race(addresses, expected_name(broker, server_name), config, &identity.cluster_changed);
    match tokio::time::timeout(timeout.saturating_sub(began.elapsed()), race).await {
        Ok(outcome) => outcome.map_err(unreachable),
        Err(_) => Err(unreachable(format!("no handshake within {timeout:?}"))),
    }
}

/// The name to verify, or `None` to verify the dialled IP address.
fn expected_name<'a>(broker: &'a HostPort, configured: Option<&'a str>) -> Option<&'a str> {
    // A host such as `fe80::1%eth0` is an address, although it does not parse as one.
    configured.or(broker.dns_name().filter(|host| ServerName::try_from(*host).is_ok()))
}

async fn race(
    addresses: Vec<SocketAddr>,
    server_name: Option<&str>,
    config: ClientConfig,
    redial: &Notify,
) -> Result<Dialled, String> {
    let ordered = interleave(addresses);
    let mut attempts = JoinSet::new();
    let mut last = String::from("no address");
    for (round, address) in ordered.iter().cycle().enumerate() {
        let all_tried = round >= ordered.len();
        if all_tried && attempts.is_empty() {
            break;
        }
        if all_tried && last.contains("certificate") {
            // Redialling cannot help, and a silent second address must not turn this error into a timeout.
            while let Ok(Some(attempt)) = tokio::time::timeout(DIAL_AGAIN, attempts.join_next()).await {
                if let Ok(Ok(connection)) = attempt {
                    return Ok(connection);
                }
            }
            break;
        }
        let name = server_name.map_or_else(|| address.ip().to_string(), str::to_owned);
        let port = if all_tried { Port::New } else { Port::Any };
        attempts.spawn(handshake(*address, port, name, config.clone()));
        let more = round + 1 < ordered.len();
        let stagger = if more { DIAL_STAGGER } else { DIAL_AGAIN };
        let attempt = tokio::select! {
            attempt = tokio::time::timeout(stagger, attempts.join_next()) => attempt,
            () = redial.notified() => continue,
        };
        match attempt {
            Ok(Some(Ok(Ok(connection)))) => return Ok(connection),
            Ok(Some(Ok(Err(message)))) => last = message,
            Ok(Some(Err(join))) => last = join.to_string(),
            Ok(None) | Err(_) => {}
        }
    }
    Err(last)
}

async fn handshake(
    address: SocketAddr,
    port: Port,
    server_name: String,
    config: ClientConfig,
) -> Result<Dialled, String> {
    let flow = Flow::to(address, port).map_err(|e| format!("{address}: {e}"))?;
    let connecting = flow.connect(config, &server_name).map_err(|e| format!("{address}: {e}"))?;
    connecting.await.map(|connection| Dialled { connection, flow }).map_err(|error| {
        let message = format!("{address}: {error}");
        // quinn passes on only the text of a TLS error.
        let wrong_name = ["not valid for name", "NotValidForName"].iter().any(|text| message.contains(text));
        if wrong_name { format!("{message}; {WRONG_NAME_ADVICE}") } else { message }
    })
}

/// Alternates IPv4 and IPv6, each in the resolver's order, so that a broken family costs one stagger delay.
fn interleave(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == first_is_v6);
    let mut second = second.into_iter();
    let mut ordered = Vec::new();
    for address in first {
        ordered.push(address);
        ordered.extend(second.next());
    }
    ordered.extend(second);
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dialled_host_is_verified_unless_a_name_is_configured() {
        let named = HostPort::parse("broker.test:5000").unwrap();
        assert_eq!(expected_name(&named, None), Some("broker.test"));
        assert_eq!(expected_name(&named, Some("other")), Some("other"));
        assert_eq!(expected_name(&HostPort::parse("[::1]:5000").unwrap(), None), None);
    }

    #[test]
    fn families_take_turns_and_no_address_is_lost() {
        let text = ["[::1]:1", "[::2]:1", "1.1.1.1:1", "1.1.1.2:1", "1.1.1.3:1"];
        let given: Vec<SocketAddr> = text.iter().map(|a| a.parse().unwrap()).collect();
        let ordered: Vec<String> = interleave(given).iter().map(ToString::to_string).collect();
        assert_eq!(ordered, ["[::1]:1", "1.1.1.1:1", "[::2]:1", "1.1.1.2:1", "1.1.1.3:1"]);
        assert_eq!(interleave(Vec::new()), Vec::new());
    }
}
