//! The blocking file operations that do not use the ring. Scope: one job at a time, on one of the `threads`.
//! Invariants: a job touches only the path it was given: no path leaves the volume, and no symlink is followed.
//! Not here: writes, reads and syncs (`ring`), delivering completions.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use super::volume::{open_by_name, open_direct};
use super::{DiskError, DiskPath, Entry, EntryKind, LockKind, Op, OpenFlags, OpenMode, Space};

/// The interval between attempts to take a contended lock.
const LOCK_EVERY: Duration = Duration::from_millis(2);

/// The result of a job.
#[derive(Debug)]
pub(super) enum JobOutput {
    Done,
    /// The file has no id yet.
    Opened {
        file: File,
        flags: OpenFlags,
        len: u64,
    },
    Listed(Vec<Entry>),
    Mapped(bytes::Bytes),
    Scanned(std::sync::Arc<dyn std::any::Any + Send + Sync>),
    Space(Space),
}

/// Work for a helper thread.
pub(super) type Job = Box<dyn FnOnce() -> Result<JobOutput, DiskError> + Send>;

/// A job that returns no value.
fn done(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> Job {
    Box::new(|| work().map(|()| JobOutput::Done).map_err(|error| DiskError::from_io(&error)))
}

/// Allocates space for the first `len` bytes.
pub(super) fn presize(file: &File, len: u64) -> Result<JobOutput, DiskError> {
    let len = libc::off_t::try_from(len).map_err(|_| DiskError::Io { errno: libc::EFBIG })?;
    loop {
        // SAFETY: no pointers are involved.
        if unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, len) } == 0 {
            return Ok(JobOutput::Done);
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(DiskError::from_io(&error));
        }
    }
}

/// Truncates or extends the file.
pub(super) fn set_len(file: &File, len: u64) -> Result<JobOutput, DiskError> {
    file.set_len(len).map(|()| JobOutput::Done).map_err(|error| DiskError::from_io(&error))
}

/// The length of an open file. Does not wait.
pub(super) fn len_of(file: &File) -> Result<u64, DiskError> {
    let mut stat = std::mem::MaybeUninit::<libc::stat>::uninit();
    // SAFETY: the pointer is to a stat that lives through the call.
    if unsafe { libc::fstat(file.as_raw_fd(), stat.as_mut_ptr()) } != 0 {
        return Err(DiskError::from_io(&io::Error::last_os_error()));
    }
    // SAFETY: the call worked, so it filled the struct.
    let stat = unsafe { stat.assume_init() };
    Ok(u64::try_from(stat.st_size).unwrap_or_default())
}

/// Tries once to lock the open file description. Such a lock lasts until the last operation on the description has
/// finished, even if the process has died.
///
/// # Errors
/// `Locked` if another handle holds the lock. The call pauses briefly first, so the caller can retry at once.
pub(super) fn lock(file: &File, kind: LockKind) -> Result<JobOutput, DiskError> {
    let kind = match kind {
        LockKind::Shared => libc::LOCK_SH,
        LockKind::Exclusive => libc::LOCK_EX,
    };
    // SAFETY: no pointers are involved.
    if unsafe { libc::flock(file.as_raw_fd(), kind | libc::LOCK_NB) } == 0 {
        return Ok(JobOutput::Done);
    }
    let error = io::Error::last_os_error();
    // Elsewhere this errno means a temporary shortage, such as of threads.
    if error.kind() == io::ErrorKind::WouldBlock {
        thread::sleep(LOCK_EVERY);
        return Err(DiskError::Locked);
    }
    Err(DiskError::from_io(&error))
}

/// The job for a path-based operation below `root`. None for any other operation.
pub(super) fn by_name(root: &Path, op: Op) -> Option<Job> {
    // A `DiskPath` cannot lead out of the root.
    let below = |path: &DiskPath| root.join(path.as_str());
    Some(match op {
        Op::Open { path, flags } => {
            let path = below(&path);
            Box::new(move || open(&path, flags).map(|(file, len)| JobOutput::Opened { file, flags, len }))
        }
        Op::List { dir } => {
            let dir = below(&dir);
            Box::new(move || {
                list_directory(&dir).map(JobOutput::Listed).map_err(|error| DiskError::from_io(&error))
            })
        }
        Op::Map { path, bytes_max } => {
            let path = below(&path);
            Box::new(move || {
                super::map::map(&path, bytes_max)
                    .map(JobOutput::Mapped)
                    .map_err(|error| DiskError::from_io(&error))
            })
        }
        Op::Space { .. } => {
            let root = root.to_owned();
            Box::new(move || space(&root).map(JobOutput::Space).map_err(|error| DiskError::from_io(&error)))
        }
        Op::SyncDir { dir } => {
            let dir = below(&dir);
            done(move || File::open(dir)?.sync_all())
        }
        Op::MakeDir { path } => {
            let path = below(&path);
            done(move || fs::DirBuilder::new().mode(0o700).create(path))
        }
        Op::RemoveDir { path } => {
            let path = below(&path);
            done(move || fs::remove_dir(path))
        }
        Op::Rename { from, to } => {
            let (from, to) = (below(&from), below(&to));
            done(move || fs::rename(from, to))
        }
        Op::Unlink { path } => {
            let path = below(&path);
            done(move || fs::remove_file(path))
        }
        _ => return None,
    })
}

pub(super) fn open(path: &Path, flags: OpenFlags) -> Result<(File, u64), DiskError> {
    let (file, len) = open_by_name(path, flags).map_err(|error| DiskError::from_io(&error))?;
    if flags.mode == OpenMode::Directory {
        return Ok((file, 0));
    }
    Ok((open_direct(&file, flags)?, len))
}

/// Lists a directory, sorted by name and without hidden entries. It blocks.
///
/// # Errors
/// The directory cannot be read.
pub fn list_directory(dir: &Path) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        let kind = match (kind.is_file(), kind.is_dir()) {
            (true, _) => EntryKind::File,
            (_, true) => EntryKind::Directory,
            _ => EntryKind::Other,
        };
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') {
            entries.push(Entry { name, kind });
        }
    }
    entries.sort();
    Ok(entries)
}

fn space(root: &Path) -> io::Result<Space> {
    let path = std::ffi::CString::new(root.as_os_str().as_bytes())?;
    let mut stat = std::mem::MaybeUninit::<libc::statvfs>::uninit();
    // SAFETY: the pointers are to a NUL-terminated string and a statvfs, which both outlive the call.
    if unsafe { libc::statvfs(path.as_ptr(), stat.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call worked, so it filled the struct.
    let stat = unsafe { stat.assume_init() };
    let bytes = |blocks: libc::fsblkcnt_t| blocks.saturating_mul(stat.f_frsize);
    Ok(Space { free_bytes: bytes(stat.f_bavail), total_bytes: bytes(stat.f_blocks) })
}
