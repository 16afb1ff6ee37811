//! Benchmarks, which run alone: they measure short windows, and as root they raise their own priority.

mod campaign;
mod comparisons;
mod gate;
mod peers;
