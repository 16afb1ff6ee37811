//! Sends and receives many messages in one system call. Scope: part of [`UdpIo`].
//! Owns: the memory that a batch is received into.
//! Invariants: messages keep their order; a message that the kernel does not take is left for the path that handles every
//! error.
//!
//! Any message may be a full train, so each needs that much room. Receiving straight into the chunks would leave them
//! almost empty. A batch is therefore copied, and large trains are received one at a time.

#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::io;
use std::os::fd::AsRawFd;

use memmap2::MmapMut;
use smallvec::SmallVec;
use socket2::SockAddr;

use super::chunk::RECV_ROOM_BYTES;
use super::cmsg::{CONTROL_BYTES, SendControl};
use super::ring::{ADDRESS_BYTES, EMPTY_HEADER};
use super::{Transmit, UdpIo, send};

/// Messages per call.
pub(super) const SEND_BATCH: usize = 64;
const RECV_BATCH: usize = 16;
/// Copying a train of this size costs more than a system call. The receives that follow one are not batched.
const LARGE_TRAIN_BYTES: usize = 16 << 10;
const SINGLE_RECEIVES: u32 = 16;
/// Each message's memory holds its address, its control messages and its payload.
const SLOT_BYTES: usize = ADDRESS_BYTES + CONTROL_BYTES + RECV_ROOM_BYTES;

const EMPTY_BUFFER: libc::iovec = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };
const EMPTY_MESSAGE: libc::mmsghdr = libc::mmsghdr { msg_hdr: EMPTY_HEADER, msg_len: 0 };

pub(super) struct RecvBatch {
    /// Only the pages that were written take memory. Absent if it could not be mapped.
    memory: Option<MmapMut>,
    singles_left: u32,
}

impl RecvBatch {
    pub(crate) fn new() -> RecvBatch {
        RecvBatch { memory: MmapMut::map_anon(RECV_BATCH * SLOT_BYTES).ok(), singles_left: 0 }
    }

    pub(crate) fn note_train(&mut self, bytes: usize) {
        self.singles_left =
            if bytes >= LARGE_TRAIN_BYTES { SINGLE_RECEIVES } else { self.singles_left.saturating_sub(1) };
    }
}

/// Where a message goes, and how.
pub(super) struct Envelope {
    remote: SockAddr,
    control: SendControl,
    buffer: libc::iovec,
}

impl Envelope {
    pub(crate) fn new(socket_is_ipv6: bool, transmit: &Transmit<'_>) -> Envelope {
        let len = transmit.contents.len();
        Envelope {
            remote: send::destination(socket_is_ipv6, transmit.remote),
            control: send::control(transmit, len, transmit.segment_size.unwrap_or(len)),
            buffer: EMPTY_BUFFER,
        }
    }

    /// A header that points into this value and into `contents`.
    pub(crate) fn header(&mut self, contents: &[u8]) -> libc::msghdr {
        self.buffer = libc::iovec { iov_base: contents.as_ptr().cast_mut().cast(), iov_len: contents.len() };
        let (control, mut header) = (self.control.as_slice(), EMPTY_HEADER);
        (header.msg_name, header.msg_namelen) = (self.remote.as_ptr().cast_mut().cast(), self.remote.len());
        (header.msg_iov, header.msg_iovlen) = (&raw mut self.buffer, 1);
        (header.msg_control, header.msg_controllen) =
            (control.as_ptr().cast_mut().cast(), control.len() as _);
        header
    }
}

impl UdpIo {
    /// Sends the leading transmits that need one send each with one `sendmmsg`, if there are several. Returns how many
    /// the kernel took. Does not count their datagrams.
    pub(super) fn send_batch(&mut self, transmits: &[Transmit<'_>]) -> usize {
        let count = transmits.iter().take(SEND_BATCH).take_while(|one| self.trains.is_one_send(one)).count();
        if count < 2 { 0 } else { self.send_messages(transmits.get(..count).unwrap_or_default()) }
    }

    /// Not inlined, so that a lone send does not pay for its large stack frame.
    #[inline(never)]
    fn send_messages(&mut self, transmits: &[Transmit<'_>]) -> usize {
        let mut envelopes = SmallVec::<[Envelope; SEND_BATCH]>::new();
        envelopes.extend(transmits.iter().map(|transmit| Envelope::new(self.ipv6, transmit)));
        let mut messages = SmallVec::<[libc::mmsghdr; SEND_BATCH]>::new();
        messages.extend(envelopes.iter_mut().zip(transmits).map(|(envelope, transmit)| libc::mmsghdr {
            msg_hdr: envelope.header(transmit.contents),
            msg_len: 0,
        }));
        self.counts.send_calls += 1;
        let (fd, count) = (self.socket.as_raw_fd(), messages.len() as libc::c_uint);
        // SAFETY: the headers point into `envelopes` and `transmits`, which stay in place until after the call.
        let sent = unsafe { libc::sendmmsg(fd, messages.as_mut_ptr(), count, libc::MSG_DONTWAIT as _) };
        let sent = usize::try_from(sent).unwrap_or(0);
        if sent < transmits.len() {
            // The kernel drops the error, which may have announced an ICMP error.
            self.failed.set(true);
        }
        sent
    }

    /// Adds what one `recvmmsg` returns to the received trains, and returns whether that emptied the socket. Returns
    /// `None` without a call if trains should be received one at a time.
    pub(super) fn receive_batch(&mut self) -> io::Result<Option<bool>> {
        let is_due = self.batch.singles_left == 0;
        let Some(mut memory) = self.batch.memory.take_if(|_| is_due) else { return Ok(None) };
        let (mut buffers, mut messages) = ([EMPTY_BUFFER; RECV_BATCH], [EMPTY_MESSAGE; RECV_BATCH]);
        for (slot, (buffer, message)) in
            memory.chunks_exact_mut(SLOT_BYTES).zip(buffers.iter_mut().zip(&mut messages))
        {
            let (address, rest) = slot.split_at_mut(ADDRESS_BYTES);
            let (control, payload) = rest.split_at_mut(CONTROL_BYTES);
            *buffer = libc::iovec { iov_base: payload.as_mut_ptr().cast(), iov_len: payload.len() };
            let header = &mut message.msg_hdr;
            (header.msg_name, header.msg_namelen) = (address.as_mut_ptr().cast(), ADDRESS_BYTES as _);
            (header.msg_iov, header.msg_iovlen) = (std::ptr::from_mut(buffer), 1);
            (header.msg_control, header.msg_controllen) = (control.as_mut_ptr().cast(), CONTROL_BYTES as _);
        }
        let (fd, flags, no_timeout) = (self.socket.as_raw_fd(), libc::MSG_DONTWAIT, std::ptr::null_mut());
        // SAFETY: the headers point to disjoint parts of `memory` and `buffers`, which outlive the call.
        let count =
            unsafe { libc::recvmmsg(fd, messages.as_mut_ptr(), RECV_BATCH as _, flags as _, no_timeout) };
        let count = usize::try_from(count).map_err(|_| io::Error::last_os_error());
        let filled = memory.chunks_exact(SLOT_BYTES).zip(&messages).take(*count.as_ref().unwrap_or(&0));
        for (slot, libc::mmsghdr { msg_hdr: header, msg_len }) in filled {
            let (address, rest) = slot.split_at(ADDRESS_BYTES);
            let (control, payload) = rest.split_at(CONTROL_BYTES);
            let payload =
                payload.get(..*msg_len as usize).filter(|_| header.msg_flags & libc::MSG_TRUNC == 0);
            let control_len: usize = header.msg_controllen as _;
            self.copy_train(address, control.get(..control_len).unwrap_or_default(), payload);
        }
        self.batch.memory = Some(memory);
        let is_drained = count? < RECV_BATCH;
        self.counts.recv_calls += 1;
        Ok(Some(is_drained))
    }
}
