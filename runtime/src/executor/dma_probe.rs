//! Decides whether glommio may open a file for direct I/O. Scope: called before each open. Owns nothing.
//!
//! glommio panics if `statfs` or `close` fails, and on most surprises in the drive's directory in sysfs. Release builds
//! abort on a panic, so the same lookups are made here first.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// ext4, XFS, btrfs, F2FS, ZFS, tmpfs and overlayfs. On a network or FUSE file system, `statfs` and `close` can begin
/// to fail at any moment, so a probe would prove nothing.
const LOCAL_FILE_SYSTEMS: [u32; 7] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x0102_1994, 0x794c_7630];

/// The files in a drive's `queue` directory that glommio parses as numbers, if it can read them.
const QUEUE_NUMBERS: [&str; 8] = [
    "io_poll",
    "logical_block_size",
    "max_sectors_kb",
    "max_segment_size",
    "minimum_io_size",
    "optimal_io_size",
    "physical_block_size",
    "rotational",
];

/// # Errors
/// Why the file at `path` needs plain calls.
pub(super) fn check(path: &Path) -> Result<(), String> {
    let file_system = rustix::fs::statfs(path).map_err(|error| failed(path, error))?.f_type as u32;
    if !LOCAL_FILE_SYSTEMS.contains(&file_system) {
        return Err(format!("file system type {file_system:#x} is not known to be local"));
    }
    let device = path.metadata().map_err(|error| failed(path, error))?.dev();
    check_drive(format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device)).as_ref())
}

fn check_drive(link: &Path) -> Result<(), String> {
    let drive = match link.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        resolved => resolved.map_err(|error| failed(link, error))?,
    };
    // A partition uses the queue of its drive.
    let mut queues = drive.ancestors().map(|directory| directory.join("queue"));
    let Some(queue) = queues.find(|queue| queue.is_dir()) else { return Ok(()) };
    for name in QUEUE_NUMBERS {
        let path = queue.join(name);
        let Ok(text) = std::fs::read_to_string(&path) else { continue };
        let number: isize = text.trim_matches('\n').parse().map_err(|error| failed(&path, error))?;
        if name == "io_poll" && number != 0 {
            return Err("the drive has poll queues, on which glommio would spin".to_owned());
        }
    }
    Ok(())
}

fn failed(path: &Path, error: impl std::fmt::Display) -> String {
    format!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drive_is_refused_if_its_lookup_fails_or_it_polls() {
        let sysfs = tempfile::tempdir().unwrap();
        let at = |path: &str| sysfs.path().join(path);
        for directory in ["sda/sda1", "sda/queue"] {
            std::fs::create_dir_all(at(directory)).unwrap();
        }
        std::os::unix::fs::symlink("sda/sda1", at("8:1")).unwrap();
        std::os::unix::fs::symlink("8:2", at("8:2")).unwrap();
        assert_eq!(check_drive(&at("0:1")), Ok(()), "a file system without a drive");
        assert!(check_drive(&at("8:2")).is_err());
        for (text, is_usable) in [("0\n", true), ("1\n", false), ("", false)] {
            std::fs::write(at("sda/queue/io_poll"), text).unwrap();
            assert_eq!(check_drive(&at("8:1")).is_ok(), is_usable, "{text:?}");
        }
    }

    #[test]
    fn a_file_is_refused_if_it_is_gone_or_on_an_unknown_file_system() {
        assert!(check("/proc/self/fd/gone".as_ref()).is_err());
        assert!(check("/proc/self/stat".as_ref()).unwrap_err().contains("not known to be local"));
    }
}
