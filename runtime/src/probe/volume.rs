//! Checks that a file system supports what logs need: preallocation, direct writes of one block, and persistence.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use super::{Finding, Severity, finding};
use crate::file::BLOCK_BYTES;

/// Hidden, so that it cannot collide with a log's files.
pub(crate) const PROBE_FILE: &str = ".felix-probe";

const BTRFS: u32 = 0x9123_683e;
const RAMFS: u32 = 0x8584_58f6;
const TMPFS: u32 = 0x0102_1994;
const ZFS: u32 = 0x2fc1_2fc1;
const FS_NOCOW_FL: libc::c_int = 0x0080_0000;

#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

/// The file system's magic number and the errno of each operation that failed.
#[derive(Debug, Default)]
struct VolumeFacts {
    file_system: Option<u32>,
    fallocate: Option<i32>,
    direct_write: Option<i32>,
}

/// Probes the directory `root`. Other errors, such as a full disk or a missing permission, are left to the code that
/// opens the volume.
pub fn probe_volume(root: &Path) -> Option<Finding> {
    evaluate(root, &measure(&open(&root.join(PROBE_FILE)).ok()?))
}

/// Probes `root` with a temporary file in `existing`, which is `root` or its nearest ancestor that exists.
///
/// # Errors
/// The file cannot be created; `InvalidInput` means that the file system has no direct I/O.
pub fn try_volume(root: &Path, existing: &Path) -> io::Result<Option<Finding>> {
    let path = existing.join(format!("{PROBE_FILE}-{}", std::process::id()));
    File::create_new(&path)?;
    let file = open(&path);
    std::fs::remove_file(&path)?;
    Ok(evaluate(root, &measure(&file?)))
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW | libc::O_DIRECT);
    options.open(path)
}

fn measure(file: &File) -> VolumeFacts {
    // SAFETY: no pointers are involved.
    let failed = unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, BLOCK_BYTES as libc::off_t) } != 0;
    let fallocate = io::Error::last_os_error().raw_os_error().filter(|_| failed);
    let block = Box::new(Block([1; BLOCK_BYTES]));
    let direct_write = file.write_all_at(&block.0, 0).err().and_then(|error| error.raw_os_error());
    VolumeFacts { file_system: file_system(file), fallocate, direct_write }
}

fn evaluate(root: &Path, facts: &VolumeFacts) -> Option<Finding> {
    let (severity, problem, remedy) = match facts {
        VolumeFacts { fallocate: Some(libc::EOPNOTSUPP | libc::ENOSYS), .. } => {
            (Severity::Fatal, "is on a file system without fallocate", "move storage_dir to ext4 or XFS")
        }
        VolumeFacts { direct_write: Some(libc::EINVAL), .. } => (
            Severity::Fatal,
            "rejects direct writes of 4 KiB",
            "move storage_dir to a device with sectors of 4 KiB or less",
        ),
        VolumeFacts { file_system: Some(TMPFS | RAMFS), .. } => (
            Severity::Warning,
            "is in memory (tmpfs), so a reboot erases durable streams",
            "move storage_dir to a disk",
        ),
        VolumeFacts { file_system: Some(ZFS), .. } => (
            Severity::Warning,
            "is on ZFS, where fallocate reserves no space, so a full pool stops logs until a restart",
            "set a refreservation on the dataset, or use ext4 or XFS",
        ),
        VolumeFacts { file_system: Some(BTRFS), .. } => (
            Severity::Note,
            "is on btrfs, so new log files are created without copy-on-write",
            "leave free space if you take snapshots, which bring it back",
        ),
        _ => return None,
    };
    finding(severity, format!("storage_dir {} {problem}", root.display()), remedy)
}

fn file_system(file: &File) -> Option<u32> {
    let mut stat = std::mem::MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: the pointer is to a statfs, which is read only if the call filled it.
    unsafe {
        (libc::fstatfs(file.as_raw_fd(), stat.as_mut_ptr()) == 0).then(|| stat.assume_init().f_type as u32)
    }
}

/// Makes overwrites of a still empty file on btrfs reuse its preallocated space. Best effort: the file works either way.
pub(crate) fn disable_copy_on_write(file: &File) {
    if file_system(file) == Some(BTRFS) {
        // Replaces the inherited flags, because btrfs rejects NOCOW together with compression.
        let flags = FS_NOCOW_FL;
        // SAFETY: the kernel reads one int from the pointer.
        unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_SETFLAGS, &raw const flags) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsuitable_volume_is_reported_with_its_cause() {
        let good = VolumeFacts::default;
        for (facts, severity, cause) in [
            (VolumeFacts { fallocate: Some(libc::EOPNOTSUPP), ..good() }, Severity::Fatal, "fallocate"),
            (VolumeFacts { direct_write: Some(libc::EINVAL), ..good() }, Severity::Fatal, "sectors"),
            (VolumeFacts { file_system: Some(TMPFS), ..good() }, Severity::Warning, "tmpfs"),
            (VolumeFacts { file_system: Some(ZFS), ..good() }, Severity::Warning, "ZFS"),
        ] {
            let found = evaluate(Path::new("/data"), &facts).unwrap();
            assert_eq!(found.severity, severity);
            assert!(found.what.contains("/data") && found.to_string().contains(cause), "{found}");
        }
    }

    #[test]
    fn a_full_volume_is_not_refused() {
        let full = VolumeFacts {
            file_system: None,
            fallocate: Some(libc::ENOSPC),
            direct_write: Some(libc::ENOSPC),
        };
        assert_eq!(evaluate(Path::new("/data"), &full), None);
    }
}
