//! The directory `raft` inside a store: founding a group, preparing to join one, and leaving one after its majority is lost.
//! Invariants: the directory appears complete or not at all; its member id is random, so a member that lost its vote is
//! never the same member; once it exists the embedded store holds only a marker, so an outdated catalog cannot come back.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use felix_control::Instance;
use felix_wire::text::{sync_parent, write_private};
use openraft::{CommittedLeaderId, EntryPayload, LogId, Membership, StoredMembership};

use super::log::Log;
use super::state::{self, Machine};
use crate::access::ca::Authority;
use crate::clock;
use crate::store::memory::Image;
use crate::store::{Batch, MemoryStore, SledStore, Store, StoreError, Want, row};

const AUTHORITY_FILE: &str = "authority";

/// An open member that does not run yet.
pub(crate) struct RaftFiles {
    pub(super) log: Log,
    pub(super) machine: Machine,
    directory: PathBuf,
    /// Holds the lock on the data directory.
    sled: SledStore,
}

impl RaftFiles {
    /// Whether this store belongs to a Raft member.
    pub(crate) fn exist(sled: &SledStore) -> Result<bool, StoreError> {
        match sled.path().join("raft").exists() {
            false if has(sled, row::moved_to_raft())? => Err(super::damaged(&sled.path().join("raft"))),
            exists => Ok(exists),
        }
    }

    /// Opens the member. A new one founds a group with the store's catalog at `founder`, or else waits to be added.
    pub(crate) fn open(sled: SledStore, founder: Option<&Instance>) -> Result<RaftFiles, StoreError> {
        let directory = sled.path().join("raft");
        if !RaftFiles::exist(&sled)? {
            if founder.is_none() && has(&sled, row::cluster_id())? {
                return Err(StoreError::Open(
                    "data_dir already holds a catalog; join with an empty one, or unset join_token_file"
                        .into(),
                ));
            }
            create(&directory, founder, &sled.copy().image()).map_err(io_error)?;
        }
        // A kill during a snapshot leaves a temporary file as large as the catalog.
        for entry in fs::read_dir(&directory).map_err(io_error)?.flatten() {
            if entry.path().extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(entry.path()).map_err(io_error)?;
            }
        }
        let (mut log, machine) = (Log::open(&directory)?, Machine::open(&directory)?);
        // An older release could purge entries and crash before it had saved the snapshot that replaces them.
        if log.contents().purged > machine.applied {
            return Err(super::damaged(&directory.join("snapshot")));
        }
        log.snapshot = Some(machine.saved.subscribe());
        let files = RaftFiles { log, machine, directory, sled };
        if !has(&files.sled, row::moved_to_raft())? {
            let marker = MemoryStore::default();
            let batch = Batch {
                writes: vec![(row::moved_to_raft(), Some(Arc::from(&b"true"[..])))],
                ..Batch::default()
            };
            marker.image_mut().apply(&batch);
            files.sled.replace(&marker)?;
        }
        Ok(files)
    }

    pub(crate) fn member(&self) -> u64 {
        self.log.contents().member
    }

    /// The term and index of the last entry. After a lost majority, the highest is the best to recover from.
    pub(crate) fn last_entry(&self) -> Option<[u64; 2]> {
        self.log.contents().last().map(|id| [id.leader_id.term, id.index])
    }

    /// The catalog with every logged entry applied, committed or not.
    pub(crate) fn replay(&self) -> Result<MemoryStore, StoreError> {
        for entry in
            self.log.contents().entries.values().filter(|entry| Some(entry.log_id) > self.machine.applied)
        {
            if let EntryPayload::Normal(line) = &entry.payload {
                self.machine.state.apply(line).map_err(io_error)?;
            }
        }
        Ok(self.machine.state.rows.image().clone().into())
    }

    /// Makes this a standalone store with `rows`. The Raft files are moved aside, and their new path is returned.
    pub(crate) fn leave(self, rows: &MemoryStore) -> Result<PathBuf, StoreError> {
        self.sled.replace(rows)?;
        let aside = self.directory.with_file_name(format!("raft-{}", clock::wall_micros()));
        fs::rename(&self.directory, &aside).and_then(|()| sync_parent(&aside)).map_err(io_error)?;
        Ok(aside)
    }

    pub(crate) fn authority_file(&self) -> AuthorityFile {
        AuthorityFile(self.directory.join(AUTHORITY_FILE))
    }

    pub(super) fn into_parts(self) -> (Log, Machine, SledStore) {
        (self.log, self.machine, self.sled)
    }
}

/// A copy of the newest CAs. A member needs its certificate before it can learn which entries are committed.
pub(crate) struct AuthorityFile(PathBuf);

impl AuthorityFile {
    pub(crate) fn read(&self) -> Result<Option<Authority>, StoreError> {
        match fs::read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => super::record::decode(&read.map_err(io_error)?)
                .map(Some)
                .ok_or_else(|| super::damaged(&self.0)),
        }
    }

    pub(crate) fn write(&self, authority: &Authority) -> Result<(), StoreError> {
        write_private(&self.0, &super::record::encode(authority)).map_err(io_error)
    }
}

fn create(directory: &Path, founder: Option<&Instance>, rows: &Image) -> io::Result<()> {
    let (staged, member) = (directory.with_extension("new"), rand::random());
    fs::create_dir_all(&staged)?;
    let first = founder.map(|_| LogId::new(CommittedLeaderId::new(1, member), 0));
    let alone = |instance: &Instance| {
        Membership::new(vec![BTreeSet::from([member])], BTreeMap::from([(member, instance.clone())]))
    };
    let members = StoredMembership::new(first, founder.map(alone).unwrap_or_default());
    state::create(&staged, &state::meta(first, members), rows)?;
    Log::create(&staged, member, first)?;
    fs::rename(staged, directory)?;
    sync_parent(directory)
}

fn has(sled: &SledStore, key: Vec<u8>) -> Result<bool, StoreError> {
    Ok(sled.read(&[Want::one(key)])?.iter().any(|rows| !rows.is_empty()))
}

fn io_error(error: io::Error) -> StoreError {
    StoreError::Io(error.to_string())
}
