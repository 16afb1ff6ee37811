//! Writes, loads and removes sidecar files in the background. Scope: part of [`Engine`].
//! Owns: the snapshots that wait for their records to become durable, and the jobs in flight.
//! Invariants: a log runs one job at a time, and is not cut, moved or deleted during it; no append waits for a job. Files
//! are replaced by rename and never synced, since a file that a power loss damages fails its checksum.
//! Not here: which files a log should have (`log::sidecars`), using and rebuilding indexes (`indexes`), snapshots
//! in parts (`parts`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use felix_runtime::file::{DiskError, DiskPath, OpenFlags, OpenMode};
use felix_wire::id::Offset;

use super::indexes::Rebuild;
use super::parts::{self, NextPart, PartWriters};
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
use crate::sidecar::{Contents, Kind, SNAPSHOT_BYTES_MAX, Sidecar, encode_trailer, file_bytes};

/// Jobs in flight. They share the core's four file threads with the creation of segments.
const JOBS_MAX: usize = 2;
/// The same during shutdown, when every log may have a snapshot to write.
const CLOSING_JOBS_MAX: usize = 16;
/// From this size of the active segment on, a snapshot also records the durable end, to shorten recovery's scan.
const MARK_FROM_BYTES: u64 = 16 << 20;

/// State derived from the records of a log below `end`, or one part of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    pub end: Offset,
    /// It may also reflect records from `end` up to here, if it was written in parts.
    pub reach: Offset,
    pub body: Bytes,
    /// An addition to the body that older releases ignore.
    pub trailer: Bytes,
    pub next: Option<NextPart>,
}

impl Snapshot {
    /// A snapshot in one piece.
    #[must_use]
    pub fn new(end: Offset, body: Bytes) -> Snapshot {
        Snapshot { end, reach: end, body, trailer: Bytes::new(), next: None }
    }
}

/// A snapshot as it was read, before it is checked against its log.
pub(super) struct Loaded {
    pub snapshot: Snapshot,
    pub resume: Option<(Offset, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// Logs whose segments changed, so that they may have files to write or remove.
    pub due: BTreeSet<LogId>,
    pub running: BTreeSet<LogId>,
    snapshots: BTreeMap<(LogId, Kind), Snapshot>,
    /// Logs that changed since their waiting snapshots were last checked.
    unchecked: BTreeSet<LogId>,
    pub parts: PartWriters,
    /// Loads that wait for a job, which may replace their file.
    loads: Vec<(ReadId, LogId)>,
}

impl Jobs {
    /// Notes that the waiting snapshots of a log may have become ready.
    pub fn check_snapshots(&mut self, log: LogId) {
        if !self.snapshots.is_empty() {
            self.unchecked.insert(log);
        }
    }

    /// Drops the waiting snapshots of a log.
    pub fn cancel(&mut self, log: LogId) {
        self.snapshots.retain(|(of, _), _| *of != log);
        self.parts.abandon(log);
        self.due.insert(log);
    }
}

/// The result of a job.
pub(super) enum Finished {
    /// With the length of the file.
    Written(Sidecar, Result<u64, DiskError>),
    /// A part of a snapshot.
    Part(Result<(), DiskError>),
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
            self.jobs.check_snapshots(log);
        }
    }

    /// Whether an earlier snapshot still waits to be written.
    #[must_use]
    pub fn is_saving_snapshot(&self, log: LogId, kind: Kind) -> bool {
        self.jobs.snapshots.contains_key(&(log, kind))
    }

    /// Loads the newest snapshot of a kind, or its first part. [`Event::Snapshot`] follows.
    pub fn load_snapshot(&mut self, read: ReadId, log: LogId, kind: Kind) {
        if kind == Kind::State {
            // The file must stay until its last part has been read.
            self.end_snapshot(log);
            if self.jobs.running.contains(&log) {
                return self.jobs.loads.push((read, log));
            }
        }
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
            let first = match kind {
                Kind::State => parts::read_first(&disk_queue, path.clone(), sidecar.segment, epoch).await,
                _ => None,
            };
            let loaded = match first {
                None => read_whole(&disk_queue, path, kind, epoch).await,
                first => first,
            };
            Ended::SnapshotRead { read, log, sidecar, loaded: loaded.map(Box::new) }
        });
    }

    pub(super) fn snapshot_read(
        &mut self,
        read: ReadId,
        log: LogId,
        sidecar: Sidecar,
        loaded: Option<Box<Loaded>>,
    ) {
        let snapshot = loaded.and_then(|loaded| {
            let Loaded { snapshot, resume } = *loaded;
            let machine = &mut self.logs.get_mut(&log)?.log;
            let extent = machine.extents().rfind(|extent| extent.seq == sidecar.segment)?;
            // Past the segment's end, the snapshot describes records that a crash or a cut removed.
            if snapshot.end <= machine.start() || snapshot.reach > extent.end {
                return None;
            }
            if let Some(resume) = resume {
                machine.index_mut(sidecar.segment)?.note(resume.0, resume.1);
            }
            Some(Box::new(snapshot))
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
            } else if !self.start_part_job() {
                return self.continue_rebuild();
            }
        }
    }

    fn take_ready_snapshot(&mut self) -> Option<((LogId, Kind), Snapshot)> {
        while let Some(&log) = self.jobs.unchecked.first() {
            let stored = self.log(log).map(stored_end);
            let from = self.jobs.snapshots.range((log, Kind::Index)..);
            let mut own = from.take_while(|((of, _), _)| *of == log);
            let ready = own.find(|(_, snapshot)| stored.is_none_or(|stored| stored >= snapshot.end));
            if let Some((&key, _)) = ready.filter(|_| !self.jobs.running.contains(&log)) {
                return self.jobs.snapshots.remove_entry(&key);
            }
            self.jobs.unchecked.pop_first();
        }
        None
    }

    fn write_snapshot(&mut self, log: LogId, kind: Kind, Snapshot { end, body, trailer, .. }: Snapshot) {
        let Some(machine) = self.logs.get(&log).map(|shard| &shard.log) else { return };
        let Some(extent) = machine.extents().rfind(|extent| extent.base < end) else { return };
        if file_bytes(body.len()) > machine.snapshot_bytes_max() {
            return;
        }
        if self.closing == Closing::No && machine.open_bytes() >= MARK_FROM_BYTES {
            self.notes.push_back(Note { mark: machine.mark(MarkKind::State), then: NoteThen::Nothing });
        }
        let contents = Contents { end, resume: extent.index.locate(end, extent.base), body };
        self.write_sidecar(log, Sidecar { kind, segment: extent.seq }, extent.epoch, contents, trailer);
    }

    /// Removes the obsolete sidecars of a log or, if there are none, writes a missing index.
    fn update_sidecars(&mut self, log: LogId) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        if shard.change.is_some() || self.jobs.running.contains(&log) {
            return;
        }
        let mut paths = Vec::new();
        if self.jobs.parts.take_abandoned(log) {
            paths.push(names::partial_state(self.config.volume, shard.log.key()));
        }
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
            self.write_sidecar(log, sidecar, epoch, contents, Bytes::new());
        }
    }

    /// Whether the volume can spare `bytes` for a sidecar.
    pub(super) fn can_spare(&self, bytes: u64) -> bool {
        self.space_ok && self.counts.free_bytes >= self.config.space_high_bytes.saturating_add(bytes)
    }

    fn write_sidecar(
        &mut self,
        log: LogId,
        sidecar: Sidecar,
        epoch: Epoch,
        contents: Contents,
        trailer: Bytes,
    ) {
        let Some(key) = self.log(log).map(Log::key) else { return };
        let header = contents.header(sidecar.kind, epoch);
        let trailer = encode_trailer(&header, &trailer);
        let bytes = file_bytes(contents.body.len() + trailer.len());
        if !self.can_spare(bytes) {
            return;
        }
        let (disk_queue, volume) = (self.disk_queue.clone(), self.config.volume);
        self.start_job(log, async move {
            let parts = vec![header.into(), contents.body, trailer.into()];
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
            Finished::Part(result) => {
                self.jobs.parts.finished(log, result.is_ok());
                result.unwrap_or_else(|error| self.trouble("writing a snapshot", error));
            }
            Finished::Rewritten(rewritten) => self.rewritten(log, rewritten),
            Finished::Scanned(rebuild) => self.rebuild_stepped(rebuild),
            Finished::Written(sidecar, result) => {
                self.jobs.parts.finished(log, result.is_ok());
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
        let loads: Vec<_> = self.jobs.loads.extract_if(.., |(_, of)| *of == log).collect();
        loads.into_iter().for_each(|(read, _)| self.load_snapshot(read, log, Kind::State));
    }
}

/// A snapshot waits until its records are stored, which keeps the file usable after a power loss.
pub(super) fn stored_end(log: &Log) -> Offset {
    match log.config().policy {
        Fsync::None => log.settled_end(),
        Fsync::OnCommit | Fsync::Periodic => log.durable_end(),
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

async fn read_whole(disk_queue: &DiskQueue, path: DiskPath, kind: Kind, epoch: Epoch) -> Option<Loaded> {
    let (file, len) = disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await.ok()?;
    let len = len.min(file_bytes(SNAPSHOT_BYTES_MAX)).next_multiple_of(BLOCK);
    let bytes = disk_queue.read_all(file, 0, len as usize).await;
    disk_queue.close(file).await;
    let bytes = Bytes::from(bytes.ok()?);
    let contents = Contents::decode(&bytes, kind, epoch)?;
    let snapshot =
        Snapshot { trailer: contents.trailer(&bytes), ..Snapshot::new(contents.end, contents.body) };
    Some(Loaded { snapshot, resume: Some(contents.resume) })
}
