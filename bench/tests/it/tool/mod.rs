//! Tests of the benchmark tool.

mod exclusive;
mod soak;
