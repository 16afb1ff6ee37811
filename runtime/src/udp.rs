//! Datagrams of one core: receive a batch, send a batch, nothing else.
//! Scope: one [`UdpIo`] per core over one [`PortSocket`]; the sockets of all cores are bound together by
//! [`ReusePortGroup`].
//! Owns: the socket, the receive chunks, the routes on which segmented sends fail.
//! Invariants: a datagram handed to a sink is a slice of a receive chunk unless the chunks held by others
//! exceed the budget; a send never waits; an error that concerns one datagram never stops the others.
//! Not here: QUIC, waiting for readability (executor), forwarding of strays (they are only identified in `quic`).

mod batch;
mod bind;
mod chunk;
mod cmsg;
mod errors;
mod recv;
mod ring;
mod send;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use bytes::BytesMut;
use socket2::Socket;

pub use crate::quic::Transmit;
pub(crate) use bind::grantable;
pub(crate) use bind::host_has_ipv6;
pub use bind::{BindError, BufferSizes, PortSocket, ReusePortGroup, Steering};
pub use chunk::DEFAULT_PINNED_BYTES;
pub(crate) use ring::RECEIVE_PREFIX_BYTES;
pub use send::SendOutcome;

use chunk::Chunks;
use send::Trains;

/// One datagram as it came from the socket.
#[derive(Debug)]
pub struct RecvDatagram {
    /// Who sent it. IPv4 peers of a dual-stack socket appear as IPv4.
    pub remote: SocketAddr,
    /// The local address it was sent to, if the kernel reported it.
    pub local_ip: Option<IpAddr>,
    /// The two ECN bits, when they are not zero.
    pub ecn: Option<u8>,
    /// The payload. Shares its memory with other datagrams of the same chunk.
    pub data: BytesMut,
}

/// A core's socket counters. They only grow.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct UdpCounts {
    /// `recvmsg` and `recvmmsg` calls that returned data.
    pub recv_calls: u64,
    /// Those that found the socket empty.
    pub recv_empty_calls: u64,
    /// Datagrams that the kernel has joined count as one train, and so does a lone datagram.
    pub recv_trains: u64,
    pub recv_datagrams: u64,
    pub recv_bytes: u64,
    /// Datagrams dropped on receipt, because they were truncated or came from a port that cannot be replied to.
    pub recv_dropped: u64,
    /// Errors the socket reported on receive that concern some earlier datagram.
    pub recv_errors: u64,
    /// Datagrams copied out because too many chunks were held by others.
    pub recv_copied: u64,
    pub send_calls: u64,
    pub send_datagrams: u64,
    pub send_bytes: u64,
    /// Datagrams the kernel refused for a reason of their own (unreachable, too big, bad address).
    pub send_failed: u64,
    /// Sends deferred because the socket buffer was full.
    pub send_blocked: u64,
    /// Segmented sends that the kernel rejected. Their datagrams were retried one by one.
    pub trains_refused: u64,
}

/// Reads and writes the datagrams of one core.
pub struct UdpIo {
    socket: Socket,
    /// Held so that no socket of the group closes before this core is done with its own.
    _group: Option<bind::GroupHold>,
    local: SocketAddr,
    ipv6: bool,
    chunks: Chunks,
    batch: batch::RecvBatch,
    control: cmsg::ControlBuffer,
    trains: Trains,
    ring: ring::OnRing,
    blocked: bool,
    /// A call failed, so the error queue may hold something.
    failed: Cell<bool>,
    counts: UdpCounts,
}

impl UdpIo {
    /// Takes ownership of the socket. `pinned_bytes` limits the receive memory pinned by retained datagrams; beyond it,
    /// each datagram is copied into its own allocation.
    pub fn new(socket: PortSocket, pinned_bytes: usize) -> UdpIo {
        let (socket, local, group) = socket.into_parts();
        UdpIo {
            socket,
            _group: group,
            local,
            ipv6: local.is_ipv6(),
            chunks: Chunks::new(pinned_bytes),
            batch: batch::RecvBatch::new(),
            control: cmsg::ControlBuffer::new(),
            trains: Trains::default(),
            ring: ring::OnRing::default(),
            blocked: false,
            failed: Cell::new(false),
            counts: UdpCounts::default(),
        }
    }

    /// The address the socket is bound to, with the port the kernel gave.
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Datagrams that the kernel has dropped at this socket, mostly because its buffer was full. Wraps at 2^32.
    pub fn kernel_drops(&self) -> u32 {
        let mut info = [0u32; libc::SK_MEMINFO_DROPS as usize + 1];
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes to `info`, and leaves it zeroed on failure.
        unsafe {
            libc::getsockopt(
                self.socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_MEMINFO,
                info.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        info[libc::SK_MEMINFO_DROPS as usize]
    }

    pub fn counts(&self) -> UdpCounts {
        self.counts
    }
}

impl AsFd for UdpIo {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
