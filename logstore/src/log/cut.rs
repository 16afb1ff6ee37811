//! Truncates the tail of a log. Scope: part of [`Log`].
//! Invariants: a cut lies on a batch boundary, never below the start; it seals the segment that contains it, so nothing
//! is ever written after the cut position; later appends have a new lineage.
//! Not here: making the cut durable before it is reported (`engine`).

use felix_wire::id::{Generation, Offset};

use super::replicated::Replication;
use super::{Log, OpenSegment, Point, Sealed};
use crate::commit::{Mark, MarkKind, ReplicaState};
use crate::id::{Lineage, Place, SegmentSeq};
use crate::limits::BLOCK;
use crate::segment::format::SegmentEnd;

/// Why a log cannot be cut there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CutError {
    #[error("the log begins at {start} and ends at {end}")]
    OutOfRange { start: Offset, end: Offset },
    #[error("offset {at} is inside the batch that begins at {base}")]
    InsideBatch { at: Offset, base: Offset },
    #[error("the segment cannot be read there")]
    Unreadable,
}

/// Where a log is cut: the end of the remaining records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CutPoint {
    pub at: Offset,
    pub end: SegmentEnd,
    /// Set if nothing stays: the replicated log then starts at `at`, after a batch of this term.
    pub start_term: Option<Generation>,
}

impl CutPoint {
    /// The cut that drops every segment.
    pub(crate) fn empty(at: Offset, start_term: Generation) -> CutPoint {
        let end = SegmentEnd { segment: SegmentSeq(0), offset: at, byte: 0, newest_ms: 0, checksum: 0 };
        CutPoint { at, end, start_term: Some(start_term) }
    }
}

/// The segments that a cut removed.
#[derive(Debug)]
pub struct CutOff {
    pub sealed: Vec<Sealed>,
    pub open: Vec<OpenSegment>,
}

impl Log {
    /// The point for a cut at `at`, if it can be found without reading: at a segment boundary, or in memory.
    #[must_use]
    pub(crate) fn cut_point(&self, at: Offset) -> Option<Result<CutPoint, CutError>> {
        if let Some(state) = self.replica().filter(|_| at == self.start) {
            return Some(Ok(CutPoint::empty(at, state.start_term)));
        }
        if at == self.settled.end {
            let Point { end, place, newest_ms, checksum } = self.settled;
            let end =
                SegmentEnd { segment: place.segment, offset: end, byte: place.byte, newest_ms, checksum };
            return Some(Ok(CutPoint { at, end, start_term: None }));
        }
        if let Some(sealed) = self.sealed.iter().find(|sealed| sealed.end.offset == at) {
            return Some(Ok(CutPoint { at, end: sealed.end, start_term: None }));
        }
        let run = self.runs().iter().find(|run| run.base < at && at <= run.end)?;
        let mut byte = run.byte;
        for batch in &run.batches {
            let head = batch.head();
            byte += batch.bytes().len() as u64;
            if head.end() == at {
                // Uses the newest time of the whole segment, which can only delay retention.
                let newest_ms = self.newest_in(run.segment);
                let end = SegmentEnd {
                    segment: run.segment,
                    offset: at,
                    byte,
                    newest_ms,
                    checksum: batch.checksum(),
                };
                return Some(Ok(CutPoint { at, end, start_term: None }));
            }
            if head.end() > at {
                return Some(Err(CutError::InsideBatch { at, base: head.base }));
            }
        }
        None
    }

    /// The newest record time of a segment.
    #[must_use]
    pub(crate) fn newest_in(&self, segment: SegmentSeq) -> u64 {
        let open = self.open.iter().find(|open| open.seq == segment).map(|open| open.newest_ms);
        let sealed =
            || self.sealed.iter().find(|sealed| sealed.seq == segment).map(|sealed| sealed.end.newest_ms);
        open.or_else(sealed).unwrap_or(0)
    }

    /// The mark for a cut at `point`. Once it is durable, the cut takes effect regardless of the other files.
    #[must_use]
    pub(crate) fn mark_of_cut(&self, point: &CutPoint) -> Mark {
        Mark {
            lineage: Lineage(self.lineage.0 + 1),
            lineage_base: point.at,
            end: point.at,
            place: Place { segment: point.end.segment, byte: point.end.byte },
            newest_ms: point.end.newest_ms,
            checksum: point.end.checksum,
            next: point.at,
            start: point.start_term.map_or(self.start, |_| point.at),
            replica: self.replica().map(|state| ReplicaState {
                start_term: point.start_term.unwrap_or(state.start_term),
                ..state
            }),
            ..self.mark(MarkKind::Truncated)
        }
    }

    /// Cuts the log at `point`, which must come from this log, and increments the lineage. Returns the segments above
    /// the cut. The segment that contains the cut, open or sealed, becomes the last sealed segment.
    pub fn cut(&mut self, point: &CutPoint) -> CutOff {
        assert!(point.at >= self.start, "a cut is never below the start");
        assert!(
            point.start_term.is_some() || point.at <= self.durable.end,
            "a cut keeps only durable records"
        );
        let seq = point.end.segment;
        let mut off = CutOff { sealed: Vec::new(), open: Vec::new() };
        while self.sealed.back().is_some_and(|last| last.seq > seq) {
            off.sealed.extend(self.sealed.pop_back());
        }
        if let Some(last) = self.sealed.back_mut().filter(|last| last.seq == seq) {
            (last.end, last.sample) = (point.end, last.sample.partial());
            last.index.cut(point.at);
        }
        for open in self.open.drain(..) {
            if open.seq == seq {
                self.sealed.push_back(sealed_at(open, point.end));
            } else {
                off.open.push(open);
            }
        }
        let last = self.sealed.back().map_or(SegmentSeq(0), |last| last.seq);
        assert_eq!(last, seq, "the segment of a cut stays until it is made");
        let Mark { start, replica, .. } = self.mark_of_cut(point);
        self.start = start;
        self.holes.keep(start..point.at);
        self.replication = replica.map(|state| Replication::new(state, point.at));
        self.runs_mut().retain(|run| run.segment <= seq);
        self.cut_runs(point.at);
        self.pending.clear();
        self.in_flight.clear();
        self.stamps.clear();
        self.unstamped = 0;
        self.memory_bytes = self.runs().iter().map(|run| run.len as usize).sum();
        let SegmentEnd { segment, offset, byte, newest_ms, checksum } = point.end;
        let end = Point { end: offset, place: Place { segment, byte }, newest_ms, checksum };
        self.skip_to = None;
        self.skip_floor = point.at;
        self.found = self.found.min(point.at);
        self.claimed = point.at;
        self.appended = point.at;
        self.submitted = point.at;
        self.settled = end;
        self.durable = end;
        self.lineage = Lineage(self.lineage.0 + 1);
        self.lineage_base = point.at;
        off
    }

    fn cut_runs(&mut self, at: Offset) {
        self.runs_mut().retain(|run| run.base < at);
        if let Some(run) = self.runs_mut().back_mut() {
            run.open = false;
            let kept = run.batches.partition_point(|batch| batch.head().end() <= at);
            run.batches.truncate(kept);
            run.len = run.batches.iter().map(|batch| batch.bytes().len() as u64).sum();
            run.end = run.end.min(at);
        }
    }
}

fn sealed_at(open: OpenSegment, end: SegmentEnd) -> Sealed {
    let mut index = open.index;
    index.cut(end.offset);
    debug_assert!(end.byte >= BLOCK && end.segment > SegmentSeq(0));
    Sealed {
        seq: open.seq,
        epoch: open.epoch,
        base: open.base,
        end,
        size_bytes: open.size_bytes,
        removed: 0,
        index,
        sample: open.sample.partial(),
        files: Some(open.files),
    }
}
