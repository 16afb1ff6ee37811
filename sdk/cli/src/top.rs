//! `felix top`: the load of a cluster, live on a terminal or as one snapshot. Scope: per command.
//! Owns: the requests to the control plane.
//! Not here: the columns (`tables`), keys and drawing (`screen`).

mod screen;
mod tables;

use std::io::{self, IsTerminal};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use clap::Args;
use felix_control::{ClusterHealth, ClusterLoad};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, print_line};
use serde::Serialize;

use super::commands::Context;

/// Brokers report at the same interval.
const REFRESH: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Args)]
pub struct TopArgs {
    /// Print one snapshot and exit; implied by --output json, or if standard output is not a terminal
    #[arg(long)]
    once: bool,
    /// Most shards, streams and groups to list
    #[arg(long, value_name = "N", default_value_t = 50)]
    limit: u32,
    #[command(flatten)]
    pub output: OutputArgs,
}

/// The responses of one refresh.
#[derive(Serialize)]
struct Snapshot {
    #[serde(flatten)]
    load: ClusterLoad,
    /// Absent unless the caller may view the cluster.
    health: Option<ClusterHealth>,
    #[serde(skip)]
    requested: Instant,
}

impl TopArgs {
    /// # Errors
    /// If the first request fails. Later failures are shown on the screen and retried.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        let snapshot = Snapshot::fetch(&api, self.limit)?;
        if context.format == Format::Json {
            return context.format.one(&snapshot);
        }
        if self.once || !io::stdout().is_terminal() {
            return snapshot.print();
        }
        let updates = poll(api, self.limit);
        felix_sdk_tools::runtime::on_runtime(async {
            let interrupt = felix_sdk_tools::interrupt::first()?;
            screen::show(&snapshot, &updates, &interrupt)
                .map_err(|error| Failure::other(format!("cannot use the terminal: {error}; try --once")))
        })
    }
}

impl Snapshot {
    fn fetch(api: &Api, limit: u32) -> Outcome<Snapshot> {
        let requested = Instant::now();
        let load: ClusterLoad = api.query(&["v1", "cluster", "load"], &format!("top={limit}"))?;
        let health = load.brokers.as_ref().map(|_| api.get(&["v1", "cluster", "health"])).transpose()?;
        Ok(Snapshot { load, health, requested })
    }

    fn print(&self) -> Outcome {
        print_line(&tables::summary(self).0)?;
        for table in tables::all(self).iter().filter(|table| !table.rows.is_empty()) {
            print_line("")?;
            Format::Table.rows(&table.rows, table.headers, |row| row.cells.clone())?;
            if table.total > table.rows.len() {
                print_line(&format!("({} more; raise --limit)", table.total - table.rows.len()))?;
            }
        }
        Ok(())
    }
}

/// Fetches on another thread, so that a slow request cannot delay the keys.
fn poll(api: Api, limit: u32) -> Receiver<Outcome<Snapshot>> {
    let (sender, updates) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let mut began = Instant::now();
        loop {
            std::thread::sleep(REFRESH.saturating_sub(began.elapsed()));
            began = Instant::now();
            if sender.send(Snapshot::fetch(&api, limit)).is_err() {
                return;
            }
        }
    });
    updates
}
