//! The integration tests of this crate, linked as one binary to keep builds short.

#![cfg(feature = "sim")]

mod cost;
mod defects;
mod health;
mod mixed;
mod queues;
mod seeds;
mod session;
mod table;
