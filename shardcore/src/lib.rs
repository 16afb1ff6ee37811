//! The broker process: its admin thread (`node`) and its tier thread (`tier`). The cores are in `felix-datapath`, whose
//! modules this crate re-exports.

pub mod node;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
mod tier;

pub use felix_datapath::*;

// Released paths.
pub use shard::membership as lease;
