//! What the operating system reports about the storage directories, and their creation. Scope: functions.

use std::path::{Path, PathBuf};

use felix_wire::storage::VolumeSample;

/// The size and free space of a volume's file system. The size is 0 if it is unknown.
pub fn sample(root: &Path) -> VolumeSample {
    let space = rustix::fs::statvfs(root).ok();
    VolumeSample {
        path: root.display().to_string(),
        total_bytes: space.as_ref().map_or(0, |space| space.f_blocks.saturating_mul(space.f_frsize)),
        free_bytes: space.map(|space| space.f_bavail.saturating_mul(space.f_frsize)),
        ..VolumeSample::default()
    }
}

/// The kernel's boot id. If it has changed, unsynced writes may be lost.
pub fn boot_id() -> std::io::Result<[u8; 16]> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    let wrong = || std::io::Error::new(std::io::ErrorKind::InvalidData, "the boot id is not a UUID");
    u128::from_str_radix(&digits, 16).map(u128::to_be_bytes).map_err(|_| wrong())
}

/// Creates the volume directories and returns their paths.
///
/// # Errors
/// The first directory that cannot be created or inspected.
pub fn make_roots(dirs: &[PathBuf]) -> Result<Vec<PathBuf>, (PathBuf, std::io::Error)> {
    let make = |dir: &PathBuf| {
        let created = super::ready_file::create_dirs(dir).and_then(|()| std::fs::canonicalize(dir));
        created.map_err(|error| (dir.clone(), error))
    };
    dirs.iter().map(make).collect()
}
