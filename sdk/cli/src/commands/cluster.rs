//! `felix cluster`: operations on the cluster as a whole.

mod backup;
pub mod members;
pub mod orphans;
mod recovery;
mod settings;
mod status;

use clap::{Subcommand, ValueEnum};

use super::{Api, Context, Outcome, OutputArgs};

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
    /// List the settings that reach every machine, and the machines that override them
    Settings(#[command(flatten)] OutputArgs),
    /// Change the stores, the access to identity providers or the region bridges of every machine, without a restart
    Set(settings::SetArgs),
    /// Remove cluster-wide settings
    Unset {
        /// Names from `felix cluster settings`
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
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
    /// Back up the catalog, streams, caches, counters, group positions and dead letters to a store
    ///
    /// The cluster stays in use, and each backup adds only what has changed. With FILE, it saves the catalog alone.
    Backup(backup::BackupArgs),
    /// List the backups of all clusters in a store
    Backups(backup::ListArgs),
    /// Bring another cluster's backup into this one, with the records that it offloaded later
    ///
    /// It replaces nothing, and reports what it cannot bring back. If it is interrupted, run it again.
    Restore(backup::restore::RestoreArgs),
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
    /// # Errors
    /// The control plane's error, or a failure to write the backup.
    pub fn run(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        match self {
            Verb::Health(_) => status::health(context.format, &api),
            Verb::Events { follow, .. } => status::events(context.format, &api, follow),
            Verb::Audit(_) => status::audit(context.format, &api),
            Verb::Settings(_) => settings::list(context.format, &api),
            Verb::Set(args) => args.run(context.format, &api),
            Verb::Unset { keys, .. } => settings::unset(context.format, &api, &keys),
            Verb::Members(_) => members::list(context.format, &api),
            Verb::Invite(args) => args.run(&api, None),
            Verb::Member(verb) => verb.run(&api),
            Verb::Ca(verb) => verb.run(&api, context.settings.controlplane_ca_file()),
            Verb::Upgrade { step, .. } => status::upgrade(context.format, &api, step.is_some()),
            Verb::Backup(args) => args.run(context, &api),
            Verb::Backups(args) => args.run(context.format, &api),
            Verb::Restore(args) => args.run(context, &api),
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
