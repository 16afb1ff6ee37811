//! The integration tests of this crate, linked as one binary to keep builds short.

mod authorization;
mod client;
mod dedup;
mod dev;
mod durable;
mod durable_faults;
mod evidence;
mod examples;
mod group_leases;
mod group_safety;
mod group_shares;
mod group_workers;
mod hostile_bytes;
mod hostile_tokens;
mod identity;
mod limits;
mod listings;
mod log_durable;
mod long;
mod odd_process;
mod odd_readers;
mod odd_shapes;
mod repair;
mod slow;
mod support;
mod tool;
