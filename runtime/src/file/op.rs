//! Operations and their completions. Scope: values; an operation owns the memory it needs.
//! Invariants: an operation can be forwarded, delayed or recorded without inspecting it; only the token links a
//! completion to its operation.
//! Not here: executing operations.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{DiskError, DiskPath, ReadBuf, ReadRoom, SharedBuf, VolumeId};

/// The caller's identifier for one operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// An open file. A disk never reuses an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

/// What to open, and with which access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading.
    Read,
    /// An existing file, for reading and writing.
    Write,
    /// For reading and writing; created if it is missing.
    Create,
    /// For reading and writing; the file must not exist yet.
    CreateNew,
    /// An existing directory, for locking.
    Directory,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenFlags {
    pub mode: OpenMode,
    /// Each write is durable when it completes, as if followed by a sync. This applies to the [`FileId`], not the file:
    /// open the file twice to use both kinds of write.
    pub dsync: bool,
    /// Goes through the page cache instead of using direct I/O. A completed write still survives the process, and the
    /// core never waits for writeback: io_uring hands a write that could block to a worker thread. All handles that write
    /// to one file must agree on this flag.
    pub buffered: bool,
}

impl OpenFlags {
    /// Writes become durable by [`Op::Sync`].
    pub const fn plain(mode: OpenMode) -> OpenFlags {
        OpenFlags { mode, dsync: false, buffered: false }
    }

    /// Writes are durable when they complete.
    pub const fn dsync(mode: OpenMode) -> OpenFlags {
        OpenFlags { mode, dsync: true, buffered: false }
    }
}

/// A lock belongs to one [`FileId`] and to the operations in flight on it, also after the process has died. It excludes
/// other [`FileId`]s, of this process or another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// Compatible with other shared locks. Both handles of a writer hold one.
    Shared,
    /// Excludes all other locks. Recovery takes it to make sure that every earlier writer is gone.
    Exclusive,
}

/// What a bulk read or write is for. Each job has its own share of the volume's executor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BulkJob {
    Scrub,
    Copy,
}

/// A pure function of the bytes that [`Op::Scan`] has read. It runs on another thread.
pub struct Inspector(Box<dyn FnOnce(Bytes) -> Arc<dyn Any + Send + Sync> + Send>);

impl Inspector {
    pub fn new<T: Any + Send + Sync>(inspect: impl FnOnce(Bytes) -> T + Send + 'static) -> Inspector {
        Inspector(Box::new(|bytes| Arc::new(inspect(bytes))))
    }

    pub(crate) fn run(self, bytes: Bytes) -> Arc<dyn Any + Send + Sync> {
        (self.0)(bytes)
    }
}

impl fmt::Debug for Inspector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Inspector")
    }
}

/// A disk operation.
#[derive(Debug)]
pub enum Op {
    /// Returns `Opened`. A new name is durable after [`Op::SyncDir`] of its directory.
    Open { path: DiskPath, flags: OpenFlags },
    /// Returns `Done` once every other operation on the file has completed. No operation on the file may follow.
    /// Releases its locks, and makes nothing durable.
    Close { file: FileId },
    /// Locks the file or directory, or converts the lock already held. Retries for up to `wait`, then fails with
    /// `Locked`. Returns `Done`.
    Lock { file: FileId, kind: LockKind, wait: Duration },
    /// Writes `data`, a whole number of blocks, at byte `at`. Returns `Done` when all of it is written. The data is
    /// then durable with [`OpenFlags::dsync`], and otherwise after a later [`Op::Sync`]. After an error, any part of it
    /// may have been written.
    Write { file: FileId, at: u64, data: SharedBuf },
    /// Returns `Read` with at most as many bytes as fit in `room`. After a short read, read again from where it ended;
    /// an empty read means that `at` is at or past the end of the file.
    Read { file: FileId, at: u64, room: ReadRoom },
    /// Reads `len` bytes, or up to the end of the file, and inspects them. Neither happens on the core. Returns `Scanned`.
    Scan { file: FileId, at: u64, len: usize, job: BulkJob, inspector: Inspector },
    /// Like `Write` without `dsync`, for a copy. The core does not touch the bytes, which need no alignment in memory.
    BulkWrite { file: FileId, at: u64, data: Bytes },
    /// Makes durable the operations that completed before this one was submitted: their data, and the length needed to
    /// read it. Returns `Done`.
    Sync { file: FileId },
    /// Allocates space for bytes up to `len` and makes the file at least that long; new bytes read as zero. Returns
    /// `Done`.
    Presize { file: FileId, len: u64 },
    /// Truncates the file, or extends it with zeros without allocating space. Returns `Done`.
    SetLen { file: FileId, len: u64 },
    /// Returns `Len`, in bytes.
    Len { file: FileId },
    /// Makes a directory's entries durable: creations, removals, and renames into or out of it. Returns `Done`.
    SyncDir { dir: DiskPath },
    /// Returns `Done`, or fails with `Exists`.
    MakeDir { path: DiskPath },
    /// Removes an empty directory. Returns `Done`.
    RemoveDir { path: DiskPath },
    /// Renames a file within its volume, replacing any file at `to`. Open files stay open. Returns `Done`. Durable once
    /// both directories are synced; a crash before then may leave the file under either name, or both.
    Rename { from: DiskPath, to: DiskPath },
    /// Removes a name; the bytes stay while the file is open. Returns `Done`.
    Unlink { path: DiskPath },
    /// Returns `Listed`, without names that start with a dot.
    List { dir: DiskPath },
    /// Returns `Mapped` with up to `bytes_max` bytes of a file, resident in memory. The file may be unlinked or
    /// replaced by a rename afterwards, but never written or truncated.
    Map { path: DiskPath, bytes_max: usize },
    /// Returns `Space`.
    Space { volume: VolumeId },
}

impl Op {
    /// A short name for the operation, for messages.
    #[must_use]
    pub fn what(&self) -> &'static str {
        match self {
            Op::Open { .. } => "open",
            Op::Close { .. } => "close",
            Op::Lock { .. } => "lock",
            Op::Write { .. } | Op::BulkWrite { .. } => "write",
            Op::Read { .. } | Op::Scan { .. } => "read",
            Op::Sync { .. } => "sync",
            Op::Presize { .. } => "presize",
            Op::SetLen { .. } => "set-len",
            Op::Len { .. } => "length",
            Op::SyncDir { .. } => "sync-dir",
            Op::MakeDir { .. } => "make-dir",
            Op::RemoveDir { .. } => "remove-dir",
            Op::Rename { .. } => "rename",
            Op::Unlink { .. } => "unlink",
            Op::List { .. } => "list",
            Op::Map { .. } => "map",
            Op::Space { .. } => "free-space",
        }
    }
}

/// The result of a successful operation.
#[derive(Debug, Clone)]
pub enum Outcome {
    /// The operation returns no value.
    Done,
    /// `len` is the length of the file in bytes.
    Opened {
        file: FileId,
        len: u64,
    },
    Read(ReadBuf),
    /// The result of an [`Inspector`].
    Scanned(Arc<dyn Any + Send + Sync>),
    Mapped(Bytes),
    Len(u64),
    /// Sorted by name.
    Listed(Vec<Entry>),
    Space(Space),
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// The name as found, which may not be valid in a [`DiskPath`].
    pub name: String,
    pub kind: EntryKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryKind {
    File,
    Directory,
    /// A symlink, a socket or similar, which Felix never creates.
    Other,
}

/// The size and free space of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The space still available to this process.
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// The completion of an operation.
#[derive(Debug, Clone)]
pub struct Done {
    pub token: Token,
    pub result: Result<Outcome, DiskError>,
}
