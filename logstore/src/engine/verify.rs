//! Checks the checksums of stored batches on the volume's executor. Scope: functions.
//! Invariants: every check ends with one `Event::Verified`; no batch reaches the core. A check does not pin its segment,
//! so it can fail because the segment was removed or replaced. Only an ordinary read proves that batches are damaged.
//! Not here: what to check and how fast (the scrub of `felix_datapath`).

use bytes::Bytes;
use felix_runtime::file::{BulkJob, DiskError, DiskPath, FileId, OpenFlags, OpenMode};
use felix_wire::id::Offset;

use super::io::{Completion, Io};
use super::{Event, LogId};
use crate::id::SegmentSeq;
use crate::limits::BLOCK;
use crate::log::{FilePlan, Log, ReadPlan};
use crate::names;
use crate::script::DiskQueue;
use crate::segment::format::SegmentHead;
use crate::segment::walk::{Step, Walk};

/// How far the scrub has got with a log. It moves with the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScrubMark {
    /// When the last complete pass ended, or else when the log was first seen, on the steady clock.
    pub verified_ms: u64,
    /// Where the pass in progress continues; 0 between passes.
    pub next: Offset,
    /// The first damage that the last pass found.
    pub damaged: Option<Offset>,
}

/// The place of a check in a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The first offset that has not been checked.
    pub next: Offset,
    /// Where the last check ended in its segment. It may be before `next`.
    walk: Option<Walk>,
}

impl Checkpoint {
    #[must_use]
    pub fn at(next: Offset) -> Checkpoint {
        Checkpoint { next, walk: None }
    }
}

/// The result of a check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Verified {
    pub checkpoint: Checkpoint,
    /// The size of the sound batches.
    pub bytes: u64,
    /// The batches from the checkpoint up to this offset could not be verified.
    pub suspect_end: Option<Offset>,
    /// The header of this segment was damaged in two reads.
    pub bad_header: Option<SegmentSeq>,
}

/// Why a walk over a window ended.
#[derive(Debug, Clone, Copy)]
enum Stop {
    Done,
    Need(usize),
    Fault,
}

/// Starts a check. See `Engine::verify`.
pub(super) fn start(
    log: LogId,
    machine: Option<&Log>,
    from: Checkpoint,
    until: Offset,
    bytes_max: usize,
    io: &mut Io,
) {
    let next = match machine.map(|found| (found.key(), found.plan_read(from.next, until, bytes_max))) {
        Some((key, ReadPlan::File(plan))) => {
            let path = names::segment(io.volume, key, plan.segment);
            return io.start(async move |disk_queue| {
                let verified = check_file(disk_queue, path, plan, from, bytes_max).await;
                Completion::Event(Event::Verified { log, verified: Box::new(verified) })
            });
        }
        // These batches have not reached their segment yet.
        Some((_, ReadPlan::Memory(batches))) => batches.last().map_or(until, |last| last.head().end()),
        Some((_, ReadPlan::TooOld { start })) => start,
        Some((_, ReadPlan::AtEnd | ReadPlan::InFuture { .. })) | None => until,
    };
    let verified = Box::new(Verified { checkpoint: Checkpoint::at(next), ..Verified::default() });
    io.emit(Event::Verified { log, verified });
}

async fn check_file(
    disk_queue: &DiskQueue,
    path: DiskPath,
    plan: FilePlan,
    from: Checkpoint,
    bytes_max: usize,
) -> Verified {
    let mut verified = Verified { checkpoint: from, suspect_end: Some(plan.limit), ..Verified::default() };
    let Ok((file, _)) = disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await else {
        return verified;
    };
    let resumed = from.walk.filter(|walk| walk.epoch == plan.epoch && walk.byte >= plan.base_byte);
    if resumed.is_none() && has_bad_header(disk_queue, file).await && has_bad_header(disk_queue, file).await {
        verified.bad_header = Some(plan.segment);
    }
    let (due, byte) = resumed.map_or(plan.hint, |walk| (walk.due, walk.byte));
    let start = Walk { epoch: plan.epoch, byte, due, limit: plan.limit_byte };
    if let Ok((walk, stop)) = check_batches(disk_queue, file, start, plan.limit, bytes_max).await {
        verified.checkpoint = Checkpoint { next: from.next.max(walk.due), walk: Some(walk) };
        verified.bytes = walk.byte - start.byte;
        verified.suspect_end.take_if(|_| !matches!(stop, Stop::Fault));
    }
    disk_queue.close(file).await;
    verified
}

async fn has_bad_header(disk_queue: &DiskQueue, file: FileId) -> bool {
    let is_bad = |block: Bytes| SegmentHead::decode(&block).is_err();
    let scanned = disk_queue.scan(BulkJob::Scrub, file, 0, BLOCK as usize, is_bad).await;
    scanned.unwrap_or_else(|error| matches!(error, DiskError::Io { .. }))
}

/// Returns the walk after the last sound batch. It has advanced, unless it stopped at a fault.
async fn check_batches(
    disk_queue: &DiskQueue,
    file: FileId,
    start: Walk,
    until: Offset,
    mut bytes: usize,
) -> Result<(Walk, Stop), DiskError> {
    let at = start.byte - start.byte % BLOCK;
    let stored = start.limit.saturating_sub(at).max(1);
    loop {
        let len = (bytes as u64).min(stored).next_multiple_of(BLOCK) as usize;
        let check = move |window: Bytes| check_window(&window, at, start, until);
        match disk_queue.scan(BulkJob::Scrub, file, at, len, check).await? {
            // The first batch is larger than the window, or the file is too short for it.
            (walk, Stop::Need(need)) if walk == start => match need + 2 * BLOCK as usize {
                more if more > bytes => bytes = more,
                _ => return Ok((walk, Stop::Fault)),
            },
            result => return Ok(result),
        }
    }
}

fn check_window(window: &Bytes, window_at: u64, mut walk: Walk, until: Offset) -> (Walk, Stop) {
    while walk.due < until {
        let before = walk;
        match walk.step(window, window_at) {
            Step::Batch { .. } => {}
            Step::Need(need) => return (before, Stop::Need(need)),
            Step::End { .. } => return (before, Stop::Fault),
        }
    }
    (walk, Stop::Done)
}
