//! `felix gateway`: streams, queues, caches and counters over HTTP. Scope: per process.
//! Invariants: it stores nothing and has no credential of its own; a claim or a cursor works at any gateway of the cluster.
//! A request goes from `listener` through `routes`, which finds its caller, to `streams`, `groups` or `caches`.

#![allow(rustdoc::bare_urls, reason = "the comments of the arguments are their help text")]

mod caches;
mod call;
mod callers;
mod certificate;
mod claims;
mod cors;
mod events;
mod filter;
mod follow;
mod groups;
mod lenient;
mod limits;
mod listener;
mod monitor;
mod openapi;
mod pool;
mod problem;
mod publish;
mod queue;
mod reads;
mod rotation;
mod routes;
mod streams;
mod trace;
mod unclaimed;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use felix_process::input;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::interrupt::{self, Interrupt};
use felix_sdk_tools::output::remark;
use felix_sdk_tools::private_file;
use felix_sdk_tools::runtime::on_threads;
use felix_sdk_tools::settings::{Settings, TargetArgs, variable};
use felix_wire::text;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpSocket;

use self::callers::{Callers, Cluster};
use self::certificate::Certificate;
pub use self::cors::origin;
use self::follow::Followers;
use self::limits::{
    BODY_BYTES_MAX, CALLERS_DEFAULT, LISTEN_BACKLOG, PARK_CHECK, SHARED_CALLERS_DEFAULT, UPKEEP_PAUSE,
};
use self::listener::Listener;
use self::monitor::Monitor;
use self::pool::Pool;
use self::reads::ReadMemory;

pub const DEFAULT_PORT: u16 = 8_480;
/// Descriptors for UDP sockets, connections to the control plane and scrapes.
const OTHER_FILES: u64 = 512;

#[derive(Clone, Debug, Args)]
pub struct GatewayArgs {
    /// Address to serve at
    #[arg(long, env = "FELIX_GATEWAY_LISTEN", value_name = "ADDRESS", value_parser = text::socket_addr,
          default_value_t = SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT)))]
    listen: SocketAddr,
    /// Certificate chain for HTTPS (PEM); reloaded when it changes
    #[arg(long, env = "FELIX_GATEWAY_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Its private key, if that is in another file
    #[arg(long, env = "FELIX_GATEWAY_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Accept plain HTTP, as behind a proxy that terminates TLS
    #[arg(long, env = "FELIX_GATEWAY_PLAINTEXT", value_parser = input::boolean)]
    plaintext: bool,
    /// Comma-separated origins whose pages may call the gateway, such as https://app.example.com
    #[arg(long, env = "FELIX_GATEWAY_ALLOW_ORIGIN", value_name = "LIST", value_delimiter = ',', value_parser = origin)]
    allow_origin: Vec<String>,
    /// Serve /metrics, /live and /ready at this address
    #[arg(long, env = "FELIX_GATEWAY_METRICS_LISTEN", value_name = "ADDRESS", value_parser = text::socket_addr)]
    metrics_listen: Option<SocketAddr>,
    /// The most HTTP connections
    #[arg(long, env = "FELIX_GATEWAY_MAX_CONNECTIONS", value_name = "N", default_value_t = 10_000,
          value_parser = clap::value_parser!(u32).range(1..))]
    max_connections: u32,
    /// The most tokens and service keys in use at once if each needs its own connections to the brokers
    #[arg(long, env = "FELIX_GATEWAY_MAX_CALLERS", value_name = "N", default_value_t = CALLERS_DEFAULT,
          value_parser = clap::value_parser!(u32).range(1..))]
    max_callers: u32,
    /// The same if they share connections: 10000 unless --max-callers is changed, and then its value
    #[arg(long, env = "FELIX_GATEWAY_MAX_SHARED_CALLERS", value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..))]
    max_shared_callers: Option<u32>,
    /// Memory for the bodies of requests and responses
    #[arg(long, env = "FELIX_GATEWAY_BODY_MEMORY", value_name = "SIZE", default_value = "256MiB",
          value_parser = memory)]
    body_memory: u64,
    /// Memory for the records of event streams and pages, which wait when it is in use
    #[arg(long, env = "FELIX_GATEWAY_READ_MEMORY", value_name = "SIZE", default_value = "256MiB",
          value_parser = memory)]
    read_memory: u64,
    /// Once ready, write the gateway's URL to this JSON file
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
}

fn memory(text: &str) -> Result<u64, String> {
    let least = 2 * BODY_BYTES_MAX as u64;
    let size = input::size(text)?;
    if size < least { Err(format!("it must be at least {}", input::show_size(least))) } else { Ok(size) }
}

/// What all requests share.
struct Gateway {
    callers: Callers,
    /// Requests in flight, including event streams.
    requests: Arc<Pool>,
    /// The event streams and polls among them.
    reading_requests: Arc<Pool>,
    body_memory: Arc<Pool>,
    read_memory: ReadMemory,
    followers: Followers,
    origins: Vec<String>,
    monitor: Monitor,
    interrupt: Interrupt,
}

impl GatewayArgs {
    /// Serves until interrupted.
    ///
    /// # Errors `Usage` for invalid settings, or an address that cannot be bound.
    pub fn run(self, target: TargetArgs) -> Outcome {
        let files = [&target.token_file, &target.controlplane_token_file, &target.credential_file];
        if target.token.is_some()
            || target.controlplane_token.is_some()
            || files.iter().any(|file| file.is_some())
        {
            return Err(Failure::usage("a gateway takes no credential; each request brings its caller's"));
        }
        if self.tls_cert.is_none() && !self.plaintext {
            return Err(Failure::usage(
                "pass --tls-cert and --tls-key, or --plaintext behind a proxy that has TLS",
            ));
        }
        // A context's certificate identifies its user, so callers must not get it implicitly.
        let has_certificate =
            target.client_cert_file.is_some() || variable("FELIX_CLIENT_CERT_FILE").is_some();
        let cluster = Cluster::new(Settings::resolve(target, &variable)?, has_certificate)?;
        warn_of_unknown_variables();
        self.raise_file_limit();
        on_threads(usize::MAX, self.serve(cluster))
    }

    async fn serve(self, cluster: Cluster) -> Outcome {
        let files = self.tls_cert.as_ref().map(|chain| Certificate::load(chain, self.tls_key.as_ref()));
        let certificate = files.transpose().map_err(Failure::usage)?;
        let shared_callers_max = self.max_shared_callers.unwrap_or(match self.max_callers {
            CALLERS_DEFAULT => SHARED_CALLERS_DEFAULT,
            changed => changed,
        });
        let requests = Pool::new("requests", "--max-connections", self.max_connections.into());
        let gateway = Arc::new(Gateway {
            callers: Callers::new(cluster, shared_callers_max, self.max_callers),
            reading_requests: requests
                .for_readers("reading_requests", "--max-connections for event streams and polls"),
            requests,
            body_memory: Pool::new("body_bytes", "--body-memory", self.body_memory),
            read_memory: ReadMemory::new(self.read_memory),
            followers: Followers::default(),
            origins: self.allow_origin,
            monitor: Monitor::default(),
            interrupt: interrupt::first()?,
        });
        let cannot = |error| Failure::usage(format!("cannot listen at {}: {error}", self.listen));
        let socket = bind(self.listen).map_err(cannot)?;
        let scheme = if certificate.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", socket.local_addr().map_err(cannot)?);
        let listener = Listener {
            router: routes::router(&gateway),
            tls: certificate.as_ref().map(Certificate::acceptor).transpose().map_err(Failure::other)?,
            plaintext: self.plaintext,
            connections_max: self.max_connections as usize,
            gateway: gateway.clone(),
        };
        if let Some(address) = self.metrics_listen {
            monitor::serve(address, &gateway).await?;
        }
        if let Some(path) = &self.ready_file {
            private_file::write(path, serde_json::json!({ "gateway_url": url }).to_string().as_bytes())
                .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
        }
        let also =
            if self.plaintext && certificate.is_some() { ", and plain HTTP on the same port" } else { "" };
        remark(&format!("serving at {url}{also}"));
        tokio::spawn(park_stalled_followers(gateway.clone()));
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(UPKEEP_PAUSE).await;
                gateway.callers.sweep();
                certificate.iter().for_each(|certificate| certificate.reload());
            }
        });
        listener.serve(socket).await;
        Ok(())
    }

    /// Each HTTP connection takes a descriptor.
    fn raise_file_limit(&self) {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        let needed = u64::from(self.max_connections) + OTHER_FILES;
        if let Some(limit) = getrlimit(Resource::Nofile).current.filter(|limit| *limit < needed) {
            remark(&format!(
                "warning: only {limit} files may be open; raise that limit to {needed}, or lower --max-connections"
            ));
        }
    }
}

async fn park_stalled_followers(gateway: Arc<Gateway>) {
    loop {
        tokio::time::sleep(PARK_CHECK).await;
        gateway.followers.check(gateway.read_memory.is_contended());
    }
}

fn warn_of_unknown_variables() {
    let command = GatewayArgs::augment_args(clap::Command::default());
    let is_known = |name: &std::ffi::OsStr| command.get_arguments().any(|flag| flag.get_env() == Some(name));
    for (name, _) in std::env::vars_os().filter(|(name, _)| !is_known(name)) {
        if let Some(name) = name.to_str().filter(|name| name.starts_with("FELIX_GATEWAY_")) {
            remark(&format!("warning: ignoring the unknown variable {name}"));
        }
    }
}

fn bind(address: SocketAddr) -> std::io::Result<tokio::net::TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}
