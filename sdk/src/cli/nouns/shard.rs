//! `felix shard`: which broker serves which shard of the tenant in use.

use std::collections::{BTreeMap, BTreeSet};

use clap::Subcommand;
use felix_wire::control::{Assignment, ResourceKind, ShardView};
use serde::Serialize;

use super::placement::{MoveArgs, ShardArgs};
use super::{Api, Context, Failure, Kind, Outcome, OutputArgs, joined};
use crate::cli::api::encode;
use crate::cli::connect::connect;
use crate::cli::on_runtime;
use crate::cli::settings::Settings;
use crate::name::StreamName;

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
        /// Also show which core serves each shard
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
    /// Make another broker the leader of a shard, copying the shard there if needed
    Move(MoveArgs),
    /// Restart a shard that has lost its majority from its best surviving replica
    Promote {
        #[command(flatten)]
        shard: ShardArgs,
        /// Accept that acknowledged records may be lost
        #[arg(long, required_unless_present = "dry_run")]
        accept_loss: bool,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    pub fn output(&self) -> OutputArgs {
        match self {
            Verb::Ls { output, .. } | Verb::Info { output, .. } => *output,
            Verb::Move(args) => args.output(),
            Verb::Promote { shard, .. } => shard.output,
        }
    }

    /// # Errors
    /// What the control plane said; `NotFound` for a shard that is not assigned.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        let list = |query: &str| api.list::<ShardView>(&["v1", "shard-assignments"], query);
        let here = |item: &Assignment| -> Outcome<bool> {
            Ok(item.key.tenant_id == context.settings.tenant()?
                && item.key.namespace == context.settings.namespace())
        };
        match self {
            Verb::Move(args) => args.run(context, &api),
            Verb::Promote { shard, yes, .. } => shard.accept_loss(context, &api, "promote", yes),
            Verb::Ls { name, leader, all, cores, .. } => {
                let query = leader.map(|leader| format!("leader={}", encode(&leader))).unwrap_or_default();
                let mut shown = Vec::new();
                for item in list(&query)? {
                    let named = name.as_ref().is_none_or(|name| *name == item.assignment.key.stream);
                    if named && (all || here(&item.assignment)?) {
                        shown.push(item);
                    }
                }
                let served = if cores { served_by(&context.settings, &shown)? } else { BTreeMap::new() };
                show(context, shown, cores, &served)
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

/// Core by stream and shard, as the brokers tell.
type Cores = BTreeMap<(String, u32), u16>;

/// An assignment and the core of its broker.
#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    view: ShardView,
    #[serde(skip_serializing_if = "Option::is_none")]
    core: Option<u16>,
}

fn served_by(settings: &Settings, shown: &[ShardView]) -> Outcome<Cores> {
    let streams: BTreeSet<&str> = shown
        .iter()
        .map(|view| &view.assignment)
        .filter(|item| item.key.kind == ResourceKind::Stream)
        .map(|item| item.key.stream.as_str())
        .collect();
    on_runtime(async {
        let client = connect(settings).await?;
        let mut cores = Cores::new();
        for stream in streams {
            for owner in client.shard_owners(StreamName::from(stream)).await? {
                cores.extend(owner.core.map(|core| ((stream.to_owned(), owner.shard), core.0)));
            }
        }
        client.close().await;
        Ok(cores)
    })
}

fn show(context: &Context, shown: Vec<ShardView>, cores: bool, served: &Cores) -> Outcome {
    let core_of = |item: &Assignment| served.get(&(item.key.stream.clone(), item.key.shard)).copied();
    let rows: Vec<Row> =
        shown.into_iter().map(|view| Row { core: core_of(&view.assignment), view }).collect();
    let mut headers =
        vec!["TENANT", "NAMESPACE", "KIND", "NAME", "SHARD", "LEADER", "REPLICAS", "GENERATION", "STATE"];
    if cores {
        headers.push("CORE");
    }
    headers.extend(["IN_SYNC", "LAG"]);
    context.format.rows(&rows, &headers, |row| {
        let mut cells = cells(&row.view);
        if cores {
            cells.push(row.core.map_or_else(|| "-".to_owned(), |core| core.to_string()));
        }
        let replicas = || row.view.status.iter().flat_map(|status| &status.replicas);
        let in_sync = replicas().filter(|replica| replica.state == "in_sync");
        cells.push(joined(&in_sync.map(|replica| replica.node_id.clone()).collect::<Vec<_>>()));
        let lag = replicas().skip(1).filter_map(|replica| replica.lag).max();
        cells.push(lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()));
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
