//! Runs the servers of a development cluster. Scope: per `felix dev`.
//! Owns: the processes, their addresses, the token files, and the ready files.
//! Invariants: a restarted server keeps its addresses; ready files list only servers that are ready; the brokers stop
//! before the control plane.
//! Not here: one process (`server`), when to restart (`supervisor`).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use felix_sdk_client::Client;
use felix_sdk_tools::api::Api;
use felix_sdk_tools::dev_file::{DevFile, DevNode, Pids, pass_on};
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::remark;
use felix_sdk_tools::settings::Secret;
use serde::Deserialize;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::certificates::Certificates;
use super::folder::{Folder, file_failure, write_private};
use super::gateway::Gateway;
use super::node::Node;
use super::plan::{ADOPT_SETTING, Plan};
use super::port::Port;
use super::seed::Seed;
use super::server::{Launch, check_broker_settings, find_program};
use super::supervisor::{Change, Supervisor, next_change};
use super::tokens::Tokens;
use super::{FIRST_STREAMS, NAMESPACE, STREAM, TENANT, seed};
use crate::commands::cluster::orphans;

/// Time that the broker needs to shut down, on top of its drain budget.
const BROKER_STOP_SLACK: Duration = Duration::from_secs(8);
/// Drain budget of the control plane, which answers waiting requests at once.
const CTRL_DRAIN_MS: u64 = 2_000;
/// How long the control plane may take to stop before it is killed.
const CTRL_STOP: Duration = Duration::from_secs(6);
/// How long a ready broker may take to serve the first streams.
const SERVED_TIMEOUT: Duration = Duration::from_secs(15);
const SERVED_PAUSE: Duration = Duration::from_millis(20);

/// The name of the whole cluster's ready file in the data directory.
const OWN_FILE: &str = "dev";

/// Ready file of `felix-ctrl`.
#[derive(Clone, Debug, Deserialize)]
struct CtrlReady {
    controlplane_url: String,
    bootstrap_url: String,
}

/// Ready file of `felix-broker`.
#[derive(Clone, Debug, Deserialize)]
struct BrokerReady {
    broker_addr: String,
    kafka_addr: Option<String>,
    metrics_url: String,
}

/// The ports of one server, by the setting that takes each.
type Ports = BTreeMap<&'static str, Port>;

struct Kill {
    broker: usize,
    down_for: Duration,
    done: oneshot::Sender<()>,
}

/// Kills a cluster's brokers from another thread.
#[derive(Clone, Debug)]
pub struct BrokerKiller(mpsc::Sender<Kill>);

impl BrokerKiller {
    /// Sends SIGKILL to the broker with this index and waits until it is dead. It restarts after `down_for`.
    ///
    /// # Errors `Other` if the cluster is shutting down.
    pub async fn kill(&self, broker: usize, down_for: Duration) -> Outcome {
        let gone = || Failure::other("the cluster is shutting down");
        let (done, dead) = oneshot::channel();
        self.0.send(Kill { broker, down_for, done }).await.map_err(|_| gone())?;
        dead.await.map_err(|_| gone())
    }
}

/// The control plane and brokers of one `felix dev`.
pub struct Cluster {
    plan: Plan,
    folder: Folder,
    certificates: Certificates,
    leaf_due: SystemTime,
    tokens: Tokens,
    ctrl: Supervisor<CtrlReady>,
    brokers: Vec<Supervisor<BrokerReady>>,
    gateway: Option<Gateway>,
    ctrl_ports: Ports,
    broker_ports: Vec<Ports>,
    /// One per broker, or none for a single broker.
    peers: Vec<Certificates>,
    /// The ready files, in the order they are written.
    ready_files: Vec<PathBuf>,
    /// The context, which another cluster may take over.
    context: Option<PathBuf>,
    killer: BrokerKiller,
    kills: mpsc::Receiver<Kill>,
}

impl Cluster {
    /// Prepares the data directory without starting anything.
    ///
    /// # Errors `Usage` for settings that the broker rejects; `Other` if the directory or a port is in use, or the disk
    /// cannot be written.
    pub fn prepare(plan: Plan) -> Outcome<Cluster> {
        check_broker_settings(&plan.broker_settings)?;
        let folder = Folder::open(&plan.data_dir)?;
        plan.check_ports()?;
        let certificates = Certificates::prepare(&folder)?;
        let secret: String = rand::random::<[u8; 32]>().iter().map(|byte| format!("{byte:02x}")).collect();
        write_private(&folder.bootstrap_secret(), &secret)?;
        for path in plan.ready_file.iter().chain([&folder.ready_file(OWN_FILE)]) {
            // Remove any ready file that a killed `felix dev` left.
            let _ = std::fs::remove_file(path);
        }
        for server in Node::all(plan.nodes)
            .map(|node| node.name("broker"))
            .chain(["ctrl", "gateway"].map(str::to_owned))
        {
            // Each `felix dev` starts new logs. There may be no old one.
            let _ = std::fs::remove_file(folder.log_file(&server));
        }
        let (killer, kills) = mpsc::channel(1);
        let label = |node: Node| match plan.nodes {
            1 => "felix-broker".to_owned(),
            _ => format!("felix-broker {}", node.id()),
        };
        let no_port = |error| Failure::other(format!("cannot find a free port: {error}"));
        let broker_ports: io::Result<_> =
            Node::all(plan.nodes).map(|node| broker_ports(&plan, node)).collect();
        let peers = Node::all(plan.nodes).filter(|_| plan.nodes > 1);
        Ok(Cluster {
            tokens: Tokens::new(&folder, plan.token_ttl, plan.nodes),
            ctrl: Supervisor::new("felix-ctrl".to_owned()),
            brokers: Node::all(plan.nodes).map(label).map(Supervisor::new).collect(),
            gateway: plan.gateway_port.map(Gateway::new).transpose().map_err(no_port)?,
            ctrl_ports: ctrl_ports(&plan).map_err(no_port)?,
            broker_ports: broker_ports.map_err(no_port)?,
            peers: peers.map(|node| Certificates::prepare_peer(&folder, node)).collect::<Outcome<_>>()?,
            plan,
            folder,
            certificates,
            leaf_due: SystemTime::now() + Certificates::renew_after(),
            ready_files: Vec::new(),
            context: None,
            killer: BrokerKiller(killer),
            kills,
        })
    }

    /// The cluster's ready file in the data directory.
    pub fn own_file(&self) -> PathBuf {
        self.folder.ready_file(OWN_FILE)
    }

    /// A handle for killing brokers while `keep` runs.
    pub fn broker_killer(&self) -> BrokerKiller {
        self.killer.clone()
    }

    /// Starts all servers, waits until a stream can be used, and writes the given ready files. Also writes `context`,
    /// even if another cluster has it.
    ///
    /// # Errors
    /// `Other` with the end of the log of the server that did not start.
    pub async fn start(&mut self, ready_files: Vec<PathBuf>, context: Option<PathBuf>) -> Outcome {
        self.ready_files = ready_files;
        self.context = context;
        self.ctrl.start(&self.ctrl_launch()?)?;
        self.ctrl.until_ready().await?;
        let bootstrap = self.bootstrap()?;
        Self::blocking(move || seed::tenant(&bootstrap)).await?;
        self.renew_tokens().await?;
        if self.plan.nodes > 1 || self.folder.data_folder("broker").exists() {
            // Shards are placed on the brokers that have registered.
            // If the catalog was lost, new streams must not take the names of those that the broker still has.
            self.start_brokers().await?;
            self.fill_catalog().await?;
        } else {
            self.fill_catalog().await?;
            self.start_brokers().await?;
        }
        if let (Some(launch), Some(gateway)) = (self.gateway_launch(), &mut self.gateway) {
            gateway.server.start(&launch?)?;
            gateway.server.until_ready().await?;
        }
        self.served().await?;
        // Write the context first, so that a process waiting for the ready file may use either.
        if let Some(path) = &self.context {
            self.dev_file()?.write(path).map_err(file_failure(path))?;
        }
        self.write_ready_files()
    }

    /// Adopts the broker's logs if asked to, and creates the first streams that are still missing.
    async fn fill_catalog(&self) -> Outcome {
        let (api, first) = (self.api()?, self.first_streams());
        let adopt = self.plan.broker_settings.contains_key(ADOPT_SETTING);
        Self::blocking(move || {
            // The commands that resolve a failed adoption need a running cluster.
            if adopt && let Err(failure) = orphans::adopt(&api, Vec::new(), false) {
                remark(&failure.to_string());
            }
            seed::catalog(&api, first)
        })
        .await
    }

    /// Keeps everything running. Can be cancelled.
    ///
    /// # Errors Returns only if a server cannot be brought back.
    pub async fn keep(&mut self) -> Failure {
        loop {
            if let Err(failure) = self.watch().await {
                return failure;
            }
        }
    }

    /// Waits until a server changes state or a renewal is due, and acts on it.
    async fn watch(&mut self) -> Outcome {
        let pause = self.tokens.pause();
        tokio::select! {
            change = self.ctrl.next_change() => match change {
                Change::Due => self.ctrl.restart(self.ctrl_launch()),
                Change::Ready => report(self.write_ready_files()),
                Change::Failing(failure) => return Err(failure),
            },
            (index, change) = next_change(&mut self.brokers) => match change {
                Change::Due => {
                    let launch = self.broker_launch(index);
                    self.brokers[index].restart(launch);
                }
                Change::Ready => report(self.write_ready_files()),
                Change::Failing(failure) if self.plan.nodes == 1 => return Err(failure),
                Change::Failing(failure) => remark(&format!("{failure}; the other brokers keep running")),
            },
            Some(change) = async { Some(self.gateway.as_mut()?.server.next_change().await) } => match change {
                Change::Due => {
                    if let (Some(launch), Some(gateway)) = (self.gateway_launch(), &mut self.gateway) {
                        gateway.server.restart(launch);
                    }
                }
                Change::Ready => report(self.write_ready_files()),
                Change::Failing(failure) => return Err(failure),
            },
            Some(kill) = self.kills.recv() => {
                self.brokers[kill.broker].kill(kill.down_for).await;
                // The requester may be gone.
                let _ = kill.done.send(());
            }
            () = tokio::time::sleep(pause) => self.renew_due().await?,
        }
        Ok(())
    }

    async fn renew_due(&mut self) -> Outcome {
        if self.tokens.is_due()
            && let Err(failure) = self.renew_tokens().await
        {
            remark(&format!("cannot renew tokens, retrying: {failure}"));
        }
        if self.leaf_due <= SystemTime::now() {
            self.certificates.renew_leaf()?;
            self.peers.iter().try_for_each(Certificates::renew_leaf)?;
            self.leaf_due = SystemTime::now() + Certificates::renew_after();
        }
        Ok(())
    }

    async fn start_brokers(&mut self) -> Outcome {
        for index in 0..self.brokers.len() {
            let launch = self.broker_launch(index)?;
            self.brokers[index].start(&launch)?;
        }
        for broker in &mut self.brokers {
            broker.until_ready().await?;
        }
        Ok(())
    }

    /// The initial streams, without the durable ones if the broker has no log directory.
    fn first_streams(&self) -> &'static [Seed<'static>] {
        let count = FIRST_STREAMS.iter().take_while(|seed| self.plan.has_logs || !seed.durable).count();
        &FIRST_STREAMS[..count]
    }

    /// Waits until every broker knows the first streams and, in a cluster, their leaders.
    async fn served(&self) -> Outcome {
        let file = self.dev_file()?;
        let deadline = Instant::now() + SERVED_TIMEOUT;
        for broker in file.brokers() {
            loop {
                let late = Instant::now() >= deadline;
                match self.has_leaders(&file, &broker).await {
                    // The commands that repair an unavailable shard need a running cluster.
                    Ok(led) if led || late || self.plan.nodes == 1 => break,
                    Err(failure) if late => {
                        return Err(failure.while_doing("the broker started but is not serving"));
                    }
                    _ => tokio::time::sleep(SERVED_PAUSE).await,
                }
            }
        }
        Ok(())
    }

    /// Whether `broker` knows a leader for every shard of the first streams. An unknown stream is an error.
    async fn has_leaders(&self, file: &DevFile, broker: &str) -> Outcome<bool> {
        let client = connect(file, broker).await?;
        let mut led = true;
        for Seed { name, .. } in self.first_streams() {
            let owners = client.shard_owners(*name).await?;
            if owners.is_empty() {
                return Err(Failure::other(format!("the broker does not know the stream `{name}`")));
            }
            led &= owners.iter().all(|owner| owner.unavailable.is_none());
        }
        client.close().await;
        Ok(led)
    }

    fn ctrl_launch(&self) -> Outcome<Launch> {
        let secret = Secret::File(self.folder.bootstrap_secret()).read()?;
        let ready_file = self.folder.ready_file("ctrl");
        let mut arguments: Vec<OsString> =
            ["--dev", "--bootstrap-enabled", "--bootstrap-dev-tokens"].map(OsString::from).to_vec();
        arguments.extend(self.plan.has_kafka().then(|| "--kafka-admin".into()));
        let mut flag = |name: &str, value: OsString| arguments.extend([OsString::from(name), value]);
        flag("--data-dir", self.folder.data_folder("ctrl").into());
        flag("--ready-file", ready_file.clone().into());
        if let Some(gateway) = &self.gateway {
            flag("--gateway-url", gateway.console_url().into());
        }
        for (name, port) in &self.ctrl_ports {
            flag(name, port.address().to_string().into());
        }
        Ok(Launch {
            name: "felix-ctrl",
            program: find_program("felix-ctrl")?,
            arguments,
            environment: vec![
                ("FELIX_BOOTSTRAP_TOKEN", secret),
                ("FELIX_SHUTDOWN_DRAIN_TIMEOUT_MS", CTRL_DRAIN_MS.to_string()),
            ],
            ready_file,
            log_file: self.folder.log_file("ctrl"),
        })
    }

    fn gateway_launch(&self) -> Option<Outcome<Launch>> {
        let gateway = self.gateway.as_ref()?;
        Some(
            self.dev_file()
                .and_then(|file| gateway.launch(&file, &self.folder, &self.certificates, &self.plan.origins)),
        )
    }

    fn broker_launch(&self, index: usize) -> Outcome<Launch> {
        let node = Node(u16::try_from(index).unwrap_or(u16::MAX));
        let name = node.name("broker");
        let ready_file = self.folder.ready_file(&name);
        let ctrl = self.ctrl.ready()?;
        let mut settings: BTreeMap<String, OsString> =
            self.plan.broker_settings.iter().map(|(key, value)| (key.clone(), value.into())).collect();
        let mut set = |key: &str, value: OsString| settings.insert(key.to_owned(), value);
        for (key, port) in &self.broker_ports[index] {
            set(key, port.address().to_string().into());
        }
        set("cores", self.plan.cores[index].clone().into());
        if let Some(certificates) = self.peers.get(index) {
            set("peer_cert", certificates.leaf_file.clone().into());
            set("peer_key", certificates.leaf_key_file.clone().into());
            set("peer_ca", certificates.ca_file.clone().into());
        }
        if self.plan.has_logs {
            set("data_dir", self.folder.data_folder(&name).into());
        }
        set("ready_file", ready_file.clone().into());
        set("tls_cert", self.certificates.leaf_file.clone().into());
        set("tls_key", self.certificates.leaf_key_file.clone().into());
        set("controlplane_url", ctrl.controlplane_url.clone().into());
        set("node_id", node.id().into());
        set("node_token_file", self.tokens.node_files[index].clone().into());
        if self.plan.has_kafka() {
            for switch in ["kafka_auto_create_topics", "kafka_allow_fewer_replicas"] {
                settings.entry(switch.to_owned()).or_insert("true".into());
            }
        }
        let arguments = settings.into_iter().map(|(key, value)| {
            let mut argument = OsString::from(format!("--{}=", key.replace('_', "-")));
            argument.push(value);
            argument
        });
        Ok(Launch {
            name: "felix-broker",
            program: find_program("felix-broker")?,
            arguments: arguments.collect(),
            environment: Vec::from_iter(
                (!self.plan.has_logs).then(|| ("FELIX_MEMORY_ONLY", "true".to_owned())),
            ),
            ready_file,
            log_file: self.folder.log_file(&name),
        })
    }

    async fn renew_tokens(&mut self) -> Outcome {
        let bootstrap = self.bootstrap()?;
        let mut tokens = self.tokens.clone();
        let (tokens, outcome) = Self::blocking(move || {
            let outcome = tokens.renew(&bootstrap);
            Ok((tokens, outcome))
        })
        .await?;
        self.tokens = tokens;
        outcome
    }

    /// Runs a blocking request off the thread that watches signals and servers.
    async fn blocking<T: Send + 'static>(
        request: impl FnOnce() -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        tokio::task::spawn_blocking(request).await.map_err(|error| Failure::other(error.to_string()))?
    }

    fn bootstrap(&self) -> Outcome<Api> {
        Api::bootstrap(&self.ctrl.ready()?.bootstrap_url, Secret::File(self.folder.bootstrap_secret()))
    }

    fn api(&self) -> Outcome<Api> {
        Api::bearer(&self.ctrl.ready()?.controlplane_url, Secret::File(self.tokens.controlplane_file.clone()))
    }

    /// The contents of the ready file.
    ///
    /// # Errors `Other` until every server has been ready once.
    pub fn dev_file(&self) -> Outcome<DevFile> {
        let ctrl = self.ctrl.ready()?;
        let mut nodes = Vec::new();
        for (node, broker) in Node::all(self.plan.nodes).zip(&self.brokers) {
            let BrokerReady { broker_addr, kafka_addr, metrics_url } = broker.ready()?.clone();
            let data_dir = self.folder.data_folder(&node.name("broker"));
            nodes.push(DevNode {
                node_id: node.id(),
                pid: broker.pid(),
                broker_addr,
                kafka_addr,
                metrics_url,
                data_dir,
            });
        }
        let (broker, gateway) = (&nodes[0], self.gateway.as_ref());
        Ok(DevFile {
            broker_addr: broker.broker_addr.clone(),
            kafka_addr: broker.kafka_addr.clone(),
            gateway_url: gateway.map(Gateway::url),
            controlplane_url: ctrl.controlplane_url.clone(),
            metrics_url: broker.metrics_url.clone(),
            ca_file: self.certificates.ca_file.clone(),
            token_file: self.tokens.broker_file.clone(),
            controlplane_token_file: self.tokens.controlplane_file.clone(),
            tenant: TENANT.to_owned(),
            namespace: NAMESPACE.to_owned(),
            stream: STREAM.to_owned(),
            bootstrap_url: ctrl.bootstrap_url.clone(),
            bootstrap_token_file: self.folder.bootstrap_secret(),
            data_dir: self.folder.root().to_owned(),
            pids: Pids {
                ctrl: self.ctrl.pid(),
                broker: broker.pid,
                gateway: gateway.map(|gateway| gateway.server.pid()),
            },
            nodes,
        })
    }

    /// Writes the ready files atomically, and the context if it still belongs to this cluster.
    fn write_ready_files(&self) -> Outcome {
        let file = self.dev_file()?;
        let context = self.context.iter().filter(|path| self.is_own(path));
        self.ready_files
            .iter()
            .chain(context)
            .try_for_each(|path| file.write(path).map_err(file_failure(path)))
    }

    /// The data directory identifies a file's cluster, since no two clusters share one.
    fn is_own(&self, path: &Path) -> bool {
        DevFile::read(path).is_ok_and(|held| held.data_dir == self.folder.root())
    }

    /// Stops all servers gracefully. Returns true if each exited by itself within its budget.
    pub async fn stop(mut self) -> bool {
        // The cluster is no longer ready. A missing file is fine.
        for path in &self.ready_files {
            if self.plan.ready_file.as_ref() == Some(path) || self.is_own(path) {
                let _ = std::fs::remove_file(path);
            }
        }
        // A context that another cluster has saved since stays.
        if let Some(context) = self.context.as_ref().filter(|path| self.is_own(path)) {
            pass_on(context, self.folder.root());
        }
        let budget = self.plan.drain + BROKER_STOP_SLACK;
        let mut graceful = match &mut self.gateway {
            Some(gateway) => gateway.stop().await,
            None => true,
        };
        let stopping: Vec<_> = self.brokers.iter_mut().map(|broker| broker.stop(budget)).collect();
        for broker in stopping {
            graceful &= broker.await;
        }
        self.ctrl.stop(CTRL_STOP).await && graceful
    }
}

fn ctrl_ports(plan: &Plan) -> io::Result<Ports> {
    let wanted = [("--bind", plan.port), ("--metrics-bind", 0), ("--bootstrap-bind", 0)];
    wanted.into_iter().map(|(flag, number)| Ok((flag, Port::tcp(number)?))).collect()
}

fn broker_ports(plan: &Plan, node: Node) -> io::Result<Ports> {
    let mut ports = Ports::from([
        ("quic_bind", Port::udp(plan.client_port(node))?),
        ("metrics_bind", Port::tcp(plan.second_port(node))?),
    ]);
    if plan.nodes > 1 {
        ports.insert("peer_bind", Port::udp(plan.second_port(node))?);
    }
    if let Some(number) = plan.kafka_port(node) {
        ports.insert("kafka_listen", Port::tcp(number)?);
    }
    Ok(ports)
}

/// Reports the outcome of a restart.
fn report(outcome: Outcome) {
    match outcome {
        Ok(()) => remark("ready again"),
        Err(failure) => remark(&format!("not ready after the restart: {failure}")),
    }
}

/// Connects to a broker of a `felix dev`.
///
/// # Errors The client's error.
pub async fn connect(file: &DevFile, broker: &str) -> Outcome<Client> {
    let builder = Client::builder()
        .broker(broker)
        .ca_file(&file.ca_file)
        .tenant(&file.tenant)
        .namespace(&file.namespace)
        .token_file(&file.token_file);
    Ok(builder.connect().await?)
}
