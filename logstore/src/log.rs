//! One append-only log: which offsets are claimed, appended, submitted, settled and durable, and where their data is.
//! Scope: one per shard, on the core that owns it; plain data, so it may move to another core.
//! Owns: the offsets, the segments in order, the bytes that are not in a segment yet.
//! Invariants: `start <= durable <= settled <= submitted <= appended <= claimed`; batches are submitted, settled and
//! rolled in offset order; a batch gets its position when it is submitted, and keeps it; a claim reserves its space.
//! Not here: files and rounds (`engine`), which readers may see which records.

mod claim;
mod compacted;
mod cut;
mod pieces;
mod plan;
mod replicated;
mod segments;
mod sidecars;
mod sizing;
mod uncompressed;

use std::collections::VecDeque;
use std::time::Duration;

use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use crate::commit::{Mark, MarkKind, ReplicaState};
use crate::holes::Holes;
use crate::id::{Fsync, Lineage, Place, SegmentSeq, ShardKey};
use crate::limits::{BLOCK, CEILING_STEP, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN};
use crate::record::Batch;
use crate::retention::Retention;
use crate::segment::compacted::{Cleaned, Compacted};
use crate::segment::format::SegmentEnd;
use crate::sidecar::Sidecars;

pub(crate) use claim::Claim;
pub use claim::{AppendMeta, ClaimError};
pub use cut::CutError;
pub(crate) use cut::CutPoint;
use pieces::RunBytes;
pub(crate) use pieces::{Piece, PieceId, RunId};
pub(crate) use plan::FilePlan;
pub use plan::ReadPlan;
use segments::HeadState;
pub(crate) use segments::OpenSegment;
pub use segments::Sealed;
pub(crate) use sidecars::Extent;

/// The configuration of a log. The caller supplies it when opening the log; it is not stored on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// When an append counts as settled.
    pub policy: Fsync,
    /// Size of the first segment in bytes; later ones double as the log grows.
    pub segment_bytes_first: u64,
    /// Size of the largest segment in bytes, unless a batch needs more.
    pub segment_bytes_max: u64,
    /// A segment is rolled when its first record has been in it for that long.
    pub roll_after: Option<Duration>,
    pub retention: Retention,
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            policy: Fsync::OnCommit,
            segment_bytes_first: SEGMENT_BYTES_MIN,
            segment_bytes_max: SEGMENT_BYTES_MAX,
            roll_after: None,
            retention: Retention::default(),
        }
    }
}

/// Why a log refuses writes until the process restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// A write or sync of its segment failed.
    #[error("a write to the segment failed")]
    SegmentFailed,
    /// The round that held its bytes failed.
    #[error("a write to the commit file failed")]
    RoundFailed,
    /// It is being moved, deleted or cut.
    #[error("closing")]
    Closing,
}

/// A position in a log that a mark can record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Point {
    pub end: Offset,
    /// Segment 0 for a log without one.
    pub place: Place,
    pub newest_ms: u64,
    pub checksum: u32,
}

/// A shard's log.
#[derive(Debug)]
pub struct Log {
    key: ShardKey,
    config: LogConfig,
    lineage: Lineage,
    lineage_base: Offset,
    start: Offset,
    /// The end of the log when this process opened it.
    found: Offset,
    claimed: Offset,
    appended: Offset,
    submitted: Offset,
    settled: Point,
    durable: Point,
    /// A durable promise that no offset from here on was used. Only for logs that settle before they are durable.
    ceiling: Offset,
    sealed: VecDeque<Sealed>,
    open: VecDeque<OpenSegment>,
    holes: Holes,
    pub(crate) sidecars: Sidecars,
    next_seq: SegmentSeq,
    pending: VecDeque<pieces::Pending>,
    in_flight: VecDeque<pieces::InFlight>,
    stamps: VecDeque<pieces::Stamp>,
    /// Batches appended since the last stamp.
    unstamped: u32,
    runs: VecDeque<RunBytes>,
    next_id: u64,
    memory_bytes: usize,
    /// The next usable offset, while the offsets from the end up to it still need a skip batch.
    skip_to: Option<Offset>,
    /// The end of the offsets that had to be skipped. Marks record it, in case the skip is not yet durable.
    skip_floor: Offset,
    stop: Option<StopReason>,
    activity: sizing::Activity,
    replication: Option<Box<replicated::Replication>>,
    cleaned: Option<Box<Cleaned>>,
    /// Absent until the scrub has seen the log.
    pub scrub_mark: Option<crate::engine::ScrubMark>,
}

/// The state of a log after recovery, with no open segment.
#[derive(Debug)]
pub struct LogState {
    pub key: ShardKey,
    /// The lineage of the next append; higher than all earlier ones.
    pub lineage: Lineage,
    pub start: Offset,
    pub end: Offset,
    /// The next offset; above `end` if clients may have seen the offsets in between.
    pub next: Offset,
    pub ceiling: Offset,
    pub policy: Fsync,
    /// In order, without gaps.
    pub segments: Vec<SealedState>,
    pub holes: Holes,
    pub sidecars: Sidecars,
    /// Higher than every segment number used so far.
    pub next_seq: SegmentSeq,
    /// Present if the log is replicated.
    pub replica: Option<ReplicaState>,
}

impl LogState {
    /// Stands in for a log that recovery refused, so that an engine can delete its files.
    #[must_use]
    pub fn empty(key: ShardKey) -> LogState {
        let zero = Offset(0);
        LogState {
            key,
            lineage: Lineage(0),
            start: zero,
            end: zero,
            next: zero,
            ceiling: zero,
            policy: Fsync::OnCommit,
            segments: Vec::new(),
            holes: Holes::default(),
            sidecars: Sidecars::new(),
            next_seq: SegmentSeq(1),
            replica: None,
        }
    }
}

/// The recovered state of a sealed segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SealedState {
    pub epoch: crate::checksum::Epoch,
    pub base: Offset,
    pub end: SegmentEnd,
    /// Length of the file.
    pub size_bytes: u64,
    pub compacted: Option<Compacted>,
    /// The newest event time of its records, if a header has it.
    pub event_ms_max: Option<u64>,
}

impl Log {
    /// Creates the empty log of a new shard.
    #[must_use]
    pub fn new(key: ShardKey, config: LogConfig) -> Log {
        let policy = config.policy;
        Log::from_state(
            LogState {
                key,
                lineage: Lineage(1),
                start: Offset(0),
                end: Offset(0),
                next: Offset(0),
                ceiling: Offset(0),
                policy,
                segments: Vec::new(),
                holes: Holes::default(),
                sidecars: Sidecars::new(),
                next_seq: SegmentSeq(1),
                replica: None,
            },
            config,
        )
    }

    /// Creates a log from its recovered state. The caller must skip the offsets from `end` to `next`.
    #[must_use]
    pub fn from_state(state: LogState, config: LogConfig) -> Log {
        let sealed: VecDeque<Sealed> = state.segments.iter().map(Sealed::from_state).collect();
        let point = match sealed.back() {
            Some(last) => last.end_point(),
            None => Point {
                end: state.end,
                place: Place { segment: SegmentSeq(0), byte: 0 },
                newest_ms: 0,
                checksum: 0,
            },
        };
        assert_eq!(point.end, state.end, "the last segment ends where the log does");
        let compacted = state.segments.iter().filter_map(|segment| segment.compacted);
        Log {
            cleaned: compacted.map(|compacted| compacted.cleaned).max_by_key(Cleaned::end).map(Box::new),
            key: state.key,
            config,
            lineage: state.lineage,
            lineage_base: state.end,
            start: state.start,
            found: state.end,
            claimed: state.end,
            appended: state.end,
            submitted: state.end,
            settled: point,
            durable: point,
            ceiling: state.ceiling.max(state.next),
            sealed,
            open: VecDeque::new(),
            holes: state.holes,
            sidecars: state.sidecars,
            scrub_mark: None,
            next_seq: state.next_seq,
            pending: VecDeque::new(),
            in_flight: VecDeque::new(),
            stamps: VecDeque::new(),
            unstamped: 0,
            runs: VecDeque::new(),
            next_id: 1,
            memory_bytes: 0,
            skip_to: (state.next > state.end && !planted::is(Defect::CeilingIgnored)).then_some(state.next),
            skip_floor: state.next,
            stop: None,
            activity: sizing::Activity::default(),
            replication: state.replica.map(|replica| replicated::Replication::new(replica, state.end)),
        }
    }

    #[must_use]
    pub fn key(&self) -> ShardKey {
        self.key
    }

    #[must_use]
    pub fn config(&self) -> &LogConfig {
        &self.config
    }

    /// Updates rolling and retention. The fsync policy cannot change while the log is open.
    pub(crate) fn set_config(&mut self, config: LogConfig) {
        let policy = self.config.policy;
        self.config = LogConfig { policy, ..config };
    }

    #[must_use]
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The first offset that can be read.
    #[must_use]
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The offsets that are known to have no record, from recovery, appends and reads.
    #[must_use]
    pub fn holes(&self) -> &Holes {
        &self.holes
    }

    /// Learns the holes among batches that were read from its segments.
    pub(crate) fn note_holes(&mut self, batches: &[Batch]) {
        for head in batches.iter().map(Batch::head) {
            // The log may have been cut while the read was in flight.
            if head.lineage == self.lineage || head.end() <= self.lineage_base {
                self.holes.note(head);
            }
        }
    }

    /// The end of the records that earlier processes wrote; 0 if this process created the log. Moving to another core
    /// does not change it.
    #[must_use]
    pub fn found_end(&self) -> Offset {
        self.found
    }

    /// One past the last offset claimed: the next claim's base.
    #[must_use]
    pub fn claimed_end(&self) -> Offset {
        self.claimed
    }

    /// One past the last offset that is settled under the log's policy.
    #[must_use]
    pub fn settled_end(&self) -> Offset {
        self.settled.end
    }

    /// One past the last offset that survives a power loss.
    #[must_use]
    pub fn durable_end(&self) -> Offset {
        self.durable.end
    }

    /// The last settled point; for logs that settle before they are durable it is what a flush makes durable.
    #[must_use]
    pub(crate) fn settled_point(&self) -> Point {
        self.settled
    }

    /// Bytes in memory: pending, in flight, or only in the commit file.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Why the log refuses writes, if it does.
    #[must_use]
    pub fn stopped(&self) -> Option<StopReason> {
        self.stop
    }

    /// Refuses further writes. Submitted batches may still settle; the others are dropped.
    pub fn stop(&mut self, reason: StopReason) {
        self.stop.get_or_insert(reason);
        let dropped: usize = self.pending.iter().map(|pending| pending.batch.len()).sum();
        self.pending.clear();
        self.memory_bytes -= dropped;
        for segment in &mut self.open {
            segment.forget_pending();
        }
    }

    /// The total file size of its segments and sidecars.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        let sealed: u64 = self.sealed.iter().map(|sealed| sealed.size_bytes).sum();
        sealed
            + self.open.iter().map(|open| open.size_bytes).sum::<u64>()
            + self.sidecars.values().sum::<u64>()
    }

    /// The end of the offsets that have no known record but must not be used. `Log::append_skip` skips them before
    /// any other append.
    #[must_use]
    pub fn skips_to(&self) -> Option<Offset> {
        self.skip_to
    }

    /// A mark that records the log's current state.
    #[must_use]
    pub fn mark(&self, kind: MarkKind) -> Mark {
        Mark {
            kind,
            next: self.skip_floor,
            key: self.key,
            lineage: self.lineage,
            lineage_base: self.lineage_base,
            start: self.start,
            end: self.durable.end,
            ceiling: self.ceiling,
            place: self.durable.place,
            newest_ms: self.durable.newest_ms,
            checksum: self.durable.checksum,
            policy: self.config.policy,
            replica: self.replica().filter(|_| kind != MarkKind::Deleted),
        }
    }

    /// Everything submitted up to `point` is durable now.
    pub(crate) fn flushed(&mut self, point: Point) {
        assert!(point.end <= self.settled.end, "a flush covers only settled batches");
        if point.end > self.durable.end {
            self.durable = point;
        }
    }

    /// The new ceiling that the log will soon need, or `None` while the current ceiling is high enough.
    #[must_use]
    pub(crate) fn ceiling_wanted(&self) -> Option<Offset> {
        let needs = self.has_ceiling() && self.stop.is_none();
        let near = self.claimed.0 + CEILING_STEP / 2 > self.ceiling.0;
        (needs && near).then(|| Offset(self.claimed.0 + 2 * CEILING_STEP))
    }

    /// The ceiling is durable.
    pub(crate) fn ceiling_raised(&mut self, ceiling: Offset) {
        self.ceiling = self.ceiling.max(ceiling);
    }

    /// The start offset is durable: nothing below it is read again.
    pub fn start_moved(&mut self, start: Offset) {
        if start > self.start {
            assert!(start <= self.durable.end, "the start never passes the durable end");
            // The holes among the removed offsets stay until the next move, so that the removed records can be counted.
            self.holes.keep(self.start..self.claimed);
            self.start = start;
        }
    }

    /// Whether every claimed offset has settled.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.pending.is_empty() && self.in_flight.is_empty() && self.claimed == self.settled.end
    }

    /// Panics if the log's offsets are out of order. The engine calls it after every change.
    pub(crate) fn check_invariants(&self) {
        assert!(self.appended <= self.claimed, "only claimed offsets are appended");
        assert!(self.submitted <= self.appended, "only appended batches are submitted");
        assert!(self.settled.end <= self.submitted, "only submitted batches settle");
        assert!(self.durable.end <= self.settled.end, "only settled batches become durable");
    }

    /// Panics if the log's segments, runs and pending batches disagree. It visits all that are in memory or open.
    pub(crate) fn check_layout(&self) {
        assert!(self.start <= self.durable.end, "the start never passes the durable end");
        assert!(self.open.iter().is_sorted_by_key(|open| !open.full), "segments fill in order");
        assert!(self.open.iter().skip(1).all(|open| open.state == HeadState::Bare), "one segment is active");
        assert!(
            self.open.iter().all(|open| open.used_bytes() <= open.size_bytes),
            "claims fit their segment"
        );
        assert!(self.runs.iter().is_sorted_by(|run, next| run.end <= next.base), "runs are in offset order");
        assert!(
            self.runs.iter().all(|run| self.files_of(run.segment).is_some()),
            "a run's segment stays open"
        );
        let pending = self.pending.iter().map(|pending| pending.batch.len());
        let bytes: usize = pending.chain(self.runs.iter().map(|run| run.len as usize)).sum();
        assert_eq!(self.memory_bytes, bytes, "a log's memory is its pending batches and its runs");
    }

    /// The position of a segment's first batch.
    fn first_place(segment: SegmentSeq) -> Place {
        Place { segment, byte: BLOCK }
    }

    fn checksum_of(batch: &Batch) -> u32 {
        batch.checksum()
    }
}
