//! The server of one trial. Scope: from its start to its end.
//! Owns: its process and directory, or the streams created for the trial on a running broker.
//! Invariants: the directory is new and is removed with everything in it; a started server is always stopped.
//! Not here: loading it (`trial`).

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use super::CampaignError;
use super::brokers::Brokers;
use super::cell::{Cell, Kind, System};
use super::file::Campaign;
use super::outage::Outage;
use crate::agent::talk::Job;
use crate::cluster::{self, ClusterError, DevBroker, SinkProcess};
use crate::scratch::Scratch;
use crate::target::{self, Ready, Routing};

/// The broker or sink that one trial loads, and the streams or caches created on it.
pub struct Server {
    ready: Ready,
    pub brokers: Brokers,
    /// One stream or cache for each generator.
    names: Vec<String>,
    held: Held,
}

/// The resources that are released when the trial ends.
enum Held {
    Broker(Box<DevBroker>),
    Sink { _sink: Box<SinkProcess> },
    Running { ready_file: PathBuf, noun: &'static str },
}

impl Server {
    /// Starts the cell's server unless it is already running, and creates a stream or cache for each generator.
    pub fn start(
        campaign: &Campaign,
        cell: &Cell,
        program: &Path,
        generators: usize,
    ) -> Result<Server, CampaignError> {
        let (ready, held) = match (cell.system, campaign.ready_file()) {
            (System::Sink, _) => start_sink(cell, program)?,
            (System::Broker, None) => start_brokers(campaign, cell)?,
            (System::Broker, Some(file)) => {
                check_running(campaign, cell, file)?;
                (Ready::read(file)?, Held::Running { ready_file: file.to_owned(), noun: cell.kind.noun() })
            }
        };
        let brokers = Brokers::of(&ready).map_err(|error| mismatch(cell, &error))?;
        let mut server = Server { ready, brokers, names: Vec::new(), held };
        // Deleting a stream takes a while, so each trial uses new names.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        for number in 0..generators {
            let name = format!("bench-{}-{number}", now.as_millis());
            match &server.held {
                Held::Broker(broker) => create(broker.ready_file(), cell, &name)?,
                Held::Running { ready_file, .. } => create(ready_file, cell, &name)?,
                Held::Sink { .. } => {}
            }
            server.names.push(name);
        }
        Ok(server)
    }

    /// The job of each generator, without its start time.
    pub fn jobs(&self, campaign: &Campaign, cell: &Cell) -> Result<Vec<Job>, CampaignError> {
        let ready = &self.ready;
        let (roots, token) = (target::read(&ready.ca_file)?, target::read(&ready.token_file)?);
        let brokers = self.brokers.cluster.iter().map(|node| (node.node_id.clone(), node.broker_addr));
        let routing = Routing { route: cell.topology.route, brokers: brokers.collect() };
        let server_name =
            campaign.distributed.as_ref().map_or("localhost", |distributed| &distributed.server_name);
        let job = |name: &String| Job {
            address: ready.broker_addr,
            server_name: server_name.to_owned(),
            roots: roots.clone(),
            token: token.trim().to_owned(),
            tenant: ready.tenant.clone(),
            namespace: ready.namespace.clone(),
            stream: name.clone(),
            kind: cell.kind,
            routing: routing.clone(),
            shape: cell.shape.clone(),
            start_unix_s: 0.0,
        };
        Ok(self.names.iter().map(job).collect())
    }

    /// How to take one broker down.
    pub fn outage<'c>(&self, campaign: &'c Campaign) -> Option<Outage<'c>> {
        match &self.held {
            Held::Broker(broker) => {
                Some(Outage::Dev { supervisor: broker.pid(), broker: self.ready.nodes.last()?.pid })
            }
            Held::Sink { .. } | Held::Running { .. } => outage_commands(campaign),
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Held::Running { ready_file, noun } = &self.held {
            for name in &self.names {
                if let Err(error) = cluster::catalog_command(noun, ready_file, &["rm", name, "--yes"]) {
                    eprintln!("felix-bench: cannot delete {noun} {name}: {error}");
                }
            }
        }
    }
}

/// Checks that `cell` can run on the brokers in `ready_file`.
pub fn check_running(campaign: &Campaign, cell: &Cell, ready_file: &Path) -> Result<(), CampaignError> {
    if cell.kind == Kind::Failover && outage_commands(campaign).is_none() {
        return Err(mismatch(cell, &"[distributed] needs kill_command and restart_command"));
    }
    let brokers = Brokers::of(&Ready::read(ready_file)?).map_err(|error| mismatch(cell, &error))?;
    brokers.check(cell).map_err(|why| mismatch(cell, &why))
}

pub fn mismatch(cell: &Cell, why: &dyn std::fmt::Display) -> CampaignError {
    CampaignError::Mismatch { cell: cell.name.clone(), why: why.to_string() }
}

fn outage_commands(campaign: &Campaign) -> Option<Outage<'_>> {
    let distributed = campaign.distributed.as_ref()?;
    Some(Outage::Commands {
        kill: distributed.kill_command.as_ref()?,
        restart: distributed.restart_command.as_ref()?,
    })
}

fn start_brokers(campaign: &Campaign, cell: &Cell) -> Result<(Ready, Held), CampaignError> {
    let durable = cell.shape.storage.is_durable();
    let folder = in_folder(&if durable { campaign.data_dir.clone() } else { std::env::temp_dir() })?;
    let (settings, nodes) = (cell.settings(), cell.topology.nodes.to_string());
    let mut args: Vec<&str> = settings.iter().flat_map(|setting| ["--set", setting]).collect();
    if cell.topology.nodes > 1 {
        args.extend(["--nodes", &nodes]);
    }
    let broker = Box::new(DevBroker::start_in(folder, &cell.server_cores, &args)?);
    Ok((broker.ready().clone(), Held::Broker(broker)))
}

fn start_sink(cell: &Cell, program: &Path) -> Result<(Ready, Held), CampaignError> {
    let folder = in_folder(&std::env::temp_dir())?;
    let (cpu, mtu) = (cell.cores().first().copied().unwrap_or(0).to_string(), cell.shape.mtu.to_string());
    let args = ["--cpu", &cpu, "--mtu", &mtu, "--spin-us", cell.spin_us()];
    let sink = Box::new(SinkProcess::start(program, "sink", folder, &args)?);
    Ok((sink.ready().clone(), Held::Sink { _sink: sink }))
}

fn create(ready_file: &Path, cell: &Cell, name: &str) -> Result<(), ClusterError> {
    let (shards, replicas) = (cell.shape.shards.to_string(), cell.topology.replicas.to_string());
    let mut args = vec!["create", name, "--shards", &shards, "--replication-factor", &replicas];
    if cell.kind.noun() == "stream" && cell.shape.storage.is_durable() {
        args.push("--durable");
    }
    if cell.topology.replicas > 1 {
        args.extend(["--consistency", "quorum"]);
    }
    cluster::catalog_command(cell.kind.noun(), ready_file, &args)
}

fn in_folder(parent: &Path) -> Result<Scratch, CampaignError> {
    Scratch::new(parent, "felix-campaign-")
        .map_err(|error| CampaignError::Io { path: parent.to_owned(), error })
}
