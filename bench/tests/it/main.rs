//! The integration tests of this crate, linked as one binary to keep builds short.

mod campaign;
mod client;
mod compaction;
mod compare_disk;
mod compare_requests;
mod dev;
mod durable;
mod durable_faults;
mod evidence;
mod examples;
mod gate;
mod group_leases;
mod group_safety;
mod hostile_bytes;
mod hostile_memory;
mod hostile_tokens;
mod kill_durable;
mod limits;
mod listings;
mod log_durable;
mod odd_process;
mod odd_readers;
mod odd_shapes;
mod peers;
mod soak;
mod support;
