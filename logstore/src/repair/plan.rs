//! Decides what a repaired log consists of. Scope: one [`Plan`] per log. Nothing is written here.
//! Invariants: the parts are in offset order, and each ends where the next one starts.
//! Not here: reading batches (`salvage`), writing files (`apply`).

use std::collections::BTreeSet;
use std::ops::Range;

use felix_runtime::file::DiskPath;
use felix_wire::id::{Generation, Offset};

use super::salvage::{Reader, Source};
use super::{RepairError, Repaired};
use crate::checksum::Epoch;
use crate::commit::{Mark, MarkKind, ReplicaState, VoterState};
use crate::id::{Fsync, Lineage, Place, SegmentSeq, ShardKey};
use crate::inspect::files::VOLUME;
use crate::limits::{BLOCK, SEGMENT_BYTES_MIN};
use crate::names;
use crate::recovery::evidence::Known;
use crate::recovery::layout::{Link, Scanned, SegmentLayout, end_of};
use crate::segment::format::{EventTimes, SegmentEnd, SegmentFault, SegmentHead};
use crate::sidecar::{Kind, Sidecar};

/// A segment of the repaired log.
pub(super) struct Part {
    pub source: Source,
    /// The end of its last intact batch.
    pub end: SegmentEnd,
    /// Where the next segment starts.
    pub until: Offset,
    /// It needs a new file, with skip batches in place of lost ones.
    pub rewrite: bool,
    /// The generation of its last intact batch.
    pub generation: Option<Generation>,
    holes: Vec<Range<Offset>>,
}

/// The planned segments and file changes for the repair of one log.
pub(super) struct Plan {
    pub parts: Vec<Part>,
    /// A new, empty segment that ends the log. It is written last, so recovery refuses a half-repaired log.
    pub last: SegmentHead,
    /// Files that leave the log.
    pub dropped: Vec<DiskPath>,
    pub outcome: Repaired,
}

impl Plan {
    pub(crate) fn new(reader: &Reader<'_>, key: ShardKey, known: &Known) -> Result<Plan, RepairError> {
        let mut layout = SegmentLayout::new(VOLUME, key, known);
        let mut dropped = read_directory(reader, &mut layout)?;
        let mut parts = find_parts(reader, &layout)?;
        let ends = known.durable.values().copied().chain(parts.last().map(|last| last.end.offset));
        let written_end = ends.max().unwrap_or_default();
        // The log ends at its last batch, so that readers do not wait for records in a lost tail.
        while parts.pop_if(|last| last.end.byte == BLOCK).is_some() {}
        let start = choose_start(&mut parts, &layout, written_end);
        let readable_end = parts.last().map_or(known.start, |last| last.end.offset);
        let next = readable_end.max(written_end).max(reserved_end(&layout));
        let end = if parts.is_empty() { next } else { readable_end };
        let mut until = end;
        for part in parts.iter_mut().rev() {
            let loses_tail = until == end && readable_end < written_end;
            part.rewrite |= !part.holes.is_empty() || part.end.offset < until || loses_tail;
            (part.until, until) = (until, part.source.head.base);
        }
        let unused = layout.all.iter().filter(|seq| parts.iter().all(|part| part.source.head.seq != **seq));
        dropped.extend(unused.map(|seq| layout.path(*seq)));
        let rewritten = parts.iter().filter(|part| part.rewrite).map(|part| &part.source.path);
        let files = rewritten.filter(|path| reader.exists(path)).chain(&dropped).cloned().collect();
        let start = start.unwrap_or(end);
        let lost = lost_ranges(&parts, known.start.min(start)..written_end);

        let heads = parts.iter().map(|part| &part.source.head).chain(layout.heads.values());
        let pieces = known.pieces.iter().map(|(piece, ..)| (piece.place.segment, piece.lineage));
        let marked = known.mark.map(|mark| (mark.place.segment, mark.lineage));
        let used = heads.map(|head| (head.seq, head.lineage)).chain(pieces).chain(marked);
        let seq =
            used.clone().map(|(seq, _)| seq).chain(layout.all.iter().copied()).max().map_or(0, |seq| seq.0);
        let lineage = used.map(|(_, lineage)| lineage.0).max().unwrap_or(0);
        let last = new_head(&layout, SegmentSeq(seq + 1), Epoch(0), end, Lineage(lineage + 1));
        let replica = known.mark.and_then(|mark| mark.replica).map(|state| {
            ReplicaState {
                // A replica leaves lost offsets to its next term, which skips to the ceiling.
                voter: VoterState { ceiling: state.voter.ceiling.max(next), ..state.voter },
                start_term: if start < known.start { Generation(0) } else { state.start_term },
                ..state
            }
            .with_damage()
        });
        Ok(Plan {
            parts,
            last,
            dropped,
            outcome: Repaired { key, held: start..end, next, lost, files, replica },
        })
    }

    /// The mark of the repaired log. Its lineage overrules everything that the commit slots say about the log.
    pub(crate) fn mark(&self) -> Mark {
        let Repaired { key, held, next, replica, .. } = &self.outcome;
        let next = if replica.is_some() { &held.end } else { next };
        Mark {
            kind: MarkKind::State,
            key: *key,
            lineage: Lineage(self.last.lineage.0 + 1),
            lineage_base: held.end,
            start: held.start,
            end: held.end,
            next: *next,
            ceiling: if self.last.policy == Fsync::OnCommit { Offset(0) } else { *next },
            place: Place { segment: self.last.seq, byte: BLOCK },
            newest_ms: 0,
            checksum: 0,
            policy: self.last.policy,
            replica: *replica,
        }
    }
}

/// The end of a segment without batches.
pub(super) fn empty_end(head: &SegmentHead) -> SegmentEnd {
    SegmentEnd { segment: head.seq, offset: head.base, byte: BLOCK, newest_ms: 0, checksum: 0 }
}

/// Adds the segment headers to `layout`. Returns the snapshots, which may describe records that are lost.
fn read_directory(reader: &Reader<'_>, layout: &mut SegmentLayout<'_>) -> Result<Vec<DiskPath>, RepairError> {
    let mut snapshots = Vec::new();
    for entry in reader.tree.list(&names::shard(VOLUME, layout.key))? {
        let snapshot = Sidecar::from_file_name(&entry.name).filter(|sidecar| sidecar.kind != Kind::Index);
        snapshots.extend(snapshot.map(|sidecar| names::sidecar(VOLUME, layout.key, sidecar)));
        let Some(seq) = names::segment_of(&entry.name) else { continue };
        let block = reader.prefix(&layout.path(seq), BLOCK)?;
        // A number that no release could have reached is damage.
        if let Err(SegmentFault::Version(version @ 1..=255)) = SegmentHead::decode(&block)
            && SegmentHead::decode_ignoring_version(&block).is_none()
        {
            return Err(RepairError::Version { path: reader.tree.full(&layout.path(seq)), version });
        }
        layout.add(seq, &block);
    }
    Ok(snapshots)
}

/// Scans every segment that has a file or pieces in a commit slot.
fn find_parts(reader: &Reader<'_>, layout: &SegmentLayout<'_>) -> Result<Vec<Part>, RepairError> {
    let in_slots = layout.known.pieces.iter().map(|(piece, ..)| piece.place.segment);
    let seqs: BTreeSet<SegmentSeq> = layout.all.iter().copied().chain(in_slots).collect();
    let mut parts: Vec<Part> = Vec::new();
    for seq in seqs.into_iter().filter(|seq| !is_superseded(layout, *seq)) {
        let due = parts.last().map(|last| last.end.offset);
        let successor = layout.heads.range(seq..).map(|(_, head)| head).find(|head| head.seq > seq);
        let limit = successor.map_or(Offset(u64::MAX), |head| head.base);
        let head = match layout.heads.get(&seq) {
            Some(head) => Some(*head),
            None => infer_head(reader, layout, seq, due)?,
        };
        let Some(head) = head.filter(|head| Some(head.base) >= due && head.base <= limit) else { continue };
        let source =
            Source { path: layout.path(seq), head, pieces: layout.pieces_of(&Link { head, end: None }) };
        let (mut scanned, mut holes, mut generation) = (Scanned::begin(empty_end(&head)), Vec::new(), None);
        reader.scan(&source, limit, |batch, byte| {
            if scanned.end.offset < batch.head().base {
                holes.push(scanned.end.offset..batch.head().base);
            }
            scanned.passed(batch, byte);
            generation = Some(batch.head().generation);
            Ok(())
        })?;
        let (end, rewrite) =
            (scanned.end, !layout.heads.contains_key(&seq) || layout.corrected.contains(&seq));
        parts.push(Part { source, end, until: end.offset, rewrite, generation, holes });
    }
    Ok(parts)
}

/// Whether a later segment took over the offsets of segment `seq`, as after an interrupted merge.
fn is_superseded(layout: &SegmentLayout<'_>, seq: SegmentSeq) -> bool {
    let Some(earlier) = layout.heads.get(&seq) else { return false };
    let mut later = layout.heads.range(seq..).skip(1).map(|(_, head)| head);
    later.any(|head| head.base <= earlier.base && head.before.is_none_or(|before| before.segment < seq))
}

/// Reconstructs a lost header from the segment's batches or pieces. `due` is where the previous segment ends.
fn infer_head(
    reader: &Reader<'_>,
    layout: &SegmentLayout<'_>,
    seq: SegmentSeq,
    due: Option<Offset>,
) -> Result<Option<SegmentHead>, RepairError> {
    if !layout.foreign.contains_key(&seq) {
        let ends = layout.heads.values().filter_map(|head| head.before);
        let end = ends.chain(layout.known.mark.as_ref().map(end_of)).find(|end| end.segment == seq);
        // Past its end a recycled file holds batches of other logs. If the end is unknown, only the first position is safe.
        if let Some((epoch, batch)) =
            reader.first_batch(&layout.path(seq), end.map_or(BLOCK + 1, |end| end.byte))?
            && end.map_or(due.is_none_or(|due| due == batch.base), |end| batch.end() <= end.offset)
        {
            return Ok(Some(new_head(layout, seq, epoch, batch.base, batch.lineage)));
        }
    }
    let pieces =
        layout.known.pieces.iter().map(|(piece, ..)| piece).filter(|piece| piece.place.segment == seq);
    Ok(pieces
        .min_by_key(|piece| piece.base)
        .map(|piece| new_head(layout, seq, piece.epoch, piece.base, piece.lineage)))
}

fn new_head(
    layout: &SegmentLayout<'_>,
    seq: SegmentSeq,
    epoch: Epoch,
    base: Offset,
    lineage: Lineage,
) -> SegmentHead {
    let policy = layout.known.mark.map(|mark| mark.policy).or(layout.newest().map(|head| head.policy));
    SegmentHead {
        key: layout.key,
        seq,
        epoch,
        base,
        lineage,
        lineage_base: base,
        size_bytes: SEGMENT_BYTES_MIN,
        ceiling: Offset(0),
        policy: policy.unwrap_or_default(),
        before: None,
        compacted: None,
        event_times: EventTimes::default(),
    }
}

/// Chooses the start of the log, if it has any parts, and drops the retired segments that a gap separates from it.
fn choose_start(parts: &mut Vec<Part>, layout: &SegmentLayout<'_>, written_end: Offset) -> Option<Offset> {
    let start = layout.known.start;
    let has_file = |part: &Part| layout.all.contains(&part.source.head.seq);
    let retired = parts.windows(2).rposition(|pair| {
        let base = pair[1].source.head.base;
        pair[0].end.offset < base && base <= start && has_file(&pair[1])
    });
    parts.drain(..retired.map_or(0, |last| last + 1));
    let first = parts.first()?.source.head.base;
    // An older backup needs its own start: compaction has since moved live records from there to the missing tail.
    let has_tail = parts.iter().any(|part| has_file(part) && part.end.offset >= written_end);
    Some(if has_tail { first.max(start) } else { first })
}

/// Offsets below this may have been handed out without being durable.
fn reserved_end(layout: &SegmentLayout<'_>) -> Offset {
    let mark = layout.known.mark;
    let ceiling = mark.map(|mark| mark.ceiling).max(layout.newest().map(|head| head.ceiling));
    mark.map(|mark| mark.next).max(ceiling.filter(|_| !layout.known.clean)).unwrap_or_default()
}

/// The gaps between and within `parts`, and the rest of `written` that they do not cover.
fn lost_ranges(parts: &[Part], written: Range<Offset>) -> Vec<Range<Offset>> {
    let (mut gaps, mut due) = (Vec::new(), written.start);
    for part in parts {
        gaps.push(due..part.source.head.base);
        gaps.extend(part.holes.iter().cloned());
        due = part.end.offset;
    }
    gaps.push(due..written.end);
    gaps.into_iter().map(|gap| gap.start.max(written.start)..gap.end).filter(|gap| !gap.is_empty()).collect()
}
