//! Command lines, settings and values, parsed the same way by every Felix binary.
//!
//! Parse errors are complete messages that quote a bounded excerpt of the value.

pub mod cluster;
pub mod command;
pub mod manual;
pub mod settings;
#[cfg(test)]
mod tests;
mod value;

pub use value::{
    TimeUnit, boolean, choice, duration, is_unlimited, number, positive_duration, seconds, show_seconds,
    show_size, size,
};
