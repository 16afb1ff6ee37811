//! Loopback ports that a server finds free again when it restarts. Scope: one per listener.
//! Invariants: a chosen port is below the kernel's ephemeral range, from which any socket could take it in the meantime.
//! Not here: which ports the flags ask for (`plan`).

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

const CHOICES: std::ops::Range<u16> = 10_000..20_000;
const ATTEMPTS: usize = 100;

/// The address of one listener. While a chosen port exists, no other process chooses it.
#[derive(Debug)]
pub struct Port {
    address: SocketAddr,
    /// A port is chosen only if it is free for both protocols, so the one that the server does not use reserves it.
    _tcp: Option<TcpListener>,
    _udp: Option<UdpSocket>,
}

impl Port {
    /// The port `number` for a TCP server, or any for 0.
    ///
    /// # Errors No port is free.
    pub fn tcp(number: u16) -> io::Result<Port> {
        Ok(Port { _tcp: None, ..Port::reserve(number)? })
    }

    /// The port `number` for a UDP server, or any for 0.
    ///
    /// # Errors No port is free.
    pub fn udp(number: u16) -> io::Result<Port> {
        Ok(Port { _udp: None, ..Port::reserve(number)? })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    fn reserve(number: u16) -> io::Result<Port> {
        if number != 0 {
            return Ok(Port { address: (Ipv4Addr::LOCALHOST, number).into(), _tcp: None, _udp: None });
        }
        let attempt = || {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, rand::random_range(CHOICES)));
            Ok(Port {
                address,
                _tcp: Some(TcpListener::bind(address)?),
                _udp: Some(UdpSocket::bind(address)?),
            })
        };
        (1..ATTEMPTS).map(|_| attempt()).find(Result::is_ok).unwrap_or_else(attempt)
    }
}
