//! The options of `felix dev`, validated and with absolute paths. Scope: once, before anything is started.
//! Invariants: settings that `felix dev` decides itself cannot be set from outside; nothing is written here.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use felix_process::input::{self, TimeUnit};
use felix_sdk_tools::failure::{Failure, Outcome};
use rustix::thread::{CpuSet, sched_getaffinity};

use super::node::Node;

/// The default client port, the same as the broker's own default.
const DEFAULT_PORT: u16 = 5_000;
const DEFAULT_KAFKA_PORT: u16 = 9_092;
/// More brokers than this on one machine is probably a typing error.
const NODES_MAX: u16 = 16;
/// Broker settings that `felix dev` decides.
const OWN_SETTINGS: [&str; 16] = [
    "kafka_listen",
    "peer_bind",
    "peer_cert",
    "peer_key",
    "peer_ca",
    "quic_bind",
    "metrics_bind",
    "cores",
    "data_dir",
    "ready_file",
    "tls_cert",
    "tls_key",
    "controlplane_url",
    "node_id",
    "node_token",
    "node_token_file",
];
/// Broker settings that differ from the defaults in development: a new stream is usable at once, nothing is dropped for
/// a slow reader, Ctrl-C exits quickly, acknowledged means durable, and files are small.
const DEV_SETTINGS: [(&str, &str); 8] = [
    ("controlplane_sync_interval_ms", "200"),
    ("sub_queue_policy", "block"),
    (DRAIN_SETTING, "5000"),
    ("fsync", "on_commit"),
    ("segment_bytes", "32MiB"),
    ("commit_slot_bytes", "4MiB"),
    ("log_memory", "32MiB"),
    ("disk_low", "256MiB"),
];
pub const ADOPT_SETTING: &str = "adopt_cluster";
const DRAIN_SETTING: &str = "shutdown_drain_timeout_ms";
const PREDRAIN_SETTING: &str = "shutdown_predrain_ms";

#[derive(Clone, Debug, Args)]
pub struct DevArgs {
    /// Directory for the cluster's data
    #[arg(long, value_name = "DIR", default_value = "./felix-data")]
    data_dir: PathBuf,
    /// Number of brokers; three survive the loss of one [default: as many as the directory has, or 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u16>,
    /// CPUs that each broker serves on, such as 0,2-3; `auto` divides all CPUs among the brokers
    #[arg(long, value_name = "LIST", default_value = "auto")]
    cores: String,
    /// Broker (UDP) and control plane (TCP) port; metrics (TCP) and peers (UDP) use the next port, and each
    /// further broker the next two. 0 picks free ports
    #[arg(long, default_value_t = DEFAULT_PORT, value_parser = clap::value_parser!(u16).range(..=65_534))]
    port: u16,
    /// Also serve Kafka clients, with TLS and SASL
    #[arg(long, conflicts_with = "memory")]
    kafka: bool,
    /// Kafka (TCP) port; each further broker uses the next one. 0 picks free ports [default: 9092, or 0 with --port 0]
    #[arg(long, value_name = "PORT", requires = "kafka")]
    kafka_port: Option<u16>,
    /// Also run an HTTP gateway
    #[arg(long)]
    gateway: bool,
    /// Gateway (TCP) port; 0 picks a free one [default: 8480, or 0 with --port 0]
    #[arg(long, value_name = "PORT", requires = "gateway")]
    gateway_port: Option<u16>,
    /// Comma-separated origins whose pages may call the gateway, besides the console
    #[arg(long, value_name = "LIST", requires = "gateway", value_delimiter = ',', value_parser = felix_sdk_gateway::origin)]
    allow_origin: Vec<String>,
    /// Once ready, write the addresses and credential paths to this JSON file
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// Run a demo and exit: publish a file and verify every byte, first in memory, then on disk while the
    /// broker is killed and restarted. With several brokers, publish it to a replicated stream and kill a leader
    #[arg(long)]
    demo: bool,
    /// File to publish in the demo [default: this binary]
    #[arg(long, value_name = "FILE", requires = "demo")]
    demo_file: Option<PathBuf>,
    /// Token lifetime; token files are renewed after two thirds of it
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = input::seconds)]
    token_ttl: Duration,
    /// Keep streams and caches in memory only; durable streams are rejected
    #[arg(long, conflicts_with = "demo")]
    memory: bool,
    /// Offload every durable stream to this directory, the store `default`
    #[arg(long, value_name = "DIR", conflicts_with = "memory")]
    offload_dir: Option<String>,
    /// File that defines the brokers' object stores
    #[arg(long, value_name = "FILE", conflicts_with = "memory")]
    offload_stores: Option<String>,
    /// After the catalog was lost: rebuild it from the broker's logs. The failed start prints the id
    #[arg(long, value_name = "ID")]
    adopt_cluster: Option<String>,
    /// After the broker's logs were lost: restart their shards empty. The failed start prints the id
    #[arg(long, value_name = "ID")]
    accept_lost_volume: Option<String>,
    /// Broker setting, such as max_frame_bytes=1MiB; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = setting)]
    set: Vec<(String, String)>,
}

fn setting(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected key=value")?;
    let key = key.trim().replace('-', "_");
    if OWN_SETTINGS.contains(&key.as_str()) {
        return Err(format!("`felix dev` sets `{key}` itself"));
    }
    Ok((key, value.to_owned()))
}

/// The validated options of `felix dev`.
#[derive(Clone, Debug)]
pub struct Plan {
    pub data_dir: PathBuf,
    pub nodes: u16,
    /// The CPU list of each broker.
    pub cores: Vec<String>,
    /// The first broker's client port; 0 for any free ports.
    pub port: u16,
    /// The first broker's Kafka port, if there is a Kafka listener; 0 for any.
    kafka_port: Option<u16>,
    /// The gateway's port, if there is one; 0 for any.
    pub gateway_port: Option<u16>,
    pub origins: Vec<String>,
    pub ready_file: Option<PathBuf>,
    /// The file to publish, if a demo was requested.
    pub demo: Option<PathBuf>,
    pub token_ttl: Duration,
    /// The broker has a log directory.
    pub has_logs: bool,
    /// Settings of the broker, by key.
    pub broker_settings: BTreeMap<String, String>,
    /// How long the broker may take to drain.
    pub drain: Duration,
}

impl Plan {
    /// # Errors `Usage` for invalid options.
    pub fn new(args: DevArgs) -> Outcome<Plan> {
        let absolute = |path: PathBuf| {
            std::path::absolute(&path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
        };
        if let Some(warning) = input::settings::cores_warning(&args.cores) {
            felix_sdk_tools::output::remark(&format!("warning: {warning}"));
        }
        let current_exe = || std::env::current_exe().map_err(|error| Failure::other(error.to_string()));
        let demo = match (args.demo, args.demo_file) {
            (false, _) => None,
            (true, Some(path)) => Some(absolute(path)?),
            (true, None) => Some(current_exe()?),
        };
        let mut broker_settings: BTreeMap<String, String> =
            DEV_SETTINGS.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let nodes = node_count(args.nodes, &args.data_dir)?;
        let kafka_port = args.kafka_port.unwrap_or(if args.port == 0 { 0 } else { DEFAULT_KAFKA_PORT });
        let gateway_port =
            args.gateway_port.unwrap_or(if args.port == 0 { 0 } else { felix_sdk_gateway::DEFAULT_PORT });
        for (flag, first, count) in [("--port", args.port, 2 * nodes), ("--kafka-port", kafka_port, nodes)] {
            if first.checked_add(count - 1).is_none() {
                let message = format!("{flag} {first} is too high: {nodes} brokers need {count} ports");
                return Err(Failure::usage(message));
            }
        }
        let divided = nodes > 1 && args.cores == "auto";
        let cores = if divided { divide(&allowed_cpus()?, nodes) } else { vec![args.cores; nodes.into()] };
        if cores[1..].contains(&cores[0]) {
            // A broker that spins on a shared CPU delays the broker that it is waiting for.
            broker_settings.insert("spin_us".to_owned(), "0".to_owned());
            broker_settings.extend(divided.then(|| ("pin".to_owned(), "false".to_owned())));
        }
        broker_settings.extend(args.set);
        for (key, path) in [("offload_dir", args.offload_dir), ("offload_stores", args.offload_stores)] {
            if let Some(path) = path {
                broker_settings.insert(key.to_owned(), absolute(path.into())?.display().to_string());
            }
        }
        broker_settings.extend(args.adopt_cluster.map(|id| (ADOPT_SETTING.to_owned(), id)));
        broker_settings.extend(args.accept_lost_volume.map(|id| ("accept_lost_volume".to_owned(), id)));
        let millis = |key: &str| match broker_settings
            .get(key)
            .map(|value| TimeUnit::Milliseconds.count(value).map(Duration::from_millis))
        {
            None => Ok(Duration::ZERO),
            Some(Ok(time)) => Ok(time),
            Some(Err(why)) => Err(Failure::usage(format!("--set {key}: {why}"))),
        };
        let drain = millis(DRAIN_SETTING)? + millis(PREDRAIN_SETTING)?;
        Ok(Plan {
            data_dir: absolute(args.data_dir)?,
            nodes,
            cores,
            port: args.port,
            kafka_port: args.kafka.then_some(kafka_port),
            gateway_port: args.gateway.then_some(gateway_port),
            origins: args.allow_origin,
            ready_file: args.ready_file.map(absolute).transpose()?,
            demo,
            token_ttl: args.token_ttl,
            has_logs: !args.memory,
            broker_settings,
            drain,
        })
    }

    /// A broker's client port; 0 for any.
    pub fn client_port(&self, node: Node) -> u16 {
        if self.port == 0 { 0 } else { self.port + 2 * node.0 }
    }

    /// A broker's metrics (TCP) and peer (UDP) port; 0 for any.
    pub fn second_port(&self, node: Node) -> u16 {
        if self.port == 0 { 0 } else { self.client_port(node) + 1 }
    }

    /// A broker's Kafka port, if it has a listener; 0 for any.
    pub fn kafka_port(&self, node: Node) -> Option<u16> {
        self.kafka_port.map(|first| if first == 0 { 0 } else { first + node.0 })
    }

    pub fn has_kafka(&self) -> bool {
        self.kafka_port.is_some()
    }

    /// Checks that the ports are free, to give a clear error. Another process may still take one afterwards.
    ///
    /// # Errors
    /// `Other` that names the port and what to do.
    pub fn check_ports(&self) -> Outcome {
        let taken = |flag: &str, protocol: &str, port: u16, error: std::io::Error| {
            Failure::other(format!(
                "{protocol} port {port} on 127.0.0.1 cannot be used: {error}. Choose another with {flag}, or {flag} 0"
            ))
        };
        let kafka = Node::all(self.nodes).filter_map(|node| Some(("--kafka-port", self.kafka_port(node)?)));
        for (flag, port) in kafka.chain(self.gateway_port.map(|port| ("--gateway-port", port))) {
            bind_soon(|| TcpListener::bind((Ipv4Addr::LOCALHOST, port)))
                .map_err(|error| taken(flag, "TCP", port, error))?;
        }
        if self.port == 0 {
            return Ok(());
        }
        let seconds = || Node::all(self.nodes).map(|node| self.second_port(node));
        let clients = Node::all(self.nodes).map(|node| self.client_port(node));
        for port in clients.chain(seconds().filter(|_| self.nodes > 1)) {
            bind_soon(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)))
                .map_err(|error| taken("--port", "UDP", port, error))?;
        }
        for port in [self.port].into_iter().chain(seconds()) {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port))
                .map_err(|error| taken("--port", "TCP", port, error))?;
        }
        Ok(())
    }
}

/// Tries twice, because the kernel releases a killed broker's port shortly after the process is gone.
fn bind_soon<T>(bind: impl Fn() -> std::io::Result<T>) -> std::io::Result<T> {
    bind().or_else(|_| {
        std::thread::sleep(Duration::from_millis(500));
        bind()
    })
}

/// A directory cannot shrink, because its shards would stay on the missing brokers.
fn node_count(requested: Option<u16>, data_dir: &Path) -> Outcome<u16> {
    let last = Node::all(NODES_MAX).filter(|node| data_dir.join(node.name("broker")).is_dir()).last();
    let existing = last.map_or(1, |node| node.0 + 1);
    match requested {
        Some(nodes) if nodes < existing => Err(Failure::usage(format!(
            "{} holds the data of {existing} brokers; pass --nodes {existing}, or choose another --data-dir",
            data_dir.display()
        ))),
        _ => Ok(requested.unwrap_or(existing)),
    }
}

fn allowed_cpus() -> Outcome<Vec<usize>> {
    let allowed =
        sched_getaffinity(None).map_err(|error| Failure::other(format!("cannot list the CPUs: {error}")))?;
    // A cgroup's quota may be lower than the number of CPUs.
    let quota = std::thread::available_parallelism().map_or(usize::MAX, usize::from);
    Ok((0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).take(quota).collect())
}

/// An equal share of `cpus` for each broker, and at least one CPU.
fn divide(cpus: &[usize], nodes: u16) -> Vec<String> {
    let shares = cpus.chunks_exact((cpus.len() / usize::from(nodes)).max(1)).cycle().take(nodes.into());
    shares.map(|share| share.iter().map(|cpu| format!("{cpu}-{cpu}")).collect::<Vec<_>>().join(",")).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        dev: DevArgs,
    }

    fn plan(arguments: &[&str]) -> Result<Plan, String> {
        let line =
            Line::try_parse_from(["dev"].iter().chain(arguments)).map_err(|error| error.to_string())?;
        Plan::new(line.dev).map_err(|failure| failure.message)
    }

    #[test]
    fn paths_are_absolute_and_defaults_are_those_of_development() {
        let plan = plan(&[]).unwrap();
        assert!(plan.data_dir.is_absolute() && plan.data_dir.ends_with("felix-data"));
        assert_eq!((plan.port, plan.second_port(Node(0))), (5_000, 5_001));
        assert_eq!(plan.broker_settings["sub_queue_policy"], "block");
        assert_eq!(plan.drain, Duration::from_secs(5));
        assert_eq!((plan.demo, plan.has_logs), (None, true));
    }

    #[test]
    fn brokers_share_cpus_only_when_there_are_too_few() {
        assert_eq!(divide(&[0, 1, 2, 4, 5], 2), ["0-0,1-1", "2-2,4-4"]);
        assert_eq!(divide(&[2, 3], 3), ["2-2", "3-3", "2-2"]);
    }

    #[test]
    fn a_directory_keeps_its_brokers_and_their_ports_must_exist() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("broker-2")).unwrap();
        let with =
            |flags: &[&str]| plan(&[&["--data-dir", directory.path().to_str().unwrap()], flags].concat());
        assert_eq!(with(&[]).unwrap().nodes, 3);
        assert_eq!(with(&["--nodes", "5"]).unwrap().second_port(Node(4)), 5_009);
        assert!(with(&["--nodes", "2"]).unwrap_err().contains("--nodes 3"));
        assert!(with(&["--port", "65531"]).unwrap_err().contains("too high"));
        assert!(plan(&["--nodes", "0"]).is_err());
    }

    #[test]
    fn each_broker_gets_the_next_kafka_port() {
        let third =
            |flags: &[&str]| plan(&[&["--nodes", "3"], flags].concat()).map(|plan| plan.kafka_port(Node(2)));
        assert_eq!(third(&[]), Ok(None));
        assert_eq!(third(&["--kafka"]), Ok(Some(9_094)));
        assert_eq!(third(&["--kafka", "--port", "0"]), Ok(Some(0)));
        assert!(third(&["--kafka", "--kafka-port", "65534"]).unwrap_err().contains("too high"));
        assert!(third(&["--kafka", "--memory"]).is_err());
    }

    #[test]
    fn a_broker_without_logs_shows_no_demonstration() {
        assert!(!plan(&["--memory"]).unwrap().has_logs);
        assert!(plan(&["--memory", "--demo"]).is_err(), "half of it is a durable stream");
    }

    #[test]
    fn settings_of_the_broker_pass_through_and_own_ones_are_refused() {
        let plan_of = |value: &str| plan(&["--set", value]);
        let passed = plan_of("spin-us=0").unwrap();
        assert_eq!(passed.broker_settings["spin_us"], "0");
        assert_eq!(plan_of("shutdown_drain_timeout_ms=700").unwrap().drain, Duration::from_millis(700));
        assert!(plan_of("shutdown_drain_timeout_ms=x").is_err());
        assert!(plan_of("quic_bind=0.0.0.0:1").unwrap_err().contains("`felix dev` sets"));
        assert!(plan_of("spin_us").is_err());
    }

    #[test]
    fn a_taken_port_is_named_with_what_to_do() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port().to_string();
        let message = plan(&["--port", &port]).unwrap().check_ports().unwrap_err().message;
        assert!(message.contains(&port) && message.contains("--port"), "{message}");
        assert!(plan(&["--port", "0"]).unwrap().check_ports().is_ok());
        assert!(plan(&["--port", "65535"]).is_err());
    }
}
