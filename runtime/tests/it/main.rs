//! The integration tests of this crate, linked as one binary to keep builds short.

mod cores;
mod files;
