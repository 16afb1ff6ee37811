//! NATS as a peer: its server, and a JetStream load through its own client. Scope: one server or cluster and one load at a time.

#[cfg(feature = "peers")]
mod cluster;
#[cfg(feature = "peers")]
mod load;
mod server;

#[cfg(feature = "peers")]
pub use cluster::NatsCluster;
#[cfg(feature = "peers")]
pub use load::run;
pub use server::{Keeps, start};
