//! Converts between the protocol's batches and the log's. Scope: functions.
//! Invariants: records are copied only to cut a batch; bytes from a peer never panic.

use felix_logstore::checksum::Epoch;
use felix_logstore::id::Lineage;
use felix_logstore::record::{self, BATCH_HEAD_BYTES, BatchFault, BatchHead, BatchKind, Encoder};
use felix_replica::{Batch, Content};
use felix_wire::id::{Generation, Offset};

/// Offsets that one stored skip covers.
const SKIP_PART_MAX: u64 = u32::MAX as u64;
/// A longer skip is rejected instead of split: no power loss takes that many records.
const SKIP_MAX: u64 = 1 << 44;

/// Roughly the bytes that a batch takes in a log or a message.
pub(crate) fn size(batch: &Batch) -> usize {
    match &batch.content {
        Content::Records(bytes) => bytes.len(),
        Content::Start | Content::Skip => BATCH_HEAD_BYTES,
    }
}

/// The generations of an unreplicated log are not monotonic, so all of them count as one term.
pub(super) fn term_of(head: &BatchHead, first_term: Generation) -> Generation {
    if head.generation < first_term { Generation(0) } else { head.generation }
}

/// A stored batch as the protocol sends it.
pub(crate) fn to_replica(batch: &record::Batch, first_term: Generation) -> Batch {
    let head = batch.head();
    let content = match head.kind {
        BatchKind::Data | BatchKind::Commit | BatchKind::State => Content::Records(batch.bytes().clone()),
        BatchKind::GenerationStart => Content::Start,
        BatchKind::Skip => Content::Skip,
    };
    Batch { term: term_of(head, first_term), offsets: head.base..head.end(), content }
}

/// Verifies a batch of records, or encodes a start record or a skip.
pub(crate) fn to_stored(batch: &Batch, first_term: Generation) -> Result<record::Batch, BatchFault> {
    let mismatch = BatchFault::Malformed("its kind, term or offsets differ from the message's");
    let (term, base) = (batch.term, batch.offsets.start);
    let count = u32::try_from(offset_count(batch)).map_err(|_| mismatch)?;
    let kind = match &batch.content {
        Content::Records(bytes) => {
            let stored = record::Batch::from_replica(bytes)?;
            let head = stored.head();
            let same = (term_of(head, first_term), head.base, head.count) == (term, base, count);
            let records = matches!(head.kind, BatchKind::Data | BatchKind::Commit | BatchKind::State);
            return if same && records { Ok(stored) } else { Err(mismatch) };
        }
        Content::Start if count == 1 => BatchKind::GenerationStart,
        Content::Skip if count > 0 => BatchKind::Skip,
        Content::Start | Content::Skip => return Err(mismatch),
    };
    // Without a time, it does not delay retention.
    let head = BatchHead {
        kind,
        base,
        count,
        generation: term,
        lineage: Lineage(0),
        durable_end: base,
        timestamp_ms: 0,
        producer: None,
        annotated: false,
        kept: None,
    };
    let mut encoder = Encoder::new(head, Epoch(0), 0);
    if kind == BatchKind::GenerationStart {
        encoder.push(0, &[]);
    }
    Ok(encoder.finish())
}

/// The part of a batch from `from` on. A log starts inside a batch after a trim, and compaction merges batches that
/// another replica has in part.
pub(super) fn suffix(batch: Batch, from: Offset) -> Batch {
    if from <= batch.offsets.start || from >= batch.offsets.end {
        return batch;
    }
    let mut content = batch.content.clone();
    if let Content::Records(bytes) = &mut content {
        let Ok(whole) = record::Batch::from_replica(bytes) else { return batch };
        *bytes = whole.suffix(from).bytes().clone();
    }
    Batch { term: batch.term, offsets: from..batch.offsets.end, content }
}

/// Splits off the first part of a skip that is too long for one stored batch. Every replica splits at the same offsets.
pub(super) fn split_skip(batch: &mut Batch) -> Option<Batch> {
    (batch.content == Content::Skip && (SKIP_PART_MAX + 1..=SKIP_MAX).contains(&offset_count(batch))).then(
        || {
            let base = batch.offsets.start;
            batch.offsets.start = Offset(base.0 + SKIP_PART_MAX);
            Batch { term: batch.term, offsets: base..batch.offsets.start, content: Content::Skip }
        },
    )
}

fn offset_count(batch: &Batch) -> u64 {
    batch.offsets.end.0.saturating_sub(batch.offsets.start.0)
}
