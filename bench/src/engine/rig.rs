//! Starts servers and runs loads against them, each on its own CPU. Scope: one comparison.
//! Invariants: every server gets an empty directory, which is removed when the server is dropped. Servers do not spin
//! unless a preset enables it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::{Error, Metrics};
use crate::cluster::{Cluster, SinkProcess};
use crate::echo;
use crate::load::{self, HistoryReport, LoadError, LoadPlan};
use crate::machine::pin_thread;
use crate::measure::LoadReport;
use crate::scratch::Scratch;
use crate::shape::{Shape, Storage};
use crate::target::{Ready, Target};
use crate::threads::concurrently;
use crate::values::{self, seconds};
use crate::volume::FileSystem;

const PRELOAD_DEADLINE: Duration = Duration::from_secs(600);
/// On a busy machine, a new stream may take this long to be served.
const SERVED_DEADLINE: Duration = Duration::from_secs(60);
/// A log reuses its blocks once this multiple of its retention has been written.
const LAPS: u64 = 2;
/// The broker's defaults.
const SPIN_US: u32 = 50;
const SEGMENT_BYTES: u64 = 256 << 20;

#[derive(Debug, Clone, Copy, Serialize, clap::Args)]
pub(crate) struct Cpus {
    /// CPU for the load generator.
    #[arg(id = "cpu", long, value_name = "CPU", default_value_t = 1)]
    #[serde(rename = "client_cpu")]
    pub client: usize,
    /// CPU for all servers.
    #[arg(id = "server-cpu", long, value_name = "SERVER_CPU", default_value_t = 0)]
    #[serde(rename = "server_cpu")]
    pub server: usize,
}

#[derive(Debug, Clone, Serialize, clap::Args)]
pub(crate) struct Rig {
    /// Directory on the disk under test; temporary files are removed afterwards.
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
    #[command(flatten)]
    #[serde(flatten)]
    pub cpus: Cpus,
}

// The flags of a comparison whose shapes are fixed.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Timing {
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Warm-up time before measuring.
    #[arg(long, default_value_t = 0.5, value_parser = seconds)]
    pub warmup: f64,
    /// Time to measure in each run.
    #[arg(long, default_value_t = 2.0, value_parser = seconds)]
    pub seconds: f64,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, default_value_t = 3_872, value_parser = values::size::<u16>)]
    pub mtu: u16,
}

impl Timing {
    /// Single records or requests, with these windows.
    #[must_use]
    pub(crate) fn shape(&self, name: String, record_bytes: u32, inflight: u32) -> Shape {
        let Timing { warmup: warmup_s, seconds: duration_s, mtu, .. } = *self;
        Shape { name, record_bytes, inflight, warmup_s, duration_s, mtu, ..crate::requests::usual_shape() }
    }
}

/// How an echo, and the broker it is compared with, wait and respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EchoMode {
    Spinning,
    Parked,
    /// Parked, and one block is synced before each response.
    OnCommit,
}

impl EchoMode {
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            EchoMode::Spinning => "spinning",
            EchoMode::Parked => "parked",
            EchoMode::OnCommit => "on-commit",
        }
    }
}

/// The settings of a broker that differ from its defaults, as `key=value`.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Settings(pub Vec<String>);

impl Settings {
    #[must_use]
    pub(crate) fn new(storage: Storage, mtu: u16) -> Settings {
        let fsync = storage.fsync().map(|mode| format!("fsync={mode}"));
        Settings(
            fsync.into_iter().chain(["spin_us=0".to_owned(), format!("mtu_upper_bound={mtu}")]).collect(),
        )
    }

    #[must_use]
    pub(crate) fn set(mut self, key: &str, value: impl std::fmt::Display) -> Settings {
        self.0.retain(|setting| !setting.starts_with(&format!("{key}=")));
        self.0.push(format!("{key}={value}"));
        self
    }

    #[must_use]
    pub(crate) fn spinning(self) -> Settings {
        self.set("spin_us", SPIN_US)
    }

    /// Limits each shard to `bytes` in at least two segments, so that its log reuses blocks.
    #[must_use]
    pub(crate) fn keeping(self, bytes: Option<u64>) -> Settings {
        let Some(bytes) = bytes else { return self };
        let segment_bytes = (bytes / 2).clamp(16 << 20, SEGMENT_BYTES);
        self.set("segment_bytes", segment_bytes).set("retention_bytes", bytes).set("retention_check_ms", 100)
    }

    /// As arguments of `felix dev`.
    #[must_use]
    pub(crate) fn args(&self) -> Vec<&str> {
        self.0.iter().flat_map(|setting| ["--set", setting]).collect()
    }
}

/// Methods fail if a directory cannot be created, a server does not start, or a load cannot run.
impl Rig {
    /// A rig for servers that store nothing.
    #[must_use]
    pub(crate) fn temporary(cpus: Cpus) -> Rig {
        Rig { dir: std::env::temp_dir(), cpus }
    }

    /// The directory's file system. Also fails if that is in memory, where a sync would mean nothing.
    pub(crate) fn disk(&self) -> Result<FileSystem, Error> {
        let system = FileSystem::of(&self.dir).map_err(Error::in_folder(&self.dir))?;
        if system.is_in_memory() {
            return Err(Error::InMemory { dir: self.dir.clone(), kind: system.kind });
        }
        Ok(system)
    }

    pub(crate) fn scratch(&self) -> Result<Scratch, Error> {
        Scratch::new(&self.dir, "felix-bench-").map_err(Error::in_folder(&self.dir))
    }

    /// Starts `felix dev` with `settings` and further `flags`.
    pub(crate) fn broker(&self, settings: &Settings, flags: &[&str]) -> Result<Cluster, Error> {
        let args = [&settings.args(), flags].concat();
        Ok(Cluster::start_in(self.scratch()?, &self.cpus.server.to_string(), &args)?)
    }

    /// Starts a broker with one stream that has the shards and storage of `shape`.
    pub(crate) fn broker_for(
        &self,
        settings: &Settings,
        stream: &str,
        shape: &Shape,
    ) -> Result<Cluster, Error> {
        let broker = self.broker(settings, &[])?;
        broker.create_stream_for(stream, shape)?;
        Ok(broker)
    }

    /// Starts `felix-bench sink` with further `flags`.
    pub(crate) fn sink(&self, mtu: u16, flags: &[&str]) -> Result<SinkProcess, Error> {
        self.baseline("sink", self.scratch()?, mtu, 0, flags)
    }

    pub(crate) fn echo(&self, mtu: u16, mode: EchoMode) -> Result<SinkProcess, Error> {
        let folder = self.scratch()?;
        let dir = folder.path().to_string_lossy().into_owned();
        match mode {
            EchoMode::Spinning => self.baseline("echo", folder, mtu, SPIN_US, &[]),
            EchoMode::Parked => self.baseline("echo", folder, mtu, 0, &[]),
            EchoMode::OnCommit => self.baseline("echo", folder, mtu, 0, &["--commit-dir", &dir]),
        }
    }

    fn baseline(
        &self,
        command: &str,
        folder: Scratch,
        mtu: u16,
        spin_us: u32,
        flags: &[&str],
    ) -> Result<SinkProcess, Error> {
        let (cpu, mtu, spin_us) = (self.cpus.server.to_string(), mtu.to_string(), spin_us.to_string());
        let args = [&["--cpu", &cpu, "--mtu", &mtu, "--spin-us", &spin_us], flags].concat();
        Ok(SinkProcess::start(&std::env::current_exe()?, command, folder, &args)?)
    }

    /// Runs `load` on a thread that is pinned to the client's CPU.
    pub(crate) fn on_client<T: Send>(
        &self,
        what: &str,
        load: impl FnOnce() -> Result<T, LoadError> + Send,
    ) -> Result<T, Error> {
        let pinned = || {
            pin_thread(self.cpus.client);
            load()
        };
        concurrently(pinned, || ()).0.map_err(|error| Error::Load { what: what.to_owned(), error })
    }

    /// Runs the load generator against a broker or a sink.
    pub(crate) fn load(&self, ready: &Ready, stream: &str, shape: &Shape) -> Result<LoadReport, Error> {
        let plan = LoadPlan {
            name: "the server".to_owned(),
            target: Target::from_ready(ready, stream)?,
            shape: shape.clone(),
        };
        self.on_client(stream, || load::run(&plan))
    }

    /// Like `load`, as a trial.
    pub(crate) fn publish(&self, ready: &Ready, stream: &str, shape: &Shape) -> Result<Metrics, Error> {
        self.load(ready, stream, shape).map(Metrics::from)
    }

    /// Publishes to a new broker that has the storage and MTU of `shape`.
    pub(crate) fn publish_fresh(&self, stream: &str, shape: &Shape) -> Result<LoadReport, Error> {
        self.load(
            self.broker_for(&Settings::new(shape.storage, shape.mtu), stream, shape)?.ready(),
            stream,
            shape,
        )
    }

    /// Sends one request at a time to an echo.
    pub(crate) fn ping(&self, echo: &Ready, shape: &Shape) -> Result<Metrics, Error> {
        let target = Target::from_ready(echo, "")?;
        self.on_client("echo", || echo::run("echo", &target, shape)).map(Metrics::from)
    }

    /// Replays shard 0 over and over, with the windows and MTU of `shape`.
    pub(crate) fn replay(&self, ready: &Ready, stream: &str, shape: &Shape) -> Result<HistoryReport, Error> {
        let target = Target::from_ready(ready, stream)?;
        self.on_client(stream, || load::read_history(&target, shape))
    }

    /// Publishes until every shard of `shape`, each keeping `kept_bytes`, reuses its blocks.
    pub(crate) fn recycle(
        &self,
        ready: &Ready,
        stream: &str,
        shape: &Shape,
        kept_bytes: u64,
    ) -> Result<(), Error> {
        self.preload(ready, stream, shape, LAPS * kept_bytes * u64::from(shape.shards))
    }

    /// Publishes `bytes` of payload to a stream that may not be served yet.
    pub(crate) fn preload(
        &self,
        ready: &Ready,
        stream: &str,
        shape: &Shape,
        bytes: u64,
    ) -> Result<(), Error> {
        let shape = Shape { warmup_s: 0.0, duration_s: 0.5, ..shape.clone() };
        let (begun, mut published) = (Instant::now(), 0);
        while published < bytes {
            if begun.elapsed() > PRELOAD_DEADLINE {
                return Err(Error::TimedOut("the stream to be filled"));
            }
            match self.load(ready, stream, &shape) {
                Ok(load) => {
                    published += (load.sent_batches - load.refused_batches - load.unanswered_batches)
                        * shape.batch_bytes();
                }
                Err(Error::Load { error: LoadError::Refused { what: "the stream", .. }, .. })
                    if published == 0 && begun.elapsed() < SERVED_DEADLINE => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
