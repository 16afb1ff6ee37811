//! Submits and settles pieces. Scope: part of [`Log`].
//! Owns: batches not yet submitted, pieces in flight, bytes that are not in their segment yet.
//! Invariants: pieces settle in offset order, regardless of their write path and completion order; a run is
//! block-aligned and shares no block with another run, so a block is rewritten only while its run's slot is live.
//! Not here: choosing between a round and a direct write.

use std::collections::VecDeque;

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::{HeadState, Log, Point, StopReason};
use crate::checksum::Epoch;
use crate::id::{Fsync, Lineage, Place, SegmentSeq};
use crate::limits::BLOCK;
use crate::record::{Batch, Encoder};

/// A batch that waits to be submitted.
#[derive(Debug)]
pub(super) struct Pending {
    pub batch: Waiting,
    /// A large batch as aligned blocks.
    pub blocks: Option<Bytes>,
    pub segment: SegmentSeq,
    pub newest_ms: u64,
    /// The newest event time of its records.
    pub event_ms: u64,
}

/// The encoded data of a pending batch.
#[derive(Debug, Clone)]
pub(super) enum Waiting {
    Whole(Batch),
    /// More records may come until it is submitted.
    Grows(Encoder),
}

impl Waiting {
    /// Its current encoded length.
    pub(crate) fn len(&self) -> usize {
        match self {
            Waiting::Whole(batch) => batch.bytes().len(),
            Waiting::Grows(encoder) => encoder.encoded_len(),
        }
    }

    /// One past its current last offset.
    pub(crate) fn end(&self) -> Offset {
        match self {
            Waiting::Whole(batch) => batch.head().end(),
            Waiting::Grows(encoder) => encoder.head().end(),
        }
    }

    pub(crate) fn finish(self) -> Batch {
        match self {
            Waiting::Whole(batch) => batch,
            Waiting::Grows(encoder) => encoder.finish(),
        }
    }
}

/// Identifies a piece within one log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PieceId(pub u64);

/// Identifies a run within one log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RunId(pub u64);

/// A piece that was submitted and is not settled.
#[derive(Debug)]
pub(super) struct InFlight {
    id: PieceId,
    point: Point,
    direct: bool,
    done: bool,
}

/// The append time of the batches between the previous stamp and `end`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stamp {
    end: Offset,
    at: Tick,
    batches: u32,
}

/// Batches to be written together, with their position.
#[derive(Debug)]
pub(crate) struct Piece {
    pub id: PieceId,
    /// The run it is part of.
    pub run: RunId,
    pub place: Place,
    pub epoch: Epoch,
    pub lineage: Lineage,
    pub base: Offset,
    pub end: Offset,
    pub batches: Vec<Batch>,
    /// Bytes of all batches.
    pub len: usize,
}

/// A block-aligned, contiguous range of a segment's data that is not in the segment file yet.
#[derive(Debug)]
pub(crate) struct RunBytes {
    pub id: RunId,
    pub segment: SegmentSeq,
    pub byte: u64,
    /// The use number of the slot that holds the data, or `None` during a direct write.
    pub slot: Option<u64>,
    /// More pieces may follow without padding.
    pub open: bool,
    /// [`Log::take_runs`] has returned it.
    taken: bool,
    pub len: u64,
    pub base: Offset,
    pub end: Offset,
    pub(super) batches: VecDeque<Batch>,
}

impl RunBytes {
    /// Its bytes, batch by batch.
    #[must_use]
    pub(crate) fn bytes(&self) -> Vec<Bytes> {
        self.batches.iter().map(|batch| batch.bytes().clone()).collect()
    }
}

impl Log {
    /// Pending bytes of the active segment, or 0 if nothing can be submitted now: the log has stopped, the segment's
    /// header is not durable, or the next batch exceeds the ceiling.
    #[must_use]
    pub(crate) fn submittable(&self) -> usize {
        let Some(front) = self.open.front().filter(|front| front.state == HeadState::Durable) else {
            return 0;
        };
        let blocked =
            self.has_ceiling() && self.pending.front().is_some_and(|first| first.batch.end() > self.ceiling);
        if self.stop.is_some() || blocked { 0 } else { front.pending_bytes as usize }
    }

    /// The numbers of unsettled pieces in direct writes and in rounds.
    #[must_use]
    pub fn in_flight(&self) -> (usize, usize) {
        let direct = self.in_flight.iter().filter(|piece| piece.direct).count();
        (direct, self.in_flight.len() - direct)
    }

    /// Bytes of the next piece of at most `max` bytes, or of one batch if that is larger.
    #[must_use]
    pub(crate) fn next_piece_len(&self, max: usize) -> usize {
        self.piece_shape(max).0
    }

    /// Bytes of the first pending batch.
    #[must_use]
    pub(crate) fn next_batch_len(&self) -> usize {
        self.pending.front().map_or(0, |pending| pending.batch.len())
    }

    /// Whether the first pending batch is compressed.
    #[must_use]
    pub(crate) fn next_is_compressed(&self) -> bool {
        matches!(self.pending.front(), Some(Pending { batch: Waiting::Whole(batch), .. }) if batch.compression().is_some())
    }

    /// The next piece as aligned blocks, if it is a single large batch.
    #[must_use]
    pub(crate) fn next_piece_blocks(&self, max: usize) -> Option<Bytes> {
        let blocks = self.pending.front()?.blocks.as_ref()?;
        (self.piece_shape(max).1 == 1).then(|| blocks.clone())
    }

    /// Bytes and batches of the next piece.
    fn piece_shape(&self, max: usize) -> (usize, usize) {
        let Some(front) = self.open.front() else { return (0, 0) };
        let ceiling = self.has_ceiling().then_some(self.ceiling);
        let (mut len, mut count) = (0, 0);
        for pending in self.pending.iter().take_while(|pending| pending.segment == front.seq) {
            let bytes = pending.batch.len();
            let over = ceiling.is_some_and(|ceiling| pending.batch.end() > ceiling);
            if over || (count > 0 && len + bytes > max) {
                break;
            }
            len += bytes;
            count += 1;
        }
        (len, count)
    }

    /// Takes the next piece and assigns its position. `slot` is the use number of the slot whose round will hold it, or
    /// `None` for a direct write. Returns `None` if nothing is [`Log::submittable`].
    pub(crate) fn take_piece(&mut self, slot: Option<u64>, max: usize, now: Tick) -> Option<Piece> {
        if self.submittable() == 0 {
            return None;
        }
        let (len, count) = self.piece_shape(max);
        if count == 0 {
            return None;
        }
        let place = self.place_for(slot)?;
        let front = self.open.front_mut()?;
        front.first_append.get_or_insert(now);
        let mut batches = Vec::with_capacity(count);
        let mut byte = place.byte;
        for pending in self.pending.drain(..count) {
            let batch = pending.batch.finish();
            front.index.push(batch.head().base, byte, front.newest_ms, pending.event_ms);
            byte += batch.bytes().len() as u64;
            front.sample.add(&batch);
            front.newest_ms = front.newest_ms.max(pending.newest_ms);
            batches.push(batch);
        }
        self.activity.current_bytes += len as u64;
        front.pending_bytes -= len as u64;
        front.pending_batches -= count as u64;
        front.last_byte = byte;
        front.at = if slot.is_none() { byte.next_multiple_of(BLOCK) } else { byte };
        assert!(front.at <= front.size_bytes, "a claim found its space reserved");
        front.checksum = batches.last().map_or(front.checksum, Log::checksum_of);
        let point = Point {
            end: batches.last().map_or(self.submitted, |batch| batch.head().end()),
            place: Place { segment: front.seq, byte },
            newest_ms: front.newest_ms,
            checksum: front.checksum,
        };
        let epoch = front.epoch;
        let base = self.submitted;
        self.check_piece(&batches, slot.is_none());
        self.submitted = point.end;
        if let Some(replication) = &mut self.replication {
            replication.keep_unshipped(&batches);
        }
        let run = self.extend_run(place, slot, &batches, len as u64);
        let id = PieceId(self.take_id());
        self.in_flight.push_back(InFlight { id, point, direct: slot.is_none(), done: false });
        Some(Piece { id, run, place, epoch, lineage: self.lineage, base, end: point.end, batches, len })
    }

    /// Panics unless `batches` may be the next piece.
    fn check_piece(&self, batches: &[Batch], direct: bool) {
        assert!(
            batches.first().is_some_and(|first| first.head().base == self.submitted),
            "batches are submitted in offset order"
        );
        assert!(
            !self.has_ceiling() || batches.last().is_some_and(|last| last.head().end() <= self.ceiling),
            "no offset is written above the durable ceiling"
        );
        assert!(
            self.in_flight.back().is_none_or(|last| last.direct && direct),
            "a piece in a round is its log's only one in flight"
        );
    }

    fn take_id(&mut self) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        id
    }

    /// The position of the next piece: directly after the open run of the same slot, or else at the next block.
    fn place_for(&mut self, slot: Option<u64>) -> Option<Place> {
        let front = self.open.front()?;
        let (segment, at) = (front.seq, front.at);
        let goes_on = self.runs.back().is_some_and(|run| {
            run.open
                && slot.is_some()
                && run.slot == slot
                && run.segment == segment
                && run.byte + run.len == at
        });
        if !goes_on && let Some(last) = self.runs.back_mut() {
            last.open = false;
        }
        Some(Place { segment, byte: if goes_on { at } else { at.next_multiple_of(BLOCK) } })
    }

    fn extend_run(&mut self, place: Place, slot: Option<u64>, batches: &[Batch], len: u64) -> RunId {
        if let Some(run) = self.runs.back_mut().filter(|run| run.open) {
            run.batches.extend(batches.iter().cloned());
            run.len += len;
            run.end = self.submitted;
            return run.id;
        }
        let previous = self.runs.back().filter(|run| run.segment == place.segment);
        assert!(
            place.byte.is_multiple_of(BLOCK) && previous.is_none_or(|run| run.byte + run.len <= place.byte),
            "a run shares no block with another"
        );
        let id = RunId(self.take_id());
        let base = batches.first().map_or(self.submitted, |batch| batch.head().base);
        self.runs.push_back(RunBytes {
            id,
            segment: place.segment,
            byte: place.byte,
            slot,
            open: slot.is_some(),
            taken: false,
            len,
            base,
            end: self.submitted,
            batches: batches.iter().cloned().collect(),
        });
        id
    }

    /// Records `now` as the append time of the batches since the last call, to measure how long they take to settle.
    pub fn stamp(&mut self, now: Tick) {
        if self.unstamped > 0 {
            let batches = std::mem::take(&mut self.unstamped);
            self.stamps.push_back(Stamp { end: self.appended, at: now, batches });
        }
    }

    /// The append time of the oldest unsettled batch that has been stamped.
    #[must_use]
    pub(crate) fn oldest_at(&self) -> Option<Tick> {
        self.stamps.front().map(|stamp| stamp.at)
    }

    /// Removes the stamps of settled batches, and calls `each` with each stamp's time and batch count.
    pub(crate) fn take_settled(&mut self, mut each: impl FnMut(Tick, u32)) {
        while let Some(stamp) = self.stamps.front().filter(|stamp| stamp.end <= self.settled.end) {
            each(stamp.at, stamp.batches);
            self.stamps.pop_front();
        }
    }

    /// Records that a piece was written successfully. Returns the new settled end, if it advanced.
    pub(crate) fn piece_written(&mut self, id: PieceId) -> Option<Offset> {
        if let Some(piece) = self.in_flight.iter_mut().find(|piece| piece.id == id) {
            piece.done = true;
        }
        let before = self.settled.end;
        while let Some(front) = self.in_flight.front().filter(|front| front.done) {
            assert!(front.point.end > self.settled.end, "pieces settle in offset order");
            self.settled = front.point;
            self.in_flight.pop_front();
        }
        if self.config.policy == Fsync::OnCommit {
            self.durable = self.settled;
        }
        (self.settled.end > before).then_some(self.settled.end)
    }

    /// Records that the write of a piece failed. The piece may or may not be on disk, and nothing after it settles.
    pub(crate) fn piece_failed(&mut self, id: PieceId, reason: StopReason) {
        if let Some(at) = self.in_flight.iter().position(|piece| piece.id == id) {
            self.in_flight.truncate(at);
        }
        self.stop(reason);
    }

    /// Returns each run in `slot` once, to be written to its segment. The next piece begins on a new block.
    pub(crate) fn take_runs(&mut self, slot: u64) -> impl Iterator<Item = RunId> {
        self.runs.iter_mut().filter(move |run| run.slot == Some(slot) && !run.taken).map(|run| {
            (run.open, run.taken) = (false, true);
            run.id
        })
    }

    pub(super) fn close_runs_of(&mut self, segment: SegmentSeq) {
        for run in self.runs.iter_mut().filter(|run| run.segment == segment) {
            run.open = false;
        }
    }

    /// Frees the runs of a segment that will never be read again.
    pub(super) fn drop_runs_of(&mut self, segment: SegmentSeq) {
        let dropped: u64 = self.runs.iter().filter(|run| run.segment == segment).map(|run| run.len).sum();
        self.runs.retain(|run| run.segment != segment);
        self.memory_bytes -= dropped as usize;
    }

    /// Runs that the slot `slot` holds and the segments do not.
    pub(crate) fn runs_in(&self, slot: u64) -> impl Iterator<Item = &RunBytes> {
        self.runs.iter().filter(move |run| run.slot == Some(slot))
    }

    /// Whether bytes of a segment are still only in memory and in a slot.
    #[must_use]
    pub(crate) fn has_runs_of(&self, segment: SegmentSeq) -> bool {
        self.runs.iter().any(|run| run.segment == segment)
    }

    /// Whether any bytes are still only in memory and in a slot.
    #[must_use]
    pub(crate) fn has_runs(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Frees a run once it has been written to its segment.
    pub(crate) fn run_written(&mut self, id: RunId) {
        if let Some(at) = self.runs.iter().position(|run| run.id == id)
            && let Some(run) = self.runs.remove(at)
        {
            self.memory_bytes -= run.len as usize;
        }
    }

    pub(super) fn runs(&self) -> &VecDeque<RunBytes> {
        &self.runs
    }

    pub(super) fn runs_mut(&mut self) -> &mut VecDeque<RunBytes> {
        &mut self.runs
    }
}
