//! `felix placement`, `felix shard move` and `felix shard promote`: an operator's control over where shards live.

use clap::{Args, Subcommand};
use felix_wire::control::{AssignmentKey, MoveAnswer, MoveRequest, PlacementList, PlanItem, ResourceKind};
use serde_json::Value;
use ureq::http::Method;

use super::{Api, Context, Format, Outcome, OutputArgs, confirm, joined, remark};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// Show the shards that are moving, waiting to move or impossible to place
    Plan(#[command(flatten)] OutputArgs),
    /// Stop starting moves for drains and balancing. Failovers and repairs continue
    Pause(#[command(flatten)] OutputArgs),
    /// Start moves again
    Resume(#[command(flatten)] OutputArgs),
    /// Give up a shard that has no usable replica, and restart it empty on another broker
    Abandon {
        #[command(flatten)]
        shard: ShardArgs,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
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
    pub output: OutputArgs,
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

#[derive(Clone, Debug, Subcommand)]
enum MoveVerb {
    /// Undo a move that has not handed the shard over yet
    Cancel(ShardArgs),
}

impl Verb {
    pub fn output(&self) -> OutputArgs {
        match self {
            Verb::Plan(output) | Verb::Pause(output) | Verb::Resume(output) => *output,
            Verb::Abandon { shard, .. } => shard.output,
        }
    }

    /// # Errors
    /// The control plane's error.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        let switch = |verb| context.format.one(&api.post_empty::<Value>(&["v1", "placement", verb])?);
        match self {
            Verb::Pause(_) => switch("pause"),
            Verb::Resume(_) => switch("resume"),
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

impl MoveArgs {
    pub fn output(&self) -> OutputArgs {
        self.cancel.as_ref().map_or(self.output, |MoveVerb::Cancel(shard)| shard.output)
    }

    pub(super) fn run(self, context: &Context, api: &Api) -> Outcome {
        if let Some(MoveVerb::Cancel(shard)) = self.cancel {
            let answer = shard.order(context, api, &Method::DELETE, &["v1", "shard-moves"], shard.dry_run)?;
            return show(context.format, &answer);
        }
        let key = key_of(context, self.name.unwrap_or_default(), self.shard.unwrap_or_default(), self.cache)?;
        let destination = self.to.unwrap_or_default();
        let request = |dry_run| {
            let body = MoveRequest { key: key.clone(), destination: destination.clone(), dry_run };
            Ok(api.post::<MoveAnswer>(&["v1", "shard-moves"], &body)?.document)
        };
        let answer = confirmed(request, "move", self.dry_run, self.yes)?;
        if !self.dry_run {
            remark("the move has started; follow it with `felix placement plan`");
        }
        show(context.format, &answer)
    }
}

fn key_of(context: &Context, name: String, shard: u32, cache: bool) -> Outcome<AssignmentKey> {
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

    /// Runs `promote` or `abandon`.
    pub(super) fn accept_loss(&self, context: &Context, api: &Api, verb: &str, yes: bool) -> Outcome {
        let request = |dry_run| self.order(context, api, &Method::POST, &["v1", "placement", verb], dry_run);
        show(context.format, &confirmed(request, verb, self.dry_run, yes)?)
    }

    fn order(
        &self,
        context: &Context,
        api: &Api,
        method: &Method,
        route: &[&str],
        dry_run: bool,
    ) -> Outcome<MoveAnswer> {
        let index = self.shard.to_string();
        let shard = [context.settings.tenant()?, context.settings.namespace(), &self.name, &index];
        let kind = if self.cache { "cache" } else { "stream" };
        api.write(method, &[route, &shard].concat(), &format!("kind={kind}&dry_run={dry_run}"))
    }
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
        confirm(&format!("{verb} {} and lose {loss}", preview.assignment.key), yes)?;
    }
    request(false)
}

fn show(format: Format, answer: &MoveAnswer) -> Outcome {
    if format == Format::Json {
        return format.one(answer);
    }
    if let Some(loss) = &answer.loss {
        remark(&format!("warning: this loses {loss}"));
    }
    if answer.dry_run {
        remark("dry run: nothing was changed");
    }
    let zones = |count: Option<usize>| count.map_or_else(|| "-".to_owned(), |count| count.to_string());
    let headers = ["STEP", "FROM", "TO", "ZONES_BEFORE", "ZONES_AFTER"];
    format.rows(std::slice::from_ref(answer), &headers, |answer| {
        let to = answer.assignment.successor.as_ref().unwrap_or(&answer.assignment.leader);
        let (before, after) = (zones(answer.zones_before), zones(answer.zones_after));
        vec![answer.step.clone(), answer.from.clone(), to.clone(), before, after]
    })
}

pub(super) fn show_items(items: &[PlanItem]) -> Outcome {
    Format::Table.rows(items, &["SHARD", "ACTION", "FROM", "TO", "REASON"], |item| {
        let from = item.from.clone().unwrap_or_else(|| "-".to_owned());
        vec![item.key.to_string(), item.action.clone(), from, joined(&item.to), item.reason.clone()]
    })
}
