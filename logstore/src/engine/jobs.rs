//! Writes, loads and removes sidecar files in the background. Scope: one per engine.
//! Owns: the snapshots that wait for their records to become durable, and the jobs in flight.
//! Invariants: a log runs one job at a time, and is not cut, moved or deleted during it; no append waits for a job. Files
//! are replaced by rename and never synced, since a file that a power loss damages fails its checksum.
//! Not here: which files a log should have (`log::sidecars`), using and rebuilding indexes (`indexes`), snapshots
//! in parts (`snapshot_parts`).

mod snapshot_parts;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use felix_runtime::file::{DiskError, DiskPath, OpenFlags, OpenMode};
use felix_wire::id::Offset;

use super::indexes::{Indexes, Rebuild};
use super::io::{Completion, Io};
use super::logs::{Closing, LogTable};
use super::marks::Marks;
use super::space::Space;
use super::{Event, LogId, ReadId, disk_tasks};
use crate::checksum::Epoch;
use crate::id::Fsync;
use crate::limits::BLOCK;
use crate::log::Log;
use crate::names;
use crate::script::DiskQueue;
use crate::sidecar::{Contents, Kind, SNAPSHOT_BYTES_MAX, Sidecar, encode_trailer, file_bytes};
use snapshot_parts::PartWriters;

pub use snapshot_parts::{NextPart, SaveProgress};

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
struct Loaded {
    snapshot: Snapshot,
    resume: Option<(Offset, u64)>,
}

/// A completed load of a snapshot, or of a part.
pub(super) struct SnapshotRead {
    read: ReadId,
    log: LogId,
    sidecar: Sidecar,
    loaded: Option<Box<Loaded>>,
}

impl SnapshotRead {
    /// Passes the snapshot to the caller, unless it no longer fits its log.
    pub(crate) fn deliver(self, logs: &mut LogTable, io: &mut Io) {
        let SnapshotRead { read, log, sidecar, loaded } = self;
        let snapshot = loaded.and_then(|loaded| {
            let Loaded { snapshot, resume } = *loaded;
            let machine = logs.log_mut(log)?;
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
        io.emit(Event::Snapshot { read, log, snapshot });
    }
}

/// A sidecar that is ready to be written.
struct SidecarFile {
    sidecar: Sidecar,
    epoch: Epoch,
    contents: Contents,
    trailer: Bytes,
}

#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// Logs whose segments changed, so that they may have files to write or remove.
    due: BTreeSet<LogId>,
    running: BTreeSet<LogId>,
    snapshots: BTreeMap<(LogId, Kind), Snapshot>,
    /// Logs that changed since their waiting snapshots were last checked.
    unchecked: BTreeSet<LogId>,
    parts: PartWriters,
    /// Loads that wait for a job, which may replace their file.
    loads: Vec<(ReadId, LogId)>,
}

impl Jobs {
    /// Notes that the waiting snapshots of a log may have become ready.
    pub(crate) fn check_snapshots(&mut self, log: LogId) {
        if !self.snapshots.is_empty() {
            self.unchecked.insert(log);
        }
    }

    /// Drops the waiting snapshots of a log.
    pub(crate) fn cancel(&mut self, log: LogId) {
        self.snapshots.retain(|(of, _), _| *of != log);
        self.parts.abandon(log);
        self.due.insert(log);
    }

    /// Notes that the segments of a log changed.
    pub(crate) fn segments_changed(&mut self, log: LogId) {
        self.due.insert(log);
    }

    pub(crate) fn is_running(&self, log: LogId) -> bool {
        self.running.contains(&log)
    }

    /// Whether a shutdown may close the files.
    pub(crate) fn are_done(&self) -> bool {
        self.running.is_empty() && !self.parts.expected
    }

    /// Reserves a log for a job that the caller runs. [`Jobs::end`] and [`Jobs::resume_loads`] must follow.
    pub(crate) fn begin(&mut self, log: LogId) {
        let was_idle = self.running.insert(log);
        assert!(was_idle, "a log runs one job at a time");
    }

    pub(crate) fn end(&mut self, log: LogId, logs: &mut LogTable) {
        let was_running = self.running.remove(&log);
        assert!(was_running, "a job finishes once");
        self.due.insert(log);
        logs.mark_due(log);
    }

    pub(crate) fn start(
        &mut self,
        log: LogId,
        io: &mut Io,
        job: impl AsyncFnOnce(&DiskQueue) -> JobCompletion + 'static,
    ) {
        self.begin(log);
        io.start(async move |disk_queue| Completion::Job { log, done: job(disk_queue).await });
    }

    /// See `Engine::save_snapshot`.
    pub(crate) fn save_snapshot(&mut self, log: LogId, kind: Kind, snapshot: Snapshot, logs: &LogTable) {
        let stays =
            logs.get(&log).is_some_and(|entry| entry.change.is_none() && entry.log.stopped().is_none());
        if stays && snapshot.body.len() <= SNAPSHOT_BYTES_MAX {
            self.snapshots.insert((log, kind), snapshot);
            self.check_snapshots(log);
        }
    }

    /// See `Engine::is_saving_snapshot`.
    pub(crate) fn is_saving_snapshot(&self, log: LogId, kind: Kind) -> bool {
        self.snapshots.contains_key(&(log, kind))
    }

    /// See `Engine::load_snapshot`.
    pub(crate) fn load_snapshot(
        &mut self,
        read: ReadId,
        log: LogId,
        kind: Kind,
        logs: &LogTable,
        io: &mut Io,
    ) {
        if kind == Kind::State {
            // The file must stay until its last part has been read.
            self.end_snapshot(log);
            if self.running.contains(&log) {
                return self.loads.push((read, log));
            }
        }
        let found = logs.log(log).and_then(|machine| {
            let sidecar = machine.snapshot(kind)?;
            let extent = machine.extents().rfind(|extent| extent.seq == sidecar.segment)?;
            Some((sidecar, extent.epoch, names::sidecar(io.volume, machine.key(), sidecar)))
        });
        let Some((sidecar, epoch, path)) = found else {
            return io.emit(Event::Snapshot { read, log, snapshot: None });
        };
        io.start(async move |disk_queue| {
            let first = match kind {
                Kind::State => {
                    snapshot_parts::read_first(disk_queue, path.clone(), sidecar.segment, epoch).await
                }
                _ => None,
            };
            let loaded = match first {
                None => read_whole(disk_queue, path, kind, epoch).await,
                first => first,
            };
            Completion::Snapshot(SnapshotRead { read, log, sidecar, loaded: loaded.map(Box::new) })
        });
    }

    /// Starts the jobs that can run now.
    pub(crate) fn poll(
        &mut self,
        indexes: &mut Indexes,
        marks: &mut Marks,
        space: &Space,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        let max = match logs.closing {
            Closing::No => JOBS_MAX,
            Closing::Files | Closing::Done => 0,
            _ => CLOSING_JOBS_MAX,
        };
        while self.running.len() < max {
            if let Some(log) = self.due.pop_first() {
                self.update_sidecars(log, indexes, space, logs, io);
            } else if let Some(((log, kind), snapshot)) = self.take_ready_snapshot(logs) {
                if let Some(file) = logs
                    .log(log)
                    .and_then(|machine| snapshot_file(machine, kind, snapshot, logs.is_closing(), marks))
                {
                    self.write_sidecar(log, file, space, logs, io);
                }
            } else if !self.start_part_job(space, logs, io) {
                if let Some(rebuild) = indexes.poll_rebuild(|log| self.running.contains(&log), logs) {
                    self.start(rebuild.log, io, async move |disk_queue| {
                        JobCompletion::Scanned(rebuild.step(disk_queue).await)
                    });
                }
                return;
            }
        }
    }

    fn take_ready_snapshot(&mut self, logs: &LogTable) -> Option<((LogId, Kind), Snapshot)> {
        while let Some(&log) = self.unchecked.first() {
            let stored = logs.log(log).map(stored_end);
            let from = self.snapshots.range((log, Kind::Index)..);
            let mut of_log = from.take_while(|((of, _), _)| *of == log);
            let ready = of_log.find(|(_, snapshot)| stored.is_none_or(|stored| stored >= snapshot.end));
            if let Some((&key, _)) = ready.filter(|_| !self.running.contains(&log)) {
                return self.snapshots.remove_entry(&key);
            }
            self.unchecked.pop_first();
        }
        None
    }

    /// Removes the obsolete sidecars of a log or, if there are none, writes a missing index.
    fn update_sidecars(
        &mut self,
        log: LogId,
        indexes: &mut Indexes,
        space: &Space,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        let Some(entry) = logs.get_mut(&log) else { return };
        if entry.change.is_some() || self.running.contains(&log) {
            return;
        }
        let mut paths = Vec::new();
        if self.parts.take_abandoned(log) {
            paths.push(names::partial_state(io.volume, entry.log.key()));
        }
        for sidecar in entry.log.obsolete_sidecars() {
            entry.log.sidecars.remove(&sidecar);
            paths.push(names::sidecar(io.volume, entry.log.key(), sidecar));
        }
        if !paths.is_empty() {
            indexes.retain(log, |segment| entry.log.has_segment(segment));
            self.start(log, io, async move |disk_queue| {
                for path in paths {
                    // Recovery finds a file that could not be removed.
                    let _ = disk_queue.unlink(path).await;
                }
                JobCompletion::Removed
            });
        } else if let Some(sealed) = entry.log.unsaved_index() {
            let (sidecar, epoch) = (Sidecar { kind: Kind::Index, segment: sealed.seq }, sealed.epoch);
            let body = Bytes::copy_from_slice(sealed.index.entries().as_bytes());
            let contents =
                Contents { end: sealed.end.offset, resume: (sealed.end.offset, sealed.end.byte), body };
            let file = SidecarFile { sidecar, epoch, contents, trailer: Bytes::new() };
            self.write_sidecar(log, file, space, logs, io);
        }
    }

    fn write_sidecar(&mut self, log: LogId, file: SidecarFile, space: &Space, logs: &LogTable, io: &mut Io) {
        let SidecarFile { sidecar, epoch, contents, trailer } = file;
        let Some(key) = logs.log(log).map(Log::key) else { return };
        let header = contents.header(sidecar.kind, epoch);
        let trailer = encode_trailer(&header, &trailer);
        let bytes = file_bytes(contents.body.len() + trailer.len());
        if !space.can_spare(bytes) {
            return;
        }
        let volume = io.volume;
        self.start(log, io, async move |disk_queue| {
            let parts = vec![header.into(), contents.body, trailer.into()];
            let partial = names::partial(volume, key);
            let result =
                replace_file(disk_queue, partial.clone(), names::sidecar(volume, key, sidecar), parts).await;
            if result.is_err() {
                let _ = disk_queue.unlink(partial).await;
            }
            JobCompletion::Written(sidecar, result.map(|()| bytes))
        });
    }

    pub(crate) fn complete(
        &mut self,
        log: LogId,
        done: JobCompletion,
        indexes: &mut Indexes,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        self.end(log, logs);
        match done {
            JobCompletion::Removed => {}
            JobCompletion::Part(result) => {
                self.parts.finished(log, result.is_ok());
                result.unwrap_or_else(|error| io.trouble("writing a snapshot", error));
            }
            JobCompletion::Scanned(rebuild) => indexes.rebuild_stepped(rebuild, logs),
            JobCompletion::Written(sidecar, result) => {
                self.parts.finished(log, result.is_ok());
                let Some(entry) = logs.get_mut(&log) else { return };
                // Also after a failure, so that a broken disk is not retried in a loop.
                if let (Kind::Index, Some(index)) = (sidecar.kind, entry.log.index_mut(sidecar.segment)) {
                    index.clear();
                }
                match result {
                    Ok(bytes) => _ = entry.log.sidecars.insert(sidecar, bytes),
                    Err(error) => io.trouble("writing an index or a snapshot", error),
                }
            }
        }
        self.resume_loads(log, logs, io);
    }

    /// Retries the loads that waited for the job of a log.
    pub(crate) fn resume_loads(&mut self, log: LogId, logs: &LogTable, io: &mut Io) {
        let loads: Vec<_> = self.loads.extract_if(.., |(_, of)| *of == log).collect();
        loads.into_iter().for_each(|(read, _)| self.load_snapshot(read, log, Kind::State, logs, io));
    }
}

/// The result of a job.
pub(super) enum JobCompletion {
    /// With the length of the file.
    Written(Sidecar, Result<u64, DiskError>),
    /// A part of a snapshot.
    Part(Result<(), DiskError>),
    Removed,
    /// A step of a rebuild; `None` if the segment could not be read.
    Scanned(Option<Box<Rebuild>>),
}

/// A snapshot waits until its records are stored, which keeps the file usable after a power loss.
fn stored_end(log: &Log) -> Offset {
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
    let written = disk_tasks::spill(disk_queue, file, 0, parts).await;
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

/// The file for a snapshot, unless its records are gone or it is too large.
fn snapshot_file(
    log: &Log,
    kind: Kind,
    snapshot: Snapshot,
    is_closing: bool,
    marks: &mut Marks,
) -> Option<SidecarFile> {
    let Snapshot { end, body, trailer, .. } = snapshot;
    let extent = log.extents().rfind(|extent| extent.base < end)?;
    if file_bytes(body.len()) > log.snapshot_bytes_max() {
        return None;
    }
    if !is_closing && log.open_bytes() >= MARK_FROM_BYTES {
        marks.note_state(log);
    }
    let contents = Contents { end, resume: extent.index.locate(end, extent.base), body };
    Some(SidecarFile {
        sidecar: Sidecar { kind, segment: extent.seq },
        epoch: extent.epoch,
        contents,
        trailer,
    })
}
