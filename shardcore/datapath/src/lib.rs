//! Everything that runs on a core of the broker. A request goes down once (`session`, `access`, `route`, `turn`, `host`,
//! `shard`) and its reply comes up once. Start with `turn::core`, or with `docs/internals/architecture.md` in the repository.

pub mod access;
pub mod admin;
pub mod budgets;
pub mod cluster;
pub mod count;
pub mod env;
#[cfg(any(test, feature = "sim"))]
pub mod fixtures;
pub mod growth;
pub mod host;
pub mod id;
pub mod kafka;
mod logging;
pub mod peer;
mod quota;
pub mod route;
pub mod session;
pub mod shard;
pub mod shares;
pub mod snapshot;
pub mod store;
pub mod turn;

pub use felix_projection as projection;
