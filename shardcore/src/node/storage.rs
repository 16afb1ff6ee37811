//! What the operating system reports about the storage directories, and their creation. Scope: functions.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use felix_control::storage::VolumeSample;
use rustix::io::Errno;

use super::config::Settings;
use super::mounts::Mounts;

/// The size and free space of a volume's file system. The size is 0 if it is unknown.
pub(crate) fn sample(root: &Path) -> VolumeSample {
    let space = rustix::fs::statvfs(root).ok();
    VolumeSample {
        path: root.display().to_string(),
        total_bytes: space.as_ref().map_or(0, |space| space.f_blocks.saturating_mul(space.f_frsize)),
        free_bytes: space.map(|space| space.f_bavail.saturating_mul(space.f_frsize)),
        ..VolumeSample::default()
    }
}

/// The kernel's boot id. If it has changed, unsynced writes may be lost.
pub(crate) fn boot_id() -> std::io::Result<[u8; 16]> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    let wrong = || std::io::Error::new(std::io::ErrorKind::InvalidData, "the boot id is not a UUID");
    u128::from_str_radix(&digits, 16).map(u128::to_be_bytes).map_err(|_| wrong())
}

/// The storage directories, by whether their drives work.
#[derive(Debug, Default)]
pub(crate) struct Roots {
    pub usable: Vec<PathBuf>,
    /// The volumes that the broker starts without, as it reports them.
    pub skipped: Vec<VolumeSample>,
}

/// Creates the volume directories. A broker with peers leaves out those on a failed or missing drive, while another one
/// works.
///
/// # Errors
/// Names the first directory that cannot be used.
pub(crate) fn make_roots(settings: &Settings) -> Result<Roots, String> {
    let (dirs, mounts) = (settings.storage_dirs(), Mounts::read(settings)?);
    let (mut roots, mut usable_dirs) = (Roots::default(), Vec::new());
    for dir in &dirs {
        let may_skip = settings.has_peers() && roots.skipped.len() + 1 < dirs.len();
        match make_root(dir, &mounts, may_skip) {
            Ok(root) => {
                roots.usable.push(root);
                usable_dirs.push(dir);
            }
            Err(Unusable { problem, cause }) if may_skip && cause != Cause::Configuration => {
                tracing::error!(problem, "starting without this volume");
                let (path, absent) = (dir.display().to_string(), cause == Cause::Absent);
                roots.skipped.push(VolumeSample { path, failed: true, absent, ..VolumeSample::default() });
            }
            Err(unusable) => return Err(unusable.problem),
        }
    }
    mounts.save(usable_dirs.into_iter());
    Ok(roots)
}

struct Unusable {
    problem: String,
    cause: Cause,
}

#[derive(PartialEq, Eq)]
enum Cause {
    DriveFault,
    /// The drive is not mounted, or is a replacement on which the broker may not create its directory.
    Absent,
    Configuration,
}

fn make_root(dir: &Path, mounts: &Mounts, must_probe: bool) -> Result<PathBuf, Unusable> {
    if let Some(problem) = mounts.problem(dir) {
        return Err(Unusable { problem, cause: Cause::Absent });
    }
    let root = super::ready_file::create_dirs(dir).and_then(|()| std::fs::canonicalize(dir));
    let checked = root.and_then(|root| match rustix::fs::access(&root, rustix::fs::Access::WRITE_OK) {
        Err(Errno::ROFS) => Err(Errno::ROFS.into()),
        _ if must_probe => probe(&root).map(|()| root),
        _ => Ok(root),
    });
    checked.map_err(|error| {
        let is_gone = dir.try_exists().is_ok_and(|exists| !exists);
        let cause = match () {
            () if is_drive_fault(&error) => Cause::DriveFault,
            () if is_gone && mounts.knows(dir) => Cause::Absent,
            () => Cause::Configuration,
        };
        let mut problem = format!("storage_dir {}: {error}", dir.display());
        if is_gone {
            problem += "; mount its drive, or create it for the broker's user";
        }
        if error.kind() == std::io::ErrorKind::ReadOnlyFilesystem {
            problem += &format!("; under systemd, {}", sandbox_remedy(dir));
        }
        Unusable { problem, cause }
    })
}

/// How to let the package's service write to `dir`.
pub(crate) fn sandbox_remedy(dir: &Path) -> String {
    format!("add `ReadWritePaths=-{}` under [Service] with `systemctl edit felix-broker`", dir.display())
}

/// How many periodic writes in a row each volume's drive has failed. Shared by the clock thread and the admin thread.
#[derive(Clone, Debug, Default)]
pub(crate) struct DriveProbes(Arc<[AtomicU8]>);

impl DriveProbes {
    /// A single failed write does not condemn a drive.
    const DEAD_AFTER: u8 = 2;

    pub(crate) fn new(volumes: usize) -> DriveProbes {
        DriveProbes((0..volumes).map(|_| AtomicU8::new(0)).collect())
    }

    /// Records the result of a write. A file system that turns read-only under a running broker has failed too.
    pub(crate) fn record(&self, volume: usize, error: Option<&std::io::Error>) {
        let failed = error
            .is_some_and(|error| is_drive_fault(error) || Errno::from_io_error(error) == Some(Errno::ROFS));
        let count = &self.0[volume];
        count.store(if failed { count.load(Relaxed).saturating_add(1) } else { 0 }, Relaxed);
    }

    pub(crate) fn is_dead(&self, volume: usize) -> bool {
        self.0.get(volume).is_some_and(|count| count.load(Relaxed) >= Self::DEAD_AFTER)
    }
}

/// Writes a scratch file. Later checks have better messages for errors that are not the drive's.
fn probe(root: &Path) -> std::io::Result<()> {
    let path = root.join(".felix-start");
    let written = super::ready_file::write_private(&path, b"\n").and_then(|()| std::fs::remove_file(&path));
    written.or_else(|error| if is_drive_fault(&error) { Err(error) } else { Ok(()) })
}

/// A read-only file system does not count, because that is also what a service's sandbox looks like.
fn is_drive_fault(error: &std::io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::NXIO | Errno::NODEV | Errno::UCLEAN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_drive_faults_make_a_drive_dead() {
        let probes = DriveProbes::new(2);
        let [io, full, read_only] = [Errno::IO, Errno::NOSPC, Errno::ROFS].map(Some);
        let steps =
            [(io, false), (None, false), (full, false), (io, false), (read_only, true), (None, false)];
        for (errno, dead) in steps {
            probes.record(1, errno.map(Into::into).as_ref());
            assert_eq!((probes.is_dead(0), probes.is_dead(1)), (false, dead), "{errno:?}");
        }
    }
}
