//! `felix node drain`: starts a drain and follows it.

use std::time::{Duration, Instant};

use clap::Args;
use felix_control::{DrainStatus, Node};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, confirm, remark};
use ureq::http::Method;

use crate::commands::loss;
use crate::commands::placement::show_items;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a drain may stay blocked, or the control plane silent. A broker or felix-ctrl restarts well within it.
const PATIENCE: Duration = Duration::from_secs(15);
/// The most shards that a drain's status lists.
const CHECKED_MAX: usize = 1_000;

#[derive(Clone, Debug, Args)]
pub struct DrainArgs {
    /// Broker id, as shown by `felix node ls`
    node_id: String,
    /// Show progress until the broker has no shards. Refuses to start if any shard cannot move
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this long, such as 30m; the drain continues [default: no limit]
    #[arg(long, requires = "wait", value_name = "TIME", value_parser = felix_process::input::positive_duration)]
    timeout: Option<Duration>,
    /// Start even if some shards cannot move or would span fewer zones
    #[arg(long)]
    force: bool,
    /// Skip the confirmation prompt of --force, or of in-memory shards, which lose their records
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Lists the in-memory shards that lose their records when they leave a broker.
pub fn warn_of_memory_loss(api: &Api, node_id: &str) {
    let node_id = node_id.to_owned();
    match loss::read_briefly(api, move |api| api.get::<DrainStatus>(&["v1", "nodes", &node_id, "drain"])) {
        Ok(status) => _ = list_memory_loss(&status),
        Err(failure) if failure.kind == Kind::NotFound => {}
        Err(failure) => {
            remark(&format!(
                "warning: any in-memory shards lose their records ({})",
                loss::unknown(&failure.message)
            ));
        }
    }
}

/// Returns whether any shard loses its records, or may do so.
fn list_memory_loss(status: &DrainStatus) -> bool {
    let losing = Vec::from_iter(status.items.iter().filter(|item| item.reason.contains("restarts empty")));
    losing.iter().for_each(|item| remark(&format!("warning: {}: {}", item.key, item.reason)));
    let is_partial = status.items.len() >= CHECKED_MAX && status.remaining > status.items.len();
    if is_partial {
        remark(&format!(
            "only {CHECKED_MAX} of {} shards were checked for records in memory",
            status.remaining
        ));
    }
    is_partial || !losing.is_empty()
}

impl DrainArgs {
    pub fn run(&self, format: Format, api: &Api) -> Outcome {
        let route = ["v1", "nodes", &self.node_id, "drain"];
        let status: DrainStatus = api.get(&route)?;
        if (list_memory_loss(&status) || self.force) && !status.draining {
            confirm(&format!("drain `{}`, whose in-memory shards restart empty", self.node_id), self.yes)?;
        }
        let node: Node =
            api.write(&Method::POST, &route, &format!("strict={}&force={}", self.wait, self.force))?;
        if self.wait {
            self.follow(format, || api.get(&route))?;
            remark(&format!("{} has no shards and can be stopped", self.node_id));
            if format == Format::Table {
                return Ok(());
            }
        } else if let Ok(status) = api.get::<DrainStatus>(&route)
            && let Some(item) = status.items.iter().find(|item| item.is_stuck())
        {
            remark(&format!(
                "warning: {} cannot move: {}; see `felix placement plan`",
                item.key, item.reason
            ));
        }
        format.one(&node)
    }

    fn follow(&self, format: Format, read: impl Fn() -> Outcome<DrainStatus>) -> Outcome {
        let started = Instant::now();
        let (mut progress_at, mut shown_at) = (started, None::<Instant>);
        loop {
            match read() {
                Err(failure) if failure.kind != Kind::Unreachable || progress_at.elapsed() > PATIENCE => {
                    return Err(failure);
                }
                Err(_) => {}
                Ok(status) if status.remaining == 0 => return Ok(()),
                Ok(status) => {
                    // Blocked shards come first in the list.
                    let blocked = status.items.last().is_some_and(|item| item.is_stuck());
                    if !blocked {
                        progress_at = Instant::now();
                    }
                    let stopped = match () {
                        () if !status.draining => Some((Kind::Other, "the broker is no longer draining")),
                        () if progress_at.elapsed() > PATIENCE => {
                            Some((Kind::Refused, "the drain is blocked"))
                        }
                        () if self.timeout.is_some_and(|limit| started.elapsed() > limit) => {
                            Some((Kind::Other, "--timeout passed, and the drain continues"))
                        }
                        () => None,
                    };
                    if let Some((kind, why)) = stopped {
                        if format == Format::Table {
                            show_items(&status.items)?;
                        }
                        return Err(Failure::new(kind, format!("{why}; {}", self.describe(&status))));
                    }
                    if format == Format::Table && shown_at.is_none_or(|at| at.elapsed() > PROGRESS_INTERVAL) {
                        remark(&self.describe(&status));
                        shown_at = Some(Instant::now());
                    }
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn describe(&self, status: &DrainStatus) -> String {
        let next = status
            .items
            .first()
            .map_or("deleting old replicas".to_owned(), |item| format!("{}: {}", item.key, item.reason));
        let copy = status.copy.map(|copy| format!("; copies: {copy}")).unwrap_or_default();
        format!("{} still has {} shard(s) ({next}){copy}", self.node_id, status.remaining)
    }
}
