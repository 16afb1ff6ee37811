//! Fixtures for the whole-system tests. `dev` runs `felix dev`; `cluster` starts a broker itself, for the tests that
//! choose its flags, limits and failpoints. Invariants: everything listens on loopback, and ends with its test.

pub mod broker;
pub mod cluster;
pub mod control_plane;
pub mod dev;
pub mod good;
pub mod issuer;
#[path = "../../../../sdk/cli/src/dev/port.rs"]
pub mod port;
pub mod queue;
pub mod raw;

use std::path::Path;
use std::process::Command;

pub use felix_harness::{DEADLINE, until, within};

/// Whether `make test-long` runs the tests, which then repeat their faults more often.
pub fn is_long() -> bool {
    std::env::var_os("FELIX_TEST_LONG").is_some()
}

/// The value of `SEED`, if it is set.
pub fn seed() -> Option<u64> {
    std::env::var("SEED").ok()?.parse().ok()
}

/// Copies a file, or the contents of a directory, with their attributes.
pub fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
}
