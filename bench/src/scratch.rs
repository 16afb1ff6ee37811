//! Temporary directories that are removed when their creator exits. Scope: one per server or measurement.
//! Owns: a directory and its cleanup process.
//! Invariants: the directory is removed when the value is dropped, and also when this process exits without running
//! destructors, after Ctrl-C, a signal or a crash. Servers that end at the same time may still write for a moment.
//! Not here: directories of results, which stay (`campaign::folder`).

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

/// Waits for EOF on standard input, which comes when we exit, then removes the directory repeatedly while the servers
/// shut down. It has its own process group, so terminal signals do not reach it.
const WATCH: &str = r#"
    read -r _
    for _ in $(seq 100); do rm -rf -- "$0" 2>/dev/null; sleep 0.2; [ -e "$0" ] || exit 0; done"#;

/// A temporary directory that is removed even if this process is killed.
#[derive(Debug)]
pub(crate) struct Scratch {
    /// `None` only while it is dropped.
    folder: Option<TempDir>,
    watcher: Child,
}

impl Scratch {
    /// Creates a private directory in `parent` whose name begins with `prefix`.
    ///
    /// # Errors
    /// The directory cannot be created, or the cleanup process cannot be started.
    pub(crate) fn new(parent: &Path, prefix: &str) -> io::Result<Scratch> {
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix(prefix).permissions(private).tempdir_in(parent)?;
        let mut watcher = Command::new("sh");
        watcher.args(["-c", WATCH]).arg(std::path::absolute(folder.path())?).process_group(0);
        let watcher = watcher.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Scratch { folder: Some(folder), watcher })
    }

    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        self.folder.as_ref().map_or(Path::new(""), TempDir::path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // This leaves the watcher nothing to remove, so it is stopped here.
        drop(self.folder.take());
        let _ = self.watcher.kill();
        let _ = self.watcher.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn a_folder_goes_with_its_value_and_with_a_process_that_drops_nothing() {
        let place = tempfile::tempdir().unwrap();
        let scratch = Scratch::new(place.path(), "felix-").unwrap();
        std::fs::write(scratch.path().join("file"), "x").unwrap();
        drop(scratch);
        assert_eq!(std::fs::read_dir(place.path()).unwrap().count(), 0);
        let mut scratch = Scratch::new(place.path(), "felix-").unwrap();
        let path = scratch.path().to_owned();
        std::fs::write(path.join("file"), "x").unwrap();
        // To the watcher, this looks like our exit.
        drop(scratch.watcher.stdin.take());
        let deadline = Instant::now() + Duration::from_secs(20);
        while path.exists() {
            assert!(Instant::now() < deadline, "the folder is still there");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
