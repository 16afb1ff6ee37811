//! Broker addresses, as configured by users or advertised by brokers. Scope: none, a value.
//! Owns: the `host:port` syntax.
//! Invariants: the host is a name, an IPv4 address, or an IPv6 address without its brackets; the port is not 0.
//! Not here: dialling.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;

use crate::error::Error;

/// `host:port`, with an IPv6 host in brackets.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    host: Arc<str>,
    port: u16,
}

impl HostPort {
    /// # Errors
    /// [`Error::Config`] when the text is not `host:port`.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let (host, port) = felix_wire::text::host_port(text, None).map_err(Error::config)?;
        if port == 0 {
            return Err(Error::config(format!("`{text}` is not host:port with a port above 0")));
        }
        Ok(Self { host: host.into(), port })
    }

    /// The host, if it is a DNS name rather than an IP address. The broker's certificate must match it.
    pub(crate) fn dns_name(&self) -> Option<&str> {
        self.host.parse::<IpAddr>().is_err().then_some(&*self.host)
    }

    /// Resolves the host to all its current addresses.
    ///
    /// # Errors
    /// [`Error::Unreachable`] when the name does not resolve within `timeout`.
    pub(crate) async fn resolve(&self, timeout: Duration) -> Result<Vec<SocketAddr>, Error> {
        let failed = |message: String| Error::Unreachable { broker: self.to_string(), message };
        let found: Vec<SocketAddr> = tokio::time::timeout(timeout, lookup_host((&*self.host, self.port)))
            .await
            .map_err(|_| failed(format!("the DNS lookup got no response within {timeout:?}")))?
            .map_err(|e| failed(e.to_string()))?
            .collect();
        if found.is_empty() {
            return Err(failed("the host name has no addresses".to_owned()));
        }
        Ok(found)
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_read_back_as_they_were_written() {
        for text in ["localhost:7000", "10.0.0.1:1", "[::1]:65535", "broker-0.example:443"] {
            assert_eq!(HostPort::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(HostPort::parse("[::1]:9").unwrap().dns_name(), None);
        assert_eq!(HostPort::parse("a.b:9").unwrap().dns_name(), Some("a.b"));
    }

    #[test]
    fn a_lookup_that_hangs_is_reported_as_a_dns_timeout() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(1)
            .build()
            .unwrap();
        // Lookups run on the blocking pool, so this one cannot start until `_release` is dropped.
        let (_release, released) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || released.recv_timeout(Duration::from_secs(60)));
        let address = HostPort::parse("localhost:5000").unwrap();
        let error = runtime.block_on(address.resolve(Duration::from_millis(10))).unwrap_err();
        assert_eq!(
            error.to_string(),
            "cannot reach localhost:5000: the DNS lookup got no response within 10ms"
        );
    }

    #[test]
    fn anything_but_host_and_port_is_refused() {
        for text in ["", "host", ":1", "host:", "host:0", "host:70000", "::1:5", "[::1:5", "host:x", "[]:1"] {
            assert!(HostPort::parse(text).is_err(), "{text}");
        }
    }
}
