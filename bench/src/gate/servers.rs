//! The servers of a run. Scope: one run.
//! Owns: their processes and directories; dropping this value removes them.
//! Invariants: a server starts on first use and is then kept, so that no round measures its startup; the logs of
//! durable streams reuse their blocks before anything is measured.
//! Not here: what is sent to them (`trial`).

use std::path::Path;

use super::Gate;
use super::arm::Server;
use super::memory::PeakMemory;
use super::rows::bulk;
use crate::cluster::{Cluster, SinkProcess};
use crate::engine::{Error, Settings};
use crate::raw_disk::RawFile;
use crate::scratch::Scratch;
use crate::shape::{Shape, Storage};
use crate::target::Ready;

/// A log keeps at least two of its smallest segments.
const KEPT_BYTES_MIN: u64 = 32 << 20;
/// Each of 48 shards keeps this fraction of a single log's retention.
const KEPT_PART: u64 = 16;
/// The per-address connection limit for measuring idle connections.
const ONE_ADDRESS_CONNECTIONS: u32 = 4_096;

enum Held {
    Broker(Cluster),
    Sink(SinkProcess),
}

impl Held {
    fn ready(&self) -> &Ready {
        match self {
            Held::Broker(broker) => broker.ready(),
            Held::Sink(sink) => sink.ready(),
        }
    }
}

/// The servers that a gate run has started.
pub(crate) struct Servers<'g> {
    gate: &'g Gate,
    held: Vec<(Server, Held)>,
    streams: Vec<(Server, String)>,
    raw: Option<RawFile>,
    /// Bulk batches per second that keep half a core of the broker in memory busy.
    pub half_rate: Option<f64>,
    /// The highest peak of each kind of broker that has been stopped.
    peaks: Vec<PeakMemory>,
    /// For files that belong to no server.
    pub folder: Scratch,
}

impl<'g> Servers<'g> {
    pub(crate) fn new(gate: &'g Gate) -> Result<Servers<'g>, Error> {
        let (held, streams, peaks, folder) = (Vec::new(), Vec::new(), Vec::new(), gate.rig.scratch()?);
        Ok(Servers { gate, held, streams, raw: None, half_rate: None, peaks, folder })
    }

    /// Starts `server` and creates a broker's `stream`, unless that has been done.
    pub(crate) fn ready(&mut self, server: Server, stream: &str, shards: u32) -> Result<Ready, Error> {
        if self.held.iter().all(|(held, _)| *held != server) {
            self.held.push((server, self.start(server)?));
        }
        let key = (server, stream.to_owned());
        if let Some(broker) = self.broker(server).filter(|_| !self.streams.contains(&key)) {
            let (storage, kept) = self.storage(server);
            let shape = Shape { storage, streams: shards, shards, ..bulk(8) };
            broker.create_stream_for(stream, &shape)?;
            self.gate.rig.recycle(broker.ready(), stream, &shape, kept.unwrap_or(0))?;
            self.streams.push(key);
        }
        let (_, held) = self.held.iter().find(|(held, _)| *held == server).expect("started above");
        Ok(held.ready().clone())
    }

    /// The same for a cache of one shard.
    pub(crate) fn ready_cache(&mut self, server: Server, cache: &str) -> Result<Ready, Error> {
        let (ready, key) = (self.ready(server, "gate-1", 1)?, (server, cache.to_owned()));
        if let Some(broker) = self.broker(server).filter(|_| !self.streams.contains(&key)) {
            broker.create_cache(cache, 1)?;
            self.streams.push(key);
        }
        Ok(ready)
    }

    /// The ready file of a broker that has been started.
    pub(crate) fn ready_file(&self, server: Server) -> Option<&Path> {
        self.broker(server).map(Cluster::ready_file)
    }

    /// Stops a server. Its next use starts a new process.
    pub(crate) fn end(&mut self, server: Server) {
        if let Some(broker) = self.broker(server) {
            match PeakMemory::read(
                server.name(),
                broker.ready(),
                if server == Server::TwoCores { 2 } else { 1 },
            ) {
                Ok(peak) => match self.peaks.iter_mut().find(|known| known.broker == peak.broker) {
                    Some(known) => known.peak_bytes = known.peak_bytes.max(peak.peak_bytes),
                    None => self.peaks.push(peak),
                },
                Err(error) => eprintln!("gate: cannot read the peak memory of {}: {error}", server.name()),
            }
        }
        self.held.retain(|(held, _)| *held != server);
        self.streams.retain(|(held, _)| *held != server);
    }

    /// Stops every server and returns the brokers' peak memory.
    pub(crate) fn finish(mut self) -> Vec<PeakMemory> {
        while let Some((server, _)) = self.held.first() {
            self.end(*server);
        }
        self.peaks
    }

    /// The file for raw reads and writes, which is as long as a broker's log.
    pub(crate) fn raw(&mut self) -> Result<&RawFile, Error> {
        let (bytes, cpu) = (self.gate.lengths().kept_bytes, self.gate.rig.cpus.server);
        let file =
            self.raw.take().map_or_else(|| RawFile::make(self.folder.path(), "raw", bytes, cpu), Ok)?;
        Ok(self.raw.insert(file))
    }

    fn broker(&self, server: Server) -> Option<&Cluster> {
        self.held.iter().find_map(|held| match held {
            (kind, Held::Broker(broker)) if *kind == server => Some(broker),
            _ => None,
        })
    }

    /// A broker's storage, and how many bytes its logs keep per shard.
    fn storage(&self, server: Server) -> (Storage, Option<u64>) {
        let kept = |part: u64| Some((self.gate.lengths().kept_bytes / part).max(KEPT_BYTES_MIN));
        match server {
            Server::Periodic => (Storage::FsyncPeriodic, kept(1)),
            Server::OnCommit => (Storage::FsyncOnCommit, kept(1)),
            Server::OnCommitShards => (Storage::FsyncOnCommit, kept(KEPT_PART)),
            _ => (Storage::Memory, None),
        }
    }

    fn start(&self, server: Server) -> Result<Held, Error> {
        let (rig, mtu, (storage, kept)) = (&self.gate.rig, Shape::canonical().mtu, self.storage(server));
        let settings = Settings::new(storage, mtu).keeping(kept);
        let broker = |settings| rig.broker(&settings, &[]).map(Held::Broker);
        match server {
            Server::Sink => rig.sink(mtu, &[]).map(Held::Sink),
            Server::RequestSink(bytes) => {
                rig.sink(mtu, &["--value-bytes", &bytes.to_string()]).map(Held::Sink)
            }
            Server::NoLogs => rig.broker(&settings, &["--memory"]).map(Held::Broker),
            Server::Relay => rig.sink(mtu, &["--relay"]).map(Held::Sink),
            Server::Echo(mode) => rig.echo(mtu, mode).map(Held::Sink),
            Server::QuinnSink => {
                crate::peers::require_feature("the quinn sink")?;
                rig.sink(mtu, &["--driver", "quinn"]).map(Held::Sink)
            }
            Server::TwoCores => {
                let cores = format!("{},{}", rig.cpus.server, rig.cpus.client);
                Ok(Held::Broker(Cluster::start_in(rig.scratch()?, &cores, &settings.args())?))
            }
            Server::MemorySpinning => broker(settings.spinning()),
            // All idle connections come from one address.
            Server::FreshMemory => broker(settings.set("max_connections_per_ip", ONE_ADDRESS_CONNECTIONS)),
            Server::Memory | Server::Periodic | Server::OnCommit | Server::OnCommitShards => broker(settings),
        }
    }
}
