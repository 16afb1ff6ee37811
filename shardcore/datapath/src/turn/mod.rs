//! What runs on a core. `core` orders a turn, `run` is the loop around it, and the other modules each own part of its state.

mod clients;
mod context;
pub mod core;
pub mod disks;
mod forward;
mod inquiries;
mod listing;
mod outbox;
mod pending;
mod publish_queue;
mod publishes;
mod readers;
mod ready;
mod run;
mod traced;

pub use self::disks::CoreStorage;
pub use self::run::{CoreArgs, CoreStart, KafkaListener, PeerListener, TierChannels, run_core};
