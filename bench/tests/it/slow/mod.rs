//! Suites that `make test-slow` runs.

pub mod client_memory;
mod failover;
mod hostile_memory;
mod kill_durable;
