//! `felix volume`: the brokers' storage directories.

use clap::Subcommand;
use felix_wire::storage::VolumeView;

use super::{Api, Context, Format, Outcome, OutputArgs, remark};
use crate::cli::api::encode;
use crate::cli::output::{show_bytes, show_roughly};

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List the volumes, with their free space and shards
    Ls {
        /// Only those of this broker
        #[arg(long, value_name = "ID")]
        node: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl Verb {
    pub fn output(&self) -> OutputArgs {
        let Verb::Ls { output, .. } = self;
        *output
    }

    /// # Errors
    /// The control plane's error.
    pub fn run(self, context: &Context) -> Outcome {
        let Verb::Ls { node, .. } = self;
        let volumes = list(&Api::of(&context.settings)?, node.as_deref())?;
        if volumes.is_empty() && context.format == Format::Table {
            remark("no broker has reported a volume; a broker needs storage_dir or data_dir to have one");
        }
        show(context.format, &volumes)
    }
}

pub(super) fn list(api: &Api, node_id: Option<&str>) -> Outcome<Vec<VolumeView>> {
    api.list(&["v1", "volumes"], &node_id.map(|id| format!("node={}", encode(id))).unwrap_or_default())
}

pub(super) fn show(format: Format, volumes: &[VolumeView]) -> Outcome {
    let headers = ["NODE", "PATH", "STATE", "SIZE", "FREE", "SHARD_BYTES", "LEADERS", "REPLICAS", "FULL_IN"];
    let dash = || "-".to_owned();
    format.rows(volumes, &headers, |volume| {
        vec![
            volume.node_id.clone(),
            volume.path.clone(),
            volume.state.clone(),
            show_bytes(volume.total_bytes),
            volume.free_bytes.map_or_else(dash, show_bytes),
            show_bytes(volume.shard_bytes),
            volume.leaders.to_string(),
            volume.replicas.to_string(),
            volume.full_in_seconds.map_or_else(dash, show_roughly),
        ]
    })
}
