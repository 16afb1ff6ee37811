//! Writes and reads snapshots of any size, one part at a time. Scope: part of [`Jobs`].
//! Owns: the snapshots that are being written, at most one per log.
//! Invariants: each part is a job of its own, so a large snapshot delays no cut or move, which abandon it; the previous
//! snapshot stays until the new one is complete and its records are stored.
//! Not here: the layout (`crate::sidecar`), what the parts hold, and when a snapshot is due (`shardcore`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use felix_runtime::file::{DiskError, DiskPath, FileId, OpenFlags, OpenMode};
use felix_wire::id::Offset;

use super::{JobCompletion, Jobs, Loaded, SnapshotRead, stored_end};
use crate::checksum::Epoch;
use crate::engine::io::{Completion, Io};
use crate::engine::logs::{Closing, LogTable};
use crate::engine::space::Space;
use crate::engine::{Event, LogId, ReadId, Snapshot, disk_tasks};
use crate::id::SegmentSeq;
use crate::limits::BLOCK;
use crate::names;
use crate::script::DiskQueue;
use crate::sidecar::{Kind, PartPlace, PartsHead, SNAPSHOT_BYTES_MAX, Sidecar, part_bytes};

/// A larger file is synced after every this many bytes and before it is renamed, so that a power loss does not cost a
/// long replay and no single sync holds up the logs.
const SYNC_EVERY_BYTES: u64 = 4 << 20;

/// How far the writing of a snapshot in parts has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaveProgress {
    /// It takes the next part, or can be finished.
    Ready,
    Busy,
    Saved,
    /// A write failed, the volume is short of space, or the log was cut, stopped or moved.
    Failed,
}

/// Names the next part of a snapshot, for [`Engine::load_part`](crate::engine::Engine::load_part).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextPart {
    segment: SegmentSeq,
    from: Offset,
    reach: Offset,
    place: PartPlace,
    end: PartPlace,
}

impl NextPart {
    /// See `Engine::load_part`.
    pub(in crate::engine) fn load(self, read: ReadId, log: LogId, logs: &LogTable, io: &mut Io) {
        let sidecar = Sidecar { kind: Kind::State, segment: self.segment };
        let Some(path) = logs.log(log).map(|machine| names::sidecar(io.volume, machine.key(), sidecar))
        else {
            return io.emit(Event::Snapshot { read, log, snapshot: None });
        };
        io.start(async move |disk_queue| {
            let snapshot =
                with_file(disk_queue, path, async |file| read_part(disk_queue, file, self).await).await;
            let loaded = snapshot.map(|snapshot| Box::new(Loaded { snapshot, resume: None }));
            Completion::Snapshot(SnapshotRead { read, log, sidecar, loaded })
        });
    }
}

#[derive(Debug)]
enum Stage {
    Ready,
    /// It waits for a job.
    Part(Bytes),
    /// It waits for a job, and for the records below this offset.
    Head(Offset),
    Writing,
    Renaming,
    Saved,
}

#[derive(Debug)]
struct PartWriter {
    from: Offset,
    place: PartPlace,
    stage: Stage,
}

#[derive(Debug, Default)]
pub(super) struct PartWriters {
    all: BTreeMap<LogId, PartWriter>,
    /// Logs that may have an unfinished file.
    abandoned: BTreeSet<LogId>,
    /// A shutdown waits while this is set.
    pub expected: bool,
}

/// Why a write of a snapshot could not start. The snapshot then fails.
enum NotStarted {
    /// The log, or the records that the snapshot reflects, are gone.
    LogChanged,
    NoSpace,
    TooLarge,
}

impl PartWriters {
    fn writer(&mut self, log: LogId) -> &mut PartWriter {
        self.all.get_mut(&log).expect("only a snapshot in progress is written")
    }

    pub(crate) fn abandon(&mut self, log: LogId) {
        if self.all.remove(&log).is_some_and(|writer| !matches!(writer.stage, Stage::Saved)) {
            self.abandoned.insert(log);
        }
    }

    pub(crate) fn take_abandoned(&mut self, log: LogId) -> bool {
        self.abandoned.remove(&log)
    }

    /// Takes the result of a log's job, if that belongs to its snapshot.
    pub(crate) fn finished(&mut self, log: LogId, succeeded: bool) {
        let Some(writer) = self.all.get_mut(&log) else { return };
        match writer.stage {
            Stage::Writing | Stage::Renaming if !succeeded => self.abandon(log),
            Stage::Writing => writer.stage = Stage::Ready,
            Stage::Renaming => writer.stage = Stage::Saved,
            _ => {}
        }
    }
}

impl Jobs {
    /// See `Engine::begin_snapshot`.
    pub(crate) fn begin_snapshot(&mut self, log: LogId, from: Offset, logs: &LogTable) {
        self.end_snapshot(log);
        self.parts.abandoned.retain(|other| logs.get(other).is_some());
        if logs.get(&log).is_some_and(|entry| entry.change.is_none() && entry.log.stopped().is_none()) {
            self.parts.abandoned.remove(&log);
            self.parts
                .all
                .insert(log, PartWriter { from, place: PartPlace::first(from), stage: Stage::Ready });
        }
    }

    /// See `Engine::save_progress`.
    pub(crate) fn save_progress(&self, log: LogId, closing: Closing) -> SaveProgress {
        match self.parts.all.get(&log).map(|writer| &writer.stage) {
            Some(Stage::Saved) => SaveProgress::Saved,
            _ if matches!(closing, Closing::Files | Closing::Done) => SaveProgress::Failed,
            None => SaveProgress::Failed,
            Some(Stage::Ready) => SaveProgress::Ready,
            Some(_) => SaveProgress::Busy,
        }
    }

    /// See `Engine::save_part`.
    pub(crate) fn save_part(&mut self, log: LogId, part: Bytes) {
        match self.parts.all.get_mut(&log) {
            Some(writer) if part.len() <= SNAPSHOT_BYTES_MAX => writer.stage = Stage::Part(part),
            _ => self.end_snapshot(log),
        }
    }

    /// See `Engine::finish_snapshot`.
    pub(crate) fn finish_snapshot(&mut self, log: LogId, reach: Offset) {
        self.parts.all.entry(log).and_modify(|writer| writer.stage = Stage::Head(reach));
    }

    /// See `Engine::end_snapshot`.
    pub(crate) fn end_snapshot(&mut self, log: LogId) {
        if self.parts.all.contains_key(&log) {
            self.parts.abandon(log);
            self.segments_changed(log);
        }
    }

    /// See `Engine::expect_snapshots`.
    pub(crate) fn expect_snapshots(&mut self, expected: bool) {
        self.parts.expected = expected;
    }

    /// Starts or fails one write that can run now. Returns false if no write is ready.
    pub(super) fn start_part_job(&mut self, space: &Space, logs: &LogTable, io: &mut Io) -> bool {
        let is_ready = |(log, writer): &(&LogId, &mut PartWriter)| {
            !self.running.contains(*log)
                && match writer.stage {
                    Stage::Part(_) => true,
                    Stage::Head(reach) => logs.get(log).is_none_or(|entry| stored_end(&entry.log) >= reach),
                    _ => false,
                }
        };
        let Some((&log, writer)) = self.parts.all.iter_mut().find(is_ready) else { return false };
        let started = match std::mem::replace(&mut writer.stage, Stage::Writing) {
            Stage::Part(part) => self.write_part(log, part, space, logs, io),
            Stage::Head(reach) => self.write_snapshot_head(log, reach, logs, io),
            _ => unreachable!("only a part or a header is ready"),
        };
        if started.is_err() {
            self.end_snapshot(log);
        }
        true
    }

    fn write_part(
        &mut self,
        log: LogId,
        part: Bytes,
        space: &Space,
        logs: &LogTable,
        io: &mut Io,
    ) -> Result<(), NotStarted> {
        let path = names::partial_state(io.volume, logs.log(log).ok_or(NotStarted::LogChanged)?.key());
        let place = &mut self.parts.writer(log).place;
        let (byte, frame) = (place.byte, place.frame(&part));
        let end = place.byte;
        // The free space may have been measured before the earlier parts.
        if !space.can_spare(end) {
            return Err(NotStarted::NoSpace);
        }
        self.start(log, io, async move |disk_queue| {
            if byte == BLOCK {
                let _ = disk_queue.unlink(path.clone()).await;
            }
            let sync = byte / SYNC_EVERY_BYTES < end / SYNC_EVERY_BYTES;
            JobCompletion::Part(write(disk_queue, path, byte, vec![frame.into(), part], sync).await)
        });
        Ok(())
    }

    fn write_snapshot_head(
        &mut self,
        log: LogId,
        reach: Offset,
        logs: &LogTable,
        io: &mut Io,
    ) -> Result<(), NotStarted> {
        let (machine, writer) = (logs.log(log).ok_or(NotStarted::LogChanged)?, self.parts.writer(log));
        let (from, PartPlace { byte: file_bytes, checksum: last_checksum }) = (writer.from, writer.place);
        let extent = machine
            .extents()
            .rfind(|extent| extent.base < reach)
            .filter(|extent| reach <= extent.end)
            .ok_or(NotStarted::LogChanged)?;
        if file_bytes > machine.snapshot_bytes_max() {
            return Err(NotStarted::TooLarge);
        }
        writer.stage = Stage::Renaming;
        let resume = extent.index.locate(from, extent.base);
        let head = PartsHead { from, reach, resume, file_bytes, last_checksum }.encode(extent.epoch);
        let (volume, sidecar) = (io.volume, Sidecar { kind: Kind::State, segment: extent.seq });
        let (partial, path) =
            (names::partial_state(volume, machine.key()), names::sidecar(volume, machine.key(), sidecar));
        self.start(log, io, async move |disk_queue| {
            let replace = async {
                write(disk_queue, partial.clone(), 0, vec![head.into()], file_bytes >= SYNC_EVERY_BYTES)
                    .await?;
                disk_queue.rename(partial, path).await
            };
            JobCompletion::Written(sidecar, replace.await.map(|()| file_bytes))
        });
        Ok(())
    }
}

/// Reads the first part. Returns `None` if the file is not a sound snapshot in parts.
pub(super) async fn read_first(
    disk_queue: &DiskQueue,
    path: DiskPath,
    segment: SegmentSeq,
    epoch: Epoch,
) -> Option<Loaded> {
    let read = async |file| {
        let block = disk_queue.read_all(file, 0, BLOCK as usize).await.ok()?;
        let PartsHead { from, reach, resume, file_bytes, last_checksum } =
            PartsHead::decode(&block.into(), epoch)?;
        let end = PartPlace { byte: file_bytes, checksum: last_checksum };
        let first = NextPart { segment, from, reach, place: PartPlace::first(from), end };
        Some(Loaded { snapshot: read_part(disk_queue, file, first).await?, resume: Some(resume) })
    };
    with_file(disk_queue, path, read).await
}

async fn read_part(disk_queue: &DiskQueue, file: FileId, mut next: NextPart) -> Option<Snapshot> {
    let mut bytes = disk_queue.read_all(file, next.place.byte, BLOCK as usize).await.ok()?;
    if let rest @ 1.. = part_bytes(&bytes)? - BLOCK {
        bytes.extend(disk_queue.read_all(file, next.place.byte + BLOCK, rest as usize).await.ok()?);
    }
    let body = next.place.unframe(&bytes.into())?;
    let is_last = next.place.byte >= next.end.byte;
    let snapshot =
        Snapshot { reach: next.reach, next: (!is_last).then_some(next), ..Snapshot::new(next.from, body) };
    (!is_last || next.place == next.end).then_some(snapshot)
}

async fn with_file<T>(
    disk_queue: &DiskQueue,
    path: DiskPath,
    read: impl AsyncFnOnce(FileId) -> Option<T>,
) -> Option<T> {
    let (file, _) = disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await.ok()?;
    let result = read(file).await;
    disk_queue.close(file).await;
    result
}

async fn write(
    disk_queue: &DiskQueue,
    path: DiskPath,
    byte: u64,
    bytes: Vec<Bytes>,
    sync: bool,
) -> Result<(), DiskError> {
    let mode = if byte == BLOCK { OpenMode::CreateNew } else { OpenMode::Write };
    let (file, _) = disk_queue.open(path, OpenFlags::plain(mode)).await?;
    let mut result = disk_tasks::spill(disk_queue, file, byte, bytes).await;
    if sync && result.is_ok() {
        result = disk_queue.sync(file).await;
    }
    disk_queue.close(file).await;
    result
}
