//! Applies a subscription's filter to its queued frames. Sans-io. Scope: one per filtered subscription.
//! Owns: how far the frames have been scanned, how much of that the client knows, and the work that it may still do.
//! Invariants: each frame that it produces starts where the previous one ended, unless records were lost between them; a
//! frame is either a small copy or one record that shares its batch, so a parked subscription can rebuild it.
//! Not here: the queue's limits and policy, which count the frames before they are filtered (`subscription`).

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use felix_runtime::planted::{self, Defect};
use felix_wire::client::filter::Filter;
use felix_wire::client::timed::{self, Body, RUNS_MAX, Run};
use felix_wire::client::trace_context::Sampled;
use felix_wire::client::{Entry, RecordsBuilder};
use felix_wire::id::Offset;

use super::frame::{Frame, FrameLimits};
use super::subscription::KEPT_BYTES_MAX;

/// A frame is complete once its copied records reach either limit.
const PACKED: FrameLimits = FrameLimits { records_max: 128, bytes_max: 8 << 10 };
/// A larger record is not copied, and has a frame to itself.
const COPIED_BYTES_MAX: usize = 16 << 10;
const _: () =
    assert!(PACKED.bytes_max + COPIED_BYTES_MAX + 40 * PACKED.records_max as usize <= KEPT_BYTES_MAX);
const _: () = assert!(PACKED.records_max as usize <= RUNS_MAX);
/// Work is counted in bytes read from a log. This is the work of comparing a record with one value of a filter.
const COMPARISON_WORK: usize = 8;
/// What a live subscription may do without waiting for its turn: about as much as waking it costs.
const FREE_WORK: usize = 128 * COMPARISON_WORK;

/// The state of a filter.
#[derive(Debug)]
pub(super) struct Selector {
    filter: Arc<Filter>,
    /// If set, a record must also match one of these.
    permitted: Option<Arc<[Filter]>>,
    record_work: usize,
    /// The first offset that no frame has covered.
    unreported: Offset,
    /// The first offset that has not been scanned.
    scanned: Offset,
    /// The next frame is sent even if it has no records.
    must_report: bool,
    allowance: usize,
    work: usize,
    runs: Vec<Run>,
    copies: RecordsBuilder,
    /// A frame that holds one large record.
    large: Option<Frame>,
}

/// A frame for the client.
pub(super) struct Selection {
    pub head: Bytes,
    /// The large record, which follows `head`.
    pub large: Option<Frame>,
    pub records: u32,
    pub payload_bytes: usize,
}

impl Selector {
    pub(crate) fn new(filter: Arc<Filter>, start: Offset) -> Selector {
        Selector {
            record_work: COMPARISON_WORK * filter.value_count(),
            filter,
            permitted: None,
            unreported: start,
            scanned: start,
            must_report: false,
            allowance: 0,
            work: 0,
            runs: Vec::new(),
            copies: RecordsBuilder::default(),
            large: None,
        }
    }

    pub(crate) fn limited_to(self, permitted: Arc<[Filter]>) -> Selector {
        let record_work = self.record_work + COMPARISON_WORK * permitted.len();
        Selector { permitted: Some(permitted), record_work, ..self }
    }

    /// Replaces the work that it may do.
    pub(crate) fn allow(&mut self, work: usize) {
        (self.allowance, self.work) = (work, 0);
    }

    /// Resets the allowance of a subscription whose queue is empty.
    pub(crate) fn rest(&mut self, is_live: bool) {
        self.allowance = if is_live { FREE_WORK } else { 0 };
    }

    /// The work since the last `allow`.
    pub(crate) fn work(&self) -> usize {
        self.work
    }

    pub(crate) fn scanned(&self) -> Offset {
        self.scanned
    }

    /// Whether the client lacks the position of a scan that started below `offset`.
    pub(crate) fn owes_report_below(&self, offset: Offset) -> bool {
        self.unreported < self.scanned.min(offset)
    }

    /// Has the next `finish` send the position, if that has advanced. Returns whether it has.
    pub(crate) fn request_report(&mut self) -> bool {
        self.must_report |= self.unreported < self.scanned;
        self.must_report
    }

    /// Scans the first records of `frame`, and returns how many. It scans none if its allowance is spent, or if `finish` must
    /// be called first. `was_read` means that the frame was read for this subscription alone.
    pub(crate) fn scan(&mut self, frame: &Frame, was_read: bool) -> u32 {
        if self.allowance == 0 || self.is_full() {
            return 0;
        }
        let start = Offset(frame.base.0 - frame.skipped());
        if start != self.scanned {
            // Records were lost. The client sees that from the end of one frame and the start of the next.
            if self.request_report() {
                return 0;
            }
            (self.unreported, self.must_report) = (start, true);
        }
        // A batch without metadata has neither keys nor headers.
        let count = if frame.run().is_annotated() { self.pick(frame) } else { frame.count };
        if count > 0 {
            self.scanned = Offset(frame.base.0 + u64::from(count));
        }
        let read = if was_read { frame.cost() / frame.count as usize } else { 0 };
        let work = count as usize * (self.record_work + read);
        (self.allowance, self.work) = (self.allowance.saturating_sub(work), self.work.saturating_add(work));
        count
    }

    /// The frame of the records that were picked, or of the position alone if it is due. Adds its sampled records to
    /// `sampled`.
    pub(crate) fn finish(&mut self, sampled: Option<&mut Vec<Sampled>>) -> Option<Selection> {
        if self.runs.is_empty() && !self.must_report {
            return None;
        }
        let (copies, large) = (std::mem::take(&mut self.copies).finish(), self.large.take());
        let run = large.as_ref().map_or(&copies, Frame::run);
        let (records, payload_bytes) = (run.count(), run.payload_bytes());
        if let Some(sampled) = sampled {
            let offsets = self.runs.iter().flat_map(|run| run.base.0..run.base.0 + u64::from(run.count));
            sampled.extend(Sampled::among(offsets.zip(run)));
        }
        let mut head = BytesMut::with_capacity(48 + 12 * self.runs.len() + copies.encoded_len());
        let body = Body::plain(true, run.encoded_len());
        timed::encode_head(&mut head, self.unreported..self.scanned, std::mem::take(&mut self.runs), body);
        head.extend_from_slice(copies.bytes());
        (self.unreported, self.must_report) = (self.scanned, false);
        Some(Selection { head: head.freeze(), large, records, payload_bytes })
    }

    /// Picks the matching records until its frame is complete. Returns how many records it has dealt with.
    fn pick(&mut self, frame: &Frame) -> u32 {
        for (index, record) in (0..).zip(frame.run()) {
            if !self.matches(&Entry::stored(record, true)) {
                continue;
            }
            let offset = Offset(frame.base.0 + u64::from(index));
            if record.len() <= COPIED_BYTES_MAX {
                self.copies.push(record);
            } else if self.runs.is_empty() {
                self.large = Some(frame.record_at(offset));
            } else {
                return index + u32::from(planted::is(Defect::MatchPassedOver));
            }
            self.add(frame.run_at(offset));
            if self.is_full() {
                return if planted::is(Defect::MatchPassedOver) { frame.count } else { index + 1 };
            }
        }
        frame.count
    }

    fn matches(&self, entry: &Entry<'_>) -> bool {
        self.filter.matches(entry)
            && self.permitted.as_ref().is_none_or(|filters| filters.iter().any(|keys| keys.matches(entry)))
    }

    fn add(&mut self, record: Run) {
        let continues = |last: &&mut Run| {
            last.base.0 + u64::from(last.count) == record.base.0 && last.appended_ms == record.appended_ms
        };
        match self.runs.last_mut().filter(continues) {
            Some(last) => last.count += 1,
            None => self.runs.push(record),
        }
    }

    fn is_full(&self) -> bool {
        self.large.is_some()
            || self.copies.count() >= PACKED.records_max
            || self.copies.encoded_len() >= PACKED.bytes_max
    }
}

#[cfg(test)]
mod tests;
