//! What Felix's binaries share as processes: their input, and their reports to systemd and to a trace collector.
//!
//! This crate exists for Felix's own binaries and is not a stable API.

pub mod input;
pub mod journal;
#[cfg(feature = "systemd")]
pub mod systemd;
pub mod trace;
