//! `felix cluster`: operations on the cluster as a whole.

pub mod members;
pub mod orphans;
mod recovery;
mod status;

use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use serde_json::{Value, json};

use super::{Api, Context, Failure, Outcome, OutputArgs, remark};
use crate::cli::private_file;

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// Show what is unavailable or degraded, and what to do (exit status 1 unless healthy)
    Health(#[command(flatten)] OutputArgs),
    /// List recent leader changes, moves and repairs, oldest first
    Events {
        /// Keep printing new events; with -o json, one object per line
        #[arg(short, long)]
        follow: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List who changed what, oldest first
    Audit(#[command(flatten)] OutputArgs),
    /// List the control plane's instances
    Members(#[command(flatten)] OutputArgs),
    /// Print a token with which a new instance joins the control plane's Raft group
    Invite(members::InviteArgs),
    /// Replace or remove an instance of the control plane
    #[command(subcommand)]
    Member(members::MemberVerb),
    /// Export and rotate the cluster's certificate authorities
    #[command(subcommand)]
    Ca(members::CaVerb),
    /// Show which features are enabled, and which brokers lack them
    Upgrade {
        /// Step to run [default: only show the features]
        step: Option<UpgradeStep>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Save the catalog and signing keys (not the records) for `felix-ctrl restore`
    Backup {
        /// File to create or replace
        file: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Review or confirm a catalog that was restored or rolled back; until then it deletes nothing
    Recovery(recovery::RecoveryArgs),
    /// List logs that brokers keep although their stream or cache is not in the catalog
    Orphans(#[command(flatten)] OutputArgs),
    /// Put orphaned logs back into the catalog, after it was lost or restored from a backup
    Adopt {
        /// Ids from `felix cluster orphans` [default: all]
        ids: Vec<String>,
        /// Adopt even if some shards are on no running broker; those restart empty
        #[arg(long, requires = "ids")]
        accept_loss: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete orphaned logs for good
    Discard {
        /// Ids from `felix cluster orphans`
        #[arg(required = true)]
        ids: Vec<String>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum UpgradeStep {
    /// Enable all features. Older releases can then no longer run this cluster
    Finish,
}

impl Verb {
    pub fn output(&self) -> OutputArgs {
        match self {
            Verb::Backup { output, .. }
            | Verb::Orphans(output)
            | Verb::Health(output)
            | Verb::Audit(output)
            | Verb::Members(output)
            | Verb::Events { output, .. }
            | Verb::Upgrade { output, .. }
            | Verb::Adopt { output, .. }
            | Verb::Discard { output, .. } => *output,
            Verb::Invite(args) => args.output,
            Verb::Ca(verb) => verb.output(),
            Verb::Recovery(args) => args.output(),
            Verb::Member(_) => OutputArgs::default(),
        }
    }

    /// # Errors
    /// The control plane's error, or a failure to write the backup.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        match self {
            Verb::Health(_) => status::health(context.format, &api),
            Verb::Events { follow, .. } => status::events(context.format, &api, follow),
            Verb::Audit(_) => status::audit(context.format, &api),
            Verb::Members(_) => members::list(context.format, &api),
            Verb::Invite(args) => args.run(&api, None),
            Verb::Member(verb) => verb.run(&api),
            Verb::Ca(verb) => verb.run(&api, context.settings.controlplane_ca_file()),
            Verb::Upgrade { step, .. } => status::upgrade(context.format, &api, step.is_some()),
            Verb::Backup { file, .. } => backup(context, &api, &file),
            Verb::Recovery(args) => args.run(context.format, &api),
            Verb::Orphans(_) => orphans::show(context.format, &orphans::list(&api)?),
            Verb::Adopt { ids, accept_loss, .. } => {
                orphans::show(context.format, &orphans::adopt(&api, ids, accept_loss)?)
            }
            Verb::Discard { ids, yes, .. } => {
                orphans::show(context.format, &orphans::discard(&api, ids, yes)?)
            }
        }
    }
}

fn backup(context: &Context, api: &Api, file: &Path) -> Outcome {
    if file.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(Failure::usage(format!("{} is not a regular file", file.display())));
    }
    let backup: Value = api.get(&["v1", "cluster", "backup"])?;
    let Some(rows) = backup["rows"].as_array().filter(|_| backup["sha256"].is_string()) else {
        return Err(Failure::other("the response is not a catalog backup; check --controlplane-url"));
    };
    private_file::save(file, format!("{backup}\n"))?;
    remark("the backup contains signing keys; keep it secret");
    context
        .format
        .one(&json!({"file": file.to_string_lossy(), "rows": rows.len(), "commit": backup["commit"]}))
}
