//! Where the control plane keeps its rows. Scope: one store per process.
//! Owns: versioned rows under byte-string keys, read at one point and written in atomic batches.
//! Invariants: a batch is atomic; `commit` returns `Ok` only once the batch survives a crash of the process (and, for a
//! durable store, of the machine); a reader sees only committed rows.
//! Not here: what the rows mean (`row`), who may write when (`ledger`).

mod directory;
pub(crate) mod dump;
mod group;
mod journal;
pub mod ledger;
mod memory;
mod postgres;
mod raft;
pub mod row;
mod sled;
mod standalone;

use std::sync::Arc;

pub(crate) use self::group::{Confirmer, Group, MemberError, NewMember, Role};
pub use self::memory::MemoryStore;
pub(crate) use self::postgres::{PostgresSettings, PostgresStore};
pub(crate) use self::raft::{RaftFiles, RaftStore};
pub use self::sled::SledStore;
pub(crate) use self::standalone::StandaloneStore;

/// A key: a family and its parts, joined so that byte order is the order of listings.
pub type Key = Vec<u8>;

/// The format that this build writes. Format 1 has the same layout; the higher number keeps out the 0.1.0 preview.
const FORMAT: u32 = 2;

/// One stored value and the commit that wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The number of the commit that wrote the row. Commit numbers only rise and are never reused.
    pub version: u64,
    pub value: Arc<[u8]>,
}

/// Keys from `from` (inclusive) to `until` (exclusive), at most `limit` of them, ascending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    pub from: Key,
    pub until: Key,
    pub limit: usize,
}

impl Want {
    /// Exactly one key.
    pub(crate) fn one(key: Key) -> Want {
        let mut until = key.clone();
        until.push(0);
        Want { from: key, until, limit: 1 }
    }

    /// Every key that starts with `prefix`, which must not end in 0xff.
    pub(crate) fn under(prefix: &[u8], limit: usize) -> Want {
        Want { from: prefix.to_vec(), until: past(prefix), limit }
    }
}

/// The first key after all that start with `prefix`.
pub(crate) fn past(prefix: &[u8]) -> Key {
    let mut until = prefix.to_vec();
    match until.last_mut() {
        Some(last) => *last = last.checked_add(1).expect("prefixes end in a separator"),
        None => unreachable!("every prefix names a family"),
    }
    until
}

/// What must hold when a batch is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// The row exists at this version.
    Version(u64),
    Absent,
}

/// Conditions and writes that are applied together or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub expect: Vec<(Key, Expect)>,
    /// None deletes.
    pub writes: Vec<(Key, Option<Arc<[u8]>>)>,
}

/// The store cannot serve. The text is for the log, never for a client.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the store was written by a newer version (format {found}; this build supports {known})")]
    NewerFormat { found: u32, known: u32 },
    #[error("the store is damaged: {0}")]
    Damaged(String),
    #[error("cannot open the store: {0}")]
    Open(String),
    #[error("an earlier write failed; restart felix-ctrl to resume writes")]
    Poisoned,
    #[error("I/O error: {0}")]
    Io(String),
    /// This instance cannot use a shared store now. A write may or may not have been applied.
    #[error("the store is unavailable: {0}")]
    Unavailable(String),
}

/// Why a batch failed or has an unknown outcome.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// A condition did not hold; nothing was written.
    #[error("the write conflicts with a concurrent change")]
    Conflict,
    /// The batch may or may not be there after a restart.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A store of rows. Calls may block on the disk, so async code runs them on a blocking thread.
pub trait Store: Send + Sync {
    /// Reads all ranges from one consistent snapshot.
    fn read(&self, wants: &[Want]) -> Result<Vec<Vec<(Key, Row)>>, StoreError>;

    /// Applies the batch if all of its conditions hold. On return it is durable.
    fn commit(&self, batch: &Batch) -> Result<(), CommitError>;
}

#[cfg(test)]
mod tests;
