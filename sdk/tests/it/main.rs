//! The integration tests of this crate, linked as one binary to keep builds short.

mod buffers;
mod cache;
#[cfg(feature = "cli")]
mod cli;
mod connect;
mod coverage;
mod fake;
mod group;
mod lifecycle;
mod publish;
mod publish_bundles;
mod publish_idempotent;
mod state;
mod subscribe;
