//! One broker process: configuration, certificate, control-plane client, metrics and graceful shutdown. Scope: per
//! process, on the admin thread (a single-threaded tokio runtime); the cores run on other threads and are reached only
//! through channels.
//! Owns: the startup and shutdown of everything.
//! Invariants: nothing listens before the configuration is checked; the cores stop before the metrics listener.
//! Not here: what a core does (`turn`).

mod admin;
mod agent;
mod args;
pub(crate) mod config;
mod doctor;
mod enrollment;
mod http;
mod identity;
mod inspect;
mod kafka;
mod links;
mod load;
mod log_names;
mod logs;
mod metrics;
mod mounts;
mod peers;
mod ready_file;
mod repair;
mod scrub_file;
mod shutdown;
mod spans;
mod start;
mod status;
mod storage;
mod succession;
mod sync_probe;
mod tenants;
mod tier;
mod tls;
mod transport;
mod volume_boot;
mod volume_counter;
mod volumes;
mod watchdog;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use felix_control::{DEFAULT_STORE, RegisterNode};
use felix_process::systemd;
use felix_process::trace::Exporter;
use felix_runtime::Clock;
use felix_runtime::udp::BindError;
use felix_wire::id::NodeId;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use self::admin::{Admin, Certificate, EndSignals};
use self::agent::{Agent, AgentSettings, ApiError, ControlPlane, Credential, KafkaCalls};
pub use self::args::{ArgsError, Invocation, parse};
use self::config::{Config, ConfigError, Settings};
use self::enrollment::Enroller;
pub use self::inspect::Shown;
use self::kafka::KafkaSetup;
use self::logs::LogError;
use self::metrics::Metrics;
use self::mounts::Mounts;
use self::peers::PeerSetup;
use self::ready_file::{Ready, ReadyFile};
use self::shutdown::Shutdown;
use self::spans::SpanExport;
use self::start::{Cores, Machine, StartedCores};
use self::status::NodeStatus;
use self::succession::Succession;
use self::tenants::SharedTenants;
use self::tls::{CertificateFiles, FileWatch, TlsError};
use self::transport::TransportKeys;
use self::volumes::Volumes;
use felix_datapath::admin::logs::LogRegistry;
use felix_datapath::turn::CoreStart;

/// How long the metrics listener may take to finish its open requests once everything else has stopped.
const HTTP_END: Duration = Duration::from_secs(1);
/// How long to wait for the threads of stopped cores.
const JOIN_BUDGET: Duration = Duration::from_secs(2);

/// Why the broker did not start, or exited unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("control plane: {0}")]
    ControlPlane(#[from] ApiError),
    /// What the machine lacks; one line each, with what to do about it.
    #[error("this machine cannot run the broker:\n  {}", .0.join("\n  "))]
    Machine(Vec<String>),
    #[error("quic_bind: {0}")]
    Bind(#[from] BindError),
    #[error(transparent)]
    Core(#[from] CoreStart),
    #[error("a core exited unexpectedly")]
    CoreEnded,
    /// The peer listener or its certificate cannot be used.
    #[error("{0}")]
    Peers(String),
    /// The join token or the stored certificates cannot be used.
    #[error("{0}")]
    Enrollment(String),
    /// The logs cannot be used.
    #[error("durable storage: {0}")]
    Storage(String),
    /// The control plane does not accept this broker.
    #[error("{0}")]
    Rejected(String),
    /// An earlier start found the node running elsewhere, and left this file.
    #[error(
        "this broker's data is a copy of a broker that was running elsewhere. To replace that broker with this copy, \
         stop it for good and delete {}",
        .0.display()
    )]
    Duplicate(PathBuf),
    #[error("{what}: {error}")]
    Io { what: String, error: std::io::Error },
}

impl NodeError {
    /// Whether `Node::run` has logged this error. Other errors precede logging, or are meant for the user who ran the
    /// command.
    pub fn is_logged(&self) -> bool {
        !matches!(self, NodeError::Config(_) | NodeError::Log(_) | NodeError::Duplicate(_))
    }

    /// Whether more disk space would resolve the error.
    fn is_no_space(&self) -> bool {
        matches!(self, NodeError::Io { error, .. } if error.kind() == std::io::ErrorKind::StorageFull)
    }

    fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> NodeError {
        |error| NodeError::Io { what: what.into(), error }
    }
}

/// The broker.
pub struct Node;

impl Node {
    /// The output of `config print`, which also shows the defaults that this machine's memory changes.
    pub fn print_config(config: &Config, with_origin: bool) -> String {
        if config.settings.check().is_err() {
            return config.print(with_origin);
        }
        let (machine, ..) = Machine::plan(&config.settings);
        config.print_fitted(&config.fitted(machine.cores(), machine.memory_bytes), with_origin)
    }

    /// Serves until SIGTERM or SIGINT, then drains; a second signal stops it at once. The calling thread becomes the
    /// admin thread.
    ///
    /// # Errors
    /// A problem with the configuration or the machine, found before anything is served, or a core that exited
    /// unexpectedly.
    pub fn run(config: Config) -> Result<(), NodeError> {
        config.settings.check()?;
        succession::check_not_duplicate(&config.settings)?;
        let log_queue = logs::install(config.settings.log_format, &config.settings.log_level)?;
        for warning in config.warnings.iter().chain(&config.settings.doubts()) {
            tracing::warn!("{warning}");
        }
        let traces = Exporter::start("felix-broker").inspect_err(|why| tracing::warn!("{why}"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let ended = runtime.map_err(NodeError::io("admin thread")).and_then(|runtime| {
            let ended = runtime.block_on(enroll_and_serve(&config));
            // A blocking call, such as name resolution, must not delay the exit.
            runtime.shutdown_background();
            ended
        });
        drop(traces);
        match &ended {
            Ok(()) => tracing::info!("ended"),
            Err(error) if error.is_logged() => {
                // Flush first, so that the error is the last line.
                drop(log_queue);
                logs::fatal(config.settings.log_format, error);
            }
            Err(_) => {}
        }
        ended
    }
}

async fn enroll_and_serve(config: &Config) -> Result<(), NodeError> {
    let settings = &config.settings;
    let mut signals = EndSignals::install().map_err(NodeError::io("signals"))?;
    tokio::spawn(systemd::feed_watchdog(tokio::time::sleep));
    tokio::spawn(systemd::limit_start(tokio::time::sleep));
    let mounts = Mounts::read(settings).map_err(NodeError::Storage)?;
    tokio::select! {
        () = mounts.wait(Duration::from_secs(settings.storage_wait_seconds)) => {}
        _ = signals.next() => return Ok(()),
    }
    systemd::starting("recovering logs, or waiting for the control plane");
    let Some(directory) = enrollment::directory(settings) else {
        return serve(config.clone(), control_plane(settings)?, signals).await;
    };
    let enroller = tokio::select! {
        enroller = Enroller::open(settings, directory) => enroller?,
        _ = signals.next() => return Ok(()),
    };
    let settings = enroller.settings(config.clone());
    settings.check()?;
    serve(Config { settings, ..config.clone() }, enroller.start()?, signals).await
}

async fn serve(config: Config, api: ControlPlane, signals: EndSignals) -> Result<(), NodeError> {
    let machine = Machine::look(&config.settings)?;
    let settings = &config.fitted(machine.cores(), machine.memory_bytes);
    let (clock, node_id) = (Clock::start(), settings.node_id.as_deref().unwrap_or_default());
    let node = parse_node_id(node_id)?;
    let (cores, spans) = (machine.cores(), SpanExport::start(settings, clock));
    let (certificate, tls) = certificate(settings)?;
    let group = machine.bind(settings)?;
    let peers = PeerSetup::open(settings, &node, cores)?;
    let kafka = KafkaSetup::open(settings, cores)?;
    let (listener, metrics_addr) = bind_metrics(settings.metrics_bind).await?;
    let (broker_addr, keys) = (group.local_addr, transport_keys(settings)?);
    let status = Arc::new(NodeStatus::new(cores));
    let mut registration = identity::registration(settings, node_id, broker_addr);
    peers.advertise(settings, &mut registration.spec);
    registration.spec.kafka_addr = kafka.advertised(settings);
    tracing::info!(%broker_addr, metrics = %metrics_addr, cores, node = node_id, fsync = ?settings.fsync, "starting");
    let storage::Roots { usable: roots, skipped } =
        storage::make_roots(settings).map_err(NodeError::Storage)?;
    let volumes = Volumes::open(settings, &roots).map_err(NodeError::Storage)?;
    let unused_roots = volumes::unused(&roots);
    let kernel_boot = storage::boot_id().map_err(NodeError::io("the kernel's boot id"))?;
    let boots: Vec<_> = roots.iter().map(|root| volume_boot::id(root, kernel_boot)).collect();
    let succession = Succession::new(settings, kernel_boot, &boots, broker_addr);
    let started =
        Cores { settings, machine: &machine, keys: &keys, tls, clock, roots: &roots, boots, kernel_boot };
    let started = started.start(node.clone(), group, peers.listeners, kafka.listeners, &spans)?;
    let StartedCores { links, from_cores, counters, watchdog, joins, boot, tier, probes, scrub } = started;
    tokio::spawn(watchdog.run(Arc::clone(&status)));
    let tenants = SharedTenants::new(cores, u32::try_from(settings.tenant_metrics_max).unwrap_or(u32::MAX));
    let (end_http, http_ended) = oneshot::channel();
    let agent_settings = agent_settings(settings, node.clone(), cores, boot, registration);
    let mut agent = Agent::new(agent_settings, api, clock, Arc::clone(&status));
    let metrics = Metrics::new(counters, Arc::clone(&status), tenants.clone())
        .with_load(agent.load.totals.clone())
        .with_spans(&spans)
        .with_tier(tier.overview.clone());
    let (public, sync) = (http::public_settings(settings), agent.sync_probe());
    let http = tokio::spawn(http::serve(listener, metrics, public, Arc::clone(&status), sync, http_ended));
    agent.use_volumes(volumes, &roots, skipped);
    (agent.load.probes, agent.succession) = (probes, succession);
    let mut admin = Admin {
        clock,
        status,
        agent,
        kafka: KafkaCalls::new(node),
        links,
        tier,
        logs: LogRegistry::for_volumes(roots.clone()),
        volume_starts: None,
        scrub,
        from_cores,
        tenants,
        certificate,
        peer_certificate: peers.certificate,
        signals,
        shutdown: Shutdown::new(cores, settings.predrain(), settings.drain_timeout()),
        when_ready: || write_ready_file(settings, node_id, broker_addr, kafka.addr, metrics_addr),
    };
    let outcome = admin.run().await;
    // The cores must also stop if the loop exited unexpectedly.
    admin.links.stop();
    start::join(joins, JOIN_BUDGET).await;
    tokio::join!(admin.agent.succession.record_exit(boot), admin.scrub.close());
    if matches!(outcome, Err(NodeError::Rejected(_))) {
        unused_roots.iter().for_each(|root| _ = volumes::release(root));
    }
    let _ = end_http.send(());
    let _ = tokio::time::timeout(HTTP_END, http).await;
    outcome
}

fn parse_node_id(id: &str) -> Result<NodeId, NodeError> {
    NodeId::new(id)
        .map_err(|error| NodeError::Config(ConfigError::Refused(vec![format!("node_id: {error}")])))
}

fn transport_keys(settings: &Settings) -> Result<TransportKeys, NodeError> {
    let data_dir = settings.data_dir.as_deref();
    TransportKeys::load(data_dir.map(Path::new))
        .map_err(NodeError::io(format!("data_dir {}: transport keys", data_dir.unwrap_or_default())))
}

async fn bind_metrics(addr: SocketAddr) -> Result<(TcpListener, SocketAddr), NodeError> {
    let listener = TcpListener::bind(addr).await.map_err(NodeError::io(format!("metrics_bind {addr}")))?;
    let bound = listener.local_addr().map_err(NodeError::io("metrics_bind"))?;
    Ok((listener, bound))
}

fn agent_settings(
    settings: &Settings,
    node: NodeId,
    cores: u16,
    process: u64,
    registration: RegisterNode,
) -> AgentSettings {
    AgentSettings {
        node,
        cores,
        process,
        peer_listener: settings.has_peers(),
        shards_per_core: u32::try_from(settings.shards_per_core).unwrap_or(u32::MAX),
        stream_metrics_max: usize::try_from(settings.stream_metrics_max).unwrap_or(usize::MAX),
        sync_interval: Duration::from_millis(settings.controlplane_sync_interval_ms),
        registration,
        record_publishers: settings.record_publishers,
        default_store: settings
            .stores()
            .is_ok_and(|stores| stores.iter().any(|store| store.info.name == DEFAULT_STORE)),
        default_retention: settings.default_retention(),
    }
}

/// The certificate to start with, and what to watch for its replacement.
fn certificate(settings: &Settings) -> Result<(Option<Certificate>, Arc<rustls::ServerConfig>), NodeError> {
    if let (Some(cert), Some(key)) = (&settings.tls_cert, &settings.tls_key) {
        let (files, tls) = CertificateFiles::load(
            Path::new(cert),
            Path::new(key),
            settings.tls_client_ca.as_deref().map(Path::new),
        )?;
        let watch = FileWatch::start(&files.folders());
        return Ok((Some(Certificate { files, watch }), tls));
    }
    let generated = tls::generate()?;
    tracing::warn!("no tls_cert: serving with a certificate generated for development, on loopback only");
    if let Some(path) = &settings.tls_cert_export {
        ready_file::write_private(Path::new(path), generated.pem.as_bytes())
            .map_err(NodeError::io(format!("tls_cert_export {path}")))?;
    }
    Ok((None, generated.config))
}

fn control_plane(settings: &Settings) -> Result<ControlPlane, NodeError> {
    let ca = match &settings.controlplane_ca {
        Some(path) => {
            Some(felix_wire::text::read_pem(path).map_err(NodeError::io(format!("controlplane_ca {path}")))?)
        }
        None => None,
    };
    let credential = match (&settings.node_token, &settings.node_token_file) {
        (Some(token), _) => Credential::Fixed(token.clone()),
        (None, file) => Credential::File(file.clone().unwrap_or_default().into()),
    };
    let url = settings.controlplane_url.as_deref().unwrap_or_default();
    Ok(ControlPlane::new(url, ca.as_deref(), credential)?)
}

fn write_ready_file(
    settings: &Settings,
    node_id: &str,
    broker: SocketAddr,
    kafka: Option<SocketAddr>,
    metrics: SocketAddr,
) -> Result<Option<ReadyFile>, NodeError> {
    let Some(path) = &settings.ready_file else { return Ok(None) };
    let ready = Ready {
        broker_addr: identity::local_address(broker).to_string(),
        kafka_addr: kafka.map(|addr| identity::local_address(addr).to_string()),
        metrics_url: format!("http://{}", identity::local_address(metrics)),
        node_id,
        pid: std::process::id(),
    };
    let written = ReadyFile::write(Path::new(path), &ready);
    written.map(Some).map_err(NodeError::io(format!("ready_file {path}")))
}
