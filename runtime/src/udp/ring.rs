//! A socket's side of receiving and sending on the core's ring. Scope: part of [`UdpIo`].
//! Owns: datagrams that were copied on receipt and the core has not taken, and sends that wait for the next submission.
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
use smallvec::SmallVec;

use super::batch::Envelope;
use super::chunk::Room;
use super::cmsg::{self, CONTROL_BYTES};
use super::recv::{self, Train};
use super::{Transmit, UdpIo};

/// A socket that receives this much at once is read with `recvmsg`, until it has received less this many times.
const HEAVY_BYTES: usize = 48 << 10;
const LIGHT_RECEIVES: u32 = 64;
/// The limits on a socket's queued sends.
const QUEUED_SENDS_MAX: usize = 16;
const QUEUED_BYTES_MAX: usize = 24 << 10;
pub(super) const ADDRESS_BYTES: usize = 32;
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
    envelope: Envelope,
    header: libc::msghdr,
}

// SAFETY: the pointers in `Queued` refer to memory of the same value, and only the kernel follows them.
unsafe impl Send for Queued {}

impl Queued {
    fn with_contents<'a>(&self, queued_bytes: &'a [u8]) -> Transmit<'a> {
        Transmit { contents: queued_bytes.get(self.range.clone()).unwrap_or_default(), ..self.transmit }
    }
}

impl OnRing {
    pub(crate) fn note_received(&mut self, bytes: usize) {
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
        let Ok(message) = types::RecvMsgOut::parse(filled, &RECEIVE_HEADER.0) else {
            self.counts.recv_dropped += 1;
            return;
        };
        let payload = Some(message.payload_data()).filter(|_| !message.is_payload_truncated());
        self.copy_train(message.name_data(), message.control_data(), payload);
    }

    /// Copies a message into a chunk, for the next [`UdpIo::recv`]. `payload` is `None` if it was truncated.
    pub(super) fn copy_train(&mut self, sender: &[u8], control: &[u8], payload: Option<&[u8]>) {
        let Some((payload, remote)) = payload.zip(address(sender).and_then(recv::usable)) else {
            self.counts.recv_dropped += 1;
            return;
        };
        let Room { buffer, copy } = self.chunks.room();
        buffer.extend_from_slice(payload);
        let control = cmsg::parse(control);
        self.ring.received.push_back(Train { remote, control, data: buffer.split(), copy });
    }

    /// Queues all of the transmits for the next submission, or none. Returns false if they must be sent at once.
    pub(super) fn queue(&mut self, transmits: &[Transmit<'_>]) -> bool {
        let OnRing { is_attached, queued, queued_bytes, .. } = &mut self.ring;
        let bytes: usize = transmits.iter().map(|transmit| transmit.contents.len()).sum();
        let fits = queued.len() + transmits.len() <= QUEUED_SENDS_MAX
            && queued_bytes.len() + bytes <= QUEUED_BYTES_MAX;
        // The failpoint after a send must find it sent.
        let may_wait = *is_attached && !self.blocked && !crate::failpoint::is_armed();
        if !(may_wait && fits && transmits.iter().all(|transmit| self.trains.is_one_send(transmit))) {
            return false;
        }
        for transmit in transmits {
            let start = queued_bytes.len();
            queued_bytes.extend_from_slice(transmit.contents);
            queued.push(Queued {
                transmit: Transmit { contents: &[], ..*transmit },
                range: start..queued_bytes.len(),
                envelope: Envelope::new(self.ipv6, transmit),
                header: EMPTY_HEADER,
            });
        }
        true
    }

    /// Sends the queued transmits with system calls, so that a later one does not overtake them.
    pub(super) fn send_queued(&mut self) {
        if self.ring.queued.is_empty() {
            return;
        }
        let bytes = std::mem::take(&mut self.ring.queued_bytes);
        let transmits: SmallVec<[_; QUEUED_SENDS_MAX]> =
            self.ring.queued.iter().map(|queued| queued.with_contents(&bytes)).collect();
        let sent = self.send_batch(&transmits);
        transmits.into_iter().skip(sent).for_each(|transmit| self.send_unqueued(&transmit));
        self.ring.queued_bytes = bytes;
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
            send.header = send.envelope.header(queued_bytes.get(send.range.clone()).unwrap_or_default());
            // Without waiting, a send ends during its submission. Only a failure has a completion.
            let entry = opcode::SendMsg::new(types::Fd(self.socket.as_raw_fd()), &raw const send.header);
            push(index, entry.flags(libc::MSG_DONTWAIT as u32).build().flags(squeue::Flags::SKIP_SUCCESS));
        }
    }

    /// A queued send has failed. Repeats it on the path that handles every error. If the socket is full, QUIC will treat
    /// the datagrams as lost.
    pub(crate) fn send_failed(&mut self, index: usize) {
        self.failed.set(true);
        let bytes = std::mem::take(&mut self.ring.queued_bytes);
        if let Some(transmit) = self.ring.queued.get(index).map(|queued| queued.with_contents(&bytes)) {
            self.send_unqueued(&transmit);
        }
        self.ring.queued_bytes = bytes;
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
}

// SAFETY: a `msghdr` of zeros is valid, and describes nothing.
pub(super) const EMPTY_HEADER: libc::msghdr = unsafe { std::mem::zeroed() };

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
