//! Reads the ICMP errors that the kernel has queued for a socket. Scope: part of [`UdpIo`].
//! Invariants: each queued error also fails one call on the socket, so the queue is read only after a failure.

use std::net::SocketAddr;

use socket2::MsgHdrMut;

use super::recv::{canonical, empty_address};
use super::{UdpIo, cmsg};

/// Errors read per call, so that a flood cannot hold up a turn.
const ERRORS_MAX: usize = 256;

impl UdpIo {
    /// Passes each address that answered "port unreachable" to `sink`. Where sockets share a port, the kernel may give
    /// the error to any of them.
    pub fn take_unreachable(&mut self, mut sink: impl FnMut(SocketAddr)) {
        if !self.failed.get() {
            return;
        }
        for _ in 0..ERRORS_MAX {
            let mut remote = empty_address();
            let mut header = MsgHdrMut::new().with_addr(&mut remote).with_control(self.control.as_mut());
            if self.socket.recvmsg(&mut header, libc::MSG_ERRQUEUE | libc::MSG_DONTWAIT).is_err() {
                return self.failed.set(false);
            }
            let length = header.control_len();
            if cmsg::queued_errno(self.control.filled(length)) == Some(libc::ECONNREFUSED)
                && let Some(remote) = remote.as_socket()
            {
                sink(canonical(remote));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::udp::{BufferSizes, DEFAULT_PINNED_BYTES, ReusePortGroup, Transmit, host_has_ipv6};

    #[test]
    fn a_closed_port_is_reported_and_the_next_datagram_still_leaves() {
        let families = [("127.0.0.1:0", "127.0.0.1:0"), ("[::]:0", "127.0.0.1:0"), ("[::1]:0", "[::1]:0")];
        for (ours, theirs) in families.into_iter().take(if host_has_ipv6() { 3 } else { 2 }) {
            let mut group = ReusePortGroup::bind(ours.parse().unwrap(), 1, BufferSizes::default()).unwrap();
            group.sockets[0].queue_errors().unwrap();
            let mut udp = UdpIo::new(group.sockets.remove(0), DEFAULT_PINNED_BYTES);
            let [closed, open] = [theirs; 2].map(|addr| UdpSocket::bind(addr).unwrap());
            let remotes = [&closed, &open].map(|socket| socket.local_addr().unwrap());
            // A connected socket keeps its port, which looks closed to all other senders.
            closed.connect(remotes[1]).unwrap();
            let to =
                |remote| Transmit { remote, local_ip: None, ecn: None, segment_size: None, contents: b"x" };
            assert_eq!(udp.send(remotes.map(to)).datagrams, 2);
            let (mut reported, start) = (Vec::new(), Instant::now());
            while reported.is_empty() && start.elapsed() < Duration::from_secs(20) {
                udp.is_readable();
                udp.take_unreachable(|remote| reported.push(remote));
            }
            assert_eq!(reported, remotes[..1], "from {ours}");
        }
    }
}
