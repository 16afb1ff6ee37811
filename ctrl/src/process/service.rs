//! The process: listeners, loops, ready file and graceful shutdown. Scope: per process.
//! Owns: sockets and tasks. Invariants: after a signal the process ends within its budgets, whatever clients do; a second
//! signal ends it at once.
//! Not here: connections (`listener`), routing between instances (`front`), the role of this one (`duties`).

mod backend;
mod body;
mod duties;
mod front;
mod listener;
mod tls;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, OnceLock};

use felix_process::systemd;
use felix_wire::text::write_private;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};

use self::backend::Backend;
use self::front::{Active, Door, Front, LARGE_BODIES_MAX, Serving};
use self::listener::Listening;
use self::tls::Certificates;
use crate::process::config::Config;
use crate::process::plane::Settings;
use crate::store::StoreError;

/// Why the process ended, or did not start.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error("cannot listen on {addr}: {error}")]
    Bind { addr: SocketAddr, error: io::Error },
    #[error("cannot write the ready file: {0}")]
    ReadyFile(io::Error),
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
    #[error("{0}")]
    Other(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The contents of the ready file: the bound addresses, even if port 0 was configured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Ready {
    pub controlplane_url: String,
    pub metrics_url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bootstrap_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_url: Option<String>,
    pub pid: u32,
}

/// Opens the store and serves until a signal. Returns once everything is closed.
pub async fn run(config: &Config) -> Result<(), ServiceError> {
    let mut signals = Signals::listen()?;
    // The usual soft limit is below what the listeners may hold together.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let settings = config.settings_with_key().map_err(ServiceError::Other)?;
    let mut running = tokio::select! {
        running = launch(config, Backend::open(config, &settings)?, settings) => running?,
        () = signals.next() => return Ok(()),
    };
    if let Some(path) = &config.ready_file {
        let json = serde_json::to_vec_pretty(&running.ready).map_err(io::Error::from);
        json.and_then(|json| write_private(path, &json)).map_err(ServiceError::ReadyFile)?;
    }
    tracing::info!(url = running.ready.controlplane_url, "serving");
    tokio::spawn(report_to_systemd(running.front.serving.subscribe()));
    let failure = tokio::select! {
        () = signals.next() => None,
        error = first_failure(&mut running.duties) => Some(error),
    };
    if failure.is_none() {
        tracing::info!("draining");
        systemd::stopping();
        tokio::select! {
            () = shut_down(config, running) => {}
            () = signals.next() => tracing::warn!("received a second signal; exiting immediately"),
        }
    }
    if let Some(path) = &config.ready_file {
        // Its addresses are stale now. A missing file is fine.
        let _ = std::fs::remove_file(path);
    }
    failure.map_or(Ok(()), Err)
}

/// Reports readiness once this instance or another is active, or after a while without.
async fn report_to_systemd(mut serving: watch::Receiver<Serving>) {
    systemd::starting("waiting for an active instance");
    let active = async {
        if serving.wait_for(|serving| !matches!(serving, Serving::Nobody)).await.is_ok() {
            systemd::ready();
        }
    };
    tokio::join!(
        active,
        systemd::limit_start(tokio::time::sleep),
        systemd::feed_watchdog(tokio::time::sleep)
    );
}

/// Listeners and loops that run.
pub(crate) struct Running {
    pub ready: Ready,
    front: Arc<Front>,
    /// In the order in which they close.
    listeners: Vec<Listening>,
    operations: Listening,
    loops: Vec<JoinHandle<()>>,
    duties: JoinSet<ServiceError>,
    _peers: PeerRuntime,
}

/// Runs the peer listener and a shared store, if there are any.
struct PeerRuntime(Option<Runtime>);

impl PeerRuntime {
    fn new(needed: bool) -> io::Result<PeerRuntime> {
        let build = || {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .thread_name("peers")
                .enable_all()
                .build()
        };
        needed.then(build).transpose().map(PeerRuntime)
    }

    fn handle(&self) -> Handle {
        self.0.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

impl Drop for PeerRuntime {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

async fn launch(config: &Config, backend: Backend, settings: Settings) -> Result<Running, ServiceError> {
    let failed = |error: io::Error| ServiceError::Other(error.to_string());
    let (certificates, tls) = Certificates::new(config).map_err(ServiceError::Other)?;
    let (api, operations) = (Bound::to(config.bind)?, Bound::to(config.metrics_bind)?);
    let bootstrap = config.bootstrap_listener().map(Bound::to).transpose()?;
    let peers = config.peer_bind.map(Bound::to).transpose()?;
    let address = config.instance(api.addr, peers.as_ref().map(|peers| peers.addr));
    let ready = Ready {
        controlplane_url: address.url.clone(),
        metrics_url: format!("http://{}", operations.addr),
        bootstrap_url: bootstrap.as_ref().map(|bound| format!("http://{}", bound.addr)),
        peer_url: peers.as_ref().map(|_| address.peer_url.clone()),
        pid: std::process::id(),
    };
    let (plane, embedded) = match &backend {
        Backend::Standalone(plane, store) => (Some(Arc::clone(plane)), store.clone()),
        _ => (None, None),
    };
    let runtime = PeerRuntime::new(peers.is_some() || plane.is_none()).map_err(failed)?;
    let front = Arc::new(Front {
        serving: watch::Sender::default(),
        draining: watch::Sender::default(),
        group: backend
            .start(config, &address, &tls, &runtime.handle())
            .await?
            .map_or_else(OnceLock::new, OnceLock::from),
        tls,
        settings: settings.instance.clone(),
        main: Handle::current(),
        large_bodies: Semaphore::new(LARGE_BODIES_MAX),
    });
    let (mut duties, mut loops) = (JoinSet::new(), Vec::new());
    if let Some(plane) = plane {
        _ = plane.address.set(address.clone());
        duties::announce_instances(&plane, vec![address.clone()]).await;
        loops = duties::start_loops(&plane);
        front.serving.send_replace(Serving::Here(Active::new(plane, None)));
    }
    if let Some(group) = front.group.get().cloned() {
        duties.spawn(duties::follow_role(Arc::clone(&front), group, settings.clone(), address));
    } else if let Some(store) = embedded {
        duties.spawn(duties::become_member(
            Arc::clone(&front),
            store,
            config.clone(),
            address,
            runtime.handle(),
        ));
    }
    let begin = |bound: Bound, door| Listening::begin(bound.listener, door, &front).map_err(failed);
    let mut listeners = vec![begin(api, Door::Api)?];
    listeners.extend(bootstrap.map(|bound| begin(bound, Door::Bootstrap)).transpose()?);
    if let Some(bound) = peers {
        let handle = runtime.handle();
        let _entered = handle.enter();
        listeners.push(begin(bound, Door::Peers)?);
    }
    let (operations, mut http) = (begin(operations, Door::Operations)?, front.tls.http.clone());
    let needs_certificate = settings.needs_authority;
    duties.spawn(duties::keep_certificates(Arc::clone(&front), certificates, settings));
    tokio::select! {
        biased;
        error = first_failure(&mut duties) => return Err(error),
        Ok(_) = http.wait_for(|http| http.is_some() || !needs_certificate) => {}
    }
    Ok(Running { ready, front, listeners, operations, loops, duties, _peers: runtime })
}

async fn first_failure(duties: &mut JoinSet<ServiceError>) -> ServiceError {
    match duties.join_next().await {
        Some(ended) => ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())),
        None => std::future::pending().await,
    }
}

/// Shuts down in order: hands over, reports not ready, pauses, stops accepting requests, waits for those in flight,
/// stops the loops, and closes probes and metrics last.
async fn shut_down(config: &Config, running: Running) {
    if let Some(group) = running.front.group.get() {
        group.resign().await;
    }
    running.front.draining.send_replace(true);
    if let Serving::Here(active) = &*running.front.serving.borrow() {
        active.plane.begin_drain();
    }
    tokio::time::sleep(config.predrain()).await;
    let requests = async {
        for listener in running.listeners {
            listener.close().await;
        }
        for task in running.loops {
            // A loop that panicked has already printed its message.
            let _ = task.await;
        }
    };
    if tokio::time::timeout(config.drain_timeout(), requests).await.is_err() {
        tracing::warn!("requests were still running at the drain deadline");
    }
    running.operations.stop();
}

struct Bound {
    addr: SocketAddr,
    listener: TcpListener,
}

impl Bound {
    fn to(addr: SocketAddr) -> Result<Bound, ServiceError> {
        let bind = || {
            let listener = TcpListener::bind(addr)?;
            listener.set_nonblocking(true)?;
            Ok(Bound { addr: listener.local_addr()?, listener })
        };
        bind().map_err(|error| ServiceError::Bind { addr, error })
    }
}

/// SIGTERM and SIGINT.
struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl Signals {
    fn listen() -> Result<Signals, ServiceError> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(Signals {
            terminate: signal(SignalKind::terminate()).map_err(ServiceError::Signals)?,
            interrupt: signal(SignalKind::interrupt()).map_err(ServiceError::Signals)?,
        })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
