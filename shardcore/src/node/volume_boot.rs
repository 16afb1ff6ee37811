//! The boot id of a volume, which tells recovery whether unsynced writes have survived. Scope: functions, at startup.
//! Invariants: the id changes when the machine reboots, the file system is mounted again, or the files are replaced by
//! a copy. On ext4, XFS and btrfs it survives a restart of the broker, even into a new mount namespace.
//! Not here: failed syncs (`felix_logstore::names::SYNC_FAILED`).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use felix_logstore::names::{LOCK, SLOTS};
use rustix::fs::{AtFlags, StatxFlags};
use siphasher::sip128::SipHasher13;

/// `STATX_MNT_ID_UNIQUE`. Kernels before 6.8 ignore it, and return a mount id that they may reuse.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// The boot id of the volume at `root`. It is random if the volume cannot be examined; recovery then reports why.
pub(crate) fn id(root: &Path, kernel_boot: [u8; 16]) -> [u8; 16] {
    let hash = |text: String| SipHasher13::new_with_key(&kernel_boot).hash(text.as_bytes()).as_bytes();
    describe(root).map_or_else(|_| rand::random(), hash)
}

/// Identifies the mount and the lock file. No tool can give a copy of that file the same inode and change time.
fn describe(root: &Path) -> io::Result<String> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(0o600).custom_flags(libc::O_NOFOLLOW);
    let lock = options.open(root.join(LOCK))?;
    if lock.metadata()?.len() == 0 {
        // On btrfs, recovery sets flags on each empty file that it opens, which would move the change time.
        lock.set_len(1)?;
    }
    if has_restored_slots(root) {
        lock.set_modified(SystemTime::now())?;
    }
    let file = lock.metadata()?;
    let mount = mount_number(&lock, file.dev());
    Ok(format!("{mount} {} {} {}.{}", file.dev(), file.ino(), file.ctime(), file.ctime_nsec()))
}

/// A restore with `rsync` skips the unchanged lock file, but backdates the slots that it replaces.
fn has_restored_slots(root: &Path) -> bool {
    let slots = entries(&root.join(SLOTS)).filter(|path| path.extension().is_some_and(|kind| kind == "slot"));
    slots.filter_map(|path| path.metadata().ok()).any(|slot| slot.ctime().saturating_sub(slot.mtime()) > 1)
}

/// A number that changes when the file system is mounted again. The kernel recreates its directory in sysfs then, with
/// a new inode. The mount id is the second choice, because systemd and containers change it at every start.
fn mount_number(file: &File, device: u64) -> u64 {
    let directory = sysfs_by_device(device).or_else(|| sysfs_of_btrfs(file));
    match directory.and_then(|directory| directory.metadata().ok()) {
        Some(directory) => directory.ino(),
        None => rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, UNIQUE_MOUNT_ID)
            .map_or(0, |status| status.stx_mnt_id),
    }
}

/// For example `/sys/fs/xfs/nvme1n1`.
fn sysfs_by_device(device: u64) -> Option<PathBuf> {
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let link = fs::read_link(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    let name = link.file_name()?;
    ["/sys/fs/ext4", "/sys/fs/xfs"]
        .into_iter()
        .map(|parent| Path::new(parent).join(name))
        .find(|path| path.exists())
}

/// btrfs names the directory by its UUID. The low half of `f_fsid` is the XOR of that UUID's first and third words.
fn sysfs_of_btrfs(file: &File) -> Option<PathBuf> {
    let fsid = rustix::fs::fstatvfs(file).ok()?.f_fsid as u32;
    let uuid_of = |path: &Path| u128::from_str_radix(&path.file_name()?.to_str()?.replace('-', ""), 16).ok();
    entries(Path::new("/sys/fs/btrfs"))
        .find(|path| uuid_of(path).is_some_and(|uuid| ((uuid >> 96) ^ (uuid >> 32)) as u32 == fsid))
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}
