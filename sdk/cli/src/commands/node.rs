//! `felix node`: the brokers of the cluster.

mod drain;

use clap::Subcommand;
use felix_control::storage::VolumeView;
use felix_control::{ClusterHealth, Finding, Node, NodeView};
use felix_sdk_tools::output::{or_dash, print_line};
use serde::Serialize;
use serde_json::json;

use super::{Api, Context, Format, Outcome, OutputArgs, confirm, remark, volume};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List brokers
    Ls(#[command(flatten)] OutputArgs),
    /// Show one broker
    Info {
        /// Broker id, as shown by `felix node ls`
        node_id: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Move every shard off a broker, until it restarts. In-memory shards restart empty
    Drain(drain::DrainArgs),
    /// Cancel a drain, so that the broker takes shards again
    Undrain {
        /// Broker id, as shown by `felix node ls`
        node_id: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Take a broker out of the cluster
    Deregister {
        /// Broker id, as shown by `felix node ls`
        node_id: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print a token with which a new broker joins the cluster
    Invite {
        /// Id for the broker, such as broker-2
        node_id: String,
        #[command(flatten)]
        args: super::cluster::members::InviteArgs,
    },
    /// Cut off a compromised broker at once; its id stays unusable until its certificates have expired
    Evict {
        /// Broker id, as shown by `felix node ls`
        node_id: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
    /// Forget a broker that has left
    Rm {
        /// Broker id, as shown by `felix node ls`
        node_id: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl Verb {
    /// # Errors The control plane's error.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        match self {
            Verb::Ls(_) => {
                let headers = [
                    "NODE",
                    "STATE",
                    "ADDRESS",
                    "ZONE",
                    "ELIGIBLE",
                    "HEARTBEAT_AGE_MS",
                    "LEADERS",
                    "REPLICAS",
                    "PEER_ADDRESS",
                    "REACHABLE",
                ];
                // STATE changes only when a lease expires.
                let health = api.get::<ClusterHealth>(&["v1", "cluster", "health"]).ok();
                let row = |view: &NodeView| row(view, health.as_ref());
                context.format.rows(&api.list::<NodeView>(&["v1", "nodes"], "")?, &headers, row)
            }
            Verb::Info { node_id, .. } => info(&api, context.format, &node_id),
            Verb::Drain(args) => args.run(context.format, &api),
            Verb::Undrain { node_id, .. } => context
                .format
                .one(&api.patch::<Node>(&["v1", "nodes", &node_id], &json!({"lifecycle": "live"}))?),
            Verb::Deregister { node_id, yes, .. } => {
                drain::warn_of_memory_loss(&api, &node_id);
                confirm(&format!("take the broker `{node_id}` out of the cluster"), yes)?;
                context.format.one(&api.post_empty::<Node>(&["v1", "nodes", &node_id, "deregister"])?)
            }
            Verb::Invite { node_id, args } => args.run(&api, Some(node_id)),
            Verb::Evict { node_id, yes } => {
                drain::warn_of_memory_loss(&api, &node_id);
                confirm(&format!("evict `{node_id}`; its unreplicated shards become unavailable"), yes)?;
                api.change(&ureq::http::Method::POST, &["v1", "nodes", &node_id, "evict"], &json!({}))
                    .map(|()| remark("evicted"))
            }
            Verb::Rm { node_id, yes } => {
                confirm(&format!("forget the broker `{node_id}`"), yes)?;
                api.delete(&["v1", "nodes", &node_id])?;
                remark("deleted");
                Ok(())
            }
        }
    }
}

fn info(api: &Api, format: Format, node_id: &str) -> Outcome {
    #[derive(Serialize)]
    struct Info {
        #[serde(flatten)]
        view: NodeView,
        volumes: Vec<VolumeView>,
    }
    let view = api.get::<NodeView>(&["v1", "nodes", node_id])?;
    let volumes = volume::list(api, Some(node_id))?;
    if format == Format::Json {
        return format.one(&Info { view, volumes });
    }
    format.one(&view)?;
    if volumes.is_empty() { Ok(()) } else { print_line("").and_then(|()| volume::show(format, &volumes)) }
}

fn row(view: &NodeView, health: Option<&ClusterHealth>) -> Vec<String> {
    let is_down = |finding: &Finding| finding.code == "node_down" && finding.subject == view.node.node_id;
    let reachable = health.map(|health| view.node.is_serving() && !health.findings.iter().any(is_down));
    let spec = &view.node.spec;
    let has_peers = view.node.status.process.is_some_and(|process| process.peer_listener);
    vec![
        view.node.node_id.clone(),
        view.node.status.lifecycle.as_str().to_owned(),
        spec.client_addr.clone().unwrap_or_else(|| spec.advertise_addr.clone()),
        or_dash(spec.zone.as_ref()),
        view.placement.eligible.to_string(),
        view.placement.heartbeat_age_ms.to_string(),
        or_dash(view.load.map(|load| load.leaders)),
        or_dash(view.load.map(|load| load.replicas)),
        or_dash(has_peers.then_some(&spec.advertise_addr)),
        or_dash(reachable),
    ]
}
