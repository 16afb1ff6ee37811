//! `felix placement`, `felix shard move` and `felix shard promote`: an operator's control over where shards live.

use clap::{Args, Subcommand};
use felix_control::{
    AssignmentKey, AutoBalance, CopyLimits, MoveAnswer, MoveRequest, PlacementList, PlanItem, ResourceKind,
    ShardView,
};
use felix_process::input;
use felix_sdk_tools::failure::{Failure, Kind};
use serde_json::Value;
use ureq::http::Method;

use super::loss::confirm_loss;
use super::{Api, Context, Format, Outcome, OutputArgs, confirm, joined, or_dash, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// Show the shards that are moving, waiting to move or impossible to place
    Plan(#[command(flatten)] OutputArgs),
    /// Stop starting moves for drains and balancing. Failovers and repairs continue
    Pause(#[command(flatten)] OutputArgs),
    /// Start moves again
    Resume(#[command(flatten)] OutputArgs),
    /// Show whether the cluster moves shards by itself when their load stays uneven, or turn that on or off
    AutoBalance {
        /// The new setting
        #[arg(value_parser = ["on", "off"])]
        state: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show or change how fast shards are copied between brokers
    Limits(LimitsArgs),
    /// Give up a shard that has no usable replica, and restart it empty on another broker
    Abandon {
        #[command(flatten)]
        shard: ShardArgs,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub struct LimitsArgs {
    /// Rate per core, such as 200MiB, or `unlimited`. `auto` returns to `rebuild_bytes_per_sec`, or else to idle capacity
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    bytes_per_sec: Option<Limit<u64>>,
    /// Large shards that a broker receives at a time, or `auto` for two per core
    #[arg(long, value_name = "COUNT", value_parser = parse_copies)]
    copies: Option<Limit<u32>>,
    #[command(flatten)]
    output: OutputArgs,
}

/// A limit's new value, or `None` for `auto`.
#[derive(Clone, Copy, Debug)]
struct Limit<T>(Option<T>);

fn parse_rate(text: &str) -> Result<Limit<u64>, String> {
    match text {
        "auto" => Ok(Limit(None)),
        _ if input::is_unlimited(text) => Ok(Limit(Some(0))),
        _ => input::size(text).map(|rate| Limit(Some(rate))),
    }
}

fn parse_copies(text: &str) -> Result<Limit<u32>, String> {
    match text {
        "auto" => Ok(Limit(None)),
        _ => {
            text.parse().map(|count| Limit(Some(count))).map_err(|_| "expected a number or `auto`".to_owned())
        }
    }
}

/// The shard that an order is about.
#[derive(Clone, Debug, Args)]
pub struct ShardArgs {
    /// Stream, or cache with --cache
    name: String,
    /// Shard number, counted from 0
    shard: u32,
    /// NAME is a cache
    #[arg(long)]
    cache: bool,
    /// Show what would happen and change nothing
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct MoveArgs {
    #[command(subcommand)]
    cancel: Option<MoveVerb>,
    /// Stream, or cache with --cache
    #[arg(required = true)]
    name: Option<String>,
    /// Shard number, counted from 0
    #[arg(required = true)]
    shard: Option<u32>,
    /// Broker that should lead the shard
    #[arg(long, value_name = "NODE", required = true)]
    to: Option<String>,
    /// NAME is a cache
    #[arg(long)]
    cache: bool,
    /// Show what would happen and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt for an in-memory shard, which restarts empty
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Args)]
pub struct PromoteArgs {
    /// Stream, or cache with --cache
    #[arg(required_unless_present = "all")]
    name: Option<String>,
    /// Shard number, counted from 0
    #[arg(required_unless_present = "all")]
    shard: Option<u32>,
    /// NAME is a cache
    #[arg(long)]
    cache: bool,
    /// Every shard that has lost its majority, in every tenant and namespace
    #[arg(long, conflicts_with_all = ["name", "shard", "cache"])]
    all: bool,
    /// Show what would happen and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Accept that acknowledged records may be lost
    #[arg(long, required_unless_present = "dry_run")]
    accept_loss: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Subcommand)]
enum MoveVerb {
    /// Undo a move that has not handed the shard over yet
    Cancel(ShardArgs),
}

impl Verb {
    /// # Errors
    /// The control plane's error.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        let switch = |verb| context.format.one(&api.post_empty::<Value>(&["v1", "placement", verb])?);
        match self {
            Verb::Pause(_) => switch("pause"),
            Verb::Resume(_) => switch("resume"),
            Verb::AutoBalance { state, .. } => {
                let path = ["v1", "placement", "auto-balance"];
                let setting: AutoBalance = match state {
                    Some(state) => api.send(&Method::PUT, &path, &AutoBalance { enabled: state == "on" })?,
                    None => api.get(&path)?,
                };
                context.format.one(&setting)
            }
            Verb::Limits(args) => args.run(context.format, &api),
            Verb::Abandon { shard, yes } => shard.accept_loss(context, &api, "abandon", yes),
            Verb::Plan(_) => {
                let plan: PlacementList<PlanItem> = api.get(&["v1", "placement", "plan"])?;
                if plan.paused {
                    remark("placement is paused; resume it with `felix placement resume`");
                }
                match context.format {
                    Format::Json => context.format.one(&plan),
                    Format::Table => show_items(&plan.items),
                }
            }
        }
    }
}

impl LimitsArgs {
    fn run(&self, format: Format, api: &Api) -> Outcome {
        let path = ["v1", "placement", "limits"];
        let mut limits: CopyLimits = api.get(&path)?;
        if self.bytes_per_sec.is_some() || self.copies.is_some() {
            limits.bytes_per_sec = self.bytes_per_sec.map_or(limits.bytes_per_sec, |Limit(rate)| rate);
            limits.copies = self.copies.map_or(limits.copies, |Limit(count)| count);
            limits = api.send(&Method::PUT, &path, &limits)?;
        }
        if format == Format::Json {
            return format.one(&limits);
        }
        format.rows(&[limits], &["BYTES_PER_SEC", "COPIES"], |limits| {
            let show_rate = |rate| if rate == 0 { "unlimited".to_owned() } else { input::show_size(rate) };
            let cells = [limits.bytes_per_sec.map(show_rate), limits.copies.map(|count| count.to_string())];
            cells.map(|cell| cell.unwrap_or_else(|| "auto".to_owned())).into()
        })
    }
}

impl MoveArgs {
    pub(super) fn run(self, context: &Context, api: &Api) -> Outcome {
        if let Some(MoveVerb::Cancel(shard)) = self.cancel {
            let response =
                order(api, &Method::DELETE, &["v1", "shard-moves"], &shard.key(context)?, shard.dry_run)?;
            return show(context.format, &response);
        }
        let key = key_of(context, self.name.unwrap_or_default(), self.shard.unwrap_or_default(), self.cache)?;
        let destination = self.to.unwrap_or_default();
        let request = |dry_run| {
            let body = MoveRequest { key: key.clone(), destination: destination.clone(), dry_run };
            Ok(api.post::<MoveAnswer>(&["v1", "shard-moves"], &body)?.document)
        };
        let response = confirmed(request, "move", self.dry_run, self.yes)?;
        if !self.dry_run {
            remark("the move has started; follow it with `felix placement plan`");
        }
        show(context.format, &response)
    }
}

impl PromoteArgs {
    pub(super) fn run(self, context: &Context, api: &Api) -> Outcome {
        let Some((name, shard)) = self.name.clone().zip(self.shard) else {
            return self.run_all(context, api);
        };
        let shard = ShardArgs { name, shard, cache: self.cache, dry_run: self.dry_run, output: self.output };
        shard.accept_loss(context, api, "promote", self.yes)
    }

    fn run_all(&self, context: &Context, api: &Api) -> Outcome {
        let is_stranded = |view: &ShardView| {
            let state = view.status.as_ref().map(|status| status.state.as_str());
            view.assignment.quorum.is_some() && matches!(state, Some("unavailable" | "frozen"))
        };
        let shards = api.list::<ShardView>(&["v1", "shard-assignments"], "")?;
        let keys: Vec<_> = shards.into_iter().filter(is_stranded).map(|view| view.assignment.key).collect();
        let mut failure = None;
        // A shard that cannot be promoted must not keep the others down.
        let mut promote = |key: &AssignmentKey, dry_run| {
            let response = order(api, &Method::POST, &["v1", "placement", "promote"], key, dry_run);
            let skip = |error| {
                remark(&format!("{key} was skipped: {error}"));
                failure = Some(error);
            };
            response.map_err(skip).ok()
        };
        let mut responses: Vec<_> = keys.iter().filter_map(|key| promote(key, true)).collect();
        for MoveAnswer { assignment, loss, .. } in &responses {
            remark(&format!("warning: {} loses {}", assignment.key, loss.as_deref().unwrap_or("nothing")));
        }
        if self.dry_run {
            remark("dry run: nothing was changed");
        } else if !responses.is_empty() {
            confirm(&format!("promote {} shard(s) and lose those records", responses.len()), self.yes)?;
            responses =
                responses.iter().filter_map(|preview| promote(&preview.assignment.key, false)).collect();
        }
        context.format.rows(&responses, &["SHARD", "FROM", "TO"], |response| {
            vec![
                response.assignment.key.to_string(),
                response.from.clone(),
                response.assignment.leader.clone(),
            ]
        })?;
        let none = || keys.is_empty().then(|| Failure::new(Kind::Refused, "no shard has lost its majority"));
        failure.or_else(none).map_or(Ok(()), Err)
    }
}

pub(super) fn key_of(context: &Context, name: String, shard: u32, cache: bool) -> Outcome<AssignmentKey> {
    Ok(AssignmentKey {
        tenant_id: context.settings.tenant()?.to_owned(),
        namespace: context.settings.namespace().to_owned(),
        kind: if cache { ResourceKind::Cache } else { ResourceKind::Stream },
        stream: name,
        shard,
    })
}

impl ShardArgs {
    pub(super) fn key(&self, context: &Context) -> Outcome<AssignmentKey> {
        key_of(context, self.name.clone(), self.shard, self.cache)
    }

    /// Runs `promote`, `abandon` or `discard`.
    pub(super) fn accept_loss(&self, context: &Context, api: &Api, verb: &str, yes: bool) -> Outcome {
        let key = self.key(context)?;
        let request = |dry_run| order(api, &Method::POST, &["v1", "placement", verb], &key, dry_run);
        show(context.format, &confirmed(request, verb, self.dry_run, yes)?)
    }
}

fn order(
    api: &Api,
    method: &Method,
    route: &[&str],
    key: &AssignmentKey,
    dry_run: bool,
) -> Outcome<MoveAnswer> {
    let index = key.shard.to_string();
    let shard = [key.tenant_id.as_str(), &key.namespace, &key.stream, &index];
    let kind = if key.kind == ResourceKind::Cache { "cache" } else { "stream" };
    api.write(method, &[route, &shard].concat(), &format!("kind={kind}&dry_run={dry_run}"))
}

/// Sends an order, after a dry run and a confirmation if it loses data.
fn confirmed(
    request: impl Fn(bool) -> Outcome<MoveAnswer>,
    verb: &str,
    dry_run: bool,
    yes: bool,
) -> Outcome<MoveAnswer> {
    let preview = request(true)?;
    if dry_run {
        return Ok(preview);
    }
    if let Some(loss) = &preview.loss {
        confirm_loss(&format!("{verb} {} and lose {loss}", preview.assignment.key), yes)?;
    }
    request(false)
}

fn show(format: Format, response: &MoveAnswer) -> Outcome {
    if format == Format::Json {
        return format.one(response);
    }
    if let Some(loss) = response.loss.as_ref().filter(|_| response.dry_run) {
        remark(&format!("warning: this loses {loss}"));
    }
    if response.dry_run {
        remark("dry run: nothing was changed");
    }
    let headers = ["STEP", "FROM", "TO", "ZONES_BEFORE", "ZONES_AFTER"];
    format.rows(std::slice::from_ref(response), &headers, |response| {
        let to = response.assignment.successor.as_ref().unwrap_or(&response.assignment.leader);
        let (before, after) = (or_dash(response.zones_before), or_dash(response.zones_after));
        vec![response.step.clone(), response.from.clone(), to.clone(), before, after]
    })
}

pub(super) fn show_items(items: &[PlanItem]) -> Outcome {
    let copies = items.iter().any(|item| item.copy.is_some());
    let mut headers = vec!["SHARD", "ACTION", "FROM", "TO", "REASON"];
    headers.extend(copies.then_some("COPY"));
    Format::Table.rows(items, &headers, |item| {
        let from = or_dash(item.from.as_ref());
        let mut cells =
            vec![item.key.to_string(), item.action.clone(), from, joined(&item.to), item.reason.clone()];
        cells.extend(copies.then(|| or_dash(item.copy)));
        cells
    })
}
