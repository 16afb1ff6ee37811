//! The sink: a server that accepts publishes like a broker and stores nothing. Any additional cost of a broker is the
//! broker's own work. Scope: one per process, one core.
//! Owns: its certificate, its socket, its core's thread.
//! Invariants: the same runtime driver, frames, windows, MTU, allocator and acks as the broker; the payload is copied
//! exactly once, into a reused buffer.
//! Not here: checking anything a broker must check: any token, any stream name is accepted.

pub(crate) mod connection;
pub(crate) mod outbox;
mod relay;
pub(crate) mod serve;
pub(crate) mod split;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use felix_runtime::executor::{CoreIo, CoreSpec, ExecutorError, spawn_core};
use felix_runtime::quic::{KEY_BYTES, Quic, QuicError, QuicSettings, server_tls};
use felix_runtime::udp::{BindError, DEFAULT_PINNED_BYTES};
use felix_runtime::waker::CoreWaker;
use felix_runtime::{Clock, Tick};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::raw_disk::RawError;
use crate::target::{Pids, Ready};

pub(crate) use serve::SinkCounts;

/// The broker's idle timeout and keep-alive interval.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Names the certificate is valid for.
const NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// How publish frames are taken off their streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum Framing {
    /// Parse bytes as they arrive (one copy).
    // The least that any server can do.
    #[default]
    Stream,
    /// Assemble and validate whole frames (two copies).
    // The broker does the same.
    Whole,
}

impl Framing {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Framing::Stream => "stream",
            Framing::Whole => "whole",
        }
    }
}

/// How the sink is run.
#[derive(Debug, Clone)]
pub(crate) struct SinkOptions {
    /// The CPU to pin to; `None` leaves it to the kernel.
    pub cpu: Option<usize>,
    pub address: SocketAddr,
    /// Largest datagram that path discovery tries, bytes.
    pub mtu: u16,
    /// How long to look for work before parking.
    pub spin: Duration,
    pub framing: Framing,
    /// Forwards publishes to subscribers.
    pub relay: bool,
    /// If set, binary requests get a value of this many bytes, or no value for 0. Otherwise they are not served.
    pub value_bytes: Option<u32>,
}

impl Default for SinkOptions {
    /// Unpinned, on a free loopback port, without spinning.
    fn default() -> SinkOptions {
        SinkOptions {
            cpu: None,
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
            mtu: 8_900,
            spin: Duration::ZERO,
            framing: Framing::default(),
            relay: false,
            value_bytes: None,
        }
    }
}

/// Why a sink or an echo failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SinkError {
    #[error("cannot create a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("the certificate cannot be used: {0}")]
    Tls(String),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Quic(#[from] QuicError),
    #[error(transparent)]
    Core(#[from] ExecutorError),
    #[error("{path}: {error}")]
    Write { path: PathBuf, error: io::Error },
    #[cfg(feature = "peers")]
    #[error("{what}: {error}")]
    Io { what: &'static str, error: io::Error },
    /// An echo's commit file could not be created or written.
    #[error(transparent)]
    File(#[from] RawError),
    #[cfg(feature = "peers")]
    #[error("{0}")]
    Other(&'static str),
}

/// A running sink, echo or quinn sink. It stops when dropped.
pub(crate) struct Sink {
    pub(crate) address: SocketAddr,
    pub(crate) certificate_pem: String,
    pub(crate) signal_stop: Box<dyn Fn()>,
    /// Waits for the server's thread.
    pub(crate) join: Option<Box<dyn FnOnce() -> Result<SinkCounts, SinkError>>>,
}

impl Sink {
    /// Starts a sink on its own thread.
    ///
    /// # Errors
    /// The socket, thread or certificate cannot be created.
    pub(crate) fn start(options: &SinkOptions) -> Result<Sink, SinkError> {
        let (framing, relays) = (options.framing, options.relay);
        let reply = options.value_bytes.map(connection::ReplyTemplate::new);
        Sink::on_core("felix-sink", options, move |io, quic, ending| {
            if relays {
                serve::run(io, quic, &mut relay::Relay::default(), ending)
            } else {
                serve::run(io, quic, &mut serve::Server::new(framing, reply), ending)
            }
        })
    }

    /// Runs `serve` on a core with the broker's driver and transport settings. It must return once its flag is set.
    pub(crate) fn on_core(
        name: &str,
        options: &SinkOptions,
        serve: impl FnOnce(&mut CoreIo, Quic, &AtomicBool) -> Result<SinkCounts, SinkError> + Send + 'static,
    ) -> Result<Sink, SinkError> {
        let (certificate_pem, tls) = certificate()?;
        let (socket, address) = crate::load::endpoint::bind(options.address)?;
        let (clock, waker, ending) = (Clock::start(), CoreWaker::new(), Arc::new(AtomicBool::new(false)));
        let quic = Quic::new(settings(options.mtu), Some(tls), clock.instant(Tick::ZERO))?;
        let spec = CoreSpec {
            index: 0,
            cpu: options.cpu,
            spin: options.spin,
            name: name.to_owned(),
            pinned_bytes: DEFAULT_PINNED_BYTES,
            clock,
            waker: waker.clone(),
        };
        let seen = Arc::clone(&ending);
        let core = spawn_core(spec, socket, move |mut io| async move { serve(&mut io, quic, &seen) })?;
        let signal_stop = Box::new(move || {
            ending.store(true, Ordering::Release);
            waker.wake();
        });
        Ok(Sink { address, certificate_pem, signal_stop, join: Some(Box::new(|| core.join()?)) })
    }

    /// Writes the certificate and a token into `folder`, and returns the contents of a ready file.
    ///
    /// # Errors
    /// The directory is not writable.
    pub(crate) fn describe(&self, folder: &Path) -> Result<Ready, SinkError> {
        let write = |name: &str, text: &str| {
            let path = folder.join(name);
            match std::fs::write(&path, text) {
                Ok(()) => Ok(path),
                Err(error) => Err(SinkError::Write { path, error }),
            }
        };
        Ok(Ready {
            nodes: Vec::new(),
            broker_addr: self.address,
            ca_file: write("sink-ca.pem", &self.certificate_pem)?,
            token_file: write("sink-token", "any")?,
            tenant: "bench".to_owned(),
            namespace: "default".to_owned(),
            pids: Pids { broker: std::process::id(), ctrl: None },
            metrics_url: None,
            kafka_addr: None,
            controlplane_url: None,
            controlplane_token_file: None,
        })
    }

    /// Stops the server and returns its counters.
    #[cfg(test)]
    pub(crate) fn stop(self) -> Result<SinkCounts, SinkError> {
        (self.signal_stop)();
        self.run()
    }

    /// Serves until the process is killed.
    ///
    /// # Errors
    /// Its thread panicked, or its disk failed.
    pub(crate) fn run(mut self) -> Result<SinkCounts, SinkError> {
        self.join.take().map_or(Ok(SinkCounts::default()), |join| join())
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        (self.signal_stop)();
        // Only `run` reports errors.
        let _ = self.join.take().map(|join| join());
    }
}

/// The broker's transport settings for datagrams of up to `mtu` bytes.
fn settings(mtu: u16) -> QuicSettings {
    QuicSettings {
        mtu_upper_bound: mtu,
        stream_window: serve::STREAM_WINDOW,
        conn_window_before_auth: serve::CONN_WINDOW_BEFORE_AUTH,
        send_window: serve::SEND_WINDOW,
        idle_timeout: IDLE_TIMEOUT,
        keep_alive: Some(KEEP_ALIVE),
        // Fixed keys suffice: no client needs a stateless reset from an earlier server, and the port is on loopback.
        ..QuicSettings::new([0; KEY_BYTES], [0; KEY_BYTES])
    }
}

/// A self-signed leaf that cannot sign others, as PEM, and a server configuration with it.
pub(crate) fn certificate() -> Result<(String, Arc<rustls::ServerConfig>), SinkError> {
    let mut params = CertificateParams::new(NAMES.map(str::to_owned).to_vec())?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages.push(KeyUsagePurpose::DigitalSignature);
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    let key_der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let tls = server_tls(vec![certificate.der().clone()], key_der)
        .map_err(|error| SinkError::Tls(error.to_string()))?;
    Ok((certificate.pem(), Arc::new(tls)))
}
