//! The command that soaks a broker.

pub use felix_bench::soak::{SoakArgs, run};
