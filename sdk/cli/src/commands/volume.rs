//! `felix volume`: the brokers' storage directories, and moving shards between them.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use felix_control::storage::{VolumeAction, VolumeMoveView, VolumeRequest, VolumeView};
use felix_control::{AssignmentKey, Page};
use felix_sdk_tools::api::encode;
use felix_sdk_tools::output::{or_dash, show_bytes, show_roughly};

use super::placement::key_of;
use super::{Api, Context, Failure, Format, Kind, Outcome, OutputArgs, remark};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long moves may stay blocked, or the broker or the control plane silent. Either restarts well within it.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List the volumes, with their free space and shards
    Ls(Brokers),
    /// List the moves between volumes that are running or planned
    Moves(Brokers),
    /// Move every shard off a volume and keep new ones away, so that its drive can be removed
    Drain {
        #[command(flatten)]
        volume: Volume,
        #[command(flatten)]
        options: Options,
    },
    /// End a drain, so that the volume takes shards again
    Undrain {
        #[command(flatten)]
        volume: Volume,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Even out the shards over each broker's volumes, as after adding a drive
    Balance {
        /// Only the volumes of this broker
        #[arg(long, value_name = "ID")]
        node: Option<String>,
        #[command(flatten)]
        options: Options,
    },
    /// Move one shard to another volume of a broker that holds it
    Move {
        /// Stream, or cache with --cache
        name: String,
        /// Shard number, counted from 0
        shard: u32,
        /// NAME is a cache
        #[arg(long)]
        cache: bool,
        /// Broker whose replica moves
        #[arg(long, value_name = "ID")]
        node: String,
        /// Destination, as shown by `felix volume ls`
        #[arg(long, value_name = "PATH")]
        to: String,
        #[command(flatten)]
        options: Options,
    },
    /// Stop what `balance` and `move` have started. Unfinished shards stay where they are
    Cancel(Brokers),
}

#[derive(Clone, Debug, Args)]
pub struct Brokers {
    /// Only this broker
    #[arg(long, value_name = "ID")]
    node: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Args)]
pub struct Volume {
    /// Broker id, as shown by `felix volume ls`
    node_id: String,
    /// Volume, as shown by `felix volume ls`
    path: String,
}

#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Show the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Show progress until the shards have moved
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Stop waiting after this long, such as 30m; the moves continue [default: no limit]
    #[arg(long, requires = "wait", value_name = "TIME", value_parser = felix_process::input::positive_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    output: OutputArgs,
}

impl Verb {
    /// # Errors
    /// The control plane's error, or moves that do not finish.
    pub fn run(self, context: &Context) -> Outcome {
        let (api, format) = (&Api::of(&context.settings)?, context.format);
        let request =
            |action, node_id, volume| VolumeRequest { action, node_id, volume, shard: None, dry_run: false };
        match self {
            Verb::Ls(Brokers { node, .. }) => {
                let volumes = list(api, node.as_deref())?;
                if volumes.is_empty() && format == Format::Table {
                    remark(
                        "no broker has reported a volume; a broker needs storage_dir or data_dir to have one",
                    );
                }
                show(format, &volumes)
            }
            Verb::Moves(Brokers { node, .. }) => show_moves(format, &moves(api, node.as_deref())?),
            Verb::Drain { volume: Volume { node_id, path }, options } => {
                options.run(api, format, request(VolumeAction::Drain, Some(node_id), Some(path)))
            }
            Verb::Balance { node, options } => {
                options.run(api, format, request(VolumeAction::Balance, node, None))
            }
            Verb::Move { name, shard, cache, node, to, options } => {
                let shard = Some(key_of(context, name, shard, cache)?);
                options.run(
                    api,
                    format,
                    VolumeRequest { shard, ..request(VolumeAction::Move, Some(node), Some(to)) },
                )
            }
            Verb::Undrain { volume: Volume { node_id, path }, .. } => {
                let left = order(api, &request(VolumeAction::Undrain, Some(node_id), Some(path)))?;
                show_rest(format, "done; the volume is no longer being drained", &left)
            }
            Verb::Cancel(Brokers { node, .. }) => {
                let left = order(api, &request(VolumeAction::Cancel, node, None))?;
                show_rest(format, "cancelled `move` and `balance`; a drain ends only with `undrain`", &left)
            }
        }
    }
}

/// What a command still waits for.
struct Remaining {
    summary: String,
    /// Why nothing is advancing.
    obstacle: Option<String>,
}

impl Options {
    fn run(&self, api: &Api, format: Format, request: VolumeRequest) -> Outcome {
        let request = VolumeRequest { dry_run: self.dry_run, ..request };
        let mut planned = order(api, &request)?;
        planned.retain(|volume_move| concerns(&request, volume_move));
        show_moves(format, &planned)?;
        if self.dry_run {
            remark("dry run: nothing was changed");
        } else if self.wait {
            self.follow(api, &request)?;
            let drained = request.action == VolumeAction::Drain;
            remark(if drained { "the volume is empty, and can be removed from storage_dir" } else { "done" });
        } else if !planned.is_empty() {
            remark("started; `felix volume moves` shows the progress");
        }
        Ok(())
    }

    fn follow(&self, api: &Api, request: &VolumeRequest) -> Outcome {
        let started = Instant::now();
        let (mut progress_at, mut shown_at) = (started, started);
        loop {
            let Remaining { summary, obstacle } = match remaining(api, request) {
                Ok(None) => return Ok(()),
                Ok(Some(remaining)) => remaining,
                Err(failure) if failure.kind != Kind::Unreachable || progress_at.elapsed() > PATIENCE => {
                    return Err(failure);
                }
                Err(_) => Remaining {
                    summary: "waiting for the control plane".into(),
                    obstacle: Some(String::new()),
                },
            };
            match obstacle {
                None => progress_at = Instant::now(),
                Some(why) if progress_at.elapsed() > PATIENCE => {
                    return Err(Failure::new(Kind::Refused, format!("blocked, and still trying: {why}")));
                }
                Some(_) => {}
            }
            if self.timeout.is_some_and(|limit| started.elapsed() > limit) {
                return Err(Failure::new(
                    Kind::Other,
                    format!("--timeout passed, and the moves continue; {summary}"),
                ));
            }
            if shown_at.elapsed() > PROGRESS_INTERVAL {
                remark(&summary);
                shown_at = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn concerns(request: &VolumeRequest, volume_move: &VolumeMoveView) -> bool {
    match request.action {
        VolumeAction::Drain => is_named(request, &volume_move.from),
        VolumeAction::Move => request.shard.as_ref() == Some(&volume_move.key),
        _ => true,
    }
}

fn is_named(request: &VolumeRequest, path: &str) -> bool {
    request.volume.as_ref().is_some_and(|named| std::path::Path::new(path).ends_with(named))
}

/// `None` once the request has been carried out.
fn remaining(api: &Api, request: &VolumeRequest) -> Outcome<Option<Remaining>> {
    let node_id = request.node_id.as_deref();
    let mut left = moves(api, node_id)?;
    left.retain(|volume_move| concerns(request, volume_move));
    let volumes = list(api, node_id)?;
    let named = volumes.iter().find(|volume| is_named(request, &volume.path));
    let blocked = |why: &str| Ok(Some(Remaining { summary: why.to_owned(), obstacle: Some(why.to_owned()) }));
    let is_down = |volume: &VolumeView| {
        volume.state == "unknown"
            && (node_id.is_some() || left.iter().any(|left| left.node_id == volume.node_id))
    };
    if volumes.is_empty() || volumes.iter().any(is_down) {
        return blocked("the broker is down; the moves continue when it is back");
    }
    let Some(first) = left.first() else {
        return match (request.action, named) {
            (VolumeAction::Drain, Some(volume)) if ["ok", "low", "filling"].contains(&&*volume.state) => {
                Err(Failure::new(Kind::Refused, "the drain was ended with `undrain`"))
            }
            (VolumeAction::Drain, Some(volume)) if volume.state != "drained" => blocked(
                "the broker has not reported the volume as empty yet; if this lasts, check `felix volume ls` for a fault \
                 and `felix cluster orphans` for unused logs",
            ),
            (VolumeAction::Move, Some(volume))
                if !request.shard.as_ref().is_some_and(|key| is_on(api, key, volume)) =>
            {
                Err(Failure::new(
                    Kind::Refused,
                    "the move was cancelled, or its destination can no longer take it",
                ))
            }
            _ => Ok(None),
        };
    };
    let bytes =
        left.iter().map(|volume_move| volume_move.size_bytes.saturating_sub(volume_move.copied_bytes)).sum();
    let problem =
        first.problem.as_ref().filter(|_| left.iter().all(|volume_move| volume_move.problem.is_some()));
    Ok(Some(Remaining {
        summary: format!("{} shard(s) and {} left to move", left.len(), show_bytes(bytes)),
        obstacle: problem.map(|problem| format!("{} cannot move: {problem}", first.key)),
    }))
}

/// A shard is on a volume exactly if moving it there would change nothing.
fn is_on(api: &Api, key: &AssignmentKey, volume: &VolumeView) -> bool {
    let (node_id, path) = (Some(volume.node_id.clone()), Some(volume.path.clone()));
    let request = VolumeRequest {
        action: VolumeAction::Move,
        node_id,
        volume: path,
        shard: Some(key.clone()),
        dry_run: true,
    };
    let goes_there =
        |volume_move: &VolumeMoveView| volume_move.key == *key && volume_move.from != volume.path;
    order(api, &request).is_ok_and(|planned| !planned.iter().any(goes_there))
}

fn order(api: &Api, request: &VolumeRequest) -> Outcome<Vec<VolumeMoveView>> {
    Ok(api.post::<Page<VolumeMoveView>>(&["v1", "volume-moves"], request)?.document.items)
}

fn moves(api: &Api, node_id: Option<&str>) -> Outcome<Vec<VolumeMoveView>> {
    api.list(&["v1", "volume-moves"], &of_node(node_id))
}

fn of_node(node_id: Option<&str>) -> String {
    node_id.map(|id| format!("node={}", encode(id))).unwrap_or_default()
}

/// Confirms an order that ends moves, and shows those that continue.
fn show_rest(format: Format, done: &str, left: &[VolumeMoveView]) -> Outcome {
    remark(done);
    if left.is_empty() && format == Format::Table { Ok(()) } else { show_moves(format, left) }
}

fn show_moves(format: Format, moves: &[VolumeMoveView]) -> Outcome {
    if moves.is_empty() && format == Format::Table {
        remark("no shard has to move");
        return Ok(());
    }
    format.rows(
        moves,
        &["SHARD", "NODE", "FROM", "TO", "REASON", "SIZE", "COPIED", "PROBLEM"],
        |volume_move| {
            vec![
                volume_move.key.to_string(),
                volume_move.node_id.clone(),
                volume_move.from.clone(),
                or_dash(volume_move.to.as_ref()),
                volume_move.reason.as_str().to_owned(),
                show_bytes(volume_move.size_bytes),
                show_bytes(volume_move.copied_bytes),
                or_dash(volume_move.problem.as_ref()),
            ]
        },
    )
}

pub(super) fn list(api: &Api, node_id: Option<&str>) -> Outcome<Vec<VolumeView>> {
    api.list(&["v1", "volumes"], &of_node(node_id))
}

pub(super) fn show(format: Format, volumes: &[VolumeView]) -> Outcome {
    let headers = [
        "NODE",
        "PATH",
        "STATE",
        "SIZE",
        "FREE",
        "SHARD_BYTES",
        "LEADERS",
        "REPLICAS",
        "FULL_IN",
        "SCRUB",
        "SCRUB_AGE",
    ];
    let dash = || "-".to_owned();
    format.rows(volumes, &headers, |volume| {
        let is_reported = volume.state != "unknown" || volume.total_bytes > 0;
        let cell = |text: String| if is_reported { text } else { dash() };
        vec![
            volume.node_id.clone(),
            volume.path.clone(),
            volume.state.clone(),
            cell(show_bytes(volume.total_bytes)),
            volume.free_bytes.map_or_else(dash, show_bytes),
            cell(show_bytes(volume.shard_bytes)),
            cell(volume.leaders.to_string()),
            cell(volume.replicas.to_string()),
            volume.full_in_seconds.map_or_else(dash, show_roughly),
            volume.scrub.map_or_else(dash, |scrub| {
                let left =
                    (100 * u128::from(scrub.remaining_bytes)).div_ceil(scrub.total_bytes.max(1).into());
                format!("{}%", 100u128.saturating_sub(left))
            }),
            volume.scrub.map_or_else(dash, |scrub| {
                show_roughly(scrub.age_seconds) + if scrub.overdue { "(overdue)" } else { "" }
            }),
        ]
    })
}
