//! The one wait of a core: for its socket, disks, waker, deadline and any other watched descriptors.
//! Scope: one per core. Owns: the watched descriptors, which therefore cannot close while they are polled.
//! Invariants: a core spins for at most the configured time, and not at all while a disk is busy.
//! Not here: sleeping in the kernel (`poller`), reading the socket, taking completions.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::rc::Rc;
use std::time::Duration;

use foldhash::HashMap;

use super::CoreIo;
use super::poller::{Interest, Poller, WatchKey};
use super::sockets::Listening;
use crate::clock::Tick;
use crate::file::ring::CompletionSource;
use crate::quic::Port;
use crate::tcp::Tcp;
use crate::udp::UdpIo;

/// What ended a wait. Only a hint: several sources may be ready, so check them all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wake {
    /// A socket has something to read.
    Datagram,
    /// The socket has room again after a blocked send.
    Writable,
    /// A disk operation has completed.
    Completion,
    /// The deadline has passed.
    Deadline,
    /// The core's waker was signaled.
    Rung,
    /// A watched descriptor is ready; see [`CoreIo::ready`].
    Watched,
}

pub(super) struct Wait {
    spin: Duration,
    pub poller: Poller,
    /// For the clients' socket.
    pub listening: Listening,
    event: WatchKey,
    /// Watched only while a send is blocked.
    writable: Option<WatchKey>,
    disks: Option<Disks>,
    /// Empty, or in the order of [`Port`].
    pub peers: Vec<PeerSocket>,
    pub tcp: Option<Tcp>,
    /// Present while the TCP sockets use epoll.
    pub tcp_watch: Option<WatchKey>,
    others: HashMap<WatchKey, Rc<dyn AsFd>>,
}

pub(super) struct PeerSocket {
    pub udp: UdpIo,
    pub listening: Listening,
}

struct Disks {
    ring: Rc<dyn CompletionSource>,
    key: WatchKey,
}

impl Wait {
    pub(super) fn new(spin: Duration, event: BorrowedFd<'_>) -> Wait {
        let mut poller = Poller::new();
        let listening = Listening::new(&mut poller);
        let event = poller.add(event.as_raw_fd(), Interest::Read);
        Wait {
            spin,
            poller,
            listening,
            event,
            writable: None,
            disks: None,
            peers: Vec::new(),
            tcp: None,
            tcp_watch: None,
            others: HashMap::default(),
        }
    }

    fn disks_are_busy(&self) -> bool {
        self.disks.as_ref().is_some_and(|disks| disks.ring.is_busy())
    }

    fn disks_have_completions(&self) -> bool {
        self.disks.as_ref().is_some_and(|disks| disks.ring.has_completions())
    }
}

impl CoreIo {
    /// Waits until the socket is readable, a blocked send can continue, a disk operation completes, `until` passes, the
    /// core's waker is signaled or a watched descriptor is ready. Returns at once if any of these already holds.
    ///
    /// Spins for up to the configured time before it sleeps, unless a disk is busy: the kernel's I/O threads may need
    /// this CPU.
    pub fn wait(&mut self, until: Option<Tick>) -> Wake {
        let wake = self.look_around(until).unwrap_or_else(|| self.sleep(until));
        self.exchange();
        wake
    }

    /// Whether a wait would spin before it sleeps.
    pub fn will_spin(&self) -> bool {
        !self.wait.spin.is_zero() && !self.wait.disks_are_busy()
    }

    /// Adds, replaces or closes the sockets for other brokers, given in the order of [`Port`]. Their datagrams end a wait
    /// too.
    pub fn set_peer_udp(&mut self, sockets: Option<[UdpIo; 2]>) {
        let Wait { poller, peers, .. } = &mut self.wait;
        peers.drain(..).for_each(|mut old| old.listening.close(&mut old.udp, poller));
        peers.extend(
            sockets.into_iter().flatten().map(|udp| PeerSocket { udp, listening: Listening::new(poller) }),
        );
    }

    /// A socket for other brokers.
    pub fn peer_udp(&mut self, port: Port) -> Option<&mut UdpIo> {
        self.wait.peers.get_mut(port as usize).map(|peer| &mut peer.udp)
    }

    /// Ends every wait for as long as `source` is ready. `source` should be non-blocking, as readiness is only a hint.
    pub fn watch(&mut self, source: Rc<dyn AsFd>, interest: Interest) -> WatchKey {
        let key = self.wait.poller.add(source.as_fd().as_raw_fd(), interest);
        self.wait.others.insert(key, source);
        key
    }

    /// Ends a watch and releases its descriptor.
    pub fn unwatch(&mut self, key: WatchKey) {
        if self.wait.others.remove(&key).is_some() {
            self.wait.poller.remove(key);
        }
    }

    /// The watches that are ready now. Call it every turn, because a busy core never waits. Does not block.
    pub fn ready(&mut self) -> impl Iterator<Item = WatchKey> {
        let Wait { poller, others, .. } = &mut self.wait;
        let ready = if others.is_empty() { &[] } else { poller.poll(Some(Duration::ZERO)) };
        ready.iter().copied().filter(|key| others.contains_key(key))
    }

    /// Makes completions from `disks` end a wait. Replaces the disks registered earlier.
    pub(crate) fn hear(&mut self, disks: Rc<dyn CompletionSource>) {
        let key = self.wait.poller.add(disks.fd().as_raw_fd(), Interest::Read);
        if let Some(old) = self.wait.disks.replace(Disks { ring: disks, key }) {
            self.wait.poller.remove(old.key);
        }
    }

    /// Polls for the spin time.
    fn look_around(&mut self, until: Option<Tick>) -> Option<Wake> {
        if self.wait.disks_have_completions() {
            return Some(Wake::Completion);
        }
        if !self.will_spin() {
            return None;
        }
        let (spin, started) = (self.wait.spin, self.now());
        let mut now = started;
        self.listen();
        loop {
            if self.exchange() {
                return Some(Wake::Datagram);
            }
            if self.waker.take() {
                return Some(Wake::Rung);
            }
            if self.udp.is_readable() || self.wait.peers.iter().any(|peer| peer.udp.is_readable()) {
                return Some(Wake::Datagram);
            }
            if self.wait.disks_have_completions() {
                return Some(Wake::Completion);
            }
            if self.ready().next().is_some() {
                return Some(Wake::Watched);
            }
            if until.is_some_and(|until| until <= now) {
                return Some(Wake::Deadline);
            }
            if now.saturating_since(started) >= spin {
                return None;
            }
            std::hint::spin_loop();
            now = self.now();
        }
    }

    fn sleep(&mut self, until: Option<Tick>) -> Wake {
        let Wait { poller, writable, .. } = &mut self.wait;
        if self.udp.send_is_blocked() {
            writable.get_or_insert_with(|| poller.add(self.udp.as_fd().as_raw_fd(), Interest::Write));
        } else if let Some(key) = writable.take() {
            poller.remove(key);
        }
        loop {
            if self.waker.take() {
                return Wake::Rung;
            }
            let left = until.map(|until| until.saturating_since(self.now()));
            if left == Some(Duration::ZERO) {
                return Wake::Deadline;
            }
            if self.udp.has_received()
                || self.wait.peers.iter().any(|peer| peer.udp.has_received())
                || self.wait.tcp.as_ref().is_some_and(Tcp::has_events)
            {
                return Wake::Datagram;
            }
            self.listen();
            self.push_operations();
            let Wait { poller, listening, event, writable, others, peers, .. } = &mut self.wait;
            let mut wake = None;
            self.waker.sleep(|| {
                let ready = poller.poll(left);
                wake = ready.iter().find_map(|key| match key {
                    _ if Some(*key) == listening.watch => Some(Wake::Datagram),
                    _ if peers.iter().any(|peer| peer.listening.watch == Some(*key)) => Some(Wake::Datagram),
                    _ if Some(*key) == *writable => Some(Wake::Writable),
                    _ if key == event => None,
                    _ if others.contains_key(key) => Some(Wake::Watched),
                    _ => Some(Wake::Completion),
                });
                ready.contains(event)
            });
            // The waker may have prevented the sleep, and with it the submission.
            self.wait.poller.submit();
            let wake = self.complete().then_some(Wake::Datagram).or(wake);
            if let Some(wake) =
                wake.or_else(|| self.wait.disks_have_completions().then_some(Wake::Completion))
            {
                return wake;
            }
        }
    }
}
