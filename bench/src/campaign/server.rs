//! The servers of one trial: a new cluster, a sink, NATS, or brokers that were already running. Scope: one trial.
//! Invariants: every connection between hosts uses TLS, and secrets travel only through the agents' connections.
//! Not here: loading them (`trial`), removing them (`Site::reset`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::running::Running;
use super::site::{BASELINE_BROKER, Host, Seat, Site};
use super::{Campaign, CampaignError};
use crate::agent::host::Request;
use crate::agent::protocol::Job;
use crate::agent::remote::RemoteError;
use crate::application::Workload;
use crate::measure::unix_s;
use crate::peers::nats;
use crate::results::Cell;
use crate::shape::System;
use crate::target::{Ready, Routing};
use crate::threads::in_parallel;
use crate::watch::Sample;

const SERVING_DEADLINE: Duration = Duration::from_secs(60);

pub(crate) struct Server<'s> {
    site: &'s Site,
    cell: &'s Cell,
    pub seats: Vec<Seat<'s>>,
    hosts: &'s [Host],
    /// The new directories on each host.
    dirs: Vec<Vec<PathBuf>>,
    pub running: Option<Running<'s>>,
    /// What the jobs of all generators have in common.
    pub job: Job,
}

impl<'s> Server<'s> {
    pub(crate) fn start(
        site: &'s Site,
        campaign: &'s Campaign,
        cell: &'s Cell,
    ) -> Result<Server<'s>, CampaignError> {
        let seats = site.seats(cell);
        let cluster = seats.iter().filter(|_| seats.len() > 1).map(|seat| (seat.name.clone(), seat.address));
        let job = Job {
            // A running broker takes a while to delete a stream, so each trial uses new names.
            stream: format!("bench-{:.0}", unix_s() * 1e3),
            kind: cell.kind,
            system: cell.system,
            workload: cell.kind.is_application().then(|| Workload {
                settings: cell.application,
                replicas: cell.topology.replicas,
                payloads: campaign.payloads.clone(),
            }),
            routing: Routing { route: cell.topology.route, brokers: cluster.collect(), first_connection: 0 },
            ..Job::new(seats[0].address, cell.shape.clone())
        };
        let (hosts, running) =
            (&site.brokers[..site.brokers.len().min(seats.len())], Running::of(campaign, cell)?);
        let dirs = in_parallel(hosts, |host| host.remote.call(Request::Reset(site.storage.clone())))?;
        let mut server = Server { site, cell, seats, hosts, dirs, running, job };
        match (&server.running, cell.system) {
            (Some(running), _) => running.describe(&mut server.job)?,
            (None, System::Broker) => server.start_cluster(site.port)?,
            (None, System::Sink) => server.start_sink()?,
            (None, System::Nats) => server.start_nats()?,
        }
        server.job.server_pid.take_if(|_| !site.is_local || site.is_manual || cell.topology.nodes > 1);
        Ok(server)
    }

    fn start_cluster(&mut self, port: u16) -> Result<(), CampaignError> {
        let (first, address) = (&self.hosts[0], self.job.address);
        let felix = |line: &str| exec(first, &Vec::from_iter(["felix"].into_iter().chain(line.split(' '))));
        felix(&format!(
            "init cluster --host={} --port={port} --broker-port={}",
            address.ip(),
            address.port()
        ))?;
        let command = words("felix-ctrl --config=cluster/ctrl.toml --ready-file=ctrl.json");
        let ctrl = Request::Start { name: "ctrl".into(), command, listens: None, measured: false };
        first.remote.call::<Value>(ctrl)?;
        self.job.roots = read(first, "cluster/ca.pem")?;
        self.job.token =
            felix("token create --ttl=24h --permission=tenant.manage:tenant:main")?.trim().into();
        let pids = in_parallel(self.seats.iter().enumerate(), |(node, Seat { host, name, .. })| {
            let text = match node {
                0 => read(first, "cluster/broker.token")?,
                _ => felix(&format!("node invite {name}"))?,
            };
            host.remote.call::<()>(Request::Write { file: format!("{name}.token"), text })?;
            self.start_broker(node)
        })?;
        self.job.server_pid = pids[0];
        Ok(())
    }

    /// Returns the broker's process id.
    fn start_broker(&self, node: usize) -> Result<Option<u32>, RemoteError> {
        let Seat { host, name, cpus, cores, address } = &self.seats[node];
        let (peers, shares_cpus) = (SocketAddr::new(address.ip(), address.port() + 1), *cores > cpus.len());
        let cores = if shares_cpus { list(0..*cores) } else { list(cpus) };
        let mut command = words(&format!(
            "felix-broker --join-token-file={name}.token --data-dir={name} --ready-file={name}.json --cores={cores} \
             --quic-bind={address} --peer-bind={peers} --metrics-bind=127.0.0.1:0"
        ));
        let volumes =
            self.dirs[node % self.dirs.len()].iter().map(|dir| format!("{}/{name}-log", dir.display()));
        command.push(format!("--storage-dir={}", list(volumes)));
        command.extend(self.cell.flags());
        let binary = if self.cell.is_baseline { BASELINE_BROKER } else { "felix-broker" };
        if let Some(program) = self.site.program(binary, host) {
            command[0] = program;
        }
        if shares_cpus {
            command.retain(|word| !word.starts_with("--pin="));
            command = [words(&format!("taskset -c {}", list(cpus))), command, words("--pin=false")].concat();
        }
        let ready: Value = start_measured(host, name, command, None)?;
        Ok(ready["pid"].as_u64().map(|pid| pid as u32))
    }

    fn start_sink(&mut self) -> Result<(), RemoteError> {
        let (Seat { host, cpus, address, .. }, cell) = (&self.seats[0], self.cell);
        let (cpu, mtu, spin) = (cpus[0], cell.shape.mtu, cell.spin_us());
        let mut command =
            words(&format!("sink --ready-file=sink.json --bind={address} --cpu={cpu} --mtu={mtu}"));
        command.insert(0, host.facts.program.display().to_string());
        command.push(format!("--spin-us={spin}"));
        let ready: Ready = start_measured(host, "sink", command, None)?;
        self.job.roots = read(host, &ready.ca_file.to_string_lossy())?;
        self.job.server_pid = Some(ready.pids.broker);
        Ok(())
    }

    fn start_nats(&mut self) -> Result<(), CampaignError> {
        let (seats, job) = (&self.seats, &mut self.job);
        job.address.set_port(self.site.port);
        let names = Vec::from_iter(self.hosts.iter().map(|host| host.ip.to_string()));
        let signed = rcgen::generate_simple_self_signed(names).map_err(|error| error.to_string())?;
        let mut secret = [0; 16];
        aws_lc_rs::rand::fill(&mut secret).map_err(|error| error.to_string())?;
        (job.roots, job.token) = (signed.cert.pem(), format!("{:x}", u128::from_le_bytes(secret)));
        let routes =
            Vec::from_iter(seats.iter().map(|seat| SocketAddr::new(seat.host.ip, seat.address.port() + 1)));
        for (node, Seat { host, cpus, address, .. }) in seats.iter().enumerate() {
            let (name, address) = (format!("nats-{node}"), if node == 0 { job.address } else { *address });
            let mut configuration = nats::campaign_configuration(address, &job.token, job.shape.storage);
            if seats.len() > 1 {
                configuration += &nats::route_configuration(routes[node], &routes);
            }
            let key = signed.signing_key.serialize_pem();
            for (file, text) in
                [("cert.pem", job.roots.clone()), ("key.pem", key), ("nats.conf", configuration)]
            {
                host.remote.call::<()>(Request::Write { file: file.into(), text })?;
            }
            let mut command = words(&format!("taskset -c {}", list(cpus)));
            command.extend(self.site.program("nats-server", host));
            command.extend(words(&format!("-c nats.conf --name {name}")));
            start_measured::<()>(host, &name, command, Some(address))?;
        }
        Ok(())
    }

    /// Creates the streams or caches of these jobs, and waits until they are served.
    pub(crate) fn create(&mut self, jobs: &[Vec<Job>]) -> Result<(), CampaignError> {
        let (cell, noun) = (self.cell, self.cell.kind.noun());
        let jobs = jobs.iter().flatten().filter(|_| cell.system == System::Broker);
        let (replicas, mut expected) = (cell.topology.replicas, 0);
        for (name, shards) in BTreeMap::from_iter(jobs.map(|job| (&job.stream, job.shape.shards))) {
            let line =
                format!("felix {noun} create {name} --shards={shards} --replication-factor={replicas}");
            let mut args = Vec::from_iter(line.split(' '));
            args.extend((noun == "stream" && !cell.shape.storage.is_durable()).then_some("--memory"));
            args.extend((replicas > 1).then_some("--consistency=quorum"));
            let codec = cell.application.compression.codec();
            args.extend(codec.iter().flat_map(|codec| ["--compression", codec.name()]));
            if let Some(running) = &mut self.running {
                running.create(name, &args[2..])?;
                continue;
            }
            exec(&self.hosts[0], &args)?;
            expected += shards as usize;
        }
        let deadline = Instant::now() + SERVING_DEADLINE;
        let serving = || {
            let rows = exec(&self.hosts[0], &["felix", "shard", "ls", "--output=json"])?;
            let rows: Vec<Value> = serde_json::from_str(&rows).unwrap_or_default();
            Ok::<_, RemoteError>(rows.iter().filter(|row| row["status"]["state"] == "serving").count())
        };
        while expected > 0 && serving()? < expected {
            if Instant::now() > deadline {
                return Err(format!("the new {noun} was not served within {SERVING_DEADLINE:?}").into());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// The bytes that each record takes in the leaders' logs, for an application cell on brokers that it started.
    pub(crate) fn stored_bytes_per_record(&self, stream: &str) -> Result<Option<f64>, CampaignError> {
        if !self.cell.kind.is_application() || self.cell.system != System::Broker || self.running.is_some() {
            return Ok(None);
        }
        let stats = exec(&self.hosts[0], &["felix", "stream", "stats", stream, "--output=json"])?;
        let stats: Value = serde_json::from_str(&stats).map_err(|error| error.to_string())?;
        let [bytes, records] = ["bytes", "records"].map(|name| stats["total"][name].as_f64());
        Ok(bytes.zip(records.filter(|records| *records > 0.0)).map(|(bytes, records)| bytes / records))
    }

    /// Returns a function that samples all servers. A host that fails to respond is noticed when it is reset.
    pub(crate) fn sampler(&self) -> impl Fn() -> Option<Sample> + Send + use<> {
        let running = self.running.as_ref().map(|running| (running.metrics.clone(), running.pids.clone()));
        let remotes = Vec::from_iter(self.hosts.iter().map(|host| Arc::clone(&host.remote)));
        move || match &running {
            Some((metrics, pids)) => Some(Sample::take(metrics, pids)),
            None => in_parallel(&remotes, |remote| remote.call(Request::Sample)).ok().map(Sample::merge),
        }
    }

    pub(crate) fn settings(&self) -> Result<BTreeMap<String, String>, CampaignError> {
        Ok(match &self.running {
            Some(running) => running.settings().unwrap_or_default(),
            None => {
                let each = in_parallel(self.hosts, |host| host.remote.call::<Vec<_>>(Request::Settings))?;
                merge_settings(&each.concat())
            }
        })
    }

    /// Kills the last broker, calls `wait`, and returns once that broker is ready again.
    pub(crate) fn outage(&self, wait: impl FnOnce()) -> Result<(), CampaignError> {
        if let Some(running) = &self.running {
            return Ok(running.outage(wait)?);
        }
        let last = self.seats.len() - 1;
        self.seats[last].host.remote.call::<()>(Request::Kill(self.seats[last].name.clone()))?;
        wait();
        Ok(self.start_broker(last).map(drop)?)
    }
}

/// A value on which the brokers disagree lists each broker's, separated by ` / `.
pub(crate) fn merge_settings(each: &[BTreeMap<String, String>]) -> BTreeMap<String, String> {
    let merge = |(key, first): (&String, &String)| {
        let values = Vec::from_iter(each.iter().filter_map(|settings| settings.get(key).cloned()));
        (
            key.clone(),
            if values.iter().all(|value| value == first) { first.clone() } else { values.join(" / ") },
        )
    };
    each.iter().flatten().map(merge).collect()
}

pub(crate) fn mismatch(cell: &Cell, why: &dyn std::fmt::Display) -> CampaignError {
    format!("cannot run cell {}: {why}", cell.name).into()
}

pub(crate) fn exec(host: &Host, command: &[&str]) -> Result<String, RemoteError> {
    host.remote.call(Request::Exec(command.iter().map(|word| (*word).to_owned()).collect()))
}

/// Starts a server whose resource use counts in the trial, and waits until it is ready.
fn start_measured<T: DeserializeOwned>(
    host: &Host,
    name: &str,
    command: Vec<String>,
    listens: Option<SocketAddr>,
) -> Result<T, RemoteError> {
    host.remote.call(Request::Start { name: name.to_owned(), command, listens, measured: true })
}

fn read(host: &Host, file: &str) -> Result<String, RemoteError> {
    host.remote.call(Request::Read(file.to_owned()))
}

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

pub(crate) fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(",")
}
