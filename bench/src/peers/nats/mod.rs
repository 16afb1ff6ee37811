//! NATS as a peer: its server, and a JetStream load through its own client. Scope: one server or cluster and one load at a time.

mod cluster;
mod load;
mod server;

pub(crate) use cluster::NatsCluster;
pub(crate) use load::run;
pub(crate) use server::{Keeps, campaign_configuration, route_configuration, start};
