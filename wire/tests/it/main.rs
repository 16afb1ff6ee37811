//! The integration tests of this crate, linked as one binary to keep builds short.

mod binary_messages;
mod checks;
#[cfg(feature = "kafka")]
mod compression;
mod fuzz_seeded;
#[cfg(feature = "kafka")]
mod kafka;
mod round_trip;
mod vectors;
