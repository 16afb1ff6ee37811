//! The data directory's layout, and the lock that limits it to one `felix dev`. Scope: per `felix dev`.
//! Invariants: the lock is held until the value is dropped or the process ends, however it ends.

use std::fs::{File, TryLockError};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use felix_sdk_tools::dev_file::LOCK;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::private_file;

/// How often, and how far apart, a held lock is retried.
const LOCK_TRIES: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// A locked data directory.
pub struct Folder {
    root: PathBuf,
    _lock: File,
}

impl Folder {
    /// Creates the directory if needed, and locks it.
    ///
    /// # Errors `Usage` if the path is not a directory; `Other` if it cannot be created or another `felix dev` uses it.
    pub fn open(root: &Path) -> Outcome<Folder> {
        if root.exists() && !root.is_dir() {
            return Err(Failure::usage(format!("--data-dir {} is not a directory", root.display())));
        }
        for folder in
            [root.to_owned(), root.join("run"), root.join("log"), root.join("tls"), root.join("tokens")]
        {
            private_file::create_private_dir(&folder).map_err(file_failure(&folder))?;
        }
        let path = root.join(LOCK);
        let mut options = File::options();
        let mut lock = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(file_failure(&path))?;
        match lock_soon(&lock) {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(file_failure(&path)(error)),
            Err(TryLockError::WouldBlock) => {
                let mut holder = String::new();
                // Only for the message.
                let _ = lock.read_to_string(&mut holder);
                return Err(Failure::other(format!(
                    "another `felix dev` (process {}) is using {}; stop it, or choose another --data-dir",
                    holder.trim(),
                    root.display()
                )));
            }
        }
        let written = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
        written.map_err(file_failure(&path))?;
        Ok(Folder { root: root.to_owned(), _lock: lock })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The ready file of a server.
    pub fn ready_file(&self, server: &str) -> PathBuf {
        self.root.join("run").join(format!("{server}.json"))
    }

    /// The log of a server.
    pub fn log_file(&self, server: &str) -> PathBuf {
        self.root.join("log").join(format!("{server}.log"))
    }

    /// The data of a server.
    pub fn data_folder(&self, server: &str) -> PathBuf {
        self.root.join(server)
    }

    pub fn tls_file(&self, name: &str) -> PathBuf {
        self.root.join("tls").join(name)
    }

    pub fn token_file(&self, name: &str) -> PathBuf {
        self.root.join("tokens").join(name)
    }

    /// The secret of the bootstrap listener.
    pub fn bootstrap_secret(&self) -> PathBuf {
        self.root.join("run/bootstrap.token")
    }
}

/// Writes a file that only its owner can read.
pub fn write_private(path: &Path, text: &str) -> Outcome {
    private_file::write(path, text.as_bytes()).map_err(file_failure(path))
}

/// Turns an error into a failure that names `path`.
pub fn file_failure<E: std::fmt::Display>(path: &Path) -> impl FnOnce(E) -> Failure {
    move |error| Failure::other(format!("{}: {error}", path.display()))
}

/// Locks the file, with retries: a process that merely tests the lock holds it briefly.
fn lock_soon(file: &File) -> Result<(), TryLockError> {
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            outcome => return outcome,
        }
    }
    file.try_lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_in_use_is_refused_with_the_process_that_uses_it() {
        let folder = tempfile::tempdir().unwrap();
        let held = Folder::open(folder.path()).unwrap();
        let message = Folder::open(folder.path()).map(|_| ()).unwrap_err().message;
        assert!(message.contains(&std::process::id().to_string()), "{message}");
        drop(held);
        assert!(Folder::open(folder.path()).is_ok());
    }

    #[test]
    fn what_is_no_folder_is_said_to_be_none() {
        let failure = Folder::open(Path::new("/dev/null")).map(|_| ()).unwrap_err();
        assert_eq!(failure.kind.status(), 2);
        assert!(failure.message.contains("not a directory"), "{failure}");
    }
}
