//! Workarounds for two faults of quinn-proto 0.11, shared by the Felix broker and SDK.
//!
//! - [`Backlog`] keeps a connection open while one of its streams goes unread.
//! - [`CloseAware`] lets a connection send its close when the congestion window is full.
//!
//! Both use only quinn's public extension traits, so they reach SDK users whatever their lock file says.

mod backlog;
mod congestion;
mod crypto;
mod loss;
mod split;

pub use backlog::{Backlog, Busy};
pub use congestion::{CloseAware, CongestionControl};
