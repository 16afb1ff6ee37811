//! The errors of disk operations. Scope: values.
//! Invariants: every error that a caller must distinguish has its own variant; the others keep the kernel's errno.
//! Not here: error handling.

use std::io;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// The volume is full, or its quota is. A write may have been stored in part.
    #[error("no space left on the volume")]
    NoSpace,
    #[error("no such file or directory")]
    Missing,
    #[error("the file already exists")]
    Exists,
    #[error("the directory is not empty")]
    NotEmpty,
    /// Another handle still held a lock on the file when the wait expired.
    #[error("locked by another process")]
    Locked,
    /// The process or the machine has no descriptor left.
    #[error("no file descriptor left")]
    TooManyFiles,
    #[error("not permitted, or the volume is read-only")]
    Denied,
    /// The file system does not do direct I/O.
    #[error("the file system does not support direct I/O")]
    DirectRefused,
    /// The offset or length is not a whole number of blocks, or the length is zero.
    #[error("the I/O is not aligned to blocks")]
    Misaligned,
    /// The file's open mode does not allow the operation.
    #[error("the file is not open for this operation")]
    WrongMode,
    /// The file is closed, closing, or was never opened.
    #[error("no such open file")]
    StaleFile,
    #[error("no such volume")]
    NoVolume,
    /// The write came up short repeatedly, without an error.
    #[error("only {written} bytes of a write were stored")]
    ShortWrite { written: u64 },
    /// Anything else. What a failed write or sync left behind is unknown.
    #[error("I/O error {errno}")]
    Io { errno: i32 },
}

impl DiskError {
    /// Classifies an I/O error. An error without an errno counts as EIO.
    pub(super) fn from_io(error: &io::Error) -> DiskError {
        DiskError::from_errno(error.raw_os_error().unwrap_or(libc::EIO))
    }

    /// As [`DiskError::from_io`].
    pub(super) fn from_errno(errno: i32) -> DiskError {
        match errno {
            libc::ENOSPC | libc::EDQUOT => DiskError::NoSpace,
            libc::ENOENT | libc::ENOTDIR => DiskError::Missing,
            libc::EEXIST => DiskError::Exists,
            libc::ENOTEMPTY => DiskError::NotEmpty,
            libc::EMFILE | libc::ENFILE => DiskError::TooManyFiles,
            libc::EACCES | libc::EPERM | libc::EROFS => DiskError::Denied,
            errno => DiskError::Io { errno },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_not_taken_for_a_lock_of_somebody_else() {
        // The kernel returns this when it cannot start a thread, and a ring when it cannot accept a write right now.
        let shortage = io::Error::from_raw_os_error(libc::EAGAIN);
        assert_eq!(DiskError::from_io(&shortage), DiskError::Io { errno: libc::EAGAIN });
    }
}
