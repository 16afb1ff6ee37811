//! The broker process: its admin thread (`node`) and its tier thread (`tier`). The cores are in `felix-datapath`.

pub mod node;
mod tier;
