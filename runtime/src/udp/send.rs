//! Sends datagrams without waiting, many segments and transmits per system call where the kernel takes them.
//! Scope: the send half of [`UdpIo`]. Owns: the hosts for which segmented sends fail, and how far into a
//! transmit a blocked send got.
//! Invariants: transmits go out in order; what does not fit the socket buffer stays with the caller; an error specific
//! to one datagram is counted and the next datagram is sent; a rejection disables segmentation only for its
//! destination, and only for a while.
//! Not here: which connection may send (`quic`), waiting for room (executor).

#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};

use smallvec::SmallVec;
use socket2::{MsgHdr, SockAddr, Socket};

use super::batch::SEND_BATCH;
use super::{Transmit, UdpIo, cmsg};
use crate::quic::{SEGMENTS_MAX, TRAIN_BYTES_MAX};

/// Routes change, so segmentation is tried again after this many transmits to a host.
const UNSEGMENTED_TRANSMITS: u32 = 1_024;
/// A forgotten host costs one rejected system call.
const UNSEGMENTED_HOSTS_MAX: usize = 4_096;

/// What one [`UdpIo::send`] did.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct SendOutcome {
    /// The number of leading transmits that were sent or rejected. The caller keeps the rest.
    pub taken: usize,
    pub datagrams: usize,
    pub bytes: usize,
    /// Datagrams of the taken transmits that the kernel rejected permanently.
    pub failed: usize,
    /// Segmented sends that the kernel rejected. Their datagrams were then sent one by one.
    pub trains_refused: usize,
    /// The socket buffer is full. Call again with the rest once the socket is writable, which ends the core's wait.
    pub blocked: bool,
}

/// The result of one `sendmsg`.
enum Sent {
    Yes,
    Blocked,
    /// The errno.
    Refused(i32),
}

/// How much of a transmit was sent before the socket buffer filled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Resume {
    remote: SocketAddr,
    len: usize,
    sent: usize,
}

impl SendOutcome {
    fn add_sent(&mut self, transmits: &[Transmit<'_>]) {
        self.taken += transmits.len();
        for transmit in transmits {
            self.datagrams += transmit.datagrams().count();
            self.bytes += transmit.contents.len();
        }
    }
}

/// Splits transmits into trains that the kernel accepts, and adapts when it rejects them.
#[derive(Debug, Default)]
pub(super) struct Trains {
    /// The hosts that get single datagrams, and for how many more transmits.
    unsegmented: HashMap<IpAddr, u32>,
    has_warned: bool,
    resume: Option<Resume>,
}

impl Trains {
    /// Whether the kernel takes a transmit in one send.
    pub(super) fn is_one_send(&self, transmit: &Transmit<'_>) -> bool {
        let count = transmit.datagrams().count();
        let is_train =
            || (2..=SEGMENTS_MAX).contains(&count) && !self.unsegmented.contains_key(&transmit.remote.ip());
        transmit.remote.port() != 0
            && transmit.contents.len() <= TRAIN_BYTES_MAX
            && (count == 1 || is_train())
    }

    /// Sends all of a transmit by calling `put` with one train (and its segment size) after the other. False when the
    /// socket buffer is full.
    fn send(
        &mut self,
        transmit: &Transmit<'_>,
        outcome: &mut SendOutcome,
        mut put: impl FnMut(&[u8], usize) -> Sent,
    ) -> bool {
        let len = transmit.contents.len();
        let size = transmit.segment_size.unwrap_or(len).clamp(1, len.max(1));
        let resumed =
            self.resume.take().filter(|resume| resume.remote == transmit.remote && resume.len == len);
        let mut sent = resumed.map_or(0, |resume| resume.sent);
        let host = transmit.remote.ip();
        let mut per_send =
            if self.try_segmenting(host) { (TRAIN_BYTES_MAX / size).clamp(1, SEGMENTS_MAX) } else { 1 };
        let mut refusal = None;
        loop {
            let rest = transmit.contents.get(sent..).unwrap_or_default();
            let part = rest.get(..size.saturating_mul(per_send)).unwrap_or(rest);
            let segments = part.len().div_ceil(size).max(1);
            match put(part, size) {
                Sent::Yes => {
                    outcome.datagrams += segments;
                    outcome.bytes += part.len();
                    if let Some(errno) = refusal.take() {
                        self.stop_segmenting(host, errno);
                    }
                }
                Sent::Blocked => {
                    self.resume = Some(Resume { remote: transmit.remote, len, sent });
                    return false;
                }
                Sent::Refused(errno) if segments > 1 => {
                    outcome.trains_refused += 1;
                    per_send = 1;
                    refusal = Some(errno);
                    continue;
                }
                Sent::Refused(_) => outcome.failed += 1,
            }
            sent += part.len();
            if sent >= len {
                return true;
            }
        }
    }

    /// Whether the next transmit to `host` should be segmented. If not, it counts towards the next attempt.
    fn try_segmenting(&mut self, host: IpAddr) -> bool {
        let Some(transmits_left) = self.unsegmented.get_mut(&host) else { return true };
        *transmits_left -= 1;
        if *transmits_left == 0 {
            self.unsegmented.remove(&host);
        }
        false
    }

    /// Records that a train was rejected although one of its datagrams was accepted alone. The cause is the route's
    /// device or MTU, which other hosts need not share.
    fn stop_segmenting(&mut self, host: IpAddr, errno: i32) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(errno, %host, "UDP segmentation offload fails on a route; sending datagrams one at a time there");
        }
        if self.unsegmented.len() >= UNSEGMENTED_HOSTS_MAX {
            self.unsegmented.clear();
        }
        self.unsegmented.insert(host, UNSEGMENTED_TRANSMITS);
    }
}

impl UdpIo {
    /// Sends the transmits in order until all are dealt with or the socket buffer is full. Never waits. After a blocked
    /// send the next call should start with the first transmit that was not taken; a transmit that went out in part
    /// is then continued, not repeated.
    pub fn send<'a>(&mut self, transmits: impl IntoIterator<Item = Transmit<'a>>) -> SendOutcome {
        let mut outcome = SendOutcome::default();
        let mut all = SmallVec::<[Transmit<'a>; SEND_BATCH]>::new();
        all.extend(transmits);
        if self.queue(&all) {
            outcome.add_sent(&all);
        } else {
            self.send_queued();
            self.send_all(&all, &mut outcome);
        }
        self.blocked = outcome.blocked;
        self.counts.send_datagrams += outcome.datagrams as u64;
        self.counts.send_bytes += outcome.bytes as u64;
        self.counts.send_failed += outcome.failed as u64;
        self.counts.trains_refused += outcome.trains_refused as u64;
        outcome
    }

    /// Sends with as few system calls as possible, until the socket buffer is full.
    fn send_all(&mut self, mut transmits: &[Transmit<'_>], outcome: &mut SendOutcome) {
        while let Some((first, rest)) = transmits.split_first() {
            // Only `send_now` continues a transmit that went out in part.
            let count = if self.trains.resume.is_some() { 0 } else { self.send_batch(transmits) };
            if let Some((sent, unsent)) = transmits.split_at_checked(count).filter(|_| count > 0) {
                outcome.add_sent(sent);
                transmits = unsent;
                continue;
            }
            if first.remote.port() == 0 {
                outcome.failed += first.datagrams().count().max(1);
            } else if !self.send_now(first, outcome) {
                outcome.blocked = true;
                self.counts.send_blocked += 1;
                return;
            }
            outcome.taken += 1;
            transmits = rest;
        }
    }

    /// Sends a transmit that was queued, and so is counted already.
    pub(super) fn send_unqueued(&mut self, transmit: &Transmit<'_>) {
        let (resume, mut outcome) = (self.trains.resume.take(), SendOutcome::default());
        self.counts.send_blocked += u64::from(!self.send_now(transmit, &mut outcome));
        self.counts.send_failed += outcome.failed as u64;
        self.counts.trains_refused += outcome.trains_refused as u64;
        self.trains.resume = resume;
    }

    /// Returns false if the socket buffer is full.
    fn send_now(&mut self, transmit: &Transmit<'_>, outcome: &mut SendOutcome) -> bool {
        let UdpIo { socket, trains, ipv6, counts, failed, .. } = self;
        trains.send(transmit, outcome, |part, size| {
            counts.send_calls += 1;
            let send = || send_train(socket, *ipv6, transmit, part, size);
            let sent = send();
            let Sent::Refused(errno) = sent else { return sent };
            failed.set(true);
            // Only a socket that queues errors sees these: an earlier datagram's ICMP error, or a full device queue.
            match errno {
                libc::ECONNREFUSED | libc::EHOSTUNREACH => send(),
                libc::ENOBUFS => Sent::Yes,
                _ => sent,
            }
        })
    }

    /// Whether the last send left something with the caller.
    pub(crate) fn send_is_blocked(&self) -> bool {
        self.blocked
    }

    #[cfg(test)]
    pub(crate) fn pretend_blocked(&mut self) {
        self.blocked = true;
    }
}

/// The control messages for sending `len` bytes of a transmit as datagrams of `size` bytes.
pub(super) fn control(transmit: &Transmit<'_>, len: usize, size: usize) -> cmsg::SendControl {
    let over_ipv4 = transmit.remote.ip().to_canonical().is_ipv4();
    let mut control = cmsg::SendControl::new();
    if let Some(bits) = transmit.ecn {
        control.ecn(over_ipv4, bits);
    }
    if let Some(ip) = transmit.local_ip {
        control.source(over_ipv4, ip);
    }
    if len > size {
        control.segment_size(u16::try_from(size).unwrap_or(u16::MAX));
    }
    control
}

/// IPv4 peers of a dual-stack socket are reached by their mapped address.
pub(super) fn destination(socket_is_ipv6: bool, remote: SocketAddr) -> SockAddr {
    SockAddr::from(match remote {
        SocketAddr::V4(v4) if socket_is_ipv6 => SocketAddr::from((v4.ip().to_ipv6_mapped(), v4.port())),
        other => other,
    })
}

/// One `sendmsg` of one datagram, or of several of `size` bytes.
fn send_train(
    socket: &Socket,
    socket_is_ipv6: bool,
    transmit: &Transmit<'_>,
    part: &[u8],
    size: usize,
) -> Sent {
    let (control, remote) =
        (control(transmit, part.len(), size), destination(socket_is_ipv6, transmit.remote));
    let buffers = [IoSlice::new(part)];
    let mut header = MsgHdr::new().with_addr(&remote).with_buffers(&buffers);
    if !control.as_slice().is_empty() {
        header = header.with_control(control.as_slice());
    }
    loop {
        match socket.sendmsg(&header, libc::MSG_DONTWAIT) {
            Ok(_) => return Sent::Yes,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Sent::Blocked,
            Err(error) => return Sent::Refused(error.raw_os_error().unwrap_or(0)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]
mod tests {
    use super::*;

    const REMOTE: ([u8; 4], u16) = ([192, 0, 2, 1], 4433);

    fn transmit(contents: &[u8], segment_size: Option<usize>) -> Transmit<'_> {
        Transmit { remote: SocketAddr::from(REMOTE), local_ip: None, ecn: None, segment_size, contents }
    }

    /// Sends one transmit and records the trains; `kernel` stands in for the system call.
    fn run(
        trains: &mut Trains,
        len: usize,
        size: usize,
        mut kernel: impl FnMut(usize) -> Sent,
    ) -> (bool, SendOutcome, Vec<usize>) {
        let contents = vec![1; len];
        let (mut outcome, mut seen) = (SendOutcome::default(), Vec::new());
        let done = trains.send(&transmit(&contents, Some(size)), &mut outcome, |part, _| {
            let sent = kernel(part.len());
            if matches!(sent, Sent::Yes) {
                seen.push(part.len());
            }
            sent
        });
        (done, outcome, seen)
    }

    #[test]
    fn a_train_is_cut_to_what_the_kernel_takes() {
        for (len, size) in [(1, 1), (100_000, 1_200), (65_507, 65_507), (1_000, 3), (200_000, 65_000)] {
            let (done, outcome, seen) = run(&mut Trains::default(), len, size, |_| Sent::Yes);
            assert!(done);
            assert_eq!(seen.iter().sum::<usize>(), len);
            assert_eq!(outcome.datagrams, len.div_ceil(size));
            let (_, whole) = seen.split_last().unwrap();
            assert!(whole.iter().all(|part| part % size == 0), "only the last datagram may be short");
            assert!(seen.iter().all(|part| *part <= TRAIN_BYTES_MAX && part.div_ceil(size) <= SEGMENTS_MAX));
        }
    }

    #[test]
    fn a_refused_train_goes_out_one_by_one() {
        let mut trains = Trains::default();
        let (done, outcome, seen) =
            run(
                &mut trains,
                1_050,
                100,
                |len| if len > 100 { Sent::Refused(libc::EINVAL) } else { Sent::Yes },
            );
        assert!(done);
        assert_eq!(seen, [100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 50]);
        assert_eq!((outcome.datagrams, outcome.failed, outcome.trains_refused), (11, 0, 1));
    }

    #[test]
    fn what_was_sent_before_the_buffer_filled_is_not_sent_again() {
        let mut trains = Trains::default();
        trains.stop_segmenting(REMOTE.0.into(), libc::EIO);
        let mut room = 3;
        let mut take = |_| {
            room -= 1;
            if room >= 0 { Sent::Yes } else { Sent::Blocked }
        };
        let (done, outcome, seen) = run(&mut trains, 700, 100, &mut take);
        assert!(!done);
        assert_eq!((outcome.datagrams, seen.len()), (3, 3));
        let (done, outcome, seen) = run(&mut trains, 700, 100, |_| Sent::Yes);
        assert!(done);
        assert_eq!((outcome.datagrams, seen.len()), (4, 4));
        let (_, outcome, _) = run(&mut trains, 700, 100, |_| Sent::Yes);
        assert_eq!(outcome.datagrams, 7, "the next transmit starts at its beginning");
    }

    #[test]
    fn an_error_of_one_datagram_does_not_stop_the_next() {
        let mut trains = Trains::default();
        trains.stop_segmenting(REMOTE.0.into(), libc::EIO);
        let mut n = 0;
        let (done, outcome, _) = run(&mut trains, 500, 100, |_| {
            n += 1;
            if n == 2 { Sent::Refused(libc::ENETUNREACH) } else { Sent::Yes }
        });
        assert!(done);
        assert_eq!((outcome.datagrams, outcome.failed), (4, 1));
    }

    fn refuse_trains(len: usize) -> Sent {
        if len > 100 { Sent::Refused(libc::EIO) } else { Sent::Yes }
    }

    #[test]
    fn a_route_that_cannot_segment_affects_only_its_host_and_is_tried_again() {
        let mut trains = Trains::default();
        assert_eq!(run(&mut trains, 200, 100, refuse_trains).1.trains_refused, 1);
        let train = transmit(&[1; 200], Some(100));
        let elsewhere = Transmit { remote: SocketAddr::from(([192, 0, 2, 2], 4433)), ..train };
        assert!(trains.is_one_send(&elsewhere) && !trains.is_one_send(&train));
        trains.send(&elsewhere, &mut SendOutcome::default(), |part, _| {
            assert_eq!(part.len(), 200);
            Sent::Yes
        });
        for _ in 0..UNSEGMENTED_TRANSMITS {
            assert_eq!(run(&mut trains, 200, 100, |_| Sent::Yes).2, [100, 100]);
        }
        assert_eq!(run(&mut trains, 200, 100, |_| Sent::Yes).2, [200]);
    }

    #[test]
    fn peers_that_cannot_be_reached_never_turn_segmentation_off() {
        let mut trains = Trains::default();
        for _ in 0..1_000 {
            let (done, outcome, _) = run(&mut trains, 200, 100, |_| Sent::Refused(libc::EINVAL));
            assert!(done);
            assert_eq!(outcome.failed, 2);
        }
        assert!(trains.unsegmented.is_empty());
    }

    #[test]
    fn the_list_of_hosts_is_bounded() {
        let mut trains = Trains::default();
        for host in 0..3 * UNSEGMENTED_HOSTS_MAX as u32 {
            trains.stop_segmenting(host.to_be_bytes().into(), libc::EIO);
            assert!(trains.unsegmented.len() <= UNSEGMENTED_HOSTS_MAX);
        }
    }
}
