//! Asynchronous disk I/O for a core: operations are values, and each completion carries its operation's token.
//! Scope: one disk per core; files, buffers and completions stay on the core's thread.
//! Owns: the types ([`Op`], [`Done`], [`DiskError`]), bounded aligned memory ([`BufPool`]), and the real
//! implementation, [`Files`]. The simulated implementations are in `sim`.
//! Invariants: every accepted operation completes exactly once; operations in flight are unordered, so a caller that
//! needs an order waits for one completion before it submits the next operation; offsets and lengths of reads and
//! writes are whole blocks.
//! Not here: file contents, when to sync, what a failure means for the guarantees given to clients.

mod blocking;
mod buffer;
mod carry;
mod descriptors;
mod error;
mod files;
mod map;
mod op;
mod path;
mod queue;
pub(crate) mod ring;
mod threads;
mod volume;
#[cfg(debug_assertions)]
mod watch;

pub use buffer::{AlignedBuf, BLOCK_BYTES, BufPool, ReadBuf, ReadRoom, SharedBuf};
pub use carry::list_directory;
pub use descriptors::raise_descriptor_limit;
pub use error::DiskError;
pub use files::{Files, FilesSettings};
pub use op::{
    BulkJob, Done, Entry, EntryKind, FileId, Inspector, LockKind, Op, OpenFlags, OpenMode, Outcome, Space,
    Token,
};
pub use path::{BadPath, DiskPath, VolumeId};

/// Accepts operations and completes them asynchronously.
///
/// Implemented by [`Files`] for real disks, `sim::SimDisk` in memory with faults, and `sim::TraceDisk`, which wraps
/// either.
pub trait Disk {
    /// Starts an operation. [`Disk::poll_done`] returns its completion with the same `token`. The caller chooses tokens
    /// and keeps them distinct.
    ///
    /// # Errors
    /// `Full` returns the operation untouched when the limit on operations in flight is reached. Retry after a
    /// completion.
    fn submit(&mut self, token: Token, op: Op) -> Result<(), Full>;

    /// The next available completion, in the order in which operations finished.
    fn poll_done(&mut self) -> Option<Done>;

    /// The number of operations in flight, including those whose completion has not been polled yet.
    fn in_flight(&self) -> usize;
}

/// An operation that was not started.
#[derive(Debug)]
pub struct Full {
    pub token: Token,
    pub op: Op,
}
