//! Backup and restore of the whole catalog, signing keys included.
//! Invariants: a restore never overwrites a store, keeps the cluster id, and is atomic. It moves sequences, incarnations
//! and generations past any value issued since the backup, because brokers ignore numbers that go backwards.
//! It freezes replicated shards until brokers confirm their voters, because an outdated list could lose records.
//! Not here: the file's encoding (`store::dump`).

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use felix_wire::control::Assignment;

use crate::credentials::{Credential, Source};
use crate::feed::{self, Feed};
use crate::ledger::{Counter, Ledger, Tx, WriteError};
use crate::store::{MemoryStore, SledStore, StoreError, Want, dump};
use crate::{clock, row};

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
pub fn export(ledger: &Ledger) -> Result<Vec<u8>, StoreError> {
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
    let unreadable = |why: String| RestoreError::Read(format!("{}: {why}", backup.display()));
    let bytes = read(backup).map_err(|error| unreadable(error.to_string()))?;
    prepare(MemoryStore::from_dump(&bytes).map_err(|error| match error {
        StoreError::Damaged(why) => unreadable(why),
        other => unreadable(other.to_string()),
    })?)
}

/// Prepares rows that may be older than what brokers have seen.
pub fn prepare(rows: MemoryStore) -> Result<Restored, RestoreError> {
    let (rows, now_us) = (Arc::new(rows), clock::wall_micros());
    // Retaining no changes empties the feeds, which makes every broker take a fresh snapshot.
    let ledger = Ledger::open(rows.clone(), 0, now_us)?;
    ledger.write_now(|tx| advance(tx, now_us))?;
    Ok(Restored { rows, cluster_id: ledger.cluster_id().to_owned() })
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let file = File::open(path)?;
    if file.metadata()?.len() > BACKUP_BYTES_MAX {
        return Err(std::io::Error::other("the file is larger than 512 MiB"));
    }
    let mut bytes = Vec::new();
    file.take(BACKUP_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn advance(tx: &mut Tx<'_>, now_us: u64) -> Result<(), WriteError> {
    let incarnation = tx.counter(Counter::Incarnation)?;
    tx.raise(Counter::Incarnation, incarnation.max(now_us))?;
    for key in Feed::ALL.map(feed::seq_key) {
        let next: u64 = tx.get(&key)?.unwrap_or(0);
        tx.put(key, &(next.max(now_us) + 1));
    }
    // These work only once, and may have been used since.
    tx.delete_under(&row::invitations())?;
    for (key, credential) in tx.list::<Credential>(&row::all_credentials())? {
        if matches!(credential.source, Source::Exchange(_)) {
            tx.delete(key);
        }
    }
    let floor = tx.counter(Counter::GenerationFloor)?;
    for (key, mut assignment) in tx.list::<Assignment>(&row::assignments())? {
        assignment.generation = assignment.generation.max(floor) + 1;
        if let Some(quorum) = &mut assignment.quorum {
            quorum.frozen = true;
        }
        tx.put(key, &assignment);
    }
    Ok(())
}
