//! `felix shard`: which broker serves which shard of the tenant in use.

use clap::Subcommand;
use felix_control::{Assignment, CopyEstimate, ResourceKind, ShardView};
use felix_sdk_client::StreamName;
use felix_sdk_tools::api::encode;
use felix_sdk_tools::connect::connect;
use felix_sdk_tools::output::{or_dash, show_bytes, show_roughly};
use felix_sdk_tools::runtime::on_runtime;
use felix_sdk_tools::settings::{DEFAULT_NAMESPACE, Settings};
use felix_wire::client::ShardKind;
use serde::Serialize;

use super::advise::AdviseArgs;
use super::cores::{BalanceArgs, percent, pin, shard_loads};
use super::placement::{MoveArgs, PromoteArgs, ShardArgs};
use super::{Api, Context, Failure, Kind, Outcome, OutputArgs, joined};
use crate::named::absent;

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List shards
    Ls {
        /// Only shards of this stream or cache
        #[arg(long)]
        name: Option<String>,
        /// Only shards that this broker leads
        #[arg(long, value_name = "NODE")]
        leader: Option<String>,
        /// Shards of every tenant and namespace
        #[arg(long)]
        all: bool,
        /// Also show which core serves each shard, and its share of that core
        #[arg(long, conflicts_with = "all")]
        cores: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show one shard
    Info {
        /// Stream or cache
        name: String,
        /// Shard number, counted from 0
        shard: u32,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Ask every broker how it sees the shards of a stream or cache
    Inspect(super::live::InspectArgs),
    /// Make another broker the leader of a shard, copying the shard there if needed
    Move(MoveArgs),
    /// Move a shard to a core and keep it there, on every broker that holds it
    Pin {
        #[command(flatten)]
        shard: ShardArgs,
        /// Core number, counted from 0 within the broker
        #[arg(long)]
        core: u16,
    },
    /// Let the brokers choose a shard's core again
    Unpin(ShardArgs),
    /// Move busy shards to idle cores or brokers, by measured load
    Balance(BalanceArgs),
    /// Say for each stream whether to add shards, rebalance or use more keys
    Advise(AdviseArgs),
    /// Restart a shard that has lost its majority from its best surviving replica
    Promote(PromoteArgs),
    /// Delete the replica that was kept because it holds acknowledged records that the shard has lost
    Discard {
        #[command(flatten)]
        shard: ShardArgs,
        /// Accept that the last copy of those records is deleted
        #[arg(long, required_unless_present = "dry_run")]
        accept_loss: bool,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    /// # Errors The control plane's error; `NotFound` for a shard that is not assigned.
    pub fn run(self, context: &Context) -> Outcome {
        let api = match self {
            Verb::Inspect(args) => return args.run(context),
            _ => Api::of(&context.settings)?,
        };
        let list = |query: &str| api.list::<ShardView>(&["v1", "shard-assignments"], query);
        let here = |item: &Assignment| -> Outcome<bool> {
            Ok(item.key.tenant_id == context.settings.tenant()?
                && item.key.namespace == context.settings.namespace())
        };
        match self {
            Verb::Inspect(_) => unreachable!("it needs no control plane"),
            Verb::Move(args) => args.run(context, &api),
            Verb::Pin { shard, core } => pin(&shard, Some(core), context, &api),
            Verb::Unpin(shard) => pin(&shard, None, context, &api),
            Verb::Balance(args) => args.run(context, &api),
            Verb::Advise(args) => args.run(context, &api),
            Verb::Promote(args) => args.run(context, &api),
            Verb::Discard { shard, yes, .. } => shard.accept_loss(context, &api, "discard", yes),
            Verb::Ls { name, leader, all, cores, .. } => {
                let query = leader.as_ref().map(|leader| format!("leader={}", encode(leader)));
                let mut shown = Vec::new();
                for item in list(&query.unwrap_or_default())? {
                    let named = name.as_ref().is_none_or(|name| *name == item.assignment.key.stream);
                    if named && (all || here(&item.assignment)?) {
                        shown.push(item);
                    }
                }
                if shown.is_empty() {
                    check_names(
                        &api,
                        (!all).then_some(&context.settings),
                        name.as_deref(),
                        leader.as_deref(),
                    )?;
                }
                let mut rows: Vec<_> =
                    shown.into_iter().map(|view| Row { view, core: None, busy_percent: None }).collect();
                if cores {
                    add_cores(&mut rows, name.as_deref(), &context.settings, &api)?;
                }
                show(context, &rows, cores)
            }
            Verb::Info { name, shard, .. } => {
                for item in list("")? {
                    let key = &item.assignment.key;
                    if key.stream == name && key.shard == shard && here(&item.assignment)? {
                        return context.format.one(&item);
                    }
                }
                Err(Failure::new(
                    Kind::NotFound,
                    format!("shard {shard} of `{name}` is not assigned to any broker"),
                ))
            }
        }
    }
}

/// Tells a misspelt filter from one that matches no shard now. `here` is `None` for all namespaces.
fn check_names(api: &Api, here: Option<&Settings>, name: Option<&str>, leader: Option<&str>) -> Outcome {
    // The token need not be allowed to read these.
    let is_absent = |path: &[&str]| {
        api.get::<serde_json::Value>(path).is_err_and(|failure| failure.kind == Kind::NotFound)
    };
    if let Some(leader) = leader.filter(|leader| is_absent(&["v1", "nodes", leader])) {
        return Err(absent("node", leader));
    }
    let Some(settings) = here else { return Ok(()) };
    let (tenant, namespace) = (settings.tenant()?, settings.namespace());
    let lacks =
        |rest: &[&str]| is_absent(&[&["v1", "tenants", tenant, "namespaces", namespace][..], rest].concat());
    match name {
        Some(name) if lacks(&["streams", name]) && lacks(&["caches", name]) => Err(Failure::new(
            Kind::NotFound,
            format!("there is no stream or cache `{name}` in the namespace `{namespace}`"),
        )),
        None if namespace != DEFAULT_NAMESPACE && lacks(&["streams"]) => Err(absent("namespace", namespace)),
        _ => Ok(()),
    }
}

/// An assignment and the core of its broker.
#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    view: ShardView,
    #[serde(skip_serializing_if = "Option::is_none")]
    core: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    busy_percent: Option<f64>,
}

/// Asks the brokers about the shards that the control plane has no metrics for, such as those that were just created.
fn add_cores(rows: &mut [Row], name: Option<&str>, settings: &Settings, api: &Api) -> Outcome {
    let loads = shard_loads(api, settings.tenant()?, settings.namespace(), name).unwrap_or_default();
    for row in rows.iter_mut() {
        let load = loads.get(&row.view.assignment.key);
        (row.core, row.busy_percent) = load.map_or((None, None), |load| (load.core, load.busy_percent));
    }
    if rows.iter().all(|row| row.core.is_some()) {
        return Ok(());
    }
    on_runtime(async {
        let client = connect(settings).await?;
        let resources =
            rows.chunk_by_mut(|a, b| a.view.assignment.incarnation == b.view.assignment.incarnation);
        for rows in resources.filter(|rows| rows.iter().any(|row| row.core.is_none())) {
            let key = &rows[0].view.assignment.key;
            let kind = if key.kind == ResourceKind::Cache { ShardKind::Cache } else { ShardKind::Stream };
            let owners = client.known_owners(StreamName::from(key.stream.as_str()), kind).await;
            // A token that cannot see caches could always run this command.
            let owners = if kind == ShardKind::Cache { owners.unwrap_or_default() } else { owners? };
            for row in rows {
                let owner =
                    owners.as_ref().and_then(|owners| owners.get(row.view.assignment.key.shard as usize));
                row.core = row.core.or(owner.and_then(|owner| owner.core).map(|core| core.0));
            }
        }
        client.close().await;
        Ok(())
    })
}

fn show(context: &Context, rows: &[Row], cores: bool) -> Outcome {
    let mut headers =
        vec!["TENANT", "NAMESPACE", "KIND", "NAME", "SHARD", "LEADER", "REPLICAS", "GENERATION", "STATE"];
    if cores {
        headers.push("CORE");
    }
    headers.extend(["IN_SYNC", "LAG"]);
    if cores {
        headers.extend(["PINNED", "BUSY"]);
    }
    let copy = |row: &Row| {
        CopyEstimate::total(
            row.view.status.iter().flat_map(|status| &status.replicas).filter_map(|replica| replica.copy),
        )
    };
    let copies = rows.iter().any(|row| copy(row).is_some());
    if copies {
        headers.extend(["TO_COPY", "TIME_LEFT"]);
    }
    context.format.rows(rows, &headers, |row| {
        let mut cells = cells(&row.view);
        if cores {
            cells.push(or_dash(row.core));
        }
        let replicas = || row.view.status.iter().flat_map(|status| &status.replicas);
        let in_sync = replicas().filter(|replica| replica.state == "in_sync");
        cells.push(joined(&in_sync.map(|replica| replica.node_id.clone()).collect::<Vec<_>>()));
        let lag = replicas().skip(1).filter_map(|replica| replica.lag).max();
        cells.push(or_dash(lag));
        if cores {
            let pinned = if row.view.assignment.pinned_core.is_some() { "yes" } else { "no" };
            cells.extend([pinned.to_owned(), or_dash(row.busy_percent.map(percent))]);
        }
        if copies {
            let time = |seconds| if seconds < 120 { format!("{seconds}s") } else { show_roughly(seconds) };
            let left = [
                copy(row).map(|copy| show_bytes(copy.bytes_left)),
                copy(row).and_then(|copy| copy.seconds_left).map(time),
            ];
            cells.extend(left.map(or_dash));
        }
        cells
    })
}

fn cells(ShardView { assignment: item, status }: &ShardView) -> Vec<String> {
    let kind = match item.key.kind {
        ResourceKind::Cache => "cache",
        ResourceKind::Stream => "stream",
    };
    let replicas = joined(if item.quorum.is_some() { &item.replicas } else { &[] });
    vec![
        item.key.tenant_id.clone(),
        item.key.namespace.clone(),
        kind.to_owned(),
        item.key.stream.clone(),
        item.key.shard.to_string(),
        item.leader.clone(),
        replicas,
        item.generation.to_string(),
        match status {
            Some(status) if status.state != "serving" => status.state.clone(),
            _ => format!("{:?}", item.state).to_lowercase(),
        },
    ]
}
