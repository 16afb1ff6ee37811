//! Raft's state machine: the rows in memory, and their snapshot on disk.
//! Invariants: applying an entry uses no clock or policy; a commit applies only directly after the commit that it was
//! decided on; a snapshot never replaces a newer one.

use std::fs;
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use felix_control::Instance;
use felix_wire::text::write_private;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, LogId, RaftSnapshotBuilder, Snapshot, StoredMembership};
use tokio::sync::watch;

use super::record::{self, SnapshotHeader};
use super::{Entry, RaftResult, SnapshotMeta, Types, on_disk};
use crate::store::memory::{Image, MemoryStore};
use crate::store::{StoreError, dump};

const FILE_NAME: &str = "snapshot";

type Members = StoredMembership<u64, Instance>;

/// What openraft drives.
pub(crate) struct Machine {
    pub state: Arc<State>,
    pub applied: Option<LogId<u64>>,
    members: Members,
    /// The last entry in the file. It closes when a failure stops the machine.
    pub saved: watch::Sender<Option<LogId<u64>>>,
}

/// What the rest of the process reads.
pub(crate) struct State {
    pub rows: MemoryStore,
    /// Bytes applied since the last snapshot began.
    pub unsaved_bytes: AtomicUsize,
    path: PathBuf,
    /// Locked while the file is written.
    saving: Mutex<()>,
}

pub(crate) struct Builder {
    state: Arc<State>,
    meta: SnapshotMeta,
    image: Image,
    saved: watch::Sender<Option<LogId<u64>>>,
}

pub(crate) fn meta(last_log_id: Option<LogId<u64>>, last_membership: Members) -> SnapshotMeta {
    SnapshotMeta {
        snapshot_id: last_log_id.map(|id| id.to_string()).unwrap_or_default(),
        last_log_id,
        last_membership,
    }
}

/// Writes the snapshot that a group starts from.
pub(crate) fn create(directory: &Path, meta: &SnapshotMeta, image: &Image) -> io::Result<()> {
    write(&directory.join(FILE_NAME), meta, &dump::encode(image.version, image.rows.iter()))
}

fn write(path: &Path, meta: &SnapshotMeta, dump: &[u8]) -> io::Result<()> {
    write_private(path, &[&record::encode(&SnapshotHeader::from(meta)), dump].concat())
}

fn read(path: &Path) -> io::Result<(SnapshotMeta, Vec<u8>)> {
    let mut bytes = fs::read(path)?;
    let header_end = bytes.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    let header = record::decode::<SnapshotHeader>(&bytes[..header_end]).ok_or(io::ErrorKind::InvalidData)?;
    bytes.drain(..header_end);
    Ok((header.into(), bytes))
}

impl Machine {
    pub(crate) fn open(directory: &Path) -> Result<Machine, StoreError> {
        let path = directory.join(FILE_NAME);
        let (meta, dump) = read(&path).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::NotFound => super::damaged(&path),
            _ => StoreError::Open(format!("{}: {error}", path.display())),
        })?;
        let rows = MemoryStore::from_dump(&dump).map_err(|error| match error {
            StoreError::Damaged(_) => super::damaged(&path),
            other => other,
        })?;
        let state = State { rows, unsaved_bytes: AtomicUsize::new(0), path, saving: Mutex::new(()) };
        Ok(Machine {
            state: Arc::new(state),
            applied: meta.last_log_id,
            members: meta.last_membership,
            saved: watch::Sender::new(meta.last_log_id),
        })
    }
}

impl State {
    /// Returns false if another commit came first.
    pub(crate) fn apply(&self, line: &str) -> io::Result<bool> {
        self.unsaved_bytes.fetch_add(line.len(), Ordering::Relaxed);
        dump::apply_commit(&self.rows, line).map_err(io::Error::other)
    }

    fn save(
        &self,
        meta: &SnapshotMeta,
        dump: &[u8],
        saved: &watch::Sender<Option<LogId<u64>>>,
    ) -> io::Result<()> {
        let _saving = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        if *saved.borrow() <= meta.last_log_id {
            write(&self.path, meta, dump)?;
            saved.send_replace(meta.last_log_id);
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> RaftResult<(Option<LogId<u64>>, Members)> {
        Ok((self.applied, self.members.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> RaftResult<Vec<bool>>
    where
        I: IntoIterator<Item = Entry, IntoIter: Send> + Send,
    {
        let mut outcomes = Vec::new();
        for Entry { log_id, payload } in entries {
            let state = Arc::clone(&self.state);
            outcomes.push(match payload {
                EntryPayload::Blank => true,
                EntryPayload::Normal(line) => on_disk(move || state.apply(&line)).await?,
                EntryPayload::Membership(members) => {
                    self.members = StoredMembership::new(Some(log_id), members);
                    true
                }
            });
            self.applied = Some(log_id);
        }
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.state.unsaved_bytes.store(0, Ordering::Relaxed);
        Builder {
            state: Arc::clone(&self.state),
            meta: meta(self.applied, self.members.clone()),
            image: self.state.rows.image().clone(),
            saved: self.saved.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> RaftResult<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, dump: Box<Cursor<Vec<u8>>>) -> RaftResult<()> {
        (self.applied, self.members) = (meta.last_log_id, meta.last_membership.clone());
        let (state, meta, saved) = (Arc::clone(&self.state), meta.clone(), self.saved.clone());
        on_disk(move || {
            let image = dump::decode(dump.get_ref()).map_err(io::Error::other)?;
            state.save(&meta, dump.get_ref(), &saved)?;
            *state.rows.image_mut() = image;
            Ok(())
        })
        .await
    }

    async fn get_current_snapshot(&mut self) -> RaftResult<Option<Snapshot<Types>>> {
        let path = self.state.path.clone();
        let (meta, dump) = on_disk(move || read(&path)).await?;
        Ok(meta.last_log_id.map(|_| Snapshot { meta, snapshot: Box::new(Cursor::new(dump)) }))
    }
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> RaftResult<Snapshot<Types>> {
        let (state, meta, image) =
            (Arc::clone(&self.state), self.meta.clone(), std::mem::take(&mut self.image));
        let saved = self.saved.clone();
        on_disk(move || {
            let dump = dump::encode(image.version, image.rows.iter());
            state.save(&meta, &dump, &saved)?;
            Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(dump)) })
        })
        .await
    }
}
