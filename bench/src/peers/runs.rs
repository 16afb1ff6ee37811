//! The broker and its peers in alternating rounds. Scope: one comparison.
//! Owns: the order of rounds, the servers of a round, which rows may be shown.
//! Invariants: one server runs at a time, on the same CPU, in a folder of its own that was empty; the load runs on the other
//! CPU; a row with a run that was not clean is refused, and so is one that did not run, with the reason.
//! Not here: what an answer promises (`system`), how the table looks (`table`).

use std::path::PathBuf;

use super::nats::{self, Keeps};
use super::pipeline::{self, Command};
use super::programs::{NATS_SERVER, PeerServer, REDIS_BENCHMARK, REDIS_SERVER};
use super::redis::{self, Aof};
use super::system::{Kind, System};
use super::table::{PeersReport, Refused, Row};
use super::{PeerError, on_cpu};
use crate::cluster::SinkProcess;
use crate::load::{self, LoadPlan};
use crate::machine::{Machine, load_average};
use crate::measure::LoadReport;
use crate::shape::{Acks, Shape, ShapeError};
use crate::target::{Ready, Target};
use crate::volume::FileSystem;

const STREAM: &str = "peers";
const NO_JETSTREAM: PeerError = PeerError::NoFeature { name: "JetStream" };

/// What is compared, and where.
#[derive(Debug, Clone)]
pub struct PeersComparison {
    pub systems: Vec<System>,
    /// A system that cannot be started ends the comparison; otherwise its row says so.
    pub all_must_run: bool,
    pub shape: Shape,
    /// Runs of each.
    pub rounds: u32,
    /// Where servers keep their files: on a disk.
    pub dir: PathBuf,
    pub server_cpu: usize,
    pub client_cpu: usize,
    /// This program, to start as a sink.
    pub program: PathBuf,
}

impl PeersComparison {
    /// # Errors
    /// The shape cannot be sent to every peer, or the folder is not on a disk.
    pub fn check(&self) -> Result<FileSystem, PeerError> {
        let shape = &self.shape;
        shape.check().map_err(PeerError::Shape)?;
        let broken = |rule: &str| {
            PeerError::Shape(ShapeError::Rule { shape: shape.name.clone(), rule: rule.to_owned() })
        };
        if shape.acks != Acks::Batch {
            return Err(broken("peer comparisons measure acks, so every batch must be acked"));
        }
        if shape.subscribers > 0 || shape.shards > 1 || shape.rate.is_some() {
            return Err(broken("peers are compared in a closed loop on one shard without subscribers"));
        }
        super::on_a_disk(&self.dir)?;
        FileSystem::of(&self.dir).map_err(|error| PeerError::Folder { dir: self.dir.clone(), error })
    }
}

/// Compares.
///
/// # Errors
/// As `check`, or a system that must run could not be started. Everything started is ended.
pub fn run(comparison: &PeersComparison) -> Result<PeersReport, PeerError> {
    let file_system = comparison.check()?;
    let before = load_average();
    let mut runs: Vec<(System, Vec<LoadReport>, Option<Refused>)> = Vec::new();
    for system in &comparison.systems {
        match missing(*system) {
            Err(error) if comparison.all_must_run => return Err(error),
            outcome => runs.push((
                *system,
                Vec::new(),
                outcome.err().map(|error| Refused::Missing(error.to_string())),
            )),
        }
    }
    for round in 1..=comparison.rounds {
        for (system, reports, refused) in &mut runs {
            if refused.is_some() {
                continue;
            }
            match one(comparison, *system) {
                Ok(report) => {
                    let per_s = report.batches_per_s() * f64::from(report.shape.batch_records);
                    eprintln!("round {round}: {system}: {per_s:.0} records/s, ack {}", report.ack_latency);
                    reports.push(report);
                }
                Err(error @ PeerError::NoTls) => *refused = Some(Refused::Missing(error.to_string())),
                Err(error) if comparison.all_must_run => return Err(error),
                Err(error) => *refused = Some(Refused::Failed(error.to_string())),
            }
        }
    }
    Ok(PeersReport {
        kind: "peers",
        shape: comparison.shape.clone(),
        machine: Machine::look(),
        file_system,
        server_cpu: comparison.server_cpu,
        client_cpu: comparison.client_cpu,
        load_average: (before, load_average()),
        rows: Row::all(runs),
    })
}

/// Checks that a system's binaries and client are available.
///
/// # Errors
/// One is missing.
pub fn missing(system: System) -> Result<(), PeerError> {
    match system.about.kind {
        Kind::Felix(_) | Kind::Sink => Ok(()),
        Kind::Nats(keeps) if keeps != Keeps::Nothing && !cfg!(feature = "peers") => Err(NO_JETSTREAM),
        Kind::Nats(_) => NATS_SERVER.find().map(drop),
        Kind::Redis(..) => REDIS_SERVER.find().map(drop),
        Kind::RedisBenchmark => REDIS_SERVER.find().and(REDIS_BENCHMARK.find()).map(drop),
    }
}

/// One run of one system.
///
/// # Errors
/// It is not there or could not be started, or its load could not be run. Everything started is ended.
pub fn one(comparison: &PeersComparison, system: System) -> Result<LoadReport, PeerError> {
    let folder = super::folder(&comparison.dir)?;
    let (folder, name, shape) = (folder.path(), system.to_string(), comparison.shape.clone());
    let (server_cpu, client_cpu) = (comparison.server_cpu, comparison.client_cpu);
    let publish = |ready: &Ready| {
        let plan =
            LoadPlan { name: name.clone(), target: Target::from_ready(ready, STREAM)?, shape: shape.clone() };
        on_cpu(client_cpu, &name, move || load::run(&plan))
    };
    let pipeline = |server: PeerServer, command| {
        on_cpu(client_cpu, &name, || pipeline::run(&name, &server.listener, &shape, command))
    };
    match system.about.kind {
        Kind::Felix(storage) => {
            let shape = Shape { storage, ..shape.clone() };
            let broker = crate::compare::sink::start_broker(folder, server_cpu, &shape)?;
            crate::compare::sink::create_stream(&broker, STREAM, &shape)?;
            publish(broker.ready())
        }
        Kind::Sink => {
            let args = ["--cpu", &server_cpu.to_string(), "--mtu", &shape.mtu.to_string(), "--spin-us", "0"];
            publish(SinkProcess::start(&comparison.program, folder, &args.map(str::to_owned))?.ready())
        }
        Kind::Nats(Keeps::Nothing) => {
            pipeline(nats::start(Keeps::Nothing, system.tls, "", server_cpu, folder)?, Command::NatsPublish)
        }
        #[cfg(feature = "peers")]
        Kind::Nats(keeps) => {
            let server = nats::start(keeps, system.tls, "", server_cpu, folder)?;
            on_cpu(client_cpu, &name, || nats::run(&name, &server.listener, &shape, keeps, 1))
        }
        #[cfg(not(feature = "peers"))]
        Kind::Nats(_) => Err(NO_JETSTREAM),
        Kind::Redis(aof, command) => pipeline(redis::start(aof, system.tls, server_cpu, folder)?, command),
        Kind::RedisBenchmark => {
            let server = redis::start(Aof::Always, system.tls, server_cpu, folder)?;
            redis::benchmark::run(&name, &server.listener, &shape, client_cpu)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn comparison(change: impl FnOnce(&mut Shape)) -> PeersComparison {
        let mut shape = Shape::canonical();
        change(&mut shape);
        PeersComparison {
            systems: vec![System::named("felix-memory")],
            all_must_run: true,
            shape,
            rounds: 1,
            dir: std::env::temp_dir(),
            server_cpu: 0,
            client_cpu: 1,
            program: PathBuf::from("felix-bench"),
        }
    }

    #[test]
    fn a_shape_that_peers_cannot_answer_is_refused_before_anything_runs() {
        let changes: [fn(&mut Shape); 5] = [
            |shape| shape.acks = Acks::None,
            |shape| shape.subscribers = 1,
            |shape| shape.shards = 2,
            |shape| shape.rate = Some(10.0),
            |shape| shape.inflight = 0,
        ];
        for change in changes {
            assert!(matches!(comparison(change).check(), Err(PeerError::Shape(_))));
        }
    }

    #[test]
    fn a_folder_that_is_not_there_is_refused() {
        let comparison = PeersComparison { dir: PathBuf::from("/nowhere/at/all"), ..comparison(|_| {}) };
        assert!(matches!(run(&comparison).unwrap_err(), PeerError::Folder { .. }));
    }

    #[cfg(not(feature = "peers"))]
    #[test]
    fn a_build_without_clients_says_so() {
        assert!(matches!(missing(System::named("nats-file")), Err(PeerError::NoFeature { .. })));
        let comparison = PeersComparison { systems: vec![System::named("nats-file")], ..comparison(|_| {}) };
        // On a disk or not, nothing is started.
        assert!(matches!(
            run(&comparison).unwrap_err(),
            PeerError::NoFeature { .. } | PeerError::InMemory { .. }
        ));
    }
}
