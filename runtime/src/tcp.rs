//! TCP connections of a core, with optional TLS.

mod bind;

pub use bind::bind;
