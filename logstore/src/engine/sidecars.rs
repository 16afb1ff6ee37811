//! Writes, loads and removes sidecar files in the background. Scope: part of [`Engine`].
//! Owns: the snapshots that wait for their records to become durable, and the jobs in flight.
//! Invariants: a log runs one job at a time, and is not cut, moved or deleted during it; no append waits for a job. Files
//! are replaced by rename and never synced, since a file that a power loss damages fails its checksum.
//! Not here: which files a log should have (`log::sidecars`), using and rebuilding indexes (`indexes`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use felix_runtime::file::{DiskError, DiskPath, OpenFlags, OpenMode};
use felix_wire::id::Offset;

use super::indexes::Rebuild;
use super::rewrite::Rewritten;
use super::scripts::{self, Ended};
use super::stop::Closing;
use super::{Engine, Event, LogId, Note, NoteThen, ReadId};
use crate::checksum::Epoch;
use crate::commit::MarkKind;
use crate::id::Fsync;
use crate::limits::BLOCK;
use crate::log::Log;
use crate::names;
use crate::script::DiskQueue;
use crate::sidecar::{Contents, Kind, SNAPSHOT_BYTES_MAX, Sidecar, file_bytes};

/// Jobs in flight. They share the core's four file threads with the creation of segments.
const JOBS_MAX: usize = 2;
/// The same during shutdown, when every log may have a snapshot to write.
const CLOSING_JOBS_MAX: usize = 16;
/// From this size of the active segment on, a snapshot also records the durable end, to shorten recovery's scan.
const MARK_FROM_BYTES: u64 = 16 << 20;

/// State derived from the records of a log below `end`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    pub end: Offset,
    pub body: Bytes,
}

#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// Logs whose segments changed, so that they may have files to write or remove.
    pub due: BTreeSet<LogId>,
    pub running: BTreeSet<LogId>,
    snapshots: BTreeMap<(LogId, Kind), Snapshot>,
}

impl Jobs {
    /// Drops the waiting snapshots of a log.
    pub fn cancel(&mut self, log: LogId) {
        self.snapshots.retain(|(of, _), _| *of != log);
    }
}

/// The result of a job.
pub(super) enum Finished {
    /// With the length of the file.
    Written(Sidecar, Result<u64, DiskError>),
    Removed,
    /// A step of a rebuild; `None` if the segment could not be read.
    Scanned(Option<Box<Rebuild>>),
    Rewritten(Rewritten),
}

impl Engine {
    /// Saves a snapshot, replacing the last of its kind. `snapshot.end` may include records that are still in flight.
    /// This is best effort: the snapshot is dropped if the volume is short of space or the log stops or leaves.
    pub fn save_snapshot(&mut self, log: LogId, kind: Kind, snapshot: Snapshot) {
        let stays =
            self.logs.get(&log).is_some_and(|shard| shard.change.is_none() && shard.log.stopped().is_none());
        if stays && snapshot.body.len() <= SNAPSHOT_BYTES_MAX {
            self.jobs.snapshots.insert((log, kind), snapshot);
        }
    }

    /// Whether an earlier snapshot still waits to be written.
    #[must_use]
    pub fn is_saving_snapshot(&self, log: LogId, kind: Kind) -> bool {
        self.jobs.snapshots.contains_key(&(log, kind))
    }

    /// Loads the newest snapshot of a kind. [`Event::Snapshot`] follows.
    pub fn load_snapshot(&mut self, read: ReadId, log: LogId, kind: Kind) {
        let found = self.log(log).and_then(|machine| {
            let sidecar = machine.snapshot(kind)?;
            let extent = machine.extents().rfind(|extent| extent.seq == sidecar.segment)?;
            Some((sidecar, extent.epoch, names::sidecar(self.config.volume, machine.key(), sidecar)))
        });
        let Some((sidecar, epoch, path)) = found else {
            return self.events.push_back(Event::Snapshot { read, log, snapshot: None });
        };
        let disk_queue = self.disk_queue.clone();
        self.scripts.start(async move {
            let file = read_file(&disk_queue, path).await.ok();
            let contents = file.and_then(|file| Contents::decode(&file, kind, epoch));
            Ended::SnapshotRead { read, log, sidecar, contents }
        });
    }

    pub(super) fn snapshot_read(
        &mut self,
        read: ReadId,
        log: LogId,
        sidecar: Sidecar,
        contents: Option<Contents>,
    ) {
        let snapshot = contents.and_then(|Contents { end, resume, body }| {
            let machine = &mut self.logs.get_mut(&log)?.log;
            let extent = machine.extents().rfind(|extent| extent.seq == sidecar.segment)?;
            // Past the segment's end, the snapshot describes records that a crash or a cut removed.
            if end <= machine.start() || end > extent.end {
                return None;
            }
            machine.index_mut(sidecar.segment)?.note(resume.0, resume.1);
            Some(Snapshot { end, body })
        });
        self.events.push_back(Event::Snapshot { read, log, snapshot });
    }

    /// Starts the jobs that can run now.
    pub(super) fn tend_sidecars(&mut self) {
        let max = match self.closing {
            Closing::No => JOBS_MAX,
            Closing::Files | Closing::Done => 0,
            _ => CLOSING_JOBS_MAX,
        };
        while self.jobs.running.len() < max {
            if let Some(log) = self.jobs.due.pop_first() {
                self.update_sidecars(log);
            } else if let Some(((log, kind), snapshot)) = self.take_ready_snapshot() {
                self.write_snapshot(log, kind, snapshot);
            } else {
                return self.continue_rebuild();
            }
        }
    }

    fn take_ready_snapshot(&mut self) -> Option<((LogId, Kind), Snapshot)> {
        // Waiting until the records are durable keeps the file usable after a power loss.
        let stored_end = |log: &Log| match log.config().policy {
            Fsync::None => log.settled_end(),
            Fsync::OnCommit | Fsync::Periodic => log.durable_end(),
        };
        let (&key, _) = self.jobs.snapshots.iter().find(|((log, _), snapshot)| {
            !self.jobs.running.contains(log)
                && self.log(*log).is_none_or(|log| stored_end(log) >= snapshot.end)
        })?;
        self.jobs.snapshots.remove_entry(&key)
    }

    fn write_snapshot(&mut self, log: LogId, kind: Kind, Snapshot { end, body }: Snapshot) {
        let Some(machine) = self.logs.get(&log).map(|shard| &shard.log) else { return };
        let Some(extent) = machine.extents().rfind(|extent| extent.base < end) else { return };
        if file_bytes(body.len()) > machine.snapshot_bytes_max() {
            return;
        }
        if self.closing == Closing::No && machine.open_bytes() >= MARK_FROM_BYTES {
            self.notes.push_back(Note { mark: machine.mark(MarkKind::State), then: NoteThen::Nothing });
        }
        let contents = Contents { end, resume: extent.index.locate(end, extent.base), body };
        self.write_sidecar(log, Sidecar { kind, segment: extent.seq }, extent.epoch, contents);
    }

    /// Removes the obsolete sidecars of a log or, if there are none, writes a missing index.
    fn update_sidecars(&mut self, log: LogId) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        if shard.change.is_some() || self.jobs.running.contains(&log) {
            return;
        }
        let mut paths = Vec::new();
        for sidecar in shard.log.obsolete_sidecars() {
            shard.log.sidecars.remove(&sidecar);
            paths.push(names::sidecar(self.config.volume, shard.log.key(), sidecar));
        }
        if !paths.is_empty() {
            self.indexes.retain(log, |segment| shard.log.has_segment(segment));
            let disk_queue = self.disk_queue.clone();
            self.start_job(log, async move {
                for path in paths {
                    // Recovery finds a file that could not be removed.
                    let _ = disk_queue.unlink(path).await;
                }
                Finished::Removed
            });
        } else if let Some(sealed) = shard.log.unsaved_index() {
            let (sidecar, epoch) = (Sidecar { kind: Kind::Index, segment: sealed.seq }, sealed.epoch);
            let body = Bytes::copy_from_slice(sealed.index.entries().as_bytes());
            let contents =
                Contents { end: sealed.end.offset, resume: (sealed.end.offset, sealed.end.byte), body };
            self.write_sidecar(log, sidecar, epoch, contents);
        }
    }

    fn write_sidecar(&mut self, log: LogId, sidecar: Sidecar, epoch: Epoch, contents: Contents) {
        let Some(key) = self.log(log).map(Log::key) else { return };
        let bytes = file_bytes(contents.body.len());
        if !self.space_ok || self.counts.free_bytes < self.config.space_high_bytes.saturating_add(bytes) {
            return;
        }
        let (disk_queue, volume) = (self.disk_queue.clone(), self.config.volume);
        self.start_job(log, async move {
            let parts = vec![contents.header(sidecar.kind, epoch).into(), contents.body];
            let partial = names::partial(volume, key);
            let result =
                replace_file(&disk_queue, partial.clone(), names::sidecar(volume, key, sidecar), parts).await;
            if result.is_err() {
                let _ = disk_queue.unlink(partial).await;
            }
            Finished::Written(sidecar, result.map(|()| bytes))
        });
    }

    pub(super) fn start_job(&mut self, log: LogId, job: impl Future<Output = Finished> + 'static) {
        let was_idle = self.jobs.running.insert(log);
        assert!(was_idle, "a log runs one job at a time");
        self.scripts.start(async move { Ended::Job { log, finished: job.await } });
    }

    pub(super) fn job_finished(&mut self, log: LogId, finished: Finished) {
        self.jobs.running.remove(&log);
        self.jobs.due.insert(log);
        self.due.insert(log);
        match finished {
            Finished::Removed => {}
            Finished::Rewritten(rewritten) => self.rewritten(log, rewritten),
            Finished::Scanned(rebuild) => self.rebuild_stepped(rebuild),
            Finished::Written(sidecar, result) => {
                let Some(shard) = self.logs.get_mut(&log) else { return };
                // Also after a failure, so that a broken disk is not retried in a loop.
                if let (Kind::Index, Some(index)) = (sidecar.kind, shard.log.index_mut(sidecar.segment)) {
                    index.clear();
                }
                match result {
                    Ok(bytes) => _ = shard.log.sidecars.insert(sidecar, bytes),
                    Err(error) => self.trouble("writing an index or a snapshot", error),
                }
            }
        }
    }
}

async fn replace_file(
    disk_queue: &DiskQueue,
    partial: DiskPath,
    path: DiskPath,
    parts: Vec<Bytes>,
) -> Result<(), DiskError> {
    let (file, _) = disk_queue.open(partial.clone(), OpenFlags::plain(OpenMode::CreateNew)).await?;
    let written = scripts::spill(disk_queue, file, 0, parts).await;
    disk_queue.close(file).await;
    written?;
    disk_queue.rename(partial, path).await
}

async fn read_file(disk_queue: &DiskQueue, path: DiskPath) -> Result<Bytes, DiskError> {
    let (file, len) = disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await?;
    let len = len.min(file_bytes(SNAPSHOT_BYTES_MAX)).next_multiple_of(BLOCK);
    let bytes = disk_queue.read_all(file, 0, len as usize).await;
    disk_queue.close(file).await;
    bytes.map(Bytes::from)
}
