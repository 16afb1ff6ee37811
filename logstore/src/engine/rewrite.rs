//! Replaces sealed segments with a compacted one. Scope: part of [`Engine`].
//! Owns: the one step in progress, and which logs may have an unfinished file.
//! Invariants: the new file is durable before it takes the name of the last original, and that name is durable before
//! the other originals are removed. No original is read, truncated or retired around the rename.
//! Not here: the new segment's contents (`segment::compacted`).

use std::collections::BTreeSet;

use felix_runtime::file::{DiskError, DiskPath, FileId, OpenFlags, OpenMode};
use felix_runtime::planted::{self, Defect};

use super::io::Completion;
use super::jobs::JobCompletion;
use super::space::Reserve;
use super::{Engine, Event, LogId, disk_tasks};
use crate::checksum::Epoch;
use crate::id::SegmentSeq;
use crate::limits::{BLOCK, SEGMENT_BYTES_MAX};
use crate::log::{Sealed, StopReason};
use crate::names;
use crate::script::DiskQueue;
use crate::segment::compacted::{Blocks, Original, Replacement};
use crate::segment::format::{EventTimes, SegmentHead};
use crate::segment::size_class;

/// A step of writing a compacted segment.
#[derive(Debug)]
pub enum RewriteStep {
    /// The first blocks of a segment start a new file.
    Write(Blocks),
    Install(Box<Replacement>),
    /// Removes the unfinished file.
    Discard,
}

impl RewriteStep {
    /// The bytes that it writes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        match self {
            RewriteStep::Write(blocks) => blocks.bytes.len() as u64,
            RewriteStep::Install(replacement) => replacement.tail.bytes.len() as u64 + BLOCK,
            RewriteStep::Discard => 0,
        }
    }
}

/// Why a step failed. The log keeps its segments, and the caller should discard the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RewriteError {
    #[error("the log changed meanwhile")]
    Outdated,
    #[error("the header of a segment is damaged")]
    Damaged,
    #[error("{0}")]
    Disk(#[from] DiskError),
}

#[derive(Debug, Default)]
pub(super) struct Rewrites {
    /// The step in progress, and its log.
    step: Option<(LogId, Stage)>,
    /// Logs that may have an unfinished compacted segment.
    unfinished: BTreeSet<LogId>,
}

impl Rewrites {
    pub(crate) fn has_step(&self) -> bool {
        self.step.is_some()
    }

    /// Forgets a log that leaves the engine. Returns true if it may have an unfinished segment.
    pub(crate) fn forget_log(&mut self, log: LogId) -> bool {
        self.unfinished.remove(&log)
    }
}

#[derive(Debug)]
enum Stage {
    Requested(RewriteStep),
    Running,
    /// The file is complete. It waits until the originals are at rest.
    Durable {
        replacement: Box<Replacement>,
        has_spilled: bool,
    },
}

/// The result of a step's disk operations.
pub(super) enum Rewritten {
    Blocks { taken_bytes: u64, result: Result<(), RewriteError>, replacement: Option<Box<Replacement>> },
    NotRenamed(DiskError),
    Renamed { replacement: Box<Replacement>, synced: Result<(), DiskError> },
}

impl Engine {
    /// The epoch for a compacted segment.
    pub fn new_epoch(&mut self) -> Epoch {
        self.io.take_epoch()
    }

    /// Starts a step. Exactly one `Event::Rewritten` follows, unless the engine closes first.
    ///
    /// # Panics
    /// If an earlier step, of any log, has not ended.
    pub fn rewrite(&mut self, log: LogId, step: RewriteStep) {
        if self.logs.get(&log).is_some() {
            self.rewrites.unfinished.insert(log);
        }
        assert!(
            self.rewrites.step.replace((log, Stage::Requested(step))).is_none(),
            "one step runs at a time"
        );
    }

    /// Whether a step of any log is in progress.
    #[must_use]
    pub fn is_rewriting(&self) -> bool {
        self.rewrites.has_step()
    }

    pub(super) fn tend_rewrite(&mut self) {
        let Some((log, stage)) = self.rewrites.step.as_mut().filter(|(log, _)| !self.jobs.is_running(*log))
        else {
            return;
        };
        let (log, stage) = (*log, std::mem::replace(stage, Stage::Running));
        let started = match stage {
            Stage::Requested(step) => self.start_step(log, step),
            Stage::Durable { replacement, has_spilled } => self.try_rename(log, replacement, has_spilled),
            Stage::Running => Ok(()),
        };
        if started.is_err() {
            self.end_rewrite(started);
        }
    }

    fn start_step(&mut self, log: LogId, step: RewriteStep) -> Result<(), RewriteError> {
        let entry = self.logs.get(&log).filter(|entry| !entry.is_leaving());
        let machine = &entry.filter(|_| !self.logs.is_closing()).ok_or(RewriteError::Outdated)?.log;
        let spare_heads = match &step {
            RewriteStep::Install(new) => [new.first, new.last].map(|original| machine.segment_head(original)),
            _ => [None; 2],
        };
        let key = machine.key();
        let volume = self.io.volume;
        let path = names::compacting(volume, key);
        let taken_bytes = step.bytes();
        if taken_bytes > 0 && !self.space.take_from_reserve(taken_bytes, Reserve::Compaction) {
            return Err(DiskError::NoSpace.into());
        }
        self.jobs.begin(log);
        self.io.start(async move |disk_queue| {
            let (result, replacement) = match step {
                RewriteStep::Write(blocks) => (write(disk_queue, path, blocks, None).await, None),
                RewriteStep::Install(mut replacement) => {
                    let path_of = |seq| names::segment(volume, key, seq);
                    (
                        complete(disk_queue, path, path_of, spare_heads, &mut replacement).await,
                        Some(replacement),
                    )
                }
                RewriteStep::Discard => (disk_queue.unlink(path).await.map_err(Into::into), None),
            };
            Completion::Rewritten(log, Rewritten::Blocks { taken_bytes, result, replacement })
        });
        Ok(())
    }

    /// Renames the file if the originals are at rest, and otherwise brings that closer.
    fn try_rename(
        &mut self,
        log: LogId,
        replacement: Box<Replacement>,
        mut has_spilled: bool,
    ) -> Result<(), RewriteError> {
        let entry = self.logs.get(&log).filter(|entry| {
            entry.change.is_none() && entry.log.stopped().is_none() && entry.log.can_replace(&replacement)
        });
        let entry = entry.filter(|_| !self.logs.is_closing()).ok_or(RewriteError::Outdated)?;
        let (key, range) = (entry.log.key(), replacement.first.seq..=replacement.last.seq);
        let originals = || entry.log.sealed().filter(|sealed| range.contains(&sealed.seq));
        let is_written = |sealed: &Sealed| {
            sealed.files.is_none()
                && !entry.log.has_runs_of(sealed.seq)
                && !self.commit.spill_uses(log, sealed.seq)
        };
        let are_written = originals().all(is_written);
        let is_busy = entry.is_truncating || originals().any(|sealed| self.reads.is_read(log, sealed.seq));
        if !are_written && !has_spilled && self.commit.can_switch_slot() {
            has_spilled = true;
            self.commit.spill_log(log, &mut self.logs, &mut self.io);
        }
        self.reads.set_replacing(are_written.then_some((log, range)));
        if !are_written || is_busy {
            self.rewrites.step = Some((log, Stage::Durable { replacement, has_spilled }));
            return Ok(());
        }
        let volume = self.io.volume;
        self.jobs.begin(log);
        self.io.start(async move |disk_queue| {
            let (since, path) = (disk_queue.before_name(), names::segment(volume, key, replacement.last.seq));
            let renamed = disk_queue.rename(names::compacting(volume, key), path.clone()).await;
            // A rename that reports an error may still have happened.
            let new = Original { epoch: replacement.epoch, ..replacement.last };
            let rewritten = match renamed {
                Err(error) if read_head(disk_queue, path, new).await.is_err() => Rewritten::NotRenamed(error),
                _ if planted::is(Defect::CompactedNameNotSynced) => {
                    Rewritten::Renamed { replacement, synced: Ok(()) }
                }
                _ => {
                    let synced = disk_queue.sync_name(names::shard(volume, key), since).await;
                    Rewritten::Renamed { replacement, synced }
                }
            };
            Completion::Rewritten(log, rewritten)
        });
        Ok(())
    }

    pub(super) fn rewritten(&mut self, log: LogId, rewritten: Rewritten) {
        self.jobs.end(log, &mut self.logs);
        match rewritten {
            Rewritten::Blocks { taken_bytes, result, replacement } => {
                self.space.settle(taken_bytes);
                match replacement.filter(|_| result.is_ok()) {
                    Some(replacement) => {
                        self.rewrites.step = Some((log, Stage::Durable { replacement, has_spilled: false }))
                    }
                    None => self.end_rewrite(result),
                }
            }
            Rewritten::NotRenamed(error) => self.end_rewrite(Err(error.into())),
            Rewritten::Renamed { replacement, synced } => {
                self.replace(log, *replacement, synced.is_ok());
                if let Err(error) = synced {
                    // A power loss could bring the originals back, so nothing may build on their removal.
                    self.io.trouble("a sync of a compacted segment's name", error);
                    self.commit.stop_log(log, StopReason::SegmentFailed, &mut self.logs, &mut self.io);
                }
                self.end_rewrite(synced.map_err(Into::into));
            }
        }
        self.jobs.resume_loads(log, &self.logs, &mut self.io);
    }

    /// Switches the log to the new segment, and removes the files that it makes obsolete.
    fn replace(&mut self, log: LogId, replacement: Replacement, is_durable: bool) {
        let Some(entry) = self.logs.get_mut(&log) else { return };
        let (volume, key, range) =
            (self.io.volume, entry.log.key(), replacement.first.seq..=replacement.last.seq);
        let (mut files, mut paths) = (Vec::new(), Vec::new());
        for original in entry.log.replace(replacement, is_durable) {
            debug_assert!(!self.reads.is_read(log, original.seq), "no original is read around the rename");
            files.extend(self.reads.forget_contents(log, original.seq));
            let is_obsolete = is_durable && original.seq != *range.end();
            paths.extend(is_obsolete.then(|| names::segment(volume, key, original.seq)));
        }
        let sidecars = entry.log.sidecars.extract_if(.., |sidecar, _| range.contains(&sidecar.segment));
        paths.extend(sidecars.map(|(sidecar, _)| names::sidecar(volume, key, sidecar)));
        self.reads.indexes.retain(log, |seq| !range.contains(&seq));
        self.jobs.start(log, &mut self.io, async move |disk_queue| {
            for file in files {
                disk_queue.close(file).await;
            }
            for path in paths {
                // Recovery finds a file that could not be removed.
                let _ = disk_queue.unlink(path).await;
            }
            JobCompletion::Removed
        });
    }

    fn end_rewrite(&mut self, result: Result<(), RewriteError>) {
        let (log, _) = self.rewrites.step.take().expect("a step ends once");
        self.reads.end_replacing(&self.space, &mut self.logs, &mut self.io);
        self.logs.mark_due(log);
        self.io.emit(Event::Rewritten { log, result });
    }
}

/// Writes blocks to the unfinished file. With `head` it also writes the header and syncs the file.
async fn write(
    disk_queue: &DiskQueue,
    path: DiskPath,
    Blocks { at, bytes }: Blocks,
    head: Option<SegmentHead>,
) -> Result<(), RewriteError> {
    if at == BLOCK {
        disk_queue.unlink(path.clone()).await?;
    }
    let mode = if at == BLOCK { OpenMode::CreateNew } else { OpenMode::Write };
    let (file, _) = disk_queue.open(path, OpenFlags::plain(mode)).await?;
    let written = async |file: FileId| {
        disk_tasks::spill(disk_queue, file, at, vec![bytes.into()]).await?;
        let Some(head) = head else { return Ok(()) };
        disk_queue.write_bytes(file, 0, &head.encode()).await?;
        disk_queue.sync(file).await
    };
    let written: Result<(), DiskError> = written(file).await;
    disk_queue.close(file).await;
    Ok(written?)
}

/// Writes the last blocks, and a header that links to the predecessor of the first original. The spare headers stand
/// in for damaged ones of the first and the last original.
async fn complete(
    disk_queue: &DiskQueue,
    path: DiskPath,
    path_of: impl Fn(SegmentSeq) -> DiskPath,
    [first_spare, last_spare]: [Option<SegmentHead>; 2],
    replacement: &mut Replacement,
) -> Result<(), RewriteError> {
    let Replacement { first, last, epoch, compacted, .. } = *replacement;
    let head_of = async |original: Original, spare: Option<SegmentHead>| match read_head(
        disk_queue,
        path_of(original.seq),
        original,
    )
    .await
    {
        Err(RewriteError::Damaged | RewriteError::Disk(DiskError::Io { .. })) => {
            spare.ok_or(RewriteError::Outdated)
        }
        read => read,
    };
    let SegmentHead { base, before, event_times, .. } = head_of(first, first_spare).await?;
    let head = SegmentHead {
        epoch,
        base,
        before,
        size_bytes: size_class(compacted.end.byte, 0, SEGMENT_BYTES_MAX),
        compacted: Some(compacted),
        event_times: EventTimes { own_ms: replacement.index.event_ms_max(), ..event_times },
        ..head_of(last, last_spare).await?
    };
    let tail = Blocks { at: replacement.tail.at, bytes: std::mem::take(&mut replacement.tail.bytes) };
    write(disk_queue, path, tail, Some(head)).await
}

async fn read_head(
    disk_queue: &DiskQueue,
    path: DiskPath,
    of: Original,
) -> Result<SegmentHead, RewriteError> {
    let (file, _) = match disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await {
        Err(DiskError::Missing) => return Err(RewriteError::Outdated),
        opened => opened?,
    };
    let block = disk_queue.read_all(file, 0, BLOCK as usize).await;
    disk_queue.close(file).await;
    let block = block?;
    let head =
        SegmentHead::decode(&block).or_else(|_| SegmentHead::correct(&block).ok_or(RewriteError::Damaged))?;
    (head.epoch == of.epoch).then_some(head).ok_or(RewriteError::Outdated)
}
