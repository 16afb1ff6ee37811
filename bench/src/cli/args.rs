//! The command line. Scope: read once at start.
//! Not here: what the commands do (`cli`), the flags of comparisons (their presets).

pub(crate) mod runs;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::compare::queues::CompareQueues;
use crate::compare::restart::Restart;
use crate::compare::{cluster, kafka, peers};
use crate::engine::Cpus;
use crate::gate::Gate;
use crate::requests::{FormArg, KEYS, RequestKind, usual_shape};
use crate::shape::{Client, Shape, ShapeArgs, ShapeError};
use crate::sink::{Framing, SinkOptions};
use crate::target::{Target, TargetError, read, read_roots};
use crate::values;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};

/// Benchmark Felix. With no command, prints throughput and server CPU cost for the canonical shape.
#[derive(Debug, Parser)]
#[command(name = "felix-bench", version)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
}

impl Args {
    pub(crate) fn read(
        words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Args, clap::Error> {
        let mut words = Vec::from_iter(words.into_iter().map(Into::into));
        let command = Args::command();
        let subcommand = words.get(1).and_then(|name: &OsString| command.find_subcommand(name));
        if subcommand.is_some_and(|command| command.get_arguments().any(|arg| arg.get_long() == Some("json")))
        {
            respell_json(&mut words);
        }
        Args::from_arg_matches(&felix_process::input::command::lenient(command).try_get_matches_from(words)?)
    }
}

/// Replaces the ways in which `felix` spells `--json`.
fn respell_json(words: &mut Vec<OsString>) {
    while let Some(at) =
        words.windows(2).position(|pair| (pair[0] == "-o" || pair[0] == "--output") && pair[1] == "json")
    {
        words.splice(at..at + 2, ["--json".into()]);
    }
    for word in words.iter_mut().filter(|word| ["-ojson", "--output=json"].iter().any(|flag| *word == flag)) {
        *word = "--json".into();
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run one stream, cache, counter or group workload against a broker or a sink.
    Load(LoadArgs),
    /// Run a baseline server that accepts publishes and discards them.
    Sink(SinkArgs),
    /// Measure replication, forwarding and failover on three brokers; exits with 4 if a target is missed.
    CompareCluster(cluster::CompareCluster),
    /// Measure what delayed records and key order cost a consumer group; exits with 4 if a target is missed.
    CompareQueues(CompareQueues),
    /// Compare the Kafka listener with the native protocol; exits with 4 if a target is missed.
    CompareKafka(kafka::CompareKafka),
    /// Measure how long a broker takes to serve stored data after a stop and after a kill; exits with 4 if it is too
    /// slow.
    Restart(Restart),
    /// Run a baseline server that responds to each request immediately.
    Echo(EchoArgs),
    /// Compare the broker with NATS, Redis and the sink, in alternating rounds.
    Peers(peers::Peers),
    /// Check every performance target; exits with 1 if any fails.
    Gate(Gate),
    /// Stress a broker in identical cycles and check for lost records and leaks; exits with 4 if a rule fails.
    Soak(crate::soak::SoakArgs),
    /// Run one shape several times and save the results with a report.
    Run(runs::RunArgs),
    /// Run a matrix of shapes, here or on SSH hosts, and save the results with a report.
    Campaign(runs::CampaignArgs),
    /// Compare saved run B with baseline A; exits with 4 if B is worse, and 5 if the result is inconclusive.
    Compare(runs::CompareRunsArgs),
    /// Try several values of one parameter, plot them, and print a command that uses the best.
    Sweep(runs::SweepArgs),
    /// Check this machine's limits, network, clock and disk.
    Preflight(runs::PreflightArgs),
    /// Generate load for a driver on another machine.
    Agent(runs::AgentArgs),
    /// Serve a campaign's driver on standard input and output.
    #[command(hide = true)]
    Host,
    /// Relay UDP to a broker with added delay and loss, until interrupted.
    Link(crate::link::Link),
    #[command(flatten)]
    Manual(felix_process::input::manual::Manual),
}

/// What a load is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum To {
    /// The broker of --dev or --addr, or one that is started for the run.
    #[default]
    Broker,
    /// A sink that is started for the run.
    Sink,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum DriverArg {
    /// The broker's driver.
    #[default]
    Felix,
    /// tokio and quinn (feature `peers`); never spins, and parses bytes as they arrive.
    Quinn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum CacheArg {
    Get,
    Put,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum CounterArg {
    Add,
}

/// Single requests instead of publishes.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RequestArgs {
    /// Read or write keys of a cache (--stream names it) instead of publishing; values have --size bytes.
    #[arg(long, value_enum, value_name = "WHAT", group = "workload")]
    cache: Option<CacheArg>,
    /// Add to a cache's counters (--stream names the cache) instead of publishing.
    #[arg(long, value_enum, value_name = "WHAT", group = "workload")]
    counter: Option<CounterArg>,
    /// Poll and acknowledge records instead of publishing; needs a running broker with a durable stream of --size
    /// records.
    #[arg(long, group = "workload")]
    group: bool,
    /// Number of keys to cycle through; a get workload writes them first.
    #[arg(long, value_name = "COUNT", default_value_t = KEYS, value_parser = keys)]
    pub keys: usize,
}

/// From one key to a hundred million.
fn keys(text: &str) -> Result<usize, String> {
    let count: usize = text.parse().map_err(|_| "not a number".to_owned())?;
    let fits = (1..=100_000_000).contains(&count);
    if fits { Ok(count) } else { Err("must be 1 to 100000000 keys".to_owned()) }
}

impl RequestArgs {
    /// The kind of request, unless the load publishes.
    pub(crate) fn kind(&self) -> Option<RequestKind> {
        match (self.cache, self.counter, self.group) {
            (Some(CacheArg::Get), ..) => Some(RequestKind::CacheGet),
            (Some(CacheArg::Put), ..) => Some(RequestKind::CachePut),
            (_, Some(CounterArg::Add), _) => Some(RequestKind::CounterAdd),
            (.., true) => Some(RequestKind::GroupPage),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct LoadArgs {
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
    /// What publishes and subscribes; overrides the shape [default: generator].
    #[arg(long, value_enum)]
    client: Option<Client>,
    /// Ready file of a running `felix dev` or sink.
    #[arg(long, value_name = "FILE", conflicts_with = "addr")]
    pub dev: Option<PathBuf>,
    /// Address of a running broker; needs --ca and --token-file.
    #[arg(long, visible_alias = "brokers", value_name = "HOST:PORT", requires_all = ["ca", "token_file"], value_parser = felix_wire::text::socket_addr)]
    addr: Option<SocketAddr>,
    /// Certificates to trust (PEM).
    #[arg(long, visible_alias = "ca-file", value_name = "FILE")]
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
    #[command(flatten)]
    pub cpus: Cpus,
    /// Framing of a sink that is started for the run.
    #[arg(long, value_enum, default_value_t = Framing::Stream)]
    pub framing: Framing,
    /// Run in a new session with the highest scheduling weight.
    #[arg(long)]
    pub setsid: bool,
    /// Print one line of JSON; also `-o json`.
    #[arg(long)]
    pub json: bool,
}

impl LoadArgs {
    /// Requests have their own default shape, which the same flags change.
    pub(crate) fn shape(&self) -> Result<Shape, ShapeError> {
        let shape = self.workload.shape_or(self.requests.kind().map(|_| usual_shape()))?;
        Ok(Shape { client: self.client.unwrap_or(shape.client), ..shape })
    }

    /// The target of --addr, if it was given.
    pub(crate) fn named_target(&self) -> Result<Option<Target>, TargetError> {
        let (Some(address), Some(ca), Some(token)) = (self.addr, &self.ca, &self.token_file) else {
            return Ok(None);
        };
        Ok(Some(Target {
            routing: crate::target::Routing::default(),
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

    /// Applies the flags that override parts of a target.
    pub(crate) fn corrected(&self, target: Target) -> Target {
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
pub(crate) struct ServerArgs {
    /// Address to listen on.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:0", value_parser = felix_wire::text::socket_addr)]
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
    pub(crate) fn options(&self) -> SinkOptions {
        let spin = Duration::from_micros(self.spin_us);
        SinkOptions { cpu: self.cpu, address: self.bind, mtu: self.mtu, spin, ..SinkOptions::default() }
    }
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct EchoArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    /// Write and sync one block in this directory before each response.
    #[arg(long, value_name = "FOLDER")]
    pub commit_dir: Option<PathBuf>,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SinkArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    /// How the sink reads frames.
    #[arg(long, value_enum, default_value_t = Framing::Stream)]
    pub framing: Framing,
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

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn every_argument_has_help() {
        assert_eq!(felix_process::input::command::lint(&Args::command()), [""; 0]);
    }

    #[test]
    fn keys_go_with_a_workload_and_workloads_exclude_each_other() {
        let parses = |flags: &str| Args::read(format!("felix-bench load {flags}").split(' ')).is_ok();
        assert!(parses("--cache get --keys 1000") && parses("--counter add --keys 1000"));
        assert!(!parses("--cache get --counter add") && !parses("--counter add --group"));
    }

    #[test]
    fn the_spellings_of_felix_work_too() {
        let line = "felix-bench load --brokers 127.0.0.1:1 --ca-file ca.pem --token-file token -o json";
        let Some(Command::Load(load)) = Args::read(line.split(' ')).unwrap().command else {
            panic!("not a load")
        };
        assert!(load.json && load.addr.is_some() && load.ca.is_some());
        for line in ["felix-bench gate --output json", "felix-bench gate --output=json"] {
            Args::read(line.split(' ')).unwrap();
        }
    }

    #[test]
    fn flags_accept_units_and_host_names() {
        let parse =
            |line: &str| Args::read(format!("felix-bench {line}").split(' ')).map(|args| args.command);
        let Ok(Some(Command::Load(load))) = parse("load --size 4KiB --duration 5s --warmup 0") else {
            panic!("not a load")
        };
        let shape = load.shape().unwrap();
        assert_eq!((shape.record_bytes, shape.duration_s, shape.warmup_s), (4_096, 5.0, 0.0));
        for (typed, plain) in [
            (
                "sink --bind localhost:1 --spin-us 1ms --mtu 8k",
                "sink --bind 127.0.0.1:1 --spin-us 1000 --mtu 8192",
            ),
            ("compare-kafka --seconds 1m --keep-mib 1GiB", "compare-kafka --seconds 60 --keep-mib 1024"),
        ] {
            assert_eq!(format!("{:?}", parse(typed).unwrap()), format!("{:?}", parse(plain).unwrap()));
        }
        assert!(parse("load --size 4GiB").is_err() && parse("restart --size 2MiB").is_err());
    }
}
