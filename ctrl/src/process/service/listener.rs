//! Accepts connections and serves HTTP on them, with or without TLS.
//! Invariants: connections are bounded; on the peer listener, clients without a certificate can never take the place of
//! one that has a certificate.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::body::discard_unread;
use super::front::{Door, Front};
use super::tls;
use crate::api::author::{Origin, Peer};
use crate::limits::{CONNECTIONS_MAX, HEAD_TIMEOUT};

/// Pause after a failed accept (no file descriptor left), so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// For a handshake, and for the whole connection of a client without a certificate on the peer listener.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on such connections. One more closes the oldest.
const STRANGERS_MAX: usize = 512;
/// Each broker keeps up to a dozen.
const PEER_CONNECTIONS_MAX: usize = 16_384;
const TLS_HANDSHAKE: u8 = 0x16;
const USE_HTTPS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: application/json\r\n\r\n\
    {\"code\":\"validation_error\",\"message\":\"this port serves TLS; use https://\"}";

/// One listener and its connections.
pub(crate) struct Listening {
    closing: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Listening {
    /// Serves on the current runtime.
    pub(crate) fn begin(
        listener: std::net::TcpListener,
        door: Door,
        front: &Arc<Front>,
    ) -> std::io::Result<Listening> {
        let closing = watch::Sender::new(false);
        let task = tokio::spawn(accept(
            TcpListener::from_std(listener)?,
            door,
            Arc::clone(front),
            closing.subscribe(),
        ));
        Ok(Listening { closing, task })
    }

    /// Stops accepting connections and requests, and waits for those in flight.
    pub(crate) async fn close(self) {
        self.closing.send_replace(true);
        let _ = self.task.await;
    }

    /// Ends it without waiting.
    pub(crate) fn stop(self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, door: Door, front: Arc<Front>, mut closing: watch::Receiver<bool>) {
    let slots =
        Arc::new(Semaphore::new(if door == Door::Peers { PEER_CONNECTIONS_MAX } else { CONNECTIONS_MAX }));
    let (connections, mut strangers) = (GracefulShutdown::new(), VecDeque::<JoinHandle<()>>::new());
    loop {
        let accepted = async {
            let slot = Arc::clone(&slots).acquire_owned().await.expect("the semaphore is never closed");
            (slot, listener.accept().await)
        };
        let (slot, accepted) = tokio::select! {
            accepted = accepted => accepted,
            _ = closing.changed() => break,
        };
        let Ok((stream, remote)) =
            accepted.inspect_err(|error| tracing::warn!(%error, "cannot accept a connection"))
        else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // Otherwise the end of a large feed response can wait 40 ms for an ACK, during a failover.
        let _ = stream.set_nodelay(true);
        let connection = Connection {
            door,
            remote,
            front: Arc::clone(&front),
            watcher: connections.watcher(),
            _slot: slot,
        };
        let task = tokio::spawn(connection.open(stream));
        if door == Door::Peers {
            strangers.retain(|task| !task.is_finished());
            strangers.push_back(task);
            strangers
                .drain(..strangers.len().saturating_sub(STRANGERS_MAX))
                .for_each(|oldest| oldest.abort());
        }
    }
    drop(listener);
    connections.shutdown().await;
}

struct Connection {
    door: Door,
    remote: SocketAddr,
    front: Arc<Front>,
    watcher: Watcher,
    _slot: tokio::sync::OwnedSemaphorePermit,
}

impl Connection {
    /// For a peer with a certificate, this returns after the handshake, and another task serves the connection.
    async fn open(self, stream: TcpStream) {
        let Some(config) = self.front.tls.server(self.door) else {
            return self.serve(stream, Peer::Unknown).await;
        };
        let Ok(Some(stream)) = timeout(STRANGER_TIMEOUT, handshake(stream, config)).await else { return };
        match stream.get_ref().1.peer_certificates().and_then(|chain| tls::identify(chain.first()?)) {
            Some(peer) => drop(tokio::spawn(self.serve(stream, peer))),
            None if self.door == Door::Peers => {
                drop(timeout(STRANGER_TIMEOUT, self.serve(stream, Peer::Unknown)).await)
            }
            None => self.serve(stream, Peer::Unknown).await,
        }
    }

    async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, peer: Peer) {
        let Connection { door, remote, front, watcher, _slot } = self;
        let origin = Origin { address: Some(remote.ip().to_canonical()), peer };
        let service = service_fn(move |request: hyper::Request<_>| {
            let (front, origin) = (Arc::clone(&front), origin.clone());
            async move { Ok::<_, Infallible>(front.handle(door, origin, discard_unread(request)).await) }
        });
        let mut builder = http1::Builder::new();
        let connection = builder
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service);
        // A broken connection is the client's problem.
        let _ = watcher.watch(connection).await;
    }
}

async fn handshake(mut stream: TcpStream, mut config: tls::ServerWatch) -> Option<TlsStream<TcpStream>> {
    let mut first = [0];
    stream.peek(&mut first).await.ok()?;
    if first != [TLS_HANDSHAKE] {
        // Closing with unread bytes would reset the connection before the client has read the hint.
        stream.write_all(USE_HTTPS).await.and(stream.shutdown().await).ok()?;
        return tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.ok().and(None);
    }
    let config = config.wait_for(Option::is_some).await.ok()?.clone()?;
    TlsAcceptor::from(config).accept(stream).await.ok()
}
