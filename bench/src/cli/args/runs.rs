//! Arguments of the commands that save their results. Scope: read once at start.
//! Not here: what the commands do (`runs`).

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::campaign::{Hosts, Saving, built_in};
use crate::shape::Storage;
use crate::sweep::Knob;
use crate::values;
use clap::builder::ArgPredicate;

/// Where a run happens and where its folder goes.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PlaceArgs {
    /// Trials per cell.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub trials: u32,
    /// Time to measure in each trial, instead of the shape's.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    pub duration: Option<f64>,
    /// CPUs of the server, such as 0,2-3. `auto`, the default on hosts, is all that generate no load.
    #[arg(long, value_name = "LIST", default_value = "0")]
    #[arg(default_value_if("broker_hosts", ArgPredicate::IsPresent, "auto"))]
    pub server_cores: String,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 1)]
    pub cpu: usize,
    /// Directory for durable streams; temporary files are removed afterwards.
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub data_dir: PathBuf,
    /// Record size, instead of the shape's.
    #[arg(long, value_parser = values::size::<u32>)]
    pub size: Option<u32>,
    /// Records per batch, instead of the shape's.
    #[arg(long, value_name = "RECORDS")]
    pub batch: Option<u32>,
    /// Durability, instead of the shape's.
    #[arg(long, value_enum)]
    pub storage: Option<Storage>,
    #[command(flatten)]
    pub shared: SharedArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SharedArgs {
    #[command(flatten)]
    pub saving: Saving,
    /// Broker setting as key=value; may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
    pub settings: Vec<(String, String)>,
    /// Cores of each broker, instead of one for each of its CPUs. If they outnumber the CPUs, they share them.
    #[arg(long, value_name = "COUNT")]
    pub broker_cores: Option<u32>,
    #[command(flatten)]
    pub hosts: Hosts,
}

fn setting(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected key=value")?;
    if key.is_empty() { Err("the key is empty".to_owned()) } else { Ok((key.to_owned(), value.to_owned())) }
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RunArgs {
    /// Built-in shape (canonical, unacked, small, fanout, connections, clients, subscribers) or path to a shape file.
    pub shape: String,
    #[command(flatten)]
    pub place: PlaceArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CampaignArgs {
    #[arg(value_name = "CAMPAIGN", help = format!("Campaign file (TOML), or one of {}", built_in::names()))]
    pub file: PathBuf,
    /// TOML file whose top-level keys replace the campaign's, such as trials and mtu.
    #[arg(long, value_name = "FILE")]
    pub site: Option<PathBuf>,
    /// Run only the cells whose names start with this; may be repeated.
    #[arg(long = "cell", value_name = "PREFIX")]
    pub cells: Vec<String>,
    /// Only list the cells and the expected time, after checking the file and the settings of new brokers. Hosts, agents
    /// and running brokers are not checked.
    #[arg(long)]
    pub list: bool,
    /// Run each cell once, for two seconds, to try the setup.
    #[arg(long)]
    pub quick: bool,
    /// Trials per cell, instead of the campaign's.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub trials: Option<u32>,
    /// Time to measure in each trial, instead of the campaign's.
    #[arg(long, value_name = "TIME", value_parser = values::seconds)]
    pub duration: Option<f64>,
    /// The nats-server binary for the NATS pairs, 2.14 or later [default: FELIX_NATS_SERVER, or the one on PATH].
    #[arg(long, value_name = "FILE")]
    pub nats_server: Option<PathBuf>,
    /// Send the lines of this file in application cells, instead of generated JSON. The first 2 MiB are repeated.
    #[arg(long, value_name = "FILE")]
    pub payloads: Option<PathBuf>,
    /// Alternate each Felix cell with the felix-broker of another build in this directory.
    #[arg(long, value_name = "DIR")]
    pub baseline: Option<PathBuf>,
    #[command(flatten)]
    pub shared: SharedArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CompareRunsArgs {
    /// Results directory of the baseline.
    pub a: PathBuf,
    /// Results directory of the run to evaluate.
    pub b: PathBuf,
    /// Print one line of JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SweepArgs {
    /// Parameter to vary. `cores` tries the first one, two and so on of --server-cores.
    #[arg(value_enum, default_value = "layout")]
    pub knob: Knob,
    /// Built-in shape or path to a shape file. `clients` and `subscribers` have many SDK clients.
    #[arg(long, default_value = "canonical")]
    pub shape: String,
    #[command(flatten)]
    pub place: PlaceArgs,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PreflightArgs {
    /// CPUs that the servers and the load will use.
    #[arg(long, value_name = "LIST", default_value = "0-1")]
    pub cpus: String,
    /// Largest UDP payload to test.
    #[arg(long, default_value_t = 8_900, value_parser = values::size::<u16>)]
    pub mtu: u16,
    /// Directory on the disk to test; without it the disk test is skipped.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Print one line of JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct AgentArgs {
    /// Address to listen on for a driver.
    #[arg(long, value_name = "HOST:PORT", value_parser = felix_wire::text::socket_addr)]
    pub listen: SocketAddr,
    /// File with the secret shared with the driver, at least 16 characters.
    #[arg(long, value_name = "FILE")]
    pub token_file: PathBuf,
    /// CPU for the load generator.
    #[arg(long, default_value_t = 0)]
    pub cpu: usize,
}
