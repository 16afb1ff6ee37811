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
/// shut down.
const WATCH: &str = r#"
    read -r _
    for _ in $(seq 100); do rm -rf -- "$0" 2>/dev/null; sleep 0.2; [ -e "$0" ] || exit 0; done"#;

/// A temporary directory that is removed even if this process is killed.
#[derive(Debug)]
pub(crate) struct Scratch {
    folder: TempDir,
    /// Dropped after `folder`, when it has nothing left to remove.
    _watcher: Cleanup,
}

impl Scratch {
    /// Creates a private directory in `parent` whose name begins with `prefix`.
    ///
    /// # Errors
    /// The directory cannot be created, or the cleanup process cannot be started.
    pub(crate) fn new(parent: &Path, prefix: &str) -> io::Result<Scratch> {
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix(prefix).permissions(private).tempdir_in(parent)?;
        let mut sh = Command::new("sh");
        sh.args(["-c", WATCH]).arg(std::path::absolute(folder.path())?).stderr(Stdio::null());
        Ok(Scratch { folder, _watcher: Cleanup::start(&mut sh)? })
    }

    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        self.folder.path()
    }
}

/// A process that cleans up if we exit without running destructors. Dropping it cancels that.
#[derive(Debug)]
pub(crate) struct Cleanup(Child);

impl Cleanup {
    /// `script` must first wait for EOF on its standard input. Its own process group keeps Ctrl-C from reaching it.
    pub(crate) fn start(script: &mut Command) -> io::Result<Cleanup> {
        script.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map(Cleanup)
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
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
        drop(scratch._watcher.0.stdin.take());
        let deadline = Instant::now() + Duration::from_secs(20);
        while path.exists() {
            assert!(Instant::now() < deadline, "the folder is still there");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
