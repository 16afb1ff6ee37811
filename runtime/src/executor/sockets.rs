//! Runs the sockets of a core on its ring, so that one system call sends, sleeps and receives.
//! Scope: part of [`CoreIo`].
//! Invariants: while the core sleeps, each socket has a receive or a poll in the ring; a wait leaves no send queued.
//! Not here: which bytes use the ring (`udp`, `tcp`).

use std::os::fd::{AsFd, AsRawFd};

use io_uring::{cqueue, opcode};

use super::poller::{Interest, OPERATION, Poller, WatchKey};
use super::wait::Wait;
use super::{CoreIo, buffers};
use crate::tcp::Tcp;
use crate::udp::UdpIo;

/// Set in the tags of TCP operations.
pub(crate) const TCP_OPERATION: u64 = OPERATION | 1 << 62;
/// The low byte of a UDP operation's tag is the index of a send, or one of these. The rest names the socket.
const RECEIVE: u64 = 0xff;
const CANCEL: u64 = 0xfe;

/// How the core waits for one socket.
pub(super) struct Listening {
    /// Never reused, so that late completions of a closed socket are ignored.
    tag: u64,
    /// Present unless the ring receives.
    pub watch: Option<WatchKey>,
}

impl Listening {
    pub(crate) fn new(poller: &mut Poller) -> Listening {
        Listening { tag: OPERATION | poller.next_key() << 8, watch: None }
    }

    /// Ends the receive or the poll, either of which would keep the socket open.
    pub(crate) fn close(&mut self, udp: &mut UdpIo, poller: &mut Poller) {
        self.watch.take().into_iter().for_each(|key| poller.remove(key));
        self.cancel(udp, poller);
        poller.submit();
        udp.attach(false);
    }

    fn cancel(&self, udp: &UdpIo, poller: &mut Poller) {
        if udp.is_receiving() {
            // SAFETY: a cancellation points to no memory.
            unsafe { poller.push(opcode::AsyncCancel::new(self.tag | RECEIVE).build(), self.tag | CANCEL) };
        }
    }

    fn listen(&mut self, udp: &mut UdpIo, poller: &mut Poller) {
        if !udp.prefers_ring() {
            self.cancel(udp, poller);
            self.watch.get_or_insert_with(|| poller.add(udp.as_fd().as_raw_fd(), Interest::Read));
        } else if !udp.is_receiving() {
            self.watch.take().into_iter().for_each(|key| poller.remove(key));
            // SAFETY: the entry points to a static header, and `close` cancels it.
            unsafe { poller.push(udp.start_receiving(buffers::GROUP), self.tag | RECEIVE) };
        }
    }
}

impl CoreIo {
    /// Moves light traffic to the core's ring, if the kernel can do that (Linux 6.0). From then on the core must call
    /// [`CoreIo::wait`] or [`CoreIo::exchange`] after every turn. Covers the sockets that the core has now.
    pub fn use_ring(&mut self) {
        match self.wait.poller.register_buffers() {
            Ok(()) => {
                self.each_socket(|udp, _, _| udp.attach(true));
                self.wait.tcp_watch.take().into_iter().for_each(|key| self.unwatch(key));
                self.wait.tcp.iter_mut().for_each(Tcp::attach);
            }
            Err(error) => tracing::info!(%error, "the sockets of this core do not use io_uring"),
        }
    }

    /// Adds or closes the core's TCP listener and its connections. Their events end a wait too.
    pub fn set_tcp(&mut self, tcp: Option<Tcp>) {
        self.wait.tcp.iter_mut().for_each(Tcp::close_all);
        self.exchange();
        self.wait.tcp_watch.take().into_iter().for_each(|key| self.unwatch(key));
        self.wait.tcp = tcp;
        self.watch_tcp();
    }

    pub fn tcp(&mut self) -> Option<&mut Tcp> {
        self.wait.tcp.as_mut()
    }

    fn watch_tcp(&mut self) {
        self.wait.tcp_watch =
            self.wait.tcp.as_ref().map(Tcp::events).map(|events| self.watch(events, Interest::Read));
    }

    /// Submits the queued sends and collects what has arrived, without waiting. Makes no system call if there is neither.
    /// Returns whether a socket needs a turn, which a later wait may not report again.
    pub fn exchange(&mut self) -> bool {
        self.push_operations();
        self.each_socket(|udp, listening, poller| {
            if !udp.prefers_ring() {
                listening.cancel(udp, poller);
            }
        });
        self.wait.poller.submit();
        self.complete()
    }

    /// Makes a datagram on any socket end the next sleep.
    pub(super) fn listen(&mut self) {
        self.each_socket(|udp, listening, poller| listening.listen(udp, poller));
    }

    pub(super) fn push_operations(&mut self) {
        if !self.wait.poller.has_ring() {
            return;
        }
        self.each_socket(|udp, listening, poller| {
            // SAFETY: the sends stay in place until `complete`, which follows their submission.
            udp.submit_sends(|index, entry| unsafe { poller.push(entry, listening.tag | index as u64) });
        });
        let Wait { poller, tcp: Some(tcp), .. } = &mut self.wait else { return };
        tcp.submit(buffers::GROUP, |operation| {
            // SAFETY: only a send points to memory, which `Tcp` keeps until the completion.
            unsafe { poller.push(operation.entry, TCP_OPERATION | operation.tag) };
            if operation.is_immediate {
                poller.expect_completion();
            }
        });
    }

    /// Passes the ring's completions to their sockets. Returns whether a socket needs a turn.
    pub(super) fn complete(&mut self) -> bool {
        let mut is_due = false;
        while let Some(done) = self.wait.poller.take_completion() {
            if done.user_data() & TCP_OPERATION == TCP_OPERATION {
                let Wait { poller, tcp, .. } = &mut self.wait;
                let tag = done.user_data() & !TCP_OPERATION;
                poller.read_buffer(&done, |bytes| {
                    tcp.iter_mut().for_each(|tcp| tcp.complete(tag, done.result(), bytes))
                });
            } else {
                is_due |= self.complete_udp(&done);
            }
        }
        let has_ring = self.wait.poller.has_ring();
        self.each_socket(|udp, _, _| {
            udp.release_sends();
            if !has_ring {
                is_due |= udp.is_receiving();
                udp.attach(false);
            }
        });
        if !has_ring && self.wait.tcp.as_mut().is_some_and(Tcp::detach) {
            self.watch_tcp();
        }
        is_due || self.wait.tcp.as_ref().is_some_and(Tcp::has_events)
    }

    fn complete_udp(&mut self, done: &cqueue::Entry) -> bool {
        let (tag, what) = (done.user_data() & !0xff, done.user_data() & 0xff);
        let Wait { poller, listening, peers, .. } = &mut self.wait;
        let peer = peers.iter_mut().find(|peer| peer.listening.tag == tag).map(|peer| &mut peer.udp);
        let Some(udp) = peer.or((listening.tag == tag).then_some(&mut self.udp)) else {
            poller.read_buffer(done, |_| {});
            return false;
        };
        match what {
            CANCEL => return false,
            RECEIVE => {
                poller.read_buffer(done, |filled| udp.take_filled(filled));
                if !cqueue::more(done.flags()) {
                    udp.stop_receiving(done.result());
                }
            }
            // The next turn looks for an ICMP error.
            index => udp.send_failed(index as usize),
        }
        true
    }

    fn each_socket(&mut self, mut each: impl FnMut(&mut UdpIo, &mut Listening, &mut Poller)) {
        each(&mut self.udp, &mut self.wait.listening, &mut self.wait.poller);
        for peer in &mut self.wait.peers {
            each(&mut peer.udp, &mut peer.listening, &mut self.wait.poller);
        }
    }
}

impl Drop for CoreIo {
    fn drop(&mut self) {
        self.set_tcp(None);
        self.each_socket(|udp, listening, poller| listening.close(udp, poller));
    }
}

#[cfg(test)]
mod tests;
