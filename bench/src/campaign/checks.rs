//! Finds what would stop a campaign before its first trial, and measures the disks and the network. Scope: one campaign.
//! Invariants: each error names the host and the remedy. The checks leave nothing behind.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use felix_process::input;
use felix_wire::text;

use super::running::Running;
use super::server::{exec, mismatch};
use super::site::{Host, Hosts, Seat, Site};
use super::{Campaign, CampaignError};
use crate::agent::host::Request;
use crate::agent::protocol::Found;
use crate::agent::remote::Remote;
use crate::cluster::binary;
use crate::measure::{GB, MB};
use crate::preflight::{Echo, Preflight, PreflightPlan, Qualification};
use crate::results::{AgentFacts, Cell, HostFacts};
use crate::shape::Acks;
use crate::threads::in_parallel;

/// The time for each CPU, each row of a disk's table and the network.
const MEASURE: Duration = Duration::from_millis(300);
/// What a broker needs besides its records: `disk_low`, and a commit file and spare segments for each core.
const RESERVE_BYTES: f64 = 1.1e9;
const CORE_BYTES: f64 = 0.4e9;
/// More round trips than one batch at a time can complete in a second.
const ROUND_TRIPS_MAX: f64 = 20_000.0;
/// The first release with both kinds of batches.
const NATS_MIN: [u32; 2] = [2, 14];

impl Site {
    /// Checks every machine, and completes the facts of the broker hosts.
    pub(crate) fn check(&mut self, campaign: &Campaign) -> Result<Vec<AgentFacts>, CampaignError> {
        for cell in &campaign.cells {
            if let Some(needed) =
                cell.generators.filter(|needed| self.is_manual && *needed > self.loads.len())
            {
                let why =
                    format!("it needs {needed} agents; list them in [distributed], or lower generators");
                return Err(mismatch(cell, &why));
            }
            Running::of(campaign, cell)?;
        }
        let (agents, network) = match self.is_local {
            true => (self.check_manual_agents(campaign)?, None),
            false => (self.check_ports(campaign)?, Some(self.measure_network()?)),
        };
        let facts = in_parallel(&self.brokers, |host| self.check_host(host, campaign));
        self.reset()?;
        for (host, facts) in self.brokers.iter_mut().zip(facts?) {
            host.facts = HostFacts { network_mb_per_s: network, ..facts };
        }
        Ok(agents)
    }

    /// Stops every server and removes its files.
    pub(crate) fn reset(&self) -> Result<(), CampaignError> {
        in_parallel(&self.brokers, |host| host.remote.call::<Vec<PathBuf>>(Request::Reset(Vec::new())))?;
        Ok(())
    }

    fn seats_on(&self, host: &Host, cell: &Cell) -> Vec<Seat<'_>> {
        self.seats(cell).into_iter().filter(|seat| seat.host.is(host)).collect()
    }

    fn check_manual_agents(&self, campaign: &Campaign) -> Result<Vec<AgentFacts>, CampaignError> {
        let running = Running::of(campaign, &campaign.cells[0])?.inspect(Running::warn);
        let broker = running.map_or(self.brokers[0].ip, |running| running.ready.broker_addr.ip());
        in_parallel(self.loads.iter().filter(|_| self.is_manual), |agent| {
            if (broker.is_loopback() || broker.is_unspecified()) && !agent.ip.is_loopback() {
                let why = format!(
                    "cannot reach a broker at {broker}; set ready_file to one with a routable address"
                );
                return Err(agent.remote.failure(why).into());
            }
            let ours = agent.remote.socket().local_addr()?.as_socket().map_or(broker, |ours| ours.ip());
            probe(agent, Echo::start(ours)?.address(), campaign.mtu())
        })
    }

    /// Tries each port from every host that may connect to it.
    fn check_ports(&self, campaign: &Campaign) -> Result<Vec<AgentFacts>, CampaignError> {
        let widest =
            campaign.cells.iter().max_by_key(|cell| cell.topology.nodes).unwrap_or(&campaign.cells[0]);
        let seats = self.seats(widest);
        let ports = format!("ports {}-{}", self.port, seats[seats.len() - 1].address.port() + 1);
        let (brokers, mut agents) = (&self.brokers[..self.brokers.len().min(seats.len())], Vec::new());
        for (index, to) in brokers.iter().enumerate() {
            let (name, pair) =
                (&to.facts.name, |port: u16| [port, port + 1].map(|port| SocketAddr::new(to.ip, port)));
            let udp =
                Vec::from_iter(self.seats_on(to, widest).iter().flat_map(|seat| pair(seat.address.port())));
            let tcp = if index == 0 { pair(self.port).to_vec() } else { Vec::new() };
            to.remote.call::<()>(Request::Listen { udp: udp.clone(), tcp: tcp.clone() }).map_err(|error| {
                format!(
                    "{error}; {ports} must be free on {}: choose others with --port, or another address with \
                     --broker-hosts {name}=IP",
                    to.ip
                )
            })?;
            let found = in_parallel(self.loads.iter().chain(brokers), |from| {
                let blocked = |protocol: &str, address: &SocketAddr| {
                    CampaignError::from(from.remote.failure(format!(
                        "cannot reach {name} at {protocol} {address}; allow TCP and UDP {ports} between the hosts, \
                         or give another address with --broker-hosts {name}=IP"
                    )))
                };
                let mut found = Vec::new();
                for address in &udp {
                    let facts = probe(from, *address, campaign.mtu())?;
                    facts.largest_datagram().ok_or_else(|| blocked("UDP", address))?;
                    found.push(facts);
                }
                for to in &tcp {
                    let connect = Request::Bandwidth { to: *to, time: Duration::ZERO };
                    from.remote.call::<f64>(connect).map_err(|_| blocked("TCP", to))?;
                }
                Ok::<_, CampaignError>(found.remove(0))
            })?;
            agents.extend(found.into_iter().take(if index == 0 { self.loads.len() } else { 0 }));
        }
        Ok(agents)
    }

    /// What all load hosts together can send to the first broker host, in MB/s.
    fn measure_network(&self) -> Result<f64, CampaignError> {
        let send =
            Request::Bandwidth { to: SocketAddr::new(self.brokers[0].ip, self.port), time: 3 * MEASURE };
        Ok(in_parallel(&self.loads, |host| host.remote.call::<f64>(send.clone()))?.iter().sum())
    }

    fn check_host(&self, host: &Host, campaign: &Campaign) -> Result<HostFacts, CampaignError> {
        let seats = Vec::from_iter(campaign.cells.iter().flat_map(|cell| self.seats_on(host, cell)));
        let Some(first) = seats.first() else { return Ok(host.facts.clone()) };
        let (remote, starts_servers) = (&host.remote, campaign.ready_file().is_none());
        remote.call::<Vec<PathBuf>>(Request::Reset(self.storage.clone()))?;
        if starts_servers && host.is(&self.brokers[0]) {
            self.check_programs(host, campaign)?;
        }
        let (mut rates, mut free) = (BTreeMap::new(), u64::MAX);
        for dir in &self.storage {
            free = free.min(remote.call(Request::FreeBytes(dir.clone()))?);
            if campaign.needs_disk() && free as f64 > CORE_BYTES {
                let disk: Qualification =
                    remote.call(Request::Disk { dir: dir.clone(), cpu: first.cpus[0] })?;
                rates.insert(disk.file_system.source.clone(), disk.best_mb_per_s());
            }
        }
        let (drives, mb_per_s) = (rates.len().max(1) as f64, rates.values().sum::<f64>());
        let needs = |cell: &Cell| {
            let cores: usize = self.seats_on(host, cell).iter().map(|seat| seat.cores).sum();
            let written = if cores == 0 { 0.0 } else { self.written_bytes(cell, mb_per_s) };
            RESERVE_BYTES + CORE_BYTES * cores as f64 + written / drives
        };
        let needed = campaign.cells.iter().map(needs).fold(0.0, f64::max);
        if starts_servers && campaign.needs_disk() && needed > free as f64 {
            return Err(remote
                .failure(format!(
                    "too little disk space: a trial may need {:.1} GB, but {:.1} GB is free; choose a larger \
                     --storage-dir, or limit each shard with --set retention_bytes=SIZE",
                    needed / GB,
                    free as f64 / GB
                ))
                .into());
        }
        let loads = self.loads.iter().filter(|load| load.is(host)).flat_map(|load| &load.facts.cpus);
        let cpus = BTreeSet::from_iter(seats.iter().flat_map(|seat| &seat.cpus).chain(loads).copied());
        let preflight: Preflight = remote.call(Request::Preflight(PreflightPlan {
            cpus: cpus.into_iter().collect(),
            server_cores: seats.iter().map(|seat| seat.cpus.len() as u16).max().unwrap_or(1),
            mtu: campaign.mtu(),
            address: host.ip,
            disk: campaign.needs_disk().then(|| self.storage[0].clone()),
            spin: MEASURE,
            disk_row: MEASURE,
        }))?;
        let disk_mb_per_s = preflight.disk.as_ref().map(|disk| disk.best_mb_per_s().max(mb_per_s));
        Ok(HostFacts { preflight: Some(preflight), disk_mb_per_s, ..host.facts.clone() })
    }

    /// The most that one trial can store on a host whose drives write `mb_per_s`.
    fn written_bytes(&self, cell: &Cell, mb_per_s: f64) -> f64 {
        let (shape, copies) = (&cell.shape, f64::from(self.generators(cell) * cell.topology.replicas));
        let window =
            (shape.acks == Acks::Batch).then(|| f64::from(shape.lanes() * shape.inflight) * ROUND_TRIPS_MAX);
        let offered = copies * shape.rate.or(window).unwrap_or(f64::INFINITY) * shape.batch_bytes() as f64;
        let size = |key: &str| input::size(cell.broker.get(key)?).ok().filter(|bytes| *bytes > 0);
        let kept = size("retention_bytes")
            .map(|kept| kept as f64 + size("segment_bytes").unwrap_or(256 << 20) as f64);
        let written = offered.min(mb_per_s * MB) * (shape.warmup_s + shape.duration_s);
        let written = kept.map_or(written, |kept| written.min(kept * copies * f64::from(shape.shards)));
        if shape.storage.is_durable() { written } else { 0.0 }
    }

    /// Checks that the broker accepts every cell's settings, and that NATS is recent enough.
    fn check_programs(&self, host: &Host, campaign: &Campaign) -> Result<(), CampaignError> {
        check_settings(&host.remote, campaign)?;
        let Some(nats) = self.program("nats-server", &self.brokers[0]) else { return Ok(()) };
        let version = exec(host, &[&nats, "--version"]).unwrap_or_else(|error| error.why);
        let numbers = version.strip_prefix("nats-server: v").unwrap_or_default().split('.');
        if numbers.map_while(|number| number.parse::<u32>().ok()).lt(NATS_MIN) {
            let found = text::excerpt(version.trim());
            return Err(format!(
                "pass nats-server 2.14 or later with --nats-server; this one reports `{found}`"
            )
            .into());
        }
        Ok(())
    }
}

/// The checks of `--list`, which contact no host. Missing CPUs and directories are only warnings, because the campaign
/// may be meant for another machine.
///
/// # Errors
/// The broker rejects a cell's settings.
pub(crate) fn check_offline(campaign: &Campaign, hosts: &Hosts) -> Result<(), CampaignError> {
    let here = Remote::local()?;
    if hosts.broker_hosts.is_empty() {
        let HostFacts { cpus, .. } = here.call(Request::Describe)?;
        let mut wanted = campaign.cells.iter().filter(|cell| !cell.takes_all_cores()).flat_map(Cell::cores);
        if let Some(cpu) = wanted.find(|cpu| !cpus.contains(cpu)) {
            eprintln!("Warning: server_cores includes CPU {cpu}, which is not available on this machine");
        }
        if hosts.storage_dir.is_empty() && campaign.needs_disk() && !campaign.data_dir.is_dir() {
            eprintln!("Warning: data_dir {} is not a directory on this machine", campaign.data_dir.display());
        }
    }
    // A run compares the settings with those of the running brokers, which may be another version.
    if campaign.ready_file().is_some() {
        return Ok(());
    }
    if let Err(error) = binary("felix").and_then(|_| binary("felix-broker")) {
        eprintln!("Warning: the broker settings were not checked: {error}");
        return Ok(());
    }
    here.call::<Vec<PathBuf>>(Request::Reset(vec![std::env::temp_dir()]))?;
    let checked = check_settings(&here, campaign);
    here.call::<Vec<PathBuf>>(Request::Reset(Vec::new()))?;
    checked
}

fn check_settings(remote: &Remote, campaign: &Campaign) -> Result<(), CampaignError> {
    for (flags, cell) in BTreeMap::from_iter(campaign.cells.iter().map(|cell| (cell.flags(), cell))) {
        let print = "felix-broker config print --join-token-file=token --data-dir=data".split(' ');
        let print = Request::Exec(print.map(str::to_owned).chain(flags).collect());
        let brief = |why: &str| why.split("\n\nUsage").next().unwrap_or(why).replace("\n\n ", ";");
        remote.call::<String>(print).map_err(|error| mismatch(cell, &brief(&error.why)))?;
    }
    Ok(())
}

fn probe(from: &Host, echo: SocketAddr, mtu: u16) -> Result<AgentFacts, CampaignError> {
    let (Found { host, noise, path }, clock) = (from.remote.probe(echo, mtu)?, from.remote.clock()?);
    let (address, clock_offset_s, round_trip_s) =
        (from.facts.name.clone(), clock.ahead_s, clock.round_trip_s);
    Ok(AgentFacts { address, clock_offset_s, round_trip_s, host, noise, path })
}
