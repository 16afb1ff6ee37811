//! Temporary directories, empty or copied from a simulated disk image.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use felix_runtime::sim::DiskImage;

/// A directory under the target directory that is removed on drop.
pub struct Dir(pub PathBuf);

impl Dir {
    pub fn new() -> Dir {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("felix-log-{}-{number}", std::process::id());
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        std::fs::create_dir_all(&path).expect("a directory for the test");
        Dir(path)
    }

    /// A directory with the files of an image. All-zero blocks stay sparse.
    pub fn of(image: &DiskImage) -> Dir {
        let dir = Dir::new();
        for name in ["slots", "shards", "pool"] {
            std::fs::create_dir_all(dir.0.join(name)).expect("a directory");
        }
        for (path, len) in image.files() {
            let full = dir.0.join(path.as_str());
            std::fs::create_dir_all(full.parent().expect("a parent")).expect("a directory");
            let file = std::fs::File::create(full).expect("a file");
            file.set_len(len).expect("a length");
            let bytes = image.read(&path).expect("it is listed");
            for (number, block) in bytes.chunks(4_096).enumerate() {
                if block.iter().any(|byte| *byte != 0) {
                    file.write_all_at(block, number as u64 * 4_096).expect("a write");
                }
            }
        }
        dir
    }

    /// Every file below it with all of its bytes, and every directory.
    pub fn contents(&self) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let mut found = BTreeMap::new();
        let mut left = vec![self.0.clone()];
        while let Some(dir) = left.pop() {
            for entry in std::fs::read_dir(&dir).expect("a directory").flatten() {
                let path = entry.path();
                let is_dir = path.is_dir();
                let bytes = (!is_dir).then(|| std::fs::read(&path).expect("a file"));
                found.insert(path.clone(), bytes);
                if is_dir {
                    left.push(path);
                }
            }
        }
        found
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        // If this fails, the leftovers are only in the target directory.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
