//! Accepts connections and serves HTTP/1.1 on them. Scope: per process.
//! Invariants: connections are bounded, and one without an authenticated request gives way to a new one; every wait for a
//! client has a deadline.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use felix_sdk_tools::probes::ACCEPT_PAUSE;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::limits::{DRAIN_TIMEOUT, HANDSHAKE_TIMEOUT, HEAD_BYTES_MAX, HEAD_TIMEOUT, STALL_TIMEOUT};
use super::problem::Problem;
use super::{Gateway, cors};

const TLS_HANDSHAKE: u8 = 0x16;
/// Closing with unread bytes would reset the connection before the client has read the response.
const LINGER: Duration = Duration::from_secs(2);
/// At shutdown, how long connections stay open after the last request has ended.
const LAST_WRITE: Duration = Duration::from_millis(500);

pub struct Listener {
    pub gateway: Arc<Gateway>,
    pub router: Router,
    pub tls: Option<TlsAcceptor>,
    pub plaintext: bool,
    pub connections_max: usize,
}

/// The client of a connection. An authenticated request holds a clone of `busy`.
#[derive(Clone)]
pub struct Peer {
    pub address: IpAddr,
    pub busy: Arc<()>,
}

struct Open {
    task: JoinHandle<()>,
    busy: Arc<()>,
}

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

impl Listener {
    /// Serves until the first signal, then waits for the requests in flight.
    pub async fn serve(self, socket: TcpListener) {
        let (this, mut open) = (Arc::new(self), VecDeque::new());
        let mut interrupt = this.gateway.interrupt.clone();
        loop {
            let accepted = tokio::select! {
                accepted = socket.accept() => accepted,
                () = interrupt.wait() => break,
            };
            match accepted {
                Ok((stream, remote)) if open.len() < this.connections_max || this.make_room(&mut open) => {
                    let (this, address, busy) = (this.clone(), remote.ip().to_canonical(), Arc::new(()));
                    let weak = Arc::downgrade(&busy);
                    // Boxed, because the handle of a finished task keeps its allocation.
                    let task =
                        tokio::spawn(Box::pin(async move { this.connect(stream, address, weak).await }));
                    open.push_back(Open { task, busy });
                }
                Ok(_) => {
                    this.gateway.monitor.report("closed a connection, because --max-connections are busy")
                }
                Err(error) => {
                    this.gateway.monitor.report(&format!("cannot accept a connection: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(socket);
        // A connection may still be writing its last response, but one that sends nothing must not hold up the exit.
        let (began, mut patience) = (Instant::now(), LAST_WRITE);
        while open.iter().any(|connection| !connection.task.is_finished())
            && began.elapsed() < patience.min(DRAIN_TIMEOUT)
        {
            if open.iter().any(Open::is_busy) {
                patience = began.elapsed() + LAST_WRITE;
            }
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }

    /// Forgets closed connections, or else closes the oldest idle one. Returns false if all are busy.
    fn make_room(&self, open: &mut VecDeque<Open>) -> bool {
        open.retain(|connection| !connection.task.is_finished());
        if open.len() < self.connections_max {
            return true;
        }
        let idle = open.iter().position(|connection| !connection.is_busy()).and_then(|at| open.remove(at));
        idle.map(|connection| connection.task.abort()).is_some()
    }

    async fn connect(self: Arc<Self>, stream: TcpStream, address: IpAddr, busy: std::sync::Weak<()>) {
        _ = stream.set_nodelay(true);
        _ = socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(STALL_TIMEOUT));
        let Ok(Some((mut io, allowed))) = timeout(HANDSHAKE_TIMEOUT, Box::pin(self.handshake(stream))).await
        else {
            return;
        };
        let mut interrupt = self.gateway.interrupt.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(Peer { address, busy: busy.upgrade().unwrap_or_default() });
            let this = self.clone();
            Box::pin(async move { Ok::<_, Infallible>(this.respond(request, allowed).await) })
        });
        {
            let mut builder = http1::Builder::new();
            builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
            let mut connection = pin!(builder.serve_connection(TokioIo::new(&mut io), service));
            tokio::select! {
                // A broken connection is the client's problem.
                _ = connection.as_mut() => {}
                () = interrupt.wait() => {
                    connection.as_mut().graceful_shutdown();
                    return drop(connection.await);
                }
            }
        }
        drop(timeout(LINGER, Box::pin(tokio::io::copy(&mut io, &mut tokio::io::sink()))).await);
    }

    /// Also returns whether the connection may be used, which a plain one may not be.
    async fn handshake(&self, stream: TcpStream) -> Option<(Box<dyn Io>, bool)> {
        let mut first = [0];
        stream.peek(&mut first).await.ok()?;
        match self.tls.as_ref().filter(|_| first == [TLS_HANDSHAKE]) {
            Some(tls) => Some((Box::new(tls.accept(stream).await.ok()?), true)),
            None => Some((Box::new(stream), self.plaintext)),
        }
    }

    async fn respond(&self, request: Request<Incoming>, allowed: bool) -> Response {
        let origin = cors::listed(&self.gateway.origins, request.headers());
        let mut response = match (request.method(), &origin) {
            _ if !allowed => Problem::invalid("this port serves TLS; use https://").into_response(),
            (&Method::OPTIONS, Some(_)) => StatusCode::NO_CONTENT.into_response(),
            _ => TowerToHyperService::new(self.router.clone()).call(request).await.into_response(),
        };
        cors::add_headers(response.headers_mut(), origin);
        response
    }
}

impl Open {
    fn is_busy(&self) -> bool {
        Arc::strong_count(&self.busy) > 1
    }
}
