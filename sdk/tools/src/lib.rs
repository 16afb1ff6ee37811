//! What the CLI, the HTTP gateway and the bridge agent share: settings, the control plane's API, errors and output.
//! It is a part of `felix-sdk`, and has no stable API of its own.

pub mod api;
pub mod claims;
pub mod connect;
pub mod date;
pub mod dev_file;
pub mod failure;
pub mod interrupt;
pub mod moment;
pub mod output;
pub mod positions;
pub mod private_file;
pub mod probes;
pub mod record;
pub mod retries;
pub mod runtime;
pub mod saved;
pub mod served;
pub mod settings;
pub mod shard_size;
