//! Replaces sealed segments with a compacted one. Scope: part of [`Engine`].
//! Owns: the one step in progress, and the reads that wait for it.
//! Invariants: the new file is durable before it takes the name of the last original, and that name is durable before
//! the other originals are removed. No original is read, truncated or retired around the rename.
//! Not here: the new segment's contents (`segment::compacted`).

use std::ops::RangeInclusive;

use felix_runtime::file::{DiskError, DiskPath, FileId, OpenFlags, OpenMode};
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::scripts;
use super::sidecars::Finished;
use super::slots::SlotState;
use super::stop::Closing;
use super::{Engine, Event, LogId, ReadError, ReadId};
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

#[derive(Debug)]
pub(super) struct Rewrite {
    log: LogId,
    stage: Stage,
    /// Set from when the originals must be left alone.
    originals: Option<RangeInclusive<SegmentSeq>>,
    deferred: Vec<DeferredRead>,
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

#[derive(Debug)]
pub(super) struct DeferredRead {
    pub read: ReadId,
    pub from: Offset,
    pub until: Offset,
    pub bytes_max: usize,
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
        self.take_epoch()
    }

    /// Starts a step. Exactly one `Event::Rewritten` follows, unless the engine closes first.
    ///
    /// # Panics
    /// If an earlier step, of any log, has not ended.
    pub fn rewrite(&mut self, log: LogId, step: RewriteStep) {
        let rewrite = Rewrite { log, stage: Stage::Requested(step), originals: None, deferred: Vec::new() };
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.is_rewriting = true;
        }
        assert!(self.rewrite.replace(Box::new(rewrite)).is_none(), "one step runs at a time");
    }

    /// Whether a step of any log is in progress.
    #[must_use]
    pub fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Whether some segments of the log are about to be replaced.
    pub(super) fn is_replacing(&self, log: LogId) -> bool {
        self.rewrite.as_ref().is_some_and(|rewrite| rewrite.log == log && rewrite.originals.is_some())
    }

    /// The list that a read of this segment must join, if it has to wait.
    pub(super) fn deferred_reads(&mut self, log: LogId, seq: SegmentSeq) -> Option<&mut Vec<DeferredRead>> {
        let rewrite = self.rewrite.as_mut().filter(|rewrite| rewrite.log == log)?;
        rewrite.originals.as_ref()?.contains(&seq).then_some(&mut rewrite.deferred)
    }

    pub(super) fn tend_rewrite(&mut self) {
        let Some(rewrite) = self.rewrite.as_mut().filter(|own| !self.jobs.running.contains(&own.log)) else {
            return;
        };
        let (log, stage) = (rewrite.log, std::mem::replace(&mut rewrite.stage, Stage::Running));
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
        let shard = self.logs.get(&log).filter(|shard| !super::changes::is_leaving(shard));
        let own = &shard.filter(|_| self.closing == Closing::No).ok_or(RewriteError::Outdated)?.log;
        let spare_heads = match &step {
            RewriteStep::Install(new) => [new.first, new.last].map(|original| own.segment_head(original)),
            _ => [None; 2],
        };
        let key = own.key();
        let (disk_queue, volume) = (self.disk_queue.clone(), self.config.volume);
        let path = names::compacting(volume, key);
        let taken_bytes = step.bytes();
        if taken_bytes > 0 && !self.take_for_compaction(taken_bytes) {
            return Err(DiskError::NoSpace.into());
        }
        self.start_job(log, async move {
            let (result, replacement) = match step {
                RewriteStep::Write(blocks) => (write(&disk_queue, path, blocks, None).await, None),
                RewriteStep::Install(mut replacement) => {
                    let path_of = |seq| names::segment(volume, key, seq);
                    (
                        complete(&disk_queue, path, path_of, spare_heads, &mut replacement).await,
                        Some(replacement),
                    )
                }
                RewriteStep::Discard => (disk_queue.unlink(path).await.map_err(Into::into), None),
            };
            Finished::Rewritten(Rewritten::Blocks { taken_bytes, result, replacement })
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
        let shard = self.logs.get(&log).filter(|shard| {
            shard.change.is_none() && shard.log.stopped().is_none() && shard.log.can_replace(&replacement)
        });
        let shard = shard.filter(|_| self.closing == Closing::No).ok_or(RewriteError::Outdated)?;
        let (key, range) = (shard.log.key(), replacement.first.seq..=replacement.last.seq);
        let originals = || shard.log.sealed().filter(|sealed| range.contains(&sealed.seq));
        let is_written = |sealed: &Sealed| {
            sealed.files.is_none() && !shard.log.has_runs_of(sealed.seq) && !self.spill_uses(log, sealed.seq)
        };
        let are_written = originals().all(is_written);
        let is_busy = shard.trimming || originals().any(|sealed| self.reads.is_read(log, sealed.seq));
        // Closing a slot without another at hand would stall every log.
        if !are_written
            && !has_spilled
            && self.round.is_none()
            && self.slots.find(SlotState::Standing).is_some()
        {
            has_spilled = true;
            self.spill_log(log);
        }
        let Some(rewrite) = &mut self.rewrite else { return Ok(()) };
        rewrite.originals = are_written.then_some(range);
        if !are_written || is_busy {
            rewrite.stage = Stage::Durable { replacement, has_spilled };
            return Ok(());
        }
        let (disk_queue, volume) = (self.disk_queue.clone(), self.config.volume);
        self.start_job(log, async move {
            let (since, path) = (disk_queue.before_name(), names::segment(volume, key, replacement.last.seq));
            let renamed = disk_queue.rename(names::compacting(volume, key), path.clone()).await;
            // A rename that reports an error may still have happened.
            let new = Original { epoch: replacement.epoch, ..replacement.last };
            Finished::Rewritten(match renamed {
                Err(error) if read_head(&disk_queue, path, new).await.is_err() => {
                    Rewritten::NotRenamed(error)
                }
                _ if planted::is(Defect::CompactedNameNotSynced) => {
                    Rewritten::Renamed { replacement, synced: Ok(()) }
                }
                _ => {
                    let synced = disk_queue.sync_name(names::shard(volume, key), since).await;
                    Rewritten::Renamed { replacement, synced }
                }
            })
        });
        Ok(())
    }

    pub(super) fn rewritten(&mut self, log: LogId, rewritten: Rewritten) {
        match rewritten {
            Rewritten::Blocks { taken_bytes, result, replacement } => {
                self.space.settle(taken_bytes);
                match (replacement.filter(|_| result.is_ok()), &mut self.rewrite) {
                    (Some(replacement), Some(rewrite)) => {
                        rewrite.stage = Stage::Durable { replacement, has_spilled: false };
                    }
                    _ => self.end_rewrite(result),
                }
            }
            Rewritten::NotRenamed(error) => self.end_rewrite(Err(error.into())),
            Rewritten::Renamed { replacement, synced } => {
                self.replace(log, *replacement, synced.is_ok());
                if let Err(error) = synced {
                    // A power loss could bring the originals back, so nothing may build on their removal.
                    self.trouble("a sync of a compacted segment's name", error);
                    self.stop_log(log, StopReason::SegmentFailed);
                }
                self.end_rewrite(synced.map_err(Into::into));
            }
        }
    }

    /// Switches the log to the new segment, and removes the files that it makes obsolete.
    fn replace(&mut self, log: LogId, replacement: Replacement, is_durable: bool) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        let (volume, key, range) =
            (self.config.volume, shard.log.key(), replacement.first.seq..=replacement.last.seq);
        let (mut files, mut paths) = (Vec::new(), Vec::new());
        for original in shard.log.replace(replacement, is_durable) {
            debug_assert!(!self.reads.is_read(log, original.seq), "no original is read around the rename");
            self.reads.forget_contents(log, original.seq, &mut files);
            let is_obsolete = is_durable && original.seq != *range.end();
            paths.extend(is_obsolete.then(|| names::segment(volume, key, original.seq)));
        }
        let sidecars = shard.log.sidecars.extract_if(.., |sidecar, _| range.contains(&sidecar.segment));
        paths.extend(sidecars.map(|(sidecar, _)| names::sidecar(volume, key, sidecar)));
        self.indexes.retain(log, |seq| !range.contains(&seq));
        let disk_queue = self.disk_queue.clone();
        self.start_job(log, async move {
            for file in files {
                disk_queue.close(file).await;
            }
            for path in paths {
                // Recovery finds a file that could not be removed.
                let _ = disk_queue.unlink(path).await;
            }
            Finished::Removed
        });
    }

    fn end_rewrite(&mut self, result: Result<(), RewriteError>) {
        let Some(Rewrite { log, deferred, .. }) = self.rewrite.take().map(|rewrite| *rewrite) else { return };
        for DeferredRead { read, from, until, bytes_max } in deferred {
            match self.closing {
                Closing::No => self.read(read, log, from, until, bytes_max),
                _ => self.events.push_back(Event::ReadFailed { read, log, error: ReadError::Unknown }),
            }
        }
        self.due.insert(log);
        self.events.push_back(Event::Rewritten { log, result });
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
        scripts::spill(disk_queue, file, at, vec![bytes.into()]).await?;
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
