//! The second half of a pass: copies batches without their superseded records and expired tombstones.
//! Invariants: batches of different generations are never merged; a batch that its producer may retry keeps its range,
//! sequence and digest; a record without a key stays.

use std::collections::BTreeSet;

use felix_logstore::limits::BATCH_BYTES_MAX;
use felix_logstore::record::{Batch, BatchHead, BatchKind, RecordRef, SparseBatch, Trace, encoded_len};
use felix_logstore::segment::compacted::Rewriter;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::Plan;
use super::survey::{Latest, Survey, Surveyed};
use crate::producer::IdempotentBatch;

/// Small batches are merged up to this size. Reading one record means reading its whole batch.
const MERGED_BYTES: usize = 16 << 10;
/// What a sparse batch may add to the original, beyond four bytes per record.
const DIRECTORY_BYTES: usize = 64;

#[derive(Debug)]
pub(super) struct Filter {
    plan: Plan,
    /// The batches from its end on stay as they are.
    pub surveyed: Surveyed,
    latest: Latest,
    /// The bases of the batches that producers may retry.
    retried: BTreeSet<Offset>,
    /// As in `Cleaned`.
    pub tombstone_end: Offset,
    merged: Option<SparseBatch>,
    /// What the batch that is being copied has lost, in this pass and earlier ones.
    trace: Trace,
}

impl Filter {
    pub(crate) fn new(survey: Survey, plan: Plan) -> Filter {
        let Survey { end, latest, producers, last_record, .. } = survey;
        let retried =
            producers.bases().filter(|_| !planted::is(Defect::CompactionForgetsProducers)).collect();
        Filter {
            plan,
            surveyed: Surveyed { end, producers, last_record },
            latest,
            retried,
            tombstone_end: Offset(0),
            merged: None,
            trace: Trace::default(),
        }
    }

    /// Forgets the batches of a segment that was abandoned.
    pub(crate) fn restart(&mut self) {
        self.merged = None;
    }

    /// Whether [`Filter::take`] would remove one of the batch's records.
    pub(crate) fn removes_from(&mut self, batch: &Batch) -> bool {
        self.applies_to(batch.head()) && !batch.record_refs().all(|record| self.keeps(batch, &record))
    }

    pub(crate) fn take(&mut self, batch: &Batch, out: &mut Rewriter) {
        let head = batch.head();
        self.trace = Trace::default();
        // The log may start inside the segment.
        while self.covered(out) < head.base {
            let end = head.base.min(Offset(self.covered(out).0.saturating_add(u32::MAX.into())));
            self.merge_into(head, end, out).cover(end);
        }
        if !self.applies_to(head) {
            self.flush(out);
            return out.copy(batch);
        }
        out.compress_like(batch);
        let earlier = batch.trace().unwrap_or_default();
        self.trace = Trace { digest: 0, needs_end: earlier.needs_end.max(self.surveyed.end), ..earlier };
        let kept: Vec<RecordRef<'_>> =
            batch.record_refs().filter(|record| self.keeps(batch, record)).collect();
        let is_retried = self.retried.contains(&head.base);
        if kept.len() == head.record_count() as usize
            && (is_retried || batch.uncompressed_len() >= MERGED_BYTES)
        {
            self.flush(out);
            return out.copy(batch);
        }
        let payload_bytes = kept.iter().map(|record| record.payload.len()).sum();
        let fits = encoded_len(kept.len(), payload_bytes) + 4 * kept.len() + DIRECTORY_BYTES
            <= BATCH_BYTES_MAX as usize;
        if let Some((idempotent, _)) =
            (is_retried && fits).then(|| IdempotentBatch::from_log(batch)).flatten()
        {
            self.flush(out);
            let mut sparse = SparseBatch::timed(head.base, head);
            sparse.trace = Trace { digest: idempotent.digest.0, ..self.trace };
            kept.into_iter().for_each(|record| sparse.push(record));
            sparse.cover(head.end());
            return out.add(&sparse);
        }
        kept.into_iter().for_each(|record| self.merge(head, record, out));
        self.cover(head, head.end(), out);
    }

    /// Writes the batch that is being merged.
    pub(crate) fn flush(&mut self, out: &mut Rewriter) {
        if let Some(mut merged) = self.merged.take() {
            // Another replica takes a purge for proof that it is outdated if its own log ends earlier.
            merged.trace.purged_end = merged.trace.purged_end.min(merged.head().end());
            out.add(&merged);
        }
    }

    fn applies_to(&self, head: &BatchHead) -> bool {
        head.kind == BatchKind::Data && head.annotated && head.base < self.surveyed.end
    }

    fn keeps(&mut self, batch: &Batch, record: &RecordRef<'_>) -> bool {
        let (entry, end) = (batch.entry(record), Offset(record.offset.0 + 1));
        let Some(key) = entry.key else { return true };
        if self.latest.get(key).is_some_and(|latest| latest > record.offset) {
            return false;
        }
        // Readers find the end of a shard by its last record.
        if entry.value.is_some() || Some(record.offset) == self.surveyed.last_record {
            return true;
        }
        if end <= self.plan.purge_end {
            self.trace.purged_end = self.trace.purged_end.max(end);
            self.trace.clean_ms = self.trace.clean_ms.max(self.plan.clean_ms);
            return false;
        }
        if self.tombstone_end == Offset(0) {
            self.tombstone_end = end;
        }
        true
    }

    fn merge(&mut self, head: &BatchHead, record: RecordRef<'_>, out: &mut Rewriter) {
        if record.payload.len() >= MERGED_BYTES {
            // With a directory, the largest record would not fit a batch.
            self.cover(head, record.offset, out);
            self.flush(out);
            return out.add_alone(head, record);
        }
        if self.merged.as_ref().is_some_and(|merged| {
            merged.encoded_len() >= MERGED_BYTES || !merged.takes_time(record.timestamp_ms)
        }) {
            self.flush(out);
        }
        self.merge_into(head, Offset(record.offset.0 + 1), out).push(record);
    }

    /// Passes over the removed offsets below `end`.
    fn cover(&mut self, head: &BatchHead, end: Offset, out: &mut Rewriter) {
        if self.covered(out) < end {
            self.merge_into(head, end, out).cover(end);
        }
    }

    /// The batch that takes the offsets of `head` up to `end`.
    fn merge_into(&mut self, head: &BatchHead, end: Offset, out: &mut Rewriter) -> &mut SparseBatch {
        let differs = |current: &BatchHead| {
            current.generation != head.generation || end.0 - current.base.0 > u32::MAX.into()
        };
        if self.merged.as_ref().map(SparseBatch::head).is_some_and(differs) {
            self.flush(out);
        }
        let like = BatchHead { producer: None, ..*head };
        let merged = self.merged.get_or_insert_with(|| SparseBatch::new(out.end().offset, &like));
        let Trace { purged_end, clean_ms, needs_end, .. } = self.trace;
        merged.trace.needs_end = merged.trace.needs_end.max(needs_end);
        if purged_end > merged.head().base {
            merged.trace.purged_end = merged.trace.purged_end.max(purged_end);
            merged.trace.clean_ms = merged.trace.clean_ms.max(clean_ms);
        }
        merged
    }

    fn covered(&self, out: &Rewriter) -> Offset {
        self.merged.as_ref().map_or(out.end().offset, |merged| merged.head().end())
    }
}
