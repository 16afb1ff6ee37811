//! The socket and the tasks under a quinn endpoint on Linux, with as few system calls as possible. Scope: per socket.
//! Owns: the socket, each connection's train, and the wait for room in a full socket.
//! Invariants: a task stays idle with datagrams in its train only while the socket is full; a full socket drops nothing.
//! Not here: choosing a socket (`socket`), joining datagrams (`train`).

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncTimer, AsyncUdpSocket, Endpoint, EndpointConfig, Runtime, TokioRuntime, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::RECEIVE_SEGMENTS_MAX;
use super::train::{TRANSMIT_SEGMENTS, Train};
use crate::connection::lock;

/// quinn's driver yields after 20 datagrams. It gets this many turns in a row to fill its trains.
const POLLS_MAX: usize = 16;
/// The wait for room if the process has no descriptor left to watch the socket with.
const FULL_PAUSE: Duration = Duration::from_millis(1);

tokio::task_local! {
    /// quinn does not tell a socket which connection is sending, but each connection has a task.
    static TRAIN: RefCell<Train>;
}

pub(super) fn endpoint(config: EndpointConfig, socket: UdpSocket) -> io::Result<Endpoint> {
    let udp = Udp::new(socket)?;
    Endpoint::new_with_abstract_socket(config, None, udp.clone(), Arc::new(Handle(udp)))
}

#[derive(Debug)]
struct Udp {
    /// Watched only for reading. Otherwise each datagram that leaves the send buffer would end an `epoll_wait`.
    io: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Set while the send buffer is full: the tasks that wait for room.
    full: Mutex<Option<Vec<Waker>>>,
}

impl Udp {
    fn new(socket: UdpSocket) -> io::Result<Arc<Udp>> {
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Arc::new(Udp { io: watch(socket, Interest::READABLE)?, state, full: Mutex::default() }))
    }

    /// Polls one of quinn's drivers while its train grows, and then sends the rest.
    fn drive(
        self: &Arc<Self>,
        mut driver: Pin<&mut (dyn Future<Output = ()> + Send)>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        for _ in 0..POLLS_MAX {
            if driver.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            if !TRAIN.with(|train| train.borrow_mut().take_growth()) {
                break;
            }
        }
        let flush = |train: &RefCell<Train>| {
            train.borrow_mut().flush(self.state.max_gso_segments(), &|transmit| self.send(transmit))
        };
        while TRAIN.with(flush).is_err() {
            ready!(self.poll_room(cx));
        }
        Poll::Pending
    }

    /// Fails only if the socket is full. Any other error counts as a lost packet, and a refusal of GSO turns it off.
    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if lock(&self.full).is_some() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.state.send(self.io.get_ref().into(), transmit).inspect_err(|_| {
            lock(&self.full).get_or_insert_default();
        })
    }

    /// Waits until the socket is no longer full. The first waiter starts a task that watches it for all.
    fn poll_room(self: &Arc<Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut full = lock(&self.full);
        let Some(waiting) = full.as_mut() else { return Poll::Ready(()) };
        let is_first = waiting.is_empty();
        if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
            waiting.push(cx.waker().clone());
        }
        drop(full);
        if is_first {
            tokio::spawn(self.clone().announce_room());
        }
        Poll::Pending
    }

    async fn announce_room(self: Arc<Self>) {
        match self.io.get_ref().try_clone().and_then(|socket| watch(socket, Interest::WRITABLE)) {
            Ok(socket) => drop(socket.writable().await),
            Err(_) => tokio::time::sleep(FULL_PAUSE).await,
        }
        let waiting = lock(&self.full).take();
        waiting.into_iter().flatten().for_each(Waker::wake);
    }
}

/// tokio deprecated this call for types that can change their descriptor, which a socket cannot. Its successor is unsafe.
#[allow(deprecated)]
fn watch(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl AsyncUdpSocket for Udp {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Handle(self))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let push = |train: &RefCell<Train>| {
            train.borrow_mut().push(transmit, self.state.max_gso_segments(), &|transmit| self.send(transmit))
        };
        TRAIN.try_with(push).unwrap_or_else(|_| self.send(transmit))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readiness = ready!(self.io.poll_read_ready(cx))?;
            match self.state.recv(self.io.get_ref().into(), buffers, meta) {
                Ok(count) => {
                    // A short batch has emptied the socket, and the next datagram causes a new event.
                    if count < buffers.len().min(quinn::udp::BATCH_SIZE) {
                        readiness.clear_ready();
                    }
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => readiness.clear_ready(),
                // The error of an earlier datagram must not end the socket's other connections.
                Err(_) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments().min(TRANSMIT_SEGMENTS)
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments().min(RECEIVE_SEGMENTS_MAX)
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// The socket as quinn's runtime, and as a connection's wait for room.
#[derive(Debug)]
struct Handle(Arc<Udp>);

impl UdpPoller for Handle {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_room(cx).map(Ok)
    }
}

impl Runtime for Handle {
    fn spawn(&self, mut driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let udp = self.0.clone();
        tokio::spawn(TRAIN.scope(RefCell::default(), poll_fn(move |cx| udp.drive(driver.as_mut(), cx))));
    }

    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(deadline)
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
