//! Inspects one shard: its files, its chain of segments, and how recovery would treat it. Scope: functions of one
//! inspection.
//! Invariants: `Refused` matches exactly what recovery refuses; every byte of the log is read, even those that recovery
//! skips.
//! Not here: batches (`segment`), what slots prove (`recovery::evidence`), the order of segments (`recovery::layout`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use felix_runtime::file::{DiskPath, EntryKind};
use felix_wire::id::Offset;
use futures::FutureExt;

use super::files::{Overlay, Tree, VOLUME, read_at};
use super::finding::{Finding, Sink, What};
use super::segment::{From, Segment};
use super::{InspectError, SegmentRole, SegmentRow, ShardRow, ShardState};
use crate::id::{Lineage, SegmentSeq, ShardKey};
use crate::limits::BLOCK;
use crate::names;
use crate::recovery::evidence::Known;
use crate::recovery::headers::{self, Window};
use crate::recovery::layout::{Link, SegmentLayout, end_of};
use crate::recovery::{Refusal, Refused};
use crate::sidecar::Sidecar;

/// The state of one shard's inspection.
struct Shard<'a> {
    tree: &'a Tree,
    slots: &'a [DiskPath],
    layout: &'a SegmentLayout<'a>,
    lengths: BTreeMap<SegmentSeq, u64>,
    refused: bool,
    torn: bool,
    damaged: bool,
}

/// Inspects the shard `key`. `known` is the evidence from the slots, and `slots` are the files that hold its pieces.
pub(super) fn inspect(
    tree: &Tree,
    slots: &[DiskPath],
    key: ShardKey,
    known: &Known,
    sink: &mut Sink<'_>,
) -> Result<ShardRow, InspectError> {
    let mut layout = SegmentLayout::new(VOLUME, key, known);
    let (lengths, unreadable) = read_heads(tree, &mut layout, sink)?;
    let read = async |Window { seq, pieces, at, bytes }| {
        let (file, len) = tree.file(&names::segment(VOLUME, key, seq)).ok()?;
        Overlay::new(tree, (Some(file), len), pieces, slots).read(at, bytes).ok()
    };
    // These reads never wait.
    headers::rebuild(&mut layout, read).now_or_never();
    let refused = unreadable;
    let mut shard =
        Shard { tree, slots, layout: &layout, lengths, refused, torn: false, damaged: unreadable };
    if known.deleted {
        sink.note(Finding::of_shard(key, &names::shard(VOLUME, key), What::Deleted));
        let rows = shard.others(&BTreeSet::new(), Some(SegmentRole::Retired), sink);
        return Ok(shard.row(&[], rows, ShardState::Deleted));
    }
    let mut lost = Vec::new();
    let chain = layout.chain(&mut lost);
    shard.report_lost(&lost, sink);
    let mut rows = Vec::with_capacity(shard.lengths.len());
    for (index, link) in chain.iter().enumerate() {
        rows.push(shard.read(link, index + 1 == chain.len(), sink)?);
    }
    shard.report_gaps(&rows, sink);
    let skip = chain.iter().map(|link| link.head.seq).chain(lost.iter().filter_map(seq_of)).collect();
    let others = shard.others(&skip, None, sink);
    let lost_rows = lost.iter().filter_map(seq_of).filter(|seq| shard.lengths.contains_key(seq));
    let headless: Vec<SegmentRow> = lost_rows.map(|seq| shard.blank(seq, SegmentRole::Headless)).collect();
    let state = match (shard.refused, shard.damaged, shard.torn) {
        (true, _, _) => ShardState::Refused,
        (_, true, _) => ShardState::Damaged,
        (_, _, true) => ShardState::Torn,
        _ => ShardState::Sound,
    };
    let all = rows.iter().copied().chain(others).chain(headless).collect();
    Ok(shard.row(&rows, all, state))
}

fn seq_of(refused: &Refused) -> Option<SegmentSeq> {
    names::segment_of(refused.path.name())
}

/// Reads the first block of every segment and reports foreign files. Returns the file lengths, and whether any block
/// was unreadable.
fn read_heads(
    tree: &Tree,
    layout: &mut SegmentLayout<'_>,
    sink: &mut Sink<'_>,
) -> Result<(BTreeMap<SegmentSeq, u64>, bool), InspectError> {
    let dir = names::shard(VOLUME, layout.key);
    let (mut lengths, mut unreadable) = (BTreeMap::new(), false);
    for entry in tree.list(&dir)? {
        if Sidecar::from_file_name(&entry.name).is_some()
            || names::unfinished(VOLUME, layout.key).iter().any(|path| entry.name == path.name())
        {
            continue;
        }
        let seq = names::segment_of(&entry.name).filter(|_| entry.kind == EntryKind::File);
        let Some(seq) = seq.filter(|seq| layout.path(*seq).name() == entry.name) else {
            let file = format!("{}/{}", dir.as_str(), entry.name);
            sink.note(Finding::of_file(file, What::ForeignFile));
            continue;
        };
        let path = layout.path(seq);
        let (file, len) = tree.file(&path)?;
        tree.wait_for_writers(&file, &path)?;
        lengths.insert(seq, len);
        match read_at(&file, 0, BLOCK as usize) {
            Ok(block) => layout.add(seq, &block),
            Err(error) => {
                let what = What::Io(error.to_string());
                sink.damage(Finding::of_segment(layout.key, seq, &path, 0, what));
                unreadable = true;
            }
        }
    }
    Ok((lengths, unreadable))
}

impl Shard<'_> {
    fn finding(&self, seq: SegmentSeq, byte: u64, what: What) -> Finding {
        Finding::of_segment(self.layout.key, seq, &self.layout.path(seq), byte, what)
    }

    /// Reports required segments that are missing or have no valid header.
    fn report_lost(&mut self, lost: &[Refused], sink: &mut Sink<'_>) {
        for refused in lost.iter().rev() {
            let Some(seq) = seq_of(refused) else { continue };
            let what = match (refused.why, self.layout.foreign.get(&seq)) {
                (Refusal::Version(version), _) => What::Version(version),
                (Refusal::HeadDamaged, Some(head)) => What::HeadForeign { key: head.key, seq: head.seq },
                (Refusal::HeadDamaged, None) => What::HeadDamaged,
                _ => What::SegmentMissing,
            };
            sink.damage(self.finding(seq, refused.byte, what));
            self.refused = true;
        }
    }

    /// Reads a segment of the chain.
    fn read(&mut self, link: &Link, is_last: bool, sink: &mut Sink<'_>) -> Result<SegmentRow, InspectError> {
        let head = &link.head;
        if self.layout.corrected.contains(&head.seq) {
            sink.damage(self.finding(head.seq, 0, What::HeadDamaged));
            self.damaged = true;
        }
        let path = self.layout.path(head.seq);
        let (file, len) = self.tree.file(&path)?;
        let role = if is_last && link.end.is_none() { SegmentRole::Newest } else { SegmentRole::Sealed };
        let row = SegmentRow {
            base: head.base,
            end: head.base,
            end_byte: BLOCK,
            lineage: head.lineage,
            bytes: len,
            ..self.blank(head.seq, role)
        };
        let overlay = Overlay::new(self.tree, (Some(file), len), self.layout.pieces_of(link), self.slots);
        let mut segment = Segment::new(overlay, self.layout, *head, row);
        if let Err(error) = self.read_batches(&mut segment, link, sink) {
            segment.row.damage += 1;
            sink.damage(self.finding(head.seq, segment.row.end_byte, What::Io(error.to_string())));
            self.refused |= link.end.is_none();
        }
        self.damaged |= segment.row.damage > 0;
        // Sealed segments are truncated to their contents.
        let end_byte =
            link.end.map(|end| end.byte).or((segment.row.damage == 0).then_some(segment.row.end_byte));
        let trimmed = end_byte.and_then(|byte| byte.checked_next_multiple_of(BLOCK)) == Some(len);
        if len < head.size_bytes && !trimmed {
            let cut = self.finding(head.seq, len, What::Cut { len, due: head.size_bytes });
            // A power loss may drop preallocated space that was never written.
            if segment.row.damage > 0 { sink.damage(cut) } else { sink.note(cut) }
        }
        Ok(segment.row)
    }

    fn read_batches(
        &mut self,
        segment: &mut Segment<'_>,
        link: &Link,
        sink: &mut Sink<'_>,
    ) -> io::Result<()> {
        let head = &link.head;
        let first = From { byte: BLOCK, due: head.base };
        let Some(end) = link.end else {
            if segment.row.role != SegmentRole::Newest {
                return segment.read_unended(first, sink);
            }
            let mut from = first;
            if let Some(mark) = self.layout.mark_in(head) {
                // Recovery starts scanning here; everything earlier was durable.
                segment.read_to(first, end_of(mark), sink)?;
                from = From { byte: mark.place.byte, due: mark.end };
                segment.row.end = segment.row.end.max(mark.end);
            }
            let tail = segment.read_tail(from, sink)?;
            self.refused |= tail.refused;
            self.torn |= tail.torn;
            return Ok(());
        };
        let whole = segment.read_to(first, end, sink)?;
        // After a lost round recovery reads sealed segments too.
        let looked_at = head.seq.0 >= self.layout.known.first_segment.unwrap_or(0);
        self.refused |= !whole && self.layout.known.needs_sealed_scan() && looked_at;
        segment.row.end = segment.row.end.max(end.offset);
        Ok(())
    }

    /// Reports the offsets that are missing between segments because a segment is lost.
    fn report_gaps(&mut self, rows: &[SegmentRow], sink: &mut Sink<'_>) {
        for (before, after) in rows.iter().zip(rows.iter().skip(1)) {
            let start = self.layout.known.start.max(before.end);
            if start < after.base {
                let what = What::OffsetsMissing { from: start, to: after.base };
                sink.damage(self.finding(before.seq, before.end_byte, what));
                self.damaged = true;
            }
        }
    }

    /// Reports the segment files that are not part of the log, and returns their rows.
    fn others(
        &self,
        skip: &BTreeSet<SegmentSeq>,
        role: Option<SegmentRole>,
        sink: &mut Sink<'_>,
    ) -> Vec<SegmentRow> {
        let first = skip.first().copied();
        let mut rows = Vec::new();
        for seq in self.lengths.keys().filter(|seq| !skip.contains(seq)) {
            let head = self.layout.heads.get(seq);
            let is_damaged = self.layout.damaged.iter().any(|(damaged, _)| damaged == seq);
            let retired = first.is_none_or(|first| *seq < first);
            let (found_role, what) = match head {
                Some(_) if retired => (SegmentRole::Retired, What::Retired),
                None if is_damaged => (SegmentRole::Headless, What::HeadDamaged),
                Some(_) => (SegmentRole::LeftOver, What::LeftOver),
                None => match self.layout.foreign.get(seq) {
                    Some(head) => {
                        let what = What::HeadForeign { key: head.key, seq: head.seq };
                        (SegmentRole::LeftOver, what)
                    }
                    None => (SegmentRole::LeftOver, What::NeverUsed),
                },
            };
            if role.is_none() {
                sink.note(self.finding(*seq, 0, what));
            }
            let mut row = self.blank(*seq, role.unwrap_or(found_role));
            if let Some(head) = head {
                (row.base, row.end, row.lineage) = (head.base, head.base, head.lineage);
            }
            rows.push(row);
        }
        rows
    }

    fn blank(&self, seq: SegmentSeq, role: SegmentRole) -> SegmentRow {
        SegmentRow {
            seq,
            role,
            bytes: self.lengths.get(&seq).copied().unwrap_or(0),
            base: Offset(0),
            end: Offset(0),
            end_byte: 0,
            lineage: Lineage(0),
            batches: 0,
            records: 0,
            newest_ms: 0,
            damage: 0,
        }
    }

    fn row(&self, log: &[SegmentRow], mut segments: Vec<SegmentRow>, state: ShardState) -> ShardRow {
        segments.sort_by_key(|segment| segment.seq);
        let known = self.layout.known;
        let newest = self.layout.newest();
        let mark = self.layout.mark_in_force();
        let lineage = known.mark.map_or(Lineage(0), |mark| mark.lineage);
        let marked_end = known.mark.map(|mark| mark.end).unwrap_or_default();
        let end = log.last().map_or(marked_end, |last| last.end);
        let first = log.first().map_or(end, |first| first.base);
        let policy = mark.map(|mark| mark.policy).or(newest.map(|head| head.policy));
        ShardRow {
            key: self.layout.key,
            state,
            policy: policy.unwrap_or_default(),
            lineage: lineage.max(newest.map_or(Lineage(0), |head| head.lineage)),
            start: known.start.max(first).min(end),
            end,
            batches: log.iter().map(|segment| segment.batches).sum(),
            records: log.iter().map(|segment| segment.records).sum(),
            bytes: self.lengths.values().sum(),
            segments,
            replica: known.mark.and_then(|mark| mark.replica),
        }
    }
}
