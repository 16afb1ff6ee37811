//! What `felix dev` was asked for, checked and made absolute. Scope: once, before anything is started.
//! Invariants: settings that `felix dev` decides itself cannot be set from outside; nothing is written here.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use felix_wire::input::{self, TimeUnit};

use crate::cli::failure::{Failure, Outcome};

/// Client port when none is given, as the broker's own default.
const DEFAULT_PORT: u16 = 5_000;
/// Broker settings that `felix dev` decides.
const OWN_SETTINGS: [&str; 11] = [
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
/// Broker settings in which development differs from the broker's own defaults: a stream is usable at once after it
/// was made, nothing is dropped for a slow reader, Ctrl-C ends soon, acknowledged means durable, and files are small.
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
    /// CPUs the broker serves on, such as 0,2-3; `auto` takes all it may use
    #[arg(long, value_name = "LIST", default_value = "auto")]
    cores: String,
    /// Broker (UDP) and control plane (TCP) port; metrics use the next port. 0 picks free ports
    #[arg(long, default_value_t = DEFAULT_PORT, value_parser = clap::value_parser!(u16).range(..=65_534))]
    port: u16,
    /// Once ready, write the addresses and credential paths to this JSON file
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// Run a demo and exit: publish a file and verify every byte, first in memory, then on disk while the
    /// broker is killed and restarted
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

/// See the module.
#[derive(Clone, Debug)]
pub struct Plan {
    pub data_dir: PathBuf,
    pub cores: String,
    /// 0: any free ones.
    pub port: u16,
    pub ready_file: Option<PathBuf>,
    /// The file of the demonstration, when one is wanted.
    pub demo: Option<PathBuf>,
    pub token_ttl: Duration,
    /// The broker has a folder for logs.
    pub has_logs: bool,
    /// Settings of the broker, by key.
    pub broker_settings: BTreeMap<String, String>,
    /// How long the broker may take to drain.
    pub drain: Duration,
}

impl Plan {
    /// # Errors
    /// `Usage` for what cannot work.
    pub fn new(args: DevArgs) -> Outcome<Plan> {
        let absolute = |path: PathBuf| {
            std::path::absolute(&path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
        };
        if let Some(warning) = input::settings::cores_warning(&args.cores) {
            crate::cli::output::remark(&format!("warning: {warning}"));
        }
        let own = || std::env::current_exe().map_err(|error| Failure::other(error.to_string()));
        let demo = match (args.demo, args.demo_file) {
            (false, _) => None,
            (true, Some(path)) => Some(absolute(path)?),
            (true, None) => Some(own()?),
        };
        let mut broker_settings: BTreeMap<String, String> =
            DEV_SETTINGS.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        broker_settings.extend(args.set);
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
            cores: args.cores,
            port: args.port,
            ready_file: args.ready_file.map(absolute).transpose()?,
            demo,
            token_ttl: args.token_ttl,
            has_logs: !args.memory,
            broker_settings,
            drain,
        })
    }

    /// The port of the broker's metrics; 0 for any.
    pub fn metrics_port(&self) -> u16 {
        if self.port == 0 { 0 } else { self.port + 1 }
    }

    /// Looks whether the ports are free, so that a taken one is said clearly. Somebody may still be faster.
    ///
    /// # Errors
    /// `Other` that names the port and what to do.
    pub fn check_ports(&self) -> Outcome {
        let taken = |protocol: &str, port: u16, error: std::io::Error| {
            Failure::other(format!(
                "{protocol} port {port} on 127.0.0.1 cannot be used: {error}. Choose another with --port, or --port 0"
            ))
        };
        if self.port == 0 {
            return Ok(());
        }
        let (client, metrics) = (self.port, self.metrics_port());
        // The kernel releases a killed broker's port shortly after the process is gone.
        let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, client));
        if bind().is_err() {
            std::thread::sleep(Duration::from_millis(500));
        }
        bind().map_err(|error| taken("UDP", client, error))?;
        for port in [client, metrics] {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| taken("TCP", port, error))?;
        }
        Ok(())
    }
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
        assert_eq!((plan.port, plan.metrics_port()), (5_000, 5_001));
        assert_eq!(plan.broker_settings["sub_queue_policy"], "block");
        assert_eq!(plan.drain, Duration::from_secs(5));
        assert_eq!((plan.demo, plan.has_logs), (None, true));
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
