//! A socket's side of receiving and sending on the core's ring. Scope: part of [`UdpIo`].
//! Owns: datagrams that the ring has received and the core has not taken, and sends that wait for the next submission.
//! Invariants: the socket is read either by the ring or by `recvmsg`, never by both, so datagrams keep their order; a
//! queued send stays in place until the kernel has taken it.
//! Not here: the ring and its buffers (`executor`).
//!
//! The ring costs one more copy, so it carries light traffic only. A system call is cheap next to a full train.

#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use io_uring::{opcode, squeue, types};
use socket2::SockAddr;

use super::chunk::Room;
use super::cmsg::{self, CONTROL_BYTES, SendControl};
use super::recv::{self, Train};
use super::{Transmit, UdpIo, send};

/// A socket that receives this much at once is read with `recvmsg`, until it has received less this many times.
const HEAVY_BYTES: usize = 48 << 10;
const LIGHT_RECEIVES: u32 = 64;
/// The limits on a socket's queued sends.
const QUEUED_SENDS_MAX: usize = 16;
const QUEUED_BYTES_MAX: usize = 24 << 10;
const ADDRESS_BYTES: usize = 32;
/// What the kernel writes before the payload: a header, the address and the control messages.
pub(crate) const RECEIVE_PREFIX_BYTES: usize = 16 + ADDRESS_BYTES + CONTROL_BYTES;

#[derive(Default)]
pub(super) struct OnRing {
    /// Sends may be queued.
    pub is_attached: bool,
    /// A multishot receive is in the ring.
    pub is_receiving: bool,
    pub received: VecDeque<Train>,
    /// Light receives left until the ring takes over again.
    heavy: u32,
    queued: Vec<Queued>,
    queued_bytes: Vec<u8>,
    /// The queued sends are in the submission queue.
    is_submitted: bool,
}

struct Queued {
    /// Without its contents, which are `range` of the queued bytes.
    transmit: Transmit<'static>,
    range: std::ops::Range<usize>,
    remote: SockAddr,
    control: SendControl,
    buffer: libc::iovec,
    header: libc::msghdr,
}

// SAFETY: the pointers in `Queued` refer to memory of the same value, and only the kernel follows them.
unsafe impl Send for Queued {}

impl OnRing {
    pub fn note_received(&mut self, bytes: usize) {
        self.heavy = if bytes >= HEAVY_BYTES {
            LIGHT_RECEIVES
        } else {
            self.heavy.saturating_sub(u32::from(bytes > 0))
        };
    }
}

impl UdpIo {
    /// Lets [`UdpIo::send`] queue small transmits for the ring, or ends that.
    pub(crate) fn attach(&mut self, is_attached: bool) {
        self.ring.is_attached = is_attached;
        if !is_attached {
            self.ring.is_receiving = false;
            self.send_queued();
        }
    }

    pub(crate) fn prefers_ring(&self) -> bool {
        self.ring.is_attached && self.ring.heavy == 0
    }

    pub(crate) fn is_receiving(&self) -> bool {
        self.ring.is_receiving
    }

    pub(crate) fn has_received(&self) -> bool {
        !self.ring.received.is_empty()
    }

    /// The multishot receive that reads this socket from now on, into the buffers of `group`.
    pub(crate) fn start_receiving(&mut self, group: u16) -> squeue::Entry {
        self.ring.is_receiving = true;
        opcode::RecvMsgMulti::new(types::Fd(self.socket.as_raw_fd()), &RECEIVE_HEADER.0, group).build()
    }

    /// The multishot receive has ended with `result`, so `recvmsg` takes over.
    pub(crate) fn stop_receiving(&mut self, result: i32) {
        self.ring.is_receiving = false;
        // Linux 5.19 has no multishot receives.
        self.ring.is_attached &= result != -libc::EINVAL;
        if result < 0 && result != -libc::ENOBUFS && result != -libc::ECANCELED {
            self.failed.set(true);
            self.counts.recv_errors += 1;
        }
    }

    /// Copies what the ring has received into `filled`, so that the buffer is free again.
    pub(crate) fn take_filled(&mut self, filled: &[u8]) {
        if filled.is_empty() {
            return;
        }
        let message = types::RecvMsgOut::parse(filled, &RECEIVE_HEADER.0).ok();
        let message = message.filter(|message| !message.is_payload_truncated());
        let remote = message.as_ref().and_then(|message| address(message.name_data()));
        let Some((message, remote)) = message.zip(remote.and_then(recv::usable)) else {
            self.counts.recv_dropped += 1;
            return;
        };
        let Room { buffer, copy } = self.chunks.room();
        buffer.extend_from_slice(message.payload_data());
        let control = cmsg::parse(message.control_data());
        self.ring.received.push_back(Train { remote, control, data: buffer.split(), copy });
    }

    /// Queues a transmit for the next submission. Returns false if it must be sent at once.
    pub(super) fn queue(&mut self, transmit: &Transmit<'_>) -> bool {
        let OnRing { is_attached, queued, queued_bytes, .. } = &mut self.ring;
        let range = queued_bytes.len()..queued_bytes.len() + transmit.contents.len();
        let fits = queued.len() < QUEUED_SENDS_MAX && range.end <= QUEUED_BYTES_MAX;
        // The failpoint after a send must find it sent.
        let may_wait = *is_attached && !self.blocked && !crate::failpoint::is_armed();
        if !(may_wait && fits && self.trains.is_one_send(transmit)) {
            return false;
        }
        queued_bytes.extend_from_slice(transmit.contents);
        let size = transmit.segment_size.unwrap_or(range.len());
        queued.push(Queued {
            transmit: Transmit { contents: &[], ..*transmit },
            remote: send::destination(self.ipv6, transmit.remote),
            control: send::control(transmit, range.len(), size),
            range,
            buffer: libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 },
            header: EMPTY_HEADER,
        });
        true
    }

    /// Sends the queued transmits with system calls, so that a later one does not overtake them.
    pub(super) fn send_queued(&mut self) {
        (0..self.ring.queued.len()).for_each(|index| self.resend(index));
        self.clear_queued();
    }

    /// Passes an entry for each queued send to `push`, with its index. The entries point into this value, which must
    /// live until they are submitted. Call [`UdpIo::release_sends`] then.
    pub(crate) fn submit_sends(&mut self, mut push: impl FnMut(usize, squeue::Entry)) {
        let OnRing { is_submitted, queued, queued_bytes, .. } = &mut self.ring;
        if queued.is_empty() || std::mem::replace(is_submitted, true) {
            return;
        }
        for (index, send) in queued.iter_mut().enumerate() {
            let bytes = queued_bytes.get(send.range.clone()).unwrap_or_default();
            send.buffer = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
            let (control, header) = (send.control.as_slice(), &mut send.header);
            (header.msg_name, header.msg_namelen) =
                (send.remote.as_ptr().cast_mut().cast(), send.remote.len());
            (header.msg_iov, header.msg_iovlen) = (&raw mut send.buffer, 1);
            (header.msg_control, header.msg_controllen) =
                (control.as_ptr().cast_mut().cast(), control.len() as _);
            // Without waiting, a send ends during its submission. Only a failure has a completion.
            let entry = opcode::SendMsg::new(types::Fd(self.socket.as_raw_fd()), header);
            push(index, entry.flags(libc::MSG_DONTWAIT as u32).build().flags(squeue::Flags::SKIP_SUCCESS));
        }
    }

    /// A queued send has failed. Repeats it on the path that handles every error.
    pub(crate) fn send_failed(&mut self, index: usize) {
        self.failed.set(true);
        self.resend(index);
    }

    /// Forgets the queued sends, if they were submitted.
    pub(crate) fn release_sends(&mut self) {
        if std::mem::take(&mut self.ring.is_submitted) {
            self.clear_queued();
        }
    }

    fn clear_queued(&mut self) {
        self.ring.queued.clear();
        self.ring.queued_bytes.clear();
    }

    /// If the socket is full, QUIC will treat the datagrams as lost.
    fn resend(&mut self, index: usize) {
        let bytes = std::mem::take(&mut self.ring.queued_bytes);
        if let Some(Queued { transmit, range, .. }) = self.ring.queued.get(index) {
            let transmit = Transmit { contents: bytes.get(range.clone()).unwrap_or_default(), ..*transmit };
            self.send_unqueued(&transmit);
        }
        self.ring.queued_bytes = bytes;
    }
}

// SAFETY: a `msghdr` of zeros is valid, and describes nothing.
const EMPTY_HEADER: libc::msghdr = unsafe { std::mem::zeroed() };

/// Tells a multishot receive how much room to leave for the address and the control messages.
static RECEIVE_HEADER: ReceiveHeader = ReceiveHeader({
    let mut header = EMPTY_HEADER;
    (header.msg_namelen, header.msg_controllen) = (ADDRESS_BYTES as _, CONTROL_BYTES as _);
    header
});

struct ReceiveHeader(libc::msghdr);

// SAFETY: its pointers are null, and nothing writes to it.
unsafe impl Sync for ReceiveHeader {}

/// Parses a `sockaddr_in` or `sockaddr_in6`.
fn address(bytes: &[u8]) -> Option<SocketAddr> {
    let (&[f0, f1, p0, p1], rest) = bytes.split_first_chunk()?;
    let port = u16::from_be_bytes([p0, p1]);
    let (first, rest) = rest.split_first_chunk::<4>()?;
    if i32::from(u16::from_ne_bytes([f0, f1])) == libc::AF_INET {
        return Some(SocketAddr::from((*first, port)));
    }
    let (ip, scope) = rest.split_first_chunk::<16>()?;
    let (flow, scope) = (u32::from_ne_bytes(*first), u32::from_ne_bytes(*scope.first_chunk()?));
    Some(std::net::SocketAddrV6::new((*ip).into(), port, flow, scope).into())
}
