//! The machines of a campaign, and which of their CPUs serve and which generate load. Scope: one campaign.
//! Invariants: a cell's total load does not depend on the number of load CPUs. Every agent of a trial starts at the same
//! moment.
//! Not here: whether the machines are fit (`checks`), their servers (`server`).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use super::{Campaign, CampaignError};
use crate::agent::host::Request;
use crate::agent::protocol::Job;
use crate::agent::read_token;
use crate::agent::remote::Remote;
use crate::agent::ssh::{Binary, Destination, Login};
use crate::cluster::binary;
use crate::results::{Cell, HostFacts};
use crate::shape::{Keys, System};
use crate::threads::in_parallel;

/// The control plane's two TCP ports and its metrics come first. NATS and the sink reuse ports of Felix.
const FIRST_UDP_PORT: u16 = 3;
pub(super) const BASELINE_BROKER: &str = "baseline-felix-broker";

/// The flags that choose the machines.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Hosts")]
pub(crate) struct Hosts {
    /// SSH destinations for the brokers; NAME=IP sets the address that the other hosts use.
    #[arg(long, value_name = "LIST", value_delimiter = ',', requires = "load_hosts")]
    pub broker_hosts: Vec<Destination>,
    /// SSH destinations that generate the load, on all their CPUs.
    #[arg(long, value_name = "LIST", value_delimiter = ',', requires = "broker_hosts")]
    pub load_hosts: Vec<Destination>,
    /// Existing directories on the brokers' drives, one for each; temporary directories are created in them.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub storage_dir: Vec<PathBuf>,
    /// First of the TCP and UDP ports on the broker hosts [default: 15000, or free ports without hosts].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1_024..65_000))]
    pub port: Option<u16>,
}

pub(crate) struct Host {
    pub remote: Arc<Remote>,
    pub facts: HostFacts,
    pub ip: IpAddr,
}

/// The connected machines.
pub(crate) struct Site {
    pub brokers: Vec<Host>,
    pub loads: Vec<Host>,
    pub binaries: Vec<Binary>,
    pub storage: Vec<PathBuf>,
    pub port: u16,
    pub is_local: bool,
    /// The agents were started by hand, and each applies a cell's whole shape.
    pub is_manual: bool,
}

/// Where one broker runs.
pub(crate) struct Seat<'s> {
    pub host: &'s Host,
    pub name: String,
    pub cpus: Vec<usize>,
    /// The broker's cores, which share `cpus` if they outnumber them.
    pub cores: usize,
    /// For clients. Other brokers use the next port.
    pub address: SocketAddr,
}

impl Host {
    fn new(remote: Remote, ip: IpAddr) -> Result<Host, CampaignError> {
        let facts = HostFacts { name: remote.name.clone(), ..remote.call(Request::Describe)? };
        Ok(Host { remote: Arc::new(remote), facts, ip })
    }

    fn over_ssh(destinations: &[Destination], binaries: &[Binary]) -> Result<Vec<Host>, CampaignError> {
        let logins: Vec<Login> = destinations.iter().map(Login::open).collect::<Result<_, _>>()?;
        in_parallel(logins, |login| {
            let ip = login.address.unwrap_or(Ipv4Addr::LOCALHOST.into());
            Host::new(login.install(binaries)?, ip)
        })
    }

    /// Different names may lead to one machine, and tunnels give every machine the loopback address.
    pub(crate) fn is(&self, other: &Host) -> bool {
        self.facts.name == other.facts.name || (self.ip == other.ip && !self.ip.is_loopback())
    }
}

impl Site {
    /// Starts an agent on every machine.
    pub(crate) fn connect(
        hosts: &Hosts,
        campaign: &Campaign,
        nats: Option<PathBuf>,
    ) -> Result<Site, CampaignError> {
        let mut binaries = vec![Binary { name: "felix-bench", path: std::env::current_exe()? }];
        for name in ["felix", "felix-broker", "felix-ctrl"] {
            match binary(name) {
                Err(_) if campaign.ready_file().is_some() => {}
                path => binaries.push(Binary { name, path: path? }),
            }
        }
        let nats = nats.filter(|_| campaign.cells.iter().any(|cell| cell.system == System::Nats));
        binaries.extend(nats.map(|path| Binary { name: "nats-server", path }));
        binaries.extend(campaign.baseline.clone().map(|path| Binary { name: BASELINE_BROKER, path }));
        let local = || Ok::<_, CampaignError>(vec![Host::new(Remote::local()?, Ipv4Addr::LOCALHOST.into())?]);
        let (is_local, is_manual) = (hosts.broker_hosts.is_empty(), campaign.distributed.is_some());
        let (mut brokers, mut loads) = match &campaign.distributed {
            Some(_) if !is_local => return Err("remove either [distributed] or the hosts".to_owned().into()),
            Some(distributed) => {
                let token = read_token(&distributed.token_file)?;
                let agents = in_parallel(&distributed.agents, |address| {
                    let facts =
                        HostFacts { name: address.to_string(), cpus: vec![0], ..HostFacts::default() };
                    Remote::connect(*address, &token).map(|remote| Host {
                        remote: remote.into(),
                        facts,
                        ip: address.ip(),
                    })
                });
                (local()?, agents?)
            }
            None if is_local => (local()?, local()?),
            None => {
                eprintln!("Copying the binaries to the hosts");
                (
                    Host::over_ssh(&hosts.broker_hosts, &binaries)?,
                    Host::over_ssh(&hosts.load_hosts, &binaries[..1])?,
                )
            }
        };
        for hosts in [&brokers, &loads].into_iter().filter(|_| !is_manual) {
            if let Some(at) =
                (0..hosts.len()).find(|at| hosts[..*at].iter().any(|earlier| earlier.is(&hosts[*at])))
            {
                return Err(hosts[at].remote.failure("this host is listed twice; remove one entry").into());
            }
        }
        for load in &mut loads {
            let Some(broker) = brokers.iter_mut().find(|broker| broker.is(load)) else { continue };
            let count = broker.facts.cpus.len();
            broker.facts.cpus.truncate((count / 2).max(1));
            load.facts.cpus.drain(..count / 2);
            if is_local && !campaign.cells.iter().any(Cell::takes_all_cores) {
                load.facts.cpus = vec![campaign.client_cpu];
            }
        }
        let storage = match &hosts.storage_dir[..] {
            [] if campaign.needs_disk() || !is_local => vec![campaign.data_dir.clone()],
            [] => vec![std::env::temp_dir()],
            dirs => dirs.to_vec(),
        };
        let port = hosts.port.unwrap_or_else(|| if is_local { free_ports() } else { 15_000 });
        Ok(Site { brokers, loads, binaries, storage, port, is_local, is_manual })
    }

    /// Brokers take the hosts in turn, and those on one host divide its CPUs if it has enough.
    #[must_use]
    pub(crate) fn seats(&self, cell: &Cell) -> Vec<Seat<'_>> {
        let (nodes, hosts) = (cell.topology.nodes as usize, self.brokers.len());
        let seat = |node: usize| {
            let (host, turn) = (&self.brokers[node % hosts], node / hosts);
            let each = (host.facts.cpus.len() / (nodes - node % hosts).div_ceil(hosts)).max(1);
            let share = host.facts.cpus.iter().copied().cycle().skip(turn * each).take(each);
            let mut cpus: Vec<usize> = if cell.takes_all_cores() { share.collect() } else { cell.cores() };
            let cores = cell.broker_cores.map_or(cpus.len(), |cores| cores as usize);
            cpus.truncate(cores);
            Seat {
                host,
                name: format!("broker-{}", node + 1),
                cpus,
                cores,
                address: SocketAddr::new(host.ip, self.port + FIRST_UDP_PORT + 2 * turn as u16),
            }
        };
        (0..nodes).map(seat).collect()
    }

    /// How many times a cell's shape is applied.
    #[must_use]
    pub(crate) fn generators(&self, cell: &Cell) -> u32 {
        cell.generators.unwrap_or(self.loads.len()) as u32
    }

    /// The jobs of each load host. Generators share one stream, whose connections are divided among all CPUs, unless the
    /// shape has to run on one thread, as subscribers do to check their publisher's records.
    #[must_use]
    pub(crate) fn jobs(&self, cell: &Cell, template: &Job) -> Vec<Vec<Job>> {
        let (shape, generators) = (&cell.shape, self.generators(cell));
        let hosts = self.loads.iter().enumerate();
        let cpus = hosts.flat_map(|(index, host)| (0..host.facts.cpus.len()).map(move |rank| (rank, index)));
        let cpus = std::collections::BTreeSet::from_iter(cpus);
        let divisible = !self.is_manual
            && !cell.kind.is_application()
            && matches!(shape.keys, Keys::Spread | Keys::Rotate)
            && (shape.streams, shape.subscribers, shape.idle) == (1, 0, 0);
        let connections = generators * shape.connections;
        let parts = if divisible { connections.min(cpus.len() as u32) } else { generators };
        let mut jobs = vec![Vec::new(); self.loads.len()];
        for (part, (rank, host)) in (0..parts).zip(cpus.iter().copied().cycle()) {
            let cpu = (!self.is_manual).then(|| self.loads[host].facts.cpus[rank]);
            let mut job = Job { cpu, ..template.clone() };
            if divisible {
                job.routing.first_connection = part * connections / parts;
                job.shape.connections = (part + 1) * connections / parts - job.routing.first_connection;
                job.shape.shards *= if cell.system == System::Sink { 1 } else { generators };
                let share = f64::from(job.shape.connections) / f64::from(shape.connections);
                job.shape.rate = shape.rate.map(|rate| rate * share);
            } else {
                job.stream += &format!("-{part}");
            }
            jobs[host].push(job);
        }
        jobs
    }

    /// The path of one of the binaries on a broker host.
    #[must_use]
    pub(crate) fn program(&self, name: &str, host: &Host) -> Option<String> {
        let Binary { name, path } = self.binaries.iter().find(|binary| binary.name == name)?;
        let copy = host.facts.program.with_file_name(name);
        Some(if self.is_local { std::path::absolute(path).ok()? } else { copy }.display().to_string())
    }
}

/// The first of a block of unused ports below the ephemeral range.
fn free_ports() -> u16 {
    let is_free = |port: u16| {
        let address = (Ipv4Addr::LOCALHOST, port);
        std::net::TcpListener::bind(address).is_ok() && std::net::UdpSocket::bind(address).is_ok()
    };
    let mut blocks = (0..100).map(|at| 28_000 + 40 * ((std::process::id() + at) % 100) as u16);
    blocks.find(|first| (*first..first + 40).all(is_free)).unwrap_or(15_000)
}
