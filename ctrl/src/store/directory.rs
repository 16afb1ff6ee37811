//! The directory of a durable store: where it is, its lock, and which of its files are sled's.
//! Invariants: one process uses it at a time; damaged files are moved aside, never deleted.

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::{StoreError, journal};

/// Holds the store when the data directory belongs to another user, as a Kubernetes `fsGroup` volume does.
const PRIVATE_SUBDIRECTORY: &str = "store";

pub(super) struct Directory {
    pub(super) path: PathBuf,
    _lock: File,
}

impl Directory {
    /// Creates the directory if needed, closes it to other users (it holds signing keys) and locks it.
    pub(super) fn lock(data_dir: &Path) -> Result<Directory, StoreError> {
        let failed = |e: io::Error| StoreError::Open(format!("{}: {e}", data_dir.display()));
        let path = locate(data_dir).map_err(failed)?;
        let lock = File::create(path.join("lock")).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => Ok(Directory { path, _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(failed(io::Error::other("in use by another process"))),
            Err(TryLockError::Error(e)) => Err(failed(e)),
        }
    }

    /// Whether no store was ever created here.
    pub(super) fn is_new(&self) -> io::Result<bool> {
        Ok(!holds_store(&self.path)?)
    }

    /// Removes snapshots that sled was writing when it was killed. It would mistake one for its newest snapshot.
    pub(super) fn remove_partial_snapshots(&self) -> io::Result<()> {
        let mut partial = sled_files(&self.path)?.into_iter().filter(|name| name.ends_with(".generating"));
        partial.try_for_each(|name| fs::remove_file(self.path.join(name)))
    }

    /// Moves sled's files into a new subdirectory and returns its path.
    pub(super) fn set_sled_aside(&self) -> io::Result<PathBuf> {
        let aside = self.path.join(format!("damaged-{}", crate::clock::wall().as_micros()));
        fs::create_dir(&aside)?;
        for name in sled_files(&self.path)? {
            fs::rename(self.path.join(&name), aside.join(&name))?;
        }
        Ok(aside)
    }
}

fn locate(data_dir: &Path) -> io::Result<PathBuf> {
    let restrict = |path: &Path| fs::set_permissions(path, Permissions::from_mode(0o700));
    let mut path = std::path::absolute(data_dir)?;
    create(&path)?;
    let private = path.join(PRIVATE_SUBDIRECTORY);
    if !holds_store(&path)? && (private.is_dir() || restrict(&path).is_err()) {
        create(&private)?;
        path = private;
    }
    if let Err(error) = restrict(&path) {
        tracing::warn!(path = %path.display(), %error, "cannot make the store private; it holds signing keys");
    }
    Ok(path)
}

/// Creates a directory and its missing ancestors, and makes each new name durable.
fn create(path: &Path) -> io::Result<()> {
    let missing = path.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    fs::create_dir_all(path)?;
    path.ancestors().skip(1).take(missing).try_for_each(|parent| File::open(parent)?.sync_all())
}

fn holds_store(path: &Path) -> io::Result<bool> {
    Ok(path.join(journal::FILE_NAME).try_exists()? || !sled_files(path)?.is_empty())
}

fn sled_files(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if matches!(name.as_str(), "db" | "conf" | "blobs") || name.starts_with("snap.") {
            names.push(name);
        }
    }
    Ok(names)
}
