//! The segments of a log: the sealed segments in order, then the open ones. Scope: part of [`Log`].
//! Invariants: claims go to the first open segment that is not full, and pieces are taken for the first open segment;
//! that segment is sealed once all its bytes are durable, and only then may the next header, which records where it
//! ended, be written.
//! Not here: creating files.

use std::time::Duration;

use felix_wire::id::Offset;

use super::uncompressed::Sample;
use super::{Log, Point, SealedState};
use crate::checksum::Epoch;
use crate::id::{Fsync, Place, SegmentSeq};
use crate::limits::{BLOCK, CEILING_STEP, DEEP_BYTES};
use crate::script::Handles;
use crate::segment::format::{EventTimes, SegmentEnd, SegmentHead};
use crate::segment::index::Index;
use felix_runtime::clock::Tick;

/// Nearly empty segments that a log with an age limit holds at most. Each takes two blocks or more.
const TINY_SEGMENTS_MAX: u64 = 64;

/// The state of an open segment's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeadState {
    /// The file exists, and nothing has been written.
    Bare,
    /// The header is being written.
    Writing,
    /// The header is durable, so batches can be written.
    Durable,
}

/// A segment that may be appended to.
#[derive(Debug)]
pub struct OpenSegment {
    pub seq: SegmentSeq,
    pub epoch: Epoch,
    pub size_bytes: u64,
    pub files: Handles,
    pub state: HeadState,
    /// The base offset. It is final only once this is the first open segment.
    pub base: Offset,
    /// Where the next piece goes.
    pub(super) at: u64,
    pub(super) pending_bytes: u64,
    pub(super) pending_batches: u64,
    /// Claims go to the next segment.
    pub(super) full: bool,
    pub(super) newest_ms: u64,
    pub(super) checksum: u32,
    pub(super) last_byte: u64,
    pub(super) first_append: Option<Tick>,
    pub index: Index,
    pub(super) sample: Sample,
    /// There have been unsynced writes since the last sync of the file.
    pub dirty: bool,
}

impl OpenSegment {
    /// Whether all pending batches and one more of `len` bytes fit, with the padding before each piece.
    pub(super) fn fits(&self, len: usize) -> bool {
        let bytes = self.pending_bytes + len as u64;
        let pieces = (2 * bytes / DEEP_BYTES as u64 + 1).min(self.pending_batches + 1);
        self.at + bytes + (pieces + 1) * BLOCK <= self.size_bytes
    }

    /// Bytes written or reserved, including the header.
    pub(super) fn used_bytes(&self) -> u64 {
        self.at + self.pending_bytes
    }

    pub(super) fn forget_pending(&mut self) {
        self.pending_bytes = 0;
        self.pending_batches = 0;
    }

    fn end(&self, offset: Offset) -> SegmentEnd {
        let (newest_ms, checksum) = (self.newest_ms, self.checksum);
        SegmentEnd { segment: self.seq, offset, byte: self.last_byte, newest_ms, checksum }
    }

    fn seal(self, offset: Offset) -> Sealed {
        let end = self.end(offset);
        let OpenSegment { seq, epoch, base, size_bytes, index, sample, files, .. } = self;
        Sealed { seq, epoch, base, end, size_bytes, removed: 0, index, sample, files: Some(files) }
    }
}

/// A segment that takes no more appends.
#[derive(Debug)]
pub struct Sealed {
    pub seq: SegmentSeq,
    pub epoch: Epoch,
    pub base: Offset,
    pub end: SegmentEnd,
    pub size_bytes: u64,
    /// The records that compaction has removed from its offsets.
    pub removed: u64,
    pub index: Index,
    pub(super) sample: Sample,
    /// Its write handles, kept until all its data is in the file.
    pub files: Option<Handles>,
}

impl Sealed {
    pub(super) fn from_state(state: &SealedState) -> Sealed {
        Sealed {
            seq: state.end.segment,
            epoch: state.epoch,
            base: state.base,
            end: state.end,
            size_bytes: state.size_bytes,
            removed: state.compacted.map_or(0, |compacted| compacted.removed),
            index: Index::empty(state.event_ms_max),
            sample: Sample::default(),
            files: None,
        }
    }

    pub(super) fn end_point(&self) -> Point {
        Point {
            end: self.end.offset,
            place: Place { segment: self.seq, byte: self.end.byte },
            newest_ms: self.end.newest_ms,
            checksum: self.end.checksum,
        }
    }
}

impl Log {
    /// Sealed segments, oldest first.
    pub fn sealed(&self) -> impl DoubleEndedIterator<Item = &Sealed> {
        self.sealed.iter()
    }

    /// Whether a segment is part of the log.
    #[must_use]
    pub fn has_segment(&self, seq: SegmentSeq) -> bool {
        self.sealed_at(seq).is_some() || self.open.iter().any(|open| open.seq == seq)
    }

    /// Whether a segment is older than all that the log still has.
    pub(crate) fn is_retired(&self, seq: SegmentSeq) -> bool {
        let first = self.sealed.front().map(|sealed| sealed.seq).or(self.open.front().map(|open| open.seq));
        first.is_some_and(|first| seq < first)
    }

    fn sealed_at(&self, seq: SegmentSeq) -> Option<usize> {
        self.sealed.binary_search_by_key(&seq, |sealed| sealed.seq).ok()
    }

    pub(crate) fn sealed_mut(&mut self, seq: SegmentSeq) -> Option<&mut Sealed> {
        let at = self.sealed_at(seq)?;
        self.sealed.get_mut(at)
    }

    /// Open segments. The first is active or about to be, and the others follow in order.
    pub fn open(&self) -> impl DoubleEndedIterator<Item = &OpenSegment> {
        self.open.iter()
    }

    /// The write handles of a segment.
    #[must_use]
    pub(crate) fn files_of(&self, seq: SegmentSeq) -> Option<Handles> {
        let open = self.open.iter().find(|open| open.seq == seq).map(|open| open.files);
        open.or_else(|| self.sealed.get(self.sealed_at(seq)?)?.files)
    }

    /// Reserves `len` bytes in the segment that takes claims, or moves on to the next if they do not fit.
    pub(super) fn reserve(&mut self, len: usize) -> Option<&OpenSegment> {
        let at = self.open.iter().position(|open| !open.full)?;
        let chosen = if self.open[at].fits(len) {
            at
        } else {
            self.open.get(at + 1).filter(|next| next.fits(len))?;
            self.open[at].full = true;
            at + 1
        };
        let segment = &mut self.open[chosen];
        segment.pending_bytes += len as u64;
        segment.pending_batches += 1;
        Some(segment)
    }

    /// Whether everything has expired, so that a new segment is needed before the last one can be retired.
    #[must_use]
    pub(crate) fn wants_successor(&self) -> bool {
        self.open.is_empty() && self.sealed.back().is_some_and(|last| last.end.offset <= self.start)
    }

    /// Removes the spare segment if a batch of `need` bytes does not fit in it.
    pub(crate) fn drop_spare(&mut self, need: usize) -> Option<OpenSegment> {
        let taking = self.open.iter().filter(|open| !open.full).count();
        let last = self.open.back()?;
        let spare = taking > 1 && !last.fits(need) && last.state == HeadState::Bare;
        if spare { self.open.pop_back() } else { None }
    }

    /// Allocates the number of a new segment. The numbers of failed attempts are not reused.
    pub(crate) fn take_seq(&mut self) -> SegmentSeq {
        let seq = self.next_seq;
        self.next_seq = SegmentSeq(seq.0 + 1);
        seq
    }

    /// Adds a newly created segment file, which has no header yet.
    pub(crate) fn add_segment(&mut self, seq: SegmentSeq, epoch: Epoch, size_bytes: u64, files: Handles) {
        assert!(self.open.back().is_none_or(|last| last.seq < seq), "segments come in order");
        self.open.push_back(OpenSegment {
            seq,
            epoch,
            size_bytes,
            files,
            state: HeadState::Bare,
            base: self.claimed,
            at: BLOCK,
            pending_bytes: 0,
            pending_batches: 0,
            full: false,
            newest_ms: 0,
            checksum: 0,
            last_byte: BLOCK,
            first_append: None,
            index: Index::complete(),
            sample: Sample::COMPLETE,
            dirty: false,
        });
    }

    /// Marks the segment that takes claims as full, so that the next claim goes to a new one. Does nothing if the
    /// segment is empty.
    pub fn roll(&mut self) {
        if let Some(open) = self.open.iter_mut().find(|open| !open.full)
            && (open.pending_batches > 0 || open.last_byte > BLOCK)
        {
            open.full = true;
        }
    }

    /// Whether the segment that takes claims got its first batch at least `after` ago. A nearly empty segment may wait
    /// longer, up to a small part of the age limit.
    #[must_use]
    pub(crate) fn is_old(&self, now: Tick, after: Duration) -> bool {
        let Some(open) = self.open.iter().find(|open| !open.full) else { return false };
        let age_ms = self.config.retention.age_ms.filter(|_| open.at < 3 * BLOCK).unwrap_or(0);
        let after = after.max(Duration::from_millis(age_ms / TINY_SEGMENTS_MAX));
        open.first_append.is_some_and(|first| now.saturating_since(first) >= after)
    }

    /// Whether the first open segment is full and written, but needs a flush before it can be sealed.
    #[must_use]
    pub(crate) fn roll_needs_flush(&self) -> bool {
        self.front_is_over() && self.durable.end < self.settled.end
    }

    fn front_is_over(&self) -> bool {
        // Even an empty segment needs its header: the next one names it, and recovery follows that link.
        let over =
            |open: &OpenSegment| open.full && open.pending_batches == 0 && open.state == HeadState::Durable;
        self.open.front().is_some_and(over) && self.in_flight.is_empty() && self.stop.is_none()
    }

    /// Seals the first open segment if it is full and durable. Its files stay open until its bytes are spilled.
    pub(crate) fn seal_front(&mut self) -> bool {
        let over = self.front_is_over()
            && self.durable.end == self.settled.end
            && self.settled.end == self.submitted;
        if !over {
            return false;
        }
        let Some(open) = self.open.pop_front() else { return false };
        self.close_runs_of(open.seq);
        self.sealed.push_back(open.seal(self.submitted));
        true
    }

    /// The header of the first open segment, once all earlier segments are sealed and it is due to be written. The
    /// segment's state becomes `Writing`.
    pub(crate) fn take_head(&mut self) -> Option<(SegmentHead, Handles)> {
        if self.stop.is_some() {
            return None;
        }
        let before = self.sealed.back().map(|last| last.end);
        let before_ms = self.sealed.back().and_then(|last| last.index.event_ms_max());
        let ceiling = match self.has_ceiling() {
            false => Offset(0),
            true => self.ceiling.max(Offset(self.submitted.0 + 2 * CEILING_STEP)),
        };
        let (submitted, lineage, lineage_base) = (self.submitted, self.lineage, self.lineage_base);
        let (key, policy) = (self.key, self.config.policy);
        let open = self.open.front_mut().filter(|open| open.state == HeadState::Bare)?;
        assert_eq!(self.durable.end, submitted, "everything before a segment's header is durable");
        open.base = submitted;
        open.state = HeadState::Writing;
        let head = SegmentHead {
            key,
            seq: open.seq,
            epoch: open.epoch,
            base: submitted,
            lineage,
            lineage_base,
            size_bytes: open.size_bytes,
            ceiling,
            policy,
            before,
            compacted: None,
            event_times: EventTimes { before_ms, own_ms: None },
        };
        Some((head, open.files))
    }

    /// Records that the header is durable, which makes the segment active.
    pub(crate) fn head_written(&mut self, head: &SegmentHead) {
        if let Some(open) = self.open.front_mut().filter(|open| open.seq == head.seq) {
            assert_eq!(open.state, HeadState::Writing, "a header is written once");
            open.state = HeadState::Durable;
            let place = Log::first_place(open.seq);
            if self.in_flight.is_empty()
                && self.settled.end == self.submitted
                && self.durable.end == self.submitted
            {
                let point = Point { end: self.submitted, place, newest_ms: 0, checksum: 0 };
                self.settled = point;
                self.durable = point;
            }
            self.ceiling = self.ceiling.max(head.ceiling);
        }
    }

    /// Whether a segment header is being written.
    #[must_use]
    pub(crate) fn is_heading(&self) -> bool {
        self.open.iter().any(|open| open.state == HeadState::Writing)
    }

    /// Whether a batch of `need` bytes would find room now.
    #[must_use]
    pub fn has_room(&self, need: usize) -> bool {
        let Some(at) = self.open.iter().position(|open| !open.full) else { return false };
        self.skip_to.is_none() && self.open.iter().skip(at).take(2).any(|open| open.fits(need))
    }

    /// Bytes used in open segments.
    #[must_use]
    pub fn open_bytes(&self) -> u64 {
        self.open.iter().map(|open| open.at).sum()
    }

    /// Records a completed write to the active segment. The write is unsynced unless the policy is `Fsync::OnCommit`.
    pub(crate) fn set_front_dirty(&mut self) {
        let plain = self.config.policy != Fsync::OnCommit;
        if let Some(open) = self.open.front_mut() {
            open.dirty |= plain;
        }
    }

    /// Returns the handles of segments with unsynced writes, and marks those segments clean.
    pub(crate) fn take_dirty(&mut self) -> Vec<felix_runtime::file::FileId> {
        let dirty =
            self.open.iter_mut().filter_map(|open| std::mem::take(&mut open.dirty).then_some(open.files));
        dirty.map(|files| files.plain).collect()
    }

    /// Sealed segments that are entirely below the start, oldest first. The newest segment stays until a newer one is
    /// active, because it alone records the end of the log.
    pub(crate) fn retired(&self) -> impl Iterator<Item = &Sealed> {
        let serves = self.open.front().is_some_and(|open| open.state == HeadState::Durable);
        let kept = usize::from(!serves);
        let most = self.sealed.len().saturating_sub(kept);
        self.sealed.iter().take(most).take_while(|sealed| sealed.end.offset <= self.start)
    }

    /// Removes the oldest retired segment from the log, and frees its data in memory.
    pub(crate) fn take_retired(&mut self) -> Option<Sealed> {
        let seq = self.retired().next()?.seq;
        self.drop_runs_of(seq);
        self.sealed.pop_front()
    }

    /// The index of a segment.
    pub(crate) fn index_mut(&mut self, seq: SegmentSeq) -> Option<&mut Index> {
        let open = self.open.iter_mut().find(|open| open.seq == seq).map(|open| &mut open.index);
        open.or_else(|| {
            self.sealed.iter_mut().find(|sealed| sealed.seq == seq).map(|sealed| &mut sealed.index)
        })
    }

    /// Sealed segments that are still open for writing: the newest ones, since bytes are spilled in order.
    pub(crate) fn sealed_with_files(&self) -> impl Iterator<Item = &Sealed> {
        self.sealed.iter().rev().take_while(|sealed| sealed.files.is_some())
    }

    /// All handles for writing.
    #[must_use]
    pub(crate) fn handles(&self) -> Vec<Handles> {
        let sealed = self.sealed.iter().filter_map(|sealed| sealed.files);
        sealed.chain(self.open.iter().map(|open| open.files)).collect()
    }

    /// Seals the active segment and returns the unused open segments. The next append starts a new lineage in a new
    /// segment.
    ///
    /// # Panics
    /// If any data is pending, in flight or not yet in its segment.
    pub(crate) fn seal_for_move(&mut self) -> Vec<OpenSegment> {
        assert!(
            self.is_settled() && self.durable.end == self.settled.end && !self.has_runs(),
            "moved while busy"
        );
        let mut bare = Vec::new();
        for open in self.open.drain(..) {
            if open.state != HeadState::Durable {
                bare.push(open);
                continue;
            }
            self.sealed.push_back(open.seal(self.submitted));
        }
        for sealed in &mut self.sealed {
            sealed.files = None;
        }
        self.raise_lineage();
        bare
    }

    /// Makes the log's next mark override all earlier ones. It must have no open segment.
    pub(crate) fn raise_lineage(&mut self) {
        self.lineage = crate::id::Lineage(self.lineage.0 + 1);
        self.lineage_base = self.settled.end;
    }

    /// Each segment with the length, in whole blocks, up to which its file will not change.
    pub(crate) fn stable_lengths(&self) -> impl Iterator<Item = (SegmentSeq, u64)> {
        let sealed = self.sealed.iter().map(|sealed| (sealed.seq, sealed.end.byte.next_multiple_of(BLOCK)));
        let active = self.open.front().filter(|open| open.state == HeadState::Durable);
        sealed.chain(active.map(|open| (open.seq, open.at - open.at % BLOCK))).map(|(seq, len)| {
            let unwritten = self.runs.iter().filter(|run| run.segment == seq).map(|run| run.byte);
            (seq, unwritten.fold(len, u64::min))
        })
    }
}
