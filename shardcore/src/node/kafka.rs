//! Binds the Kafka listener and chooses the address to advertise for it. Scope: per process, once at start.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use felix_datapath::turn::KafkaListener;

use super::NodeError;
use super::config::Settings;

/// The kernel releases a killed broker's port shortly after the process is gone.
const BIND_RETRIES: u32 = 20;
const BIND_PAUSE: Duration = Duration::from_millis(50);

/// The bound Kafka port. Without `kafka_listen` it is empty.
#[derive(Default)]
pub(crate) struct KafkaSetup {
    pub addr: Option<SocketAddr>,
    /// In core order.
    pub listeners: Vec<KafkaListener>,
}

impl KafkaSetup {
    /// # Errors
    /// The port is taken, or the address is not local.
    pub(crate) fn open(settings: &Settings, cores: u16) -> Result<KafkaSetup, NodeError> {
        let Some(wanted) = settings.kafka_listen else { return Ok(KafkaSetup::default()) };
        let (addr, sockets) = bind(wanted, cores).map_err(NodeError::io(format!("kafka_listen {wanted}")))?;
        let tls = settings.kafka_tls;
        tracing::info!(kafka_addr = %addr, tls, "listening for Kafka clients");
        let listeners = sockets.into_iter().map(|socket| KafkaListener { socket, tls }).collect();
        Ok(KafkaSetup { addr: Some(addr), listeners })
    }

    /// The address to register. A remaining wildcard is replaced at registration.
    pub(crate) fn advertised(&self, settings: &Settings) -> Option<String> {
        let bound = self.addr?;
        // Both listeners use one certificate, which names this host.
        let client_host = settings.client_advertise_addr.as_deref().and_then(|addr| addr.rsplit_once(':'));
        Some(match (&settings.kafka_advertise_addr, client_host) {
            (Some(addr), _) => addr.clone(),
            (None, Some((host, _))) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
            (None, _) => bound.to_string(),
        })
    }
}

fn bind(addr: SocketAddr, cores: u16) -> std::io::Result<(SocketAddr, Vec<TcpListener>)> {
    let mut retries = 0..BIND_RETRIES;
    loop {
        match felix_runtime::tcp::bind(addr, cores) {
            Ok(sockets) => return Ok((sockets[0].local_addr()?, sockets)),
            Err(error) if error.kind() == ErrorKind::AddrInUse && retries.next().is_some() => {
                std::thread::sleep(BIND_PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_takes_the_host_that_native_clients_dial() {
        let advertised = |bound: &str, settings: &Settings| {
            KafkaSetup { addr: bound.parse().ok(), listeners: Vec::new() }.advertised(settings)
        };
        let mut settings =
            Settings { client_advertise_addr: Some("a.example:5000".into()), ..Settings::default() };
        assert_eq!(advertised("[::]:9092", &settings).unwrap(), "a.example:9092");
        assert_eq!(advertised("10.0.0.1:9092", &settings).unwrap(), "10.0.0.1:9092");
        settings.kafka_advertise_addr = Some("b.example:19092".into());
        assert_eq!(advertised("[::]:9092", &settings).unwrap(), "b.example:19092");
        assert_eq!(advertised("", &settings), None);
    }
}
