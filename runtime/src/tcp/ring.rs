//! Waits for TCP sockets on the core's ring instead of epoll, and moves small requests and replies through it.
//! Scope: part of [`Tcp`]. Owns: the bytes of the sends in the ring, which outlive their connections.
//! Invariants: a socket has at most one receive, and one send or wait for room, in the ring.
//! Not here: the ring and its buffers (`executor`).

use std::net::Shutdown;
use std::os::fd::AsRawFd;

use foldhash::HashMap;
use io_uring::{opcode, squeue, types};

use super::pipe::{Input, Output, RECEIVE_BYTES};
use super::{LISTENER, Tcp, TcpEvent, TcpKey};

/// An operation's tag is its connection's key, followed by two bits for its kind.
const RECEIVE: u64 = 0;
const SEND: u64 = 1;
const POLL: u64 = 2;
const CANCEL: u64 = 3;

#[derive(Default)]
pub(super) struct OnRing {
    pub events: Vec<(TcpKey, TcpEvent)>,
    /// Connections that may need an operation.
    pub touched: Vec<TcpKey>,
    /// The tags of the operations of closed sockets, which they keep open.
    cancelled: Vec<u64>,
    sending: HashMap<TcpKey, Vec<u8>>,
    /// The ring polls epoll, which has only the listener.
    is_listening: bool,
    pub is_epoll_due: bool,
}

/// An entry for the ring.
pub(crate) struct Operation {
    pub entry: squeue::Entry,
    pub tag: u64,
    /// It completes during its submission, which should not end the core's sleep.
    pub is_immediate: bool,
}

impl OnRing {
    pub(crate) fn cancel(&mut self, key: TcpKey) {
        self.cancelled.extend([key.0 << 2 | RECEIVE, key.0 << 2 | POLL]);
    }
}

impl Tcp {
    /// Uses the ring from now on. Call it before the first connection.
    pub(crate) fn attach(&mut self) {
        self.ring = Some(OnRing::default());
    }

    /// The ring has failed, and may have taken bytes with it, so every connection ends. New ones use epoll.
    pub(crate) fn detach(&mut self) -> bool {
        let Some(ring) = self.ring.take() else { return false };
        // The kernel may still read the sends.
        std::mem::forget(ring.sending);
        for (key, socket) in &mut self.sockets {
            let _ = socket.pipe.stream.shutdown(Shutdown::Both);
            (socket.pipe.is_on_ring, socket.pipe.input) = (false, Input::Readable);
            let _ = super::register(&self.epoll, &socket.pipe.stream, *key);
        }
        true
    }

    /// Cancels everything in the ring with the next submission.
    pub(crate) fn close_all(&mut self) {
        for (key, socket) in self.sockets.drain() {
            socket.close();
            self.ring.iter_mut().for_each(|ring| ring.cancel(key));
        }
        if let Some(ring) = &mut self.ring {
            ring.cancel(TcpKey(LISTENER));
            ring.is_listening = true;
        }
    }

    /// Whether the ring has reported something that has not been polled.
    pub(crate) fn has_events(&self) -> bool {
        self.ring.as_ref().is_some_and(|ring| ring.is_epoll_due || !ring.events.is_empty())
    }

    /// Passes the operations that are due to `push`. Receives use the buffers of `group`. Submit them before any socket
    /// is closed.
    pub(crate) fn submit(&mut self, group: u16, mut push: impl FnMut(Operation)) {
        let Some(ring) = &mut self.ring else { return };
        let mut push = |key: u64, kind, entry| {
            push(Operation { entry, tag: key << 2 | kind, is_immediate: kind == SEND })
        };
        if !ring.is_epoll_due && !std::mem::replace(&mut ring.is_listening, true) {
            // Unlike the listener, epoll does not stay readable after an accept has failed.
            let fd = types::Fd(self.epoll.as_raw_fd());
            push(LISTENER, POLL, opcode::PollAdd::new(fd, libc::POLLIN as u32).build());
        }
        for key in ring.touched.drain(..) {
            let Some(pipe) = self.sockets.get_mut(&key).map(|socket| &mut socket.pipe) else { continue };
            let fd = types::Fd(pipe.stream.as_raw_fd());
            if pipe.output == Output::Full {
                pipe.output = Output::InRing;
                push(key.0, POLL, opcode::PollAdd::new(fd, libc::POLLOUT as u32).build());
            } else if pipe.output == Output::Writable && !pipe.queued.is_empty() {
                pipe.output = Output::InRing;
                let bytes = ring.sending.entry(key).insert_entry(std::mem::take(&mut pipe.queued)).into_mut();
                let send = opcode::Send::new(fd, bytes.as_ptr(), bytes.len() as u32);
                push(key.0, SEND, send.flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL).build());
            }
            if pipe.input == Input::Empty {
                pipe.input = Input::InRing;
                let receive =
                    opcode::Recv::new(fd, std::ptr::null_mut(), RECEIVE_BYTES as u32).buf_group(group);
                push(key.0, RECEIVE, receive.build().flags(squeue::Flags::BUFFER_SELECT));
            }
        }
        for tag in ring.cancelled.drain(..) {
            push(LISTENER, CANCEL, opcode::AsyncCancel::new(tag | crate::executor::TCP_OPERATION).build());
        }
    }

    /// Takes the result of an operation, and the bytes of a receive.
    pub(crate) fn complete(&mut self, tag: u64, result: i32, received: &[u8]) {
        let Some(ring) = &mut self.ring else { return };
        let (key, kind) = (TcpKey(tag >> 2), tag & 3);
        if key.0 == LISTENER && kind == POLL {
            (ring.is_epoll_due, ring.is_listening) = (true, false);
        }
        let sent = (kind == SEND).then(|| ring.sending.remove(&key)).flatten();
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let pipe = &mut socket.pipe;
        if kind == RECEIVE {
            // Without bytes, a read finds out whether the connection has ended or the ring had no buffer.
            (pipe.input, pipe.received) = (Input::Readable, received.to_vec());
            return ring.events.push((key, TcpEvent::Readable));
        }
        pipe.output = Output::Writable;
        match sent {
            Some(_) if result < 0 && result != -libc::EAGAIN => drop(pipe.stream.shutdown(Shutdown::Both)),
            Some(mut bytes) if result < bytes.len() as i32 => {
                (pipe.queued, pipe.output) = (bytes.split_off(result.max(0) as usize), Output::Full);
            }
            _ => {}
        }
        if !pipe.queued.is_empty() {
            ring.touched.push(key);
        }
        if pipe.output == Output::Writable && std::mem::take(&mut socket.blocked) {
            ring.events.push((key, TcpEvent::Writable));
        }
    }
}
