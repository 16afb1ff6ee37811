//! What the parts of an engine get from outside, and what they give back. Scope: one per engine.
//! Owns: the time, the running disk tasks, the events for the caller, the metrics, and the source of epochs.
//! Invariants: disk operations, completions and events each keep one order, whichever part they belong to.
//! Not here: any state of logs or files; executing operations.

use std::collections::VecDeque;

use felix_runtime::clock::Tick;
use felix_runtime::file::{BufPool, DiskError, DiskPath, Done, Op, Token, VolumeId};

use super::commit::CommitCompletion;
use super::disk_tasks::NewSegment;
use super::jobs::{JobCompletion, SnapshotRead};
use super::page::Page;
use super::pool::PoolCompletion;
use super::rewrite::Rewritten;
use super::router::DirectWrite;
use super::space::SpaceCheck;
use super::waits::{Overdue, Waits};
use super::{Counts, EngineConfig, Event, Latencies, LogId, ReadId};
use crate::checksum::Epoch;
use crate::id::{SegmentSeq, ShardKey};
use crate::log::{CutError, CutPoint};
use crate::script::{DiskQueue, Handles, Scripts};
use crate::segment::format::SegmentHead;

/// The result of a disk task, addressed to the part of the engine that started it.
pub(super) enum Completion {
    Commit(CommitCompletion),
    Round(Result<(), DiskError>),
    Direct(DirectWrite, Result<(), DiskError>),
    LogCreated {
        log: LogId,
        result: Result<(), DiskError>,
    },
    SegmentCreated {
        log: LogId,
        created: NewSegment,
    },
    HeadWritten {
        log: LogId,
        head: Box<SegmentHead>,
        result: Result<(), DiskError>,
    },
    Page {
        read: ReadId,
        log: LogId,
        page: Box<Page>,
    },
    CutFound {
        log: LogId,
        point: Result<CutPoint, CutError>,
    },
    Space(SpaceCheck),
    Trimmed {
        log: LogId,
        seq: SegmentSeq,
        result: Result<u64, DiskError>,
    },
    Pool(PoolCompletion),
    Removed {
        key: ShardKey,
        result: Result<(), DiskError>,
    },
    /// Only to be passed on to the caller.
    Event(Event),
    Job {
        log: LogId,
        done: JobCompletion,
    },
    Snapshot(SnapshotRead),
    Rewritten(LogId, Rewritten),
    Nothing,
    AllClosed,
}

impl From<()> for Completion {
    fn from((): ()) -> Completion {
        Completion::Nothing
    }
}

impl From<CommitCompletion> for Completion {
    fn from(done: CommitCompletion) -> Completion {
        Completion::Commit(done)
    }
}

impl From<PoolCompletion> for Completion {
    fn from(done: PoolCompletion) -> Completion {
        Completion::Pool(done)
    }
}

pub(super) struct Io {
    /// The latest time that the caller passed in.
    pub now: Tick,
    pub volume: VolumeId,
    pub counts: Counts,
    pub latencies: Latencies,
    disk_queue: DiskQueue,
    tasks: Scripts<Completion>,
    waits: Waits,
    events: VecDeque<Event>,
    next_epoch: u64,
}

impl Io {
    pub(crate) fn new(config: &EngineConfig, buffers: BufPool, now: Tick) -> Io {
        let disk_queue = DiskQueue::new(config.first_token, buffers, config.reservations.clone());
        Io {
            now,
            volume: config.volume,
            counts: Counts::default(),
            latencies: Latencies::default(),
            tasks: Scripts::new(disk_queue.clone()),
            disk_queue,
            waits: Waits::default(),
            events: VecDeque::new(),
            next_epoch: config.entropy,
        }
    }

    /// Runs a disk task up to its first operation. [`Io::poll_completion`] returns its result.
    pub(crate) fn start<T: Into<Completion>>(&mut self, task: impl AsyncFnOnce(&DiskQueue) -> T + 'static) {
        let disk_queue = self.disk_queue.clone();
        self.tasks.start(async move { task(&disk_queue).await.into() });
    }

    /// Removes a file without syncing the directory. If the file reappears after a crash, it is removed again.
    pub(crate) fn unlink(&mut self, path: DiskPath) {
        self.start(async move |disk_queue| _ = disk_queue.unlink(path).await);
    }

    pub(crate) fn close(&mut self, files: Handles) {
        self.start(async move |disk_queue| disk_queue.close_both(files).await);
    }

    pub(crate) fn buffers(&self) -> &BufPool {
        self.disk_queue.pool()
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Counts and reports a failed disk operation.
    pub(crate) fn trouble(&mut self, what: &'static str, error: DiskError) {
        self.counts.troubles += 1;
        self.emit(Event::DiskTrouble { what, error });
    }

    /// The epoch for the next use of a file. SplitMix64, seeded with the startup entropy, never repeats a value.
    pub(crate) fn take_epoch(&mut self) -> Epoch {
        self.next_epoch = self.next_epoch.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.next_epoch;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Epoch(word ^ (word >> 31))
    }

    pub(crate) fn poll_op(&mut self) -> Option<(Token, Op)> {
        let (token, op) = self.disk_queue.poll_op()?;
        self.waits.started(self.now, token, &op);
        Some((token, op))
    }

    /// Resumes the task that requested an operation. Returns false if no task did.
    pub(crate) fn complete(&mut self, done: Done) -> bool {
        self.waits.completed(done.token);
        self.tasks.complete(done)
    }

    /// Resumes the tasks that wait for a buffer.
    pub(crate) fn retry_starved(&mut self) {
        self.tasks.retry_starved();
    }

    pub(crate) fn poll_completion(&mut self) -> Option<Completion> {
        self.tasks.poll_ended()
    }

    pub(crate) fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    pub(crate) fn waits(&self) -> &Waits {
        &self.waits
    }

    pub(crate) fn report_overdue(&mut self) {
        let (due, more) = self.waits.look(self.now);
        self.counts.overdue += more;
        for Overdue { kind, count, oldest } in due {
            self.emit(Event::Overdue { kind, count, oldest });
        }
    }
}

/// The earlier of two timeouts. Every turn combines several, and an iterator over them costs much more.
#[inline]
pub(super) fn earliest(first: Option<Tick>, second: Option<Tick>) -> Option<Tick> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        _ => first.or(second),
    }
}
