//! Rows in memory only: lost with the process. Also the image of the durable rows that `SledStore` reads from.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::{Batch, CommitError, Expect, Key, Row, Store, StoreError, Want};

/// The rows of a store at one point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Image {
    pub(super) rows: BTreeMap<Key, Row>,
    /// Number of the newest commit.
    pub(super) version: u64,
}

impl Image {
    pub(super) fn read(&self, wants: &[Want]) -> Vec<Vec<(Key, Row)>> {
        wants
            .iter()
            .map(|want| {
                let from = std::ops::Bound::Included(&want.from);
                let until = std::ops::Bound::Excluded(&want.until);
                if want.from >= want.until {
                    return Vec::new();
                }
                let range = self.rows.range::<Key, _>((from, until));
                range.take(want.limit).map(|(key, row)| (key.clone(), row.clone())).collect()
            })
            .collect()
    }

    pub(super) fn holds(&self, batch: &Batch) -> bool {
        batch.expect.iter().all(|(key, expect)| match (self.rows.get(key), expect) {
            (None, Expect::Absent) => true,
            (Some(row), Expect::Version(version)) => row.version == *version,
            _ => false,
        })
    }

    pub(super) fn apply(&mut self, batch: &Batch) {
        self.version += 1;
        for (key, value) in &batch.writes {
            match value {
                Some(value) => {
                    let row = Row { version: self.version, value: Arc::clone(value) };
                    self.rows.insert(key.clone(), row);
                }
                None => {
                    self.rows.remove(key);
                }
            }
        }
    }
}

/// A store that ends with the process.
#[derive(Debug, Default)]
pub struct MemoryStore {
    pub(super) image: RwLock<Image>,
}

impl MemoryStore {
    /// Loads a backup or a journal.
    pub(crate) fn from_dump(bytes: &[u8]) -> Result<MemoryStore, StoreError> {
        Ok(MemoryStore { image: RwLock::new(super::dump::decode(bytes)?) })
    }

    pub(super) fn image(&self) -> RwLockReadGuard<'_, Image> {
        self.image.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn image_mut(&self) -> RwLockWriteGuard<'_, Image> {
        self.image.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The batch that turns the rows of `old` into these.
    pub(super) fn replacing(&self, old: &MemoryStore) -> Batch {
        let (new, old) = (self.image(), old.image());
        let deleted =
            old.rows.keys().filter(|key| !new.rows.contains_key(*key)).map(|key| (key.clone(), None));
        let written = new.rows.iter().map(|(key, row)| (key.clone(), Some(Arc::clone(&row.value))));
        Batch { expect: Vec::new(), writes: deleted.chain(written).collect() }
    }
}

impl From<Image> for MemoryStore {
    fn from(image: Image) -> MemoryStore {
        MemoryStore { image: RwLock::new(image) }
    }
}

impl Store for MemoryStore {
    fn read(&self, wants: &[Want]) -> Result<Vec<Vec<(Key, Row)>>, StoreError> {
        Ok(self.image().read(wants))
    }

    fn commit(&self, batch: &Batch) -> Result<(), CommitError> {
        let mut image = self.image_mut();
        if !image.holds(batch) {
            return Err(CommitError::Conflict);
        }
        image.apply(batch);
        Ok(())
    }
}
