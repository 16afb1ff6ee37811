//! The integration tests of this crate, linked as one binary to keep builds short.

mod core;
mod inspect_log;
mod process;
mod record_formats;
mod settings;
