//! The echo: a server that answers each request at once, on the broker's driver. Any additional latency of a broker is
//! the broker's own work. Scope: one per process, one core.
//! Owns: its certificate, its socket, its core's thread; with a directory, a file there.
//! Invariants: the same driver, windows, MTU and allocator as the broker; a response is eight bytes; with a directory,
//! each request is answered after one block has been written there durably.
//! Not here: what a publish frame is (`sink`).

mod commits;
#[cfg(test)]
mod exclusive;
mod load;
mod requests;
mod serve;

use std::path::PathBuf;

use crate::raw_disk::RawFile;
use crate::sink::{Sink, SinkError, SinkOptions};

pub(crate) use load::run;

/// Size of the file that commits overwrite in a circle.
const COMMIT_FILE_BYTES: u64 = 16 << 20;

/// Starts an echo with the CPU, address, MTU and spin time of `options`. With `commit_dir`, it writes a block there before
/// each response.
///
/// # Errors
/// The socket, thread or certificate cannot be created, or the directory does not support direct I/O.
pub(crate) fn start(options: &SinkOptions, commit_dir: Option<PathBuf>) -> Result<Sink, SinkError> {
    if let Some(dir) = &commit_dir {
        RawFile::make(dir, commits::FILE, COMMIT_FILE_BYTES, options.cpu.unwrap_or(0))?;
    }
    Sink::on_core("felix-echo", options, |io, quic, ending| serve::serve(io, quic, commit_dir, ending))
}
