//! The sink on tokio and quinn, as a baseline for our driver. Scope: one per process, one thread.
//! Owns: its certificate, its socket, its thread with a runtime of one thread.
//! Invariants: it has the sink's crypto, socket buffers, windows, MTU and allocator, and the same code parses and
//! answers frames; the payload is copied once into a reused buffer.
//! Not here: finding the ends of frames and answering them (`sink`).

use std::io;
use std::net::UdpSocket;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, PoisonError};

use quinn::crypto::rustls::QuicServerConfig;
use quinn::{
    Connection, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, RecvStream, SendStream,
    ServerConfig, TokioRuntime, TransportConfig, VarInt,
};
use tokio::sync::Notify;

use crate::machine::pin_thread;
use crate::sink::connection::SinkStream;
use crate::sink::serve::{CONN_WINDOW, CONN_WINDOW_BEFORE_AUTH, READ_BYTES, SEND_WINDOW, STREAM_WINDOW};
use crate::sink::split::Discard;
use crate::sink::{self, Framing, Sink, SinkCounts, SinkError, SinkOptions};

/// Streams a client may have open; the broker's.
const STREAMS_MAX: u32 = 1_024;
/// The error code for an abandoned stream.
const GIVEN_UP: VarInt = VarInt::from_u32(1);

/// What all streams share.
#[derive(Default)]
struct Shared {
    discard: Discard,
    counts: SinkCounts,
}

/// Starts the sink on its own thread. It ignores the spin time and framing in `options`: tokio parks, and frames are
/// parsed as they arrive.
///
/// # Errors
/// The socket, runtime or certificate cannot be created.
pub(crate) fn start(options: &SinkOptions) -> Result<Sink, SinkError> {
    let (certificate_pem, tls) = sink::certificate()?;
    let config = server_config(tls, options.mtu)?;
    let (socket, address) = crate::load::endpoint::bind(options.address)?;
    let failed = |what| move |error| SinkError::Io { what, error };
    let socket = UdpSocket::from(socket.as_fd().try_clone_to_owned().map_err(failed("the socket"))?);
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed("a runtime"))?;
    let ending = Arc::new(Notify::new());
    let seen = Arc::clone(&ending);
    let (cpu, mtu) = (options.cpu, options.mtu);
    let work = move || {
        if let Some(cpu) = cpu {
            pin_thread(cpu);
        }
        runtime.block_on(serve(socket, config, mtu, seen))
    };
    let thread =
        std::thread::Builder::new().name("quinn-sink".to_owned()).spawn(work).map_err(failed("a thread"))?;
    let join = || thread.join().map_err(|_| SinkError::Other("the sink's thread panicked"))?;
    Ok(Sink {
        address,
        certificate_pem,
        signal_stop: Box::new(move || ending.notify_one()),
        join: Some(Box::new(join)),
    })
}

/// Our driver's settings, translated for quinn.
fn server_config(tls: Arc<rustls::ServerConfig>, mtu: u16) -> Result<ServerConfig, SinkError> {
    let crypto = QuicServerConfig::try_from(tls).map_err(|error| SinkError::Tls(error.to_string()))?;
    let window = |bytes| VarInt::from_u64(bytes).unwrap_or(VarInt::MAX);
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(mtu);
    let mut transport = TransportConfig::default();
    transport
        .mtu_discovery_config(Some(discovery))
        .stream_receive_window(window(STREAM_WINDOW))
        .receive_window(window(CONN_WINDOW_BEFORE_AUTH))
        .send_window(SEND_WINDOW)
        .max_concurrent_bidi_streams(STREAMS_MAX.into())
        .max_idle_timeout(IdleTimeout::try_from(sink::IDLE_TIMEOUT).ok())
        .keep_alive_interval(Some(sink::KEEP_ALIVE))
        .datagram_receive_buffer_size(None)
        .datagram_send_buffer_size(0);
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    Ok(config)
}

async fn serve(
    socket: UdpSocket,
    config: ServerConfig,
    mtu: u16,
    ending: Arc<Notify>,
) -> Result<SinkCounts, SinkError> {
    let failed = |error| SinkError::Io { what: "the endpoint", error };
    let mut endpoint_config = EndpointConfig::default();
    // quinn sizes its receive buffer from this. A value above the real datagram size raises its cost by half.
    endpoint_config.max_udp_payload_size(mtu).map_err(|error| failed(io::Error::other(error.to_string())))?;
    let endpoint =
        Endpoint::new(endpoint_config, Some(config), socket, Arc::new(TokioRuntime)).map_err(failed)?;
    let shared = Arc::new(Mutex::new(Shared::default()));
    loop {
        tokio::select! {
            incoming = endpoint.accept() => {
                let Some(incoming) = incoming else { break };
                let shared = Arc::clone(&shared);
                tokio::spawn(async move {
                    if let Ok(connection) = incoming.await {
                        lock(&shared).counts.connections += 1;
                        accept_streams(&connection, &shared).await;
                    }
                });
            }
            () = ending.notified() => break,
        }
    }
    endpoint.close(VarInt::from_u32(0), &[]);
    let mut shared = lock(&shared);
    shared.counts.bytes = shared.discard.bytes;
    Ok(shared.counts)
}

/// Until the connection ends.
async fn accept_streams(connection: &Connection, shared: &Arc<Mutex<Shared>>) {
    while let Ok((send, recv)) = connection.accept_bi().await {
        let (connection, shared) = (connection.clone(), Arc::clone(shared));
        tokio::spawn(async move { take_stream(&connection, send, recv, &shared).await });
    }
}

/// Takes frames and answers them until the stream ends.
async fn take_stream(
    connection: &Connection,
    mut send: SendStream,
    mut recv: RecvStream,
    shared: &Mutex<Shared>,
) {
    let mut stream = SinkStream::new(Framing::Stream, None);
    while let Ok(Some(chunk)) = recv.read_chunk(READ_BYTES, true).await {
        let taken = {
            let Shared { discard, counts } = &mut *lock(shared);
            stream.take(chunk.bytes, discard, counts).inspect_err(|_| counts.broken_streams += 1)
        };
        let Ok(authenticated) = taken else {
            // This fails only if the stream is already gone.
            let _ = recv.stop(GIVEN_UP);
            let _ = send.reset(GIVEN_UP);
            return;
        };
        if authenticated {
            connection.set_receive_window(VarInt::from_u64(CONN_WINDOW).unwrap_or(VarInt::MAX));
        }
        let out = &mut stream.session.outbox.out;
        if !out.is_empty() && send.write_chunk(out.split().freeze()).await.is_err() {
            return;
        }
    }
    // This fails only if the client is gone.
    let _ = send.finish();
}

/// Nothing panics while holding this lock, and it guards only counters and a buffer of discarded bytes.
fn lock(shared: &Mutex<Shared>) -> std::sync::MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
