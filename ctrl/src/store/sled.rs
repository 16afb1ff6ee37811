//! Rows in an embedded sled tree, backed by a journal, with an image of the durable rows for reading.
//! Invariants: readers see only durable rows; a failed write stops all writes until a restart; a newer format is refused
//! untouched; at startup the newer intact copy repairs the other, and a damaged store never passes for a new one.
//!
//! sled's own `flush` writes to the kernel but does not sync the device. The data file is therefore synced afterwards
//! through a second descriptor, as is each file of a value too large for it. sled's timed background flush is off,
//! since every commit flushes.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use super::directory::Directory;
use super::journal::Journal;
use super::memory::{Image, MemoryStore};
use super::{Batch, CommitError, FORMAT, Key, Row, Store, StoreError, Want};

/// Keys of our own bookkeeping; no row starts with a zero byte.
const FORMAT_KEY: &[u8] = b"\0format";
const COMMIT_KEY: &[u8] = b"\0commit";
/// First byte of a stored value: what follows is the version (8 bytes, big endian) and the value.
const ROW_TAG: u8 = 1;
/// Pages sled may keep; reads are served from the image, so only writing needs them.
const PAGE_CACHE_BYTES: u64 = 16 << 20;
/// How long closing waits for sled's background threads, and how often it checks.
const CLOSE_WAIT: Duration = Duration::from_secs(20);
const CLOSE_POLL: Duration = Duration::from_millis(1);

/// A durable store.
pub struct SledStore {
    disk: Mutex<Disk>,
    image: RwLock<Image>,
}

struct Disk {
    tree: Tree,
    journal: Journal,
    /// A write failed, so the state of the files is unknown.
    poisoned: bool,
    directory: Directory,
}

struct Tree {
    db: ::sled::Db,
    data: File,
    blobs: PathBuf,
    /// Must be dropped after `db`.
    _close: CloseGuard,
}

/// Waits, when dropped, until sled has closed the database in this directory.
///
/// sled's background threads outlive the last `Db` and may still write. They share the descriptor that locks the data
/// file, so the files are safe to reopen or move once that lock is free.
pub(super) struct CloseGuard(pub(super) PathBuf);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        let Ok(data) = File::open(self.0.join("db")) else { return };
        let deadline = crate::clock::since_boot() + CLOSE_WAIT;
        while matches!(data.try_lock(), Err(TryLockError::WouldBlock)) {
            if crate::clock::since_boot() > deadline {
                return tracing::warn!(path = %self.0.display(), "timed out closing the catalog's database");
            }
            std::thread::sleep(CLOSE_POLL);
        }
    }
}

impl SledStore {
    /// Opens or creates the store. Fails if another process has it open, if both copies are damaged, or if its format is
    /// newer than this binary knows.
    pub fn open(data_dir: &Path) -> Result<SledStore, StoreError> {
        let directory = Directory::lock(data_dir)?;
        if directory.is_new().map_err(io_error)? {
            // The journal comes first, so an empty tree without a journal always means damage.
            Journal::create(&directory.path, &Image::default()).map_err(io_error)?;
        }
        directory.remove_partial_snapshots().map_err(io_error)?;
        let (tree, image) = recover(&directory)?;
        let journal = Journal::create(&directory.path, &image).map_err(io_error)?;
        let disk = Disk { tree, journal, poisoned: false, directory };
        Ok(SledStore { disk: Mutex::new(disk), image: RwLock::new(image) })
    }

    /// Whether `data_dir` holds a store.
    pub fn exists(data_dir: &Path) -> Result<bool, StoreError> {
        Ok(data_dir.exists() && !Directory::lock(data_dir)?.is_new().map_err(io_error)?)
    }

    /// Creates a store with the rows of `source`. Fails if `data_dir` already holds a store.
    pub(crate) fn create_from(data_dir: &Path, source: &MemoryStore) -> Result<(), StoreError> {
        let directory = Directory::lock(data_dir)?;
        if !directory.is_new().map_err(io_error)? {
            let path = data_dir.display();
            return Err(StoreError::Open(format!("{path} already holds a catalog; pass a new --data-dir")));
        }
        let image = source.image.read().unwrap_or_else(PoisonError::into_inner);
        Journal::create(&directory.path, &image).map_err(io_error)?;
        recover(&directory).map(drop)
    }

    /// The directory with the store's files.
    pub(super) fn path(&self) -> PathBuf {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner).directory.path.clone()
    }

    pub(super) fn copy(&self) -> MemoryStore {
        self.image.read().unwrap_or_else(PoisonError::into_inner).clone().into()
    }

    /// Replaces every row in one commit.
    pub(super) fn replace(&self, rows: &MemoryStore) -> Result<(), StoreError> {
        self.commit(&rows.replacing(&self.copy())).map_err(|error| StoreError::Io(error.to_string()))
    }
}

/// Returns the newer intact copy of the rows and a tree that matches it.
fn recover(directory: &Directory) -> Result<(Tree, Image), StoreError> {
    let journaled = match Journal::read(&directory.path) {
        Err(StoreError::Damaged(why)) => {
            tracing::warn!(why, "the catalog's journal is damaged; using the database");
            None
        }
        other => other?,
    };
    let lost = |why: &str| {
        StoreError::Damaged(format!(
            "{}: {why}; restore a backup with `felix-ctrl restore FILE --data-dir NEW_DIRECTORY`",
            directory.path.display()
        ))
    };
    let stored = Tree::open(&directory.path).and_then(|tree| Ok((tree.load()?, tree)));
    let (tree, image) = match (stored, journaled) {
        (Ok((Some(stored), tree)), None) => return Ok((tree, stored)),
        // The tree is ahead after a release without the journal has run.
        (Ok((Some(stored), tree)), Some(image)) if stored.version > image.version || stored == image => {
            return Ok((tree, stored));
        }
        (Ok((stored, tree)), Some(image)) => {
            if image.version > 0 {
                let from = stored.map_or(0, |stored| stored.version);
                tracing::warn!(from, to = image.version, "replaying catalog commits from the journal");
            }
            (tree, image)
        }
        (Err(StoreError::Damaged(why)), Some(image)) => {
            let aside = directory.set_sled_aside().map_err(io_error)?;
            tracing::warn!(why, moved_to = %aside.display(), "rebuilding the damaged catalog from its journal");
            (Tree::open(&directory.path)?, image)
        }
        (Ok((None, _)), None) => return Err(lost("the database is empty and there is no usable journal")),
        (Err(StoreError::Damaged(why)), None) => return Err(lost(&why)),
        (Err(error), _) => return Err(error),
    };
    tree.replace(&image).map_err(io_error)?;
    Ok((tree, image))
}

impl Store for SledStore {
    fn read(&self, wants: &[Want]) -> Result<Vec<Vec<(Key, Row)>>, StoreError> {
        Ok(self.image.read().unwrap_or_else(PoisonError::into_inner).read(wants))
    }

    fn commit(&self, batch: &Batch) -> Result<(), CommitError> {
        // The disk lock is held from the check until the batch is applied, which serializes commits.
        let mut disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
        let image = self.image.read().unwrap_or_else(PoisonError::into_inner);
        if !image.holds(batch) {
            return Err(CommitError::Conflict);
        }
        if std::mem::replace(&mut disk.poisoned, true) {
            return Err(StoreError::Poisoned.into());
        }
        disk.journal.append(&image, batch).map_err(io_error)?;
        disk.tree.write(batch, image.version + 1).map_err(io_error)?;
        disk.poisoned = false;
        drop(image);
        self.image.write().unwrap_or_else(PoisonError::into_inner).apply(batch);
        Ok(())
    }
}

impl Tree {
    fn open(path: &Path) -> Result<Tree, StoreError> {
        use io::ErrorKind::{InvalidData, UnexpectedEof};
        let config = ::sled::Config::new().path(path).cache_capacity(PAGE_CACHE_BYTES).flush_every_ms(None);
        let db = config.open().map_err(|error| match error {
            ::sled::Error::Io(e) if !matches!(e.kind(), InvalidData | UnexpectedEof) => {
                StoreError::Open(format!("{}: {e}", path.display()))
            }
            other => {
                drop(CloseGuard(path.to_owned()));
                StoreError::Damaged(other.to_string())
            }
        })?;
        let data = File::open(path.join("db")).map_err(io_error)?;
        Ok(Tree { db, data, blobs: path.join("blobs"), _close: CloseGuard(path.to_owned()) })
    }

    /// Every row, or None if the tree is empty.
    fn load(&self) -> Result<Option<Image>, StoreError> {
        let get = |key| self.db.get(key).map_err(|e| StoreError::Damaged(e.to_string()));
        let Some(format) = get(FORMAT_KEY)? else {
            return match self.db.is_empty() {
                true => Ok(None),
                false => Err(StoreError::Damaged("it has rows but no format version".to_owned())),
            };
        };
        let found = u32::from_be_bytes(fixed(&format, "format")?);
        if found > FORMAT {
            return Err(StoreError::NewerFormat { found, known: FORMAT });
        }
        let mut image = Image::default();
        let commit = get(COMMIT_KEY)?
            .ok_or_else(|| StoreError::Damaged("it has a format version but no commit number".to_owned()))?;
        image.version = u64::from_be_bytes(fixed(&commit, "commit number")?);
        for entry in self.db.range::<&[u8], _>(&[1_u8][..]..) {
            let (key, stored) = entry.map_err(|e| StoreError::Damaged(e.to_string()))?;
            let row = decode_row(&stored)?;
            if row.version > image.version {
                return Err(StoreError::Damaged("a row is newer than the newest commit".to_owned()));
            }
            image.rows.insert(key.to_vec(), row);
        }
        Ok(Some(image))
    }

    fn replace(&self, image: &Image) -> io::Result<()> {
        let mut writes = ::sled::Batch::default();
        for key in self.db.iter().keys() {
            writes.remove(key?);
        }
        writes.insert(FORMAT_KEY, &FORMAT.to_be_bytes());
        writes.insert(COMMIT_KEY, &image.version.to_be_bytes());
        for (key, row) in &image.rows {
            writes.insert(key.as_slice(), encode_row(row.version, &row.value));
        }
        self.apply(writes)
    }

    fn write(&self, batch: &Batch, version: u64) -> io::Result<()> {
        let mut writes = ::sled::Batch::default();
        writes.insert(COMMIT_KEY, &version.to_be_bytes());
        writes.insert(FORMAT_KEY, &FORMAT.to_be_bytes());
        for (key, value) in &batch.writes {
            assert!(key.first().is_some_and(|b| *b != 0), "a row's key names its family");
            match value {
                Some(value) => writes.insert(key.as_slice(), encode_row(version, value)),
                None => writes.remove(key.as_slice()),
            }
        }
        self.apply(writes)
    }

    /// Applies the writes and makes them durable.
    fn apply(&self, writes: ::sled::Batch) -> io::Result<()> {
        self.db.apply_batch(writes)?;
        self.db.flush()?;
        self.data.sync_data()?;
        sync_files(&self.blobs)
    }
}

fn io_error(error: io::Error) -> StoreError {
    StoreError::Io(error.to_string())
}

fn encode_row(version: u64, value: &[u8]) -> Vec<u8> {
    let mut stored = Vec::with_capacity(9 + value.len());
    stored.push(ROW_TAG);
    stored.extend_from_slice(&version.to_be_bytes());
    stored.extend_from_slice(value);
    stored
}

fn decode_row(stored: &[u8]) -> Result<Row, StoreError> {
    let (head, value) = stored
        .split_first_chunk::<9>()
        .filter(|(head, _)| head[0] == ROW_TAG)
        .ok_or_else(|| StoreError::Damaged("a row has an unknown format".to_owned()))?;
    let [_, version @ ..] = *head;
    Ok(Row { version: u64::from_be_bytes(version), value: Arc::from(value) })
}

fn fixed<const N: usize>(bytes: &[u8], what: &str) -> Result<[u8; N], StoreError> {
    bytes.try_into().map_err(|_| StoreError::Damaged(format!("its {what} has the wrong size")))
}

/// Syncs every file in a directory that is usually empty or absent.
fn sync_files(folder: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };
    let mut any = false;
    for entry in entries {
        match File::open(entry?.path()) {
            Ok(file) => file.sync_data()?,
            // sled removes a value's file once nothing refers to it.
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) => return Err(e),
        }
        any = true;
    }
    if any {
        File::open(folder)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closing_waits_for_a_thread_that_still_uses_the_database() {
        let directory = tempfile::tempdir().unwrap();
        let store = SledStore::open(directory.path()).unwrap();
        let db = store.disk.lock().unwrap().tree.db.clone();
        let late = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(300));
            db.flush().unwrap();
        });
        drop(store);
        SledStore::open(directory.path()).unwrap();
        late.join().unwrap();
    }
}
