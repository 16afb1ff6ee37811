//! The UDP sockets that connections share. Scope: per tokio runtime and address family.
//! Owns: the sockets with their receive buffers, and which peers each one talks to.
//! Invariants: a connection gets a socket of its own while there are few; after that, the connections to one broker are
//! spread over all sockets, because NICs choose a queue by address and port; a socket closes after its last connection;
//! however many handshakes go unanswered, they add at most two sockets a second.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod portable;
#[cfg(target_os = "linux")]
mod train;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::Instant;

use quinn::{ClientConfig, ConnectError, Connecting, Endpoint};
use socket2::SockRef;
use tokio::runtime::{Handle, Id};

use super::lock;
use crate::limits::{DIAL_AGAIN, MTU_UPPER_BOUND, SOCKETS_MAX, SOCKETS_MIN, UDP_BUFFER_BYTES};
#[cfg(target_os = "linux")]
use linux::endpoint;
#[cfg(not(target_os = "linux"))]
use portable::endpoint;

/// Makes quinn allocate only as much as a read can return. It reserves 32 times the largest datagram times
/// `max_receive_segments`, which is 13 MB, although the kernel coalesces at most 64 KiB.
const RECEIVE_SEGMENTS_MAX: usize = u16::MAX.div_ceil(MTU_UPPER_BOUND) as usize;

static SOCKETS: Mutex<Vec<Weak<Socket>>> = Mutex::new(Vec::new());
/// One task reads each socket, so every CPU can have one.
static SOCKETS_WANTED: LazyLock<usize> = LazyLock::new(|| {
    std::thread::available_parallelism().map_or(0, usize::from).clamp(SOCKETS_MIN, SOCKETS_MAX)
});

struct Socket {
    endpoint: Endpoint,
    /// The runtime that reads it. Another runtime cannot rely on that one to keep running.
    runtime: Id,
    is_ipv6: bool,
    /// When it was bound, if that was for a [`Port::New`]. No other connection uses such a socket, so that it closes again.
    extra_since: Option<Instant>,
    /// Its reader has ended, after an I/O error.
    broken: AtomicBool,
    /// One entry per connection.
    peers: Mutex<Vec<SocketAddr>>,
}

/// The source port that a handshake needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    Any,
    /// An earlier handshake got no response. A NAT table or a load balancer may send that flow to a host that is gone,
    /// for as long as packets keep its entry alive.
    New,
}

/// One connection's use of a socket.
pub(super) struct Flow {
    socket: Arc<Socket>,
    peer: SocketAddr,
}

impl Flow {
    /// Chooses or binds a socket for a connection to `peer`.
    pub(super) fn to(peer: SocketAddr, port: Port) -> io::Result<Flow> {
        let runtime = Handle::try_current().map_err(io::Error::other)?.id();
        let mut sockets = lock(&SOCKETS);
        sockets.retain(|socket| socket.strong_count() > 0);
        let usable = Vec::from_iter(sockets.iter().filter_map(Weak::upgrade).filter(|socket| {
            socket.runtime == runtime
                && socket.is_ipv6 == peer.is_ipv6()
                && !socket.broken.load(Ordering::Relaxed)
                && match port {
                    Port::Any => socket.extra_since.is_none(),
                    Port::New => socket.extra_since.is_some_and(|since| since.elapsed() < DIAL_AGAIN / 2),
                }
        }));
        let load = |socket: &&Arc<Socket>| {
            let peers = lock(&socket.peers);
            (peers.iter().filter(|other| **other == peer).count(), peers.len())
        };
        let socket = match usable.iter().min_by_key(load) {
            Some(socket) if port == Port::New || usable.len() >= *SOCKETS_WANTED => socket.clone(),
            _ => {
                let (is_ipv6, broken, peers) = (peer.is_ipv6(), AtomicBool::new(false), Mutex::default());
                let (endpoint, extra_since) = (bind(is_ipv6)?, (port == Port::New).then(Instant::now));
                let socket = Arc::new(Socket { endpoint, runtime, is_ipv6, extra_since, broken, peers });
                sockets.push(Arc::downgrade(&socket));
                socket
            }
        };
        lock(&socket.peers).push(peer);
        Ok(Flow { socket, peer })
    }

    pub(super) fn connect(
        &self,
        config: ClientConfig,
        server_name: &str,
    ) -> Result<Connecting, ConnectError> {
        self.socket.endpoint.connect_with(config, self.peer, server_name).inspect_err(|error| {
            self.socket.broken.fetch_or(*error == ConnectError::EndpointStopping, Ordering::Relaxed);
        })
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        let mut peers = lock(&self.socket.peers);
        if let Some(at) = peers.iter().position(|other| *other == self.peer) {
            peers.swap_remove(at);
        }
    }
}

/// Binds a socket with large buffers. With the default size, events at full speed overflow it.
fn bind(is_ipv6: bool) -> io::Result<Endpoint> {
    let local: SocketAddr =
        if is_ipv6 { (Ipv6Addr::UNSPECIFIED, 0).into() } else { (Ipv4Addr::UNSPECIFIED, 0).into() };
    let socket = std::net::UdpSocket::bind(local)?;
    let buffers = SockRef::from(&socket);
    // Best effort: smaller buffers cost only speed.
    let _ = buffers.set_recv_buffer_size(UDP_BUFFER_BYTES);
    let _ = buffers.set_send_buffer_size(UDP_BUFFER_BYTES);
    // The default would limit what the broker sends to 1,472 bytes, whatever the path allows.
    let mut config = quinn::EndpointConfig::default();
    config.max_udp_payload_size(MTU_UPPER_BOUND).map_err(io::Error::other)?;
    endpoint(config, socket)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn ports<'a>(flows: impl IntoIterator<Item = &'a Flow>) -> HashSet<u16> {
        flows.into_iter().map(|flow| flow.socket.endpoint.local_addr().unwrap().port()).collect()
    }

    #[test]
    fn sockets_are_bounded_and_each_broker_is_reached_from_all_of_them() {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (wanted, first, second) = (*SOCKETS_WANTED, runtime(), runtime());
        let peer = |number: usize| SocketAddr::from((Ipv4Addr::LOCALHOST, 1 + (number % wanted) as u16));
        let flows = first.block_on(async {
            Vec::from_iter((0..wanted * wanted).map(|n| Flow::to(peer(n), Port::Any).unwrap()))
        });
        assert_eq!(ports(&flows).len(), wanted);
        for broker in (0..wanted).map(peer) {
            assert_eq!(ports(flows.iter().filter(|flow| flow.peer == broker)).len(), wanted);
        }
        let elsewhere = second.block_on(async { Flow::to(peer(0), Port::Any).unwrap() });
        assert!(ports([&elsewhere]).is_disjoint(&ports(&flows)));
    }
}
