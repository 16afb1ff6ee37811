//! The one way in which Rust tests start, signal and wait for a server. It depends on no Felix crate, so any may use it.
//! Every failure is a panic. docs/internals/testing.md has the rules that it shares with the Python tests.

mod http;
mod process;
mod server;
mod wait;

pub use http::{BOOTSTRAP_TOKEN, UNTIL_SERVED, call, private_address, try_call};
pub use process::{Process, is_running, signal};
pub use rustix::process::Signal;
pub use server::Server;
pub use wait::{DEADLINE, Observation, until, wait_for, within};
