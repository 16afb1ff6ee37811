//! Suites that `make test-slow` runs.

pub mod failover;
mod hostile_memory;
mod kill_durable;
