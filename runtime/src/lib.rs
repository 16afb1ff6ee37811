//! The runtime of a core: a dedicated thread, time, datagrams, QUIC, and mailboxes to the other cores. Scope:
//! everything here belongs to one core unless its header says otherwise.
//! Invariants: this is the only crate with `glommio` and with our `unsafe`; nothing here knows a frame, a shard or a log.
//! Not here: the client protocol (`felix-wire`), what a core does in a turn (`felix-shardcore`).

#![warn(unreachable_pub)]

pub mod clock;
pub mod counters;
pub mod crc;
pub mod executor;
pub mod failpoint;
pub mod file;
pub mod mailbox;
pub mod overlap;
pub mod planted;
pub mod probe;
pub mod quic;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod tcp;
pub mod udp;
pub mod waker;

pub use clock::{Clock, Tick};
