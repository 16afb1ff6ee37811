//! NATS as a peer: its server, and a JetStream load through its own client. Scope: one server or cluster and one load at a time.

mod cluster;
mod load;
mod server;

pub use cluster::NatsCluster;
pub use load::run;
pub use server::{Keeps, campaign_configuration, route_configuration, start};
