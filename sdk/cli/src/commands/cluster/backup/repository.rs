//! The objects of one cluster's backups in a store, which the control plane relays.
//! Invariants: a chunk is named by its SHA-256, and checked whenever it is read.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use felix_control::{
    BackupRunRequest, BackupRunStatus, BackupRunStep, Definitions, RandomId, SNAPSHOT_OBJECT_BYTES_MAX,
    StoredObject,
};
use felix_sdk_tools::api::{Api, encode};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use indicatif::ProgressBar;
use ureq::http::Method;

use super::format::{Blob, Contents, FORMAT, Hold, Snapshot};
use crate::commands::stream::backup::Patience;

const SNAPSHOTS: &str = "snapshots";
/// The snapshots that `--keep` has begun to delete.
const EXPIRED: &str = "expired";
const CHUNKS: &str = "chunks";
/// The only directory in which the control plane lets another cluster write.
const HOLDS: &str = "holds";

#[derive(Clone)]
pub struct Repository<'a> {
    pub api: &'a Api,
    pub store: &'a str,
    pub cluster: String,
    pub patience: Patience,
    run: RandomId,
    /// Chunks that need not be written again.
    stored: Arc<Mutex<BTreeSet<String>>>,
}

impl<'a> Repository<'a> {
    /// That of the cluster behind `api`.
    pub fn own(api: &'a Api, store: &'a str, run: RandomId, patience: Patience) -> Outcome<Repository<'a>> {
        let unnamed =
            Repository { api, store, cluster: String::new(), patience, run, stored: Arc::default() };
        Ok(unnamed.of_cluster(&unnamed.definitions()?.cluster))
    }

    pub fn of_cluster(&self, cluster: &str) -> Repository<'a> {
        Repository { cluster: cluster.to_owned(), stored: Arc::default(), ..self.clone() }
    }

    /// The current catalog of the cluster behind the API.
    pub fn definitions(&self) -> Outcome<Definitions> {
        self.retry(|| {
            self.api.query(&["v1", "cluster", "definitions"], &format!("store={}", encode(self.store)))
        })
    }

    pub fn retry<T>(&self, step: impl FnMut() -> Outcome<T>) -> Outcome<T> {
        self.patience.retry(&ProgressBar::hidden(), step)
    }

    pub fn report(&self, step: BackupRunStep) -> Outcome<BackupRunStatus> {
        let request = BackupRunRequest { run: self.run, step };
        self.retry(|| Ok(self.api.post(&["v1", "stores", self.store, "backup-runs"], &request)?.document))
    }

    pub fn list_clusters(&self) -> Outcome<Vec<String>> {
        self.retry(|| self.api.get(&["v1", "stores", self.store, "clusters"]))
    }

    /// Oldest first.
    pub fn list_snapshots(&self) -> Outcome<Vec<String>> {
        Ok(self.list(SNAPSHOTS)?.iter().map(|name| name.trim_start_matches('0').to_owned()).collect())
    }

    pub fn list_chunks(&self) -> Outcome<Vec<String>> {
        self.list(CHUNKS)
    }

    pub fn list_expired(&self) -> Outcome<Vec<String>> {
        self.list(EXPIRED)
    }

    /// The clusters that have written a hold.
    pub fn list_holds(&self) -> Outcome<Vec<String>> {
        self.list(HOLDS)
    }

    pub fn hold(&self, holder: &str) -> Outcome<Hold> {
        parse(&self.get(HOLDS, holder)?)
    }

    /// Tries only once, because a restore can do without its hold.
    pub fn save_hold(&self, holder: &str, hold: &Hold) -> Outcome {
        let object = StoredObject { base64: STANDARD.encode(serde_json::json!(hold).to_string()) };
        self.api.change(&Method::PUT, &self.path(HOLDS, holder), &object)
    }

    pub fn delete_hold(&self, holder: &str) -> Outcome {
        self.api.delete(&self.path(HOLDS, holder))
    }

    pub fn snapshot(&self, name: &str) -> Outcome<Snapshot> {
        self.snapshot_in(SNAPSHOTS, name)
    }

    pub fn expired(&self, name: &str) -> Outcome<Snapshot> {
        self.snapshot_in(EXPIRED, name)
    }

    fn snapshot_in(&self, dir: &str, name: &str) -> Outcome<Snapshot> {
        let doing = format!("cannot read the backup {name} of the cluster {}", self.cluster);
        let read = || {
            let document: serde_json::Value = parse(&self.get(dir, &padded(name))?)?;
            match document["format"].as_u64().is_some_and(|format| format > FORMAT.into()) {
                true => Err(Failure::other("a newer release wrote it; upgrade felix")),
                false => serde_json::from_value(document).map_err(damaged),
            }
        };
        read().map_err(|failure| failure.while_doing(&doing))
    }

    pub fn contents(&self, snapshot: &Snapshot) -> Outcome<Contents> {
        let doing = format!("cannot read the backup {}", snapshot.name());
        self.load(&snapshot.contents)
            .and_then(|bytes| parse(&bytes))
            .map_err(|failure| failure.while_doing(&doing))
    }

    pub fn save_snapshot(&self, snapshot: &Snapshot) -> Outcome {
        self.put(SNAPSHOTS, &padded(&snapshot.name()), serde_json::json!(snapshot).to_string().as_bytes())
    }

    /// Lets [`Repository::save`] skip the chunks that the store has.
    pub fn reuse_chunks(&self) -> Outcome {
        let chunks = self.list_chunks()?;
        self.stored.lock().unwrap_or_else(PoisonError::into_inner).extend(chunks);
        Ok(())
    }

    pub fn save(&self, bytes: &[u8]) -> Outcome<Blob> {
        let stored = || self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        let save = |chunk: &[u8]| {
            let name = name_of(chunk);
            if !stored().contains(&name) {
                self.put(CHUNKS, &name, chunk)?;
                stored().insert(name.clone());
            }
            Ok(name)
        };
        bytes.chunks(SNAPSHOT_OBJECT_BYTES_MAX).map(save).collect()
    }

    pub fn load(&self, blob: &Blob) -> Outcome<Vec<u8>> {
        let mut bytes = Vec::new();
        for name in blob {
            let chunk = self.get(CHUNKS, name)?;
            if name_of(&chunk) != *name {
                return Err(damaged(format!("the chunk {name} has the wrong checksum")));
            }
            bytes.extend(chunk);
        }
        Ok(bytes)
    }

    /// Withdraws a backup from listings and restores, but keeps its snapshot for the deletion of its parts.
    pub fn expire(&self, name: &str) -> Outcome {
        match self.get(SNAPSHOTS, &padded(name)) {
            Ok(bytes) => self.put(EXPIRED, &padded(name), &bytes)?,
            Err(failure) if is_damage(&failure) => {}
            Err(failure) => return Err(failure),
        }
        self.delete(SNAPSHOTS, &padded(name))
    }

    pub fn delete_expired(&self, name: &str) -> Outcome {
        self.delete(EXPIRED, &padded(name))
    }

    pub fn delete_chunk(&self, name: &str) -> Outcome {
        self.delete(CHUNKS, name)
    }

    fn list(&self, dir: &str) -> Outcome<Vec<String>> {
        let mut names: Vec<String> = Vec::new();
        loop {
            let after = names.last().map(|last| format!("after={}", encode(last))).unwrap_or_default();
            let page: Vec<String> = self.retry(|| self.api.query(&self.path(dir, "")[..6], &after))?;
            if page.is_empty() {
                return Ok(names);
            }
            names.extend(page);
        }
    }

    fn get(&self, dir: &str, name: &str) -> Outcome<Vec<u8>> {
        let object: StoredObject = self.retry(|| self.api.get(&self.path(dir, name)))?;
        STANDARD.decode(object.base64).map_err(damaged)
    }

    fn put(&self, dir: &str, name: &str, bytes: &[u8]) -> Outcome {
        let object = StoredObject { base64: STANDARD.encode(bytes) };
        self.retry(|| self.api.change_with(&Method::PUT, &self.path(dir, name), &self.query(), &object))
    }

    fn delete(&self, dir: &str, name: &str) -> Outcome {
        self.retry(|| self.api.delete_with(&self.path(dir, name), &self.query()))
    }

    fn path<'b>(&'b self, dir: &'b str, name: &'b str) -> [&'b str; 7] {
        ["v1", "stores", self.store, "clusters", &self.cluster, dir, name]
    }

    fn query(&self) -> String {
        format!("run={}", String::from(self.run))
    }
}

/// Whether an object is gone or corrupt, so that trying again is of no use.
pub fn is_damage(failure: &Failure) -> bool {
    matches!(failure.kind, Kind::NotFound | Kind::Conflict)
}

pub fn damaged(why: impl std::fmt::Display) -> Failure {
    Failure::new(Kind::Conflict, format!("it is damaged: {why}"))
}

fn parse<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Outcome<T> {
    serde_json::from_slice(bytes).map_err(damaged)
}

fn padded(name: &str) -> String {
    format!("{name:0>20}")
}

fn name_of(chunk: &[u8]) -> String {
    digest(&SHA256, chunk).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
