//! The TCP connections of a core, with optional TLS. Scope: one [`Tcp`] per core, used only on its thread.
//! Owns: the listener, the sockets, and an edge-triggered epoll instance to wait for them without the core's ring.
//! Invariants: nothing blocks; a socket is read on request or a few KiB ahead, so TCP's window is the backpressure; keys are never reused.
//! Not here: what the bytes mean, limits on connections.

mod bind;
mod pipe;
mod ring;
mod socket;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use foldhash::HashMap;
use rustix::event::{Timespec, epoll};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;

pub use bind::bind;
use pipe::Input;
use socket::Socket;

const LISTENER: u64 = 0;
/// Events and accepts per poll. Each accept may cost a handshake.
const EVENTS_MAX: usize = 128;
const ACCEPTS_MAX: usize = 8;
/// Bytes per receive: few enough to stay in the CPU cache while they are decrypted.
const RECEIVE_BYTES: usize = 128 << 10;

/// Identifies a connection of one core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TcpKey(pub u64);

/// What happened to a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcpEvent {
    Accepted(SocketAddr),
    Readable,
    Writable,
}

/// How a read or write ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Another call may make progress.
    Open,
    /// The next event tells when to continue.
    Blocked,
    /// The peer has closed the connection.
    Closed,
    /// The peer does not speak TLS 1.3, or one side has rejected the other's certificate.
    TlsFailed,
}

/// Byte streams, as a state machine sees them. Tests implement it in memory.
pub trait Streams {
    /// Appends the events since the last call. Returns whether more are waiting.
    fn poll(&mut self, events: &mut Vec<(TcpKey, TcpEvent)>) -> bool;
    /// Appends received bytes to `out`: at most `max`, plus one TLS record.
    fn read(&mut self, key: TcpKey, out: &mut BytesMut, max: usize) -> Flow;
    /// Sends from the front of `chunks` and removes what was sent. `Open` means that everything was taken.
    fn write(&mut self, key: TcpKey, chunks: &mut VecDeque<Bytes>) -> Flow;
    /// Acknowledges the received bytes at once, because the client may hold back the rest of its request until then.
    fn acknowledge(&mut self, _key: TcpKey) {}
    /// The client's certificate chain, which the handshake has verified.
    fn peer_certificates(&self, key: TcpKey) -> Vec<CertificateDer<'static>>;
    fn close(&mut self, key: TcpKey);
}

/// A core's TCP listener and its connections.
pub struct Tcp {
    listener: TcpListener,
    /// The listener's backlog may hold connections.
    acceptable: bool,
    epoll: Arc<OwnedFd>,
    ring: Option<ring::OnRing>,
    tls: Option<Arc<ServerConfig>>,
    sockets: HashMap<TcpKey, Socket>,
    last_key: u64,
    scratch: Vec<u8>,
}

impl Tcp {
    /// Serves a non-blocking listener. With `tls`, connections use its certificates and client verifier, without ALPN.
    ///
    /// # Errors
    /// The process has no descriptor left.
    pub fn new(listener: TcpListener, tls: Option<&ServerConfig>) -> io::Result<Tcp> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let interest = epoll::EventFlags::IN | epoll::EventFlags::ET;
        epoll::add(&epoll, &listener, epoll::EventData::new_u64(LISTENER), interest)?;
        Ok(Tcp {
            listener,
            acceptable: false,
            epoll: Arc::new(epoll),
            ring: None,
            tls: tls.map(without_alpn),
            sockets: HashMap::default(),
            last_key: LISTENER,
            scratch: vec![0; RECEIVE_BYTES],
        })
    }

    /// A descriptor that is readable while there are events.
    pub fn events(&self) -> Rc<dyn AsFd> {
        Rc::new(Arc::clone(&self.epoll))
    }

    /// New connections use this configuration, unless they are in plaintext.
    pub fn replace_tls(&mut self, tls: &ServerConfig) {
        self.tls = self.tls.as_ref().map(|_| without_alpn(tls));
    }

    fn accept(&mut self) -> io::Result<(TcpKey, TcpEvent)> {
        let (stream, remote) = self.listener.accept()?;
        self.last_key += 1;
        let key = TcpKey(self.last_key);
        match &mut self.ring {
            Some(ring) => ring.touched.push(key),
            None => register(&self.epoll, &stream, key)?,
        }
        self.sockets.insert(key, Socket::new(stream, self.tls.clone(), self.ring.is_some())?);
        Ok((key, TcpEvent::Accepted(remote)))
    }

    /// Returns whether more events are waiting.
    fn poll_epoll(&mut self, events: &mut Vec<(TcpKey, TcpEvent)>) -> bool {
        let mut buffer = [MaybeUninit::uninit(); EVENTS_MAX];
        let Ok((ready, _)) = epoll::wait(&self.epoll, &mut buffer, Some(&Timespec::default())) else {
            return true;
        };
        for event in &*ready {
            let (key, flags) = (TcpKey(event.data.u64()), event.flags);
            self.acceptable |= key.0 == LISTENER;
            let Some(socket) = self.sockets.get_mut(&key) else { continue };
            socket.hung_up |=
                flags.intersects(epoll::EventFlags::RDHUP | epoll::EventFlags::HUP | epoll::EventFlags::ERR);
            if socket.hung_up || flags.contains(epoll::EventFlags::IN) {
                events.push((key, TcpEvent::Readable));
            }
            if (socket.hung_up || flags.contains(epoll::EventFlags::OUT))
                && std::mem::take(&mut socket.blocked)
            {
                events.push((key, TcpEvent::Writable));
            }
        }
        ready.len() == EVENTS_MAX
    }
}

impl Streams for Tcp {
    fn acknowledge(&mut self, key: TcpKey) {
        if let Some(socket) = self.sockets.get(&key) {
            // Without the option, the client is only slower.
            let _ = socket2::SockRef::from(&socket.pipe.stream).set_tcp_quickack(true);
        }
    }

    fn poll(&mut self, events: &mut Vec<(TcpKey, TcpEvent)>) -> bool {
        self.ring.iter_mut().for_each(|ring| events.append(&mut ring.events));
        let more = self.ring.as_mut().is_none_or(|ring| std::mem::take(&mut ring.is_epoll_due))
            && self.poll_epoll(events);
        for _ in 0..if self.acceptable { ACCEPTS_MAX } else { 0 } {
            match self.accept() {
                Ok(accepted) => events.push(accepted),
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if error.kind() != io::ErrorKind::WouldBlock {
                        tracing::warn!(%error, "cannot accept a TCP connection; retrying when the next one arrives");
                    }
                    self.acceptable = false;
                    break;
                }
            }
        }
        self.acceptable || more
    }

    fn read(&mut self, key: TcpKey, out: &mut BytesMut, max: usize) -> Flow {
        let scratch = &mut self.scratch[..max.clamp(1, RECEIVE_BYTES)];
        let Some(socket) = self.sockets.get_mut(&key) else { return Flow::Closed };
        let flow = flow(socket.read(scratch, out));
        if flow == Flow::Blocked && socket.pipe.input == Input::Readable {
            socket.pipe.input = Input::Empty;
        }
        self.ring.iter_mut().for_each(|ring| ring.touched.push(key));
        flow
    }

    fn write(&mut self, key: TcpKey, chunks: &mut VecDeque<Bytes>) -> Flow {
        let Some(socket) = self.sockets.get_mut(&key) else { return Flow::Closed };
        self.ring.iter_mut().for_each(|ring| ring.touched.push(key));
        flow(socket.write(chunks).map(|()| Flow::Open))
    }

    fn peer_certificates(&self, key: TcpKey) -> Vec<CertificateDer<'static>> {
        self.sockets.get(&key).and_then(Socket::peer_certificates).unwrap_or_default().to_vec()
    }

    fn close(&mut self, key: TcpKey) {
        if let Some(socket) = self.sockets.remove(&key) {
            socket.close();
            self.ring.iter_mut().for_each(|ring| ring.cancel(key));
        }
    }
}

fn register(epoll: &OwnedFd, stream: &TcpStream, key: TcpKey) -> rustix::io::Result<()> {
    let interest =
        epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::RDHUP | epoll::EventFlags::ET;
    epoll::add(epoll, stream, epoll::EventData::new_u64(key.0), interest)
}

fn without_alpn(tls: &ServerConfig) -> Arc<ServerConfig> {
    let mut tls = tls.clone();
    tls.alpn_protocols.clear();
    Arc::new(tls)
}

fn flow(result: io::Result<Flow>) -> Flow {
    result.unwrap_or_else(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Flow::Blocked,
        io::ErrorKind::InvalidData => {
            tracing::debug!(%error, "TLS failed");
            Flow::TlsFailed
        }
        _ => Flow::Closed,
    })
}
