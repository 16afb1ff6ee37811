//! The broker process: its admin thread (`node`) and its tier thread (`tier`). The cores are in `felix-datapath`.

#![warn(unreachable_pub)]

pub mod node;
mod tier;
