//! The integration tests of this crate, linked as one binary to keep builds short.

mod backup;
mod bootstrap;
mod cluster;
mod defaults;
mod features;
mod harness;
mod identity;
mod kafka;
mod kill;
mod placement;
mod process;
mod program;
mod recovery;
mod replication;
mod resources;
mod revocation;
mod rights;
mod settings;
mod tiers;
