//! Fixtures for the whole-system tests: a control plane and a broker as processes, and clients that speak raw frames.
//! Scope: one `TestCluster` per test. Owns: the processes it started; they end with it.
//! Invariants: everything listens on loopback; a broker that died or panicked fails the test that ran it.
//! Not here: what is asserted.

pub mod cluster;
pub mod control_plane;
pub mod dev;
pub mod good;
pub mod issuer;
#[path = "../../../../sdk/cli/src/dev/port.rs"]
pub mod port;
pub mod raw;

pub use felix_harness::{DEADLINE, until, within};

/// Whether `make test-long` runs the tests, which then repeat their faults more often.
pub fn is_long() -> bool {
    std::env::var_os("FELIX_TEST_LONG").is_some()
}
