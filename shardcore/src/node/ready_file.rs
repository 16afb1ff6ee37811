//! The ready file: where the broker can be reached, for scripts. Scope: per process, written once serving.
//! Invariants: the file is complete or absent, has mode 0600, and is removed before a graceful exit.
//! Not here: when the broker counts as serving (`node`).

use std::path::{Path, PathBuf};
use std::{fs, io};

use felix_wire::text::sync_parent;
pub(crate) use felix_wire::text::write_private;
use serde::Serialize;

/// The contents of the file.
#[derive(Debug, Serialize)]
pub(crate) struct Ready<'a> {
    /// Client address, `ip:port`.
    pub broker_addr: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kafka_addr: Option<String>,
    /// Base of `/metrics`, `/live` and `/ready`.
    pub metrics_url: String,
    pub node_id: &'a str,
    pub pid: u32,
}

/// A ready file that has been written. `remove` deletes it.
#[derive(Debug)]
pub(crate) struct ReadyFile(PathBuf);

impl ReadyFile {
    /// Writes a temporary file next to `path`, syncs it and renames it.
    ///
    /// # Errors
    /// Any of those steps failed. `path` is then absent or has its previous contents.
    pub(crate) fn write(path: &Path, ready: &Ready<'_>) -> io::Result<ReadyFile> {
        let mut text = serde_json::to_vec_pretty(ready)?;
        text.push(b'\n');
        write_private(path, &text)?;
        Ok(ReadyFile(path.to_owned()))
    }

    /// Deletes the file. It is fine if the file is already gone.
    pub(crate) fn remove(self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Creates `dir` and its missing ancestors so that they survive a power loss.
///
/// # Errors
/// Any failure of creating or syncing.
pub(crate) fn create_dirs(dir: &Path) -> io::Result<()> {
    let missing_parents = dir.ancestors().skip(1).take_while(|parent| !parent.exists()).count();
    fs::create_dir_all(dir)?;
    // `dir` is always synced: the process that created it may not have done so.
    dir.ancestors().take(1 + missing_parents).try_for_each(sync_parent)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_file_is_whole_private_and_alone_and_goes_away() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ready.json");
        let ready = Ready {
            broker_addr: "127.0.0.1:5000".to_owned(),
            metrics_url: "http://127.0.0.1:8080".to_owned(),
            kafka_addr: None,
            node_id: "broker-0",
            pid: 7,
        };
        let file = ReadyFile::write(&path, &ready).unwrap();
        let read: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert_eq!((read["broker_addr"].as_str(), read["pid"].as_u64()), (Some("127.0.0.1:5000"), Some(7)));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        file.remove();
        assert!(!path.exists());
    }

    #[test]
    fn a_folder_that_is_not_there_is_an_error() {
        assert!(write_private(Path::new("/nowhere/at/all"), b"x").is_err());
    }
}
