//! Everything that runs on a core of the broker. A request goes down once (`session`, `access`, `route`, `turn`, `host`,
//! `shard`) and its reply comes up once. Start with `turn::core`, or with `docs/internals/architecture.md` in the repository.

#![warn(unreachable_pub)]

pub mod access;
pub mod admin;
pub mod admin_messages;
pub mod budgets;
pub mod cluster;
pub mod count;
mod env;
#[cfg(any(test, feature = "sim"))]
pub mod fixtures;
pub mod growth;
pub mod host;
pub mod id;
pub mod kafka;
pub mod logs;
mod maintenance;
pub mod peer;
mod replication;
pub mod route;
pub mod session;
pub mod shard;
pub mod spans;
pub mod turn;

pub use felix_projection as projection;
