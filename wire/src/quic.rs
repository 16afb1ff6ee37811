//! Workarounds for three shortcomings of quinn-proto 0.11, shared by the Felix broker and SDK.
//!
//! - [`AckFrequency`] changes how often the peer acknowledges, which quinn sets only once.
//! - [`Backlog`] keeps a connection open while one of its streams goes unread.
//! - [`CloseAware`] lets a connection send its close when the congestion window is full.
//!
//! All use only quinn's public extension traits, so they reach SDK users whatever their lock file says.

mod acks;
mod backlog;
mod congestion;
mod crypto;
mod loss;
mod split;

pub use acks::AckFrequency;
pub use backlog::{Backlog, Busy};
pub use congestion::{CloseAware, CongestionControl};
