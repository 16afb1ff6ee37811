//! `felix bridge`: copies listed streams to another cluster, exactly once and with an audit trail. Scope: per command.
//! Invariants: the destination's last record says where to continue; no record is sent before its intent is in the audit
//! stream; a failure of the kind `Conflict` stops a pair until its cause is gone, and any other is transient.

mod agent;
mod audit;
mod checkpoint;
mod copy;
mod due;
mod file;
mod groups;
mod link;
mod locate;
mod losses;
mod monitor;
mod placed;
mod promote;
mod recover;
mod settings;
mod side;
mod state;
mod status;
mod tombstones;
mod upkeep;
mod verify;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use felix_process::input;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::moment;
use felix_sdk_tools::output::OutputArgs;
use felix_sdk_tools::runtime::on_runtime;
use felix_sdk_tools::settings::TargetArgs;
use felix_wire::text;
use futures::{StreamExt, TryStreamExt};

use self::audit::Trail;
use self::file::{BridgeFile, Pair};
use self::side::Side;

/// Lookups in flight at once for one pair. Each may hold a record.
const LOOKUPS_AT_ONCE: usize = 16;
/// How long one step may take before its cluster counts as unreachable.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Copy the listed streams until interrupted
    Run {
        /// The bridge's TOML file
        file: PathBuf,
        /// Serve /metrics, /live and /ready at this address, instead of the file's `listen`
        #[arg(long, value_name = "ADDRESS", value_parser = text::socket_addr)]
        listen: Option<SocketAddr>,
    },
    /// Show each pair's lag, and why it has stopped (exit status 1 if a destination has lost records)
    Status(Selection),
    /// Check the destination against the audit trail and the source (exit status 1 if they differ)
    Verify {
        #[command(flatten)]
        selection: Selection,
        /// Check only what was copied since this time, or in this last period, such as 7d
        #[arg(long, value_name = "TIME", value_parser = moment::past)]
        since: Option<SystemTime>,
    },
    /// End the copying for good, so that applications can continue at the destination
    Promote {
        #[command(flatten)]
        selection: Selection,
        /// First wait this long for the agent to copy everything, and promote nothing if it has not
        #[arg(long, value_name = "DURATION", value_parser = input::duration)]
        wait: Option<Duration>,
    },
    /// After a failover, publish to the destination the records that the source could not send in time
    Recover(Selection),
    /// Let stopped pairs continue, accepting lost or foreign records and recreated streams
    Resume {
        #[command(flatten)]
        selection: Selection,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct Selection {
    /// The bridge's TOML file
    file: PathBuf,
    /// Only the pair with this source or destination; may be repeated
    #[arg(long = "stream", value_name = "NAME")]
    streams: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
}

/// The two clusters and the pairs that a command works on.
struct Bridge {
    source: Arc<Side>,
    destination: Side,
    pairs: Vec<Pair>,
    trail: Trail,
    copies_groups: bool,
    copies_settings: bool,
    listen: Option<SocketAddr>,
}

impl Verb {
    fn output(&self) -> OutputArgs {
        match self {
            Verb::Run { .. } => OutputArgs::default(),
            Verb::Status(selection)
            | Verb::Recover(selection)
            | Verb::Verify { selection, .. }
            | Verb::Promote { selection, .. }
            | Verb::Resume { selection, .. } => selection.output,
        }
    }

    pub fn run(self, target: &TargetArgs) -> Outcome {
        if *target != TargetArgs::default() {
            return Err(Failure::usage(
                "put the connection options in the file's [source] and [destination] tables",
            ));
        }
        let format = self.output().output;
        on_runtime(async {
            match self {
                Verb::Run { file, listen } => agent::run(BridgeFile::load(&file)?, listen).await,
                Verb::Status(selection) => status::run(&selection.load()?, format).await,
                Verb::Verify { selection, since } => verify::run(&selection.load()?, since, format).await,
                Verb::Promote { selection, wait } => promote::promote(&selection.load()?, wait, format).await,
                Verb::Recover(selection) => recover::run(&selection.load()?, format).await,
                Verb::Resume { selection, yes } => promote::resume(&selection.load()?, yes, format).await,
            }
        })
    }
}

impl Selection {
    fn load(&self) -> Outcome<Bridge> {
        let mut bridge = BridgeFile::load(&self.file)?;
        bridge.destination.check()?;
        if let Some(name) = self.streams.iter().find(|name| !bridge.pairs.iter().any(|pair| pair.has(name))) {
            return Err(Failure::usage(format!(
                "{} does not list `{}`",
                self.file.display(),
                text::excerpt(name)
            )));
        }
        bridge.pairs.retain(|pair| self.streams.is_empty() || self.streams.iter().any(|name| pair.has(name)));
        Ok(bridge)
    }
}

/// A failure that needs an operator.
fn stopped(reason: impl Into<String>) -> Failure {
    Failure::new(Kind::Conflict, reason)
}

/// Limits a step to [`STEP_TIMEOUT`], and names `what` it talks to in its failures.
async fn step<T, E: Into<Failure>>(what: &str, work: impl Future<Output = Result<T, E>>) -> Outcome<T> {
    let silent = || Failure::new(Kind::Unreachable, format!("no response for {} s", STEP_TIMEOUT.as_secs()));
    let outcome = tokio::time::timeout(STEP_TIMEOUT, Box::pin(work)).await;
    outcome
        .map_or_else(|_| Err(silent()), |done| done.map_err(Into::into))
        .map_err(|failure| failure.while_doing(what))
}

/// Runs a few lookups at a time, and returns their results in order.
async fn each<I, T>(
    items: impl IntoIterator<Item = I>,
    lookup: impl AsyncFn(I) -> Outcome<T>,
) -> Outcome<Vec<T>> {
    futures::stream::iter(items).map(|item| lookup(item)).buffered(LOOKUPS_AT_ONCE).try_collect().await
}

fn unix_ms(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn now_ms() -> u64 {
    unix_ms(SystemTime::now())
}

fn show_ms(at_ms: u64) -> String {
    moment::show(UNIX_EPOCH + Duration::from_millis(at_ms))
}
