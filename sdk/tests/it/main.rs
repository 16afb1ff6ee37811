//! The integration tests of this crate, linked as one binary to keep builds short.

mod buffers;
mod cache;
#[cfg(feature = "cli")]
mod cli;
#[cfg(feature = "cli")]
mod cli_backup;
#[cfg(feature = "cli")]
mod cli_broker;
#[cfg(feature = "cli")]
mod cli_cache;
#[cfg(feature = "cli")]
mod cli_dev;
#[cfg(all(feature = "admin", feature = "cli"))]
mod cli_dev_admin;
#[cfg(feature = "cli")]
mod cli_dev_clock;
#[cfg(feature = "cli")]
mod cli_dev_commits;
#[cfg(feature = "cli")]
mod cli_dev_groups;
#[cfg(feature = "cli")]
mod cli_dev_ids;
#[cfg(feature = "cli")]
mod cli_dev_listing;
#[cfg(feature = "cli")]
mod cli_dev_readers;
#[cfg(feature = "cli")]
mod cli_dev_shards;
#[cfg(feature = "cli")]
mod cli_dev_watch;
#[cfg(feature = "cli")]
mod cli_group;
#[cfg(feature = "cli")]
mod cli_input;
#[cfg(feature = "cli")]
mod cli_usage;
mod connect;
mod coverage;
mod fake;
mod group;
mod lifecycle;
mod publish;
mod publish_bundles;
mod publish_idempotent;
#[cfg(feature = "cli")]
mod rig;
mod state;
mod subscribe;
