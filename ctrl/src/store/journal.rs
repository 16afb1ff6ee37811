//! A plain second copy of the store, because sled can be corrupted by a hard stop and has no repair tool.
//! Owns: the file `journal`. Invariants: a commit is synced here before sled sees it; the file is replaced only by
//! renaming a complete dump over it.
//! Not here: the encoding (`dump`), which copy wins at startup (`sled`).
//!
//! Only the last line may be torn, and the file is rewritten after 16 MiB of commits.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::memory::Image;
use super::{Batch, StoreError, dump};

pub(super) const FILE_NAME: &str = "journal";
/// Bytes of commits after which the journal starts again from a dump. Bounds disk use and startup time.
const APPENDED_BYTES_MAX: usize = 16 << 20;

pub(super) struct Journal {
    directory: PathBuf,
    file: File,
    appended_bytes: usize,
}

impl Journal {
    /// The rows in the journal of `directory`, or None if it has no journal.
    pub(super) fn read(directory: &Path) -> Result<Option<Image>, StoreError> {
        let path = directory.join(FILE_NAME);
        match fs::read(&path) {
            Ok(bytes) => dump::decode(&bytes).map(Some),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(StoreError::Open(format!("{}: {e}", path.display()))),
        }
    }

    /// Atomically replaces the journal with a dump of `image`.
    pub(super) fn create(directory: &Path, image: &Image) -> io::Result<Journal> {
        let staged = directory.join("journal.new");
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&staged)?;
        file.write_all(&dump::encode(image.version, image.rows.iter()))?;
        file.sync_all()?;
        fs::rename(staged, directory.join(FILE_NAME))?;
        File::open(directory)?.sync_all()?;
        Ok(Journal { directory: directory.to_owned(), file, appended_bytes: 0 })
    }

    /// Durably records `batch` as the commit that follows `image`.
    pub(super) fn append(&mut self, image: &Image, batch: &Batch) -> io::Result<()> {
        if self.appended_bytes > APPENDED_BYTES_MAX {
            *self = Journal::create(&self.directory, image)?;
        }
        let line = dump::encode_commit(image.version + 1, batch);
        self.appended_bytes += line.len();
        self.file.write_all(&line)?;
        self.file.sync_data()
    }
}
