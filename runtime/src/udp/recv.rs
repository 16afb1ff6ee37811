//! Receives datagrams without waiting, and large trains without copying them.
//! Scope: the receive half of [`UdpIo`].
//! Invariants: at most one full buffer more than `max_bytes` is taken per call; datagrams the kernel coalesced are
//! split again at the size it reports; a reported error of an earlier datagram does not end the call.
//! Not here: where the memory comes from (`chunk`), receiving small trains together (`batch`).

#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;

use bytes::BytesMut;
use socket2::{MaybeUninitSlice, MsgHdrMut, SockAddr};

use super::chunk::{RECV_ROOM_BYTES, Room};
use super::{RecvDatagram, UdpIo, cmsg};

/// The minimum charged against the byte budget per train, so that a flood of tiny datagrams also exhausts it.
const CHARGE_MIN_BYTES: usize = 2_048;

/// What one [`UdpIo::recv`] did.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct RecvOutcome {
    pub datagrams: usize,
    pub bytes: usize,
    /// Whether the socket was drained. If not, more data is likely, so call again without waiting.
    pub drained: bool,
}

/// Datagrams that the kernel has received as one.
pub(super) struct Train {
    pub remote: SocketAddr,
    pub control: cmsg::RecvControl,
    pub data: BytesMut,
    /// `data` is scratch memory, which the datagrams must not share.
    pub copy: bool,
}

impl UdpIo {
    /// Passes the available datagrams to `sink`, until the socket is empty or about `max_bytes` have been read. Never
    /// waits.
    ///
    /// # Errors
    /// Only errors that make the socket itself unusable. Datagrams already delivered stay valid.
    pub fn recv(&mut self, max_bytes: usize, mut sink: impl FnMut(RecvDatagram)) -> io::Result<RecvOutcome> {
        let mut outcome = RecvOutcome::default();
        let (mut charged, mut is_drained) = (0, false);
        self.chunks.rewind();
        while charged < max_bytes {
            match self.next_train(&mut is_drained) {
                Ok(Some(train)) => {
                    let bytes = train.data.len();
                    outcome.datagrams += self.deliver(train, &mut sink);
                    outcome.bytes += bytes;
                    charged += bytes.max(CHARGE_MIN_BYTES);
                }
                Ok(None) => charged += CHARGE_MIN_BYTES,
                Err(error) => match fate(&error) {
                    Fate::Empty => {
                        outcome.drained = true;
                        break;
                    }
                    Fate::Again => {}
                    Fate::OfOneDatagram => {
                        self.failed.set(true);
                        self.counts.recv_errors += 1;
                        charged += CHARGE_MIN_BYTES;
                    }
                    Fate::Fatal => return Err(error),
                },
            }
        }
        self.ring.note_received(outcome.bytes);
        Ok(outcome)
    }

    /// Whether a receive would find something, an error included.
    pub(crate) fn is_readable(&self) -> bool {
        if self.has_received() || self.ring.is_receiving {
            return self.has_received();
        }
        let mut byte = [MaybeUninit::uninit(); 1];
        let peeked = self.socket.recv_with_flags(&mut byte, libc::MSG_PEEK | libc::MSG_DONTWAIT);
        match peeked {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
            Err(_) => self.failed.set(true),
            Ok(_) => {}
        }
        true
    }

    /// The next train that was copied already, or else what one system call returns. Returns `None` if the data was
    /// dropped. `is_drained` spares the call that would only find the socket empty.
    fn next_train(&mut self, is_drained: &mut bool) -> io::Result<Option<Train>> {
        match self.ring.received.pop_front() {
            None if self.ring.is_receiving || *is_drained => {
                return Err(io::Error::from_raw_os_error(libc::EAGAIN));
            }
            None => {}
            train => return Ok(train),
        }
        let train = self.receive_batch().and_then(|batch| match batch {
            Some(has_drained) => {
                *is_drained = has_drained;
                Ok(self.ring.received.pop_front())
            }
            None => self.receive_one(),
        });
        let is_empty = train.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        self.counts.recv_empty_calls += u64::from(is_empty);
        train
    }

    /// One `recvmsg`, straight into a chunk.
    fn receive_one(&mut self) -> io::Result<Option<Train>> {
        let UdpIo { socket, chunks, control, counts, .. } = self;
        let Room { buffer, copy } = chunks.room();
        let mut remote = empty_address();
        let spare = buffer.spare_capacity_mut();
        let room = spare.len().min(RECV_ROOM_BYTES);
        let mut slices = [MaybeUninitSlice::new(spare.split_at_mut(room).0)];
        let mut header =
            MsgHdrMut::new().with_addr(&mut remote).with_buffers(&mut slices).with_control(control.as_mut());
        let len = socket.recvmsg(&mut header, libc::MSG_DONTWAIT)?;
        let truncated = header.flags().is_truncated();
        let control_len = header.control_len();
        let control = cmsg::parse(control.filled(control_len));
        counts.recv_calls += 1;

        let Some(remote) = remote.as_socket().and_then(usable).filter(|_| !truncated) else {
            counts.recv_dropped += 1;
            return Ok(None);
        };
        // SAFETY: recvmsg initialised the first `len` bytes of the spare capacity, and `len` is at most `room`; the buffer
        // was empty before.
        unsafe { buffer.set_len(len) };
        Ok(Some(Train { remote, control, data: buffer.split_to(len), copy }))
    }

    /// Passes each datagram of a train to `sink`, and returns their number.
    fn deliver(&mut self, train: Train, sink: &mut impl FnMut(RecvDatagram)) -> usize {
        let Train { remote, control: found, mut data, copy } = train;
        let (len, counts) = (data.len(), &mut self.counts);
        let stride = found.segment_size.unwrap_or(len).max(1);
        let mut datagrams = 0;
        loop {
            let piece = data.split_to(stride.min(data.len()));
            let data_of_one = if copy { BytesMut::from(&piece[..]) } else { piece };
            sink(RecvDatagram { remote, local_ip: found.local_ip, ecn: found.ecn, data: data_of_one });
            datagrams += 1;
            if data.is_empty() {
                break;
            }
        }
        self.batch.note_train(len);
        counts.recv_trains += 1;
        counts.recv_datagrams += datagrams as u64;
        counts.recv_bytes += len as u64;
        counts.recv_copied += if copy { datagrams as u64 } else { 0 };
        datagrams
    }
}

/// The sender's canonical address, unless it cannot be replied to.
pub(super) fn usable(remote: SocketAddr) -> Option<SocketAddr> {
    Some(canonical(remote)).filter(|remote| remote.port() != 0)
}

pub(super) fn empty_address() -> SockAddr {
    SockAddr::from(SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, 0)))
}

/// IPv4 peers of a dual-stack socket under their IPv4 address.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) => match v6.ip().to_ipv4_mapped() {
            Some(v4) => SocketAddr::from((v4, v6.port())),
            None => address,
        },
        SocketAddr::V4(_) => address,
    }
}

enum Fate {
    Empty,
    Again,
    OfOneDatagram,
    Fatal,
}

fn fate(error: &io::Error) -> Fate {
    match error.raw_os_error() {
        Some(libc::EAGAIN) => Fate::Empty,
        Some(libc::EINTR) => Fate::Again,
        Some(
            libc::ECONNREFUSED
            | libc::EHOSTUNREACH
            | libc::ENETUNREACH
            | libc::EHOSTDOWN
            | libc::ENONET
            | libc::EOPNOTSUPP
            | libc::ENETDOWN
            | libc::EMSGSIZE
            | libc::ENOPROTOOPT
            | libc::EPROTO
            | libc::EACCES
            | libc::EPERM
            | libc::ENOMEM
            | libc::ENOBUFS,
        ) => Fate::OfOneDatagram,
        _ => Fate::Fatal,
    }
}
