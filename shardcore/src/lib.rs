//! The broker process: its admin thread (`node`) and its tier thread (`tier`). The cores are in `felix-datapath`, whose
//! modules this crate re-exports.

pub mod node;
mod tier;

pub use felix_datapath::*;
#[cfg(feature = "sim")]
pub use felix_simulator as sim;

// Released paths.
pub use shard::membership as lease;
