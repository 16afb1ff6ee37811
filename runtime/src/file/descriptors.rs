//! Lets a core keep more files open than it has descriptors. Scope: one per [`super::Files`].
//! Owns: which files hold a descriptor, and how to reopen the others ("parked" files).
//! Invariants: a file is parked only while nothing is in flight on it; a reopened file is the same inode, with the same
//! flags and shared lock. Parking needs no sync: writes are direct, and a sync covers the file, not the descriptor.
//! Not here: the operations that wait for a descriptor (`files`).

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use super::{DiskError, DiskPath, FileId, LockKind, OpenFlags, OpenMode, carry};

/// Pause after a reopen finds the process out of descriptors.
const RETRY_PAUSE: Duration = Duration::from_millis(2);

/// Raises the process's soft limit on open files to its hard limit. Returns the limit in force.
pub fn raise_descriptor_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 1_024, rlim_max: 1_024 };
    // SAFETY: the pointer is to an rlimit that outlives the call.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } != 0 {
        return limit.rlim_cur;
    }
    let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
    // SAFETY: as above.
    match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) } {
        0 => raised.rlim_cur,
        _ => limit.rlim_cur,
    }
}

/// The descriptors of the files below one top-level directory.
#[derive(Debug)]
pub(super) struct Descriptors {
    dir: &'static str,
    max: usize,
    /// Files that hold a descriptor.
    pub resident: BTreeSet<FileId>,
    /// Opens and reopens in flight.
    pub opening: usize,
    /// Where the search for a file to park continues.
    hand: FileId,
}

impl Descriptors {
    pub(crate) fn new(dir: &'static str, max: usize) -> Descriptors {
        Descriptors { dir, max, resident: BTreeSet::new(), opening: 0, hand: FileId(0) }
    }

    /// Whether the limit applies to `path`.
    pub(crate) fn covers(&self, path: &DiskPath) -> bool {
        path.as_str().split_once('/').is_some_and(|(top, _)| top == self.dir)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.resident.len() + self.opening >= self.max
    }

    /// Removes the first resident file that `may_park` accepts. This is the clock algorithm: each file is offered up to
    /// twice, so that the caller can spare one that was used since the last pass.
    pub(crate) fn evict(&mut self, mut may_park: impl FnMut(FileId) -> bool) -> Option<FileId> {
        let pass = self.resident.range(self.hand..).chain(self.resident.range(..self.hand));
        self.hand = pass.clone().chain(pass).copied().find(|id| may_park(*id))?;
        self.resident.take(&self.hand)
    }
}

/// How to reopen a parked file.
#[derive(Debug, Clone)]
pub(super) struct Origin {
    path: PathBuf,
    flags: OpenFlags,
    /// Device and inode.
    identity: (u64, u64),
    /// The last lock that was granted.
    pub lock: Option<LockKind>,
}

impl Origin {
    /// Opens a file for the first time; also returns its length. Blocks.
    pub(crate) fn open(path: PathBuf, flags: OpenFlags) -> Result<(File, u64, Origin), DiskError> {
        let (file, len) = carry::open(&path, flags)?;
        let mode = match flags.mode {
            OpenMode::Create | OpenMode::CreateNew => OpenMode::Write,
            mode => mode,
        };
        let origin =
            Origin { path, flags: OpenFlags { mode, ..flags }, identity: identity(&file)?, lock: None };
        Ok((file, len, origin))
    }

    /// Opens the file again. Blocks.
    pub(crate) fn reopen(&self) -> Result<File, DiskError> {
        let opened = carry::open(&self.path, self.flags);
        if matches!(opened, Err(DiskError::TooManyFiles)) {
            std::thread::sleep(RETRY_PAUSE);
        }
        let (file, _) = opened?;
        if identity(&file)? != self.identity {
            return Err(DiskError::Missing);
        }
        if let Some(kind) = self.lock {
            carry::lock(&file, kind)?;
        }
        Ok(file)
    }
}

fn identity(file: &File) -> Result<(u64, u64), DiskError> {
    let metadata = file.metadata().map_err(|error| DiskError::from_io(&error))?;
    Ok((metadata.dev(), metadata.ino()))
}
