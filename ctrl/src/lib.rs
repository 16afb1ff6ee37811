//! felix-ctrl: who owns which shard. Plain tokio and axum; brokers and people reach it over HTTP.
//! Owns: tenants, namespaces, streams, caches, brokers, assignments, signing keys, and the order of their changes.
//! Invariants: nothing is acknowledged before it is durable; generations and incarnations only rise; each placement
//! write is conditional on the state it was planned on.
//! Not here: any record (brokers hold those), the documents themselves (`felix_wire::control`).
//!
//! Reading order: `store` (rows, and decisions over them), `catalog`, `brokers`, `placement`, `access`, `process`, `api`.
#![warn(unreachable_pub)]

pub mod access;
pub mod api;
mod blocking;
mod brokers;
pub mod catalog;
pub mod clock;
pub mod health;
mod limits;
pub mod placement;
pub mod process;
pub mod store;

/// The innermost cause of an error. The outer ones of an HTTP or database client only say that a request failed.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
