//! felix-ctrl: who owns which shard. Plain tokio and axum; brokers and people reach it over HTTP.
//! Owns: tenants, namespaces, streams, caches, brokers, assignments, signing keys, and the order of their changes.
//! Invariants: nothing is acknowledged before it is durable; generations and incarnations only rise; each placement
//! write is conditional on the state it was planned on.
//! Not here: any record (brokers hold those), the documents themselves (`felix_wire::control`).
//!
//! Reading order: `store` (rows), `ledger` (decisions over rows), `feed`, `catalog`, `registry`, `lease`, `placement`
//! and `supervisor` (both pure), `assignment`, `tokens`, `plane`, `reconcile`, `failover`, `api`, `service`.

pub mod api;
pub mod assignment;
mod audit;
mod auth_feed;
pub mod backup;
mod backup_runs;
mod balancer;
pub mod ca;
pub mod catalog;
mod client_probes;
pub mod clock;
pub mod cluster_settings;
pub mod config;
mod credentials;
mod events;
mod failover;
pub mod features;
pub mod feed;
pub mod health;
pub mod idp;
mod join;
pub mod kubernetes;
pub mod lease;
pub mod ledger;
pub mod limits;
pub mod load;
pub mod metrics;
mod migrate;
pub mod offline;
pub mod placement;
pub mod plane;
mod quota;
mod rbac;
pub mod reconcile;
mod recovery;
mod redundancy;
pub mod registry;
pub mod row;
pub mod service;
pub mod setup;
pub mod store;
pub mod supervisor;
mod tiers;
pub mod tokens;
pub mod tombstones;
pub mod vault;

/// The innermost cause of an error. The outer ones of an HTTP or database client only say that a request failed.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
