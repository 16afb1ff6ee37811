//! The command line. Scope: read once at start.
//! Invariants: a flag that was not given leaves the shape as it is.
//! Not here: what the commands do (`main`).

pub mod cluster;
pub mod runs;
pub mod values;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use felix_bench::compare::disk::{Bounds, Cases, DiskComparison};
use felix_bench::requests::{RequestKind, usual_shape};
use felix_bench::shape::{Acks, Shape, ShapeError};
use felix_bench::sink::{Framing, SinkOptions};
use felix_bench::target::{Target, TargetError, read, read_roots};

use crate::request_commands::{FormArg, RequestArgs};

/// Benchmark Felix. With no command, prints throughput and server CPU cost for the canonical shape.
#[derive(Debug, Parser)]
#[command(name = "felix-bench", version)]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
}

impl Args {
    pub fn read(words: impl IntoIterator<Item = impl Into<OsString> + Clone>) -> Result<Args, clap::Error> {
        Args::from_arg_matches(
            &felix_wire::input::command::lenient(Args::command()).try_get_matches_from(words)?,
        )
    }
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one stream, cache, counter or group workload against a broker or a sink.
    Load(LoadArgs),
    /// Run a baseline server that accepts publishes and discards them.
    Sink(SinkArgs),
    /// Compare the CPU cost of a broker with that of a sink, in alternating rounds.
    CompareSink(CompareArgs),
    /// Compare a broker's durable throughput with the raw disk's, in alternating rounds.
    CompareDisk(CompareDiskArgs),
    /// Measure replication, forwarding and failover on three brokers; exits with 4 if a target is missed.
    CompareCluster(cluster::CompareClusterArgs),
    /// Compare cache, counter and group requests with a sink, an echo and a subscription; exits with 4 if a target is
    /// missed.
    CompareRequests(crate::request_commands::CompareRequestsArgs),
    /// Measure how long a broker takes to serve stored data after a stop and after a kill; exits with 4 if it is too
    /// slow.
    Restart(crate::request_commands::RestartArgs),
    /// Run a baseline server that responds to each request immediately.
    Echo(EchoArgs),
    #[command(flatten)]
    Peer(crate::peer_commands::PeerCommand),
    /// Check every performance target; exits with 1 if any fails.
    Gate(crate::gate_command::GateArgs),
    /// Load a broker for 20 minutes and compare the last minute's throughput and memory with the third's.
    Drift(crate::gate_command::DriftArgs),
    /// Stress a broker in identical cycles and check for lost records and leaks; exits with 4 if a rule fails.
    Soak(crate::soak_command::SoakArgs),
    /// Run one shape several times and save the results with a report.
    Run(runs::RunArgs),
    /// Run a matrix of shapes with interleaved trials and save the results with a report.
    Campaign(runs::CampaignArgs),
    /// Compare saved run B with baseline A; exits with 4 if B is worse, and 5 if the result is inconclusive.
    Compare(runs::CompareRunsArgs),
    /// Try several values of one parameter and print the best.
    Sweep(runs::SweepArgs),
    /// Check this machine's limits, network, clock and disk.
    Preflight(runs::PreflightArgs),
    /// Generate load for a driver on another machine.
    Agent(runs::AgentArgs),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum ClientArg {
    /// The load generator, which sends prebuilt frames.
    #[default]
    Generator,
    /// The Rust SDK, on one thread.
    Sdk,
}

/// What a load is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum To {
    /// The broker of --dev or --addr, or one that is started for the run.
    #[default]
    Broker,
    /// A sink that is started for the run.
    Sink,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum FramingArg {
    /// Parse bytes as they arrive (one copy).
    #[default]
    Stream,
    /// Assemble and validate whole frames (two copies).
    Whole,
}

impl FramingArg {
    pub fn name(self) -> &'static str {
        match self {
            FramingArg::Stream => "stream",
            FramingArg::Whole => "whole",
        }
    }
}

impl From<FramingArg> for Framing {
    fn from(framing: FramingArg) -> Framing {
        match framing {
            FramingArg::Stream => Framing::Stream,
            FramingArg::Whole => Framing::Whole,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum DriverArg {
    /// The broker's driver.
    #[default]
    Felix,
    /// tokio and quinn (feature `peers`); never spins, and parses bytes as they arrive.
    Quinn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AcksArg {
    /// Acknowledge every batch.
    Batch,
    /// Fire and forget.
    None,
}

/// The shape without a name.
const CANONICAL: &str = "canonical";

/// The workload: a named shape, changed by what is given.
#[derive(Debug, Clone, clap::Args)]
pub struct ShapeArgs {
    /// Built-in shape (canonical, unacked, small, fanout, connections) or path to a shape file.
    #[arg(long, default_value = CANONICAL)]
    shape: String,
    /// Record size.
    #[arg(long, value_name = "SIZE", value_parser = values::size::<u32>)]
    size: Option<u32>,
    /// Records per batch.
    #[arg(long, value_name = "RECORDS")]
    batch: Option<u32>,
    /// Whether publishes are acknowledged.
    #[arg(long, value_enum)]
    acks: Option<AcksArg>,
    /// Batches in flight per stream.
    #[arg(long, value_name = "BATCHES")]
    inflight: Option<u32>,
    /// Publishing connections.
    #[arg(long, value_name = "COUNT")]
    connections: Option<u32>,
    /// Publishing streams per connection.
    #[arg(long, value_name = "COUNT")]
    streams: Option<u32>,
    /// Number of shards to write to.
    #[arg(long, value_name = "COUNT")]
    shards: Option<u32>,
    /// Number of subscribers; each verifies every record.
    #[arg(long, value_name = "COUNT")]
    subscribers: Option<u32>,
    /// Send this many batches per second (open loop) instead of as fast as acks arrive.
    #[arg(long, value_name = "BATCHES_PER_S")]
    rate: Option<f64>,
    /// Warm-up time before measuring.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    warmup: Option<f64>,
    /// Time to measure.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    duration: Option<f64>,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, value_name = "SIZE", value_parser = values::size::<u16>)]
    mtu: Option<u16>,
}

impl Default for ShapeArgs {
    fn default() -> ShapeArgs {
        ShapeArgs {
            shape: CANONICAL.to_owned(),
            size: None,
            batch: None,
            acks: None,
            inflight: None,
            connections: None,
            streams: None,
            shards: None,
            subscribers: None,
            rate: None,
            warmup: None,
            duration: None,
            mtu: None,
        }
    }
}

impl ShapeArgs {
    pub fn shape(&self) -> Result<Shape, ShapeError> {
        self.changed(Shape::named(&self.shape)?)
    }

    /// That shape with what was given.
    fn changed(&self, named: Shape) -> Result<Shape, ShapeError> {
        let mut shape = Shape {
            record_bytes: self.size.unwrap_or(named.record_bytes),
            batch_records: self.batch.unwrap_or(named.batch_records),
            acks: match self.acks {
                Some(AcksArg::Batch) => Acks::Batch,
                Some(AcksArg::None) => Acks::None,
                None => named.acks,
            },
            inflight: self.inflight.unwrap_or(named.inflight),
            connections: self.connections.unwrap_or(named.connections),
            streams: self.streams.unwrap_or(named.streams),
            shards: self.shards.unwrap_or(named.shards),
            subscribers: self.subscribers.unwrap_or(named.subscribers),
            rate: self.rate.or(named.rate),
            warmup_s: self.warmup.unwrap_or(named.warmup_s),
            duration_s: self.duration.unwrap_or(named.duration_s),
            mtu: self.mtu.unwrap_or(named.mtu),
            ..named.clone()
        };
        if shape != named {
            shape.name.push_str(" (changed)");
        }
        Ok(shape)
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct LoadArgs {
    #[command(flatten)]
    workload: ShapeArgs,
    #[command(flatten)]
    pub requests: RequestArgs,
    /// Encoding of cache, counter and group requests.
    #[arg(long, value_enum, default_value_t = FormArg::Binary)]
    pub form: FormArg,
    /// Where to send the load.
    #[arg(long, value_enum, default_value_t = To::Broker)]
    pub to: To,
    /// What publishes and subscribes.
    #[arg(long, value_enum, default_value_t)]
    pub client: ClientArg,
    /// Ready file of a running `felix dev` or sink.
    #[arg(long, value_name = "FILE", conflicts_with = "addr")]
    pub dev: Option<PathBuf>,
    /// Address of a running broker; needs --ca and --token-file.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["ca", "token_file"], value_parser = felix_wire::input::socket_addr)]
    addr: Option<SocketAddr>,
    /// Certificates to trust (PEM).
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// File with the token.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Name to expect in the broker's certificate [default: localhost].
    #[arg(long, value_name = "NAME")]
    server_name: Option<String>,
    /// Process whose CPU time to measure, if no ready file names it.
    #[arg(long, value_name = "PID")]
    server_pid: Option<u32>,
    /// Tenant to authenticate as.
    #[arg(long)]
    tenant: Option<String>,
    /// Namespace of the stream.
    #[arg(long)]
    namespace: Option<String>,
    /// Stream to publish to.
    #[arg(long, default_value = "bench")]
    pub stream: String,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    pub cpu: usize,
    /// CPU of a server that is started for the run.
    #[arg(long, default_value_t = 0)]
    pub server_cpu: usize,
    /// Framing of a sink that is started for the run.
    #[arg(long, value_enum, default_value_t = FramingArg::Stream)]
    framing: FramingArg,
    /// Run in a new session with the highest scheduling weight.
    #[arg(long)]
    pub setsid: bool,
    /// Print one line of JSON.
    #[arg(long)]
    pub json: bool,
}

impl Default for LoadArgs {
    /// What no argument at all means.
    fn default() -> LoadArgs {
        LoadArgs {
            workload: ShapeArgs::default(),
            requests: RequestArgs::default(),
            form: FormArg::Binary,
            to: To::Broker,
            client: ClientArg::Generator,
            dev: None,
            addr: None,
            ca: None,
            token_file: None,
            server_name: None,
            server_pid: None,
            tenant: None,
            namespace: None,
            stream: "bench".to_owned(),
            cpu: 1,
            server_cpu: 0,
            framing: FramingArg::Stream,
            setsid: false,
            json: false,
        }
    }
}

impl LoadArgs {
    /// Single requests have a usual shape of their own, which the same flags change.
    pub fn shape(&self) -> Result<Shape, ShapeError> {
        let usual = self.requests.kind().map(|_| usual_shape());
        self.workload.changed(match usual.filter(|_| self.workload.shape == CANONICAL) {
            Some(usual) => usual,
            None => Shape::named(&self.workload.shape)?,
        })
    }

    /// Arguments of a sink for this load.
    pub fn sink_args(&self, shape: &Shape) -> Vec<String> {
        let mut args = vec![
            ("--cpu", self.server_cpu.to_string()),
            ("--mtu", shape.mtu.to_string()),
            ("--spin-us", "0".to_owned()),
            ("--framing", self.framing.name().to_owned()),
        ];
        match self.requests.kind() {
            Some(RequestKind::CacheGet) => args.push(("--value-bytes", shape.record_bytes.to_string())),
            Some(_) => args.push(("--value-bytes", "0".to_owned())),
            None => {}
        }
        args.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
    }

    /// The target of --addr, if it was given.
    pub fn named_target(&self) -> Result<Option<Target>, TargetError> {
        let (Some(address), Some(ca), Some(token)) = (self.addr, &self.ca, &self.token_file) else {
            return Ok(None);
        };
        Ok(Some(Target {
            routing: felix_bench::target::Routing::default(),
            address,
            server_name: "localhost".to_owned(),
            roots: read_roots(ca)?,
            token: read(token)?.trim().to_owned(),
            tenant: "demo".to_owned(),
            namespace: "default".to_owned(),
            stream: self.stream.clone(),
            server_pid: None,
        }))
    }

    /// The target with what was given beside a ready file or an address.
    pub fn corrected(&self, target: Target) -> Target {
        Target {
            server_name: self.server_name.clone().unwrap_or(target.server_name),
            tenant: self.tenant.clone().unwrap_or(target.tenant),
            namespace: self.namespace.clone().unwrap_or(target.namespace),
            server_pid: self.server_pid.or(target.server_pid),
            ..target
        }
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct ServerArgs {
    /// Address to listen on.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:0", value_parser = felix_wire::input::socket_addr)]
    pub bind: SocketAddr,
    /// CPU to pin the server to.
    #[arg(long)]
    pub cpu: Option<usize>,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, default_value_t = 8_900, value_parser = values::size::<u16>)]
    pub mtu: u16,
    /// Microseconds to busy-poll before sleeping.
    #[arg(long, default_value_t = 50, value_parser = values::microseconds)]
    pub spin_us: u64,
    /// File to write once serving; the certificate and token go in the same directory.
    #[arg(long, value_name = "FILE")]
    pub ready_file: Option<PathBuf>,
}

impl ServerArgs {
    pub fn options(&self) -> SinkOptions {
        let spin = Duration::from_micros(self.spin_us);
        SinkOptions { cpu: self.cpu, address: self.bind, mtu: self.mtu, spin, ..SinkOptions::default() }
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct EchoArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    /// Write and sync one block in this directory before each response.
    #[arg(long, value_name = "FOLDER")]
    pub commit_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, clap::Args)]
pub struct SinkArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    /// How the sink reads frames.
    #[arg(long, value_enum, default_value_t = FramingArg::Stream)]
    pub framing: FramingArg,
    /// Forward publishes to subscribers instead of discarding them.
    #[arg(long, conflicts_with_all = ["framing", "driver"])]
    pub relay: bool,
    /// Respond to binary requests with a value of this size; 0 sends no value.
    #[arg(long, value_name = "SIZE", conflicts_with_all = ["relay", "driver"], value_parser = values::size::<u32>)]
    pub value_bytes: Option<u32>,
    /// QUIC implementation.
    #[arg(long, value_enum, default_value_t = DriverArg::Felix)]
    pub driver: DriverArg,
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareArgs {
    #[command(flatten)]
    workload: ShapeArgs,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Ready file of a running broker; without one, `felix dev` is started for each round.
    #[arg(long, value_name = "FILE")]
    pub dev: Option<PathBuf>,
    /// Stream to publish to.
    #[arg(long, default_value = "bench")]
    pub stream: String,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    pub cpu: usize,
    /// CPU of both servers.
    #[arg(long, default_value_t = 0)]
    pub server_cpu: usize,
    /// Framing of the sink.
    #[arg(long, value_enum, default_value_t = FramingArg::Stream)]
    pub framing: FramingArg,
    /// Exit with 4 if the broker's CPU cost exceeds this multiple of the sink's.
    #[arg(long, value_name = "RATIO")]
    pub max_ratio: Option<f64>,
}

impl CompareArgs {
    pub fn shape(&self) -> Result<Shape, ShapeError> {
        self.workload.shape()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CaseArg {
    /// Bulk writes to one shard against the raw disk.
    Write,
    /// Small batches over 48 shards against one.
    Shards,
    /// Replaying a shard during live publishing, against raw reads.
    History,
    All,
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareDiskArgs {
    /// Which comparison to run.
    #[arg(long, value_enum, default_value_t = CaseArg::All)]
    case: CaseArg,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Time to measure in each run.
    #[arg(long, default_value_t = 4.0, value_parser = seconds)]
    seconds: f64,
    /// Directory on the disk under test; temporary files are removed afterwards.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Batches in flight per publishing stream, and operations in flight on the raw disk.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    inflight: u32,
    /// Size of the replayed shard and of the raw file, in MiB.
    #[arg(long, default_value_t = 2_048, value_parser = values::mebibytes)]
    history_mib: u64,
    /// Retention per shard in the write cases, and size of the raw file, in MiB.
    #[arg(long, default_value_t = 512, value_parser = values::mebibytes)]
    keep_mib: u64,
    /// Batches per second published during the replay.
    #[arg(long, default_value_t = 400.0, value_parser = rate)]
    live_rate: f64,
    /// Largest UDP payload that path MTU discovery tries.
    #[arg(long, default_value_t = 3_872, value_parser = values::size::<u16>)]
    mtu: u16,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    cpu: usize,
    /// CPU for the broker and the raw disk test.
    #[arg(long, default_value_t = 0)]
    server_cpu: usize,
    /// Minimum ratio of durable to raw throughput [default: 0.85]; a core over 95% busy also passes.
    #[arg(long, value_name = "RATIO")]
    min_write_ratio: Option<f64>,
    /// Minimum ratio of throughput on 48 shards to one shard [default: 0.80].
    #[arg(long, value_name = "RATIO")]
    min_shards_ratio: Option<f64>,
    /// Minimum ratio of replay to raw read throughput [default: 0.70]; 1000 MB/s also passes.
    #[arg(long, value_name = "RATIO")]
    min_history_ratio: Option<f64>,
    /// Minimum share of its rate that the publisher keeps during the replay [default: 0.90].
    #[arg(long, value_name = "RATIO")]
    min_live_ratio: Option<f64>,
    /// Print one line of JSON.
    #[arg(long)]
    pub json: bool,
}

/// A length that CPU time can be read for, and that ends.
pub fn seconds(text: &str) -> Result<f64, String> {
    let value = values::duration(text)?;
    if (0.1..=3_600.0).contains(&value) { Ok(value) } else { Err("must be 0.1 to 3600 seconds".to_owned()) }
}

fn rate(text: &str) -> Result<f64, String> {
    let value: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if value.is_finite() && value > 0.0 { Ok(value) } else { Err("it must be above 0".to_owned()) }
}

impl CompareDiskArgs {
    pub fn comparison(&self) -> DiskComparison {
        let is = |case| self.case == CaseArg::All || self.case == case;
        let usual = Bounds::default();
        DiskComparison {
            cases: Cases {
                write: is(CaseArg::Write),
                shards: is(CaseArg::Shards),
                history: is(CaseArg::History),
            },
            rounds: self.rounds,
            seconds: self.seconds,
            dir: self.dir.clone(),
            server_cpu: self.server_cpu,
            client_cpu: self.cpu,
            depth: self.inflight,
            history_bytes: self.history_mib << 20,
            kept_bytes: self.keep_mib << 20,
            live_rate: self.live_rate,
            mtu: self.mtu,
            bounds: Bounds {
                write_ratio_min: self.min_write_ratio.unwrap_or(usual.write_ratio_min),
                shards_ratio_min: self.min_shards_ratio.unwrap_or(usual.shards_ratio_min),
                history_ratio_min: self.min_history_ratio.unwrap_or(usual.history_ratio_min),
                live_ratio_min: self.min_live_ratio.unwrap_or(usual.live_ratio_min),
                ..usual
            },
        }
    }
}
