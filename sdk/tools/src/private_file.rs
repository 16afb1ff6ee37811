//! Files that hold secrets, or that other processes read while we write. Invariants: a reader always sees a complete
//! file or none; files (0600) and directories created here (0700) are accessible only to their owner. On Windows they
//! inherit their parent's permissions.

use std::fs::DirBuilder;
use std::io;
use std::path::Path;

pub use felix_wire::text::write_private as write;

use crate::failure::{Failure, Outcome};

/// [`write()`], with an error that names the file.
pub fn save(path: &Path, text: impl AsRef<[u8]>) -> Outcome {
    write(path, text.as_ref())
        .map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))
}

/// Creates the directory and its parents, accessible only to the owner. An existing directory is unchanged.
///
/// # Errors
/// As `mkdir`.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(path)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_whole_private_and_alone() {
        let folder = tempfile::tempdir().unwrap();
        let inner = folder.path().join("a/b");
        create_private_dir(&inner).unwrap();
        let path = inner.join("secret");
        write(&path, b"first").unwrap();
        write(&path, b"2").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"2");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::metadata(&inner).unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(fs::read_dir(&inner).unwrap().count(), 1);
    }

    #[test]
    fn a_file_that_cannot_be_written_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        assert!(write(&folder.path().join("missing/secret"), b"x").is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
