//! Suites that `make test-slow` runs.

mod client_memory;
pub mod failover;
mod hostile_memory;
mod kill_durable;
