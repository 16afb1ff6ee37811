//! `felix shard pin`, `unpin` and `balance`: an operator's control over which core or broker carries a shard's load.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use felix_control::{
    AssignmentKey, BalancePlan, BalanceRequest, ClusterLoad, CoreMove, CorePlan, PinRequest, ShardLoad,
};
use felix_sdk_tools::api::encode;

use super::placement::ShardArgs;
use super::{Api, Context, Failure, Format, Kind, Outcome, OutputArgs, remark};

/// How long to wait for a broker to report a shard on its new core, and how often to look.
const MOVE_WAIT: Duration = Duration::from_secs(30);
const MOVE_POLL: Duration = Duration::from_millis(200);
/// Shards that move together wait for each other's disk writes, so a plan is carried out one move at a time.
const MOVE_GAP: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Args)]
#[command(group = clap::ArgGroup::new("level").args(["cores", "leaders"]).required(true))]
pub struct BalanceArgs {
    /// Balance the cores of each broker, by pinning shards
    #[arg(long)]
    cores: bool,
    /// Balance the brokers, by handing shards to their followers or, if that cannot help, by copying one
    #[arg(long, conflicts_with = "node")]
    leaders: bool,
    /// With --cores, only move shards that this broker holds
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Show the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl BalanceArgs {
    pub(super) fn run(self, context: &Context, api: &Api) -> Outcome {
        if self.leaders {
            return balance_brokers(context, api, self.dry_run);
        }
        let query = self.node.map(|node| format!("node={}", encode(&node))).unwrap_or_default();
        let plan: CorePlan = api.query(&["v1", "placement", "cores"], &query)?;
        if plan.cores.is_empty() {
            return Err(Failure::new(
                Kind::Unreachable,
                "no broker is reporting its load; see `felix cluster health`",
            ));
        }
        if !self.dry_run {
            for CoreMove { key, to, .. } in &plan.moves {
                request(api, key.clone(), *to, false)?;
                std::thread::sleep(MOVE_GAP);
            }
            plan.moves.iter().try_for_each(|planned| wait_for(api, planned))?;
        }
        if context.format == Format::Json {
            return context.format.one(&plan);
        }
        Format::Table.rows(&plan.cores, &["NODE", "CORE", "BUSY_BEFORE", "BUSY_EXPECTED"], |core| {
            vec![
                core.node_id.clone(),
                core.core.to_string(),
                percent(core.before_percent),
                percent(core.after_percent),
            ]
        })?;
        if plan.moves.is_empty() {
            remark("no move would even out the load further");
            return Ok(());
        }
        felix_sdk_tools::output::print_line("")?;
        show(&plan.moves, self.dry_run)
    }
}

fn balance_brokers(context: &Context, api: &Api, dry_run: bool) -> Outcome {
    let plan: BalancePlan = api.post(&["v1", "placement", "balance"], &BalanceRequest { dry_run })?.document;
    if context.format == Format::Json {
        return context.format.one(&plan);
    } else if plan.items.is_empty() {
        remark("no move would even out the load further");
        return Ok(());
    }
    Format::Table.rows(&plan.items, &["SHARD", "BUSY", "FROM", "TO", "HOW"], |item| {
        let how = if item.copies { "copy" } else { "handover" };
        vec![
            item.key.to_string(),
            percent(item.busy_percent),
            item.from.clone(),
            item.to.clone(),
            how.to_owned(),
        ]
    })?;
    remark(if dry_run {
        "dry run: nothing was changed"
    } else {
        "the moves have started; see `felix placement plan`"
    });
    Ok(())
}

/// Pins a shard to a core, or removes its pin.
pub(super) fn pin(shard: &ShardArgs, core: Option<u16>, context: &Context, api: &Api) -> Outcome {
    let planned = request(api, shard.key(context)?, core, shard.dry_run)?;
    if !shard.dry_run {
        wait_for(api, &planned)?;
    }
    match context.format {
        Format::Json => context.format.one(&planned),
        Format::Table => show(&[planned], shard.dry_run),
    }
}

/// The load of every shard in a namespace, or of those with one name.
pub(super) fn shard_loads(
    api: &Api,
    tenant: &str,
    namespace: &str,
    name: Option<&str>,
) -> Outcome<BTreeMap<AssignmentKey, ShardLoad>> {
    let name = name.map(|name| format!("&name={}", encode(name))).unwrap_or_default();
    let query = format!("top={}&tenant={}&namespace={}{name}", u32::MAX, encode(tenant), encode(namespace));
    let load: ClusterLoad = api.query(&["v1", "cluster", "load"], &query)?;
    Ok(load.shards.into_iter().map(|shard| (shard.key.clone(), shard)).collect())
}

pub(super) fn percent(value: f64) -> String {
    format!("{value:.1}%")
}

fn request(api: &Api, key: AssignmentKey, core: Option<u16>, dry_run: bool) -> Outcome<CoreMove> {
    Ok(api.post(&["v1", "shard-pins"], &PinRequest { key, core, dry_run })?.document)
}

fn wait_for(api: &Api, CoreMove { key, node_id, to, .. }: &CoreMove) -> Outcome {
    let (Some(to), until) = (*to, Instant::now() + MOVE_WAIT) else { return Ok(()) };
    while Instant::now() < until {
        let loads = shard_loads(api, &key.tenant_id, &key.namespace, Some(&key.stream))?;
        // A new leader may have fewer cores, and a later pin overrides this one.
        let settled =
            |now: &ShardLoad| now.core == Some(to) || now.pinned_core != Some(to) || now.node_id != *node_id;
        if loads.get(key).is_none_or(settled) {
            return Ok(());
        }
        std::thread::sleep(MOVE_POLL);
    }
    let message =
        format!("{key} is pinned, but {node_id} has not moved it to core {to} yet; see the broker's log");
    Err(Failure::new(Kind::OutcomeUnknown, message))
}

fn show(moves: &[CoreMove], dry_run: bool) -> Outcome {
    Format::Table.rows(moves, &["SHARD", "LEADER", "BUSY", "FROM_CORE", "TO_CORE"], |planned| {
        let to = planned.to.map_or_else(|| "unpinned".to_owned(), |core| core.to_string());
        vec![
            planned.key.to_string(),
            planned.node_id.clone(),
            percent(planned.busy_percent),
            planned.from.to_string(),
            to,
        ]
    })?;
    if dry_run {
        remark("dry run: nothing was changed");
    }
    Ok(())
}
