//! The doctor's check that each volume has a drive of its own.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use super::host::nearest;
use super::{Row, Status};

/// Where a directory is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Location {
    file_system: u64,
    /// The whole drive's directory in sysfs. A file system without a block device has a name of its own.
    drive: PathBuf,
}

/// Finds the volumes that lie on the root file system, as after a forgotten mount, and those that share a drive.
pub(crate) fn check(volumes: &[&Path]) -> Vec<Row> {
    findings(volumes, |directory| {
        let file_system = nearest(directory).metadata().ok()?.dev();
        Some(Location { file_system, drive: drive(Path::new("/sys"), file_system) })
    })
}

fn drive(sysfs: &Path, device: u64) -> PathBuf {
    let link = sysfs.join(format!("dev/block/{}:{}", major(device), minor(device)));
    let mut path = link.canonicalize().unwrap_or(link);
    if path.join("partition").exists() {
        path.pop();
    }
    path
}

fn findings(volumes: &[&Path], locate: impl Fn(&Path) -> Option<Location>) -> Vec<Row> {
    let root = locate(Path::new("/")).map(|root| root.file_system);
    let (mut on_root, mut by_drive) = (Vec::new(), BTreeMap::<PathBuf, Vec<String>>::new());
    for (volume, location) in volumes.iter().filter_map(|volume| Some((volume, locate(volume)?))) {
        let is_root = Some(location.file_system) == root;
        let group = if is_root { &mut on_root } else { by_drive.entry(location.drive).or_default() };
        group.push(volume.display().to_string());
    }
    // A small broker may well keep its only volume there.
    let status = if volumes.len() > 1 { Status::Warning } else { Status::Note };
    let unmounted = (!on_root.is_empty()).then(|| {
        Row::new("drives", status, format!("on the root file system: {}", on_root.join(", ")))
            .remedy("check that each data drive is mounted")
    });
    let shared = by_drive.values().filter(|group| group.len() > 1).map(|group| {
        Row::new("drives", Status::Warning, format!("on the same drive: {}", group.join(", ")))
            .remedy("list one directory per drive in storage_dir, and check the mounts")
    });
    unmounted.into_iter().chain(shared).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::makedev;

    use super::*;

    /// The name `/b2` stands for file system 2 on drive `b`.
    fn found(volumes: &[&str]) -> Vec<(Status, String)> {
        let locate = |path: &Path| {
            let name = path.file_name().map_or("a1", |name| name.to_str().unwrap());
            Some(Location { file_system: u64::from_str_radix(name, 16).unwrap(), drive: name[..1].into() })
        };
        let rows = findings(&volumes.iter().map(Path::new).collect::<Vec<_>>(), locate);
        rows.into_iter().map(|row| (row.status, row.message)).collect()
    }

    #[test]
    fn volumes_on_the_root_file_system_or_on_one_drive_are_named() {
        assert_eq!(found(&["/a2", "/b1", "/c1"]), []);
        assert_eq!(found(&["/a1"]), [(Status::Note, "on the root file system: /a1".into())]);
        assert_eq!(
            found(&["/a1", "/b1", "/b2", "/c1"]),
            [
                (Status::Warning, "on the root file system: /a1".into()),
                (Status::Warning, "on the same drive: /b1, /b2".into())
            ]
        );
    }

    #[test]
    fn partitions_belong_to_their_drive() {
        let sysfs = tempfile::tempdir().unwrap();
        fs::create_dir_all(sysfs.path().join("dev/block")).unwrap();
        for (minor, name) in ["nvme0n1", "nvme0n1/p1", "nvme0n1/p2", "nvme1n1"].iter().enumerate() {
            let device = sysfs.path().join("devices").join(name);
            fs::create_dir_all(&device).unwrap();
            if name.contains('/') {
                fs::write(device.join("partition"), "1\n").unwrap();
            }
            std::os::unix::fs::symlink(device, sysfs.path().join(format!("dev/block/259:{minor}"))).unwrap();
        }
        let drives = [0, 1, 2, 3, 4].map(|minor| drive(sysfs.path(), makedev(259, minor)));
        assert_eq!(drives.each_ref().map(|drive| *drive == drives[0]), [true, true, true, false, false]);
    }
}
