//! Values and files as people type and save them, parsed the same way by every Felix binary.
//!
//! The file readers, escaping, addresses and the journal need only the standard library, so the SDK uses them too. The rest is
//! behind the `input` feature. Parse errors are complete messages that quote a bounded excerpt of the value.
//!
//! This module exists for Felix's own crates and is not a stable API.

mod address;
#[cfg(feature = "input")]
pub mod cluster;
#[cfg(feature = "input")]
pub mod command;
mod file;
pub mod journal;
#[cfg(feature = "input")]
pub mod manual;
#[cfg(feature = "input")]
pub mod settings;
#[cfg(feature = "systemd")]
pub mod systemd;
#[cfg(all(test, feature = "input"))]
mod tests;
mod text;
#[cfg(feature = "input")]
mod value;

pub use address::{host_port, socket_addr};
#[cfg(feature = "text")]
pub use file::decoded;
#[cfg(unix)]
pub use file::mount_point;
pub use file::{
    FILE_BYTES_MAX, read_pem, read_pem_from, read_text, read_text_from, read_token, sync_parent,
    write_private,
};
pub use text::{escape, excerpt, scaled, shell_quote, show_bytes};
#[cfg(feature = "input")]
pub use value::{
    TimeUnit, boolean, choice, duration, is_unlimited, number, positive_duration, seconds, show_seconds,
    show_size, size,
};
