//! Benchmarks, which run alone: they measure short windows, and as root they raise their own priority.

mod campaign;
mod compare_cluster;
mod compare_disk;
mod compare_requests;
mod gate;
mod peers;
