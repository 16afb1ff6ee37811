//! Reads the batches of one segment, continuing past unreadable regions. Scope: one per segment.
//! Owns: the window of the segment that is in memory.
//! Invariants: a batch counts only where recovery or a reader of the log would find it, or after a reported gap; one
//! window is in memory, no larger than the largest batch.
//! Not here: the segment's role in its log (`shard`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::io;

use bytes::Bytes;
use felix_wire::id::Offset;

use super::files::Overlay;
use super::finding::{Finding, Sink, What};
use super::{BatchRow, SegmentRow};
use crate::limits::{BLOCK, EVIDENCE_SEARCH_BYTES};
use crate::record::{Batch, BatchFault};
use crate::recovery::Refusal;
use crate::recovery::layout::{Scanned, SegmentLayout};
use crate::segment::format::{SegmentEnd, SegmentHead};
use crate::segment::walk::{Resync, Search, Step, Walk};

/// Bytes read at once.
const WINDOW_BYTES: usize = 512 << 10;

/// A segment that is being read.
pub(super) struct Segment<'a> {
    overlay: Overlay<'a>,
    layout: &'a SegmentLayout<'a>,
    head: SegmentHead,
    window: Bytes,
    window_at: u64,
    /// Checksum in the header of the last batch.
    checksum: u32,
    /// Filled while reading.
    pub row: SegmentRow,
}

/// The position and expected offset of the next batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct From {
    pub byte: u64,
    pub due: Offset,
}

/// The verdict on the tail of a log.
pub(super) struct Tail {
    pub refused: bool,
    pub torn: bool,
}

/// Where a sequence of consecutive batches ends.
struct Stop {
    /// The end of the last batch.
    end: u64,
    /// The last position tried for the next batch, and the fault found there.
    byte: u64,
    fault: BatchFault,
}

/// An intact batch after a gap.
struct Whole {
    byte: u64,
    base: Offset,
    durable_end: Offset,
    len: u64,
}

impl<'a> Segment<'a> {
    pub(crate) fn new(
        overlay: Overlay<'a>,
        layout: &'a SegmentLayout<'a>,
        head: SegmentHead,
        row: SegmentRow,
    ) -> Segment<'a> {
        Segment { overlay, layout, head, window: Bytes::new(), window_at: 0, checksum: 0, row }
    }

    fn finding(&self, byte: u64, what: What) -> Finding {
        let path = self.layout.path(self.head.seq);
        Finding::of_segment(self.layout.key, self.head.seq, &path, byte, what)
    }

    fn damage(&mut self, byte: u64, what: What, sink: &mut Sink<'_>) {
        self.row.damage += 1;
        sink.damage(self.finding(byte, what));
    }

    fn walk(&self, from: From, limit: u64) -> Walk {
        Walk { epoch: self.head.epoch, byte: from.byte, due: from.due, limit }
    }

    /// Reads the batches up to a known end. Returns true if all offsets up to it are present.
    pub(crate) fn read_to(&mut self, from: From, end: SegmentEnd, sink: &mut Sink<'_>) -> io::Result<bool> {
        let mut walk = self.walk(from, end.byte);
        let mut whole = true;
        loop {
            let Stop { end: read_to, byte, fault } = self.read_on(&mut walk, sink)?;
            if walk.due >= end.offset {
                break;
            }
            let next = self.find_whole(read_to, end.byte, (walk.due, end.offset))?;
            let to = next.as_ref().map_or(end.offset, |next| next.base);
            if to > self.layout.known.start {
                self.damage(byte, What::Unreadable { fault, from: walk.due, to }, sink);
            } else {
                sink.note(self.finding(byte, What::BelowStart { fault, from: walk.due, to }));
            }
            whole = false;
            match next {
                Some(next) => walk = self.walk(From { byte: next.byte, due: next.base }, end.byte),
                None => return Ok(false),
            }
        }
        self.check_end(end, sink);
        Ok(whole)
    }

    /// Checks that the batches read end at the recorded position, with the recorded checksum.
    fn check_end(&mut self, end: SegmentEnd, sink: &mut Sink<'_>) {
        let (found, found_byte) = (self.row.end, self.row.end_byte);
        if (found, found_byte) != (end.offset, end.byte) {
            let what = What::EndMismatch { found, found_byte, due: end.offset, due_byte: end.byte };
            self.damage(found_byte, what, sink);
        } else if self.row.batches > 0 && self.checksum != end.checksum {
            self.damage(found_byte, What::EndChecksum, sink);
        }
    }

    /// Scans for the end of the newest segment, and judges it as recovery does.
    pub(crate) fn read_tail(&mut self, from: From, sink: &mut Sink<'_>) -> io::Result<Tail> {
        let limit = self.overlay.len();
        let mut walk = self.walk(from, limit);
        let mut scanned = Scanned::begin(SegmentEnd {
            segment: self.head.seq,
            offset: from.due,
            byte: from.byte,
            newest_ms: 0,
            checksum: 0,
        });
        let (byte, fault, whole_behind) = loop {
            let (byte, fault) = match self.next(&mut walk)? {
                (Ok(batch), byte) => {
                    scanned.passed(&batch, walk.byte);
                    self.take(&batch, byte, sink);
                    continue;
                }
                (Err(fault), byte) => (byte, fault),
            };
            scanned.ended(byte, fault);
            let whole_behind = self.look_behind(&mut scanned)?;
            let Some(next) = self.find_resumption(&scanned)? else { break (byte, fault, whole_behind) };
            self.damage(byte, What::Unreadable { fault, from: walk.due, to: next.due }, sink);
            walk = self.walk(next, limit);
        };
        let found = scanned.end.offset;
        let Err(refused) = self.layout.judge(&self.head, &scanned) else {
            let torn = scanned.torn || whole_behind > 0;
            if torn {
                sink.note(self.finding(byte, What::TornTail { fault, from: found, whole_behind }));
            }
            return Ok(Tail { refused: false, torn });
        };
        let what = match refused.why {
            Refusal::Damaged { found, durable } => What::DurableLost { fault, found, durable },
            Refusal::Version(version) => What::Version(version),
            _ => What::HeadDamaged,
        };
        self.damage(refused.byte, what, sink);
        self.read_behind(scanned.end.byte, limit, walk.due, sink)?;
        Ok(Tail { refused: true, torn: false })
    }

    /// Where recovery resumes a scan that has stopped at damage, if it does.
    fn find_resumption(&mut self, scanned: &Scanned) -> io::Result<Option<From>> {
        let Some(durable) = self.layout.resumes_by(&self.head, scanned) else { return Ok(None) };
        let SegmentEnd { byte, offset, .. } = scanned.end;
        let until = self.overlay.len().min((byte - byte % BLOCK).saturating_add(EVIDENCE_SEARCH_BYTES));
        let next = self.find_whole(byte, until, (Offset(offset.0.saturating_add(1)), Offset(u64::MAX)))?;
        Ok(next.filter(|next| next.base <= durable).map(|next| From { byte: next.byte, due: next.base }))
    }

    /// Reads a segment whose end is unknown because the next segment is lost.
    pub(crate) fn read_unended(&mut self, from: From, sink: &mut Sink<'_>) -> io::Result<()> {
        let limit = self.overlay.len();
        let mut walk = self.walk(from, limit);
        let Stop { end, byte, fault } = self.read_on(&mut walk, sink)?;
        if let Some(next) = self.find_whole(end, limit, (walk.due, Offset(u64::MAX)))? {
            self.damage(byte, What::Unreadable { fault, from: walk.due, to: next.base }, sink);
            self.read_behind(next.byte, limit, next.base, sink)?;
        }
        Ok(())
    }

    /// Reads the batches after damage that was already reported, and reports any further damage.
    fn read_behind(&mut self, byte: u64, limit: u64, due: Offset, sink: &mut Sink<'_>) -> io::Result<()> {
        let (mut byte, mut due, mut gap) = (byte, due, None);
        while let Some(next) = self.find_whole(byte, limit, (due, Offset(u64::MAX)))? {
            if let Some((at, fault)) = gap.take() {
                self.damage(at, What::Unreadable { fault, from: due, to: next.base }, sink);
            }
            let mut walk = self.walk(From { byte: next.byte, due: next.base }, limit);
            let stop = self.read_on(&mut walk, sink)?;
            gap = Some((stop.byte, stop.fault));
            (byte, due) = (stop.end, walk.due);
        }
        Ok(())
    }

    /// Searches as far as recovery does for proof that more was durable than was read. Returns the number of intact
    /// batches after the end.
    fn look_behind(&mut self, scanned: &mut Scanned) -> io::Result<u64> {
        let len = self.overlay.len();
        if scanned.stopped_at >= len {
            return Ok(0);
        }
        let (mut at, mut count) = (scanned.end.byte - scanned.end.byte % BLOCK, 0);
        let until = len.min(at.saturating_add(EVIDENCE_SEARCH_BYTES));
        while let Some(found) = self.find_whole(at, until, (Offset(0), Offset(u64::MAX)))? {
            scanned.durable = scanned.durable.max(found.durable_end);
            count += u64::from(found.byte >= scanned.end.byte && found.base >= scanned.end.offset);
            at = found.byte + found.len;
        }
        Ok(count)
    }

    /// Reads consecutive batches. Returns where they end, and the fault found there.
    fn read_on(&mut self, walk: &mut Walk, sink: &mut Sink<'_>) -> io::Result<Stop> {
        let mut end = walk.byte;
        loop {
            match self.next(walk)? {
                (Ok(batch), byte) => {
                    end = walk.byte;
                    self.take(&batch, byte, sink);
                }
                (Err(fault), byte) => return Ok(Stop { end, byte, fault }),
            }
        }
    }

    fn take(&mut self, batch: &Batch, byte: u64, sink: &mut Sink<'_>) {
        let head = batch.head();
        let bytes = batch.bytes().len() as u64;
        if batch.record_refs().count() != head.record_count() as usize {
            let fault = BatchFault::Malformed("the records do not match the header");
            self.damage(byte, What::Unreadable { fault, from: head.base, to: head.end() }, sink);
        }
        self.checksum = batch.checksum();
        self.row.batches += 1;
        self.row.records += u64::from(head.record_count());
        self.row.end = head.end();
        self.row.end_byte = byte + bytes;
        self.row.newest_ms = self.row.newest_ms.max(batch.newest().appended_ms);
        let entries = || batch.record_refs().map(|record| batch.entry(&record));
        sink.batch(BatchRow {
            version: batch.version(),
            compression: batch.compression(),
            uncompressed_bytes: batch.uncompressed_len() as u64,
            keys: entries().filter(|entry| entry.key.is_some()).count(),
            headers: entries().map(|entry| entry.headers.iter().count()).sum(),
            key: self.layout.key,
            segment: self.head.seq,
            byte,
            bytes,
            kind: head.kind,
            base: head.base,
            count: head.count,
            generation: head.generation,
            lineage: head.lineage,
            durable_end: head.durable_end,
            timestamp_ms: head.timestamp_ms,
            producer: head.producer,
        });
    }

    /// The next batch or the fault found in its place, with its position.
    fn next(&mut self, walk: &mut Walk) -> io::Result<(Result<Batch, BatchFault>, u64)> {
        loop {
            match walk.step(&self.window, self.window_at) {
                Step::Batch { batch, byte } => return Ok((Ok(batch), byte)),
                Step::End { byte, fault } => return Ok((Err(fault), byte)),
                Step::Need(need) => {
                    if !self.fill(walk.byte, need)? {
                        return Ok((Err(BatchFault::NotABatch), walk.byte));
                    }
                }
            }
        }
    }

    /// Reads a window that starts at the block of byte `at` and includes `need` bytes from `at`, unless the file ends.
    /// Returns false if this yields no new data.
    fn fill(&mut self, at: u64, need: usize) -> io::Result<bool> {
        let before = (self.window_at, self.window.len());
        let from = at - at % BLOCK;
        let want = ((at - from) as usize + need.max(WINDOW_BYTES)).next_multiple_of(BLOCK as usize);
        // Two windows are never in memory at once.
        self.window = Bytes::new();
        self.window = Bytes::from(self.overlay.read(from, want)?);
        self.window_at = from;
        Ok(from != before.0 || self.window.len() > before.1)
    }

    /// The first intact batch at or after `byte` whose offsets lie in `due..end`.
    fn find_whole(
        &mut self,
        byte: u64,
        limit: u64,
        (due, end): (Offset, Offset),
    ) -> io::Result<Option<Whole>> {
        let mut search = Resync { epoch: self.head.epoch, byte, due, end, limit };
        loop {
            match search.step(&self.window, self.window_at) {
                Search::Batch(found) => {
                    let (base, durable_end) = (found.head.base, found.head.durable_end);
                    let len = found.len as u64;
                    return Ok(Some(Whole { byte: search.byte, base, durable_end, len }));
                }
                Search::Nothing => return Ok(None),
                Search::Need(need) => {
                    if !self.fill(search.byte, need)? {
                        return Ok(None);
                    }
                }
            }
        }
    }
}
