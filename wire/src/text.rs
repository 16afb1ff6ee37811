//! Files and addresses as people save and type them, and user text as messages show it.
//!
//! This module exists for Felix's own crates and is not a stable API.

mod address;
mod file;
mod show;
#[cfg(all(test, feature = "text"))]
mod tests;

pub use address::{host_port, socket_addr};
#[cfg(feature = "text")]
pub use file::decoded;
#[cfg(unix)]
pub use file::mount_point;
pub use file::{
    FILE_BYTES_MAX, read_pem, read_pem_from, read_text, read_text_from, read_token, sync_parent,
    write_private,
};
pub use show::{escape, excerpt, scaled, shell_quote, show_bytes, truncate};
