//! The integration tests of this crate, linked as one binary to keep builds short.

mod binary_messages;
mod checks;
mod fuzz_seeded;
mod round_trip;
mod vectors;
