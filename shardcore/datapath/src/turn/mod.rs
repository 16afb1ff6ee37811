//! What runs on a core. `core` orders a turn, `run` is the loop around it, and the other modules each own part of its state.

mod clients;
mod context;
pub mod core;
pub mod disks;
mod forward;
mod inquiries;
pub mod lane;
pub mod listing;
mod outbox;
mod pending;
mod publishes;
mod readers;
mod ready;
mod run;

pub use self::disks::CoreStorage;
pub use self::run::{CoreArgs, CoreStart, KafkaListener, PeerListener, TierLanes, run_core};

// Released paths.
pub use crate::count::{counters, tenants};
