//! The events of an engine, and the ids and errors that they carry. Scope: values.
//! Not here: claims (`log`).

use std::time::Duration;

use felix_runtime::file::DiskError;
use felix_wire::id::Offset;

use super::{RewriteError, Snapshot};
use crate::id::{SegmentSeq, ShardKey};
use crate::log::{CutError, Log, StopReason};
use crate::record::{Batch, BatchFault};
use crate::transfer::StepResult;

/// Identifies a log within an engine, which never reuses an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId(pub u64);

/// The caller's id for a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// A result or notification from the engine.
#[derive(Debug)]
pub enum Event {
    /// The log exists durably. Only after `Engine::create`.
    Created {
        log: LogId,
    },
    /// The log could not be created, and nothing of it remains.
    CreateFailed {
        log: LogId,
        error: DiskError,
    },
    /// Everything below `end` is settled under the log's policy.
    Settled {
        log: LogId,
        end: Offset,
    },
    /// Retry the claim that failed with `NoRoom`: it will now succeed or fail with another error.
    Room {
        log: LogId,
    },
    /// The log refuses writes until the process restarts. Batches from `unknown_from` on may or may not be stored.
    Stopped {
        log: LogId,
        reason: StopReason,
        unknown_from: Offset,
    },
    /// Batches starting with the one that holds the requested offset. Empty only at the end of the readable range.
    Page {
        read: ReadId,
        log: LogId,
        batches: Vec<Batch>,
    },
    ReadFailed {
        read: ReadId,
        log: LogId,
        error: ReadError,
    },
    /// The result of `Engine::load_snapshot`: `None` if the log has no usable snapshot and must be replayed from its start.
    Snapshot {
        read: ReadId,
        log: LogId,
        snapshot: Option<Box<Snapshot>>,
    },
    /// The new start is durable.
    StartMoved {
        log: LogId,
        start: Offset,
    },
    /// Everything below `end` is durable, as `Engine::sync` requested.
    Synced {
        log: LogId,
        end: Offset,
    },
    /// The new replica state is durable.
    Saved {
        log: LogId,
    },
    /// The cut or reset is durable.
    Cut {
        log: LogId,
        end: Offset,
    },
    CutFailed {
        log: LogId,
        error: CutError,
    },
    /// The deletion is durable. The log's files are removed next.
    Deleted {
        log: LogId,
        key: ShardKey,
    },
    /// The log left this engine with all its bytes in its segments.
    Released {
        log: LogId,
        machine: Box<Log>,
    },
    /// The result of `Engine::rewrite`.
    Rewritten {
        log: LogId,
        result: Result<(), RewriteError>,
    },
    /// The result of `Engine::verify`.
    Verified {
        log: LogId,
        verified: Box<super::Verified>,
    },
    /// The result of `Engine::transfer`.
    Transferred {
        key: ShardKey,
        result: StepResult,
    },
    /// Writes were suspended for lack of space, or have resumed.
    Space {
        writes: bool,
    },
    /// A disk operation on the commit file or in the background failed. This is the only report of it, for logging.
    DiskTrouble {
        what: &'static str,
        error: DiskError,
    },
    /// `count` disk operations of this kind have been in flight for at least 5 s, the oldest for `oldest`. Repeated
    /// every 30 s while that lasts. The operations may still succeed.
    Overdue {
        kind: &'static str,
        count: usize,
        oldest: Duration,
    },
    /// Everything is written and closed.
    Closed,
}

impl Event {
    /// The log that the event is about, if it is about one.
    #[must_use]
    pub fn log(&self) -> Option<LogId> {
        match self {
            Event::Created { log }
            | Event::Room { log }
            | Event::Saved { log }
            | Event::CreateFailed { log, .. }
            | Event::Settled { log, .. }
            | Event::Stopped { log, .. }
            | Event::Page { log, .. }
            | Event::ReadFailed { log, .. }
            | Event::Snapshot { log, .. }
            | Event::StartMoved { log, .. }
            | Event::Synced { log, .. }
            | Event::Cut { log, .. }
            | Event::CutFailed { log, .. }
            | Event::Deleted { log, .. }
            | Event::Rewritten { log, .. }
            | Event::Released { log, .. } => Some(*log),
            Event::Transferred { .. }
            | Event::Verified { .. }
            | Event::Space { .. }
            | Event::DiskTrouble { .. }
            | Event::Overdue { .. }
            | Event::Closed => None,
        }
    }
}

/// Why a read failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("no such log here")]
    Unknown,
    /// The limit on concurrent reads is reached.
    #[error("too many reads at once")]
    Busy,
    #[error("the log begins at {start}")]
    TooOld { start: Offset },
    #[error("the log ends at {end}")]
    InFuture { end: Offset },
    /// Durable data is corrupt, so offsets `from..next` cannot be read. Reads of other offsets, including `next`, still
    /// work.
    #[error("offsets {from}..{next} cannot be read: segment {segment:?} is damaged at byte {byte}: {fault}")]
    Damaged { from: Offset, next: Offset, segment: SegmentSeq, byte: u64, fault: BatchFault },
    #[error("segment {segment:?} cannot be read: {error}")]
    Disk { segment: SegmentSeq, error: DiskError },
}
