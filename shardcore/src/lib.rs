//! The broker. A request goes down once (`session`, `access`, `route`, `turn`, `host`, `shard`) and its reply comes up once.
//! Start with `turn::core`, or with `docs/life-of-a-publish.md` in the repository.

pub mod access;
pub mod admin;
pub mod cluster;
pub mod count;
pub mod env;
#[cfg(any(test, feature = "sim"))]
pub mod fixtures;
pub mod host;
pub mod id;
pub mod kafka;
pub mod node;
pub mod peer;
mod quota;
pub mod route;
pub mod session;
pub mod shard;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod snapshot;
pub mod store;
mod tier;
pub mod turn;

pub use felix_projection as projection;

// Released paths.
pub use shard::membership as lease;
