//! Backup and restore of the whole catalog, signing keys included.
//! Invariants: a restore never overwrites a store, is atomic, and opens a recovery. Only a drill changes the cluster id.
//! Not here: the file's encoding (`store::dump`), what a recovery suspends (`recovery`).

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use felix_control::RecoveryCause;

use crate::catalog::feed::Feed;
use crate::catalog::recovery;
use crate::clock;
use crate::store::ledger::{Ledger, WriteError};
use crate::store::{MemoryStore, SledStore, StoreError, Want, dump, row};

/// Largest file a restore reads: room for about a million shards.
const BACKUP_BYTES_MAX: u64 = 512 << 20;

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("cannot read the backup: {0}")]
    Read(String),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Every row at one point in time, except the change feeds, which a restore discards anyway.
pub(crate) fn export(ledger: &Ledger) -> Result<Vec<u8>, StoreError> {
    let everything = Want { from: Vec::new(), until: vec![u8::MAX], limit: usize::MAX };
    let rows: Vec<_> = ledger.read(&[everything])?.into_iter().flatten().collect();
    let commit = rows.iter().map(|(_, row)| row.version).max().unwrap_or(0);
    let feeds = Feed::ALL.map(row::changes);
    let kept = rows.iter().filter(|(key, _)| !feeds.iter().any(|feed| key.starts_with(feed)));
    Ok(dump::encode(commit, kept.map(|(key, row)| (key, row))))
}

/// Creates a store in `data_dir` from a backup or a journal, and returns its cluster id.
pub fn restore(backup: &Path, data_dir: &Path) -> Result<String, RestoreError> {
    let Restored { rows, cluster_id } = load(backup)?;
    SledStore::create_from(data_dir, &rows)?;
    Ok(cluster_id)
}

/// A catalog that is safe to serve again.
pub struct Restored {
    pub rows: Arc<MemoryStore>,
    pub cluster_id: String,
}

/// Reads a backup or a journal.
pub fn load(backup: &Path) -> Result<Restored, RestoreError> {
    prepare(read_rows(backup)?)
}

/// Like [`load`], for a new cluster that can run beside the original.
pub(crate) fn load_for_drill(backup: &Path) -> Result<Restored, RestoreError> {
    prepare_as(read_rows(backup)?, RecoveryCause::Drill)
}

fn read_rows(backup: &Path) -> Result<MemoryStore, RestoreError> {
    let unreadable = |why: String| RestoreError::Read(format!("{}: {why}", backup.display()));
    let bytes = read(backup).map_err(|error| unreadable(error.to_string()))?;
    MemoryStore::from_dump(&bytes).map_err(|error| match error {
        StoreError::Damaged(why) => unreadable(why),
        other => unreadable(other.to_string()),
    })
}

/// Prepares rows that may be older than what brokers have seen.
pub(crate) fn prepare(rows: MemoryStore) -> Result<Restored, RestoreError> {
    prepare_as(rows, RecoveryCause::Restored)
}

fn prepare_as(rows: MemoryStore, cause: RecoveryCause) -> Result<Restored, RestoreError> {
    let (rows, now_us) = (Arc::new(rows), clock::wall_micros());
    let ledger = Ledger::open(rows.clone(), 0, now_us)?;
    let is_drill = cause == RecoveryCause::Drill;
    let cluster_id =
        if is_drill { hex::encode(rand::random::<[u8; 16]>()) } else { ledger.cluster_id().to_owned() };
    ledger.write_now(|tx| {
        recovery::advance(tx, now_us)?;
        match is_drill {
            true => recovery::isolate(tx, &cluster_id)?,
            false => recovery::doubt_addresses(tx)?,
        }
        recovery::begin(tx, cause, now_us).map_err(WriteError::from)
    })?;
    Ok(Restored { rows, cluster_id })
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let file = File::open(path)?;
    if file.metadata()?.len() > BACKUP_BYTES_MAX {
        return Err(std::io::Error::other("the file is larger than 512 MiB"));
    }
    let mut bytes = Vec::new();
    felix_wire::text::decoded(file).take(BACKUP_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
